//! The namespaces that an image is mounted in.

use super::{Failure, Order, step};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::geteuid;
use rustix::mount::{MountPropagationFlags, mount_change};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::process::{Command, ExitCode, Stdio};

/// Enters a mount namespace of its own. Returns it, and the user namespace of the ranks if they need
/// one: because the agent is not root, or because they are to be.
pub(super) fn enter(order: &Order) -> Result<(OwnedFd, Option<OwnedFd>), Failure> {
    let (uid, gid) = order.user.ids;
    let inside = if order.as_root { (0, 0) } else { (uid, gid) };
    let users = match geteuid().is_root() {
        true if inside.0 == uid => Ok(None),
        true => make_users(order.user.ids).map(Some),
        false => (unshare(CloneFlags::CLONE_NEWUSER).map_err(io::Error::from))
            .and_then(|()| map("self", inside, order.user.ids))
            .map(Some),
    };
    let users = users.map_err(step("make a user namespace (run the agent as root)"))?;
    let failed = step("make a mount namespace (run the agent outside of containers)");
    unshare(CloneFlags::CLONE_NEWNS).map_err(|errno| failed(io::Error::from(errno)))?;
    // What is mounted on the machine later shows here too; what is mounted here, nowhere else.
    let downstream = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    mount_change("/", downstream).map_err(|errno| failed(errno.into()))?;
    Ok((File::open("/proc/self/ns/mnt").map_err(failed)?.into(), users))
}

/// Gives the user namespace of a process one user and one group, and opens it.
fn map(process: &str, inside: (u32, u32), outside: (u32, u32)) -> io::Result<OwnedFd> {
    let write = |name: &str, text: String| fs::write(format!("/proc/{process}/{name}"), text);
    write("setgroups", "deny".into())?;
    write("uid_map", format!("{} {} 1", inside.0, outside.0))?;
    write("gid_map", format!("{} {} 1", inside.1, outside.1))?;
    Ok(File::open(format!("/proc/{process}/ns/user"))?.into())
}

/// A user namespace in which this user is root, and this process is not. Another one has to make it.
fn make_users(outside: (u32, u32)) -> io::Result<OwnedFd> {
    let mut command = Command::new("/proc/self/exe");
    let mut child =
        command.arg("image-root").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let is_there = child.stdout.take().is_some_and(|mut out| out.read_exact(&mut [0]).is_ok());
    let users = match is_there {
        true => map(&child.id().to_string(), (0, 0), outside),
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
