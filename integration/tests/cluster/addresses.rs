//! Machines get new addresses: coordinators find each other, agents find them, and users too.

use crate::members::{Trio, part};
use crate::world::gate::Gate;
use crate::world::yard::Running;
use crate::world::{COORDINATOR, Cluster, Port, await_some, await_true};
use serde_json::Value;
use std::fs;

/// Replaces a line of a part's settings.
pub(crate) fn set(cluster: &Cluster, part: &str, name: &str, value: &str) {
    let file = cluster.dev(&format!("{part}.toml"));
    let text = fs::read_to_string(&file).expect("a part has settings");
    let kept = text.lines().filter(|line| !line.starts_with(&format!("{name} = ")));
    let text = format!("{name} = {value}\n{}\n", kept.collect::<Vec<_>>().join("\n"));
    fs::write(&file, text).expect("a file can be written");
}

/// Runs a part, as its service would.
fn run(cluster: &Cluster, part: &str) -> Running {
    let file = cluster.dev(&format!("{part}.toml")).display().to_string();
    let daemon = if part.starts_with(COORDINATOR) { COORDINATOR } else { "agent" };
    cluster.yard(&[daemon, "run", "--config", &file]).spawn()
}

/// Starts the agent of a node again, which is told where the coordinators are now.
fn move_agent(cluster: &Cluster, addresses: &[String]) -> Running {
    cluster.kill("n1");
    set(cluster, "n1", "coordinators", &format!("{addresses:?}"));
    run(cluster, "n1")
}

/// The members with their addresses, once one leads and all are up to date.
fn whole(cluster: &Cluster, at: &str) -> Vec<(u64, String)> {
    await_some("all members are there", || {
        let ran = cluster.yard(&["--address", at, "cluster", "status", "-o", "json"]).run();
        let status = if ran.code == 0 { ran.json() } else { return None };
        let members = status["members"].as_array()?.clone();
        let fine = |member: &Value| member["reachable"] == true && member["lag_entries"] == 0;
        let address = |member: &Value| {
            Some((member["id"].as_u64()?, member["address"].as_str()?.to_string()))
        };
        members.iter().all(fine).then(|| members.iter().filter_map(address).collect())
    })
}

fn is_heard(cluster: &Cluster) -> bool {
    let node = cluster.json(&["node", "show", "n1"]);
    node["state"] == "Up" && node["silent_ms"].as_u64().is_some_and(|silent_ms| silent_ms < 1_000)
}

#[test]
fn coordinators_that_move_together_find_each_other() {
    let trio = Trio::around(Cluster::start(1), "longest_lease_ms = 60000\n");
    let cluster = &trio.cluster;
    let gate = Gate::new(cluster, "moved");
    let job = gate.submit(cluster, &[]);
    let rank = gate.only_process(0);
    let file = cluster.dev("coordinator.toml").display().to_string();
    let address = |words: &[&str]| {
        cluster.yard(&[&["coordinator", "address", "--config", &file], words].concat())
    };
    address(&[]).exits(1).says(&["the coordinator is running; stop it first"]);

    (1..=3).for_each(|id| cluster.kill(&part(id)));
    let ports = [(); 3].map(|()| Port::reserve());
    let new: Vec<String> = ports.iter().map(Port::address).collect();
    for (id, at) in (1..).zip(&new) {
        set(cluster, &part(id), "listen", &format!("{at:?}"));
    }
    // One is told, and tells the others. The last word counts.
    address(&["4=127.0.0.1:1"])
        .exits(1)
        .says(&["there is no coordinator 4; the coordinators are 1 at"]);
    address(&["127.0.0.1"]).exits(1).says(&["write HOST:PORT"]);
    address(&[&new[1], &format!("2={}", new[1])]).exits(1).says(&["cannot both be at"]);
    address(&["127.0.0.1:1"]).ok();
    let others = [format!("2={}", new[1]), format!("3={}", new[2])];
    let told = address(&[&new[0], &others[0], &others[1]]).ok();
    told.says(&["coordinator 1 (this one) moved from", "next: yard coordinator run"]);
    let mut running: Vec<Option<Running>> =
        (1..=3).map(|id| Some(run(cluster, &part(id)))).collect();
    let _agent = move_agent(cluster, &new);
    let mut expected: Vec<(u64, String)> = (1..).zip(new.clone()).collect();
    await_true("the log names the new addresses", || whole(cluster, &new[1]) == expected);

    // One moves alone, and tells the others by itself.
    running[2].take();
    let alone = Port::reserve();
    set(cluster, &part(3), "listen", &format!("{:?}", alone.address()));
    let file = cluster.dev(&format!("{}.toml", part(3))).display().to_string();
    cluster.yard(&["coordinator", "address", &alone.address(), "--config", &file]).ok();
    running[2] = Some(run(cluster, &part(3)));
    expected[2].1 = alone.address();
    await_true("the log names its new address", || whole(cluster, &new[0]) == expected);

    // From now on everybody knows, whoever leads.
    await_true("the file is gone", || !cluster.dev("coordinator/moved").exists());
    let leader = cluster.json(&["cluster", "status"])["leader"].as_u64().expect("one leads");
    running[usize::try_from(leader).expect("it is small") - 1].take();
    let after = cluster.submit(&["--", "true"]);
    assert_eq!(cluster.wait(after), 0);
    await_true("the node is heard", || is_heard(cluster));
    assert!(rank.lives());
    gate.open(0);
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(gate.starts(0, 1).len(), 1, "it ran on");
}

#[test]
fn a_coordinator_that_moves_alone_keeps_its_nodes() {
    let cluster = Cluster::start_with_short_lease(1);
    let old = cluster.port.address();
    let port = Port::reserve();
    let new = port.address();
    cluster.kill(COORDINATOR);
    set(&cluster, COORDINATOR, "listen", &format!("{new:?}"));
    let coordinator = run(&cluster, COORDINATOR);
    let agent = move_agent(&cluster, std::slice::from_ref(&new));
    // The log names the old address, which agents hear as well.
    assert_eq!(whole(&cluster, &new), [(1, old)]);
    let at = ["--address", &new];
    await_true("the node renews its lease where its settings say", || {
        let words = [&at[..], &["node", "show", "n1", "-o", "json"]].concat();
        let node = cluster.yard(&words).ok().json();
        node["state"] == "Up" && node["silent_ms"].as_u64().is_some_and(|ms| ms < 1_000)
    });
    drop((coordinator, agent));

    let file = cluster.dev("coordinator.toml").display().to_string();
    cluster.yard(&["coordinator", "address", &new, "--config", &file]).ok();
    let _coordinator = run(&cluster, COORDINATOR);
    await_true("the log has it", || whole(&cluster, &new) == [(1, new.clone())]);
    // Agents and users learn it from the cluster.
    let _agent = run(&cluster, "n1");
    await_true("the node is heard", || is_heard(&cluster));
    let job = cluster.submit(&["--", "true"]);
    assert_eq!(cluster.wait(job), 0);
}
