//! Limits that only this crate enforces.

/// The most calls of one kind that a provider's driver makes concurrently. Further calls wait.
pub(crate) const CONCURRENT_CALLS_MAX: u32 = 16;
/// The state of one VM is polled at most once per this interval, on average. This matches Azure's
/// rate limit.
pub(crate) const POLL_INTERVAL_MS: u64 = 5_000;
/// The most polls of one VM in a burst that ignores [`POLL_INTERVAL_MS`]. Azure allows 36.
pub(crate) const POLL_BURST_MAX: u64 = 24;
/// The longest delay before a failed call is retried.
pub(crate) const CALL_RETRY_DELAY_MS_MAX: u64 = 30_000;
/// The longest delay before the provider resends an observation (a report about a VM) to the
/// leader.
pub(crate) const OBSERVATION_RESEND_DELAY_MS_MAX: u64 = 60_000;
/// The most unknown VMs that are tracked and reported. An unknown VM has the cluster's tag, but
/// belongs to none of its machines. Further ones are reported once these are deleted.
pub(crate) const UNKNOWN_VMS_MAX: usize = 64;

/// The window in which machine repairs (reboots and replacements) are counted.
pub(crate) const MACHINE_REPAIR_WINDOW_MS: u64 = 10 * 60_000;
/// The most machine repairs per window, in percent of the pool's machines. Further ones wait.
pub(crate) const MACHINE_REPAIRS_PERCENT_MAX: usize = 20;
/// The number of machine repairs per window that is allowed even in a small pool.
pub(crate) const MACHINE_REPAIR_ALLOWANCE_MIN: usize = 4;

/// An idle machine with an old agent is replaced only while less than this share of its pool is
/// missing, starting or leaving, in percent. A small pool replaces one machine at a time.
pub(crate) const AGENT_REPLACEMENTS_PERCENT_MAX: usize = 20;
/// The same limit for a large pool, as a number of machines.
pub(crate) const AGENT_REPLACEMENTS_MAX: usize = 16;

// The replicated state must keep the time of each machine repair for the whole window.
const _: () = assert!(MACHINE_REPAIR_WINDOW_MS <= yard_core::limits::POOL_REPAIR_RETENTION_MS);
