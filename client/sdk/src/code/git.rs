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
use yard_runtime::archive::{Kind, Manifest};

/// How long git may take to list the tracked files of one repository.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// The files and submodules that git tracks, as absolute paths.
#[derive(Debug, Default)]
pub(super) struct Tracked(BTreeSet<PathBuf>);

impl Tracked {
    pub(super) fn contains(&self, path: &Path) -> bool {
        self.0.contains(path)
    }

    /// Whether a directory contains a tracked file, at any depth.
    pub(super) fn any_below(&self, directory: &Path) -> bool {
        let mut after = self.0.range::<Path, _>((Bound::Excluded(directory), Bound::Unbounded));
        after.next().is_some_and(|path| path.starts_with(directory))
    }
}

/// The part of a repository at and below one directory.
#[derive(Debug)]
pub(super) struct Repository {
    /// None: git is missing, or refuses the repository.
    pub(super) tracked: Option<Tracked>,
    /// `core.excludesFile` and `info/exclude`, in rising precedence. They need not exist.
    pub(super) exclude_files: Vec<PathBuf>,
}

impl Repository {
    /// Queries the repository whose work tree is `top` about `directory`.
    pub(super) fn read(top: &Path, directory: &Path) -> Repository {
        let deadline = Instant::now() + LIST_TIMEOUT;
        let queries = [
            Query::start(directory, &["ls-files", "-z"]),
            Query::start(top, &["config", "--path", "core.excludesFile"]),
            // In a linked work tree or a submodule, `.git` is a file.
            Query::start(top, &["rev-parse", "--git-path", "info/exclude"]),
        ];
        let [tracked, global, local] = queries.map(|query| query?.output(deadline));
        let path = |bytes: Vec<u8>| top.join(OsStr::from_bytes(bytes.trim_ascii_end()));
        let global = global.map(path).or_else(ignore::gitignore::gitconfig_excludes_path);
        let local = local.map_or_else(|| top.join(".git/info/exclude"), path);
        let tracked = tracked.map(|list| {
            let names = list.split(|byte| *byte == 0).filter(|name| !name.is_empty());
            Tracked(names.map(|name| directory.join(OsStr::from_bytes(name))).collect())
        });
        Repository { tracked, exclude_files: global.into_iter().chain([local]).collect() }
    }
}

/// A git process that runs concurrently with the scan.
struct Query {
    process: Child,
    output: mpsc::Receiver<Vec<u8>>,
}

impl Query {
    fn start(directory: &Path, arguments: &[&str]) -> Option<Query> {
        let mut git = Command::new("git");
        // It must not write to the repository.
        git.args(arguments).current_dir(directory).env("GIT_OPTIONAL_LOCKS", "0");
        // Git sets these for its hooks, where they would select another repository.
        git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
        git.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut process = git.spawn().ok()?;
        let mut from = process.stdout.take()?;
        let (to, output) = mpsc::channel();
        std::thread::spawn(move || {
            let mut bytes = Vec::new();
            if from.read_to_end(&mut bytes).is_ok() {
                // The receiver may have timed out.
                let _ = to.send(bytes);
            }
        });
        Some(Query { process, output })
    }

    fn output(mut self, deadline: Instant) -> Option<Vec<u8>> {
        let left = deadline.saturating_duration_since(Instant::now());
        let output = self.output.recv_timeout(left).ok();
        if output.is_none() {
            let _ = self.process.kill();
        }
        let status = self.process.wait().ok()?;
        output.filter(|_| status.success())
    }
}

/// The revision of the uploaded files, with a `+` if they differ from it.
pub(super) struct Revision {
    name: Query,
    changes: Query,
    tracked: Query,
}

impl Revision {
    pub(super) fn start(root: &Path) -> Option<Revision> {
        Some(Revision {
            name: Query::start(root, &["rev-parse", "--verify", "HEAD"])?,
            // Unlike `describe --dirty`, this obeys GIT_OPTIONAL_LOCKS.
            changes: Query::start(root, &["status", "--porcelain", "--untracked-files=no"])?,
            tracked: Query::start(root, &["ls-files", "-z", "--recurse-submodules"])?,
        })
    }

    /// `omits_tracked`: whether `.yardignore` excludes a file of the revision.
    pub(super) fn finish(
        self,
        manifest: &Manifest,
        omits_tracked: bool,
        timeout: Duration,
    ) -> Option<String> {
        let deadline = Instant::now() + timeout;
        let queries = [self.name, self.changes, self.tracked];
        let [name, changes, tracked] = queries.map(|query| query.output(deadline));
        let name = String::from_utf8(name?).ok()?;
        let changes = changes?;
        let tracked = tracked?;
        let name = name.trim();
        let tracked: HashSet<&[u8]> = tracked.split(|byte| *byte == 0).collect();
        let mut files = manifest.entries().iter().filter(|entry| entry.kind != Kind::Directory);
        // Git does not count untracked files as changes.
        let is_untracked = files.any(|entry| !tracked.contains(&*entry.path));
        let differs = !changes.is_empty() || omits_tracked || is_untracked;
        Some(if differs { format!("{name}+") } else { name.into() })
    }
}
