//! Decodes text files as editors, spreadsheets and shells save them: UTF-8 or UTF-16 ("Unicode" on
//! Windows), with or without a byte-order mark.
//!
//! Other encodings are rejected at the first invalid byte, because a wrong guess would silently
//! turn `größe` into another word.
//!
//! The agent's standalone helper includes this file, so it uses only the standard library.

use std::borrow::Cow;

/// The error for bytes that cannot be decoded as text, with the position of the problem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TextDecodeError {
    /// The line number, from 1. 0 refers to the whole file.
    pub line: u32,
    /// The column in characters, from 1. 0 refers to the whole file.
    pub column: u32,
    /// What is wrong.
    pub message: String,
    /// What to do.
    pub fix: &'static str,
}

/// Formats that users mistake for a text file: the leading bytes, the message and the fix.
const NON_TEXT_FORMATS: [(&[u8], &str, &str); 11] = [
    (b"\xd0\xcf\x11\xe0", "this is a workbook (.xls), not a text file", SAVE_AS_CSV_FIX),
    (b"PAR1", "this is a Parquet file, not a text file", "write the table as CSV"),
    (b"\x1f\x8b", "this file is compressed with gzip", "decompress it with gunzip"),
    (b"\x28\xb5\x2f\xfd", "this file is compressed with zstd", "decompress it with unzstd"),
    (b"\xfd7zXZ", "this file is compressed with xz", "decompress it with unxz"),
    (b"BZh91AY", "this file is compressed with bzip2", "decompress it with bunzip2"),
    (b"%PDF", "this is a PDF, not a text file", "save it as text"),
    (b"{\\rtf", "this is rich text (RTF), not plain text", "save it as plain text"),
    (b"<!DOCTYPE html", WEB_PAGE_MESSAGE, WEB_PAGE_FIX),
    (b"<!doctype html", WEB_PAGE_MESSAGE, WEB_PAGE_FIX),
    (b"<html", WEB_PAGE_MESSAGE, WEB_PAGE_FIX),
];
const WEB_PAGE_MESSAGE: &str = "this is a web page, not the file";
const WEB_PAGE_FIX: &str = "download the file itself, for example from its \"raw\" link";
const SAVE_AS_CSV_FIX: &str = "save the sheet as CSV (in Excel: CSV UTF-8)";

/// Decodes a file's bytes, and strips the byte-order mark.
///
/// # Errors
/// If the bytes are a known non-text format, or neither UTF-8 nor UTF-16.
pub fn to_text(bytes: &[u8]) -> Result<Cow<'_, str>, TextDecodeError> {
    let (encoding, content) = Encoding::detect(bytes);
    if encoding == Encoding::Utf8 {
        check_is_text_format(content)?;
    }
    encoding.decode(content)
}

/// The encoding of a text file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Utf8,
    Utf16LittleEndian,
    Utf16BigEndian,
}

impl Encoding {
    /// The encoding of a file that starts with `bytes`, and those bytes without a byte-order mark.
    pub(crate) fn detect(bytes: &[u8]) -> (Encoding, &[u8]) {
        match bytes {
            [0xff, 0xfe, rest @ ..] => (Encoding::Utf16LittleEndian, rest),
            [0xfe, 0xff, rest @ ..] => (Encoding::Utf16BigEndian, rest),
            // UTF-8 text has no zero bytes, so a zero in the first character indicates UTF-16.
            [first, 0, ..] if *first != 0 => (Encoding::Utf16LittleEndian, bytes),
            [0, second, ..] if *second != 0 => (Encoding::Utf16BigEndian, bytes),
            [0xef, 0xbb, 0xbf, rest @ ..] => (Encoding::Utf8, rest),
            _ => (Encoding::Utf8, bytes),
        }
    }

    /// The length of `bytes` without a last character that may be incomplete.
    pub(crate) fn complete_len(self, bytes: &[u8]) -> usize {
        let even_len = bytes.len() / 2 * 2;
        match (self, &bytes[..even_len]) {
            (Encoding::Utf8, _) => {
                let starts_character = |byte: &u8| !(0x80..0xc0).contains(byte);
                bytes
                    .iter()
                    .rposition(starts_character)
                    .filter(|len| *len > 0)
                    .unwrap_or(bytes.len())
            }
            // These bytes mark the first half of a surrogate pair.
            (Encoding::Utf16LittleEndian, [.., 0xd8..=0xdb])
            | (Encoding::Utf16BigEndian, [.., 0xd8..=0xdb, _]) => even_len - 2,
            (Encoding::Utf16LittleEndian | Encoding::Utf16BigEndian, _) => even_len,
        }
    }

    pub(crate) fn decode(self, bytes: &[u8]) -> Result<Cow<'_, str>, TextDecodeError> {
        match self {
            Encoding::Utf8 => decode_utf8(bytes),
            Encoding::Utf16LittleEndian => decode_utf16(bytes, u16::from_le_bytes),
            Encoding::Utf16BigEndian => decode_utf16(bytes, u16::from_be_bytes),
        }
    }
}

/// Fails if a file that starts with `bytes` has a known format that is not plain text.
pub(crate) fn check_is_text_format(bytes: &[u8]) -> Result<(), TextDecodeError> {
    let file_error = |message: &str, fix| {
        Err(TextDecodeError { line: 0, column: 0, message: message.into(), fix })
    };
    if let Some((_, message, fix)) =
        NON_TEXT_FORMATS.iter().find(|(magic, ..)| bytes.starts_with(magic))
    {
        return file_error(message, fix);
    }
    if bytes.starts_with(b"PK\x03\x04") {
        let archive_contains = |part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
        return if archive_contains(b"xl/") || archive_contains(b"opendocument.spreadsheet") {
            file_error("this is a workbook (.xlsx or .ods), not a text file", SAVE_AS_CSV_FIX)
        } else {
            // This may still be a workbook: the entry names are at the end of an archive, and these
            // bytes may be only its beginning.
            file_error(
                "this is a ZIP archive or a workbook, not a text file",
                "unpack it, or save the sheet as CSV",
            )
        };
    }
    Ok(())
}

fn decode_utf8(bytes: &[u8]) -> Result<Cow<'_, str>, TextDecodeError> {
    let error = match std::str::from_utf8(bytes) {
        Ok(text) => return Ok(text.into()),
        Err(error) => error,
    };
    let (valid_prefix, invalid_rest) = bytes.split_at(error.valid_up_to());
    let valid_line_prefix =
        valid_prefix.rsplit(|byte| b"\r\n".contains(byte)).next().unwrap_or(valid_prefix);
    let is_delimiter = |byte: &u8| byte.is_ascii_whitespace() || b",;\"'=:".contains(byte);
    let valid_word_prefix =
        valid_line_prefix.rsplit(is_delimiter).next().unwrap_or(valid_line_prefix);
    let invalid_word_suffix = invalid_rest.split(is_delimiter).next().unwrap_or(invalid_rest);
    let message = format!(
        "the file is not UTF-8 here: {}",
        escape_invalid_bytes(&[valid_word_prefix, invalid_word_suffix].concat())
    );
    Err(TextDecodeError {
        line: one_based(
            with_unix_line_breaks(&String::from_utf8_lossy(valid_prefix)).matches('\n').count(),
        ),
        column: one_based(String::from_utf8_lossy(valid_line_prefix).chars().count()),
        message,
        fix: "save the file as UTF-8",
    })
}

/// Replaces the line breaks of Windows (CRLF) and of classic Mac OS (CR) by LF.
pub(crate) fn with_unix_line_breaks(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
}

/// Converts a zero-based index to a line or column number.
fn one_based(index: usize) -> u32 {
    u32::try_from(index + 1).unwrap_or(u32::MAX)
}

/// Formats a word with its invalid bytes escaped, as in `\xf6`.
fn escape_invalid_bytes(word: &[u8]) -> String {
    /// A longer word is truncated. A word can be a whole line if the line has no delimiters.
    const WORD_BYTES_MAX: usize = 60;
    let mut escaped_word = String::new();
    for chunk in word[..word.len().min(WORD_BYTES_MAX)].utf8_chunks() {
        escaped_word.push_str(chunk.valid());
        chunk.invalid().iter().for_each(|byte| escaped_word.push_str(&format!("\\x{byte:02x}")));
    }
    escaped_word
}

fn decode_utf16(
    bytes: &[u8],
    to_code_unit: fn([u8; 2]) -> u16,
) -> Result<Cow<'_, str>, TextDecodeError> {
    let (pairs, odd_byte) = bytes.as_chunks::<2>();
    let decoded = char::decode_utf16(pairs.iter().map(|pair| to_code_unit(*pair)));
    let text: Result<String, _> = decoded.collect();
    match text {
        Ok(text) if odd_byte.is_empty() => {
            Ok(text.strip_prefix('\u{feff}').unwrap_or(&text).to_string().into())
        }
        _ => Err(TextDecodeError {
            line: 0,
            column: 0,
            message: "the file starts as UTF-16, but is not valid UTF-16".into(),
            fix: "save the file as UTF-8",
        }),
    }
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
            encode_utf16(expected, u16::to_le_bytes),
            encode_utf16(expected, u16::to_be_bytes),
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
    fn non_text_formats_are_named_in_the_error() {
        for (bytes, format_name) in [
            (&b"PK\x03\x04..[Content_Types].xml..xl/workbook.xml"[..], "workbook"),
            (b"PK\x03\x04..mimetypeapplication/vnd.oasis.opendocument.spreadsheet", "workbook"),
            (b"PK\x03\x04..train.py", "ZIP"),
            // A truncated archive.
            (b"PK\x03\x04\x14\0\0\0\x08", "workbook"),
            (b"\xd0\xcf\x11\xe0\xa1", "workbook"),
            (b"\x1f\x8b\x08", "gzip"),
            (b"{\\rtf1\\ansi command: x}", "RTF"),
            (b"<!DOCTYPE html>\n<html>", "web page"),
        ] {
            let error = to_text(bytes).unwrap_err();
            assert!(error.message.contains(format_name), "{}", error.message);
            assert_eq!(error.line, 0);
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
