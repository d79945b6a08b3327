//! How ranks are stopped: the stop signal, the grace period, the kill and the lease deadline.
//!
//! The harness identifies an assignment by the number of its allocation, here 1 or 2.

use crate::machine::harness::{
    AgentProcess, DataDirectory, FIRST_TASK, ONE_HOUR_MS, ReportLog, TestNode, assignment_id,
    desired_entry, desired_set, details_from_yaml, eventually, is_alive, lease_valid_for,
    single_task_chain, with_launch_spec,
};
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::{Generation, Sequence};
use yard_core::agent::{DesiredAssignment, DesiredPhase, DesiredSet, LeaseDeadlines};

fn cancel_phase(grace_ms: u64) -> DesiredPhase {
    DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms }
}

#[tokio::test]
async fn a_rank_that_exits_cleanly_on_the_stop_signal_is_reported_as_cancelled() {
    let mut node = TestNode::start().await;
    node.start_job(
        1,
        "command: 'trap \"echo saved; exit 0\" TERM; echo on; while :; do sleep 0.01; done'",
    )
    .await;
    node.wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
    eventually("the trap is set", || {
        node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout) == "on\n"
    });
    node.send_desired_set(
        vec![desired_entry(1, single_task_chain(), cancel_phase(ONE_HOUR_MS))],
        Vec::new(),
    )
    .await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let process_status = Some(ExitCause::Exited(0));
    let blamed_rank = None;
    assert_eq!(
        node.report_log.exits(assignment_id(1)),
        [(ExitCause::Cancelled, process_status, blamed_rank)]
    );
    assert_eq!(node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout), "on\nsaved\n");
}

#[tokio::test]
async fn a_rank_that_ignores_the_stop_signal_is_killed_with_its_children() {
    let mut node = TestNode::start().await;
    node.start_job(
        1,
        "command: 'trap : TERM; (trap : TERM; setsid sleep 1000 & echo $!; while :; do sleep 9; \
         done) & while :; do sleep 9; done'",
    )
    .await;
    node.wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
    let read_stdout = || node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout);
    eventually("the detached child runs", || read_stdout().ends_with('\n'));
    let detached_child_pid = read_stdout().trim().parse().unwrap();
    node.send_desired_set(
        vec![desired_entry(1, single_task_chain(), cancel_phase(100))],
        Vec::new(),
    )
    .await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let process_status = Some(ExitCause::Signaled(nix::libc::SIGKILL));
    let blamed_rank = Some(0);
    assert_eq!(
        node.report_log.exits(assignment_id(1)),
        [(ExitCause::Cancelled, process_status, blamed_rank)]
    );
    assert!(!is_alive(detached_child_pid));
}

#[tokio::test]
async fn an_assignment_that_leaves_the_desired_set_is_removed_completely() {
    let mut node = TestNode::start().await;
    node.start_job(1, "command: sleep 1000").await;
    node.wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
    node.send_desired_set(Vec::new(), Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let (_, statuses) = node.driver.statuses().await.unwrap();
    assert_eq!(statuses, []);
    let shims_dir = yard_agent_base::paths::Paths::new(node.data_dir.path()).shim_dirs_root();
    assert_eq!(std::fs::read_dir(shims_dir).unwrap().count(), 0);
}

/// The shim enforces the lease's kill deadline on its own: no agent is running when it passes.
#[test]
fn the_shim_kills_its_ranks_at_the_lease_deadline() {
    let data_dir = DataDirectory::new();
    let mut agent = AgentProcess::start(data_dir.path());
    let desired: DesiredSet =
        desired_set(Generation(1), vec![desired_entry(1, single_task_chain(), DesiredPhase::Run)]);
    // The first lease has a long fence time. The second has a short one, and so moves the kill
    // deadline earlier. That happens when a cluster grows from one coordinator to several.
    let lease_ms = 2_000;
    agent.grant_lease_with_fence_time(lease_ms, ONE_HOUR_MS);
    agent.send_desired_set(
        &desired,
        &[(assignment_id(1), details_from_yaml("command: echo $$; exec sleep 1000"))],
    );
    let mut reports = ReportLog::default();
    agent.wait_until(&mut reports, |reports| reports.started_count(assignment_id(1)) == 1);
    let short_fence_time_ms = 3_000;
    // This lease's duration is also its fence time.
    agent.grant_lease(short_fence_time_ms);
    // The agent handles its input in order. So once a second job has started, the agent has also
    // processed the short lease.
    let entries = vec![
        desired_entry(1, single_task_chain(), DesiredPhase::Run),
        desired_entry(2, single_task_chain(), DesiredPhase::Run),
    ];
    agent.send_desired_set(
        &desired_set(Generation(2), entries),
        &[(assignment_id(2), details_from_yaml("command: 'true'"))],
    );
    agent.wait_until(&mut reports, |reports| reports.started_count(assignment_id(2)) == 1);
    let read_stdout = || {
        crate::machine::harness::read_log(
            data_dir.path(),
            FIRST_TASK,
            WriterId::Rank(0),
            StreamKind::Stdout,
        )
    };
    eventually("the rank runs", || read_stdout().ends_with('\n'));
    let pid = read_stdout().trim().parse().unwrap();
    agent.kill();
    let agent_killed_at_ms = yard_agent_sys::boot_clock_ms();
    eventually("the rank is dead", || !is_alive(pid));
    let elapsed_ms = yard_agent_sys::boot_clock_ms() - agent_killed_at_ms;
    let tolerance_ms = 1_000;
    assert!(elapsed_ms <= short_fence_time_ms + tolerance_ms, "the kill came too late");
    let mut agent = AgentProcess::start(data_dir.path());
    agent.wait_until(&mut reports, |reports| reports.is_reaped(assignment_id(1)));
    assert_eq!(reports.exit_causes(assignment_id(1)), [ExitCause::Lost(LostReason::LeaseExpired)]);
}

#[tokio::test]
async fn partitioned_ranks_get_the_stop_signal_before_they_are_killed() {
    // The shell exits immediately on the stop signal. Its child needs 4 s to save, which is longer
    // than orphans are normally allowed to run.
    let mut node = TestNode::start().await;
    node.start_job(
        1,
        "command: |\n  #!/bin/bash\n  (trap 'sleep 4; echo saved; exit 0' TERM; echo on; \
         while :; do sleep 0.01; done)\n  echo never\n",
    )
    .await;
    node.wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
    eventually("the trap is set", || {
        node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout) == "on\n"
    });
    // The lease expires now. The time until its kill deadline is shorter than the job's grace
    // period, so the stop signal is due immediately.
    let now_ms = yard_agent_sys::boot_clock_ms();
    let expiring_lease = LeaseDeadlines {
        expires_at_ms: now_ms,
        fenced_until_ms: now_ms + 25_000,
        grace_ms_max: 25_000,
        ..lease_valid_for(0)
    };
    // This lease expires before the stored one, so the agent would take it for an older renewal and
    // keep the stored deadlines. Empty the lease file to prevent that.
    let lease_file = yard_agent_base::paths::Paths::new(node.data_dir.path()).lease_file();
    std::fs::write(&lease_file, b"").unwrap();
    node.driver.apply_lease(expiring_lease).await.unwrap();
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(
        node.report_log.exit_causes(assignment_id(1)),
        [ExitCause::Lost(LostReason::LeaseExpired)]
    );
    assert_eq!(node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout), "on\nsaved\n");
}

#[tokio::test]
async fn no_rank_starts_without_a_lease() {
    let data_dir = DataDirectory::new();
    let cgroups = crate::machine::harness::detect_cgroups(data_dir.path());
    let options = crate::machine::harness::driver_options(data_dir.path(), "n1", cgroups);
    let driver = yard_agent::driver::Driver::start(options).await.unwrap();
    let mut report_rx = driver.notify_connected(Sequence(0)).await.unwrap();
    let desired =
        desired_set(Generation(1), vec![desired_entry(1, single_task_chain(), DesiredPhase::Run)]);
    driver
        .apply_desired_set(
            desired,
            vec![(assignment_id(1), with_launch_spec(details_from_yaml("command: 'true'")))],
        )
        .await
        .unwrap();
    let record_path = crate::machine::harness::shim_directory(data_dir.path(), 1).join("record");
    let is_prepared = || {
        let shim_record = yard_agent_shim::shim::record::RecordedState::read(&record_path);
        shim_record.is_ok_and(|shim_record| shim_record.is_prepared)
    };
    eventually("the shim is prepared", is_prepared);
    let shim_record = yard_agent_shim::shim::record::RecordedState::read(&record_path).unwrap();
    assert!(
        !shim_record.has_received_start && shim_record.started_or_starting_count == 0,
        "{shim_record:?}"
    );
    driver.apply_lease(crate::machine::harness::lease_valid_for(ONE_HOUR_MS)).await.unwrap();
    let mut reports = ReportLog::default();
    while !reports.is_reaped(assignment_id(1)) {
        reports.record(report_rx.recv().await.unwrap());
    }
    assert_eq!(reports.exit_causes(assignment_id(1)), [ExitCause::Exited(0)]);
}

/// Runs a job with a time limit of 1 ms, and returns its exit cause. The test has no coordinator,
/// so the node must enforce the limit.
async fn run_past_time_limit(yaml: &str) -> ExitCause {
    let mut node = TestNode::start().await;
    let entry = DesiredAssignment {
        time_limit_ms: Some(1),
        ..desired_entry(1, single_task_chain(), DesiredPhase::Run)
    };
    node.send_desired_set(vec![entry], vec![(assignment_id(1), details_from_yaml(yaml))]).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    node.report_log.exit_causes(assignment_id(1))[0]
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
    let mut node = TestNode::start().await;
    let entries_with_limit = |limit_ms| {
        vec![DesiredAssignment {
            time_limit_ms: Some(limit_ms),
            ..desired_entry(1, single_task_chain(), DesiredPhase::Run)
        }]
    };
    // After the time limit, the node briefly waits for a coordinator to act. The job runs longer
    // than that wait, so it would be stopped without the extension.
    let new_assignments = vec![(assignment_id(1), details_from_yaml("command: sleep 3; exit 7"))];
    node.send_desired_set(entries_with_limit(1), new_assignments).await;
    node.wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
    node.send_desired_set(entries_with_limit(ONE_HOUR_MS), Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(node.report_log.exit_causes(assignment_id(1)), [ExitCause::Exited(7)]);
}
