//! Quotas, and the usage totals of queues, workspaces and owners that count against them.

use crate::command::{QuotaLimits, QuotaScope};
use crate::limits::{OWNER_JOB_BYTES_MAX, OWNER_JOBS_MAX};
use crate::sharing::{ChargedUsage, GpuModelSlot};
use crate::table::OrderedMap;
use minicbor::{Decode, Encode};
use yard_common::id::{PrincipalId, QueueId, WorkspaceId};
use yard_common::{Amounts, PendingReason};

/// The resources and jobs that count against a quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct QuotaUsage {
    /// CPU, memory and disk.
    #[n(0)]
    pub amounts: Amounts,
    /// GPUs in ten-thousandths.
    #[n(1)]
    pub gpu_parts: u64,
    /// The number of tasks that hold resources. A chain counts once, since it runs one task at a
    /// time.
    #[n(2)]
    pub task_count: u64,
    /// The number of unfinished jobs.
    #[n(3)]
    pub job_count: u64,
    /// The memory that unfinished jobs occupy on each coordinator, in bytes. Counted from
    /// `feature::replay::USER_QUOTAS` on. A value of 0 is not encoded, so that the encoding at
    /// earlier feature levels is unchanged.
    #[n(4)]
    #[cbor(skip_if = "is_zero")]
    pub job_bytes: u64,
    /// How the resources count toward guarantees, fair share and quotas on GPU models. Always zero
    /// below `feature::replay::GUARANTEES`, and then not encoded.
    #[n(5)]
    #[cbor(skip_if = "ChargedUsage::is_zero")]
    pub charged: ChargedUsage,
}

/// Whether `job_bytes` is 0, and so is omitted from the encoding.
fn is_zero(bytes: &u64) -> bool {
    *bytes == 0
}

impl QuotaUsage {
    /// Adds the resources of `added`, saturating. The counts of tasks and jobs are unchanged.
    #[must_use]
    pub fn plus_resources(&self, added: &QuotaUsage) -> QuotaUsage {
        let amounts = self.amounts.saturating_add(&added.amounts);
        let gpu_parts = self.gpu_parts.saturating_add(added.gpu_parts);
        QuotaUsage { amounts, gpu_parts, charged: self.charged.plus(&added.charged), ..*self }
    }

    /// Subtracts the resources of `removed`, saturating. The counts are unchanged.
    #[must_use]
    pub fn minus_resources(&self, removed: &QuotaUsage) -> QuotaUsage {
        let amounts = self.amounts.saturating_sub(&removed.amounts);
        let gpu_parts = self.gpu_parts.saturating_sub(removed.gpu_parts);
        QuotaUsage { amounts, gpu_parts, charged: self.charged.minus(&removed.charged), ..*self }
    }

    /// Subtracts every field; `None` if any would become negative. Only `charged` saturates
    /// instead.
    fn checked_sub(&self, removed: &QuotaUsage) -> Option<QuotaUsage> {
        Some(QuotaUsage {
            amounts: self.amounts.checked_sub(&removed.amounts)?,
            gpu_parts: self.gpu_parts.checked_sub(removed.gpu_parts)?,
            task_count: self.task_count.checked_sub(removed.task_count)?,
            job_count: self.job_count.checked_sub(removed.job_count)?,
            job_bytes: self.job_bytes.checked_sub(removed.job_bytes)?,
            charged: self.charged.minus(&removed.charged),
        })
    }
}

/// Identifies a set of jobs whose usage is totaled. Quotas are set on a [`QuotaScope`] instead,
/// which may cover several totals: one for each owner in a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum QuotaUsageKey {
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
pub struct QuotaSubjects {
    /// The job's queue.
    pub queue: QueueId,
    /// The job's workspace.
    pub workspace: WorkspaceId,
    /// The job's owner.
    pub owner: PrincipalId,
}

impl QuotaSubjects {
    /// The totals that the job counts against. Each item is the key of a total, the scope of its
    /// quota, and the pending reason that users see if that quota blocks the job.
    #[must_use]
    pub fn applicable_quotas(&self) -> [(QuotaUsageKey, QuotaScope, PendingReason); 4] {
        let QuotaSubjects { queue, workspace, owner } = *self;
        [
            (QuotaUsageKey::Queue(queue), QuotaScope::Queue(queue), PendingReason::QueueLimit),
            (
                QuotaUsageKey::OwnerInQueue(queue, owner),
                QuotaScope::EachOwnerInQueue(queue),
                PendingReason::OwnerLimit,
            ),
            (QuotaUsageKey::Owner(owner), QuotaScope::Owner(owner), PendingReason::OwnerLimit),
            (
                QuotaUsageKey::Workspace(workspace),
                QuotaScope::Workspace(workspace),
                PendingReason::WorkspaceLimit,
            ),
        ]
    }
}

/// All quotas, and the totals of the usage that counts against them.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct QuotaTable {
    #[n(0)]
    totals: OrderedMap<QuotaUsageKey, QuotaUsage>,
    #[n(1)]
    quotas: OrderedMap<QuotaScope, QuotaLimits>,
    /// The limits on specific GPU models, in ten-thousandths of a GPU. Each of these scopes is in
    /// `quotas` too, possibly without any limit.
    #[n(2)]
    #[cbor(skip_if = "OrderedMap::is_empty")]
    model_quotas: OrderedMap<(QuotaScope, GpuModelSlot), u64>,
}

/// A resource that a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaResource {
    /// CPUs, in thousandths.
    Cpus,
    /// Memory, in bytes.
    Memory,
    /// Disk space, in bytes.
    Disk,
    /// GPUs, in ten-thousandths.
    Gpus,
    /// Tasks that hold resources.
    Tasks,
    /// Unfinished jobs.
    Jobs,
    /// The coordinator memory of unfinished jobs, in bytes.
    JobBytes,
}

impl QuotaResource {
    /// The name in the API. It must not change: it is also part of the rejections that coordinators
    /// hash.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            QuotaResource::Cpus => "cpus",
            QuotaResource::Memory => "memory",
            QuotaResource::Disk => "disk",
            QuotaResource::Gpus => "gpus",
            QuotaResource::Tasks => "tasks",
            QuotaResource::Jobs => "jobs",
            QuotaResource::JobBytes => "job_bytes",
        }
    }
}

/// A quota that a request would exceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaExcess {
    /// The scope of the quota.
    pub scope: QuotaScope,
    /// The pending reason that users see.
    pub reason: PendingReason,
    /// The limited resource, which determines the unit of the amounts.
    pub resource: QuotaResource,
    /// The GPU model, if the quota is on one model only.
    pub gpu_model: Option<GpuModelSlot>,
    /// The value of the quota.
    pub limit: u64,
    /// The amount that is already in use.
    pub used: u64,
    /// The additional amount that was requested.
    pub requested: u64,
}

impl QuotaTable {
    /// The total usage for a key.
    #[must_use]
    pub fn usage(&self, key: QuotaUsageKey) -> QuotaUsage {
        self.totals.get(&key).copied().unwrap_or_default()
    }

    /// All non-zero totals.
    pub fn totals(&self) -> impl Iterator<Item = (&QuotaUsageKey, &QuotaUsage)> {
        self.totals.iter()
    }

    /// The quota of a scope.
    #[must_use]
    pub fn quota(&self, scope: QuotaScope) -> Option<&QuotaLimits> {
        self.quotas.get(&scope)
    }

    /// All quotas.
    pub fn quotas(&self) -> impl Iterator<Item = (&QuotaScope, &QuotaLimits)> {
        self.quotas.iter()
    }

    /// The quotas of a scope on specific GPU models, in ten-thousandths of a GPU.
    pub fn model_quotas(&self, scope: QuotaScope) -> impl Iterator<Item = (GpuModelSlot, u64)> {
        let range = (scope, GpuModelSlot(0))..=(scope, GpuModelSlot(u8::MAX));
        self.model_quotas.range(range).map(|((_, slot), gpu_parts)| (*slot, *gpu_parts))
    }

    /// Whether any scope has a quota on this GPU model.
    pub(crate) fn has_quota_on_gpu_model(&self, slot: GpuModelSlot) -> bool {
        self.model_quotas.iter().any(|((_, limited_slot), _)| *limited_slot == slot)
    }

    /// The first quota that `requested` would exceed, if any. Only the requested resources are
    /// checked. So a quota that was lowered below the current usage blocks only requests for more
    /// of that resource.
    #[must_use]
    pub fn first_excess(
        &self,
        subjects: &QuotaSubjects,
        requested: &QuotaUsage,
    ) -> Option<QuotaExcess> {
        if self.quotas.is_empty() {
            return None;
        }
        subjects
            .applicable_quotas()
            .into_iter()
            .find_map(|key_scope_and_reason| self.excess_of(key_scope_and_reason, requested))
    }

    /// Like [`QuotaTable::first_excess`], for a single item of
    /// [`QuotaSubjects::applicable_quotas`].
    pub(crate) fn excess_of(
        &self,
        (key, scope, reason): (QuotaUsageKey, QuotaScope, PendingReason),
        requested: &QuotaUsage,
    ) -> Option<QuotaExcess> {
        let quota = self.quotas.get(&scope)?;
        let used = self.usage(key);
        let nonzero = |amount: u64| (amount > 0).then_some(amount);
        // Each check has a resource, its limit if any, the used amount and the requested amount.
        let checks = [
            (
                QuotaResource::Cpus,
                nonzero(quota.amounts.cpu_milli),
                used.amounts.cpu_milli,
                requested.amounts.cpu_milli,
            ),
            (
                QuotaResource::Memory,
                nonzero(quota.amounts.memory_bytes),
                used.amounts.memory_bytes,
                requested.amounts.memory_bytes,
            ),
            (
                QuotaResource::Disk,
                nonzero(quota.amounts.disk_bytes),
                used.amounts.disk_bytes,
                requested.amounts.disk_bytes,
            ),
            (QuotaResource::Gpus, quota.gpu_parts, used.gpu_parts, requested.gpu_parts),
            (QuotaResource::Tasks, quota.tasks, used.task_count, requested.task_count),
            (QuotaResource::Jobs, quota.jobs, used.job_count, requested.job_count),
            (QuotaResource::JobBytes, quota.job_bytes, used.job_bytes, requested.job_bytes),
        ];
        let excess = |(resource, limit, used, requested): (_, Option<u64>, u64, u64), gpu_model| {
            let limit =
                limit.filter(|limit| requested > 0 && used.saturating_add(requested) > *limit)?;
            Some(QuotaExcess { scope, reason, resource, gpu_model, limit, used, requested })
        };
        checks.into_iter().find_map(|check| excess(check, None)).or_else(|| {
            requested.charged.allocated_by_model.iter().find_map(|(slot, requested_parts)| {
                let limit = self.model_quotas.get(&(scope, slot)).copied();
                let used_parts = used.charged.allocated_by_model.get(slot);
                excess((QuotaResource::Gpus, limit, used_parts, requested_parts), Some(slot))
            })
        })
    }

    /// Like [`QuotaTable::first_excess`], for the default per-user quotas. Each of them applies
    /// unless an operator has set a quota on that resource for the user.
    #[must_use]
    pub fn default_quota_excess(
        &self,
        owner: PrincipalId,
        requested: &QuotaUsage,
    ) -> Option<QuotaExcess> {
        let scope = QuotaScope::Owner(owner);
        let configured_quota = self.quotas.get(&scope).copied().unwrap_or_default();
        let used = self.usage(QuotaUsageKey::Owner(owner));
        let checks = [
            (
                QuotaResource::Jobs,
                configured_quota.jobs,
                OWNER_JOBS_MAX,
                used.job_count,
                requested.job_count,
            ),
            (
                QuotaResource::JobBytes,
                configured_quota.job_bytes,
                OWNER_JOB_BYTES_MAX,
                used.job_bytes,
                requested.job_bytes,
            ),
        ];
        checks.into_iter().find_map(
            |(resource, configured_limit, limit, used, requested_amount)| {
                let is_exceeded = configured_limit.is_none()
                    && requested_amount > 0
                    && used.saturating_add(requested_amount) > limit;
                let reason = PendingReason::OwnerLimit;
                is_exceeded.then_some(QuotaExcess {
                    scope,
                    reason,
                    resource,
                    gpu_model: None,
                    limit,
                    used,
                    requested: requested_amount,
                })
            },
        )
    }

    /// For a request that a quota blocks: the keys of the totals in which the scheduler *claims*
    /// the requested resources, that is, counts them as used while the request waits. Empty if no
    /// quota blocks the request.
    ///
    /// The keys go from narrow to wide (owner in queue, owner, workspace, queue), and end with the
    /// first total whose quota is exceeded. The narrower totals are included because the request
    /// needs their quota too. Wider ones are omitted: their quota would not help a job that a
    /// narrower quota blocks.
    #[must_use]
    pub fn keys_to_claim(
        &self,
        subjects: &QuotaSubjects,
        requested: &QuotaUsage,
    ) -> Vec<QuotaUsageKey> {
        let [queue, owner_in_queue, owner, workspace] = subjects.applicable_quotas();
        let mut keys = Vec::new();
        for key_scope_and_reason @ (key, _, _) in [owner_in_queue, owner, workspace, queue] {
            keys.push(key);
            if self.excess_of(key_scope_and_reason, requested).is_some() {
                return keys;
            }
        }
        Vec::new()
    }

    /// A table without usage that enforces only the quotas of `scope`; `None` if `scope` has no
    /// quota.
    pub(crate) fn empty_table_for(&self, scope: QuotaScope) -> Option<QuotaTable> {
        let mut table = QuotaTable { model_quotas: self.model_quotas.clone(), ..Self::default() };
        table.quotas.insert(scope, *self.quota(scope)?);
        Some(table)
    }

    /// A copy with the same quotas and no usage.
    #[must_use]
    pub fn without_usage(&self) -> QuotaTable {
        QuotaTable { totals: OrderedMap::default(), ..self.clone() }
    }

    /// Sets the quota of a scope, or removes it for `None`. Its quotas on GPU models stay.
    pub fn set_quota(&mut self, scope: QuotaScope, quota: Option<QuotaLimits>) {
        let has_model_quotas = self.model_quotas(scope).next().is_some();
        match quota.or(has_model_quotas.then(QuotaLimits::default)) {
            Some(quota) => self.quotas.insert(scope, quota),
            None => self.quotas.remove(&scope),
        };
    }

    /// Sets the quota of a scope on one GPU model, or removes it for `None`.
    pub fn set_model_quota(&mut self, scope: QuotaScope, slot: GpuModelSlot, parts: Option<u64>) {
        match parts {
            Some(parts) => self.model_quotas.insert((scope, slot), parts),
            None => self.model_quotas.remove(&(scope, slot)),
        };
        let quota = self.quota(scope).copied().filter(|quota| *quota != QuotaLimits::default());
        self.set_quota(scope, quota);
    }

    /// Removes all quotas of a scope.
    pub(crate) fn remove_quotas(&mut self, scope: QuotaScope) {
        for (slot, _) in self.model_quotas(scope).collect::<Vec<_>>() {
            self.model_quotas.remove(&(scope, slot));
        }
        self.quotas.remove(&scope);
    }

    /// Whether `added` can be added to all totals of `subjects` without overflow. Nodes may report
    /// amounts so large that their sum over a thousand nodes overflows.
    #[must_use]
    pub fn can_add(&self, subjects: &QuotaSubjects, added: &QuotaUsage) -> bool {
        subjects.applicable_quotas().iter().all(|(key, _, _)| {
            self.totals
                .get(key)
                .is_none_or(|used| used.amounts.checked_add(&added.amounts).is_some())
        })
    }

    /// Adds to all totals of `subjects`.
    ///
    /// # Panics
    /// If a total overflows; check with [`QuotaTable::can_add`] first.
    pub fn add(&mut self, subjects: &QuotaSubjects, added: &QuotaUsage) {
        for (key, _, _) in subjects.applicable_quotas() {
            self.add_to(key, added);
        }
    }

    /// Adds to one total.
    ///
    /// # Panics
    /// If the total overflows.
    pub fn add_to(&mut self, key: QuotaUsageKey, added: &QuotaUsage) {
        let Some(total) = self.totals.get_mut(&key) else {
            self.totals.insert(key, *added);
            return;
        };
        let amounts = total.amounts.checked_add(&added.amounts);
        total.amounts = amounts.expect("the caller has checked `can_add`");
        total.gpu_parts += added.gpu_parts;
        total.task_count += added.task_count;
        total.job_count += added.job_count;
        total.job_bytes += added.job_bytes;
        total.charged = total.charged.plus(&added.charged);
    }

    /// Subtracts from all totals of `subjects`.
    ///
    /// # Panics
    /// If more is subtracted than was added.
    pub(crate) fn subtract(&mut self, subjects: &QuotaSubjects, removed: &QuotaUsage) {
        for (key, _, _) in subjects.applicable_quotas() {
            let total = self.totals.get_mut(&key);
            let remaining_usage =
                total.as_deref().copied().unwrap_or_default().checked_sub(removed);
            let remaining_usage =
                remaining_usage.unwrap_or_else(|| panic!("{key:?} released more than it held"));
            match total {
                Some(total) if remaining_usage != QuotaUsage::default() => *total = remaining_usage,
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
    fn resource_names_are_those_of_released_versions() {
        use QuotaResource::{Cpus, Disk, Gpus, JobBytes, Jobs, Memory, Tasks};
        let names = [Cpus, Memory, Disk, Gpus, Tasks, Jobs, JobBytes].map(QuotaResource::name);
        assert_eq!(names, ["cpus", "memory", "disk", "gpus", "tasks", "jobs", "job_bytes"]);
    }

    #[test]
    fn every_user_has_a_default_quota_until_an_operator_sets_another() {
        let ann = PrincipalId(1);
        let mut table = QuotaTable::default();
        let usage =
            |jobs, job_bytes| QuotaUsage { job_count: jobs, job_bytes, ..QuotaUsage::default() };
        table.add_to(QuotaUsageKey::Owner(ann), &usage(OWNER_JOBS_MAX - 1, 0));
        assert_eq!(table.default_quota_excess(ann, &usage(1, OWNER_JOB_BYTES_MAX)), None);
        let excess = table.default_quota_excess(ann, &usage(2, 0)).unwrap();
        assert_eq!((excess.resource, excess.limit), (QuotaResource::Jobs, OWNER_JOBS_MAX));
        let excess = table.default_quota_excess(ann, &usage(1, OWNER_JOB_BYTES_MAX + 1));
        assert_eq!(excess.unwrap().resource, QuotaResource::JobBytes);
        let quota = QuotaLimits { jobs: Some(u64::MAX), ..QuotaLimits::default() };
        table.set_quota(QuotaScope::Owner(ann), Some(quota));
        assert_eq!(table.default_quota_excess(ann, &usage(2, 0)), None);
        let excess = table.default_quota_excess(ann, &usage(2, OWNER_JOB_BYTES_MAX + 1));
        assert_eq!(
            excess.unwrap().resource,
            QuotaResource::JobBytes,
            "the default quota on bytes still applies"
        );
    }

    #[test]
    fn totals_without_job_bytes_keep_the_earlier_encoding() {
        let without_bytes = QuotaUsage { job_count: 1, ..QuotaUsage::default() };
        let with_bytes = QuotaUsage { job_bytes: 5, ..without_bytes };
        let encode = |usage: &QuotaUsage| crate::encoding::encode_to_vec(usage);
        assert_eq!(encode(&without_bytes)[0], 0x84, "a CBOR array of four items");
        assert_eq!(encode(&with_bytes)[0], 0x85, "a CBOR array of five items");
        for usage in [without_bytes, with_bytes] {
            assert_eq!(minicbor::decode::<QuotaUsage>(&encode(&usage)).unwrap(), usage);
        }
    }
}
