//! One run of the program that the operator has configured for the `command` driver. The program
//! gets a request on stdin, and writes its response to stdout. Only a limited amount of its stdout
//! and stderr is kept.

use crate::error::{invalid_request_error, transient_error};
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

/// The size limit of stdout, which is the program's response. A program that writes more is killed.
pub(super) const STDOUT_BYTES_MAX: usize = 4 << 20;
/// How much of the end of stderr is kept.
const STDERR_BYTES_MAX: usize = 16 * 1024;
/// How much of the end of stderr an error message quotes.
const STDERR_QUOTE_BYTES_MAX: usize = 400;
/// How long the pipes are still read after the program has exited. Its children may keep them open.
const PIPE_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// How much of a script's first line the kernel reads.
const SHEBANG_BYTES_MAX: u64 = 256;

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

/// A running program. Dropping this guard kills the program's process group, as happens when
/// [`Program::run`] is cancelled.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // `id` returns a pid only until the child is reaped. Until then the pid cannot be reused,
        // so this never kills another process group.
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

impl Program {
    /// Runs the program with `input` on its stdin. There is no timeout here: the caller must apply
    /// one.
    pub(super) async fn run(&self, input: &str) -> Result<Output, ProviderError> {
        let program_path = self.path.display();
        let mut command = Command::new(&self.path);
        let new_process_group = 0;
        command.args(&self.arguments).current_dir(&self.directory).process_group(new_process_group);
        // These variables belong to the service's own systemd unit.
        command.env_remove("NOTIFY_SOCKET").env_remove("WATCHDOG_USEC").env_remove("WATCHDOG_PID");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = ChildGuard(command.spawn().map_err(|error| {
            let reason = diagnose_script(&self.path).unwrap_or_else(|| error.to_string());
            let message = format!("cannot run {program_path}: {reason}");
            match error.kind() {
                io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied => {
                    invalid_request_error(message)
                }
                _ => transient_error(message),
            }
        })?);
        let pipes = (child.0.stdin.take(), child.0.stdout.take(), child.0.stderr.take());
        let (Some(mut stdin), Some(stdout_pipe), Some(stderr_pipe)) = pipes else {
            unreachable!("all three streams are pipes")
        };
        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        let write_request = async move {
            // A write error is ignored: a program need not read the request to respond.
            let _ = stdin.write_all(input.as_bytes()).await;
            io::Result::Ok(())
        };
        let pipe_io = async {
            tokio::try_join!(
                write_request,
                read_stdout(stdout_pipe, &mut stdout),
                read_stderr_tail(stderr_pipe, &mut stderr)
            )
        };
        let wait_for_exit = async {
            let mut pipe_io = std::pin::pin!(pipe_io);
            tokio::select! {
                io_result = &mut pipe_io => {
                    io_result?;
                    child.0.wait().await
                }
                status = child.0.wait() => {
                    timeout(PIPE_CLOSE_TIMEOUT, pipe_io).await.ok().transpose()?;
                    status
                }
            }
        };
        let status = wait_for_exit
            .await
            .map_err(|error| transient_error(format!("{program_path} failed: {error}")))?;
        let output = Output { stdout, stderr, status };
        if !output.stderr.is_empty() {
            tracing::debug!(stderr = output.redacted_stderr(), "program wrote to stderr");
        }
        Ok(output)
    }
}

impl Output {
    /// Describes how the program failed; `None` if it exited with code 0.
    pub(super) fn failure_description(&self) -> Option<String> {
        match self.status.code() {
            Some(0) => None,
            Some(code) => Some(format!("exit code {code}")),
            // The status is displayed as `signal: 9 (SIGKILL)`.
            None => Some(format!("killed by {}", self.status)),
        }
    }

    /// The end of the program's stderr, as a suffix for an error message. Empty if there is none.
    pub(super) fn stderr_suffix(&self) -> String {
        match text::tail(self.redacted_stderr().trim(), STDERR_QUOTE_BYTES_MAX) {
            "" => String::new(),
            stderr_tail => format!("; stderr: {stderr_tail}"),
        }
    }

    fn redacted_stderr(&self) -> String {
        text::redact_tokens(&String::from_utf8_lossy(&self.stderr))
    }
}

/// Explains why the kernel cannot start a script, and names the fix; `None` if no problem is found.
/// The kernel's own error would only be "no such file" or "exec format error".
pub(super) fn diagnose_script(path: &Path) -> Option<String> {
    let mut first_bytes = Vec::new();
    File::open(path).ok()?.take(SHEBANG_BYTES_MAX).read_to_end(&mut first_bytes).ok()?;
    if [b"\xef\xbb\xbf".as_slice(), b"\xff\xfe"]
        .iter()
        .any(|byte_order_mark| first_bytes.starts_with(byte_order_mark))
    {
        return Some("the file begins with a byte order mark; save it as UTF-8 without one".into());
    }
    let first_bytes = String::from_utf8_lossy(&first_bytes);
    let shebang = first_bytes.strip_prefix("#!")?.split('\n').next()?;
    if shebang.ends_with('\r') {
        let fix = format!("sed -i 's/\\r$//' {}", path.display());
        return Some(format!("the script has Windows (CRLF) line ends; convert them: {fix}"));
    }
    let interpreter = Path::new(shebang.split_whitespace().next()?);
    (interpreter.is_absolute() && !interpreter.exists()).then(|| {
        let name = interpreter.display();
        format!("its interpreter {name} does not exist; install it, or correct the #! line")
    })
}

/// Reads a pipe until its end. Fails if it has more than [`STDOUT_BYTES_MAX`] bytes.
async fn read_stdout(mut pipe: impl AsyncRead + Unpin, bytes: &mut Vec<u8>) -> io::Result<()> {
    while pipe.read_buf(bytes).await? > 0 {
        if bytes.len() > STDOUT_BYTES_MAX {
            let limit_mib = STDOUT_BYTES_MAX >> 20;
            return Err(io::Error::other(format!("its response is larger than {limit_mib} MiB")));
        }
    }
    Ok(())
}

/// Reads a pipe until its end, and keeps at most the last [`STDERR_BYTES_MAX`] bytes.
async fn read_stderr_tail(mut pipe: impl AsyncRead + Unpin, bytes: &mut Vec<u8>) -> io::Result<()> {
    bytes.reserve(2 * STDERR_BYTES_MAX);
    while pipe.read_buf(bytes).await? > 0 {
        if bytes.len() > STDERR_BYTES_MAX {
            // The truncation may split a secret token, and redaction would not recognize the
            // remainder. So also drop the rest of the word in which the cut falls.
            let cut_offset = bytes.len() - STDERR_BYTES_MAX;
            let is_token_byte = |byte: &&u8| byte.is_ascii_alphanumeric() || b"-.".contains(byte);
            let partial_word_len = bytes[cut_offset..].iter().take_while(is_token_byte).count();
            bytes.drain(..cut_offset + partial_word_len);
        }
    }
    Ok(())
}
