//! Planned interruptions of jobs: drains, suspension, and cloud notices. The notices come from a
//! fake metadata service, whose clock always shows 22:00:00 (`SERVER_DATE`).

use crate::agent_restart::{attempt_cause_kinds, fake_power_off_in_progress, terminate_agent};
use crate::exit_code;
use crate::world::gate::Gate;
use crate::world::{Cluster, await_true};
use std::fs;
use yard_fake_metadata::*;

/// Restarts the agent of n1 so that it polls the fake metadata `server`. `settings` replace its
/// previous `cloud` settings.
fn restart_agent_with_metadata(cluster: &Cluster, server: &MetadataServer, settings: &str) {
    terminate_agent(cluster, "n1");
    let config_file = cluster.dev_path("n1.toml");
    let old_config = fs::read_to_string(&config_file).expect("the agent has a configuration");
    let other_lines = old_config.lines().filter(|line| !line.starts_with("cloud"));
    let other_settings: String = other_lines.map(|line| format!("{line}\n")).collect();
    let config = format!("cloud_endpoint = \"{}\"\n{settings}\n{other_settings}", server.address);
    fs::write(config_file, config).expect("a file can be written");
    cluster.start_stopped_daemons();
    await_true("n1 is healthy again", || conditions_of_n1(cluster).is_empty());
}

/// Starts a fake Azure metadata service for a VM named `vm`, without scheduled events.
fn start_azure_metadata() -> MetadataServer {
    MetadataServer::start(&[
        (AZURE_NAME_PATH, "vm"),
        (AZURE_EVENTS_PATH, &azure_events_response(&[])),
    ])
}

fn conditions_of_n1(cluster: &Cluster) -> Vec<serde_json::Value> {
    cluster.json(&["node", "show", "n1"])["conditions"].as_array().cloned().unwrap_or_default()
}

fn assert_prints(cluster: &Cluster, args: &[&str], parts: &[&str]) {
    let result = cluster.yard(args).run_ok();
    assert!(parts.iter().all(|part| result.stdout.contains(part)), "{parts:?} is not in {result}");
}

/// Starts a job on n1 that runs `script_prefix`, and then waits for the gate. Later attempts may
/// run on any node.
fn start_job_on_n1(cluster: &Cluster, gate: &Gate, script_prefix: &str, flags: &[&str]) -> u64 {
    cluster.yard(&["node", "drain", "n2"]).run_ok();
    let script = format!("{script_prefix}{}", gate.script());
    let job =
        cluster.submit(&[flags, &["--set", "retry.infra=0", "--", "bash", "-c", &script]].concat());
    gate.await_rank_starts(/* rank */ 0, /* count */ 1);
    cluster.yard(&["node", "undrain", "n2"]).run_ok();
    job
}

/// Waits for `count` more polls by the agent. By then it has acted on the earlier responses.
fn await_polls(server: &MetadataServer, count: usize) {
    let previous_count = server.requests_with_prefix("GET").len();
    await_true("the agent keeps polling", || {
        server.requests_with_prefix("GET").len() >= previous_count + count
    });
}

#[test]
fn jobs_are_suspended_requeued_and_moved_off_a_node() {
    let cluster = Cluster::start(2);
    let gate = Gate::new(&cluster, "job");
    let job = start_job_on_n1(&cluster, &gate, "", &[]);
    let job_id = &*job.to_string();
    let drain = |args: &[&str]| cluster.yard(&[&["node", "drain", "n1"], args].concat());
    drain(&["--at", "2020-01-01T08:00Z"])
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["2020-01-01T08:00:00Z is in the past"]);
    drain(&["--at", "soon"])
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["such as 2027-01-31T08:00Z"]);
    let now_s = std::time::UNIX_EPOCH.elapsed().expect("the clock is after the epoch").as_secs();
    let almost_two_hours_s = 2 * 3_600 - 1;
    let in_two_hours =
        yard_common::spec::time::format_rfc3339((now_s + almost_two_hours_s) * 1_000);
    drain(&["--at", &in_two_hours, "--evict", "--reason", "disk"])
        .run_ok()
        .assert_stderr_has(&[&format!("job {job_id}: will be stopped")]);
    for args in [&["node", "show", "n1"][..], &["show", job_id], &["why", job_id]] {
        assert_prints(&cluster, args, &["n1 is to be drained in 2h (disk); jobs that still"]);
    }
    let submit_with_time_limit = |limit| {
        cluster.submit(&["--set", "place.only_nodes=[n1]", "--time-limit", limit, "--", "true"])
    };
    let long_job = submit_with_time_limit("3h");
    let short_job = submit_with_time_limit("1h");
    assert_eq!(cluster.wait(short_job), 0);
    assert_prints(
        &cluster,
        &["why", &long_job.to_string()],
        &["PlannedDrain", "n1 is to be drained"],
    );
    // The planned drain has not restarted the job yet: this call panics if the rank has started
    // twice.
    gate.await_process_of_rank(0);
    drain(&["--evict", "--wait"]).run_ok().assert_stderr_has(&["n1: empty"]);
    gate.await_rank_starts(/* rank */ 0, /* count */ 2);
    assert_eq!(cluster.job(job)["nodes_held"][0], "n2");
    cluster.yard(&["node", "undrain", "n1"]).run_ok();
    assert_eq!(cluster.wait(long_job), 0);

    cluster.yard(&["requeue", job_id]).run_ok().assert_stderr_has(&["1 task stopped and requeued"]);
    gate.await_rank_starts(/* rank */ 0, /* count */ 3);
    cluster
        .yard(&["resume", job_id])
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["not suspended"]);
    cluster.yard(&["suspend", job_id, "--reason", "demo"]).run_ok();
    await_true("the job is suspended", || cluster.job(job)["state"] == "Queued");
    assert_prints(&cluster, &["why", job_id], &["suspended: demo"]);
    gate.open_with_exit_code(0);
    cluster.yard(&["resume", job_id]).run_ok();
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(attempt_cause_kinds(&cluster, job), ["Drained", "Requeued", "Suspended", "Exited"]);
    cluster
        .yard(&["requeue", job_id])
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["yard retry"]);
}

#[test]
fn azure_node_is_drained_and_approves_only_events_that_affect_no_other_vm() {
    let cluster = Cluster::start(2);
    let server = start_azure_metadata();
    restart_agent_with_metadata(&cluster, &server, "");
    let gate = Gate::new(&cluster, "job");
    let job = start_job_on_n1(&cluster, &gate, "", &[]);
    assert_eq!(
        server.requests_with_prefix(""),
        [""; 0],
        "without `cloud`, the agent makes no request"
    );
    restart_agent_with_metadata(&cluster, &server, "cloud = \"azure\"");
    let announce_event = |kind, vm_names: &[&str]| {
        let unknown_duration_s = -1;
        let event = azure_event(kind, vm_names, "22:10:00", unknown_duration_s);
        server.set_response(AZURE_EVENTS_PATH, &azure_events_response(&[event]));
    };
    announce_event("Reboot", &["vm", "other"]);
    gate.await_rank_starts(/* rank */ 0, /* count */ 2);
    assert_eq!(cluster.job(job)["nodes_held"][0], "n2");
    for args in [&["node", "show", "n1"][..], &["why", &job.to_string()]] {
        assert_prints(&cluster, args, &["n1 goes down in ", "(Azure Reboot id-Reboot)"]);
    }
    // An invalid response does not clear the notice.
    await_polls(&server, 2);
    server.set_response(AZURE_EVENTS_PATH, "<html>");
    await_polls(&server, 2);
    assert_eq!(
        (conditions_of_n1(&cluster), server.requests_with_prefix("POST")),
        (vec!["Notice".into()], vec![])
    );
    announce_event("Redeploy", &["vm"]);
    await_true("the event is approved", || !server.requests_with_prefix("POST").is_empty());
    server.set_response(AZURE_EVENTS_PATH, &azure_events_response(&[]));
    assert_eq!(cluster.wait(cluster.submit(&["--set", "place.only_nodes=[n1]", "--", "true"])), 0);
    let approval =
        format!(r#"POST {AZURE_EVENTS_PATH} {{"StartRequests":[{{"EventId":"id-Redeploy"}}]}}"#);
    assert_eq!(server.requests_with_prefix("POST"), [approval]);
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(attempt_cause_kinds(&cluster, job), ["PlannedEvent", "Exited"]);
}

#[test]
fn a_strict_job_survives_an_announced_freeze_longer_than_its_lease() {
    let cluster = Cluster::start_with_short_lease(2);
    let server = start_azure_metadata();
    restart_agent_with_metadata(&cluster, &server, "cloud = \"azure\"");
    let gate = Gate::new(&cluster, "job");
    let job =
        start_job_on_n1(&cluster, &gate, "", &["--set", "isolation={class: strict, lease: 3s}"]);
    let freeze_duration_s = 9;
    let freeze_event = azure_event("Freeze", &["vm"], "22:00:10", freeze_duration_s);
    server.set_response(AZURE_EVENTS_PATH, &azure_events_response(&[freeze_event]));
    let show_node = || cluster.json(&["node", "show", "n1"]);
    await_true("the node has a Freeze notice", || show_node()["notice"]["kind"] == "Freeze");
    let agent = cluster.daemon("n1");
    agent.freeze();
    await_true("the lease has expired", || show_node()["silent_ms"].as_u64() > Some(5_000));
    agent.thaw();
    await_true("the node has recovered", || conditions_of_n1(&cluster).is_empty());
    // The job was not restarted: this call panics if the rank has started twice.
    gate.await_process_of_rank(0);
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(attempt_cause_kinds(&cluster, job), ["Exited"]);
}

#[test]
fn job_that_ignores_sigterm_is_killed_before_its_spot_instance_is_reclaimed() {
    let cluster = Cluster::start(2);
    let server = MetadataServer::start(&[(EC2_TOKEN_PATH, "t")]);
    restart_agent_with_metadata(&cluster, &server, "cloud = \"ec2\"");
    let gate = Gate::new(&cluster, "job");
    let job = start_job_on_n1(&cluster, &gate, "trap '' TERM; ", &["--set", "stop.grace=10m"]);
    server
        .set_response(EC2_SPOT_PATH, r#"{"action": "terminate", "time": "2022-04-11T22:00:04Z"}"#);
    gate.await_rank_starts(/* rank */ 0, /* count */ 2);
    // The metadata service may stop responding before the VM is terminated.
    server.set_response(EC2_SPOT_PATH, NEVER_RESPOND);
    assert_prints(&cluster, &["node", "ls"], &["Notice: EC2 spot terminate"]);
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(attempt_cause_kinds(&cluster, job), ["PlannedEvent", "Exited"]);
}

#[test]
fn notice_that_arrives_with_the_shutdown_is_still_reported() {
    let server =
        MetadataServer::start(&[(GCP_PREEMPTED_PATH, "FALSE"), (GCP_MAINTENANCE_PATH, "NONE")]);
    let cluster = Cluster::start(1);
    restart_agent_with_metadata(&cluster, &server, "cloud = \"gcp\"");
    fake_power_off_in_progress(&cluster);
    await_polls(&server, 1);
    server.set_response(GCP_PREEMPTED_PATH, "TRUE");
    terminate_agent(&cluster, "n1");
    assert_prints(&cluster, &["node", "show", "n1"], &["n1 is reclaimed in ", "(GCP preemption)"]);
}

#[test]
fn requeue_says_that_it_does_not_undo_an_earlier_stop() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "ignores-sigterm");
    let script = format!("trap '' TERM; {}", gate.script());
    let job = cluster.submit(&["--set=stop.grace=10m", "--", "bash", "-c", &script]).to_string();
    gate.await_rank_starts(/* rank */ 0, /* count */ 1);
    await_true("the job runs", || cluster.json(&["show", &job])["state"] == "Running");
    let first_requeue = cluster.yard(&["requeue", &job]).run_ok();
    assert!(!first_requeue.stderr.contains("already stopping"), "{first_requeue}");
    cluster.yard(&["cancel", &job]).run_ok();
    let second_requeue = cluster.yard(&["requeue", &job]).run_ok();
    second_requeue.assert_stderr_has(&["requeue requested for 1 task", "already stopping"]);
    assert!(!second_requeue.stderr.contains("requeued"), "{second_requeue}");
    cluster.yard(&["cancel", "--force", &job]).run_ok();
}

#[test]
fn requeue_ignores_a_stopping_task_that_is_not_selected() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "ignores-sigterm");
    let script = format!("trap '' TERM; {}", gate.script());
    let flags = ["--array=0-1", "--set=stop.grace=10m"];
    let job = cluster.submit(&[&flags[..], &["--", "bash", "-c", &script]].concat()).to_string();
    gate.await_rank_starts(/* rank */ 0, /* count */ 2);
    await_true("both tasks run", || cluster.json(&["show", &job])["counts"]["running"] == 2);
    cluster.yard(&["cancel", &format!("{job}[0]")]).run_ok();
    let requeue = cluster.yard(&["requeue", &format!("{job}[1]")]).run_ok();
    requeue.assert_stderr_has(&["1 task stopped and requeued"]);
    assert!(!requeue.stderr.contains("already stopping"), "{requeue}");
    cluster.yard(&["cancel", "--force", &job]).run_ok();
}
