//! Job code and copies of outputs on a coordinator's disk, outside of the Raft log.
//!
//! Each upload is stored as one file, a *bundle*, so that even thousands of files cost only one
//! flush. A bundle holds a file list (the upload's manifest), and those *contents* (file data,
//! identified by hash) that the coordinator did not have yet. A file list together with the
//! contents that it names is a *tree*.
//!
//! A *copy* holds an output, named data, a part of a checkpoint, batch scoring data or logs. Unless
//! it is small, its bundle has only the file list, and its data is in `segments`, which the copies
//! of one owner share.
//!
//! **Invariants.**
//! - A bundle gets its final name only after all of it is on the disk and each hash is verified.
//! - Reads are verified. Damaged data counts as missing. Damaged code is discarded; a damaged
//!   output copy is kept until it is replaced, because it may be the last one.
//! - Code and segments are identified by owner and hash: an upload reveals nothing about another
//!   user's files.
//! - The code of unfinished jobs is never evicted. Other code is a cache, whose limits leave free
//!   space for the Raft log. Eviction starts with the user who stores the most.
//! - A copy is never evicted: it stays until it expires or is removed. One that does not fit is
//!   refused (docs/adr/storage.md).
//! - While the index is locked, no bundle data is read or written. No file is deleted either,
//!   except by the first scan of the directory.

mod backup;
mod bundle_file;
mod catalog;
mod code;
mod copies;
mod damage_record;
mod file_list;
mod format;
mod index;
mod reader;
mod reclaim;
pub(crate) mod scrub;
mod segments;
mod sources;
mod space;
mod stub;
#[cfg(test)]
mod tests;
mod tree_upload;
mod upload;

use crate::bucket::Bucket;
use crate::env::{DirectoryHandle, Env, run_blocking};
use crate::limits::{
    BUNDLE_EVICTION_GRACE_MS, BUNDLED_FILES_MAX, BUNDLED_FILES_PER_OWNER_MAX, BUNDLES_BYTES_MAX,
    BUNDLES_FREE_BYTES_MIN, BUNDLES_MAX, BUNDLES_PER_OWNER_BYTES_MAX, BUNDLES_PER_OWNER_MAX,
    CODE_READERS_MAX, EVACUATED_WRITERS_MAX,
};
pub(crate) use backup::BundleSummary;
pub use catalog::{Catalog, CatalogItem};
pub use copies::StoredCopy;
pub use file_list::{FileList, FileListCache, TreeCache};
pub use format::{CopyLabel, EvacuatedCopy, EvacuationMetadata, NAMED_DATA_JOB};
use index::Index;
use parking_lot::Mutex;
pub use reader::ContentReader;
pub use sources::{DownloadSources, RequestingNode};
use space::SpaceUsage;
pub use space::{EvacuationQuota, Limit, Shortage};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
pub use stub::StubFiles;
use thiserror::Error;
use tokio::sync::{Notify, Semaphore};
pub use tree_upload::{NewCopy, TreeUpload};
pub use upload::Upload;
use yard_common::id::PrincipalId;
use yard_runtime::digest::{Hash, hex};

/// Identifies a file tree, such as a job's code: its owner, and the hash of its file list.
pub type TreeId = (PrincipalId, Hash);

/// The settings and limits of a [`BundleStore`].
#[derive(Clone, Copy, Debug)]
pub struct StoreSettings {
    /// The prefix of the store's file names.
    file_prefix: &'static str,
    /// Whether the store holds code, which a client can upload again, rather than output copies.
    is_code: bool,
    /// The limit for all owners together.
    total_max: SpaceUsage,
    /// The limit for each owner.
    per_owner_max: SpaceUsage,
    /// How long data is protected from eviction after its last use.
    eviction_grace_ms: u64,
    /// The granularity of the eviction order: uses within one such interval count as simultaneous.
    use_granularity_ms: u64,
    /// The disk space that must stay free.
    free_bytes_min: u64,
    /// The limit on all copies. The other limits apply to code.
    evacuated_bytes_max: u64,
}

impl StoreSettings {
    /// Returns these settings with the given limit on evacuated copies.
    pub fn with_evacuated_bytes_max(self, evacuated_bytes_max: u64) -> StoreSettings {
        StoreSettings { evacuated_bytes_max, ..self }
    }
}

/// The settings of the store for job code.
pub const CODE_STORE_SETTINGS: StoreSettings = StoreSettings {
    file_prefix: "code",
    is_code: true,
    total_max: SpaceUsage {
        bundle_count: BUNDLES_MAX,
        content_count: BUNDLED_FILES_MAX,
        bytes: BUNDLES_BYTES_MAX,
    },
    per_owner_max: SpaceUsage {
        bundle_count: BUNDLES_PER_OWNER_MAX,
        content_count: BUNDLED_FILES_PER_OWNER_MAX,
        bytes: BUNDLES_PER_OWNER_BYTES_MAX,
    },
    eviction_grace_ms: BUNDLE_EVICTION_GRACE_MS,
    use_granularity_ms: BUNDLE_EVICTION_GRACE_MS,
    free_bytes_min: BUNDLES_FREE_BYTES_MIN,
    evacuated_bytes_max: 0,
};
/// The settings of the store for copies. Only its limit on evacuated copies applies.
pub const OUTPUT_STORE_SETTINGS: StoreSettings =
    StoreSettings { file_prefix: "output", is_code: false, ..CODE_STORE_SETTINGS };

/// Why an upload or another operation on the store failed.
#[derive(Debug, Error)]
pub enum BundleError {
    /// A disk operation failed.
    #[error("cannot access the disk: {0}")]
    Disk(#[from] io::Error),
    /// The upload does not fit.
    #[error("not enough space: {0}")]
    Full(Shortage),
    /// A file's data does not match this hash, which the file list declares for it.
    #[error("a file arrived damaged: its SHA-256 is not {}", hex(.0))]
    Damaged(Hash),
    /// The upload is longer or shorter than its file list declares, or was continued after a
    /// failure.
    #[error("the size of the upload does not match its file list")]
    LengthMismatch,
}

/// The bundles in one directory of a coordinator. Clones share the same store.
#[derive(Clone)]
pub struct BundleStore {
    env: Arc<dyn Env>,
    index: Arc<Mutex<Index>>,
    read_permits: Arc<Semaphore>,
    /// Limits concurrent writes, so that many uploads do not delay the flushes of the Raft log.
    write_permits: Arc<Semaphore>,
    /// Held while bundles are rewritten, so that each is rewritten only once.
    rewrite_lock: Arc<Mutex<()>>,
    damage_signal: Arc<Notify>,
    /// Holds the data of large copies. For each of them, this store has only a *stub*: a small
    /// bundle that names the object in the bucket.
    bucket: Option<Arc<Bucket>>,
    /// The parsed file lists of the trees that clients read recently, including trees that another
    /// coordinator stores.
    pub file_list_cache: FileListCache,
    /// Decides where each node downloads from when many nodes need the same code concurrently.
    pub download_sources: DownloadSources,
    /// The limit on the evacuated copies of all users.
    pub evacuated_bytes_max: u64,
}

impl BundleStore {
    /// Creates a store for the directory at `path`, which is opened or created on first use.
    pub fn new(path: PathBuf, env: Arc<dyn Env>, settings: StoreSettings) -> BundleStore {
        BundleStore {
            env,
            evacuated_bytes_max: settings.evacuated_bytes_max,
            index: Arc::new(Mutex::new(Index::new(path, settings))),
            read_permits: Arc::new(Semaphore::new(CODE_READERS_MAX)),
            write_permits: Arc::new(Semaphore::new(EVACUATED_WRITERS_MAX)),
            rewrite_lock: Arc::default(),
            damage_signal: Arc::default(),
            bucket: None,
            file_list_cache: FileListCache::default(),
            download_sources: DownloadSources::default(),
        }
    }

    /// The semaphore that limits concurrent code downloads by agents.
    pub fn read_permits(&self) -> Arc<Semaphore> {
        Arc::clone(&self.read_permits)
    }

    /// The signal that is notified whenever damage is detected.
    pub fn damage_signal(&self) -> Arc<Notify> {
        Arc::clone(&self.damage_signal)
    }

    /// Runs `work` on a thread that may block.
    async fn on_blocking_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&BundleStore) -> Result<T, BundleError> + Send + 'static,
    ) -> Result<T, BundleError> {
        let store = self.clone();
        run_blocking(&*self.env, move || work(&store)).await
    }

    /// Runs `work` with the locked index. Then releases the lock, and deletes the files of the
    /// bundles that `work` removed. Blocks.
    fn with_index<T>(
        &self,
        work: impl FnOnce(&mut Index, &Arc<dyn DirectoryHandle>) -> T,
    ) -> io::Result<T> {
        let mut index = self.index.lock();
        let directory = index.open(&*self.env)?;
        let result = work(&mut index, &directory);
        let files_to_delete = std::mem::take(&mut index.files_to_delete);
        drop(index);
        index::delete_files(&*directory, files_to_delete);
        Ok(result)
    }
}
