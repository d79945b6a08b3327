//! Hashes of files that have not changed since they were read last: so a second submission costs a
//! look at each file, and no reading.
//!
//! A file that was changed just before it was read is not kept: it may be changed again within the
//! same tick of the clock, and look as before (git's "racy" index).

use minicbor::{Decode, Encode};
use std::collections::BTreeMap;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use yard_runtime::archive::Content;

/// How long a file must have been at rest.
const REST_S: i64 = 2;

/// By what a change shows: size, inode, and both times.
type Fingerprint = [i64; 6];

fn fingerprint(metadata: &Metadata) -> Fingerprint {
    let len = i64::try_from(metadata.len()).unwrap_or(i64::MAX);
    let inode = metadata.ino().cast_signed();
    [len, inode, metadata.ctime(), metadata.ctime_nsec(), metadata.mtime(), metadata.mtime_nsec()]
}

#[derive(Debug, Default, Encode, Decode)]
struct Stored {
    #[n(0)]
    files: Vec<File>,
}

#[derive(Clone, Debug, Encode, Decode)]
struct File {
    #[cbor(n(0), with = "minicbor::bytes")]
    path: Vec<u8>,
    #[n(1)]
    fingerprint: Fingerprint,
    #[n(2)]
    content: Content,
}

/// What is known of the files of one directory.
#[derive(Debug)]
pub(super) struct HashCache {
    /// Where it is kept; none: nowhere.
    at: Option<PathBuf>,
    before: BTreeMap<Vec<u8>, File>,
    now: Vec<File>,
    /// Changes from this second on are too fresh.
    fresh_s: i64,
}

impl HashCache {
    /// Reads what is kept at a path. What cannot be read is not known.
    pub(super) fn load(at: Option<PathBuf>) -> HashCache {
        let bytes = at.as_deref().and_then(|at| std::fs::read(at).ok()).unwrap_or_default();
        let stored: Stored = minicbor::decode(&bytes).unwrap_or_default();
        let before = stored.files.into_iter().map(|file| (file.path.clone(), file)).collect();
        let now_s = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_secs());
        let fresh_s = i64::try_from(now_s).unwrap_or(i64::MAX) - REST_S;
        HashCache { at, before, now: Vec::new(), fresh_s }
    }

    /// The content of a file, which is read if it may have changed.
    pub(super) fn content(
        &mut self,
        path: &[u8],
        metadata: &Metadata,
        read: impl FnOnce() -> std::io::Result<Content>,
    ) -> std::io::Result<Content> {
        let fingerprint = fingerprint(metadata);
        let cached = self.before.get(path).filter(|file| file.fingerprint == fingerprint);
        let content = match cached {
            Some(file) => file.content,
            None => read()?,
        };
        if metadata.ctime().max(metadata.mtime()) < self.fresh_s {
            self.now.push(File { path: path.to_vec(), fingerprint, content });
        }
        Ok(content)
    }

    /// Keeps it for the next time, if it can.
    pub(super) fn save(self) {
        let Some(at) = self.at else { return };
        let bytes = minicbor::to_vec(Stored { files: self.now }).unwrap_or_default();
        replace(&at, &bytes);
    }
}

/// Replaces a file of the cache atomically, or leaves it as it is.
pub(super) fn replace(at: &Path, bytes: &[u8]) {
    let beside = at.with_extension(format!("{}", std::process::id()));
    let written = at.parent().map_or(Ok(()), std::fs::create_dir_all);
    let written = written.and_then(|()| std::fs::write(&beside, bytes));
    if written.and_then(|()| std::fs::rename(&beside, at)).is_err() {
        let _ = std::fs::remove_file(&beside);
    }
}

/// The cache directory of this program.
pub(super) fn cache() -> Option<PathBuf> {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    Some(set("XDG_CACHE_HOME").or_else(|| Some(set("HOME")?.join(".cache")))?.join("yard"))
}

/// Where hashes of a directory are kept.
pub(super) fn path_for(root: &Path) -> Option<PathBuf> {
    let mut name = yard_runtime::digest::Sha256::default();
    name.update(root.as_os_str().as_encoded_bytes());
    Some(cache()?.join("code").join(yard_runtime::digest::hex(&name.finish())))
}
