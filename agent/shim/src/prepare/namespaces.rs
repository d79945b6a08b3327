//! Shared memory and directories for temporary files that an attempt has for itself on a node. What
//! it leaves there nobody else finds, and it goes with the attempt.

use super::{Step, scratch};
use crate::launch::Sandbox;
use nix::fcntl::{OFlag, open};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::{Mode, fstat, stat};
use nix::unistd::{chroot, fchdir, geteuid};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::log;

/// Where programs expect a directory that they share with everybody. The first is the place for
/// temporary files.
const SHARED: [&str; 2] = ["/tmp", "/var/tmp"];
/// Memory that programs share by name.
pub(super) const MEMORY: &str = "/dev/shm";
/// Queues that programs share by name.
const QUEUES: &str = "/dev/mqueue";

/// What bounds shared memory, semaphores and queues.
const LIMITS: [&str; 12] = [
    "kernel/msgmax",
    "kernel/msgmnb",
    "kernel/msgmni",
    "kernel/sem",
    "kernel/shmall",
    "kernel/shmmax",
    "kernel/shmmni",
    "fs/mqueue/msg_default",
    "fs/mqueue/msg_max",
    "fs/mqueue/msgsize_default",
    "fs/mqueue/msgsize_max",
    "fs/mqueue/queues_max",
];

pub(super) struct Namespaces;

impl Step for Namespaces {
    fn name(&self) -> &'static str {
        "namespaces"
    }

    /// Only root can make them.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let is_other = sandbox.account.identity.is_some();
        let is_apart = is_other && !sandbox.orders.settings.jobs_as_agent;
        // System V memory outlives its processes, up to the limit of the machine. The ranks of a
        // node have one shim, and so one such memory.
        if is_apart && let Err(errno) = leave_memory() {
            log(format_args!("shim: cannot create a private IPC namespace for the job: {errno}"));
        }
        let own = (is_apart && !needs_shared(sandbox)).then(|| scratch::tmp(&sandbox.scratch));
        let mounts = !sandbox.launch.mounts.is_empty() && geteuid().is_root();
        if own.is_some() || mounts {
            make_places(sandbox, own);
        }
        scratch::give(&sandbox.scratch, &sandbox.account)
    }
}

/// Whether something that the job needs lies in one of the shared places: then they stay as they
/// are.
fn needs_shared(sandbox: &Sandbox) -> bool {
    let settings = &sandbox.orders.settings;
    let workdir = sandbox.directory.to_string_lossy();
    let needed = [&*settings.root, &*settings.program, &*sandbox.account.home, &*workdir];
    needed.into_iter().any(|path| is_shared(Path::new(path)))
}

/// Makes the mount namespace of the job. `own`: where temporary files go by their usual name; none:
/// where those of the machine go.
fn make_places(sandbox: &mut Sandbox, own: Option<PathBuf>) {
    match make(own.as_deref()) {
        Ok(mounts) => {
            if let Some(own) = own {
                // Who is inside needs no other way.
                if mounts.is_some() {
                    sandbox.moved = SHARED.map(|place| (place, own.clone())).into();
                }
                sandbox.set("TMPDIR", SHARED[0]);
            }
            sandbox.mounts = mounts;
        }
        Err(errno) => log(format_args!("shim: cannot create a private /tmp for the job: {errno}")),
    }
}

/// Leaves the shared memory of the machine, and takes its limits along: the kernel would begin with
/// its own, which are too small for some programs, and which no job can raise.
fn leave_memory() -> nix::Result<()> {
    let limits = LIMITS.map(|name| {
        let path = Path::new("/proc/sys").join(name);
        (std::fs::read(&path), path)
    });
    unshare(CloneFlags::CLONE_NEWIPC)?;
    for (value, path) in limits {
        // Where they cannot be set, those of the kernel do for most.
        let _ = value.and_then(|value| std::fs::write(path, value));
    }
    Ok(())
}

fn is_shared(path: &Path) -> bool {
    let real = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf());
    SHARED.iter().chain([&MEMORY]).any(|place| real.starts_with(place))
}

/// Makes a mount namespace for the job's processes, and leaves it: what this process opens as root
/// is what the node has at a path, never what the job has put there. None: whoever leaves does not
/// come back, so this process stays there, with all that it starts.
fn make(own: Option<&Path>) -> nix::Result<Option<OwnedFd>> {
    let (outside, directory) = (open_own()?, open_place(".")?);
    let comes_back = comes_back(&outside)?;
    fchdir(&directory)?;
    unshare(CloneFlags::CLONE_NEWNS)?;
    if !comes_back {
        return mount_own(own).map(|()| None);
    }
    let made = mount_own(own).and_then(|()| open_own());
    setns(&outside, CloneFlags::CLONE_NEWNS)?;
    fchdir(&directory)?;
    made.map(Some)
}

/// Whether a job can get a mount namespace here that its shim is not in: what volumes need. Tried
/// in a thread, which goes with all that it has made.
pub fn are_possible() -> bool {
    let try_it = || {
        // Whoever shares its root with other threads enters none.
        unshare(CloneFlags::CLONE_FS)?;
        make(None)
    };
    let made = std::thread::spawn(try_it).join();
    matches!(made, Ok(Ok(Some(_))))
}

/// Whether this process is where it was when it enters its own mount namespace. Whoever enters one
/// is at its root: not so behind a `chroot`. And some sandboxes let nobody enter any.
fn comes_back(own: &OwnedFd) -> nix::Result<bool> {
    let root = open_place("/")?;
    if setns(own, CloneFlags::CLONE_NEWNS).is_err() {
        return Ok(false);
    }
    let (before, now) = (fstat(&root)?, stat("/")?);
    let is_same = (before.st_dev, before.st_ino) == (now.st_dev, now.st_ino);
    if !is_same {
        fchdir(&root)?;
        chroot(".")?;
    }
    Ok(is_same)
}

fn open_own() -> nix::Result<OwnedFd> {
    open("/proc/self/ns/mnt", OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())
}

fn open_place(path: &str) -> nix::Result<OwnedFd> {
    open(path, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())
}

/// Mounts what the job has for itself in the namespace that this process is in.
fn mount_own(own: Option<&Path>) -> nix::Result<()> {
    const NONE: Option<&str> = None;
    // What is mounted on the machine later shows here too; what is mounted here, nowhere else.
    mount(NONE, "/", NONE, MsFlags::MS_SLAVE | MsFlags::MS_REC, NONE)?;
    let Some(own) = own else { return Ok(()) };
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    // Its pages count as memory of whoever writes them, and so does its bound.
    if Path::new(MEMORY).is_dir() {
        mount(Some("tmpfs"), MEMORY, Some("tmpfs"), flags, Some("mode=1777"))?;
    }
    // It shows the queues of whoever mounts it. They work without being shown.
    if Path::new(QUEUES).is_dir() {
        let _ = mount(Some("mqueue"), QUEUES, Some("mqueue"), flags, NONE);
    }
    // The usual name last: it stands for the whole.
    for place in SHARED.iter().rev().filter(|place| Path::new(place).is_dir()) {
        mount(Some(own), *place, NONE, MsFlags::MS_BIND, NONE)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In a thread, which has shared memory of its own from the first line on.
    #[test]
    fn limits_of_shared_memory_are_those_of_the_machine() {
        const LIMIT: &str = "/proc/sys/fs/mqueue/msg_max";
        let read = || std::fs::read_to_string(LIMIT).unwrap_or_default();
        let before = read();
        let tried = std::thread::spawn(move || {
            // Only root can try it.
            unshare(CloneFlags::CLONE_NEWIPC).ok()?;
            std::fs::write(LIMIT, "77").ok()?;
            leave_memory().unwrap();
            Some(read())
        });
        assert!(tried.join().unwrap().is_none_or(|limit| limit.trim() == "77"));
        assert_eq!(read(), before);
    }

    #[test]
    fn what_lies_in_a_shared_place_is_seen_behind_links() {
        let directory = tempfile::tempdir_in("/tmp").unwrap();
        assert!(is_shared(directory.path()));
        assert!(!is_shared(Path::new("/usr")) && !is_shared(Path::new("/tmpfiles")));
        let home = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let link = home.path().join("link");
        std::os::unix::fs::symlink(directory.path(), &link).unwrap();
        assert!(is_shared(&link));
    }
}
