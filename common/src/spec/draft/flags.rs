//! The `Draft` methods for flags that do more than set one field: `--outputs`, `--secret` and
//! `--rows-per-task`.

use super::{Draft, flag_location};
use crate::ErrorCode;
use crate::spec::each::{Each, Row};
use crate::spec::problem::{Issue, escaped_excerpt};
use crate::spec::tree::{Key, Location, Node, Style, Value, issue_to_problem};
use crate::spec::walk::{SpecValue, Walk, expand_short_form};

impl Draft {
    /// Adds an output to those of the job file. `output` is `NAME`, `NAME=PATH`, or a path from
    /// which the name is derived. `flag` is the flag's name, for error messages.
    pub fn add_output(&mut self, output: &str, flag: &str) {
        self.add_output_with_location(output, flag_location(flag));
    }

    pub(super) fn add_output_with_location(&mut self, output: &str, location: Location) {
        let (name, path) = match output.split_once('=') {
            Some((name, path)) => (name.to_string(), Some(path)),
            None if output.contains(['/', '.']) => (output_name_from_path(output), Some(output)),
            None => (output.to_string(), None),
        };
        let node = match path {
            Some(path) => {
                let trimmed_path = path.trim_start_matches("./").trim_end_matches('/');
                expand_short_form(
                    &quoted_scalar(
                        if trimmed_path.is_empty() { path } else { trimmed_path },
                        &location,
                    ),
                    "path",
                )
            }
            None => Node { at: location.clone(), ..Node::empty_map() },
        };
        self.expand_outputs_short_form();
        let existing_output = self.root.get("outputs").and_then(|outputs| outputs.get(&name));
        // A flag may replace an output that the file declares, but must not silently replace one to
        // which an earlier flag gave a path.
        if existing_output.is_some_and(|existing| {
            existing.at.origin == location.origin && existing.get("path").is_some()
        }) {
            let message = format!("two outputs are named {}", escaped_excerpt(&name));
            let issue = Issue::new(ErrorCode::Conflict, message, "name them: NAME=PATH");
            return self.problems.push(issue_to_problem(
                issue,
                location,
                "outputs".into(),
                escaped_excerpt(output),
            ));
        }
        self.set_node(&format!("outputs.{name}"), node);
    }

    /// Adds named data to the inputs of the job file. `data` is `ID=REFERENCE`, or a reference
    /// from whose name the id is derived.
    pub fn add_data(&mut self, data: &str, flag: &str) {
        self.add_data_with_location(data, flag_location(flag));
    }

    pub(super) fn add_data_with_location(&mut self, data: &str, location: Location) {
        let (id, reference) = match data.split_once('=').filter(|(id, _)| !id.contains('/')) {
            Some((id, reference)) => (id.to_string(), reference),
            None => (output_name_from_path(data.split(['@', '/']).next().unwrap_or(data)), data),
        };
        let existing_input = self.root.get("inputs").and_then(|inputs| inputs.get(&id));
        if existing_input.is_some_and(|existing| existing.at.origin == location.origin) {
            let message = format!("two inputs are named {}", escaped_excerpt(&id));
            let issue = Issue::new(ErrorCode::Conflict, message, "name them: ID=NAME");
            let problem = issue_to_problem(issue, location, "inputs".into(), escaped_excerpt(data));
            return self.problems.push(problem);
        }
        let node = expand_short_form(&quoted_scalar(reference, &location), "data");
        self.set_node(&format!("inputs.{id}"), node);
    }

    /// Rewrites `outputs: a` and `outputs: [a, b]` as a mapping.
    pub(super) fn expand_outputs_short_form(&mut self) {
        let Value::Map(fields) = &mut self.root.value else { return };
        let outputs_entry =
            fields.iter_mut().find(|(key, node)| key.text == "outputs" && !node.is_null());
        let Some((_, node)) = outputs_entry else { return };
        let to_entry = |name: &str, location: &Location| {
            let key = Key { text: name.trim().into(), at: location.clone() };
            (key, Node { at: location.clone(), ..Node::empty_map() })
        };
        let entries: Option<Vec<(Key, Node)>> = match &node.value {
            Value::Scalar(names, _) => {
                names.split(',').map(|name| Some(to_entry(name, &node.at))).collect()
            }
            Value::List(items) => {
                let item_to_entry = |item: &Node| match &item.value {
                    Value::Scalar(name, _) => Some(to_entry(name, &item.at)),
                    Value::List(_) | Value::Map(_) => None,
                };
                items.iter().map(item_to_entry).collect()
            }
            Value::Map(_) => None,
        };
        if let Some(entries) = entries {
            node.value = Value::Map(entries);
        }
    }

    /// Adds an entry to `secrets` that passes a secret's value to the job in an environment
    /// variable. `flag_value` is `VARIABLE=SECRET`.
    pub fn add_secret(&mut self, flag_value: &str, flag: &str) {
        self.add_secret_with_location(flag_value, flag_location(flag));
    }

    pub(super) fn add_secret_with_location(&mut self, flag_value: &str, location: Location) {
        let Some((variable, secret)) = flag_value.split_once('=') else {
            let fix = "write --secret VARIABLE=SECRET, such as --secret HF_TOKEN=hub, after you \
                       have stored the value with `yard secret set hub --personal`; on the \
                       command line, --secret VARIABLE passes a variable that your shell exports";
            let message = "the flag needs a variable and the name of a secret, or a variable that \
                           is set";
            let issue = Issue::new(ErrorCode::Syntax, message, fix);
            // The error does not quote `flag_value`, which may be the secret's value.
            return self.problems.push(issue_to_problem(
                issue,
                location,
                "secrets".into(),
                String::new(),
            ));
        };
        let to_entry = |(key, value): (&str, &str)| {
            (Key { text: key.into(), at: location.clone() }, quoted_scalar(value, &location))
        };
        let value = Value::Map([("secret", secret), ("as", "env")].map(to_entry).into());
        self.set_node(&format!("secrets.{variable}"), Node { value, at: location });
    }

    /// Removes the rows of `array.each` from the draft, and returns them, so that `--rows-per-task`
    /// can group them. Invalid rows stay in the draft, so that validation reports their problems,
    /// and the result is then empty.
    pub fn take_rows(&mut self) -> Vec<Row> {
        let Some(node) = self.root.get("array").and_then(|array| array.get("each")) else {
            return Vec::new();
        };
        let mut walk = Walk::new(self.problems.clone());
        let each = Each::read(node, &mut walk).filter(|_| walk.problems.is_empty());
        let (Some(Each::Rows(rows)), Value::Map(fields)) = (each, &mut self.root.value) else {
            return Vec::new();
        };
        for (_, array) in fields.iter_mut().filter(|(key, _)| key.text == "array") {
            if let Value::Map(array_fields) = &mut array.value {
                array_fields.retain(|(key, _)| key.text != "each");
            }
        }
        rows
    }

    /// Whether the draft has a field at `path`.
    #[must_use]
    pub fn has_path(&self, path: &str) -> bool {
        super::path_segments(path)
            .iter()
            .try_fold(&self.root, |node, segment| node.get(segment))
            .is_some()
    }
}

fn quoted_scalar(text: &str, location: &Location) -> Node {
    Node { value: Value::Scalar(text.into(), Style::Quoted), at: location.clone() }
}

/// Derives an output's name from the last component of its path: `runs/best-model.pt` gives
/// `best_model_pt`.
fn output_name_from_path(path: &str) -> String {
    let last_component =
        path.rsplit('/').find(|part| !matches!(*part, "" | ".")).unwrap_or("workdir");
    let to_name_char = |c: char| if c.is_ascii_alphanumeric() { c } else { '_' };
    let name: String = last_component.trim_start_matches('.').chars().map(to_name_char).collect();
    if name.starts_with(|c: char| c.is_ascii_digit()) { format!("_{name}") } else { name }
}
