//! The symbolic links through which `yard` runs as Slurm's commands.

use crate::command_names;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use yard_sdk::error::format_error_chain;
use yard_sdk::{Error, ErrorKind};

/// Links each command in `directory` to this program, and replaces earlier links to a `yard`.
///
/// # Errors
/// If the directory has another file with a command's name; nothing is changed then. Also if a link
/// cannot be created.
pub fn install(directory: &Path) -> Result<(), Error> {
    let local_error = |error: io::Error| file_error(directory, &error);
    let program = program_path().map_err(local_error)?;
    let links: Vec<PathBuf> =
        command_names().into_iter().map(|name| directory.join(name)).collect();
    let is_foreign = |path: &&PathBuf| path.symlink_metadata().is_ok() && !is_link_to_yard(path);
    if let Some(path) = links.iter().find(is_foreign) {
        let message = format!("{} exists, and is not a link to yard", path.display());
        return Err(Error::new(ErrorKind::Local, message, "choose another directory"));
    }
    fs::create_dir_all(directory).map_err(local_error)?;
    for link in links {
        if link.is_symlink() {
            fs::remove_file(&link).map_err(local_error)?;
        }
        std::os::unix::fs::symlink(&program, link).map_err(local_error)?;
    }
    Ok(())
}

/// Removes the links to a `yard` from `directory`, and returns their number.
///
/// # Errors
/// If a link cannot be removed.
pub fn uninstall(directory: &Path) -> Result<u64, Error> {
    let mut removed_count = 0;
    for link in command_names().into_iter().map(|name| directory.join(name)) {
        if is_link_to_yard(&link) {
            fs::remove_file(&link).map_err(|error| file_error(directory, &error))?;
            removed_count += 1;
        }
    }
    Ok(removed_count)
}

/// Returns a warning if a shell would not run the `sbatch` in `directory`, because the directory is
/// not on `PATH` or another `sbatch` comes first.
#[must_use]
pub fn search_path_warning(directory: &Path) -> Option<String> {
    let directory = directory.canonicalize().ok()?;
    let export = format!("export PATH=\"{}:$PATH\"", directory.display());
    match find_on_search_path("sbatch") {
        Some(found) if found.parent()?.canonicalize().ok()? == directory => None,
        Some(found) => Some(format!("{} comes first on your PATH; run: {export}", found.display())),
        None => Some(format!("the directory is not on your PATH; run: {export}")),
    }
}

/// The first file with this name in the directories of `PATH`.
pub(crate) fn find_on_search_path(name: &str) -> Option<PathBuf> {
    let search_path = std::env::var_os("PATH")?;
    let mut candidates = std::env::split_paths(&search_path).map(|directory| directory.join(name));
    candidates.find(|path| path.is_file())
}

/// The path of this program. If `yard` on `PATH` resolves to this program, that path is preferred:
/// it may be a symbolic link, which still works after an upgrade.
fn program_path() -> io::Result<PathBuf> {
    let program = std::env::current_exe()?.canonicalize()?;
    let is_this_program = |path: &PathBuf| {
        path.is_absolute() && path.canonicalize().is_ok_and(|real| real == program)
    };
    Ok(find_on_search_path("yard").filter(is_this_program).unwrap_or(program))
}

fn is_link_to_yard(path: &Path) -> bool {
    let Ok(target) = path.read_link() else { return false };
    target.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"yard"))
}

fn file_error(directory: &Path, error: &io::Error) -> Error {
    let cause = format_error_chain(error);
    let message = format!("cannot change the links in {}: {cause}", directory.display());
    Error::new(ErrorKind::Local, message, "choose a directory that you can write to")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_program_with_a_commands_name_is_neither_replaced_nor_removed() {
        let directory = tempfile::tempdir().unwrap();
        let sinfo = directory.path().join("sinfo");
        fs::write(&sinfo, "Slurm's own").unwrap();
        assert!(install(directory.path()).unwrap_err().message.contains("sinfo exists"));
        assert_eq!(uninstall(directory.path()), Ok(0));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);

        fs::remove_file(sinfo).unwrap();
        install(directory.path()).unwrap();
        install(directory.path()).unwrap();
        assert_eq!(uninstall(directory.path()), Ok(9));
    }
}
