//! The namespaces that an image is mounted in.

use super::{Failure, RootRequest, step};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::geteuid;
use rustix::io::Errno;
use rustix::mount::{MountPropagationFlags, mount_change};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, configure_capability_in_ambient_set,
    set_capabilities,
};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::process::{Command, ExitCode, Stdio};

/// Enters a new mount namespace. Returns it, and the user namespace of the ranks if they need one:
/// because the agent is not root, or because they run as root in the container.
pub(super) fn enter(order: &RootRequest) -> Result<(OwnedFd, Option<OwnedFd>), Failure> {
    let (uid, gid) = order.user.ids;
    let inside = if order.as_root { (0, 0) } else { (uid, gid) };
    let users = if !geteuid().is_root() {
        unshare(CloneFlags::CLONE_NEWUSER)
            .map_err(io::Error::from)
            .and_then(|()| {
                write_id_maps("self", (map_line(inside.0, uid), map_line(inside.1, gid)))
            })
            .map(Some)
    } else if inside.0 == uid {
        Ok(None)
    } else {
        create_user_namespace((map_line(0, uid), map_line(0, gid))).map(Some)
    };
    let users = users.map_err(step("create a user namespace (run the agent as root)"))?;
    let failed = step("create a mount namespace (run the agent outside a container)");
    unshare(CloneFlags::CLONE_NEWNS).map_err(|errno| failed(io::Error::from(errno)))?;
    // Later mounts on the node propagate into this namespace, but none propagate out of it.
    let downstream = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    mount_change("/", downstream).map_err(|errno| failed(errno.into()))?;
    Ok((File::open("/proc/self/ns/mnt").map_err(failed)?.into(), users))
}

/// A user namespace for an ID-mapped mount, which swaps the owners `a` and `b`, each a uid and a
/// gid. All other ids stay mapped: nothing can be created in a directory with an unmapped owner.
pub(super) fn swapped(a: (u32, u32), b: (u32, u32)) -> io::Result<OwnedFd> {
    create_user_namespace((swap(a.0, b.0), swap(a.1, b.1)))
}

/// The ID map that exchanges two ids.
fn swap(a: u32, b: u32) -> String {
    let identity_range = |from: u32, below: u32| match below.saturating_sub(from) {
        0 => String::new(),
        count => format!("{from} {from} {count}\n"),
    };
    let low = a.min(b);
    let high = a.max(b);
    let back = if a == b { String::new() } else { map_line(high, low) };
    let above = |id: u32| id.saturating_add(1);
    [
        identity_range(0, low),
        map_line(low, high),
        identity_range(above(low), high),
        back,
        identity_range(above(high), u32::MAX),
    ]
    .concat()
}

/// Passes this process's capabilities on to the programs that it starts.
///
/// A non-root agent has them only within its own user namespace, and would lose them at `exec`
/// unless its uid there is 0. NVIDIA's `update-ldcache` hook needs them to create namespaces and to
/// mount. Ranks are not children of this process.
pub(super) fn pass_capabilities_on() -> Result<(), Errno> {
    let current = capabilities(None)?;
    set_capabilities(None, CapabilitySets { inheritable: current.permitted, ..current })?;
    let all_capabilities = (0..u64::BITS).map(|bit| CapabilitySet::from_bits_retain(1 << bit));
    all_capabilities
        .filter(|capability| current.permitted.contains(*capability))
        .try_for_each(|capability| configure_capability_in_ambient_set(capability, true))
}

/// The line of an ID map for a single user or group.
fn map_line(inside: u32, outside: u32) -> String {
    format!("{inside} {outside} 1\n")
}

/// Writes the uid and gid maps of a process's user namespace, and opens that namespace.
fn write_id_maps(process: &str, (users, groups): (String, String)) -> io::Result<OwnedFd> {
    let write = |name: &str, text: &str| fs::write(format!("/proc/{process}/{name}"), text);
    write("setgroups", "deny")?;
    write("uid_map", &users)?;
    write("gid_map", &groups)?;
    Ok(File::open(format!("/proc/{process}/ns/user"))?.into())
}

/// Creates a user namespace without entering it, which takes a child process.
fn create_user_namespace(maps: (String, String)) -> io::Result<OwnedFd> {
    let mut command = Command::new("/proc/self/exe");
    let mut child =
        command.arg("image-root").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let is_ready = child.stdout.take().is_some_and(|mut out| out.read_exact(&mut [0]).is_ok());
    let users = if is_ready {
        write_id_maps(&child.id().to_string(), maps)
    } else {
        Err(io::ErrorKind::Unsupported.into())
    };
    // `wait` closes the child's standard input, which makes it exit.
    child.wait()?;
    users
}

/// The child process of [`create_user_namespace`]: creates a user namespace, signals that on
/// standard output, and exits when its standard input closes.
pub(super) fn hold_user_namespace() -> ExitCode {
    let created = unshare(CloneFlags::CLONE_NEWUSER).map_err(io::Error::from);
    let signaled = created.and_then(|()| io::stdout().write_all(b"\n"));
    match signaled.and_then(|()| io::stdin().read(&mut [0])) {
        Ok(_) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_swap_maps_every_id_once() {
        assert_eq!(swap(0, 7), "0 7 1\n1 1 6\n7 0 1\n8 8 4294967287\n");
        assert_eq!(swap(6, 5), "0 0 5\n5 6 1\n6 5 1\n7 7 4294967288\n");
        assert_eq!(swap(5, 5), "0 0 5\n5 5 1\n6 6 4294967289\n");
    }
}
