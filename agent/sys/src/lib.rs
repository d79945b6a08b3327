//! System calls that have no safe wrapper: the boot clock, waiting for children without reaping
//! them, process setup between fork and exec, cgroup device and address filters, tracing, and
//! libraries that are loaded at run time.
//!
//! **Invariant:** this is the only crate of the agent with `unsafe`. Between fork and exec, a child
//! neither allocates nor locks: the parent prepares all its data in advance.
#![allow(unsafe_code)]

mod addresses;
mod bpf;
mod command_lines;
mod cpu_share;
mod devices;
mod egress;
mod file_mapping;
mod fs_identity;
mod job_mounts;
mod loopback;
mod mounts;
mod nvml;
mod pmix;
mod read_lease;
mod spawn;
mod start;
mod trace;

pub use addresses::block_addresses;
pub use command_lines::command_lines;
pub use cpu_share::CpuBinding;
pub use devices::{DeviceRule, attach_device_filter, can_filter_devices};
pub use egress::EgressFilter;
pub use file_mapping::map_file_permanently;
pub use fs_identity::{FsIdentityGuard, open_as_root_or_owner};
pub use job_mounts::JobMountNamespace;
pub use loopback::{can_isolate_loopback, isolate_loopback};
pub use mounts::{make_id_mapped, make_read_only};
pub use nvml::{GpuFabric, gpu_fabric, legacy_gpu_memory};
pub use pmix::{
    PmixError, PmixEvent, PmixLibraryServer, PmixNamespace, PmixReply, is_supported_pmix,
};
pub use read_lease::{has_unbroken_read_lease, set_read_lease};
pub use start::{
    CgroupHandle, EXTRA_FD, ProcessLimit, Program, SessionKind, StartError, StartOperation,
    UnixIdentity, start,
};
pub use trace::with_paused_thread;

use nix::libc;
use std::fs::File;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{io, ptr};
use tokio::io::unix::AsyncFd;

/// A duplicate of the descriptor [`EXTRA_FD`] that this process has inherited. Unlike a path in
/// `/proc/self/fd`, it also works for a file that the process could not open.
///
/// # Errors
/// If the process has no such descriptor.
pub fn duplicate_extra_fd() -> io::Result<File> {
    // SAFETY: the call takes no pointers, and fails if the descriptor is not open.
    let fd = nix::errno::Errno::result(unsafe { libc::fcntl(EXTRA_FD, libc::F_DUPFD_CLOEXEC, 0) })?;
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { File::from_raw_fd(fd) })
}

/// The time since the machine booted, in milliseconds, including any time that it was suspended.
#[must_use]
pub fn boot_clock_ms() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a local `timespec`. The clock exists on every Linux.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &mut time) };
    time.tv_sec as u64 * 1_000 + time.tv_nsec as u64 / 1_000_000
}

/// The wall clock, in milliseconds since 1970.
pub fn wall_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// How a process terminated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitStatus {
    /// The process exited with this code.
    Exited(i32),
    /// The process was killed by this signal.
    Signaled(i32),
}

/// The result of polling for terminated children.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitResult {
    /// The child with this PID has terminated.
    Terminated(i32, WaitStatus),
    /// No child has terminated yet.
    StillRunning,
    /// There is no such child.
    NoChild,
}

/// Polls one child, or any child if `pid` is `None`, without blocking. With `should_reap`, the
/// child is reaped, so its status is returned only once.
pub fn poll_child(pid: Option<i32>, should_reap: bool) -> io::Result<WaitResult> {
    // SAFETY: all zeros is a valid `siginfo_t`. The kernel leaves it zeroed if no child has
    // terminated.
    let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
    let (id_type, id) = match pid {
        Some(pid) => (libc::P_PID, pid as libc::id_t),
        None => (libc::P_ALL, 0),
    };
    let no_reap_flag = if should_reap { 0 } else { libc::WNOWAIT };
    let flags = libc::WEXITED | libc::WNOHANG | no_reap_flag;
    // SAFETY: the pointer is to a local `siginfo_t`.
    let result = unsafe { libc::waitid(id_type, id, &mut info, flags) };
    if result != 0 {
        let error = io::Error::last_os_error();
        return match error.raw_os_error() {
            Some(libc::ECHILD) => Ok(WaitResult::NoChild),
            Some(libc::EINTR) => Ok(WaitResult::StillRunning),
            _ => Err(error),
        };
    }
    // SAFETY: waitid succeeded, so these fields are those of a child, or zero.
    let (pid, status) = unsafe { (info.si_pid(), info.si_status()) };
    Ok(match (pid, info.si_code) {
        (0, _) => WaitResult::StillRunning,
        (pid, libc::CLD_EXITED) => WaitResult::Terminated(pid, WaitStatus::Exited(status)),
        (pid, _) => WaitResult::Terminated(pid, WaitStatus::Signaled(status)),
    })
}

/// Permanently switches this process to another user, and drops all privileges. The process must be
/// single-threaded.
///
/// # Errors
/// If a system call fails. The process's identity is then unknown, and it must exit.
pub fn become_user(identity: &UnixIdentity) -> io::Result<()> {
    let UnixIdentity { uid, gid, groups } = identity;
    let is_privileged = false;
    let credentials = Some((*uid, *gid, &groups[..]));
    // SAFETY: the process has one thread, and `groups` outlives the call.
    let has_switched = unsafe { start::child::become_user(credentials, is_privileged) };
    if has_switched { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Makes this process ignore a signal. Programs launched with [`start()`] get the default action.
pub fn ignore_signal(signal: nix::sys::signal::Signal) -> nix::Result<()> {
    use nix::sys::signal::SigHandler;
    // SAFETY: no handler is installed, and none is replaced: this process has none.
    unsafe { nix::sys::signal::signal(signal, SigHandler::SigIgn) }.map(|_| ())
}

/// Makes a descriptor non-blocking, and registers it with the Tokio runtime.
pub fn register_async(fd: OwnedFd) -> io::Result<AsyncFd<File>> {
    use nix::fcntl::{FcntlArg, OFlag, fcntl};
    let flags = OFlag::from_bits_retain(fcntl(&fd, FcntlArg::F_GETFL)?);
    fcntl(&fd, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
    // SAFETY: a `File` owns its descriptor, and is neither replaced nor closed while it is watched.
    Ok(unsafe { AsyncFd::register(File::from(fd)) }?)
}

/// Sets a terminal's size in characters. Its foreground processes receive `SIGWINCH`.
pub fn set_terminal_size(terminal: BorrowedFd<'_>, size: &libc::winsize) -> io::Result<()> {
    // SAFETY: the pointer is to a structure of the kind that this request takes.
    match unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, size) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Takes ownership of the inherited standard input, and replaces descriptor 0 with `/dev/null`.
pub fn take_stdin() -> io::Result<OwnedFd> {
    let fd_min = libc::STDERR_FILENO + 1;
    // SAFETY: the call takes no pointers.
    let stdin_fd = unsafe { libc::fcntl(libc::STDIN_FILENO, libc::F_DUPFD_CLOEXEC, fd_min) };
    if stdin_fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, and has no other owner.
    let stdin_fd = unsafe { OwnedFd::from_raw_fd(stdin_fd) };
    let dev_null = std::fs::OpenOptions::new().read(true).write(true).open("/dev/null")?;
    // SAFETY: the call takes no pointers, and no Rust value owns the standard descriptors.
    if unsafe { libc::dup2(dev_null.as_raw_fd(), libc::STDIN_FILENO) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(stdin_fd)
}

/// Reads from a Unix socket into `buffer`. Returns the number of bytes, and the descriptors that
/// were sent with them. Blocks.
pub fn receive_with_fds(
    stream: BorrowedFd<'_>,
    buffer: &mut [u8],
) -> io::Result<(usize, Vec<OwnedFd>)> {
    use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
    let mut control_buffer = nix::cmsg_space!([RawFd; 4]);
    let mut io_slices = [io::IoSliceMut::new(buffer)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = loop {
        let recv_result =
            recvmsg::<()>(stream.as_raw_fd(), &mut io_slices, Some(&mut control_buffer), flags);
        match recv_result {
            Err(nix::errno::Errno::EINTR) => {}
            recv_result => break recv_result?,
        }
    };
    let mut received_fds = Vec::new();
    for control_message in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(fds) = control_message {
            // SAFETY: the descriptors are new in this process, and have no other owner.
            received_fds.extend(fds.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
        }
    }
    Ok((message.bytes, received_fds))
}

/// Gives this process and its future children a new, empty session keyring, since the agent's
/// keyring may hold secret keys. Failure is ignored: a kernel without keyrings has no keys to leak.
pub fn join_new_session_keyring() {
    const JOIN_SESSION_KEYRING: libc::c_long = 1;
    // SAFETY: without a name the call takes no pointer.
    unsafe { libc::syscall(libc::SYS_keyctl, JOIN_SESSION_KEYRING, ptr::null::<libc::c_char>()) };
}
