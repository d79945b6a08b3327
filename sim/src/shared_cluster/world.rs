//! One simulated run of a cluster that several teams share: its configuration, workload and faults.

use super::job_order::OrderChecker;
use super::oracle::{GPUS_PER_NODE, PARTS_PER_GPU, Round, node_resources};
use super::preemption::PreemptionChecker;
use super::{Recorder, check_plan_and_state, require};
use crate::instant_cluster::{ADMIN, CLUSTER_START_WALL_MS, InstantCluster, Tenant};
use crate::invariants::Violation;
use crate::rng::Rng;
use std::collections::BTreeMap;
use yard_common::gpu::GpuQuantity;
use yard_common::id::{AllocationId, JobId, NodeId, PoolId, QueueId, TaskRange, WorkspaceId};
use yard_common::spec::JobSpec;
use yard_core::command::{
    Actor, ClusterCommand, Command, ConfigCommand, DrainSchedule, NodeCommand, QueueConfig,
    QuotaLimits, QuotaScope,
};
use yard_core::compile::{CompileContext, compile};
use yard_core::job::{CheckpointPolicy, CompiledJob, TaskArray, TaskShape};
use yard_core::sharing::{
    Backfill, Entitlement, NewReservation, QueuePolicy, SchedulerSettings, SharingCommand,
};
use yard_core::state::State;
use yard_scheduler::{Cache, SchedulerInputs, WorkBudget, plan};

const MINUTE_MS: u64 = 60_000;
/// The number of actions in a run, such as submissions and faults. The last one ends all drains.
const ACTION_COUNT: u32 = 70;
/// A run's event loop needs far fewer iterations than this, unless it is in a livelock.
const ITERATIONS_MAX: u32 = 5_000;

pub(super) struct World<'r> {
    recorder: &'r mut Recorder,
    cluster: InstantCluster,
    rng: Rng,
    scheduler_cache: Cache,
    job_template: CompiledJob,
    tenants: Vec<Tenant>,
    /// The probability that a job has no time limit.
    no_time_limit_permille: u64,
    /// Whether the run has reservations and drains.
    has_node_disruptions: bool,
    /// When each running attempt exits.
    exits_at_ms: BTreeMap<AllocationId, u64>,
    order_checker: OrderChecker,
    preemption_checker: PreemptionChecker,
}

impl World<'_> {
    pub(super) fn new(seed: u64, recorder: &mut Recorder) -> World<'_> {
        let rng_stream = 0;
        let mut rng = Rng::new(seed, rng_stream);
        let mut cluster = InstantCluster::new();
        let spec = JobSpec::from_yaml("command: train").expect("the job is valid");
        let checkpoint = Some(CheckpointPolicy { wait_ms: 0, total_wait_ms_max: 0 });
        World {
            recorder,
            scheduler_cache: Cache::default(),
            job_template: CompiledJob { checkpoint, ..compile(&spec, &CompileContext::EMPTY) },
            tenants: (0..3).map(|_| cluster.add_tenant()).collect(),
            no_time_limit_permille: rng.pick(&[0, 300, 1_000]),
            has_node_disruptions: rng.chance_permille(500),
            exits_at_ms: BTreeMap::new(),
            order_checker: OrderChecker::default(),
            preemption_checker: PreemptionChecker::default(),
            cluster,
            rng,
        }
    }

    fn configure(&mut self) {
        let rng = &mut self.rng;
        let mut commands = Vec::new();
        for node_index in 0..rng.between(3, 8) {
            self.cluster.join_node(&node_resources(node_index));
        }
        let policy = Some(QueuePolicy {
            backfill: rng.pick(&[
                Backfill::Easy,
                Backfill::Easy,
                Backfill::ShortestFirst,
                Backfill::Off,
            ]),
            backfill_depth: rng.pick(&[1, 2, 16]),
            uses_fair_share: rng.chance_permille(500),
            aging_ms: Some(rng.pick(&[0, 30 * MINUTE_MS])),
            may_preempt: rng.chance_permille(600),
            min_run_ms: rng.pick(&[0, 3 * MINUTE_MS]),
            ..QueuePolicy::DEFAULT
        });
        let default_queue =
            QueueConfig { policy, preemptible: rng.chance_permille(700), ..QueueConfig::default() };
        let urgent_queue = QueueConfig { priority: 5, ..default_queue.clone() };
        commands.extend(
            [
                ConfigCommand::SetQueue(QueueId(0), default_queue),
                ConfigCommand::AddQueue("urgent".into(), urgent_queue),
            ]
            .map(Command::Config),
        );
        let settings = SchedulerSettings { half_life_ms: 60 * MINUTE_MS, ..Default::default() };
        commands.push(Command::Sharing(SharingCommand::Configure(settings)));
        // Each workspace is guaranteed 0, 1 or 2 times this amount of GPUs. A *part* is a
        // ten-thousandth of a GPU.
        let base_guarantee_parts = rng.pick(&[0, 2, 4]) * PARTS_PER_GPU;
        for (workspace, _) in &self.tenants {
            let weight = rng.pick(&[1, 1, 3]);
            let gpu_parts = rng.below(3) * base_guarantee_parts;
            let entitlement = Entitlement { weight, gpu_parts, cpu_milli: 0 };
            commands
                .push(Command::Sharing(SharingCommand::SetEntitlement(*workspace, entitlement)));
            let quota = QuotaLimits {
                gpu_parts: Some(3 * GPUS_PER_NODE * PARTS_PER_GPU),
                ..QuotaLimits::default()
            };
            let set_quota = ConfigCommand::SetQuota(QuotaScope::Workspace(*workspace), Some(quota));
            commands.extend(rng.chance_permille(80).then_some(Command::Config(set_quota)));
        }
        for command in commands {
            self.recorder.trace(self.cluster.now_ms, || format!("{command:?}"));
            self.cluster.apply(ADMIN, &command);
        }
    }

    pub(super) fn run(&mut self) -> Result<(), Violation> {
        self.configure();
        let mut actions_done = 0;
        let mut next_action_at_ms = Some(self.cluster.now_ms);
        let mut wake_at_ms = None;
        for _ in 0..ITERATIONS_MAX {
            let next_exit_at_ms = self.exits_at_ms.values().min().copied();
            let event_times = [
                next_action_at_ms,
                wake_at_ms,
                next_exit_at_ms,
                self.cluster.state.timers.next_due_at_ms(),
            ];
            let Some(now_ms) = event_times.into_iter().flatten().min() else { break };
            self.order_checker.advance_time(&self.cluster.state, now_ms - self.cluster.now_ms);
            self.cluster.now_ms = now_ms;
            self.cluster.apply(Actor::Leader, &Command::Cluster(ClusterCommand::Tick));
            let due_exits: Vec<_> =
                self.exits_at_ms.extract_if(.., |_, at_ms| *at_ms == now_ms).collect();
            for (id, _) in due_exits {
                self.recorder.trace(self.cluster.now_ms, || format!("allocation {id} exits"));
                self.cluster.report_exit(id);
            }
            if next_action_at_ms == Some(now_ms) {
                actions_done += 1;
                next_action_at_ms =
                    (actions_done < ACTION_COUNT).then(|| now_ms + self.rng.below(4 * MINUTE_MS));
                if next_action_at_ms.is_some() {
                    self.perform_random_action()
                } else {
                    self.undrain_all_nodes()
                }
            }
            wake_at_ms = self.run_round()?;
        }
        let unfinished_job =
            self.cluster.state.jobs.iter().find(|(_, job)| job.finished_at.is_none());
        require(unfinished_job.is_none(), "no_starvation", || {
            format!("this job never finished: {unfinished_job:?}")
        })
    }

    fn perform_random_action(&mut self) {
        let state = &self.cluster.state;
        let now_ms = self.cluster.now_ms;
        let job_id = JobId(self.rng.below(state.jobs.next_id().0 + 1));
        // The width of each range is the weight of its action.
        match self.rng.below(40) {
            0 if self.has_node_disruptions => {
                let request = NewReservation {
                    name: format!("r{now_ms}").into(),
                    workspace: self.pick_workspace(),
                    pool: PoolId(0),
                    labels: Vec::new(),
                    node_count: self.rng.pick(&[1, 2]),
                    start_wall_ms: CLUSTER_START_WALL_MS + now_ms + self.rng.below(20 * MINUTE_MS),
                    duration_ms: self.rng.between(MINUTE_MS, 30 * MINUTE_MS),
                    later_starts_wall_ms: None,
                };
                self.change_node_availability(
                    "reservation",
                    &Command::Sharing(SharingCommand::Reserve(request.into())),
                );
            }
            1 if self.has_node_disruptions => {
                let node = NodeId(self.rng.below(state.nodes.len() as u64) as u32);
                let drain_schedule =
                    DrainSchedule { delay_ms: 0, grace_ms: Some(0), reason: String::new() };
                self.change_node_availability(
                    "drain",
                    &Command::Node(NodeCommand::Drain { node, schedule: drain_schedule }),
                );
            }
            2..=4 => self.undrain_all_nodes(),
            5 if state.jobs.get(job_id).is_some_and(|job| job.finished_at.is_none()) => {
                self.cluster.cancel(job_id)
            }
            6 => {
                // A failover: the new leader has only a snapshot, and no scheduler cache.
                self.cluster.state =
                    State::from_bytes(&state.to_bytes()).expect("a snapshot is readable");
                self.scheduler_cache = Cache::default();
                self.recorder.count("failover", 1);
            }
            // Half of the running attempts report a checkpoint.
            7..=10 => {
                let training_step = now_ms;
                for id in self.exits_at_ms.keys().step_by(2) {
                    self.cluster.report_checkpoint(*id, training_step);
                }
            }
            _ => self.submit_random_job(),
        }
    }

    /// Applies a command that changes which nodes are available. If it is accepted, resets the
    /// checkers' expectations, which no longer hold.
    fn change_node_availability(&mut self, coverage_point: &'static str, command: &Command) {
        if self.cluster.try_apply(ADMIN, command).is_ok() {
            self.recorder.trace(self.cluster.now_ms, || format!("{command:?}"));
            self.recorder.count(coverage_point, 1);
            self.order_checker.clear_start_deadline();
            self.preemption_checker = PreemptionChecker::default();
        }
    }

    fn undrain_all_nodes(&mut self) {
        let nodes = self.cluster.state.nodes.clone();
        for (id, _) in nodes.iter().filter(|(_, node)| node.drain.is_some()) {
            self.change_node_availability("undrain", &Command::Node(NodeCommand::Undrain(id)));
        }
    }

    fn pick_workspace(&mut self) -> WorkspaceId {
        let (workspace, _) = self.rng.pick(&self.tenants);
        workspace
    }

    /// Draws the number of nodes of a task, and its GPUs per node.
    fn random_task_shape(&mut self) -> TaskShape {
        let (node_count, gpus_per_node) =
            self.rng.pick(&[(1, 1), (1, 1), (1, 2), (1, 4), (2, 2), (2, 4), (3, 4)]);
        let mut shape = self.job_template.shape.clone();
        let group = &mut shape.groups[0];
        group.nodes_min = node_count;
        group.nodes_max = node_count;
        group.gpus.count = GpuQuantity::Whole(gpus_per_node);
        shape
    }

    fn submit_random_job(&mut self) {
        let tasks = TaskRange { first: 0, len: 4 };
        let array =
            TaskArray { tasks, running_max: None, failures_max: None, user_indices: Vec::new() };
        let limit_ms = self.rng.pick(&[5, 15, 40]) * MINUTE_MS;
        let compiled = CompiledJob {
            shape: self.random_task_shape(),
            other_shapes: self
                .rng
                .chance_permille(50)
                .then(|| self.random_task_shape())
                .into_iter()
                .collect(),
            array: self.rng.chance_permille(100).then_some(array),
            priority: self.rng.pick(&[-10, 0, 0, 0, 10]),
            preemptible: self.rng.pick(&[None, None, Some(true), Some(false)]),
            time_limit_ms: Some(limit_ms)
                .filter(|_| !self.rng.chance_permille(self.no_time_limit_permille)),
            ..self.job_template.clone()
        };
        let workspace = self.pick_workspace();
        // Two users submit to all three workspaces, so that users compete within each.
        let (_, user) = self.rng.pick(&self.tenants[..2]);
        let tenant = (workspace, user);
        let is_urgent = self.rng.chance_permille(80);
        // Queue 0 is the default queue, and queue 1 the urgent one.
        let queue = QueueId(is_urgent.into());
        let id = self.cluster.state.jobs.next_id();
        self.recorder.trace(self.cluster.now_ms, || {
            format!("job {id} of {tenant:?} in queue {queue}: {compiled:?}")
        });
        self.cluster.submit(tenant, queue, compiled);
    }

    /// Plans, checks and commits one scheduling round, and draws the exit times of its attempts.
    /// Returns the time at which the next round is due, if any.
    fn run_round(&mut self) -> Result<Option<u64>, Violation> {
        let now_ms = self.cluster.now_ms;
        let scheduler_inputs = SchedulerInputs::default();
        let round_result = plan(
            &mut self.scheduler_cache,
            &self.cluster.state,
            now_ms,
            &scheduler_inputs,
            WorkBudget::UNLIMITED,
        );
        self.recorder.trace(self.cluster.now_ms, || format!("{round_result:?}"));
        let decisions = round_result.plan.policy_decisions.clone().unwrap_or_default();
        let state = &self.cluster.state;
        let round = Round {
            // The plan may switch jobs to another of their `any_of` shapes; the checkers must see
            // those shapes.
            state: &state.copy_with_switched_shapes(&decisions.alternatives),
            now_ms,
            result: &round_result,
        };
        self.order_checker.check(&round)?;
        self.preemption_checker.check(&round)?;
        if self.rng.chance_permille(100) {
            check_plan_and_state(&Round { state, ..round }, &scheduler_inputs)?;
        }
        self.recorder.count("repair", state.repairs.len());
        self.recorder.count("preemption", decisions.preemptions.len());
        // A job is promoted when it starts ahead of its turn, because it has waited for long.
        self.recorder.count("promotion", decisions.promoted_jobs.len());
        self.recorder.count("alternative", decisions.alternatives.len());
        let next_round_at_ms =
            if round_result.plan.is_empty() { round_result.wake_at_ms } else { Some(now_ms) };
        self.cluster.commit_plan_and_start(round_result.plan);
        for (id, allocation) in self.cluster.state.allocations.iter() {
            let limit_ms = self.cluster.state.jobs[allocation.job]
                .compiled
                .time_limit_ms
                .unwrap_or(40 * MINUTE_MS);
            let exit_at_ms = self
                .exits_at_ms
                .entry(id)
                .or_insert_with(|| now_ms + self.rng.between(limit_ms / 2, limit_ms - 1));
            if allocation.stop_cause.is_some() {
                *exit_at_ms = (*exit_at_ms).min(now_ms + self.rng.below(30_000));
            }
        }
        Ok(next_round_at_ms)
    }
}
