//! Looks up and creates the Unix account of a daemon, and makes it the owner of files.

use super::plan::StepOutcome;
use rustix::fs::OFlags;
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown, lchown};
use std::path::Path;
use std::process::{Command, Stdio};
use yard_cli::failure::{Failure, exit};

/// The maximum length of an account name.
const NAME_BYTES_MAX: usize = 32;

/// The user and group ids of an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Account {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// Rejects an invalid account name before it is passed to a program or written to a unit file.
pub(super) fn check_name(name: &str) -> Result<(), Failure> {
    let is_valid_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "_-".contains(c);
    let has_valid_start = name.starts_with(|c: char| c.is_ascii_lowercase() || c == '_');
    if has_valid_start && name.len() <= NAME_BYTES_MAX && name.chars().all(is_valid_char) {
        Ok(())
    } else {
        let fix = "use lower-case letters, digits, - and _, and begin with a letter";
        Err(Failure::usage(format!("invalid account name {name:?}"), fix))
    }
}

/// Looks up an account of this machine with `getent`, which also covers sources such as LDAP.
pub(crate) fn find(name: &str) -> Result<Option<Account>, Failure> {
    let result = Command::new("getent").args(["passwd", name]).stdin(Stdio::null()).output();
    let output = result.map_err(|error| spawn_failure("getent", &error))?;
    Ok(find_in_passwd(&String::from_utf8_lossy(&output.stdout), name))
}

/// Finds the account `name` in text that has the format of `/etc/passwd`.
fn find_in_passwd(passwd: &str, name: &str) -> Option<Account> {
    let parse_line = |line: &str| {
        let mut fields = line.split(':');
        let is_match = fields.next()? == name;
        // Skip the password field.
        let uid = fields.nth(1)?.parse().ok()?;
        let gid = fields.next()?.parse().ok()?;
        is_match.then_some(Account { uid, gid })
    };
    passwd.lines().find_map(parse_line)
}

/// Creates a system account, unless it exists. `root` is `/`, or the root of a machine image.
pub(super) fn create(root: &Path, name: &str, home: &Path) -> Result<StepOutcome, Failure> {
    let is_this_machine = root == Path::new("/");
    let exists = if is_this_machine {
        find(name)?.is_some()
    } else {
        let passwd = std::fs::read_to_string(root.join("etc/passwd")).unwrap_or_default();
        find_in_passwd(&passwd, name).is_some()
    };
    if exists {
        return Ok(StepOutcome::Unchanged);
    }
    let mut command = Command::new("useradd");
    if !is_this_machine {
        command.arg("--root").arg(std::path::absolute(root).as_deref().unwrap_or(root));
    }
    command.args(["--system", "--user-group", "--no-create-home", "--shell", "/usr/sbin/nologin"]);
    command.arg("--home-dir").arg(home).arg(name).stdin(Stdio::null());
    let output = command.output().map_err(|error| spawn_failure("useradd", &error))?;
    if output.status.success() {
        return Ok(StepOutcome::Changed);
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_string();
    let fix = "create the account manually, and pass it with --user NAME";
    Err(Failure::new(exit::FAILED, format!("cannot create the account {name}: {stderr}"), fix))
}

fn spawn_failure(program: &str, error: &io::Error) -> Failure {
    let fix = "install the program, or add its directory to PATH";
    Failure::new(exit::FAILED, format!("cannot run {program}: {error}"), fix)
}

/// Makes `owner` the owner of a private directory that this process created, and of its contents.
///
/// The directory itself changes owner last. Until then only root can enter it, so no entry can be
/// replaced between its check and its `chown`. A directory that `owner` already owns is not
/// changed.
pub(crate) fn chown_private_directory(directory: &Path, owner: Account) -> io::Result<()> {
    let metadata = std::fs::symlink_metadata(directory)?;
    if metadata.uid() == owner.uid {
        return Ok(());
    }
    if metadata.mode() & 0o077 != 0 {
        let message = format!("{} is accessible to other users", directory.display());
        return Err(io::Error::other(message));
    }
    chown_recursively(directory, owner)
}

/// Makes `owner` the owner of a regular file that root has put into a directory of that account.
///
/// The account can change the directory concurrently. So the file is checked and changed through
/// its open descriptor. A file with a second hard link is skipped: it could be any file that root
/// owns.
pub(crate) fn chown_file(path: &Path, owner: Account) -> io::Result<()> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits();
    let file = OpenOptions::new().read(true).custom_flags(flags.cast_signed()).open(path);
    // Skip a symlink, which `O_NOFOLLOW` refuses to open.
    let Ok(file) = file else { return Ok(()) };
    let metadata = file.metadata()?;
    if metadata.is_file() && metadata.uid() != owner.uid && metadata.nlink() == 1 {
        fchown(&file, Some(owner.uid), Some(owner.gid))?;
    }
    Ok(())
}

/// Changes the owner of a tree from the leaves up, without following symlinks.
fn chown_recursively(path: &Path, owner: Account) -> io::Result<()> {
    if std::fs::symlink_metadata(path)?.is_dir() {
        for entry in std::fs::read_dir(path)? {
            let path = entry?.path();
            // The directory may be a disk of its own.
            if !path.ends_with("lost+found") {
                chown_recursively(&path, owner)?;
            }
        }
    }
    lchown(path, Some(owner.uid), Some(owner.gid))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn accounts_are_found_by_their_whole_name() {
        let passwd =
            "root:x:0:0:root:/root:/bin/bash\nyard:x:998:997::/nonexistent:/sbin/nologin\n";
        assert_eq!(find_in_passwd(passwd, "yard"), Some(Account { uid: 998, gid: 997 }));
        assert_eq!(find_in_passwd(passwd, "yar"), None);
        assert_eq!(find_in_passwd("yard:x:many:1::/:", "yard"), None);
        assert_eq!(find("root").unwrap(), Some(Account { uid: 0, gid: 0 }));
        assert_eq!(find("no-such-account").unwrap(), None);
    }

    #[test]
    fn invalid_account_names_are_rejected() {
        for name in ["yard", "_yard-2"] {
            check_name(name).unwrap();
        }
        for name in ["", "2yard", "Yard", "ya rd", "yard%u", "-r", &"y".repeat(33)] {
            assert!(check_name(name).is_err(), "{name}");
        }
    }

    #[test]
    fn directory_that_others_can_access_keeps_its_owner() {
        let directory = tempfile::tempdir().unwrap();
        let metadata = std::fs::metadata(directory.path()).unwrap();
        let uid = metadata.uid();
        let gid = metadata.gid();
        chown_private_directory(directory.path(), Account { uid, gid }).unwrap();
        let world_readable = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(directory.path(), world_readable).unwrap();
        let other_account = Account { uid: uid + 1, gid };
        assert!(chown_private_directory(directory.path(), other_account).is_err());
    }

    // The suffix `_as_root` only marks the tests that need root, which these do to change owners.
    #[yard_test::needs("root")]
    #[test]
    fn chown_file_skips_hard_links_and_symlinks_as_root() {
        let directory = tempfile::tempdir().unwrap();
        assert!(rustix::process::geteuid().is_root(), "this test needs root: run it with sudo");
        let path_of = |name: &str| directory.path().join(name);
        for name in ["key", "outside"] {
            std::fs::write(path_of(name), "").unwrap();
        }
        // `keys` gets one regular file, and two links to the file `outside`.
        let keys_dir = path_of("keys");
        std::fs::create_dir(&keys_dir).unwrap();
        std::fs::rename(path_of("key"), keys_dir.join("key")).unwrap();
        std::fs::hard_link(path_of("outside"), keys_dir.join("hard-link")).unwrap();
        std::os::unix::fs::symlink(path_of("outside"), keys_dir.join("symlink")).unwrap();
        for name in ["key", "hard-link", "symlink"] {
            chown_file(&keys_dir.join(name), Account { uid: 1, gid: 1 }).unwrap();
        }
        let owner_uid = |path: &Path| std::fs::metadata(path).unwrap().uid();
        assert_eq!(owner_uid(&keys_dir.join("key")), 1);
        assert_eq!(owner_uid(&path_of("outside")), 0);
    }

    #[yard_test::needs("root")]
    #[test]
    fn whole_tree_changes_owner_without_following_symlinks_as_root() {
        let directory = tempfile::tempdir().unwrap();
        assert!(rustix::process::geteuid().is_root(), "this test needs root: run it with sudo");
        let owner_only = std::fs::Permissions::from_mode(0o700);
        std::fs::set_permissions(directory.path(), owner_only).unwrap();
        let outside_file = tempfile::NamedTempFile::new().unwrap();
        std::fs::create_dir(directory.path().join("a")).unwrap();
        std::fs::write(directory.path().join("a/b"), "").unwrap();
        std::os::unix::fs::symlink(outside_file.path(), directory.path().join("a/c")).unwrap();
        chown_private_directory(directory.path(), Account { uid: 1, gid: 1 }).unwrap();
        for path in ["", "a", "a/b", "a/c"] {
            let metadata = std::fs::symlink_metadata(directory.path().join(path)).unwrap();
            assert_eq!((metadata.uid(), metadata.gid()), (1, 1), "{path}");
        }
        assert_eq!(std::fs::metadata(outside_file.path()).unwrap().uid(), 0);
    }
}
