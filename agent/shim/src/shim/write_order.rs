//! Records the order in which a shim writes to the log streams of an attempt, so that a merged view
//! can interleave stdout and stderr correctly. A *turn* is a run of consecutive writes to one
//! stream.

use std::path::PathBuf;
use yard_agent_base::logs::{Kind, Turn, WriteOrder, Writer};

/// How far the timestamps of turns may run ahead of the clock, in milliseconds.
const CLOCK_LEAD_MS_MAX: u64 = 1_000;

/// Records the write order for one log directory.
#[derive(Debug)]
pub(super) struct OrderRecorder {
    directory: PathBuf,
    recorded: WriteOrder,
    /// Finished turns that have not been written yet.
    finished: Vec<Turn>,
    /// The latest turn, which may continue.
    current: Option<Turn>,
    /// The timestamp of the last finished turn.
    last_ms: u64,
    /// The last millisecond of the boot clock that was assigned to a turn.
    used_ms: u64,
}

impl OrderRecorder {
    /// Creates a recorder that appends to the write order already stored in `directory`.
    pub(super) fn new(directory: PathBuf) -> OrderRecorder {
        let recorded_order = WriteOrder::read(&directory);
        let last_turn_wall_ms = recorded_order.last_ms();
        OrderRecorder {
            directory,
            recorded: recorded_order,
            finished: Vec::new(),
            current: None,
            last_ms: last_turn_wall_ms,
            used_ms: 0,
        }
    }

    /// Records a write after which the stream is `end_offset` bytes long.
    pub(super) fn record_write(
        &mut self,
        stream: (Writer, Kind),
        end_offset: u64,
        (wall_ms, now_ms): (u64, u64),
    ) {
        if let Some(finished_turn) = self.current.take_if(|turn| turn.stream != stream) {
            // Each turn gets its own millisecond. If streams alternate faster than that, the
            // timestamps would run too far ahead of the clock, so some turns are merged into later
            // ones.
            let assigned_at_ms = self.used_ms.max(now_ms) + 1;
            if assigned_at_ms <= now_ms + CLOCK_LEAD_MS_MAX {
                self.used_ms = assigned_at_ms;
                self.last_ms = finished_turn.wall_ms;
                self.finished.push(finished_turn);
            }
        }
        // Timestamps keep increasing even if the clock is set back.
        let wall_ms = wall_ms.max(self.last_ms + 1);
        self.current = Some(Turn { stream, upto: end_offset, wall_ms });
    }

    /// Writes the finished turns.
    pub(super) fn flush(&mut self) {
        if !self.finished.is_empty() {
            // Errors are ignored, because the logs are complete without the write order.
            let _ = self.recorded.append(&self.directory, &self.finished);
            self.finished.clear();
        }
    }

    /// Writes all remaining turns, after the last write.
    pub(super) fn finish(mut self) {
        // A single stream needs no order.
        let is_single_stream = self.recorded.is_empty() && self.finished.is_empty();
        self.finished.extend(self.current.take().filter(|_| !is_single_stream));
        self.flush();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUT: (Writer, Kind) = (Writer::Rank(0), Kind::Out);
    const ERR: (Writer, Kind) = (Writer::Rank(0), Kind::Err);

    fn turn(stream: (Writer, Kind), end_offset: u64, wall_ms: u64) -> Turn {
        Turn { stream, upto: end_offset, wall_ms }
    }

    #[test]
    fn turns_follow_each_other_in_time() {
        let directory = tempfile::tempdir().unwrap();
        let new_recorder = || OrderRecorder::new(directory.path().into());
        let read_order = || WriteOrder::read(directory.path());
        let mut single_stream = new_recorder();
        single_stream.record_write(OUT, 4, (700, 10));
        single_stream.finish();
        assert!(read_order().is_empty(), "one stream has no order");
        let mut first_recorder = new_recorder();
        // The second write extends the first turn, and the clock is set back before the last.
        for (stream, end_offset, wall_ms) in
            [(OUT, 4, 700), (OUT, 8, 705), (ERR, 3, 705), (OUT, 9, 600)]
        {
            first_recorder.record_write(stream, end_offset, (wall_ms, 10));
        }
        first_recorder.flush();
        let mut expected = vec![turn(OUT, 8, 705), turn(ERR, 3, 706)];
        assert_eq!(read_order(), WriteOrder::from(expected.clone()));
        first_recorder.finish();
        let mut second_recorder = new_recorder();
        second_recorder.record_write(ERR, 5, (601, 11));
        second_recorder.finish();
        expected.extend([turn(OUT, 9, 707), turn(ERR, 5, 708)]);
        assert_eq!(read_order(), WriteOrder::from(expected));
    }

    #[test]
    fn streams_that_take_turns_all_the_time_do_not_run_ahead() {
        let directory = tempfile::tempdir().unwrap();
        let mut recorder = OrderRecorder::new(directory.path().into());
        for index in 0..50_000 {
            let stream = if index % 2 == 0 { OUT } else { ERR };
            // Ten writes per millisecond.
            recorder.record_write(stream, index, (1_000_000 + index / 10, 7 + index / 10));
        }
        recorder.finish();
        let last_wall_ms = WriteOrder::read(directory.path()).last_ms();
        assert!(
            (1_005_000..=1_005_000 + CLOCK_LEAD_MS_MAX).contains(&last_wall_ms),
            "{last_wall_ms}"
        );
    }
}
