//! Queries to the `git` program: tracked files, exclude files and the revision.

use std::collections::{BTreeSet, HashSet};
use std::ffi::OsStr;
use std::io::Read;
use std::ops::Bound;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use yard_runtime::archive::{EntryKind, Manifest};

/// How long git may take to list the tracked or the changed files of one repository.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// The files and submodules that git tracks, as absolute paths.
#[derive(Debug, Default)]
pub(super) struct TrackedPaths(BTreeSet<PathBuf>);

impl TrackedPaths {
    pub(super) fn contains(&self, path: &Path) -> bool {
        self.0.contains(path)
    }

    /// Whether a directory contains a tracked file, at any depth.
    pub(super) fn has_any_below(&self, directory: &Path) -> bool {
        // In the sorted set, the paths below a directory directly follow the directory itself.
        let mut following_paths =
            self.0.range::<Path, _>((Bound::Excluded(directory), Bound::Unbounded));
        following_paths.next().is_some_and(|path| path.starts_with(directory))
    }
}

/// The tracked files at and below one directory of a repository, and the repository's exclude
/// files.
#[derive(Debug)]
pub(super) struct RepositoryFiles {
    /// `None` if git is not installed, refuses the repository, or times out.
    pub(super) tracked: Option<TrackedPaths>,
    /// `core.excludesFile` and `info/exclude`, in order of increasing precedence. They need not
    /// exist.
    pub(super) exclude_files: Vec<PathBuf>,
}

impl RepositoryFiles {
    /// Queries git about `directory`, which is in the repository whose root is `work_tree`.
    pub(super) fn read(work_tree: &Path, directory: &Path) -> RepositoryFiles {
        let deadline = Instant::now() + LIST_TIMEOUT;
        let queries = [
            Query::start(directory, &["ls-files", "-z"]),
            Query::start(work_tree, &["config", "--path", "core.excludesFile"]),
            // Query git for this path, because in a linked work tree or a submodule `.git` is not a
            // directory.
            Query::start(work_tree, &["rev-parse", "--git-path", "info/exclude"]),
        ];
        let [tracked, global_excludes, local_excludes] =
            queries.map(|query| query?.wait_for_stdout(deadline));
        let to_path = |bytes: Vec<u8>| work_tree.join(OsStr::from_bytes(bytes.trim_ascii_end()));
        let global_excludes =
            global_excludes.map(to_path).or_else(ignore::gitignore::gitconfig_excludes_path);
        let local_excludes =
            local_excludes.map_or_else(|| work_tree.join(".git/info/exclude"), to_path);
        let tracked = tracked.map(|stdout| {
            let names = stdout.split(|byte| *byte == 0).filter(|name| !name.is_empty());
            TrackedPaths(names.map(|name| directory.join(OsStr::from_bytes(name))).collect())
        });
        RepositoryFiles {
            tracked,
            exclude_files: global_excludes.into_iter().chain([local_excludes]).collect(),
        }
    }
}

/// A git process that runs in the background, and the channel that delivers its stdout.
struct Query {
    process: Child,
    stdout_rx: mpsc::Receiver<Vec<u8>>,
}

impl Query {
    fn start(directory: &Path, arguments: &[&str]) -> Option<Query> {
        let mut git = Command::new("git");
        // Prevent git from writing to the repository: otherwise `git status` would refresh the
        // index.
        git.args(arguments).current_dir(directory).env("GIT_OPTIONAL_LOCKS", "0");
        // Git sets these variables when it runs a hook. If `yard` runs in a hook, they could select
        // another repository.
        git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
        git.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut process = git.spawn().ok()?;
        let mut stdout = process.stdout.take()?;
        let (stdout_tx, stdout_rx) = mpsc::channel();
        std::thread::spawn(move || {
            let mut bytes = Vec::new();
            if stdout.read_to_end(&mut bytes).is_ok() {
                // The receiver may have timed out.
                let _ = stdout_tx.send(bytes);
            }
        });
        Some(Query { process, stdout_rx })
    }

    /// Waits for the process, and returns its stdout. `None` if it fails, or is killed at the
    /// deadline.
    fn wait_for_stdout(mut self, deadline: Instant) -> Option<Vec<u8>> {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let stdout = self.stdout_rx.recv_timeout(timeout).ok();
        if stdout.is_none() {
            let _ = self.process.kill();
        }
        let status = self.process.wait().ok()?;
        stdout.filter(|_| status.success())
    }
}

/// The running git queries that determine the revision of the uploaded files.
pub(super) struct RevisionQuery {
    commit_query: Query,
    status_query: Query,
    tracked_files_query: Query,
}

impl RevisionQuery {
    pub(super) fn start(root: &Path) -> Option<RevisionQuery> {
        Some(RevisionQuery {
            commit_query: Query::start(root, &["rev-parse", "--verify", "HEAD"])?,
            // `git describe --dirty` would be simpler, but ignores `GIT_OPTIONAL_LOCKS`.
            status_query: Query::start(
                root,
                &["status", "--porcelain", "--untracked-files=no", "."],
            )?,
            tracked_files_query: Query::start(root, &["ls-files", "-z", "--recurse-submodules"])?,
        })
    }

    /// Waits for the queries, and returns the commit hash, followed by `+` if the uploaded files
    /// differ from that commit. `omits_tracked_file` is whether `.yardignore` excludes a tracked
    /// file.
    pub(super) fn finish(self, manifest: &Manifest, omits_tracked_file: bool) -> Option<String> {
        let deadline = Instant::now() + LIST_TIMEOUT;
        let queries = [self.commit_query, self.status_query, self.tracked_files_query];
        let [commit, changes, tracked] = queries.map(|query| query.wait_for_stdout(deadline));
        let commit = String::from_utf8(commit?).ok()?;
        let changes = changes?;
        let tracked = tracked?;
        let commit = commit.trim();
        let tracked: HashSet<&[u8]> = tracked.split(|byte| *byte == 0).collect();
        let mut files =
            manifest.entries().iter().filter(|entry| entry.kind != EntryKind::Directory);
        // The status query ignores untracked files, so check whether the upload has any.
        let has_untracked_files = files.any(|entry| !tracked.contains(&*entry.path));
        let differs_from_commit = !changes.is_empty() || omits_tracked_file || has_untracked_files;
        Some(if differs_from_commit { format!("{commit}+") } else { commit.into() })
    }
}
