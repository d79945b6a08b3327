//! Which checkpoint an attempt resumes from, and which directory it gets.

use crate::exit_code;
use crate::multi_host::hosts::MultiHostCluster;
use crate::world::{Cluster, await_true};
use std::fs;
use std::path::Path;
use std::process::{Child, Command};

/// The YAML of a job with checkpoints, which is retried once if it fails.
fn job_file(
    checkpoint_dir: &Path,
    checkpoint_fields: &str,
    extra_fields: &str,
    script: &str,
) -> String {
    let lines: String = script.lines().map(|line| format!("  {}\n", line.trim())).collect();
    format!(
        "resources: {{cpus: 0.1, memory: 64MiB}}\nretry: {{user: 1, backoff: 0s..0s}}\n\
         checkpoint: {{dir: {}, {checkpoint_fields}}}\n{extra_fields}\ncommand: |\n{lines}",
        checkpoint_dir.display()
    )
}

fn submit(cluster: &Cluster, job_yaml: &str) -> u64 {
    fs::write(cluster.home.work_dir().join("job.yaml"), job_yaml).expect("the disk has free space");
    cluster.submit(&["job.yaml"])
}

/// The stdout of `yard SUBCOMMAND JOB`.
fn yard_stdout(cluster: &Cluster, subcommand: &str, job: u64) -> String {
    cluster.yard(&[subcommand, &job.to_string()]).run_ok().stdout
}

#[test]
fn a_program_that_reports_nothing_resumes_from_its_last_complete_checkpoint() {
    let cluster = Cluster::start(2);
    let dir = cluster.home.path("ck");
    let script = r#"cd $YARD_CHECKPOINT_DIR
        echo "$# $* previous=$YARD_RESUME_PREVIOUS_STEP" $(ls)
        if [ $YARD_ATTEMPT = 2 ]; then exit; fi
        if [ $YARD_RANK = 1 ]; then exec sleep 1000; fi
        mkdir s-1 s-2 s-3
        echo '{}' | tee s-1/done.json > s-2/done.json
        echo '{"half' > s-3/done.json
        exec sleep 1000"#;
    let checkpoint_fields = "format: s-*/done.json, resume_flag: --from";
    let job = submit(&cluster, &job_file(&dir, checkpoint_fields, "nodes: 2", script));
    await_true("the node reports the checkpoint", || cluster.job(job)["checkpoint"]["step"] == 2);
    assert!(
        yard_stdout(&cluster, "logs", job).contains("0  previous=0"),
        "the first attempt gets no resume flag"
    );
    // A job with a `format` but no `signal` or `every` is assumed to ignore checkpoint requests, so
    // the suspend does not wait for the default `checkpoint.notice`.
    cluster.yard(&["suspend", &job.to_string()]).run_ok();
    await_true("the job has stopped", || {
        let why = cluster.json(&["why", &job.to_string()]);
        let progress = &why["progress"];
        assert!(progress["checkpoint_until_cluster_ms"].is_null(), "the suspend waits: {why}");
        progress.is_null()
    });
    cluster.yard(&["resume", &job.to_string()]).run_ok();
    assert_eq!(cluster.wait(job), 0);
    let logs = cluster.yard(&["logs", &job.to_string()]).run_ok();
    let expected_line = format!("2 --from {}/s-2 previous=1 s-1 s-2\n", dir.display());
    assert_eq!(logs.stdout.matches(&expected_line).count(), 2, "{logs}");
    let expected_note = "s-3 is incomplete (done.json is truncated), and was moved to";
    logs.assert_stderr_has(&[expected_note]);
    assert!(yard_stdout(&cluster, "why", job).contains(expected_note));
    assert!(dir.join(".set-aside/s-3.1/done.json").exists());
}

#[test]
fn a_retry_gets_the_last_two_checkpoints_or_the_reason_why_it_has_none() {
    let cluster = Cluster::start(1);
    let dir = cluster.home.path("ck");
    // With `mode: published`, the job reports each complete checkpoint itself.
    let submit_published =
        |script: &str| submit(&cluster, &job_file(&dir, "mode: published", "", script));
    let bad_checkpoint_job = submit_published(
        "if [ $YARD_ATTEMPT = 2 ]; then exec cat $YARD_RESUME_FROM $YARD_RESUME_PREVIOUS; fi
        cd $YARD_CHECKPOINT_DIR
        echo good > s1; yard report --checkpoint s1 --step 1 --wait
        echo bad > s2; yard report --checkpoint s2 --step 2 --wait; exit 1",
    );
    let unreported_job = submit_published("touch $YARD_CHECKPOINT_DIR/s1\n[ $YARD_ATTEMPT = 2 ]");
    assert_eq!([bad_checkpoint_job, unreported_job].map(|job| cluster.wait(job)), [0, 0]);
    assert_eq!(yard_stdout(&cluster, "logs", bad_checkpoint_job), "bad\ngood\n");
    let why = yard_stdout(&cluster, "why", unreported_job);
    assert!(
        why.contains("attempt 2 starts from the beginning: the earlier attempts reported no"),
        "{why}"
    );
}

#[test]
fn sweep_tasks_share_a_checkpoint_directory_only_if_per_task_is_false() {
    let cluster = Cluster::start(1);
    let script = "mkdir -p $YARD_CHECKPOINT_DIR\ntouch $YARD_CHECKPOINT_DIR/lr$YARD_PARAM_LR";
    for (name, checkpoint_fields, expected_files) in [
        ("own", "mode: simple", ["task-0/lr1", "task-1/lr2"]),
        ("shared", "per_task: false", ["lr1", "lr2"]),
    ] {
        let dir = cluster.home.path(name);
        let job =
            submit(&cluster, &job_file(&dir, checkpoint_fields, "sweep: {lr: [1, 2]}", script));
        assert_eq!(cluster.wait(job), 0);
        assert!(expected_files.iter().all(|file| dir.join(file).exists()), "{name}");
    }
}

/// The suffix `_as_root` marks a test that needs root.
#[test]
fn unshared_checkpoint_directory_is_detected_at_start_or_on_resume_as_root() {
    let mut hosts = MultiHostCluster::start_with_short_lease(2);
    // Each host has its own `/dev/shm`.
    let dir = Path::new("/dev/shm/ck");
    let expected_error = "/dev/shm/ck is not shared: node n";
    let refused_run =
        hosts.yard_run_command(&job_file(dir, "format: huggingface", "nodes: 2", "sleep 1000"));
    refused_run
        .run_expecting(exit_code::JOB_WITHOUT_EXIT_CODE)
        .assert_stderr_has(&[expected_error, "PrepareFailed(Setup)"]);
    // A job without a `format` only gets a warning.
    hosts
        .yard_run_command(&job_file(dir, "mode: published", "nodes: 2", "true"))
        .run_ok()
        .assert_stderr_has(&[expected_error]);

    // A job on one node passes that check, but fails when it must resume on the other node.
    let script = "cd $YARD_CHECKPOINT_DIR; echo $YARD_NODE_NAME > $YARD_NODE_NAME
        yard report --checkpoint $YARD_NODE_NAME --step 1; sleep 1000";
    let job_yaml = job_file(dir, "mode: published", "", script);
    fs::write(hosts.home.work_dir().join("job.yaml"), job_yaml).expect("the disk has free space");
    let job = hosts.yard(&["submit", "job.yaml"]).run_ok().stdout.trim().to_string();
    let job_json =
        |hosts: &MultiHostCluster| hosts.yard(&["show", &job, "-o", "json"]).run_ok().json();
    await_true("the job has reported a checkpoint", || job_json(&hosts)["checkpoint"]["step"] == 1);
    let is_on_n1 =
        job_json(&hosts)["checkpoint"]["uri"].as_str().is_some_and(|uri| uri.ends_with("n1"));
    let (saving_host, other_host) = if is_on_n1 { (1, 2) } else { (2, 1) };
    hosts.switch_host_off(saving_host);
    await_true("the job has failed", || job_json(&hosts)["state"] == "Failed");
    let why = hosts.yard(&["why", &job]).run_ok().stdout;
    let expected_error =
        format!("saved on node n{saving_host}), does not exist on node n{other_host}");
    assert!(why.contains(&expected_error), "{why}");
}

/// The `nsenter` of a FUSE server. The server itself is killed with its host.
struct FuseServer(Child);

impl Drop for FuseServer {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
#[ignore = "slow: needs rclone"]
fn a_gang_leaves_a_node_that_lacks_the_fuse_mount_of_its_checkpoints_as_root() {
    let hosts = MultiHostCluster::start(3);
    let [source, mount_point] = ["source", "mount"].map(|name| hosts.home.path(name));
    for directory in [&source, &mount_point] {
        fs::create_dir(directory).expect("the disk has free space");
    }
    fs::write(source.join("mounted"), "").expect("the disk has free space");
    // The first host has only the empty mount point.
    let _servers = [2, 3].map(|host| {
        let pid = hosts.agent(host).pid.to_string();
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--pid", "--target", &pid]);
        command.args(["rclone", "--config=/dev/null", "mount"]);
        let server = FuseServer(command.args([&source, &mount_point]).spawn().expect("it starts"));
        let marker = format!("/proc/{pid}/root{}/mounted", mount_point.display());
        await_true("rclone has mounted the directory", || Path::new(&marker).exists());
        server
    });
    let script = "echo $YARD_ATTEMPT $YARD_LAST_CAUSE; test -e $YARD_CHECKPOINT_DIR/mounted";
    let job_yaml = job_file(&mount_point, "format: s-*", "nodes: 2\npreflight: true", script);
    let run = hosts.yard_run_command(&job_yaml).run_ok();
    assert_eq!(run.stdout.matches("2 PrepareFailed(Mount)\n").count(), 2, "{run}");
    let log = hosts.yard(&["logs", "last", "--prepare", "--attempt", "1"]).run_ok();
    log.assert_stderr_has(&["is on the local disk of node n1, but on a FUSE mount on node n"]);
}
