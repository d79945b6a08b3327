//! An attempt's wait for the copies of its outputs, the expiry of stored files, and slow replicas.

use crate::multi_host::hosts::MultiHostCluster;
use crate::world::{Cluster, await_some, await_true};
use std::fs;
use std::time::{Duration, Instant};

const SAVE_CHECKPOINT: &str =
    "echo w > $YARD_CHECKPOINT_DIR/step-7; yard report --checkpoint step-7 --step 7";

/// Restarts the only coordinator with this much space for stored files.
fn set_store_size(hosts: &mut MultiHostCluster, size_mib: u32) {
    let path = hosts.home.path("m1.toml");
    let settings = fs::read_to_string(&path).expect("the file exists");
    let other_settings = settings.split("evacuated_mib").next().unwrap_or_default();
    fs::write(&path, format!("{other_settings}evacuated_mib = {size_mib}\n"))
        .expect("the test owns the file");
    hosts.kill_coordinator(1);
    hosts.start_coordinator(1);
    hosts.await_coordinators();
}

fn submit(hosts: &MultiHostCluster, job_yaml: &str) {
    fs::write(hosts.home.work_dir().join("job.yaml"), job_yaml).expect("a file can be written");
    hosts.yard(&["submit", "job.yaml"]).run_ok();
}

fn exclusive_job(name: &str, exit_code: u8) -> String {
    format!(
        "name: {name}\nexclusive: true\noutputs: [model]\n\
         command: echo {name} > $YARD_OUTPUT_MODEL/w; exit {exit_code}\n"
    )
}

fn await_text(hosts: &MultiHostCluster, args: &[&str], text: &str) -> String {
    await_some(text, || Some(hosts.yard(args).run_ok().stdout).filter(|it| it.contains(text)))
}

#[test]
fn a_job_waits_for_space_for_its_output_while_others_use_its_node_as_root() {
    let mut hosts = MultiHostCluster::start(1);
    set_store_size(&mut hosts, 0);
    submit(&hosts, &exclusive_job("first", 0));
    let wait = "waits until their outputs have a second copy, and holds no resources: ";
    await_text(&hosts, &["why", "first"], wait);
    await_text(&hosts, &["show", "first"], wait);

    hosts.yard_run_command(&exclusive_job("failed", 3)).run_expecting(3);
    submit(&hosts, &exclusive_job("cancelled", 0));
    await_text(&hosts, &["why", "cancelled"], wait);
    hosts.yard(&["cancel", "cancelled"]).run_ok();
    let state_of = |hosts: &MultiHostCluster, job: &str| {
        hosts.yard(&["show", job, "-o", "json"]).run_ok().json()["state"].clone()
    };
    assert_eq!(state_of(&hosts, "cancelled"), "Cancelled");
    assert_eq!(state_of(&hosts, "first"), "Running");

    set_store_size(&mut hosts, 100);
    hosts.yard(&["wait", "first"]).run_ok();
    hosts.switch_host_off(1);
    assert_eq!(hosts.yard(&["files", "cat", "first:model/w"]).run_ok().stdout, "first\n");
}

#[test]
fn a_checkpoint_becomes_safe_although_the_node_of_its_replica_does_not_respond_as_root() {
    let hosts = MultiHostCluster::start(2);
    hosts.agent(2).freeze();
    let started_at = Instant::now();
    let job_yaml = format!(
        "resources: {{cpus: 0.1, memory: 64MiB}}\nplace: {{only_nodes: [n1]}}\n\
         checkpoint: {{mode: published}}\ncommand: {SAVE_CHECKPOINT}\n"
    );
    // The job finishes once its checkpoint is safe.
    hosts.yard_run_command(&job_yaml).run_ok();
    assert!(started_at.elapsed() < Duration::from_secs(15), "{:?}", started_at.elapsed());
    hosts.agent(2).thaw();
}

#[test]
fn a_checkpoint_expires_only_if_its_job_or_its_queue_says_so() {
    let cluster = Cluster::start(1);
    let run = |checkpoint: &str| {
        let checkpoint = format!("checkpoint={{mode: published{checkpoint}}}");
        let job = cluster.submit(&["--set", &checkpoint, "--", SAVE_CHECKPOINT]);
        assert_eq!(cluster.wait(job), 0);
        job
    };
    let has_checkpoint = |job: u64| {
        cluster.yard(&["files", "cat", &format!("{job}:checkpoint/step-7")]).run().exit_code == 0
    };
    let kept = run("");
    let expiring = run(", keep_for: 1s");
    cluster.yard(&["queue", "set", "default", "--keep-default", "1s"]).run_ok();
    let kept_longer = run(", keep_for: 1d");
    let expiring_by_default = run("");
    await_true("checkpoints expire", || {
        ![expiring, expiring_by_default].into_iter().any(has_checkpoint)
    });
    assert!(has_checkpoint(kept) && has_checkpoint(kept_longer));
}

#[test]
fn a_job_with_unknown_data_is_refused() {
    let cluster = Cluster::start(1);
    let result = cluster.yard(&["submit", "--set", "inputs={a: {data: nothing}}", "--", "true"]);
    result.run().assert_stderr_has(&["inputs.a", "no data named nothing", "yard data put"]);
}
