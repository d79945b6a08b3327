//! Decides whether the next task of a chain may run in the sandbox of the previous ones.
//!
//! **Invariant:** every task starts with the files that the prepare steps left. The shim takes a
//! fingerprint of the sandbox before the first task, and another before each later task. If they
//! differ, the shim truncates the chain, so the remaining tasks return to the queue, and get a new
//! sandbox. Only the last task of an assignment can therefore leave files.

use crate::file_clock::wait_for_tick;
use crate::launch::Sandbox;
use crate::limits::{REUSED_SANDBOX_ENTRIES_MAX, TRANSFER_DEPTH_MAX};
use rustix::fs::StatxFlags;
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
        let fingerprint = Fingerprint::of(&directories, REUSED_SANDBOX_ENTRIES_MAX)?;
        // File timestamps advance in ticks of a few milliseconds. Wait for the next tick, or a task
        // could overwrite a newly unpacked file without changing its ctime.
        if fingerprint.file_count > 0 && !wait_for_tick(directories.first()?.as_fd()) {
            return None;
        }
        Some(SandboxSnapshot { directories, fingerprint, ipc_object_count })
    }

    /// Whether the sandbox is as it was. No process of the job may be running.
    pub(super) fn is_unchanged(&self) -> bool {
        self.ipc_object_count.is_none_or(|count| count == count_ipc_objects())
            && Fingerprint::of(&self.directories, self.fingerprint.entry_count)
                .is_some_and(|fingerprint| fingerprint == self.fingerprint)
    }
}

impl Fingerprint {
    /// Returns `None` if an entry cannot be read, or if there are more than `entry_count_max`.
    fn of(directories: &[OwnedFd], entry_count_max: usize) -> Option<Fingerprint> {
        let mut fingerprint = Fingerprint::default();
        for (index, directory) in directories.iter().enumerate() {
            // A new descriptor lists the directory from its beginning.
            let root = TreeEntry { parent: directory.as_fd(), name: c"." }.open_directory().ok()?;
            // For each directory that the walk is in, the hash of its path; `None` if its contents
            // are ignored.
            let mut ancestors = vec![Some(hash_of(index))];
            let walk_result = walk(root, TRANSFER_DEPTH_MAX, &mut |entry, event| {
                fingerprint.visit(entry, event, &mut ancestors)?;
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
    use std::fs::{self, File};
    use std::process::Command;

    /// Whether a new directory counts as unchanged after `change` has run in it.
    fn is_unchanged_after(change: impl FnOnce(&std::path::Path)) -> bool {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir_all(directory.path().join("src/empty")).unwrap();
        fs::write(directory.path().join("src/a.py"), "1").unwrap();
        let root = File::open(directory.path()).unwrap().into();
        let snapshot = SandboxSnapshot::of_directories(vec![root], None).unwrap();
        change(directory.path());
        snapshot.is_unchanged()
    }

    #[test]
    fn lasting_changes_are_detected_except_for_bytecode() {
        for (script, is_unchanged) in [
            ("cat src/a.py", true),
            ("touch src/temporary; rm src/temporary", true),
            ("mkdir src/__pycache__; touch src/__pycache__/a.pyc", true),
            ("touch last.ckpt", false),
            ("mkdir runs", false),
            ("rm src/a.py", false),
            ("mv src/empty .", false),
            ("chmod 500 src/empty", false),
            ("touch -r src/a.py t; printf 2 > src/a.py; touch -r t src/a.py; rm t", false),
        ] {
            let run_script = |directory: &std::path::Path| {
                let mut shell = Command::new("/bin/sh");
                let output = shell.args(["-ec", script]).current_dir(directory).output().unwrap();
                assert!(output.status.success(), "{script}");
            };
            assert_eq!(is_unchanged_after(run_script), is_unchanged, "{script}");
        }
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
        assert!(Fingerprint::of(&roots, 2).is_some() && Fingerprint::of(&roots, 1).is_none());
    }
}
