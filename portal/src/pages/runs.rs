//! The runs of a search, a sweep or an experiment: leaderboard, curves and parallel coordinates. A
//! run is one task of an array, or a job that is not an array.

use super::job_frame::{JobFrame, job_selector, job_url};
use super::metric_curves::{self, PlottedRun};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::chart::Chart;
use crate::html::parallel_coordinates::{self, Axis};
use crate::html::{self, COLOR_COUNT, card, select};
use crate::queries::DEFAULT_PAGE_SIZE;
use maud::{Markup, html};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use yard_present::view::metrics::format_number;
use yard_present::{text, view};
use yard_proto::v1;

const RUNS_MAX: usize = 2_000;
const METRIC_COLUMNS_MAX: usize = 4;
const PARAMETER_AXES_MAX: usize = 8;
/// By default, a metric whose name contains one of these is ranked highest first.
const HIGHER_IS_BETTER_KEYWORDS: [&str; 7] =
    ["acc", "auc", "bleu", "f1", "recall", "reward", "score"];

/// The URL query parameters of a job's page or an experiment's page.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct RunQuery {
    pub(super) task: Option<u32>,
    pub(super) workspace: String,
    /// The metric to rank by. On the page of a single task, a prefix of the metrics to show.
    pub(super) metric: String,
    /// `min` or `max`: which value of the metric is best. If empty, it is chosen automatically.
    goal: String,
    state: String,
    /// The number of runs on earlier pages.
    #[serde(rename = "after")]
    offset: usize,
}

struct Run {
    job_id: u64,
    task: Option<u32>,
    label: String,
    state: String,
    step: u64,
    parameters: BTreeMap<String, String>,
    /// The latest value of each metric.
    metric_values: BTreeMap<String, f64>,
}

impl Run {
    fn finite_value(&self, metric: &str) -> Option<f64> {
        self.metric_values.get(metric).copied().filter(|value| value.is_finite())
    }
}

/// Renders the runs of an array job: the trials of a search, or else its tasks.
pub(super) async fn render_array(
    viewer: &AuthenticatedUser,
    frame: &JobFrame,
    query: &RunQuery,
) -> Result<Markup> {
    let Some(search) = &frame.details.search else {
        return render_jobs(viewer, std::slice::from_ref(&frame.job), query).await;
    };
    let to_run = |trial: &v1::Trial| Run {
        job_id: trial.job_id,
        task: Some(trial.task),
        label: job_selector(trial.job_id, Some(trial.task)),
        state: view::search::state_name(trial),
        step: trial.step,
        parameters: search.parameters.iter().cloned().zip(trial.values.clone()).collect(),
        metric_values: trial
            .value
            .map(|value| (search.metric.clone(), value))
            .into_iter()
            .collect(),
    };
    render_runs(viewer, search.trials.iter().map(to_run).collect(), Some(search), query).await
}

/// Renders the runs of `jobs`, up to `RUNS_MAX` of them.
pub(super) async fn render_jobs(
    viewer: &AuthenticatedUser,
    jobs: &[v1::Job],
    query: &RunQuery,
) -> Result<Markup> {
    let mut runs = Vec::new();
    for job in jobs {
        if runs.len() >= RUNS_MAX {
            viewer.add_warnings([format!("job {} and older ones are not shown", job.id)]);
            break;
        }
        for run in
            yard_sdk::inspect::runs_with_parameters(viewer, job, RUNS_MAX - runs.len()).await?
        {
            let task = run.task.map(|(task, _)| task);
            let name = if jobs.len() > 1 { &*job.name } else { "" };
            runs.push(Run {
                job_id: job.id,
                task,
                label: format!("{} {name}", job_selector(job.id, task)),
                state: run
                    .task
                    .map_or(text::job_state(job.state), |(_, state)| text::task_state(state)),
                step: 0,
                parameters: run.parameters,
                metric_values: BTreeMap::new(),
            });
        }
    }
    render_runs(viewer, runs, None, query).await
}

/// Fills in each run's latest step and metric values. Stops reading a job at its first task that is
/// not in `runs`, so that a large array is not read in full.
async fn load_latest_metrics(viewer: &AuthenticatedUser, runs: &mut [Run]) -> Result<()> {
    let job_ids = Vec::from_iter(runs.iter().map(|run| run.job_id).collect::<BTreeSet<_>>());
    let mut run_by_task: BTreeMap<_, _> =
        runs.iter_mut().map(|run| ((run.job_id, run.task.unwrap_or(0)), run)).collect();
    let mut request = v1::LatestMetricsRequest {
        job_ids,
        page: Some(v1::Page { size: 1_000, ..Default::default() }),
    };
    while !request.job_ids.is_empty() {
        let response = viewer.client.latest_metrics(request.clone()).await?;
        viewer.add_warnings(
            response.warnings.into_iter().chain(view::metrics::warnings(&response.tasks)),
        );
        for task_metrics in response.tasks {
            match run_by_task.get_mut(&(task_metrics.job_id, task_metrics.task)) {
                Some(run) => {
                    run.step = task_metrics.step;
                    run.metric_values.extend(
                        task_metrics.values.into_iter().map(|metric| (metric.name, metric.value)),
                    );
                }
                None => request.job_ids.retain(|id| *id != task_metrics.job_id),
            }
        }
        let Some(page_info) = response.page.filter(|page| !page.next_key.is_empty()) else { break };
        request.page.get_or_insert_default().after_key = page_info.next_key;
    }
    Ok(())
}

/// The metric to rank by: the user's choice, or else the search's metric, or else the last metric
/// with `loss` in its name, or else the first metric.
fn ranking_metric<'a>(
    query: &'a RunQuery,
    search: Option<&'a v1::SearchStatus>,
    metric_names: &'a [String],
) -> &'a str {
    if !query.metric.is_empty() {
        return &query.metric;
    }
    let search_metric = search.map(|search| &search.metric);
    let loss_metric = metric_names.iter().rfind(|name| name.contains("loss"));
    search_metric.or(loss_metric).or(metric_names.first()).map_or("", String::as_str)
}

/// Sorts the runs best first. Those without a finite value of the metric come last.
fn sort_best_first(runs: &mut [Run], metric: &str, is_higher_better: bool) {
    let sort_key = |run: &Run| match run.finite_value(metric) {
        Some(value) if is_higher_better => -value,
        Some(value) => value,
        None => f64::INFINITY,
    };
    runs.sort_by(|a, b| sort_key(a).total_cmp(&sort_key(b)));
}

/// Renders the charts and the leaderboard.
async fn render_runs(
    viewer: &AuthenticatedUser,
    mut runs: Vec<Run>,
    search: Option<&v1::SearchStatus>,
    query: &RunQuery,
) -> Result<Markup> {
    load_latest_metrics(viewer, &mut runs).await?;
    let metric_names: BTreeSet<&String> =
        runs.iter().flat_map(|run| run.metric_values.keys()).collect();
    let metric_names: Vec<String> = metric_names.into_iter().cloned().collect();
    let states: BTreeSet<String> = runs.iter().map(|run| run.state.clone()).collect();
    let metric = ranking_metric(query, search, &metric_names);
    // A search ranks its trials itself, by their rungs as well as their values, and sends them in
    // that order. Keep that order, unless the user chooses another metric or a goal.
    let search_with_own_ranking =
        search.filter(|search| search.metric == metric && query.goal.is_empty());
    let is_higher_better = if !query.goal.is_empty() {
        query.goal == "max"
    } else if let Some(search) = search_with_own_ranking {
        search.maximizes
    } else {
        HIGHER_IS_BETTER_KEYWORDS.iter().any(|keyword| metric.to_lowercase().contains(keyword))
    };
    runs.retain(|run| query.state.is_empty() || run.state == query.state);
    if search_with_own_ranking.is_none() {
        sort_best_first(&mut runs, metric, is_higher_better);
    }
    let scored_runs: Vec<&Run> =
        runs.iter().filter(|run| run.finite_value(metric).is_some()).collect();
    let chart = best_runs_chart(viewer, &scored_runs, metric).await?;
    let automatic_label = if is_higher_better { "Automatic: highest" } else { "Automatic: lowest" };
    let goal_options = [
        ("", if query.goal.is_empty() { automatic_label } else { "Automatic" }),
        ("min", "Lowest"),
        ("max", "Highest"),
    ];
    let metric_options: Vec<_> =
        metric_names.iter().map(|name| (name.as_str(), name.as_str())).collect();
    let state_options: Vec<_> = [("", "All")]
        .into_iter()
        .chain(states.iter().map(|state| (state.as_str(), state.as_str())))
        .collect();
    // The ranking metric gets the first column.
    let mut shown_metrics: Vec<&str> = metric_names.iter().map(String::as_str).collect();
    shown_metrics.sort_by_key(|name| *name != metric);
    shown_metrics.truncate(METRIC_COLUMNS_MAX);
    let page_end = query.offset.saturating_add(DEFAULT_PAGE_SIZE as usize);
    let next_key = if page_end < runs.len() { page_end.to_string() } else { String::new() };
    Ok(html! {
        @if chart.has_curve() { (html::chart::settings_bar()) }
        div #curves .charts {
            @if !scored_runs.is_empty() {
                (chart)
                (parallel_coordinates_card(&scored_runs, metric))
            }
        }
        section #leaderboard .card {
            h2 {
                @if metric_names.is_empty() { "Tasks" } @else { "Leaderboard" }
                " (" (runs.len()) ")"
            }
            form #filters .filters action=[viewer.relative_url.split('?').next()] {
                input type="hidden" name="workspace" value=(query.workspace);
                @if !metric_names.is_empty() {
                    (select("Metric", "metric", metric, &metric_options))
                    (select("Best value", "goal", &query.goal, &goal_options))
                }
                (select("State", "state", &query.state, &state_options))
                button { "Apply" }
            }
            (leaderboard(&runs, query.offset, &shown_metrics))
            (html::pager(&viewer.relative_url, &next_key))
        }
    })
}

async fn best_runs_chart(
    viewer: &AuthenticatedUser,
    scored_runs: &[&Run],
    metric: &str,
) -> Result<Chart> {
    let to_plotted_run = |run: &&Run| PlottedRun {
        job_id: run.job_id,
        task: run.task.unwrap_or(0),
        label: run.label.clone(),
    };
    let best_runs: Vec<_> = scored_runs.iter().take(COLOR_COUNT).map(to_plotted_run).collect();
    metric_curves::read_chart_of_best_runs(viewer, &best_runs, metric).await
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

fn leaderboard(runs: &[Run], offset: usize, metrics: &[&str]) -> Markup {
    let shown_runs = || runs.iter().enumerate().skip(offset).take(DEFAULT_PAGE_SIZE as usize);
    let parameters: BTreeSet<&String> =
        shown_runs().flat_map(|(_, run)| run.parameters.keys()).collect();
    let metric_titles = metrics.iter().copied().chain((!metrics.is_empty()).then_some("Step"));
    let parameter_titles = parameters.iter().map(|name| name.as_str());
    let mut titles = Vec::from(["#", "Run", "State"].map(String::from));
    // The prefix `>` right-aligns a column.
    titles.extend(metric_titles.chain(parameter_titles).map(|name| format!(">{name}")));
    titles.push(">Compare".into());
    let compare_with_best_url = |run: &Run| {
        let best_run = &runs[0];
        let best_selector = job_selector(best_run.job_id, best_run.task);
        let run_selector = job_selector(run.job_id, run.task);
        crate::input::with_query("compare", &[("a", &best_selector), ("b", &run_selector)])
    };
    let no_tab = "";
    let rows = html! {
        @for (index, run) in shown_runs() {
            tr id={ "run-" (run.job_id) "-" (run.task.unwrap_or(0)) } {
                td.muted { (index + 1) }
                td { a href=(job_url(run.job_id, no_tab, run.task)) { (run.label) } }
                td { (html::badge(&run.state)) }
                @for name in metrics {
                    @let value = run.metric_values.get(*name).copied();
                    td.num { (value.map_or(text::NONE.into(), format_number)) }
                }
                @if !metrics.is_empty() { td.num { (run.step) } }
                @for name in &parameters {
                    td.num { (run.parameters.get(*name).map_or("", String::as_str)) }
                }
                td.num { @if index > 0 { a href=(compare_with_best_url(run)) { "with #1" } } }
            }
        }
    };
    html::table("Runs", &titles, rows)
}
