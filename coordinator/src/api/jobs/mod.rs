//! `JobService`. This file reads, lists and changes jobs; the submodules serve the other calls.
//!
//! A task has two numbers. Its *user index* is the array index that users see. Its *position* among
//! the job's tasks is counted without gaps; the state uses it, and its type is `TaskIndex`.

mod adjust;
mod attempts;
mod batch_results;
mod checkpoint_advice;
mod exclusive_nodes;
pub(super) mod explain;
pub(super) mod files;
mod logs;
mod managed_checkpoint_advice;
mod pending_reasons;
mod queue_rules;
mod remove;
mod requirements;
mod steps;
mod submit;
mod suspend_warning;
mod watch;

pub(crate) use explain::ended_attempts;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::code::code_ref_to_proto;
use crate::api::shared::drains;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use crate::limits::{FILTER_LABELS_MAX, LIST_SCAN_MAX, SUMMARY_TASK_RANGES_MAX};
use pending_reasons::PendingReasonFinder;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{AllocationId, JobId, TaskIndex, TaskRange};
use yard_common::spec::JobSpec;
use yard_common::spec::policy::SLURM_ANNOTATION;
use yard_common::state::{JobState, TaskState};
use yard_convert::TaskIndices;
use yard_core::command::{Command, JobCommand, Reply, Role};
use yard_core::state::{Job, State, TaskStatus};
use yard_proto::convert::page;
use yard_proto::v1::job_service_server::JobService;
use yard_proto::{convert, v1};

serve!(JobService [
    WatchStream = v1::WatchResponse,
    LogsStream = v1::LogsResponse,
    ReadFileStream = v1::ReadFileResponse,
    WriteFilesStream = v1::WriteFilesResponse
] {
    submit: v1::SubmitRequest => v1::SubmitResponse = submit_job;
    get: v1::GetJobRequest => v1::GetJobResponse = get_job;
    list: v1::ListJobsRequest => v1::ListJobsResponse = list_jobs;
    list_tasks: v1::ListTasksRequest => v1::ListTasksResponse = list_task_runs;
    attempts: v1::AttemptsRequest => v1::AttemptsResponse = list_attempts;
    list_steps: v1::ListStepsRequest => v1::ListStepsResponse = list_job_steps;
    explain: v1::ExplainRequest => v1::ExplainResponse = explain_job;
    cancel: v1::CancelRequest => v1::JobChanged = cancel_job;
    requeue: v1::RequeueRequest => v1::JobChanged = requeue_job;
    kill: v1::KillRequest => v1::JobChanged = kill_job;
    hold: v1::HoldRequest => v1::JobChanged = hold_job;
    release: v1::ReleaseRequest => v1::JobChanged = release_job;
    suspend: v1::SuspendRequest => v1::JobChanged = suspend_job;
    resume: v1::ResumeRequest => v1::JobChanged = resume_job;
    adjust: v1::AdjustRequest => v1::AdjustResponse = adjust_job;
    force_adjust: v1::ForceAdjustRequest => v1::AdjustResponse = force_adjust_job;
    replace: v1::ReplaceRequest => v1::SubmitResponse = replace_job;
    remove: v1::RemoveJobRequest => v1::RemoveJobResponse = remove_job;
    watch: v1::WatchJobsRequest => WatchStream = watch_jobs;
    logs: v1::LogsRequest => LogsStream = read_logs;
    list_files: v1::ListFilesRequest => v1::ListFilesResponse = list_job_files;
    read_file: v1::ReadFileRequest => ReadFileStream = read_job_file;
    write_files: tonic::Streaming<v1::WriteFilesRequest> =>
        WriteFilesStream = upload_files;
    list_outputs: v1::ListOutputsRequest => v1::ListOutputsResponse = list_job_outputs;
});

impl Api {
    async fn get_job(
        &self,
        caller: &ApiCaller,
        request: v1::GetJobRequest,
    ) -> Result<v1::GetJobResponse, Refusal> {
        let view = self.view(caller, None).await?;
        if let Some(record) = self.find_archived_job(&view, request.job_id).await? {
            let mut details = view.archived_job_details(record);
            batch_results::mark_deleted_results(&view.state, &mut details);
            return Ok(details);
        }
        let (id, job) = view.job(request.job_id)?;
        let mut message = yard_convert::job_to_proto(&view.state, id, job);
        PendingReasonFinder::new(&view.state, view.now_ms()).set_reason(id, job, &mut message);
        message.annotations = job_annotations(job);
        let is_operator = view.has_role(Role::Operator, job.workspace);
        Ok(v1::GetJobResponse {
            job: Some(message),
            spec: View::visible_spec(&job.spec, job.owner == view.user, is_operator),
            applied_index: view.applied_index(),
            now: view.now_proto(),
            code: job.compiled.code.as_deref().map(code_ref_to_proto),
            leaving: drains::describe_for_allocations(&view, allocations_of(job)),
            search: yard_convert::search_status(&view.state, job, view.now_ms()),
            batch: self.batch_status(&view, id, job),
            managed_checkpoints: yard_convert::job_checkpoint_status(&view.state, (id, job)),
        })
    }

    async fn list_jobs(
        &self,
        caller: &ApiCaller,
        request: v1::ListJobsRequest,
    ) -> Result<v1::ListJobsResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        let mut response = Api::list_jobs_in_state(&view, &request)?;
        if request.history {
            self.add_archived_jobs(&view, request, &mut response).await?;
        }
        Ok(response)
    }

    /// One page of the jobs that are in the state, as opposed to archived ones.
    fn list_jobs_in_state(
        view: &View,
        request: &v1::ListJobsRequest,
    ) -> Result<v1::ListJobsResponse, Refusal> {
        let state = &view.state;
        let filter = JobFilter::from_request(view, request)?;
        let after_id = page::after_number::<u64>(request.page.as_ref())?;
        let next_job_id = state.jobs.next_id().0;
        let first_id = JobId(after_id.map_or(0, |after_id| after_id.saturating_add(1)));
        let end_id = JobId(after_id.unwrap_or(next_job_id).min(next_job_id));
        // A page scans at most `LIST_SCAN_MAX` jobs, even if few of them match, to limit its cost.
        let candidates: Box<dyn Iterator<Item = (JobId, &Job)>> = if request.newest_first {
            Box::new(state.jobs.iter_before(end_id))
        } else {
            Box::new(state.jobs.iter_from(first_id))
        };
        let rows_max = page::rows_max(request.page.as_ref());
        let mut jobs = Vec::new();
        let mut pending_reasons = PendingReasonFinder::new(state, view.now_ms());
        let mut next_key = None;
        for (scanned_count, (id, job)) in candidates.enumerate() {
            if jobs.len() >= rows_max || scanned_count >= LIST_SCAN_MAX {
                // The next page starts after its key, and must include this job.
                let preceding_id = if request.newest_first { id.0 + 1 } else { id.0 - 1 };
                next_key = Some(preceding_id.to_string());
                break;
            }
            if !filter.accepts(view, job) {
                continue;
            }
            let mut message = yard_convert::job_to_proto(state, id, job);
            pending_reasons.set_reason(id, job, &mut message);
            if request.annotations {
                message.annotations = job_annotations(job);
            }
            jobs.push(message);
        }
        let page = Some(view.page_info(next_key));
        Ok(v1::ListJobsResponse { jobs, page, warnings: Vec::new(), supports_history: true })
    }

    /// Lists a job's tasks as runs: ranges of consecutive tasks with the same status.
    async fn list_task_runs(
        &self,
        caller: &ApiCaller,
        request: v1::ListTasksRequest,
    ) -> Result<v1::ListTasksResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        if let Some(record) = self.find_archived_job(&view, request.job_id).await? {
            return view.archived_tasks(record, &request);
        }
        let (_, job) = view.job(request.job_id)?;
        let all_tasks = job.tasks.range();
        let selected_tasks = task_positions(job, request.tasks.as_ref())?.unwrap_or(all_tasks);
        // This call's page key is inclusive: it is the position of the page's first task.
        let page_start = page::after_number::<u32>(request.page.as_ref())?.unwrap_or(0);
        let first = selected_tasks.first.max(page_start).max(all_tasks.first);
        let end = selected_tasks.end().min(all_tasks.end());
        if first >= end {
            let page = Some(view.page_info(None));
            return Ok(v1::ListTasksResponse { runs: Vec::new(), page });
        }
        let states = convert::decode_enums::<v1::TaskState, TaskState>("states", &request.states)?;
        let matches_state =
            |status: &TaskStatus| states.is_empty() || states.contains(&status.phase.state());
        let rows_max = page::rows_max(request.page.as_ref());
        let selected_tasks = TaskRange::between(first, end);
        let (runs, next_position) =
            yard_convert::task_runs(&view.state, job, selected_tasks, matches_state, rows_max);
        let page = view.page_info(next_position.map(|next_position| next_position.to_string()));
        Ok(v1::ListTasksResponse { runs, page: Some(page) })
    }

    async fn cancel_job(
        &self,
        caller: &ApiCaller,
        request: v1::CancelRequest,
    ) -> Result<v1::JobChanged, Refusal> {
        let view = self.view(caller, None).await?;
        let (job_id, job) = view.job(request.job_id)?;
        let tasks = task_positions(job, request.tasks.as_ref())?;
        let command = JobCommand::Cancel { job: job_id, tasks, reason: request.reason };
        let response = self.change_job(caller, &request.request_id, command).await?;
        let view = self.local_view(caller)?;
        let killed_within_ms = last_kill_at_ms(&view.state, job_id, tasks)
            .map(|kill_at_ms| kill_at_ms.saturating_sub(view.now_ms()));
        Ok(v1::JobChanged { killed_within_ms, ..response })
    }

    async fn kill_job(
        &self,
        caller: &ApiCaller,
        request: v1::KillRequest,
    ) -> Result<v1::JobChanged, Refusal> {
        let view = self.view(caller, None).await?;
        let (job_id, job) = view.job(request.job_id)?;
        let tasks = task_positions(job, request.tasks.as_ref())?;
        self.change_job(caller, &request.request_id, JobCommand::Kill { job: job_id, tasks }).await
    }

    async fn requeue_job(
        &self,
        caller: &ApiCaller,
        request: v1::RequeueRequest,
    ) -> Result<v1::JobChanged, Refusal> {
        let view = self.view(caller, None).await?;
        let (job_id, job) = view.job(request.job_id)?;
        let tasks = task_positions(job, request.tasks.as_ref())?;
        self.change_job(caller, &request.request_id, JobCommand::Requeue { job: job_id, tasks })
            .await
    }

    async fn hold_job(
        &self,
        caller: &ApiCaller,
        request: v1::HoldRequest,
    ) -> Result<v1::JobChanged, Refusal> {
        let command = JobCommand::Hold { job: JobId(request.job_id), reason: request.reason };
        self.change_job(caller, &request.request_id, command).await
    }

    async fn release_job(
        &self,
        caller: &ApiCaller,
        request: v1::ReleaseRequest,
    ) -> Result<v1::JobChanged, Refusal> {
        let command = JobCommand::Release(JobId(request.job_id));
        self.change_job(caller, &request.request_id, command).await
    }

    async fn suspend_job(
        &self,
        caller: &ApiCaller,
        request: v1::SuspendRequest,
    ) -> Result<v1::JobChanged, Refusal> {
        let job = JobId(request.job_id);
        // Read the state first: once suspended, the job may no longer have its nodes.
        let (_, state_before) = self.raft.state();
        let command = JobCommand::Suspend { job, reason: request.reason };
        let mut response = self.change_job(caller, &request.request_id, command).await?;
        response.warnings.extend(suspend_warning::local_checkpoint_warning(&state_before, job));
        Ok(response)
    }

    async fn resume_job(
        &self,
        caller: &ApiCaller,
        request: v1::ResumeRequest,
    ) -> Result<v1::JobChanged, Refusal> {
        let command = JobCommand::Resume(JobId(request.job_id));
        self.change_job(caller, &request.request_id, command).await
    }

    /// Commits a job command. `State::apply` checks that the caller may see and change the job.
    async fn change_job(
        &self,
        caller: &ApiCaller,
        request_id: &[u8],
        command: JobCommand,
    ) -> Result<v1::JobChanged, Refusal> {
        let outcome = self.write_as_user(caller, request_id, Command::Job(command)).await?;
        let changed_task_count = match outcome.reply {
            Reply::AffectedTaskCount(changed_task_count) => changed_task_count,
            _ => 0,
        };
        Ok(v1::JobChanged {
            tasks: changed_task_count,
            applied_index: outcome.index.0,
            ..v1::JobChanged::default()
        })
    }
}

/// The latest kill deadline, in cluster time, of the stopping tasks among `tasks`. `None` for
/// `tasks` selects all of the job's tasks.
fn last_kill_at_ms(state: &State, id: JobId, tasks: Option<TaskRange>) -> Option<u64> {
    let job = state.jobs.get(id)?;
    let statuses = job.tasks.within(tasks.unwrap_or(job.tasks.range()));
    let allocations =
        statuses.filter_map(|(_, status)| state.allocations.get(status.phase.allocation()?));
    allocations.filter_map(|allocation| allocation.kill_deadline_at_ms).max()
}

impl View {
    /// A job's JSON spec as this user may see it. Operators see everything except the values that
    /// look like secrets, and colleagues see no variables or commands.
    pub(crate) fn visible_spec(spec_json: &str, is_owner: bool, is_operator: bool) -> String {
        if is_owner {
            return spec_json.into();
        }
        // If a later version wrote this spec, its private parts are unknown. Hide all of it.
        let Ok(mut spec) = JobSpec::from_json(spec_json) else { return "{}".into() };
        if is_operator {
            spec.hide_confidential()
        } else {
            spec.hide_private()
        }
        spec.to_json()
    }

    /// Whether the user may read a job's logs. Those of a Slurm job are private, as its output
    /// files may be.
    pub(crate) fn may_read_logs(&self, job: &Job) -> bool {
        let is_from_slurm = || job_annotations(job).iter().any(|it| it.key == SLURM_ANNOTATION);
        job.owner == self.user || self.has_role(Role::Operator, job.workspace) || !is_from_slurm()
    }
}

/// The allocations of a job's tasks. Only the first [`SUMMARY_TASK_RANGES_MAX`] task runs (ranges
/// of consecutive tasks with the same status) are scanned.
fn allocations_of(job: &Job) -> BTreeSet<AllocationId> {
    let runs = job.tasks.iter().take(SUMMARY_TASK_RANGES_MAX);
    runs.filter_map(|(_, status)| status.phase.allocation()).collect()
}

/// Converts a range of user indexes to positions. `None` if the request has no range.
pub(crate) fn task_positions(
    job: &Job,
    range: Option<&v1::TaskRange>,
) -> Result<Option<TaskRange>, Refusal> {
    let Some(user_range) = convert::task_range_from_proto(range)? else { return Ok(None) };
    let range_of_positions = TaskIndices::for_job(&job.compiled).to_positions(user_range);
    range_of_positions.map(Some).ok_or_else(|| Refusal::not_found("task", user_range))
}

/// The position of the task that a request refers to. A request can give the user index in two
/// fields: `optional_index`, which takes precedence, and `legacy_index`, which is 0 if unset.
/// Since 0 may thus mean "unset", it selects the first task if the array has no index 0.
pub(crate) fn task_position(
    job: &Job,
    optional_index: Option<u32>,
    legacy_index: u32,
) -> Result<TaskIndex, Refusal> {
    let user_index = optional_index.unwrap_or(legacy_index);
    let tasks = job.tasks.range();
    let range = TaskIndices::for_job(&job.compiled).to_positions(TaskRange::one(user_index));
    match range.filter(|range| tasks.contains(range.first)) {
        Some(range) => Ok(range.first),
        None if optional_index.is_none() && user_index == 0 => Ok(tasks.first),
        None => Err(Refusal::not_found("task", user_index)),
    }
}

/// The conditions that a job must meet to be listed.
struct JobFilter {
    workspace: Option<yard_common::id::WorkspaceId>,
    /// `Some(None)`: the request names an unknown user, so no job matches.
    owner: Option<Option<yard_common::id::PrincipalId>>,
    queue: Option<yard_common::id::QueueId>,
    experiment: Option<String>,
    name: Option<String>,
    states: Vec<JobState>,
    /// Jobs that finished before this cluster time are excluded.
    ended_since_cluster_ms: Option<u64>,
    /// Jobs that finished before this wall-clock time are excluded.
    ended_since_wall_ms: u64,
    /// If set, only jobs that finished before this wall-clock time match.
    ended_until_wall_ms: Option<u64>,
    labels: Vec<String>,
    /// Text that the name of the job or of its experiment must contain, ignoring ASCII case.
    name_substring: String,
}

impl JobFilter {
    fn from_request(view: &View, request: &v1::ListJobsRequest) -> Result<JobFilter, Refusal> {
        let state = &view.state;
        let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_string());
        let owner = if request.mine {
            Some(Some(view.user))
        } else if request.owner.is_empty() {
            None
        } else {
            // An unknown user matches nothing. An error would reveal which users exist.
            Some(yard_convert::user_id(state, &request.owner).ok())
        };
        if request.labels.len() > FILTER_LABELS_MAX
            || request.labels.iter().any(|label| !label.contains('='))
        {
            let problem = format!("expected at most {FILTER_LABELS_MAX} labels as KEY=VALUE");
            return Err(Refusal::invalid("labels", &problem));
        }
        Ok(JobFilter {
            labels: request.labels.clone(),
            name_substring: request.search.clone(),
            ended_since_wall_ms: request.ended_since_wall_ms,
            ended_until_wall_ms: request.ended_until_wall_ms,
            workspace: non_empty(&request.workspace)
                .map(|name| view.workspace(&name))
                .transpose()?,
            owner,
            queue: non_empty(&request.queue)
                .map(|name| yard_convert::queue_id(state, &name))
                .transpose()?,
            experiment: non_empty(&request.experiment),
            name: non_empty(&request.name),
            states: convert::decode_enums::<v1::JobState, JobState>("states", &request.states)?,
            ended_since_cluster_ms: request
                .ended_within_ms
                .map(|within_ms| state.now_ms().saturating_sub(within_ms)),
        })
    }

    fn accepts(&self, view: &View, job: &Job) -> bool {
        let experiment_name = || {
            let id = job.experiment?;
            view.state.experiments.get(id).map(|record| &*record.name)
        };
        view.can_see_workspace(job.workspace)
            && self.workspace.is_none_or(|workspace| workspace == job.workspace)
            && self.owner.is_none_or(|owner| owner == Some(job.owner))
            && self.queue.is_none_or(|queue| queue == job.queue)
            && self.name.as_deref().is_none_or(|name| name == &*job.compiled.name)
            && self.experiment.as_deref().is_none_or(|name| Some(name) == experiment_name())
            && (self.states.is_empty() || self.states.contains(&job.state))
            && self.ended_since_cluster_ms.is_none_or(|since_ms| {
                job.finished_at.is_none_or(|finished_at| finished_at.cluster_ms >= since_ms)
            })
            && job
                .finished_at
                .is_none_or(|finished_at| finished_at.wall_ms >= self.ended_since_wall_ms)
            && self.ended_until_wall_ms.is_none_or(|until_wall_ms| {
                job.finished_at.is_some_and(|finished_at| finished_at.wall_ms < until_wall_ms)
            })
            && (self.contains_name_substring(&job.compiled.name)
                || experiment_name().is_some_and(|name| self.contains_name_substring(name)))
            && (self.labels.is_empty() || self.has_labels(&job_labels(job)))
    }

    fn contains_name_substring(&self, name: &str) -> bool {
        let needle = self.name_substring.as_bytes();
        needle.is_empty()
            || name
                .as_bytes()
                .windows(needle.len())
                .any(|window| window.eq_ignore_ascii_case(needle))
    }

    fn has_labels(&self, labels: &[String]) -> bool {
        self.labels.iter().all(|label| labels.contains(label))
    }
}

/// A job's labels, as `KEY=VALUE`. Parses only the labels, which is much faster than validating the
/// whole spec.
pub(crate) fn job_labels(job: &Job) -> Vec<String> {
    #[derive(Default, serde::Deserialize)]
    struct SpecLabels {
        labels: BTreeMap<String, String>,
    }
    let parsed_labels =
        job.spec.contains("\"labels\":").then(|| serde_json::from_str(&job.spec).ok());
    let SpecLabels { labels } = parsed_labels.flatten().unwrap_or_default();
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect()
}

/// A job's annotations. Like [`job_labels`], this parses nothing else.
fn job_annotations(job: &Job) -> Vec<v1::Parameter> {
    #[derive(Default, serde::Deserialize)]
    struct SpecAnnotations {
        annotations: BTreeMap<String, String>,
    }
    let parsed =
        job.spec.contains("\"annotations\":").then(|| serde_json::from_str(&job.spec).ok());
    let SpecAnnotations { annotations } = parsed.flatten().unwrap_or_default();
    annotations.into_iter().map(|(key, value)| v1::Parameter { key, value }).collect()
}

/// A job's details at the time of the last applied command, which may be before the current time.
/// They are for no particular caller, so nothing in the spec is hidden. They omit the computed
/// pending reason, the drains of the job's nodes, and its managed checkpoints.
pub(crate) fn job_details(state: &State, id: JobId, job: &Job) -> v1::GetJobResponse {
    v1::GetJobResponse {
        job: Some(v1::Job {
            annotations: job_annotations(job),
            ..yard_convert::job_to_proto(state, id, job)
        }),
        spec: job.spec.to_string(),
        search: yard_convert::search_status(state, job, state.now_ms()),
        batch: yard_convert::batch_status(job, state.now_ms()),
        code: job.compiled.code.as_deref().map(code_ref_to_proto),
        ..Default::default()
    }
}
