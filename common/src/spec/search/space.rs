//! The search space of a hyperparameter search: its parameters and their distributions.
//!
//! They are read from the job file's syntax tree: a `Node` is a node of that tree, and a `Walk`
//! tracks the position in it and collects the problems.

use crate::ErrorCode;
use crate::limits::SEARCH_PARAMS_MAX;
use crate::spec::array::ParamValues;
use crate::spec::each::check_param_names;
use crate::spec::json::Json;
use crate::spec::problem::Issue;
use crate::spec::text::{Ident, Text};
use crate::spec::tree::{Node, Value};
use crate::spec::walk::{JsonDetail, ReadMode, Scalar, SpecValue, Walk};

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

    /// Parses `LOW..HIGH`, optionally after a keyword such as `log` or `int`.
    fn parse_range(text: &str) -> Result<Distribution, Issue> {
        let out_of_range_issue = |message, fix| Issue::new(ErrorCode::OutOfRange, message, fix);
        let not_a_range_issue =
            || Issue::new(ErrorCode::WrongType, "this is not a list or range", PARAMETER_FORMS_FIX);
        let text = text.trim().to_ascii_lowercase();
        let (keyword, bounds_text) =
            text.split_at(text.find(|c: char| !c.is_alphabetic()).unwrap_or(0));
        // Three dots are rejected, because `0...5` could end at 5 or at 0.5.
        let (low_text, high_text) = bounds_text
            .split_once("..")
            .filter(|_| !text.contains("..."))
            .ok_or_else(not_a_range_issue)?;
        let are_integers =
            [low_text, high_text].iter().all(|end| end.trim().parse::<i64>().is_ok());
        let (is_log, is_integer) = match keyword {
            "" | "log" => (keyword == "log", are_integers),
            "uniform" | "loguniform" => (keyword != "uniform", false),
            "int" | "integer" if are_integers => (false, true),
            _ => return Err(not_a_range_issue()),
        };
        let low = Real::parse(low_text)?;
        let high = Real::parse(high_text)?;
        if low.get() >= high.get() {
            let fix = "write the lower end first, or a single value as a list";
            return Err(out_of_range_issue("the range does not end above its start", fix));
        }
        if is_log && low.get() <= 0.0 {
            return Err(out_of_range_issue(
                "a log range must be positive",
                "start it at 1e-8, for example",
            ));
        }
        if keyword.is_empty() && is_integer && (low.get(), high.get()) == (0.0, 1.0) {
            return Err(out_of_range_issue("this range is ambiguous", "write 0.0..1.0, or [0, 1]"));
        }
        Ok(Distribution::Range { low, high, is_log, is_integer })
    }
}

impl SpecValue for Distribution {
    fn read(node: &Node, walk: &mut Walk<'_>) -> Option<Distribution> {
        if let Value::List(_) = node.value {
            let ParamValues::List(values) = ParamValues::read(node, walk)? else { return None };
            return Some(Distribution::Choice(values));
        }
        let text = walk.read_text(node, "a list or a range", ReadMode::Structured)?;
        walk.ok_or_reject(node, Distribution::parse_range(&text))
    }

    fn write(&self, detail: JsonDetail) -> Json {
        match self {
            Distribution::Choice(values) => values.write(detail),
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
    fn read(node: &Node, walk: &mut Walk<'_>) -> Option<Space> {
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
                let distribution = Distribution::read(value, walk)?;
                Some(Parameter { name: key.text.clone(), variable, distribution })
            }));
        }
        let example_param = "lr: [0.1, 0.2]";
        check_param_names(node, params.iter().map(|param| &param.variable), example_param, walk);
        params.sort_by(|left, right| left.name.cmp(&right.name));
        Some(Space(params))
    }

    fn write(&self, detail: JsonDetail) -> Json {
        Json::Map(
            self.iter()
                .map(|param| (param.name.clone(), param.distribution.write(detail)))
                .collect(),
        )
    }
}
