//! Decodes a *manifest*, the file that lists the items of a batch scoring job, into text with Unix
//! line breaks. The file is read in chunks. The *lookahead* is the text that has been decoded, but
//! not consumed yet.
//!
//! **Invariant:** the lookahead is longer than the largest valid item, or reaches the end of the
//! file. So a parser can treat it as the whole remaining text.

use super::{ITEM_BYTES_MAX, ManifestError, ManifestFormat, PARQUET_FIX};
use crate::decode::{Encoding, TextDecodeError, check_is_text_format, with_unix_line_breaks};
use std::io::Read;

pub(super) const CHUNK_BYTES: usize = 2 * ITEM_BYTES_MAX;
const ENCODING_FIX: &str = "save the file as UTF-8 (in Excel: CSV UTF-8), or convert it, as with \
                            iconv -f windows-1252 -t utf-8";

pub(super) struct TextStream<R> {
    source: R,
    encoding: Encoding,
    undecoded_bytes: Vec<u8>,
    is_source_exhausted: bool,
    /// Whether the last chunk ended with CR, whose LF may start the next chunk.
    follows_carriage_return: bool,
    text: String,
    /// The length of the consumed part of `text`.
    consumed_len: usize,
    /// The number of the line at which the lookahead starts, from 1.
    pub(super) line: u32,
}

impl<R: Read> TextStream<R> {
    pub(super) fn new(source: R, format: ManifestFormat) -> Result<TextStream<R>, ManifestError> {
        let mut stream = TextStream {
            source,
            encoding: Encoding::Utf8,
            undecoded_bytes: Vec::new(),
            is_source_exhausted: false,
            follows_carriage_return: false,
            text: String::new(),
            consumed_len: 0,
            line: 1,
        };
        stream.read_chunk()?;
        let (encoding, content) = Encoding::detect(&stream.undecoded_bytes);
        let format_error = check_is_text_format(content).err().map(|error| ManifestError {
            problem: error.message,
            fix: if content.starts_with(b"PAR1") { PARQUET_FIX } else { error.fix },
        });
        stream.undecoded_bytes = content.to_vec();
        stream.encoding = encoding;
        // `advance(0)` consumes nothing, but fills the lookahead.
        match (stream.decode_chunk().and_then(|()| stream.advance(0)), format_error) {
            (Err(decode_error), format_error) => Err(format_error.unwrap_or(decode_error)),
            // A `Text` manifest is exempt, since its first item may look like the start of another
            // format, as `<html>` does.
            (Ok(()), Some(format_error)) if format != ManifestFormat::Text => Err(format_error),
            (Ok(()), _) => Ok(stream),
        }
    }

    /// The start of the remaining text; empty at the end of the file.
    pub(super) fn lookahead(&self) -> &str {
        &self.text[self.consumed_len..]
    }

    pub(super) fn is_utf16(&self) -> bool {
        self.encoding != Encoding::Utf8
    }

    /// Consumes `len` bytes of the lookahead, and refills it from the source.
    pub(super) fn advance(&mut self, len: usize) -> Result<(), ManifestError> {
        self.line = self.line.saturating_add(count_line_breaks(&self.lookahead()[..len]));
        self.consumed_len += len;
        while self.lookahead().len() <= ITEM_BYTES_MAX && !self.is_source_exhausted {
            self.text.drain(..std::mem::take(&mut self.consumed_len));
            self.read_chunk()?;
            self.decode_chunk()?;
        }
        Ok(())
    }

    /// Consumes the next line that is not blank, and returns it with its number.
    pub(super) fn next_non_blank_line(&mut self) -> Result<Option<(u32, String)>, ManifestError> {
        while let Some(raw_line) = self.lookahead().split_inclusive('\n').next() {
            let line_number = self.line;
            if raw_line.len() > ITEM_BYTES_MAX {
                return Err(ManifestError::item_too_large(line_number));
            }
            // Concatenated files have a byte-order mark at the start of each part.
            let line = raw_line.trim_start_matches('\u{feff}').trim_end_matches('\n').to_string();
            self.advance(raw_line.len())?;
            if !line.trim().is_empty() {
                return Ok(Some((line_number, line)));
            }
        }
        Ok(None)
    }

    pub(super) fn skip_whitespace(&mut self) -> Result<(), ManifestError> {
        loop {
            match self.lookahead().len() - self.lookahead().trim_ascii_start().len() {
                0 => return Ok(()),
                len => self.advance(len)?,
            }
        }
    }

    /// Consumes whitespace, and then `token` if it comes next. Returns whether `token` came next.
    pub(super) fn consume_token(&mut self, token: char) -> Result<bool, ManifestError> {
        self.skip_whitespace()?;
        let is_next = self.lookahead().starts_with(token);
        if is_next {
            self.advance(token.len_utf8())?;
        }
        Ok(is_next)
    }

    fn read_chunk(&mut self) -> Result<(), ManifestError> {
        let mut chunk = (&mut self.source).take(CHUNK_BYTES as u64);
        let len = chunk.read_to_end(&mut self.undecoded_bytes).map_err(|error| ManifestError {
            problem: format!("cannot read the file: {error}"),
            fix: "check the file and its storage",
        })?;
        self.is_source_exhausted = len < CHUNK_BYTES;
        Ok(())
    }

    fn decode_chunk(&mut self) -> Result<(), ManifestError> {
        let mut bytes = std::mem::take(&mut self.undecoded_bytes);
        if !self.is_source_exhausted {
            self.undecoded_bytes = bytes.split_off(self.encoding.complete_len(&bytes));
        }
        let first_line = self.line.saturating_add(count_line_breaks(self.lookahead()));
        let error_after = |line_break_count: u32, problem: &str| {
            let line = first_line.saturating_add(line_break_count);
            ManifestError::at_line(line, problem, ENCODING_FIX)
        };
        let chunk = self.encoding.decode(&bytes).map_err(|error| match error {
            // Line 0 refers to the whole file.
            TextDecodeError { line: 0, message, fix, .. } => {
                ManifestError { problem: message, fix }
            }
            TextDecodeError { line, message, .. } => error_after(line - 1, &message),
        })?;
        // If a CRLF is split between two chunks, its CR has already counted as the line break, so
        // skip its LF.
        let after_split_crlf = chunk.strip_prefix('\n').filter(|_| self.follows_carriage_return);
        let text = with_unix_line_breaks(after_split_crlf.unwrap_or(&chunk));
        if let Some(index) = text.find('\0') {
            let problem = "the file is not text: it has a zero byte";
            return Err(error_after(count_line_breaks(&text[..index]), problem));
        }
        if self.encoding == Encoding::Utf16LittleEndian
            && let Some(index) = find_appended_utf8(&text, self.is_source_exhausted)
        {
            let line = first_line.saturating_add(count_line_breaks(&text[..index]));
            let problem = "the file starts as UTF-16, but continues as UTF-8";
            let fix = "write all parts of the file in one encoding; in PowerShell: -Encoding utf8";
            return Err(ManifestError::at_line(line, problem, fix));
        }
        self.follows_carriage_return = chunk.ends_with('\r');
        self.text.push_str(&text);
        Ok(())
    }
}

/// Detects UTF-8 lines that were appended to a little-endian UTF-16 file, and so were decoded as
/// UTF-16. Returns a byte offset in `text` that is within those lines.
fn find_appended_utf8(text: &str, is_end_of_file: bool) -> Option<usize> {
    // The UTF-8 bytes of CRLF decode to U+0A0D. That code point is unassigned, so real text does
    // not contain it.
    let line_break_index = text.find('\u{a0d}');
    if line_break_index.is_some() || !is_end_of_file {
        return line_break_index;
    }
    // UTF-8 text has no zero byte, so as UTF-16 it decodes only to characters above U+00FF. The
    // trailing run of such characters may therefore be UTF-8.
    let start = text.trim_end_matches(|character: char| character > '\u{ff}').len();
    let bytes: Vec<u8> = text[start..].encode_utf16().flat_map(u16::to_le_bytes).collect();
    let lines = std::str::from_utf8(&bytes).ok().filter(|lines| lines.ends_with('\n'))?;
    // In UTF-16 text in Gurmukhi or Gujarati, every second byte equals LF, which looks like lines
    // of one byte. So require a longer line.
    let is_text = lines.lines().any(|line| line.len() > 1)
        && !lines.contains(|character: char| character.is_control() && !character.is_whitespace());
    is_text.then_some(start)
}

fn count_line_breaks(text: &str) -> u32 {
    text.matches('\n').count() as u32
}
