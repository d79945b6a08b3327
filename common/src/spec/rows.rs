//! Reads a parameter file into the rows of `array.each`. The file is JSON Lines, a JSON list, or a
//! table such as CSV.

use super::json::{parse_lenient_json, skip_leading_comments};
use super::parameter::ParamValue;
use super::problem::{Issue, Problems, escaped_excerpt};
use super::syntax::strip_code_fence;
use super::table;
use super::tree::{Key, Location, Node, Origin, Style, Value, decode_text, issue_to_problem};
use crate::limits::ARRAY_EACH_ROWS_MAX;
use crate::{Diagnostic, ErrorCode};
use std::sync::Arc;

/// Reads as many rows as possible from the parameter file named `file`. Adds each error to
/// `problems`, with its location in that file.
pub(crate) fn read_rows(bytes: &[u8], file: &str, problems: &mut Problems) -> Rows {
    let mut rows = Rows {
        file: escaped_excerpt(file).into(),
        list: Vec::new(),
        notes: Vec::new(),
        single_column_note: None,
    };
    let mut file_problems = Problems::default();
    if let Some(text) = decode_text(bytes, &mut file_problems) {
        let text = strip_code_fence(&text);
        if is_json(file, &text) {
            rows.read_json(&text, &mut file_problems);
            rows.notes.extend(rows.list.iter().find_map(string_type_note));
        } else {
            table::read(&text, &mut rows, &mut file_problems)
        }
        if rows.list.is_empty() && file_problems.is_empty() {
            let fix = "write a row of parameters for each task";
            file_problems.push(syntax_problem(0, 0, "the file has no rows", fix));
        }
    }
    for file_problem in file_problems.list() {
        let Location { line, column, .. } = file_problem.at;
        problems.push(Diagnostic { at: rows.location(line, column), ..file_problem.clone() });
    }
    let omitted_count = file_problems.omitted_count();
    (0..omitted_count).for_each(|_| problems.increment_omitted_count());
    rows
}

/// Whether a parameter file is JSON: it has a JSON file extension, or it starts with `{` or `[`,
/// which cannot start a column name.
fn is_json(file: &str, text: &str) -> bool {
    let extension = file.rsplit_once('.').map(|(_, extension)| extension);
    skip_leading_comments(text).starts_with(['{', '['])
        || matches!(extension, Some("jsonl" | "ndjson" | "json"))
}

/// Returns a note on the row's first quoted value that becomes a number or a Boolean in
/// `YARD_PARAMS`. That happens because rows are stored as text, and each value's type is inferred
/// again from that text. Storing the types could push a large file over the size limit of a job.
fn string_type_note(row: &Node) -> Option<String> {
    let Value::Map(entries) = &row.value else { return None };
    entries.iter().find_map(|(key, node)| {
        let Value::Scalar(text, Style::Quoted) = &node.value else { return None };
        (!ParamValue::Text(text.clone()).survives_inference_in_row()).then(|| {
            format!(
                "the string \"{}\" in line {} becomes a number or a Boolean in YARD_PARAMS; read \
                 YARD_PARAM_{} for its text",
                escaped_excerpt(text),
                node.at.line,
                escaped_excerpt(&key.text).replace('.', "_").to_ascii_uppercase()
            )
        })
    })
}

/// A syntax error at a position in the parameter file; line 0 means the whole file. [`read_rows`]
/// fills in the file name.
pub(super) fn syntax_problem(line: u32, column: u32, message: &str, fix: &str) -> Diagnostic {
    let at = Location { line, column, origin: Origin::File };
    let no_field = String::new();
    let no_value = String::new();
    issue_to_problem(Issue::new(ErrorCode::Syntax, message, fix), at, no_field, no_value)
}

/// The rows of a parameter file.
pub(crate) struct Rows {
    /// The file name, escaped for display.
    file: Arc<str>,
    /// The rows, each as a syntax node.
    pub(crate) list: Vec<Node>,
    /// Notes for the user on how ambiguous input was interpreted.
    pub(crate) notes: Vec<String>,
    /// For a table with a single column, a note that shows the user the parameter's name. The file
    /// may really be a list without a header, whose first value was mistaken for that name.
    pub(crate) single_column_note: Option<String>,
}

impl Rows {
    pub(super) fn location(&self, line: u32, column: u32) -> Location {
        Location { line, column, origin: Origin::Rows(self.file.clone()) }
    }

    /// Whether there are too many rows, so that reading can stop. The first row beyond the limit is
    /// kept, so that validation later rejects the file as too long.
    fn is_over_limit(&self) -> bool {
        self.list.len() > ARRAY_EACH_ROWS_MAX
    }

    /// Reads JSON Lines with one mapping per line, or a single JSON value that is a mapping or a
    /// list of mappings.
    fn read_json(&mut self, text: &str, problems: &mut Problems) {
        let has_content = |line: &&str| !skip_leading_comments(line).is_empty();
        let Some(first_line) = skip_leading_comments(text).lines().find(has_content) else {
            return;
        };
        let is_single_value = first_line.starts_with('[') || !first_line.trim_end().ends_with('}');
        if is_single_value {
            let Some(node) = parse_lenient_json(text, problems) else { return };
            let is_list = matches!(node.value, Value::List(_));
            let items = match node.value {
                Value::List(items) => items,
                value @ (Value::Map(_) | Value::Scalar(..)) => vec![Node { value, ..node }],
            };
            for item in items {
                let line_offset = 0;
                let row = self.with_file_locations(item, line_offset);
                self.list.push(row);
                if self.is_over_limit() {
                    break;
                }
            }
            if !is_list {
                self.reject_column_layout(problems);
            }
            return;
        }
        for (line_offset, line) in (0..).zip(text.lines()).filter(|(_, line)| has_content(line)) {
            let mut line_problems = Problems::default();
            let node = parse_lenient_json(line, &mut line_problems);
            for line_problem in line_problems.list() {
                let at = Location {
                    line: line_problem.at.line + line_offset,
                    ..line_problem.at.clone()
                };
                problems.push(Diagnostic { at, ..line_problem.clone() });
            }
            if let Some(node) = node {
                let row = self.with_file_locations(node, line_offset);
                self.list.push(row);
                if self.is_over_limit() {
                    break;
                }
            }
        }
        self.reject_column_layout(problems);
    }

    /// Rejects a file whose only mapping is a table, and not a row: it has a column per key, as
    /// pandas writes JSON by default, or has the rows under a key.
    fn reject_column_layout(&mut self, problems: &mut Problems) {
        let [Node { value: Value::Map(columns), at }] = self.list.as_slice() else { return };
        let may_be_document = !self.file.ends_with(".jsonl") && !self.file.ends_with(".ndjson");
        let is_map = |node: &Node| matches!(node.value, Value::Map(_));
        let is_column = |(_, node): &(Key, Node)| {
            is_map(node) || may_be_document && matches!(node.value, Value::List(_))
        };
        let has_rows = |(_, node): &(Key, Node)| {
            may_be_document && matches!(&node.value, Value::List(items) if items.iter().any(is_map))
        };
        if !columns.is_empty() && columns.iter().all(is_column) || columns.iter().any(has_rows) {
            let message =
                "this table is stored by columns or under a key, but each task needs a row";
            let fix = "write a list of rows; in pandas: to_json(..., orient=\"records\")";
            problems.push(syntax_problem(at.line, at.column, message, fix));
            self.list.clear();
        }
    }

    /// Rewrites the locations of `node` and its entries to refer to this parameter file, and adds
    /// `line_offset` to their line numbers.
    fn with_file_locations(&self, node: Node, line_offset: u32) -> Node {
        let at = self.location(node.at.line + line_offset, node.at.column);
        let value = match node.value {
            Value::Map(entries) => {
                let relocate_entry = |(key, value): (Key, Node)| {
                    let at = self.location(key.at.line + line_offset, key.at.column);
                    (Key { text: key.text, at }, self.with_file_locations(value, line_offset))
                };
                Value::Map(entries.into_iter().map(relocate_entry).collect())
            }
            Value::List(items) => Value::List(
                items.into_iter().map(|item| self.with_file_locations(item, line_offset)).collect(),
            ),
            scalar @ Value::Scalar(..) => scalar,
        };
        Node { value, at }
    }
}
