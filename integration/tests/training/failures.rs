//! Diagnoses the failures of real PyTorch gangs with Gloo.

use super::{path_in_crate, python_bin_dir, wait_until};
use crate::world::Cluster;
use serde_json::Value;

const TWO_RANKS: &str = "nodes: 2\nlaunch: torch";
const FOUR_RANKS: &str = "nodes: 2\nranks_per_node: 2\nlaunch: torch";
const FOUR_RANKS_ON_ONE_NODE: &str = "ranks_per_node: 4\nlaunch: torch";
const TORCHRUN: &str = "nodes: 2\nlaunch: torchrun";

/// Runs `failing.py` until its job has finished, and returns the job's id and the JSON of
/// `yard show`. `shape` is one of the constants above. `fault` selects how rank 1 fails: `sleep`,
/// `cuda` or `value`.
fn run_gang(cluster: &Cluster, shape: &str, fault: &str, auto_resume: bool) -> (String, Value) {
    let python = python_bin_dir().join("python");
    let program = path_in_crate("tests/training/failing.py");
    let launcher =
        if shape == TORCHRUN { "-m, torch.distributed.run, --nproc-per-node=2, " } else { "" };
    let spec = format!(
        "resources: {{ cpus: 0.2, memory: 2GiB }}\n{shape}\nauto_resume: {auto_resume}\n\
         command: [{python:?}, {launcher}{program:?}, {fault}]\n"
    );
    let job = cluster.yard(&["submit", "-"]).input(&spec).run_ok().stdout.trim().to_string();
    let mut shown = Value::Null;
    wait_until("the job has finished", /* poll_interval_ms */ 500, || {
        shown = cluster.json(&["show", &job]);
        shown["state"] == "Failed" || shown["state"] == "Succeeded"
    });
    (job, shown)
}

#[test]
#[ignore = "slow: needs PyTorch"]
fn a_timeout_names_the_awaited_rank_and_its_line() {
    for shape in [TWO_RANKS, FOUR_RANKS, FOUR_RANKS_ON_ONE_NODE, TORCHRUN] {
        // Each shape gets a new cluster, because a node that is repeatedly the culprit is cordoned.
        let cluster = Cluster::start(2);
        let (job, shown) = run_gang(&cluster, shape, "sleep", /* auto_resume */ false);
        assert!(shown["state"] == "Failed" && shown["attempt"] == 1, "{shown:#}");
        let why = cluster.yard(&["why", &job]).run_ok();
        assert!(why.stdout.contains("while it waited for rank 1 on"), "{shape}: {why}");
        // The report must not blame the user ("yours"), since a node can cause a timeout too.
        assert!(!why.stdout.contains("yours"), "{shape}: {why}");
        assert!(why.stdout.contains("Timed out waiting"), "{shape}: {why}");
        // `torchrun` stops its workers before their stacks can be sampled.
        let has_line = why.stdout.contains("in load_batch at failing.py:19");
        assert!(has_line || shape == TORCHRUN, "{shape}: {why}");
        let culprit = &cluster.json(&["why", &job])["failure"]["diagnosis"]["culprit"];
        assert!(culprit["function"].is_null() || culprit["function"] == "load_batch", "{culprit}");
        // The culprit is rank 1, which is on the first node unless each node has only one rank.
        let culprit_node_index = usize::from(shape == TWO_RANKS);
        assert_eq!(
            culprit["node"], shown["attempts"][0]["shares"][culprit_node_index]["node"],
            "{shape}"
        );
    }
}

#[test]
#[ignore = "slow: needs PyTorch"]
fn auto_resume_restarts_after_a_timeout_or_a_cuda_error_but_not_after_a_value_error() {
    for shape in [TWO_RANKS, FOUR_RANKS, TORCHRUN] {
        // Each shape gets a new cluster, because a node that is repeatedly the culprit is cordoned.
        let cluster = Cluster::start(2);
        for (fault, kind, state, attempt_count) in [
            ("sleep", "CollectiveTimeout", "Succeeded", 2),
            ("cuda", "Gpu", "Succeeded", 2),
            ("value", "Program", "Failed", 1),
        ] {
            let (_, shown) = run_gang(&cluster, shape, fault, /* auto_resume */ true);
            assert!(shown["state"] == state && shown["attempt"] == attempt_count, "{shown:#}");
            let attempts = shown["attempts"].as_array().expect("the job has attempts");
            let first_attempt = attempts.iter().find(|attempt| attempt["attempt"] == 1).unwrap();
            let diagnosis = &first_attempt["diagnosis"];
            assert!(diagnosis["kind"] == kind && diagnosis["culprit"]["rank"] == 1, "{shown:#}");
            assert_eq!(diagnosis["step"], 19, "{shape}: {fault}");
        }
    }
}
