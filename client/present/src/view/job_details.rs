//! The output of `yard show` for a job, with its timeline, outputs and spec, and the output of
//! `yard set`.

use super::{job, outputs, sanitized_lines, timeline};
use crate::json::{self, to_value};
use crate::output::Item;
use yard_common::spec::JobSpec;
use yard_proto::v1;

/// A job as `yard show` prints it. `latest_attempts` is the first page of its attempts.
pub fn details_item(
    response: v1::GetJobResponse,
    latest_attempts: &v1::AttemptsResponse,
    output_list: &v1::ListOutputsResponse,
    metrics: Option<&v1::TaskMetrics>,
    warnings: &[String],
) -> Item {
    let job = response.job.clone().unwrap_or_default();
    let now = response.now.unwrap_or_default();
    let mut row = job::row(&job, &now);
    row.value = to_value(json::JobDetails::new(
        &response,
        &latest_attempts.attempts,
        output_list,
        metrics,
        warnings,
    ));
    let has_earlier_attempts =
        latest_attempts.page.as_ref().is_some_and(|page| !page.next_key.is_empty());
    let drain_and_maintenance_notices = &response.leaving;
    let mut sections = sanitized_lines(drain_and_maintenance_notices);
    sections.push_str(&super::progress::describe(&response));
    if let Some(status) = response.managed_checkpoints.as_ref().filter(|_| job.attempt > 0) {
        sections.push_str(&super::checkpoint_status::section(status, job.is_array, &response.spec));
    }
    sections.push_str(&timeline::render(&job, &latest_attempts.attempts, has_earlier_attempts));
    if !job.archived
        && let Ok(spec) = JobSpec::from_json(&response.spec)
    {
        sections.push_str(&outputs::render(&job, &spec, output_list));
    }
    sections.extend(warnings.iter().map(|warning| format!("warning: {warning}\n")));
    let text =
        job::describe(&job, &response.spec, response.code.as_ref(), metrics, &sections, &now);
    Item { kind: "Job", row, text }
}

/// A job before and after `yard set`; `text` lists the differences.
pub fn adjusted_job_item(job_id: u64, old_job: &v1::Job, new_job: &v1::Job, text: String) -> Item {
    let value = to_value(json::AdjustedJob { before: old_job.into(), after: new_job.into() });
    Item::new("Adjusted", job_id.to_string(), value, text)
}
