//! Switches the sampler to the job's user, and limits its resources.
//!
//! The sampler keeps one capability, `CAP_SYS_PTRACE`, and only if the kernel requires it: with
//! Yama's `ptrace_scope` above 0, or if the job itself has that capability.

use crate::limits::HEAP_BYTES_MAX;
use crate::procfs::{self, Fields, Stat};
use crate::ranks::is_yard_executable;
use nix::sched::{CloneFlags, setns};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Gid, Uid, geteuid, setgroups, setresgid, setresuid};
use rustix::thread::{self, CapabilitySet, CapabilitySets};
use std::fs::{self, File};
use std::io;

/// Limits this process and its children.
pub(crate) fn limit_resources() -> io::Result<()> {
    let heap_bytes = HEAP_BYTES_MAX.min(getrlimit(Resource::RLIMIT_DATA)?.1);
    setrlimit(Resource::RLIMIT_DATA, heap_bytes, heap_bytes)?;
    // A core file would contain the job's memory.
    setrlimit(Resource::RLIMIT_CORE, 0, 0)?;
    let (_, open_files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, open_files_max, open_files_max)?)
}

/// Permanently switches this process, which must be single-threaded, to the identity of a job's
/// process among `pids`. Returns false if no such process is found. Changes nothing unless this
/// process runs as root.
///
/// # Errors
/// If a system call fails. This process must then not read anything that the job controls.
pub(crate) fn become_job_user(pids: &[i32]) -> io::Result<bool> {
    let Some(pid) = find_job_process(pids) else { return Ok(false) };
    if !geteuid().is_root() {
        return Ok(true);
    }
    let status = Fields::read(pid, "status");
    let (Some(uid), Some(gid)) = (status.number("Uid"), status.number("Gid")) else {
        return Ok(false);
    };
    let job_capabilities = u64::from_str_radix(status.text("CapPrm"), 16).unwrap_or(0);
    let needs_capability =
        yama_scope() > 0 || job_capabilities & CapabilitySet::SYS_PTRACE.bits() != 0;
    // Without a capability, a process can trace only processes of its own user namespace.
    let user_namespace =
        has_other_user_namespace(pid).then(|| File::open(format!("/proc/{pid}/ns/user")));
    let user_namespace = user_namespace.transpose()?;
    let root_capabilities = thread::capabilities(None)?;
    let uid = Uid::from_raw(uid);
    let gid = Gid::from_raw(gid);
    thread::set_keep_capabilities(true)?;
    setgroups(&status.numbers("Groups").map(Gid::from_raw).collect::<Vec<_>>())?;
    setresgid(gid, gid, gid)?;
    setresuid(uid, uid, uid)?;
    if let Some(user_namespace) = user_namespace {
        // The change of user has cleared the effective capabilities, which `setns` requires.
        thread::set_capabilities(None, root_capabilities)?;
        setns(user_namespace, CloneFlags::CLONE_NEWUSER)?;
    }
    let needed = if needs_capability { CapabilitySet::SYS_PTRACE } else { CapabilitySet::empty() };
    let kept = needed & thread::capabilities(None)?.permitted;
    let capabilities = CapabilitySets { effective: kept, permitted: kept, inheritable: kept };
    thread::set_capabilities(None, capabilities)?;
    if !kept.is_empty() {
        // `py-spy` inherits only ambient capabilities.
        thread::configure_capability_in_ambient_set(CapabilitySet::SYS_PTRACE, true)?;
    }
    thread::set_no_new_privs(true)?;
    Ok(true)
}

/// Whether process `pid` runs as the same user as the sampler. If a job's process has exited, a
/// process of another user may have reused its id.
pub(crate) fn is_own_user(pid: i32) -> bool {
    Fields::read(pid, "status").number("Uid") == Some(geteuid().as_raw())
}

/// Why this process may not read the memory of a process, with the fix if there is one.
pub(crate) fn describe_denial() -> String {
    let has_capability = thread::capabilities(None)
        .is_ok_and(|capabilities| capabilities.effective.contains(CapabilitySet::SYS_PTRACE));
    let cause = match yama_scope() {
        3.. => "kernel.yama.ptrace_scope is 3; set it to 2 or less, and reboot the node",
        1.. if !has_capability => {
            "the agent lacks CAP_SYS_PTRACE; run it as root, or set kernel.yama.ptrace_scope to 0"
        }
        _ => "the process is not dumpable, or a security policy of the node forbids ptrace",
    };
    format!("cannot read the process's stacks: {cause}")
}

fn yama_scope() -> u32 {
    let text = fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").unwrap_or_default();
    text.trim().parse().unwrap_or(0)
}

fn has_other_user_namespace(pid: i32) -> bool {
    let namespace = fs::read_link(format!("/proc/{pid}/ns/user")).ok();
    namespace.is_some() && namespace != fs::read_link("/proc/self/ns/user").ok()
}

/// Chooses a process among `pids` that has the job's identity. Not all of them do: helpers may run
/// as root, or outside the job's user namespace. So the choice prefers a process that is not root,
/// then the topmost process of a container, and then the oldest one.
fn find_job_process(pids: &[i32]) -> Option<i32> {
    let is_job_process =
        |pid: i32| pids.contains(&pid) && !is_yard_executable(&procfs::executable_name(pid));
    let candidates = pids.iter().filter(|pid| is_job_process(**pid)).filter_map(|&pid| {
        let stat = Stat::of_process(pid).filter(|stat| !stat.has_exited())?;
        let is_root = Fields::read(pid, "status").number::<u32>("Uid")? == 0;
        let is_top_of_container = !is_job_process(stat.parent_pid) && has_other_user_namespace(pid);
        Some(((is_root, !is_top_of_container, stat.start_ticks), pid))
    });
    candidates.min().map(|(_, pid)| pid)
}
