//! The limits that only this crate enforces. Also re-exports those of the crates that it builds on.
//!
//! A comment such as "Jobs that one watch may name" on a `_MAX` constant means that the constant is
//! the maximum number of those things.

pub use yard_common::limits::*;
pub use yard_coordinator_consensus::limits::*;
pub use yard_coordinator_files::limits::*;
pub use yard_coordinator_storage::limits::*;

// --- Nodes -----------------------------------------------------------------------------------

/// Unreachable nodes that one response lists.
pub const UNREACHABLE_NODES_LISTED_MAX: usize = 100;

// --- An agent and its coordinator ------------------------------------------------------------

/// Nodes that one request for resource usage samples covers. Also the number of nodes that are
/// asked concurrently about outputs that have no copy.
pub const QUERIED_NODES_MAX: usize = 256;
/// Nodes that are asked for a Python environment that another node cannot install.
pub const PACKAGE_SOURCES_MAX: usize = 32;
/// Jobs that one request for resource usage samples may name.
pub const SAMPLE_JOBS_MAX: usize = 1_000;
/// Total bytes of the arguments of a `yard exec` command. [`EXEC_ARGUMENTS_MAX`] limits their
/// number.
pub const EXEC_COMMAND_BYTES_MAX: usize = 128 * 1024;
/// Bytes of a terminal type, the value of `TERM`.
pub const TERMINAL_NAME_BYTES_MAX: usize = 64;
/// Tasks of an array whose outputs another job uses as one input; a larger array is refused.
pub const INPUT_TASKS_MAX: u32 = 10_000;
/// Batches of lease promises that are queued for the disk; further ones wait for a free slot.
pub const PROMISE_BATCHES_MAX: usize = 16;
/// Batches of one node's reports that are being committed concurrently. Further reports join the
/// next batch.
pub const REPORT_BATCHES_MAX: usize = 4;
/// Tickets that no agent has redeemed yet; further requests to agents are refused. A ticket lets an
/// agent open the connection for its answer to one request.
pub const TICKETS_MAX: usize = 16_384;
/// Unredeemed tickets of one user. Reading a job's logs takes one ticket for each node of the job.
pub const TICKETS_PER_USER_MAX: usize = 4_096;
/// How long a ticket is valid, in milliseconds.
pub const TICKET_LIFETIME_MS: u64 = 30 * 1_000;
/// Control streams that a follower relays between agents and the leader; further ones are refused.
pub const RELAYS_MAX: usize = 16_384;
/// How long a control stream may go without a message from the agent before it is closed, in
/// milliseconds. In a large fleet, the timeout is at least four heartbeat intervals.
pub const CONTROL_STREAM_IDLE_TIMEOUT_MS: u64 = 15 * 1_000;

// --- Connections and files -------------------------------------------------------------------

/// Bytes of a request from a caller that has only a token, and no certificate.
pub const UNAUTHENTICATED_REQUEST_BYTES_MAX: usize =
    SMALL_PAYLOAD_BYTES_MAX + CSR_BYTES_MAX + 8 * 1024;
/// Concurrent calls on a connection without a client certificate; further ones are refused.
pub const UNAUTHENTICATED_CALLS_MAX: usize = 2;
/// Calls that the local state denies, and that wait to be checked again on a fresh state. Further
/// ones get a retryable error.
pub const DENIAL_CHECKS_MAX: usize = 4_096;
/// Bytes of the headers of one request.
pub const HEADER_BYTES_MAX: u32 = 32 * 1024;

// --- Job lists -------------------------------------------------------------------------------

/// Distinct task shapes of pending jobs that are checked against the nodes for one page of a job
/// list. Jobs with further task shapes are not checked, and so are not shown as unsatisfiable.
pub const CHECKED_TASK_SHAPES_MAX: usize = 64;
/// A job list runs a forecast, to show why jobs wait for a managed pool, only if at most this many
/// jobs are pending. `yard why` has no such limit, because its forecast runs on a blocking thread.
pub const LIST_FORECAST_JOBS_MAX: usize = 2_000;
/// Jobs that are scanned for one page of a list; the page then ends early.
pub const LIST_SCAN_MAX: usize = 100_000;

// --- The public API --------------------------------------------------------------------------

/// Bytes of one request to the public API: a job file and its envelope.
pub const PUBLIC_REQUEST_BYTES_MAX: usize = JOB_FILE_BYTES_MAX + 64 * 1024;
/// Calls of one user that a coordinator handles concurrently; further ones wait.
pub const USER_CALLS_MAX: usize = 64;
/// Total bytes of one user's waiting calls; further calls are refused, and may be retried.
pub const USER_BUFFERED_BYTES_MAX: usize = 64 << 20;
/// Bytes that each waiting call counts toward [`USER_BUFFERED_BYTES_MAX`], in addition to its
/// request.
pub const WAITING_CALL_OVERHEAD_BYTES: usize = 4 * 1024;
/// Watches (streams of job events) of one user on one coordinator; further ones are refused.
pub const USER_WATCHES_MAX: usize = 512;
/// Large job files that a coordinator parses concurrently, on blocking threads.
pub const JOB_FILE_PARSES_MAX: usize = 2;
/// The sustained rate at which a coordinator accepts large job files from one user, in bytes per
/// second. Each file costs CPU time, and its replication delays all later commands.
pub const LARGE_JOB_FILE_BYTES_PER_SECOND: u32 = 512 * 1024;
/// The burst allowance of [`LARGE_JOB_FILE_BYTES_PER_SECOND`], in bytes.
pub const LARGE_JOB_FILE_BURST_BYTES: usize = 16 << 20;
/// The largest job file, in bytes, that is parsed on the calling thread, since a handoff to another
/// thread would take longer. Larger ones count as large job files.
pub const SMALL_JOB_FILE_BYTES_MAX: usize = 8 * 1024;
/// Recent events that a coordinator keeps for watches; older ones can no longer be watched.
pub const RECENT_EVENTS_MAX: usize = 65_536;
/// Events that a watch reads in one batch, unless a single log entry has more.
pub const WATCH_EVENTS_MAX: usize = 256;
/// Jobs that one watch may name.
pub const WATCH_JOBS_MAX: usize = 1_000;
/// Ranks whose logs are read in one call.
pub const LOG_RANKS_MAX: usize = 4_096;
/// Users in one listing of fair shares. The response indicates if there are more.
pub const FAIR_SHARE_USERS_MAX: usize = 10_000;

// --- Calls between coordinators --------------------------------------------------------------

/// Bytes of one message between coordinators, including its envelope.
pub const MEMBER_FRAME_BYTES_MAX: usize = MEMBER_MESSAGE_BYTES_MAX + 64 * 1024;
/// How many times a coordinator tries to forward a command and learn its outcome, while the leader
/// changes.
pub const FORWARD_TRIES_MAX: usize = 32;
/// Streams to another coordinator that stay open between calls; further ones are closed.
pub const IDLE_STREAMS_MAX: usize = 64;
/// Bytes of a request on a reused stream. A larger one is sent as a unary call, because a stream
/// never shrinks its buffers.
pub const REUSED_STREAM_BYTES_MAX: usize = 64 * 1024;

// --- The scheduler and explanations ----------------------------------------------------------

/// Jobs and nodes that one round of the scheduler examines. The next round continues from there.
pub const PLAN_WORK_MAX: u64 = 4_000_000;
/// Concurrent dry runs of the scheduler, for `yard why` and `submit --dry-run`; further ones are
/// refused.
pub const DRY_RUNS_MAX: usize = 2;
/// Lines at the end of a failed rank's stderr that an explanation shows.
pub const FAILURE_TAIL_LINES: u32 = 20;
/// Bytes of that stderr excerpt; the last bytes are kept.
pub const FAILURE_TAIL_BYTES_MAX: usize = 16 * 1024;

// --- Backups and restores --------------------------------------------------------------------

/// Backups that a coordinator writes concurrently; further ones are refused.
pub const CONCURRENT_BACKUPS_MAX: usize = 1;
/// Chunks of a backup that are buffered for the client.
pub const BACKUP_BUFFERED_CHUNKS_MAX: usize = 2;
/// Bytes of the list of missing data in the error of a backup; the rest is left out.
pub const BACKUP_ERROR_BYTES_MAX: usize = 2_000;
/// Nodes that the backup schedule may name.
pub const BACKUP_NODES_MAX: usize = 8;
/// The percentage of a node's disk, or of `bucket.size_mib`, that scheduled backups may take. Above
/// it, the oldest ones are deleted.
pub const BACKUP_SPACE_PERCENT_MAX: u64 = 20;
/// The percentage of a node's disk that a backup leaves free. A backup that does not fit is made
/// again without the copies of outputs and logs.
pub const NODE_BACKUP_FREE_PERCENT_MIN: u64 = 15;
/// Bytes that a backup may take even on a fuller disk, if twice as many are free.
pub const NODE_BACKUP_ALWAYS_ALLOWED_BYTES: u64 = 256 << 20;

// --- Evacuated outputs and logs --------------------------------------------------------------

/// The default space for evacuated copies on a coordinator, in bytes; further copies are refused.
pub const EVACUATED_BYTES_DEFAULT: u64 = 256 << 30;
/// Bytes of the file that lists the log streams in an attempt's evacuated logs. If that file is
/// longer, the log replicas are read instead.
pub const EVACUATED_LOG_INDEX_BYTES_MAX: u64 = 160 << 20;
/// How far back from its end an evacuated log is searched for its last lines, in bytes.
pub const EVACUATED_TAIL_SCAN_BYTES_MAX: u64 = 16 << 20;
/// Checkpoints on a draining node that the node is asked to locate, because waiting tasks still
/// need them; further ones are not checked.
pub const NEEDED_CHECKPOINTS_MAX: usize = 256;

// --- Replication of stored data --------------------------------------------------------------

/// The number of coordinators that store each output, checkpoint part and log, and each code bundle
/// of a finished job, if the cluster has that many.
pub const REPLICATION_COPIES: usize = 2;
/// How long a coordinator may be unreachable before others take over its copies, in milliseconds.
pub const REPLICATION_GRACE_MS: u64 = 10 * 60 * 1_000;
/// Consecutive failures on one user's items, after which a repair (a replication pass) skips that
/// user's remaining items.
pub const REPLICATION_ITEM_FAILURES_MAX: usize = 1_000;
/// Consecutive failed calls after which a repair no longer pulls from a coordinator.
pub const REPLICATION_CALL_FAILURES_MAX: usize = 3;
/// Items in one message of a coordinator's inventory of stored data; the rest follows in the next.
pub const INVENTORY_PAGE_ITEMS: usize = 4_096;
/// Items in an inventory; a coordinator that lists more counts as unreachable.
pub const INVENTORY_ITEMS_MAX: usize = 4_000_000;
/// Outputs and logs without a copy that one request to a node names; more take several requests.
pub const UNCOPIED_REQUEST_ITEMS_MAX: usize = 2_000;
/// Names in each list of affected jobs or secrets in a report on stored data; further ones are only
/// counted.
pub const AFFECTED_NAMES_MAX: usize = 50;

// --- Drains and cloud notices ----------------------------------------------------------------

/// Nodes in each list of affected nodes for one job; further ones are only counted. One such list
/// has the nodes with a drain or a notice. Another has those that have a bad link or have not
/// passed a burn-in test.
pub const DESCRIBED_NODES_MAX: usize = 8;

// --- Volumes ---------------------------------------------------------------------------------

/// Jobs that are listed as mounting a volume; further ones are only counted.
pub const VOLUME_JOBS_LISTED_MAX: usize = 16;

// --- Services and managed pools --------------------------------------------------------------

/// Connected instances of one service; further ones are disconnected, and retry.
pub const SERVICE_INSTANCES_MAX: usize = 8;
/// Machines that a pool's status lists as stuck: unsaved data blocks their deletion, or a provider
/// call has failed and is being retried. `yard machine ls` shows all.
pub const STUCK_MACHINES_MAX: usize = 20;
/// Concurrent downloads of the `yard` binary from one coordinator; further machines retry.
pub const PROGRAM_DOWNLOADS_MAX: usize = 16;
/// Concurrent downloads by one machine. This is more than one, because a retry may begin before the
/// failed download has timed out.
pub const PROGRAM_DOWNLOADS_PER_MACHINE_MAX: usize = 2;
/// How long a download may take, in milliseconds: 10 minutes. Then its connection is closed.
pub const PROGRAM_DOWNLOAD_TIMEOUT_MS: u64 = 10 * 60 * 1_000;

// --- Metrics and job filters -----------------------------------------------------------------

/// Bytes of one batch of metrics. A shim's batches are always smaller.
pub const METRIC_BATCH_BYTES_MAX: usize = 4 << 20;
/// Jobs in one request for the latest values of metrics.
pub const METRIC_JOBS_MAX: usize = 1_000;
/// Labels in one filter for jobs.
pub const FILTER_LABELS_MAX: usize = 64;

// --- Managed checkpoints ---------------------------------------------------------------------

/// Files, directories and links in all parts of a managed checkpoint. A larger one cannot be listed
/// or downloaded.
pub const CHECKPOINT_ENTRIES_MAX: u64 = 500_000;
/// Managed checkpoints whose file lists are cached for downloads. The least recently used one is
/// dropped first.
pub const CACHED_CHECKPOINT_TREES_MAX: usize = 4;

// --- Stacks, hangs and stragglers ------------------------------------------------------------

/// Bytes of the stacks in one response. Larger ones are shortened, and the response says so.
pub const STACKS_RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Nodes of one attempt that are probed concurrently. The others wait.
pub const CONCURRENT_PROBES_PER_ATTEMPT_MAX: usize = 512;
/// Attempts that the watchdog probes concurrently. The others wait.
pub const CONCURRENT_WATCHDOG_ROUNDS_MAX: usize = 24;
/// The groups of ranks that the explanation of a hang lists. The smallest ones are omitted.
pub const HANG_GROUPS_LISTED_MAX: usize = 256;
/// How long an attempt with `auto_resume` must have run before an explanation warns that it has no
/// regular rhythm of progress, in milliseconds.
pub const RHYTHM_EXPECTED_AFTER_MS: u64 = 60_000;
/// The running jobs whose nodes one request probes for their step and loss. Older jobs show none.
pub const TRAINING_STATUSES_MAX: usize = 100;
/// How long the measurement of an attempt's *straggler*, the rank that slows the others down, is
/// cached, in milliseconds.
pub const STRAGGLER_CACHE_MS: u64 = 60_000;
/// Attempts with a cached straggler measurement. While the cache is full, a request for another
/// attempt is asked to try again.
pub const CACHED_STRAGGLERS_MAX: usize = 256;

// --- Checkpoints after a restore -------------------------------------------------------------

/// How long the restored jobs wait for the next node to report its checkpoints. They then start
/// with those that were found.
pub const SURVIVOR_IDLE_WAIT_MS: u64 = 2 * 60 * 1_000;
/// How long they wait in total. This is less than the default `prepare_timeout`.
pub const SURVIVOR_WAIT_MS_MAX: u64 = 10 * 60 * 1_000;

// --- The cluster's bucket --------------------------------------------------------------------

/// The smallest copy that is stored in the bucket, in bytes. Smaller ones stay on the coordinators,
/// except for the parts of checkpoints.
pub const BUCKET_COPY_BYTES_MIN: u64 = 1 << 20;
/// Objects that one garbage collection checks individually, because the bucket's listing shows them
/// as missing or damaged.
pub const BUCKET_DAMAGE_CHECKS_MAX: usize = 64;

// --- Diagnoses of failed attempts --------------------------------------------------------------

/// Attempts that the leader diagnoses concurrently. Further ones wait.
pub const CONCURRENT_DIAGNOSES_MAX: usize = 16;
/// Waiting diagnoses of jobs without `auto_resume`. Further ones are dropped.
pub const QUEUED_DIAGNOSES_MAX: usize = 256;
/// While an array without `auto_resume` has more tasks than this that have failed or await a retry,
/// the leader does not diagnose its failures.
pub const DIAGNOSED_ARRAY_FAILURES_MAX: u32 = 16;
/// Nodes whose logs one diagnosis reads concurrently. Further ones wait.
pub const DIAGNOSIS_READS_MAX: usize = 32;
/// Nodes whose logs one diagnosis reads. Further ones are ignored.
pub const DIAGNOSIS_NODES_MAX: usize = 4_096;
/// Bytes at the end of a log stream that a diagnosis examines.
pub const DIAGNOSIS_STREAM_BYTES_MAX: usize = 128 * 1_024;
/// Bytes of the stacks that one node sampled when a rank failed. Larger ones are ignored.
pub const FAILURE_STACKS_BYTES_MAX: usize = 1 << 20;

// --- Prometheus metrics ----------------------------------------------------------------------

/// Series of `yard_gpu_allocated` in one scrape. Further ones are omitted.
pub const SCRAPE_GPU_SERIES_MAX: usize = 50_000;
/// Queues that have gauges in one scrape, and likewise workspaces. Newer ones are omitted.
pub const SCRAPE_SCOPES_MAX: usize = 1_000;
/// Pending jobs that one scrape searches for the oldest. With more, the ages are omitted.
pub const SCRAPE_PENDING_JOBS_MAX: usize = 100_000;

// --- Relations between the limits ------------------------------------------------------------

const _: () = assert!(SPEC_BYTES_MAX < COMMAND_BYTES_MAX);
const _: () = assert!(COMMAND_BYTES_MAX as u64 <= QUEUED_PROPOSALS_KIB_MAX as u64 * 1024);
const _: () = assert!(ENTRIES_READ_BYTES_MAX + 2 * COMMAND_BYTES_MAX < MEMBER_MESSAGE_BYTES_MAX);
const _: () = assert!(SNAPSHOT_CHUNK_BYTES < MEMBER_MESSAGE_BYTES_MAX);
const _: () = assert!(
    LOG_VOTE_HEADROOM_BYTES < LOG_PREALLOCATION_STEP_BYTES
        && LOG_VOTE_HEADROOM_BYTES < LOG_RESERVE_BYTES
);
const _: () = assert!(LOG_RANKS_MAX <= TICKETS_PER_USER_MAX && TICKETS_PER_USER_MAX < TICKETS_MAX);
const _: () = assert!(MEMBER_MESSAGE_BYTES_MAX >= INTERNAL_MESSAGE_BYTES_MAX);
const _: () = assert!(USER_CALLS_MAX * PUBLIC_REQUEST_BYTES_MAX < 100 << 20);
const _: () =
    assert!(2 * PUBLIC_REQUEST_BYTES_MAX + WAITING_CALL_OVERHEAD_BYTES < USER_BUFFERED_BYTES_MAX);
const _: () = assert!(USER_CALLS_MAX < QUEUED_PROPOSALS_MAX / 8, "a user leaves room for others");
const _: () = assert!(UNAUTHENTICATED_REQUEST_BYTES_MAX < PUBLIC_REQUEST_BYTES_MAX);
