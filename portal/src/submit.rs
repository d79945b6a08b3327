//! Submits a job from the text of a job file. Unlike the CLI, the portal never reads a local file
//! or an environment variable for a job. A *clone* is a job that is submitted as a copy of an
//! earlier one, possibly with changes.

use crate::actions::{Outcome, success_outcome};
use crate::app::AuthenticatedUser;
use crate::error::{Problem, Result, WebError};
use crate::job_file::{self, schema};
use crate::sessions::sha256;
use bytes::Bytes;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use yard_common::spec::confidential::HIDDEN;
use yard_common::spec::run::InheritEnv;
use yard_common::spec::{Draft, JobSpec};
use yard_common::{Diagnostic, ErrorCode};
use yard_present::view;
use yard_proto::v1;
use yard_sdk::retry::StartChoice;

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
    /// The id of the job that provides the uploaded `code`, and the variables that are `***`.
    pub(crate) clone: Option<u64>,
    /// Where a clone starts, if the user has chosen that outside the job file.
    #[serde(skip)]
    pub(crate) start: Option<StartChoice>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected the job file as a string or an object")]
#[schemars(rename = "Spec")]
pub(crate) enum JobFile {
    Text(String),
    Fields(Map<String, Value>),
}

impl JobFile {
    pub(crate) fn into_text(self) -> String {
        match self {
            JobFile::Text(text) => text,
            JobFile::Fields(fields) => Value::Object(fields).to_string(),
        }
    }
}

/// Validates a job, and submits it as `user`.
pub(crate) async fn submit(user: &AuthenticatedUser, submission: Submission) -> Result<Outcome> {
    let Submission { spec: job_file, workspace, dry_run, request_id, clone, start } = submission;
    let text = job_file.into_text();
    let spec = validate(&text, clone.is_some())?;
    let checkpoint_fields = start.as_ref().map(|it| it.checkpoint_fields(request_id.as_deref()));
    let mut request = v1::SubmitRequest {
        request_id: derive_request_id(request_id),
        workspace,
        spec: text.clone(),
        dry_run,
        retried_job_id: clone,
        ..Default::default()
    };
    if let Some(job_id) = clone {
        let original = user.client.job(v1::GetJobRequest { job_id }).await?;
        add_inherited_parts(&mut request, &spec, original)
            .map_err(|error| add_line_numbers(error, &text))?;
    }
    if let Some(fields) = checkpoint_fields.filter(|fields| !fields.is_empty()) {
        let mut root = job_file::parse(&request.spec)?;
        job_file::merge(&mut root, job_file::parse(&json!({ "checkpoint": fields }).to_string())?);
        request.spec = job_file::to_yaml(&root);
    }
    let is_rewritten = request.spec != text;
    let response = user.client.call(request).await.map_err(|error| {
        let mut error = with_field_problem(error.into());
        if is_rewritten {
            error.problems.iter_mut().for_each(|problem| problem.line = 0);
        }
        add_line_numbers(error, &text)
    })?;
    let start = start.map_or(String::new(), |start| format!(", and will {}", start.description));
    user.add_warnings(view::price::notes(&response.prices));
    user.add_warnings(response.warnings.iter().map(|it| Diagnostic::from(it).summary()));
    if dry_run {
        return Ok(success_outcome(user, format!("the job is valid{start}; it was not submitted")));
    }
    let origin = clone.map_or(String::new(), |job_id| format!(" as a clone of job {job_id}"));
    let message = format!("job {} submitted{origin}{start}", response.job_id);
    Ok(Outcome { job_ids: vec![response.job_id], ..success_outcome(user, message) })
}

/// The request id for any unique text. Without a text, it is empty, and the client generates one.
pub(crate) fn derive_request_id(text: Option<String>) -> Bytes {
    text.map(|text| sha256(text)[..REQUEST_ID_BYTES].to_vec()).unwrap_or_default().into()
}

/// Checks a job file without the cluster. Only a clone may have `code`.
pub(crate) fn validate(text: &str, is_clone: bool) -> Result<JobSpec> {
    let draft = Draft::read(text.as_bytes(), None);
    let spec = draft.validate().map_err(|problems| WebError::from(&problems))?;
    let mut problems = Vec::new();
    if let Some(directory) = spec.code.as_ref().filter(|_| !is_clone) {
        problems.push(upload_problem(directory.as_str()));
    }
    if spec.inherit_env != InheritEnv::NONE {
        let message = "the portal cannot read the variables of your shell";
        let fix = "set the variables in `env`";
        problems.push(Problem::new(ErrorCode::InvalidArgument, "inherit_env", message, fix));
    }
    if let Some(path) = draft.parameter_file() {
        let message = "the portal cannot read a parameter file";
        let fix = "write the rows as a list, such as `[{lr: 0.1}, {lr: 0.2}]`";
        let problem = Problem::new(ErrorCode::InvalidArgument, "array.each", message, fix);
        problems.push(Problem { value: path.into(), ..problem });
    }
    if problems.is_empty() {
        Ok(spec)
    } else {
        Err(add_line_numbers(WebError::invalid_job(problems), text))
    }
}

/// The names of the variables whose values are replaced by [`HIDDEN`].
fn hidden_variables(spec: &JobSpec) -> impl Iterator<Item = &str> {
    spec.confidential_env_names().filter(|name| variable(spec, name) == Some(HIDDEN))
}

fn variable<'a>(spec: &'a JobSpec, name: &str) -> Option<&'a str> {
    spec.env.iter().find(|(key, _)| key.as_str() == name).map(|(_, value)| value.as_str())
}

/// Adds the parts of the original job that the text of its clone cannot contain: the uploaded code,
/// and the confidential values. A coordinator reveals those values only to the job's owner.
fn add_inherited_parts(
    request: &mut v1::SubmitRequest,
    spec: &JobSpec,
    original: v1::GetJobResponse,
) -> Result<()> {
    let original_spec =
        JobSpec::from_json(&original.spec).map_err(|problems| WebError::from(&problems))?;
    let v1::Job { id, owner, .. } = original.job.unwrap_or_default();
    let mut problems = Vec::new();
    match (&spec.code, original.code) {
        (None, _) => {}
        (Some(path), _) if spec.code != original_spec.code => {
            problems.push(upload_problem(path.as_str()));
        }
        (Some(_), None) => problems.push(unavailable_code_problem()),
        (Some(_), code) => request.code = code,
    }
    let mut restored_variables = Vec::new();
    for name in hidden_variables(spec) {
        let message = match variable(&original_spec, name) {
            None => format!("job {id} has no value for this variable"),
            Some(HIDDEN) => format!("only {owner} can use this value of job {id}"),
            Some(value) => {
                restored_variables.push((name, job_file::text(value)));
                continue;
            }
        };
        let fix = "write your own value, use a secret, or remove the variable";
        problems.push(Problem::new(ErrorCode::NotAllowed, &format!("env.{name}"), &message, fix));
    }
    if !problems.is_empty() {
        return Err(WebError::invalid_job(problems));
    }
    if !restored_variables.is_empty() {
        let mut root = job_file::parse(&request.spec)?;
        let variables = job_file::mapping(restored_variables);
        job_file::merge(&mut root, job_file::mapping([("env", variables)]));
        request.spec = job_file::to_yaml(&root);
    }
    Ok(())
}

fn upload_problem(directory: &str) -> Problem {
    let message = "the portal cannot upload a directory";
    let fix = "use `yard submit`, clone a job that has the code, or run code from an image or a \
               volume";
    let problem = Problem::new(ErrorCode::InvalidArgument, "code", message, fix);
    Problem { value: directory.into(), ..problem }
}

fn unavailable_code_problem() -> Problem {
    let message = "the original job's code has expired, or belongs to another user";
    let fix = "upload the code with `yard submit`, or remove `code`";
    Problem::new(ErrorCode::CodeMissing, "code", message, fix)
}

/// If a coordinator has refused one field of a job, adds a problem for that field to the error.
/// An error about missing code is replaced by a problem for the field `code`.
fn with_field_problem(error: WebError) -> WebError {
    if error.code == Some(ErrorCode::CodeMissing.to_string()) {
        return WebError {
            status: error.status,
            ..WebError::invalid_job(vec![unavailable_code_problem()])
        };
    }
    let top_level_field = error.field.split(['.', '[']).next().unwrap_or_default();
    if !error.problems.is_empty() || !schema::is_field(top_level_field) {
        return error;
    }
    let problem = Problem {
        code: error.code.clone().unwrap_or_default(),
        field: error.field.clone(),
        message: error.message_without_field().into(),
        fix: error.fix.clone(),
        ..Problem::default()
    };
    WebError { problems: vec![problem], ..error }
}

/// Gives each problem that has no line number the line of its field in the job file.
fn add_line_numbers(mut error: WebError, text: &str) -> WebError {
    if let Ok(root) = job_file::parse(text) {
        for problem in error.problems.iter_mut().filter(|problem| problem.line == 0) {
            problem.line = job_file::line_of(&root, &problem.field);
        }
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::StatusCode;

    fn clone_request(original_yaml: &str, has_code: bool, text: &str) -> Result<v1::SubmitRequest> {
        let original = v1::GetJobResponse {
            spec: JobSpec::from_yaml(original_yaml).unwrap().to_json(),
            code: has_code.then(v1::CodeRef::default),
            ..Default::default()
        };
        let mut request = v1::SubmitRequest { spec: text.into(), ..Default::default() };
        let is_clone = true;
        add_inherited_parts(&mut request, &validate(text, is_clone)?, original).map(|()| request)
    }

    #[test]
    fn a_refused_field_of_the_job_becomes_a_problem() {
        let problems = |status, message: &str, field: &str| -> Vec<String> {
            let problems =
                with_field_problem(WebError::new(status, message, "").in_field(field)).problems;
            problems
                .iter()
                .map(|problem| format!("{}|{}", problem.field, problem.message))
                .collect()
        };
        let invalid = StatusCode::BAD_REQUEST;
        assert_eq!(problems(invalid, "env.A: bad: very", "env.A"), ["env.A|bad: very"]);
        assert_eq!(problems(invalid, "too many", "nodes"), ["nodes|too many"]);
        assert_eq!(problems(invalid, "request_id: short", "request_id"), [""; 0]);
        assert_eq!(problems(StatusCode::NOT_FOUND, "secrets: no hub", ""), [""; 0]);
    }

    #[test]
    fn a_clone_gets_the_code_and_the_hidden_values_that_it_has_not_changed() {
        let original = "command: a\ncode: .\nenv: {A_TOKEN: one, B_TOKEN: two}";
        let text = "command: b\ncode: .\nenv: {A_TOKEN: '***', B_TOKEN: new, STARS: '***'}";
        let has_code = true;
        let request = clone_request(original, has_code, text).unwrap();
        let spec = JobSpec::from_yaml(&request.spec).unwrap();
        let values = ["A_TOKEN", "B_TOKEN", "STARS"].map(|name| variable(&spec, name).unwrap());
        assert_eq!(values, ["one", "new", "***"]);
        assert!(request.code.is_some());
        assert!(clone_request(original, has_code, "command: b").unwrap().code.is_none());
    }

    #[test]
    fn a_clone_reports_the_parts_that_it_cannot_inherit() {
        let original = "command: a\ncode: .\nenv: {A_TOKEN: '***'}";
        let codes = |has_code, text| {
            let problems = clone_request(original, has_code, text).unwrap_err().problems;
            problems.into_iter().map(|problem| problem.code).collect::<Vec<_>>()
        };
        // The original's code is unavailable, and the value of `A_TOKEN` is hidden from this user.
        let expected_codes = [ErrorCode::CodeMissing, ErrorCode::NotAllowed];
        assert_eq!(codes(false, original), expected_codes.map(|code| code.to_string()));
        // Another `code` directory would need an upload.
        assert_eq!(codes(true, "command: a\ncode: src"), [ErrorCode::InvalidArgument.to_string()]);
    }
}
