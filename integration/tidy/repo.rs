//! The repository's files, which the rules read, and the findings that the rules report.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// A text file of the repository.
#[derive(Clone, Debug)]
pub(crate) struct File {
    /// The path from the root of the repository, separated by `/`.
    pub(crate) path: String,
    /// The file's content.
    pub(crate) text: String,
}

impl File {
    /// Creates a file in memory, as the input for a rule's own test.
    pub(crate) fn new(path: &str, text: &str) -> File {
        File { path: path.to_string(), text: text.to_string() }
    }

    /// Whether the file's name ends in `.extension`.
    pub(crate) fn has_extension(&self, extension: &str) -> bool {
        Path::new(&self.path).extension().is_some_and(|actual| actual == extension)
    }

    /// The last component of the path.
    pub(crate) fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or(&self.path)
    }
}

/// A violation of a tidy rule, with its location. It is unrelated to the findings that nodes
/// report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    path: String,
    line: usize,
    message: String,
}

impl Finding {
    /// Creates a finding. Lines are numbered from 1.
    pub(crate) fn new(path: &str, line: usize, message: impl Into<String>) -> Finding {
        Finding { path: path.to_string(), line, message: message.into() }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.path, self.line, self.message)
    }
}

/// Fails the test if there are findings, and prints the remedy and all of them.
#[track_caller]
pub(crate) fn assert_no_findings(remedy: &str, findings: &[Finding]) {
    let list: Vec<String> = findings.iter().map(|finding| format!("  {finding}")).collect();
    assert!(list.is_empty(), "{remedy}\n{}", list.join("\n"));
}

/// The root of the repository.
pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("tidy is two levels down")
}

/// The identifiers and numbers of a text.
pub(crate) fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Every text file of the repository, sorted by path.
pub(crate) fn files() -> &'static [File] {
    static FILES: OnceLock<Vec<File>> = OnceLock::new();
    FILES.get_or_init(|| {
        let mut paths = paths_from_git().unwrap_or_else(paths_from_directory_walk);
        paths.sort();
        paths.dedup();
        // Skip unreadable files: images and other binaries are not UTF-8, and a tracked file may be
        // deleted in the working tree.
        let read = |path: String| {
            let text = std::fs::read_to_string(root().join(&path)).ok()?;
            Some(File { path, text })
        };
        let files: Vec<File> = paths.into_iter().filter_map(read).collect();
        assert!(files.len() > 20, "only {} files found under {}", files.len(), root().display());
        files
    })
}

/// The Rust sources among [`files`].
pub(crate) fn rust_files() -> impl Iterator<Item = &'static File> {
    files().iter().filter(|file| file.has_extension("rs"))
}

/// The file at a path, if the repository has it.
pub(crate) fn find_file(path: &str) -> Option<&'static File> {
    files().iter().find(|file| file.path == path)
}

/// The file at a path. Panics if the repository lacks it.
#[track_caller]
pub(crate) fn required_file(path: &str) -> &'static File {
    find_file(path).unwrap_or_else(|| panic!("{path} is missing"))
}

/// The tracked files, and the untracked ones that git does not ignore. `None` outside a git
/// checkout, or if git refuses the directory because another user owns it.
fn paths_from_git() -> Option<Vec<String>> {
    let arguments = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
    let output = Command::new("git").arg("-C").arg(root()).args(arguments).output().ok()?;
    if !output.status.success() {
        return None;
    }
    let list = String::from_utf8(output.stdout).ok()?;
    Some(list.split('\0').filter(|path| !path.is_empty()).map(str::to_string).collect())
}

/// Every file below the root, except build outputs. This is for a source archive without `.git`.
fn paths_from_directory_walk() -> Vec<String> {
    let mut paths = Vec::new();
    let mut pending_dirs: Vec<PathBuf> = vec![root().to_path_buf()];
    while let Some(directory) = pending_dirs.pop() {
        let entries = std::fs::read_dir(&directory).expect("a repository directory is readable");
        for entry in entries.filter_map(Result::ok) {
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = entry.path();
            if name == ".git" || (directory == root() && name.starts_with("target")) {
                continue;
            }
            if path.is_dir() {
                pending_dirs.push(path);
            } else if let Ok(relative_path) = path.strip_prefix(root()) {
                paths.push(relative_path.to_string_lossy().replace('\\', "/"));
            }
        }
    }
    paths
}

#[test]
fn directory_walk_finds_the_files_that_rules_need() {
    let walked_paths = paths_from_directory_walk();
    let named_like_build_output = "coordinator/src/api/jobs/files/targets.rs";
    for path in
        ["Cargo.toml", "common/src/limits.rs", ".cargo/config.toml", named_like_build_output]
    {
        assert!(find_file(path).is_some(), "the rules do not read {path}");
        assert!(
            walked_paths.iter().any(|walked_path| walked_path == path),
            "the walk misses {path}"
        );
    }
}
