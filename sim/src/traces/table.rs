//! Job traces and node lists: CSV with a header line, plain or gzipped.

use std::io::Read as _;
use std::path::Path;

/// The largest file, after decompression.
const BYTES_MAX: u64 = 1 << 30;
/// The largest value of a cell. In seconds, that is 31 years.
const NUMBER_MAX: f64 = 1e9;

/// One line of a table.
pub(super) struct Row<'a> {
    header: &'a [&'a str],
    cells: Vec<&'a str>,
}

impl Row<'_> {
    /// A cell; empty if it or its column is missing.
    pub(super) fn text(&self, column: &str) -> &str {
        let at = self.header.iter().position(|name| *name == column);
        at.and_then(|at| self.cells.get(at)).copied().unwrap_or_default()
    }

    /// A cell times `scale`, rounded; none if it is empty.
    pub(super) fn number(&self, column: &str, scale: u32) -> Result<Option<u64>, String> {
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

    pub(super) fn required(&self, column: &str, scale: u32) -> Result<u64, String> {
        self.number(column, scale)?.ok_or_else(|| format!("{column} is missing"))
    }
}

/// Reads a file row by row. An error names the file and the line.
pub(super) fn read<T>(
    path: &Path,
    convert: impl FnMut(&Row<'_>) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let rows = text_of(path).map_err(|error| error.to_string()).and_then(|it| parse(&it, convert));
    rows.map_err(|why| format!("cannot read {}: {why}", path.display()))
}

fn text_of(path: &Path) -> std::io::Result<String> {
    let file = std::fs::File::open(path)?;
    let text = if path.extension().is_some_and(|extension| extension == "gz") {
        std::io::read_to_string(flate2::read::MultiGzDecoder::new(file).take(BYTES_MAX))?
    } else {
        std::io::read_to_string(file.take(BYTES_MAX))?
    };
    if text.len() as u64 == BYTES_MAX {
        Err(std::io::Error::other("larger than 1 GiB"))
    } else {
        Ok(text)
    }
}

pub(super) fn parse<T>(
    text: &str,
    mut convert: impl FnMut(&Row<'_>) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let mut lines = text.trim_start_matches('\u{feff}').lines();
    let header = cells(lines.next().unwrap_or_default());
    let rows =
        (2..).zip(lines).filter(|(_, line)| !line.trim().is_empty()).map(|(number, line)| {
            convert(&Row { header: &header, cells: cells(line) })
                .map_err(|why| format!("line {number}: {why}"))
        });
    Some(rows.collect::<Result<Vec<T>, _>>()?).filter(|all| !all.is_empty()).ok_or("no rows".into())
}

fn cells(line: &str) -> Vec<&str> {
    let mut is_quoted = false;
    let cells = line.split(|letter| {
        is_quoted ^= letter == '"';
        letter == ',' && !is_quoted
    });
    cells.map(|cell| cell.trim().trim_matches('"')).collect()
}
