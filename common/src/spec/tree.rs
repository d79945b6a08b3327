//! The syntax tree of a job file: scalars, lists and mappings, each with its source location.
//!
//! Scalars are strings, never numbers or booleans: the field that reads a scalar decides its type.
//! The file size, the depth and the number of tree nodes are limited, and the tree is built without
//! recursion. Anchors, aliases, tags, merge keys and a second YAML document are rejected, because
//! they would hide the meaning of a file from a person who reads it.

use super::problem::{Issue, Problems, escaped_excerpt};
use super::syntax;
use crate::decode::TextDecodeError;
use crate::limits::{JOB_FILE_BYTES_MAX, JOB_FILE_DEPTH_MAX, JOB_FILE_SYNTAX_NODES_MAX};
use crate::{Diagnostic, ErrorCode};
use saphyr_parser::{Event, Parser, ScalarStyle, Span};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

/// The noun for what a job file describes.
const JOB_SUBJECT: &str = "job";

/// Where a value came from.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// The job file.
    #[default]
    File,
    /// A `#YARD` line of a script.
    Directive,
    /// The command-line flag with this name.
    Flag(Arc<str>),
    /// A parameter file, by its name. `array.each` creates a task for each of the file's *rows*.
    Rows(Arc<str>),
}

/// A source location. The default is the job file as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Location {
    /// The line, counted from 1, or 0 if the location is not a line of a file.
    pub line: u32,
    /// The column, counted in characters from 1, or 0 if it is unknown or does not apply.
    pub column: u32,
    /// The input that contains the location.
    pub origin: Origin,
}

impl Location {
    /// The location of the job file as a whole.
    pub(crate) const WHOLE_FILE: Location = Location { line: 0, column: 0, origin: Origin::File };

    /// The line in the job file, from 1; 0 if the location is in another input, or has no line.
    #[must_use]
    pub fn job_file_line(&self) -> usize {
        match self.origin {
            Origin::File | Origin::Directive => self.line as usize,
            Origin::Flag(_) | Origin::Rows(_) => 0,
        }
    }

    /// The key that sorts locations by input, line and column.
    pub(crate) fn sort_key(&self) -> (Origin, u32, u32) {
        (self.origin.clone(), self.line, self.column)
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.origin {
            Origin::Flag(flag) => f.write_str(&escaped_excerpt(flag)),
            Origin::Rows(file) if self.line == 0 => f.write_str(file),
            Origin::Rows(file) if self.column == 0 => write!(f, "{file}:{}", self.line),
            Origin::Rows(file) => write!(f, "{file}:{}:{}", self.line, self.column),
            Origin::File | Origin::Directive if self.line == 0 => f.write_str("file"),
            Origin::File | Origin::Directive => write!(f, "{}:{}", self.line, self.column),
        }
    }
}

/// How a scalar was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// Without quotes, so YAML parsers infer its type.
    Plain,
    /// In quotes or as a block scalar, so it is always a string.
    Quoted,
    /// Text that did not come from YAML, such as the value of a flag. Unlike for `Plain`, YAML's
    /// type inference does not apply, except that `null` is null.
    Bare,
}

/// A node of the syntax tree: a value with its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The scalar, list or mapping.
    pub value: Value,
    /// The location at which the value starts.
    pub at: Location,
}

/// The content of a tree node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// A scalar's text, and how it was written.
    Scalar(String, Style),
    /// Values in order.
    List(Vec<Node>),
    /// Entries in source order, with unique keys.
    Map(Vec<(Key, Node)>),
}

/// A key of a mapping, with its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    /// The key.
    pub text: String,
    /// The location at which the key starts.
    pub at: Location,
}

impl Node {
    /// A mapping without entries.
    #[must_use]
    pub fn empty_map() -> Node {
        Node { value: Value::Map(Vec::new()), at: Location::WHOLE_FILE }
    }

    /// Whether this is null: in YAML, an empty value, `~` or `null`, without quotes; in
    /// [`Style::Bare`] text, only `null`.
    #[must_use]
    pub fn is_null(&self) -> bool {
        match &self.value {
            Value::Scalar(text, Style::Plain) => matches!(text.as_str(), "" | "~" | "null"),
            Value::Scalar(text, Style::Bare) => text == "null",
            Value::Scalar(_, Style::Quoted) | Value::List(_) | Value::Map(_) => false,
        }
    }

    /// The kind of value, for messages: "a list", "a mapping" and so on.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match &self.value {
            _ if self.is_null() => "nothing",
            Value::Scalar(..) => "a single value",
            Value::List(_) => "a list",
            Value::Map(_) => "a mapping",
        }
    }

    /// A short description of the value for error messages: an escaped excerpt of a scalar, or the
    /// size of a list or mapping.
    #[must_use]
    pub fn short_description(&self) -> String {
        match &self.value {
            Value::Scalar(text, Style::Quoted) => format!("\"{}\"", escaped_excerpt(text)),
            Value::Scalar(text, Style::Plain | Style::Bare) => escaped_excerpt(text),
            Value::List(items) => format!("a list of {}", items.len()),
            Value::Map(entries) => format!("a mapping of {}", entries.len()),
        }
    }

    /// Joins the items of a list with commas. Returns `None` unless this is a list of scalars.
    #[must_use]
    pub fn comma_separated_items(&self) -> Option<String> {
        let Value::List(items) = &self.value else { return None };
        let scalar_text = |item: &Node| match &item.value {
            Value::Scalar(text, _) => Some(text.clone()),
            Value::List(_) | Value::Map(_) => None,
        };
        items.iter().map(scalar_text).collect::<Option<Vec<String>>>().map(|texts| texts.join(","))
    }

    /// The value of a key, when this is a mapping that has it.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Node> {
        match &self.value {
            Value::Map(entries) => {
                entries.iter().find(|(entry_key, _)| entry_key.text == key).map(|(_, node)| node)
            }
            Value::Scalar(..) | Value::List(_) => None,
        }
    }
}

/// Decodes a file that is not a job file, such as a cluster file, with the limits of a job file.
/// The result has Unix line breaks, and no Markdown code fence around it.
///
/// # Errors
/// If the file is too large, is not text, or contains control characters.
pub fn decode_document(bytes: &[u8]) -> Result<String, Problems> {
    let mut problems = Problems::default();
    let text = decode_text(bytes, &mut problems).ok_or(problems)?;
    Ok(syntax::strip_code_fence(&crate::decode::with_unix_line_breaks(&text)).into_owned())
}

/// Parses the result of [`decode_document`] as YAML or JSON. Returns the tree and all syntax
/// errors; the tree is `None` after a fatal one. The error messages are worded for a job file.
#[must_use]
pub fn parse_document(text: &str) -> (Option<Node>, Problems) {
    parse_document_about(JOB_SUBJECT, text)
}

/// Like [`parse_document`], for any kind of file. `subject` is the noun for what the file
/// describes, such as `cluster`; messages use it.
#[must_use]
pub fn parse_document_about(subject: &str, text: &str) -> (Option<Node>, Problems) {
    let mut problems = Problems::default();
    (parse_yaml_about(subject, text, &Origin::File, &mut problems), problems)
}

/// Parses YAML into a tree, and adds any errors to `problems`. Returns `None` after an error that
/// leaves no usable tree. A file without any value is an empty mapping.
pub(crate) fn parse_yaml(text: &str, origin: &Origin, problems: &mut Problems) -> Option<Node> {
    parse_yaml_about(JOB_SUBJECT, text, origin, problems)
}

fn parse_yaml_about(
    subject: &str,
    text: &str,
    origin: &Origin,
    problems: &mut Problems,
) -> Option<Node> {
    let mut builder = TreeBuilder {
        subject,
        origin,
        problems,
        open_collections: Vec::new(),
        root: None,
        node_count: 0,
    };
    let mut document_count = 0;
    for event in Parser::new_from_str(text) {
        let (event, span) = match event {
            Ok(event) => event,
            Err(error) => {
                let marker = error.marker();
                let diagnosis = syntax::diagnose(subject, text, marker.line(), marker.col() + 1);
                let mut location = builder.location(&Span::empty(*marker));
                // Text from a flag or a parameter row has no line number, so the diagnosed position
                // does not apply to it.
                if location.line > 0 {
                    location.line = diagnosis.line as u32;
                    location.column = diagnosis.column as u32;
                }
                builder.report(ErrorCode::Syntax, location, &diagnosis.message, &diagnosis.fix);
                return None;
            }
        };
        match builder.handle_event(event, &span, &mut document_count) {
            ParseFlow::Continue => {}
            ParseFlow::Finish => break,
            ParseFlow::Abort => return None,
        }
    }
    Some(builder.root.unwrap_or_else(Node::empty_map))
}

/// Decodes a file as text. Reports a problem and returns `None` if the file is too large, is not
/// text, or contains control characters.
pub(crate) fn decode_text<'a>(bytes: &'a [u8], problems: &mut Problems) -> Option<Cow<'a, str>> {
    let mut report = |code, (line, column), message: String, fix: &str| {
        let location = Location { line, column, origin: Origin::File };
        let issue = Issue::new(code, message, fix);
        let no_field = String::new();
        let no_value = String::new();
        problems.push(issue_to_problem(issue, location, no_field, no_value));
    };
    if bytes.len() > JOB_FILE_BYTES_MAX {
        let message =
            format!("the file has {} bytes, and the limit is {JOB_FILE_BYTES_MAX}", bytes.len());
        let whole_file = (Location::WHOLE_FILE.line, Location::WHOLE_FILE.column);
        report(ErrorCode::FileTooLarge, whole_file, message, "move the data into separate files");
        return None;
    }
    let text = match crate::decode::to_text(bytes) {
        Ok(text) => text,
        Err(TextDecodeError { line, column, message, fix }) => {
            report(ErrorCode::Syntax, (line, column), message, fix);
            return None;
        }
    };
    let is_forbidden_control =
        |c: char| c.is_control() && !matches!(c, '\t' | '\n' | '\r' | '\u{85}');
    if let Some((position, c)) = text.char_indices().find(|(_, c)| is_forbidden_control(*c)) {
        let line = text[..position].matches('\n').count() as u32 + 1;
        let message = format!("unexpected control character {}", escaped_excerpt(&c.to_string()));
        let fix = "remove it, or write it as an escape in quotes";
        report(ErrorCode::Syntax, (line, 1), message, fix);
        return None;
    }
    Some(text)
}

/// Turns an [`Issue`], which describes a mistake without its context, into a [`Diagnostic`] by
/// adding the location, field and value.
pub(crate) fn issue_to_problem(
    issue: Issue,
    location: Location,
    field: String,
    value: String,
) -> Diagnostic {
    let Issue { code, message, suggestion: nearest, fix, cli_hint } = issue;
    let problem = Diagnostic::invalid(message, fix).with_code(code).with_cli_hint(cli_hint);
    Diagnostic { at: location, field, value, nearest, ..problem }
}

/// A list or mapping that is still being parsed.
enum OpenCollection {
    List(Vec<Node>),
    Map {
        entries: Vec<(Key, Node)>,
        seen_keys: BTreeSet<String>,
        /// The key that was just parsed, and whose value comes next.
        pending_key: Option<Key>,
    },
}

/// How parsing proceeds after an event.
enum ParseFlow {
    Continue,
    /// Stop, and return the tree that was built so far.
    Finish,
    /// Stop without a tree.
    Abort,
}

/// Builds the tree from the YAML parser's events.
struct TreeBuilder<'a> {
    /// The noun for what the file describes.
    subject: &'a str,
    origin: &'a Origin,
    problems: &'a mut Problems,
    /// The enclosing lists and mappings with their locations, innermost last.
    open_collections: Vec<(OpenCollection, Location)>,
    root: Option<Node>,
    node_count: usize,
}

impl TreeBuilder<'_> {
    fn location(&self, span: &Span) -> Location {
        match self.origin {
            Origin::File | Origin::Directive => Location {
                line: span.start.line() as u32,
                column: span.start.col() as u32 + 1,
                origin: self.origin.clone(),
            },
            Origin::Flag(_) | Origin::Rows(_) => {
                Location { line: 0, column: 0, origin: self.origin.clone() }
            }
        }
    }

    /// The field that is being read, as `a.b[2].c`.
    fn field_path(&self) -> String {
        let mut path = String::new();
        for (collection, _) in &self.open_collections {
            match collection {
                OpenCollection::List(items) => path.push_str(&format!("[{}]", items.len())),
                OpenCollection::Map { pending_key: Some(key), .. } => {
                    let dot = if path.is_empty() { "" } else { "." };
                    path.push_str(&format!("{dot}{}", escaped_excerpt(&key.text)));
                }
                OpenCollection::Map { pending_key: None, .. } => {}
            }
        }
        path
    }

    fn report(&mut self, code: ErrorCode, location: Location, message: &str, fix: &str) {
        let field = self.field_path();
        self.problems.push(issue_to_problem(
            Issue::new(code, message, fix),
            location,
            field,
            String::new(),
        ));
    }

    fn handle_event(
        &mut self,
        event: Event<'_>,
        span: &Span,
        document_count: &mut u32,
    ) -> ParseFlow {
        let location = self.location(span);
        match event {
            Event::Nothing | Event::StreamStart | Event::StreamEnd | Event::DocumentEnd => {}
            Event::DocumentStart(_) => {
                *document_count += 1;
                if *document_count > 1 {
                    let fix = format!("one {} per file: split it at the line ---", self.subject);
                    self.report(ErrorCode::Syntax, location, "a second document starts here", &fix);
                    return ParseFlow::Finish;
                }
            }
            Event::Alias(_) => {
                let fix = "write the value out again";
                self.report(
                    ErrorCode::Syntax,
                    location.clone(),
                    "YAML aliases are not supported",
                    fix,
                );
                let value = Value::Scalar(String::new(), Style::Plain);
                return self.add_node(Node { value, at: location });
            }
            Event::Scalar(text, style, anchor_id, tag) => {
                self.reject_anchor_and_tag(anchor_id, tag.is_some(), &location);
                let style = match style {
                    ScalarStyle::Plain => Style::Plain,
                    ScalarStyle::SingleQuoted
                    | ScalarStyle::DoubleQuoted
                    | ScalarStyle::Literal
                    | ScalarStyle::Folded => Style::Quoted,
                };
                return self.add_node(Node {
                    value: Value::Scalar(text.into_owned(), style),
                    at: location,
                });
            }
            Event::SequenceStart(anchor_id, tag) => {
                self.reject_anchor_and_tag(anchor_id, tag.is_some(), &location);
                return self.open_collection(OpenCollection::List(Vec::new()), location);
            }
            Event::MappingStart(anchor_id, tag) => {
                self.reject_anchor_and_tag(anchor_id, tag.is_some(), &location);
                let map = OpenCollection::Map {
                    entries: Vec::new(),
                    seen_keys: BTreeSet::new(),
                    pending_key: None,
                };
                return self.open_collection(map, location);
            }
            Event::SequenceEnd | Event::MappingEnd => return self.close_collection(),
        }
        ParseFlow::Continue
    }

    /// Reports a problem for an anchor and for a tag. The YAML parser sets `anchor_id` to 0 for a
    /// value without an anchor.
    fn reject_anchor_and_tag(&mut self, anchor_id: usize, has_tag: bool, location: &Location) {
        if anchor_id != 0 {
            let fix = "write the value out where it is needed";
            self.report(ErrorCode::Syntax, location.clone(), "YAML anchors are not supported", fix);
        }
        if has_tag {
            let fix = "remove the tag; use quotes for a string";
            self.report(ErrorCode::Syntax, location.clone(), "YAML tags are not supported", fix);
        }
    }

    fn open_collection(&mut self, collection: OpenCollection, location: Location) -> ParseFlow {
        if let Some((OpenCollection::Map { pending_key: None, .. }, _)) =
            self.open_collections.last()
        {
            let message = "a key cannot be a list or a mapping";
            self.report(ErrorCode::Syntax, location, message, "write a plain word as the key");
            return ParseFlow::Abort;
        }
        if self.open_collections.len() == JOB_FILE_DEPTH_MAX {
            let message = format!("deeper than {JOB_FILE_DEPTH_MAX} levels");
            let fix = "no field is that deep; check the brackets and the indentation";
            self.report(ErrorCode::FileTooLarge, location, &message, fix);
            return ParseFlow::Abort;
        }
        self.open_collections.push((collection, location));
        ParseFlow::Continue
    }

    fn close_collection(&mut self) -> ParseFlow {
        let Some((collection, location)) = self.open_collections.pop() else {
            return ParseFlow::Abort;
        };
        let value = match collection {
            OpenCollection::List(items) => Value::List(items),
            OpenCollection::Map { entries, .. } => Value::Map(entries),
        };
        self.add_node(Node { value, at: location })
    }

    /// Adds a complete node to the tree: as a key, a mapping's value, a list item or the root.
    fn add_node(&mut self, node: Node) -> ParseFlow {
        self.node_count += 1;
        if self.node_count > JOB_FILE_SYNTAX_NODES_MAX {
            let message = format!("more than {JOB_FILE_SYNTAX_NODES_MAX} values");
            let fix = "move the data into separate files, for example with array.each";
            self.report(ErrorCode::FileTooLarge, node.at, &message, fix);
            return ParseFlow::Abort;
        }
        match self.open_collections.last_mut() {
            None => self.root = Some(node),
            Some((OpenCollection::List(items), _)) => items.push(node),
            Some((OpenCollection::Map { pending_key: key_slot @ None, .. }, _)) => {
                if let Value::Scalar(text, _) = node.value {
                    *key_slot = Some(Key { text, at: node.at });
                }
            }
            Some((
                OpenCollection::Map { entries, seen_keys, pending_key: key_slot @ Some(_) },
                _,
            )) => {
                // The pattern guarantees a key. Taking it prepares the mapping for the next entry.
                let Some(key) = key_slot.take() else { return ParseFlow::Abort };
                if rejoin_function_call(entries, &key, &node) {
                    return ParseFlow::Continue;
                }
                if key.text == "<<" {
                    let fix = "write the merged fields out";
                    self.report(
                        ErrorCode::Syntax,
                        key.at,
                        "YAML merge keys are not supported",
                        fix,
                    );
                } else if seen_keys.insert(key.text.clone()) {
                    entries.push((key, node));
                } else {
                    self.report_duplicate_key(key, &node);
                }
            }
        }
        ParseFlow::Continue
    }

    fn report_duplicate_key(&mut self, key: Key, second_value: &Node) {
        let path = self.field_path();
        let dot = if path.is_empty() { "" } else { "." };
        let field = format!("{path}{dot}{}", escaped_excerpt(&key.text));
        self.problems.push(duplicate_key_problem(key.at, field, second_value));
    }
}

/// Repairs a value that is written as a function call. YAML splits `{lr: uniform(0, 1)}` at the
/// comma, into `lr: uniform(0` and the key `1)` without a value. If `key` continues the last entry
/// in this way, appends `key` to that entry's value and returns true.
fn rejoin_function_call(entries: &mut [(Key, Node)], key: &Key, node: &Node) -> bool {
    /// A longer value is not treated as a call, which limits the time that is spent on each key.
    const CALL_BYTES_MAX: usize = 1_024;

    let Some((_, Node { value: Value::Scalar(call, Style::Plain), at })) = entries.last_mut()
    else {
        return false;
    };
    if call.len() > CALL_BYTES_MAX {
        return false;
    }
    let has_no_value = node.is_null() && node.value != Value::Scalar("null".into(), Style::Plain);
    let after_name = call.trim_start_matches(|c: char| c.is_ascii_alphabetic() || "_.".contains(c));
    let is_open_call =
        after_name.len() < call.len() && after_name.starts_with('(') && !call.ends_with(')');
    let continues_call = has_no_value && is_open_call && at.line == key.at.line;
    if continues_call {
        call.push_str(&format!(", {}", key.text));
    }
    continues_call
}

/// The problem for a key that occurs twice in a mapping.
pub(crate) fn duplicate_key_problem(
    location: Location,
    field: String,
    second_value: &Node,
) -> Diagnostic {
    let issue = Issue::new(ErrorCode::DuplicateKey, "duplicate key", "keep one of the two");
    issue_to_problem(issue, location, field, second_value.short_description())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> (Option<Node>, Problems) {
        let mut problems = Problems::default();
        let node = parse_yaml(text, &Origin::File, &mut problems);
        (node, problems)
    }

    #[test]
    fn values_keep_their_location_and_style() {
        let (node, problems) = parse("a: 1\nb:\n  - 'x'\n  - {c: y}\n");
        assert!(problems.is_empty());
        let node = node.unwrap();
        let list = node.get("b").unwrap();
        let Value::List(items) = &list.value else { panic!("{list:?}") };
        assert_eq!(items[0].value, Value::Scalar("x".into(), Style::Quoted));
        assert_eq!((items[0].at.line, items[0].at.column), (3, 5));
        assert_eq!(items[1].get("c").unwrap().value, Value::Scalar("y".into(), Style::Plain));
    }

    #[test]
    fn unsupported_yaml_features_are_rejected() {
        for (text, message) in [
            ("a: &x 1\nb: *x", "YAML anchors are not supported"),
            ("a: &x 1\nb: *x", "YAML aliases are not supported"),
            ("a: !!str 1", "YAML tags are not supported"),
            ("<<: {a: 1}", "YAML merge keys are not supported"),
            ("a: 1\n---\nb: 2", "a second document starts here"),
            ("{[a]: 1}", "a key cannot be a list or a mapping"),
            ("a: 1\na: 2", "duplicate key"),
        ] {
            let (_, problems) = parse(text);
            assert!(
                problems.list().iter().any(|problem| problem.message == message),
                "{text}: {problems}"
            );
        }
    }

    #[test]
    fn depth_and_node_count_are_limited() {
        for text in [
            "[".repeat(100),
            "- ".repeat(10_000),
            "{a: ".repeat(50),
            format!("[{}]", "1,".repeat(JOB_FILE_SYNTAX_NODES_MAX + 1)),
        ] {
            let (node, problems) = parse(&text);
            assert!(node.is_none());
            assert_eq!(problems.list().last().unwrap().error_code(), Some(ErrorCode::FileTooLarge));
        }
    }

    #[test]
    fn duplicate_key_problem_has_the_field_path() {
        let (_, problems) = parse("r:\n  gpus: 1\n  gpus: 2\n");
        let problem = &problems.list()[0];
        assert_eq!((problem.field.as_str(), problem.at.line), ("r.gpus", 3));
    }

    #[test]
    fn decoding_errors_report_their_line() {
        let mut problems = Problems::default();
        assert!(decode_text(b"a: 1\nb: \xff", &mut problems).is_none());
        assert!(decode_text(b"a: 1\nb: \x1b", &mut problems).is_none());
        assert!(decode_text(&vec![b' '; JOB_FILE_BYTES_MAX + 1], &mut problems).is_none());
        let lines: Vec<_> = problems.list().iter().map(|problem| problem.at.line).collect();
        assert_eq!(lines, [2, 2, 0]);
        assert_eq!(decode_text("\u{feff}a: 1".as_bytes(), &mut problems).as_deref(), Some("a: 1"));
    }
}
