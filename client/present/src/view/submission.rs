//! The results of job submissions, as text and JSON.

use crate::json::{self, to_value};
use crate::output::Item;
use serde_json::Value;
use yard_common::spec::JobSpec;
use yard_proto::v1;

/// The result of submitting a job: its id.
pub fn submitted_item(response: &v1::SubmitResponse) -> Item {
    let id = response.job_id;
    let value = to_value(json::Submitted::from(response));
    Item::new("Submitted", id.to_string(), value, format!("{id}\n"))
}

/// The result of submitting a job again: the new job's id.
pub fn resubmitted_item(response: &v1::SubmitResponse, original_job_id: u64) -> Item {
    let id = response.job_id;
    let value = to_value(json::Resubmitted {
        id,
        applied_index: response.applied_index,
        retry_of: original_job_id,
    });
    Item::new("Submitted", id.to_string(), value, format!("{id}\n"))
}

/// The result of a dry run, which validates a job without submitting it. `text` is the result in
/// human-readable form. `code` is the JSON listing of the job's code bundle, if it has one.
pub fn dry_run_item(spec: &JobSpec, code: Option<Value>, text: String) -> Item {
    let fields: Value =
        serde_json::from_str(&spec.with_confidential_hidden().to_json()).unwrap_or_default();
    Item::new("JobSpec", spec.name().into(), to_value(json::DryRun { spec: fields, code }), text)
}
