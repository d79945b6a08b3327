//! The messages for a job that needs new machines: warnings at submission, `yard why` and `yard
//! ls`.

use super::{create_local_pool, machines};
use crate::world::yard::YardCommand;
use crate::world::{Cluster, await_true};

/// Builds a `yard` command from arguments that are separated by spaces.
fn yard_command(cluster: &Cluster, line: &str) -> YardCommand {
    cluster.yard(&line.split_whitespace().collect::<Vec<_>>())
}

/// Asserts that a command prints each of `parts` on stdout.
#[track_caller]
fn assert_prints(cluster: &Cluster, line: &str, parts: &[&str]) {
    let result = yard_command(cluster, line).run_ok();
    assert!(
        parts.iter().all(|part| result.stdout.contains(part)),
        "not all of {parts:?} are in {result}"
    );
}

#[test]
fn submit_why_and_ls_explain_pending_jobs_in_a_managed_pool() {
    let cluster = Cluster::start(1);
    // The setup script keeps the machine from accepting jobs until `ready_file` exists.
    let script_dir = cluster.home.path("setup-script");
    std::fs::create_dir(&script_dir).unwrap();
    let setup_file = script_dir.join("setup.sh");
    let ready_file = script_dir.join("ready");
    let script = format!("#!/bin/sh\nuntil [ -e {} ]; do sleep 0.1; done\n", ready_file.display());
    std::fs::write(&setup_file, script).unwrap();
    let flags = ["--spot", "--max", "1", "--setup", setup_file.to_str().unwrap()];
    create_local_pool(&cluster, "cheap", &flags);

    let fitting_dry_run = yard_command(&cluster, "submit --dry-run --spot -- true").run_ok();
    assert!(!fitting_dry_run.to_string().contains("stay queued"), "{fitting_dry_run}");
    for (flags, warning) in [
        ("--spot --cpus 2", "it needs 2 CPUs per node, and a VM has 1 CPU"),
        ("--spot --gpus 1", "it needs 1 GPU per node, and a VM has 0 GPUs"),
        ("--spot --nodes 2", "the job needs 2 nodes, and pool cheap has at most 1 VM"),
        ("--no-spot --pool cheap", "pool cheap has only spot VMs"),
    ] {
        yard_command(&cluster, &format!("submit --dry-run {flags} -- true"))
            .run_ok()
            .assert_stderr_has(&[warning]);
    }
    let submit =
        |flags: &str| yard_command(&cluster, &format!("submit --spot {flags} -- true")).run_ok();
    submit("--cpus 2").assert_stderr_has(&["does not fit shape 1cpu-512mb of pool cheap"]);
    assert_prints(&cluster, "why last", &["Unsatisfiable", "does not fit shape"]);
    assert_eq!(machines(&cluster, "cheap").len(), 0);

    // The node that the cluster started with is free, but `--spot` jobs cannot use it.
    let [first_job, second_job] =
        [(); 2].map(|()| submit("").stdout.trim().parse::<u64>().unwrap());
    await_true("a machine is ordered", || machines(&cluster, "cheap").len() == 1);
    let waiting_messages =
        ["pending reason: Resources", "waiting for 1 VM of pool cheap, requested"];
    assert_prints(&cluster, &format!("why {first_job}"), &waiting_messages);
    assert_prints(
        &cluster,
        &format!("why {second_job}"),
        &["pool cheap is at its maximum of 1 VM"],
    );
    assert_prints(&cluster, "ls", &["Unsatisfiable", "waiting for 1 VM", "pool at maximum"]);
    std::fs::write(ready_file, "").unwrap();
    assert_eq!((cluster.wait(first_job), cluster.wait(second_job)), (0, 0));
}
