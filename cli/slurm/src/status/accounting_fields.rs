//! The rows and the columns of `sacct`. No I/O.

use super::format::WIDTH_MAX;
use super::{State, StatusRow, format_exit};
use crate::syntax::{hostlist, memory, time};
use yard_present::text::single_line;
use yard_proto::v1::{self, ExitKind, StepState};

/// A job's row, or that of one of its steps.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    /// For a step, the job's row with the step's state, nodes and times.
    pub(crate) record: StatusRow,
    /// `None` in the job's own row.
    pub(crate) step: Option<StepFacts>,
}

/// What distinguishes a step from its job.
#[derive(Clone, Debug)]
pub(crate) struct StepFacts {
    /// Its number, or `batch`.
    pub(crate) id: String,
    name: String,
    task_count: u32,
    cpu_count: u64,
}

/// A field of `--format`.
#[derive(Debug)]
pub(crate) struct Field {
    name: &'static str,
    /// Negative for a column that is aligned left.
    width: i32,
    value: fn(&Entry) -> String,
}

/// A field with its requested width.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Column {
    field: &'static Field,
    width: i32,
}

/// How a line is laid out.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Style<'a> {
    Aligned,
    Delimited { delimiter: &'a str, has_final_delimiter: bool },
}

/// The names of the fields whose values come from a job's attempts.
const ATTEMPT_FIELDS: &str =
    "AllocCPUS AllocTRES CPUTime CPUTimeRAW Elapsed ElapsedRaw End NCPUS NodeList ReqMem Start";

const fn field(name: &'static str, width: i32, value: fn(&Entry) -> String) -> Field {
    Field { name, width, value }
}

/// A usage field that is always empty: Trainyard reports usage in `yard top` and `yard usage`, but
/// not per step. Slurm also leaves such a field empty on a cluster that does not sample usage.
const fn unrecorded(name: &'static str) -> Field {
    field(name, 10, |_| String::new())
}

const FIELDS: &[Field] = &[
    field("Account", 10, |entry| entry.record.job().workspace.clone()),
    field("AllocCPUS", 10, |entry| entry.cpu_count().to_string()),
    field("AllocNodes", 10, |entry| entry.node_count().to_string()),
    field("AllocTRES", 10, |entry| entry.job_only(StatusRow::resources_text)),
    field("Cluster", 10, |entry| entry.variable("SLURM_CLUSTER_NAME")),
    field("Comment", 14, |entry| {
        entry.job_only(|row| row.description().comment.clone().unwrap_or_default())
    }),
    field("CPUTime", 10, |entry| time::format_long(entry.cpu_time_ms())),
    field("CPUTimeRAW", 10, |entry| (entry.cpu_time_ms() / 1_000).to_string()),
    field("Elapsed", 10, |entry| time::format_long(entry.record.elapsed_ms())),
    field("ElapsedRaw", 10, |entry| (entry.record.elapsed_ms() / 1_000).to_string()),
    field("End", 19, |entry| time_or_unknown(entry.record.end_wall_ms)),
    field("ExitCode", 8, |entry| format_exit(entry.record.cause)),
    field("JobID", -12, |entry| entry.with_step_id(entry.record.id())),
    field("JobIDRaw", -12, |entry| entry.with_step_id(entry.record.raw_id().to_string())),
    field("JobName", 10, |entry| {
        entry.step.as_ref().map_or(&entry.record.description().name, |step| &step.name).clone()
    }),
    field("NCPUS", 10, |entry| entry.cpu_count().to_string()),
    field("NNodes", 8, |entry| entry.node_count().to_string()),
    field("NodeList", 15, node_list),
    field("NTasks", 8, |entry| {
        entry.step.as_ref().map(|step| step.task_count.to_string()).unwrap_or_default()
    }),
    field("Partition", 10, |entry| entry.job_only(|row| row.job().queue.clone())),
    field("Priority", 10, |entry| entry.job_only(|row| row.job().priority.to_string())),
    field("QOS", 10, |entry| entry.job_only(|_| "normal".into())),
    field("Reason", 22, |entry| entry.job_only(|row| row.reason.into())),
    field("ReqCPUS", 8, |entry| entry.cpu_count().to_string()),
    field("ReqMem", 10, |entry| entry.job_only(requested_memory)),
    field("ReqNodes", 8, |entry| entry.node_count().to_string()),
    field("ReqTRES", 10, |entry| entry.job_only(StatusRow::resources_text)),
    field("Start", 19, |entry| time_or_unknown(entry.record.start_wall_ms)),
    field("State", 10, |entry| entry.state().name().into()),
    field("Submit", 19, |entry| time::format_local(entry.record.submit_wall_ms())),
    field("Timelimit", 10, |entry| entry.job_only(time_limit)),
    field("User", 9, |entry| entry.job_only(|row| row.description().user.clone())),
    field("WorkDir", 20, |entry| entry.job_only(|row| row.description().directory.clone())),
    unrecorded("AveCPU"),
    unrecorded("AveRSS"),
    unrecorded("AveVMSize"),
    unrecorded("MaxDiskRead"),
    unrecorded("MaxDiskWrite"),
    unrecorded("MaxRSS"),
    unrecorded("MaxVMSize"),
    // These are not sampled either. They are zero, not empty, because clients parse them as
    // durations.
    field("SystemCPU", 10, |_| time::format_long(0)),
    field("TotalCPU", 10, |_| time::format_long(0)),
    field("UserCPU", 10, |_| time::format_long(0)),
];

/// The names of all fields.
pub(crate) fn field_names() -> Vec<&'static str> {
    FIELDS.iter().map(|field| field.name).collect()
}

impl Column {
    /// Parses `NAME[%WIDTH]`. As in Slurm, the name may be abbreviated.
    pub(crate) fn parse(text: &str) -> Option<Column> {
        let (name, width) = match text.split_once('%') {
            Some((name, width)) => (name, Some(width.parse::<i32>().ok()?)),
            None => (text, None),
        };
        let name = name.to_ascii_lowercase();
        let field =
            FIELDS.iter().find(|field| field.name.to_ascii_lowercase().starts_with(&name))?;
        Some(Column { field, width: width.filter(|width| *width != 0).unwrap_or(field.width) })
    }

    pub(crate) fn needs_attempts(&self) -> bool {
        ATTEMPT_FIELDS.split(' ').any(|name| name == self.field.name)
    }

    /// The field's name if Trainyard does not sample its values, which are then empty or zero.
    pub(crate) fn unrecorded_name(&self) -> Option<&'static str> {
        let name = self.field.name;
        (name.starts_with("Ave") || name.starts_with("Max") || name.ends_with("CPU"))
            .then_some(name)
    }
}

pub(crate) fn render(
    columns: &[Column],
    entries: &[Entry],
    style: Style<'_>,
    has_header: bool,
) -> String {
    let render_line = |value_of: &dyn Fn(&Column) -> String| {
        let cells: Vec<(String, i32)> =
            columns.iter().map(|column| (value_of(column), column.width)).collect();
        render_cells(&cells, style)
    };
    let mut text = String::new();
    if has_header {
        text += &render_line(&|column| column.field.name.into());
    }
    if has_header && matches!(style, Style::Aligned) {
        text += &render_line(&|column| "-".repeat(cell_width(column.width)));
    }
    text.extend(entries.iter().map(|entry| render_line(&|column| (column.field.value)(entry))));
    text
}

/// Lays out values with their signed widths. A truncated value ends with `+`.
pub(crate) fn render_cells(cells: &[(String, i32)], style: Style<'_>) -> String {
    let Style::Delimited { delimiter, has_final_delimiter } = style else {
        let align = |(value, signed_width): &(String, i32)| {
            let width = cell_width(*signed_width);
            let mut value = single_line(value);
            if value.chars().count() > width {
                value = value.chars().take(width - 1).chain(['+']).collect();
            }
            if *signed_width < 0 { format!("{value:width$} ") } else { format!("{value:>width$} ") }
        };
        return cells.iter().map(align).collect::<String>() + "\n";
    };
    let values = Vec::from_iter(cells.iter().map(|(value, _)| single_line(value)));
    format!("{}{}\n", values.join(delimiter), if has_final_delimiter { delimiter } else { "" })
}

fn cell_width(signed_width: i32) -> usize {
    (signed_width.unsigned_abs() as usize).clamp(1, WIDTH_MAX)
}

impl Entry {
    /// The row of the batch script; `None` if the job has none, or has not started.
    pub(crate) fn of_batch_script(job: &StatusRow) -> Option<Entry> {
        let assignment = job.first_assignment.as_ref().filter(|_| job.description().is_batch)?;
        let cause = assignment.exit.filter(|_| !job.state.is_active()).unwrap_or_default();
        let state = match (job.state, cause.kind()) {
            (State::Timeout | State::Requeued, _) | (State::Failed, ExitKind::Signaled) => {
                State::Cancelled
            }
            (state, _) => state,
        };
        let step = StepFacts {
            id: "batch".into(),
            name: "batch".into(),
            task_count: 1,
            cpu_count: job.cpus_per_node(),
        };
        let record =
            StatusRow { state, cause, nodes: vec![assignment.node.clone()], ..job.clone() };
        Some(Entry { record, step: Some(step) })
    }

    /// The row of a step; `None` if it has not started.
    pub(crate) fn of_step(job: &StatusRow, step: v1::Step) -> Option<Entry> {
        let cause = step.cause.unwrap_or_default();
        let state = match step.state() {
            StepState::Unspecified | StepState::Waiting | StepState::Running => State::Running,
            StepState::Succeeded => State::Completed,
            _ if cause.kind() == ExitKind::OutOfMemory => State::OutOfMemory,
            StepState::Failed if cause.kind() != ExitKind::Signaled => State::Failed,
            StepState::Failed | StepState::Cancelled => State::Cancelled,
        };
        let cpu_count_of_step_nodes = job.cpus_per_node() * step.nodes.len() as u64;
        let cpu_count = Some(u64::from(step.cpus))
            .filter(|count| *count > 0)
            .unwrap_or(cpu_count_of_step_nodes);
        let facts = StepFacts {
            id: step.number?.to_string(),
            name: step.name,
            task_count: step.ranks,
            cpu_count,
        };
        let end_wall_ms = step.finished_wall_ms.or(job.end_wall_ms);
        let record = StatusRow {
            state,
            cause,
            nodes: step.nodes,
            start_wall_ms: step.started_wall_ms,
            end_wall_ms,
            ..job.clone()
        };
        Some(Entry { record, step: Some(facts) })
    }

    /// Slurm's accounting shows a job that is being stopped as running.
    fn state(&self) -> State {
        if self.record.state == State::Completing { State::Running } else { self.record.state }
    }

    /// The value in a job's row; empty in the row of a step.
    fn job_only(&self, value: fn(&StatusRow) -> String) -> String {
        if self.step.is_some() { String::new() } else { value(&self.record) }
    }

    fn with_step_id(&self, job_id: String) -> String {
        self.step.iter().fold(job_id, |job_id, step| format!("{job_id}.{}", step.id))
    }

    fn variable(&self, name: &str) -> String {
        self.record.description().variables.get(name).cloned().unwrap_or_default()
    }

    fn node_count(&self) -> usize {
        if self.step.is_some() {
            self.record.nodes.len()
        } else {
            self.record.node_count() as usize
        }
    }

    fn cpu_count(&self) -> u64 {
        self.step.as_ref().map_or_else(|| self.record.cpu_count(), |step| step.cpu_count)
    }

    fn cpu_time_ms(&self) -> u64 {
        self.record.elapsed_ms() * self.cpu_count()
    }
}

fn time_or_unknown(wall_ms: Option<u64>) -> String {
    wall_ms.map_or_else(|| "Unknown".into(), time::format_local)
}

fn node_list(entry: &Entry) -> String {
    if entry.record.nodes.is_empty() {
        "None assigned".into()
    } else {
        hostlist::compress(&entry.record.nodes)
    }
}

fn requested_memory(row: &StatusRow) -> String {
    memory::format_mib(row.memory_per_node_mib() * u64::from(row.node_count()))
}

fn time_limit(row: &StatusRow) -> String {
    row.job().time_limit_ms.map_or_else(|| "UNLIMITED".into(), time::format_long)
}
