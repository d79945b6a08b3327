//! Agent maintenance: an agent requests a *maintenance window*, during which its node is not marked
//! `Lost`. The agent then stops, and later reports its return. That report is a request with a
//! duration of 0.

use crate::clock::US_PER_MS;
use crate::leader::{Proposal, Waiter};
use crate::message::{Event, FaultEvent, Message, Party};
use crate::simulated_agent::{PendingMaintenance, SimulatedAgent};
use crate::world::World;
use yard_common::id::NodeId;
use yard_core::agent::LeaseDeadlines;
use yard_core::command::{Actor, Command, NodeCommand};
use yard_core::lease::times::maintenance_until_ms;

impl World {
    /// Sends a connected agent's request for a maintenance window. The agent stops only once the
    /// window is granted.
    pub fn request_maintenance(&mut self, machine_index: usize) {
        let duration_ms = self.fault_rng.pick(&[3_000, 20_000, 60_000]);
        let machine = &mut self.machines[machine_index];
        let requested_at_ms = machine.clock.boot_ms(self.now_us);
        let Some(agent) = machine.agent.as_mut().filter(|agent| agent.is_connected()) else {
            return;
        };
        // Set the flag now: the leader may grant the window even if its response is lost.
        machine.is_in_maintenance = true;
        agent.pending_maintenance = Some(PendingMaintenance { requested_at_ms, duration_ms });
        let (stream_id, recipient) = agent.connection();
        self.send(
            Party::Machine(machine_index),
            recipient,
            Message::MaintenanceRequest { stream_id, duration_ms, ends_window: false },
        );
    }

    /// Reports an agent's return from maintenance. This repeats at each heartbeat until the leader
    /// confirms it. Current agents wait for a valid lease first, but those of the previous version
    /// do not. Here, the machines with an even index imitate the previous version.
    pub fn report_return_from_maintenance(&mut self, machine_index: usize) {
        let machine = &self.machines[machine_index];
        let now_ms = machine.clock.boot_ms(self.now_us);
        let acts_like_old_agent = machine_index.is_multiple_of(2);
        let should_report = |agent: &&SimulatedAgent| {
            machine.is_in_maintenance
                && agent.is_connected()
                && agent.pending_maintenance.is_none()
                && (acts_like_old_agent || agent.lease_holder.has_valid_lease(now_ms))
        };
        let Some(agent) = machine.agent.as_ref().filter(should_report) else { return };
        // The window must not end early while the machine's lease deadlines still let its ranks run
        // without a lease until `maintenance_until_ms`.
        let ends_window = machine
            .lease_deadlines
            .is_none_or(|lease_deadlines| lease_deadlines.maintenance_until_ms <= now_ms);
        let (stream_id, recipient) = agent.connection();
        self.send(
            Party::Machine(machine_index),
            recipient,
            Message::MaintenanceRequest { stream_id, duration_ms: 0, ends_window },
        );
    }

    /// Proposes an agent's request for a maintenance window. A duration of 0 reports the agent's
    /// return instead, and `ends_window` then also ends the current window.
    pub fn on_maintenance_request(
        &mut self,
        member_index: usize,
        machine_index: usize,
        stream_id: u64,
        duration_ms: u64,
        ends_window: bool,
    ) {
        let Some(leadership) = self.members[member_index].leadership_mut() else { return };
        if leadership
            .sessions
            .get(&machine_index)
            .is_none_or(|session| session.stream_id != stream_id)
        {
            return;
        }
        let node = NodeId(machine_index as u32);
        let command = Command::Node(match duration_ms {
            0 if !ends_window => NodeCommand::AgentReconnected(node),
            duration_ms => NodeCommand::SetMaintenance { node, duration_ms },
        });
        let waiter = Waiter::AgentMaintenance { machine_index, stream_id, duration_ms };
        self.enqueue_proposal(
            member_index,
            Proposal { actor: Actor::Node(node), request_id: None, command, waiter },
        );
    }

    /// Handles the leader's confirmation of a maintenance request, and stops the agent. With a
    /// duration of 0, the leader confirms the agent's return instead.
    pub fn on_maintenance_reply(&mut self, machine_index: usize, stream_id: u64, duration_ms: u64) {
        let machine = &mut self.machines[machine_index];
        let is_same_stream = |agent: &&mut SimulatedAgent| {
            let (current_stream_id, _) = agent.connection();
            current_stream_id == stream_id
        };
        let Some(agent) = machine.agent.as_mut().filter(is_same_stream) else { return };
        if duration_ms == 0 {
            machine.is_in_maintenance = false;
            return self.record_coverage("agent returned from maintenance");
        }
        let Some(request) =
            agent.pending_maintenance.filter(|request| request.duration_ms == duration_ms)
        else {
            return;
        };
        let ranks_may_run_until_ms = maintenance_until_ms(request.requested_at_ms, duration_ms);
        let lease_deadlines = agent.lease_holder.deadlines();
        if machine.shims.values().any(|shim| shim.is_active()) {
            self.publish_lease_deadlines(
                machine_index,
                LeaseDeadlines { maintenance_until_ms: ranks_may_run_until_ms, ..lease_deadlines },
            );
        }
        self.write_trace(|_| {
            format!("agent {machine_index} stops for a window of {duration_ms} ms")
        });
        self.machines[machine_index].agent = None;
        self.machines[machine_index].maintenance_ends_at_us = self.now_us + duration_ms * US_PER_MS;
        self.machines[machine_index].maintenance_started_at_us = self.now_us;
        // The node may be marked `Lost` as soon as the window ends. This event makes the simulator
        // update its record of the machine's faults at that moment.
        self.schedule_after(duration_ms * US_PER_MS, Event::Fault(FaultEvent::MaintenanceExpired));
        let downtime_us = self.rng.log_uniform(50, 40_000) * US_PER_MS;
        self.schedule_after(downtime_us, Event::Fault(FaultEvent::StartAgent(machine_index)));
    }
}
