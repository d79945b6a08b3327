//! `/jobs/ID`: the status, timeline, metrics and ranks of a job. `/jobs/ID/spec`: its job file.

use super::job_frame::JobFrame;
use super::runs::{self, RunQuery};
use super::{goodput_card, jobs, outputs, stacks_card, task_charts, timeline};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::{self, card};
use crate::input::Query;
use crate::queries;
use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use yard_present::view::explain::Report;
use yard_present::view::report::Block;
use yard_present::{output, view};
use yard_proto::v1;

const ATTEMPTS_SHOWN_MAX: u32 = 12;

pub(super) async fn summary_page(
    viewer: AuthenticatedUser,
    Path(job_id): Path<u64>,
    Query(query): Query<RunQuery>,
) -> Result<Response> {
    // The frame holds the job, and renders the title, actions and tabs around each of its pages.
    let frame = JobFrame::load(&viewer, job_id, query.task).await?;
    let content = async {
        if frame.job.is_array && query.task.is_none() {
            // The `runs` module shows an array as a table with one "run" per task.
            runs::render_array(&viewer, &frame, &query).await
        } else {
            render_task(&viewer, &frame).await
        }
    };
    let (status, stacks, goodput, content, ()) = tokio::join!(
        render_status(&viewer, &frame),
        stacks_card::render(&viewer, &frame),
        goodput_card::render(&viewer, &frame),
        content,
        outputs::add_output_warnings(&viewer, &frame)
    );
    let body = html! {
        div #summary .split { (card("Status", status)) (card("Details", render_details(&frame))) }
        (stacks)
        (goodput)
        (content?)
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
    let mut spec = serde_json::from_str(&frame.details.spec).unwrap_or_default();
    view::job::hide_confidential(&mut spec);
    let body = card(
        "Fields that differ from their defaults",
        html! { pre { (output::render_yaml(&spec)) } },
    );
    Ok(frame.wrap_in_page(&viewer, "/spec", body).respond(&viewer))
}

/// The content of the Status card: the explanation that `yard why` prints and, for a whole array, a
/// summary of its tasks. Adds the explanation's warnings to the page.
async fn render_status(
    viewer: &AuthenticatedUser,
    JobFrame { job, details, task }: &JobFrame,
) -> Markup {
    let drain_and_notice_warnings = details.leaving.clone();
    viewer.add_warnings(drain_and_notice_warnings);
    let array_summary = (job.is_array && task.is_none()).then(|| {
        view::progress::summary(details).unwrap_or_else(|| view::job::describe_task_counts(job))
    });
    let report = fetch_explanation(viewer, job, *task).await;
    viewer.add_warnings(report.blocks.iter().filter_map(|block| match block {
        Block::Warning(text) => Some(text.clone()),
        _ => None,
    }));
    // For a whole array, the explanation of one task is shown only if it adds to the summary.
    let adds_to_summary = job.state() == v1::JobState::Queued
        || job.counts.is_some_and(|counts| counts.failed > 0)
        || job.hang.is_some()
        || report.has_start_estimate;
    html! {
        @if let Some(array_summary) = &array_summary {
            p.lead { (array_summary) }
            @if let Some(result) = view::progress::result_line(details) { p { (result) } }
        }
        @if array_summary.is_none() || adds_to_summary {
            p.lead { (report.headline) }
            div.why { @for block in &report.blocks { (explanation_block(block)) } }
        }
    }
}

async fn fetch_explanation(viewer: &AuthenticatedUser, job: &v1::Job, task: Option<u32>) -> Report {
    let simple_report = |headline, blocks| Report { headline, blocks, has_start_estimate: false };
    if job.archived {
        let expiry_note = Block::Statement("Its logs, outputs and code have expired.".into());
        return simple_report(view::job::summary(job), vec![expiry_note]);
    }
    match queries::explain(viewer, job.id, task).await {
        Ok(response) => Report::from(&response),
        Err(error) => simple_report(error.message_with_fix(), Vec::new()),
    }
}

fn explanation_block(block: &Block) -> Markup {
    match block {
        Block::Statement(text) => html! { p { (html::with_inline_code(text)) } },
        Block::Detail(text) | Block::Subdetail(text) => html! {
            p.detail { (html::with_inline_code(text)) }
        },
        Block::Item(text) => html! {
            @for (index, line) in text.lines().enumerate() {
                p.item[index == 0].detail[index > 0] { (html::with_inline_code(line.trim())) }
            }
        },
        Block::Log(text) => html! { pre { " " (text) } },
        // Warnings are shown at the top of the page.
        Block::Warning(_) => Markup::default(),
    }
}

fn render_details(frame: &JobFrame) -> Markup {
    let JobFrame { job, details, task } = frame;
    let render_time = |stamp: Option<v1::Stamp>| {
        stamp.map(|stamp| html::timestamp(stamp.wall_ms)).unwrap_or_default()
    };
    let parameters = task.map(|task| {
        let spec = yard_common::spec::JobSpec::from_json(&details.spec).ok();
        view::results::parameters(details, spec.as_ref(), task)
            .iter()
            .map(|(name, value)| format!("{name}={value} "))
            .collect::<String>()
    });
    html::description_list(&[
        ("Owner", &format!("{} / {}", job.owner, job.workspace)),
        ("Size", &jobs::size_text(job)),
        ("Queue", &format!("{}, priority {}", job.queue, job.priority)),
        ("Pool", &job.pool),
        ("Experiment", &html::experiment_link(&job.experiment, &job.workspace)),
        ("Submitted", &render_time(job.submitted)),
        ("Finished", &render_time(job.ended)),
        ("Resumed", &view::job::describe_resumes(job)),
        ("Time left", &view::job::time_left(job, &frame.now()).unwrap_or_default()),
        ("Code", &details.code.as_ref().map(view::job::describe_code).unwrap_or_default()),
        ("Parameters", &parameters.unwrap_or_default()),
    ])
}

/// The metrics, resource use, timeline and ranks of one task.
async fn render_task(viewer: &AuthenticatedUser, frame: &JobFrame) -> Result<Markup> {
    let request = v1::AttemptsRequest {
        job_id: frame.job.id,
        tasks: frame.task.map(|first| v1::TaskRange { first, len: 1 }),
        page: Some(v1::Page { size: ATTEMPTS_SHOWN_MAX, ..Default::default() }),
    };
    let (attempts, charts) =
        tokio::join!(viewer.client.attempts(request), task_charts::render(viewer, frame));
    let attempts = attempts?.attempts;
    Ok(html! {
        (charts.metrics)
        @if let Some(latest_attempt) = attempts.first() {
            (card("Timeline", timeline::render(frame, &attempts)))
            (charts.resources)
            @let ranks_title = format!("Ranks of attempt {}", latest_attempt.attempt);
            (card(&ranks_title, timeline::render_ranks(frame, latest_attempt)))
        }
    })
}
