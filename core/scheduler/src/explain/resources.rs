//! The resource constraints of an explanation: requested and free resources, the jobs that use or
//! reserve them, and the changes that would let the task start.
//!
//! A *group* is the nodes of a gang that have the same role and resources. A node is *eligible* for
//! a group if the group could use the empty node. It is eligible for the task, or simply eligible,
//! if it is eligible for any group.

use super::what_if;
use super::{
    Constraint, DryRun, DryRunResult, GroupNodeCounts, LISTED_NODES_MAX, OccupyingJob,
    SuggestedChange,
};
use crate::gpus::NodeAvailability;
use crate::round::WaitReason;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::Amounts;
use yard_common::gpu::{GpuQuantity, WHOLE_GPU_PARTS};
use yard_common::id::{JobId, NodeId, PoolId};
use yard_common::state::NodeState;
use yard_core::fit::{self, Demand, FreeResources, Unfit};
use yard_core::job::{CompiledJob, Group, TaskShape};
use yard_core::state::Node;

const MINUTE_MS: u64 = 60_000;
/// The time that a user needs to apply a suggested time limit. It is subtracted from the
/// suggestion.
const USER_REACTION_MS: u64 = 30_000;
/// The maximum length of a list of jobs or reservations. Users would not read more.
pub(super) const LISTED_JOBS_OR_RESERVATIONS_MAX: usize = 8;

impl DryRun<'_> {
    fn task_shape(&self) -> &TaskShape {
        self.view.task_shapes.get(self.job().task_shape_id)
    }

    fn queue_pools(&self) -> &[PoolId] {
        &self.view.queues[self.job().queue].settings.pools
    }

    fn demand<'g>(&self, group: &'g Group, pool: PoolId) -> Demand<'g> {
        Demand::for_group(self.task_shape(), group, &self.view.pools[pool])
    }

    /// Checks that a node could run an assignment of a group if it were empty.
    fn check_fits_when_empty(&self, group: &Group, node: &Node) -> Result<(), Unfit> {
        self.view.check_node_allowed(self.task_shape(), self.queue_pools(), node)?;
        let any_gpu_model = None;
        fit::check_fits_when_empty(&self.demand(group, node.pool), any_gpu_model, node)
    }

    /// Checks that an assignment of a group fits on a node now, ignoring holds. `free` is the
    /// node's free resources after the round.
    fn check_fits_now(
        &self,
        group: &Group,
        node: &Node,
        free: &FreeResources,
    ) -> Result<(), Unfit> {
        self.check_fits_when_empty(group, node)?;
        let nodes_lacking_paths = self.view.nodes_lacking_paths(self.job());
        let lacks_required_path =
            nodes_lacking_paths.iter().any(|(id, _)| self.view.nodes[*id].name == node.name);
        if lacks_required_path {
            return Err(Unfit::MissingPathOrVolume);
        }
        fit::check_accepts_work(node, self.now_ms, self.job().compiled.time_limit_ms)?;
        let demand = self.demand(group, node.pool);
        // A node without free GPUs often has no CPUs or memory for `auto` amounts either. Check the
        // GPUs first, since those are what the user requested.
        let free_gpu_parts: u64 = free.gpu_parts.iter().copied().map(u64::from).sum();
        if !demand.is_exclusive && free_gpu_parts < demand.gpus.parts() {
            return Err(Unfit::Gpus);
        }
        free.remaining_after(&demand.amounts_on(node), demand.is_exclusive)?;
        let availability = NodeAvailability { node, free_override: Some(free) };
        let models = node.grantable_devices().map(|(_, device)| device.model.as_str());
        let models: BTreeSet<&str> = models.collect();
        let fits_without_gpus = availability
            .choose_gpus(&demand, None)
            .is_some_and(|_| group.gpus.count == GpuQuantity::None);
        let fits = fits_without_gpus
            || models.iter().any(|model| availability.choose_gpus(&demand, Some(model)).is_some());
        if fits { Ok(()) } else { Err(Unfit::Gpus) }
    }

    /// The nodes that some group could use if they were empty.
    fn eligible_nodes(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        let groups = &self.task_shape().groups;
        let is_eligible = |node: &Node| {
            groups.iter().any(|group| self.check_fits_when_empty(group, node).is_ok())
        };
        self.view.nodes.iter().filter(move |(_, node)| is_eligible(node))
    }

    /// The request and the node counts of each group.
    pub(super) fn group_node_counts(&self, result: &DryRunResult) -> Vec<GroupNodeCounts> {
        let count_group = |(group_index, group): (usize, &Group)| {
            let pools = self.view.pools.iter().map(|(pool_id, _)| pool_id);
            let mut allowed_pools = pools.filter(|pool| {
                self.task_shape().pool.is_none_or(|required_pool| required_pool == *pool)
                    && (self.queue_pools().is_empty() || self.queue_pools().contains(pool))
            });
            let amounts =
                allowed_pools.next().map_or(Amounts::ZERO, |pool| self.demand(group, pool).amounts);
            let mut counts = GroupNodeCounts {
                name: group.name.clone(),
                needed_node_count: result
                    .repair_shortage
                    .as_ref()
                    .map_or(group.nodes_min, |shortage| shortage.needed_counts[group_index]),
                amounts,
                gpus: group.gpus.count,
                total_node_count: 0,
                eligible_node_count: 0,
                free_node_count: 0,
                unfit_counts: BTreeMap::new(),
                max_free_amounts: None,
                max_free_gpu_count: 0,
                free_node_count_in_one_domain: None,
                gpu_node_count: 0,
            };
            let mut free_count_by_domain: BTreeMap<&str, u32> = BTreeMap::new();
            for (node_id, node) in self.view.nodes.iter() {
                if node.state == NodeState::Removed {
                    continue;
                }
                let free = result
                    .free_by_node
                    .get(&node_id)
                    .cloned()
                    .unwrap_or_else(|| FreeResources::current(node));
                let free_count_before = counts.free_node_count;
                let is_held_or_reserved = result.held_nodes.contains_key(&node_id)
                    || self.view.blocking_reservation(self.job(), node_id, self.now_ms).is_some();
                self.add_node_to_counts(&mut counts, group, node, &free, is_held_or_reserved);
                let topology_level = self.task_shape().selector.required_topology_level.as_ref();
                if let Some(domain) = topology_level.and_then(|level| fit::label_value(node, level))
                {
                    *free_count_by_domain.entry(domain).or_default() +=
                        counts.free_node_count - free_count_before;
                    counts.free_node_count_in_one_domain =
                        free_count_by_domain.values().copied().max();
                }
            }
            counts
        };
        self.task_shape().groups.iter().enumerate().map(count_group).collect()
    }

    /// Adds a node to `counts`. `is_held_or_reserved` refers to holds and reservations for other
    /// jobs.
    fn add_node_to_counts(
        &self,
        counts: &mut GroupNodeCounts,
        group: &Group,
        node: &Node,
        free: &FreeResources,
        is_held_or_reserved: bool,
    ) {
        counts.total_node_count += 1;
        counts.gpu_node_count += u32::from(!node.inventory.devices.is_empty());
        let fit_result = self.check_fits_now(group, node, free);
        match fit_result {
            Ok(()) => counts.free_node_count += u32::from(!is_held_or_reserved),
            Err(unfit) => *counts.unfit_counts.entry(unfit).or_default() += 1,
        }
        let is_eligible = !fit_result.is_err_and(Unfit::is_permanent);
        // `max_free_amounts` describes the group's eligible nodes. While none has been found, it
        // describes the nodes that are too small instead.
        if !is_eligible
            && (counts.eligible_node_count > 0 || !fit_result.is_err_and(Unfit::is_too_small))
        {
            return;
        }
        if is_eligible && counts.eligible_node_count == 0 {
            counts.max_free_amounts = None;
            counts.max_free_gpu_count = 0;
        }
        counts.eligible_node_count += u32::from(is_eligible);
        let is_out_of_service =
            fit_result.is_err_and(|unfit| (Unfit::NotUp..=Unfit::PlannedDrain).contains(&unfit));
        if is_out_of_service {
            return;
        }
        let most_free = counts.max_free_amounts.unwrap_or(Amounts::ZERO);
        counts.max_free_amounts = Some(Amounts {
            cpu_milli: most_free.cpu_milli.max(free.amounts.cpu_milli),
            memory_bytes: most_free.memory_bytes.max(free.amounts.memory_bytes),
            disk_bytes: most_free.disk_bytes.max(free.amounts.disk_bytes),
        });
        let free_gpus = node.grantable_devices().filter(|(device_index, device)| {
            group.gpus.accepts(device) && free.gpu_parts[*device_index] == WHOLE_GPU_PARTS
        });
        counts.max_free_gpu_count = counts.max_free_gpu_count.max(free_gpus.count() as u32);
    }

    /// The jobs that use resources of the eligible nodes, starting with those that use the most
    /// GPUs.
    pub(super) fn occupying_jobs(&self, result: &DryRunResult) -> Vec<OccupyingJob> {
        let eligible_nodes: BTreeSet<NodeId> =
            self.eligible_nodes().map(|(node_id, _)| node_id).collect();
        let mut used_gpu_parts: BTreeMap<(JobId, NodeId), u64> = BTreeMap::new();
        for node_id in &eligible_nodes {
            for allocation_id in self.view.resource_holders_on(*node_id) {
                let allocation = &self.view.allocations[allocation_id];
                let node_assignments =
                    allocation.assignments.iter().filter(|assignment| assignment.node == *node_id);
                let gpu_parts: u64 =
                    node_assignments.map(|assignment| assignment.gpus.total_parts()).sum();
                *used_gpu_parts.entry((allocation.job, *node_id)).or_default() += gpu_parts;
            }
            for (allocation_id, spare) in self.view.spares_on(*node_id) {
                let job = self.view.allocations[allocation_id].job;
                *used_gpu_parts.entry((job, *node_id)).or_default() += spare.gpus.total_parts();
            }
        }
        for assignment in result
            .placed_ahead
            .iter()
            .filter(|assignment| eligible_nodes.contains(&assignment.node))
        {
            *used_gpu_parts.entry((assignment.job, assignment.node)).or_default() +=
                assignment.gpu_parts;
        }
        let mut occupants_by_job: BTreeMap<JobId, OccupyingJob> = BTreeMap::new();
        for ((job, node_id), gpu_parts) in used_gpu_parts {
            let occupant = occupants_by_job.entry(job).or_insert(OccupyingJob {
                job,
                nodes: Vec::new(),
                gpu_parts: 0,
            });
            occupant.nodes.push(node_id);
            occupant.gpu_parts += gpu_parts;
        }
        let mut occupants: Vec<_> = occupants_by_job.into_values().collect();
        occupants.sort_by_key(|occupant| {
            (Reverse((occupant.gpu_parts, occupant.nodes.len())), occupant.job)
        });
        occupants
    }

    /// Counts the eligible nodes on which processes of earlier attempts may still run: nodes that
    /// are unreachable, and nodes that have not confirmed that those processes have exited.
    pub(super) fn in_doubt_constraint(&self) -> Option<Constraint> {
        let mut unreachable_count = 0;
        let mut unreaped_count = 0;
        for (_, node) in self.eligible_nodes() {
            unreachable_count +=
                u32::from(matches!(node.state, NodeState::Suspect | NodeState::Lost));
            let has_unreaped_processes = !node.leftover_assignments.is_empty();
            unreaped_count += u32::from(has_unreaped_processes);
        }
        (unreachable_count + unreaped_count > 0)
            .then_some(Constraint::NodesInDoubt { unreachable_count, unreaped_count })
    }

    /// The eligible nodes that are cordoned.
    pub(super) fn cordon_constraint(&self) -> Option<Constraint> {
        let cordoned_nodes = self.eligible_nodes().filter(|(_, node)| node.is_cordoned);
        let nodes: Vec<_> = cordoned_nodes.map(|(id, _)| id).take(LISTED_NODES_MAX).collect();
        (!nodes.is_empty()).then_some(Constraint::CordonedNodes(nodes))
    }

    /// The changes that would let the task start immediately. Each is verified by a dry run.
    pub(super) fn suggest_changes(&self, result: &DryRunResult) -> Vec<SuggestedChange> {
        match &result.wait_reason {
            Some(WaitReason::QuotaExceeded(excess)) => {
                let used_quota = excess.used;
                let needed_limit = used_quota.saturating_add(excess.requested);
                let changed_view = what_if::with_quota(self.view, excess, needed_limit);
                self.would_start_in(&changed_view)
                    .then_some(SuggestedChange::RaiseQuota {
                        resource: excess.resource,
                        limit: needed_limit,
                    })
                    .into_iter()
                    .collect()
            }
            // Suggest nothing for a task in a repair, which keeps its task shape, or for a job with
            // spares, which a smaller gang would lose.
            Some(
                WaitReason::NoFreeResources | WaitReason::NoFurtherHolds | WaitReason::NeverFits,
            )
            | None
                if result.repair_shortage.is_some()
                    || self.job().compiled.sizing().spare_count > 0 =>
            {
                Vec::new()
            }
            Some(
                WaitReason::NoFreeResources | WaitReason::NoFurtherHolds | WaitReason::NeverFits,
            )
            | None => self
                .suggest_shorter_time_limit(result)
                .into_iter()
                .chain(self.suggest_smaller_task_shapes(result))
                .collect(),
            Some(WaitReason::ArrayThrottle | WaitReason::QuotaClaimedBy(..)) => Vec::new(),
        }
    }

    /// The reservations that keep the task off nodes that it could use.
    pub(super) fn reservation_constraint(&self) -> Option<Constraint> {
        let mut node_counts: BTreeMap<Box<str>, u32> = BTreeMap::new();
        for (id, _) in self.eligible_nodes() {
            if let Some(reservation) = self.view.blocking_reservation(self.job(), id, self.now_ms) {
                *node_counts.entry(reservation.request.name.clone()).or_default() += 1;
            }
        }
        (!node_counts.is_empty()).then(|| {
            Constraint::Reservations(
                node_counts.into_iter().take(LISTED_JOBS_OR_RESERVATIONS_MAX).collect(),
            )
        })
    }

    /// Suggests the longest time limit with which the task would finish before a hold or a
    /// reservation starts, and so could be backfilled.
    fn suggest_shorter_time_limit(&self, result: &DryRunResult) -> Option<SuggestedChange> {
        // The time that an attempt occupies its nodes in addition to its time limit.
        let overhead_ms = CompiledJob { time_limit_ms: Some(0), ..(*self.job().compiled).clone() }
            .occupancy_ms_max()?;
        let reservation_starts_ms = self
            .view
            .sharing
            .reservations
            .iter()
            .map(|(_, reservation)| reservation.window.starts_at_ms);
        let time_limit_before = |starts_at_ms: u64| {
            let usable_ms =
                starts_at_ms.checked_sub(self.now_ms + overhead_ms + USER_REACTION_MS)?;
            let whole_minutes = usable_ms / MINUTE_MS;
            (whole_minutes > 0).then_some(whole_minutes * MINUTE_MS)
        };
        let start_times_ms =
            result.hold_start_times_ms.iter().copied().chain(reservation_starts_ms);
        let distinct_limits_ms: BTreeSet<u64> =
            start_times_ms.filter_map(time_limit_before).collect();
        let time_limits_ms: Vec<u64> = distinct_limits_ms.into_iter().collect();
        let fitting_count = time_limits_ms.partition_point(|limit_ms| {
            self.would_start_in(&what_if::with_time_limit(self, *limit_ms))
        });
        time_limits_ms[..fitting_count].last().copied().map(SuggestedChange::ShorterTimeLimit)
    }

    /// Suggests a smaller gang, or fewer GPUs per node. Only for jobs with one group.
    fn suggest_smaller_task_shapes(&self, result: &DryRunResult) -> Vec<SuggestedChange> {
        let ([group], [counts]) =
            (&self.task_shape().groups[..], &self.group_node_counts(result)[..])
        else {
            return Vec::new();
        };
        let would_start =
            |shape: &TaskShape| self.would_start_in(&what_if::with_task_shape(self, shape));
        let mut suggestions = Vec::new();
        if counts.free_node_count > 0 && counts.free_node_count < group.nodes_min {
            let mut smaller_shape = self.task_shape().clone();
            smaller_shape.groups[0].nodes_min = counts.free_node_count;
            smaller_shape.groups[0].nodes_max = counts.free_node_count;
            suggestions.extend(
                would_start(&smaller_shape)
                    .then_some(SuggestedChange::FewerNodes(counts.free_node_count)),
            );
        }
        if let GpuQuantity::Whole(requested_gpus) = group.gpus.count
            && let Ok(free_gpus) = u16::try_from(counts.max_free_gpu_count)
            && (1..requested_gpus).contains(&free_gpus)
        {
            let mut smaller_shape = self.task_shape().clone();
            smaller_shape.groups[0].gpus.count = GpuQuantity::Whole(free_gpus);
            suggestions.extend(
                would_start(&smaller_shape).then_some(SuggestedChange::FewerGpus(free_gpus)),
            );
        }
        suggestions
    }
}
