//! The write-back caches of mount clients, the programs such as rclone that mount a volume. Each
//! volume has a cache directory on the agent's disk, and a symlink to it in the volume's own
//! directory.
//!
//! **Invariant:** a cache contains nothing from an earlier mount. Otherwise a client would upload
//! files left over from a crash, and overwrite newer data.

use super::MountFailure;
use crate::mounts::MountRequest;
use crate::mounts::volume::VolumeDirectory;
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use yard_agent_base::own_files::VOLUME_CACHES;
use yard_agent_base::paths::Paths;
use yard_runtime::ownership::own_entries;

/// The name by which log filters select this module.
const LOG_TARGET: &str = "yard_agent::mounts::kind::cache";

/// The name of the symlink in the volume's directory.
const CACHE_LINK: &str = "cache";
/// The directory in the cache where rclone keeps a state file for each cached file. The state file
/// records whether that file is *dirty*: not uploaded yet.
const UPLOAD_STATES_DIR: &str = "vfsMeta";
/// How often to check for finished uploads, or for the client's exit.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a client may take to exit once its volume is unmounted.
const CLIENT_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates an empty cache directory, and returns its path. The caller holds the volume's lock.
pub(super) fn create(
    request: &MountRequest,
    volume: VolumeDirectory<'_>,
) -> Result<String, MountFailure> {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let cache_dir = format!("{}.{}", request.cache_prefix, since_epoch.as_nanos());
    let to_message = |error: io::Error| format!("cannot create {cache_dir}: {error}");
    if cache_dir.contains(',') {
        return Err(format!("the volume cache path must not contain a comma: {cache_dir}").into());
    }
    remove(volume).map_err(to_message)?;
    // Create the link first, so that `remove_unlinked_caches` never deletes the new directory.
    symlink(&cache_dir, volume.file_path(CACHE_LINK)).map_err(to_message)?;
    DirBuilder::new().recursive(true).mode(0o700).create(&cache_dir).map_err(to_message)?;
    Ok(cache_dir)
}

/// The path of the cache of a mounted volume.
pub(super) fn path(volume: VolumeDirectory<'_>) -> Result<String, MountFailure> {
    let cache_dir = fs::read_link(volume.file_path(CACHE_LINK))
        .map_err(|error| format!("cannot find the volume's cache: {error}"))?;
    Ok(cache_dir.to_string_lossy().into_owned())
}

/// Deletes the cache, including files that were not uploaded.
pub(in crate::mounts) fn remove(volume: VolumeDirectory<'_>) -> io::Result<()> {
    let link = volume.file_path(CACHE_LINK);
    let Ok(cache_dir) = fs::read_link(&link) else { return Ok(()) };
    let deadline = Instant::now() + CLIENT_EXIT_TIMEOUT;
    loop {
        match fs::remove_dir_all(&cache_dir) {
            // The client has not exited yet, and is still writing to the cache.
            Err(error)
                if error.kind() == ErrorKind::DirectoryNotEmpty && Instant::now() < deadline =>
            {
                std::thread::sleep(POLL_INTERVAL);
            }
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => return fs::remove_file(&link),
        }
    }
}

/// Deletes the caches that no volume links to, such as those from before a reboot.
pub(in crate::mounts) fn remove_unlinked_caches(paths: &Paths) {
    for path in own_entries(&paths.volume_caches(), VOLUME_CACHES) {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // A cache directory is named `<mount key>.<timestamp>`. The mount key is the name of its
        // volume's directory.
        let mount_key = name.split('.').next().unwrap_or_default();
        let linked_dir = fs::read_link(paths.volume_mounts().join(mount_key).join(CACHE_LINK));
        if linked_dir.is_ok_and(|cache_dir| cache_dir == path) {
            continue;
        }
        if let Err(error) = fs::remove_dir_all(&path) {
            tracing::warn!(
                target: LOG_TARGET,
                path = %path.display(),
                %error,
                "cannot remove a volume cache"
            );
        }
    }
}

/// The directory of rclone's state files for the volume in `volume_dir`. With other clients it does
/// not exist.
pub(in crate::mounts) fn upload_states_dir(volume_dir: &Path) -> PathBuf {
    volume_dir.join(CACHE_LINK).join(UPLOAD_STATES_DIR)
}

/// Flushes the cache: waits until rclone has uploaded all files that are dirty now. That suffices,
/// since the job or transfer that requests the flush has finished writing. The wait has no timeout
/// of its own: it runs in `yard mount-volume`, which is killed after `FLUSH_TIMEOUT`.
pub(in crate::mounts) fn wait_for_uploads(volume: VolumeDirectory<'_>) {
    let Ok(cache_dir) = fs::read_link(volume.file_path(CACHE_LINK)) else { return };
    let mut dirty_state_paths = loop {
        match list_dirty_state_files(&cache_dir.join(UPLOAD_STATES_DIR)) {
            Ok(paths) => break paths,
            // Without the list, pending uploads are unknown, so the flush must not succeed yet.
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    };
    while !dirty_state_paths.is_empty() {
        std::thread::sleep(POLL_INTERVAL);
        dirty_state_paths.retain(|path| is_dirty(path));
    }
}

/// All state files below `states_dir`. A directory that does not exist counts as empty.
pub(in crate::mounts) fn list_state_files(states_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut directories = vec![states_dir.to_path_buf()];
    let mut state_paths = Vec::new();
    while let Some(directory) = directories.pop() {
        let entries = match fs::read_dir(directory) {
            Ok(entries) => entries,
            // A directory disappears only together with its cached files, so none of them is dirty.
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                continue;
            }
            Err(error) => return Err(error),
        };
        for entry in entries {
            let entry = entry?;
            if entry.file_type().is_ok_and(|file_type| file_type.is_dir()) {
                directories.push(entry.path());
            } else {
                state_paths.push(entry.path());
            }
        }
    }
    Ok(state_paths)
}

/// The state files of all dirty files, except those of a `yard files put` that is in progress: that
/// transfer flushes its file later.
fn list_dirty_state_files(states_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut state_paths = list_state_files(states_dir)?;
    state_paths.retain(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        !is_unfinished_put_file(&name) && is_dirty(path)
    });
    Ok(state_paths)
}

/// Whether a file name is that of an incomplete file of `yard files put`.
fn is_unfinished_put_file(name: &str) -> bool {
    name.starts_with(".yard-") && name.ends_with(".part")
}

/// Whether rclone's state file marks its cached file as not uploaded yet.
fn is_dirty(state_path: &Path) -> bool {
    let text = match fs::read_to_string(state_path).map_err(|error| error.kind()) {
        Ok(text) => text,
        // A state file disappears only together with its cached file, so no upload is pending.
        Err(ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::IsADirectory) => {
            return false;
        }
        // Any other error leaves the state unknown, so the upload may be pending.
        Err(_) => return true,
    };
    // rclone rewrites a state file in place. One that is incomplete at this moment counts as dirty.
    !text.split_whitespace().collect::<String>().contains("\"Dirty\":false")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_state_file_is_dirty_until_it_is_gone() {
        let states_dir = tempfile::tempdir().unwrap();
        let state_path = states_dir.path().join("a");
        // Invalid UTF-8 makes the read fail even for root.
        fs::write(&state_path, b"{\"Dirty\": true, \xff").unwrap();
        assert!(is_dirty(&state_path));
        assert!(!is_dirty(&state_path.join("b")), "a file has replaced its directory");
        fs::remove_file(&state_path).unwrap();
        assert!(!is_dirty(&state_path));
        fs::create_dir(&state_path).unwrap();
        assert!(!is_dirty(&state_path), "a directory has replaced the file");
    }

    #[test]
    fn an_unreadable_state_directory_is_an_error_and_a_missing_one_is_empty() {
        let cache_dir = tempfile::tempdir().unwrap();
        let states_dir = cache_dir.path().join(UPLOAD_STATES_DIR);
        assert_eq!(list_dirty_state_files(&states_dir).unwrap(), Vec::<PathBuf>::new());
        // A symlink loop makes the listing fail even for root.
        symlink(UPLOAD_STATES_DIR, &states_dir).unwrap();
        assert!(list_dirty_state_files(&states_dir).is_err());
    }

    #[test]
    fn dirty_and_incomplete_state_files_are_listed_except_those_of_an_unfinished_put() {
        let states_dir = tempfile::tempdir().unwrap();
        let find_dirty_states = || list_dirty_state_files(states_dir.path()).unwrap();
        fs::create_dir(states_dir.path().join("a")).unwrap();
        let state_path = states_dir.path().join("a/b");
        fs::write(&state_path, "{\n\t\"Size\": 5,\n\t\"Dirty\": true\n}\n").unwrap();
        fs::copy(&state_path, states_dir.path().join("a/.yard-07.part")).unwrap();
        assert_eq!(find_dirty_states(), std::slice::from_ref(&state_path));
        for incomplete_state in ["", "{\n\t\"Size\": 5,\n"] {
            fs::write(&state_path, incomplete_state).unwrap();
            assert_eq!(find_dirty_states(), std::slice::from_ref(&state_path));
        }
        fs::write(&state_path, "{\n\t\"Size\": 5,\n\t\"Dirty\": false\n}\n").unwrap();
        assert_eq!(find_dirty_states(), Vec::<PathBuf>::new());
    }
}
