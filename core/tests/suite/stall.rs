//! Stall detection: when an attempt counts as stalled (all of its ranks are inactive), and when a
//! stall causes it to be stopped.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::id::*;
use yard_common::state::{JobState, TaskState};
use yard_core::agent::ReportKind;
use yard_core::command::*;
use yard_core::event::Event;
use yard_core::job::CompiledJob;
use yard_core::limits::STALL_STOP_DEFERRAL_MS;

const FIRST_TASK_RANGE: TaskRange = TaskRange { first: 0, len: 1 };
const GANG_NODE_COUNT: u32 = 2;
const CPUS_PER_NODE: u64 = 2;

fn stall_report(inactive_for_ms: u64) -> ReportKind {
    ReportKind::Stalled { inactive_for_ms }
}

fn stalled_since_ms(cluster: &TestCluster, allocation: AllocationId) -> Option<u64> {
    cluster.state.allocations[allocation].stalled_since_ms()
}

/// The time at which the stall began, from each `StallChanged` event of the last command. `None`
/// means that the stall is over.
fn stall_event_times_ms(cluster: &TestCluster) -> Vec<Option<u64>> {
    let events = cluster.last_events().iter().filter_map(|event| match event {
        Event::StallChanged { stalled_since_ms, .. } => Some(*stalled_since_ms),
        _ => None,
    });
    events.collect()
}

/// Submits a gang, and starts it on two new nodes.
fn start_gang(
    cluster: &mut TestCluster,
    compiled: CompiledJob,
) -> (JobId, AllocationId, [NodeId; 2]) {
    let nodes = [
        cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS),
        cluster.join_node("b", NODE_CPU_COUNT, NO_GPUS),
    ];
    let job = cluster.submit(compiled);
    let allocation = cluster.place(job, FIRST_TASK_RANGE, &nodes);
    nodes.iter().for_each(|node| drop(cluster.report(*node, allocation, ReportKind::Ready)));
    nodes.iter().for_each(|node| cluster.report_started(*node, allocation, ONE_TASK));
    (job, allocation, nodes)
}

fn with_stall_timeout(compiled: CompiledJob, timeout_ms: u64) -> CompiledJob {
    CompiledJob { stall_timeout_ms: Some(timeout_ms), ..compiled }
}

#[test]
fn a_gang_is_stalled_only_when_all_its_nodes_are_stalled() {
    let mut cluster = TestCluster::new();
    let (job, allocation, [node_a, node_b]) =
        start_gang(&mut cluster, gang_of(GANG_NODE_COUNT, CPUS_PER_NODE));
    cluster.advance_time(700_000);
    let first_report_at_ms = cluster.state.now_ms();
    cluster.report(node_a, allocation, stall_report(600_000));
    assert_eq!(
        (stalled_since_ms(&cluster, allocation), stall_event_times_ms(&cluster)),
        (None, vec![]),
        "the other node is active"
    );
    cluster.advance_time(60_000);
    cluster.report(node_b, allocation, stall_report(600_000));
    // The gang's stall begins when the last of its nodes stalls.
    let expected_since_ms = Some(first_report_at_ms + 60_000 - 600_000);
    assert_eq!(
        (stalled_since_ms(&cluster, allocation), stall_event_times_ms(&cluster)),
        (expected_since_ms, vec![expected_since_ms])
    );
    cluster.report(node_a, allocation, ReportKind::Active);
    assert_eq!(
        (stalled_since_ms(&cluster, allocation), stall_event_times_ms(&cluster)),
        (None, vec![None])
    );
    cluster.report(node_b, allocation, ReportKind::Active);
    assert_eq!(stall_event_times_ms(&cluster), vec![]);
    assert_eq!(cluster.state.jobs[job].state, JobState::Running, "the job has no stall timeout");
    // A stall cannot begin before the attempt was placed.
    cluster.report(node_a, allocation, stall_report(u64::MAX));
    cluster.report(node_b, allocation, stall_report(u64::MAX));
    assert_eq!(
        stalled_since_ms(&cluster, allocation),
        Some(cluster.state.allocations[allocation].granted_at_ms)
    );
}

#[test]
fn nodes_whose_ranks_have_exited_do_not_prevent_a_stall() {
    let mut cluster = TestCluster::new();
    let (job, allocation, [node_a, node_b]) =
        start_gang(&mut cluster, gang_of(GANG_NODE_COUNT, CPUS_PER_NODE));
    cluster.advance_time(700_000);
    cluster.report(node_a, allocation, stall_report(1_000));
    cluster.report_exited(node_b, allocation, ExitCause::Exited(0));
    assert_eq!(stall_event_times_ms(&cluster), [Some(cluster.state.now_ms() - 1_000)]);
    // A stopping attempt is no longer stalled, and no event reports the change.
    cluster.cancel(job, /* tasks */ None);
    assert_eq!(
        (stalled_since_ms(&cluster, allocation), stall_event_times_ms(&cluster)),
        (None, vec![])
    );
    cluster.report(node_a, allocation, stall_report(1_000));
    assert_eq!(stalled_since_ms(&cluster, allocation), None);
}

#[test]
fn an_attempt_is_stopped_after_the_stall_timeout_of_its_job() {
    let mut cluster = TestCluster::new();
    let mut compiled = with_stall_timeout(gang_of(GANG_NODE_COUNT, CPUS_PER_NODE), 3_600_000);
    // Allow one retry after a failure that is the job's own fault.
    compiled.retry.user = 1;
    let (job, allocation, [node_a, node_b]) = start_gang(&mut cluster, compiled);
    cluster.advance_time(700_000);
    cluster.report(node_a, allocation, stall_report(600_000));
    cluster.advance_time(10_000);
    cluster.report(node_b, allocation, stall_report(600_000));
    // Ten seconds short of the timeout: the gang's stall began 600 s before the last report.
    cluster.advance_time(2_990_000);
    // Activity resets the timeout.
    cluster.report(node_a, allocation, ReportKind::Active);
    cluster.advance_time(100_000);
    assert_eq!(cluster.state.jobs[job].state, JobState::Running);
    cluster.report(node_a, allocation, stall_report(50_000));
    // One millisecond short of the timeout: the stall began 50 s before the report.
    cluster.advance_time(3_549_999);
    assert_eq!(cluster.state.jobs[job].state, JobState::Running);
    cluster.advance_time(1);
    assert_eq!(cluster.state.jobs[job].state, JobState::Stopping);
    for node in [node_a, node_b] {
        cluster.report_exited(node, allocation, ExitCause::Stalled);
        cluster.report_reaped(node, allocation);
    }
    let status = *cluster.state.jobs[job].tasks.get(0).unwrap();
    assert_eq!((status.cause, status.retry_counts.user), (Some(ExitCause::Stalled), 1));
    assert_eq!(status.phase.state(), TaskState::Backoff, "a stall uses a user retry");
}

/// Maintenance is a planned stop of the agent, during which it cannot report activity.
#[test]
fn the_stall_timeout_is_deferred_while_the_agent_is_in_maintenance() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(with_stall_timeout(single_task_job(), 60_000));
    let allocation = cluster.place(job, FIRST_TASK_RANGE, &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.report(node, allocation, stall_report(0));
    let maintenance = NodeCommand::SetMaintenance { node, duration_ms: 90_000 };
    cluster.apply_ok(Actor::Node(node), Command::Node(maintenance));
    cluster.advance_time(61_000);
    assert_eq!(cluster.state.jobs[job].state, JobState::Running, "the agent is in maintenance");
    // The maintenance has 29 s remaining.
    cluster.advance_time(29_000 + STALL_STOP_DEFERRAL_MS);
    assert_eq!(cluster.state.jobs[job].state, JobState::Stopping, "the deferral has expired");
}

#[test]
fn the_stall_timer_restarts_with_the_next_task_of_a_chain() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(with_stall_timeout(array_of(3), 60_000));
    let allocation = cluster.place(job, TaskRange { first: 0, len: 3 }, &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.report(node, allocation, stall_report(10_000));
    assert!(cluster.state.allocations[allocation].stall_stop_at_ms.is_some());
    cluster.report_exited(node, allocation, ExitCause::Exited(0));
    assert_eq!(
        (stalled_since_ms(&cluster, allocation), stall_event_times_ms(&cluster)),
        (None, vec![])
    );
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.advance_time(70_000);
    assert_eq!(cluster.state.jobs[job].state, JobState::Running);
    cluster.report(node, allocation, stall_report(70_000));
    assert!(
        cluster.task_states(job).contains("Stopping"),
        "the timeout has expired: {}",
        cluster.task_states(job)
    );
}
