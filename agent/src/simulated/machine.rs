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

pub(super) fn inventory(name: &str) -> Inventory {
    let device = |index| GpuDevice {
        uuid: format!("GPU-{name:0>34}-{index}"),
        model: "h100".into(),
        memory: Bytes(80 << 30),
        mig: None,
        healthy: true,
    };
    let mut capabilities =
        [(capability::FENCING, ""), (capability::GANG, "7101"), (capability::LAUNCH, "")];
    capabilities.sort_unstable();
    let capabilities = capabilities.map(|(name, found)| Capability {
        name: name.into(),
        found: found.into(),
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
    /// The number of tasks to run, and of those that have started.
    len: u32,
    started: u32,
    /// When the running task exits.
    exit_ms: Option<u64>,
}

impl Shim {
    /// Finishes the running task, and starts the next unless the assignment was `stopped`.
    fn advance(&mut self, stopped: bool) -> Vec<ShimEvent> {
        let endings = vec![Ending { status: ExitCause::Exited(0), stopped, rank: None }];
        let ended =
            self.exit_ms.take().map(|_| ShimEvent::Ended { first: self.started - 1, endings });
        let mut events = Vec::from_iter(ended);
        if stopped || self.started >= self.len {
            events.extend([ShimEvent::Cut(self.started), ShimEvent::Reaped]);
        } else {
            self.started += 1;
            self.exit_ms = Some(boot_ms().saturating_add(self.duration_ms));
            events.push(ShimEvent::Started(self.started));
        }
        events
    }
}

pub(super) struct Machine {
    pub(super) inventory: Inventory,
    pub(super) agent: Agent,
    pub(super) unsent: Vec<Report>,
    /// The samples of the running tasks.
    pub(super) usage: watch::Sender<Vec<UsageReport>>,
    shims: BTreeMap<AssignmentId, Shim>,
    tick_ms: Option<u64>,
}

impl Machine {
    pub(super) fn new(inventory: Inventory) -> Machine {
        let kept = PersistentState::new(inventory.boot, Fence::NONE, Sequence(0));
        let (agent, _) = Agent::restore(kept, inventory.boot, Vec::new(), None, boot_ms());
        Machine {
            inventory,
            agent,
            unsent: Vec::new(),
            usage: watch::Sender::default(),
            shims: BTreeMap::new(),
            tick_ms: None,
        }
    }

    /// The node's facts. Real GPU readings differ in every report; here only the timestamp does.
    pub(super) fn facts(&self) -> v1::NodeFacts {
        let gpus = self.inventory.devices.iter().map(|device| v1::GpuFacts {
            uuid: device.uuid.clone(),
            name: device.model.clone(),
            ..v1::GpuFacts::default()
        });
        v1::NodeFacts { told_wall_ms: wall_ms(), gpus: gpus.collect(), ..v1::NodeFacts::default() }
    }

    pub(super) fn add(&mut self, assignment: &DesiredAssignment, detail: &internal::Detail) {
        let Some(link) = assignment.chain.0.first() else { return };
        let duration_ms = detail
            .job_name
            .rsplit('-')
            .next()
            .and_then(|ms| ms.parse().ok())
            .unwrap_or(u32::MAX.into());
        let usage = UsageReport {
            job: assignment.job,
            first_rank: detail.node_rank,
            idle_gpus: Vec::new(),
            task: link.tasks.first,
            attempt: link.attempt,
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
        let mut inputs =
            Vec::from_iter(self.tick_ms.take_if(|ms| *ms <= now_ms).map(|_| Input::Tick));
        for (id, shim) in &mut self.shims {
            if shim.exit_ms.is_some_and(|ms| ms <= now_ms) {
                inputs.extend(shim.advance(false).into_iter().map(|event| Input::Shim(*id, event)));
            }
        }
        inputs.into_iter().for_each(|input| self.step(input));
    }

    pub(super) fn step(&mut self, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            for action in self.agent.step(input, boot_ms()) {
                let Some((id, events)) = self.perform(action) else { continue };
                inputs.extend(events.into_iter().map(|event| Input::Shim(id, event)));
            }
        }
        let running = self.shims.values().filter(|shim| shim.exit_ms.is_some());
        self.usage.send_replace(running.map(|shim| shim.usage.clone()).collect());
    }

    fn perform(&mut self, action: Action) -> Option<(AssignmentId, Vec<ShimEvent>)> {
        match action {
            Action::Prepare(id) => return Some((id, vec![ShimEvent::Prepared])),
            Action::Start { id, len } => {
                let shim = self.shims.get_mut(&id).filter(|shim| shim.started == 0)?;
                shim.len = len;
                return Some((id, shim.advance(false)));
            }
            Action::Cut { id, len } => {
                let shim = self.shims.get_mut(&id)?;
                shim.len = shim.len.min(len).max(shim.started);
                return Some((id, vec![ShimEvent::Cut(shim.len)]));
            }
            Action::SignalStop(id) | Action::Kill(id) => {
                return Some((
                    id,
                    self.shims
                        .get_mut(&id)
                        .map_or(vec![ShimEvent::Reaped], |shim| shim.advance(true)),
                ));
            }
            Action::Release(id) => drop(self.shims.remove(&id)),
            Action::Send(report) => self.unsent.push(report),
            Action::SetTimer(at_ms) => self.tick_ms = Some(at_ms),
            Action::Persist(_) | Action::Note(_) | Action::BeginAnew(_) => {}
        }
        None
    }
}
