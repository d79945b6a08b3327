//! Edits job files as syntax trees. Unlike a `JobSpec`, a tree may hold an invalid job. Unlike a
//! JSON value, a tree keeps the order of keys and the spelling of numbers, and sweeps depend on
//! both.
//!
//! - `yaml` prints a tree, and `form` converts between a tree and the inputs of the form.
//! - `line_formats` has the inputs with one entry per line; `schema` serves the JSON Schema.
//! - `rebase` moves a user's edits to another job file.

pub(crate) mod form;
pub(crate) mod line_formats;
mod rebase;
pub(crate) mod schema;
mod yaml;

pub(crate) use rebase::rebase;
pub(crate) use yaml::to_yaml;

use crate::error::{Problem, Result, WebError};
use yard_common::ErrorCode;
use yard_common::spec::tree::{self, Key, Node, Style, Value};
use yard_common::spec::yaml::inline;
use yard_common::spec::{Draft, JobSpec};

/// The paths of the fields that hold parameters. A job's canonical JSON encodes the types of
/// parameters differently from a job file, so [`from_canonical`] takes these fields from the job's
/// resolved YAML instead.
const PARAMETER_FIELDS: [&[&str]; 3] = [&["sweep"], &["search", "params"], &["array", "each"]];

/// Parses YAML or JSON, whose root must be a mapping.
pub(crate) fn parse(text: &str) -> Result<Node> {
    let root = parse_any_node(text)?;
    if matches!(root.value, Value::Map(_)) {
        return Ok(root);
    }
    let message = format!("expected fields, but found {}", root.kind());
    let fix = "write one `field: value` per line";
    Err(WebError::invalid_job(vec![Problem::new(ErrorCode::WrongType, "", &message, fix)]))
}

/// Converts a job's canonical form, which is JSON, to the tree of the job file that a user would
/// write.
pub(crate) fn from_canonical(json: &str) -> Result<Node> {
    let spec = JobSpec::from_json(json).map_err(|problems| WebError::from(&problems))?;
    let mut root = parse_unchecked(json)?;
    remove_needless_quotes(&mut root);
    if spec.has_parameters() {
        let mut resolved = parse_unchecked(&Draft::empty().resolved_yaml(&spec))?;
        for path in PARAMETER_FIELDS {
            if let (Some(field), Some(values)) =
                (get_mut(&mut root, path), take(&mut resolved, path))
            {
                *field = values;
            }
        }
    }
    // The JSON may spell out a lease that is not set, which a user would omit.
    if spec.isolation.lease.is_none() {
        take(&mut root, &["isolation", "lease"]);
    }
    Ok(root)
}

/// Builds a string. A text such as `null` or `1.5` is quoted, so that it is read as a string.
pub(crate) fn text(text: &str) -> Node {
    let style = if needs_quotes(text) { Style::Quoted } else { Style::Bare };
    node(Value::Scalar(text.into(), style))
}

pub(crate) fn mapping<K: Into<String>>(entries: impl IntoIterator<Item = (K, Node)>) -> Node {
    let to_entry =
        |(key, value): (K, Node)| (Key { text: key.into(), at: value.at.clone() }, value);
    node(Value::Map(entries.into_iter().map(to_entry).collect()))
}

pub(crate) fn get_mut<'a>(root: &'a mut Node, path: &[&str]) -> Option<&'a mut Node> {
    path.iter().try_fold(root, |parent, name| match &mut parent.value {
        Value::Map(entries) => {
            entries.iter_mut().find(|(key, _)| key.text == *name).map(|(_, value)| value)
        }
        Value::Scalar(..) | Value::List(_) => None,
    })
}

/// Adds the fields of `changes` to `root`. Mappings are merged, and other values replaced. Returns
/// the paths of the replaced values.
pub(crate) fn merge(root: &mut Node, changes: Node) -> Vec<String> {
    let (Value::Map(entries), Value::Map(changed_entries)) = (&mut root.value, changes.value)
    else {
        return Vec::new();
    };
    let is_mapping = |node: &Node| matches!(node.value, Value::Map(_));
    let mut replaced_paths = Vec::new();
    for (key, value) in changed_entries {
        match entries.iter_mut().find(|(old_key, _)| old_key.text == key.text) {
            Some((_, old_value)) if is_mapping(old_value) && is_mapping(&value) => {
                let paths = merge(old_value, value).into_iter();
                replaced_paths.extend(paths.map(|path| format!("{}.{path}", key.text)));
            }
            Some((_, old_value)) => {
                *old_value = value;
                replaced_paths.push(key.text);
            }
            None => entries.push((key, value)),
        }
    }
    replaced_paths
}

/// Removes a field and returns its value. Also removes the parent mappings that this leaves empty.
pub(crate) fn take(root: &mut Node, path: &[&str]) -> Option<Node> {
    let (name, rest) = path.split_first()?;
    let Value::Map(entries) = &mut root.value else { return None };
    let index = entries.iter().position(|(key, _)| key.text == *name)?;
    if rest.is_empty() {
        return Some(entries.remove(index).1);
    }
    let (_, child) = &mut entries[index];
    let field = take(child, rest)?;
    if child.value == Value::Map(Vec::new()) {
        entries.remove(index);
    }
    Some(field)
}

/// The line of a field such as `mounts[1].path`, or else of its closest parent; 0 if there is none.
pub(crate) fn line_of(root: &Node, field: &str) -> usize {
    let mut line = 0;
    let mut parent = root;
    for segment in field.split(['.', '[', ']']).filter(|segment| !segment.is_empty()) {
        let child = match &parent.value {
            Value::Map(entries) => (entries.iter().find(|(key, _)| key.text == segment))
                .map(|(key, value)| (key.at.line, value)),
            Value::List(items) => (segment.parse().ok().and_then(|index: usize| items.get(index)))
                .map(|item| (item.at.line, item)),
            Value::Scalar(..) => None,
        };
        let Some((child_line, child)) = child else { break };
        line = child_line as usize;
        parent = child;
    }
    line
}

fn node(value: Value) -> Node {
    Node { value, ..Node::empty_map() }
}

/// An unquoted scalar, which is read like the value of a command-line flag. Unlike with [`text`], a
/// word such as `null` keeps its meaning as a keyword.
fn bare(text: &str) -> Node {
    node(Value::Scalar(text.into(), Style::Bare))
}

fn scalar_text(node: &Node) -> Option<&str> {
    match &node.value {
        Value::Scalar(text, _) if !node.is_null() => Some(text),
        Value::Scalar(..) | Value::List(_) | Value::Map(_) => None,
    }
}

fn needs_quotes(text: &str) -> bool {
    inline(text) != text
}

/// Parses a user's YAML, with the limits of a job file. Unlike [`parse`], also accepts a scalar or
/// a list as the root.
fn parse_any_node(text: &str) -> Result<Node> {
    let text =
        tree::decode_document(text.as_bytes()).map_err(|problems| WebError::from(&problems))?;
    parse_unchecked(&text)
}

/// Parses YAML or JSON without the checks and limits that [`parse_any_node`] applies first.
fn parse_unchecked(text: &str) -> Result<Node> {
    match tree::parse_document(text) {
        (Some(root), problems) if problems.is_empty() => Ok(root),
        (_, problems) => Err(WebError::from(&problems)),
    }
}

fn remove_needless_quotes(node: &mut Node) {
    match &mut node.value {
        Value::Scalar(text, style @ Style::Quoted) if !needs_quotes(text) => *style = Style::Bare,
        Value::Scalar(..) => {}
        Value::List(items) => items.iter_mut().for_each(remove_needless_quotes),
        Value::Map(entries) => {
            entries.iter_mut().for_each(|(_, value)| remove_needless_quotes(value));
        }
    }
}

#[cfg(test)]
mod tests;
