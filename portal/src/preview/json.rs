//! Indents JSON, and turns JSON Lines into a table.
//!
//! Both work on tokens rather than on parsed values. So keys keep their order, numbers keep their
//! digits, and the start of a large document can be shown.

use super::{LINES_MAX, Table};
use serde::de::IgnoredAny;
use std::ops::Range;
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
        line.push_str(if token == ":" { ": " } else { token });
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
        let fields = match validate(line) {
            Ok(()) => fields(line.trim()),
            Err(error) if may_be_partial && error.is_eof() => vec![(VALUE_TITLE.into(), line)],
            Err(_) => return Err(format!("it has invalid JSON in line {number}")),
        };
        if !table.add_row() {
            break;
        }
        for (key, value) in fields {
            let known_column = keys.iter().position(|known_key| *known_key == key);
            let Some(column) = known_column.or_else(|| table.add_column(&key)) else { continue };
            keys.extend(known_column.is_none().then_some(key));
            table.set_cell(column, &unquote(value));
        }
    }
    Ok(table)
}

/// Like [`fields`], for any text. `None` if it is not JSON.
pub(crate) fn parse_fields(source: &str) -> Option<Vec<(String, &str)>> {
    validate(source).ok().map(|()| fields(source.trim()))
}

/// Checks that `source` is JSON. Also accepts `NaN` and `Infinity`, which Python writes.
fn validate(source: &str) -> serde_json::Result<()> {
    let standard_json = source.replace("NaN", "0").replace("Infinity", "0");
    serde_json::from_str::<IgnoredAny>(&standard_json).map(drop)
}

/// The keys of an object, each with the JSON of its value. `source` must be valid JSON. If it is
/// not an object, it becomes one field with the key [`VALUE_TITLE`].
fn fields(source: &str) -> Vec<(String, &str)> {
    if !source.starts_with('{') {
        return vec![(VALUE_TITLE.into(), source)];
    }
    let mut fields = Vec::new();
    let mut depth = 0;
    let mut field_start = 1;
    let mut colon = None;
    for Range { start, end } in tokens(source) {
        let token = &source[start..end];
        if depth == 1 && token == ":" {
            colon = Some(start);
        }
        if let Some(colon) = colon.take_if(|_| depth == 1 && matches!(token, "," | "}")) {
            let key = unquote(source[field_start..colon].trim());
            fields.push((key, source[colon + 1..start].trim()));
            field_start = end;
        }
        depth += i32::from(matches!(token, "{" | "[")) - i32::from(matches!(token, "}" | "]"));
    }
    fields
}

/// The JSON of each element of an array. `source` must be a valid array.
pub(crate) fn elements(source: &str) -> impl Iterator<Item = &str> {
    let mut depth = 0;
    let mut element_start = 1;
    tokens(source).filter_map(move |Range { start, end }| {
        let token = &source[start..end];
        let ends_element = depth == 1 && matches!(token, "," | "]");
        depth += i32::from(matches!(token, "{" | "[")) - i32::from(matches!(token, "}" | "]"));
        ends_element
            .then(|| source[std::mem::replace(&mut element_start, end)..start].trim())
            .filter(|element| !element.is_empty())
    })
}

/// The text of a string; the JSON of any other value.
pub(crate) fn unquote(value: &str) -> String {
    let to_display = |string: String| text::sanitize(&string.replace("\r\n", "\n"));
    serde_json::from_str(value).map_or_else(|_| value.into(), to_display)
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

/// The length of the string at the start of `source` with its quotes; `None` if it is not closed.
fn string_len(source: &str) -> Option<usize> {
    let mut bytes = source.bytes().enumerate().skip(1);
    loop {
        match bytes.next()? {
            (index, b'"') => return Some(index + 1),
            (_, b'\\') => _ = bytes.next(),
            _ => {}
        }
    }
}
