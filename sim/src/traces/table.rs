//! Job traces and node lists: CSV with a header line, plain or gzipped.

use std::io::Read as _;
use std::path::Path;

/// The size limit of a file, after decompression.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// The largest number that a cell may contain. As a time in seconds, that is 31 years.
const NUMBER_MAX: f64 = 1e9;

/// One line of a table.
pub(super) struct Row<'a> {
    header: &'a [&'a str],
    cells: Vec<&'a str>,
}

impl Row<'_> {
    /// The text of a cell; empty if the cell or its column is missing.
    pub(super) fn text(&self, column: &str) -> &str {
        let index = self.header.iter().position(|name| *name == column);
        index.and_then(|index| self.cells.get(index)).copied().unwrap_or_default()
    }

    /// The number in a cell, multiplied by `scale` and rounded; `None` if the cell is empty.
    pub(super) fn scaled_number(&self, column: &str, scale: u32) -> Result<Option<u64>, String> {
        match (self.text(column), self.text(column).parse::<f64>()) {
            ("", _) => Ok(None),
            (_, Ok(value @ 0.0..=NUMBER_MAX)) => {
                Ok(Some((value * f64::from(scale)).round() as u64))
            }
            (text, _) => {
                Err(format!("{column} is {text:?}; write a number from 0 to {NUMBER_MAX}"))
            }
        }
    }

    /// Like `scaled_number`, but an empty cell is an error.
    pub(super) fn required_scaled_number(&self, column: &str, scale: u32) -> Result<u64, String> {
        self.scaled_number(column, scale)?.ok_or_else(|| format!("{column} is missing"))
    }
}

/// Reads a file row by row. An error names the file and the line.
pub(super) fn read<T>(
    path: &Path,
    parse_row: impl FnMut(&Row<'_>) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let rows =
        read_text(path).map_err(|error| error.to_string()).and_then(|text| parse(&text, parse_row));
    rows.map_err(|error| format!("cannot read {}: {error}", path.display()))
}

fn read_text(path: &Path) -> std::io::Result<String> {
    let file = std::fs::File::open(path)?;
    let text = if path.extension().is_some_and(|extension| extension == "gz") {
        std::io::read_to_string(flate2::read::MultiGzDecoder::new(file).take(FILE_BYTES_MAX))?
    } else {
        std::io::read_to_string(file.take(FILE_BYTES_MAX))?
    };
    if text.len() as u64 == FILE_BYTES_MAX {
        Err(std::io::Error::other("larger than 1 GiB"))
    } else {
        Ok(text)
    }
}

/// Calls `parse_row` for each line after the header, skipping blank lines. Fails if there are no
/// rows.
pub(super) fn parse<T>(
    text: &str,
    mut parse_row: impl FnMut(&Row<'_>) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let mut lines = text.trim_start_matches('\u{feff}').lines();
    let header = split_cells(lines.next().unwrap_or_default());
    // The header is line 1.
    let numbered_lines = (2..).zip(lines).filter(|(_, line)| !line.trim().is_empty());
    let results = numbered_lines.map(|(line_number, line)| {
        parse_row(&Row { header: &header, cells: split_cells(line) })
            .map_err(|error| format!("line {line_number}: {error}"))
    });
    let rows = results.collect::<Result<Vec<T>, _>>()?;
    if rows.is_empty() { Err("no rows".into()) } else { Ok(rows) }
}

/// Splits a line at the commas outside quotes.
fn split_cells(line: &str) -> Vec<&str> {
    let mut is_quoted = false;
    let cells = line.split(|character| {
        is_quoted ^= character == '"';
        character == ',' && !is_quoted
    });
    cells.map(|cell| cell.trim().trim_matches('"')).collect()
}
