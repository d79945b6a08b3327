//! CSV: the records of a table as text (RFC 4180), with any separator.
//!
//! Readers of CSV forgive what is wrong: a quote that nothing closes takes the rest of the file
//! into one value. Each value is a task's parameter here, so that is refused with its line.

/// A value of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Field {
    pub(super) text: String,
    /// In characters from 1; in a record over several lines they count on from its first.
    pub(super) column: u32,
    /// A text in quotes is as it was meant, spaces and all.
    pub(super) quoted: bool,
}

impl Field {
    /// Whether nothing was written: what spreadsheets fill their rows with.
    pub(super) fn is_blank(&self) -> bool {
        self.text.is_empty() && !self.quoted
    }
}

/// A line of a table, with its fields.
pub(super) type Record = (u32, Vec<Field>);

/// Reads record by record. Those without any value are none.
pub(super) struct Records<'a> {
    pub(super) text: &'a str,
    /// The line that is next, from 1.
    pub(super) line: u32,
    pub(super) separator: char,
}

impl Iterator for Records<'_> {
    /// What is wrong in which line: then nothing can be said of the rest.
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
    /// What stands between here and the end of the line.
    pub(super) fn rest_of_line(&self) -> &'a str {
        self.text.split(['\r', '\n']).next().unwrap_or_default()
    }

    pub(super) fn skip_line(&mut self) {
        self.text = &self.text[self.rest_of_line().len()..];
        self.end_line();
    }

    fn end_line(&mut self) {
        let ends = ["\r\n", "\n", "\r"];
        if let Some(rest) = ends.iter().find_map(|end| self.text.strip_prefix(end)) {
            self.text = rest;
            self.line += 1;
        }
    }

    fn record(&mut self) -> Result<Record, &'static str> {
        let line = self.line;
        let whole = self.text;
        let mut fields = Vec::new();
        loop {
            self.skip_spaces();
            let before = &whole[..whole.len() - self.text.len()];
            let column = before.chars().count() as u32 + 1;
            let quoted = self.text.starts_with('"');
            let text = if quoted { self.quoted()? } else { self.plain()? };
            fields.push(Field { text, column, quoted });
            if let Some(rest) = self.text.strip_prefix(self.separator) {
                self.text = rest;
                continue;
            }
            self.end_line();
            return Ok((line, fields));
        }
    }

    /// Spaces round a value are typing. A separator may be one.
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
        let mut out = String::new();
        let mut rest = &self.text[1..];
        loop {
            let (part, after) = rest.split_once('"').ok_or("the quote is not closed")?;
            out.push_str(part);
            let Some(after) = after.strip_prefix('"') else {
                self.text = after;
                break;
            };
            out.push('"');
            rest = after;
        }
        // A line break is one whichever system wrote it.
        let out = out.replace("\r\n", "\n").replace('\r', "\n");
        let line = self.line;
        self.line += out.matches('\n').count() as u32;
        self.skip_spaces();
        if self.text.is_empty() || self.text.starts_with([self.separator, '\n', '\r']) {
            Ok(out)
        } else {
            self.line = line;
            Err("unexpected text after the closing quote")
        }
    }
}
