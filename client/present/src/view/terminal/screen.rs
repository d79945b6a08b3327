//! The rows that escape sequences can still change, and the cursor.
//!
//! **Invariant.** The screen has 1 to [`ROWS_MAX`] rows, and the cursor is in one of them.

use super::Style;
use super::row::{Row, StyledLine, char_width};
use std::collections::VecDeque;

pub(super) const ROWS_MAX: usize = 100;
/// The width at which a line wraps.
pub(super) const COLUMNS_MAX: usize = 4_096;
/// A cursor movement stops at this column, unless the row's text is longer. Otherwise a few bytes
/// could fill a whole row.
const BLANK_COLUMNS_MAX: usize = 512;
const TAB_COLUMNS: usize = 8;
/// The [`Screen::write_order`] of a *placeholder*: a row that precedes the first byte that was
/// read, and whose text is therefore unknown.
const PLACEHOLDER_WRITE_ORDER: u64 = 0;

/// The part of a row or a screen to erase, relative to the cursor.
#[derive(Clone, Copy)]
pub(super) enum Erase {
    ToEnd,
    ToStart,
    All,
}

#[derive(Clone, Copy, Default)]
struct Cursor {
    row: usize,
    column: usize,
}

pub(super) struct Screen {
    /// The style of the next character.
    pub(super) style: Style,
    /// The current offset in the log stream. A new row records it as the offset at which it begins.
    pub(super) offset: u64,
    /// A sequence number that a row records when it is created or printed to. It orders the lines
    /// of several log streams by their last change. The caller sets it for each piece of input.
    pub(super) write_order: u64,
    /// The lines that have left the screen, oldest first.
    pub(super) scrollback: Vec<StyledLine>,
    rows: VecDeque<Row>,
    cursor: Cursor,
    saved_cursor: Cursor,
    /// Whether nothing was printed since a jump to the top left corner.
    is_at_home: bool,
}

impl Screen {
    pub(super) fn new(offset: u64) -> Screen {
        let write_order = 1;
        Screen {
            style: Style::PLAIN,
            offset,
            write_order,
            scrollback: Vec::new(),
            rows: VecDeque::from([Row::new(offset, write_order)]),
            cursor: Cursor::default(),
            saved_cursor: Cursor::default(),
            is_at_home: false,
        }
    }

    pub(super) fn row_count(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn cell_count(&self) -> usize {
        self.rows.iter().map(Row::len).sum()
    }

    pub(super) fn is_in_first_column(&self) -> bool {
        self.cursor.column == 0
    }

    /// The number of columns from the cursor to the end of its row.
    pub(super) fn remaining_columns(&self) -> usize {
        COLUMNS_MAX.saturating_sub(self.cursor.column)
    }

    /// Prints printable ASCII characters, which must fit in [`Screen::remaining_columns`].
    pub(super) fn print_ascii(&mut self, text: &str) {
        let row = &mut self.rows[self.cursor.row];
        row.put_ascii(self.cursor.column, text, self.style);
        row.write_order = self.write_order;
        self.cursor.column += text.len();
        self.is_at_home = false;
    }

    pub(super) fn print(&mut self, character: char) {
        let width = char_width(character);
        if self.cursor.column + width > COLUMNS_MAX {
            self.new_line();
        }
        let Cursor { row, column } = self.cursor;
        let row = &mut self.rows[row];
        row.put(column..column + width, character, self.style);
        row.write_order = self.write_order;
        self.cursor.column += width;
        self.is_at_home = false;
    }

    pub(super) fn new_line(&mut self) {
        self.cursor.column = 0;
        self.line_feed();
    }

    pub(super) fn line_feed(&mut self) {
        if self.cursor.row + 1 == ROWS_MAX {
            self.scroll_out(1);
            self.cursor.row -= 1;
        }
        self.move_down(1);
    }

    pub(super) fn tab(&mut self) {
        let tab_stop = (self.cursor.column + 1).next_multiple_of(TAB_COLUMNS);
        self.cursor.column = tab_stop.min(COLUMNS_MAX);
    }

    pub(super) fn move_up(&mut self, count: usize) {
        // If reading began in the middle of the stream, the real screen has rows above the first.
        let first_offset = self.rows[0].offset;
        while self.cursor.row < count && first_offset > 0 && self.rows.len() < ROWS_MAX {
            self.rows.push_front(Row::new(first_offset, PLACEHOLDER_WRITE_ORDER));
            self.cursor.row += 1;
            self.saved_cursor.row += 1;
        }
        self.cursor.row = self.cursor.row.saturating_sub(count);
    }

    pub(super) fn move_down(&mut self, count: usize) {
        self.move_to_row(self.cursor.row + count);
    }

    pub(super) fn move_left(&mut self, count: usize) {
        self.cursor.column = self.cursor.column.saturating_sub(count);
    }

    pub(super) fn move_right(&mut self, count: usize) {
        self.move_to_column(self.cursor.column + count);
    }

    pub(super) fn move_to_column(&mut self, column: usize) {
        let column_max = self.rows[self.cursor.row].len().max(BLANK_COLUMNS_MAX);
        self.cursor.column = column.min(column_max);
    }

    pub(super) fn move_to(&mut self, row: usize, column: usize) {
        self.move_to_row(row);
        self.move_to_column(column);
        self.is_at_home = row == 0 && column == 0;
    }

    pub(super) fn save_cursor(&mut self) {
        self.saved_cursor = self.cursor;
    }

    pub(super) fn restore_cursor(&mut self) {
        self.move_to_row(self.saved_cursor.row);
        self.move_to_column(self.saved_cursor.column);
    }

    pub(super) fn erase_chars(&mut self, count: usize) {
        let Cursor { row, column } = self.cursor;
        self.rows[row].erase(column..column + count);
    }

    pub(super) fn erase_in_line(&mut self, erase: Erase) {
        let Cursor { row, column } = self.cursor;
        self.rows[row].erase(match erase {
            Erase::ToEnd => column..COLUMNS_MAX,
            Erase::ToStart => 0..column + 1,
            Erase::All => 0..COLUMNS_MAX,
        });
    }

    pub(super) fn erase_in_display(&mut self, erase: Erase) {
        match erase {
            Erase::All => return self.clear(),
            // Some versions of the command `clear` move to the top left corner, and erase from
            // there.
            Erase::ToEnd if self.is_at_home => return self.clear(),
            Erase::ToEnd => self.rows.truncate(self.cursor.row + 1),
            Erase::ToStart => {
                self.rows.range_mut(..self.cursor.row).for_each(|row| row.erase(0..COLUMNS_MAX));
            }
        }
        self.erase_in_line(erase);
    }

    /// Moves the rows to the scrollback, except for blank ones from the cursor down.
    pub(super) fn clear(&mut self) {
        let last_with_text = self.rows.iter().rposition(|row| !row.is_blank());
        self.scroll_out(last_with_text.map_or(0, |last| last + 1).max(self.cursor.row));
        self.rows = VecDeque::from([Row::new(self.offset, self.write_order)]);
        self.cursor = Cursor::default();
    }

    fn move_to_row(&mut self, row: usize) {
        self.cursor.row = row.min(ROWS_MAX - 1);
        while self.rows.len() <= self.cursor.row {
            self.rows.push_back(Row::new(self.offset, self.write_order));
        }
    }

    /// Moves the top `count` rows to the scrollback, and drops the placeholders among them.
    fn scroll_out(&mut self, count: usize) {
        let known_rows =
            self.rows.drain(..count).filter(|row| row.write_order != PLACEHOLDER_WRITE_ORDER);
        self.scrollback.extend(known_rows.map(Row::into_line));
    }
}
