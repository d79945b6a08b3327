//! The write-back caches of mount clients. Each volume has a cache directory on the agent's disk,
//! and a symlink to it in the volume's own directory.
//!
//! **Invariant:** a cache contains nothing from an earlier mount. Otherwise a client would upload
//! files left over from a crash, and overwrite newer data.

use super::Failure;
use crate::mounts::MountRequest;
use crate::mounts::volume::Volume;
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use yard_agent_base::paths::Paths;

/// The name by which log filters select this module.
const LOG_TARGET: &str = "yard_agent::mounts::kind::cache";

/// The name of the symlink in the volume's directory.
const CACHE_LINK: &str = "cache";
/// Where `rclone` records for each file whether it is uploaded.
const UPLOAD_STATES_DIR: &str = "vfsMeta";
/// How often to check for finished uploads, or for the client's exit.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a client may take to exit once its volume is unmounted.
const CLIENT_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates an empty cache directory, and returns its path. The caller holds the volume's lock.
pub(super) fn create(request: &MountRequest, volume: Volume<'_>) -> Result<String, Failure> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    // Requests from older agents have no cache path.
    let base = if request.cache.is_empty() {
        volume.file("kept").to_string_lossy().into_owned()
    } else {
        request.cache.clone()
    };
    let cache_dir = format!("{base}.{}", now.as_nanos());
    let failed = |error: io::Error| format!("cannot create {cache_dir}: {error}");
    if cache_dir.contains(',') {
        return Err(format!("the volume cache path must not contain a comma: {cache_dir}").into());
    }
    remove(volume).map_err(failed)?;
    // Create the link first, so that `sweep` never sees the directory without an owner.
    symlink(&cache_dir, volume.file(CACHE_LINK)).map_err(failed)?;
    DirBuilder::new().recursive(true).mode(0o700).create(&cache_dir).map_err(failed)?;
    Ok(cache_dir)
}

/// The path of the cache of a mounted volume.
pub(super) fn path(volume: Volume<'_>) -> Result<String, Failure> {
    let cache_dir = fs::read_link(volume.file(CACHE_LINK));
    let cache_dir =
        cache_dir.map_err(|error| format!("cannot find the volume's cache: {error}"))?;
    Ok(cache_dir.to_string_lossy().into_owned())
}

/// Deletes the cache, including files that were not uploaded.
pub(in crate::mounts) fn remove(volume: Volume<'_>) -> io::Result<()> {
    let link = volume.file(CACHE_LINK);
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
pub(in crate::mounts) fn sweep(paths: &Paths) {
    for entry in fs::read_dir(paths.volume_caches()).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let key = name.split('.').next().unwrap_or_default();
        let linked_dir = fs::read_link(paths.volumes().join(key).join(CACHE_LINK));
        if linked_dir.is_ok_and(|cache_dir| cache_dir == entry.path()) {
            continue;
        }
        if let Err(error) = fs::remove_dir_all(entry.path()) {
            tracing::warn!(
                target: LOG_TARGET,
                path = %entry.path().display(),
                %error,
                "cannot remove a volume cache"
            );
        }
    }
}

/// Where rclone records which files of the volume in this directory are uploaded. With other
/// clients the path does not exist.
pub(in crate::mounts) fn upload_states(volume: &Path) -> PathBuf {
    volume.join(CACHE_LINK).join(UPLOAD_STATES_DIR)
}

/// Waits until all of a job's files are uploaded. The job has exited, so no more files are closed.
pub(in crate::mounts) fn flush(volume: Volume<'_>) {
    let Ok(cache_dir) = fs::read_link(volume.file(CACHE_LINK)) else { return };
    let mut dirty = Vec::new();
    collect_dirty(&cache_dir.join(UPLOAD_STATES_DIR), &mut dirty);
    while !dirty.is_empty() {
        std::thread::sleep(POLL_INTERVAL);
        dirty.retain(|path| is_dirty(path));
    }
}

fn collect_dirty(directory: &Path, dirty: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => collect_dirty(&entry.path(), dirty),
            // A transfer in progress flushes its own file later.
            Ok(_) if is_partial_upload(&entry.file_name().to_string_lossy()) => {}
            Ok(_) => dirty.extend(Some(entry.path()).filter(|path| is_dirty(path))),
            // The file was deleted meanwhile.
            Err(_) => {}
        }
    }
}

/// Whether a name is that of an incomplete file of `yard files put`.
fn is_partial_upload(name: &str) -> bool {
    name.starts_with(".yard-") && name.ends_with(".part")
}

/// Whether a state file says that its file is not uploaded yet.
fn is_dirty(state: &Path) -> bool {
    let text = fs::read_to_string(state).unwrap_or_default();
    text.split_whitespace().collect::<String>().contains("\"Dirty\":true")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_files_that_are_not_uploaded() {
        let states = tempfile::tempdir().unwrap();
        let dirty = || {
            let mut dirty = Vec::new();
            collect_dirty(states.path(), &mut dirty);
            dirty
        };
        fs::create_dir(states.path().join("a")).unwrap();
        let file = states.path().join("a/b");
        fs::write(&file, "{\n\t\"Size\": 5,\n\t\"Dirty\": true\n}\n").unwrap();
        fs::copy(&file, states.path().join("a/.yard-07.part")).unwrap();
        assert_eq!(dirty(), std::slice::from_ref(&file));
        fs::write(&file, "{\n\t\"Size\": 5,\n\t\"Dirty\": false\n}\n").unwrap();
        assert_eq!(dirty(), [""; 0].map(PathBuf::from));
    }
}
