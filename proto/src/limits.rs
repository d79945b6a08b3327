//! Limits that only this crate enforces.

// --- Wire ------------------------------------------------------------------------------------

/// What a refusal takes of the headers of a response, as they travel; problems past it are counted.
/// Clients on gRPC's C core, such as those in Python and C++, take 8 KiB of headers in all.
pub(crate) const STATUS_BYTES_MAX: usize = 7 * 1024;
