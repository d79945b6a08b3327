//! The changes that forms and the REST API can make.

use crate::app::Viewer;
use crate::error::{Result, WebError};
use crate::sessions::{Session, lock};
use axum::http::StatusCode;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use yard_common::spec::time::DurationMs;
use yard_present::output::Tone;
use yard_present::view::{managed_pool, vm};
use yard_proto::v1;
use yard_sdk::retry::{self, Retry};

/// The result of an action.
#[derive(Default, Serialize, JsonSchema)]
pub(crate) struct Outcome {
    /// For people; its wording may change.
    pub(crate) message: String,
    /// The jobs that the action has submitted.
    pub(crate) job_ids: Vec<u64>,
    /// Problems that did not prevent the action.
    pub(crate) warnings: Vec<String>,
}

pub(crate) fn done(viewer: &Viewer, message: String) -> Outcome {
    Outcome { message, job_ids: Vec::new(), warnings: viewer.warnings() }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Nothing {}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Reason {
    /// Shown to the job's owner.
    reason: String,
}

pub(crate) async fn cancel(
    viewer: Viewer,
    job_id: u64,
    Reason { reason }: Reason,
) -> Result<Outcome> {
    let changed =
        viewer.client.cancel(v1::CancelRequest { job_id, reason, ..Default::default() }).await?;
    let result = if changed.tasks == 0 { "had no tasks left to cancel" } else { "canceled" };
    Ok(done(&viewer, format!("job {job_id} {result}")))
}

pub(crate) async fn hold(
    viewer: Viewer,
    job_id: u64,
    Reason { reason }: Reason,
) -> Result<Outcome> {
    viewer.client.hold(v1::HoldRequest { job_id, reason, ..Default::default() }).await?;
    Ok(done(&viewer, format!("job {job_id} held")))
}

pub(crate) async fn release(viewer: Viewer, job_id: u64, _: Nothing) -> Result<Outcome> {
    viewer.client.release(v1::ReleaseRequest { job_id, ..Default::default() }).await?;
    Ok(done(&viewer, format!("job {job_id} released")))
}

pub(crate) async fn suspend(
    viewer: Viewer,
    job_id: u64,
    Reason { reason }: Reason,
) -> Result<Outcome> {
    viewer.client.suspend(v1::SuspendRequest { job_id, reason, ..Default::default() }).await?;
    Ok(done(&viewer, format!("job {job_id} suspended")))
}

pub(crate) async fn resume(viewer: Viewer, job_id: u64, _: Nothing) -> Result<Outcome> {
    viewer.client.resume(v1::ResumeRequest { job_id, ..Default::default() }).await?;
    Ok(done(&viewer, format!("job {job_id} resumed")))
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Rerun {
    /// Runs only the tasks that failed.
    failed: bool,
}

pub(crate) async fn rerun(viewer: Viewer, job_id: u64, Rerun { failed }: Rerun) -> Result<Outcome> {
    let mut new = Vec::new();
    let result = retry::retry(
        &viewer,
        &Retry { job: job_id.to_string(), failed, ..Default::default() },
        |it| new.push(it),
    )
    .await;
    match result {
        Err(error) if new.is_empty() => return Err(error.into()),
        Err(error) => viewer.add_warnings([format!("the other tasks were not submitted: {error}")]),
        Ok(()) => {}
    }
    let message = new.iter().map(|it| &*it.summary).collect::<Vec<_>>().join("; ");
    Ok(Outcome {
        job_ids: new.iter().map(|it| it.response.job_id).collect(),
        ..done(&viewer, message)
    })
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Drain {
    reason: String,
    /// Stops and requeues running jobs after this time, such as `0s` or `1h`; by default, never.
    deadline: Option<String>,
}

pub(crate) async fn drain(
    viewer: Viewer,
    node: String,
    Drain { reason, deadline }: Drain,
) -> Result<Outcome> {
    let parse = |text: &str| {
        let invalid = |fix: String| WebError::invalid(format!("invalid deadline {text:?}"), &fix);
        text.parse().map(DurationMs::ms).map_err(invalid)
    };
    let deadline_ms = deadline.as_deref().map(parse).transpose()?;
    let jobs = viewer
        .client
        .node(v1::GetNodeRequest { node: node.clone() })
        .await?
        .node
        .unwrap_or_default()
        .job_ids;
    viewer
        .client
        .drain(v1::DrainRequest { node: node.clone(), reason, deadline_ms, ..Default::default() })
        .await?;
    let fate = deadline.map_or("finish first".into(), |it| format!("be requeued after {it}"));
    viewer.add_warnings((!jobs.is_empty()).then(|| format!("{} will {fate}", vm::jobs(&jobs))));
    Ok(done(&viewer, format!("node {node} accepts no new jobs")))
}

pub(crate) async fn undrain(viewer: Viewer, node: String, _: Nothing) -> Result<Outcome> {
    viewer.client.undrain(v1::UndrainRequest { node: node.clone(), ..Default::default() }).await?;
    viewer
        .add_warnings(viewer.client.node(v1::GetNodeRequest { node: node.clone() }).await?.leaving);
    Ok(done(&viewer, format!("node {node} undrained")))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Resize {
    /// The number of VMs to keep even without jobs.
    min: u32,
    max: u32,
    /// What happens to the jobs on VMs above the maximum; by default, the pool's setting.
    running: Option<Running>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum Running {
    Requeue,
    Wait,
    Terminate,
}

pub(crate) async fn resize(
    viewer: Viewer,
    pool: String,
    Resize { min, max, running }: Resize,
) -> Result<Outcome> {
    let found = viewer.client.pool(v1::GetPoolRequest { pool: pool.clone() }).await?;
    let managed = found.pool.and_then(|it| it.managed).unwrap_or_default();
    let Some(old) = managed.settings.clone() else {
        let message = format!("cannot resize pool {pool}: it has no provider");
        return Err(WebError::new(
            StatusCode::CONFLICT,
            message,
            "add nodes with `yard node invite`",
        ));
    };
    let running = match running {
        Some(Running::Requeue) => v1::RunningJobs::Requeue,
        Some(Running::Wait) => v1::RunningJobs::Wait,
        Some(Running::Terminate) => v1::RunningJobs::Terminate,
        None => old.running(),
    };
    let settings = v1::Provisioning { min, max, running: running.into(), ..old };
    let message = format!("pool {pool} is now {}", managed_pool::size(&settings));
    viewer
        .client
        .configure_pool(v1::ConfigurePoolRequest {
            pool,
            provisioning: Some(settings),
            ..Default::default()
        })
        .await?;
    viewer.add_warnings(
        managed_pool::no_provider(&managed).map(|(problem, fix)| format!("{problem}; {fix}")),
    );
    Ok(done(&viewer, message))
}

impl Outcome {
    /// Keeps the messages for the session's next page. Returns the page of a new job.
    pub(crate) fn flash(self, session: &Session) -> Option<String> {
        let warnings = self.warnings.into_iter().map(|text| (Tone::Plain, text));
        *lock(&session.flash) = [(Tone::Good, self.message)].into_iter().chain(warnings).collect();
        self.job_ids.first().map(|id| format!("jobs/{id}"))
    }
}
