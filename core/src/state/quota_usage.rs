//! Quota usage: live totals of what queues, workspaces and owners hold, against which limits are
//! checked.

use crate::command::{HolderLimit, LimitScope};
use crate::limits::{OWNER_JOB_BYTES_MAX, OWNER_JOBS_MAX};
use crate::table::Ordered;
use minicbor::{Decode, Encode};
use yard_common::id::{PrincipalId, QueueId, WorkspaceId};
use yard_common::{Amounts, PendingReason};

/// The resources and jobs that count against a quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Holding {
    /// CPU, memory and disk.
    #[n(0)]
    pub amounts: Amounts,
    /// GPUs in ten-thousandths.
    #[n(1)]
    pub gpu_parts: u64,
    /// Allocations, each of which runs one task at a time.
    #[n(2)]
    pub tasks: u64,
    /// Unfinished jobs.
    #[n(3)]
    pub jobs: u64,
    /// The memory that unfinished jobs occupy on each coordinator, in bytes. Counted from feature
    /// level 3 on. A value of 0 is not encoded, so that the encoding stays that of earlier levels.
    #[n(4)]
    #[cbor(skip_if = "is_none")]
    pub job_bytes: u64,
}

/// Whether `job_bytes` is 0, and so is omitted from the encoding.
fn is_none(bytes: &u64) -> bool {
    *bytes == 0
}

impl Holding {
    /// Adds the amounts and GPUs of `added`, saturating. The counts of tasks and jobs are
    /// unchanged.
    #[must_use]
    pub fn plus(&self, added: &Holding) -> Holding {
        let amounts = self.amounts.saturating_add(&added.amounts);
        Holding { amounts, gpu_parts: self.gpu_parts.saturating_add(added.gpu_parts), ..*self }
    }

    /// Subtracts the amounts and GPUs of `removed`, saturating. The counts of tasks and jobs are
    /// unchanged.
    #[must_use]
    pub fn minus(&self, removed: &Holding) -> Holding {
        let amounts = self.amounts.saturating_sub(&removed.amounts);
        Holding { amounts, gpu_parts: self.gpu_parts.saturating_sub(removed.gpu_parts), ..*self }
    }

    /// Subtracts every field; `None` if any would become negative.
    fn checked_sub(&self, removed: &Holding) -> Option<Holding> {
        Some(Holding {
            amounts: self.amounts.checked_sub(&removed.amounts)?,
            gpu_parts: self.gpu_parts.checked_sub(removed.gpu_parts)?,
            tasks: self.tasks.checked_sub(removed.tasks)?,
            jobs: self.jobs.checked_sub(removed.jobs)?,
            job_bytes: self.job_bytes.checked_sub(removed.job_bytes)?,
        })
    }
}

/// Identifies a quota total.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum HoldingKey {
    /// All jobs of a queue.
    #[n(0)]
    Queue(#[n(0)] QueueId),
    /// All jobs of a workspace.
    #[n(1)]
    Workspace(#[n(0)] WorkspaceId),
    /// All jobs of an owner.
    #[n(2)]
    Owner(#[n(0)] PrincipalId),
    /// The jobs of an owner in one queue.
    #[n(3)]
    OwnerInQueue(#[n(0)] QueueId, #[n(1)] PrincipalId),
}

/// The queue, workspace and owner whose quotas a job counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Payers {
    /// Its queue.
    pub queue: QueueId,
    /// Its workspace.
    pub workspace: WorkspaceId,
    /// Its owner.
    pub owner: PrincipalId,
}

impl Payers {
    /// Each total that the job counts against, with the scope of its quota and the pending reason
    /// that users see.
    #[must_use]
    pub fn keys(&self) -> [(HoldingKey, LimitScope, PendingReason); 4] {
        let Payers { queue, workspace, owner } = *self;
        [
            (HoldingKey::Queue(queue), LimitScope::Queue(queue), PendingReason::QueueLimit),
            (
                HoldingKey::OwnerInQueue(queue, owner),
                LimitScope::EachOwner(queue),
                PendingReason::OwnerLimit,
            ),
            (HoldingKey::Owner(owner), LimitScope::Owner(owner), PendingReason::OwnerLimit),
            (
                HoldingKey::Workspace(workspace),
                LimitScope::Workspace(workspace),
                PendingReason::WorkspaceLimit,
            ),
        ]
    }
}

/// All totals, and the limits on them.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Holdings {
    #[n(0)]
    totals: Ordered<HoldingKey, Holding>,
    #[n(1)]
    limits: Ordered<LimitScope, HolderLimit>,
}

/// A quota that a request would exceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Excess {
    /// The scope of the quota.
    pub scope: LimitScope,
    /// The pending reason that users see.
    pub reason: PendingReason,
    /// The limited resource: `cpus` (thousandths), `memory` and `disk` (bytes), `gpus`
    /// (ten-thousandths), `tasks`, `jobs`, `job_bytes`. Rejections hash these names.
    pub what: &'static str,
    /// The value of the quota.
    pub limit: u64,
    /// The amount that is already held.
    pub held: u64,
    /// The additional amount that was requested.
    pub asked: u64,
}

impl Holdings {
    /// The total for a key.
    #[must_use]
    pub fn get(&self, key: HoldingKey) -> Holding {
        self.totals.get(&key).copied().unwrap_or_default()
    }

    /// All non-zero totals.
    pub fn iter(&self) -> impl Iterator<Item = (&HoldingKey, &Holding)> {
        self.totals.iter()
    }

    /// The limit of a scope.
    #[must_use]
    pub fn limit(&self, scope: LimitScope) -> Option<&HolderLimit> {
        self.limits.get(&scope)
    }

    /// All limits.
    pub fn limits(&self) -> impl Iterator<Item = (&LimitScope, &HolderLimit)> {
        self.limits.iter()
    }

    /// The first quota that `requested` would exceed, if any. Resources that are not requested are
    /// not checked, so that a lowered quota blocks only requests that add to it.
    #[must_use]
    pub fn excess(&self, payers: &Payers, requested: &Holding) -> Option<Excess> {
        if self.limits.is_empty() {
            return None;
        }
        payers.keys().into_iter().find_map(|key| self.excess_of(key, requested))
    }

    pub(crate) fn excess_of(
        &self,
        (key, scope, reason): (HoldingKey, LimitScope, PendingReason),
        requested: &Holding,
    ) -> Option<Excess> {
        let limit = self.limits.get(&scope)?;
        let held = self.get(key);
        let nonzero = |part: u64| (part > 0).then_some(part);
        let checks = [
            (
                "cpus",
                nonzero(limit.amounts.cpu_milli),
                held.amounts.cpu_milli,
                requested.amounts.cpu_milli,
            ),
            (
                "memory",
                nonzero(limit.amounts.memory_bytes),
                held.amounts.memory_bytes,
                requested.amounts.memory_bytes,
            ),
            (
                "disk",
                nonzero(limit.amounts.disk_bytes),
                held.amounts.disk_bytes,
                requested.amounts.disk_bytes,
            ),
            ("gpus", limit.gpu_parts, held.gpu_parts, requested.gpu_parts),
            ("tasks", limit.tasks, held.tasks, requested.tasks),
            ("jobs", limit.jobs, held.jobs, requested.jobs),
            ("job_bytes", limit.job_bytes, held.job_bytes, requested.job_bytes),
        ];
        checks.into_iter().find_map(|(what, limit, held, asked)| {
            let limit = limit.filter(|limit| asked > 0 && held.saturating_add(asked) > *limit)?;
            Some(Excess { scope, reason, what, limit, held, asked })
        })
    }

    /// Like [`Holdings::excess`], for the default per-user quotas, which apply unless an operator
    /// has set others.
    #[must_use]
    pub fn excess_by_default(&self, owner: PrincipalId, requested: &Holding) -> Option<Excess> {
        let scope = LimitScope::Owner(owner);
        let configured = self.limits.get(&scope).copied().unwrap_or_default();
        let held = self.get(HoldingKey::Owner(owner));
        let checks = [
            ("jobs", configured.jobs, OWNER_JOBS_MAX, held.jobs, requested.jobs),
            (
                "job_bytes",
                configured.job_bytes,
                OWNER_JOB_BYTES_MAX,
                held.job_bytes,
                requested.job_bytes,
            ),
        ];
        checks.into_iter().find_map(|(what, configured, limit, held, asked)| {
            let is_exceeded =
                configured.is_none() && asked > 0 && held.saturating_add(asked) > limit;
            let reason = PendingReason::OwnerLimit;
            is_exceeded.then_some(Excess { scope, reason, what, limit, held, asked })
        })
    }

    /// The totals in which to reserve quota for a request that exceeds one; empty if it exceeds
    /// none. The last is the narrowest total whose quota is exceeded. Narrower totals come before
    /// it, because the request needs them too. Wider ones are omitted: reserving them would not
    /// help a job that a narrower quota blocks.
    #[must_use]
    pub fn to_keep(&self, payers: &Payers, requested: &Holding) -> Vec<HoldingKey> {
        let [queue, owner_in_queue, owner, workspace] = payers.keys();
        let mut keys = Vec::new();
        for key in [owner_in_queue, owner, workspace, queue] {
            keys.push(key.0);
            if self.excess_of(key, requested).is_some() {
                return keys;
            }
        }
        Vec::new()
    }

    /// Holdings with a single quota and no usage.
    pub(crate) fn under(scope: LimitScope, limit: HolderLimit) -> Holdings {
        let mut holdings = Holdings::default();
        holdings.set_limit(scope, Some(limit));
        holdings
    }

    /// A copy with the same quotas and no usage.
    #[must_use]
    pub fn emptied(&self) -> Holdings {
        Holdings { totals: Ordered::default(), limits: self.limits.clone() }
    }

    /// Sets or removes a limit.
    pub fn set_limit(&mut self, scope: LimitScope, limit: Option<HolderLimit>) {
        match limit {
            Some(limit) => self.limits.insert(scope, limit),
            None => self.limits.remove(&scope),
        };
    }

    /// Whether `added` can be added to all totals of `payers` without overflow. Nodes may report
    /// such large amounts that the sum over a thousand nodes overflows.
    #[must_use]
    pub fn can_add(&self, payers: &Payers, added: &Holding) -> bool {
        payers.keys().iter().all(|(key, _, _)| {
            self.totals
                .get(key)
                .is_none_or(|held| held.amounts.checked_add(&added.amounts).is_some())
        })
    }

    /// Adds to all totals of `payers`.
    ///
    /// # Panics
    /// If a total overflows; check with [`Holdings::can_add`] first.
    pub fn add(&mut self, payers: &Payers, added: &Holding) {
        for (key, _, _) in payers.keys() {
            self.add_to(key, added);
        }
    }

    /// Adds to one total.
    ///
    /// # Panics
    /// If the total overflows.
    pub fn add_to(&mut self, key: HoldingKey, added: &Holding) {
        let Some(held) = self.totals.get_mut(&key) else {
            self.totals.insert(key, *added);
            return;
        };
        let amounts = held.amounts.checked_add(&added.amounts);
        held.amounts = amounts.expect("asked for with `can_add`");
        held.gpu_parts += added.gpu_parts;
        held.tasks += added.tasks;
        held.jobs += added.jobs;
        held.job_bytes += added.job_bytes;
    }

    /// Subtracts from all totals of `payers`.
    ///
    /// # Panics
    /// If more is subtracted than was added.
    pub(crate) fn take_off(&mut self, payers: &Payers, removed: &Holding) {
        for (key, _, _) in payers.keys() {
            let held = self.totals.get_mut(&key);
            let remaining = held.as_deref().copied().unwrap_or_default().checked_sub(removed);
            let remaining =
                remaining.unwrap_or_else(|| panic!("{key:?} released more than it held"));
            match held {
                Some(held) if remaining != Holding::default() => *held = remaining,
                Some(_) => drop(self.totals.remove(&key)),
                None => (),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_user_has_a_default_quota_until_an_operator_sets_another() {
        let ann = PrincipalId(1);
        let mut holdings = Holdings::default();
        let holding = |jobs, job_bytes| Holding { jobs, job_bytes, ..Holding::default() };
        holdings.add_to(HoldingKey::Owner(ann), &holding(OWNER_JOBS_MAX - 1, 0));
        assert_eq!(holdings.excess_by_default(ann, &holding(1, OWNER_JOB_BYTES_MAX)), None);
        let excess = holdings.excess_by_default(ann, &holding(2, 0)).unwrap();
        assert_eq!((excess.what, excess.limit), ("jobs", OWNER_JOBS_MAX));
        let excess = holdings.excess_by_default(ann, &holding(1, OWNER_JOB_BYTES_MAX + 1));
        assert_eq!(excess.unwrap().what, "job_bytes");
        let limit = HolderLimit { jobs: Some(u64::MAX), ..HolderLimit::default() };
        holdings.set_limit(LimitScope::Owner(ann), Some(limit));
        assert_eq!(holdings.excess_by_default(ann, &holding(2, 0)), None);
        let excess = holdings.excess_by_default(ann, &holding(2, OWNER_JOB_BYTES_MAX + 1));
        assert_eq!(excess.unwrap().what, "job_bytes", "what was not set stays as it was");
    }

    #[test]
    fn totals_without_job_bytes_keep_the_earlier_encoding() {
        let small = Holding { jobs: 1, ..Holding::default() };
        let large = Holding { job_bytes: 5, ..small };
        let bytes = |holding: &Holding| crate::encoding::bytes_of(holding);
        assert_eq!(bytes(&small)[0], 0x84, "an array of four");
        assert_eq!(bytes(&large)[0], 0x85);
        for holding in [small, large] {
            assert_eq!(minicbor::decode::<Holding>(&bytes(&holding)).unwrap(), holding);
        }
    }
}
