//! Limits of checkpoints, and of what jobs report of them.

/// Where a checkpoint is, as a job reports it. A longer one is refused.
pub const CHECKPOINT_URI_BYTES_MAX: usize = 1_024;
/// How long a stop waits for a checkpoint, whatever the job asks for, in milliseconds: an hour.
pub const CHECKPOINT_WAIT_MS_MAX: u64 = 3_600 * 1_000;
/// Tasks of a job whose checkpoints are remembered beyond their end. Of more, that of a task goes
/// when the task ends.
pub const CHECKPOINTS_ENDED_MAX: usize = 16;
/// Between two checkpoints of a node that go into the log, in milliseconds; of those that come
/// meanwhile, the last one goes. A job is not asked for them more often either.
pub const CHECKPOINT_PAUSE_MS: u64 = 1_000;
/// Processes of a job on one node that wait for the answer to a report. One more is refused.
pub const CHECKPOINT_WAITERS_MAX: usize = 256;
/// How long it may take to make the directory of an attempt's checkpoints, in milliseconds.
pub const CHECKPOINT_DIR_MS: u64 = 60_000;
