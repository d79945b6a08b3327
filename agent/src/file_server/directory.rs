//! Which directories a node may serve, and that they are still the ones that it was to serve.
//!
//! A directory that is made ready has a file of its own in it. Where that is missing later, the
//! disk is not mounted, or the machine is another one by the same name: what jobs wrote there would
//! be found by nobody.

use super::Room;
use nix::sys::statvfs::statvfs;
use nix::unistd::geteuid;
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::thread::Builder;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// That a directory is the one.
const MARK: &str = ".yard-volume";
/// How long a disk may take to answer.
const ANSWER_MAX: Duration = Duration::from_secs(5);
const LOOK: Duration = Duration::from_millis(20);

/// What no node serves, nor anything below it.
const SYSTEM: [&str; 14] = [
    "/bin",
    "/boot",
    "/dev",
    "/etc",
    "/lib",
    "/lib32",
    "/lib64",
    "/proc",
    "/root",
    "/run",
    "/sbin",
    "/sys",
    "/usr",
    "/var/lib/yard",
];
/// What no node serves as a whole.
const SHARED: [&str; 7] =
    ["/tmp", "/var", "/var/cache", "/var/lib", "/var/log", "/var/spool", "/var/tmp"];

/// Makes a directory ready to be served. One that is not there is made so that each account can
/// make its own below it; one that is there stays as it is. `own`: where the agent has its files.
///
/// # Errors
/// For people: why it cannot be served.
pub(crate) fn make_ready(directory: &Path, own: &Path) -> Result<(), String> {
    if !geteuid().is_root() {
        return Err("the agent must run as root to serve files".into());
    }
    check_place(directory, own)?;
    check_way(directory)?;
    make(directory).map_err(io_message("make", directory))?;
    let mark = directory.join(MARK);
    // Whatever has the name: a link is not followed.
    match OpenOptions::new().write(true).create_new(true).mode(0o444).open(&mark) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            Err(io_message("write to", directory)(error))
        }
        _ => Ok(()),
    }
}

/// Whether a directory is the one that was made ready.
pub(crate) fn check(directory: &Path, own: &Path) -> Result<(), String> {
    check_place(directory, own)?;
    check_way(directory)?;
    let shown = directory.display();
    match fs::symlink_metadata(directory.join(MARK)) {
        Ok(_) => Ok(()),
        Err(_) if !directory.exists() => {
            Err(format!("{shown} does not exist and is not re-created: is its disk mounted?"))
        }
        Err(_) => Err(format!(
            "{shown} is not the directory that was served: is its disk mounted? If it is the right \
             one: touch {shown}/{MARK}"
        )),
    }
}

/// The same on a thread of its own: a disk that hangs holds up nobody. Returns the room there.
pub(super) async fn check_soon(directory: &Path, own: &Path) -> Result<Room, String> {
    let look = async {
        while !open(|all| all.insert(directory.to_path_buf())) {
            sleep(LOOK).await;
        }
        let (tell, told) = oneshot::channel();
        let (at, own) = (directory.to_path_buf(), own.to_path_buf());
        let look = move || {
            let found = check(&at, &own).and_then(|()| room(&at));
            open(|all| all.remove(&at));
            // Whoever asked may have given up.
            let _ = tell.send(found);
        };
        if let Err(error) = Builder::new().name("yard-served".into()).spawn(look) {
            open(|all| all.remove(directory));
            return Err(error.to_string());
        }
        told.await.unwrap_or_else(|_| Err("the directory check was interrupted".into()))
    };
    let late = |_| Err(format!("{} does not respond", directory.display()));
    timeout(ANSWER_MAX, look).await.unwrap_or_else(late)
}

/// Directories that are being looked at: there is no second look at one that hangs.
fn open<T>(with: impl FnOnce(&mut BTreeSet<PathBuf>) -> T) -> T {
    static OPEN: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    // Nothing panics while it is held.
    with(&mut OPEN.lock().unwrap_or_else(PoisonError::into_inner))
}

fn room(directory: &Path) -> Result<Room, String> {
    let found = statvfs(directory).map_err(|errno| io_message("read", directory)(errno.into()))?;
    let size = |blocks: u64| blocks.saturating_mul(found.fragment_size());
    Ok(Room { bytes: size(found.blocks()), free: size(found.blocks_available()) })
}

fn check_place(directory: &Path, own: &Path) -> Result<(), String> {
    let covers = |one: &Path| one.starts_with(directory) || directory.starts_with(one);
    let is_system = directory.parent().is_none()
        || SHARED.iter().any(|one| directory == Path::new(one))
        || SYSTEM.iter().any(|one| directory.starts_with(one));
    match is_system || covers(own) {
        true => Err(format!(
            "{} belongs to the system: serve a dedicated directory, such as /srv/data",
            directory.display()
        )),
        false => Ok(()),
    }
}

/// Checks that nobody but root can put something else in the place of a directory, as far as it is
/// there.
fn check_way(directory: &Path) -> Result<(), String> {
    let mut parts: Vec<&Path> = directory.ancestors().collect();
    parts.reverse();
    let mut is_shared = false;
    for part in parts {
        let shown = part.display();
        let found = match fs::symlink_metadata(part) {
            Ok(found) => found,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(io_message("read", part)(error)),
        };
        if found.is_symlink() {
            return Err(format!("{shown} is a symlink: specify its target directory"));
        }
        if !found.is_dir() {
            return Err(format!("{shown} is not a directory"));
        }
        let is_last = part == directory;
        let is_open = found.mode() & 0o022 != 0;
        let is_foreign = found.uid() != 0 && (is_shared || !is_last);
        if is_foreign || !is_last && is_open && found.mode() & 0o1000 == 0 {
            return Err(format!(
                "{shown} is not controlled by root alone, so other users could replace the \
                 served directory: use a path whose parents only root can write"
            ));
        }
        is_shared = is_open;
    }
    Ok(())
}

fn make(directory: &Path) -> io::Result<()> {
    if directory.exists() {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o755).create(directory)?;
    fs::set_permissions(directory, Permissions::from_mode(0o1777))
}

fn io_message(what: &'static str, path: &Path) -> impl Fn(io::Error) -> String {
    let path = path.to_path_buf();
    move |error| format!("cannot {what} {}: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{chown, symlink};

    const OWN: &str = "/var/lib/yard/agent";

    #[test]
    fn a_directory_is_made_for_all_accounts_and_never_a_second_time() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("srv/data");
        let own = Path::new(OWN);
        make_ready(&data, own).unwrap();
        assert_eq!(fs::metadata(&data).unwrap().mode() & 0o7777, 0o1777);
        assert_eq!(fs::metadata(data.parent().unwrap()).unwrap().mode() & 0o7777, 0o755);
        assert_eq!(check(&data, own), Ok(()));
        fs::remove_file(data.join(MARK)).unwrap();
        assert!(check(&data, own).unwrap_err().contains("is its disk mounted"));
        fs::remove_dir(&data).unwrap();
        assert!(check(&data, own).unwrap_err().contains("does not exist"));
        assert!(!data.exists());
        // One that is there stays as it is.
        DirBuilder::new().mode(0o750).create(&data).unwrap();
        make_ready(&data, own).unwrap();
        assert_eq!(fs::metadata(&data).unwrap().mode() & 0o7777, 0o750);
        make_ready(&data, own).unwrap();
    }

    #[test]
    fn nobody_serves_the_system_or_what_others_can_exchange_as_root() {
        assert!(geteuid().is_root(), "this test needs root: run it with sudo");
        let own = Path::new(OWN);
        for system in ["/", "/etc", "/etc/x", "/var/lib", "/tmp", "/var/lib/yard/x", "/usr/local/a"]
        {
            let error = make_ready(Path::new(system), own).unwrap_err();
            assert!(error.contains("belongs to the system"), "{error}");
        }
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let agents = make_ready(&at("agent/x"), &at("agent")).unwrap_err();
        assert!(agents.contains("belongs to the system"), "{agents}");
        assert!(make_ready(folder.path(), &at("agent")).is_err());
        symlink("/etc", at("link")).unwrap();
        let linked = make_ready(&at("link/x"), own).unwrap_err();
        assert!(linked.contains("link is a symlink"), "{linked}");
        fs::write(at("file"), "").unwrap();
        assert!(make_ready(&at("file"), own).unwrap_err().contains("not a directory"));
        fs::create_dir_all(at("ann/data")).unwrap();
        chown(at("ann"), Some(65_534), None).unwrap();
        let foreign = make_ready(&at("ann/data"), own).unwrap_err();
        assert!(foreign.contains("ann is not controlled by root alone"), "{foreign}");
        // What is ann's own she may exchange for herself, where root alone has the way there.
        assert_eq!(make_ready(&at("ann"), own), Ok(()));
        fs::set_permissions(folder.path(), Permissions::from_mode(0o1777)).unwrap();
        assert!(make_ready(&at("ann"), own).unwrap_err().contains("not controlled by root alone"));
        fs::set_permissions(folder.path(), Permissions::from_mode(0o777)).unwrap();
        assert!(make_ready(&at("new"), own).unwrap_err().contains("not controlled by root alone"));
    }
}
