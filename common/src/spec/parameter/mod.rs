//! The typed values of the parameters of searches and sweeps.
//!
//! A job stores a value as text, and [`ParamValue::infer`] recovers its type. Where that would be
//! wrong, as for `null`, a list or the string `'10'`, the job also stores the parameter's *typed
//! values*. A job with typed values needs feature level 20. See docs/adr/experiments.md.

mod hydra;
mod list;

pub(super) use hydra::{is_hydra_syntax, looks_like_number_or_keyword};
pub(super) use list::{TYPED_KEY, ValueList, write_values};

use super::JobSpec;
use super::json::{Json, parse_json};
use super::problem::Problems;
use super::search::Pass;
use super::tree::{Node, Style, Value};
use super::walk::JsonDetail;
use crate::id::TaskIndex;
use crate::limits::PARAMS_VARIABLE_BYTES_MAX;

/// The variable that has all parameters of a task, as a JSON object.
pub const PARAMS_VARIABLE: &str = "YARD_PARAMS";

/// One value of a parameter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParamValue {
    /// `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A finite decimal number as the user wrote it, such as `3.10` or `1e-4`.
    Number(String),
    /// A string.
    Text(String),
    /// A list.
    List(Vec<ParamValue>),
    /// A mapping, in the order of the job file.
    Map(Vec<(String, ParamValue)>),
}

impl ParamValue {
    /// The value of an untyped text: a Boolean, a number, or else a string.
    #[must_use]
    pub fn infer(text: &str) -> ParamValue {
        match text {
            "true" => ParamValue::Bool(true),
            "false" => ParamValue::Bool(false),
            _ if to_json_number(text).is_some() => ParamValue::Number(text.into()),
            _ => ParamValue::Text(text.into()),
        }
    }

    /// Parses the result of [`ParamValue::to_json`]. Returns `None` if `text` is not JSON.
    #[must_use]
    pub fn from_json(text: &str) -> Option<ParamValue> {
        parse_json(text, &mut Problems::default()).as_ref().map(ParamValue::from_node)
    }

    /// The value as compact JSON. A number keeps its digits.
    #[must_use]
    pub fn to_json(&self) -> String {
        match self {
            ParamValue::Null => "null".into(),
            ParamValue::Bool(value) => value.to_string(),
            ParamValue::Number(text) => to_json_number(text).unwrap_or_else(|| text.clone()),
            ParamValue::Text(text) => Json::Text(text.clone()).to_string(),
            ParamValue::List(items) => {
                format!("[{}]", Vec::from_iter(items.iter().map(ParamValue::to_json)).join(","))
            }
            ParamValue::Map(entries) => json_object(entries),
        }
    }

    /// The value in `YARD_PARAM_<NAME>`: a string or a number as it is, and otherwise JSON.
    #[must_use]
    pub fn to_text(&self) -> String {
        match self {
            ParamValue::Number(text) | ParamValue::Text(text) => text.clone(),
            ParamValue::Null | ParamValue::Bool(_) | ParamValue::List(_) | ParamValue::Map(_) => {
                self.to_json()
            }
        }
    }

    /// The arguments that pass this value as the parameter `name`.
    #[must_use]
    pub fn to_arguments(&self, name: &str, pass: Pass) -> Vec<String> {
        let option = format!("--{name}");
        match (pass, self) {
            (Pass::Hydra, _) => vec![format!("{name}={}", hydra::override_value(self))],
            (Pass::Env, _)
            | (Pass::Flags | Pass::Argparse, ParamValue::Null)
            | (Pass::Argparse, ParamValue::Bool(false)) => Vec::new(),
            (Pass::Argparse, ParamValue::Bool(true)) => vec![option],
            (Pass::Argparse, ParamValue::List(items)) => {
                std::iter::once(option).chain(items.iter().map(ParamValue::to_text)).collect()
            }
            (Pass::Flags | Pass::Argparse, _) => vec![format!("{option}={}", self.to_text())],
        }
    }

    /// Whether [`ParamValue::infer`] recovers this value from its text, so that its type need not
    /// be stored. With `Pass::Hydra`, the text must also equal the value's spelling in a Hydra
    /// override.
    pub(super) fn is_inferable(&self, pass: Pass) -> bool {
        let text = self.to_text();
        ParamValue::infer(&text) == *self
            && (pass != Pass::Hydra || hydra::override_value(self) == text)
    }

    /// The Boolean for a string such as `False` or `TRUE`, the spellings of Python and of
    /// spreadsheets. `None` for any other value.
    pub(super) fn capitalized_boolean(&self) -> Option<bool> {
        let ParamValue::Text(text) = self else { return None };
        match text.as_str() {
            "True" | "TRUE" => Some(true),
            "False" | "FALSE" => Some(false),
            _ => None,
        }
    }

    /// Like [`ParamValue::is_inferable`], for a row of `array.each`. A row reads untyped text such
    /// as `False` as a Boolean, so the string `False` is not inferable there.
    pub(super) fn survives_inference_in_row(&self) -> bool {
        self.is_inferable(Pass::Env) && self.capitalized_boolean().is_none()
    }

    /// The value of a node of the syntax tree, typed as in YAML 1.2.
    fn from_node(node: &Node) -> ParamValue {
        // A list is stored as JSON, so its numbers must already have their JSON spelling.
        let nested = |item: &Node| match ParamValue::from_node(item) {
            number @ ParamValue::Number(_) => ParamValue::Number(number.to_json()),
            other => other,
        };
        match &node.value {
            _ if node.is_null() => ParamValue::Null,
            Value::Scalar(text, Style::Quoted) => ParamValue::Text(text.clone()),
            Value::Scalar(text, Style::Plain | Style::Bare) => ParamValue::infer(text),
            Value::List(items) => ParamValue::List(items.iter().map(nested).collect()),
            Value::Map(entries) => ParamValue::Map(
                entries.iter().map(|(key, value)| (key.text.clone(), nested(value))).collect(),
            ),
        }
    }
}

/// The value of `YARD_PARAMS`; `None` if it is too long for an environment variable.
#[must_use]
pub fn params_variable_value(parameters: &[(String, ParamValue)]) -> Option<String> {
    Some(json_object(parameters)).filter(|json| json.len() <= PARAMS_VARIABLE_BYTES_MAX)
}

impl JobSpec {
    /// Like [`JobSpec::parameters`], with the type of each value.
    #[must_use]
    pub fn typed_parameters(&self, index: TaskIndex) -> Vec<(String, ParamValue)> {
        if let Some(sweep) = self.sweep.as_ref().filter(|sweep| index < sweep.count()) {
            return sweep.typed_task_params(index);
        }
        let row = self.array.as_ref().and_then(|array| array.each.as_ref()?.row(index));
        row.map(|row| row.typed_params()).unwrap_or_default()
    }

    /// The values for `YARD_PARAMS` of a task, with untyped text such as `False` converted to a
    /// Boolean. Agents cannot make that conversion themselves. `None` unless the task's row in
    /// `array.each` has such text.
    #[must_use]
    pub fn row_with_booleans(&self, index: TaskIndex) -> Option<Vec<(String, ParamValue)>> {
        self.array.as_ref()?.each.as_ref()?.row(index)?.params_with_booleans()
    }

    /// The parameters of all tasks, as a JSON value for `array.each`. Their types are preserved.
    #[must_use]
    pub fn parameter_rows_json(&self) -> String {
        let to_cell = |(name, value): (String, ParamValue)| {
            if value.survives_inference_in_row() {
                (name, Json::Text(value.to_text()))
            } else {
                (name, write_values(&[], &[value], JsonDetail::NonDefaultFields))
            }
        };
        let to_row =
            |task| Json::Map(self.typed_parameters(task).into_iter().map(to_cell).collect());
        Json::List((0..self.task_count().unwrap_or(0)).map(to_row).collect()).to_string()
    }

    /// Whether the job stores typed values, or has `search.pass: argparse`.
    #[must_use]
    pub fn needs_parameter_types(&self) -> bool {
        self.search.as_ref().is_some_and(|search| search.pass == Pass::Argparse)
            || self.stored_typed_values().next().is_some()
    }

    fn stored_typed_values(&self) -> impl Iterator<Item = &ParamValue> {
        let search_params = self.search.iter().flat_map(|search| search.params.iter());
        let rows = self.array.iter().flat_map(|array| &array.each);
        search_params
            .flat_map(|param| &param.typed_values)
            .chain(self.sweep.iter().flat_map(|sweep| sweep.typed_values()))
            .chain(rows.flat_map(|each| each.typed_values()))
    }
}

fn json_object(entries: &[(String, ParamValue)]) -> String {
    let members = entries
        .iter()
        .map(|(key, value)| format!("{}:{}", Json::Text(key.clone()), value.to_json()));
    format!("{{{}}}", Vec::from_iter(members).join(","))
}

/// The JSON spelling of a finite decimal number: `0.5` for `.5`. `None` for any other text, and for
/// digits with a leading zero, such as `007`, which are usually an id.
fn to_json_number(text: &str) -> Option<String> {
    text.parse::<f64>().ok().filter(|number| number.is_finite())?;
    let sign = if text.starts_with('-') { "-" } else { "" };
    let unsigned = text.trim_start_matches(['+', '-']);
    let (mantissa, exponent) =
        unsigned.split_at(unsigned.find(['e', 'E']).unwrap_or(unsigned.len()));
    let has_leading_zero =
        mantissa.starts_with('0') && mantissa != "0" && !mantissa.starts_with("0.");
    let zero_before = if mantissa.starts_with('.') { "0" } else { "" };
    let zero_after = if mantissa.ends_with('.') { "0" } else { "" };
    (!has_leading_zero).then(|| format!("{sign}{zero_before}{mantissa}{zero_after}{exponent}"))
}
