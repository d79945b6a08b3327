//! A cluster with one managed pool, in which commands commit, and agents react, immediately.

use super::TraceJob;
use std::collections::{BTreeMap, BTreeSet};
use yard_autoscaler::{Request, decide};
use yard_common::gpu::{GpuCount, GpuRequest};
use yard_common::id::{
    AllocationId, BootId, ClusterId, JobId, LeaderId, LogIndex, MachineId, MemberId, NodeId,
    PoolId, PrincipalId, QueueId, RequestId, Sequence, TaskRange, TokenId, WorkspaceId,
};
use yard_common::spec::JobSpec;
use yard_common::{Amounts, Bytes, ExitCause};
use yard_core::agent::{AssignmentId, Exit, Report, ReportKind};
use yard_core::command::{
    self, Actor, Command, Envelope, Inventory, JobCommand, NodeCommand, NodeReport, Object, Raise,
    Reply, Stamp, Submit,
};
use yard_core::feature;
use yard_core::job::{Array, Context, JobPlan, compile};
use yard_core::provision::{
    Bootstrap, Capacity, Evacuation, Instance, NewMachine, Observation, Order, ProvisionCommand,
    Provisioning, Resources, RunningJobs, ServiceKind, ShapeChoice, machine_name,
};
use yard_core::state::State;
use yard_scheduler::{Budget, Cache, Policy, plan};

/// The GPUs of a machine.
pub(super) const GPUS: u16 = 8;
const ADMIN: Actor = Actor::User(PrincipalId(0));
const LEADER: LeaderId = LeaderId { term: 1, member: MemberId(1) };
const SECRET: [u8; 32] = [1; 32];
const POOL: &str = "gpu";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Exit(AllocationId),
    Boot(MachineId),
}

/// The state, and what the provider, the agents and the leader keep next to it.
pub(super) struct Cluster {
    pub(super) state: State,
    pub(super) now_ms: u64,
    /// The waiting times of the attempts that have started.
    pub(super) waits_ms: Vec<u64>,
    pub(super) peak: u32,
    /// Machines that were deleted without having run a job.
    pub(super) unused: u64,
    boot_ms: u64,
    provider: PrincipalId,
    pool: PoolId,
    template: JobPlan,
    durations_ms: BTreeMap<JobId, u64>,
    events: BTreeSet<(u64, Event)>,
    cache: Cache,
}

impl Cluster {
    pub(super) fn new(boot_ms: u64, idle_ms: u64, min: u32, max: u32) -> Cluster {
        let spec = JobSpec::from_yaml("command: train").expect("the job is valid");
        let mut cluster = Cluster {
            state: State::default(),
            now_ms: 1_000,
            waits_ms: Vec::new(),
            peak: 0,
            unused: 0,
            boot_ms,
            provider: PrincipalId(0),
            pool: PoolId(0),
            template: compile(&spec, &Context::NONE),
            durations_ms: BTreeMap::new(),
            events: BTreeSet::new(),
            cache: Cache::default(),
        };
        cluster.initialize();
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
            min,
            max,
            running: RunningJobs::Wait,
            idle_ms,
            boot_timeout_ms: (2 * boot_ms).max(60_000),
            vm_image: None,
            create_accounts: false,
            fallback: None,
        };
        cluster.pool = cluster.state.pools.next_id();
        let (create, settings) = (Some(Box::default()), Box::new(settings));
        let create =
            ProvisionCommand::Configure { pool: POOL.into(), create, settings, initial: 0 };
        cluster.apply(ADMIN, &Command::Provision(create));
        cluster
    }

    /// Submits a job with so many tasks. Each runs for the job's duration.
    pub(super) fn submit(&mut self, job: &TraceJob, tasks: u32, time_limit_ms: Option<u64>) {
        let mut plan = JobPlan { time_limit_ms, ..self.template.clone() };
        let group = &mut plan.shape.groups[0];
        (group.nodes_min, group.nodes_max) = (job.nodes, job.nodes);
        if job.gpus > 0 {
            group.gpus = GpuRequest { count: GpuCount::Whole(job.gpus), ..GpuRequest::NONE };
        }
        plan.array = (tasks > 1).then(|| Array {
            tasks: TaskRange { first: 0, len: tasks },
            running_max: None,
            failures_max: None,
            shown: Vec::new(),
        });
        let (workspace, queue) = (WorkspaceId(0), QueueId(0));
        let submit = Submit { workspace, queue, experiment: None, plan, spec: "{}".into() };
        self.durations_ms.insert(self.state.jobs.next_id(), job.duration_ms);
        self.apply(ADMIN, &Command::Job(JobCommand::Submit(Box::new(submit))));
    }

    /// Handles everything up to a time, or until nothing more happens.
    pub(super) fn run_until(&mut self, until_ms: u64) {
        loop {
            let wake_ms = self.settle();
            let event_ms = self.events.first().map(|(at_ms, _)| *at_ms);
            let next_ms = wake_ms.into_iter().chain(event_ms).min();
            let Some(next_ms) = next_ms.filter(|at_ms| *at_ms <= until_ms) else { return };
            self.now_ms = next_ms;
            while self.events.first().is_some_and(|(at_ms, _)| *at_ms <= next_ms) {
                match self.events.pop_first() {
                    Some((_, Event::Exit(allocation))) => self.exit(allocation),
                    Some((_, Event::Boot(machine))) => self.boot(machine),
                    None => {}
                }
            }
        }
    }

    /// The machine time of the pool so far, in milliseconds.
    pub(super) fn machine_ms(&self) -> u64 {
        self.state.machine_time(self.pool, self.now_ms).total_ms
    }

    fn initialize(&mut self) {
        let (cluster, admin) = (ClusterId::from_u128(1), "admin".into());
        let initialise = command::Cluster::Initialise { cluster, admin, unix: Some("ada".into()) };
        let raise = |level: &feature::Level| {
            let (level, version) = (level.number, level.version.into());
            let raise = Raise { level, version, understood_by: Default::default() };
            command::Cluster::RaiseFeatureLevel(raise)
        };
        let first = [command::Cluster::LeaderStarted, initialise].into_iter();
        for command in first.chain(feature::LEVELS[1..].iter().map(raise)) {
            self.apply(Actor::Leader, &Command::Cluster(command));
        }
        let add =
            ProvisionCommand::AddService { name: "cloud".into(), kind: ServiceKind::Provider };
        if let Reply::Made(Object::Service(id)) = self.apply(ADMIN, &Command::Provision(add)) {
            self.provider = id;
        }
        let [host, version, driver, account] = ["host", "1", "replay", "account"].map(Box::from);
        let instance = Some(Instance { host, version, driver, account });
        let connect = ProvisionCommand::SetInstance(self.provider, instance);
        self.apply(Actor::Leader, &Command::Provision(connect));
    }

    fn apply(&mut self, actor: Actor, command: &Command) -> Reply {
        let index = LogIndex(self.state.applied.0 + 1);
        let stamp = Stamp { cluster_ms: self.now_ms, wall_ms: 1_800_000_000_000 + self.now_ms };
        let request = (actor == ADMIN).then(|| RequestId::from_u128(index.0.into()));
        let envelope = Envelope { actor, leader: LEADER, stamp, request };
        let reply = self.state.apply(index, &envelope, command).reply;
        reply.unwrap_or_else(|why| panic!("{command:?} was refused: {why}"))
    }

    /// Plans and decides until neither has more to do. Returns when the autoscaler is due again.
    fn settle(&mut self) -> Option<u64> {
        let policy = Policy { chain_max: 1, ..Policy::default() };
        loop {
            while self.state.wants_nodes(self.now_ms) {
                let planned =
                    plan(&mut self.cache, &self.state, self.now_ms, &policy, Budget::UNLIMITED);
                if planned.plan.is_empty() {
                    break;
                }
                let reply = self.apply(Actor::Leader, &Command::Plan(planned.plan));
                let Reply::Planned { placements } = reply else { break };
                for placed in placements {
                    self.start(placed.expect("a plan fits the state that it was made for"));
                }
            }
            let decisions = decide(&self.state, self.now_ms);
            if decisions.commands.is_empty() && decisions.requests.is_empty() {
                return decisions.next_ms;
            }
            decisions.commands.into_iter().for_each(|command| self.carry_out(command));
            decisions.requests.into_iter().for_each(|request| self.order(request));
            self.peak = self.peak.max(self.state.machine_index.live.len() as u32);
        }
    }

    /// Applies a decision. A drained machine has nothing to copy, and a deletion takes no time.
    fn carry_out(&mut self, command: ProvisionCommand) {
        self.apply(Actor::Leader, &Command::Provision(command.clone()));
        if let ProvisionCommand::Drain { machine, .. } = command {
            let machine = &self.state.machines[machine];
            let node = machine.node.expect("only machines that have joined are drained");
            let evacuation = Some(Evacuation { drain: machine.drains, unsaved: None });
            let inventory = Inventory { evacuation, ..(*self.state.nodes[node].facts).clone() };
            self.apply(Actor::Node(node), &Command::Node(NodeCommand::Update { node, inventory }));
        } else if let ProvisionCommand::Delete { machine, .. } = command {
            let machine = &self.state.machines[machine];
            self.unused += u64::from(machine.busy_ms == 0);
            self.observe(Observation::Deleted(machine.name.clone()));
        }
    }

    fn order(&mut self, Request { pool, offering, count, gang }: Request) {
        let after = MachineId(self.state.machine_last);
        let ids = after.0 + 1..=after.0 + u64::from(count);
        let new = |id: u64| NewMachine {
            name: machine_name(POOL, id),
            token: TokenId::from_u128(id.into()),
            secret_sha256: SECRET,
        };
        let (bootstrap, machines) = (Bootstrap::default(), ids.clone().map(new).collect());
        let order = Box::new(Order { pool, offering, gang, bootstrap, machines, after });
        self.apply(Actor::Leader, &Command::Provision(ProvisionCommand::Order(order)));
        for id in ids {
            self.observe(Observation::Created(machine_name(POOL, id)));
            self.events.insert((self.now_ms + self.boot_ms, Event::Boot(MachineId(id))));
        }
    }

    fn observe(&mut self, observation: Observation) {
        let observe = Command::Provision(ProvisionCommand::Observe(vec![observation]));
        self.apply(Actor::User(self.provider), &observe);
    }

    fn boot(&mut self, id: MachineId) {
        let (machine, resources) = (&self.state.machines[id], resources());
        let inventory = Inventory {
            boot: BootId::from_u128(id.0.into()),
            amounts: resources.amounts,
            devices: resources.devices(),
            labels: Vec::new(),
            address: machine.name.to_string(),
            version: "1".into(),
            conditions: Vec::new(),
            checked: 0,
            setup: None,
            looked: None,
            capabilities: Some(Box::default()),
            evacuation: None,
        };
        let (token, name, node) =
            (machine.token, machine.name.to_string(), self.state.nodes.next_id());
        let first = Inventory { capabilities: None, ..inventory.clone() };
        let join = NodeCommand::Join { token, secret_sha256: SECRET, name, inventory: first };
        self.apply(Actor::Bearer, &Command::Node(join));
        self.apply(Actor::Node(node), &Command::Node(NodeCommand::Update { node, inventory }));
    }

    fn start(&mut self, id: AllocationId) {
        let allocation = &self.state.allocations[id];
        let (job, chain, nodes) = (allocation.job, allocation.chain.clone(), self.nodes_of(id));
        self.waits_ms.push(self.now_ms - self.state.jobs[job].submitted.cluster_ms);
        self.events.insert((self.now_ms + self.durations_ms[&job], Event::Exit(id)));
        if nodes.len() > 1 {
            self.report(id, &nodes, &ReportKind::Ready);
        }
        self.report(id, &nodes, &ReportKind::Started(chain));
    }

    fn exit(&mut self, id: AllocationId) {
        let (link, nodes) = (self.state.allocations[id].chain.0[0], self.nodes_of(id));
        let exit = Exit { link, cause: ExitCause::Exited(0), status: None, rank: None };
        self.report(id, &nodes, &ReportKind::Exited(vec![exit]));
        self.report(id, &nodes, &ReportKind::Reaped);
    }

    fn nodes_of(&self, id: AllocationId) -> Vec<NodeId> {
        self.state.allocations[id].shares.iter().map(|share| share.node).collect()
    }

    fn report(&mut self, allocation: AllocationId, nodes: &[NodeId], what: &ReportKind) {
        for &node in nodes {
            let sequence = Sequence(self.state.nodes[node].reported.0 + 1);
            let assignment = AssignmentId { allocation, group: 0 };
            let reports = vec![Report { sequence, assignment, what: what.clone() }];
            self.apply(Actor::Node(node), &Command::Report(NodeReport { node, reports }));
        }
    }
}

/// The shape of all machines.
fn resources() -> Resources {
    Resources {
        amounts: Amounts { cpu_milli: 96_000, memory_bytes: 1 << 40, disk_bytes: 1 << 40 },
        gpus: GPUS,
        gpu_model: "v100".into(),
        gpu_memory: Bytes(32 << 30),
        ..Resources::default()
    }
}
