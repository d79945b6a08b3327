//! Limits of tasks that fail, lose nodes, or change their size.

use super::PLAN_PLACEMENTS_MAX;

/// How long before its next try a task of several nodes keeps them from those behind it.
pub const RETRY_CLAIM_MS: u64 = 5 * 60 * 1_000;
/// How long an attempt has to run until the retries after failures of machines begin anew.
pub const RETRY_HEALTHY_MS: u64 = 3_600_000;
/// Gangs that are repaired at a time; further ones wait in their queues as any other task.
pub const REPAIRS_MAX: usize = 256;
/// How long a gang keeps the nodes that it has left, and is served before the queues; an elastic
/// one from when it does with fewer.
pub const REPAIR_HOLD_MS: u64 = 5 * 60 * 1_000;
/// How long a repair waits until its own nodes are rid of the last attempt, though others are free.
pub const REPAIR_REAP_MS: u64 = 5_000;
/// How long ranks may go on after a machine of their gang failed, in milliseconds, if the job's own
/// grace is not shorter.
pub const REPAIR_GRACE_MS: u64 = 2_000;
/// The longest `regrow_after`: for so long the nodes that are left stand idle.
pub const REGROW_AFTER_MS_MAX: u64 = 3_600_000;
/// How long after a checkpoint an elastic gang may be stopped to grow, in milliseconds.
pub const GROW_WINDOW_MS: u64 = 5_000;

const _: () = assert!(REPAIRS_MAX < PLAN_PLACEMENTS_MAX && REPAIR_REAP_MS < REPAIR_HOLD_MS);
