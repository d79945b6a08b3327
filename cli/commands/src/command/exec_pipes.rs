//! `exec` on pipes, by two processes: one has the files and the signals of the user, the other one
//! the connection.
//!
//! Ctrl-Z stops the first for as long as its user likes: `yard exec 8 -- cat big | less` is put
//! aside over lunch. A connection does not last that long unless somebody answers its pings. The
//! second process is out of reach of the terminal, waits while nobody takes what it writes, and
//! ends with the first.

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

/// Whether somebody could stop this process, and its program is on pipes.
pub(crate) fn is_due(args: &ExecArgs) -> bool {
    let is_alone = args.behind.is_none() && !args.is_on_terminal();
    // Only Linux can end the second process with the first.
    cfg!(target_os = "linux") && is_alone && File::open("/dev/tty").is_ok()
}

/// Runs this command line once more behind this process, and gives it what it needs; its code.
pub(crate) fn lead() -> Result<u8, Failure> {
    let mut words: Vec<OsString> = std::env::args_os().skip(1).collect();
    let end = words.iter().position(|word| word == "--").unwrap_or(words.len());
    words.insert(end, format!("--behind={}", std::process::id()).into());
    let local = |error: io::Error| Failure::local(&error, "");
    let mut command = Command::new(std::env::current_exe().map_err(local)?);
    command.args(words).process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut behind = command.spawn().map_err(local)?;
    if let Some(mut to) = behind.stdin.take() {
        // It ends with this process: nothing else could give a read from a terminal up.
        std::thread::spawn(move || {
            terminal::read_typed(false, |bytes| to.write_all(&bytes).is_ok())
        });
    }
    let own = |fd: BorrowedFd<'_>| fd.try_clone_to_owned().map(File::from).map_err(local);
    let out = own(io::stdout().as_fd())?;
    let err = own(io::stderr().as_fd())?;
    let out = behind.stdout.take().map(|from| carry(from, out));
    let err = behind.stderr.take().map(|from| carry(from, err));
    let status = behind.wait().map_err(local)?;
    for carried in [out, err].into_iter().flatten() {
        match carried.join() {
            Ok(Err(error)) if error.kind() != io::ErrorKind::BrokenPipe => {
                return Err(Failure::local(&error, "is the disk full?"));
            }
            Ok(_) | Err(_) => {}
        }
    }
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX))
}

/// Carries what the other process says, until it ends or nobody reads it.
fn carry(
    mut from: impl Read + Send + 'static,
    mut to: File,
) -> std::thread::JoinHandle<io::Result<u64>> {
    std::thread::spawn(move || io::copy(&mut from, &mut to))
}

/// Lets this process end with the one before it.
pub(crate) fn follow(leader: u32) {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM));
    let leader = i32::try_from(leader).ok().and_then(Pid::from_raw);
    if getppid() != leader {
        // It was quicker.
        std::process::exit(0);
    }
}
