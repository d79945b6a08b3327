//! Keeps a machine's record, and the facts about its shape, in sync with its node.

use crate::apply::Context;
use crate::command::Object;
use crate::event::Event;
use crate::feature;
use crate::limits::{
    ARBITER_EXIT_MS, DELETED_MACHINE_MS, DELETED_MACHINES_MAX, FORGET_PER_APPLY_MAX,
    UNCONFIRMED_SHAPE_MS,
};
use crate::provision::{MachinePhase, Measurement, Resources, ShapeFacts};
use crate::state::{Node, State, Timer};
use yard_common::id::{MachineId, NodeId, PoolId};
use yard_common::state::NodeState;

impl State {
    /// Updates the machines whose nodes a command has changed, and drops old records.
    pub(in crate::apply) fn settle_machines(&mut self, context: &mut Context) {
        if self.machines.is_empty() {
            return;
        }
        // Every change of a node's allocations produces a `Desired` event.
        let changed = context.events.iter().filter_map(|event| {
            let (Event::Changed(Object::Node(node))
            | Event::Node { node, .. }
            | Event::Desired { node, .. }) = event
            else {
                return None;
            };
            Some((self.nodes.get(*node)?.machine?, *node))
        });
        let mut changed: Vec<(MachineId, NodeId)> = changed.collect();
        changed.sort_unstable();
        changed.dedup();
        for (id, node) in changed {
            if self.machines[id].is_live() {
                self.sync_machine_health(context, id, node);
                self.sync_machine_load(context, id, node);
                self.update_meter(context, id);
            } else if self.nodes[node].is_idle() {
                self.drop_node(context, node);
                self.machines[id].node = None;
                self.machine_index.deleted.insert((self.machines[id].phase_ms, id), ());
            }
        }
        self.settle_jobs(context);
        self.prune_machines(context.now_ms);
    }

    fn sync_machine_health(&mut self, context: &mut Context, id: MachineId, node: NodeId) {
        if self.nodes[node].state == NodeState::Up {
            // The machine was not reclaimed after all.
            self.settle_excuses(context, id, true);
        }
        let machine = &self.machines[id];
        let node = &self.nodes[node];
        let is_new = machine.ready_ms.is_none();
        if is_new && !(node.has_connected() && node.takes_work(context.now_ms)) {
            return;
        }
        let is_healthy = self.is_healthy(id, node);
        if !is_new && is_healthy == machine.unhealthy_since_ms.is_none() {
            return;
        }
        let machine = self.change_machine(context, id);
        machine.ready_ms.get_or_insert(context.now_ms);
        machine.unhealthy_since_ms = (!is_healthy).then_some(context.now_ms);
        if is_healthy {
            // A reboot that is still pending would only kill its next jobs.
            machine.reboots_done = machine.reboots;
            self.measure_shape(context, id);
        }
        if is_healthy && is_new && self.managed_pools[self.machines[id].pool].failures > 0 {
            self.pool_of(id).reset_failures();
        }
    }

    /// Whether a node is reachable, takes jobs unless it is drained, and has all of its GPUs.
    fn is_healthy(&self, id: MachineId, node: &Node) -> bool {
        let shapes = &self.managed_pools[self.machines[id].pool].shapes;
        let measured = self.shape_of(id).and_then(|index| shapes[index].measured.as_ref());
        let devices = &node.facts.devices;
        node.state == NodeState::Up
            && !(node.cordoned || node.unwell || node.setup_due)
            && devices.iter().all(|device| device.healthy)
            && measured.is_none_or(|measured| usize::from(measured.gpus) <= devices.len())
    }

    /// The position of a machine's shape, if its pool would still order a machine like it.
    fn shape_of(&self, id: MachineId) -> Option<usize> {
        let machine = &self.machines[id];
        let pool = &self.managed_pools[machine.pool];
        pool.shape_position(&machine.offering.shape).filter(|_| pool.is_representative(id, machine))
    }

    fn sync_machine_load(&mut self, context: &mut Context, id: MachineId, node: NodeId) {
        let machine = &self.machines[id];
        let now_ms = context.now_ms;
        let is_busy = !self.nodes[node].is_idle();
        let is_idle = !is_busy && machine.ready_ms.is_some();
        if is_busy == machine.busy_since_ms.is_some() && is_idle == machine.idle_since_ms.is_some()
        {
            return;
        }
        let machine = self.change_machine(context, id);
        machine.busy_ms += machine.busy_since_ms.map_or(0, |since_ms| now_ms - since_ms);
        machine.busy_since_ms = is_busy.then_some(now_ms);
        machine.idle_since_ms = is_idle.then_some(now_ms);
        machine.kept_since_ms = machine.kept_since_ms.filter(|_| !is_busy);
        if is_idle && machine.phase == MachinePhase::Draining {
            self.timers.set(context.in_ms(ARBITER_EXIT_MS), Timer::Machine(id));
        }
    }

    /// A ready and healthy machine defines its shape: the next one will be most like it. A machine
    /// with fewer GPUs than an earlier one is not healthy, so it never shrinks the shape.
    pub(in crate::apply) fn measure_shape(&mut self, context: &mut Context, id: MachineId) {
        let machine = &self.machines[id];
        let Some(node) = machine.node else { return };
        if machine.ready_ms.is_none() || !machine.is_live() {
            return;
        }
        let node = &self.nodes[node];
        let index = self.shape_of(id).filter(|_| self.is_healthy(id, node));
        let Some(index) = index else { return };
        let pool_id = machine.pool;
        let pool = &self.managed_pools[machine.pool];
        let old = &pool.shapes[index];
        let new = Resources::of(&node.facts);
        let expected = pool.estimate(&machine.offering.shape).map_or(0, |estimate| estimate.gpus);
        let is_same_count = old.measured.as_ref().is_some_and(|old| old.gpus == new.gpus);
        let unconfirmed = if is_same_count {
            old.unconfirmed.filter(|(reporter, _)| *reporter == id)
        } else {
            (new.gpus < expected).then(|| (id, context.in_ms(UNCONFIRMED_SHAPE_MS)))
        };
        let is_known = old.measured.as_ref() == Some(&new);
        let source =
            old.source.clone().filter(|source| is_known && source.id >= id).or_else(|| {
                let is_recorded = self.feature_level >= feature::BUDGETS;
                is_recorded.then(|| measurement(id, node, context.wall_ms))
            });
        let described = old.described.clone();
        let facts = ShapeFacts { described, measured: Some(new), unconfirmed, source };
        if facts == *old {
            return;
        }
        if let Some((_, until_ms)) = unconfirmed {
            self.timers.set(until_ms, Timer::Shapes(pool_id));
        }
        self.managed_pools[pool_id].shapes[index] = facts;
        // Measuring takes time for each node of the pool, and every new machine becomes the source.
        if !is_known || self.feature_level < feature::BUDGETS {
            self.measure_pool(pool_id);
        }
        // This event reaches every agent, so small differences between machines do not send it.
        if !is_same_count {
            context.changed(Object::Pool(pool_id));
        }
    }

    /// Discards measurements of a pool, if it is managed: all, or those that have expired.
    pub(in crate::apply) fn forget_measurements(
        &mut self,
        context: &mut Context,
        id: PoolId,
        forget_all: bool,
    ) {
        let Some(pool) = self.managed_pools.get_mut(&id) else { return };
        for facts in &mut pool.shapes {
            if forget_all
                || facts.unconfirmed.is_some_and(|(_, until_ms)| until_ms <= context.now_ms)
            {
                *facts = ShapeFacts { described: facts.described.take(), ..ShapeFacts::default() };
            }
        }
        self.measure_pool(id);
        context.changed(Object::Pool(id));
    }

    /// Reports that a draining machine may have become deletable without a change of its record.
    pub(in crate::apply) fn announce_draining(&self, context: &mut Context, id: MachineId) {
        if self.machines.get(&id).is_some_and(|machine| machine.phase == MachinePhase::Draining) {
            context.changed(Object::Machine(id));
        }
    }

    fn prune_machines(&mut self, now_ms: u64) {
        for _ in 0..FORGET_PER_APPLY_MAX {
            let deleted = &mut self.machine_index.deleted;
            let Some((&(at_ms, id), ())) = deleted.first() else { return };
            if now_ms < at_ms + DELETED_MACHINE_MS && deleted.len() <= DELETED_MACHINES_MAX {
                return;
            }
            deleted.remove(&(at_ms, id));
            if let Some(machine) = self.machines.remove(&id) {
                self.machine_index.names.remove(&machine.name);
            }
        }
    }
}

/// Records that a machine's node was measured.
fn measurement(id: MachineId, node: &Node, wall_ms: u64) -> Measurement {
    let capabilities = node.facts.capabilities.iter().flatten();
    let lacks = capabilities
        .filter_map(|capability| Some((capability.name.clone(), capability.lacks.clone()?)));
    Measurement {
        id,
        name: node.name.clone(),
        wall_ms,
        devices: u16::try_from(node.facts.devices.len()).unwrap_or(u16::MAX),
        lacks: lacks.collect(),
    }
}
