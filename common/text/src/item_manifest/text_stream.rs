//! Decodes a *manifest*, the file that lists the items of a batch scoring job, into text with Unix
//! line breaks. The file is read in chunks. The *lookahead* is the text that has been decoded, but
//! not consumed yet.
//!
//! **Invariant:** the lookahead is longer than the largest valid item, or reaches the end of the
//! file. So a parser can treat it as the whole remaining text.

use super::{ITEM_BYTES_MAX, ManifestError};
use crate::decode::{Decoder, SAVE_AS_UTF8_FIX, with_unix_line_breaks};
use std::io::Read;

pub(super) const CHUNK_BYTES: usize = 2 * ITEM_BYTES_MAX;
const ENCODING_FIX: &str = "save the file as UTF-8 (in Excel: CSV UTF-8), or convert it, as with \
                            iconv -f windows-1252 -t utf-8";

pub(super) struct TextStream<R> {
    source: R,
    decoder: Decoder,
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
    pub(super) fn new(source: R) -> Result<TextStream<R>, ManifestError> {
        let mut stream = TextStream {
            source,
            decoder: Decoder::new(),
            is_source_exhausted: false,
            follows_carriage_return: false,
            text: String::new(),
            consumed_len: 0,
            line: 1,
        };
        // This consumes nothing, but fills the lookahead.
        stream.advance(0)?;
        // A conversion from UTF-8 to UTF-16 may have added a second byte-order mark.
        stream.consumed_len = stream.text.len() - stream.text.trim_start_matches('\u{feff}').len();
        Ok(stream)
    }

    /// The start of the remaining text; empty at the end of the file.
    pub(super) fn lookahead(&self) -> &str {
        &self.text[self.consumed_len..]
    }

    pub(super) fn is_utf16(&self) -> bool {
        self.decoder.is_utf16()
    }

    /// Consumes `len` bytes of the lookahead, and refills it from the source.
    pub(super) fn advance(&mut self, len: usize) -> Result<(), ManifestError> {
        self.line = self.line.saturating_add(count_line_breaks(&self.lookahead()[..len]));
        self.consumed_len += len;
        while self.lookahead().len() <= ITEM_BYTES_MAX && !self.is_source_exhausted {
            self.text.drain(..std::mem::take(&mut self.consumed_len));
            self.read_chunk()?;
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
        let mut bytes = Vec::new();
        let mut chunk = (&mut self.source).take(CHUNK_BYTES as u64);
        chunk.read_to_end(&mut bytes).map_err(|error| ManifestError {
            problem: format!("cannot read the file: {error}"),
            fix: "check the file and its storage",
        })?;
        self.is_source_exhausted = bytes.len() < CHUNK_BYTES;
        let chunk = self.decoder.decode(&bytes, self.is_source_exhausted).map_err(|error| {
            let line = self.line.saturating_add(count_line_breaks(self.lookahead()));
            let fix = if error.fix == SAVE_AS_UTF8_FIX { ENCODING_FIX } else { error.fix };
            ManifestError::at_line(line.saturating_add(error.line - 1), &error.message, fix)
        })?;
        // If a CRLF is split between two chunks, its CR has already counted as the line break, so
        // skip its LF.
        let after_split_crlf = chunk.strip_prefix('\n').filter(|_| self.follows_carriage_return);
        self.text.push_str(&with_unix_line_breaks(after_split_crlf.unwrap_or(&chunk)));
        self.follows_carriage_return = chunk.ends_with('\r');
        Ok(())
    }
}

fn count_line_breaks(text: &str) -> u32 {
    text.matches('\n').count() as u32
}
