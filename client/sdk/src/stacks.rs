//! What the ranks of a job are doing: their stacks, and the *straggler*, the rank that slows down
//! a gang.

use crate::cluster::Cluster;
use crate::error::Error;
use yard_present::text::sanitize;
use yard_proto::v1;

/// The stacks of a job's ranks, as `yard stacks` shows them. Sampling a running attempt pauses its
/// processes briefly.
///
/// # Errors
/// If the caller may not run commands in the job, if the task is not running and the cluster has
/// kept no stacks of it, or if the call fails.
pub async fn fetch(
    cluster: &Cluster,
    request: v1::GetStacksRequest,
) -> Result<v1::GetStacksResponse, Error> {
    Ok(cluster.client.call(request).await?)
}

/// Checks a running gang for a straggler, and adds the result to the explanation. The check takes a
/// few seconds and pauses the job's processes briefly, so do not call this function in a polling
/// loop. If the check fails, a note is emitted.
pub async fn add_straggler(cluster: &Cluster, response: &mut v1::ExplainResponse) {
    let Some(explanation) = &mut response.explanation else { return };
    let Some(status) = explanation.progress.as_mut().filter(|status| status.can_get_straggler)
    else {
        return;
    };
    let request =
        v1::GetStragglerRequest { job_id: explanation.job_id, task: Some(explanation.task_index) };
    let problem = match cluster.client.call(request).await {
        Ok(measurement) => {
            status.straggler = measurement.straggler;
            measurement.problem
        }
        Err(error) => Error::from(error).message,
    };
    if !problem.is_empty() {
        cluster.emit_note(format!("cannot check for a straggler: {}", sanitize(&problem)));
    }
}
