//! `/jobs/ID`: a job's progress, its health, and what went wrong. `/jobs/ID/spec`: its job file.
//!
//! - `best_trial`: the winner of a search
//! - `stats`: the numbers at the top of the page
//! - `progress`, `usage`: the training steps, and the time and cost, that `stats` shows
//! - `status`: the explanation that `yard why` prints
//! - `failure`, `waiting`: the parts of that explanation about a failed attempt and a waiting task
//! - `prose`, `commands`: turn the names and the commands in an explanation into links
//! - `details`: the job's properties; `connect`: the commands that connect to it

mod best_trial;
mod commands;
mod connect;
mod details;
mod failure;
mod progress;
mod prose;
mod stats;
mod status;
mod usage;
mod waiting;

pub(super) use commands::copyable_command;

use super::job_buttons::Permissions;
use super::job_frame::{JobFrame, job_url};
use super::runs::{self, RunQuery};
use super::{goodput_card, item_cards, outputs, stacks_card, task_charts, timeline};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::{self, card};
use crate::input::Query;
use crate::python;
use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use serde_json::Value;
use yard_common::spec::JobSpec;
use yard_present::{output, view};
use yard_proto::v1;

pub(super) async fn summary_page(
    viewer: AuthenticatedUser,
    Path(job_id): Path<u64>,
    Query(query): Query<RunQuery>,
) -> Result<Response> {
    // The frame holds the job, and renders the title, actions and tabs around each of its pages.
    let frame = JobFrame::load(&viewer, job_id, query.task).await?;
    let spec = JobSpec::from_json(&frame.details.spec).ok();
    let charts = async {
        if frame.is_whole_array() {
            // The `runs` module shows an array as a table with one "run" per task.
            let metrics = runs::render_array(&viewer, &frame, &query).await?;
            Result::Ok(task_charts::TaskCharts { metrics, resources: html! {} })
        } else {
            Ok(task_charts::render(&viewer, &frame).await)
        }
    };
    let (status, attempts, steps, training, goodput, stacks, charts, items, ()) = tokio::join!(
        status::render(&viewer, &frame, spec.as_ref()),
        usage::PricedAttempts::load(&viewer, &frame),
        progress::StepProgress::load(&viewer, &frame),
        progress::load_training(&viewer, &frame),
        goodput_card::load(&viewer, &frame),
        stacks_card::render(&viewer, &frame),
        charts,
        item_cards::render(&viewer, &frame),
        outputs::add_output_warnings(&viewer, &frame)
    );
    let copies = details::load_copies(&viewer, &frame.job).await;
    let charts = charts?;
    let priced_attempts = attempts?;
    let measurements = stats::Measurements {
        priced_attempts: &priced_attempts,
        steps,
        training,
        goodput: goodput.as_ref(),
        start_in_ms: status.start_in_ms,
    };
    let attempts = if frame.is_whole_array() { &[] } else { &priced_attempts.attempts[..] };
    let connect_commands = connect::render(&frame, Permissions::of(&viewer, &frame));
    let stats = stats::render(&frame, &measurements);
    let summary = html! {
        div #summary .split {
            (card("Status", html! { (status.body) (connect_commands) }))
            (card("Details", details::render(&frame, spec.as_ref(), &status.explanation, &copies)))
        }
        (stacks)
    };
    let body = html! {
        (status.warnings)
        // Results come first, unless the status explains why there are none.
        @if let Some(best_trial) = best_trial::render(&frame) {
            (best_trial) (charts.metrics) (stats) (summary)
        } @else if frame.has_succeeded() {
            (stats) (items) (summary) (charts.metrics)
        } @else {
            (stats) (summary) (items) (charts.metrics)
        }
        @if let Some(goodput) = &goodput { (goodput_card::render(&frame.job, goodput)) }
        (render_attempts(&frame, attempts, charts.resources))
    };
    let summary_tab_path = "";
    Ok(frame.wrap_in_page(&viewer, summary_tab_path, body).respond(&viewer))
}

pub(super) async fn spec_page(
    viewer: AuthenticatedUser,
    Path(job_id): Path<u64>,
    Query(query): Query<RunQuery>,
) -> Result<Response> {
    let frame = JobFrame::load(&viewer, job_id, query.task).await?;
    let mut spec: Value = serde_json::from_str(&frame.details.spec).unwrap_or_default();
    view::job::hide_confidential(&mut spec);
    let may_clone_all_tasks = frame.job.is_array && Permissions::of(&viewer, &frame).may_clone;
    let launcher = frame.function().and_then(|_| spec.as_object_mut()?.remove_entry("command"));
    let content = html! {
        pre { (output::render_yaml(&spec)) }
        @if frame.job.revision > 0 {
            p.footnote {
                "The job was changed after its submission. Its current time limit and priority are "
                "on the " (html::link(&job_url(job_id, "", query.task), "Summary")) " tab."
            }
        }
        @if let Some(field) = launcher {
            details #launcher {
                summary { (python::LAUNCHER_TITLE) }
                pre { (output::render_yaml(&Value::from_iter([field]))) }
            }
        }
        @if may_clone_all_tasks {
            div.row { a.button href={ "submit?clone=" (job_id) } { "Clone all tasks" } }
        }
    };
    let body = card("Submitted fields that differ from their defaults", content);
    Ok(frame.wrap_in_page(&viewer, "/spec", body).respond(&viewer))
}

/// The timeline, the resource use and the ranks of one task; empty before its first attempt.
fn render_attempts(frame: &JobFrame, attempts: &[v1::Attempt], resources: Markup) -> Markup {
    html! {
        @if let Some(latest_attempt) = attempts.first() {
            (card("Timeline", timeline::render(frame, attempts)))
            (resources)
            @let ranks_title = format!("Ranks of attempt {}", latest_attempt.attempt);
            (card(&ranks_title, timeline::render_ranks(frame, latest_attempt)))
        }
    }
}
