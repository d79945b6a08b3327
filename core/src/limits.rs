//! Limits that only this crate enforces, and those of `yard-common`, which crates share.

pub use yard_common::limits::*;

// --- Arrays ----------------------------------------------------------------------------------

/// The planned duration of a chain of array tasks on a node, in milliseconds. If one task takes
/// this long by itself, the tasks behind it are recalled.
pub const CHAIN_DURATION_MS: u64 = 1_000;

// --- Scheduling policies ---------------------------------------------------------------------

/// The largest backfill depth of a queue. A larger one is rejected.
pub const BACKFILL_DEPTH_MAX: u32 = 1_024;
/// The largest fair-share weight of a workspace. A larger one is rejected.
pub const WEIGHT_MAX: u32 = 10_000;
/// Topology levels. More are rejected.
pub const TOPOLOGY_LEVELS_MAX: usize = 4;
/// Reservations that have not expired. More are rejected.
pub const RESERVATIONS_MAX: usize = 256;
/// Tasks that wait for their victims to stop. Others preempt once one of these has started.
pub const PREEMPTIONS_MAX: usize = 256;
/// How long freed resources stay held for a job that does not start on them.
pub const PREEMPTION_HOLD_MS: u64 = 30_000;
/// How long before a reservation jobs without a time limit no longer start on its nodes.
pub const UNLIMITED_JOB_MS: u64 = 24 * 3_600_000;
/// The time that backfill allows for staging a job's data, and again for saving its outputs.
pub const TRANSFER_ALLOWANCE_MS: u64 = 60_000;
/// How long after an elastic gang has grown a failure on a new node costs no retry.
pub const GROWTH_TRIAL_MS: u64 = 300_000;

// --- Names and text --------------------------------------------------------------------------

/// Bytes of the reason that a user gives for a cancel, hold or drain.
pub const REASON_BYTES_MAX: usize = 512;

// --- Jobs ------------------------------------------------------------------------------------

/// Jobs that may wait for one job.
pub const DEPENDENTS_MAX: usize = 10_000;
/// Arrays that may depend on one array index by index. Each adds work whenever a task of it exits.
pub const EACH_DEPENDENTS_MAX: usize = 16;
/// Unfinished jobs of one user, unless an operator set another limit for that user. Further jobs
/// are rejected.
pub const OWNER_JOBS_MAX: u64 = 200_000;
/// Bytes of coordinator memory for one user's unfinished jobs, unless an operator set another limit
/// for that user. It counts their job files, and those of their dependencies. Further jobs are
/// rejected.
pub const OWNER_JOB_BYTES_MAX: u64 = 512 << 20;
/// Bytes that each job counts toward [`OWNER_JOB_BYTES_MAX`] in addition to its job file.
pub const JOB_RECORD_BYTES: u64 = 1_024;

// --- Cluster ---------------------------------------------------------------------------------

/// The number of pools, of queues and of workspaces, counted separately.
pub const HOLDERS_MAX: usize = 10_000;
/// Nodes that a job remembers, and avoids, because its attempts failed there.
pub const FAILED_NODES_MAX: usize = 8;
/// A job avoids a node after this many of its tasks fail there in a row, while others succeed
/// elsewhere.
pub const FAILURES_IN_A_ROW: u32 = 3;
/// A node is cordoned after it is lost, with its attempts, this many times within
/// `NODE_FAILURE_WINDOW_MS`.
pub const NODE_LOSSES_MAX: usize = 3;
/// A problem that affects more than one in this many nodes is not blamed on any single node.
pub const WIDESPREAD_ONE_IN: usize = 5;
/// Unacknowledged reports of one agent. At this limit it prepares no new assignments. Existing ones
/// continue, and add a bounded number of reports.
pub const AGENT_OUTBOX_MAX: usize = 16_384;
/// Bytes of a user's Unix login, which may include a domain.
pub const LOGIN_BYTES_MAX: usize = 128;
/// Users.
pub const PRINCIPALS_MAX: usize = 100_000;
/// Role grants of one user.
pub const GRANTS_MAX: usize = 256;
/// Unused join and login tokens.
pub const TOKENS_MAX: usize = 100_000;
/// Revoked identities.
pub const REVOCATIONS_MAX: usize = 100_000;
/// The number of settings, of secrets and of volumes, counted separately.
pub const DEFINITIONS_MAX: usize = 100_000;
/// Bytes of a setting's value, or of a volume definition.
pub const DEFINITION_BYTES_MAX: usize = 64 * 1024;
/// Experiments of the cluster.
pub const EXPERIMENTS_MAX: usize = 1_000_000;

// --- One command -----------------------------------------------------------------------------

/// Timers that fire during one command. The remaining ones fire during the next.
pub const TIMERS_PER_APPLY_MAX: usize = 1_024;
/// Finished jobs that one command removes from the state.
pub const FORGET_PER_APPLY_MAX: usize = 256;
/// Records that one command adds to the rolling digest.
pub const DIGEST_RECORDS_PER_APPLY: usize = 1;

// --- Memory and time -------------------------------------------------------------------------

/// Deduplication entries for requests that created no job. The oldest entries of the caller with
/// the most are dropped first.
pub const DEDUP_ENTRIES_MAX: usize = 100_000;
/// How long a deduplication entry is kept, in milliseconds: 10 minutes.
pub const DEDUP_LIFE_MS: u64 = 10 * 60 * 1_000;
/// Finished jobs in the state. The oldest jobs of the user with the most are removed first.
pub const ENDED_JOBS_MAX: usize = 100_000;
/// Bytes of coordinator memory for finished jobs. They are removed in the same order.
pub const ENDED_BYTES_MAX: u64 = 1 << 30;
/// The minimum bytes that a finished job counts, so that [`ENDED_BYTES_MAX`] also limits their
/// number to [`ENDED_JOBS_MAX`].
pub const ENDED_JOB_BYTES_LEAST: u64 = ENDED_BYTES_MAX.div_ceil(ENDED_JOBS_MAX as u64);
/// Rows of the usage roll-up: (day, owner, queue, model). The oldest days are dropped first.
pub const USAGE_ROWS_MAX: usize = 1_000_000;
/// How long an agent may take to make an assignment ready, beyond the job's own `prepare_timeout`,
/// in milliseconds.
pub const BARRIER_SLACK_MS: u64 = 60 * 1_000;

// --- Path checks -----------------------------------------------------------------------------

/// Remembered paths that a job did not find on some node. The oldest are dropped first.
pub const MISSING_MAX: usize = 128;
/// How long a path is remembered if no node was found to have it, in milliseconds: 10 minutes.
pub const MISSING_MS: u64 = 10 * 60 * 1_000;
/// How long a path that only some nodes have is remembered after a job last missed it, in
/// milliseconds: a day. Discovering it again costs one attempt.
pub const MISSING_KEPT_MS: u64 = 24 * 60 * 60 * 1_000;
/// Nodes that are asked to check a path that another node lacks.
pub const MISSING_ASKED: usize = 2;
/// The timeout for their answers, in milliseconds. The path then counts as missing everywhere.
pub const MISSING_ASKED_MS: u64 = 1_500;
/// Tasks that continue as soon as a path check is answered. Further tasks wait for the timeout.
pub const MISSING_WAITS_MAX: usize = 1_024;
/// How often a task moves to another node because of a missing path, before it fails.
pub const ELSEWHERE_MAX: u16 = 2;

// --- The setup of a pool ---------------------------------------------------------------------

/// The shortest timeout of a pool's setup, in milliseconds.
pub const SETUP_MS_MIN: u64 = 1_000;
/// The longest timeout of a pool's setup, in milliseconds: a day.
pub const SETUP_MS_MAX: u64 = 24 * 3_600 * 1_000;

// --- Backups and restores --------------------------------------------------------------------

/// The minimum number of job ids that a restore skips, so that ids assigned after the backup are
/// not reused.
pub const RESTORE_JOBS_LEAST: u64 = 1_000_000;
/// Job ids that a restore skips for each second since the backup. See [`RESTORE_JOBS_LEAST`].
pub const RESTORE_JOBS_PER_S: u64 = 10_000;
/// Attempt numbers that a restore skips, in addition to one for each second since the backup.
pub const RESTORE_ATTEMPTS_LEAST: u32 = 1_000;
/// The highest attempt number that a restore skips to, so that numbers never overflow.
pub const RESTORE_ATTEMPT_MAX: u32 = 1 << 30;
/// The minimum number of user and node ids that a restore skips. Certificates issued after the
/// backup stay valid, so their ids must not be reused.
pub const RESTORE_IDS_LEAST: u64 = 10_000;
/// User and node ids that a restore skips for each second since the backup.
pub const RESTORE_IDS_PER_S: u64 = 4;
/// The most node ids that one restore skips, since node tables are indexed by id.
pub const RESTORE_NODES_MAX: u64 = 1 << 20;
/// The most user ids that one restore skips: enough for a backup that is eight years old.
pub const RESTORE_USERS_MAX: u64 = 1 << 30;

// --- Stall detection -------------------------------------------------------------------------

/// The most time between two samples of an assignment that counts as inactivity. Time that went
/// unobserved, because the node was suspended or its agent was down, does not count.
pub const STALL_GAP_MS_MAX: u64 = 10_000;
/// The minimum interval between two stall reports of one assignment, since each is a log entry.
pub const STALL_AGAIN_MS: u64 = 60_000;
/// How long the stop of a stalled attempt is deferred if one of its nodes is unreachable.
pub const STALL_DEFER_MS: u64 = 10_000;
/// CPU usage up to which a rank counts as inactive, in thousandths of a CPU.
pub const STALL_CPU_MILLI: u64 = 10;
/// Bytes per second of I/O, or of network traffic, up to which a rank counts as inactive.
pub const STALL_BYTES_PER_S: u64 = 1_024;

// --- Explanations ----------------------------------------------------------------------------

/// Cancel requests whose caller and reason a job remembers.
pub const CANCELS_KEPT_MAX: usize = 8;

// --- Checkpoints -----------------------------------------------------------------------------

/// Tasks of a job whose checkpoints are remembered after they finish. In a job with more tasks, a
/// task's checkpoint is forgotten when the task finishes.
pub const CHECKPOINTS_ENDED_MAX: usize = 16;

// --- Fencing ---------------------------------------------------------------------------------

/// Nodes that decide together whether one of them keeps running while the cluster has no leader,
/// including that node. A larger fleet uses this many, spread over all of its nodes.
pub const ARBITERS_MAX: usize = 15;
/// Promises that an arbiter keeps; the oldest are dropped first. It is asked about some fifteen
/// nodes, and a promise matters until the ranks of that node have exited.
pub const ARBITER_PROMISES_MAX: usize = 256;
/// The default fence time with a single coordinator. It is long because, where agents cannot reach
/// each other, a restart of the coordinator would otherwise kill all jobs.
pub const FENCE_ALONE_MS: u64 = 3_600_000;
/// The longest fence time.
pub const FENCE_MS_MAX: u64 = FENCE_ALONE_MS;
/// The longest time by which the stop signal precedes the kill of fenced ranks. Each second of it
/// is one less in which the network can recover.
pub const FENCE_GRACE_MS_MAX: u64 = 10_000;

// --- Health ----------------------------------------------------------------------------------

/// Conditions of one node: some for each device, and those of the machine.
pub const CONDITIONS_MAX: usize = 4 * NODE_DEVICES_MAX + 16;
/// GPUs of one node that operators have taken out of service.
pub const HELD_BACK_MAX: usize = NODE_DEVICES_MAX;
/// How long a node stays cordoned before a clean health check may restore it, in milliseconds: 10
/// minutes. It doubles with each further cordon without a success in between.
pub const CORDON_MS: u64 = 10 * 60 * 1_000;
/// How often [`CORDON_MS`] doubles at most.
pub const CORDON_DOUBLINGS_MAX: u32 = 6;

// --- Images ----------------------------------------------------------------------------------

/// Digests that a job remembers: one for each time that its tag has moved between attempts.
pub const IMAGE_PINS_MAX: usize = 16;

// --- Notices ---------------------------------------------------------------------------------

/// Bytes of the display name of a notice.
pub const NOTICE_BYTES_MAX: usize = 128;

// --- Repairs ---------------------------------------------------------------------------------

/// How long an attempt must run for its task's budget of infrastructure retries to be reset.
pub const RETRY_HEALTHY_MS: u64 = 3_600_000;
/// Gangs that are repaired concurrently. Further ones wait in their queues like any other task.
pub const REPAIRS_MAX: usize = 256;
/// How long a repair waits for the last attempt to be reaped on its own nodes, even if other nodes
/// are free.
pub const REPAIR_REAP_MS: u64 = 5_000;
/// The grace period of ranks after a node of their gang has failed, in milliseconds, unless the
/// job's own is shorter.
pub const REPAIR_GRACE_MS: u64 = 2_000;
/// How long after a checkpoint an elastic gang may be stopped to grow, in milliseconds.
pub const GROW_WINDOW_MS: u64 = 5_000;

// --- Managed pools ---------------------------------------------------------------------------

/// Services; further ones are refused.
pub const SERVICES_MAX: usize = 256;
/// Machines of the cluster that are not deleted, and so the highest `max` of a pool.
pub const MACHINES_MAX: usize = 10_000;
/// Machines of one order, and so the most that are ordered for one gang.
pub const ORDER_MACHINES_MAX: usize = 2_000;
/// Records of deleted machines; the oldest are dropped first.
pub const DELETED_MACHINES_MAX: usize = 20_000;
/// How long the record of a deleted machine is kept, in milliseconds: 24 hours.
pub const DELETED_MACHINE_MS: u64 = 24 * 3_600_000;
/// Shapes of one pool, and zones of one pool.
pub const POOL_CHOICES_MAX: usize = 16;
/// Bytes of the name of a shape or zone.
pub const OFFERING_BYTES_MAX: usize = 128;
/// Bytes of the name of a VM image.
pub const VM_IMAGE_BYTES_MAX: usize = 1_024;
/// The shortest boot timeout, in milliseconds.
pub const BOOT_TIMEOUT_MS_MIN: u64 = 1_000;
/// The longest boot timeout, in milliseconds: 24 hours.
pub const BOOT_TIMEOUT_MS_MAX: u64 = 24 * 3_600_000;
/// Observations of one command; a longer list is refused.
pub const OBSERVATIONS_MAX: usize = 256;
/// Bytes of a boot log; the start of a longer one is dropped.
pub const BOOT_LOG_BYTES_MAX: usize = 8 * 1_024;
/// Bytes of a provider's error message; the end of a longer one is dropped.
pub const PROVIDER_MESSAGE_BYTES_MAX: usize = 1_024;
/// Unknown machines on record for one service: the first by name.
pub const UNKNOWN_MACHINES_MAX: usize = 256;
/// Jobs that an [`Unsaved`](crate::provision::Unsaved) names; a longer list is refused.
pub const UNSAVED_JOBS_MAX: usize = 16;
/// Distinct errors that a pool keeps; the oldest are dropped first.
pub const POOL_ERRORS_MAX: usize = 16;
/// Times of repairs that a pool keeps; the oldest are dropped first.
pub const POOL_REPAIRS_MAX: usize = 1_024;
/// How long the time of a repair is kept, in milliseconds: an hour.
pub const POOL_REPAIR_MS: u64 = 3_600_000;
/// The first back-off of an offering, in milliseconds. It doubles with each failed order.
pub const OFFERING_BACKOFF_MS: u64 = 30_000;
/// The longest back-off of an offering, in milliseconds: 15 minutes.
pub const OFFERING_BACKOFF_MS_MAX: u64 = 15 * 60_000;
/// Machines that fail in a row until a pool's circuit breaker opens.
pub const BREAKER_FAILURES: u32 = 3;
/// How long the breaker first stays open, in milliseconds: 5 minutes. It doubles with each further
/// failure.
pub const BREAKER_MS: u64 = 5 * 60_000;
/// How long the breaker stays open at most, in milliseconds: an hour.
pub const BREAKER_MS_MAX: u64 = 3_600_000;
/// Pauses of a pool, or of one gang's orders, with no machine doing work in between. The last one
/// lasts until an operator resets the pool.
pub const BREAKER_PAUSES_MAX: u32 = 6;
/// How long a new machine runs jobs until it counts as having done work, in milliseconds. A machine
/// that is lost sooner after it became ready is an early loss.
pub const PROBATION_MS: u64 = 10 * 60_000;
/// Early losses in a row until a pool's circuit breaker opens, however many offerings it has.
pub const EARLY_LOSSES_MAX: u32 = 8;
/// How long offerings are avoided after an early loss, in milliseconds: 15 minutes.
pub const AVOIDED_MS: u64 = 15 * 60_000;
/// Boot timeouts for which the healthy machines of a gang wait for replacements; then they are
/// released.
pub const GANG_BOOT_TIMEOUTS_MAX: u64 = 4;
/// Gangs with failed orders on record for one pool; the oldest is dropped first.
pub const FAILED_GANGS_MAX: usize = 64;
/// How long a pool that orders nothing remembers its setbacks, in milliseconds: an hour.
pub const WASTE_MEMORY_MS: u64 = 3_600_000;
/// How long the deletion of a VM may take until an alarm is raised, in milliseconds: 20 minutes.
pub const DELETION_MS_MAX: u64 = 20 * 60_000;
/// The interval between reviews of spending, in milliseconds.
pub const SPENDING_REVIEW_MS: u64 = 60_000;
/// The interval between reviews of spending in a cluster with budgets, in milliseconds.
pub const BUDGET_REVIEW_MS: u64 = 10_000;
/// The longest outage of all coordinators that is charged, in milliseconds: 90 days. It limits the
/// effect of a leader with a wrong clock.
pub const OUTAGE_MS_MAX: u64 = 90 * 24 * 3_600_000;
/// Days for which costs keep their date; older ones are merged into one row per pool and workspace.
pub const COST_DAYS_MAX: u32 = 400;
/// Rows of costs; beyond them, the oldest lose their date early.
pub const COST_ROWS_MAX: usize = 50_000;
/// Budget alerts that await delivery; the oldest is dropped first.
pub const BUDGET_ALERTS_MAX: usize = 256;
/// How long one machine with fewer GPUs than expected defines its shape, in milliseconds: 24 hours.
pub const UNCONFIRMED_SHAPE_MS: u64 = 24 * 3_600_000;
/// How long a drained machine waits to leave the arbiter set before it is deleted anyway, in
/// milliseconds: 3 minutes.
pub const ARBITER_EXIT_MS: u64 = 3 * 60_000;

const _: () = assert!(ORDER_MACHINES_MAX <= MACHINES_MAX && MACHINES_MAX <= NODES_MAX);
const _: () = assert!(EACH_DEPENDENTS_MAX <= DEPENDENTS_MAX);
const _: () = assert!(DEDUP_LIFE_MS < ENDED_LIFE_MS);
const _: () = assert!(ENDED_JOBS_MAX as u64 <= JOBS_MAX);
const _: () = assert!(OWNER_JOBS_MAX < JOBS_MAX);
const _: () = assert!(OWNER_JOBS_MAX * JOB_RECORD_BYTES < OWNER_JOB_BYTES_MAX);
const _: () = assert!(
    (DEPENDENCIES_MAX as u64 + 1) * (SPEC_BYTES_MAX as u64 + JOB_RECORD_BYTES)
        < OWNER_JOB_BYTES_MAX,
    "any single job fits"
);
const _: () = assert!(SETUP_MS_MIN <= SETUP_MS && SETUP_MS <= SETUP_MS_MAX);
const _: () = assert!(STALL_GAP_MS_MAX < STALL_AGAIN_MS);
const _: () = assert!(REPAIRS_MAX < PLAN_PLACEMENTS_MAX && REPAIR_REAP_MS < REPAIR_HOLD_MS);

/// Trials that get their parameters in one command. The others follow in the next.
pub const SEARCH_DRAWS_MAX: usize = 64;
/// Rungs of successive halving. A trial that has passed all of them runs to its end.
pub const SEARCH_RUNGS_MAX: usize = 24;
/// Trials that may complete before any has reported the metric. The search then fails.
pub const SEARCH_UNREPORTED_MAX: u32 = 3;

/// Bytes of the issuer and subject of a user with single sign-on.
pub const SUBJECT_BYTES_MAX: usize = 1_024;
/// Unused session tokens of one user.
pub const USER_SESSION_TOKENS_MAX: usize = 16;
