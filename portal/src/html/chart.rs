//! Line charts and their controls. `charts.js` draws the curves and keeps the user's settings. A
//! table summarizes each series for users of keyboards and screen readers.

mod series;

pub(crate) use series::Series;

use super::{color_class, table};
use crate::input::encode_segment;
use maud::{Markup, html};
use serde::Serialize;
use yard_present::{text, view};

/// The SVG paths of the icons of a chart's buttons.
const LARGER_VIEW_ICON: &str = "M12 3h5v5M17 3l-5.5 5.5M8 17H3v-5M3 17l5.5-5.5";
const DOWNLOAD_ICON: &str = "M10 3v10M6 9.5l4 4 4-4M4 17h12";

/// A chart. `charts.js` reads its fields as JSON.
#[derive(Default, Serialize)]
pub(crate) struct Chart {
    pub(crate) title: String,
    /// The name of the metric, if the chart shows one. All charts of a metric share their settings.
    #[serde(skip)]
    pub(crate) metric: String,
    /// Whether x is a time in seconds since 1970. Otherwise it is a training step, and the settings
    /// of [`settings_bar`] apply.
    #[serde(rename = "is_time")]
    pub(crate) has_time_axis: bool,
    /// Whether the y values are sizes in bytes.
    pub(crate) is_bytes: bool,
    /// Whether the curve is a step function: each value lasts until the next point.
    pub(crate) is_stepped: bool,
    pub(crate) series: Vec<Series>,
    /// The URL of all stored points as CSV, if there is one.
    #[serde(skip)]
    pub(crate) csv_url: Option<String>,
}

/// The controls that apply to all charts of training metrics. A page has at most one such bar.
pub(crate) fn settings_bar() -> Markup {
    html! {
        div #chart-settings role="group" aria-label="Chart settings" {
            label {
                span { "Smoothing " span #smoothing-value aria-hidden="true" {} }
                input #smoothing type="range" min="0" max="0.99" step="0.01" value="0";
            }
            label {
                span { "X axis" }
                select #x-axis {
                    option value="step" { "Step" }
                    option value="elapsed" { "Elapsed time" }
                    option value="wall" { "Wall time" }
                }
            }
        }
    }
}

impl Chart {
    /// Whether the chart is a step function, or any series has more than one point. If not, the
    /// chart is rendered as numbers.
    pub(crate) fn has_curve(&self) -> bool {
        self.is_stepped || self.series.iter().any(|series| series.y.len() > 1)
    }

    /// Identifies the chart on its page, and its settings in the browser.
    fn element_id(&self) -> String {
        let name = if self.metric.is_empty() { &self.title } else { &self.metric };
        format!("chart-{}", encode_segment(name))
    }

    fn only_series(&self) -> Option<&Series> {
        self.series.first().filter(|_| self.series.len() == 1)
    }

    fn format_value(&self, value: Option<f64>) -> String {
        match value {
            None => text::NONE.into(),
            Some(size) if self.is_bytes && (0.0..u64::MAX as f64).contains(&size) => {
                text::bytes(size as u64)
            }
            Some(value) => view::metrics::format_number(value),
        }
    }

    /// The last value of a series, after its best value if a search ranks it by that.
    fn headline(&self, series: &Series) -> String {
        let last = self.format_value(series.last_value());
        match series.best_value {
            Some(best) => format!("best {}, last {last}", self.format_value(Some(best))),
            None => last,
        }
    }

    fn render_numbers(&self) -> Markup {
        html! {
            figure.card.stat.number id=(self.element_id()) {
                figcaption { h2 { (self.title) } }
                @if let Some(series) = self.only_series() {
                    strong { (self.headline(series)) }
                } @else {
                    (self.render_legend())
                }
            }
        }
    }

    fn render_curves(&self) -> Markup {
        let has_gaps =
            self.series.iter().flat_map(|series| &series.y).any(|value| !value.is_finite());
        let chart_json = serde_json::to_string(self).expect("a chart is JSON");
        html! {
            figure.card id=(self.element_id()) {
                figcaption {
                    h2 { (self.title) }
                    @if let Some(series) = self.only_series() {
                        strong { (self.headline(series)) }
                    }
                    (self.render_buttons())
                }
                div.chart role="img" aria-label={ "Chart of " (self.title) }
                    data-chart=(chart_json) {}
                p.log-scale-note hidden {}
                @if self.series.len() > 1 { (self.render_legend()) }
                div.chart-footer {
                    details { summary { "Values" } (self.render_summary()) }
                    @if has_gaps { (super::badge("NaN or infinity")) }
                }
            }
        }
    }

    fn render_buttons(&self) -> Markup {
        let icon = |path| html! { svg viewBox="0 0 20 20" aria-hidden="true" { path d=(path) {} } };
        let toggle = |setting, label, content: Markup| {
            html! {
                button type="button" data-chart-toggle=(setting) aria-pressed="false" title=(label)
                    aria-label={ (label) " of " (self.title) } { (content) }
            }
        };
        html! {
            div.chart-buttons {
                @if !self.has_time_axis { (toggle("log", "Log scale", html! { "log" })) }
                (toggle("large", "Larger view", icon(LARGER_VIEW_ICON)))
                @if let Some(url) = &self.csv_url {
                    a.button href=(url) title="Download all stored points as CSV"
                        aria-label={ "CSV of " (self.title) } { (icon(DOWNLOAD_ICON)) }
                }
            }
        }
    }

    /// The color, the label and the last value of each series.
    fn render_legend(&self) -> Markup {
        html! {
            div.legend {
                @for (index, series) in self.series.iter().enumerate() {
                    span.(color_class(index)) {
                        (series.label) " " b { (self.headline(series)) }
                    }
                }
            }
        }
    }

    fn render_summary(&self) -> Markup {
        let rows = html! {
            @for series in &self.series {
                @let values = || series.y.iter().copied();
                tr {
                    td { (series.label) }
                    @let min = values().reduce(f64::min);
                    @let max = values().reduce(f64::max);
                    @for value in [values().next(), series.last_value(), min, max] {
                        td.num { (self.format_value(value)) }
                    }
                }
            }
        };
        html! {
            // A leading `>` right-aligns a column.
            (table(&self.title, &["Series", ">First", ">Last", ">Min", ">Max"], rows))
            @for series in self.series.iter().filter(|_| !self.has_time_axis) {
                @for restart in &series.restarts {
                    p {
                        "Restart" @if self.series.len() > 1 { " of " (series.label) }
                        ": attempt " (restart.attempt) " begins at step " (restart.step)
                    }
                }
            }
            @if self.series.iter().any(|series| series.is_downsampled) {
                p {
                    "The chart is downsampled, and keeps the extremes. "
                    @if self.csv_url.is_some() { "The CSV file has all stored points." }
                }
            }
        }
    }
}

impl maud::Render for Chart {
    fn render(&self) -> Markup {
        if self.has_curve() { self.render_curves() } else { self.render_numbers() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use maud::Render;

    fn render_sizes(values: &[f64]) -> String {
        let series = Series::new("size".into(), (0..).zip(values.iter().copied()).collect());
        Chart { is_bytes: true, series: vec![series], ..Default::default() }.render().into_string()
    }

    #[test]
    fn a_single_value_is_shown_as_a_number_without_a_curve() {
        let page = render_sizes(&[2048.0]);
        assert!(page.contains("<strong>2KiB</strong>") && !page.contains("data-chart"), "{page}");
    }

    #[test]
    fn nan_is_a_gap_in_the_curve_and_is_shown_as_the_last_value() {
        let page = render_sizes(&[1.0, f64::NAN]);
        assert!(page.contains("[1.0,null]") && page.contains("<strong>NaN</strong>"), "{page}");
    }
}
