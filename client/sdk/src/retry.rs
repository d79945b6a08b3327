//! Submits a finished job again, or only its missing work, optionally with other fields or code.
//! [`clone_job`] prepares such a job for editing instead.

mod batch;
mod clone;
mod code;
mod rehearsal;
mod settings;
mod start;
mod trials;

pub use clone::{CloneScope, CloneSelection, ClonedJob, clone_job};
pub use rehearsal::submit_rehearsal;
pub use settings::COPY_LABEL;
pub use start::{StartChoice, find_start_choice, start_choices};

use crate::cluster::Cluster;
use crate::code::{BUNDLE_MISSING_ERROR, CodeBundle};
use crate::draft::{JobFields, change_fields};
use crate::error::{Error, ErrorKind};
use crate::hints::edit_command;
use crate::key_order;
use crate::notice::Notice;
use crate::select::{resolve, resolve_one};
use bytes::Bytes;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use yard_client::new_request_id;
use yard_common::id::TaskRange;
use yard_common::limits::SPEC_ENTRIES_MAX;
use yard_common::spec::JobSpec;
use yard_common::spec::policy::CheckpointMode;
use yard_present::text;
use yard_present::view::state::has_ended;
use yard_proto::convert::request_id_to_bytes;
use yard_proto::v1;
use yard_runtime::digest::Sha256;

/// The feature level from which a retry inherits the tasks that it does not repeat.
const WHOLE_RETRIES_LEVEL: u32 = 32;
/// The label of the jobs of the Python SDK's `map`, whose tasks know their items.
const MAP_LABEL: &str = "yard-map";

/// The arguments of [`retry`].
#[derive(Clone, Debug, Default)]
pub struct RetryOptions {
    /// A selector of the job, or of some of its tasks.
    pub job: String,
    /// Whether to repeat only the tasks, or the items of a batch scoring job, that failed. Unless
    /// the job has succeeded, that includes those that were cancelled.
    pub failed: bool,
    /// Selectors of jobs that must succeed first.
    pub after: Vec<String>,
    /// A directory that replaces the job's code. The job's attached files are kept.
    pub code: Option<PathBuf>,
    /// Files to attach. Each replaces the job's attached file of the same name.
    pub attach: Vec<PathBuf>,
    /// New values for the most common job fields, except for `code` and `workspace`.
    pub fields: JobFields,
    /// New values of the form `FIELD=VALUE`. They take precedence over `fields`.
    pub set: Vec<String>,
    /// Adds this many trials to a search, instead of repeating it.
    pub trials: Option<u32>,
    /// The name of one of the job's [`start_choices`]; by default, the first.
    pub start: Option<String>,
}

/// A new job that repeats an old one.
#[derive(Clone, Debug)]
pub struct SubmittedRetry {
    /// The coordinator's response.
    pub response: v1::SubmitResponse,
    /// The id of the job that this is a retry of.
    pub of: u64,
    /// A human-readable summary in one line.
    pub summary: String,
}

/// Submits a finished job again. If the selected tasks form more ranges than one spec allows, it
/// submits several jobs. Calls `on_submitted` for each new job.
///
/// # Errors
/// If the job has not finished, or the cluster refuses a new one.
pub async fn retry(
    cluster: &Cluster,
    options: &RetryOptions,
    on_submitted: impl FnMut(SubmittedRetry),
) -> Result<(), Error> {
    retry_with_request_id(cluster, options, None, on_submitted).await
}

/// Like [`retry`]. `request_id` is any unique text: repeating a retry with the same text returns
/// the same new jobs.
///
/// # Errors
/// As for [`retry`].
pub async fn retry_with_request_id(
    cluster: &Cluster,
    options: &RetryOptions,
    request_id: Option<&str>,
    mut on_submitted: impl FnMut(SubmittedRetry),
) -> Result<(), Error> {
    let selected_job = resolve_one(cluster, &options.job).await?;
    let job_id = selected_job.job;
    let response = settings::load_original(cluster, job_id).await?;
    let job = response.job.clone().unwrap_or_default();
    check_has_finished(&job, job_id, options)?;
    check_no_hidden_values(&response.spec, &job)?;
    let dependency_ids = resolve_dependencies(cluster, options).await?;
    if dependency_ids.is_empty() {
        check_no_task_was_blocked(cluster, options, &job, &selected_job.tasks).await?;
    }
    let search = response.search.as_ref();
    let partly_retried_search = search.filter(|_| options.failed || !selected_job.tasks.is_empty());
    let selects_all_failed = selected_job.tasks.is_empty();
    let tasks = match partly_retried_search {
        Some(search) => {
            trials::select(cluster, &job, search, &response.spec, &selected_job.tasks, options)
                .await?
        }
        None if options.failed && response.batch.is_none() => {
            require_failed_tasks(cluster, &job, selected_job.tasks).await?
        }
        None => selected_job.tasks,
    };
    let is_partial_array = !tasks.is_empty() && search.is_none();
    let inherits_tasks = is_partial_array && can_inherit_tasks(cluster, &response, &tasks).await?;
    // A spec may list only a limited number of ranges, and scattered failures may need more. So
    // each chunk of ranges becomes one job. An empty chunk stands for all tasks.
    let mut range_chunks: Vec<&[TaskRange]> = tasks.chunks(SPEC_ENTRIES_MAX).collect();
    if range_chunks.is_empty() || inherits_tasks {
        range_chunks = vec![&tasks];
    }
    let (spec, fields) = spec_and_changes(cluster, &response.spec, &job, options).await;
    let spec = match options.trials {
        Some(count) => trials::spec_with_new_trials(&spec, job_id, count)?,
        None if partly_retried_search.is_some() => trials::spec_with_retries(&spec, job_id, &tasks),
        None => trials::spec_without_retries(cluster, spec),
    };
    let spec_for = |range_chunk: &&[TaskRange]| {
        let spec = if inherits_tasks {
            let selection = (!selects_all_failed).then_some(*range_chunk);
            with_retry_of(&retry_spec(&spec, &[], &dependency_ids)?, job_id, selection)
        } else {
            retry_spec(&spec, range_chunk, &dependency_ids)?
        };
        change_fields(key_order::restore(spec, &response.spec), &fields, &options.set)
    };
    let specs = range_chunks.iter().map(spec_for).collect::<Result<Vec<String>, Error>>()?;
    let replacement = code::replacement(cluster, &response, &specs[0], &tasks, options).await?;
    let new_bundle = replacement.as_ref().map(|replacement| &replacement.bundle);
    if new_bundle.is_none() && response.code.is_some() {
        let message = format!("this runs the code of job {job_id}");
        cluster.emit_retry_note(&message, "--code DIR uploads current files");
    }
    if let Some(bundle) = new_bundle {
        trials::warn_of_other_code(cluster, &spec, response.code.as_ref(), &bundle.code);
    }
    for (mut spec, range_chunk) in specs.into_iter().zip(range_chunks) {
        if response.batch.is_some() {
            let new_code = new_bundle.map(|bundle| &bundle.code);
            spec = batch::continue_job(cluster, &response, &spec, options, new_code).await?;
        }
        let submit = |spec: String| {
            let spec = settings::with_copy_label(key_order::restore(spec, &response.spec), job_id);
            let code = response.code.clone();
            submit_retry(cluster, request_id, spec, code, new_bundle, &job, range_chunk)
        };
        on_submitted(submit_at_start(cluster, &response, options, request_id, spec, submit).await?);
    }
    Ok(())
}

/// The spec to retry, and the fields that are still to be changed in it. A job with roles or
/// alternatives has several amounts of memory, which are changed here.
async fn spec_and_changes(
    cluster: &Cluster,
    spec: &str,
    job: &v1::Job,
    options: &RetryOptions,
) -> (String, JobFields) {
    let spec = with_explicit_isolation(spec, job);
    let fields = options.fields.clone();
    let Some(memory) = &fields.memory else { return (spec, fields) };
    let granted_bytes = settings::granted_memory(cluster, job).await;
    match settings::with_memory_of_groups(&spec, memory, &granted_bytes) {
        Some(spec) => (spec, JobFields { memory: None, ..fields }),
        None => (spec, fields),
    }
}

/// Submits `spec` with `submit`, so that the new job starts where `options` says.
async fn submit_at_start<F: Future<Output = Result<SubmittedRetry, Error>>>(
    cluster: &Cluster,
    original: &v1::GetJobResponse,
    options: &RetryOptions,
    request_id: Option<&str>,
    spec: String,
    submit: impl Fn(String) -> F,
) -> Result<SubmittedRetry, Error> {
    let job = original.job.clone().unwrap_or_default();
    let Some(name) = &options.start else {
        return submit_resuming_if_possible(cluster, &job, options, spec, submit).await;
    };
    let choice = find_start_choice(start_choices(cluster, original, None).await, name)?;
    // One request may retry several jobs, and each needs its own directory.
    let request_id = request_id.map(|text| format!("{text} {}", job.id));
    let mut submitted = submit(choice.apply(&spec, request_id.as_deref())).await?;
    submitted.summary += &format!(", and will {}", choice.description);
    Ok(submitted)
}

/// Whether the new job of an array can have all tasks, and inherit those that it does not repeat.
/// Otherwise it has only `tasks`.
async fn can_inherit_tasks(
    cluster: &Cluster,
    original: &v1::GetJobResponse,
    tasks: &[TaskRange],
) -> Result<bool, Error> {
    let can_inherit = original.batch.is_none()
        && original.job.as_ref().is_some_and(|job| job.is_array && !job.archived)
        && cluster.client.status(v1::StatusRequest { brief: true }).await?.feature_level
            >= WHOLE_RETRIES_LEVEL;
    if !can_inherit && let Ok(spec) = JobSpec::from_json(&original.spec) {
        check_task_count_is_unused(&spec, tasks)?;
    }
    Ok(can_inherit)
}

/// Refuses a job with only `tasks` of an array, if that lowers `YARD_TASK_COUNT`. A program that
/// divides its data by that count would process the wrong data without failing.
fn check_task_count_is_unused(original_spec: &JobSpec, tasks: &[TaskRange]) -> Result<(), Error> {
    let has_parameters = !original_spec.parameters(0).is_empty();
    let is_map = original_spec.labels.keys().any(|label| label.as_str() == MAP_LABEL);
    let is_plain_array = !has_parameters && !is_map && original_spec.batch.is_none();
    let selected_count: u32 = tasks.iter().map(|range| range.len).sum();
    let original_count = original_spec.task_count().unwrap_or(0);
    if !is_plain_array || selected_count >= original_count {
        return Ok(());
    }
    let message = format!(
        "cannot repeat only some tasks, since YARD_TASK_COUNT would no longer be {original_count}: \
         the job is archived, or the cluster is below feature level {WHOLE_RETRIES_LEVEL}"
    );
    Err(Error::new(ErrorKind::Refused, message, "repeat all tasks, or submit an array yourself"))
}

/// Makes the job in `spec` complete the array `job_id`. Without a `selection`, it repeats the tasks
/// that did not succeed.
fn with_retry_of(spec: &str, job_id: u64, selection: Option<&[TaskRange]>) -> String {
    let mut fields: Value = serde_json::from_str(spec).unwrap_or_default();
    fields["retry_of"] = json!({ "job": job_id });
    if let Some(tasks) = selection {
        fields["retry_of"]["tasks"] = format_ranges(tasks).into();
        // The failures that the job inherits must not cancel the selected tasks.
        if let Some(array) = fields.get_mut("array").and_then(Value::as_object_mut) {
            array.remove("max_failures");
        }
    }
    fields.to_string()
}

/// Submits `spec` with `submit`. If the original job uses managed checkpoints and did not succeed,
/// the new job continues from its newest checkpoint, and the user gets a note. If that is not
/// possible, because the job is a search or has no checkpoint, the user gets an explanation. A
/// `checkpoint.from` in `options` takes precedence.
async fn submit_resuming_if_possible<F: Future<Output = Result<SubmittedRetry, Error>>>(
    cluster: &Cluster,
    original_job: &v1::Job,
    options: &RetryOptions,
    spec: String,
    submit: impl Fn(String) -> F,
) -> Result<SubmittedRetry, Error> {
    let job_id = original_job.id;
    let checkpoint = JobSpec::from_json(&spec).ok().and_then(|parsed| parsed.checkpoint.clone());
    let sets_source = options.set.iter().any(|setting| setting.starts_with("checkpoint.from="));
    let may_resume = !sets_source && original_job.state() != v1::JobState::Succeeded;
    let Some(checkpoint) = checkpoint.filter(|_| may_resume) else { return submit(spec).await };
    if !checkpoint.is_managed() {
        if checkpoint.mode == CheckpointMode::Published && original_job.checkpoint.is_some() {
            cluster.emit_warning(format!(
                "the new job does not continue from job {job_id}, because each job has its own \
                 checkpoints in {}",
                checkpoint.dir
            ));
        }
        return submit(spec).await;
    }
    let mut fields: Value = serde_json::from_str(&spec).unwrap_or_default();
    if fields.get("search").is_some() {
        cluster.emit_note(format!(
            "the new trials do not continue from the checkpoints of job {job_id}; to continue one \
             trial, submit a job with --set 'checkpoint.from={job_id}[TRIAL]'"
        ));
        return submit(spec).await;
    }
    let earlier_source = fields["checkpoint"]["from"].take();
    // That field selects a checkpoint of the earlier source.
    fields["checkpoint"].as_object_mut().and_then(|checkpoint| checkpoint.remove("from_step"));
    fields["checkpoint"]["from"] = job_id.to_string().into();
    let problem = if original_job.archived {
        "is archived, and has no checkpoint"
    } else {
        match submit(fields.to_string()).await {
            Err(error) if error.kind == ErrorKind::NotFound => "has no checkpoint",
            result => {
                let note = format!(
                    "the new job continues from the newest checkpoint of job {job_id}; to start \
                     from the beginning, submit the job file again"
                );
                return result.inspect(|_| cluster.emit_note(note));
            }
        }
    };
    let start = match earlier_source.as_str() {
        Some(source) => format!("that of job {source}"),
        None => "the beginning".into(),
    };
    let warning = format!("job {job_id} {problem}, so the new job starts from {start}");
    submit(spec).await.inspect(|_| cluster.emit_warning(warning))
}

/// Fails if the job has not finished yet.
fn check_has_finished(job: &v1::Job, job_id: u64, options: &RetryOptions) -> Result<(), Error> {
    if has_ended(job) {
        return Ok(());
    }
    let message = format!(
        "cannot retry job {job_id}: it is {}, and has not finished",
        text::job_state(job.state)
    );
    let mut fix = format!("yard wait {job_id}; or cancel it: yard cancel {job_id}");
    if options.code.is_some() && job.state() == v1::JobState::Running {
        fix.push_str(&format!("; or edit its code in place: {}", edit_command(job_id)));
    }
    Err(Error::new(ErrorKind::Refused, message, fix))
}

/// The job's spec, with an explicit isolation class. The stored spec omits the class if it is
/// `fenced`. The new job would then get the pool's default class, which may have changed since the
/// old job was submitted.
fn with_explicit_isolation(spec: &str, job: &v1::Job) -> String {
    let is_fenced = job.isolation() == v1::IsolationClass::Fenced;
    match JobSpec::from_json(spec) {
        Ok(parsed_spec) if is_fenced => parsed_spec.to_json_with_isolation(),
        _ => spec.to_string(),
    }
}

/// The ids of the `--after` jobs.
async fn resolve_dependencies(
    cluster: &Cluster,
    options: &RetryOptions,
) -> Result<Vec<u64>, Error> {
    let selected_jobs = resolve(cluster, &options.after).await?;
    selected_jobs.iter().map(|job| job.whole_job_id("retry --after")).collect()
}

/// Fails if a selected task never ran because of a failed dependency, which its retry would ignore.
async fn check_no_task_was_blocked(
    cluster: &Cluster,
    options: &RetryOptions,
    job: &v1::Job,
    selected_tasks: &[TaskRange],
) -> Result<(), Error> {
    let is_blocked = |cause: Option<v1::ExitCause>| {
        cause.is_some_and(|cause| cause.kind() == v1::ExitKind::DependencyFailed)
    };
    let mut subject = format!("job {}", job.id);
    let mut example = job.id.to_string();
    if job.is_array && !job.archived && job.attempt > 0 {
        let tasks = failed_tasks(cluster, job, selected_tasks, is_blocked).await?;
        let Some(first_range) = tasks.first() else { return Ok(()) };
        let noun = if tasks.len() == 1 && first_range.len == 1 { "task" } else { "tasks" };
        subject = format!("{noun} {} of {subject}", format_ranges(&tasks));
        example = text::shell_quote(&text::job_selector(job.id, Some(first_range.first)));
    } else if !is_blocked(job.cause) {
        return Ok(());
    } else if job.attempt > 0 {
        subject = format!("some tasks of {subject}");
    }
    let message = format!("{subject} never ran: a dependency was not satisfied");
    let selector = match selected_tasks {
        [] => job.id.to_string(),
        tasks => format!("'{}[{}]'", job.id, format_ranges(tasks)),
    };
    let flag = if options.failed { " --failed" } else { "" };
    let hint = format!(
        "`yard why {example}` shows the dependency; then: yard retry {selector}{flag} --after JOB"
    );
    let fix = "submit a copy that waits for another job";
    Err(Error::new(ErrorKind::Refused, message, fix).with_cli_hint(hint))
}

/// Fails if the spec has values that are hidden from this user because another user owns the job.
/// The new job would run with `***` instead of the real values.
fn check_no_hidden_values(spec: &str, job: &v1::Job) -> Result<(), Error> {
    let Ok(spec) = JobSpec::from_json(spec) else { return Ok(()) };
    let hidden_names = spec.hidden_fields();
    if hidden_names.is_empty() {
        return Ok(());
    }
    let names = hidden_names.join(", ");
    let owner = &job.owner;
    let message = format!("only {owner} can read {names} of job {}", job.id);
    Err(Error::new(ErrorKind::Denied, message, format!("ask {owner} to retry the job")))
}

/// Submits one new job as a retry of `original_job`. `new_bundle`, if given, replaces `code`.
/// `tasks` is used only for the summary.
async fn submit_retry(
    cluster: &Cluster,
    request_id: Option<&str>,
    spec: String,
    code: Option<v1::CodeRef>,
    new_bundle: Option<&Arc<CodeBundle>>,
    original_job: &v1::Job,
    tasks: &[TaskRange],
) -> Result<SubmittedRetry, Error> {
    let format = v1::SpecFormat::Json.into();
    let request_id = derive_request_id(request_id, original_job.id, &spec);
    let workspace = original_job.workspace.clone();
    let request = v1::SubmitRequest {
        request_id,
        workspace,
        spec,
        format,
        code,
        retried_job_id: Some(original_job.id),
        ..Default::default()
    };
    let response = match crate::code::submit(cluster, request, new_bundle).await {
        Ok(response) => response,
        Err(error) if new_bundle.is_some() => return Err(error),
        Err(error) => return Err(explain_private_code(cluster, original_job, error).await),
    };
    crate::submit::report_prices(|notice| cluster.emit_notice(notice), &response);
    for warning in &response.warnings {
        cluster.emit_notice(Notice::RetryWarning(Box::new(warning.into())));
    }
    let tasks_suffix = match tasks {
        [] => String::new(),
        tasks => format!(": tasks {}", format_ranges(tasks)),
    };
    let new_job_id = response.job_id;
    let summary = format!(
        "job {new_job_id} ({}) submitted as a retry of job {}{tasks_suffix}",
        original_job.name, original_job.id
    );
    Ok(SubmittedRetry { response, of: original_job.id, summary })
}

/// Replaces the error about missing code with a clearer one if another user owns the job. The owner
/// is checked only after a failure, because the submission succeeds if this user has uploaded the
/// same files.
async fn explain_private_code(cluster: &Cluster, job: &v1::Job, error: Error) -> Error {
    if error.code.as_deref() != Some(BUNDLE_MISSING_ERROR) {
        return error;
    }
    let response = cluster.client.who_am_i(v1::WhoAmIRequest {}).await;
    let user = response.ok().and_then(|response| response.user);
    if user.is_none_or(|user| user.name == job.owner) {
        return error;
    }
    let owner = &job.owner;
    let message =
        format!("cannot run job {} again: only {owner} can use its uploaded code", job.id);
    let fix = format!("ask {owner} to run the job again, or upload your own copy of the code");
    Error { code: error.code, ..Error::new(ErrorKind::Denied, message, fix) }
}

/// The request id of one submission of a retry, derived from the caller's unique `text`. The id
/// also depends on the spec, because a retry may submit several jobs. Without a text, the id is
/// random.
fn derive_request_id(text: Option<&str>, original_job_id: u64, spec: &str) -> Bytes {
    let Some(text) = text else { return request_id_to_bytes(new_request_id()) };
    let mut hasher = Sha256::default();
    hasher.update(json!([text, original_job_id, spec]).to_string().as_bytes());
    Bytes::copy_from_slice(&hasher.finish()[..size_of::<u128>()])
}

/// The tasks that `--failed` selects. Fails if there are none.
async fn require_failed_tasks(
    cluster: &Cluster,
    job: &v1::Job,
    selected_tasks: Vec<TaskRange>,
) -> Result<Vec<TaskRange>, Error> {
    let job_id = job.id;
    let tasks = if job.is_array {
        failed_tasks(cluster, job, &selected_tasks, |_| true).await?
    } else {
        selected_tasks
    };
    let has_no_failures =
        if job.is_array { tasks.is_empty() } else { job.state() == v1::JobState::Succeeded };
    if has_no_failures {
        return Err(no_failures_error(job_id, "has no failed tasks"));
    }
    Ok(tasks)
}

/// The error for a retry of only the failed work of a job, which `problem` rules out.
fn no_failures_error(job_id: u64, problem: &str) -> Error {
    Error::new(ErrorKind::Refused, format!("job {job_id} {problem}"), "run the whole job again")
        .with_cli_hint(format!("omit --failed: yard retry {job_id}"))
}

/// The failed tasks with a matching cause among `selected_tasks`, or among all tasks if that list
/// is empty. Unless the job has succeeded, its cancelled tasks are missing too, and are included.
async fn failed_tasks(
    cluster: &Cluster,
    job: &v1::Job,
    selected_tasks: &[TaskRange],
    matches_cause: impl Fn(Option<v1::ExitCause>) -> bool,
) -> Result<Vec<TaskRange>, Error> {
    let mut states = vec![v1::TaskState::Failed.into()];
    if job.state() != v1::JobState::Succeeded {
        states.push(v1::TaskState::Cancelled.into());
    }
    let failed_ranges = crate::inspect::list_task_ranges(cluster, job.id, &states).await?;
    let is_selected = |task: &u32| {
        selected_tasks.is_empty() || selected_tasks.iter().any(|range| range.contains(*task))
    };
    let matching_ranges = failed_ranges.iter().filter(|range| matches_cause(range.cause));
    let tasks = matching_ranges.flat_map(|failed_range| {
        let range = failed_range.tasks.unwrap_or_default();
        range.first..range.first.saturating_add(range.len)
    });
    Ok(to_ranges(tasks.filter(is_selected).collect()))
}

fn to_ranges(tasks: BTreeSet<u32>) -> Vec<TaskRange> {
    let mut ranges: Vec<TaskRange> = Vec::new();
    for task in tasks {
        match ranges.last_mut() {
            Some(last_range) if last_range.first + last_range.len == task => last_range.len += 1,
            _ => ranges.push(TaskRange::between(task, task + 1)),
        }
    }
    ranges
}

fn format_ranges(tasks: &[TaskRange]) -> String {
    tasks.iter().map(TaskRange::to_string).collect::<Vec<_>>().join(",")
}

/// The spec of the new job, limited to `tasks` unless that list is empty. Tasks keep their indices
/// and parameters. The old job's start conditions are replaced by `dependency_ids`.
fn retry_spec(spec: &str, tasks: &[TaskRange], dependency_ids: &[u64]) -> Result<String, Error> {
    let parsed: Result<Value, _> = serde_json::from_str(spec);
    let Ok(Value::Object(mut fields)) = parsed else {
        return Err(Error::new(ErrorKind::Refused, "cannot read the job's spec", ""));
    };
    for start_condition in ["after", "not_before", "hold", "retry_of"] {
        fields.remove(start_condition);
    }
    if !dependency_ids.is_empty() {
        fields.insert("after".into(), json!({ "ok": dependency_ids }));
    }
    // A search names its trials in `search.retry_trials`.
    if fields.get("search").is_some_and(|search| search.get("retry_trials").is_some()) {
        return Ok(Value::Object(fields).to_string());
    }
    let fix_by_job_kind = [
        ("search", "the job is archived, and no longer has its trials; run the whole job again"),
        ("batch", "give the job without task indices: its retry scores only the missing items"),
    ];
    if let Some((field, fix)) =
        fix_by_job_kind.iter().find(|(field, _)| !tasks.is_empty() && fields.contains_key(*field))
    {
        return Err(Error::invalid(format!("cannot retry single tasks of a {field} job"), *fix));
    }
    if !tasks.is_empty() {
        // A sweep cannot omit tasks, but an array can. So convert the sweep to an array of the same
        // parameter combinations.
        if fields.remove("sweep").is_some() {
            fields.insert("array".into(), json!({ "each": parameter_rows(spec) }));
        }
        let Some(Value::Object(array)) = fields.get_mut("array") else {
            let fix = "give the job without task indices";
            return Err(Error::invalid("the job is not an array", fix));
        };
        array.insert("indices".into(), format_ranges(tasks).into());
    }
    Ok(Value::Object(fields).to_string())
}

/// The parameters of each task of the job, in index order.
fn parameter_rows(spec: &str) -> Value {
    let rows_json = JobSpec::from_json(spec).map(|spec| spec.parameter_rows_json());
    serde_json::from_str(&rows_json.unwrap_or_default()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed_retry_spec(yaml: &str, tasks: &[TaskRange], dependency_ids: &[u64]) -> JobSpec {
        let old_spec = JobSpec::from_yaml(yaml).unwrap();
        JobSpec::from_json(&retry_spec(&old_spec.to_json(), tasks, dependency_ids).unwrap())
            .unwrap()
    }

    #[test]
    fn retry_replaces_only_the_start_conditions() {
        let old_yaml =
            "command: x\nworkdir: /srv\nhold: true\nnot_before: +2h\nafter: { ok: [7] }\n";
        let without_conditions = JobSpec::from_yaml("command: x\nworkdir: /srv\n").unwrap();
        assert_eq!(parsed_retry_spec(old_yaml, &[], &[]), without_conditions);
        let with_dependency = parsed_retry_spec(old_yaml, &[], &[9]);
        let dependencies: Vec<_> = with_dependency.after.jobs().collect();
        assert_eq!(dependencies, [yard_common::id::JobId(9)]);
    }

    #[test]
    fn tasks_keep_their_index_and_their_parameters() {
        let tasks = [TaskRange::between(1, 2), TaskRange::between(3, 5)];
        let array = parsed_retry_spec("command: x\narray: 0-9%2\n", &tasks, &[]);
        assert_eq!(array.task_count(), Some(3));
        assert!(array.to_json().contains(r#""indices":"1,3-4","max_running":2"#));
        for yaml in [
            "command: x\nsweep: { lr: [1, 2], seed: 0..2 }\n",
            "command: x\narray: { each: [{lr: 1, seed: 0}, {lr: 1, seed: 1}, {lr: 1, seed: 2}, \
             {lr: 2, seed: 0}, {lr: 2, seed: 1}] }\n",
        ] {
            let retried = parsed_retry_spec(yaml, &tasks, &[]);
            assert_eq!(retried.task_count(), Some(3), "{yaml}");
            assert_eq!(retried.parameters(3), [("lr", "2".into()), ("seed", "0".into())], "{yaml}");
        }
        let single_task_spec = JobSpec::from_yaml("command: x\n").unwrap().to_json();
        assert_eq!(
            retry_spec(&single_task_spec, &tasks, &[]).unwrap_err().kind,
            ErrorKind::Invalid
        );
    }
}
