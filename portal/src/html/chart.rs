//! Line charts. `charts.js` draws them; a table has the same series for keyboards and readers.

use super::{color, table};
use maud::{Markup, html};
use serde::Serialize;
use std::collections::BTreeMap;
use yard_present::{text, view};
use yard_proto::v1;

#[derive(Default, Serialize)]
pub(crate) struct Chart {
    pub(crate) title: String,
    /// Whether x is in seconds since 1970, and not a step.
    pub(crate) is_time: bool,
    pub(crate) is_bytes: bool,
    /// Whether each value holds until the next.
    pub(crate) is_stepped: bool,
    pub(crate) series: Vec<Series>,
    /// Labels of vertical lines, by x.
    pub(crate) marks: BTreeMap<u64, String>,
}

#[derive(Serialize)]
pub(crate) struct Series {
    label: String,
    x: Vec<u64>,
    /// A value that is not finite becomes a gap.
    y: Vec<f64>,
}

impl Series {
    pub(crate) fn new(label: String, points: BTreeMap<u64, f64>) -> Series {
        let (x, y) = points.into_iter().unzip();
        Series { label, x, y }
    }

    /// One curve from the attempts of a task.
    pub(crate) fn joined<'a>(
        label: String,
        attempts: impl IntoIterator<Item = &'a v1::MetricSeries>,
    ) -> Series {
        Series::new(
            label,
            attempts.into_iter().flat_map(|it| &it.points).map(|it| (it.step, it.value)).collect(),
        )
    }
}

impl Chart {
    /// A chart per metric of one task, with a mark where each later attempt begins.
    pub(crate) fn of_task(all: &[v1::MetricSeries]) -> Vec<Chart> {
        let chart = |attempts: &[v1::MetricSeries]| {
            let name = attempts[0].name.as_str();
            let title = match name {
                "system/cpus" => "CPUs",
                "system/memory_bytes" => "Memory",
                "system/gpu_percent" => "GPU utilization, %",
                "system/gpu_memory_bytes" => "GPU memory",
                other => other,
            };
            let restarts = attempts.iter().filter(|it| it.attempt > 1);
            Chart {
                title: title.into(),
                is_time: name.starts_with("system/"),
                is_bytes: name.ends_with("_bytes"),
                is_stepped: false,
                series: vec![Series::joined(title.into(), attempts)],
                marks: restarts
                    .filter_map(|it| {
                        Some((it.points.first()?.step, format!("attempt {}", it.attempt)))
                    })
                    .collect(),
            }
        };
        all.chunk_by(|a, b| a.name == b.name).map(chart).collect()
    }

    fn number(&self, value: Option<f64>) -> String {
        value.map_or(text::NONE.into(), |it| {
            if self.is_bytes { text::bytes(it as u64) } else { view::metrics::number(it) }
        })
    }
}

impl maud::Render for Chart {
    fn render(&self) -> Markup {
        let rows = html! {
            @for series in &self.series {
                @let y = || series.y.iter().copied();
                tr {
                    td { (series.label) }
                    @let (min, max) = (y().reduce(f64::min), y().reduce(f64::max));
                    @for it in [y().next(), y().last(), min, max] {
                        td.num { (self.number(it)) }
                    }
                }
            }
        };
        let only = self.series.first().filter(|_| self.series.len() == 1);
        let has_gaps = self.series.iter().flat_map(|it| &it.y).any(|it| !it.is_finite());
        let data = serde_json::to_string(self).expect("a chart is JSON");
        html! {
            figure.card {
                figcaption {
                    h2 { (self.title) }
                    @if has_gaps { (super::badge("NaN or infinity")) }
                    @if let Some(it) = only { strong { (self.number(it.y.last().copied())) } }
                }
                div.chart role="img" aria-label={ "Chart of " (self.title) } data-chart=(data) {}
                @if self.series.len() > 1 {
                    div.legend {
                        @for (at, series) in self.series.iter().enumerate() {
                            span.(color(at)) { (series.label) }
                        }
                    }
                }
                details {
                    summary { "Values" }
                    (table(&self.title, &["Series", ">First", ">Last", ">Min", ">Max"], rows))
                    @for (step, label) in self.marks.iter().filter(|_| !self.is_time) {
                        p { "Restart: " (label) " begins at step " (step) }
                    }
                }
            }
        }
    }
}
