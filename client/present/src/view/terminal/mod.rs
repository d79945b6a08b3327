//! A terminal emulator for one stream of a log. `anstyle-parse` parses the escape sequences,
//! `screen` applies them, and `style` decodes colors.
//!
//! Two differences from a real terminal keep output visible: a newline ends an unterminated escape
//! sequence, and clearing the screen moves the screen's rows to the scrollback.

mod row;
mod screen;
mod style;
#[cfg(test)]
mod tests;

pub use row::{Span, StyledLine};
pub use style::Style;

use anstyle_parse::{Params, Parser, Perform};
use row::char_width;
use screen::{COLUMNS_MAX, Erase, Screen};

/// The parser buffers an operating system command (OSC) sequence, which can hold a whole image. So
/// the parser receives only this many bytes of any sequence, and after them only the control
/// characters that can end the sequence.
const SEQUENCE_BYTES_MAX: u64 = 1 << 10;
/// A UTF-8 character has at most this many bytes after its first one.
const CONTINUATION_BYTES_MAX: usize = 3;

/// Turns the bytes of a stream into lines.
#[expect(missing_debug_implementations, reason = "a screen has too many cells to print")]
pub struct Terminal {
    parser: Parser,
    screen: Screen,
    /// Whether the terminal starts in the middle of the stream and has not been fed yet. Its first
    /// bytes may then be the end of a character, and are skipped if so.
    may_start_inside_char: bool,
    /// The offset in the stream of the next character.
    offset: u64,
    /// The bytes of a character whose remaining bytes have not arrived yet.
    partial_char: Vec<u8>,
    /// The offset of the escape sequence that the parser is in.
    sequence_offset: Option<u64>,
}

impl Terminal {
    /// A terminal for the bytes from `offset` on.
    pub fn new(offset: u64) -> Terminal {
        Terminal {
            parser: Parser::default(),
            screen: Screen::new(offset),
            may_start_inside_char: offset > 0,
            offset,
            partial_char: Vec::new(),
            sequence_offset: None,
        }
    }

    /// Interprets the next bytes. The lines that they change are stamped with `write_order`, which
    /// orders the lines of several streams by their last change. It must be positive.
    pub fn feed(&mut self, mut data: &[u8], write_order: u64) {
        if std::mem::take(&mut self.may_start_inside_char) {
            let first_bytes = data.iter().take(CONTINUATION_BYTES_MAX);
            let len = first_bytes.take_while(|byte| is_continuation_byte(byte)).count();
            data = &data[len..];
            self.offset += len as u64;
            self.screen = Screen::new(self.offset);
        }
        self.screen.write_order = write_order;
        let mut bytes = std::mem::take(&mut self.partial_char);
        bytes.extend_from_slice(data);
        let end_offset = self.offset + bytes.len() as u64;
        // Decode UTF-8 here, since the parser would drop the byte that follows invalid UTF-8.
        for chunk in bytes.utf8_chunks() {
            self.advance_text(chunk.valid());
            let invalid = chunk.invalid();
            let is_partial_char = self.offset + invalid.len() as u64 == end_offset
                && str::from_utf8(invalid).is_err_and(|error| error.error_len().is_none());
            if is_partial_char {
                self.partial_char = invalid.to_vec();
            } else if !invalid.is_empty() {
                self.advance(char::REPLACEMENT_CHARACTER, invalid.len());
            }
        }
    }

    /// Handles the end of a stream that can no longer grow. A partial character at that end is
    /// shown as the replacement character.
    pub fn close(&mut self) {
        let len = std::mem::take(&mut self.partial_char).len();
        if len > 0 {
            self.advance(char::REPLACEMENT_CHARACTER, len);
        }
    }

    /// Moves all rows to the scrollback, so that later bytes cannot change them.
    pub fn flush(&mut self) {
        self.screen.offset = self.offset;
        self.screen.clear();
    }

    /// Removes and returns the lines that have left the screen.
    pub fn take_scrollback(&mut self) -> Vec<StyledLine> {
        std::mem::take(&mut self.screen.scrollback)
    }

    /// The number of rows on the screen above its last row.
    pub fn row_count_without_last(&self) -> usize {
        self.screen.row_count() - 1
    }

    /// The number of character cells that the screen holds in memory.
    pub fn cell_count(&self) -> usize {
        self.screen.cell_count()
    }

    /// The offset from which another terminal can continue. It is never inside a character or an
    /// escape sequence.
    pub fn resume_offset(&self) -> u64 {
        self.sequence_offset.unwrap_or(self.offset)
    }

    /// Interprets valid UTF-8. A progress bar writes megabytes of *frames*, each of which ends with
    /// a carriage return. To save time, a frame is skipped if the next one overwrites all of it.
    fn advance_text(&mut self, text: &str) {
        let mut frames = text.split_inclusive('\r').map(|frame| (frame, plain_width(frame)));
        let mut next = frames.next();
        while let Some((frame, width)) = next {
            next = frames.next();
            let next_width = next.and_then(|(_, width)| width);
            let is_overwritten = width.is_some() && width <= next_width;
            if is_overwritten && self.sequence_offset.is_none() && self.screen.is_in_first_column()
            {
                self.offset += frame.len() as u64;
            } else {
                self.advance_frame(frame);
            }
        }
    }

    /// Interprets one frame. Most of a log is printable ASCII, so consecutive characters of that
    /// kind are printed in one step.
    fn advance_frame(&mut self, mut text: &str) {
        while let Some(character) = text.chars().next() {
            let run_len = self.ascii_run_len(text);
            if run_len > 0 {
                self.screen.print_ascii(&text[..run_len]);
                self.offset += run_len as u64;
                text = &text[run_len..];
            } else {
                self.advance(character, character.len_utf8());
                text = &text[character.len_utf8()..];
            }
        }
    }

    /// How many printable ASCII characters at the start of `text` fit in the cursor's row. Returns
    /// 0 inside an escape sequence.
    fn ascii_run_len(&self, text: &str) -> usize {
        if self.sequence_offset.is_some() {
            return 0;
        }
        let fitting_bytes = text.bytes().take(self.screen.remaining_columns());
        fitting_bytes.take_while(|byte| (b' '..=b'~').contains(byte)).count()
    }

    /// Interprets one character, which takes `len` bytes in the stream.
    fn advance(&mut self, character: char, len: usize) {
        let char_offset = self.offset;
        self.offset += len as u64;
        let is_control = character.is_control();
        if self.sequence_offset.is_none() && !is_control {
            self.screen.offset = char_offset;
            return self.screen.print(character);
        }
        if character == '\x1b' {
            self.sequence_offset = Some(char_offset);
        } else if character == '\n' && self.sequence_offset.take().is_some() {
            self.parser = Parser::default();
        }
        let is_overlong =
            self.sequence_offset.is_some_and(|offset| char_offset - offset > SEQUENCE_BYTES_MAX);
        if character.is_ascii() && (is_control || !is_overlong) {
            self.screen.offset = self.offset;
            let mut controls =
                Controls { screen: &mut self.screen, sequence_offset: &mut self.sequence_offset };
            self.parser.advance(&mut controls, character as u8);
        }
    }
}

/// The number of columns that a frame fills. `None` unless the frame fits in a row, ends with a
/// carriage return, and has no other control character.
fn plain_width(frame: &str) -> Option<usize> {
    let add =
        |width, character: char| (!character.is_control()).then(|| width + char_width(character));
    frame.strip_suffix('\r')?.chars().try_fold(0, add).filter(|width| *width <= COLUMNS_MAX)
}

/// Applies the parser's results to the screen, and records the end of each escape sequence.
struct Controls<'a> {
    screen: &'a mut Screen,
    sequence_offset: &'a mut Option<u64>,
}

impl Perform for Controls<'_> {
    /// Called only after a malformed sequence, whose end the parser does not report.
    fn print(&mut self, character: char) {
        *self.sequence_offset = None;
        if !character.is_control() {
            self.screen.print(character);
        }
    }

    fn execute(&mut self, byte: u8) {
        match byte {
            // A newline also moves the cursor to the first column, as it does in a real terminal,
            // whose driver adds a carriage return.
            b'\n' => self.screen.new_line(),
            b'\r' => self.screen.move_to_column(0),
            b'\t' => self.screen.tab(),
            b'\x08' => self.screen.move_left(1),
            b'\x0b' | b'\x0c' => self.screen.line_feed(),
            _ => {}
        }
    }

    fn osc_dispatch(&mut self, _params: &[&[u8]], is_bell_terminated: bool) {
        // The other terminator, `ESC \`, is an escape sequence itself, and ends in `esc_dispatch`.
        if is_bell_terminated {
            *self.sequence_offset = None;
        }
    }

    fn esc_dispatch(&mut self, intermediates: &[u8], _has_too_many_fields: bool, action: u8) {
        *self.sequence_offset = None;
        match (intermediates, action) {
            ([], b'7') => self.screen.save_cursor(),
            ([], b'8') => self.screen.restore_cursor(),
            ([], b'D') => self.screen.line_feed(),
            ([], b'E') => self.screen.new_line(),
            ([], b'M') => self.screen.move_up(1),
            ([], b'c') => {
                self.screen.style = Style::PLAIN;
                self.screen.clear();
            }
            _ => {}
        }
    }

    /// The actions are those of ECMA-48, section 8.3.
    fn csi_dispatch(
        &mut self,
        params: &Params,
        intermediates: &[u8],
        has_too_many_fields: bool,
        action: u8,
    ) {
        *self.sequence_offset = None;
        if has_too_many_fields || !intermediates.is_empty() {
            return;
        }
        let screen = &mut *self.screen;
        let param = |index| params.iter().nth(index).map_or(0, |values| usize::from(values[0]));
        let count = param(0).max(1);
        let erase = match param(0) {
            0 => Some(Erase::ToEnd),
            1 => Some(Erase::ToStart),
            2 => Some(Erase::All),
            _ => None,
        };
        match (action, erase) {
            (b'A' | b'F', _) => screen.move_up(count),
            (b'B' | b'E', _) => screen.move_down(count),
            (b'C', _) => screen.move_right(count),
            (b'D', _) => screen.move_left(count),
            (b'G', _) => screen.move_to_column(count - 1),
            (b'H' | b'f', _) => screen.move_to(count - 1, param(1).max(1) - 1),
            (b'J', Some(erase)) => screen.erase_in_display(erase),
            (b'K', Some(erase)) => screen.erase_in_line(erase),
            (b'X', _) => screen.erase_chars(count),
            (b'm', _) => screen.style.apply(params),
            (b's', _) => screen.save_cursor(),
            (b'u', _) => screen.restore_cursor(),
            _ => {}
        }
        if matches!(action, b'E' | b'F') {
            screen.move_to_column(0);
        }
    }
}

/// The lines that a terminal shows for `bytes`, which start at `offset` in their stream.
pub fn lines_of(bytes: &[u8], offset: u64) -> Vec<StyledLine> {
    let mut terminal = Terminal::new(offset);
    let write_order = 1;
    terminal.feed(bytes, write_order);
    terminal.flush();
    terminal.take_scrollback()
}

/// The lines in which a message quotes a log: without control characters, and with each progress
/// bar in its last state.
pub fn quoted_lines(log: &[u8]) -> Vec<String> {
    lines_of(log, /* offset */ 0).into_iter().map(|line| line.text).collect()
}

/// Whether a byte of UTF-8 is inside a character, after its first byte.
pub fn is_continuation_byte(byte: &u8) -> bool {
    matches!(byte, 0x80..=0xbf)
}
