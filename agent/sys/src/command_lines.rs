//! Reads the command lines of other processes without the risk of blocking.
//!
//! The kernel copies a command line out of the process's memory, so the read blocks for as long as
//! that process holds its memory lock, for example on an unresponsive NFS server. A shim has one
//! thread and must keep its deadlines, so a forked child does the reading. The child is killed if
//! it takes too long.

use crate::boot_clock_ms;
use nix::fcntl::OFlag;
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::pipe2;
use std::ffi::CString;
use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::ptr;

/// The size of a record: the start of one command line, padded with zeros. A pipe delivers a write
/// of this size atomically.
const RECORD_BYTES: usize = 4_096;
/// How long all reads together may take, in milliseconds.
const TIMEOUT_MS: u64 = 1_000;

/// Returns the arguments of each process, in the order of `pids`. If a read blocks, the list ends
/// before that process. A process that has exited has no arguments.
pub fn command_lines(pids: &[i32]) -> Vec<Vec<String>> {
    let cmdline_path = |pid: &i32| CString::new(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let paths: Vec<CString> = pids.iter().map(cmdline_path).collect();
    let Ok((read_end, write_end)) = pipe2(OFlag::O_CLOEXEC) else { return Vec::new() };
    // SAFETY: the child neither allocates nor locks, and never returns.
    let child_pid = unsafe { libc::fork() };
    if child_pid == 0 {
        copy_files_and_exit(&paths, write_end.as_raw_fd());
    }
    drop(write_end);
    let mut pipe = File::from(read_end);
    let mut argument_lists = Vec::new();
    let mut record = [0; RECORD_BYTES];
    let deadline_at_ms = boot_clock_ms() + TIMEOUT_MS;
    while argument_lists.len() < pids.len() {
        let poll_timeout = PollTimeout::try_from(deadline_at_ms.saturating_sub(boot_clock_ms()));
        let mut fds = [PollFd::new(pipe.as_fd(), PollFlags::POLLIN)];
        let is_ready = poll(&mut fds, poll_timeout.unwrap_or(PollTimeout::ZERO)) == Ok(1);
        if !is_ready || pipe.read_exact(&mut record).is_err() {
            break;
        }
        let arguments = record.split(|byte| *byte == 0).filter(|argument| !argument.is_empty());
        argument_lists.push(
            arguments.map(|argument| String::from_utf8_lossy(argument).into_owned()).collect(),
        );
    }
    if child_pid > 0 {
        // Do not wait for a child whose read has blocked. The shim reaps it later, with its other
        // children.
        let wait_flags = if argument_lists.len() == pids.len() { 0 } else { libc::WNOHANG };
        // SAFETY: plain system calls on our own child, which has not been reaped.
        unsafe {
            libc::kill(child_pid, libc::SIGKILL);
            libc::waitpid(child_pid, ptr::null_mut(), wait_flags);
        }
    }
    argument_lists
}

/// Runs in the child: writes one record, padded with zeros, for each file.
fn copy_files_and_exit(paths: &[CString], pipe: RawFd) -> ! {
    for path in paths {
        let mut record = [0u8; RECORD_BYTES];
        // SAFETY: the path ends with NUL, and the lengths are those of the buffer. If the file
        // cannot be opened, the calls on it fail and the record stays empty.
        unsafe {
            let file = libc::open(path.as_ptr(), libc::O_RDONLY);
            libc::read(file, record.as_mut_ptr().cast(), RECORD_BYTES);
            libc::close(file);
            libc::write(pipe, record.as_ptr().cast(), RECORD_BYTES);
        }
    }
    // SAFETY: `_exit` never returns and runs no exit handlers.
    unsafe { libc::_exit(0) }
}
