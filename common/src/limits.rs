//! The limits that several crates share. A limit that only one crate uses is in that crate's
//! `limits.rs`.
//!
//! A limit's comment names what is counted or measured. Its name has the unit, if any, and usually
//! ends with `MAX`, `MIN` or `DEFAULT`. The compiler checks the relations between limits. Input
//! that exceeds a limit is rejected, unless the limit's comment says otherwise.

// --- Names and text -------------------------------------------------------------------------

/// Length of the name of a job, queue, pool, workspace, and so on.
pub const NAME_BYTES_MAX: usize = 63;
/// Size of the canonical text of one job spec.
pub const SPEC_BYTES_MAX: usize = 256 * 1024;
/// Size of a job file before parsing.
pub const JOB_FILE_BYTES_MAX: usize = 1024 * 1024;
/// Nesting depth of mappings and lists in a job file.
pub const JOB_FILE_DEPTH_MAX: usize = 16;
/// Syntax tree nodes (scalars, lists and mappings) of a job file.
pub const JOB_FILE_SYNTAX_NODES_MAX: usize = 50_000;
/// Problems that are reported for one job file; further problems are only counted.
pub const JOB_FILE_PROBLEMS_MAX: usize = 100;

// --- Jobs -----------------------------------------------------------------------------------

/// Tasks of one array.
pub const ARRAY_TASKS_MAX: u32 = 1_000_000;
/// Node groups of one task: sets of nodes with the same resources and command. A job with roles has
/// a group per role. The same limit applies to the entries of `any_of`.
pub const NODE_GROUPS_MAX: usize = 16;
/// Nodes of one gang, summed over its node groups.
pub const GANG_NODES_MAX: u32 = 10_000;
/// Ranks of one node group on one node.
pub const RANKS_PER_NODE_MAX: u32 = 1_024;
/// GPU devices of one node, including MIG instances.
pub const NODE_DEVICES_MAX: usize = 128;
/// GPU models that a request may list.
pub const GPU_MODELS_MAX: usize = 16;
/// Jobs that one job may depend on.
pub const DEPENDENCIES_MAX: usize = 64;
/// Rules of `retry.on`; each has a counter in every task.
pub const RETRY_RULES_MAX: usize = 8;
/// Retries that one retry budget can allow.
pub const RETRIES_MAX: u16 = 10_000;
/// Labels of a job, a node or a node selector.
pub const LABELS_MAX: usize = 64;
/// Size of all annotations of a job together.
pub const ANNOTATIONS_BYTES_MAX: usize = 16 * 1024;
/// Nodes that `exclude_nodes` or `only_nodes` may name.
pub const NODE_LIST_MAX: usize = 1_024;
/// Rows of `array.each`. More rows would not fit into a spec, even if they were very short.
pub const ARRAY_EACH_ROWS_MAX: usize = 20_000;
/// Entries in each of `env`, `secrets`, `inputs`, `outputs` and `mounts`.
pub const SPEC_ENTRIES_MAX: usize = 512;
/// Absolute value of a job's priority.
pub const PRIORITY_ABS_MAX: i32 = 1_000;
/// The longest time limit, delay, grace period or lease of any kind: 400 days.
pub const DURATION_MS_MAX: u64 = 400 * 24 * 3_600 * 1_000;
/// Tasks of one chain.
pub const CHAIN_TASKS_MAX: u32 = 256;
/// Jobs of the whole cluster, including finished jobs.
pub const JOBS_MAX: u64 = 10_000_000;

// --- Cluster --------------------------------------------------------------------------------

/// Nodes of the cluster.
pub const NODES_MAX: usize = 20_000;
/// Assignments on one node at a time, including those that are stopping.
pub const NODE_ASSIGNMENTS_MAX: usize = 1_024;
/// A node is cordoned (gets no new jobs) once it is blamed for consecutive failures of this many
/// different jobs.
pub const FAILED_JOBS_TO_CORDON: usize = 2;
/// How long a failure counts toward [`FAILED_JOBS_TO_CORDON`]: 10 minutes.
pub const NODE_FAILURE_WINDOW_MS: u64 = 10 * 60 * 1_000;
/// Voting coordinators.
pub const VOTERS_MAX: usize = 9;
/// How long a job with `tolerant` isolation waits for a lost node to return, and how long that node
/// keeps the job's ranks running after its last lease renewal: 6 hours.
pub const TOLERANT_ISOLATION_TIMEOUT_MS: u64 = 6 * 3_600 * 1_000;
/// The default lease duration of a node in a small fleet. The default grows with the fleet (see
/// [`crate::heartbeat`]), and a pool can set another duration.
pub const LEASE_MS_DEFAULT: u64 = 3_000;
/// The reports that one agent has sent, and that await an acknowledgment.
pub const REPORTS_IN_FLIGHT_MAX: u64 = 256;
/// CPUs of one node, in thousandths.
pub const NODE_CPU_MILLI_MAX: u64 = 4_096_000;
/// Size of the memory of one node, and size of its disk: 16 PiB each.
pub const NODE_CAPACITY_BYTES_MAX: u64 = 16 << 50;
/// Length of a label, address, version, UUID or model that a node reports.
pub const LABEL_BYTES_MAX: usize = 253;
/// Lifetime of a token: one hour.
pub const TOKEN_LIFETIME_MS_MAX: u64 = 3_600 * 1_000;
/// Length of a certificate's serial number (RFC 5280, 4.1.2.2).
pub const CERTIFICATE_SERIAL_BYTES_MAX: usize = 20;
/// Length of a volume's source, or of one of its options.
pub const VOLUME_TEXT_BYTES_MAX: usize = 1_024;
/// Size of the ciphertext of one secret.
pub const SECRET_BYTES_MAX: usize = 64 * 1024;
/// Total size of the ciphertexts of the secrets that are passed with one submission.
pub const SUBMITTED_SECRETS_BYTES_MAX: usize = 128 * 1024;

// --- One replicated command -----------------------------------------------------------------

/// Placements of one plan; the next scheduling round places the rest.
pub const PLAN_PLACEMENTS_MAX: usize = 4_096;
/// Task ranges in one command that commits an agent's reports.
pub const REPORT_RANGES_MAX: usize = 1_024;

// --- Retention and maintenance -------------------------------------------------------------

/// How long a finished job stays in the state: 30 days.
pub const FINISHED_JOB_RETENTION_MS: u64 = 30 * 24 * 3_600 * 1_000;
/// How long a node may be in maintenance, during which its agent is not expected to respond: 10
/// minutes.
pub const MAINTENANCE_MS_MAX: u64 = 10 * 60 * 1_000;

// --- Nodes ----------------------------------------------------------------------------------

/// Size of one message between an agent and a shim; a longer message closes the connection.
pub const SHIM_MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// Size of the details that a node receives for one assignment, including the job's spec and the
/// launch spec.
pub const ASSIGNMENT_DETAIL_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes of one read from a rank's log.
pub const LOG_READ_BYTES_MAX: usize = 256 * 1024;
/// Log streams that are listed for one attempt on one node: stdout and stderr of each rank, and a
/// few others.
pub const LOG_STREAMS_MAX: usize = 2 * RANKS_PER_NODE_MAX as usize + 8;
/// A killed process that still exists after this time is reported as stuck.
pub const STUCK_AFTER_KILL_MS: u64 = 5_000;
/// The longest interval between two polls of processes that are being killed.
pub const KILL_POLL_INTERVAL_MS_MAX: u64 = 500;
/// The percentage of a node's disk that must be free. Below it, the node refuses new work.
pub const DISK_RESERVE_PERCENT: u32 = 5;

// --- Log replicas ---------------------------------------------------------------------------

/// Bytes at the beginning of a log stream that are replicated.
pub const LOG_REPLICA_HEAD_BYTES: u64 = 256 * 1024;
/// Bytes at the end of a log stream that are replicated; the middle is omitted.
pub const LOG_REPLICA_TAIL_BYTES: u64 = 4 * 1024 * 1024;
/// Log bytes in one replication message.
pub const LOG_REPLICA_MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// Log chunks in one replication message; a coordinator rejects more.
pub const LOG_REPLICA_CHUNKS_MAX: usize = 1_024;

// --- Log export (`logs.dir`) ----------------------------------------------------------------

/// Bytes by which a rank's log may exceed its size limit on the node while the export lags. Further
/// bytes are omitted from the export, and a line in the log marks the gap.
pub const LOG_EXPORT_LAG_BYTES_MAX: u64 = 256 << 20;
/// Bytes that the export's writer process writes at a time. Each chunk is flushed before the next
/// is sent, so a hung file system ties up at most this much of the node's memory.
pub const LOG_EXPORT_CHUNK_BYTES_MAX: usize = 4 * LOG_READ_BYTES_MAX;
/// Size of one message to or from the writer process.
pub const LOG_EXPORT_MESSAGE_BYTES_MAX: usize = LOG_EXPORT_CHUNK_BYTES_MAX + 16 * 1024;
/// Size of a file on the node that records the destination of a log export, or how much has been
/// exported.
pub const LOG_EXPORT_SIDECAR_BYTES_MAX: usize = 64 * 1024;

// --- Capabilities and path checks -----------------------------------------------------------

/// Capabilities that a job may require, and that a node may have below the feature level
/// `VERIFIED_RESULTS`.
pub const CAPABILITIES_MAX: usize = 64;
/// Capabilities that a node may have, including one per subnet. The least useful ones beyond the
/// limit are omitted.
pub const NODE_CAPABILITIES_MAX: usize = 256;
/// Path checks of one node; further paths are not checked.
pub const PATH_CHECKS_MAX: usize = 64;
/// Length of the path of a path check. A longer path is not checked.
pub const PATH_CHECK_PATH_BYTES_MAX: usize = 1_024;

// --- The setup of a pool --------------------------------------------------------------------

/// Size of a pool's setup script.
pub const SETUP_SCRIPT_BYTES_MAX: usize = 16 * 1024;
/// Environment variables that a pool defines for its setup script.
pub const SETUP_VARIABLES_MAX: usize = 32;
/// Size of the name and value of one variable of a setup script.
pub const SETUP_VARIABLE_BYTES_MAX: usize = 1_024;
/// The default timeout of a setup script: 15 minutes.
pub const SETUP_TIMEOUT_MS_DEFAULT: u64 = 15 * 60 * 1_000;

// --- An agent and its coordinator -----------------------------------------------------------

/// Coordinators, including learners, that an agent knows of; an agent rejects a longer list.
pub const MEMBERS_MAX: usize = 32;
/// Queued outgoing messages of one stream; a sender waits while the queue is full.
pub const STREAM_QUEUE_LEN_MAX: usize = 8;
/// Concurrent data calls (log and file requests) that an agent serves, including those that follow
/// a log; further calls are refused.
pub const DATA_CALLS_MAX: usize = 128;
/// Refusals that an agent sends concurrently for data calls beyond [`DATA_CALLS_MAX`]; further
/// calls get no reply.
pub const DATA_REFUSALS_MAX: usize = 64;
/// Assignments in one request for usage samples or for a checkpoint; further ones are ignored.
pub const ASSIGNMENTS_PER_REQUEST_MAX: usize = 10_000;
/// Arguments of the command of an exec session.
pub const EXEC_ARGUMENTS_MAX: usize = 1_024;
/// Data bytes in one message of an exec session or a forwarded port.
pub const EXEC_CHUNK_BYTES_MAX: usize = 64 * 1024;
/// The flow-control window: bytes that an exec client may send before the program or the port has
/// consumed them. The window fits into the connection's buffers, so the message that closes a
/// session is never blocked behind data.
pub const EXEC_WINDOW_BYTES: usize = 1 << 20;
/// Columns and rows of a terminal.
pub const TERMINAL_SIZE_MAX: u32 = 10_000;
/// Entries that one scan of a directory visits; a larger directory is not listed.
pub const FILE_ENTRIES_SCAN_MAX: usize = 1_000_000;
/// Length of a path below an attempt's directory.
pub const FILE_PATH_BYTES_MAX: usize = 4_096;
/// Files and directories of one upload or download; a larger directory must be copied in parts.
pub const TRANSFER_FILES_MAX: usize = 1_000_000;
/// Nesting depth of an uploaded or downloaded directory.
pub const TRANSFER_DEPTH_MAX: usize = 128;
/// Files that one call reads.
pub const FILE_BATCH_LEN_MAX: usize = 4_096;
/// Size of a file that is sent together with others; a larger one needs a call of its own.
pub const BATCHED_FILE_BYTES_MAX: usize = 1024 * 1024;
/// Size of an HTTP/2 frame that a connection accepts. Each frame costs the sender a system call,
/// and the protocol's default of 16 KiB slows bulk transfers.
pub const HTTP2_FRAME_BYTES_MAX: u32 = 128 * 1024;

// --- Connections and files ------------------------------------------------------------------

/// Authenticated connections of one listener; further connections are closed.
pub const CONNECTIONS_MAX: usize = 40_000;
/// Connections of one authenticated peer to one listener. A further connection waits for a free
/// slot, at most as long as a TLS handshake may take, and is then closed.
pub const CONNECTIONS_PER_PEER_MAX: usize = 1_000;
/// The lowest limit that a listener may put on the connections from one agent or coordinator. It
/// applies even if the listening process has a low limit on open files.
pub const DAEMON_CONNECTION_LIMIT_MIN: usize = 256;
/// How long a connection without a client certificate may stay open: long enough to join or to log
/// in.
pub const UNAUTHENTICATED_CONNECTION_TIMEOUT_MS: u64 = 30_000;
/// Size of a certificate signing request.
pub const CSR_BYTES_MAX: usize = 8 * 1024;
/// The timeout of a call without a client certificate.
pub const UNAUTHENTICATED_CALL_TIMEOUT_MS: u64 = 15_000;
/// Size of a daemon's configuration file, or of the file with a user's contexts.
pub const CONFIG_FILE_BYTES_MAX: usize = 256 * 1024;

// --- Wire -----------------------------------------------------------------------------------

/// Size of one internal message, between agents and coordinators.
pub const INTERNAL_MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Size of the encoded `yard-core` value in an internal message: a desired set, reports or a
/// command.
pub const PAYLOAD_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Size of a payload of a kind that is always small: a lease, a fence or an inventory.
pub const SMALL_PAYLOAD_BYTES_MAX: usize = 256 * 1024;
/// Rows of one page of a list; a request for more gets this many.
pub const PAGE_ROWS_MAX: usize = 1_000;
/// Ranges of tasks with the same status that are scanned to summarize a job; further ranges are
/// ignored.
pub const SUMMARY_TASK_RANGES_MAX: usize = 1_000;

// --- Coordinators ---------------------------------------------------------------------------

/// Size of one gRPC frame from an agent to a coordinator: an internal message and its envelope.
pub const INTERNAL_FRAME_BYTES_MAX: usize = INTERNAL_MESSAGE_BYTES_MAX + 64 * 1024;
/// Concurrent calls on one connection; further calls wait at the client.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 256;
/// Connections of one node that a coordinator relays: the control stream, lease renewals, and log
/// and file reads.
pub const RELAYS_PER_NODE_MAX: usize = 128;

// --- Stalled attempts -----------------------------------------------------------------------

/// Ranks or nodes that the report of a stalled (inactive) attempt names because they behave
/// differently from the others.
pub const STALL_OUTLIERS_MAX: usize = 8;

// --- Cache ----------------------------------------------------------------------------------

/// The default budget of a node's cache, as a percentage of its disk. The least recently used
/// entries are evicted first.
pub const CACHE_DISK_PERCENT_DEFAULT: u64 = 25;
/// While less than this percentage of the disk is free, all unused cache entries are evicted. It is
/// above [`DISK_RESERVE_PERCENT`], so eviction starts before the node refuses new work.
pub const CACHE_FREE_DISK_PERCENT_MIN: u32 = 6;
/// Cache entries that a node reports as locality keys; if it has more, it reports the largest.
pub const LOCALITY_KEYS_MAX: usize = 256;

// --- Checkpoints ----------------------------------------------------------------------------

/// Length of the checkpoint location that a job reports.
pub const CHECKPOINT_URI_BYTES_MAX: usize = 1_024;
/// Entries of `checkpoint.path`.
pub const CHECKPOINT_PATHS_MAX: usize = 16;
/// The start of the name of the file in which a part of a snapshot has its modes and times. The
/// node's position in the gang follows. Downloads omit these files.
#[doc(hidden)]
pub const SNAPSHOT_METADATA_PREFIX: &str = ".yard-snapshot-";
/// How long a stop waits for a checkpoint, even if the job requests a longer wait: one hour.
pub const CHECKPOINT_WAIT_MS_MAX: u64 = 3_600 * 1_000;
/// How many parts of checkpoints from before a restore a node reports at a time. It keeps any
/// further ones, and reports them once earlier ones are adopted or deleted.
pub const SURVIVING_PARTS_MAX: usize = 4_096;
/// The prefix of messages about checkpoints.
pub const CHECKPOINT_NOTE_PREFIX: &str = "checkpoint: ";
/// The prefix of messages about the container image.
pub const IMAGE_NOTE_PREFIX: &str = "image: ";
/// The longest text of a node's event that is recorded. The job's log has the whole text.
pub const NODE_EVENT_TEXT_BYTES_MAX: usize = 1_024;
/// The size of an attempt's findings file at which a node stops recording events. The last quarter
/// is reserved for write losses.
pub const NODE_EVENTS_BYTES_MAX: usize = 16 * 1_024;

// --- Code -----------------------------------------------------------------------------------

/// Total size of the files in a code bundle.
pub const CODE_BYTES_MAX: u64 = 256 << 20;
/// Files, directories and links in a code bundle.
pub const CODE_FILES_MAX: usize = 50_000;
/// Size of a code bundle's file list, with its paths and hashes.
pub const CODE_MANIFEST_BYTES_MAX: usize = 8 << 20;

// --- Fencing --------------------------------------------------------------------------------

/// The default fence time: how long `fenced` ranks outlive the last lease renewal of a partitioned
/// node.
pub const FENCE_MS_DEFAULT: u64 = 60_000;
/// The shortest fence time that a pool may set.
pub const FENCE_MS_MIN: u64 = 10_000;

// --- Health ---------------------------------------------------------------------------------

/// Length of a health condition's message.
pub const CONDITION_BYTES_MAX: usize = 253;
/// Custom rules for XIDs (GPU driver errors) in an agent's configuration.
pub const XID_RULES_MAX: usize = 256;
/// Size of the status details that a node reports in addition to its inventory, and that do not go
/// through Raft; larger details are dropped.
pub const NODE_DETAILS_BYTES_MAX: usize = 256 * 1024;
/// Assignments with stuck processes that a node reports; further assignments are omitted.
pub const REPORTED_DELAYED_ASSIGNMENTS_MAX: usize = 32;
/// Attempts with a delayed log export that a node reports; further attempts are omitted.
pub const REPORTED_DELAYED_EXPORTS_MAX: usize = 32;

// --- Images ---------------------------------------------------------------------------------

/// Length of an image reference or an image's path.
pub const IMAGE_REFERENCE_BYTES_MAX: usize = 512;
/// Layers that a node fetches and unpacks concurrently. The limit applies to each registry, and to
/// the image files of each Unix account.
pub const CONCURRENT_IMAGE_LAYERS_MAX: usize = 4;
/// Images that a pool preloads on its nodes.
pub const IMAGES_PRELOADED_MAX: usize = 16;

// --- Outputs --------------------------------------------------------------------------------

/// Undeclared outputs (files and directories) that a message lists by name. Only top-level entries
/// are listed, largest first.
pub const UNDECLARED_OUTPUT_NAMES_MAX: usize = 4;
/// Rows in a listing of the outputs of all attempts of a job. Both the node and the coordinator
/// truncate a longer listing.
pub const OUTPUT_ROWS_MAX: usize = 256;
/// Files, directories and links of one output, one version of named data, or one part of a managed
/// checkpoint. More cannot be stored.
pub const EVACUATED_FILES_MAX: usize = TRANSFER_FILES_MAX;
/// The shortest notice that a cloud gives before it reclaims a spot VM.
#[doc(hidden)]
pub const SPOT_NOTICE_MS_MIN: u64 = 30_000;
/// Size of the file list of one evacuated copy. A longer list is refused.
pub const EVACUATED_LIST_BYTES_MAX: usize = 192 << 20;

// --- Repairs --------------------------------------------------------------------------------

/// The scheduler starts to hold nodes for a multi-node task in back-off this long before its retry,
/// so that tasks with lower precedence do not take them.
pub const RETRY_HOLD_LEAD_TIME_MS: u64 = 5 * 60 * 1_000;
/// How long a gang in repair keeps its surviving nodes, and is scheduled ahead of the queues. An
/// *elastic* gang, which can run with fewer nodes, gets its `regrow_after` in addition.
pub const REPAIR_RESERVATION_MS: u64 = 5 * 60 * 1_000;
/// The longest `regrow_after`. That job field is, among other things, how long an elastic gang
/// waits for replacement nodes before it shrinks. It is limited because the surviving nodes are
/// idle during that wait.
pub const REGROW_AFTER_MS_MAX: u64 = 3_600_000;

// --- Volumes --------------------------------------------------------------------------------

/// Size of a node's report of the assignments that use its volumes. It is usually enough to list
/// all of them.
pub const VOLUME_USE_REPORT_BYTES_MAX: usize = 64 * 1024;

// --- Portal ---------------------------------------------------------------------------------

/// Webhooks of the portal.
pub const WEBHOOKS_MAX: usize = 128;
/// The lifetimes that a portal session may have, in milliseconds: from one minute to 30 days.
pub const SESSION_LIFETIME_RANGE_MS: std::ops::RangeInclusive<u64> = 60_000..=30 * 24 * 3_600_000;

// --- Relations ------------------------------------------------------------------------------

const _: () = assert!(SPEC_BYTES_MAX <= JOB_FILE_BYTES_MAX);
// The canonical text of a spec with the most rows must parse again. A row has at least two syntax
// nodes: a mapping and a value.
const _: () =
    assert!(2 * ARRAY_EACH_ROWS_MAX < JOB_FILE_SYNTAX_NODES_MAX, "the most rows must be parsable");
const _: () = assert!(ARRAY_EACH_ROWS_MAX < ARRAY_TASKS_MAX as usize);
const _: () = assert!(NODE_DEVICES_MAX <= 128, "DeviceSet holds 128 devices");
const _: () = assert!(GANG_NODES_MAX as usize <= NODES_MAX);
const _: () = assert!(CHAIN_TASKS_MAX <= ARRAY_TASKS_MAX);
// The results of a whole chain must fit into one report.
const _: () = assert!(REPORT_RANGES_MAX >= CHAIN_TASKS_MAX as usize, "a chain must fit one report");
const _: () = assert!(VOTERS_MAX <= MEMBERS_MAX);
const _: () = assert!(LEASE_MS_DEFAULT < TOLERANT_ISOLATION_TIMEOUT_MS);
const _: () =
    assert!(LOG_REPLICA_MESSAGE_BYTES_MAX + LOG_READ_BYTES_MAX < INTERNAL_MESSAGE_BYTES_MAX);

const _: () = assert!(CONNECTIONS_PER_PEER_MAX < CONNECTIONS_MAX / 8);
const _: () = assert!(RELAYS_PER_NODE_MAX < CONNECTIONS_PER_PEER_MAX);
// Log reads must leave a node enough connections to renew its lease.
const _: () = assert!(
    DATA_CALLS_MAX + DATA_REFUSALS_MAX < DAEMON_CONNECTION_LIMIT_MIN,
    "data calls must leave connections for lease renewals"
);
const _: () = assert!(UNAUTHENTICATED_CALL_TIMEOUT_MS < UNAUTHENTICATED_CONNECTION_TIMEOUT_MS);
const _: () = assert!(PAYLOAD_BYTES_MAX < INTERNAL_MESSAGE_BYTES_MAX);
const _: () = assert!(SPEC_BYTES_MAX < PAYLOAD_BYTES_MAX, "a job fits a forwarded command");

const _: () = assert!(
    SETUP_SCRIPT_BYTES_MAX + SETUP_VARIABLES_MAX * SETUP_VARIABLE_BYTES_MAX
        < SMALL_PAYLOAD_BYTES_MAX / 2
);
const _: () = assert!(2 * VOLUME_USE_REPORT_BYTES_MAX < NODE_DETAILS_BYTES_MAX);
const _: () = assert!(3 * PATH_CHECKS_MAX * PATH_CHECK_PATH_BYTES_MAX < SMALL_PAYLOAD_BYTES_MAX);
// The exec window is replenished a quarter at a time, so a chunk must fit into a quarter.
const _: () = assert!(
    4 * EXEC_CHUNK_BYTES_MAX <= EXEC_WINDOW_BYTES,
    "a chunk must fit a quarter of the exec window"
);
const _: () = assert!(NODE_GPU_PARTS_FIT_U32, "the GPU parts of a node must fit 32 bits");
const NODE_GPU_PARTS_FIT_U32: bool =
    NODE_DEVICES_MAX * (crate::gpu::WHOLE_GPU_PARTS as usize) < u32::MAX as usize;

// --- Searches and batch scoring -------------------------------------------------------------

/// Trials of a search, including those of the searches that it extends.
pub const SEARCH_TRIALS_MAX: u32 = 2_000;
/// Parameters of a search.
pub const SEARCH_PARAMS_MAX: usize = 32;
/// Size of `YARD_PARAMS`. Linux cannot start a program with an environment variable of 128 KiB or
/// more.
pub const PARAMS_VARIABLE_BYTES_MAX: usize = 120 * 1024;
/// Size of all trials of a search in the state.
pub const SEARCH_BYTES_MAX: u64 = 1 << 20;
/// Workers of a batch scoring job.
pub const BATCH_WORKERS_MAX: u32 = 1_000;
/// Items per batch.
pub const BATCH_SIZE_MAX: u32 = 100_000;
