//! Deletes the output copies and log replicas of jobs that were removed, and the copies of
//! checkpoints, batches and named data that are no longer needed.
//!
//! **Invariant.** When a backup is restored, the jobs that were submitted after that backup are
//! *lost*. Like removed jobs they are absent from the state, but they do not count as removed. The
//! coordinators may have the only copies of their outputs and logs, so those copies are kept for
//! `FINISHED_JOB_RETENTION_MS`.

use super::LocalCoordinator;
use super::unused_data::DataSweeper;
use crate::{batch_copies, checkpoint_copies};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use yard_common::id::JobId;
use yard_common::limits::CONFIG_FILE_BYTES_MAX;
use yard_common::limits::FINISHED_JOB_RETENTION_MS;
use yard_coordinator_files::backup::format_job_list;
use yard_coordinator_files::bundles::CopyLabel;
use yard_runtime::files::{self, FileError};

/// The longest time between two scans of all copies, even if no job was removed.
const SCAN_INTERVAL_MAX: Duration = Duration::from_secs(10 * 60);
/// The shortest time between two scans: a busy cluster removes jobs continuously.
const SCAN_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// The file in the data directory that holds [`LostJobs`]. It has one line per range, with the
/// first id and the exclusive end.
const LOST_JOBS_FILE: &str = "lost-jobs";

/// The ranges of job ids that restores have skipped. They contain the ids of all jobs that were
/// submitted after the backup, and so were lost in the restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LostJobs(Vec<Range<JobId>>);

impl LostJobs {
    /// Reads the ranges from a data directory. There are none unless a restore created the
    /// directory.
    pub(crate) fn read(data_dir: &Path) -> LostJobs {
        let text = files::read_text(&data_dir.join(LOST_JOBS_FILE), CONFIG_FILE_BYTES_MAX)
            .unwrap_or_default();
        let parse_range = |line: &str| {
            let (first, end) = line.split_once(' ')?;
            Some(JobId(first.parse().ok()?)..JobId(end.parse().ok()?))
        };
        LostJobs(text.lines().filter_map(parse_range).collect())
    }

    /// The ranges after a restore that skips `skipped_ids`. They include the ranges that earlier
    /// restores have recorded in `source_dirs`, the data directories that this restore reads from.
    pub(crate) fn after_restore<'a>(
        skipped_ids: Range<JobId>,
        source_dirs: impl Iterator<Item = &'a PathBuf>,
    ) -> Self {
        let mut ranges: Vec<_> =
            source_dirs.flat_map(|data_dir| LostJobs::read(data_dir).0).collect();
        // Each restore estimates from its own backup how many ids to skip, so an earlier one may
        // have skipped higher ids. Drop such ranges: new jobs will get those ids.
        ranges.retain(|range| range.end <= skipped_ids.end);
        ranges.push(skipped_ids);
        ranges.sort_by_key(|range| (range.start, range.end));
        ranges.dedup();
        LostJobs(ranges)
    }

    /// Writes the ranges durably to a data directory.
    pub(crate) fn write(&self, data_dir: &Path) -> Result<(), FileError> {
        let lines = self.0.iter().map(|range| format!("{} {}\n", range.start.0, range.end.0));
        let text: String = lines.collect();
        files::write_durably(&data_dir.join(LOST_JOBS_FILE), text.as_bytes(), files::PRIVATE_MODE)
    }

    pub(crate) fn contains(&self, job: JobId) -> bool {
        self.0.iter().any(|range| range.contains(&job))
    }
}

/// Deletes the copies of removed jobs until `stop` is cancelled.
pub(crate) async fn run(
    coordinator: Arc<LocalCoordinator>,
    data_dir: PathBuf,
    stop: CancellationToken,
) {
    let lost_jobs = Arc::new(LostJobs::read(&data_dir));
    let scan_loop = async {
        // Before it has caught up, this coordinator does not know which jobs exist.
        if coordinator.catch_up.subscribe().wait_for(|is_caught_up| *is_caught_up).await.is_err() {
            return;
        }
        let mut already_logged_jobs = BTreeSet::new();
        let mut data_sweeper = DataSweeper::default();
        loop {
            let retained_jobs = delete_copies_of_removed_jobs(&coordinator, &lost_jobs).await;
            if !retained_jobs.is_subset(&already_logged_jobs) {
                tracing::warn!(
                    "keeping the copies of {} until they expire: the jobs are newer than the \
                     restored backup; read the copies with `yard coordinator extract {}`",
                    format_job_list(&retained_jobs),
                    data_dir.display()
                );
                already_logged_jobs = retained_jobs;
            }
            if let Err(error) = data_sweeper.sweep(&coordinator).await {
                tracing::warn!(%error, "cannot delete the files of removed named data");
            }
            sleep(SCAN_INTERVAL_MIN).await;
            checkpoint_copies::delete_dropped(&coordinator).await;
            batch_copies::delete_obsolete(&coordinator).await;
            // If a job was removed during the scan, `Notify` has stored the notification, and this
            // wait ends immediately.
            let _ = timeout(SCAN_INTERVAL_MAX, coordinator.copy_cleanup_wakeup.notified()).await;
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = scan_loop => {}
    }
}

/// Deletes the copies of removed jobs. Returns the lost jobs whose copies were retained.
async fn delete_copies_of_removed_jobs(
    coordinator: &LocalCoordinator,
    lost_jobs: &Arc<LostJobs>,
) -> BTreeSet<JobId> {
    let (_, state) = coordinator.raft.state();
    let retained_jobs = Arc::new(Mutex::new(BTreeSet::new()));
    let lost_jobs = Arc::clone(lost_jobs);
    let shared_retained_jobs = Arc::clone(&retained_jobs);
    // A lost job is not deleted, and is added to `retained_jobs` as a side effect.
    let should_delete = move |job: JobId, is_expired: bool| {
        let is_absent = job < state.jobs.next_id() && !state.jobs.contains(job);
        if is_absent && !is_expired && lost_jobs.contains(job) {
            shared_retained_jobs.lock().insert(job);
            return false;
        }
        is_absent
    };
    // Log replicas have their own expiry.
    let should_delete_logs = should_delete.clone();
    coordinator
        .log_replicas
        .remove_replicas_of_jobs(move |job| should_delete_logs(job, false))
        .await;
    let cutoff_wall_ms = coordinator.env.wall_ms().saturating_sub(FINISHED_JOB_RETENTION_MS);
    let should_delete_copy = move |label: &CopyLabel, stored_wall_ms| {
        should_delete(label.job, stored_wall_ms < cutoff_wall_ms)
    };
    if let Err(error) = coordinator.output_copies.remove_copies_if(should_delete_copy).await {
        tracing::debug!(%error, "cannot scan output copies");
    }
    std::mem::take(&mut *retained_jobs.lock())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_restore_remembers_the_jobs_that_the_first_one_lost() {
        let first_dir = tempfile::tempdir().unwrap();
        assert_eq!(LostJobs::read(first_dir.path()), LostJobs::default());
        LostJobs::after_restore(JobId(5)..JobId(100), [].iter()).write(first_dir.path()).unwrap();
        let source_dirs = [first_dir.path().to_path_buf()];
        let after_second_restore =
            LostJobs::after_restore(JobId(110)..JobId(200), source_dirs.iter());
        let is_lost =
            [4, 5, 99, 100, 110, 200].map(|job| after_second_restore.contains(JobId(job)));
        assert_eq!(is_lost, [false, true, true, false, true, false]);
    }
}
