//! The health checks that the driver requests: before an assignment is prepared, and after one has
//! failed.

use crate::machine::harness::{
    Node, Root, TIMEOUT, desired_entry, id, shim_directory, single_task,
};
use tokio::sync::mpsc::{self, Receiver};
use tokio::time::timeout;
use yard_agent::driver::{Check, Checks, Options};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_core::agent::{AssignmentId, DesiredPhase};

/// Starts a node that checks every assignment. Returns it with the receiver of its check requests.
async fn node(data_dir: Root) -> (Node, Receiver<Check>) {
    let (check_tx, check_rx) = mpsc::channel(16);
    let configure = |options: &mut Options| {
        options.checks = Some(Checks { checks_all_jobs: true, queue: check_tx })
    };
    (Node::with(data_dir, "n1", configure).await, check_rx)
}

async fn next_check(check_rx: &mut Receiver<Check>) -> Check {
    timeout(TIMEOUT, check_rx.recv()).await.expect("the driver requests a check in time").unwrap()
}

/// Waits for the request to check an assignment before its start.
async fn next_check_before_start(check_rx: &mut Receiver<Check>) -> AssignmentId {
    match next_check(check_rx).await {
        Check::Preflight(request) => request.id,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_check_that_an_agent_restart_interrupts_is_repeated() {
    let (mut old_node, mut check_rx) = node(Root::new()).await;
    old_node.run(1, "command: 'echo here'").await;
    assert_eq!(next_check_before_start(&mut check_rx).await, id(1));
    let Node { root: data_dir, handle: driver, .. } = old_node;
    driver.shutdown().await.unwrap();
    // Restart twice: the pending check must survive both restarts.
    let (old_node, mut check_rx) = node(data_dir).await;
    assert_eq!(next_check_before_start(&mut check_rx).await, id(1));
    let Node { root: data_dir, handle: driver, .. } = old_node;
    driver.shutdown().await.unwrap();
    let (mut new_node, mut check_rx) = node(data_dir).await;
    assert_eq!(next_check_before_start(&mut check_rx).await, id(1));
    let (_, statuses) = new_node.handle.statuses().await.unwrap();
    assert!(statuses.iter().all(|status| !status.connected && status.started == 0), "{statuses:?}");
    assert!(
        !shim_directory(new_node.root.path(), 1).join("record").exists(),
        "the assignment has no shim yet"
    );
    new_node.handle.checked(id(1), Ok(())).await.unwrap();
    new_node.wait_until(|reports| reports.is_reaped(id(1))).await;
    assert_eq!(new_node.received.causes(id(1)), [ExitCause::Exited(0)]);
    new_node.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_job_that_fails_its_check_after_a_restart_never_starts() {
    let (mut old_node, mut check_rx) = node(Root::new()).await;
    old_node.run(1, "command: 'echo here'").await;
    next_check_before_start(&mut check_rx).await;
    let Node { root: data_dir, handle: driver, .. } = old_node;
    driver.shutdown().await.unwrap();
    let (mut new_node, mut check_rx) = node(data_dir).await;
    next_check_before_start(&mut check_rx).await;
    let failure =
        yard_agent::driver::PreflightFailure { step: PrepareStep::NodeCheck, why: "no".into() };
    new_node.handle.checked(id(1), Err(failure)).await.unwrap();
    new_node.wait_until(|reports| reports.is_reaped(id(1))).await;
    assert_eq!(new_node.received.causes(id(1)), [ExitCause::PrepareFailed(PrepareStep::NodeCheck)]);
    assert_eq!(new_node.received.started(id(1)), 0);
    new_node.handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn after_a_failure_the_machine_is_checked_once_and_after_a_stop_it_is_not() {
    let (mut node, mut check_rx) = node(Root::new()).await;
    node.run(1, "command: 'exec sleep 1000'").await;
    assert_eq!(next_check_before_start(&mut check_rx).await, id(1));
    node.handle.checked(id(1), Ok(())).await.unwrap();
    node.wait_until(|reports| reports.started(id(1)) == 1).await;
    let stop = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 0 };
    node.send_desired(vec![desired_entry(1, single_task(), stop)], Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(id(1))).await;
    for allocation in [2, 3] {
        node.run(allocation, "command: 'exit 3'").await;
        assert_eq!(
            next_check_before_start(&mut check_rx).await,
            id(allocation),
            "no other check is pending"
        );
        node.handle.checked(id(allocation), Ok(())).await.unwrap();
        node.wait_until(|reports| reports.is_reaped(id(allocation))).await;
        if allocation == 2 {
            assert_eq!(next_check(&mut check_rx).await, Check::AfterFailure(id(2)));
        }
    }
    assert!(check_rx.try_recv().is_err(), "consecutive failures share one check");
    node.handle.shutdown().await.unwrap();
}
