//! The buttons next to the title of a job's pages, with their dialogs.

use super::job_actions::{JobAction, reason_input};
use super::job_frame::JobFrame;
use crate::app::AuthenticatedUser;
use crate::html::Dialog;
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
    /// Run commands in the job, and read its stacks.
    pub(super) may_exec: bool,
}

impl Permissions {
    pub(super) fn of(viewer: &AuthenticatedUser, frame: &JobFrame) -> Permissions {
        let job = &frame.job;
        let may_submit = viewer.has_role(Role::User, &job.workspace);
        let is_owner = job.owner == viewer.user.name;
        let may_clone = may_submit && !frame.function().is_some_and(FunctionJob::needs_its_caller);
        Permissions {
            may_clone,
            may_exec: (is_owner && may_submit) || viewer.has_role(Role::Admin, &job.workspace),
        }
    }
}

/// The actions that the viewer may apply to the whole job.
pub(super) fn allowed_actions(viewer: &AuthenticatedUser, frame: &JobFrame) -> Vec<JobAction> {
    let JobFrame { job, details, .. } = frame;
    // Uploaded code is private.
    let can_use_code = job.owner == viewer.user.name || details.code.is_none();
    let may_rerun = can_use_code && Permissions::of(viewer, frame).may_clone;
    let is_allowed = |action: &JobAction| {
        action.applies_to(viewer, job)
            && (may_rerun || *action != JobAction::Rerun)
            && !(frame.is_held_by_operator && *action == JobAction::Release)
            && !(frame.is_suspended_by_operator && *action == JobAction::Resume)
    };
    JobAction::ALL.into_iter().filter(is_allowed).collect()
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
        @let actions = allowed_actions(viewer, frame);
        @if let Some(task) = task {
            @if actions.contains(&JobAction::Cancel) && !frame.has_finished() {
                (cancel_task_button(job.id, task))
            }
        } @else {
            @for action in actions { (action_button(viewer, frame, action)) }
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

fn action_button(viewer: &AuthenticatedUser, frame: &JobFrame, action: JobAction) -> Markup {
    let (job, wording) = (&frame.job, action.wording());
    let url = &format!("jobs/{}/{}", job.id, wording.name);
    let affects_all_tasks = job.is_array && !matches!(action, JobAction::Rerun | JobAction::Change);
    let scope = if affects_all_tasks { "all of " } else { "" };
    let title = &format!("{} {scope}job {}", wording.label, job.id);
    let dialog = Dialog { id: url, url, title, is_dangerous: action.is_permanent() };
    dialog.with_button(wording.label, action.dialog_content(viewer, Some(frame)))
}

fn cancel_task_button(job_id: u64, task: u32) -> Markup {
    let url = &format!("jobs/{job_id}/cancel");
    let title = &format!("Cancel task {task} of job {job_id}");
    let content = html! {
        p { "Stops this task permanently. The other tasks continue." }
        input type="hidden" name="task" value=(task);
        (reason_input())
    };
    Dialog { id: url, url, title, is_dangerous: true }.with_button("Cancel task", content)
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
