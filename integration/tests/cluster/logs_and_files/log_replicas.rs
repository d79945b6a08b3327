//! Log replicas: the coordinators serve the head and tail of a rank's log after its node is lost.
//!
//! A coordinator stores a replica of stdout as `copies/JOB.TASK.ATTEMPT.RANK.out`.

use super::await_log_file;
use crate::exit_code;
use crate::world::gate::Gate;
use crate::world::network::Network;
use crate::world::process;
use crate::world::trio::{COORDINATOR_IDS, COORDINATOR_PORT, NODE_MACHINE, Trio, TrioOptions};
use crate::world::{Cluster, SMALL_JOB, await_true};
use std::path::Path;

/// The offset, in a replica file, of the low byte of the log stream's final size. The file's header
/// records that size once the stream has ended.
const FINAL_SIZE_OFFSET: usize = 64;

/// Waits until a coordinator's replica of the stdout of a job's first rank contains `expected`.
fn await_replica_containing(data_directory: &Path, job: u64, expected: &[u8]) {
    let replica = data_directory.join(format!("copies/{job}.0.1.0.out"));
    await_true("the coordinator has a replica", || {
        let bytes = std::fs::read(&replica).unwrap_or_default();
        bytes.windows(expected.len()).any(|window| window == expected)
    });
}

#[test]
fn logs_of_a_task_range_skip_the_tasks_whose_logs_were_lost() {
    let cluster = Cluster::start_with_short_lease(1);
    let job = cluster.submit(&["--array", "0-3", "--", "sh", "-c", "echo task$YARD_TASK_INDEX"]);
    assert_eq!(cluster.wait(job), 0);
    let replica_path = |task| cluster.dev_path(&format!("coordinator/copies/{job}.{task}.1.0.out"));
    let final_size = "task0\n".len() as u8;
    await_true("all replicas record their final size", || {
        (0..4).all(|task| {
            std::fs::read(replica_path(task))
                .is_ok_and(|bytes| bytes.get(FINAL_SIZE_OFFSET) == Some(&final_size))
        })
    });
    cluster.kill("n1");
    await_true("the node is Lost", || cluster.json(&["node", "show", "n1"])["state"] == "Lost");
    for task in [0, 2] {
        std::fs::remove_file(replica_path(task)).expect("the replica exists");
    }
    // The range deliberately exceeds the array, whose last index is 3.
    let logs =
        cluster.yard(&["logs", &format!("{job}[0-5]")]).run_expecting(exit_code::UNREACHABLE);
    assert_eq!(logs.stdout, "task1\ntask3\n");
    logs.assert_stderr_has(&["node n1 is lost", "cannot read the logs of 2 of the selected tasks"]);
    // A note names the first index that does not exist, and counts the tasks that do.
    logs.assert_stderr_has(&["does not have, such as 4", "selects 4 of its tasks"]);
}

#[test]
fn head_and_tail_of_a_log_survive_the_loss_of_its_node() {
    let cluster = Cluster::start_with_short_lease(2);
    // The job runs until the test opens this gate.
    let gate = Gate::new(&cluster, "moved");
    // The 900,000 lines take 6.2 MB, which is more than the replicated head and tail together.
    let script = format!("[ $YARD_ATTEMPT = 1 ] && seq 900000; echo ready; {}", gate.script());
    let job = cluster.submit(&["--", "bash", "-c", &script]);
    let rank = 0;
    gate.await_rank_starts(rank, /* count */ 1);
    let allocated_nodes = &cluster.job(job)["nodes_held"];
    let node = allocated_nodes[0].as_str().expect("a node").to_string();
    await_log_file(&cluster, &node, job, "0.out");
    await_replica_containing(&cluster.dev_path(crate::world::COORDINATOR), job, b"900000\nready\n");
    // A second job finishes on the same node before the loss. Its replica is complete, so its logs
    // must be served without a warning.
    let node_selector = format!("place.only_nodes={node}");
    let finished_job = cluster.submit(&["--set", &node_selector, "--", "echo", "done"]);
    let replica_path = cluster.dev_path(&format!("coordinator/copies/{finished_job}.0.1.0.out"));
    let final_size = "done\n".len() as u8;
    await_true("the replica records the final size of its stream", || {
        std::fs::read(&replica_path)
            .is_ok_and(|bytes| bytes.get(FINAL_SIZE_OFFSET) == Some(&final_size))
    });
    // Simulate the loss of the machine, including the logs on its disk.
    cluster.kill(&node);
    let node_directory = cluster.dev_path(&node);
    for process in process::processes_mentioning_path(&node_directory) {
        process.kill();
    }
    std::fs::rename(node_directory.join("logs"), cluster.home.path("gone"))
        .expect("the directory can be renamed");
    gate.await_rank_starts(rank, /* count */ 2);
    let logs = cluster.yard(&["logs", &job.to_string(), "--attempt", "1"]).run_ok();
    logs.assert_stderr_has(&["the node is unreachable", "bytes of rank 0 are missing"]);
    assert_eq!(logs.stderr.matches("may be incomplete").count(), 1, "{}", logs.stderr);
    let complete_logs = cluster.yard(&["logs", &finished_job.to_string()]).run_ok();
    assert_eq!((complete_logs.stdout.as_str(), complete_logs.stderr.as_str()), ("done\n", ""));
    assert!(logs.stdout.starts_with("1\n2\n3\n"), "{}", &logs.stdout[..100]);
    assert!(logs.stdout.ends_with("\n899999\n900000\nready\n"));
    let head_bytes = 256 << 10;
    let tail_bytes = 4 << 20;
    // The tolerance of 16 bytes allows for the partial lines at the edges of the gap.
    assert!(logs.stdout.len() >= head_bytes + tail_bytes - 16, "{} bytes", logs.stdout.len());
    let last_lines =
        cluster.yard(&["logs", &job.to_string(), "--attempt", "1", "--tail", "2"]).run_ok();
    assert_eq!(last_lines.stdout, "900000\nready\n");
    // The logs of the current attempt are read from its own node.
    assert_eq!(cluster.yard(&["logs", &job.to_string()]).run_ok().stdout, "ready\n");
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(job), 0);
    // Restart the agent, so that it kills the remaining processes of the first attempt.
    cluster.start_stopped_daemons();
    await_true("the node is up", || cluster.json(&["node", "show", &node])["state"] == "Up");
}

/// The test needs root only to partition the network.
#[test]
fn every_coordinator_serves_the_replicas_of_a_partitioned_node_as_root() {
    let mut cluster = Trio::start(TrioOptions { has_node: true, ..TrioOptions::default() });
    let gate = Gate::in_home(&cluster.home, "cut");
    let script = format!("echo first; echo last; {}", gate.script());
    let args = [&["submit"][..], &SMALL_JOB, &["--", "bash", "-c", &script]].concat();
    let job = cluster.yard(&args).run_ok().stdout.trim().to_string();
    gate.await_rank_starts(/* rank */ 0, /* count */ 1);
    let has_replica = |coordinator_id: &u8| {
        let replica = cluster.data_dir(*coordinator_id).join(format!("copies/{job}.0.1.0.out"));
        std::fs::read(replica).unwrap_or_default().windows(5).any(|window| window == b"last\n")
    };
    await_true("two coordinators have a replica", || {
        COORDINATOR_IDS.iter().filter(|coordinator_id| has_replica(coordinator_id)).count() == 2
    });
    // The partition looks like a power failure: the node does not answer, and closes no connection.
    for coordinator_id in COORDINATOR_IDS {
        cluster.network.block_one_way(NODE_MACHINE, coordinator_id);
        cluster.network.block_one_way(coordinator_id, NODE_MACHINE);
    }
    let log_follower = cluster.yard(&["logs", &job, "--attempt", "1", "-f"]).spawn();
    await_true("the node is Lost", || {
        let node_result = cluster.yard(&["node", "show", "n1", "-o", "json"]).run();
        node_result.exit_code == 0 && node_result.json()["state"] == "Lost"
    });
    for coordinator_id in COORDINATOR_IDS {
        let address = format!("{}:{COORDINATOR_PORT}", Network::address(coordinator_id));
        let result =
            cluster.yard(&["logs", &job, "--attempt", "1", "--address", &address]).run_ok();
        assert_eq!(result.stdout, "first\nlast\n", "coordinator {coordinator_id}: {result}");
        result.assert_stderr_has(&["the node is unreachable"]);
    }
    let result = log_follower.wait();
    assert_eq!((result.exit_code, result.stdout.as_str()), (0, "first\nlast\n"), "{result}");
    // A restarted coordinator can still find the replicas of the first attempt.
    let restarted_id = 1;
    cluster.kill(restarted_id);
    cluster.restart(restarted_id);
    cluster.await_caught_up();
    let address = format!("{}:{COORDINATOR_PORT}", Network::address(restarted_id));
    let result = cluster.yard(&["logs", &job, "--attempt", "1", "--address", &address]).run_ok();
    assert_eq!(result.stdout, "first\nlast\n", "{result}");
    // After the partition heals, the node kills the first attempt, and runs the next.
    for coordinator_id in COORDINATOR_IDS {
        cluster.network.unblock_one_way(NODE_MACHINE, coordinator_id);
        cluster.network.unblock_one_way(coordinator_id, NODE_MACHINE);
    }
    gate.open_with_exit_code(0);
    cluster.yard(&["wait", &job, "--timeout", "1m"]).run_ok();
    await_true("no shim is left", || {
        std::fs::read_dir(cluster.home.path("agent/shims"))
            .is_ok_and(|mut entries| entries.next().is_none())
    });
}
