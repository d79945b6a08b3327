//! The columns of `squeue`. No I/O.

use super::format::Field;
use super::{State, StatusRow, format_exit};
use crate::syntax::{hostlist, memory, time};

/// The text for a value that is not set.
const NULL: &str = "(null)";
/// The text for an unknown time, and for a job without an array index or without GPUs.
const NOT_AVAILABLE: &str = "N/A";
/// The letter of a field that `--format` cannot select.
const NO_LETTER: char = ' ';
/// The names of the fields whose values come from a job's attempts.
pub(crate) const ATTEMPT_FIELDS: [&str; 8] = [
    "BatchHost",
    "EndTime",
    "NodeList",
    "NumCPUs",
    "ReasonList",
    "StartTime",
    "TimeLeft",
    "TimeUsed",
];

const fn field(
    letter: char,
    name: &'static str,
    header: &'static str,
    value: fn(&StatusRow) -> String,
) -> Field<StatusRow> {
    Field { letter, name, header, value }
}

pub(crate) const FIELDS: &[Field<StatusRow>] = &[
    field('a', "Account", "ACCOUNT", |row| row.job().workspace.clone()),
    field('A', "JobID", "JOBID", |row| row.raw_id().to_string()),
    field('b', "tres-per-node", "TRES_PER_NODE", gpus_per_node),
    field('B', "BatchHost", "EXEC_HOST", |row| row.nodes.first().cloned().unwrap_or("n/a".into())),
    field('c', "MinCpus", "MIN_CPUS", |row| row.cpus_per_node().to_string()),
    field('C', "NumCPUs", "CPUS", |row| row.cpu_count().to_string()),
    field('D', "NumNodes", "NODES", |row| row.node_count().to_string()),
    field('e', "EndTime", "END_TIME", end_time),
    field('E', "Dependency", "DEPENDENCY", |row| or_null(row.dependencies_text())),
    field('F', "ArrayJobID", "ARRAY_JOB_ID", |row| row.job().id.to_string()),
    field('i', "JobArrayID", "JOBID", StatusRow::id),
    field('j', "Name", "NAME", |row| row.description().name.clone()),
    field('k', "Comment", "COMMENT", |row| or_null(row.description().comment.clone())),
    field('K', "ArrayTaskID", "ARRAY_TASK_ID", |row| {
        row.indices_text().unwrap_or(NOT_AVAILABLE.into())
    }),
    field('l', "TimeLimit", "TIME_LIMIT", |row| duration_or_unlimited(row.job().time_limit_ms)),
    field('L', "TimeLeft", "TIME_LEFT", time_left),
    field('m', "MinMemory", "MIN_MEMORY", |row| memory::format_mib(row.memory_per_node_mib())),
    field('M', "TimeUsed", "TIME", |row| time::format_short(row.elapsed_ms())),
    field('N', "NodeList", "NODELIST", |row| hostlist::compress(&row.nodes)),
    field('o', "Command", "COMMAND", |row| or_null(row.description().command.clone())),
    field('p', "Priority", "PRIORITY", |row| row.job().priority.to_string()),
    field('P', "Partition", "PARTITION", |row| row.job().queue.clone()),
    field('q', "QOS", "QOS", |_| "normal".into()),
    field('Q', "PriorityLong", "PRIORITY", |row| row.job().priority.to_string()),
    field('r', "Reason", "REASON", |row| row.reason.into()),
    field('R', "ReasonList", "NODELIST(REASON)", nodes_or_reason),
    field('S', "StartTime", "START_TIME", start_time),
    field('t', "StateCompact", "ST", |row| row.state.code().into()),
    field('T', "State", "STATE", |row| row.state.name().into()),
    field('u', "UserName", "USER", |row| row.description().user.clone()),
    field('V', "SubmitTime", "SUBMIT_TIME", |row| time::format_local(row.submit_wall_ms())),
    field('Y', "SchedNodes", "SCHEDNODES", |_| NULL.into()),
    field('Z', "WorkDir", "WORK_DIR", |row| row.description().directory.clone()),
    field(NO_LETTER, "exit_code", "EXIT_CODE", |row| format_exit(row.cause)),
    field(NO_LETTER, "RestartCnt", "RESTART_COUNT", |row| {
        row.attempt_number.saturating_sub(1).to_string()
    }),
    field(NO_LETTER, "STDERR", "STDERR", |row| {
        or_null(row.output_path(row.description().stderr_pattern.as_ref()))
    }),
    field(NO_LETTER, "STDOUT", "STDOUT", |row| or_null(row.output_path(None))),
    field(NO_LETTER, "tres-alloc", "TRES_ALLOC", StatusRow::resources_text),
];

/// The value of the field with this name.
pub(crate) fn value(row: &StatusRow, name: &str) -> String {
    let field =
        FIELDS.iter().find(|field| field.name == name).expect("the name is one of the table");
    (field.value)(row)
}

fn or_null(text: Option<String>) -> String {
    text.unwrap_or_else(|| NULL.into())
}

fn duration_or_unlimited(duration_ms: Option<u64>) -> String {
    duration_ms.map_or_else(|| "UNLIMITED".into(), time::format_short)
}

fn gpus_per_node(row: &StatusRow) -> String {
    match row.gpu_count() / u64::from(row.node_count().max(1)) {
        0 => NOT_AVAILABLE.into(),
        count => format!("gres:gpu:{count}"),
    }
}

fn time_left(row: &StatusRow) -> String {
    duration_or_unlimited(
        row.job().time_limit_ms.map(|limit_ms| limit_ms.saturating_sub(row.elapsed_ms())),
    )
}

fn start_time(row: &StatusRow) -> String {
    let not_before = row.job().not_before_cluster_ms.filter(|_| row.reason == "BeginTime");
    let start_wall_ms =
        row.start_wall_ms.or(not_before.map(|cluster_ms| row.data.to_wall_ms(cluster_ms)));
    start_wall_ms.map_or_else(|| NOT_AVAILABLE.into(), time::format_local)
}

fn end_time(row: &StatusRow) -> String {
    let deadline = row
        .start_wall_ms
        .zip(row.job().time_limit_ms)
        .map(|(start_ms, limit_ms)| start_ms + limit_ms);
    row.end_wall_ms.or(deadline).map_or_else(|| NOT_AVAILABLE.into(), time::format_local)
}

fn nodes_or_reason(row: &StatusRow) -> String {
    match row.state {
        State::Pending | State::Failed | State::Timeout => format!("({})", row.reason),
        _ => hostlist::compress(&row.nodes),
    }
}
