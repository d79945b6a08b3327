//! Makes the retry of a batch scoring job keep the results that exist (docs/adr/experiments.md).

use super::RetryOptions;
use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use serde_json::Value;
use yard_common::limits::DEPENDENCIES_MAX;
use yard_common::spec::JobSpec;
use yard_common::spec::batch::Batch;
use yard_proto::v1::{self, GetJobResponse};

/// Takes the `spec` of a retry of `original`, and returns it with `batch.from` set to the earlier
/// jobs whose results the retry keeps. Reports to the user which results those are. `new_code` is
/// the code that replaces the job's code, if any.
///
/// # Errors
/// If the spec cannot be read, or a call fails. With `--failed`, also if no item has failed, or
/// the other results are deleted.
pub(super) async fn continue_job(
    cluster: &Cluster,
    original: &GetJobResponse,
    spec: &str,
    options: &RetryOptions,
    new_code: Option<&v1::CodeRef>,
) -> Result<String, Error> {
    let job_id = id_of(original);
    let status = original.batch.unwrap_or_default();
    let unreadable_spec_error =
        || Error::new(ErrorKind::Refused, "cannot read the job's spec", "upgrade yard");
    let parsed_spec = JobSpec::from_json(spec).map_err(|_| unreadable_spec_error())?;
    let batch = parsed_spec.batch.clone().ok_or_else(unreadable_spec_error)?;
    let refuse = |problem: &str| Err(super::no_failures_error(job_id, problem));
    // A job is complete once the results of all its workers are merged into one file.
    if options.failed && status.merged && status.failed == 0 {
        return refuse("has no failed items");
    }
    if options.failed && status.merged && !has_results(original, &batch) {
        return refuse("no longer has its results, so it cannot be completed");
    }
    let original_batch = JobSpec::from_json(&original.spec).ok().and_then(|it| it.batch.clone());
    let has_failed = original.job.as_ref().is_some_and(|job| job.state() == v1::JobState::Failed);
    let has_too_many_failures = status.merged && has_failed && has_results(original, &batch);
    let mut earlier_jobs = Vec::new();
    if status.merged && !options.failed && !has_too_many_failures {
        cluster.emit_note(format!("job {job_id} is complete, so the new job scores all items"));
    } else if original_batch.is_some_and(|old| old.size != batch.size || old.output != batch.output)
    {
        cluster.emit_warning(format!(
            "batch.size or batch.output differs from that of job {job_id}, so the new job scores \
             all items"
        ));
    } else {
        let code = new_code.or(original.code.as_ref());
        earlier_jobs = find_earlier_jobs(cluster, original, &batch, code).await?;
        // Each earlier job becomes a dependency, and the number of dependencies is limited. The
        // items of the jobs that do not fit are scored again.
        earlier_jobs.truncate(earlier_job_count_max(&parsed_spec));
    }
    let rescores_failed_items = options.failed || has_too_many_failures || batch.rescore_failed;
    if !earlier_jobs.is_empty() {
        cluster.emit_note(continuation_note(original, rescores_failed_items));
    }
    Ok(with_earlier_jobs(spec, earlier_jobs, rescores_failed_items))
}

/// How many earlier jobs fit among the dependencies of a job. The other dependencies are the jobs
/// in `after`, and the jobs that provide the inputs and the checkpoint.
fn earlier_job_count_max(spec: &JobSpec) -> usize {
    let producer_count = spec.inputs.values().filter(|input| input.job.is_some()).count();
    let has_checkpoint_source =
        spec.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.from.is_some());
    let other_count =
        spec.after.jobs().count() + producer_count + usize::from(has_checkpoint_source);
    DEPENDENCIES_MAX.saturating_sub(other_count)
}

/// The ids of `original` and of the jobs that it continues, newest first. Omits jobs without
/// results. Warns if results are deleted, or were computed with code that differs from `code`.
async fn find_earlier_jobs(
    cluster: &Cluster,
    original: &GetJobResponse,
    batch: &Batch,
    code: Option<&v1::CodeRef>,
) -> Result<Vec<u64>, Error> {
    let status = original.batch.unwrap_or_default();
    // Merged results include those of all earlier jobs.
    let older_ids = batch.from.iter().filter(|_| !status.merged).map(|id| id.0);
    let mut earlier_jobs = Vec::new();
    for job_id in std::iter::once(id_of(original)).chain(older_ids) {
        let response = cluster.client.job(v1::GetJobRequest { job_id }).await.map_err(Error::from);
        let response = match response {
            Err(error) if error.kind == ErrorKind::NotFound => None,
            response => Some(response?),
        };
        let status = response.as_ref().and_then(|response| response.batch);
        if status.is_some_and(|status| status.done == 0) {
            continue;
        }
        let results_exist = match &response {
            Some(response) => has_results(response, batch),
            // The job was removed. Only the files in a `batch.output` outlive their job.
            None => !batch.is_managed(),
        };
        if !results_exist {
            cluster.emit_warning(format!(
                "the results of job {job_id} were removed or have expired, so its items are \
                 scored again"
            ));
            continue;
        }
        let earlier_code = response.and_then(|response| response.code);
        if earlier_code.zip(code).is_some_and(|(earlier_code, code)| earlier_code.tree != code.tree)
        {
            cluster.emit_warning(format!(
                "the results that are kept from job {job_id} were computed with other code; to \
                 score all items with the same code, submit the job file again"
            ));
        }
        earlier_jobs.push(job_id);
    }
    Ok(earlier_jobs)
}

/// Whether a job's results or finished batches still exist.
fn has_results(response: &GetJobResponse, batch: &Batch) -> bool {
    let is_archived = response.job.as_ref().is_some_and(|job| job.archived);
    let is_deleted = response.batch.is_some_and(|status| status.results_deleted);
    // Results that the cluster stores do not outlive the job's removal from the state.
    !(is_deleted || is_archived && batch.is_managed())
}

fn continuation_note(original: &GetJobResponse, rescores_failed_items: bool) -> String {
    let is_merged = original.batch.is_some_and(|status| status.merged);
    let items = match (is_merged, rescores_failed_items) {
        (true, _) => "failed",
        (false, true) => "failed and the unfinished",
        (false, false) => "unfinished",
    };
    // For uploaded code, `find_earlier_jobs` detects a change and warns of it. Without an upload, a
    // change cannot be detected, so the note mentions the risk.
    let code_remark = if original.code.is_some() {
        ""
    } else {
        ", even if the program's files have changed since"
    };
    format!(
        "the new job scores only the {items} items of job {}, and keeps the other \
         results{code_remark}; to score all items, submit the job file again",
        id_of(original)
    )
}

fn with_earlier_jobs(spec: &str, earlier_jobs: Vec<u64>, rescores_failed_items: bool) -> String {
    let mut fields: Value = serde_json::from_str(spec).unwrap_or_default();
    if let Some(batch) = fields["batch"].as_object_mut() {
        // The original job's values do not apply to the new one.
        batch.retain(|key, _| key != "from" && key != "rescore_failed");
        if !earlier_jobs.is_empty() {
            batch.insert("from".into(), earlier_jobs.into());
            batch.insert("rescore_failed".into(), rescores_failed_items.into());
        }
    }
    fields.to_string()
}

fn id_of(response: &GetJobResponse) -> u64 {
    response.job.as_ref().map_or(0, |job| job.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_producers_of_inputs_count_against_the_limit_of_dependencies() {
        let fields = "after: {ok: [1, 2]}\ninputs: {model: {job: 3, path: model}, a: {path: /a}}";
        let spec = JobSpec::from_yaml(&format!("command: a\nbatch: {{items: a}}\n{fields}"));
        assert_eq!(earlier_job_count_max(&spec.unwrap()), DEPENDENCIES_MAX - 3);
    }
}
