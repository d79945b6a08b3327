//! The buttons next to the title of a job's pages, with their dialogs.

use super::job_frame::JobFrame;
use super::rerun_dialog;
use crate::app::AuthenticatedUser;
use crate::html::{self, action_button};
use crate::input::with_query;
use crate::outcomes;
use crate::python::FunctionJob;
use maud::{Markup, html};
use yard_present::text;
use yard_proto::v1::{self, Role};

/// What the viewer may do with a job.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Permissions {
    /// Submit a copy of the job to its workspace.
    pub(super) may_clone: bool,
    /// Submit the finished job again. Only the owner may rerun a job with uploaded code, because
    /// that code is private.
    pub(super) may_rerun: bool,
    /// Hold, suspend, change, cancel or delete the job.
    pub(super) may_control: bool,
    /// Run commands in the job, and read its stacks.
    pub(super) may_exec: bool,
}

impl Permissions {
    pub(super) fn of(viewer: &AuthenticatedUser, frame: &JobFrame) -> Permissions {
        let JobFrame { job, details, .. } = frame;
        let may_submit = viewer.has_role(Role::User, &job.workspace);
        let is_owner = job.owner == viewer.user.name;
        let may_clone = may_submit && !frame.function().is_some_and(FunctionJob::needs_its_caller);
        Permissions {
            may_clone,
            may_rerun: job.ended.is_some() && may_clone && (is_owner || details.code.is_none()),
            may_control: may_control(viewer, job),
            may_exec: (is_owner && may_submit) || viewer.has_role(Role::Admin, &job.workspace),
        }
    }
}

/// See [`Permissions::may_control`].
pub(super) fn may_control(viewer: &AuthenticatedUser, job: &v1::Job) -> bool {
    let required_role = if job.owner == viewer.user.name { Role::User } else { Role::Operator };
    viewer.has_role(required_role, &job.workspace)
}

pub(super) fn render(viewer: &AuthenticatedUser, frame: &JobFrame) -> Markup {
    let job = &frame.job;
    let permissions = Permissions::of(viewer, frame);
    let task = frame.title_task();
    let compare_url = with_query("compare", &[("a", &text::job_selector(job.id, task))]);
    html! {
        a.button href=(compare_url) { "Compare" }
        @if permissions.may_clone {
            a.button href=(clone_url(&frame.details, task)) { "Clone and edit" }
        }
        // A task's page omits the buttons that affect the whole job, because a user would expect
        // them to affect only the task.
        @if permissions.may_rerun && task.is_none() {
            (rerun_dialog::render(frame, &viewer.user.name))
        }
        @if job.ended.is_none() && permissions.may_control {
            @if task.is_none() {
                (change_button(job, viewer.is_operator()))
                (control_buttons(job))
            }
            (cancel_button(frame))
        }
        @if job.ended.is_some() && permissions.may_control && task.is_none() {
            @let effect = "Deletes the job with its logs and stored outputs.";
            @let url = format!("jobs/{}", job.id);
            (action_button(&url, &whole_job_name(job), "Delete", effect, html! {}))
        }
    }
}

/// The URL of the editor with a copy of one task, of the unfinished work of an array, or else of
/// the whole job.
pub(super) fn clone_url(details: &v1::GetJobResponse, task: Option<u32>) -> String {
    let Some(job) = &details.job else { return "submit".into() };
    // The workers of a batch scoring job have no parameters of their own.
    let selection = match task.filter(|_| details.batch.is_none()) {
        Some(task) => format!("&task={task}"),
        None if outcomes::describe_unfinished(details).is_some() => "&failed=true".into(),
        None => String::new(),
    };
    format!("submit?clone={}{selection}", job.id)
}

fn whole_job_name(job: &v1::Job) -> String {
    format!("{}job {}", if job.is_array { "all of " } else { "" }, job.id)
}

fn reason_field() -> Markup {
    html::input("Reason", "reason", "", "Optional")
}

fn control_buttons(job: &v1::Job) -> Markup {
    let url = format!("jobs/{}", job.id);
    let name = whole_job_name(job);
    let button = |action, effect, fields| action_button(&url, &name, action, effect, fields);
    html! {
        @if job.held.is_some() {
            (button("Release", "Its tasks can start again.", html! {}))
        } @else {
            (button("Hold", "No further attempt starts. Running ones continue.", reason_field()))
        }
        @if job.suspended.is_some() {
            (button("Resume", "The job returns to its queue.", html! {}))
        } @else {
            (button("Suspend", "Stops the job until you resume it.", reason_field()))
        }
    }
}

/// On the page of a task, the button cancels only that task.
fn cancel_button(frame: &JobFrame) -> Markup {
    let job = &frame.job;
    let url = format!("jobs/{}", job.id);
    let Some(task) = frame.title_task() else {
        let effect = "Stops the job permanently.";
        return action_button(&url, &whole_job_name(job), "Cancel", effect, reason_field());
    };
    if frame.has_finished() {
        return html! {};
    }
    let dialog = Dialog {
        url: format!("{url}/cancel"),
        button_label: "Cancel task",
        title: format!("Cancel task {task} of job {}", job.id),
        is_dangerous: true,
    };
    dialog.render(html! {
        p { "Stops this task permanently. The other tasks continue." }
        input type="hidden" name="task" value=(task);
        (reason_field())
    })
}

fn change_button(job: &v1::Job, is_operator: bool) -> Markup {
    let time_limit = job.time_limit_ms.map_or("none".into(), text::duration);
    let running_max = job.running_max.map_or("no limit".into(), |max| max.to_string());
    let dialog = Dialog {
        url: format!("jobs/{}/set", job.id),
        button_label: "Change",
        title: format!("Change job {}", job.id),
        is_dangerous: false,
    };
    dialog.render(html! {
        p { "A change also applies to running attempts. An empty field keeps its value." }
        @let label = format!("Time limit per attempt (now {time_limit})");
        (html::input(&label, "time_limit", "", "2d, +12h, -1h or none"))
        label {
            span { "Priority (now " (job.priority) ")" }
            input type="number" name="priority" min="-1000" max="1000" placeholder="-1000 to 1000";
        }
        @if job.is_array {
            label {
                span { "Tasks at a time (now " (running_max) ")" }
                input type="number" name="max_running" min="0" placeholder="0 for no limit";
            }
        }
        @if is_operator {
            @let options = [("", "Apply"), ("true", "Exceed, even if that delays other jobs")];
            (html::select("The queue's maximums", "force", "", &options))
        }
    })
}

/// A button that opens a confirmation dialog. Unlike with `action_button`, the label, the title and
/// the URL are chosen separately.
struct Dialog {
    /// The relative URL to which the dialog posts; also its id.
    url: String,
    button_label: &'static str,
    title: String,
    is_dangerous: bool,
}

impl Dialog {
    fn render(&self, content: Markup) -> Markup {
        let Dialog { url, button_label, title, is_dangerous } = self;
        html! {
            button.danger[*is_dangerous] id={ "open-" (url) } data-opens=(url) { (button_label) }
            dialog id=(url) aria-label=(title) {
                form.stack method="post" action=(url) {
                    h2 { (title) "?" }
                    (content)
                    div.row {
                        button.primary.danger[*is_dangerous] { (title) }
                        button formmethod="dialog" formnovalidate { "Close" }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clone_selects_the_task_or_the_unfinished_tasks() {
        let array = |state: v1::JobState, failed, cancelled| {
            let counts = Some(v1::TaskCounts { failed, cancelled, ..Default::default() });
            let job = v1::Job { id: 7, is_array: true, counts, ..Default::default() };
            let job = Some(v1::Job { state: state.into(), ended: Some(Default::default()), ..job });
            v1::GetJobResponse { job, ..Default::default() }
        };
        let failed = array(v1::JobState::Failed, 1, 0);
        assert_eq!(clone_url(&failed, Some(4)), "submit?clone=7&task=4");
        let search = v1::GetJobResponse { search: Some(Default::default()), ..failed.clone() };
        for details in [failed, search, array(v1::JobState::Cancelled, 0, 3)] {
            assert_eq!(clone_url(&details, None), "submit?clone=7&failed=true");
        }
        assert_eq!(clone_url(&array(v1::JobState::Succeeded, 0, 3), None), "submit?clone=7");
    }
}
