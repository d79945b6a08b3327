//! Tests of the simulator's invariant checkers. Each checker gets a planted violation: a fabricated
//! history that it must detect as invalid. Where that is cheap, it also gets a similar valid
//! history, which it must accept.

use std::collections::{BTreeMap, BTreeSet};
use yard_common::ExitCause;
use yard_common::gpu::{GpuQuantity, GpuRequest};
use yard_common::id::*;
use yard_core::command::*;
use yard_core::event::{ApplyResult, AuditRecord, Event};
use yard_core::job::{CompiledJob, IsolationClass, RequestedAmount, TaskShape};
use yard_core::state::State;
use yard_scheduler::{Cache, SchedulerInputs, WorkBudget, plan};
use yard_sim::clock::Clock;
use yard_sim::ground_truth::{FailureRates, GroundTruth, JobBehavior, JobTruth};
use yard_sim::invariants::{ApplyStep, InvariantSet, Observation, all_invariants};
use yard_sim::machine::Machine;
use yard_sim::workload::Workload;

/// Takes pairs of an invariant and a function that plants a violation of it. Generates a test for
/// each pair, which asserts that the function's violation is detected.
macro_rules! planted {
    ($($invariant:literal: $plant:ident),* $(,)?) => {
        /// The names of the invariants for which the calling module plants a violation.
        pub(super) const INVARIANT_NAMES: &[&str] = &[$($invariant),*];

        mod planted {
            $(#[test]
            fn $plant() {
                assert_eq!(super::$plant(), Some($invariant));
            })*
        }
    };
}

mod attempts;
mod checkpoints;
mod cluster;
mod jobs;
mod resources;

/// The name of the invariant that a checker reported as violated; `None` if all checks passed.
type MaybeViolation = Option<&'static str>;

const LEADER: LeaderId = LeaderId { term: 1, member: MemberId(1) };
/// A time on the simulator's own clock that is later than any cluster time in these tests.
const FAR_FUTURE_US: u64 = 1 << 40;
const ADMIN: Actor = Actor::User(PrincipalId(0));
const SEED: u64 = 1;
const ONE_NODE: u32 = 1;
const TWO_NODES: u32 = 2;

#[test]
fn every_invariant_has_a_planted_violation() {
    let planted_invariants = [
        attempts::INVARIANT_NAMES,
        checkpoints::INVARIANT_NAMES,
        cluster::INVARIANT_NAMES,
        jobs::INVARIANT_NAMES,
        resources::INVARIANT_NAMES,
    ]
    .concat();
    let planted_invariants: BTreeSet<&str> = planted_invariants.into_iter().collect();
    let invariants = all_invariants();
    // `all_jobs_finish` has no checker: the simulation checks it directly.
    let invariant_names: BTreeSet<&str> = invariants.names().chain(["all_jobs_finish"]).collect();
    assert_eq!(
        invariant_names, planted_invariants,
        "left: all invariants; right: those with a planted violation"
    );
}

/// A ground truth that knows one job, job 1, with this isolation class.
fn ground_truth_with_job(class: IsolationClass) -> GroundTruth {
    let mut truth = GroundTruth::new(SEED);
    let mut compiled = sample_submission().compiled;
    compiled.isolation.class = class;
    let behavior = JobBehavior {
        run_time_range_ms: (1, 1),
        failure_rates: FailureRates::ZERO,
        is_program_missing: false,
    };
    truth.jobs.insert(JobId(1), JobTruth { compiled, behavior });
    truth
}

/// An arbitrary valid job submission, the same on each call.
fn sample_submission() -> JobSubmission {
    let request_number = 1;
    let now_wall_ms = 0;
    let (submission, _) = Workload::new(SEED).draw_submission(request_number, now_wall_ms, &[]);
    submission
}

/// All invariant checkers, with the ground truth against which they check their observations.
struct Checkers {
    invariants: InvariantSet,
    truth: GroundTruth,
    request_count: u128,
}

impl Checkers {
    /// Checkers that have observed nothing yet.
    fn with_truth(truth: GroundTruth) -> Checkers {
        Checkers { invariants: all_invariants(), truth, request_count: 0 }
    }

    /// Checkers that have observed the start of [`LEADER`]. Their job 1 is `fenced`.
    fn with_leader() -> Checkers {
        let mut checkers = Checkers::with_truth(ground_truth_with_job(IsolationClass::Fenced));
        checkers.truth.now_us = FAR_FUTURE_US;
        let leader_started = (LEADER, Command::Cluster(ClusterCommand::LeaderStarted));
        assert_eq!(
            checkers.observe_command(leader_started, Ok(Reply::Done), vec![], &State::default()),
            None
        );
        checkers
    }

    fn observe(&mut self, observation: &Observation<'_>) -> MaybeViolation {
        self.invariants.observe(observation, &self.truth).map(|(invariant_name, _)| invariant_name)
    }

    /// Observes one applied command, with a new request id.
    fn observe_command(
        &mut self,
        (leader, command): (LeaderId, Command),
        reply: Result<Reply, Rejection>,
        events: Vec<Event>,
        state: &State,
    ) -> MaybeViolation {
        self.request_count += 1;
        let request_id = Some(RequestId::from_u128(self.request_count));
        let actor = Actor::User(PrincipalId(1));
        let envelope = Envelope { actor, leader, stamp: Stamp::default(), request_id };
        let audit = AuditRecord {
            index: LogIndex(1),
            actor,
            request_id,
            wall_ms: 0,
            category: "job".into(),
            outcome: reply.clone(),
        };
        let result = ApplyResult { reply, events, audit };
        let step = ApplyStep {
            log_index: 1,
            command_index: 0,
            envelope: &envelope,
            command: &command,
            result: &result,
            is_repeated_request: false,
            state,
        };
        self.observe(&Observation::CommandApplied(step))
    }

    /// Observes a tick that produced these events.
    fn observe_events(&mut self, events: Vec<Event>, state: &State) -> MaybeViolation {
        self.observe_command(tick_command(), Ok(Reply::Done), events, state)
    }

    /// Observes one of the simulator's periodic checks of the whole state.
    fn observe_periodic_check(&mut self, state: &State) -> MaybeViolation {
        self.observe(&Observation::PeriodicCheck { state, machines: &[] })
    }

    /// Observes the end of a run in which a client requested each job of the state.
    fn observe_end_of_run(&mut self, state: &State) -> MaybeViolation {
        let request_of = |(_, job): (JobId, &yard_core::state::Job)| {
            // Any command will do: the checker reads only the keys of `requests`.
            let (_, command) = tick_command();
            ((Actor::User(job.owner), job.request_id), command)
        };
        let requests: BTreeMap<_, _> = state.jobs.iter().map(request_of).collect();
        self.observe(&Observation::RunFinished { state, requests: &requests, members: &[] })
    }
}

/// The clock of a machine that booted at time 0, without drift.
fn exact_clock() -> Clock {
    let booted_at_us = 0;
    let drift_ppm = 0;
    Clock::new(booted_at_us, drift_ppm)
}

fn tick_command() -> (LeaderId, Command) {
    (LEADER, Command::Cluster(ClusterCommand::Tick))
}

fn granted_event_for_job(job: JobId, attempt: u32) -> Event {
    let allocation = AllocationId(1);
    let tasks = TaskRange::one(0);
    Event::AllocationGranted { allocation, job, tasks, attempt: AttemptNumber(attempt) }
}

/// The event that an attempt of job 1 was granted an allocation.
fn granted_event(attempt: u32) -> Event {
    granted_event_for_job(JobId(1), attempt)
}

/// The event that an attempt of job 1 has ended.
fn attempt_ended_event(attempt: u32, cause: ExitCause) -> Event {
    let allocation = AllocationId(1);
    let job = JobId(1);
    let tasks = TaskRange::one(0);
    Event::AttemptEnded { job, tasks, attempt: AttemptNumber(attempt), cause, allocation }
}

/// A real state, built by commands. It starts with two nodes that have four GPUs each.
struct TestCluster {
    state: State,
    request_count: u128,
}

impl TestCluster {
    fn new() -> TestCluster {
        let mut test_cluster = TestCluster { state: State::default(), request_count: 0 };
        test_cluster.apply(Actor::Leader, Command::Cluster(ClusterCommand::LeaderStarted));
        let cluster = ClusterId::from_u128(7);
        let initialize = ClusterCommand::Initialize {
            cluster,
            admin_name: "root-admin".into(),
            unix_login: None,
        };
        test_cluster.apply(Actor::Leader, Command::Cluster(initialize));
        for level in (1..=FEATURE_LEVEL_MAX.0).map(FeatureLevel) {
            let raise =
                FeatureLevelRaise { level, version: "1".into(), supported_by: Default::default() };
            let raise = Command::Cluster(ClusterCommand::RaiseFeatureLevel(raise));
            test_cluster.apply(Actor::Leader, raise);
        }
        for index in 0..2 {
            test_cluster.join_node(index, vec!["h100"; 4]);
        }
        test_cluster
    }

    /// Adds a node with eight CPUs and these GPUs.
    fn join_node(&mut self, index: usize, gpu_models: Vec<&'static str>) {
        let token = TokenId::from_u128(index as u128 + 1);
        let secret_sha256 = [7; 32];
        let scope = TokenScope::JoinPool(PoolId(0));
        let add_token =
            AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms: 60_000 };
        self.apply(ADMIN, Command::Access(add_token));
        let cpu_count = 8;
        let machine = Machine::new(index, exact_clock(), cpu_count, gpu_models);
        let inventory = machine.inventory();
        let name = machine.name.clone();
        let join = NodeCommand::Join { token, secret_sha256, name, inventory };
        self.apply(Actor::TokenBearer, Command::Node(join));
    }

    /// Applies a command, which must be accepted. Returns its reply and its events.
    fn apply(&mut self, actor: Actor, command: Command) -> (Reply, Vec<Event>) {
        self.request_count += 1;
        let request_id =
            matches!(actor, Actor::User(_)).then(|| RequestId::from_u128(self.request_count));
        let cluster_ms = self.state.now_ms() + 100;
        let stamp = Stamp { cluster_ms, wall_ms: 1_800_000_000_000 + cluster_ms };
        let envelope = Envelope { actor, leader: LEADER, stamp, request_id };
        let index = LogIndex(self.state.applied_index.0 + 1);
        let result = self.state.apply(index, &envelope, &command);
        match result.reply {
            Ok(reply) => (reply, result.events),
            Err(rejection) => panic!("{command:?} was rejected: {rejection}"),
        }
    }

    /// Submits a job with one CPU and one GPU on each of `node_count` nodes, after `customize` has
    /// modified it.
    fn submit(&mut self, node_count: u32, customize: impl FnOnce(&mut CompiledJob)) -> JobId {
        let mut submission = sample_submission();
        let compiled = &mut submission.compiled;
        let mut group = compiled.shape.groups.swap_remove(0);
        group.nodes_min = node_count;
        group.nodes_max = node_count;
        group.cpus = RequestedAmount::Exactly(1_000);
        group.gpus = GpuRequest { count: GpuQuantity::Whole(1), ..GpuRequest::NONE };
        compiled.shape = TaskShape { groups: vec![group], ..TaskShape::default() };
        compiled.array = None;
        compiled.starts_held = false;
        compiled.dependencies = Default::default();
        compiled.not_before_wall_ms = None;
        compiled.time_limit_ms = None;
        compiled.locality = None;
        customize(compiled);
        submission.queue = QueueId(0);
        submission.experiment = None;
        let (reply, _) = self.apply(ADMIN, Command::Job(JobCommand::Submit(Box::new(submission))));
        match reply {
            Reply::Job(job) => job,
            other_reply => panic!("{other_reply:?}"),
        }
    }

    /// The scheduler's plan for the current state.
    fn plan(&self) -> Plan {
        let now_ms = self.state.now_ms();
        let scheduler_inputs = SchedulerInputs::default();
        plan(&mut Cache::default(), &self.state, now_ms, &scheduler_inputs, WorkBudget::UNLIMITED)
            .plan
    }

    /// Commits the scheduler's plan, which must place a task. Returns the events about new
    /// allocations.
    fn commit_plan(&mut self) -> Vec<Event> {
        let (_, events) = self.apply(Actor::Leader, Command::Plan(self.plan()));
        let grants =
            events.into_iter().filter(|event| matches!(event, Event::AllocationGranted { .. }));
        let grants: Vec<Event> = grants.collect();
        assert!(!grants.is_empty(), "nothing started");
        grants
    }

    /// The id of the first allocation.
    fn first_allocation(&self) -> AllocationId {
        let (id, _) = self.state.allocations.iter().next().expect("an allocation was granted");
        id
    }
}
