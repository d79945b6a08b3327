//! Validates JSON text, and splits it into its top-level members or elements without decoding them.
//! So keys keep their order, and numbers their digits. Like Python, it accepts `NaN` and
//! `Infinity`.

use serde_core::de::{Deserialize, Deserializer as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Deserializer;
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::fmt;

/// The words that Python writes for numbers that JSON lacks, each with a *mask*: standard JSON of
/// the same length. An empty array is valid exactly where the word is, also inside a string.
const NON_FINITE_MASKS: [(&str, &str); 3] =
    [("NaN", "[ ]"), ("-Infinity", "[       ]"), ("Infinity", "[      ]")];

/// A member of an object, with its quoted key, or an element of an array, with an empty key.
pub struct Part<'a> {
    /// The key as JSON.
    pub key: &'a str,
    /// The value as JSON.
    pub value: &'a str,
}

/// Checks that `text` is one JSON value.
///
/// # Errors
/// The first syntax error.
pub fn validate(text: &str) -> serde_json::Result<()> {
    serde_json::from_str::<IgnoredAny>(&mask_non_finite(text)).map(drop)
}

/// The top-level parts of an object or array, as slices of `text`; empty for a scalar. `None` if
/// the text is not valid JSON.
#[must_use]
pub fn parse_top_level_parts(text: &str) -> Option<Vec<Part<'_>>> {
    if !text.trim_start().starts_with(['{', '[']) {
        return validate(text).ok().map(|()| Vec::new());
    }
    let masked = mask_non_finite(text);
    let mut deserializer = Deserializer::from_str(&masked);
    let parts = deserializer.deserialize_any(PartsVisitor).ok()?;
    deserializer.end().ok()?;
    let unmask = |part: &str| &text[offset_in(&masked, part)..][..part.len()];
    let unmask_part = |Part { key, value }| Part {
        key: if key.is_empty() { "" } else { unmask(key) },
        value: unmask(value),
    };
    Some(parts.into_iter().map(unmask_part).collect())
}

/// The byte offset of `part`, which must be a slice of `text`.
#[must_use]
pub fn offset_in(text: &str, part: &str) -> usize {
    part.as_ptr().addr() - text.as_ptr().addr()
}

/// The value that `text` starts with; `None` if it is not valid JSON, or is incomplete.
#[must_use]
pub fn first_value(text: &str) -> Option<&str> {
    // Mask a growing prefix, so that the cost depends on the value and not on the text after it.
    let mut prefix_len = 256;
    loop {
        let prefix = mask_non_finite(&text[..text.floor_char_boundary(prefix_len)]);
        let value = <&RawValue>::deserialize(&mut Deserializer::from_str(&prefix));
        let len = value.ok().map(|value| value.get().len());
        // A number that reaches the end of the prefix may have more digits.
        if prefix.len() == text.len() || len.is_some_and(|len| len < prefix.len()) {
            return len.map(|len| &text[..len]);
        }
        prefix_len *= 4;
    }
}

/// Whether valid JSON text contains `NaN` or an infinity, which strict parsers reject.
#[must_use]
pub fn has_non_finite(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_err()
}

/// The length of the string at the start of `text`, with its quotes; `None` if it is not closed.
#[must_use]
pub fn string_len(text: &str) -> Option<usize> {
    let mut bytes = text.bytes().enumerate().skip(1);
    loop {
        match bytes.next()? {
            (index, b'"') => return Some(index + 1),
            (_, b'\\') => _ = bytes.next(),
            _ => {}
        }
    }
}

/// Encodes a text as a JSON string. The escapes must not change: a retry recognizes an item in the
/// results of an earlier job by its bytes.
#[must_use]
pub fn quote(text: &str) -> String {
    let mut json = String::with_capacity(text.len() + 2);
    json.push('"');
    for character in text.chars() {
        match character {
            '"' | '\\' => json.extend(['\\', character]),
            // Escape control characters, and three more that some readers treat as line breaks.
            '\0'..' ' | '\u{85}' | '\u{2028}' | '\u{2029}' => {
                json.push_str(&format!("\\u{:04x}", u32::from(character)))
            }
            _ => json.push(character),
        }
    }
    json + "\""
}

fn mask_non_finite(text: &str) -> Cow<'_, str> {
    NON_FINITE_MASKS.iter().fold(text.into(), |text, (word, mask)| {
        if text.contains(word) { text.replace(word, mask).into() } else { text }
    })
}

struct PartsVisitor;

impl<'a> Visitor<'a> for PartsVisitor {
    type Value = Vec<Part<'a>>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object or an array")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let mut parts = Vec::new();
        while let Some((key, value)) = members.next_entry::<&RawValue, &RawValue>()? {
            parts.push(Part { key: key.get(), value: value.get() });
        }
        Ok(parts)
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut elements: A) -> Result<Self::Value, A::Error> {
        let mut parts = Vec::new();
        while let Some(value) = elements.next_element::<&RawValue>()? {
            parts.push(Part { key: "", value: value.get() });
        }
        Ok(parts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_keep_their_text() {
        let text = r#" {"NaN": NaN, "\ud83d" : "],\u00e9 Infinity" ,"a":[1.10,-Infinity,1e999]}"#;
        let parts = parse_top_level_parts(text).unwrap();
        let expected = [
            (r#""NaN""#, "NaN"),
            (r#""\ud83d""#, r#""],\u00e9 Infinity""#),
            (r#""a""#, "[1.10,-Infinity,1e999]"),
        ];
        assert_eq!(Vec::from_iter(parts.iter().map(|part| (part.key, part.value))), expected);
        assert!(has_non_finite("[[-Infinity]]") && !has_non_finite(r#"[-1e999, "NaN"]"#));
    }

    #[test]
    fn non_finite_numbers_are_valid_only_as_values() {
        assert!(parse_top_level_parts("NaN").unwrap().is_empty());
        for text in ["1NaN", "-NaN", "1e-Infinity", "{NaN:1}", r#""\u123NaN""#, "[NaN] 1"] {
            assert!(parse_top_level_parts(text).is_none(), "{text}");
        }
        assert!(parse_top_level_parts(&"[".repeat(1_000_000)).is_none());
    }

    #[test]
    fn the_first_value_may_have_any_length() {
        for len in 240..270 {
            for value in [format!("{}.5e1", "1".repeat(len)), format!("[{}NaN]", " ".repeat(len))] {
                assert_eq!(first_value(&format!("{value},1]")), Some(&*value));
            }
        }
        assert_eq!(first_value(&format!("\"{}", "é".repeat(1_000))), None);
    }

    #[test]
    fn quoted_text_has_the_released_bytes() {
        assert_eq!(quote("a\"\\\n\t\u{2028}é"), r#""a\"\\\u000a\u0009\u2028é""#);
    }
}
