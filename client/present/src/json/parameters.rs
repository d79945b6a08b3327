//! Converts typed parameters to JSON.

use serde_json::Value;
use yard_common::spec::parameter::ParamValue;

/// The JSON value of a parameter.
pub(crate) fn parameter_value(value: &ParamValue) -> Value {
    match value {
        ParamValue::Null => Value::Null,
        ParamValue::Bool(boolean) => (*boolean).into(),
        // The standard library parses every float exactly, and `serde_json` does not.
        ParamValue::Number(text) => (text.parse::<i64>().map(Value::from))
            .or_else(|_| text.parse::<u64>().map(Value::from))
            .unwrap_or_else(|_| text.parse::<f64>().map_or(Value::Null, Value::from)),
        ParamValue::Text(text) => text.as_str().into(),
        ParamValue::List(items) => items.iter().map(parameter_value).collect(),
        ParamValue::Map(entries) => {
            entries.iter().map(|(key, value)| (key.clone(), parameter_value(value))).collect()
        }
    }
}
