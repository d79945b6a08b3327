//! The symbolic links through which `yard` runs as Slurm's commands.

use crate::command_names;
use crate::program::Program;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use yard_sdk::error::format_error_chain;
use yard_sdk::{Error, ErrorKind};

/// The result of [`install`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Installation {
    /// The names of the linked commands.
    pub commands: Vec<&'static str>,
    /// A warning for each command that is not linked.
    pub warnings: Vec<String>,
}

/// Links each command in `directory` to this program, and replaces earlier links to a `yard`. A
/// site's own version of an optional command, such as `seff`, is kept.
///
/// # Errors
/// If the directory has another file with the name of a required command; nothing is changed then.
/// Also if a link cannot be created.
pub fn install(directory: &Path) -> Result<Installation, Error> {
    let local_error = |error: io::Error| file_error(directory, &error);
    let program = program_path().map_err(local_error)?;
    let mut installation = Installation::default();
    for command in Program::ALL {
        let path = directory.join(command.name());
        if path.symlink_metadata().is_err() || is_link_to_yard(&path) {
            installation.commands.push(command.name());
            continue;
        }
        let message = format!("{} exists, and is not a link to yard", path.display());
        if !command.is_optional() {
            return Err(Error::new(ErrorKind::Local, message, "choose another directory"));
        }
        installation
            .warnings
            .push(format!("{message}; to replace it, remove it and run this again"));
    }
    fs::create_dir_all(directory).map_err(local_error)?;
    for link in installation.commands.iter().map(|name| directory.join(name)) {
        if link.is_symlink() {
            fs::remove_file(&link).map_err(local_error)?;
        }
        std::os::unix::fs::symlink(&program, link).map_err(local_error)?;
    }
    Ok(installation)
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
    match which::which("sbatch").ok() {
        Some(found) if found.parent()?.canonicalize().ok()? == directory => None,
        Some(found) => Some(format!("{} comes first on your PATH; run: {export}", found.display())),
        None => Some(format!("the directory is not on your PATH; run: {export}")),
    }
}

/// The path of this program. If `yard` on `PATH` resolves to this program, that path is preferred:
/// it may be a symbolic link, which still works after an upgrade.
fn program_path() -> io::Result<PathBuf> {
    let program = std::env::current_exe()?.canonicalize()?;
    let is_this_program = |path: &PathBuf| {
        path.is_absolute() && path.canonicalize().is_ok_and(|real| real == program)
    };
    Ok(which::which("yard").ok().filter(is_this_program).unwrap_or(program))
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
        assert_eq!(uninstall(directory.path()), Ok(13));
    }

    #[test]
    fn an_older_installation_gets_the_new_commands_and_keeps_its_own_seff() {
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/old/yard", directory.path().join("sbatch")).unwrap();
        let seff = directory.path().join("seff");
        fs::write(&seff, "the site's own").unwrap();
        let installation = install(directory.path()).unwrap();
        assert!(installation.warnings[0].contains("seff exists"));
        assert!(directory.path().join("sshare").is_file());
        assert!(directory.path().join("sbatch").is_file());
        assert_eq!(uninstall(directory.path()), Ok(12));
        assert_eq!(fs::read_to_string(seff).unwrap(), "the site's own");
    }
}
