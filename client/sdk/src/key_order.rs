//! Restores the order of the keys in a spec that was edited as a [`Value`], which sorts them. The
//! order of a sweep's parameters decides which task gets which values.

use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::Value;
use std::fmt;

/// Rewrites `edited_json` with its keys in the order of `original_json`. New keys come last. If
/// either text is not JSON, returns `edited_json`.
pub(crate) fn restore(edited_json: String, original_json: &str) -> String {
    match (serde_json::from_str(&edited_json), serde_json::from_str(original_json)) {
        (Ok(value), Ok(order)) => write_in_order(value, &order),
        _ => edited_json,
    }
}

/// The keys of a JSON value at every depth, in the order of its text.
#[derive(Deserialize)]
#[serde(untagged)]
enum KeyOrder {
    Object(#[serde(deserialize_with = "read_entries")] Vec<(String, KeyOrder)>),
    Array(Vec<KeyOrder>),
    Scalar(IgnoredAny),
}

fn write_in_order(value: Value, order: &KeyOrder) -> String {
    match (value, order) {
        (Value::Object(mut fields), KeyOrder::Object(entries)) => {
            let mut members = Vec::new();
            for (key, field_order) in entries {
                let Some(field) = fields.remove(key) else { continue };
                members.push(format_member(key, &write_in_order(field, field_order)));
            }
            members
                .extend(fields.iter().map(|(key, field)| format_member(key, &field.to_string())));
            format!("{{{}}}", members.join(","))
        }
        (Value::Array(items), KeyOrder::Array(item_orders)) if items.len() == item_orders.len() => {
            let items = items.into_iter().zip(item_orders);
            let texts: Vec<String> =
                items.map(|(item, order)| write_in_order(item, order)).collect();
            format!("[{}]", texts.join(","))
        }
        (value, _) => value.to_string(),
    }
}

fn format_member(key: &str, value_json: &str) -> String {
    format!("{}:{value_json}", Value::from(key))
}

fn read_entries<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<(String, KeyOrder)>, D::Error> {
    deserializer.deserialize_map(EntriesVisitor)
}

struct EntriesVisitor;

impl<'de> Visitor<'de> for EntriesVisitor {
    type Value = Vec<(String, KeyOrder)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        std::iter::from_fn(|| map.next_entry().transpose()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_keeps_the_order_of_the_original_keys() {
        let original = r#"{"sweep":{"z":[1],"a\"":null},"hold":true,"rows":[{"y":"1","x":2}]}"#;
        let mut fields: Value = serde_json::from_str(original).unwrap();
        fields.as_object_mut().unwrap().remove("hold");
        fields["after"] = 7.into();
        assert_eq!(
            restore(fields.to_string(), original),
            r#"{"sweep":{"z":[1],"a\"":null},"rows":[{"y":"1","x":2}],"after":7}"#
        );
    }
}
