//! Metrics as text and JSON: points, latest values, and columns of other tables.

use crate::json::{self, to_value};
use crate::output::{Format, Listing, Row, column};
use crate::text::NONE;
use serde_json::Value;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use yard_proto::v1::{MetricPoint, MetricSeries, MetricValue, TaskMetrics};

/// Metric columns of a table for people, unless it is wide.
pub const COLUMNS_SHOWN: usize = 6;
/// Metric columns of any table. JSON has all values.
pub const COLUMNS_MAX: usize = 1_000;
const WARNINGS_SHOWN: usize = 8;

/// A value with about four significant digits.
#[must_use]
pub fn number(value: f64) -> String {
    let trim = |text: &str| text.trim_end_matches('0').trim_end_matches('.').to_string();
    match value.abs() {
        0.0 | 1e3..1e9 => format!("{value:.0}"),
        size @ 1e-3..1e3 => {
            trim(&format!("{value:.*}", (3.0 - size.log10().floor()).max(1.0) as usize))
        }
        _ => match format!("{value:.3e}").split_once('e') {
            Some((digits, exponent)) => format!("{}e{exponent}", trim(digits)),
            None => exact(value),
        },
    }
}

/// A value that Python's `float` and JavaScript's `Number` read back unchanged.
pub(crate) fn exact(value: f64) -> String {
    format!("{value:?}").replace("inf", "Infinity")
}

/// A row per point.
#[must_use]
pub fn points(series: &[MetricSeries]) -> Listing {
    let row = |of: &MetricSeries, point: &MetricPoint| Row {
        cells: vec![
            of.task.to_string(),
            of.attempt.to_string(),
            of.rank.to_string(),
            of.name.clone(),
            point.step.to_string(),
            point.wall_ms.to_string(),
            exact(point.value),
        ],
        value: to_value(json::MetricPoint::new(of, point)),
        ..Row::default()
    };
    Listing {
        kind: "MetricPoint",
        columns: ["TASK", "ATTEMPT", "RANK", "NAME", "STEP", "WALL_MS", "VALUE"].map(column).into(),
        rows: series
            .iter()
            .flat_map(|of| of.points.iter().map(move |point| row(of, point)))
            .collect(),
    }
}

/// Such as `400/1000 (40%)` or `step 400`.
#[must_use]
pub fn progress(task: &TaskMetrics) -> String {
    match (task.step, task.total_steps.filter(|total| *total > 0)) {
        _ if task.values.is_empty() => String::new(),
        (step, Some(total)) => {
            format!("{step}/{total} ({}%)", u128::from(step) * 100 / u128::from(total))
        }
        (step, None) => format!("step {step}"),
    }
}

/// Puts first what people look for first.
fn prominence(name: &str) -> (bool, bool) {
    let name = name.to_lowercase();
    (
        name != "loss",
        !["loss", "acc", "f1", "score", "reward"].iter().any(|word| name.contains(word)),
    )
}

/// Such as `loss=0.31 accuracy=0.9 (2 more)`.
#[must_use]
pub fn brief(task: &TaskMetrics, count: usize) -> String {
    let mut values: Vec<&MetricValue> = task.values.iter().collect();
    values.sort_by_key(|it| prominence(&it.name));
    let shown = values.iter().take(count).map(|it| format!("{}={}", it.name, number(it.value)));
    let more = (values.len() > count).then(|| format!("({} more)", values.len() - count));
    shown.chain(more).collect::<Vec<_>>().join(" ")
}

/// Adds the keys `metrics` and `progress` to the JSON of a job or task.
pub fn add_json(value: &mut Value, task: Option<&TaskMetrics>) {
    json::extend(value, json::LatestMetrics::from(task));
}

/// Adds the columns of `ls -o wide`. `tasks` has an entry per row.
pub fn add_brief_columns(listing: &mut Listing, tasks: &[Option<&TaskMetrics>]) {
    listing.columns.extend(["PROGRESS", "METRICS"].map(|title| column(title).wide()));
    for (row, task) in listing.rows.iter_mut().zip(tasks) {
        let task = task.filter(|task| !task.values.is_empty());
        row.cells
            .extend(task.map_or([NONE; 2].map(String::from), |it| [progress(it), brief(it, 3)]));
    }
}

/// The names of all metrics, the most prominent first.
#[must_use]
pub fn names<'a>(tasks: &[Option<&'a TaskMetrics>]) -> Vec<&'a str> {
    let all = tasks.iter().flatten().flat_map(|task| &task.values).map(|it| it.name.as_str());
    let mut names = Vec::from_iter(all.collect::<BTreeSet<_>>());
    names.sort_by_key(|name| prominence(name));
    names
}

fn value_of(task: Option<&TaskMetrics>, name: &str) -> Option<f64> {
    let values = &task?.values;
    Some(values[values.binary_search_by(|it| it.name.as_str().cmp(name)).ok()?].value)
}

/// Inserts a column per name at a position. `tasks` has an entry per row.
pub fn add_columns(
    listing: &mut Listing,
    at: usize,
    names: &[&str],
    tasks: &[Option<&TaskMetrics>],
    format: Format,
) {
    let title = |name: &str| {
        if listing.columns.iter().any(|it| it.title.eq_ignore_ascii_case(name)) {
            format!("metrics.{name}")
        } else {
            name.into()
        }
    };
    let columns: Vec<_> = names.iter().map(|name| column(title(name)).right()).collect();
    listing.columns.splice(at..at, columns);
    for (row, task) in listing.rows.iter_mut().zip(tasks) {
        let cell = |name: &&str| match format {
            Format::Csv => value_of(*task, name).map(exact).unwrap_or_default(),
            _ => value_of(*task, name).map_or(NONE.into(), number),
        };
        row.cells.splice(at..at, names.iter().map(cell));
        add_json(&mut row.value, *task);
    }
}

/// Sorts the rows by a metric. Those without a finite value come last, in either direction.
pub fn sort(listing: &mut Listing, tasks: &[Option<&TaskMetrics>], name: &str, descending: bool) {
    let key = |task: &Option<&TaskMetrics>| {
        let value = value_of(*task, name).filter(|value| value.is_finite());
        value.map_or(f64::INFINITY, |value| if descending { -value } else { value })
    };
    let mut rows: Vec<_> = tasks.iter().map(key).zip(listing.rows.drain(..)).collect();
    rows.sort_by(|a, b| a.0.total_cmp(&b.0));
    listing.rows = rows.into_iter().map(|(_, row)| row).collect();
}

/// The first few distinct warnings of tasks.
pub fn warnings<'a>(tasks: impl IntoIterator<Item = &'a TaskMetrics>) -> Vec<String> {
    let mut all = BTreeMap::<&String, Vec<_>>::new();
    let mut count = 0;
    for task in tasks {
        task.warnings.iter().for_each(|text| all.entry(text).or_default().push(task));
        count += 1;
    }
    let line = |(text, tasks): (&String, Vec<&TaskMetrics>)| {
        let field = if text.starts_with("batch") { "" } else { "metrics: " };
        let TaskMetrics { job_id, task, .. } = tasks[0];
        let scope = match tasks.len() {
            all if all == count => String::new(),
            1 => format!(" (in {job_id}[{task}])"),
            some => format!(" (in {job_id}[{task}] and {} more)", some - 1),
        };
        format!("{field}{}{scope}", crate::text::harmless(text))
    };
    all.into_iter().take(WARNINGS_SHOWN).map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_short() {
        let values =
            [0.0, 0.31, -2.345_67, 100.0, 999.99, 123_456.7, 5e-5, 1e12, f64::NEG_INFINITY];
        assert_eq!(
            values.map(number).join(" "),
            "0 0.31 -2.346 100 1000 123457 5e-5 1e12 -Infinity"
        );
    }
}
