//! Text of files as editors, spreadsheets and shells save them: UTF-8, or the UTF-16 that Windows
//! calls Unicode, with or without a byte-order mark.
//!
//! Other code pages are refused at the first byte that shows one: a guess would turn `größe` into
//! another word without anybody seeing it.

use std::borrow::Cow;

/// Bytes that are no text, and where that shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoText {
    /// From 1; 0: the file as a whole.
    pub line: u32,
    /// In characters from 1; 0: the file as a whole.
    pub column: u32,
    /// What is wrong.
    pub message: String,
    /// What to do.
    pub fix: &'static str,
}

/// What people take for a text file, by how it begins.
const OTHERS: [(&[u8], &str, &str); 8] = [
    (b"\xd0\xcf\x11\xe0", "this is a workbook (.xls), not a text file", AS_CSV),
    (b"PAR1", "this is a Parquet file, not a text file", "write the table as CSV"),
    (b"\x1f\x8b", "this file is compressed with gzip", "decompress it with gunzip"),
    (b"%PDF", "this is a PDF, not a text file", "save it as text"),
    (b"{\\rtf", "this is rich text (RTF), not plain text", "save it as plain text"),
    (b"<!DOCTYPE html", A_PAGE, NOT_THE_PAGE),
    (b"<!doctype html", A_PAGE, NOT_THE_PAGE),
    (b"<html", A_PAGE, NOT_THE_PAGE),
];
const A_PAGE: &str = "this is a web page, not the file";
const NOT_THE_PAGE: &str = "download the file itself, for example from its \"raw\" link";
const AS_CSV: &str = "save the sheet as CSV (in Excel: CSV UTF-8)";

/// The text, without a byte-order mark.
///
/// # Errors
/// If the bytes are no text, or in a code page that nothing names.
pub fn text(bytes: &[u8]) -> Result<Cow<'_, str>, NoText> {
    match bytes {
        // Without a mark, the zero beside the first letter tells: no text has one.
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [first, 0, ..] if *first != 0 => utf16(bytes, u16::from_le_bytes),
        [0, second, ..] if *second != 0 => utf16(bytes, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest),
        _ => utf8(bytes),
    }
}

fn utf8(bytes: &[u8]) -> Result<Cow<'_, str>, NoText> {
    let whole =
        |message: &str, fix| Err(NoText { line: 0, column: 0, message: message.into(), fix });
    if let Some((_, message, fix)) = OTHERS.iter().find(|(head, ..)| bytes.starts_with(head)) {
        return whole(message, fix);
    }
    if bytes.starts_with(b"PK\x03\x04") {
        let has = |part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
        return if has(b"xl/") || has(b"opendocument.spreadsheet") {
            whole("this is a workbook (.xlsx or .ods), not a text file", AS_CSV)
        } else {
            // Their names are at the end, which may be missing.
            whole(
                "this is a ZIP archive or a workbook, not a text file",
                "unpack it, or save the sheet as CSV",
            )
        };
    }
    let error = match std::str::from_utf8(bytes) {
        Ok(text) => return Ok(text.into()),
        Err(error) => error,
    };
    let (before, after) = bytes.split_at(error.valid_up_to());
    let line = before.rsplit(|byte| *byte == b'\n').next().unwrap_or(before);
    let ends = |byte: &u8| byte.is_ascii_whitespace() || b",;\"'=:".contains(byte);
    let head = line.rsplit(ends).next().unwrap_or(line);
    let tail = after.split(ends).next().unwrap_or(after);
    let message = format!("the file is not UTF-8 here: {}", escaped(&[head, tail].concat()));
    Err(NoText {
        line: number(before.iter().filter(|byte| **byte == b'\n').count()),
        column: number(String::from_utf8_lossy(line).chars().count()),
        message,
        fix: "save the file as UTF-8",
    })
}

/// A count as a number of a line or column.
fn number(count: usize) -> u32 {
    u32::try_from(count + 1).unwrap_or(u32::MAX)
}

/// A word with the bytes that are no text as `\xf6`.
fn escaped(word: &[u8]) -> String {
    /// A line may be long, and is no word then.
    const BYTES_MAX: usize = 60;
    let mut out = String::new();
    for chunk in word[..word.len().min(BYTES_MAX)].utf8_chunks() {
        out.push_str(chunk.valid());
        chunk.invalid().iter().for_each(|byte| out.push_str(&format!("\\x{byte:02x}")));
    }
    out
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<Cow<'_, str>, NoText> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let decoded = char::decode_utf16(pairs.iter().map(|pair| unit(*pair)));
    let text: Result<String, _> = decoded.collect();
    match text {
        Ok(text) if rest.is_empty() => {
            Ok(text.strip_prefix('\u{feff}').unwrap_or(&text).to_string().into())
        }
        _ => Err(NoText {
            line: 0,
            column: 0,
            message: "the file starts as UTF-16, but is not valid UTF-16".into(),
            fix: "save the file as UTF-8",
        }),
    }
}

/// A character that looks like a plain one, as chats, mails and web pages put it there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LookAlike {
    /// In characters from 1.
    pub column: u32,
    /// What it is.
    pub name: &'static str,
    /// What was meant.
    pub plain: &'static str,
}

/// The first look-alike of a line of settings, outside of quotes and remarks: there it is a part of
/// the syntax to its writer, and of a word to the program.
#[must_use]
pub fn look_alike(line: &str) -> Option<LookAlike> {
    let mut quote = None;
    for (at, c) in line.chars().enumerate() {
        let (name, plain) = match (quote, c) {
            (Some(open), _) => {
                quote = Some(open).filter(|open| *open != c);
                continue;
            }
            (None, '"' | '\'') => {
                quote = Some(c);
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
        return Some(LookAlike { column: number(at), name, plain });
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16_of(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn one_text_comes_out_however_it_was_saved() {
        let wanted = "größe: 😀\r\n";
        let marked = format!("\u{feff}{wanted}");
        for bytes in [
            wanted.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            utf16_of(&marked, u16::to_le_bytes),
            utf16_of(&marked, u16::to_be_bytes),
            utf16_of(wanted, u16::to_le_bytes),
            utf16_of(wanted, u16::to_be_bytes),
        ] {
            assert_eq!(text(&bytes).unwrap(), wanted, "{bytes:?}");
        }
        assert_eq!(text(b"").unwrap(), "");
        assert_eq!(text(b"\xff\xfe").unwrap(), "");
    }

    #[test]
    fn another_code_page_is_named_by_its_word() {
        let found = text(b"a: 1\nb: \"x\", gr\xf6\xdfe=2\n").unwrap_err();
        assert_eq!((found.line, found.column), (2, 11));
        assert_eq!(found.message, "the file is not UTF-8 here: gr\\xf6\\xdfe");
        assert!(text(b"\xff\xfea").is_err(), "half a character");
        assert!(text(b"\xff\xfe\x00\xd8").is_err(), "half a pair");
    }

    #[test]
    fn what_is_no_text_is_called_what_it_is() {
        for (bytes, what) in [
            (&b"PK\x03\x04..[Content_Types].xml..xl/workbook.xml"[..], "workbook"),
            (b"PK\x03\x04..mimetypeapplication/vnd.oasis.opendocument.spreadsheet", "workbook"),
            (b"PK\x03\x04..train.py", "ZIP"),
            // Not all of it arrived.
            (b"PK\x03\x04\x14\0\0\0\x08", "workbook"),
            (b"\xd0\xcf\x11\xe0\xa1", "workbook"),
            (b"\x1f\x8b\x08", "gzip"),
            (b"{\\rtf1\\ansi command: x}", "RTF"),
            (b"<!DOCTYPE html>\n<html>", "web page"),
        ] {
            let found = text(bytes).unwrap_err();
            assert!(found.message.contains(what), "{}", found.message);
            assert_eq!(found.line, 0);
        }
    }

    #[test]
    fn what_only_looks_plain_is_found_outside_of_quotes_and_remarks() {
        let found = |line| look_alike(line).map(|found| (found.column, found.plain));
        assert_eq!(found("address\u{a0} = 1"), Some((8, "a plain space")));
        assert_eq!(found("a = “x”"), Some((5, "\"")));
        assert_eq!(found("a = \"it’s – x\" # “\u{a0}”"), None);
    }
}
