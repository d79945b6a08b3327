//! Limits that only this crate enforces, and those of `yard-common`, which crates share.

pub use yard_common::limits::*;
pub use yard_coordinator_consensus::limits::*;
pub use yard_coordinator_files::limits::*;
pub use yard_coordinator_storage::limits::*;

// --- Machines --------------------------------------------------------------------------------

/// Machines that an answer names which could not be asked.
pub const MISSING_NODES_MAX: usize = 100;

// --- An agent and its coordinator ------------------------------------------------------------

/// Nodes that are asked for samples concurrently.
pub const SAMPLE_NODES_MAX: usize = 256;
/// Jobs that are named when samples are asked for.
pub const SAMPLE_JOBS_MAX: usize = 1_000;
/// See [`EXEC_WORDS_MAX`].
pub const EXEC_WORDS_BYTES_MAX: usize = 128 * 1024;
/// Bytes of the name of a kind of terminal.
pub const TERMINAL_NAME_BYTES_MAX: usize = 64;
/// Tasks of an array whose outputs are one input of another job; a larger array is refused.
pub const INPUT_TASKS_MAX: u32 = 10_000;

// --- Connections and files -------------------------------------------------------------------

/// A request of somebody whom only a token in it can introduce.
pub const UNAUTHENTICATED_BYTES_MAX: usize = SMALL_PAYLOAD_BYTES_MAX + CSR_BYTES_MAX + 8 * 1024;
/// Calls at a time on a connection whose peer has shown no certificate; further ones are refused.
pub const UNAUTHENTICATED_CALLS_MAX: usize = 2;

// --- Wire ------------------------------------------------------------------------------------

/// Shapes of queued jobs on one page that are held against the machines; jobs of further ones get
/// no reason.
pub const SHAPES_JUDGED_MAX: usize = 64;
/// Pending jobs up to which lists show what each waits for in managed pools. Beyond that, only
/// `yard why` does, since it runs outside of the threads that serve the log.
pub const LIST_FORECAST_JOBS_MAX: usize = 2_000;

// --- Members ---------------------------------------------------------------------------------

/// One message of the public API to a member: a job file, and what goes with it.
pub const PUBLIC_BYTES_MAX: usize = JOB_FILE_BYTES_MAX + 64 * 1024;
/// One message between members, with what is around its payload.
pub const MEMBER_FRAME_BYTES_MAX: usize = MEMBER_MESSAGE_BYTES_MAX + 64 * 1024;
/// Headers of one request.
pub const HEADER_BYTES_MAX: u32 = 32 * 1024;
/// Tries to find out what came of a command, while the leader changes.
pub const FORWARD_TRIES_MAX: usize = 32;
/// Streams to another coordinator that stay open between calls; further ones are closed.
pub const IDLE_STREAMS_MAX: usize = 64;
/// A larger request is a unary call, because a stream never shrinks its buffers.
pub const REUSED_STREAM_BYTES_MAX: usize = 64 * 1024;
/// Batches of promises that wait for the disk; the next one waits in its sweep.
pub const PROMISE_BATCHES_MAX: usize = 16;
/// Batches of reports of one node that are being committed; what comes meanwhile goes with the
/// next.
pub const REPORT_BATCHES_MAX: usize = 4;
/// Tickets for data streams that no agent has shown yet; further questions are refused.
pub const TICKETS_MAX: usize = 16_384;
/// Those of one user. The output of a job is a question to each of its machines.
pub const TICKETS_USER_MAX: usize = 4_096;
/// How long such a ticket is good, in milliseconds.
pub const TICKET_LIFE_MS: u64 = 30 * 1_000;
/// Connections to the leader that a member carries for agents; further ones are refused.
pub const RELAYS_MAX: usize = 16_384;
/// How long an agent may say nothing on its control stream, in milliseconds; then it is ended.
pub const SESSION_SILENT_MS: u64 = 15 * 1_000;
/// Calls of one user that a member answers at a time; further ones wait.
pub const USER_CALLS_MAX: usize = 64;
/// Bytes of what waits of one user; beyond it callers are told to come back.
pub const USER_WAITING_BYTES_MAX: usize = 64 << 20;
/// What each call counts there beside its request, in bytes.
pub const WAITING_CALL_BYTES: usize = 4 * 1024;
/// Watches of one user at one member; further ones are refused.
pub const USER_WATCHES_MAX: usize = 512;
/// Job files that a member reads at a time, apart from what must not wait.
pub const JOB_FILES_READ_MAX: usize = 2;
/// Bytes of long job files that a member takes of one user in a second, for long: each takes its
/// time of a processor, and is sent and flushed ahead of all that comes later.
pub const LONG_FILES_PER_SECOND: u32 = 512 * 1024;
/// Bytes of them that may come at once before that counts.
pub const LONG_FILES_BURST: usize = 16 << 20;
/// Bytes of a job file that is read at once: to hand it to another thread takes longer.
pub const JOB_FILE_SMALL_BYTES: usize = 8 * 1024;
/// Latest events that a member keeps for watches; older ones can be watched no more.
pub const EVENTS_KEPT_MAX: usize = 65_536;
/// Events that a watch takes at a time, unless one position of the log has more.
pub const WATCH_EVENTS_MAX: usize = 256;
/// Jobs that one watch may name.
pub const WATCH_JOBS_MAX: usize = 1_000;
/// Jobs that are looked at for one page of a list; the page then ends early.
pub const LIST_SCAN_MAX: usize = 100_000;
/// Plays of the scheduler at a time, to explain a job or to try one out; further ones are refused.
pub const EXPLAINS_MAX: usize = 2;
/// Kept or failing machines that the status of a pool lists; `yard machine ls` shows all.
pub const STUCK_MACHINES_MAX: usize = 20;
/// Lines at the end of a failed rank's stderr that an explanation shows.
pub const FAILURE_TAIL_LINES: u32 = 20;
/// Bytes of them; the latest are kept.
pub const FAILURE_TAIL_BYTES_MAX: usize = 16 * 1024;
/// Ranks whose logs are read in one call.
pub const LOG_RANKS_MAX: usize = 4_096;
/// Work of one round of the scheduler: jobs and nodes looked at. The next round goes on from there.
pub const PLAN_WORK_MAX: u64 = 4_000_000;
/// Users in one listing of fair shares. The response says that there are more.
pub const SHARE_USERS_MAX: usize = 10_000;

// --- Backups and restores --------------------------------------------------------------------

/// Backups that a member writes at a time; further ones are refused.
pub const BACKUPS_MAX: usize = 1;
/// Pieces of a backup that wait for whoever reads it.
pub const BACKUP_PIECES_MAX: usize = 2;
/// Bytes of the list of missing data in the error of a backup; the rest is left out.
pub const BACKUP_ERROR_BYTES_MAX: usize = 2_000;

// --- Evacuated outputs and logs --------------------------------------------------------------

/// The default space for them on a coordinator, in bytes; further copies are refused.
pub const EVACUATED_BYTES: u64 = 256 << 30;
/// Bytes of the index of an attempt's logs; with a longer one, the log replicas are read instead.
pub const LOG_INDEX_BYTES_MAX: u64 = 160 << 20;
/// How far from its end the last lines of an evacuated log are searched, in bytes.
pub const TAIL_BYTES_MAX: u64 = 16 << 20;
/// Checkpoints that a draining node is asked to locate; further ones are not checked.
pub const NEEDED_CHECKPOINTS_MAX: usize = 256;

// --- Replication of stored data --------------------------------------------------------------

/// Coordinators that keep each output, log and code of a finished job, if there are so many.
pub const REPLICATION_COPIES: usize = 2;
/// How long a coordinator may be unreachable before others take over its copies, in milliseconds.
pub const REPLICATION_GRACE_MS: u64 = 10 * 60 * 1_000;
/// Consecutive failures after which a repair leaves a user's other items to the next one.
pub const REPAIR_FAILURES_MAX: usize = 1_000;
/// Consecutive failed calls after which a repair no longer pulls from a coordinator.
pub const REPAIR_CALL_FAILURES_MAX: usize = 3;
/// Items in one message of an inventory; the rest follows in the next.
pub const INVENTORY_PAGE_ITEMS: usize = 4_096;
/// Items in an inventory; a coordinator that lists more counts as unreachable.
pub const INVENTORY_ITEMS_MAX: usize = 4_000_000;
/// Outputs and logs about which a node is queried in one request; more take several requests.
pub const UNCOPIED_REQUEST_ITEMS_MAX: usize = 2_000;
/// Jobs, and secrets, that a report on stored data names; further ones are only counted.
pub const AFFECTED_NAMES_MAX: usize = 50;

// --- Notices ---------------------------------------------------------------------------------

/// Nodes of which it is told for one job that they are drained, or have a notice.
pub const LEAVING_TOLD_MAX: usize = 8;

// --- Volumes ---------------------------------------------------------------------------------

/// Jobs that are named of those that have a volume which a node serves.
pub const FILE_SERVER_JOBS_MAX: usize = 16;

// --- Services and managed pools --------------------------------------------------------------

/// Connected instances of one service; further ones are disconnected, and retry.
pub const SERVICE_INSTANCES_MAX: usize = 8;
/// Concurrent downloads of the program from one coordinator; further machines retry.
pub const PROGRAM_DOWNLOADS_MAX: usize = 16;
/// Those of one machine: a retry may begin before the failed download has timed out.
pub const PROGRAM_DOWNLOADS_EACH_MAX: usize = 2;
/// How long a download may take, in milliseconds: 10 minutes. Then its connection is closed.
pub const PROGRAM_DOWNLOAD_MS: u64 = 10 * 60 * 1_000;

const _: () = assert!(SPEC_BYTES_MAX < COMMAND_BYTES_MAX);
const _: () = assert!(COMMAND_BYTES_MAX as u64 <= PROPOSALS_KIB_MAX as u64 * 1024);
const _: () = assert!(ENTRIES_READ_BYTES_MAX + 2 * COMMAND_BYTES_MAX < MEMBER_MESSAGE_BYTES_MAX);
const _: () = assert!(SNAPSHOT_CHUNK_BYTES < MEMBER_MESSAGE_BYTES_MAX);
const _: () = assert!(LOG_LAST_BYTES < LOG_GROW_BYTES && LOG_LAST_BYTES < LOG_RESERVE_BYTES);
const _: () = assert!(LOG_RANKS_MAX <= TICKETS_USER_MAX && TICKETS_USER_MAX < TICKETS_MAX);
const _: () = assert!(MEMBER_MESSAGE_BYTES_MAX >= INTERNAL_MESSAGE_BYTES_MAX);
const _: () = assert!(USER_CALLS_MAX * PUBLIC_BYTES_MAX < 100 << 20);
const _: () = assert!(2 * PUBLIC_BYTES_MAX + WAITING_CALL_BYTES < USER_WAITING_BYTES_MAX);
const _: () = assert!(USER_CALLS_MAX < PROPOSALS_MAX / 8, "a user leaves room for others");
const _: () = assert!(UNAUTHENTICATED_BYTES_MAX < PUBLIC_BYTES_MAX);

/// The default retention period of the history.
pub const HISTORY_DAYS: u64 = 366;
/// The default size at which the history database evicts metrics and job records.
pub const HISTORY_BYTES_MAX: u64 = 64 << 30;
/// Free disk space below which the history database evicts instead of growing.
pub const HISTORY_SPARED_BYTES: u64 = 256 << 20;
/// The size to which the history database may grow even then.
pub const HISTORY_LOW_DISK_BYTES: u64 = 16 << 20;
/// Free disk space below which the history database is not written. The cluster refuses new work
/// before that, so each accepted change still gets its audit record.
pub const HISTORY_FLOOR_BYTES: u64 = 32 << 20;
/// Bytes of records after which the recorder stores them, before it derives more.
pub const HISTORY_BATCH_BYTES_MAX: usize = 4 << 20;
/// The same in log entries.
pub const HISTORY_BATCH_ENTRIES_MAX: usize = 2_000;
/// Bytes of a job's attempts in the history. The oldest attempts are left out.
pub const HISTORY_JOB_BYTES_MAX: usize = 256 << 10;
/// Ranges of tasks with the same result that the history keeps of a job.
pub const HISTORY_TASK_RUNS_MAX: usize = 100_000;
/// Bytes of one batch of metrics. A shim's largest is smaller.
pub const METRIC_BATCH_BYTES_MAX: usize = 4 << 20;
/// Jobs in one request for latest values.
pub const METRIC_JOBS_MAX: usize = 1_000;
/// Labels in one filter for jobs.
pub const FILTER_LABELS_MAX: usize = 64;
