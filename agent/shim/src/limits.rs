//! Limits that only this crate enforces, and those of `yard-common`, which crates share.

pub(crate) use yard_common::limits::*;

// --- Machines --------------------------------------------------------------------------------

/// The path of a shim's directory.
pub(crate) const SHIM_PATH_BYTES_MAX: usize = 4_096;
/// Tasks of a chain that may start ahead of what is on disk. After a loss of power this many
/// count as started beyond the last one that is known to have ended.
pub(crate) const SHIM_STARTS_AHEAD: u32 = 32;
/// How long starts and ends of tasks may wait to be told together, in milliseconds. An end after
/// which nothing starts waits for nothing.
pub(crate) const SHIM_HOLD_MS: u64 = 20;
/// How long an exit may wait for the agent to make it durable, in milliseconds; then the shim
/// flushes its record itself.
pub(crate) const SHIM_FLUSH_MS: u64 = 25;
/// How long ranks of a node may go on after one of them failed, in milliseconds, if the job's own
/// grace is not shorter.
pub(crate) const SIBLING_GRACE_MS: u64 = 5_000;
/// Programs that other nodes of a gang may start at a time in one assignment.
pub(crate) const HELPERS_MAX: usize = 1_024;
/// Words of one such program.
pub(crate) const HELPER_WORDS_MAX: usize = 1_024;
/// One request for such a program: a shell takes no longer line.
pub(crate) const HELPER_BYTES_MAX: usize = 128 * 1024;
/// Such requests that a shim reads, or has read and cannot fulfil yet. The others wait in their
/// sockets, where they are memory of the job.
pub(crate) const HELPERS_IN_HAND_MAX: usize = 8;
/// One line that a rank of MPI says to its shim, by PMI. Libraries make none above 1 KiB.
pub(crate) const PMI_LINE_BYTES_MAX: usize = 4 * 1024;
/// What the ranks of a gang tell each other that way: some KiB each.
pub(crate) const PMI_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A file of shim records as it is read back.
pub(crate) const SHIM_RECORD_FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Processes and threads that an assignment may have at the least, if its job does not say.
pub(crate) const ASSIGNMENT_PIDS_MIN: u32 = 1_024;

// --- Output in a directory of the user's -----------------------------------------------------

/// Files that one process that delivers has open; it closes those that it used longest ago.
pub(crate) const LOG_EXPORT_FILES_MAX: usize = 64;
/// How long it may take to make the directory of a job's output, in milliseconds; then the attempt
/// fails.
pub(crate) const LOG_EXPORT_DIR_MS: u64 = 30 * 1_000;

// --- An agent and its coordinator ------------------------------------------------------------

/// Assignments of which a node keeps samples.
pub(crate) const SAMPLED_MAX: usize = 4_096;
/// Programs that people run at a time beside the ranks of one assignment; further ones are refused.
pub(crate) const EXEC_SESSIONS_MAX: usize = 16;

// --- Silence of attempts ---------------------------------------------------------------------

/// Connections of a machine, and files of an assignment, that are looked at for their bytes.
pub(crate) const STALL_SOCKETS_MAX: usize = 262_144;

// --- Checkpoints -----------------------------------------------------------------------------

/// Between two checkpoints of a node that go into the log, in milliseconds; of those that come
/// meanwhile, the last one goes. A job is not asked for them more often either.
pub(crate) const CHECKPOINT_PAUSE_MS: u64 = 1_000;
/// Processes of a job on one node that wait for the answer to a report. One more is refused.
pub(crate) const CHECKPOINT_WAITERS_MAX: usize = 256;
/// How long it may take to make the directory of an attempt's checkpoints, in milliseconds.
pub(crate) const CHECKPOINT_DIR_MS: u64 = 60_000;
/// Levels of subdirectories that are searched for checkpoints, or for the files of one.
pub(crate) const CHECKPOINT_DEPTH_MAX: usize = 4;
/// Directory entries after which that search enters no more subdirectories.
pub(crate) const CHECKPOINT_ENTRIES_MAX: usize = 100_000;
/// Notes about its checkpoints that an attempt starts with. Further ones are dropped.
pub(crate) const CHECKPOINT_NOTES_MAX: usize = 8;

const _: () = assert!(SHIM_HOLD_MS < SHIM_FLUSH_MS);

/// Open connections to the metrics socket of an assignment. Further ones are rejected.
pub(crate) const METRIC_CLIENTS_MAX: usize = 256;
/// Entries that are searched below `metrics.tensorboard`. Above it, the job gets a warning.
pub(crate) const METRIC_DIRECTORY_ENTRIES_MAX: usize = 10_000;
