//! The `SLURM_*` variables of a running job, and the choice of the variables that a job or a step
//! inherits. No I/O.

use crate::description::Description;
use crate::node_variables::matches;
use crate::syntax::hostlist::{compress, format_counts};
use yard_steps::protocol::{JobInfo, Variables};

/// Variables with which Slurm's commands find the cluster. They are exported whatever `--export`
/// says, like Slurm's own `SLURM_CONF`.
const CLUSTER_VARIABLES: [&str; 5] =
    ["YARD_CONTEXT", "YARD_ADDR", "YARD_CREDENTIAL", "YARD_CREDENTIAL_FILE", "XDG_CONFIG_HOME"];
/// The variables that describe a job or a step. A trailing `*` matches any text.
const JOB_VARIABLES: &str = "SLURMD_NODENAME SLURM_ARRAY_* SLURM_CLUSTER_NAME SLURM_CPUS_* \
    SLURM_DISTRIBUTION SLURM_EXPORT_ENV SLURM_GET_USER_ENV SLURM_GPUS* SLURM_GPU_BIND SLURM_GTIDS \
    SLURM_HINT SLURM_JOB* SLURM_LAUNCH_NODE_IPADDR SLURM_LOCALID SLURM_MEM_PER_* SLURM_NNODES \
    SLURM_NODEID SLURM_NODELIST SLURM_NODE_ALIASES SLURM_NPROCS SLURM_NTASKS* SLURM_OPEN_MODE \
    SLURM_OVERCOMMIT SLURM_PRIO_PROCESS SLURM_PROCID SLURM_RESTART_COUNT SLURM_SRUN_COMM_HOST \
    SLURM_STEP* SLURM_SUBMIT_* SLURM_TASKS_PER_NODE SLURM_TASK_PID SLURM_THREADS_PER_CORE \
    SLURM_TOPOLOGY_* SLURM_UMASK SRUN_DEBUG";

/// Builds a set of variables.
pub(crate) fn from_pairs<'a>(pairs: impl IntoIterator<Item = (&'a str, String)>) -> Variables {
    pairs.into_iter().map(|(name, value)| (name.to_string(), value)).collect()
}

/// The variables that describe the allocation of a running job, or of a task of an array.
pub(crate) fn of_allocation(description: &Description, job_id: u64, job: &JobInfo) -> Variables {
    let node_variable = |name: &str| job.node_variables.get(name).cloned().unwrap_or_default();
    let array_index =
        description.last_index.and_then(|_| node_variable("YARD_TASK_INDEX").parse().ok());
    let raw_id = description.raw_id(job_id, array_index).to_string();
    let node_count = job.nodes.len();
    let node_list = compress(&Vec::from_iter(job.nodes.iter().map(|node| &node.name)));
    let tasks_per_node = match description.task_count {
        Some(task_count) => distribute(task_count, node_count as u32),
        None => vec![(job.capacity.cpus / description.cpus_per_task.max(1)).max(1); node_count],
    };
    let mut variables = description.variables.clone();
    // As in Slurm, `--mem=0` sets no variable.
    variables.retain(|name, value| name != "SLURM_MEM_PER_NODE" || value != "0");
    variables.extend(from_pairs([
        ("SLURM_JOB_ID", raw_id.clone()),
        ("SLURM_JOBID", raw_id),
        ("SLURM_JOB_ACCOUNT", description.account(&node_variable("YARD_WORKSPACE"))),
        ("SLURM_JOB_NODELIST", node_list.clone()),
        ("SLURM_NODELIST", node_list),
        ("SLURM_JOB_NUM_NODES", node_count.to_string()),
        ("SLURM_NNODES", node_count.to_string()),
        ("SLURM_JOB_CPUS_PER_NODE", format_counts(&vec![job.capacity.cpus; node_count])),
        ("SLURM_TASKS_PER_NODE", format_counts(&tasks_per_node)),
    ]));
    if let Some(index) = array_index {
        variables.insert("SLURM_ARRAY_JOB_ID".into(), job_id.to_string());
        variables.insert("SLURM_ARRAY_TASK_ID".into(), index.to_string());
    }
    if let Ok(attempt @ 2..) = node_variable("YARD_ATTEMPT").parse::<u32>() {
        variables.insert("SLURM_RESTART_COUNT".into(), (attempt - 1).to_string());
    }
    variables
}

/// The variables that describe a process's node, and the numbers of CPUs and GPUs granted there.
pub(crate) fn of_node(name: &str, index: usize, cpu_count: u32, gpu_count: u32) -> Variables {
    let mut variables = from_pairs([
        ("SLURMD_NODENAME", name.into()),
        ("SLURM_NODEID", index.to_string()),
        ("SLURM_CPUS_ON_NODE", cpu_count.to_string()),
        ("SLURM_TOPOLOGY_ADDR", name.into()),
        ("SLURM_TOPOLOGY_ADDR_PATTERN", "node".into()),
    ]);
    if gpu_count > 0 {
        variables.insert("SLURM_GPUS_ON_NODE".into(), gpu_count.to_string());
    }
    variables
}

/// The nice value of this process, for `SLURM_PRIO_PROCESS`.
pub(crate) fn process_priority() -> String {
    rustix::process::getpriority_process(None).unwrap_or(0).to_string()
}

/// Spreads Slurm tasks (ranks) evenly over nodes. The first nodes get the remainder.
pub(crate) fn distribute(task_count: u32, node_count: u32) -> Vec<u32> {
    let share = |node| task_count / node_count + u32::from(node < task_count % node_count);
    (0..node_count).map(share).collect()
}

/// Removes the variables that describe the job or the node in which a new job is submitted.
pub(crate) fn remove_job_variables(variables: &mut Variables) {
    let is_in_job = variables.contains_key("SLURM_JOB_ID");
    variables.retain(|name, _| {
        let name = name.as_str();
        let is_of_slurm_job = is_in_job && matches(JOB_VARIABLES, name);
        let is_of_node = name.starts_with("YARD_") && !CLUSTER_VARIABLES.contains(&name)
            || ["CUDA_VISIBLE_DEVICES", "HOSTNAME"].contains(&name);
        !is_of_slurm_job && !is_of_node
    });
}

/// The variables that a value of `--export` selects and sets. Without a value, all are selected.
pub(crate) fn export(export: Option<&str>, variables: &Variables) -> Variables {
    let items: Vec<&str> = split_export_list(export.unwrap_or("ALL"));
    let exports_all = exports_all(export);
    let mut exported = variables.clone();
    exported.retain(|name, _| {
        let name = name.as_str();
        exports_all
            || name.starts_with("SLURM_")
            || CLUSTER_VARIABLES.contains(&name)
            || items.contains(&name)
    });
    let assignments = items.iter().filter_map(|item| item.split_once('='));
    exported.extend(assignments.map(|(name, value)| (name.into(), unquote(value).into())));
    exported
}

/// Whether a value of `--export` selects all variables.
pub(crate) fn exports_all(export: Option<&str>) -> bool {
    export.is_none_or(|list| {
        split_export_list(list).iter().any(|item| item.eq_ignore_ascii_case("ALL"))
    })
}

/// A value of `--export` that selects the same variables, but sets none. The result is stored in
/// the job's description. Unlike the environment, the description is never encrypted, so it must
/// not contain the variables' values.
pub(crate) fn export_without_values(export: &str) -> String {
    let names = split_export_list(export).into_iter().filter_map(|item| item.split('=').next());
    Vec::from_iter(names).join(",")
}

/// Splits at the commas that are not in quotes.
fn split_export_list(text: &str) -> Vec<&str> {
    let mut open_quote = None;
    let is_separator = |character: char| {
        match (character, open_quote) {
            ('"' | '\'', None) => open_quote = Some(character),
            (_, Some(quote)) if character == quote => open_quote = None,
            _ => {}
        }
        character == ',' && open_quote.is_none()
    };
    text.split(is_separator).filter(|item| !item.is_empty()).collect()
}

fn unquote(value: &str) -> &str {
    let strip = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
    strip('"').or_else(|| strip('\'')).unwrap_or(value)
}

/// The names in a value of `--export` that select no variable.
pub(crate) fn unknown_exports<'a>(export: &'a str, variables: &Variables) -> Vec<&'a str> {
    let is_keyword =
        |item: &str| ["ALL", "NONE", "NIL"].iter().any(|word| item.eq_ignore_ascii_case(word));
    let is_unknown =
        |item: &&str| !is_keyword(item) && !item.contains('=') && !variables.contains_key(*item);
    split_export_list(export).into_iter().filter(is_unknown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_steps::protocol::JobNode;

    #[test]
    fn the_node_list_is_compressed_in_the_order_of_the_tasks() {
        let node = |name: &str| JobNode { name: name.into(), ..JobNode::default() };
        let nodes = ["gpu7", "gpu1", "gpu2", "cpu1"].map(node).into();
        let job = JobInfo { nodes, ..JobInfo::default() };
        let variables = of_allocation(&Description::default(), 1, &job);
        assert_eq!(variables["SLURM_JOB_NODELIST"], "gpu[7,1-2],cpu1");
    }

    #[test]
    fn export_selects_and_sets_variables() {
        let variables = from_pairs(["A", "B", "YARD_CONTEXT"].map(|name| (name, "old".into())));
        let exported = |text| {
            let pairs = export(text, &variables).into_iter();
            Vec::from_iter(pairs.map(|(name, value)| format!("{name}={value}"))).join(" ")
        };
        assert_eq!(exported(None), "A=old B=old YARD_CONTEXT=old");
        assert_eq!(exported(Some("NONE")), "YARD_CONTEXT=old");
        assert_eq!(exported(Some("A,C='1,2'")), "A=old C=1,2 YARD_CONTEXT=old");
        assert_eq!(exported(Some("ALL,A=a=b")), "A=a=b B=old YARD_CONTEXT=old");
        assert_eq!(unknown_exports("ALL,A,IDS=1,2", &variables), ["2"]);
    }

    #[test]
    fn a_job_does_not_inherit_the_size_of_the_job_that_submits_it() {
        let names =
            ["LR", "SLURM_JOB_ID", "SLURM_MPI_TYPE", "SLURM_NTASKS", "YARD_CONTEXT", "YARD_RANK"];
        let mut variables = from_pairs(names.map(|name| (name, String::new())));
        remove_job_variables(&mut variables);
        assert_eq!(Vec::from_iter(variables.keys()), ["LR", "SLURM_MPI_TYPE", "YARD_CONTEXT"]);
    }
}
