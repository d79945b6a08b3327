//! Reads CSV and TSV as Python's `csv` module does. The parser of job parameters is too strict for
//! a preview, which must show any file and may have only the file's start.

use super::Table;

/// The separators that can be detected. The most frequent one in the first record is chosen, and on
/// a tie the last one in this list.
const SEPARATORS: [char; 3] = ['\t', ';', ','];

/// Parses a table whose first record has the titles. A `sep=` line in the file overrides
/// `separator`. With neither, the separator is detected from the first record.
pub(super) fn parse(
    source: &str,
    separator: Option<char>,
    is_truncated: bool,
) -> Result<Table, String> {
    let (declared_separator, remaining) = split_separator_line(source.trim_start_matches('\n'));
    let separator = declared_separator.or(separator).unwrap_or_else(|| detect_separator(remaining));
    let mut records = Records { remaining, separator, is_truncated };
    let mut table = Table::default();
    for title in records.next_record()?.ok_or("its first row is incomplete")? {
        table.add_column(&title);
    }
    while let Some(cells) = records.next_record()? {
        if !table.add_row() {
            break;
        }
        for (column, cell) in cells.iter().enumerate() {
            if column == table.titles.len() && table.add_column("").is_none() {
                break;
            }
            table.set_cell(column, cell);
        }
    }
    if is_truncated && table.rows.is_empty() {
        return Err("its rows are too long".into());
    }
    Ok(table)
}

/// Splits off a line such as `sep=;`, with which files for Excel declare their separator.
fn split_separator_line(source: &str) -> (Option<char>, &str) {
    let declaration = source.strip_prefix("sep=").and_then(|rest| rest.split_once('\n'));
    declaration
        .and_then(|(separator, rest)| Some((Some(separator.parse().ok()?), rest)))
        .unwrap_or((None, source))
}

fn detect_separator(source: &str) -> char {
    let unquoted_characters = source.split('"').step_by(2).flat_map(str::chars);
    let header: String = unquoted_characters.take_while(|c| *c != '\n').collect();
    SEPARATORS.into_iter().max_by_key(|c| header.matches(*c).count()).unwrap_or(',')
}

struct Records<'a> {
    remaining: &'a str,
    separator: char,
    /// Whether the file continues after `remaining`, so that the last record is incomplete.
    is_truncated: bool,
}

impl Records<'_> {
    /// The next complete record that is not an empty line.
    fn next_record(&mut self) -> Result<Option<Vec<String>>, String> {
        self.remaining = self.remaining.trim_start_matches('\n');
        if self.remaining.is_empty() {
            return Ok(None);
        }
        let mut cells = Vec::new();
        loop {
            match self.next_cell() {
                Some(cell) => cells.push(cell),
                None if self.is_truncated => return Ok(None),
                None => return Err("a quote is not closed".into()),
            }
            let Some(rest) = self.remaining.strip_prefix(self.separator) else {
                let is_complete = !self.is_truncated || !self.remaining.is_empty();
                return Ok(is_complete.then_some(cells));
            };
            self.remaining = rest;
        }
    }

    /// `None` if a quote is not closed.
    fn next_cell(&mut self) -> Option<String> {
        let mut cell = String::new();
        while let Some(rest) = self.remaining.strip_prefix('"') {
            let (quoted, rest) = rest.split_once('"')?;
            cell += quoted;
            // `""` stands for one quote, and the quoted text continues.
            if rest.starts_with('"') {
                cell.push('"');
            }
            self.remaining = rest;
        }
        let end = self.remaining.find([self.separator, '\n']).unwrap_or(self.remaining.len());
        let (unquoted, rest) = self.remaining.split_at(end);
        self.remaining = rest;
        Some(cell + unquoted)
    }
}
