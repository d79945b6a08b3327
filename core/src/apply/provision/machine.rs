//! Drains, reboots and deletions of machines.

use super::validation::clipped_reason;
use crate::apply::Context;
use crate::command::{Actor, DrainPlan, Object, Rejection, Reply};
use crate::detail::{self, Detail};
use crate::feature;
use crate::limits::ARBITER_EXIT_MS;
use crate::provision::{Machine, MachinePhase, Reason, RunningJobs};
use crate::state::{State, Timer};
use yard_common::id::{MachineId, NodeId};
use yard_common::state::NodeState;

/// The minimum by which a restore advances a machine's drain number.
const RESTORE_DRAINS_LEAST: u32 = 1 << 16;

impl State {
    pub(super) fn drain_machine(
        &mut self,
        context: &mut Context,
        id: MachineId,
        reason: &Reason,
        running: RunningJobs,
    ) -> Result<Reply, Rejection> {
        let machine = self.machine(id)?;
        let node = machine.node.filter(|_| machine.phase < MachinePhase::Deleting);
        let node = node.ok_or_else(|| wrong_phase(id, machine))?;
        if *reason == Reason::Idle && !self.nodes[node].is_idle() {
            return Err(Rejection::InUse(Object::Machine(id), detail::machine_busy()));
        }
        // The autoscaler cancels its own drains when it needs the machine again.
        let reason = match machine.reason {
            Some(Reason::Operator) if machine.phase == MachinePhase::Draining => Reason::Operator,
            _ => clipped_reason(reason),
        };
        if machine.phase == MachinePhase::Joined {
            self.note_repair(context, id, &reason);
            self.note_departure(context, id, &reason);
            let machine = self.enter_phase(context, id, MachinePhase::Draining);
            machine.drains = machine.drains.saturating_add(1);
            self.timers.set(context.in_ms(ARBITER_EXIT_MS), Timer::Machine(id));
        }
        self.note_error(context, id, &reason);
        self.change_machine(context, id).reason = Some(reason);
        self.empty_node(context, id, node, running);
        Ok(Reply::Done)
    }

    /// Closes a machine's node to new jobs, and stops its running jobs unless `running` is `Wait`.
    fn empty_node(
        &mut self,
        context: &mut Context,
        id: MachineId,
        node: NodeId,
        running: RunningJobs,
    ) {
        self.change_machine(context, id).running = Some(running);
        let deadline_ms = (running != RunningJobs::Wait).then_some(0);
        let reason = detail::MACHINE_REMOVAL.into();
        self.begin_drain(context, node, &DrainPlan { in_ms: 0, deadline_ms, reason });
    }

    pub(in crate::apply) fn keep_machine(
        &mut self,
        context: &mut Context,
        id: MachineId,
    ) -> Result<Reply, Rejection> {
        let machine = self.machine(id)?;
        let node = machine.node.filter(|_| machine.phase == MachinePhase::Draining);
        let node = node.ok_or_else(|| wrong_phase(id, machine))?;
        let answer = self.nodes[node].facts.evacuation.as_ref();
        let answer = answer.filter(|answer| answer.drain == machine.drains);
        let unsaved = answer.and_then(|answer| answer.unsaved.clone());
        let is_kept = unsaved.is_some() && self.feature_level >= feature::BUDGETS;
        let machine = self.enter_phase(context, id, MachinePhase::Joined);
        machine.reason = None;
        machine.unsaved = unsaved;
        machine.kept_since_ms = is_kept.then(|| machine.kept_since_ms.unwrap_or(context.now_ms));
        machine.idle_since_ms = machine.idle_since_ms.map(|_| context.now_ms);
        self.forget_drain(node);
        context.changed(Object::Node(node));
        Ok(Reply::Done)
    }

    pub(super) fn delete_machine(
        &mut self,
        context: &mut Context,
        id: MachineId,
        reason: &Reason,
        force: bool,
    ) -> Result<Reply, Rejection> {
        let machine = self.machine(id)?;
        if machine.phase >= MachinePhase::Deleting {
            return Ok(Reply::Done);
        }
        if !force && !self.may_delete(machine) {
            let what = detail::machine_not_drained(&machine.name);
            return Err(Rejection::InUse(Object::Machine(id), what));
        }
        if machine.phase != MachinePhase::Draining {
            self.note_repair(context, id, reason);
        }
        self.begin_deletion(context, id, clipped_reason(reason));
        Ok(Reply::Done)
    }

    /// Marks a machine for deletion by its provider. Its join token is no longer accepted.
    pub(in crate::apply) fn begin_deletion(
        &mut self,
        context: &mut Context,
        id: MachineId,
        reason: Reason,
    ) {
        let was_draining = self.machines[id].phase == MachinePhase::Draining;
        self.note_error(context, id, &reason);
        self.note_failed_machine(context, id, &reason);
        if !was_draining {
            self.note_departure(context, id, &reason);
        }
        self.settle_excuses(context, id, reason.is_fault());
        let machine = self.enter_phase(context, id, MachinePhase::Deleting);
        machine.reason = Some(reason);
        machine.unsaved = None;
        let Some(node) = machine.node else { return };
        let machine = &self.machines[id];
        let is_running = self.nodes[node].state == NodeState::Up && machine.counts_toward_max();
        let running = match machine.running {
            Some(RunningJobs::Terminate) if was_draining => RunningJobs::Terminate,
            _ if is_running => RunningJobs::Requeue,
            // Its jobs end as lost, not as drained.
            _ => RunningJobs::Wait,
        };
        self.empty_node(context, id, node, running);
    }

    /// Records an operator's confirmation that a VM is gone, when its provider cannot delete it.
    pub(super) fn forget_machine(
        &mut self,
        context: &mut Context,
        id: MachineId,
    ) -> Result<Reply, Rejection> {
        let machine = self.machine(id)?;
        let object = Object::Machine(id);
        if machine.phase < MachinePhase::Deleting {
            return Err(Rejection::WrongState(object, detail::machine_not_deleting(&machine.name)));
        }
        if machine.node.is_some_and(|node| self.nodes[node].state == NodeState::Up) {
            return Err(Rejection::WrongState(object, detail::machine_alive()));
        }
        if machine.is_live() {
            self.finish_deletion(context, id);
        }
        Ok(Reply::Done)
    }

    /// Records that a VM was deleted. Its node is removed once no gang has a share there.
    pub(super) fn finish_deletion(&mut self, context: &mut Context, id: MachineId) {
        self.power_off(context, id);
        self.enter_phase(context, id, MachinePhase::Deleted);
        self.update_meter(context, id);
        self.note_wasted_cost(context, id);
        self.note_freed_quota(context, id);
        let machine = &mut self.machines[id];
        let time = machine.time(context.now_ms);
        let pool = machine.pool;
        let node = machine.node;
        machine.bootstrap.servers = Vec::new();
        self.managed_pools[pool].past = self.managed_pools[pool].past.plus(time);
        self.machine_index.live.remove(&(pool, id));
        match node {
            Some(node) => self.rolls.note_deleted(node),
            None => _ = self.machine_index.deleted.insert((context.now_ms, id), ()),
        }
    }

    /// Declares the node of a stopped VM dead, so that no attempt waits for it.
    pub(super) fn power_off(&mut self, context: &mut Context, id: MachineId) {
        if let Some(node) = self.machines[id].node {
            self.declare_dead(context, node);
        }
    }

    pub(super) fn reboot_machine(
        &mut self,
        context: &mut Context,
        id: MachineId,
        reason: &Reason,
    ) -> Result<Reply, Rejection> {
        let machine = self.machine(id)?;
        if machine.phase == MachinePhase::Requested || machine.phase >= MachinePhase::Deleting {
            return Err(wrong_phase(id, machine));
        }
        if machine.reboots > machine.reboots_done {
            return Err(Rejection::Stale(Object::Machine(id)));
        }
        let reason = clipped_reason(reason);
        self.note_repair(context, id, &reason);
        self.note_error(context, id, &reason);
        let machine = self.change_machine(context, id);
        machine.reboots = machine.reboots.saturating_add(1);
        machine.rebooted_ms = Some(context.now_ms);
        // The reason of a drain decides how it ends.
        if machine.phase != MachinePhase::Draining {
            machine.reason = Some(reason);
        }
        Ok(Reply::Done)
    }

    /// Links a machine to the node as which its agent has joined.
    pub(in crate::apply) fn link_machine(
        &mut self,
        context: &mut Context,
        id: MachineId,
        node: NodeId,
    ) {
        self.note_available(id);
        let machine = self.enter_phase(context, id, MachinePhase::Joined);
        machine.node = Some(node);
        machine.created_ms.get_or_insert(context.now_ms);
        // A reboot for not joining is no longer needed.
        machine.reboots_done = machine.reboots;
    }

    /// Fails if a machine's node must keep its drain. `shortens` means that the change only makes
    /// the drain earlier.
    pub(in crate::apply) fn check_drain_change(
        &self,
        node: NodeId,
        shortens: bool,
    ) -> Result<(), Rejection> {
        let Some(id) = self.node(node)?.machine else { return Ok(()) };
        let machine = &self.machines[id];
        match machine.phase {
            MachinePhase::Requested | MachinePhase::Booting | MachinePhase::Joined => Ok(()),
            MachinePhase::Draining if shortens => Ok(()),
            MachinePhase::Draining | MachinePhase::Deleting | MachinePhase::Deleted => {
                Err(wrong_phase(id, machine))
            }
        }
    }

    /// After a restore, an agent may hold the answer to a drain that the backup does not know. That
    /// answer must match no later drain: the node may have new outputs by then.
    pub(in crate::apply) fn skip_drain_numbers(&mut self) {
        let live: Vec<_> = self.machine_index.live.iter().map(|((_, id), ())| *id).collect();
        for id in live {
            let drains = &mut self.machines[id].drains;
            *drains = drains.saturating_add(RESTORE_DRAINS_LEAST).max(self.incarnation.0);
        }
    }

    pub(super) fn enter_phase(
        &mut self,
        context: &mut Context,
        id: MachineId,
        phase: MachinePhase,
    ) -> &mut Machine {
        let machine = self.change_machine(context, id);
        machine.phase = phase;
        machine.phase_ms = context.now_ms;
        machine.retrying = None;
        machine
    }

    /// Records why a machine stops counting toward its pool's size, before a replacement is
    /// ordered.
    fn note_departure(&mut self, context: &mut Context, id: MachineId, reason: &Reason) {
        self.note_early_loss(context, id, reason);
        self.note_gang_failure(context, id, reason);
    }

    /// Counts an action toward the pool's repair rate limit, if the leader takes it for a fault.
    fn note_repair(&mut self, context: &Context, id: MachineId, reason: &Reason) {
        if context.actor == Actor::Leader && reason.is_fault() {
            self.pool_of(id).note_repair(context.now_ms);
        }
    }
}

fn wrong_phase(id: MachineId, machine: &Machine) -> Rejection {
    let state: Detail = match machine.phase {
        MachinePhase::Requested | MachinePhase::Booting => detail::machine_not_joined(),
        MachinePhase::Joined => detail::machine_not_draining(),
        MachinePhase::Draining => detail::machine_draining(&machine.name),
        MachinePhase::Deleting | MachinePhase::Deleted => detail::machine_deleting(),
    };
    Rejection::WrongState(Object::Machine(id), state)
}
