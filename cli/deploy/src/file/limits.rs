//! The limits of a cluster file. Its size and depth have the limits of a job file.

/// The most hosts, after ranges are expanded.
pub(super) const HOSTS_MAX: usize = 1_000;
/// The most administrators, and the most other users.
pub(super) const USERS_MAX: usize = 1_000;
/// The most pools.
pub(super) const POOLS_MAX: usize = 100;
/// The most files that are copied for one daemon.
pub(super) const DAEMON_FILES_MAX: usize = 64;
/// The longest host name, login or file name.
pub(super) const WORD_BYTES_MAX: usize = 253;
/// The longest `user@host:port`, before its ranges are expanded.
pub(super) const PATTERN_BYTES_MAX: usize = 4_096;
/// The most errors, and the most warnings, that are reported in full.
pub(super) const PROBLEMS_MAX: usize = 100;
