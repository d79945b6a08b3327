//! Indents JSON, and turns JSON Lines into a table.
//!
//! Both work on text rather than on parsed values. So keys keep their order, numbers keep their
//! digits, and the start of a large document can be shown.

use super::{LINES_MAX, Table};
use std::ops::Range;
use yard_common::json::{parse_top_level_parts, string_len, validate};
use yard_present::text;

/// Deeper values are not indented further.
const INDENT_LEVELS_MAX: usize = 32;
/// The title of the column for lines that are not objects.
const VALUE_TITLE: &str = "value";

/// The lines of the indented document. Returns up to one line beyond `LINES_MAX`, so that the
/// caller can detect that lines are left out.
pub(super) fn indent(source: &str, is_truncated: bool) -> Result<Vec<String>, String> {
    // The last token of a truncated document may be incomplete, such as `1e`, so do not validate
    // it.
    let possibly_incomplete_token = tokens(source).last().filter(|_| is_truncated);
    let validated_len = possibly_incomplete_token.map_or(source.len(), |token| token.start);
    match validate(&source[..validated_len]) {
        Err(error) if !(is_truncated && error.is_eof()) => {
            return Err(format!("it has invalid JSON in line {}", error.line()));
        }
        _ => {}
    }
    let mut lines = vec![String::new()];
    let mut depth = 0_usize;
    let mut previous = "";
    for token in tokens(source).map(|range| &source[range]) {
        let follows_opening = matches!(previous, "{" | "[");
        let is_closing = matches!(token, "}" | "]");
        depth = (depth + usize::from(follows_opening)).saturating_sub(is_closing.into());
        // A line starts after a comma, after an opening bracket, and before a closing bracket. An
        // empty object or array stays on its line.
        let starts_line = previous == "," || follows_opening != is_closing;
        if starts_line {
            if lines.len() > LINES_MAX {
                break;
            }
            lines.push("  ".repeat(depth.min(INDENT_LEVELS_MAX)));
        }
        let line = lines.last_mut().expect("there is a first line");
        line.push_str(&if token == ":" { ": ".into() } else { unescape(token) });
        previous = token;
    }
    Ok(lines)
}

/// A table with a row for each line, and a column for each key.
pub(super) fn parse_lines(source: &str, is_truncated: bool) -> Result<Table, String> {
    let complete_lines = if is_truncated {
        source.rsplit_once('\n').ok_or("its first line is too long")?.0
    } else {
        source
    };
    let mut table = Table::default();
    let mut keys = Vec::new();
    let mut lines = complete_lines.split_inclusive('\n').zip(1..);
    while let Some((line, number)) = lines.find(|(line, _)| !line.trim().is_empty()) {
        // A running job may have written only a part of its last line.
        let may_be_partial = !line.ends_with('\n') && !table.rows.is_empty();
        let fields = match parse_fields(line) {
            Some(fields) => fields,
            None if may_be_partial && validate(line).is_err_and(|error| error.is_eof()) => {
                vec![(VALUE_TITLE.into(), line)]
            }
            None => return Err(format!("it has invalid JSON in line {number}")),
        };
        if !table.add_row() {
            break;
        }
        for (key, value) in fields {
            let known_column = keys.iter().position(|known_key| *known_key == key);
            let Some(column) = known_column.or_else(|| table.add_column(&key)) else { continue };
            keys.extend(known_column.is_none().then_some(key));
            table.set_cell(
                column,
                &if value.starts_with('"') { unquote(value) } else { unescape_all(value) },
            );
        }
    }
    Ok(table)
}

/// The keys of an object, each with the JSON of its value. Any other value becomes one field with
/// the key [`VALUE_TITLE`]. `None` if `source` is not JSON.
pub(crate) fn parse_fields(source: &str) -> Option<Vec<(String, &str)>> {
    let parts = parse_top_level_parts(source)?;
    if !source.trim_start().starts_with('{') {
        return Some(vec![(VALUE_TITLE.into(), source.trim())]);
    }
    Some(parts.iter().map(|part| (unquote(part.key), part.value)).collect())
}

/// The JSON of each element of an array. `source` must be a valid array.
pub(crate) fn elements(source: &str) -> impl Iterator<Item = &str> {
    parse_top_level_parts(source).into_iter().flatten().map(|part| part.value)
}

/// The text of a string; the JSON of any other value.
pub(crate) fn unquote(value: &str) -> String {
    let to_display = |string: String| text::sanitize(&string.replace("\r\n", "\n"));
    serde_json::from_str(value).map_or_else(|_| value.into(), to_display)
}

/// Replaces escapes such as `\u00f6` in a string token. Python writes them by default.
fn unescape(token: &str) -> String {
    let string =
        token.contains("\\u").then(|| serde_json::from_str::<String>(token).ok()).flatten();
    let unescaped = string.map(|string| serde_json::Value::from(string).to_string());
    // Characters that would be hidden or change the direction of the text stay escaped.
    unescaped.filter(|json| text::sanitize(json) == *json).unwrap_or_else(|| token.into())
}

/// Applies [`unescape`] to each string of a value, and keeps its whitespace.
fn unescape_all(source: &str) -> String {
    let mut end = 0;
    let with_whitespace = |token: Range<usize>| {
        let whitespace = &source[std::mem::replace(&mut end, token.end)..token.start];
        format!("{whitespace}{}", unescape(&source[token]))
    };
    tokens(source).map(with_whitespace).collect()
}

/// The positions of strings, punctuation and other values, without whitespace.
fn tokens(source: &str) -> impl Iterator<Item = Range<usize>> {
    let is_punctuation = |c: char| "{}[],:".contains(c);
    let mut end = 0;
    std::iter::from_fn(move || {
        let rest = source[end..].trim_start();
        let start = source.len() - rest.len();
        let len = match rest.chars().next()? {
            '"' => string_len(rest),
            first if is_punctuation(first) => Some(1),
            _ => rest.find(|c: char| is_punctuation(c) || c.is_whitespace()),
        };
        end = start + len.unwrap_or(rest.len());
        Some(start..end)
    })
}
