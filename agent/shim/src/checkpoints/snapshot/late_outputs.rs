//! Outputs that a job writes after a save, such as the result of an evaluation. A resumed job does
//! not repeat that work, so they need another snapshot of the same save.

use super::super::integrity;
use super::listing::{Entry, Listing};
use super::plan::Plan;
use super::tracker::{QUIET_MS, Tracker};
use minicbor::{Decode, Encode};
use std::path::Path;

/// How long the outputs must be unchanged for a further copy of a save that has had `copy_count`.
/// The time grows, so that a log causes only a few.
#[must_use]
pub fn output_quiet_ms(copy_count: u32) -> u64 {
    QUIET_MS << copy_count.saturating_sub(2).min(16)
}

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
    /// Like `seen`, for the models. They do not wait for the other files.
    #[n(4)]
    seen_model: (i64, u64),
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
        let is_model = |name: &str| integrity::has_model_extension(Path::new(name));
        let modified_ns = |(_, entry): (_, &Entry)| entry.version.modified_ns;
        let newest_ns = outputs().map(modified_ns).max().unwrap_or(0);
        let model_ns = outputs().filter(|(name, _)| is_model(name)).map(modified_ns).max();
        for (seen, ns) in
            [(&mut self.seen, newest_ns), (&mut self.seen_model, model_ns.unwrap_or(0))]
        {
            if seen.0 != ns {
                *seen = (ns, now_ms);
            }
        }
        if sequence != self.sequence {
            (self.sequence, self.covered_ns, self.snapshot_count) = (sequence, newest_ns, 0);
        }
        let late = || outputs().filter(|(_, entry)| entry.version.modified_ns > self.covered_ns);
        let are_models_quiet = now_ms >= self.seen_model.1 + QUIET_MS;
        // The exit may have interrupted a write.
        let is_whole = |(name, entry): (&String, &Entry)| {
            integrity::is_complete(&entry.path()).unwrap_or(false)
                && (are_models_quiet || !is_model(name) || integrity::shows_its_end(&entry.path()))
        };
        let is_due = has_exited
            || are_models_quiet && model_ns > Some(self.covered_ns)
            || now_ms >= self.seen.1 + output_quiet_ms(self.snapshot_count);
        if is_due && newest_ns > self.covered_ns && late().all(is_whole) {
            tracker.request_snapshot(now_ms);
            (self.sequence, self.covered_ns) = (tracker.sequence, newest_ns);
            self.snapshot_count += 1;
        }
    }
}
