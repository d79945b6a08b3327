//! The *checkpoint record*: a file on the job's own storage that names the last checkpoints that an
//! attempt has reported.
//!
//! A restored cluster knows only the checkpoints that were reported before its backup, and the
//! nodes that reported later ones may be gone. The next attempt finds those later checkpoints
//! through these records (docs/adr/backups.md).
//!
//! **Invariant:** `yard report` writes the record before it returns. So the newest checkpoint in a
//! record has never been deleted, provided that the job deletes old checkpoints only after it has
//! reported a new one.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

/// The size limit for reading a record: enough for two checkpoints.
const RECORD_BYTES_MAX: u64 = 8 * 1024;

/// The path or URI of a checkpoint, and its step.
pub type CheckpointLocation = (Box<str>, u64);

/// The last two checkpoints of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointRecord {
    /// The newest checkpoint.
    pub last: CheckpointLocation,
    /// The checkpoint before it.
    pub previous: Option<CheckpointLocation>,
}

impl CheckpointRecord {
    /// Reads a record; `None` if the file is missing or damaged.
    #[must_use]
    pub fn read(path: &Path) -> Option<CheckpointRecord> {
        // Opening a named pipe would block.
        if !path.is_file() {
            return None;
        }
        let file = File::open(path).ok()?;
        let text = io::read_to_string(file.take(RECORD_BYTES_MAX)).ok()?;
        let mut checkpoints =
            text.split_inclusive('\n').map(|line| -> Option<CheckpointLocation> {
                let (step, uri) = line.strip_suffix('\n')?.split_once(' ')?;
                Some((uri.into(), step.parse().ok()?))
            });
        Some(CheckpointRecord {
            last: checkpoints.next()??,
            previous: checkpoints.next().flatten(),
        })
    }

    /// Writes the record to a temporary file next to `path`, and calls `move_into_place` with both
    /// paths. `writer_id` distinguishes the nodes that may write concurrently.
    ///
    /// # Errors
    /// If a file operation fails.
    pub fn write(
        &self,
        path: &Path,
        writer_id: &str,
        move_into_place: impl FnOnce(&Path, &Path) -> io::Result<()>,
    ) -> io::Result<()> {
        let checkpoints = std::iter::once(&self.last).chain(&self.previous);
        let text: String = checkpoints.map(|(uri, step)| format!("{step} {uri}\n")).collect();
        let temporary =
            path.with_file_name(format!(".yard-new-{writer_id}-{}", std::process::id()));
        let write_result = File::create(&temporary).and_then(|mut file| {
            file.write_all(text.as_bytes())?;
            file.sync_all()
        });
        let move_result = write_result.and_then(|()| move_into_place(&temporary, path));
        let _ = fs::remove_file(temporary);
        move_result
    }
}

/// The directory for a task's records: `$YARD_CHECKPOINT_DIR`, or its parent if it is a per-attempt
/// directory.
#[must_use]
pub fn records_directory<'a>(checkpoint_dir: &'a Path, attempt: &str) -> &'a Path {
    let is_per_attempt = checkpoint_dir.ends_with(format!("attempt-{attempt}"));
    checkpoint_dir.parent().filter(|_| is_per_attempt).unwrap_or(checkpoint_dir)
}

/// The file name prefix of the records of `task`, which is given as `JOB.INDEX`. The rest of a file
/// name is the attempt's allocation id, which increases even across restores.
#[must_use]
pub fn file_name_prefix(task: &str) -> String {
    format!(".yard-report-{task}-")
}

/// Records a checkpoint that the shim has accepted. `read_env` reads an environment variable of the
/// rank.
///
/// # Errors
/// If a file operation fails. A missing directory is not an error: a job that reports URIs may
/// never create it.
pub fn record_checkpoint(
    checkpoint_dir: &Path,
    checkpoint: CheckpointLocation,
    read_env: impl Fn(&str) -> Option<String>,
) -> io::Result<()> {
    let path_and_writer_id = || -> Option<(PathBuf, String)> {
        // `YARD_ASSIGNMENT` has the form `DATA_DIRECTORY/ALLOCATION_ID-GROUP_INDEX`.
        let assignment_path = read_env("YARD_ASSIGNMENT")?;
        let (allocation, _group_index) = assignment_path.rsplit('/').next()?.split_once('-')?;
        let task = format!("{}.{}", read_env("YARD_JOB_ID")?, read_env("YARD_TASK_INDEX")?);
        let directory = records_directory(checkpoint_dir, &read_env("YARD_ATTEMPT")?);
        let writer_id = format!("{allocation}-{}", read_env("YARD_NODE_RANK")?);
        Some((directory.join(file_name_prefix(&task) + allocation), writer_id))
    };
    // The checkpoint watcher, which reports for a job with `checkpoint.format`, is not a rank and
    // lacks some of these variables. Its checkpoints need no record.
    let Some((path, writer_id)) = path_and_writer_id() else { return Ok(()) };
    let (uri, step) = &checkpoint;
    let previous = match CheckpointRecord::read(&path) {
        // Another node of the gang has already recorded a later checkpoint.
        Some(CheckpointRecord { last: (_, stored_step), .. }) if stored_step > *step => {
            return Ok(());
        }
        // The same checkpoint is reported again, so it must not become its own predecessor.
        Some(CheckpointRecord { last: (stored_uri, _), previous }) if stored_uri == *uri => {
            previous
        }
        stored => stored.map(|stored| stored.last),
    };
    match (CheckpointRecord { last: checkpoint, previous })
        .write(&path, &writer_id, |from, to| fs::rename(from, to))
    {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        write_result => write_result,
    }
}
