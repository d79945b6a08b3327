//! Limits that only this crate enforces.

// --- Wire ------------------------------------------------------------------------------------

/// The most bytes that an error's encoded message and details may take in the response headers.
/// Clients based on gRPC's C core, such as those for Python and C++, accept only 8 KiB of headers.
/// Of a job file's problems that do not fit, only the number is sent.
pub(crate) const STATUS_BYTES_MAX: usize = 7 * 1024;
