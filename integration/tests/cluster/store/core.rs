//! An attempt's wait for the copies of its outputs, the expiry of stored files, and slow replicas.

use crate::multi_host::hosts::MultiHostCluster;
use crate::world::{Cluster, await_some, await_true};
use serde_json::Value;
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

fn show(hosts: &MultiHostCluster, job: &str) -> Value {
    hosts.yard(&["show", job, "-o", "json"]).run_ok().json()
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

    submit(&hosts, &exclusive_job("cancelled", 0));
    await_text(&hosts, &["why", "cancelled"], wait);
    hosts.yard(&["cancel", "cancelled"]).run_ok();
    assert_eq!(show(&hosts, "cancelled")["state"], "Cancelled");

    let agent = hosts.agent(1);
    agent.kill();
    agent.await_exit();
    hosts.yard_run_command(&exclusive_job("failed", 3)).run_expecting(3);
    assert_eq!(show(&hosts, "first")["state"], "Running");

    set_store_size(&mut hosts, 100);
    hosts.yard(&["wait", "first"]).run_ok();
    hosts.switch_host_off(1);
    assert_eq!(hosts.yard(&["files", "cat", "first:model/w"]).run_ok().stdout, "first\n");
}

#[test]
fn a_checkpoint_becomes_safe_although_the_node_of_its_replica_is_slow_as_root() {
    let hosts = MultiHostCluster::start(2);
    hosts.network.limit_inbound_bandwidth(hosts.host_machine(2), 1);
    let started_at = Instant::now();
    let job_yaml = "
        resources: {cpus: 0.1, memory: 64MiB}
        place: {only_nodes: [n1]}
        checkpoint: {mode: published}
        command: |
          head -c 10M /dev/urandom > $YARD_CHECKPOINT_DIR/step-7
          yard report --checkpoint step-7 --step 7
          exec sleep 1000";
    submit(&hosts, job_yaml);
    await_true("step 7 is safe", || show(&hosts, "last")["checkpoint"]["step"] == 7);
    // The replica would take 84 seconds.
    assert!(started_at.elapsed() < Duration::from_secs(60), "{:?}", started_at.elapsed());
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
fn an_output_expires_only_if_its_job_says_so() {
    let cluster = Cluster::start(1);
    let script = "echo a > $YARD_OUTPUT_A/w; echo b > $YARD_OUTPUT_B/w";
    let job = cluster.submit(&["--set", "outputs={a: {keep: 1s}, b: {}}", "--", script]);
    assert_eq!(cluster.wait(job), 0);
    let outputs = await_some("an output expires", || {
        let outputs = cluster.json(&["show", "last"])["outputs"].clone();
        outputs.to_string().contains("its `keep` period has ended").then_some(outputs)
    });
    assert!(outputs[0].to_string().contains("has ended"), "{outputs}");
    assert!(!outputs[1].to_string().contains("has ended"), "{outputs}");
}

#[test]
fn a_job_with_unknown_data_is_refused() {
    let cluster = Cluster::start(1);
    let result = cluster.yard(&["submit", "--set", "inputs={a: {data: nothing}}", "--", "true"]);
    result.run().assert_stderr_has(&["inputs.a", "no data named nothing", "yard data put"]);
}
