//! The health checks that the agent's driver (`yard_agent::driver`) requests: before an assignment
//! is prepared, and after one has failed.

use crate::machine::harness::{
    DataDirectory, TestNode, WAIT_TIMEOUT, assignment_id, desired_entry, shim_directory,
    single_task_chain,
};
use tokio::sync::mpsc::{self, Receiver};
use tokio::time::timeout;
use yard_agent::driver::{DriverOptions, HealthCheckOptions, HealthCheckRequest};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_core::agent::{AssignmentId, DesiredPhase};

/// Starts a node that requests a health check before every assignment. Returns the node, and the
/// receiver of those requests.
async fn start_node_with_health_checks(
    data_dir: DataDirectory,
) -> (TestNode, Receiver<HealthCheckRequest>) {
    let (check_tx, check_rx) = mpsc::channel(16);
    let configure = |options: &mut DriverOptions| {
        options.health_checks = Some(HealthCheckOptions { checks_all_jobs: true, queue: check_tx })
    };
    (TestNode::start_with(data_dir, "n1", configure).await, check_rx)
}

async fn next_check_request(check_rx: &mut Receiver<HealthCheckRequest>) -> HealthCheckRequest {
    timeout(WAIT_TIMEOUT, check_rx.recv())
        .await
        .expect("the driver requests a check in time")
        .unwrap()
}

/// Waits for the request for a preflight check: a health check of the node before an assignment is
/// prepared. Returns that assignment.
async fn next_preflight_check(check_rx: &mut Receiver<HealthCheckRequest>) -> AssignmentId {
    match next_check_request(check_rx).await {
        HealthCheckRequest::Preflight(request) => request.id,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_check_that_an_agent_restart_interrupts_is_repeated() {
    let (mut old_node, mut check_rx) = start_node_with_health_checks(DataDirectory::new()).await;
    old_node.start_job(1, "command: 'echo here'").await;
    assert_eq!(next_preflight_check(&mut check_rx).await, assignment_id(1));
    let TestNode { data_dir, driver, .. } = old_node;
    driver.shutdown().await.unwrap();
    // Restart twice: the pending check must survive both restarts.
    let (old_node, mut check_rx) = start_node_with_health_checks(data_dir).await;
    assert_eq!(next_preflight_check(&mut check_rx).await, assignment_id(1));
    let TestNode { data_dir, driver, .. } = old_node;
    driver.shutdown().await.unwrap();
    let (mut new_node, mut check_rx) = start_node_with_health_checks(data_dir).await;
    assert_eq!(next_preflight_check(&mut check_rx).await, assignment_id(1));
    let (_, statuses) = new_node.driver.statuses().await.unwrap();
    assert!(
        statuses.iter().all(|status| !status.is_shim_connected && status.started_count == 0),
        "{statuses:?}"
    );
    let shim_record_path = shim_directory(new_node.data_dir.path(), 1).join("record");
    assert!(!shim_record_path.exists(), "the assignment has no shim yet");
    new_node.driver.report_health_check_result(assignment_id(1), Ok(())).await.unwrap();
    new_node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(new_node.report_log.exit_causes(assignment_id(1)), [ExitCause::Exited(0)]);
    new_node.driver.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_job_that_fails_its_check_after_a_restart_never_starts() {
    let (mut old_node, mut check_rx) = start_node_with_health_checks(DataDirectory::new()).await;
    old_node.start_job(1, "command: 'echo here'").await;
    next_preflight_check(&mut check_rx).await;
    let TestNode { data_dir, driver, .. } = old_node;
    driver.shutdown().await.unwrap();
    let (mut new_node, mut check_rx) = start_node_with_health_checks(data_dir).await;
    next_preflight_check(&mut check_rx).await;
    let failure =
        yard_agent::driver::StartFailure { step: PrepareStep::NodeCheck, reason: "no".into() };
    new_node.driver.report_health_check_result(assignment_id(1), Err(failure)).await.unwrap();
    new_node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(
        new_node.report_log.exit_causes(assignment_id(1)),
        [ExitCause::PrepareFailed(PrepareStep::NodeCheck)]
    );
    assert_eq!(new_node.report_log.started_count(assignment_id(1)), 0);
    new_node.driver.shutdown().await.unwrap();
}

#[tokio::test]
async fn consecutive_failures_share_one_health_check_and_a_cancellation_triggers_none() {
    let (mut node, mut check_rx) = start_node_with_health_checks(DataDirectory::new()).await;
    node.start_job(1, "command: 'exec sleep 1000'").await;
    assert_eq!(next_preflight_check(&mut check_rx).await, assignment_id(1));
    node.driver.report_health_check_result(assignment_id(1), Ok(())).await.unwrap();
    node.wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
    let stop = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 0 };
    node.send_desired_set(vec![desired_entry(1, single_task_chain(), stop)], Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    for allocation in [2, 3] {
        node.start_job(allocation, "command: 'exit 3'").await;
        assert_eq!(
            next_preflight_check(&mut check_rx).await,
            assignment_id(allocation),
            "no other check is pending"
        );
        node.driver.report_health_check_result(assignment_id(allocation), Ok(())).await.unwrap();
        node.wait_until(|reports| reports.is_reaped(assignment_id(allocation))).await;
        if allocation == 2 {
            assert_eq!(
                next_check_request(&mut check_rx).await,
                HealthCheckRequest::AfterFailure(assignment_id(2))
            );
        }
    }
    assert!(check_rx.try_recv().is_err(), "consecutive failures share one check");
    node.driver.shutdown().await.unwrap();
}
