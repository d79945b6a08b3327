//! Retry policy: whether a task that ended gets another attempt, and when.
//!
//! [`decide`] is a pure function of the exit cause, the job's policy and the retries used so far.
//! Invariants:
//! - an infrastructure fault never spends the user's budget, nor the reverse (P9);
//! - a counter never exceeds the limit that it is checked against;
//! - a success, a cancel and a failed dependency end the task whatever the policy says;
//! - the back-off grows with the retries spent from one budget, from the policy's minimum to its
//!   maximum; after a lost node there is none. There is no jitter, since every coordinator must
//!   decide the same. Tasks that fail together wait in queue order, which spreads them out.

use crate::feature;
use crate::limits::{ELSEWHERE_MAX, RETRY_HEALTHY_MS, RETRY_RULES_MAX};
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
pub(crate) const CREDENTIALS_EXPIRED: ExitCause =
    ExitCause::PrepareFailed(PrepareStep::ImageCredentials);
/// The exit cause of an attempt that needs a secret whose encryption key is lost.
pub(crate) const SECRET_KEY_LOST: ExitCause = ExitCause::PrepareFailed(PrepareStep::SecretKey);

/// How often a task may be retried, by class of fault: the job field `retry`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RetryPolicy {
    /// Retries after faults of machines, disks, networks or Trainyard itself.
    #[n(0)]
    pub infra: u16,
    /// Retries after faults of the user's code or limits.
    #[n(1)]
    pub user: u16,
    /// Retries after the cluster took the resources back. `None`: unlimited.
    #[n(2)]
    pub preempted: Option<u16>,
    /// Wait before the first retry of a budget, in milliseconds; doubles with each further one.
    #[n(3)]
    pub backoff_min_ms: u64,
    /// Longest wait, in milliseconds.
    #[n(4)]
    pub backoff_max_ms: u64,
    /// Limits for specific causes, at most `RETRY_RULES_MAX`. Each replaces the class budget.
    #[n(5)]
    pub rules: Vec<RetryRule>,
    /// How long an attempt must run to reset the `infra` budget, in milliseconds; `None` means
    /// `RETRY_HEALTHY_MS`.
    #[n(6)]
    pub healthy_ms: Option<u64>,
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
            healthy_ms: None,
        }
    }
}

/// One entry of `retry.on`: a separate budget for the causes that match.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RetryRule {
    /// The causes that the rule applies to.
    #[n(0)]
    pub on: CausePattern,
    /// Retries after them; 0 forbids any, whatever the class budget says.
    #[n(1)]
    pub limit: u16,
}

/// Which exit causes a rule is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CausePattern {
    /// Exactly this cause: `exited: {75: 5}`. Takes precedence over `Kind`.
    #[n(0)]
    Exactly(#[n(0)] ExitCause),
    /// Every cause of this one's kind, whatever its code, signal or detail: `out_of_memory: 1`.
    #[n(1)]
    Kind(#[n(0)] ExitCause),
}

impl CausePattern {
    /// Whether the pattern matches the cause.
    #[must_use]
    pub fn matches(self, cause: ExitCause) -> bool {
        match self {
            CausePattern::Exactly(exact) => exact == cause,
            CausePattern::Kind(kind) => {
                std::mem::discriminant(&kind) == std::mem::discriminant(&cause)
            }
        }
    }
}

impl From<RetryCause> for CausePattern {
    /// A cause with a number matches only that number; without one, it matches its whole kind.
    fn from(cause: RetryCause) -> CausePattern {
        let exactly = |number: u32, make: fn(i32) -> ExitCause| {
            CausePattern::Exactly(make(i32::try_from(number).unwrap_or(i32::MAX)))
        };
        match cause {
            RetryCause::Exited(Some(code)) => exactly(code, ExitCause::Exited),
            RetryCause::Signaled(Some(signal)) => exactly(signal, ExitCause::Signaled),
            RetryCause::GpuFault(Some(xid)) => CausePattern::Exactly(ExitCause::GpuFault(xid)),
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

/// The retries that one task has spent, per budget. Every run of tasks in an array holds one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Tries {
    /// Spent of `RetryPolicy::infra`. It exceeds that limit by one if the loss of a spot machine
    /// was first counted as a reclaim, and was charged here later, when no retry remained.
    #[n(0)]
    pub infra: u16,
    /// Spent of `RetryPolicy::user`.
    #[n(1)]
    pub user: u16,
    /// Spent of `RetryPolicy::preempted`. Stays at its maximum when the budget is unlimited.
    #[n(2)]
    pub reclaimed: u16,
    /// Spent of each rule, by its position.
    #[n(3)]
    pub rules: [u16; RETRY_RULES_MAX],
    /// How often the task moved because its node lacked a path that others have. This is not a
    /// retry.
    #[n(4)]
    pub elsewhere: Option<NonZeroU16>,
}

/// What becomes of a task whose attempt ended.
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A new attempt, after a delay. A suspended or requeued task also gets this verdict; the
    /// request that stopped it decides what holds it back.
    Retry {
        /// The wait, in milliseconds.
        after_ms: u64,
        /// What the task has spent now.
        tries: Tries,
    },
    /// No further attempt.
    End(TaskEnd),
}

/// The final outcome of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TaskEnd {
    /// Its last attempt succeeded.
    Succeeded,
    /// Its budget is spent, or it must not be tried again.
    Failed,
    /// Its owner or an operator canceled it.
    Cancelled,
}

impl TaskEnd {
    /// The terminal state of the task.
    #[must_use]
    pub fn state(self) -> TaskState {
        match self {
            TaskEnd::Succeeded => TaskState::Succeeded,
            TaskEnd::Failed => TaskState::Failed,
            TaskEnd::Cancelled => TaskState::Cancelled,
        }
    }
}

/// Decides whether to retry after an attempt that ended with `cause`, at the cluster's feature
/// level. For a gang, pass the first cause.
///
/// # Panics
/// If the policy holds more rules than a task has counters for.
pub fn decide(
    level: FeatureLevel,
    cause: ExitCause,
    policy: &RetryPolicy,
    tries: Tries,
) -> Verdict {
    assert!(
        policy.rules.len() <= RETRY_RULES_MAX,
        "{} retry rules, but a task has {RETRY_RULES_MAX} counters",
        policy.rules.len()
    );
    let fault = match (cause, cause.fault()) {
        (_, Fault::None) => return Verdict::End(TaskEnd::Succeeded),
        (ExitCause::Cancelled, _) => return Verdict::End(TaskEnd::Cancelled),
        // A new attempt would depend on the same failed job.
        (ExitCause::DependencyFailed, _) => return Verdict::End(TaskEnd::Failed),
        // Each further attempt would occupy nodes, only to find the code missing again.
        (ExitCause::PrepareFailed(PrepareStep::CodeLost), _) => {
            return Verdict::End(TaskEnd::Failed);
        }
        // A resize benefits the task, and costs no retry.
        (ExitCause::Resized, _) if level >= feature::RECOVERY => {
            return Verdict::Retry { after_ms: 0, tries };
        }
        (_, Fault::Request) => return Verdict::Retry { after_ms: 0, tries },
        // `StoppedWithGang` should not get here. If it does, it spends the `infra` budget: the user
        // is not to blame, and a retry that spends nothing could repeat forever.
        (_, fault @ (Fault::User | Fault::Infra | Fault::Reclaim)) => fault,
    };
    let mut updated = tries;
    let (spent, limit) = match (rule_for(cause, policy), fault) {
        (Some(rule), _) => (&mut updated.rules[rule], Some(policy.rules[rule].limit)),
        (None, Fault::User) => (&mut updated.user, Some(policy.user)),
        (None, Fault::Reclaim) => (&mut updated.reclaimed, policy.preempted),
        // It waits for a person, which may take longer than `infra` lasts (docs/adr/0071).
        (None, Fault::Infra) if cause == CREDENTIALS_EXPIRED || cause == SECRET_KEY_LOST => {
            (&mut updated.reclaimed, policy.preempted)
        }
        (None, Fault::Infra) if mutant!("infra_pays_user") => {
            (&mut updated.user, Some(policy.user))
        }
        (None, Fault::Infra | Fault::None | Fault::Request) => {
            (&mut updated.infra, Some(policy.infra))
        }
    };
    if limit.is_some_and(|limit| *spent >= limit) {
        return Verdict::End(TaskEnd::Failed);
    }
    // A preempted task did nothing wrong, and already waits in the queue. After a lost node, a
    // delay does not help: the node does not return, and other nodes are as good now as later.
    let is_node_lost = cause == ExitCause::NodeLost && level >= feature::NODE_FAULTS;
    let after_ms =
        if fault == Fault::Reclaim || is_node_lost { 0 } else { backoff_ms(policy, *spent) };
    *spent = spent.saturating_add(1);
    Verdict::Retry { after_ms, tries: updated }
}

/// When to retry a task on another node, after it missed a path on its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Elsewhere {
    /// Immediately, on a node that has the path.
    Now,
    /// Once a node with the path is known, or after this many milliseconds.
    After(u64),
}

/// The verdict for a task that missed a path that other nodes may have. The move costs no retry.
/// `None` if the task has already moved `ELSEWHERE_MAX` times.
pub(crate) fn go_elsewhere(elsewhere: Elsewhere, tries: Tries) -> Option<Verdict> {
    let count = tries.elsewhere.map_or(0, NonZeroU16::get).saturating_add(1);
    let after_ms = match elsewhere {
        Elsewhere::Now => 0,
        Elsewhere::After(ms) => ms,
    };
    let tries = Tries { elsewhere: NonZeroU16::new(count), ..tries };
    (count <= ELSEWHERE_MAX).then_some(Verdict::Retry { after_ms, tries })
}

/// Resets the `infra` budget and its back-off if the attempt ran for the policy's healthy time, an
/// hour by default. Losing a node every few weeks must not fail a training run of months. The other
/// budgets are not reset: a program that fails every two hours is broken.
#[must_use]
pub fn renewed(level: FeatureLevel, policy: &RetryPolicy, tries: Tries, ran_ms: u64) -> Tries {
    let healthy_ms = policy.healthy_ms.unwrap_or(RETRY_HEALTHY_MS);
    let healthy = level >= feature::NODE_FAULTS && ran_ms > 0 && ran_ms >= healthy_ms;
    if healthy { Tries { infra: 0, ..tries } } else { tries }
}

/// The index of the rule for a cause: an exact match if there is one, else the first of its kind.
fn rule_for(cause: ExitCause, policy: &RetryPolicy) -> Option<usize> {
    let matching = || {
        let rules = policy.rules.iter().enumerate();
        rules.filter(|(_, rule)| rule.on.matches(cause))
    };
    let exact = matching().find(|(_, rule)| matches!(rule.on, CausePattern::Exactly(_)));
    exact.or_else(|| matching().next()).map(|(index, _)| index)
}

/// The wait before the next retry of a budget that has spent `spent`: `min * 2^spent`, at most
/// the maximum.
fn backoff_ms(policy: &RetryPolicy, spent: u16) -> u64 {
    let doublings = u32::from(spent).min(u64::BITS - 1);
    policy.backoff_min_ms.saturating_mul(1 << doublings).min(policy.backoff_max_ms)
}
