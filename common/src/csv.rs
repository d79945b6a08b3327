//! A strict CSV parser (RFC 4180) with a configurable separator.
//!
//! Most CSV parsers tolerate errors: an unclosed quote turns the rest of the file into one value.
//! This parser reads the parameters of tasks and the items of batch scoring jobs, where that would
//! silently run the wrong work. So it reports such errors, with their line number.
//!
//! This file may use no other crates, because the agent's standalone helper includes it.

use crate::decode::with_unix_line_breaks;

/// The separators that are detected in a file without a `sep=` line.
pub(crate) const SEPARATORS: [char; 3] = [',', ';', '\t'];
const TEXT_AFTER_QUOTE: &str = "unexpected text after the closing quote";

/// One field of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Field {
    pub(crate) text: String,
    /// The position at which the field starts in its line, in characters from 1. In a multi-line
    /// record, it is counted from the start of the record's first line.
    pub(crate) column: u32,
    /// Whether the field was quoted. A quoted field keeps its leading and trailing spaces.
    pub(crate) is_quoted: bool,
}

impl Field {
    /// Whether the field is unquoted, and empty or all whitespace. Spreadsheets pad their rows with
    /// such fields.
    pub(crate) fn is_blank(&self) -> bool {
        self.text.trim_start().is_empty() && !self.is_quoted
    }
}

/// A record: the line number at which it starts, and its fields.
pub(crate) type Record = (u32, Vec<Field>);

/// Iterates over the records of a text, and skips those whose fields are all blank.
pub(crate) struct Records<'a> {
    /// The input that has not been parsed yet.
    pub(crate) remaining: &'a str,
    /// The number of the line at which `remaining` starts, from 1.
    pub(crate) line: u32,
    pub(crate) separator: char,
    /// Whether unquoted values keep their surrounding spaces and may contain quotes, as in Python's
    /// `csv` module. This suits files that programs write, such as the manifests of batch scoring.
    pub(crate) is_verbatim: bool,
}

impl Iterator for Records<'_> {
    /// An error is a line number and a message. It ends the iteration.
    type Item = Result<Record, (u32, &'static str)>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.remaining.is_empty() {
            match self.parse_record() {
                Ok((_, fields)) if fields.iter().all(Field::is_blank) => {}
                Ok(record) => return Some(Ok(record)),
                Err(message) => {
                    self.remaining = "";
                    return Some(Err((self.line, message)));
                }
            }
        }
        None
    }
}

impl<'a> Records<'a> {
    /// The remaining input up to the end of the current line.
    pub(crate) fn rest_of_line(&self) -> &'a str {
        self.remaining.split(['\r', '\n']).next().unwrap_or_default()
    }

    pub(crate) fn skip_line(&mut self) {
        self.remaining = &self.remaining[self.rest_of_line().len()..];
        self.skip_line_break();
    }

    /// Consumes a line such as `sep=;`, with which Excel's files declare their separator. Returns
    /// whether there was one.
    pub(crate) fn read_separator_line(&mut self) -> bool {
        let line = self.rest_of_line().trim_matches('"');
        let prefix = line.get(.."sep=".len()).filter(|prefix| prefix.eq_ignore_ascii_case("sep="));
        let separator = prefix.and_then(|prefix| line[prefix.len()..].chars().next());
        if let Some(separator) = separator {
            self.separator = separator;
            self.skip_line();
        }
        separator.is_some()
    }

    /// Sets `separator` to the one that the next record, the header, uses. Changes nothing if the
    /// header has no separator, and returns an error message if it has several different ones.
    pub(crate) fn detect_separator(&mut self) -> Result<(), String> {
        let mut is_in_quotes = false;
        let mut separators: Vec<char> = Vec::new();
        for character in self.remaining.trim_start().chars() {
            match character {
                '"' => is_in_quotes = !is_in_quotes,
                _ if is_in_quotes || separators.contains(&character) => {}
                '\n' | '\r' => break,
                _ if SEPARATORS.contains(&character) => separators.push(character),
                _ => {}
            }
        }
        match separators.as_slice() {
            [] => {}
            [separator] => self.separator = *separator,
            [first, second, ..] => {
                return Err(format!("the header uses both {first:?} and {second:?} as separators"));
            }
        }
        Ok(())
    }

    fn skip_line_break(&mut self) {
        let line_breaks = ["\r\n", "\n", "\r"];
        if let Some(rest) =
            line_breaks.iter().find_map(|line_break| self.remaining.strip_prefix(line_break))
        {
            self.remaining = rest;
            self.line += 1;
        }
    }

    /// Parses the next record, even if it is blank.
    pub(crate) fn parse_record(&mut self) -> Result<Record, &'static str> {
        let line = self.line;
        let mut field_start = self.remaining;
        let mut column = 1;
        let mut fields = Vec::new();
        loop {
            self.skip_spaces();
            let consumed = &field_start[..field_start.len() - self.remaining.len()];
            column += consumed.chars().count() as u32;
            field_start = self.remaining;
            let is_quoted = self.remaining.starts_with('"') && !self.starts_with_literal_quote();
            let text =
                if is_quoted { self.parse_quoted_field()? } else { self.parse_unquoted_field()? };
            fields.push(Field { text, column, is_quoted });
            if let Some(rest) = self.remaining.strip_prefix(self.separator) {
                self.remaining = rest;
                continue;
            }
            self.skip_line_break();
            return Ok((line, fields));
        }
    }

    /// Whether the next field is like `"Best" film` in a TSV file, whose writers often quote
    /// nothing.
    fn starts_with_literal_quote(&self) -> bool {
        let mut ahead = Records { ..*self };
        self.is_verbatim
            && self.separator == '\t'
            && ahead.parse_quoted_field() == Err(TEXT_AFTER_QUOTE)
    }

    /// Skips the insignificant spaces around a value, but not a separator that is whitespace.
    fn skip_spaces(&mut self) {
        if self.is_verbatim {
            return;
        }
        let separator = self.separator;
        let is_space = |c: char| c.is_whitespace() && c != separator && !matches!(c, '\r' | '\n');
        self.remaining = self.remaining.trim_start_matches(is_space);
    }

    fn parse_unquoted_field(&mut self) -> Result<String, &'static str> {
        let end = self.remaining.find([self.separator, '\n', '\r']).unwrap_or(self.remaining.len());
        let (field, rest) = self.remaining.split_at(end);
        if !self.is_verbatim && field.contains('"') {
            return Err("an unquoted value contains a quote");
        }
        self.remaining = rest;
        Ok(if self.is_verbatim { field } else { field.trim_end() }.to_string())
    }

    fn parse_quoted_field(&mut self) -> Result<String, &'static str> {
        let mut value = String::new();
        let mut rest = &self.remaining[1..];
        loop {
            let (part, after_quote) = rest.split_once('"').ok_or("the quote is not closed")?;
            value.push_str(part);
            // `""` stands for a literal `"`; any other `"` closes the field.
            let Some(after_doubled_quote) = after_quote.strip_prefix('"') else {
                self.remaining = after_quote;
                break;
            };
            value.push('"');
            rest = after_doubled_quote;
        }
        let value = with_unix_line_breaks(&value);
        let start_line = self.line;
        self.line += value.matches('\n').count() as u32;
        self.skip_spaces();
        if self.remaining.is_empty() || self.remaining.starts_with([self.separator, '\n', '\r']) {
            Ok(value)
        } else {
            self.line = start_line;
            Err(TEXT_AFTER_QUOTE)
        }
    }
}
