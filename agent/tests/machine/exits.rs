//! Every way in which ranks exit is reported exactly.
//!
//! The number that `run_to_exit`, `start_assignment`, `desired_entry` and `assignment_id` take
//! first is an allocation id. The suffix `_as_root` marks a test that must run as root.

use crate::machine::harness::{
    FIRST_TASK, JOB_ID, TestNode, assignment_id, desired_entry, details_from_yaml, is_alive,
    require_cgroups,
};
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::{AttemptNumber, TaskRange};
use yard_core::agent::{Chain, ChainLink, DesiredPhase};

#[tokio::test]
async fn exit_codes_and_signals_are_reported_exactly() {
    let mut node = TestNode::start().await;
    let cases = [
        ("exit 0", ExitCause::Exited(0)),
        ("exit 1", ExitCause::Exited(1)),
        ("exit 137", ExitCause::Exited(137)),
        ("exit 255", ExitCause::Exited(255)),
        ("kill -SEGV $$", ExitCause::Signaled(11)),
        ("kill -KILL $$", ExitCause::Signaled(9)),
        ("kill -RTMIN+3 $$", ExitCause::Signaled(37)),
    ];
    for (allocation, (command, cause)) in (1..).zip(cases) {
        assert_eq!(node.run_to_exit(allocation, &format!("command: {command}")).await, cause);
    }
    node.driver.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_missing_or_non_executable_program_fails_to_start() {
    let mut node = TestNode::start().await;
    let cause = node.run_to_exit(1, "command: [no-such-program]").await;
    assert_eq!(cause, ExitCause::StartFailed(nix::libc::ENOENT));
    let cause = node.run_to_exit(2, "command: [/etc/passwd]").await;
    assert_eq!(cause, ExitCause::StartFailed(nix::libc::EACCES));
    // Both commands ran as the first attempt of the same task, so they share a log.
    assert_eq!(
        node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stderr),
        "yard: no-such-program did not start: not found\nyard: /etc/passwd did not start: not \
         executable\n"
    );
    assert_eq!(node.report_log.started_count(assignment_id(1)), 0);
}

#[tokio::test]
async fn each_task_of_a_chain_has_its_own_index_attempt_and_exit_code() {
    let mut node = TestNode::start().await;
    let chain = Chain(vec![
        ChainLink { tasks: TaskRange { first: 0, len: 15 }, attempt: AttemptNumber(1) },
        ChainLink { tasks: TaskRange { first: 40, len: 5 }, attempt: AttemptNumber(3) },
    ]);
    let details = details_from_yaml(
        "command: echo $YARD_TASK_INDEX $YARD_ATTEMPT; exit $((YARD_TASK_INDEX % 3))\n\
         array: 0-99",
    );
    node.send_desired_set(
        vec![desired_entry(1, chain.clone(), DesiredPhase::Run)],
        vec![(assignment_id(1), details)],
    )
    .await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let expected: Vec<ExitCause> =
        chain.tasks().map(|(task, _)| ExitCause::Exited(task as i32 % 3)).collect();
    assert_eq!(node.report_log.exit_causes(assignment_id(1)), expected);
    assert_eq!(node.report_log.started_count(assignment_id(1)), 20);
    assert_eq!(node.read_log(7, WriterId::Rank(0), StreamKind::Stdout), "7 1\n");
    let paths = yard_agent_base::paths::Paths::new(node.data_dir.path());
    let log_dir = paths.attempt_logs(JOB_ID, 43, AttemptNumber(3));
    assert_eq!(std::fs::read_to_string(log_dir.join("0.out")).unwrap(), "43 3\n");
}

#[tokio::test]
async fn recalled_tasks_of_a_chain_never_start() {
    let mut node = TestNode::start().await;
    let directory = tempfile::tempdir().unwrap();
    let gate_file = directory.path().join("gate");
    let chain =
        Chain(vec![ChainLink { tasks: TaskRange { first: 0, len: 4 }, attempt: AttemptNumber(1) }]);
    // Each task waits until the gate file exists.
    let yaml =
        format!("command: while [ ! -e {} ]; do sleep 0.1; done\narray: 0-3", gate_file.display());
    let mut entry = desired_entry(1, chain, DesiredPhase::Run);
    node.send_desired_set(vec![entry.clone()], vec![(assignment_id(1), details_from_yaml(&yaml))])
        .await;
    node.wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
    // Recall (take back) the last two tasks of the chain, by allowing only two to start.
    entry.startable_task_count = 2;
    node.send_desired_set(vec![entry], Vec::new()).await;
    node.wait_until(|reports| reports.recalled_count(assignment_id(1)) == 2).await;
    std::fs::write(&gate_file, "").unwrap();
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(node.report_log.exit_causes(assignment_id(1)), [ExitCause::Exited(0); 2]);
}

#[tokio::test]
async fn the_first_failing_rank_is_blamed_and_the_others_are_killed() {
    let mut node = TestNode::start().await;
    let yaml = "ranks_per_node: 3\ncommand: if [ $YARD_RANK = 1 ]; then exit 7; fi; sleep 1000";
    assert_eq!(node.run_to_exit(1, yaml).await, ExitCause::Exited(7));
    // This would be the rank's own exit status if another cause, such as a stop, had replaced it.
    let actual_status = None;
    let blamed_rank = Some(1);
    assert_eq!(
        node.report_log.exits(assignment_id(1)),
        [(ExitCause::Exited(7), actual_status, blamed_rank)]
    );
}

#[tokio::test]
async fn orphans_are_killed_when_their_rank_exits() {
    let mut node = TestNode::start().await;
    let yaml = "command: (setsid sleep 1000 & echo $!; setsid sh -c 'sleep 1000 & sleep 1000' &)";
    assert_eq!(node.run_to_exit(1, yaml).await, ExitCause::Exited(0));
    let pid =
        node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout).trim().parse().unwrap();
    assert!(!is_alive(pid), "process {pid} was left behind");
}

/// If a script pipes its output through a child process, that child may still hold the last lines
/// when the script exits.
#[tokio::test]
async fn the_last_lines_arrive_through_a_child_that_outlives_the_rank() {
    let mut node = TestNode::start().await;
    let yaml =
        "command: 'exec > >(sleep 0.3; cat; sleep 0.2; echo copied) 2>&1; echo error; exit 3'";
    assert_eq!(node.run_to_exit(1, yaml).await, ExitCause::Exited(3));
    assert_eq!(node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout), "error\ncopied\n");
    assert_eq!(node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stderr), "");
}

#[tokio::test]
async fn killed_orphans_are_named_in_the_log() {
    let mut node = TestNode::start().await;
    let yaml = "command: 'nohup sleep 1000 & (trap \"\" TERM; exec tail -f /dev/null) &'";
    assert_eq!(node.run_to_exit(1, yaml).await, ExitCause::Exited(0));
    let stderr = node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stderr);
    let warning = stderr.lines().last().unwrap_or_default();
    assert!(warning.contains("the command exited: sleep, tail. A job lasts"), "{warning}");
    assert!(warning.ends_with("or end the script with `wait`"), "{warning}");
}

#[tokio::test]
async fn orphans_of_a_task_do_not_affect_the_next_task() {
    let mut node = TestNode::start().await;
    let chain =
        Chain(vec![ChainLink { tasks: TaskRange { first: 0, len: 4 }, attempt: AttemptNumber(1) }]);
    let details =
        details_from_yaml("command: setsid sleep 1000 & exit $YARD_TASK_INDEX\narray: 0-3");
    node.send_desired_set(
        vec![desired_entry(1, chain, DesiredPhase::Run)],
        vec![(assignment_id(1), details)],
    )
    .await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let expected: Vec<ExitCause> = (0..4).map(ExitCause::Exited).collect();
    assert_eq!(node.report_log.exit_causes(assignment_id(1)), expected);
}

#[tokio::test]
async fn a_missing_working_directory_is_named_in_the_log() {
    let mut node = TestNode::start().await;
    let mut details = details_from_yaml("command: 'true'");
    details.submit_dir = Some("/no/such/directory".into());
    node.start_assignment(1, details).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let cause = ExitCause::PrepareFailed(PrepareStep::Workdir);
    assert_eq!(node.report_log.exit_causes(assignment_id(1)), [cause]);
    let stderr = node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr);
    assert!(
        stderr.starts_with("the working directory /no/such/directory does not exist on node n1;")
    );
}

#[yard_test::needs("root")]
#[tokio::test]
async fn an_oom_kill_is_distinguished_from_sigkill_as_root() {
    let mut node = TestNode::start().await;
    require_cgroups(node.data_dir.path(), &["memory"]);
    let mut details = details_from_yaml("command: 'head -c 200m /dev/zero | tail; kill -KILL $$'");
    details.amounts.memory_bytes = 32 << 20;
    node.start_assignment(1, details).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(node.report_log.exit_causes(assignment_id(1)), [ExitCause::OutOfMemory]);
    assert_eq!(node.run_to_exit(2, "command: kill -KILL $$").await, ExitCause::Signaled(9));
    // As with PyTorch's data loaders: the worker is killed, and its parent exits with an error.
    let mut details = details_from_yaml("command: 'head -c 200m /dev/zero | tail || exit 1'");
    details.amounts.memory_bytes = 32 << 20;
    node.start_assignment(3, details).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(3))).await;
    assert_eq!(node.report_log.exit_causes(assignment_id(3)), [ExitCause::OutOfMemory]);
}

#[yard_test::needs("root")]
#[tokio::test]
async fn node_memory_exhaustion_is_not_blamed_on_the_job_as_root() {
    let mut node = TestNode::start().await;
    let cgroups = require_cgroups(node.data_dir.path(), &["memory"]);
    // A limit on the parent cgroup simulates a full node. The job is far below its own limit.
    let v1_memory_root = cgroups.v1_roots.iter().find(|(name, _)| name == "memory");
    let limit_file = match v1_memory_root {
        Some((_, path)) => path.join("memory.limit_in_bytes"),
        None => cgroups.v2_root.as_ref().unwrap().join("memory.max"),
    };
    std::fs::write(&limit_file, (48 << 20).to_string()).unwrap();
    let mut details = details_from_yaml("command: head -c 200m /dev/zero | tail; kill -KILL $$");
    details.amounts.memory_bytes = 1 << 30;
    node.start_assignment(1, details).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(node.report_log.exit_causes(assignment_id(1)), [ExitCause::NodeOutOfMemory]);
}
