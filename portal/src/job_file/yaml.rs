//! Prints a syntax tree as YAML that parses to the same values, with as few quotes as possible.

use std::fmt::Write;
use yard_common::spec::tree::{Key, Node, Style, Value};

/// A longer list is printed with one item per line.
const ONE_LINE_LIST_BYTES_MAX: usize = 80;
const INDENT: usize = 2;

/// Prints the fields of a mapping in block style.
pub(crate) fn to_yaml(root: &Node) -> String {
    let mut out = String::new();
    if let Value::Map(entries) = &root.value {
        write_entries(&mut out, entries, 0);
    }
    out
}

/// Prints a value on one line.
pub(super) fn to_flow_style(node: &Node) -> String {
    match &node.value {
        _ if node.is_null() => "null".into(),
        // `Plain` text was unquoted in YAML, and stays so. `Bare` text comes from elsewhere, such
        // as a form, so it needs quotes if a YAML parser could misread it.
        Value::Scalar(text, Style::Plain) if has_plain_syntax(text) => text.clone(),
        Value::Scalar(text, Style::Bare) if has_plain_syntax(text) && !is_ambiguous(text) => {
            text.clone()
        }
        Value::Scalar(text, _) => quote(text),
        Value::List(items) => {
            format!("[{}]", items.iter().map(to_flow_style).collect::<Vec<_>>().join(", "))
        }
        Value::Map(entries) => {
            let format_entry = |(key, value): &(Key, Node)| {
                format!("{}: {}", format_key(key), to_flow_style(value))
            };
            format!("{{{}}}", entries.iter().map(format_entry).collect::<Vec<_>>().join(", "))
        }
    }
}

/// Whether a character must be escaped, because YAML or a text field of a form would alter it.
pub(super) fn needs_escape(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}' | '\u{2029}' | '\u{feff}')
}

fn write_entries(out: &mut String, entries: &[(Key, Node)], indent: usize) {
    let inner_indent = indent + INDENT;
    for (key, node) in entries {
        // Writing to a `String` cannot fail.
        let _ = write!(out, "{:indent$}{}:", "", format_key(key));
        match &node.value {
            Value::Map(entries) if !entries.is_empty() => {
                out.push('\n');
                write_entries(out, entries, inner_indent);
            }
            Value::List(items) if needs_several_lines(node, items) => {
                out.push('\n');
                for item in items {
                    let _ = writeln!(out, "{:inner_indent$}- {}", "", to_flow_style(item));
                }
            }
            Value::Scalar(text, _) if fits_block_scalar(text) => {
                out.push_str(if text.ends_with('\n') { " |\n" } else { " |-\n" });
                for line in text.lines() {
                    let margin = if line.is_empty() { 0 } else { inner_indent };
                    let _ = writeln!(out, "{:margin$}{line}", "");
                }
            }
            Value::Scalar(..) | Value::List(_) | Value::Map(_) => {
                let _ = writeln!(out, " {}", to_flow_style(node));
            }
        }
    }
}

fn needs_several_lines(list: &Node, items: &[Node]) -> bool {
    items.iter().any(|item| matches!(item.value, Value::Map(_)))
        || to_flow_style(list).len() > ONE_LINE_LIST_BYTES_MAX
}

/// Whether a text has several lines, and is read back unchanged from a `|` block. A text with three
/// backticks is excluded: if a file is pasted inside a Markdown code fence, the job file parser
/// blanks every line that starts with them.
fn fits_block_scalar(text: &str) -> bool {
    let last_line = text.strip_suffix('\n').unwrap_or(text).rsplit('\n').next().unwrap_or_default();
    text.contains('\n')
        && !text.starts_with(char::is_whitespace)
        && !last_line.trim().is_empty()
        && !text.contains("```")
        && !text.contains(|character| needs_escape(character) && !matches!(character, '\n' | '\t'))
}

fn format_key(key: &Key) -> String {
    to_flow_style(&super::text(&key.text))
}

/// Whether a text can be written without quotes, even inside brackets.
fn has_plain_syntax(text: &str) -> bool {
    text.chars().all(|character| character.is_alphanumeric() || "_-./@%+=$: ".contains(character))
        && !text.is_empty()
        && !text.starts_with(['@', '%', ':', ' '])
        && !text.starts_with("- ")
        && !text.ends_with([':', ' ', '-'])
        && !text.contains(": ")
}

/// Whether YAML parsers disagree on the unquoted text: some read `no` as a Boolean, or `010` and
/// `1:30` as the numbers 8 and 90. The job file parser refuses such values.
fn is_ambiguous(text: &str) -> bool {
    let lowercase = text.to_ascii_lowercase();
    let unsigned = lowercase.trim_start_matches(['+', '-']);
    let is_ambiguous_word =
        matches!(unsigned, "y" | "n" | "yes" | "no" | "on" | "off" | ".inf" | ".nan")
            || matches!(unsigned, "true" | "false" | "null") && lowercase != text;
    let has_radix_prefix = (unsigned.strip_prefix('0'))
        .is_some_and(|rest| rest.starts_with(|next: char| next.is_ascii_alphanumeric()));
    let has_separators = unsigned.starts_with(|first: char| first.is_ascii_digit() || first == '.')
        && unsigned.contains([':', '_']);
    is_ambiguous_word || has_radix_prefix || has_separators
}

fn quote(text: &str) -> String {
    let escape = |character: char| match character {
        '"' | '\\' | '\n' | '\t' => character.escape_default().to_string(),
        _ if needs_escape(character) => format!("\\u{:04x}", u32::from(character)),
        _ => character.to_string(),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}
