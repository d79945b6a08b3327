//! Reads a CSV or TSV manifest. Each row becomes an object of strings, keyed by the header.

use super::text_stream::TextStream;
use super::{ITEM_BYTES_MAX, ManifestError, excerpt, lowercase_extension};
use crate::csv::{Cursor, Field, Parser, SEPARATORS, Unquoted};
use crate::json;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

const QUOTING_FIX: &str = "put a value with a separator or a line break in double quotes, and \
                           double any quote inside it";
const HEADER_FIX: &str = "add a first line with the names of the columns; if this is a name, put \
                          it in double quotes";
/// A column name with more words is probably a sentence, which suggests that the header is missing.
const NAME_WORDS_MAX: usize = 5;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WarningKind {
    MissingHeader,
    RepeatedHeader,
    DifferentHeader,
    RowsInQuotes,
    EmptyRow,
}

/// The reader of a table's rows, which it checks against the header.
pub(super) struct Table {
    parser: Parser,
    header_line: u32,
    /// The name of each column as JSON; `None` for a column without a name. The values in such a
    /// column must be blank.
    keys: Vec<Option<String>>,
    /// The header, until it has been compared with the first row.
    unchecked_header: Option<Vec<Field>>,
    /// The names in the header, without the blank ones.
    names: Vec<String>,
    /// The first warning of each kind.
    pub(super) warnings: BTreeMap<WarningKind, String>,
}

/// A record that is not blank.
#[derive(Default)]
struct Row {
    line: u32,
    fields: Vec<Field>,
    /// Whether a byte-order mark precedes the row. In a concatenation of files, such a mark shows
    /// where the next file starts.
    starts_file: bool,
    /// If rows with only separators were skipped directly before this row, the line of the first.
    empty_row_line: Option<u32>,
}

impl Table {
    /// Consumes the header. A `sep=` line above it declares the separator. Otherwise the separator
    /// is `known_separator`, or else is detected from the header.
    pub(super) fn read_header(
        stream: &mut TextStream<impl Read>,
        known_separator: Option<char>,
    ) -> Result<Table, ManifestError> {
        let mut cursor = cursor_of(stream);
        if is_powershell_type_line(cursor.rest_of_line()) {
            cursor.skip_line();
        }
        let fix = "put names with these characters in double quotes, or declare the separator in \
                   a first line such as sep=;";
        let mut parser = Parser::new(&mut cursor, known_separator, Unquoted::Verbatim)
            .map_err(|problem| ManifestError::at_line(cursor.line, &problem, fix))?;
        stream.advance(stream.lookahead().len() - cursor.remaining.len())?;
        let Row { line: header_line, fields: header, .. } =
            next_record(stream, &mut parser, /* has_one_column */ false)?.unwrap_or_default();
        let names = || header.iter().map(|field| field.text.trim());
        let mut seen_names = BTreeSet::new();
        if let Some(name) = names().find(|name| !name.is_empty() && !seen_names.insert(*name)) {
            let problem = format!("two columns are named {}", excerpt(name));
            return Err(ManifestError::at_line(header_line, &problem, "rename one"));
        }
        let keys = names().map(|name| (!name.is_empty()).then(|| json::quote(name))).collect();
        let names = non_blank_texts(&header).map(String::from).collect();
        let unchecked_header = Some(header);
        let warnings = BTreeMap::new();
        Ok(Table { parser, header_line, keys, unchecked_header, names, warnings })
    }

    /// The next row as JSON; `None` at the end of the file.
    pub(super) fn next_row(
        &mut self,
        stream: &mut TextStream<impl Read>,
    ) -> Result<Option<String>, ManifestError> {
        let row = loop {
            let row = next_record(stream, &mut self.parser, self.keys.len() == 1)?;
            let Some(row) = row else { return Ok(None) };
            let is_header_of_next_file = row.starts_file && self.equals_header(&row.fields);
            if !is_header_of_next_file {
                break row;
            }
        };
        if self.unchecked_header.is_some() {
            self.name_index_columns(&row.fields);
        }
        self.check_row(row.line, &row.fields)?;
        self.warn_about_row(&row);
        let fields = row.fields;
        if let Some(header) = self.unchecked_header.take() {
            self.check_header(&header, &fields)?;
        }
        let members = self.keys.iter().zip(&fields).filter_map(|(key, field)| {
            Some(format!("{}:{}", key.as_ref()?, json::quote(&field.text)))
        });
        Ok(Some(format!("{{{}}}", members.collect::<Vec<_>>().join(","))))
    }

    /// Names the leading columns that have values but no name, such as the index that pandas
    /// writes. The names are those of `pandas.read_csv`.
    fn name_index_columns(&mut self, first_row: &[Field]) {
        let unnamed_keys = self.keys.iter_mut().take_while(|key| key.is_none());
        for (index, (key, field)) in unnamed_keys.zip(first_row).enumerate() {
            let name = format!("Unnamed: {index}");
            let numbered_names = (1..=self.names.len()).map(|number| format!("{name}.{number}"));
            let mut names = std::iter::once(name.clone()).chain(numbered_names);
            if !field.text.trim().is_empty() {
                *key = names.find(|name| !self.names.contains(name)).map(|name| json::quote(&name));
            }
        }
    }

    fn equals_header(&self, fields: &[Field]) -> bool {
        non_blank_texts(fields).eq(self.names.iter().map(String::as_str))
    }

    /// Warns about a row that is valid, but is probably not one item.
    fn warn_about_row(&mut self, row: &Row) {
        let line = row.line;
        if self.equals_header(&row.fields) {
            self.warnings.entry(WarningKind::RepeatedHeader).or_insert_with(|| {
                format!("line {line} equals the header, but is an item; remove repeated headers")
            });
        } else if row.starts_file {
            self.warnings.entry(WarningKind::DifferentHeader).or_insert_with(|| {
                format!(
                    "line {line} starts another file, but differs from the header, and is an \
                     item; give concatenated files the same columns in the same order"
                )
            });
        }
        if let Some(empty_line) = row.empty_row_line {
            self.warnings.entry(WarningKind::EmptyRow).or_insert_with(|| {
                format!(
                    "rows without any value are skipped, first in line {empty_line}, so the \
                     results do not line up with the file's rows; remove those rows, or fill in \
                     a value"
                )
            });
        }
        if self.looks_like_several_rows(&row.fields) {
            self.warnings.entry(WarningKind::RowsInQuotes).or_insert_with(|| {
                format!(
                    "line {line}: a quoted value spans lines that look like rows, so they are one \
                     item; if the quote is part of the text, double it and put the value in double \
                     quotes"
                )
            });
        }
    }

    /// Whether a record has several lines, each with as many separators as the header. Always false
    /// for a table with one column, where every value with a line break would match.
    fn looks_like_several_rows(&self, fields: &[Field]) -> bool {
        if self.keys.len() < 2 || !fields.iter().any(|field| field.text.contains('\n')) {
            return false;
        }
        let texts: Vec<&str> = fields.iter().map(|field| field.text.as_str()).collect();
        let record = texts.join(&self.parser.separator().to_string());
        let lines = || record.lines().filter(|line| !line.is_empty());
        lines().count() > 1
            && lines().all(|line| line.split(self.parser.separator()).count() == self.keys.len())
    }

    /// Checks that a row has a value for each name, and a name for each value. Spreadsheets pad
    /// rows with blank fields, so those need no name.
    fn check_row(&self, line: u32, fields: &[Field]) -> Result<(), ManifestError> {
        let field_count_min =
            self.keys.iter().rposition(Option::is_some).map_or(0, |last| last + 1);
        let extra_fields = fields.get(self.keys.len()..).unwrap_or_default();
        if fields.len() < field_count_min || !extra_fields.iter().all(Field::is_blank) {
            let problem = format!(
                "the number of values is {}, but the header has {field_count_min}",
                fields.len()
            );
            let fix = "write a value for each column, and put values that contain the separator \
                       in double quotes";
            return Err(ManifestError::at_line(line, &problem, fix));
        }
        let lacks_name = |(key, field): (&Option<String>, &Field)| {
            key.is_none() && !field.text.trim().is_empty()
        };
        let Some(index) = self.keys.iter().zip(fields).position(lacks_name) else { return Ok(()) };
        let problem = format!("column {} has no name, but has a value in line {line}", index + 1);
        let fix = "name the column, or leave it out";
        Err(ManifestError::at_line(self.header_line, &problem, fix))
    }

    /// Detects a table without a header, whose first row would silently not be scored.
    fn check_header(&mut self, header: &[Field], first_row: &[Field]) -> Result<(), ManifestError> {
        for (index, (field, field_below)) in header.iter().zip(first_row).enumerate() {
            let name = field.text.trim();
            let is_value = !field.is_quoted && looks_like_value(name, &field_below.text);
            if is_value && index == 0 {
                let problem = format!("{} is a value, not the name of a column", excerpt(name));
                return Err(ManifestError::at_line(self.header_line, &problem, HEADER_FIX));
            }
            if is_value || name.split_whitespace().count() > NAME_WORDS_MAX {
                self.warnings.entry(WarningKind::MissingHeader).or_insert_with(|| {
                    format!(
                        "line {} is read as the header, and is not scored; if it is a row, add \
                         the names of the columns above it: {}",
                        self.header_line,
                        excerpt(name)
                    )
                });
            }
        }
        Ok(())
    }
}

/// Whether a line is like `#TYPE System.IO.FileInfo`, which `Export-Csv` writes above the header.
fn is_powershell_type_line(line: &str) -> bool {
    // The arguments of a generic type follow a backtick, and contain commas.
    let type_name = line.strip_prefix("#TYPE ").and_then(|rest| rest.split('`').next());
    type_name.is_some_and(|name| !name.contains(SEPARATORS))
}

fn non_blank_texts(fields: &[Field]) -> impl Iterator<Item = &str> {
    fields.iter().map(|field| field.text.trim()).filter(|text| !text.is_empty())
}

/// Whether a column's name is a number, a URL, an absolute path, or a file name with the same
/// extension as the value below it.
fn looks_like_value(name: &str, value_below: &str) -> bool {
    let is_number =
        name.parse::<f64>().is_ok() && name.contains(|character: char| character.is_ascii_digit());
    let extension = lowercase_extension(name);
    let is_file_name = !extension.is_empty() && extension == lowercase_extension(value_below);
    is_number || is_file_name || name.starts_with('/') || name.contains("://")
}

fn cursor_of(stream: &TextStream<impl Read>) -> Cursor<'_> {
    Cursor { remaining: stream.lookahead(), line: stream.line }
}

/// Consumes the next record that is not blank. In a table with one column, an empty line is an
/// empty row.
fn next_record(
    stream: &mut TextStream<impl Read>,
    parser: &mut Parser,
    has_one_column: bool,
) -> Result<Option<Row>, ManifestError> {
    let mut starts_file = false;
    let mut empty_row_line = None;
    while !stream.lookahead().is_empty() {
        let mut cursor = cursor_of(stream);
        starts_file |= cursor.remaining.starts_with('\u{feff}');
        cursor.remaining = cursor.remaining.trim_start_matches('\u{feff}');
        let (line, fields) = parser
            .parse_record(&mut cursor)
            .map_err(|problem| ManifestError::at_line(cursor.line, problem, QUOTING_FIX))?;
        let len = stream.lookahead().len() - cursor.remaining.len();
        if len > ITEM_BYTES_MAX {
            return Err(ManifestError::item_too_large(line));
        }
        stream.advance(len)?;
        if !fields.iter().all(Field::is_blank) {
            return Ok(Some(Row { line, fields, starts_file, empty_row_line }));
        }
        if fields.len() > 1 || has_one_column {
            empty_row_line.get_or_insert(line);
        }
    }
    Ok(None)
}
