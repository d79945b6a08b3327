//! Reads CSV (RFC 4180) from text with Unix line breaks.
//!
//! The library tolerates errors: an unclosed quote turns the rest of the file into one value. In
//! the parameters of tasks or the items of a batch scoring job, that would silently run the wrong
//! work. So each field is compared with its source, and such errors are reported with their line.

use csv_core::{ReadFieldResult, ReaderBuilder};

/// The separators that are detected in a file without a `sep=` line.
pub const SEPARATORS: [char; 3] = [',', ';', '\t'];
/// The error for a text that ends inside quotes.
pub const UNCLOSED_QUOTE: &str = "the quote is not closed";

/// One field of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    /// The value, without its quotes.
    pub text: String,
    /// The position at which the field starts in its line, in characters from 1. In a multi-line
    /// record, it is counted from the start of the record's first line.
    pub column: u32,
    /// Whether the field was quoted. A quoted field keeps its leading and trailing spaces.
    pub is_quoted: bool,
}

impl Field {
    /// Whether the field is unquoted, and empty or all whitespace. Spreadsheets pad their rows with
    /// such fields.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        self.text.trim_start().is_empty() && !self.is_quoted
    }
}

/// A record: the line number at which it starts, and its fields.
pub type Record = (u32, Vec<Field>);

/// A position in a text.
pub struct Cursor<'a> {
    /// The input that has not been parsed yet.
    pub remaining: &'a str,
    /// The number of the line at which `remaining` starts, from 1.
    pub line: u32,
}

impl<'a> Cursor<'a> {
    /// The remaining input up to the end of the current line.
    #[must_use]
    pub fn rest_of_line(&self) -> &'a str {
        self.remaining.split('\n').next().unwrap_or_default()
    }

    /// Moves to the start of the next line.
    pub fn skip_line(&mut self) {
        self.advance(self.remaining.len().min(self.rest_of_line().len() + 1));
    }

    fn advance(&mut self, len: usize) {
        let (consumed, rest) = self.remaining.split_at(len);
        self.line = self.line.saturating_add(consumed.matches('\n').count() as u32);
        self.remaining = rest;
    }
}

/// How unquoted values are read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Unquoted {
    /// They lose their surrounding spaces, and must not contain quotes. This suits files that
    /// people write.
    Trimmed,
    /// They keep their spaces and may contain quotes, as in Python's `csv` module. This suits files
    /// that programs write.
    Verbatim,
}

/// Parses the records of one table.
pub struct Parser {
    separator: u8,
    unquoted: Unquoted,
    reader: Box<csv_core::Reader>,
}

impl Parser {
    /// Consumes a line such as `sep=;`, with which Excel's files declare their separator. Without
    /// one, the separator is `known_separator`, or else is detected from the next line, the header.
    ///
    /// # Errors
    /// If the header has several different separators, or the declared one is not ASCII.
    pub fn new(
        cursor: &mut Cursor<'_>,
        known_separator: Option<char>,
        unquoted: Unquoted,
    ) -> Result<Parser, String> {
        let declared_separator = declared_separator(cursor.rest_of_line());
        let separator = match declared_separator.or(known_separator) {
            Some(separator) => separator,
            None => detect_separator(cursor.remaining)?,
        };
        if !separator.is_ascii() {
            return Err(format!("the separator {separator} is not an ASCII character"));
        }
        if declared_separator.is_some() {
            cursor.skip_line();
        }
        let separator = separator as u8;
        let reader = Box::new(ReaderBuilder::new().delimiter(separator).build());
        Ok(Parser { separator, unquoted, reader })
    }

    /// The character between two fields.
    #[must_use]
    pub fn separator(&self) -> char {
        self.separator.into()
    }

    /// Parses the next record whose fields are not all blank; `None` at the end of the text.
    ///
    /// # Errors
    /// As [`Parser::parse_record`].
    pub fn next_record(&mut self, cursor: &mut Cursor<'_>) -> Result<Option<Record>, &'static str> {
        while !cursor.remaining.is_empty() {
            let (line, fields) = self.parse_record(cursor)?;
            if !fields.iter().all(Field::is_blank) {
                return Ok(Some((line, fields)));
            }
        }
        Ok(None)
    }

    /// Parses the next record, even if it is blank.
    ///
    /// # Errors
    /// If a quote is misplaced. The cursor is then at the start of that field.
    pub fn parse_record(&mut self, cursor: &mut Cursor<'_>) -> Result<Record, &'static str> {
        let (line, separator) = (cursor.line, self.separator());
        let mut field_start = cursor.remaining;
        let mut column = 1;
        let mut fields = Vec::new();
        loop {
            if self.unquoted == Unquoted::Trimmed {
                let is_space = |c: char| c.is_whitespace() && c != separator && c != '\n';
                cursor.remaining = cursor.remaining.trim_start_matches(is_space);
            }
            let consumed = &field_start[..field_start.len() - cursor.remaining.len()];
            column += consumed.chars().count() as u32;
            field_start = cursor.remaining;
            let (field, len) = self.parse_field(field_start, column)?;
            fields.push(field);
            cursor.advance(len);
            let Some(rest) = cursor.remaining.strip_prefix(separator) else {
                cursor.skip_line();
                return Ok((line, fields));
            };
            cursor.remaining = rest;
        }
    }

    /// The field that `text` starts with, and the length of its source.
    fn parse_field(&mut self, text: &str, column: u32) -> Result<(Field, usize), &'static str> {
        let is_verbatim = self.unquoted == Unquoted::Verbatim;
        let field = |text: &str, is_quoted| Field { text: text.into(), column, is_quoted };
        let (value, source) = self.read_field(text);
        let padding = if is_verbatim { "" } else { &source[source.trim_end().len()..] };
        let unpadded_value = value.strip_suffix(padding).unwrap_or(&value);
        let escape = |value: &str| value.replace('"', "\"\"");
        match source.strip_prefix('"') {
            None if !is_verbatim && source.contains('"') => {
                Err("an unquoted value contains a quote")
            }
            None => Ok((field(unpadded_value, false), source.len())),
            Some(rest) if rest == escape(unpadded_value) + "\"" + padding => {
                Ok((field(unpadded_value, true), source.len()))
            }
            Some(rest) if rest == escape(&value) => Err(UNCLOSED_QUOTE),
            // Writers of TSV often quote nothing, so `"Best" film` is a value with quotes.
            Some(_) if is_verbatim && self.separator == b'\t' => {
                let value = text.split(['\t', '\n']).next().unwrap_or_default();
                Ok((field(value, false), value.len()))
            }
            Some(_) => Err("unexpected text after the closing quote"),
        }
    }

    /// The library's reading of the field that `text` starts with, and the field's source.
    fn read_field<'a>(&mut self, text: &'a str) -> (String, &'a str) {
        let mut buffer = [0; 256];
        // Start as if after a separator, where the library skips no empty line.
        self.reader.reset();
        self.reader.read_field(&[self.separator], &mut buffer);
        let mut value = Vec::new();
        let mut len = 0;
        loop {
            let (result, read_len, written_len) =
                self.reader.read_field(&text.as_bytes()[len..], &mut buffer);
            value.extend_from_slice(&buffer[..written_len]);
            if let ReadFieldResult::Field { .. } | ReadFieldResult::End = result {
                // Unless the text has ended, the last byte is the separator or the line break.
                let source = &text[..len + read_len.saturating_sub(1)];
                return (String::from_utf8(value).expect("only ASCII is removed"), source);
            }
            len += read_len;
        }
    }
}

fn declared_separator(line: &str) -> Option<char> {
    let (prefix, rest) = line.trim_matches('"').split_at_checked("sep=".len())?;
    rest.chars().next().filter(|_| prefix.eq_ignore_ascii_case("sep="))
}

/// The separator that the first record of `text` uses; a comma if it has none.
fn detect_separator(text: &str) -> Result<char, String> {
    let unquoted_characters = text.trim_start().split('"').step_by(2).flat_map(str::chars);
    let header = unquoted_characters.take_while(|character| *character != '\n');
    let mut separators = header.filter(|character| SEPARATORS.contains(character));
    let Some(first) = separators.next() else { return Ok(',') };
    match separators.find(|separator| *separator != first) {
        Some(second) => Err(format!("the header uses both {first:?} and {second:?} as separators")),
        None => Ok(first),
    }
}
