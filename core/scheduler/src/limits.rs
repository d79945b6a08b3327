//! Limits that only this crate enforces, and those of `yard-common`, which crates share.

pub(crate) use yard_common::limits::*;

// --- Members ---------------------------------------------------------------------------------

/// Waiting tasks that choose the nodes that they keep from those behind them, in one round of the
/// scheduler. The next one keeps all that it could use.
pub(crate) const CLAIMS_MAX: u32 = 256;

// --- Cache -----------------------------------------------------------------------------------

/// What takes minutes to copy: for so much a job also begins a machine that is wholly free.
pub(crate) const LOCALITY_LARGE_BYTES: u64 = 16 << 30;
/// Nodes that have a thing and are looked at for a job that needs it. Where more have it, each job
/// looks at others.
pub(crate) const LOCALITY_LOOKS_MAX: usize = 64;
