//! What assignments need from elsewhere comes before they have a shim, and is let go of after them.

use crate::machine::world::{
    Node, PATIENCE, Root, assignment, eventually, id, one, shim_directory, wanted,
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

/// A node, and what it wants brought and let go.
async fn node(root: Root) -> (Node, Receiver<StageOrder>) {
    let (queue, orders) = mpsc::channel(16);
    let change =
        |options: &mut Options| options.stages = Some(Stages { applies: needs_staging, queue });
    (Node::with(root, "n1", change).await, orders)
}

async fn next(orders: &mut Receiver<StageOrder>) -> StageOrder {
    timeout(PATIENCE, orders.recv()).await.expect("it asks in time").unwrap()
}

/// Waits until the ranks of the first job have ended, and says that all is saved.
async fn save(node: &mut Node, orders: &mut Receiver<StageOrder>) {
    assert_eq!(next(orders).await, StageOrder::Save { id: id(1), within_ms: 600_000 });
    node.handle.saved(id(1), Vec::new()).await.unwrap();
}

#[tokio::test]
async fn a_job_runs_when_all_is_there_and_is_forgotten_when_nothing_is_left() {
    let (mut old, mut orders) = node(Root::new()).await;
    old.run(1, JOB).await;
    assert_eq!(next(&mut orders).await, StageOrder::Bring(id(1)));
    let directory = shim_directory(old.root.path(), 1);
    assert!(!directory.join("record").exists(), "it has no shim yet");
    old.handle.brings(id(1), "secrets", 5).await.unwrap();
    let (_, shares) = old.handle.shares().await.unwrap();
    assert_eq!(shares[0].preparing, Some(("secrets".into(), 5)));
    old.handle.brought(id(1), Ok(())).await.unwrap();
    save(&mut old, &mut orders).await;
    old.until(|heard| heard.is_reaped(id(1))).await;
    assert_eq!(old.heard.causes(id(1)), [ExitCause::Exited(0)]);
    assert_eq!(next(&mut orders).await, StageOrder::LetGo(id(1)));
    // An agent that dies meanwhile leaves it to the next one.
    let Node { root, handle, .. } = old;
    handle.shutdown().await.unwrap();
    let (new, mut orders) = node(root).await;
    assert_eq!(next(&mut orders).await, StageOrder::LetGo(id(1)));
    assert!(directory.exists());
    new.handle.let_go(id(1)).await.unwrap();
    eventually("nothing is left", || !directory.exists());
    new.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_job_that_is_cancelled_waits_for_nothing() {
    let (mut node, mut orders) = node(Root::new()).await;
    node.run(1, JOB).await;
    assert_eq!(next(&mut orders).await, StageOrder::Bring(id(1)));
    // It has all the time to end that ranks would have.
    let phase = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 600_000 };
    node.desire(vec![wanted(1, one(), phase)], Vec::new()).await;
    node.until(|heard| heard.is_reaped(id(1))).await;
    assert_eq!(next(&mut orders).await, StageOrder::LetGo(id(1)));
    // What comes late starts nothing.
    node.handle.brought(id(1), Ok(())).await.unwrap();
    node.handle.let_go(id(1)).await.unwrap();
    node.run(2, "command: 'true'").await;
    node.until(|heard| heard.is_reaped(id(2))).await;
    assert_eq!((node.heard.started(id(1)), node.heard.started(id(2))), (0, 1));
    node.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn what_cannot_be_had_is_told() {
    let (mut node, mut orders) = node(Root::new()).await;
    node.run(1, JOB).await;
    assert_eq!(next(&mut orders).await, StageOrder::Bring(id(1)));
    let failure = PreflightFailure { step: PrepareStep::Mount, why: "no such share".into() };
    node.handle.brought(id(1), Err(failure)).await.unwrap();
    node.until(|heard| heard.is_reaped(id(1))).await;
    assert_eq!(node.heard.causes(id(1)), [ExitCause::PrepareFailed(PrepareStep::Mount)]);
    assert_eq!(node.output(0, Writer::Prepare, Kind::Err), "no such share\n");
    assert_eq!(next(&mut orders).await, StageOrder::LetGo(id(1)), "some of it may be there");
    node.handle.shutdown().await.unwrap();
}

/// Also by an agent that comes later, and in less time for whoever cancels it meanwhile.
#[tokio::test]
async fn nothing_is_left_of_a_job_when_all_is_saved() {
    let (mut old, mut orders) = node(Root::new()).await;
    old.run(1, JOB).await;
    assert_eq!(next(&mut orders).await, StageOrder::Bring(id(1)));
    old.handle.brought(id(1), Ok(())).await.unwrap();
    let asked = |within_ms| StageOrder::Save { id: id(1), within_ms };
    assert_eq!(next(&mut orders).await, asked(600_000));
    old.until(|heard| heard.causes(id(1)) == [ExitCause::Exited(0)]).await;
    let phase = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 0 };
    old.desire(vec![wanted(1, one(), phase)], Vec::new()).await;
    assert_eq!(next(&mut orders).await, asked(120_000));
    let Node { root, handle, .. } = old;
    handle.shutdown().await.unwrap();
    let (mut new, mut orders) = node(root).await;
    assert!(matches!(next(&mut orders).await, StageOrder::Save { .. }));
    let (_, shares) = new.handle.shares().await.unwrap();
    assert_eq!(shares[0].state, AssignmentState::Exited);
    new.handle.saved(id(1), vec!["outputs: model: no room".into()]).await.unwrap();
    new.until(|heard| heard.is_reaped(id(1))).await;
    assert_eq!(new.output(0, Writer::Prepare, Kind::Err), "outputs: model: no room\n");
    new.handle.shutdown().await.unwrap();
}

/// An agent that stops has nobody any more who saves, while tasks go on ending.
#[tokio::test]
async fn what_an_agent_does_not_save_any_more_the_next_one_does() {
    let (mut old, mut orders) = node(Root::new()).await;
    old.run(1, JOB).await;
    assert_eq!(next(&mut orders).await, StageOrder::Bring(id(1)));
    drop(orders);
    old.handle.brought(id(1), Ok(())).await.unwrap();
    old.until(|heard| !heard.causes(id(1)).is_empty()).await;
    let Node { root, handle, .. } = old;
    handle.shutdown().await.unwrap();
    let (new, mut orders) = node(root).await;
    assert!(matches!(next(&mut orders).await, StageOrder::Save { .. }));
    new.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_task_that_is_called_back_waits_for_no_data() {
    let (mut node, mut orders) = node(Root::new()).await;
    let chain =
        Chain(vec![ChainLink { tasks: TaskRange { first: 0, len: 3 }, attempt: AttemptNumber(1) }]);
    let mut wants = wanted(1, chain, DesiredPhase::Run);
    node.desire(vec![wants.clone()], vec![(id(1), assignment(JOB))]).await;
    assert_eq!(next(&mut orders).await, StageOrder::Bring(id(1)));
    wants.keep = 1;
    node.desire(vec![wants], Vec::new()).await;
    node.until(|heard| heard.recalled(id(1)) == 2).await;
    node.handle.brought(id(1), Ok(())).await.unwrap();
    save(&mut node, &mut orders).await;
    node.until(|heard| heard.is_reaped(id(1))).await;
    assert_eq!(node.heard.started(id(1)), 1);
    node.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn data_that_takes_too_long_is_named() {
    let (mut node, mut orders) = node(Root::new()).await;
    node.run(1, JOB).await;
    assert_eq!(next(&mut orders).await, StageOrder::Bring(id(1)));
    node.handle.brings(id(1), "code", 5).await.unwrap();
    let cause = ExitCause::PrepareFailed(PrepareStep::Barrier);
    let phase = DesiredPhase::Stop { cause, grace_ms: 0 };
    node.desire(vec![wanted(1, one(), phase)], Vec::new()).await;
    node.until(|heard| heard.is_reaped(id(1))).await;
    let said = node.output(0, Writer::Prepare, Kind::Err);
    assert!(
        said.starts_with("code: not ready after ") && said.contains("prepare_timeout"),
        "{said}"
    );
    node.handle.shutdown().await.unwrap();
}
