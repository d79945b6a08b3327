//! A queue's rules: the limits that keep one user's job settings and commands from defeating the
//! scheduling policies.

use crate::command::QueueConfig;
use crate::job::CompiledJob;
use crate::mutant;
use minicbor::{Decode, Encode};
use yard_common::id::{PrincipalId, WorkspaceId};

/// A job's checkpoint wait and its grace period sometimes share a limited time, such as a queue's
/// limit on a stop or the time until a deadline. That time, divided by this number, is set aside
/// for the grace period.
pub(crate) const GRACE_FRACTION_DIVISOR: u64 = 4;

/// What the users of a queue may request and do.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct QueueRules {
    /// The limit on a job's checkpoint wait plus its grace period.
    #[n(0)]
    pub stop_ms_max: Option<u64>,
    /// The limit on a job's `prepare_timeout`.
    #[n(1)]
    pub prepare_ms_max: Option<u64>,
    /// When jobs are preemptible even if they opt out.
    #[n(2)]
    pub forced_preemption: ForcedPreemption,
    /// Whether owners are kept from undoing an operator's changes to their jobs, and from extending
    /// a time limit beyond the promised start of another job.
    #[n(3)]
    pub restricts_owners: bool,
    /// Whether guarantees and fair share charge a job for the resource of which it takes the
    /// largest fraction. For example, a job with one GPU and half of a node's memory is charged
    /// half of the node's GPUs. See [`super::Charge`].
    #[n(4)]
    pub charges_largest_share: bool,
    /// Whether jobs may request a fraction of a GPU.
    #[n(5)]
    pub allows_fractional_gpus: bool,
    /// The workspaces whose jobs the queue accepts. With `allowed_users`, this is the queue's
    /// access list; if both are empty, the queue accepts all jobs. A removed workspace stays in the
    /// list, so that its removal does not open the queue.
    #[n(6)]
    pub allowed_workspaces: Vec<WorkspaceId>,
    /// The users whose jobs the queue accepts, in any workspace.
    #[n(7)]
    pub allowed_users: Vec<PrincipalId>,
    /// How long the outputs and managed checkpoints of new jobs are stored, unless a job sets that
    /// itself; `None` until the job is removed.
    #[n(8)]
    pub keep_default_ms: Option<u64>,
}

/// When the jobs of a queue are preemptible even if they opt out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum ForcedPreemption {
    /// A job's own setting always applies.
    #[n(0)]
    Never,
    /// While a workspace exceeds its guarantee, its jobs can be preempted for another workspace's
    /// guarantee.
    #[n(1)]
    BeyondGuarantee,
    /// All jobs are preemptible. They neither use up their workspace's guarantee nor benefit from
    /// it.
    #[n(2)]
    Always,
}

impl QueueRules {
    /// The rules of a queue that sets none.
    pub const NONE: QueueRules = QueueRules {
        stop_ms_max: None,
        prepare_ms_max: None,
        forced_preemption: ForcedPreemption::Never,
        restricts_owners: false,
        charges_largest_share: false,
        allows_fractional_gpus: true,
        allowed_workspaces: Vec::new(),
        allowed_users: Vec::new(),
        keep_default_ms: None,
    };

    /// These rules, with the recommended value in place of each protection that is off.
    #[must_use]
    pub fn with_recommended_values(&self) -> QueueRules {
        const MINUTE_MS: u64 = 60_000;
        QueueRules {
            stop_ms_max: self.stop_ms_max.or(Some(15 * MINUTE_MS)),
            prepare_ms_max: self.prepare_ms_max.or(Some(120 * MINUTE_MS)),
            forced_preemption: match self.forced_preemption {
                ForcedPreemption::Never | ForcedPreemption::BeyondGuarantee => {
                    ForcedPreemption::BeyondGuarantee
                }
                ForcedPreemption::Always => ForcedPreemption::Always,
            },
            restricts_owners: true,
            charges_largest_share: true,
            ..self.clone()
        }
    }

    /// Whether the access list allows a job of this workspace and owner.
    #[must_use]
    pub fn admits(&self, workspace: WorkspaceId, owner: PrincipalId) -> bool {
        let is_open = self.allowed_workspaces.is_empty() && self.allowed_users.is_empty();
        is_open
            || self.allowed_workspaces.contains(&workspace)
            || self.allowed_users.contains(&owner)
    }
}

impl QueueConfig {
    /// The queue's rules, or [`QueueRules::NONE`] if it sets none.
    #[must_use]
    pub fn rules(&self) -> &QueueRules {
        static NONE: QueueRules = QueueRules::NONE;
        self.rules.as_deref().unwrap_or(&NONE)
    }

    /// Whether the queue's jobs go ahead of all others while they fit their workspace's guarantee.
    #[must_use]
    pub fn enforces_guarantees(&self) -> bool {
        self.policy().may_preempt
            && self.rules().forced_preemption == ForcedPreemption::BeyondGuarantee
    }

    /// Whether the queue's jobs count toward their workspace's guarantee.
    #[must_use]
    pub fn counts_toward_guarantees(&self) -> bool {
        self.rules().forced_preemption != ForcedPreemption::Always
    }

    /// The effective limit on a stop: the lower of the rule `stop_ms_max` and the queue's maximum
    /// time limit. `None` if the queue has no such rule.
    #[must_use]
    pub fn stop_ms_max(&self) -> Option<u64> {
        let stop_ms_max = self.rules().stop_ms_max.filter(|_| !mutant!("stop_not_limited"))?;
        Some(stop_ms_max.min(self.time_limit_max_ms.unwrap_or(u64::MAX)))
    }

    /// The effective limit on preparation: the lower of the rule `prepare_ms_max` and the queue's
    /// maximum time limit. `None` if the queue has no such rule.
    #[must_use]
    pub fn prepare_ms_max(&self) -> Option<u64> {
        Some(self.rules().prepare_ms_max?.min(self.time_limit_max_ms.unwrap_or(u64::MAX)))
    }
}

impl CompiledJob {
    /// Whether the job's preparation or its stop may take longer than a queue allows.
    #[must_use]
    pub fn exceeds_limits_of(&self, queue: &QueueConfig) -> bool {
        let stop_ms = self.checkpoint_wait_ms_max().saturating_add(self.grace_ms);
        let total_checkpoint_wait_ms =
            self.checkpoint.map_or(0, |checkpoint| checkpoint.total_wait_ms_max);
        queue.stop_ms_max().is_some_and(|max_ms| stop_ms.max(total_checkpoint_wait_ms) > max_ms)
            || queue.prepare_ms_max().is_some_and(|max_ms| self.prepare_timeout_ms > max_ms)
    }

    /// Shortens the preparation timeout, the checkpoint wait and the grace period to the limits of
    /// a queue.
    pub fn shorten_to_limits_of(&mut self, queue: &QueueConfig) {
        if let Some(prepare_ms_max) = queue.prepare_ms_max() {
            self.prepare_timeout_ms = self.prepare_timeout_ms.min(prepare_ms_max);
        }
        let Some(stop_ms_max) = queue.stop_ms_max() else { return };
        let after_checkpoint_ms = stop_ms_max.saturating_sub(self.checkpoint_wait_ms_max());
        let grace_ms_max = after_checkpoint_ms.max(stop_ms_max / GRACE_FRACTION_DIVISOR);
        self.grace_ms = self.grace_ms.min(grace_ms_max);
        let wait_ms_max = stop_ms_max - self.grace_ms;
        // `total_wait_ms_max` limits the checkpoint wait with all its extensions. Shorten it even
        // if the job has no checkpoint wait, because it is also the timeout for copying a managed
        // checkpoint after the stop.
        if let Some(checkpoint) = &mut self.checkpoint {
            checkpoint.wait_ms = checkpoint.wait_ms.min(wait_ms_max);
            checkpoint.total_wait_ms_max = checkpoint.total_wait_ms_max.min(wait_ms_max);
        }
    }
}
