//! Limits that only this crate enforces, and those of `yard-common`, which crates share.

pub(crate) use yard_common::limits::*;

// --- Machines --------------------------------------------------------------------------------

/// Bytes that wait to be sent to one peer of a shim; beyond it the peer is dropped, and finds the
/// present state when it comes back.
pub(crate) const SHIM_BACKLOG_BYTES_MAX: usize = 4 * 1024 * 1024;
/// One record in a file of the agent or a shim; a longer one is damage.
pub(crate) const RECORD_BYTES_MAX: usize = 1024 * 1024;
/// What an agent's log may hold beyond its last compaction before it is written anew.
pub(crate) const AGENT_LOG_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// What an agent keeps of its disk for its log, twice, beside what is in it: room for the changes
/// of some hundred assignments, until the log is written anew.
pub(crate) const AGENT_RESERVE_BYTES: u64 = 256 * 1024;
/// What an entry of a directory counts at the least: one without bytes takes room too.
pub(crate) const DISK_ENTRY_BYTES: u64 = 512;
/// How deep the directories of a job may lie that has a bound; a deeper tree is beyond it.
pub(crate) const DISK_DEPTH_MAX: usize = 256;
/// How long that process works on one tree, in milliseconds, until the next one has its turn.
pub(crate) const SWEEP_TURN_MS: u64 = 60_000;
/// Trees that do not go of which it says why.
pub(crate) const SWEEP_TOLD_MAX: usize = 16;

// --- Output of ranks -------------------------------------------------------------------------

/// How much of its disk a node may have used, in percent, before output of ended jobs goes, the
/// oldest first.
pub(crate) const LOG_DISK_PERCENT_MAX: u64 = 80;
/// What such output may take of the disk in any case, in percent.
pub(crate) const LOG_SPARED_PERCENT: u64 = 1;
/// Attempts whose output is chosen at a time to be removed; then the next ones are looked for.
pub(crate) const LOGS_REMOVED_MAX: usize = 4_096;
/// The least that a file of a rank may hold; what a job asks for below it is not kept to.
pub(crate) const LOG_BOUND_BYTES_LEAST: u64 = 64 * 1024;
/// Marks of when bytes of a stream were written; of the older ones some go beyond it.
pub(crate) const LOG_MARKS_MAX: usize = 4_096;
/// Notes of which stream of an attempt went on when; of the older ones some go beyond it.
pub(crate) const LOG_TURNS_MAX: usize = 16_384;

// --- Cache -----------------------------------------------------------------------------------

/// What is smaller is not told: to have it anew takes less than a second or two.
pub(crate) const LOCALITY_BYTES_MIN: u64 = 64 << 20;

const _: () = assert!(SHIM_MESSAGE_BYTES_MAX < SHIM_BACKLOG_BYTES_MAX);
/// Paths in the `result_paths` of one attempt; further ones are not recorded.
pub(crate) const RESULT_PATHS_MAX: usize = 256;
