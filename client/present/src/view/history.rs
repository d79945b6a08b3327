//! The tables of `yard audit`, `yard usage` and `yard experiment`.

use crate::json::{self, to_value};
use crate::output::{Format, Listing, Row, Tone, column};
use crate::text::{self, NONE};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use yard_proto::v1;

/// The width of the longest bar of a usage report, in characters.
const BAR_WIDTH_MAX: f64 = 20.0;

/// The listing of audit records.
#[must_use]
pub fn audit_listing(records: &[v1::AuditRecord]) -> Listing {
    const RESULT_COLUMN_INDEX: usize = 5;
    let to_row = |record: &v1::AuditRecord| {
        let v1::AuditRecord { wall_ms, user, action, object, detail, error } = record;
        let result = if error.is_empty() { "ok".into() } else { format!("rejected: {error}") };
        Row {
            cells: vec![
                text::timestamp(*wall_ms),
                user.clone(),
                action.clone(),
                object.clone(),
                detail.clone(),
                result,
            ],
            value: to_value(json::AuditRecord::from(record)),
            name: text::sanitize(object),
            tones: Vec::from_iter((!error.is_empty()).then_some((RESULT_COLUMN_INDEX, Tone::Bad))),
        }
    };
    let columns = ["TIME", "USER", "ACTION", "OBJECT", "DETAIL", "RESULT"].map(column).into();
    Listing { kind: "AuditRecord", columns, rows: records.iter().map(to_row).collect() }
}

/// The rows of a usage report, by day, and then in descending order of GPU-hours and CPU-hours.
#[must_use]
pub fn sort_largest_first(rows: &[v1::UsageReportRow]) -> Vec<&v1::UsageReportRow> {
    let mut rows = Vec::from_iter(rows);
    rows.sort_by(|left, right| {
        let day_order = left.since_wall_ms.cmp(&right.since_wall_ms);
        let left = left.amounts.unwrap_or_default();
        let right = right.amounts.unwrap_or_default();
        day_order
            .then(right.gpu_hours.total_cmp(&left.gpu_hours))
            .then(right.cpu_hours.total_cmp(&left.cpu_hours))
    });
    rows
}

/// The listing of a usage report, sorted by [`sort_largest_first`]. `group_title` is the title of
/// the first column. Formats other than CSV have up to two more columns at the end: the goodput, if
/// any row has one, and a bar that compares the rows' hours.
#[must_use]
pub fn usage_listing(group_title: &str, rows: &[v1::UsageReportRow], format: Format) -> Listing {
    /// The number of columns that every usage report has, from the group's name to `IDLE`.
    const FIXED_COLUMN_COUNT: usize = 7;
    let sorted_rows = sort_largest_first(rows);
    let largest = |hours_of: fn(v1::UsageAmounts) -> f64| {
        rows.iter().filter_map(|row| row.amounts).map(hours_of).fold(0.0, f64::max)
    };
    let gpu_hours_max = largest(|amounts| amounts.gpu_hours);
    let cpu_hours_max = largest(|amounts| amounts.cpu_hours);
    let is_csv = format == Format::Csv;
    let shows_goodput = !is_csv && rows.iter().any(|row| row.phase_times.is_some());
    let bar_column_index = FIXED_COLUMN_COUNT + usize::from(shows_goodput);
    let placeholder = if is_csv { "" } else { NONE };
    let decimal_places: usize = if is_csv { 6 } else { 2 };
    let name_cell = |name: &str| if name.is_empty() { placeholder } else { name }.to_string();
    let amount_cell = |amount: Option<f64>| {
        amount.map_or(placeholder.into(), |amount| format!("{amount:.decimal_places$}"))
    };
    // A table shows a fraction as a percentage, and CSV as a plain number.
    let fraction_cell = |fraction: Option<f64>| match fraction {
        Some(fraction) if !is_csv => format!("{:.0}%", 100.0 * fraction),
        _ => amount_cell(fraction),
    };
    let fraction_of = |part: f64, whole: f64| (whole > 0.0).then(|| (part / whole).min(1.0));
    let to_row = |row: &v1::UsageReportRow| {
        let amounts = row.amounts.unwrap_or_default();
        // Lost hours are those between an attempt's last checkpoint and its failure, or its stop by
        // the cluster.
        let lost_fraction = fraction_of(amounts.lost_gpu_hours, amounts.gpu_hours)
            .or(fraction_of(amounts.lost_cpu_hours, amounts.cpu_hours));
        let idle_fraction = fraction_of(amounts.idle_gpu_hours, amounts.gpu_hours);
        let has_price = amounts.priced_cpu_hours > 0.0;
        let cost = has_price.then_some(amounts.cost);
        let mut cells = vec![
            name_cell(&row.name),
            name_cell(&row.gpu_model),
            amount_cell(Some(amounts.gpu_hours)),
            amount_cell(Some(amounts.cpu_hours)),
            amount_cell(cost),
            fraction_cell(lost_fraction),
            fraction_cell(idle_fraction),
        ];
        let goodput = row.phase_times.as_ref().map(super::goodput::training_fraction);
        cells.extend(shows_goodput.then(|| fraction_cell(goodput)));
        // The bars compare GPU-hours, or CPU-hours if no row has used a GPU.
        let bar_fraction = fraction_of(amounts.gpu_hours, gpu_hours_max)
            .or(fraction_of(amounts.cpu_hours, cpu_hours_max))
            .unwrap_or(0.0);
        let bar_length = (bar_fraction * BAR_WIDTH_MAX).round() as usize;
        cells.extend((!is_csv).then(|| "█".repeat(bar_length)));
        let value = to_value(json::Usage::from(row));
        Row { cells, value, name: row.name.clone(), tones: vec![(bar_column_index, Tone::Busy)] }
    };
    let mut columns = vec![column(group_title.to_uppercase()), column("GPU")];
    columns.extend(
        ["GPU-HOURS", "CPU-HOURS", "COST", "LOST", "IDLE"].map(|title| column(title).right()),
    );
    columns.extend(shows_goodput.then(|| column("GOODPUT").right()));
    columns.extend((!is_csv).then(|| column("")));
    Listing { kind: "Usage", columns, rows: sorted_rows.into_iter().map(to_row).collect() }
}

/// The lines below a usage report: its period, and a note if some of the usage has no price.
#[must_use]
pub fn usage_notes(report: &v1::UsageReportResponse) -> Vec<String> {
    let since = text::timestamp(report.since_wall_ms);
    let until = text::timestamp(report.until_wall_ms);
    std::iter::once(format!("from {since} to {until}")).chain(price_note(report)).collect()
}

/// A note if only some of a row's usage has a price.
#[must_use]
pub fn price_note(report: &v1::UsageReportResponse) -> Option<String> {
    // The factor 0.999 allows for rounding errors in the sums.
    let is_partly_priced = |amounts: v1::UsageAmounts| {
        amounts.priced_cpu_hours > 0.0 && amounts.priced_cpu_hours < 0.999 * amounts.cpu_hours
    };
    let needs_note = report.rows.iter().filter_map(|row| row.amounts).any(is_partly_priced);
    let note = "note: the cost leaves out nodes without a price; group by pool to find them";
    needs_note.then(|| note.into())
}

/// The listing of experiments.
#[must_use]
pub fn experiment_listing(experiments: &[v1::ExperimentSummary]) -> Listing {
    let to_row = |experiment: &v1::ExperimentSummary| {
        let number_cells = [
            experiment.jobs,
            experiment.unfinished_jobs,
            experiment.failed_jobs,
            experiment.last_job_id,
        ]
        .map(|number| number.to_string());
        Row {
            cells: [experiment.name.clone(), experiment.workspace.clone()]
                .into_iter()
                .chain(number_cells)
                .collect(),
            value: to_value(json::Experiment::from(experiment)),
            name: experiment.name.clone(),
            tones: Vec::new(),
        }
    };
    let mut columns = vec![column("NAME"), column("WORKSPACE")];
    columns.extend(["JOBS", "UNFINISHED", "FAILED", "LAST"].map(|title| column(title).right()));
    Listing { kind: "Experiment", columns, rows: experiments.iter().map(to_row).collect() }
}

/// One run of an experiment: a job, or one task if the job is an array.
#[derive(Debug)]
pub struct Run<'a> {
    /// The job.
    pub job: &'a v1::Job,
    /// For a task of an array: its index, and its state as a `v1::TaskState` number.
    pub task: Option<(u32, i32)>,
    /// The task's parameters, and the arguments in which its job differs from the others.
    pub parameters: BTreeMap<String, String>,
    /// The search, if the job is one.
    pub search: Option<Arc<v1::SearchStatus>>,
}

/// The listing of an experiment's runs, with a column per parameter.
#[must_use]
pub fn run_listing(runs: &[Run<'_>]) -> Listing {
    let parameter_names: BTreeSet<&String> =
        runs.iter().flat_map(|run| run.parameters.keys()).collect();
    let to_row = |Run { job, task, parameters, .. }: &Run<'_>| {
        let task_index = task.map(|(index, _)| index);
        let name = text::job_selector(job.id, task_index);
        let state = task.map_or(text::job_state(job.state), |(_, state)| text::task_state(state));
        let submitted_at = job.submitted.unwrap_or_default();
        let value = to_value(json::Run {
            job: job.id,
            task: task_index,
            name: job.name.clone(),
            owner: job.owner.clone(),
            state: state.clone(),
            submitted: (&submitted_at).into(),
            parameters: parameters.clone(),
        });
        let mut cells = vec![
            name.clone(),
            job.name.clone(),
            job.owner.clone(),
            state,
            text::timestamp(submitted_at.wall_ms),
        ];
        cells.extend(
            parameter_names.iter().map(|name| parameters.get(*name).cloned().unwrap_or_default()),
        );
        Row { value, cells, name, tones: Vec::new() }
    };
    let mut columns = Vec::from(["RUN", "NAME", "OWNER", "STATE", "SUBMITTED"].map(column));
    columns.extend(parameter_names.iter().map(|name| crate::output::user_column(*name)));
    Listing { kind: "Run", columns, rows: runs.iter().map(to_row).collect() }
}
