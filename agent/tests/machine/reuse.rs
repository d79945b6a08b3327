//! The tasks of a chain share a sandbox only while none of them has changed it.

use crate::machine::harness::{TestNode, assignment_id, desired_entry, details_from_yaml};
use crate::machine::isolation::start_node_with_private_directories;
use yard_agent_shim::launch::AssignmentDetails;
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, TaskRange};
use yard_core::agent::{Chain, ChainLink, DesiredPhase};

const CHAIN_LEN: u32 = 4;

/// An array of four tasks. The second runs `script`, and the others do nothing.
fn array_whose_second_task_runs(script: &str) -> AssignmentDetails {
    details_from_yaml(&format!(
        "array: 0-3\ncommand: '[ $YARD_TASK_INDEX != 1 ] || {{ {script}; }}'"
    ))
}

/// Runs a chain, and returns how many tasks ran. The node must report all others as `Recalled`:
/// given back without having started.
async fn run_chain(node: &mut TestNode, allocation: u64, details: AssignmentDetails) -> u32 {
    let id = assignment_id(allocation);
    let tasks = TaskRange { first: 0, len: CHAIN_LEN };
    let chain = Chain(vec![ChainLink { tasks, attempt: AttemptNumber(1) }]);
    let entry = desired_entry(allocation, chain, DesiredPhase::Run);
    node.send_desired_set(vec![entry], vec![(id, details)]).await;
    node.wait_until(|reports| reports.is_reaped(id)).await;
    let started_count = node.report_log.started_count(id);
    assert_eq!(node.report_log.exit_causes(id), vec![ExitCause::Exited(0); started_count as usize]);
    assert_eq!(node.report_log.recalled_count(id), CHAIN_LEN - started_count);
    started_count
}

#[tokio::test]
async fn a_chain_ends_after_the_task_that_leaves_a_file() {
    let mut node = TestNode::start().await;
    for (allocation, (script, expected_count)) in (1..).zip([
        ("touch $TMPDIR/a", 2),
        ("mkdir $YARD_JOB_TEMP/a", 2),
        ("touch $TMPDIR/a; rm $TMPDIR/a", CHAIN_LEN),
        // Python's bytecode cache does not count as a change.
        ("mkdir $TMPDIR/__pycache__", CHAIN_LEN),
    ]) {
        let details = array_whose_second_task_runs(script);
        assert_eq!(run_chain(&mut node, allocation, details).await, expected_count, "{script}");
    }
}

#[tokio::test]
async fn a_chain_ends_after_one_task_if_prepare_reads_the_task_index() {
    let mut node = TestNode::start().await;
    let details = details_from_yaml("array: 0-3\ncommand: 'true'\nprepare: echo $YARD_TASK_INDEX");
    let allocation = 1;
    assert_eq!(run_chain(&mut node, allocation, details).await, 1);
}

#[yard_test::needs("root")]
#[tokio::test]
async fn leftover_shared_memory_or_tmp_files_end_a_chain_when_the_agent_runs_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let mut node = start_node_with_private_directories().await;
    for (allocation, (script, expected_count)) in (1..).zip([
        ("ipcmk -M 64", 2),
        ("touch /dev/shm/yard-reuse-test", 2),
        ("touch /tmp/yard-reuse-test", 2),
        ("true", CHAIN_LEN),
    ]) {
        let mut details = array_whose_second_task_runs(script);
        details.login = Some("nobody".into());
        assert_eq!(run_chain(&mut node, allocation, details).await, expected_count, "{script}");
    }
}
