//! `yard doctor --deep`, and its test jobs. `cli/deploy/tests/test_readiness.py` has the faults
//! that need separate hosts.
#![allow(clippy::unwrap_used)]

use crate::provisioning::{create_local_pool, machines};
use crate::world::bucket::{BucketKind, BucketServer};
use crate::world::{COORDINATOR, Cluster, await_true};
use serde_json::{Value, json};
use std::fs;

const TEST_JOB_FLAGS: [&str; 6] = [
    "--set=labels.yard-test=any",
    "--set=place.only_nodes=[n1]",
    "--pool=default",
    "--time-limit=5m",
    "--",
    "true",
];

/// Fills all nodes with one job, and queues another that holds them. Returns both.
fn fill_nodes(cluster: &Cluster, node_count: u16) -> [u64; 2] {
    let nodes = format!("--nodes={node_count}");
    let submit = || cluster.submit(&[&nodes, "--set=exclusive=true", "--", "sleep", "1000"]);
    let running_job = submit();
    await_true("the nodes are full", || cluster.job(running_job)["state"] == "Running");
    [running_job, submit()]
}

fn job_count(cluster: &Cluster) -> usize {
    cluster.json(&["ls", "--all"])["items"].as_array().unwrap().len()
}

fn checks(list: &Value) -> Vec<&str> {
    list.as_array().unwrap().iter().map(|item| item["check"].as_str().unwrap()).collect()
}

#[test]
fn only_the_test_job_of_an_administrator_starts_on_a_full_node() {
    let cluster = Cluster::start(1);
    let [running_job, _] = fill_nodes(&cluster, 1);
    cluster.yard(&["user", "add", "bea", "--role", "operator"]).run_ok();
    cluster.yard(&["user", "credential", "bea", "--file", "bea.credential"]).run_ok();
    let address = cluster.port.address();
    let as_bea = |args: &[&str]| {
        let command = cluster.yard(&[&["--address", &address], args].concat());
        command.env("YARD_CREDENTIAL_FILE", "bea.credential".as_ref())
    };
    let submission = as_bea(&[&["submit", "-o", "name"], &TEST_JOB_FLAGS[..]].concat()).run_ok();
    let job_of_bea = submission.stdout.trim().parse().unwrap();
    as_bea(&["doctor", "--deep"]).run_expecting(1).assert_stdout_has(&["not an administrator"]);

    assert_eq!(cluster.wait(cluster.submit(&TEST_JOB_FLAGS)), 0);
    assert_eq!(cluster.job(job_of_bea)["state"], "Queued");
    let running_job = cluster.job(running_job);
    assert_eq!([&running_job["state"], &running_job["attempt"]], [&json!("Running"), &json!(1)]);
}

#[test]
fn a_test_job_finds_a_queue_and_a_workspace_that_may_use_its_node() {
    let cluster = Cluster::start(1);
    cluster.yard(&["queue", "create", "short", "--time-limit-max", "1m"]).run_ok();
    cluster.yard(&["queue", "set", "default", "--starts", "false"]).run_ok();
    cluster.yard(&["workspace", "create", "course"]).run_ok();
    let reserve = ["reserve", "--nodes=1", "--from=+1m", "--for=4h", "--workspace=course"];
    cluster.yard(&reserve).run_ok();
    let job = cluster.submit(&TEST_JOB_FLAGS);
    assert_eq!(cluster.wait(job), 0);
    let job = cluster.job(job);
    assert_eq!([&job["queue"], &job["workspace"]], ["short", "course"]);
}

#[test]
#[ignore = "slow: creates Python environments"]
fn a_full_cluster_is_tested_without_a_trace_and_untested_parts_are_named() {
    let cluster = Cluster::start(2);
    let [running_job, waiting_job] = fill_nodes(&cluster, 2);
    let readiness = &cluster.json(&["doctor", "--deep"])["readiness"];
    assert_eq!(readiness["summary"], "the cluster is ready", "{readiness:#}");
    let all_checks = ["jobs", "accounts", "code", "python", "checkpoints", "network"];
    assert_eq!(checks(&readiness["passed"]), all_checks);
    assert_eq!(cluster.job(running_job)["attempt"], 1);
    assert_eq!(job_count(&cluster), 2, "the test jobs are removed");

    cluster.yard(&["cancel", &waiting_job.to_string(), &running_job.to_string()]).run_ok();
    cluster.yard(&["node", "drain", "n2", "--wait"]).run_ok();
    create_local_pool(&cluster, "burst", &["--max", "1"]);
    let result = cluster.yard(&["doctor", "--deep"]).run_ok();
    let last_line = result.stdout.lines().last();
    assert_eq!(
        last_line,
        Some("no check has failed; not tested: jobs (n2), pools (burst)"),
        "{result}"
    );
    assert_eq!(machines(&cluster, "burst").len(), 0);

    cluster.yard(&["node", "undrain", "n2"]).run_ok();
    cluster.yard(&["run", "--pool=burst", "--", "true"]).run_ok();
    let readiness = &cluster.json(&["doctor", "--deep"])["readiness"];
    assert_eq!(readiness["summary"], "the cluster is ready", "{readiness:#}");
    assert_eq!(readiness["passed"][0], json!({ "check": "jobs", "node_count": 3 }));
    assert_eq!(machines(&cluster, "burst").len(), 1);
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn a_key_that_cannot_list_is_reported_and_admits_no_upload() {
    let cluster = Cluster::start(1);
    let directory = cluster.home.path("bucket");
    let mut server = BucketServer::start(BucketKind::S3, &directory, "127.0.0.1");
    let identities_file = directory.join("identities.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&identities_file).unwrap()).unwrap();
    config["identities"].as_array_mut().unwrap().push(json!({
        "name": "limited",
        "actions": ["Read", "Write"],
        "credentials": [{ "accessKey": "AKIAY", "secretKey": "limited" }],
    }));
    fs::write(identities_file, config.to_string()).unwrap();
    server.stop();
    server.restart();
    let full_credentials = fs::read(server.credentials_file()).unwrap();
    fs::write(server.credentials_file(), "AKIAY:limited").unwrap();
    use_bucket(&cluster, &server);

    let script =
        "seq 500000 >$YARD_CHECKPOINT_DIR/w; yard report --checkpoint w --step 1; sleep 999";
    let job = cluster.submit(&["--set=checkpoint.mode=published", "--", script]).to_string();
    await_true("the job has a warning", || {
        cluster.yard(&["show", &job]).run_ok().stdout.contains("listing fails")
    });
    assert_eq!(server.chunk_paths(), Vec::<String>::new());
    cluster.yard(&["doctor"]).run_expecting(1).assert_stdout_has(&["listing fails"]);
    let result = cluster.yard(&["doctor", "--deep"]).run_expecting(1);
    result.assert_stdout_has(&["not ready; failed: bucket; not tested: checkpoints (n1)"]);

    fs::write(server.credentials_file(), full_credentials).unwrap();
    await_true("the checkpoint is uploaded", || !server.chunk_paths().is_empty());
    assert_bucket_passes(&cluster);
    cluster.yard(&["doctor"]).run_ok();
    let is_of_first_job = |path: &String| path.contains(&format!("-j{job}-"));
    let paths = server.chunk_paths();
    assert!(paths.iter().all(is_of_first_job), "a test job has left objects: {paths:?}");

    // A coordinator keeps its key for as long as the bucket accepts it.
    fs::write(server.credentials_file(), "AKIAY:wrong").unwrap();
    cluster.kill(COORDINATOR);
    cluster.start_stopped_daemons();
    let result = cluster.yard(&["doctor", "--deep"]).run_expecting(1);
    result.assert_stdout_has(&["not ready; failed: bucket; not tested: checkpoints (n1)"]);
}

#[test]
#[ignore = "slow: needs Azurite"]
fn an_azure_container_passes_the_check() {
    let cluster = Cluster::start(1);
    let server = BucketServer::start(BucketKind::Azure, &cluster.home.path("bucket"), "127.0.0.1");
    use_bucket(&cluster, &server);
    assert_bucket_passes(&cluster);
}

fn use_bucket(cluster: &Cluster, server: &BucketServer) {
    let file = cluster.dev_path("coordinator.toml");
    let old_settings = fs::read_to_string(&file).unwrap();
    fs::write(file, server.coordinator_settings() + &old_settings).unwrap();
    cluster.kill(COORDINATOR);
    cluster.start_stopped_daemons();
}

fn assert_bucket_passes(cluster: &Cluster) {
    let readiness = &cluster.yard(&["doctor", "--deep", "-o", "json"]).run().json()["readiness"];
    assert_eq!(readiness["ready"], true, "{readiness:#}");
    assert!(checks(&readiness["passed"]).ends_with(&["checkpoints", "bucket"]), "{readiness:#}");
}
