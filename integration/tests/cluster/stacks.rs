//! `yard stacks`, and how `yard why`, `yard ls` and `yard events` report a hung job.

use crate::exit_code;
use crate::user::{User, invite};
use crate::world::{Cluster, await_some, await_true};
use serde_json::{Value, json};
use std::fs;

/// Rank 2 blocks in `load_batch`, and the other ranks in `exchange`. The name of a thread of rank 2
/// contains an escape sequence, and the secret `KEY` if the job has one.
const PROGRAM: &str = r#"import os, threading, time
def load_batch():
    os.read(os.pipe()[0], 1)
def exchange():
    threading.Event().wait()
if os.environ["YARD_RANK"] == "2":
    name = "\x1b[2J" + os.environ.get("KEY", "")
    threading.Thread(target=time.sleep, args=(9999,), name=name, daemon=True).start()
    load_batch()
exchange()
"#;
const SECRET: &str = "canary_value";

/// Submits `program` as a gang of four ranks on two nodes, with further `fields`.
fn submit(cluster: &Cluster, program: &str, fields: &str) -> String {
    let program_file = cluster.home.path("train.py");
    fs::write(&program_file, program).expect("a file can be written");
    let spec = format!(
        "resources: {{ cpus: 0.1, memory: 128MiB }}\nnodes: 2\nranks_per_node: 2\n\
         command: [python3, {program_file:?}]\n{fields}"
    );
    cluster.yard(&["submit", "-"]).input(&spec).run_ok().stdout.trim().to_string()
}

/// Waits until the ranks of `PROGRAM` have blocked, and returns their stacks.
fn await_blocked_ranks(cluster: &Cluster, job: &str) -> Value {
    await_some("the ranks have blocked", || {
        let output = cluster.yard(&["stacks", job, "-o", "json"]).run().stdout;
        let stacks: Value = serde_json::from_str(&output).ok()?;
        let groups = &stacks["groups"];
        (groups[0]["ranks"] == json!([0, 1, 3]) && groups[1]["function"] == "load_batch")
            .then_some(stacks)
    })
}

#[test]
fn stacks_are_grouped_and_masked_and_need_exec_permission() {
    let cluster = Cluster::start(2);
    cluster.yard(&["secret", "set", "--workspace=default", "hub"]).input(SECRET).run_ok();
    let job = submit(&cluster, PROGRAM, "secrets: { KEY: { secret: hub, as: env } }");
    let stacks = await_blocked_ranks(&cluster, &job);
    let rank_2_threads = &stacks["groups"][1]["threads"];
    assert_eq!(rank_2_threads[0]["state"], "Pipe", "{stacks}");
    assert_eq!(rank_2_threads[1]["thread_name"], "\x1b[2J***", "{stacks}");

    let text = cluster.yard(&["stacks", &job]).run_ok().stdout;
    let summary = "3 ranks in exchange at train.py:5; rank 2 on n2 in load_batch at train.py:3\n";
    assert!(text.starts_with(summary) && text.contains("\nranks 0-1,3 in exchange"), "{text}");
    assert!(!text.contains('\x1b') && !text.contains(SECRET), "{text}");

    let one_rank = cluster.json(&["stacks", &job, "--rank", "3"]);
    assert_eq!(one_rank["summary"], "rank 3 on n2 in exchange at train.py:5");
    cluster.yard(&["stacks", &job, "--rank", "4"]).run_expecting(exit_code::NOT_FOUND);
    let audit = cluster.yard(&["audit", "job", &job]).run_ok().stdout;
    assert!(audit.contains("exec"), "{audit}");

    cluster.yard(&["user", "add", "olga", "--role", "operator"]).run_ok();
    let operator = User::new(&cluster, "olga");
    operator.login(&invite(&cluster, "olga")).run_ok();
    for args in [&["stacks", &job][..], &["stacks", &job, "--attempt", "1"]] {
        let result = operator.yard(args).run_expecting(exit_code::DENIED);
        result.assert_stderr_has(&["the owner of the job, or an admin"]);
    }

    cluster.kill("n1");
    let partial = cluster.json(&["stacks", &job]);
    assert!(partial["problems"][0].as_str().is_some_and(|text| text.starts_with("n1: ")));
    assert_eq!(partial["groups"].as_array().map(Vec::len), Some(2), "{partial}");
}

#[test]
fn job_without_stacks_gets_an_explanation() {
    let cluster = Cluster::start(1);
    let job = cluster.submit(&["--hold", "--", "true"]);
    let selector = job.to_string();
    let assert_refused = |flags: &[&str], expected: &str| {
        let args = [&["stacks", &selector], flags].concat();
        cluster.yard(&args).run_expecting(1).assert_stderr_has(&[expected]);
    };
    assert_refused(&[], "its ranks have not started");
    cluster.yard(&["release", &selector]).run_ok();
    assert_eq!(cluster.wait(job), 0);
    assert_refused(&[], "it is not running, and stacks are kept only when an attempt hangs");
    assert_refused(&[], "or when a collective times out");
    assert_refused(&["--attempt", "2"], "there is no attempt 2; the latest is 1");
}

#[test]
fn commands_name_the_culprit_of_a_hang_and_the_stacks_are_kept() {
    let cluster = Cluster::start(2);
    cluster.yard(&["secret", "set", "--workspace=default", "hub"]).input(SECRET).run_ok();
    let program = PROGRAM.replace("load_batch", &format!("load_{SECRET}"));
    let fields = "stall: { warn: 2s }\nretry: none\nsecrets: { KEY: { secret: hub, as: env } }";
    let job = submit(&cluster, &program, fields);
    await_true("the hang is reported", || {
        cluster.json(&["ls", &job])["items"][0]["hang"]["culprit"]["rank"] == 2
    });
    let culprit = "rank 2 on n2 in load_*** at train.py:3";
    for args in [&["ls"][..], &["show", &job], &["events"], &["why", &job]] {
        let text = cluster.yard(args).run_ok().stdout;
        assert!(text.contains(culprit) && !text.contains(SECRET), "{args:?}: {text}");
    }
    let why = cluster.yard(&["why", &job]).run_ok().stdout;
    for expected in ["3 ranks in exchange", "`auto_resume: true`", &format!("yard stacks {job}")] {
        assert!(why.contains(expected), "{expected:?} is not in {why}");
    }
    assert!(why.contains("remove `retry: none`"), "{why}");

    cluster.yard(&["cancel", &job]).run_ok();
    cluster.yard(&["wait", &job]).run_expecting(exit_code::JOB_WITHOUT_EXIT_CODE);
    let kept = cluster.yard(&["stacks", &job]).run_ok().stdout;
    assert!(kept.contains(culprit) && kept.contains("\nkept from attempt 1 at "), "{kept}");
    assert!(!kept.contains(SECRET), "{kept}");
}
