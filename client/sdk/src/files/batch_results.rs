//! Selects the worker that has the results of a batch scoring job without `batch.output`.

use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use crate::select::SelectedJob;
use yard_common::id::TaskRange;
use yard_common::spec::JobSpec;
use yard_common::spec::batch::Batch;
use yard_proto::v1;

/// Selects the worker that merged the results, or fails if no worker has merged them. Returns
/// `selected_job` unchanged if it already selects tasks, if `location` is outside the output
/// `results`, or if the job is not a batch scoring job whose results the cluster stores.
pub(super) async fn select_results_task(
    cluster: &Cluster,
    selected_job: SelectedJob,
    location: &v1::FilePlace,
) -> Result<SelectedJob, Error> {
    let is_in_results = location.root() == v1::FileRoot::Output
        && location.path.split('/').next() == Some(Batch::RESULTS_OUTPUT);
    if !is_in_results || !selected_job.tasks.is_empty() {
        return Ok(selected_job);
    }
    let job_id = selected_job.job;
    let response = cluster.client.job(v1::GetJobRequest { job_id }).await?;
    if !JobSpec::from_json(&response.spec).is_ok_and(|spec| spec.has_managed_batch()) {
        return Ok(selected_job);
    }
    if let Some(task) = response.batch.and_then(|status| status.results_task) {
        return Ok(SelectedJob { job: job_id, tasks: vec![TaskRange::one(task)] });
    }
    let (problem, command) = match response.job.and_then(|job| job.ended) {
        Some(_) => ("it finished without merging them", "why"),
        None => ("they are merged when all items are scored", "wait"),
    };
    let message = format!("job {job_id} has no results: {problem}");
    Err(Error::new(ErrorKind::NotFound, message, format!("yard {command} {job_id}")))
}
