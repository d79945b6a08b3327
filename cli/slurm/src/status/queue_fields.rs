//! The columns of `squeue`. No I/O.

use super::entry::Entry;
use super::format::{Field, NO_LETTER, field};
use super::{QOS, State, StatusRow, format_exit};
use crate::submission::Submission;
use crate::syntax::{hostlist, number, time};

/// The text for a value that is not set.
const NULL: &str = "(null)";
/// The text for an unknown time, and for a job without an array index or without GPUs.
const NOT_AVAILABLE: &str = "N/A";
/// The text for a request that a job does not make.
const ANY: &str = "*";
/// The names of the fields whose values come from a job's attempts.
pub(crate) const ATTEMPT_FIELDS: [&str; 12] = [
    "BatchHost",
    "EndTime",
    "MinMemory",
    "NodeList",
    "NumCPUs",
    "PendingTime",
    "ReasonList",
    "StartTime",
    "TimeLeft",
    "TimeUsed",
    "tres",
    "tres-alloc",
];
/// The names of the fields whose values come from the expected start of a pending job.
pub(crate) const ESTIMATE_FIELDS: [&str; 3] = ["EndTime", "SchedNodes", "StartTime"];

pub(crate) const FIELDS: &[Field<StatusRow>] = &[
    field('a', "Account", "ACCOUNT", |row| row.description().account(&row.job().workspace)),
    field('A', "JobID", "JOBID", |row| row.raw_id().to_string()),
    field('b', "tres-per-node", "TRES_PER_NODE", gpus_per_node),
    field('B', "BatchHost", "EXEC_HOST", |row| row.nodes.first().cloned().unwrap_or("n/a".into())),
    field('c', "MinCpus", "MIN_CPUS", |row| min_cpus(row).to_string()),
    field('C', "NumCPUs", "CPUS", |row| row.cpu_count().to_string()),
    field('d', "MinTmpDisk", "MIN_TMP_DISK", |row| {
        let disk_bytes = row.job().groups.first().map_or(0, |group| group.disk_bytes);
        row.data.units.format_bytes(disk_bytes)
    }),
    field('D', "NumNodes", "NODES", |row| row.node_count().to_string()),
    field('e', "EndTime", "END_TIME", end_time),
    field('E', "Dependency", "DEPENDENCY", |row| or_null(row.dependencies_text())),
    field('f', "Feature", "FEATURES", |row| submitted(row, |facts| facts.constraint.clone())),
    field('F', "ArrayJobID", "ARRAY_JOB_ID", |row| row.job().id.to_string()),
    field('g', "GroupName", "GROUP", |row| submitted(row, |facts| Some(facts.group.clone()))),
    field('G', "GroupID", "GROUP", |row| submitted(row, |facts| Some(facts.group_id.to_string()))),
    field('H', "Sockets", "SOCKETS_PER_NODE", |_| ANY.into()),
    field('i', "JobArrayID", "JOBID", StatusRow::id),
    field('I', "Cores", "CORES_PER_SOCKET", |_| ANY.into()),
    field('j', "Name", "NAME", |row| row.description().name.clone()),
    field('J', "Threads", "THREADS_PER_CORE", |_| ANY.into()),
    field('k', "Comment", "COMMENT", |row| or_null(row.description().comment.clone())),
    field('K', "ArrayTaskID", "ARRAY_TASK_ID", |row| {
        row.indices_text().unwrap_or(NOT_AVAILABLE.into())
    }),
    field('l', "TimeLimit", "TIME_LIMIT", |row| duration_or_unlimited(row.job().time_limit_ms)),
    field('L', "TimeLeft", "TIME_LEFT", time_left),
    field('m', "MinMemory", "MIN_MEMORY", min_memory),
    field('M', "TimeUsed", "TIME", |row| time::format_short(row.elapsed_ms())),
    field('n', "ReqNodes", "REQ_NODES", |row| {
        row.submission().and_then(|facts| facts.required_nodes.clone()).unwrap_or_default()
    }),
    field('N', "NodeList", "NODELIST", |row| hostlist::compress(&row.nodes)),
    field('o', "Command", "COMMAND", |row| or_null(row.description().command.clone())),
    field('p', "Priority", "PRIORITY", |row| row.job().priority.to_string()),
    field('P', "Partition", "PARTITION", |row| row.description().partition(row.job())),
    field('q', "QOS", "QOS", |_| QOS.into()),
    field('Q', "PriorityLong", "PRIORITY", |row| row.job().priority.to_string()),
    field('r', "Reason", "REASON", |row| row.reason.into()),
    field('R', "ReasonList", "NODELIST(REASON)", nodes_or_reason),
    field('S', "StartTime", "START_TIME", |row| time_or_not_available(start_wall_ms(row))),
    field('t', "StateCompact", "ST", |row| row.state.code().into()),
    field('T', "State", "STATE", |row| row.state.name().into()),
    field('u', "UserName", "USER", |row| row.description().user.clone()),
    field('U', "UserID", "UID", |row| submitted(row, |facts| Some(facts.user_id.to_string()))),
    field('v', "Reservation", "RESERVATION", |_| NULL.into()),
    field('V', "SubmitTime", "SUBMIT_TIME", |row| time::format_local(row.submit_wall_ms())),
    field('w', "WCKey", "WCKEY", |_| NULL.into()),
    field('W', "Licenses", "LICENSES", |_| NULL.into()),
    field('x', "ExcNodes", "EXC_NODES", |row| {
        row.submission().and_then(|facts| facts.excluded_nodes.clone()).unwrap_or_default()
    }),
    field('y', "Nice", "NICE", |row| (-row.job().priority).to_string()),
    field('Y', "SchedNodes", "SCHEDNODES", |row| {
        or_null((!row.expected_nodes.is_empty()).then(|| hostlist::compress(&row.expected_nodes)))
    }),
    field('z', "SCT", "S:C:T", |_| [ANY; 3].join(":")),
    field('Z', "WorkDir", "WORK_DIR", |row| row.description().directory.clone()),
    field(NO_LETTER, "exit_code", "EXIT_CODE", |row| format_exit(row.cause)),
    field(NO_LETTER, "RestartCnt", "RESTART_COUNT", |row| {
        row.attempt_number.saturating_sub(1).to_string()
    }),
    field(NO_LETTER, "STDERR", "STDERR", |row| {
        or_null(row.output_path(row.description().stderr_pattern.as_ref()))
    }),
    field(NO_LETTER, "STDOUT", "STDOUT", |row| or_null(row.output_path(None))),
    field(NO_LETTER, "BatchFlag", "BATCH_FLAG", |row| {
        u8::from(row.description().is_batch).to_string()
    }),
    field(NO_LETTER, "Cluster", "CLUSTER", |row| row.data.cluster_name.clone()),
    field(NO_LETTER, "cpus-per-task", "CPUS_PER_TASK", |row| {
        row.description().cpus_per_task.to_string()
    }),
    field(NO_LETTER, "EligibleTime", "ELIGIBLE_TIME", |row| {
        time_or_not_available(row.eligible_wall_ms())
    }),
    field(NO_LETTER, "gres", "TRES_PER_NODE", gpus_per_node),
    field(NO_LETTER, "NumTasks", "TASKS", |row| row.task_count().to_string()),
    field(NO_LETTER, "PendingTime", "PENDING_TIME", |row| {
        (row.wait_ms(row.submit_wall_ms()) / 1_000).to_string()
    }),
    field(NO_LETTER, "Requeue", "REQUEUE", |row| {
        u8::from(row.description().may_requeue).to_string()
    }),
    field(NO_LETTER, "tres", "TRES_ALLOC", |row| row.resources().text(row.data.units)),
    field(NO_LETTER, "tres-alloc", "TRES_ALLOC", |row| row.resources().text(row.data.units)),
    field(NO_LETTER, "tres-per-job", "TRES_PER_JOB", |row| gpu_request(row.variable("SLURM_GPUS"))),
    field(NO_LETTER, "tres-per-task", "TRES_PER_TASK", |row| {
        gpu_request(row.variable("SLURM_GPUS_PER_TASK"))
    }),
];

/// The columns of `squeue --steps`.
pub(crate) const STEP_FIELDS: &[Field<Entry>] = &[
    field('A', "NumTasks", "TASKS", |entry| {
        entry.step.as_ref().map_or(0, |step| step.task_count).to_string()
    }),
    field('i', "StepID", "STEPID", |entry| entry.with_step_id(entry.record.id())),
    field('j', "StepName", "NAME", Entry::name),
    field('M', "TimeUsed", "TIME", |entry| value(&entry.record, "TimeUsed")),
    field('N', "Nodes", "NODELIST", |entry| value(&entry.record, "NodeList")),
    field('P', "Partition", "PARTITION", |entry| value(&entry.record, "Partition")),
    field('S', "StartTime", "START_TIME", |entry| value(&entry.record, "StartTime")),
    field('u', "UserName", "USER", |entry| value(&entry.record, "UserName")),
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

fn submitted(row: &StatusRow, value: fn(&Submission) -> Option<String>) -> String {
    or_null(row.submission().and_then(value))
}

fn time_or_not_available(wall_ms: Option<u64>) -> String {
    wall_ms.map_or_else(|| NOT_AVAILABLE.into(), time::format_local)
}

fn gpu_request(request: Option<&str>) -> String {
    request.map_or_else(|| NOT_AVAILABLE.into(), |request| format!("gres:gpu:{request}"))
}

fn gpus_per_node(row: &StatusRow) -> String {
    let request = row.job().groups.first().and_then(|group| group.gpus.as_ref());
    match (row.gpus_per_node(), request.map(|request| &request.models[..])) {
        (0, _) => NOT_AVAILABLE.into(),
        (count, Some([model])) => format!("gres:gpu:{model}:{count}"),
        (count, _) => format!("gres:gpu:{count}"),
    }
}

/// The CPUs that the job's options require on one node.
fn min_cpus(row: &StatusRow) -> u64 {
    if row.description().variables.is_empty() {
        return row.cpus_per_node();
    }
    let tasks_per_node = row.variable("SLURM_NTASKS_PER_NODE").and_then(number::<u64>);
    u64::from(row.description().cpus_per_task) * tasks_per_node.unwrap_or(1)
}

/// The memory per CPU if the job requests it that way, and otherwise per node.
fn min_memory(row: &StatusRow) -> String {
    let per_cpu_mib = row.variable("SLURM_MEM_PER_CPU").and_then(number);
    match per_cpu_mib.unwrap_or(row.memory_per_node_mib()) {
        0 => NOT_AVAILABLE.into(),
        size_mib => row.data.units.format_mib(size_mib),
    }
}

fn time_left(row: &StatusRow) -> String {
    duration_or_unlimited(
        row.job().time_limit_ms.map(|limit_ms| limit_ms.saturating_sub(row.elapsed_ms())),
    )
}

/// The start, or the expected start of a pending row.
fn start_wall_ms(row: &StatusRow) -> Option<u64> {
    let not_before = row.job().not_before_cluster_ms.filter(|_| row.reason == "BeginTime");
    let not_before_wall_ms = not_before.map(|cluster_ms| row.data.to_wall_ms(cluster_ms));
    row.start_wall_ms.or(row.expected_start_wall_ms).or(not_before_wall_ms)
}

fn end_time(row: &StatusRow) -> String {
    match (row.end_wall_ms, start_wall_ms(row), row.job().time_limit_ms) {
        (Some(end_ms), ..) => time::format_local(end_ms),
        (None, Some(start_ms), Some(limit_ms)) => time::format_local(start_ms + limit_ms),
        (None, Some(_), None) => "NONE".into(),
        (None, None, _) => NOT_AVAILABLE.into(),
    }
}

fn nodes_or_reason(row: &StatusRow) -> String {
    match row.state {
        State::Pending | State::Failed | State::Timeout => format!("({})", row.reason),
        _ => hostlist::compress(&row.nodes),
    }
}
