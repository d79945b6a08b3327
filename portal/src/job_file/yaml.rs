//! Prints a syntax tree as YAML that parses to the same values, with as few quotes as possible.

use std::fmt::Write;
use yard_common::spec::tree::{Key, Node, Style, Value};
use yard_common::spec::yaml::{self, is_keyword};

/// A longer list is printed with one item per line.
const ONE_LINE_LIST_BYTES_MAX: usize = 80;

/// Prints the fields of a mapping in block style.
pub(crate) fn to_yaml(root: &Node) -> String {
    let mut out = String::new();
    if let Value::Map(entries) = &root.value {
        for (key, node) in entries {
            // Writing to a `String` cannot fail.
            let _ = write!(out, "{}:{}", yaml::inline(&key.text), to_block_style(node));
        }
    }
    out
}

/// Prints a value on one line.
pub(super) fn to_flow_style(node: &Node) -> String {
    match &node.value {
        _ if node.is_null() => "null".into(),
        // `Plain` text was unquoted in YAML, and stays so: quotes would change the type of `3.10`
        // or `0..2`. `Bare` text comes from elsewhere, such as a form.
        Value::Scalar(text, Style::Plain) if is_word(text) => text.clone(),
        Value::Scalar(text, Style::Bare) if is_keyword(text) || is_decimal(text) => text.clone(),
        Value::Scalar(text, Style::Plain | Style::Bare) => yaml::inline(text),
        Value::Scalar(text, Style::Quoted) => yaml::quoted(text),
        Value::List(items) => {
            format!("[{}]", items.iter().map(to_flow_style).collect::<Vec<_>>().join(", "))
        }
        Value::Map(entries) => {
            let format_entry = |(key, value): &(Key, Node)| {
                format!("{}: {}", yaml::inline(&key.text), to_flow_style(value))
            };
            format!("{{{}}}", entries.iter().map(format_entry).collect::<Vec<_>>().join(", "))
        }
    }
}

/// Prints the text after the colon of an unindented key.
fn to_block_style(node: &Node) -> String {
    match &node.value {
        Value::Map(entries) if !entries.is_empty() => {
            let indent = |line: &str| if line == "\n" { line.into() } else { format!("  {line}") };
            format!("\n{}", String::from_iter(to_yaml(node).split_inclusive('\n').map(indent)))
        }
        Value::List(items) if needs_several_lines(node, items) => {
            let lines = items.iter().map(|item| format!("  - {}\n", to_flow_style(item)));
            format!("\n{}", String::from_iter(lines))
        }
        Value::Scalar(text, _) if text.contains('\n') => format!(" {}", yaml::multi_line(text)),
        Value::Scalar(..) | Value::List(_) | Value::Map(_) => format!(" {}\n", to_flow_style(node)),
    }
}

fn needs_several_lines(list: &Node, items: &[Node]) -> bool {
    items.iter().any(|item| matches!(item.value, Value::Map(_)))
        || to_flow_style(list).len() > ONE_LINE_LIST_BYTES_MAX
}

/// Whether an unquoted scalar has only the characters of numbers and keywords. It is then also
/// valid inside brackets.
fn is_word(text: &str) -> bool {
    text.chars().all(|character| character.is_ascii_alphanumeric() || "_.+-:".contains(character))
}

/// Whether a text is a number in the form in which every parser would print it again.
fn is_decimal(text: &str) -> bool {
    text.parse::<f64>().is_ok_and(|number| number.is_finite() && number.to_string() == text)
}
