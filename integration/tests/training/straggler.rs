//! `yard why` names the slow rank of a PyTorch gang, and none in a balanced gang.

use super::{path_in_crate, python_bin_dir};
use crate::world::{Cluster, await_true};
use std::fs;

/// When the logs show this training step, the nodes have recognized the rhythm of the job's
/// progress.
const SETTLED_STEP: &str = "step 70";

/// Submits straggler.py, waits for `SETTLED_STEP`, and returns the job's id. `slow_rank` is the
/// number of the rank to slow down, or `none`.
fn start_gang(cluster: &Cluster, slow_rank: &str) -> String {
    let rank_file = cluster.home.path(&format!("slow-{slow_rank}"));
    fs::write(&rank_file, slow_rank).expect("a file can be written");
    let python = python_bin_dir().join("python");
    let program = path_in_crate("tests/training/straggler.py");
    let spec = format!(
        "resources: {{ cpus: 0.2, memory: 1GiB }}\nnodes: 2\nranks_per_node: 2\n\
         launch: torch\ncommand: [{python:?}, {program:?}, {rank_file:?}]\n"
    );
    let job = cluster.yard(&["submit", "-"]).input(&spec).run_ok().stdout.trim().to_string();
    for step in ["step 1", SETTLED_STEP] {
        await_true(step, || cluster.yard(&["logs", &job]).run().stdout.contains(step));
    }
    job
}

#[test]
#[ignore = "slow: needs PyTorch"]
fn why_names_the_straggler_and_reuses_the_measurement() {
    let cluster = Cluster::start(2);
    let job = start_gang(&cluster, "3");
    let why = cluster.yard(&["why", &job]).run_ok();
    assert!(why.stdout.contains("straggler: rank 3 on n2 in augment at straggler.py:13"), "{why}");
    let measured_at =
        || cluster.json(&["why", &job])["progress"]["straggler"]["at_wall_ms"].clone();
    let first_measured_at = measured_at();
    assert!(first_measured_at.is_number());
    assert_eq!(measured_at(), first_measured_at);
    assert_eq!(cluster.json(&["show", &job])["attempt"], 1);
    cluster.yard(&["cancel", &job]).run_ok();

    let balanced_job = start_gang(&cluster, "none");
    let why = cluster.yard(&["why", &balanced_job]).run_ok();
    assert!(!format!("{}{}", why.stdout, why.stderr).contains("straggler:"), "{why}");
}
