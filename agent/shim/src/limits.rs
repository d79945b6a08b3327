//! Limits that only this crate enforces, and a re-export of the shared limits of `yard-common`.

pub(crate) use yard_common::limits::*;

// --- Shims -----------------------------------------------------------------------------------

/// The maximum length of the path of a shim's directory.
pub(crate) const SHIM_PATH_BYTES_MAX: usize = 4_096;
/// How many tasks of a chain may start after the last task whose exit is durable on disk. After a
/// power loss, that many further tasks are assumed to have started.
pub(crate) const SHIM_STARTS_AHEAD_MAX: u32 = 32;
/// How long the shim may delay reports of task starts and exits in order to send them in one batch,
/// in milliseconds. An exit is reported immediately if no further task starts after it.
pub(crate) const SHIM_BATCH_DELAY_MS: u64 = 20;
/// How long the shim waits for the agent to make a task's exit durable, in milliseconds. After
/// that, the shim flushes its own record of the exit.
pub(crate) const SHIM_FLUSH_DELAY_MS: u64 = 25;
const _: () = assert!(SHIM_BATCH_DELAY_MS < SHIM_FLUSH_DELAY_MS);
/// How long the ranks of a node may keep running after one of them has failed, in milliseconds. A
/// shorter grace period of the job takes precedence. If the ranks' stacks are sampled first,
/// `FAILURE_SAMPLING_MS_MAX` is added.
pub(crate) const SIBLING_RANK_GRACE_MS: u64 = 5_000;
/// How long the stop signal may be delayed after a gang's failure in order to sample the ranks'
/// stacks, in milliseconds. Samples that take longer are dropped.
pub(crate) const FAILURE_SAMPLING_MS_MAX: u64 = 2_000;
/// How many concurrent remote commands a job's launcher may request from one shim. A launcher such
/// as `mpirun` uses them, in place of `ssh`, to start processes on other nodes.
pub(crate) const REMOTE_COMMANDS_MAX: usize = 1_024;
/// The maximum number of arguments of one remote command.
pub(crate) const REMOTE_COMMAND_ARGUMENTS_MAX: usize = 1_024;
/// The maximum size of one remote command request. Linux cannot pass a longer command line to a
/// shell.
pub(crate) const REMOTE_COMMAND_BYTES_MAX: usize = 128 * 1024;
/// How many remote command requests a shim holds in memory, partly read or waiting to run. Further
/// ones stay in their sockets, whose buffers are charged to the job's memory.
pub(crate) const REMOTE_COMMANDS_BUFFERED_MAX: usize = 8;
/// The maximum length of one PMI line from an MPI rank to its shim. Libraries send at most 1 KiB.
pub(crate) const PMI_LINE_BYTES_MAX: usize = 4 * 1024;
/// The maximum total size of the data that the ranks of a gang exchange through PMI or PMIx. Each
/// rank contributes a few KiB.
pub(crate) const PMI_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The size limit for reading the file in which a shim records its state changes, such as the
/// starts and exits of tasks.
pub(crate) const SHIM_RECORD_FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// The lower bound of an assignment's default limit on processes and threads (`pids.max`).
pub(crate) const ASSIGNMENT_PIDS_MIN: u32 = 1_024;

// --- Log export ------------------------------------------------------------------------------

/// How many files one log export process keeps open. It closes the least recently used ones.
pub(crate) const LOG_EXPORT_OPEN_FILES_MAX: usize = 64;
/// How long creating a job's log export directory may take before the attempt fails, in
/// milliseconds.
pub(crate) const LOG_EXPORT_DIR_TIMEOUT_MS: u64 = 30 * 1_000;

// --- Usage samples and exec sessions ---------------------------------------------------------

/// The maximum number of assignments per node whose resource usage is sampled.
pub(crate) const SAMPLED_ASSIGNMENTS_MAX: usize = 4_096;
/// How many concurrent `yard exec` sessions one assignment may have. Further ones are rejected.
pub(crate) const EXEC_SESSIONS_MAX: usize = 16;

// --- Stall detection -------------------------------------------------------------------------

/// How many TCP connections of a node, and how many sockets of an assignment, are scanned for
/// traffic. It also limits the open files that are checked per process.
pub(crate) const SAMPLED_SOCKETS_MAX: usize = 262_144;

// --- Checkpoints -----------------------------------------------------------------------------

/// The minimum interval at which a shim forwards checkpoint reports to the Raft log, in
/// milliseconds. If several reports arrive within one interval, only the last is forwarded. This is
/// also the minimum interval between periodic checkpoint requests, and between scans for new
/// checkpoints.
pub(crate) const CHECKPOINT_INTERVAL_MS_MIN: u64 = 1_000;
/// How many processes of a job on one node may wait for the reply to a checkpoint report. Further
/// ones are rejected.
pub(crate) const CHECKPOINT_WAITERS_MAX: usize = 256;
/// How long creating a directory that the job file names, such as `checkpoint.dir`, may take, in
/// milliseconds. This is also the shortest timeout for choosing the checkpoint to resume from.
pub(crate) const JOB_DIRECTORY_TIMEOUT_MS: u64 = 60_000;
/// How many levels of subdirectories are searched for checkpoints, or for the files of one
/// checkpoint.
pub(crate) const CHECKPOINT_DEPTH_MAX: usize = 4;
/// The number of directory entries after which a scan for checkpoints lists no more subdirectories.
pub(crate) const CHECKPOINT_ENTRIES_MAX: usize = 100_000;
/// How many notes the user gets at the start of an attempt about the choice of the checkpoint to
/// resume from, for example that a checkpoint is incomplete. Further notes are dropped.
pub(crate) const CHECKPOINT_NOTES_MAX: usize = 8;

// --- Chains ----------------------------------------------------------------------------------

/// How many files and directories of a sandbox are checked for changes before the next task of a
/// chain reuses it. If a sandbox has more, it is not reused, and so runs only one task.
pub(crate) const REUSED_SANDBOX_ENTRIES_MAX: usize = 1_000_000;
/// Up to this many files and directories of a sandbox are read again before each task. More are
/// watched for changes, which takes one of the user's few `inotify` instances.
pub(crate) const UNWATCHED_SANDBOX_ENTRIES_MAX: usize = 32;

// --- Metrics ---------------------------------------------------------------------------------

/// How many connections to an assignment's metrics socket may be open. Further ones are rejected.
pub(crate) const METRIC_CLIENTS_MAX: usize = 256;
/// How many directory entries are searched below `metrics.tensorboard`. If there are more, the job
/// gets a warning.
pub(crate) const METRIC_DIRECTORY_ENTRIES_MAX: usize = 10_000;

// --- Progress --------------------------------------------------------------------------------

/// How many new bytes of an attempt's logs are searched for step counters in one sampling round. If
/// there are more, only the end of each log is read.
pub(crate) const PROGRESS_LOG_BYTES_MAX: u64 = 256 << 10;
/// How many step reports of an attempt may wait for the next sampling round. Each report covers the
/// training steps in one of the attempt's metric files. A further report replaces the newest one.
pub(crate) const PENDING_STEP_REPORTS_MAX: usize = 64;
/// The maximum size of a saved progress tracker. A restarted agent ignores a larger one, and reads
/// the end of the logs instead.
pub(crate) const PROGRESS_TRACKER_BYTES_MAX: usize = 8 << 20;
