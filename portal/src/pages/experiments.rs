//! `/experiments`: the list of experiments, and the page of each. An experiment is the set of jobs
//! with the same value in the job field `experiment`. Its page compares their *runs*: a run is one
//! task of an array, or a job that is not an array.

use super::runs::{self, RunQuery};
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::html::{self, layout::Page};
use crate::input::Query;
use crate::queries::{self, JobFilter, PageQuery};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::Response;
use maud::html;
use yard_present::output::Row;
use yard_present::view;

/// The maximum number of jobs that the page of an experiment shows.
const JOBS_SHOWN_MAX: u32 = 1_000;

pub(super) async fn list_page(
    viewer: AuthenticatedUser,
    Query(paging): Query<PageQuery>,
) -> Result<Response> {
    let response = queries::experiments(&viewer, paging).await?;
    let listing = view::history::experiment_listing(&response.experiments);
    let link_to_experiment = |row: &Row| {
        let name = &row.cells[0];
        let workspace = &row.cells[1];
        html::experiment_link(name, workspace)
    };
    let body = html! {
        section.card {
            @if listing.rows.is_empty() {
                @let hint = "No experiments yet. Group jobs with the job field `experiment`.";
                (html::empty_state(hint))
            } @else {
                (html::listing_table(&listing, link_to_experiment))
            }
            (html::pager(&viewer.relative_url, &response.page.unwrap_or_default().next_key))
        }
    };
    Ok(Page::new("Experiments", body).respond(&viewer))
}

pub(super) async fn detail_page(
    viewer: AuthenticatedUser,
    Path(name): Path<String>,
    Query(query): Query<RunQuery>,
) -> Result<Response> {
    let filter = JobFilter {
        experiment: name.clone(),
        workspace: query.workspace.clone(),
        limit: Some(JOBS_SHOWN_MAX),
        ..Default::default()
    };
    // A page of the filtered job list can be empty even if later pages have matching jobs.
    let job_page = queries::first_nonempty_job_page(&viewer, filter.into_request()?).await?;
    if job_page.jobs.is_empty() {
        return Err(WebError::new(
            StatusCode::NOT_FOUND,
            format!("there is no experiment {name:?}"),
            "",
        ));
    }
    if !job_page.next_key.is_empty() {
        viewer.add_warnings(["older jobs may be missing; `yard experiment show` ranks all".into()]);
    }
    let body = runs::render_jobs(&viewer, &job_page.jobs, &query).await?;
    Ok(Page { subtitle: html! { span.muted { "Experiment" } }, ..Page::new(name, body) }
        .respond(&viewer))
}
