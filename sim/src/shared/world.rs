//! One schedule: its cluster, workload and faults.

use super::oracle::{GPU, GPUS, Round};
use super::order::OrderRules;
use super::preemption::PreemptionRules;
use super::require;
use crate::instant::{ADMIN, EPOCH_MS, InstantCluster, Tenant};
use crate::invariants::Violation;
use crate::rng::Rng;
use std::collections::BTreeMap;
use yard_common::gpu::GpuCount;
use yard_common::id::{AllocationId, JobId, NodeId, PoolId, QueueId, TaskRange};
use yard_common::spec::JobSpec;
use yard_common::{Amounts, Bytes};
use yard_core::command::{
    Actor, Cluster, Command, DrainPlan, Holder, HolderLimit, LimitScope, NodeCommand, QueueChange,
};
use yard_core::compile::{Context, compile};
use yard_core::job::{Array, CheckpointPolicy, JobPlan, Shape};
use yard_core::provision::Resources;
use yard_core::sharing::{
    Backfill, Entitlement, NewReservation, QueuePolicy, SchedulerSettings, SharingCommand,
};
use yard_core::state::State;
use yard_scheduler::{Budget, Cache, Policy, lint, plan};

const MINUTE: u64 = 60_000;
/// The submissions and faults of a schedule.
const ACTIONS: u32 = 70;
/// No schedule needs nearly as many steps, unless it is in a livelock.
const STEPS_MAX: u32 = 5_000;

pub(super) struct World {
    pub(super) counts: BTreeMap<&'static str, u64>,
    pub(super) trace: Option<String>,
    cluster: InstantCluster,
    rng: Rng,
    cache: Cache,
    template: JobPlan,
    tenants: Vec<Tenant>,
    unlimited_permille: u64,
    has_faults: bool,
    exits_ms: BTreeMap<AllocationId, u64>,
    order: OrderRules,
    preemption: PreemptionRules,
}

impl World {
    pub(super) fn new(seed: u64, trace: bool) -> World {
        let mut rng = Rng::new(seed, 0);
        let mut cluster = InstantCluster::new();
        let spec = JobSpec::from_yaml("command: train").expect("the job is valid");
        let checkpoint = Some(CheckpointPolicy { notice_ms: 0, max_grace_ms: 0 });
        World {
            counts: BTreeMap::new(),
            trace: trace.then(String::new),
            cache: Cache::default(),
            template: JobPlan { checkpoint, ..compile(&spec, &Context::NONE) },
            tenants: (0..3).map(|_| cluster.add_tenant()).collect(),
            unlimited_permille: rng.pick(&[0, 300, 1_000]),
            has_faults: rng.chance(500),
            exits_ms: BTreeMap::new(),
            order: OrderRules::default(),
            preemption: PreemptionRules::default(),
            cluster,
            rng,
        }
    }

    fn configure(&mut self) {
        let rng = &mut self.rng;
        let mut commands = Vec::new();
        for node in 0..rng.between(3, 8) {
            self.cluster.join(&Resources {
                amounts: Amounts { cpu_milli: 32_000, memory_bytes: 1 << 38, disk_bytes: 0 },
                gpus: GPUS as u16,
                gpu_model: "h100".into(),
                gpu_memory: Bytes(80 << 30),
                labels: vec![("rack".into(), format!("r{}", node % 2))],
                ..Resources::default()
            });
        }
        let policy = Some(QueuePolicy {
            backfill: rng.pick(&[
                Backfill::Easy,
                Backfill::Easy,
                Backfill::ShortestFirst,
                Backfill::Off,
            ]),
            backfill_depth: rng.pick(&[1, 2, 16]),
            fair_share: rng.chance(500),
            aging_ms: Some(rng.pick(&[0, 30 * MINUTE])),
            preempts: rng.chance(600),
            min_run_ms: rng.pick(&[0, 3 * MINUTE]),
            ..QueuePolicy::DEFAULT
        });
        let queue = QueueChange { policy, preemptible: rng.chance(700), ..QueueChange::default() };
        let urgent = QueueChange { priority: 5, ..queue.clone() };
        commands.extend(
            [Holder::SetQueue(QueueId(0), queue), Holder::AddQueue("urgent".into(), urgent)]
                .map(Command::Holder),
        );
        let settings = SchedulerSettings { half_life_ms: 60 * MINUTE, ..Default::default() };
        commands.push(Command::Sharing(SharingCommand::Configure(settings)));
        let guaranteed = rng.pick(&[0, 2, 4]) * GPU;
        for (workspace, _) in &self.tenants {
            let weight = rng.pick(&[1, 1, 3]);
            let gpu_parts = rng.below(3) * guaranteed;
            let entitlement = Entitlement { weight, gpu_parts, cpu_milli: 0 };
            commands.push(Command::Sharing(SharingCommand::Entitle(*workspace, entitlement)));
            let quota = HolderLimit { gpu_parts: Some(3 * GPUS * GPU), ..HolderLimit::default() };
            let quota = Holder::SetLimit(LimitScope::Workspace(*workspace), Some(quota));
            commands.extend(rng.chance(80).then_some(Command::Holder(quota)));
        }
        for command in commands {
            self.log(|| format!("{command:?}"));
            self.cluster.apply(ADMIN, &command);
        }
    }

    pub(super) fn run(&mut self) -> Result<(), Violation> {
        self.configure();
        let mut actions = 0;
        let mut action_ms = Some(self.cluster.now_ms);
        let mut wake_ms = None;
        for _ in 0..STEPS_MAX {
            let exit_ms = self.exits_ms.values().min().copied();
            let times = [action_ms, wake_ms, exit_ms, self.cluster.state.timers.next_ms()];
            let Some(now_ms) = times.into_iter().flatten().min() else { break };
            self.order.pass_time(&self.cluster.state, now_ms - self.cluster.now_ms);
            self.cluster.now_ms = now_ms;
            self.cluster.apply(Actor::Leader, &Command::Cluster(Cluster::Tick));
            let due: Vec<_> = self.exits_ms.extract_if(.., |_, at_ms| *at_ms == now_ms).collect();
            for (id, _) in due {
                self.log(|| format!("allocation {id} exits"));
                self.cluster.exit(id);
            }
            if action_ms == Some(now_ms) {
                actions += 1;
                action_ms = (actions < ACTIONS).then(|| now_ms + self.rng.below(4 * MINUTE));
                if action_ms.is_some() { self.act() } else { self.undrain() }
            }
            wake_ms = self.schedule()?;
        }
        let left = self.cluster.state.jobs.iter().find(|(_, job)| job.ended.is_none());
        require(left.is_none(), "no_starvation", || format!("this job never finished: {left:?}"))
    }

    fn act(&mut self) {
        let state = &self.cluster.state;
        let now_ms = self.cluster.now_ms;
        let job = JobId(self.rng.below(state.jobs.next_id().0 + 1));
        match self.rng.below(40) {
            0 if self.has_faults => {
                let request = NewReservation {
                    name: format!("r{now_ms}").into(),
                    workspace: self.rng.pick(&self.tenants).0,
                    pool: PoolId(0),
                    labels: Vec::new(),
                    nodes: self.rng.pick(&[1, 2]),
                    from_wall_ms: EPOCH_MS + now_ms + self.rng.below(20 * MINUTE),
                    for_ms: self.rng.between(MINUTE, 30 * MINUTE),
                };
                self.disturb(
                    "reservation",
                    &Command::Sharing(SharingCommand::Reserve(request.into())),
                );
            }
            1 if self.has_faults => {
                let node = NodeId(self.rng.below(state.nodes.len() as u64) as u32);
                let plan = DrainPlan { in_ms: 0, deadline_ms: Some(0), reason: String::new() };
                self.disturb("drain", &Command::Node(NodeCommand::Drain { node, plan }));
            }
            2..=4 => self.undrain(),
            5 if state.jobs.get(job).is_some_and(|job| job.ended.is_none()) => {
                self.cluster.cancel(job)
            }
            6 => {
                self.cluster.state =
                    State::from_bytes(&state.to_bytes()).expect("a snapshot is readable");
                self.cache = Cache::default();
                self.count("failover", 1);
            }
            7..=10 => self.exits_ms.keys().step_by(2).for_each(|id| self.cluster.checkpoint(*id)),
            _ => self.submit(),
        }
    }

    /// Changes which nodes are available, which voids earlier expectations.
    fn disturb(&mut self, what: &'static str, command: &Command) {
        if self.cluster.try_apply(ADMIN, command).is_ok() {
            self.log(|| format!("{command:?}"));
            self.count(what, 1);
            self.order.forget_deadline();
            self.preemption = PreemptionRules::default();
        }
    }

    fn undrain(&mut self) {
        let nodes = self.cluster.state.nodes.clone();
        for (id, _) in nodes.iter().filter(|(_, node)| node.drain.is_some()) {
            self.disturb("undrain", &Command::Node(NodeCommand::Undrain(id)));
        }
    }

    fn shape(&mut self) -> Shape {
        let (nodes, gpus) =
            self.rng.pick(&[(1, 1), (1, 1), (1, 2), (1, 4), (2, 2), (2, 4), (3, 4)]);
        let mut shape = self.template.shape.clone();
        let group = &mut shape.groups[0];
        (group.nodes_min, group.nodes_max, group.gpus.count) =
            (nodes, nodes, GpuCount::Whole(gpus));
        shape
    }

    fn submit(&mut self) {
        let tasks = TaskRange { first: 0, len: 4 };
        let array = Array { tasks, running_max: None, failures_max: None, shown: Vec::new() };
        let limit_ms = self.rng.pick(&[5, 15, 40]) * MINUTE;
        let plan = JobPlan {
            shape: self.shape(),
            any_of: self.rng.chance(50).then(|| self.shape()).into_iter().collect(),
            array: self.rng.chance(100).then_some(array),
            priority: self.rng.pick(&[-10, 0, 0, 0, 10]),
            preemptible: self.rng.pick(&[None, None, Some(true), Some(false)]),
            time_limit_ms: Some(limit_ms).filter(|_| !self.rng.chance(self.unlimited_permille)),
            ..self.template.clone()
        };
        let tenant = (self.rng.pick(&self.tenants).0, self.rng.pick(&self.tenants[..2]).1);
        let queue = QueueId(self.rng.chance(80).into());
        let id = self.cluster.state.jobs.next_id();
        self.log(|| format!("job {id} of {tenant:?} in queue {queue}: {plan:?}"));
        self.cluster.submit(tenant, queue, plan);
    }

    /// Plans, checks and commits one round. Returns when the next one is due.
    fn schedule(&mut self) -> Result<Option<u64>, Violation> {
        let now_ms = self.cluster.now_ms;
        let policy = Policy::default();
        let planned =
            plan(&mut self.cache, &self.cluster.state, now_ms, &policy, Budget::UNLIMITED);
        self.log(|| format!("{planned:?}"));
        let decisions = planned.plan.decisions.clone().unwrap_or_default();
        let state = &self.cluster.state;
        let round = Round {
            state: &state.with_alternatives(&decisions.alternatives),
            now_ms,
            planned: &planned,
        };
        self.order.check(&round)?;
        self.preemption.check(&round)?;
        if self.rng.chance(100) {
            let fresh = plan(&mut Cache::default(), state, now_ms, &policy, Budget::UNLIMITED);
            require(fresh == planned, "queue_order", || format!("without the cache: {fresh:?}"))?;
            let lints = lint(state, now_ms, &policy, &planned);
            let audit = state.check();
            require(lints.is_empty(), "queue_order", || format!("{lints:?}"))?;
            require(audit.is_empty(), "state_check", || format!("{audit:?}"))?;
        }
        self.count("repair", state.repairs.len());
        self.count("preemption", decisions.preemptions.len());
        self.count("promotion", decisions.promoted.len());
        self.count("alternative", decisions.alternatives.len());
        let next_ms = if planned.plan.is_empty() { planned.wake_ms } else { Some(now_ms) };
        self.cluster.commit(planned.plan);
        for (id, attempt) in self.cluster.state.allocations.iter() {
            let limit_ms =
                self.cluster.state.jobs[attempt.job].plan.time_limit_ms.unwrap_or(40 * MINUTE);
            let exit_ms = self
                .exits_ms
                .entry(id)
                .or_insert_with(|| now_ms + self.rng.between(limit_ms / 2, limit_ms - 1));
            if attempt.cause.is_some() {
                *exit_ms = (*exit_ms).min(now_ms + self.rng.below(30_000));
            }
        }
        Ok(next_ms)
    }

    fn count(&mut self, what: &'static str, times: usize) {
        if times > 0 {
            *self.counts.entry(what).or_default() += times as u64;
        }
    }

    fn log(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            *trace += &format!("{} {}\n", self.cluster.now_ms, line());
        }
    }
}
