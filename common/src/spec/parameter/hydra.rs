//! Writes values in the grammar of Hydra's overrides: `hydra/grammar/OverrideLexer.g4` of Hydra
//! 1.3.

use super::ParamValue;

/// The characters other than letters and digits that Hydra accepts in an unquoted string.
const UNQUOTED_PUNCTUATION: &str = "_/-+.$%*@?|: ";
/// The characters that need a backslash in a mapping's key, which cannot be quoted.
const ESCAPED_IN_KEYS: &str = "\\()[]{}:=, \t";

/// The text after `NAME=` in an override.
pub(super) fn override_value(value: &ParamValue) -> String {
    match value {
        ParamValue::Text(text) if is_hydra_syntax(text) || looks_like_number_or_keyword(text) => {
            text.clone()
        }
        _ => format_value(value),
    }
}

/// Whether a string is already in Hydra's syntax: a list, a mapping, a quoted string, or a string
/// with escaped commas. Such a string is passed unchanged, because job files for earlier releases
/// write these values as strings.
pub(in crate::spec) fn is_hydra_syntax(text: &str) -> bool {
    let is_wrapped_in = |open: char, close: char| {
        let Some(inner) = text.strip_prefix(open).and_then(|rest| rest.strip_suffix(close)) else {
            return false;
        };
        if open == close {
            return !inner.replace(&format!("\\{open}"), "").contains(open);
        }
        // In `[INST] a [/INST]`, the first bracket closes before the end.
        let depth_after = |depth: usize, character: char| {
            (depth + usize::from(character == open)).checked_sub(usize::from(character == close))
        };
        inner.chars().try_fold(0, depth_after) == Some(0)
    };
    is_wrapped_in('[', ']')
        || is_wrapped_in('{', '}') && (text.contains(':') || text == "{}")
        || is_wrapped_in('\'', '\'')
        || is_wrapped_in('"', '"')
        || text.contains("\\,") && !needs_quotes(&text.replace("\\,", "-"))
}

/// Whether a string is probably meant as a number, a Boolean or null, although the job file has it
/// in YAML quotes. Job files for earlier releases had to quote `False`, `null` and `10_000`, and
/// users quote `1e-4`, which PyYAML reads as a string anyway. `'10'` and `'3.10'` do not count,
/// because they are usually ids and versions. If the result is true, the override has the bare
/// text, so that Hydra infers its type.
pub(in crate::spec) fn looks_like_number_or_keyword(text: &str) -> bool {
    let is_number = |text: &str| matches!(ParamValue::infer(text), ParamValue::Number(_));
    is_keyword(text)
        || is_number(text) && (text.starts_with("0.") || text.contains("e-"))
        || text.contains("_000") && is_number(&text.replace('_', ""))
}

fn is_keyword(text: &str) -> bool {
    ["true", "false", "null"].iter().any(|keyword| text.eq_ignore_ascii_case(keyword))
}

fn format_value(value: &ParamValue) -> String {
    match value {
        ParamValue::Text(text) if needs_quotes(text) => quote(text),
        ParamValue::Null | ParamValue::Bool(_) | ParamValue::Number(_) | ParamValue::Text(_) => {
            value.to_text()
        }
        ParamValue::List(items) => {
            format!("[{}]", Vec::from_iter(items.iter().map(format_value)).join(","))
        }
        ParamValue::Map(entries) => {
            let members = entries
                .iter()
                .map(|(key, value)| format!("{}:{}", escape_key(key), format_value(value)));
            format!("{{{}}}", Vec::from_iter(members).join(","))
        }
    }
}

/// Whether Hydra would reject the unquoted string, trim it, or read it as another type. `inf` and
/// `nan` stay unquoted: a job file has no other way to write these numbers.
fn needs_quotes(text: &str) -> bool {
    let is_allowed = |character: char| {
        character.is_ascii_alphanumeric() || UNQUOTED_PUNCTUATION.contains(character)
    };
    let is_number = text.contains(|character: char| character.is_ascii_digit())
        && text.replace('_', "").parse::<f64>().is_ok();
    text.is_empty()
        || text.trim() != text
        || !text.chars().all(is_allowed)
        || is_keyword(text)
        || is_number
}

/// Puts a string in single quotes, and escapes the quotes in it. Backslashes are doubled only if
/// they precede a quote, including the closing one.
fn quote(text: &str) -> String {
    let double_final_backslashes = |part: &str| {
        let backslashes = &part[part.trim_end_matches('\\').len()..];
        format!("{part}{backslashes}")
    };
    format!("'{}'", Vec::from_iter(text.split('\'').map(double_final_backslashes)).join("\\'"))
}

fn escape_key(key: &str) -> String {
    let mut escaped = String::new();
    for character in key.chars() {
        if ESCAPED_IN_KEYS.contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}
