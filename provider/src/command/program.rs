//! One run of the operator's program, with limited output.

use crate::error::{invalid, transient};
use crate::text;
use rustix::process::{Pid, Signal, kill_process_group};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::time::timeout;
use yard_core::provision::ProviderError;

/// The size of a response. A program that writes more is killed.
pub(super) const STDOUT_BYTES_MAX: usize = 4 << 20;
/// How much of the end of stderr is kept.
const STDERR_BYTES_MAX: usize = 16 * 1024;
/// How much of that an error message quotes.
const QUOTE_BYTES_MAX: usize = 400;
/// How long the pipes are read after the program has exited. Its children may keep them open.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// How much of a script's first line the kernel reads.
const FIRST_LINE_BYTES_MAX: u64 = 256;

/// A program with its arguments and working directory.
#[derive(Clone, Debug)]
pub(super) struct Program {
    pub(super) path: PathBuf,
    pub(super) arguments: Vec<String>,
    pub(super) directory: PathBuf,
}

/// The result of a run.
pub(super) struct Output {
    pub(super) stdout: Vec<u8>,
    stderr: Vec<u8>,
    status: ExitStatus,
}

/// Kills the process group of a program that is still running when its call is abandoned.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // A child that was not waited for still has its id, so no other group can have that id.
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

impl Program {
    /// Runs the program with `input` on its stdin. The caller limits the time.
    pub(super) async fn run(&self, input: &str) -> Result<Output, ProviderError> {
        let shown = self.path.display();
        let mut command = Command::new(&self.path);
        command.args(&self.arguments).current_dir(&self.directory).process_group(0);
        command.env_remove("NOTIFY_SOCKET").env_remove("WATCHDOG_USEC").env_remove("WATCHDOG_PID");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = Running(command.spawn().map_err(|error| {
            let why = script_problem(&self.path).unwrap_or_else(|| error.to_string());
            let message = format!("cannot run {shown}: {why}");
            match error.kind() {
                io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied => invalid(message),
                _ => transient(message),
            }
        })?);
        let pipes = (child.0.stdin.take(), child.0.stdout.take(), child.0.stderr.take());
        let (Some(mut stdin), Some(out), Some(err)) = pipes else {
            unreachable!("all three streams are pipes")
        };
        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        let write = async move {
            // A program that exits without reading is judged by its response.
            let _ = stdin.write_all(input.as_bytes()).await;
            io::Result::Ok(())
        };
        let exchange = async {
            tokio::try_join!(write, read_all(out, &mut stdout), read_end(err, &mut stderr))
        };
        let finish = async {
            let mut exchange = std::pin::pin!(exchange);
            tokio::select! {
                exchanged = &mut exchange => {
                    exchanged?;
                    child.0.wait().await
                }
                status = child.0.wait() => {
                    timeout(DRAIN_TIMEOUT, exchange).await.ok().transpose()?;
                    status
                }
            }
        };
        let status = finish.await.map_err(|error| transient(format!("{shown} failed: {error}")))?;
        let output = Output { stdout, stderr, status };
        if !output.stderr.is_empty() {
            tracing::debug!(stderr = output.stderr_text(), "program wrote to stderr");
        }
        Ok(output)
    }
}

impl Output {
    /// How the program failed; none: it exited with code 0.
    pub(super) fn failure(&self) -> Option<String> {
        match self.status.code() {
            Some(0) => None,
            Some(code) => Some(format!("exit code {code}")),
            // It is displayed as `signal: 9 (SIGKILL)`.
            None => Some(format!("killed by {}", self.status)),
        }
    }

    /// The end of its stderr, to be appended to a message.
    pub(super) fn stderr_note(&self) -> String {
        match text::tail(self.stderr_text().trim(), QUOTE_BYTES_MAX) {
            "" => String::new(),
            end => format!("; stderr: {end}"),
        }
    }

    fn stderr_text(&self) -> String {
        text::redact(&String::from_utf8_lossy(&self.stderr))
    }
}

/// Why the kernel cannot start a script, and the fix. Its own error would say that the script does
/// not exist, or has an unknown format.
pub(super) fn script_problem(path: &Path) -> Option<String> {
    let mut start = Vec::new();
    File::open(path).ok()?.take(FIRST_LINE_BYTES_MAX).read_to_end(&mut start).ok()?;
    if [b"\xef\xbb\xbf".as_slice(), b"\xff\xfe"].iter().any(|mark| start.starts_with(mark)) {
        return Some("the file begins with a byte order mark; save it as UTF-8 without one".into());
    }
    let start = String::from_utf8_lossy(&start);
    let line = start.strip_prefix("#!")?.split('\n').next()?;
    if line.ends_with('\r') {
        let fix = format!("sed -i 's/\\r$//' {}", path.display());
        return Some(format!("the script has Windows (CRLF) line ends; convert them: {fix}"));
    }
    let interpreter = Path::new(line.split_whitespace().next()?);
    (interpreter.is_absolute() && !interpreter.exists()).then(|| {
        let name = interpreter.display();
        format!("its interpreter {name} does not exist; install it, or correct the #! line")
    })
}

async fn read_all(mut pipe: impl AsyncRead + Unpin, bytes: &mut Vec<u8>) -> io::Result<()> {
    while pipe.read_buf(bytes).await? > 0 {
        if bytes.len() > STDOUT_BYTES_MAX {
            let limit = STDOUT_BYTES_MAX >> 20;
            return Err(io::Error::other(format!("its response is larger than {limit} MiB")));
        }
    }
    Ok(())
}

async fn read_end(mut pipe: impl AsyncRead + Unpin, bytes: &mut Vec<u8>) -> io::Result<()> {
    bytes.reserve(2 * STDERR_BYTES_MAX);
    while pipe.read_buf(bytes).await? > 0 {
        if bytes.len() > STDERR_BYTES_MAX {
            // The cut may be inside a token, whose rest could no longer be recognized.
            let cut = bytes.len() - STDERR_BYTES_MAX;
            let is_word = |byte: &&u8| byte.is_ascii_alphanumeric() || b"-.".contains(byte);
            let word = bytes[cut..].iter().take_while(is_word).count();
            bytes.drain(..cut + word);
        }
    }
    Ok(())
}
