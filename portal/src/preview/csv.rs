//! Turns CSV and TSV into a table. A preview may have only the start of the file.

use super::Table;
use yard_common::csv::{Cursor, Parser, UNCLOSED_QUOTE, Unquoted};

/// Parses a table whose first record has the titles. A `sep=` line in the file overrides
/// `separator`. With neither, the separator is detected from the first record.
pub(super) fn parse(
    source: &str,
    separator: Option<char>,
    is_truncated: bool,
) -> Result<Table, String> {
    let len = if is_truncated { source.rfind('\n').unwrap_or(0) } else { source.len() };
    let mut cursor = Cursor { remaining: source[..len].trim_start_matches('\n'), line: 1 };
    let mut parser = Parser::new(&mut cursor, separator, Unquoted::Verbatim)?;
    let mut next_record = || {
        cursor.remaining = cursor.remaining.trim_start_matches('\n');
        match (!cursor.remaining.is_empty()).then(|| parser.parse_record(&mut cursor)) {
            Some(Err(UNCLOSED_QUOTE)) if is_truncated => Ok(None),
            Some(Err(problem)) => Err(format!("it is not valid CSV: {problem}")),
            Some(Ok((_, fields))) => Ok(Some(fields)),
            None => Ok(None),
        }
    };
    let mut table = Table::default();
    for title in next_record()?.ok_or("its first row is incomplete")? {
        table.add_column(&title.text);
    }
    while let Some(cells) = next_record()? {
        if !table.add_row() {
            break;
        }
        for (column, cell) in cells.iter().enumerate() {
            if column == table.titles.len() && table.add_column("").is_none() {
                break;
            }
            table.set_cell(column, &cell.text);
        }
    }
    if is_truncated && table.rows.is_empty() {
        return Err("its rows are too long".into());
    }
    Ok(table)
}
