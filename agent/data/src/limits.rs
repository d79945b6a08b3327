//! The limits that only this crate enforces. Also re-exports the shared limits of `yard-common`.

pub(crate) use yard_common::limits::*;

// --- Path checks -----------------------------------------------------------------------------

/// The interval between checks of a path that exists, in milliseconds.
pub(crate) const PRESENT_PATH_CHECK_INTERVAL_MS: u64 = 10_000;
/// The interval between checks of a path that is missing, in milliseconds.
pub(crate) const MISSING_PATH_CHECK_INTERVAL_MS: u64 = 2_000;
/// The timeout of a path check, in milliseconds. A path on an unresponsive mount counts as missing.
pub(crate) const PATH_CHECK_TIMEOUT_MS: u64 = 5_000;

// --- Packages --------------------------------------------------------------------------------

/// The maximum number of requirements files of a job, counting those that other files include.
pub(crate) const PACKAGE_FILES_MAX: usize = 64;
/// The size limit of one file that lists packages.
pub(crate) const PACKAGE_FILE_BYTES_MAX: u64 = 8 << 20;
