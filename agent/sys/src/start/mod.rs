//! The start of a process: a child that sets itself up in our memory before it is the program.
//!
//! As with `vfork`, and as `posix_spawn` does it: nothing is copied, and we stand still until the
//! child runs the program or has ended. With memory of its own the child would cost a fifth of what
//! starting a small program costs.

pub(crate) mod child;

use crate::cpu_share::{CpuShare, cpu_set};
use crate::spawn::{self, Stack};
use child::{Failure, child};
use nix::errno::Errno;
use nix::libc;
use std::cell::Cell;
use std::ffi::{CStr, CString};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::ptr;
use std::sync::OnceLock;

/// A limit of a process: `soft` and `hard` if the system allows them, else as near as it does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessLimit {
    /// `RLIMIT_*`.
    pub resource: libc::__rlimit_resource_t,
    /// The wanted value of both limits; `RLIM_INFINITY` for none.
    pub value: u64,
}

/// Whom a process becomes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// User.
    pub uid: u32,
    /// Main group.
    pub gid: u32,
    /// All groups.
    pub groups: Vec<u32>,
}

/// Where a process stands among those that a terminal's keys reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionKind {
    /// In a group of its own.
    Group,
    /// In a session of its own.
    Session,
    /// In a session of its own, whose terminal is its standard input.
    Terminal,
}

/// Where a program finds the file that it keeps. Scripts use numbers up to 9, shells those from 10
/// on and from 63 down, and examples of `flock` 99 and 200.
pub const KEPT_FD: RawFd = 43;

/// A process to start.
#[derive(Debug)]
pub struct Program<'a> {
    /// Paths to try, in order.
    pub paths: &'a [CString],
    /// Words, the name first.
    pub words: &'a [CString],
    /// `NAME=value` each.
    pub variables: &'a [CString],
    /// Working directory.
    pub directory: &'a CStr,
    /// Standard input, output and error.
    pub stdio: [BorrowedFd<'a>; 3],
    /// One more open file, which it finds at [`KEPT_FD`]; none: it has no other.
    pub keeps: Option<BorrowedFd<'a>>,
    /// Those of the CPUs that it gets; none: all that it may use.
    pub cpus: Option<&'a CpuShare>,
    /// Its group, session and terminal.
    pub session_kind: SessionKind,
    /// The cgroup to start in.
    pub cgroup: Option<&'a Entrance>,
    /// The mount namespace that it enters, before it becomes somebody else; none: it stays in ours.
    pub mounts: Option<BorrowedFd<'a>>,
    /// The user namespace that it enters, in which it is the only user; none: it stays in ours.
    pub users: Option<BorrowedFd<'a>>,
    /// Limits.
    pub limits: &'a [ProcessLimit],
    /// Mode bits that new files do not get.
    pub umask: u32,
    /// Whom it becomes; none: nobody else.
    pub identity: Option<&'a Identity>,
    /// It keeps what root may do. Everybody else has no capability, and gets none.
    pub is_privileged: bool,
    /// It does not run from this time of the boot clock on.
    pub not_after_ms: u64,
}

/// Where a start failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartStep {
    /// Before there was a process.
    Fork,
    /// The shim died, or a signal mask could not be set.
    Setup,
    /// Entering the cgroup.
    Cgroup,
    /// Entering the mount namespace.
    Mounts,
    /// Becoming the user.
    Identity,
    /// Entering the working directory.
    Directory,
    /// The time was over.
    Deadline,
    /// Running the program.
    Exec,
}

/// Why a process did not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StartError {
    /// Where.
    pub step: StartStep,
    /// The system's error number.
    pub errno: i32,
}

/// Everything that the child touches, as raw pointers and numbers.
pub(crate) struct Layout {
    pub(crate) paths: Vec<*const libc::c_char>,
    pub(crate) words: Vec<*const libc::c_char>,
    pub(crate) variables: Vec<*const libc::c_char>,
    pub(crate) directory: *const libc::c_char,
    pub(crate) stdio: [RawFd; 3],
    pub(crate) keeps: Option<RawFd>,
    pub(crate) cpus: Option<(u32, u32)>,
    /// See [`CpuShare`].
    pub(crate) cpu_groups: Vec<libc::cpu_set_t>,
    pub(crate) session_kind: SessionKind,
    /// To be entered by itself, where the kernel did not start it in its cgroup.
    pub(crate) procs: Option<RawFd>,
    pub(crate) mounts: Option<RawFd>,
    pub(crate) users: Option<RawFd>,
    pub(crate) limits: Vec<ProcessLimit>,
    pub(crate) umask: libc::mode_t,
    pub(crate) identity: Option<(u32, u32, Vec<libc::gid_t>)>,
    pub(crate) is_privileged: bool,
    pub(crate) not_after_ms: u64,
    pub(crate) parent: libc::pid_t,
    /// Signals that this process ignores, and the program shall not.
    pub(crate) ignored: &'static [libc::c_int],
    /// Why it is not the program; written by the child.
    failure: Cell<Option<Failure>>,
}

/// Starts a process, and waits until it is the program. The caller has one thread.
///
/// # Errors
/// If it is not: where that failed. Nothing is left of it then.
pub fn start(program: &Program<'_>) -> Result<i32, StartError> {
    let list = |texts: &[CString]| {
        let pointers = texts.iter().map(|text| text.as_ptr());
        pointers.chain(std::iter::once(ptr::null())).collect::<Vec<_>>()
    };
    let mut layout = Layout {
        paths: list(program.paths),
        words: list(program.words),
        variables: list(program.variables),
        directory: program.directory.as_ptr(),
        stdio: program.stdio.map(|fd| fd.as_raw_fd()),
        keeps: program.keeps.map(|fd| fd.as_raw_fd()),
        cpus: program.cpus.map(|share| (share.part, share.parts)),
        cpu_groups: program
            .cpus
            .iter()
            .flat_map(|share| &share.groups)
            .map(|group| cpu_set(group))
            .collect(),
        session_kind: program.session_kind,
        procs: None,
        mounts: program.mounts.map(|fd| fd.as_raw_fd()),
        users: program.users.map(|fd| fd.as_raw_fd()),
        limits: program.limits.to_vec(),
        umask: program.umask as libc::mode_t,
        identity: program.identity.map(|who| (who.uid, who.gid, who.groups.clone())),
        is_privileged: program.is_privileged,
        not_after_ms: program.not_after_ms,
        parent: nix::unistd::getpid().as_raw(),
        ignored: ignored(),
        failure: Cell::new(None),
    };
    let mut stack = Stack::new();
    // SAFETY: this process has one thread, and stands still while the child uses its memory; all
    // that the layout points to lives on.
    let run = |layout: &Layout, stack: &mut Stack, directory| unsafe {
        spawn::spawn(directory, stack, child, layout)
    };
    let directory = program.cgroup.and_then(|at| at.directory.as_ref());
    let started = match directory {
        Some(at) => run(&layout, &mut stack, Some(at.as_raw_fd())),
        None => Err(Errno::ENOSYS),
    };
    // Kernels before 5.7 cannot start it there, and some sandboxes do not let us: it goes there.
    let started = started.or_else(|_| {
        layout.procs = program.cgroup.map(|entrance| entrance.procs.as_raw_fd());
        run(&layout, &mut stack, None)
    });
    let failed = |errno: Errno| StartError { step: StartStep::Fork, errno: errno as i32 };
    let pid = started.map_err(failed)?;
    match layout.failure.get() {
        // One that was killed before it was the program has a status that tells.
        None => Ok(pid),
        Some(Failure { step, errno }) => {
            let pid = nix::unistd::Pid::from_raw(pid);
            while let Err(Errno::EINTR) = nix::sys::wait::waitpid(pid, None) {}
            Err(StartError { step, errno })
        }
    }
}

/// What this process ignores: programs would go on ignoring it. It does not change any more when
/// the first program starts.
fn ignored() -> &'static [libc::c_int] {
    static IGNORED: OnceLock<Vec<libc::c_int>> = OnceLock::new();
    IGNORED.get_or_init(|| {
        let is_ignored = |signal: &libc::c_int| {
            // The call itself rather than the library's, which refuses the two that it uses. What
            // is done with the signal comes first; no kernel's structure is longer.
            let (new, mut old) = (ptr::null::<u64>(), [0u64; 4]);
            // SAFETY: nothing is set; the pointer is to room of ours.
            let asked = unsafe {
                libc::syscall(libc::SYS_rt_sigaction, *signal, new, old.as_mut_ptr(), 8usize)
            };
            asked == 0 && old[0] == libc::SIG_IGN as u64
        };
        (1..=64).filter(is_ignored).collect()
    })
}

/// Open files through which a new process enters a cgroup of version 2.
#[derive(Debug)]
pub struct Entrance {
    /// Its directory, for kernels that start a process in it; none: they must not.
    pub directory: Option<OwnedFd>,
    /// Where a process writes `0` to enter it, for others.
    pub procs: OwnedFd,
}
