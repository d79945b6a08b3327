//! Flushes many files to disk together.
//!
//! **Invariant:** the caller may be root, and a job may control the trees. So no symlink is
//! followed, no mount point is entered, and only regular files and directories are flushed.

use crate::limits::SEPARATELY_FLUSHED_FILES_MAX;
use crate::tree::{TreeEntry, WalkEvent, WalkRoot, walk};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use yard_common::limits::TRANSFER_DEPTH_MAX;

/// The files of one file system that are to be flushed. A few files are flushed one by one, so that
/// they do not wait for the writes of other jobs. Many files cost one flush of the file system.
#[derive(Debug, Default)]
#[must_use]
pub struct FlushBatch {
    files: Vec<File>,
    /// Whether some files are not in `files`, because they are too many or cannot be opened.
    is_incomplete: bool,
}

impl FlushBatch {
    /// Adds a directory and everything below it. A missing directory is ignored.
    pub fn add_tree(&mut self, path: &Path) {
        let root = WalkRoot::open(path).and_then(|root| root.entry().open_directory());
        let Some(root) = self.unless_missing(root) else { return };
        self.add(root.try_clone().map(File::from));
        let _ = walk(root, TRANSFER_DEPTH_MAX, &mut |entry, event| {
            match event {
                WalkEvent::Directory => {
                    let directory = self.unless_missing(entry.open_directory());
                    directory.into_iter().for_each(|directory| self.add(Ok(directory.into())));
                }
                WalkEvent::NonDirectory => self.add_file_entry(entry),
                WalkEvent::DirectoryEnd => {}
                WalkEvent::TooDeep | WalkEvent::Unreadable(_) => self.is_incomplete = true,
            }
            if self.is_incomplete { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
    }

    /// Adds the files and trees in a directory whose names satisfy `is_selected`. The
    /// directory's own path must not be under a job's control.
    pub fn add_entries(&mut self, directory: &Path, is_selected: impl Fn(&OsStr) -> bool) {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| is_selected(&entry.file_name())) {
            if self.is_incomplete {
                return;
            } else if entry.file_type().is_ok_and(|file_type| file_type.is_dir()) {
                self.add_tree(&entry.path());
            } else if let Some(root) = self.unless_missing(WalkRoot::open(&entry.path())) {
                self.add_file_entry(root.entry());
            }
        }
    }

    /// Adds one file, or the entries of one directory. The path must not be under a job's control.
    /// A missing file is ignored.
    pub fn add_path(&mut self, path: &Path) {
        match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            file => self.add(file),
        }
    }

    /// Adds the entries that lead from the directory `root` to `path`.
    pub fn add_ancestors(&mut self, path: &Path, root: &Path) {
        let ancestors = path.ancestors().skip(1).take_while(|ancestor| ancestor.starts_with(root));
        ancestors.for_each(|ancestor| self.add_path(ancestor));
    }

    /// Flushes the batch.
    ///
    /// # Errors
    /// If the kernel could not write everything. A repeated flush would not report that again.
    pub fn flush(self) -> io::Result<()> {
        match self.files.first() {
            Some(file) if self.is_incomplete => Ok(nix::unistd::syncfs(file)?),
            None if self.is_incomplete => Err(io::Error::other("the files cannot be opened")),
            _ => self.files.iter().try_for_each(|file| match file.sync_all() {
                // Some file systems cannot flush a directory.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
                result => result,
            }),
        }
    }

    fn add_file_entry(&mut self, entry: TreeEntry<'_>) {
        if let Some(Some(file)) = self.unless_missing(entry.open_regular_file()) {
            self.add(Ok(file));
        }
    }

    fn add(&mut self, file: io::Result<File>) {
        match file {
            Ok(file) if self.files.len() < SEPARATELY_FLUSHED_FILES_MAX => self.files.push(file),
            Ok(_) | Err(_) => self.is_incomplete = true,
        }
    }

    fn unless_missing<T>(&mut self, opened: Result<T, Errno>) -> Option<T> {
        self.is_incomplete |= opened.as_ref().is_err_and(|errno| *errno != Errno::NOENT);
        opened.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn a_small_tree_is_flushed_file_by_file_and_a_large_one_as_a_whole() {
        let root = tempfile::tempdir().unwrap();
        for directory in ["kept/sub", "skipped/sub"] {
            fs::create_dir_all(root.path().join(directory)).unwrap();
            fs::write(root.path().join(directory).join("file"), "x").unwrap();
        }
        std::os::unix::fs::symlink("/", root.path().join("link")).unwrap();
        nix::unistd::mkfifo(&root.path().join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let batch_of_tree = || {
            let mut batch = FlushBatch::default();
            batch.add_entries(root.path(), |name| name != "skipped");
            batch.add_tree(&root.path().join("missing"));
            batch
        };
        let batch = batch_of_tree();
        assert_eq!((batch.files.len(), batch.is_incomplete), (3, false));
        batch.flush().unwrap();
        for index in 0..2 * SEPARATELY_FLUSHED_FILES_MAX {
            fs::write(root.path().join(index.to_string()), "").unwrap();
        }
        let batch = batch_of_tree();
        assert!(batch.is_incomplete && batch.files.len() < 2 * SEPARATELY_FLUSHED_FILES_MAX);
    }
}
