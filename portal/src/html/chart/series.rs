//! One curve of a chart.

use serde::Serialize;
use std::collections::BTreeMap;
use yard_proto::v1;

/// The points of a curve. `chart_data.js` reads the fields as JSON, and sorts the points along the
/// x axis that the user has chosen.
#[derive(Default, Serialize)]
pub(crate) struct Series {
    pub(super) label: String,
    pub(super) x: Vec<u64>,
    /// A value that is not finite becomes `null` in JSON, and is drawn as a break in the curve.
    pub(super) y: Vec<f64>,
    /// For a metric, the time of its earliest point.
    start_wall_ms: u64,
    /// For a metric, the time of each point, relative to `start_wall_ms`.
    elapsed_ms: Vec<u64>,
    pub(super) restarts: Vec<Restart>,
    #[serde(skip)]
    pub(super) is_downsampled: bool,
    /// The value by which a search with `rank_by: best` ranks the run.
    #[serde(skip)]
    pub(super) best_value: Option<f64>,
}

/// The beginning of an attempt other than the first.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Restart {
    pub(super) attempt: u32,
    /// The index of the attempt's first point in the series' `x` and `y`.
    index: usize,
    /// The step at which the attempt continues the curve. The attempt may have reported earlier
    /// steps, such as a baseline at step 0.
    pub(super) step: u64,
}

impl Series {
    pub(crate) fn new(label: String, points: BTreeMap<u64, f64>) -> Series {
        let (x, y) = points.into_iter().unzip();
        Series { label, x, y, ..Default::default() }
    }

    /// Joins the series of a task's attempts, given oldest first, into one curve. The x value is
    /// each point's `step`, which for a system metric is a time.
    pub(crate) fn from_attempts<'a>(
        label: String,
        series_per_attempt: impl IntoIterator<Item = &'a v1::MetricSeries>,
    ) -> Series {
        let mut curve = Series { label, ..Default::default() };
        let mut times_wall_ms = Vec::new();
        for v1::MetricSeries { attempt, points, downsampled, .. } in series_per_attempt {
            let earlier_step_max = curve.x.iter().max();
            let first_new_point = points.iter().find(|point| Some(&point.step) > earlier_step_max);
            if let Some(point) = first_new_point.or(points.first()).filter(|_| *attempt > 1) {
                let index = curve.x.len();
                curve.restarts.push(Restart { attempt: *attempt, index, step: point.step });
            }
            curve.x.extend(points.iter().map(|point| point.step));
            curve.y.extend(points.iter().map(|point| point.value));
            times_wall_ms.extend(points.iter().map(|point| point.wall_ms));
            curve.is_downsampled |= downsampled;
        }
        let start_wall_ms = times_wall_ms.iter().copied().min().unwrap_or(0);
        let elapsed_ms = times_wall_ms.iter().map(|wall_ms| wall_ms - start_wall_ms).collect();
        Series { start_wall_ms, elapsed_ms, ..curve }
    }

    pub(crate) fn with_best_value(self, best_value: Option<f64>) -> Series {
        Series { best_value, ..self }
    }

    pub(super) fn last_value(&self) -> Option<f64> {
        self.y.last().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(attempt: u32, steps: &[u64]) -> v1::MetricSeries {
        let point = |&step: &u64| v1::MetricPoint {
            step,
            wall_ms: 1_000 * u64::from(attempt) + step,
            ..Default::default()
        };
        v1::MetricSeries {
            attempt,
            points: steps.iter().map(point).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn a_restart_is_marked_where_the_curve_continues_and_not_at_its_baseline() {
        let attempts = [attempt(1, &[10, 20]), attempt(2, &[0, 30, 40])];
        let curve = Series::from_attempts(String::new(), &attempts);
        assert_eq!(curve.restarts, [Restart { attempt: 2, index: 2, step: 30 }]);
        assert_eq!(curve.start_wall_ms, 1_010);
        assert_eq!(curve.elapsed_ms, [0, 10, 990, 1_020, 1_030]);
    }
}
