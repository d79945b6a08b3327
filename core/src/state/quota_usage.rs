//! Quota usage: live totals of what queues, workspaces and owners hold, against which limits are
//! checked.

use crate::command::{HolderLimit, LimitScope};
use crate::limits::{OWNER_JOB_BYTES_MAX, OWNER_JOBS_MAX};
use crate::table::Ordered;
use minicbor::{Decode, Encode};
use yard_common::id::{PrincipalId, QueueId, WorkspaceId};
use yard_common::{Amounts, PendingReason};

/// What is held at present.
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
    /// Jobs that have not ended.
    #[n(3)]
    pub jobs: u64,
    /// What those take of the memory of each member, in bytes. Counted from feature level 3 on;
    /// without any, a total has the bytes that it had before.
    #[n(4)]
    #[cbor(skip_if = "is_none")]
    pub job_bytes: u64,
}

/// Whether there are no such bytes.
fn is_none(bytes: &u64) -> bool {
    *bytes == 0
}

impl Holding {
    /// The same with more resources, saturating.
    #[must_use]
    pub fn plus(&self, more: &Holding) -> Holding {
        let amounts = self.amounts.saturating_add(&more.amounts);
        Holding { amounts, gpu_parts: self.gpu_parts.saturating_add(more.gpu_parts), ..*self }
    }

    /// The same with fewer resources, saturating.
    #[must_use]
    pub fn minus(&self, less: &Holding) -> Holding {
        let amounts = self.amounts.saturating_sub(&less.amounts);
        Holding { amounts, gpu_parts: self.gpu_parts.saturating_sub(less.gpu_parts), ..*self }
    }

    /// What is left without a part of it; none if it does not hold that part.
    fn checked_sub(&self, less: &Holding) -> Option<Holding> {
        Some(Holding {
            amounts: self.amounts.checked_sub(&less.amounts)?,
            gpu_parts: self.gpu_parts.checked_sub(less.gpu_parts)?,
            tasks: self.tasks.checked_sub(less.tasks)?,
            jobs: self.jobs.checked_sub(less.jobs)?,
            job_bytes: self.job_bytes.checked_sub(less.job_bytes)?,
        })
    }
}

/// Whose total it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum HoldingKey {
    /// Of a queue.
    #[n(0)]
    Queue(#[n(0)] QueueId),
    /// Of a workspace.
    #[n(1)]
    Workspace(#[n(0)] WorkspaceId),
    /// Of an owner.
    #[n(2)]
    Owner(#[n(0)] PrincipalId),
    /// Of an owner in a queue.
    #[n(3)]
    OwnerInQueue(#[n(0)] QueueId, #[n(1)] PrincipalId),
}

/// Who a job counts for.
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
    /// Each total that it counts for, with the scope of its limit and the reason that users see.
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

/// A limit that would be passed: its scope, what it bounds, the bound, and what is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Excess {
    /// Whose limit.
    pub scope: LimitScope,
    /// As users see it.
    pub reason: PendingReason,
    /// What is bounded: `cpus` (thousandths), `memory` and `disk` (bytes), `gpus`
    /// (ten-thousandths), `tasks`, `jobs`, `job_bytes`. Rejections hash these names.
    pub what: &'static str,
    /// The bound.
    pub limit: u64,
    /// What is held already.
    pub held: u64,
    /// What was asked for on top.
    pub asked: u64,
}

impl Holdings {
    /// What is held.
    #[must_use]
    pub fn get(&self, key: HoldingKey) -> Holding {
        self.totals.get(&key).copied().unwrap_or_default()
    }

    /// All totals that are not nothing.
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

    /// The first limit that more of this would pass, or nothing. Parts that are not asked for are
    /// not checked, so that a lowered limit stops only what adds to it.
    #[must_use]
    pub fn excess(&self, payers: &Payers, more: &Holding) -> Option<Excess> {
        if self.limits.is_empty() {
            return None;
        }
        payers.keys().into_iter().find_map(|key| self.excess_of(key, more))
    }

    pub(crate) fn excess_of(
        &self,
        (key, scope, reason): (HoldingKey, LimitScope, PendingReason),
        more: &Holding,
    ) -> Option<Excess> {
        let limit = self.limits.get(&scope)?;
        let held = self.get(key);
        let bound = |part: u64| (part > 0).then_some(part);
        let checks = [
            (
                "cpus",
                bound(limit.amounts.cpu_milli),
                held.amounts.cpu_milli,
                more.amounts.cpu_milli,
            ),
            (
                "memory",
                bound(limit.amounts.memory_bytes),
                held.amounts.memory_bytes,
                more.amounts.memory_bytes,
            ),
            (
                "disk",
                bound(limit.amounts.disk_bytes),
                held.amounts.disk_bytes,
                more.amounts.disk_bytes,
            ),
            ("gpus", limit.gpu_parts, held.gpu_parts, more.gpu_parts),
            ("tasks", limit.tasks, held.tasks, more.tasks),
            ("jobs", limit.jobs, held.jobs, more.jobs),
            ("job_bytes", limit.job_bytes, held.job_bytes, more.job_bytes),
        ];
        checks.into_iter().find_map(|(what, limit, held, asked)| {
            let limit = limit.filter(|limit| asked > 0 && held.saturating_add(asked) > *limit)?;
            Some(Excess { scope, reason, what, limit, held, asked })
        })
    }

    /// The same for what each user may have as long as no operator said otherwise.
    #[must_use]
    pub fn excess_by_default(&self, owner: PrincipalId, more: &Holding) -> Option<Excess> {
        let scope = LimitScope::Owner(owner);
        let set = self.limits.get(&scope).copied().unwrap_or_default();
        let held = self.get(HoldingKey::Owner(owner));
        let checks = [
            ("jobs", set.jobs, OWNER_JOBS_MAX, held.jobs, more.jobs),
            ("job_bytes", set.job_bytes, OWNER_JOB_BYTES_MAX, held.job_bytes, more.job_bytes),
        ];
        checks.into_iter().find_map(|(what, set, limit, held, asked)| {
            let passed = set.is_none() && asked > 0 && held.saturating_add(asked) > limit;
            let reason = PendingReason::OwnerLimit;
            passed.then_some(Excess { scope, reason, what, limit, held, asked })
        })
    }

    /// The totals of which the limit keeps more from being held, the narrowest one last: what is
    /// kept of its wider ones would be of no use to a job that its owner's limit stops. Those
    /// narrower than that come before it, as it needs them too.
    #[must_use]
    pub fn to_keep(&self, payers: &Payers, more: &Holding) -> Vec<HoldingKey> {
        let [queue, owner_here, owner, workspace] = payers.keys();
        let mut keys = Vec::new();
        for key in [owner_here, owner, workspace, queue] {
            keys.push(key.0);
            if self.excess_of(key, more).is_some() {
                return keys;
            }
        }
        Vec::new()
    }

    /// One limit, with nothing held.
    pub(crate) fn under(scope: LimitScope, limit: HolderLimit) -> Holdings {
        let mut holdings = Holdings::default();
        holdings.set_limit(scope, Some(limit));
        holdings
    }

    /// The same limits, with nothing held.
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

    /// Whether the totals of everybody who pays can be counted with more. Nodes may tell of so
    /// much that a thousand of them pass the numbers that there are.
    #[must_use]
    pub fn can_add(&self, payers: &Payers, more: &Holding) -> bool {
        payers.keys().iter().all(|(key, _, _)| {
            self.totals
                .get(key)
                .is_none_or(|held| held.amounts.checked_add(&more.amounts).is_some())
        })
    }

    /// Counts more for everybody who pays.
    ///
    /// # Panics
    /// If a total overflows; check with [`Holdings::can_add`] first.
    pub fn add(&mut self, payers: &Payers, more: &Holding) {
        for (key, _, _) in payers.keys() {
            self.add_to(key, more);
        }
    }

    /// Counts more for one total.
    ///
    /// # Panics
    /// If the total overflows.
    pub fn add_to(&mut self, key: HoldingKey, more: &Holding) {
        let Some(held) = self.totals.get_mut(&key) else {
            self.totals.insert(key, *more);
            return;
        };
        let amounts = held.amounts.checked_add(&more.amounts);
        held.amounts = amounts.expect("asked for with `can_add`");
        held.gpu_parts += more.gpu_parts;
        held.tasks += more.tasks;
        held.jobs += more.jobs;
        held.job_bytes += more.job_bytes;
    }

    /// Counts less for everybody who paid.
    ///
    /// # Panics
    /// If more is taken off than was counted.
    pub(crate) fn take_off(&mut self, payers: &Payers, less: &Holding) {
        for (key, _, _) in payers.keys() {
            let held = self.totals.get_mut(&key);
            let left = held.as_deref().copied().unwrap_or_default().checked_sub(less);
            let left = left.unwrap_or_else(|| panic!("{key:?} released more than it held"));
            match held {
                Some(held) if left != Holding::default() => *held = left,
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
    fn every_user_has_a_bound_until_an_operator_sets_another() {
        let (ann, mut holdings) = (PrincipalId(1), Holdings::default());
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
    fn totals_without_bytes_are_as_earlier_members_write_them() {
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
