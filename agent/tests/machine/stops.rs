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
    node.wait_until(|reports| reports.started(id(1)) == 1).await;
    eventually("the trap is set", || node.output(0, Writer::Rank(0), Kind::Out) == "on\n");
    node.send_desired(vec![desired_entry(1, single_task(), stop(LONG_MS))], Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(id(1))).await;
    let process_status = Some(ExitCause::Exited(0));
    assert_eq!(node.received.exits(id(1)), [(ExitCause::Cancelled, process_status, None)]);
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
    node.wait_until(|reports| reports.started(id(1)) == 1).await;
    let read_stdout = || node.output(0, Writer::Rank(0), Kind::Out);
    eventually("the daemon runs", || read_stdout().ends_with('\n'));
    let daemon_pid = read_stdout().trim().parse().unwrap();
    node.send_desired(vec![desired_entry(1, single_task(), stop(100))], Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(id(1))).await;
    let process_status = Some(ExitCause::Signaled(9));
    let blamed_rank = Some(0);
    assert_eq!(node.received.exits(id(1)), [(ExitCause::Cancelled, process_status, blamed_rank)]);
    assert!(!is_alive(daemon_pid));
}

#[tokio::test]
async fn an_assignment_that_leaves_the_desired_set_is_removed_completely() {
    let mut node = Node::start().await;
    node.run(1, "command: sleep 1000").await;
    node.wait_until(|reports| reports.started(id(1)) == 1).await;
    node.send_desired(Vec::new(), Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(id(1))).await;
    let (_, statuses) = node.handle.statuses().await.unwrap();
    assert_eq!(statuses, []);
    let shims_dir = yard_agent_base::paths::Paths::new(node.root.path()).shims();
    assert_eq!(std::fs::read_dir(shims_dir).unwrap().count(), 0);
}

/// The shim enforces the deadline on its own: no agent is running when it passes.
#[test]
fn the_shim_kills_its_ranks_at_the_lease_deadline() {
    let data_dir = Root::new();
    let mut agent = Agent::start(data_dir.path());
    let desired: Desired = desired_set(1, vec![desired_entry(1, single_task(), DesiredPhase::Run)]);
    // The first lease is as from a single coordinator, whose fence time is long. The second is as
    // from several coordinators, and moves the kill deadline closer.
    agent.lease_fenced(2_000, LONG_MS);
    agent.send_desired(&desired, &[(id(1), assignment("command: echo $$; exec sleep 1000"))]);
    let mut reports = ReportLog::default();
    agent.wait_until(&mut reports, |reports| reports.started(id(1)) == 1);
    let kill_delay_ms = 3_000;
    agent.lease(kill_delay_ms);
    // Once a second job has started, the agent has processed that lease.
    let entries = vec![
        desired_entry(1, single_task(), DesiredPhase::Run),
        desired_entry(2, single_task(), DesiredPhase::Run),
    ];
    agent.send_desired(&desired_set(2, entries), &[(id(2), assignment("command: 'true'"))]);
    agent.wait_until(&mut reports, |reports| reports.started(id(2)) == 1);
    let read_stdout =
        || crate::machine::harness::output(data_dir.path(), 0, Writer::Rank(0), Kind::Out);
    eventually("the rank runs", || read_stdout().ends_with('\n'));
    let pid = read_stdout().trim().parse().unwrap();
    agent.kill();
    let agent_killed_at_ms = yard_agent_sys::boot_ms();
    eventually("the rank is dead", || !is_alive(pid));
    let elapsed_ms = yard_agent_sys::boot_ms() - agent_killed_at_ms;
    let tolerance_ms = 1_000;
    assert!(elapsed_ms <= kill_delay_ms + tolerance_ms, "the kill came too late");
    let mut agent = Agent::start(data_dir.path());
    agent.wait_until(&mut reports, |reports| reports.is_reaped(id(1)));
    assert_eq!(reports.causes(id(1)), [ExitCause::Lost(LostReason::LeaseExpired)]);
}

#[tokio::test]
async fn partitioned_ranks_get_the_stop_signal_before_they_are_killed() {
    // The shell exits immediately, and its child takes longer to save than orphans are normally
    // given.
    let mut node = Node::start().await;
    node.run(
        1,
        "command: |\n  #!/bin/bash\n  (trap 'sleep 4; echo saved; exit 0' TERM; echo on; \
         while :; do sleep 0.01; done)\n  echo never\n",
    )
    .await;
    node.wait_until(|reports| reports.started(id(1)) == 1).await;
    eventually("the trap is set", || node.output(0, Writer::Rank(0), Kind::Out) == "on\n");
    // The lease expires now, and its kill deadline is within the job's grace period, so the stop
    // signal is due immediately.
    let now_ms = yard_agent_sys::boot_ms();
    let expiring_lease =
        Lease { strict_ms: now_ms, fenced_ms: now_ms + 25_000, grace_ms: 25_000, ..lease(0) };
    // Empty the lease file, so that the long lease in it does not override the shorter one.
    let lease_file = yard_agent_base::paths::Paths::new(node.root.path()).lease();
    std::fs::write(&lease_file, b"").unwrap();
    node.handle.lease(expiring_lease).await.unwrap();
    node.wait_until(|reports| reports.is_reaped(id(1))).await;
    assert_eq!(node.received.causes(id(1)), [ExitCause::Lost(LostReason::LeaseExpired)]);
    assert_eq!(node.output(0, Writer::Rank(0), Kind::Out), "on\nsaved\n");
}

#[tokio::test]
async fn nothing_starts_without_the_lease() {
    let data_dir = Root::new();
    let cgroups = crate::machine::harness::cgroups(data_dir.path());
    let options = crate::machine::harness::options(data_dir.path(), "n1", cgroups);
    let driver = yard_agent::driver::Driver::start(options).await.unwrap();
    let mut report_rx = driver.connected(Sequence(0)).await.unwrap();
    let desired = desired_set(1, vec![desired_entry(1, single_task(), DesiredPhase::Run)]);
    driver.desired(desired, vec![(id(1), assignment("command: 'true'"))]).await.unwrap();
    let record_path = crate::machine::harness::shim_directory(data_dir.path(), 1).join("record");
    let is_prepared = || {
        let history = yard_agent_shim::shim::record::History::read(&record_path);
        history.is_ok_and(|history| history.prepared)
    };
    eventually("the shim is prepared", is_prepared);
    let history = yard_agent_shim::shim::record::History::read(&record_path).unwrap();
    assert!(!history.start_given && history.starting == 0, "{history:?}");
    driver.lease(crate::machine::harness::lease(LONG_MS)).await.unwrap();
    let mut reports = ReportLog::default();
    while !reports.is_reaped(id(1)) {
        reports.record(report_rx.recv().await.unwrap());
    }
    assert_eq!(reports.causes(id(1)), [ExitCause::Exited(0)]);
}

/// Runs a job with a time limit of 1 ms. No coordinator is there to enforce it.
async fn run_past_time_limit(yaml: &str) -> ExitCause {
    let mut node = Node::start().await;
    let entry = DesiredAssignment {
        time_limit_ms: Some(1),
        ..desired_entry(1, single_task(), DesiredPhase::Run)
    };
    node.send_desired(vec![entry], vec![(id(1), assignment(yaml))]).await;
    node.wait_until(|reports| reports.is_reaped(id(1))).await;
    node.received.causes(id(1))[0]
}

#[tokio::test]
async fn a_node_enforces_the_time_limit_without_a_coordinator() {
    assert_eq!(run_past_time_limit("command: exec sleep 600").await, ExitCause::TimedOut);
    let ignores_signal_yaml =
        "command: trap '' TERM; while :; do sleep 0.1; done\nstop: { grace: 100ms }";
    assert_eq!(run_past_time_limit(ignores_signal_yaml).await, ExitCause::TimedOut);
    // Exit code 0 after the stop signal does not count as a success, just as when a coordinator
    // stops the task.
    let exits_cleanly_yaml = "command: trap 'exit 0' TERM; while :; do sleep 0.1; done";
    assert_eq!(run_past_time_limit(exits_cleanly_yaml).await, ExitCause::TimedOut);
}

#[tokio::test]
async fn an_extended_time_limit_applies_to_a_running_task() {
    let mut node = Node::start().await;
    let entries_with_limit = |limit_ms| {
        vec![DesiredAssignment {
            time_limit_ms: Some(limit_ms),
            ..desired_entry(1, single_task(), DesiredPhase::Run)
        }]
    };
    // The job outlasts the time for which the node waits for a coordinator after the time limit, so
    // it would be stopped without the extension.
    let details = vec![(id(1), assignment("command: sleep 3; exit 7"))];
    node.send_desired(entries_with_limit(1), details).await;
    node.wait_until(|reports| reports.started(id(1)) == 1).await;
    node.send_desired(entries_with_limit(LONG_MS), Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(id(1))).await;
    assert_eq!(node.received.causes(id(1)), [ExitCause::Exited(7)]);
}
