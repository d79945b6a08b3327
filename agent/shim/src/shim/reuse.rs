//! Decides whether the next task of a chain may run in the sandbox of the previous ones.
//!
//! **Invariant:** every task starts with the files that the prepare steps left. The shim takes a
//! fingerprint of the sandbox before the first task, and another before each later task. If they
//! differ, the shim truncates the chain, so the remaining tasks return to the queue, and get a new
//! sandbox. Only the last task of an assignment can therefore leave files.
//!
//! A large sandbox is also watched, so that the fingerprint is not taken again for each task.

use super::change_watch::ChangeWatch;
use crate::file_clock::wait_for_tick;
use crate::launch::Sandbox;
use crate::limits::{
    REUSED_SANDBOX_ENTRIES_MAX, TRANSFER_DEPTH_MAX, UNWATCHED_SANDBOX_ENTRIES_MAX,
};
use rustix::fs::{StatxAttributes, StatxFlags};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::ops::ControlFlow;
use std::os::fd::{AsFd, OwnedFd};
use yard_agent_base::shim_dir::JOB_INPUTS_DIR;
use yard_agent_base::tree::{TreeEntry, WalkEvent, WalkRoot, stat_at, walk};
use yard_core::launch::{Argument, Program, SHARED_TEMP_VARIABLE};

/// Python derives the files in this directory from sources, and validates them before each use.
const BYTECODE_DIRECTORY: &[u8] = b"__pycache__";
/// The lists of the System V objects in this process's IPC namespace.
const IPC_OBJECT_LISTS: [&str; 3] = ["/proc/sysvipc/shm", "/proc/sysvipc/sem", "/proc/sysvipc/msg"];

/// The state of a sandbox before its first task.
pub(super) struct SandboxSnapshot {
    /// The directories that belong to the assignment, and that its tasks can write.
    directories: Vec<OwnedFd>,
    fingerprint: Fingerprint,
    /// The result of `count_ipc_objects`; `None` if the job shares the node's IPC namespace.
    ipc_object_count: Option<usize>,
    /// Whether the next comparison starts a watch. Only the first does: a chain of long tasks ends
    /// before it, and a watch that has failed once would probably fail again.
    should_start_watch: bool,
    /// Reports any change since the last comparison.
    watch: Option<ChangeWatch>,
}

/// A summary of the names and metadata in some directory trees.
#[derive(Debug, Default, PartialEq, Eq)]
struct Fingerprint {
    entry_count: usize,
    /// The number of entries that are not directories.
    file_count: usize,
    /// The sum of the entries' hashes, which does not depend on the order of listing.
    hash_sum: u64,
}

impl SandboxSnapshot {
    /// Takes a snapshot of the sandbox. Returns `None` if the sandbox cannot be reused: it may suit
    /// only the first task, or changes to it would not be detectable.
    pub(super) fn take(sandbox: &Sandbox) -> Option<SandboxSnapshot> {
        if is_prepared_for_first_task(sandbox)
            || has_shared_temp(sandbox)
            || has_writable_tmpfs(sandbox)
        {
            return None;
        }
        let open = |path| WalkRoot::open(path)?.entry().open_directory();
        let job_inputs_directory = sandbox.shim_dir.join(JOB_INPUTS_DIR);
        let mut directories = vec![open(&sandbox.scratch_dir).ok()?];
        directories.extend(open(&job_inputs_directory).ok());
        for directory in &sandbox.private_ipc_directories {
            directories.push(directory.try_clone().ok()?);
        }
        SandboxSnapshot::of_directories(
            directories,
            sandbox.has_private_ipc.then(count_ipc_objects),
        )
    }

    fn of_directories(
        directories: Vec<OwnedFd>,
        ipc_object_count: Option<usize>,
    ) -> Option<SandboxSnapshot> {
        let fingerprint = Fingerprint::of(&directories, REUSED_SANDBOX_ENTRIES_MAX, None)?;
        // File timestamps advance in ticks of a few milliseconds. Wait for the next tick, or a task
        // could overwrite a newly unpacked file without changing its ctime.
        if fingerprint.file_count > 0 && !wait_for_tick(directories.first()?.as_fd()) {
            return None;
        }
        let should_start_watch = fingerprint.entry_count > UNWATCHED_SANDBOX_ENTRIES_MAX;
        Some(SandboxSnapshot {
            directories,
            fingerprint,
            ipc_object_count,
            should_start_watch,
            watch: None,
        })
    }

    /// Whether the sandbox is as it was. No process of the job may be running.
    pub(super) fn is_unchanged(
        &mut self,
        create_inotify: impl FnOnce() -> Option<OwnedFd>,
    ) -> bool {
        if self.ipc_object_count.is_some_and(|count| count != count_ipc_objects()) {
            return false;
        }
        if self.watch.as_ref().is_some_and(|watch| watch.is_unchanged(BYTECODE_DIRECTORY)) {
            return true;
        }
        let should_start_watch = std::mem::take(&mut self.should_start_watch);
        self.watch = should_start_watch.then(create_inotify).flatten().map(ChangeWatch::new);
        Fingerprint::of(&self.directories, self.fingerprint.entry_count, self.watch.as_mut())
            .is_some_and(|fingerprint| fingerprint == self.fingerprint)
    }
}

impl Fingerprint {
    /// Returns `None` if an entry cannot be read, or if there are more than `entry_count_max`. Adds
    /// all that the fingerprint covers to `watch`.
    fn of(
        directories: &[OwnedFd],
        entry_count_max: usize,
        mut watch: Option<&mut ChangeWatch>,
    ) -> Option<Fingerprint> {
        let mut fingerprint = Fingerprint::default();
        for (index, directory) in directories.iter().enumerate() {
            let root = TreeEntry { parent: directory.as_fd(), name: c"." };
            if let Some(watch) = &mut watch {
                watch.add(root, /* is_directory */ true);
            }
            // A new descriptor lists the directory from its beginning.
            let root = root.open_directory().ok()?;
            // For each directory that the walk is in, the hash of its path; `None` if its contents
            // are ignored.
            let mut ancestors = vec![Some(hash_of(index))];
            let walk_result = walk(root, TRANSFER_DEPTH_MAX, &mut |entry, event| {
                fingerprint.visit(entry, event, &mut ancestors, watch.as_deref_mut())?;
                if fingerprint.entry_count > entry_count_max {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });
            walk_result.continue_value()?;
        }
        Some(fingerprint)
    }

    fn visit(
        &mut self,
        entry: TreeEntry<'_>,
        event: WalkEvent,
        ancestors: &mut Vec<Option<u64>>,
        watch: Option<&mut ChangeWatch>,
    ) -> ControlFlow<()> {
        let is_directory = match event {
            WalkEvent::Directory => true,
            WalkEvent::NonDirectory => false,
            // Both events end a directory that its `Directory` event has pushed. `XDEV` marks a
            // mount point. Its contents are skipped: it is a volume, which tasks share on purpose.
            WalkEvent::DirectoryEnd | WalkEvent::Unreadable(rustix::io::Errno::XDEV) => {
                ancestors.pop();
                return ControlFlow::Continue(());
            }
            WalkEvent::TooDeep | WalkEvent::Unreadable(_) => return ControlFlow::Break(()),
        };
        let is_bytecode = is_directory && entry.name.to_bytes() == BYTECODE_DIRECTORY;
        let parent_hash = ancestors.last().copied().flatten();
        let path_hash = if is_bytecode {
            None
        } else {
            parent_hash.map(|parent_hash| hash_of((parent_hash, entry.name)))
        };
        if is_directory {
            ancestors.push(path_hash);
        }
        let Some(path_hash) = path_hash else { return ControlFlow::Continue(()) };
        let Ok(stat) = stat_at(entry.parent, entry.name, StatxFlags::BASIC_STATS) else {
            return ControlFlow::Break(());
        };
        let is_volume = is_directory && stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT);
        if let Some(watch) = watch.filter(|_| !is_volume) {
            watch.add(entry, is_directory);
        }
        // Ignore the ctime of a directory: a temporary file changes it even if it is deleted again.
        let version = (!is_directory).then_some((
            stat.stx_ino,
            stat.stx_size,
            stat.stx_ctime.tv_sec,
            stat.stx_ctime.tv_nsec,
        ));
        self.entry_count += 1;
        self.file_count += usize::from(!is_directory);
        self.hash_sum = self.hash_sum.wrapping_add(hash_of((path_hash, stat.stx_mode, version)));
        ControlFlow::Continue(())
    }
}

fn hash_of(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

/// The number of System V IPC objects, plus the header line of each list.
fn count_ipc_objects() -> usize {
    let line_count = |path| std::fs::read_to_string(path).map_or(0, |text| text.lines().count());
    IPC_OBJECT_LISTS.into_iter().map(line_count).sum()
}

/// Whether the prepare steps made something that later tasks of the chain must not inherit.
fn is_prepared_for_first_task(sandbox: &Sandbox) -> bool {
    let launch = &sandbox.launch;
    let has_parameters =
        sandbox.shim_input.assignment.params.iter().any(|task| !task.params.is_empty());
    // The job's `prepare` command runs with the first task's variables. Any program that it starts
    // may read the task's parameters, even if the command does not mention them.
    launch
        .prepare
        .as_ref()
        .is_some_and(|prepare| has_parameters || mentions_task_index(&prepare.program))
}

/// Whether the job has a shared temporary directory. That directory cannot be checked for changes:
/// it is on network storage, which the shim must not read.
fn has_shared_temp(sandbox: &Sandbox) -> bool {
    sandbox.launch.launcher_variables.iter().any(|variable| *variable.name == *SHARED_TEMP_VARIABLE)
}

/// Whether the job mounts a tmpfs volume that it can write. Unlike other volumes, a tmpfs belongs
/// to the assignment, but its files are visible only in the job's mount namespace.
fn has_writable_tmpfs(sandbox: &Sandbox) -> bool {
    sandbox.launch.mounts.iter().any(|mount| &*mount.kind == "tmpfs" && !mount.read_only)
}

fn mentions_task_index(program: &Program) -> bool {
    let arguments = program.arguments.iter().filter_map(|argument| match argument {
        Argument::Text(text) | Argument::Template(text) => Some(text),
        Argument::Script => None,
    });
    let mut texts = arguments.chain(program.script.iter().map(|script| &script.text));
    texts.any(|text| text.contains("YARD_TASK_INDEX"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
    use std::fs::{self, File};
    use std::path::Path;
    use std::process::Command;

    /// The scripts that tasks run, each with whether it leaves the sandbox unchanged.
    const SCRIPTS: [(&str, bool); 18] = [
        ("cat src/a.py", true),
        ("touch src/temporary; rm src/temporary", true),
        ("mkdir t; touch t/a; mv t u; rm -r u", true),
        ("mkdir src/__pycache__; touch src/__pycache__/a.pyc", true),
        ("touch last.ckpt", false),
        ("touch src/__pycache__", false),
        ("mkdir runs", false),
        ("touch src/empty/a", false),
        ("rm src/a.py", false),
        ("mv src/empty .", false),
        ("mv src/empty __pycache__", false),
        ("mv src/a.py ..", false),
        ("chmod 500 src/empty", false),
        ("echo 2 > t; mv t src/a.py", false),
        ("echo 2 > t; mv t src/a.py; rm src/a.py", false),
        ("mkdir t; mv -T t src/empty; rmdir src/empty", false),
        ("ln src/a.py ../link; printf 2 > ../link; rm ../link", false),
        ("touch -r src/a.py t; printf 2 > src/a.py; touch -r t src/a.py; rm t", false),
    ];

    fn new_inotify() -> Option<OwnedFd> {
        Some(inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).unwrap())
    }

    /// Creates a sandbox in `parent` with `extra_count` more files, and takes its snapshot.
    fn new_sandbox(parent: &Path, extra_count: usize) -> (std::path::PathBuf, SandboxSnapshot) {
        let root = parent.join("sandbox");
        fs::create_dir_all(root.join("src/empty")).unwrap();
        fs::write(root.join("src/a.py"), "1").unwrap();
        for number in 0..extra_count {
            fs::write(root.join(format!("src/{number}.py")), "").unwrap();
        }
        let directories = vec![File::open(&root).unwrap().into()];
        (root, SandboxSnapshot::of_directories(directories, None).unwrap())
    }

    fn run_script(script: &str, directory: &Path) {
        let mut shell = Command::new("/bin/sh");
        let output = shell.args(["-ec", script]).current_dir(directory).output().unwrap();
        assert!(output.status.success(), "{script}");
    }

    /// Whether a small sandbox counts as unchanged after `change` has run in it.
    fn is_unchanged_after(change: impl FnOnce(&Path)) -> bool {
        let parent = tempfile::tempdir().unwrap();
        let (root, mut snapshot) = new_sandbox(parent.path(), 0);
        change(&root);
        snapshot.is_unchanged(|| panic!("a small sandbox is not watched"))
    }

    /// Runs `script` as the second task in a large sandbox. Returns whether that counts as
    /// unchanged, and whether the check has listed the directory with its files.
    fn check_second_task(script: &str, create_inotify: fn() -> Option<OwnedFd>) -> (bool, bool) {
        let parent = tempfile::tempdir().unwrap();
        let (root, mut snapshot) = new_sandbox(parent.path(), UNWATCHED_SANDBOX_ENTRIES_MAX);
        assert!(snapshot.is_unchanged(create_inotify));
        run_script(script, &root);
        let observer = new_inotify().unwrap();
        inotify::add_watch(&observer, root.join("src"), WatchFlags::OPEN).unwrap();
        let is_unchanged = snapshot.is_unchanged(create_inotify);
        (is_unchanged, rustix::io::read(&observer, &mut [0_u8; 1024]).is_ok())
    }

    #[test]
    fn lasting_changes_are_detected_except_for_bytecode() {
        for (script, is_unchanged) in SCRIPTS {
            let result = is_unchanged_after(|root| run_script(script, root));
            assert_eq!(result, is_unchanged, "{script}");
        }
    }

    #[test]
    fn a_large_sandbox_is_read_again_only_after_a_change() {
        for (script, is_unchanged) in SCRIPTS {
            let (result, was_read) = check_second_task(script, new_inotify);
            assert_eq!(result, is_unchanged, "{script}");
            assert!(!(is_unchanged && was_read), "{script}");
        }
    }

    #[test]
    fn the_fingerprint_decides_if_the_watch_cannot() {
        // The only event of a write through `mmap` is the closing of the writable file.
        assert_eq!(check_second_task(": 3<> src/a.py", new_inotify), (true, true));
        assert_eq!(check_second_task("true", || None), (true, true));
        assert!(!check_second_task("echo 2 > src/a.py", || None).0);
    }

    #[test]
    fn a_write_of_the_same_size_immediately_after_the_snapshot_is_detected() {
        for _ in 0..10 {
            assert!(!is_unchanged_after(|root| fs::write(root.join("src/a.py"), "2").unwrap()));
        }
    }

    #[test]
    fn a_tree_above_the_limit_has_no_fingerprint() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir_all(directory.path().join("a/b")).unwrap();
        let roots = [File::open(directory.path()).unwrap().into()];
        assert!(Fingerprint::of(&roots, 2, None).is_some());
        assert!(Fingerprint::of(&roots, 1, None).is_none());
    }
}
