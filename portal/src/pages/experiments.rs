//! `/experiments`: the jobs that share the job field `experiment`.

use super::runs::{self, RunQuery};
use crate::app::Viewer;
use crate::error::{Result, WebError};
use crate::html::{self, layout::Page};
use crate::input::Query;
use crate::queries::{self, JobFilter, Paging};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::Response;
use maud::html;
use yard_present::view;

const JOBS_MAX: u32 = 1_000;

pub(super) async fn list(viewer: Viewer, Query(paging): Query<Paging>) -> Result<Response> {
    let found = queries::experiments(&viewer, paging).await?;
    let listing = view::history::experiments(&found.experiments);
    let body = html! {
        section.card {
            @if listing.rows.is_empty() {
                (html::empty("No experiments yet. Group jobs with the job field `experiment`."))
            } @else {
                (html::listing(&listing, |it| html::experiment_link(&it.cells[0], &it.cells[1])))
            }
            (html::pager(&viewer.address, &found.page.unwrap_or_default().next_key))
        }
    };
    Ok(Page::new("Experiments", body).show(&viewer))
}

pub(super) async fn page(
    viewer: Viewer,
    Path(name): Path<String>,
    Query(query): Query<RunQuery>,
) -> Result<Response> {
    let filter = JobFilter {
        experiment: name.clone(),
        workspace: query.workspace.clone(),
        limit: Some(JOBS_MAX),
        ..Default::default()
    };
    let found = queries::jobs(&viewer, filter.request()?).await?;
    if found.jobs.is_empty() {
        return Err(WebError::new(
            StatusCode::NOT_FOUND,
            format!("there is no experiment {name:?}"),
            "",
        ));
    }
    if !found.next.is_empty() {
        viewer.add_warnings(["older jobs may be missing; `yard experiment show` ranks all".into()]);
    }
    let body = runs::of_jobs(&viewer, &found.jobs, &query).await?;
    Ok(Page { subtitle: html! { span.muted { "Experiment" } }, ..Page::new(name, body) }
        .show(&viewer))
}
