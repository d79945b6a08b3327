//! The limits that only this crate enforces. Also re-exports the shared limits of `yard-common`.

pub use yard_common::limits::*;

// --- Nodes -----------------------------------------------------------------------------------

/// The number of standby shims on a node. A node with one CPU has only one standby shim, because
/// starting more would take CPU time from the first job.
#[must_use]
pub fn standby_shim_count() -> usize {
    if std::thread::available_parallelism().is_ok_and(|cpus| cpus.get() == 1) { 1 } else { 4 }
}
/// The size of the largest program that a node accepts from a coordinator.
pub const PROGRAM_BYTES_MAX: usize = 128 * 1024 * 1024;
/// How long the download of a program from one coordinator may take, in milliseconds.
pub const PROGRAM_DOWNLOAD_TIMEOUT_MS: u64 = 5 * 60 * 1_000;
/// The capacity of the driver's request queue; senders wait when it is full.
pub const DRIVER_QUEUE_LEN_MAX: usize = 64;
/// Entries of the setting `root_logins`: privileged accounts that jobs may run as.
pub const ROOT_LOGINS_MAX: usize = 16;
/// Entries of the setting `account_ids`, each a login and its uid; a longer list is refused.
pub const ACCOUNT_IDS_MAX: usize = 4_096;
/// Entries of the setting `dropped_groups`: Unix groups that jobs lose. A longer list is refused.
pub const DROPPED_GROUPS_MAX: usize = 64;
/// Entries of the setting `refused_addresses`. The BPF programs that block these addresses grow
/// with each entry.
pub const REFUSED_ADDRESSES_MAX: usize = 64;
/// The minimum interval between disk usage scans of a job that has a disk quota, in milliseconds.
pub const DISK_SCAN_INTERVAL_MS: u64 = 2_000;
/// Files and directories of a finished assignment that the agent removes in its own process. Larger
/// trees are left to the sweep process, a helper that empties the trash directory.
pub const IN_PROCESS_REMOVAL_ENTRIES_MAX: u64 = 1_000;
/// How long the sweep process may print nothing before it counts as hung, in milliseconds.
pub const SWEEP_HANG_TIMEOUT_MS: u64 = 300_000;
/// The delay before a failed removal is retried, in milliseconds.
pub const SWEEP_RETRY_DELAY_MS: u64 = 3_600_000;
/// The default timeout of an NVML query, in milliseconds; after it, the GPU counts as unresponsive.
pub const GPU_PROBE_TIMEOUT_MS: u64 = 10_000;

// --- Logs of ranks ---------------------------------------------------------------------------

/// Released assignments that the driver keeps until they are collected for the last replication and
/// export of their logs. Beyond this limit, the oldest are dropped.
pub const RELEASED_ASSIGNMENTS_MAX: usize = 1_024;
/// The number of coordinators that keep a copy of a job's logs, or of an output.
pub const REPLICA_COUNT: usize = 2;
/// Log bytes that an agent sends to a coordinator in one replication round. Rounds are two seconds
/// apart, and the next one sends the rest.
pub const LOG_REPLICA_ROUND_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// Finished attempts that the log replicator has yet to process, or still retries. The logs of
/// further ones are not replicated.
pub const UNREPLICATED_ATTEMPTS_MAX: usize = 1_024;
/// Attempts whose logs are queued to be replicated again, because the coordinators have lost their
/// replicas; further attempts are not queued.
pub const LOST_LOGS_MAX: usize = 50_000;
/// A replication round takes attempts from that queue (see [`LOST_LOGS_MAX`]) until the round has
/// this many finished attempts to replicate.
pub const LOST_LOGS_PER_ROUND_MAX: usize = 32;

// --- Log export ------------------------------------------------------------------------------

/// Finished attempts whose pending log exports are kept in memory. Further exports stay recorded on
/// disk, and are resumed when there is capacity again.
pub const FINISHED_ATTEMPT_EXPORTS_MAX: usize = 16_384;
/// How long a log export may stall before it is reported, in milliseconds.
pub const LOG_EXPORT_STALL_TIMEOUT_MS: u64 = 30 * 1_000;

// --- Pool setup and power --------------------------------------------------------------------

/// Log bytes that a node keeps of one run of the pool's setup script; the oldest are dropped first.
pub const SETUP_LOG_BYTES_MAX: u64 = 1024 * 1024;
/// The number of setup runs whose logs a node keeps.
pub const SETUP_LOGS_MAX: u32 = 4;
/// The delay after the first failed setup run, in milliseconds; it doubles with each further
/// failure.
pub const SETUP_RETRY_DELAY_MS: u64 = 60_000;
/// The maximum delay after a failed setup run: 16 minutes.
pub const SETUP_RETRY_DELAY_MS_MAX: u64 = 16 * 60_000;
/// How long to wait for the killed processes of a failed setup run to exit, in milliseconds.
pub const SETUP_KILL_TIMEOUT_MS: u64 = 10_000;
/// Reboots that the setup script may request. If it requests another one without having succeeded,
/// the setup fails and is not retried.
pub const SETUP_REBOOTS_MAX: u32 = 3;
/// How long the agent waits for a reboot that the setup script has requested, in milliseconds. Then
/// the setup fails.
pub const SETUP_REBOOT_TIMEOUT_MS: u64 = 5 * 60_000;
/// Arguments of `reboot_command` and of `power_off_command`; a longer list is refused.
pub const POWER_COMMAND_ARGUMENTS_MAX: usize = 16;
/// The largest `power_off_after_ms`, 30 days; a larger one is refused.
pub const POWER_OFF_AFTER_MS_MAX: u64 = 30 * 24 * 3_600_000;

// --- An agent and its coordinator ------------------------------------------------------------

/// Reports in one message of an agent; the rest follow in the next.
pub const REPORTS_PER_BATCH_MAX: usize = 64;
/// Bytes of launch specs and other assignment details that may arrive before their desired set; a
/// control stream that sends more is closed.
pub const BUFFERED_ASSIGNMENT_DETAILS_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Concurrent data calls of one user, out of [`DATA_CALLS_MAX`]. A data call is a request for logs,
/// files or an exec session.
pub const DATA_CALLS_PER_USER_MAX: usize = 64;
/// Data calls, out of [`DATA_CALLS_MAX`], that are reserved for *light users*: those with fewer
/// than [`DATA_CALLS_LIGHT_USER_THRESHOLD`] open data calls.
pub const DATA_CALLS_RESERVED: usize = 32;
/// A user with fewer open data calls than this is a light user; see [`DATA_CALLS_RESERVED`].
pub const DATA_CALLS_LIGHT_USER_THRESHOLD: usize = 4;
/// Directory entries in one response; clients request further pages.
pub const FILE_ENTRIES_MAX: usize = 1_000;
/// How many bytes from the end of a log are searched for its last lines.
pub const LOG_TAIL_SCAN_BYTES_MAX: u64 = 16 * 1024 * 1024;

// --- Code ------------------------------------------------------------------------------------

/// Segments of code and inputs that a node reads ahead for its own jobs, each of up to 8 MiB.
pub const SEGMENTS_IN_MEMORY_MAX: usize = 32;
/// Nodes that download an image from this one concurrently. The limit for blobs is this number
/// times [`CONCURRENT_IMAGE_LAYERS_MAX`].
pub const PEER_DOWNLOADS_MAX: usize = 8;

// --- Health ----------------------------------------------------------------------------------

/// The timeout of a health check before a job starts, in milliseconds; a check that exceeds it has
/// failed.
pub const HEALTH_CHECK_TIMEOUT_MS: u64 = 10_000;
/// How long a success of the custom health check is cached, in milliseconds. Also the minimum
/// interval between checks that task failures trigger.
pub const HEALTH_CHECK_TTL_MS: u64 = 5_000;
/// Bytes that are kept of the custom health check's stdout.
pub const HEALTH_CHECK_STDOUT_BYTES_MAX: usize = 1_024;
/// Arguments of the custom health check or of the burn-in test, including the program.
pub const HEALTH_CHECK_ARGUMENTS_MAX: usize = 64;
/// The default timeout of the burn-in test, in milliseconds; a test that exceeds it has failed.
pub const BURN_IN_TIMEOUT_MS: u64 = 3_600_000;
/// Bytes that are kept of the end of the burn-in test's stdout and stderr.
pub const BURN_IN_OUTPUT_BYTES_MAX: usize = 16 * 1_024;
/// Entries of `health.ignored_links`; a longer list is rejected.
pub const IGNORED_LINKS_MAX: usize = 64;
/// Entries of `health.desktop_programs`; a longer list is rejected.
pub const DESKTOP_PROGRAMS_MAX: usize = 64;
/// GPU driver errors (XIDs) that wait to be processed; further ones are dropped. That is tolerable,
/// because the kernel repeats serious errors.
pub const XID_QUEUE_LEN_MAX: usize = 256;
/// A node reports clock skew if its wall clock differs from the coordinator's by more than this, in
/// milliseconds.
pub const CLOCK_SKEW_MS_MAX: u64 = 10_000;
/// Network interfaces that a node reports; the others are omitted. The reported NUMA nodes have no
/// limit of their own, and use this one too.
pub const NETWORK_INTERFACES_MAX: usize = 64;
/// Subnets that a node reports, counting each address family separately. The slowest others are
/// omitted.
pub const SUBNETS_MAX: usize = 128;
/// Capabilities that list a node's further addresses, and again those that list its further
/// interfaces. Each has at least four entries; the others are omitted.
pub const EXTRA_ADDRESS_CAPABILITIES_MAX: usize = 16;
/// Attempts whose outputs are remembered as verified. At the limit, all idle ones are forgotten.
pub const VERIFIED_ATTEMPTS_MAX: usize = 16_384;
/// Disks that a node reports; the others are omitted.
pub const DISKS_MAX: usize = 64;
/// Processes that are reported per GPU.
pub const GPU_PROCESSES_MAX: usize = 64;

// --- Notices ---------------------------------------------------------------------------------

/// Bytes of a response from a cloud's metadata service; enough for the events of 1,000 machines.
pub const METADATA_BYTES_MAX: usize = 1 << 20;

// --- Outputs ---------------------------------------------------------------------------------

/// Bytes of a note about an output; longer notes are truncated.
pub const OUTPUT_NOTE_BYTES_MAX: usize = 500;

// --- Volumes ---------------------------------------------------------------------------------

/// Entries of the setting `volume_programs`, which mount volumes of the kind `custom`.
pub const VOLUME_PROGRAMS_MAX: usize = 16;
/// Volumes that a node reports as blocking jobs, because their server is unresponsive. If there are
/// more, the node still gets jobs that need an unreported volume, and those jobs wait for it.
pub const BLOCKING_VOLUMES_REPORTED_MAX: usize = 16;
/// Mounted volumes that a node reports.
pub const MOUNTS_REPORTED_MAX: usize = 64;

const _: () = assert!(DATA_CALLS_PER_USER_MAX + DATA_CALLS_RESERVED < DATA_CALLS_MAX);
const _: () = assert!(
    DATA_CALLS_LIGHT_USER_THRESHOLD >= 2 && DATA_CALLS_LIGHT_USER_THRESHOLD < DATA_CALLS_RESERVED
);
const _: () =
    assert!(LOG_REPLICA_HEAD_BYTES + LOG_REPLICA_TAIL_BYTES <= LOG_REPLICA_ROUND_BYTES_MAX);
// A node reports each blocking volume in its list of capabilities, which must keep enough space
// for the other entries.
// The capabilities that vary with the host leave space for those that every agent reports.
const _: () = assert!(
    CAPABILITIES_MAX
        + SUBNETS_MAX
        + 2 * EXTRA_ADDRESS_CAPABILITIES_MAX
        + VOLUME_PROGRAMS_MAX
        + BLOCKING_VOLUMES_REPORTED_MAX
        <= NODE_CAPABILITIES_MAX
);

// --- Metrics ---------------------------------------------------------------------------------

/// One upload of metrics takes no further files from the spool once it has this many bytes. The
/// next upload sends the rest.
pub const METRIC_UPLOAD_BYTES_MAX: usize = 2 << 20;
/// Spooled files in one upload of metrics.
pub const METRIC_UPLOAD_FILES_MAX: usize = 1_024;
/// How long metrics that no coordinator has stored can delay a machine's deletion, in milliseconds.
/// After that, their loss is noted in the job's log.
pub const UNSENT_METRICS_TIMEOUT_MS: u64 = 10 * 60_000;
/// Attempts whose resource usage samples wait for upload. Further attempts have a gap in their
/// series.
pub const USAGE_RECORDINGS_UNSENT_MAX: usize = 1_024;
/// Resource usage samples of one series that wait for upload. A longer series is downsampled.
pub const USAGE_POINTS_UNSENT_MAX: usize = 64;
/// Rounds of resource usage samples that wait while an upload is in progress. Further ones are
/// dropped.
pub const SAMPLE_ROUNDS_MAX: usize = 32;

// --- Managed checkpoints and the bucket ------------------------------------------------------

/// Chunks of checkpoints, code and inputs that other nodes download from this one concurrently.
/// Further nodes use another copy, or try again.
pub const PEER_CHECKPOINT_DOWNLOADS_MAX: usize = 128;
/// Chunks of checkpoints that this node downloads concurrently, for all its jobs.
pub const CHUNK_DOWNLOADS_MAX: usize = 64;
/// The fewest and the most chunks of 16 MiB that a node uploads to the cluster's bucket
/// concurrently. Between these, it is one for each [`MEMORY_BYTES_PER_CHUNK_UPLOAD`].
pub const CHUNK_UPLOADS_MIN: u64 = 4;
/// See [`CHUNK_UPLOADS_MIN`].
pub const CHUNK_UPLOADS_MAX: u64 = 64;
/// See [`CHUNK_UPLOADS_MIN`].
pub const MEMORY_BYTES_PER_CHUNK_UPLOAD: u64 = 1 << 30;

// --- Spares ----------------------------------------------------------------------------------

/// How many times a spare tries to prefetch a job's data. If all tries fail, the node fetches the
/// data only when it has to run the job.
pub const PREFETCH_TRIES_MAX: u32 = 5;
/// Bytes of a failed package prefetch's messages that are kept for the agent's log. Earlier ones
/// are dropped.
pub const PREFETCH_MESSAGE_BYTES_MAX: usize = 2_048;

// --- Hang detection --------------------------------------------------------------------------

/// Probes that sample stacks concurrently. A further one waits for a few seconds, and then fails.
pub const STACK_COLLECTIONS_MAX: usize = 4;
/// Assignments that the node reports as suspect. Further ones are reported once these have finished
/// or made progress.
pub const REPORTED_SUSPECTS_MAX: usize = 256;
/// Bytes of the status that a probe reads from NCCL's RAS (reliability, availability and
/// serviceability) service. A larger status is discarded, and the probe reports that as a problem.
pub const NCCL_RAS_STATUS_BYTES_MAX: u64 = 32 << 20;
/// Ranks that a probe reports as lagging in NCCL. Higher ranks are omitted.
pub const LAGGING_NCCL_RANKS_MAX: usize = 1_024;

// --- Backups ---------------------------------------------------------------------------------

/// Scheduled backups in one directory that are reported to the leader. It thins the others later.
pub const BACKUP_FILES_LISTED_MAX: usize = 1_000;
