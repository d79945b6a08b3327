//! Jobs that cannot run: too big, wrong, or ahead of their time.

use crate::world::{Cluster, Home};
use std::fs;

#[test]
fn a_job_that_is_too_big_waits_and_says_why() {
    let cluster = Cluster::start(2);
    let ran = cluster.yard(&["submit", "--cpus", "1000", "--", "hostname"]).ok();
    assert_eq!(ran.out, "0\n", "{ran}");
    ran.says(&["warning: the job will stay queued: it needs 1 node with 1000 CPUs, and"]);

    let why = cluster.yard(&["why", "last"]).ok();
    assert!(!why.out.contains("at most 0 CPUs"), "both machines are idle: {why}");
    for part in [
        "job 0 (hostname) is Queued\n",
        "pending reason: Unsatisfiable\n",
        "needs 1 node with 1000 CPUs",
        "0 of 2 nodes could ever run it, 0 can now\n",
        "other nodes: 2 with too few CPUs\n",
        " are free on any one node\n",
    ] {
        assert!(why.out.contains(part), "{part:?} is not in {why}");
    }

    // More nodes than there are, each of which would do.
    let ran = cluster.yard(&["submit", "--nodes", "3", "--cpus", "0.1", "--", "hostname"]).ok();
    ran.says(&["it needs 3 nodes with 0.1 CPUs", "only 2 nodes could ever run it"]);
    let why = cluster.json(&["why", "last"]);
    assert_eq!(why["reason"], "Unsatisfiable", "{why}");

    // Neither stands in the way of what fits.
    cluster.yard(&["run", "--cpus", "0.1", "--", "true"]).ok();
    for job in [0, 1] {
        assert_eq!(cluster.job(job)["state"], "Queued");
        cluster.yard(&["cancel", &job.to_string()]).ok();
        assert_eq!(cluster.job(job)["state"], "Cancelled");
        assert_eq!(cluster.wait(job), 125);
    }

    let words = ["submit", "--strict", "--cpus", "1000", "--", "hostname"];
    cluster.yard(&words).exits(64);
    assert_eq!(cluster.yard(&["ls", "--all", "-o", "name"]).ok().out, "0\n1\n2\n");
}

#[test]
fn what_did_not_run_says_why_in_words() {
    let cluster = Cluster::start(1);
    let submit = |words: &[&str], program: &str| {
        let words = [&["submit", "--cpus", "0.1"], words, &["--", program]].concat();
        cluster.yard(&words).ok();
    };
    let why = |job: &str, parts: &[&str]| {
        let why = cluster.yard(&["why", job]).ok();
        for part in parts {
            assert!(why.out.contains(part), "{part:?} is not in {why}");
        }
    };
    submit(&[], "/nonexistent/program");
    cluster.wait(0);
    let start = "attempt 1 ended: StartFailed(not found), first at rank 0 on n1, ";
    let program = "  the program /nonexistent/program: not found\n";
    let tail = "    | yard: /nonexistent/program did not start: not found\n";
    why("0", &[start, program, tail, "  next: nothing; the task is not retried\n"]);

    submit(&["--workdir", "/nonexistent/place"], "true");
    cluster.wait(1);
    let tail =
        "    | the working directory /nonexistent/place does not exist on node n1; set workdir";
    why(
        "1",
        &[
            "PrepareFailed(Workdir)",
            tail,
            "  try: read the preparation log: yard logs 1 --prepare\n",
        ],
    );

    let file = cluster.home.work().join("after.yaml");
    let text = "after: { ok: [0] }\nresources: { cpus: 0.1 }\ncommand: 'true'\n";
    fs::write(&file, text).expect("a file can be written");
    cluster.yard(&["submit", "after.yaml"]).ok();
    cluster.wait(2);
    let waited = "  the job depends on the success of job 0, which is Failed\n";
    why("2", &["the task never started: DependencyFailed\n", waited, "  try: yard why 0\n"]);

    submit(&["--hold"], "true");
    cluster.yard(&["cancel", "3", "--reason", "no more"]).ok();
    cluster.wait(3);
    why("3", &["the task never started: Cancelled\n", "  cancelled by ", ": no more\n"]);
    let show = cluster.yard(&["show", "3"]).ok();
    assert!(show.out.contains("cancelled  by ") && show.out.contains(": no more\n"), "{show}");

    let refused = cluster.yard(&["node", "undrain", "n1"]).run();
    refused.says(&["node n1 is neither drained nor cordoned"]);
}

#[test]
fn a_bad_file_gets_every_error_and_nothing_is_submitted() {
    let cluster = Cluster::start(1);
    let file = cluster.home.work().join("job.yaml");
    let text =
        "name: Not A Name\nndoes: 4\nresources:\n  memory: 64\ntime_limit: 10:30\ncommand: x\n";
    fs::write(&file, text).expect("a file can be written");
    for verb in ["submit", "run"] {
        let ran = cluster.yard(&[verb, "job.yaml"]).exits(64);
        assert_eq!(ran.out, "", "{ran}");
        ran.says(&[
            "error: 4 problems in the job\n",
            "job.yaml:1:7  name",
            "job.yaml:2:1  ndoes = 4  [Y1002]\n",
            "did you mean nodes?",
            "job.yaml:4:11  resources.memory = 64  [Y1006]\n",
            "job.yaml:5:13  time_limit = 10:30",
            "nothing was submitted",
        ]);
    }
    let empty = cluster.yard(&["ls", "--all", "-o", "name"]).ok();
    assert_eq!(empty.out, "", "something was submitted: {empty}");
}

#[test]
fn what_does_not_exist_is_not_found() {
    let cluster = Cluster::start(1);
    for words in [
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
        let ran = cluster.yard(words).run();
        assert!(ran.code == 66, "{ran}");
    }
    // In a job it is a mistake like any other.
    cluster.yard(&["submit", "--queue", "none", "--", "true"]).exits(64).says(&["[Y2001]"]);
    cluster.yard(&["show", "a[b"]).exits(64);
    cluster.yard(&["no-such-verb"]).exits(64);
}

#[test]
fn a_file_that_is_no_job_is_told_so() {
    let home = Home::new();
    let deep = format!("command: x\nenv: {}1{}\n", "{a: ".repeat(5_000), "}".repeat(5_000));
    let long = format!("command: x\nlabels: {{ a: {} }}\n", "b".repeat(2 << 20));
    let bomb = "a: &a [x, x]\nb: &b [*a, *a]\nc: &c [*b, *b]\ncommand: *c\n";
    for (what, bytes) in [
        ("nothing", &b""[..]),
        ("a list", b"[1, 2]\n"),
        ("not closed", b"command: [x\n"),
        ("no text", b"command: \xff\xfe\n"),
        ("zero", b"command: \"a\\0b\"\n"),
        ("a wrong type", b"command: {}\nnodes: [1]\n"),
        ("twice", b"command: x\ncommand: y\n"),
        ("deep", deep.as_bytes()),
        ("long", long.as_bytes()),
        ("a bomb", bomb.as_bytes()),
    ] {
        fs::write(home.work().join("job.yaml"), bytes).expect("a file can be written");
        let ran = home.yard(&["submit", "job.yaml"]).run();
        assert_eq!(ran.code, 64, "{what}: {ran}");
        assert!(ran.err.starts_with("error") && ran.err.len() < 10_000, "{what}: {ran}");
    }
}

#[test]
fn a_command_that_leaves_its_work_behind_hears_of_it() {
    let cluster = Cluster::start(1);
    cluster.yard(&["submit", "--wait", "--", "bash", "-c", "nohup sleep 1000 &"]).ok();
    let why = cluster.yard(&["why", "last"]).ok();
    for part in ["job 0 (nohup) is Succeeded\n", "command exited: sleep. ", "with `wait`\n"] {
        assert!(why.out.contains(part), "{part:?} is not in {why}");
    }
}

/// A node mounts as root, so who submits does not choose the server.
#[test]
fn jobs_mount_from_servers_that_an_operator_allows() {
    let cluster = Cluster::start_with_short_lease(1);
    let file = cluster.home.path("job.yaml");
    let text = "command: 'true'\nworkdir: /\nmounts: [{nfs: '127.0.0.1:/data', path: data}]\n";
    fs::write(&file, text).expect("a file can be written");
    let file = file.display().to_string();
    // Nothing of it runs: the test has no such server.
    let submit = || cluster.yard(&["submit", "--dry-run", &file]);
    let refused = submit().exits(1);
    refused.says(&["mounts[0].nfs: jobs may not mount from 127.0.0.1", "inline_mounts = ["]);
    let settings = cluster.dev("coordinator.toml");
    let mut text = fs::read_to_string(&settings).expect("there are settings");
    text.push_str("inline_mounts = [\"nfs:127.0.0.0/8\"]\n");
    fs::write(&settings, text).expect("a file can be written");
    cluster.kill("coordinator");
    cluster.start_again();
    submit().ok();
}
