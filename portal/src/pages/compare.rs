//! `/compare`: the differences and the curves of two jobs or tasks.

use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::chart::{Chart, Series};
use crate::html::{self, card, layout::Page};
use crate::input::Query;
use crate::queries;
use axum::response::Response;
use maud::{Markup, html};
use serde::Deserialize;
use std::collections::BTreeSet;
use yard_present::output::Tone;
use yard_present::view::diff::{self, ComparisonSide};
use yard_proto::v1;
use yard_sdk::inspect::read_comparison_side;

/// The number of points to which each curve is downsampled.
const POINTS_MAX: u32 = 1_000;
const CHARTS_MAX: usize = 12;

/// The two jobs or tasks to compare, each as a selector of the CLI, such as `812[3]`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct CompareQuery {
    #[serde(rename = "a")]
    first: String,
    #[serde(rename = "b")]
    second: String,
}

pub(super) async fn page(
    viewer: AuthenticatedUser,
    Query(CompareQuery { first, second }): Query<CompareQuery>,
) -> Response {
    let content = if first.is_empty() || second.is_empty() {
        html::empty_state("Name two jobs or tasks, such as `812`, `812[3]` or `812:best`.")
    } else {
        render_comparison(&viewer, first.trim(), second.trim())
            .await
            .unwrap_or_else(|error| html::banner(Tone::Bad, &error.message_with_fix()))
    };
    let body = html! {
        form #filters .filters action="compare" {
            (html::input("First job", "a", &first, ""))
            (html::input("Second job", "b", &second, ""))
            button { "Compare" }
        }
        (content)
    };
    Page::new("Compare", body).respond(&viewer)
}

async fn read_series(
    viewer: &AuthenticatedUser,
    side: &ComparisonSide,
) -> Result<Vec<v1::MetricSeries>> {
    let task_range = side.task.as_ref().and_then(|selected_task| selected_task.tasks);
    let task = task_range.map_or(0, |range| range.first);
    // `side.values` has the latest value of each metric. If it is empty, there are no series to
    // read.
    let Some(job) = side.details.job.as_ref().filter(|_| !side.values.is_empty()) else {
        return Ok(Vec::new());
    };
    let no_name_filter = &[];
    queries::metric_series(viewer, job.id, task, no_name_filter, POINTS_MAX).await
}

async fn render_comparison(
    viewer: &AuthenticatedUser,
    first_selector: &str,
    second_selector: &str,
) -> Result<Markup> {
    let sides: [ComparisonSide; 2] = tokio::try_join!(
        read_comparison_side(viewer, first_selector),
        read_comparison_side(viewer, second_selector)
    )?
    .into();
    let [first_side, second_side] = &sides;
    let series_by_side =
        [read_series(viewer, first_side).await?, read_series(viewer, second_side).await?];
    let metric_names: BTreeSet<&String> =
        series_by_side.iter().flatten().map(|series| &series.name).collect();
    if metric_names.len() > CHARTS_MAX {
        viewer
            .add_warnings([format!("{CHARTS_MAX} of {} metrics have a chart", metric_names.len())]);
    }
    let chart_for = |metric: &String| {
        let series = sides.iter().zip(&series_by_side).map(|(side, side_series)| {
            let attempt_series = side_series.iter().filter(|series| series.name == *metric);
            Series::from_attempts(side.label.clone(), attempt_series)
        });
        Chart { title: metric.clone(), series: series.collect(), ..Default::default() }
    };
    let rows = html! {
        @for difference in diff::compare(&sides) { tr {
            td { (difference.field) }
            @if let Some(patch) = difference.patch { td colspan="2" { pre { (patch) } } }
            @else { @for value in difference.values { td.wrap { (value.unwrap_or("-".into())) } } }
        } }
    };
    let table = if html::is_empty(&rows) {
        html::empty_state("No differences.")
    } else {
        html::table("Differences", &["Field", &first_side.label, &second_side.label], rows)
    };
    Ok(html! {
        div #curves .charts {
            @for metric in metric_names.into_iter().take(CHARTS_MAX) { (chart_for(metric)) }
        }
        (card("Differences", table))
    })
}
