//! How much space a member's disk has, as its consensus and whoever proposes see it.

use crate::limits::LOG_LAST_BYTES;
use crate::storage::{Gauge, Reserve, StorageError};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The free space of a member's disk. Clones are the same.
#[derive(Clone)]
pub struct DiskSpace(Arc<Inner>);

struct Inner {
    log: Gauge,
    reserve: Reserve,
    /// Free bytes that a member with room has at least, and bytes of the reserve.
    floor_bytes: u64,
    reserve_bytes: u64,
    free_bytes: AtomicU64,
    is_low: AtomicBool,
}

impl DiskSpace {
    /// Space is low below `floor_bytes` of free space. The reserve has `reserve_bytes`.
    pub fn new(log: Gauge, reserve: Reserve, floor_bytes: u64, reserve_bytes: u64) -> DiskSpace {
        let free_bytes = AtomicU64::new(u64::MAX);
        let is_low = AtomicBool::new(false);
        DiskSpace(Arc::new(Inner { log, reserve, floor_bytes, reserve_bytes, free_bytes, is_low }))
    }

    /// Whether it has too little for new work.
    pub fn is_low(&self) -> bool {
        self.0.is_low.load(Ordering::Acquire)
    }

    /// Bytes that were free at the last look.
    pub fn free_bytes(&self) -> u64 {
        self.0.free_bytes.load(Ordering::Acquire)
    }

    /// Whether so many bytes can be written to the log, and votes after them.
    pub fn fits(&self, bytes: u64) -> bool {
        let Inner { log, reserve, .. } = &*self.0;
        let need = bytes.saturating_add(log.queued()).saturating_add(LOG_LAST_BYTES);
        !self.is_low() || need <= log.left().max(reserve.bytes())
    }

    /// Looks at the disk, and makes the reserve if it can. `snapshot_bytes`: what a snapshot would
    /// take. Blocks. Returns whether it has become low, or is no longer.
    ///
    /// # Errors
    /// Those of the file system, but for a full disk.
    pub fn look(&self, snapshot_bytes: u64) -> Result<Option<bool>, StorageError> {
        let Inner { reserve, floor_bytes, reserve_bytes, .. } = &*self.0;
        let mut free_bytes = reserve.free_bytes()?;
        let kept = reserve.bytes() > 0 || *reserve_bytes == 0;
        let need = floor_bytes.saturating_add(snapshot_bytes);
        if !kept && free_bytes > need.saturating_add(*reserve_bytes) {
            match reserve.make(*reserve_bytes) {
                Err(error) if error.is_full() => {}
                made => made?,
            }
            free_bytes = reserve.free_bytes()?;
        }
        self.0.free_bytes.store(free_bytes, Ordering::Release);
        // A little more to come back than to get there, so that it does not flap.
        let was_low = self.is_low();
        let margin = if was_low { need / 8 } else { 0 };
        let is_low = free_bytes < need.saturating_add(margin)
            || (reserve.bytes() == 0 && *reserve_bytes > 0);
        self.0.is_low.store(is_low, Ordering::Release);
        Ok((was_low != is_low).then_some(is_low))
    }
}
