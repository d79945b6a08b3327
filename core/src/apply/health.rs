//! Node health: reported conditions, drained GPUs, and the checks that lift cordons.

use super::Context;
use crate::command::{Condition, Inventory, Object, Rejection, Reply};
use crate::detail;
use crate::limits::{
    CONDITION_BYTES_MAX, CONDITIONS_MAX, CORDON_DOUBLINGS_MAX, CORDON_MS, HELD_BACK_MAX,
    REASON_BYTES_MAX,
};
use crate::mutant;
use crate::state::{HeldBack, Node, State, Timer};
use yard_common::id::NodeId;

impl State {
    /// Excludes a GPU from new placements. Attempts that use it keep running.
    pub(super) fn drain_gpu(
        &mut self,
        context: &mut Context,
        id: NodeId,
        gpu_uuid: &str,
        reason: &str,
    ) -> Result<Reply, Rejection> {
        let node = self.node(id)?;
        if !node.facts.devices.iter().any(|device| device.uuid == gpu_uuid) {
            let problem = detail::no_such_gpu(&node.name, gpu_uuid);
            return Err(Rejection::invalid("gpu", problem));
        }
        if reason.len() > REASON_BYTES_MAX {
            let problem = detail::text_too_long(REASON_BYTES_MAX);
            return Err(Rejection::invalid("reason", problem));
        }
        let other_drained_count =
            node.held_back.iter().filter(|drained| *drained.gpu != *gpu_uuid).count();
        if other_drained_count >= HELD_BACK_MAX {
            let problem = detail::too_many_drained_gpus();
            return Err(Rejection::LimitReached { what: problem, limit: HELD_BACK_MAX as u64 });
        }
        let since_wall_ms = context.wall_ms;
        let new_entry = HeldBack { gpu: gpu_uuid.into(), reason: reason.into(), since_wall_ms };
        let drained_gpus = &mut self.nodes[id].held_back;
        match drained_gpus.iter_mut().find(|drained| *drained.gpu == *gpu_uuid) {
            Some(old_entry) => old_entry.reason = new_entry.reason,
            None => drained_gpus.push(new_entry),
        }
        context.changed(Object::Node(id));
        Ok(Reply::Done)
    }

    /// Returns a drained GPU to service, and requests a health check from its node.
    pub(super) fn undrain_gpu(
        &mut self,
        context: &mut Context,
        id: NodeId,
        gpu_uuid: &str,
    ) -> Result<Reply, Rejection> {
        let node = self.node(id)?;
        let is_in_inventory = node.facts.devices.iter().any(|device| device.uuid == gpu_uuid);
        if !is_in_inventory && !node.held_back.iter().any(|drained| *drained.gpu == *gpu_uuid) {
            let problem = detail::no_such_gpu(&node.name, gpu_uuid);
            return Err(Rejection::invalid("gpu", problem));
        }
        self.nodes[id].held_back.retain(|drained| *drained.gpu != *gpu_uuid);
        self.request_health_check(context, id);
        Ok(Reply::Done)
    }

    /// Handles an operator's request for a health check. Fails if the node does not exist.
    pub(super) fn check_node(
        &mut self,
        context: &mut Context,
        id: NodeId,
    ) -> Result<Reply, Rejection> {
        self.node(id)?;
        self.request_health_check(context, id);
        Ok(Reply::Done)
    }

    fn request_health_check(&mut self, context: &mut Context, id: NodeId) {
        let node = &mut self.nodes[id];
        node.check = node.check.saturating_add(1);
        context.bump(id, node);
        context.changed(Object::Node(id));
    }

    /// Requests a health check from a cordoned node, if one is due.
    pub(super) fn check_cordoned_node(&mut self, context: &mut Context, id: NodeId) {
        let cordon = self.nodes.get(id).and_then(|node| node.cordon.as_ref());
        if cordon.is_some_and(|cordon| cordon.check_at_ms <= context.now_ms) {
            self.request_health_check(context, id);
        }
    }

    /// Updates a node's health from its new inventory, and lifts its cordon if it passed a due
    /// check. `previous_check_number` is that of the last check that the node had completed before
    /// this inventory.
    pub(super) fn settle_health(
        &mut self,
        context: &mut Context,
        id: NodeId,
        previous_check_number: u32,
    ) {
        let node = &mut self.nodes[id];
        node.unwell = self.pools[node.pool].is_unwell(&node.facts);
        node.setup_due = self.pools[node.pool].is_setup_due(&node.facts, node.machine.is_some());
        if node.unwell || node.setup_due {
            self.reclaim_node(context, id);
        }
        let node = &mut self.nodes[id];
        let Some(cordon) = node.cordon.as_ref().filter(|_| node.cordoned) else { return };
        // A check counts only if it is the latest one requested, was due, and has just completed.
        let is_due = cordon.check_at_ms <= context.now_ms;
        let has_just_completed =
            node.facts.checked == node.check && node.facts.checked != previous_check_number;
        if !is_due || !has_just_completed {
            return;
        }
        if node.unwell {
            self.set_cordon_timer(context, id);
        } else {
            self.end_cordon(id);
            context.changed(Object::Node(id));
        }
    }

    /// Lifts a node's cordon, and clears its record of failures.
    pub(super) fn end_cordon(&mut self, id: NodeId) {
        let node = &mut self.nodes[id];
        node.cordoned = false;
        node.failures.clear();
        node.losses = None;
        if let Some(cordon) = node.cordon.take() {
            self.timers.unset(cordon.check_at_ms, Timer::Check(id));
        }
    }

    /// Schedules the next health check of a cordoned node. The delay doubles with each repeated
    /// cordon.
    pub(super) fn set_cordon_timer(&mut self, context: &Context, id: NodeId) {
        let node = &mut self.nodes[id];
        let doublings = node.cordons.saturating_sub(1).min(CORDON_DOUBLINGS_MAX);
        let check_at_ms = context.in_ms(CORDON_MS << doublings);
        // Mutant: a cordoned node is never checked again.
        if let Some(cordon) = node.cordon.as_mut().filter(|_| !mutant!("cordon_for_ever")) {
            self.timers.unset(cordon.check_at_ms, Timer::Check(id));
            cordon.check_at_ms = check_at_ms;
            self.timers.set(check_at_ms, Timer::Check(id));
        }
    }
}

/// Validates the health conditions that a node reports.
pub(super) fn check_conditions(inventory: &Inventory) -> Result<(), Rejection> {
    let conditions = &inventory.conditions;
    if conditions.len() > CONDITIONS_MAX {
        let problem = detail::too_many(conditions.len(), CONDITIONS_MAX);
        return Err(Rejection::invalid("conditions", problem));
    }
    let sort_key = |condition: &Condition| (condition.kind, condition.device);
    if !conditions.is_sorted_by(|earlier, later| sort_key(earlier) < sort_key(later)) {
        let problem = detail::conditions_unsorted();
        return Err(Rejection::invalid("conditions", problem));
    }
    for condition in conditions {
        if condition.why.len() > CONDITION_BYTES_MAX {
            let problem = detail::entry_too_long(CONDITION_BYTES_MAX);
            return Err(Rejection::invalid("conditions", problem));
        }
        let device_index = condition.device.map(usize::from);
        if device_index.is_some_and(|device_index| device_index >= inventory.devices.len()) {
            return Err(Rejection::invalid("conditions", detail::condition_of_unknown_gpu()));
        }
    }
    Ok(())
}

impl Node {
    /// The health conditions that the agent reports for the device at `position`.
    pub fn conditions_of(&self, position: usize) -> impl Iterator<Item = &Condition> {
        let is_of_device =
            move |condition: &&Condition| condition.device.map(usize::from) == Some(position);
        self.facts.conditions.iter().filter(is_of_device)
    }
}
