//! Scheduling policies through the CLI, on a local cluster.

use crate::exit_code;
use crate::world::Cluster;
use crate::world::gate::Gate;

#[test]
fn a_workspace_reclaims_its_guarantee_after_the_minimum_run_time() {
    let cluster = Cluster::start_with_flags(1, &["--gpus-fake", "1"]);
    let yard = |line: &str| cluster.yard(&line.split(' ').collect::<Vec<_>>()).run_ok();
    yard("workspace create vision");
    // `yard share` sets a workspace's guarantee.
    yard("share set vision --gpus 1")
        .assert_stderr_has(&["borrowed capacity is not reclaimed yet"]);
    yard("queue set default --preemption true --preemptible true --min-run 1h");
    // The job runs until the gate is opened, which this test never does.
    let gate = Gate::new(&cluster, "borrower");
    let borrower_job = gate.submit(&cluster, &["--gpus=1", "--priority=high"]);
    gate.await_rank_starts(/* rank */ 0, /* count */ 1);

    let job_args = "--workspace vision --gpus 1 --cpus 0.1 -- true";
    let estimated_start = yard(&format!("plan -o json {job_args}")).json()["start"].take();
    assert_eq!(estimated_start["victims"][0]["job_id"], borrower_job, "{estimated_start}");
    // The estimated start is nearly an hour from now, when the minimum run time ends.
    assert!(estimated_start["in_ms"].as_u64() > Some(3_000_000), "{estimated_start}");
    let waiting_job = yard(&format!("submit {job_args}")).stdout;
    let why = yard(&format!("why {}", waiting_job.trim())).stdout;
    assert!(why.contains("may not preempt: 1 within the minimum run time"), "{why}");
    yard(&format!("cancel {}", waiting_job.trim()));
    yard("queue set default --min-run none");
    yard(&format!("run {job_args}"));
    // The borrower was preempted, and starts for the second time.
    gate.await_rank_starts(/* rank */ 0, /* count */ 2);
}

#[test]
fn mistakes_in_policies_and_topology_are_reported() {
    let cluster = Cluster::start(1);
    let yard = |line: &str| cluster.yard(&line.split(' ').collect::<Vec<_>>());
    yard("queue create late --idle-gpu-warn 2h --idle-gpu-stop 1h")
        .run_expecting(exit_code::REJECTED);
    yard("queue show late").run_expecting(exit_code::NOT_FOUND);
    // `rakc` is a deliberate misspelling of `rack`.
    yard("scheduler set --topology rakc")
        .run_ok()
        .assert_stderr_has(&["no node has a label with the key"]);
    yard("scheduler set --topology rack=7")
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["is not a label key"]);
    yard("queue set default --each-user --preemption true")
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["--each-user"]);
    yard("queue set default --each-user --priority 1")
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["--priority changes the"]);
    yard("queue set default --each-user --gpus-max 1 --starts false")
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["--starts"]);
    yard("queue set default --each-user")
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["needs a quota"]);
    yard("queue set default --aging 0s")
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["at least 1s, or none"]);
    yard("reserve --nodes 1 --for 1h --workspace default")
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["--from"]);
    let plan_with_alternative =
        |entry: &str| yard(&format!("plan --cpus 0.1 --set any_of=[{entry}] -- true"));
    plan_with_alternative("{}").run_ok().assert_stderr_has(&["entry 1 of any_of has no resources"]);
    plan_with_alternative(r#"{"resources":{"gpus":1}}"#)
        .run_ok()
        .assert_stderr_has(&["entry 1 of any_of cannot run"]);
    yard("plan --set place.within=rakc -- true")
        .run_ok()
        .assert_stderr_has(&["no node has the label rakc"]);
}
