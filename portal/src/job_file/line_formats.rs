//! The multi-line inputs of the job form. Each line is one entry of a mapping or a list in the job
//! file.

use super::{mapping, node, scalar_text, text};
use yard_common::limits::SPEC_ENTRIES_MAX;
use yard_common::spec::tree::{Node, Value};

/// How the entries of a field are written.
pub(crate) struct LineFormat {
    /// The syntax of a line, for hints and errors.
    pub(crate) syntax: &'static str,
    is_list: bool,
    /// Parses a line into its key and its value. The entries of a list have an empty key.
    parse_line: fn(&str) -> Option<(&str, Node)>,
    /// Formats a key and its value as a line. The line may omit parts of the value: the form
    /// detects that by parsing the line again.
    format_entry: fn(&str, &Node) -> Option<String>,
}

pub(super) const PAIRS: LineFormat = LineFormat {
    syntax: "`NAME=value`",
    is_list: false,
    parse_line: |line| line.split_once('=').map(|(name, value)| (name, text(value))),
    format_entry: |name, value| Some(format!("{name}={}", scalar_text(value)?)),
};

pub(super) const SECRETS: LineFormat = LineFormat {
    syntax: "`VARIABLE=secret`, or `VARIABLE=secret:file` for a file's path",
    is_list: false,
    parse_line: |line| {
        let (variable, secret) = line.split_once('=')?;
        let reference = match secret.trim().strip_suffix(":file") {
            Some(secret) => text(secret),
            None => mapping([("secret", text(secret.trim())), ("as", text("env"))]),
        };
        Some((variable, reference))
    },
    format_entry: |variable, reference| match scalar_text(reference) {
        Some(secret) => Some(format!("{variable}={secret}:file")),
        None => Some(format!("{variable}={}", field_text(reference, "secret")?)),
    },
};

pub(super) const MOUNTS: LineFormat = LineFormat {
    syntax: "`volume:/path`, or `volume:/path:ro` for read-only",
    is_list: true,
    parse_line: |line| {
        let (volume, rest) = line.trim().split_once(':')?;
        let read_only_path = rest.strip_suffix(":ro");
        let fields = [("name", text(volume)), ("path", text(read_only_path.unwrap_or(rest)))];
        let read_only = read_only_path.map(|_| ("read_only", super::bare("true")));
        Some(("", mapping(fields.into_iter().chain(read_only))))
    },
    format_entry: |_, mount| {
        let suffix = if mount.get("read_only").is_some() { ":ro" } else { "" };
        Some(format!("{}:{}{suffix}", field_text(mount, "name")?, field_text(mount, "path")?))
    },
};

pub(super) const OUTPUTS: LineFormat = LineFormat {
    syntax: "`name` for the directory `$YARD_OUTPUT_NAME`, or `name=path`",
    is_list: false,
    parse_line: |line| match line.split_once('=') {
        Some((name, path)) => Some((name, mapping([("path", text(path.trim()))]))),
        None => Some((line, Node::empty_map())),
    },
    format_entry: |name, output| match field_text(output, "path") {
        Some(path) => Some(format!("{name}={path}")),
        None => Some(name.into()),
    },
};

pub(super) const NOTIFICATIONS: LineFormat = LineFormat {
    syntax: "`webhook: events`, such as `started`, `retried`, `stalled`, `failed` or `ended`",
    is_list: true,
    parse_line: |line| {
        let (webhook, events) = line.split_once(':')?;
        let events = events.split([',', ' ']).filter(|event| !event.is_empty()).map(text);
        let events = node(Value::List(events.collect()));
        Some(("", mapping([("on", events), ("webhook", text(webhook.trim()))])))
    },
    format_entry: |_, entry| {
        let events = entry.get("on")?.comma_separated_items()?.replace(',', ", ");
        Some(format!("{}: {events}", field_text(entry, "webhook")?))
    },
};

impl LineFormat {
    /// Parses an input's text. The error is a line number, counted from 1. It identifies the first
    /// entry beyond [`SPEC_ENTRIES_MAX`] if there is one, or else the first malformed line.
    pub(super) fn parse(&self, lines: &str) -> Result<Node, usize> {
        let filled_lines = lines.lines().zip(1..).filter(|(line, _)| !line.trim().is_empty());
        if let Some((_, number)) = filled_lines.clone().nth(SPEC_ENTRIES_MAX) {
            return Err(number);
        }
        let entries: Vec<(&str, Node)> = filled_lines
            .map(|(line, number)| (self.parse_line)(line).ok_or(number))
            .collect::<Result<_, usize>>()?;
        Ok(if self.is_list {
            node(Value::List(entries.into_iter().map(|(_, item)| item).collect()))
        } else {
            mapping(entries.into_iter().map(|(key, value)| (key.trim(), value)))
        })
    }

    pub(super) fn format(&self, field: &Node) -> Option<String> {
        let lines: Option<Vec<String>> = match &field.value {
            Value::List(items) => items.iter().map(|item| (self.format_entry)("", item)).collect(),
            Value::Map(entries) => {
                entries.iter().map(|(key, value)| (self.format_entry)(&key.text, value)).collect()
            }
            Value::Scalar(..) => None,
        };
        Some(lines?.join("\n"))
    }
}

fn field_text<'a>(parent: &'a Node, key: &str) -> Option<&'a str> {
    scalar_text(parent.get(key)?)
}
