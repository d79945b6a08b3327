//! Tests of the simulator's invariant checkers. Each checker gets a planted violation, which it
//! must detect, and where that is cheap also a similar valid history, which it must accept.

use std::collections::{BTreeMap, BTreeSet};
use yard_common::ExitCause;
use yard_common::gpu::{GpuCount, GpuRequest};
use yard_common::id::*;
use yard_core::command::*;
use yard_core::event::{Applied, Audit, Event};
use yard_core::job::{IsolationClass, JobPlan, RequestedAmount, Shape};
use yard_core::state::State;
use yard_scheduler::{Budget, Cache, Policy, plan};
use yard_sim::clock::Clock;
use yard_sim::ground_truth::{Behaviour, GroundTruth, JobTruth};
use yard_sim::invariants::{Checks, Seen, Step, all};
use yard_sim::machine::Machine;
use yard_sim::workload::Workload;

/// Takes pairs of an invariant and a function that plants a violation of it. Generates a test for
/// each pair, which asserts that the function's violation is detected.
macro_rules! planted {
    ($($rule:literal: $plant:ident),* $(,)?) => {
        /// The invariants for which this file plants a violation.
        pub(super) const RULES: &[&str] = &[$($rule),*];

        mod planted {
            $(#[test]
            fn $plant() {
                assert_eq!(super::$plant(), Some($rule));
            })*
        }
    };
}

mod attempts;
mod cluster;
mod jobs;
mod resources;

/// The name of the invariant that a checker reported as violated; `None` if all checks passed.
type Found = Option<&'static str>;

const LEADER: LeaderId = LeaderId { term: 1, member: MemberId(1) };
/// A true time that is later than any cluster time in these tests.
const LATE_US: u64 = 1 << 40;
const ADMIN: Actor = Actor::User(PrincipalId(0));

#[test]
fn every_rule_has_a_planted_violation() {
    let planted_invariants =
        [attempts::RULES, cluster::RULES, jobs::RULES, resources::RULES].concat();
    let planted_invariants: BTreeSet<&str> = planted_invariants.into_iter().collect();
    let checks = all();
    // `every_job_ends` has no checker: the world checks it directly.
    let all_invariants: BTreeSet<&str> = checks.names().chain(["every_job_ends"]).collect();
    assert_eq!(
        all_invariants, planted_invariants,
        "left: all invariants; right: those with a planted violation"
    );
}

/// A ground truth that knows one job, job 1, with this isolation class.
fn truth(class: IsolationClass) -> GroundTruth {
    let mut truth = GroundTruth::new(1);
    let mut compiled = sample_submission().plan;
    compiled.isolation.class = class;
    let behavior = Behaviour { run_ms: (1, 1), permille: (0, 0, 0), misspelt: false };
    truth.jobs.insert(JobId(1), JobTruth { plan: compiled, behaviour: behavior });
    truth
}

/// An arbitrary valid job submission, the same on each call.
fn sample_submission() -> Submit {
    let (submission, _) = Workload::new(1).submit(1, 0, &[]);
    submission
}

/// All invariant checkers, with the ground truth against which they check their observations.
struct Shown {
    checks: Checks,
    truth: GroundTruth,
    requests: u128,
}

impl Shown {
    /// Checkers that have observed nothing yet.
    fn of(truth: GroundTruth) -> Shown {
        Shown { checks: all(), truth, requests: 0 }
    }

    /// Checkers that have observed the start of [`LEADER`]. Their job 1 is `fenced`.
    fn begun() -> Shown {
        let mut checkers = Shown::of(truth(IsolationClass::Fenced));
        checkers.truth.now_us = LATE_US;
        let leader_started = (LEADER, Command::Cluster(Cluster::LeaderStarted));
        assert_eq!(
            checkers.command(leader_started, Ok(Reply::Done), vec![], &State::default()),
            None
        );
        checkers
    }

    fn see(&mut self, observation: &Seen<'_>) -> Found {
        self.checks.see(observation, &self.truth).map(|(rule, _)| rule)
    }

    /// Observes one applied command, with a new request id.
    fn command(
        &mut self,
        (leader, command): (LeaderId, Command),
        reply: Result<Reply, Rejection>,
        events: Vec<Event>,
        state: &State,
    ) -> Found {
        self.requests += 1;
        let request = Some(RequestId::from_u128(self.requests));
        let actor = Actor::User(PrincipalId(1));
        let envelope = Envelope { actor, leader, stamp: Stamp::default(), request };
        let audit = Audit {
            index: LogIndex(1),
            actor,
            request,
            wall_ms: 0,
            family: "job".into(),
            outcome: reply.clone(),
        };
        let applied = Applied { reply, events, audit };
        let step = Step {
            index: 1,
            nth: 0,
            envelope: &envelope,
            command: &command,
            applied: &applied,
            state,
        };
        self.see(&Seen::Applied(step))
    }

    /// Observes a tick that produced these events.
    fn facts(&mut self, events: Vec<Event>, state: &State) -> Found {
        self.command(tick(), Ok(Reply::Done), events, state)
    }

    /// Observes a periodic audit of the state.
    fn audit(&mut self, state: &State) -> Found {
        self.see(&Seen::Audit { state, machines: &[] })
    }

    /// Observes the end of a run in which a client requested each job of the state.
    fn over(&mut self, state: &State) -> Found {
        let request_of = |(_, job): (JobId, &yard_core::state::Job)| {
            let (_, command) = tick();
            ((Actor::User(job.owner), job.request), command)
        };
        let requests: BTreeMap<_, _> = state.jobs.iter().map(request_of).collect();
        self.see(&Seen::Over { state, requests: &requests, members: &[] })
    }
}

fn tick() -> (LeaderId, Command) {
    (LEADER, Command::Cluster(Cluster::Tick))
}

fn granted_to(job: JobId, attempt: u32) -> Event {
    let allocation = AllocationId(1);
    let tasks = TaskRange::one(0);
    Event::Granted { allocation, job, tasks, attempt: AttemptNumber(attempt) }
}

/// The grant of an attempt of job 1.
fn granted(attempt: u32) -> Event {
    granted_to(JobId(1), attempt)
}

/// The end of an attempt of job 1.
fn ended(attempt: u32, cause: ExitCause) -> Event {
    let allocation = AllocationId(1);
    let job = JobId(1);
    let tasks = TaskRange::one(0);
    Event::AttemptEnded { job, tasks, attempt: AttemptNumber(attempt), cause, allocation }
}

/// A real state, built by commands. It starts with two nodes that have four GPUs each.
struct Lab {
    state: State,
    requests: u128,
}

impl Lab {
    fn new() -> Lab {
        let mut test_cluster = Lab { state: State::default(), requests: 0 };
        test_cluster.apply(Actor::Leader, Command::Cluster(Cluster::LeaderStarted));
        let cluster = ClusterId::from_u128(7);
        let initialize = Cluster::Initialise { cluster, admin: "root-admin".into(), unix: None };
        test_cluster.apply(Actor::Leader, Command::Cluster(initialize));
        for index in 0..2 {
            test_cluster.join(index, vec!["h100"; 4]);
        }
        test_cluster
    }

    /// Adds a node with eight CPUs and these GPUs.
    fn join(&mut self, index: usize, gpu_models: Vec<&'static str>) {
        let token = TokenId::from_u128(index as u128 + 1);
        let secret_sha256 = [7; 32];
        let scope = Scope::Join(PoolId(0));
        let add_token = Access::AddToken { token, secret_sha256, scope, life_ms: 60_000 };
        self.apply(ADMIN, Command::Access(add_token));
        let machine = Machine::new(index, Clock::new(0, 0), 8, gpu_models);
        let inventory = machine.inventory().at_level(self.state.feature_level);
        let name = machine.name.clone();
        let join = NodeCommand::Join { token, secret_sha256, name, inventory };
        self.apply(Actor::Bearer, Command::Node(join));
    }

    /// Applies a command, which must be accepted. Returns its reply and its events.
    fn apply(&mut self, actor: Actor, command: Command) -> (Reply, Vec<Event>) {
        self.requests += 1;
        let request = matches!(actor, Actor::User(_)).then(|| RequestId::from_u128(self.requests));
        let cluster_ms = self.state.now_ms() + 100;
        let stamp = Stamp { cluster_ms, wall_ms: 1_800_000_000_000 + cluster_ms };
        let envelope = Envelope { actor, leader: LEADER, stamp, request };
        let index = LogIndex(self.state.applied.0 + 1);
        let applied = self.state.apply(index, &envelope, &command);
        match applied.reply {
            Ok(reply) => (reply, applied.events),
            Err(rejection) => panic!("{command:?} was refused: {rejection}"),
        }
    }

    /// Submits a job with one CPU and one GPU on each of `node_count` nodes, after `customize` has
    /// modified it.
    fn submit(&mut self, node_count: u32, customize: impl FnOnce(&mut JobPlan)) -> JobId {
        let mut submission = sample_submission();
        let compiled = &mut submission.plan;
        let mut group = compiled.shape.groups.swap_remove(0);
        group.nodes_min = node_count;
        group.nodes_max = node_count;
        group.cpus = RequestedAmount::Exactly(1_000);
        group.gpus = GpuRequest { count: GpuCount::Whole(1), ..GpuRequest::NONE };
        let place = Default::default();
        compiled.shape = Shape { pool: None, exclusive: false, groups: vec![group], place };
        compiled.array = None;
        compiled.hold = false;
        compiled.after = Default::default();
        compiled.not_before_wall_ms = None;
        compiled.time_limit_ms = None;
        compiled.locality = None;
        customize(compiled);
        submission.queue = QueueId(0);
        submission.experiment = None;
        let (reply, _) = self.apply(ADMIN, Command::Job(JobCommand::Submit(Box::new(submission))));
        match reply {
            Reply::Job(job) => job,
            other => panic!("{other:?}"),
        }
    }

    /// The scheduler's plan for the current state.
    fn plan(&self) -> Plan {
        let now_ms = self.state.now_ms();
        let policy = Policy::default();
        plan(&mut Cache::default(), &self.state, now_ms, &policy, Budget::UNLIMITED).plan
    }

    /// Commits the scheduler's plan, which must place a task. Returns the `Granted` events.
    fn start(&mut self) -> Vec<Event> {
        let (_, events) = self.apply(Actor::Leader, Command::Plan(self.plan()));
        let grants = events.into_iter().filter(|event| matches!(event, Event::Granted { .. }));
        let grants: Vec<Event> = grants.collect();
        assert!(!grants.is_empty(), "nothing started");
        grants
    }

    /// The id of the first allocation.
    fn allocation(&self) -> AllocationId {
        let (id, _) = self.state.allocations.iter().next().expect("an allocation was granted");
        id
    }
}
