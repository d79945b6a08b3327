//! The parameters of a search, and their distributions.

use crate::ErrorCode;
use crate::limits::SEARCH_PARAMS_MAX;
use crate::spec::array::ParamValues;
use crate::spec::each::check_names;
use crate::spec::json::Json;
use crate::spec::problem::Issue;
use crate::spec::text::{Ident, Text};
use crate::spec::tree::{Node, Value};
use crate::spec::walk::{Detail, Part, Reading, Scalar, Walk};

pub(super) const FORMS: &str =
    "write a list such as [4, 8], or a range such as 2..8, 0.0..0.5 or log 1e-5..1e-1";
/// Integers up to this size are exact as floating-point numbers.
const MAGNITUDE_MAX: f64 = 1e15;
/// The longest text of a sampled number.
const NUMBER_BYTES: u64 = 24;

/// A finite number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Real(u64);

/// The values that a parameter can take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Distribution {
    /// One of these.
    Choice(Vec<Text>),
    /// A number, with both ends included.
    Range {
        /// The lower end.
        low: Real,
        /// The upper end, which is greater.
        high: Real,
        /// Whether the logarithm is uniform.
        is_log: bool,
        /// Whether only integers are sampled.
        is_integer: bool,
    },
}

/// A parameter of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parameter {
    /// The name as the program knows it: `model.lr`, `batch-size`, `+trainer/gpu`.
    pub name: String,
    /// The name within `YARD_PARAM_<NAME>`.
    pub variable: Ident,
    /// Its values.
    pub distribution: Distribution,
}

/// The parameters, sorted by name.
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
    const WHAT: &'static str = "a number";

    fn parse(text: &str) -> Result<Real, Issue> {
        let number = text.trim().parse().ok().filter(|it: &f64| it.abs() <= MAGNITUDE_MAX);
        let message = "this is not a number from -1e15 to 1e15";
        let issue =
            || Issue::new(ErrorCode::WrongType, message, "write for example 12, 0.5 or 1e-4");
        number.map(|number| Real((number + 0.0).to_bits())).ok_or_else(issue)
    }

    fn print(&self) -> Json {
        Json::Text(format!("{:?}", self.get()))
    }
}

impl Distribution {
    /// The number of values, if a grid can list them.
    #[must_use]
    pub fn grid_size(&self) -> Option<u32> {
        match self {
            Distribution::Choice(values) => Some(values.len() as u32),
            Distribution::Range { low, high, is_log, is_integer } => {
                (*is_integer && !is_log).then(|| (high.get() - low.get() + 1.0) as u32)
            }
        }
    }

    pub(super) fn value_bytes_max(&self) -> u64 {
        let Distribution::Choice(values) = self else { return NUMBER_BYTES };
        values.iter().map(|value| value.as_str().len() as u64).fold(NUMBER_BYTES, u64::max)
    }

    fn parse_range(text: &str) -> Result<Distribution, Issue> {
        let invalid = |message, fix| Issue::new(ErrorCode::OutOfRange, message, fix);
        let unknown = || Issue::new(ErrorCode::WrongType, "this is not a list or range", FORMS);
        let text = text.trim().to_ascii_lowercase();
        let (scale, ends) = text.split_at(text.find(|c: char| !c.is_alphabetic()).unwrap_or(0));
        // `0...5` could end at 5 or at 0.5.
        let ends = ends.split_once("..").filter(|_| !text.contains("...")).ok_or_else(unknown)?;
        let are_integers = [ends.0, ends.1].iter().all(|end| end.trim().parse::<i64>().is_ok());
        let (is_log, is_integer) = match scale {
            "" | "log" => (scale == "log", are_integers),
            "uniform" | "loguniform" => (scale != "uniform", false),
            "int" | "integer" if are_integers => (false, true),
            _ => return Err(unknown()),
        };
        let low = Real::parse(ends.0)?;
        let high = Real::parse(ends.1)?;
        if low.get() >= high.get() {
            let fix = "write the lower end first, or a single value as a list";
            return Err(invalid("the range does not end above its start", fix));
        }
        if is_log && low.get() <= 0.0 {
            return Err(invalid("a log range must be positive", "start it at 1e-8, for example"));
        }
        if scale.is_empty() && is_integer && (low.get(), high.get()) == (0.0, 1.0) {
            return Err(invalid("this range is ambiguous", "write 0.0..1.0, or [0, 1]"));
        }
        Ok(Distribution::Range { low, high, is_log, is_integer })
    }
}

impl Part for Distribution {
    fn read(node: &Node, walk: &mut Walk<'_>) -> Option<Distribution> {
        if let Value::List(_) = node.value {
            let ParamValues::List(values) = ParamValues::read(node, walk)? else { return None };
            return Some(Distribution::Choice(values));
        }
        let text = walk.text(node, "a list or a range", Reading::Form)?;
        walk.settle(node, Distribution::parse_range(&text))
    }

    fn write(&self, detail: Detail) -> Json {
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
    /// The number of combinations, if a grid can list them.
    #[must_use]
    pub fn grid_size(&self) -> Option<u32> {
        self.iter()
            .try_fold(1u32, |size, it| Some(size.saturating_mul(it.distribution.grid_size()?)))
    }
}

impl std::ops::Deref for Space {
    type Target = [Parameter];

    fn deref(&self) -> &[Parameter] {
        &self.0
    }
}

impl Part for Space {
    fn read(node: &Node, walk: &mut Walk<'_>) -> Option<Space> {
        let entries = walk.entries(node)?;
        if entries.len() > SEARCH_PARAMS_MAX {
            let message = format!("more than {SEARCH_PARAMS_MAX} parameters");
            walk.refuse(node, Issue::new(ErrorCode::OutOfRange, message, "remove some"));
            return None;
        }
        let mut params = Vec::new();
        for (key, value) in entries {
            params.extend(walk.within(&key.text, |walk| {
                let bare = key.text.strip_prefix("++").or(key.text.strip_prefix('+'));
                let variable =
                    Ident::parse(&bare.unwrap_or(&key.text).replace(['.', '-', '/'], "_"));
                let variable = walk.settle(value, variable)?;
                let distribution = Distribution::read(value, walk)?;
                Some(Parameter { name: key.text.clone(), variable, distribution })
            }));
        }
        check_names(node, params.iter().map(|it| &it.variable), "lr: [0.1, 0.2]", walk);
        params.sort_by(|a, b| a.name.cmp(&b.name));
        Some(Space(params))
    }

    fn write(&self, detail: Detail) -> Json {
        Json::Map(self.iter().map(|it| (it.name.clone(), it.distribution.write(detail))).collect())
    }
}
