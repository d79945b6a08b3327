//! The columns of `sacct`. No I/O.

use super::entry::Entry;
use super::format::WIDTH_MAX;
use super::usage::{CPU_MS, GPU_MEMORY_BYTES, GPU_PERCENT, MEMORY_BYTES, Measure, Usage};
use super::{QOS, State, StatusRow, format_exit};
use crate::submission::Submission;
use crate::syntax::getopt::CommandLine;
use crate::syntax::{hostlist, time};
use yard_present::text::single_line;
use yard_proto::v1::ExitKind;

/// A field of `--format`.
#[derive(Debug)]
pub(crate) struct Field {
    name: &'static str,
    /// Negative for a column that is aligned left.
    width: i32,
    source: Source,
    value: fn(&Entry) -> String,
}

/// What must be read for a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Job,
    Attempts,
    Steps,
    Usage,
    /// The field is always empty, as in Slurm on a cluster that does not record it.
    Unrecorded,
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

const fn field(
    name: &'static str,
    width: i32,
    source: Source,
    value: fn(&Entry) -> String,
) -> Field {
    Field { name, width, source, value }
}

const fn unrecorded(name: &'static str, width: i32) -> Field {
    field(name, width, Source::Unrecorded, |_| String::new())
}

/// In Slurm's order, since an abbreviation selects the first field that it matches.
const FIELDS: &[Field] = &[
    field("Account", 10, Source::Job, |entry| {
        entry.record.description().account(&entry.record.job().workspace)
    }),
    unrecorded("AdminComment", 15),
    field("AllocCPUS", 10, Source::Attempts, |entry| entry.resources().cpu_count.to_string()),
    field("AllocNodes", 10, Source::Job, |entry| entry.resources().node_count.to_string()),
    field("AllocTRES", 10, Source::Attempts, allocated_resources),
    field("AveCPU", 10, Source::Usage, cpu_time_per_task),
    unrecorded("AveCPUFreq", 10),
    unrecorded("AveDiskRead", 14),
    unrecorded("AveDiskWrite", 14),
    unrecorded("AvePages", 10),
    field("AveRSS", 10, Source::Usage, |entry| size(entry, entry.usage.mean(MEMORY_BYTES))),
    unrecorded("AveVMSize", 10),
    field("Cluster", 10, Source::Job, |entry| entry.record.data.cluster_name.clone()),
    field("Comment", 14, Source::Job, |entry| {
        job_only(entry, |row| row.description().comment.clone().unwrap_or_default())
    }),
    field("Constraints", 19, Source::Job, |entry| {
        submitted(entry, |facts| facts.constraint.clone().unwrap_or_default())
    }),
    unrecorded("ConsumedEnergy", 14),
    unrecorded("ConsumedEnergyRaw", 17),
    field("CPUTime", 10, Source::Attempts, |entry| {
        elapsed(entry, entry.resources().cpu_count, time::format_long)
    }),
    field("CPUTimeRAW", 10, Source::Attempts, |entry| {
        elapsed(entry, entry.resources().cpu_count, seconds)
    }),
    field("DerivedExitCode", 15, Source::Steps, |entry| {
        entry.highest_step_exit.map(format_exit).unwrap_or_default()
    }),
    field("Elapsed", 10, Source::Attempts, |entry| elapsed(entry, 1, time::format_long)),
    field("ElapsedRaw", 10, Source::Attempts, |entry| elapsed(entry, 1, seconds)),
    field("Eligible", 19, Source::Job, |entry| {
        step_start_or(entry, entry.record.eligible_wall_ms())
    }),
    field("End", 19, Source::Attempts, |entry| time_or_unknown(entry.record.end_wall_ms)),
    field("ExitCode", 8, Source::Job, exit_code),
    field("GID", 6, Source::Job, |entry| submitted(entry, |facts| facts.group_id.to_string())),
    field("Group", 9, Source::Job, |entry| submitted(entry, |facts| facts.group.clone())),
    field("JobID", -12, Source::Job, |entry| entry.with_step_id(entry.record.id())),
    field("JobIDRaw", -12, Source::Job, |entry| {
        entry.with_step_id(entry.record.raw_id().to_string())
    }),
    field("JobName", 10, Source::Job, Entry::name),
    unrecorded("MaxDiskRead", 12),
    unrecorded("MaxDiskReadNode", 15),
    unrecorded("MaxDiskReadTask", 15),
    unrecorded("MaxDiskWrite", 12),
    unrecorded("MaxDiskWriteNode", 16),
    unrecorded("MaxDiskWriteTask", 16),
    unrecorded("MaxPages", 8),
    unrecorded("MaxPagesNode", 12),
    unrecorded("MaxPagesTask", 14),
    field("MaxRSS", 10, Source::Usage, |entry| size(entry, entry.usage.max(MEMORY_BYTES))),
    field("MaxRSSNode", 10, Source::Usage, |entry| {
        entry.usage.max_node(MEMORY_BYTES).unwrap_or_default().into()
    }),
    unrecorded("MaxRSSTask", 10),
    unrecorded("MaxVMSize", 10),
    unrecorded("MaxVMSizeNode", 14),
    unrecorded("MaxVMSizeTask", 14),
    unrecorded("MinCPU", 10),
    unrecorded("MinCPUNode", 10),
    unrecorded("MinCPUTask", 10),
    field("NCPUS", 10, Source::Attempts, |entry| entry.resources().cpu_count.to_string()),
    field("NNodes", 8, Source::Job, |entry| entry.resources().node_count.to_string()),
    field("NodeList", 15, Source::Attempts, node_list),
    field("NTasks", 8, Source::Job, |entry| {
        entry.step.as_ref().map(|step| step.task_count.to_string()).unwrap_or_default()
    }),
    field("Partition", 10, Source::Job, |entry| {
        job_only(entry, |row| row.description().partition(row.job()))
    }),
    field("Priority", 10, Source::Job, |entry| {
        job_only(entry, |row| row.job().priority.to_string())
    }),
    field("QOS", 10, Source::Job, |entry| job_only(entry, |_| QOS.into())),
    field("Reason", 22, Source::Job, |entry| job_only(entry, |row| row.reason.into())),
    unrecorded("ReqCPUFreq", 10),
    unrecorded("ReqCPUFreqGov", 13),
    unrecorded("ReqCPUFreqMax", 13),
    unrecorded("ReqCPUFreqMin", 13),
    field("ReqCPUS", 8, Source::Job, |entry| entry.resources().cpu_count.to_string()),
    field("ReqMem", 10, Source::Attempts, |entry| job_only(entry, requested_memory)),
    field("ReqNodes", 8, Source::Job, |entry| entry.resources().node_count.to_string()),
    field("ReqTRES", 10, Source::Attempts, |entry| {
        job_only(entry, |row| row.resources().sorted_text(row.data.units))
    }),
    unrecorded("Reservation", 20),
    field("Reserved", 10, Source::Attempts, |entry| job_only(entry, wait_time)),
    unrecorded("ResvCPU", 10),
    unrecorded("ResvCPURAW", 10),
    field("Start", 19, Source::Attempts, |entry| time_or_unknown(entry.record.start_wall_ms)),
    field("State", 10, Source::Job, state),
    field("Submit", 19, Source::Job, |entry| {
        step_start_or(entry, Some(entry.record.submit_wall_ms()))
    }),
    field("SubmitLine", 20, Source::Job, |entry| {
        submitted(entry, |facts| facts.command_line.clone())
    }),
    // A suspension stops the attempt, so no row includes suspended time.
    field("Suspended", 10, Source::Job, |_| time::format_long(0)),
    unrecorded("SystemComment", 15),
    unrecorded("SystemCPU", 10),
    field("Timelimit", 10, Source::Job, |entry| {
        job_only(entry, |row| time_limit(row, time::format_long))
    }),
    field("TimelimitRaw", 10, Source::Job, |entry| {
        job_only(entry, |row| time_limit(row, |ms| ms.div_ceil(time::MINUTE_MS).to_string()))
    }),
    field("TotalCPU", 10, Source::Usage, total_cpu_time),
    field("TRESUsageInAve", 14, Source::Usage, |entry| usage_text(entry, Usage::mean)),
    field("TRESUsageInMax", 14, Source::Usage, |entry| usage_text(entry, Usage::max)),
    unrecorded("TRESUsageInMaxNode", 18),
    unrecorded("TRESUsageInMaxTask", 18),
    unrecorded("TRESUsageInMin", 14),
    unrecorded("TRESUsageInMinNode", 18),
    unrecorded("TRESUsageInMinTask", 18),
    field("TRESUsageInTot", 14, Source::Usage, |entry| usage_text(entry, Usage::total)),
    unrecorded("TRESUsageOutAve", 15),
    unrecorded("TRESUsageOutMax", 15),
    unrecorded("TRESUsageOutMaxNode", 19),
    unrecorded("TRESUsageOutMaxTask", 19),
    unrecorded("TRESUsageOutMin", 15),
    unrecorded("TRESUsageOutMinNode", 19),
    unrecorded("TRESUsageOutMinTask", 19),
    unrecorded("TRESUsageOutTot", 15),
    field("UID", 6, Source::Job, |entry| submitted(entry, |facts| facts.user_id.to_string())),
    field("User", 9, Source::Job, |entry| job_only(entry, |row| row.description().user.clone())),
    unrecorded("UserCPU", 10),
    unrecorded("WCKey", 10),
    field("WorkDir", 20, Source::Job, |entry| {
        job_only(entry, |row| row.description().directory.clone())
    }),
    // The name of `Reserved` since Slurm 23.02.
    field("Planned", 10, Source::Attempts, |entry| job_only(entry, wait_time)),
];

/// The names of all fields.
pub(crate) fn field_names() -> Vec<&'static str> {
    FIELDS.iter().map(|field| field.name).collect()
}

impl Style<'_> {
    /// The style that `--parsable`, `--parsable2` and `--delimiter` select.
    pub(crate) fn of(line: &CommandLine) -> Style<'_> {
        if !line.has("parsable") && !line.has("parsable2") {
            return Style::Aligned;
        }
        let delimiter = line.value("delimiter").unwrap_or("|");
        Style::Delimited { delimiter, has_final_delimiter: !line.has("parsable2") }
    }
}

impl Column {
    /// Parses `NAME[%WIDTH]`. As in Slurm, the name may be abbreviated, and `ALL` selects all.
    pub(crate) fn parse(text: &str) -> Option<Vec<Column>> {
        let (name, width) = match text.split_once('%') {
            Some((name, width)) => (name, Some(width.parse::<i32>().ok()?)),
            None => (text, None),
        };
        let column = |field: &'static Field| Column {
            field,
            width: width.filter(|width| *width != 0).unwrap_or(field.width),
        };
        let name = name.to_ascii_lowercase();
        if name == "all" {
            return Some(FIELDS.iter().map(column).collect());
        }
        let field = FIELDS.iter().find(|field| field.name.to_ascii_lowercase().starts_with(&name));
        Some(vec![column(field?)])
    }

    pub(crate) fn name(&self) -> &'static str {
        self.field.name
    }

    pub(crate) fn source(&self) -> Source {
        self.field.source
    }
}

pub(crate) fn render(
    columns: &[Column],
    entries: &[Entry],
    style: Style<'_>,
    has_header: bool,
) -> String {
    let headers = Vec::from_iter(columns.iter().map(|column| (column.field.name, column.width)));
    let values = |entry| columns.iter().map(|column| (column.field.value)(entry)).collect();
    render_table(&headers, entries.iter().map(values), style, has_header)
}

/// Lays out rows under headers, each of which has the signed width of its column.
pub(crate) fn render_table(
    headers: &[(&str, i32)],
    rows: impl Iterator<Item = Vec<String>>,
    style: Style<'_>,
    has_header: bool,
) -> String {
    let names = has_header.then(|| headers.iter().map(|(name, _)| name.to_string()).collect());
    let rules = (has_header && matches!(style, Style::Aligned))
        .then(|| headers.iter().map(|(_, width)| "-".repeat(cell_width(*width))).collect());
    let render_line = |values: Vec<String>| {
        let widths = headers.iter().map(|(_, width)| *width);
        render_cells(&Vec::from_iter(values.into_iter().zip(widths)), style)
    };
    names.into_iter().chain(rules).chain(rows).map(render_line).collect()
}

/// Lays out values with their signed widths. A truncated value ends with `+`.
fn render_cells(cells: &[(String, i32)], style: Style<'_>) -> String {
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

/// The value in a job's row; empty in the row of a step.
fn job_only(entry: &Entry, value: fn(&StatusRow) -> String) -> String {
    if entry.step.is_some() { String::new() } else { value(&entry.record) }
}

fn submitted(entry: &Entry, value: fn(&Submission) -> String) -> String {
    entry.record.submission().filter(|_| entry.step.is_none()).map(value).unwrap_or_default()
}

/// The elapsed time, multiplied by `factor`; empty if it is unknown.
fn elapsed(entry: &Entry, factor: u64, format: fn(u64) -> String) -> String {
    let elapsed_ms = entry.record.elapsed_ms() / 1_000 * 1_000;
    if entry.record.is_run_unknown() { String::new() } else { format(elapsed_ms * factor) }
}

fn seconds(duration_ms: u64) -> String {
    (duration_ms / 1_000).to_string()
}

fn time_or_unknown(wall_ms: Option<u64>) -> String {
    wall_ms.map_or_else(|| "Unknown".into(), time::format_local)
}

/// For a step, its start. Otherwise, the job's time.
fn step_start_or(entry: &Entry, job_wall_ms: Option<u64>) -> String {
    time_or_unknown(if entry.step.is_some() { entry.record.start_wall_ms } else { job_wall_ms })
}

/// The cluster knows a Unix user id only for the job's owner, and stores only the last user who has
/// canceled a task of an array.
fn state(entry: &Entry) -> String {
    let (row, job) = (&entry.record, entry.record.job());
    let state = row.accounted_state();
    let is_canceled_by_owner = state == State::Cancelled
        && entry.step.is_none()
        && !job.is_array
        && job.cancelled_by == job.owner;
    match row.submission().filter(|_| is_canceled_by_owner) {
        Some(submission) => format!("{} by {}", state.name(), submission.user_id),
        None => state.name().into(),
    }
}

/// Empty for a script that the cluster has stopped, whose exit status is not stored.
fn exit_code(entry: &Entry) -> String {
    let text = format_exit(entry.record.cause);
    let is_script = entry.step.is_some() && !entry.is_numbered_step();
    let was_stopped =
        !matches!(entry.record.cause.kind(), ExitKind::Unspecified | ExitKind::Exited);
    if is_script && was_stopped && text == "0:0" { String::new() } else { text }
}

fn node_list(entry: &Entry) -> String {
    if entry.record.nodes.is_empty() && !entry.record.is_run_unknown() {
        "None assigned".into()
    } else {
        hostlist::compress(&entry.record.nodes)
    }
}

fn allocated_resources(entry: &Entry) -> String {
    let text = entry.resources().sorted_text(entry.record.data.units);
    if entry.record.has_started() { text } else { String::new() }
}

fn requested_memory(row: &StatusRow) -> String {
    match row.resources().memory_mib {
        0 => String::new(),
        size_mib => row.data.units.format_mib(size_mib),
    }
}

fn time_limit(row: &StatusRow, format: fn(u64) -> String) -> String {
    row.job().time_limit_ms.map_or_else(|| "UNLIMITED".into(), format)
}

fn wait_time(row: &StatusRow) -> String {
    let since_wall_ms = row.eligible_wall_ms().filter(|_| !row.is_run_unknown());
    since_wall_ms.map(|since_ms| time::format_long(row.wait_ms(since_ms))).unwrap_or_default()
}

fn size(entry: &Entry, size_bytes: Option<u64>) -> String {
    size_bytes.map(|bytes| entry.record.data.units.format_bytes(bytes)).unwrap_or_default()
}

fn total_cpu_time(entry: &Entry) -> String {
    let cpu_ms = if entry.record.has_started() { entry.usage.total(CPU_MS) } else { Some(0) };
    cpu_ms.map(time::format_long).unwrap_or_default()
}

fn cpu_time_per_task(entry: &Entry) -> String {
    let cpu_ms = entry.usage.total(CPU_MS).zip(entry.step.as_ref());
    let cpu_ms = cpu_ms.map(|(cpu_ms, step)| cpu_ms / u64::from(step.task_count.max(1)));
    cpu_ms.map(time::format_long).unwrap_or_default()
}

/// The known usage, combined over the nodes: `cpu=00:01:00,gres/gpuutil=90,mem=8G`.
fn usage_text(entry: &Entry, combine: fn(&Usage, Measure) -> Option<u64>) -> String {
    let value = |measure| combine(&entry.usage, measure);
    let items = [
        ("cpu", value(CPU_MS).map(time::format_long).unwrap_or_default()),
        ("gres/gpumem", size(entry, value(GPU_MEMORY_BYTES))),
        ("gres/gpuutil", value(GPU_PERCENT).map(|percent| percent.to_string()).unwrap_or_default()),
        ("mem", size(entry, value(MEMORY_BYTES))),
    ];
    let known_items = items.iter().filter(|(_, text)| !text.is_empty());
    Vec::from_iter(known_items.map(|(name, text)| format!("{name}={text}"))).join(",")
}

#[cfg(test)]
mod tests {
    use super::super::record::{JobData, RowChoice, records};
    use super::*;
    use yard_proto::v1;

    #[test]
    fn an_archived_job_has_no_false_zeros() {
        let state = v1::JobState::Succeeded.into();
        let job = v1::Job { state, attempt: 1, archived: true, ..v1::Job::default() };
        let row = records(JobData { job, ..JobData::default() }, RowChoice::default(), |_| true);
        let names = "State Elapsed CPUTime TotalCPU UserCPU MaxRSS ReqMem NodeList".split(' ');
        let columns = Vec::from_iter(names.flat_map(Column::parse).flatten());
        let style = Style::Delimited { delimiter: "|", has_final_delimiter: false };
        let entries = [Entry::new(row[0].clone(), None)];
        assert_eq!(render(&columns, &entries, style, false), "COMPLETED|||||||\n");
    }
}
