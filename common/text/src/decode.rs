//! Turns bytes into text. A text file is UTF-8, or UTF-16 ("Unicode" on Windows) with a byte-order
//! mark.
//!
//! Other encodings are rejected at the first invalid byte, because a wrong guess would silently
//! turn `größe` into another word.

use encoding_rs::{DecoderResult, UTF_8, UTF_16LE};
use std::borrow::Cow;

pub(crate) const SAVE_AS_UTF8_FIX: &str = "save the file as UTF-8";

/// The error for bytes that cannot be decoded as text, with the position of the problem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TextDecodeError {
    /// The line number, from 1.
    pub line: u32,
    /// The column in characters, from 1.
    pub column: u32,
    /// What is wrong.
    pub message: String,
    /// What to do.
    pub fix: &'static str,
}

impl TextDecodeError {
    /// The error at the end of `valid_text`.
    fn after(valid_text: &str, message: impl Into<String>, fix: &'static str) -> TextDecodeError {
        let text = with_unix_line_breaks(valid_text);
        let line = one_based(text.matches('\n').count());
        let column = one_based(text.chars().rev().take_while(|c| *c != '\n').count());
        TextDecodeError { line, column, message: message.into(), fix }
    }
}

/// Decodes a file's bytes, and strips the byte-order mark.
///
/// # Errors
/// If the bytes are neither UTF-8 nor UTF-16 with a byte-order mark, or contain a zero character.
pub fn to_text(bytes: &[u8]) -> Result<Cow<'_, str>, TextDecodeError> {
    // Most files need no copy.
    if let Some(text) = str::from_utf8(bytes).ok().filter(|text| !text.contains(['\0', '\u{feff}']))
    {
        return Ok(text.into());
    }
    let text = Decoder::new().decode(bytes, /* is_last */ true)?;
    // A conversion from UTF-8 to UTF-16 may have added a second mark.
    Ok(text.trim_start_matches('\u{feff}').to_string().into())
}

/// Removes the byte-order marks that the concatenation of files leaves at the start of lines.
#[must_use]
pub fn without_inner_marks(text: &str) -> String {
    text.replace("\n\u{feff}", "\n")
}

/// Decodes any bytes for display or for a search. Invalid ones become U+FFFD.
#[must_use]
pub fn to_text_lossy(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode(bytes).0
}

/// Replaces the line breaks of Windows (CRLF) and of classic Mac OS (CR) by LF.
#[must_use]
pub fn with_unix_line_breaks(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
}

/// Decodes a file in chunks, which may end inside a character.
pub(crate) struct Decoder(encoding_rs::Decoder);

impl Decoder {
    pub(crate) fn new() -> Decoder {
        Decoder(UTF_8.new_decoder())
    }

    pub(crate) fn is_utf16(&self) -> bool {
        self.0.encoding() != UTF_8
    }

    /// Decodes the next chunk. The position of an error is relative to the chunk.
    pub(crate) fn decode(
        &mut self,
        bytes: &[u8],
        is_last: bool,
    ) -> Result<String, TextDecodeError> {
        let capacity = self.0.max_utf8_buffer_length_without_replacement(bytes.len());
        let mut text = String::with_capacity(capacity.expect("a chunk fits in memory"));
        let (result, read_len) =
            self.0.decode_to_string_without_replacement(bytes, &mut text, is_last);
        if let Some((valid_text, _)) = text.split_once('\0') {
            let message = "the file has a zero byte: it is not text, is UTF-32, is UTF-16 without \
                           a byte-order mark, or mixes encodings";
            let fix = "save the file as UTF-8 text, and a workbook as CSV";
            return Err(TextDecodeError::after(valid_text, message, fix));
        }
        if let DecoderResult::Malformed(invalid_len, following_len) = result {
            let start = read_len.saturating_sub(usize::from(invalid_len + following_len));
            let message = if self.is_utf16() {
                "the file starts as UTF-16, but is not valid UTF-16".into()
            } else {
                format!("the file is not UTF-8 here: {}", invalid_word(&text, &bytes[start..]))
            };
            return Err(TextDecodeError::after(&text, message, SAVE_AS_UTF8_FIX));
        }
        assert_eq!(result, DecoderResult::InputEmpty, "the capacity suffices for any bytes");
        if self.0.encoding() == UTF_16LE
            && let Some(index) = find_appended_utf8(&text, is_last)
        {
            let message = "the file starts as UTF-16, but continues as UTF-8";
            let fix = "write all parts of the file in one encoding; in PowerShell: -Encoding utf8";
            return Err(TextDecodeError::after(&text[..index], message, fix));
        }
        Ok(text)
    }
}

/// Converts a zero-based index to a line or column number.
fn one_based(index: usize) -> u32 {
    u32::try_from(index + 1).unwrap_or(u32::MAX)
}

/// The word that spans the end of `valid_text` and the start of `rest`, as in `gr\xf6\xdfe`.
fn invalid_word(valid_text: &str, rest: &[u8]) -> String {
    /// The most characters that are shown on each side of the first invalid byte.
    const SIDE_LEN_MAX: usize = 30;
    let before = valid_text.chars().rev().take_while(|c| c.is_alphanumeric()).take(SIDE_LEN_MAX);
    let is_in_word = |byte: &&u8| byte.is_ascii_alphanumeric() || !byte.is_ascii();
    let after = rest.iter().take_while(is_in_word).take(SIDE_LEN_MAX);
    let escaped_after = after.flat_map(|byte| byte.escape_ascii()).map(char::from);
    Vec::from_iter(before).into_iter().rev().chain(escaped_after).collect()
}

/// Detects UTF-8 lines that were appended to a little-endian UTF-16 file, as `>>` does in most
/// shells. They are valid UTF-16, so they would be lost silently. Returns a byte offset in `text`
/// that is within those lines.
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

/// A character that resembles an ASCII character, as inserted by chat programs, email and web
/// pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LookAlike {
    /// The column in characters, from 1.
    pub column: u32,
    /// A description of the character, such as "a typographic dash".
    pub name: &'static str,
    /// The replacement that the user probably meant.
    pub replacement: &'static str,
}

/// Finds the first look-alike character in a line of configuration, outside quotes and comments. In
/// that position, the author means the character as syntax, but a parser treats it as part of a
/// word.
#[must_use]
pub fn find_look_alike(line: &str) -> Option<LookAlike> {
    let mut open_quote = None;
    for (index, c) in line.chars().enumerate() {
        let (name, replacement) = match (open_quote, c) {
            (Some(quote), _) => {
                open_quote = Some(quote).filter(|quote| *quote != c);
                continue;
            }
            (None, '"' | '\'') => {
                open_quote = Some(c);
                continue;
            }
            (None, '#') => return None,
            (None, '\u{a0}' | '\u{202f}' | '\u{2007}') => ("a no-break space", "a plain space"),
            (None, '\u{3000}') => ("a wide space", "a plain space"),
            (None, '\u{200b}'..='\u{200f}' | '\u{feff}') => ("an invisible character", "nothing"),
            (None, '\u{201c}'..='\u{201f}') => ("a typographic quote", "\""),
            (None, '\u{2018}'..='\u{201b}') => ("a typographic quote", "'"),
            (None, '\u{2010}'..='\u{2015}' | '\u{2212}') => ("a typographic dash", "-"),
            _ => continue,
        };
        return Some(LookAlike { column: one_based(index), name, replacement });
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn all_supported_encodings_decode_to_the_same_text() {
        let expected = "größe: 😀\r\n";
        let with_bom = format!("\u{feff}{expected}");
        for bytes in [
            expected.as_bytes().to_vec(),
            with_bom.as_bytes().to_vec(),
            encode_utf16(&with_bom, u16::to_le_bytes),
            encode_utf16(&with_bom, u16::to_be_bytes),
            encode_utf16(&format!("\u{feff}{with_bom}"), u16::to_le_bytes),
        ] {
            assert_eq!(to_text(&bytes).unwrap(), expected, "{bytes:?}");
        }
        assert_eq!(to_text(b"").unwrap(), "");
        assert_eq!(to_text(b"\xff\xfe").unwrap(), "");
    }

    #[test]
    fn an_encoding_error_quotes_the_invalid_word() {
        let error = to_text(b"a: 1\nb: \"x\", gr\xf6\xdfe=2\n").unwrap_err();
        assert_eq!((error.line, error.column), (2, 11));
        assert_eq!(error.message, "the file is not UTF-8 here: gr\\xf6\\xdfe");
        assert!(to_text(b"\xff\xfea").is_err(), "half a code unit");
        assert!(to_text(b"\xff\xfe\x00\xd8").is_err(), "half a surrogate pair");
    }

    #[test]
    fn files_that_would_be_misread_are_rejected_with_the_cause() {
        let utf16 = encode_utf16("\u{feff}a\r\n", u16::to_le_bytes);
        for (bytes, line, cause) in [
            (b"PK\x03\x04\x14\0\0\0\x08\xff".to_vec(), 1, "not text"),
            (utf16[2..].to_vec(), 1, "UTF-16 without a byte-order mark"),
            (b"\xff\xfe\0\0a\0\0\0".to_vec(), 1, "UTF-32"),
            ([b"b\n", &utf16[2..]].concat(), 2, "mixes encodings"),
            ([&utf16[..], b"data/\n"].concat(), 2, "continues as UTF-8"),
        ] {
            let error = to_text(&bytes).unwrap_err();
            assert!(error.line == line && error.message.contains(cause), "{bytes:?}: {error:?}");
        }
    }

    #[test]
    fn look_alikes_are_found_only_outside_quotes_and_comments() {
        let column_and_replacement =
            |line| find_look_alike(line).map(|character| (character.column, character.replacement));
        assert_eq!(column_and_replacement("address\u{a0} = 1"), Some((8, "a plain space")));
        assert_eq!(column_and_replacement("a = “x”"), Some((5, "\"")));
        assert_eq!(column_and_replacement("a = \"it’s – x\" # “\u{a0}”"), None);
    }
}
