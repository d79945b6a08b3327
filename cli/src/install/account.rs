//! The account of a daemon, and what is handed to it.

use super::plan::StepOutcome;
use rustix::fs::OFlags;
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown, lchown};
use std::path::Path;
use std::process::{Command, Stdio};
use yard_cli::failure::{Failure, exit};

/// Names of accounts are no longer.
const NAME_BYTES_MAX: usize = 32;

/// The numbers of an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Account {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// Refuses what is no name of an account, before it meets a program or a unit file.
pub(super) fn check_name(name: &str) -> Result<(), Failure> {
    let legal = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "_-".contains(c);
    let begins = name.starts_with(|c: char| c.is_ascii_lowercase() || c == '_');
    if begins && name.len() <= NAME_BYTES_MAX && name.chars().all(legal) {
        Ok(())
    } else {
        let hint = "use lower-case letters, digits, - and _, and begin with a letter";
        Err(Failure::usage(format!("invalid account name {name:?}"), hint))
    }
}

/// An account of this machine, wherever its names come from.
pub(crate) fn find(name: &str) -> Result<Option<Account>, Failure> {
    let ran = Command::new("getent").args(["passwd", name]).stdin(Stdio::null()).output();
    let ran = ran.map_err(|error| missing("getent", &error))?;
    Ok(read(&String::from_utf8_lossy(&ran.stdout), name))
}

/// The account of this name among lines such as those of `/etc/passwd`.
fn read(lines: &str, name: &str) -> Option<Account> {
    let fields = |line: &str| {
        let mut fields = line.split(':');
        let found = fields.next()? == name;
        let uid = fields.nth(1)?.parse().ok()?;
        let gid = fields.next()?.parse().ok()?;
        found.then_some(Account { uid, gid })
    };
    lines.lines().find_map(fields)
}

/// Makes a system account, on the machine whose files lie below `root`.
pub(super) fn make(root: &Path, name: &str, home: &Path) -> Result<StepOutcome, Failure> {
    let here = root == Path::new("/");
    let known = if here {
        find(name)?.is_some()
    } else {
        let lines = std::fs::read_to_string(root.join("etc/passwd")).unwrap_or_default();
        read(&lines, name).is_some()
    };
    if known {
        return Ok(StepOutcome::Same);
    }
    let mut command = Command::new("useradd");
    if !here {
        command.arg("--root").arg(std::path::absolute(root).as_deref().unwrap_or(root));
    }
    command.args(["--system", "--user-group", "--no-create-home", "--shell", "/usr/sbin/nologin"]);
    command.arg("--home-dir").arg(home).arg(name).stdin(Stdio::null());
    let ran = command.output().map_err(|error| missing("useradd", &error))?;
    if ran.status.success() {
        return Ok(StepOutcome::Changed);
    }
    let said = String::from_utf8_lossy(&ran.stderr).trim().to_string();
    let hint = "create the account manually, and pass it with --user NAME";
    Err(Failure::new(exit::REFUSED, format!("cannot create the account {name}: {said}"), hint))
}

fn missing(program: &str, error: &io::Error) -> Failure {
    let hint = "install the program, or add its directory to PATH";
    Failure::new(exit::REFUSED, format!("cannot run {program}: {error}"), hint)
}

/// Hands a directory that this process made, with all that is in it, to an account.
///
/// The directory itself goes last: until then nobody but root gets into it, so nothing in it can
/// be another thing than it was looked at as. One that is the account's already is left alone.
pub(crate) fn hand_over(directory: &Path, to: Account) -> io::Result<()> {
    let found = std::fs::symlink_metadata(directory)?;
    if found.uid() == to.uid {
        return Ok(());
    }
    if found.mode() & 0o077 != 0 {
        let text = format!("{} is accessible to other users", directory.display());
        return Err(io::Error::other(text));
    }
    below(directory, to)
}

/// Hands over the files that root has put into a directory of an account.
///
/// The account may change what is there meanwhile. So only an open file is looked at and given, and
/// none that has a second name, which may be one that root needs.
pub(crate) fn hand_over_files(directory: &Path, to: Account) -> io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let mut options = OpenOptions::new();
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits();
        let file = options.read(true).custom_flags(flags.cast_signed()).open(entry?.path());
        // A link is no file.
        let Ok(file) = file else { continue };
        let found = file.metadata()?;
        if found.is_file() && found.uid() != to.uid && found.nlink() == 1 {
            fchown(&file, Some(to.uid), Some(to.gid))?;
        }
    }
    Ok(())
}

fn below(path: &Path, to: Account) -> io::Result<()> {
    if std::fs::symlink_metadata(path)?.is_dir() {
        for entry in std::fs::read_dir(path)? {
            below(&entry?.path(), to)?;
        }
    }
    lchown(path, Some(to.uid), Some(to.gid))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn accounts_are_found_by_their_whole_name() {
        let lines = "root:x:0:0:root:/root:/bin/bash\nyard:x:998:997::/nonexistent:/sbin/nologin\n";
        assert_eq!(read(lines, "yard"), Some(Account { uid: 998, gid: 997 }));
        assert_eq!(read(lines, "yar"), None);
        assert_eq!(read("yard:x:many:1::/:", "yard"), None);
        assert_eq!(find("root").unwrap(), Some(Account { uid: 0, gid: 0 }));
        assert_eq!(find("no-such-account").unwrap(), None);
    }

    #[test]
    fn what_is_no_name_is_refused() {
        for name in ["yard", "_yard-2"] {
            check_name(name).unwrap();
        }
        for name in ["", "2yard", "Yard", "ya rd", "yard%u", "-r", &"y".repeat(33)] {
            assert!(check_name(name).is_err(), "{name}");
        }
    }

    #[test]
    fn a_directory_that_is_open_is_not_handed_over() {
        let folder = tempfile::tempdir().unwrap();
        let own = std::fs::metadata(folder.path()).unwrap();
        let uid = own.uid();
        let gid = own.gid();
        hand_over(folder.path(), Account { uid, gid }).unwrap();
        let open = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(folder.path(), open).unwrap();
        let other = Account { uid: uid + 1, gid };
        assert!(hand_over(folder.path(), other).is_err());
    }

    #[test]
    fn files_of_root_are_handed_over_and_nothing_that_lies_elsewhere_as_root() {
        let folder = tempfile::tempdir().unwrap();
        assert!(rustix::process::geteuid().is_root(), "this test needs root: run it with sudo");
        let at = |name: &str| folder.path().join(name);
        for name in ["key", "elsewhere"] {
            std::fs::write(at(name), "").unwrap();
        }
        let keys = at("keys");
        std::fs::create_dir(&keys).unwrap();
        std::fs::rename(at("key"), keys.join("key")).unwrap();
        std::fs::hard_link(at("elsewhere"), keys.join("name")).unwrap();
        std::os::unix::fs::symlink(at("elsewhere"), keys.join("link")).unwrap();
        hand_over_files(&keys, Account { uid: 1, gid: 1 }).unwrap();
        let owner = |path: &Path| std::fs::metadata(path).unwrap().uid();
        assert_eq!((owner(&keys.join("key")), owner(&at("elsewhere"))), (1, 0));
    }

    #[test]
    fn all_of_a_directory_is_handed_over_and_links_are_not_followed_as_root() {
        let folder = tempfile::tempdir().unwrap();
        assert!(rustix::process::geteuid().is_root(), "this test needs root: run it with sudo");
        let closed = std::fs::Permissions::from_mode(0o700);
        std::fs::set_permissions(folder.path(), closed).unwrap();
        let outside = tempfile::NamedTempFile::new().unwrap();
        std::fs::create_dir(folder.path().join("a")).unwrap();
        std::fs::write(folder.path().join("a/b"), "").unwrap();
        std::os::unix::fs::symlink(outside.path(), folder.path().join("a/c")).unwrap();
        hand_over(folder.path(), Account { uid: 1, gid: 1 }).unwrap();
        for path in ["", "a", "a/b", "a/c"] {
            let found = std::fs::symlink_metadata(folder.path().join(path)).unwrap();
            assert_eq!((found.uid(), found.gid()), (1, 1), "{path}");
        }
        assert_eq!(std::fs::metadata(outside.path()).unwrap().uid(), 0);
    }
}
