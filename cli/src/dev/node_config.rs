//! The configuration files of the development cluster's nodes.

use super::layout::{Layout, write_config};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use toml::Table;
use yard_cli::args::DevArgs;
use yard_cli::failure::Failure;

/// The node that gets the real GPUs of this machine.
const GPU_NODE: &str = "n1";

/// The configuration file of a new node's agent. The field names are its keys.
#[derive(Serialize)]
struct AgentConfig {
    directory: PathBuf,
    address: String,
    gang_dir: PathBuf,
    cgroup: String,
    /// Whether jobs run under the agent's own Unix account.
    jobs_as_agent: bool,
    /// Whether jobs are pinned to their CPUs.
    cpus_bound: bool,
}

/// Fails if `--label` names a node that is not in `nodes`.
pub(super) fn check_labeled_nodes(args: &DevArgs, nodes: &[String]) -> Result<(), Failure> {
    let mut labeled_nodes = args.labels.iter().flat_map(|label| &label.nodes);
    let Some(node) = labeled_nodes.find(|node| !nodes.contains(node)) else { return Ok(()) };
    Err(Failure::usage(
        format!("--label: there is no node {node:?}; the nodes are {}", nodes.join(", ")),
        "correct the name, or add nodes with --nodes",
    ))
}

/// Writes the configuration file of a node. An existing file is rewritten only if fake GPUs or
/// labels are requested. Then only those settings and the coordinators' `addresses` change.
pub(super) fn write(
    layout: &Layout,
    node: &str,
    addresses: &[String],
    args: &DevArgs,
) -> Result<(), Failure> {
    let path = layout.config_file(node);
    let is_new = !path.exists();
    if !is_new && args.gpus_fake.is_none() && args.labels.is_empty() {
        return Ok(());
    }
    let mut config = if is_new { new_config(layout, node)? } else { read(&path)? };
    config.insert("coordinators".into(), addresses.to_vec().into());
    if is_new || args.gpus_fake.is_some() {
        let fake_gpu_count = args.gpus_fake.unwrap_or(0);
        config.insert("gpus_fake".into(), i64::from(fake_gpu_count).into());
        // All nodes share this machine, so only one of them may offer its real GPUs.
        config.insert("gpus".into(), (node == GPU_NODE || fake_gpu_count > 0).into());
        match args.gpus_fake_load {
            Some(percent) => config.insert("gpus_fake_load".into(), percent.to_string().into()),
            None => config.remove("gpus_fake_load"),
        };
    }
    if !args.labels.is_empty() {
        config.insert("labels".into(), labels_of(node, args).into());
    }
    write_config(&path, &config)
}

fn new_config(layout: &Layout, node: &str) -> Result<Table, Failure> {
    // Cgroup names are global, and other development clusters may run on this machine.
    let cluster_hash = layout.root_hash();
    let config = AgentConfig {
        directory: layout.data_dir(node),
        address: "127.0.0.1".into(),
        gang_dir: layout.gang_dir(),
        cgroup: format!("yard-dev-{cluster_hash:016x}-{node}"),
        // The cluster has one user, and an agent without root cannot switch accounts anyway.
        jobs_as_agent: true,
        // Do not pin jobs to CPUs: every node offers all CPUs of this machine.
        cpus_bound: false,
    };
    Table::try_from(config).map_err(|error| Failure::local(&error, /* fix */ ""))
}

fn read(path: &Path) -> Result<Table, Failure> {
    let fix = format!("correct {}", path.display());
    let text = std::fs::read_to_string(path).map_err(|error| Failure::local(&error, &fix))?;
    text.parse::<Table>().map_err(|error| Failure::local(&error, &fix))
}

/// The labels of a node, as `KEY=VALUE`. If several flags set a key, the last one applies.
fn labels_of(node: &str, args: &DevArgs) -> Vec<String> {
    let mut values_by_key = BTreeMap::new();
    for flag in &args.labels {
        if flag.nodes.is_empty() || flag.nodes.iter().any(|name| name == node) {
            values_by_key.insert(&flag.label.key, &flag.label.value);
        }
    }
    values_by_key.iter().map(|(key, value)| format!("{key}={value}")).collect()
}
