//! The items, results and errors in the `results.jsonl` of `yard.score`, as text for people.
//! `python/src/yardwork/_score/_values.py` writes them.

use super::repr;
use crate::preview::json;

/// An object whose first key is one of these stands for the value of that key.
const TYPE_KEYS: [&str; 18] = [
    "$value", "$tuple", "$text", "$float", "$pickle", "$bool", "$str_", "$int8", "$int16",
    "$int32", "$int64", "$uint8", "$uint16", "$uint32", "$uint64", "$float16", "$float32",
    "$float64",
];
/// Deeper values are shown as they are stored.
const DEPTH_MAX: usize = 20;
/// Precedes the item in the error of a function.
const ITEM_LINE: &str = "\nitem: ";

/// The value of an item that was uploaded with the code; empty if the line has only its position.
pub(crate) fn item(item_json: &str) -> String {
    // An item that carries a part of the index is a list: its position, that part, and its value.
    if item_json.starts_with('[') {
        return json::elements(item_json).nth(2).map(result).unwrap_or_default();
    }
    let fields = json::parse_fields(item_json).filter(|_| item_json.starts_with('{'));
    let value = fields.into_iter().flatten().find(|(key, _)| key == "value");
    value.map(|(_, value)| result(value)).unwrap_or_default()
}

/// Splits an error into its message and the item that it quotes, if any.
pub(crate) fn split_error(error: &str) -> (&str, &str) {
    error.rsplit_once(ITEM_LINE).unwrap_or((error, ""))
}

/// A result without its type tags. A string that is the whole result has no quotes. `result_json`
/// must be valid JSON.
pub(crate) fn result(result_json: &str) -> String {
    json::unquote(&format(result_json, 0, /* is_float32 */ false))
}

fn format(source: &str, depth: usize, is_float32: bool) -> String {
    let inner = |source| format(source, depth + 1, is_float32);
    match source.as_bytes().first() {
        // Python escapes all characters that are not ASCII.
        Some(b'"') => serde_json::Value::from(json::unquote(source)).to_string(),
        Some(b'[') if depth < DEPTH_MAX => {
            format!("[{}]", Vec::from_iter(json::elements(source).map(inner)).join(", "))
        }
        Some(b'{') if depth < DEPTH_MAX => {
            let fields = json::parse_fields(source).unwrap_or_default();
            match fields.first().map(|(key, value)| (key.as_str(), *value)) {
                Some(("$pickle", encoded)) => {
                    let bytes = data_encoding::BASE64.decode(json::unquote(encoded).as_bytes());
                    bytes.map_or_else(|_| source.into(), |bytes| repr::describe(&bytes))
                }
                Some(("$text" | "$float", text)) => json::unquote(text),
                Some((key, value)) if TYPE_KEYS.contains(&key) => {
                    format(value, depth + 1, key == "$float32")
                }
                _ => {
                    let field = |(key, value): &(String, _)| format!("{key:?}: {}", inner(*value));
                    // As a later key, `$pickle` only makes earlier releases of the SDK fail.
                    let fields = fields.iter().filter(|(key, _)| key != "$pickle");
                    format!("{{{}}}", Vec::from_iter(fields.map(field)).join(", "))
                }
            }
        }
        // Such a number is stored with the digits of a 64-bit float, as in 0.10000000149011612.
        _ if is_float32 => {
            source.parse().map_or(source.into(), |number: f32| format!("{number:?}"))
        }
        _ => source.into(),
    }
}
