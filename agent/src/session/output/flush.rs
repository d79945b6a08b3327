//! Flushes logs to disk in the background, in one batch per round of replication.
//!
//! **Invariant:** only flushed bytes are replicated. So after a power failure, a node's log is at
//! least as complete as any replica.

use super::monitor::TaskAttempt;
use std::collections::{BTreeMap, BTreeSet};
use yard_agent_base::flush::FlushBatch;
use yard_agent_base::logs::{AttemptLogs, StreamInfo, UnflushedLogs};
use yard_agent_base::paths::{OUTPUTS_DIR, Paths};
use yard_agent_base::shim_dir::{CODE_BUNDLE_FILE, RECORD_FILE, SHIM_INPUT_FILE};
use yard_agent_data::outputs::COLLECTION_PLAN_FILE;
use yard_runtime::files;

/// The streams of some attempts, with the sizes up to which they are on disk.
pub(super) type FlushedStreams = BTreeMap<TaskAttempt, Vec<StreamInfo>>;

/// Flushes the logs of `attempts` that have changed since the `previous` round, and those of all
/// finished attempts. Performs blocking I/O.
pub(super) fn flush_logs(
    paths: &Paths,
    previous: &FlushedStreams,
    attempts: &[TaskAttempt],
    finished_attempts: &BTreeSet<TaskAttempt>,
) -> FlushedStreams {
    let attempt_of = |marker: &UnflushedLogs| TaskAttempt {
        job: marker.job,
        task: marker.task,
        number: marker.attempt,
    };
    // `finished_attempts` lacks those of an earlier agent process, and those beyond its limit.
    let (finished_markers, running_markers): (Vec<_>, Vec<_>) =
        UnflushedLogs::list(paths).into_iter().partition(|marker| {
            finished_attempts.contains(&attempt_of(marker))
                || !paths.shim_dir(marker.assignment).exists()
        });
    let mut batch = FlushBatch::default();
    let mut flushed = FlushedStreams::new();
    for attempt in attempts.iter().copied().chain(finished_markers.iter().map(attempt_of)) {
        let logs = AttemptLogs::new(paths, attempt.job, attempt.task, attempt.number);
        let streams = logs.streams().unwrap_or_default();
        let has_data = streams.iter().any(|stream| stream.size > 0);
        let is_known = previous.get(&attempt) == Some(&streams) || flushed.contains_key(&attempt);
        if has_data && !is_known {
            let directory = attempt.directory(paths);
            batch.add_path(&directory);
            batch.add_entries(&directory, |name| name != OUTPUTS_DIR);
            batch.add_ancestors(&directory, paths.root());
        }
        flushed.entry(attempt).or_insert(streams);
    }
    // After a reboot, the agent needs these files to collect what a running attempt has written.
    // An attempt that finishes within a round does not pay for them.
    let is_new = |marker: &&UnflushedLogs| {
        flushed.contains_key(&attempt_of(marker)) && !previous.contains_key(&attempt_of(marker))
    };
    for marker in running_markers.iter().filter(is_new) {
        let shim_dir = paths.shim_dir(marker.assignment);
        for name in [SHIM_INPUT_FILE, RECORD_FILE, COLLECTION_PLAN_FILE, CODE_BUNDLE_FILE, "."] {
            batch.add_path(&shim_dir.join(name));
        }
    }
    match batch.flush() {
        Ok(()) if finished_markers.is_empty() => {}
        Ok(()) => {
            finished_markers.iter().for_each(|marker| marker.remove(paths));
            // A marker that returned after a power failure would mark a complete log as damaged.
            let _ = files::flush_directory(&paths.unflushed_logs());
        }
        // The logs are still replicated: the replicas may become the only copy.
        Err(error) => tracing::warn!(%error, "cannot flush logs to disk"),
    }
    flushed
}
