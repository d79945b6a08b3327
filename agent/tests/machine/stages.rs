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

const JOB: &str = "command: 'echo here'\noutputs: [model]";

/// A node, and the receiver of its staging orders.
async fn node(root: Root) -> (Node, Receiver<StageOrder>) {
    let (queue, orders) = mpsc::channel(16);
    let change =
        |options: &mut Options| options.stages = Some(Stages { applies: needs_staging, queue });
    (Node::with(root, "n1", change).await, orders)
}

async fn next_order(orders: &mut Receiver<StageOrder>) -> StageOrder {
    timeout(TIMEOUT, orders.recv()).await.expect("the driver sends an order in time").unwrap()
}

/// Waits for the order to save assignment 1's outputs, and confirms it.
async fn save(node: &mut Node, orders: &mut Receiver<StageOrder>) {
    assert_eq!(next_order(orders).await, StageOrder::Save { id: id(1), within_ms: 600_000 });
    node.handle.saved(id(1), Vec::new()).await.unwrap();
}

#[tokio::test]
async fn a_job_runs_after_staging_and_is_removed_after_its_release() {
    let (mut old, mut orders) = node(Root::new()).await;
    old.run(1, JOB).await;
    assert_eq!(next_order(&mut orders).await, StageOrder::Fetch(id(1)));
    let directory = shim_directory(old.root.path(), 1);
    assert!(!directory.join("record").exists(), "it has no shim yet");
    old.handle.stage_slow(id(1), "secrets", 5).await.unwrap();
    let (_, shares) = old.handle.statuses().await.unwrap();
    assert_eq!(shares[0].preparing, Some(("secrets".into(), 5)));
    old.handle.fetched(id(1), Ok(())).await.unwrap();
    save(&mut old, &mut orders).await;
    old.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(old.received.causes(id(1)), [ExitCause::Exited(0)]);
    assert_eq!(next_order(&mut orders).await, StageOrder::Release(id(1)));
    // If the agent stops before the release, the next agent repeats the order.
    let Node { root, handle, .. } = old;
    handle.shutdown().await.unwrap();
    let (new, mut orders) = node(root).await;
    assert_eq!(next_order(&mut orders).await, StageOrder::Release(id(1)));
    assert!(directory.exists());
    new.handle.stages_released(id(1)).await.unwrap();
    eventually("nothing is left", || !directory.exists());
    new.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_job_that_is_cancelled_waits_for_nothing() {
    let (mut node, mut orders) = node(Root::new()).await;
    node.run(1, JOB).await;
    assert_eq!(next_order(&mut orders).await, StageOrder::Fetch(id(1)));
    // A long grace period must not delay it.
    let phase = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 600_000 };
    node.send_desired(vec![desired_entry(1, single_task(), phase)], Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(next_order(&mut orders).await, StageOrder::Release(id(1)));
    // A late staging result starts nothing.
    node.handle.fetched(id(1), Ok(())).await.unwrap();
    node.handle.stages_released(id(1)).await.unwrap();
    node.run(2, "command: 'true'").await;
    node.wait_until(|received| received.is_reaped(id(2))).await;
    assert_eq!((node.received.started(id(1)), node.received.started(id(2))), (0, 1));
    node.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_staging_failure_is_reported() {
    let (mut node, mut orders) = node(Root::new()).await;
    node.run(1, JOB).await;
    assert_eq!(next_order(&mut orders).await, StageOrder::Fetch(id(1)));
    let failure = PreflightFailure { step: PrepareStep::Mount, why: "no such share".into() };
    node.handle.fetched(id(1), Err(failure)).await.unwrap();
    node.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(node.received.causes(id(1)), [ExitCause::PrepareFailed(PrepareStep::Mount)]);
    assert_eq!(node.output(0, Writer::Prepare, Kind::Err), "no such share\n");
    assert_eq!(
        next_order(&mut orders).await,
        StageOrder::Release(id(1)),
        "some of it may be there"
    );
    node.handle.shutdown().await.unwrap();
}

/// Saving resumes after an agent restart, and a cancellation shortens its deadline.
#[tokio::test]
async fn a_job_is_reaped_only_after_its_outputs_are_saved() {
    let (mut old, mut orders) = node(Root::new()).await;
    old.run(1, JOB).await;
    assert_eq!(next_order(&mut orders).await, StageOrder::Fetch(id(1)));
    old.handle.fetched(id(1), Ok(())).await.unwrap();
    let asked = |within_ms| StageOrder::Save { id: id(1), within_ms };
    assert_eq!(next_order(&mut orders).await, asked(600_000));
    old.wait_until(|received| received.causes(id(1)) == [ExitCause::Exited(0)]).await;
    let phase = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 0 };
    old.send_desired(vec![desired_entry(1, single_task(), phase)], Vec::new()).await;
    assert_eq!(next_order(&mut orders).await, asked(120_000));
    let Node { root, handle, .. } = old;
    handle.shutdown().await.unwrap();
    let (mut new, mut orders) = node(root).await;
    assert!(matches!(next_order(&mut orders).await, StageOrder::Save { .. }));
    let (_, shares) = new.handle.statuses().await.unwrap();
    assert_eq!(shares[0].state, AssignmentState::Exited);
    new.handle.saved(id(1), vec!["outputs: model: no room".into()]).await.unwrap();
    new.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(new.output(0, Writer::Prepare, Kind::Err), "outputs: model: no room\n");
    new.handle.shutdown().await.unwrap();
}

/// While an agent shuts down, its staging service is gone but tasks still exit.
#[tokio::test]
async fn the_next_agent_saves_outputs_that_a_stopping_agent_could_not() {
    let (mut old, mut orders) = node(Root::new()).await;
    old.run(1, JOB).await;
    assert_eq!(next_order(&mut orders).await, StageOrder::Fetch(id(1)));
    drop(orders);
    old.handle.fetched(id(1), Ok(())).await.unwrap();
    old.wait_until(|received| !received.causes(id(1)).is_empty()).await;
    let Node { root, handle, .. } = old;
    handle.shutdown().await.unwrap();
    let (new, mut orders) = node(root).await;
    assert!(matches!(next_order(&mut orders).await, StageOrder::Save { .. }));
    new.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_recalled_task_does_not_wait_for_staging() {
    let (mut node, mut orders) = node(Root::new()).await;
    let chain =
        Chain(vec![ChainLink { tasks: TaskRange { first: 0, len: 3 }, attempt: AttemptNumber(1) }]);
    let mut entry = desired_entry(1, chain, DesiredPhase::Run);
    node.send_desired(vec![entry.clone()], vec![(id(1), assignment(JOB))]).await;
    assert_eq!(next_order(&mut orders).await, StageOrder::Fetch(id(1)));
    entry.keep = 1;
    node.send_desired(vec![entry], Vec::new()).await;
    node.wait_until(|received| received.recalled(id(1)) == 2).await;
    node.handle.fetched(id(1), Ok(())).await.unwrap();
    save(&mut node, &mut orders).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(node.received.started(id(1)), 1);
    node.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn data_that_takes_too_long_is_named() {
    let (mut node, mut orders) = node(Root::new()).await;
    node.run(1, JOB).await;
    assert_eq!(next_order(&mut orders).await, StageOrder::Fetch(id(1)));
    node.handle.stage_slow(id(1), "code", 5).await.unwrap();
    let cause = ExitCause::PrepareFailed(PrepareStep::Barrier);
    let phase = DesiredPhase::Stop { cause, grace_ms: 0 };
    node.send_desired(vec![desired_entry(1, single_task(), phase)], Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    let errors = node.output(0, Writer::Prepare, Kind::Err);
    assert!(
        errors.starts_with("code: not ready after ") && errors.contains("prepare_timeout"),
        "{errors}"
    );
    node.handle.shutdown().await.unwrap();
}
