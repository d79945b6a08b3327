//! Changes of a machine's phase: its join, drains, reboots and deletion.
//!
//! Each drain requests an evacuation. The machine's *evacuation number* identifies the latest
//! request, and the agent reports that number with its result.

use super::validation::truncated_reason;
use crate::apply::Context;
use crate::command::{Actor, DrainSchedule, Object, Rejection, Reply};
use crate::detail::{self, Detail};
use crate::feature;
use crate::limits::ARBITER_REMOVAL_TIMEOUT_MS;
use crate::provision::{DrainPolicy, Machine, MachinePhase, RebootOrRemovalReason};
use crate::state::{State, Timer};
use yard_common::id::{MachineId, NodeId};
use yard_common::state::NodeState;

/// A restore advances each machine's evacuation number by at least this much.
const RESTORE_EVACUATION_NUMBER_GAP_MIN: u32 = 1 << 16;

impl State {
    pub(super) fn drain_machine(
        &mut self,
        context: &mut Context,
        id: MachineId,
        reason: &RebootOrRemovalReason,
        drain_policy: DrainPolicy,
    ) -> Result<Reply, Rejection> {
        let machine = self.machine(id)?;
        let node = machine.node.filter(|_| machine.phase < MachinePhase::Deleting);
        let node = node.ok_or_else(|| wrong_phase_rejection(id, machine))?;
        if *reason == RebootOrRemovalReason::Idle && !self.nodes[node].is_idle() {
            return Err(Rejection::InUse(Object::Machine(id), detail::machine_busy()));
        }
        // An operator's drain keeps its reason. Otherwise the autoscaler would mistake the drain
        // for one of its own, and cancel the drain when the machine is needed again.
        let reason = match machine.reason {
            Some(RebootOrRemovalReason::Operator) if machine.phase == MachinePhase::Draining => {
                RebootOrRemovalReason::Operator
            }
            _ => truncated_reason(reason),
        };
        if machine.phase == MachinePhase::Joined {
            self.count_machine_repair(context, id, &reason);
            self.record_machine_departure(context, id, &reason);
            let machine = self.enter_phase(context, id, MachinePhase::Draining);
            machine.evacuation_number = machine.evacuation_number.saturating_add(1);
            // The machine is deleted only after it has left the arbiter set, or after this timeout.
            self.timers.set(
                context.now_plus_ms(ARBITER_REMOVAL_TIMEOUT_MS),
                Timer::ArbiterRemovalTimeout(id),
            );
        }
        self.record_pool_error(context, id, &reason);
        self.machine_mut_and_notify(context, id).reason = Some(reason);
        self.drain_machine_node(context, id, node, drain_policy);
        Ok(Reply::Done)
    }

    /// Closes a machine's node to new jobs, and stops its running jobs unless `drain_policy` is
    /// `Wait`.
    fn drain_machine_node(
        &mut self,
        context: &mut Context,
        id: MachineId,
        node: NodeId,
        drain_policy: DrainPolicy,
    ) {
        self.machine_mut_and_notify(context, id).last_drain_policy = Some(drain_policy);
        let grace_ms = (drain_policy != DrainPolicy::Wait).then_some(0);
        let reason = detail::DRAIN_REASON_MACHINE_REMOVAL.into();
        self.begin_drain(context, node, &DrainSchedule { delay_ms: 0, grace_ms, reason });
    }

    /// Cancels a machine's drain, and records any data that its node could not evacuate.
    pub(in crate::apply) fn cancel_machine_drain(
        &mut self,
        context: &mut Context,
        id: MachineId,
    ) -> Result<Reply, Rejection> {
        let machine = self.machine(id)?;
        let node = machine.node.filter(|_| machine.phase == MachinePhase::Draining);
        let node = node.ok_or_else(|| wrong_phase_rejection(id, machine))?;
        let evacuation = self.nodes[node].inventory.evacuation.as_ref();
        let evacuation =
            evacuation.filter(|evacuation| evacuation.number == machine.evacuation_number);
        let unsaved_data = evacuation.and_then(|evacuation| evacuation.unsaved_data.clone());
        let is_kept_for_data =
            unsaved_data.is_some() && self.feature_level >= feature::replay::BUDGETS;
        let machine = self.enter_phase(context, id, MachinePhase::Joined);
        machine.reason = None;
        machine.unsaved_data = unsaved_data;
        machine.deletion_postponed_since_ms =
            is_kept_for_data.then(|| machine.deletion_postponed_since_ms.unwrap_or(context.now_ms));
        machine.idle_since_ms = machine.idle_since_ms.map(|_| context.now_ms);
        self.remove_drain(node);
        context.emit_changed(Object::Node(node));
        Ok(Reply::Done)
    }

    /// Begins a machine's deletion, which its provider carries out. Unless `is_forced`, the machine
    /// must be safe to delete.
    pub(super) fn request_machine_deletion(
        &mut self,
        context: &mut Context,
        id: MachineId,
        reason: &RebootOrRemovalReason,
        is_forced: bool,
    ) -> Result<Reply, Rejection> {
        let machine = self.machine(id)?;
        if machine.phase >= MachinePhase::Deleting {
            return Ok(Reply::Done);
        }
        if !is_forced && !self.may_delete(machine) {
            let problem = detail::machine_not_drained(&machine.name);
            return Err(Rejection::InUse(Object::Machine(id), problem));
        }
        if machine.phase != MachinePhase::Draining {
            self.count_machine_repair(context, id, reason);
        }
        self.begin_deletion(context, id, truncated_reason(reason));
        Ok(Reply::Done)
    }

    /// Marks a machine for deletion by its provider. Its join token is no longer accepted.
    pub(in crate::apply) fn begin_deletion(
        &mut self,
        context: &mut Context,
        id: MachineId,
        reason: RebootOrRemovalReason,
    ) {
        let was_draining = self.machines[id].phase == MachinePhase::Draining;
        self.record_pool_error(context, id, &reason);
        self.record_failed_machine(context, id, &reason);
        if !was_draining {
            self.record_machine_departure(context, id, &reason);
        }
        self.settle_provisional_retries(context, id, reason.is_machine_fault());
        let machine = self.enter_phase(context, id, MachinePhase::Deleting);
        machine.reason = Some(reason);
        machine.unsaved_data = None;
        let Some(node) = machine.node else { return };
        let machine = &self.machines[id];
        // A machine that is being deleted counts toward its pool's maximum size only if its VM may
        // still be running.
        let is_vm_running = self.nodes[node].state == NodeState::Up && machine.counts_toward_max();
        let drain_policy = match machine.last_drain_policy {
            Some(DrainPolicy::Terminate) if was_draining => DrainPolicy::Terminate,
            _ if is_vm_running => DrainPolicy::Requeue,
            // The VM is not running, so its jobs must end as lost, not as drained.
            _ => DrainPolicy::Wait,
        };
        self.drain_machine_node(context, id, node, drain_policy);
    }

    /// Records an operator's confirmation that a VM no longer exists, when its provider cannot
    /// delete it.
    pub(super) fn confirm_machine_deleted(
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
        if machine.may_exist() {
            self.finish_deletion(context, id);
        }
        Ok(Reply::Done)
    }

    /// Records that a VM was deleted. Its node is removed once no gang has an assignment there.
    pub(super) fn finish_deletion(&mut self, context: &mut Context, id: MachineId) {
        self.declare_machine_node_dead(context, id);
        self.enter_phase(context, id, MachinePhase::Deleted);
        self.update_meter(context, id);
        self.record_wasted_cost(context, id);
        self.resume_gangs_paused_by_quota(context, id);
        let machine = &mut self.machines[id];
        let machine_time = machine.time_and_cost(context.now_ms);
        let pool = machine.pool;
        let node = machine.node;
        machine.first_boot_inputs.coordinator_addresses = Vec::new();
        self.managed_pools[pool].deleted_machine_totals =
            self.managed_pools[pool].deleted_machine_totals.plus(machine_time);
        self.machine_index.not_deleted.remove(&(pool, id));
        // A machine that still has a node enters the `deleted` index later, when that node is
        // removed.
        match node {
            Some(node) => self.arbiter_sets.record_deletion(node),
            None => _ = self.machine_index.deleted.insert((context.now_ms, id), ()),
        }
    }

    /// Declares the node of a stopped VM dead, so that no attempt waits for it.
    pub(super) fn declare_machine_node_dead(&mut self, context: &mut Context, id: MachineId) {
        if let Some(node) = self.machines[id].node {
            self.declare_dead(context, node);
        }
    }

    /// Requests a reboot of a machine, which its provider carries out.
    pub(super) fn request_machine_reboot(
        &mut self,
        context: &mut Context,
        id: MachineId,
        reason: &RebootOrRemovalReason,
    ) -> Result<Reply, Rejection> {
        let machine = self.machine(id)?;
        if machine.phase == MachinePhase::Requested || machine.phase >= MachinePhase::Deleting {
            return Err(wrong_phase_rejection(id, machine));
        }
        if machine.reboots_requested > machine.reboots_done {
            return Err(Rejection::Stale(Object::Machine(id)));
        }
        let reason = truncated_reason(reason);
        self.count_machine_repair(context, id, &reason);
        self.record_pool_error(context, id, &reason);
        let machine = self.machine_mut_and_notify(context, id);
        machine.reboots_requested = machine.reboots_requested.saturating_add(1);
        machine.reboot_requested_at_ms = Some(context.now_ms);
        // A draining machine keeps the reason of its drain, which decides how that drain ends.
        if machine.phase != MachinePhase::Draining {
            machine.reason = Some(reason);
        }
        Ok(Reply::Done)
    }

    /// Links a machine to the node that its agent has just registered.
    pub(in crate::apply) fn link_machine(
        &mut self,
        context: &mut Context,
        id: MachineId,
        node: NodeId,
    ) {
        self.end_offering_backoff(id);
        let machine = self.enter_phase(context, id, MachinePhase::Joined);
        machine.node = Some(node);
        machine.created_at_ms.get_or_insert(context.now_ms);
        // Cancel any reboot that was requested because the agent had not joined.
        machine.reboots_done = machine.reboots_requested;
    }

    /// Rejects a change of a node's drain while its machine is being removed. A draining machine
    /// still allows an immediate change: a drain that starts now, or an undrain.
    pub(in crate::apply) fn check_drain_change(
        &self,
        node: NodeId,
        is_immediate: bool,
    ) -> Result<(), Rejection> {
        let Some(id) = self.node(node)?.machine else { return Ok(()) };
        let machine = &self.machines[id];
        match machine.phase {
            MachinePhase::Requested | MachinePhase::Booting | MachinePhase::Joined => Ok(()),
            MachinePhase::Draining if is_immediate => Ok(()),
            MachinePhase::Draining | MachinePhase::Deleting | MachinePhase::Deleted => {
                Err(wrong_phase_rejection(id, machine))
            }
        }
    }

    /// Advances the evacuation number of each machine after a restore. An agent may still have the
    /// result of an evacuation that began after the backup. That result must not be mistaken for
    /// the result of a later evacuation: the node may have new outputs by then.
    pub(in crate::apply) fn skip_evacuation_numbers(&mut self) {
        let undeleted_machines: Vec<_> =
            self.machine_index.not_deleted.iter().map(|((_, id), ())| *id).collect();
        for id in undeleted_machines {
            let evacuation_number = &mut self.machines[id].evacuation_number;
            // Use the incarnation as a lower bound. It derives from the wall time of the restore,
            // so a later restore of the same backup gets still higher numbers.
            *evacuation_number = evacuation_number
                .saturating_add(RESTORE_EVACUATION_NUMBER_GAP_MIN)
                .max(self.incarnation.0);
        }
    }

    /// Moves a machine to `phase`, notifies watchers, and returns the machine for further changes.
    pub(super) fn enter_phase(
        &mut self,
        context: &mut Context,
        id: MachineId,
        phase: MachinePhase,
    ) -> &mut Machine {
        let machine = self.machine_mut_and_notify(context, id);
        machine.phase = phase;
        machine.phase_since_ms = context.now_ms;
        machine.last_retried_error = None;
        machine
    }

    /// Called when a machine starts to drain, or is deleted without a drain. Records whether that
    /// is an early loss, and whether it is a failure for the gang that waits for the machine. Both
    /// must be recorded before a replacement is ordered.
    fn record_machine_departure(
        &mut self,
        context: &mut Context,
        id: MachineId,
        reason: &RebootOrRemovalReason,
    ) {
        self.record_early_loss_or_survival(context, id, reason);
        self.record_gang_machine_removal(context, id, reason);
    }

    /// Counts a drain, reboot or deletion toward the pool's rate limit for repairs of machines, if
    /// the leader initiated it because of a fault.
    fn count_machine_repair(
        &mut self,
        context: &Context,
        id: MachineId,
        reason: &RebootOrRemovalReason,
    ) {
        if context.actor == Actor::Leader && reason.is_machine_fault() {
            self.pool_of_machine_mut(id).record_machine_repair(context.now_ms);
        }
    }
}

fn wrong_phase_rejection(id: MachineId, machine: &Machine) -> Rejection {
    let problem: Detail = match machine.phase {
        MachinePhase::Requested | MachinePhase::Booting => detail::machine_not_joined(),
        MachinePhase::Joined => detail::machine_not_draining(),
        MachinePhase::Draining => detail::machine_draining(&machine.name),
        MachinePhase::Deleting | MachinePhase::Deleted => detail::machine_deleting(),
    };
    Rejection::WrongState(Object::Machine(id), problem)
}
