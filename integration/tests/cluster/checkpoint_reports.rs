//! Jobs that report their checkpoints: planned stops wait for a report, and the next attempt
//! resumes from the reported checkpoint. A checkpoint is *published* once the cluster has committed
//! its report; `yard report --wait` waits for that.

use crate::documents::{repository_root, yaml_blocks};
use crate::exit_code;
use crate::world::process::{Process, await_pids};
use crate::world::{COORDINATOR, Cluster, await_some, await_true};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;

/// Creates, unless it exists, the directory for the jobs' checkpoints and for the files that they
/// exchange with the test. Scripts get it as `$SHARED_DIR`.
fn ensure_shared_dir(cluster: &Cluster) -> PathBuf {
    let shared_dir = cluster.home.path("ckpt");
    fs::create_dir_all(&shared_dir).expect("the disk has free space");
    shared_dir
}

/// Submits the job file `job_file`, with each of `overrides` as a `--set` flag.
fn submit(cluster: &Cluster, job_file: &str, overrides: &[&str]) -> u64 {
    let shared_dir = ensure_shared_dir(cluster);
    fs::write(cluster.home.work_dir().join("job.yaml"), job_file).expect("the disk has free space");
    let checkpoint_dir_field = format!("checkpoint.dir={}", shared_dir.display());
    let shared_dir_env = format!("SHARED_DIR={}", shared_dir.display());
    let set_flags = overrides.iter().flat_map(|field| ["--set", field]);
    let args = ["job.yaml", "--set", &checkpoint_dir_field, "--env", &shared_dir_env]
        .into_iter()
        .chain(set_flags);
    cluster.submit(&args.collect::<Vec<_>>())
}

/// A job file that runs this shell script with `checkpoint.mode: published`, in which each attempt
/// resumes from the last reported checkpoint. `submit` overrides its `checkpoint.dir`.
fn published_mode_job_file(script: &str) -> String {
    let script: String = script.lines().map(|line| format!("  {}\n", line.trim())).collect();
    format!("checkpoint: {{ dir: /c, mode: published }}\ncommand: |\n{script}")
}

/// Counts steps, saves on request, and keeps only its newest checkpoint.
const PYTHON_JOB: &str = r#"checkpoint: { mode: published, every: 30m }
command: |
  #!/usr/bin/env python3
  import json, os, subprocess, time

  state, older = {"step": 0}, None
  if os.environ["YARD_RESUME_FROM"]:
      with open(os.environ["YARD_RESUME_FROM"]) as file:
          state = json.load(file)
  while state["step"] < 1000:
      time.sleep(0.05)
      state["step"] += 1
      print("step", state["step"])
      if os.path.exists(os.environ["YARD_CHECKPOINT_REQUEST"]):
          path = f"{os.environ['YARD_CHECKPOINT_DIR']}/step-{state['step']}.json"
          with open(path, "w") as file:
              json.dump(state, file)
          report = ["yard", "report", "--checkpoint", path, "--step", str(state["step"])]
          subprocess.run(report + ["--wait"], check=True)
          if older:
              os.remove(older)
          older = path
"#;

/// Two jobs that count steps: the manual's example in the shell, and one in Python.
fn example_job_files() -> [String; 2] {
    let page =
        fs::read_to_string(repository_root().join("docs/checkpoints.md")).expect("the page exists");
    let mut job_files = yaml_blocks(&page)
        .into_iter()
        .map(|(_, block)| block)
        .filter(|block| block.contains("--step"));
    [job_files.next().expect("the page has an example"), PYTHON_JOB.into()]
}

/// The steps that an attempt has logged.
fn logged_steps(cluster: &Cluster, job: u64, attempt: u32) -> Vec<u64> {
    let result = cluster.yard(&["logs", &job.to_string(), "--attempt", &attempt.to_string()]).run();
    result.stdout.lines().filter_map(|line| line.strip_prefix("step ")?.parse().ok()).collect()
}

/// Waits until an attempt has logged at least three steps, and returns its steps.
fn await_steps(cluster: &Cluster, job: u64, attempt: u32) -> Vec<u64> {
    await_some("the attempt logs steps", || {
        Some(logged_steps(cluster, job, attempt)).filter(|steps| steps.len() > 2)
    })
}

/// Waits until the second attempt logs steps, and asserts that it continues exactly after the first
/// attempt's last step.
fn assert_no_step_lost(cluster: &Cluster, job: u64) {
    let second_attempt_steps = await_steps(cluster, job, 2);
    let first_attempt_steps = logged_steps(cluster, job, 1);
    assert!(!first_attempt_steps.is_empty());
    let all_steps = [first_attempt_steps, second_attempt_steps].concat();
    assert_eq!(all_steps, (1..=all_steps.len() as u64).collect::<Vec<_>>(), "job {job}");
}

fn drain(cluster: &Cluster, node: &str) {
    cluster.yard(&["node", "drain", node, "--deadline", "0s"]).run_ok();
}

/// Waits until a file ends with a newline, and returns its contents.
fn await_complete_file(path: &std::path::Path) -> String {
    let read_if_complete = || fs::read_to_string(path).ok().filter(|text| text.ends_with('\n'));
    await_some(&path.display().to_string(), read_if_complete)
}

fn why_json(cluster: &Cluster, job: u64) -> Value {
    cluster.json(&["why", &job.to_string()])
}

#[test]
fn jobs_that_are_drained_or_reach_their_time_limit_lose_no_step() {
    let cluster = Cluster::start(1);
    let time_limit_fields = [
        "time_limit=5s",
        "checkpoint.notice=4900ms",
        "retry.on.timed_out=1",
        "retry.backoff=0s..0s",
    ];
    let time_limited_jobs =
        example_job_files().map(|job_file| submit(&cluster, &job_file, &time_limit_fields));
    // A drain must not need any retry budget.
    let drained_jobs =
        example_job_files().map(|job_file| submit(&cluster, &job_file, &["retry.infra=0"]));
    for job in time_limited_jobs {
        assert_no_step_lost(&cluster, job);
        cluster.yard(&["cancel", &job.to_string()]).run();
    }
    drained_jobs.iter().for_each(|job| drop(await_steps(&cluster, *job, 1)));
    drain(&cluster, "n1");
    for job in drained_jobs {
        await_true("the job is requeued", || cluster.job(job)["state"] == "Queued");
        let job_json = cluster.job(job);
        let last_step = logged_steps(&cluster, job, 1).pop().expect("the attempt logged steps");
        assert_eq!(job_json["checkpoint"]["step"], last_step, "{job_json}");
        let stdout = cluster.yard(&["why", &job.to_string()]).run_ok().stdout;
        assert!(
            stdout.contains("Drained")
                && stdout.contains(&format!("checkpoint: step {last_step}, ")),
            "{stdout}"
        );
        let stdout = cluster.yard(&["show", &job.to_string()]).run_ok().stdout;
        assert!(stdout.contains(&format!("/ckpt/{job}/attempt-1/step-{last_step}")), "{stdout}");
    }
    cluster.yard(&["node", "undrain", "n1"]).run_ok();
    drained_jobs.iter().for_each(|job| assert_no_step_lost(&cluster, *job));
}

/// Rank 0 takes longer to save than `checkpoint.notice` allows, and extends that deadline with
/// `yard report --progress`. It saves after 5 seconds, and not before the test has created the file
/// `go`. On `SIGTERM`, each rank records the contents of the checkpoint directory and exits.
const SLOW_SAVE_SCRIPT: &str = r#"
    if [ $YARD_ATTEMPT = 2 ]; then echo $YARD_RESUME_STEP $(cat $YARD_RESUME_FROM); exit; fi
    trap 'ls $YARD_CHECKPOINT_DIR > $SHARED_DIR/listing$YARD_RANK; exit 0' TERM
    echo $$ >> $SHARED_DIR/ranks
    until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.1; done
    cat $YARD_CHECKPOINT_REQUEST > $SHARED_DIR/request$YARD_RANK
    if [ $YARD_RANK = 0 ]; then
    end=$((SECONDS + 5))
    until [ -e $SHARED_DIR/go -a $SECONDS -ge $end ]; do yard report --progress; sleep 0.1; done
    echo weights > $YARD_CHECKPOINT_DIR/saved-model
    yard report --checkpoint saved-model --step 7
    fi
    while :; do sleep 0.02; done"#;

#[test]
fn gang_is_terminated_only_after_a_slow_checkpoint_is_reported() {
    let cluster = Cluster::start(2);
    let job = submit(
        &cluster,
        &published_mode_job_file(SLOW_SAVE_SCRIPT),
        &["nodes=2", "checkpoint.notice=3s"],
    );
    let shared_dir = ensure_shared_dir(&cluster);
    await_pids(&shared_dir.join("ranks"), 2);
    await_true("the attempt and both assignments are running", || {
        let attempts =
            cluster.yard(&["show", &job.to_string(), "--attempts", "-o", "json"]).run_ok();
        attempts.stdout.matches("\"Running\"").count() >= 3
    });
    drain(&cluster, "n2");
    assert_eq!(
        ["request0", "request1"].map(|name| await_complete_file(&shared_dir.join(name))),
        ["drain\n"; 2]
    );
    let why = cluster.yard(&["why", &job.to_string()]).run_ok().stdout;
    assert!(why.contains("Drained: a checkpoint is awaited for"), "{why}");
    fs::write(shared_dir.join("go"), "").expect("the disk has free space");
    assert_eq!(
        ["listing0", "listing1"].map(|name| await_complete_file(&shared_dir.join(name))),
        ["saved-model\n"; 2]
    );
    cluster.yard(&["node", "undrain", "n2"]).run_ok();
    assert_eq!(cluster.wait(job), 0);
    let logs = cluster.yard(&["logs", &job.to_string()]).run_ok().stdout;
    assert_eq!(logs.matches("7 weights").count(), 2, "{logs}");
}

#[test]
fn exit_after_a_checkpoint_request_requeues_the_job_and_cancel_skips_the_wait() {
    let cluster = Cluster::start(1);
    let exiting_job_file =
        published_mode_job_file("until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.1; done");
    let [exiting_job, sleeping_job] = [exiting_job_file, published_mode_job_file("sleep 1000")]
        .map(|job_file| submit(&cluster, &job_file, &["checkpoint.notice=1h"]));
    for job in [exiting_job, sleeping_job] {
        await_true("the job runs", || cluster.job(job)["state"] == "Running");
    }
    drain(&cluster, "n1");
    await_true("the job is requeued", || cluster.job(exiting_job)["state"] == "Queued");
    assert!(why_json(&cluster, sleeping_job)["progress"]["checkpoint_until_cluster_ms"].is_u64());
    cluster.yard(&["cancel", &sleeping_job.to_string()]).run_ok();
    await_true("the job is cancelled", || cluster.job(sleeping_job)["state"] == "Cancelled");
}

/// Reports many checkpoints while the agent and the coordinator are down, and then fails.
const OFFLINE_REPORTS_SCRIPT: &str = r#"
    if [ $YARD_ATTEMPT = 2 ]; then echo $YARD_RESUME_STEP $YARD_RESUME_FROM; exit; fi
    echo $$ >> $SHARED_DIR/ranks
    until [ -e $SHARED_DIR/go ]; do sleep 0.1; done
    for step in $(seq 20); do yard report --checkpoint s3://b/$step --step $step || exit 9; done
    timeout 0.3 yard report --checkpoint s3://b/21 --step 21 --wait ||
        echo $? > $SHARED_DIR/wait-status
    exit 1"#;

#[test]
fn reports_outlive_agent_and_coordinator() {
    let cluster = Cluster::start(1);
    let job = submit(
        &cluster,
        &published_mode_job_file(OFFLINE_REPORTS_SCRIPT),
        &["retry.user=1", "retry.backoff=0s..0s"],
    );
    let shared_dir = ensure_shared_dir(&cluster);
    let rank =
        Process::find(await_pids(&shared_dir.join("ranks"), 1)[0]).expect("the rank is running");
    [COORDINATOR, "n1"].iter().for_each(|daemon| cluster.kill(daemon));
    fs::write(shared_dir.join("go"), "").expect("the disk has free space");
    rank.await_exit();
    assert_eq!(
        await_complete_file(&shared_dir.join("wait-status")),
        "124\n",
        "the wait times out, because nothing is published without a cluster"
    );
    cluster.start_stopped_daemons();
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(cluster.yard(&["logs", &job.to_string()]).run_ok().stdout, "21 s3://b/21\n");
}

/// Each task waits for a periodic checkpoint request, and saves the request's reason (`every`) and
/// its own index. It then makes three invalid reports, and fails once.
const ARRAY_TASK_SCRIPT: &str = r#"
    if [ $YARD_ATTEMPT = 2 ]; then echo $(cat $YARD_RESUME_FROM) $YARD_RESUME_STEP; exit; fi
    until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.1; done
    echo $(cat $YARD_CHECKPOINT_REQUEST) $YARD_TASK_INDEX > $YARD_CHECKPOINT_DIR/a
    yard report --checkpoint a --step 1$YARD_TASK_INDEX --wait
    yard report --checkpoint a --step 1 || echo $?
    yard report --checkpoint $SHARED_DIR --step 99 || echo $?
    yard report --checkpoint b --step 99 || echo $?
    exit 1"#;

#[test]
fn each_task_resumes_from_its_own_checkpoint_and_invalid_reports_are_rejected() {
    let cluster = Cluster::start(1);
    let overrides = ["array=3,8", "checkpoint.every=1s", "retry.user=1", "retry.backoff=0s..0s"];
    let job = submit(&cluster, &published_mode_job_file(ARRAY_TASK_SCRIPT), &overrides);
    assert_eq!(cluster.wait(job), 0);
    for index in [3, 8] {
        let task = format!("{job}[{index}]");
        assert_eq!(
            cluster.yard(&["logs", &task]).run_ok().stdout,
            format!("every {index} 1{index}\n")
        );
        let uri = cluster.json(&["why", &task])["checkpoint"]["uri"].to_string();
        assert!(uri.contains(&format!("/ckpt/{job}/task-{index}/attempt-1/a")), "{uri}");
        let first_attempt_logs = cluster.yard(&["logs", &task, "--attempt", "1"]).run_ok();
        // These are the exit codes of the three invalid reports.
        assert_eq!(first_attempt_logs.stdout, "1\n1\n66\n");
        first_attempt_logs.assert_stderr_has(&[
            "--step 1 is below",
            "not in the directory of this attempt",
            "does not exist",
        ]);
    }
    let unusable_dir_args =
        ["--set", "checkpoint={dir: /proc/none, mode: published}", "--", "true"];
    let result = cluster
        .yard(&[&["run"][..], &unusable_dir_args].concat())
        .run_expecting(exit_code::JOB_WITHOUT_EXIT_CODE);
    result.assert_stderr_has(&["checkpoint.dir must be", "PrepareFailed(Setup)"]);
    cluster
        .yard(&["report", "--progress"])
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["checkpoint: {mode: published}"]);
    let warns_that_attempts_share_a_dir = |mode: &str| {
        let args = ["submit", "--hold", "--set", "checkpoint.dir=/c", "--set", mode, "--", "true"];
        cluster.yard(&args).run_ok().stderr.contains("all attempts write to /c")
    };
    assert!(warns_that_attempts_share_a_dir("checkpoint.mode=simple"));
    assert!(!warns_that_attempts_share_a_dir("checkpoint.mode=published"));
}

/// The first attempt publishes one checkpoint, and reports another once the file `go` exists.
const STALE_ATTEMPT_SCRIPT: &str = r#"
    if [ $YARD_ATTEMPT = 2 ]; then
        echo $(cat $YARD_RESUME_FROM) > $SHARED_DIR/resumed; sleep 1000
    fi
    echo good > $YARD_CHECKPOINT_DIR/a; yard report --checkpoint a --step 1 --wait
    echo $YARD_NODE_NAME > $SHARED_DIR/node; echo $$ >> $SHARED_DIR/ranks
    until [ -e $SHARED_DIR/go ]; do sleep 0.1; done
    echo stale > $YARD_CHECKPOINT_DIR/b; yard report --checkpoint b --step 2
    echo $? > $SHARED_DIR/report-status
    if yard report --checkpoint b --step 2 --wait; then touch $SHARED_DIR/published; fi
    sleep 1000"#;

#[test]
fn replaced_attempt_cannot_publish_a_checkpoint() {
    let cluster = Cluster::start_with_short_lease(3);
    let job = submit(&cluster, &published_mode_job_file(STALE_ATTEMPT_SCRIPT), &[]);
    let shared_dir = ensure_shared_dir(&cluster);
    let old_rank =
        Process::find(await_pids(&shared_dir.join("ranks"), 1)[0]).expect("the rank is running");
    let node = await_complete_file(&shared_dir.join("node")).trim().to_string();
    let agent = cluster.daemon(&node);
    // For the coordinator, a frozen agent is the same as a partitioned node.
    agent.freeze();
    fs::write(shared_dir.join("go"), "").expect("the disk has free space");
    assert_eq!(
        await_complete_file(&shared_dir.join("report-status")),
        "0\n",
        "the shim cannot know that it will be replaced"
    );
    assert_eq!(await_complete_file(&shared_dir.join("resumed")), "good\n");
    agent.thaw();
    old_rank.await_exit();
    // Once a new job has finished on that node, all of the node's earlier reports have arrived.
    let node_selector = format!("place.only_nodes=[{node}]");
    assert_eq!(cluster.wait(cluster.submit(&["--set", &node_selector, "--", "true"])), 0);
    let checkpoint = &cluster.job(job)["checkpoint"];
    assert_eq!(
        (&checkpoint["attempt"], &checkpoint["step"]),
        (&1.into(), &1.into()),
        "{checkpoint}"
    );
    assert!(!shared_dir.join("published").exists());
}

#[test]
fn a_report_outlives_its_shim() {
    let cluster = Cluster::start(1);
    let shell_script = "if [ $YARD_ATTEMPT = 2 ]; then echo $YARD_RESUME_STEP; exit; fi
        echo $$ >> $SHARED_DIR/ranks
        until [ -e $SHARED_DIR/go ]; do sleep 0.1; done
        yard report --checkpoint s3://b/5 --step 5
        echo $? > $SHARED_DIR/report-status; sleep 1000";
    let job = submit(&cluster, &published_mode_job_file(shell_script), &["retry.backoff=0s..0s"]);
    let shared_dir = ensure_shared_dir(&cluster);
    let shim = Process::find(await_pids(&shared_dir.join("ranks"), 1)[0])
        .expect("the rank is running")
        .shim();
    cluster.kill("n1");
    fs::write(shared_dir.join("go"), "").expect("the disk has free space");
    assert_eq!(await_complete_file(&shared_dir.join("report-status")), "0\n");
    shim.kill();
    shim.await_exit();
    cluster.start_stopped_daemons();
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(cluster.yard(&["logs", &job.to_string()]).run_ok().stdout, "5\n");
}
