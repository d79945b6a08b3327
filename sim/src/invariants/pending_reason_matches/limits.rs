//! The [`Oracle`] computes a task's expected pending reason without the scheduler. This part checks
//! the limits that quotas set, and computes their usage from the allocations.

use super::Oracle;
use std::collections::BTreeSet;
use yard_common::id::{JobId, PoolId};
use yard_common::{Amounts, PendingReason};
use yard_core::job::TaskShape;
use yard_core::state::{Job, QuotaUsage, QuotaUsageKey, State};

/// Whether usage is measured before or after the placements of the plan.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MeasuredAt {
    BeforePlan,
    AfterPlan,
}

fn add_usage(usage: &mut QuotaUsage, amounts: &Amounts, gpu_parts: u64) {
    usage.amounts.cpu_milli += amounts.cpu_milli;
    usage.amounts.memory_bytes += amounts.memory_bytes;
    usage.amounts.disk_bytes += amounts.disk_bytes;
    usage.gpu_parts += gpu_parts;
}

impl Oracle<'_> {
    /// The CPUs, memory and disk that one assignment of a node group takes in a pool. This does not
    /// apply to an exclusive job, which takes whole nodes.
    pub(super) fn group_amounts(
        &self,
        shape: &TaskShape,
        group_index: usize,
        pool: PoolId,
    ) -> Amounts {
        self.state.pools[pool].per_node_amounts(&shape.groups[group_index])
    }

    fn counts_against(&self, id: JobId, key: QuotaUsageKey) -> bool {
        let job = self.state.jobs.get(id);
        job.is_some_and(|job| {
            State::quota_subjects(job)
                .applicable_quotas()
                .iter()
                .any(|(quota_key, _, _)| *quota_key == key)
        })
    }

    /// The resources that count against a quota key.
    fn usage_of(&self, key: QuotaUsageKey, measured_at: MeasuredAt) -> QuotaUsage {
        let mut usage = QuotaUsage::default();
        for (_, allocation) in self
            .state
            .allocations
            .iter()
            .filter(|(_, allocation)| self.counts_against(allocation.job, key))
        {
            usage.task_count += u64::from(allocation.holds_resources());
            for assignment in &allocation.assignments {
                add_usage(&mut usage, &assignment.amounts, assignment.gpus.total_parts());
            }
            for spare in allocation.spares() {
                add_usage(&mut usage, &spare.amounts, spare.gpus.total_parts());
            }
        }
        if measured_at == MeasuredAt::BeforePlan {
            return usage;
        }
        let placements = self.plan.placements.iter();
        for placement in placements.filter(|placement| self.counts_against(placement.job, key)) {
            usage.task_count += 1;
            for assignment in &placement.assignments {
                let amounts = self.planned_amounts(placement.job, assignment);
                add_usage(&mut usage, &amounts, assignment.gpus.total_parts());
            }
        }
        usage
    }

    /// The resources that the pending task needs at its minimum size in a pool. An exclusive job
    /// may take more.
    fn minimum_task_usage(&self, pool: PoolId) -> QuotaUsage {
        let shape = &self.required_shape;
        let mut usage = QuotaUsage { task_count: 1, ..QuotaUsage::default() };
        for (group_index, group) in shape.groups.iter().enumerate() {
            for _ in 0..group.nodes_min {
                add_usage(
                    &mut usage,
                    &self.group_amounts(shape, group_index, pool),
                    group.gpus.parts(),
                );
            }
        }
        usage
    }

    /// The pending reason for each limit that one more task of a job would exceed in a pool.
    fn exceeded_limits(
        &self,
        job: &Job,
        pool: PoolId,
        measured_at: MeasuredAt,
    ) -> BTreeSet<PendingReason> {
        let task_usage = self.minimum_task_usage(pool);
        let mut exceeded_reasons = BTreeSet::new();
        for (key, scope, reason) in State::quota_subjects(job).applicable_quotas() {
            let Some(quota) = self.state.quota_table.quota(scope) else { continue };
            let usage = self.usage_of(key, measured_at);
            let nonzero_limit = |amount: u64| (amount > 0).then_some(amount);
            let used = &usage.amounts;
            let needed = &task_usage.amounts;
            let max = &quota.amounts;
            let resources = [
                (nonzero_limit(max.cpu_milli), used.cpu_milli, needed.cpu_milli),
                (nonzero_limit(max.memory_bytes), used.memory_bytes, needed.memory_bytes),
                (nonzero_limit(max.disk_bytes), used.disk_bytes, needed.disk_bytes),
                (quota.gpu_parts, usage.gpu_parts, task_usage.gpu_parts),
                (quota.tasks, usage.task_count, task_usage.task_count),
            ];
            let is_exceeded = |(max, used, needed): &(Option<u64>, u64, u64)| {
                max.is_some_and(|max| *needed > 0 && used + needed > max)
            };
            if resources.iter().any(is_exceeded) {
                exceeded_reasons.insert(reason);
            }
        }
        exceeded_reasons
    }

    /// Whether one more task would exceed a limit in a pool, once the plan is applied.
    pub(super) fn would_exceed_limit(&self, job: &Job, pool: PoolId) -> bool {
        !self.exceeded_limits(job, pool, MeasuredAt::AfterPlan).is_empty()
    }

    /// Whether one more task would exceed a limit in every pool that it may use, even before the
    /// plan is applied.
    pub(super) fn would_exceed_limit_in_every_pool(&self, job: &Job) -> bool {
        let pools = self.allowed_pools(job);
        !pools.is_empty()
            && pools
                .iter()
                .all(|pool| !self.exceeded_limits(job, *pool, MeasuredAt::BeforePlan).is_empty())
    }

    /// Whether none of a job's quota scopes has a limit.
    pub(super) fn has_no_quota(&self, job: &Job) -> bool {
        let keys = State::quota_subjects(job).applicable_quotas();
        keys.iter().all(|(_, scope, _)| self.state.quota_table.quota(*scope).is_none())
    }

    /// Checks that, in some pool, one more task would exceed the limit that `reported_reason`
    /// names. An exclusive job with a quota always passes, because its usage is not known yet.
    pub(super) fn check_limit_reason(
        &self,
        job: &Job,
        reported_reason: PendingReason,
    ) -> Result<(), String> {
        let pools = self.allowed_pools(job);
        let exceeded_in_pool = |pool: &PoolId| {
            let exceeded_before_plan = self.exceeded_limits(job, *pool, MeasuredAt::BeforePlan);
            exceeded_before_plan
                .into_iter()
                .chain(self.exceeded_limits(job, *pool, MeasuredAt::AfterPlan))
                .collect::<Vec<_>>()
        };
        let exceeded_reasons: BTreeSet<_> = pools.iter().flat_map(exceeded_in_pool).collect();
        // The usage of an exclusive job is known only once its nodes are chosen.
        let is_size_unknown =
            self.state.task_shapes.get(job.task_shape_id).is_exclusive && !self.has_no_quota(job);
        if exceeded_reasons.contains(&reported_reason) || is_size_unknown {
            Ok(())
        } else {
            Err(format!("the limits that it would exceed are {exceeded_reasons:?}"))
        }
    }
}
