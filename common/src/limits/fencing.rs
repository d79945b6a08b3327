//! Limits of what ends the ranks of a machine that is cut off.

/// Nodes that decide together whether one of them goes on while nobody leads, itself included.
/// Larger fleets ask so many, spread over all of them.
pub const ARBITERS_MAX: usize = 15;
/// Promises that an arbiter keeps; the oldest go. It is asked for some fifteen nodes, and a promise
/// matters until the ranks of that node have ended.
pub const ARBITER_PROMISES_MAX: usize = 256;
/// How long `fenced` ranks outlive the last renewal of a machine that is cut off.
pub const FENCE_MS: u64 = 60_000;
/// The same under a single coordinator: where agents cannot ask each other, its restart would
/// end all jobs.
pub const FENCE_ALONE_MS: u64 = 3_600_000;
/// The shortest time that a pool may set in their place.
pub const FENCE_MS_MIN: u64 = 10_000;
/// The longest one.
pub const FENCE_MS_MAX: u64 = FENCE_ALONE_MS;
/// How long before their end by the fence ranks get their stop signal, at most. Each second of it
/// is one less in which a network may heal.
pub const FENCE_GRACE_MS_MAX: u64 = 10_000;
