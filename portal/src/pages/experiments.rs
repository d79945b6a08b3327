//! `/experiments`: the list of experiments, and the page of each. An experiment is the set of jobs
//! with the same value in the job field `experiment`. Its page compares their *runs*: a run is one
//! task of an array, or a job that is not an array.

use super::jobs;
use super::runs::{self, RunQuery};
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::html::{self, layout::Page};
use crate::input::{Query, with_query};
use crate::queries::{self, JobFilter, PageQuery};
use crate::row_details;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::Response;
use maud::{Markup, html};
use yard_proto::v1;

/// The maximum number of jobs that the page of an experiment shows.
const JOBS_SHOWN_MAX: u32 = 1_000;
/// The state filter of a job list that shows jobs in any state.
const ALL_STATES: &str = "";

pub(super) async fn list_page(
    viewer: AuthenticatedUser,
    Query(paging): Query<PageQuery>,
) -> Result<Response> {
    let response = queries::experiments(&viewer, paging).await?;
    let experiments = &response.experiments;
    let latest_ids: Vec<u64> = experiments.iter().map(|summary| summary.last_job_id).collect();
    let latest_jobs =
        row_details::jobs::summaries(&viewer.session.row_details, &viewer.client, &latest_ids)
            .await;
    let rows = html! {
        @for experiment in experiments {
            @let latest_job = latest_jobs.get(&experiment.last_job_id);
            (experiment_row(experiment, latest_job.map_or("", |job| &job.name)))
        }
    };
    // A leading `>` marks a right-aligned column of numbers.
    let titles = ["Experiment", "Workspace", ">Jobs", ">Unfinished", ">Failed", "Latest job"];
    let body = html! {
        section.card {
            @if experiments.is_empty() {
                @let hint = "No experiments yet. Group jobs with the job field `experiment`.";
                (html::empty_state(hint))
            } @else {
                (html::table("Experiments", &titles, rows))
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
        let no_fix = "";
        return Err(WebError::new(
            StatusCode::NOT_FOUND,
            format!("there is no experiment {name:?}"),
            no_fix,
        ));
    }
    if !job_page.next_key.is_empty() {
        viewer.add_warnings(["older jobs may be missing; `yard experiment show` ranks all".into()]);
    }
    let body = runs::render_jobs(&viewer, &job_page, &query).await?;
    let subtitle = html! { span.muted { "Experiment" } };
    let actions =
        html! { a.button href=(jobs_url(&name, &query.workspace, ALL_STATES)) { "Jobs" } };
    Ok(Page { subtitle, actions, ..Page::new(name, body) }.respond(&viewer))
}

fn experiment_row(experiment: &v1::ExperimentSummary, latest_job_name: &str) -> Markup {
    let v1::ExperimentSummary { name, workspace, .. } = experiment;
    let counts_by_states = [
        (experiment.jobs, ALL_STATES),
        (experiment.unfinished_jobs, jobs::UNFINISHED_STATES),
        (experiment.failed_jobs, "failed"),
    ];
    html! {
        tr {
            td { (html::experiment_link(name, workspace)) }
            td { (workspace) }
            @for (count, states) in counts_by_states {
                td.num {
                    @if count == 0 { span.muted { "0" } }
                    @else { (html::link(&jobs_url(name, workspace, states), count)) }
                }
            }
            td { (jobs::link_with_name(experiment.last_job_id, latest_job_name)) }
        }
    }
}

/// The list of an experiment's jobs that are in one of `states`.
fn jobs_url(experiment: &str, workspace: &str, states: &str) -> String {
    with_query("jobs", &[("experiment", experiment), ("workspace", workspace), ("state", states)])
}
