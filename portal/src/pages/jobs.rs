//! `/jobs`: current and past jobs, with the reason why each queued job waits.
//!
//! - `table`: the rows, which other pages show too
//! - `selected`: the actions on the selected jobs

mod selected;
mod table;

pub(super) use selected::change_selected_jobs;
pub(super) use table::job_table;

use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::html::layout::Page;
use crate::html::sorting::Sorting;
use crate::html::{self, input, select};
use crate::input::{Query, parse_form, with_query};
use crate::queries::{self, DEFAULT_PAGE_SIZE, JobFilter, JobPage};
use axum::response::Response;
use maud::{Markup, html};
use table::JobRow;
use yard_present::text;
use yard_proto::v1;

/// The value of the state filter that selects the jobs with an allocation.
pub(super) const ACTIVE_STATES: &str = "preparing,running,stopping";
pub(super) const UNFINISHED_STATES: &str = "queued,preparing,running,stopping";
const STATE_OPTIONS: [(&str, &str); 7] = [
    ("", "All"),
    (UNFINISHED_STATES, "Unfinished"),
    ("queued", "Queued"),
    (ACTIVE_STATES, "Running"),
    ("succeeded", "Succeeded"),
    ("failed", "Failed"),
    ("cancelled", "Cancelled"),
];
/// The API lists jobs only by age. For any other sort order, the portal sorts at most this many of
/// the newest matching jobs.
const SORTED_JOBS_MAX: u32 = 1_000;

/// The rows of one page of the list.
struct ListPage {
    rows: Vec<JobRow>,
    now: v1::Stamp,
    /// The pagination cursor: the `after` parameter of the next page's URL. Empty on the last page.
    next_key: String,
}

pub(super) async fn page(
    viewer: AuthenticatedUser,
    Query(sorting): Query<Sorting>,
) -> Result<Response> {
    // Remove the sorting parameters before parsing: `JobFilter` rejects them, because it is shared
    // with the REST API, which cannot sort.
    let unsorted_url = with_query(&viewer.relative_url, &[("sort", ""), ("reverse", "")]);
    let (_, filter_query) = unsorted_url.split_once('?').unwrap_or_default();
    let filter: JobFilter = parse_form(filter_query.as_bytes())?;
    let read_list = async {
        if sorting.is_default() {
            read_newest_first(&viewer, &filter).await
        } else {
            read_sorted(&viewer, &filter, &sorting).await
        }
    };
    let (list, workspaces, queues) =
        tokio::try_join!(read_list, queries::workspaces(&viewer), queries::queues(&viewer))?;
    let table = table::selectable_table(&viewer, &list.rows, &list.now, &sorting).await;
    let workspace_options = html::options_with_all(workspaces.iter().map(|entry| &*entry.name));
    let queue_options = html::options_with_all(queues.iter().map(|queue| &*queue.name));
    let body = html! {
        form #filters .filters action="jobs" role="search" {
            (input("Search", "q", &filter.search_text, "Name, experiment, id or label=value"))
            (select("State", "state", &filter.state, &STATE_OPTIONS))
            (input("Owner", "owner", &filter.owner, "All"))
            (select("Workspace", "workspace", &filter.workspace, &workspace_options))
            (select("Queue", "queue", &filter.queue, &queue_options))
            @if !filter.experiment.is_empty() {
                (input("Experiment", "experiment", &filter.experiment, "All"))
            }
            (sorting.hidden_inputs())
            button { "Apply" }
        }
        section #job-list .card {
            @if list.rows.is_empty() { (html::empty_state("No jobs match.")) } @else {
                (table)
                p.footnote { "A job's duration includes its time in the queue." }
            }
            (html::pager(&viewer.relative_url, &list.next_key))
        }
        (selected::toolbar_and_dialogs(&viewer))
    };
    let my_jobs_url = with_query("jobs", &[("owner", &viewer.user.name)]);
    let actions = html! {
        @if !sorting.is_default() {
            a.button href=(with_query(&unsorted_url, &[("after", "")])) { "Newest first" }
        }
        a.button href=(my_jobs_url) { "My jobs" }
    };
    Ok(Page { actions, ..Page::new("Jobs", body) }.respond(&viewer))
}

pub(super) fn job_link(job: &v1::Job) -> Markup {
    link_with_name(job.id, &job.name)
}

/// A link to a job. `name` is empty if it is not known.
pub(super) fn link_with_name(job_id: u64, name: &str) -> Markup {
    html! {
        a.job href={ "jobs/" (job_id) } {
            @if name.is_empty() { "Job " (job_id) }
            @else { (name) " " span.muted { "#" (job_id) } }
        }
    }
}

/// A job's nodes and GPUs, such as `2 nodes, 16 GPUs`.
pub(super) fn size_text(job: &v1::Job) -> String {
    let nodes = text::count(job.nodes.into(), "node");
    let gpu_count_text = text::gpus(job.gpu_parts);
    match gpu_count_text.as_str() {
        "0" => nodes,
        "1" => format!("{nodes}, 1 GPU"),
        gpus => format!("{nodes}, {gpus} GPUs"),
    }
}

async fn read_newest_first(viewer: &AuthenticatedUser, filter: &JobFilter) -> Result<ListPage> {
    let JobPage { jobs, now, next_key } = read_matches(viewer, filter.clone()).await?;
    let rows = jobs.into_iter().map(|job| JobRow::new(job, &now)).collect();
    Ok(ListPage { rows, now, next_key })
}

/// Sorts the newest matching jobs, and returns one page of them. The pagination cursor (`after`,
/// `next_key`) is the number of jobs on earlier pages.
async fn read_sorted(
    viewer: &AuthenticatedUser,
    filter: &JobFilter,
    sorting: &Sorting,
) -> Result<ListPage> {
    let invalid_cursor =
        |_| WebError::invalid(format!("invalid after {:?}", filter.after), "open the first page");
    let offset = if filter.after.is_empty() { Ok(0) } else { filter.after.parse() };
    let offset = offset.map_err(invalid_cursor)?;
    let first_page = JobFilter { after: String::new(), ..filter.clone() };
    let newest =
        read_newest_first(viewer, &JobFilter { limit: Some(SORTED_JOBS_MAX), ..first_page })
            .await?;
    let mut rows = newest.rows;
    if !newest.next_key.is_empty() {
        viewer.add_warnings([format!(
            "only the newest {} are sorted; narrow the filter to include older ones",
            text::count(rows.len() as u64, "matching job")
        )]);
    }
    sorting.apply(&table::COLUMNS, &mut rows)?;
    let page_size = filter.limit.unwrap_or(DEFAULT_PAGE_SIZE).max(1) as usize;
    let (shown_rows, next_key) = html::page_at(&rows, offset, page_size);
    Ok(ListPage { rows: shown_rows.into(), now: newest.now, next_key })
}

/// One page of matching jobs. If the search text is a job id, the first page starts with that job.
async fn read_matches(viewer: &AuthenticatedUser, filter: JobFilter) -> Result<JobPage> {
    let searched_id = filter.search_text.trim().trim_start_matches('#').parse().ok();
    let searched_id = searched_id.filter(|_| filter.after.is_empty());
    let mut job_page = queries::first_nonempty_job_page(viewer, filter.into_request()?).await?;
    if let Some(job_id) = searched_id
        && let Ok(response) = viewer.client.job(v1::GetJobRequest { job_id }).await
    {
        job_page.jobs.retain(|job| job.id != job_id);
        job_page.jobs.splice(0..0, response.job);
    }
    Ok(job_page)
}
