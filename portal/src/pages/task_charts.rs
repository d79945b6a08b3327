//! The charts of one task: the metrics that it has reported, and the resource use of its nodes.

use super::job_frame::JobFrame;
use super::metric_browser::MetricBrowser;
use super::metric_csv;
use super::metric_curves::{self, PlottedRun};
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::html::COLOR_COUNT;
use crate::html::chart::{Chart, Series};
use crate::input::{query_values, with_query};
use futures_util::future::try_join_all;
use maud::{Markup, html};
use yard_proto::v1;

/// The metrics of resource use, each with the title of its chart.
const RESOURCE_METRICS: [(&str, &str); 4] = [
    ("system/gpu_percent", "GPU utilization, %"),
    ("system/gpu_memory_bytes", "GPU memory"),
    ("system/cpus", "CPUs"),
    ("system/memory_bytes", "Memory"),
];
/// The number of points to which each curve of resource use is downsampled.
const RESOURCE_POINTS_MAX: u32 = 500;
/// The number of assignments whose resource use is shown together. It is limited because each needs
/// its own request, and its own color in the charts. The page labels assignments as nodes.
const ASSIGNMENTS_PER_PAGE: usize = COLOR_COUNT;
/// The query parameter that selects a page of nodes. Pages are numbered from 1.
const NODE_PAGE_PARAMETER: &str = "node_page";

/// Two sections of a task's page, each with its own heading and controls. A section without data
/// is empty.
pub(super) struct TaskCharts {
    pub(super) metrics: Markup,
    pub(super) resources: Markup,
}

/// Renders the charts of the frame's task, according to the query of the page's URL. An error
/// becomes a warning on the page.
pub(super) async fn render(viewer: &AuthenticatedUser, frame: &JobFrame) -> TaskCharts {
    let run = PlottedRun::new(&frame.details, frame.task.unwrap_or(0), String::new());
    let objective = frame.details.search.as_ref().map_or("", |search| &search.metric);
    let (metrics, resources) =
        tokio::join!(render_metrics(viewer, &run, objective), render_resources(viewer, &run));
    let warn = |error: WebError| {
        viewer.add_warnings([format!("cannot show metrics: {}", error.message_with_fix())]);
        Markup::default()
    };
    TaskCharts { metrics: metrics.unwrap_or_else(warn), resources: resources.unwrap_or_else(warn) }
}

async fn render_metrics(
    viewer: &AuthenticatedUser,
    run: &PlottedRun,
    objective: &str,
) -> Result<Markup> {
    let values = [metric_curves::read_latest_values(viewer, run).await?];
    let browser = MetricBrowser::new(&viewer.relative_url, &values, objective);
    browser.render(viewer, std::slice::from_ref(run)).await
}

/// Renders the resource use of one page of the latest attempt's assignments.
async fn render_resources(viewer: &AuthenticatedUser, run: &PlottedRun) -> Result<Markup> {
    let url = &viewer.relative_url;
    let all_assignments = read_assignments(viewer, run).await?;
    let page_count = all_assignments.len().div_ceil(ASSIGNMENTS_PER_PAGE);
    let page = query_values(url, NODE_PAGE_PARAMETER).pop().and_then(|text| text.parse().ok());
    let page = page.unwrap_or(1).min(page_count).max(1);
    let assignments =
        all_assignments.chunks(ASSIGNMENTS_PER_PAGE).nth(page - 1).unwrap_or_default();
    let mut requests = Vec::new();
    for assignment in assignments {
        requests.push(read_resource_use(viewer, run, assignment.first_rank));
    }
    let charts = resource_charts(run, assignments, &try_join_all(requests).await?);
    let has_samples = !charts.is_empty();
    Ok(html! {
        @if has_samples || page > 1 {
            section #resource-use .stack aria-label="Resource use" {
                div.chart-controls {
                    h2 { "Resource use" }
                    @if page_count > 1 { (render_node_pager(url, &all_assignments, page)) }
                }
                @if !has_samples { p.card.empty { "These nodes have reported no resource use." } }
                div #resources .charts.small { @for chart in charts { (chart) } }
            }
        }
    })
}

/// The assignments of the latest attempt, one per node and group, in the order of their ranks.
async fn read_assignments(
    viewer: &AuthenticatedUser,
    run: &PlottedRun,
) -> Result<Vec<v1::AttemptShare>> {
    let request = v1::AttemptsRequest {
        job_id: run.job_id,
        tasks: Some(v1::TaskRange { first: run.task, len: 1 }),
        page: Some(v1::Page { size: 1, ..Default::default() }),
    };
    let latest_attempt = viewer.client.attempts(request).await?.attempts.into_iter().next();
    let mut assignments = latest_attempt.unwrap_or_default().shares;
    if assignments.is_empty() {
        // The metrics can outlast the record of the attempt. Rank 0 always exists.
        assignments.push(v1::AttemptShare::default());
    }
    assignments.sort_by_key(|assignment| assignment.first_rank);
    Ok(assignments)
}

/// Reads the resource use of one assignment, which is reported as metrics of its first rank.
/// Returns one series for each metric and attempt.
async fn read_resource_use(
    viewer: &AuthenticatedUser,
    run: &PlottedRun,
    first_rank: u32,
) -> Result<Vec<v1::MetricSeries>> {
    let request = v1::ReadMetricsRequest {
        job_id: run.job_id,
        tasks: Some(v1::TaskRange { first: run.task, len: 1 }),
        names: RESOURCE_METRICS.map(|(name, _)| name.into()).into(),
        rank: Some(first_rank),
        points_max: RESOURCE_POINTS_MAX,
        ..Default::default()
    };
    Ok(viewer.client.metrics(request).await?.series)
}

/// One chart for each resource that any assignment has reported, with a curve per assignment.
fn resource_charts(
    run: &PlottedRun,
    assignments: &[v1::AttemptShare],
    series_by_assignment: &[Vec<v1::MetricSeries>],
) -> Vec<Chart> {
    let ranks: Vec<String> =
        assignments.iter().map(|assignment| assignment.first_rank.to_string()).collect();
    let is_reported =
        |name: &str| series_by_assignment.iter().flatten().any(|series| series.name == name);
    let chart_of_resource = |(name, title): (&str, &str)| {
        let curves =
            assignments.iter().zip(series_by_assignment).map(|(assignment, all_series)| {
                let series_per_attempt = all_series.iter().filter(|series| series.name == name);
                let label = format!("{} (rank {})", assignment.node, assignment.first_rank);
                Series::from_attempts(label, series_per_attempt)
            });
        let rank_parameters = ranks.iter().map(|rank| ("rank", rank.as_str()));
        let parameters: Vec<_> = rank_parameters.chain([("name", name)]).collect();
        Chart {
            title: title.into(),
            metric: name.into(),
            has_time_axis: true,
            is_bytes: name.ends_with("_bytes"),
            is_stepped: false,
            series: curves.collect(),
            csv_url: Some(metric_csv::url(std::slice::from_ref(run), &parameters)),
        }
    };
    let reported_metrics = RESOURCE_METRICS.into_iter().filter(|(name, _)| is_reported(name));
    reported_metrics.map(chart_of_resource).collect()
}

/// A menu with a link to each page of nodes.
fn render_node_pager(
    url: &str,
    all_assignments: &[v1::AttemptShare],
    current_page: usize,
) -> Markup {
    let first = (current_page - 1) * ASSIGNMENTS_PER_PAGE + 1;
    let last = all_assignments.len().min(current_page * ASSIGNMENTS_PER_PAGE);
    let page_url = |page: usize| {
        with_query(url, &[(NODE_PAGE_PARAMETER, &page.to_string())]) + "#resource-use"
    };
    html! {
        details #node-pages {
            summary { "Showing nodes " (first) "–" (last) " of " (all_assignments.len()) }
            ul {
                @for (page, chunk) in (1..).zip(all_assignments.chunks(ASSIGNMENTS_PER_PAGE)) {
                    @let names = Vec::from_iter(chunk.iter().map(|assignment| &*assignment.node));
                    @let aria_current = (page == current_page).then_some("true");
                    li {
                        a href=(page_url(page)) aria-current=[aria_current] { (names.join(", ")) }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_of_a_large_job_is_on_a_page() {
        let node = |index| v1::AttemptShare { node: format!("n{index}"), ..Default::default() };
        let nodes: Vec<_> = (1..=10).map(node).collect();
        let pager = render_node_pager("jobs/3?task=1", &nodes, 2).into_string();
        assert!(pager.contains("Showing nodes 9–10 of 10"), "{pager}");
        let link = r#"jobs/3?task=1&amp;node_page=2#resource-use" aria-current="true">n9, n10<"#;
        assert!(pager.contains(link), "{pager}");
    }
}
