//! Gangs that lose nodes, with real agents: repair, spare nodes, and elastic resizing.

use crate::world::process::{Process, await_pids};
use crate::world::{Cluster, await_some, await_true};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};

/// The script of each rank. It writes its process id and the world size into the control directory
/// `$DIR`, ignores SIGTERM, and runs until it is killed. Rank 0 also reports checkpoints while the
/// file `save` exists there, and fails once the file `fail` exists, like a rank that has lost a
/// peer.
const RANK_SCRIPT: &str = r#"trap '' TERM
echo $WORLD_SIZE > $DIR/world.$YARD_ATTEMPT.$RANK; echo $$ > $DIR/pid.$YARD_ATTEMPT.$RANK
while sleep 0.05; do
  if [ $RANK = 0 ] && rm $DIR/fail 2> /dev/null; then exit 1; fi
  if [ $RANK = 0 ] && [ -e $DIR/save ]; then yard report --checkpoint $DIR --step 1; fi
done"#;

/// Submits a job that runs [`RANK_SCRIPT`]. Returns its id and its control directory.
fn submit(cluster: &Cluster, flags: &[&str]) -> (String, PathBuf) {
    let control_directory = cluster.home.path("control");
    fs::create_dir(&control_directory).expect("the disk has space");
    let directory_variable = format!("DIR={}", control_directory.display());
    let common_flags = ["--set", "launch=torch", "--env", &directory_variable];
    let job = cluster.submit(&[flags, &common_flags, &["--", "bash", "-c", RANK_SCRIPT]].concat());
    (job.to_string(), control_directory)
}

/// Waits until `count` ranks of an attempt run, checks that their world size is `count`, and
/// returns their processes.
fn await_ranks(control_directory: &Path, attempt: u32, count: u32) -> Vec<Process> {
    let await_rank = |rank| {
        let pid = await_pids(&control_directory.join(format!("pid.{attempt}.{rank}")), 1)[0];
        let world_size =
            fs::read_to_string(control_directory.join(format!("world.{attempt}.{rank}")));
        assert_eq!(
            world_size.expect("the size is written before the pid").trim(),
            count.to_string()
        );
        Process::find(pid).expect("the rank runs")
    };
    (0..count).map(await_rank).collect()
}

fn await_attempt(cluster: &Cluster, job: &str, number: u32) -> Value {
    await_some("the attempt is known", || {
        let attempts = cluster.json(&["show", job, "--attempts"]);
        attempts["items"].as_array()?.iter().find(|item| item["attempt"] == number).cloned()
    })
}

fn node_names(attempt: &Value) -> Vec<String> {
    let assignments = attempt["shares"].as_array().expect("an attempt has assignments").iter();
    assignments.map(|assignment| assignment["node"].as_str().expect("a name").to_string()).collect()
}

fn assert_prints(cluster: &Cluster, args: &[&str], part: &str) {
    let result = cluster.yard(args).run_ok();
    assert!(result.stdout.contains(part), "{result}");
}

/// Simulates a power failure of a node. It kills the agent before the shim and the rank, so that
/// their exits are not reported.
fn switch_off(cluster: &Cluster, node: &str, rank: Process) {
    let shim = rank.shim();
    cluster.kill(node);
    shim.kill();
    rank.kill();
}

/// Simulates a power failure of a node, and confirms it, so that the cluster does not wait for the
/// node's lease to expire.
pub(crate) fn lose_node(cluster: &Cluster, node: &str, rank: Process) {
    switch_off(cluster, node, rank);
    // The command is refused until the node has missed heartbeats, and is no longer `Up`.
    await_true("the cluster accepts the confirmation", || {
        cluster.yard(&["node", "confirm-dead", node, "--yes"]).run().exit_code == 0
    });
}

/// Waits until a job's first attempt has a spare other than `former_spare`. Returns the names of
/// the attempt's first node and of that spare.
pub(crate) fn await_spare(cluster: &Cluster, job: u64, former_spare: &str) -> (String, String) {
    await_some("the attempt has a spare", || {
        let attempt = await_attempt(cluster, &job.to_string(), 1);
        let spare = attempt["spares"][0].as_str().filter(|spare| *spare != former_spare)?;
        Some((node_names(&attempt).remove(0), spare.to_string()))
    })
}

/// How many lines of an agent's log contain `text`.
pub(crate) fn count_log_lines(cluster: &Cluster, node: &str, text: &str) -> usize {
    let log = fs::read_to_string(cluster.dev_path(&format!("{node}.log")));
    log.expect("the agent has a log").lines().filter(|line| line.contains(text)).count()
}

#[test]
fn gang_that_loses_two_of_four_nodes_restarts_on_the_survivors_a_spare_and_a_free_node() {
    let cluster = Cluster::start_with_short_lease(6);
    let gang_flags = ["--nodes", "4", "--set", "spares=1", "--set", "exclusive=true"];
    // The ranks ignore SIGTERM, so a repair that waited for this grace period would take too long.
    let (job, control_directory) =
        submit(&cluster, &[&gang_flags[..], &["--set", "stop.grace=90s"]].concat());
    let first_attempt_ranks = await_ranks(&control_directory, 1, 4);
    let first_attempt = await_attempt(&cluster, &job, 1);
    let spare = first_attempt["spares"][0].as_str().expect("the attempt has a spare");
    assert_prints(&cluster, &["node", "show", spare], &format!("spare of job {job}"));
    assert_prints(&cluster, &["why", &job], &format!("spares: {spare}"));
    // A waiting job with a higher priority must not get the nodes that the repair needs.
    let urgent_args = ["--nodes", "2", "--priority", "5", "--set", "exclusive=true", "--", "true"];
    let urgent_job = cluster.submit(&urgent_args);
    let old_nodes = node_names(&first_attempt);
    for node_index in [1, 2] {
        switch_off(&cluster, &old_nodes[node_index], first_attempt_ranks[node_index]);
    }
    fs::write(control_directory.join("fail"), "").expect("the disk has space");
    await_ranks(&control_directory, 2, 4);
    assert!(
        !first_attempt_ranks[3].is_alive(),
        "the hung rank is killed before the next attempt begins"
    );
    let new_nodes = node_names(&await_attempt(&cluster, &job, 2));
    assert_eq!(
        [&new_nodes[0], &new_nodes[1], &new_nodes[3]],
        [&old_nodes[0], spare, &old_nodes[3]]
    );
    let ended_attempt = await_attempt(&cluster, &job, 1);
    assert!(ended_attempt["cause"].to_string().contains("NodeLost"), "{ended_attempt}");
    assert_eq!(node_names(&ended_attempt), old_nodes, "a spare ran no rank");
    assert_eq!(cluster.job(urgent_job)["state"], "Queued");
}

#[test]
fn elastic_gang_resumes_with_fewer_nodes_and_grows_at_a_checkpoint() {
    let cluster = Cluster::start_with_short_lease(3);
    let elastic_flags = ["--nodes", "2..4", "--set", "regrow_after=3s", "--set", "stop.grace=0s"];
    let checkpoint_dir_field = format!("checkpoint.dir={}", cluster.home.path("control").display());
    let checkpoint_flags = ["--set", &checkpoint_dir_field, "--set", "checkpoint.notice=0s"];
    // An elastic job starts on whichever nodes are ready, so first run a job that needs all three.
    let warm_up_args =
        [&checkpoint_flags[..], &["--nodes", "3", "--set", "launch=torch", "--", "true"]].concat();
    assert_eq!(cluster.wait(cluster.submit(&warm_up_args)), 0);
    let (job, control_directory) =
        submit(&cluster, &[&elastic_flags[..], &checkpoint_flags].concat());
    await_ranks(&control_directory, 1, 3);
    let old_nodes = node_names(&await_attempt(&cluster, &job, 1));
    cluster.yard(&["node", "drain", &old_nodes[1], "--deadline", "0s", "--reason", "fan"]).run_ok();
    let waiting_message = "it has 2 of 3 nodes, and needs 1 more";
    // On a busy machine, the job may stop waiting before the first `yard why`.
    await_true("`yard why` explains the wait", || {
        cluster.yard(&["why", &job]).run_ok().stdout.contains(waiting_message)
            || control_directory.join("pid.2.0").exists()
    });
    await_ranks(&control_directory, 2, 2);
    assert_eq!(
        node_names(&await_attempt(&cluster, &job, 2)),
        [old_nodes[0].clone(), old_nodes[2].clone()]
    );
    cluster.yard(&["node", "undrain", &old_nodes[1]]).run_ok();
    fs::write(control_directory.join("save"), "").expect("the disk has space");
    await_ranks(&control_directory, 3, 3);
    assert!(await_attempt(&cluster, &job, 2)["cause"].to_string().contains("Resized"));
    assert_prints(&cluster, &["show", &job, "--attempts"], "NODES");
}
