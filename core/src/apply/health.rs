//! Node health: reported conditions, drained GPUs, and the health checks that lift cordons. A
//! *cordon* keeps new attempts off a node. It is set automatically, after failures on the node.

use super::Context;
use crate::command::{Condition, Inventory, Object, Rejection, Reply};
use crate::detail;
use crate::limits::{
    CONDITION_BYTES_MAX, CONDITIONS_MAX, CORDON_DOUBLINGS_MAX, CORDON_DURATION_MS,
    DRAINED_GPUS_MAX, REASON_BYTES_MAX,
};
use crate::mutant;
use crate::state::{DrainedGpu, State, Timer};
use yard_common::condition::ConditionKind;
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
        if !node.inventory.devices.iter().any(|device| device.uuid == gpu_uuid) {
            let problem = detail::no_such_gpu(&node.name, gpu_uuid);
            return Err(Rejection::invalid("gpu", problem));
        }
        if reason.len() > REASON_BYTES_MAX {
            let problem = detail::text_too_long(REASON_BYTES_MAX);
            return Err(Rejection::invalid("reason", problem));
        }
        let other_drained_count =
            node.drained_gpus.iter().filter(|drained_gpu| *drained_gpu.uuid != *gpu_uuid).count();
        if other_drained_count >= DRAINED_GPUS_MAX {
            let problem = detail::too_many_drained_gpus();
            return Err(Rejection::LimitReached {
                detail: problem,
                limit: DRAINED_GPUS_MAX as u64,
            });
        }
        let since_wall_ms = context.wall_ms;
        let new_entry = DrainedGpu { uuid: gpu_uuid.into(), reason: reason.into(), since_wall_ms };
        let drained_gpus = &mut self.nodes[id].drained_gpus;
        match drained_gpus.iter_mut().find(|drained_gpu| *drained_gpu.uuid == *gpu_uuid) {
            Some(old_entry) => old_entry.reason = new_entry.reason,
            None => drained_gpus.push(new_entry),
        }
        context.emit_changed(Object::Node(id));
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
        let is_in_inventory = node.inventory.devices.iter().any(|device| device.uuid == gpu_uuid);
        if !is_in_inventory
            && !node.drained_gpus.iter().any(|drained_gpu| *drained_gpu.uuid == *gpu_uuid)
        {
            let problem = detail::no_such_gpu(&node.name, gpu_uuid);
            return Err(Rejection::invalid("gpu", problem));
        }
        self.nodes[id].drained_gpus.retain(|drained_gpu| *drained_gpu.uuid != *gpu_uuid);
        self.request_health_check(context, id);
        Ok(Reply::Done)
    }

    /// Handles an operator's request for a health check. Fails if the node does not exist.
    pub(super) fn apply_health_check_command(
        &mut self,
        context: &mut Context,
        id: NodeId,
    ) -> Result<Reply, Rejection> {
        let _existing_node = self.node(id)?;
        self.request_health_check(context, id);
        Ok(Reply::Done)
    }

    /// Makes a node run a health check, by raising the check number in its desired set. A node
    /// with a burn-in test gets no work until it has completed the check.
    pub(super) fn request_health_check(&mut self, context: &mut Context, id: NodeId) {
        let node = &mut self.nodes[id];
        node.requested_health_check_number = node.requested_health_check_number.saturating_add(1);
        context.bump_generation(id, node);
        context.emit_changed(Object::Node(id));
        if self.has_burn_in_test(id) {
            let node = &mut self.nodes[id];
            node.burn_in_check_number = Some(node.requested_health_check_number);
            node.is_unhealthy |= node.awaits_burn_in();
            self.recall_unstarted_tasks_on_node(context, id);
        }
    }

    /// Requests a health check from a cordoned node, if one is due. Skips a node that has failed
    /// its burn-in test, since only an operator may repeat that test.
    pub(super) fn request_due_health_check(&mut self, context: &mut Context, id: NodeId) {
        let node = self.nodes.get(id);
        let node = node.filter(|node| !node.inventory.has_condition(ConditionKind::BurnInFailed));
        let cordon = node.and_then(|node| node.cordon_details.as_ref());
        if cordon.is_some_and(|cordon| cordon.check_at_ms <= context.now_ms) {
            self.request_health_check(context, id);
        }
    }

    /// Updates a node's health from its new inventory, and lifts its cordon if it passed a due
    /// health check. `previous_check_number` is the number of the last completed check in the
    /// previous inventory.
    pub(super) fn update_node_health(
        &mut self,
        context: &mut Context,
        id: NodeId,
        previous_check_number: u32,
    ) {
        let node = &mut self.nodes[id];
        node.is_unhealthy = node.is_unhealthy_in(&self.pools[node.pool]);
        let is_managed = node.machine.is_some();
        node.is_setup_incomplete =
            self.pools[node.pool].is_setup_incomplete(&node.inventory, is_managed);
        if node.is_unhealthy || node.is_setup_incomplete {
            self.recall_unstarted_tasks_on_node(context, id);
        }
        let node = &mut self.nodes[id];
        let Some(cordon) = node.cordon_details.as_ref().filter(|_| node.is_cordoned) else {
            return;
        };
        // A health check cannot lift the cordon before `check_at_ms`. It must also have just
        // completed, and have the number of the latest request.
        let is_due = cordon.check_at_ms <= context.now_ms;
        let has_just_completed = node.inventory.completed_health_check_number
            == node.requested_health_check_number
            && node.inventory.completed_health_check_number != previous_check_number;
        if !is_due || !has_just_completed {
            return;
        }
        if !node.is_unhealthy {
            self.lift_cordon(id);
            context.emit_changed(Object::Node(id));
        } else if !node.inventory.has_condition(ConditionKind::BurnInFailed) {
            self.schedule_cordon_health_check(context, id);
        }
    }

    /// Records why a node's control stream is broken, or that it works again.
    pub(super) fn set_stream_fault(
        &mut self,
        context: &mut Context,
        id: NodeId,
        reason: Option<&str>,
    ) -> Result<Reply, Rejection> {
        let node = self.node(id)?;
        if reason.is_some_and(|reason| reason.len() > CONDITION_BYTES_MAX) {
            return Err(Rejection::invalid("reason", detail::entry_too_long(CONDITION_BYTES_MAX)));
        }
        let check_number = node.inventory.completed_health_check_number;
        let since_wall_ms =
            node.stream_fault.as_ref().map_or(self.clock.wall_ms, |fault| fault.since_wall_ms);
        self.nodes[id].stream_fault = reason.map(|reason| {
            Box::new(Condition {
                kind: ConditionKind::ControlStream,
                device_index: None,
                since_wall_ms,
                reason: reason.into(),
                persists_until_reboot: false,
            })
        });
        self.update_node_health(context, id, check_number);
        context.emit_changed(Object::Node(id));
        Ok(Reply::Done)
    }

    /// Lifts a node's cordon, and clears its recent faults and losses.
    pub(super) fn lift_cordon(&mut self, id: NodeId) {
        let node = &mut self.nodes[id];
        node.is_cordoned = false;
        node.recent_faults.clear();
        node.loss_times_ms = None;
        if let Some(cordon) = node.cordon_details.take() {
            self.timers.cancel(cordon.check_at_ms, Timer::HealthCheck(id));
        }
    }

    /// Schedules the next health check of a cordoned node. The delay doubles with each repeated
    /// cordon.
    pub(super) fn schedule_cordon_health_check(&mut self, context: &Context, id: NodeId) {
        let doublings = self.nodes[id].cordon_count.saturating_sub(1).min(CORDON_DOUBLINGS_MAX);
        self.set_cordon_check_time(id, context.now_plus_ms(CORDON_DURATION_MS << doublings));
    }

    /// Sets when a cordoned node gets the health check that can lift its cordon.
    pub(super) fn set_cordon_check_time(&mut self, id: NodeId, check_at_ms: u64) {
        let node = &mut self.nodes[id];
        // The deliberate bug `cordon_never_rechecked` never checks a cordoned node again.
        if let Some(cordon) =
            node.cordon_details.as_mut().filter(|_| !mutant!("cordon_never_rechecked"))
        {
            self.timers.cancel(cordon.check_at_ms, Timer::HealthCheck(id));
            cordon.check_at_ms = check_at_ms;
            self.timers.set(check_at_ms, Timer::HealthCheck(id));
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
    let sort_key = |condition: &Condition| (condition.kind, condition.device_index);
    if !conditions.is_sorted_by(|earlier, later| sort_key(earlier) < sort_key(later)) {
        let problem = detail::conditions_unsorted();
        return Err(Rejection::invalid("conditions", problem));
    }
    for condition in conditions {
        if condition.reason.len() > CONDITION_BYTES_MAX {
            let problem = detail::entry_too_long(CONDITION_BYTES_MAX);
            return Err(Rejection::invalid("conditions", problem));
        }
        let device_index = condition.device_index.map(usize::from);
        if device_index.is_some_and(|device_index| device_index >= inventory.devices.len()) {
            return Err(Rejection::invalid("conditions", detail::condition_of_unknown_gpu()));
        }
    }
    Ok(())
}
