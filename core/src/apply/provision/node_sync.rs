//! Keeps a machine's record in sync with its node. Also **measures** shapes: records the resources
//! that a real machine of the shape reports. Measured resources take precedence over those that the
//! operator or the provider describes.

use crate::apply::Context;
use crate::command::Object;
use crate::event::Event;
use crate::feature;
use crate::limits::{
    ARBITER_REMOVAL_TIMEOUT_MS, DELETED_MACHINE_RETENTION_MS, DELETED_MACHINES_MAX,
    REMOVALS_PER_APPLY_MAX, UNCONFIRMED_SHAPE_RETENTION_MS,
};
use crate::provision::{MachinePhase, MachineResources, MeasuredMachine, ShapeInfo};
use crate::state::{Node, State, Timer};
use yard_common::condition::ConditionKind;
use yard_common::id::{MachineId, NodeId, PoolId};
use yard_common::state::NodeState;

impl State {
    /// Updates the machines whose nodes a command has changed, and drops old records.
    pub(in crate::apply) fn sync_machines(&mut self, context: &mut Context) {
        if self.machines.is_empty() {
            return;
        }
        // Every change of a node's allocations produces a `DesiredSetChanged` event.
        let changed_machines = context.events.iter().filter_map(|event| {
            let (Event::ObjectChanged(Object::Node(node))
            | Event::NodeStateChanged { node, .. }
            | Event::DesiredSetChanged { node, .. }) = event
            else {
                return None;
            };
            Some((self.nodes.get(*node)?.machine?, *node))
        });
        let mut changed_machines: Vec<(MachineId, NodeId)> = changed_machines.collect();
        changed_machines.sort_unstable();
        changed_machines.dedup();
        for (id, node) in changed_machines {
            if self.machines[id].may_exist() {
                self.sync_machine_health(context, id, node);
                self.sync_machine_load(context, id, node);
                self.update_meter(context, id);
            } else if self.nodes[node].is_idle() {
                self.delete_node_record(context, node);
                self.machines[id].node = None;
                self.machine_index.deleted.insert((self.machines[id].phase_since_ms, id), ());
            }
        }
        self.propagate_task_changes(context);
        self.prune_machines(context.now_ms);
    }

    /// Updates a machine's ready time and health from its node. When the machine becomes healthy,
    /// also measures its shape and, if it was never ready before, resets its pool's failure count.
    fn sync_machine_health(&mut self, context: &mut Context, id: MachineId, node: NodeId) {
        if self.nodes[node].state == NodeState::Up {
            // If the node was lost earlier, its tasks were retried for free, in case the cloud had
            // taken the VM back. The node is reachable, so that was not the cause, and those
            // retries now count against the tasks' limits.
            let should_charge = true;
            self.settle_provisional_retries(context, id, should_charge);
        }
        let machine = &self.machines[id];
        let node = &self.nodes[node];
        let was_never_ready = machine.ready_at_ms.is_none();
        if was_never_ready && !(node.has_connected() && node.accepts_work(context.now_ms)) {
            return;
        }
        let is_healthy = self.is_machine_healthy(id, node);
        let was_healthy = machine.unusable_since_ms.is_none();
        if !was_never_ready && is_healthy == was_healthy {
            return;
        }
        let machine = self.machine_mut_and_notify(context, id);
        machine.ready_at_ms.get_or_insert(context.now_ms);
        machine.unusable_since_ms = (!is_healthy).then_some(context.now_ms);
        if is_healthy {
            // Cancel any pending reboot: it would only kill the machine's next jobs.
            machine.reboots_done = machine.reboots_requested;
            self.record_machine_shape_resources(context, id);
        }
        if is_healthy
            && was_never_ready
            && self.managed_pools[self.machines[id].pool].consecutive_failures > 0
        {
            self.pool_of_machine_mut(id).reset_failures();
        }
    }

    /// Whether a machine's node is reachable, has all of its GPUs, and would take jobs if it were
    /// not drained. A node that awaits or runs a burn-in test only needs to be reachable and set
    /// up, since the test is no reason to reboot or replace its machine.
    fn is_machine_healthy(&self, id: MachineId, node: &Node) -> bool {
        let is_being_tested =
            node.awaits_burn_in() || node.inventory.has_condition(ConditionKind::BurnIn);
        if is_being_tested && !node.is_setup_incomplete {
            return node.state == NodeState::Up;
        }
        let shape_infos = &self.managed_pools[self.machines[id].pool].shape_infos;
        let measured_resources = self
            .representative_shape_index(id)
            .and_then(|index| shape_infos[index].measured_resources.as_ref());
        let devices = &node.inventory.devices;
        node.state == NodeState::Up
            && !(node.is_cordoned || node.is_unhealthy || node.is_setup_incomplete)
            && devices.iter().all(|device| device.healthy)
            && measured_resources.is_none_or(|measured_resources| {
                usize::from(measured_resources.gpu_count) <= devices.len()
            })
    }

    /// The index of a machine's shape in its pool, if the machine is representative: the pool would
    /// still order one like it.
    fn representative_shape_index(&self, id: MachineId) -> Option<usize> {
        let machine = &self.machines[id];
        let pool = &self.managed_pools[machine.pool];
        pool.shape_index(&machine.offering.shape).filter(|_| pool.is_representative(id, machine))
    }

    /// Updates a machine's busy and idle times from its node.
    fn sync_machine_load(&mut self, context: &mut Context, id: MachineId, node: NodeId) {
        let machine = &self.machines[id];
        let now_ms = context.now_ms;
        let is_busy = !self.nodes[node].is_idle();
        let is_idle = !is_busy && machine.ready_at_ms.is_some();
        let was_busy = machine.busy_since_ms.is_some();
        let was_idle = machine.idle_since_ms.is_some();
        if is_busy == was_busy && is_idle == was_idle {
            return;
        }
        let machine = self.machine_mut_and_notify(context, id);
        machine.past_busy_ms += machine.busy_since_ms.map_or(0, |since_ms| now_ms - since_ms);
        machine.busy_since_ms = is_busy.then_some(now_ms);
        machine.idle_since_ms = is_idle.then_some(now_ms);
        machine.deletion_postponed_since_ms =
            machine.deletion_postponed_since_ms.filter(|_| !is_busy);
        if is_idle && machine.phase == MachinePhase::Draining {
            // Limit how long the deletion waits for the node to be removed from the arbiters.
            self.timers.set(
                context.now_plus_ms(ARBITER_REMOVAL_TIMEOUT_MS),
                Timer::ArbiterRemovalTimeout(id),
            );
        }
    }

    /// Records the resources of a ready and healthy machine as those of its shape, since they are
    /// the best estimate for the next machine. A machine with fewer GPUs than an earlier one is not
    /// healthy, so it never shrinks the shape.
    pub(in crate::apply) fn record_machine_shape_resources(
        &mut self,
        context: &mut Context,
        id: MachineId,
    ) {
        let machine = &self.machines[id];
        let Some(node) = machine.node else { return };
        if machine.ready_at_ms.is_none() || !machine.may_exist() {
            return;
        }
        let node = &self.nodes[node];
        let shape_index =
            self.representative_shape_index(id).filter(|_| self.is_machine_healthy(id, node));
        let Some(shape_index) = shape_index else { return };
        let pool_id = machine.pool;
        let pool = &self.managed_pools[machine.pool];
        let old_info = &pool.shape_infos[shape_index];
        let new_resources = MachineResources::from_inventory(&node.inventory);
        let expected_gpu_count = pool
            .estimated_resources(&machine.offering.shape)
            .map_or(0, |estimate| estimate.gpu_count);
        let has_same_gpu_count = old_info
            .measured_resources
            .as_ref()
            .is_some_and(|measured| measured.gpu_count == new_resources.gpu_count);
        // A measurement with fewer GPUs than expected expires, unless another machine confirms it.
        let unconfirmed_measurement = if has_same_gpu_count {
            old_info
                .unconfirmed_measurement
                .filter(|(measured_machine, _expires_at_ms)| *measured_machine == id)
        } else {
            (new_resources.gpu_count < expected_gpu_count)
                .then(|| (id, context.now_plus_ms(UNCONFIRMED_SHAPE_RETENTION_MS)))
        };
        let is_unchanged = old_info.measured_resources.as_ref() == Some(&new_resources);
        // `measured_machine` names the machine that the measurement came from. Keep the old value,
        // unless the resources changed or the machine `id` is newer.
        let kept_machine =
            old_info.measured_machine.clone().filter(|measured| is_unchanged && measured.id >= id);
        // The field `measured_machine` was added at the same feature level as budgets.
        let should_record_machine = self.feature_level >= feature::replay::BUDGETS;
        let measured_machine = kept_machine.or_else(|| {
            should_record_machine.then(|| measured_machine_record(id, node, context.wall_ms))
        });
        let described_resources = old_info.described_resources.clone();
        let new_info = ShapeInfo {
            described_resources,
            measured_resources: Some(new_resources),
            unconfirmed_measurement,
            measured_machine,
        };
        if new_info == *old_info {
            return;
        }
        if let Some((_, until_ms)) = unconfirmed_measurement {
            self.timers.set(until_ms, Timer::ShapeMeasurementExpiry(pool_id));
        }
        self.managed_pools[pool_id].shape_infos[shape_index] = new_info;
        // Every new machine reaches this line, since each becomes the measured machine. Recomputing
        // the pool's node sizes visits all of its nodes, so do that only if the resources changed.
        // Below the feature level `BUDGETS`, always recompute, as older coordinators do.
        if !is_unchanged || self.feature_level < feature::replay::BUDGETS {
            self.recompute_pool_node_sizes(pool_id);
        }
        // This event reaches every agent, so emit it only if the number of GPUs changed.
        if !has_same_gpu_count {
            context.emit_changed(Object::Pool(pool_id));
        }
    }

    /// Discards the shape measurements of a pool, if it is managed: all of them with
    /// `should_discard_all`, and otherwise the unconfirmed ones that have expired.
    pub(in crate::apply) fn discard_measurements(
        &mut self,
        context: &mut Context,
        id: PoolId,
        should_discard_all: bool,
    ) {
        let Some(pool) = self.managed_pools.get_mut(&id) else { return };
        for shape_info in &mut pool.shape_infos {
            if should_discard_all
                || shape_info
                    .unconfirmed_measurement
                    .is_some_and(|(_, until_ms)| until_ms <= context.now_ms)
            {
                *shape_info = ShapeInfo {
                    described_resources: shape_info.described_resources.take(),
                    ..ShapeInfo::default()
                };
            }
        }
        self.recompute_pool_node_sizes(id);
        context.emit_changed(Object::Pool(id));
    }

    /// Notifies watchers that a draining machine may have become deletable, although its record has
    /// not changed.
    pub(in crate::apply) fn emit_changed_if_draining(&self, context: &mut Context, id: MachineId) {
        if self.machines.get(&id).is_some_and(|machine| machine.phase == MachinePhase::Draining) {
            context.emit_changed(Object::Machine(id));
        }
    }

    /// Drops the records of deleted machines that are too old, or too many.
    fn prune_machines(&mut self, now_ms: u64) {
        for _ in 0..REMOVALS_PER_APPLY_MAX {
            let deleted_machines = &mut self.machine_index.deleted;
            let Some((&(deleted_at_ms, id), ())) = deleted_machines.first() else { return };
            if now_ms < deleted_at_ms + DELETED_MACHINE_RETENTION_MS
                && deleted_machines.len() <= DELETED_MACHINES_MAX
            {
                return;
            }
            deleted_machines.remove(&(deleted_at_ms, id));
            if let Some(machine) = self.machines.remove(&id) {
                self.machine_index.by_name.remove(&machine.name);
            }
        }
    }
}

/// The record of the machine on which a shape was measured.
fn measured_machine_record(id: MachineId, node: &Node, wall_ms: u64) -> MeasuredMachine {
    let capabilities = node.inventory.capabilities.iter().flatten();
    let missing_capabilities = capabilities.filter_map(|capability| {
        Some((capability.name.clone(), capability.unavailable_reason.clone()?))
    });
    MeasuredMachine {
        id,
        name: node.name.clone(),
        wall_ms,
        device_count: u16::try_from(node.inventory.devices.len()).unwrap_or(u16::MAX),
        missing_capabilities: missing_capabilities.collect(),
    }
}
