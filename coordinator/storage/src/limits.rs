//! Limits of the Raft log, snapshots and lease promises on disk.

/// Bytes of log space that a coordinator with a nearly full disk keeps free for Raft votes.
pub const LOG_VOTE_HEADROOM_BYTES: u64 = 256 << 10;
/// The size at which the log rolls over to a new segment file.
pub const LOG_SEGMENT_BYTES: u64 = 16 << 20;
/// Bytes that a segment file preallocates at a time.
pub const LOG_PREALLOCATION_STEP_BYTES: u64 = 1 << 20;
/// The size at which a batch of log writes that share one flush is complete. The batch's last write
/// may exceed this size. Further writes wait for the next flush.
pub const RAFT_LOG_FLUSH_BYTES_MAX: usize = 8 << 20;
/// The maximum number of log writes that are queued for the disk. When the queue is full, callers
/// wait.
pub const LOG_QUEUED_WRITES_MAX: usize = 1_024;
/// Bytes of the latest entries kept in memory; older ones are read from the disk.
pub const LOG_CACHE_BYTES_MAX: usize = 32 << 20;
/// Bytes preallocated for appends to the lease promises file. When they are used up, the file is
/// rewritten.
pub const PROMISES_PREALLOCATION_BYTES: u64 = 64 << 10;
/// The size of a snapshot chunk, the unit in which snapshots are written, verified and sent.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
