//! Paths that begin with the variable of an input or of the job's code, as in
//! `${YARD_INPUT_DATA}/a.jpg`. The paths of those directories differ between nodes. So the item
//! list and the results keep the variable, and it is expanded only in the items that the job's
//! program receives.

use super::{io_error, json};
use std::io;

/// A reference to a variable, and its value on this node.
#[derive(Debug)]
struct PathVariable {
    /// The start of a JSON string that begins with the reference: `"${NAME}`.
    json_reference: String,
    /// The start of a JSON string that begins with the value.
    json_value: String,
    name: String,
    value: String,
}

/// The variables of the job's inputs and code.
#[derive(Debug)]
pub(super) struct PathVariables(Vec<PathVariable>);

impl PathVariables {
    pub(super) fn from_environment() -> PathVariables {
        PathVariables::new(std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        }))
    }

    pub(super) fn new(environment: impl Iterator<Item = (String, String)>) -> PathVariables {
        let unterminated_json_string = |text: &str| {
            let mut json = json::quote(text);
            json.pop();
            json
        };
        // An optional input that is absent has an empty value.
        let variables =
            environment.filter(|(name, value)| is_path_variable(name) && !value.is_empty());
        let variables = variables.map(|(name, value)| {
            let value = value.trim_end_matches('/').to_string();
            let json_reference = unterminated_json_string(&format!("${{{name}}}"));
            PathVariable {
                json_reference,
                json_value: unterminated_json_string(&value),
                name,
                value,
            }
        });
        PathVariables(variables.collect())
    }

    /// Expands `source`, the value of `batch.items`, to its path on this node.
    pub(super) fn expand_source(&self, source: &str) -> io::Result<String> {
        let Some((name, rest)) = split_variable(source) else { return Ok(source.into()) };
        let variable = self.find(name).ok_or_else(|| {
            io_error(format!("cannot read batch.items, {source}: the job has no such input"))
        })?;
        Ok(format!("{}{rest}", variable.value))
    }

    /// The item, as JSON, for the file at `path`, which was found by scanning `source`. If `source`
    /// begins with a variable, so does the item.
    pub(super) fn item_for_file(&self, source: &str, path: &str) -> String {
        let variable = split_variable(source).and_then(|(name, _)| self.find(name));
        let portable_path = variable.and_then(|PathVariable { name, value, .. }| {
            Some(format!("${{{name}}}{}", path.strip_prefix(value.as_str())?))
        });
        json::quote(portable_path.as_deref().unwrap_or(path))
    }

    /// The item that the program receives for a listed item. Both are JSON.
    pub(super) fn expand_item(&self, item: &str) -> String {
        let expanded_item = self.0.iter().find_map(|variable| {
            let rest = item.strip_prefix(variable.json_reference.as_str())?;
            Some(format!("{}{rest}", variable.json_value))
        });
        expanded_item.unwrap_or_else(|| item.into())
    }

    fn find(&self, name: &str) -> Option<&PathVariable> {
        self.0.iter().find(|variable| variable.name == name)
    }
}

fn is_path_variable(name: &str) -> bool {
    name == "YARD_CODE_DIR" || name.starts_with("YARD_INPUT_")
}

/// Splits `${NAME}REST` into the name and the rest.
fn split_variable(path: &str) -> Option<(&str, &str)> {
    path.strip_prefix("${")?.split_once('}').filter(|(name, _)| is_path_variable(name))
}
