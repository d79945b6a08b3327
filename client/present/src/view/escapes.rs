//! Strips escape sequences and control characters from a job's logs. A terminal would act on them:
//! move the cursor, change the window title, or send a reply as if the user had typed it. Only
//! text, tabs, newlines and carriage returns remain.

/// The state of the escape sequence parser.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ParserState {
    /// Outside of any sequence.
    #[default]
    Text,
    /// After an ESC byte.
    AfterEscape,
    /// Inside a control sequence (CSI), before its final byte.
    ControlSequence,
    /// Inside a control string (OSC, DCS, SOS, PM or APC), before its terminator.
    ControlString,
    /// After an ESC byte inside a control string, which may begin the terminator `ESC \`.
    ControlStringEscape,
    /// After [`C1_LEAD_BYTE`] inside a control string, which may begin the terminator U+009C.
    ControlStringC1LeadByte,
    /// After [`C1_LEAD_BYTE`]. The next byte decides whether the character is a C1 control.
    AfterC1LeadByte,
}

/// A filter that strips escape sequences from one byte stream. A sequence may span chunks.
#[derive(Clone, Debug, Default)]
pub struct EscapeFilter {
    state: ParserState,
}

const ESCAPE: u8 = 0x1b;
const BELL: u8 = 0x07;
const DELETE: u8 = 0x7f;
/// The first byte of U+0080 to U+00BF in UTF-8. That range includes the C1 control characters,
/// U+0080 to U+009F.
const C1_LEAD_BYTE: u8 = 0xc2;

impl EscapeFilter {
    /// Returns the next chunk of the stream without escape sequences and control characters.
    pub fn filter(&mut self, bytes: &[u8]) -> Vec<u8> {
        // Fast path: nearly all logs are plain text, and this scan is many times faster than the
        // parser.
        if self.state == ParserState::Text && bytes.iter().copied().all(is_plain) {
            return bytes.to_vec();
        }
        let mut output = Vec::with_capacity(bytes.len());
        for byte in bytes {
            self.state = self.parse_byte(*byte, &mut output);
        }
        output
    }

    /// Parses one byte, appends it to `output` if it is text, and returns the next state.
    fn parse_byte(&self, byte: u8, output: &mut Vec<u8>) -> ParserState {
        match (self.state, byte) {
            // A newline ends every sequence, so an unterminated one cannot hide the following
            // lines.
            (_, b'\n') => {
                output.push(byte);
                ParserState::Text
            }
            (ParserState::Text, _) => parse_text_byte(byte, output),
            // C1 control characters: CSI (0x9b) starts a control sequence. DCS (0x90), SOS (0x98),
            // OSC, PM and APC (0x9d to 0x9f) start a control string.
            (ParserState::AfterC1LeadByte, 0x80..=0x9f) => match byte {
                0x9b => ParserState::ControlSequence,
                0x90 | 0x98 | 0x9d..=0x9f => ParserState::ControlString,
                _ => ParserState::Text,
            },
            (ParserState::AfterC1LeadByte, _) => {
                // Write the lead byte only together with its successor. Otherwise it could form a
                // C1 control character with a later byte.
                if is_plain(byte) {
                    output.push(C1_LEAD_BYTE);
                }
                parse_text_byte(byte, output)
            }
            // After ESC, `[` starts a control sequence, and each of `]`, `P`, `X`, `^` and `_`
            // starts a control string. The bytes from space to `/` continue the escape sequence,
            // another ESC restarts it, and any other byte ends it.
            (ParserState::AfterEscape | ParserState::ControlStringEscape, b'[') => {
                ParserState::ControlSequence
            }
            (
                ParserState::AfterEscape | ParserState::ControlStringEscape,
                b']' | b'P' | b'X' | b'^' | b'_',
            ) => ParserState::ControlString,
            (ParserState::AfterEscape | ParserState::ControlStringEscape, b' '..=b'/' | ESCAPE) => {
                ParserState::AfterEscape
            }
            (ParserState::AfterEscape | ParserState::ControlStringEscape, _) => ParserState::Text,
            (ParserState::ControlSequence, b'@'..=b'~') => ParserState::Text,
            (ParserState::ControlSequence, ESCAPE) => ParserState::AfterEscape,
            (ParserState::ControlSequence, _) => ParserState::ControlSequence,
            (ParserState::ControlStringC1LeadByte, 0x9c) => ParserState::Text,
            (ParserState::ControlString | ParserState::ControlStringC1LeadByte, _) => match byte {
                BELL => ParserState::Text,
                ESCAPE => ParserState::ControlStringEscape,
                C1_LEAD_BYTE => ParserState::ControlStringC1LeadByte,
                _ => ParserState::ControlString,
            },
        }
    }
}

/// Whether a byte outside of any sequence is always written unchanged.
fn is_plain(byte: u8) -> bool {
    match byte {
        b'\t' | b'\n' | b'\r' => true,
        0..=0x1f | DELETE | C1_LEAD_BYTE => false,
        _ => true,
    }
}

/// Parses one byte outside of any sequence, and returns the next state.
fn parse_text_byte(byte: u8, output: &mut Vec<u8>) -> ParserState {
    match byte {
        ESCAPE => ParserState::AfterEscape,
        C1_LEAD_BYTE => ParserState::AfterC1LeadByte,
        b'\t' | b'\r' => {
            output.push(byte);
            ParserState::Text
        }
        0..=0x1f | DELETE => ParserState::Text,
        _ => {
            output.push(byte);
            ParserState::Text
        }
    }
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
    fn the_c1_string_terminator_ends_a_control_string() {
        assert_eq!(filter_text("a\u{9d}0;title\u{9c}text\n"), "atext\n");
        // In UTF-8, "£" starts with the terminator's first byte, and "Ü" ends with its second.
        assert_eq!(filter_text("a\x1b]0;£Ü title\u{9c}text"), "atext");
    }
}
