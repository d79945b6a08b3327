//! The charts of one task: the metrics that it has reported, and its resource use.

use super::job_frame::JobFrame;
use crate::app::AuthenticatedUser;
use crate::html;
use crate::html::chart::Chart;
use crate::queries;
use maud::{Markup, html};
use yard_present::text;

/// The number of points to which each curve is downsampled.
const POINTS_MAX: u32 = 1_000;
const METRIC_CHARTS_MAX: usize = 12;

/// Two sections of a task's page, each with its own heading and controls. A section without data
/// is empty.
pub(super) struct TaskCharts {
    pub(super) metrics: Markup,
    pub(super) resources: Markup,
}

/// Renders the charts of the frame's task, according to the query of the page's URL. An error
/// becomes a warning on the page.
pub(super) async fn render(viewer: &AuthenticatedUser, frame: &JobFrame) -> TaskCharts {
    let job_id = frame.job.id;
    let query = viewer.relative_url.split_once('?').unwrap_or_default().1;
    let metric_prefix = url::form_urlencoded::parse(query.as_bytes())
        .find(|(key, _)| key == "metric")
        .map(|(_, value)| value.into_owned())
        .unwrap_or_default();
    let pattern = format!("{metric_prefix}*");
    let names = [pattern.as_str(), "system/*"];
    let task = frame.task.unwrap_or(0);
    let series = queries::metric_series(viewer, job_id, task, &names, POINTS_MAX).await;
    let series = series.inspect_err(|error| {
        viewer.add_warnings([format!("cannot show metrics: {}", error.message_with_fix())])
    });
    // Only the charts of resource use have a time axis.
    let (resource_charts, metric_charts): (Vec<_>, Vec<_>) =
        Chart::for_task_metrics(&series.unwrap_or_default())
            .into_iter()
            .partition(|chart| chart.has_time_axis);
    let filter_label = format!(
        "Showing {} of {}",
        metric_charts.len().min(METRIC_CHARTS_MAX),
        text::count(metric_charts.len() as u64, "metric")
    );
    let metrics = html! {
        @if metric_charts.len() > METRIC_CHARTS_MAX || !metric_prefix.is_empty() {
            form #filters .filters action={ "jobs/" (job_id) } {
                input type="hidden" name="task" value=[frame.task];
                (html::input(&filter_label, "metric", &metric_prefix, "Start of a name"))
                button { "Filter" }
            }
        }
        div #curves .charts {
            @for chart in metric_charts.iter().take(METRIC_CHARTS_MAX) { (chart) }
        }
    };
    let resources = html! {
        @if !resource_charts.is_empty() && frame.job.nodes > 1 {
            h2 { "Resource use on the first node" }
        }
        div #resources .charts.small { @for chart in resource_charts { (chart) } }
    };
    TaskCharts { metrics, resources }
}
