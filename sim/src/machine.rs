//! The simulated host of a node: its power state, its disk, its shims, and its agent.

use crate::clock::{Clock, Micros, US_PER_MS};
use crate::health::HealthChecks;
use crate::inventory_changes::InventoryChange;
use crate::machine_faults::MachineFaultKind;
use crate::message::{AgentWork, Event, Hello, Party, ShimWork};
use crate::shim::Shim;
use crate::simulated_agent::SimulatedAgent;
use crate::world::World;
use std::collections::BTreeMap;
use yard_common::Amounts;
use yard_common::Bytes;
use yard_common::gpu::GpuDevice;
use yard_common::id::{BootId, Generation, Sequence};
use yard_core::agent::{AssignmentId, Fence, Input, LeaseDeadlines, PersistentState, StateChange};
use yard_core::command::capability::{
    CHECKPOINT, FENCING, GANG_CONNECTIONS, MANAGED_CHECKPOINTS, SAVE, SECRETS,
};
use yard_core::command::{Capability, Inventory};
use yard_core::lease::ArbiterTerms;
use yard_core::locality::CacheEntry;

/// The port on which agents listen for each other.
const PEER_PORT: &str = "7101";

/// Whether a machine is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerState {
    /// The machine is running.
    On,
    /// The machine is paused, like a suspended VM. Its clocks keep advancing.
    Frozen,
    /// The machine is powered off.
    Off,
}

/// The simulated host of one node. Its index in `World::machines` equals the node's id.
#[derive(Debug)]
pub struct Machine {
    /// The node's name.
    pub name: String,
    pub power: PowerState,
    /// How many times the machine has booted.
    pub boot_count: u64,
    /// How many times the agent has reset its state after a disk rollback. The cluster sees each
    /// reset as another boot.
    pub state_reset_count: u64,
    /// The boot clock and the wall clock.
    pub clock: Clock,
    /// The number of CPUs, before any `inventory_change`.
    pub cpu_count: u64,
    /// The model of each GPU.
    pub gpu_models: Vec<&'static str>,
    /// Whether the agent is of the previous version, which reports no capabilities.
    pub has_old_agent: bool,
    /// Whether an agent of the current version reports that it supports managed checkpoints.
    pub supports_managed_checkpoints: bool,
    /// The generation of the node's desired set, as of the latest `CheckpointWork` message. Older
    /// messages are ignored, because a real agent cannot receive them: its control stream is
    /// ordered, and the leader confirms its leadership when the stream opens.
    pub checkpoint_work_generation: Generation,
    /// How the current inventory differs from the original hardware.
    pub inventory_change: InventoryChange,
    /// The status of the agent's health checks.
    pub health_checks: HealthChecks,
    /// The agent's flushed state.
    pub flushed_state: PersistentState,
    /// The node's arbiter set, and its own promises as an arbiter. They survive a power loss.
    pub arbiter_terms: Option<ArbiterTerms>,
    /// An earlier copy of `flushed_state`, which a disk rollback restores.
    pub earlier_flushed_state: Option<PersistentState>,
    /// Whether the disk was rolled back, and the agent has not detected that yet.
    pub has_rolled_back_disk: bool,
    /// Changes to the agent's state that are written but not flushed. They survive an agent crash,
    /// but not a power loss.
    pub unflushed_changes: Vec<StateChange>,
    /// The shims, including dead ones whose records remain.
    pub shims: BTreeMap<AssignmentId, Shim>,
    /// The lease's deadlines, which the agent publishes to its shims in shared memory.
    pub lease_deadlines: Option<LeaseDeadlines>,
    /// When the next check of the kill deadlines is scheduled, or the maximum value if none is.
    pub deadline_check_at_us: Micros,
    /// The agent, if it runs.
    pub agent: Option<SimulatedAgent>,
    /// The first message of a control stream from an earlier boot, which is still in the network,
    /// and its recipient.
    pub delayed_hello: Option<(Party, Hello)>,
    /// How many times an agent has started here. Events for an earlier agent process are ignored.
    pub agent_start_count: u32,
    /// Whether an agent has requested *maintenance*, a time window for its planned restart, and the
    /// leader has not yet confirmed that the agent is back.
    pub is_in_maintenance: bool,
    /// When the granted maintenance window ends. 0 once an agent has started again.
    pub maintenance_ends_at_us: Micros,
    /// When the agent last stopped for maintenance.
    pub maintenance_started_at_us: Micros,
    /// The events that became due while the machine was frozen.
    pub deferred_events: Vec<Event>,
    /// The cached job inputs, least recently used first.
    pub cached_inputs: Vec<CacheEntry>,
}

impl Machine {
    /// A machine that has never booted.
    #[must_use]
    pub fn new(
        machine_index: usize,
        clock: Clock,
        cpu_count: u64,
        gpu_models: Vec<&'static str>,
    ) -> Machine {
        Machine {
            name: format!("n{machine_index}"),
            power: PowerState::Off,
            boot_count: 0,
            state_reset_count: 0,
            clock,
            cpu_count,
            gpu_models,
            has_old_agent: false,
            supports_managed_checkpoints: false,
            checkpoint_work_generation: Generation(0),
            inventory_change: InventoryChange::NONE,
            health_checks: HealthChecks::default(),
            flushed_state: PersistentState::new(BootId::from_u128(1), Fence::NONE, Sequence(0)),
            arbiter_terms: None,
            earlier_flushed_state: None,
            has_rolled_back_disk: false,
            unflushed_changes: Vec::new(),
            shims: BTreeMap::new(),
            lease_deadlines: None,
            deadline_check_at_us: Micros::MAX,
            agent: None,
            delayed_hello: None,
            agent_start_count: 0,
            is_in_maintenance: false,
            maintenance_ends_at_us: 0,
            maintenance_started_at_us: 0,
            deferred_events: Vec::new(),
            cached_inputs: Vec::new(),
        }
    }

    /// The inventory that the machine's agent reports now.
    #[must_use]
    pub fn inventory(&self) -> Inventory {
        self.inventory_change.apply_to(self.original_inventory())
    }

    /// The inventory with which the machine joins. It is always valid, because a rejected join
    /// would shift the ids of later nodes, and each node's id must equal its machine's index.
    #[must_use]
    pub fn inventory_for_join(&self) -> Inventory {
        self.inventory_change.without_defect().apply_to(self.original_inventory())
    }

    fn original_inventory(&self) -> Inventory {
        let gib = 1u64 << 30;
        let build_device = |(position, model): (usize, &&str)| GpuDevice {
            uuid: format!("GPU-{}-{position}", self.name),
            model: (*model).to_string(),
            memory: Bytes(80 * gib),
            mig: None,
            healthy: true,
        };
        let names = [CHECKPOINT, MANAGED_CHECKPOINTS, FENCING, GANG_CONNECTIONS, SAVE, SECRETS];
        let is_supported =
            |name: &&str| *name != MANAGED_CHECKPOINTS || self.supports_managed_checkpoints;
        let capabilities = names.into_iter().filter(is_supported).map(|name| Capability {
            name: name.into(),
            details: if name == GANG_CONNECTIONS { PEER_PORT } else { "" }.into(),
            unavailable_reason: None,
        });
        Inventory {
            boot_id: BootId::from_u128(
                u128::from(self.state_reset_count) << 64 | u128::from(self.boot_count),
            ),
            amounts: Amounts {
                cpu_milli: self.cpu_count * 1_000,
                memory_bytes: self.cpu_count * 4 * gib,
                disk_bytes: 100 * gib,
            },
            devices: self.gpu_models.iter().enumerate().map(build_device).collect(),
            labels: vec![("rack".into(), format!("r{}", self.name.len() % 2))],
            address: self.name.clone(),
            version: if self.has_old_agent { "0.1.0" } else { "0.2.0" }.into(),
            conditions: self.conditions(),
            completed_health_check_number: self.health_checks.completed_number,
            setup: None,
            path_results: None,
            evacuation: None,
            capabilities: (!self.has_old_agent).then(|| capabilities.collect()),
        }
    }
}

impl World {
    /// Boots a machine that is powered off, and starts its agent.
    pub fn boot_machine(&mut self, machine_index: usize) {
        let now_us = self.now_us;
        let machine = &mut self.machines[machine_index];
        if machine.power != PowerState::Off {
            return;
        }
        machine.power = PowerState::On;
        machine.boot_count += 1;
        machine.clock.reboot(now_us);
        machine.lease_deadlines = None;
        machine.deadline_check_at_us = Micros::MAX;
        machine.deferred_events.clear();
        self.write_trace(|_| format!("machine {machine_index} boots"));
        self.start_agent(machine_index);
    }

    /// Powers a machine off abruptly. All processes die, and only flushed data and the shims'
    /// records survive.
    pub fn cut_power(&mut self, machine_index: usize) {
        if self.machines[machine_index].power == PowerState::Off {
            return;
        }
        self.write_trace(|_| format!("machine {machine_index} loses its power"));
        self.maybe_delay_hello(machine_index);
        self.machines[machine_index].power = PowerState::Off;
        self.ground_truth.record_momentary_fault(machine_index, MachineFaultKind::Reboot);
        self.machines[machine_index].agent = None;
        self.machines[machine_index].unflushed_changes.clear();
        self.maybe_lose_checkpoint_disk(machine_index);
        let assignment_ids: Vec<_> = self.machines[machine_index].shims.keys().copied().collect();
        for id in assignment_ids {
            let recorded_exit = None;
            self.end_processes(machine_index, id, recorded_exit);
            if let Some(shim) = self.machines[machine_index].shims.get_mut(&id) {
                shim.is_dead = true;
                shim.is_kill_requested = false;
            }
        }
    }

    /// Pauses a running machine.
    pub fn freeze_machine(&mut self, machine_index: usize) {
        if self.machines[machine_index].power == PowerState::On {
            self.machines[machine_index].power = PowerState::Frozen;
            self.ground_truth.record_freeze(machine_index, self.now_us);
            self.write_trace(|_| format!("machine {machine_index} freezes"));
        }
    }

    /// Resumes a frozen machine. It enforces expired deadlines before it does anything else.
    pub fn thaw_machine(&mut self, machine_index: usize) {
        if self.machines[machine_index].power != PowerState::Frozen {
            return;
        }
        self.machines[machine_index].power = PowerState::On;
        self.write_trace(|_| format!("machine {machine_index} thaws"));
        self.enforce_kill_deadlines(machine_index);
        self.step_agent(machine_index, Input::Tick);
        for event in std::mem::take(&mut self.machines[machine_index].deferred_events) {
            self.schedule_after(US_PER_MS, event);
        }
    }

    /// Returns whether a machine can handle an event now. If the machine is frozen, moves the event
    /// out of `event`, and defers it until the machine resumes.
    pub fn admit_or_defer_event(
        &mut self,
        machine_index: usize,
        event: &mut Option<Event>,
    ) -> bool {
        match self.machines[machine_index].power {
            PowerState::On => true,
            PowerState::Off => false,
            PowerState::Frozen => {
                self.machines[machine_index].deferred_events.extend(event.take());
                false
            }
        }
    }

    /// Kills the assignments whose kill deadline has passed, and schedules the next check.
    pub fn enforce_kill_deadlines(&mut self, machine_index: usize) {
        let now_us = self.now_us;
        let machine = &mut self.machines[machine_index];
        machine.deadline_check_at_us = Micros::MAX;
        // `expires_at_ms` is 0 until the machine's first lease.
        let Some(lease_deadlines) =
            machine.lease_deadlines.filter(|lease_deadlines| lease_deadlines.expires_at_ms > 0)
        else {
            return;
        };
        let now_ms = machine.clock.boot_ms(now_us);
        let mut expired_ids = Vec::new();
        for (id, shim) in &machine.shims {
            let kill_at_ms = shim.kill_deadline_ms(&lease_deadlines);
            if shim.is_active() && now_ms >= kill_at_ms {
                expired_ids.push(*id);
                if shim.created_at_ms >= kill_at_ms {
                    self.ground_truth.created_after_kill_deadline.insert(id.allocation);
                }
            }
        }
        self.freeze_or_resume_ranks(machine_index);
        for id in expired_ids {
            self.record_coverage("shim killed at its deadline");
            if self.machines[machine_index].shims[&id].isolation
                == yard_core::agent::Isolation::Strict
            {
                self.record_coverage("strict attempt killed at its deadline");
            }
            self.kill_assignment(machine_index, id);
        }
        self.schedule_deadline_check(machine_index);
    }

    /// Freezes the ranks whose deadline for that has passed, and resumes the others.
    fn freeze_or_resume_ranks(&mut self, machine_index: usize) {
        let machine = &mut self.machines[machine_index];
        let Some(lease) = machine.lease_deadlines.filter(|it| it.expires_at_ms > 0) else { return };
        let now_ms = machine.clock.boot_ms(self.now_us);
        for (id, shim) in machine.shims.iter_mut().filter(|(_, shim)| shim.is_active()) {
            shim.is_frozen = now_ms >= shim.freeze_deadline_ms(&lease);
            self.ground_truth.record_suspension(machine_index, *id, shim.is_frozen);
        }
    }

    /// Schedules a check for the earliest deadline, unless one is already scheduled by then.
    pub fn schedule_deadline_check(&mut self, machine_index: usize) {
        let machine = &mut self.machines[machine_index];
        let Some(lease_deadlines) =
            machine.lease_deadlines.filter(|lease_deadlines| lease_deadlines.expires_at_ms > 0)
        else {
            return;
        };
        let active_shims = machine.shims.values().filter(|shim| shim.is_active());
        let next_deadline_ms = |shim: &crate::shim::Shim| {
            let freeze_at_ms = (!shim.is_frozen).then(|| shim.freeze_deadline_ms(&lease_deadlines));
            shim.kill_deadline_ms(&lease_deadlines).min(freeze_at_ms.unwrap_or(u64::MAX))
        };
        let Some(due_at_ms) = active_shims.map(next_deadline_ms).min() else { return };
        let due_at_us = machine.clock.true_time_us(due_at_ms);
        if due_at_us < machine.deadline_check_at_us {
            machine.deadline_check_at_us = due_at_us;
            let boot_count = machine.boot_count;
            self.event_queue.schedule_at(
                due_at_us.max(self.now_us),
                Event::DeadlineCheck { machine_index, boot_count },
            );
        }
    }

    /// Publishes new lease deadlines to a machine's shims and its agent's automaton. Shims that
    /// were waiting for a lease start their next task.
    pub fn publish_lease_deadlines(&mut self, machine_index: usize, new_deadlines: LeaseDeadlines) {
        let machine = &mut self.machines[machine_index];
        let merged_deadlines = machine
            .lease_deadlines
            .map_or(new_deadlines, |old_deadlines| new_deadlines.merged_with(old_deadlines));
        if machine.lease_deadlines == Some(merged_deadlines) {
            return;
        }
        machine.lease_deadlines = Some(merged_deadlines);
        let waiting_ids: Vec<_> = machine
            .shims
            .iter()
            .filter(|(_, shim)| shim.is_ready_for_next_task())
            .map(|(id, _)| *id)
            .collect();
        for id in waiting_ids {
            self.start_next_task(machine_index, id);
        }
        self.freeze_or_resume_ranks(machine_index);
        self.step_agent(machine_index, Input::Lease(merged_deadlines));
        self.schedule_deadline_check(machine_index);
    }

    /// Schedules the next step of a shim's work.
    pub fn schedule_shim_work(
        &mut self,
        machine_index: usize,
        id: AssignmentId,
        wait_us: Micros,
        work: ShimWork,
    ) {
        let machine = &self.machines[machine_index];
        let Some(shim) = machine.shims.get(&id) else { return };
        let boot_count = machine.boot_count;
        let shim_generation = shim.generation;
        self.schedule_after(
            wait_us,
            Event::ShimTimer { machine_index, boot_count, id, shim_generation, work },
        );
    }

    /// Starts the periodic timers of a new agent.
    pub fn start_agent_timers(&mut self, machine_index: usize) {
        let start_count = self.machines[machine_index].agent_start_count;
        let stagger_us = self.rng.below(200 * US_PER_MS);
        self.schedule_after(
            stagger_us,
            Event::AgentTimer { machine_index, start_count, work: AgentWork::RenewLease },
        );
        self.schedule_after(
            stagger_us,
            Event::AgentTimer { machine_index, start_count, work: AgentWork::SendHello },
        );
        if self.scenario.has_managed_checkpoints {
            let work = AgentWork::CopyCheckpoints;
            self.schedule_after(stagger_us, Event::AgentTimer { machine_index, start_count, work });
        }
    }
}
