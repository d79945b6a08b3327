//! Results of submissions.

use crate::json::{self, to_value};
use crate::output::Item;
use serde_json::Value;
use yard_common::spec::JobSpec;
use yard_proto::v1;

/// A job that was submitted.
pub fn submitted(answer: &v1::SubmitResponse) -> Item {
    let id = answer.job_id;
    let value = to_value(json::Submitted::from(answer));
    Item::new("Submitted", id.to_string(), value, format!("{id}\n"))
}

/// A job that repeats the job `retry_of`.
pub fn retried(answer: &v1::SubmitResponse, retry_of: u64) -> Item {
    let id = answer.job_id;
    let value = to_value(json::Resubmitted { id, applied_index: answer.applied_index, retry_of });
    Item::new("Submitted", id.to_string(), value, format!("{id}\n"))
}

/// A job that was only checked. `code` describes its upload, if it has one.
pub fn dry_run(spec: &JobSpec, code: Option<Value>, text: String) -> Item {
    let fields: Value = serde_json::from_str(&spec.to_json()).unwrap_or_default();
    Item::new("JobSpec", spec.name().into(), to_value(json::DryRun { spec: fields, code }), text)
}

/// A coordinator's warning about a job, with its fix on a second line.
pub fn warning(warning: &v1::Warning) -> String {
    let v1::Warning { field, message, fix } = warning;
    let field = if field.is_empty() { String::new() } else { format!("{field}: ") };
    let fix = if fix.is_empty() { String::new() } else { format!("\n  fix: {fix}") };
    format!("{field}{message}{fix}")
}
