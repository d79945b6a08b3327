//! The first results and the first failed items of a map or a batch scoring job, for its summary.

use super::job_frame::JobFrame;
use super::outputs::output_urls;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::files::FileQuery;
use crate::html;
use crate::item_results::{self, BATCH_FAILED_PATH, BATCH_RESULTS_PATH};
use crate::item_results::{BatchSelection, ItemResult};
use crate::python::{self, FunctionJob, map_records};
use futures_util::future::try_join_all;
use maud::{Markup, html};
use std::time::Duration;
use yard_proto::v1::{self, TaskState};

const ROWS_MAX: usize = 5;
/// How long a page waits for the nodes that have the results.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Empty for other jobs, before there are results, and for a user who may not read them.
pub(super) async fn render(viewer: &AuthenticatedUser, frame: &JobFrame) -> Markup {
    if frame.job.archived || !super::job_buttons::may_control(viewer, &frame.job) {
        return html! {};
    }
    let cards = async {
        match (frame.details.batch, frame.function()) {
            (Some(status), _) if frame.task.is_none() => batch_cards(viewer, frame, status).await,
            (_, Some(FunctionJob::Map { batch, .. })) => map_card(viewer, frame, batch).await,
            _ => Ok(html! {}),
        }
    };
    let problem = match tokio::time::timeout(READ_TIMEOUT, cards).await {
        Ok(Ok(cards)) => return cards,
        Ok(Err(error)) => error.message_with_fix(),
        Err(_) => "the request timed out; open the Outputs tab".into(),
    };
    html::card("Results", html::empty_state(&format!("Cannot read the results: {problem}")))
}

/// A row for each item, with its result or its error.
pub(super) fn table(label: &str, rows: &[ItemResult]) -> Markup {
    let has_only_errors = rows.iter().all(|row| row.outcome.is_err());
    let rows = html! {
        @for ItemResult { position, item, outcome } in rows { tr {
            td {
                @if let Some(position) = position {
                    span.muted { (python::format_item(*position)) } " "
                }
                (item)
            }
            @match outcome {
                Ok(result) => td { (result) },
                Err(error) => td.danger { @if !has_only_errors { "Error: " } (error) },
            }
        } }
    };
    let titles = ["Item", if has_only_errors { "Error" } else { "Result" }];
    html! { div.item-results { (html::table(label, &titles, rows)) } }
}

async fn batch_cards(
    viewer: &AuthenticatedUser,
    frame: &JobFrame,
    status: v1::BatchStatus,
) -> Result<Markup> {
    let Some(task) = status.results_task.filter(|_| !status.results_deleted) else {
        return Ok(html! {});
    };
    let query = results_query(task, BATCH_RESULTS_PATH);
    let location = query.locate(viewer, frame.job.id).await?;
    let read = |only_failed, count: u32| {
        let selection = BatchSelection { only_failed, rows_max: ROWS_MAX.min(count as usize) };
        item_results::read_batch(&viewer.client, &location, frame.function(), selection)
    };
    let (failures, results) =
        tokio::try_join!(read(true, status.failed), read(false, status.items))?;
    let link = |path| html::link(&output_urls(frame.job.id, &query, "", path).preview, "Show more");
    Ok(html! {
        @if status.failed > 0 {
            @let title = format!("Failed items ({})", status.failed);
            (card("failed-items", &title, link(BATCH_FAILED_PATH), &failures.rows))
        }
        (card("results", "First results", link(BATCH_RESULTS_PATH), &results.rows))
    })
}

/// The results of the selected task, or else of the first tasks that have succeeded.
async fn map_card(viewer: &AuthenticatedUser, frame: &JobFrame, batch: u64) -> Result<Markup> {
    let job_id = frame.job.id;
    let request = v1::ListTasksRequest {
        job_id,
        page: Some(v1::Page { size: ROWS_MAX as u32, ..Default::default() }),
        tasks: frame.task.map(|first| v1::TaskRange { first, len: 1 }),
        states: vec![TaskState::Succeeded.into()],
    };
    let ranges = viewer.client.tasks(request).await?.runs;
    let ranges = ranges.iter().filter_map(|same_status| same_status.tasks);
    let tasks = ranges.flat_map(|range| range.first..range.first.saturating_add(range.len));
    let task_count = (ROWS_MAX as u64).div_ceil(batch.max(1)) as usize;
    let queries: Vec<_> =
        tasks.take(task_count).map(|task| results_query(task, map_records::PATH)).collect();
    let Some(first_query) = queries.first() else { return Ok(html! {}) };
    let mut reads = Vec::new();
    for query in &queries {
        reads.push(async move {
            let location = query.locate(viewer, job_id).await?;
            item_results::read_map(&viewer.client, &location, ROWS_MAX).await
        });
    }
    let results = try_join_all(reads).await?;
    let rows: Vec<_> = results.into_iter().flat_map(|task| task.rows).take(ROWS_MAX).collect();
    let url = output_urls(job_id, first_query, "", map_records::PATH).preview;
    Ok(card("results", "First results", html::link(&url, "Show by task"), &rows))
}

fn results_query(task: u32, path: &str) -> FileQuery {
    FileQuery { task: Some(task), path: path.into(), ..FileQuery::default() }
}

fn card(id: &str, title: &str, link: Markup, rows: &[ItemResult]) -> Markup {
    html! {
        section.card id=(id) {
            div.row { h2.grow { (title) } (link) }
            @if !rows.is_empty() { (table(title, rows)) }
        }
    }
}
