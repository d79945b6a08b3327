//! Retention of logs and outputs on a node.
//!
//! A node is not informed when a job ends. A job that holds something here has a scratch directory,
//! which is removed with its last assignment. All other jobs have only attempts that have ended.
//! Their directories expire at the time in their [`Record`], or else `logs.keep` after their last
//! byte. When the disk fills up, attempts that have only logs are removed early, the oldest first.
//!
//! **Invariants:** nothing of a job that holds something on this node is removed. Outputs and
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

/// Says how long the output of a job is kept, in milliseconds; without it, as by default.
const KEEP: &str = "keep";
/// That is one number.
const KEEP_BYTES_MAX: usize = 32;
/// How deep the output of an attempt is looked at: streams and their parts, and what it left.
const PARTS_DEPTH: usize = 16;
/// A directory that was made so long ago is not of an assignment that is just beginning.
const SETTLED: Duration = Duration::from_secs(3_600);

/// What was removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Freed {
    /// Attempts whose output is gone.
    pub attempts: u64,
    /// Bytes that it took on the disk.
    pub bytes: u64,
    /// Files and directories, each of which takes an inode.
    pub files: u64,
}

/// The output of jobs that hold nothing on this node.
#[derive(Clone, Debug)]
pub struct Retention {
    paths: Paths,
}

/// The output of one attempt. The order is that in which it is given up.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Ended {
    written: SystemTime,
    path: PathBuf,
    bytes: u64,
    files: u64,
}

impl Retention {
    /// Of the node that has these directories.
    #[must_use]
    pub fn new(paths: &Paths) -> Retention {
        Retention { paths: paths.clone() }
    }

    /// Notes how long the output of a job is kept. Written by whoever knows its spec, before it
    /// has ended.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn note(&self, job: JobId, keep_ms: u64) -> io::Result<()> {
        let path = self.paths.logs().join(job.to_string()).join(KEEP);
        if keep_ms == Logs::DEFAULT.keep.ms() || path.exists() {
            return Ok(());
        }
        fs::write(path, keep_ms.to_string())
    }

    /// Removes output whose time is over.
    ///
    /// # Errors
    /// If there is no list of what is there.
    pub fn by_age(&self, now: SystemTime) -> io::Result<Freed> {
        let mut freed = Freed::default();
        for job in self.ended_jobs()? {
            // The guarantee ends when the cluster may have forgotten the job, and `yard rm` fails.
            let unguaranteed_ms = keep_ms(&job).saturating_sub(ENDED_LIFE_MS);
            for attempt in attempt_paths(&job) {
                let record = Record::read(&attempt);
                let until_ms = until_wall_ms(&attempt, record.as_ref());
                if until_ms.saturating_add(unguaranteed_ms) < wall_ms(now) {
                    self.remove(&ended(attempt), &mut freed);
                } else if let Some(files) = record.and_then(|record| record.undeclared)
                    && files.until_wall_ms < wall_ms(now)
                {
                    self.discard(&attempt.join(OUTPUTS).join(files.name));
                }
            }
            self.forget(&job, now);
        }
        Ok(freed)
    }

    /// Removes the oldest logs while more than `LOG_DISK_PERCENT_MAX` of the disk is used, or of
    /// its inodes. What takes no more than `LOG_SPARED_PERCENT` of them in all stays: removing that
    /// helps nobody.
    ///
    /// # Errors
    /// If the disk or the list cannot be read.
    pub fn by_share(&self) -> io::Result<Freed> {
        let is_helped =
            |bytes, files| Disk::of(self.paths.root()).map(|disk| disk.is_helped_by(bytes, files));
        if !is_helped(u64::MAX, u64::MAX)? {
            return Ok(Freed::default());
        }
        let (mut bytes, mut files) = (0u64, 0u64);
        for ended in self.ended_jobs()?.iter().flat_map(|job| expendable(job)) {
            bytes = bytes.saturating_add(ended.bytes);
            files = files.saturating_add(ended.files);
        }
        self.oldest_until(|freed| {
            let (bytes, files) =
                (bytes.saturating_sub(freed.bytes), files.saturating_sub(freed.files));
            Ok(!is_helped(bytes, files)?)
        })
    }

    /// Removes the oldest logs, one attempt after the other, until it is enough or nothing is
    /// left that could go. For disks that are about to be full.
    ///
    /// # Errors
    /// If the list cannot be read, or those of `enough`.
    pub fn oldest_until(
        &self,
        mut enough: impl FnMut(Freed) -> io::Result<bool>,
    ) -> io::Result<Freed> {
        let mut freed = Freed::default();
        while !enough(freed)? {
            let before = freed;
            for ended in self.oldest()? {
                if enough(freed)? {
                    return Ok(freed);
                }
                self.remove(&ended, &mut freed);
            }
            if freed == before {
                break;
            }
        }
        Ok(freed)
    }

    /// The oldest output, at most `LOGS_REMOVED_MAX` attempts.
    fn oldest(&self) -> io::Result<BTreeSet<Ended>> {
        let mut oldest = BTreeSet::new();
        for job in self.ended_jobs()? {
            for ended in expendable(&job) {
                oldest.insert(ended);
                if oldest.len() > LOGS_REMOVED_MAX {
                    oldest.pop_last();
                }
            }
        }
        Ok(oldest)
    }

    /// Directories with the output of jobs that hold nothing here.
    fn ended_jobs(&self) -> io::Result<Vec<PathBuf>> {
        let entries = match fs::read_dir(self.paths.logs()) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let mut jobs = Vec::new();
        for entry in entries {
            let entry = entry?;
            if job_of(&entry.path()).is_some_and(|job| !self.holds(job)) {
                jobs.push(entry.path());
            }
        }
        Ok(jobs)
    }

    /// Attempts of such jobs that have output here.
    ///
    /// # Errors
    /// If there is no list of what is there.
    pub fn ended_attempts(&self) -> io::Result<Vec<(JobId, TaskIndex, AttemptNumber)>> {
        let jobs = self.ended_jobs()?.into_iter().filter_map(|job| job_of(&job));
        let of_job = |job| {
            let attempts = self.attempts_of(job).into_iter();
            attempts.map(move |(task, attempt)| (job, task, attempt))
        };
        Ok(jobs.flat_map(of_job).collect())
    }

    /// The attempts of a job that have a directory here, sorted.
    pub fn attempts_of(&self, job: JobId) -> Vec<(TaskIndex, AttemptNumber)> {
        let numbers = |path: PathBuf| {
            let (task, attempt) = path.file_name()?.to_str()?.split_once('.')?;
            Some((task.parse().ok()?, AttemptNumber(attempt.parse().ok()?)))
        };
        let paths = attempt_paths(&self.paths.logs().join(job.to_string()));
        let mut found: Vec<_> = paths.filter_map(numbers).collect();
        found.sort_unstable();
        found
    }

    /// Takes all output of a job out of sight. Returns where it lies now, to be removed there;
    /// none: there is none.
    ///
    /// # Errors
    /// `ResourceBusy` if the job holds something on this node; else those of the file system.
    pub fn set_aside(&self, job: JobId) -> io::Result<Option<PathBuf>> {
        if self.holds(job) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let (from, grave) = (self.paths.logs().join(job.to_string()), self.grave());
        match fs::create_dir_all(self.paths.trash()).and_then(|()| fs::rename(&from, &grave)) {
            Ok(()) => Ok(Some(grave)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            // Not even for another name there is room.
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
        let of_job = |job: &PathBuf| {
            let all = attempt_paths(job).flat_map(|attempt| outputs(&attempt));
            let sizes = all.map(|output| size_of(&output)).filter(|size| size.files > 0);
            Some((job_of(job)?, sizes.map(|size| size.bytes).reduce(u64::saturating_add)?))
        };
        let mut jobs: Vec<_> = self.ended_jobs().iter().flatten().filter_map(of_job).collect();
        jobs.sort_by_key(|(job, bytes)| (Reverse(*bytes), *job));
        jobs
    }

    /// A new name in the trash.
    fn grave(&self) -> PathBuf {
        self.paths.trash().join(format!("logs-{:016x}", rand::random::<u64>()))
    }

    /// Whether a job has an assignment here. One that cannot be looked at counts as one that has.
    pub fn holds(&self, job: JobId) -> bool {
        match fs::read_dir(self.paths.jobs().join(job.to_string())) {
            Ok(mut entries) => entries.next().is_some(),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    /// Removes a directory. Returns whether all of it is gone.
    fn discard(&self, path: &Path) -> bool {
        let (trash, grave) = (self.paths.trash(), self.grave());
        let at = match fs::create_dir_all(&trash).and_then(|()| fs::rename(path, &grave)) {
            Ok(()) => grave.as_path(),
            // There is no space even for another name.
            Err(error) if is_full(&error) => path,
            // The next round tries again.
            Err(_) => return false,
        };
        // The next start of the agent finds what stays in the trash.
        remove(at, &mut || true) == Removed::All
    }

    fn remove(&self, ended: &Ended, freed: &mut Freed) {
        if !self.discard(&ended.path) {
            return;
        }
        freed.attempts += 1;
        freed.bytes = freed.bytes.saturating_add(ended.bytes);
        freed.files = freed.files.saturating_add(ended.files);
        // The directory of its job, which takes an inode too, goes with the last one.
        let Some(job) = ended.path.parent() else { return };
        if attempt_paths(job).next().is_none() && job_of(job).is_some_and(|id| !self.holds(id)) {
            let _ = fs::remove_file(job.join(KEEP));
            let _ = fs::remove_dir(job);
        }
    }

    /// Removes what is left of a job without output: its notes.
    fn forget(&self, job: &Path, now: SystemTime) {
        let settled = |path: &Path| {
            let modified = path.metadata().and_then(|found| found.modified());
            modified.is_ok_and(|at| now.duration_since(at).is_ok_and(|age| age > SETTLED))
        };
        if attempt_paths(job).next().is_some() || !settled(job) {
            return;
        }
        let entries = fs::read_dir(job).into_iter().flatten().flatten();
        entries.for_each(|entry| drop(fs::remove_file(entry.path())));
        let _ = fs::remove_dir(job);
    }
}

/// The job of a directory with output.
fn job_of(path: &Path) -> Option<JobId> {
    path.file_name()?.to_str()?.parse().ok().map(JobId)
}

/// The directories of a job's attempts.
fn attempt_paths(job: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(job).into_iter().flatten().flatten();
    let is_attempt = |entry: &DirEntry| entry.file_type().is_ok_and(|kind| kind.is_dir());
    entries.filter(is_attempt).map(|entry| entry.path())
}

fn ended(path: PathBuf) -> Ended {
    let found = path.metadata().and_then(|found| found.modified());
    let (mut written, mut bytes, mut files) = (found.unwrap_or(UNIX_EPOCH), 0u64, 1);
    let mut count = |Entry { above, name }: Entry<'_>, met| {
        let wanted = StatxFlags::BLOCKS | StatxFlags::MTIME;
        // A stream may be in parts: each is met once, as a directory and as what is in it.
        if matches!(met, WalkEvent::Directory | WalkEvent::Other)
            && let Ok(found) = stat_at(above, name, wanted)
        {
            bytes = bytes.saturating_add(found.stx_blocks.saturating_mul(512));
            files += 1;
            let seconds = u64::try_from(found.stx_mtime.tv_sec).unwrap_or(0);
            let at = UNIX_EPOCH.checked_add(Duration::new(seconds, found.stx_mtime.tv_nsec));
            written = written.max(at.unwrap_or(UNIX_EPOCH));
        }
        // Where jobs run as the agent, they can write there too.
        match files < FILE_ENTRIES_SCAN_MAX as u64 {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        }
    };
    if let Ok(open) = Root::of(&path).and_then(|root| root.entry().enter()) {
        // Broken off or not: that is what there is.
        let _ = walk(open, PARTS_DEPTH, &mut count);
    }
    Ended { written, path, bytes, files }
}

/// Whether an attempt has outputs or undeclared files.
fn has_outputs(attempt: &Path) -> bool {
    outputs(attempt).any(|output| !is_empty(&output))
}

fn outputs(attempt: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(attempt.join(OUTPUTS)).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The attempts of a job that may be removed early.
fn expendable(job: &Path) -> impl Iterator<Item = Ended> {
    let now_ms = wall_ms(SystemTime::now());
    let is_expendable = move |attempt: &PathBuf| {
        !has_outputs(attempt) || until_wall_ms(attempt, Record::read(attempt).as_ref()) < now_ms
    };
    attempt_paths(job).filter(is_expendable).map(ended)
}

/// Until when an attempt's outputs are guaranteed to stay, in milliseconds since 1970.
fn until_wall_ms(attempt: &Path, record: Option<&Record>) -> u64 {
    let by_last_byte = || {
        let keep_ms = attempt.parent().map_or(0, keep_ms).min(ENDED_LIFE_MS);
        wall_ms(ended(attempt.into()).written).saturating_add(keep_ms)
    };
    record.map_or_else(by_last_byte, |record| record.until_wall_ms)
}

fn wall_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn keep_ms(job: &Path) -> u64 {
    let text = files::read_text(&job.join(KEEP), KEEP_BYTES_MAX);
    let noted = text.ok().and_then(|text| text.trim().parse().ok());
    noted.unwrap_or(Logs::DEFAULT.keep.ms())
}

/// The disk that output is on. Some have no fixed number of inodes, and say 0.
#[derive(Clone, Copy, Debug)]
struct Disk {
    bytes: u64,
    free: u64,
    files: u64,
    free_files: u64,
}

impl Disk {
    fn of(path: &Path) -> io::Result<Disk> {
        let found = statvfs(path)?;
        let unit = found.fragment_size();
        let of_all = |blocks: u64| blocks.saturating_mul(unit);
        let (bytes, free) = (of_all(found.blocks()), of_all(found.blocks_available()));
        Ok(Disk { bytes, free, files: found.files(), free_files: found.files_available() })
    }

    /// Whether it is so full that something is to go, and what takes so much of it is worth it.
    fn is_helped_by(self, bytes: u64, files: u64) -> bool {
        let helps = |all: u64, free: u64, taken: u64| {
            used_percent(all, free) > LOG_DISK_PERCENT_MAX && taken > all / 100 * LOG_SPARED_PERCENT
        };
        helps(self.bytes, self.free, bytes) || helps(self.files, self.free_files, files)
    }
}

fn used_percent(all: u64, free: u64) -> u64 {
    let used = all.saturating_sub(free);
    (u128::from(used) * 100 / u128::from(all.max(1))) as u64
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
        /// Output of an attempt that was written last so long before now.
        fn output(&self, job: u64, attempt: u32, age: Duration) -> PathBuf {
            let at = self.paths.attempt_logs(JobId(job), 0, AttemptNumber(attempt));
            fs::create_dir_all(&at).unwrap();
            let file = fs::File::create(at.join("0.out")).unwrap();
            io::Write::write_all(&mut &file, &[b'x'; 8_192]).unwrap();
            file.set_modified(self.now - age).unwrap();
            fs::File::open(&at).unwrap().set_modified(self.now - age).unwrap();
            at
        }

        fn scratch(&self, job: u64) -> PathBuf {
            let id = AssignmentId { allocation: AllocationId(7), group: 0 };
            let at = self.paths.scratch(JobId(job), id);
            fs::create_dir_all(&at).unwrap();
            at
        }
    }

    #[test]
    fn output_goes_when_its_time_is_over_and_not_before() {
        let node = node();
        let (old, new) = (node.output(8, 1, 15 * DAY), node.output(8, 2, 13 * DAY));
        let freed = node.retention.by_age(node.now).unwrap();
        assert_eq!((freed.attempts, old.exists(), new.exists()), (1, false, true));
        assert!(freed.bytes >= 8_192, "{freed:?}");
        assert_eq!(node.retention.by_age(node.now).unwrap(), Freed::default());
    }

    #[test]
    fn a_job_says_how_long_its_output_is_kept() {
        let node = node();
        let (short, usual) = (node.output(8, 1, 2 * DAY), node.output(9, 1, 2 * DAY));
        node.retention.note(JobId(8), DAY.as_millis() as u64).unwrap();
        node.retention.note(JobId(9), Logs::DEFAULT.keep.ms()).unwrap();
        node.retention.by_age(node.now).unwrap();
        assert_eq!((short.exists(), usual.exists()), (false, true));
    }

    #[test]
    fn nothing_is_left_of_a_job_without_output() {
        let node = node();
        let at = node.output(8, 1, 15 * DAY);
        let job = at.parent().unwrap();
        fs::write(job.join("7-0.first"), "3").unwrap();
        // A moment ago something may still be beginning.
        node.retention.by_age(node.now).unwrap();
        assert!(job.exists());
        fs::File::open(job).unwrap().set_modified(node.now - DAY).unwrap();
        node.retention.by_age(node.now).unwrap();
        assert!(!job.exists());
    }

    #[test]
    fn output_of_a_job_that_holds_something_stays() {
        let node = node();
        let at = node.output(8, 1, 400 * DAY);
        let scratch = node.scratch(8);
        assert_eq!(node.retention.by_age(node.now).unwrap(), Freed::default());
        assert_eq!(node.retention.oldest_until(|_| Ok(false)).unwrap(), Freed::default());
        assert!(at.exists());
        fs::remove_dir(scratch).unwrap();
        assert_eq!(node.retention.oldest_until(|_| Ok(false)).unwrap().attempts, 1);
    }

    #[test]
    fn outputs_are_not_removed_for_space() {
        let node = node();
        let (trained, idle) = (node.output(8, 1, 9 * DAY), node.output(9, 1, DAY));
        fs::create_dir_all(trained.join("outputs/model")).unwrap();
        fs::write(trained.join("outputs/model/w"), [0; 5_000]).unwrap();
        fs::create_dir_all(idle.join("outputs/model")).unwrap();
        node.retention.oldest_until(|_| Ok(false)).unwrap();
        assert_eq!((trained.exists(), idle.exists()), (true, false));
        assert_eq!(node.retention.jobs_with_outputs(), [(JobId(8), 5_000)]);
    }

    #[test]
    fn outputs_and_undeclared_files_expire_at_their_recorded_times() {
        let node = node();
        let at = node.output(8, 1, 20 * DAY);
        let [model, workdir] = ["model", "workdir"].map(|name| at.join("outputs").join(name));
        [&model, &workdir].iter().for_each(|path| fs::create_dir_all(path.join("a")).unwrap());
        let day = |days: u32| node.now + days * DAY;
        let (name, note) = ("workdir".into(), String::new());
        let record = Record {
            until_wall_ms: wall_ms(day(20)),
            assignment: AssignmentId { allocation: AllocationId(7), group: 0 },
            login: None,
            outputs: Vec::new(),
            undeclared: Some(Undeclared { name, note, until_wall_ms: wall_ms(day(3)) }),
        };
        Record::update(&at, |_| record).unwrap();
        assert_eq!(node.retention.until_wall_ms(JobId(8), 0, AttemptNumber(1)), wall_ms(day(20)));
        let left_after = |days| {
            node.retention.by_age(day(days)).unwrap();
            (model.exists(), workdir.exists())
        };
        let expected = [(true, true), (true, false), (true, false), (false, false)];
        assert_eq!([3, 4, 20, 21].map(left_after), expected);
    }

    #[test]
    fn a_job_that_is_not_wanted_leaves_nothing() {
        let node = node();
        let (first, second) = (node.output(8, 1, DAY), node.output(8, 2, DAY));
        let (other, scratch) = (node.output(9, 1, DAY), node.scratch(8));
        let busy = node.retention.set_aside(JobId(8)).unwrap_err();
        assert_eq!((busy.kind(), first.exists()), (io::ErrorKind::ResourceBusy, true));
        fs::remove_dir(scratch).unwrap();
        let aside = node.retention.set_aside(JobId(8)).unwrap().unwrap();
        assert!(aside.starts_with(node.paths.trash()) && aside.join("0.2/0.out").exists());
        assert!(!first.exists() && !second.exists() && other.exists());
        assert_eq!(node.retention.set_aside(JobId(8)).unwrap(), None);
    }

    #[test]
    fn the_oldest_goes_first_and_no_more_than_needed() {
        let node = node();
        let kept: Vec<PathBuf> = [(8, 3), (9, 5), (10, 1), (11, 4)]
            .map(|(job, age)| node.output(job, 1, age * DAY))
            .into();
        node.retention.oldest_until(|freed| Ok(freed.attempts == 2)).unwrap();
        let there: Vec<bool> = kept.iter().map(|path| path.exists()).collect();
        assert_eq!(there, [true, false, true, false]);
    }

    #[test]
    fn what_takes_no_room_is_spared_by_a_full_disk() {
        let node = node();
        let at = node.output(8, 1, DAY);
        // A few kilobytes are less than the share that is spared, however full this disk is.
        node.retention.by_share().unwrap();
        assert!(at.exists());
    }

    #[test]
    fn shares_of_a_disk_are_percents() {
        for (bytes, free, percent) in
            [(0, 0, 0), (100, 100, 0), (1_000, 199, 80), (u64::MAX, 0, 100)]
        {
            assert_eq!(used_percent(bytes, free), percent);
        }
    }
}
