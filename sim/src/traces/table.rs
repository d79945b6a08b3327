//! Job traces and node lists: CSV with a header line, plain or gzipped.

use std::io::Read as _;
use std::path::Path;
use yard_common::csv::{Cursor, Field, Parser, Unquoted};
use yard_common::decode;

/// The size limit of a file, after decompression.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// The largest number that a cell may contain. As a time in seconds, that is 31 years.
const NUMBER_MAX: f64 = 1e9;

/// One line of a table.
pub(super) struct Row<'a> {
    header: &'a [Field],
    cells: Vec<Field>,
}

impl Row<'_> {
    /// The text of a cell; empty if the cell or its column is missing.
    pub(super) fn text(&self, column: &str) -> &str {
        let index = self.header.iter().position(|name| name.text == column);
        index.and_then(|index| self.cells.get(index)).map_or("", |cell| &cell.text)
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
    let rows = read_bytes(path).map_err(|error| error.to_string());
    let rows = rows.and_then(|bytes| parse(bytes, parse_row));
    rows.map_err(|error| format!("cannot read {}: {error}", path.display()))
}

fn read_bytes(path: &Path) -> std::io::Result<Vec<u8>> {
    let file = std::fs::File::open(path)?;
    let mut bytes = Vec::new();
    let len = if path.extension().is_some_and(|extension| extension == "gz") {
        flate2::read::MultiGzDecoder::new(file).take(FILE_BYTES_MAX).read_to_end(&mut bytes)?
    } else {
        file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?
    };
    if len as u64 == FILE_BYTES_MAX {
        Err(std::io::Error::other("larger than 1 GiB"))
    } else {
        Ok(bytes)
    }
}

/// Calls `parse_row` for each record after the header, skipping blank ones. Fails if there are no
/// rows.
pub(super) fn parse<T>(
    bytes: impl AsRef<[u8]>,
    mut parse_row: impl FnMut(&Row<'_>) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let at_line = |line: u32, message: &str| format!("line {line}: {message}");
    let text = decode::to_text(bytes.as_ref()).map_err(|error| at_line(error.line, &error.message));
    let text = decode::with_unix_line_breaks(&text?);
    let mut cursor = Cursor { remaining: &text, line: 1 };
    let mut parser = Parser::new(&mut cursor, None, Unquoted::Trimmed)?;
    let mut next_record =
        || parser.next_record(&mut cursor).map_err(|message| at_line(cursor.line, message));
    let (_, header) = next_record()?.unwrap_or_default();
    let mut rows = Vec::new();
    while let Some((line, cells)) = next_record()? {
        let row = parse_row(&Row { header: &header, cells });
        rows.push(row.map_err(|message| at_line(line, &message))?);
    }
    if rows.is_empty() { Err("no rows".into()) } else { Ok(rows) }
}
