//! The links and the cancel button of a row of the leaderboard or the task table.

use crate::app::AuthenticatedUser;
use crate::html;
use crate::pages::job_actions::{may_control, reason_input};
use crate::pages::job_frame::job_url;
use maud::{Markup, html};
use yard_proto::v1;

pub(super) fn may_cancel(viewer: &AuthenticatedUser, job: &v1::Job) -> bool {
    job.ended.is_none() && may_control(viewer, job)
}

/// Links to the logs and the outputs of a job, or of one of its tasks, that has started.
pub(super) fn log_and_output_links(job_id: u64, task: Option<u32>) -> Markup {
    html! {
        a href=(job_url(job_id, "/logs", task)) { "Log" }
        a href=(job_url(job_id, "/outputs", task)) { "Outputs" }
    }
}

/// Opens the [`cancel_dialog`] for one task.
pub(super) fn cancel_button(task: u32) -> Markup {
    html! {
        button.danger id={ "cancel-task-" (task) } aria-label={ "Cancel task " (task) }
            data-opens="cancel-one-task" data-task=(task) { "Cancel" }
    }
}

/// The dialog that all rows share, so that it stays open while they move. `tables.js` fills in the
/// task.
pub(super) fn cancel_dialog(viewer: &AuthenticatedUser, job: &v1::Job) -> Markup {
    html! {
        @if may_cancel(viewer, job) {
            dialog #cancel-one-task aria-label="Cancel one task" {
                form.stack method="post" action={ "jobs/" (job.id) "/cancel" } {
                    h2 { "Cancel task " span.task-index {} " of job " (job.id) "?" }
                    p { "Stops this task permanently. The other tasks continue." }
                    // Without a task, the form would cancel the whole job. So until the script
                    // has filled it in, the field has a value that is rejected.
                    (html::hidden_input("task", "none"))
                    (reason_input())
                    div.row {
                        button.primary.danger { "Cancel task" }
                        button formmethod="dialog" formnovalidate { "Close" }
                    }
                }
            }
        }
    }
}
