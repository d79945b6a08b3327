//! Moves and copies directory trees, with their modes and modification times. Runs as the job's
//! user, and follows no link within a tree.

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, utimensat};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

/// Whether a transfer keeps the original.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransferMode {
    /// The original is renamed where possible. Otherwise it is copied, and then its files and links
    /// are removed. Its directories, now empty, are not removed.
    Move,
    Copy,
}

/// The directories that a transfer has created, each with the metadata of its original. They get
/// their modes and times last: a mode may forbid new entries, and each new entry changes the time.
#[derive(Default)]
pub(super) struct NewDirectories(Vec<(PathBuf, Metadata)>);

impl NewDirectories {
    /// Creates the missing parents of `to`, which correspond to the parents of `from`.
    pub(super) fn create_parents(&mut self, from: &Path, to: &Path) {
        let parents = from.ancestors().zip(to.ancestors()).skip(1);
        let missing: Vec<_> = parents.take_while(|(_, to)| !to.exists()).collect();
        for (from, to) in missing.into_iter().rev() {
            let _ = self.create(from, to);
        }
    }

    fn create(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let metadata = from.symlink_metadata()?;
        fs::create_dir(to).map(|()| self.0.push((to.into(), metadata)))
    }

    /// Sets the modes and times, of children before their parents.
    pub(super) fn finish(self) {
        for (path, metadata) in self.0.into_iter().rev() {
            let _ = fs::set_permissions(&path, metadata.permissions());
            let _ = set_modification_time(&path, &metadata);
        }
    }
}

/// Transfers a file, link or directory. Existing directories are merged, so that a second run
/// completes an interrupted transfer.
///
/// # Errors
/// The first path that failed, with the cause. A failure does not stop the other transfers.
pub(super) fn transfer(from: &Path, to: &Path, mode: TransferMode) -> Result<(), String> {
    let mut pending_entries = vec![(from.to_path_buf(), to.to_path_buf())];
    let mut new_directories = NewDirectories::default();
    let mut outcome = Ok(());
    while let Some((from, to)) = pending_entries.pop() {
        let result = transfer_entry(&from, &to, mode, &mut pending_entries, &mut new_directories);
        if let Err(error) = result {
            outcome = outcome.and(Err(format!("{}: {error}", from.display())));
        }
    }
    new_directories.finish();
    outcome
}

/// Transfers one entry. If a directory is not renamed as a whole, its entries are added to
/// `pending_entries`.
fn transfer_entry(
    from: &Path,
    to: &Path,
    mode: TransferMode,
    pending_entries: &mut Vec<(PathBuf, PathBuf)>,
    new_directories: &mut NewDirectories,
) -> io::Result<()> {
    let metadata = from.symlink_metadata()?;
    let file_type = metadata.file_type();
    let should_merge =
        file_type.is_dir() && to.symlink_metadata().is_ok_and(|metadata| metadata.is_dir());
    if mode == TransferMode::Move && !should_merge && fs::rename(from, to).is_ok() {
        return Ok(());
    }
    if file_type.is_dir() {
        if !should_merge {
            new_directories.create(from, to)?;
        }
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            pending_entries.push((from.join(&name), to.join(&name)));
        }
        return Ok(());
    }
    let _ = fs::remove_file(to);
    if file_type.is_symlink() {
        symlink(fs::read_link(from)?, to)?;
    } else if !file_type.is_file() {
        return Ok(());
    } else if let Err(error) = fs::copy(from, to) {
        // A truncated file must not be mistaken for a complete copy.
        let _ = fs::remove_file(to);
        return Err(error);
    }
    if mode == TransferMode::Move {
        let _ = fs::remove_file(from);
    }
    set_modification_time(to, &metadata)
}

fn set_modification_time(path: &Path, original: &Metadata) -> io::Result<()> {
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: Timespec { tv_sec: original.mtime(), tv_nsec: original.mtime_nsec() },
    };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Repairs the symlinks of a tree that was moved from `old_root` to `root`: absolute links into
/// `old_root` are replaced by relative ones.
pub(super) fn retarget_links(root: &Path, old_root: &Path) {
    // Each directory to scan, with the relative path (`../..`) that leads from it back to `root`.
    let mut pending_directories = vec![(root.to_path_buf(), PathBuf::new())];
    while let Some((directory, path_to_root)) = pending_directories.pop() {
        for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
            let Ok(file_type) = entry.file_type() else { continue };
            let path = entry.path();
            if file_type.is_dir() {
                pending_directories.push((path, path_to_root.join("..")));
            } else if file_type.is_symlink()
                && let Ok(target) = fs::read_link(&path)
                && let Ok(relative_target) = target.strip_prefix(old_root)
                && !relative_target.as_os_str().is_empty()
            {
                let _ = fs::remove_file(&path)
                    .and_then(|()| symlink(path_to_root.join(relative_target), &path));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moved_tree_is_merged_and_its_absolute_links_still_work() {
        let directory = tempfile::tempdir().unwrap();
        let from = directory.path().join("out");
        let to = directory.path().join("model");
        fs::create_dir_all(from.join("a")).unwrap();
        fs::create_dir_all(to.join("a")).unwrap();
        fs::write(to.join("a/earlier"), "1").unwrap();
        fs::write(from.join("epoch-2"), "2").unwrap();
        symlink(from.join("epoch-2"), from.join("a/last")).unwrap();
        symlink("/data/set", from.join("data")).unwrap();
        transfer(&from, &to, TransferMode::Move).unwrap();
        symlink("../epoch-2", to.join("a/inside")).unwrap();
        symlink("../../cache", to.join("a/outside")).unwrap();
        retarget_links(&to, &from);
        let warning = super::super::undownloadable_entries_warning(&to).unwrap();
        assert!(warning.ends_with("not kept: a/outside and 1 more"), "{warning}");
        assert!(!from.join("epoch-2").exists() && to.join("a/earlier").exists());
        assert_eq!(fs::read_link(to.join("a/last")).unwrap(), Path::new("../epoch-2"));
        assert_eq!(fs::read_link(to.join("data")).unwrap(), Path::new("/data/set"));
    }

    #[test]
    fn a_copy_keeps_modes_and_modification_times() {
        let directory = tempfile::tempdir().unwrap();
        let script = "mkdir -p out/a; echo > out/a/run; ln -s run out/a/link; chmod 750 out/a/run
            chmod 710 out/a; touch -h -d @1000.5 out/a/run out/a/link out/a";
        let mut shell = std::process::Command::new("/bin/sh");
        assert!(shell.args(["-ec", script]).current_dir(&directory).status().unwrap().success());
        let [from, to] = ["out", "model"].map(|name| directory.path().join(name));
        transfer(&from, &to, TransferMode::Copy).unwrap();
        for (path, mode) in [("a", 0o710), ("a/run", 0o750), ("a/link", 0o777)] {
            let copy = to.join(path).symlink_metadata().unwrap();
            let attributes = (copy.mode() & 0o777, copy.mtime(), copy.mtime_nsec());
            assert_eq!(attributes, (mode, 1_000, 500_000_000), "{path}");
        }
    }

    #[test]
    fn one_failure_is_reported_and_does_not_stop_the_copy() {
        let directory = tempfile::tempdir().unwrap();
        let from = directory.path().join("out");
        let to = directory.path().join("model");
        fs::create_dir(&from).unwrap();
        fs::create_dir_all(to.join("b")).unwrap();
        ["a", "b", "c"].iter().for_each(|name| fs::write(from.join(name), name).unwrap());
        let error = transfer(&from, &to, TransferMode::Copy).unwrap_err();
        assert!(error.contains("out/b: "), "{error}");
        assert!(to.join("a").exists() && to.join("c").exists() && from.join("a").exists());
    }
}
