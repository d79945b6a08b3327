//! One job with its timeline, outputs and spec, and a change to a job.

use super::{job, lines_of, outputs, timeline};
use crate::json::{self, to_value};
use crate::output::Item;
use yard_common::spec::JobSpec;
use yard_proto::v1;

/// A job as `yard show` prints it. `latest` is the first page of its attempts.
pub fn item(
    answer: v1::GetJobResponse,
    latest: &v1::AttemptsResponse,
    files: &v1::ListOutputsResponse,
    metrics: Option<&v1::TaskMetrics>,
    warnings: &[String],
) -> Item {
    let job = answer.job.clone().unwrap_or_default();
    let now = answer.now.unwrap_or_default();
    let mut row = job::row(&job, &now);
    row.value =
        to_value(json::JobDetails::new(&answer, &latest.attempts, files, metrics, warnings));
    let more = latest.page.as_ref().is_some_and(|page| !page.next_key.is_empty());
    let mut history = lines_of(&answer.leaving);
    history.push_str(&super::progress::describe(&answer));
    history.push_str(&timeline::render(&job, &latest.attempts, more));
    if !job.archived
        && let Ok(spec) = JobSpec::from_json(&answer.spec)
    {
        history.push_str(&outputs::render(&job, &spec, files, now.wall_ms));
    }
    history.extend(warnings.iter().map(|warning| format!("warning: {warning}\n")));
    let text = job::describe(&job, &answer.spec, answer.code.as_ref(), metrics, &history, &now);
    Item { kind: "Job", row, text }
}

/// A job before and after `yard set`; `text` lists the differences.
pub fn adjusted(job_id: u64, before: &v1::Job, after: &v1::Job, text: String) -> Item {
    let value = to_value(json::AdjustedJob { before: before.into(), after: after.into() });
    Item::new("Adjusted", job_id.to_string(), value, text)
}
