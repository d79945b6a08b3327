//! The table of an array's tasks: how each finished, how long it ran, and where.

use super::task_list::{self, Task, TaskPage};
use super::{RunQuery, row_actions};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::{self, badge, selection};
use crate::input::with_query;
use crate::pages::job_frame::{JobFrame, job_url};
use crate::python::{self, FunctionJob, map_records};
use crate::row_details::attempts::{self, AttemptKey, AttemptSummary};
use maud::{Markup, html};
use std::collections::BTreeSet;
use std::ops::Range;
use yard_common::spec::JobSpec;
use yard_present::{text, view};
use yard_proto::v1::{self, TaskState};

const PARAMETER_COLUMNS_MAX: usize = 8;
/// The maximum number of tasks that [`first_failures`] shows.
const FIRST_FAILURES_MAX: usize = 5;

/// The card with one page of the tasks.
pub(super) async fn render(
    viewer: &AuthenticatedUser,
    frame: &JobFrame,
    query: &RunQuery,
    view_switch: Markup,
) -> Result<Markup> {
    let TaskPage { tasks, counts, next_key } = task_list::read_page(viewer, frame, query).await?;
    let is_selectable = true;
    let table = table(viewer, frame, &tasks, is_selectable).await;
    let url_for = |state| with_query(&viewer.relative_url, &[("state", state), ("after", "")]);
    let aria_current = |state: &str| query.state.eq_ignore_ascii_case(state).then_some("true");
    Ok(html! {
        section #tasks .card {
            div.row { h2.grow { "Tasks (" (frame.job.task_count) ")" } (view_switch) }
            nav.chips aria-label="State filter" {
                a href=(url_for("")) aria-current=[aria_current("")] { "All" }
                @for (state, count) in &counts {
                    a href=(url_for(state)) aria-current=[aria_current(state)] {
                        (state) " " span.muted { (count) }
                    }
                }
            }
            @if tasks.is_empty() { (html::empty_state("No tasks match.")) } @else { (table) }
            (html::pager(&viewer.relative_url, &next_key))
        }
    })
}

/// A card with the first few failed tasks; empty if none has failed.
pub(super) async fn first_failures(viewer: &AuthenticatedUser, frame: &JobFrame) -> Result<Markup> {
    let job_id = frame.job.id;
    let failed_count = frame.job.counts.unwrap_or_default().failed as usize;
    if failed_count == 0 {
        return Ok(Markup::default());
    }
    let first_index = 0;
    let tasks = task_list::read_in_state(
        viewer,
        job_id,
        TaskState::Failed,
        first_index,
        FIRST_FAILURES_MAX,
    )
    .await?;
    let is_selectable = false;
    let table = table(viewer, frame, &tasks, is_selectable).await;
    Ok(html! {
        section #failures .card {
            div.row {
                h2.grow { "Failed tasks (" (failed_count) ")" }
                @if failed_count > tasks.len() {
                    a href={ "jobs/" (job_id) "?view=tasks&state=Failed" } { "Show all" }
                }
            }
            (table)
        }
    })
}

async fn table(
    viewer: &AuthenticatedUser,
    frame: &JobFrame,
    tasks: &[Task],
    is_selectable: bool,
) -> Markup {
    let JobFrame { job, details, .. } = frame;
    let keys: Vec<_> = tasks.iter().filter_map(|task| attempt_key(job.id, task)).collect();
    let last_attempts =
        attempts::summaries(&viewer.session.row_details, &viewer.client, &keys).await;
    let spec = JobSpec::from_json(&details.spec).ok();
    let parameters_of = |task: &Task| view::results::parameters(details, spec.as_ref(), task.index);
    let parameters_by_row: Vec<_> = tasks.iter().map(parameters_of).collect();
    let all_names: BTreeSet<&String> =
        parameters_by_row.iter().flat_map(|row| row.keys()).collect();
    let names: Vec<&String> = all_names.iter().copied().take(PARAMETER_COLUMNS_MAX).collect();
    let map = frame.function().filter(|function| matches!(function, FunctionJob::Map { .. }));
    let header = html! {
        @if is_selectable { (selection::header_cell()) }
        th { "Task" }
        @if map.is_some() { th { "Items" } }
        (html::header_cells(&["State", "Exit", ">Duration", "Node"]))
        @for name in &names { th.num { (name) } }
        th { span.unseen { "Actions" } }
    };
    let may_cancel = row_actions::may_cancel(viewer, job);
    let summary_tab = "";
    let rows = html! {
        @for (task, parameters) in tasks.iter().zip(&parameters_by_row) {
            @let selector = text::job_selector(job.id, Some(task.index));
            tr id={ "task-" (task.index) } {
                @if is_selectable { (selection::cell(&selector, &selector, &[])) }
                td { a href=(job_url(job.id, summary_tab, Some(task.index))) { (selector) } }
                @if let Some(items) = map.and_then(|map| map.items_of(task.index)) {
                    td { (items_cell(job, task, items)) }
                }
                td { (state_cell(frame, task)) }
                td { (exit_cell(task)) }
                (duration_and_node_cells(last_attempts.get(&task.index), frame.now().cluster_ms))
                @for name in &names {
                    td.num.parameter { (parameters.get(*name).map_or("", String::as_str)) }
                }
                td.actions {
                    @if may_cancel && can_be_canceled(task.state) {
                        (row_actions::cancel_button(task.index))
                    }
                    @if task.attempt > 0 && !job.archived {
                        (row_actions::log_and_output_links(job.id, Some(task.index)))
                    }
                }
            }
        }
    };
    html! {
        (html::table_with_header("Tasks", header, rows))
        @if all_names.len() > names.len() {
            p.footnote {
                (names.len()) " of " (all_names.len())
                " parameters are shown. A task's page has all."
            }
        }
    }
}

fn state_cell(frame: &JobFrame, task: &Task) -> Markup {
    html! {
        (badge(&task.state_name))
        @if task.is_stalled { " " (badge("Stalled")) }
        @if let Some(count) = frame.map_failures.counts_by_task.get(&task.index) {
            " " span.badge.bad { (text::count(*count, "failed item")) }
        }
    }
}

/// The items of a task of a map, which link to their results.
fn items_cell(job: &v1::Job, task: &Task, items: Range<u64>) -> Markup {
    let label = python::format_items(items);
    let url = job_url(job.id, "/preview", Some(task.index));
    html! {
        @if task.attempt > 0 && !job.archived {
            (html::link(&with_query(&url, &[("path", map_records::PATH)]), label))
        } @else { (label) }
    }
}

fn attempt_key(job_id: u64, task: &Task) -> Option<AttemptKey> {
    let Task { index, attempt, state, .. } = *task;
    (attempt > 0).then_some(AttemptKey { job_id, task: index, attempt, task_state: state })
}

fn can_be_canceled(state: TaskState) -> bool {
    !matches!(state, TaskState::Succeeded | TaskState::Failed | TaskState::Cancelled)
}

/// The exit cause, and the number of the attempt if the task was retried.
fn exit_cell(task: &Task) -> Markup {
    // While a task runs, its cause is that of an earlier attempt.
    let is_running = matches!(task.state, TaskState::Preparing | TaskState::Running);
    let cause = task.cause.filter(|_| !is_running);
    html! {
        (cause.as_ref().map_or(text::NONE.into(), text::cause))
        @if task.attempt > 1 { span.muted { " · attempt " (task.attempt) } }
    }
}

fn duration_and_node_cells(attempt: Option<&AttemptSummary>, now_cluster_ms: u64) -> Markup {
    let duration = attempt.and_then(|attempt| attempt.duration_text(now_cluster_ms));
    html! {
        td.num { (duration.as_deref().unwrap_or(text::NONE)) }
        td {
            @if let Some(AttemptSummary { nodes, node_count, .. }) = attempt {
                @for (index, node) in nodes.iter().enumerate() {
                    @if index > 0 { ", " }
                    (html::node_link(node))
                }
                @if *node_count > nodes.len() {
                    span.muted { " and " (node_count - nodes.len()) " more" }
                }
            } @else { (text::NONE) }
        }
    }
}
