//! How ranks are stopped: the stop signal, the grace period, the kill and the lease deadline.

use crate::machine::harness::{
    Agent, LONG_MS, Node, ReportLog, Root, assignment, desired_entry, desired_set, eventually, id,
    is_alive, lease, single_task,
};
use yard_agent_base::logs::{Kind, Writer};
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::Sequence;
use yard_core::agent::{Desired, DesiredAssignment, DesiredPhase, Lease};

fn stop(grace_ms: u64) -> DesiredPhase {
    DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms }
}

#[tokio::test]
async fn a_rank_that_handles_the_stop_signal_has_the_cause_of_the_stop() {
    let mut node = Node::start().await;
    node.run(
        1,
        "command: 'trap \"echo saved; exit 0\" TERM; echo on; while :; do sleep 0.01; done'",
    )
    .await;
    node.wait_until(|received| received.started(id(1)) == 1).await;
    eventually("the trap is set", || node.output(0, Writer::Rank(0), Kind::Out) == "on\n");
    node.send_desired(vec![desired_entry(1, single_task(), stop(LONG_MS))], Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    let evidence = Some(ExitCause::Exited(0));
    assert_eq!(node.received.exits(id(1)), [(ExitCause::Cancelled, evidence, None)]);
    assert_eq!(node.output(0, Writer::Rank(0), Kind::Out), "on\nsaved\n");
}

#[tokio::test]
async fn a_rank_that_ignores_the_stop_signal_is_killed_with_its_children() {
    let mut node = Node::start().await;
    node.run(
        1,
        "command: 'trap : TERM; (trap : TERM; setsid sleep 1000 & echo $!; while :; do sleep 9; \
         done) & while :; do sleep 9; done'",
    )
    .await;
    node.wait_until(|received| received.started(id(1)) == 1).await;
    let out = || node.output(0, Writer::Rank(0), Kind::Out);
    eventually("the daemon runs", || out().ends_with('\n'));
    let daemon = out().trim().parse().unwrap();
    node.send_desired(vec![desired_entry(1, single_task(), stop(100))], Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    let evidence = Some(ExitCause::Signaled(9));
    assert_eq!(node.received.exits(id(1)), [(ExitCause::Cancelled, evidence, Some(0))]);
    assert!(!is_alive(daemon));
}

#[tokio::test]
async fn an_assignment_that_leaves_the_desired_set_is_removed_completely() {
    let mut node = Node::start().await;
    node.run(1, "command: sleep 1000").await;
    node.wait_until(|received| received.started(id(1)) == 1).await;
    node.send_desired(Vec::new(), Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    let (_, shares) = node.handle.statuses().await.unwrap();
    assert_eq!(shares, []);
    let shims = yard_agent_base::paths::Paths::new(node.root.path()).shims();
    assert_eq!(std::fs::read_dir(shims).unwrap().count(), 0);
}

/// The shim enforces the deadline on its own: no agent is running when it passes.
#[test]
fn the_shim_kills_its_ranks_at_the_lease_deadline() {
    let root = Root::new();
    let mut agent = Agent::start(root.path());
    let desired: Desired = desired_set(1, vec![desired_entry(1, single_task(), DesiredPhase::Run)]);
    // First a lease from a single coordinator, with a distant fence; then one from several.
    agent.lease_fenced(2_000, LONG_MS);
    agent.send_desired(&desired, &[(id(1), assignment("command: echo $$; exec sleep 1000"))]);
    let mut received = ReportLog::default();
    agent.wait_until(&mut received, |received| received.started(id(1)) == 1);
    agent.lease(3_000);
    let entries = vec![
        desired_entry(1, single_task(), DesiredPhase::Run),
        desired_entry(2, single_task(), DesiredPhase::Run),
    ];
    agent.send_desired(&desired_set(2, entries), &[(id(2), assignment("command: 'true'"))]);
    agent.wait_until(&mut received, |received| received.started(id(2)) == 1);
    let out = || crate::machine::harness::output(root.path(), 0, Writer::Rank(0), Kind::Out);
    eventually("the rank runs", || out().ends_with('\n'));
    let pid = out().trim().parse().unwrap();
    agent.kill();
    let before_ms = yard_agent_sys::boot_ms();
    eventually("the rank is dead", || !is_alive(pid));
    assert!(yard_agent_sys::boot_ms() - before_ms <= 3_000 + 1_000, "the kill came too late");
    let mut agent = Agent::start(root.path());
    agent.wait_until(&mut received, |received| received.is_reaped(id(1)));
    assert_eq!(received.causes(id(1)), [ExitCause::Lost(LostReason::LeaseExpired)]);
}

#[tokio::test]
async fn partitioned_ranks_get_the_stop_signal_before_they_are_killed() {
    // The shell exits immediately, and its child needs longer than orphans are given.
    let mut node = Node::start().await;
    node.run(
        1,
        "command: |\n  #!/bin/bash\n  (trap 'sleep 4; echo saved; exit 0' TERM; echo on; \
         while :; do sleep 0.01; done)\n  echo never\n",
    )
    .await;
    node.wait_until(|received| received.started(id(1)) == 1).await;
    eventually("the trap is set", || node.output(0, Writer::Rank(0), Kind::Out) == "on\n");
    // A lease that expires now, with a fence that is within the job's grace period.
    let now_ms = yard_agent_sys::boot_ms();
    let near =
        Lease { strict_ms: now_ms, fenced_ms: now_ms + 25_000, grace_ms: 25_000, ..lease(0) };
    let file = yard_agent_base::paths::Paths::new(node.root.path()).lease();
    std::fs::write(&file, b"").unwrap();
    node.handle.lease(near).await.unwrap();
    node.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(node.received.causes(id(1)), [ExitCause::Lost(LostReason::LeaseExpired)]);
    assert_eq!(node.output(0, Writer::Rank(0), Kind::Out), "on\nsaved\n");
}

#[tokio::test]
async fn nothing_starts_without_the_lease() {
    let root = Root::new();
    let cgroups = crate::machine::harness::cgroups(root.path());
    let options = crate::machine::harness::options(root.path(), "n1", cgroups);
    let handle = yard_agent::driver::Driver::start(options).await.unwrap();
    let mut reports = handle.connected(Sequence(0)).await.unwrap();
    let desired = desired_set(1, vec![desired_entry(1, single_task(), DesiredPhase::Run)]);
    handle.desired(desired, vec![(id(1), assignment("command: 'true'"))]).await.unwrap();
    let record = crate::machine::harness::shim_directory(root.path(), 1).join("record");
    let prepared = || {
        let history = yard_agent_shim::shim::record::History::read(&record);
        history.is_ok_and(|history| history.prepared)
    };
    eventually("the shim is prepared", prepared);
    let history = yard_agent_shim::shim::record::History::read(&record).unwrap();
    assert!(!history.start_given && history.starting == 0, "{history:?}");
    handle.lease(crate::machine::harness::lease(LONG_MS)).await.unwrap();
    let mut received = ReportLog::default();
    while !received.is_reaped(id(1)) {
        received.record(reports.recv().await.unwrap());
    }
    assert_eq!(received.causes(id(1)), [ExitCause::Exited(0)]);
}

/// Runs a job with a time limit of 1 ms, which no coordinator enforces.
async fn run_past_time_limit(yaml: &str) -> ExitCause {
    let mut node = Node::start().await;
    let entry =
        DesiredAssignment { time_limit_ms: Some(1), ..desired_entry(1, single_task(), RUN) };
    node.send_desired(vec![entry], vec![(id(1), assignment(yaml))]).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    node.received.causes(id(1))[0]
}

const RUN: DesiredPhase = DesiredPhase::Run;

#[tokio::test]
async fn a_node_enforces_the_time_limit_without_a_coordinator() {
    assert_eq!(run_past_time_limit("command: exec sleep 600").await, ExitCause::TimedOut);
    let stubborn = "command: trap '' TERM; while :; do sleep 0.1; done\nstop: { grace: 100ms }";
    assert_eq!(run_past_time_limit(stubborn).await, ExitCause::TimedOut);
    // Exit code 0 after the stop signal is not a success, as when a coordinator stops the task.
    let obedient = "command: trap 'exit 0' TERM; while :; do sleep 0.1; done";
    assert_eq!(run_past_time_limit(obedient).await, ExitCause::TimedOut);
}

#[tokio::test]
async fn an_extended_time_limit_applies_to_a_running_task() {
    let mut node = Node::start().await;
    let with_limit = |limit_ms| {
        vec![DesiredAssignment {
            time_limit_ms: Some(limit_ms),
            ..desired_entry(1, single_task(), RUN)
        }]
    };
    // The job runs longer than the node waits for a coordinator after the time limit.
    let details = vec![(id(1), assignment("command: sleep 3; exit 7"))];
    node.send_desired(with_limit(1), details).await;
    node.wait_until(|received| received.started(id(1)) == 1).await;
    node.send_desired(with_limit(LONG_MS), Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(node.received.causes(id(1)), [ExitCause::Exited(7)]);
}
