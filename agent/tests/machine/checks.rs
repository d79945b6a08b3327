//! The checks that the driver requests: before an assignment is prepared, and after one has failed.

use crate::machine::harness::{
    Node, Root, TIMEOUT, desired_entry, id, shim_directory, single_task,
};
use tokio::sync::mpsc::{self, Receiver};
use tokio::time::timeout;
use yard_agent::driver::{Check, Checks, Options};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_core::agent::{AssignmentId, DesiredPhase};

/// A node that checks every assignment, and the receiver of its check requests.
async fn node(root: Root) -> (Node, Receiver<Check>) {
    let (queue, checks) = mpsc::channel(16);
    let change =
        |options: &mut Options| options.checks = Some(Checks { checks_all_jobs: true, queue });
    (Node::with(root, "n1", change).await, checks)
}

async fn next_check(checks: &mut Receiver<Check>) -> Check {
    timeout(TIMEOUT, checks.recv()).await.expect("the driver requests a check in time").unwrap()
}

/// Waits for the request to check an assignment before its start.
async fn next_check_before_start(checks: &mut Receiver<Check>) -> AssignmentId {
    match next_check(checks).await {
        Check::Preflight(request) => request.id,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_check_that_an_agent_restart_interrupts_is_repeated() {
    let (mut old, mut checks) = node(Root::new()).await;
    old.run(1, "command: 'echo here'").await;
    assert_eq!(next_check_before_start(&mut checks).await, id(1));
    let Node { root, handle, .. } = old;
    handle.shutdown().await.unwrap();
    // Restart twice: the pending check must survive both restarts.
    let (old, mut checks) = node(root).await;
    assert_eq!(next_check_before_start(&mut checks).await, id(1));
    let Node { root, handle, .. } = old;
    handle.shutdown().await.unwrap();
    let (mut new, mut checks) = node(root).await;
    assert_eq!(next_check_before_start(&mut checks).await, id(1));
    let (_, shares) = new.handle.statuses().await.unwrap();
    assert!(shares.iter().all(|share| !share.connected && share.started == 0), "{shares:?}");
    assert!(!shim_directory(new.root.path(), 1).join("record").exists(), "it has no shim yet");
    new.handle.checked(id(1), Ok(())).await.unwrap();
    new.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(new.received.causes(id(1)), [ExitCause::Exited(0)]);
    new.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_job_that_fails_its_check_after_a_restart_never_starts() {
    let (mut old, mut checks) = node(Root::new()).await;
    old.run(1, "command: 'echo here'").await;
    next_check_before_start(&mut checks).await;
    let Node { root, handle, .. } = old;
    handle.shutdown().await.unwrap();
    let (mut new, mut checks) = node(root).await;
    next_check_before_start(&mut checks).await;
    let refused =
        yard_agent::driver::PreflightFailure { step: PrepareStep::NodeCheck, why: "no".into() };
    new.handle.checked(id(1), Err(refused)).await.unwrap();
    new.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(new.received.causes(id(1)), [ExitCause::PrepareFailed(PrepareStep::NodeCheck)]);
    assert_eq!(new.received.started(id(1)), 0);
    new.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn after_a_failure_the_machine_is_checked_once_and_after_a_stop_it_is_not() {
    let (mut node, mut checks) = node(Root::new()).await;
    node.run(1, "command: 'exec sleep 1000'").await;
    assert_eq!(next_check_before_start(&mut checks).await, id(1));
    node.handle.checked(id(1), Ok(())).await.unwrap();
    node.wait_until(|received| received.started(id(1)) == 1).await;
    let stop = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 0 };
    node.send_desired(vec![desired_entry(1, single_task(), stop)], Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    for job in [2, 3] {
        node.run(job, "command: 'exit 3'").await;
        assert_eq!(
            next_check_before_start(&mut checks).await,
            id(job),
            "nothing else was to be checked"
        );
        node.handle.checked(id(job), Ok(())).await.unwrap();
        node.wait_until(|received| received.is_reaped(id(job))).await;
        if job == 2 {
            assert_eq!(next_check(&mut checks).await, Check::AfterFailure(id(2)));
        }
    }
    assert!(checks.try_recv().is_err(), "consecutive failures share one check");
    node.handle.shutdown().await.unwrap();
}
