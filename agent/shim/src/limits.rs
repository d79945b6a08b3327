//! Limits that only this crate enforces, and a re-export of the shared limits of `yard-common`.

pub(crate) use yard_common::limits::*;

// --- Shims -----------------------------------------------------------------------------------

/// The length of the path of a shim's directory.
pub(crate) const SHIM_PATH_BYTES_MAX: usize = 4_096;
/// How many tasks of a chain may start beyond the last exit that is durable on disk. After a power
/// loss, this many tasks after the last known exit count as started.
pub(crate) const SHIM_STARTS_AHEAD_MAX: u32 = 32;
/// How long the reports of task starts and exits may be delayed to send them in one batch, in
/// milliseconds. An exit after which no task starts is reported immediately.
pub(crate) const SHIM_BATCH_DELAY_MS: u64 = 20;
/// How long an exit may wait for the agent to make it durable, in milliseconds; then the shim
/// flushes its record itself.
pub(crate) const SHIM_FLUSH_DELAY_MS: u64 = 25;
const _: () = assert!(SHIM_BATCH_DELAY_MS < SHIM_FLUSH_DELAY_MS);
/// How long the ranks of a node may keep running after one of them has failed, in milliseconds. A
/// shorter grace period of the job takes precedence.
pub(crate) const SIBLING_RANK_GRACE_MS: u64 = 5_000;
/// Concurrent remote commands that a job's launcher may request from one shim.
pub(crate) const REMOTE_COMMANDS_MAX: usize = 1_024;
/// Arguments of one remote command.
pub(crate) const REMOTE_COMMAND_ARGUMENTS_MAX: usize = 1_024;
/// The size of one remote command request. Linux passes no longer command line to a shell.
pub(crate) const REMOTE_COMMAND_BYTES_MAX: usize = 128 * 1024;
/// Remote command requests that a shim holds in memory: partly read, or waiting to run. Further
/// ones stay in their sockets, where they count as the job's memory.
pub(crate) const REMOTE_COMMANDS_BUFFERED_MAX: usize = 8;
/// The length of one PMI line from an MPI rank to its shim. Libraries send at most 1 KiB.
pub(crate) const PMI_LINE_BYTES_MAX: usize = 4 * 1024;
/// The total size of the data that the ranks of a gang exchange through PMI or PMIx. Each rank
/// contributes a few KiB.
pub(crate) const PMI_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The largest record file of a shim that is read.
pub(crate) const SHIM_RECORD_FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// The lowest default limit on the processes and threads of an assignment.
pub(crate) const ASSIGNMENT_PIDS_MIN: u32 = 1_024;

// --- Log export ------------------------------------------------------------------------------

/// Files that one log export process keeps open. It closes the least recently used ones.
pub(crate) const LOG_EXPORT_FILES_MAX: usize = 64;
/// How long creating a job's log export directory may take before the attempt fails, in
/// milliseconds.
pub(crate) const LOG_EXPORT_DIR_TIMEOUT_MS: u64 = 30 * 1_000;

// --- Usage samples and exec sessions ---------------------------------------------------------

/// Assignments per node whose resource usage is sampled.
pub(crate) const SAMPLED_ASSIGNMENTS_MAX: usize = 4_096;
/// Concurrent `yard exec` sessions of one assignment. Further ones are rejected.
pub(crate) const EXEC_SESSIONS_MAX: usize = 16;

// --- Stall detection -------------------------------------------------------------------------

/// TCP connections of a node, and open files of an assignment, that are scanned for traffic.
pub(crate) const STALL_SOCKETS_MAX: usize = 262_144;

// --- Checkpoints -----------------------------------------------------------------------------

/// The minimum interval between two checkpoint reports of a node that enter the Raft log, in
/// milliseconds. Of the reports in between, only the last is sent. Also the minimum interval
/// between periodic checkpoint requests, and between scans for new checkpoints.
pub(crate) const CHECKPOINT_INTERVAL_MS_MIN: u64 = 1_000;
/// Processes of a job on one node that wait for the reply to a report. Further ones are rejected.
pub(crate) const CHECKPOINT_WAITERS_MAX: usize = 256;
/// How long creating the directory of an attempt's checkpoints may take, in milliseconds.
pub(crate) const CHECKPOINT_DIR_TIMEOUT_MS: u64 = 60_000;
/// Levels of subdirectories that are searched for checkpoints, or for the files of one checkpoint.
pub(crate) const CHECKPOINT_DEPTH_MAX: usize = 4;
/// Directory entries after which that search enters no more subdirectories.
pub(crate) const CHECKPOINT_ENTRIES_MAX: usize = 100_000;
/// Notes about checkpoints that are shown at the start of an attempt. Further ones are dropped.
pub(crate) const CHECKPOINT_NOTES_MAX: usize = 8;

// --- Metrics ---------------------------------------------------------------------------------

/// Open connections to the metrics socket of an assignment. Further ones are rejected.
pub(crate) const METRIC_CLIENTS_MAX: usize = 256;
/// Directory entries that are searched below `metrics.tensorboard`. If there are more, the job gets
/// a warning.
pub(crate) const METRIC_DIRECTORY_ENTRIES_MAX: usize = 10_000;
