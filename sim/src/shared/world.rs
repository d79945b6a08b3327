//! One run of the shared cluster: its configuration, workload and faults.

use super::oracle::{GPU, GPUS, Round};
use super::order::OrderRules;
use super::preemption::PreemptionRules;
use super::require;
use crate::instant::{ADMIN, EPOCH_MS, InstantCluster, Tenant};
use crate::invariants::Violation;
use crate::rng::Rng;
use std::collections::BTreeMap;
use yard_common::gpu::GpuCount;
use yard_common::id::{AllocationId, JobId, NodeId, PoolId, QueueId, TaskRange, WorkspaceId};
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
/// The number of actions in a run, such as submissions and faults. The last one ends all drains.
const ACTIONS: u32 = 70;
/// A run needs far fewer steps than this, unless it is in a livelock.
const STEPS_MAX: u32 = 5_000;

pub(super) struct World {
    /// How often each coverage point was reached.
    pub(super) counts: BTreeMap<&'static str, u64>,
    pub(super) trace: Option<String>,
    cluster: InstantCluster,
    rng: Rng,
    cache: Cache,
    template: JobPlan,
    tenants: Vec<Tenant>,
    /// The probability that a job has no time limit.
    unlimited_permille: u64,
    /// Whether the run has reservations and drains.
    has_faults: bool,
    /// When each running attempt exits.
    exits_ms: BTreeMap<AllocationId, u64>,
    order: OrderRules,
    preemption: PreemptionRules,
}

impl World {
    pub(super) fn new(seed: u64, should_trace: bool) -> World {
        let mut rng = Rng::new(seed, 0);
        let mut cluster = InstantCluster::new();
        let spec = JobSpec::from_yaml("command: train").expect("the job is valid");
        let checkpoint = Some(CheckpointPolicy { notice_ms: 0, max_grace_ms: 0 });
        World {
            counts: BTreeMap::new(),
            trace: should_trace.then(String::new),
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
        for node_index in 0..rng.between(3, 8) {
            self.cluster.join(&Resources {
                amounts: Amounts { cpu_milli: 32_000, memory_bytes: 1 << 38, disk_bytes: 0 },
                gpus: GPUS as u16,
                gpu_model: "h100".into(),
                gpu_memory: Bytes(80 << 30),
                labels: vec![("rack".into(), format!("r{}", node_index % 2))],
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
        let default_queue =
            QueueChange { policy, preemptible: rng.chance(700), ..QueueChange::default() };
        let urgent_queue = QueueChange { priority: 5, ..default_queue.clone() };
        commands.extend(
            [
                Holder::SetQueue(QueueId(0), default_queue),
                Holder::AddQueue("urgent".into(), urgent_queue),
            ]
            .map(Command::Holder),
        );
        let settings = SchedulerSettings { half_life_ms: 60 * MINUTE, ..Default::default() };
        commands.push(Command::Sharing(SharingCommand::Configure(settings)));
        let guarantee_unit_parts = rng.pick(&[0, 2, 4]) * GPU;
        for (workspace, _) in &self.tenants {
            let weight = rng.pick(&[1, 1, 3]);
            let gpu_parts = rng.below(3) * guarantee_unit_parts;
            let entitlement = Entitlement { weight, gpu_parts, cpu_milli: 0 };
            commands.push(Command::Sharing(SharingCommand::Entitle(*workspace, entitlement)));
            let quota = HolderLimit { gpu_parts: Some(3 * GPUS * GPU), ..HolderLimit::default() };
            let set_quota = Holder::SetLimit(LimitScope::Workspace(*workspace), Some(quota));
            commands.extend(rng.chance(80).then_some(Command::Holder(set_quota)));
        }
        for command in commands {
            self.log(|| format!("{command:?}"));
            self.cluster.apply(ADMIN, &command);
        }
    }

    pub(super) fn run(&mut self) -> Result<(), Violation> {
        self.configure();
        let mut actions_done = 0;
        let mut next_action_at_ms = Some(self.cluster.now_ms);
        let mut wake_at_ms = None;
        for _ in 0..STEPS_MAX {
            let next_exit_at_ms = self.exits_ms.values().min().copied();
            let event_times = [
                next_action_at_ms,
                wake_at_ms,
                next_exit_at_ms,
                self.cluster.state.timers.next_ms(),
            ];
            let Some(now_ms) = event_times.into_iter().flatten().min() else { break };
            self.order.pass_time(&self.cluster.state, now_ms - self.cluster.now_ms);
            self.cluster.now_ms = now_ms;
            self.cluster.apply(Actor::Leader, &Command::Cluster(Cluster::Tick));
            let due_exits: Vec<_> =
                self.exits_ms.extract_if(.., |_, at_ms| *at_ms == now_ms).collect();
            for (id, _) in due_exits {
                self.log(|| format!("allocation {id} exits"));
                self.cluster.exit(id);
            }
            if next_action_at_ms == Some(now_ms) {
                actions_done += 1;
                next_action_at_ms =
                    (actions_done < ACTIONS).then(|| now_ms + self.rng.below(4 * MINUTE));
                if next_action_at_ms.is_some() { self.act() } else { self.undrain() }
            }
            wake_at_ms = self.schedule()?;
        }
        let unfinished_job = self.cluster.state.jobs.iter().find(|(_, job)| job.ended.is_none());
        require(unfinished_job.is_none(), "no_starvation", || {
            format!("this job never finished: {unfinished_job:?}")
        })
    }

    fn act(&mut self) {
        let state = &self.cluster.state;
        let now_ms = self.cluster.now_ms;
        let job = JobId(self.rng.below(state.jobs.next_id().0 + 1));
        // The width of each range is the weight of its action.
        match self.rng.below(40) {
            0 if self.has_faults => {
                let request = NewReservation {
                    name: format!("r{now_ms}").into(),
                    workspace: self.pick_workspace(),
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
                let drain_schedule =
                    DrainPlan { in_ms: 0, deadline_ms: Some(0), reason: String::new() };
                self.disturb(
                    "drain",
                    &Command::Node(NodeCommand::Drain { node, plan: drain_schedule }),
                );
            }
            2..=4 => self.undrain(),
            5 if state.jobs.get(job).is_some_and(|job| job.ended.is_none()) => {
                self.cluster.cancel(job)
            }
            6 => {
                // A failover: the new leader has only a snapshot, and no scheduler cache.
                self.cluster.state =
                    State::from_bytes(&state.to_bytes()).expect("a snapshot is readable");
                self.cache = Cache::default();
                self.count("failover", 1);
            }
            7..=10 => self.exits_ms.keys().step_by(2).for_each(|id| self.cluster.checkpoint(*id)),
            _ => self.submit(),
        }
    }

    /// Applies a command that changes which nodes are available. If it is accepted, resets the
    /// checkers' expectations, which no longer hold.
    fn disturb(&mut self, coverage_point: &'static str, command: &Command) {
        if self.cluster.try_apply(ADMIN, command).is_ok() {
            self.log(|| format!("{command:?}"));
            self.count(coverage_point, 1);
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

    fn pick_workspace(&mut self) -> WorkspaceId {
        let (workspace, _) = self.rng.pick(&self.tenants);
        workspace
    }

    fn shape(&mut self) -> Shape {
        let (node_count, gpus_per_node) =
            self.rng.pick(&[(1, 1), (1, 1), (1, 2), (1, 4), (2, 2), (2, 4), (3, 4)]);
        let mut shape = self.template.shape.clone();
        let group = &mut shape.groups[0];
        group.nodes_min = node_count;
        group.nodes_max = node_count;
        group.gpus.count = GpuCount::Whole(gpus_per_node);
        shape
    }

    fn submit(&mut self) {
        let tasks = TaskRange { first: 0, len: 4 };
        let array = Array { tasks, running_max: None, failures_max: None, shown: Vec::new() };
        let limit_ms = self.rng.pick(&[5, 15, 40]) * MINUTE;
        let compiled = JobPlan {
            shape: self.shape(),
            any_of: self.rng.chance(50).then(|| self.shape()).into_iter().collect(),
            array: self.rng.chance(100).then_some(array),
            priority: self.rng.pick(&[-10, 0, 0, 0, 10]),
            preemptible: self.rng.pick(&[None, None, Some(true), Some(false)]),
            time_limit_ms: Some(limit_ms).filter(|_| !self.rng.chance(self.unlimited_permille)),
            ..self.template.clone()
        };
        let workspace = self.pick_workspace();
        // Two users submit to all three workspaces, so that users compete within each.
        let (_, user) = self.rng.pick(&self.tenants[..2]);
        let tenant = (workspace, user);
        let is_urgent = self.rng.chance(80);
        let queue = QueueId(is_urgent.into());
        let id = self.cluster.state.jobs.next_id();
        self.log(|| format!("job {id} of {tenant:?} in queue {queue}: {compiled:?}"));
        self.cluster.submit(tenant, queue, compiled);
    }

    /// Plans, checks and commits one scheduling round, and draws the exit times of its attempts.
    /// Returns when the next round is due.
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
            let uncached = plan(&mut Cache::default(), state, now_ms, &policy, Budget::UNLIMITED);
            require(uncached == planned, "queue_order", || {
                format!("without the cache: {uncached:?}")
            })?;
            let lints = lint(state, now_ms, &policy, &planned);
            let state_violations = state.check();
            require(lints.is_empty(), "queue_order", || format!("{lints:?}"))?;
            require(state_violations.is_empty(), "state_check", || {
                format!("{state_violations:?}")
            })?;
        }
        self.count("repair", state.repairs.len());
        self.count("preemption", decisions.preemptions.len());
        self.count("promotion", decisions.promoted.len());
        self.count("alternative", decisions.alternatives.len());
        let next_round_at_ms = if planned.plan.is_empty() { planned.wake_ms } else { Some(now_ms) };
        self.cluster.commit(planned.plan);
        for (id, allocation) in self.cluster.state.allocations.iter() {
            let limit_ms =
                self.cluster.state.jobs[allocation.job].plan.time_limit_ms.unwrap_or(40 * MINUTE);
            let exit_at_ms = self
                .exits_ms
                .entry(id)
                .or_insert_with(|| now_ms + self.rng.between(limit_ms / 2, limit_ms - 1));
            if allocation.cause.is_some() {
                *exit_at_ms = (*exit_at_ms).min(now_ms + self.rng.below(30_000));
            }
        }
        Ok(next_round_at_ms)
    }

    fn count(&mut self, point: &'static str, times: usize) {
        if times > 0 {
            *self.counts.entry(point).or_default() += times as u64;
        }
    }

    fn log(&mut self, format_line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            *trace += &format!("{} {}\n", self.cluster.now_ms, format_line());
        }
    }
}
