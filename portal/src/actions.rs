//! The actions on jobs, nodes and pools that HTML forms and the REST API share.
//!
//! The `schemars(rename)` attributes fix the schema names in the published OpenAPI document.

use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::sessions::Session;
use axum::http::StatusCode;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use yard_common::spec::time::DurationMs;
use yard_present::output::Tone;
use yard_present::view::{managed_pool, state, vm};
use yard_proto::v1;
use yard_sdk::JobFields;
use yard_sdk::remove::JobToRemove;
use yard_sdk::retry::{self, RetryOptions};

/// The result of an action.
#[derive(Default, Serialize, JsonSchema)]
pub(crate) struct Outcome {
    /// A human-readable result; its wording may change.
    pub(crate) message: String,
    /// The jobs that the action has submitted.
    pub(crate) job_ids: Vec<u64>,
    /// Problems that did not prevent the action.
    pub(crate) warnings: Vec<String>,
    /// The page that a form leads to, if the action has deleted the object of the form's own page.
    #[serde(skip)]
    pub(crate) next_page_url: Option<String>,
}

/// An outcome with this message, the warnings that the request has collected, and no submitted
/// jobs.
pub(crate) fn success_outcome(caller: &AuthenticatedUser, message: String) -> Outcome {
    Outcome { message, warnings: caller.warnings(), ..Default::default() }
}

// The body or query of a request that takes no parameters. Any parameter is an error.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Nothing")]
pub(crate) struct NoParameters {}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(rename = "Reason")]
pub(crate) struct ReasonBody {
    /// Shown to the job's owner.
    reason: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(rename = "Cancel")]
pub(crate) struct CancelBody {
    /// Shown to the job's owner.
    reason: String,
    /// The index of the only task or trial to cancel. By default, the whole job is canceled.
    task: Option<u32>,
}

pub(crate) async fn cancel_job(
    caller: AuthenticatedUser,
    job_id: u64,
    CancelBody { reason, task }: CancelBody,
) -> Result<Outcome> {
    let tasks = task.map(|first| v1::TaskRange { first, len: 1 });
    if let Some(task) = task {
        require_task(&caller, job_id, task).await?;
    }
    let request = v1::CancelRequest { job_id, tasks, reason, ..Default::default() };
    let message = match (task, caller.client.cancel(request).await?.tasks) {
        (None, 0) => format!("job {job_id} had no tasks left to cancel"),
        (None, _) => format!("job {job_id} canceled"),
        (Some(task), 0) => format!("task {task} of job {job_id} had already finished"),
        (Some(task), _) => format!("task {task} of job {job_id} canceled"),
    };
    Ok(success_outcome(&caller, message))
}

async fn require_task(caller: &AuthenticatedUser, job_id: u64, task: u32) -> Result<()> {
    let tasks = Some(v1::TaskRange { first: task, len: 1 });
    let request = v1::ListTasksRequest { job_id, tasks, ..Default::default() };
    let matching_task_ranges = caller.client.tasks(request).await?.runs;
    if matching_task_ranges.is_empty() {
        let message = format!("job {job_id} has no task {task}");
        return Err(WebError::new(StatusCode::NOT_FOUND, message, ""));
    }
    Ok(())
}

/// Deletes a job with its logs and stored outputs, as `yard rm` does. Adds a warning about files
/// that remain.
pub(crate) async fn delete_job(
    caller: AuthenticatedUser,
    job_id: u64,
    _: NoParameters,
) -> Result<Outcome> {
    let details = caller.client.job(v1::GetJobRequest { job_id }).await?;
    let job = details.job.unwrap_or_default();
    if !state::has_ended(&job) {
        let message = format!("job {job_id} has not finished");
        return Err(WebError::new(StatusCode::CONFLICT, message, "cancel it before you delete it"));
    }
    let request = v1::RemoveJobRequest { job_id, ..Default::default() };
    let response = caller.client.remove_job(request).await?;
    let notes = JobToRemove::new(&job, &details.spec).remaining_file_notes(&response);
    caller.add_warnings(notes.iter().map(|note| format!("job {job_id}: {note}")));
    let outcome = success_outcome(&caller, format!("job {job_id} deleted"));
    Ok(Outcome { next_page_url: Some("jobs".into()), ..outcome })
}

pub(crate) async fn hold_job(
    caller: AuthenticatedUser,
    job_id: u64,
    ReasonBody { reason }: ReasonBody,
) -> Result<Outcome> {
    caller.client.hold(v1::HoldRequest { job_id, reason, ..Default::default() }).await?;
    Ok(success_outcome(&caller, format!("job {job_id} held")))
}

pub(crate) async fn release_job(
    caller: AuthenticatedUser,
    job_id: u64,
    _: NoParameters,
) -> Result<Outcome> {
    caller.client.release(v1::ReleaseRequest { job_id, ..Default::default() }).await?;
    Ok(success_outcome(&caller, format!("job {job_id} released")))
}

pub(crate) async fn suspend_job(
    caller: AuthenticatedUser,
    job_id: u64,
    ReasonBody { reason }: ReasonBody,
) -> Result<Outcome> {
    caller.client.suspend(v1::SuspendRequest { job_id, reason, ..Default::default() }).await?;
    Ok(success_outcome(&caller, format!("job {job_id} suspended")))
}

pub(crate) async fn resume_job(
    caller: AuthenticatedUser,
    job_id: u64,
    _: NoParameters,
) -> Result<Outcome> {
    caller.client.resume(v1::ResumeRequest { job_id, ..Default::default() }).await?;
    Ok(success_outcome(&caller, format!("job {job_id} resumed")))
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(rename = "Rerun")]
pub(crate) struct RerunBody {
    /// Runs only the unfinished tasks, trials or batch items: those that failed or were canceled.
    #[serde(rename = "failed")]
    only_failed: bool,
    /// A new amount of memory per node, such as `8GiB`.
    memory: Option<String>,
    /// A new time limit per attempt, such as `12h`.
    time_limit: Option<String>,
    /// `continue` from the job's newest checkpoint, start from the `source` of its
    /// `checkpoint.from`, or start `over`. By default, as in `yard retry`.
    start: Option<String>,
    /// Any unique text. Repeating a request with the same `request_id` returns the same jobs.
    request_id: Option<String>,
}

pub(crate) async fn rerun_job(
    caller: AuthenticatedUser,
    job_id: u64,
    body: RerunBody,
) -> Result<Outcome> {
    let mut new_jobs = Vec::new();
    let options = RetryOptions {
        job: job_id.to_string(),
        failed: body.only_failed,
        start: body.start,
        fields: JobFields {
            memory: body.memory,
            time_limit: body.time_limit,
            ..Default::default()
        },
        ..Default::default()
    };
    let request_id = body.request_id.as_deref().or(caller.request_id.as_deref());
    let add_job = |new_job| new_jobs.push(new_job);
    let result = retry::retry_with_request_id(&caller, &options, request_id, add_job).await;
    match result {
        Err(error) if new_jobs.is_empty() => return Err(error.into()),
        Err(error) => caller
            .add_warnings([format!("the other tasks were not submitted: {}", error.summary())]),
        Ok(()) => {}
    }
    let message = new_jobs.iter().map(|job| &*job.summary).collect::<Vec<_>>().join("; ");
    let job_ids = new_jobs.iter().map(|job| job.response.job_id).collect();
    Ok(Outcome { job_ids, ..success_outcome(&caller, message) })
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(rename = "Drain")]
pub(crate) struct DrainBody {
    reason: String,
    /// Stops and requeues running jobs after this time, such as `0s` or `1h`; by default, never.
    deadline: Option<String>,
}

pub(crate) async fn drain_node(
    caller: AuthenticatedUser,
    node: String,
    DrainBody { reason, deadline }: DrainBody,
) -> Result<Outcome> {
    let parse_duration_ms = |text: &str| {
        let invalid_deadline = |fix: String| {
            WebError::invalid(format!("invalid deadline {text:?}"), &fix).in_field("deadline")
        };
        text.parse().map(DurationMs::ms).map_err(invalid_deadline)
    };
    let deadline_ms = deadline.as_deref().map(parse_duration_ms).transpose()?;
    let node_details = caller.client.node(v1::GetNodeRequest { node: node.clone() }).await?;
    let job_ids = node_details.node.unwrap_or_default().job_ids;
    caller.add_warnings(node_details.machine.as_ref().map(vm::drain_note));
    let request =
        v1::DrainRequest { node: node.clone(), reason, deadline_ms, ..Default::default() };
    caller.client.drain(request).await?;
    let effect_on_jobs = match deadline_ms {
        None => "finish first".into(),
        Some(0) => "be requeued now".into(),
        Some(delay_ms) => format!("be requeued after {}", yard_common::format_duration(delay_ms)),
    };
    if !job_ids.is_empty() {
        caller.add_warnings([format!("{} will {effect_on_jobs}", vm::describe_jobs(&job_ids))]);
    }
    Ok(success_outcome(&caller, format!("node {node} accepts no new jobs")))
}

pub(crate) async fn undrain_node(
    caller: AuthenticatedUser,
    node: String,
    _: NoParameters,
) -> Result<Outcome> {
    caller.client.undrain(v1::UndrainRequest { node: node.clone(), ..Default::default() }).await?;
    let node_details = caller.client.node(v1::GetNodeRequest { node: node.clone() }).await?;
    // The node may still be about to leave service, for example because of a cloud's notice. If so,
    // `leaving` says why.
    caller.add_warnings(node_details.leaving);
    Ok(success_outcome(&caller, format!("node {node} undrained")))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Resize")]
pub(crate) struct ResizeBody {
    /// The number of VMs to keep even without jobs.
    min: u32,
    max: u32,
    /// What happens to the jobs on VMs above the maximum; by default, the pool's setting.
    #[serde(rename = "running")]
    running_jobs_policy: Option<RunningJobsPolicy>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "Running")]
enum RunningJobsPolicy {
    Requeue,
    Wait,
    Terminate,
}

pub(crate) async fn resize_pool(
    caller: AuthenticatedUser,
    pool: String,
    ResizeBody { min, max, running_jobs_policy: requested_policy }: ResizeBody,
) -> Result<Outcome> {
    if min > max {
        let message =
            format!("cannot resize pool {pool}: the minimum of {min} exceeds the maximum of {max}");
        return Err(
            WebError::invalid(message, "lower the minimum, or raise the maximum").in_field("min")
        );
    }
    let response = caller.client.pool(v1::GetPoolRequest { pool: pool.clone() }).await?;
    let managed = response.pool.and_then(|pool| pool.managed).unwrap_or_default();
    let Some(old_settings) = managed.settings.clone() else {
        let message = format!("cannot resize pool {pool}: it has no provider");
        return Err(WebError::new(
            StatusCode::CONFLICT,
            message,
            "add nodes with `yard node invite`",
        ));
    };
    let running_jobs_policy = match requested_policy {
        Some(RunningJobsPolicy::Requeue) => v1::RunningJobs::Requeue,
        Some(RunningJobsPolicy::Wait) => v1::RunningJobs::Wait,
        Some(RunningJobsPolicy::Terminate) => v1::RunningJobs::Terminate,
        None => old_settings.running(),
    };
    let settings =
        v1::Provisioning { min, max, running: running_jobs_policy.into(), ..old_settings };
    let message = format!("pool {pool} is now {}", managed_pool::describe_size(&settings));
    caller
        .client
        .configure_pool(v1::ConfigurePoolRequest {
            pool,
            provisioning: Some(settings),
            ..Default::default()
        })
        .await?;
    caller.add_warnings(
        managed_pool::no_provider_problem(&managed)
            .map(|(problem, fix)| format!("{problem}; {fix}")),
    );
    Ok(success_outcome(&caller, message))
}

impl Outcome {
    /// Stores the message and the warnings as the session's flash messages, which its next page
    /// shows. Returns the relative URL of the first submitted job, or else `next_page_url`.
    pub(crate) fn flash_and_get_next_page_url(self, session: &Session) -> Option<String> {
        let warnings = self.warnings.into_iter().map(|text| (Tone::Plain, text));
        *session.flash_messages.lock() =
            [(Tone::Good, self.message)].into_iter().chain(warnings).collect();
        self.job_ids.first().map(|id| format!("jobs/{id}")).or(self.next_page_url)
    }
}
