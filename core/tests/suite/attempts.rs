//! The lifecycle of attempts: start, exit, retry, cancellation and dependencies.
//!
//! The most common helpers are `join_node(name, cpu_count, gpu_models)`, `gang_of(node_count,
//! cpus_per_node)` and `array_of(task_count)`. With a `Recalled` report, a node confirms that tasks
//! never started there, and never will.

mod node_events;

use crate::support::*;
use yard_common::ExitCause;
use yard_common::cause::{LostReason, PrepareStep};
use yard_common::id::{AttemptNumber, NodeId, TaskRange};
use yard_common::state::{JobState, TaskState};
use yard_core::agent::{ChainLink, DesiredPhase, Exit, ReportKind};
use yard_core::command::*;
use yard_core::job::{Dependencies, IsolationClass};

const FIRST_TASK: TaskRange = TaskRange { first: 0, len: 1 };
/// The cause with which an attempt is stopped if its nodes are not ready in time.
const GANG_NOT_READY: ExitCause = ExitCause::PrepareFailed(PrepareStep::Barrier);

#[test]
fn a_task_runs_and_succeeds() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let job = cluster.submit(single_task_job());
    assert_eq!(cluster.state.pending_jobs.len(), 1);
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    let desired_set = cluster.state.desired_set(node).unwrap();
    assert_eq!(desired_set.assignments[0].phase, DesiredPhase::Run, "no other node to wait for");
    cluster.report_started(node, allocation, ONE_TASK);
    assert_eq!(cluster.state.jobs[job].state, JobState::Running);
    cluster.report_exited(node, allocation, ExitCause::Exited(0));
    assert_eq!(cluster.state.jobs[job].state, JobState::Succeeded);
    assert_eq!(
        cluster.state.nodes[node].leftover_assignments.len(),
        1,
        "the assignment is not reaped yet"
    );
    cluster.report_reaped(node, allocation);
    assert!(cluster.state.nodes[node].is_idle());
    assert!(cluster.state.desired_set(node).unwrap().assignments.is_empty());
}

#[test]
fn a_gang_starts_when_all_nodes_are_ready_and_stops_at_the_first_failure() {
    let mut cluster = TestCluster::new();
    let node_a = cluster.join_node("a", 4, &[]);
    let node_b = cluster.join_node("b", 4, &[]);
    let job = cluster.submit(gang_of(2, 2));
    let allocation = cluster.place(job, FIRST_TASK, &[node_a, node_b]);
    cluster.report(node_a, allocation, ReportKind::Ready);
    let desired_phase =
        |cluster: &TestCluster, node| cluster.state.desired_set(node).unwrap().assignments[0].phase;
    assert_eq!(desired_phase(&cluster, node_a), DesiredPhase::Prepare);
    cluster.report(node_b, allocation, ReportKind::Ready);
    assert_eq!(
        (desired_phase(&cluster, node_a), desired_phase(&cluster, node_b)),
        (DesiredPhase::Start, DesiredPhase::Start)
    );
    cluster.report_started(node_a, allocation, ONE_TASK);
    cluster.report_started(node_b, allocation, ONE_TASK);
    cluster.report_exited(node_b, allocation, ExitCause::Exited(3));
    assert!(matches!(
        desired_phase(&cluster, node_a),
        DesiredPhase::Stop { cause: ExitCause::Exited(3), .. }
    ));
    assert_eq!(cluster.state.jobs[job].state, JobState::Stopping);
    cluster.report_exited(node_a, allocation, ExitCause::StoppedWithGang);
    let status = cluster.state.jobs[job].tasks.get(0).unwrap();
    assert_eq!(status.cause, Some(ExitCause::Exited(3)), "the first failure is the cause");
    assert_eq!(cluster.state.jobs[job].state, JobState::Failed);
    cluster.report_reaped(node_a, allocation);
    cluster.report_reaped(node_b, allocation);
    assert!(cluster.state.nodes[node_a].is_idle() && cluster.state.nodes[node_b].is_idle());
}

#[test]
fn a_strict_attempt_finishes_only_when_it_is_reaped() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let mut compiled = single_task_job();
    compiled.isolation.class = IsolationClass::Strict;
    compiled.retry.user = 1;
    compiled.retry.backoff_min_ms = 0;
    let job = cluster.submit(compiled);
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.report_exited(node, allocation, ExitCause::Exited(1));
    assert_eq!(cluster.task_states(job), "0:Stopping", "a descendant of the rank may still run");
    cluster.report_reaped(node, allocation);
    assert_eq!(cluster.task_states(job), "0:Queued");
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    cluster.run_to_end(node, allocation, ExitCause::Exited(0));
    assert_eq!(cluster.state.jobs[job].state, JobState::Succeeded);
}

/// Adds a node whose agent can save the files that jobs write to volumes.
fn join_with_save_capability(cluster: &mut TestCluster, name: &str) -> NodeId {
    let node = cluster.join_node(name, 4, &[]);
    let save_capability =
        Capability { name: capability::SAVE.into(), details: "".into(), unavailable_reason: None };
    let capabilities = Some([save_capability].into());
    let inventory = Inventory { capabilities, ..(*cluster.state.nodes[node].inventory).clone() };
    cluster.apply_ok(
        Actor::Node(node),
        Command::Node(NodeCommand::UpdateInventory { node, inventory }),
    );
    node
}

#[test]
fn the_next_attempt_waits_until_all_nodes_have_saved_their_results() {
    let mut cluster = TestCluster::new();
    let nodes = ["a", "b"].map(|name| join_with_save_capability(&mut cluster, name));
    let mut compiled = gang_of(2, 2);
    compiled.shape.selector.required_capabilities = Some(vec![capability::SAVE.into()]);
    compiled.retry.user = 1;
    compiled.retry.backoff_min_ms = 0;
    compiled.time_limit_ms = Some(60_000);
    let job = cluster.submit(compiled);
    let start_attempt = |cluster: &mut TestCluster| {
        let allocation = cluster.place(job, FIRST_TASK, &nodes);
        for node in nodes {
            cluster.report(node, allocation, ReportKind::Ready);
        }
        nodes.iter().for_each(|node| cluster.report_started(*node, allocation, ONE_TASK));
        allocation
    };
    let failed_allocation = start_attempt(&mut cluster);
    cluster.report_exited(nodes[1], failed_allocation, ExitCause::Exited(3));
    cluster.report_exited(nodes[0], failed_allocation, ExitCause::Signaled(15));
    cluster.report_reaped(nodes[1], failed_allocation);
    cluster.advance_time(120_000);
    assert_eq!(
        cluster.task_states(job),
        "0:Stopping",
        "the attempt must keep waiting for a node that is saving, even past its time limit"
    );
    cluster.report_reaped(nodes[0], failed_allocation);
    assert_eq!(cluster.task_states(job), "0:Queued");
    assert_eq!(cluster.state.jobs[job].tasks.get(0).unwrap().cause, Some(ExitCause::Exited(3)));
    // Unsaved files are lost with their node, so the attempt does not succeed.
    let lost_allocation = start_attempt(&mut cluster);
    nodes
        .iter()
        .for_each(|node| cluster.report_exited(*node, lost_allocation, ExitCause::Exited(0)));
    cluster.report_reaped(nodes[0], lost_allocation);
    cluster.advance_time(120_000);
    cluster.mark_lost(nodes[1]);
    assert_eq!(cluster.state.jobs[job].tasks.get(0).unwrap().cause, Some(ExitCause::NodeLost));
    assert_ne!(cluster.state.jobs[job].state, JobState::Succeeded);
    assert_eq!(cluster.state.check(), []);
}

/// A cluster with one node, whose pool has a writable volume.
fn cluster_with_pool_volume() -> (TestCluster, NodeId) {
    let mut cluster = TestCluster::new();
    let workspace = cluster.workspace;
    let name = "share".to_string();
    let definition = r#"{"kind":"nfs","source":"nas:/a"}"#.to_string();
    let add_volume = ConfigCommand::AddVolume { workspace, name: name.clone(), definition };
    cluster.apply_ok(cluster.admin_actor(), Command::Config(add_volume));
    let volumes = Some(vec![PoolMount { workspace, name, path: "/data".into() }]);
    let set_pool =
        ConfigCommand::SetPool(cluster.pool, PoolConfig { volumes, ..PoolConfig::default() });
    cluster.apply_ok(cluster.admin_actor(), Command::Config(set_pool));
    let node = cluster.join_node("a", 4, &[]);
    let capabilities = ["mount.nfs", "save"];
    let capabilities = capabilities.map(|name| Capability {
        name: name.into(),
        details: "".into(),
        unavailable_reason: None,
    });
    let inventory = Inventory {
        capabilities: Some(capabilities.into()),
        ..(*cluster.state.nodes[node].inventory).clone()
    };
    cluster.apply_ok(
        Actor::Node(node),
        Command::Node(NodeCommand::UpdateInventory { node, inventory }),
    );
    (cluster, node)
}

/// The jobs do not request the capability to save their files: the pool's volume implies it.
#[test]
fn writes_to_pool_volumes_are_saved_too() {
    let (mut cluster, node) = cluster_with_pool_volume();
    let array_job = cluster.submit(array_of(4));
    let assignment = AssignmentChoice { node, group_index: 0, gpus: whole_gpus([]) };
    let chained_tasks = TaskRange { first: 0, len: 2 };
    let placement =
        Placement { job: array_job, tasks: vec![chained_tasks], assignments: vec![assignment] };
    assert!(
        cluster.try_place(placement).is_err(),
        "the second task would start before the first is saved"
    );
    for isolation_class in [single_task_job().isolation.class, IsolationClass::Strict] {
        let (mut cluster, node) = cluster_with_pool_volume();
        let mut compiled = single_task_job();
        compiled.time_limit_ms = Some(60_000);
        compiled.isolation.class = isolation_class;
        let job = cluster.submit(compiled);
        let allocation = cluster.place(job, FIRST_TASK, &[node]);
        cluster.report_started(node, allocation, ONE_TASK);
        cluster.report_exited(node, allocation, ExitCause::Exited(0));
        cluster.advance_time(120_000);
        assert_eq!(
            cluster.state.allocations[allocation].stop_cause, None,
            "its ranks exited in time"
        );
        cluster.mark_lost(node);
        cluster.advance_time(10_000);
        assert_eq!(cluster.state.jobs[job].tasks.get(0).unwrap().cause, Some(ExitCause::NodeLost));
    }
}

#[test]
fn a_success_counts_even_if_no_start_was_reported() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let mut compiled = single_task_job();
    compiled.isolation.class = IsolationClass::Strict;
    let job = cluster.submit(compiled);
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    cluster.report_exited(node, allocation, ExitCause::Exited(0));
    cluster.report_reaped(node, allocation);
    assert_eq!(cluster.task_states(job), "0:Succeeded");
}

#[test]
fn an_attempt_stopped_before_its_start_gets_the_cause_of_the_stop() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    // The timeout for preparation expires.
    cluster.advance_time(2_000_000);
    let chain = cluster.state.allocations[allocation].chain.clone();
    cluster.report(node, allocation, ReportKind::Recalled(chain));
    let status = *cluster.state.jobs[job].tasks.get(0).unwrap();
    assert_eq!(status.cause, Some(GANG_NOT_READY));
    assert_eq!(status.retry_counts.infra, 1, "the timeout must use a retry");
    cluster.report_reaped(node, allocation);
    cluster.advance_time(10_000);
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    let stop = AttemptStop { allocation, cause: ExitCause::Preempted };
    cluster.apply_ok(Actor::Leader, Command::Plan(Plan { stops: vec![stop], ..Plan::default() }));
    let chain = cluster.state.allocations[allocation].chain.clone();
    cluster.report(node, allocation, ReportKind::Recalled(chain));
    let status = *cluster.state.jobs[job].tasks.get(0).unwrap();
    // A preemption before the start uses no retry.
    assert_eq!((cluster.task_states(job).as_str(), status.retry_counts.preempted), ("0:Queued", 0));
}

#[test]
fn a_cancel_overrides_other_stops_and_is_refused_for_a_finished_job() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    let stop = AttemptStop { allocation, cause: ExitCause::Preempted };
    let plan = Plan { stops: vec![stop], ..Plan::default() };
    cluster.apply_ok(Actor::Leader, Command::Plan(plan));
    cluster.cancel(job, None);
    cluster.report_exited(node, allocation, ExitCause::Exited(0));
    assert_eq!(
        cluster.state.jobs[job].state,
        JobState::Cancelled,
        "the cancel was acknowledged before the exit"
    );
    let cancel = JobCommand::Cancel { job, tasks: None, reason: String::new() };
    let rejection = cluster.apply_refused(cluster.admin_actor(), Command::Job(cancel));
    assert_eq!(rejection.code(), yard_common::ErrorCode::WrongState);
}

#[test]
fn a_task_that_succeeds_during_a_preemption_is_not_requeued() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    let stop = AttemptStop { allocation, cause: ExitCause::Preempted };
    cluster.apply_ok(Actor::Leader, Command::Plan(Plan { stops: vec![stop], ..Plan::default() }));
    cluster.report_exited(node, allocation, ExitCause::Exited(0));
    assert_eq!(cluster.state.jobs[job].state, JobState::Succeeded);
}

#[test]
fn a_chain_runs_in_order_and_its_unstarted_tasks_can_be_recalled() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let job = cluster.submit(array_of(10));
    let allocation = cluster.place(job, TaskRange { first: 0, len: 6 }, &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.report_exited(node, allocation, ExitCause::Exited(0));
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.report_exited(node, allocation, ExitCause::Exited(1));
    cluster.report_started(node, allocation, ONE_TASK);
    assert_eq!(cluster.task_states(job), "0:Succeeded 1:Failed 2:Running 3-5:Preparing 6-9:Queued");
    cluster.cancel(job, Some(TaskRange { first: 4, len: 3 }));
    // The count includes the three tasks that have started, so no further task may start.
    assert_eq!(cluster.state.desired_set(node).unwrap().assignments[0].startable_task_count, 3);
    // The tasks at the positions `3..6` of the chain.
    let unstarted_tasks = cluster.state.allocations[allocation].chain.slice(3, 6);
    cluster.report(node, allocation, ReportKind::Recalled(unstarted_tasks));
    let expected_states =
        "0:Succeeded 1:Failed 2:Running 3:Queued 4-5:Cancelled 6:Cancelled 7-9:Queued";
    assert_eq!(cluster.task_states(job), expected_states);
    cluster.report_exited(node, allocation, ExitCause::Exited(0));
    cluster.report_reaped(node, allocation);
    assert!(cluster.state.nodes[node].is_idle());
    assert_eq!(cluster.state.jobs[job].tasks.counts().in_state(TaskState::Succeeded), 2);
}

#[test]
fn an_array_starts_no_more_tasks_after_too_many_failures() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 8, &[]);
    let mut compiled = array_of(100);
    compiled.array.as_mut().unwrap().failures_max = Some(2);
    let job = cluster.submit(compiled);
    let task_range = |first, len| TaskRange { first, len };
    let single_task_allocation = cluster.place(job, task_range(10, 1), &[node]);
    cluster.report_started(node, single_task_allocation, ONE_TASK);
    let chain_allocation = cluster.place(job, task_range(0, 6), &[node]);
    for _ in 0..2 {
        assert!(!cluster.state.jobs[job].has_reached_failure_limit());
        cluster.report_started(node, chain_allocation, ONE_TASK);
        cluster.report_exited(node, chain_allocation, ExitCause::Exited(1));
    }
    // Running tasks continue. The chain is limited to the two tasks that have started. If its node
    // has already started a third, that task continues too, and the count rises to include it.
    assert_eq!(cluster.state.desired_set(node).unwrap().assignments[1].startable_task_count, 2);
    let expected_states = "0-1:Failed 2-5:Preparing 6-9:Cancelled 10:Running 11-99:Cancelled";
    assert_eq!(cluster.task_states(job), expected_states);
    cluster.report_started(node, chain_allocation, ONE_TASK);
    assert_eq!(cluster.state.desired_set(node).unwrap().assignments[1].startable_task_count, 3);
    // The tasks at the positions `3..6` of the chain.
    let unstarted_tasks = cluster.state.allocations[chain_allocation].chain.slice(3, 6);
    cluster.report(node, chain_allocation, ReportKind::Recalled(unstarted_tasks));
    assert_eq!(
        cluster.task_states(job),
        "0-1:Failed 2:Running 3-9:Cancelled 10:Running 11-99:Cancelled"
    );
    cluster.report_exited(node, chain_allocation, ExitCause::Exited(0));
    cluster.report_exited(node, single_task_allocation, ExitCause::Exited(0));
    assert_eq!(cluster.state.jobs[job].tasks.counts().in_state(TaskState::Succeeded), 2);
    assert_eq!(cluster.state.jobs[job].state, JobState::Failed);
    assert_eq!(cluster.state.jobs[job].cancellations, [], "no user cancelled the job");
}

#[test]
fn a_cancel_records_its_actor_and_reason() {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(array_of(100));
    for task in 0..10 {
        let tasks = Some(TaskRange::one(task));
        let reason = format!("no {task}");
        cluster.apply_job_command(JobCommand::Cancel { job, tasks, reason });
    }
    let cancel = cluster.state.jobs[job].cancellation_of(9).unwrap();
    assert_eq!((cancel.cancelled_by, &*cancel.reason), (cluster.admin_actor(), "no 9"));
    cluster.cancel(job, None);
    assert_eq!(
        &*cluster.state.jobs[job].cancellation_of(9).unwrap().reason,
        "no 9",
        "the earliest cancel is reported"
    );
    assert_eq!(&*cluster.state.jobs[job].cancellation_of(99).unwrap().reason, "");
    assert_eq!(cluster.state.jobs[job].cancellations.len(), yard_core::limits::CANCEL_RECORDS_MAX);
}

#[test]
fn an_infrastructure_failure_uses_no_user_retry() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    cluster.report_exited(node, allocation, ExitCause::PrepareFailed(PrepareStep::Mount));
    let status = *cluster.state.jobs[job].tasks.get(0).unwrap();
    assert_eq!((status.retry_counts.infra, status.retry_counts.user), (1, 0));
    assert_eq!(cluster.task_states(job), "0:Backoff");
}

#[test]
fn a_gang_that_never_becomes_ready_times_out() {
    let mut cluster = TestCluster::new();
    let node_a = cluster.join_node("a", 4, &[]);
    let node_b = cluster.join_node("b", 4, &[]);
    let job = cluster.submit(gang_of(2, 1));
    let allocation = cluster.place(job, FIRST_TASK, &[node_a, node_b]);
    cluster.report(node_a, allocation, ReportKind::Ready);
    cluster.advance_time(2_000_000);
    assert_eq!(cluster.state.allocations[allocation].stop_cause, Some(GANG_NOT_READY));
    for node in [node_a, node_b] {
        let chain = cluster.state.allocations[allocation].chain.clone();
        cluster.report(node, allocation, ReportKind::Recalled(chain));
    }
    assert_eq!(cluster.task_states(job), "0:Backoff");
    assert_eq!(cluster.state.jobs[job].tasks.get(0).unwrap().cause, Some(GANG_NOT_READY));
}

#[test]
fn the_time_limit_counts_from_the_start() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let mut compiled = single_task_job();
    compiled.time_limit_ms = Some(50_000);
    let job = cluster.submit(compiled);
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    cluster.advance_time(40_000);
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.advance_time(40_000);
    let longer_limit = JobAdjustment { time_limit_ms: Some(60_000), ..JobAdjustment::default() };
    cluster.apply_job_command(JobCommand::Adjust { job, adjustment: longer_limit });
    cluster.advance_time(15_000);
    assert_eq!(cluster.state.jobs[job].state, JobState::Running);
    cluster.advance_time(5_000);
    assert_eq!(cluster.state.allocations[allocation].stop_cause, Some(ExitCause::TimedOut));
}

#[test]
fn a_requeue_overrides_a_stop_at_the_time_limit() {
    use yard_core::feature::replay::{GUARANTEES, STEPS};
    // The feature level `STEPS` added this rule, and `GUARANTEES` is the level before it.
    for (level, expected_states) in [(GUARANTEES, "0:Failed"), (STEPS, "0:Queued")] {
        let mut cluster = TestCluster::at_level(level);
        let node = cluster.join_node("a", 4, &[]);
        let mut compiled = single_task_job();
        compiled.time_limit_ms = Some(50_000);
        let job = cluster.submit(compiled);
        let allocation = cluster.place(job, FIRST_TASK, &[node]);
        cluster.report_started(node, allocation, ONE_TASK);
        cluster.advance_time(50_000);
        cluster.apply_job_command(JobCommand::Requeue { job, tasks: None });
        cluster.report_exited(node, allocation, ExitCause::TimedOut);
        assert_eq!(cluster.task_states(job), expected_states);
    }
}

#[test]
fn a_time_limit_set_later_also_counts_from_the_start() {
    let mut cluster = TestCluster::at_level(FEATURE_LEVEL_MAX);
    let node = cluster.join_node("a", 4, &[]);
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.advance_time(40_000);
    let with_limit =
        |limit_ms| JobAdjustment { time_limit_ms: Some(limit_ms), ..JobAdjustment::default() };
    cluster.apply_job_command(JobCommand::Adjust { job, adjustment: with_limit(60_000) });
    cluster.advance_time(15_000);
    assert_eq!(cluster.state.jobs[job].state, JobState::Running);
    // A limit of 0 removes the limit.
    cluster.apply_job_command(JobCommand::Adjust { job, adjustment: with_limit(0) });
    cluster.advance_time(40_000);
    assert_eq!(cluster.state.jobs[job].state, JobState::Running);
    // The attempt has already run for longer than the new limit.
    cluster.apply_job_command(JobCommand::Adjust { job, adjustment: with_limit(60_000) });
    cluster.advance_time(1);
    assert_eq!(cluster.state.allocations[allocation].stop_cause, Some(ExitCause::TimedOut));
}

#[test]
fn dependencies_unblock_or_fail_jobs_transitively() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let dependency = cluster.submit(single_task_job());
    let on_success_of = |job| Dependencies { on_success: vec![job], ..Dependencies::default() };
    let on_failure_of = |job| Dependencies { on_failure: vec![job], ..Dependencies::default() };
    let job_after_success = cluster.submit(job_with_dependencies(on_success_of(dependency)));
    let job_after_failure = cluster.submit(job_with_dependencies(on_failure_of(dependency)));
    let transitive_job = cluster.submit(job_with_dependencies(on_success_of(job_after_failure)));
    assert_eq!(cluster.task_states(job_after_success), "0:Blocked");
    let allocation = cluster.place(dependency, FIRST_TASK, &[node]);
    cluster.run_to_end(node, allocation, ExitCause::Exited(0));
    assert_eq!(cluster.task_states(job_after_success), "0:Queued");
    assert_eq!(
        cluster.task_states(job_after_failure),
        "0:Failed",
        "the job waits for a failure that can no longer happen"
    );
    assert_eq!(cluster.task_states(transitive_job), "0:Failed", "the failure propagates");
    let cause = cluster.state.jobs[transitive_job].tasks.get(0).unwrap().cause;
    assert_eq!(cause, Some(ExitCause::DependencyFailed));
}

#[test]
fn arrays_wait_for_each_other_index_by_index() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 8, &[]);
    let upstream = cluster.submit(array_of(4));
    let mut compiled = array_of(4);
    compiled.dependencies.per_index = vec![upstream];
    let downstream = cluster.submit(compiled);
    let allocation = cluster.place(upstream, TaskRange { first: 0, len: 3 }, &[node]);
    for cause in [ExitCause::Exited(0), ExitCause::Exited(9), ExitCause::Exited(0)] {
        cluster.report_started(node, allocation, ONE_TASK);
        cluster.report_exited(node, allocation, cause);
    }
    assert_eq!(cluster.task_states(downstream), "0:Queued 1:Failed 2:Queued 3:Blocked");
    cluster.cancel(upstream, None);
    assert_eq!(cluster.task_states(downstream), "0:Queued 1:Failed 2:Queued 3:Failed");
}

#[test]
fn a_port_forward_is_audited_and_does_not_change_the_job() {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(single_task_job());
    let forward_to_task = |task| {
        Command::Job(JobCommand::Interact { job, task, interaction: Interaction::Forward(6_006) })
    };
    assert_eq!(forward_to_task(0).audit_category(), "forward");
    let revision_and_states = (cluster.state.jobs[job].revision, cluster.task_states(job));
    assert_eq!(cluster.apply_ok(cluster.admin_actor(), forward_to_task(0)), Reply::Job(job));
    assert_eq!((cluster.state.jobs[job].revision, cluster.task_states(job)), revision_and_states);
    let rejection = cluster.apply_refused(cluster.admin_actor(), forward_to_task(1));
    assert_eq!(rejection.code(), yard_common::ErrorCode::InvalidArgument);
    cluster.cancel(job, None);
    let rejection = cluster.apply_refused(cluster.admin_actor(), forward_to_task(0));
    assert_eq!(rejection.code(), yard_common::ErrorCode::WrongState);
}

#[test]
fn hold_and_suspend_block_a_job_and_requeue_queues_it_again() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let job = cluster.submit(single_task_job());
    cluster.apply_job_command(JobCommand::Hold { job, reason: "wait for data".into() });
    assert_eq!(
        (cluster.task_states(job).as_str(), cluster.state.pending_jobs.len()),
        ("0:Blocked", 0)
    );
    cluster.apply_job_command(JobCommand::Release(job));
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.apply_job_command(JobCommand::Suspend { job, reason: "night".into() });
    cluster.report_exited(node, allocation, ExitCause::Suspended);
    cluster.report_reaped(node, allocation);
    assert_eq!(cluster.task_states(job), "0:Blocked");
    cluster.apply_job_command(JobCommand::Resume(job));
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.apply_job_command(JobCommand::Requeue { job, tasks: None });
    cluster.report_exited(node, allocation, ExitCause::Requeued);
    assert_eq!(cluster.task_states(job), "0:Queued");
    assert_eq!(cluster.state.jobs[job].tasks.get(0).unwrap().attempt.0, 2);
}

#[test]
fn duplicate_and_late_reports_change_nothing() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    let link = cluster.state.allocations[allocation].chain.0[0];
    let exit = Exit { link, cause: ExitCause::Exited(5), actual_status: None, rank: Some(0) };
    let command = cluster.report_command(node, allocation, ReportKind::Exited(vec![exit]));
    cluster.apply_ok(Actor::Node(node), command.clone());
    let status_after_exit = cluster.state.jobs[job].tasks.get(0).copied();
    cluster.apply_ok(Actor::Node(node), command);
    cluster.report(node, allocation, ReportKind::Exited(vec![exit]));
    assert_eq!(cluster.state.jobs[job].tasks.get(0).copied(), status_after_exit);
}

#[test]
fn a_report_is_ignored_until_an_earlier_refused_report_is_resent() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let mut compiled = single_task_job();
    compiled.isolation.class = IsolationClass::Tolerant;
    let job = cluster.submit(compiled);
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    let link = cluster.state.allocations[allocation].chain.0[0];
    let exit = Exit { link, cause: ExitCause::Exited(0), actual_status: None, rank: None };
    let exit_report = cluster.report_command(node, allocation, ReportKind::Exited(vec![exit]));
    let reap_report = cluster.report_command(node, allocation, ReportKind::Reaped);
    cluster.mark_lost(node);
    cluster.apply_refused(Actor::Node(node), exit_report.clone());
    cluster.mark_reachable(node);
    let ack_of_start_report_only = Reply::ReportsApplied(yard_common::id::Sequence(1));
    assert_eq!(cluster.apply_ok(Actor::Node(node), reap_report.clone()), ack_of_start_report_only);
    cluster.apply_ok(Actor::Node(node), exit_report);
    cluster.apply_ok(Actor::Node(node), reap_report);
    assert_eq!(cluster.state.jobs[job].state, JobState::Succeeded);
    assert!(cluster.state.nodes[node].is_idle());
}

#[test]
fn an_attempt_is_retried_if_its_agent_has_lost_its_record() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.report_exited(node, allocation, ExitCause::Lost(LostReason::Unknown));
    assert_eq!(cluster.task_states(job), "0:Backoff", "an unknown result is never a success");
}

/// A single-task job with these dependencies.
fn job_with_dependencies(dependencies: Dependencies) -> yard_core::job::CompiledJob {
    yard_core::job::CompiledJob { dependencies, ..single_task_job() }
}

#[test]
fn a_start_report_before_the_gang_is_ready_is_ignored() {
    let mut cluster = TestCluster::new();
    let node_a = cluster.join_node("a", 4, &[]);
    let node_b = cluster.join_node("b", 4, &[]);
    let job = cluster.submit(gang_of(2, 2));
    let allocation = cluster.place(job, FIRST_TASK, &[node_a, node_b]);
    cluster.report_started(node_a, allocation, ONE_TASK);
    assert_eq!(cluster.task_states(job), "0:Preparing");
    cluster.advance_time(3_600_000);
    assert_eq!(cluster.state.jobs[job].state, JobState::Stopping, "no node became ready in time");
}

#[test]
fn cancelling_some_tasks_in_backoff_keeps_the_timer_of_the_others() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let mut compiled = array_of(4);
    compiled.retry.user = 1;
    let job = cluster.submit(compiled);
    let all_tasks = TaskRange { first: 0, len: 4 };
    let allocation = cluster.place(job, all_tasks, &[node]);
    cluster.report_started(node, allocation, all_tasks.len);
    let link = ChainLink { tasks: all_tasks, attempt: AttemptNumber(1) };
    let exit = Exit { link, cause: ExitCause::Exited(1), actual_status: None, rank: None };
    cluster.report(node, allocation, ReportKind::Exited(vec![exit]));
    assert_eq!(cluster.task_states(job), "0-3:Backoff", "the tasks failed in one report");
    cluster.cancel(job, Some(TaskRange { first: 0, len: 2 }));
    cluster.advance_time(60_000);
    assert_eq!(cluster.task_states(job), "0-1:Cancelled 2-3:Queued");
}

#[test]
fn a_scheduler_hold_is_released_when_its_task_is_cancelled_or_its_node_is_removed() {
    let mut cluster = TestCluster::new();
    let node_a = cluster.join_node("a", 4, &[]);
    let node_b = cluster.join_node("b", 4, &[]);
    let job = cluster.submit(array_of(3));
    let hold_for = |task, node| SchedulerHold { job, task, nodes: vec![node], starts_at_ms: 0 };
    let holds = vec![hold_for(0, node_a), hold_for(1, node_a), hold_for(2, node_b)];
    cluster.apply_ok(Actor::Leader, Command::Plan(Plan { holds, ..Plan::default() }));
    cluster.cancel(job, Some(TaskRange::one(0)));
    let schedule = DrainSchedule { delay_ms: 0, grace_ms: None, reason: String::new() };
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Node(NodeCommand::Drain { node: node_b, schedule }),
    );
    cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::Remove(node_b)));
    let held_tasks: Vec<_> =
        cluster.state.scheduler_holds.iter().map(|((_, task), _)| *task).collect();
    assert_eq!(held_tasks, [1]);
}

#[test]
fn a_report_that_skips_a_sequence_number_is_ignored() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    let chain = cluster.state.allocations[allocation].chain.clone();
    let start_report = cluster.report_command(node, allocation, ReportKind::Started(chain));
    let reap_report = cluster.report_command(node, allocation, ReportKind::Reaped);
    let last_sequence = cluster.state.nodes[node].last_report_sequence;
    assert_eq!(
        cluster.apply_ok(Actor::Node(node), reap_report),
        Reply::ReportsApplied(last_sequence),
        "the report is ignored"
    );
    assert!(cluster.state.allocations.contains(allocation));
    assert_ne!(
        cluster.apply_ok(Actor::Node(node), start_report),
        Reply::ReportsApplied(last_sequence)
    );
}
