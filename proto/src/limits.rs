//! Limits that only this crate enforces.

/// The most bytes that an error's encoded message and details may take in the response headers.
/// Clients based on gRPC's C core, such as those for Python and C++, accept only 8 KiB of headers.
/// If a job file has more problems than fit, the rest are omitted, and only their count is sent.
pub(crate) const STATUS_BYTES_MAX: usize = 7 * 1024;
