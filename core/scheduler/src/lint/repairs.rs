//! Checks how a plan treats gangs that are being repaired: it must place them before all others,
//! use or hold their surviving nodes, and not enlarge them beyond their target size. Also checks
//! the nodes that a plan adds to running attempts, which must not take resources that are held for
//! a waiting job.

use super::{Linter, ViolationKind};
use crate::repair::repair_precedence;
use crate::zones::zone_of;
use crate::{Hold, HoldKind};
use std::collections::BTreeSet;
use yard_common::id::{NodeId, TaskId};
use yard_core::command::{NodeAddition, Placement};
use yard_core::fit::{self, Unfit};
use yard_core::state::{Job, QuotaUsage, Repair, State, TaskPhase};

/// The group index in a gang with one group. The linter checks the nodes of a repair only for such
/// gangs.
const ONLY_GROUP: u8 = 0;

impl<'a> Linter<'a> {
    /// The repair that a placement completes.
    pub(super) fn repair_of(&self, placement: &Placement) -> Option<(TaskId, &'a Repair)> {
        let task = TaskId { job: placement.job, index: placement.tasks.first()?.first };
        Some((task, self.view.repairs.get(&task)?))
    }

    /// Checks the repairs in order of precedence, whether they are placed or still wait. Skips
    /// those whose queue starts no tasks. `placements` are the placements at the start of the plan
    /// that complete a repair.
    pub(super) fn check_repairs(&mut self, placements: &[Placement], is_round_complete: bool) {
        let view = self.view;
        let mut repairs: Vec<_> = view.repairs.iter().collect();
        repairs.retain(|(task, _)| view.queues[view.jobs[task.job].queue].settings.starts_tasks);
        repairs.sort_by_key(|(task, _)| repair_precedence(view, **task));
        let mut unchecked_placements = placements;
        for (task, repair) in repairs {
            let job = &view.jobs[task.job];
            let checked_placements = &placements[..placements.len() - unchecked_placements.len()];
            let earlier_gang_count =
                checked_placements.iter().filter(|other| other.job == task.job).count();
            let is_for_task = |placement: &Placement| {
                self.repair_of(placement).is_some_and(|(repaired_task, _)| repaired_task == *task)
            };
            match unchecked_placements.split_first().filter(|(placement, _)| is_for_task(placement))
            {
                Some((placement, later_placements)) => {
                    self.check_keeps_survivors(job, repair, placement);
                    let placed_tasks = &mut BTreeSet::new();
                    self.check_placement(job, placement, earlier_gang_count, placed_tasks);
                    unchecked_placements = later_placements;
                }
                None if is_round_complete && !self.is_throttled(job, earlier_gang_count) => {
                    self.check_waiting_repair(*task, job, repair);
                }
                None => {}
            }
            self.activate_holds(|hold| holds_survivors_of(hold, *task));
        }
        for placement in unchecked_placements {
            self.report(placement.job, ViolationKind::OutOfOrder);
        }
    }

    /// Whether an assignment of the task's group `group_index` fits on a node now; `None` if the
    /// node is not eligible for that group.
    fn fits_if_eligible(&self, task: TaskId, (node_id, group_index): (NodeId, u8)) -> Option<bool> {
        let job = &self.view.jobs[task.job];
        let node = self.view.nodes.get(node_id)?;
        let lacks_path =
            self.view.nodes_lacking_paths(job).iter().any(|(lacking_id, _)| *lacking_id == node_id);
        if lacks_path || self.check_accepts_allocation(node_id, node, job).is_err() {
            return None;
        }
        let demand = self.demand(self.task_shape(job), group_index.into(), node.pool);
        let mut domains = self.placement_domains(self.task_shape(job));
        domains.retain(|domain| self.could_fit_eventually(job, &demand, domain, node));
        let fits_now = domains.iter().any(|domain| self.fits_now(job, &demand, domain, node_id));
        (!domains.is_empty()).then_some(fits_now)
    }

    /// Checks that a repaired gang with one group takes no new node in place of an equivalent
    /// surviving one. Also checks its node count, which may not exceed the larger of its target
    /// size and the number of surviving nodes.
    fn check_keeps_survivors(&mut self, job: &Job, repair: &Repair, placement: &Placement) {
        let task_shape = self.task_shape(job);
        let view = self.view;
        let (Some((task, _)), [_]) = (self.repair_of(placement), &task_shape.groups[..]) else {
            return;
        };
        let survivors: Vec<_> = repair.surviving_nodes(ONLY_GROUP).collect();
        if placement.assignments.len() > survivors.len().max(repair.target_size as usize) {
            self.report(task.job, ViolationKind::InvalidGroup(ONLY_GROUP));
        }
        let is_new = |node: NodeId| survivors.iter().all(|(survivor, _)| *survivor != node);
        let Some(new_assignment) =
            placement.assignments.iter().find(|assignment| is_new(assignment.node))
        else {
            return;
        };
        let Some(new_node) = view.nodes.get(new_assignment.node) else { return };
        let models_of = |node_id: NodeId| -> BTreeSet<_> {
            view.nodes[node_id].grantable_devices().map(|(_, device)| &device.model).collect()
        };
        let new_models: BTreeSet<_> =
            new_node.grantable_devices().map(|(_, device)| &device.model).collect();
        for (node_id, group_index) in survivors.iter().copied() {
            let is_left_out =
                placement.assignments.iter().all(|assignment| assignment.node != node_id);
            if is_left_out && self.fits_if_eligible(task, (node_id, group_index)) == Some(true) {
                let node = &view.nodes[node_id];
                let topology_label = task_shape.selector.required_topology_level.as_deref();
                let is_same_domain = |topology_label| {
                    fit::label_value(node, topology_label)
                        == fit::label_value(new_node, topology_label)
                };
                let has_same_gpus = new_models.len() <= 1 && models_of(node_id) == new_models;
                let is_same_zone =
                    node.pool == new_node.pool && zone_of(view, node) == zone_of(view, new_node);
                if is_same_zone && topology_label.is_none_or(is_same_domain) && has_same_gpus {
                    self.report(task.job, ViolationKind::AbandonsSurvivor(node_id));
                }
            }
        }
    }

    /// Checks that each eligible surviving node of a waiting repair is held, by this repair or by a
    /// job ahead of it. Also checks that too few nodes are free for the repair to start. Skips
    /// gangs with several groups, and jobs to which a quota applies.
    fn check_waiting_repair(&mut self, task: TaskId, job: &Job, repair: &Repair) {
        let quota_keys = State::quota_subjects(job).applicable_quotas();
        if quota_keys.iter().any(|(_, scope, _)| self.quotas.quota(*scope).is_some()) {
            return;
        }
        let task_shape = self.task_shape(job);
        let view = self.view;
        let [_] = &task_shape.groups[..] else { return };
        for (node_id, group_index) in repair.surviving_nodes(ONLY_GROUP) {
            // `holding_job` sees only the holds that have been activated, and this repair's are not
            // yet. So search for them among all holds of the round.
            let mut held_nodes = self
                .withheld
                .holds
                .iter()
                .filter(|hold| holds_survivors_of(hold, task))
                .flat_map(Hold::nodes);
            let is_held =
                held_nodes.any(|held_id| held_id == node_id) || self.holding_job(node_id).is_some();
            if self.fits_if_eligible(task, (node_id, group_index)).is_some() && !is_held {
                self.report(task.job, ViolationKind::AbandonsSurvivor(node_id));
            }
        }
        let is_queued =
            job.tasks.get(task.index).is_some_and(|status| status.phase == TaskPhase::Queued);
        if !is_queued || self.now_ms < repair.reap_wait_until_ms() {
            return;
        }
        for domain in self.placement_domains(task_shape) {
            let demand = self.demand(task_shape, ONLY_GROUP.into(), domain.pool);
            let free_nodes = view.nodes.iter().filter(|(id, node)| {
                self.could_fit_eventually(job, &demand, &domain, node)
                    && self.fits_now(job, &demand, &domain, *id)
                    && self.fits_if_eligible(task, (*id, ONLY_GROUP)).is_some()
            });
            if free_nodes.count() >= repair.target_size as usize {
                self.report(task.job, ViolationKind::WaitsAlthoughItFits);
            }
        }
    }

    /// Checks the nodes that the plan adds to a running attempt. Called after the plan's placements
    /// have been checked.
    pub(super) fn check_node_addition(&mut self, addition: &NodeAddition) {
        let view = self.view;
        let allocation = &view.allocations[addition.allocation];
        let job_id = allocation.job;
        let job = &view.jobs[allocation.job];
        let group_index = job.compiled.sizing().group_index;
        if addition.assignments.len()
            > view.usable_extra_node_count(allocation, self.now_ms) as usize
        {
            self.report(job_id, ViolationKind::InvalidGroup(group_index));
        }
        let mut usage = QuotaUsage::default();
        for assignment in &addition.assignments {
            if assignment.group_index != group_index
                || !view.can_join_gang(allocation, assignment.node, &assignment.gpus)
            {
                // `Unfit::Pool` stands in for any reason why the node cannot join the gang.
                self.report(job_id, ViolationKind::Unfit(assignment.node, Unfit::Pool));
            }
            let is_first_on_node = true;
            self.check_assignment(job_id, job, assignment, is_first_on_node, &mut usage);
        }
        self.charge_quota(job_id, job, &usage);
    }
}

fn holds_survivors_of(hold: &Hold, task: TaskId) -> bool {
    hold.job == task.job && hold.kind == HoldKind::Survivors(task.index)
}
