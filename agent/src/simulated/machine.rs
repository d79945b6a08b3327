//! Fake hardware, and a driver for the real agent automaton. This driver starts timers instead of
//! processes.

use std::collections::{BTreeMap, VecDeque};
use tokio::sync::watch;
use yard_agent_shim::samples::{GpuUsage, UsageRates, UsageReport};
use yard_agent_sys::{boot_clock_ms, wall_ms};
use yard_common::gpu::GpuDevice;
use yard_common::id::{BootId, Sequence};
use yard_common::{Amounts, Bytes, ExitCause};
use yard_core::agent::{
    Action, AgentAutomaton, AssignmentId, DesiredAssignment, Fence, Input, ObservedExit,
    PersistentState, Report, ShimEvent,
};
use yard_core::command::{Capability, Inventory, capability};
use yard_proto::{internal, v1};

/// The port for gang traffic that the node advertises. Nothing listens on it.
const GANG_PORT: &str = "7101";

/// The inventory of a node with 64 CPUs and 8 GPUs.
pub(super) fn fake_inventory(name: &str) -> Inventory {
    let device = |index| GpuDevice {
        uuid: format!("GPU-{name:0>34}-{index}"),
        model: "h100".into(),
        memory: Bytes(80 << 30),
        mig: None,
        healthy: true,
    };
    let capabilities = [(capability::FENCING, ""), (capability::GANG_CONNECTIONS, GANG_PORT)];
    let capabilities = capabilities.map(|(name, detail)| Capability {
        name: name.into(),
        details: detail.into(),
        unavailable_reason: None,
    });
    Inventory {
        boot_id: BootId::from_u128(rand::random()),
        amounts: Amounts { cpu_milli: 64_000, memory_bytes: 1 << 40, disk_bytes: 1 << 40 },
        devices: (0..8).map(device).collect(),
        labels: Vec::new(),
        address: format!("{name}.invalid"),
        version: env!("CARGO_PKG_VERSION").into(),
        conditions: Vec::new(),
        completed_health_check_number: 0,
        setup: None,
        path_results: None,
        evacuation: None,
        capabilities: Some(capabilities.into()),
    }
}

/// The state of a simulated shim.
struct SimulatedShim {
    task_duration_ms: u64,
    usage: UsageReport,
    /// The number of tasks to run.
    task_count: u32,
    started_count: u32,
    /// When the running task exits, by the boot clock; `None` if no task runs.
    exit_at_ms: Option<u64>,
}

impl SimulatedShim {
    /// Finishes the running task, if any. Then starts the next task, unless `should_stop` is set or
    /// none is left. Returns the events that a real shim would report.
    fn advance(&mut self, should_stop: bool) -> Vec<ShimEvent> {
        let exits = vec![ObservedExit {
            cause: ExitCause::Exited(0),
            was_stopped: should_stop,
            rank: None,
        }];
        let exit_event = self
            .exit_at_ms
            .take()
            .map(|_| ShimEvent::Exited { first_position: self.started_count - 1, exits });
        let mut events = Vec::from_iter(exit_event);
        if should_stop || self.started_count >= self.task_count {
            // `Truncated` reports the chain's final length, even if all of its tasks have run.
            events.extend([ShimEvent::Truncated(self.started_count), ShimEvent::Reaped]);
        } else {
            self.started_count += 1;
            self.exit_at_ms = Some(boot_clock_ms().saturating_add(self.task_duration_ms));
            events.push(ShimEvent::Started(self.started_count));
        }
        events
    }
}

/// The automaton and the simulated shims of one node.
pub(super) struct SimulatedMachine {
    pub(super) inventory: Inventory,
    pub(super) automaton: AgentAutomaton,
    pub(super) unsent_reports: Vec<Report>,
    /// Publishes the resource usage samples of the running tasks.
    pub(super) usage_tx: watch::Sender<Vec<UsageReport>>,
    shims: BTreeMap<AssignmentId, SimulatedShim>,
    /// When the automaton's timer fires, by the boot clock.
    tick_at_ms: Option<u64>,
}

impl SimulatedMachine {
    pub(super) fn new(inventory: Inventory) -> SimulatedMachine {
        let persistent_state = PersistentState::new(inventory.boot_id, Fence::NONE, Sequence(0));
        let existing_shims = Vec::new();
        let existing_lease = None;
        let (automaton, _) = AgentAutomaton::recover(
            persistent_state,
            inventory.boot_id,
            existing_shims,
            existing_lease,
            boot_clock_ms(),
        );
        SimulatedMachine {
            inventory,
            automaton,
            unsent_reports: Vec::new(),
            usage_tx: watch::Sender::default(),
            shims: BTreeMap::new(),
            tick_at_ms: None,
        }
    }

    /// The details that an agent reports about its node. A real node's GPU readings differ in every
    /// report; here only the timestamp does.
    pub(super) fn node_details(&self) -> v1::NodeFacts {
        let gpus = self.inventory.devices.iter().map(|device| v1::GpuFacts {
            uuid: device.uuid.clone(),
            name: device.model.clone(),
            ..v1::GpuFacts::default()
        });
        let reported_wall_ms = wall_ms();
        v1::NodeFacts {
            told_wall_ms: reported_wall_ms,
            gpus: gpus.collect(),
            ..v1::NodeFacts::default()
        }
    }

    /// Creates the shim of an assignment, unless it exists.
    pub(super) fn add_shim(
        &mut self,
        assignment: &DesiredAssignment,
        assignment_details: &internal::AssignmentDetailsMessage,
    ) {
        let Some(first_chain_link) = assignment.chain.0.first() else { return };
        // A numeric suffix of the job's name is the duration of its tasks, in milliseconds. Without
        // one, they run practically forever.
        let task_duration_ms = assignment_details
            .job_name
            .rsplit('-')
            .next()
            .and_then(|suffix| suffix.parse().ok())
            .unwrap_or(u32::MAX.into());
        let usage = UsageReport {
            job: assignment.job,
            first_rank: assignment_details.node_rank,
            idle_gpus: Vec::new(),
            task: first_chain_link.tasks.first,
            attempt: first_chain_link.attempt,
            age_ms: 0,
            usage: Default::default(),
            rates: Some(UsageRates::default()),
            gpu_usage: Some(GpuUsage { busy_percent: Some(90), ..GpuUsage::default() }),
            idle_ms: 0,
            idle_ms_by_rank: Vec::new(),
            progress: None,
        };
        self.shims.entry(assignment.id).or_insert(SimulatedShim {
            task_duration_ms,
            usage,
            task_count: 0,
            started_count: 0,
            exit_at_ms: None,
        });
    }

    /// When [`SimulatedMachine::on_timer`] is due, by the boot clock.
    pub(super) fn next_timer_at_ms(&self) -> Option<u64> {
        self.shims.values().filter_map(|shim| shim.exit_at_ms).chain(self.tick_at_ms).min()
    }

    pub(super) fn on_timer(&mut self) {
        let now_ms = boot_clock_ms();
        let due_tick = self.tick_at_ms.take_if(|tick_at_ms| *tick_at_ms <= now_ms);
        let mut inputs = Vec::from_iter(due_tick.map(|_| Input::Tick));
        let should_stop = false;
        for (id, shim) in &mut self.shims {
            if shim.exit_at_ms.is_some_and(|exit_at_ms| exit_at_ms <= now_ms) {
                inputs.extend(
                    shim.advance(should_stop).into_iter().map(|event| Input::Shim(*id, event)),
                );
            }
        }
        inputs.into_iter().for_each(|input| self.step(input));
    }

    /// Passes an input to the automaton, followed by all shim events that result from it.
    pub(super) fn step(&mut self, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            for action in self.automaton.step(input, boot_clock_ms()) {
                let Some((id, events)) = self.perform(action) else { continue };
                inputs.extend(events.into_iter().map(|event| Input::Shim(id, event)));
            }
        }
        let running_shims = self.shims.values().filter(|shim| shim.exit_at_ms.is_some());
        self.usage_tx.send_replace(running_shims.map(|shim| shim.usage.clone()).collect());
    }

    /// Carries out an action of the automaton. Returns the shim events that it causes, if any.
    fn perform(&mut self, action: Action) -> Option<(AssignmentId, Vec<ShimEvent>)> {
        match action {
            Action::Prepare(id) => return Some((id, vec![ShimEvent::Prepared])),
            Action::Start { id, len: task_count } => {
                let shim = self.shims.get_mut(&id).filter(|shim| shim.started_count == 0)?;
                shim.task_count = task_count;
                let should_stop = false;
                return Some((id, shim.advance(should_stop)));
            }
            Action::Truncate { id, len: task_count } => {
                let shim = self.shims.get_mut(&id)?;
                shim.task_count = shim.task_count.min(task_count).max(shim.started_count);
                return Some((id, vec![ShimEvent::Truncated(shim.task_count)]));
            }
            Action::SignalStop(id) | Action::Kill(id) => {
                let should_stop = true;
                let shim = self.shims.get_mut(&id);
                let events = shim.map_or(vec![ShimEvent::Reaped], |shim| shim.advance(should_stop));
                return Some((id, events));
            }
            Action::Release(id) => drop(self.shims.remove(&id)),
            Action::Send(report) => self.unsent_reports.push(report),
            Action::SetTimer(at_ms) => self.tick_at_ms = Some(at_ms),
            Action::WriteAndFlush(_) | Action::WriteUnflushed(_) | Action::ResetState(_) => {}
        }
        None
    }
}
