//! Recalls of tasks that were assigned to a node ahead of time and have not started.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::gpu::{GpuCount, GpuGrant};
use yard_common::id::{AllocationId, AttemptNumber, FeatureLevel, JobId, NodeId, TaskRange};
use yard_common::state::TaskState;
use yard_core::agent::{DesiredPhase, ReportKind};
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::{IsolationClass, JobPlan};
use yard_core::limits::CHAIN_DURATION_MS;
use yard_core::state::TaskStatus;

const FIRST_SIX_TASKS: TaskRange = TaskRange { first: 0, len: 6 };

/// Submits an array of ten tasks, assigns six of them to one node, and starts the first.
fn start_chain_of_six(lab: &mut Lab) -> (NodeId, JobId, AllocationId) {
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(array(10));
    let allocation = lab.place(job, FIRST_SIX_TASKS, &[node]);
    lab.start(node, allocation, 1);
    (node, job, allocation)
}

/// How many tasks of its chain the node may run, according to its desired set.
fn tasks_to_keep(lab: &Lab, node: NodeId) -> u32 {
    lab.state.desired(node).unwrap().assignments[0].keep
}

/// Reports that the node will not start the chain's tasks from position `from` on.
fn report_recall(lab: &mut Lab, node: NodeId, allocation: AllocationId, from: u32) {
    let record = &lab.state.allocations[allocation];
    let tail = record.chain.slice(from, record.len);
    lab.report(node, allocation, ReportKind::Recalled(tail));
}

fn status(lab: &Lab, job: JobId, task: u32) -> TaskStatus {
    *lab.state.jobs[job].tasks.get(task).unwrap()
}

fn hold(lab: &mut Lab, job: JobId) {
    lab.job(JobCommand::Hold { job, reason: "wait for data".into() });
}

fn drain(lab: &mut Lab, node: NodeId, in_ms: u64) {
    let plan = DrainPlan { in_ms, deadline_ms: None, reason: "disk".into() };
    lab.ok(lab.user(), Command::Node(NodeCommand::Drain { node, plan }));
}

#[test]
fn a_hold_recalls_tasks_that_were_assigned_ahead() {
    let mut lab = Lab::new();
    let (node, job, allocation) = start_chain_of_six(&mut lab);
    hold(&mut lab, job);
    assert_eq!(tasks_to_keep(&lab, node), 1, "the running task continues");
    report_recall(&mut lab, node, allocation, 1);
    assert_eq!(lab.states(job), "0:Running 1-9:Blocked");
    assert_eq!(status(&lab, job, 3).attempt, AttemptNumber(0), "it never started");
    assert_eq!(status(&lab, job, 3).tries, Default::default());
    lab.exit(node, allocation, ExitCause::Exited(0));
    lab.job(JobCommand::Release(job));
    let allocation = lab.place(job, TaskRange { first: 1, len: 9 }, &[node]);
    assert_eq!(lab.state.allocations[allocation].chain.to_string(), "1-9#1");
}

#[test]
fn a_task_that_starts_during_a_recall_keeps_running() {
    let mut lab = Lab::new();
    let (node, job, allocation) = start_chain_of_six(&mut lab);
    hold(&mut lab, job);
    lab.exit(node, allocation, ExitCause::Exited(0));
    lab.start(node, allocation, 1);
    assert_eq!(tasks_to_keep(&lab, node), 2);
    report_recall(&mut lab, node, allocation, 2);
    assert_eq!(lab.states(job), "0:Succeeded 1:Running 2-9:Blocked");
    lab.exit(node, allocation, ExitCause::Exited(0));
    assert_eq!(lab.state.allocations.iter().count(), 0);
}

#[test]
fn an_unreachable_node_keeps_its_chain_until_it_is_marked_lost() {
    let mut lab = Lab::new();
    let (node, job, _) = start_chain_of_six(&mut lab);
    hold(&mut lab, job);
    lab.wait(10_000);
    assert_eq!(lab.states(job), "0:Running 1-5:Preparing 6-9:Blocked");
    lab.lose(node);
    assert_eq!(lab.states(job), "0:Blocked 1-5:Blocked 6-9:Blocked");
    assert_eq!(status(&lab, job, 5).attempt, AttemptNumber(1), "the number may be in use");
    assert_eq!(status(&lab, job, 5).tries, Default::default());
}

#[test]
fn a_hold_recalls_a_task_that_is_being_prepared() {
    let mut strict = single();
    strict.isolation.class = IsolationClass::Strict;
    for plan in [single(), strict] {
        let mut lab = Lab::new();
        let node = lab.join("a", 4, &[]);
        let job = lab.submit(plan);
        let allocation = lab.place(job, TaskRange::one(0), &[node]);
        hold(&mut lab, job);
        assert_eq!(tasks_to_keep(&lab, node), 0);
        // The node is partitioned for longer than the prepare timeout.
        lab.wait(2_000_000);
        report_recall(&mut lab, node, allocation, 0);
        lab.reap(node, allocation);
        assert_eq!(lab.states(job), "0:Blocked");
        assert!(lab.state.nodes[node].is_idle());
    }
}

#[test]
fn a_gang_is_recalled_or_started_as_a_whole() {
    let mut lab = Lab::new();
    let a = lab.join("a", 4, &[]);
    let b = lab.join("b", 4, &[]);
    let job = lab.submit(gang(2, 1));
    let first = lab.place(job, TaskRange::one(0), &[a, b]);
    lab.report(a, first, ReportKind::Ready);
    hold(&mut lab, job);
    lab.report(b, first, ReportKind::Ready);
    let phase = |lab: &Lab, node| lab.state.desired(node).unwrap().assignments[0].phase;
    assert_eq!(phase(&lab, a), DesiredPhase::Prepare, "no node may start");
    report_recall(&mut lab, a, first, 0);
    report_recall(&mut lab, b, first, 0);
    assert_eq!(lab.states(job), "0:Blocked");
    assert_eq!(
        status(&lab, job, 0),
        TaskStatus { attempt: AttemptNumber(0), ..status(&lab, job, 0) }
    );
    lab.reap(a, first);
    lab.reap(b, first);
    lab.job(JobCommand::Release(job));
    let second = lab.place(job, TaskRange::one(0), &[a, b]);
    lab.report(a, second, ReportKind::Ready);
    lab.report(b, second, ReportKind::Ready);
    hold(&mut lab, job);
    assert_eq!((tasks_to_keep(&lab, a), tasks_to_keep(&lab, b)), (1, 1), "a node may have started");
}

#[test]
fn a_recalled_gang_uses_no_retry_when_its_node_is_lost() {
    let mut lab = Lab::new();
    let a = lab.join("a", 4, &[]);
    let b = lab.join("b", 4, &[]);
    let job = lab.submit(gang(2, 1));
    let allocation = lab.place(job, TaskRange::one(0), &[a, b]);
    drain(&mut lab, a, 0);
    report_recall(&mut lab, a, allocation, 0);
    lab.lose(b);
    assert_eq!(lab.states(job), "0:Queued");
    assert_eq!(status(&lab, job, 0).tries, Default::default());
}

#[test]
fn a_drain_recalls_tasks_when_it_begins() {
    let mut lab = Lab::new();
    let (node, job, allocation) = start_chain_of_six(&mut lab);
    drain(&mut lab, node, CHAIN_DURATION_MS / 2);
    assert_eq!(tasks_to_keep(&lab, node), 6);
    lab.wait(CHAIN_DURATION_MS / 2);
    assert_eq!(tasks_to_keep(&lab, node), 1);
    report_recall(&mut lab, node, allocation, 1);
    assert_eq!(lab.states(job), "0:Running 1-9:Queued");
}

#[test]
fn a_cordon_recalls_tasks_that_were_assigned_ahead() {
    let mut lab = Lab::new();
    let (node, ..) = start_chain_of_six(&mut lab);
    for _ in 0..2 {
        let job = lab.submit(single());
        let allocation = lab.place(job, TaskRange::one(0), &[node]);
        let cause = ExitCause::PrepareFailed(yard_common::cause::PrepareStep::GpuCheck);
        lab.exit(node, allocation, cause);
    }
    assert!(lab.state.nodes[node].cordoned);
    assert_eq!(tasks_to_keep(&lab, node), 1);
}

#[test]
fn stopping_a_queue_recalls_its_unstarted_tasks() {
    let mut lab = Lab::new();
    let (node, ..) = start_chain_of_six(&mut lab);
    let set = QueueChange { starts: false, ..lab.state.queues[lab.queue].set.clone() };
    lab.ok(lab.user(), Command::Holder(Holder::SetQueue(lab.queue, set)));
    assert_eq!(tasks_to_keep(&lab, node), 1);
}

#[test]
fn removing_a_pool_from_a_queue_recalls_its_unstarted_tasks_there() {
    let mut lab = Lab::new();
    let (node, ..) = start_chain_of_six(&mut lab);
    lab.ok(lab.user(), Command::Holder(Holder::AddPool("other".into(), PoolChange::default())));
    let other = lab.state.pools.find("other").unwrap();
    let this_pool =
        QueueChange { pools: vec![lab.pool], ..lab.state.queues[lab.queue].set.clone() };
    let other_pool = QueueChange { pools: vec![other], ..this_pool.clone() };
    lab.ok(lab.user(), Command::Holder(Holder::SetQueue(lab.queue, this_pool)));
    assert_eq!(tasks_to_keep(&lab, node), 6);
    lab.ok(lab.user(), Command::Holder(Holder::SetQueue(lab.queue, other_pool)));
    assert_eq!(tasks_to_keep(&lab, node), 1);
}

/// An array in four chains on one node, of which the second has begun.
fn four_chains(lab: &mut Lab) -> (JobId, Vec<AllocationId>) {
    let node = lab.join("a", 8, &[]);
    let job = lab.submit(array(40));
    let chain = |index: u32| TaskRange { first: 10 * index, len: 10 };
    let allocations: Vec<_> = (0..4).map(|index| lab.place(job, chain(index), &[node])).collect();
    lab.start(node, allocations[1], 1);
    (job, allocations)
}

#[test]
fn a_lower_running_max_applies_immediately() {
    let mut lab = Lab::new();
    let (job, allocations) = four_chains(&mut lab);
    let change = Adjust { running_max: Some(2), ..Adjust::default() };
    lab.job(JobCommand::Adjust { job, change });
    let kept = allocations.iter().map(|id| lab.state.allocations[*id].keep).collect::<Vec<_>>();
    assert_eq!(kept, [1, 1, 0, 0], "the running task, and one more");
}

#[test]
fn a_lower_quota_recalls_unstarted_tasks() {
    let mut lab = Lab::new();
    let (_, allocations) = four_chains(&mut lab);
    let scope = LimitScope::Queue(lab.queue);
    let mut kept_under = |tasks| {
        let limit = HolderLimit { tasks: Some(tasks), ..HolderLimit::default() };
        lab.ok(lab.user(), Command::Holder(Holder::SetLimit(scope, Some(limit))));
        allocations.iter().map(|id| lab.state.allocations[*id].keep).collect::<Vec<_>>()
    };
    assert_eq!(kept_under(4), [10, 10, 10, 10]);
    assert_eq!(kept_under(2), [10, 10, 0, 0], "the running chain and the oldest");
    assert_eq!(kept_under(0), [0, 1, 0, 0], "the running task continues");
}

#[test]
fn a_gpu_quota_does_not_recall_tasks_without_gpus() {
    let mut lab = Lab::new();
    let node = lab.join("a", 8, &["h100"; 2]);
    let mut with_gpu = single();
    with_gpu.shape.groups[0].gpus.count = GpuCount::Whole(1);
    let gpus = [GpuGrant::NONE, GpuGrant::part(0, 10_000), GpuGrant::part(1, 10_000)];
    let plans = [single(), with_gpu.clone(), with_gpu];
    let allocations: Vec<_> = { plans.into_iter().zip(gpus) }
        .map(|(plan, gpus)| {
            let job = lab.submit(plan);
            let shares = vec![ShareChoice { node, group: 0, gpus }];
            lab.try_place(Placement { job, tasks: vec![TaskRange::one(0)], shares }).unwrap()
        })
        .collect();
    let limit = HolderLimit { gpu_parts: Some(10_000), ..HolderLimit::default() };
    let owner = lab.state.jobs[JobId(1)].owner;
    let set = Holder::SetLimit(LimitScope::Owner(owner), Some(limit));
    lab.ok(lab.user(), Command::Holder(set));
    let kept: Vec<_> = allocations.iter().map(|id| lab.state.allocations[*id].keep).collect();
    assert_eq!(kept, [1, 1, 0]);
}

#[test]
fn canceling_one_task_of_a_chain_uses_no_attempt_number_of_the_others() {
    let mut lab = Lab::new();
    let (node, job, allocation) = start_chain_of_six(&mut lab);
    lab.cancel(job, Some(TaskRange::one(3)));
    report_recall(&mut lab, node, allocation, 1);
    assert_eq!(lab.states(job), "0:Running 1-2:Queued 3:Cancelled 4-9:Queued");
    lab.exit(node, allocation, ExitCause::Exited(0));
    let allocation = lab.place(job, TaskRange { first: 1, len: 2 }, &[node]);
    assert_eq!(lab.state.allocations[allocation].chain.to_string(), "1-2#1");
}

#[test]
fn tasks_behind_a_long_task_are_recalled() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(array(10));
    let allocation = lab.place(job, FIRST_SIX_TASKS, &[node]);
    lab.wait(CHAIN_DURATION_MS - 1);
    assert_eq!(tasks_to_keep(&lab, node), 6);
    lab.wait(1);
    assert_eq!(tasks_to_keep(&lab, node), 1, "the first is still being prepared");
    report_recall(&mut lab, node, allocation, 1);
    assert_eq!(lab.states(job), "0:Preparing 1-9:Queued");
}

#[test]
fn the_recall_timer_restarts_with_each_task_of_a_chain() {
    let mut lab = Lab::new();
    let (node, _, allocation) = start_chain_of_six(&mut lab);
    for _ in 0..3 {
        lab.wait(CHAIN_DURATION_MS - 100);
        lab.exit(node, allocation, ExitCause::Exited(0));
        lab.start(node, allocation, 1);
    }
    assert_eq!(tasks_to_keep(&lab, node), 6);
    lab.wait(CHAIN_DURATION_MS);
    assert_eq!(tasks_to_keep(&lab, node), 4);
}

/// The agent reports starts and exits in batches, and a broken connection delays them.
#[test]
fn the_time_limit_of_a_task_does_not_end_the_next_of_its_chain() {
    let barrier = ExitCause::PrepareFailed(PrepareStep::Barrier);
    for (level, expected_cause) in
        [(feature::USER_QUOTAS, Some(barrier)), (FEATURE_LEVEL_MAX, None)]
    {
        let mut lab = Lab::at_level(level);
        let node = lab.join("a", 4, &[]);
        let mut plan = array(2);
        plan.time_limit_ms = Some(300);
        let job = lab.submit(plan);
        let allocation = lab.place(job, TaskRange { first: 0, len: 2 }, &[node]);
        lab.start(node, allocation, 1);
        lab.exit(node, allocation, ExitCause::Exited(0));
        lab.wait(400);
        assert_eq!(lab.state.allocations[allocation].cause, expected_cause);
        lab.start(node, allocation, 1);
        lab.wait(400);
        let expected_cause = expected_cause.or(Some(ExitCause::TimedOut));
        assert_eq!(lab.state.allocations[allocation].cause, expected_cause);
    }
}

/// Why the first task of a chain is stopped within `wait_ms` after the others were recalled.
fn stop_after_recall(
    level: FeatureLevel,
    time_limit_ms: Option<u64>,
    is_started: bool,
    wait_ms: u64,
) -> Option<ExitCause> {
    let mut lab = Lab::at_level(level);
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(JobPlan { time_limit_ms, ..array(6) });
    let allocation = lab.place(job, FIRST_SIX_TASKS, &[node]);
    if is_started {
        lab.start(node, allocation, 1);
    }
    lab.wait(CHAIN_DURATION_MS);
    report_recall(&mut lab, node, allocation, 1);
    lab.wait(wait_ms);
    lab.state.allocations[allocation].cause
}

#[test]
fn a_recall_keeps_the_deadline_of_the_current_task() {
    let barrier = Some(ExitCause::PrepareFailed(PrepareStep::Barrier));
    let limit_ms = Some(CHAIN_DURATION_MS + 500);
    let cases = [
        ("preparing outlasts the time limit", limit_ms, false, 60_000, [barrier, None]),
        ("preparing hangs", None, false, 3_600_000, [None, barrier]),
        ("the task reaches its limit", limit_ms, true, 600, [None, Some(ExitCause::TimedOut)]),
    ];
    for (case, limit_ms, is_started, wait_ms, expected) in cases {
        let levels = [feature::SHARING, feature::TASK_DEADLINES];
        let causes = levels.map(|level| stop_after_recall(level, limit_ms, is_started, wait_ms));
        assert_eq!(causes, expected, "{case}");
    }
}

#[test]
fn the_initial_feature_level_recalls_nothing() {
    let mut lab = Lab::at_level(feature::INITIAL);
    let (node, job, allocation) = start_chain_of_six(&mut lab);
    hold(&mut lab, job);
    drain(&mut lab, node, 0);
    lab.wait(2 * CHAIN_DURATION_MS);
    assert_eq!(tasks_to_keep(&lab, node), 6);
    lab.cancel(job, Some(TaskRange::one(3)));
    report_recall(&mut lab, node, allocation, 1);
    assert_eq!(status(&lab, job, 2).attempt, AttemptNumber(1));
    assert_eq!(lab.state.jobs[job].tasks.counts().of(TaskState::Cancelled), 1);
}

#[test]
fn quotas_recall_nothing_below_their_feature_level() {
    let mut lab = Lab::at_level(feature::NODE_FAULTS);
    let (node, ..) = start_chain_of_six(&mut lab);
    let limit = HolderLimit { tasks: Some(0), ..HolderLimit::default() };
    let set = Holder::SetLimit(LimitScope::Queue(lab.queue), Some(limit));
    lab.ok(lab.user(), Command::Holder(set));
    assert_eq!(tasks_to_keep(&lab, node), 6);
}
