//! Limits of the replicated log.

/// Commands that wait to be proposed; beyond it callers are told to come back.
pub const PROPOSALS_MAX: usize = 4_096;
/// Bytes of those, in KiB; beyond it callers are told to come back.
pub const PROPOSALS_KIB_MAX: u32 = 64 * 1024;
/// Bytes of one command in the log; a larger one is refused.
pub const COMMAND_BYTES_MAX: usize = 4 << 20;
/// Commands of one entry; the rest goes into the next.
pub const BATCH_COMMANDS_MAX: usize = 512;
/// Bytes of the commands of one entry, unless a single one is larger; the rest goes into the next.
pub const BATCH_BYTES_MAX: usize = 1 << 20;
/// Entries that a leader has on their way; what comes meanwhile gathers for the next.
pub const BATCHES_IN_FLIGHT_MAX: usize = 2;
/// Reads that wait for one confirmation of the leader; beyond it callers are told to come back.
pub const READS_WAITING_MAX: usize = 65_536;
/// Bytes of a file that is kept for the log of a member whose disk is full; then the member takes
/// nothing any more.
pub const LOG_RESERVE_BYTES: u64 = 16 << 20;
/// Bytes of the log after which a snapshot is taken, unless the last snapshot is larger.
pub const LOG_SNAPSHOT_BYTES: u64 = 64 << 20;
/// Bytes by which the log may grow while a snapshot waits for the history recorder. Beyond it the
/// log is compacted, and the history has a gap.
pub const LOG_HELD_BYTES_MAX: u64 = 256 << 20;
/// Entries kept behind a snapshot, for members that are a little late.
pub const LOG_KEPT_ENTRIES: u64 = 1_000;
/// Bytes of entries read at a time, and sent in one message, unless a single one is larger.
pub const ENTRIES_READ_BYTES_MAX: usize = 1 << 20;
/// Bytes of one message between members.
pub const MEMBER_MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Entries of which a member remembers what came of them, to compare it with the others.
pub const OPINIONS_KEPT_MAX: usize = 16_384;
/// Slices of the state that are hashed in one go; the rest is hashed in turn.
pub const SLICES_PER_SCAN_MAX: u16 = 4;
/// Scans of slices that a member remembers, to compare them with those of the others.
pub const SCANS_KEPT_MAX: usize = 4;
/// Entries that a subscriber may be behind; beyond it the subscriber reads the state again.
pub const OUTCOMES_MAX: usize = 4_096;
/// Entries of the log that a member may lack to be let vote: it has them within a moment.
pub const MEMBER_LAG_ENTRIES_MAX: u64 = 1_000;
