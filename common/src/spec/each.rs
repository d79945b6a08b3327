//! `array.each`: the parameters of an array's tasks, with one row per task.
//!
//! A [`Node`] here is a value in the job file's YAML tree. A `Walk` tracks the field that is
//! being read, and records each `Issue` as a problem of that field.

use super::json::Json;
use super::parameter::{ParamValue, TYPED_KEY, ValueList, write_values};
use super::problem::Issue;
use super::text::{Ident, LocalPath, Text};
use super::tree::{Node, Value};
use super::walk::{JsonDetail, ReadMode, Scalar, SpecValue, UserKey, Walk, read_user_entries};
use crate::ErrorCode;
use crate::id::TaskIndex;
use crate::limits::ARRAY_EACH_ROWS_MAX;
use std::collections::BTreeSet;

/// The source of the tasks' parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Each {
    /// A parameter file, which the submitting client reads.
    File(LocalPath),
    /// The rows themselves: at least one, and all with the same parameter names. A task uses the
    /// row at its array index.
    Rows(Vec<Row>),
}

/// The parameters of one task, in the order of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    params: Vec<(Ident, Text)>,
    /// The values whose type cannot be inferred from their text, with their positions in `params`.
    typed_values: Vec<(usize, ParamValue)>,
}

/// A value of a row: untyped text, or else null, a list or a mapping. If the row was generated to
/// retry a task of a sweep, a string also keeps its type.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Cell {
    text: Text,
    typed_value: Option<ParamValue>,
}

impl SpecValue for Cell {
    fn read(node: &Node, walk: &mut Walk) -> Option<Cell> {
        let ValueList { mut texts, mut typed_values } = match (&node.value, node.get(TYPED_KEY)) {
            (Value::Scalar(..), _) if !node.is_null() => {
                return Some(Cell { text: Text::read(node, walk)?, typed_value: None });
            }
            (_, Some(list @ Node { value: Value::List(_), .. })) => {
                ValueList::read_typed(list, walk)?
            }
            _ => ValueList::read_constant(node, walk)?,
        };
        let typed_value = typed_values.pop().filter(|value| !value.survives_inference_in_row());
        Some(Cell { text: texts.pop()?, typed_value })
    }

    fn write(&self, detail: JsonDetail) -> Json {
        match &self.typed_value {
            Some(value)
                if detail == JsonDetail::AllFields && !matches!(value, ParamValue::Text(_)) =>
            {
                Json::Literal(value.to_json())
            }
            // The canonical form, `{typed: [..]}`.
            Some(_) => write_values(&[], self.typed_value.as_slice(), JsonDetail::NonDefaultFields),
            None => self.text.write(detail),
        }
    }
}

/// A parameter's name, parsed from a key. Dots, as in Hydra's `model.lr`, become `_`, because the
/// name becomes part of an environment variable's name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ParamName(Ident);

impl Scalar for ParamName {
    const EXPECTED: &'static str = <Ident as Scalar>::EXPECTED;
    const READ_MODE: ReadMode = ReadMode::Name;

    fn parse(text: &str) -> Result<ParamName, Issue> {
        Ident::parse(&text.replace('.', "_")).map(ParamName)
    }

    fn to_json(&self) -> Json {
        self.0.to_json()
    }
}

impl UserKey for ParamName {
    fn as_str(&self) -> &str {
        self.0.as_str()
    }
}

/// Reads a mapping from parameter names to their values.
pub(super) fn read_params<V: SpecValue>(node: &Node, walk: &mut Walk) -> Option<Vec<(Ident, V)>> {
    let params = read_user_entries::<ParamName, V>(node, walk)?;
    Some(params.into_iter().map(|(ParamName(name), value)| (name, value)).collect())
}

impl Each {
    /// The number of rows; `None` if they are still in a file.
    #[must_use]
    pub fn row_count(&self) -> Option<u32> {
        match self {
            Each::File(_) => None,
            Each::Rows(rows) => u32::try_from(rows.len()).ok(),
        }
    }

    pub(super) fn typed_values(&self) -> impl Iterator<Item = &ParamValue> {
        let rows = match self {
            Each::File(_) => &[],
            Each::Rows(rows) => rows.as_slice(),
        };
        rows.iter().flat_map(|row| &row.typed_values).map(|(_, value)| value)
    }

    /// A dummy value that replaces the rows in the copy of a spec that agents receive.
    pub(super) fn dummy_for_agents() -> Each {
        Each::File(LocalPath::rows_placeholder())
    }

    /// The row of a task. `index` is its array index, as users see it. `None` if there is no such
    /// row, or the rows are still in a file.
    #[must_use]
    pub fn row(&self, index: TaskIndex) -> Option<&Row> {
        match self {
            Each::File(_) => None,
            Each::Rows(rows) => rows.get(index as usize),
        }
    }
}

impl Row {
    /// The name and value of each parameter.
    #[must_use]
    pub fn params(&self) -> &[(Ident, Text)] {
        &self.params
    }

    /// The row as a JSON object, in which a value is a string unless it has a stored type.
    #[must_use]
    pub fn to_json(&self) -> String {
        let to_member = |(name, cell): (&Ident, Cell)| {
            (name.to_string(), cell.typed_value.unwrap_or(ParamValue::Text(cell.text.to_string())))
        };
        ParamValue::Map(self.cells().map(to_member).collect()).to_json()
    }

    /// The name and the typed value of each parameter.
    pub(super) fn typed_params(&self) -> Vec<(String, ParamValue)> {
        let to_param = |(name, Cell { text, typed_value }): (&Ident, Cell)| {
            (name.to_string(), typed_value.unwrap_or_else(|| ParamValue::infer(text.as_str())))
        };
        self.cells().map(to_param).collect()
    }

    /// Like [`Row::typed_params`], but converts untyped text such as `False` or `TRUE` to a
    /// Boolean. `None` if the row has no such text.
    pub(super) fn params_with_booleans(&self) -> Option<Vec<(String, ParamValue)>> {
        let mut params = self.typed_params();
        let mut has_boolean = false;
        for ((_, value), (_, cell)) in params.iter_mut().zip(self.cells()) {
            if let (Some(boolean), None) = (value.capitalized_boolean(), cell.typed_value) {
                *value = ParamValue::Bool(boolean);
                has_boolean = true;
            }
        }
        has_boolean.then_some(params)
    }

    fn cells(&self) -> impl Iterator<Item = (&Ident, Cell)> {
        self.params.iter().enumerate().map(|(position, (name, text))| {
            let typed_entry = self.typed_values.iter().find(|(typed_at, _)| *typed_at == position);
            let typed_value = typed_entry.map(|(_, value)| value.clone());
            (name, Cell { text: text.clone(), typed_value })
        })
    }

    /// Whether `other` has the same parameter names, in any order.
    fn has_same_names(&self, other: &Row) -> bool {
        let other_has_name =
            |name: &Ident| other.params.iter().any(|(other_name, _)| other_name == name);
        self.params.len() == other.params.len()
            && self.params.iter().all(|(name, _)| other_has_name(name))
    }

    fn joined_names(&self) -> String {
        self.params.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ")
    }
}

impl SpecValue for Row {
    const LIST_MAX: usize = ARRAY_EACH_ROWS_MAX;

    fn read(node: &Node, walk: &mut Walk) -> Option<Row> {
        let mut params = Vec::new();
        let mut typed_values = Vec::new();
        for (name, Cell { text, typed_value }) in read_params(node, walk)? {
            typed_values.extend(typed_value.map(|value| (params.len(), value)));
            params.push((name, text));
        }
        check_param_names(node, params.iter().map(|(name, _)| name), "lr: 1e-4", walk);
        let are_all_params_valid =
            walk.read_entries(node).is_some_and(|entries| entries.len() == params.len());
        are_all_params_valid.then_some(Row { params, typed_values })
    }

    fn write(&self, detail: JsonDetail) -> Json {
        Json::Map(self.cells().map(|(name, cell)| (name.to_string(), cell.write(detail))).collect())
    }
}

fn different_names_issue(row: &Row, first_row: &Row) -> Issue {
    let message = format!(
        "it has {}, and the first row has {}",
        row.joined_names(),
        first_row.joined_names()
    );
    let fix = "give every row the same parameters; \"\" is an empty one";
    Issue::new(ErrorCode::Conflict, message, fix)
}

/// Reports a problem if there are no parameters, or if two would set the same environment variable.
/// `example` is a sample parameter for the suggested fix.
pub(super) fn check_param_names<'a>(
    node: &Node,
    names: impl Iterator<Item = &'a Ident>,
    example: &str,
    walk: &mut Walk,
) {
    let mut uppercase_names: Vec<String> = names.map(Ident::upper).collect();
    uppercase_names.sort_unstable();
    if uppercase_names.windows(2).any(|pair| pair[0] == pair[1]) {
        let message = "two parameters differ only in case or in . and _, and would be one variable";
        walk.reject(node, Issue::new(ErrorCode::Conflict, message, "rename one"));
    }
    let is_empty = match &node.value {
        Value::Map(entries) => entries.is_empty(),
        Value::Scalar(..) => node.is_null(),
        Value::List(_) => false,
    };
    if is_empty {
        let fix = format!("add a parameter, such as {example}");
        walk.reject(node, Issue::new(ErrorCode::FieldMissing, "the row has no parameters", fix));
    }
}

impl SpecValue for Each {
    fn read(node: &Node, walk: &mut Walk) -> Option<Each> {
        let Value::List(items) = &node.value else {
            if matches!(node.value, Value::Map(_)) {
                // The result is unused: the call only reports a problem that explains how to write
                // a list.
                walk.read_items(node, ARRAY_EACH_ROWS_MAX);
                return None;
            }
            return LocalPath::read(node, walk).map(Each::File);
        };
        if items.is_empty() {
            let fix = "add rows such as {lr: 1e-4}, or leave each out";
            walk.reject(node, Issue::new(ErrorCode::OutOfRange, "the list has no rows", fix));
            return None;
        }
        if items.len() > ARRAY_EACH_ROWS_MAX {
            let message =
                format!("{} rows, at most {ARRAY_EACH_ROWS_MAX} are allowed", items.len());
            walk.reject(node, rows_too_large_issue(ErrorCode::OutOfRange, message));
            return None;
        }
        let mut reported_problems = BTreeSet::new();
        let mut rows: Vec<Row> = Vec::with_capacity(items.len());
        let mut are_all_rows_valid = true;
        for (index, item) in items.iter().enumerate() {
            let earlier_problems = std::mem::take(&mut walk.problems);
            let row = walk.within_item(index, |walk| {
                let row = Row::read(item, walk)?;
                if let Some(first_row) =
                    rows.first().filter(|first_row| !row.has_same_names(first_row))
                {
                    walk.reject(item, different_names_issue(&row, first_row));
                }
                Some(row)
            });
            // A problem with a column repeats in every row, so report it only once.
            let row_problems = std::mem::replace(&mut walk.problems, earlier_problems);
            for problem in row_problems.list() {
                let column = problem.field.split_once("].").map(|(_, column)| column.to_string());
                if reported_problems.insert((problem.code.clone(), problem.message.clone(), column))
                {
                    walk.problems.push(problem.clone());
                }
            }
            are_all_rows_valid &= row.is_some();
            rows.extend(row);
        }
        are_all_rows_valid.then_some(Each::Rows(rows))
    }

    fn write(&self, detail: JsonDetail) -> Json {
        match self {
            Each::File(path) => path.write(detail),
            Each::Rows(rows) => rows.write(detail),
        }
    }

    fn type_name() -> String {
        "list of mappings, or path".into()
    }
}

/// The issue of rows that are too many or too large.
pub(crate) fn rows_too_large_issue(code: ErrorCode, message: String) -> Issue {
    let fix = "put the rows into a file that every node can read, use array: 0-N, and let each \
               task pick its lines by YARD_TASK_INDEX";
    let cli_hint = "or upload up to 20,000 rows as files with --rows-per-task N";
    Issue { cli_hint, ..Issue::new(code, message, fix) }
}
