//! Managed pools: services, providers and their machines.

mod batch;
mod budgets;
mod crashes;
mod demand;
mod evacuation;
mod old_agents;
mod pools;
mod prices;
mod providers;
mod services;
mod stock_image;
mod teardown;
mod vm_agent;
mod waste;

use crate::world::process::{self, Process};
use crate::world::{Cluster, await_some};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;

/// Creates a pool of the provider `local`, whose machines are processes on this host. The pool's
/// lease is long, so that no node is marked `Lost` on a busy host.
pub(crate) fn create_local_pool(cluster: &Cluster, name: &str, flags: &[&str]) {
    let provider_flags = ["--provider", "local", "--shape", "1cpu-512mb", "--lease", "1m"];
    cluster.yard(&[&["pool", "create", name], &provider_flags[..], flags].concat()).run_ok();
}

/// Returns a pool's machines that are not deleted, as `yard machine ls` lists them.
pub(crate) fn machines(cluster: &Cluster, pool: &str) -> Vec<Value> {
    let listing = cluster.json(&["machine", "ls", "--pool", pool]);
    listing["items"].as_array().cloned().unwrap_or_default()
}

/// Waits until a pool has exactly `count` machines, all in this state. Returns their names.
fn await_machines(cluster: &Cluster, pool: &str, count: usize, state: &str) -> Vec<String> {
    await_some(&format!("pool {pool} has {count} machines that are {state}"), || {
        let pool_machines = machines(cluster, pool);
        let name_of =
            |machine: &Value| machine["name"].as_str().expect("a machine has a name").to_string();
        let is_as_expected = pool_machines.len() == count
            && pool_machines.iter().all(|machine| machine["state"] == state);
        is_as_expected.then(|| pool_machines.iter().map(name_of).collect())
    })
}

/// Returns the directories of the `local` VMs that exist on disk, regardless of the cluster's
/// state.
fn local_vms(cluster: &Cluster) -> Vec<PathBuf> {
    subdirectories(cluster.dev_path("provider-local/vms"))
        .into_iter()
        .flat_map(subdirectories)
        .collect()
}

/// Returns the agent process of a `local` machine.
fn local_agent(cluster: &Cluster, machine: &str) -> Process {
    let directory = local_vms(cluster).into_iter().find(|vm| vm.ends_with(machine));
    let agent = directory.and_then(|vm| process::from_pid_file(&vm.join("process")));
    agent.unwrap_or_else(|| panic!("machine {machine} does not run"))
}

fn subdirectories(parent: PathBuf) -> Vec<PathBuf> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect()
}
