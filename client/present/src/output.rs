//! Renders the results of commands (the `-o` flag): as tables for people, or as JSON, YAML and CSV
//! for programs.

use crate::csv::{csv_line, value_cell};
use crate::json;
use crate::text::sanitize;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};
use std::borrow::Cow;
use std::fmt::Write as _;

/// The `api_version` of JSON and YAML output. Within a version, fields are only ever added.
pub const API_VERSION: &str = "yard/v1";

/// An output format, as selected with `-o`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    /// A table for people.
    #[default]
    Table,
    /// A table that includes the wide-only columns.
    Wide,
    /// One JSON document.
    Json,
    /// One JSON object per line.
    Jsonl,
    /// One YAML document.
    Yaml,
    /// Comma-separated values, with a header.
    Csv,
    /// Only names or ids, one per line.
    Name,
}

/// The color of a cell on a terminal, named after its main use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Tone {
    /// No color.
    #[default]
    Plain,
    /// Succeeded or healthy.
    Good,
    /// In progress, or a warning. Also the color of the bar graphs in tables.
    Busy,
    /// Failed or unhealthy.
    Bad,
    /// Of little interest.
    Dim,
}

impl Tone {
    /// The ANSI escape sequence that starts the color; empty for [`Tone::Plain`].
    fn ansi_sequence(self) -> &'static str {
        match self {
            Tone::Plain => "",
            Tone::Good => "\x1b[32m",
            Tone::Busy => "\x1b[36m",
            Tone::Bad => "\x1b[31m",
            Tone::Dim => "\x1b[2m",
        }
    }
}

/// A column of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    pub(crate) title: Cow<'static, str>,
    is_wide_only: bool,
    is_right_aligned: bool,
    has_exit_causes: bool,
    /// Whether the title is a name that a user chose, whose case CSV must keep.
    is_user_named: bool,
    /// The title in CSV, for a column that was released under another name.
    csv_title: Option<&'static str>,
    /// For a column of bar graphs: the path of the number that each bar shows, in the JSON of its
    /// row.
    pub(crate) bar_value_path: Option<&'static str>,
}

/// Creates a left-aligned column that every table shows.
pub fn column(title: impl Into<Cow<'static, str>>) -> Column {
    Column {
        title: title.into(),
        is_wide_only: false,
        is_right_aligned: false,
        has_exit_causes: false,
        is_user_named: false,
        csv_title: None,
        bar_value_path: None,
    }
}

/// Like [`column()`], for a name that a user chose, such as that of a parameter or a metric.
pub(crate) fn user_column(name: impl Into<String>) -> Column {
    Column { is_user_named: true, ..column(name.into()) }
}

impl Column {
    /// Hides the column in tables, except with `-o wide`.
    pub fn wide(self) -> Column {
        Column { is_wide_only: true, ..self }
    }

    /// Aligns the column to the right, for numbers.
    pub fn right(self) -> Column {
        Column { is_right_aligned: true, ..self }
    }

    /// Marks the cells as exit causes: tables show signals by name, while CSV keeps their numbers.
    pub fn with_exit_causes(self) -> Column {
        Column { has_exit_causes: true, ..self }
    }

    /// Sets the column's title in CSV, which must not change when the table's title does.
    pub(crate) fn with_csv_title(self, title: &'static str) -> Column {
        Column { csv_title: Some(title), ..self }
    }

    /// Marks the cells as bar graphs. For CSV, [`Listing::render_with_numbers`] replaces each bar
    /// by the value at this path of the row's JSON.
    pub(crate) fn with_bars_of(self, path: &'static str) -> Column {
        Column { bar_value_path: Some(path), ..self }
    }

    /// The column's heading.
    pub fn title(&self) -> &str {
        &self.title
    }

    /// Whether the column is hidden in tables, except with `-o wide`.
    pub fn is_wide_only(&self) -> bool {
        self.is_wide_only
    }

    /// Whether the column is aligned to the right.
    pub fn is_right_aligned(&self) -> bool {
        self.is_right_aligned
    }

    /// Formats a cell of this column for a table: on one line, and without control characters.
    pub fn display(&self, cell: &str) -> String {
        if self.has_exit_causes {
            to_single_line(&crate::text::with_signal_name(cell))
        } else {
            to_single_line(cell)
        }
    }
}

/// One object of a listing, with its data for every output format.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Row {
    /// The text of each column.
    pub cells: Vec<String>,
    /// The JSON object, for the JSON and YAML formats.
    pub value: Value,
    /// The name or id that `-o name` prints.
    pub name: String,
    /// The colored cells, as pairs of a column index and a tone.
    pub tones: Vec<(usize, Tone)>,
}

/// A list of objects of one kind.
#[derive(Clone, Debug, PartialEq)]
pub struct Listing {
    /// The kind of one object, such as `Job`.
    pub kind: &'static str,
    /// The columns of the table and of the CSV.
    pub columns: Vec<Column>,
    /// A row for each object.
    pub rows: Vec<Row>,
}

impl Listing {
    /// The value that `-o json` prints.
    pub fn to_json(&self) -> Value {
        let items: Vec<&Value> = self.rows.iter().map(|row| &row.value).collect();
        json::to_value(json::List::new(self.kind, items))
    }

    /// Renders the listing. Tables contain ANSI colors, which the caller strips if necessary.
    pub fn render(&self, format: Format) -> String {
        match format {
            Format::Table | Format::Wide => self.render_table(format == Format::Wide),
            Format::Json => pretty_json(&self.to_json()),
            Format::Yaml => render_yaml(&self.to_json()),
            Format::Jsonl => self
                .rows
                .iter()
                .map(|row| format!("{}\n", with_version_and_kind(self.kind, &row.value)))
                .collect(),
            Format::Csv => self.render_csv(),
            Format::Name => self.rows.iter().map(|row| format!("{}\n", row.name)).collect(),
        }
    }

    fn render_table(&self, is_wide: bool) -> String {
        let visible_indices: Vec<usize> = (0..self.columns.len())
            .filter(|index| is_wide || !self.columns[*index].is_wide_only)
            .collect();
        let widths: Vec<usize> =
            visible_indices.iter().map(|index| self.column_width(*index)).collect();
        let mut out = String::new();
        let header_cell = |index: usize| (to_single_line(&self.columns[index].title), Tone::Dim);
        self.write_table_line(&mut out, &visible_indices, &widths, header_cell);
        for row in &self.rows {
            let row_cell = |index: usize| {
                let tone_entry = row.tones.iter().find(|(column_index, _)| *column_index == index);
                let text = row
                    .cells
                    .get(index)
                    .map_or(String::new(), |text| self.columns[index].display(text));
                (text, tone_entry.map_or(Tone::Plain, |(_, tone)| *tone))
            };
            self.write_table_line(&mut out, &visible_indices, &widths, row_cell);
        }
        out
    }

    /// The length of a column's title or of its longest cell, in characters.
    fn column_width(&self, column_index: usize) -> usize {
        let column = &self.columns[column_index];
        let cells = self.rows.iter().filter_map(|row| row.cells.get(column_index));
        let cell_width_max =
            cells.map(|cell| column.display(cell).chars().count()).max().unwrap_or(0);
        cell_width_max.max(to_single_line(&column.title).chars().count())
    }

    /// Appends one line of a table. `cell_at` returns the text and the tone for a column index.
    fn write_table_line(
        &self,
        out: &mut String,
        visible_indices: &[usize],
        widths: &[usize],
        cell_at: impl Fn(usize) -> (String, Tone),
    ) {
        for (position, (column_index, width)) in visible_indices.iter().zip(widths).enumerate() {
            let (text, tone) = cell_at(*column_index);
            let is_last = position + 1 == visible_indices.len();
            let padding = " ".repeat(width.saturating_sub(text.chars().count()));
            let (left_padding, right_padding) = if self.columns[*column_index].is_right_aligned {
                (padding.as_str(), "")
            } else if is_last {
                ("", "")
            } else {
                ("", padding.as_str())
            };
            let (color_start, color_reset) = match tone.ansi_sequence() {
                "" => ("", ""),
                sequence => (sequence, "\x1b[0m"),
            };
            let gap = if is_last { "" } else { "  " };
            // Writing to a String never fails.
            let _ =
                write!(out, "{left_padding}{color_start}{text}{color_reset}{right_padding}{gap}");
        }
        out.push('\n');
    }

    fn render_csv(&self) -> String {
        let mut titles: Vec<String> = Vec::new();
        for column in &self.columns {
            // A user's parameter or metric may have the same name as another column. CSV parsers
            // keep only one column of each name, so duplicates get a suffix.
            let mut title = if column.is_user_named {
                column.title.to_string()
            } else {
                column.csv_title.map_or_else(|| column.title.to_lowercase(), String::from)
            };
            while titles.contains(&title) {
                title.push('_');
            }
            titles.push(title);
        }
        let mut out = csv_line(&titles);
        for row in &self.rows {
            out.push_str(&csv_line(&row.cells));
        }
        out
    }
}

/// Makes text safe for a table cell: one line, without control characters.
fn to_single_line(text: &str) -> String {
    sanitize(text).replace(['\n', '\t'], " ")
}

/// A single object that a command prints, with its data for every output format.
#[derive(Clone, Debug, PartialEq)]
pub struct Item {
    /// The `kind` of its JSON, such as `Job`.
    pub kind: &'static str,
    /// The object's name and JSON value.
    pub row: Row,
    /// The text that the table formats print.
    pub text: String,
}

impl Item {
    /// The value that `-o json` prints.
    pub fn to_json(&self) -> Value {
        with_version_and_kind(self.kind, &self.row.value)
    }

    /// Creates an item with this name, JSON value and text.
    pub fn new(kind: &'static str, name: String, value: Value, text: String) -> Item {
        Item { kind, row: Row { value, name, ..Row::default() }, text }
    }

    /// Renders the object.
    pub fn render(&self, format: Format) -> String {
        render_object(self.kind, &self.row, &self.text, format)
    }
}

/// Renders one object; the table formats print `text`.
pub fn render_object(kind: &'static str, row: &Row, text: &str, format: Format) -> String {
    match format {
        Format::Table | Format::Wide => text.to_string(),
        Format::Json => pretty_json(&with_version_and_kind(kind, &row.value)),
        Format::Yaml => render_yaml(&with_version_and_kind(kind, &row.value)),
        Format::Jsonl => format!("{}\n", with_version_and_kind(kind, &row.value)),
        Format::Name => format!("{}\n", row.name),
        Format::Csv => {
            let empty = Map::new();
            let fields = row.value.as_object().unwrap_or(&empty);
            let keys: Vec<String> = fields.keys().cloned().collect();
            csv_line(&keys) + &csv_line(&Vec::from_iter(fields.values().map(Some).map(value_cell)))
        }
    }
}

/// Adds `api_version` and `kind` to a JSON object. Other values are returned unchanged.
fn with_version_and_kind(kind: &str, value: &Value) -> Value {
    if value.is_object() { json::to_value(json::Object::new(kind, value)) } else { value.clone() }
}

fn pretty_json(value: &Value) -> String {
    format!("{value:#}\n")
}

/// Renders a value as YAML.
pub fn render_yaml(value: &Value) -> String {
    let options = serde_saphyr::ser_options! { compact_list_indent: false };
    serde_saphyr::to_string_with_options(&WithQuotedStrings(value), options)
        .expect("every JSON value has a YAML form")
}

/// Serializes all strings but the keys in double quotes. The output may become a job file, which
/// has more keywords than YAML, such as `none`.
struct WithQuotedStrings<'a>(&'a Value);

impl Serialize for WithQuotedStrings<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::String(text) => serde_saphyr::DoubleQuoted(text).serialize(serializer),
            Value::Array(items) => serializer.collect_seq(items.iter().map(Self)),
            Value::Object(fields) => {
                serializer.collect_map(fields.iter().map(|(key, value)| (key, Self(value))))
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => self.0.serialize(serializer),
        }
    }
}

/// Removes the ANSI colors from a table.
#[cfg(test)]
pub(crate) fn strip_colors(text: &str) -> String {
    anstream::adapter::strip_str(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn tables_name_signals_and_csv_keeps_their_numbers() {
        let row = Row { cells: vec!["Signaled(9)".into(); 2], ..Row::default() };
        let columns = vec![column("CAUSE").with_exit_causes(), column("NOTE")];
        let listing = Listing { kind: "Task", columns, rows: vec![row] };
        assert!(listing.render(Format::Table).ends_with("\nSignaled(SIGKILL)  Signaled(9)\n"));
        assert_eq!(listing.render(Format::Csv).lines().nth(1), Some("Signaled(9),Signaled(9)"));
    }

    fn sample_listing() -> Listing {
        let state_column_index = 2;
        let row = |id: u64, name: &str, state: &str, tone| Row {
            cells: vec![id.to_string(), name.into(), state.into(), "x,\"y\"".into()],
            value: json!({ "id": id, "name": name, "tags": ["a", { "b": 1 }], "none": [] }),
            name: id.to_string(),
            tones: vec![(state_column_index, tone)],
        };
        Listing {
            kind: "Job",
            columns: vec![
                column("ID").right(),
                column("NAME"),
                column("STATE"),
                column("NOTE").wide(),
            ],
            rows: vec![
                row(8, "a", "Running", Tone::Busy),
                row(812, "llama-ft", "Failed", Tone::Bad),
            ],
        }
    }

    #[test]
    fn tables_are_aligned() {
        assert_eq!(
            strip_colors(&sample_listing().render(Format::Table)),
            " ID  NAME      STATE\n  8  a         Running\n812  llama-ft  Failed\n"
        );
        assert!(sample_listing().render(Format::Table).contains("\x1b[31mFailed\x1b[0m"));
        let wide_table = strip_colors(&sample_listing().render(Format::Wide));
        assert!(wide_table.starts_with(" ID  NAME      STATE    NOTE\n"), "{wide_table}");
    }

    #[test]
    fn control_characters_in_a_cell_are_replaced() {
        let mut listing = sample_listing();
        listing.rows[0].cells[1] = "a\x1b[2J\nb".into();
        let text = strip_colors(&listing.render(Format::Table));
        assert!(text.contains("a\u{fffd}[2J b "), "{text:?}");
    }

    #[test]
    fn machine_readable_formats_have_all_fields_and_json_has_a_version() {
        let document: Value = serde_json::from_str(&sample_listing().render(Format::Json)).unwrap();
        assert_eq!(document["api_version"], "yard/v1");
        assert_eq!(document["kind"], "JobList");
        assert_eq!(document["items"][1]["id"], 812);
        let jsonl = sample_listing().render(Format::Jsonl);
        for line in jsonl.lines() {
            let object: Value = serde_json::from_str(line).unwrap();
            assert_eq!(
                (&object["api_version"], &object["kind"]),
                (&"yard/v1".into(), &"Job".into())
            );
        }
        assert_eq!(jsonl.lines().count(), 2);
        assert_eq!(sample_listing().render(Format::Name), "8\n812\n");
        assert_eq!(
            sample_listing().render(Format::Csv),
            "id,name,state,note\n8,a,Running,\"x,\"\"y\"\"\"\n812,llama-ft,Failed,\"x,\"\"y\"\"\"\n"
        );
    }

    #[test]
    fn yaml_quotes_ambiguous_keys() {
        let value = json!({ "1": 0, "a: b": 0, "no": 0, "val/loss": 0 });
        assert_eq!(render_yaml(&value), "\"1\": 0\n\"a: b\": 0\n\"no\": 0\nval/loss: 0\n");
    }

    #[test]
    fn yaml_numbers_and_control_characters_are_valid_in_yaml_1_1() {
        let value = json!([1e-7, u64::MAX, "a\u{7f}\u{85}\n"]);
        assert_eq!(render_yaml(&value), "- 1.0e-7\n- 18446744073709551615\n- \"a\\x7F\\N\\n\"\n");
    }

    #[test]
    fn yaml_quotes_strings_and_indents_nested_values() {
        let value = json!({ "a": "no", "b": [1, { "c": null, "d": [] }, [2, 3]], "e": {} });
        assert_eq!(
            render_yaml(&value),
            "a: \"no\"\nb:\n  - 1\n  - c: null\n    d: []\n  - - 2\n    - 3\ne: {}\n"
        );
        let job_yaml = render_object("Job", &sample_listing().rows[0], "", Format::Yaml);
        assert!(
            job_yaml.starts_with("api_version: \"yard/v1\"\nid: 8\nkind: \"Job\"\n"),
            "{job_yaml}"
        );
    }
}
