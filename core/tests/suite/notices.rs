//! Cloud notices: how announced events affect nodes and their jobs. The kinds are `Gone` (the cloud
//! takes the machine away), `Down` (it is restarted), `AtRisk` (it may be taken soon) and `Freeze`
//! (it is paused for seconds).

use crate::support::*;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId, NodeId, TaskRange};
use yard_core::command::*;
use yard_core::feature;
use yard_core::fit::{self, Unfit};
use yard_core::job::IsolationClass;
use yard_core::limits::{DURATION_MS_MAX, NOTICE_NAME_BYTES_MAX};
use yard_core::notice::{NOTICE_RETENTION_MS, NoticeKind, NoticeReport};

/// How long before an announced event the node is drained.
const DRAIN_LEAD_MS: u64 = 60_000;

fn new_notice(kind: NoticeKind, starts_in_ms: u64) -> NoticeReport {
    NoticeReport { kind, name: "a notice".into(), starts_in_ms, drain_lead_ms: DRAIN_LEAD_MS }
}

/// Reports a notice as the node's agent. `None` withdraws the current one.
fn report_notice(cluster: &mut TestCluster, node: NodeId, notice: Option<NoticeReport>) {
    cluster.apply_ok(Actor::Node(node), Command::Node(NodeCommand::SetNotice { node, notice }));
}

/// A node with a running job that has `tolerant` isolation and no retries.
fn node_with_running_job() -> (TestCluster, NodeId, JobId, AllocationId) {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let mut compiled = single_task_job();
    compiled.retry.user = 0;
    compiled.retry.infra = 0;
    compiled.isolation.class = IsolationClass::Tolerant;
    let job = cluster.submit(compiled);
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    (cluster, node, job, allocation)
}

/// Checks whether the node accepts a job with this time limit. `Unfit::Draining` can result from a
/// notice as well as from an operator's drain.
fn check_accepts_job(
    cluster: &TestCluster,
    node: NodeId,
    time_limit_ms: Option<u64>,
) -> Result<(), Unfit> {
    fit::check_accepts_work(&cluster.state.nodes[node], cluster.state.now_ms(), time_limit_ms)
}

#[test]
fn a_node_accepts_only_jobs_that_finish_before_an_announced_event_and_is_drained_in_time() {
    let (mut cluster, node, job, allocation) = node_with_running_job();
    report_notice(&mut cluster, node, Some(new_notice(NoticeKind::Down, 100_000 + DRAIN_LEAD_MS)));
    assert_eq!(check_accepts_job(&cluster, node, Some(90_000)), Ok(()));
    assert_eq!(check_accepts_job(&cluster, node, Some(100_001)), Err(Unfit::PlannedDrain));
    cluster.advance_time(90_000);
    assert_eq!(cluster.task_states(job), "0:Running");
    cluster.advance_time(10_000);
    assert_eq!(cluster.state.allocations[allocation].stop_cause, Some(ExitCause::PlannedEvent));
    assert_eq!(check_accepts_job(&cluster, node, Some(1)), Err(Unfit::Draining));
    let kill_at_ms =
        cluster.state.allocations[allocation].stop_times().and_then(|times| times.kill_at_ms);
    assert_eq!(
        kill_at_ms,
        Some(cluster.now_ms + DRAIN_LEAD_MS - 2_000),
        "the kill leaves 2 s to report the exit before the event"
    );
    cluster.report_exited(node, allocation, ExitCause::Signaled(15));
    assert_eq!(cluster.task_states(job), "0:Queued");
    report_notice(&mut cluster, node, None);
    assert_eq!(check_accepts_job(&cluster, node, None), Ok(()));
}

#[test]
fn notices_of_a_risk_or_a_freeze_and_withdrawn_notices_stop_no_job() {
    let (mut cluster, node, job, _) = node_with_running_job();
    report_notice(&mut cluster, node, Some(new_notice(NoticeKind::AtRisk, 0)));
    assert_eq!(check_accepts_job(&cluster, node, Some(1)), Err(Unfit::Draining));
    report_notice(&mut cluster, node, Some(new_notice(NoticeKind::Freeze, 0)));
    assert_eq!(check_accepts_job(&cluster, node, None), Ok(()));
    report_notice(&mut cluster, node, Some(new_notice(NoticeKind::Gone, 2 * DRAIN_LEAD_MS)));
    report_notice(&mut cluster, node, None);
    cluster.advance_time(3 * DRAIN_LEAD_MS);
    assert_eq!(cluster.task_states(job), "0:Running");
}

#[test]
fn a_drain_and_a_notice_are_cleared_independently() {
    let (mut cluster, node, ..) = node_with_running_job();
    let schedule = DrainSchedule { delay_ms: 0, grace_ms: None, reason: String::new() };
    let drain = Command::Node(NodeCommand::Drain { node, schedule });
    cluster.apply_ok(cluster.admin_actor(), drain.clone());
    report_notice(&mut cluster, node, Some(new_notice(NoticeKind::AtRisk, 0)));
    // On a drained node, `Undrain` clears only the drain, so the notice still keeps jobs away.
    cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::Undrain(node)));
    assert_eq!(check_accepts_job(&cluster, node, None), Err(Unfit::Draining));
    cluster.apply_ok(cluster.admin_actor(), drain);
    cluster.advance_time(NOTICE_RETENTION_MS);
    assert_eq!(cluster.state.nodes[node].notice, None, "the notice has expired");
    // Now only the drain keeps jobs away.
    assert_eq!(check_accepts_job(&cluster, node, None), Err(Unfit::Draining));
}

#[test]
fn a_lost_node_counts_as_dead_once_the_cloud_is_due_to_take_it() {
    for (kind, is_lost_before_event) in
        [(NoticeKind::Gone, true), (NoticeKind::Gone, false), (NoticeKind::Down, true)]
    {
        let (mut cluster, node, job, _) = node_with_running_job();
        report_notice(&mut cluster, node, Some(new_notice(kind, 30_000)));
        if is_lost_before_event {
            cluster.mark_lost(node);
        }
        cluster.advance_time(20_000);
        // Repeating a `Gone` notice must not postpone its event. If the cloud announces no time, an
        // agent reports an assumed delay of 30 s, and reports it again after a restart. Only a
        // longer delay, which must come from the cloud, postpones the event.
        report_notice(&mut cluster, node, Some(new_notice(kind, 30_000)));
        assert_eq!(cluster.task_states(job), "0:Stopping", "the job may still be running");
        cluster.advance_time(10_000);
        if !is_lost_before_event {
            // The agent's announcement of a long shutdown does not delay the time at which the node
            // counts as dead.
            let shutting_down = NodeCommand::ShuttingDown { node, duration_ms: 120_000 };
            cluster.apply_ok(Actor::Node(node), Command::Node(shutting_down));
            cluster.advance_time(1);
            assert_eq!(cluster.task_states(job), "0:Stopping", "the node is still reachable");
            cluster.mark_lost(node);
        }
        let is_dead = kind == NoticeKind::Gone;
        assert_eq!(cluster.task_states(job), if is_dead { "0:Queued" } else { "0:Stopping" });
        assert_eq!(cluster.state.nodes[node].is_idle(), is_dead);
    }
}

#[test]
fn the_cloud_can_postpone_taking_a_machine_and_an_operator_can_withdraw_the_notice() {
    let (mut cluster, node, ..) = node_with_running_job();
    report_notice(&mut cluster, node, Some(new_notice(NoticeKind::Gone, 10_000)));
    report_notice(&mut cluster, node, Some(new_notice(NoticeKind::Gone, DRAIN_LEAD_MS)));
    cluster.advance_time(20_000);
    assert!(!cluster.state.nodes[node].is_reclaimed_by_cloud(cluster.now_ms));
    // On a node that is neither drained nor cordoned, `Undrain` withdraws the notice instead.
    cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::Undrain(node)));
    assert_eq!(cluster.state.nodes[node].notice, None);
}

#[test]
fn a_notice_has_limits_and_needs_its_feature_level() {
    let (mut cluster, node, ..) = node_with_running_job();
    let name = "x".repeat(NOTICE_NAME_BYTES_MAX);
    let largest_notice = NoticeReport { name, ..new_notice(NoticeKind::Down, DURATION_MS_MAX) };
    report_notice(&mut cluster, node, Some(largest_notice.clone()));
    let overlong_name_notice =
        NoticeReport { name: largest_notice.name.clone() + "x", ..largest_notice.clone() };
    for notice in
        [overlong_name_notice, NoticeReport { starts_in_ms: DURATION_MS_MAX + 1, ..largest_notice }]
    {
        let command = Command::Node(NodeCommand::SetNotice { node, notice: Some(notice) });
        cluster.apply_refused(Actor::Node(node), command);
    }
    // `FILE_SERVERS` is a feature level below the one that introduced notices.
    let mut cluster = TestCluster::at_level(feature::replay::FILE_SERVERS);
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let command = Command::Node(NodeCommand::SetNotice { node, notice: None });
    let rejection = cluster.apply_refused(Actor::Node(node), command);
    assert!(matches!(rejection, Rejection::FeatureLevelTooLow { .. }), "{rejection}");
}
