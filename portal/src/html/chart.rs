//! Line charts. `charts.js` draws them, and a table summarizes each series for users of keyboards
//! and screen readers.

use super::{color_class, table};
use maud::{Markup, html};
use serde::Serialize;
use std::collections::BTreeMap;
use yard_present::{text, view};
use yard_proto::v1;

/// A chart. `charts.js` reads its fields as JSON.
#[derive(Default, Serialize)]
pub(crate) struct Chart {
    pub(crate) title: String,
    /// Whether x is a time in seconds since 1970. Otherwise it is a training step.
    #[serde(rename = "is_time")]
    pub(crate) has_time_axis: bool,
    /// Whether the y values are sizes in bytes.
    pub(crate) is_bytes: bool,
    /// Whether the curve is a step function: each value lasts until the next point.
    pub(crate) is_stepped: bool,
    pub(crate) series: Vec<Series>,
    /// The labels of vertical marker lines, by their x value. They show where a restarted attempt
    /// begins.
    pub(crate) marks: BTreeMap<u64, String>,
}

#[derive(Serialize)]
pub(crate) struct Series {
    label: String,
    x: Vec<u64>,
    /// A value that is not finite is drawn as a break in the curve.
    y: Vec<f64>,
}

impl Series {
    pub(crate) fn new(label: String, points: BTreeMap<u64, f64>) -> Series {
        let (x, y) = points.into_iter().unzip();
        Series { label, x, y }
    }

    /// Joins the series of a task's attempts into one curve. The x value is each point's `step`,
    /// which for a system metric is a time.
    pub(crate) fn from_attempts<'a>(
        label: String,
        series_per_attempt: impl IntoIterator<Item = &'a v1::MetricSeries>,
    ) -> Series {
        let points = series_per_attempt.into_iter().flat_map(|series| &series.points);
        Series::new(label, points.map(|point| (point.step, point.value)).collect())
    }
}

impl Chart {
    /// One chart per metric of a task, with a mark where each later attempt begins. The series of a
    /// metric, one per attempt, must be adjacent in `task_series`.
    pub(crate) fn for_task_metrics(task_series: &[v1::MetricSeries]) -> Vec<Chart> {
        let chart_for_metric = |series_per_attempt: &[v1::MetricSeries]| {
            let name = series_per_attempt[0].name.as_str();
            let title = match name {
                "system/cpus" => "CPUs",
                "system/memory_bytes" => "Memory",
                "system/gpu_percent" => "GPU utilization, %",
                "system/gpu_memory_bytes" => "GPU memory",
                other => other,
            };
            let later_attempts = series_per_attempt.iter().filter(|series| series.attempt > 1);
            Chart {
                title: title.into(),
                has_time_axis: name.starts_with("system/"),
                is_bytes: name.ends_with("_bytes"),
                is_stepped: false,
                series: vec![Series::from_attempts(title.into(), series_per_attempt)],
                marks: later_attempts
                    .filter_map(|series| {
                        Some((series.points.first()?.step, format!("attempt {}", series.attempt)))
                    })
                    .collect(),
            }
        };
        task_series
            .chunk_by(|series, next_series| series.name == next_series.name)
            .map(chart_for_metric)
            .collect()
    }

    fn format_value(&self, value: Option<f64>) -> String {
        value.map_or(text::NONE.into(), |value| {
            if self.is_bytes {
                text::bytes(value as u64)
            } else {
                view::metrics::format_number(value)
            }
        })
    }
}

impl maud::Render for Chart {
    fn render(&self) -> Markup {
        let rows = html! {
            @for series in &self.series {
                @let values = || series.y.iter().copied();
                tr {
                    td { (series.label) }
                    @let min = values().reduce(f64::min);
                    @let max = values().reduce(f64::max);
                    @for value in [values().next(), values().last(), min, max] {
                        td.num { (self.format_value(value)) }
                    }
                }
            }
        };
        let single_series = self.series.first().filter(|_| self.series.len() == 1);
        let has_gaps =
            self.series.iter().flat_map(|series| &series.y).any(|value| !value.is_finite());
        let chart_json = serde_json::to_string(self).expect("a chart is JSON");
        html! {
            figure.card {
                figcaption {
                    h2 { (self.title) }
                    @if has_gaps { (super::badge("NaN or infinity")) }
                    @if let Some(series) = single_series {
                        strong { (self.format_value(series.y.last().copied())) }
                    }
                }
                div.chart role="img" aria-label={ "Chart of " (self.title) }
                    data-chart=(chart_json) {}
                @if self.series.len() > 1 {
                    div.legend {
                        @for (index, series) in self.series.iter().enumerate() {
                            span.(color_class(index)) { (series.label) }
                        }
                    }
                }
                details {
                    summary { "Values" }
                    // A leading `>` right-aligns a column.
                    (table(&self.title, &["Series", ">First", ">Last", ">Min", ">Max"], rows))
                    @for (step, label) in self.marks.iter().filter(|_| !self.has_time_axis) {
                        p { "Restart: " (label) " begins at step " (step) }
                    }
                }
            }
        }
    }
}
