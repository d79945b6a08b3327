//! The title, actions and tabs that all pages of a job share.

use crate::app::Viewer;
use crate::error::Result;
use crate::html::layout::{Page, Refresh};
use crate::html::{self, action, badge};
use crate::input::with_query;
use maud::{Markup, html};
use yard_present::text;
use yard_proto::v1::{self, Role};

const TABS: [(&str, &str); 4] =
    [("", "Summary"), ("/logs", "Logs"), ("/outputs", "Outputs"), ("/spec", "Spec")];
/// The last logs, metrics and outputs can arrive this long after a job has finished.
const SETTLE_MS: u64 = 10_000;

pub(super) struct Frame {
    pub(super) job: v1::Job,
    pub(super) details: v1::GetJobResponse,
    /// The selected task of an array.
    pub(super) task: Option<u32>,
}

/// A job or a task, as the CLI writes it.
pub(super) fn selector(job: u64, task: Option<u32>) -> String {
    task.map_or(job.to_string(), |task| format!("{job}[{task}]"))
}

pub(super) fn address(job: u64, tab: &str, task: Option<u32>) -> String {
    format!("jobs/{job}{tab}{}", task.map_or(String::new(), |task| format!("?task={task}")))
}

impl Frame {
    pub(super) async fn load(viewer: &Viewer, job_id: u64, task: Option<u32>) -> Result<Frame> {
        let details = viewer.client.job(v1::GetJobRequest { job_id }).await?;
        Ok(Frame { job: details.job.clone().unwrap_or_default(), details, task })
    }

    /// For a page that shows only one task of an array: by default, the first.
    pub(super) async fn load_task(
        viewer: &Viewer,
        job_id: u64,
        task: &mut Option<u32>,
    ) -> Result<Frame> {
        let frame = Frame::load(viewer, job_id, *task).await?;
        if frame.job.is_array && task.is_none() {
            let page = Some(v1::Page { size: 1, ..Default::default() });
            let found = viewer
                .client
                .tasks(v1::ListTasksRequest { job_id, page, ..Default::default() })
                .await;
            // The page itself reports why an archived job has nothing to show.
            *task = found.ok().and_then(|it| Some(it.runs.first()?.tasks?.first));
        }
        Ok(Frame { task: *task, ..frame })
    }

    pub(super) fn now(&self) -> v1::Stamp {
        self.details.now.unwrap_or_default()
    }

    /// The form fields that choose a task and an attempt.
    pub(super) fn choosers(&self, attempt: u32) -> Markup {
        let number = |it: Option<u32>| it.map(|it| it.to_string()).unwrap_or_default();
        let attempt = number(Some(attempt).filter(|it| *it > 0));
        html! {
            @if self.job.is_array { (html::input("Task", "task", &number(self.task), "First")) }
            @if self.job.attempt > 1 { (html::input("Attempt", "attempt", &attempt, "Latest")) }
        }
    }

    pub(super) fn page(&self, viewer: &Viewer, tab: &str, content: Markup) -> Page {
        let Frame { job, task, .. } = self;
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
                @for (path, name) in TABS {
                    @let is_current = (path == tab).then_some("page");
                    a href=(address(job.id, path, *task)) aria-current=[is_current] { (name) }
                }
            }
            (content)
        };
        let is_settled = job.ended.is_some_and(|it| it.wall_ms + SETTLE_MS < self.now().wall_ms);
        let refresh = if is_settled { Refresh::Slow } else { Refresh::Fast };
        Page { title: job.name.clone(), subtitle, actions: self.actions(viewer), body, refresh }
    }

    fn actions(&self, viewer: &Viewer) -> Markup {
        let job = &self.job;
        let whole = if job.is_array { "all of " } else { "" };
        let object = format!("jobs/{}", job.id);
        let name = format!("{whole}job {}", job.id);
        let plain = |verb, effect| action(&object, &name, verb, effect, html! {});
        let with_reason = |verb, effect| {
            action(&object, &name, verb, effect, html::input("Reason", "reason", "", "Optional"))
        };
        let role = if job.owner == viewer.user.name { Role::User } else { Role::Operator };
        let failed = html! {
            @if job.is_array && job.counts.is_some_and(|it| it.failed > 0) {
                (html::select("Tasks", "failed", "", &[("", "All"), ("true", "Only failed ones")]))
            }
        };
        let compare = with_query("compare", &[("a", &selector(job.id, self.task))]);
        html! {
            a.button href=(compare) { "Compare" }
            @if job.ended.is_some() && viewer.has_role(Role::User, &job.workspace) {
                @let effect = "Submits a new job with the same spec and code.";
                (action(&object, &format!("job {}", job.id), "Rerun", effect, failed))
            }
            @if job.ended.is_none() && viewer.has_role(role, &job.workspace) {
                @if job.held.is_some() { (plain("Release", "Its tasks can start again.")) }
                @else { (with_reason("Hold", "No further attempt starts. Running ones continue.")) }
                @if job.suspended.is_some() { (plain("Resume", "The job returns to its queue.")) }
                @else { (with_reason("Suspend", "Stops the job until you resume it.")) }
                (with_reason("Cancel", "Stops the job permanently."))
            }
        }
    }
}
