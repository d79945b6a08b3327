//! The namespaces that an image is mounted in.

use super::{ImageFailure, RootFsRequest, to_node_error};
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
use std::process::{ExitCode, Stdio};
use yard_agent_base::subprogram::{OWN_EXECUTABLE, Subprogram};

/// Enters a new mount namespace, and returns it. Also returns a user namespace for the ranks in two
/// cases: the agent is not root, or the ranks run as root in the container although the job's user
/// is not root.
pub(super) fn enter_new_namespaces(
    request: &RootFsRequest,
) -> Result<(OwnedFd, Option<OwnedFd>), ImageFailure> {
    let (uid, gid) = request.user.uid_and_gid;
    let (container_uid, container_gid) = if request.runs_as_root { (0, 0) } else { (uid, gid) };
    let user_namespace = if !geteuid().is_root() {
        let id_maps = (id_map_line(container_uid, uid), id_map_line(container_gid, gid));
        unshare(CloneFlags::CLONE_NEWUSER)
            .map_err(io::Error::from)
            .and_then(|()| write_id_maps("self", id_maps))
            .map(Some)
    } else if container_uid == uid {
        // The ranks have the same uid inside and outside the container, so nothing is mapped.
        Ok(None)
    } else {
        create_user_namespace((id_map_line(0, uid), id_map_line(0, gid))).map(Some)
    };
    let user_namespace =
        user_namespace.map_err(to_node_error("create a user namespace (run the agent as root)"))?;
    let to_failure = to_node_error("create a mount namespace (run the agent outside a container)");
    unshare(CloneFlags::CLONE_NEWNS).map_err(|errno| to_failure(io::Error::from(errno)))?;
    // Later mounts on the node propagate into this namespace, but none propagate out of it.
    let propagation = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    mount_change("/", propagation).map_err(|errno| to_failure(errno.into()))?;
    let mount_namespace = File::open("/proc/self/ns/mnt").map_err(to_failure)?;
    Ok((mount_namespace.into(), user_namespace))
}

/// Creates a user namespace for an ID-mapped mount that swaps two owners, each a uid and a gid. All
/// other ids stay mapped, because nothing can be created in a directory with an unmapped owner.
pub(super) fn create_swapping_namespace(
    (uid_a, gid_a): (u32, u32),
    (uid_b, gid_b): (u32, u32),
) -> io::Result<OwnedFd> {
    create_user_namespace((swapping_id_map(uid_a, uid_b), swapping_id_map(gid_a, gid_b)))
}

/// The text of an ID map that exchanges two ids, and maps every other id to itself.
fn swapping_id_map(id_a: u32, id_b: u32) -> String {
    let identity_range = |start: u32, end: u32| match end.saturating_sub(start) {
        0 => String::new(),
        count => format!("{start} {start} {count}\n"),
    };
    let low = id_a.min(id_b);
    let high = id_a.max(id_b);
    let high_to_low = if id_a == id_b { String::new() } else { id_map_line(high, low) };
    let successor = |id: u32| id.saturating_add(1);
    [
        identity_range(0, low),
        id_map_line(low, high),
        identity_range(successor(low), high),
        high_to_low,
        identity_range(successor(high), u32::MAX),
    ]
    .concat()
}

/// Makes this process's Linux capabilities ambient, so that the programs that it starts inherit
/// them.
///
/// If the agent is not root, this process has the capabilities only within its own user namespace,
/// and would lose them at `exec` unless its uid there is 0. NVIDIA's `update-ldcache` hook needs
/// the capabilities to create namespaces and to mount. Ranks do not inherit them, since ranks are
/// not children of this process.
pub(super) fn make_capabilities_ambient() -> Result<(), Errno> {
    let current_sets = capabilities(None)?;
    set_capabilities(None, CapabilitySets { inheritable: current_sets.permitted, ..current_sets })?;
    let is_enabled = true;
    let all_capabilities = (0..u64::BITS).map(|bit| CapabilitySet::from_bits_retain(1 << bit));
    all_capabilities
        .filter(|capability| current_sets.permitted.contains(*capability))
        .try_for_each(|capability| configure_capability_in_ambient_set(capability, is_enabled))
}

/// The line of an ID map for a single user or group.
fn id_map_line(inside_id: u32, outside_id: u32) -> String {
    format!("{inside_id} {outside_id} 1\n")
}

/// Writes the uid and gid maps of a process's user namespace, and opens that namespace. `process`
/// is a pid or `self`.
fn write_id_maps(process: &str, (uid_map, gid_map): (String, String)) -> io::Result<OwnedFd> {
    let write = |name: &str, text: &str| fs::write(format!("/proc/{process}/{name}"), text);
    write("setgroups", "deny")?;
    write("uid_map", &uid_map)?;
    write("gid_map", &gid_map)?;
    Ok(File::open(format!("/proc/{process}/ns/user"))?.into())
}

/// Creates a user namespace with these uid and gid maps, without entering it. The process that
/// creates a namespace always enters it, so a child process does the work.
fn create_user_namespace(id_maps: (String, String)) -> io::Result<OwnedFd> {
    let mut command = Subprogram::HoldUserNamespace.command(OWN_EXECUTABLE.as_ref());
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let is_ready =
        child.stdout.take().is_some_and(|mut stdout| stdout.read_exact(&mut [0]).is_ok());
    let user_namespace = if is_ready {
        write_id_maps(&child.id().to_string(), id_maps)
    } else {
        Err(io::ErrorKind::Unsupported.into())
    };
    // `wait` closes the child's standard input, which makes it exit.
    child.wait()?;
    user_namespace
}

/// The child process of `create_user_namespace`: creates a user namespace, writes one byte to
/// standard output to show that it is ready, and exits when its standard input closes.
#[must_use]
pub fn run_user_namespace_child() -> ExitCode {
    let unshare_result = unshare(CloneFlags::CLONE_NEWUSER).map_err(io::Error::from);
    let write_result = unshare_result.and_then(|()| io::stdout().write_all(b"\n"));
    match write_result.and_then(|()| io::stdin().read(&mut [0])) {
        Ok(_) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_swapping_id_map_covers_every_id_once() {
        assert_eq!(swapping_id_map(0, 7), "0 7 1\n1 1 6\n7 0 1\n8 8 4294967287\n");
        assert_eq!(swapping_id_map(6, 5), "0 0 5\n5 6 1\n6 5 1\n7 7 4294967288\n");
        assert_eq!(swapping_id_map(5, 5), "0 0 5\n5 5 1\n6 6 4294967289\n");
    }
}
