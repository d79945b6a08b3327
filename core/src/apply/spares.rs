//! Spare nodes: allocated with a gang or later, billed while they are held, and released when they
//! become unusable. An elastic gang grows through spares: holding more than it requested ends its
//! attempt, and the repair makes them nodes of the next attempt (docs/adr/0048).

use super::Context;
use crate::command::{MoreNodes, Object, Rejection};
use crate::detail;
use crate::event::Event;
use crate::fit::{self, Unfit};
use crate::job::JobPlan;
use crate::limits::GROW_WINDOW_MS;
use crate::mutant;
use crate::state::{Held, Holding, Repair, Share, Spare, State, UsageKey};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, NodeId};
use yard_common::state::NodeState;

/// Splits the spares off a placement's shares: they are the last ones of their group. A repair uses
/// up the spares before its gang shrinks.
pub(super) fn split_spares(
    plan: &JobPlan,
    repair: Option<&Repair>,
    shares: &mut Vec<Share>,
) -> Vec<Share> {
    let sizing = plan.sizing();
    if sizing.spares == 0 {
        return Vec::new();
    }
    let first = shares.partition_point(|share| share.group < sizing.group);
    let end = shares.partition_point(|share| share.group <= sizing.group);
    let size = (end - first).saturating_sub(sizing.spares as usize);
    let size_min = *plan.running_nodes(sizing.group.into()).start();
    let size = size.max(repair.map_or(size_min, |repair| repair.size) as usize);
    shares.drain((first + size).min(end)..end).collect()
}

impl State {
    /// Gives a new allocation the spares that were placed with it.
    pub(super) fn begin_spares(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        spares: &[Share],
    ) {
        let Some(sizing) = self.jobs[self.allocations[id].job].plan.sizing else { return };
        self.flexible.insert(id, ());
        if !spares.is_empty() {
            self.take_spares(context, id, spares);
            let nodes = spares.iter().map(|share| share.node).collect();
            context.events.push(Event::Spares { allocation: id, group: sizing.group, nodes });
        }
    }

    /// Adds nodes to an attempt, if it still wants them and they are still free.
    pub(super) fn add_nodes(
        &mut self,
        context: &mut Context,
        addition: &MoreNodes,
    ) -> Result<(), Rejection> {
        let id = addition.allocation;
        let choices = &addition.shares;
        let allocation = self.allocations.get(id).filter(|_| self.flexible.contains(&id));
        let allocation = allocation.ok_or(Rejection::NotFound(Object::Allocation(id)))?;
        let job = &self.jobs[allocation.job];
        let sizing = job.plan.sizing();
        let is_wanted = choices.len() <= self.nodes_wanted(allocation, context.now_ms) as usize
            && choices.is_sorted_by(|a, b| a.node < b.node)
            && choices.iter().all(|choice| {
                choice.group == sizing.group
                    && self.suits_gang(allocation, choice.node, &choice.gpus)
            });
        if !is_wanted {
            return Err(Rejection::DoesNotFit(detail::nodes_not_wanted()));
        }
        let shares = self.check_shares(context.now_ms, job, &job.plan.shape, choices)?;
        self.check_holding(job, &shares, 0)?;
        self.take_spares(context, id, &shares);
        if self.allocations[id].spares().len() > sizing.spares as usize {
            self.begin_stop(context, id, ExitCause::Resized);
            // Growth follows a checkpoint, so the attempt has one that is only seconds old.
            self.end_checkpoint_wait(context, id);
        }
        Ok(())
    }

    /// Opens a window in which an attempt that has just saved a checkpoint may grow. An attempt
    /// that started recently is excluded, or nodes that become free one by one would restart it at
    /// every checkpoint.
    pub(super) fn offer_growth(&mut self, now_ms: u64, id: AllocationId) {
        let Some(allocation) = self.allocations.get(id) else { return };
        let plan = &self.jobs[allocation.job].plan;
        let Some(sizing) = plan.sizing else { return };
        let size_max = *plan.running_nodes(sizing.group.into()).end();
        let is_settled = allocation.granted_ms.saturating_add(sizing.regrow_after_ms) <= now_ms;
        // A node that accepts no new work would be missing from the next attempt.
        let stays_available = |share: &Share| {
            let open = fit::open(&self.nodes[share.node], now_ms, plan.time_limit_ms);
            matches!(open, Ok(()) | Err(Unfit::Full))
        };
        let may_grow = allocation.size_of(sizing.group) < size_max && allocation.cause.is_none();
        if may_grow
            && (is_settled || mutant!("grows_at_once"))
            && allocation.shares.iter().all(stays_available)
        {
            self.allocations[id].grow_until_ms = Some(now_ms.saturating_add(GROW_WINDOW_MS));
        }
    }

    fn take_spares(&mut self, context: &mut Context, id: AllocationId, shares: &[Share]) {
        let job = self.allocations[id].job;
        let payers = State::payers(&self.jobs[job]);
        for &Share { node, amounts, gpus, .. } in shares {
            let spare = Spare { node, amounts, gpus, since_ms: context.now_ms };
            self.nodes[node].take(&amounts, &gpus);
            self.nodes[node].spare_of.get_or_insert_default().push(id);
            self.count_running(&payers, &holding_of(&spare));
            self.allocations[id].spares.get_or_insert_default().push(spare);
            context.changed(Object::Node(node));
        }
        context.changed(Object::Job(job));
    }

    /// Releases the spares of an allocation that is about to end.
    pub(super) fn end_spares(&mut self, context: &mut Context, id: AllocationId) {
        if self.flexible.remove(&id).is_some() {
            for spare in self.allocations[id].spares().to_vec() {
                self.drop_spare(context, id, spare);
            }
        }
    }

    /// Releases all spares on a node.
    pub(super) fn drop_spares_on(&mut self, context: &mut Context, node: NodeId) {
        let spares: Vec<_> = self.spares_on(node).map(|(id, spare)| (id, *spare)).collect();
        for (id, spare) in spares {
            self.drop_spare(context, id, spare);
        }
    }

    /// Releases the spares on changed nodes where no attempt could start now. The scheduler finds
    /// replacements.
    pub(super) fn review_spares(&mut self, context: &mut Context) {
        if self.flexible.is_empty() {
            return;
        }
        let changed = context.events.iter().filter_map(|event| match event {
            Event::Changed(Object::Node(node)) | Event::Node { node, .. } => Some(*node),
            _ => None,
        });
        for node in changed.collect::<Vec<NodeId>>() {
            let spares = self.spares_on(node).map(|(id, spare)| (id, *spare));
            let useless =
                spares.filter(|(id, spare)| !self.is_spare_usable(context.now_ms, *id, spare));
            for (id, spare) in useless.collect::<Vec<_>>() {
                self.drop_spare(context, id, spare);
            }
        }
    }

    fn is_spare_usable(&self, now_ms: u64, id: AllocationId, spare: &Spare) -> bool {
        let node = &self.nodes[spare.node];
        let plan = &self.jobs[self.allocations[id].job].plan;
        let is_open = match fit::open(node, now_ms, plan.time_limit_ms) {
            // These conditions are temporary.
            Ok(()) | Err(Unfit::Maintenance | Unfit::Full) => true,
            Err(why) => why == Unfit::NotUp && node.state == NodeState::Suspect,
        };
        let is_healthy = |position| {
            node.facts.devices.get(position).is_some_and(|device| node.may_grant(device))
        };
        is_open && spare.gpus.devices.positions().all(is_healthy)
    }

    fn drop_spare(&mut self, context: &mut Context, id: AllocationId, spare: Spare) {
        let allocation = &mut self.allocations[id];
        remove(&mut allocation.spares, |other| other.node == spare.node);
        let job_id = allocation.job;
        let job = &self.jobs[allocation.job];
        let node = &mut self.nodes[spare.node];
        remove(&mut node.spare_of, |holder| *holder == id);
        node.give_back(&spare.amounts, &spare.gpus);
        let holding = holding_of(&spare);
        let payers = State::payers(job);
        // Bill the spare: no other job could use it.
        let model = fit::model_of(node, &spare.gpus).unwrap_or_default().into();
        let key = UsageKey { day: 0, owner: job.owner, queue: job.queue, model };
        let held = Held { amounts: spare.amounts, gpu_parts: holding.gpu_parts, lost: false };
        self.usage.add(&key, &held, context.now_ms - spare.since_ms, context.wall_ms);
        self.count_released(&payers, &holding);
        context.changed(Object::Node(spare.node));
        context.changed(Object::Job(job_id));
    }
}

fn holding_of(spare: &Spare) -> Holding {
    Holding { amounts: spare.amounts, gpu_parts: spare.gpus.total_parts(), ..Holding::default() }
}

/// Removes the matching entries from a list that is `None` while it is empty.
fn remove<T>(list: &mut Option<Vec<T>>, should_remove: impl Fn(&T) -> bool) {
    let mut remaining = list.take().unwrap_or_default();
    remaining.retain(|entry| !should_remove(entry));
    *list = Some(remaining).filter(|remaining| !remaining.is_empty());
}
