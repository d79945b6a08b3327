//! Staging: an assignment's data is fetched before its shim starts, and saved and released
//! afterwards.

use crate::machine::harness::{
    Node, Root, TIMEOUT, assignment, desired_entry, eventually, id, shim_directory, single_task,
};
use tokio::sync::mpsc::{self, Receiver};
use tokio::time::timeout;
use yard_agent::driver::{Options, PreflightFailure, StageOrder, Stages};
use yard_agent::needs_staging;
use yard_agent_base::logs::{Kind, Writer};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::{AttemptNumber, TaskRange};
use yard_common::state::AssignmentState;
use yard_core::agent::{Chain, ChainLink, DesiredPhase};

/// A job that needs staging, because it has an output.
const JOB: &str = "command: 'echo here'\noutputs: [model]";
/// How long the driver allows for saving outputs.
const SAVE_TIMEOUT_MS: u64 = 600_000;
/// The shorter time that it allows once the assignment is stopped.
const SAVE_TIMEOUT_AFTER_STOP_MS: u64 = 120_000;

/// Starts a node whose staging service is the test. Returns it with the receiver of the driver's
/// staging requests.
async fn node(data_dir: Root) -> (Node, Receiver<StageOrder>) {
    let (request_tx, requests) = mpsc::channel(16);
    let enable_staging = |options: &mut Options| {
        options.stages = Some(Stages { applies: needs_staging, queue: request_tx })
    };
    (Node::with(data_dir, "n1", enable_staging).await, requests)
}

async fn next_order(requests: &mut Receiver<StageOrder>) -> StageOrder {
    timeout(TIMEOUT, requests.recv()).await.expect("the driver sends a request in time").unwrap()
}

/// Waits for the request to save assignment 1's outputs, and reports success.
async fn save(node: &mut Node, requests: &mut Receiver<StageOrder>) {
    assert_eq!(
        next_order(requests).await,
        StageOrder::Save { id: id(1), within_ms: SAVE_TIMEOUT_MS }
    );
    node.handle.saved(id(1), Vec::new()).await.unwrap();
}

#[tokio::test]
async fn a_job_runs_after_staging_and_is_removed_after_its_release() {
    let (mut old_node, mut requests) = node(Root::new()).await;
    old_node.run(1, JOB).await;
    assert_eq!(next_order(&mut requests).await, StageOrder::Fetch(id(1)));
    let shim_dir = shim_directory(old_node.root.path(), 1);
    assert!(!shim_dir.join("record").exists(), "the assignment has no shim yet");
    let started_wall_ms = 5;
    old_node.handle.stage_slow(id(1), "secrets", started_wall_ms).await.unwrap();
    let (_, statuses) = old_node.handle.statuses().await.unwrap();
    assert_eq!(statuses[0].preparing, Some(("secrets".into(), started_wall_ms)));
    old_node.handle.fetched(id(1), Ok(())).await.unwrap();
    save(&mut old_node, &mut requests).await;
    old_node.wait_until(|reports| reports.is_reaped(id(1))).await;
    assert_eq!(old_node.received.causes(id(1)), [ExitCause::Exited(0)]);
    assert_eq!(next_order(&mut requests).await, StageOrder::Release(id(1)));
    // If the agent stops before the release is confirmed, the next agent repeats the request.
    let Node { root: data_dir, handle: driver, .. } = old_node;
    driver.shutdown().await.unwrap();
    let (new_node, mut requests) = node(data_dir).await;
    assert_eq!(next_order(&mut requests).await, StageOrder::Release(id(1)));
    assert!(shim_dir.exists());
    new_node.handle.stages_released(id(1)).await.unwrap();
    eventually("the shim's directory is removed", || !shim_dir.exists());
    new_node.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_job_that_is_cancelled_waits_for_nothing() {
    let (mut node, mut requests) = node(Root::new()).await;
    node.run(1, JOB).await;
    assert_eq!(next_order(&mut requests).await, StageOrder::Fetch(id(1)));
    // A long grace period must not delay the cancellation.
    let phase = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 600_000 };
    node.send_desired(vec![desired_entry(1, single_task(), phase)], Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(id(1))).await;
    assert_eq!(next_order(&mut requests).await, StageOrder::Release(id(1)));
    // A late staging result starts nothing.
    node.handle.fetched(id(1), Ok(())).await.unwrap();
    node.handle.stages_released(id(1)).await.unwrap();
    node.run(2, "command: 'true'").await;
    node.wait_until(|reports| reports.is_reaped(id(2))).await;
    assert_eq!((node.received.started(id(1)), node.received.started(id(2))), (0, 1));
    node.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_staging_failure_is_reported() {
    let (mut node, mut requests) = node(Root::new()).await;
    node.run(1, JOB).await;
    assert_eq!(next_order(&mut requests).await, StageOrder::Fetch(id(1)));
    let failure = PreflightFailure { step: PrepareStep::Mount, why: "no such share".into() };
    node.handle.fetched(id(1), Err(failure)).await.unwrap();
    node.wait_until(|reports| reports.is_reaped(id(1))).await;
    assert_eq!(node.received.causes(id(1)), [ExitCause::PrepareFailed(PrepareStep::Mount)]);
    assert_eq!(node.output(0, Writer::Prepare, Kind::Err), "no such share\n");
    assert_eq!(
        next_order(&mut requests).await,
        StageOrder::Release(id(1)),
        "partly fetched data must be released"
    );
    node.handle.shutdown().await.unwrap();
}

/// Saving resumes after an agent restart, and a cancellation shortens its deadline.
#[tokio::test]
async fn a_job_is_reaped_only_after_its_outputs_are_saved() {
    let (mut old_node, mut requests) = node(Root::new()).await;
    old_node.run(1, JOB).await;
    assert_eq!(next_order(&mut requests).await, StageOrder::Fetch(id(1)));
    old_node.handle.fetched(id(1), Ok(())).await.unwrap();
    let save_request = |timeout_ms| StageOrder::Save { id: id(1), within_ms: timeout_ms };
    assert_eq!(next_order(&mut requests).await, save_request(SAVE_TIMEOUT_MS));
    old_node.wait_until(|reports| reports.causes(id(1)) == [ExitCause::Exited(0)]).await;
    let phase = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 0 };
    old_node.send_desired(vec![desired_entry(1, single_task(), phase)], Vec::new()).await;
    assert_eq!(next_order(&mut requests).await, save_request(SAVE_TIMEOUT_AFTER_STOP_MS));
    let Node { root: data_dir, handle: driver, .. } = old_node;
    driver.shutdown().await.unwrap();
    let (mut new_node, mut requests) = node(data_dir).await;
    assert!(matches!(next_order(&mut requests).await, StageOrder::Save { .. }));
    let (_, statuses) = new_node.handle.statuses().await.unwrap();
    assert_eq!(statuses[0].state, AssignmentState::Exited);
    new_node.handle.saved(id(1), vec!["outputs: model: no room".into()]).await.unwrap();
    new_node.wait_until(|reports| reports.is_reaped(id(1))).await;
    assert_eq!(new_node.output(0, Writer::Prepare, Kind::Err), "outputs: model: no room\n");
    new_node.handle.shutdown().await.unwrap();
}

/// While an agent shuts down, its staging service is gone but tasks still exit.
#[tokio::test]
async fn the_next_agent_saves_outputs_that_a_stopping_agent_could_not() {
    let (mut old_node, mut requests) = node(Root::new()).await;
    old_node.run(1, JOB).await;
    assert_eq!(next_order(&mut requests).await, StageOrder::Fetch(id(1)));
    drop(requests);
    old_node.handle.fetched(id(1), Ok(())).await.unwrap();
    old_node.wait_until(|reports| !reports.causes(id(1)).is_empty()).await;
    let Node { root: data_dir, handle: driver, .. } = old_node;
    driver.shutdown().await.unwrap();
    let (new_node, mut requests) = node(data_dir).await;
    assert!(matches!(next_order(&mut requests).await, StageOrder::Save { .. }));
    new_node.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_recalled_task_does_not_wait_for_staging() {
    let (mut node, mut requests) = node(Root::new()).await;
    let chain =
        Chain(vec![ChainLink { tasks: TaskRange { first: 0, len: 3 }, attempt: AttemptNumber(1) }]);
    let mut entry = desired_entry(1, chain, DesiredPhase::Run);
    node.send_desired(vec![entry.clone()], vec![(id(1), assignment(JOB))]).await;
    assert_eq!(next_order(&mut requests).await, StageOrder::Fetch(id(1)));
    // Recall the last two tasks of the chain.
    entry.keep = 1;
    node.send_desired(vec![entry], Vec::new()).await;
    node.wait_until(|reports| reports.recalled(id(1)) == 2).await;
    node.handle.fetched(id(1), Ok(())).await.unwrap();
    save(&mut node, &mut requests).await;
    node.wait_until(|reports| reports.is_reaped(id(1))).await;
    assert_eq!(node.received.started(id(1)), 1);
    node.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn data_that_takes_too_long_is_named() {
    let (mut node, mut requests) = node(Root::new()).await;
    node.run(1, JOB).await;
    assert_eq!(next_order(&mut requests).await, StageOrder::Fetch(id(1)));
    let started_wall_ms = 5;
    node.handle.stage_slow(id(1), "code", started_wall_ms).await.unwrap();
    // The coordinator stops a gang with this cause if it is not ready in time.
    let cause = ExitCause::PrepareFailed(PrepareStep::Barrier);
    let phase = DesiredPhase::Stop { cause, grace_ms: 0 };
    node.send_desired(vec![desired_entry(1, single_task(), phase)], Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(id(1))).await;
    let prepare_log = node.output(0, Writer::Prepare, Kind::Err);
    assert!(
        prepare_log.starts_with("code: not ready after ")
            && prepare_log.contains("prepare_timeout"),
        "{prepare_log}"
    );
    node.handle.shutdown().await.unwrap();
}
