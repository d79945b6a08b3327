//! Limits that only this crate enforces.

// --- Wire ------------------------------------------------------------------------------------

/// The encoded size of an error's message and details in the response headers. Problems that do not
/// fit are only counted. Clients based on gRPC's C core, such as those for Python and C++, accept 8
/// KiB of headers in total.
pub(crate) const STATUS_BYTES_MAX: usize = 7 * 1024;
