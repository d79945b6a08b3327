//! The Metrics section of a task's page and of a comparison: paginated charts, a filter, and a list
//! of all metric names. A *run* is a task whose metrics are shown.

use super::metric_curves::{self, LatestValues, PlottedRun};
use super::{metric_csv, metric_names};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::{self, chart};
use crate::input::{query_pairs, query_values, with_query};
use maud::{Markup, html};
use std::collections::BTreeSet;
use yard_present::text;

const FILTER_PARAMETER: &str = "metric";
/// The query parameter that selects a page of charts. Pages are numbered from 1.
const PAGE_PARAMETER: &str = "metric_page";
const CHARTS_PER_PAGE: usize = 12;
const LISTED_NAMES_MAX: usize = 5_000;

/// The metrics that a page's URL selects.
pub(super) struct MetricBrowser<'a> {
    url: &'a str,
    filter: String,
    /// The number of metrics, including those that do not match the filter.
    total_count: usize,
    /// The names that match the filter, with the main metrics first.
    pub(super) matching_names: Vec<&'a str>,
    /// The page of charts, from 1.
    page: usize,
}

impl<'a> MetricBrowser<'a> {
    /// `objective` is the metric that a hyperparameter search optimizes, or empty. If the URL
    /// selects a page that does not exist, the nearest page is used.
    pub(super) fn new(url: &'a str, values_by_run: &'a [LatestValues], objective: &str) -> Self {
        let filter = query_values(url, FILTER_PARAMETER).pop().unwrap_or_default();
        let all_names: BTreeSet<&str> =
            values_by_run.iter().flat_map(LatestValues::keys).map(String::as_str).collect();
        let total_count = all_names.len();
        let mut matching_names = Vec::from_iter(all_names);
        matching_names.retain(|name| metric_names::matches_filter(name, &filter));
        metric_names::sort_main_first(&mut matching_names, &[&filter, objective]);
        let page = query_values(url, PAGE_PARAMETER).pop().and_then(|text| text.parse().ok());
        let page_count = matching_names.len().div_ceil(CHARTS_PER_PAGE);
        let page = page.unwrap_or(1).min(page_count).max(1);
        MetricBrowser { url, filter, total_count, matching_names, page }
    }

    /// Reads the curves of the current page, and renders the section. It is empty if the runs have
    /// no metrics.
    pub(super) async fn render(
        &self,
        viewer: &AuthenticatedUser,
        runs: &[PlottedRun],
    ) -> Result<Markup> {
        if self.total_count == 0 {
            return Ok(Markup::default());
        }
        let charts = metric_curves::read_charts(viewer, runs, self.names_on_page()).await?;
        // A chart without a curve is rendered as numbers.
        let (curves, numbers): (Vec<_>, Vec<_>) =
            charts.iter().partition(|chart| chart.has_curve());
        let has_hidden_metrics = self.total_count > CHARTS_PER_PAGE || !self.filter.is_empty();
        Ok(html! {
            section #metrics .stack aria-label="Metrics" {
                div #metric-controls .chart-controls {
                    h2 { "Metrics" }
                    @if has_hidden_metrics { (self.render_filter()) }
                    @if !curves.is_empty() { (chart::settings_bar()) }
                    @if !charts.is_empty() {
                        a.button href=(metric_csv::url(runs, &[("contains", &self.filter)]))
                            title="All stored points of the matching metrics" { "Download CSV" }
                    }
                }
                @if charts.is_empty() {
                    p.card.empty { "No metric has “" (self.filter) "” in its name." }
                } @else if has_hidden_metrics {
                    (self.render_name_list())
                }
                div #numbers .charts.numbers { @for chart in numbers { (chart) } }
                div #curves .charts { @for chart in curves { (chart) } }
                @if self.matching_names.len() > CHARTS_PER_PAGE { (self.render_pager()) }
            }
        })
    }

    fn names_on_page(&self) -> &[&'a str] {
        self.matching_names.chunks(CHARTS_PER_PAGE).nth(self.page - 1).unwrap_or_default()
    }

    fn filter_url(&self, filter: &str) -> String {
        with_query(self.url, &[(FILTER_PARAMETER, filter), (PAGE_PARAMETER, "")]) + "#metrics"
    }

    fn render_filter(&self) -> Markup {
        let path = self.url.split('?').next().unwrap_or_default();
        let other_parameters = query_pairs(self.url)
            .filter(|(name, _)| name != FILTER_PARAMETER && name != PAGE_PARAMETER);
        html! {
            form #metric-filter .filters action={ (path) "#metrics" } {
                @for (name, value) in other_parameters {
                    input type="hidden" name=(name) value=(value);
                }
                (html::input("Filter metrics", FILTER_PARAMETER, &self.filter, "Part of a name"))
                button { "Apply" }
                @if !self.filter.is_empty() { a.button href=(self.filter_url("")) { "Show all" } }
            }
        }
    }

    fn render_name_list(&self) -> Markup {
        let matching_count = self.matching_names.len();
        let listed_names = &self.matching_names[..matching_count.min(LISTED_NAMES_MAX)];
        let total_text = text::count(self.total_count as u64, "metric");
        html! {
            details #metric-names .card {
                summary {
                    @if self.filter.is_empty() { "Names of all " (total_text) }
                    @else { "Matching names: " (matching_count) " of " (total_text) }
                }
                @if matching_count > LISTED_NAMES_MAX {
                    p { "The first " (LISTED_NAMES_MAX) " are listed. Filter to find the others." }
                }
                dl {
                    @for (prefix, names) in metric_names::group_by_prefix(listed_names) {
                        dt {
                            @if prefix.is_empty() { "No prefix" }
                            @else { a href=(self.filter_url(prefix)) { (prefix) } }
                            " (" (names.len()) ")"
                        }
                        dd { @for name in names { a href=(self.filter_url(name)) { (name) } " " } }
                    }
                }
            }
        }
    }

    fn render_pager(&self) -> Markup {
        let page_url =
            |page: usize| with_query(self.url, &[(PAGE_PARAMETER, &page.to_string())]) + "#metrics";
        let earlier_count = (self.page - 1) * CHARTS_PER_PAGE;
        let last = earlier_count + self.names_on_page().len();
        let count = self.matching_names.len();
        html! {
            div #metric-pager .row.pager {
                span.muted { "Showing " (earlier_count + 1) "–" (last) " of " (count) " metrics" }
                @if self.page > 1 { a.button href=(page_url(self.page - 1)) { "Previous metrics" } }
                @if last < count { a.button href=(page_url(self.page + 1)) { "Next metrics" } }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gradients_and_loss() -> [LatestValues; 1] {
        let names = (0..6_000).map(|layer| format!("grad/layer{layer}")).chain(["val/loss".into()]);
        [names.map(|name| (name, 0.0)).collect()]
    }

    #[test]
    fn the_url_selects_a_page_of_the_matching_metrics() {
        let values = gradients_and_loss();
        let first_name = |url| {
            let browser = MetricBrowser::new(url, &values, "");
            browser.names_on_page().first().copied()
        };
        assert_eq!(first_name("jobs/1"), Some("val/loss"));
        assert_eq!(first_name("jobs/1?metric_page=2"), Some("grad/layer11"));
        assert_eq!(first_name("jobs/1?metric_page=9999"), Some("grad/layer5999"));
        assert_eq!(first_name("jobs/1?metric_page=0&metric=r59"), Some("grad/layer59"));
        assert_eq!(first_name("jobs/1?metric_page=x&metric=nothing"), None);
    }

    #[test]
    fn a_long_list_of_names_reports_its_limit() {
        let values = gradients_and_loss();
        let list = MetricBrowser::new("jobs/1", &values, "").render_name_list().into_string();
        assert!(list.contains("all 6001 metrics") && list.contains("The first 5000 are listed"));
    }
}
