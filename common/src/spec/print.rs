//! Prints annotated YAML: a resolved job (one with all defaults filled in) with the origin of each
//! value, or the schema with the description of each field.

use super::job::JobFields;
use super::json::Json;
use super::tree::{Node, Origin, Value};
use super::walk::{FieldOutline, JsonDetail};
use super::{JobSpec, yaml};
use std::fmt::Write;

/// The width to which a line is padded before its comment.
const COMMENT_COLUMN: usize = 44;
/// The width at which the schema's comments are wrapped.
const LINE_CHARS_MAX: usize = 100;
/// A list whose one-line form is longer than this is printed with one line per item.
const ONE_LINE_LIST_CHARS_MAX: usize = 70;

/// Prints every field of `spec`, each with a comment that says where its value came from. `source`
/// is the syntax tree from which `spec` was read.
pub(crate) fn resolved_yaml(spec: &JobSpec, source: &Node) -> String {
    let mut out = String::new();
    if let Json::Map(fields) = spec.fields.write_record(JsonDetail::AllFields) {
        let indent = 0;
        print_fields(&fields, Some(source), indent, &mut out);
    }
    out
}

fn print_fields(fields: &[(String, Json)], source: Option<&Node>, indent: usize, out: &mut String) {
    for (key, value) in fields {
        let source_node = source.and_then(|source| source.get(key));
        let key_prefix = format!("{:indent$}{}:", "", yaml::inline(key));
        match (value, source_node.map(|node| &node.value)) {
            // The user wrote this mapping, so each of its fields gets its own origin comment.
            (Json::Map(subfields), Some(Value::Map(_))) if !subfields.is_empty() => {
                out.push_str(&key_prefix);
                out.push('\n');
                print_fields(subfields, source_node, indent + 2, out);
            }
            (Json::List(items), Some(_))
                if to_flow_style(value).len() > ONE_LINE_LIST_CHARS_MAX =>
            {
                write_commented_line(out, &key_prefix, &origin_comment(source_node));
                for item in items {
                    // Writing to a `String` cannot fail.
                    let _ = writeln!(out, "{:indent$}  - {}", "", to_flow_style(item));
                }
            }
            _ => write_commented_line(
                out,
                &format!("{key_prefix} {}", to_flow_style(value)),
                &origin_comment(source_node),
            ),
        }
    }
}

/// Returns the output of `yard schema`: a valid job file that lists every field with its default
/// and description. If a mapping is unset by default, its subfields are commented out.
#[must_use]
pub fn schema() -> String {
    let mut out = String::new();
    let Ok(example) = JobSpec::from_yaml("command: python3 train.py") else { return out };
    let Json::Map(values) = example.fields.write_record(JsonDetail::AllFields) else { return out };
    let mut writer = SchemaWriter { out: &mut out };
    for (field, (_, value)) in JobFields::fields().iter().zip(&values) {
        let margin = String::new();
        writer.write_field(field, Some(value), margin);
    }
    out
}

/// Writes the lines of [`schema`].
struct SchemaWriter<'a> {
    out: &'a mut String,
}

impl SchemaWriter<'_> {
    /// Writes `field` and its subfields. `value` is the value to show, usually the field's default;
    /// it is `None` for a required field. `margin` is the text before the key: indentation, and
    /// possibly a `#` or the dash of a list item.
    fn write_field(&mut self, field: &FieldOutline, value: Option<&Json>, margin: String) {
        let description = &field.description;
        let key_prefix = format!("{margin}{}:", yaml::inline(field.key));
        let subfield_margin: String = margin.replace('-', " ");
        if let Some(Json::Map(values)) = value
            && !field.subfields.is_empty()
            && values.len() == field.subfields.len()
        {
            self.write_wrapped_line(&key_prefix, description);
            for (subfield, (_, value)) in field.subfields.iter().zip(values) {
                self.write_field(subfield, Some(value), format!("{subfield_margin}  "));
            }
            return;
        }
        match value {
            Some(value) => self
                .write_wrapped_line(&format!("{key_prefix} {}", to_flow_style(value)), description),
            None => self.write_wrapped_line(&key_prefix, &format!("Required. {description}")),
        }
        let comment_prefix = if margin.contains('#') { "  " } else { "#   " };
        for (index, subfield) in field.subfields.iter().enumerate() {
            let dash = match value {
                Some(Json::List(_)) if index == 0 => "- ",
                Some(Json::List(_)) => "  ",
                _ => "",
            };
            let margin = format!("{subfield_margin}{comment_prefix}{dash}");
            self.write_field(subfield, subfield.default.as_ref(), margin);
        }
    }

    /// Writes `text` and its comment. A long comment continues on the following lines.
    fn write_wrapped_line(&mut self, text: &str, comment: &str) {
        let mut text = text;
        let mut remaining_comment = comment;
        loop {
            let comment_chars_max = LINE_CHARS_MAX - COMMENT_COLUMN;
            let end = match remaining_comment.char_indices().nth(comment_chars_max) {
                Some((limit_offset, _)) => {
                    remaining_comment[..limit_offset].rfind(' ').unwrap_or(limit_offset)
                }
                None => remaining_comment.len(),
            };
            write_commented_line(self.out, text, &remaining_comment[..end]);
            text = "";
            remaining_comment = remaining_comment[end..].trim_start();
            if remaining_comment.is_empty() {
                return;
            }
        }
    }
}

fn write_commented_line(out: &mut String, text: &str, comment: &str) {
    let _ = writeln!(out, "{text:<COMMENT_COLUMN$}  # {comment}");
}

/// Describes where a value came from. A value without a source node is a default.
fn origin_comment(source_node: Option<&Node>) -> String {
    let Some(node) = source_node else { return "default".into() };
    let location = &node.at;
    match &location.origin {
        Origin::File => format!("line {}", location.line),
        Origin::Directive => format!("#YARD, line {}", location.line),
        Origin::Flag(flag) => super::problem::escaped_excerpt(flag),
        // The value is in the parameter file of `array.each`, which has one row per task.
        Origin::Rows(parameter_file) => parameter_file.to_string(),
    }
}

/// Formats a value on one line, in YAML's flow style.
pub(super) fn to_flow_style(value: &Json) -> String {
    match value {
        Json::Text(text) => yaml::inline(text),
        Json::List(items) => {
            let items: Vec<String> = items.iter().map(to_flow_style).collect();
            format!("[{}]", items.join(", "))
        }
        Json::Map(fields) if fields.is_empty() => "{}".into(),
        Json::Map(fields) => {
            let format_field = |(key, value): &(String, Json)| {
                format!("{}: {}", yaml::inline(key), to_flow_style(value))
            };
            let fields: Vec<String> = fields.iter().map(format_field).collect();
            format!("{{{}}}", fields.join(", "))
        }
        Json::Null | Json::Bool(_) | Json::Int(_) | Json::Literal(_) => value.to_string(),
    }
}
