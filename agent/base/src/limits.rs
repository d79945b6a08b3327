//! The limits that only this crate enforces. Also re-exports the shared limits of `yard-common`.

pub(crate) use yard_common::limits::*;

// --- Agent state and disk use ----------------------------------------------------------------

/// The most bytes that may be queued for sending on one connection of a shim. Beyond that, the peer
/// is disconnected, and receives the current state when it reconnects.
pub(crate) const SHIM_SEND_QUEUE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The size limit of one record in a file of the agent or a shim. A longer record counts as damage.
pub(crate) const RECORD_BYTES_MAX: usize = 1024 * 1024;
/// How much the agent's state log may grow before it is compacted.
pub(crate) const STATE_LOG_GROWTH_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// The margin in the disk space that is reserved for growth of the agent's state log (see the
/// module `store`). The reserve is the size of the last snapshot plus this margin, which is enough
/// for the changes of a few hundred assignments between compactions.
pub(crate) const STATE_LOG_RESERVE_MARGIN_BYTES: u64 = 256 * 1024;
/// The minimum size that a directory entry counts as, since even an empty file uses disk space.
pub(crate) const DISK_ENTRY_BYTES_MIN: u64 = 512;
/// The directory depth up to which disk usage is measured. A deeper tree exceeds any quota.
pub(crate) const DIRECTORY_DEPTH_MAX: usize = 256;
/// How long the trash sweeper (see `tree::sweep`) works on one tree before it moves to the next, in
/// milliseconds.
pub(crate) const SWEEP_TIME_SLICE_MS: u64 = 60_000;
/// The most removal failures that the trash sweeper reports.
pub(crate) const SWEEP_REPORTED_FAILURES_MAX: usize = 16;

// --- Logs of ranks ---------------------------------------------------------------------------

/// The disk usage, in percent, above which the logs of finished jobs are removed, oldest first.
pub(crate) const LOG_DISK_PERCENT_MAX: u64 = 80;
/// The percentage of the disk that logs of finished jobs may always use, however full the disk is.
pub(crate) const LOG_GUARANTEED_DISK_PERCENT: u64 = 1;
/// The most attempts that one scan selects for log removal.
pub(crate) const LOG_REMOVAL_BATCH_MAX: usize = 4_096;
/// The smallest size limit of a rank's log file. A lower limit in a job is raised to this.
pub(crate) const LOG_LIMIT_BYTES_MIN: u64 = 64 * 1024;
/// The most timestamps recorded per log stream. Beyond that, the older ones are thinned out.
pub(crate) const LOG_TIMESTAMPS_MAX: usize = 4_096;
/// The most switches between an attempt's log streams that are recorded to preserve the order of
/// writes (see `logs::write_order`). Beyond that, the older ones are thinned out.
pub(crate) const LOG_STREAM_SWITCHES_MAX: usize = 16_384;

// --- Results of jobs -------------------------------------------------------------------------

/// The most paths of checkpoints and outputs that are recorded for one attempt (see the module
/// `result_paths`).
pub(crate) const RESULT_PATHS_MAX: usize = 256;

/// The limit on the total size of the PyTorch flight recorder dumps that are kept for one attempt
/// on a node. A dump that does not fit is reported as not kept.
pub(crate) const FLIGHT_RECORDER_BYTES_MAX: u64 = 64 << 20;
/// How many entries of an assignment's flight recorder directory are examined.
pub(crate) const FLIGHT_RECORDER_ENTRIES_MAX: usize = 1_024;

// --- Cache -----------------------------------------------------------------------------------

/// The minimum size of a cache entry that is reported to the leader. Fetching a smaller one takes a
/// second or two at most, so its location does not matter for scheduling.
pub(crate) const LOCALITY_BYTES_MIN: u64 = 64 << 20;
/// The most cached trees of code and inputs. Each costs time in every scan of the cache.
pub(crate) const CACHED_TREES_MAX: usize = 10_000;

const _: () = assert!(SHIM_MESSAGE_BYTES_MAX < SHIM_SEND_QUEUE_BYTES_MAX);

/// Files that are flushed one by one. For more, the whole file system is flushed.
pub(crate) const SEPARATELY_FLUSHED_FILES_MAX: usize = 128;
