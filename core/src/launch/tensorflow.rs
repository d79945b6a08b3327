//! The launcher `tensorflow`: each node starts its ranks, which read the addresses of all ranks and
//! their own identity from `TF_CONFIG`.
//!
//! In this file, a *task* and a *cluster* are TensorFlow's: a rank, and all ranks of the gang. The
//! roles of a job are TensorFlow's task types. Without roles, all ranks are workers.

use super::port::default_port;
use super::{Gang, Launcher, LauncherSettings, StartMode, SuccessRule};
use std::collections::BTreeMap;
use yard_common::id::AllocationId;
use yard_common::spec::JobSpec;
use yard_common::spec::run::Launch;

pub(super) const TENSORFLOW: Launcher = Launcher {
    launch: Launch::Tensorflow,
    success_rule: SuccessRule::EveryRank,
    starter_program: None,
    build_settings,
};

/// The task types that lead the training. Scripts for Azure Batch AI count them as workers.
const CHIEF_TASK_TYPES: [&str; 2] = ["chief", "master"];
/// All task types that train.
const TRAINING_TASK_TYPES: [&str; 3] = ["chief", "master", "worker"];
/// The distance between the ports of ranks at one address, if the job sets no port. A small
/// distance would collide with the ports of other jobs: consecutive allocations have consecutive
/// ports, and often run on the same node.
const PORT_STRIDE: u64 = 1_009;

/// A rank, which TensorFlow calls a task of its cluster.
struct TensorflowTask<'a> {
    /// The task type, such as `worker` or `ps`.
    task_type: &'a str,
    /// The `host:port` on which it listens.
    address: String,
    /// The position of its node in the gang.
    node_index: usize,
}

/// All ranks of the gang, in order.
fn tensorflow_tasks<'a>(spec: &'a JobSpec, gang: &Gang<'a>) -> Vec<TensorflowTask<'a>> {
    let fixed_port = spec.launch_options.port.and_then(|port| u16::try_from(port.get()).ok());
    let mut rank_count_by_address: BTreeMap<&str, u16> = BTreeMap::new();
    let mut tasks = Vec::new();
    for (node_index, node) in gang.nodes.iter().enumerate() {
        let role = spec.roles.get(usize::from(node.group_index));
        let task_type = role.map_or("worker", |role| role.name.as_str());
        let host = if node.address.contains(':') {
            format!("[{}]", node.address)
        } else {
            node.address.to_string()
        };
        for _ in 0..node.rank_count {
            let earlier_rank_count = rank_count_by_address.entry(node.address).or_default();
            let port = match (*earlier_rank_count, fixed_port) {
                // The first rank at an address, usually the only one, uses the rendezvous port.
                (0, _) => "${YARD_MASTER_PORT}".to_string(),
                (earlier_rank_count, Some(port)) => {
                    port.saturating_add(earlier_rank_count).to_string()
                }
                (earlier_rank_count, None) => {
                    // The default port is derived from the allocation id, so shifting the id shifts
                    // the port.
                    let offset = PORT_STRIDE * u64::from(earlier_rank_count);
                    let shifted_allocation = AllocationId(gang.allocation.0.wrapping_add(offset));
                    default_port(shifted_allocation).to_string()
                }
            };
            *earlier_rank_count = earlier_rank_count.saturating_add(1);
            tasks.push(TensorflowTask { task_type, address: format!("{host}:{port}"), node_index });
        }
    }
    tasks
}

fn build_settings(spec: &JobSpec, gang: &Gang<'_>) -> LauncherSettings {
    let tasks = tensorflow_tasks(spec, gang);
    let is_local = |task: &&TensorflowTask<'_>| task.node_index == gang.node_index;
    let local_task_type = tasks.iter().find(is_local).map_or("worker", |task| task.task_type);
    let host_list = |task_types: &[&str]| {
        let matching_tasks = tasks.iter().filter(|task| task_types.contains(&task.task_type));
        matching_tasks.map(|task| task.address.as_str()).collect::<Vec<_>>().join(",")
    };
    // A single rank needs no config, and some distribution strategies reject a cluster of one.
    let config = (tasks.len() > 1).then(|| tf_config_json(&tasks, local_task_type));
    LauncherSettings::new(StartMode::Ranks)
        .with_rendezvous_port()
        .with_optional_variable("TF_CONFIG", config.as_deref())
        // For scripts that were written for Azure Batch AI.
        .with_variable("AZ_BATCHAI_PS_HOSTS", &host_list(&["ps"]))
        .with_variable("AZ_BATCHAI_WORKER_HOSTS", &host_list(&TRAINING_TASK_TYPES))
        .with_variable(
            "AZ_BATCHAI_TASK_INDEX",
            &batch_ai_task_index(&tasks, local_task_type, gang.node_index),
        )
        .with_network_variables(spec, gang)
}

/// The index of this node's rank in its Batch AI host list, assuming one rank per node.
fn batch_ai_task_index(
    tasks: &[TensorflowTask<'_>],
    local_task_type: &str,
    local_node_index: usize,
) -> String {
    let shares_list_with_chief = local_task_type == "worker"
        && tasks.iter().any(|task| CHIEF_TASK_TYPES.contains(&task.task_type));
    if !shares_list_with_chief {
        return "${YARD_ROLE_RANK}".into();
    }
    let earlier_tasks = tasks.iter().take_while(|task| task.node_index != local_node_index);
    earlier_tasks.filter(|task| TRAINING_TASK_TYPES.contains(&task.task_type)).count().to_string()
}

/// The text of `TF_CONFIG`. TensorFlow does not count an evaluator as part of the cluster.
fn tf_config_json(tasks: &[TensorflowTask<'_>], local_task_type: &str) -> String {
    let mut task_types: Vec<&str> = Vec::new();
    for task in tasks.iter().filter(|task| task.task_type != "evaluator") {
        if !task_types.contains(&task.task_type) {
            task_types.push(task.task_type);
        }
    }
    let cluster_entry = |task_type: &&str| {
        let tasks = tasks.iter().filter(|task| task.task_type == *task_type);
        let addresses: Vec<String> = tasks.map(|task| format!("{:?}", task.address)).collect();
        format!("{task_type:?}: [{}]", addresses.join(", "))
    };
    let cluster_entries: Vec<String> = task_types.iter().map(cluster_entry).collect();
    let cluster = cluster_entries.join(", ");
    let task_json = format!("{{\"type\": {local_task_type:?}, \"index\": ${{YARD_ROLE_RANK}}}}");
    format!("{{\"cluster\": {{{cluster}}}, \"task\": {task_json}}}")
}
