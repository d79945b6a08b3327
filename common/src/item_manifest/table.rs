//! Reads a CSV or TSV manifest. Each row becomes an object of strings, keyed by the header.

use super::text_stream::TextStream;
use super::{ITEM_BYTES_MAX, ManifestError, excerpt, json, lowercase_extension};
use crate::csv::{Field, Record, Records};
use std::collections::BTreeSet;
use std::io::Read;

const QUOTING_FIX: &str = "put a value with a separator or a line break in double quotes, and \
                           double any quote inside it";
const HEADER_FIX: &str = "add a first line with the names of the columns; if this is a name, put \
                          it in double quotes";
/// A column name with more words is probably a sentence of the first row.
const NAME_WORDS_MAX: usize = 5;

pub(super) struct Table {
    separator: char,
    header_line: u32,
    /// The name of each column as JSON; `None` for a column without a name, which must be blank.
    keys: Vec<Option<String>>,
    /// The header, until it has been compared with the first row.
    unchecked_header: Option<Vec<Field>>,
    /// Set if the header may be a row of values.
    pub(super) warning: Option<String>,
}

impl Table {
    /// Consumes the header. Without `known_separator`, the header shows the separator.
    pub(super) fn read_header(
        stream: &mut TextStream<impl Read>,
        known_separator: Option<char>,
    ) -> Result<Table, ManifestError> {
        let mut records = records_of(stream, known_separator.unwrap_or(','));
        if !records.read_separator_line() && known_separator.is_none() {
            let fix = "put names with these characters in double quotes, or declare the separator \
                       in a first line such as sep=;";
            let detection = records.detect_separator();
            detection.map_err(|problem| ManifestError::at_line(stream.line, &problem, fix))?;
        }
        let separator = records.separator;
        stream.advance(stream.lookahead().len() - records.remaining.len())?;
        let (header_line, header) = next_record(stream, separator)?.unwrap_or_default();
        let names = || header.iter().map(|field| field.text.trim());
        let mut seen_names = BTreeSet::new();
        if let Some(name) = names().find(|name| !name.is_empty() && !seen_names.insert(*name)) {
            let problem = format!("two columns are named {}", excerpt(name));
            return Err(ManifestError::at_line(header_line, &problem, "rename one"));
        }
        let keys = names().map(|name| (!name.is_empty()).then(|| json::quote(name))).collect();
        Ok(Table { separator, header_line, keys, unchecked_header: Some(header), warning: None })
    }

    /// The next row as JSON; `None` at the end of the file.
    pub(super) fn next_row(
        &mut self,
        stream: &mut TextStream<impl Read>,
    ) -> Result<Option<String>, ManifestError> {
        let Some((line, fields)) = next_record(stream, self.separator)? else { return Ok(None) };
        self.check_row(line, &fields)?;
        if let Some(header) = self.unchecked_header.take() {
            self.check_header(&header, &fields)?;
        }
        let members = self.keys.iter().zip(&fields).filter_map(|(key, field)| {
            Some(format!("{}:{}", key.as_ref()?, json::quote(&field.text)))
        });
        Ok(Some(format!("{{{}}}", members.collect::<Vec<_>>().join(","))))
    }

    /// Checks that a row has a value for each name, and a name for each value. Spreadsheets pad
    /// rows with blank fields, so those need no name.
    fn check_row(&self, line: u32, fields: &[Field]) -> Result<(), ManifestError> {
        let column_count = self.keys.iter().rposition(Option::is_some).map_or(0, |last| last + 1);
        let extra_fields = fields.get(self.keys.len()..).unwrap_or_default();
        if fields.len() < column_count || !extra_fields.iter().all(Field::is_blank) {
            let problem = format!(
                "the number of values is {}, but the header has {column_count}",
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
        let fix = "name the column, or leave it out; in pandas: to_csv(..., index=False)";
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
                self.warning.get_or_insert_with(|| {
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

/// Whether a column's name is a number, a URL or the path of a file.
fn looks_like_value(name: &str, value_below: &str) -> bool {
    let is_number =
        name.parse::<f64>().is_ok() && name.contains(|character: char| character.is_ascii_digit());
    let extension = lowercase_extension(name);
    let is_file_name = !extension.is_empty() && extension == lowercase_extension(value_below);
    is_number || is_file_name || name.starts_with('/') || name.contains("://")
}

fn records_of(stream: &TextStream<impl Read>, separator: char) -> Records<'_> {
    Records { remaining: stream.lookahead(), line: stream.line, separator, is_verbatim: true }
}

/// Consumes the next record that is not blank.
fn next_record(
    stream: &mut TextStream<impl Read>,
    separator: char,
) -> Result<Option<Record>, ManifestError> {
    while !stream.lookahead().is_empty() {
        let mut records = records_of(stream, separator);
        let (line, fields) = records
            .parse_record()
            .map_err(|problem| ManifestError::at_line(records.line, problem, QUOTING_FIX))?;
        let len = stream.lookahead().len() - records.remaining.len();
        if len > ITEM_BYTES_MAX {
            return Err(ManifestError::item_too_large(line));
        }
        stream.advance(len)?;
        if !fields.iter().all(Field::is_blank) {
            return Ok(Some((line, fields)));
        }
    }
    Ok(None)
}
