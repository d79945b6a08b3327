//! Tests uploaded code, a Python environment and a managed checkpoint on one node. Each has its own
//! job, so that one failure does not hide another.

use super::find_capability;
use super::outcome::{Check, Outcome};
use super::plain_job::WorkingNode;
use super::test_job::{CODE_FILE, CODE_TEXT, JobRunner, REQUIREMENTS_FILE, TestJob, has_succeeded};
use futures_util::future::join3;
use serde_json::{Value, json};
use yard_common::capability;
use yard_present::text::shell_quote;
use yard_proto::v1;

/// Saves more than 1 MiB, since smaller checkpoints never go to the bucket. Then waits to be
/// cancelled: a success starts another copy, whose upload could outlast the removal of the job.
const CHECKPOINT_COMMAND: &str = "head -c 1100000 /dev/urandom >\"$YARD_CHECKPOINT_DIR/weights\" \
    && yard report --checkpoint weights --step 1 && exec sleep 100";
const PYTHON_COMMAND: &str = "python -c 'import sys; assert sys.prefix != sys.base_prefix'";

/// Reports a node that says itself that it cannot create Python environments. This needs no job.
pub(super) fn check_installer(node: &v1::Node) -> Option<Outcome> {
    let reason = &find_capability(node, capability::PACKAGES)?.lacks;
    let problem = format!("jobs with `python` cannot run: {reason}");
    let fix = "install the program on the node; then: yard node check NODE";
    (!reason.is_empty()).then(|| Outcome::failed(Check::Python, problem, fix).on(node))
}

/// With `is_bucket_broken`, does not wait for the durable copy of the checkpoint.
pub(super) async fn check(
    runner: &JobRunner,
    working_node: &WorkingNode<'_>,
    is_bucket_broken: bool,
) -> Vec<Outcome> {
    let node = working_node.node;
    let run_to_success = async |check: Check, fields: Value| {
        let test = TestJob { check, nodes: &[node], fields, is_done: has_succeeded };
        runner.run(test).await.err().unwrap_or(Outcome::passed(check))
    };
    let code_command = format!("grep -qx {CODE_TEXT} {CODE_FILE}");
    let code_check = run_to_success(Check::Code, json!({ "code": ".", "command": code_command }));
    let python_check = async {
        if check_installer(node).is_some() {
            return None;
        }
        let fields = json!({ "code": ".", "python": REQUIREMENTS_FILE, "command": PYTHON_COMMAND });
        Some(run_to_success(Check::Python, fields).await)
    };
    let checkpoint_check = check_checkpoint(runner, node, is_bucket_broken);
    let (code, python, checkpoint) = join3(code_check, python_check, checkpoint_check).await;
    let complete = |outcome: Outcome| match &working_node.closed_directory {
        Some(directory) if outcome.is_failure() => {
            let directory = shell_quote(directory);
            let fix = format!("jobs cannot enter {directory}; on the node: chmod o+x {directory}");
            outcome.with_fix(fix).on(node)
        }
        Some(_) | None => outcome.on(node),
    };
    [Some(code), python, Some(checkpoint)].into_iter().flatten().map(complete).collect()
}

async fn check_checkpoint(runner: &JobRunner, node: &v1::Node, is_bucket_broken: bool) -> Outcome {
    let check = Check::Checkpoints;
    let checkpoint = json!({ "mode": "published", "notice": "0s" });
    let fields = json!({ "checkpoint": checkpoint, "command": CHECKPOINT_COMMAND });
    let is_done: fn(&v1::GetJobResponse) -> bool = if is_bucket_broken {
        |job| {
            has_checkpoint(job, |checkpoint| checkpoint.size_bytes > 0) || problem_of(job).is_some()
        }
    } else {
        |job| has_checkpoint(job, is_durable) || problem_of(job).is_some()
    };
    let job = match runner.run(TestJob { check, nodes: &[node], fields, is_done }).await {
        Ok(result) => result.job,
        Err(outcome) => return outcome,
    };
    if let Some(cause) = problem_of(&job) {
        let fix = "check the free space of the nodes and the coordinators, and the bucket's limit";
        Outcome::failed(check, "the checkpoint has no durable copy", fix).with_details(cause)
    } else if is_bucket_broken {
        Outcome::untested(check, "a durable copy needs the bucket, which has failed its check", "")
    } else {
        Outcome::passed(check)
    }
}

fn has_checkpoint(job: &v1::GetJobResponse, condition: fn(&v1::StoredCheckpoint) -> bool) -> bool {
    job.managed_checkpoints.iter().flat_map(|status| &status.checkpoints).any(condition)
}

fn is_durable(checkpoint: &v1::StoredCheckpoint) -> bool {
    checkpoint.storage() != v1::CheckpointStorage::Unspecified
}

/// Why a node has failed to capture or upload the checkpoint.
fn problem_of(job: &v1::GetJobResponse) -> Option<&str> {
    use v1::CheckpointProblem::{CaptureFailed, UploadFailed};
    let mut warnings = job.managed_checkpoints.iter().flat_map(|status| &status.warnings);
    let warning =
        warnings.find(|warning| matches!(warning.problem(), CaptureFailed | UploadFailed));
    warning.map(|warning| warning.cause.as_str())
}
