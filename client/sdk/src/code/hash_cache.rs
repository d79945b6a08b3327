//! Caches the hashes of files, so that a second submission needs only the metadata of each
//! unchanged file, and does not read it.
//!
//! A file that was modified just before it was read is not cached: it could be modified again
//! within the same clock tick, and keep its timestamps (git's "racy" index problem).

use minicbor::{Decode, Encode};
use std::collections::BTreeMap;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use yard_runtime::archive::ContentId;

/// How long a file must have been unchanged for its hash to be cached.
const FILE_AGE_MIN_S: i64 = 2;

/// The metadata that reveals a change to a file: its size, inode, ctime and mtime.
type Fingerprint = [i64; 6];

fn fingerprint(metadata: &Metadata) -> Fingerprint {
    let len = i64::try_from(metadata.len()).unwrap_or(i64::MAX);
    let inode = metadata.ino().cast_signed();
    [len, inode, metadata.ctime(), metadata.ctime_nsec(), metadata.mtime(), metadata.mtime_nsec()]
}

/// The contents of a cache file.
#[derive(Debug, Default, Encode, Decode)]
struct StoredCache {
    #[n(0)]
    entries: Vec<CacheEntry>,
}

#[derive(Clone, Debug, Encode, Decode)]
struct CacheEntry {
    #[cbor(n(0), with = "minicbor::bytes")]
    path: Vec<u8>,
    #[n(1)]
    fingerprint: Fingerprint,
    #[n(2)]
    content_id: ContentId,
}

/// The cached hashes of the files below one directory.
#[derive(Debug)]
pub(super) struct HashCache {
    /// The cache file; `None` if the cache is not saved.
    cache_path: Option<PathBuf>,
    /// The entries that were loaded from the cache file, by path.
    loaded_entries: BTreeMap<Vec<u8>, CacheEntry>,
    /// The entries of this scan, which replace the loaded ones when the cache is saved.
    new_entries: Vec<CacheEntry>,
    /// Files that changed at or after this Unix time are too recent to be cached.
    cutoff_wall_s: i64,
}

impl HashCache {
    /// Loads the cache file. If it is missing or invalid, the cache is empty.
    pub(super) fn load(cache_path: Option<PathBuf>) -> HashCache {
        let bytes = cache_path
            .as_deref()
            .and_then(|cache_path| std::fs::read(cache_path).ok())
            .unwrap_or_default();
        let stored: StoredCache = minicbor::decode(&bytes).unwrap_or_default();
        let loaded_entries =
            stored.entries.into_iter().map(|entry| (entry.path.clone(), entry)).collect();
        let now_wall_s = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since_epoch| since_epoch.as_secs());
        let cutoff_wall_s = i64::try_from(now_wall_s).unwrap_or(i64::MAX) - FILE_AGE_MIN_S;
        HashCache { cache_path, loaded_entries, new_entries: Vec::new(), cutoff_wall_s }
    }

    /// The content id (hash and length) of a file: from the cache if its fingerprint is unchanged,
    /// and otherwise from `hash_file`. Also records the result for the next scan, unless the file
    /// changed too recently.
    pub(super) fn get_or_hash(
        &mut self,
        path: &[u8],
        metadata: &Metadata,
        hash_file: impl FnOnce() -> std::io::Result<ContentId>,
    ) -> std::io::Result<ContentId> {
        let fingerprint = fingerprint(metadata);
        let cached = self.loaded_entries.get(path).filter(|entry| entry.fingerprint == fingerprint);
        let content_id = match cached {
            Some(entry) => entry.content_id,
            None => hash_file()?,
        };
        if metadata.ctime().max(metadata.mtime()) < self.cutoff_wall_s {
            self.new_entries.push(CacheEntry { path: path.to_vec(), fingerprint, content_id });
        }
        Ok(content_id)
    }

    /// Writes the cache file. Errors are ignored, since the cache only saves time.
    pub(super) fn save(self) {
        let Some(cache_path) = self.cache_path else { return };
        let bytes = minicbor::to_vec(StoredCache { entries: self.new_entries }).unwrap_or_default();
        replace_file(&cache_path, &bytes);
    }
}

/// Replaces a file atomically, and creates its directory if necessary. Errors are ignored, and
/// leave the file unchanged.
pub(super) fn replace_file(path: &Path, bytes: &[u8]) {
    let temporary_path = path.with_extension(format!("{}", std::process::id()));
    let create_result = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    let write_result = create_result.and_then(|()| std::fs::write(&temporary_path, bytes));
    if write_result.and_then(|()| std::fs::rename(&temporary_path, path)).is_err() {
        let _ = std::fs::remove_file(&temporary_path);
    }
}

/// The directory of all of the user's `yard` caches, by default `~/.cache/yard`.
pub(super) fn cache_dir() -> Option<PathBuf> {
    let path_from_env =
        |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let cache_home =
        path_from_env("XDG_CACHE_HOME").or_else(|| Some(path_from_env("HOME")?.join(".cache")))?;
    Some(cache_home.join("yard"))
}

/// The path of the cache file for the directory `root`.
pub(super) fn cache_path_for(root: &Path) -> Option<PathBuf> {
    let mut hasher = yard_runtime::digest::Sha256::default();
    hasher.update(root.as_os_str().as_encoded_bytes());
    Some(cache_dir()?.join("code").join(yard_runtime::digest::hex(&hasher.finish())))
}
