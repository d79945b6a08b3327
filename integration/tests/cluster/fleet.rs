//! Tests with fleets of simulated agents. The benchmarks use the same agents to put load on the
//! coordinators.

use crate::world::{COORDINATOR, Cluster, await_true};
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;
use tokio::runtime::Runtime;
use yard_agent::simulated::SimulatedAgent;
use yard_common::ErrorCode;

/// Starts simulated agents with these names. They run until the returned runtime is dropped.
fn start_agents(cluster: &Cluster, names: impl IntoIterator<Item = String>) -> Runtime {
    let runtime = Runtime::new().expect("a runtime can be created");
    let address = cluster.port.address();
    let directory = cluster.home.path("simulated");
    for name in names {
        let token = cluster.yard(&["node", "invite"]).run_ok().stdout;
        let token = token.trim().parse().expect("the command prints a token");
        let agent = runtime.block_on(SimulatedAgent::join(&address, &token, &name, &directory));
        runtime.spawn(agent.expect("the agent joins").run());
    }
    runtime
}

fn numbered_names(count: u32) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("sim{number}"))
}

#[test]
fn simulated_agents_run_a_large_gang_and_an_array() {
    let cluster = Cluster::start(1);
    // More than 64 nodes (`SHARED_RUNTIME_NODES_MAX`), so that the coordinator serves the later
    // ones on its separate Tokio runtime for agents.
    let _agents = start_agents(&cluster, numbered_names(70));
    for size_flag in ["--nodes=70", "--array=1-100"] {
        // Simulated agents take the duration of a task, in milliseconds, from the suffix of the
        // job's name.
        let job = cluster.submit(&[size_flag, "--name", "short-1", "--gpus", "8", "--", "true"]);
        assert_eq!(cluster.wait(job), 0, "{size_flag}");
    }
}

#[test]
#[ignore = "takes a minute"]
fn a_starved_coordinator_reports_its_overload_and_evicts_only_the_dead_node() {
    let cluster = Cluster::start_with_short_lease(1);
    let _agents = start_agents(&cluster, numbered_names(20));
    let job = cluster.submit(&["--nodes=20", "--gpus", "8", "--", "true"]);
    await_true("the gang runs", || cluster.job(job)["state"] == "Running");
    let doomed_agent = start_agents(&cluster, ["doomed".to_string()]);
    await_true("the last node is up", || {
        cluster.json(&["node", "show", "doomed"])["state"] == "Up"
    });
    let log = || fs::read_to_string(cluster.dev_path("coordinator.log")).unwrap();
    let coordinator = cluster.daemon(COORDINATOR);
    let is_starving = AtomicBool::new(true);
    std::thread::scope(|scope| {
        // Each pause is shorter than `STALL_THRESHOLD_MS` (1 s). After a longer one, the lease
        // grantor would conclude that the coordinator itself had been stopped.
        scope.spawn(|| {
            // The limit lets this thread exit even if the test fails.
            let pause_count_max = 150;
            for _ in (0..pause_count_max).take_while(|_| is_starving.load(Ordering::Relaxed)) {
                coordinator.freeze();
                sleep(Duration::from_millis(700));
                coordinator.thaw();
                sleep(Duration::from_millis(50));
            }
        });
        let overload_code = ErrorCode::CoordinatorOverloaded.to_string();
        await_true("the overload is reported", || log().contains(&overload_code));
        drop(doomed_agent);
        await_true("the dead node is found", || log().contains("marked Lost"));
        is_starving.store(false, Ordering::Relaxed);
    });
    await_true("the overload ends", || log().contains("no longer overloaded"));
    assert_eq!(log().matches("marked Lost").count(), 1, "{}", log());
    assert_eq!(cluster.json(&["node", "show", "doomed"])["state"], "Lost");
    assert_eq!(cluster.job(job)["attempt"], 1);
}
