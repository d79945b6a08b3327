//! Files of parameters as the rows of `array.each`: JSON lines, a list in JSON, or a table.

use super::json::{parse_job_json, without_comments};
use super::problem::{Issue, Problem, Problems, shown};
use super::syntax::without_fence;
use super::table;
use super::tree::{At, Key, Node, Origin, Value, decode, place};
use crate::ErrorCode;
use crate::limits::EACH_ROWS_MAX;
use std::sync::Arc;

/// The rows of a file, as far as they can be read. What is wrong is told with its line.
pub(crate) fn read(bytes: &[u8], file: &str, problems: &mut Problems) -> Rows {
    let mut rows =
        Rows { file: shown(file).into(), list: Vec::new(), notes: Vec::new(), names_one: None };
    let mut found = Problems::default();
    if let Some(text) = decode(bytes, &mut found) {
        let text = without_fence(&text);
        if is_json(file, &text) {
            rows.json(&text, &mut found)
        } else {
            table::read(&text, &mut rows, &mut found)
        }
        if rows.list.is_empty() && found.is_empty() {
            let fix = "write a row of parameters for each task";
            found.push(problem(0, 0, "the file has no rows", fix));
        }
    }
    for one in found.list() {
        let At { line, column, .. } = one.at;
        problems.push(Problem { at: rows.at(line, column), ..one.clone() });
    }
    (0..found.left_out()).for_each(|_| problems.count_more());
    rows
}

/// By how it begins, which no name of a column does, else by its name.
fn is_json(file: &str, text: &str) -> bool {
    let extension = file.rsplit_once('.').map(|(_, extension)| extension);
    without_comments(text).starts_with(['{', '['])
        || matches!(extension, Some("jsonl" | "ndjson" | "json"))
}

/// What is wrong at a place of the file.
pub(super) fn problem(line: u32, column: u32, message: &str, fix: &str) -> Problem {
    let at = At { line, column, origin: Origin::File };
    place(Issue::new(ErrorCode::Syntax, message, fix), at, String::new(), String::new())
}

/// The rows of a file.
pub(crate) struct Rows {
    file: Arc<str>,
    pub(crate) list: Vec<Node>,
    /// How something was taken that could have been meant otherwise.
    pub(crate) notes: Vec<String>,
    /// What a table of one column makes: a list without names is one, less its first line.
    pub(crate) names_one: Option<String>,
}

impl Rows {
    pub(super) fn at(&self, line: u32, column: u32) -> At {
        At { line, column, origin: Origin::Rows(self.file.clone()) }
    }

    /// Adds a row; one too many stands for all that follow, and is refused as such later.
    pub(super) fn add(&mut self, row: Node) -> bool {
        self.list.push(row);
        self.list.len() <= EACH_ROWS_MAX
    }

    /// A mapping on each line; or one value over all of them, which is a list of mappings, or a
    /// single one.
    fn json(&mut self, text: &str, problems: &mut Problems) {
        let says = |line: &&str| !without_comments(line).is_empty();
        let Some(first) = without_comments(text).lines().find(says) else { return };
        if first.starts_with('[') || !first.trim_end().ends_with('}') {
            let Some(node) = parse_job_json(text, problems) else { return };
            let items = match node.value {
                Value::List(items) => items,
                value @ (Value::Map(_) | Value::Scalar(..)) => vec![Node { value, ..node }],
            };
            for item in items {
                let row = self.placed(item, 0);
                if !self.add(row) {
                    break;
                }
            }
            return self.refuse_columns(problems);
        }
        for (above, line) in (0..).zip(text.lines()).filter(|(_, line)| says(line)) {
            let mut found = Problems::default();
            let node = parse_job_json(line, &mut found);
            for one in found.list() {
                let at = At { line: one.at.line + above, ..one.at.clone() };
                problems.push(Problem { at, ..one.clone() });
            }
            if let Some(node) = node {
                let row = self.placed(node, above);
                if !self.add(row) {
                    break;
                }
            }
        }
        self.refuse_columns(problems);
    }

    /// Refuses a table that is written column by column, as pandas does unless asked otherwise.
    fn refuse_columns(&mut self, problems: &mut Problems) {
        let [Node { value: Value::Map(columns), at }] = self.list.as_slice() else { return };
        let is_column = |(_, node): &(Key, Node)| matches!(node.value, Value::Map(_));
        if !columns.is_empty() && columns.iter().all(is_column) {
            let message = "this table is stored by columns, but each task needs a row";
            let fix = "write a list of rows; in pandas: to_json(..., orient=\"records\")";
            problems.push(problem(at.line, at.column, message, fix));
            self.list.clear();
        }
    }

    /// The node, with all of its places in this file.
    fn placed(&self, node: Node, above: u32) -> Node {
        let at = self.at(node.at.line + above, node.at.column);
        let value = match node.value {
            Value::Map(entries) => {
                let entry = |(key, value): (Key, Node)| {
                    let at = self.at(key.at.line + above, key.at.column);
                    (Key { text: key.text, at }, self.placed(value, above))
                };
                Value::Map(entries.into_iter().map(entry).collect())
            }
            // Nothing that a row may hold: it is refused as a whole.
            other @ (Value::List(_) | Value::Scalar(..)) => other,
        };
        Node { value, at }
    }
}
