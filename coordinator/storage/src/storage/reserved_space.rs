//! Disk space that is reserved for the log in case the disk fills up.
//!
//! The reserve is a file of zeros, created while space is available. When the disk is full, the
//! file becomes the log's next segment. Unlike free space, it cannot be taken by another process.

use super::StorageError;
use super::open::TEMPORARY;
use crate::env::Folder;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

pub(super) const NAME: &str = "reserve";
/// The size of each write that fills the file with zeros.
const STEP: u64 = 1 << 20;

/// The reserve file. Clones refer to the same file.
#[derive(Clone)]
pub struct Reserve {
    folder: Arc<dyn Folder>,
    /// The file's size, or 0 if there is no file.
    bytes: Arc<AtomicU64>,
    turn: Arc<Mutex<()>>,
}

impl Reserve {
    /// Picks up an existing reserve file. `names` lists the directory's files.
    pub(super) fn open(
        directory: &Arc<dyn Folder>,
        names: &[String],
    ) -> Result<Reserve, StorageError> {
        let mut size_bytes = 0;
        if names.iter().any(|name| name == NAME) {
            let file = directory.open(NAME).map_err(StorageError::io("open", NAME))?;
            size_bytes = file.size().map_err(StorageError::io("read", NAME))?;
        }
        let size_bytes = Arc::new(AtomicU64::new(size_bytes));
        let mutex = Arc::default();
        Ok(Reserve { folder: Arc::clone(directory), bytes: size_bytes, turn: mutex })
    }

    /// The size of the reserve, or 0 if it has not been created or has been used up.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Acquire)
    }

    /// The free bytes on the disk, not counting the reserve. Blocks.
    ///
    /// # Errors
    /// File system errors.
    pub fn free_bytes(&self) -> Result<u64, StorageError> {
        self.folder
            .free_bytes()
            .map_err(StorageError::io("check the free space of", "the data directory"))
    }

    /// Creates the reserve file with this size, unless it exists. Blocks.
    ///
    /// # Errors
    /// File system errors. If the disk is full, nothing has changed.
    pub fn make(&self, size_bytes: u64) -> Result<(), StorageError> {
        let _guard = self.turn.lock().unwrap_or_else(PoisonError::into_inner);
        if self.bytes() > 0 {
            return Ok(());
        }
        let temporary_name = format!("{NAME}{TEMPORARY}");
        let result = self.write(&temporary_name, size_bytes);
        if result.is_err() {
            // A partial file is useless, and occupies space that may be needed.
            let _ = self.folder.remove(&temporary_name);
        }
        result?;
        self.bytes.store(size_bytes, Ordering::Release);
        Ok(())
    }

    fn write(&self, temporary_name: &str, size_bytes: u64) -> Result<(), StorageError> {
        let file = self
            .folder
            .create(temporary_name)
            .map_err(StorageError::io("create", temporary_name))?;
        let zeros = vec![0; usize::try_from(STEP.min(size_bytes)).unwrap_or_default()];
        let mut offset = 0;
        while offset < size_bytes {
            let len = usize::try_from(STEP.min(size_bytes - offset)).unwrap_or_default();
            let write_result = file.write_at(offset, &zeros[..len]);
            write_result.map_err(StorageError::io("write", temporary_name))?;
            offset += len as u64;
        }
        file.sync().map_err(StorageError::io("sync", temporary_name))?;
        self.folder
            .rename(temporary_name, NAME)
            .map_err(StorageError::io("rename", temporary_name))?;
        self.folder.sync().map_err(StorageError::io("sync the directory of", NAME))
    }

    /// The mutex that is held while the file is created or consumed, so that a new reserve cannot
    /// replace one that is about to be renamed to a segment.
    pub(super) fn turn(&self) -> Arc<Mutex<()>> {
        Arc::clone(&self.turn)
    }

    /// Claims the file, which the caller must then rename, and returns its size. Returns `None` if
    /// there is no reserve. The caller must hold [`Reserve::mutex`].
    pub(super) fn take(&self) -> Option<u64> {
        Some(self.bytes.swap(0, Ordering::AcqRel)).filter(|size_bytes| *size_bytes > 0)
    }
}
