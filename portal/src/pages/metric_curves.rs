//! Reads the metrics of runs, and turns them into charts. A run is one task of an array, or a job
//! that is not an array.

use super::metric_csv;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::chart::{Chart, Series};
use crate::queries;
use axum::http::StatusCode;
use futures_util::future::try_join_all;
use std::collections::BTreeMap;
use yard_present::view;
use yard_proto::v1;

/// The number of points to which the curve of a single run is downsampled.
const SINGLE_RUN_POINTS_MAX: u32 = 1_000;
/// The number of points to which each curve is downsampled if a chart has several.
const OVERLAID_POINTS_MAX: u32 = 500;

/// A run that has a curve in each chart.
pub(super) struct PlottedRun {
    pub(super) job_id: u64,
    /// 0 for a job that is not an array.
    pub(super) task: u32,
    /// If empty, each curve is labeled with the name of its metric.
    pub(super) label: String,
    pub(super) result: Option<TrialResult>,
}

/// The value by which a search ranks a trial.
#[derive(Clone)]
pub(super) struct TrialResult {
    pub(super) metric: String,
    pub(super) value: f64,
    pub(super) step: u64,
    /// Whether it is the trial's best value, rather than its last.
    pub(super) is_best_value: bool,
}

impl TrialResult {
    pub(super) fn of(search: &v1::SearchStatus, trial: &v1::Trial) -> Option<TrialResult> {
        let (metric, is_best_value) = (search.metric.clone(), search.ranks_by_best);
        Some(TrialResult { metric, value: trial.value?, step: trial.step, is_best_value })
    }
}

impl PlottedRun {
    /// A task of the job in `details`.
    pub(super) fn new(details: &v1::GetJobResponse, task: u32, label: String) -> PlottedRun {
        let trial = view::search::trial_of_task(details, task);
        let result = details.search.as_ref().zip(trial).and_then(|(search, trial)| {
            // The result of a running trial may be older than its curve.
            TrialResult::of(search, trial).filter(|_| trial.state() != v1::TrialState::Running)
        });
        PlottedRun { job_id: details.job.as_ref().map_or(0, |job| job.id), task, label, result }
    }

    /// The best value of `metric`, if the run's search ranks it by that.
    pub(super) fn best_value(&self, metric: &str) -> Option<f64> {
        let result = self.result.as_ref()?;
        (result.is_best_value && result.metric == metric).then_some(result.value)
    }
}

/// The latest value of each metric of a run, by name.
pub(super) type LatestValues = BTreeMap<String, f64>;

/// Reads the latest value of each metric of a run. The values come from the run's series, because
/// `LatestMetricsRequest` cannot select one task of an array.
pub(super) async fn read_latest_values(
    viewer: &AuthenticatedUser,
    run: &PlottedRun,
) -> Result<LatestValues> {
    // An empty filter selects all metrics, except system metrics.
    let name_filter = &[];
    // Downsampling always keeps the last point.
    let points_max = 1;
    let all_series =
        queries::metric_series(viewer, run.job_id, run.task, name_filter, points_max).await?;
    // The series are sorted by attempt, so the value of the latest attempt wins.
    let last_value = |series: v1::MetricSeries| Some((series.name, series.points.last()?.value));
    Ok(all_series.into_iter().filter_map(last_value).collect())
}

/// One chart for each of `names`, with a curve for each of `runs`.
pub(super) async fn read_charts(
    viewer: &AuthenticatedUser,
    runs: &[PlottedRun],
    names: &[&str],
) -> Result<Vec<Chart>> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let points_max = if runs.len() == 1 { SINGLE_RUN_POINTS_MAX } else { OVERLAID_POINTS_MAX };
    let mut requests = Vec::new();
    for run in runs {
        requests.push(read_series(viewer, run, names, points_max));
    }
    let series_by_run = try_join_all(requests).await?;
    Ok(names.iter().map(|name| chart_of_metric(name, runs, &series_by_run)).collect())
}

/// The series of a run. A search lists the trials of the jobs that it extends even after those jobs
/// are deleted, so a missing job has no series, and causes only a warning.
async fn read_series(
    viewer: &AuthenticatedUser,
    run: &PlottedRun,
    names: &[&str],
    points_max: u32,
) -> Result<Vec<v1::MetricSeries>> {
    match queries::metric_series(viewer, run.job_id, run.task, names, points_max).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => {
            viewer.add_warnings([format!("some curves are missing: {}", error.message)]);
            Ok(Vec::new())
        }
        result => result,
    }
}

/// The chart of the metric `name`. A run without that metric gets an empty curve, so that each run
/// has the same color in all charts.
fn chart_of_metric(
    name: &str,
    runs: &[PlottedRun],
    series_by_run: &[Vec<v1::MetricSeries>],
) -> Chart {
    let curves = runs.iter().zip(series_by_run).map(|(run, run_series)| {
        let attempts = run_series.iter().filter(|series| series.name == name);
        let label = if run.label.is_empty() { name } else { &run.label };
        Series::from_attempts(label.into(), attempts).with_best_value(run.best_value(name))
    });
    Chart {
        title: name.into(),
        metric: name.into(),
        is_bytes: name.ends_with("_bytes"),
        series: curves.collect(),
        csv_url: Some(metric_csv::url(runs, &[("name", name)])),
        ..Default::default()
    }
}
