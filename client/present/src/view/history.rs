//! The tables of `yard audit`, `yard usage` and `yard experiment`.

use crate::json::{self, to_value};
use crate::output::{Format, Listing, Row, Tone, column};
use crate::text::{self, NONE};
use std::collections::{BTreeMap, BTreeSet};
use yard_proto::v1;

const BAR_COLUMNS: f64 = 20.0;

/// Audit records.
#[must_use]
pub fn audit(records: &[v1::AuditRecord]) -> Listing {
    let row = |record: &v1::AuditRecord| {
        let v1::AuditRecord { wall_ms, user, action, object, detail, error } = record;
        let result = if error.is_empty() { "ok".into() } else { format!("rejected: {error}") };
        Row {
            cells: vec![
                text::moment(*wall_ms),
                user.clone(),
                action.clone(),
                object.clone(),
                detail.clone(),
                result,
            ],
            value: to_value(json::AuditRecord::from(record)),
            name: text::harmless(object),
            tones: Vec::from_iter((!error.is_empty()).then_some((5, Tone::Bad))),
        }
    };
    let columns = ["TIME", "USER", "ACTION", "OBJECT", "DETAIL", "RESULT"].map(column).into();
    Listing { kind: "AuditRecord", columns, rows: records.iter().map(row).collect() }
}

/// The rows of a usage report, sorted by GPU-hours and then by CPU-hours.
#[must_use]
pub fn largest_first(rows: &[v1::UsageReportRow]) -> Vec<&v1::UsageReportRow> {
    let mut rows = Vec::from_iter(rows);
    rows.sort_by(|left, right| {
        let left = left.amounts.unwrap_or_default();
        let right = right.amounts.unwrap_or_default();
        right.gpu_hours.total_cmp(&left.gpu_hours).then(right.cpu_hours.total_cmp(&left.cpu_hours))
    });
    rows
}

/// A usage report, the largest rows first. `group` is the title of the first column.
#[must_use]
pub fn usage(group: &str, rows: &[v1::UsageReportRow], format: Format) -> Listing {
    let rows = largest_first(rows).into_iter().map(|row| (row, row.amounts.unwrap_or_default()));
    let rows: Vec<_> = rows.collect();
    let largest = rows.first().map(|(_, amounts)| *amounts).unwrap_or_default();
    let size =
        |it: v1::UsageAmounts| if largest.gpu_hours > 0.0 { it.gpu_hours } else { it.cpu_hours };
    let is_csv = format == Format::Csv;
    let none = if is_csv { "" } else { NONE };
    let name = |name: &str| if name.is_empty() { none } else { name }.to_string();
    let amount = |it: Option<f64>| {
        it.map_or(none.into(), |it| format!("{it:.*}", if is_csv { 6 } else { 2 }))
    };
    let percent = |it: Option<f64>| {
        it.filter(|_| !is_csv).map_or(amount(it), |it| format!("{:.0}%", 100.0 * it))
    };
    let share = |part: f64, whole: f64| (whole > 0.0).then(|| (part / whole).min(1.0));
    let row = |(row, it): (&v1::UsageReportRow, v1::UsageAmounts)| {
        let lost =
            share(it.lost_gpu_hours, it.gpu_hours).or(share(it.lost_cpu_hours, it.cpu_hours));
        let idle = share(it.idle_gpu_hours, it.gpu_hours);
        let cost = (it.priced_cpu_hours > 0.0).then_some(it.cost);
        let mut cells = vec![
            name(&row.name),
            name(&row.gpu_model),
            amount(Some(it.gpu_hours)),
            amount(Some(it.cpu_hours)),
            amount(cost),
            percent(lost),
            percent(idle),
        ];
        let bar = share(size(it), size(largest)).unwrap_or(0.0) * BAR_COLUMNS;
        cells.extend((!is_csv).then(|| "█".repeat(bar.round() as usize)));
        let value = to_value(json::Usage::from(row));
        Row { cells, value, name: row.name.clone(), tones: vec![(7, Tone::Busy)] }
    };
    let mut columns = vec![column(group.to_uppercase()), column("GPU")];
    columns.extend(
        ["GPU-HOURS", "CPU-HOURS", "COST", "LOST", "IDLE"].map(|title| column(title).right()),
    );
    columns.extend((!is_csv).then(|| column("")));
    Listing { kind: "Usage", columns, rows: rows.into_iter().map(row).collect() }
}

/// What the reader of a usage report has to know about it.
#[must_use]
pub fn usage_notes(report: &v1::UsageReportResponse) -> Vec<String> {
    let since = text::moment(report.since_wall_ms);
    let until = text::moment(report.until_wall_ms);
    let mut notes = vec![format!("from {since} to {until}")];
    let is_partial = |it: v1::UsageAmounts| {
        it.priced_cpu_hours > 0.0 && it.priced_cpu_hours < 0.999 * it.cpu_hours
    };
    if report.rows.iter().filter_map(|row| row.amounts).any(is_partial) {
        notes.push("note: the cost leaves out nodes without a price; see --by pool".into());
    }
    notes
}

/// Experiments.
#[must_use]
pub fn experiments(all: &[v1::ExperimentSummary]) -> Listing {
    let row = |it: &v1::ExperimentSummary| {
        let counts =
            [it.jobs, it.unfinished_jobs, it.failed_jobs, it.last_job_id].map(|n| n.to_string());
        Row {
            cells: [it.name.clone(), it.workspace.clone()].into_iter().chain(counts).collect(),
            value: to_value(json::Experiment::from(it)),
            name: it.name.clone(),
            tones: Vec::new(),
        }
    };
    let mut columns = vec![column("NAME"), column("WORKSPACE")];
    columns.extend(["JOBS", "UNFINISHED", "FAILED", "LAST"].map(|title| column(title).right()));
    Listing { kind: "Experiment", columns, rows: all.iter().map(row).collect() }
}

/// A job of an experiment, or one task of an array.
#[derive(Debug)]
pub struct Run<'a> {
    /// The job.
    pub job: &'a v1::Job,
    /// The index and state of the task.
    pub task: Option<(u32, i32)>,
    /// The task's sweep parameters.
    pub parameters: BTreeMap<String, String>,
}

/// A row per run, with a column per parameter.
#[must_use]
pub fn runs(runs: &[Run<'_>]) -> Listing {
    let names: BTreeSet<&String> = runs.iter().flat_map(|run| run.parameters.keys()).collect();
    let row = |Run { job, task, parameters }: &Run<'_>| {
        let name = task.map_or(job.id.to_string(), |(task, _)| format!("{}[{task}]", job.id));
        let state = task.map_or(text::job_state(job.state), |(_, state)| text::task_state(state));
        let submitted = job.submitted.unwrap_or_default();
        let value = to_value(json::Run {
            job: job.id,
            task: task.map(|(task, _)| task),
            name: job.name.clone(),
            owner: job.owner.clone(),
            state: state.clone(),
            submitted: (&submitted).into(),
            parameters: parameters.clone(),
        });
        let mut cells = vec![
            name.clone(),
            job.name.clone(),
            job.owner.clone(),
            state,
            text::moment(submitted.wall_ms),
        ];
        cells.extend(names.iter().map(|name| parameters.get(*name).cloned().unwrap_or_default()));
        Row { value, cells, name, tones: Vec::new() }
    };
    let mut columns = Vec::from(["RUN", "NAME", "OWNER", "STATE", "SUBMITTED"].map(column));
    columns.extend(names.iter().map(|name| column(name.to_string())));
    Listing { kind: "Run", columns, rows: runs.iter().map(row).collect() }
}
