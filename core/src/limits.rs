//! The limits that only this crate enforces, and a re-export of the shared ones of `yard-common`.
//!
//! A comment such as "Revoked identities" on a `_MAX` constant means that the constant is the
//! maximum number of those things.

pub use yard_common::limits::*;

// --- Arrays ----------------------------------------------------------------------------------

/// The intended duration of a chain of array tasks on a node. If a single task runs this long, the
/// chain's unstarted tasks return to the queue.
pub const CHAIN_DURATION_MS: u64 = 1_000;

// --- Scheduling policies ---------------------------------------------------------------------

/// The largest backfill depth of a queue. A larger one is rejected.
pub const BACKFILL_DEPTH_MAX: u32 = 1_024;
/// The largest fair-share weight of a workspace. A larger one is rejected.
pub const FAIR_SHARE_WEIGHT_MAX: u32 = 10_000;
/// Topology levels of the cluster, such as `rack`. More are rejected.
pub const TOPOLOGY_LEVELS_MAX: usize = 4;
/// Reservations that have not expired. More are rejected.
pub const RESERVATIONS_MAX: usize = 256;
/// Occurrences of a repeating reservation: enough for a weekly one to last two years. More are
/// rejected.
pub const RESERVATION_OCCURRENCES_MAX: usize = 105;
/// A job on a reserved node is stopped this much earlier than its own settings require, so that the
/// stop reaches the node, and the node reports the exit, before the reservation begins.
pub const RESERVATION_STOP_MARGIN_MS: u64 = 2_000;
/// The longest delay before jobs are stopped for a new reservation. The delay is half of the time
/// until the reservation starts, up to this limit. Other nodes may become idle in the meantime.
pub const RESERVATION_SETTLE_MS_MAX: u64 = 30_000;
/// The delay before jobs are stopped for a reservation that has just replaced a node. Unavailable
/// nodes often recover together, so an idle node may soon be available instead.
pub const RESERVATION_REPLACEMENT_SETTLE_MS: u64 = 3_000;
/// Users, and also workspaces, in the access list of a queue. More are rejected.
pub const QUEUE_ACCESS_LIST_MAX: usize = 1_024;
/// GPU models that have their own guarantees or quotas. More are rejected.
pub const NAMED_GPU_MODELS_MAX: usize = 8;
/// Tasks that wait for their preemption victims to stop. Further tasks can preempt once one of
/// these has started.
pub const PREEMPTIONS_MAX: usize = 256;
/// How long the scheduler reserves the resources that a preemption has freed for the preempting
/// job. If the job has not started by then, they are released.
pub const PREEMPTION_HOLD_MS: u64 = 30_000;
/// How far the scheduler looks ahead for reservations. Unless it is preemptible, a job without a
/// time limit does not start on a node where another workspace's reservation begins within this
/// time. A task that waits for a reservation to end gets a hold only if the end is within this
/// time.
pub const RESERVATION_LOOKAHEAD_MS: u64 = 24 * 3_600_000;
/// The time that backfill allows for staging a job's data, and again for saving its outputs.
pub const TRANSFER_ALLOWANCE_MS: u64 = 60_000;
/// For this long after an elastic gang has grown, a failure on one of its new nodes does not count
/// against the job's retries.
pub const FREE_RETRY_AFTER_GROWTH_MS: u64 = 300_000;

// --- Names and text --------------------------------------------------------------------------

/// Bytes of the reason that a user gives for a cancel, hold or drain.
pub const REASON_BYTES_MAX: usize = 512;

// --- Jobs ------------------------------------------------------------------------------------

/// Jobs that may wait for one job.
pub const DEPENDENTS_MAX: usize = 10_000;
/// Arrays that may wait for one array index by index: each of their tasks waits for the task with
/// the same index. Each such dependent adds work whenever a task of the awaited array finishes.
pub const PER_INDEX_DEPENDENTS_MAX: usize = 16;
/// Unfinished jobs of one user, unless an operator set another limit for that user. Further jobs
/// are rejected.
pub const OWNER_JOBS_MAX: u64 = 200_000;
/// Bytes of coordinator memory for one user's unfinished jobs, unless an operator set another limit
/// for that user. The total includes the job files of these jobs, and of the jobs that they depend
/// on. Further jobs are rejected.
pub const OWNER_JOB_BYTES_MAX: u64 = 512 << 20;
/// Bytes that each job counts toward [`OWNER_JOB_BYTES_MAX`] in addition to its job file.
pub const JOB_RECORD_BYTES: u64 = 1_024;

// --- Cluster ---------------------------------------------------------------------------------

/// Pools, queues and workspaces of the cluster, counted separately.
pub const POOLS_QUEUES_WORKSPACES_MAX: usize = 10_000;
/// Nodes that one job avoids because its attempts failed there.
pub const AVOIDED_NODES_MAX: usize = 8;
/// A job avoids a node after this many of its tasks fail there in a row, while others succeed
/// elsewhere.
pub const CONSECUTIVE_FAILURES_TO_AVOID_NODE: u32 = 3;
/// A node is cordoned after it is marked `Lost` with running attempts this many times within
/// [`NODE_FAILURE_WINDOW_MS`].
pub const NODE_LOSSES_MAX: usize = 3;
/// A problem that affects more than one in this many nodes is not blamed on any single node.
pub const WIDESPREAD_PROBLEM_ONE_IN: usize = 5;
/// Unacknowledged reports of one agent. At this limit, the agent prepares no new assignments. Its
/// existing assignments continue, and add a limited number of reports.
pub const AGENT_REPORT_BACKLOG_MAX: usize = 16_384;
/// Bytes of a user's Unix login, which may include a domain.
pub const LOGIN_BYTES_MAX: usize = 128;
/// Users and services.
pub const PRINCIPALS_MAX: usize = 100_000;
/// Role grants of one user.
pub const ROLE_GRANTS_MAX: usize = 256;
/// Unused join and login tokens.
pub const TOKENS_MAX: usize = 100_000;
/// Revoked identities.
pub const REVOCATIONS_MAX: usize = 100_000;
/// The number of cluster settings, of secrets and of volumes, counted separately.
pub const CONFIG_ENTRIES_MAX: usize = 100_000;
/// The personal secrets of one user. They do not count toward [`CONFIG_ENTRIES_MAX`], so that no
/// user can keep admins from adding secrets.
pub const PERSONAL_SECRETS_MAX: usize = 32;
/// Bytes of a setting's value, or of a volume definition.
pub const CONFIG_ENTRY_BYTES_MAX: usize = 64 * 1024;
/// Versions of named data in the cluster. More are rejected.
pub const DATA_VERSIONS_MAX: usize = 200_000;
/// Versions of named data that one user owns. More are rejected.
pub const OWNER_DATA_VERSIONS_MAX: usize = 10_000;
/// Experiments of the cluster.
pub const EXPERIMENTS_MAX: usize = 1_000_000;

// --- One command -----------------------------------------------------------------------------

/// Timers that fire during one command. The remaining ones fire during the next.
pub const TIMERS_PER_APPLY_MAX: usize = 1_024;
/// Expired records, of finished jobs or of deleted machines, that one command removes from the
/// state.
pub const REMOVALS_PER_APPLY_MAX: usize = 256;
/// How many records each command adds to the rolling hash of the state, for the consistency check.
pub const DIGEST_RECORDS_PER_APPLY: usize = 1;

// --- Memory and time -------------------------------------------------------------------------

/// Entries that detect a repeated request id, for requests that created no job. At the limit, the
/// caller with the most entries loses its oldest ones.
pub const DEDUP_ENTRIES_MAX: usize = 100_000;
/// How long a deduplication entry is kept: 10 minutes.
pub const DEDUP_RETENTION_MS: u64 = 10 * 60 * 1_000;
/// Finished jobs in the state. At the limit, the user with the most finished jobs loses the oldest
/// ones.
pub const FINISHED_JOBS_MAX: usize = 100_000;
/// Bytes of coordinator memory for all finished jobs. Jobs are removed in the same order as for
/// [`FINISHED_JOBS_MAX`].
pub const FINISHED_JOBS_BYTES_MAX: u64 = 1 << 30;
/// Each finished job counts as at least this many bytes, so that [`FINISHED_JOBS_BYTES_MAX`] also
/// limits their number to [`FINISHED_JOBS_MAX`].
pub const FINISHED_JOB_BYTES_MIN: u64 = FINISHED_JOBS_BYTES_MAX.div_ceil(FINISHED_JOBS_MAX as u64);
/// The total weight of one user's finished jobs that are kept for their stored files, which allows
/// [`FINISHED_JOBS_MAX`] of them. At the limit, the user's new jobs that store files are rejected.
pub const OWNER_KEPT_JOBS_BYTES_MAX: u64 = FINISHED_JOBS_BYTES_MAX;
/// Like [`OWNER_KEPT_JOBS_BYTES_MAX`], for all users together.
pub const KEPT_JOBS_BYTES_MAX: u64 = 4 << 30;
/// How long the expiry of a job's checkpoints is postponed while another job depends on it.
pub const CHECKPOINT_EXPIRY_DEFERRAL_MS: u64 = 3_600_000;
/// Rows of the usage table, one per day, owner, queue and GPU model. The oldest days are dropped
/// first.
pub const USAGE_ROWS_MAX: usize = 1_000_000;
/// How long an agent may take to make an assignment ready, beyond the job's own `prepare_timeout`.
pub const READY_TIMEOUT_SLACK_MS: u64 = 60 * 1_000;

// --- Path checks -----------------------------------------------------------------------------

/// Missing paths on record: paths that a job did not find on some node. The oldest are dropped
/// first.
pub const MISSING_PATHS_MAX: usize = 128;
/// How long a missing path stays on record if no node was found to have it: 10 minutes.
pub const MISSING_PATH_RETENTION_MS: u64 = 10 * 60 * 1_000;
/// How long the state remembers that a path exists on only some nodes: a day, counted from the last
/// time that a job did not find it. Once the path is forgotten, it takes another failed attempt to
/// record it again.
pub const PARTLY_MISSING_PATH_RETENTION_MS: u64 = 24 * 60 * 60 * 1_000;
/// How many other nodes are asked to check a path that one node lacks.
pub const MISSING_PATH_CHECK_NODE_COUNT: usize = 2;
/// The timeout for the answers of those nodes. The path then counts as missing everywhere.
pub const MISSING_PATH_CHECK_TIMEOUT_MS: u64 = 1_500;
/// Tasks that wait for one path check, and are retried or failed as soon as it is answered. Further
/// tasks wait for the check's timeout.
pub const MISSING_PATH_WAITERS_MAX: usize = 1_024;
/// How many times in a row a task moves to another node because of a missing path. After that, the
/// retry policy decides.
pub const RELOCATIONS_MAX: u16 = 2;

// --- The setup of a pool ---------------------------------------------------------------------

/// The shortest timeout of a pool's setup script.
pub const SETUP_TIMEOUT_MS_MIN: u64 = 1_000;
/// The longest timeout of a pool's setup script: a day.
pub const SETUP_TIMEOUT_MS_MAX: u64 = 24 * 3_600 * 1_000;

// --- Backups and restores --------------------------------------------------------------------

/// The minimum number of job ids that a restore skips, so that ids assigned after the backup are
/// not reused. [`RESTORE_SKIPPED_JOBS_PER_S`] adds to it.
pub const RESTORE_SKIPPED_JOBS_MIN: u64 = 1_000_000;
/// Further job ids that a restore skips for each second since the backup.
pub const RESTORE_SKIPPED_JOBS_PER_S: u64 = 10_000;
/// The minimum number of attempt numbers that a restore skips. Each second since the backup adds
/// one more.
pub const RESTORE_SKIPPED_ATTEMPTS_MIN: u32 = 1_000;
/// The highest attempt number that a restore skips to, so that numbers never overflow.
pub const RESTORE_ATTEMPT_NUMBER_MAX: u32 = 1 << 30;
/// The minimum number of user and node ids that a restore skips. Certificates issued after the
/// backup stay valid, so their ids must not be reused.
pub const RESTORE_SKIPPED_IDS_MIN: u64 = 10_000;
/// Further user and node ids that a restore skips for each second since the backup.
pub const RESTORE_SKIPPED_IDS_PER_S: u64 = 4;
/// The most node ids that one restore skips, since node tables are indexed by id.
pub const RESTORE_SKIPPED_NODES_MAX: u64 = 1 << 20;
/// The most user ids that one restore skips: enough for a backup that is eight years old.
pub const RESTORE_SKIPPED_USERS_MAX: u64 = 1 << 30;

// --- Stall detection -------------------------------------------------------------------------

/// At most this much of the time between two samples of an assignment counts as inactivity. A
/// longer gap means that the node was suspended or its agent was down.
pub const STALL_SAMPLE_GAP_MS_MAX: u64 = 10_000;
/// The minimum interval between two stall reports of one assignment, since each is a log entry.
pub const STALL_REPORT_INTERVAL_MS: u64 = 60_000;
/// How long the stop of a stalled attempt is deferred if one of its nodes is unreachable.
pub const STALL_STOP_DEFERRAL_MS: u64 = 10_000;
/// CPU usage up to which a rank counts as inactive, in thousandths of a CPU.
pub const STALL_NOISE_CPU_MILLI: u64 = 10;
/// Bytes per second of I/O, or of network traffic, up to which a rank counts as inactive.
pub const STALL_NOISE_BYTES_PER_S: u64 = 1_024;

// --- Explanations ----------------------------------------------------------------------------

/// Cancel requests whose caller and reason a job remembers.
pub const CANCEL_RECORDS_MAX: usize = 8;

// --- Checkpoints -----------------------------------------------------------------------------

/// The state records the last checkpoint that each task has reported. While a job has more of these
/// records than this, a task's record is removed when the task finishes.
pub const JOB_CHECKPOINT_RECORDS_SOFT_MAX: usize = 16;
/// Managed checkpoints of one task that are kept in durable storage. The oldest is dropped first. A
/// task that has succeeded keeps only the newest.
pub const DURABLE_CHECKPOINTS_MAX: usize = 3;
/// The shared archives of one part of a snapshot.
pub const PART_SHARED_ARCHIVES_MAX: usize = 64;
/// The parts of a large gang's snapshot divide this many shared archives among them, since the
/// state lists each.
pub const SNAPSHOT_SHARED_ARCHIVES_MAX: usize = 4_096;
/// An attempt that fails within this time, and before its first save, may have failed to load its
/// checkpoint.
pub const SNAPSHOT_LOAD_MS_MAX: u64 = 10 * 60 * 1_000;
/// If more than this many tasks of one job have managed checkpoints, those of a task are deleted
/// when it finishes. This limits the stored files, whereas [`JOB_CHECKPOINT_RECORDS_SOFT_MAX`]
/// limits only the records of reports.
pub const JOB_CHECKPOINTED_TASKS_MAX: usize = 10_000;
/// How long a node keeps an unconfirmed checkpoint replica after the leader has stopped asking for
/// it. A replica is unconfirmed until the state records that the node has it. The node waits
/// because its `Replicated` event may still be committed. If that happens after the node has
/// deleted the replica, the node reports the replica as lost.
pub const UNCONFIRMED_REPLICA_RETENTION_MS: u64 = 10 * 60 * 1_000;

// --- Fencing ---------------------------------------------------------------------------------

/// A node without a lease polls its arbiters, to learn whether it may keep running. This limits the
/// participants of that poll: the node itself and its arbiters. If the fleet has more nodes than
/// this, the arbiters are spread evenly over it.
pub const POLL_PARTICIPANTS_MAX: usize = 15;
/// Promises that an arbiter keeps; the oldest are dropped first. The limit is generous: an arbiter
/// serves about fifteen nodes, and a promise matters only until the ranks of its node have exited.
pub const ARBITER_PROMISES_MAX: usize = 256;
/// The default fence time with a single coordinator. It is long because, where agents cannot reach
/// each other, a restart of the coordinator would otherwise kill all jobs.
pub const SINGLE_VOTER_FENCE_MS: u64 = 3_600_000;
/// The longest fence time.
pub const FENCE_MS_MAX: u64 = SINGLE_VOTER_FENCE_MS;
/// When a node that has lost its lease stops its ranks, this is the longest time from their stop
/// signal to their kill. The kill's deadline is fixed, so a longer period would send the signal
/// earlier, and leave the network less time to recover.
pub const FENCE_GRACE_MS_MAX: u64 = 10_000;
/// How long `fenced` ranks keep running after their node's lease has expired, or after it has last
/// won a poll of its arbiters, before they are frozen.
pub const FREEZE_AFTER_MS: u64 = 5_000;
/// How long after a node is marked `Lost` its `fenced` ranks are certainly frozen. The margin
/// covers the drift of clocks, and the time to reach the last process.
pub const FROZEN_AFTER_LOSS_MS: u64 = FREEZE_AFTER_MS + 500;

// --- Health ----------------------------------------------------------------------------------

/// Health conditions of one node: four for each device, and 16 for the node as a whole.
pub const CONDITIONS_MAX: usize = 4 * NODE_DEVICES_MAX + 16;
/// GPUs of one node that operators have taken out of service.
pub const DRAINED_GPUS_MAX: usize = NODE_DEVICES_MAX;
/// How long a node stays cordoned before a passed health check may uncordon it: 10 minutes. The
/// time doubles with each further cordon, unless a task has succeeded on the node in between.
pub const CORDON_DURATION_MS: u64 = 10 * 60 * 1_000;
/// How many times [`CORDON_DURATION_MS`] doubles at most.
pub const CORDON_DOUBLINGS_MAX: u32 = 6;

// --- Images ----------------------------------------------------------------------------------

/// Image digests that a job remembers. One is added whenever an attempt resolves the image's tag to
/// a new digest.
pub const IMAGE_PINS_MAX: usize = 16;
/// The size of the list of a job's Python packages, which allows about a thousand.
pub const PACKAGE_PINS_BYTES_MAX: usize = 32 * 1024;

// --- Notices ---------------------------------------------------------------------------------

/// Bytes of the display name of a notice.
pub const NOTICE_NAME_BYTES_MAX: usize = 128;

// --- Repairs ---------------------------------------------------------------------------------

/// After an attempt has run this long, its task's count of infrastructure retries is reset. A job's
/// retry policy can set another time.
pub const RETRY_RESET_RUNTIME_MS: u64 = 3_600_000;
/// Gangs that are repaired concurrently. Further ones wait in their queues like any other task.
pub const REPAIRS_MAX: usize = 256;
/// How long a repair waits for the previous attempt's ranks to be reaped on the surviving nodes,
/// even if other nodes are free.
pub const REPAIR_REAP_TIMEOUT_MS: u64 = 5_000;
/// The grace period of ranks after a node of their gang has failed, unless the job's own is
/// shorter.
pub const REPAIR_GRACE_MS: u64 = 2_000;
/// Within this time after a checkpoint, an elastic gang may be stopped in order to grow.
pub const GROWTH_AFTER_CHECKPOINT_WINDOW_MS: u64 = 5_000;

// --- Managed pools ---------------------------------------------------------------------------

/// Services of the cluster. More are rejected.
pub const SERVICES_MAX: usize = 256;
/// Machines of the cluster that are not deleted, and so the highest `max` of a pool.
pub const MACHINES_MAX: usize = 10_000;
/// Machines of one order, and so the most that are ordered for one gang.
pub const ORDER_MACHINES_MAX: usize = 2_000;
/// Records of deleted machines; the oldest are dropped first.
pub const DELETED_MACHINES_MAX: usize = 20_000;
/// How long the record of a deleted machine is kept: 24 hours.
pub const DELETED_MACHINE_RETENTION_MS: u64 = 24 * 3_600_000;
/// The number of shapes and of zones in one pool, counted separately.
pub const POOL_SHAPES_OR_ZONES_MAX: usize = 16;
/// Bytes of the name of a shape or zone.
pub const OFFERING_NAME_BYTES_MAX: usize = 128;
/// Bytes of the name of a VM image.
pub const VM_IMAGE_BYTES_MAX: usize = 1_024;
/// The shortest boot timeout.
pub const BOOT_TIMEOUT_MS_MIN: u64 = 1_000;
/// The longest boot timeout: 24 hours.
pub const BOOT_TIMEOUT_MS_MAX: u64 = 24 * 3_600_000;
/// A provider's observations of its VMs in one command. A longer list is rejected.
pub const OBSERVATIONS_MAX: usize = 256;
/// Bytes of a boot log; the start of a longer one is dropped.
pub const BOOT_LOG_BYTES_MAX: usize = 8 * 1_024;
/// Bytes of a provider's error message; the end of a longer one is dropped.
pub const PROVIDER_MESSAGE_BYTES_MAX: usize = 1_024;
/// Unknown VMs that the state lists for one service: VMs with the cluster's tag, but without a
/// machine record. Only the first ones by name are kept.
pub const SERVICE_UNKNOWN_VMS_MAX: usize = 256;
/// Jobs that an [`UnsavedData`](crate::provision::UnsavedData) names. A longer list is rejected.
pub const UNSAVED_JOBS_MAX: usize = 16;
/// Distinct errors that a pool keeps; the oldest are dropped first.
pub const POOL_ERRORS_MAX: usize = 16;
/// Times of machine reboots and replacements that a pool records; the oldest are dropped first.
pub const POOL_REPAIRS_MAX: usize = 1_024;
/// How long the time of a reboot or replacement stays on record: an hour.
pub const POOL_REPAIR_RETENTION_MS: u64 = 3_600_000;
/// The first backoff of an offering. It doubles with each failed order.
pub const OFFERING_BACKOFF_MS: u64 = 30_000;
/// The longest backoff of an offering: 15 minutes.
pub const OFFERING_BACKOFF_MS_MAX: u64 = 15 * 60_000;
/// Consecutive machine failures that open a pool's circuit breaker.
pub const FAILURES_TO_OPEN_BREAKER: u32 = 3;
/// How long the circuit breaker first stays open: 5 minutes. The time doubles with each further
/// failure.
pub const BREAKER_PAUSE_MS: u64 = 5 * 60_000;
/// How long the circuit breaker stays open at most: an hour.
pub const BREAKER_PAUSE_MS_MAX: u64 = 3_600_000;
/// How many times in a row the circuit breaker may pause ordering for a pool, or for one gang, with
/// no machine doing work in between. The last pause lasts until an operator resets the pool.
pub const BREAKER_PAUSES_MAX: u32 = 6;
/// How long a new machine must run jobs to count as having done work. The loss of a machine within
/// this time after it became ready is an early loss.
pub const PROBATION_MS: u64 = 10 * 60_000;
/// Consecutive early losses that always open a pool's circuit breaker. In a pool with few
/// offerings, fewer losses open it.
pub const EARLY_LOSSES_MAX: u32 = 8;
/// How long offerings are avoided after an early loss: 15 minutes.
pub const OFFERING_AVOIDANCE_MS: u64 = 15 * 60_000;
/// How long the healthy machines of a gang wait for replacements before they are released, as a
/// multiple of the boot timeout.
pub const GANG_WAIT_IN_BOOT_TIMEOUTS: u64 = 4;
/// Gangs with failed orders on record for one pool; the oldest is dropped first.
pub const FAILED_GANGS_MAX: usize = 64;
/// How long a pool keeps its record of failures and wasted spending: an hour, counted from its last
/// wasted spending or the end of its last pause, whichever is later.
pub const WASTE_RETENTION_MS: u64 = 3_600_000;
/// How long the deletion of a VM may take before an alarm is raised: 20 minutes.
pub const DELETION_TIMEOUT_MS: u64 = 20 * 60_000;
/// The interval at which machines are metered, and budgets and waste are checked.
pub const SPENDING_REVIEW_INTERVAL_MS: u64 = 60_000;
/// Replaces [`SPENDING_REVIEW_INTERVAL_MS`] in a cluster that has budgets.
pub const BUDGET_REVIEW_INTERVAL_MS: u64 = 10_000;
/// The longest outage of all coordinators for which machine time is charged: 90 days. It limits the
/// effect of a leader with a wrong clock.
pub const OUTAGE_MS_MAX: u64 = 90 * 24 * 3_600_000;
/// Days for which the cost table has daily rows. Older rows are merged into one undated row per
/// pool and workspace.
pub const COST_DAYS_MAX: u32 = 400;
/// Rows of the cost table. Beyond this limit, the oldest are merged into the undated rows early.
pub const COST_ROWS_MAX: usize = 50_000;
/// Budget alerts that await delivery; the oldest is dropped first.
pub const BUDGET_ALERTS_MAX: usize = 256;
/// How long a measurement of a shape is used if it found fewer GPUs than expected, and no second
/// machine has confirmed that count: 24 hours.
pub const UNCONFIRMED_SHAPE_RETENTION_MS: u64 = 24 * 3_600_000;
/// How long the deletion of a drained machine waits for its node to stop being an arbiter of other
/// nodes: 3 minutes.
pub const ARBITER_REMOVAL_TIMEOUT_MS: u64 = 3 * 60_000;

// --- Searches --------------------------------------------------------------------------------

/// Trials that get their parameters in one command. The others follow in the next.
pub const SEARCH_SAMPLES_MAX: usize = 64;
/// Rungs of successive halving. A trial that has passed all of them runs to completion.
pub const SEARCH_RUNGS_MAX: usize = 24;
/// Best values that a trial keeps with `rank_by: best`; the worst is dropped first. One is not
/// enough, because a later attempt that repeats a step replaces that step's value.
pub const TRIAL_BEST_VALUES_MAX: usize = 8;
/// A search fails if this many trials have completed and none has reported the metric.
pub const TRIALS_WITHOUT_METRIC_MAX: u32 = 3;

// --- Single sign-on --------------------------------------------------------------------------

/// Bytes of the issuer and subject of a user with single sign-on.
pub const SUBJECT_BYTES_MAX: usize = 1_024;
/// Unused session tokens of one user.
pub const USER_SESSION_TOKENS_MAX: usize = 16;

// --- Hangs, `auto_resume` and bad nodes ------------------------------------------------------

/// Bytes of the evidence, such as stacks, in a watchdog command. A command with more is rejected.
pub const EVIDENCE_BYTES_MAX: usize = 32 * 1_024;
/// The longest function or file name of a culprit. A command with a longer one is rejected.
pub const CULPRIT_TEXT_BYTES_MAX: usize = 128;
/// How many times in a row `auto_resume` restarts a task that has made no progress.
pub const RESUMES_WITHOUT_PROGRESS_MAX: u32 = 3;
/// A checkpoint without a step number counts as progress only if its attempt ran for this long. A
/// program that saves and then fails immediately must not restart forever.
pub const PROGRESS_RUNTIME_MS_MIN: u64 = 60_000;
/// How many times in all `auto_resume` restarts one task.
pub const RESUMES_MAX: u32 = 10_000;
/// How many times `auto_resume` restarts a task for an uncertain hang at one step. A further hang
/// at that step is only reported.
pub const UNCERTAIN_RESTARTS_PER_STEP_MAX: usize = 2;
/// Like [`UNCERTAIN_RESTARTS_PER_STEP_MAX`], for all steps together, until the task gets further.
pub const UNCERTAIN_RESTARTS_MAX: usize = 8;
/// How long a failed task waits for its diagnosis. After that, its error counts as unknown.
pub const DIAGNOSIS_TIMEOUT_MS: u64 = 60_000;
/// The most tasks of one job for which `auto_resume` keeps a record. The retry policy decides about
/// the failures of further tasks.
pub const RESUME_RECORDS_MAX: usize = 1_000;
/// While a job has more `auto_resume` records than this, counting those of all its tasks, a task's
/// record is dropped when the task finishes.
pub const RESUME_RECORDS_SOFT_MAX: usize = 100;
/// A node is cordoned when the culprits of this many failures have run on it within
/// [`CULPRIT_WINDOW_MS`]. The last of these failures must be of a job with `auto_resume`.
pub const CULPRITS_TO_CORDON: usize = 3;
/// See [`CULPRITS_TO_CORDON`].
pub const CULPRIT_WINDOW_MS: u64 = 7 * 24 * 60 * 60 * 1_000;
/// A control stream that is closed within this time counts as broken, in milliseconds.
pub const BRIEF_STREAM_MS: u64 = 60 * 1_000;
/// After this many broken control streams in a row, a node gets no work until a stream lasts.
pub const BRIEF_STREAMS_MAX: u32 = 5;
/// How long a node's incidents are remembered.
pub const INCIDENT_MEMORY_MS: u64 = 28 * 24 * 60 * 60 * 1_000;
/// The most incidents that are remembered per node. Older ones are forgotten.
pub const NODE_INCIDENTS_MAX: usize = 16;

// --- Relations between limits ----------------------------------------------------------------

const _: () = assert!(ORDER_MACHINES_MAX <= MACHINES_MAX && MACHINES_MAX <= NODES_MAX);
const _: () = assert!(PER_INDEX_DEPENDENTS_MAX <= DEPENDENTS_MAX);
const _: () = assert!(DEDUP_RETENTION_MS < FINISHED_JOB_RETENTION_MS);
const _: () = assert!(FINISHED_JOBS_MAX as u64 <= JOBS_MAX);
const _: () = assert!(OWNER_JOBS_MAX < JOBS_MAX);
const _: () = assert!(
    OWNER_KEPT_JOBS_BYTES_MAX + OWNER_JOBS_MAX * FINISHED_JOB_BYTES_MIN + OWNER_JOB_BYTES_MAX
        < KEPT_JOBS_BYTES_MAX,
    "one user cannot reach the cluster's limit, even once all of their jobs have finished"
);
const _: () = assert!(OWNER_JOBS_MAX * JOB_RECORD_BYTES < OWNER_JOB_BYTES_MAX);
const _: () = assert!(
    (DEPENDENCIES_MAX as u64 + 1) * (SPEC_BYTES_MAX as u64 + JOB_RECORD_BYTES)
        < OWNER_JOB_BYTES_MAX,
    "any single job fits"
);
const _: () = assert!(
    SETUP_TIMEOUT_MS_MIN <= SETUP_TIMEOUT_MS_DEFAULT
        && SETUP_TIMEOUT_MS_DEFAULT <= SETUP_TIMEOUT_MS_MAX
);
const _: () = assert!(STALL_SAMPLE_GAP_MS_MAX < STALL_REPORT_INTERVAL_MS);
const _: () =
    assert!(REPAIRS_MAX < PLAN_PLACEMENTS_MAX && REPAIR_REAP_TIMEOUT_MS < REPAIR_RESERVATION_MS);
