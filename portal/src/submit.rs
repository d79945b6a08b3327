//! Submits a job from the text of a job file. Unlike the CLI, the portal never reads a local file
//! or an environment variable for a job.

use crate::actions::{Outcome, success_outcome};
use crate::app::AuthenticatedUser;
use crate::error::{Problem, Result, WebError};
use crate::sessions::sha256;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};
use yard_common::spec::{Draft, Features, JobSpec};
use yard_present::{problems, view};
use yard_proto::v1;

const REQUEST_ID_BYTES: usize = 16;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Submission {
    /// A job file, as YAML text or as a JSON object.
    #[schemars(example = &"command: hostname")]
    pub(crate) spec: JobFile,
    /// Overrides the workspace of the job file.
    #[serde(default)]
    pub(crate) workspace: String,
    /// Only validates the job.
    #[serde(default)]
    pub(crate) dry_run: bool,
    /// Any unique text. Repeating a request with the same `request_id` returns the same job.
    pub(crate) request_id: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected the job file as a string or an object")]
#[schemars(rename = "Spec")]
pub(crate) enum JobFile {
    Text(String),
    Fields(Map<String, Value>),
}

/// Validates a job, and submits it as `user`.
pub(crate) async fn submit(user: &AuthenticatedUser, submission: Submission) -> Result<Outcome> {
    let Submission { spec: job_file, workspace, dry_run, request_id } = submission;
    let job_file_text = match job_file {
        JobFile::Text(text) => text,
        JobFile::Fields(fields) => Value::Object(fields).to_string(),
    };
    if let Some(code_directory) = &validate(&Draft::read(job_file_text.as_bytes(), None))?.code {
        return Err(invalid_job_error(vec![Problem {
            field: "code".into(),
            line: job_file_text
                .lines()
                .position(|line| line.starts_with("code:"))
                .map_or(0, |index| index + 1),
            value: code_directory.as_str().into(),
            message: "the portal cannot upload a directory".into(),
            fix: "use `yard submit`, or run code from an image or a volume".into(),
        }]));
    }
    let request_id =
        request_id.map(|text| sha256(text)[..REQUEST_ID_BYTES].to_vec()).unwrap_or_default().into();
    let response = user
        .client
        .submit(v1::SubmitRequest {
            request_id,
            workspace,
            spec: job_file_text,
            dry_run,
            ..Default::default()
        })
        .await?;
    user.add_warnings(view::price::notes(&response.prices));
    user.add_warnings(response.warnings.iter().map(view::submission::format_warning));
    Ok(if dry_run {
        success_outcome(user, "the job is valid; it was not submitted".into())
    } else {
        Outcome {
            job_ids: vec![response.job_id],
            ..success_outcome(user, format!("job {} submitted", response.job_id))
        }
    })
}

pub(crate) fn validate(draft: &Draft) -> Result<JobSpec> {
    draft.validate(&Features::all()).map_err(|parser_problems| {
        invalid_job_error(
            problems::from_parser(&parser_problems).into_iter().map(Into::into).collect(),
        )
    })
}

fn invalid_job_error(problems: Vec<Problem>) -> WebError {
    WebError { problems, ..WebError::invalid("the job is invalid", "") }
}
