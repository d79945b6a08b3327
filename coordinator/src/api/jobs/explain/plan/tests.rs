//! Compares `yard plan` with `yard why` and `yard ls` after a real submission and a scheduling
//! round, for each kind of job, quota and load.

use super::*;
use crate::api::jobs::pending_reasons::PendingReasonFinder;
use crate::support::{ONE_TASK, TestCluster, array_of, job_with_gpus};
use yard_common::PendingReason;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_common::id::{QueueId, WorkspaceId};
use yard_common::spec::JobSpec;
use yard_core::command::{
    ConfigCommand, QueueConfig, QuotaLimits, QuotaScope, Role, RoleGrant, Stamp,
};
use yard_core::compile::{CompileContext, compile};
use yard_core::job::CompiledJob;
use yard_core::sharing::{NewReservation, QueuePolicy, SharingCommand};
use yard_scheduler::{
    Cache, Constraint, EstimateBasis, Outlook, SchedulerInputs, WorkBudget, explain, plan,
};

const NODE_COUNT: u32 = 4;
const HOUR_MS: u64 = 3_600_000;
/// A job that needs more nodes than the cluster has, with an alternative that fits.
const SECOND_CHOICE_FITS: &str = "nodes: 9\nany_of: [{ nodes: 2, resources: { gpus: 1 } }]";

/// The jobs to test, which request one GPU per node. Each row has the job's extra YAML fields, the
/// number of GPUs that its first task needs, and the reason why it waits even on an idle cluster,
/// if any. Job 0, which the `after` fields name, is an array that is on hold.
const JOBS: &[(&str, u64, Option<PendingReason>)] = &[
    ("name: plain", 1, None),
    ("nodes: 2", 2, None),
    ("array: { indices: 0-9 }", 1, None),
    ("array: { indices: 0-9, max_running: 1 }", 1, None),
    ("sweep: { seed: 0..9 }", 1, None),
    ("search: { lr: [1, 2, 3], metric: loss, goal: min }", 1, None),
    ("search: { lr: 1..9, samples: 6, metric: loss, goal: min }", 1, None),
    (
        "search: { lr: 1..9, samples: 6, method: tpe, max_running: 1, metric: m, goal: min }",
        1,
        None,
    ),
    ("batch: { items: /data/items.txt, workers: 2 }", 1, None),
    ("nodes: 2\nany_of: [{ nodes: 3, resources: { gpus: 1 } }]", 2, None),
    (SECOND_CHOICE_FITS, 2, None),
    ("nodes: 2..4\ncheckpoint: { mode: published }", 2, None),
    ("nodes: 2\nspares: 1", 3, None),
    ("hold: true", 1, Some(PendingReason::Held)),
    ("hold: true\nsearch: { lr: [1, 2], metric: m, goal: min }", 1, Some(PendingReason::Held)),
    ("after: 0", 1, Some(PendingReason::Dependency)),
    ("array: { indices: 0-1 }\nafter: { each: [0] }", 1, Some(PendingReason::Dependency)),
    ("not_before: +2h", 1, Some(PendingReason::NotBefore)),
];

/// What the nodes do when the job is submitted.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Load {
    Idle,
    /// All nodes run other jobs, and preemption is off.
    Busy,
    /// All nodes run other jobs, which the tested job may preempt.
    Preemptible,
    /// All nodes are idle, but another workspace's reservation begins within the job's time limit.
    Reserved,
    PreemptibleAndReserved,
}

/// A cluster whose nodes have one GPU each. Other users' jobs are in another queue and workspace,
/// so that they use none of the quotas of the default ones.
fn cluster_with(load: Load) -> TestCluster {
    let mut cluster = TestCluster::new();
    cluster.should_check_invariants = false;
    for number in 0..NODE_COUNT {
        cluster.join_node(&format!("n{number}"), 8, &["h100"]);
    }
    let admin = cluster.admin_actor();
    let may_preempt = matches!(load, Load::Preemptible | Load::PreemptibleAndReserved);
    let settings = cluster.state.queues[cluster.queue].settings.clone();
    let policy = Some(QueuePolicy { may_preempt, min_run_ms: 0, ..QueuePolicy::DEFAULT });
    let config = QueueConfig { policy, priority: 10, ..settings.clone() };
    for command in [
        ConfigCommand::SetQueue(cluster.queue, config),
        ConfigCommand::AddQueue("other".into(), QueueConfig { policy, ..settings }),
        ConfigCommand::AddWorkspace("other".into()),
    ] {
        cluster.apply_ok(admin, Command::Config(command));
    }
    cluster.submit(CompiledJob { starts_held: true, ..array_of(2) });
    cluster.queue = QueueId(1);
    cluster.workspace = WorkspaceId(1);
    if may_preempt || load == Load::Busy {
        let job = CompiledJob {
            preemptible: Some(true),
            time_limit_ms: Some(HOUR_MS),
            ..job_with_gpus(1)
        };
        for _ in 0..NODE_COUNT {
            cluster.submit(job.clone());
        }
        run_round(&mut cluster);
        for (id, allocation) in cluster.state.clone().allocations.iter() {
            cluster.report_started(allocation.assignments[0].node, id, ONE_TASK);
        }
    }
    if matches!(load, Load::Reserved | Load::PreemptibleAndReserved) {
        let reservation = NewReservation {
            name: "course".into(),
            workspace: cluster.workspace,
            pool: cluster.pool,
            labels: Vec::new(),
            node_count: NODE_COUNT,
            start_wall_ms: cluster.state.clock.wall_ms + 3 * HOUR_MS,
            duration_ms: HOUR_MS,
            later_starts_wall_ms: None,
        };
        cluster.apply_ok(admin, Command::Sharing(SharingCommand::Reserve(Box::new(reservation))));
    }
    cluster.queue = QueueId(0);
    cluster.workspace = WorkspaceId(0);
    cluster
}

fn run_round(cluster: &mut TestCluster) {
    let inputs = SchedulerInputs::default();
    let round =
        plan(&mut Cache::default(), &cluster.state, cluster.now_ms, &inputs, WorkBudget::UNLIMITED);
    cluster.apply_ok(Actor::Leader, Command::Plan(round.plan));
}

/// What `yard plan`, `yard why` and `yard ls` report about one job.
struct Answers {
    dry_run: Explanation,
    why: Explanation,
    listed_reason: v1::PendingReason,
}

/// Makes the dry run of `yard plan` for a job. Then submits the job, lets the leader act, and
/// explains the job.
fn dry_run_and_submit(cluster: &mut TestCluster, user: Actor, fields: &str) -> Answers {
    let yaml = format!("command: train\ntime_limit: 8h\nresources: {{ gpus: 1 }}\n{fields}\n");
    let spec = JobSpec::from_yaml(&yaml).unwrap();
    let now_ms = cluster.now_ms;
    let stamp = Stamp { cluster_ms: now_ms, wall_ms: cluster.wall_offset_ms + now_ms };
    let mut compiled =
        compile(&spec, &CompileContext { wall_ms: stamp.wall_ms, ..CompileContext::EMPTY });
    // The nodes of the test report no capabilities.
    for shape in std::iter::once(&mut compiled.shape).chain(&mut compiled.other_shapes) {
        shape.selector.required_capabilities = None;
    }
    let submission = JobSubmission { spec: spec.to_json().into(), ..cluster.submission(compiled) };
    let request_id = Some(cluster.next_request_id());
    let inputs = SchedulerInputs::default();

    let envelope = Envelope { actor: user, leader: cluster.leader, stamp, request_id };
    let (copy, id) =
        simulate_submission(cluster.state.clone(), envelope, submission.clone()).unwrap();
    let task = most_relevant_task(&copy.jobs[id]);
    let dry_run = explain(&copy, now_ms, &inputs, id, task).unwrap();

    let submit = Command::Job(JobCommand::Submit(Box::new(submission)));
    assert_eq!(cluster.apply(user, request_id, submit).reply, Ok(Reply::Job(id)));
    if let Some(command) = advance_command(&cluster.state, id, now_ms) {
        cluster.apply_ok(Actor::Leader, command);
    }
    run_round(cluster);
    let state = &cluster.state;
    let why = explain(state, now_ms, &inputs, id, task).unwrap();
    let mut listed_job = yard_convert::job_to_proto(state, id, &state.jobs[id]);
    PendingReasonFinder::new(state, now_ms).set_reason(id, &state.jobs[id], &mut listed_job);
    Answers { dry_run, why, listed_reason: listed_job.reason() }
}

/// Checks that the answers agree with each other. `blocker` is the expected reason, if the job
/// waits for something other than nodes.
fn assert_answers_agree(answers: &Answers, load: Load, blocker: Option<PendingReason>, case: &str) {
    let Answers { dry_run, why, listed_reason } = answers;
    let context = format!("{case}\nplan: {dry_run:?}\nwhy: {why:?}");
    let expected_reason = blocker.map_or(v1::PendingReason::Unspecified, Into::into);
    assert_eq!(*listed_reason, expected_reason, "{context}");
    if blocker.is_some() {
        assert_eq!(dry_run.reason(), blocker, "{context}");
        assert_eq!(dry_run, why, "{case}");
        return;
    }
    let basis = dry_run.start_estimate.as_ref().map(|estimate| estimate.basis.clone());
    match load {
        Load::Idle => {
            assert_eq!(basis, Some(EstimateBasis::ResourcesFree), "{context}");
            assert_eq!(why.outlook, Outlook::NotPending, "{context}");
            return;
        }
        Load::Busy => assert_eq!(basis, Some(EstimateBasis::TimeLimits), "{context}"),
        Load::Preemptible => assert_eq!(basis, Some(EstimateBasis::Preemption), "{context}"),
        Load::Reserved | Load::PreemptibleAndReserved => {
            assert!(basis.is_some(), "{context}");
            assert!(matches!(dry_run.constraints[0], Constraint::Reservations(_)), "{context}");
        }
    }
    assert_eq!(dry_run.reason(), Some(PendingReason::Resources), "{context}");
    assert_eq!(dry_run, why, "{case}");
}

#[test]
fn plan_why_and_the_job_list_agree() {
    use Load::{Busy, Idle, Preemptible, PreemptibleAndReserved, Reserved};
    for load in [Idle, Busy, Preemptible, Reserved, PreemptibleAndReserved] {
        let mut base_cluster = cluster_with(load);
        // Submit as a new user, so that no earlier job counts toward the per-user quotas.
        let user =
            base_cluster.add_user("ann", vec![RoleGrant { workspace: None, role: Role::User }]);
        let Actor::User(owner) = user else { panic!("{user:?}") };
        let quotas = [
            None,
            Some((QuotaScope::Workspace(base_cluster.workspace), PendingReason::WorkspaceLimit)),
            Some((QuotaScope::Queue(base_cluster.queue), PendingReason::QueueLimit)),
            Some((QuotaScope::Owner(owner), PendingReason::OwnerLimit)),
            Some((QuotaScope::EachOwnerInQueue(base_cluster.queue), PendingReason::OwnerLimit)),
        ];
        for &(fields, gpu_count, job_blocker) in JOBS {
            // The scheduler chooses no alternative that must wait for the end of a reservation.
            if fields == SECOND_CHOICE_FITS && matches!(load, Reserved | PreemptibleAndReserved) {
                continue;
            }
            // Each quota is first just large enough for one task, and then too small.
            for (quota, missing_gpus) in quotas.iter().flat_map(|quota| [(quota, 0), (quota, 1)]) {
                let mut cluster =
                    TestCluster::from_state(base_cluster.state.clone(), base_cluster.now_ms);
                cluster.should_check_invariants = false;
                if let Some((scope, _)) = *quota {
                    let gpu_parts = Some((gpu_count - missing_gpus) * u64::from(WHOLE_GPU_PARTS));
                    let limits = Some(QuotaLimits { gpu_parts, ..QuotaLimits::default() });
                    let set_quota = Command::Config(ConfigCommand::SetQuota(scope, limits));
                    cluster.apply_ok(cluster.admin_actor(), set_quota);
                }
                let quota_blocker = quota.filter(|_| missing_gpus > 0).map(|(_, reason)| reason);
                let case = format!("{fields:?}, {load:?}, {quota:?}, {missing_gpus} GPUs short");
                let answers = dry_run_and_submit(&mut cluster, user, fields);
                assert_answers_agree(&answers, load, job_blocker.or(quota_blocker), &case);
            }
        }
    }
}
