//! Fake hardware, and a driver for the real automaton that starts timers instead of processes.

use std::collections::{BTreeMap, VecDeque};
use tokio::sync::watch;
use yard_agent_shim::samples::{GpuUse, Rates, UsageReport};
use yard_agent_sys::{boot_ms, wall_ms};
use yard_common::gpu::GpuDevice;
use yard_common::id::{BootId, Sequence};
use yard_common::{Amounts, Bytes, ExitCause};
use yard_core::agent::{
    Action, Agent, AssignmentId, DesiredAssignment, Ending, Fence, Input, PersistentState, Report,
    ShimEvent,
};
use yard_core::command::{Capability, Inventory, capability};
use yard_proto::{internal, v1};

/// The port for gang traffic that the node advertises. Nothing listens on it.
const GANG_PORT: &str = "7101";

/// The inventory of a node with 64 CPUs and 8 GPUs.
pub(super) fn inventory(name: &str) -> Inventory {
    let device = |index| GpuDevice {
        uuid: format!("GPU-{name:0>34}-{index}"),
        model: "h100".into(),
        memory: Bytes(80 << 30),
        mig: None,
        healthy: true,
    };
    let mut capabilities =
        [(capability::FENCING, ""), (capability::GANG, GANG_PORT), (capability::LAUNCH, "")];
    capabilities.sort_unstable();
    let capabilities = capabilities.map(|(name, detail)| Capability {
        name: name.into(),
        found: detail.into(),
        lacks: None,
    });
    Inventory {
        boot: BootId::from_u128(rand::random()),
        amounts: Amounts { cpu_milli: 64_000, memory_bytes: 1 << 40, disk_bytes: 1 << 40 },
        devices: (0..8).map(device).collect(),
        labels: Vec::new(),
        address: format!("{name}.invalid"),
        version: env!("CARGO_PKG_VERSION").into(),
        conditions: Vec::new(),
        checked: 0,
        setup: None,
        looked: None,
        evacuation: None,
        capabilities: Some(capabilities.into()),
    }
}

/// The state of a simulated shim.
struct Shim {
    duration_ms: u64,
    usage: UsageReport,
    /// The number of tasks to run.
    len: u32,
    started: u32,
    /// When the running task exits, by the boot clock; `None` if no task runs.
    exit_ms: Option<u64>,
}

impl Shim {
    /// Finishes the running task, and starts the next one unless `is_stopped`. Returns the events
    /// that a real shim would report.
    fn advance(&mut self, is_stopped: bool) -> Vec<ShimEvent> {
        let exits = vec![Ending { status: ExitCause::Exited(0), stopped: is_stopped, rank: None }];
        let exit_event = self
            .exit_ms
            .take()
            .map(|_| ShimEvent::Ended { first: self.started - 1, endings: exits });
        let mut events = Vec::from_iter(exit_event);
        if is_stopped || self.started >= self.len {
            events.extend([ShimEvent::Cut(self.started), ShimEvent::Reaped]);
        } else {
            self.started += 1;
            self.exit_ms = Some(boot_ms().saturating_add(self.duration_ms));
            events.push(ShimEvent::Started(self.started));
        }
        events
    }
}

/// The automaton and the simulated shims of one node.
pub(super) struct Machine {
    pub(super) inventory: Inventory,
    pub(super) agent: Agent,
    pub(super) unsent: Vec<Report>,
    /// The samples of the running tasks.
    pub(super) usage: watch::Sender<Vec<UsageReport>>,
    shims: BTreeMap<AssignmentId, Shim>,
    /// When the automaton's timer fires, by the boot clock.
    tick_ms: Option<u64>,
}

impl Machine {
    pub(super) fn new(inventory: Inventory) -> Machine {
        let persistent_state = PersistentState::new(inventory.boot, Fence::NONE, Sequence(0));
        let (agent, _) =
            Agent::restore(persistent_state, inventory.boot, Vec::new(), None, boot_ms());
        Machine {
            inventory,
            agent,
            unsent: Vec::new(),
            usage: watch::Sender::default(),
            shims: BTreeMap::new(),
            tick_ms: None,
        }
    }

    /// The node details. Real GPU readings differ in every report; here only the
    /// timestamp does.
    pub(super) fn facts(&self) -> v1::NodeFacts {
        let gpus = self.inventory.devices.iter().map(|device| v1::GpuFacts {
            uuid: device.uuid.clone(),
            name: device.model.clone(),
            ..v1::GpuFacts::default()
        });
        v1::NodeFacts { told_wall_ms: wall_ms(), gpus: gpus.collect(), ..v1::NodeFacts::default() }
    }

    /// Creates the shim of an assignment, unless it exists.
    pub(super) fn add(&mut self, assignment: &DesiredAssignment, detail: &internal::Detail) {
        let Some(first_link) = assignment.chain.0.first() else { return };
        let duration_ms = detail
            .job_name
            .rsplit('-')
            .next()
            .and_then(|suffix| suffix.parse().ok())
            .unwrap_or(u32::MAX.into());
        let usage = UsageReport {
            job: assignment.job,
            first_rank: detail.node_rank,
            idle_gpus: Vec::new(),
            task: first_link.tasks.first,
            attempt: first_link.attempt,
            age_ms: 0,
            usage: Default::default(),
            rates: Some(Rates::default()),
            gpu: Some(GpuUse { busy_percent: Some(90), ..GpuUse::default() }),
            idle_ms: 0,
            ranks: Vec::new(),
        };
        self.shims.entry(assignment.id).or_insert(Shim {
            duration_ms,
            usage,
            len: 0,
            started: 0,
            exit_ms: None,
        });
    }

    /// When [`Machine::on_timer`] is due, by the boot clock.
    pub(super) fn timer_ms(&self) -> Option<u64> {
        self.shims.values().filter_map(|shim| shim.exit_ms).chain(self.tick_ms).min()
    }

    pub(super) fn on_timer(&mut self) {
        let now_ms = boot_ms();
        let due_tick = self.tick_ms.take_if(|tick_at_ms| *tick_at_ms <= now_ms);
        let mut inputs = Vec::from_iter(due_tick.map(|_| Input::Tick));
        let is_stopped = false;
        for (id, shim) in &mut self.shims {
            if shim.exit_ms.is_some_and(|exit_at_ms| exit_at_ms <= now_ms) {
                inputs.extend(
                    shim.advance(is_stopped).into_iter().map(|event| Input::Shim(*id, event)),
                );
            }
        }
        inputs.into_iter().for_each(|input| self.step(input));
    }

    /// Passes an input to the automaton, followed by all shim events that result from it.
    pub(super) fn step(&mut self, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            for action in self.agent.step(input, boot_ms()) {
                let Some((id, events)) = self.perform(action) else { continue };
                inputs.extend(events.into_iter().map(|event| Input::Shim(id, event)));
            }
        }
        let running_shims = self.shims.values().filter(|shim| shim.exit_ms.is_some());
        self.usage.send_replace(running_shims.map(|shim| shim.usage.clone()).collect());
    }

    /// Carries out an action of the automaton. Returns the shim events that it causes, if any.
    fn perform(&mut self, action: Action) -> Option<(AssignmentId, Vec<ShimEvent>)> {
        match action {
            Action::Prepare(id) => return Some((id, vec![ShimEvent::Prepared])),
            Action::Start { id, len } => {
                let shim = self.shims.get_mut(&id).filter(|shim| shim.started == 0)?;
                shim.len = len;
                let is_stopped = false;
                return Some((id, shim.advance(is_stopped)));
            }
            Action::Cut { id, len } => {
                let shim = self.shims.get_mut(&id)?;
                shim.len = shim.len.min(len).max(shim.started);
                return Some((id, vec![ShimEvent::Cut(shim.len)]));
            }
            Action::SignalStop(id) | Action::Kill(id) => {
                let is_stopped = true;
                let shim = self.shims.get_mut(&id);
                let events = shim.map_or(vec![ShimEvent::Reaped], |shim| shim.advance(is_stopped));
                return Some((id, events));
            }
            Action::Release(id) => drop(self.shims.remove(&id)),
            Action::Send(report) => self.unsent.push(report),
            Action::SetTimer(at_ms) => self.tick_ms = Some(at_ms),
            Action::Persist(_) | Action::Note(_) | Action::BeginAnew(_) => {}
        }
        None
    }
}
