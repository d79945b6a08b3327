//! The limits that only this crate enforces, and a re-export of the shared limits of `yard-common`.

pub(crate) use yard_common::limits::*;

// --- Holds and preemption --------------------------------------------------------------------

/// If attempts without a time limit block the first waiting job, that job's hold extends to one
/// more node per interval of this length. With fair share, once the extension is as large as
/// the original hold, it gains only one node each time the wait doubles.
pub(crate) const HOLD_EXTENSION_INTERVAL_MS: u64 = 30_000;
/// The maximum number of nodes by which a hold is extended in total.
pub(crate) const HOLD_EXTENSION_NODES_MAX: u64 = 256;
/// How many of the best-fitting nodes are compared for a task. The task gets the node where it
/// strands the fewest GPUs. A free GPU is stranded if its node lacks the CPUs or memory to use it.
pub(crate) const PACKING_CANDIDATES_MAX: usize = 16;
/// When victims are chosen for a preemption: how many more nodes are sampled than the task needs.
pub(crate) const VICTIM_SAMPLE_EXTRA_NODES: usize = 64;
/// How many different orderings of the sampled nodes are tried, until one frees enough nodes. The
/// first ordering starts with the nodes that are cheapest to free.
pub(crate) const VICTIM_ORDERS_MAX: usize = 4;
/// How many nodes one round may examine for preemption victims. After that, tasks get holds instead
/// of preempting.
pub(crate) const VICTIM_EXAMINED_NODES_MAX: usize = 50_000;
/// The time that a preempted attempt is assumed to lose to its restart, in addition to its unsaved
/// work.
pub(crate) const RESTART_COST_MS: u64 = 60_000;
/// The time that is added to the cost of preempting an attempt if its job has opted out of
/// preemption, so that a guarantee is reclaimed from the other jobs first.
pub(crate) const OPT_OUT_COST_MS: u64 = 24 * 3_600_000;
/// An attempt that is already stopping *stops promptly* if it will release its resources within
/// this time. A task that needs those resources then waits for them. If the stop takes longer, the
/// scheduler also considers preempting another attempt.
pub(crate) const PROMPT_STOP_MS_MAX: u64 = 120_000;
/// An attempt that still holds its resources this long after its deadline is overdue. Other victims
/// are then chosen in its place.
pub(crate) const STOP_OVERDUE_AFTER_MS: u64 = 10_000;

// --- Locality --------------------------------------------------------------------------------

/// Copying at least this much data takes minutes. To avoid such a copy, a job may get a node that
/// packing would otherwise keep free: an idle one, or one whose GPUs the job does not need.
pub(crate) const SLOW_COPY_BYTES_MIN: u64 = 16 << 30;
/// How many nodes with a cached item are examined for a job that needs it. If more nodes have the
/// item, different jobs examine different nodes.
pub(crate) const LOCALITY_CANDIDATES_MAX: usize = 64;

// --- Reservations ----------------------------------------------------------------------------

/// If reservations block a task, up to this many of their end times are tried as its start time.
pub(crate) const RESERVATION_END_TRIES_MAX: usize = 8;
