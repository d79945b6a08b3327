//! Records the order in which a shim writes to the streams of an attempt, for whoever reads them as
//! one: a warning stands beside its epoch then.

use std::path::PathBuf;
use yard_agent_base::logs::{Kind, Turn, WriteOrder, Writer};

/// By how much the times of turns may be ahead of the clock, in milliseconds.
const AHEAD_MS: u64 = 1_000;

/// The order of what is written in one directory.
#[derive(Debug)]
pub(super) struct OrderRecorder {
    directory: PathBuf,
    noted: WriteOrder,
    /// Turns that are over, and not noted yet.
    over: Vec<Turn>,
    /// The last one, which may go on.
    open: Option<Turn>,
    /// The time of the last one that is over.
    last_ms: u64,
    /// Up to when turns have used up the time since boot.
    used_ms: u64,
}

impl OrderRecorder {
    /// Goes on behind what is noted there.
    pub(super) fn new(directory: PathBuf) -> OrderRecorder {
        let noted = WriteOrder::read(&directory);
        let last_ms = noted.last_ms();
        OrderRecorder { directory, noted, over: Vec::new(), open: None, last_ms, used_ms: 0 }
    }

    /// A stream has so many bytes now.
    pub(super) fn wrote(
        &mut self,
        stream: (Writer, Kind),
        upto: u64,
        (wall_ms, boot_ms): (u64, u64),
    ) {
        if let Some(over) = self.open.take_if(|open| open.stream != stream) {
            // Each turn has a millisecond of its own. Streams that take turns more often than that
            // must not run ahead of the clock: some of their turns are told with the next.
            let used_ms = self.used_ms.max(boot_ms) + 1;
            if used_ms <= boot_ms + AHEAD_MS {
                (self.used_ms, self.last_ms) = (used_ms, over.wall_ms);
                self.over.push(over);
            }
        }
        // A clock that was put back changes nothing.
        let wall_ms = wall_ms.max(self.last_ms + 1);
        self.open = Some(Turn { stream, upto, wall_ms });
    }

    /// Notes the turns that are over.
    pub(super) fn note(&mut self) {
        if !self.over.is_empty() {
            // The order is a help; output does not depend on it.
            let _ = self.noted.note(&self.directory, &self.over);
            self.over.clear();
        }
    }

    /// Notes the last turn, too: nothing more is written.
    pub(super) fn end(mut self) {
        // Where only one stream was written to, there is no order.
        let is_alone = self.noted.is_empty() && self.over.is_empty();
        self.over.extend(self.open.take().filter(|_| !is_alone));
        self.note();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUT: (Writer, Kind) = (Writer::Rank(0), Kind::Out);
    const ERR: (Writer, Kind) = (Writer::Rank(0), Kind::Err);

    fn turn(stream: (Writer, Kind), upto: u64, wall_ms: u64) -> Turn {
        Turn { stream, upto, wall_ms }
    }

    #[test]
    fn turns_follow_each_other_in_time() {
        let directory = tempfile::tempdir().unwrap();
        let order = || OrderRecorder::new(directory.path().into());
        let noted = || WriteOrder::read(directory.path());
        let mut alone = order();
        alone.wrote(OUT, 4, (700, 10));
        alone.end();
        assert!(noted().is_empty(), "one stream has no order");
        let mut first = order();
        // The second piece belongs to the turn of the first, and the clock was put back.
        for (stream, upto, wall_ms) in [(OUT, 4, 700), (OUT, 8, 705), (ERR, 3, 705), (OUT, 9, 600)]
        {
            first.wrote(stream, upto, (wall_ms, 10));
        }
        first.note();
        let mut expected = vec![turn(OUT, 8, 705), turn(ERR, 3, 706)];
        assert_eq!(noted(), WriteOrder::from(expected.clone()));
        first.end();
        let mut second = order();
        second.wrote(ERR, 5, (601, 11));
        second.end();
        expected.extend([turn(OUT, 9, 707), turn(ERR, 5, 708)]);
        assert_eq!(noted(), WriteOrder::from(expected));
    }

    #[test]
    fn streams_that_take_turns_all_the_time_do_not_run_ahead() {
        let directory = tempfile::tempdir().unwrap();
        let mut order = OrderRecorder::new(directory.path().into());
        for nth in 0..50_000 {
            let stream = if nth % 2 == 0 { OUT } else { ERR };
            // Ten in each millisecond.
            order.wrote(stream, nth, (1_000_000 + nth / 10, 7 + nth / 10));
        }
        order.end();
        let last_ms = WriteOrder::read(directory.path()).last_ms();
        assert!((1_005_000..=1_005_000 + AHEAD_MS).contains(&last_ms), "{last_ms}");
    }
}
