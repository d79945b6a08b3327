//! Limits of what clouds announce of their machines.

/// The name of a notice, for people.
pub const NOTICE_BYTES_MAX: usize = 128;
/// An answer of a metadata service: events for a thousand machines fit.
pub const METADATA_BYTES_MAX: usize = 1 << 20;
/// Nodes of which it is told for one job that they are drained, or have a notice.
pub const LEAVING_TOLD_MAX: usize = 8;
