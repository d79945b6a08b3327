//! Checks that repairs come first, use or hold their surviving nodes, and do not grow; and that
//! running attempts get only nodes that no job waits for.

use super::{Linter, Rule};
use crate::repair::turn_of;
use crate::zones::zone_of;
use crate::{Hold, HoldKind};
use std::collections::BTreeSet;
use yard_common::id::{NodeId, TaskId};
use yard_core::command::{MoreNodes, Placement};
use yard_core::fit::{self, Unfit};
use yard_core::state::{Holding, Job, Phase, Repair, State};

impl<'a> Linter<'a> {
    /// The repair that a placement completes.
    pub(super) fn repair_of(&self, placement: &Placement) -> Option<(TaskId, &'a Repair)> {
        let task = TaskId { job: placement.job, index: placement.tasks.first()?.first };
        Some((task, self.view.repairs.get(&task)?))
    }

    /// Checks the placements of repairs, and the repairs that still wait.
    pub(super) fn check_repairs(&mut self, placements: &[Placement], is_complete: bool) {
        let view = self.view;
        let mut order: Vec<_> = view.repairs.iter().collect();
        order.retain(|(task, _)| view.queues[view.jobs[task.job].queue].set.starts);
        order.sort_by_key(|(task, _)| turn_of(view, **task));
        let mut rest = placements;
        for (task, repair) in order {
            let job = &view.jobs[task.job];
            let before = &placements[..placements.len() - rest.len()];
            let nth = before.iter().filter(|other| other.job == task.job).count();
            let is_for_task = |placement: &Placement| {
                self.repair_of(placement).is_some_and(|(repaired, _)| repaired == *task)
            };
            match rest.split_first().filter(|(next, _)| is_for_task(next)) {
                Some((placement, behind)) => {
                    self.check_keeps_survivors(job, repair, placement);
                    self.check_placement(job, placement, nth, &mut BTreeSet::new());
                    rest = behind;
                }
                None if is_complete && !self.is_throttled(job, nth) => {
                    self.check_waiting_repair(*task, job, repair);
                }
                None => {}
            }
            self.activate(|hold| holds_survivors_of(hold, *task));
        }
        for placement in rest {
            self.report(placement.job, Rule::OutOfOrder);
        }
    }

    /// Whether a node has room for a share of a repair's group; none if the node is not eligible.
    fn suits(&self, task: TaskId, (id, group): (NodeId, u8)) -> Option<bool> {
        let job = &self.view.jobs[task.job];
        let node = self.view.nodes.get(id)?;
        let lacks = self.view.lacking(job).iter().any(|(lacks, _)| *lacks == id);
        if lacks || self.open(id, node, job).is_err() {
            return None;
        }
        let demand = self.demand(self.shape(job), group.into(), node.pool);
        let mut domains = self.domains(self.shape(job));
        domains.retain(|domain| self.could_fit(job, &demand, domain, node));
        let has_room = domains.iter().any(|domain| self.fits_now(job, &demand, domain, id));
        (!domains.is_empty()).then_some(has_room)
    }

    /// Checks that a gang of one group takes no new node in place of an equivalent surviving one.
    fn check_keeps_survivors(&mut self, job: &Job, repair: &Repair, placement: &Placement) {
        let shape = self.shape(job);
        let view = self.view;
        let (Some((task, _)), [_]) = (self.repair_of(placement), &shape.groups[..]) else { return };
        let survivors: Vec<_> = repair.nodes(0).collect();
        if placement.shares.len() > survivors.len().max(repair.size as usize) {
            self.report(task.job, Rule::Group(0));
        }
        let is_new = |node: NodeId| survivors.iter().all(|(survivor, _)| *survivor != node);
        let Some(new) = placement.shares.iter().find(|share| is_new(share.node)) else { return };
        let Some(new) = view.nodes.get(new.node) else { return };
        let models = |id: NodeId| -> BTreeSet<_> {
            view.nodes[id].healthy().map(|(_, device)| &device.model).collect()
        };
        let new_models: BTreeSet<_> = new.healthy().map(|(_, device)| &device.model).collect();
        for (id, group) in survivors.iter().copied() {
            let is_left_out = placement.shares.iter().all(|share| share.node != id);
            if is_left_out && self.suits(task, (id, group)) == Some(true) {
                let node = &view.nodes[id];
                let level = shape.place.within.as_deref();
                let is_near = |level| fit::label_of(node, level) == fit::label_of(new, level);
                let is_alike = new_models.len() <= 1 && models(id) == new_models;
                let is_same_zone =
                    node.pool == new.pool && zone_of(view, node) == zone_of(view, new);
                if is_same_zone && level.is_none_or(is_near) && is_alike {
                    self.report(task.job, Rule::Abandons(id));
                }
            }
        }
    }

    /// Checks that a waiting repair without a quota holds its surviving nodes, and really lacks
    /// nodes.
    fn check_waiting_repair(&mut self, task: TaskId, job: &Job, repair: &Repair) {
        let keys = State::payers(job).keys();
        if keys.iter().any(|(_, scope, _)| self.holdings.limit(*scope).is_some()) {
            return;
        }
        let shape = self.shape(job);
        let view = self.view;
        let [_] = &shape.groups[..] else { return };
        for (node, group) in repair.nodes(0) {
            let mut own = self
                .claims
                .holds
                .iter()
                .filter(|hold| holds_survivors_of(hold, task))
                .flat_map(Hold::nodes);
            let is_kept = own.any(|held| held == node) || self.held_by(node).is_some();
            if self.suits(task, (node, group)).is_some() && !is_kept {
                self.report(task.job, Rule::Abandons(node));
            }
        }
        let is_queued =
            job.tasks.get(task.index).is_some_and(|status| status.phase == Phase::Queued);
        if !is_queued || self.now_ms < repair.reaped_ms() {
            return;
        }
        for domain in self.domains(shape) {
            let demand = self.demand(shape, 0, domain.pool);
            let free = view.nodes.iter().filter(|(id, node)| {
                self.could_fit(job, &demand, &domain, node)
                    && self.fits_now(job, &demand, &domain, *id)
                    && self.suits(task, (*id, 0)).is_some()
            });
            if free.count() >= repair.size as usize {
                self.report(task.job, Rule::PassedOver);
            }
        }
    }

    /// Checks the additional nodes of a running attempt, after all other placements.
    pub(super) fn check_more_nodes(&mut self, more_nodes: &MoreNodes) {
        let view = self.view;
        let allocation = &view.allocations[more_nodes.allocation];
        let id = allocation.job;
        let job = &view.jobs[allocation.job];
        let group = job.plan.sizing().group;
        if more_nodes.shares.len() > view.nodes_wanted(allocation, self.now_ms) as usize {
            self.report(id, Rule::Group(group));
        }
        let mut holding = Holding::default();
        for share in &more_nodes.shares {
            if share.group != group || !view.suits_gang(allocation, share.node, &share.gpus) {
                self.report(id, Rule::Unfit(share.node, Unfit::Pool));
            }
            self.check_share(id, job, share, true, &mut holding);
        }
        self.charge_quota(id, job, &holding);
    }
}

fn holds_survivors_of(hold: &Hold, task: TaskId) -> bool {
    hold.job == task.job && hold.kind == HoldKind::Survivors(task.index)
}
