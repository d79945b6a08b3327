//! Records the order in which a shim writes to the log streams of an attempt, so that a merged view
//! can interleave stdout and stderr correctly. A *turn* is a run of consecutive writes to one
//! stream.

use std::path::PathBuf;
use yard_agent_base::logs::{StreamKind, WriteOrder, WriteTurn, WriterId};

/// Each finished turn takes a one-millisecond slot of the boot clock. A slot may be at most this
/// far in the future.
const SLOT_LEAD_MS_MAX: u64 = 1_000;

/// Records the write order for one log directory.
#[derive(Debug)]
pub(super) struct WriteOrderRecorder {
    directory: PathBuf,
    recorded_order: WriteOrder,
    /// Finished turns that have not been stored in `directory` yet.
    finished_turns: Vec<WriteTurn>,
    /// The latest turn, which may continue.
    current_turn: Option<WriteTurn>,
    /// The timestamp of the last finished turn.
    last_turn_wall_ms: u64,
    /// Limits the rate of turns to one per millisecond: each finished turn takes a one-millisecond
    /// slot of the boot clock. This is the last slot that was taken.
    last_slot_boot_ms: u64,
}

impl WriteOrderRecorder {
    /// Creates a recorder that appends to the write order already stored in `directory`.
    pub(super) fn new(directory: PathBuf) -> WriteOrderRecorder {
        let recorded_order = WriteOrder::read(&directory);
        let last_turn_wall_ms = recorded_order.last_turn_end_wall_ms();
        WriteOrderRecorder {
            directory,
            recorded_order,
            finished_turns: Vec::new(),
            current_turn: None,
            last_turn_wall_ms,
            last_slot_boot_ms: 0,
        }
    }

    /// Records a write after which the stream is `stream_len` bytes long. `wall_ms` and `boot_ms`
    /// are the time of the write by the wall clock and by the boot clock.
    pub(super) fn record_write(
        &mut self,
        stream: (WriterId, StreamKind),
        stream_len: u64,
        wall_ms: u64,
        boot_ms: u64,
    ) {
        if let Some(finished_turn) = self.current_turn.take_if(|turn| turn.stream != stream) {
            // Each turn takes its own millisecond. If streams alternate faster than that, the
            // timestamps would run too far ahead of the clock. A turn whose slot would be too far
            // ahead is therefore merged into a later turn.
            let slot_boot_ms = self.last_slot_boot_ms.max(boot_ms) + 1;
            if slot_boot_ms <= boot_ms + SLOT_LEAD_MS_MAX {
                self.last_slot_boot_ms = slot_boot_ms;
                self.last_turn_wall_ms = finished_turn.end_wall_ms;
                self.finished_turns.push(finished_turn);
            }
        }
        // Timestamps keep increasing even if the clock is set back.
        let wall_ms = wall_ms.max(self.last_turn_wall_ms + 1);
        self.current_turn = Some(WriteTurn { stream, stream_len, end_wall_ms: wall_ms });
    }

    /// Stores the finished turns.
    pub(super) fn flush(&mut self) {
        if !self.finished_turns.is_empty() {
            // Errors are ignored, because the logs are complete without the write order.
            let _ = self.recorded_order.append(&self.directory, &self.finished_turns);
            self.finished_turns.clear();
        }
    }

    /// Stores all remaining turns. Call it once no stream will be written to again.
    pub(super) fn finish(mut self) {
        // A single stream needs no order.
        let is_single_stream = self.recorded_order.is_empty() && self.finished_turns.is_empty();
        self.finished_turns.extend(self.current_turn.take().filter(|_| !is_single_stream));
        self.flush();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STDOUT: (WriterId, StreamKind) = (WriterId::Rank(0), StreamKind::Stdout);
    const STDERR: (WriterId, StreamKind) = (WriterId::Rank(0), StreamKind::Stderr);

    fn turn(stream: (WriterId, StreamKind), stream_len: u64, end_wall_ms: u64) -> WriteTurn {
        WriteTurn { stream, stream_len, end_wall_ms }
    }

    #[test]
    fn turn_timestamps_increase_across_clock_changes_and_recorders() {
        let directory = tempfile::tempdir().unwrap();
        let new_recorder = || WriteOrderRecorder::new(directory.path().into());
        let read_order = || WriteOrder::read(directory.path());
        let mut single_stream_recorder = new_recorder();
        let boot_ms = 10;
        single_stream_recorder.record_write(STDOUT, 4, 700, boot_ms);
        single_stream_recorder.finish();
        assert!(read_order().is_empty(), "one stream has no order");
        let mut first_recorder = new_recorder();
        // The second write extends the first turn, and the clock is set back before the last.
        for (stream, stream_len, wall_ms) in
            [(STDOUT, 4, 700), (STDOUT, 8, 705), (STDERR, 3, 705), (STDOUT, 9, 600)]
        {
            first_recorder.record_write(stream, stream_len, wall_ms, boot_ms);
        }
        first_recorder.flush();
        let mut expected_turns = vec![turn(STDOUT, 8, 705), turn(STDERR, 3, 706)];
        assert_eq!(read_order(), WriteOrder::from(expected_turns.clone()));
        first_recorder.finish();
        let mut second_recorder = new_recorder();
        second_recorder.record_write(STDERR, 5, 601, boot_ms + 1);
        second_recorder.finish();
        expected_turns.extend([turn(STDOUT, 9, 707), turn(STDERR, 5, 708)]);
        assert_eq!(read_order(), WriteOrder::from(expected_turns));
    }

    #[test]
    fn rapidly_alternating_streams_keep_timestamps_near_the_clock() {
        let directory = tempfile::tempdir().unwrap();
        let mut recorder = WriteOrderRecorder::new(directory.path().into());
        for index in 0..50_000 {
            let stream = if index % 2 == 0 { STDOUT } else { STDERR };
            // Ten writes per millisecond.
            let elapsed_ms = index / 10;
            recorder.record_write(stream, index, 1_000_000 + elapsed_ms, 7 + elapsed_ms);
        }
        recorder.finish();
        let last_wall_ms = WriteOrder::read(directory.path()).last_turn_end_wall_ms();
        assert!(
            (1_005_000..=1_005_000 + SLOT_LEAD_MS_MAX).contains(&last_wall_ms),
            "{last_wall_ms}"
        );
    }
}
