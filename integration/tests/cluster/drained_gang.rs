//! When one of a gang's nodes is drained, its ranks may save their state and exit with 0. The job
//! must then run again, and not be reported as `Succeeded`. This holds even if the `chief` role,
//! whose exit code decides the result, is on another node.

use crate::world::{Cluster, await_some, await_true};
use std::fs;

/// A rank that gets `SIGTERM` or a checkpoint request creates a stop file. All ranks then exit with
/// 0.
const RANK_SCRIPT: &str = r#"stop=$SHARED_DIR/stop.$YARD_ATTEMPT
trap 'touch $stop' TERM
echo $YARD_NODE_NAME > $SHARED_DIR/$YARD_ROLE.$YARD_ATTEMPT.$YARD_NODE_NAME
until [ -e $stop ] || [ -e $SHARED_DIR/done ]; do
  sleep 0.005
  if [ -e "$YARD_CHECKPOINT_REQUEST" ]; then touch $stop; fi
done
touch $SHARED_DIR/exited.$YARD_ROLE.$YARD_ATTEMPT
"#;

#[test]
fn a_gang_that_saves_and_exits_because_a_worker_was_drained_runs_again() {
    // `scripts/test --all` sets this variable.
    let is_slow_test_tier = std::env::var_os("YARD_ALL_MOMENTS").is_some();
    let drain_count = if is_slow_test_tier { 200 } else { 4 };
    let cluster = Cluster::start(2);
    let shared_dir = cluster.home.work_dir();
    fs::write(shared_dir.join("rank.sh"), RANK_SCRIPT).expect("a file can be written");
    let role_fields = "command: exec bash rank.sh, resources: {cpus: 0.1, memory: 32MiB}";
    let job_file = format!(
        "env: {{SHARED_DIR: {shared_dir:?}}}\ncheckpoint: {{dir: {shared_dir:?}}}\nroles:\n\
         - {{name: chief, {role_fields}}}\n\
         - {{name: worker, nodes: 2, decides: false, {role_fields}}}\n"
    );
    fs::write(shared_dir.join("job.yaml"), job_file).expect("a file can be written");
    let job =
        cluster.yard(&["submit", "job.yaml"]).run_ok().stdout.trim().parse().expect("a job id");
    // Waits until all ranks of an attempt run, and returns the chief's node and the other node.
    let await_attempt = |attempt: u32| {
        await_some("the next attempt runs", || {
            assert_ne!(cluster.job(job)["state"], "Succeeded", "before attempt {attempt}");
            let is_running =
                |role, node| shared_dir.join(format!("{role}.{attempt}.{node}")).exists();
            let mut node_pairs = [("n1", "n2"), ("n2", "n1")].into_iter();
            node_pairs.find(|(chief_node, other_node)| {
                is_running("chief", *chief_node)
                    && is_running("worker", *chief_node)
                    && is_running("worker", *other_node)
            })
        })
    };
    for attempt in 1..=drain_count {
        let (chief_node, other_node) = await_attempt(attempt);
        // For odd attempts, the chief's agent is frozen, so that the stop reaches the worker first,
        // and the chief exits on the worker's stop file. For even attempts, the stop may reach
        // either node first.
        let frozen_agent = (attempt % 2 == 1).then(|| cluster.daemon(chief_node));
        frozen_agent.iter().for_each(|agent| agent.freeze());
        cluster.yard(&["node", "drain", other_node, "--evict"]).run_ok();
        await_true("the chief exits", || {
            shared_dir.join(format!("exited.chief.{attempt}")).exists()
        });
        frozen_agent.iter().for_each(|agent| agent.thaw());
        cluster.yard(&["node", "undrain", other_node]).run_ok();
    }
    await_attempt(drain_count + 1);
    fs::write(shared_dir.join("done"), "").expect("a file can be written");
    assert_eq!(cluster.wait(job), 0);
}

#[test]
fn job_that_exits_on_the_checkpoint_request_before_its_time_limit_has_timed_out() {
    let cluster = Cluster::start(1);
    let checkpoint_field =
        format!("checkpoint={{dir: {:?}, notice: 59s}}", cluster.home.work_dir());
    let script = "until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.1; done";
    let job = cluster.submit(&["--time-limit", "1m", "--set", &checkpoint_field, "--", script]);
    assert_ne!(cluster.wait(job), 0);
    let why = cluster.yard(&["why", &job.to_string()]).run_ok();
    why.assert_stdout_has(&["TimedOut"]);
    // A program that never looks for the request has finished its work.
    let script = "until [ -L $YARD_CHECKPOINT_REQUEST ]; do sleep 0.1; done";
    let job = cluster.submit(&["--time-limit", "1m", "--set", &checkpoint_field, "--", script]);
    assert_eq!(cluster.wait(job), 0);
}
