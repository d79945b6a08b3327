//! Strips escape sequences and control characters from a job's logs. A terminal would act on them:
//! move the cursor, change the window title, or send a reply as if the user had typed it. Only
//! text, tabs, newlines and carriage returns remain.
//!
//! The parser is the state table of `anstyle-parse`. `anstream`'s filter is not enough for
//! untrusted bytes: it passes C1 control characters, and an ESC that follows invalid UTF-8.

use anstyle_parse::state::{State, state_change};

/// A filter that strips escape sequences from one byte stream. A sequence may span chunks.
#[derive(Clone, Debug, Default)]
pub struct EscapeFilter {
    state: State,
    /// Whether the previous byte was [`C1_LEAD_BYTE`], which has not been written.
    follows_lead_byte: bool,
}

const ESCAPE: u8 = 0x1b;
/// The first byte of U+0080 to U+00BF in UTF-8. That range includes the C1 control characters,
/// U+0080 to U+009F.
const C1_LEAD_BYTE: u8 = 0xc2;

impl EscapeFilter {
    /// Returns the next chunk of the stream without escape sequences and control characters.
    pub fn filter(&mut self, bytes: &[u8]) -> Vec<u8> {
        // Fast path: nearly all logs are plain text, and this scan is many times faster than the
        // parser.
        let is_idle = self.state == State::Ground && !self.follows_lead_byte;
        if is_idle && bytes.iter().copied().all(is_plain) {
            return bytes.to_vec();
        }
        let mut output = Vec::with_capacity(bytes.len());
        for &byte in bytes {
            let follows_lead_byte = self.follows_lead_byte;
            self.follows_lead_byte = byte == C1_LEAD_BYTE;
            // A newline ends every sequence, so an unterminated one cannot hide the next lines.
            if byte == b'\n' {
                self.state = State::Ground;
            }
            if follows_lead_byte && (0x80..=0x9f).contains(&byte) {
                // A C1 control character is short for an escape sequence (ECMA-48, section 5.3).
                self.advance(ESCAPE);
                self.advance(byte - 0x40);
            } else if self.state == State::Ground && is_plain(byte) {
                // Write the lead byte only together with its successor. Otherwise it could form a
                // C1 control character with a later byte.
                output.extend(follows_lead_byte.then_some(C1_LEAD_BYTE));
                output.push(byte);
            } else if byte.is_ascii() {
                self.advance(byte);
            }
        }
        output
    }

    fn advance(&mut self, byte: u8) {
        match state_change(self.state, byte) {
            (State::Anywhere, _) => {}
            (state, _) => self.state = state,
        }
    }
}

/// Whether a byte outside of any sequence is always written unchanged.
fn is_plain(byte: u8) -> bool {
    matches!(byte, b'\t' | b'\n' | b'\r') || !byte.is_ascii_control() && byte != C1_LEAD_BYTE
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Filters `text` as one chunk, and asserts that filtering byte by byte gives the same result.
    fn filter_text(text: &str) -> String {
        let output = EscapeFilter::default().filter(text.as_bytes());
        let mut bytewise_filter = EscapeFilter::default();
        let bytewise_output =
            text.as_bytes().iter().flat_map(|byte| bytewise_filter.filter(&[*byte]));
        assert_eq!(bytewise_output.collect::<Vec<u8>>(), output, "{text:?}");
        String::from_utf8(output).unwrap()
    }

    #[test]
    fn plain_text_is_unchanged() {
        for text in ["plain\ttext\r\n", "50%\r100%\n", "grüße £5 日本 …\n", "", "[31m]0;x"] {
            assert_eq!(filter_text(text), text);
        }
    }

    #[test]
    fn escape_sequences_and_control_characters_are_stripped() {
        for (text, expected) in [
            ("\x1b[31mred\x1b[0m\n", "red\n"),
            ("\x1b[2J\x1b[1;1Hgone", "gone"),
            ("\x1b]0;title\x07text", "text"),
            ("\x1b]8;;http://a\x1b\\link\x1b]8;;\x1b\\", "link"),
            ("\x1bP+q544e\x1b\\x\x1b(By", "xy"),
            ("a\u{9b}2Jb\u{9d}0;t\x07c\u{85}d", "abcd"),
            ("\x07\x08\x00\x7f\x0bx", "x"),
            ("\x1bc\x1b7x", "x"),
            // An unterminated sequence ends at the newline.
            ("\x1b]0;open\nnext \x1b[12\nlast", "\nnext \nlast"),
        ] {
            assert_eq!(filter_text(text), expected, "{text:?}");
        }
    }

    #[test]
    fn stripping_does_not_join_two_bytes_into_a_control_character() {
        let separators: [&[u8]; 4] = [b"\x00", b"\x7f", b"\x1b[0m", b"\xc2\x85"];
        for separator in separators {
            let mut filter = EscapeFilter::default();
            let mut output = filter.filter(b"a\xc2");
            output.extend(filter.filter(separator));
            output.extend(filter.filter(b"\x9b2J"));
            let text = String::from_utf8_lossy(&output);
            assert!(!text.contains(char::is_control), "{separator:?}: {text:?}");
        }
    }

    #[test]
    fn a_sequence_after_invalid_utf8_is_stripped() {
        assert_eq!(EscapeFilter::default().filter(b"\xe2\x1b[2Ja\xc2\x1b[2Jb"), b"\xe2ab");
    }

    #[test]
    fn the_c1_string_terminator_ends_a_control_string() {
        assert_eq!(filter_text("a\u{9d}0;title\u{9c}text\n"), "atext\n");
        // In UTF-8, "£" starts with the terminator's first byte, and "Ü" ends with its second.
        assert_eq!(filter_text("a\x1b]0;£Ü title\u{9c}text"), "atext");
    }
}
