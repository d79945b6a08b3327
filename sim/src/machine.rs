//! The simulated host of a node: its power state, its disk, its shims, and its agent.

use crate::agent_host::AgentHost;
use crate::clock::{Clock, MS, Us};
use crate::health::HealthChecks;
use crate::inventory::Change;
use crate::machine_faults::Kind;
use crate::message::{AgentWork, Event, Hello, Party, ShimWork};
use crate::shim::Shim;
use crate::world::World;
use std::collections::BTreeMap;
use yard_common::Amounts;
use yard_common::Bytes;
use yard_common::gpu::GpuDevice;
use yard_common::id::{BootId, Sequence};
use yard_core::agent::{AssignmentId, Change as DiskChange, Fence, Input, Lease, PersistentState};
use yard_core::command::capability::{CHECKPOINT, FENCING, GANG, LAUNCH, SAVE};
use yard_core::command::{Capability, Inventory};
use yard_core::lease::Terms;
use yard_core::locality::Kept;

/// The port on which agents listen for each other.
const PEER_PORT: &str = "7101";

/// Whether a machine is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Power {
    /// The machine is running.
    On,
    /// The machine is paused, like a suspended VM. Its clocks keep advancing.
    Frozen,
    /// The machine is powered off.
    Off,
}

/// The simulated host of the node whose id equals the machine's index.
#[derive(Debug)]
pub struct Machine {
    /// The node's name.
    pub name: String,
    pub power: Power,
    /// How often the machine has booted.
    pub boot: u64,
    /// How often the agent has reset its state after a disk rollback. The cluster sees each reset
    /// as another boot.
    pub begun_anew: u64,
    /// The boot clock and the wall clock.
    pub clock: Clock,
    /// The original number of CPUs.
    pub cpus: u64,
    /// The model of each GPU.
    pub gpus: Vec<&'static str>,
    /// Whether the agent is of the previous version, which reports no capabilities.
    pub is_older: bool,
    /// How the current inventory differs from the original hardware.
    pub change: Change,
    /// The progress of the agent's health checks.
    pub checks: HealthChecks,
    /// The agent's flushed state.
    pub disk: PersistentState,
    /// The node's arbiter set, and its own promises as an arbiter. They survive a power loss.
    pub terms: Option<Terms>,
    /// An earlier copy of `disk`, for a rollback.
    pub copy: Option<PersistentState>,
    /// Changes that are written and not flushed. They survive an agent crash, but not a power loss.
    pub noted: Vec<DiskChange>,
    /// The shims, including dead ones whose records remain.
    pub shims: BTreeMap<AssignmentId, Shim>,
    /// The lease's deadlines, which the agent publishes to its shims in shared memory.
    pub lease: Option<Lease>,
    /// When the next check of the kill deadlines is scheduled, or the maximum value if none is.
    pub deadline_us: Us,
    /// The agent, if it runs.
    pub agent: Option<AgentHost>,
    /// A hello of an earlier boot that is still in the network, and its recipient.
    pub delayed_hello: Option<(Party, Hello)>,
    /// How often an agent has started here. Events for an earlier agent process are ignored.
    pub agent_life: u32,
    /// Whether an agent has requested maintenance, and the leader has not yet confirmed its return.
    pub left: bool,
    /// When the granted maintenance window ends. 0 once an agent has started again.
    pub away_until_us: Us,
    /// When the agent last stopped for maintenance.
    pub away_from_us: Us,
    /// The events that became due while the machine was frozen.
    pub deferred: Vec<Event>,
    /// The cached job inputs, least recently used first.
    pub kept: Vec<Kept>,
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
            power: Power::Off,
            boot: 0,
            begun_anew: 0,
            clock,
            cpus: cpu_count,
            gpus: gpu_models,
            is_older: false,
            change: Change::NONE,
            checks: HealthChecks::default(),
            disk: PersistentState::new(BootId::from_u128(1), Fence::NONE, Sequence(0)),
            terms: None,
            copy: None,
            noted: Vec::new(),
            shims: BTreeMap::new(),
            lease: None,
            deadline_us: Us::MAX,
            agent: None,
            delayed_hello: None,
            agent_life: 0,
            left: false,
            away_until_us: 0,
            away_from_us: 0,
            deferred: Vec::new(),
            kept: Vec::new(),
        }
    }

    /// The inventory that the machine's agent reports now.
    #[must_use]
    pub fn inventory(&self) -> Inventory {
        let gib = 1u64 << 30;
        let device = |(position, model): (usize, &&str)| GpuDevice {
            uuid: format!("GPU-{}-{position}", self.name),
            model: (*model).to_string(),
            memory: Bytes(80 * gib),
            mig: None,
            healthy: true,
        };
        let capabilities = [CHECKPOINT, FENCING, GANG, LAUNCH, SAVE];
        let capabilities = capabilities.map(|name| Capability {
            name: name.into(),
            found: if name == GANG { PEER_PORT } else { "" }.into(),
            lacks: None,
        });
        let original_inventory = Inventory {
            boot: BootId::from_u128(u128::from(self.begun_anew) << 64 | u128::from(self.boot)),
            amounts: Amounts {
                cpu_milli: self.cpus * 1_000,
                memory_bytes: self.cpus * 4 * gib,
                disk_bytes: 100 * gib,
            },
            devices: self.gpus.iter().enumerate().map(device).collect(),
            labels: vec![("rack".into(), format!("r{}", self.name.len() % 2))],
            address: self.name.clone(),
            version: if self.is_older { "0.1.0" } else { "0.2.0" }.into(),
            conditions: self.conditions(),
            checked: self.checks.completed_number,
            setup: None,
            looked: None,
            evacuation: None,
            capabilities: (!self.is_older).then(|| capabilities.into()),
        };
        self.change.told(original_inventory)
    }
}

impl World {
    /// Boots a machine that is powered off, and starts its agent.
    pub fn boot_machine(&mut self, machine_index: usize) {
        let now_us = self.now_us;
        let machine = &mut self.machines[machine_index];
        if machine.power != Power::Off {
            return;
        }
        machine.power = Power::On;
        machine.boot += 1;
        machine.clock.boot(now_us);
        machine.lease = None;
        machine.deadline_us = Us::MAX;
        machine.deferred.clear();
        self.note(|_| format!("machine {machine_index} boots"));
        self.start_agent(machine_index);
    }

    /// Powers a machine off abruptly. All processes die, and only flushed data and the shims'
    /// records survive.
    pub fn cut_power(&mut self, machine_index: usize) {
        if self.machines[machine_index].power == Power::Off {
            return;
        }
        self.note(|_| format!("machine {machine_index} loses its power"));
        self.delay_hello(machine_index);
        self.machines[machine_index].power = Power::Off;
        self.truth.hit(machine_index, Kind::Boot);
        self.machines[machine_index].agent = None;
        self.machines[machine_index].noted.clear();
        let assignment_ids: Vec<_> = self.machines[machine_index].shims.keys().copied().collect();
        for id in assignment_ids {
            self.end_processes(machine_index, id, None);
            if let Some(shim) = self.machines[machine_index].shims.get_mut(&id) {
                shim.dead = true;
                shim.kill_given = false;
            }
        }
    }

    /// Pauses a running machine.
    pub fn freeze(&mut self, machine_index: usize) {
        if self.machines[machine_index].power == Power::On {
            self.machines[machine_index].power = Power::Frozen;
            self.truth.freeze(machine_index, self.now_us);
            self.note(|_| format!("machine {machine_index} freezes"));
        }
    }

    /// Resumes a frozen machine. It enforces expired deadlines before it does anything else.
    pub fn thaw(&mut self, machine_index: usize) {
        if self.machines[machine_index].power != Power::Frozen {
            return;
        }
        self.machines[machine_index].power = Power::On;
        self.note(|_| format!("machine {machine_index} thaws"));
        self.look_at_deadlines(machine_index);
        self.agent_step(machine_index, Input::Tick);
        for event in std::mem::take(&mut self.machines[machine_index].deferred) {
            self.after(MS, event);
        }
    }

    /// Returns whether a machine can handle an event now. A frozen machine takes the event out of
    /// `event`, and defers it until it thaws.
    pub fn machine_runs(&mut self, machine_index: usize, event: &mut Option<Event>) -> bool {
        match self.machines[machine_index].power {
            Power::On => true,
            Power::Off => false,
            Power::Frozen => {
                self.machines[machine_index].deferred.extend(event.take());
                false
            }
        }
    }

    /// Kills the assignments whose kill deadline has passed, and schedules the next check.
    pub fn look_at_deadlines(&mut self, machine_index: usize) {
        let now_us = self.now_us;
        let machine = &mut self.machines[machine_index];
        machine.deadline_us = Us::MAX;
        let Some(lease) = machine.lease.filter(|lease| lease.strict_ms > 0) else { return };
        let now_ms = machine.clock.now_ms(now_us);
        let mut expired_ids = Vec::new();
        for (id, shim) in &machine.shims {
            let kill_at_ms = shim.deadline_ms(&lease);
            if shim.has_guardian() && now_ms >= kill_at_ms {
                expired_ids.push(*id);
                if shim.made_ms >= kill_at_ms {
                    self.truth.made_late.insert(id.allocation);
                }
            }
        }
        for id in expired_ids {
            self.reached("shim killed at its deadline");
            if self.machines[machine_index].shims[&id].isolation
                == yard_core::agent::Isolation::Strict
            {
                self.reached("strict attempt killed at its deadline");
            }
            self.kill_shim(machine_index, id);
        }
        self.watch_deadlines(machine_index);
    }

    /// Schedules a check for the earliest kill deadline, unless one is already scheduled by then.
    pub fn watch_deadlines(&mut self, machine_index: usize) {
        let machine = &mut self.machines[machine_index];
        let Some(lease) = machine.lease.filter(|lease| lease.strict_ms > 0) else { return };
        let enforcing_shims = machine.shims.values().filter(|shim| shim.has_guardian());
        let Some(next_kill_at_ms) = enforcing_shims.map(|shim| shim.deadline_ms(&lease)).min()
        else {
            return;
        };
        let due_at_us = machine.clock.moment(next_kill_at_ms);
        if due_at_us < machine.deadline_us {
            machine.deadline_us = due_at_us;
            let boot_count = machine.boot;
            self.event_queue.at(
                due_at_us.max(self.now_us),
                Event::Deadline { machine: machine_index, boot: boot_count },
            );
        }
    }

    /// Publishes new lease deadlines to a machine's shims and its agent's automaton. Shims that
    /// waited for a lease start their next task.
    pub fn hold_lease(&mut self, machine_index: usize, new_lease: Lease) {
        let machine = &mut self.machines[machine_index];
        let lease = machine.lease.map_or(new_lease, |old_lease| new_lease.after(old_lease));
        if machine.lease == Some(lease) {
            return;
        }
        machine.lease = Some(lease);
        let waiting_ids: Vec<_> =
            machine.shims.iter().filter(|(_, shim)| shim.waits()).map(|(id, _)| *id).collect();
        for id in waiting_ids {
            self.start_next(machine_index, id);
        }
        self.agent_step(machine_index, Input::Lease(lease));
        self.watch_deadlines(machine_index);
    }

    /// Schedules the next step of a shim's work.
    pub fn later_shim(
        &mut self,
        machine_index: usize,
        id: AssignmentId,
        wait_us: Us,
        work: ShimWork,
    ) {
        let machine = &self.machines[machine_index];
        let Some(shim) = machine.shims.get(&id) else { return };
        let boot_count = machine.boot;
        let shim_generation = shim.nth;
        self.after(
            wait_us,
            Event::Shim {
                machine: machine_index,
                boot: boot_count,
                id,
                nth: shim_generation,
                what: work,
            },
        );
    }

    /// Starts the periodic timers of a new agent.
    pub fn start_agent_work(&mut self, machine_index: usize) {
        let start_count = self.machines[machine_index].agent_life;
        let stagger_us = self.rng.below(200 * MS);
        self.after(
            stagger_us,
            Event::Agent { machine: machine_index, life: start_count, what: AgentWork::Renew },
        );
        self.after(
            stagger_us,
            Event::Agent { machine: machine_index, life: start_count, what: AgentWork::Hello },
        );
    }
}
