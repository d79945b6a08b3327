//! Limits that only this crate enforces, and those of `yard-common`, which crates share.

pub(crate) use yard_common::limits::*;

// --- What machines must have -----------------------------------------------------------------

/// How often it looks for what it has.
pub(crate) const LOOK_THERE_MS: u64 = 10_000;
/// How long a look may take, in milliseconds; a share that hangs is not there.
pub(crate) const LOOK_HANGS_MS: u64 = 5_000;

// --- Cache -----------------------------------------------------------------------------------

/// Files that list packages, and include each other.
pub(crate) const PACKAGE_FILES_MAX: usize = 64;
/// Bytes of one of them.
pub(crate) const PACKAGE_FILE_BYTES_MAX: u64 = 8 << 20;
