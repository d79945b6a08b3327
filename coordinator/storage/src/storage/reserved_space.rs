//! Disk space that is reserved for the log in case the disk fills up.
//!
//! The reserve is a file of zeros, created while space is available. When the disk is full, the
//! file becomes the log's next segment. Unlike free space, it cannot be taken by another process.

use super::StorageError;
use super::open::TEMPORARY_SUFFIX;
use crate::env::DirectoryHandle;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(super) const RESERVE_FILE: &str = "reserve";
/// The size of each write that fills the file with zeros.
const WRITE_CHUNK_BYTES: u64 = 1 << 20;

/// The reserve file. Clones refer to the same file.
#[derive(Clone)]
pub struct ReserveFile {
    directory: Arc<dyn DirectoryHandle>,
    /// The file's size, or 0 if there is no file.
    size_bytes: Arc<AtomicU64>,
    /// Held while the file is created or consumed.
    mutex: Arc<Mutex<()>>,
}

impl ReserveFile {
    /// Opens the reserve, whose file need not exist. `file_names` lists the directory's files.
    pub(super) fn open(
        directory: &Arc<dyn DirectoryHandle>,
        file_names: &[String],
    ) -> Result<ReserveFile, StorageError> {
        let mut size_bytes = 0;
        if file_names.iter().any(|name| name == RESERVE_FILE) {
            let file =
                directory.open(RESERVE_FILE).map_err(StorageError::io("open", RESERVE_FILE))?;
            size_bytes = file.size().map_err(StorageError::io("read", RESERVE_FILE))?;
        }
        let size_bytes = Arc::new(AtomicU64::new(size_bytes));
        let mutex = Arc::default();
        Ok(ReserveFile { directory: Arc::clone(directory), size_bytes, mutex })
    }

    /// The size of the reserve, or 0 if it has not been created or has become a log segment.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Ordering::Acquire)
    }

    /// The free bytes on the disk, not counting the reserve. This call is blocking.
    ///
    /// # Errors
    /// File system errors.
    pub fn disk_free_bytes(&self) -> Result<u64, StorageError> {
        self.directory
            .free_bytes()
            .map_err(StorageError::io("check the free space of", "the data directory"))
    }

    /// Creates the reserve file with this size, unless it exists. This call is blocking.
    ///
    /// # Errors
    /// File system errors. If the disk is full, nothing has changed.
    pub fn create_if_missing(&self, size_bytes: u64) -> Result<(), StorageError> {
        let _guard = self.mutex.lock();
        if self.size_bytes() > 0 {
            return Ok(());
        }
        let temporary_name = format!("{RESERVE_FILE}{TEMPORARY_SUFFIX}");
        let result = self.write_file(&temporary_name, size_bytes);
        if result.is_err() {
            // A partial file is useless, and occupies space that may be needed.
            let _ = self.directory.remove(&temporary_name);
        }
        result?;
        self.size_bytes.store(size_bytes, Ordering::Release);
        Ok(())
    }

    fn write_file(&self, temporary_name: &str, size_bytes: u64) -> Result<(), StorageError> {
        let file = self
            .directory
            .create(temporary_name)
            .map_err(StorageError::io("create", temporary_name))?;
        let zeros = vec![0; usize::try_from(WRITE_CHUNK_BYTES.min(size_bytes)).unwrap_or_default()];
        let mut offset = 0;
        while offset < size_bytes {
            let len =
                usize::try_from(WRITE_CHUNK_BYTES.min(size_bytes - offset)).unwrap_or_default();
            let write_result = file.write_at(offset, &zeros[..len]);
            write_result.map_err(StorageError::io("write", temporary_name))?;
            offset += len as u64;
        }
        file.sync().map_err(StorageError::io("sync", temporary_name))?;
        self.directory
            .rename(temporary_name, RESERVE_FILE)
            .map_err(StorageError::io("rename", temporary_name))?;
        self.directory.sync().map_err(StorageError::io("sync the directory of", RESERVE_FILE))
    }

    /// The mutex that is held while the file is created or consumed, so that a new reserve cannot
    /// replace one that is about to be renamed to a segment.
    pub(super) fn mutex(&self) -> Arc<Mutex<()>> {
        Arc::clone(&self.mutex)
    }

    /// Claims the file, which the caller must then rename, and returns its size. Returns `None` if
    /// there is no reserve. The caller must hold [`ReserveFile::mutex`].
    pub(super) fn claim(&self) -> Option<u64> {
        Some(self.size_bytes.swap(0, Ordering::AcqRel)).filter(|size_bytes| *size_bytes > 0)
    }
}
