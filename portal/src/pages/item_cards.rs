//! The first results and the first failed items of a map or a batch scoring job, for its summary.

use super::job_frame::JobFrame;
use super::outputs::output_urls;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::files::FileQuery;
use crate::html;
use crate::item_results::{self, BATCH_FAILED_PATH, BATCH_RESULTS_PATH};
use crate::item_results::{ItemResult, Selection};
use crate::python::{self, FunctionJob, map_records};
use crate::row_details::failed_items::{self, SearchKey};
use futures_util::future::try_join_all;
use maud::{Markup, html};
use std::time::Duration;
use yard_proto::v1::{self, TaskState};

const ROWS_MAX: usize = 5;
const FIRST_ITEMS: Selection = Selection { only_failed: false, rows_max: ROWS_MAX };
/// The number of errors on the page of a map, and on that of one of its tasks.
const MAP_ERRORS_MAX: usize = 10;
const TASK_ERRORS_MAX: usize = 500;
/// How long a page waits for the nodes that have the results.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Empty for other jobs, before there are results, and for a user who may not read them.
pub(super) async fn render(viewer: &AuthenticatedUser, frame: &JobFrame) -> Markup {
    if frame.job.archived || !super::job_actions::may_control(viewer, &frame.job) {
        return html! {};
    }
    let cards = async {
        match (frame.details.batch, frame.function()) {
            (Some(status), _) if frame.task.is_none() => batch_cards(viewer, frame, status).await,
            (_, Some(FunctionJob::Map { batch, .. })) => {
                let (errors, results) =
                    tokio::join!(map_errors_card(viewer, frame), map_card(viewer, frame, batch));
                Ok(html! { (errors) (results?) })
            }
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

/// The errors of the first failed items of a batch scoring job, or why they cannot be shown.
/// `location` is that of [`BATCH_RESULTS_PATH`].
pub(super) async fn batch_errors(
    viewer: &AuthenticatedUser,
    frame: &JobFrame,
    location: v1::FilePlace,
    rows_max: usize,
) -> Markup {
    let count = frame.details.batch.map_or(0, |status| status.failed.into());
    let selection = failed_selection(count, rows_max);
    let (client, function) = (viewer.client.clone(), frame.function());
    let search = async move {
        Ok(item_results::read_batch(&client, &location, function, selection).await?.rows)
    };
    let key = SearchKey { job_id: frame.job.id, task: None, rows_max: selection.rows_max };
    errors_table(failed_items::get(&viewer.session.row_details, key, search).await, count)
}

/// Empty unless the selected task, or else any task of a map, has failed items.
async fn map_errors_card(viewer: &AuthenticatedUser, frame: &JobFrame) -> Markup {
    let mut counts_by_task = frame.map_failures.counts_by_task.clone();
    counts_by_task.retain(|task, _| frame.task.is_none_or(|selected| selected == *task));
    let count: u64 = counts_by_task.values().sum();
    if count == 0 {
        return html! {};
    }
    let rows_max = if frame.task.is_some() { TASK_ERRORS_MAX } else { MAP_ERRORS_MAX };
    let rows_max = failed_selection(count, rows_max).rows_max;
    let (client, job_id) = (viewer.client.clone(), frame.job.id);
    let search = async move {
        let mut rows = Vec::new();
        for (task, count) in counts_by_task.into_iter().take(rows_max) {
            let selection = failed_selection(count, rows_max - rows.len());
            if selection.rows_max > 0 {
                let location = map_location(job_id, task);
                rows.extend(item_results::read_map(&client, &location, selection).await?.rows);
            }
        }
        Ok(rows)
    };
    let key = SearchKey { job_id, task: frame.task, rows_max };
    let errors =
        errors_table(failed_items::get(&viewer.session.row_details, key, search).await, count);
    let url = format!("jobs/{job_id}?view=tasks#tasks");
    let link = html! { @if frame.task.is_none() { (html::link(&url, "Show by task")) } };
    card("failed-items", &format!("Failed items ({count})"), link, errors)
}

fn failed_selection(failed_count: u64, rows_max: usize) -> Selection {
    Selection { only_failed: true, rows_max: rows_max.min(failed_count as usize) }
}

fn errors_table(rows: Option<failed_items::Rows>, failed_count: u64) -> Markup {
    match rows {
        None => html::empty_state("Searching the results for the errors…"),
        Some(Err(error)) => {
            html::empty_state(&format!("Cannot read the errors: {}", error.message_with_fix()))
        }
        Some(Ok(rows)) => html! {
            (table("Failed items", &rows))
            @if (rows.len() as u64) < failed_count {
                p.footnote { (rows.len()) " of " (failed_count) " failed items are shown." }
            }
        },
    }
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
    let link = |path| html::link(&output_urls(frame.job.id, &query, "", path).preview, "Show more");
    let failures = async {
        if status.failed == 0 {
            return html! {};
        }
        let errors = batch_errors(viewer, frame, location.clone(), ROWS_MAX).await;
        let title = format!("Failed items ({})", status.failed);
        card("failed-items", &title, link(BATCH_FAILED_PATH), errors)
    };
    let results =
        item_results::read_batch(&viewer.client, &location, frame.function(), FIRST_ITEMS);
    let (failures, results) = tokio::join!(failures, results);
    Ok(html! { (failures) (results_card(link(BATCH_RESULTS_PATH), &results?.rows)) })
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
    let tasks: Vec<u32> = tasks.take(task_count).collect();
    let Some(&first_task) = tasks.first() else { return Ok(html! {}) };
    let mut reads = Vec::new();
    for task in tasks {
        reads.push(async move {
            item_results::read_map(&viewer.client, &map_location(job_id, task), FIRST_ITEMS).await
        });
    }
    let results = try_join_all(reads).await?;
    let rows: Vec<_> = results.into_iter().flat_map(|task| task.rows).take(ROWS_MAX).collect();
    let query = results_query(first_task, map_records::PATH);
    let url = output_urls(job_id, &query, "", map_records::PATH).preview;
    Ok(results_card(html::link(&url, "Show by task"), &rows))
}

fn results_query(task: u32, path: &str) -> FileQuery {
    FileQuery { task: Some(task), path: path.into(), ..FileQuery::default() }
}

/// A task of a map has only one node, so the location need not name it.
fn map_location(job_id: u64, task: u32) -> v1::FilePlace {
    results_query(task, map_records::PATH).output_place(
        job_id,
        /* node */ "",
        map_records::PATH,
    )
}

fn results_card(link: Markup, rows: &[ItemResult]) -> Markup {
    let title = "First results";
    card("results", title, link, html! { @if !rows.is_empty() { (table(title, rows)) } })
}

fn card(id: &str, title: &str, link: Markup, body: Markup) -> Markup {
    html! { section.card id=(id) { div.row { h2.grow { (title) } (link) } (body) } }
}
