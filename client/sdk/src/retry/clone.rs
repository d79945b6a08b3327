//! Prepares a copy of a job, or of some of its tasks, for the user to edit. Unlike a retry, a clone
//! is not submitted here, and its original need not have finished.

use super::{RetryOptions, batch, failed_tasks, retry_spec, settings, trials};
use super::{check_task_count_is_unused, with_explicit_isolation};
use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use serde_json::{Map, Value, json};
use yard_common::id::{JobId, TaskRange};
use yard_common::limits::{SPEC_BYTES_MAX, SPEC_ENTRIES_MAX};
use yard_common::spec::policy::After;
use yard_common::spec::{JobFields, JobSpec};
use yard_present::view::state::has_ended;
use yard_proto::v1;

/// The settings of a search that also apply to a single trial.
const SINGLE_TRIAL_SETTINGS: [&str; 4] = ["metric", "goal", "rank_by", "pass"];

/// The tasks to clone. A job that is not an array is always cloned as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloneSelection {
    /// All tasks.
    All,
    /// The task or trial with this index. For a batch scoring job, the index is ignored, and all
    /// workers are cloned.
    Task(u32),
    /// The tasks, trials or batch items that failed. Unless the job has succeeded, that includes
    /// those that were cancelled.
    Failed,
}

/// The part of the original job that a clone runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CloneScope {
    /// The whole job.
    WholeJob,
    /// These tasks, with their indices and parameters.
    Tasks(Vec<TaskRange>),
    /// The parameters of this task or trial, as task 0.
    ParametersOf(u32),
    /// These trials, in a search that keeps the original's results.
    Trials(Vec<TaskRange>),
    /// The items of a batch scoring job that have no result.
    UnscoredItems,
}

/// A copy of a job that has not been submitted.
#[derive(Clone, Debug)]
pub struct ClonedJob {
    /// The original job. Submit the clone with its `code`, and in its workspace.
    pub original: v1::GetJobResponse,
    /// The clone's canonical spec. Confidential values are hidden unless the user owns the job.
    pub spec_json: String,
    /// The part of the original that the clone runs.
    pub scope: CloneScope,
    /// The original's dependencies that the clone does not have.
    pub dropped_dependencies: Vec<u64>,
}

/// Copies a job. The start conditions (`after`, `not_before` and `hold`) are kept only if the job
/// is still queued.
///
/// # Errors
/// If the job or the task does not exist, or no task has failed.
pub async fn clone_job(
    cluster: &Cluster,
    job_id: u64,
    selection: CloneSelection,
) -> Result<ClonedJob, Error> {
    let original = settings::load_original(cluster, job_id).await?;
    let job = original.job.clone().unwrap_or_default();
    let original_spec = parse_spec(&original.spec)?;
    let Selected { spec, scope } = match selection {
        CloneSelection::Task(task) if original_spec.search.is_some() => {
            select_trial(&original, task)?
        }
        CloneSelection::Task(task) if job.is_array && original_spec.batch.is_none() => {
            select_task(&original_spec, job_id, task)?
        }
        CloneSelection::Failed if job.is_array => {
            select_failed(cluster, &original, &original_spec).await?
        }
        CloneSelection::All | CloneSelection::Task(_) | CloneSelection::Failed => {
            select_all(&original_spec)?
        }
    };
    if let CloneScope::Tasks(tasks) = &scope
        && check_task_count_is_unused(&original_spec, tasks).is_err()
    {
        cluster.emit_warning(format!(
            "YARD_TASK_COUNT counts only the tasks of the clone; to keep it, run: yard retry \
             '{job_id}[{}]'",
            super::format_ranges(tasks)
        ));
    }
    let is_queued = job.state() == v1::JobState::Queued;
    let fields = JobFields {
        after: if is_queued { original_spec.after.clone() } else { After::NONE },
        not_before: original_spec.not_before.filter(|_| is_queued),
        hold: original_spec.hold && is_queued,
        retry_of: None,
        ..(*spec).clone()
    };
    let spec = JobSpec::from_fields(&fields).map_err(|_| unreadable_spec_error())?;
    // The coordinator has added the sources of checkpoints and batches to `after`, not the user.
    let is_source = |id: &JobId| {
        let checkpoint_source = original_spec.checkpoint.as_ref().and_then(|it| it.from.as_ref());
        checkpoint_source.is_some_and(|source| source.id() == Some(*id))
            || original_spec.batch.as_ref().is_some_and(|batch| batch.from.contains(id))
    };
    let dropped_jobs = original_spec.after.jobs().filter(|id| !is_queued && !is_source(id));
    let dropped_dependencies = dropped_jobs.map(|id| id.0).collect();
    let spec_json =
        settings::with_copy_label(with_explicit_isolation(&spec.to_json(), &job), job_id);
    Ok(ClonedJob { original, spec_json, scope, dropped_dependencies })
}

/// A spec that is limited to the selected tasks.
struct Selected {
    spec: JobSpec,
    scope: CloneScope,
}

fn unreadable_spec_error() -> Error {
    Error::new(ErrorKind::Refused, "cannot read the job's spec", "upgrade yard")
}

fn parse_spec(json: &str) -> Result<JobSpec, Error> {
    JobSpec::from_json(json).map_err(|_| unreadable_spec_error())
}

/// Selects all work. If the original only continued a batch scoring job or retried some trials, the
/// clone still scores all items or runs the whole search.
fn select_all(spec: &JobSpec) -> Result<Selected, Error> {
    let mut fields: JobFields = (**spec).clone();
    if let Some(batch) = &mut fields.batch {
        batch.from.clear();
        batch.rescore_failed = false;
    }
    if let Some(search) = fields.search.as_mut().filter(|search| search.retry_trials.is_some()) {
        search.retry_trials = None;
        search.extends = None;
    }
    let spec = JobSpec::from_fields(&fields).map_err(|_| unreadable_spec_error())?;
    Ok(Selected { spec, scope: CloneScope::WholeJob })
}

fn select_task(spec: &JobSpec, job_id: u64, task: u32) -> Result<Selected, Error> {
    let has_task = match spec.array.as_ref().and_then(|array| array.indices.as_ref()) {
        Some(indices) => indices.ranges().iter().any(|range| range.contains(task)),
        None => spec.task_count().is_some_and(|count| task < count),
    };
    if !has_task {
        let message = format!("job {job_id} has no task {task}");
        return Err(Error::new(ErrorKind::NotFound, message, "choose one of its tasks"));
    }
    // To keep its index, a task of a sweep needs an array with a row for every task. If the sweep
    // is too large for that, fall back to a sweep with only this task's parameters.
    select_tasks(spec, vec![TaskRange::one(task)]).or_else(|_| {
        let parameters = spec.typed_parameters(task).into_iter();
        let sweep = parameters.map(|(name, value)| (name, json!({"typed": [value.to_json()]})));
        let mut fields: Value = serde_json::from_str(&spec.to_json()).unwrap_or_default();
        fields["sweep"] = Value::Object(sweep.collect());
        let spec = parse_spec(&fields.to_string())?;
        Ok(Selected { spec, scope: CloneScope::ParametersOf(task) })
    })
}

fn select_tasks(spec: &JobSpec, tasks: Vec<TaskRange>) -> Result<Selected, Error> {
    let too_large_error = || {
        let message = "cannot select tasks: the sweep has too many combinations to list them";
        Error::new(ErrorKind::Refused, message, "clone one task, or the whole job")
    };
    if is_too_large_to_list(spec) {
        return Err(too_large_error());
    }
    let no_dependencies = &[];
    let json = retry_spec(&spec.to_json(), &tasks, no_dependencies)?;
    let spec = JobSpec::from_json(&json).map_err(|_| too_large_error())?;
    Ok(Selected { spec, scope: CloneScope::Tasks(tasks) })
}

/// Whether the parameters of all tasks of a sweep exceed the size limit of a spec. Stops adding up
/// their sizes at that limit, because the parameters could take gigabytes.
fn is_too_large_to_list(spec: &JobSpec) -> bool {
    let task_count = spec.task_count().filter(|_| spec.sweep.is_some()).unwrap_or(0);
    let mut total_bytes = 0;
    (0..task_count).flat_map(|task| spec.typed_parameters(task)).any(|(name, value)| {
        total_bytes += name.len() + value.to_text().len();
        total_bytes > SPEC_BYTES_MAX
    })
}

/// Makes a search of one trial, whose parameters the user can read and edit.
fn select_trial(original: &v1::GetJobResponse, task: u32) -> Result<Selected, Error> {
    let search = original.search.clone().unwrap_or_default();
    let Some(trial) = search.trials.iter().find(|trial| trial.task == task) else {
        let message = format!("the search has no parameters for trial {task}");
        let fix = "choose a trial that has started, or clone the whole search";
        return Err(Error::new(ErrorKind::NotFound, message, fix));
    };
    let to_parameter = |(index, (name, text)): (usize, (&String, &String))| {
        let typed_value = trial.json_values.get(index).map(|json| json!({"typed": [json]}));
        (name.clone(), typed_value.unwrap_or_else(|| json!([text])))
    };
    let parameters: Map<String, Value> =
        search.parameters.iter().zip(&trial.values).enumerate().map(to_parameter).collect();
    let mut fields: Value = serde_json::from_str(&original.spec).unwrap_or_default();
    if let Some(settings) = fields["search"].as_object_mut() {
        settings.retain(|key, _| SINGLE_TRIAL_SETTINGS.contains(&key.as_str()));
        settings.insert("params".into(), parameters.into());
    }
    Ok(Selected { spec: parse_spec(&fields.to_string())?, scope: CloneScope::ParametersOf(task) })
}

async fn select_failed(
    cluster: &Cluster,
    original: &v1::GetJobResponse,
    spec: &JobSpec,
) -> Result<Selected, Error> {
    let job = original.job.clone().unwrap_or_default();
    let refusal = |problem: &str| {
        let message = format!("cannot clone the failed tasks of job {}: {problem}", job.id);
        Error::new(ErrorKind::Refused, message, "clone one task, or the whole job")
    };
    if (spec.search.is_some() || spec.batch.is_some()) && !has_ended(&job) {
        return Err(refusal("the job has not finished"));
    }
    let options = RetryOptions { failed: true, ..RetryOptions::default() };
    let no_task_filter = &[];
    if spec.batch.is_some() {
        let new_code = None;
        let json =
            batch::continue_job(cluster, original, &original.spec, &options, new_code).await?;
        return Ok(Selected { spec: parse_spec(&json)?, scope: CloneScope::UnscoredItems });
    }
    if job.archived {
        return Err(refusal("the job is archived, and no longer has its tasks"));
    }
    if let Some(search) = &original.search {
        let trials =
            trials::select(cluster, &job, search, &original.spec, no_task_filter, &options).await?;
        let spec = parse_spec(&trials::spec_with_retries(&original.spec, job.id, &trials))?;
        return Ok(Selected { spec, scope: CloneScope::Trials(trials) });
    }
    let mut tasks = failed_tasks(cluster, &job, no_task_filter, |_| true).await?;
    if tasks.is_empty() {
        return Err(refusal("no task has failed"));
    }
    if let Some(first_omitted) = tasks.get(SPEC_ENTRIES_MAX) {
        cluster.emit_warning(format!(
            "a job lists at most {SPEC_ENTRIES_MAX} ranges of tasks, so the failed tasks from {} \
             on are omitted",
            first_omitted.first
        ));
        tasks.truncate(SPEC_ENTRIES_MAX);
    }
    select_tasks(spec, tasks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sweep_whose_parameters_exceed_a_spec_is_not_listed() {
        let sweep = |value_len| {
            let value = "x".repeat(value_len);
            JobSpec::from_yaml(&format!("command: a\nsweep: {{a: 0..1999, b: [{value}]}}")).unwrap()
        };
        assert!(!is_too_large_to_list(&sweep(1)));
        assert!(is_too_large_to_list(&sweep(200)));
        assert_eq!(select_task(&sweep(200), 8, 5).unwrap().scope, CloneScope::ParametersOf(5));
    }
}
