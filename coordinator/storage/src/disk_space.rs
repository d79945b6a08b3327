//! Tracks the free space of a coordinator's disk, so that the coordinator can refuse new work
//! before the disk is full.

use crate::limits::LOG_VOTE_HEADROOM_BYTES;
use crate::storage::{LogView, ReserveFile, StorageError};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The free space of a coordinator's disk. Clones share their state.
#[derive(Clone)]
pub struct DiskSpace(Arc<Inner>);

struct Inner {
    log: LogView,
    reserve_file: ReserveFile,
    /// Space is low if fewer bytes than this would remain after writing a snapshot.
    free_bytes_min: u64,
    /// The intended size of the *reserve file*, which holds space for essential writes when the
    /// disk is full.
    reserve_file_bytes: u64,
    free_bytes: AtomicU64,
    is_low: AtomicBool,
}

impl DiskSpace {
    /// Space counts as low when less than `free_bytes_min` plus the size of a snapshot is free, or
    /// when the reserve file is missing. `reserve_file_bytes` is the intended size of that file;
    /// with 0, none is needed.
    pub fn new(
        log: LogView,
        reserve_file: ReserveFile,
        free_bytes_min: u64,
        reserve_file_bytes: u64,
    ) -> DiskSpace {
        let free_bytes = AtomicU64::new(u64::MAX);
        let is_low = AtomicBool::new(false);
        DiskSpace(Arc::new(Inner {
            log,
            reserve_file,
            free_bytes_min,
            reserve_file_bytes,
            free_bytes,
            is_low,
        }))
    }

    /// Whether the disk has too little free space to accept new work.
    pub fn is_low(&self) -> bool {
        self.0.is_low.load(Ordering::Acquire)
    }

    /// Free bytes as of the last [`DiskSpace::refresh`].
    pub fn free_bytes(&self) -> u64 {
        self.0.free_bytes.load(Ordering::Acquire)
    }

    /// Whether the Raft log can take `bytes` more, and still record votes afterwards. Always true
    /// while space is not low. When it is low, the bytes must fit in the log's preallocated space,
    /// or in the space that the reserve file holds.
    pub fn log_has_space_for(&self, bytes: u64) -> bool {
        let Inner { log, reserve_file, .. } = &*self.0;
        let needed_bytes =
            bytes.saturating_add(log.queued_bytes()).saturating_add(LOG_VOTE_HEADROOM_BYTES);
        !self.is_low() || needed_bytes <= log.preallocated_bytes().max(reserve_file.size_bytes())
    }

    /// Measures the free space, and creates the reserve file if it is missing and fits.
    /// `snapshot_bytes` is the expected size of a snapshot. Performs blocking I/O.
    ///
    /// Returns the new value of [`DiskSpace::is_low`] if it changed.
    ///
    /// # Errors
    /// File system errors, except for a full disk.
    pub fn refresh(&self, snapshot_bytes: u64) -> Result<Option<bool>, StorageError> {
        let Inner { reserve_file, free_bytes_min, reserve_file_bytes, .. } = &*self.0;
        let mut free_bytes = reserve_file.disk_free_bytes()?;
        let is_reserve_ready = reserve_file.size_bytes() > 0 || *reserve_file_bytes == 0;
        let needed_bytes = free_bytes_min.saturating_add(snapshot_bytes);
        if !is_reserve_ready && free_bytes > needed_bytes.saturating_add(*reserve_file_bytes) {
            match reserve_file.create_if_missing(*reserve_file_bytes) {
                Err(error) if error.is_disk_full() => {}
                result => result?,
            }
            free_bytes = reserve_file.disk_free_bytes()?;
        }
        self.0.free_bytes.store(free_bytes, Ordering::Release);
        // Hysteresis: leaving the low state takes a little more free space than entering it, so
        // that `is_low` does not flap.
        let was_low = self.is_low();
        let margin_bytes = if was_low { needed_bytes / 8 } else { 0 };
        let is_low = free_bytes < needed_bytes.saturating_add(margin_bytes)
            || (reserve_file.size_bytes() == 0 && *reserve_file_bytes > 0);
        self.0.is_low.store(is_low, Ordering::Release);
        Ok((was_low != is_low).then_some(is_low))
    }
}
