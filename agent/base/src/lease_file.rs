//! The lease file: the deadlines of the node's lease, which the agent writes and every shim reads.
//!
//! It is shared memory in effect: written in place with each renewal, never flushed, and good for
//! one boot only. A shim looks at it when the deadline that it knows has come, and before each
//! start, so a renewal costs one write however many shims there are. A new agent finds in it what
//! the shims count on.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use yard_agent_sys::boot_ms;
use yard_common::id::{BootId, LeaseId};
use yard_core::agent::Lease;

const LEN: usize = 64;
/// Where four bytes are that earlier agents leave 0, and earlier shims do not read.
const GRACE: usize = 56;
/// A reader that meets a writer tries again; a write takes microseconds.
const TRIES: usize = 1_000;

/// The file, opened by its writer or a reader.
#[derive(Debug)]
pub struct LeaseFile {
    file: File,
    boot: BootId,
}

impl LeaseFile {
    /// Opens it, or makes it.
    ///
    /// # Errors
    /// If the system refuses.
    pub fn create(path: &Path, boot: BootId) -> io::Result<LeaseFile> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        Ok(LeaseFile { file: options.open(path)?, boot })
    }

    /// The deadlines; none in a new boot, or before the first renewal.
    #[must_use]
    pub fn read(&self) -> Option<Lease> {
        for _ in 0..TRIES {
            let mut bytes = [0; LEN];
            match self.file.read_exact_at(&mut bytes, 0) {
                // Also of a file that is empty yet.
                Err(_) => return None,
                // A node may go over to its next lease before any was answered.
                Ok(()) if is_whole(&bytes) => {
                    return self.decode(&bytes).filter(|lease| lease.strict_ms > 0);
                }
                Ok(()) => std::hint::spin_loop(),
            }
        }
        None
    }

    /// Writes deadlines down, as [`Lease::after`] has it.
    ///
    /// # Errors
    /// If the system refuses.
    pub fn advance(&self, new: Lease) -> io::Result<Lease> {
        let lease = self.read().map_or(new, |old| new.after(old));
        let boot = self.boot.to_u128();
        let fields = [
            (boot >> 64) as u64,
            boot as u64,
            lease.id.0,
            lease.strict_ms,
            lease.fenced_ms,
            lease.tolerant_ms,
            lease.maintenance_ms,
        ];
        let mut bytes = [0; LEN];
        for (at, field) in fields.iter().enumerate() {
            bytes[at * 8..at * 8 + 8].copy_from_slice(&field.to_le_bytes());
        }
        let grace_ms = u32::try_from(lease.grace_ms).unwrap_or(u32::MAX);
        bytes[GRACE..GRACE + 4].copy_from_slice(&grace_ms.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..LEN - 4]);
        bytes[LEN - 4..].copy_from_slice(&crc.to_le_bytes());
        self.file.write_all_at(&bytes, 0)?;
        Ok(lease)
    }

    fn decode(&self, bytes: &[u8; LEN]) -> Option<Lease> {
        let field = |at: usize| bytes[at * 8..at * 8 + 8].try_into().map_or(0, u64::from_le_bytes);
        let boot = u128::from(field(0)) << 64 | u128::from(field(1));
        (boot == self.boot.to_u128()).then(|| Lease {
            id: LeaseId(field(2)),
            strict_ms: field(3),
            fenced_ms: field(4),
            tolerant_ms: field(5),
            maintenance_ms: field(6),
            grace_ms: bytes[GRACE..GRACE + 4].try_into().map_or(0, u32::from_le_bytes).into(),
        })
    }
}

fn is_whole(bytes: &[u8; LEN]) -> bool {
    let crc = crc32fast::hash(&bytes[..LEN - 4]);
    bytes[LEN - 4..] == crc.to_le_bytes()
}

/// The lease, if it is held now.
pub fn held_now(lease: &Lease) -> Option<LeaseId> {
    (boot_ms() < lease.strict_ms).then_some(lease.id)
}

/// The deadlines of a lease for which no majority has answered yet.
pub fn not_held(id: LeaseId) -> Lease {
    Lease { id, strict_ms: 0, fenced_ms: 0, tolerant_ms: 0, maintenance_ms: 0, grace_ms: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_comes_late_takes_no_deadline_back_and_all_end_with_the_boot() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lease");
        let boot = BootId::from_u128(7);
        let file = LeaseFile::create(&path, boot).unwrap();
        assert_eq!(file.read(), None);
        let lease = Lease {
            id: LeaseId(2),
            strict_ms: 3_000,
            fenced_ms: 60_000,
            tolerant_ms: 90_000,
            maintenance_ms: 0,
            grace_ms: 10_000,
        };
        file.advance(lease).unwrap();
        let older = Lease { strict_ms: 2_000, fenced_ms: 61_000, ..lease };
        file.advance(older).unwrap();
        let reader = LeaseFile::create(&path, boot).unwrap();
        assert_eq!(reader.read(), Some(Lease { fenced_ms: 61_000, ..lease }));
        // A later answer, by more coordinators.
        let later = Lease { strict_ms: 3_500, fenced_ms: 60_500, ..lease };
        file.advance(later).unwrap();
        assert_eq!(reader.read(), Some(later));
        let after = LeaseFile::create(&path, BootId::from_u128(8)).unwrap();
        assert_eq!(after.read(), None);
    }

    #[test]
    fn a_lease_that_nobody_answered_has_no_deadline_that_could_be_over() {
        let directory = tempfile::tempdir().unwrap();
        let file = LeaseFile::create(&directory.path().join("lease"), BootId::from_u128(7));
        let file = file.unwrap();
        file.advance(not_held(LeaseId(2))).unwrap();
        assert_eq!(file.read(), None);
    }
}
