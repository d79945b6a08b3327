//! The runs of an array, a search or an experiment. A run is one task of an array, or a job that is
//! not an array. This file chooses the view, and draws the curves and the parallel coordinates.
//!
//! - `ranking`: reads runs with their metrics, and ranks them; `leaderboard`: their table
//! - `task_list`: reads an array's tasks, failures first; `task_table`: their table
//! - `row_actions`: the links and the cancel button of a row in either table

mod leaderboard;
mod ranking;
mod row_actions;
mod task_list;
mod task_table;

use super::job_frame::JobFrame;
use super::metric_curves::{self, PlottedRun};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::chart::Chart;
use crate::html::parallel_coordinates::{self, Axis};
use crate::html::{self, COLOR_COUNT, card, selection};
use crate::input::with_query;
use crate::python::map_failures;
use crate::queries;
use maud::{Markup, html};
use ranking::{Ranking, Run};
use serde::Deserialize;
use std::collections::BTreeSet;
use yard_present::text;
use yard_proto::v1;

const PARAMETER_AXES_MAX: usize = 8;
/// A search's page opens with this many trials, so that its curves and its status stay near.
const FIRST_TRIALS_MAX: usize = 10;
/// How many of an array's first tasks are checked for metrics. If any of them has reported a
/// metric, the array has a leaderboard.
const PROBED_TASKS_MAX: u32 = 200;

/// The URL query parameters of a job's page or an experiment's page.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct RunQuery {
    pub(super) task: Option<u32>,
    pub(super) workspace: String,
    view: View,
    /// The metric to rank by.
    metric: String,
    /// Which value of the metric is best; by default, the goal of the search, if any.
    goal: Option<Goal>,
    /// Shows only the runs in this state; all runs if empty.
    state: String,
    /// The key that selects a page of the table; empty for the first page.
    after: String,
}

#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum View {
    /// The runs, ranked by a metric. An array without metrics gets the `Tasks` view instead.
    #[default]
    Leaderboard,
    Tasks,
}

#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Goal {
    Min,
    Max,
}

struct RenderedRanking {
    charts: Markup,
    table: Markup,
}

/// Renders the runs of an array job: the trials of a search, or else its tasks.
pub(super) async fn render_array(
    viewer: &AuthenticatedUser,
    frame: &JobFrame,
    query: &RunQuery,
) -> Result<Markup> {
    let has_leaderboard =
        frame.details.search.is_some() || can_rank_by_metrics(viewer, frame).await;
    let view_switch = html! { @if has_leaderboard { (view_switch(viewer, query.view)) } };
    let content = if has_leaderboard && query.view == View::Leaderboard {
        let render_leaderboard = async {
            let ranking = Ranking::of_array(viewer, frame, query).await?;
            render_ranking(viewer, &ranking, query, Some(frame), view_switch).await
        };
        let (failures, leaderboard) =
            tokio::try_join!(task_table::first_failures(viewer, frame), render_leaderboard)?;
        if frame.details.search.is_some() {
            html! { (leaderboard.table) (failures) (leaderboard.charts) }
        } else {
            html! { (failures) (leaderboard.charts) (leaderboard.table) }
        }
    } else {
        task_table::render(viewer, frame, query, view_switch).await?
    };
    Ok(html! {
        (content)
        (selection::toolbar(Markup::default()))
        (row_actions::cancel_dialog(viewer, &frame.job))
    })
}

/// Renders the runs of the jobs of an experiment.
pub(super) async fn render_jobs(
    viewer: &AuthenticatedUser,
    page: &queries::JobPage,
    query: &RunQuery,
) -> Result<Markup> {
    let ranking = Ranking::of_jobs(viewer, &page.jobs, page.next_key.is_empty(), query).await?;
    let no_view_switch = Markup::default();
    let content = render_ranking(viewer, &ranking, query, /* array */ None, no_view_switch).await?;
    Ok(html! { (content.charts) (content.table) (selection::toolbar(Markup::default())) })
}

impl RunQuery {
    /// The number of rows on earlier pages, for a table whose rows are all in memory.
    fn offset(&self) -> usize {
        self.after.parse().unwrap_or(0)
    }
}

/// Whether an array's tasks can be ranked on a leaderboard: one of its first tasks has metrics, and
/// it is not a batch scoring job.
async fn can_rank_by_metrics(viewer: &AuthenticatedUser, frame: &JobFrame) -> bool {
    if frame.details.batch.is_some() {
        return false;
    }
    let page = Some(v1::Page { size: PROBED_TASKS_MAX, ..Default::default() });
    let request = v1::LatestMetricsRequest { job_ids: vec![frame.job.id], page, training: false };
    match viewer.client.latest_metrics(request).await {
        Ok(response) => {
            let mut metrics = response.tasks.iter().flat_map(|task| &task.values);
            metrics.any(|metric| metric.name != map_failures::METRIC)
        }
        Err(error) => {
            let cause = yard_sdk::Error::from(error).message;
            viewer.add_warnings([format!("cannot show metrics: {cause}")]);
            false
        }
    }
}

fn view_switch(viewer: &AuthenticatedUser, current_view: View) -> Markup {
    let views = [(View::Leaderboard, "", "Leaderboard"), (View::Tasks, "tasks", "Tasks")];
    html! {
        nav.chips aria-label="View" {
            @for (view, value, label) in views {
                @let changes = [("view", value), ("state", ""), ("after", "")];
                a href=(with_query(&viewer.relative_url, &changes))
                    aria-current=[(view == current_view).then_some("true")] { (label) }
            }
        }
    }
}

/// Renders the charts and the leaderboard. `array` is the job whose page this is, if any.
async fn render_ranking(
    viewer: &AuthenticatedUser,
    ranking: &Ranking,
    query: &RunQuery,
    array: Option<&JobFrame>,
    view_switch: Markup,
) -> Result<RenderedRanking> {
    let metric = &ranking.metric;
    let runs: Vec<&Run> = ranking
        .runs
        .iter()
        .filter(|run| query.state.is_empty() || run.state == query.state)
        .collect();
    let scored_runs: Vec<&Run> =
        runs.iter().copied().filter(|run| run.finite_value(metric).is_some()).collect();
    let chart = first_runs_chart(viewer, &scored_runs, ranking).await?;
    let is_search = array.is_some_and(|frame| frame.details.search.is_some());
    let is_short = is_search && query.after.is_empty() && runs.len() > FIRST_TRIALS_MAX;
    let page_size = if is_short { FIRST_TRIALS_MAX } else { queries::DEFAULT_PAGE_SIZE as usize };
    let (shown_runs, next_key) = html::page_at(&runs, query.offset(), page_size);
    let cancelable_job =
        array.map(|frame| &frame.job).filter(|job| row_actions::may_cancel(viewer, job));
    let charts = html! {
        @if chart.has_curve() { (html::chart::settings_bar()) }
        div #curves .charts {
            @if !scored_runs.is_empty() {
                (chart)
                (parallel_coordinates_card(&scored_runs, metric))
            }
        }
    };
    let table = html! {
        section #leaderboard .card {
            div.row {
                h2.grow {
                    @if ranking.maximizes.is_none() { "Runs" } @else { "Leaderboard" }
                    " (" (runs.len()) ")"
                }
                (view_switch)
            }
            (leaderboard::filters(&viewer.relative_url, ranking, query))
            (leaderboard::table(ranking, shown_runs, cancelable_job.map(|job| job.id)))
            @if is_short {
                @let url = with_query(&viewer.relative_url, &[("after", "0")]);
                div.row.pager { a.button href=(url) { "Show more trials" } }
            } @else { (html::pager(&viewer.relative_url, &next_key)) }
        }
    };
    Ok(RenderedRanking { charts, table })
}

async fn first_runs_chart(
    viewer: &AuthenticatedUser,
    scored_runs: &[&Run],
    ranking: &Ranking,
) -> Result<Chart> {
    let to_plotted_run = |run: &&Run| PlottedRun {
        job_id: run.job_id,
        task: run.task.unwrap_or(0),
        label: run.label.clone(),
        result: run.result.clone(),
    };
    let runs: Vec<_> = scored_runs.iter().take(COLOR_COUNT).map(to_plotted_run).collect();
    let metric = &ranking.metric;
    let chart = metric_curves::read_charts(viewer, &runs, &[metric]).await?.pop();
    let title = format!("{metric} of the first {}", text::count(runs.len() as u64, "run"));
    Ok(Chart { title, ..chart.unwrap_or_default() })
}

fn parallel_coordinates_card(scored_runs: &[&Run], metric: &str) -> Markup {
    let parameter_names: BTreeSet<&String> =
        scored_runs.iter().flat_map(|run| run.parameters.keys()).collect();
    let new_axis = |name: &str, value_of: &dyn Fn(&Run) -> Option<String>| {
        Axis::new(
            name,
            &scored_runs.iter().map(|run| value_of(run).unwrap_or_default()).collect::<Vec<_>>(),
        )
    };
    let mut axes: Vec<_> = parameter_names
        .iter()
        .take(PARAMETER_AXES_MAX)
        .map(|name| new_axis(name, &|run| run.parameters.get(*name).cloned()))
        .collect();
    axes.push(new_axis(metric, &|run| run.finite_value(metric).map(|value| value.to_string())));
    let title = if parameter_names.len() > PARAMETER_AXES_MAX {
        format!("{PARAMETER_AXES_MAX} of {} parameters", parameter_names.len())
    } else {
        "Parameters".into()
    };
    html! {
        @if !parameter_names.is_empty() { (card(&title, parallel_coordinates::render(&axes))) }
    }
}
