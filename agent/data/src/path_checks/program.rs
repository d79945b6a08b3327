//! The process that checks one path: `yard look LOGIN MOUNTED DIRECTORIES PATH`.
//!
//! It is the user who asks from its first step on, since root may not see what lies in a home on a
//! share of another machine. What hangs, hangs here. It writes what is missing and why, with a zero
//! byte between them, and nothing if all is there.

use nix::errno::Errno;
use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use yard_agent_base::account::{helper_argument, helper_identity};
use yard_agent_sys::become_user;
use yard_core::command::{Lack, PathCheck};

/// The words that it is started with.
pub(super) fn words(look: &PathCheck, directories: &str, dropped_groups: &[String]) -> [String; 5] {
    let mounted = if look.mounted { "mounted" } else { "" };
    let login = helper_argument(look.login.as_deref().unwrap_or_default(), dropped_groups);
    ["look", &login, mounted, directories, &look.path].map(str::to_string)
}

/// Runs it with the arguments after its name.
#[must_use]
pub fn main(arguments: impl Iterator<Item = String>) -> ExitCode {
    let words: Vec<String> = arguments.collect();
    let [login, mounted, directories, path] = words.as_slice() else {
        eprintln!("usage: look LOGIN MOUNTED DIRECTORIES PATH");
        return ExitCode::from(64);
    };
    match find(login, !mounted.is_empty(), directories, path) {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(Lack { from, why })) => {
            let written = io::stdout().write_all(format!("{from}\0{why}").as_bytes());
            written.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
        }
        Err(error) => {
            eprintln!("cannot check {path}: {error}");
            ExitCode::FAILURE
        }
    }
}

fn find(login: &str, mounted: bool, directories: &str, path: &str) -> io::Result<Option<Lack>> {
    if let Some(identity) = helper_identity(login).map_err(io::Error::other)? {
        become_user(&identity)?;
    }
    if mounted {
        let mounts = fs::read_to_string("/proc/self/mountinfo")?;
        return Ok(mount_lack(&mounts, path));
    }
    Ok(match path.starts_with('/') {
        true => lack(Path::new(path)),
        false => program_lack(directories, path),
    })
}

/// What is missing of a path: the first part of it that is not there. A directory without anything
/// in it is where a share is to be mounted, as a rule: then all below it is missing.
fn lack(path: &Path) -> Option<Lack> {
    let mut parts: Vec<&Path> = path.ancestors().collect();
    parts.reverse();
    let mut above = Path::new("/");
    for part in parts {
        match part.metadata() {
            Ok(_) => above = part,
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                let is_bare = above.parent().is_some() && is_empty(above);
                return Some(match is_bare {
                    true => lack_at(&format!("{}/", above.display()), "is empty"),
                    false => lack_at(&part.to_string_lossy(), "is not there"),
                });
            }
            // What this user may not see is no question of this machine.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return None,
            Err(error) => return Some(lack_at(&part.to_string_lossy(), &cannot_be_read(&error))),
        }
    }
    None
}

fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_none())
}

/// What is missing of a mount.
fn mount_lack(mounts: &str, path: &str) -> Option<Lack> {
    if !mounts.lines().filter_map(|line| line.split(' ').nth(4)).any(|at| plain(at) == path) {
        return Some(lack_at(path, "has nothing mounted"));
    }
    // Only its server knows: what is known here says nothing of whether it is still there.
    let asked = nix::sys::statvfs::statvfs(path).map_err(io::Error::from);
    asked.err().map(|error| lack_at(path, &cannot_be_read(&error)))
}

/// A path as the kernel writes it: spaces and the like by their numbers.
fn plain(text: &str) -> String {
    let mut parts = text.split('\\');
    let mut out = parts.next().unwrap_or_default().to_string();
    for part in parts {
        let number = part.get(..3).and_then(|digits| u8::from_str_radix(digits, 8).ok());
        match number {
            Some(byte) => out.extend([char::from(byte)].into_iter().chain(part[3..].chars())),
            None => out.extend(['\\'].into_iter().chain(part.chars())),
        }
    }
    out
}

fn program_lack(directories: &str, name: &str) -> Option<Lack> {
    let mut places = directories.split(':').map(|at| PathBuf::from(at).join(name));
    let is_there = places.any(|place| place.metadata().is_ok_and(|found| found.is_file()));
    (!is_there).then(|| lack_at(name, "is not in PATH"))
}

fn cannot_be_read(error: &io::Error) -> String {
    let errno = Errno::from_raw(error.raw_os_error().unwrap_or(0));
    format!("cannot be read: {}", errno.desc())
}

fn lack_at(from: &str, why: &str) -> Lack {
    Lack { from: from.into(), why: why.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(path: &Path) -> Option<(String, String)> {
        lack(path).map(|lack| (lack.from.into(), lack.why.into()))
    }

    #[test]
    fn what_is_missing_begins_where_nothing_is_there() {
        let folder = tempfile::tempdir().unwrap();
        let at = |path: &str| folder.path().join(path);
        fs::create_dir_all(at("share")).unwrap();
        fs::write(at("file"), "").unwrap();
        let text = |path: &str| at(path).display().to_string();
        assert_eq!(found(&at("share")), None, "a job may begin in an empty directory");
        assert_eq!(found(&at("share/ann/x")), Some((text("share/"), "is empty".into())));
        fs::create_dir_all(at("share/bob")).unwrap();
        assert_eq!(found(&at("share/ann/x")), Some((text("share/ann"), "is not there".into())));
        assert_eq!(found(&at("file/x")), Some((text("file/x"), "is not there".into())));
        assert_eq!(found(&at("share/bob")), None);
    }

    #[test]
    fn a_mount_is_one_and_answers() {
        let mounts = "22 1 0:5 / / rw - ext4 /dev/sda rw\n30 22 0:9 / /tmp rw - tmpfs a rw\n\
                      31 22 0:9 / /my\\040data rw - tmpfs a rw\n";
        assert_eq!(mount_lack(mounts, "/tmp"), None);
        let why = |path: &str| mount_lack(mounts, path).map(|lack| lack.why);
        assert_eq!(why("/share").as_deref(), Some("has nothing mounted"));
        assert_eq!(why("/my data").as_deref(), Some("cannot be read: No such file or directory"));
    }

    #[test]
    fn a_program_is_looked_for_where_ranks_find_it() {
        assert_eq!(program_lack("/nowhere:/bin", "sh"), None);
        assert_eq!(program_lack("/nowhere", "sh").map(|lack| lack.from).as_deref(), Some("sh"));
    }
}
