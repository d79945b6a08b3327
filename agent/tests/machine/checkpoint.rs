//! A checkpoint is requested before the time limit expires.

use crate::machine::harness::{
    TestNode, assignment_id, desired_entry, details_from_yaml, read_log,
};
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, TaskRange};
use yard_core::agent::{Chain, ChainLink, DesiredPhase};

/// Waits for the checkpoint request file. Task 0 leaves it behind without following the symlink.
/// The other tasks print the file's content, its mode, and the checkpoint directory.
const WAIT_FOR_REQUEST_SCRIPT: &str = "until [ -L $YARD_CHECKPOINT_REQUEST ]; do sleep 0.1; done; \
                     [ $YARD_TASK_INDEX != 0 ] || exit 0; \
                     cat $YARD_CHECKPOINT_REQUEST; stat -Lc %a $YARD_CHECKPOINT_REQUEST; \
                     echo $YARD_CHECKPOINT_DIR";

#[tokio::test]
async fn each_task_of_a_chain_gets_a_checkpoint_request_before_its_time_limit() {
    let mut node = TestNode::start().await;
    let yaml = format!("command: {WAIT_FOR_REQUEST_SCRIPT}\ncheckpoint: {{ dir: /c, notice: 1m }}");
    let mut assignment_details = details_from_yaml(&yaml);
    // With `checkpoint.notice`, the request is due one minute before the time limit. So with this
    // limit, it is due 50 ms after the start.
    assignment_details.time_limit_ms = Some(60_050);
    let chain =
        Chain(vec![ChainLink { tasks: TaskRange::between(0, 2), attempt: AttemptNumber(1) }]);
    let allocation = 1;
    let id = assignment_id(allocation);
    node.send_desired_set(
        vec![desired_entry(allocation, chain, DesiredPhase::Run)],
        vec![(id, assignment_details)],
    )
    .await;
    node.wait_until(|reports| reports.is_reaped(id)).await;
    // Task 1 times out only if it gets its own request: the file that task 0 left does not count.
    assert_eq!(node.report_log.exit_causes(id), [ExitCause::Exited(0), ExitCause::TimedOut]);
    let stdout = read_log(node.data_dir.path(), 1, WriterId::Rank(0), StreamKind::Stdout);
    assert_eq!(stdout, "time limit\n600\n/c\n");
}
