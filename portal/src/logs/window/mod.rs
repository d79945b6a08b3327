//! Collects the lines of one *window*, the part of a log that a page shows. The bytes of each
//! stream pass through a terminal emulator, which turns them into lines.
//!
//! A *segment* is a line or one state of a progress bar, with its line break.

#[cfg(test)]
mod tests;

use super::{Position, SEGMENT_BYTES_MAX, Source, gap_message, segment_len};
use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use yard_client::LogItem;
use yard_present::view::terminal::{StyledLine, Terminal};
use yard_proto::v1;

const LINES_MAX: usize = 500;
const TEXT_BYTES_MAX: usize = 256 << 10;
/// The number of lines that [`Fill::Around`] keeps before its offset.
const CONTEXT_LINES_MAX: usize = 40;

/// The lines of a log that one page shows.
#[derive(Default)]
pub(crate) struct Window {
    pub(crate) lines: Vec<Line>,
    /// Whether earlier lines were read but did not fit. Only [`Fill::Until`] sets this.
    pub(crate) has_dropped_lines: bool,
    /// Where the window starts, in each stream that has earlier bytes.
    pub(crate) starts: Vec<Position>,
    /// Where the window ends, in each stream.
    pub(crate) ends: Vec<Position>,
    /// Whether the log may continue after `ends`.
    pub(crate) has_more: bool,
}

pub(crate) struct Line {
    pub(crate) source: Source,
    pub(crate) content: StyledLine,
    /// Whether this is a message about missing bytes, instead of a line of the log.
    pub(crate) is_gap: bool,
}

/// Selects the lines that a window keeps, out of all that are read.
pub(super) enum Fill {
    /// The first lines. The positions are where reading starts.
    From(Vec<Position>),
    /// The last lines. The map has the offset at which each stream's lines end.
    Until(BTreeMap<Source, u64>),
    /// A few lines before the segment at this offset, that segment as a line of its own, and the
    /// following lines. That segment is thus shown even if a progress bar later overwrote it.
    Around(u64),
}

pub(super) struct WindowBuilder {
    fill: Fill,
    streams: BTreeMap<Source, StreamLines>,
    /// The number of items so far, which serves as the write order of their lines.
    item_count: u64,
    is_full: bool,
    has_more: bool,
}

/// The lines of one stream.
struct StreamLines {
    source: Source,
    terminal: Terminal,
    /// The offset at which reading began.
    start_offset: u64,
    /// The offset of the next byte that is expected.
    offset: u64,
    /// Whether reading began at an arbitrary offset, so that the first segment is incomplete.
    skips_first_segment: bool,
    /// The lines that have left the terminal.
    lines: VecDeque<Line>,
    /// The total size of the text in `lines`.
    text_bytes: usize,
}

impl Window {
    /// Whether any stream has lines before the window.
    pub(crate) fn has_earlier_lines(&self) -> bool {
        !self.starts.is_empty()
    }
}

impl WindowBuilder {
    pub(super) fn new(fill: Fill) -> WindowBuilder {
        let starts = if let Fill::From(starts) = &fill { starts.as_slice() } else { &[] };
        let streams = starts.iter().map(|start| (start.source, StreamLines::new(*start))).collect();
        WindowBuilder { fill, streams, item_count: 0, is_full: false, has_more: false }
    }

    /// Adds the next item. Breaks if later items cannot change the window.
    pub(super) fn add(&mut self, item: LogItem) -> ControlFlow<()> {
        self.item_count += 1;
        match item {
            LogItem::Head(_) => {}
            LogItem::Chunk(chunk) => {
                let source = Source { rank: chunk.rank, stream: chunk.stream() };
                self.add_bytes(source.at(chunk.offset), &chunk.data);
            }
            LogItem::Gap(gap) => self.add_gap(&gap),
            LogItem::End(end) => {
                let stream = self.streams.get_mut(&Source { rank: end.rank, stream: end.stream() });
                if let Some(stream) = stream.filter(|stream| stream.offset == end.offset)
                    && end.complete
                {
                    stream.terminal.close();
                }
            }
        }
        let has_reached_all_ends = match &self.fill {
            Fill::Until(ends) => ends.iter().all(|(source, end)| {
                self.streams.get(source).map_or(0, |stream| stream.offset) >= *end
            }),
            Fill::From(_) | Fill::Around(_) => true,
        };
        if self.has_more && has_reached_all_ends {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }

    pub(super) fn finish(self) -> Window {
        let mut window = Window { has_more: self.has_more, ..Window::default() };
        let mut read_starts = Vec::new();
        for (source, mut stream) in self.streams {
            read_starts.push(source.at(stream.start_offset));
            window.ends.push(source.at(stream.terminal.resume_offset()));
            stream.flush();
            // Rewriting a line raises its `write_order`. Raise that of the lines below it too, so
            // that sorting keeps the order within the stream.
            let mut write_order = 0;
            for mut line in stream.lines {
                write_order = line.content.write_order.max(write_order);
                line.content.write_order = write_order;
                window.lines.push(line);
            }
        }
        window.lines.sort_by_key(|line| line.content.write_order);
        if matches!(self.fill, Fill::Until(_)) {
            let mut text_bytes = 0;
            let fitting_lines = window.lines.iter().rev().take(LINES_MAX).take_while(|line| {
                text_bytes += line.content.text.len();
                text_bytes <= TEXT_BYTES_MAX
            });
            let excess_count = window.lines.len() - fitting_lines.count();
            window.lines.drain(..excess_count);
            window.has_dropped_lines = excess_count > 0;
        }
        // A stream without a line in the window needs a default start. That is the stream's end if
        // lines were dropped to fit the window. Otherwise the stream has erased all of its lines,
        // and the default is where reading began.
        let default_starts = if window.has_dropped_lines { &window.ends } else { &read_starts };
        let start_of = |default: &Position| {
            let first_line = window.lines.iter().find(|line| line.source == default.source);
            first_line.map_or(*default, Line::position)
        };
        window.starts =
            default_starts.iter().map(start_of).filter(|start| start.offset > 0).collect();
        window
    }

    fn add_bytes(&mut self, Position { source, mut offset }: Position, mut data: &[u8]) {
        let anchor = if let Fill::Around(anchor) = self.fill { Some(anchor) } else { None };
        let end = self.end_offset(source);
        while !data.is_empty() {
            if self.is_full || end.is_some_and(|end| offset >= end) {
                self.has_more = true;
                return;
            }
            // Up to the offset `boundary`, only the newest lines are kept.
            let boundary = end.or(anchor).filter(|boundary| offset < *boundary);
            let stream = self.streams.entry(source).or_insert_with(|| StreamLines {
                skips_first_segment: boundary.is_some() && offset > 0,
                ..StreamLines::new(source.at(offset))
            });
            let len = match boundary {
                Some(boundary) => SEGMENT_BYTES_MAX.min((boundary - offset) as usize),
                None => segment_len(data).unwrap_or(SEGMENT_BYTES_MAX),
            };
            let piece = &data[..len.min(data.len())];
            let line_count = stream.line_count();
            if anchor == Some(offset) {
                stream.flush();
                stream.keep_last(CONTEXT_LINES_MAX, TEXT_BYTES_MAX);
                stream.feed(piece, self.item_count);
                stream.flush();
            } else {
                stream.feed(piece, self.item_count);
            }
            if boundary.is_some() {
                // Keep more than fits, so that `finish` can detect that lines were dropped.
                stream.keep_last(LINES_MAX + 1, 2 * TEXT_BYTES_MAX);
            } else if stream.line_count() > line_count {
                self.is_full = self.has_enough_lines();
            }
            offset += piece.len() as u64;
            data = &data[piece.len()..];
        }
    }

    fn add_gap(&mut self, gap: &v1::LogGap) {
        let source = Source { rank: gap.rank, stream: gap.stream() };
        // A gap that begins exactly at the end offset is kept, because it may explain why the
        // stream ends there.
        if self.is_full || self.end_offset(source).is_some_and(|end| gap.offset > end) {
            self.has_more = true;
            return;
        }
        let start = source.at(gap.offset);
        let stream = self.streams.entry(source).or_insert_with(|| StreamLines::new(start));
        stream.flush();
        let content = StyledLine {
            offset: gap.offset,
            write_order: self.item_count,
            text: gap_message(gap),
            spans: Vec::new(),
        };
        stream.push(Line { source, content, is_gap: true });
        stream.restart_at(gap.offset.saturating_add(gap.len));
    }

    fn end_offset(&self, source: Source) -> Option<u64> {
        match &self.fill {
            Fill::Until(ends) => Some(ends.get(&source).copied().unwrap_or(0)),
            Fill::From(_) | Fill::Around(_) => None,
        }
    }

    fn has_enough_lines(&self) -> bool {
        let text_bytes = |stream: &StreamLines| stream.text_bytes + stream.terminal.cell_count();
        self.streams.values().map(StreamLines::line_count).sum::<usize>() >= LINES_MAX
            || self.streams.values().map(text_bytes).sum::<usize>() >= TEXT_BYTES_MAX
    }
}

impl Line {
    pub(crate) fn position(&self) -> Position {
        self.source.at(self.content.offset)
    }
}

impl StreamLines {
    fn new(Position { source, offset }: Position) -> StreamLines {
        StreamLines {
            source,
            terminal: Terminal::new(offset),
            start_offset: offset,
            offset,
            skips_first_segment: false,
            lines: VecDeque::new(),
            text_bytes: 0,
        }
    }

    /// The number of lines, without the last one, which may be incomplete.
    fn line_count(&self) -> usize {
        self.lines.len() + self.terminal.row_count_without_last()
    }

    fn feed(&mut self, mut bytes: &[u8], write_order: u64) {
        if std::mem::take(&mut self.skips_first_segment)
            && let Some(len) = segment_len(bytes)
        {
            self.restart_at(self.offset + len as u64);
            bytes = &bytes[len..];
        }
        self.terminal.feed(bytes, write_order);
        self.offset += bytes.len() as u64;
        self.collect_scrollback();
    }

    fn flush(&mut self) {
        self.terminal.flush();
        self.collect_scrollback();
    }

    fn restart_at(&mut self, offset: u64) {
        self.terminal = Terminal::new(offset);
        self.offset = offset;
    }

    fn collect_scrollback(&mut self) {
        for content in self.terminal.take_scrollback() {
            self.push(Line { source: self.source, content, is_gap: false });
        }
    }

    fn push(&mut self, line: Line) {
        self.text_bytes += line.content.text.len();
        self.lines.push_back(line);
    }

    fn keep_last(&mut self, lines_max: usize, text_bytes_max: usize) {
        while self.lines.len() > lines_max || self.text_bytes > text_bytes_max {
            self.text_bytes -= self.lines.pop_front().map_or(0, |line| line.content.text.len());
        }
    }
}
