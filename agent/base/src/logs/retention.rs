//! Retention of logs and outputs on a node.
//!
//! A node is not informed when a job finishes. A job with an assignment on this node has a scratch
//! directory, which is removed with its last assignment. All other jobs have only finished attempts
//! here. Their directories expire at the time in their [`Record`], or else `logs.keep` after their
//! last write. When the disk fills up, attempts that have only logs are removed early, oldest
//! first.
//!
//! **Invariants:** no files are removed of a job that has an assignment on this node. Outputs and
//! undeclared files are never removed before they expire, except by `yard rm`. A directory is
//! renamed before it is removed, so that readers never see half of an attempt.

use crate::limits::{
    ENDED_LIFE_MS, FILE_ENTRIES_SCAN_MAX, LOG_DISK_PERCENT_MAX, LOG_SPARED_PERCENT,
    LOGS_REMOVED_MAX,
};
use crate::output_record::Record;
use crate::output_size::{is_empty, size_of};
use crate::paths::{OUTPUTS, Paths};
use crate::tree::{Entry, Removed, Root, WalkEvent, remove, stat_at, walk};
use nix::sys::statvfs::statvfs;
use rustix::fs::StatxFlags;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::{self, DirEntry};
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_common::spec::storage::Logs;
use yard_runtime::files;
use yard_runtime::reserved_space::is_full;

/// The file with a job's log retention time, in milliseconds. It is absent for the default.
const KEEP_FILE: &str = "keep";
/// The size limit of that file, which contains one number.
const KEEP_BYTES_MAX: usize = 32;
/// The depth to which an attempt's directory is measured, including log segments and outputs.
const SCAN_DEPTH_MAX: usize = 16;
/// A job directory that is unchanged for this long cannot belong to an assignment that is starting.
const IDLE_AFTER: Duration = Duration::from_secs(3_600);

/// The totals of a removal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Freed {
    /// The number of attempts whose directories were removed.
    pub attempts: u64,
    /// The disk space that was freed, in bytes.
    pub bytes: u64,
    /// Files and directories, each of which takes an inode.
    pub files: u64,
}

/// Removes the logs and outputs of jobs that have no assignment on this node.
#[derive(Clone, Debug)]
pub struct Retention {
    paths: Paths,
}

/// The directory of a finished attempt. Attempts sort in removal order, oldest first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FinishedAttempt {
    last_write_at: SystemTime,
    path: PathBuf,
    bytes: u64,
    files: u64,
}

impl Retention {
    /// Manages the logs below these paths.
    #[must_use]
    pub fn new(paths: &Paths) -> Retention {
        Retention { paths: paths.clone() }
    }

    /// Records how long a job's logs are kept. Must be called before the job finishes, while its
    /// spec is known.
    ///
    /// # Errors
    /// If a file operation fails.
    pub fn record_keep_time(&self, job: JobId, keep_ms: u64) -> io::Result<()> {
        let path = self.paths.logs().join(job.to_string()).join(KEEP_FILE);
        if keep_ms == Logs::DEFAULT.keep.ms() || path.exists() {
            return Ok(());
        }
        fs::write(path, keep_ms.to_string())
    }

    /// Removes expired logs and outputs.
    ///
    /// # Errors
    /// If the log directory cannot be listed.
    pub fn remove_expired(&self, now: SystemTime) -> io::Result<Freed> {
        let mut freed = Freed::default();
        for job in self.finished_jobs()? {
            // The guarantee ends when the cluster may have forgotten the job, and `yard rm` fails.
            let unguaranteed_ms = keep_ms(&job).saturating_sub(ENDED_LIFE_MS);
            for attempt in attempt_paths(&job) {
                let record = Record::read(&attempt);
                let until_ms = until_wall_ms(&attempt, record.as_ref());
                if until_ms.saturating_add(unguaranteed_ms) < wall_ms(now) {
                    self.remove(&scan_attempt(attempt), &mut freed);
                } else if let Some(files) = record.and_then(|record| record.undeclared)
                    && files.until_wall_ms < wall_ms(now)
                {
                    self.discard(&attempt.join(OUTPUTS).join(files.name));
                }
            }
            self.remove_empty_job(&job, now);
        }
        Ok(freed)
    }

    /// Removes the oldest logs while more than `LOG_DISK_PERCENT_MAX` of the disk's space or inodes
    /// is used. Stops once the logs use at most `LOG_SPARED_PERCENT`, since removing those would
    /// not help.
    ///
    /// # Errors
    /// If the disk cannot be queried, or the log directory cannot be listed.
    pub fn remove_for_space(&self) -> io::Result<Freed> {
        let needs_cleanup =
            |bytes, files| Disk::of(self.paths.root()).map(|disk| disk.needs_cleanup(bytes, files));
        if !needs_cleanup(u64::MAX, u64::MAX)? {
            return Ok(Freed::default());
        }
        let mut bytes = 0u64;
        let mut files = 0u64;
        for attempt in self.finished_jobs()?.iter().flat_map(|job| expendable(job)) {
            bytes = bytes.saturating_add(attempt.bytes);
            files = files.saturating_add(attempt.files);
        }
        self.remove_oldest_until(|freed| {
            let bytes = bytes.saturating_sub(freed.bytes);
            let files = files.saturating_sub(freed.files);
            Ok(!needs_cleanup(bytes, files)?)
        })
    }

    /// Removes the oldest logs, one attempt at a time, until `is_enough` returns true or no
    /// removable logs remain. For disks that are nearly full.
    ///
    /// # Errors
    /// If the log directory cannot be listed, or `is_enough` fails.
    pub fn remove_oldest_until(
        &self,
        mut is_enough: impl FnMut(Freed) -> io::Result<bool>,
    ) -> io::Result<Freed> {
        let mut freed = Freed::default();
        while !is_enough(freed)? {
            let before = freed;
            for attempt in self.oldest()? {
                if is_enough(freed)? {
                    return Ok(freed);
                }
                self.remove(&attempt, &mut freed);
            }
            if freed == before {
                break;
            }
        }
        Ok(freed)
    }

    /// The oldest removable attempts, at most `LOGS_REMOVED_MAX`.
    fn oldest(&self) -> io::Result<BTreeSet<FinishedAttempt>> {
        let mut oldest = BTreeSet::new();
        for job in self.finished_jobs()? {
            for attempt in expendable(&job) {
                oldest.insert(attempt);
                if oldest.len() > LOGS_REMOVED_MAX {
                    oldest.pop_last();
                }
            }
        }
        Ok(oldest)
    }

    /// The log directories of the jobs that have no assignment on this node.
    fn finished_jobs(&self) -> io::Result<Vec<PathBuf>> {
        let entries = match fs::read_dir(self.paths.logs()) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let mut jobs = Vec::new();
        for entry in entries {
            let entry = entry?;
            if job_of(&entry.path()).is_some_and(|job| !self.has_assignment(job)) {
                jobs.push(entry.path());
            }
        }
        Ok(jobs)
    }

    /// The attempts with logs on this node, of the jobs that have no assignment here.
    ///
    /// # Errors
    /// If the log directory cannot be listed.
    pub fn ended_attempts(&self) -> io::Result<Vec<(JobId, TaskIndex, AttemptNumber)>> {
        let jobs = self.finished_jobs()?.into_iter().filter_map(|job| job_of(&job));
        let job_attempts = |job| {
            let attempts = self.attempts_of(job).into_iter();
            attempts.map(move |(task, attempt)| (job, task, attempt))
        };
        Ok(jobs.flat_map(job_attempts).collect())
    }

    /// The attempts of a job that have a directory here, sorted.
    pub fn attempts_of(&self, job: JobId) -> Vec<(TaskIndex, AttemptNumber)> {
        let numbers = |path: PathBuf| {
            let (task, attempt) = path.file_name()?.to_str()?.split_once('.')?;
            Some((task.parse().ok()?, AttemptNumber(attempt.parse().ok()?)))
        };
        let paths = attempt_paths(&self.paths.logs().join(job.to_string()));
        let mut attempts: Vec<_> = paths.filter_map(numbers).collect();
        attempts.sort_unstable();
        attempts
    }

    /// Moves a job's logs and outputs to the trash. Returns the path that the caller must remove;
    /// `None` if the job has no files here.
    ///
    /// # Errors
    /// `ResourceBusy` if the job has an assignment on this node, or the error of a file operation.
    pub fn move_to_trash(&self, job: JobId) -> io::Result<Option<PathBuf>> {
        if self.has_assignment(job) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let from = self.paths.logs().join(job.to_string());
        let trash_path = self.trash_path();
        match fs::create_dir_all(self.paths.trash()).and_then(|()| fs::rename(&from, &trash_path)) {
            Ok(()) => Ok(Some(trash_path)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            // The disk is too full even for a rename, so the directory is removed in place.
            Err(error) if is_full(&error) => Ok(Some(from)),
            Err(error) => Err(error),
        }
    }

    /// Until when an attempt's outputs are guaranteed to stay, in milliseconds since 1970.
    pub fn until_wall_ms(&self, job: JobId, task: TaskIndex, attempt: AttemptNumber) -> u64 {
        let path = self.paths.attempt_logs(job, task, attempt);
        until_wall_ms(&path, Record::read(&path).as_ref())
    }

    /// The jobs that have ended and have outputs here, with their bytes; the largest come first.
    pub fn jobs_with_outputs(&self) -> Vec<(JobId, u64)> {
        let with_size = |job: &PathBuf| {
            let output_paths = attempt_paths(job).flat_map(|attempt| outputs(&attempt));
            let sizes = output_paths.map(|output| size_of(&output)).filter(|size| size.files > 0);
            Some((job_of(job)?, sizes.map(|size| size.bytes).reduce(u64::saturating_add)?))
        };
        let mut jobs: Vec<_> =
            self.finished_jobs().iter().flatten().filter_map(with_size).collect();
        jobs.sort_by_key(|(job, bytes)| (Reverse(*bytes), *job));
        jobs
    }

    /// A new name in the trash.
    fn trash_path(&self) -> PathBuf {
        self.paths.trash().join(format!("logs-{:016x}", rand::random::<u64>()))
    }

    /// Whether a job has an assignment here. Also true if its scratch directory cannot be read.
    pub fn has_assignment(&self, job: JobId) -> bool {
        match fs::read_dir(self.paths.jobs().join(job.to_string())) {
            Ok(mut entries) => entries.next().is_some(),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    /// Removes a directory. Returns whether all of it is gone.
    fn discard(&self, path: &Path) -> bool {
        let trash = self.paths.trash();
        let trash_path = self.trash_path();
        let target = match fs::create_dir_all(&trash).and_then(|()| fs::rename(path, &trash_path)) {
            Ok(()) => trash_path.as_path(),
            // The disk is too full even for a rename, so the directory is removed in place.
            Err(error) if is_full(&error) => path,
            // The next round tries again.
            Err(_) => return false,
        };
        // Leftovers in the trash are removed when the agent next starts.
        remove(target, &mut || true) == Removed::All
    }

    fn remove(&self, attempt: &FinishedAttempt, freed: &mut Freed) {
        if !self.discard(&attempt.path) {
            return;
        }
        freed.attempts += 1;
        freed.bytes = freed.bytes.saturating_add(attempt.bytes);
        freed.files = freed.files.saturating_add(attempt.files);
        // The job's directory uses an inode too, so remove it with its last attempt.
        let Some(job) = attempt.path.parent() else { return };
        if attempt_paths(job).next().is_none()
            && job_of(job).is_some_and(|id| !self.has_assignment(id))
        {
            let _ = fs::remove_file(job.join(KEEP_FILE));
            let _ = fs::remove_dir(job);
        }
    }

    /// Removes the directory of a job that has no attempts left, including its metadata files.
    fn remove_empty_job(&self, job: &Path, now: SystemTime) {
        let is_idle = |path: &Path| {
            let modified = path.metadata().and_then(|metadata| metadata.modified());
            modified.is_ok_and(|time| now.duration_since(time).is_ok_and(|age| age > IDLE_AFTER))
        };
        if attempt_paths(job).next().is_some() || !is_idle(job) {
            return;
        }
        let entries = fs::read_dir(job).into_iter().flatten().flatten();
        entries.for_each(|entry| drop(fs::remove_file(entry.path())));
        let _ = fs::remove_dir(job);
    }
}

/// The job that a log directory belongs to.
fn job_of(path: &Path) -> Option<JobId> {
    path.file_name()?.to_str()?.parse().ok().map(JobId)
}

/// The directories of a job's attempts.
fn attempt_paths(job: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(job).into_iter().flatten().flatten();
    let is_attempt = |entry: &DirEntry| entry.file_type().is_ok_and(|kind| kind.is_dir());
    entries.filter(is_attempt).map(|entry| entry.path())
}

fn scan_attempt(path: PathBuf) -> FinishedAttempt {
    let modified = path.metadata().and_then(|metadata| metadata.modified());
    let mut last_write_at = modified.unwrap_or(UNIX_EPOCH);
    let mut bytes = 0u64;
    let mut files = 1;
    let mut count = |Entry { parent, name }: Entry<'_>, event| {
        let fields = StatxFlags::BLOCKS | StatxFlags::MTIME;
        // A directory, such as that of a stream's segments, counts once, in addition to its
        // contents.
        if matches!(event, WalkEvent::Directory | WalkEvent::Other)
            && let Ok(stat) = stat_at(parent, name, fields)
        {
            bytes = bytes.saturating_add(stat.stx_blocks.saturating_mul(512));
            files += 1;
            let seconds = u64::try_from(stat.stx_mtime.tv_sec).unwrap_or(0);
            let mtime = UNIX_EPOCH.checked_add(Duration::new(seconds, stat.stx_mtime.tv_nsec));
            last_write_at = last_write_at.max(mtime.unwrap_or(UNIX_EPOCH));
        }
        // Limit the scan: jobs that run as the agent's account can create files here too.
        if files < FILE_ENTRIES_SCAN_MAX as u64 {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    };
    if let Ok(directory) = Root::of(&path).and_then(|root| root.entry().enter()) {
        // The totals are the result even if the walk stops early.
        let _ = walk(directory, SCAN_DEPTH_MAX, &mut count);
    }
    FinishedAttempt { last_write_at, path, bytes, files }
}

/// Whether an attempt has outputs or undeclared files.
fn has_outputs(attempt: &Path) -> bool {
    outputs(attempt).any(|output| !is_empty(&output))
}

fn outputs(attempt: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(attempt.join(OUTPUTS)).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The attempts of a job that may be removed early.
fn expendable(job: &Path) -> impl Iterator<Item = FinishedAttempt> {
    let now_ms = wall_ms(SystemTime::now());
    let is_expendable = move |attempt: &PathBuf| {
        !has_outputs(attempt) || until_wall_ms(attempt, Record::read(attempt).as_ref()) < now_ms
    };
    attempt_paths(job).filter(is_expendable).map(scan_attempt)
}

/// Until when an attempt's outputs are guaranteed to stay, in milliseconds since 1970.
fn until_wall_ms(attempt: &Path, record: Option<&Record>) -> u64 {
    let by_last_byte = || {
        let keep_ms = attempt.parent().map_or(0, keep_ms).min(ENDED_LIFE_MS);
        wall_ms(scan_attempt(attempt.into()).last_write_at).saturating_add(keep_ms)
    };
    record.map_or_else(by_last_byte, |record| record.until_wall_ms)
}

fn wall_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn keep_ms(job: &Path) -> u64 {
    let text = files::read_text(&job.join(KEEP_FILE), KEEP_BYTES_MAX);
    let recorded = text.ok().and_then(|text| text.trim().parse().ok());
    recorded.unwrap_or(Logs::DEFAULT.keep.ms())
}

/// The capacity of the disk that holds the logs. File systems without a fixed number of inodes
/// report 0 `files`.
#[derive(Clone, Copy, Debug)]
struct Disk {
    bytes: u64,
    free: u64,
    files: u64,
    free_files: u64,
}

impl Disk {
    fn of(path: &Path) -> io::Result<Disk> {
        let stat = statvfs(path)?;
        let block_bytes = stat.fragment_size();
        let to_bytes = |blocks: u64| blocks.saturating_mul(block_bytes);
        let bytes = to_bytes(stat.blocks());
        let free = to_bytes(stat.blocks_available());
        Ok(Disk { bytes, free, files: stat.files(), free_files: stat.files_available() })
    }

    /// Whether the disk is too full, and logs of this size and file count are worth removing.
    fn needs_cleanup(self, bytes: u64, files: u64) -> bool {
        let exceeds = |total: u64, free: u64, used_by_logs: u64| {
            used_percent(total, free) > LOG_DISK_PERCENT_MAX
                && used_by_logs > total / 100 * LOG_SPARED_PERCENT
        };
        exceeds(self.bytes, self.free, bytes) || exceeds(self.files, self.free_files, files)
    }
}

fn used_percent(total: u64, free: u64) -> u64 {
    let used = total.saturating_sub(free);
    (u128::from(used) * 100 / u128::from(total.max(1))) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output_record::Undeclared;
    use yard_common::id::AllocationId;
    use yard_core::agent::AssignmentId;

    const DAY: Duration = Duration::from_secs(24 * 3_600);

    struct Node {
        _directory: tempfile::TempDir,
        paths: Paths,
        retention: Retention,
        now: SystemTime,
    }

    fn node() -> Node {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let retention = Retention::new(&paths);
        Node { _directory: directory, paths, retention, now: SystemTime::now() }
    }

    impl Node {
        /// Creates the logs of an attempt that last wrote `age` ago.
        fn logs(&self, job: u64, attempt: u32, age: Duration) -> PathBuf {
            let path = self.paths.attempt_logs(JobId(job), 0, AttemptNumber(attempt));
            fs::create_dir_all(&path).unwrap();
            let file = fs::File::create(path.join("0.out")).unwrap();
            io::Write::write_all(&mut &file, &[b'x'; 8_192]).unwrap();
            file.set_modified(self.now - age).unwrap();
            fs::File::open(&path).unwrap().set_modified(self.now - age).unwrap();
            path
        }

        fn scratch(&self, job: u64) -> PathBuf {
            let id = AssignmentId { allocation: AllocationId(7), group: 0 };
            let path = self.paths.scratch(JobId(job), id);
            fs::create_dir_all(&path).unwrap();
            path
        }
    }

    #[test]
    fn logs_are_removed_only_after_they_expire() {
        let node = node();
        let old = node.logs(8, 1, 15 * DAY);
        let new = node.logs(8, 2, 13 * DAY);
        let freed = node.retention.remove_expired(node.now).unwrap();
        assert_eq!((freed.attempts, old.exists(), new.exists()), (1, false, true));
        assert!(freed.bytes >= 8_192, "{freed:?}");
        assert_eq!(node.retention.remove_expired(node.now).unwrap(), Freed::default());
    }

    #[test]
    fn a_job_can_set_its_retention_time() {
        let node = node();
        let short = node.logs(8, 1, 2 * DAY);
        let usual = node.logs(9, 1, 2 * DAY);
        node.retention.record_keep_time(JobId(8), DAY.as_millis() as u64).unwrap();
        node.retention.record_keep_time(JobId(9), Logs::DEFAULT.keep.ms()).unwrap();
        node.retention.remove_expired(node.now).unwrap();
        assert_eq!((short.exists(), usual.exists()), (false, true));
    }

    #[test]
    fn the_directory_of_a_job_without_logs_is_removed() {
        let node = node();
        let path = node.logs(8, 1, 15 * DAY);
        let job = path.parent().unwrap();
        fs::write(job.join("7-0.first"), "3").unwrap();
        // The directory changed recently, so an assignment may still be starting.
        node.retention.remove_expired(node.now).unwrap();
        assert!(job.exists());
        fs::File::open(job).unwrap().set_modified(node.now - DAY).unwrap();
        node.retention.remove_expired(node.now).unwrap();
        assert!(!job.exists());
    }

    #[test]
    fn logs_of_a_job_with_an_assignment_are_kept() {
        let node = node();
        let path = node.logs(8, 1, 400 * DAY);
        let scratch = node.scratch(8);
        assert_eq!(node.retention.remove_expired(node.now).unwrap(), Freed::default());
        assert_eq!(node.retention.remove_oldest_until(|_| Ok(false)).unwrap(), Freed::default());
        assert!(path.exists());
        fs::remove_dir(scratch).unwrap();
        assert_eq!(node.retention.remove_oldest_until(|_| Ok(false)).unwrap().attempts, 1);
    }

    #[test]
    fn outputs_are_not_removed_for_space() {
        let node = node();
        let trained = node.logs(8, 1, 9 * DAY);
        let idle = node.logs(9, 1, DAY);
        fs::create_dir_all(trained.join("outputs/model")).unwrap();
        fs::write(trained.join("outputs/model/w"), [0; 5_000]).unwrap();
        fs::create_dir_all(idle.join("outputs/model")).unwrap();
        node.retention.remove_oldest_until(|_| Ok(false)).unwrap();
        assert_eq!((trained.exists(), idle.exists()), (true, false));
        assert_eq!(node.retention.jobs_with_outputs(), [(JobId(8), 5_000)]);
    }

    #[test]
    fn outputs_and_undeclared_files_expire_at_their_recorded_times() {
        let node = node();
        let path = node.logs(8, 1, 20 * DAY);
        let [model, workdir] = ["model", "workdir"].map(|name| path.join("outputs").join(name));
        [&model, &workdir].iter().for_each(|path| fs::create_dir_all(path.join("a")).unwrap());
        let day = |days: u32| node.now + days * DAY;
        let name = "workdir".into();
        let note = String::new();
        let record = Record {
            until_wall_ms: wall_ms(day(20)),
            assignment: AssignmentId { allocation: AllocationId(7), group: 0 },
            login: None,
            outputs: Vec::new(),
            undeclared: Some(Undeclared { name, note, until_wall_ms: wall_ms(day(3)) }),
        };
        Record::update(&path, |_| record).unwrap();
        assert_eq!(node.retention.until_wall_ms(JobId(8), 0, AttemptNumber(1)), wall_ms(day(20)));
        let exist_after = |days| {
            node.retention.remove_expired(day(days)).unwrap();
            (model.exists(), workdir.exists())
        };
        let expected = [(true, true), (true, false), (true, false), (false, false)];
        assert_eq!([3, 4, 20, 21].map(exist_after), expected);
    }

    #[test]
    fn set_aside_moves_all_logs_of_a_finished_job_to_the_trash() {
        let node = node();
        let first = node.logs(8, 1, DAY);
        let second = node.logs(8, 2, DAY);
        let other = node.logs(9, 1, DAY);
        let scratch = node.scratch(8);
        let busy = node.retention.move_to_trash(JobId(8)).unwrap_err();
        assert_eq!((busy.kind(), first.exists()), (io::ErrorKind::ResourceBusy, true));
        fs::remove_dir(scratch).unwrap();
        let aside = node.retention.move_to_trash(JobId(8)).unwrap().unwrap();
        assert!(aside.starts_with(node.paths.trash()) && aside.join("0.2/0.out").exists());
        assert!(!first.exists() && !second.exists() && other.exists());
        assert_eq!(node.retention.move_to_trash(JobId(8)).unwrap(), None);
    }

    #[test]
    fn the_oldest_logs_are_removed_first_and_only_as_needed() {
        let node = node();
        let attempts: Vec<PathBuf> = [(8, 3), (9, 5), (10, 1), (11, 4)]
            .map(|(job, age)| node.logs(job, 1, age * DAY))
            .into();
        node.retention.remove_oldest_until(|freed| Ok(freed.attempts == 2)).unwrap();
        let exist: Vec<bool> = attempts.iter().map(|path| path.exists()).collect();
        assert_eq!(exist, [true, false, true, false]);
    }

    #[test]
    fn small_logs_are_kept_even_on_a_full_disk() {
        let node = node();
        let path = node.logs(8, 1, DAY);
        // A few kilobytes are less than the share that is spared, however full this disk is.
        node.retention.remove_for_space().unwrap();
        assert!(path.exists());
    }

    #[test]
    fn used_percent_rounds_down_and_does_not_overflow() {
        for (bytes, free, percent) in
            [(0, 0, 0), (100, 100, 0), (1_000, 199, 80), (u64::MAX, 0, 100)]
        {
            assert_eq!(used_percent(bytes, free), percent);
        }
    }
}
