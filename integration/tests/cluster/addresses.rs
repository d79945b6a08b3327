//! Coordinators change their addresses: they must find each other again, and agents and users must
//! find them.

use crate::members::{ReplicatedCluster, coordinator_process_name};
use crate::world::gate::Gate;
use crate::world::yard::RunningCommand;
use crate::world::{COORDINATOR, Cluster, Port, await_some, await_true};
use serde_json::Value;
use std::fs;

/// Sets one key in a daemon's configuration file.
pub(crate) fn set_config_value(cluster: &Cluster, daemon: &str, key: &str, value: &str) {
    let file = cluster.dev_path(&format!("{daemon}.toml"));
    let text = fs::read_to_string(&file).expect("the daemon has a configuration file");
    let other_lines = text.lines().filter(|line| !line.starts_with(&format!("{key} = ")));
    let text = format!("{key} = {value}\n{}\n", other_lines.collect::<Vec<_>>().join("\n"));
    fs::write(&file, text).expect("a file can be written");
}

/// Starts a daemon without `yard dev`, as its systemd service would.
fn spawn_daemon(cluster: &Cluster, daemon: &str) -> RunningCommand {
    let file = cluster.dev_path(&format!("{daemon}.toml")).display().to_string();
    let subcommand = if daemon.starts_with(COORDINATOR) { COORDINATOR } else { "agent" };
    cluster.yard(&[subcommand, "run", "--config", &file]).spawn()
}

/// Restarts the agent of `n1` with the coordinators' new addresses.
fn restart_agent_with_addresses(cluster: &Cluster, addresses: &[String]) -> RunningCommand {
    cluster.kill("n1");
    set_config_value(cluster, "n1", "coordinators", &format!("{addresses:?}"));
    spawn_daemon(cluster, "n1")
}

/// Waits until all coordinators are reachable and up to date, according to the one at `address`.
/// Returns their ids and addresses.
fn await_coordinator_addresses(cluster: &Cluster, address: &str) -> Vec<(u64, String)> {
    await_some("all coordinators are up to date", || {
        let result = cluster.yard(&["--address", address, "cluster", "status", "-o", "json"]).run();
        let status = if result.exit_code == 0 { result.json() } else { return None };
        let members = status["members"].as_array()?.clone();
        let is_up_to_date =
            |member: &Value| member["reachable"] == true && member["lag_entries"] == 0;
        let id_and_address = |member: &Value| {
            Some((member["id"].as_u64()?, member["address"].as_str()?.to_string()))
        };
        members
            .iter()
            .all(is_up_to_date)
            .then(|| members.iter().filter_map(id_and_address).collect())
    })
}

fn node_has_recent_heartbeat(cluster: &Cluster) -> bool {
    let node = cluster.json(&["node", "show", "n1"]);
    node["state"] == "Up"
        && node["silent_ms"].as_u64().is_some_and(|heartbeat_age_ms| heartbeat_age_ms < 1_000)
}

#[test]
fn coordinators_find_each_other_after_all_addresses_change() {
    let replicated =
        ReplicatedCluster::add_coordinators_to(Cluster::start(1), "longest_lease_ms = 60000\n");
    let cluster = &replicated.cluster;
    let gate = Gate::new(cluster, "gate");
    let job = gate.submit(cluster, &[]);
    let rank = gate.await_process_of_rank(0);
    let config_file = cluster.dev_path("coordinator.toml").display().to_string();
    let address_command = |args: &[&str]| {
        cluster.yard(&[&["coordinator", "address", "--config", &config_file], args].concat())
    };
    address_command(&[])
        .run_expecting(1)
        .assert_stderr_has(&["the coordinator is running; stop it first"]);

    (1..=3).for_each(|id| cluster.kill(&coordinator_process_name(id)));
    let ports = [(); 3].map(|()| Port::reserve());
    let new_addresses: Vec<String> = ports.iter().map(Port::address).collect();
    for (id, address) in (1..).zip(&new_addresses) {
        set_config_value(cluster, &coordinator_process_name(id), "listen", &format!("{address:?}"));
    }
    // Only one coordinator is given the new addresses, and it sends them to the others. Invalid
    // arguments are rejected. A well-formed but wrong address is accepted, and repeating the
    // command with the right one must override it.
    address_command(&["4=127.0.0.1:1"])
        .run_expecting(1)
        .assert_stderr_has(&["there is no coordinator 4; the coordinators are 1 at"]);
    address_command(&["127.0.0.1"]).run_expecting(1).assert_stderr_has(&["write HOST:PORT"]);
    address_command(&[&new_addresses[1], &format!("2={}", new_addresses[1])])
        .run_expecting(1)
        .assert_stderr_has(&["cannot both be at"]);
    address_command(&["127.0.0.1:1"]).run_ok();
    let other_address_args = [format!("2={}", new_addresses[1]), format!("3={}", new_addresses[2])];
    let result =
        address_command(&[&new_addresses[0], &other_address_args[0], &other_address_args[1]])
            .run_ok();
    result
        .assert_stderr_has(&["coordinator 1 (this one) moved from", "next: yard coordinator run"]);
    let mut coordinators: Vec<Option<RunningCommand>> =
        (1..=3).map(|id| Some(spawn_daemon(cluster, &coordinator_process_name(id)))).collect();
    let _agent = restart_agent_with_addresses(cluster, &new_addresses);
    let mut expected_addresses: Vec<(u64, String)> = (1..).zip(new_addresses.clone()).collect();
    await_true("the Raft log has the new addresses", || {
        await_coordinator_addresses(cluster, &new_addresses[1]) == expected_addresses
    });

    // Only coordinator 3 changes its address, and announces it to the others.
    drop(coordinators[2].take());
    let coordinator_3_port = Port::reserve();
    let listen_value = format!("{:?}", coordinator_3_port.address());
    set_config_value(cluster, &coordinator_process_name(3), "listen", &listen_value);
    let config_file =
        cluster.dev_path(&format!("{}.toml", coordinator_process_name(3))).display().to_string();
    cluster
        .yard(&["coordinator", "address", &coordinator_3_port.address(), "--config", &config_file])
        .run_ok();
    coordinators[2] = Some(spawn_daemon(cluster, &coordinator_process_name(3)));
    expected_addresses[2] = (3, coordinator_3_port.address());
    await_true("the Raft log has the latest address of coordinator 3", || {
        await_coordinator_addresses(cluster, &new_addresses[0]) == expected_addresses
    });

    // The addresses are now replicated, so they survive the loss of the leader.
    let pending_addresses_file = cluster.dev_path("coordinator/moved");
    await_true("the file of pending addresses is removed", || !pending_addresses_file.exists());
    let leader_id =
        cluster.json(&["cluster", "status"])["leader"].as_u64().expect("there is a leader");
    drop(coordinators[usize::try_from(leader_id).expect("the id is small") - 1].take());
    let later_job = cluster.submit(&["--", "true"]);
    assert_eq!(cluster.wait(later_job), 0);
    await_true("the node sends heartbeats", || node_has_recent_heartbeat(cluster));
    assert!(rank.is_alive());
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(job), 0);
    let rank_starts = gate.await_rank_starts(/* rank */ 0, /* count */ 1);
    assert_eq!(rank_starts.len(), 1, "the rank was never restarted");
}

#[test]
fn single_coordinator_keeps_its_nodes_after_its_address_changes() {
    let cluster = Cluster::start_with_short_lease(1);
    let old_address = cluster.port.address();
    let new_port = Port::reserve();
    let new_address = new_port.address();
    cluster.kill(COORDINATOR);
    set_config_value(&cluster, COORDINATOR, "listen", &format!("{new_address:?}"));
    let coordinator = spawn_daemon(&cluster, COORDINATOR);
    let agent = restart_agent_with_addresses(&cluster, std::slice::from_ref(&new_address));
    // The Raft log still has the old address, so the coordinator also advertises that one to
    // agents.
    assert_eq!(await_coordinator_addresses(&cluster, &new_address), [(1, old_address)]);
    let address_flag = ["--address", &new_address];
    await_true("the node renews its lease at the address in its agent's configuration", || {
        let args = [&address_flag[..], &["node", "show", "n1", "-o", "json"]].concat();
        let node = cluster.yard(&args).run_ok().json();
        node["state"] == "Up"
            && node["silent_ms"].as_u64().is_some_and(|heartbeat_age_ms| heartbeat_age_ms < 1_000)
    });
    drop((coordinator, agent));

    let file = cluster.dev_path("coordinator.toml").display().to_string();
    cluster.yard(&["coordinator", "address", &new_address, "--config", &file]).run_ok();
    let _coordinator = spawn_daemon(&cluster, COORDINATOR);
    await_true("the Raft log has the new address", || {
        await_coordinator_addresses(&cluster, &new_address) == [(1, new_address.clone())]
    });
    // Agents and users learn the new address from the cluster.
    let _agent = spawn_daemon(&cluster, "n1");
    await_true("the node sends heartbeats", || node_has_recent_heartbeat(&cluster));
    let job = cluster.submit(&["--", "true"]);
    assert_eq!(cluster.wait(job), 0);
}
