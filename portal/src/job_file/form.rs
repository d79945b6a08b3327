//! Converts between a job file and the inputs of the form.
//!
//! **Invariant.** No field is lost: a value that no input can hold exactly stays YAML, in the input
//! [`OTHER_FIELDS`].

use super::line_formats::{LineFormat, MOUNTS, NOTIFICATIONS, OUTPUTS, PAIRS, SECRETS};
use super::yaml::to_flow_style;
use super::{bare, get_mut, mapping, merge, node, scalar_text, take, text, to_yaml};
use crate::error::{Problem, Result, WebError};
use std::collections::BTreeMap;
use yard_common::ErrorCode;
use yard_common::limits::SPEC_ENTRIES_MAX;
use yard_common::spec::tree::{Node, Style, Value};
use yard_common::spec::yaml::is_keyword;
use yard_common::spec::{shell_quote, split_shell_words};

/// The name of the input for the fields that have no other input.
pub(crate) const OTHER_FIELDS: &str = "other";
/// The name of the checkbox that makes the command an argument list.
pub(crate) const WITHOUT_SHELL: &str = "without_shell";
/// A single-line value that starts with one of these characters is YAML.
const YAML_PREFIXES: [char; 4] = ['[', '{', '"', '\''];

/// The input for one job field.
pub(crate) struct Input {
    /// The field's path, which is also the input's name.
    pub(crate) path: &'static str,
    pub(crate) label: &'static str,
    pub(crate) placeholder: &'static str,
    pub(crate) kind: InputKind,
}

pub(crate) enum InputKind {
    Command,
    SingleLine,
    Lines(LineFormat),
}

/// A group of inputs. A section without a title is always unfolded.
pub(crate) struct Section {
    pub(crate) title: &'static str,
    pub(crate) inputs: &'static [Input],
}

pub(crate) const SECTIONS: [Section; 4] = [
    Section {
        title: "",
        inputs: &[
            Input { kind: InputKind::Command, ..input("command", "Command", "python3 train.py") },
            input("name", "Name", "From the command"),
            input("image.ref", "Container image", "The pool's, or none"),
            input("workdir", "Working directory", "A path on the nodes"),
            input("resources.gpus", "GPUs per node", "0; for example 8 or h100:8"),
            input("resources.cpus", "CPUs per node", "auto"),
            input("resources.memory", "Memory per node", "auto; for example 64GiB"),
            input("nodes", "Nodes", "1"),
            input("launch", "Launcher", "plain"),
            input("time_limit", "Time limit", "For example 12h"),
            input("workspace", "Workspace", "Your default"),
            input("queue", "Queue", "default"),
            input("pool", "Pool", "Any"),
            input("experiment", "Experiment", "None"),
            input("priority", "Priority", "0"),
            input("array.indices", "Array tasks", "None; for example 0-39"),
        ],
    },
    Section {
        title: "Variables, secrets and labels",
        inputs: &[
            lines("env", "Environment variables", "LR=3e-4", PAIRS),
            lines("secrets", "Secrets", "HF_TOKEN=hub", SECRETS),
            lines("labels", "Labels", "team=vision", PAIRS),
        ],
    },
    Section {
        title: "Mounts and outputs",
        inputs: &[
            lines("mounts", "Mounts", "datasets:/data:ro", MOUNTS),
            lines("outputs", "Outputs", "model", OUTPUTS),
        ],
    },
    Section {
        title: "Retries and notifications",
        inputs: &[
            input("retry.user", "Retries after the job fails", "0"),
            input("retry.infra", "Retries after a node fails", "20"),
            lines("notify", "Notifications", "team: failed, stalled", NOTIFICATIONS),
        ],
    },
];

/// The values of the inputs that are not blank, by name.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct FormValues(BTreeMap<&'static str, String>);

pub(crate) fn inputs() -> impl Iterator<Item = &'static Input> {
    SECTIONS.iter().flat_map(|section| section.inputs)
}

impl FormValues {
    /// Reads the inputs of a posted form. `value_of` returns an empty string for a missing one.
    pub(crate) fn read(value_of: impl Fn(&str) -> String) -> FormValues {
        let names = inputs().map(|input| input.path).chain([OTHER_FIELDS, WITHOUT_SHELL]);
        let values = names.map(|name| (name, value_of(name)));
        FormValues(values.filter(|(_, value)| !value.trim().is_empty()).collect())
    }

    pub(crate) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub(crate) fn from_job_file(mut root: Node) -> FormValues {
        // Expand the short form `image: NAME`, because the input's path is `image.ref`.
        let image = get_mut(&mut root, &["image"]).filter(|image| scalar_text(image).is_some());
        if let Some(image) = image {
            *image = mapping([("ref", image.clone())]);
        }
        let mut values = BTreeMap::new();
        for input in inputs() {
            let path: Vec<&str> = input.path.split('.').collect();
            let Some(field) = get_mut(&mut root, &path) else { continue };
            // A command that is a list of arguments runs without a shell.
            let is_without_shell =
                matches!((&input.kind, &field.value), (InputKind::Command, Value::List(_)));
            let Some(value) = input.format_exactly(field, is_without_shell) else {
                values.extend(input.take_exact_entries(field).map(|value| (input.path, value)));
                continue;
            };
            values.insert(input.path, value);
            values.extend(is_without_shell.then(|| (WITHOUT_SHELL, "true".to_string())));
            take(&mut root, &path);
        }
        values.insert(OTHER_FIELDS, to_yaml(&root));
        FormValues::read(|name| values.get(name).cloned().unwrap_or_default())
    }

    /// Fails if an input is malformed, but does not validate the job.
    pub(crate) fn to_job_file(&self) -> Result<Node> {
        let mut root = Node::empty_map();
        let mut problems = Vec::new();
        for input in inputs().filter(|input| self.0.contains_key(input.path)) {
            match input.parse(self.get(input.path), self.0.contains_key(WITHOUT_SHELL)) {
                Ok(value) => {
                    let nest = |value, key| mapping([(key, value)]);
                    merge(&mut root, input.path.rsplit('.').fold(value, nest));
                }
                Err(problem) => problems.push(*problem),
            }
        }
        match super::parse(self.get(OTHER_FIELDS)) {
            Ok(other_fields) => {
                problems.extend(merge(&mut root, other_fields).iter().map(|path| {
                    let message = "the field is also set in Other fields";
                    Problem::new(ErrorCode::Conflict, path, message, "set it in one place")
                }))
            }
            Err(error) => problems.extend(error.problems),
        }
        // Use the short form `image: NAME` if `ref` is the image's only field.
        if let Some(image) = get_mut(&mut root, &["image"])
            && matches!(&image.value, Value::Map(entries) if entries.len() == 1)
            && let Some(reference) = take(image, &["ref"])
        {
            *image = reference;
        }
        if problems.is_empty() { Ok(root) } else { Err(WebError::invalid_job(problems)) }
    }

    /// The name of the input at which a problem is shown. The first of these applies:
    ///
    /// 1. A filled-in input for the problem's field.
    /// 2. An empty input for that field, unless [`OTHER_FIELDS`] sets the same top-level field.
    /// 3. [`OTHER_FIELDS`].
    pub(crate) fn input_of(&self, problem: &Problem) -> &'static str {
        let is_within = |path: &str, parent: &str| {
            path.strip_prefix(parent)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
        };
        let related_inputs = || {
            inputs()
                .map(|input| input.path)
                .filter(|path| is_within(&problem.field, path) || is_within(path, &problem.field))
        };
        let top_level_key = problem.field.split(['.', '[']).next().unwrap_or_default();
        let is_in_other_fields = self
            .get(OTHER_FIELDS)
            .lines()
            .any(|line| line.split(':').next() == Some(top_level_key));
        related_inputs()
            .find(|path| self.0.contains_key(path))
            .or_else(|| related_inputs().next().filter(|_| !is_in_other_fields))
            .unwrap_or(OTHER_FIELDS)
    }
}

const fn input(path: &'static str, label: &'static str, placeholder: &'static str) -> Input {
    Input { path, label, placeholder, kind: InputKind::SingleLine }
}

const fn lines(
    path: &'static str,
    label: &'static str,
    placeholder: &'static str,
    format: LineFormat,
) -> Input {
    Input { path, label, placeholder, kind: InputKind::Lines(format) }
}

impl Input {
    fn parse(
        &self,
        value: &str,
        is_without_shell: bool,
    ) -> std::result::Result<Node, Box<Problem>> {
        let syntax_problem = |message: &str, fix: &str| {
            Box::new(Problem::new(ErrorCode::Syntax, self.path, message, fix))
        };
        match &self.kind {
            InputKind::Command if is_without_shell => {
                let message = "cannot split the command into arguments";
                let fix = "close all quotes, and put backslashes and backticks in single quotes";
                let words = split_shell_words(value).ok_or_else(|| syntax_problem(message, fix))?;
                Ok(node(Value::List(words.iter().map(|word| text(word)).collect())))
            }
            InputKind::Command => Ok(text(value)),
            InputKind::SingleLine if value.trim().starts_with(YAML_PREFIXES) => {
                let fix = "close all brackets and quotes";
                super::parse_any_node(value).map_err(|_| syntax_problem("invalid YAML", fix))
            }
            InputKind::SingleLine => Ok(bare(value.trim())),
            // The message gives the line's number but not its text, which may contain a secret.
            InputKind::Lines(format) => format.parse(value).map_err(|line_number| {
                let fix = format!("write {}, on at most {SPEC_ENTRIES_MAX} lines", format.syntax);
                syntax_problem(&format!("cannot read line {line_number}"), &fix)
            }),
        }
    }

    /// Formats a field as this input's value. Returns `None` unless a browser would post the value
    /// unchanged, and the value would parse to the same field.
    fn format_exactly(&self, field: &Node, is_without_shell: bool) -> Option<String> {
        let value = match (&self.kind, &field.value) {
            (InputKind::Command, Value::List(words)) => {
                let words: Option<Vec<String>> =
                    words.iter().map(|word| scalar_text(word).map(shell_quote)).collect();
                words?.join(" ")
            }
            (InputKind::Command, _) => scalar_text(field)?.into(),
            (InputKind::SingleLine, Value::Scalar(text, style))
                if !(text.contains(needs_escape)
                    || *style == Style::Quoted && is_keyword(text)) =>
            {
                text.clone()
            }
            (InputKind::SingleLine, _) => to_flow_style(field),
            (InputKind::Lines(format), _) => format.format(field)?,
        };
        let is_typable = |character| !needs_escape(character) || matches!(character, '\n' | '\t');
        let is_exact = !value.trim().is_empty()
            && value.chars().all(is_typable)
            && self.parse(&value, is_without_shell).is_ok_and(|parsed| is_same(&parsed, field));
        is_exact.then_some(value)
    }

    /// Removes the entries of a mapping that fit on a line each, and returns them as the input's
    /// value. The others, such as a variable with several lines, stay in `field`.
    fn take_exact_entries(&self, field: &mut Node) -> Option<String> {
        let (InputKind::Lines(_), Value::Map(entries)) = (&self.kind, &mut field.value) else {
            return None;
        };
        let is_without_shell = false;
        let format = |entries| self.format_exactly(&node(Value::Map(entries)), is_without_shell);
        let (exact_entries, other_entries): (Vec<_>, Vec<_>) =
            entries.iter().cloned().partition(|entry| format(vec![entry.clone()]).is_some());
        let value = format(exact_entries)?;
        *entries = other_entries;
        Some(value)
    }
}

/// Whether a text field of a form would alter a character.
fn needs_escape(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}' | '\u{2029}' | '\u{feff}')
}

/// Whether two values are equal, except for quotes and the order of keys.
pub(super) fn is_same(left: &Node, right: &Node) -> bool {
    match (&left.value, &right.value) {
        (Value::Scalar(..), Value::Scalar(..)) => scalar_text(left) == scalar_text(right),
        (Value::List(left_items), Value::List(right_items)) => {
            left_items.len() == right_items.len()
                && left_items.iter().zip(right_items).all(|(left, right)| is_same(left, right))
        }
        (Value::Map(left_entries), Value::Map(right_entries)) => {
            left_entries.len() == right_entries.len()
                && left_entries.iter().all(|(key, value)| {
                    right.get(&key.text).is_some_and(|other| is_same(value, other))
                })
        }
        _ => false,
    }
}
