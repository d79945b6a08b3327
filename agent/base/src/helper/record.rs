//! The record of the checkpoints that an attempt has reported, on the job's own storage.
//!
//! A restored cluster knows only the checkpoints in its backup, and the nodes that know later ones
//! may be gone. The next attempt finds them in these files (docs/adr/0068).
//!
//! **Invariant:** `yard report` writes the record before it returns, so a job that deletes old
//! checkpoints only after that never deletes the one that its record names.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

/// The most bytes that are read of a record: enough for two checkpoints.
const RECORD_BYTES_MAX: u64 = 8 * 1024;

/// The path or URI of a checkpoint, and its step.
pub type Location = (Box<str>, u64);

/// The last checkpoints of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The newest one.
    pub last: Location,
    /// The one before it.
    pub previous: Option<Location>,
}

impl Record {
    /// Reads a record; none: the file is missing or damaged.
    #[must_use]
    pub fn read(path: &Path) -> Option<Record> {
        // Opening a named pipe would block.
        let file = path.is_file().then(|| File::open(path))?.ok()?;
        let text = io::read_to_string(file.take(RECORD_BYTES_MAX)).ok()?;
        let mut lines = text.split_inclusive('\n').map(|line| -> Option<Location> {
            let (step, uri) = line.strip_suffix('\n')?.split_once(' ')?;
            Some((uri.into(), step.parse().ok()?))
        });
        Some(Record { last: lines.next()??, previous: lines.next().flatten() })
    }

    /// Writes the record to a temporary file next to `path`, and calls `publish` to move it to
    /// `path`. `writer` distinguishes the nodes that may write concurrently.
    ///
    /// # Errors
    /// If a file operation fails.
    pub fn write(
        &self,
        path: &Path,
        writer: &str,
        publish: impl FnOnce(&Path, &Path) -> io::Result<()>,
    ) -> io::Result<()> {
        let checkpoints = std::iter::once(&self.last).chain(&self.previous);
        let text: String = checkpoints.map(|(uri, step)| format!("{step} {uri}\n")).collect();
        let temporary = path.with_file_name(format!(".yard-new-{writer}-{}", std::process::id()));
        let written = File::create(&temporary).and_then(|mut file| {
            file.write_all(text.as_bytes())?;
            file.sync_all()
        });
        let published = written.and_then(|()| publish(&temporary, path));
        let _ = fs::remove_file(temporary);
        published
    }
}

/// Where the records of a task are stored: in `$YARD_CHECKPOINT_DIR`, or above it if that belongs
/// to one attempt.
#[must_use]
pub fn directory<'a>(checkpoint_dir: &'a Path, attempt: &str) -> &'a Path {
    let is_per_attempt = checkpoint_dir.ends_with(format!("attempt-{attempt}"));
    checkpoint_dir.parent().filter(|_| is_per_attempt).unwrap_or(checkpoint_dir)
}

/// The file name prefix of the records of a task, `JOB.INDEX`. The id of the attempt's allocation
/// follows, which increases even across restores.
#[must_use]
pub fn prefix(task: &str) -> String {
    format!(".yard-report-{task}-")
}

/// Records a checkpoint that the shim has accepted. `variable` reads the environment of the rank.
///
/// # Errors
/// If a file operation fails. A missing directory is not an error: a job that reports URIs may
/// never create it.
pub fn add(
    checkpoint_dir: &Path,
    last: Location,
    variable: impl Fn(&str) -> Option<String>,
) -> io::Result<()> {
    let path_and_writer = || -> Option<(PathBuf, String)> {
        let assignment = variable("YARD_ASSIGNMENT")?;
        let (allocation, _) = assignment.rsplit('/').next()?.split_once('-')?;
        let task = format!("{}.{}", variable("YARD_JOB_ID")?, variable("YARD_TASK_INDEX")?);
        let directory = directory(checkpoint_dir, &variable("YARD_ATTEMPT")?);
        let writer = format!("{allocation}-{}", variable("YARD_NODE_RANK")?);
        Some((directory.join(prefix(&task) + allocation), writer))
    };
    // The process that reports for `checkpoint.format` is not a rank and lacks these variables. Its
    // checkpoints need no record.
    let Some((path, writer)) = path_and_writer() else { return Ok(()) };
    let previous = match Record::read(&path) {
        // Another node of the gang was faster.
        Some(old) if old.last.1 > last.1 => return Ok(()),
        Some(old) if old.last.0 == last.0 => old.previous,
        old => old.map(|old| old.last),
    };
    match (Record { last, previous }).write(&path, &writer, |from, to| fs::rename(from, to)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        written => written,
    }
}
