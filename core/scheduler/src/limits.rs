//! Limits that only this crate enforces, and those of `yard-common`, which crates share.

pub(crate) use yard_common::limits::*;

// --- Holds and preemption --------------------------------------------------------------------

/// The wait after which the hold of the first job in line extends to one more node, if attempts
/// without a time limit are in its way.
pub(crate) const HOLD_EXTENSION_MS: u64 = 30_000;
/// The nodes that such a hold extends to at most.
pub(crate) const HOLD_EXTENSION_NODES_MAX: u64 = 256;
/// The best-fitting nodes among which a task chooses the one where it strands the fewest GPUs.
pub(crate) const PACKING_CANDIDATES_MAX: usize = 16;
/// How many more nodes than it needs a preempting task compares.
pub(crate) const VICTIM_SAMPLE_NODES: usize = 64;
/// The nodes that all searches for victims price in one round. Later tasks only get holds.
pub(crate) const VICTIM_NODES_MAX: usize = 50_000;
/// The work that a restart is assumed to cost a victim, in addition to its unsaved work.
pub(crate) const RESTART_COST_MS: u64 = 60_000;

// --- Cache -----------------------------------------------------------------------------------

/// The size from which copying takes minutes. To avoid such a copy, a job may occupy an idle node.
pub(crate) const LOCALITY_LARGE_BYTES: u64 = 16 << 30;
/// How many nodes with a cached item are examined for a job that needs it. If more nodes have the
/// item, different jobs examine different nodes.
pub(crate) const LOCALITY_CANDIDATES_MAX: usize = 64;

/// How many ends of reservations are tried as the start of a task that they block.
pub(crate) const RESERVATION_ENDS_MAX: usize = 8;
