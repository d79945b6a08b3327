//! The runs of a search, a sweep or an experiment: leaderboard, curves and parallel coordinates.

use super::job_frame::{Frame, address, selector};
use crate::app::Viewer;
use crate::error::Result;
use crate::html::chart::{Chart, Series};
use crate::html::parallel::{self, Axis};
use crate::html::{self, COLORS, card, select};
use crate::queries::{self, ROWS};
use futures_util::future::try_join_all;
use maud::{Markup, html};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use yard_present::view::metrics::number;
use yard_present::{text, view};
use yard_proto::v1;

const RUNS_MAX: usize = 2_000;
const POINTS_MAX: u32 = 500;
const METRICS_SHOWN: usize = 4;
const AXES_MAX: usize = 8;
/// A metric with one of these in its name is ranked highest first, unless the user chooses.
const SCORES: [&str; 7] = ["acc", "auc", "bleu", "f1", "recall", "reward", "score"];

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct RunQuery {
    pub(super) task: Option<u32>,
    pub(super) workspace: String,
    pub(super) metric: String,
    /// `min` or `max`.
    goal: String,
    state: String,
    after: usize,
}

struct Run {
    job: u64,
    task: Option<u32>,
    label: String,
    state: String,
    step: u64,
    parameters: BTreeMap<String, String>,
    values: BTreeMap<String, f64>,
}

impl Run {
    fn value(&self, metric: &str) -> Option<f64> {
        self.values.get(metric).copied().filter(|it| it.is_finite())
    }
}

pub(super) async fn of_job(viewer: &Viewer, frame: &Frame, query: &RunQuery) -> Result<Markup> {
    let Some(search) = &frame.details.search else {
        return of_jobs(viewer, std::slice::from_ref(&frame.job), query).await;
    };
    let run = |trial: &v1::Trial| Run {
        job: trial.job_id,
        task: Some(trial.task),
        label: selector(trial.job_id, Some(trial.task)),
        state: view::search::state(trial),
        step: trial.step,
        parameters: search.parameters.iter().cloned().zip(trial.values.clone()).collect(),
        values: trial.value.map(|value| (search.metric.clone(), value)).into_iter().collect(),
    };
    render(viewer, search.trials.iter().map(run).collect(), Some(search), query).await
}

pub(super) async fn of_jobs(viewer: &Viewer, jobs: &[v1::Job], query: &RunQuery) -> Result<Markup> {
    let mut runs = Vec::new();
    for job in jobs {
        if runs.len() >= RUNS_MAX {
            viewer.add_warnings([format!("job {} and older ones are not shown", job.id)]);
            break;
        }
        for run in yard_sdk::inspect::runs_of(viewer, job, RUNS_MAX - runs.len()).await? {
            let task = run.task.map(|(task, _)| task);
            let name = if jobs.len() > 1 { &*job.name } else { "" };
            runs.push(Run {
                job: job.id,
                task,
                label: format!("{} {name}", selector(job.id, task)),
                state: run
                    .task
                    .map_or(text::job_state(job.state), |(_, state)| text::task_state(state)),
                step: 0,
                parameters: run.parameters,
                values: BTreeMap::new(),
            });
        }
    }
    render(viewer, runs, None, query).await
}

/// Adds the latest values, without reading the tasks of a large array that are not shown.
async fn add_values(viewer: &Viewer, runs: &mut [Run]) -> Result<()> {
    let job_ids = Vec::from_iter(runs.iter().map(|run| run.job).collect::<BTreeSet<_>>());
    let mut by_task: BTreeMap<_, _> =
        runs.iter_mut().map(|run| ((run.job, run.task.unwrap_or(0)), run)).collect();
    let mut request = v1::LatestMetricsRequest {
        job_ids,
        page: Some(v1::Page { size: 1_000, ..Default::default() }),
    };
    while !request.job_ids.is_empty() {
        let answer = viewer.client.latest_metrics(request.clone()).await?;
        viewer.add_warnings(
            answer.warnings.into_iter().chain(view::metrics::warnings(&answer.tasks)),
        );
        for task in answer.tasks {
            match by_task.get_mut(&(task.job_id, task.task)) {
                Some(run) => {
                    run.step = task.step;
                    run.values.extend(task.values.into_iter().map(|it| (it.name, it.value)));
                }
                None => request.job_ids.retain(|id| *id != task.job_id),
            }
        }
        let Some(info) = answer.page.filter(|it| !it.next_key.is_empty()) else { break };
        request.page.get_or_insert_default().after_key = info.next_key;
    }
    Ok(())
}

async fn render(
    viewer: &Viewer,
    mut runs: Vec<Run>,
    search: Option<&v1::SearchStatus>,
    query: &RunQuery,
) -> Result<Markup> {
    add_values(viewer, &mut runs).await?;
    let names: Vec<String> = runs
        .iter()
        .flat_map(|run| run.values.keys())
        .collect::<BTreeSet<_>>()
        .into_iter()
        .cloned()
        .collect();
    let states: BTreeSet<String> = runs.iter().map(|run| run.state.clone()).collect();
    let usual = search
        .map(|it| &it.metric)
        .or(names.iter().rfind(|it| it.contains("loss")))
        .or(names.first());
    let metric =
        Some(&query.metric).filter(|it| !it.is_empty()).or(usual).map_or("", String::as_str);
    let search = search.filter(|it| it.metric == metric && query.goal.is_empty());
    let maximizes = match &*query.goal {
        "" => search
            .map_or(SCORES.iter().any(|it| metric.to_lowercase().contains(it)), |it| it.maximizes),
        goal => goal == "max",
    };
    runs.retain(|run| query.state.is_empty() || run.state == query.state);
    // A search's own ranking also counts the rungs that a trial has passed.
    if search.is_none() {
        let key = |run: &Run| {
            run.value(metric).map_or(f64::INFINITY, |it| if maximizes { -it } else { it })
        };
        runs.sort_by(|a, b| key(a).total_cmp(&key(b)));
    }
    let scored: Vec<&Run> = runs.iter().filter(|run| run.value(metric).is_some()).collect();
    let curves = curves(viewer, &scored, metric).await?;
    let automatic = if maximizes { "Automatic: highest" } else { "Automatic: lowest" };
    let goals = [
        ("", if query.goal.is_empty() { automatic } else { "Automatic" }),
        ("min", "Lowest"),
        ("max", "Highest"),
    ];
    let metrics: Vec<_> = names.iter().map(|it| (&**it, &**it)).collect();
    let states: Vec<_> =
        [("", "All")].into_iter().chain(states.iter().map(|it| (&**it, &**it))).collect();
    let mut shown: Vec<&str> = names.iter().map(String::as_str).collect();
    shown.sort_by_key(|name| *name != metric);
    shown.truncate(METRICS_SHOWN);
    let end = query.after.saturating_add(ROWS as usize);
    let next = if end < runs.len() { end.to_string() } else { String::new() };
    Ok(html! {
        div #curves .charts { @if !scored.is_empty() { (curves) (coordinates(&scored, metric)) } }
        section #leaderboard .card {
            h2 { @if names.is_empty() { "Tasks" } @else { "Leaderboard" } " (" (runs.len()) ")" }
            form #filters .filters action=[viewer.address.split('?').next()] {
                input type="hidden" name="workspace" value=(query.workspace);
                @if !names.is_empty() {
                    (select("Metric", "metric", metric, &metrics))
                    (select("Best value", "goal", &query.goal, &goals))
                }
                (select("State", "state", &query.state, &states))
                button { "Apply" }
            }
            (leaderboard(&runs, query.after, &shown))
            (html::pager(&viewer.address, &next))
        }
    })
}

async fn curves(viewer: &Viewer, scored: &[&Run], metric: &str) -> Result<Chart> {
    let best = &scored[..scored.len().min(COLORS)];
    let names = [metric];
    let mut reads = Vec::new();
    for run in best {
        reads.push(queries::series(viewer, run.job, run.task.unwrap_or(0), &names, POINTS_MAX));
    }
    let all = try_join_all(reads).await?;
    let series = best
        .iter()
        .zip(&all)
        .map(|(run, attempts)| Series::joined(run.label.clone(), attempts))
        .collect();
    Ok(Chart {
        title: format!("{metric} of the best {}", text::count(best.len() as u64, "run")),
        series,
        ..Default::default()
    })
}

fn coordinates(scored: &[&Run], metric: &str) -> Markup {
    let names: BTreeSet<&String> = scored.iter().flat_map(|run| run.parameters.keys()).collect();
    let axis = |name: &str, of: &dyn Fn(&Run) -> Option<String>| {
        Axis::new(name, &scored.iter().map(|run| of(run).unwrap_or_default()).collect::<Vec<_>>())
    };
    let mut axes: Vec<_> = names
        .iter()
        .take(AXES_MAX)
        .map(|name| axis(name, &|run| run.parameters.get(*name).cloned()))
        .collect();
    axes.push(axis(metric, &|run| run.value(metric).map(|it| it.to_string())));
    let title = if names.len() > AXES_MAX {
        format!("{AXES_MAX} of {} parameters", names.len())
    } else {
        "Parameters".into()
    };
    html! { @if !names.is_empty() { (card(&title, parallel::render(&axes))) } }
}

fn leaderboard(runs: &[Run], skipped: usize, metrics: &[&str]) -> Markup {
    let page = || runs.iter().enumerate().skip(skipped).take(ROWS as usize);
    let parameters: BTreeSet<&String> = page().flat_map(|(_, run)| run.parameters.keys()).collect();
    let numbers = metrics.iter().copied().chain((!metrics.is_empty()).then_some("Step"));
    let mut titles = Vec::from(["#", "Run", "State"].map(String::from));
    titles.extend(numbers.chain(parameters.iter().map(|it| &***it)).map(|name| format!(">{name}")));
    titles.push(">Compare".into());
    let compare = |run: &Run| {
        let [a, b] = [&runs[0], run].map(|it| selector(it.job, it.task));
        crate::input::with_query("compare", &[("a", &a), ("b", &b)])
    };
    let rows = html! {
        @for (at, run) in page() {
            tr id={ "run-" (run.job) "-" (run.task.unwrap_or(0)) } {
                td.muted { (at + 1) }
                td { a href=(address(run.job, "", run.task)) { (run.label) } }
                td { (html::badge(&run.state)) }
                @for name in metrics {
                    td.num { (run.values.get(*name).map_or(text::NONE.into(), |it| number(*it))) }
                }
                @if !metrics.is_empty() { td.num { (run.step) } }
                @for name in &parameters {
                    td.num { (run.parameters.get(*name).map_or("", |it| it)) }
                }
                td.num { @if at > 0 { a href=(compare(run)) { "with #1" } } }
            }
        }
    };
    html::table("Runs", &titles, rows)
}
