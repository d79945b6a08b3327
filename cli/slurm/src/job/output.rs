//! The files of a batch script's standard streams. The script writes to them directly, as in Slurm.
//! This process supervises the script. One of its threads copies new output from the files to the
//! process's own stdout and stderr, so that `yard logs` shows the output too.

use super::Settings;
use crate::failure::Failure;
use crate::syntax::file_pattern::{PatternValues, expand};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::process::Command;
use yard_common::log_labels::NODE_LINE_PREFIX;

/// How often the files are checked for new output.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The open files of a script's stdin, stdout and stderr.
#[derive(Debug)]
pub(super) struct StdioFiles {
    stdin: File,
    stdout: File,
    pub(super) stderr: File,
    stdout_path: PathBuf,
    /// `None` if stderr goes to the file of stdout.
    stderr_path: Option<PathBuf>,
}

impl StdioFiles {
    pub(super) fn open(
        settings: &Settings,
        values: &PatternValues<'_>,
    ) -> Result<StdioFiles, Failure> {
        let description = &settings.description;
        let to_path = |pattern: &Option<String>| match pattern.as_deref()? {
            "none" => Some(PathBuf::from("/dev/null")),
            pattern => Some(PathBuf::from(expand(pattern, values))),
        };
        let stdout_path =
            to_path(&description.stdout_pattern).unwrap_or_else(|| "/dev/null".into());
        let stderr_path = to_path(&description.stderr_pattern).filter(|path| *path != stdout_path);
        let stdin_path = to_path(&settings.stdin_pattern).unwrap_or_else(|| "/dev/null".into());
        let stdout = open_output_file(&stdout_path, settings.appends_output)?;
        let stderr = match &stderr_path {
            Some(path) => open_output_file(path, settings.appends_output)?,
            None => stdout.try_clone().map_err(|error| Failure::io("duplicate stdout", &error))?,
        };
        let stdin = File::open(&stdin_path).map_err(|error| {
            let failure = Failure::io(&format!("open {}", stdin_path.display()), &error);
            let _ = (&stderr).write_all(failure.render(super::LOG_NAME).as_bytes());
            failure
        })?;
        Ok(StdioFiles { stdin, stdout, stderr, stdout_path, stderr_path })
    }

    /// Names the file of the script's errors in this process's stderr, for `yard why`.
    pub(super) fn note_error_file(&self, node_name: &str) {
        let path = self.stderr_path.as_ref().unwrap_or(&self.stdout_path);
        if let Ok(path) = std::path::absolute(path) {
            let note = format!("the script has failed; see {} on {node_name}", path.display());
            let _ = writeln!(io::stderr(), "{NODE_LINE_PREFIX}{note}");
        }
    }

    /// Notes for `yard why` if the stdout file is not where the submitter would look for it.
    pub(super) async fn note_unshared_file(&self, settings: &Settings, node_name: &str) {
        if let Ok(path) = std::path::absolute(&self.stdout_path)
            && settings.output_directory.as_ref().is_some_and(|directory| directory.lacks(&path))
        {
            let note = format!(
                "{} is on a disk of {node_name} that the submitting machine does not share; \
                 `yard logs` has a copy",
                path.display()
            );
            let _ = writeln!(io::stderr(), "{NODE_LINE_PREFIX}{note}");
            if let Ok(mut connection) = super::connect_to_shim() {
                connection.record_note(note).await;
            }
        }
    }

    pub(super) fn attach<'a>(&self, command: &'a mut Command) -> io::Result<&'a mut Command> {
        Ok(command
            .stdin(self.stdin.try_clone()?)
            .stdout(self.stdout.try_clone()?)
            .stderr(self.stderr.try_clone()?))
    }
}

/// Opens an output file, and creates its directory if necessary. Hydra's submitit launcher creates
/// the directory only after `sbatch` has returned, when the job may already be running.
///
/// Writes always append, since a script and its steps may have the same file open.
pub(crate) fn open_output_file(path: &Path, keeps_content: bool) -> Result<File, Failure> {
    let open = || {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        if !keeps_content && file.metadata()?.is_file() {
            file.set_len(0)?;
        }
        Ok(file)
    };
    open().map_err(|error: io::Error| Failure::io(&format!("open {}", path.display()), &error))
}

/// The thread that copies the output. When a `Tail` is dropped, the thread copies the remaining
/// output and exits.
#[derive(Debug)]
pub(super) struct Tail {
    stop_sender: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Tail {
    pub(super) fn start(files: &StdioFiles) -> Tail {
        let mut stdout_file = open_at_end(&files.stdout_path);
        let mut stderr_file = files.stderr_path.as_deref().and_then(open_at_end);
        let (stop_sender, stop_receiver) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let mut is_running = true;
            while is_running {
                is_running =
                    stop_receiver.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout);
                // A failed copy is ignored, since the files still have the complete output.
                let _ = copy_new_output(&mut stdout_file, &mut io::stdout());
                let _ = copy_new_output(&mut stderr_file, &mut io::stderr());
            }
        });
        Tail { stop_sender, thread: Some(thread) }
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        let _ = self.stop_sender.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn open_at_end(path: &Path) -> Option<File> {
    let mut file = path.is_file().then(|| File::open(path).ok())??;
    file.seek(SeekFrom::End(0)).ok()?;
    Some(file)
}

fn copy_new_output(file: &mut Option<File>, log: &mut impl Write) -> io::Result<()> {
    let Some(file) = file else { return Ok(()) };
    let len = file.metadata()?.len();
    if len < file.stream_position()? {
        file.rewind()?;
    }
    // Another job may keep appending to the file, so the copy stops at the current end.
    let new_bytes = len - file.stream_position()?;
    io::copy(&mut io::Read::take(file, new_bytes), log)?;
    log.flush()
}
