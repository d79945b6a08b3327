//! Reads the details of jobs that take several calls.

use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use crate::metrics;
use crate::pages::{Rows, all_pages};
use crate::select::resolve_one;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_common::spec::JobSpec;
use yard_common::spec::storage::Output;
use yard_present::json::JobDetails;
use yard_present::output::Item;
use yard_present::view::{self, diff::Side, history::Run, state::has_ended};
use yard_proto::v1;

/// How long [`details`] waits for nodes that are still collecting the files of a finished job.
const COLLECTION_WAIT: Duration = Duration::from_secs(1);

/// A job as `yard show` prints it.
///
/// # Errors
/// If the job is unknown, or no coordinator answers.
pub async fn details(cluster: &Cluster, job_id: u64) -> Result<Item, Error> {
    let JobData { answer, latest, outputs, task, warnings, series } =
        read_job(cluster, job_id).await?;
    let mut item = view::job_details::item(answer, &latest, &outputs, task.as_ref(), &warnings);
    if let Some(attempt) = last_attempt(&latest) {
        view::utilization::add(&mut item, attempt, &series);
    }
    Ok(item)
}

/// A job as `yard show -o json` prints it.
///
/// # Errors
/// If the job is unknown, or no coordinator answers.
pub async fn typed_details(cluster: &Cluster, job_id: u64) -> Result<JobDetails, Error> {
    let JobData { answer, latest, outputs, task, warnings, series } =
        read_job(cluster, job_id).await?;
    let measure = |attempt| view::utilization::measure(attempt, &series);
    Ok(JobDetails {
        utilization: last_attempt(&latest).and_then(measure),
        ..JobDetails::new(&answer, &latest.attempts, &outputs, task.as_ref(), &warnings)
    })
}

/// The responses from which the details of a job are built.
struct JobData {
    answer: v1::GetJobResponse,
    latest: v1::AttemptsResponse,
    outputs: v1::ListOutputsResponse,
    task: Option<v1::TaskMetrics>,
    warnings: Vec<String>,
    /// The resource metrics of the last attempt.
    series: Vec<v1::MetricSeries>,
}

fn last_attempt(latest: &v1::AttemptsResponse) -> Option<&v1::Attempt> {
    latest.attempts.iter().max_by_key(|attempt| attempt.allocation_id)
}

async fn read_job(cluster: &Cluster, job_id: u64) -> Result<JobData, Error> {
    let page = v1::Page {
        size: u32::try_from(view::timeline::ATTEMPTS_SHOWN).unwrap_or(0),
        ..v1::Page::default()
    };
    let request = v1::AttemptsRequest { job_id, tasks: None, page: Some(page) };
    let latest = cluster.client.attempts(request).await?;
    let mut answer = cluster.client.job(v1::GetJobRequest { job_id }).await?;
    if let Some(search) = &mut answer.search {
        view::search::update(search, &metrics::latest_or_warn(cluster, &[job_id]).await);
    }
    let job = answer.job.clone().unwrap_or_default();
    let outputs = if job.archived {
        v1::ListOutputsResponse::default()
    } else {
        outputs(cluster, &job, &answer.spec, COLLECTION_WAIT).await
    };
    let mut warnings = match JobSpec::from_json(&answer.spec) {
        Ok(spec) if job.attempt > 0 || job.is_array => warnings(cluster, job_id, &spec).await,
        Ok(_) | Err(_) => Vec::new(),
    };
    // `yard results` has the metrics of an array.
    let has_metrics = !job.is_array && job.attempt > 0;
    let task =
        metrics::latest_or_warn(cluster, has_metrics.then_some(job_id).as_slice()).await.pop();
    warnings.extend(view::metrics::warnings(&task));
    let mut series = Vec::new();
    if let Some(attempt) = last_attempt(&latest) {
        let request = v1::ReadMetricsRequest {
            job_id,
            tasks: attempt.tasks,
            attempt: attempt.attempt,
            names: vec!["system/*".into()],
            points_max: 200,
            ..Default::default()
        };
        // Coordinators before 0.6.0 record no metrics.
        series = cluster.client.metrics(request).await.unwrap_or_default().series;
    }
    Ok(JobData { answer, latest, outputs, task, warnings, series })
}

/// The state of a word, in any case.
///
/// # Errors
/// If no state has this name.
pub fn state(word: &str) -> Result<i32, Error> {
    let name = format!("JOB_STATE_{}", word.trim().to_uppercase());
    let found = v1::JobState::from_str_name(&name);
    let found = found.filter(|state| *state != v1::JobState::Unspecified);
    let hint = "valid states: queued, preparing, running, stopping, succeeded, failed, cancelled";
    let bad = || Error::invalid(format!("unknown job state {word:?}"), hint);
    found.map(i32::from).ok_or_else(bad)
}

/// The warnings of a job's last attempt. A job that cannot have any costs no call.
pub async fn warnings(cluster: &Cluster, job_id: u64, spec: &JobSpec) -> Vec<String> {
    let is_gang = spec.nodes.max() > 1 || !spec.roles.is_empty();
    let has_progress = spec.search.is_some() || spec.batch.is_some();
    if spec.notify.is_empty()
        && !is_gang
        && !has_progress
        && spec.resources.gpu_request().parts() == 0
        && spec.checkpoint.as_ref().is_none_or(|it| it.signal.is_none())
    {
        return Vec::new();
    }
    // The rest of the output is useful without them.
    let answer = cluster.client.explain(v1::ExplainRequest { job_id, task_index: None }).await;
    let explanation = answer.ok().and_then(|answer| answer.explanation).unwrap_or_default();
    let warnings = view::remark::warnings(&explanation);
    // Workers report skipped files with their metrics.
    let workers =
        metrics::latest_or_warn(cluster, spec.batch.as_ref().map(|_| job_id).as_slice()).await;
    warnings.map(yard_present::text::harmless).chain(view::metrics::warnings(&workers)).collect()
}

/// All attempts of a job, newest first.
///
/// # Errors
/// If the job is unknown, or no coordinator answers.
pub async fn attempts(cluster: &Cluster, job_id: u64) -> Result<Rows<v1::Attempt>, Error> {
    all_pages(
        |it| cluster.notify(it),
        |page| async move {
            let request =
                v1::AttemptsRequest { job_id, page: Some(page), ..v1::AttemptsRequest::default() };
            let answer = cluster.client.attempts(request).await?;
            Ok((answer.attempts, answer.page))
        },
    )
    .await
}

/// The tasks of a job in these states; none: in all.
///
/// # Errors
/// If the job is unknown, or no coordinator answers.
pub async fn task_runs(
    cluster: &Cluster,
    job_id: u64,
    states: &[i32],
) -> Result<Vec<v1::TaskRun>, Error> {
    let request = v1::ListTasksRequest { job_id, states: states.to_vec(), ..Default::default() };
    let Rows { rows: runs, .. } = all_pages(
        |it| cluster.notify(it),
        |page| {
            let request = v1::ListTasksRequest { page: Some(page), ..request.clone() };
            async move {
                let answer = cluster.client.tasks(request).await?;
                Ok((answer.runs, answer.page))
            }
        },
    )
    .await?;
    Ok(runs)
}

/// A job or a task, as one side of a comparison.
///
/// # Errors
/// If the job is unknown, or no coordinator answers.
pub async fn side(cluster: &Cluster, selector: &str) -> Result<Side, Error> {
    let chosen = resolve_one(cluster, selector).await?;
    let job_id = chosen.job;
    let index = chosen.only_task()?;
    let details = cluster.client.job(v1::GetJobRequest { job_id }).await?;
    let mut side = Side { label: chosen.to_string(), details, ..Side::default() };
    if let Some(first) = index {
        let request = v1::ListTasksRequest {
            job_id,
            tasks: Some(v1::TaskRange { first, len: 1 }),
            ..Default::default()
        };
        let missing = || Error::new(ErrorKind::NotFound, format!("there is no task {chosen}"), "");
        side.task = Some(cluster.client.tasks(request).await?.runs.pop().ok_or_else(missing)?);
    }
    let is_array = side.details.job.as_ref().is_some_and(|job| job.is_array);
    if is_array && index.is_none() {
        cluster.note(format!("to compare the metrics of an array, select a task: '{job_id}[N]'"));
    }
    for task in metrics::latest_or_warn(cluster, &[job_id]).await {
        side.packages.extend(task.packages);
        if !is_array || index == Some(task.task) {
            side.values = task.values;
        }
    }
    Ok(side)
}

/// The first `count_max` tasks of a job, with their parameters.
///
/// # Errors
/// If the job is unknown, or no coordinator answers.
pub async fn runs_of<'a>(
    cluster: &Cluster,
    job: &'a v1::Job,
    count_max: usize,
) -> Result<Vec<Run<'a>>, Error> {
    if !job.is_array {
        return Ok(vec![Run { job, task: None, parameters: BTreeMap::new() }]);
    }
    let details = cluster.client.job(v1::GetJobRequest { job_id: job.id }).await?;
    let spec = JobSpec::from_json(&details.spec).ok();
    let mut runs = Vec::new();
    if spec.is_none() {
        cluster.note(format!("cannot read the parameters of job {}; upgrade this client", job.id));
    }
    for group in task_runs(cluster, job.id, &[]).await? {
        let range = group.tasks.unwrap_or_default();
        for task in
            (range.first..range.first.saturating_add(range.len)).take(count_max - runs.len())
        {
            let parameters = view::results::parameters(&details, spec.as_ref(), task);
            runs.push(Run { job, task: Some((task, group.state)), parameters });
        }
    }
    let missing = (job.task_count as usize).saturating_sub(runs.len());
    if missing > 0 {
        cluster.note(format!("{missing} further tasks of job {} are not shown", job.id));
    }
    Ok(runs)
}

/// The outputs of a job's last attempt, and the undeclared files of all attempts. For an array,
/// only the outputs that need attention. A failure is returned as a row without a name. Nodes that
/// are still collecting files get up to `wait`.
pub async fn outputs(
    cluster: &Cluster,
    job: &v1::Job,
    spec: &str,
    wait: Duration,
) -> v1::ListOutputsResponse {
    let Ok(spec) = JobSpec::from_json(spec) else { return Default::default() };
    let until = Instant::now() + wait;
    let mut pause = Duration::from_millis(5);
    loop {
        let found = list_outputs(cluster, job, &spec).await.unwrap_or_else(|failure| {
            let outputs = vec![v1::JobOutput { problem: failure.message, ..Default::default() }];
            v1::ListOutputsResponse { outputs, ..Default::default() }
        });
        if found.busy_nodes.is_empty() || !has_ended(job) || Instant::now() + pause > until {
            return found;
        }
        sleep(pause).await;
        pause *= 2;
    }
}

async fn list_outputs(
    cluster: &Cluster,
    job: &v1::Job,
    spec: &JobSpec,
) -> Result<v1::ListOutputsResponse, Error> {
    let has_outputs = spec.outputs.0.values().any(Output::is_stored);
    let has_temporary_workdir = spec.code.is_some() || spec.container().is_some();
    let request = |warnings_only| v1::ListOutputsRequest {
        job_id: job.id,
        warnings_only,
        ..Default::default()
    };
    let mut found = v1::ListOutputsResponse::default();
    if job.attempt == 0 {
        return Ok(found);
    }
    if job.is_array && (has_outputs || has_temporary_workdir) {
        return Ok(cluster.client.outputs(request(true)).await?);
    }
    if has_outputs || has_temporary_workdir && has_ended(job) {
        found = cluster.client.outputs(request(false)).await?;
    }
    if has_temporary_workdir && job.attempt > 1 {
        found.undeclared = cluster.client.outputs(request(true)).await?.undeclared;
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_are_read_in_any_case() {
        assert_eq!(state("running").unwrap(), i32::from(v1::JobState::Running));
        assert_eq!(state(" Failed ").unwrap(), i32::from(v1::JobState::Failed));
        for bad in ["", "unspecified", "done"] {
            assert_eq!(state(bad).unwrap_err().kind, ErrorKind::Invalid, "{bad}");
        }
    }
}
