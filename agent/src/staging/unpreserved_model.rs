//! Warns a running job that has no checkpoint, but saves a model where the cluster does not
//! preserve it. Its user would otherwise find out at the first node failure.

use super::StagedAssignment;
use crate::checkpoints::adoption::plan_of_workdir;
use crate::checkpoints::{report_event, run_archive_program};
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::sleep;
use yard_agent_shim::checkpoints::program::Request;
use yard_common::node_event::EventKind;

/// The time before the first search, so that short jobs have none. It doubles up to the maximum.
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long a job must keep running after a search has found a model.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(10);

/// Searches the working directory from time to time, until it has warned.
pub(super) async fn watch(staged: &StagedAssignment) {
    let StagedAssignment { shim_input, launch, context, .. } = staged;
    let mut tasks = shim_input.chain.tasks();
    let (Some((task, attempt)), None) = (tasks.next(), tasks.next()) else { return };
    let has_private_directory = launch.code.is_some() || launch.image.is_some();
    let may_train = launch.worker.is_none() && shim_input.assignment.node_rank == 0;
    // A program that reports its checkpoints gets an error for a path in another directory.
    let is_watched = launch
        .checkpoint
        .as_ref()
        .is_none_or(|it| it.snapshots.is_some() || it.managed.is_some() && it.format.is_some());
    if !is_watched || !has_private_directory || !may_train {
        return;
    }
    let mut pause = PAUSE_MIN;
    loop {
        sleep(pause).await;
        pause = PAUSE_MAX.min(pause * 2);
        if search(staged).await.is_none() {
            continue;
        }
        // The job may have saved its final model, and be about to exit.
        sleep(CONFIRMATION_DELAY).await;
        if let Some((model, path)) = search(staged).await {
            let job = shim_input.assignment.job;
            let outside = |place: &str, fix: &str| {
                format!(
                    "the job has saved {model}, which is outside {place} and would be lost with \
                     the node. If it is a checkpoint, {fix}"
                )
            };
            let warning = if launch.snapshots().is_some() {
                outside("checkpoint.path", &format!("write checkpoint: {{path: {path}}}"))
            } else if launch.checkpoint.is_some() {
                outside("$YARD_CHECKPOINT_DIR", "make the program save there")
            } else {
                format!(
                    "the job has saved {model}, but would start from the beginning after a node \
                     failure. If its script resumes from that file, run `yard set {job} \
                     --checkpoint`, or add to the job file: checkpoint: true"
                )
            };
            let log_dir = context.paths.attempt_logs(shim_input.assignment.job, task, attempt);
            return report_event(shim_input, &log_dir, &EventKind::Checkpoint.warning(warning));
        }
    }
}

/// Returns the path of a model, and the `checkpoint.path` for it. A search that fails finds none.
async fn search(staged: &StagedAssignment) -> Option<(String, String)> {
    let StagedAssignment { shim_input, launch, context, shim_dir } = staged;
    let plan = plan_of_workdir(shim_dir, launch)?;
    // The code's files may have the same time as the start, which is recorded right after them.
    let started_wall_ms =
        plan.adopted_start?.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64 + 1;
    // With checkpoints, only the files that follow the restore count, whose time the program knows.
    let started_wall_ms = launch.checkpoint.is_none().then_some(started_wall_ms);
    let request = Request::FindUnpreservedModel(plan.roots[0].on_node.clone(), started_wall_ms);
    let program = (&*context.agent_executable, &**shim_dir);
    run_archive_program(program, shim_input, &request, None).await.ok()?
}
