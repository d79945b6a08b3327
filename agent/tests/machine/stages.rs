//! Staging: an assignment's data is fetched before its shim starts. After its ranks have exited,
//! its outputs are saved and its data is released.

use crate::machine::harness::{
    DataDirectory, FIRST_TASK, TestNode, WAIT_TIMEOUT, assignment_id, desired_entry,
    details_from_yaml, eventually, shim_directory, single_task_chain,
};
use tokio::sync::mpsc::{self, Receiver};
use tokio::time::timeout;
use yard_agent::driver::{DriverOptions, StageRequest, StagingOptions, StartFailure};
use yard_agent::needs_staging;
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::{AttemptNumber, TaskRange};
use yard_common::state::AssignmentState;
use yard_core::agent::{Chain, ChainLink, DesiredPhase};

/// A job that needs staging, because it has an output.
const STAGED_JOB_YAML: &str = "command: 'echo here'\noutputs: [model]";
/// How long the driver allows for saving outputs.
const SAVE_TIMEOUT_MS: u64 = 600_000;
/// The shorter time for saving outputs once the assignment is stopped.
const SAVE_TIMEOUT_AFTER_STOP_MS: u64 = 120_000;

/// Starts a node for which the test acts as the staging service, which fetches and saves data.
/// Returns the node, and the receiver of the driver's staging requests.
async fn start_node_with_staging(data_dir: DataDirectory) -> (TestNode, Receiver<StageRequest>) {
    let (request_tx, requests) = mpsc::channel(16);
    let enable_staging = |options: &mut DriverOptions| {
        options.staging = Some(StagingOptions { has_stages: needs_staging, queue: request_tx })
    };
    (TestNode::start_with(data_dir, "n1", enable_staging).await, requests)
}

async fn next_request(requests: &mut Receiver<StageRequest>) -> StageRequest {
    timeout(WAIT_TIMEOUT, requests.recv())
        .await
        .expect("the driver sends a request in time")
        .unwrap()
}

/// Waits for the request to save assignment 1's outputs, and reports success.
async fn complete_save_request(node: &mut TestNode, requests: &mut Receiver<StageRequest>) {
    assert_eq!(
        next_request(requests).await,
        StageRequest::Save { id: assignment_id(1), timeout_ms: SAVE_TIMEOUT_MS }
    );
    node.driver.report_save_result(assignment_id(1), Vec::new()).await.unwrap();
}

#[tokio::test]
async fn a_job_runs_after_staging_and_is_removed_after_its_data_is_released() {
    let (mut old_node, mut requests) = start_node_with_staging(DataDirectory::new()).await;
    old_node.start_job(1, STAGED_JOB_YAML).await;
    assert_eq!(next_request(&mut requests).await, StageRequest::Fetch(assignment_id(1)));
    let shim_dir = shim_directory(old_node.data_dir.path(), 1);
    assert!(!shim_dir.join("record").exists(), "the assignment has no shim yet");
    let started_wall_ms = 5;
    old_node.driver.report_slow_stage(assignment_id(1), "secrets", started_wall_ms).await.unwrap();
    let (_, statuses) = old_node.driver.statuses().await.unwrap();
    assert_eq!(statuses[0].slow_prepare_step, Some(("secrets".into(), started_wall_ms)));
    old_node.driver.report_fetch_result(assignment_id(1), Ok(())).await.unwrap();
    complete_save_request(&mut old_node, &mut requests).await;
    old_node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(old_node.report_log.exit_causes(assignment_id(1)), [ExitCause::Exited(0)]);
    assert_eq!(next_request(&mut requests).await, StageRequest::Release(assignment_id(1)));
    // If the agent stops before the release is confirmed, the next agent repeats the request.
    let TestNode { data_dir, driver, .. } = old_node;
    driver.shutdown().await.unwrap();
    let (new_node, mut requests) = start_node_with_staging(data_dir).await;
    assert_eq!(next_request(&mut requests).await, StageRequest::Release(assignment_id(1)));
    assert!(shim_dir.exists());
    new_node.driver.report_staged_data_released(assignment_id(1)).await.unwrap();
    eventually("the shim's directory is removed", || !shim_dir.exists());
    new_node.driver.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_cancelled_job_does_not_wait_for_its_fetch() {
    let (mut node, mut requests) = start_node_with_staging(DataDirectory::new()).await;
    node.start_job(1, STAGED_JOB_YAML).await;
    assert_eq!(next_request(&mut requests).await, StageRequest::Fetch(assignment_id(1)));
    // A long grace period must not delay the cancellation.
    let phase = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 600_000 };
    node.send_desired_set(vec![desired_entry(1, single_task_chain(), phase)], Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(next_request(&mut requests).await, StageRequest::Release(assignment_id(1)));
    // A late staging result starts nothing.
    node.driver.report_fetch_result(assignment_id(1), Ok(())).await.unwrap();
    node.driver.report_staged_data_released(assignment_id(1)).await.unwrap();
    node.start_job(2, "command: 'true'").await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(2))).await;
    assert_eq!(
        (
            node.report_log.started_count(assignment_id(1)),
            node.report_log.started_count(assignment_id(2))
        ),
        (0, 1)
    );
    node.driver.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_staging_failure_is_reported() {
    let (mut node, mut requests) = start_node_with_staging(DataDirectory::new()).await;
    node.start_job(1, STAGED_JOB_YAML).await;
    assert_eq!(next_request(&mut requests).await, StageRequest::Fetch(assignment_id(1)));
    let failure = StartFailure { step: PrepareStep::Mount, reason: "no such share".into() };
    node.driver.report_fetch_result(assignment_id(1), Err(failure)).await.unwrap();
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(
        node.report_log.exit_causes(assignment_id(1)),
        [ExitCause::PrepareFailed(PrepareStep::Mount)]
    );
    assert_eq!(node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr), "no such share\n");
    assert_eq!(
        next_request(&mut requests).await,
        StageRequest::Release(assignment_id(1)),
        "partly fetched data must be released"
    );
    node.driver.shutdown().await.unwrap();
}

/// Also checks that a cancellation shortens the deadline for saving, and that saving resumes after
/// an agent restart.
#[tokio::test]
async fn a_job_is_reaped_only_after_its_outputs_are_saved() {
    let (mut old_node, mut requests) = start_node_with_staging(DataDirectory::new()).await;
    old_node.start_job(1, STAGED_JOB_YAML).await;
    assert_eq!(next_request(&mut requests).await, StageRequest::Fetch(assignment_id(1)));
    old_node.driver.report_fetch_result(assignment_id(1), Ok(())).await.unwrap();
    let save_request = |timeout_ms| StageRequest::Save { id: assignment_id(1), timeout_ms };
    assert_eq!(next_request(&mut requests).await, save_request(SAVE_TIMEOUT_MS));
    old_node
        .wait_until(|reports| reports.exit_causes(assignment_id(1)) == [ExitCause::Exited(0)])
        .await;
    let phase = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 0 };
    old_node.send_desired_set(vec![desired_entry(1, single_task_chain(), phase)], Vec::new()).await;
    assert_eq!(next_request(&mut requests).await, save_request(SAVE_TIMEOUT_AFTER_STOP_MS));
    let TestNode { data_dir, driver, .. } = old_node;
    driver.shutdown().await.unwrap();
    let (mut new_node, mut requests) = start_node_with_staging(data_dir).await;
    assert!(matches!(next_request(&mut requests).await, StageRequest::Save { .. }));
    let (_, statuses) = new_node.driver.statuses().await.unwrap();
    assert_eq!(statuses[0].state, AssignmentState::Exited);
    new_node
        .driver
        .report_save_result(assignment_id(1), vec!["outputs: model: no room".into()])
        .await
        .unwrap();
    new_node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(
        new_node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr),
        "outputs: model: no room\n"
    );
    new_node.driver.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_wait_for_copies_outlasts_a_stop_and_ends_when_the_leader_drops_the_assignment() {
    let (mut node, mut requests) = start_node_with_staging(DataDirectory::new()).await;
    let id = assignment_id(1);
    node.start_job(1, STAGED_JOB_YAML).await;
    assert_eq!(next_request(&mut requests).await, StageRequest::Fetch(id));
    node.driver.report_fetch_result(id, Ok(())).await.unwrap();
    assert!(matches!(next_request(&mut requests).await, StageRequest::Save { .. }));
    node.driver.report_copy_wait(id, "no space".into(), 5).await.unwrap();
    let phase = DesiredPhase::Stop { cause: ExitCause::TimedOut, grace_ms: 0 };
    node.send_desired_set(vec![desired_entry(1, single_task_chain(), phase)], Vec::new()).await;
    let (_, statuses) = node.driver.statuses().await.unwrap();
    assert_eq!(statuses[0].slow_prepare_step, Some(("no space".into(), 5)));
    assert!(requests.is_empty());
    node.send_desired_set(Vec::new(), Vec::new()).await;
    assert_eq!(next_request(&mut requests).await, StageRequest::EndCopyWait(id));
    node.driver.shutdown().await.unwrap();
}

/// While an agent shuts down, tasks may still exit after its staging service has stopped.
#[tokio::test]
async fn the_next_agent_saves_outputs_that_a_stopping_agent_could_not() {
    let (mut old_node, mut requests) = start_node_with_staging(DataDirectory::new()).await;
    old_node.start_job(1, STAGED_JOB_YAML).await;
    assert_eq!(next_request(&mut requests).await, StageRequest::Fetch(assignment_id(1)));
    // Stop the staging service.
    drop(requests);
    old_node.driver.report_fetch_result(assignment_id(1), Ok(())).await.unwrap();
    old_node.wait_until(|reports| !reports.exit_causes(assignment_id(1)).is_empty()).await;
    let TestNode { data_dir, driver, .. } = old_node;
    driver.shutdown().await.unwrap();
    let (new_node, mut requests) = start_node_with_staging(data_dir).await;
    assert!(matches!(next_request(&mut requests).await, StageRequest::Save { .. }));
    new_node.driver.shutdown().await.unwrap();
}

#[tokio::test]
async fn unstarted_tasks_return_to_the_queue_without_waiting_for_staging() {
    let (mut node, mut requests) = start_node_with_staging(DataDirectory::new()).await;
    let chain =
        Chain(vec![ChainLink { tasks: TaskRange { first: 0, len: 3 }, attempt: AttemptNumber(1) }]);
    let mut entry = desired_entry(1, chain, DesiredPhase::Run);
    node.send_desired_set(
        vec![entry.clone()],
        vec![(assignment_id(1), details_from_yaml(STAGED_JOB_YAML))],
    )
    .await;
    assert_eq!(next_request(&mut requests).await, StageRequest::Fetch(assignment_id(1)));
    // Recall the last two tasks of the chain (return them to the queue), by allowing only one to
    // start.
    entry.startable_task_count = 1;
    node.send_desired_set(vec![entry], Vec::new()).await;
    node.wait_until(|reports| reports.recalled_count(assignment_id(1)) == 2).await;
    node.driver.report_fetch_result(assignment_id(1), Ok(())).await.unwrap();
    complete_save_request(&mut node, &mut requests).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(node.report_log.started_count(assignment_id(1)), 1);
    node.driver.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_readiness_timeout_logs_the_slow_stage() {
    let (mut node, mut requests) = start_node_with_staging(DataDirectory::new()).await;
    node.start_job(1, STAGED_JOB_YAML).await;
    assert_eq!(next_request(&mut requests).await, StageRequest::Fetch(assignment_id(1)));
    let started_wall_ms = 5;
    node.driver.report_slow_stage(assignment_id(1), "code", started_wall_ms).await.unwrap();
    // The coordinator stops a gang with this cause if it is not ready in time.
    let cause = ExitCause::PrepareFailed(PrepareStep::Barrier);
    let phase = DesiredPhase::Stop { cause, grace_ms: 0 };
    node.send_desired_set(vec![desired_entry(1, single_task_chain(), phase)], Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let prepare_log = node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr);
    assert!(
        prepare_log.starts_with("code: not ready after ")
            && prepare_log.contains("prepare_timeout"),
        "{prepare_log}"
    );
    node.driver.shutdown().await.unwrap();
}
