//! Reads job details that need several API calls.

use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use crate::metrics;
use crate::pages::{Rows, all_pages};
use crate::select::{SelectedJob, resolve_one};
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_common::spec::JobSpec;
use yard_common::spec::arguments::Arguments;
use yard_common::spec::storage::Output;
use yard_present::json::JobDetails;
use yard_present::output::Item;
use yard_present::view::{self, diff::ComparisonSide, history::Run, state::has_ended};
use yard_proto::v1;

/// How long [`read_job`] waits for nodes that are still collecting the files of a finished job.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// How many jobs [`runs_with_parameters`] reads concurrently.
const CONCURRENT_JOBS_MAX: usize = 16;

/// The details of a job as a printable [`Item`], for `yard show`.
///
/// # Errors
/// If the job is unknown, or no coordinator answers.
pub async fn job_details_item(cluster: &Cluster, job_id: u64) -> Result<Item, Error> {
    let JobData {
        job_response,
        latest_attempts,
        outputs,
        task_metrics,
        warnings,
        goodput,
        resource_usage,
    } = read_job(cluster, job_id).await?;
    let job = job_response.job.clone().unwrap_or_default();
    let mut item = view::job_details::details_item(
        job_response,
        &latest_attempts,
        &outputs,
        task_metrics.as_ref(),
        &warnings,
    );
    if let Some(goodput) = &goodput {
        view::goodput::add_to_job_details(&mut item, goodput, &job);
    }
    if let Some(attempt) = last_attempt(&latest_attempts) {
        view::utilization::add_to_job_details(&mut item, attempt, &resource_usage);
    }
    Ok(item)
}

/// The details of a job as the typed value that `yard show -o json` prints.
///
/// # Errors
/// If the job is unknown, or no coordinator answers.
pub async fn job_details(cluster: &Cluster, job_id: u64) -> Result<JobDetails, Error> {
    let JobData {
        job_response,
        latest_attempts,
        outputs,
        task_metrics,
        warnings,
        goodput,
        resource_usage,
    } = read_job(cluster, job_id).await?;
    let measure_utilization =
        |attempt| view::utilization::compare_with_request(attempt, &resource_usage);
    Ok(JobDetails {
        utilization: last_attempt(&latest_attempts).and_then(measure_utilization),
        goodput: goodput.as_ref().map(Into::into),
        ..JobDetails::new(
            &job_response,
            &latest_attempts.attempts,
            &outputs,
            task_metrics.as_ref(),
            &warnings,
        )
    })
}

/// The goodput of a job, or `None` if it has none. If the call fails, adds a message to `warnings`
/// and returns `None`.
pub async fn goodput(
    cluster: &Cluster,
    job_id: u64,
    warnings: &mut Vec<String>,
) -> Option<v1::Goodput> {
    match cluster.client.call(v1::GetGoodputRequest { job_id }).await {
        Ok(response) => response.goodput,
        Err(error) => {
            warnings.push(format!("cannot show the goodput: {}", Error::from(error).message));
            None
        }
    }
}

/// The responses from which the details of a job are built.
struct JobData {
    job_response: v1::GetJobResponse,
    latest_attempts: v1::AttemptsResponse,
    outputs: v1::ListOutputsResponse,
    task_metrics: Option<v1::TaskMetrics>,
    warnings: Vec<String>,
    goodput: Option<v1::Goodput>,
    /// The resource metrics of the last attempt, such as its CPU and memory use.
    resource_usage: Vec<v1::MetricSeries>,
}

fn last_attempt(latest_attempts: &v1::AttemptsResponse) -> Option<&v1::Attempt> {
    latest_attempts.attempts.iter().max_by_key(|attempt| attempt.allocation_id)
}

async fn read_job(cluster: &Cluster, job_id: u64) -> Result<JobData, Error> {
    let page = v1::Page {
        size: u32::try_from(view::timeline::ATTEMPTS_SHOWN).unwrap_or(0),
        ..v1::Page::default()
    };
    let request = v1::AttemptsRequest { job_id, tasks: None, page: Some(page) };
    let latest_attempts = cluster.client.attempts(request).await?;
    let mut job_response = cluster.client.job(v1::GetJobRequest { job_id }).await?;
    if let Some(search) = &mut job_response.search {
        view::search::update_running_trials(
            search,
            &metrics::latest_values_or_warn(cluster, &[job_id]).await,
        );
    }
    let job = job_response.job.clone().unwrap_or_default();
    let outputs = if job.archived {
        v1::ListOutputsResponse::default()
    } else {
        outputs(cluster, &job, &job_response.spec, COLLECTION_TIMEOUT).await
    };
    let mut warnings = match JobSpec::from_json(&job_response.spec) {
        Ok(spec) if job.attempt > 0 || job.is_array => warnings(cluster, job_id, &spec).await,
        Ok(_) | Err(_) => Vec::new(),
    };
    // The metrics of an array are omitted here: `yard results` shows them.
    let has_metrics = !job.is_array && job.attempt > 0;
    let job_with_metrics = has_metrics.then_some(job_id);
    let task_metrics =
        metrics::latest_values_or_warn(cluster, job_with_metrics.as_slice()).await.pop();
    warnings.extend(view::metrics::warnings(&task_metrics));
    let mut resource_usage = Vec::new();
    if let Some(attempt) = last_attempt(&latest_attempts) {
        let request = v1::ReadMetricsRequest {
            job_id,
            tasks: attempt.tasks,
            attempt: attempt.attempt,
            names: vec!["system/*".into()],
            points_max: 200,
            ..Default::default()
        };
        // The other details are useful without the charts, so ignore a failure.
        resource_usage = cluster.client.metrics(request).await.unwrap_or_default().series;
    }
    let goodput = goodput(cluster, job_id, &mut warnings).await;
    Ok(JobData {
        job_response,
        latest_attempts,
        outputs,
        task_metrics,
        warnings,
        goodput,
        resource_usage,
    })
}

/// Parses the name of a job state, ignoring case. Returns its `v1::JobState` number.
///
/// # Errors
/// If no state has this name.
pub fn parse_job_state(state_name: &str) -> Result<i32, Error> {
    let protobuf_name = format!("JOB_STATE_{}", state_name.trim().to_uppercase());
    let parsed_state = v1::JobState::from_str_name(&protobuf_name);
    let parsed_state = parsed_state.filter(|state| *state != v1::JobState::Unspecified);
    let fix = "valid states: queued, preparing, running, stopping, succeeded, failed, cancelled";
    let unknown_state_error = || Error::invalid(format!("unknown job state {state_name:?}"), fix);
    parsed_state.map(i32::from).ok_or_else(unknown_state_error)
}

/// The warnings of a job's last attempt. Makes no API call if the spec shows that the job cannot
/// have warnings.
pub async fn warnings(cluster: &Cluster, job_id: u64, spec: &JobSpec) -> Vec<String> {
    let is_gang = spec.nodes.max() > 1 || !spec.roles.is_empty();
    let is_search_or_batch = spec.search.is_some() || spec.batch.is_some();
    let uses_gpus = spec.resources.gpu_request().parts() > 0;
    let has_signaled_or_managed_checkpoints = spec
        .checkpoint
        .as_ref()
        .is_some_and(|checkpoint| checkpoint.signal.is_some() || checkpoint.is_managed());
    let can_have_warnings = !spec.notify.is_empty()
        || is_gang
        || is_search_or_batch
        || uses_gpus
        || has_signaled_or_managed_checkpoints
        || spec.outputs.0.values().any(Output::is_stored);
    if !can_have_warnings {
        return Vec::new();
    }
    // Ignore a failure: the other details are useful without the warnings.
    let response = cluster.client.explain(v1::ExplainRequest { job_id, task_index: None }).await;
    let explanation = response.ok().and_then(|response| response.explanation).unwrap_or_default();
    let remarks = view::remark::classified(&explanation).task;
    let warning_remarks = remarks.iter().filter(|remark| remark.kind() == v1::RemarkKind::Warning);
    // The workers of a batch scoring job report skipped files together with their metrics.
    let batch_job = spec.batch.is_some().then_some(job_id);
    let worker_metrics = metrics::latest_values_or_warn(cluster, batch_job.as_slice()).await;
    warning_remarks
        .map(|warning| yard_present::text::sanitize(&warning.text))
        .chain(view::metrics::warnings(&worker_metrics))
        .collect()
}

/// All attempts of a job, newest first.
///
/// # Errors
/// If the job is unknown, or no coordinator answers.
pub async fn list_attempts(cluster: &Cluster, job_id: u64) -> Result<Rows<v1::Attempt>, Error> {
    all_pages(
        |notice| cluster.emit_notice(notice),
        |page| async move {
            let request =
                v1::AttemptsRequest { job_id, page: Some(page), ..v1::AttemptsRequest::default() };
            let response = cluster.client.attempts(request).await?;
            Ok((response.attempts, response.page))
        },
    )
    .await
}

/// The job's tasks that are in one of `states`, or all tasks if `states` is empty. Each `TaskRun`
/// is a range of consecutive tasks with the same state and attempt.
///
/// # Errors
/// If the job is unknown, or no coordinator answers.
pub async fn list_task_ranges(
    cluster: &Cluster,
    job_id: u64,
    states: &[i32],
) -> Result<Vec<v1::TaskRun>, Error> {
    let request = v1::ListTasksRequest { job_id, states: states.to_vec(), ..Default::default() };
    let Rows { rows: task_ranges, .. } = all_pages(
        |notice| cluster.emit_notice(notice),
        |page| {
            let request = v1::ListTasksRequest { page: Some(page), ..request.clone() };
            async move {
                let response = cluster.client.tasks(request).await?;
                Ok((response.runs, response.page))
            }
        },
    )
    .await?;
    Ok(task_ranges)
}

/// Reads a job or a task as one side of a `yard diff` comparison.
///
/// # Errors
/// If the job is unknown, or no coordinator answers.
pub async fn read_comparison_side(
    cluster: &Cluster,
    selector: &str,
) -> Result<ComparisonSide, Error> {
    let selected_job = resolve_one(cluster, selector).await?;
    let job_id = selected_job.job;
    let task_index = selected_job.only_task()?;
    let mut side = read_comparison_side_without_metrics(cluster, &selected_job).await?;
    let is_array = side.details.job.as_ref().is_some_and(|job| job.is_array);
    if is_array && task_index.is_none() {
        cluster
            .emit_note(format!("to compare the metrics of an array, select a task: '{job_id}[N]'"));
    }
    for task_metrics in metrics::latest_values_or_warn(cluster, &[job_id]).await {
        side.packages.extend(task_metrics.packages);
        if !is_array || task_index == Some(task_metrics.task) {
            side.values = task_metrics.values;
        }
    }
    Ok(side)
}

/// Like [`read_comparison_side`], but without metric values and packages, which take long to read
/// for a large array.
///
/// # Errors
/// If the job or the task is unknown, several tasks are selected, or no coordinator answers.
pub async fn read_comparison_side_without_metrics(
    cluster: &Cluster,
    selected_job: &SelectedJob,
) -> Result<ComparisonSide, Error> {
    let job_id = selected_job.job;
    let task_index = selected_job.only_task()?;
    let details = cluster.client.job(v1::GetJobRequest { job_id }).await?;
    let mut side =
        ComparisonSide { label: selected_job.to_string(), details, ..ComparisonSide::default() };
    if let Some(index) = task_index {
        let request = v1::ListTasksRequest {
            job_id,
            tasks: Some(v1::TaskRange { first: index, len: 1 }),
            ..Default::default()
        };
        let no_fix = "";
        let no_such_task =
            || Error::new(ErrorKind::NotFound, format!("there is no task {selected_job}"), no_fix);
        side.task = Some(cluster.client.tasks(request).await?.runs.pop().ok_or_else(no_such_task)?);
    }
    Ok(side)
}

/// The first `count_max` runs of `jobs`. A [`Run`] is a task, or a job that is not an array. Its
/// parameters include the arguments in which the commands of the jobs differ.
///
/// # Errors
/// If a job is unknown, or no coordinator answers.
pub async fn runs_with_parameters<'a>(
    cluster: &Cluster,
    jobs: &'a [v1::Job],
    count_max: usize,
) -> Result<Vec<Run<'a>>, Error> {
    let mut remaining_count = count_max;
    let job_ids: Vec<u64> = jobs.iter().map(|job| job.id).collect();
    let mut reads = Vec::new();
    for job in jobs {
        if remaining_count == 0 {
            cluster.emit_note(format!("job {} and older ones are not ranked", job.id));
            break;
        }
        reads.push(runs_of_job(cluster, job, remaining_count, &job_ids));
        remaining_count = remaining_count.saturating_sub(job.task_count as usize);
    }
    let (runs_by_job, arguments): (Vec<_>, Vec<_>) =
        stream::iter(reads).buffered(CONCURRENT_JOBS_MAX).try_collect().await?;
    let mut all_runs = Vec::new();
    for (runs, differences) in runs_by_job.into_iter().zip(Arguments::differences(&arguments)) {
        all_runs.extend(runs.into_iter().map(|run| Run {
            parameters: differences.clone().into_iter().chain(run.parameters).collect(),
            ..run
        }));
    }
    Ok(all_runs)
}

/// The first `count_max` runs of a job, and the arguments of its command. Omits the tasks that it
/// has inherited from one of `listed_job_ids`.
async fn runs_of_job<'a>(
    cluster: &Cluster,
    job: &'a v1::Job,
    count_max: usize,
    listed_job_ids: &[u64],
) -> Result<(Vec<Run<'a>>, Option<Arguments>), Error> {
    let job_response = cluster.client.job(v1::GetJobRequest { job_id: job.id }).await?;
    let spec = JobSpec::from_json(&job_response.spec).ok();
    let arguments = spec.as_ref().and_then(Arguments::of);
    if !job.is_array {
        let run = Run { job, task: None, parameters: BTreeMap::new(), search: None };
        return Ok((vec![run], arguments));
    }
    let search = job_response.search.clone().map(Arc::new);
    let mut runs = Vec::new();
    if spec.is_none() {
        cluster.emit_note(format!(
            "cannot read the parameters of job {}; upgrade this client",
            job.id
        ));
    }
    let mut repeated_count = 0;
    for same_state_tasks in first_task_ranges(cluster, job.id, count_max).await? {
        let range = same_state_tasks.tasks.unwrap_or_default();
        if same_state_tasks.inherited_from_job_id.is_some_and(|id| listed_job_ids.contains(&id)) {
            repeated_count += range.len as usize;
            continue;
        }
        for task_index in
            (range.first..range.first.saturating_add(range.len)).take(count_max - runs.len())
        {
            let parameters = view::results::parameters(&job_response, spec.as_ref(), task_index);
            let task = Some((task_index, same_state_tasks.state));
            runs.push(Run { job, task, parameters, search: search.clone() });
        }
    }
    let omitted_count = (job.task_count as usize).saturating_sub(runs.len() + repeated_count);
    if omitted_count > 0 {
        cluster.emit_note(format!("{omitted_count} further tasks of job {} are not shown", job.id));
    }
    Ok((runs, arguments))
}

/// Lists a job's task ranges until they cover at least `count_min` tasks, or all of its tasks.
async fn first_task_ranges(
    cluster: &Cluster,
    job_id: u64,
    count_min: usize,
) -> Result<Vec<v1::TaskRun>, Error> {
    let mut task_count = 0;
    let mut task_ranges = Vec::new();
    let mut request = v1::ListTasksRequest { job_id, ..Default::default() };
    while task_count < count_min {
        let response = cluster.client.tasks(request.clone()).await?;
        let ranges = response.runs.iter().filter_map(|same_state_tasks| same_state_tasks.tasks);
        task_count += ranges.map(|range| range.len as usize).sum::<usize>();
        task_ranges.extend(response.runs);
        request.page = metrics::next_page_request(response.page);
        if request.page.is_none() {
            break;
        }
    }
    Ok(task_ranges)
}

/// Lists the outputs of a job's last attempt, and the undeclared files of all attempts. For an
/// array, lists only the outputs that have a warning.
///
/// If the job has finished and nodes are still collecting its files, waits for them for up to
/// `timeout`. If a call fails, the response has one unnamed output, whose `problem` is the error.
pub async fn outputs(
    cluster: &Cluster,
    job: &v1::Job,
    spec_json: &str,
    timeout: Duration,
) -> v1::ListOutputsResponse {
    let Ok(spec) = JobSpec::from_json(spec_json) else { return Default::default() };
    let deadline = Instant::now() + timeout;
    let mut poll_interval = Duration::from_millis(5);
    loop {
        let response = list_outputs(cluster, job, &spec).await.unwrap_or_else(|error| {
            let outputs = vec![v1::JobOutput { problem: error.message, ..Default::default() }];
            v1::ListOutputsResponse { outputs, ..Default::default() }
        });
        if response.busy_nodes.is_empty()
            || !has_ended(job)
            || Instant::now() + poll_interval > deadline
        {
            return response;
        }
        sleep(poll_interval).await;
        poll_interval *= 2;
    }
}

async fn list_outputs(
    cluster: &Cluster,
    job: &v1::Job,
    spec: &JobSpec,
) -> Result<v1::ListOutputsResponse, Error> {
    let has_outputs = spec.outputs.0.values().any(Output::is_stored);
    let has_temporary_workdir = spec.code.is_some() || spec.container_image().is_some();
    // `full_request` lists the last attempt's outputs. `undeclared_and_warnings_request` lists the
    // undeclared files of all attempts, and those outputs of each task's last attempt that have a
    // warning.
    let full_request = v1::ListOutputsRequest { job_id: job.id, ..Default::default() };
    let undeclared_and_warnings_request =
        v1::ListOutputsRequest { job_id: job.id, warnings_only: true, ..Default::default() };
    let mut response = v1::ListOutputsResponse::default();
    if job.attempt == 0 {
        return Ok(response);
    }
    if job.is_array {
        response = cluster.client.outputs(undeclared_and_warnings_request).await?;
    } else {
        if has_outputs || has_ended(job) {
            response = cluster.client.outputs(full_request).await?;
        }
        if job.attempt > 1 {
            response.undeclared =
                cluster.client.outputs(undeclared_and_warnings_request).await?.undeclared;
        }
    }
    // Other jobs rarely leave files, so a node that cannot be asked is not worth a note.
    response.outputs.retain(|row| has_outputs || has_temporary_workdir || !row.name.is_empty());
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_names_are_case_insensitive() {
        assert_eq!(parse_job_state("running").unwrap(), i32::from(v1::JobState::Running));
        assert_eq!(parse_job_state(" Failed ").unwrap(), i32::from(v1::JobState::Failed));
        for invalid_name in ["", "unspecified", "done"] {
            assert_eq!(
                parse_job_state(invalid_name).unwrap_err().kind,
                ErrorKind::Invalid,
                "{invalid_name}"
            );
        }
    }
}
