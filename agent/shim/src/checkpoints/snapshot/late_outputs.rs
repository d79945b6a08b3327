//! Outputs that a job writes after a save, such as the result of an evaluation. A resumed job does
//! not repeat that work, so they need another snapshot of the same save.

use super::super::integrity;
use super::listing::{Entry, Listing};
use super::plan::Plan;
use super::tracker::{QUIET_MS, Tracker};
use minicbor::{Decode, Encode};
use std::path::Path;

/// How many further snapshots of one save are taken for files other than models, while the ranks
/// run. A log changes all the time.
const SNAPSHOTS_MAX: u32 = 3;

/// The changes of the outputs since the last snapshot was due.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(super) struct LateOutputs {
    /// The sequence of the last snapshot that was due.
    #[n(0)]
    sequence: u64,
    /// The outputs' newest modification time at that moment.
    #[n(1)]
    covered_ns: i64,
    /// Their newest modification time at the last scan, and when it was first seen.
    #[n(2)]
    seen: (i64, u64),
    /// The number of further snapshots of this save.
    #[n(3)]
    snapshot_count: u32,
}

impl LateOutputs {
    /// Makes a further snapshot of the newest save due, if the outputs need one.
    pub(super) fn update(
        &mut self,
        tracker: &mut Tracker,
        (plan, listing): (&Plan, &Listing),
        (now_ms, has_exited): (u64, bool),
    ) {
        let Some((sequence, _)) = tracker.due.filter(|_| tracker.is_between_saves()) else {
            return;
        };
        let outputs = || listing.files().filter(|(name, _)| plan.is_output(name));
        let newest_ns = outputs().map(|(_, entry)| entry.version.modified_ns).max().unwrap_or(0);
        if newest_ns != self.seen.0 {
            self.seen = (newest_ns, now_ms);
        }
        if sequence != self.sequence {
            (self.sequence, self.covered_ns, self.snapshot_count) = (sequence, newest_ns, 0);
        }
        let late = || outputs().filter(|(_, entry)| entry.version.modified_ns > self.covered_ns);
        let is_quiet = now_ms >= self.seen.1 + QUIET_MS;
        let is_model = |name: &str| integrity::has_model_extension(Path::new(name));
        // The exit may have interrupted a write.
        let is_whole = |(name, entry): (&String, &Entry)| {
            integrity::is_complete(&entry.path()).unwrap_or(false)
                && (is_quiet || !is_model(name) || integrity::shows_its_end(&entry.path()))
        };
        let is_worthwhile =
            || self.snapshot_count < SNAPSHOTS_MAX || late().any(|(name, _)| is_model(name));
        let is_needed = newest_ns > self.covered_ns
            && (has_exited || is_quiet && is_worthwhile())
            && late().all(is_whole);
        if is_needed {
            tracker.request_snapshot(now_ms);
            (self.sequence, self.covered_ns) = (tracker.sequence, newest_ns);
            self.snapshot_count += 1;
        }
    }
}
