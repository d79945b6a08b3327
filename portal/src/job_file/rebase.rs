//! Moves a user's edits from one job file to another: a three-way merge.

use super::form::is_same;
use super::{get_mut, mapping, merge, take};
use yard_common::spec::tree::{Node, Value};

/// Applies the differences between `old` and `new` to `edited`, which is the user's edited copy of
/// `old`. If both sides changed a field, `new` wins. Returns the paths of those fields.
pub(crate) fn rebase(edited: &mut Node, old: &Node, new: &Node) -> Vec<String> {
    let added_names = field_names(new).into_iter().filter(|name| old.get(name).is_none());
    let mut replaced_paths = Vec::new();
    for name in field_names(old).into_iter().chain(added_names) {
        let old_value = old.get(name);
        let new_value = new.get(name);
        if is_same_field(old_value, new_value) {
            continue;
        }
        // Merge field by field only if the user has edited the mapping. Otherwise it is replaced as
        // a whole below, so that it gets the new order of keys.
        if !is_same_field(edited.get(name), old_value) {
            if let Some(edited_value) = get_mut(edited, &[name]).filter(|value| is_mapping(value))
                && let Some(old_value) = old_value.filter(|value| is_mapping(value))
                && let Some(new_value) = new_value.filter(|value| is_mapping(value))
            {
                let paths = rebase(edited_value, old_value, new_value).into_iter();
                replaced_paths.extend(paths.map(|path| format!("{name}.{path}")));
                continue;
            }
            replaced_paths.push(name.into());
        }
        take(edited, &[name]);
        merge(edited, mapping(new_value.map(|value| (name, value.clone()))));
    }
    replaced_paths
}

fn field_names(node: &Node) -> Vec<&str> {
    match &node.value {
        Value::Map(entries) => entries.iter().map(|(key, _)| key.text.as_str()).collect(),
        Value::Scalar(..) | Value::List(_) => Vec::new(),
    }
}

fn is_mapping(node: &Node) -> bool {
    matches!(node.value, Value::Map(_))
}

fn is_same_field(left: Option<&Node>, right: Option<&Node>) -> bool {
    match (left, right) {
        (Some(left), Some(right)) => is_same(left, right),
        _ => left.is_none() && right.is_none(),
    }
}
