//! Recalls: the leader takes back tasks that it assigned to a node and that have not started, such
//! as the waiting tasks of a chain.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::gpu::{GPU_PARTS, GpuCount, GpuGrant};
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
fn start_chain_of_six(cluster: &mut Lab) -> (NodeId, JobId, AllocationId) {
    let node = cluster.join("a", 4, &[]);
    let job = cluster.submit(array(10));
    let allocation = cluster.place(job, FIRST_SIX_TASKS, &[node]);
    cluster.start(node, allocation, 1);
    (node, job, allocation)
}

/// How many tasks of its chain the node may run, according to its desired set.
fn tasks_to_keep(cluster: &Lab, node: NodeId) -> u32 {
    cluster.state.desired(node).unwrap().assignments[0].keep
}

/// Reports that the node will not start the chain's tasks from `first_position` on.
fn report_recall(cluster: &mut Lab, node: NodeId, allocation: AllocationId, first_position: u32) {
    let record = &cluster.state.allocations[allocation];
    let recalled_tasks = record.chain.slice(first_position, record.len);
    cluster.report(node, allocation, ReportKind::Recalled(recalled_tasks));
}

fn status(cluster: &Lab, job: JobId, task: u32) -> TaskStatus {
    *cluster.state.jobs[job].tasks.get(task).unwrap()
}

fn hold(cluster: &mut Lab, job: JobId) {
    cluster.job(JobCommand::Hold { job, reason: "wait for data".into() });
}

fn drain(cluster: &mut Lab, node: NodeId, delay_ms: u64) {
    let schedule = DrainPlan { in_ms: delay_ms, deadline_ms: None, reason: "disk".into() };
    cluster.ok(cluster.user(), Command::Node(NodeCommand::Drain { node, plan: schedule }));
}

#[test]
fn a_hold_recalls_tasks_that_were_assigned_ahead() {
    let mut cluster = Lab::new();
    let (node, job, allocation) = start_chain_of_six(&mut cluster);
    hold(&mut cluster, job);
    assert_eq!(tasks_to_keep(&cluster, node), 1, "the running task continues");
    report_recall(&mut cluster, node, allocation, 1);
    assert_eq!(cluster.states(job), "0:Running 1-9:Blocked");
    assert_eq!(status(&cluster, job, 3).attempt, AttemptNumber(0), "the task never started");
    assert_eq!(status(&cluster, job, 3).tries, Default::default());
    cluster.exit(node, allocation, ExitCause::Exited(0));
    cluster.job(JobCommand::Release(job));
    let allocation = cluster.place(job, TaskRange { first: 1, len: 9 }, &[node]);
    assert_eq!(cluster.state.allocations[allocation].chain.to_string(), "1-9#1");
}

#[test]
fn a_task_that_starts_during_a_recall_keeps_running() {
    let mut cluster = Lab::new();
    let (node, job, allocation) = start_chain_of_six(&mut cluster);
    hold(&mut cluster, job);
    cluster.exit(node, allocation, ExitCause::Exited(0));
    cluster.start(node, allocation, 1);
    assert_eq!(tasks_to_keep(&cluster, node), 2);
    report_recall(&mut cluster, node, allocation, 2);
    assert_eq!(cluster.states(job), "0:Succeeded 1:Running 2-9:Blocked");
    cluster.exit(node, allocation, ExitCause::Exited(0));
    assert_eq!(cluster.state.allocations.iter().count(), 0);
}

#[test]
fn an_unreachable_node_keeps_its_chain_until_it_is_marked_lost() {
    let mut cluster = Lab::new();
    let (node, job, _) = start_chain_of_six(&mut cluster);
    hold(&mut cluster, job);
    cluster.wait(10_000);
    assert_eq!(cluster.states(job), "0:Running 1-5:Preparing 6-9:Blocked");
    cluster.lose(node);
    assert_eq!(cluster.states(job), "0:Blocked 1-5:Blocked 6-9:Blocked");
    assert_eq!(status(&cluster, job, 5).attempt, AttemptNumber(1), "the node may have started it");
    assert_eq!(status(&cluster, job, 5).tries, Default::default());
}

#[test]
fn a_hold_recalls_a_task_that_is_being_prepared() {
    let mut strict_job = single();
    strict_job.isolation.class = IsolationClass::Strict;
    for compiled in [single(), strict_job] {
        let mut cluster = Lab::new();
        let node = cluster.join("a", 4, &[]);
        let job = cluster.submit(compiled);
        let allocation = cluster.place(job, TaskRange::one(0), &[node]);
        hold(&mut cluster, job);
        assert_eq!(tasks_to_keep(&cluster, node), 0);
        // The node is partitioned for longer than the prepare timeout.
        cluster.wait(2_000_000);
        report_recall(&mut cluster, node, allocation, 0);
        cluster.reap(node, allocation);
        assert_eq!(cluster.states(job), "0:Blocked");
        assert!(cluster.state.nodes[node].is_idle());
    }
}

#[test]
fn a_gang_is_recalled_or_started_as_a_whole() {
    let mut cluster = Lab::new();
    let node_a = cluster.join("a", 4, &[]);
    let node_b = cluster.join("b", 4, &[]);
    let job = cluster.submit(gang(2, 1));
    let first_allocation = cluster.place(job, TaskRange::one(0), &[node_a, node_b]);
    cluster.report(node_a, first_allocation, ReportKind::Ready);
    hold(&mut cluster, job);
    cluster.report(node_b, first_allocation, ReportKind::Ready);
    let desired_phase =
        |cluster: &Lab, node| cluster.state.desired(node).unwrap().assignments[0].phase;
    assert_eq!(desired_phase(&cluster, node_a), DesiredPhase::Prepare, "no node may start");
    report_recall(&mut cluster, node_a, first_allocation, 0);
    report_recall(&mut cluster, node_b, first_allocation, 0);
    assert_eq!(cluster.states(job), "0:Blocked");
    assert_eq!(
        status(&cluster, job, 0),
        TaskStatus { attempt: AttemptNumber(0), ..status(&cluster, job, 0) }
    );
    cluster.reap(node_a, first_allocation);
    cluster.reap(node_b, first_allocation);
    cluster.job(JobCommand::Release(job));
    let second_allocation = cluster.place(job, TaskRange::one(0), &[node_a, node_b]);
    cluster.report(node_a, second_allocation, ReportKind::Ready);
    cluster.report(node_b, second_allocation, ReportKind::Ready);
    hold(&mut cluster, job);
    assert_eq!(
        (tasks_to_keep(&cluster, node_a), tasks_to_keep(&cluster, node_b)),
        (1, 1),
        "a node may have started"
    );
}

#[test]
fn a_recalled_gang_uses_no_retry_when_its_node_is_lost() {
    let mut cluster = Lab::new();
    let node_a = cluster.join("a", 4, &[]);
    let node_b = cluster.join("b", 4, &[]);
    let job = cluster.submit(gang(2, 1));
    let allocation = cluster.place(job, TaskRange::one(0), &[node_a, node_b]);
    drain(&mut cluster, node_a, 0);
    report_recall(&mut cluster, node_a, allocation, 0);
    cluster.lose(node_b);
    assert_eq!(cluster.states(job), "0:Queued");
    assert_eq!(status(&cluster, job, 0).tries, Default::default());
}

#[test]
fn a_drain_recalls_tasks_when_it_begins() {
    let mut cluster = Lab::new();
    let (node, job, allocation) = start_chain_of_six(&mut cluster);
    drain(&mut cluster, node, CHAIN_DURATION_MS / 2);
    assert_eq!(tasks_to_keep(&cluster, node), 6);
    cluster.wait(CHAIN_DURATION_MS / 2);
    assert_eq!(tasks_to_keep(&cluster, node), 1);
    report_recall(&mut cluster, node, allocation, 1);
    assert_eq!(cluster.states(job), "0:Running 1-9:Queued");
}

#[test]
fn a_cordon_recalls_tasks_that_were_assigned_ahead() {
    let mut cluster = Lab::new();
    let (node, ..) = start_chain_of_six(&mut cluster);
    for _ in 0..2 {
        let job = cluster.submit(single());
        let allocation = cluster.place(job, TaskRange::one(0), &[node]);
        let cause = ExitCause::PrepareFailed(PrepareStep::GpuCheck);
        cluster.exit(node, allocation, cause);
    }
    assert!(cluster.state.nodes[node].cordoned);
    assert_eq!(tasks_to_keep(&cluster, node), 1);
}

#[test]
fn stopping_a_queue_recalls_its_unstarted_tasks() {
    let mut cluster = Lab::new();
    let (node, ..) = start_chain_of_six(&mut cluster);
    let stopped_config =
        QueueChange { starts: false, ..cluster.state.queues[cluster.queue].set.clone() };
    cluster.ok(cluster.user(), Command::Holder(Holder::SetQueue(cluster.queue, stopped_config)));
    assert_eq!(tasks_to_keep(&cluster, node), 1);
}

#[test]
fn removing_a_pool_from_a_queue_recalls_its_unstarted_tasks_there() {
    let mut cluster = Lab::new();
    let (node, ..) = start_chain_of_six(&mut cluster);
    cluster.ok(
        cluster.user(),
        Command::Holder(Holder::AddPool("other".into(), PoolChange::default())),
    );
    let other_pool = cluster.state.pools.find("other").unwrap();
    let own_pool_config = QueueChange {
        pools: vec![cluster.pool],
        ..cluster.state.queues[cluster.queue].set.clone()
    };
    let other_pool_config = QueueChange { pools: vec![other_pool], ..own_pool_config.clone() };
    cluster.ok(cluster.user(), Command::Holder(Holder::SetQueue(cluster.queue, own_pool_config)));
    assert_eq!(tasks_to_keep(&cluster, node), 6);
    cluster.ok(cluster.user(), Command::Holder(Holder::SetQueue(cluster.queue, other_pool_config)));
    assert_eq!(tasks_to_keep(&cluster, node), 1);
}

/// Places an array as four chains of ten tasks on one node, and starts the second chain.
fn four_chains(cluster: &mut Lab) -> (JobId, Vec<AllocationId>) {
    let node = cluster.join("a", 8, &[]);
    let job = cluster.submit(array(40));
    let tasks_of_chain = |chain_index: u32| TaskRange { first: 10 * chain_index, len: 10 };
    let allocations: Vec<_> = (0..4)
        .map(|chain_index| cluster.place(job, tasks_of_chain(chain_index), &[node]))
        .collect();
    cluster.start(node, allocations[1], 1);
    (job, allocations)
}

/// How many tasks of each allocation its node may start.
fn startable_counts(cluster: &Lab, allocations: &[AllocationId]) -> Vec<u32> {
    allocations.iter().map(|id| cluster.state.allocations[*id].keep).collect()
}

#[test]
fn a_lower_running_max_applies_immediately() {
    let mut cluster = Lab::new();
    let (job, allocations) = four_chains(&mut cluster);
    let adjustment = Adjust { running_max: Some(2), ..Adjust::default() };
    cluster.job(JobCommand::Adjust { job, change: adjustment });
    assert_eq!(
        startable_counts(&cluster, &allocations),
        [1, 1, 0, 0],
        "the running task, and one more"
    );
}

#[test]
fn a_lower_quota_recalls_unstarted_tasks() {
    let mut cluster = Lab::new();
    let (_, allocations) = four_chains(&mut cluster);
    let scope = LimitScope::Queue(cluster.queue);
    let mut startable_under_quota = |tasks_max| {
        let quota = HolderLimit { tasks: Some(tasks_max), ..HolderLimit::default() };
        cluster.ok(cluster.user(), Command::Holder(Holder::SetLimit(scope, Some(quota))));
        startable_counts(&cluster, &allocations)
    };
    assert_eq!(startable_under_quota(4), [10, 10, 10, 10]);
    assert_eq!(startable_under_quota(2), [10, 10, 0, 0], "the running chain and the oldest");
    assert_eq!(startable_under_quota(0), [0, 1, 0, 0], "the running task continues");
}

#[test]
fn a_gpu_quota_does_not_recall_tasks_without_gpus() {
    let mut cluster = Lab::new();
    let node = cluster.join("a", 8, &["h100"; 2]);
    let mut gpu_job = single();
    gpu_job.shape.groups[0].gpus.count = GpuCount::Whole(1);
    let grants = [GpuGrant::NONE, GpuGrant::part(0, GPU_PARTS), GpuGrant::part(1, GPU_PARTS)];
    let compiled_jobs = [single(), gpu_job.clone(), gpu_job];
    let mut allocations = Vec::new();
    for (compiled, gpus) in compiled_jobs.into_iter().zip(grants) {
        let job = cluster.submit(compiled);
        let assignments = vec![ShareChoice { node, group: 0, gpus }];
        let placement = Placement { job, tasks: vec![TaskRange::one(0)], shares: assignments };
        allocations.push(cluster.try_place(placement).unwrap());
    }
    let one_gpu = HolderLimit { gpu_parts: Some(GPU_PARTS.into()), ..HolderLimit::default() };
    let owner = cluster.state.jobs[JobId(1)].owner;
    let set_quota = Holder::SetLimit(LimitScope::Owner(owner), Some(one_gpu));
    cluster.ok(cluster.user(), Command::Holder(set_quota));
    assert_eq!(startable_counts(&cluster, &allocations), [1, 1, 0]);
}

#[test]
fn canceling_one_task_of_a_chain_uses_no_attempt_number_of_the_others() {
    let mut cluster = Lab::new();
    let (node, job, allocation) = start_chain_of_six(&mut cluster);
    cluster.cancel(job, Some(TaskRange::one(3)));
    report_recall(&mut cluster, node, allocation, 1);
    assert_eq!(cluster.states(job), "0:Running 1-2:Queued 3:Cancelled 4-9:Queued");
    cluster.exit(node, allocation, ExitCause::Exited(0));
    let allocation = cluster.place(job, TaskRange { first: 1, len: 2 }, &[node]);
    assert_eq!(cluster.state.allocations[allocation].chain.to_string(), "1-2#1");
}

#[test]
fn tasks_behind_a_long_task_are_recalled() {
    let mut cluster = Lab::new();
    let node = cluster.join("a", 4, &[]);
    let job = cluster.submit(array(10));
    let allocation = cluster.place(job, FIRST_SIX_TASKS, &[node]);
    cluster.wait(CHAIN_DURATION_MS - 1);
    assert_eq!(tasks_to_keep(&cluster, node), 6);
    cluster.wait(1);
    assert_eq!(tasks_to_keep(&cluster, node), 1, "the first task is still being prepared");
    report_recall(&mut cluster, node, allocation, 1);
    assert_eq!(cluster.states(job), "0:Preparing 1-9:Queued");
}

#[test]
fn the_recall_timer_restarts_with_each_task_of_a_chain() {
    let mut cluster = Lab::new();
    let (node, _, allocation) = start_chain_of_six(&mut cluster);
    for _ in 0..3 {
        cluster.wait(CHAIN_DURATION_MS - 100);
        cluster.exit(node, allocation, ExitCause::Exited(0));
        cluster.start(node, allocation, 1);
    }
    assert_eq!(tasks_to_keep(&cluster, node), 6);
    cluster.wait(CHAIN_DURATION_MS);
    assert_eq!(tasks_to_keep(&cluster, node), 4);
}

/// The agent reports starts and exits in batches, and a broken connection delays them. So a task's
/// time limit may pass before the start of the next task is reported. Old feature levels then stop
/// the chain.
#[test]
fn the_time_limit_of_a_task_does_not_end_the_next_of_its_chain() {
    let prepare_timeout = ExitCause::PrepareFailed(PrepareStep::Barrier);
    for (level, expected_cause) in
        [(feature::USER_QUOTAS, Some(prepare_timeout)), (FEATURE_LEVEL_MAX, None)]
    {
        let mut cluster = Lab::at_level(level);
        let node = cluster.join("a", 4, &[]);
        let mut compiled = array(2);
        compiled.time_limit_ms = Some(300);
        let job = cluster.submit(compiled);
        let allocation = cluster.place(job, TaskRange { first: 0, len: 2 }, &[node]);
        cluster.start(node, allocation, 1);
        cluster.exit(node, allocation, ExitCause::Exited(0));
        cluster.wait(400);
        assert_eq!(cluster.state.allocations[allocation].cause, expected_cause);
        cluster.start(node, allocation, 1);
        cluster.wait(400);
        let expected_cause = expected_cause.or(Some(ExitCause::TimedOut));
        assert_eq!(cluster.state.allocations[allocation].cause, expected_cause);
    }
}

/// Recalls all tasks of a chain but the first, and waits for `wait_ms`. Returns why the first task
/// is being stopped, if it is.
fn stop_after_recall(
    level: FeatureLevel,
    time_limit_ms: Option<u64>,
    is_started: bool,
    wait_ms: u64,
) -> Option<ExitCause> {
    let mut cluster = Lab::at_level(level);
    let node = cluster.join("a", 4, &[]);
    let job = cluster.submit(JobPlan { time_limit_ms, ..array(6) });
    let allocation = cluster.place(job, FIRST_SIX_TASKS, &[node]);
    if is_started {
        cluster.start(node, allocation, 1);
    }
    cluster.wait(CHAIN_DURATION_MS);
    report_recall(&mut cluster, node, allocation, 1);
    cluster.wait(wait_ms);
    cluster.state.allocations[allocation].cause
}

#[test]
fn a_recall_keeps_the_deadline_of_the_current_task() {
    let prepare_timeout = Some(ExitCause::PrepareFailed(PrepareStep::Barrier));
    let time_limit_ms = Some(CHAIN_DURATION_MS + 500);
    // Each case has its name, the time limit, whether the task has started, the wait, and the
    // expected stop causes below and at the level `TASK_DEADLINES`.
    let cases = [
        (
            "preparing outlasts the time limit",
            time_limit_ms,
            false,
            60_000,
            [prepare_timeout, None],
        ),
        ("preparing hangs", None, false, 3_600_000, [None, prepare_timeout]),
        ("the task reaches its limit", time_limit_ms, true, 600, [None, Some(ExitCause::TimedOut)]),
    ];
    for (case, time_limit_ms, is_started, wait_ms, expected) in cases {
        let levels = [feature::SHARING, feature::TASK_DEADLINES];
        let causes =
            levels.map(|level| stop_after_recall(level, time_limit_ms, is_started, wait_ms));
        assert_eq!(causes, expected, "{case}");
    }
}

#[test]
fn the_initial_feature_level_recalls_nothing() {
    let mut cluster = Lab::at_level(feature::INITIAL);
    let (node, job, allocation) = start_chain_of_six(&mut cluster);
    hold(&mut cluster, job);
    drain(&mut cluster, node, 0);
    cluster.wait(2 * CHAIN_DURATION_MS);
    assert_eq!(tasks_to_keep(&cluster, node), 6);
    cluster.cancel(job, Some(TaskRange::one(3)));
    report_recall(&mut cluster, node, allocation, 1);
    assert_eq!(status(&cluster, job, 2).attempt, AttemptNumber(1));
    assert_eq!(cluster.state.jobs[job].tasks.counts().of(TaskState::Cancelled), 1);
}

#[test]
fn quotas_recall_nothing_below_their_feature_level() {
    // `NODE_FAULTS` is the last level at which quotas do not count unstarted tasks.
    let mut cluster = Lab::at_level(feature::NODE_FAULTS);
    let (node, ..) = start_chain_of_six(&mut cluster);
    let quota = HolderLimit { tasks: Some(0), ..HolderLimit::default() };
    let set_quota = Holder::SetLimit(LimitScope::Queue(cluster.queue), Some(quota));
    cluster.ok(cluster.user(), Command::Holder(set_quota));
    assert_eq!(tasks_to_keep(&cluster, node), 6);
}
