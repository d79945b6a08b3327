//! Saves the result of installing a job's own projects, so that the next job with the same code
//! builds nothing: the overlay, and the files that the builds wrote into the code directory.
//!
//! The next job has another scratch directory, so its path is replaced in text files and symlinks.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use yard_agent_base::elf;

/// In an entry of the cache: the files, and the scratch directory that they were saved from.
const FILES: &str = "files";
const ORIGIN: &str = "origin";
/// Larger files are not searched for paths.
const TEXT_BYTES_MAX: u64 = 8 << 20;

/// The files of a code directory before any build.
pub(super) struct Snapshot {
    code: PathBuf,
    before: BTreeMap<PathBuf, (u64, i64, i64)>,
}

impl Snapshot {
    pub(super) fn of(code: &Path) -> Snapshot {
        let before = files(code).into_iter().map(|(path, found)| (path, stamp(&found))).collect();
        Snapshot { code: code.into(), before }
    }

    /// Copies the overlay and the new files of the code into an entry of the cache. Returns false
    /// if they would not work in another directory.
    pub(super) fn save(&self, overlay: &Path, entry: &Path) -> io::Result<bool> {
        let scratch = scratch_of(&self.code);
        let mut all = files(&self.code);
        all.retain(|(path, found)| self.before.get(path) != Some(&stamp(found)));
        all.extend(files(overlay));
        let is_bound = |(path, found): &(PathBuf, Metadata)| {
            let is_own = |library: &PathBuf| library.starts_with(scratch);
            found.is_file() && elf::run_path(Path::new("/program"), path).iter().any(is_own)
        };
        if all.iter().any(is_bound) {
            return Ok(false);
        }
        copy(&all, (scratch, &entry.join(FILES)), None)?;
        fs::write(entry.join(ORIGIN), scratch.as_os_str().as_encoded_bytes())?;
        Ok(true)
    }

    /// Copies what was saved into the scratch directory of another job with the same code.
    pub(super) fn restore(entry: &Path, code: &Path) -> io::Result<()> {
        let (scratch, saved) = (scratch_of(code), entry.join(FILES));
        let old = fs::read_to_string(entry.join(ORIGIN))? + "/";
        let new = format!("{}/", scratch.display());
        copy(&files(&saved), (&saved, scratch), Some((&old, &new)))
    }
}

fn scratch_of(code: &Path) -> &Path {
    code.parent().unwrap_or(code)
}

fn stamp(found: &Metadata) -> (u64, i64, i64) {
    (found.len(), found.mtime(), found.mtime_nsec())
}

/// The files and symlinks below a directory, without bytecode and without mounted volumes.
fn files(root: &Path) -> Vec<(PathBuf, Metadata)> {
    let device = root.metadata().map(|found| found.dev()).ok();
    let (mut all, mut left) = (Vec::new(), vec![root.to_path_buf()]);
    while let Some(directory) = left.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let Ok(found) = entry.metadata() else { continue };
            if found.is_file() || found.is_symlink() {
                all.push((entry.path(), found));
            } else if found.is_dir() && Some(found.dev()) == device {
                left.extend((entry.file_name() != "__pycache__").then(|| entry.path()));
            }
        }
    }
    all
}

/// Copies files from below one directory to below another. `paths`: the old and the new one.
fn copy(
    all: &[(PathBuf, Metadata)],
    (from, to): (&Path, &Path),
    paths: Option<(&str, &str)>,
) -> io::Result<()> {
    let moved = |text: &str| paths.map_or(text.to_string(), |(old, new)| text.replace(old, new));
    for (path, found) in all {
        let target = to.join(path.strip_prefix(from).map_err(io::Error::other)?);
        target.parent().map_or(Ok(()), fs::create_dir_all)?;
        if target.symlink_metadata().is_ok() {
            fs::remove_file(&target)?;
        }
        if found.is_symlink() {
            symlink(moved(&fs::read_link(path)?.to_string_lossy()), &target)?;
            continue;
        }
        let is_searched = paths.is_some() && found.len() <= TEXT_BYTES_MAX;
        let text = is_searched.then(|| fs::read_to_string(path).ok()).flatten();
        match text.filter(|text| !text.contains('\0')) {
            Some(text) => {
                fs::write(&target, moved(&text))?;
                fs::set_permissions(&target, found.permissions())?;
            }
            None => drop(fs::copy(path, &target)?),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_build_is_restored_with_the_paths_of_the_next_job() {
        let place = tempfile::tempdir().unwrap();
        let at = |path: &str| place.path().join(path);
        for directory in ["1/code", "1/python/bin", "22/code", "entry"] {
            fs::create_dir_all(at(directory)).unwrap();
        }
        fs::write(at("1/code/source.py"), "").unwrap();
        let snapshot = Snapshot::of(&at("1/code"));
        let binary = format!("\0{}", at("1/code").display());
        fs::write(at("1/code/built.so"), &binary).unwrap();
        fs::write(at("1/python/bin/tool"), at("1/code").display().to_string()).unwrap();
        fs::set_permissions(at("1/python/bin/tool"), fs::Permissions::from_mode(0o755)).unwrap();
        symlink(at("1/code/source.py"), at("1/python/link")).unwrap();
        assert!(snapshot.save(&at("1/python"), &at("entry")).unwrap());

        Snapshot::restore(&at("entry"), &at("22/code")).unwrap();
        let text = |path: &str| fs::read_to_string(at(path)).unwrap();
        assert_eq!(text("22/python/bin/tool"), at("22/code").display().to_string());
        assert_eq!(at("22/python/bin/tool").metadata().unwrap().mode() & 0o777, 0o755);
        assert_eq!(fs::read_link(at("22/python/link")).unwrap(), at("22/code/source.py"));
        assert_eq!(text("22/code/built.so"), binary, "offsets in a binary must not move");
        assert!(!at("22/code/source.py").exists(), "each job brings its own");
    }
}
