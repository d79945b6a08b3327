//! The namespaces that an image is mounted in.

use super::{Failure, Order, step};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::geteuid;
use rustix::mount::{MountPropagationFlags, mount_change};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::process::{Command, ExitCode, Stdio};

/// Enters a mount namespace of its own. Returns it, and the user namespace of the ranks if they
/// need one: because the agent is not root, or because they are to be.
pub(super) fn enter(order: &Order) -> Result<(OwnedFd, Option<OwnedFd>), Failure> {
    let (uid, gid) = order.user.ids;
    let inside = if order.as_root { (0, 0) } else { (uid, gid) };
    let users = match geteuid().is_root() {
        true if inside.0 == uid => Ok(None),
        true => make_users((one(0, uid), one(0, gid))).map(Some),
        false => (unshare(CloneFlags::CLONE_NEWUSER).map_err(io::Error::from))
            .and_then(|()| map("self", (one(inside.0, uid), one(inside.1, gid))))
            .map(Some),
    };
    let users = users.map_err(step("create a user namespace (run the agent as root)"))?;
    let failed = step("create a mount namespace (run the agent outside a container)");
    unshare(CloneFlags::CLONE_NEWNS).map_err(|errno| failed(io::Error::from(errno)))?;
    // What is mounted on the machine later shows here too; what is mounted here, nowhere else.
    let downstream = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    mount_change("/", downstream).map_err(|errno| failed(errno.into()))?;
    Ok((File::open("/proc/self/ns/mnt").map_err(failed)?.into(), users))
}

/// A user namespace by which root and this user change places as owners, and all others stay.
/// Nothing can be made in a directory whose owner or group has no place.
pub(super) fn swapped((uid, gid): (u32, u32)) -> io::Result<OwnedFd> {
    let swap = |id: u32| {
        let same = |from: u32, below: u32| match below.saturating_sub(from) {
            0 => String::new(),
            count => format!("{from} {from} {count}\n"),
        };
        let back = if id == 0 { String::new() } else { one(id, 0) };
        [one(0, id), back, same(1, id), same(id.saturating_add(1), u32::MAX)].concat()
    };
    make_users((swap(uid), swap(gid)))
}

/// The line of a map for one user or group.
fn one(inside: u32, outside: u32) -> String {
    format!("{inside} {outside} 1\n")
}

/// Gives the user namespace of a process its users and groups, and opens it.
fn map(process: &str, (users, groups): (String, String)) -> io::Result<OwnedFd> {
    let write = |name: &str, text: &str| fs::write(format!("/proc/{process}/{name}"), text);
    write("setgroups", "deny")?;
    write("uid_map", &users)?;
    write("gid_map", &groups)?;
    Ok(File::open(format!("/proc/{process}/ns/user"))?.into())
}

/// A user namespace that this process is not in. Another one has to make it.
fn make_users(maps: (String, String)) -> io::Result<OwnedFd> {
    let mut command = Command::new("/proc/self/exe");
    let mut child =
        command.arg("image-root").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let is_there = child.stdout.take().is_some_and(|mut out| out.read_exact(&mut [0]).is_ok());
    let users = match is_there {
        true => map(&child.id().to_string(), maps),
        false => Err(io::ErrorKind::Unsupported.into()),
    };
    // That closes its input.
    child.wait()?;
    users
}

/// Is that other process: says when the namespace is there, and stays until its input ends.
pub(super) fn hold_users() -> ExitCode {
    let made = unshare(CloneFlags::CLONE_NEWUSER).map_err(io::Error::from);
    let held = made.and_then(|()| io::stdout().write_all(b"\n"));
    match held.and_then(|()| io::stdin().read(&mut [0])) {
        Ok(_) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}
