//! The card on a job's page with the stacks that were kept when an attempt hung or failed.

use super::job::copyable_command;
use super::job_buttons::Permissions;
use super::job_frame::JobFrame;
use crate::app::AuthenticatedUser;
use crate::html::{self, card};
use maud::{Markup, html};
use yard_present::text;
use yard_present::view::stacks;
use yard_proto::v1;

const GROUPS_SHOWN_MAX: usize = 16;

/// Renders the card; empty if no stacks were kept, or if the viewer may not run commands in the
/// job. The card shows only kept stacks: otherwise, each automatic refresh of the page would sample
/// the running ranks.
pub(super) async fn render(viewer: &AuthenticatedUser, page_frame: &JobFrame) -> Markup {
    let JobFrame { job, task, .. } = page_frame;
    let has_hung_or_failed = job.hang.is_some() || job.cause.is_some() || job.attempt > 1;
    if !has_hung_or_failed || !Permissions::of(viewer, page_frame).may_exec {
        return html! {};
    }
    let request =
        v1::GetStacksRequest { job_id: job.id, task: *task, kept_only: true, ..Default::default() };
    // Most attempts that ended have no stacks, which the coordinator reports as an error.
    let Ok(response) = viewer.client.call(request).await else { return html! {} };
    let title = format!("Stacks of attempt {}", response.attempt);
    let is_current = match job.state() {
        v1::JobState::Failed => response.attempt == page_frame.latest_attempt_number(),
        _ => job.hang.is_some(),
    };
    if is_current {
        return card(&title, render_stacks(&response));
    }
    html! { details #earlier-stacks .card { summary { (title) } (render_stacks(&response)) } }
}

/// Renders each group of ranks with its stack. A group starts unfolded only if it contains the
/// culprit (the *odd rank*), or if it is the only group.
fn render_stacks(response: &v1::GetStacksResponse) -> Markup {
    let groups = stacks::folded_groups(response, GROUPS_SHOWN_MAX);
    let omitted_count = response.groups.len() - groups.len();
    let selector = text::job_selector(response.job_id, response.task);
    let command = |subcommand: &str, argument: &str, flags: &str| {
        let argument = text::shell_quote(argument);
        let attempt = response.attempt;
        copyable_command(&format!("yard {subcommand} {argument} --attempt {attempt}{flags}"))
    };
    html! {
        div #stacks .topic {
            p.statement.capitalized {
                (stacks::summary(&response.groups, response.culprit.as_ref()))
            }
            @for problem in &response.problems { p.danger { (text::sanitize(problem)) } }
            @for (index, group) in groups.iter().enumerate() {
                details id={ "stack-" (index) } open[group.has_odd_rank || groups.len() == 1] {
                    summary.danger[group.has_odd_rank] { (group.heading) }
                    pre { (group.lines.join("\n")) }
                }
            }
            p.muted {
                @if omitted_count > 0 {
                    "Not shown: " (text::count(omitted_count as u64, "more group")) ". "
                }
                "Kept " @if let Some(task) = response.task { "from task " (task) " " }
                "on " (html::timestamp(response.at_wall_ms)) ". All frames: "
                (command("stacks", &selector, " --full"))
            }
            @for file in &response.kept_files {
                @let location = format!("{selector}:{}", text::sanitize(file));
                p.muted { "Kept file: " (command("files get", &location, "")) }
            }
        }
    }
}
