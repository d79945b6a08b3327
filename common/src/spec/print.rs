//! The whole job as YAML, with a comment after each field that says where its value came from.

use super::JobSpec;
use super::feature::Features;
use super::job::JobFields;
use super::json::Json;
use super::scalar::check_ambiguous;
use super::tree::{Node, Origin, Value};
use super::walk::{Detail, Outline};
use std::fmt::Write;

/// The column in which comments start, when the value leaves room.
const COMMENT_COLUMN: usize = 44;
/// A line of the schema with its comment.
const LINE_CHARS_MAX: usize = 100;
/// A list longer than this gets a line for each item.
const FLOW_CHARS_MAX: usize = 70;

pub(crate) fn whole(spec: &JobSpec, source: &Node) -> String {
    let mut out = String::new();
    if let Json::Map(fields) = spec.fields.write_record(Detail::Whole) {
        print_fields(&fields, Some(source), 0, &mut out);
    }
    out
}

fn print_fields(fields: &[(String, Json)], source: Option<&Node>, indent: usize, out: &mut String) {
    for (key, value) in fields {
        let given = source.and_then(|source| source.get(key));
        let head = format!("{:indent$}{}:", "", scalar(key));
        match (value, given.map(|node| &node.value)) {
            // A mapping that is partly given: every field says where it came from.
            (Json::Map(inner), Some(Value::Map(_))) if !inner.is_empty() => {
                out.push_str(&head);
                out.push('\n');
                print_fields(inner, given, indent + 2, out);
            }
            (Json::List(items), Some(_)) if flow(value).len() > FLOW_CHARS_MAX => {
                line(out, &head, &origin(given));
                for item in items {
                    // Never fails: a String takes everything.
                    let _ = writeln!(out, "{:indent$}  - {}", "", flow(item));
                }
            }
            _ => line(out, &format!("{head} {}", flow(value)), &origin(given)),
        }
    }
}

/// Every field with its default and its meaning: a job file in itself. Fields of mappings that a
/// job does not have stand in comments.
#[must_use]
pub fn schema(features: &Features) -> String {
    let mut out = String::new();
    let Ok(example) = JobSpec::from_yaml("command: python3 train.py") else { return out };
    let Json::Map(values) = example.fields.write_record(Detail::Whole) else { return out };
    let mut schema = Schema { features, out: &mut out };
    for (field, (_, value)) in JobFields::fields().iter().zip(&values) {
        schema.field(field, Some(value), "", String::new());
    }
    out
}

struct Schema<'a> {
    features: &'a Features,
    out: &'a mut String,
}

impl Schema<'_> {
    /// `margin`: what stands before the key.
    fn field(&mut self, field: &Outline, value: Option<&Json>, outer: &str, margin: String) {
        let path =
            if outer.is_empty() { field.key.into() } else { format!("{outer}.{}", field.key) };
        let mut about = field.about.clone();
        if self.features.missing_for(&path, &|| Json::Text(String::new())).is_some() {
            about.insert_str(0, "Not in this version. ");
            let value = value.map_or(String::new(), |value| format!(" {}", flow(value)));
            return self.line(&format!("{margin}{}:{value}", scalar(field.key)), &about);
        }
        let key = format!("{margin}{}:", scalar(field.key));
        let inner_margin: String = margin.replace('-', " ");
        if let (Some(Json::Map(values)), false) = (value, field.inner.is_empty())
            && values.len() == field.inner.len()
        {
            self.line(&key, &about);
            for (inner, (_, value)) in field.inner.iter().zip(values) {
                self.field(inner, Some(value), &path, format!("{inner_margin}  "));
            }
            return;
        }
        match value {
            Some(value) => self.line(&format!("{key} {}", flow(value)), &about),
            None => self.line(&key, &format!("Required. {about}")),
        }
        let comment = if margin.contains('#') { "  " } else { "#   " };
        for (index, inner) in field.inner.iter().enumerate() {
            let dash = match value {
                Some(Json::List(_)) if index == 0 => "- ",
                Some(Json::List(_)) => "  ",
                _ => "",
            };
            let margin = format!("{inner_margin}{comment}{dash}");
            self.field(inner, inner.default.as_ref(), &path, margin);
        }
    }

    /// Comments that are too long go on below.
    fn line(&mut self, text: &str, comment: &str) {
        let mut text = text;
        let mut rest = comment;
        loop {
            let room = LINE_CHARS_MAX - COMMENT_COLUMN;
            let end = match rest.char_indices().nth(room) {
                Some((limit, _)) => rest[..limit].rfind(' ').unwrap_or(limit),
                None => rest.len(),
            };
            line(self.out, text, &rest[..end]);
            (text, rest) = ("", rest[end..].trim_start());
            if rest.is_empty() {
                return;
            }
        }
    }
}

fn line(out: &mut String, text: &str, comment: &str) {
    let _ = writeln!(out, "{text:<COMMENT_COLUMN$}  # {comment}");
}

fn origin(given: Option<&Node>) -> String {
    let Some(node) = given else { return "default".into() };
    match &node.at.origin {
        Origin::File => format!("line {}", node.at.line),
        Origin::Directive => format!("#YARD, line {}", node.at.line),
        Origin::Flag(flag) => super::problem::shown(flag),
        Origin::Rows(file) => file.to_string(),
    }
}

/// A value on one line.
pub(super) fn flow(value: &Json) -> String {
    match value {
        Json::Text(text) => scalar(text),
        Json::List(items) => {
            let items: Vec<String> = items.iter().map(flow).collect();
            format!("[{}]", items.join(", "))
        }
        Json::Map(fields) if fields.is_empty() => "{}".into(),
        Json::Map(fields) => {
            let field = |(key, value): &(String, Json)| format!("{}: {}", scalar(key), flow(value));
            let fields: Vec<String> = fields.iter().map(field).collect();
            format!("{{{}}}", fields.join(", "))
        }
        Json::Null | Json::Bool(_) | Json::Int(_) => value.to_string(),
    }
}

/// A text without quotes when every YAML reader takes it for that text.
fn scalar(text: &str) -> String {
    let inner = |b: u8| b.is_ascii_alphanumeric() || b"_-./@%+ ".contains(&b);
    let starts = text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/');
    let word = matches!(text, "null" | "none" | "true" | "false");
    let plain = starts && !word && !text.ends_with(' ') && text.bytes().all(inner);
    if plain && check_ambiguous(text).is_ok() {
        text.to_string()
    } else {
        Json::Text(text.to_string()).to_string()
    }
}
