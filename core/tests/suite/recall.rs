//! Recalls: the leader takes back tasks that it assigned to a node and that have not started, such
//! as the waiting tasks of a chain.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::gpu::{GpuGrant, GpuQuantity, WHOLE_GPU_PARTS};
use yard_common::id::{AllocationId, AttemptNumber, FeatureLevel, JobId, NodeId, TaskRange};
use yard_common::state::TaskState;
use yard_core::agent::{DesiredPhase, ReportKind};
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::{CompiledJob, IsolationClass};
use yard_core::limits::CHAIN_DURATION_MS;
use yard_core::state::TaskStatus;

const FIRST_SIX_TASKS: TaskRange = TaskRange { first: 0, len: 6 };

/// Submits an array of ten tasks, assigns six of them to one node, and starts the first.
fn start_chain_of_six(cluster: &mut TestCluster) -> (NodeId, JobId, AllocationId) {
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(array_of(10));
    let allocation = cluster.place(job, FIRST_SIX_TASKS, &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    (node, job, allocation)
}

/// How many tasks of its chain the node may run, according to its desired set.
fn startable_task_count(cluster: &TestCluster, node: NodeId) -> u32 {
    cluster.state.desired_set(node).unwrap().assignments[0].startable_task_count
}

/// Reports that the node will not start the chain's task at `first_position`, nor any later one.
fn report_recall_from(
    cluster: &mut TestCluster,
    node: NodeId,
    allocation: AllocationId,
    first_position: u32,
) {
    let allocation_state = &cluster.state.allocations[allocation];
    let recalled_tasks =
        allocation_state.chain.slice(first_position, allocation_state.unrecalled_chain_len);
    cluster.report(node, allocation, ReportKind::Recalled(recalled_tasks));
}

fn task_status(cluster: &TestCluster, job: JobId, task: u32) -> TaskStatus {
    *cluster.state.jobs[job].tasks.get(task).unwrap()
}

fn hold_job(cluster: &mut TestCluster, job: JobId) {
    cluster.apply_job_command(JobCommand::Hold { job, reason: "wait for data".into() });
}

fn drain_node(cluster: &mut TestCluster, node: NodeId, delay_ms: u64) {
    let schedule = DrainSchedule { delay_ms, grace_ms: None, reason: "disk".into() };
    cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::Drain { node, schedule }));
}

#[test]
fn holding_a_job_recalls_the_waiting_tasks_of_its_chain() {
    let mut cluster = TestCluster::new();
    let (node, job, allocation) = start_chain_of_six(&mut cluster);
    hold_job(&mut cluster, job);
    assert_eq!(startable_task_count(&cluster, node), 1, "the running task continues");
    report_recall_from(&mut cluster, node, allocation, 1);
    assert_eq!(cluster.task_states(job), "0:Running 1-9:Blocked");
    assert_eq!(task_status(&cluster, job, 3).attempt, AttemptNumber(0), "the task never started");
    assert_eq!(task_status(&cluster, job, 3).retry_counts, Default::default());
    cluster.report_exited(node, allocation, ExitCause::Exited(0));
    cluster.apply_job_command(JobCommand::Release(job));
    let allocation = cluster.place(job, TaskRange { first: 1, len: 9 }, &[node]);
    // A chain is shown as `TASKS#ATTEMPT`: tasks 1 to 9 are in their first attempt.
    assert_eq!(cluster.state.allocations[allocation].chain.to_string(), "1-9#1");
}

#[test]
fn a_task_that_starts_during_a_recall_keeps_running() {
    let mut cluster = TestCluster::new();
    let (node, job, allocation) = start_chain_of_six(&mut cluster);
    hold_job(&mut cluster, job);
    cluster.report_exited(node, allocation, ExitCause::Exited(0));
    cluster.report_started(node, allocation, ONE_TASK);
    assert_eq!(startable_task_count(&cluster, node), 2);
    report_recall_from(&mut cluster, node, allocation, 2);
    assert_eq!(cluster.task_states(job), "0:Succeeded 1:Running 2-9:Blocked");
    cluster.report_exited(node, allocation, ExitCause::Exited(0));
    assert_eq!(cluster.state.allocations.iter().count(), 0);
}

#[test]
fn an_unreachable_node_keeps_its_chain_until_it_is_marked_lost() {
    let mut cluster = TestCluster::new();
    let (node, job, _) = start_chain_of_six(&mut cluster);
    hold_job(&mut cluster, job);
    cluster.advance_time(10_000);
    assert_eq!(cluster.task_states(job), "0:Running 1-5:Preparing 6-9:Blocked");
    cluster.mark_lost(node);
    assert_eq!(cluster.task_states(job), "0:Blocked 1-5:Blocked 6-9:Blocked");
    assert_eq!(
        task_status(&cluster, job, 5).attempt,
        AttemptNumber(1),
        "the node may have started it"
    );
    assert_eq!(task_status(&cluster, job, 5).retry_counts, Default::default());
}

#[test]
fn holding_a_job_recalls_a_task_that_is_being_prepared() {
    let mut strict_job = single_task_job();
    strict_job.isolation.class = IsolationClass::Strict;
    for compiled in [single_task_job(), strict_job] {
        let mut cluster = TestCluster::new();
        let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
        let job = cluster.submit(compiled);
        let allocation = cluster.place(job, TaskRange::one(0), &[node]);
        hold_job(&mut cluster, job);
        assert_eq!(startable_task_count(&cluster, node), 0);
        // The node is partitioned for longer than the prepare timeout.
        cluster.advance_time(2_000_000);
        report_recall_from(&mut cluster, node, allocation, 0);
        cluster.report_reaped(node, allocation);
        assert_eq!(cluster.task_states(job), "0:Blocked");
        assert!(cluster.state.nodes[node].is_idle());
    }
}

#[test]
fn a_gang_is_recalled_or_started_as_a_whole() {
    let mut cluster = TestCluster::new();
    let node_a = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let node_b = cluster.join_node("b", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(gang_of(2, 1));
    let first_allocation = cluster.place(job, TaskRange::one(0), &[node_a, node_b]);
    cluster.report(node_a, first_allocation, ReportKind::Ready);
    hold_job(&mut cluster, job);
    cluster.report(node_b, first_allocation, ReportKind::Ready);
    let desired_phase =
        |cluster: &TestCluster, node| cluster.state.desired_set(node).unwrap().assignments[0].phase;
    assert_eq!(desired_phase(&cluster, node_a), DesiredPhase::Prepare, "no node may start");
    report_recall_from(&mut cluster, node_a, first_allocation, 0);
    report_recall_from(&mut cluster, node_b, first_allocation, 0);
    assert_eq!(cluster.task_states(job), "0:Blocked");
    assert_eq!(
        task_status(&cluster, job, 0),
        TaskStatus { attempt: AttemptNumber(0), ..task_status(&cluster, job, 0) }
    );
    cluster.report_reaped(node_a, first_allocation);
    cluster.report_reaped(node_b, first_allocation);
    cluster.apply_job_command(JobCommand::Release(job));
    let second_allocation = cluster.place(job, TaskRange::one(0), &[node_a, node_b]);
    cluster.report(node_a, second_allocation, ReportKind::Ready);
    cluster.report(node_b, second_allocation, ReportKind::Ready);
    hold_job(&mut cluster, job);
    assert_eq!(
        (startable_task_count(&cluster, node_a), startable_task_count(&cluster, node_b)),
        (1, 1),
        "a node may have started"
    );
}

#[test]
fn a_recalled_gang_uses_no_retry_when_its_node_is_lost() {
    let mut cluster = TestCluster::new();
    let node_a = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let node_b = cluster.join_node("b", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(gang_of(2, 1));
    let allocation = cluster.place(job, TaskRange::one(0), &[node_a, node_b]);
    drain_node(&mut cluster, node_a, /* delay_ms */ 0);
    report_recall_from(&mut cluster, node_a, allocation, 0);
    cluster.mark_lost(node_b);
    assert_eq!(cluster.task_states(job), "0:Queued");
    assert_eq!(task_status(&cluster, job, 0).retry_counts, Default::default());
}

#[test]
fn a_drain_recalls_tasks_when_it_begins() {
    let mut cluster = TestCluster::new();
    let (node, job, allocation) = start_chain_of_six(&mut cluster);
    drain_node(&mut cluster, node, CHAIN_DURATION_MS / 2);
    assert_eq!(startable_task_count(&cluster, node), 6);
    cluster.advance_time(CHAIN_DURATION_MS / 2);
    assert_eq!(startable_task_count(&cluster, node), 1);
    report_recall_from(&mut cluster, node, allocation, 1);
    assert_eq!(cluster.task_states(job), "0:Running 1-9:Queued");
}

#[test]
fn a_cordon_recalls_the_waiting_tasks_of_a_chain() {
    let mut cluster = TestCluster::new();
    let (node, ..) = start_chain_of_six(&mut cluster);
    // Two failed GPU checks get the node cordoned.
    for _ in 0..2 {
        let job = cluster.submit(single_task_job());
        let allocation = cluster.place(job, TaskRange::one(0), &[node]);
        let cause = ExitCause::PrepareFailed(PrepareStep::GpuCheck);
        cluster.report_exited(node, allocation, cause);
    }
    assert!(cluster.state.nodes[node].is_cordoned);
    assert_eq!(startable_task_count(&cluster, node), 1);
}

#[test]
fn stopping_a_queue_recalls_its_unstarted_tasks() {
    let mut cluster = TestCluster::new();
    let (node, ..) = start_chain_of_six(&mut cluster);
    let stopped_config =
        QueueConfig { starts_tasks: false, ..cluster.state.queues[cluster.queue].settings.clone() };
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Config(ConfigCommand::SetQueue(cluster.queue, stopped_config)),
    );
    assert_eq!(startable_task_count(&cluster, node), 1);
}

#[test]
fn removing_a_pool_from_a_queue_recalls_the_queues_unstarted_tasks_in_that_pool() {
    let mut cluster = TestCluster::new();
    let (node, ..) = start_chain_of_six(&mut cluster);
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Config(ConfigCommand::AddPool("other".into(), PoolConfig::default())),
    );
    let other_pool = cluster.state.pools.find("other").unwrap();
    let queue_with_default_pool = QueueConfig {
        pools: vec![cluster.pool],
        ..cluster.state.queues[cluster.queue].settings.clone()
    };
    let queue_with_other_pool =
        QueueConfig { pools: vec![other_pool], ..queue_with_default_pool.clone() };
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Config(ConfigCommand::SetQueue(cluster.queue, queue_with_default_pool)),
    );
    assert_eq!(startable_task_count(&cluster, node), 6);
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Config(ConfigCommand::SetQueue(cluster.queue, queue_with_other_pool)),
    );
    assert_eq!(startable_task_count(&cluster, node), 1);
}

/// Places an array as four chains of ten tasks on one node, and starts the second chain.
fn place_four_chains(cluster: &mut TestCluster) -> (JobId, Vec<AllocationId>) {
    let node = cluster.join_node("a", 8, NO_GPUS);
    let job = cluster.submit(array_of(40));
    let tasks_of_chain = |chain_index: u32| TaskRange { first: 10 * chain_index, len: 10 };
    let allocations: Vec<_> = (0..4)
        .map(|chain_index| cluster.place(job, tasks_of_chain(chain_index), &[node]))
        .collect();
    cluster.report_started(node, allocations[1], ONE_TASK);
    (job, allocations)
}

/// How many tasks of each allocation its node may run, including those that it has already started.
fn startable_counts(cluster: &TestCluster, allocations: &[AllocationId]) -> Vec<u32> {
    allocations.iter().map(|id| cluster.state.allocations[*id].startable_task_count).collect()
}

#[test]
fn a_lower_running_max_applies_immediately() {
    let mut cluster = TestCluster::new();
    let (job, allocations) = place_four_chains(&mut cluster);
    let adjustment = JobAdjustment { running_max: Some(2), ..JobAdjustment::default() };
    cluster.apply_job_command(JobCommand::Adjust { job, adjustment });
    assert_eq!(
        startable_counts(&cluster, &allocations),
        [1, 1, 0, 0],
        "only the running task and one other task may run"
    );
}

#[test]
fn a_lower_quota_recalls_unstarted_tasks() {
    let mut cluster = TestCluster::new();
    let (_, allocations) = place_four_chains(&mut cluster);
    let scope = QuotaScope::Queue(cluster.queue);
    let mut set_quota_and_count_startable = |tasks_max| {
        let quota = QuotaLimits { tasks: Some(tasks_max), ..QuotaLimits::default() };
        cluster.apply_ok(
            cluster.admin_actor(),
            Command::Config(ConfigCommand::SetQuota(scope, Some(quota))),
        );
        startable_counts(&cluster, &allocations)
    };
    assert_eq!(set_quota_and_count_startable(4), [10, 10, 10, 10]);
    assert_eq!(
        set_quota_and_count_startable(2),
        [10, 10, 0, 0],
        "only the running chain and the oldest unstarted chain are kept"
    );
    assert_eq!(set_quota_and_count_startable(0), [0, 1, 0, 0], "the running task continues");
}

#[test]
fn a_gpu_quota_does_not_recall_tasks_without_gpus() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 8, &["h100"; 2]);
    let mut gpu_job = single_task_job();
    gpu_job.shape.groups[0].gpus.count = GpuQuantity::Whole(1);
    let gpu_grants = [
        GpuGrant::NONE,
        GpuGrant::fraction(0, WHOLE_GPU_PARTS),
        GpuGrant::fraction(1, WHOLE_GPU_PARTS),
    ];
    let compiled_jobs = [single_task_job(), gpu_job.clone(), gpu_job];
    let mut allocations = Vec::new();
    for (compiled, gpus) in compiled_jobs.into_iter().zip(gpu_grants) {
        let job = cluster.submit(compiled);
        let assignments = vec![AssignmentChoice { node, group_index: 0, gpus }];
        let placement = Placement { job, tasks: vec![TaskRange::one(0)], assignments };
        allocations.push(cluster.try_place(placement).unwrap());
    }
    let one_gpu_quota =
        QuotaLimits { gpu_parts: Some(WHOLE_GPU_PARTS.into()), ..QuotaLimits::default() };
    let owner = cluster.state.jobs[JobId(1)].owner;
    let set_quota = ConfigCommand::SetQuota(QuotaScope::Owner(owner), Some(one_gpu_quota));
    cluster.apply_ok(cluster.admin_actor(), Command::Config(set_quota));
    assert_eq!(startable_counts(&cluster, &allocations), [1, 1, 0]);
}

#[test]
fn canceling_one_task_of_a_chain_keeps_the_attempt_numbers_of_the_others() {
    let mut cluster = TestCluster::new();
    let (node, job, allocation) = start_chain_of_six(&mut cluster);
    cluster.cancel(job, Some(TaskRange::one(3)));
    report_recall_from(&mut cluster, node, allocation, 1);
    assert_eq!(cluster.task_states(job), "0:Running 1-2:Queued 3:Cancelled 4-9:Queued");
    cluster.report_exited(node, allocation, ExitCause::Exited(0));
    let allocation = cluster.place(job, TaskRange { first: 1, len: 2 }, &[node]);
    // A chain is shown as `TASKS#ATTEMPT`: tasks 1 and 2 are in their first attempt.
    assert_eq!(cluster.state.allocations[allocation].chain.to_string(), "1-2#1");
}

#[test]
fn tasks_that_wait_too_long_in_a_chain_are_recalled() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(array_of(10));
    let allocation = cluster.place(job, FIRST_SIX_TASKS, &[node]);
    cluster.advance_time(CHAIN_DURATION_MS - 1);
    assert_eq!(startable_task_count(&cluster, node), 6);
    cluster.advance_time(1);
    assert_eq!(startable_task_count(&cluster, node), 1, "the first task is still being prepared");
    report_recall_from(&mut cluster, node, allocation, 1);
    assert_eq!(cluster.task_states(job), "0:Preparing 1-9:Queued");
}

#[test]
fn the_recall_timer_restarts_with_each_task_of_a_chain() {
    let mut cluster = TestCluster::new();
    let (node, _, allocation) = start_chain_of_six(&mut cluster);
    for _ in 0..3 {
        cluster.advance_time(CHAIN_DURATION_MS - 100);
        cluster.report_exited(node, allocation, ExitCause::Exited(0));
        cluster.report_started(node, allocation, ONE_TASK);
    }
    assert_eq!(startable_task_count(&cluster, node), 6);
    cluster.advance_time(CHAIN_DURATION_MS);
    assert_eq!(startable_task_count(&cluster, node), 4);
}

/// The agent reports starts and exits in batches, and a broken connection delays them. So a task's
/// time limit may pass before the start of the next task is reported. At old feature levels, the
/// chain is then stopped with a prepare timeout.
#[test]
fn the_time_limit_of_a_task_does_not_stop_the_next_task_of_its_chain() {
    let prepare_timeout = ExitCause::PrepareFailed(PrepareStep::Barrier);
    let old_level = feature::replay::USER_QUOTAS;
    for (level, expected_cause) in [(old_level, Some(prepare_timeout)), (FEATURE_LEVEL_MAX, None)] {
        let mut cluster = TestCluster::at_level(level);
        let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
        let mut compiled = array_of(2);
        compiled.time_limit_ms = Some(300);
        let job = cluster.submit(compiled);
        let allocation = cluster.place(job, TaskRange { first: 0, len: 2 }, &[node]);
        cluster.report_started(node, allocation, ONE_TASK);
        cluster.report_exited(node, allocation, ExitCause::Exited(0));
        cluster.advance_time(400);
        assert_eq!(cluster.state.allocations[allocation].stop_cause, expected_cause);
        cluster.report_started(node, allocation, ONE_TASK);
        cluster.advance_time(400);
        let expected_cause = expected_cause.or(Some(ExitCause::TimedOut));
        assert_eq!(cluster.state.allocations[allocation].stop_cause, expected_cause);
    }
}

/// Recalls all tasks of a chain but the first, and waits for `wait_ms`. Returns why the first task
/// is being stopped, if it is.
fn stop_cause_after_recall(
    level: FeatureLevel,
    time_limit_ms: Option<u64>,
    is_started: bool,
    wait_ms: u64,
) -> Option<ExitCause> {
    let mut cluster = TestCluster::at_level(level);
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(CompiledJob { time_limit_ms, ..array_of(6) });
    let allocation = cluster.place(job, FIRST_SIX_TASKS, &[node]);
    if is_started {
        cluster.report_started(node, allocation, ONE_TASK);
    }
    cluster.advance_time(CHAIN_DURATION_MS);
    report_recall_from(&mut cluster, node, allocation, 1);
    cluster.advance_time(wait_ms);
    cluster.state.allocations[allocation].stop_cause
}

#[test]
fn a_recall_keeps_the_deadline_of_the_current_task() {
    let prepare_timeout = Some(ExitCause::PrepareFailed(PrepareStep::Barrier));
    let time_limit_ms = Some(CHAIN_DURATION_MS + 500);
    // Each case has its name, the time limit, whether the task has started, the wait in
    // milliseconds, and two expected stop causes: below the feature level `TASK_DEADLINES`, and at
    // that level.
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
    for (case, time_limit_ms, is_started, wait_ms, expected_causes) in cases {
        let previous_level = feature::replay::SHARING;
        let levels = [previous_level, feature::replay::TASK_DEADLINES];
        let causes =
            levels.map(|level| stop_cause_after_recall(level, time_limit_ms, is_started, wait_ms));
        assert_eq!(causes, expected_causes, "{case}");
    }
}

#[test]
fn the_initial_feature_level_recalls_nothing() {
    let mut cluster = TestCluster::at_level(feature::replay::INITIAL);
    let (node, job, allocation) = start_chain_of_six(&mut cluster);
    hold_job(&mut cluster, job);
    drain_node(&mut cluster, node, /* delay_ms */ 0);
    cluster.advance_time(2 * CHAIN_DURATION_MS);
    assert_eq!(startable_task_count(&cluster, node), 6);
    cluster.cancel(job, Some(TaskRange::one(3)));
    report_recall_from(&mut cluster, node, allocation, 1);
    assert_eq!(task_status(&cluster, job, 2).attempt, AttemptNumber(1));
    assert_eq!(cluster.state.jobs[job].tasks.counts().in_state(TaskState::Cancelled), 1);
}

#[test]
fn quotas_recall_nothing_below_their_feature_level() {
    // Quotas recall tasks from the level `REQUIRED_PATHS` on, and `NODE_FAULTS` is the level before
    // it.
    let mut cluster = TestCluster::at_level(feature::replay::NODE_FAULTS);
    let (node, ..) = start_chain_of_six(&mut cluster);
    let quota = QuotaLimits { tasks: Some(0), ..QuotaLimits::default() };
    let set_quota = ConfigCommand::SetQuota(QuotaScope::Queue(cluster.queue), Some(quota));
    cluster.apply_ok(cluster.admin_actor(), Command::Config(set_quota));
    assert_eq!(startable_task_count(&cluster, node), 6);
}
