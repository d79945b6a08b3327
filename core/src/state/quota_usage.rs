//! Quotas, and the current totals of queues, workspaces and owners that are checked against them.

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
    /// The number of allocations, each of which runs one task at a time.
    #[n(2)]
    pub tasks: u64,
    /// The number of unfinished jobs.
    #[n(3)]
    pub jobs: u64,
    /// The memory that unfinished jobs occupy on each coordinator, in bytes. Counted from
    /// `feature::USER_QUOTAS` on. A value of 0 is not encoded, so that the encoding stays that of
    /// earlier levels.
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

/// Identifies a set of jobs whose usage is totaled.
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
    /// The job's queue.
    pub queue: QueueId,
    /// The job's workspace.
    pub workspace: WorkspaceId,
    /// The job's owner.
    pub owner: PrincipalId,
}

impl Payers {
    /// The key of each total that the job counts against, with the scope of its quota and the
    /// pending reason that users see if that quota blocks the job.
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

/// All quotas, and the totals of the usage that counts against them.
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
    /// The total usage for a key.
    #[must_use]
    pub fn get(&self, key: HoldingKey) -> Holding {
        self.totals.get(&key).copied().unwrap_or_default()
    }

    /// All non-zero totals.
    pub fn iter(&self) -> impl Iterator<Item = (&HoldingKey, &Holding)> {
        self.totals.iter()
    }

    /// The quota of a scope.
    #[must_use]
    pub fn limit(&self, scope: LimitScope) -> Option<&HolderLimit> {
        self.limits.get(&scope)
    }

    /// All quotas.
    pub fn limits(&self) -> impl Iterator<Item = (&LimitScope, &HolderLimit)> {
        self.limits.iter()
    }

    /// The first quota that `requested` would exceed, if any. Resources that are not requested are
    /// not checked, so that a quota that was lowered below the current usage blocks only requests
    /// for more of that resource.
    #[must_use]
    pub fn excess(&self, subjects: &Payers, requested: &Holding) -> Option<Excess> {
        if self.limits.is_empty() {
            return None;
        }
        subjects.keys().into_iter().find_map(|key| self.excess_of(key, requested))
    }

    /// Like [`Holdings::excess`], for a single item of [`Payers::keys`].
    pub(crate) fn excess_of(
        &self,
        (key, scope, reason): (HoldingKey, LimitScope, PendingReason),
        requested: &Holding,
    ) -> Option<Excess> {
        let quota = self.limits.get(&scope)?;
        let held = self.get(key);
        let nonzero = |amount: u64| (amount > 0).then_some(amount);
        let checks = [
            (
                "cpus",
                nonzero(quota.amounts.cpu_milli),
                held.amounts.cpu_milli,
                requested.amounts.cpu_milli,
            ),
            (
                "memory",
                nonzero(quota.amounts.memory_bytes),
                held.amounts.memory_bytes,
                requested.amounts.memory_bytes,
            ),
            (
                "disk",
                nonzero(quota.amounts.disk_bytes),
                held.amounts.disk_bytes,
                requested.amounts.disk_bytes,
            ),
            ("gpus", quota.gpu_parts, held.gpu_parts, requested.gpu_parts),
            ("tasks", quota.tasks, held.tasks, requested.tasks),
            ("jobs", quota.jobs, held.jobs, requested.jobs),
            ("job_bytes", quota.job_bytes, held.job_bytes, requested.job_bytes),
        ];
        checks.into_iter().find_map(|(resource, limit, held, amount)| {
            let limit = limit.filter(|limit| amount > 0 && held.saturating_add(amount) > *limit)?;
            Some(Excess { scope, reason, what: resource, limit, held, asked: amount })
        })
    }

    /// Like [`Holdings::excess`], for the default per-user quotas. Each of them applies unless an
    /// operator has set a quota on that resource for the user.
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
        checks.into_iter().find_map(|(resource, configured, limit, held, amount)| {
            let is_exceeded =
                configured.is_none() && amount > 0 && held.saturating_add(amount) > limit;
            let reason = PendingReason::OwnerLimit;
            is_exceeded.then_some(Excess {
                scope,
                reason,
                what: resource,
                limit,
                held,
                asked: amount,
            })
        })
    }

    /// The totals in which to reserve quota for a request that exceeds a quota; empty if it exceeds
    /// none.
    ///
    /// They are ordered from narrow to wide, and end with the narrowest total whose quota is
    /// exceeded. The narrower totals are included because the request needs them too. Wider ones
    /// are omitted: reserving them would not help a job that a narrower quota blocks.
    #[must_use]
    pub fn to_keep(&self, subjects: &Payers, requested: &Holding) -> Vec<HoldingKey> {
        let [queue, owner_in_queue, owner, workspace] = subjects.keys();
        let mut keys = Vec::new();
        for scoped_key @ (key, _, _) in [owner_in_queue, owner, workspace, queue] {
            keys.push(key);
            if self.excess_of(scoped_key, requested).is_some() {
                return keys;
            }
        }
        Vec::new()
    }

    /// A table with a single quota and no usage.
    pub(crate) fn under(scope: LimitScope, quota: HolderLimit) -> Holdings {
        let mut table = Holdings::default();
        table.set_limit(scope, Some(quota));
        table
    }

    /// A copy with the same quotas and no usage.
    #[must_use]
    pub fn emptied(&self) -> Holdings {
        Holdings { totals: Ordered::default(), limits: self.limits.clone() }
    }

    /// Sets the quota of a scope, or removes it for `None`.
    pub fn set_limit(&mut self, scope: LimitScope, quota: Option<HolderLimit>) {
        match quota {
            Some(quota) => self.limits.insert(scope, quota),
            None => self.limits.remove(&scope),
        };
    }

    /// Whether `added` can be added to all totals of `subjects` without overflow. Nodes may report
    /// such large amounts that the sum over a thousand nodes overflows.
    #[must_use]
    pub fn can_add(&self, subjects: &Payers, added: &Holding) -> bool {
        subjects.keys().iter().all(|(key, _, _)| {
            self.totals
                .get(key)
                .is_none_or(|held| held.amounts.checked_add(&added.amounts).is_some())
        })
    }

    /// Adds to all totals of `subjects`.
    ///
    /// # Panics
    /// If a total overflows; check with [`Holdings::can_add`] first.
    pub fn add(&mut self, subjects: &Payers, added: &Holding) {
        for (key, _, _) in subjects.keys() {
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

    /// Subtracts from all totals of `subjects`.
    ///
    /// # Panics
    /// If more is subtracted than was added.
    pub(crate) fn take_off(&mut self, subjects: &Payers, removed: &Holding) {
        for (key, _, _) in subjects.keys() {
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
        let mut table = Holdings::default();
        let usage = |jobs, job_bytes| Holding { jobs, job_bytes, ..Holding::default() };
        table.add_to(HoldingKey::Owner(ann), &usage(OWNER_JOBS_MAX - 1, 0));
        assert_eq!(table.excess_by_default(ann, &usage(1, OWNER_JOB_BYTES_MAX)), None);
        let excess = table.excess_by_default(ann, &usage(2, 0)).unwrap();
        assert_eq!((excess.what, excess.limit), ("jobs", OWNER_JOBS_MAX));
        let excess = table.excess_by_default(ann, &usage(1, OWNER_JOB_BYTES_MAX + 1));
        assert_eq!(excess.unwrap().what, "job_bytes");
        let quota = HolderLimit { jobs: Some(u64::MAX), ..HolderLimit::default() };
        table.set_limit(LimitScope::Owner(ann), Some(quota));
        assert_eq!(table.excess_by_default(ann, &usage(2, 0)), None);
        let excess = table.excess_by_default(ann, &usage(2, OWNER_JOB_BYTES_MAX + 1));
        assert_eq!(excess.unwrap().what, "job_bytes", "the default quota on bytes still applies");
    }

    #[test]
    fn totals_without_job_bytes_keep_the_earlier_encoding() {
        let without_bytes = Holding { jobs: 1, ..Holding::default() };
        let with_bytes = Holding { job_bytes: 5, ..without_bytes };
        let encode = |usage: &Holding| crate::encoding::bytes_of(usage);
        assert_eq!(encode(&without_bytes)[0], 0x84, "a CBOR array of four items");
        assert_eq!(encode(&with_bytes)[0], 0x85, "a CBOR array of five items");
        for usage in [without_bytes, with_bytes] {
            assert_eq!(minicbor::decode::<Holding>(&encode(&usage)).unwrap(), usage);
        }
    }
}
