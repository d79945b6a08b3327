//! Warns a job without `checkpoint` that saves a model while it runs. Its user would otherwise find
//! out at the first node failure.

use super::StagedAssignment;
use crate::checkpoints::{ArchiveProcess, report_event};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::sleep;
use yard_agent_base::shim_dir::WRITABLE_LAYER_DIR;
use yard_agent_data::outputs::{BaseDirectory, COLLECTION_PLAN_FILE, CollectionPlan, PathInBase};
use yard_agent_shim::checkpoints::managed::Request;
use yard_common::node_event::EventKind;

/// The time before the first search, so that short jobs have none. It doubles up to the maximum.
const PAUSE_MIN: Duration = Duration::from_secs(30);
const PAUSE_MAX: Duration = Duration::from_secs(5 * 60);
/// How long a job must keep running after a search has found a model.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(15);

/// Searches the working directory from time to time, until it has warned.
pub(super) async fn watch(staged: &StagedAssignment) {
    let StagedAssignment { shim_input, launch, context, .. } = staged;
    let mut tasks = shim_input.chain.tasks();
    let (Some((task, attempt)), None) = (tasks.next(), tasks.next()) else { return };
    let has_private_directory = launch.code.is_some() || launch.image.is_some();
    let may_train = launch.worker.is_none() && shim_input.assignment.node_rank == 0;
    if launch.checkpoint.is_some() || !has_private_directory || !may_train {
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
        if let Some(warning) = search(staged).await {
            let log_dir = context.paths.attempt_logs(shim_input.assignment.job, task, attempt);
            return report_event(shim_input, &log_dir, &EventKind::Checkpoint.warning(warning));
        }
    }
}

/// Returns the warning if there is a model. A search that fails finds none.
async fn search(staged: &StagedAssignment) -> Option<String> {
    let (executable, request) = (&staged.context.agent_executable, request_for(staged)?);
    let process = ArchiveProcess::start(executable, &staged.shim_input, &request, None).await;
    process.ok()?.response().await.ok()?
}

/// `None` unless the ranks run, in a directory that is deleted with the attempt.
fn request_for(staged: &StagedAssignment) -> Option<Request> {
    let plan = CollectionPlan::read(&staged.shim_dir)?;
    let started_at = staged.shim_dir.join(COLLECTION_PLAN_FILE).metadata().ok()?.modified().ok()?;
    let PathInBase { base, path } = plan.undeclared_files_root?;
    let workdir = match base {
        BaseDirectory::Scratch => {
            let below_code =
                staged.launch.workdir.as_deref().filter(|_| staged.launch.code.is_some());
            let below_code = Some(Path::new(below_code.unwrap_or_default()))
                .filter(|path| path.is_relative())?;
            PathBuf::from(plan.scratch_directory).join(path).join(below_code)
        }
        BaseDirectory::WritableLayer => {
            staged.shim_dir.join(WRITABLE_LAYER_DIR).join("upper").join(path)
        }
        BaseDirectory::Inputs | BaseDirectory::StepLayer(_) => return None,
    };
    // The code's files may have the same time as the plan, which is written right after them.
    let started_wall_ms = started_at.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64 + 1;
    Some(Request::FindUnpreservedModel(workdir, started_wall_ms))
}
