//! Gives an attempt private shared memory and temporary directories on a node. Other jobs cannot
//! see their contents, which are deleted with the attempt. Its `/proc` hides other users'
//! processes. The job's mount namespace also gets its directory for managed checkpoints and its own
//! `/etc/hosts`, if the job needs them.

use super::{Step, scratch};
use crate::checkpoints::Directories;
use crate::launch::{Sandbox, c_string};
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::{Mode, fstat, stat};
use nix::unistd::{chroot, fchdir, geteuid};
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::{CODE_MOUNT_POINT, CODE_TOP_DIR, log};
use yard_common::spec::policy::Checkpoint;

/// The node's world-writable temporary directories.
pub(super) const TEMP_DIRECTORIES: [&str; 2] = ["/tmp", "/var/tmp"];
/// The table of host names.
const HOSTS_FILE: &str = "/etc/hosts";
/// POSIX shared memory.
pub(super) const SHARED_MEMORY_DIRECTORY: &str = "/dev/shm";
/// POSIX message queues.
const MESSAGE_QUEUE_DIRECTORY: &str = "/dev/mqueue";

/// The sysctls that limit shared memory, semaphores and message queues.
const IPC_SYSCTLS: [&str; 12] = [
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

/// The directories of the node that are mounted at other paths in the job's namespace.
#[derive(Default)]
struct PrivateMounts {
    /// Mounted over the temporary directories; with `None`, the job shares the node's.
    tmp: Option<PathBuf>,
    /// The directory to which a job with managed checkpoints saves, and its mount point.
    checkpoint_dir: Option<(PathBuf, &'static str)>,
    /// Mounted over `/etc/hosts`.
    hosts_file: Option<PathBuf>,
    /// Whether `/proc` shows only the processes of the job's user.
    hides_processes: bool,
}

/// The mounts of a job.
struct JobMounts {
    /// `None` if the shim is in the job's mount namespace too.
    mount_namespace: Option<OwnedFd>,
    /// The file systems for shared memory and message queues that were mounted.
    ipc_directories: Vec<OwnedFd>,
    /// Why `/proc` shows other users' processes, although it should not.
    hide_processes_error: Option<Errno>,
}

pub(super) struct CreateNamespaces;

impl Step for CreateNamespaces {
    fn name(&self) -> &'static str {
        "namespaces"
    }

    /// Only root can create namespaces, so a job is isolated only if the shim runs as root and
    /// switches to another user. No job is isolated on a node with `runs_jobs_as_agent`. In every
    /// case, the job's user becomes the owner of the scratch directory.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        // `identity` holds the ids to switch to, and is `None` if no switch is needed.
        let switches_user = sandbox.account.identity.is_some();
        let is_isolated = switches_user && !sandbox.shim_input.settings.runs_jobs_as_agent;
        // System V shared memory outlives its processes, and could exhaust the node's limit. A
        // private IPC namespace frees it with the attempt. The ranks of a node have one shim, so
        // they share that namespace.
        if is_isolated {
            match unshare_ipc() {
                Ok(()) => sandbox.has_private_ipc = true,
                Err(errno) => log(format_args!(
                    "shim: cannot create a private IPC namespace for the job: {errno}"
                )),
            }
        }
        let private_tmp = (is_isolated && !needs_node_temp_directories(sandbox))
            .then(|| scratch::tmp_directory(&sandbox.scratch_dir));
        if private_tmp.is_some() || sandbox.launch.image.is_some() {
            scratch::create_private_tmpdir(sandbox)?;
        }
        // Volumes and the overlay of a Python environment are mounted later.
        let has_later_mounts =
            !sandbox.launch.mounts.is_empty() || sandbox.launch.package_file.is_some();
        let will_mount = has_later_mounts && geteuid().is_root();
        // Every node and attempt sees its managed checkpoints at one path, since frameworks store
        // that path and send it to other ranks. Without a namespace, the job gets the node's path.
        let checkpoint_dir = checkpoint_mount(sandbox);
        let hosts_file =
            sandbox.launch.has_steps().then(|| write_hosts_file(sandbox)).transpose()?;
        let hosts_file = hosts_file.filter(|_| geteuid().is_root());
        let mut mounts = PrivateMounts {
            tmp: private_tmp,
            checkpoint_dir,
            hosts_file,
            hides_processes: is_isolated,
        };
        let is_checkpoint_dir_mounted = mounts.checkpoint_dir.is_some()
            && geteuid().is_root()
            && set_up_mounts(sandbox, &mounts);
        if mounts.checkpoint_dir.is_some() && sandbox.launch.snapshots().is_some() {
            use_code_mount(sandbox, is_checkpoint_dir_mounted)?;
        }
        if !is_checkpoint_dir_mounted {
            if let Some((settings, (path, _))) =
                sandbox.launch.checkpoint.as_mut().zip(mounts.checkpoint_dir.take())
            {
                settings.dir = path.to_string_lossy().into();
            }
            // Mounting the checkpoint directory may have failed, for example because `/run` is
            // read-only. The job must still get its other mounts.
            if is_isolated || mounts.hosts_file.is_some() || will_mount {
                set_up_mounts(sandbox, &mounts);
            }
        }
        scratch::chown_to_job_user(&sandbox.scratch_dir, &sandbox.account)
    }
}

/// The directory that has the job's managed checkpoints, and the path at which the job sees it.
/// With `checkpoint.path`, that is its code. A path in an image is the same everywhere already.
fn checkpoint_mount(sandbox: &Sandbox) -> Option<(PathBuf, &'static str)> {
    sandbox.launch.managed_checkpoints()?;
    if sandbox.launch.snapshots().is_none() {
        return Some((Directories::root_on_node(&sandbox.shim_dir), Checkpoint::MANAGED_DIR));
    }
    sandbox.launch.code.as_ref().map(|_| (sandbox.scratch_dir.join(CODE_TOP_DIR), CODE_MOUNT_POINT))
}

/// Makes the ranks start in the mounted code, or says why they cannot.
fn use_code_mount(sandbox: &mut Sandbox, is_mounted: bool) -> Result<(), PrepareError> {
    sandbox.has_code_mount = is_mounted;
    let workdir = sandbox.apply_code_mount(Path::new(&*sandbox.workdir.to_string_lossy()));
    sandbox.workdir = c_string(&workdir.to_string_lossy())?;
    if !is_mounted {
        let cause = if geteuid().is_root() { "cannot mount it" } else { "does not run as root" };
        sandbox.add_checkpoint_note(&format!(
            "the code has another path in each attempt, because the agent of node {} {cause}; a \
             script that stores absolute paths in its checkpoints may not resume",
            sandbox.shim_input.settings.node_name
        ));
    }
    Ok(())
}

/// The path of the job's copy of `/etc/hosts`.
pub(super) fn hosts_file(sandbox: &Sandbox) -> PathBuf {
    sandbox.shim_dir.join("hosts")
}

/// Writes the job's copy of `/etc/hosts`, with an entry for each of the gang's nodes. Programs
/// written for Slurm connect to nodes by name, but DNS does not know the VMs that a pool has
/// created.
fn write_hosts_file(sandbox: &Sandbox) -> Result<PathBuf, PrepareError> {
    let nodes = sandbox.shim_input.assignment.nodes.iter();
    let nodes = nodes.filter(|node| node.address.parse::<IpAddr>().is_ok());
    let addresses = nodes.map(|node| (node.name.as_str(), node.address.as_str())).collect();
    let text = set_host_addresses(&fs::read_to_string(HOSTS_FILE).unwrap_or_default(), &addresses);
    let path = hosts_file(sandbox);
    let result = fs::write(&path, text)
        .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(0o644)));
    result.map_err(|source| PrepareError::FileAccess { path: path.clone(), source })?;
    Ok(path)
}

/// Edits the text of a hosts file so that each name in `addresses` has one entry, with that
/// address. Other entries of the name, such as Debian's 127.0.1.1, are removed: a lookup returns
/// all entries, but scripts expect one address from `hostname -i`.
fn set_host_addresses(file: &str, addresses: &BTreeMap<&str, &str>) -> String {
    let mut missing: BTreeMap<String, &str> =
        addresses.iter().map(|(name, address)| (name.to_string(), *address)).collect();
    let mut text = String::new();
    for line in file.lines() {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        let Some(address) = words.next() else { continue };
        let is_kept = |name: &&str| {
            addresses
                .get(name)
                .is_none_or(|expected| *expected == address && missing.remove(*name).is_some())
        };
        let names: Vec<&str> = words.filter(is_kept).collect();
        if !names.is_empty() {
            text += &format!("{address} {}\n", names.join(" "));
        }
    }
    text.extend(missing.into_iter().map(|(name, address)| format!("{address} {name}\n")));
    text
}

/// Whether the job needs a path in the node's temporary directories or `/dev/shm`. If so, the job
/// gets no private temporary directories, which would hide that path.
fn needs_node_temp_directories(sandbox: &Sandbox) -> bool {
    let settings = &sandbox.shim_input.settings;
    let workdir = sandbox.workdir.to_string_lossy();
    let needed_paths =
        [&*settings.data_directory, &*settings.yard_executable, &*sandbox.account.home, &*workdir];
    needed_paths.into_iter().any(|path| is_in_node_temp_directory(Path::new(path)))
}

/// Creates the job's mount namespace, and returns whether that succeeded.
fn set_up_mounts(sandbox: &mut Sandbox, mounts: &PrivateMounts) -> bool {
    match create_mount_namespace(mounts) {
        Ok(JobMounts { mount_namespace, ipc_directories, hide_processes_error }) => {
            if let Some(errno) = hide_processes_error {
                sandbox.notes.push(format!(
                    "warning: cannot hide other users' processes on node {}: {errno}; jobs there \
                     can read each other's command lines. Hiding them needs Linux 5.8",
                    sandbox.shim_input.settings.node_name
                ));
            }
            sandbox.private_ipc_directories = ipc_directories;
            if let Some(private_tmp) = &mounts.tmp {
                // `temp_dir_mounts` lets the shim translate the job's paths. If the shim stayed
                // inside the namespace (`None`), no translation is needed.
                if mount_namespace.is_some() {
                    sandbox.temp_dir_mounts = TEMP_DIRECTORIES
                        .map(|temp_directory| (temp_directory, private_tmp.clone()))
                        .into();
                }
                sandbox.use_private_tmp();
            }
            sandbox.mount_namespace = mount_namespace;
            true
        }
        Err(errno) => {
            log(format_args!("shim: cannot create private mounts for the job: {errno}"));
            false
        }
    }
}

/// Enters a new IPC namespace, and copies the node's limits into it. The kernel's defaults are too
/// small for some programs, and a job cannot raise them.
fn unshare_ipc() -> nix::Result<()> {
    let node_sysctls = IPC_SYSCTLS.map(|name| {
        let path = Path::new("/proc/sys").join(name);
        (std::fs::read(&path), path)
    });
    unshare(CloneFlags::CLONE_NEWIPC)?;
    for (value, path) in node_sysctls {
        // If a limit cannot be set, the kernel's default is enough for most programs.
        let _ = value.and_then(|value| std::fs::write(path, value));
    }
    Ok(())
}

/// Whether a path, with symlinks resolved, is in one of the node's temporary directories or in
/// `/dev/shm`.
fn is_in_node_temp_directory(path: &Path) -> bool {
    let resolved_path = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf());
    TEMP_DIRECTORIES
        .iter()
        .chain([&SHARED_MEMORY_DIRECTORY])
        .any(|temp_directory| resolved_path.starts_with(temp_directory))
}

/// Creates a mount namespace for the job's processes, and returns to the original one, so that
/// paths which the shim opens as root resolve to the node's files, never the job's. If the shim
/// cannot return to its original namespace, it stays in the new one, with all its children.
fn create_mount_namespace(mounts: &PrivateMounts) -> nix::Result<JobMounts> {
    let original_namespace = open_mount_namespace()?;
    let working_directory = open_directory(".")?;
    let can_return_to_original = try_reenter_namespace(&original_namespace)?;
    fchdir(&working_directory)?;
    unshare(CloneFlags::CLONE_NEWNS)?;
    if !can_return_to_original {
        return mount_all(mounts);
    }
    let job_mounts = mount_all(mounts).and_then(|job_mounts| {
        Ok(JobMounts { mount_namespace: Some(open_mount_namespace()?), ..job_mounts })
    });
    setns(&original_namespace, CloneFlags::CLONE_NEWNS)?;
    fchdir(&working_directory)?;
    job_mounts
}

/// Whether this node can give a job a mount namespace that its shim is not in, as volumes require.
/// The probe runs in a thread, whose namespaces disappear when it exits.
pub fn can_create_job_mount_namespace() -> bool {
    let probe = || {
        // `setns` fails in a thread that shares its root directory with other threads.
        unshare(CloneFlags::CLONE_FS)?;
        create_mount_namespace(&PrivateMounts::default())
    };
    let probe_result = std::thread::spawn(probe).join();
    matches!(probe_result, Ok(Ok(JobMounts { mount_namespace: Some(_), .. })))
}

/// Re-enters this process's own mount namespace, and returns whether that works and keeps the root
/// directory. `setns` moves a process to the namespace's root, which differs under `chroot`, and
/// some sandboxes forbid `setns`. Restores the root directory, but not the working directory.
fn try_reenter_namespace(namespace: &OwnedFd) -> nix::Result<bool> {
    let root = open_directory("/")?;
    if setns(namespace, CloneFlags::CLONE_NEWNS).is_err() {
        return Ok(false);
    }
    let old_root = fstat(&root)?;
    let new_root = stat("/")?;
    let is_same_root = (old_root.st_dev, old_root.st_ino) == (new_root.st_dev, new_root.st_ino);
    if !is_same_root {
        fchdir(&root)?;
        chroot(".")?;
    }
    Ok(is_same_root)
}

fn open_mount_namespace() -> nix::Result<OwnedFd> {
    open("/proc/self/ns/mnt", OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())
}

fn open_directory(path: &str) -> nix::Result<OwnedFd> {
    open(path, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())
}

/// Makes all of the job's mounts in the current mount namespace.
fn mount_all(mounts: &PrivateMounts) -> nix::Result<JobMounts> {
    let ipc_directories = mount_private_directories(mounts)?;
    // Command lines contain the scripts of other jobs. Kernels before 5.8 refuse this value, and
    // would apply a numeric one to the whole host.
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let hide = || mount(Some("proc"), "/proc", Some("proc"), flags, Some("hidepid=invisible"));
    let hide_processes_error = mounts.hides_processes.then(hide).and_then(Result::err);
    Ok(JobMounts { mount_namespace: None, ipc_directories, hide_processes_error })
}

/// Mounts the job's private directories in the current mount namespace. Returns handles to the
/// mounted `/dev/shm` and `/dev/mqueue`.
fn mount_private_directories(mounts: &PrivateMounts) -> nix::Result<Vec<OwnedFd>> {
    const NONE: Option<&str> = None;
    // Later mounts on the node propagate into this namespace, but not the other way.
    mount(NONE, "/", NONE, MsFlags::MS_SLAVE | MsFlags::MS_REC, NONE)?;
    if let Some((checkpoint_dir, mount_point)) = &mounts.checkpoint_dir {
        // The empty mount point stays on the node. If it cannot be created, the mount fails.
        let _ = std::fs::create_dir(mount_point);
        mount(Some(checkpoint_dir), *mount_point, NONE, MsFlags::MS_BIND, NONE)?;
    }
    if let Some(hosts_file) = &mounts.hosts_file {
        // Ignore errors: if the node has no `/etc/hosts`, the job must still get its other mounts.
        let _ = mount(Some(hosts_file), HOSTS_FILE, NONE, MsFlags::MS_BIND, NONE);
    }
    let mut ipc_directories = Vec::new();
    let Some(private_tmp) = mounts.tmp.as_deref() else { return Ok(ipc_directories) };
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    // The pages of a tmpfs are charged to the cgroup that writes them, so the job's memory limit
    // applies.
    if Path::new(SHARED_MEMORY_DIRECTORY).is_dir() {
        mount(Some("tmpfs"), SHARED_MEMORY_DIRECTORY, Some("tmpfs"), flags, Some("mode=1777"))?;
        ipc_directories.push(open_directory(SHARED_MEMORY_DIRECTORY)?);
    }
    // The mount shows the queues of this IPC namespace. Queues also work without it.
    if mount(Some("mqueue"), MESSAGE_QUEUE_DIRECTORY, Some("mqueue"), flags, NONE).is_ok() {
        ipc_directories.push(open_directory(MESSAGE_QUEUE_DIRECTORY)?);
    }
    // The same private directory is mounted on both paths: first on /var/tmp, and then on /tmp.
    for temp_directory in
        TEMP_DIRECTORIES.iter().rev().filter(|temp_directory| Path::new(temp_directory).is_dir())
    {
        mount(Some(private_tmp), *temp_directory, NONE, MsFlags::MS_BIND, NONE)?;
    }
    Ok(ipc_directories)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs in a thread with its own IPC namespace, so that the node's limits stay unchanged.
    #[yard_test::needs("root")]
    #[test]
    fn a_new_ipc_namespace_inherits_the_limits_of_the_node_as_root() {
        const LIMIT_PATH: &str = "/proc/sys/fs/mqueue/msg_max";
        let read_limit = || std::fs::read_to_string(LIMIT_PATH).unwrap();
        let node_limit = read_limit();
        let test_thread = std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWIPC).expect("this test needs root");
            std::fs::write(LIMIT_PATH, "77").expect("this test needs a writable /proc/sys");
            unshare_ipc().unwrap();
            read_limit()
        });
        assert_eq!(test_thread.join().unwrap().trim(), "77");
        assert_eq!(read_limit(), node_limit);
    }

    #[test]
    fn a_symlink_into_a_temp_directory_of_the_node_is_detected() {
        let directory = tempfile::tempdir_in("/tmp").unwrap();
        assert!(is_in_node_temp_directory(directory.path()));
        assert!(
            !is_in_node_temp_directory(Path::new("/usr"))
                && !is_in_node_temp_directory(Path::new("/tmpfiles"))
        );
        let outside_directory = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let link = outside_directory.path().join("link");
        std::os::unix::fs::symlink(directory.path(), &link).unwrap();
        assert!(is_in_node_temp_directory(&link));
    }

    #[test]
    fn each_node_has_one_entry_in_the_hosts_file() {
        let file = "# comment\n127.0.0.1 localhost a\n127.0.1.1 b\n10.0.0.2 b.example b # b\n";
        let addresses = BTreeMap::from([("a", "10.0.0.1"), ("b", "10.0.0.2")]);
        assert_eq!(
            set_host_addresses(file, &addresses),
            "127.0.0.1 localhost\n10.0.0.2 b.example b\n10.0.0.1 a\n"
        );
    }
}
