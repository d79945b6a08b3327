//! Batch scoring jobs without `batch.output`, whose results the cluster stores.
#![allow(clippy::unwrap_used)]

use crate::exit_code;
use crate::members::ReplicatedCluster;
use crate::metrics::{run_script_job, submit_script_job};
use crate::world::process::Process;
use crate::world::{COORDINATOR, Cluster, await_some, await_true};
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The number of items in `in.jsonl`. The items are consecutive numbers, starting at 0.
const ITEM_COUNT: u64 = 100;

/// A worker that doubles each number, or the number in each file. For each batch, it appends
/// `TASK PID FIRST_ITEM` to the file `requests`, and then runs the test's *hook*: the Python code
/// that replaces `HOOK`.
const WORKER: &str = "import json, os, sys, time
control = CONTROL
task = int(os.environ['YARD_TASK_INDEX'])
def wait_for(condition):
    while not condition(): time.sleep(0.02)
def exists(name):
    return os.path.exists(f'{control}/{name}')
def count_tasks_that_got_a_batch():
    return len({line.split()[0] for line in open(f'{control}/requests')})
for line in sys.stdin:
    batch = json.loads(line)
    items = [item if isinstance(item, int) else int(open(item).read()) for item in batch['items']]
    reply = dict(id=batch['id'], results=[2 * item for item in items])
    with open(f'{control}/requests', 'a') as file: file.write(f'{task} {os.getpid()} {items[0]}\\n')
    HOOK
    print(json.dumps(reply), flush=True)";

/// A hook that makes each of two workers score at least one batch.
pub(crate) const USE_BOTH_WORKERS: &str = "wait_for(lambda: count_tasks_that_got_a_batch() == 2)";

/// A batch that a worker's program has received.
struct Request {
    pid: i32,
    first_item: u64,
}

/// Submits a job whose uploaded code has `worker.py` and `in.jsonl`, and returns the job's id.
/// `fields` are additional lines of the job file.
pub(crate) fn submit_doubling_job(cluster: &Cluster, fields: &str, hook: &str) -> String {
    fs::create_dir_all(control_dir(cluster)).unwrap();
    fs::write(control_dir(cluster).join("requests"), "").unwrap();
    let program =
        WORKER.replace("CONTROL", &json!(control_dir(cluster)).to_string()).replace("HOOK", hook);
    let items: String = (0..ITEM_COUNT).map(|item| format!("{item}\n")).collect();
    fs::write(cluster.home.work_dir().join("in.jsonl"), items).unwrap();
    fs::write(cluster.home.work_dir().join("worker.py"), program).unwrap();
    submit_script_job(cluster, &format!("code: .\n{fields}"), "python3 -S worker.py")
}

/// Asserts that each item has its result once and in order, except for `failed_items`.
pub(crate) fn assert_results(cluster: &Cluster, job: &str, failed_items: &[u64]) {
    let rows = read_output(cluster, job, "results.jsonl");
    let results = rows.iter().map(|row| (row["item"].as_u64().unwrap(), row["result"].as_u64()));
    let expected_results =
        (0..ITEM_COUNT).map(|item| (item, (!failed_items.contains(&item)).then_some(2 * item)));
    assert!(results.eq(expected_results), "{rows:?}");
    assert_eq!(read_output(cluster, job, "failed.jsonl"), failed_items);
}

/// The directory through which a test observes and controls the workers.
fn control_dir(cluster: &Cluster) -> PathBuf {
    cluster.home.path("control")
}

fn requests(cluster: &Cluster) -> Vec<Request> {
    let text = fs::read_to_string(control_dir(cluster).join("requests")).unwrap();
    let parse_line = |line: &str| {
        let numbers: Vec<u32> = line.split(' ').map(|number| number.parse().unwrap()).collect();
        let pid = numbers[1].try_into().unwrap();
        Request { pid, first_item: numbers[2].into() }
    };
    text.lines().map(parse_line).collect()
}

fn await_request(cluster: &Cluster, first_item: u64) -> Request {
    await_some("a worker has received the batch", || {
        requests(cluster).into_iter().find(|request| request.first_item == first_item)
    })
}

fn read_output(cluster: &Cluster, job: &str, name: &str) -> Vec<Value> {
    let result = cluster.yard(&["files", "cat", &format!("{job}:results/{name}")]).run_ok();
    assert!(result.stderr.is_empty(), "{result}");
    result.stdout.lines().map(|line| line.parse().unwrap()).collect()
}

/// The files on the coordinator that hold an item list or a batch.
pub(crate) fn intermediate_copies(cluster: &Cluster) -> Vec<PathBuf> {
    let entries = fs::read_dir(cluster.dev_path(COORDINATOR).join("outputs")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    paths.filter(|path| file_contains(path, ".batch-")).collect()
}

fn file_contains(path: &Path, text: &str) -> bool {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).contains(text)
}

#[test]
fn results_of_several_workers_are_one_output_of_the_job() {
    let cluster = Cluster::start(2);
    let hook = format!(
        "{USE_BOTH_WORKERS}\n    if 50 in items: wait_for(lambda: exists('continue'))\n    \
         if 99 in items: reply['error'] = 'too high'"
    );
    let fields = "exclusive: true\nbatch: {items: in.jsonl, workers: 2, size: 10}";
    let job = submit_doubling_job(&cluster, fields, &hook);
    await_request(&cluster, 50);
    // Cancel the first task, so that another task stores the results. For an ordinary array, a read
    // that names no task returns the first task's outputs. Here it must still find the results.
    cluster.yard(&["cancel", &format!("{job}[0]")]).run_ok();
    fs::write(control_dir(&cluster).join("continue"), "").unwrap();
    let failure_warning = format!("1 item failed; see yard files cat {job}:results/failed.jsonl");
    cluster
        .yard(&["wait", &job])
        .run_expecting(exit_code::JOB_WITHOUT_EXIT_CODE)
        .assert_stderr_has(&[&failure_warning]);
    assert_results(&cluster, &job, &[99]);
    let details = cluster.yard(&["show", &job]).run_ok();
    details.assert_stdout_has(&[&format!("results: yard files cat {job}:results/results.jsonl")]);
    assert!(!details.stdout.contains("empty in task"), "{details}");

    cluster.yard(&["files", "get", &format!("{job}:results"), "download"]).run_ok();
    let download_dir = cluster.home.work_dir().join("download");
    assert_eq!(fs::read_dir(&download_dir).unwrap().count(), 2);
    assert_eq!(fs::read_to_string(download_dir.join("failed.jsonl")).unwrap(), "99\n");

    // A second job scores the failed items, from a manifest in an input.
    let fields = format!(
        "after: {{any: [{job}]}}\ninputs: {{old: '{job}:results'}}\n\
         batch: {{items: $YARD_INPUT_OLD/failed.jsonl}}"
    );
    let second_job = submit_doubling_job(&cluster, &fields, "");
    cluster.yard(&["wait", &second_job]).run_ok();
    let rows = read_output(&cluster, &second_job, "results.jsonl");
    assert_eq!(rows, [json!({"item": 99, "result": 198})]);
}

#[test]
#[ignore = "slow: runs three jobs on two nodes"]
fn each_worker_reads_the_files_of_its_own_copy_of_an_input_or_the_code() {
    let cluster = Cluster::start(2);
    let script = "for n in 1 2 3 4; do echo $n > $YARD_OUTPUT_FILES/$n.txt; done";
    let producer = run_script_job(&cluster, "outputs: [files]", script);
    let code_dir = cluster.home.work_dir().join("numbers");
    fs::create_dir(&code_dir).unwrap();
    for number in 1..=4 {
        fs::write(code_dir.join(format!("{number}.txt")), number.to_string()).unwrap();
    }
    // All nodes are on one host, so a worker could also read another node's copy. The hook
    // therefore asserts that each path is in the worker's own copy.
    let hook = format!(
        "{USE_BOTH_WORKERS}\n    roots = (os.environ['YARD_INPUT_DATA'] + '/', 'numbers/')\n    \
         assert all(path.startswith(roots) for path in batch['items'])"
    );
    for (items, directory) in
        [("$YARD_INPUT_DATA/*.txt", "${YARD_INPUT_DATA}"), ("numbers", "numbers")]
    {
        let fields = format!(
            "exclusive: true\ninputs: {{data: '{producer}:files'}}\n\
             batch: {{items: '{items}', workers: 2, size: 1}}"
        );
        let job = submit_doubling_job(&cluster, &fields, &hook);
        cluster.yard(&["wait", &job]).run_ok();
        let expected_row = |number: u64| {
            let item = format!("{directory}/{number}.txt");
            json!({"item": item, "result": 2 * number})
        };
        assert_eq!(read_output(&cluster, &job, "results.jsonl"), [1, 2, 3, 4].map(expected_row));
    }
}

#[test]
#[ignore = "slow: waits until a node is marked lost"]
fn finished_batches_survive_the_loss_of_their_node() {
    let replicated = ReplicatedCluster::add_coordinators_to(Cluster::start_with_short_lease(2), "");
    let cluster = &replicated.cluster;
    let hook =
        format!("{USE_BOTH_WORKERS}\n    if items[0] == 50: wait_for(lambda: exists('continue'))");
    let fields = "exclusive: true\nbatch: {items: in.jsonl, workers: 2, size: 10}";
    let job = submit_doubling_job(cluster, fields, &hook);
    let blocked_request = await_request(cluster, 50);
    // The blocked worker may already have been granted its next batch, so up to two batches stay
    // unfinished.
    await_true("the other batches are done", || {
        cluster.json(&["show", &job])["batch"]["done"].as_u64() >= Some(80)
    });
    let program = Process::find(blocked_request.pid).unwrap();
    let shim = program.shim();
    let node = ["n1", "n2"].into_iter().find(|node| shim.has_open_file_in(&cluster.dev_path(node)));
    let node = node.unwrap();
    let processes = shim.tree();
    cluster.kill(node);
    shim.kill();
    processes.into_iter().for_each(Process::kill);
    for directory in ["shims", "jobs", "logs"] {
        fs::remove_dir_all(cluster.dev_path(node).join(directory)).unwrap();
    }
    fs::write(control_dir(cluster).join("continue"), "").unwrap();

    cluster.yard(&["wait", &job]).run_ok();
    assert_results(cluster, &job, &[]);
    let mut first_items: Vec<u64> =
        requests(cluster).iter().map(|batch| batch.first_item).collect();
    first_items.sort_unstable();
    assert_eq!(first_items, [0, 10, 20, 30, 40, 50, 50, 60, 70, 80, 90]);
}

#[test]
#[ignore = "slow: waits for the periodic deletion of copies"]
fn a_worker_survives_daemon_restarts_and_scores_a_lost_batch_again() {
    let cluster = Cluster::start(1);
    let hook = "if items[0] == 50: wait_for(lambda: exists('continue'))";
    let job = submit_doubling_job(&cluster, "batch: {items: in.jsonl, size: 10}", hook);
    await_request(&cluster, 50);
    let early_read = cluster.yard(&["files", "cat", &format!("{job}:results/results.jsonl")]).run();
    assert_ne!(early_read.assert_stderr_has(&["has no results", "yard wait"]).exit_code, 0);
    ["n1", COORDINATOR].iter().for_each(|daemon| cluster.kill(daemon));
    let mut copies = intermediate_copies(&cluster);
    assert_eq!(copies.len(), 6, "the item list and five batches");
    copies.retain(|path| file_contains(path, "{\"item\":20,"));
    fs::remove_file(&copies[0]).unwrap();
    fs::write(control_dir(&cluster).join("continue"), "").unwrap();
    cluster.start_stopped_daemons();

    cluster.yard(&["wait", &job]).run_ok();
    assert_results(&cluster, &job, &[]);
    let first_items: Vec<u64> = requests(&cluster).iter().map(|batch| batch.first_item).collect();
    assert_eq!(first_items, [0, 10, 20, 30, 40, 50, 60, 70, 80, 90, 20]);
    await_true("the batches are deleted", || intermediate_copies(&cluster).is_empty());
}

#[test]
#[ignore = "slow: waits for batch.timeout"]
fn a_full_quota_is_reported_and_the_job_does_not_succeed() {
    let cluster = Cluster::start(1);
    let settings_path = cluster.dev_path("coordinator.toml");
    let settings = fs::read_to_string(&settings_path).unwrap();
    fs::write(&settings_path, format!("{settings}evacuated_mib = 1\n")).unwrap();
    cluster.kill(COORDINATOR);
    cluster.start_stopped_daemons();
    // The batches fit into the quota, but not together with the merged results.
    let hook = "reply['results'] = [str(item).zfill(7000) for item in items]";
    let job =
        submit_doubling_job(&cluster, "batch: {items: in.jsonl, size: 50, timeout: 10s}", hook);
    await_true("the user is warned", || {
        let details = cluster.yard(&["show", &job]).run_ok();
        let text = details.stdout + &details.stderr;
        text.contains("had to wait to store the merged results") && text.contains("evacuated_mib")
    });
    cluster.yard(&["wait", &job]).run_expecting(1);
    cluster.yard(&["why", &job]).run_ok().assert_stdout_has(&["cannot store the merged results"]);
}

#[test]
#[ignore = "slow: merges and copies 300 MB"]
fn large_results_are_durable_when_the_job_succeeds() {
    let cluster = Cluster::start(1);
    let hook = "reply['results'] = [str(item).zfill(3_000_000) for item in items]";
    let fields = "resources: {cpus: 0.5, memory: 1GiB}\nbatch: {items: in.jsonl, size: 5}";
    let job = submit_doubling_job(&cluster, fields, hook);
    cluster.yard(&["wait", &job]).timeout(Duration::from_secs(600)).run_ok();
    cluster.kill("n1");
    fs::remove_dir_all(cluster.dev_path("n1/logs")).unwrap();
    cluster.yard(&["files", "get", &format!("{job}:results"), "download"]).run_ok();
    let text = fs::read_to_string(cluster.home.work_dir().join("download/results.jsonl")).unwrap();
    assert!(text.len() > 300_000_000 && text.ends_with("099\"}\n"));
    assert_eq!(text.lines().count() as u64, ITEM_COUNT);
}
