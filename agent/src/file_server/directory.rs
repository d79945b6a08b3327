//! Checks which directories a node may serve, and that a served directory has not been replaced.
//!
//! Preparing a directory creates a marker file in it. If the marker is missing later, the disk is
//! not mounted, or the node is a different machine with the same name. The directory is then not
//! served, because data that jobs wrote to it would be lost.

use super::DiskSpace;
use nix::sys::statvfs::statvfs;
use nix::unistd::geteuid;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::thread::Builder;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// The marker file, which identifies a directory as the one that was prepared.
const MARKER_FILE: &str = ".yard-volume";
/// How long a disk may take to respond.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to check whether an earlier check of the same directory has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Directories that must not be served, including their subdirectories.
const FORBIDDEN_TREES: [&str; 14] = [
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
/// Directories that must not be served, although their subdirectories may be.
const FORBIDDEN_EXACT_DIRS: [&str; 7] =
    ["/tmp", "/var", "/var/cache", "/var/lib", "/var/log", "/var/spool", "/var/tmp"];

/// Prepares a directory for serving. A missing directory is created with mode 1777, so that every
/// user can create subdirectories; an existing one keeps its mode. `data_dir` is the agent's data
/// directory.
///
/// # Errors
/// A message that explains why the directory cannot be served.
pub(crate) fn prepare_for_serving(directory: &Path, data_dir: &Path) -> Result<(), String> {
    if !geteuid().is_root() {
        return Err("the agent must run as root to serve files".into());
    }
    check_not_system_or_data_directory(directory, data_dir)?;
    check_only_root_can_replace(directory)?;
    create_if_missing(directory).map_err(io_error_formatter("make", directory))?;
    let marker_path = directory.join(MARKER_FILE);
    // `create_new` follows no symlink. An existing entry of any type counts as the marker.
    match OpenOptions::new().write(true).create_new(true).mode(0o444).open(&marker_path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            Err(io_error_formatter("write to", directory)(error))
        }
        _ => Ok(()),
    }
}

/// Checks that a directory is still the one that [`prepare_for_serving`] prepared.
pub(crate) fn check_prepared(directory: &Path, data_dir: &Path) -> Result<(), String> {
    check_not_system_or_data_directory(directory, data_dir)?;
    check_only_root_can_replace(directory)?;
    let display_path = directory.display();
    match fs::symlink_metadata(directory.join(MARKER_FILE)) {
        Ok(_) => Ok(()),
        Err(_) if !directory.exists() => Err(format!(
            "{display_path} does not exist and is not re-created: is its disk mounted?"
        )),
        Err(_) => Err(format!(
            "{display_path} is not the directory that was served: is its disk mounted? If it is \
             the right one: touch {display_path}/{MARKER_FILE}"
        )),
    }
}

/// Runs [`check_prepared`] on a separate thread, so that a hung disk blocks no caller. Returns the
/// disk space.
pub(super) async fn check_with_timeout(
    directory: &Path,
    data_dir: &Path,
) -> Result<DiskSpace, String> {
    let check_future = async {
        // Wait until no other check of this directory is pending, and register this one.
        while !with_pending_checks(|pending_checks| pending_checks.insert(directory.to_path_buf()))
        {
            sleep(POLL_INTERVAL).await;
        }
        let (result_tx, result_rx) = oneshot::channel();
        let owned_directory = directory.to_path_buf();
        let data_dir = data_dir.to_path_buf();
        let run_check = move || {
            let result = check_prepared(&owned_directory, &data_dir)
                .and_then(|()| read_disk_space(&owned_directory));
            with_pending_checks(|pending_checks| pending_checks.remove(&owned_directory));
            // The caller may have timed out.
            let _ = result_tx.send(result);
        };
        if let Err(error) = Builder::new().name("yard-served".into()).spawn(run_check) {
            with_pending_checks(|pending_checks| pending_checks.remove(directory));
            return Err(error.to_string());
        }
        result_rx.await.unwrap_or_else(|_| Err("the directory check was interrupted".into()))
    };
    let timeout_error = |_| Err(format!("{} does not respond", directory.display()));
    timeout(CHECK_TIMEOUT, check_future).await.unwrap_or_else(timeout_error)
}

/// Accesses the set of directories that are being checked. A hung check blocks further checks of
/// its directory, so that threads do not pile up.
fn with_pending_checks<T>(action: impl FnOnce(&mut BTreeSet<PathBuf>) -> T) -> T {
    static PENDING: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    action(&mut PENDING.lock())
}

fn read_disk_space(directory: &Path) -> Result<DiskSpace, String> {
    let stats =
        statvfs(directory).map_err(|errno| io_error_formatter("read", directory)(errno.into()))?;
    let to_bytes = |blocks: u64| blocks.saturating_mul(stats.fragment_size());
    Ok(DiskSpace {
        total_bytes: to_bytes(stats.blocks()),
        free_bytes: to_bytes(stats.blocks_available()),
    })
}

fn check_not_system_or_data_directory(directory: &Path, data_dir: &Path) -> Result<(), String> {
    let overlaps = |path: &Path| path.starts_with(directory) || directory.starts_with(path);
    let is_system = directory.parent().is_none()
        || FORBIDDEN_EXACT_DIRS.iter().any(|path| directory == Path::new(path))
        || FORBIDDEN_TREES.iter().any(|path| directory.starts_with(path));
    if is_system || overlaps(data_dir) {
        return Err(format!(
            "{} belongs to the system: serve a dedicated directory, such as /srv/data",
            directory.display()
        ));
    }
    Ok(())
}

/// Checks that only root can replace `directory` or any of its ancestors. Directories that do not
/// exist yet are skipped.
fn check_only_root_can_replace(directory: &Path) -> Result<(), String> {
    let mut ancestors: Vec<&Path> = directory.ancestors().collect();
    ancestors.reverse();
    let mut is_parent_writable_by_others = false;
    for ancestor in ancestors {
        let display_path = ancestor.display();
        let metadata = match fs::symlink_metadata(ancestor) {
            Ok(metadata) => metadata,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(io_error_formatter("read", ancestor)(error)),
        };
        if metadata.is_symlink() {
            return Err(format!("{display_path} is a symlink: specify its target directory"));
        }
        if !metadata.is_dir() {
            return Err(format!("{display_path} is not a directory"));
        }
        let is_served_directory = ancestor == directory;
        let is_writable_by_others = metadata.mode() & 0o022 != 0;
        // A user may own the served directory itself, unless its parent is writable by others: the
        // user could then rename the directory.
        let has_untrusted_owner =
            metadata.uid() != 0 && (is_parent_writable_by_others || !is_served_directory);
        let is_sticky = metadata.mode() & 0o1000 != 0;
        let has_replaceable_entries = !is_served_directory && is_writable_by_others && !is_sticky;
        if has_untrusted_owner || has_replaceable_entries {
            return Err(format!(
                "{display_path} is not controlled by root alone, so other users could replace the \
                 served directory: use a path whose parents only root can write"
            ));
        }
        is_parent_writable_by_others = is_writable_by_others;
    }
    Ok(())
}

fn create_if_missing(directory: &Path) -> io::Result<()> {
    if directory.exists() {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o755).create(directory)?;
    fs::set_permissions(directory, Permissions::from_mode(0o1777))
}

/// Returns a function that formats an I/O error as `cannot ACTION PATH: ERROR`.
fn io_error_formatter(action: &'static str, path: &Path) -> impl Fn(io::Error) -> String {
    let path = path.to_path_buf();
    move |error| format!("cannot {action} {}: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{chown, symlink};

    const DATA_DIR: &str = "/var/lib/yard/agent";

    /// Like all tests whose names end in `_as_root`, this one must be run by root.
    #[yard_test::needs("root")]
    #[test]
    fn only_preparation_creates_the_world_writable_directory_as_root() {
        let temp_dir = tempfile::tempdir().unwrap();
        let served_dir = temp_dir.path().join("srv/data");
        let data_dir = Path::new(DATA_DIR);
        prepare_for_serving(&served_dir, data_dir).unwrap();
        assert_eq!(fs::metadata(&served_dir).unwrap().mode() & 0o7777, 0o1777);
        assert_eq!(fs::metadata(served_dir.parent().unwrap()).unwrap().mode() & 0o7777, 0o755);
        assert_eq!(check_prepared(&served_dir, data_dir), Ok(()));
        fs::remove_file(served_dir.join(MARKER_FILE)).unwrap();
        assert!(check_prepared(&served_dir, data_dir).unwrap_err().contains("is its disk mounted"));
        fs::remove_dir(&served_dir).unwrap();
        assert!(check_prepared(&served_dir, data_dir).unwrap_err().contains("does not exist"));
        assert!(!served_dir.exists());
        // An existing directory keeps its mode.
        DirBuilder::new().mode(0o750).create(&served_dir).unwrap();
        prepare_for_serving(&served_dir, data_dir).unwrap();
        assert_eq!(fs::metadata(&served_dir).unwrap().mode() & 0o7777, 0o750);
        prepare_for_serving(&served_dir, data_dir).unwrap();
    }

    #[yard_test::needs("root")]
    #[test]
    fn system_and_replaceable_directories_are_refused_as_root() {
        assert!(geteuid().is_root(), "this test needs root: run it with sudo");
        let data_dir = Path::new(DATA_DIR);
        for system_dir in
            ["/", "/etc", "/etc/x", "/var/lib", "/tmp", "/var/lib/yard/x", "/usr/local/a"]
        {
            let error = prepare_for_serving(Path::new(system_dir), data_dir).unwrap_err();
            assert!(error.contains("belongs to the system"), "{error}");
        }
        let temp_dir = tempfile::tempdir().unwrap();
        let path_of = |name: &str| temp_dir.path().join(name);
        let error = prepare_for_serving(&path_of("agent/x"), &path_of("agent")).unwrap_err();
        assert!(error.contains("belongs to the system"), "{error}");
        assert!(prepare_for_serving(temp_dir.path(), &path_of("agent")).is_err());
        symlink("/etc", path_of("link")).unwrap();
        let error = prepare_for_serving(&path_of("link/x"), data_dir).unwrap_err();
        assert!(error.contains("link is a symlink"), "{error}");
        fs::write(path_of("file"), "").unwrap();
        assert!(
            prepare_for_serving(&path_of("file"), data_dir)
                .unwrap_err()
                .contains("not a directory")
        );
        fs::create_dir_all(path_of("ann/data")).unwrap();
        let nobody_uid = 65_534;
        chown(path_of("ann"), Some(nobody_uid), None).unwrap();
        let error = prepare_for_serving(&path_of("ann/data"), data_dir).unwrap_err();
        assert!(error.contains("ann is not controlled by root alone"), "{error}");
        // A user may own the directory itself, provided that only root can write to its parents.
        assert_eq!(prepare_for_serving(&path_of("ann"), data_dir), Ok(()));
        fs::set_permissions(temp_dir.path(), Permissions::from_mode(0o1777)).unwrap();
        assert!(
            prepare_for_serving(&path_of("ann"), data_dir)
                .unwrap_err()
                .contains("not controlled by root alone")
        );
        fs::set_permissions(temp_dir.path(), Permissions::from_mode(0o777)).unwrap();
        assert!(
            prepare_for_serving(&path_of("new"), data_dir)
                .unwrap_err()
                .contains("not controlled by root alone")
        );
    }
}
