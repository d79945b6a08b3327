//! Metrics as text and JSON: stored points, latest values, and columns of other tables.

use crate::json::{self, to_value};
use crate::output::{Format, Listing, Row, column};
use crate::text::NONE;
use serde_json::Value;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use yard_proto::v1::{MetricPoint, MetricSeries, MetricValue, MetricsWarning, TaskMetrics};

/// The number of metric columns that a table shows without `-o wide`.
pub const COLUMNS_DEFAULT: usize = 6;
/// The limit on the metric columns of any table. JSON has all values.
pub const COLUMNS_MAX: usize = 1_000;
/// The maximum number of distinct warnings that are shown.
const WARNINGS_SHOWN_MAX: usize = 8;
/// The number of metrics in the `METRICS` column of `ls -o wide`.
const SUMMARY_METRICS_SHOWN: usize = 3;

/// Formats a value with about four significant digits.
#[must_use]
pub fn format_number(value: f64) -> String {
    let trim_zeros = |text: &str| text.trim_end_matches('0').trim_end_matches('.').to_string();
    match value.abs() {
        0.0 | 1e3..1e9 => format!("{value:.0}"),
        magnitude @ 1e-3..1e3 => {
            let decimals = (3.0 - magnitude.log10().floor()).max(1.0) as usize;
            trim_zeros(&format!("{value:.decimals$}"))
        }
        _ => match format!("{value:.3e}").split_once('e') {
            Some((digits, exponent)) => format!("{}e{exponent}", trim_zeros(digits)),
            None => format_exact(value),
        },
    }
}

/// Formats a value so that Python's `float` and JavaScript's `Number` parse it without loss.
pub(crate) fn format_exact(value: f64) -> String {
    format!("{value:?}").replace("inf", "Infinity")
}

/// A table with a row for each point of each series.
#[must_use]
pub fn point_listing(all_series: &[MetricSeries]) -> Listing {
    let point_row = |series: &MetricSeries, point: &MetricPoint| Row {
        cells: vec![
            series.task.to_string(),
            series.attempt.to_string(),
            series.rank.to_string(),
            series.name.clone(),
            point.step.to_string(),
            point.wall_ms.to_string(),
            format_exact(point.value),
        ],
        value: to_value(json::MetricPoint::new(series, point)),
        ..Row::default()
    };
    Listing {
        kind: "MetricPoint",
        columns: ["TASK", "ATTEMPT", "RANK", "NAME", "STEP", "WALL_MS", "VALUE"].map(column).into(),
        rows: all_series
            .iter()
            .flat_map(|series| series.points.iter().map(move |point| point_row(series, point)))
            .collect(),
    }
}

/// A task's training step, such as `400/1000 (40%)` or `step 400`; empty if it has reported no
/// metrics.
#[must_use]
pub fn describe_step_progress(task: &TaskMetrics) -> String {
    match (task.step, task.total_steps.filter(|total| *total > 0)) {
        _ if task.values.is_empty() => String::new(),
        (step, Some(total)) => {
            format!("{step}/{total} ({}%)", u128::from(step) * 100 / u128::from(total))
        }
        (step, None) => format!("step {step}"),
    }
}

/// A sort key that puts `loss` first, then other common quality metrics, then the rest.
#[must_use]
pub fn display_sort_key(name: &str) -> (bool, bool) {
    let name = name.to_lowercase();
    let is_loss = name == "loss";
    let is_quality_metric =
        ["loss", "acc", "f1", "score", "reward"].iter().any(|word| name.contains(word));
    (!is_loss, !is_quality_metric)
}

/// The latest values of a task's `shown_max` most important metrics, such as `loss=0.31 acc=0.9`,
/// and the number of the others.
#[must_use]
pub fn summarize_values(task: &TaskMetrics, shown_max: usize) -> String {
    let mut values: Vec<&MetricValue> = task.values.iter().collect();
    values.sort_by_key(|metric| display_sort_key(&metric.name));
    let shown_values = values
        .iter()
        .take(shown_max)
        .map(|metric| format!("{}={}", metric.name, format_number(metric.value)));
    let omitted_note =
        (values.len() > shown_max).then(|| format!("({} more)", values.len() - shown_max));
    shown_values.chain(omitted_note).collect::<Vec<_>>().join(" ")
}

/// Adds the keys `metrics` and `progress` to the JSON of a job or task.
pub fn add_json_keys(value: &mut Value, task: Option<&TaskMetrics>) {
    json::add_fields(value, json::LatestMetrics::from(task));
}

/// Adds the columns `PROGRESS` and `METRICS` of `ls -o wide`. `tasks` has an entry per row.
pub fn add_summary_columns(listing: &mut Listing, tasks: &[Option<&TaskMetrics>]) {
    listing.columns.extend(["PROGRESS", "METRICS"].map(|title| column(title).wide()));
    for (row, task) in listing.rows.iter_mut().zip(tasks) {
        let task = task.filter(|task| !task.values.is_empty());
        row.cells.extend(match task {
            Some(task) => {
                [describe_step_progress(task), summarize_values(task, SUMMARY_METRICS_SHOWN)]
            }
            None => [NONE; 2].map(String::from),
        });
    }
}

/// The distinct names of the tasks' metrics, with the loss and other quality metrics first.
#[must_use]
pub fn metric_names<'a>(tasks: &[Option<&'a TaskMetrics>]) -> Vec<&'a str> {
    let metrics = tasks.iter().flatten().flat_map(|task| &task.values);
    let distinct_names: BTreeSet<&str> = metrics.map(|metric| metric.name.as_str()).collect();
    let mut names = Vec::from_iter(distinct_names);
    names.sort_by_key(|name| display_sort_key(name));
    names
}

/// The latest value of the metric `name`. A task's values are sorted by name.
fn latest_value(task: Option<&TaskMetrics>, name: &str) -> Option<f64> {
    let values = &task?.values;
    let index = values.binary_search_by(|metric| metric.name.as_str().cmp(name)).ok()?;
    Some(values[index].value)
}

/// Inserts a column for each metric in `names`, starting at `column_index`, and adds the metrics to
/// the JSON of each row. `tasks` has an entry per row.
pub fn add_columns(
    listing: &mut Listing,
    column_index: usize,
    names: &[&str],
    tasks: &[Option<&TaskMetrics>],
    format: Format,
) {
    let unique_title = |name: &str| -> String {
        if listing.columns.iter().any(|column| column.title.eq_ignore_ascii_case(name)) {
            format!("metrics.{name}")
        } else {
            name.into()
        }
    };
    let columns: Vec<_> =
        names.iter().map(|name| crate::output::user_column(unique_title(name)).right()).collect();
    listing.columns.splice(column_index..column_index, columns);
    for (row, task) in listing.rows.iter_mut().zip(tasks) {
        let cell = |name: &&str| match format {
            Format::Csv => latest_value(*task, name).map(format_exact).unwrap_or_default(),
            _ => latest_value(*task, name).map_or(NONE.into(), format_number),
        };
        row.cells.splice(column_index..column_index, names.iter().map(cell));
        add_json_keys(&mut row.value, *task);
    }
}

/// The key that orders runs by a metric's `value`, with [`f64::total_cmp`]. Runs without a finite
/// value come last, in either direction.
#[must_use]
pub fn sort_key(value: Option<f64>, descending: bool) -> f64 {
    let value = value.filter(|value| value.is_finite());
    value.map_or(f64::INFINITY, |value| if descending { -value } else { value })
}

/// Sorts the rows by the metric `name`. Rows without a finite value come last, in either direction.
/// `tasks` has an entry per row.
pub fn sort_by_metric(
    listing: &mut Listing,
    tasks: &[Option<&TaskMetrics>],
    name: &str,
    descending: bool,
) {
    let keys = tasks.iter().map(|task| sort_key(latest_value(*task, name), descending));
    let mut rows: Vec<_> = keys.zip(listing.rows.drain(..)).collect();
    rows.sort_by(|(left_key, _), (right_key, _)| left_key.total_cmp(right_key));
    listing.rows = rows.into_iter().map(|(_, row)| row).collect();
}

/// The first few distinct warnings of the tasks. If only some tasks have a warning, its line names
/// the first such task.
pub fn warnings<'a>(tasks: impl IntoIterator<Item = &'a TaskMetrics>) -> Vec<String> {
    let mut tasks_by_warning = BTreeMap::<(String, bool), Vec<_>>::new();
    let mut task_count = 0;
    for task in tasks {
        for MetricsWarning { text, is_about_batch } in task.classified_warnings.clone() {
            tasks_by_warning.entry((text, is_about_batch)).or_default().push(task);
        }
        task_count += 1;
    }
    let warning_line =
        |((warning, is_about_batch), affected_tasks): ((String, bool), Vec<&TaskMetrics>)| {
            // The prefix names the job-file field that the warning is about. A warning about batch
            // scoring already begins with its field, `batch`.
            let field_prefix = if is_about_batch { "" } else { "metrics: " };
            let TaskMetrics { job_id, task, .. } = affected_tasks[0];
            let scope = match affected_tasks.len() {
                count if count == task_count => String::new(),
                1 => format!(" (in {job_id}[{task}])"),
                count => format!(" (in {job_id}[{task}] and {} more)", count - 1),
            };
            format!("{field_prefix}{}{scope}", crate::text::sanitize(&warning))
        };
    tasks_by_warning.into_iter().take(WARNINGS_SHOWN_MAX).map(warning_line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_get_the_metrics_prefix_unless_they_are_about_batch_scoring() {
        let warning =
            |text: &str, is_about_batch| MetricsWarning { text: text.into(), is_about_batch };
        let classified_warnings = vec![warning("batch: slow", true), warning("no step", false)];
        let task = TaskMetrics { classified_warnings, ..Default::default() };
        assert_eq!(warnings([&task]), ["batch: slow", "metrics: no step"]);
    }

    #[test]
    fn numbers_have_about_four_significant_digits() {
        let values =
            [0.0, 0.31, -2.345_67, 100.0, 999.99, 123_456.7, 5e-5, 1e12, f64::NEG_INFINITY];
        assert_eq!(
            values.map(format_number).join(" "),
            "0 0.31 -2.346 100 1000 123457 5e-5 1e12 -Infinity"
        );
    }
}
