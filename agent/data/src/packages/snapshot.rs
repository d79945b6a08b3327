//! Saves the result of installing a job's own projects, so that the next job with the same code
//! builds nothing. The result is the overlay (the directory that the projects are installed into),
//! and the files that the builds wrote into the code directory.
//!
//! The next job has another code directory, and on another node perhaps another environment. So
//! the old paths are replaced in text files and symlinks.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use walkdir::WalkDir;
use yard_agent_base::elf;

/// The directories in a cache entry with the files of the code directory, and of the overlay.
const SAVED_DIRECTORIES: [&str; 2] = ["code", "overlay"];
/// The file in a cache entry that has the paths of the build's code and environment, one per line.
const ORIGIN_FILE: &str = "origin";
/// The size limit of files in which the code directory's path is replaced.
const RELOCATED_FILE_BYTES_MAX: u64 = 8 << 20;

/// The sizes and modification times of a code directory's files before any build.
pub(super) struct CodeSnapshot {
    code_directory: PathBuf,
    original_stamps: BTreeMap<PathBuf, (u64, Option<SystemTime>)>,
}

impl CodeSnapshot {
    /// Records the current state of a code directory.
    pub(super) fn take(code_directory: &Path) -> CodeSnapshot {
        let original_stamps = list_files(code_directory)
            .into_iter()
            .map(|(path, metadata)| (path, file_stamp(&metadata)))
            .collect();
        CodeSnapshot { code_directory: code_directory.into(), original_stamps }
    }

    /// Copies the overlay, and the files that are new or changed since the snapshot, into a cache
    /// entry. Returns false, and saves nothing, if they would not work in another directory.
    pub(super) fn save_build(
        &self,
        (overlay, environment): (&Path, &Path),
        cache_entry: &Path,
    ) -> io::Result<bool> {
        let code_directory = &self.code_directory;
        let mut built_files = list_files(code_directory);
        built_files.retain(|(path, metadata)| {
            self.original_stamps.get(path) != Some(&file_stamp(metadata))
        });
        let installed_files = list_files(overlay);
        // A binary whose `RUNPATH` names the code directory cannot be relocated. A directory that
        // starts with `$ORIGIN` is harmless, because it is relative to the binary. This fake path
        // makes `$ORIGIN` expand to `/`, which is outside the code. It is never read.
        let path_for_origin = Path::new("/program");
        let has_run_path_in_code = |(path, metadata): &(PathBuf, Metadata)| {
            let is_in_code = |directory: &PathBuf| directory.starts_with(code_directory);
            metadata.is_file()
                && elf::run_path_directories(path_for_origin, path).iter().any(is_in_code)
        };
        if built_files.iter().chain(&installed_files).any(has_run_path_in_code) {
            return Ok(false);
        }
        let [saved_code, saved_overlay] = SAVED_DIRECTORIES.map(|name| cache_entry.join(name));
        copy_files(&built_files, code_directory, &saved_code, &[])?;
        copy_files(&installed_files, overlay, &saved_overlay, &[])?;
        let origin = format!("{}\n{}", code_directory.display(), environment.display());
        fs::write(cache_entry.join(ORIGIN_FILE), origin)?;
        Ok(true)
    }

    /// Restores a build from a cache entry that [`Self::save_build`] wrote, for another job with
    /// the same code.
    pub(super) fn restore_build(
        cache_entry: &Path,
        code_directory: &Path,
        (overlay, environment): (&Path, &Path),
    ) -> io::Result<()> {
        let old_paths = fs::read_to_string(cache_entry.join(ORIGIN_FILE))?;
        let new_paths = [code_directory, environment].map(|path| path.display().to_string());
        let moves: Vec<_> = old_paths.lines().zip(new_paths).collect();
        for (name, target) in SAVED_DIRECTORIES.into_iter().zip([code_directory, overlay]) {
            let saved = cache_entry.join(name);
            copy_files(&list_files(&saved), &saved, target, &moves)?;
        }
        Ok(())
    }
}

/// The metadata by which a change to a file is detected.
fn file_stamp(metadata: &Metadata) -> (u64, Option<SystemTime>) {
    (metadata.len(), metadata.modified().ok())
}

/// The files and symlinks below a directory, without bytecode and without mounted volumes.
fn list_files(root: &Path) -> Vec<(PathBuf, Metadata)> {
    let entries = WalkDir::new(root).same_file_system(true).into_iter();
    let entries = entries.filter_entry(|entry| entry.file_name() != "__pycache__").flatten();
    let files = entries.filter(|entry| entry.file_type().is_file() || entry.path_is_symlink());
    files.filter_map(|entry| Some((entry.path().into(), entry.metadata().ok()?))).collect()
}

/// Copies files from below `source_root` to below `target_root`. Each old path in `moves` is
/// replaced by the new one in text files and symlinks.
fn copy_files(
    entries: &[(PathBuf, Metadata)],
    source_root: &Path,
    target_root: &Path,
    moves: &[(&str, String)],
) -> io::Result<()> {
    let relocate =
        |text: &str| moves.iter().fold(text.to_string(), |text, (old, new)| text.replace(old, new));
    for (path, metadata) in entries {
        let target = target_root.join(path.strip_prefix(source_root).map_err(io::Error::other)?);
        target.parent().map_or(Ok(()), fs::create_dir_all)?;
        if target.symlink_metadata().is_ok() {
            fs::remove_file(&target)?;
        }
        if metadata.is_symlink() {
            symlink(relocate(&fs::read_link(path)?.to_string_lossy()), &target)?;
            continue;
        }
        let may_need_relocation = !moves.is_empty() && metadata.len() <= RELOCATED_FILE_BYTES_MAX;
        let text = may_need_relocation.then(|| fs::read_to_string(path).ok()).flatten();
        match text.filter(|text| !text.contains('\0')) {
            Some(text) => {
                fs::write(&target, relocate(&text))?;
                fs::set_permissions(&target, metadata.permissions())?;
            }
            None => drop(fs::copy(path, &target)?),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    #[test]
    fn a_build_is_restored_with_the_paths_of_the_next_job() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path_of = |path: &str| temp_dir.path().join(path);
        for directory in ["1/code", "1/python/bin", "22/code", "entry"] {
            fs::create_dir_all(path_of(directory)).unwrap();
        }
        fs::write(path_of("1/code/source.py"), "").unwrap();
        let snapshot = CodeSnapshot::take(&path_of("1/code"));
        let binary = format!("\0{}", path_of("1/code").display());
        fs::write(path_of("1/code/built.so"), &binary).unwrap();
        fs::write(path_of("1/python/bin/tool"), path_of("1/code").display().to_string()).unwrap();
        fs::set_permissions(path_of("1/python/bin/tool"), fs::Permissions::from_mode(0o755))
            .unwrap();
        symlink(path_of("1/code/source.py"), path_of("1/python/link")).unwrap();
        assert!(
            snapshot.save_build((&path_of("1/python"), "/e1".as_ref()), &path_of("entry")).unwrap()
        );

        let directories = (&*path_of("22/python"), "/e2".as_ref());
        CodeSnapshot::restore_build(&path_of("entry"), &path_of("22/code"), directories).unwrap();
        let read_text = |path: &str| fs::read_to_string(path_of(path)).unwrap();
        assert_eq!(read_text("22/python/bin/tool"), path_of("22/code").display().to_string());
        assert_eq!(path_of("22/python/bin/tool").metadata().unwrap().mode() & 0o777, 0o755);
        assert_eq!(fs::read_link(path_of("22/python/link")).unwrap(), path_of("22/code/source.py"));
        assert_eq!(read_text("22/code/built.so"), binary, "offsets in a binary must not move");
        assert!(!path_of("22/code/source.py").exists(), "uploaded files are not saved");
    }
}
