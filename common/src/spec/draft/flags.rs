//! Flags that do more than set one field: `--outputs`, `--secret` and `--rows-per-task`.

use super::{Draft, flag_at};
use crate::ErrorCode;
use crate::spec::Features;
use crate::spec::each::{Each, Row};
use crate::spec::problem::{Issue, shown};
use crate::spec::tree::{At, Key, Node, Style, Value, place};
use crate::spec::walk::{Part, Walk, long_form};

impl Draft {
    /// Adds an output to those of the file: `NAME`, `NAME=PATH`, or a path that gives the name.
    pub fn add_output(&mut self, output: &str, flag: &str) {
        self.add_output_at(output, flag_at(flag));
    }

    pub(super) fn add_output_at(&mut self, output: &str, at: At) {
        let (name, path) = match output.split_once('=') {
            Some((name, path)) => (name.to_string(), Some(path)),
            None if output.contains(['/', '.']) => (name_of_path(output), Some(output)),
            None => (output.to_string(), None),
        };
        let node = match path {
            Some(path) => {
                let short = path.trim_start_matches("./").trim_end_matches('/');
                long_form(&text(if short.is_empty() { path } else { short }, &at), "path")
            }
            None => Node { at: at.clone(), ..Node::empty_map() },
        };
        self.lengthen_outputs();
        let earlier = self.root.get("outputs").and_then(|outputs| outputs.get(&name));
        // The flag replaces an output of the file, but must not drop another flag's silently.
        if earlier.is_some_and(|it| it.at.origin == at.origin && it.get("path").is_some()) {
            let message = format!("two outputs are named {}", shown(&name));
            let issue = Issue::new(ErrorCode::Conflict, message, "name them: NAME=PATH");
            return self.problems.push(place(issue, at, "outputs".into(), shown(output)));
        }
        self.put(&format!("outputs.{name}"), node);
    }

    /// Rewrites `outputs: a` and `outputs: [a, b]` as a mapping.
    pub(super) fn lengthen_outputs(&mut self) {
        let Value::Map(fields) = &mut self.root.value else { return };
        let found = fields.iter_mut().find(|(key, node)| key.text == "outputs" && !node.is_null());
        let Some((_, node)) = found else { return };
        let entry = |name: &str, at: &At| {
            let key = Key { text: name.trim().into(), at: at.clone() };
            (key, Node { at: at.clone(), ..Node::empty_map() })
        };
        let entries: Option<Vec<(Key, Node)>> = match &node.value {
            Value::Scalar(names, _) => {
                names.split(',').map(|it| Some(entry(it, &node.at))).collect()
            }
            Value::List(items) => {
                let named = |item: &Node| match &item.value {
                    Value::Scalar(name, _) => Some(entry(name, &item.at)),
                    Value::List(_) | Value::Map(_) => None,
                };
                items.iter().map(named).collect()
            }
            Value::Map(_) => None,
        };
        if let Some(entries) = entries {
            node.value = Value::Map(entries);
        }
    }

    /// Gives the job the value of a secret in a variable: `VARIABLE=SECRET`.
    pub fn add_secret(&mut self, assignment: &str, flag: &str) {
        self.add_secret_at(assignment, flag_at(flag));
    }

    pub(super) fn add_secret_at(&mut self, assignment: &str, at: At) {
        let Some((variable, secret)) = assignment.split_once('=') else {
            let fix = "write --secret VARIABLE=SECRET, such as --secret HF_TOKEN=hub, after you \
                       have stored the value with `yard secret set hub`";
            let message = "the flag needs a variable and the name of a secret";
            let issue = Issue::new(ErrorCode::Syntax, message, fix);
            // The text may be the secret itself.
            return self.problems.push(place(issue, at, "secrets".into(), String::new()));
        };
        let field = |(key, value): (&str, &str)| {
            (Key { text: key.into(), at: at.clone() }, text(value, &at))
        };
        let value = Value::Map([("secret", secret), ("as", "env")].map(field).into());
        self.put(&format!("secrets.{variable}"), Node { value, at });
    }

    /// Removes the rows of `array.each` from the job and returns them. If they are not valid,
    /// there are none, and validation reports why.
    pub fn take_rows(&mut self) -> Vec<Row> {
        let Some(node) = self.root.get("array").and_then(|array| array.get("each")) else {
            return Vec::new();
        };
        let features = Features::all();
        let mut walk = Walk::new(&features, self.problems.clone());
        let each = Each::read(node, &mut walk).filter(|_| walk.problems.is_empty());
        let (Some(Each::Rows(rows)), Value::Map(fields)) = (each, &mut self.root.value) else {
            return Vec::new();
        };
        for (_, array) in fields.iter_mut().filter(|(key, _)| key.text == "array") {
            if let Value::Map(parts) = &mut array.value {
                parts.retain(|(key, _)| key.text != "each");
            }
        }
        rows
    }

    /// Whether a field is written, by its path.
    #[must_use]
    pub fn has_path(&self, path: &str) -> bool {
        super::steps(path).iter().try_fold(&self.root, |node, step| node.get(step)).is_some()
    }
}

fn text(text: &str, at: &At) -> Node {
    Node { value: Value::Scalar(text.into(), Style::Quoted), at: at.clone() }
}

/// The last component of a path as an id: `runs/best-model.pt` gives `best_model_pt`.
fn name_of_path(path: &str) -> String {
    let last = path.rsplit('/').find(|part| !matches!(*part, "" | ".")).unwrap_or("workdir");
    let plain = |c: char| if c.is_ascii_alphanumeric() { c } else { '_' };
    let name: String = last.trim_start_matches('.').chars().map(plain).collect();
    if name.starts_with(|c: char| c.is_ascii_digit()) { format!("_{name}") } else { name }
}
