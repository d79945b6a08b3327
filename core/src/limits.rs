//! Limits that only this crate enforces, and those of `yard-common`, which crates share.

pub use yard_common::limits::*;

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

/// A reason that a user gives for a cancel, hold or drain.
pub const REASON_BYTES_MAX: usize = 512;

// --- Jobs ------------------------------------------------------------------------------------

/// Jobs that may wait for one job.
pub const DEPENDENTS_MAX: usize = 10_000;
/// Arrays that may wait for one array index by index; each costs work at every exit of it.
pub const EACH_DEPENDENTS_MAX: usize = 16;
/// Jobs of one user that have not ended, unless an operator set another limit for that user;
/// further ones are refused.
pub const OWNER_JOBS_MAX: u64 = 200_000;
/// What those take of the memory of each coordinator, in bytes, unless an operator set another
/// limit for that user: their files, and those of the jobs that they wait for; further jobs are
/// refused.
pub const OWNER_JOB_BYTES_MAX: u64 = 512 << 20;
/// What a job counts there beside its file, in bytes: one with a short file takes room too.
pub const JOB_RECORD_BYTES: u64 = 1_024;

// --- Cluster ---------------------------------------------------------------------------------

/// Pools, queues, workspaces, each.
pub const HOLDERS_MAX: usize = 10_000;
/// Nodes on which attempts of a job failed that it remembers, to go elsewhere.
pub const FAILED_NODES_MAX: usize = 8;
/// Tasks of a job that fail one after the other on one node, while others succeed elsewhere, until
/// the job stays away from it.
pub const FAILURES_IN_A_ROW: u32 = 3;
/// Times that a node is lost within `NODE_FAILURE_WINDOW_MS`, together with what it ran, until it
/// is cordoned.
pub const NODE_LOSSES_MAX: usize = 3;
/// What concerns more than one node in so many has no cause on any one of them.
pub const WIDESPREAD_ONE_IN: usize = 5;
/// Reports of one agent that wait for the coordinator; beyond it nothing new is prepared. What is
/// already there goes on: it adds a bounded number.
pub const AGENT_OUTBOX_MAX: usize = 16_384;
/// Length of the unix login of a user: a domain may be part of it.
pub const LOGIN_BYTES_MAX: usize = 128;
/// Users.
pub const PRINCIPALS_MAX: usize = 100_000;
/// Role grants of one user.
pub const GRANTS_MAX: usize = 256;
/// Join and login tokens that are not used yet.
pub const TOKENS_MAX: usize = 100_000;
/// Revoked identities.
pub const REVOCATIONS_MAX: usize = 100_000;
/// Settings, secrets and volumes, each.
pub const DEFINITIONS_MAX: usize = 100_000;
/// A setting's value, a volume definition.
pub const DEFINITION_BYTES_MAX: usize = 64 * 1024;
/// Experiments of the cluster.
pub const EXPERIMENTS_MAX: usize = 1_000_000;

// --- One command -----------------------------------------------------------------------------

/// Timers that one command lets fire; the rest fires with the next.
pub const TIMERS_PER_APPLY_MAX: usize = 1_024;
/// Ended jobs that one command forgets.
pub const FORGET_PER_APPLY_MAX: usize = 256;
/// Records that one command adds to the rolling digest.
pub const DIGEST_RECORDS_PER_APPLY: usize = 1;

// --- Memory and time -------------------------------------------------------------------------

/// Remembered requests that made no job; the oldest of whoever made most are forgotten first.
pub const DEDUP_ENTRIES_MAX: usize = 100_000;
/// How long those are remembered, in milliseconds: 10 minutes.
pub const DEDUP_LIFE_MS: u64 = 10 * 60 * 1_000;
/// Ended jobs in the state; the oldest of whoever has most leave first.
pub const ENDED_JOBS_MAX: usize = 100_000;
/// What they take of the memory of each coordinator, in bytes; the same leave first.
pub const ENDED_BYTES_MAX: u64 = 1 << 30;
/// What each of them counts there at least, in bytes: so there are never more than that.
pub const ENDED_JOB_BYTES_LEAST: u64 = ENDED_BYTES_MAX.div_ceil(ENDED_JOBS_MAX as u64);
/// Rows of the usage roll-up: (day, owner, queue, model). The oldest days leave first.
pub const USAGE_ROWS_MAX: usize = 1_000_000;
/// How long an agent may take until an assignment is ready beyond the job's own
/// `prepare_timeout`, in milliseconds.
pub const BARRIER_SLACK_MS: u64 = 60 * 1_000;

// --- What machines must have -----------------------------------------------------------------

/// Paths that jobs did not find somewhere and that are remembered; the oldest are forgotten first.
pub const MISSING_MAX: usize = 128;
/// How long one that nobody was found to have is remembered, in milliseconds: 10 minutes.
pub const MISSING_MS: u64 = 10 * 60 * 1_000;
/// How long one that some nodes have and others lack is remembered after a job missed it last, in
/// milliseconds: a day. To learn of it anew costs one attempt.
pub const MISSING_KEPT_MS: u64 = 24 * 60 * 60 * 1_000;
/// Nodes that are asked whether they have what another one lacks.
pub const MISSING_ASKED: usize = 2;
/// How long their answer is waited for, in milliseconds; then it is missing everywhere.
pub const MISSING_ASKED_MS: u64 = 1_500;
/// Tasks that wait for an answer and go on as soon as it is there; others go on after that time.
pub const MISSING_WAITS_MAX: usize = 1_024;
/// How often a task goes elsewhere for what a node lacks; then it has failed.
pub const ELSEWHERE_MAX: u16 = 2;

// --- The setup of a pool ---------------------------------------------------------------------

/// How long it may take, in milliseconds: at least.
pub const SETUP_MS_MIN: u64 = 1_000;
/// At most: a day.
pub const SETUP_MS_MAX: u64 = 24 * 3_600 * 1_000;

// --- Backups and restores --------------------------------------------------------------------

/// Numbers of jobs that a restore leaves out at least, and for each second since the backup: those
/// that were given out meanwhile are not given out again.
pub const RESTORE_JOBS_LEAST: u64 = 1_000_000;
/// See [`RESTORE_JOBS_LEAST`].
pub const RESTORE_JOBS_PER_S: u64 = 10_000;
/// Attempt numbers that a restore skips, in addition to one for each second since the backup.
pub const RESTORE_ATTEMPTS_LEAST: u32 = 1_000;
/// The highest attempt number that a restore skips to, so that numbers never overflow.
pub const RESTORE_ATTEMPT_MAX: u32 = 1 << 30;
/// Ids of users and nodes that a restore skips at least: their certificates stay valid.
pub const RESTORE_IDS_LEAST: u64 = 10_000;
/// See [`RESTORE_IDS_LEAST`].
pub const RESTORE_IDS_PER_S: u64 = 4;
/// The most ids of nodes that one restore leaves out: tables of nodes are kept by id.
pub const RESTORE_NODES_MAX: u64 = 1 << 20;
/// The most ids of users that one restore leaves out: eight years of seconds.
pub const RESTORE_USERS_MAX: u64 = 1 << 30;

// --- Silence of attempts ---------------------------------------------------------------------

/// Time between two looks at an assignment that counts as silence, at most: what nobody saw, since
/// the machine slept or its agent was away, is none.
pub const STALL_GAP_MS_MAX: u64 = 10_000;
/// Between two warnings of one assignment at least: each is an entry of the log.
pub const STALL_AGAIN_MS: u64 = 60_000;
/// How much later an attempt that was to end for its silence is looked at again, if a machine of it
/// is out of touch just then.
pub const STALL_DEFER_MS: u64 = 10_000;
/// Of a CPU, what a rank may use and be silent, in thousandths.
pub const STALL_CPU_MILLI: u64 = 10;
/// Bytes that a rank may read and write, or send and get, each second, and be silent.
pub const STALL_BYTES_PER_S: u64 = 1_024;

// --- What people are told --------------------------------------------------------------------

/// Requests that ended tasks, of which a job remembers who made them, and why.
pub const CANCELS_KEPT_MAX: usize = 8;

// --- Checkpoints -----------------------------------------------------------------------------

/// Tasks of a job whose checkpoints are remembered beyond their end. Of more, that of a task goes
/// when the task ends.
pub const CHECKPOINTS_ENDED_MAX: usize = 16;

// --- Fencing ---------------------------------------------------------------------------------

/// Nodes that decide together whether one of them goes on while nobody leads, itself included.
/// Larger fleets ask so many, spread over all of them.
pub const ARBITERS_MAX: usize = 15;
/// Promises that an arbiter keeps; the oldest go. It is asked for some fifteen nodes, and a promise
/// matters until the ranks of that node have ended.
pub const ARBITER_PROMISES_MAX: usize = 256;
/// The same under a single coordinator: where agents cannot ask each other, its restart would
/// end all jobs.
pub const FENCE_ALONE_MS: u64 = 3_600_000;
/// The longest one.
pub const FENCE_MS_MAX: u64 = FENCE_ALONE_MS;
/// How long before their end by the fence ranks get their stop signal, at most. Each second of it
/// is one less in which a network may heal.
pub const FENCE_GRACE_MS_MAX: u64 = 10_000;

// --- Health ----------------------------------------------------------------------------------

/// Conditions of one node: some for each device, and those of the machine.
pub const CONDITIONS_MAX: usize = 4 * NODE_DEVICES_MAX + 16;
/// GPUs of one node that operators hold back.
pub const HELD_BACK_MAX: usize = NODE_DEVICES_MAX;
/// How long a node is cordoned, in milliseconds, until it may come back by a clean check: 10
/// minutes. Doubles with each cordon that no success came between.
pub const CORDON_MS: u64 = 10 * 60 * 1_000;
/// How often it doubles.
pub const CORDON_DOUBLINGS_MAX: u32 = 6;

// --- Images ----------------------------------------------------------------------------------

/// Digests that a job remembers: one for each time that its tag has moved between attempts.
pub const IMAGE_PINS_MAX: usize = 16;

// --- Notices ---------------------------------------------------------------------------------

/// The name of a notice, for people.
pub const NOTICE_BYTES_MAX: usize = 128;

// --- Repairs ---------------------------------------------------------------------------------

/// How long an attempt has to run until the retries after failures of machines begin anew.
pub const RETRY_HEALTHY_MS: u64 = 3_600_000;
/// Gangs that are repaired at a time; further ones wait in their queues as any other task.
pub const REPAIRS_MAX: usize = 256;
/// How long a repair waits until its own nodes are rid of the last attempt, though others are free.
pub const REPAIR_REAP_MS: u64 = 5_000;
/// How long ranks may go on after a machine of their gang failed, in milliseconds, if the job's own
/// grace is not shorter.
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
/// How long it first stays open, in milliseconds: 5 minutes. It doubles with each further failure.
pub const BREAKER_MS: u64 = 5 * 60_000;
/// How long it stays open at most, in milliseconds: an hour.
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
/// The same in a cluster with budgets.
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
