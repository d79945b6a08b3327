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
/// Levels of subdirectories that are searched for checkpoints, or for the files of one.
pub const CHECKPOINT_DEPTH_MAX: usize = 4;
/// Directory entries after which that search enters no more subdirectories.
pub const CHECKPOINT_ENTRIES_MAX: usize = 100_000;
/// Notes about its checkpoints that an attempt starts with. Further ones are dropped.
pub const CHECKPOINT_NOTES_MAX: usize = 8;
/// How those notes begin in the log of the prepare steps, where `yard why` finds them.
pub const CHECKPOINT_NOTE_PREFIX: &str = "checkpoint: ";
