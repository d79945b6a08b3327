//! The lease file: the deadlines of the node's lease, which the agent writes and every shim reads.
//!
//! The file acts as shared memory: each renewal overwrites it in place, it is never flushed, and it
//! is valid for one boot only. A shim reads it when its cached deadline passes, and before it
//! starts ranks, so a renewal costs one write regardless of the number of shims. A restarted agent
//! reads it to learn the deadlines that the shims rely on.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use yard_agent_sys::boot_clock_ms;
use yard_common::id::{BootId, LeaseId};
use yard_core::agent::LeaseDeadlines;

/// The file has seven `u64` fields (the boot id in two halves, the lease id and four deadlines),
/// the grace period and a checksum.
const FILE_BYTES: usize = 64;
/// The offset of the 4-byte grace period. Ranks that must be killed at a deadline get a stop signal
/// at most this long before the kill.
const GRACE_OFFSET: usize = 56;
/// The offset of the 4-byte checksum of all earlier bytes.
const CHECKSUM_OFFSET: usize = FILE_BYTES - 4;
/// How many times a read is tried while concurrent writes invalidate the checksum. A write takes
/// microseconds.
const READ_TRIES_MAX: usize = 1_000;

/// An open lease file, for reading or writing.
#[derive(Debug)]
pub struct LeaseFile {
    file: File,
    boot_id: BootId,
}

impl LeaseFile {
    /// Opens the file, and creates it if it is missing.
    ///
    /// # Errors
    /// If an I/O operation fails.
    pub fn open_or_create(path: &Path, boot_id: BootId) -> io::Result<LeaseFile> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        Ok(LeaseFile { file: options.open(path)?, boot_id })
    }

    /// Reads the deadlines. Returns `None` if no lease has been granted to the node during this
    /// boot, or if the file cannot be read.
    #[must_use]
    pub fn read(&self) -> Option<LeaseDeadlines> {
        for _ in 0..READ_TRIES_MAX {
            let mut bytes = [0; FILE_BYTES];
            match self.file.read_exact_at(&mut bytes, 0) {
                // A file that is still empty fails here too.
                Err(_) => return None,
                // The deadlines are 0 until the first lease is granted; see `ungranted_lease`.
                Ok(()) if has_valid_checksum(&bytes) => {
                    return self.decode(&bytes).filter(|lease| lease.expires_at_ms > 0);
                }
                Ok(()) => std::hint::spin_loop(),
            }
        }
        None
    }

    /// Merges the deadlines from a renewal's reply with the stored ones, and writes and returns the
    /// result. A reply that arrives late shortens no deadline; see [`LeaseDeadlines::merged_with`].
    ///
    /// # Errors
    /// If an I/O operation fails.
    pub fn merge_and_write(
        &self,
        received_deadlines: LeaseDeadlines,
    ) -> io::Result<LeaseDeadlines> {
        let lease = self.read().map_or(received_deadlines, |stored_deadlines| {
            received_deadlines.merged_with(stored_deadlines)
        });
        let boot_id_bits = self.boot_id.to_u128();
        let fields = [
            (boot_id_bits >> 64) as u64,
            boot_id_bits as u64,
            lease.id.0,
            lease.expires_at_ms,
            lease.fenced_until_ms,
            lease.tolerant_until_ms,
            lease.maintenance_until_ms,
        ];
        let mut bytes = [0; FILE_BYTES];
        for (index, field) in fields.iter().enumerate() {
            bytes[index * 8..index * 8 + 8].copy_from_slice(&field.to_le_bytes());
        }
        let grace_ms = u32::try_from(lease.grace_ms_max).unwrap_or(u32::MAX);
        bytes[GRACE_OFFSET..GRACE_OFFSET + 4].copy_from_slice(&grace_ms.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..CHECKSUM_OFFSET]);
        bytes[CHECKSUM_OFFSET..].copy_from_slice(&crc.to_le_bytes());
        self.file.write_all_at(&bytes, 0)?;
        Ok(lease)
    }

    /// Decodes the file's contents; `None` if they were written during another boot.
    fn decode(&self, bytes: &[u8; FILE_BYTES]) -> Option<LeaseDeadlines> {
        let field =
            |index: usize| bytes[index * 8..index * 8 + 8].try_into().map_or(0, u64::from_le_bytes);
        let boot_id_bits = u128::from(field(0)) << 64 | u128::from(field(1));
        let grace_ms =
            bytes[GRACE_OFFSET..GRACE_OFFSET + 4].try_into().map_or(0, u32::from_le_bytes);
        (boot_id_bits == self.boot_id.to_u128()).then(|| LeaseDeadlines {
            id: LeaseId(field(2)),
            expires_at_ms: field(3),
            fenced_until_ms: field(4),
            tolerant_until_ms: field(5),
            maintenance_until_ms: field(6),
            grace_ms_max: grace_ms.into(),
        })
    }
}

fn has_valid_checksum(bytes: &[u8; FILE_BYTES]) -> bool {
    let crc = crc32fast::hash(&bytes[..CHECKSUM_OFFSET]);
    bytes[CHECKSUM_OFFSET..] == crc.to_le_bytes()
}

/// The lease's id; `None` if the lease has expired by the node's boot clock.
pub fn lease_id_if_unexpired(lease: &LeaseDeadlines) -> Option<LeaseId> {
    (boot_clock_ms() < lease.expires_at_ms).then_some(lease.id)
}

/// The deadlines of a lease that the coordinators have not granted yet.
pub fn ungranted_lease(id: LeaseId) -> LeaseDeadlines {
    LeaseDeadlines {
        id,
        expires_at_ms: 0,
        fenced_until_ms: 0,
        tolerant_until_ms: 0,
        maintenance_until_ms: 0,
        grace_ms_max: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_reply_shortens_no_deadline_and_a_reboot_clears_all() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lease");
        let boot_id = BootId::from_u128(7);
        let file = LeaseFile::open_or_create(&path, boot_id).unwrap();
        assert_eq!(file.read(), None);
        let lease = LeaseDeadlines {
            id: LeaseId(2),
            expires_at_ms: 3_000,
            fenced_until_ms: 60_000,
            tolerant_until_ms: 90_000,
            maintenance_until_ms: 0,
            grace_ms_max: 10_000,
        };
        file.merge_and_write(lease).unwrap();
        let late_reply = LeaseDeadlines { expires_at_ms: 2_000, fenced_until_ms: 61_000, ..lease };
        file.merge_and_write(late_reply).unwrap();
        let reader = LeaseFile::open_or_create(&path, boot_id).unwrap();
        assert_eq!(reader.read(), Some(LeaseDeadlines { fenced_until_ms: 61_000, ..lease }));
        // A newer renewal may shorten the `fenced` deadline. That happens when a cluster grows from
        // one coordinator to several, which shortens the fence time.
        let newer_renewal =
            LeaseDeadlines { expires_at_ms: 3_500, fenced_until_ms: 60_500, ..lease };
        file.merge_and_write(newer_renewal).unwrap();
        assert_eq!(reader.read(), Some(newer_renewal));
        let reader_after_reboot = LeaseFile::open_or_create(&path, BootId::from_u128(8)).unwrap();
        assert_eq!(reader_after_reboot.read(), None);
    }

    #[test]
    fn a_lease_that_was_never_granted_has_no_deadlines() {
        let directory = tempfile::tempdir().unwrap();
        let file = LeaseFile::open_or_create(&directory.path().join("lease"), BootId::from_u128(7));
        let file = file.unwrap();
        file.merge_and_write(ungranted_lease(LeaseId(2))).unwrap();
        assert_eq!(file.read(), None);
    }
}
