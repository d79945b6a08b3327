//! Attempts on nodes that are lost, rebooted, cordoned, drained, in maintenance or shut down.

use super::FIRST_TASK;
use crate::support::*;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::state::{JobState, NodeState};
use yard_core::agent::{DesiredPhase, ReportKind};
use yard_core::command::*;
use yard_core::job::IsolationClass;

#[test]
fn a_lost_node_keeps_its_resources_reserved_and_its_task_moves() {
    let mut cluster = TestCluster::new();
    let node_a = cluster.join_node("a", 4, &["h100"]);
    let node_b = cluster.join_node("b", 4, &["h100"]);
    let job = cluster.submit(job_with_gpus(1));
    let assignment = |node| AssignmentChoice { node, group_index: 0, gpus: whole_gpus([0]) };
    let placement =
        |node| Placement { job, tasks: vec![FIRST_TASK], assignments: vec![assignment(node)] };
    let first_allocation = cluster.try_place(placement(node_a)).unwrap();
    cluster.report_started(node_a, first_allocation, ONE_TASK);
    cluster.mark_lost(node_a);
    assert_eq!(cluster.state.jobs[job].tasks.get(0).unwrap().cause, Some(ExitCause::NodeLost));
    // The assignment of the ended attempt keeps its resources until it is reaped.
    assert!(
        cluster.state.nodes[node_a]
            .leftover_assignments
            .iter()
            .all(|(_, leftover)| leftover.may_still_run)
    );
    cluster.advance_time(60_000);
    let second_allocation = cluster.try_place(placement(node_b)).unwrap();
    // The notation means task 0, attempt 2.
    assert_eq!(cluster.state.allocations[second_allocation].chain.to_string(), "0#2");
    let reaped_report = cluster.report_command(node_a, first_allocation, ReportKind::Reaped);
    let rejection = cluster.apply_refused(Actor::Node(node_a), reaped_report.clone());
    assert_eq!(
        rejection,
        Rejection::Stale(Object::Node(node_a)),
        "a lost node must reconnect before it reports"
    );
    cluster.mark_reachable(node_a);
    let desired_set = cluster.state.desired_set(node_a).unwrap();
    assert!(
        matches!(desired_set.assignments[0].phase, DesiredPhase::Stop { grace_ms: 0, .. }),
        "the agent must kill the old attempt and confirm it"
    );
    assert_eq!(
        cluster.state.nodes[node_a].free_devices().len(),
        0,
        "the old attempt may still use the GPU"
    );
    cluster.apply_ok(Actor::Node(node_a), reaped_report);
    assert_eq!(cluster.state.nodes[node_a].free_devices().len(), 1);
    cluster.run_to_end(node_b, second_allocation, ExitCause::Exited(0));
    assert_eq!(cluster.state.jobs[job].state, JobState::Succeeded);
}

#[test]
fn a_reboot_frees_the_node_and_requeues_its_tasks() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    let new_boot_id = 2;
    let inventory = node_inventory("a", 4, &[], new_boot_id);
    cluster.apply_ok(
        Actor::Node(node),
        Command::Node(NodeCommand::UpdateInventory { node, inventory }),
    );
    assert!(cluster.state.nodes[node].is_idle());
    assert_eq!(
        cluster.task_states(job),
        "0:Queued",
        "requeued immediately: a backoff would not help"
    );
}

/// A job that survives this many reboots is assumed to survive any number.
const REBOOTS_MAX: usize = 50;

/// Reboots a job's node whenever the job has run for `run_ms`. `reset_runtime_ms` is how long an
/// attempt must run to reset the retry count. Returns the number of reboots until the job fails, at
/// most `REBOOTS_MAX`.
fn reboots_until_failure(run_ms: u64, reset_runtime_ms: Option<u64>) -> usize {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let mut compiled = single_task_job();
    compiled.retry.reset_runtime_ms = reset_runtime_ms;
    let job = cluster.submit(compiled);
    for reboot_count in 0..REBOOTS_MAX {
        if cluster.task_states(job) != "0:Queued" {
            return reboot_count;
        }
        let allocation = cluster.place(job, FIRST_TASK, &[node]);
        cluster.report_started(node, allocation, ONE_TASK);
        cluster.advance_time(run_ms);
        let new_boot_id = reboot_count as u128 + 2;
        let inventory = node_inventory("a", 4, &[], new_boot_id);
        cluster.apply_ok(
            Actor::Node(node),
            Command::Node(NodeCommand::UpdateInventory { node, inventory }),
        );
        if cluster.state.nodes[node].is_cordoned {
            // `Undrain` also lifts a cordon.
            cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::Undrain(node)));
        }
    }
    REBOOTS_MAX
}

#[test]
fn retry_counts_reset_after_a_long_healthy_run() {
    let default_reset_ms = None;
    assert_eq!(reboots_until_failure(60_000, default_reset_ms), 21, "retry.infra is 20");
    assert_eq!(reboots_until_failure(3_600_000, default_reset_ms), REBOOTS_MAX);
    assert_eq!(reboots_until_failure(3_600_000, Some(7_200_000)), 21);
    assert_eq!(reboots_until_failure(60_000, Some(60_000)), REBOOTS_MAX);
}

#[test]
fn a_tolerant_job_stays_on_a_lost_node_for_hours() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let mut compiled = single_task_job();
    compiled.isolation.class = IsolationClass::Tolerant;
    let job = cluster.submit(compiled);
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.mark_lost(node);
    assert_eq!(cluster.state.jobs[job].state, JobState::Running);
    cluster.advance_time(3_600_000);
    cluster.mark_reachable(node);
    assert_eq!(
        cluster.state.desired_set(node).unwrap().assignments.len(),
        1,
        "the job keeps running"
    );
    cluster.mark_lost(node);
    cluster.advance_time(7 * 3_600_000);
    assert_eq!(cluster.state.jobs[job].state, JobState::Queued);
}

#[test]
fn a_node_that_fails_several_jobs_in_a_row_is_cordoned() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    for _ in 0..2 {
        let job = cluster.submit(single_task_job());
        let allocation = cluster.place(job, FIRST_TASK, &[node]);
        cluster.report_exited(node, allocation, ExitCause::PrepareFailed(PrepareStep::GpuCheck));
        cluster.report_reaped(node, allocation);
    }
    assert!(cluster.state.nodes[node].is_cordoned);
    // `Undrain` also lifts a cordon.
    cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::Undrain(node)));
    assert!(!cluster.state.nodes[node].is_cordoned);
}

#[test]
fn a_drain_stops_running_attempts_at_its_deadline() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, FIRST_TASK, &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    let schedule = DrainSchedule { delay_ms: 1_000, grace_ms: Some(9_000), reason: "disk".into() };
    cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::Drain { node, schedule }));
    cluster.advance_time(5_000);
    assert_eq!(cluster.state.jobs[job].state, JobState::Running);
    cluster.advance_time(5_000);
    assert_eq!(cluster.state.allocations[allocation].stop_cause, Some(ExitCause::Drained));
    cluster.report_exited(node, allocation, ExitCause::Drained);
    cluster.report_reaped(node, allocation);
    assert_eq!(cluster.task_states(job), "0:Queued");
    cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::Remove(node)));
    assert!(cluster.state.nodes.get(node).is_none());
}

#[test]
fn a_node_in_maintenance_is_not_suspected() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let maintenance = NodeCommand::SetMaintenance { node, duration_ms: 120_000 };
    cluster.apply_ok(Actor::Node(node), Command::Node(maintenance));
    let lease = cluster.state.nodes[node].lease;
    let suspect = NodeCommand::MarkSuspect { node, lease };
    let rejection = cluster.apply_refused(Actor::Leader, Command::Node(suspect.clone()));
    assert_eq!(rejection.code(), yard_common::ErrorCode::WrongState);
    cluster.advance_time(121_000);
    cluster.apply_ok(Actor::Leader, Command::Node(suspect));
    assert_eq!(cluster.state.nodes[node].state, NodeState::Suspect);
}

#[test]
fn an_agent_that_returns_early_gets_work_and_keeps_its_maintenance_window() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let send_as_agent = |cluster: &mut TestCluster, command| {
        cluster.apply_ok(Actor::Node(node), Command::Node(command))
    };
    send_as_agent(&mut cluster, NodeCommand::SetMaintenance { node, duration_ms: 120_000 });
    let maintenance_until_ms = cluster.state.nodes[node].maintenance_until_ms;
    assert!(!cluster.state.nodes[node].accepts_work(cluster.state.now_ms()));
    cluster.advance_time(5_000);
    send_as_agent(&mut cluster, NodeCommand::AgentReconnected(node));
    assert!(cluster.state.nodes[node].accepts_work(cluster.state.now_ms()));
    let job = cluster.submit(single_task_job());
    cluster.place(job, FIRST_TASK, &[node]);
    // The node can become `Suspect`, but not `Lost`: jobs that started before the maintenance rely
    // on the full length of the window.
    let lease = cluster.state.nodes[node].lease;
    cluster.apply_ok(Actor::Leader, Command::Node(NodeCommand::MarkSuspect { node, lease }));
    let membership = cluster.state.membership.id;
    let mark_lost_command = Command::Node(NodeCommand::MarkLost(yard_core::lease::MarkLost {
        node,
        lease,
        membership,
    }));
    let rejection = cluster.apply_refused(Actor::Leader, mark_lost_command.clone());
    assert_eq!(rejection.code(), yard_common::ErrorCode::WrongState);
    // A second, shorter maintenance does not shorten the window.
    send_as_agent(&mut cluster, NodeCommand::SetMaintenance { node, duration_ms: 1_000 });
    assert_eq!(cluster.state.nodes[node].maintenance_until_ms, maintenance_until_ms);
    // The agent is away again, so the leader may not change the node's reachability.
    cluster.apply_refused(Actor::Leader, Command::Node(NodeCommand::MarkReachable { node, lease }));
    cluster.advance_time(116_000);
    cluster.apply_ok(Actor::Leader, mark_lost_command);
    // An agent's return has no effect outside a maintenance window.
    cluster.apply_ok(Actor::Node(node), Command::Node(NodeCommand::AgentReconnected(node)));
    assert!(!cluster.state.nodes[node].has_returned_from_maintenance);
}

#[test]
fn a_node_shutdown_requeues_its_jobs_without_using_a_retry() {
    let mut cluster = TestCluster::new();
    let [node_a, node_b, node_c] = ["a", "b", "c"].map(|name| cluster.join_node(name, 4, &[]));
    let mut compiled = gang_of(2, 2);
    // Allow no retries, for either the user's or the infrastructure's failures.
    compiled.retry.user = 0;
    compiled.retry.infra = 0;
    let job = cluster.submit(compiled);
    let allocation = cluster.place(job, FIRST_TASK, &[node_a, node_b]);
    cluster.report(node_a, allocation, ReportKind::Ready);
    cluster.report(node_b, allocation, ReportKind::Ready);
    cluster.report_started(node_a, allocation, ONE_TASK);
    cluster.report_started(node_b, allocation, ONE_TASK);
    let shutdown = NodeCommand::ShuttingDown { node: node_a, duration_ms: 60_000 };
    cluster.apply_ok(Actor::Node(node_a), Command::Node(shutdown));
    assert!(!cluster.state.nodes[node_a].accepts_work(cluster.state.now_ms()));
    assert_eq!(cluster.state.allocations[allocation].stop_cause, Some(ExitCause::PlannedEvent));
    // The ranks on the other node fail without their peers, and report first. That failure uses no
    // retry.
    cluster.report_exited(node_b, allocation, ExitCause::Exited(1));
    cluster.report_exited(node_a, allocation, ExitCause::PlannedEvent);
    assert_eq!(cluster.task_states(job), "0:Queued");
    cluster.report_reaped(node_b, allocation);
    cluster.place(job, FIRST_TASK, &[node_b, node_c]);
    assert_eq!(cluster.task_states(job), "0:Preparing");
    // After its maintenance, the node takes work again.
    let end_maintenance = NodeCommand::SetMaintenance { node: node_a, duration_ms: 0 };
    cluster.report_reaped(node_a, allocation);
    cluster.apply_ok(Actor::Node(node_a), Command::Node(end_maintenance));
    assert!(cluster.state.nodes[node_a].accepts_work(cluster.state.now_ms()));
}
