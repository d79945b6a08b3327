//! Spare nodes: allocated with a gang or later, billed while they are held, and released when they
//! become unusable.
//!
//! An *elastic* gang, whose size is a range, also grows through spares. When an attempt holds more
//! spares than its job requested, the attempt is stopped, and the repair that follows runs ranks on
//! the extra nodes in the next attempt (docs/adr/failures.md).

use super::Context;
use crate::command::{NodeAddition, Object, Rejection};
use crate::detail;
use crate::event::Event;
use crate::feature;
use crate::fit::{self, Unfit};
use crate::job::CompiledJob;
use crate::limits::GROWTH_AFTER_CHECKPOINT_WINDOW_MS;
use crate::mutant;
use crate::state::{
    Allocation, Assignment, BilledResources, QuotaUsage, Repair, Spare, State, UsageKey,
};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId, NodeId};
use yard_common::state::NodeState;

/// Removes the spares from a placement's assignments, and returns them. The spares are the last
/// assignments of their group (the nodes of one role). During a repair, the gang uses up its spares
/// before it shrinks.
pub(super) fn split_off_spares(
    compiled: &CompiledJob,
    repair: Option<&Repair>,
    assignments: &mut Vec<Assignment>,
) -> Vec<Assignment> {
    let sizing = compiled.sizing();
    if sizing.spare_count == 0 {
        return Vec::new();
    }
    let group_start =
        assignments.partition_point(|assignment| assignment.group_index < sizing.group_index);
    let group_end =
        assignments.partition_point(|assignment| assignment.group_index <= sizing.group_index);
    let size_excluding_spares =
        (group_end - group_start).saturating_sub(sizing.spare_count as usize);
    let size_min = *compiled.running_node_range(sizing.group_index.into()).start();
    let required_size = repair.map_or(size_min, |repair| repair.target_size) as usize;
    let running_size = size_excluding_spares.max(required_size);
    let spares_start = (group_start + running_size).min(group_end);
    assignments.drain(spares_start..group_end).collect()
}

impl State {
    /// If the job of a new allocation has spares or an elastic size, adds the allocation to
    /// `spare_or_elastic_allocations`, and allocates the spares that were placed with it.
    pub(super) fn init_spares(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        spares: &[Assignment],
    ) {
        let Some(sizing) = self.jobs[self.allocations[id].job].compiled.sizing else { return };
        self.spare_or_elastic_allocations.insert(id, ());
        if !spares.is_empty() {
            self.allocate_spares(context, id, spares);
            let nodes = spares.iter().map(|spare| spare.node).collect();
            context.events.push(Event::SparesAllocated {
                allocation: id,
                group_index: sizing.group_index,
                nodes,
            });
        }
    }

    /// Adds spare nodes to an attempt. Rejects the addition unless the attempt can still use the
    /// nodes and their resources are still free. If the attempt then has more spares than its job
    /// requested, it is stopped so that the gang can grow.
    pub(super) fn add_spare_nodes(
        &mut self,
        context: &mut Context,
        addition: &NodeAddition,
    ) -> Result<(), Rejection> {
        let id = addition.allocation;
        let proposed_assignments = &addition.assignments;
        let allocation =
            self.allocations.get(id).filter(|_| self.spare_or_elastic_allocations.contains(&id));
        let allocation = allocation.ok_or(Rejection::NotFound(Object::Allocation(id)))?;
        let job = &self.jobs[allocation.job];
        let sizing = job.compiled.sizing();
        let extra_nodes_max = self.usable_extra_node_count(allocation, context.now_ms) as usize;
        let is_valid_addition = proposed_assignments.len() <= extra_nodes_max
            && proposed_assignments.is_sorted_by(|left, right| left.node < right.node)
            && proposed_assignments.iter().all(|proposed| {
                proposed.group_index == sizing.group_index
                    && self.can_join_gang(allocation, proposed.node, &proposed.gpus)
            });
        if !is_valid_addition {
            return Err(Rejection::DoesNotFit(detail::nodes_not_wanted()));
        }
        let new_spares = self.validated_assignments(
            context.now_ms,
            job,
            &job.compiled.shape,
            proposed_assignments,
        )?;
        let added_task_count = 0;
        // Only check the quotas here; `allocate_spares` counts the spares toward them.
        self.validated_quota_usage(job, allocation.charge(), &new_spares, added_task_count)?;
        self.allocate_spares(context, id, &new_spares);
        if self.allocations[id].spares().len() > sizing.spare_count as usize {
            self.begin_stop(context, id, ExitCause::Resized);
            // A gang grows only right after a checkpoint, so do not wait for another one.
            self.end_checkpoint_wait(context, id);
        }
        Ok(())
    }

    /// Opens a window in which an attempt that has just saved a checkpoint may grow. An attempt
    /// that started recently is excluded; otherwise nodes that become free one by one would restart
    /// it at every checkpoint.
    pub(super) fn open_growth_window(&mut self, now_ms: u64, id: AllocationId) {
        let Some(allocation) = self.allocations.get(id) else { return };
        let compiled = &self.jobs[allocation.job].compiled;
        let Some(sizing) = compiled.sizing else { return };
        let size_max = *compiled.running_node_range(sizing.group_index.into()).end();
        let has_run_long_enough =
            allocation.granted_at_ms.saturating_add(sizing.regrow_after_ms) <= now_ms;
        // A node that accepts no new work would be missing from the next attempt. A node that has
        // only reached its limit on assignments counts as available, since that is temporary.
        let stays_available = |assignment: &Assignment| {
            let availability = fit::check_accepts_work(
                &self.nodes[assignment.node],
                now_ms,
                compiled.time_limit_ms,
            );
            matches!(availability, Ok(()) | Err(Unfit::AssignmentLimit))
        };
        let may_grow =
            allocation.group_size(sizing.group_index) < size_max && allocation.stop_cause.is_none();
        if may_grow
            && (has_run_long_enough || mutant!("regrow_delay_ignored"))
            && allocation.assignments.iter().all(stays_available)
        {
            self.allocations[id].may_grow_until_ms =
                Some(now_ms.saturating_add(GROWTH_AFTER_CHECKPOINT_WINDOW_MS));
        }
    }

    /// Allocates the resources of `assignments` as spares of an allocation, and counts them toward
    /// its job's quotas.
    fn allocate_spares(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        assignments: &[Assignment],
    ) {
        let job_id = self.allocations[id].job;
        let quota_subjects = State::quota_subjects(&self.jobs[job_id]);
        for &Assignment { node, amounts, gpus, .. } in assignments {
            let spare = Spare { node, amounts, gpus, since_ms: context.now_ms };
            self.nodes[node].acquire(&amounts, &gpus);
            self.nodes[node].spare_of.get_or_insert_default().push(id);
            self.charge_resources(&quota_subjects, &quota_usage_of(&self.allocations[id], &spare));
            self.allocations[id].spares.get_or_insert_default().push(spare);
            context.emit_changed(Object::Node(node));
            self.notify_spare(context, job_id, node);
        }
        context.emit_changed(Object::Job(job_id));
    }

    /// Gives a node a new desired set after it has become a job's spare, or has ceased to be one.
    /// This is needed only if the job's spares prefetch data (docs/adr/failures.md).
    fn notify_spare(&mut self, context: &mut Context, job_id: JobId, node: NodeId) {
        let compiled = &self.jobs[job_id].compiled;
        let prefetches = compiled.has_data_to_prefetch() || compiled.has_managed_checkpoints();
        if prefetches && self.feature_level >= feature::replay::MANAGED_STORAGE {
            self.bump_generation(context, node);
        }
    }

    /// Releases the spares of an allocation that is about to end, and removes the allocation from
    /// `spare_or_elastic_allocations`.
    pub(super) fn release_all_spares(&mut self, context: &mut Context, id: AllocationId) {
        if self.spare_or_elastic_allocations.remove(&id).is_some() {
            for spare in self.allocations[id].spares().to_vec() {
                self.release_spare(context, id, spare);
            }
        }
    }

    /// Releases all spares on a node.
    pub(super) fn release_spares_on(&mut self, context: &mut Context, node: NodeId) {
        let spares: Vec<_> = self.spares_on(node).map(|(id, spare)| (id, *spare)).collect();
        for (id, spare) in spares {
            self.release_spare(context, id, spare);
        }
    }

    /// Releases the spares that have become unusable on the nodes that this command changed. The
    /// scheduler finds replacements.
    pub(super) fn release_unusable_spares(&mut self, context: &mut Context) {
        if self.spare_or_elastic_allocations.is_empty() {
            return;
        }
        let changed_nodes = context.events.iter().filter_map(|event| match event {
            Event::ObjectChanged(Object::Node(node)) | Event::NodeStateChanged { node, .. } => {
                Some(*node)
            }
            _ => None,
        });
        for node in changed_nodes.collect::<Vec<NodeId>>() {
            let spares = self.spares_on(node).map(|(id, spare)| (id, *spare));
            let unusable_spares =
                spares.filter(|(id, spare)| !self.is_spare_usable(context.now_ms, *id, spare));
            for (id, spare) in unusable_spares.collect::<Vec<_>>() {
                self.release_spare(context, id, spare);
            }
        }
    }

    /// Whether an attempt could start on a spare, now or after a temporary condition has passed.
    fn is_spare_usable(&self, now_ms: u64, id: AllocationId, spare: &Spare) -> bool {
        let node = &self.nodes[spare.node];
        let compiled = &self.jobs[self.allocations[id].job].compiled;
        let is_node_usable = match fit::check_accepts_work(node, now_ms, compiled.time_limit_ms) {
            // Maintenance, the limit on assignments and the state `Suspect` are all temporary.
            Ok(()) | Err(Unfit::Maintenance | Unfit::AssignmentLimit) => true,
            Err(unfit) => unfit == Unfit::NotUp && node.state == NodeState::Suspect,
        };
        let is_gpu_healthy = |device_index| {
            node.inventory.devices.get(device_index).is_some_and(|device| node.may_grant(device))
        };
        is_node_usable && spare.gpus.devices.positions().all(is_gpu_healthy)
    }

    /// Frees the resources of a spare, and records their usage.
    fn release_spare(&mut self, context: &mut Context, id: AllocationId, spare: Spare) {
        let allocation = &mut self.allocations[id];
        remove_matching(&mut allocation.spares, |candidate| candidate.node == spare.node);
        let job_id = allocation.job;
        let job = &self.jobs[allocation.job];
        let node = &mut self.nodes[spare.node];
        remove_matching(&mut node.spare_of, |allocation_id| *allocation_id == id);
        node.release(&spare.amounts, &spare.gpus);
        let quota_usage = quota_usage_of(allocation, &spare);
        let quota_subjects = State::quota_subjects(job);
        // Bill the spare: no other job could use it.
        let gpu_model = fit::granted_gpu_model(node, &spare.gpus).unwrap_or_default().into();
        // `day` is a placeholder: the usage table splits the duration into days.
        let usage_key = UsageKey { day: 0, owner: job.owner, queue: job.queue, gpu_model };
        let billed_resources = BilledResources {
            amounts: spare.amounts,
            gpu_parts: quota_usage.gpu_parts,
            is_infra_fault: false,
        };
        self.usage.add(
            &usage_key,
            &billed_resources,
            context.now_ms - spare.since_ms,
            context.wall_ms,
        );
        self.stop_charging_resources(&quota_subjects, &quota_usage);
        context.emit_changed(Object::Node(spare.node));
        context.emit_changed(Object::Job(job_id));
        self.notify_spare(context, job_id, spare.node);
    }
}

/// The resources of a spare that count toward quotas.
fn quota_usage_of(allocation: &Allocation, spare: &Spare) -> QuotaUsage {
    allocation.charge().applied_to(QuotaUsage {
        amounts: spare.amounts,
        gpu_parts: spare.gpus.total_parts(),
        ..QuotaUsage::default()
    })
}

/// Removes the matching entries from a list. An empty list is stored as `None`.
fn remove_matching<T>(list: &mut Option<Vec<T>>, should_remove: impl Fn(&T) -> bool) {
    let mut remaining_entries = list.take().unwrap_or_default();
    remaining_entries.retain(|entry| !should_remove(entry));
    *list = Some(remaining_entries).filter(|remaining_entries| !remaining_entries.is_empty());
}
