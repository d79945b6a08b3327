//! The limits that only this crate enforces, and a re-export of the shared limits of `yard-common`.

pub(crate) use yard_common::limits::*;

// --- Holds and preemption --------------------------------------------------------------------

/// Each time that the first job in line has waited this long, its hold extends to one more node, if
/// attempts without a time limit block the job.
pub(crate) const HOLD_EXTENSION_INTERVAL_MS: u64 = 30_000;
/// The maximum number of nodes that such an extension adds.
pub(crate) const HOLD_EXTENSION_NODES_MAX: u64 = 256;
/// How many of the best-fitting nodes a task compares, to choose the one where it leaves the fewest
/// GPUs without CPUs or memory.
pub(crate) const PACKING_CANDIDATES_MAX: usize = 16;
/// How many nodes a preempting task compares in addition to the number that it needs.
pub(crate) const VICTIM_SAMPLE_EXTRA_NODES: usize = 64;
/// How many nodes all searches for victims may examine in one round. Later tasks only get holds.
pub(crate) const VICTIM_NODES_MAX: usize = 50_000;
/// The work that a restart is assumed to cost a victim, in addition to its unsaved work.
pub(crate) const RESTART_COST_MS: u64 = 60_000;

// --- Locality --------------------------------------------------------------------------------

/// The data size from which a copy takes minutes. To avoid such a copy, a job may occupy an idle
/// node.
pub(crate) const LOCALITY_LARGE_BYTES: u64 = 16 << 30;
/// How many nodes with a cached item are examined for a job that needs it. If more nodes have the
/// item, different jobs examine different nodes.
pub(crate) const LOCALITY_CANDIDATES_MAX: usize = 64;

/// If reservations block a task, this many of their end times are tried as its start.
pub(crate) const RESERVATION_ENDS_MAX: usize = 8;
