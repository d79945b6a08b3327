//! Force-unmounts a volume whose server does not respond, and unblocks the processes that wait for
//! it.
//!
//! **Invariant:** a forced unmount (`MNT_FORCE`) fails the pending I/O of all mounts of the same
//! file system. So it is used only if no running job uses the file system, and the node has no
//! other mount of it. A FUSE connection, however, is aborted in any case.

use super::kind;
use super::mount_table::{self, MountEntry};
use super::volume::io_error_formatter;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use std::fs;
use std::io;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// How often to check whether the kernel has detached a mount.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long the kernel may take to detach a mount.
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);
/// For how long [`unblock_killed_processes`] keeps making pending I/O fail.
const UNBLOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between the rounds of [`unblock_killed_processes`].
const UNBLOCK_INTERVAL: Duration = Duration::from_millis(200);
/// The mount point of `fusectl`, the control file system of FUSE connections.
const FUSE_CONNECTIONS_DIR: &str = "/sys/fs/fuse/connections";

/// Detaches a mount, by force if the module's invariant allows it. This runs `umount` as a separate
/// process, since the unmount may block forever on unwritten data. `is_used` is whether a running
/// job or a temporary mount still uses the mount.
pub(super) fn detach(mount_point: &Path, entry: &MountEntry, is_used: bool) -> Result<(), String> {
    if entry.fs_type.starts_with("fuse") {
        // The id of a FUSE connection is the minor device number of its mount.
        abort_fuse_connection(entry.device_minor);
    }
    let mut command = Command::new("umount");
    command.args(["--no-canonicalize", "--lazy"]);
    if !is_used
        && !mount_table::has_other_mount_in_this_namespace(entry, mount_point)
            .map_err(io_error_formatter("read", mount_point))?
    {
        if entry.fs_type.starts_with("nfs") {
            unblock_killed_processes(mount_point, entry);
        }
        command.arg("--force");
    }
    command.arg(mount_point).env("PATH", kind::SEARCH_PATH);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut process = command.spawn().map_err(|error| format!("umount: {error}"))?;
    let deadline = Instant::now() + DETACH_TIMEOUT;
    while mount_table::find(mount_point).map_err(io_error_formatter("read", mount_point))?.as_ref()
        == Some(entry)
    {
        if Instant::now() > deadline {
            return Err(format!("timed out unmounting {}", mount_point.display()));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    // Reap the process, which has usually exited by now.
    let _ = process.try_wait();
    Ok(())
}

/// Repeatedly makes the pending I/O of a job's killed processes fail, until they have exited: after
/// each failure, a killed process flushes its next file, and blocks again. Call this before the
/// mount is detached: afterwards, no path leads to the mount, so its I/O cannot be made to fail.
fn unblock_killed_processes(mount_point: &Path, entry: &MountEntry) {
    let deadline = Instant::now() + UNBLOCK_TIMEOUT;
    // The job's mount namespace exists until its last process has exited. If processes are still
    // blocked at the deadline, or a round fails, the caller detaches the mount anyway.
    while mount_table::is_mounted_in_other_namespace(entry, mount_point)
        && Instant::now() < deadline
        && fail_pending_io(mount_point).is_ok()
    {
        std::thread::sleep(UNBLOCK_INTERVAL);
    }
}

/// Makes all pending I/O on a mount fail, with a forced unmount. The volume stays mounted, since
/// that unmount happens in a private mount namespace. The caller must have checked that the
/// module's invariant allows a forced unmount, as [`detach`] does.
pub(super) fn fail_pending_io(mount_point: &Path) -> io::Result<()> {
    let mount_point = mount_point.to_path_buf();
    in_private_namespace(move || {
        Ok(umount2(&mount_point, MntFlags::MNT_FORCE | MntFlags::UMOUNT_NOFOLLOW)?)
    })
}

/// Aborts a FUSE connection, which fails its pending requests. That is needed because a process
/// that waits for a hung FUSE server ignores signals.
fn abort_fuse_connection(connection_id: u32) {
    let write_abort_file =
        move || fs::write(format!("{FUSE_CONNECTIONS_DIR}/{connection_id}/abort"), "1");
    if write_abort_file().is_ok() {
        return;
    }
    // Without systemd, fusectl may not be mounted. If this fails too, the mount is detached anyway.
    let _ = in_private_namespace(move || {
        mount(
            Some("fusectl"),
            FUSE_CONNECTIONS_DIR,
            Some("fusectl"),
            MsFlags::empty(),
            None::<&str>,
        )?;
        write_abort_file()
    });
}

/// Runs `action` on a new thread, in a private mount namespace.
pub(super) fn in_private_namespace(
    action: impl FnOnce() -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let thread = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNS)?;
        const NONE: Option<&str> = None;
        mount(NONE, "/", NONE, MsFlags::MS_PRIVATE | MsFlags::MS_REC, NONE)?;
        action()
    });
    thread.join().unwrap_or_else(|_| Err(io::Error::other("the mount namespace thread panicked")))
}
