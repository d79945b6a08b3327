//! Jobs that are rejected, cannot run or leave processes behind, and the explanations that users
//! get.

use crate::exit_code;
use crate::world::{Cluster, Home, await_true};
use std::fs;

#[test]
fn oversized_job_stays_queued_with_an_explanation() {
    let cluster = Cluster::start(2);
    let result = cluster.yard(&["submit", "--cpus", "1000", "--", "hostname"]).run_ok();
    assert_eq!(result.stdout, "0\n", "{result}");
    result.assert_stderr_has(&[
        "warning: the job will stay queued: it needs 1 node with 1000 CPUs, and",
    ]);

    let why = cluster.yard(&["why", "last"]).run_ok();
    assert!(!why.stdout.contains("at most 0 CPUs"), "both nodes are idle: {why}");
    for part in [
        "job 0 (hostname) is Queued\n",
        "pending reason: Unsatisfiable\n",
        "needs 1 node with 1000 CPUs",
        "0 of 2 nodes could ever run it, 0 can now\n",
        "other nodes: 2 with too few CPUs\n",
        " are free on any one node\n",
    ] {
        assert!(why.stdout.contains(part), "{part:?} is not in {why}");
    }

    // Each node has enough CPUs for this job, but the job needs more nodes than the cluster has.
    let result =
        cluster.yard(&["submit", "--nodes", "3", "--cpus", "0.1", "--", "hostname"]).run_ok();
    result.assert_stderr_has(&["it needs 3 nodes with 0.1 CPUs", "only 2 nodes could ever run it"]);
    let why = cluster.json(&["why", "last"]);
    assert_eq!(why["reason"], "Unsatisfiable", "{why}");

    // Neither oversized job blocks a job that fits.
    cluster.yard(&["run", "--cpus", "0.1", "--", "true"]).run_ok();
    for job in [0, 1] {
        assert_eq!(cluster.job(job)["state"], "Queued");
        cluster.yard(&["cancel", &job.to_string()]).run_ok();
        assert_eq!(cluster.job(job)["state"], "Cancelled");
        assert_eq!(cluster.wait(job), exit_code::JOB_WITHOUT_EXIT_CODE);
    }

    let args = ["submit", "--strict", "--cpus", "1000", "--", "hostname"];
    cluster.yard(&args).run_expecting(exit_code::USAGE);
    // The job that `--strict` rejected was not created: only the three earlier jobs exist.
    assert_eq!(cluster.yard(&["ls", "--all", "-o", "name"]).run_ok().stdout, "0\n1\n2\n");
}

#[test]
fn why_explains_jobs_that_never_ran() {
    let cluster = Cluster::start(1);
    let submit = |flags: &[&str], program: &str| {
        let args = [&["submit", "--cpus", "0.1"], flags, &["--", program]].concat();
        cluster.yard(&args).run_ok();
    };
    let assert_why_contains = |job: &str, parts: &[&str]| {
        let why = cluster.yard(&["why", job]).run_ok();
        for part in parts {
            assert!(why.stdout.contains(part), "{part:?} is not in {why}");
        }
    };
    submit(&[], "/nonexistent/program");
    cluster.wait(0);
    let summary_line = "attempt 1 ended: StartFailed(not found), first at rank 0 on n1, ";
    let program_line = "  the program /nonexistent/program: not found\n";
    let log_line = "    | yard: /nonexistent/program did not start: not found\n";
    assert_why_contains(
        "0",
        &[summary_line, program_line, log_line, "  next: nothing; the task is not retried\n"],
    );

    submit(&["--workdir", "/nonexistent/place"], "true");
    cluster.wait(1);
    let log_line =
        "    | the working directory /nonexistent/place does not exist on node n1; set workdir";
    assert_why_contains(
        "1",
        &[
            "PrepareFailed(Workdir)",
            log_line,
            "  try: read the preparation log: yard logs 1 --prepare\n",
        ],
    );

    let file = cluster.home.work_dir().join("after.yaml");
    let job_yaml = "after: { ok: [0] }\nresources: { cpus: 0.1 }\ncommand: 'true'\n";
    fs::write(&file, job_yaml).expect("a file can be written");
    cluster.yard(&["submit", "after.yaml"]).run_ok();
    cluster.wait(2);
    let dependency_line = "  the job depends on the success of job 0, which is Failed\n";
    assert_why_contains(
        "2",
        &["the task never started: DependencyFailed\n", dependency_line, "  try: yard why 0\n"],
    );

    submit(&["--hold"], "true");
    cluster.yard(&["cancel", "3", "--reason", "no more"]).run_ok();
    cluster.wait(3);
    assert_why_contains(
        "3",
        &["the task never started: Cancelled\n", "  cancelled by ", ": no more\n"],
    );
    let job_details = cluster.yard(&["show", "3"]).run_ok();
    assert!(
        job_details.stdout.contains("cancelled  by ") && job_details.stdout.contains(": no more\n"),
        "{job_details}"
    );

    // A node command that has nothing to do explains that too.
    let rejection = cluster.yard(&["node", "undrain", "n1"]).run();
    rejection.assert_stderr_has(&["node n1 is neither drained nor cordoned"]);
}

#[test]
fn invalid_job_file_reports_every_error_and_submits_nothing() {
    let cluster = Cluster::start(1);
    let file = cluster.home.work_dir().join("job.yaml");
    let job_yaml =
        "name: Not A Name\nndoes: 4\nresources:\n  memory: 64\ntime_limit: 10:30\ncommand: x\n";
    fs::write(&file, job_yaml).expect("a file can be written");
    for subcommand in ["submit", "run"] {
        let result = cluster.yard(&[subcommand, "job.yaml"]).run_expecting(exit_code::USAGE);
        assert_eq!(result.stdout, "", "{result}");
        result.assert_stderr_has(&[
            "error: 4 problems in the job\n",
            "job.yaml:1:7  name",
            "job.yaml:2:1  ndoes = 4  [Y1002]\n",
            "did you mean nodes?",
            "job.yaml:4:11  resources.memory = 64  [Y1006]\n",
            "job.yaml:5:13  time_limit = 10:30",
            "nothing was submitted",
        ]);
    }
    let job_list = cluster.yard(&["ls", "--all", "-o", "name"]).run_ok();
    assert_eq!(job_list.stdout, "", "something was submitted: {job_list}");
}

#[test]
fn unknown_objects_exit_with_not_found() {
    let cluster = Cluster::start(1);
    for args in [
        &["show", "99"][..],
        &["why", "99"],
        &["logs", "99"],
        &["cancel", "99"],
        &["wait", "99"],
        &["show", "last"],
        &["show", "nobody-has-this-name"],
        &["node", "show", "n9"],
        &["queue", "show", "none"],
        &["user", "show", "nobody"],
    ] {
        let result = cluster.yard(args).run();
        assert!(result.exit_code == exit_code::NOT_FOUND, "{result}");
    }
    // In a job, an unknown queue is a usage error, like any other invalid field.
    cluster
        .yard(&["submit", "--queue", "none", "--", "true"])
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["[Y2001]"]);
    cluster.yard(&["show", "a[b"]).run_expecting(exit_code::USAGE);
    cluster.yard(&["no-such-verb"]).run_expecting(exit_code::USAGE);
}

#[test]
fn malformed_job_files_are_rejected_with_a_short_error() {
    let home = Home::new();
    let deeply_nested =
        format!("command: x\nenv: {}1{}\n", "{a: ".repeat(5_000), "}".repeat(5_000));
    let oversized = format!("command: x\nlabels: {{ a: {} }}\n", "b".repeat(2 << 20));
    let alias_bomb = "a: &a [x, x]\nb: &b [*a, *a]\nc: &c [*b, *b]\ncommand: *c\n";
    for (case, bytes) in [
        ("empty file", &b""[..]),
        ("top-level list", b"[1, 2]\n"),
        ("unclosed bracket", b"command: [x\n"),
        ("invalid UTF-8", b"command: \xff\xfe\n"),
        ("NUL character", b"command: \"a\\0b\"\n"),
        ("wrong value types", b"command: {}\nnodes: [1]\n"),
        ("duplicate key", b"command: x\ncommand: y\n"),
        ("deep nesting", deeply_nested.as_bytes()),
        ("oversized file", oversized.as_bytes()),
        ("alias bomb", alias_bomb.as_bytes()),
    ] {
        fs::write(home.work_dir().join("job.yaml"), bytes).expect("a file can be written");
        let result = home.yard(&["submit", "job.yaml"]).run();
        assert_eq!(result.exit_code, exit_code::USAGE, "{case}: {result}");
        assert!(
            result.stderr.starts_with("error") && result.stderr.len() < 10_000,
            "{case}: {result}"
        );
    }
}

#[test]
fn background_process_that_outlives_the_command_is_reported() {
    let cluster = Cluster::start(1);
    cluster.yard(&["submit", "--wait", "--", "bash", "-c", "nohup sleep 1000 &"]).run_ok();
    let why = cluster.yard(&["why", "last"]).run_ok();
    for part in ["job 0 (nohup) is Succeeded\n", "command exited: sleep. ", "with `wait`\n"] {
        assert!(why.stdout.contains(part), "{part:?} is not in {why}");
    }
}

/// A node mounts volumes as root, so users must not be able to name arbitrary servers.
#[test]
fn jobs_mount_only_from_servers_that_an_operator_allows() {
    let cluster = Cluster::start_with_short_lease(1);
    let file = cluster.home.path("job.yaml");
    let job_yaml = "command: 'true'\nworkdir: /\nmounts: [{nfs: '127.0.0.1:/data', path: data}]\n";
    fs::write(&file, job_yaml).expect("a file can be written");
    let file = file.display().to_string();
    // Use a dry run, because the test has no NFS server.
    let submit = || cluster.yard(&["submit", "--dry-run", &file]);
    let rejection = submit().run_expecting(exit_code::REJECTED);
    rejection.assert_stderr_has(&[
        "mounts[0].nfs: jobs may not mount from 127.0.0.1",
        "inline_mounts = [",
    ]);
    let config_file = cluster.dev_path("coordinator.toml");
    let mut config = fs::read_to_string(&config_file).expect("the coordinator has a configuration");
    config.push_str("inline_mounts = [\"nfs:127.0.0.0/8\"]\n");
    fs::write(&config_file, config).expect("a file can be written");
    cluster.kill("coordinator");
    cluster.start_stopped_daemons();
    submit().run_ok();
}

#[test]
fn a_cancellation_between_attempts_is_not_shown_as_the_cause_of_an_attempt() {
    let cluster = Cluster::start(1);
    cluster.yard(&["submit", "--cpus", "0.1", "--", "sleep", "600"]).run_ok();
    await_true("the job runs", || cluster.job(0)["state"] == "Running");
    cluster.yard(&["node", "drain", "n1", "--deadline", "0s"]).run_ok();
    await_true("the job is queued again", || cluster.job(0)["state"] == "Queued");
    cluster.yard(&["cancel", "0"]).run_ok();
    let parts = ["the task ended: Cancelled\n", "  attempt 1 had already ended: Drained\n"];
    cluster.yard(&["why", "0"]).run_ok().assert_stdout_has(&parts);
}
