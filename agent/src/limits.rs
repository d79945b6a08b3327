//! Limits that only this crate enforces, and those of `yard-common`, which crates share.

pub use yard_common::limits::*;

// --- Machines --------------------------------------------------------------------------------

/// Processes that stand by on a node to be the shims of its next assignments.
/// With one CPU, starting more than one would only delay the node's first job.
#[must_use]
pub fn standby_shims() -> usize {
    if std::thread::available_parallelism().is_ok_and(|cpus| cpus.get() == 1) { 1 } else { 4 }
}
/// Requests to an agent's driver that wait; the sender waits beyond it.
pub const DRIVER_QUEUE_LEN_MAX: usize = 64;
/// Accounts with the rights of root that a node may name for its jobs.
pub const ROOT_LOGINS_MAX: usize = 16;
/// Entries of `dropped_groups`; a longer list is refused.
pub const DROPPED_GROUPS_MAX: usize = 64;
/// Addresses that a node may keep its jobs from. The programs that do so grow with them.
pub const REFUSED_ADDRESSES_MAX: usize = 64;
/// How often the disk that jobs with a bound use is measured, in milliseconds, if that is quick.
pub const DISK_LOOK_MS: u64 = 2_000;
/// Files and directories of one assignment that the agent removes by itself when it is over. What
/// has more is removed by a process of its own.
pub const CLEAN_ENTRIES_MAX: u64 = 1_000;
/// How long it may be silent, in milliseconds, until it counts as hung.
pub const SWEEP_SILENT_MS: u64 = 300_000;
/// When what did not go is tried again, in milliseconds.
pub const SWEEP_AGAIN_MS: u64 = 3_600_000;
/// How long NVML may take to answer, in milliseconds; then its GPUs count as not answering.
pub const GPU_PROBE_MS: u64 = 10_000;

// --- Output of ranks -------------------------------------------------------------------------

/// Assignments that were let go, and whose output was not looked at since; the oldest are not.
pub const RELEASED_MAX: usize = 1_024;
/// Members that keep a copy of a job's output.
pub const LOG_REPLICAS: usize = 2;
/// Bytes that an agent sends to a member in one round of copies, which are two seconds apart; the
/// rest goes with the next.
pub const LOG_REPLICA_ROUND_BYTES: u64 = 8 * 1024 * 1024;
/// Attempts that have ended and whose output is still to be copied; further ones are not.
pub const LOG_REPLICA_ENDING_MAX: usize = 1_024;
/// Attempts that are queued because the coordinators have lost their logs; further ones are not.
pub const LOST_LOGS_MAX: usize = 50_000;
/// A round of copies takes attempts from that queue until it has so many finished ones.
pub const LOST_LOGS_ROUND_MAX: usize = 32;

// --- Output in a directory of the user's -----------------------------------------------------

/// Attempts that have ended, and whose output is still to be delivered, at a time; others wait.
pub const LOG_EXPORT_ENDING_MAX: usize = 16_384;
/// How long a log export may stand still, in milliseconds, until people are told.
pub const LOG_EXPORT_STILL_MS: u64 = 30 * 1_000;

// --- The setup of a pool ---------------------------------------------------------------------

/// Output of one run of it that a node keeps; what was written first goes first.
pub const SETUP_LOG_BYTES_MAX: u64 = 1024 * 1024;
/// Runs of it of which a node keeps the output.
pub const SETUP_LOGS_MAX: u32 = 4;
/// The first pause after a failure, in milliseconds; it doubles with each further one.
pub const SETUP_PAUSE_MS: u64 = 60_000;
/// The longest: 16 minutes.
pub const SETUP_PAUSE_MS_MAX: u64 = 16 * 60_000;
/// How long what a failed run left is killed until that is given up, in milliseconds.
pub const SETUP_KILL_MS: u64 = 10_000;
/// Reboots that a setup may cause before it succeeds; one more is a failure that is not retried.
pub const SETUP_REBOOTS_MAX: u32 = 3;
/// How long a setup waits for its reboot before it fails, in milliseconds.
pub const SETUP_REBOOT_MS: u64 = 5 * 60_000;
/// Arguments of `reboot_command` and of `power_off_command`; a longer list is refused.
pub const REBOOT_ARGUMENTS_MAX: usize = 16;
/// The largest `power_off_after_ms`, 30 days; a larger one is refused.
pub const POWER_OFF_AFTER_MS_MAX: u64 = 30 * 24 * 3_600_000;
/// The age up to which metrics that no coordinator has stored keep a machine. Then their loss is
/// noted in the job's log, and the machine may be deleted.
pub const UNSENT_METRICS_MS: u64 = 10 * 60_000;
/// Entries of `account_ids`; a longer list is refused.
pub const ACCOUNT_IDS_MAX: usize = 4_096;

// --- An agent and its coordinator ------------------------------------------------------------

/// Reports in one message of an agent; the next ones go with the next.
pub const REPORTS_PER_BATCH_MAX: usize = 64;
/// Details that may come ahead of their desired set; a stream that brings more is ended.
pub const DETAILS_AHEAD_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Those of one user.
pub const DATA_CALLS_USER_MAX: usize = 64;
/// The last places, which are for users who have fewer than `DATA_CALLS_FEW`.
pub const DATA_CALLS_KEPT: usize = 32;
/// See [`DATA_CALLS_KEPT`].
pub const DATA_CALLS_FEW: usize = 4;
/// Entries of a directory that one answer lists; whoever wants more asks on.
pub const FILE_ENTRIES_MAX: usize = 1_000;
/// How far back the last lines of a stream are looked for.
pub const TAIL_BYTES_MAX: u64 = 16 * 1024 * 1024;

// --- Code ------------------------------------------------------------------------------------

/// Bytes of code that a node keeps for the next jobs; what was used longest ago goes first.
pub const TREES_BYTES_MAX: u64 = 10 << 30;
/// Contents that an agent sends to other nodes at a time; who asks beyond it goes to a member.
pub const PEER_READERS_MAX: usize = 8;

// --- Health ----------------------------------------------------------------------------------

/// How long a check before a job may take in milliseconds; one that takes longer has failed.
pub const CHECK_MS: u64 = 10_000;
/// How long a good answer of a configured check counts, in milliseconds; and for how long one check
/// after a failure does for all further failures.
pub const CHECK_GOOD_MS: u64 = 5_000;
/// Output of a configured check that is kept.
pub const CHECK_OUTPUT_BYTES_MAX: usize = 1_024;
/// Words of the command of a configured check.
pub const CHECK_WORDS_MAX: usize = 64;
/// Messages about GPUs that wait to be looked at; the kernel repeats what matters.
pub const GPU_EVENTS_MAX: usize = 256;
/// How far a machine's clock may be from the coordinator's until that is told, in milliseconds.
pub const CLOCK_OFF_MS: u64 = 10_000;
/// Network interfaces of a machine that are told; the others are left out.
pub const NETWORKS_MAX: usize = 64;
/// Disks of a machine that are told; the others are left out.
pub const DISKS_MAX: usize = 64;
/// Processes of one GPU that are told.
pub const GPU_PROCESSES_MAX: usize = 64;

// --- Notices ---------------------------------------------------------------------------------

/// An answer of a metadata service: events for a thousand machines fit.
pub const METADATA_BYTES_MAX: usize = 1 << 20;

// --- Outputs ---------------------------------------------------------------------------------

/// How long a node keeps undeclared files from a working directory, in milliseconds: 3 days, or
/// `logs.keep` if that is shorter.
pub const UNDECLARED_KEPT_MS: u64 = 3 * 24 * 3_600 * 1_000;
/// Bytes of a note about an output; the rest is cut off.
pub const OUTPUT_NOTE_BYTES_MAX: usize = 500;

// --- Volumes ---------------------------------------------------------------------------------

/// Programs of a node that mount volumes of the kind `custom`.
pub const VOLUME_PROGRAMS_MAX: usize = 16;
/// Volumes that a node says do not answer; of more, the rest takes jobs that will wait.
pub const VOLUMES_AWAY_MAX: usize = 16;
/// Volumes of a node that are told.
pub const MOUNTS_TOLD_MAX: usize = 64;

const _: () = assert!(DATA_CALLS_USER_MAX + DATA_CALLS_KEPT < DATA_CALLS_MAX);
const _: () = assert!(DATA_CALLS_FEW >= 2 && DATA_CALLS_FEW < DATA_CALLS_KEPT);
const _: () = assert!(LOG_REPLICA_HEAD_BYTES + LOG_REPLICA_TAIL_BYTES <= LOG_REPLICA_ROUND_BYTES);
// What an agent can do is told too.
const _: () = assert!(2 * VOLUMES_AWAY_MAX < CAPABILITIES_MAX);

/// Spooled bytes after which an upload of metrics ends. The rest follows in the next one.
pub const METRIC_UPLOAD_BYTES_MAX: usize = 2 << 20;
/// Spooled files in one upload of metrics.
pub const METRIC_UPLOAD_FILES_MAX: usize = 1_024;
/// Attempts whose samples wait for a coordinator. Further attempts have a gap in their series.
pub const SYSTEM_RECORDINGS_MAX: usize = 1_024;
/// Samples of a series that wait for a coordinator. More are downsampled.
pub const SYSTEM_POINTS_UNSENT_MAX: usize = 64;
/// Rounds of samples that wait while an upload is in progress. Further ones are dropped.
pub const SAMPLE_ROUNDS_MAX: usize = 32;
