//! Removes the characters that editors and shells add to the value of a secret.

use yard_common::decode;

/// Invisible characters that are not white space: zero-width space and byte-order mark.
const INVISIBLE_CHARS: [char; 2] = ['\u{200b}', '\u{feff}'];

/// A cleaned value, with notes for the user about likely mistakes and about the changes made. The
/// removal of trailing line endings gets no note. Notes never quote the value.
#[derive(Debug, PartialEq, Eq)]
pub struct CleanedValue {
    /// The bytes to store.
    pub value: Vec<u8>,
    /// The notes.
    pub notes: Vec<&'static str>,
}

/// Cleans a value. Binary data is returned unchanged. Text is converted to UTF-8 without a
/// byte-order mark, and then treated as follows:
///
/// - A single line loses the white space around it.
/// - A single line with control characters loses only its line ending.
/// - Text of several lines keeps its line endings, because SSH keys need the final newline.
#[must_use]
pub fn clean(bytes: Vec<u8>) -> CleanedValue {
    let mut notes = Vec::new();
    let text = match (std::str::from_utf8(&bytes), decode::to_text(&bytes)) {
        (Ok(text), _) => text.to_string(),
        // Random bytes can start like UTF-16, so convert only if the result is ASCII.
        (Err(_), Ok(text)) if text.is_ascii() && !text.is_empty() => {
            notes.push("converted the value from UTF-16 to UTF-8");
            text.into_owned()
        }
        (Err(_), _) => return CleanedValue { value: bytes, notes },
    };
    let mut value = text.strip_prefix('\u{feff}').unwrap_or(&text);
    if value.len() < text.len() {
        notes.push("removed a byte-order mark from the value");
    }
    let trimmed = value.trim_matches(|c: char| c.is_whitespace() || INVISIBLE_CHARS.contains(&c));
    if trimmed.contains('\n') {
        if value.contains("\r\n") {
            notes.push("the value has Windows line endings (CRLF), which OpenSSH rejects in keys");
        }
    } else if !trimmed.contains(|c: char| c.is_control() && c != '\t') {
        if trimmed != value.trim_end_matches(['\r', '\n']) {
            notes.push("removed white space around the value");
        }
        let is_quoted = |quote| trimmed.starts_with(quote) && trimmed.ends_with(quote);
        if trimmed.len() > 1 && ['"', '\''].into_iter().any(is_quoted) {
            notes.push("the value is enclosed in quotes, which jobs receive as part of it");
        }
        value = trimmed;
    } else if let Some(line) = value.strip_suffix('\n').filter(|line| !line.contains('\n')) {
        notes.push("the value contains control characters");
        value = line.strip_suffix('\r').unwrap_or(line);
    }
    CleanedValue { value: value.into(), notes }
}

#[cfg(test)]
mod tests {
    use super::clean;

    #[test]
    fn single_line_value_is_normalized_and_changes_are_noted() {
        let cases: [(&[u8], &str); 8] = [
            (b"tok", ""),
            // Trailing line endings are removed without a note.
            (b"tok\n", ""),
            (b"tok\r\n\r\n", ""),
            (b"\xef\xbb\xbftok\r\n", "byte-order mark"),
            (b"tok \r\n", "white space"),
            (b"\ttok\xc2\xa0", "white space"),
            (b"tok\xe2\x80\x8b\n", "white space"),
            (b"\xff\xfet\0o\0k\0\r\0\n\0", "UTF-16"),
        ];
        for (input, expected_note) in cases {
            let cleaned = clean(input.into());
            assert_eq!(cleaned.value, b"tok", "{input:?}");
            assert_eq!(cleaned.notes.len(), usize::from(!expected_note.is_empty()), "{input:?}");
            assert!(cleaned.notes.concat().contains(expected_note), "{input:?}");
        }
    }

    #[test]
    fn multi_line_quoted_and_binary_values_are_unchanged() {
        let cases: [(&[u8], usize); 5] = [
            (b"a\nb\n", 0),
            (b"a\r\nb\r\n", 1),
            (b"'a'", 1),
            (b"\xff\xfe\x99\x31 ", 0),
            (b" \0 ", 0),
        ];
        for (input, note_count) in cases {
            let cleaned = clean(input.into());
            assert_eq!((&*cleaned.value, cleaned.notes.len()), (input, note_count));
        }
    }
}
