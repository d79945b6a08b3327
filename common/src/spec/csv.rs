//! A strict CSV parser (RFC 4180) with a configurable separator.
//!
//! Most CSV parsers tolerate errors: an unclosed quote turns the rest of the file into one value.
//! Here each value is a task's parameter, so such errors are reported with their line.

/// One field of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Field {
    pub(super) text: String,
    /// The column in characters, from 1. In a multi-line record, it is counted from the start of
    /// the record's first line.
    pub(super) column: u32,
    /// Whether the field was in quotes, which preserve its surrounding spaces.
    pub(super) quoted: bool,
}

impl Field {
    /// Whether the field is empty and unquoted, like those with which spreadsheets pad their rows.
    pub(super) fn is_blank(&self) -> bool {
        self.text.is_empty() && !self.quoted
    }
}

/// A record: the number of its first line, and its fields.
pub(super) type Record = (u32, Vec<Field>);

/// Iterates over the records of a text, and skips those whose fields are all blank.
pub(super) struct Records<'a> {
    /// The input that has not been parsed yet.
    pub(super) text: &'a str,
    /// The number of the line at which `remaining` starts, from 1.
    pub(super) line: u32,
    pub(super) separator: char,
}

impl Iterator for Records<'_> {
    /// An error is a line number and a message. It ends the iteration.
    type Item = Result<Record, (u32, &'static str)>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.text.is_empty() {
            match self.record() {
                Ok((_, fields)) if fields.iter().all(Field::is_blank) => {}
                Ok(record) => return Some(Ok(record)),
                Err(message) => {
                    self.text = "";
                    return Some(Err((self.line, message)));
                }
            }
        }
        None
    }
}

impl<'a> Records<'a> {
    /// The remaining input up to the end of the current line.
    pub(super) fn rest_of_line(&self) -> &'a str {
        self.text.split(['\r', '\n']).next().unwrap_or_default()
    }

    pub(super) fn skip_line(&mut self) {
        self.text = &self.text[self.rest_of_line().len()..];
        self.end_line();
    }

    fn end_line(&mut self) {
        let line_breaks = ["\r\n", "\n", "\r"];
        if let Some(rest) =
            line_breaks.iter().find_map(|line_break| self.text.strip_prefix(line_break))
        {
            self.text = rest;
            self.line += 1;
        }
    }

    fn record(&mut self) -> Result<Record, &'static str> {
        let line = self.line;
        let record_start = self.text;
        let mut fields = Vec::new();
        loop {
            self.skip_spaces();
            let consumed = &record_start[..record_start.len() - self.text.len()];
            let column = consumed.chars().count() as u32 + 1;
            let is_quoted = self.text.starts_with('"');
            let text = if is_quoted { self.quoted()? } else { self.plain()? };
            fields.push(Field { text, column, quoted: is_quoted });
            if let Some(rest) = self.text.strip_prefix(self.separator) {
                self.text = rest;
                continue;
            }
            self.end_line();
            return Ok((line, fields));
        }
    }

    /// Skips the insignificant spaces around a value, but not a separator that is whitespace.
    fn skip_spaces(&mut self) {
        let separator = self.separator;
        let is_space = |c: char| c.is_whitespace() && c != separator && !matches!(c, '\r' | '\n');
        self.text = self.text.trim_start_matches(is_space);
    }

    fn plain(&mut self) -> Result<String, &'static str> {
        let end = self.text.find([self.separator, '\n', '\r']).unwrap_or(self.text.len());
        let (field, rest) = self.text.split_at(end);
        if field.contains('"') {
            return Err("an unquoted value contains a quote");
        }
        self.text = rest;
        Ok(field.trim_end().to_string())
    }

    fn quoted(&mut self) -> Result<String, &'static str> {
        let mut value = String::new();
        let mut rest = &self.text[1..];
        loop {
            let (part, after_quote) = rest.split_once('"').ok_or("the quote is not closed")?;
            value.push_str(part);
            // A doubled quote is a literal quote; a single one closes the field.
            let Some(after_quote) = after_quote.strip_prefix('"') else {
                self.text = after_quote;
                break;
            };
            value.push('"');
            rest = after_quote;
        }
        // Normalize the line breaks of all operating systems to `\n`.
        let value = value.replace("\r\n", "\n").replace('\r', "\n");
        let start_line = self.line;
        self.line += value.matches('\n').count() as u32;
        self.skip_spaces();
        if self.text.is_empty() || self.text.starts_with([self.separator, '\n', '\r']) {
            Ok(value)
        } else {
            self.line = start_line;
            Err("unexpected text after the closing quote")
        }
    }
}
