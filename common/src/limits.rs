//! The limits that several crates share. A limit of one crate is in that crate's `limits.rs`.
//!
//! Units come last in a name. The compiler checks the relations between limits. The comment of a
//! limit says what happens when it is reached.

// --- Names and text -------------------------------------------------------------------------

/// Length of a name of a job, queue, pool, workspace, and so on.
pub const NAME_BYTES_MAX: usize = 63;
/// The canonical text of one job spec.
pub const SPEC_BYTES_MAX: usize = 256 * 1024;
/// A job file as it comes in, before it is parsed.
pub const JOB_FILE_BYTES_MAX: usize = 1024 * 1024;
/// Nesting of mappings and lists in a job file.
pub const JOB_FILE_DEPTH_MAX: usize = 16;
/// Scalars, lists and mappings of a job file.
pub const JOB_FILE_NODES_MAX: usize = 50_000;
/// Problems that are reported for one job file; the rest is counted.
pub const JOB_FILE_PROBLEMS_MAX: usize = 100;

// --- Jobs -----------------------------------------------------------------------------------

/// Tasks of one array.
pub const ARRAY_TASKS_MAX: u32 = 1_000_000;
/// Groups of one task.
pub const GROUPS_MAX: usize = 16;
/// Nodes of one gang, over all groups.
pub const GANG_NODES_MAX: u32 = 10_000;
/// Ranks of one group on one node.
pub const RANKS_PER_NODE_MAX: u32 = 1_024;
/// GPU devices of one node, MIG instances counted.
pub const NODE_DEVICES_MAX: usize = 128;
/// GPU models that a request may list.
pub const GPU_MODELS_MAX: usize = 16;
/// Jobs that one job may wait for.
pub const DEPENDENCIES_MAX: usize = 64;
/// Rules of `retry.on`; each has a counter in every task.
pub const RETRY_RULES_MAX: usize = 8;
/// Retries that one budget can allow.
pub const RETRIES_MAX: u16 = 10_000;
/// Labels of a job or node, and nodes named by one constraint.
pub const LABELS_MAX: usize = 64;
/// Nodes that `exclude_nodes` or `only_nodes` may name.
pub const NODE_LIST_MAX: usize = 1_024;
/// Rows of `array.each`. More do not fit into a spec anyway, whatever they hold.
pub const EACH_ROWS_MAX: usize = 20_000;
/// Entries of `env`, `secrets`, `inputs`, `outputs`, `mounts`, each.
pub const SPEC_ENTRIES_MAX: usize = 512;
/// Priority of a job, from minus this to plus this.
pub const PRIORITY_ABS_MAX: i32 = 1_000;
/// Longest time limit, delay, grace or lease of any kind, in milliseconds: 400 days.
pub const DURATION_MS_MAX: u64 = 400 * 24 * 3_600 * 1_000;
/// Tasks of one chain.
pub const CHAIN_TASKS_MAX: u32 = 256;
/// Jobs of the whole cluster, ended ones included.
pub const JOBS_MAX: u64 = 10_000_000;

// --- Cluster --------------------------------------------------------------------------------

/// Nodes of the cluster.
pub const NODES_MAX: usize = 20_000;
/// Assignments that one node holds at a time, those on their way out included.
pub const NODE_ASSIGNMENTS_MAX: usize = 1_024;
/// Different jobs whose attempts fail in a row by a node's fault until it is cordoned.
pub const NODE_FAILURES_MAX: usize = 2;
/// How long such a failure counts, in milliseconds: 10 minutes.
pub const NODE_FAILURE_WINDOW_MS: u64 = 10 * 60 * 1_000;
/// Voting members of the coordinator.
pub const VOTERS_MAX: usize = 9;
/// How long a job that tolerates silence is left alone, in milliseconds: 6 hours.
pub const TOLERANCE_MS: u64 = 6 * 3_600 * 1_000;
/// Lease of a node unless its pool has another, in milliseconds.
pub const LEASE_MS: u64 = 3_000;
/// Reports that an agent sends before the first of them is acknowledged.
pub const AGENT_SENDS_MAX: u64 = 256;
/// CPUs of one node, in thousandths.
pub const NODE_CPU_MILLI_MAX: u64 = 4_096_000;
/// Memory and disk of one node in bytes, each: 16 PiB.
pub const NODE_BYTES_MAX: u64 = 16 << 50;
/// A label, address, version, UUID or model that a node tells.
pub const LABEL_BYTES_MAX: usize = 253;
/// Life of a token in milliseconds: one hour.
pub const TOKEN_LIFE_MS_MAX: u64 = 3_600 * 1_000;
/// Serial number of a certificate (RFC 5280, 4.1.2.2).
pub const SERIAL_BYTES_MAX: usize = 20;
/// Source or option of a volume.
pub const VOLUME_TEXT_BYTES_MAX: usize = 1_024;
/// Ciphertext of one secret.
pub const SECRET_BYTES_MAX: usize = 64 * 1024;

// --- One command ----------------------------------------------------------------------------

/// Placements of one plan; the next round goes on from there.
pub const PLAN_PLACEMENTS_MAX: usize = 4_096;
/// Ranges of one report of an agent.
pub const REPORT_RANGES_MAX: usize = 1_024;

// --- Memory and time ------------------------------------------------------------------------

/// How long an ended job stays in the state, in milliseconds: 30 days.
pub const ENDED_LIFE_MS: u64 = 30 * 24 * 3_600 * 1_000;
/// A maintenance lease of a node, in milliseconds: 10 minutes.
pub const MAINTENANCE_MS_MAX: u64 = 10 * 60 * 1_000;

// --- Machines -------------------------------------------------------------------------------

/// One message between an agent and a shim; a longer one ends the connection.
pub const SHIM_MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// The details of one assignment, its job's spec included.
pub const DETAIL_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes of one read from the output of a rank.
pub const LOG_READ_BYTES_MAX: usize = 256 * 1024;
/// Streams of one attempt on one node that a listing names.
pub const LOG_STREAMS_MAX: usize = 2 * RANKS_PER_NODE_MAX as usize + 8;
/// How long processes may take to end once they are killed, in milliseconds, until people are told.
pub const STUCK_MS: u64 = 5_000;
/// The longest pause between two looks at processes that are being killed, in milliseconds.
pub const KILL_LOOK_MS_MAX: u64 = 500;
/// The least part of a node's disk that is free when something new comes, in hundredths. With less
/// it refuses.
pub const DISK_RESERVE_PERCENT: u32 = 5;

// --- Output of ranks --------------------------------------------------------------------------

/// Bytes at the beginning of a stream that are copied.
pub const LOG_REPLICA_HEAD_BYTES: u64 = 256 * 1024;
/// Bytes at the end of a stream that are copied; what is between is left out.
pub const LOG_REPLICA_TAIL_BYTES: u64 = 4 * 1024 * 1024;
/// Bytes of one message of copies.
pub const LOG_REPLICA_BYTES_MAX: usize = 1024 * 1024;
/// Pieces in one message of copies; a member takes no more.
pub const LOG_REPLICA_PIECES_MAX: usize = 1_024;

// --- Output in a directory of the user's -----------------------------------------------------

/// Bytes that a rank may be ahead of the directory that its output is delivered to, beyond what it
/// may have on the node anyway; then some are left out there, which a line says.
pub const LOG_EXPORT_LAG_BYTES_MAX: u64 = 256 << 20;
/// What a process that delivers writes at a time. It is on the share before there is more: so much
/// of what a share that hangs has not taken is in the memory of the node.
pub const LOG_EXPORT_PIECE_BYTES_MAX: usize = 4 * LOG_READ_BYTES_MAX;
/// A message to a process that delivers.
pub const LOG_EXPORT_MESSAGE_BYTES_MAX: usize = LOG_EXPORT_PIECE_BYTES_MAX + 16 * 1024;
/// What is noted of a log export on the node.
pub const LOG_EXPORT_NOTE_BYTES_MAX: usize = 64 * 1024;

// --- What machines must have ------------------------------------------------------------------

/// Capabilities that an agent may report.
pub const CAPABILITIES_MAX: usize = 64;
/// Paths that a node is to look for; further ones are not looked for.
pub const LOOKS_MAX: usize = 64;
/// One of them. What is longer is not looked for.
pub const LOOK_PATH_BYTES_MAX: usize = 1_024;

// --- The setup of a pool ----------------------------------------------------------------------

/// Text of the setup of a pool.
pub const SETUP_BYTES_MAX: usize = 16 * 1024;
/// Variables that it gets of its own.
pub const SETUP_VARIABLES_MAX: usize = 32;
/// Name and value of one of them.
pub const SETUP_VARIABLE_BYTES_MAX: usize = 1_024;
/// Unless somebody says otherwise: 15 minutes.
pub const SETUP_MS: u64 = 15 * 60 * 1_000;

// --- An agent and its coordinator -------------------------------------------------------------

/// Members that an agent knows, those without a vote included; it takes no longer list.
pub const MEMBERS_MAX: usize = 32;
/// Messages of one stream that wait to be sent; what makes them waits beyond it.
pub const STREAM_QUEUE_LEN_MAX: usize = 8;
/// Questions for logs and files that an agent answers at a time, those that go on included; further
/// ones are refused.
pub const DATA_CALLS_MAX: usize = 128;
/// Questions that an agent refuses at a time; of further ones it says nothing.
pub const DATA_REFUSALS_MAX: usize = 64;
/// Samples in one response.
pub const SAMPLES_MAX: usize = 10_000;
/// Words of one such program, and the bytes of all of them.
pub const EXEC_WORDS_MAX: usize = 1_024;
/// Bytes of one message with what such a program reads or writes, or what goes to a port.
pub const EXEC_CHUNK_BYTES_MAX: usize = 64 * 1024;
/// Bytes that a client of `exec` may send ahead of what the program or the port takes. It fits what
/// a connection holds on its way, so that the end of a session never waits behind them.
pub const EXEC_WINDOW_BYTES: usize = 1 << 20;
/// Columns and rows of a terminal.
pub const TERMINAL_SIZE_MAX: u32 = 10_000;
/// Entries of a directory that are looked at for that; a larger one is not listed.
pub const FILE_ENTRIES_SCAN_MAX: usize = 1_000_000;
/// A path below an attempt's directory.
pub const FILE_PATH_BYTES_MAX: usize = 4_096;
/// Files and directories that one copy of a directory brings; a larger one is brought in parts.
pub const FILES_COPIED_MAX: usize = 100_000;
/// How deep a copied directory may be.
pub const FILES_DEPTH_MAX: usize = 128;

// --- Connections and files ------------------------------------------------------------------

/// Connections of one listener whose peers are known; further ones are closed.
pub const CONNECTIONS_MAX: usize = 40_000;
/// Connections of one listener to one of those; further ones wait for `HANDSHAKE_MS`, and are
/// closed then.
pub const CONNECTIONS_EACH_MAX: usize = 1_000;
/// The same for an agent or a member, where the process may open few files.
pub const CONNECTIONS_MACHINE_LEAST: usize = 256;
/// How long a connection without a client certificate may last, in milliseconds: long enough to
/// join or to log in.
pub const UNAUTHENTICATED_MS: u64 = 30_000;
/// A request for a certificate.
pub const CSR_BYTES_MAX: usize = 8 * 1024;
/// How long such a call may take, in milliseconds.
pub const UNAUTHENTICATED_CALL_MS: u64 = 15_000;
/// A configuration file of a daemon, or the contexts of a user.
pub const CONFIG_FILE_BYTES_MAX: usize = 256 * 1024;

// --- Wire -----------------------------------------------------------------------------------

/// One message between agents and members.
pub const INTERNAL_MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// What such a message carries of the core's own types: a desired set, reports, a command.
pub const PAYLOAD_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The same for what is small by nature: leases, fences, an inventory.
pub const SMALL_PAYLOAD_BYTES_MAX: usize = 256 * 1024;
/// Rows of one page of a list; whoever asks for more gets as many.
pub const PAGE_ROWS_MAX: usize = 1_000;
/// Runs of a job's tasks that a row of a list is summed up from; the rest is not looked at.
pub const SUMMARY_RUNS_MAX: usize = 1_000;

// --- Members ----------------------------------------------------------------------------------

/// One message of an agent to a member, with what is around its payload.
pub const INTERNAL_FRAME_BYTES_MAX: usize = INTERNAL_MESSAGE_BYTES_MAX + 64 * 1024;
/// Calls of one connection at a time; further ones wait at the client.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 256;
/// The same, for one node: its control stream, its renewals, and all the output that is read.
pub const RELAYS_PER_NODE_MAX: usize = 128;

// --- Silence of attempts ----------------------------------------------------------------------

/// Ranks that are named as those which differ from the others.
pub const STALL_ODD_MAX: usize = 8;

// --- Cache -----------------------------------------------------------------------------------

/// How much of a node's disk that may take, in percent, unless its owner says otherwise; what was
/// used longest ago goes first.
pub const CACHE_DISK_PERCENT: u64 = 25;
/// While less of the disk is free, in percent, all of it goes that no job uses: before nothing
/// new starts there.
pub const CACHE_SPARED_PERCENT: u32 = 6;
/// Things that a node tells that it keeps; of more, the largest.
pub const LOCALITY_KEPT_MAX: usize = 256;

// --- Checkpoints -----------------------------------------------------------------------------

/// Where a checkpoint is, as a job reports it. A longer one is refused.
pub const CHECKPOINT_URI_BYTES_MAX: usize = 1_024;
/// How long a stop waits for a checkpoint, whatever the job asks for, in milliseconds: an hour.
pub const CHECKPOINT_WAIT_MS_MAX: u64 = 3_600 * 1_000;
/// How those notes begin in the log of the prepare steps, where `yard why` finds them.
pub const CHECKPOINT_NOTE_PREFIX: &str = "checkpoint: ";

// --- Code ------------------------------------------------------------------------------------

/// Bytes of the files that travel with a job.
pub const CODE_BYTES_MAX: u64 = 256 << 20;
/// Files, directories and links of them.
pub const CODE_FILES_MAX: usize = 50_000;
/// Their list, with its paths and hashes.
pub const CODE_LIST_BYTES_MAX: usize = 8 << 20;
/// Files, directories and links of one evacuated output. With more, its machine is kept.
pub const EVACUATED_FILES_MAX: usize = 250_000;

// --- Fencing ---------------------------------------------------------------------------------

/// How long `fenced` ranks outlive the last renewal of a machine that is cut off.
pub const FENCE_MS: u64 = 60_000;
/// The shortest time that a pool may set in their place.
pub const FENCE_MS_MIN: u64 = 10_000;

// --- Health ----------------------------------------------------------------------------------

/// What one condition says about itself.
pub const CONDITION_BYTES_MAX: usize = 253;
/// Rules for XIDs that a configuration may have of its own.
pub const XID_RULES_MAX: usize = 256;
/// What a node tells about itself beyond what is replicated; more is not kept.
pub const FACTS_BYTES_MAX: usize = 256 * 1024;
/// Assignments with processes that do not end, of which a node tells; the others are left out.
pub const STUCK_TOLD_MAX: usize = 32;
/// Attempts whose output is late at the directory of their job, of which a node tells; the others
/// are left out.
pub const LATE_TOLD_MAX: usize = 32;

// --- Images ----------------------------------------------------------------------------------

/// A reference to an image, or the path of one.
pub const IMAGE_REFERENCE_BYTES_MAX: usize = 512;
/// Layers of one registry, or of one account's files, that a node fetches and unpacks at a time.
pub const IMAGE_LAYERS_AT_ONCE_MAX: usize = 4;
/// Images that a pool has its nodes keep.
pub const IMAGES_PRELOADED_MAX: usize = 16;

// --- Outputs ---------------------------------------------------------------------------------

/// Top-level entries of undeclared files that are named in a message; the largest come first.
pub const UNDECLARED_NAMES_MAX: usize = 4;
/// Rows after which a listing of all attempts of a job stops, on a node and in the answer.
pub const OUTPUT_ROWS_MAX: usize = 256;

// --- Repairs ---------------------------------------------------------------------------------

/// How long before its next try a task of several nodes keeps them from those behind it.
pub const RETRY_CLAIM_MS: u64 = 5 * 60 * 1_000;
/// How long a gang keeps the nodes that it has left, and is served before the queues; an elastic
/// one from when it does with fewer.
pub const REPAIR_HOLD_MS: u64 = 5 * 60 * 1_000;
/// The longest `regrow_after`: for so long the nodes that are left stand idle.
pub const REGROW_AFTER_MS_MAX: u64 = 3_600_000;

// --- Volumes ---------------------------------------------------------------------------------

/// What is told of who has them, in bytes: enough for all that a node runs, as a rule.
pub const MOUNT_USES_BYTES_MAX: usize = 64 * 1024;

// --- Relations ------------------------------------------------------------------------------

/// Webhooks of the portal.
pub const WEBHOOKS_MAX: usize = 128;
/// The lifetimes that a session may have, in milliseconds: from one minute to 30 days.
pub const SESSION_LIFE_MS: std::ops::RangeInclusive<u64> = 60_000..=30 * 24 * 3_600_000;

const _: () = assert!(SPEC_BYTES_MAX <= JOB_FILE_BYTES_MAX);
const _: () = assert!(2 * EACH_ROWS_MAX < JOB_FILE_NODES_MAX, "a spec of short rows reads back");
const _: () = assert!(EACH_ROWS_MAX < ARRAY_TASKS_MAX as usize);
const _: () = assert!(NODE_DEVICES_MAX <= 128, "DeviceSet holds 128 devices");
const _: () = assert!(GANG_NODES_MAX as usize <= NODES_MAX);
const _: () = assert!(CHAIN_TASKS_MAX <= ARRAY_TASKS_MAX);
const _: () = assert!(REPORT_RANGES_MAX >= CHAIN_TASKS_MAX as usize, "one report ends a chain");
const _: () = assert!(VOTERS_MAX <= MEMBERS_MAX);
const _: () = assert!(LEASE_MS < TOLERANCE_MS);
const _: () = assert!(LOG_REPLICA_BYTES_MAX + LOG_READ_BYTES_MAX < INTERNAL_MESSAGE_BYTES_MAX);

const _: () = assert!(CONNECTIONS_EACH_MAX < CONNECTIONS_MAX / 8);
const _: () = assert!(RELAYS_PER_NODE_MAX < CONNECTIONS_EACH_MAX);
const _: () = assert!(
    DATA_CALLS_MAX + DATA_REFUSALS_MAX < CONNECTIONS_MACHINE_LEAST,
    "a node whose logs many read renews its lease"
);
const _: () = assert!(UNAUTHENTICATED_CALL_MS < UNAUTHENTICATED_MS);
const _: () = assert!(PAYLOAD_BYTES_MAX < INTERNAL_MESSAGE_BYTES_MAX);
const _: () = assert!(SPEC_BYTES_MAX < PAYLOAD_BYTES_MAX, "a job fits a forwarded command");

const _: () = assert!(
    SETUP_BYTES_MAX + SETUP_VARIABLES_MAX * SETUP_VARIABLE_BYTES_MAX < SMALL_PAYLOAD_BYTES_MAX / 2
);
const _: () = assert!(2 * MOUNT_USES_BYTES_MAX < FACTS_BYTES_MAX);
const _: () = assert!(3 * LOOKS_MAX * LOOK_PATH_BYTES_MAX < SMALL_PAYLOAD_BYTES_MAX);
const _: () = assert!(4 * EXEC_CHUNK_BYTES_MAX <= EXEC_WINDOW_BYTES, "grants come in quarters");
const _: () = assert!(GPU_PARTS_FIT, "parts of all devices of a node fit 32 bits");
const GPU_PARTS_FIT: bool = NODE_DEVICES_MAX * (crate::gpu::GPU_PARTS as usize) < u32::MAX as usize;

/// Trials of a search, including those of the searches that it extends. More are rejected.
pub const SEARCH_TRIALS_MAX: u32 = 2_000;
/// Parameters of a search. More are rejected.
pub const SEARCH_PARAMS_MAX: usize = 32;
/// The size of all trials of a search in the state. A larger search is rejected.
pub const SEARCH_BYTES_MAX: u64 = 1 << 20;
/// Workers of a batch scoring job. More are rejected.
pub const BATCH_WORKERS_MAX: u32 = 1_000;
/// Items per batch. More are rejected.
pub const BATCH_SIZE_MAX: u32 = 100_000;
