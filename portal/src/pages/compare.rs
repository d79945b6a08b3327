//! `/compare`: the curves and the differences of 2 to 8 runs. A run is a job or a task.
//!
//! Each query parameter `run` holds one or more job selectors as in the CLI, such as `812` or
//! `812[3-5]`. The parameter also has the older names `a` and `b`.

use super::metric_browser::MetricBrowser;
use super::metric_curves::{self, LatestValues, PlottedRun};
use super::{compare_table, job_focus};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::{self, COLOR_COUNT, card, layout::Page};
use crate::input::query_values;
use axum::response::Response;
use futures_util::future::try_join_all;
use maud::{Markup, html};
use yard_common::id::TaskRange;
use yard_present::output::Tone;
use yard_present::view::{self, diff::ComparisonSide};
use yard_proto::v1;
use yard_sdk::inspect;
use yard_sdk::select::{self, SelectedJob};

/// Each run has its own color.
const RUNS_MAX: usize = COLOR_COUNT;
const SELECTOR_HINT: &str = "Name 2 to 8 jobs or tasks, separated by spaces, such as `812`, \
    `812[3]`, `812[0-3]`, `812:best` or the name of a job.";

pub(super) async fn page(viewer: AuthenticatedUser) -> Response {
    let lists = ["a", "b", "run"].map(|name| query_values(&viewer.relative_url, name));
    let selector_list = lists.concat().join(" ");
    let content = render_comparison(&viewer, &selector_list)
        .await
        .unwrap_or_else(|error| html::banner(Tone::Bad, &error.message_with_fix()));
    let body = html! {
        form #filters .filters.compared-runs action="compare" {
            (html::input("Jobs or tasks", "run", &selector_list, "812 813[3] 814:best"))
            button { "Compare" }
        }
        (content)
    };
    Page::new("Compare", body).respond(&viewer)
}

async fn render_comparison(viewer: &AuthenticatedUser, selector_list: &str) -> Result<Markup> {
    let selected_runs = resolve_runs(viewer, selector_list).await?;
    if selected_runs.len() < 2 {
        return Ok(html::empty_state(SELECTOR_HINT));
    }
    let mut requests = Vec::new();
    for selected_run in &selected_runs {
        requests.push(read_run(viewer, selected_run));
    }
    let mut sides = Vec::new();
    let mut runs = Vec::new();
    let mut values_by_run = Vec::new();
    for ComparedRun { side, run, values } in try_join_all(requests).await? {
        sides.push(side);
        runs.push(run);
        values_by_run.push(values);
    }
    let search = sides.iter().find_map(|side| side.details.search.as_ref());
    let objective = search.map_or("", |search| &search.metric);
    let browser = MetricBrowser::new(&viewer.relative_url, &values_by_run, objective);
    let metrics = browser.render(viewer, &runs).await?;
    let table = compare_table::render(&sides, &runs, &browser.matching_names, &values_by_run);
    Ok(html! { (metrics) (card("Differences", table)) })
}

/// The first [`RUNS_MAX`] distinct runs of the list. Warns if there are more.
async fn resolve_runs(viewer: &AuthenticatedUser, selector_list: &str) -> Result<Vec<SelectedJob>> {
    let selectors = select::split_selectors(selector_list);
    let mut requests = Vec::new();
    for selector in selectors.iter().take(RUNS_MAX) {
        requests.push(resolve_selector(viewer, selector));
    }
    // One run above the limit is enough to show that there are too many.
    let mut runs = distinct_runs(&try_join_all(requests).await?, RUNS_MAX + 1);
    if selectors.len().max(runs.len()) > RUNS_MAX {
        viewer.add_warnings([format!("only the first {RUNS_MAX} jobs or tasks are compared")]);
    }
    runs.truncate(RUNS_MAX);
    Ok(runs)
}

/// Resolves a selector, which may start with `#` as in the labels of runs. A whole search stands
/// for its best trial, and any other whole array for its first task.
async fn resolve_selector(viewer: &AuthenticatedUser, selector: &str) -> Result<SelectedJob> {
    let selected = select::resolve_one(viewer, selector.trim_start_matches('#')).await?;
    let job_id = selected.job;
    if !selected.tasks.is_empty() {
        return Ok(selected);
    }
    let details = viewer.client.job(v1::GetJobRequest { job_id }).await?;
    if !details.job.is_some_and(|job| job.is_array) {
        return Ok(selected);
    }
    let (role, job, task) = match details.search.as_ref().and_then(view::search::best_trial) {
        Some(best) => ("best trial", best.job_id, best.task),
        None => match job_focus::first_task(viewer, job_id).await {
            Some(task) => ("first task", job_id, task),
            None => return Ok(selected),
        },
    };
    let run = SelectedJob { job, tasks: vec![TaskRange::one(task)] };
    let fix = format!("to compare another task, write `{job_id}[N]`");
    viewer.add_warnings([format!("job {job_id} is compared by its {role}, {run}; {fix}")]);
    Ok(run)
}

/// Splits each range of tasks into single tasks, and omits repeated runs.
fn distinct_runs(jobs: &[SelectedJob], count_max: usize) -> Vec<SelectedJob> {
    let mut runs = Vec::new();
    for SelectedJob { job, tasks } in jobs {
        let indexes = tasks.iter().flat_map(|range| range.first..range.end()).take(count_max);
        let single_tasks = indexes.map(|index| vec![TaskRange::one(index)]);
        // An empty list of tasks selects the whole job, which is one run.
        let whole_job = tasks.is_empty().then(Vec::new);
        for tasks in single_tasks.chain(whole_job) {
            let run = SelectedJob { job: *job, tasks };
            if runs.len() < count_max && !runs.contains(&run) {
                runs.push(run);
            }
        }
    }
    runs
}

struct ComparedRun {
    /// The job and its packages. The label includes the job's name.
    side: ComparisonSide,
    run: PlottedRun,
    values: LatestValues,
}

async fn read_run(viewer: &AuthenticatedUser, selected_run: &SelectedJob) -> Result<ComparedRun> {
    let job_id = selected_run.job;
    let task = selected_run.only_task()?;
    let side = inspect::read_comparison_side_without_metrics(viewer, selected_run).await?;
    let job = side.details.job.clone().unwrap_or_default();
    let label = format!("{} #{selected_run}", job.name);
    let run = PlottedRun::new(&side.details, task.unwrap_or(0), label.clone());
    let (values, packages) = tokio::join!(
        metric_curves::read_latest_values(viewer, &run),
        read_packages(viewer, job_id)
    );
    let values = values.unwrap_or_else(|error| {
        viewer.add_warnings([format!("cannot show metrics: {}", error.message_with_fix())]);
        LatestValues::new()
    });
    if job.is_array && task.is_none() {
        viewer.add_warnings([format!("the metrics of array {job_id} are those of task 0")]);
    }
    Ok(ComparedRun { side: ComparisonSide { label, packages, ..side }, run, values })
}

/// The Python packages of a job, which are recorded with the metrics of its first task. An error is
/// ignored, because reading the metrics reports it too.
async fn read_packages(viewer: &AuthenticatedUser, job_id: u64) -> Vec<String> {
    let page = Some(v1::Page { size: 1, ..Default::default() });
    let request = v1::LatestMetricsRequest { job_ids: vec![job_id], page, training: false };
    let tasks = viewer.client.latest_metrics(request).await.unwrap_or_default().tasks;
    tasks.into_iter().flat_map(|task| task.packages).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_split_and_repeated_runs_are_omitted() {
        let job = |job, tasks: &[TaskRange]| SelectedJob { job, tasks: tasks.into() };
        let jobs = [
            job(3, &[]),
            job(5, &[TaskRange::one(1)]),
            job(3, &[]),
            job(5, &[TaskRange::between(0, 100_000)]),
        ];
        let runs: Vec<_> = distinct_runs(&jobs, 4).iter().map(ToString::to_string).collect();
        assert_eq!(runs, ["3", "5[1]", "5[0]", "5[2]"]);
    }
}
