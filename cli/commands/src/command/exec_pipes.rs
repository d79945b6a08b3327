//! Splits an `exec` that has no pseudo-terminal into two processes. The parent has the user's
//! standard streams and receives the terminal's signals. The child holds the connection to the
//! cluster.
//!
//! Ctrl-Z can suspend the parent indefinitely, as in `yard exec 8 -- cat big | less`. A suspended
//! process would not answer keepalive pings, and would lose its connection. The child is in its own
//! process group, so the terminal does not suspend it. The child blocks while its output is not
//! read, and exits with the parent. The child gets the parent's PID in the hidden flag `--behind`
//! (`ExecArgs::parent_pid`).

use crate::args::ExecArgs;
use crate::failure::Failure;
use crate::terminal;
use rustix::process::{Pid, getppid};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, Stdio};

/// Returns whether this process should start a child for the connection: it is not that child
/// itself, it uses pipes, and it has a controlling terminal that could suspend it.
pub(crate) fn needs_child_process(args: &ExecArgs) -> bool {
    let is_child = args.parent_pid.is_some();
    let is_parent_on_pipes = !is_child && !args.uses_pty();
    // Only Linux has the parent-death signal that terminates the child with its parent.
    cfg!(target_os = "linux") && is_parent_on_pipes && File::open("/dev/tty").is_ok()
}

/// Runs the same command line in a child process, relays its standard streams, and returns its exit
/// code.
pub(crate) fn run_in_child_process() -> Result<u8, Failure> {
    let mut arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    let separator_index =
        arguments.iter().position(|argument| argument == "--").unwrap_or(arguments.len());
    arguments.insert(separator_index, format!("--behind={}", std::process::id()).into());
    let to_failure = |error: io::Error| Failure::local(&error, /* fix */ "");
    let mut command = Command::new(std::env::current_exe().map_err(to_failure)?);
    command.args(arguments).process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(to_failure)?;
    if let Some(mut child_stdin) = child.stdin.take() {
        // This thread is never joined, because a blocking read from a terminal cannot be cancelled.
        std::thread::spawn(move || {
            let is_raw_mode = false;
            terminal::read_stdin_chunks(is_raw_mode, |bytes| child_stdin.write_all(&bytes).is_ok())
        });
    }
    let duplicate_fd =
        |fd: BorrowedFd<'_>| fd.try_clone_to_owned().map(File::from).map_err(to_failure);
    let stdout = duplicate_fd(io::stdout().as_fd())?;
    let stderr = duplicate_fd(io::stderr().as_fd())?;
    let stdout_copier = child.stdout.take().map(|pipe| spawn_copier(pipe, stdout));
    let stderr_copier = child.stderr.take().map(|pipe| spawn_copier(pipe, stderr));
    let status = child.wait().map_err(to_failure)?;
    for copier in [stdout_copier, stderr_copier].into_iter().flatten() {
        match copier.join() {
            Ok(Err(error)) if error.kind() != io::ErrorKind::BrokenPipe => {
                return Err(Failure::local(&error, "is the disk full?"));
            }
            Ok(_) | Err(_) => {}
        }
    }
    // As in a shell, a signal yields the exit code 128 plus its number.
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX))
}

/// Starts a thread that copies one of the child's streams, until it ends or `destination` is
/// closed.
fn spawn_copier(
    mut source: impl Read + Send + 'static,
    mut destination: File,
) -> std::thread::JoinHandle<io::Result<u64>> {
    std::thread::spawn(move || io::copy(&mut source, &mut destination))
}

/// Makes this child process terminate when its parent exits.
pub(crate) fn exit_with_parent(parent_pid: u32) {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM));
    let parent_pid = i32::try_from(parent_pid).ok().and_then(Pid::from_raw);
    if getppid() != parent_pid {
        // The parent exited before the death signal was set.
        std::process::exit(0);
    }
}
