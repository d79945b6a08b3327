//! Stall detection: when an attempt counts as stalled (`Silent`), and when it is stopped for that.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::id::*;
use yard_common::state::{JobState, TaskState};
use yard_core::agent::ReportKind;
use yard_core::command::*;
use yard_core::event::Event;
use yard_core::job::JobPlan;
use yard_core::limits::STALL_DEFER_MS;

const FIRST_TASK: TaskRange = TaskRange { first: 0, len: 1 };

fn stall_report(for_ms: u64) -> ReportKind {
    ReportKind::Silent { for_ms }
}

fn stalled_since(lab: &Lab, allocation: AllocationId) -> Option<u64> {
    lab.state.allocations[allocation].silent_since_ms()
}

/// The start of the stall in each `Silence` event of the last command. `None` clears a stall.
fn stall_events(lab: &Lab) -> Vec<Option<u64>> {
    let events = lab.events().iter().filter_map(|event| match event {
        Event::Silence { since_ms, .. } => Some(*since_ms),
        _ => None,
    });
    events.collect()
}

/// A gang that runs on two nodes.
fn running_gang(lab: &mut Lab, plan: JobPlan) -> (JobId, AllocationId, [NodeId; 2]) {
    let nodes = [lab.join("a", 4, &[]), lab.join("b", 4, &[])];
    let job = lab.submit(plan);
    let allocation = lab.place(job, FIRST_TASK, &nodes);
    nodes.iter().for_each(|node| drop(lab.report(*node, allocation, ReportKind::Ready)));
    nodes.iter().for_each(|node| lab.start(*node, allocation, 1));
    (job, allocation, nodes)
}

fn with_kill(plan: JobPlan, kill_ms: u64) -> JobPlan {
    JobPlan { stall_kill_ms: Some(kill_ms), ..plan }
}

#[test]
fn a_gang_is_stalled_only_when_all_its_nodes_are() {
    let mut lab = Lab::new();
    let (job, allocation, [a, b]) = running_gang(&mut lab, gang(2, 2));
    lab.wait(700_000);
    let now_ms = lab.state.now_ms();
    lab.report(a, allocation, stall_report(600_000));
    assert_eq!(
        (stalled_since(&lab, allocation), stall_events(&lab)),
        (None, vec![]),
        "the other node is active"
    );
    lab.wait(60_000);
    lab.report(b, allocation, stall_report(600_000));
    // The gang's stall begins with that of its last node.
    let expected = Some(now_ms + 60_000 - 600_000);
    assert_eq!((stalled_since(&lab, allocation), stall_events(&lab)), (expected, vec![expected]));
    lab.report(a, allocation, ReportKind::Active);
    assert_eq!((stalled_since(&lab, allocation), stall_events(&lab)), (None, vec![None]));
    lab.report(b, allocation, ReportKind::Active);
    assert_eq!(stall_events(&lab), vec![]);
    assert_eq!(lab.state.jobs[job].state, JobState::Running, "a warning stops nothing");
    // A stall cannot begin before the attempt.
    lab.report(a, allocation, stall_report(u64::MAX));
    lab.report(b, allocation, stall_report(u64::MAX));
    assert_eq!(stalled_since(&lab, allocation), Some(lab.state.allocations[allocation].granted_ms));
}

#[test]
fn a_gang_is_stalled_when_all_its_remaining_nodes_are() {
    let mut lab = Lab::new();
    let (_, allocation, [a, b]) = running_gang(&mut lab, gang(2, 2));
    lab.wait(700_000);
    lab.report(a, allocation, stall_report(1_000));
    lab.exit(b, allocation, ExitCause::Exited(0));
    assert_eq!(stall_events(&lab), [Some(lab.state.now_ms() - 1_000)]);
    // A stopping attempt is no longer stalled, and no event reports the change.
    lab.cancel(JobId(0), None);
    assert_eq!((stalled_since(&lab, allocation), stall_events(&lab)), (None, vec![]));
    lab.report(a, allocation, stall_report(1_000));
    assert_eq!(stalled_since(&lab, allocation), None);
}

#[test]
fn an_attempt_is_stopped_after_the_stall_timeout_of_its_job() {
    let mut lab = Lab::new();
    let mut plan = with_kill(gang(2, 2), 3_600_000);
    plan.retry.user = 1;
    let (job, allocation, [a, b]) = running_gang(&mut lab, plan);
    lab.wait(700_000);
    lab.report(a, allocation, stall_report(600_000));
    lab.wait(10_000);
    lab.report(b, allocation, stall_report(600_000));
    lab.wait(2_990_000);
    // Activity resets the timeout.
    lab.report(a, allocation, ReportKind::Active);
    lab.wait(100_000);
    assert_eq!(lab.state.jobs[job].state, JobState::Running);
    lab.report(a, allocation, stall_report(50_000));
    lab.wait(3_549_999);
    assert_eq!(lab.state.jobs[job].state, JobState::Running);
    lab.wait(1);
    assert_eq!(lab.state.jobs[job].state, JobState::Stopping);
    for node in [a, b] {
        lab.exit(node, allocation, ExitCause::Stalled);
        lab.reap(node, allocation);
    }
    let status = *lab.state.jobs[job].tasks.get(0).unwrap();
    assert_eq!((status.cause, status.tries.user), (Some(ExitCause::Stalled), 1));
    assert_eq!(status.phase.state(), TaskState::Backoff, "a stall uses a user retry");
}

#[test]
fn the_stall_timeout_is_deferred_while_the_agent_is_in_maintenance() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(with_kill(single(), 60_000));
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.start(node, allocation, 1);
    lab.report(node, allocation, stall_report(0));
    let maintenance = NodeCommand::Maintenance { node, for_ms: 90_000 };
    lab.ok(Actor::Node(node), Command::Node(maintenance));
    lab.wait(61_000);
    assert_eq!(lab.state.jobs[job].state, JobState::Running, "its agent is away");
    lab.wait(29_000 + STALL_DEFER_MS);
    assert_eq!(lab.state.jobs[job].state, JobState::Stopping, "the deferral has expired");
}

#[test]
fn the_stall_timer_restarts_with_the_next_task_of_a_chain() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(with_kill(array(3), 60_000));
    let allocation = lab.place(job, TaskRange { first: 0, len: 3 }, &[node]);
    lab.start(node, allocation, 1);
    lab.report(node, allocation, stall_report(10_000));
    assert!(lab.state.allocations[allocation].stall_ms.is_some());
    lab.exit(node, allocation, ExitCause::Exited(0));
    assert_eq!((stalled_since(&lab, allocation), stall_events(&lab)), (None, vec![]));
    lab.start(node, allocation, 1);
    lab.wait(70_000);
    assert_eq!(lab.state.jobs[job].state, JobState::Running);
    lab.report(node, allocation, stall_report(70_000));
    assert!(lab.states(job).contains("Stopping"), "the timeout has expired: {}", lab.states(job));
}
