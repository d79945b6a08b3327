//! Agent crashes: the ranks keep running, and no exit code is lost.
//!
//! A [`Gate`] keeps a job's ranks running until the test opens it with their exit code.

use crate::world::gate::Gate;
use crate::world::{COORDINATOR, Cluster, await_true};
use std::time::{Duration, Instant};

/// Half of the test cluster's lease. A recovery within this time shows that a restarted agent does
/// not wait for its old lease to expire.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(30);

#[test]
fn killed_agent_loses_no_rank_and_no_exit_code() {
    let cluster = Cluster::start(2);
    let long_gate = Gate::new(&cluster, "long");
    let long_job = long_gate.submit(&cluster, &["--nodes", "2"]);
    let long_ranks = [0, 1].map(|rank| long_gate.await_process_of_rank(rank));
    for (node, exit_code) in [("n1", 21), ("n2", 22)] {
        let gate = Gate::new(&cluster, node);
        let node_selector = format!("place.only_nodes=[{node}]");
        let short_job = gate.submit(&cluster, &["--set", &node_selector]);
        let rank = gate.await_process_of_rank(0);
        cluster.kill(node);
        gate.open_with_exit_code(exit_code);
        rank.await_exit();
        assert_eq!(
            cluster.job(short_job)["cause"],
            serde_json::Value::Null,
            "the exit must not be reported yet"
        );

        let restarted_at = Instant::now();
        cluster.start_stopped_daemons();
        assert_eq!(cluster.wait(short_job), i32::from(exit_code), "the exit code must survive");
        let recovery_time = restarted_at.elapsed();
        eprintln!("{node} recovered after {recovery_time:?}");
        assert!(recovery_time < RECOVERY_TIME_MAX, "{node} recovered after {recovery_time:?}");
        assert_eq!(
            gate.await_rank_starts(/* rank */ 0, /* count */ 1).len(),
            1,
            "the rank must not restart"
        );
        await_true(&format!("{node} is up"), || {
            cluster.json(&["node", "show", node])["state"] == "Up"
        });
        assert_eq!(
            [0, 1].map(|rank| long_gate.await_process_of_rank(rank)),
            long_ranks,
            "the long job's ranks must not be replaced"
        );
    }
    // Both nodes accept new work.
    let args = ["run", "--nodes", "2", "--cpus", "0.1", "--memory", "32MiB", "--", "true"];
    cluster.yard(&args).run_ok();
    assert_eq!(cluster.job(long_job)["state"], "Running");
    long_gate.open_with_exit_code(33);
    assert_eq!(cluster.wait(long_job), 33);
    assert_eq!(cluster.job(long_job)["attempt"], 1);
}

#[test]
fn ranks_survive_when_all_daemons_are_killed_together() {
    let cluster = Cluster::start(2);
    let long_gate = Gate::new(&cluster, "long");
    let long_job = long_gate.submit(&cluster, &["--nodes", "2"]);
    let long_ranks = [0, 1].map(|rank| long_gate.await_process_of_rank(rank));
    let short_gate = Gate::new(&cluster, "short");
    let short_job = short_gate.submit(&cluster, &[]);
    let short_rank = short_gate.await_process_of_rank(0);
    let daemons = [COORDINATOR, "n1", "n2"].map(|daemon| cluster.daemon(daemon));
    for daemon in daemons {
        daemon.kill();
    }
    for daemon in daemons {
        daemon.await_exit();
    }
    short_gate.open_with_exit_code(19);
    short_rank.await_exit();
    cluster.start_stopped_daemons();
    assert_eq!(cluster.wait(short_job), 19);
    assert_eq!(
        short_gate.await_rank_starts(/* rank */ 0, /* count */ 1).len(),
        1,
        "the rank must not restart"
    );
    assert_eq!(
        [0, 1].map(|rank| long_gate.await_process_of_rank(rank)),
        long_ranks,
        "the long job's ranks must not be replaced"
    );
    long_gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(long_job), 0);
    assert_eq!(cluster.job(long_job)["attempt"], 1);
}

#[test]
fn node_whose_agent_stays_down_is_marked_lost() {
    let cluster = Cluster::start_with_short_lease(2);
    let gate = Gate::new(&cluster, "moved");
    let job = gate.submit(&cluster, &[]);
    let rank = gate.await_process_of_rank(0);
    // `nodes_held` lists the nodes that are allocated to the job.
    let node = cluster.job(job)["nodes_held"][0].as_str().expect("a node").to_string();
    cluster.kill(&node);
    // When the lease expires, the job is retried on the other node. The old rank keeps running:
    // its node has no agent to stop it, and its shim kills it only after the fence time.
    gate.await_rank_starts(/* rank */ 0, /* count */ 2);
    assert!(rank.is_alive(), "a rank without its agent must not be fenced yet");
    let node_json = cluster.json(&["node", "show", &node]);
    assert_eq!(node_json["state"], "Lost", "{node_json}");
    // The restarted agent learns that the attempt was replaced, and kills the old rank.
    cluster.start_stopped_daemons();
    rank.await_exit();
    await_true("the node is up", || cluster.json(&["node", "show", &node])["state"] == "Up");
    gate.open_with_exit_code(6);
    assert_eq!(cluster.wait(job), 6);
    let attempts = cluster.json(&["show", &job.to_string(), "--attempts"]);
    // Attempts are listed newest first.
    let first_attempt =
        attempts["items"].as_array().and_then(|items| items.last()).expect("attempts");
    assert_eq!(first_attempt["cause"]["kind"], "NodeLost", "{attempts}");
}
