//! One row of a screen, and the line that it becomes when it leaves the screen.

use super::Style;
use std::ops::Range;

/// A line has at most this many styled spans. The rest of the line is plain.
const SPANS_MAX: usize = 256;
/// Fills the second column of a wide character.
const WIDE_CHAR_FILLER: char = '\0';

/// A line as a terminal shows it.
#[derive(Debug, Default)]
pub struct StyledLine {
    /// The offset in the stream at which the line began.
    pub offset: u64,
    /// Orders the lines of several streams by their last change.
    pub write_order: u64,
    /// The visible characters.
    pub text: String,
    /// The parts of `text` that have a style, in order.
    pub spans: Vec<Span>,
}

/// A part of a line with one style.
#[derive(Debug)]
pub struct Span {
    /// Its position in the text of the line.
    pub bytes: Range<usize>,
    /// Its colors and effects.
    pub style: Style,
}

pub(super) struct Row {
    /// The offset in the stream at which the row began.
    pub(super) offset: u64,
    /// As in [`StyledLine`]. It is 0 for a placeholder: a row that was written before the first
    /// byte that was read, and whose text is therefore unknown.
    pub(super) write_order: u64,
    cells: Vec<Cell>,
}

#[derive(Clone, Copy, PartialEq)]
struct Cell {
    character: char,
    style: Style,
}

impl Cell {
    const BLANK: Cell = Cell { character: ' ', style: Style::PLAIN };
}

impl Row {
    pub(super) fn new(offset: u64, write_order: u64) -> Row {
        Row { offset, write_order, cells: Vec::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.cells.len()
    }

    pub(super) fn is_blank(&self) -> bool {
        self.cells.iter().all(|cell| *cell == Cell::BLANK)
    }

    /// Writes a character that fills `columns`.
    pub(super) fn put(&mut self, columns: Range<usize>, character: char, style: Style) {
        let cells = self.cells_to_overwrite(columns);
        cells.fill(Cell { character: WIDE_CHAR_FILLER, style });
        cells[0] = Cell { character, style };
    }

    /// Writes printable ASCII characters, one per column.
    pub(super) fn put_ascii(&mut self, first_column: usize, text: &str, style: Style) {
        let cells = self.cells_to_overwrite(first_column..first_column + text.len());
        for (cell, byte) in cells.iter_mut().zip(text.bytes()) {
            *cell = Cell { character: char::from(byte), style };
        }
    }

    pub(super) fn erase(&mut self, columns: Range<usize>) {
        self.erase_wide_char_across(columns.start);
        self.erase_wide_char_across(columns.end);
        if columns.end >= self.cells.len() {
            self.cells.truncate(columns.start);
        } else {
            self.cells[columns].fill(Cell::BLANK);
        }
    }

    pub(super) fn into_line(self) -> StyledLine {
        let Row { offset, write_order, cells } = self;
        let len = cells.iter().rposition(|cell| *cell != Cell::BLANK).map_or(0, |last| last + 1);
        let mut line = StyledLine { offset, write_order, ..Default::default() };
        for run in cells[..len].chunk_by(|left, right| left.style == right.style) {
            let start = line.text.len();
            let characters = run.iter().map(|cell| cell.character);
            line.text.extend(characters.filter(|character| *character != WIDE_CHAR_FILLER));
            if run[0].style != Style::PLAIN && line.spans.len() < SPANS_MAX {
                line.spans.push(Span { bytes: start..line.text.len(), style: run[0].style });
            }
        }
        line
    }

    /// Returns the cells of `columns`. First extends the row if it is too short, and erases any
    /// wide character that is only partly within `columns`.
    fn cells_to_overwrite(&mut self, columns: Range<usize>) -> &mut [Cell] {
        if self.cells.len() < columns.end {
            self.cells.resize(columns.end, Cell::BLANK);
        }
        self.erase_wide_char_across(columns.start);
        self.erase_wide_char_across(columns.end);
        &mut self.cells[columns]
    }

    /// Erases the wide character whose second half is at `column`, if there is one.
    fn erase_wide_char_across(&mut self, column: usize) {
        if column < self.cells.len() && self.cells[column].character == WIDE_CHAR_FILLER {
            self.cells[column - 1..=column].fill(Cell::BLANK);
        }
    }
}

/// The number of columns that a character fills: 2 in the main blocks of East Asian scripts and
/// emoji (Unicode Standard Annex 11), and otherwise 1, even for a combining mark.
pub(super) fn char_width(character: char) -> usize {
    match u32::from(character) {
        ..0x1100 => 1,
        0x1100..=0x115f
        | 0x2e80..=0xa4cf
        | 0xac00..=0xd7a3
        | 0xf900..=0xfaff
        | 0xfe30..=0xfe6f
        | 0xff00..=0xff60
        | 0xffe0..=0xffe6
        | 0x1_f300..=0x1_faff
        | 0x2_0000..=0x3_fffd => 2,
        _ => 1,
    }
}
