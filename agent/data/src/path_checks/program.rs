//! The process that checks one path, `yard look`.
//!
//! The process first switches to the user's account, since root may be unable to read a home
//! directory on a network share. If the file system hangs, only this process blocks.
//!
//! The output is the missing path and the reason, separated by a NUL byte, or nothing if the path
//! exists.

use nix::errno::Errno;
use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::process::ExitCode;
use yard_agent_base::account::resolve_account_argument;
use yard_agent_base::mountinfo::{self, MountInfo};
use yard_agent_sys::become_user;
use yard_core::command::AbsentPath;

/// Runs `yard look`.
#[must_use]
pub fn main(account: &str, must_be_mounted: bool, search_path: &str, path: &str) -> ExitCode {
    match run_check(account, must_be_mounted, search_path, path) {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(AbsentPath { path: absent_path, reason })) => {
            let write_result =
                io::stdout().write_all(format!("{absent_path}\0{reason}").as_bytes());
            write_result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
        }
        Err(error) => {
            eprintln!("cannot check {path}: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run_check(
    login: &str,
    must_be_mounted: bool,
    search_path: &str,
    path: &str,
) -> io::Result<Option<AbsentPath>> {
    if let Some(identity) = resolve_account_argument(login).map_err(io::Error::other)? {
        become_user(&identity)?;
    }
    if must_be_mounted {
        return Ok(find_mount_problem(&mountinfo::read(mountinfo::OWN_TABLE)?, path));
    }
    Ok(if path.starts_with('/') {
        find_missing_component(Path::new(path))
    } else {
        find_missing_program(search_path, path)
    })
}

/// Finds the first component of a path that is missing, or has an I/O error. If a missing
/// component's parent is empty, the parent is reported instead: it is usually the mount point of an
/// unmounted network share.
fn find_missing_component(path: &Path) -> Option<AbsentPath> {
    let mut ancestors: Vec<&Path> = path.ancestors().collect();
    ancestors.reverse();
    let mut parent = Path::new("/");
    for ancestor in ancestors {
        match ancestor.metadata() {
            Ok(_) => parent = ancestor,
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                let may_be_unmounted_share =
                    parent.parent().is_some() && is_empty_directory(parent);
                return Some(if may_be_unmounted_share {
                    absent_at(&format!("{}/", parent.display()), "is empty")
                } else {
                    absent_at(&ancestor.to_string_lossy(), "is not there")
                });
            }
            // A permission error is the user's problem, not a fault of the node.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return None,
            Err(error) => {
                return Some(absent_at(&ancestor.to_string_lossy(), &unreadable_reason(&error)));
            }
        }
    }
    None
}

fn is_empty_directory(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_none())
}

/// Returns `None` if a file system is mounted at `path` and responds.
fn find_mount_problem(mounts: &[MountInfo], path: &str) -> Option<AbsentPath> {
    if !mounts.iter().any(|mount| mount.mount_point.as_os_str() == path) {
        return Some(absent_at(path, "has nothing mounted"));
    }
    // Cached metadata may be stale, but `statvfs` reaches the server.
    let statistics = nix::sys::statvfs::statvfs(path).map_err(io::Error::from);
    statistics.err().map(|error| absent_at(path, &unreadable_reason(&error)))
}

/// Returns `None` if a directory of `search_path` contains the program `name`.
fn find_missing_program(search_path: &str, name: &str) -> Option<AbsentPath> {
    let exists = which::which_in(name, Some(search_path), "/").is_ok();
    (!exists).then(|| absent_at(name, "is not in PATH"))
}

fn unreadable_reason(error: &io::Error) -> String {
    let errno = Errno::from_raw(error.raw_os_error().unwrap_or(0));
    format!("cannot be read: {}", errno.desc())
}

fn absent_at(path: &str, reason: &str) -> AbsentPath {
    AbsentPath { path: path.into(), reason: reason.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn absent_path_and_reason(path: &Path) -> Option<(String, String)> {
        find_missing_component(path).map(|absent| (absent.path.into(), absent.reason.into()))
    }

    #[test]
    fn the_first_missing_component_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let path_of = |path: &str| directory.path().join(path);
        fs::create_dir_all(path_of("share")).unwrap();
        fs::write(path_of("file"), "").unwrap();
        let path_string = |path: &str| path_of(path).display().to_string();
        assert_eq!(
            absent_path_and_reason(&path_of("share")),
            None,
            "a job may start in an empty directory"
        );
        assert_eq!(
            absent_path_and_reason(&path_of("share/ann/x")),
            Some((path_string("share/"), "is empty".into()))
        );
        fs::create_dir_all(path_of("share/bob")).unwrap();
        assert_eq!(
            absent_path_and_reason(&path_of("share/ann/x")),
            Some((path_string("share/ann"), "is not there".into()))
        );
        assert_eq!(
            absent_path_and_reason(&path_of("file/x")),
            Some((path_string("file/x"), "is not there".into()))
        );
        assert_eq!(absent_path_and_reason(&path_of("share/bob")), None);
    }

    #[test]
    fn a_mount_check_fails_if_the_mount_is_missing_or_unreadable() {
        let table = "22 1 0:5 / / rw - ext4 /dev/sda rw\n30 22 0:9 / /tmp rw - tmpfs a rw\n\
                      31 22 0:9 / /my\\040data rw - tmpfs a rw\n";
        let mounts = &mountinfo::parse(table);
        assert_eq!(find_mount_problem(mounts, "/tmp"), None);
        let reason_for = |path: &str| find_mount_problem(mounts, path).map(|absent| absent.reason);
        assert_eq!(reason_for("/share").as_deref(), Some("has nothing mounted"));
        assert_eq!(
            reason_for("/my data").as_deref(),
            Some("cannot be read: No such file or directory")
        );
    }

    #[test]
    fn a_program_is_looked_up_in_the_search_path() {
        assert_eq!(find_missing_program("/nowhere:/bin", "sh"), None);
        assert_eq!(
            find_missing_program("/nowhere", "sh").map(|absent| absent.path).as_deref(),
            Some("sh")
        );
    }
}
