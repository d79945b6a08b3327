//! `tensorflow`: each node starts its ranks, which read the addresses of all ranks and their own
//! identity from `TF_CONFIG`.
//!
//! The groups of a gang are TensorFlow's task types. Without groups, all ranks are workers.

use super::port::usual_port;
use super::{Decides, Gang, Launcher, Starts, Wiring};
use crate::command::capability;
use std::collections::BTreeMap;
use yard_common::id::AllocationId;
use yard_common::spec::JobSpec;
use yard_common::spec::run::Launch;

pub(super) const TENSORFLOW: Launcher = Launcher {
    launch: Launch::Tensorflow,
    decides: Decides::EveryRank,
    needs: &[capability::FRAMEWORKS],
    program: None,
    wire,
};

/// The task types that train. The first two lead, and Batch AI scripts count them as workers.
const WORKERS: [&str; 3] = ["chief", "master", "worker"];
/// The distance between the ports of ranks at one address. It is large because consecutive
/// allocations have consecutive ports, and often run on one machine.
const PORT_STRIDE: u64 = 1_009;

/// A rank as a task of the TensorFlow cluster.
struct Task<'a> {
    kind: &'a str,
    address: String,
    /// The position of its node in the gang.
    node_index: usize,
}

fn tasks<'a>(spec: &'a JobSpec, gang: &Gang<'a>) -> Vec<Task<'a>> {
    let fixed = spec.launch_options.port.and_then(|port| u16::try_from(port.get()).ok());
    let mut ranks_at_address: BTreeMap<&str, u16> = BTreeMap::new();
    let mut tasks = Vec::new();
    for (node_index, node) in gang.nodes.iter().enumerate() {
        let role = spec.roles.get(usize::from(node.group));
        let kind = role.map_or("worker", |role| role.name.as_str());
        let host = if node.address.contains(':') {
            format!("[{}]", node.address)
        } else {
            node.address.to_string()
        };
        for _ in 0..node.ranks {
            let earlier_ranks = ranks_at_address.entry(node.address).or_default();
            let port = match (*earlier_ranks, fixed) {
                // Usually each rank has its own address, and uses the port known to be free.
                (0, _) => "${YARD_MASTER_PORT}".to_string(),
                (earlier_ranks, Some(port)) => port.saturating_add(earlier_ranks).to_string(),
                (earlier_ranks, None) => {
                    let other =
                        gang.allocation.0.wrapping_add(PORT_STRIDE * u64::from(earlier_ranks));
                    usual_port(AllocationId(other)).to_string()
                }
            };
            *earlier_ranks = earlier_ranks.saturating_add(1);
            tasks.push(Task { kind, address: format!("{host}:{port}"), node_index });
        }
    }
    tasks
}

fn wire(spec: &JobSpec, gang: &Gang<'_>) -> Wiring {
    let tasks = tasks(spec, gang);
    let is_here = |task: &&Task<'_>| task.node_index == gang.here;
    let own_kind = tasks.iter().find(is_here).map_or("worker", |task| task.kind);
    let hosts = |kinds: &[&str]| {
        let hosts = tasks.iter().filter(|task| kinds.contains(&task.kind));
        hosts.map(|task| task.address.as_str()).collect::<Vec<_>>().join(",")
    };
    // A single rank needs no config, and some strategies reject a cluster of one.
    let config = (tasks.len() > 1).then(|| config(&tasks, own_kind));
    Wiring::new(Starts::Ranks)
        .with_port()
        .set_if_some("TF_CONFIG", config.as_deref())
        // For scripts that were written for Azure Batch AI.
        .set("AZ_BATCHAI_PS_HOSTS", &hosts(&["ps"]))
        .set("AZ_BATCHAI_WORKER_HOSTS", &hosts(&WORKERS))
        .set("AZ_BATCHAI_TASK_INDEX", &batch_ai_task_index(&tasks, own_kind, gang.here))
        .with_network_variables(spec, gang)
}

/// The index of this node's rank in its Batch AI host list, assuming one rank per node.
fn batch_ai_task_index(tasks: &[Task<'_>], own_kind: &str, here: usize) -> String {
    let has_chief =
        own_kind == "worker" && tasks.iter().any(|task| WORKERS[..2].contains(&task.kind));
    if !has_chief {
        return "${YARD_ROLE_RANK}".into();
    }
    let earlier_tasks = tasks.iter().take_while(|task| task.node_index != here);
    earlier_tasks.filter(|task| WORKERS.contains(&task.kind)).count().to_string()
}

/// The text of `TF_CONFIG`. An evaluator is no part of the cluster that it watches.
fn config(tasks: &[Task<'_>], own_kind: &str) -> String {
    let mut kinds: Vec<&str> = Vec::new();
    for task in tasks.iter().filter(|task| task.kind != "evaluator") {
        if !kinds.contains(&task.kind) {
            kinds.push(task.kind);
        }
    }
    let cluster_entry = |kind: &&str| {
        let tasks = tasks.iter().filter(|task| task.kind == *kind);
        let addresses: Vec<String> = tasks.map(|task| format!("{:?}", task.address)).collect();
        format!("{kind:?}: [{}]", addresses.join(", "))
    };
    let cluster: Vec<String> = kinds.iter().map(cluster_entry).collect();
    let cluster = cluster.join(", ");
    let task = format!("{{\"type\": {own_kind:?}, \"index\": ${{YARD_ROLE_RANK}}}}");
    format!("{{\"cluster\": {{{cluster}}}, \"task\": {task}}}")
}
