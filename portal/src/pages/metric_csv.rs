//! `/jobs/metrics.csv`: all stored points of the metrics of some runs. The file has the columns of
//! `yard metrics -o csv`, after a column with the job's id.
//!
//! | Parameter | Meaning |
//! |---|---|
//! | `run` | A job or a task, such as `812[3]`. Can be repeated. |
//! | `rank` | A rank to read. Can be repeated. By default, the lowest rank of each metric. |
//! | `name` | The name of one metric. By default, all metrics except resource usage. |
//! | `contains` | Words that the name of each metric must contain. |

use super::metric_curves::PlottedRun;
use super::metric_names;
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::html::COLOR_COUNT;
use crate::input::{encode_segment, query_values, with_query};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use yard_common::id::TaskRange;
use yard_present::output::Format;
use yard_present::view::metrics::point_listing;
use yard_proto::v1;
use yard_sdk::metrics::MetricReader;
use yard_sdk::select::{self, SelectedJob};

/// The limit on the number of runs times the number of ranks in one file. A chart has at most this
/// many curves.
const CURVES_MAX: usize = COLOR_COUNT;

/// The relative URL of the points of `runs`, with further query `parameters`.
pub(super) fn url(runs: &[PlottedRun], parameters: &[(&str, &str)]) -> String {
    let selectors: Vec<_> =
        runs.iter().map(|run| format!("{}[{}]", run.job_id, run.task)).collect();
    let run_parameters = selectors.iter().map(|selector| ("run", selector.as_str()));
    let all_parameters: Vec<_> = run_parameters.chain(parameters.iter().copied()).collect();
    with_query("jobs/metrics.csv", &all_parameters)
}

pub(super) async fn download(viewer: AuthenticatedUser) -> Result<Response> {
    let url = &viewer.relative_url;
    let name = query_values(url, "name").pop();
    let filter = query_values(url, "contains").pop().unwrap_or_default();
    let selectors = query_values(url, "run");
    let ranks = parse_ranks(&query_values(url, "rank"))?;
    let curve_count = selectors.len() * ranks.len();
    if !(1..=CURVES_MAX).contains(&curve_count) {
        let message = format!("cannot export {curve_count} combinations of run and rank");
        let fix = format!("give 1 to {CURVES_MAX} of them, such as run=812[3]");
        return Err(WebError::invalid(message, &fix));
    }
    let mut all_series = Vec::new();
    for selector in &selectors {
        let run = select::resolve_one(&viewer, selector).await?;
        let run = SelectedJob { tasks: vec![TaskRange::one(run.only_task()?.unwrap_or(0))], ..run };
        for &rank in &ranks {
            let names = Vec::from_iter(name.clone());
            let filter = v1::ReadMetricsRequest { names, rank, ..Default::default() };
            match read_all_attempts(&viewer, &run, filter).await {
                Ok(series) => all_series.extend(series.into_iter().map(|it| (run.job, it))),
                // The chart of a search also has the trials of deleted jobs, which have no points.
                Err(error) if error.status == StatusCode::NOT_FOUND => {}
                Err(error) => return Err(error),
            }
        }
    }
    // Compare the name again, because the coordinator treats one that ends with `*` as a prefix.
    all_series.retain(|(_, series)| {
        name.as_ref().is_none_or(|name| *name == series.name)
            && metric_names::matches_filter(&series.name, &filter)
    });
    let Some((first_job_id, _)) = all_series.first() else {
        let message = format!("{} has no matching metrics", selectors.join(", "));
        return Err(WebError::new(StatusCode::NOT_FOUND, message, "check the task and the name"));
    };
    let stem = name.as_deref().unwrap_or("metrics").replace('/', "-");
    let file_name = encode_segment(&format!("job-{first_job_id}-{stem}.csv"));
    let disposition = format!("attachment; filename*=UTF-8''{file_name}");
    // Render on a blocking thread, because a file can have several hundred thousand rows.
    let csv = tokio::task::spawn_blocking(move || render_csv(&all_series)).await;
    let headers = [(CONTENT_TYPE, "text/csv; charset=utf-8"), (CONTENT_DISPOSITION, &disposition)];
    Ok((headers, csv.expect("rendering does not panic")).into_response())
}

/// Reads each attempt separately, as `yard metrics --attempt` does. A request for all attempts
/// omits the steps that a later attempt has repeated.
async fn read_all_attempts(
    viewer: &AuthenticatedUser,
    run: &SelectedJob,
    filter: v1::ReadMetricsRequest,
) -> Result<Vec<v1::MetricSeries>> {
    let job = viewer.client.job(v1::GetJobRequest { job_id: run.job }).await?.job;
    let mut all_series = Vec::new();
    for attempt in 1..=job.unwrap_or_default().attempt {
        let filter = v1::ReadMetricsRequest { attempt, ..filter.clone() };
        // A page never splits the series of one task.
        let page = MetricReader::new(viewer, run.clone(), filter).next_page().await?;
        all_series.extend(page.unwrap_or_default());
    }
    Ok(all_series)
}

/// Without any rank, returns a single `None`, which selects the lowest rank of each metric.
fn parse_ranks(texts: &[String]) -> Result<Vec<Option<u32>>> {
    if texts.is_empty() {
        return Ok(vec![None]);
    }
    let parse = |text: &String| {
        let invalid_rank = |_| WebError::invalid(format!("invalid rank {text:?}"), "use a number");
        text.parse().map(Some).map_err(invalid_rank)
    };
    texts.iter().map(parse).collect()
}

/// Renders each series, given with its job's id. A metric's name has no line break, so each line of
/// the CLI's output is one row.
fn render_csv(all_series: &[(u64, v1::MetricSeries)]) -> String {
    let mut csv = format!("job,{}", point_listing(&[]).render(Format::Csv));
    for (job_id, series) in all_series {
        let lines = point_listing(std::slice::from_ref(series)).render(Format::Csv);
        csv.extend(lines.lines().skip(1).map(|row| format!("{job_id},{row}\n")));
    }
    csv
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_exact_and_names_are_not_formulas() {
        let point = |value| v1::MetricPoint { index: 0, step: 3, wall_ms: 9, value };
        let series = v1::MetricSeries {
            name: "=a,b".into(),
            points: vec![point(0.1 + 0.2), point(f64::NEG_INFINITY)],
            ..Default::default()
        };
        assert_eq!(
            render_csv(&[(7, series)]),
            "job,task,attempt,rank,name,step,wall_ms,value\n\
             7,0,0,0,\"'=a,b\",3,9,0.30000000000000004\n\
             7,0,0,0,\"'=a,b\",3,9,-Infinity\n"
        );
    }
}
