//! One job with its timeline, outputs and spec, and a change to a job.

use super::{job, lines_of, output_warnings, outputs, timeline};
use crate::output::Item;
use serde_json::{Value, json};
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
    super::metrics::add_json(&mut row.value, metrics);
    if let Value::Object(fields) = &mut row.value {
        fields.insert("warnings".into(), warnings.into());
        fields.insert("spec".into(), serde_json::from_str(&answer.spec).unwrap_or_default());
        fields.insert("code".into(), job::code_value(answer.code.as_ref()));
        fields.insert("outputs".into(), outputs::value(&job, &answer.spec, files));
        fields.insert("undeclared_files".into(), output_warnings::value(files));
        fields.insert("timeline".into(), timeline::value(&job, &latest.attempts));
        fields.insert("attempts".into(), timeline::attempts(&latest.attempts));
    }
    let more = latest.page.as_ref().is_some_and(|page| !page.next_key.is_empty());
    let mut history = lines_of(&answer.leaving);
    history.push_str(&super::progress::describe(&answer, &mut row.value));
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
    let value = json!({ "before": job::value(before), "after": job::value(after) });
    Item::new("Adjusted", job_id.to_string(), value, text)
}
