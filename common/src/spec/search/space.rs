//! The search space of a hyperparameter search: its parameters and their distributions.
//!
//! They are read from the job file's syntax tree: a `Node` is a node of that tree, and a `Walk`
//! tracks the position in it and collects the problems.

use super::spelling::read_domain;
use crate::ErrorCode;
use crate::limits::SEARCH_PARAMS_MAX;
use crate::spec::each::check_param_names;
use crate::spec::json::Json;
use crate::spec::parameter::{ParamValue, ValueList, write_values};
use crate::spec::problem::Issue;
use crate::spec::text::{Ident, Text};
use crate::spec::tree::Node;
use crate::spec::walk::{JsonDetail, Scalar, SpecValue, Walk};

/// The suggested fix for an invalid parameter, which lists the valid forms.
pub(super) const PARAMETER_FORMS_FIX: &str =
    "write a list such as [4, 8], or a range such as 2..8, 0.0..0.5 or log 1e-5..1e-1";
/// The largest allowed absolute value of a number. Integers up to it are exact as `f64`.
const MAGNITUDE_MAX: f64 = 1e15;
/// The maximum length of a sampled number as text.
const NUMBER_TEXT_BYTES_MAX: u64 = 24;

/// A finite `f64`, stored as its bits so that it can implement `Eq`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Real(u64);

/// The values that a parameter can take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Distribution {
    /// One of the listed values.
    Choice(Vec<Text>),
    /// A range of numbers, with both ends included.
    Range {
        /// The lower end.
        low: Real,
        /// The upper end, which is greater than `low`.
        high: Real,
        /// Whether values are sampled log-uniformly.
        is_log: bool,
        /// Whether only integers are sampled.
        is_integer: bool,
    },
}

/// A parameter of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parameter {
    /// The name that is passed to the program: `model.lr`, `batch-size`, `+trainer/gpu`.
    pub name: String,
    /// The `<NAME>` in the environment variable `YARD_PARAM_<NAME>`.
    pub variable: Ident,
    /// The values that the parameter can take.
    pub distribution: Distribution,
    /// The typed value of each choice; empty if [`ParamValue::infer`] recovers the correct type of
    /// every choice from its text.
    pub typed_values: Vec<ParamValue>,
}

/// A [`Distribution`] together with the types of its choices: a [`Parameter`] without its names.
pub(in crate::spec) struct TypedDistribution {
    pub(in crate::spec) distribution: Distribution,
    pub(in crate::spec) typed_values: Vec<ParamValue>,
}

/// The search space: all parameters, sorted by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Space(Vec<Parameter>);

impl Real {
    /// The number.
    #[must_use]
    pub fn get(self) -> f64 {
        f64::from_bits(self.0)
    }
}

impl Scalar for Real {
    const EXPECTED: &'static str = "a number";

    fn parse(text: &str) -> Result<Real, Issue> {
        let number = text.trim().parse().ok().filter(|number: &f64| number.abs() <= MAGNITUDE_MAX);
        let message = "this is not a number from -1e15 to 1e15";
        let not_a_number_issue =
            || Issue::new(ErrorCode::WrongType, message, "write for example 12, 0.5 or 1e-4");
        // Adding 0.0 turns -0.0 into 0.0, so that equal numbers have equal bits.
        number.map(|number| Real((number + 0.0).to_bits())).ok_or_else(not_a_number_issue)
    }

    fn to_json(&self) -> Json {
        Json::Text(format!("{:?}", self.get()))
    }
}

impl Distribution {
    /// The number of values, or `None` for a floating-point or logarithmic range, which a grid
    /// search cannot enumerate.
    #[must_use]
    pub fn grid_size(&self) -> Option<u32> {
        match self {
            Distribution::Choice(values) => Some(values.len() as u32),
            Distribution::Range { low, high, is_log, is_integer } => {
                (*is_integer && !is_log).then(|| (high.get() - low.get() + 1.0) as u32)
            }
        }
    }

    /// An upper estimate of the length of one value as text.
    pub(super) fn value_bytes_max(&self) -> u64 {
        let Distribution::Choice(values) = self else { return NUMBER_TEXT_BYTES_MAX };
        values.iter().map(|value| value.as_str().len() as u64).fold(NUMBER_TEXT_BYTES_MAX, u64::max)
    }
}

impl From<Distribution> for TypedDistribution {
    fn from(distribution: Distribution) -> TypedDistribution {
        TypedDistribution { distribution, typed_values: Vec::new() }
    }
}

impl From<ValueList> for TypedDistribution {
    fn from(ValueList { texts, typed_values }: ValueList) -> TypedDistribution {
        TypedDistribution { distribution: Distribution::Choice(texts), typed_values }
    }
}

impl Parameter {
    /// The typed value for `text`, which is this parameter's value in a trial.
    #[must_use]
    pub fn typed_value(&self, text: &str) -> ParamValue {
        let position = match &self.distribution {
            Distribution::Choice(choices) => {
                choices.iter().position(|choice| choice.as_str() == text)
            }
            Distribution::Range { .. } => None,
        };
        let typed_value = position.and_then(|position| self.typed_values.get(position));
        typed_value.cloned().unwrap_or_else(|| ParamValue::infer(text))
    }

    /// Spells all choices as JSON if two different choices have the same text, as `10` and `'10'`
    /// do. The texts must differ, because a trial stores only the text of its value.
    fn with_distinct_choices(mut self) -> Parameter {
        let Distribution::Choice(choices) = &mut self.distribution else { return self };
        let mut value_by_text = std::collections::BTreeMap::new();
        let has_collision = choices.iter().zip(&self.typed_values).any(|(text, value)| {
            value_by_text.insert(text, value).is_some_and(|earlier_value| earlier_value != value)
        });
        if has_collision {
            for (choice, value) in choices.iter_mut().zip(&self.typed_values) {
                if let Ok(json) = Text::parse(&value.to_json()) {
                    *choice = json;
                }
            }
        }
        self
    }

    fn write_values(&self, detail: JsonDetail) -> Json {
        match &self.distribution {
            Distribution::Choice(choices) => write_values(choices, &self.typed_values, detail),
            Distribution::Range { low, high, is_log, is_integer } => {
                let low = low.get();
                let high = high.get();
                Json::Text(match (is_log, is_integer) {
                    (true, true) => format!("log {low}..{high}"),
                    (true, false) => format!("log {low:?}..{high:?}"),
                    (false, true) => format!("int {low}..{high}"),
                    (false, false) => format!("{low:?}..{high:?}"),
                })
            }
        }
    }
}

impl Space {
    /// Clears a parameter's typed values if every one of them satisfies `is_removable`. Each
    /// parameter is checked separately.
    pub(in crate::spec) fn remove_typed_values_if(
        &mut self,
        is_removable: impl Fn(&ParamValue) -> bool,
    ) {
        for param in self.0.iter_mut().filter(|param| param.typed_values.iter().all(&is_removable))
        {
            param.typed_values.clear();
        }
    }

    /// The number of combinations, or `None` if a grid search cannot enumerate one of the
    /// parameters.
    #[must_use]
    pub fn grid_size(&self) -> Option<u32> {
        self.iter().try_fold(1u32, |size, param| {
            Some(size.saturating_mul(param.distribution.grid_size()?))
        })
    }
}

impl std::ops::Deref for Space {
    type Target = [Parameter];

    fn deref(&self) -> &[Parameter] {
        &self.0
    }
}

impl SpecValue for Space {
    fn read(node: &Node, walk: &mut Walk) -> Option<Space> {
        let entries = walk.read_entries(node)?;
        if entries.len() > SEARCH_PARAMS_MAX {
            let message = format!("more than {SEARCH_PARAMS_MAX} parameters");
            walk.reject(node, Issue::new(ErrorCode::OutOfRange, message, "remove some"));
            return None;
        }
        let mut params = Vec::new();
        for (key, value) in entries {
            params.extend(walk.within(&key.text, |walk| {
                // Hydra's `+` and `++` prefixes are not part of the variable name.
                let unprefixed = key.text.strip_prefix("++").or(key.text.strip_prefix('+'));
                let variable =
                    Ident::parse(&unprefixed.unwrap_or(&key.text).replace(['.', '-', '/'], "_"));
                let variable = walk.ok_or_reject(value, variable)?;
                let TypedDistribution { distribution, typed_values } = read_domain(value, walk)?;
                let name = key.text.clone();
                Some(
                    Parameter { name, variable, distribution, typed_values }
                        .with_distinct_choices(),
                )
            }));
        }
        let example_param = "lr: [0.1, 0.2]";
        check_param_names(node, params.iter().map(|param| &param.variable), example_param, walk);
        params.sort_by(|left, right| left.name.cmp(&right.name));
        Some(Space(params))
    }

    fn write(&self, detail: JsonDetail) -> Json {
        Json::Map(
            self.iter().map(|param| (param.name.clone(), param.write_values(detail))).collect(),
        )
    }
}
