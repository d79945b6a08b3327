//! Batch scoring on a pool that scales to zero.

use super::machines;
use super::providers::{add_script_provider, start_script_provider};
use crate::batch_managed::{USE_BOTH_WORKERS, assert_results, submit_doubling_job};
use crate::documents::repository_root;
use crate::world::{Cluster, await_true, create_private_dir};

#[test]
#[ignore = "slow: creates and deletes three machines"]
fn results_outlive_the_vms_and_cannot_be_written_to_a_vm_disk() {
    let cluster = Cluster::start(1);
    create_private_dir(&cluster.home.path("vms"));
    add_script_provider(&cluster, &repository_root().join("examples/provider/provider.py"));
    let _provider = start_script_provider(&cluster);
    let create_pool = "pool create p --provider cloud --shape small --lease 1m --max 2 --idle 1s";
    cluster.yard(&create_pool.split(' ').collect::<Vec<_>>()).run_ok();
    // Each worker runs the Python code `hook` before it replies to a batch.
    let submit = |batch_fields: &str, hook: &str| {
        let fields =
            format!("pool: p\nexclusive: true\nbatch: {{items: in.jsonl, {batch_fields}}}");
        submit_doubling_job(&cluster, &fields, hook)
    };

    let job = submit("workers: 2, size: 10", USE_BOTH_WORKERS);
    cluster.yard(&["wait", &job]).run_ok();
    await_true("the pool is empty", || machines(&cluster, "p").is_empty());
    assert_results(&cluster, &job, &[]);
    let results_line = format!("results: yard files cat {job}:results/results.jsonl");
    cluster.yard(&["show", &job]).run_ok().assert_stdout_has(&[&results_line]);

    let no_hook = "";
    let job = submit("output: scores", no_hook);
    assert_ne!(cluster.yard(&["wait", &job]).run().exit_code, 0);
    let logs = cluster.yard(&["logs", &job, "--prepare"]).run_ok();
    assert!(logs.to_string().contains("/scores is on the disk of a VM"), "{logs}");
    await_true("the pool is empty", || machines(&cluster, "p").is_empty());
}
