//! Retry policy: whether a task gets another attempt after one has ended, and when.
//!
//! [`decide`] is a pure function of the exit cause, the job's policy and the retries used so far. A
//! *budget* is a number of retries for one rule, or for one class of faults:
//! - `user` for `Fault::User`, the user's code or limits;
//! - `infra` for `Fault::Infra`, a node, a disk, a network or Trainyard itself;
//! - `preempted` for `Fault::Reclaim`, any stop by which the cluster takes resources back, such as
//!   a preemption or a drain.
//!
//! A success (`Fault::None`) and a requested stop (`Fault::Request`) spend no budget.
//!
//! Invariants:
//! - an infrastructure fault never spends `user`, and a user's fault never spends `infra`;
//! - [`decide`] never raises a counter above its limit;
//! - a success, a cancel, a failed dependency and the loss of the job's uploaded code finish the
//!   task, regardless of the policy;
//! - the backoff grows with the retries spent from one budget, from the policy's minimum to its
//!   maximum. There is no backoff after a lost node or a preemption;
//! - there is no jitter, since every coordinator must decide the same. Tasks that fail together
//!   wait in queue order, which spreads them out.

use crate::feature;
use crate::limits::{RELOCATIONS_MAX, RETRY_RESET_RUNTIME_MS, RETRY_RULES_MAX};
use crate::mutant;
use minicbor::{Decode, Encode};
use std::num::NonZeroU16;
use yard_common::ExitCause;
use yard_common::cause::{Fault, LostReason, PrepareStep};
use yard_common::id::FeatureLevel;
use yard_common::spec::retry::RetryCause;
use yard_common::state::TaskState;

#[cfg(test)]
mod tests;

/// The exit cause of an attempt that needs renewed registry credentials.
pub(crate) const IMAGE_CREDENTIALS_EXPIRED: ExitCause =
    ExitCause::PrepareFailed(PrepareStep::ImageCredentials);
/// The exit cause of an attempt that needs a secret whose sealing key is lost.
pub(crate) const SECRET_KEY_LOST: ExitCause = ExitCause::PrepareFailed(PrepareStep::SecretKey);

/// How many times a task may be retried, by class of fault: the job field `retry`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RetryPolicy {
    /// The number of retries after faults of machines, disks, networks or Trainyard itself.
    #[n(0)]
    pub infra: u16,
    /// The number of retries after faults of the user's code or limits.
    #[n(1)]
    pub user: u16,
    /// The number of retries after the cluster has taken the resources back; `None` means
    /// unlimited. Expired registry credentials and a lost sealing key spend this budget too.
    #[n(2)]
    pub preempted: Option<u16>,
    /// The backoff before the first retry of a budget. It doubles with each further retry.
    #[n(3)]
    pub backoff_min_ms: u64,
    /// The longest backoff.
    #[n(4)]
    pub backoff_max_ms: u64,
    /// Limits for specific causes, at most `RETRY_RULES_MAX`. A cause that matches a rule spends
    /// that rule's budget instead of `infra`, `user` or `preempted`.
    #[n(5)]
    pub rules: Vec<RetryRule>,
    /// How long an attempt must run to reset the `infra` budget; `None` means
    /// [`RETRY_RESET_RUNTIME_MS`].
    #[n(6)]
    pub reset_runtime_ms: Option<u64>,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        RetryPolicy {
            infra: 20,
            user: 0,
            preempted: None,
            backoff_min_ms: 10_000,
            backoff_max_ms: 5 * 60 * 1_000,
            rules: Vec::new(),
            reset_runtime_ms: None,
        }
    }
}

/// One entry of `retry.on`: a separate budget for the causes that match.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RetryRule {
    /// The causes that the rule applies to.
    #[n(0)]
    pub pattern: CausePattern,
    /// The number of retries after these causes. 0 forbids any, regardless of the class budget.
    #[n(1)]
    pub limit: u16,
}

/// The exit causes that a rule applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CausePattern {
    /// Exactly this cause, as in `exited: {75: 5}`. Takes precedence over `Kind`.
    #[n(0)]
    Exactly(#[n(0)] ExitCause),
    /// Every cause of the same variant, with any code, signal or detail, as in `out_of_memory: 1`.
    /// The payload of this cause is ignored.
    #[n(1)]
    Kind(#[n(0)] ExitCause),
}

impl CausePattern {
    /// Whether the pattern matches the cause.
    #[must_use]
    pub fn matches(self, cause: ExitCause) -> bool {
        match self {
            CausePattern::Exactly(exact_cause) => exact_cause == cause,
            CausePattern::Kind(example_cause) => {
                std::mem::discriminant(&example_cause) == std::mem::discriminant(&cause)
            }
        }
    }
}

impl From<RetryCause> for CausePattern {
    /// A cause with a number matches only that number; without one, it matches its whole kind.
    fn from(cause: RetryCause) -> CausePattern {
        let exact_pattern = |number: u32, to_cause: fn(i32) -> ExitCause| {
            CausePattern::Exactly(to_cause(i32::try_from(number).unwrap_or(i32::MAX)))
        };
        match cause {
            RetryCause::Exited(Some(code)) => exact_pattern(code, ExitCause::Exited),
            RetryCause::Signaled(Some(signal)) => exact_pattern(signal, ExitCause::Signaled),
            RetryCause::GpuFault(Some(xid)) => CausePattern::Exactly(ExitCause::GpuFault(xid)),
            // The payload of a `Kind` is ignored, so its values below are arbitrary.
            RetryCause::Exited(None) => CausePattern::Kind(ExitCause::Exited(1)),
            RetryCause::Signaled(None) => CausePattern::Kind(ExitCause::Signaled(1)),
            RetryCause::GpuFault(None) => CausePattern::Kind(ExitCause::GpuFault(0)),
            RetryCause::OutOfMemory => CausePattern::Kind(ExitCause::OutOfMemory),
            RetryCause::TimedOut => CausePattern::Kind(ExitCause::TimedOut),
            RetryCause::Stalled => CausePattern::Kind(ExitCause::Stalled),
            RetryCause::NodeLost => CausePattern::Kind(ExitCause::NodeLost),
            RetryCause::DiskFull => CausePattern::Kind(ExitCause::DiskFull),
            RetryCause::StartFailed => CausePattern::Kind(ExitCause::StartFailed(0)),
            RetryCause::PrepareFailed => {
                CausePattern::Kind(ExitCause::PrepareFailed(PrepareStep::Workdir))
            }
            RetryCause::Lost => CausePattern::Kind(ExitCause::Lost(LostReason::Unknown)),
        }
    }
}

/// The retries that one task has spent, per budget. An array stores one value for each range of
/// tasks with the same status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct RetryCounts {
    /// The retries spent from [`RetryPolicy::infra`]. The count can exceed that limit by one: when
    /// the loss of a spot machine turns out not to be a preemption, its retry moves from
    /// `preempted` to this budget, even if this budget is already spent.
    #[n(0)]
    pub infra: u16,
    /// The retries spent from [`RetryPolicy::user`].
    #[n(1)]
    pub user: u16,
    /// The retries spent from [`RetryPolicy::preempted`]. If that budget is unlimited, the count
    /// saturates.
    #[n(2)]
    pub preempted: u16,
    /// The retries spent from each rule, in the order of [`RetryPolicy::rules`].
    #[n(3)]
    pub rules: [u16; RETRY_RULES_MAX],
    /// How many times the task has moved because its node lacked a path that other nodes have;
    /// `None` instead of 0. These moves are not retries.
    #[n(4)]
    pub relocation_count: Option<NonZeroU16>,
}

/// The decision for a task whose attempt has ended.
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryVerdict {
    /// The task gets a new attempt, after a delay. A suspended or requeued task also gets this
    /// verdict; a suspended one then stays blocked until its job is resumed.
    Retry {
        /// The backoff before the new attempt.
        delay_ms: u64,
        /// The task's retry counts, including this retry.
        counts: RetryCounts,
    },
    /// The task gets no further attempt.
    Finish(TaskOutcome),
}

/// The final outcome of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TaskOutcome {
    /// The task's last attempt succeeded.
    Succeeded,
    /// The task's retry budget is spent, or its exit cause rules out a retry.
    Failed,
    /// The task's owner or an operator cancelled it.
    Cancelled,
}

impl TaskOutcome {
    /// The terminal state of the task.
    #[must_use]
    pub fn state(self) -> TaskState {
        match self {
            TaskOutcome::Succeeded => TaskState::Succeeded,
            TaskOutcome::Failed => TaskState::Failed,
            TaskOutcome::Cancelled => TaskState::Cancelled,
        }
    }
}

/// Decides whether to retry after an attempt that ended with `cause`, at the cluster's feature
/// level. For a gang, pass the cause of the first failure.
///
/// # Panics
/// If the policy has more rules than a task has counters for.
pub fn decide(
    level: FeatureLevel,
    cause: ExitCause,
    policy: &RetryPolicy,
    counts: RetryCounts,
) -> RetryVerdict {
    assert!(
        policy.rules.len() <= RETRY_RULES_MAX,
        "{} retry rules, but a task has {RETRY_RULES_MAX} counters",
        policy.rules.len()
    );
    let fault = match (cause, cause.fault()) {
        (_, Fault::None) => return RetryVerdict::Finish(TaskOutcome::Succeeded),
        (ExitCause::Cancelled, _) => return RetryVerdict::Finish(TaskOutcome::Cancelled),
        // A new attempt would depend on the same failed job.
        (ExitCause::DependencyFailed, _) => return RetryVerdict::Finish(TaskOutcome::Failed),
        // Each further attempt would occupy nodes, only to find the code missing again.
        (ExitCause::PrepareFailed(PrepareStep::CodeLost), _) => {
            return RetryVerdict::Finish(TaskOutcome::Failed);
        }
        // A resize benefits the task, and costs no retry.
        (ExitCause::Resized, _) if level >= feature::replay::RECOVERY => {
            return RetryVerdict::Retry { delay_ms: 0, counts };
        }
        // Any other stop that the owner or an operator requested, such as a requeue, costs no
        // retry.
        (_, Fault::Request) => return RetryVerdict::Retry { delay_ms: 0, counts },
        // This arm also matches `StoppedWithGang`, which is never the cause of a gang's first
        // failure. If it is passed anyway, it spends the `infra` budget: the user is not to blame,
        // and a free retry could repeat forever.
        (_, fault @ (Fault::User | Fault::Infra | Fault::Reclaim)) => fault,
    };
    let mut new_counts = counts;
    let (spent_count, limit) = match (matching_rule_index(cause, policy), fault) {
        (Some(rule_index), _) => {
            (&mut new_counts.rules[rule_index], Some(policy.rules[rule_index].limit))
        }
        (None, Fault::User) => (&mut new_counts.user, Some(policy.user)),
        (None, Fault::Reclaim) => (&mut new_counts.preempted, policy.preempted),
        // With expired credentials or a lost key, the task waits for a person to act, which may
        // take longer than the `infra` budget lasts. So it spends the `preempted` budget, which is
        // unlimited by default (docs/adr/software.md).
        (None, Fault::Infra) if cause == IMAGE_CREDENTIALS_EXPIRED || cause == SECRET_KEY_LOST => {
            (&mut new_counts.preempted, policy.preempted)
        }
        (None, Fault::Infra) if mutant!("node_fault_uses_user_retry") => {
            (&mut new_counts.user, Some(policy.user))
        }
        (None, Fault::Infra | Fault::None | Fault::Request) => {
            (&mut new_counts.infra, Some(policy.infra))
        }
    };
    if limit.is_some_and(|limit| *spent_count >= limit) {
        return RetryVerdict::Finish(TaskOutcome::Failed);
    }
    // Two cases need no backoff. A preempted task did nothing wrong, and waits in the queue anyway.
    // After a lost node, a delay does not help: the node does not return, and other nodes are as
    // good now as later.
    let is_node_lost = cause == ExitCause::NodeLost && level >= feature::replay::NODE_FAULTS;
    let delay_ms =
        if fault == Fault::Reclaim || is_node_lost { 0 } else { backoff_ms(policy, *spent_count) };
    *spent_count = spent_count.saturating_add(1);
    RetryVerdict::Retry { delay_ms, counts: new_counts }
}

/// When to restart a task on another node, after its own node lacked a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RelocationTiming {
    /// Immediately, on a node that has the path.
    Now,
    /// Once a node with the path is known, or at the latest after this many milliseconds.
    AfterPathCheck(u64),
}

/// The verdict for a task whose node lacked a path that other nodes may have. The move costs no
/// retry. `None` if the task has already moved [`RELOCATIONS_MAX`] times.
pub(crate) fn relocation_verdict(
    timing: RelocationTiming,
    counts: RetryCounts,
) -> Option<RetryVerdict> {
    let relocation_count = counts.relocation_count.map_or(0, NonZeroU16::get).saturating_add(1);
    let delay_ms = match timing {
        RelocationTiming::Now => 0,
        RelocationTiming::AfterPathCheck(timeout_ms) => timeout_ms,
    };
    let counts = RetryCounts { relocation_count: NonZeroU16::new(relocation_count), ..counts };
    (relocation_count <= RELOCATIONS_MAX).then_some(RetryVerdict::Retry { delay_ms, counts })
}

/// Returns the counts with the `infra` budget and its backoff reset, if the attempt ran long
/// enough: an hour by default. Losing a node every few weeks must not fail a training run of
/// months. The other budgets are not reset: a program that fails every two hours is broken.
#[must_use]
pub fn reset_infra_after_long_run(
    level: FeatureLevel,
    policy: &RetryPolicy,
    counts: RetryCounts,
    runtime_ms: u64,
) -> RetryCounts {
    let reset_runtime_ms = policy.reset_runtime_ms.unwrap_or(RETRY_RESET_RUNTIME_MS);
    let should_reset =
        level >= feature::replay::NODE_FAULTS && runtime_ms > 0 && runtime_ms >= reset_runtime_ms;
    if should_reset { RetryCounts { infra: 0, ..counts } } else { counts }
}

/// The index of the rule for a cause: a matching `Exactly` rule if there is one, else the first
/// matching `Kind` rule.
fn matching_rule_index(cause: ExitCause, policy: &RetryPolicy) -> Option<usize> {
    let matching_rules = || {
        let rules = policy.rules.iter().enumerate();
        rules.filter(|(_, rule)| rule.pattern.matches(cause))
    };
    let exact_match =
        matching_rules().find(|(_, rule)| matches!(rule.pattern, CausePattern::Exactly(_)));
    exact_match.or_else(|| matching_rules().next()).map(|(index, _)| index)
}

/// The backoff before the next retry of a budget: `backoff_min_ms * 2^spent_count`, at most
/// `backoff_max_ms`.
fn backoff_ms(policy: &RetryPolicy, spent_count: u16) -> u64 {
    let doublings = u32::from(spent_count).min(u64::BITS - 1);
    policy.backoff_min_ms.saturating_mul(1 << doublings).min(policy.backoff_max_ms)
}
