//! Mounts an attempt's overlay on its cached Python environment, so that the job's writes reach no
//! other job (docs/adr/software.md).
//!
//! **Invariant.** Root mounts only on a directory of the job's user that it has reached without
//! following a symlink. The user could otherwise replace any directory, such as `/etc`.

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, fstat, openat2};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use yard_agent_data::packages::OVERLAY_FILES;

/// The directory of an overlay that the kernel uses. Only root can enter it.
pub(super) const WORK_DIRECTORY: &str = "work";

/// Mounts `overlay` in the job's `namespace`. `cache` is the user's directory of the cache, which
/// the user cannot replace, and `environment` is below it.
pub(super) fn mount_overlay(
    namespace: &OwnedFd,
    (cache, environment): (&Path, &Path),
    overlay: &Path,
    uid: u32,
) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let open = |path: &Path| openat2(CWD, path, flags, Mode::empty(), ResolveFlags::empty());
    let own_namespace = std::fs::File::open("/proc/self/ns/mnt")?;
    let own_directory = open(Path::new("."))?;
    setns(namespace, CloneFlags::CLONE_NEWNS)?;
    let mount_in_namespace = || -> io::Result<()> {
        let relative = environment.strip_prefix(cache).map_err(io::Error::other)?;
        let resolve = ResolveFlags::NO_SYMLINKS | ResolveFlags::BENEATH;
        let lower = openat2(open(cache)?, relative, flags, Mode::empty(), resolve)?;
        if fstat(&lower)?.st_uid != uid {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let (upper, work) =
            (open(&overlay.join(OVERLAY_FILES))?, open(&overlay.join(WORK_DIRECTORY))?);
        let [lower, upper, work] =
            [&lower, &upper, &work].map(|it| format!("/proc/self/fd/{}", it.as_raw_fd()));
        // Without `volatile`, the unmount would flush the whole file system.
        let options = format!("lowerdir={lower},upperdir={upper},workdir={work},volatile");
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        Ok(mount(Some("overlay"), &*lower, Some("overlay"), flags, Some(&*options))?)
    };
    let result = mount_in_namespace();
    // The namespace was created by the same calls, which were checked then.
    setns(own_namespace, CloneFlags::CLONE_NEWNS).expect("the shim can return to its namespace");
    nix::unistd::fchdir(own_directory)?;
    result
}
