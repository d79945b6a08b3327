//! Why a waiting job cannot preempt running tasks.

use std::collections::BTreeMap;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_core::fit::may_use_pool;
use yard_core::job::NodeSize;
use yard_core::sharing::{ResourceKind, VictimProfile};
use yard_core::state::{Allocation, Job, Pool, QuotaUsage, QuotaUsageKey, State};

/// A job's smallest gang, as it would run on one size of node. The node size determines the gang's
/// GPU model and charge.
pub(super) struct GangVariant {
    /// The gang's resources, with their charge.
    pub(super) usage: QuotaUsage,
    resource_kind: ResourceKind,
    /// Whether the gang fits into the unused part of its workspace's guarantee.
    is_guaranteed: bool,
}

impl GangVariant {
    /// The variants of a job: one for each node size that has the requested GPUs, in the pools that
    /// the job may use.
    pub(super) fn list(state: &State, job: &Job) -> Vec<GangVariant> {
        let shape = &job.compiled.shape;
        let queue_pools = &state.queues[job.queue].settings.pools;
        let has_requested_gpus = |size: &&NodeSize| {
            let mut requests = shape.groups.iter().map(|group| &group.gpus);
            requests.all(|request| {
                request.parts() == 0
                    || request.parts() <= gpu_parts_of(size)
                        && size.first_gpu.as_ref().is_some_and(|gpu| request.accepts(gpu))
            })
        };
        let mut variants = Vec::new();
        for (_, pool) in state.pools.iter().filter(|(id, _)| may_use_pool(shape, queue_pools, *id))
        {
            let sizes = pool.node_sizes.iter().flatten().filter(has_requested_gpus);
            variants.extend(sizes.map(|size| GangVariant::new(state, job, pool, size)));
        }
        variants
    }

    fn new(state: &State, job: &Job, pool: &Pool, size: &NodeSize) -> GangVariant {
        let shape = &job.compiled.shape;
        let mut usage = QuotaUsage { task_count: 1, ..QuotaUsage::default() };
        for group in &shape.groups {
            let node_count = u64::from(group.nodes_min);
            if shape.is_exclusive {
                usage.gpu_parts += node_count * gpu_parts_of(size);
                usage.amounts.cpu_milli += node_count * size.amounts.cpu_milli;
            } else {
                usage.gpu_parts += node_count * group.gpus.parts();
                usage.amounts.cpu_milli += node_count * pool.per_node_amounts(group).cpu_milli;
            }
        }
        let profile = job.preemption_profile();
        let gpu = size.first_gpu.as_ref().filter(|_| usage.gpu_parts > 0);
        let charge = state.charge_for(
            &state.queues[job.queue].settings,
            pool,
            gpu.map(|gpu| gpu.model.as_str()),
            shape,
            |group_index| shape.groups[group_index].nodes_min.into(),
        );
        let usage = charge.applied_to(usage);
        let resource_kind = ResourceKind::new(profile.uses_gpus, charge.gpu_model);
        let workspace_usage = state.quota_table.usage(QuotaUsageKey::Workspace(job.workspace));
        let total_usage = workspace_usage.plus_resources(&usage);
        let is_guaranteed = state.is_within_guarantee(profile, resource_kind, &total_usage);
        GangVariant { usage, resource_kind, is_guaranteed }
    }

    /// Whether the workspace's guarantee would cover the gang on the resources of `victim`. If both
    /// use GPUs, their models must match, since a guarantee on one model does not cover another.
    fn is_guaranteed_on(&self, victim: VictimProfile) -> bool {
        let kinds = [self.resource_kind, victim.resource_kind];
        self.is_guaranteed && (kinds[0] == kinds[1] || kinds.contains(&ResourceKind::Cpus))
    }
}

/// Why a waiting job cannot preempt running tasks, although its queue's policy or its workspace's
/// guarantee suggests that it could.
pub(super) fn describe(
    state: &State,
    job: &Job,
    variants: &[GangVariant],
    now_ms: u64,
) -> Option<String> {
    let queue = &state.queues[job.queue];
    if !queue.settings.policy().may_preempt {
        let name = &queue.name;
        return variants.iter().any(|variant| variant.is_guaranteed).then(|| {
            format!("the job fits its workspace's guarantee, but queue {name} does not preempt")
        });
    }
    let mut obstacle_counts: BTreeMap<&str, u64> = BTreeMap::new();
    // An allocation with a stop cause is already stopping.
    let running_allocations =
        state.allocations.iter().filter(|(_, allocation)| allocation.stop_cause.is_none());
    for (_, allocation) in running_allocations {
        if let Some(obstacle) = find_obstacle(state, job, variants, allocation, now_ms) {
            *obstacle_counts.entry(obstacle).or_default() += 1;
        }
    }
    let parts: Vec<_> =
        obstacle_counts.iter().map(|(obstacle, count)| format!("{count} {obstacle}")).collect();
    (!parts.is_empty())
        .then(|| format!("running tasks that the job may not preempt: {}", parts.join(", ")))
}

/// What keeps a job from preempting one running attempt now.
fn find_obstacle(
    state: &State,
    job: &Job,
    variants: &[GangVariant],
    allocation: &Allocation,
    now_ms: u64,
) -> Option<&'static str> {
    let Some(preemptible_at_ms) = state.preemptible_at_ms(allocation) else {
        return Some("not preemptible");
    };
    let victim = state.victim_profile(allocation);
    let victim_workspace = victim.job.workspace;
    let victim_workspace_usage =
        state.quota_table.usage(QuotaUsageKey::Workspace(victim_workspace));
    let is_guaranteed = variants.iter().any(|variant| variant.is_guaranteed_on(victim));
    if state.may_preempt(job.preemption_profile(), is_guaranteed, victim, &victim_workspace_usage) {
        return (preemptible_at_ms > now_ms).then_some("within the minimum run time");
    }
    let is_in_other_workspace = victim_workspace != job.workspace;
    let is_protected =
        state.is_within_guarantee(victim.job, victim.resource_kind, &victim_workspace_usage);
    Some(if is_in_other_workspace && is_protected {
        "within another workspace's guarantee"
    } else if victim.is_preemptible {
        "of equal or higher priority"
    } else if is_in_other_workspace {
        "preemptible only for jobs that fit their workspace's guarantee"
    } else {
        "not preemptible"
    })
}

fn gpu_parts_of(size: &NodeSize) -> u64 {
    u64::from(size.gpu_count) * u64::from(WHOLE_GPU_PARTS)
}
