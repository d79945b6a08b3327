//! The logs of the runs of the pool's setup script. Only the last few runs are kept, and only the
//! end of each log.
//!
//! ```text
//! setup/7.log    the current log of run 7
//! setup/7.old    its previous part, rotated out at half of the size limit
//! ```

use crate::limits::{SETUP_LOG_BYTES_MAX, SETUP_LOGS_MAX};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use yard_agent_base::own_files::SETUP_LOGS;
use yard_agent_base::paths::Paths;
use yard_runtime::ownership::own_entries;

/// The size at which the log is rotated: half of the limit per run.
const ROTATION_BYTES: u64 = SETUP_LOG_BYTES_MAX / 2;
const READ_BUFFER_BYTES: usize = 16 * 1024;
/// How many trailing bytes of the log are kept in memory, to describe a failed run.
const TAIL_BYTES: usize = 1_024;
/// The length to which [`SetupLog::last_line`] truncates the line.
const LINE_CHARS_MAX: usize = 150;
/// How many entries of the log directory are examined.
const DIRECTORY_ENTRIES_MAX: usize = 1_000;

/// The log of a running setup script.
#[derive(Debug)]
pub(super) struct SetupLog {
    directory: PathBuf,
    run_number: u32,
    /// `None` if the log cannot be written; later bytes are then discarded.
    file: Option<tokio::fs::File>,
    /// The size of `file`.
    file_bytes: u64,
    /// The last `TAIL_BYTES` of the log.
    tail: Vec<u8>,
}

fn current_path(directory: &Path, run_number: u32) -> PathBuf {
    directory.join(format!("{run_number}.log"))
}

fn rotated_path(directory: &Path, run_number: u32) -> PathBuf {
    directory.join(format!("{run_number}.old"))
}

impl SetupLog {
    /// Creates the log of a run, and deletes those of old runs.
    pub(super) async fn create(paths: &Paths, run_number: u32) -> SetupLog {
        let directory = paths.setup();
        let log_dir = directory.clone();
        let directory_result =
            tokio::task::spawn_blocking(move || prepare_directory(&log_dir, run_number)).await;
        let directory_result =
            directory_result.unwrap_or_else(|error| Err(io::Error::other(error)));
        let file = match directory_result {
            Ok(()) => create_log_file(&directory, run_number).await,
            Err(error) => Err(error),
        };
        if let Err(error) = &file {
            tracing::warn!(%error, "cannot create the setup log");
        }
        SetupLog { directory, run_number, file: file.ok(), file_bytes: 0, tail: Vec::new() }
    }

    /// Copies `reader` to the log, until all writers have closed it.
    pub(super) async fn copy_from(&mut self, reader: &mut (impl AsyncRead + Unpin)) {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        while let Ok(read_len @ 1..) = reader.read(&mut buffer).await {
            let bytes = &buffer[..read_len];
            self.tail.extend_from_slice(&bytes[read_len.saturating_sub(TAIL_BYTES)..]);
            self.tail.drain(..self.tail.len().saturating_sub(TAIL_BYTES));
            if let Err(error) = self.write(bytes).await {
                tracing::warn!(%error, "cannot write the setup log; discarding the rest");
                self.file = None;
            }
        }
    }

    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some(file) = &mut self.file else { return Ok(()) };
        file.write_all(bytes).await?;
        file.flush().await?;
        self.file_bytes += bytes.len() as u64;
        if self.file_bytes < ROTATION_BYTES {
            return Ok(());
        }
        let current_log = current_path(&self.directory, self.run_number);
        let rotated_log = rotated_path(&self.directory, self.run_number);
        tokio::fs::rename(current_log, rotated_log).await?;
        self.file = Some(create_log_file(&self.directory, self.run_number).await?);
        self.file_bytes = 0;
        Ok(())
    }

    /// The end of the log.
    pub(super) fn tail(&self) -> String {
        String::from_utf8_lossy(&self.tail).trim().into()
    }

    /// The last non-empty line, without control characters; empty if there is none.
    pub(super) fn last_line(&self) -> String {
        let text = String::from_utf8_lossy(&self.tail);
        // A progress bar separates its states with carriage returns.
        let mut lines = text.split(['\n', '\r']).map(str::trim);
        let line = lines.rfind(|line| !line.is_empty()).unwrap_or_default();
        line.chars().filter(|character| !character.is_control()).take(LINE_CHARS_MAX).collect()
    }
}

/// Creates or truncates the current log file of a run.
async fn create_log_file(directory: &Path, run_number: u32) -> io::Result<tokio::fs::File> {
    let mut options = tokio::fs::OpenOptions::new();
    let options = options.create(true).write(true).truncate(true).mode(0o600);
    options.open(current_path(directory, run_number)).await
}

/// Creates the directory, and deletes all logs but those of the last few runs before `run_number`.
fn prepare_directory(directory: &Path, run_number: u32) -> io::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    for path in own_entries(directory, SETUP_LOGS).take(DIRECTORY_ENTRIES_MAX) {
        let entry_run_number = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u32>().ok());
        let is_recent = |entry_run_number: u32| {
            entry_run_number < run_number && run_number - entry_run_number < SETUP_LOGS_MAX
        };
        if !entry_run_number.is_some_and(is_recent) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Reads the retained log of a run. `runs_ago` is 0 for the last run, and 1 for the one before it.
///
/// # Errors
/// If there is no such run, or its log cannot be read.
pub(crate) fn read(paths: &Paths, runs_ago: u32) -> io::Result<Vec<u8>> {
    let directory = paths.setup();
    let mut run_numbers = Vec::new();
    for entry in fs::read_dir(&directory)?.take(DIRECTORY_ENTRIES_MAX) {
        let path = entry?.path();
        let is_log = path.extension().is_some_and(|extension| extension == "log");
        let stem = path.file_stem().filter(|_| is_log);
        run_numbers.extend(stem.and_then(|stem| stem.to_str()?.parse::<u32>().ok()));
    }
    run_numbers.sort_unstable_by(|left, right| right.cmp(left));
    let run_number = usize::try_from(runs_ago).ok().and_then(|runs_ago| run_numbers.get(runs_ago));
    let run_number = *run_number.ok_or(io::ErrorKind::NotFound)?;
    let mut bytes = Vec::new();
    for path in [rotated_path(&directory, run_number), current_path(&directory, run_number)] {
        match File::open(path) {
            Ok(file) => drop(file.take(2 * ROTATION_BYTES).read_to_end(&mut bytes)?),
            // Either file may be missing: before the first rotation, or during one.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Logs `text` as the output of a run, and returns its last line.
    async fn record_run(paths: &Paths, run_number: u32, mut text: &[u8]) -> String {
        let mut log = SetupLog::create(paths, run_number).await;
        log.copy_from(&mut text).await;
        log.last_line()
    }

    #[tokio::test]
    async fn only_the_tails_of_recent_runs_are_retained() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        assert_eq!(read(&paths, 0).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert_eq!(record_run(&paths, 1, b"0%\rone\n\n").await, "one");
        assert_eq!(record_run(&paths, 2, b"").await, "");
        assert_eq!(read(&paths, 0).unwrap(), b"");
        assert_eq!(read(&paths, 1).unwrap(), b"0%\rone\n\n");
        let mut long_text: Vec<u8> =
            (0..300_000u32).flat_map(|line| format!("{line}\n").into_bytes()).collect();
        long_text.extend(b"the \x1bend");
        assert_eq!(record_run(&paths, 3, &long_text).await, "the end");
        let retained_log = read(&paths, 0).unwrap();
        assert!(long_text.ends_with(&retained_log), "the end of the log is complete");
        let expected_bytes =
            ROTATION_BYTES as usize..=SETUP_LOG_BYTES_MAX as usize + 2 * READ_BUFFER_BYTES;
        assert!(
            long_text.len() > SETUP_LOG_BYTES_MAX as usize
                && expected_bytes.contains(&retained_log.len())
        );
        for run_number in 4..9 {
            record_run(&paths, run_number, b"x").await;
        }
        assert_eq!(fs::read_dir(paths.setup()).unwrap().count(), SETUP_LOGS_MAX as usize);
        assert!(read(&paths, SETUP_LOGS_MAX - 1).is_ok() && read(&paths, SETUP_LOGS_MAX).is_err());
    }
}
