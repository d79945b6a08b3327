//! Batch scoring jobs: their results, failed items, and interrupted workers.
#![allow(clippy::unwrap_used)]

use crate::exit_code;
use crate::metrics::submit_script_job;
use crate::world::{Cluster, await_true};
use serde_json::Value;
use std::fs;

/// Writes `job.yaml` for a job that doubles the numbers below 100, submits it, and returns its id.
/// Workers run the Python code `hook` before they reply to each batch. Each start of a worker adds
/// a line to the file `starts`. Each batch adds its first item to the file `requests`.
fn submit_doubling_job(cluster: &Cluster, batch_fields: &str, hook: &str) -> String {
    let program = format!(
        "import json, os, sys, time
print(os.environ['YARD_TASK_INDEX'], file=open('starts', 'a'), flush=True)
for line in sys.stdin:
    batch = json.loads(line)
    items = batch['items']
    reply = dict(id=batch['id'], results=[2 * item for item in items])
    with open('requests', 'a') as file: file.write('%d\\n' % items[0])
    {hook}
    print('a log line', json.dumps(reply), sep='\\n')"
    );
    let items: String = (0..100).map(|item| format!("{item}\n")).collect();
    fs::write(cluster.home.work_dir().join("in.jsonl"), items).unwrap();
    fs::write(cluster.home.work_dir().join("worker.py"), program).unwrap();
    submit_script_job(
        cluster,
        &format!("batch: {{items: in.jsonl, output: out, {batch_fields}}}"),
        "python3 worker.py",
    )
}

fn read_json_lines(cluster: &Cluster, name: &str) -> Vec<Value> {
    let text = fs::read_to_string(cluster.home.work_dir().join(name)).unwrap_or_default();
    text.lines().map(|line| line.parse().unwrap()).collect()
}

/// Asserts that every item has its result, except for `failed_items`.
fn assert_results(cluster: &Cluster, failed_items: &[u64]) {
    let results = read_json_lines(cluster, "out/results.jsonl");
    let actual_results =
        results.iter().map(|row| (row["item"].as_u64().unwrap(), row["result"].as_u64()));
    let expected_results =
        (0..100).map(|item| (item, (!failed_items.contains(&item)).then_some(2 * item)));
    assert!(actual_results.eq(expected_results), "{results:?}");
    assert_eq!(read_json_lines(cluster, "out/failed.jsonl"), failed_items);
    // No intermediate files remain: only these two, and the marker `.yard-results-job`.
    assert_eq!(fs::read_dir(cluster.home.work_dir().join("out")).unwrap().count(), 3);
}

#[test]
fn bad_items_are_listed_and_results_are_never_overwritten() {
    let cluster = Cluster::start(1);
    let hook = "assert 0 not in items\n    if 99 in items: reply['error'] = 'too high'";
    let job = submit_doubling_job(&cluster, "workers: 2, size: 7", hook);
    cluster
        .yard(&["wait", &job])
        .run_expecting(exit_code::JOB_WITHOUT_EXIT_CODE)
        .assert_stderr_has(&["2 items failed", "out/failed.jsonl"]);
    assert_results(&cluster, &[0, 99]);
    assert!(
        cluster.yard(&["show", &job]).run_ok().stdout.contains("100 of 100 items (100%), 2 failed")
    );
    cluster
        .yard(&["run", "job.yaml"])
        .run_expecting(1)
        .assert_stderr_has(&["results.jsonl already exists"]);
    assert_results(&cluster, &[0, 99]);
}

#[test]
fn broken_program_fails_the_job_and_marks_no_item_as_failed() {
    let cluster = Cluster::start(1);
    let job = submit_doubling_job(&cluster, "size: 10", "import missing");
    cluster.yard(&["wait", &job]).run_expecting(1);
    assert!(
        cluster.yard(&["why", &job]).run_ok().stdout.contains("fails on every item that was tried")
    );
    assert_eq!(cluster.json(&["show", &job])["batch"]["failed"], 0);
}

#[test]
fn an_interrupted_worker_repeats_only_its_unfinished_batch() {
    let cluster = Cluster::start(1);
    // The worker blocks at the batches that start with items 30 and 60, until a file named `30` or
    // `60` exists.
    let job = submit_doubling_job(
        &cluster,
        "size: 10",
        "while items[0] in (30, 60) and not os.path.exists(str(items[0])): time.sleep(0.02)",
    );
    let await_batch_at = |first_item: u64| {
        await_true("the worker is at the batch", || {
            read_json_lines(&cluster, "requests").contains(&first_item.into())
        });
        await_true("the earlier batches are counted", || {
            cluster.json(&["show", &job])["batch"]["done"] == first_item
        });
    };
    await_batch_at(30);
    assert!(cluster.json(&["show", &job])["batch"]["remaining_ms"].is_u64());
    ["n1", "coordinator"].iter().for_each(|daemon| cluster.kill(daemon));
    fs::write(cluster.home.work_dir().join("30"), "").unwrap();
    cluster.start_stopped_daemons();
    await_batch_at(60);
    cluster.yard(&["requeue", &job]).run_ok();
    await_true("the worker has restarted", || read_json_lines(&cluster, "starts").len() == 2);
    fs::write(cluster.home.work_dir().join("60"), "").unwrap();
    cluster.yard(&["wait", &job]).run_ok();
    assert_results(&cluster, &[]);
    assert_eq!(
        read_json_lines(&cluster, "requests").len(),
        11,
        "one of the ten batches must be repeated"
    );
    assert_eq!(read_json_lines(&cluster, "starts").len(), 2);
}
