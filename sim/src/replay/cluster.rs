//! A cluster with one managed pool, whose machines take a fixed time to boot.

use super::TraceJob;
use crate::instant::{ADMIN, InstantCluster, SECRET, inventory};
use std::collections::{BTreeMap, BTreeSet};
use yard_autoscaler::{Request, decide};
use yard_common::gpu::{GpuCount, GpuRequest};
use yard_common::id::{
    AllocationId, JobId, MachineId, PoolId, PrincipalId, QueueId, TaskRange, TokenId, WorkspaceId,
};
use yard_common::spec::JobSpec;
use yard_common::{Amounts, Bytes};
use yard_core::command::{Actor, Command, Inventory, NodeCommand, Object, Reply};
use yard_core::compile::{Context, compile};
use yard_core::job::{Array, JobPlan};
use yard_core::provision::{
    Bootstrap, Capacity, Evacuation, Instance, NewMachine, Observation, Order, ProvisionCommand,
    Provisioning, Resources, RunningJobs, ServiceKind, ShapeChoice, machine_name,
};
use yard_scheduler::{Budget, Cache, Policy, plan};

/// The number of GPUs in each machine.
pub(super) const GPUS: u16 = 8;
const POOL: &str = "gpu";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Exit(AllocationId),
    Boot(MachineId),
}

/// The replicated state, with minimal models of the provider, the agents and the leader.
pub(super) struct Cluster {
    /// The state and the clock, in a cluster whose commands commit immediately.
    pub(super) core: InstantCluster,
    /// For each started attempt, the time from its job's submission to its start.
    pub(super) waits_ms: Vec<u64>,
    pub(super) peak: u32,
    /// The number of machines that were deleted without having run a job.
    pub(super) unused: u64,
    boot_ms: u64,
    provider: PrincipalId,
    pool: PoolId,
    template: JobPlan,
    durations_ms: BTreeMap<JobId, u64>,
    /// Pending events, by time.
    events: BTreeSet<(u64, Event)>,
    cache: Cache,
}

impl Cluster {
    pub(super) fn new(
        boot_duration_ms: u64,
        idle_timeout_ms: u64,
        size_min: u32,
        size_max: u32,
    ) -> Cluster {
        let spec = JobSpec::from_yaml("command: train").expect("the job is valid");
        let mut cluster = Cluster {
            core: InstantCluster::new(),
            waits_ms: Vec::new(),
            peak: 0,
            unused: 0,
            boot_ms: boot_duration_ms,
            provider: PrincipalId(0),
            pool: PoolId(0),
            template: compile(&spec, &Context::NONE),
            durations_ms: BTreeMap::new(),
            events: BTreeSet::new(),
            cache: Cache::default(),
        };
        cluster.connect_provider();
        let settings = Provisioning {
            provider: cluster.provider,
            shapes: vec![ShapeChoice {
                fallback_price_micros: None,
                name: "gpu8".into(),
                resources: Some(resources()),
                price_micros: None,
            }],
            zones: Vec::new(),
            capacity: Capacity::Dedicated,
            min: size_min,
            max: size_max,
            running: RunningJobs::Wait,
            idle_ms: idle_timeout_ms,
            boot_timeout_ms: (2 * boot_duration_ms).max(60_000),
            vm_image: None,
            create_accounts: false,
            keep_ms_max: None,
            fallback: None,
        };
        cluster.pool = cluster.core.state.pools.next_id();
        let create = Some(Box::default());
        let settings = Box::new(settings);
        let configure = ProvisionCommand::Configure {
            pool: POOL.into(),
            create,
            settings,
            initial: 0,
            remeasure: None,
        };
        cluster.core.apply(ADMIN, &Command::Provision(configure));
        cluster
    }

    /// Submits a job with `task_count` tasks, each of which runs for the job's duration.
    pub(super) fn submit(&mut self, job: &TraceJob, task_count: u32, time_limit_ms: Option<u64>) {
        let mut compiled = JobPlan { time_limit_ms, ..self.template.clone() };
        let group = &mut compiled.shape.groups[0];
        group.nodes_min = job.nodes;
        group.nodes_max = job.nodes;
        if job.gpus > 0 {
            group.gpus = GpuRequest { count: GpuCount::Whole(job.gpus), ..GpuRequest::NONE };
        }
        compiled.array = (task_count > 1).then(|| Array {
            tasks: TaskRange { first: 0, len: task_count },
            running_max: None,
            failures_max: None,
            shown: Vec::new(),
        });
        let job_id = self.core.submit((WorkspaceId(0), PrincipalId(0)), QueueId(0), compiled);
        self.durations_ms.insert(job_id, job.duration_ms);
    }

    /// Handles all events and autoscaler deadlines up to and including `end_at_ms`.
    pub(super) fn run_until(&mut self, end_at_ms: u64) {
        loop {
            let wake_at_ms = self.settle();
            let next_event_at_ms = self.events.first().map(|(at_ms, _)| *at_ms);
            let next_at_ms = wake_at_ms.into_iter().chain(next_event_at_ms).min();
            let Some(next_at_ms) = next_at_ms.filter(|at_ms| *at_ms <= end_at_ms) else { return };
            self.core.now_ms = next_at_ms;
            while self.events.first().is_some_and(|(at_ms, _)| *at_ms <= next_at_ms) {
                match self.events.pop_first() {
                    Some((_, Event::Exit(allocation))) => self.core.exit(allocation),
                    Some((_, Event::Boot(machine))) => self.boot(machine),
                    None => {}
                }
            }
        }
    }

    /// The machine time of the pool so far, in milliseconds.
    pub(super) fn machine_ms(&self) -> u64 {
        self.core.state.machine_time(self.pool, self.core.now_ms).total_ms
    }

    fn connect_provider(&mut self) {
        let add_service =
            ProvisionCommand::AddService { name: "cloud".into(), kind: ServiceKind::Provider };
        if let Reply::Made(Object::Service(id)) =
            self.core.apply(ADMIN, &Command::Provision(add_service))
        {
            self.provider = id;
        }
        let [host, version, driver, account] = ["host", "1", "replay", "account"].map(Box::from);
        let instance = Some(Instance { host, version, driver, account });
        let set_instance = ProvisionCommand::SetInstance(self.provider, instance);
        self.core.apply(Actor::Leader, &Command::Provision(set_instance));
    }

    /// Runs the scheduler and the autoscaler until neither has more to do. Returns when the
    /// autoscaler must run again.
    fn settle(&mut self) -> Option<u64> {
        let policy = Policy { chain_max: 1, ..Policy::default() };
        loop {
            while self.core.state.wants_nodes(self.core.now_ms) {
                let planned = plan(
                    &mut self.cache,
                    &self.core.state,
                    self.core.now_ms,
                    &policy,
                    Budget::UNLIMITED,
                );
                if planned.plan.is_empty() {
                    break;
                }
                self.core.commit(planned.plan).into_iter().for_each(|id| self.start(id));
            }
            let decisions = decide(&self.core.state, self.core.now_ms);
            if decisions.commands.is_empty() && decisions.requests.is_empty() {
                return decisions.next_ms;
            }
            decisions.commands.into_iter().for_each(|command| self.carry_out(command));
            decisions.requests.into_iter().for_each(|request| self.order(request));
            self.peak = self.peak.max(self.core.state.machine_index.live.len() as u32);
        }
    }

    /// Applies a command of the autoscaler. Evacuations and deletions finish immediately.
    fn carry_out(&mut self, command: ProvisionCommand) {
        self.core.apply(Actor::Leader, &Command::Provision(command.clone()));
        if let ProvisionCommand::Drain { machine, .. } = command {
            let machine = &self.core.state.machines[machine];
            let node = machine.node.expect("only machines that have joined are drained");
            let evacuation = Some(Evacuation { drain: machine.drains, unsaved: None });
            let inventory =
                Inventory { evacuation, ..(*self.core.state.nodes[node].facts).clone() };
            self.core
                .apply(Actor::Node(node), &Command::Node(NodeCommand::Update { node, inventory }));
        } else if let ProvisionCommand::Delete { machine, .. } = command {
            let machine = &self.core.state.machines[machine];
            self.unused += u64::from(machine.busy_ms == 0);
            self.observe(Observation::Deleted(machine.name.clone()));
        }
    }

    fn order(&mut self, Request { pool, offering, count, gang, workspace }: Request) {
        let last_machine_id = MachineId(self.core.state.machine_last);
        let ids = last_machine_id.0 + 1..=last_machine_id.0 + u64::from(count);
        let new_machine = |id: u64| NewMachine {
            name: machine_name(POOL, id),
            token: TokenId::from_u128(id.into()),
            secret_sha256: SECRET,
        };
        let bootstrap = Bootstrap::default();
        let machines = ids.clone().map(new_machine).collect();
        let order = Box::new(Order {
            pool,
            offering,
            gang,
            bootstrap,
            machines,
            after: last_machine_id,
            workspace,
        });
        self.core.apply(Actor::Leader, &Command::Provision(ProvisionCommand::Order(order)));
        for id in ids {
            self.observe(Observation::Created(machine_name(POOL, id)));
            self.events.insert((self.core.now_ms + self.boot_ms, Event::Boot(MachineId(id))));
        }
    }

    fn observe(&mut self, observation: Observation) {
        let observe = Command::Provision(ProvisionCommand::Observe(vec![observation]));
        self.core.apply(Actor::User(self.provider), &observe);
    }

    fn boot(&mut self, id: MachineId) {
        let machine = &self.core.state.machines[id];
        let inventory = inventory(&resources(), &machine.name, id.0.into());
        let token = machine.token;
        let name = machine.name.to_string();
        let node = self.core.state.nodes.next_id();
        let join_inventory = Inventory { capabilities: None, ..inventory.clone() };
        let join =
            NodeCommand::Join { token, secret_sha256: SECRET, name, inventory: join_inventory };
        self.core.apply(Actor::Bearer, &Command::Node(join));
        self.core.apply(Actor::Node(node), &Command::Node(NodeCommand::Update { node, inventory }));
    }

    fn start(&mut self, id: AllocationId) {
        let job = self.core.state.allocations[id].job;
        self.waits_ms.push(self.core.now_ms - self.core.state.jobs[job].submitted.cluster_ms);
        self.events.insert((self.core.now_ms + self.durations_ms[&job], Event::Exit(id)));
    }
}

/// The resources of every machine.
fn resources() -> Resources {
    Resources {
        amounts: Amounts { cpu_milli: 96_000, memory_bytes: 1 << 40, disk_bytes: 1 << 40 },
        gpus: GPUS,
        gpu_model: "v100".into(),
        gpu_memory: Bytes(32 << 30),
        ..Resources::default()
    }
}
