//! Retries trials of a search, or adds new ones. Either way, the new job extends the old one, and
//! so keeps its results.

use super::{RetryOptions, format_ranges, to_ranges};
use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::TaskRange;
use yard_common::limits::SPEC_ENTRIES_MAX;
use yard_common::spec::JobSpec;
use yard_proto::v1::{self, TrialState};

/// Selects the trials to run again: those of `selected_tasks`, or all if that list is empty.
/// `--failed` narrows the selection to the trials without a result. Fails if none is selected.
pub(super) async fn select(
    cluster: &Cluster,
    job: &v1::Job,
    search: &v1::SearchStatus,
    spec: &str,
    selected_tasks: &[TaskRange],
    options: &RetryOptions,
) -> Result<Vec<TaskRange>, Error> {
    let job_id = job.id;
    if options.trials.is_some() {
        let fix = format!("omit --trials, or the indices: yard retry {job_id} --trials N");
        return Err(Error::invalid("--trials adds new trials, and retries none", fix));
    }
    let any_state = &[];
    let task_ranges = crate::inspect::list_task_ranges(cluster, job_id, any_state).await?;
    let first_tasks = task_ranges.iter().map(|range| range.tasks.unwrap_or_default().first);
    let first_task = first_tasks.min().unwrap_or(0);
    let candidates = candidates(job, search, first_task, &retried_trials(spec));
    let mut selected_indices = selected_tasks.iter().flat_map(|range| range.indices());
    if let Some(task) = selected_indices.find(|task| !candidates.contains_key(task)) {
        let message = format!("job {job_id} has no trial {task}");
        let fix = format!("list the trials: yard results {job_id}");
        return Err(Error::new(ErrorKind::NotFound, message, fix));
    }
    let chosen_candidates = candidates.iter().filter(|(task, candidate)| {
        (selected_tasks.is_empty() || selected_tasks.iter().any(|range| range.contains(**task)))
            && (candidate.has_failed || !options.failed)
    });
    let indices: BTreeSet<u32> = chosen_candidates.map(|(_, candidate)| candidate.index).collect();
    let mut ranges = to_ranges(indices);
    if ranges.is_empty() {
        let fix = format!("name the trials to run again: yard retry '{job_id}[INDEX]'");
        let message = format!("job {job_id} has no failed trials");
        return Err(Error::new(ErrorKind::Refused, message, fix));
    }
    if ranges.len() > SPEC_ENTRIES_MAX {
        ranges.truncate(SPEC_ENTRIES_MAX);
        cluster.emit_warning(format!(
            "one job retries at most {SPEC_ENTRIES_MAX} ranges of trials; when the new job has \
             finished, retry the others from it"
        ));
    }
    cluster.emit_note(format!(
        "the new job keeps the results of job {job_id}, and numbers its trials from {}",
        first_task + job.task_count
    ));
    Ok(ranges)
}

/// The spec of a search that runs some trials of the finished search `job_id` again.
pub(super) fn spec_with_retries(spec: &str, job_id: u64, trials: &[TaskRange]) -> String {
    let mut spec: Value = serde_json::from_str(spec).unwrap_or_default();
    spec["search"]["retry_trials"] = format_ranges(trials).into();
    spec["search"]["extends"] = job_id.into();
    spec.to_string()
}

/// The spec of a retry that selects no trials. If the original job itself only retried some trials,
/// removes that restriction, so that the whole search runs again.
pub(super) fn spec_without_retries(cluster: &Cluster, spec: String) -> String {
    let mut fields: Value = serde_json::from_str(&spec).unwrap_or_default();
    let Some(search) = fields.get_mut("search").and_then(Value::as_object_mut) else { return spec };
    if search.remove("retry_trials").is_none() {
        return spec;
    }
    search.remove("extends");
    cluster
        .emit_retry_note("the whole search runs again", "--failed retries only its failed trials");
    fields.to_string()
}

/// Warns if the search in `spec` keeps earlier trials, and `new_code` differs from `old_code`.
pub(super) fn warn_of_other_code(
    cluster: &Cluster,
    spec: &str,
    old_code: Option<&v1::CodeRef>,
    new_code: &v1::CodeRef,
) {
    let base_search = JobSpec::from_json(spec).ok().and_then(|spec| spec.search.as_ref()?.extends);
    if let Some(job_id) = base_search
        && old_code.is_some_and(|old_code| old_code.tree != new_code.tree)
    {
        cluster.emit_warning(format!(
            "the trials that are kept from job {job_id} have run other code; to run all trials \
             with the same code, submit the job file again"
        ));
    }
}

/// The spec of a search that adds `trial_count` trials to the finished search `job_id`.
pub(super) fn spec_with_new_trials(
    spec: &str,
    job_id: u64,
    trial_count: u32,
) -> Result<String, Error> {
    let mut spec: Value = serde_json::from_str(spec).unwrap_or_default();
    let search = spec.get_mut("search").and_then(Value::as_object_mut);
    let Some(search) = search.filter(|search| search.contains_key("samples")) else {
        let message = format!("--trials: job {job_id} is not a random or TPE search");
        let fix = "omit --trials to run the whole job again, or use --failed for its failed tasks";
        return Err(Error::invalid(message, fix));
    };
    search.remove("retry_trials");
    search.insert("samples".into(), trial_count.into());
    search.insert("extends".into(), job_id.into());
    Ok(spec.to_string())
}

/// A trial that can be retried.
struct Candidate {
    /// The index by which `search.retry_trials` names the trial.
    index: u32,
    /// Whether `--failed` selects the trial.
    has_failed: bool,
}

/// The trials of a search, keyed by task index: those in `search.trials`, and the job's tasks that
/// never got parameters. The job's tasks are numbered from `first_task`. If the job is itself a
/// retry, `retried_trials` has the trial that each of its tasks retries, in order.
fn candidates(
    job: &v1::Job,
    search: &v1::SearchStatus,
    first_task: u32,
    retried_trials: &[u32],
) -> BTreeMap<u32, Candidate> {
    // In a search that has succeeded, trials were canceled on purpose: by a user, or by the budget.
    let is_incomplete = job.state() != v1::JobState::Succeeded;
    let mut candidates = BTreeMap::new();
    for position in 0..job.task_count {
        let task = first_task + position;
        // A task that never started has no parameters. If it was to retry an earlier trial, it
        // stands for that trial.
        let index = retried_trials.get(position as usize).copied().unwrap_or(task);
        candidates.insert(task, Candidate { index, has_failed: is_incomplete });
    }
    for trial in &search.trials {
        let has_failed = match trial.state() {
            TrialState::Failed => true,
            TrialState::Succeeded => trial.value.is_none(),
            TrialState::Cancelled => is_incomplete,
            TrialState::Unspecified
            | TrialState::Queued
            | TrialState::Running
            | TrialState::Paused
            | TrialState::Stopped => false,
        };
        candidates.insert(trial.task, Candidate { index: trial.task, has_failed });
    }
    candidates
}

/// The indices in a spec's `search.retry_trials`.
fn retried_trials(spec: &str) -> Vec<u32> {
    let Ok(spec) = JobSpec::from_json(spec) else { return Vec::new() };
    let indices = spec.search.iter().flat_map(|search| &search.retry_trials);
    indices.flat_map(|indices| indices.ranges()).flat_map(|range| range.indices()).collect()
}
