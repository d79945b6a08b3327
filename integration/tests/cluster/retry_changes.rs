//! Retries that change a job's fields or files, and run only the missing work.
#![allow(clippy::unwrap_used)]

use crate::metrics::submit_script_job;
use crate::world::{Cluster, SMALL_JOB, require_root};
use serde_json::{Value, json};
use std::fs;

/// Runs `yard retry`, waits until the new job has succeeded, and returns its id.
fn retry(cluster: &Cluster, arguments: &[&str]) -> String {
    let result = cluster.yard(&[&["retry"], arguments].concat()).run_ok();
    let job = result.stdout.trim().to_string();
    cluster.yard(&["wait", &job]).run_ok();
    job
}

/// The arguments of the `yard retry` command with which a line of `text` ends.
fn suggested_arguments(text: &str) -> Vec<&str> {
    let command = text.lines().find(|line| line.contains("--memory")).expect(text);
    command.rsplit_once("yard retry ").expect(text).1.split(' ').collect()
}

#[test]
fn a_retry_runs_the_failed_and_the_cancelled_tasks_with_other_fields() {
    let cluster = Cluster::start(1);
    let fields = "array: {indices: 0-3, max_running: 1, max_failures: 1}\nenv: {BAD: '1', A: a}";
    let first_job = submit_script_job(&cluster, fields, "test $YARD_TASK_INDEX != $BAD");
    cluster.yard(&["wait", &first_job]).run_expecting(1);
    assert_ne!(cluster.json(&["show", &first_job])["counts"]["cancelled"], 0);

    let refusal = cluster.yard(&["retry", &first_job, "--memory", "much"]).run();
    assert_ne!(refusal.assert_stderr_has(&["--memory", "much"]).exit_code, 0);
    let changes = ["--memory", "48MiB", "--time-limit", "2h", "--set", "env.BAD=9"];
    let job = retry(&cluster, &[&[&first_job, "--failed"][..], &changes].concat());
    let spec = &cluster.json(&["show", &job])["spec"];
    assert_eq!(spec["array"]["indices"], "0-3");
    assert_eq!(spec["resources"]["memory"], "48MiB");
    assert_eq!(spec["time_limit"], "2h");
    assert_eq!((&spec["env"]["A"], &spec["env"]["BAD"]), (&json!("a"), &json!("9")));
}

#[test]
fn a_retry_replaces_the_code_or_attached_files_and_keeps_the_others() {
    let cluster = Cluster::start(1);
    let write = |name: &str, text: &str| fs::write(cluster.home.work_dir().join(name), text);
    fs::create_dir(cluster.home.work_dir().join("code")).unwrap();
    for (name, text) in [("code/c", "c1 "), ("a", "a1 "), ("b", "b1\n")] {
        write(name, text).unwrap();
    }
    let files = ["--code", "code", "--attach", "a", "--attach", "b"];
    let command = ["--", "cat", "c", ".yard-attached/a", ".yard-attached/b"];
    cluster.yard(&[&["run"][..], &SMALL_JOB, &files, &command].concat()).run_ok();
    for (name, text) in [("code/c", "c2 "), ("a", "a2 "), ("b", "b2\n")] {
        write(name, text).unwrap();
    }
    for (changes, expected) in
        [(["--attach", "a"], "c1 a2 b1\n"), (["--code", "code"], "c2 a2 b1\n")]
    {
        let job = retry(&cluster, &[&["last"][..], &changes].concat());
        assert_eq!(cluster.yard(&["logs", &job]).run_ok().stdout, expected);
    }
}

#[test]
fn an_item_that_exceeds_the_memory_limit_names_it_and_the_retry_as_root() {
    require_root();
    let cluster = Cluster::start(1);
    let worker = "import json, os, sys
for line in sys.stdin:
    batch = json.loads(line)
    if 2 in batch['items']: bytes([1]) * (70 << 20)
    if 3 in batch['items']: os.kill(os.getpid(), 9)
    print(json.dumps(dict(id=batch['id'], results=[os.environ['YARD_JOB_ID']])), flush=True)";
    fs::write(cluster.home.work_dir().join("worker.py"), worker).unwrap();
    fs::write(cluster.home.work_dir().join("in.jsonl"), "1\n2\n3\n").unwrap();
    let fields = "code: .\nresources: {cpus: 0.5, memory: 64MiB}\n\
                  batch: {items: in.jsonl, size: 1, retries: 0, max_failed_items: 2}";
    let results_of = |job: &str| -> Vec<Value> {
        let results = cluster.yard(&["files", "cat", &format!("{job}:results/results.jsonl")]);
        results.run_ok().stdout.lines().map(|line| line.parse().unwrap()).collect()
    };
    let first_job = submit_script_job(&cluster, fields, "python3 -S worker.py");
    cluster.yard(&["wait", &first_job]).run_ok();
    let results = results_of(&first_job);
    let error = results[1]["error"].as_str().unwrap();
    assert!(error.contains("memory limit of 64MiB"), "{error}");
    assert!(!results[2]["error"].as_str().unwrap().contains("memory"), "{results:?}");
    cluster.yard(&["why", &first_job]).run_ok().assert_stdout_has(&[error]);

    let job = retry(&cluster, &suggested_arguments(error));
    let results = results_of(&job);
    assert_eq!([&results[0]["result"], &results[1]["result"]], [&json!(first_job), &json!(job)]);
}

#[test]
fn why_gives_the_command_that_retries_a_task_with_more_memory_as_root() {
    require_root();
    let cluster = Cluster::start(1);
    let script = "python3 -S -c \"bytes([1]) * ($YARD_TASK_INDEX * 70 << 20)\"";
    let job =
        submit_script_job(&cluster, "array: 0-1\nresources: {cpus: 0.5, memory: 64MiB}", script);
    assert_ne!(cluster.yard(&["wait", &job]).run().exit_code, 0);
    let why = cluster.yard(&["why", &job]).run_ok().stdout;
    assert!(why.contains("memory limit: 64MiB"), "{why}");
    let job = retry(&cluster, &suggested_arguments(&why));
    assert_eq!(cluster.json(&["show", &job])["task_count"], 2);
}

#[test]
fn a_retry_changes_a_variable_with_the_flag_of_a_submission() {
    let cluster = Cluster::start(1);
    let first_job = submit_script_job(&cluster, "env: {A: a, B: b}", "echo $A $B");
    cluster.yard(&["wait", &first_job]).run_ok();
    let job = retry(&cluster, &[&first_job, "--env", "A=new"]);
    assert_eq!(cluster.yard(&["logs", &job]).run_ok().stdout, "new b\n");
}

#[test]
fn a_retry_names_the_tasks_that_a_dependency_has_blocked() {
    let cluster = Cluster::start(1);
    let first = submit_script_job(&cluster, "array: 0-2", "test $YARD_TASK_INDEX != 1");
    let fields = format!("array: 0-2\nafter: {{each: [{first}]}}");
    // In the second array, a task before the blocked one has failed too.
    for script in ["true", "test $YARD_TASK_INDEX != 0 -o -e repaired"] {
        let job = submit_script_job(&cluster, &fields, script);
        cluster.yard(&["wait", &job]).run();
        cluster.yard(&["retry", &job, "--failed"]).run().assert_stderr_has(&[
            &format!("task 1 of job {job} never ran"),
            &format!("yard why '{job}[1]'"),
            &format!("yard retry {job} --failed --after JOB"),
        ]);
    }
    fs::write(cluster.home.work_dir().join("repaired"), "").unwrap();
    let unblocked = cluster.yard(&["retry", "last[0]"]).run_ok().stdout;
    cluster.yard(&["wait", unblocked.trim()]).run();
    let repair = submit_script_job(&cluster, "", "true");
    retry(&cluster, &[unblocked.trim(), "--failed", "--after", &repair]);
}
