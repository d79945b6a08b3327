//! Deletes the output copies and log replicas of jobs that were removed.
//!
//! **Invariant.** A job that is absent because a restore has lost it was not removed. Its copies
//! may be the only ones, so they stay until they expire.

use super::Member;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use yard_common::id::JobId;
use yard_common::limits::CONFIG_FILE_BYTES_MAX;
use yard_coordinator_files::backup::job_list;
use yard_runtime::files::{self, FileError};

/// How often all copies are scanned, even if no job was removed.
const PERIOD: Duration = Duration::from_secs(10 * 60);
/// The shortest time between two scans: a busy cluster removes jobs continuously.
const PAUSE: Duration = Duration::from_secs(5);
/// The file in the data directory that holds [`LostJobs`]: one line `FIRST END` per range.
const FILE: &str = "lost-jobs";

/// The job ids that restores have skipped. Jobs that were newer than the backup had such ids.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LostJobs(Vec<Range<JobId>>);

impl LostJobs {
    /// Those on record in a data directory; none, unless a restore has created it.
    pub(crate) fn read(folder: &Path) -> LostJobs {
        let text = files::read_text(&folder.join(FILE), CONFIG_FILE_BYTES_MAX).unwrap_or_default();
        let range = |line: &str| {
            let (first, end) = line.split_once(' ')?;
            Some(JobId(first.parse().ok()?)..JobId(end.parse().ok()?))
        };
        LostJobs(text.lines().filter_map(range).collect())
    }

    /// Those of a restore that skips `ids`, and of the restores that created its source
    /// directories.
    pub(crate) fn after<'a>(ids: Range<JobId>, sources: impl Iterator<Item = &'a PathBuf>) -> Self {
        let mut all: Vec<_> = sources.flat_map(|folder| LostJobs::read(folder).0).collect();
        // Higher ids are given to new jobs.
        all.retain(|range| range.end <= ids.end);
        all.push(ids);
        all.sort_by_key(|range| (range.start, range.end));
        all.dedup();
        LostJobs(all)
    }

    /// Records them in a data directory.
    pub(crate) fn write(&self, folder: &Path) -> Result<(), FileError> {
        let lines = self.0.iter().map(|range| format!("{} {}\n", range.start.0, range.end.0));
        let text: String = lines.collect();
        files::write_durably(&folder.join(FILE), text.as_bytes(), files::PRIVATE)
    }

    pub(crate) fn contains(&self, job: JobId) -> bool {
        self.0.iter().any(|range| range.contains(&job))
    }
}

/// Deletes copies until it is stopped. `folder` is the data directory.
pub(crate) async fn run(member: Arc<Member>, folder: PathBuf, stop: CancellationToken) {
    let lost = Arc::new(LostJobs::read(&folder));
    let scans = async {
        // Until then, this coordinator does not know which jobs there are.
        if member.caught_up.changes().wait_for(|there| *there).await.is_err() {
            return;
        }
        let mut reported = BTreeSet::new();
        loop {
            let kept = scan(&member, &lost).await;
            if !kept.is_subset(&reported) {
                tracing::warn!(
                    "keeping the copies of {} until they expire: the jobs are newer than the \
                     restored backup; read the copies with `yard coordinator extract {}`",
                    job_list(&kept),
                    folder.display()
                );
                reported = kept;
            }
            sleep(PAUSE).await;
            // A removal during the scan has left its notification.
            let _ = timeout(PERIOD, member.forgotten.notified()).await;
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = scans => {}
    }
}

/// Returns the lost jobs that have copies.
async fn scan(member: &Member, lost: &Arc<LostJobs>) -> BTreeSet<JobId> {
    let (_, state) = member.raft.state();
    let kept = Arc::new(Mutex::new(BTreeSet::new()));
    let lost = Arc::clone(lost);
    let found = Arc::clone(&kept);
    let is_removed = move |job: JobId| {
        let is_absent = job < state.jobs.next_id() && !state.jobs.contains(job);
        if is_absent && lost.contains(job) {
            found.lock().unwrap_or_else(PoisonError::into_inner).insert(job);
            return false;
        }
        is_absent
    };
    member.log_replicas.forget(is_removed.clone()).await;
    if let Err(error) = member.outputs.forget(is_removed).await {
        tracing::debug!(%error, "cannot scan output replicas");
    }
    std::mem::take(&mut *kept.lock().unwrap_or_else(PoisonError::into_inner))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_restore_remembers_the_jobs_that_the_first_one_lost() {
        let first = tempfile::tempdir().unwrap();
        assert_eq!(LostJobs::read(first.path()), LostJobs::default());
        LostJobs::after(JobId(5)..JobId(100), [].iter()).write(first.path()).unwrap();
        let sources = [first.path().to_path_buf()];
        let second = LostJobs::after(JobId(110)..JobId(200), sources.iter());
        let lost = [4, 5, 99, 100, 110, 200].map(|job| second.contains(JobId(job)));
        assert_eq!(lost, [false, true, true, false, true, false]);
    }
}
