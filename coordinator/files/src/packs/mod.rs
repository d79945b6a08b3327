//! Job code and copies of outputs on a coordinator's disk, outside of the Raft log.
//!
//! Each upload is stored as one file, a *bundle*, so that two thousand files cost one flush. A
//! bundle holds a file list and the *contents* (file data, identified by hash) that the coordinator
//! lacked. A file list together with the contents that it names is a *tree*.
//!
//! **Invariants.**
//! - A bundle gets its final name only after all of it is on the disk and each hash is verified.
//! - Reads are verified. Damaged data counts as missing. Damaged code is discarded; a damaged
//!   output copy is kept until it is replaced, because it may be the last one.
//! - Code is identified by owner and hash: an upload reveals nothing about another user's files.
//! - The code of unfinished jobs is never evicted. The rest is a cache with limits, which leaves
//!   free space for the Raft log. Eviction starts with the user who stores the most
//!   (docs/adr/0066).
//! - An evacuated copy is kept until it expires or its job is removed. One that does not fit is
//!   refused (docs/adr/0064).
//! - Bundle data is not read or written, and files are not deleted, under the index lock.

mod backup;
mod code;
mod copies;
mod damage_record;
mod file_list;
mod index;
mod pack;
mod pack_file;
mod reader;
mod reclaim;
pub(crate) mod scrub;
mod sources;
mod space;
#[cfg(test)]
mod tests;
mod upload;

use crate::env::{Env, Folder, run_blocking};
use crate::limits::{
    CODE_READERS_MAX, EVACUATED_WRITERS_MAX, PACK_KEPT_MS, PACKED_MAX, PACKED_OWNER_MAX,
    PACKS_BYTES_MAX, PACKS_MAX, PACKS_OWNER_BYTES_MAX, PACKS_OWNER_MAX, PACKS_SPARED_BYTES,
};
pub(crate) use backup::PackTable;
pub use copies::Stored;
pub use file_list::{FileList, FileLists};
use index::Index;
pub use pack::{Evacuated, Label, Pin};
pub use reader::Reader;
pub use sources::{Asker, Reading, Sources};
use space::Usage;
pub use space::{Limit, Share, Shortage};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use thiserror::Error;
use tokio::sync::{Notify, Semaphore};
pub use upload::Upload;
use yard_common::id::PrincipalId;
use yard_runtime::digest::{Hash, hex};

/// Identifies a file tree, such as a job's code: its owner, and the hash of its file list.
pub type TreeId = (PrincipalId, Hash);

/// The settings and limits of a [`BundleStore`].
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// The prefix of the store's file names.
    prefix: &'static str,
    /// Whether the store holds code, which a client can upload again, rather than output copies.
    is_code: bool,
    /// The limit for all owners together.
    all: Usage,
    /// The limit for each owner.
    owner: Usage,
    /// How long data is protected from eviction after its last use.
    kept_ms: u64,
    /// The granularity of the eviction order: uses within one such interval count as simultaneous.
    same_ms: u64,
    /// The disk space that must stay free.
    spared_bytes: u64,
    /// The limit on evacuated copies, which do not count against the other limits.
    evacuated_bytes: u64,
}

impl Bounds {
    /// Returns these limits with the given space for evacuated copies.
    pub fn with_evacuated(self, evacuated_bytes_max: u64) -> Bounds {
        Bounds { evacuated_bytes: evacuated_bytes_max, ..self }
    }
}

/// The limits of the store for job code.
pub const CODE: Bounds = Bounds {
    prefix: "code",
    is_code: true,
    all: Usage { packs: PACKS_MAX, contents: PACKED_MAX, bytes: PACKS_BYTES_MAX },
    owner: Usage {
        packs: PACKS_OWNER_MAX,
        contents: PACKED_OWNER_MAX,
        bytes: PACKS_OWNER_BYTES_MAX,
    },
    kept_ms: PACK_KEPT_MS,
    same_ms: PACK_KEPT_MS,
    spared_bytes: PACKS_SPARED_BYTES,
    evacuated_bytes: 0,
};
/// The limits of the store for output copies. Copies share no contents, so the oldest is evicted
/// for a new one, unless its node no longer serves the output.
pub const OUTPUTS: Bounds =
    Bounds { prefix: "output", is_code: false, kept_ms: 0, same_ms: 1, ..CODE };

/// Why an upload or another operation on the store failed.
#[derive(Debug, Error)]
pub enum PacksError {
    /// A disk operation failed.
    #[error("cannot access the disk: {0}")]
    Disk(#[from] io::Error),
    /// The upload does not fit.
    #[error("not enough space: {0}")]
    Full(Shortage),
    /// A content does not match this hash from the file list.
    #[error("a file arrived damaged: its SHA-256 is not {}", hex(.0))]
    Damaged(Hash),
    /// The upload is longer or shorter than its file list declares.
    #[error("the size of the upload does not match its file list")]
    Length,
}

/// The bundles in one directory of a coordinator. Clones share the same store.
#[derive(Clone)]
pub struct Packs {
    env: Arc<dyn Env>,
    index: Arc<Mutex<Index>>,
    readers: Arc<Semaphore>,
    /// Limits concurrent writes of evacuated copies, so that many evacuating nodes do not delay the
    /// flushes of the Raft log.
    writers: Arc<Semaphore>,
    /// Held while bundles are rewritten, so that each is rewritten only once.
    rewriting: Arc<Mutex<()>>,
    discarded: Arc<Notify>,
    /// The parsed file lists of the trees that clients read recently, whichever coordinator stores
    /// them.
    pub file_lists: FileLists,
    /// Decides where each node downloads from when many nodes need the same code concurrently.
    pub sources: Sources,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Packs {
    /// Creates a store for the directory at `path`, which is opened or created on first use.
    pub fn new(path: PathBuf, env: Arc<dyn Env>, limits: Bounds) -> Packs {
        Packs {
            env,
            index: Arc::new(Mutex::new(Index::new(path, limits))),
            readers: Arc::new(Semaphore::new(CODE_READERS_MAX)),
            writers: Arc::new(Semaphore::new(EVACUATED_WRITERS_MAX)),
            rewriting: Arc::default(),
            discarded: Arc::default(),
            file_lists: FileLists::default(),
            sources: Sources::default(),
        }
    }

    /// The semaphore that limits concurrent code downloads by agents.
    pub fn readers(&self) -> Arc<Semaphore> {
        Arc::clone(&self.readers)
    }

    /// The signal that is notified whenever damage is detected.
    pub fn discarded(&self) -> Arc<Notify> {
        Arc::clone(&self.discarded)
    }

    /// Runs `work` on a thread that may block.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Packs) -> Result<T, PacksError> + Send + 'static,
    ) -> Result<T, PacksError> {
        let store = self.clone();
        run_blocking(&*self.env, move || work(&store)).await
    }

    /// Runs `work` with the locked index. Then releases the lock, and deletes the files of the
    /// bundles that `work` removed. Blocks.
    fn locked<T>(&self, work: impl FnOnce(&mut Index, &Arc<dyn Folder>) -> T) -> io::Result<T> {
        let mut index = lock(&self.index);
        let directory = index.open(&*self.env)?;
        let result = work(&mut index, &directory);
        let trash = std::mem::take(&mut index.trash);
        drop(index);
        index::delete(&*directory, trash);
        Ok(result)
    }
}
