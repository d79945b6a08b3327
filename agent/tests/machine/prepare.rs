//! Prepare steps and the job's `prepare` command, which run before the ranks, and their cleanup.

use crate::machine::harness::{
    AgentProcess, DataDirectory, FIRST_TASK, JOB_ID, ONE_HOUR_MS, ReportLog, TestNode,
    WAIT_TIMEOUT, assignment_id, desired_entry, desired_set, details_from_yaml, eventually,
    is_alive, require_cgroups, shim_directory, single_task_chain,
};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_agent_base::paths::Paths;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::{AttemptNumber, Generation, TaskRange};
use yard_core::agent::{Chain, ChainLink, DesiredPhase};

/// The allocation of a test's first job.
const ALLOCATION: u64 = 1;
/// A failed `prepare` command is reported as `PrepareStep::Setup`, which is unrelated to a pool's
/// setup script.
const PREPARE_COMMAND_FAILED: ExitCause = ExitCause::PrepareFailed(PrepareStep::Setup);
/// The cause with which the coordinator stops a gang that is not ready in time.
const GANG_NOT_READY: ExitCause = ExitCause::PrepareFailed(PrepareStep::Barrier);

/// The stdout of task 0's `prepare` command; empty while that log does not exist yet.
fn read_prepare_stdout(node: &TestNode) -> String {
    let log_dir =
        Paths::new(node.data_dir.path()).attempt_logs(JOB_ID, FIRST_TASK, AttemptNumber(1));
    std::fs::read_to_string(log_dir.join("prepare.out")).unwrap_or_default()
}

/// Waits until the node reports a slow prepare step, and returns the step's name.
async fn wait_for_slow_step(node: &TestNode) -> String {
    let poll_step = async {
        loop {
            let (_, statuses) = node.driver.statuses().await.unwrap();
            match statuses.iter().find_map(|status| status.slow_prepare_step.clone()) {
                Some((step_name, _)) => break step_name,
                None => tokio::time::sleep(std::time::Duration::from_millis(2)).await,
            }
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, poll_step).await.expect("the node reports its step")
}

#[tokio::test]
async fn prepare_runs_once_before_all_tasks_of_a_chain() {
    let mut node = TestNode::start().await;
    let chain =
        Chain(vec![ChainLink { tasks: TaskRange { first: 0, len: 3 }, attempt: AttemptNumber(1) }]);
    let yaml = "command: echo $SEED; cat \"$YARD_JOB_TEMP/made\"\nargs: []\n\
                prepare: 'echo made for ${YARD_RANK-nobody} in $PWD by $SEED | tee -a \
                          \"$YARD_JOB_TEMP/made\"'\nenv: {SEED: \"7\"}\narray: 0-2";
    let assignment_details = details_from_yaml(yaml);
    node.send_desired_set(
        vec![desired_entry(ALLOCATION, chain, DesiredPhase::Run)],
        vec![(assignment_id(ALLOCATION), assignment_details)],
    )
    .await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(ALLOCATION))).await;
    assert_eq!(node.report_log.exit_causes(assignment_id(ALLOCATION)), [ExitCause::Exited(0); 3]);
    let prepare_stdout = node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stdout);
    assert!(
        prepare_stdout.starts_with("made for nobody in /") && prepare_stdout.ends_with(" by 7\n"),
        "{prepare_stdout}"
    );
    for task in 0..3 {
        assert_eq!(
            node.read_log(task, WriterId::Rank(0), StreamKind::Stdout),
            format!("7\n{prepare_stdout}")
        );
    }
}

#[tokio::test]
async fn a_gang_is_ready_once_prepare_has_succeeded() {
    let mut node = TestNode::start().await;
    let gate_dir = tempfile::tempdir().unwrap();
    // `prepare` runs until this file exists.
    let gate_file = gate_dir.path().join("gate");
    let yaml = format!(
        "command: echo ran\nprepare: 'echo $$; while [ ! -e {} ]; do sleep 0.1; done'",
        gate_file.display()
    );
    let assignment_details = details_from_yaml(&yaml);
    node.send_desired_set(
        vec![desired_entry(ALLOCATION, single_task_chain(), DesiredPhase::Prepare)],
        vec![(assignment_id(ALLOCATION), assignment_details)],
    )
    .await;
    eventually("prepare has printed its pid", || read_prepare_stdout(&node).ends_with('\n'));
    assert!(!node.report_log.is_ready(assignment_id(ALLOCATION)));
    std::fs::write(&gate_file, "").unwrap();
    node.wait_until(|reports| reports.is_ready(assignment_id(ALLOCATION))).await;
    let pid: i32 = read_prepare_stdout(&node).trim().parse().unwrap();
    assert!(!is_alive(pid), "prepare has exited");
    node.send_desired_set(
        vec![desired_entry(ALLOCATION, single_task_chain(), DesiredPhase::Run)],
        Vec::new(),
    )
    .await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(ALLOCATION))).await;
    assert_eq!(node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout), "ran\n");
}

#[tokio::test]
async fn a_failed_prepare_logs_its_output_and_exit_code() {
    let mut node = TestNode::start().await;
    let yaml = "command: echo ran\nprepare: 'echo no such package >&2; exit 3'";
    assert_eq!(node.run_to_exit(ALLOCATION, yaml).await, PREPARE_COMMAND_FAILED);
    assert_eq!(node.report_log.started_count(assignment_id(ALLOCATION)), 0);
    let prepare_log = node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr);
    assert_eq!(prepare_log, "no such package\nthe prepare command failed: Exited(3)\n");
}

#[tokio::test]
async fn a_prepare_that_cannot_start_logs_the_reason() {
    let mut node = TestNode::start().await;
    let yaml = "command: echo ran\nprepare: [no-such-program]";
    assert_eq!(node.run_to_exit(ALLOCATION, yaml).await, PREPARE_COMMAND_FAILED);
    let prepare_log = node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr);
    assert!(
        prepare_log.starts_with("the prepare command did not start: No such file"),
        "{prepare_log}"
    );
}

#[tokio::test]
async fn a_prepare_that_times_out_is_killed_with_its_children() {
    let mut node = TestNode::start().await;
    let yaml = "command: echo ran\nprepare: 'setsid sleep 1000 & echo $!; sleep 1000'\n\
                prepare_timeout: 1s";
    assert_eq!(node.run_to_exit(ALLOCATION, yaml).await, PREPARE_COMMAND_FAILED);
    let prepare_log = node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr);
    assert_eq!(prepare_log, "the prepare command took longer than its prepare_timeout of 1s\n");
    let orphan_pid =
        node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stdout).trim().parse().unwrap();
    assert!(!is_alive(orphan_pid), "process {orphan_pid} was left behind");
}

#[tokio::test]
async fn orphans_of_prepare_are_killed_before_the_first_rank() {
    let mut node = TestNode::start().await;
    let yaml = "command: 'kill -0 $(cat $YARD_JOB_TEMP/pid) 2>/dev/null || echo $?'\n\
                prepare: 'setsid sleep 1000 & echo $! >$YARD_JOB_TEMP/pid'";
    assert_eq!(node.run_to_exit(ALLOCATION, yaml).await, ExitCause::Exited(0));
    assert_eq!(node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout), "1\n");
}

#[tokio::test]
async fn a_job_can_be_stopped_during_prepare() {
    let mut node = TestNode::start().await;
    let yaml =
        "command: echo ran\nprepare: 'trap \"\" TERM; echo $$; sleep 1000 & wait; sleep 1000'";
    node.start_job(ALLOCATION, yaml).await;
    eventually("prepare has printed its pid", || read_prepare_stdout(&node).ends_with('\n'));
    let phase = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 600_000 };
    node.send_desired_set(vec![desired_entry(ALLOCATION, single_task_chain(), phase)], Vec::new())
        .await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(ALLOCATION))).await;
    assert_eq!(node.report_log.started_count(assignment_id(ALLOCATION)), 0);
    assert!(!is_alive(read_prepare_stdout(&node).trim().parse().unwrap()));
}

#[tokio::test]
async fn the_log_export_directory_is_created_before_prepare() {
    let mut node = TestNode::start().await;
    let temp_dir = tempfile::tempdir().unwrap();
    let export_dir = temp_dir.path().join("new/share").display().to_string();
    let yaml = format!(
        "command: echo ran\nprepare: 'cd {export_dir}/{JOB_ID} && find . -mindepth 1 | sort'\n\
         logs: {{dir: {export_dir}}}"
    );
    assert_eq!(node.run_to_exit(ALLOCATION, &yaml).await, ExitCause::Exited(0));
    assert_eq!(node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stdout), "./attempt-1\n");
    // An array gets a subdirectory for each task. The harness sends no array indices, so that
    // directory is named after the task's position, 0.
    let yaml = format!("{yaml}\narray: 4-5");
    assert_eq!(node.run_to_exit(ALLOCATION + 1, &yaml).await, ExitCause::Exited(0));
    let prepare_stdout = node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stdout);
    assert!(prepare_stdout.ends_with("./task-0\n./task-0/attempt-1\n"), "{prepare_stdout}");
}

#[tokio::test]
async fn a_failure_to_create_the_log_export_directory_logs_the_path_and_node() {
    let mut node = TestNode::start().await;
    let temp_dir = tempfile::tempdir().unwrap();
    std::fs::write(temp_dir.path().join("file"), "").unwrap();
    let export_dir = temp_dir.path().join("file/logs").display().to_string();
    let yaml = format!("command: echo ran\nlogs: {{dir: {export_dir}}}");
    let log_dir_failed = ExitCause::PrepareFailed(PrepareStep::LogDir);
    assert_eq!(node.run_to_exit(ALLOCATION, &yaml).await, log_dir_failed);
    assert_eq!(node.report_log.started_count(assignment_id(ALLOCATION)), 0);
    let prepare_log = node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr);
    let expected_message = format!(
        "logs.dir: cannot create {export_dir}/{JOB_ID}/attempt-1 on node n1: Not a directory\n"
    );
    assert!(prepare_log.starts_with(&expected_message), "{prepare_log}");
    assert!(prepare_log.contains(&format!("create {export_dir} on every node")), "{prepare_log}");
}

#[yard_test::needs("root")]
#[tokio::test]
async fn the_job_user_creates_the_log_export_directory_when_the_agent_runs_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let nobody = nix::unistd::User::from_name("nobody").unwrap().unwrap();
    let mut node = TestNode::start_with(DataDirectory::new_traversable(), "n1", |_| {}).await;
    let export_dir = DataDirectory::new_traversable();
    let log_dir_failed = ExitCause::PrepareFailed(PrepareStep::LogDir);
    for (allocation, mode, expected_cause) in
        [(1, 0o755, log_dir_failed), (2, 0o777, ExitCause::Exited(0))]
    {
        let mode = std::fs::Permissions::from_mode(mode);
        std::fs::set_permissions(export_dir.path(), mode).unwrap();
        let yaml = format!("command: echo ran\nlogs: {{dir: {}}}", export_dir.path().display());
        let mut assignment_details = details_from_yaml(&yaml);
        assignment_details.login = Some("nobody".into());
        node.start_assignment(allocation, assignment_details).await;
        node.wait_until(|reports| reports.is_reaped(assignment_id(allocation))).await;
        assert_eq!(node.report_log.exit_causes(assignment_id(allocation)), [expected_cause]);
    }
    let metadata = export_dir.path().join(format!("{JOB_ID}/attempt-1")).metadata().unwrap();
    assert_eq!((metadata.uid(), metadata.gid()), (nobody.uid.as_raw(), nobody.gid.as_raw()));
    let prepare_log = node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr);
    assert!(prepare_log.contains("on node n1: Permission denied\n"), "{prepare_log}");
}

#[tokio::test]
async fn a_slow_prepare_step_appears_in_the_status() {
    let mut node = TestNode::start().await;
    node.start_job(ALLOCATION, "command: 'true'\nprepare: sleep 1000").await;
    assert_eq!(wait_for_slow_step(&node).await, "prepare");
    node.send_desired_set(Vec::new(), Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(ALLOCATION))).await;
}

#[tokio::test]
async fn a_readiness_timeout_logs_the_slow_step() {
    let mut node = TestNode::start().await;
    node.start_job(ALLOCATION, "command: 'true'\nprepare: echo begun >&2; sleep 1000").await;
    wait_for_slow_step(&node).await;
    let phase = DesiredPhase::Stop { cause: GANG_NOT_READY, grace_ms: 0 };
    node.send_desired_set(vec![desired_entry(ALLOCATION, single_task_chain(), phase)], Vec::new())
        .await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(ALLOCATION))).await;
    let prepare_log = node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr);
    assert!(prepare_log.starts_with("begun\nprepare: not ready after "), "{prepare_log}");
}

/// The next agent undoes the prepare steps that a killed agent left behind.
#[yard_test::needs("root")]
#[test]
fn prepare_steps_are_cleaned_up_after_an_agent_restart_as_root() {
    let data_dir = DataDirectory::new();
    let mut agent = AgentProcess::start(data_dir.path());
    agent.grant_lease(ONE_HOUR_MS);
    let assignment_details =
        details_from_yaml("command: 'true'\nprepare: touch $YARD_JOB_TEMP/begun; sleep 1000");
    agent.send_desired_set(
        &desired_set(
            Generation(1),
            vec![desired_entry(ALLOCATION, single_task_chain(), DesiredPhase::Run)],
        ),
        &[(assignment_id(ALLOCATION), assignment_details)],
    );
    let job_dir = data_dir.path().join(format!("jobs/{JOB_ID}"));
    // The assignment's scratch directory and cgroups are named `1-0`: allocation 1, node group 0.
    eventually("prepare is running", || job_dir.join("1-0/begun").exists());
    agent.kill();
    let mut agent = AgentProcess::start(data_dir.path());
    agent.grant_lease(ONE_HOUR_MS);
    agent.send_desired_set(&desired_set(Generation(2), Vec::new()), &[]);
    agent.wait_until(&mut ReportLog::default(), |reports| {
        reports.is_reaped(assignment_id(ALLOCATION))
    });
    let cgroups = require_cgroups(data_dir.path(), &[]);
    let cgroup_roots = cgroups.v2_root.iter().chain(cgroups.v1_roots.iter().map(|(_, path)| path));
    let mut paths_to_be_removed: Vec<_> =
        cgroup_roots.map(|cgroup_root| cgroup_root.join("1-0")).collect();
    paths_to_be_removed.extend([job_dir, shim_directory(data_dir.path(), ALLOCATION)]);
    eventually("the assignment's directories and cgroups are removed", || {
        !paths_to_be_removed.iter().any(|path| path.exists())
    });
    agent.kill();
}
