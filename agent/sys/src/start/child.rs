//! The setup that a child performs between `clone` and `exec`.
//!
//! **Invariant:** nothing here allocates, locks or panics, because the child shares the memory of
//! its suspended parent. The child changes only its own state and the `failure` field that the
//! parent reads.

use super::{ChildArgs, EXTRA_FD, ProcessLimit, SIGSET_BYTES, SessionKind, StartOperation};
use crate::boot_clock_ms;
use crate::cpu_share::select_cpus;
use nix::libc;
use std::os::fd::RawFd;
use std::ptr;

/// Why a child failed before or at `exec`.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChildFailure {
    pub(super) operation: StartOperation,
    pub(super) errno: i32,
}

/// The child's entry point.
pub(super) extern "C" fn child_main(args: &ChildArgs) -> ! {
    // SAFETY: `start` runs this function only in the child.
    let (operation, errno) = unsafe { set_up_and_exec(args) };
    args.failure.set(Some(ChildFailure { operation, errno }));
    // SAFETY: `_exit` never returns and runs no exit handlers.
    unsafe { libc::_exit(127) }
}

fn errno() -> i32 {
    // SAFETY: `__errno_location` returns a valid pointer to the thread's `errno`.
    unsafe { *libc::__errno_location() }
}

/// Sets up the process and executes the program. Returns only on failure, with the failed operation
/// and the error number.
///
/// # Safety
/// Must be called only in the child.
// SAFETY: callers must meet the requirements above.
unsafe fn set_up_and_exec(args: &ChildArgs) -> (StartOperation, i32) {
    // SAFETY: plain system calls on numbers and on pointers that `args` keeps valid.
    unsafe {
        match args.session_kind {
            SessionKind::ProcessGroup => libc::setpgid(0, 0),
            SessionKind::NewSession | SessionKind::NewSessionWithTerminal => libc::setsid(),
        };
        // Kill the ranks if the shim dies, since nothing would supervise them.
        libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL, 0, 0, 0);
        reset_signals(args.ignored_signals);
        // Join the cgroup. In `cgroup.procs`, the PID 0 stands for the writing process.
        if let Some(cgroup_procs_fd) = args.cgroup_procs_fd
            && libc::write(cgroup_procs_fd, c"0".as_ptr().cast(), 1) != 1
        {
            return (StartOperation::Cgroup, errno());
        }
        // `reset_priority` opens a path as root, and that path must not resolve in a job's image.
        // So the call comes before the mount namespace is entered.
        reset_priority();
        if !enter_mount_namespace(args) {
            return (StartOperation::MountNamespace, errno());
        }
        for (target_fd, fd) in args.stdio.iter().enumerate() {
            if libc::dup2(*fd, target_fd as RawFd) < 0 {
                return (StartOperation::DescriptorSetup, errno());
            }
        }
        if args.session_kind == SessionKind::NewSessionWithTerminal
            && libc::ioctl(libc::STDIN_FILENO, libc::TIOCSCTTY, 0) != 0
        {
            return (StartOperation::DescriptorSetup, errno());
        }
        for limit in &args.limits {
            set_limit(limit);
        }
        libc::umask(args.umask);
        if !switch_identity(args) {
            return (StartOperation::Identity, errno());
        }
        // Set the parent-death signal again, since a change of identity clears it.
        libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL, 0, 0, 0);
        // The parent may have died before the signal was set. That failure has no `StartOperation`
        // of its own, and is reported as `DescriptorSetup`.
        if libc::getppid() != args.parent_pid {
            return (StartOperation::DescriptorSetup, libc::ESRCH);
        }
        if libc::chdir(args.directory) != 0 {
            return (StartOperation::WorkingDirectory, errno());
        }
        // Mark all other descriptors close-on-exec, in case a library opened one without it.
        // Kernels before 5.11 lack this flag, so such a descriptor leaks there.
        libc::syscall(
            libc::SYS_close_range,
            libc::STDERR_FILENO + 1,
            libc::c_uint::MAX,
            libc::CLOSE_RANGE_CLOEXEC as libc::c_int,
        );
        if !inherit_descriptor(args.extra_fd) {
            return (StartOperation::DescriptorSetup, errno());
        }
        if let Some((share_indices, share_count)) = &args.cpu_binding {
            bind_cpus(share_indices, *share_count as usize, &args.cpu_groups);
        }
        // Check the deadline here rather than in the parent, because the node may have been paused
        // after the parent's `clone`.
        if boot_clock_ms() >= args.deadline_at_ms {
            return (StartOperation::Deadline, libc::ETIME);
        }
        let mut exec_errno = libc::ENOENT;
        for path in args.executable_paths.iter().filter(|path| !path.is_null()) {
            libc::execve(*path, args.arguments.as_ptr(), args.variables.as_ptr());
            match errno() {
                libc::ENOENT | libc::ENOTDIR => {}
                other_errno => exec_errno = other_errno,
            }
        }
        (StartOperation::Exec, exec_errno)
    }
}

/// Enters the mount namespace, if there is one. Under an unprivileged agent, first enters that
/// agent's user namespace. Returns whether every operation succeeded.
///
/// # Safety
/// Must be called only in the child.
// SAFETY: callers must meet the requirements above.
unsafe fn enter_mount_namespace(args: &ChildArgs) -> bool {
    // Without an identity to switch to, the user namespace is that of an unprivileged agent. That
    // user namespace owns the mount namespace, and so must be entered first. With an identity,
    // `switch_identity` enters the user namespace later.
    let user_namespace = args.user_namespace.filter(|_| args.identity.is_none());
    // SAFETY: the system calls take no pointers.
    unsafe {
        user_namespace
            .is_none_or(|user_namespace| libc::setns(user_namespace, libc::CLONE_NEWUSER) == 0)
            && args
                .mount_namespace
                .is_none_or(|mount_namespace| libc::setns(mount_namespace, libc::CLONE_NEWNS) == 0)
    }
}

/// Switches to the identity and user namespace in `args`. Returns whether every operation
/// succeeded.
///
/// # Safety
/// Must be called only in the child.
// SAFETY: callers must meet the requirements above.
unsafe fn switch_identity(args: &ChildArgs) -> bool {
    let identity = args.identity.as_ref().map(|(uid, gid, groups)| (*uid, *gid, &groups[..]));
    // SAFETY: the only pointer is to the group list, which `args` keeps valid.
    unsafe {
        let (Some(user_namespace), Some((_, _, groups))) = (args.user_namespace, identity) else {
            return become_user(identity, args.keeps_root_capabilities);
        };
        // The user becomes root in the namespace, but keeps no capabilities.
        let is_privileged = false;
        // The supplementary groups are not mapped in the namespace, so set them first.
        libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) == 0
            && libc::setns(user_namespace, libc::CLONE_NEWUSER) == 0
            && libc::syscall(libc::SYS_setresgid, 0, 0, 0) == 0
            && libc::syscall(libc::SYS_setresuid, 0, 0, 0) == 0
            && become_user(None, is_privileged)
    }
}

/// Resets the OOM score, the scheduling policy and the nice value, which the child has inherited
/// from the shim and the agent.
///
/// # Safety
/// Must be called only in the child.
// SAFETY: callers must meet the requirements above.
unsafe fn reset_priority() {
    // SAFETY: the pointers are to string literals and to a local structure.
    unsafe {
        // The shim is protected from the OOM killer, but its ranks must not be.
        let oom_score_fd = libc::open(c"/proc/self/oom_score_adj".as_ptr(), libc::O_WRONLY);
        if oom_score_fd >= 0 {
            libc::write(oom_score_fd, c"0".as_ptr().cast(), 1);
            libc::close(oom_score_fd);
        }
        // Both calls may fail if the agent has a low priority and may not raise it.
        let parameters: libc::sched_param = std::mem::zeroed();
        libc::sched_setscheduler(0, libc::SCHED_OTHER, &parameters);
        libc::setpriority(libc::PRIO_PROCESS, 0, 0);
    }
}

/// Permanently switches to `identity` (the UID, the GID and the supplementary groups), if there is
/// one. Drops all capabilities unless `is_privileged`. Returns whether every operation succeeded.
///
/// # Safety
/// Must be called only in the child, or in a single-threaded process.
// SAFETY: callers must meet the requirements above.
pub(crate) unsafe fn become_user(
    identity: Option<(u32, u32, &[libc::gid_t])>,
    is_privileged: bool,
) -> bool {
    // SAFETY: the only pointer is to the group list, which outlives the call.
    unsafe {
        if !is_privileged {
            // Empty the bounding set, which limits what setuid programs and file capabilities can
            // grant. That needs `CAP_SETPCAP`; without it, `no_new_privs` gives the same
            // protection.
            let mut capability: libc::c_ulong = 0;
            while libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0) == 0 {
                capability += 1;
            }
        }
        if let Some((uid, gid, groups)) = identity {
            // Use raw system calls: the libc wrappers would apply the change to every thread that
            // libc knows of, and in the child, libc's state is that of the parent.
            let has_switched = libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr())
                == 0
                && libc::syscall(libc::SYS_setresgid, gid, gid, gid) == 0
                && libc::syscall(libc::SYS_setresuid, uid, uid, uid) == 0;
            if !has_switched || !verify_identity(uid, gid, groups.len()) {
                return false;
            }
        }
        is_privileged || drop_privileges()
    }
}

/// Whether the kernel reports the expected ids, and the process cannot regain root.
///
/// # Safety
/// Must be called only in the child, or in a single-threaded process.
// SAFETY: callers must meet the requirements above.
unsafe fn verify_identity(uid: u32, gid: u32, group_count: usize) -> bool {
    // SAFETY: the pointers are to local integers; no groups are written for a size of 0.
    unsafe {
        let mut user_ids = [0; 3];
        let mut group_ids = [0; 3];
        let [real, effective, saved] = &mut user_ids;
        let could_read_ids = libc::getresuid(real, effective, saved) == 0;
        let [real, effective, saved] = &mut group_ids;
        let could_read_ids = could_read_ids && libc::getresgid(real, effective, saved) == 0;
        let has_expected_ids = could_read_ids
            && user_ids == [uid; 3]
            && group_ids == [gid; 3]
            && libc::getgroups(0, ptr::null_mut()) == group_count as libc::c_int;
        // This try to regain root is expected to fail. It comes last because wrong ids set no
        // `errno`: the caller then reports the `errno` of this call instead.
        let is_irreversible = uid == 0 || libc::syscall(libc::SYS_setresuid, 0, 0, 0) != 0;
        has_expected_ids && is_irreversible
    }
}

/// Drops all capabilities, and sets `no_new_privs`. Returns whether both succeeded.
///
/// # Safety
/// Must be called only in the child, or in a single-threaded process.
// SAFETY: callers must meet the requirements above.
unsafe fn drop_privileges() -> bool {
    /// The header of `capset` and `capget`: `_LINUX_CAPABILITY_VERSION_3`, and PID 0 for this
    /// process.
    const HEADER: [u32; 2] = [0x2008_0522, 0];
    let empty_sets = [[0u32; 3]; 2];
    let mut actual_sets = [[u32::MAX; 3]; 2];
    let mut header = HEADER;
    // SAFETY: the pointers are to local arrays with the layout of the kernel's structures: version
    // and PID; effective, permitted and inheritable sets, in two halves.
    unsafe {
        libc::prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0);
        libc::syscall(libc::SYS_capset, header.as_mut_ptr(), empty_sets.as_ptr()) == 0
            && libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
            && libc::syscall(libc::SYS_capget, header.as_mut_ptr(), actual_sets.as_mut_ptr()) == 0
            && actual_sets == empty_sets
    }
}

/// Unblocks all signals, and restores the default action of the ignored ones. `exec` itself resets
/// signals that have handlers.
///
/// # Safety
/// Must be called only in the child.
// SAFETY: callers must meet the requirements above.
unsafe fn reset_signals(ignored_signals: &[libc::c_int]) {
    // SAFETY: the pointers are to local values, and no handler is installed.
    unsafe {
        // An all-zero `sigaction` is the default action.
        let default_action = [0u64; 4];
        for signal in ignored_signals {
            let new_action = default_action.as_ptr();
            let old_action = ptr::null_mut::<u64>();
            libc::syscall(libc::SYS_rt_sigaction, *signal, new_action, old_action, SIGSET_BYTES);
        }
        let mut empty_mask: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&mut empty_mask);
        libc::sigprocmask(libc::SIG_SETMASK, &empty_mask, ptr::null_mut());
    }
}

/// Makes a descriptor available to the program as `EXTRA_FD`. Returns whether that succeeded.
///
/// # Safety
/// Must be called only in the child.
// SAFETY: callers must meet the requirements above.
unsafe fn inherit_descriptor(fd: Option<RawFd>) -> bool {
    // SAFETY: the system calls take no pointers.
    unsafe {
        match fd {
            // `dup2` onto the same number would not clear close-on-exec.
            Some(EXTRA_FD) => libc::fcntl(EXTRA_FD, libc::F_SETFD, 0) == 0,
            Some(fd) => libc::dup2(fd, EXTRA_FD) == EXTRA_FD,
            None => true,
        }
    }
}

/// Divides the allowed CPUs into `share_count` shares, and binds the process to those in
/// `share_indices`; see [`select_cpus`].
///
/// # Safety
/// Must be called only in the child.
// SAFETY: callers must meet the requirements above.
unsafe fn bind_cpus(share_indices: &[u32], share_count: usize, cpu_groups: &[libc::cpu_set_t]) {
    // SAFETY: all zeros is an empty set, and the pointers are to local sets.
    unsafe {
        let mut allowed_cpus: libc::cpu_set_t = std::mem::zeroed();
        let size = size_of::<libc::cpu_set_t>();
        if libc::sched_getaffinity(0, size, &mut allowed_cpus) == 0
            && let Some(selected_cpus) =
                select_cpus(&allowed_cpus, (share_indices, share_count), cpu_groups)
        {
            libc::sched_setaffinity(0, size, &selected_cpus);
        }
    }
}

/// Sets the soft and the hard limit. If that is denied, sets only the soft limit, capped at the
/// current hard limit.
///
/// # Safety
/// Must be called only in the child.
// SAFETY: callers must meet the requirements above.
unsafe fn set_limit(limit: &ProcessLimit) {
    let requested_limits = libc::rlimit { rlim_cur: limit.value, rlim_max: limit.value };
    let mut current_limits = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the pointers are to local structures.
    unsafe {
        if libc::setrlimit(limit.resource, &requested_limits) != 0
            && libc::getrlimit(limit.resource, &mut current_limits) == 0
        {
            current_limits.rlim_cur = limit.value.min(current_limits.rlim_max);
            libc::setrlimit(limit.resource, &current_limits);
        }
    }
}
