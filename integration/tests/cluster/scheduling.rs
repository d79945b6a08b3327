//! Scheduling policies through the CLI, on a local cluster.

use crate::world::Cluster;
use crate::world::gate::Gate;

#[test]
fn a_workspace_reclaims_its_guarantee_after_the_minimum_run_time() {
    let cluster = Cluster::start_with(1, &["--gpus-fake", "1"]);
    let yard = |line: &str| cluster.yard(&line.split(' ').collect::<Vec<_>>()).ok();
    yard("workspace create vision");
    yard("share set vision --gpus 1").says(&["borrowed capacity is not reclaimed yet"]);
    yard("queue set default --preemption true --preemptible true --min-run 1h");
    let gate = Gate::new(&cluster, "borrower");
    let borrower = gate.submit(&cluster, &["--gpus=1", "--priority=high"]);
    gate.starts(0, 1);

    let job = "--workspace vision --gpus 1 --cpus 0.1 -- true";
    let start = yard(&format!("plan -o json {job}")).json()["start"].take();
    assert_eq!(start["victims"][0]["job_id"], borrower, "{start}");
    assert!(start["in_ms"].as_u64() > Some(3_000_000), "{start}");
    let waiting = yard(&format!("submit {job}")).out;
    let why = yard(&format!("why {}", waiting.trim())).out;
    assert!(why.contains("may not preempt: 1 within the minimum run time"), "{why}");
    yard(&format!("cancel {}", waiting.trim()));
    yard("queue set default --min-run none");
    yard(&format!("run {job}"));
    gate.starts(0, 2);
}

#[test]
fn mistakes_in_policies_and_topology_are_reported() {
    let cluster = Cluster::start(1);
    let yard = |line: &str| cluster.yard(&line.split(' ').collect::<Vec<_>>());
    yard("queue create late --idle-gpu-warn 2h --idle-gpu-stop 1h").exits(1);
    yard("queue show late").exits(66);
    yard("scheduler set --topology rakc").ok().says(&["no node has a label with the key"]);
    yard("scheduler set --topology rack=7").exits(1).says(&["is not a label key"]);
    yard("queue set default --each-user --preemption true").exits(64).says(&["--each-user"]);
    yard("queue set default --each-user --priority 1").exits(64).says(&["--priority changes the"]);
    yard("queue set default --each-user --gpus-max 1 --starts false").exits(64).says(&["--starts"]);
    yard("queue set default --each-user").exits(64).says(&["needs a quota"]);
    yard("queue set default --aging 0s").exits(64).says(&["at least 1s, or none"]);
    yard("reserve --nodes 1 --for 1h --workspace default").exits(64).says(&["--from"]);
    let alternative =
        |entry: &str| yard(&format!("plan --cpus 0.1 --set any_of=[{entry}] -- true"));
    alternative("{}").ok().says(&["entry 1 of any_of has no resources"]);
    alternative(r#"{"resources":{"gpus":1}}"#).ok().says(&["entry 1 of any_of cannot run"]);
    yard("plan --set place.within=rakc -- true").ok().says(&["no node has the label rakc"]);
}
