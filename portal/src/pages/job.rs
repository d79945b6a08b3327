//! `/jobs/ID`: the explanation, timeline, metrics and ranks of a job; and its spec.

use super::job_frame::Frame;
use super::runs::{self, RunQuery};
use super::{jobs, outputs, timeline};
use crate::app::Viewer;
use crate::error::Result;
use crate::html::chart::Chart;
use crate::html::{self, card};
use crate::input::Query;
use crate::queries;
use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use yard_present::view::explain::Report;
use yard_present::view::report::Block;
use yard_present::{output, text, view};
use yard_proto::v1;

const POINTS_MAX: u32 = 1_000;
const CHARTS_MAX: usize = 12;
const ATTEMPTS_MAX: u32 = 12;

pub(super) async fn page(
    viewer: Viewer,
    Path(id): Path<u64>,
    Query(query): Query<RunQuery>,
) -> Result<Response> {
    let frame = Frame::load(&viewer, id, query.task).await?;
    let content = async {
        if frame.job.is_array && query.task.is_none() {
            runs::of_job(&viewer, &frame, &query).await
        } else {
            task(&viewer, &frame, &query.metric).await
        }
    };
    let (why, content, ()) =
        tokio::join!(why(&viewer, &frame), content, outputs::warn(&viewer, &frame));
    let body = html! {
        div #summary .split { (card("Status", why)) (card("Details", details(&frame))) }
        (content?)
    };
    Ok(frame.page(&viewer, "", body).show(&viewer))
}

pub(super) async fn spec(
    viewer: Viewer,
    Path(id): Path<u64>,
    Query(query): Query<RunQuery>,
) -> Result<Response> {
    let frame = Frame::load(&viewer, id, query.task).await?;
    let mut spec = serde_json::from_str(&frame.details.spec).unwrap_or_default();
    view::job::hide_confidential(&mut spec);
    let body =
        card("Fields that differ from their defaults", html! { pre { (output::yaml(&spec)) } });
    Ok(frame.page(&viewer, "/spec", body).show(&viewer))
}

async fn why(viewer: &Viewer, Frame { job, details, task }: &Frame) -> Markup {
    viewer.add_warnings(details.leaving.clone());
    let whole = (job.is_array && task.is_none())
        .then(|| view::progress::summary(details).unwrap_or_else(|| view::job::counts(job)));
    let report = report(viewer, job, *task).await;
    viewer.add_warnings(report.blocks.iter().filter_map(|block| match block {
        Block::Warning(text) => Some(text.clone()),
        _ => None,
    }));
    let needs_task = job.state() == v1::JobState::Queued
        || job.counts.is_some_and(|counts| counts.failed > 0)
        || report.has_start_estimate;
    html! {
        @if let Some(whole) = &whole {
            p.lead { (whole) }
            @if let Some(result) = view::progress::result(details) { p { (result) } }
        }
        @if whole.is_none() || needs_task {
            p.lead { (report.headline) }
            div.why { @for block in &report.blocks { (explanation_block(block)) } }
        }
    }
}

async fn report(viewer: &Viewer, job: &v1::Job, task: Option<u32>) -> Report {
    let plain = |headline, blocks| Report { headline, blocks, has_start_estimate: false };
    if job.archived {
        let expired = Block::Statement("Its logs, outputs and code have expired.".into());
        return plain(view::job::summary(job), vec![expired]);
    }
    match queries::explain(viewer, job.id, task).await {
        Ok(answer) => Report::from(&answer),
        Err(error) => plain(error.line(), Vec::new()),
    }
}

fn explanation_block(block: &Block) -> Markup {
    match block {
        Block::Statement(text) => html! { p { (html::prose(text)) } },
        Block::Detail(text) | Block::Subdetail(text) => html! { p.detail { (html::prose(text)) } },
        Block::Item(text) => html! {
            @for (index, line) in text.lines().enumerate() {
                p.item[index == 0].detail[index > 0] { (html::prose(line.trim())) }
            }
        },
        Block::Log(text) => html! { pre { " " (text) } },
        // Warnings are shown at the top of the page.
        Block::Warning(_) => Markup::default(),
    }
}

fn details(frame: &Frame) -> Markup {
    let Frame { job, details, task } = frame;
    let time =
        |stamp: Option<v1::Stamp>| stamp.map(|it| html::time(it.wall_ms)).unwrap_or_default();
    let parameters = task.map(|task| {
        let spec = yard_common::spec::JobSpec::from_json(&details.spec).ok();
        view::results::parameters(details, spec.as_ref(), task)
            .iter()
            .map(|(name, value)| format!("{name}={value} "))
            .collect::<String>()
    });
    html::facts(&[
        ("Owner", &format!("{} / {}", job.owner, job.workspace)),
        ("Size", &jobs::size(job)),
        ("Queue", &format!("{}, priority {}", job.queue, job.priority)),
        ("Pool", &job.pool),
        ("Experiment", &html::experiment_link(&job.experiment, &job.workspace)),
        ("Submitted", &time(job.submitted)),
        ("Finished", &time(job.ended)),
        ("Time left", &view::job::left(job, &frame.now()).unwrap_or_default()),
        ("Code", &details.code.as_ref().map(view::job::code).unwrap_or_default()),
        ("Parameters", &parameters.unwrap_or_default()),
    ])
}

/// `prefix` selects metrics by the start of their name.
async fn task(viewer: &Viewer, frame: &Frame, prefix: &str) -> Result<Markup> {
    let job_id = frame.job.id;
    let task = frame.task.unwrap_or(0);
    let pattern = format!("{prefix}*");
    let request = v1::AttemptsRequest {
        job_id,
        tasks: frame.task.map(|first| v1::TaskRange { first, len: 1 }),
        page: Some(v1::Page { size: ATTEMPTS_MAX, ..Default::default() }),
    };
    let names = [&*pattern, "system/*"];
    let (attempts, series) = tokio::join!(
        viewer.client.attempts(request),
        queries::series(viewer, job_id, task, &names, POINTS_MAX)
    );
    let series = series.inspect_err(|error| {
        viewer.add_warnings([format!("cannot show metrics: {}", error.line())])
    });
    let (resources, curves): (Vec<_>, Vec<_>) =
        Chart::of_task(&series.unwrap_or_default()).into_iter().partition(|it| it.is_time);
    let attempts = attempts?.attempts;
    let count = format!(
        "{} of {}",
        curves.len().min(CHARTS_MAX),
        text::count(curves.len() as u64, "metric")
    );
    Ok(html! {
        @if curves.len() > CHARTS_MAX || !prefix.is_empty() {
            form #filters .filters action={ "jobs/" (job_id) } {
                input type="hidden" name="task" value=[frame.task];
                (html::input(&format!("Showing {count}"), "metric", prefix, "Start of a name"))
                button { "Filter" }
            }
        }
        div #curves .charts { @for chart in curves.iter().take(CHARTS_MAX) { (chart) } }
        @if let Some(last) = attempts.first() {
            (card("Timeline", timeline::render(frame, &attempts)))
            @if !resources.is_empty() && last.shares.len() > 1 {
                h2 { "Resource use on the first node" }
            }
            div #resources .charts.small { @for chart in resources { (chart) } }
            (card(&format!("Ranks of attempt {}", last.attempt), timeline::ranks(frame, last)))
        }
    })
}
