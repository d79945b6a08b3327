//! Resolves `retry_of`: the finished array of which a job repeats some tasks.

use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use yard_common::id::WorkspaceId;
use yard_common::spec::JobSpec;
use yard_convert::TaskIndices;
use yard_core::job::{CompiledJob, RetriedArray};

/// Checks that the user may read the outputs that the job would inherit, and that it has the same
/// tasks as the array.
pub(super) fn resolve(
    view: &View,
    workspace: WorkspaceId,
    spec: &JobSpec,
    compiled: &CompiledJob,
) -> Result<Option<Box<RetriedArray>>, Refusal> {
    let Some(retry_of) = &spec.retry_of else { return Ok(None) };
    let (id, earlier) = view.job(retry_of.job.0)?;
    view.check_may_access_files(earlier)?;
    let refuse = |problem: &str| Refusal::invalid("retry_of", &format!("job {id} {problem}"));
    if earlier.workspace != workspace || !earlier.can_be_completed_by(compiled) {
        return Err(refuse(
            "is not a finished array or sweep of this workspace with the same tasks",
        ));
    }
    let indices = TaskIndices::for_job(compiled);
    let selected = retry_of.tasks.iter().flat_map(|tasks| tasks.ranges());
    let tasks = selected.filter_map(|range| indices.to_positions(*range)).collect::<Vec<_>>();
    if retry_of.tasks.is_some() && tasks.is_empty() {
        return Err(refuse("has none of these tasks"));
    }
    Ok(Some(Box::new(RetriedArray { job: id, tasks })))
}
