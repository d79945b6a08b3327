//! Reads the metrics of runs, and turns them into charts. A run is one task of an array, or a job
//! that is not an array.

use super::metric_csv;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::chart::{Chart, Series};
use crate::queries;
use futures_util::future::try_join_all;
use std::collections::BTreeMap;
use yard_present::text;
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
        requests.push(queries::metric_series(viewer, run.job_id, run.task, names, points_max));
    }
    let series_by_run = try_join_all(requests).await?;
    Ok(names.iter().map(|name| chart_of_metric(name, runs, &series_by_run)).collect())
}

/// The chart of the metric by which a leaderboard ranks its runs.
pub(super) async fn read_chart_of_best_runs(
    viewer: &AuthenticatedUser,
    best_runs: &[PlottedRun],
    metric: &str,
) -> Result<Chart> {
    let chart = read_charts(viewer, best_runs, &[metric]).await?.pop().unwrap_or_default();
    let title = format!("{metric} of the best {}", text::count(best_runs.len() as u64, "run"));
    Ok(Chart { title, ..chart })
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
        Series::from_attempts(label.into(), attempts)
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
