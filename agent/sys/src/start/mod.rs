//! Starts processes. The child sets itself up in the parent's memory, and then calls `exec`.
//!
//! As with `vfork` and `posix_spawn`, no memory is copied, and the parent is suspended until the
//! child calls `exec` or exits. A full fork would add a fifth to the cost of starting a small
//! program.

pub(crate) mod child;

use crate::cpu_share::{CpuBinding, to_cpu_set};
use crate::spawn::{self, Stack};
use child::{ChildFailure, child_main};
use nix::errno::Errno;
use nix::libc;
use std::cell::Cell;
use std::ffi::{CStr, CString};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::ptr;
use std::sync::OnceLock;

/// A resource limit. Both the soft and the hard limit are set to `value`. If the process may not
/// raise its hard limit that far, the soft limit is set as high as the hard limit allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessLimit {
    /// `RLIMIT_*`.
    pub resource: libc::__rlimit_resource_t,
    /// The requested value of both limits; `RLIM_INFINITY` for no limit.
    pub value: u64,
}

/// The user and groups that a process runs as.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnixIdentity {
    /// The user id.
    pub uid: u32,
    /// The primary group id.
    pub gid: u32,
    /// The supplementary group ids.
    pub groups: Vec<u32>,
}

/// The process group, session and controlling terminal of a new process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionKind {
    /// A new process group, in the parent's session.
    ProcessGroup,
    /// A new session, without a controlling terminal.
    NewSession,
    /// A new session, with standard input as its controlling terminal.
    NewSessionWithTerminal,
}

/// The descriptor number at which a program inherits one extra file. It avoids the numbers in
/// common use: scripts use up to 9, shells count up from 10 and down from 63, and `flock` examples
/// use 99 and 200.
pub const EXTRA_FD: RawFd = 43;

/// The size of the kernel's signal set, which `rt_sigaction` takes as an argument.
const SIGSET_BYTES: usize = 8;
/// The highest signal number.
const SIGNAL_MAX: libc::c_int = 64;

/// A process to start.
#[derive(Debug)]
pub struct Program<'a> {
    /// The paths at which to try the executable, in order.
    pub executable_paths: &'a [CString],
    /// The arguments, starting with the program's name.
    pub arguments: &'a [CString],
    /// The environment, as `NAME=value` entries.
    pub variables: &'a [CString],
    /// Working directory.
    pub directory: &'a CStr,
    /// Standard input, output and error.
    pub stdio: [BorrowedFd<'a>; 3],
    /// An extra descriptor that the program inherits as [`EXTRA_FD`].
    pub extra_fd: Option<BorrowedFd<'a>>,
    /// The subset of CPUs to bind to; `None` means all allowed CPUs.
    pub cpu_binding: Option<&'a CpuBinding>,
    /// The process group, session and terminal.
    pub session_kind: SessionKind,
    /// The cgroup to start in.
    pub cgroup: Option<&'a CgroupHandle>,
    /// The mount namespace to enter, before switching users; `None` keeps the parent's.
    pub mount_namespace: Option<BorrowedFd<'a>>,
    /// The user namespace to enter, in which only the job's user is mapped; `None` keeps the
    /// parent's.
    pub user_namespace: Option<BorrowedFd<'a>>,
    /// Resource limits.
    pub limits: &'a [ProcessLimit],
    /// Mode bits that new files do not get.
    pub umask: u32,
    /// The identity to switch to; `None` keeps the parent's.
    pub identity: Option<&'a UnixIdentity>,
    /// Whether the process keeps root's capabilities. Otherwise it has none, and cannot gain any.
    pub keeps_root_capabilities: bool,
    /// The latest time at which the program may start, in milliseconds of the boot clock.
    pub deadline_at_ms: u64,
}

/// The operation at which the start of a process failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartOperation {
    /// Creating the process, with a `vfork`-like `clone`.
    Fork,
    /// Setting up the descriptors or the terminal. This operation also fails if the shim has died.
    DescriptorSetup,
    /// Entering the cgroup.
    Cgroup,
    /// Entering the mount namespace.
    MountNamespace,
    /// Switching to the user.
    Identity,
    /// Entering the working directory.
    WorkingDirectory,
    /// Checking that [`Program::deadline_at_ms`] has not passed.
    Deadline,
    /// Running the program.
    Exec,
}

/// Why a process did not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StartError {
    /// The operation that failed.
    pub operation: StartOperation,
    /// The system's error number.
    pub errno: i32,
}

/// A [`Program`] converted to raw pointers and numbers, so that the child need not allocate.
pub(crate) struct ChildArgs {
    pub(crate) executable_paths: Vec<*const libc::c_char>,
    pub(crate) arguments: Vec<*const libc::c_char>,
    pub(crate) variables: Vec<*const libc::c_char>,
    pub(crate) directory: *const libc::c_char,
    pub(crate) stdio: [RawFd; 3],
    pub(crate) extra_fd: Option<RawFd>,
    /// The available CPUs are divided into equal subsets. These are the indices of the process's
    /// subsets, and the total number of subsets; see [`CpuBinding`].
    pub(crate) cpu_binding: Option<(Vec<u32>, u32)>,
    /// The groups of CPUs, such as NUMA nodes; see [`CpuBinding`].
    pub(crate) cpu_groups: Vec<libc::cpu_set_t>,
    pub(crate) session_kind: SessionKind,
    /// The `cgroup.procs` file that the child must write to, if the kernel did not start it in its
    /// cgroup.
    pub(crate) cgroup_procs_fd: Option<RawFd>,
    pub(crate) mount_namespace: Option<RawFd>,
    pub(crate) user_namespace: Option<RawFd>,
    pub(crate) limits: Vec<ProcessLimit>,
    pub(crate) umask: libc::mode_t,
    /// The UID, the GID and the supplementary groups.
    pub(crate) identity: Option<(u32, u32, Vec<libc::gid_t>)>,
    pub(crate) keeps_root_capabilities: bool,
    pub(crate) deadline_at_ms: u64,
    pub(crate) parent_pid: libc::pid_t,
    /// The signals that the parent ignores, and that the child must reset.
    pub(crate) ignored_signals: &'static [libc::c_int],
    /// Written by the child if it fails before or at `exec`.
    failure: Cell<Option<ChildFailure>>,
}

/// Starts a process, waits until it has called `exec`, and returns its PID. The caller must be
/// single-threaded.
///
/// # Errors
/// If an operation fails. The child has then been reaped.
pub fn start(program: &Program<'_>) -> Result<i32, StartError> {
    let to_c_array = |strings: &[CString]| {
        let pointers = strings.iter().map(|text| text.as_ptr());
        pointers.chain(std::iter::once(ptr::null())).collect::<Vec<_>>()
    };
    let mut args = ChildArgs {
        executable_paths: to_c_array(program.executable_paths),
        arguments: to_c_array(program.arguments),
        variables: to_c_array(program.variables),
        directory: program.directory.as_ptr(),
        stdio: program.stdio.map(|fd| fd.as_raw_fd()),
        extra_fd: program.extra_fd.map(|fd| fd.as_raw_fd()),
        cpu_binding: program.cpu_binding.map(|share| (share.indices.clone(), share.share_count)),
        cpu_groups: program
            .cpu_binding
            .iter()
            .flat_map(|share| &share.cpu_groups)
            .map(|group| to_cpu_set(group))
            .collect(),
        session_kind: program.session_kind,
        cgroup_procs_fd: None,
        mount_namespace: program.mount_namespace.map(|fd| fd.as_raw_fd()),
        user_namespace: program.user_namespace.map(|fd| fd.as_raw_fd()),
        limits: program.limits.to_vec(),
        umask: program.umask as libc::mode_t,
        identity: program
            .identity
            .map(|identity| (identity.uid, identity.gid, identity.groups.clone())),
        keeps_root_capabilities: program.keeps_root_capabilities,
        deadline_at_ms: program.deadline_at_ms,
        parent_pid: nix::unistd::getpid().as_raw(),
        ignored_signals: ignored_signals(),
        failure: Cell::new(None),
    };
    let mut stack = Stack::new();
    // SAFETY: this process is single-threaded, and is suspended while the child uses its memory.
    // Everything that `args` points to outlives the call.
    let spawn_child = |args: &ChildArgs, stack: &mut Stack, cgroup_dir| unsafe {
        spawn::spawn(cgroup_dir, stack, child_main, args)
    };
    let cgroup_dir = program.cgroup.and_then(|cgroup| cgroup.directory.as_ref());
    let spawn_result = match cgroup_dir {
        Some(fd) => spawn_child(&args, &mut stack, Some(fd.as_raw_fd())),
        // Without the cgroup's directory, act as if `CLONE_INTO_CGROUP` were unsupported, and use
        // the fallback below.
        None => Err(Errno::ENOSYS),
    };
    // `CLONE_INTO_CGROUP` needs Linux 5.7, and some sandboxes block it. The child then enters the
    // cgroup itself.
    let spawn_result = spawn_result.or_else(|_| {
        args.cgroup_procs_fd = program.cgroup.map(|cgroup| cgroup.procs_file.as_raw_fd());
        spawn_child(&args, &mut stack, None)
    });
    let fork_error =
        |errno: Errno| StartError { operation: StartOperation::Fork, errno: errno as i32 };
    let pid = spawn_result.map_err(fork_error)?;
    match args.failure.get() {
        // A child that was killed before `exec` also counts as started. The caller finds that out
        // from its wait status.
        None => Ok(pid),
        Some(ChildFailure { operation, errno }) => {
            let pid = nix::unistd::Pid::from_raw(pid);
            while let Err(Errno::EINTR) = nix::sys::wait::waitpid(pid, None) {}
            Err(StartError { operation, errno })
        }
    }
}

/// The signals that this process ignores. A program that it starts would ignore them too. The
/// result is cached, since the set does not change after the first program starts.
fn ignored_signals() -> &'static [libc::c_int] {
    static IGNORED: OnceLock<Vec<libc::c_int>> = OnceLock::new();
    IGNORED.get_or_init(|| {
        let is_ignored = |signal: &libc::c_int| {
            // Use the raw system call, since libc rejects the two signals that it uses internally.
            // The handler is the first field of the kernel's `sigaction`, which fits into
            // `old_action` on every architecture.
            let new_action = ptr::null::<u64>();
            let mut old_action = [0u64; 4];
            // SAFETY: no action is set, and the pointer is to a large enough local buffer.
            let result = unsafe {
                libc::syscall(
                    libc::SYS_rt_sigaction,
                    *signal,
                    new_action,
                    old_action.as_mut_ptr(),
                    SIGSET_BYTES,
                )
            };
            let [handler, ..] = old_action;
            result == 0 && handler == libc::SIG_IGN as u64
        };
        (1..=SIGNAL_MAX).filter(is_ignored).collect()
    })
}

/// The descriptors through which a new process enters a v2 cgroup.
#[derive(Debug)]
pub struct CgroupHandle {
    /// The cgroup's directory, for `CLONE_INTO_CGROUP`; `None` disables that method.
    pub directory: Option<OwnedFd>,
    /// The `cgroup.procs` file, to which the process writes `0` as the fallback.
    pub procs_file: OwnedFd,
}
