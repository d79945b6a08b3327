//! Limits of the replicated log.

/// Commands queued for proposal. Further callers get an `Overloaded` error.
pub const QUEUED_PROPOSALS_MAX: usize = 4_096;
/// Total size of the queued commands, in KiB. Further callers get an `Overloaded` error.
pub const QUEUED_PROPOSALS_KIB_MAX: u32 = 64 * 1024;
/// Size of one command in the log. A larger command is refused.
pub const COMMAND_BYTES_MAX: usize = 4 << 20;
/// Commands per batch, that is, per log entry. Further commands go into the next batch.
pub const BATCH_COMMANDS_MAX: usize = 512;
/// Total size of the commands in one batch, unless a single command is larger. Further commands go
/// into the next batch.
pub const BATCH_BYTES_MAX: usize = 1 << 20;
/// Batches that a leader has proposed and not yet applied. At this limit, new commands stay queued
/// for a later batch.
pub const BATCHES_IN_FLIGHT_MAX: usize = 2;
/// Reads waiting for a confirmation of leadership. Further callers get an `Overloaded` error.
pub const READS_WAITING_MAX: usize = 65_536;
/// Default size of the file that reserves space for the log on a full disk. Once the reserve is
/// used up, the member accepts no more entries.
pub const LOG_RESERVE_BYTES: u64 = 16 << 20;
/// Log growth that triggers a snapshot. If the last snapshot is larger, its size is the threshold.
pub const SNAPSHOT_TRIGGER_LOG_BYTES: u64 = 64 << 20;
/// How much the log may grow while its compaction waits for the history recorder, which derives the
/// job history from log entries. Beyond this limit, the log is compacted anyway, which leaves a gap
/// in the history.
pub const COMPACTION_DELAY_LOG_BYTES_MAX: u64 = 256 << 20;
/// Entries that stay in the log although a snapshot covers them, so that a slightly lagging member
/// can catch up without the snapshot.
pub const LOG_RETAINED_ENTRIES: u64 = 1_000;
/// Total size of the entries in one read of the log, unless a single entry is larger. A message to
/// another member carries the entries of one read.
pub const ENTRIES_READ_BYTES_MAX: usize = 1 << 20;
/// Size of one message between members.
pub const MEMBER_MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Recent entries whose state hashes a member retains for the consistency check.
pub const RECENT_STATE_HASHES_MAX: usize = 16_384;
/// Slices (fixed parts) of the state that one *scan* hashes. Later scans cover the rest. Scans
/// belong to the consistency check, and complement the state hashes, which only sample the state's
/// tables.
pub const SLICES_PER_SCAN_MAX: u16 = 4;
/// Scan results that a member retains for the consistency check.
pub const RECENT_SCANS_MAX: usize = 4;
/// Entries by which a subscriber to applied entries may lag. A slower subscriber must read the
/// state again.
pub const SUBSCRIBER_LAG_ENTRIES_MAX: usize = 4_096;
/// Entries by which a member may lag and still count as caught up. Only a member that is caught up
/// can become a voter or take over the leadership.
pub const MEMBER_LAG_ENTRIES_MAX: u64 = 1_000;
