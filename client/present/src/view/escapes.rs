//! Strips escape sequences and control characters from a job's logs. A terminal would act on them:
//! move the cursor, change the window title, or send a reply as if the user had typed it. Only
//! text, tabs, newlines and carriage returns remain.

/// The state of the escape sequence parser.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// Outside of any sequence.
    #[default]
    Text,
    /// After an ESC byte.
    Escape,
    /// Inside a control sequence (CSI), before its final byte.
    Control,
    /// Inside a control string (OSC, DCS, SOS, PM or APC), before its terminator.
    Message,
    /// After an ESC byte inside a control string, which may begin the terminator `ESC \`.
    MessageEnd,
    /// After [`C1_LEAD_BYTE`]. The next byte decides whether the character is a C1 control.
    Half,
}

/// A filter that strips escape sequences from one byte stream. A sequence may span chunks.
#[derive(Clone, Debug, Default)]
pub struct Escapes {
    state: State,
}

const ESCAPE: u8 = 0x1b;
const BELL: u8 = 0x07;
const DELETE: u8 = 0x7f;
/// The first byte of U+0080 to U+00BF in UTF-8. That range includes the C1 control characters,
/// U+0080 to U+009F.
const HALF: u8 = 0xc2;

impl Escapes {
    /// Returns the next chunk of the stream without escape sequences and control characters.
    pub fn filter(&mut self, bytes: &[u8]) -> Vec<u8> {
        // Fast path: nearly all logs are plain text, and this scan is many times faster than the
        // parser.
        let is_plain = |byte: &u8| match *byte {
            b'\t' | b'\n' | b'\r' => true,
            0..=0x1f | DELETE | HALF => false,
            _ => true,
        };
        if self.state == State::Text && bytes.iter().all(is_plain) {
            return bytes.to_vec();
        }
        let mut output = Vec::with_capacity(bytes.len());
        for byte in bytes {
            self.state = self.step(*byte, &mut output);
        }
        output
    }

    /// Parses one byte, appends it to `output` if it is text, and returns the next state.
    fn step(&self, byte: u8, output: &mut Vec<u8>) -> State {
        match (self.state, byte) {
            // A newline ends every sequence, so an unterminated one cannot hide the following
            // lines.
            (_, b'\n') => {
                output.push(byte);
                State::Text
            }
            (State::Text, _) => text(byte, output),
            // C1 control characters: CSI (0x9b) starts a control sequence. DCS (0x90), SOS (0x98),
            // OSC, PM and APC (0x9d to 0x9f) start a control string.
            (State::Half, 0x80..=0x9f) => match byte {
                0x9b => State::Control,
                0x90 | 0x98 | 0x9d..=0x9f => State::Message,
                _ => State::Text,
            },
            (State::Half, _) => {
                output.push(HALF);
                text(byte, output)
            }
            (State::Escape | State::MessageEnd, b'[') => State::Control,
            (State::Escape | State::MessageEnd, b']' | b'P' | b'X' | b'^' | b'_') => State::Message,
            (State::Escape | State::MessageEnd, b' '..=b'/' | ESCAPE) => State::Escape,
            (State::Escape | State::MessageEnd, _) => State::Text,
            (State::Control, b'@'..=b'~') => State::Text,
            (State::Control | State::Message, ESCAPE) => match self.state {
                State::Message => State::MessageEnd,
                _ => State::Escape,
            },
            (State::Control, _) => State::Control,
            (State::Message, BELL) => State::Text,
            (State::Message, _) => State::Message,
        }
    }
}

/// Parses one byte outside of any sequence, and returns the next state.
fn text(byte: u8, output: &mut Vec<u8>) -> State {
    match byte {
        ESCAPE => State::Escape,
        HALF => State::Half,
        b'\t' | b'\r' => {
            output.push(byte);
            State::Text
        }
        0..=0x1f | DELETE => State::Text,
        _ => {
            output.push(byte);
            State::Text
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Filters `text` as one chunk, and asserts that filtering byte by byte gives the same result.
    fn filtered(text: &str) -> String {
        let output = Escapes::default().filter(text.as_bytes());
        let mut escapes = Escapes::default();
        let bytewise_output = text.as_bytes().iter().flat_map(|byte| escapes.filter(&[*byte]));
        assert_eq!(bytewise_output.collect::<Vec<u8>>(), output, "{text:?}");
        String::from_utf8(output).unwrap()
    }

    #[test]
    fn text_stays_as_it_is() {
        for text in ["plain\ttext\r\n", "50%\r100%\n", "grüße £5 日本 …\n", "", "[31m]0;x"] {
            assert_eq!(filtered(text), text);
        }
    }

    #[test]
    fn nothing_is_left_that_a_terminal_obeys() {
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
            assert_eq!(filtered(text), expected, "{text:?}");
        }
    }
}
