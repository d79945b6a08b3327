//! The title, actions and tabs that all pages of a job share.

use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{self, action_button, badge};
use crate::input::with_query;
use maud::{Markup, html};
use yard_present::text;
use yard_proto::v1::{self, Role};

#[allow(unused_imports)]
pub(super) use super::job_focus::Focus;

/// Each tab as the suffix of its URL, and its label.
const TABS: [(&str, &str); 4] =
    [("", "Summary"), ("/logs", "Logs"), ("/outputs", "Outputs"), ("/spec", "Spec")];
/// The last logs, metrics and outputs can arrive this long after a job has finished.
const LATE_DATA_GRACE_MS: u64 = 10_000;

/// The job that a page shows, from which the shared title, actions and tabs are rendered.
pub(super) struct JobFrame {
    pub(super) job: v1::Job,
    /// The coordinator's whole response, from which `job` is copied.
    pub(super) details: v1::GetJobResponse,
    /// The selected task of an array.
    pub(super) task: Option<u32>,
}

/// The selector of a job or a task in the CLI's syntax, such as `812` or `812[3]`.
pub(super) fn job_selector(job_id: u64, task: Option<u32>) -> String {
    task.map_or(job_id.to_string(), |task| format!("{job_id}[{task}]"))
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
        let details = viewer.client.job(v1::GetJobRequest { job_id }).await?;
        Ok(JobFrame { job: details.job.clone().unwrap_or_default(), details, task })
    }

    /// Loads the frame for a page that can show only one task of an array. If `task` is `None`,
    /// sets it to the array's first task.
    pub(super) async fn load_with_default_task(
        viewer: &AuthenticatedUser,
        job_id: u64,
        task: &mut Option<u32>,
    ) -> Result<JobFrame> {
        let frame = JobFrame::load(viewer, job_id, *task).await?;
        if frame.job.is_array && task.is_none() {
            let page = Some(v1::Page { size: 1, ..Default::default() });
            let request = v1::ListTasksRequest { job_id, page, ..Default::default() };
            // The call fails for an archived job. Ignore the error: the page's own request fails
            // too, and reports it.
            let response = viewer.client.tasks(request).await.ok();
            // Each of `runs` describes a range of consecutive tasks.
            *task = response.and_then(|response| Some(response.runs.first()?.tasks?.first));
        }
        Ok(JobFrame { task: *task, ..frame })
    }

    /// The coordinator's time when the job was read.
    pub(super) fn now(&self) -> v1::Stamp {
        self.details.now.unwrap_or_default()
    }

    /// The form fields that choose a task and an attempt. Each is omitted if the job has only one.
    /// An `attempt` of 0 means the latest.
    pub(super) fn task_and_attempt_fields(&self, attempt: u32) -> Markup {
        let task = self.task.map(|task| task.to_string()).unwrap_or_default();
        let attempt = if attempt == 0 { String::new() } else { attempt.to_string() };
        html! {
            @if self.job.is_array { (html::input("Task", "task", &task, "First")) }
            @if self.job.attempt > 1 { (html::input("Attempt", "attempt", &attempt, "Latest")) }
        }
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
            span.muted { "#" (job.id) }
            (badge(&text::job_state(job.state)))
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
        let has_all_data =
            job.ended.is_some_and(|ended| ended.wall_ms + LATE_DATA_GRACE_MS < self.now().wall_ms);
        let refresh = if has_all_data { RefreshInterval::Slow } else { RefreshInterval::Fast };
        Page {
            title: job.name.clone(),
            subtitle,
            actions: self.action_buttons(viewer),
            body,
            refresh_interval: refresh,
        }
    }

    fn action_buttons(&self, viewer: &AuthenticatedUser) -> Markup {
        let job = &self.job;
        let array_prefix = if job.is_array { "all of " } else { "" };
        let url = format!("jobs/{}", job.id);
        let target_text = format!("{array_prefix}job {}", job.id);
        let action_without_fields =
            |action, effect| action_button(&url, &target_text, action, effect, html! {});
        let action_with_reason = |action, effect| {
            action_button(
                &url,
                &target_text,
                action,
                effect,
                html::input("Reason", "reason", "", "Optional"),
            )
        };
        let required_role = if job.owner == viewer.user.name { Role::User } else { Role::Operator };
        let rerun_fields = html! {
            @if job.is_array && job.counts.is_some_and(|counts| counts.failed > 0) {
                (html::select("Tasks", "failed", "", &[("", "All"), ("true", "Only failed ones")]))
            }
        };
        let compare_url = with_query("compare", &[("a", &job_selector(job.id, self.task))]);
        html! {
            a.button href=(compare_url) { "Compare" }
            @if job.ended.is_some() && viewer.has_role(Role::User, &job.workspace) {
                @let effect = "Submits a new job with the same spec and code.";
                (action_button(&url, &format!("job {}", job.id), "Rerun", effect, rerun_fields))
            }
            @if job.ended.is_none() && viewer.has_role(required_role, &job.workspace) {
                @if job.held.is_some() {
                    (action_without_fields("Release", "Its tasks can start again."))
                } @else {
                    @let effect = "No further attempt starts. Running ones continue.";
                    (action_with_reason("Hold", effect))
                }
                @if job.suspended.is_some() {
                    (action_without_fields("Resume", "The job returns to its queue."))
                } @else {
                    (action_with_reason("Suspend", "Stops the job until you resume it."))
                }
                (action_with_reason("Cancel", "Stops the job permanently."))
            }
        }
    }
}
