//! Finds the files that a job created or changed in its working directory.
//!
//! A file is new if its inode changed after the ranks were ready to start, unless it has the same
//! content as the uploaded file of that name. So an untouched directory costs one `statx` per file.

use super::plan::COLLECTION_PLAN_FILE;
use rustix::fs::{FileType, Mode, OFlags, StatxFlags, openat, readlinkat};
use std::cell::OnceCell;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use yard_agent_base::shim_dir::CODE_BUNDLE_FILE;
use yard_agent_base::tree::{TreeEntry, WalkEvent, stat_at, walk};
use yard_common::limits::{CODE_MANIFEST_BYTES_MAX, TRANSFER_DEPTH_MAX};
use yard_runtime::archive::{ContentId, EntryKind, StreamReader};
use yard_runtime::digest::Sha256;

/// Directories that tools generate and can rebuild.
pub const CACHE_DIRECTORIES: [&str; 9] = [
    "__pycache__",
    ".cache",
    ".hypothesis",
    ".ipynb_checkpoints",
    ".mypy_cache",
    ".nv",
    ".pytest_cache",
    ".ruff_cache",
    "node_modules",
];

/// The state of the working directory before the ranks started.
pub(super) struct Baseline {
    /// The ctime of the collection plan, in seconds and nanoseconds. That file lists what to
    /// collect, and is written just before the ranks start.
    collection_plan_ctime: (i64, i64),
    /// The job's code bundle, if it has one.
    code_bundle: Option<File>,
    /// The bundle's entries by path, read when the first file needs a comparison.
    uploaded_entries: OnceCell<HashMap<Vec<u8>, EntryKind>>,
}

impl Baseline {
    /// The baseline of the assignment with this shim directory.
    pub(super) fn open(shim_dir: &Path) -> io::Result<Baseline> {
        let plan_metadata = shim_dir.join(COLLECTION_PLAN_FILE).metadata()?;
        let collection_plan_ctime = (plan_metadata.ctime(), plan_metadata.ctime_nsec());
        let code_bundle = File::open(shim_dir.join(CODE_BUNDLE_FILE));
        Ok(Baseline {
            collection_plan_ctime,
            code_bundle: code_bundle.ok(),
            uploaded_entries: OnceCell::new(),
        })
    }

    /// Calls `on_new_file` with each new file or symlink below an open directory, until a call
    /// returns `Break`. The reported paths start with `prefix`, the directory's path relative to
    /// the root of the uploaded code. Ignores generated directories, such as caches, and each entry
    /// for which `is_skipped` returns true.
    pub(super) fn for_each_new_file(
        &self,
        directory: OwnedFd,
        prefix: &Path,
        is_skipped: &dyn Fn(TreeEntry<'_>, &Path) -> bool,
        on_new_file: &mut dyn FnMut(&Path) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        // Each level has a walk of its own, so that ignored directories are not read at all.
        let depth_max = 1;
        walk(directory, depth_max, &mut |entry, event| {
            let path = prefix.join(OsStr::from_bytes(entry.name.to_bytes()));
            if event == WalkEvent::NonDirectory
                && !is_skipped(entry, &path)
                && self.is_new(entry, &path)
            {
                on_new_file(&path)
            } else if event == WalkEvent::Directory
                && !is_skipped(entry, &path)
                && path.components().count() < TRANSFER_DEPTH_MAX
                && let Ok(subdirectory) = entry.open_directory()
                && !is_generated_directory(entry.name.to_bytes(), &subdirectory)
            {
                self.for_each_new_file(subdirectory, &path, is_skipped, on_new_file)
            } else {
                ControlFlow::Continue(())
            }
        })
    }

    /// Whether an entry is a file whose modification time precedes the start of the ranks.
    pub(super) fn has_old_contents(&self, entry: TreeEntry<'_>) -> bool {
        stat_at(entry.parent, entry.name, StatxFlags::TYPE | StatxFlags::MTIME).is_ok_and(|stat| {
            let mtime = (stat.stx_mtime.tv_sec, i64::from(stat.stx_mtime.tv_nsec));
            FileType::from_raw_mode(stat.stx_mode.into()) != FileType::Directory
                && mtime < self.collection_plan_ctime
        })
    }

    /// Whether an entry is a file or link that the job wrote.
    pub(super) fn is_new(&self, entry: TreeEntry<'_>, path: &Path) -> bool {
        let fields = StatxFlags::TYPE | StatxFlags::SIZE | StatxFlags::CTIME;
        let Ok(stat) = stat_at(entry.parent, entry.name, fields) else { return false };
        let kind = FileType::from_raw_mode(stat.stx_mode.into());
        let ctime = (stat.stx_ctime.tv_sec, i64::from(stat.stx_ctime.tv_nsec));
        if ctime < self.collection_plan_ctime
            || !matches!(kind, FileType::RegularFile | FileType::Symlink)
        {
            return false;
        }
        match self.uploaded_entries().get(path.as_os_str().as_bytes()) {
            Some(EntryKind::File { content, .. }) => {
                stat.stx_size != content.len || !has_matching_hash(entry, content).unwrap_or(false)
            }
            Some(EntryKind::Link(target)) => !readlinkat(entry.parent, entry.name, Vec::new())
                .is_ok_and(|actual_target| actual_target.as_bytes() == target),
            Some(EntryKind::Directory) | None => true,
        }
    }

    fn uploaded_entries(&self) -> &HashMap<Vec<u8>, EntryKind> {
        self.uploaded_entries.get_or_init(|| {
            let open_reader = |file| StreamReader::open(file, CODE_MANIFEST_BYTES_MAX).ok();
            let reader = self.code_bundle.as_ref().and_then(open_reader);
            let entries = reader.iter().flat_map(|reader| reader.manifest().entries());
            entries.map(|entry| (entry.path.clone(), entry.kind.clone())).collect()
        })
    }
}

/// Whether a directory is a cache, package metadata, or a Python or conda environment.
fn is_generated_directory(name: &[u8], directory: &OwnedFd) -> bool {
    let has_marker = |marker| stat_at(directory.as_fd(), marker, StatxFlags::TYPE).is_ok();
    CACHE_DIRECTORIES.iter().any(|cache| name == cache.as_bytes())
        || name.ends_with(b".egg-info")
        || ["pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"].into_iter().any(has_marker)
}

/// Whether the first `content.len` bytes of a file have the hash `content.sha256`.
fn has_matching_hash(entry: TreeEntry<'_>, content: &ContentId) -> io::Result<bool> {
    let flags =
        OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let mut file =
        File::from(openat(entry.parent, entry.name, flags, Mode::empty())?).take(content.len);
    let mut hash = Sha256::default();
    let mut buffer = vec![0; 64 * 1024];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hash.finish() == content.sha256),
            len => hash.update(&buffer[..len]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use yard_agent_base::tree::WalkRoot;
    use yard_runtime::archive::{Manifest, build_manifest, hash_file};

    fn write_files(root: &Path, files: &[(&str, &str)]) {
        for (name, text) in files {
            fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
            fs::write(root.join(name), text).unwrap();
        }
    }

    fn find_new_files(
        shim_dir: &Path,
        code_directory: &Path,
        skipped_names: &[&str],
    ) -> Vec<String> {
        let directory = WalkRoot::open(code_directory).unwrap().entry().open_directory().unwrap();
        let mut paths = Vec::new();
        let _ = Baseline::open(shim_dir).unwrap().for_each_new_file(
            directory,
            Path::new(""),
            &|_, path| skipped_names.iter().any(|name| path == Path::new(name)),
            &mut |path| {
                paths.push(path.display().to_string());
                ControlFlow::Continue(())
            },
        );
        paths.sort();
        paths
    }

    #[test]
    fn new_and_changed_files_are_found_and_caches_are_not() {
        let shim_dir = tempfile::tempdir().unwrap();
        let code_directory = tempfile::tempdir().unwrap();
        let shim_dir = shim_dir.path();
        let code_directory = code_directory.path();
        write_files(
            code_directory,
            &[("train.py", "a"), ("src/same.py", "b"), ("src/edited.py", "c")],
        );
        std::os::unix::fs::symlink("train.py", code_directory.join("main.py")).unwrap();
        let entries_max = 100;
        let manifest = build_manifest(code_directory, entries_max, hash_file).unwrap();
        fs::write(shim_dir.join(CODE_BUNDLE_FILE), Manifest::stream_prefix(&manifest.to_bytes()))
            .unwrap();
        fs::write(shim_dir.join(COLLECTION_PLAN_FILE), "").unwrap();
        assert_eq!(find_new_files(shim_dir, code_directory, &[]), [""; 0]);

        write_files(
            code_directory,
            &[("src/same.py", "b"), ("src/edited.py", "d"), ("out/a/model.bin", "w")],
        );
        write_files(
            code_directory,
            &[("src/__pycache__/same.pyc", "x"), ("pkg.egg-info/PKG-INFO", "x")],
        );
        write_files(
            code_directory,
            &[("env/pyvenv.cfg", ""), ("env/lib/torch.py", "x"), ("usr/x", "x")],
        );
        write_files(code_directory, &[("a/hub/CACHEDIR.TAG", ""), ("a/hub/blob", "x")]);
        fs::create_dir(code_directory.join("empty")).unwrap();
        nix::unistd::mkfifo(&code_directory.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        std::os::unix::fs::symlink("/etc", code_directory.join("link")).unwrap();
        assert_eq!(
            find_new_files(shim_dir, code_directory, &["usr"]),
            ["link", "out/a/model.bin", "src/edited.py"]
        );
    }
}
