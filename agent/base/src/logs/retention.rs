//! Retention of logs and outputs on a node.
//!
//! A node is not informed when a job finishes, so it treats every job without an assignment on this
//! node as *finished*. A job with an assignment here has a scratch directory, which is removed with
//! its last assignment.
//!
//! A finished attempt's outputs are *guaranteed* to stay until the time in its [`OutputRecord`].
//! Without a record, the guarantee lasts for the job's `logs.keep` after the last write, but for at
//! most `FINISHED_JOB_RETENTION_MS`, the time for which the cluster keeps a finished job.
//!
//! The attempt's directory normally expires when the guarantee ends. If `logs.keep` is longer than
//! `FINISHED_JOB_RETENTION_MS`, the directory stays for the extra time too, without a guarantee.
//! *Undeclared files*, which the job wrote outside its outputs, have their own expiry time. So may
//! an output. One that is not yet *released* (see [`OutputRecord::held_outputs`]) outlives the
//! logs.
//!
//! A finished attempt is *removable* if it has only logs, or if its guarantee has ended. When the
//! disk fills up, removable attempts are removed early, oldest first.
//!
//! **Invariants:** while a job has an assignment on this node, none of its files are removed. Only
//! the command `yard rm` removes outputs before their guarantee ends, or undeclared files before
//! their own expiry time. Unless the disk is too full for a rename, an attempt's directory is
//! renamed before it is removed, so that readers never see half of an attempt.

use crate::disk::STAT_BLOCK_BYTES;
use crate::limits::{
    FILE_ENTRIES_SCAN_MAX, FINISHED_JOB_RETENTION_MS, LOG_DISK_PERCENT_MAX,
    LOG_GUARANTEED_DISK_PERCENT, LOG_REMOVAL_BATCH_MAX,
};
use crate::output_record::{self, OutputRecord};
use crate::output_size::{directory_size, has_no_files};
use crate::own_files::{ATTEMPT_LOGS, JOB_LOGS};
use crate::paths::{OUTPUTS_DIR, Paths, parse_assignment_tag};
use crate::tree::{RemoveOutcome, TreeEntry, WalkEvent, WalkRoot, remove, stat_at, walk};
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
use yard_runtime::ownership::{self, own_entries};
use yard_runtime::reserved_space::is_disk_full;

/// The file with a job's log retention time, in milliseconds. It is absent for the default.
const RETENTION_FILE: &str = "keep";
/// The size limit of `RETENTION_FILE`, which contains one number.
const RETENTION_FILE_BYTES_MAX: usize = 32;
/// The depth to which an attempt's directory is measured, including log segments and outputs.
const SCAN_DEPTH_MAX: usize = 16;
/// How long a job's directory without attempts must be unchanged before it is removed. A newer one
/// may belong to an assignment that is just starting.
const JOB_DIR_IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The totals of a removal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemovalTotals {
    /// The number of attempts whose directories were removed.
    pub attempt_count: u64,
    /// The disk space that was freed, in bytes.
    pub bytes: u64,
    /// The number of removed files and directories, each of which frees an inode.
    pub inode_count: u64,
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
    inode_count: u64,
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
    pub fn record_retention_time(&self, job: JobId, retention_ms: u64) -> io::Result<()> {
        let path = self.paths.logs_root().join(job.to_string()).join(RETENTION_FILE);
        if retention_ms == Logs::DEFAULT.keep.ms() || path.exists() {
            return Ok(());
        }
        fs::write(path, retention_ms.to_string())
    }

    /// Removes expired logs and outputs.
    ///
    /// # Errors
    /// If the log directory cannot be listed.
    pub fn remove_expired(&self, now: SystemTime) -> io::Result<RemovalTotals> {
        let mut freed = RemovalTotals::default();
        for job_dir in self.finished_job_dirs()? {
            // Outputs are guaranteed to stay only as long as the cluster keeps the finished job,
            // because `yard rm` cannot delete them afterwards. If `logs.keep` is longer than that,
            // they stay for the extra time too, but may be removed early when the disk fills up.
            let extra_retention_ms =
                read_retention_ms(&job_dir).saturating_sub(FINISHED_JOB_RETENTION_MS);
            for attempt_dir in attempt_dirs_of(&job_dir) {
                let record = OutputRecord::read(&attempt_dir);
                let guarantee_end_wall_ms = kept_until_wall_ms(&attempt_dir, record.as_ref());
                let have_logs_expired =
                    guarantee_end_wall_ms.saturating_add(extra_retention_ms) < wall_ms(now);
                if have_logs_expired && !holds_outputs(&attempt_dir, record.as_ref(), wall_ms(now))
                {
                    self.remove_attempt(&scan_attempt(attempt_dir), &mut freed);
                } else if let Some(record) = record {
                    self.remove_expired_parts(
                        &attempt_dir,
                        &record,
                        have_logs_expired,
                        wall_ms(now),
                    );
                }
            }
            self.remove_job_dir_if_unused(&job_dir, now);
        }
        Ok(freed)
    }

    /// Removes the expired outputs, undeclared files and logs of an attempt that stays.
    fn remove_expired_parts(
        &self,
        attempt_dir: &Path,
        record: &OutputRecord,
        have_logs_expired: bool,
        now_wall_ms: u64,
    ) {
        let names = record.outputs.iter().map(|output| &output.name);
        let names = names.chain(record.undeclared_files.iter().map(|files| &files.name));
        for name in names.filter(|name| record.expiry_wall_ms(name) < now_wall_ms) {
            self.remove_via_trash(&attempt_dir.join(OUTPUTS_DIR).join(name));
        }
        if have_logs_expired {
            let entries = fs::read_dir(attempt_dir).into_iter().flatten().flatten();
            let is_kept = |entry: &DirEntry| {
                entry.file_name() == OUTPUTS_DIR || entry.file_name() == output_record::FILE_NAME
            };
            for entry in entries.filter(|entry| !is_kept(entry)) {
                self.remove_via_trash(&entry.path());
            }
        }
    }

    /// Removes the oldest removable attempts while more than `LOG_DISK_PERCENT_MAX` of the disk's
    /// space or inodes is used. Stops once the remaining ones use at most
    /// `LOG_GUARANTEED_DISK_PERCENT` of the disk, since removing them would not help.
    ///
    /// # Errors
    /// If the disk cannot be queried, or the log directory cannot be listed.
    pub fn remove_oldest_if_low_on_space(&self) -> io::Result<RemovalTotals> {
        let needs_cleanup = |removable_bytes, removable_inodes| {
            DiskSpace::read(self.paths.root())
                .map(|disk| disk.needs_cleanup(removable_bytes, removable_inodes))
        };
        // Skip the scan if the disk would need no cleanup even with attempts of any size.
        if !needs_cleanup(u64::MAX, u64::MAX)? {
            return Ok(RemovalTotals::default());
        }
        let mut removable_bytes = 0u64;
        let mut removable_inodes = 0u64;
        for attempt in
            self.finished_job_dirs()?.iter().flat_map(|job_dir| removable_attempts(job_dir))
        {
            removable_bytes = removable_bytes.saturating_add(attempt.bytes);
            removable_inodes = removable_inodes.saturating_add(attempt.inode_count);
        }
        self.remove_oldest_until(|freed| {
            let remaining_bytes = removable_bytes.saturating_sub(freed.bytes);
            let remaining_inodes = removable_inodes.saturating_sub(freed.inode_count);
            Ok(!needs_cleanup(remaining_bytes, remaining_inodes)?)
        })
    }

    /// Removes the oldest logs, one attempt at a time, until `has_freed_enough` returns true or no
    /// removable logs remain. Logs that have not expired are removed too.
    ///
    /// # Errors
    /// If the log directory cannot be listed, or `has_freed_enough` fails.
    pub fn remove_oldest_until(
        &self,
        mut has_freed_enough: impl FnMut(RemovalTotals) -> io::Result<bool>,
    ) -> io::Result<RemovalTotals> {
        let mut freed = RemovalTotals::default();
        while !has_freed_enough(freed)? {
            let freed_before_batch = freed;
            for attempt in self.oldest_removable_attempts()? {
                if has_freed_enough(freed)? {
                    return Ok(freed);
                }
                self.remove_attempt(&attempt, &mut freed);
            }
            if freed == freed_before_batch {
                break;
            }
        }
        Ok(freed)
    }

    /// The oldest removable attempts, at most `LOG_REMOVAL_BATCH_MAX`.
    fn oldest_removable_attempts(&self) -> io::Result<BTreeSet<FinishedAttempt>> {
        let mut oldest_attempts = BTreeSet::new();
        for job_dir in self.finished_job_dirs()? {
            for attempt in removable_attempts(&job_dir) {
                oldest_attempts.insert(attempt);
                if oldest_attempts.len() > LOG_REMOVAL_BATCH_MAX {
                    oldest_attempts.pop_last();
                }
            }
        }
        Ok(oldest_attempts)
    }

    /// The log directories of the jobs that have no assignment on this node.
    fn finished_job_dirs(&self) -> io::Result<Vec<PathBuf>> {
        let entries = match fs::read_dir(self.paths.logs_root()) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let mut job_dirs = Vec::new();
        for entry in entries {
            let entry = entry?;
            if job_of(&entry.path()).is_some_and(|job| !self.has_assignment(job)) {
                job_dirs.push(entry.path());
            }
        }
        Ok(job_dirs)
    }

    /// The attempts with logs on this node, of the jobs that have no assignment here.
    ///
    /// # Errors
    /// If the log directory cannot be listed.
    pub fn finished_attempts(&self) -> io::Result<Vec<(JobId, TaskIndex, AttemptNumber)>> {
        let jobs = self.finished_job_dirs()?.into_iter().filter_map(|job_dir| job_of(&job_dir));
        let job_attempts = |job| {
            let attempts = self.attempts_of(job).into_iter();
            attempts.map(move |(task, attempt)| (job, task, attempt))
        };
        Ok(jobs.flat_map(job_attempts).collect())
    }

    /// The attempts of a job that have a directory here, sorted.
    pub fn attempts_of(&self, job: JobId) -> Vec<(TaskIndex, AttemptNumber)> {
        let parse_dir_name = |path: PathBuf| {
            let (task, attempt) = path.file_name()?.to_str()?.split_once('.')?;
            Some((task.parse().ok()?, AttemptNumber(attempt.parse().ok()?)))
        };
        // The names suffice, since nothing is deleted here.
        let entries = fs::read_dir(self.paths.logs_root().join(job.to_string()));
        let is_dir = |entry: &DirEntry| entry.file_type().is_ok_and(|file_type| file_type.is_dir());
        let attempt_dirs = entries.into_iter().flatten().flatten().filter(is_dir);
        let attempt_dirs = attempt_dirs.map(|entry| entry.path());
        let mut attempts: Vec<_> = attempt_dirs.filter_map(parse_dir_name).collect();
        attempts.sort_unstable();
        attempts
    }

    /// Moves a job's logs and outputs to the trash. Returns the paths that the caller must remove.
    ///
    /// # Errors
    /// `ResourceBusy` if the job has an assignment on this node, or the error of a file operation.
    pub fn move_to_trash(&self, job: JobId) -> io::Result<Vec<PathBuf>> {
        if self.has_assignment(job) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let job_dir = self.paths.logs_root().join(job.to_string());
        // This is the directory itself, unless it has foreign entries.
        let own_paths = ownership::survey(&job_dir, JOB_LOGS).map_err(io::Error::other)?.own;
        let move_path = |path: PathBuf| {
            let trash_path = self.new_trash_path();
            match fs::create_dir_all(self.paths.trash())
                .and_then(|()| fs::rename(&path, &trash_path))
            {
                Ok(()) => Some(Ok(trash_path)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                // The disk is too full even for a rename, so the path is removed in place.
                Err(error) if is_disk_full(&error) => Some(Ok(path)),
                Err(error) => Some(Err(error)),
            }
        };
        own_paths.into_iter().filter_map(move_path).collect()
    }

    /// Until when an attempt's outputs are guaranteed to stay, in milliseconds since 1970.
    pub fn kept_until_wall_ms(&self, job: JobId, task: TaskIndex, attempt: AttemptNumber) -> u64 {
        let path = self.paths.attempt_logs(job, task, attempt);
        kept_until_wall_ms(&path, OutputRecord::read(&path).as_ref())
    }

    /// The finished jobs that have outputs here, with their total size in bytes, largest first.
    pub fn output_bytes_by_job(&self) -> Vec<(JobId, u64)> {
        let job_with_output_bytes = |job_dir: &PathBuf| {
            let output_paths =
                attempt_dirs_of(job_dir).flat_map(|attempt_dir| output_dirs_of(&attempt_dir));
            let sizes = output_paths
                .map(|output| directory_size(&output))
                .filter(|size| size.file_count > 0);
            Some((job_of(job_dir)?, sizes.map(|size| size.bytes).reduce(u64::saturating_add)?))
        };
        let mut jobs: Vec<_> =
            self.finished_job_dirs().iter().flatten().filter_map(job_with_output_bytes).collect();
        jobs.sort_by_key(|(job, bytes)| (Reverse(*bytes), *job));
        jobs
    }

    /// A new, unique path in the trash.
    fn new_trash_path(&self) -> PathBuf {
        self.paths.trash().join(format!("logs-{:016x}", rand::random::<u64>()))
    }

    /// Whether a job has an assignment here. Also true if its scratch directory cannot be read.
    pub fn has_assignment(&self, job: JobId) -> bool {
        match fs::read_dir(self.paths.scratch_root().join(job.to_string())) {
            Ok(entries) => entries
                .flatten()
                .any(|entry| entry.file_name().to_str().and_then(parse_assignment_tag).is_some()),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    /// Removes a directory. Returns whether all of it is gone.
    fn remove_via_trash(&self, path: &Path) -> bool {
        let trash = self.paths.trash();
        let trash_path = self.new_trash_path();
        let target = match fs::create_dir_all(&trash).and_then(|()| fs::rename(path, &trash_path)) {
            Ok(()) => trash_path.as_path(),
            // The disk is too full even for a rename, so the directory is removed in place.
            Err(error) if is_disk_full(&error) => path,
            // The next cleanup tries again.
            Err(_) => return false,
        };
        // Leftovers in the trash are removed when the agent next starts.
        let mut always_continue = || true;
        remove(target, &mut always_continue) == RemoveOutcome::Complete
    }

    fn remove_attempt(&self, attempt: &FinishedAttempt, freed: &mut RemovalTotals) {
        if !self.remove_via_trash(&attempt.path) {
            return;
        }
        freed.attempt_count += 1;
        freed.bytes = freed.bytes.saturating_add(attempt.bytes);
        freed.inode_count = freed.inode_count.saturating_add(attempt.inode_count);
        // The job's directory uses an inode too, so remove it with its last attempt.
        let Some(job_dir) = attempt.path.parent() else { return };
        if attempt_dirs_of(job_dir).next().is_none()
            && job_of(job_dir).is_some_and(|job| !self.has_assignment(job))
            && ownership::is_private_directory(job_dir)
        {
            let _ = fs::remove_file(job_dir.join(RETENTION_FILE));
            let _ = fs::remove_dir(job_dir);
        }
    }

    /// Removes a job's directory, including its metadata files, if it has no attempts left and has
    /// been unchanged for `JOB_DIR_IDLE_TIMEOUT`.
    fn remove_job_dir_if_unused(&self, job_dir: &Path, now: SystemTime) {
        let is_idle = |path: &Path| {
            let modified = path.metadata().and_then(|metadata| metadata.modified());
            modified.is_ok_and(|modified_at| {
                now.duration_since(modified_at).is_ok_and(|age| age > JOB_DIR_IDLE_TIMEOUT)
            })
        };
        if attempt_dirs_of(job_dir).next().is_some() || !is_idle(job_dir) {
            return;
        }
        own_entries(job_dir, JOB_LOGS).for_each(|path| drop(fs::remove_file(path)));
        if ownership::is_private_directory(job_dir) {
            let _ = fs::remove_dir(job_dir);
        }
    }
}

/// The job that a log directory belongs to.
fn job_of(job_dir: &Path) -> Option<JobId> {
    job_dir.file_name()?.to_str()?.parse().ok().map(JobId)
}

/// The directories of a job's attempts.
fn attempt_dirs_of(job_dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    own_entries(job_dir, ATTEMPT_LOGS)
}

/// Measures an attempt's directory, and finds the time of its last write.
fn scan_attempt(path: PathBuf) -> FinishedAttempt {
    let modified = path.metadata().and_then(|metadata| metadata.modified());
    let mut last_write_at = modified.unwrap_or(UNIX_EPOCH);
    let mut bytes = 0u64;
    let mut inode_count = 1;
    let mut count_entry = |TreeEntry { parent, name }: TreeEntry<'_>, event| {
        let fields = StatxFlags::BLOCKS | StatxFlags::MTIME;
        // A directory, such as that of a stream's segments, also takes blocks and an inode itself.
        if matches!(event, WalkEvent::Directory | WalkEvent::NonDirectory)
            && let Ok(stat) = stat_at(parent, name, fields)
        {
            bytes = bytes.saturating_add(stat.stx_blocks.saturating_mul(STAT_BLOCK_BYTES));
            inode_count += 1;
            let seconds = u64::try_from(stat.stx_mtime.tv_sec).unwrap_or(0);
            let mtime = UNIX_EPOCH.checked_add(Duration::new(seconds, stat.stx_mtime.tv_nsec));
            last_write_at = last_write_at.max(mtime.unwrap_or(UNIX_EPOCH));
        }
        // Limit the scan: jobs that run as the agent's account can create files here too.
        if inode_count < FILE_ENTRIES_SCAN_MAX as u64 {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    };
    if let Ok(directory) = WalkRoot::open(&path).and_then(|root| root.entry().open_directory()) {
        // If the walk stops early, the partial totals are used.
        let _ = walk(directory, SCAN_DEPTH_MAX, &mut count_entry);
    }
    FinishedAttempt { last_write_at, path, bytes, inode_count }
}

/// Whether an attempt has outputs or undeclared files.
fn has_outputs(attempt_dir: &Path) -> bool {
    output_dirs_of(attempt_dir).any(|output| !has_no_files(&output))
}

/// Whether an attempt has files in an output that the node must keep.
fn holds_outputs(attempt_dir: &Path, record: Option<&OutputRecord>, now_wall_ms: u64) -> bool {
    let mut held = record.into_iter().flat_map(|record| record.held_outputs(now_wall_ms));
    held.any(|output| !has_no_files(&attempt_dir.join(OUTPUTS_DIR).join(&output.name)))
}

fn output_dirs_of(attempt_dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(attempt_dir.join(OUTPUTS_DIR))
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

/// The attempts of a job that may be removed early: those without outputs, or whose guarantee has
/// ended.
fn removable_attempts(job_dir: &Path) -> impl Iterator<Item = FinishedAttempt> {
    let now_wall_ms = wall_ms(SystemTime::now());
    let is_removable = move |attempt_dir: &PathBuf| {
        let record = OutputRecord::read(attempt_dir);
        !has_outputs(attempt_dir)
            || kept_until_wall_ms(attempt_dir, record.as_ref()) < now_wall_ms
                && !holds_outputs(attempt_dir, record.as_ref(), now_wall_ms)
    };
    attempt_dirs_of(job_dir).filter(is_removable).map(scan_attempt)
}

/// Until when an attempt's outputs are guaranteed to stay, in milliseconds since 1970.
fn kept_until_wall_ms(attempt_dir: &Path, record: Option<&OutputRecord>) -> u64 {
    let from_last_write = || {
        let guaranteed_ms =
            attempt_dir.parent().map_or(0, read_retention_ms).min(FINISHED_JOB_RETENTION_MS);
        wall_ms(scan_attempt(attempt_dir.into()).last_write_at).saturating_add(guaranteed_ms)
    };
    record.map_or_else(from_last_write, |record| record.kept_until_wall_ms)
}

fn wall_ms(time: SystemTime) -> u64 {
    let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// The job's `logs.keep`, as recorded in its directory.
fn read_retention_ms(job_dir: &Path) -> u64 {
    let text = files::read_text(&job_dir.join(RETENTION_FILE), RETENTION_FILE_BYTES_MAX);
    let recorded_ms = text.ok().and_then(|text| text.trim().parse().ok());
    recorded_ms.unwrap_or(Logs::DEFAULT.keep.ms())
}

/// The total and free space of the disk that holds the logs. File systems without a fixed number of
/// inodes report 0 `total_inodes`.
#[derive(Clone, Copy, Debug)]
struct DiskSpace {
    total_bytes: u64,
    free_bytes: u64,
    total_inodes: u64,
    free_inodes: u64,
}

impl DiskSpace {
    fn read(path: &Path) -> io::Result<DiskSpace> {
        let stat = statvfs(path)?;
        let block_bytes = stat.fragment_size();
        let to_bytes = |blocks: u64| blocks.saturating_mul(block_bytes);
        let total_bytes = to_bytes(stat.blocks());
        let free_bytes = to_bytes(stat.blocks_available());
        Ok(DiskSpace {
            total_bytes,
            free_bytes,
            total_inodes: stat.files(),
            free_inodes: stat.files_available(),
        })
    }

    /// Whether the disk is too full, and the removable attempts use more than
    /// `LOG_GUARANTEED_DISK_PERCENT` of it.
    fn needs_cleanup(self, removable_bytes: u64, removable_inodes: u64) -> bool {
        let is_over_limit = |total: u64, free: u64, removable_amount: u64| {
            used_percent(total, free) > LOG_DISK_PERCENT_MAX
                && removable_amount > total / 100 * LOG_GUARANTEED_DISK_PERCENT
        };
        is_over_limit(self.total_bytes, self.free_bytes, removable_bytes)
            || is_over_limit(self.total_inodes, self.free_inodes, removable_inodes)
    }
}

fn used_percent(total: u64, free: u64) -> u64 {
    let used = total.saturating_sub(free);
    (u128::from(used) * 100 / u128::from(total.max(1))) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output_record::{DeclaredOutput, UndeclaredFiles};
    use yard_common::id::AllocationId;
    use yard_core::agent::AssignmentId;

    const DAY: Duration = Duration::from_secs(24 * 3_600);

    struct TestNode {
        _directory: tempfile::TempDir,
        paths: Paths,
        retention: Retention,
        now: SystemTime,
    }

    fn test_node() -> TestNode {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let retention = Retention::new(&paths);
        TestNode { _directory: directory, paths, retention, now: SystemTime::now() }
    }

    impl TestNode {
        /// Creates the logs of an attempt that last wrote `age` ago.
        fn create_logs(&self, job: u64, attempt: u32, age: Duration) -> PathBuf {
            let path = self.paths.attempt_logs(JobId(job), 0, AttemptNumber(attempt));
            crate::task_files::create_directories(&path, 0o711).unwrap();
            let file = fs::File::create(path.join("0.out")).unwrap();
            io::Write::write_all(&mut &file, &[b'x'; 8_192]).unwrap();
            file.set_modified(self.now - age).unwrap();
            fs::File::open(&path).unwrap().set_modified(self.now - age).unwrap();
            path
        }

        /// Creates a scratch directory, so that the job counts as having an assignment.
        fn create_scratch(&self, job: u64) -> PathBuf {
            let id = AssignmentId { allocation: AllocationId(7), group_index: 0 };
            let path = self.paths.scratch(JobId(job), id);
            fs::create_dir_all(&path).unwrap();
            path
        }
    }

    #[test]
    fn logs_are_removed_only_after_they_expire() {
        let node = test_node();
        let expired_dir = node.create_logs(8, 1, 15 * DAY);
        let unexpired_dir = node.create_logs(8, 2, 13 * DAY);
        let freed = node.retention.remove_expired(node.now).unwrap();
        assert_eq!(
            (freed.attempt_count, expired_dir.exists(), unexpired_dir.exists()),
            (1, false, true)
        );
        assert!(freed.bytes >= 8_192, "{freed:?}");
        assert_eq!(node.retention.remove_expired(node.now).unwrap(), RemovalTotals::default());
    }

    #[test]
    fn a_job_can_set_its_retention_time() {
        let node = test_node();
        let short_retention_dir = node.create_logs(8, 1, 2 * DAY);
        let default_retention_dir = node.create_logs(9, 1, 2 * DAY);
        node.retention.record_retention_time(JobId(8), DAY.as_millis() as u64).unwrap();
        node.retention.record_retention_time(JobId(9), Logs::DEFAULT.keep.ms()).unwrap();
        node.retention.remove_expired(node.now).unwrap();
        assert_eq!((short_retention_dir.exists(), default_retention_dir.exists()), (false, true));
    }

    #[test]
    fn the_directory_of_a_job_without_logs_is_removed() {
        let node = test_node();
        let path = node.create_logs(8, 1, 15 * DAY);
        let job_dir = path.parent().unwrap();
        // A metadata file does not prevent the removal. This one holds the first rank of assignment
        // `7-0`.
        fs::write(job_dir.join("7-0.first"), "3").unwrap();
        // The directory changed recently, so an assignment may still be starting.
        node.retention.remove_expired(node.now).unwrap();
        assert!(job_dir.exists());
        fs::File::open(job_dir).unwrap().set_modified(node.now - DAY).unwrap();
        node.retention.remove_expired(node.now).unwrap();
        assert!(!job_dir.exists());
    }

    #[test]
    fn logs_of_a_job_with_an_assignment_are_kept() {
        let never_enough = |_: RemovalTotals| Ok(false);
        let node = test_node();
        let path = node.create_logs(8, 1, 400 * DAY);
        let scratch = node.create_scratch(8);
        assert_eq!(node.retention.remove_expired(node.now).unwrap(), RemovalTotals::default());
        assert_eq!(
            node.retention.remove_oldest_until(never_enough).unwrap(),
            RemovalTotals::default()
        );
        assert!(path.exists());
        fs::remove_dir(scratch).unwrap();
        assert_eq!(node.retention.remove_oldest_until(never_enough).unwrap().attempt_count, 1);
    }

    #[test]
    fn outputs_are_not_removed_for_space() {
        let never_enough = |_: RemovalTotals| Ok(false);
        let node = test_node();
        let with_output = node.create_logs(8, 1, 9 * DAY);
        let with_empty_output = node.create_logs(9, 1, DAY);
        fs::create_dir_all(with_output.join("outputs/model")).unwrap();
        fs::write(with_output.join("outputs/model/w"), [0; 5_000]).unwrap();
        fs::create_dir_all(with_empty_output.join("outputs/model")).unwrap();
        node.retention.remove_oldest_until(never_enough).unwrap();
        assert_eq!((with_output.exists(), with_empty_output.exists()), (true, false));
        assert_eq!(node.retention.output_bytes_by_job(), [(JobId(8), 5_000)]);
    }

    #[test]
    fn outputs_and_undeclared_files_expire_at_their_recorded_times() {
        let node = test_node();
        let path = node.create_logs(8, 1, 20 * DAY);
        let [model, workdir] = ["model", "workdir"].map(|name| path.join("outputs").join(name));
        [&model, &workdir].iter().for_each(|path| fs::create_dir_all(path.join("a")).unwrap());
        let in_days = |days: u32| node.now + days * DAY;
        let record = OutputRecord {
            kept_until_wall_ms: wall_ms(in_days(20)),
            assignment: AssignmentId { allocation: AllocationId(7), group_index: 0 },
            login: None,
            outputs: Vec::new(),
            seals: Vec::new(),
            undeclared_files: Some(UndeclaredFiles {
                name: "workdir".into(),
                collection_error: String::new(),
                expires_at_wall_ms: wall_ms(in_days(3)),
            }),
        };
        OutputRecord::update(&path, |_| record).unwrap();
        assert_eq!(
            node.retention.kept_until_wall_ms(JobId(8), 0, AttemptNumber(1)),
            wall_ms(in_days(20))
        );
        let exist_after_days = |days| {
            node.retention.remove_expired(in_days(days)).unwrap();
            (model.exists(), workdir.exists())
        };
        let expected = [(true, true), (true, false), (true, false), (false, false)];
        assert_eq!([3, 4, 20, 21].map(exist_after_days), expected);
    }

    #[test]
    fn an_output_outlives_its_logs_until_it_is_released_or_expires() {
        let node = test_node();
        let path = node.create_logs(8, 1, DAY);
        let in_days = |days: u32| node.now + days * DAY;
        let output = |name: &str, expires_at_wall_ms| {
            fs::create_dir_all(path.join("outputs").join(name)).unwrap();
            fs::write(path.join("outputs").join(name).join("w"), "w").unwrap();
            DeclaredOutput { name: name.into(), expires_at_wall_ms, ..Default::default() }
        };
        let mut record = OutputRecord {
            kept_until_wall_ms: wall_ms(node.now - DAY),
            assignment: AssignmentId { allocation: AllocationId(7), group_index: 0 },
            login: None,
            outputs: vec![output("model", None), output("plots", Some(wall_ms(in_days(5))))],
            seals: Vec::new(),
            undeclared_files: None,
        };
        OutputRecord::update(&path, |_| record.clone()).unwrap();
        let exist_after_days = |days| {
            node.retention.remove_oldest_until(|_| Ok(false)).unwrap();
            node.retention.remove_expired(in_days(days)).unwrap();
            ["0.out", "outputs/plots", "outputs/model"].map(|name| path.join(name).exists())
        };
        assert_eq!([1, 400].map(exist_after_days), [[false, true, true], [false, false, true]]);
        record.outputs[0].is_released = true;
        OutputRecord::update(&path, |_| record).unwrap();
        assert_eq!(exist_after_days(400), [false; 3]);
    }

    #[test]
    fn all_logs_of_a_finished_job_are_moved_to_the_trash() {
        let node = test_node();
        let first_attempt = node.create_logs(8, 1, DAY);
        let second_attempt = node.create_logs(8, 2, DAY);
        let other_job = node.create_logs(9, 1, DAY);
        let scratch = node.create_scratch(8);
        let busy_error = node.retention.move_to_trash(JobId(8)).unwrap_err();
        assert_eq!(
            (busy_error.kind(), first_attempt.exists()),
            (io::ErrorKind::ResourceBusy, true)
        );
        fs::remove_dir(scratch).unwrap();
        let trash_paths = node.retention.move_to_trash(JobId(8)).unwrap();
        assert!(
            trash_paths[0].starts_with(node.paths.trash())
                && trash_paths[0].join("0.2/0.out").exists()
        );
        assert!(!first_attempt.exists() && !second_attempt.exists() && other_job.exists());
        assert!(node.retention.move_to_trash(JobId(8)).unwrap().is_empty());
    }

    #[test]
    fn foreign_files_that_resemble_logs_are_never_removed() {
        use std::os::unix::fs::PermissionsExt;
        let node = test_node();
        let logs_root = node.paths.logs_root();
        let foreign = ["2024/", "2025/keep", "2026/app.log", "2026/01/a", "2026/12.24/notes"];
        for relative_path in foreign {
            let (directory, name) = relative_path.rsplit_once('/').unwrap();
            fs::create_dir_all(logs_root.join(directory)).unwrap();
            fs::set_permissions(logs_root.join(directory), fs::Permissions::from_mode(0o755))
                .unwrap();
            if !name.is_empty() {
                fs::write(logs_root.join(relative_path), "text").unwrap();
            }
        }
        let removals: [&dyn Fn(); 3] = [
            &|| drop(node.retention.remove_expired(node.now + 400 * DAY)),
            &|| drop(node.retention.remove_oldest_until(|_| Ok(false))),
            &|| drop(node.retention.move_to_trash(JobId(2026))),
        ];
        for removal in removals {
            // A real job has the number of the foreign directory.
            let attempt_dir = node.create_logs(2026, 1, DAY);
            removal();
            assert!(!attempt_dir.exists());
            foreign.iter().for_each(|path| assert!(logs_root.join(path).exists(), "{path}"));
        }
    }

    #[test]
    fn the_oldest_logs_are_removed_first_and_only_as_needed() {
        let node = test_node();
        let attempts: Vec<PathBuf> = [(8, 3), (9, 5), (10, 1), (11, 4)]
            .map(|(job, age_days)| node.create_logs(job, 1, age_days * DAY))
            .into();
        node.retention.remove_oldest_until(|freed| Ok(freed.attempt_count == 2)).unwrap();
        let still_exist: Vec<bool> = attempts.iter().map(|path| path.exists()).collect();
        assert_eq!(still_exist, [true, false, true, false]);
    }

    #[test]
    fn small_logs_are_kept_even_on_a_full_disk() {
        let node = test_node();
        let path = node.create_logs(8, 1, DAY);
        // A few kilobytes are below `LOG_GUARANTEED_DISK_PERCENT`, however full this disk is.
        node.retention.remove_oldest_if_low_on_space().unwrap();
        assert!(path.exists());
    }

    #[test]
    fn used_percent_rounds_down_and_does_not_overflow() {
        for (total, free, percent) in
            [(0, 0, 0), (100, 100, 0), (1_000, 199, 80), (u64::MAX, 0, 100)]
        {
            assert_eq!(used_percent(total, free), percent);
        }
    }
}
