//! Managed pools: services, providers and their machines.

mod budgets;
mod crashes;
mod demand;
mod evacuation;
mod node_side;
mod pools;
mod prices;
mod providers;
mod services;
mod stock_image;
mod teardown;
mod waste;

use crate::world::process::{self, Process};
use crate::world::{Cluster, await_some};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;

/// Creates a pool of `local` machines. Its lease is long, so that a busy host loses no node.
fn create_local_pool(cluster: &Cluster, name: &str, flags: &[&str]) {
    let provider = ["--provider", "local", "--shape", "1cpu-512mb", "--lease", "1m"];
    cluster.yard(&[&["pool", "create", name], &provider[..], flags].concat()).ok();
}

/// The machines of a pool that are not deleted, according to the cluster.
fn machines(cluster: &Cluster, pool: &str) -> Vec<Value> {
    let listing = cluster.json(&["machine", "ls", "--pool", pool]);
    listing["items"].as_array().cloned().unwrap_or_default()
}

/// Waits until a pool has exactly `count` machines, all in this state. Returns their names.
fn await_machines(cluster: &Cluster, pool: &str, count: usize, state: &str) -> Vec<String> {
    await_some(&format!("pool {pool} has {count} machines that are {state}"), || {
        let found = machines(cluster, pool);
        let name = |machine: &Value| machine["name"].as_str().expect("a name").to_string();
        (found.len() == count && found.iter().all(|machine| machine["state"] == state))
            .then(|| found.iter().map(name).collect())
    })
}

/// The directories of the `local` machines that exist, according to the disk.
fn local_vms(cluster: &Cluster) -> Vec<PathBuf> {
    subdirectories(cluster.dev("provider-local/vms")).into_iter().flat_map(subdirectories).collect()
}

/// The agent of a `local` machine.
fn local_agent(cluster: &Cluster, machine: &str) -> Process {
    let directory = local_vms(cluster).into_iter().find(|vm| vm.ends_with(machine));
    let agent = directory.and_then(|vm| process::of_file(&vm.join("process")));
    agent.unwrap_or_else(|| panic!("machine {machine} does not run"))
}

fn subdirectories(parent: PathBuf) -> Vec<PathBuf> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect()
}
