//! The title, actions and tabs that all pages of a job share.

use super::job_buttons;
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::html::badge;
use crate::html::layout::{Page, RefreshInterval};
use crate::outcomes;
use crate::python::FunctionJob;
use crate::python::map_failures::{self, MapFailures};
use axum::http::StatusCode;
use maud::{Markup, html};
use yard_present::{text, view};
use yard_proto::v1::{self, Role, TaskState};
use yard_sdk::retry::{StartChoice, start_choices};

/// Each tab as the suffix of its URL, and its label.
const TABS: [(&str, &str); 4] =
    [("", "Summary"), ("/logs", "Logs"), ("/outputs", "Outputs"), ("/spec", "Spec")];

/// The job that a page shows, from which the shared title, actions and tabs are rendered.
#[derive(Default)]
pub(super) struct JobFrame {
    pub(super) job: v1::Job,
    /// The coordinator's whole response, from which `job` is copied.
    pub(super) details: v1::GetJobResponse,
    /// The selected task of an array. If the URL selects none, a tab may set its default task here
    /// after loading.
    pub(super) task: Option<u32>,
    /// The status of the task that the URL selects; `None` if it selects none, or if the job is
    /// archived.
    pub(super) task_status: Option<v1::TaskRun>,
    pub(super) map_failures: MapFailures,
    /// Where a rerun of the finished job can start.
    pub(super) start_choices: Vec<StartChoice>,
    /// Whether the job has a hold that the viewer cannot release.
    pub(super) is_held_by_operator: bool,
    pub(super) is_suspended_by_operator: bool,
}

/// The relative URL of a tab of a job or a task.
pub(super) fn job_url(job_id: u64, tab_suffix: &str, task: Option<u32>) -> String {
    format!(
        "jobs/{job_id}{tab_suffix}{}",
        task.map_or(String::new(), |task| format!("?task={task}"))
    )
}

impl JobFrame {
    pub(super) async fn load(
        viewer: &AuthenticatedUser,
        job_id: u64,
        task: Option<u32>,
    ) -> Result<JobFrame> {
        let (details, task_status) = tokio::join!(
            viewer.client.job(v1::GetJobRequest { job_id }),
            load_task_status(viewer, job_id, task)
        );
        let details = details?;
        let job = details.job.clone().unwrap_or_default();
        let notes = load_notes_if_blocked(viewer, &job).await;
        let has_note = |text| notes.iter().any(|note| note.text == text);
        let mut frame = JobFrame {
            is_held_by_operator: has_note(view::remark::HELD_BY_OPERATOR),
            is_suspended_by_operator: has_note(view::remark::SUSPENDED_BY_OPERATOR),
            job,
            details,
            ..JobFrame::default()
        };
        if frame.job.ended.is_some() && frame.job.has_checkpoints {
            frame.start_choices = start_choices(viewer, &frame.details, /* task */ None).await;
        }
        if !frame.job.is_array {
            return Ok(frame);
        }
        let task_status = if frame.job.archived { None } else { task_status? };
        let map_failures =
            map_failures::load(viewer, &frame.details).await.unwrap_or_else(|error| {
                viewer.add_warnings([format!("cannot count the failed items: {}", error.message)]);
                MapFailures::default()
            });
        Ok(JobFrame { task, task_status, map_failures, ..frame })
    }

    /// The coordinator's time when the job was read.
    pub(super) fn now(&self) -> v1::Stamp {
        self.details.now.unwrap_or_default()
    }

    /// `None` unless the job runs a function of the Python SDK.
    pub(super) fn function(&self) -> Option<FunctionJob> {
        FunctionJob::of(&self.details.spec)
    }

    pub(super) fn is_whole_array(&self) -> bool {
        self.job.is_array && self.task.is_none()
    }

    /// The task that the title and its buttons refer to. A task that a tab has opened by default
    /// does not count, since the user has selected the whole job.
    pub(super) fn title_task(&self) -> Option<u32> {
        self.task.filter(|_| self.task_status.is_some() || self.job.archived)
    }

    /// Whether the task that the URL selects, or else any task of the job, is running.
    pub(super) fn is_running(&self) -> bool {
        match &self.task_status {
            Some(status) => status.state() == TaskState::Running,
            None => self.job.counts.is_some_and(|counts| counts.running > 0),
        }
    }

    /// Whether the task that the URL selects, or else the whole job, has finished.
    pub(super) fn has_finished(&self) -> bool {
        let state = self.task_status.as_ref().map(v1::TaskRun::state);
        self.job.ended.is_some()
            || matches!(
                state,
                Some(TaskState::Succeeded | TaskState::Failed | TaskState::Cancelled)
            )
    }

    /// Whether the task that the URL selects, or else the whole job, has succeeded.
    pub(super) fn has_succeeded(&self) -> bool {
        match &self.task_status {
            Some(status) => status.state() == TaskState::Succeeded,
            None => self.job.state() == v1::JobState::Succeeded,
        }
    }

    /// The latest attempt of the task that the URL selects, or else of any task; 0 before the first
    /// one.
    pub(super) fn latest_attempt_number(&self) -> u32 {
        self.task_status.as_ref().map_or(self.job.attempt, |status| status.attempt)
    }

    /// The state of the trial or task that the URL selects, or else of the job.
    fn state_name(&self) -> String {
        let trial =
            self.title_task().and_then(|task| view::search::trial_of_task(&self.details, task));
        let task_state = self.task_status.as_ref().map(|status| text::task_state(status.state));
        let state = trial.map(view::search::state_name).or(task_state);
        state.unwrap_or_else(|| text::job_state(self.job.state))
    }

    /// Wraps the content of one tab in the frame. The tab is identified by its URL suffix in
    /// `TABS`.
    pub(super) fn wrap_in_page(
        &self,
        viewer: &AuthenticatedUser,
        current_suffix: &str,
        content: Markup,
    ) -> Page {
        let JobFrame { job, task, .. } = self;
        let subtitle = html! {
            span.muted { "#" (text::job_selector(job.id, self.title_task())) }
            (badge(&self.state_name()))
            @if job.hang.is_some() && self.title_task().is_none() { (badge("Hung")) }
            @if job.held.is_some() && job.ended.is_none() { (badge("Held")) }
            @if job.suspended.is_some() && job.ended.is_none() { (badge("Suspended")) }
        };
        let body = html! {
            nav #tabs .tabs aria-label="Job" {
                @if let Some(task) = task {
                    a href={ "jobs/" (job.id) } { "← All tasks" } strong { "Task " (task) }
                }
                @for (suffix, label) in TABS {
                    @let aria_current = (suffix == current_suffix).then_some("page");
                    a href=(job_url(job.id, suffix, *task)) aria-current=[aria_current] { (label) }
                }
            }
            (content)
        };
        let has_all_data = outcomes::has_all_data(&self.details);
        let refresh = if has_all_data { RefreshInterval::Slow } else { RefreshInterval::Fast };
        Page {
            title: job.name.clone(),
            subtitle,
            actions: job_buttons::render(viewer, self),
            body,
            refresh_interval: refresh,
        }
    }
}

/// The notes about a held or suspended job, unless the viewer is an operator. The API reports an
/// operator's lock only there.
async fn load_notes_if_blocked(viewer: &AuthenticatedUser, job: &v1::Job) -> Vec<v1::Remark> {
    let is_blocked = job.ended.is_none() && (job.held.is_some() || job.suspended.is_some());
    if !is_blocked || viewer.has_role(Role::Operator, &job.workspace) {
        return Vec::new();
    }
    let response = viewer.client.explain(v1::ExplainRequest { job_id: job.id, task_index: None });
    view::remark::classified(&response.await.unwrap_or_default().explanation.unwrap_or_default())
        .task
}

async fn load_task_status(
    viewer: &AuthenticatedUser,
    job_id: u64,
    task: Option<u32>,
) -> Result<Option<v1::TaskRun>> {
    let Some(first) = task else { return Ok(None) };
    let tasks = Some(v1::TaskRange { first, len: 1 });
    let request = v1::ListTasksRequest { job_id, tasks, ..Default::default() };
    let status = viewer.client.tasks(request).await?.runs.pop().ok_or_else(|| {
        let message = format!("job {job_id} has no task {first}");
        WebError::new(StatusCode::NOT_FOUND, message, "choose a task on the job's page")
    })?;
    Ok(Some(status))
}
