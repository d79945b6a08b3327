//! Retries of batch scoring jobs, restarts of their programs, and the formats of their manifests.
#![allow(clippy::unwrap_used)]

use crate::exit_code;
use crate::metrics::submit_script_job;
use crate::world::{Cluster, await_true};
use serde_json::{Value, json};
use std::fs;
use std::ops::Range;

const ITEMS: Range<u64> = 0..12;
/// A worker that doubles numbers, and appends each one that it has scored to `scored`. Files in the
/// control directory change what it does with the batch that contains the item `N`:
///
/// - `block-N`: it waits until that file is removed.
/// - `fail-N`: it replies with an error. The batch is retried in halves, so only `N` fails.
/// - `break-N`: it replies with an error to this and all later batches, until it is restarted.
const WORKER: &str = "import json, os, sys, time
control = CONTROL
is_broken = False
def is_marked(action, items):
    return any(os.path.exists(f'{control}/{action}-{item}') for item in items)
for line in sys.stdin:
    batch = json.loads(line)
    items = [int(item['n']) if isinstance(item, dict) else item for item in batch['items']]
    while is_marked('block', items):
        open(f'{control}/blocked', 'w').close()
        time.sleep(0.02)
    if is_marked('break', items):
        is_broken = True
        os.remove(f'{control}/break-{items[0]}')
    reply = dict(id=batch['id'], results=[2 * item for item in items])
    if is_broken or is_marked('fail', items):
        reply['error'] = 'CUDA error'
    else:
        with open(f'{control}/scored', 'a') as file: print(*items, file=file)
    print(json.dumps(reply), flush=True)";

/// A one-node cluster whose working directory has `worker.py` and the manifest `in.jsonl`.
struct ScoringFixture {
    cluster: Cluster,
    /// The job's `batch.output`; `None` if the cluster stores the results.
    output: Option<&'static str>,
}

impl ScoringFixture {
    fn start(output: Option<&'static str>) -> ScoringFixture {
        let scoring = ScoringFixture { cluster: Cluster::start(1), output };
        let control_dir = scoring.cluster.home.path("control");
        fs::create_dir(&control_dir).unwrap();
        scoring.write("worker.py", WORKER.replace("CONTROL", &json!(control_dir).to_string()));
        scoring.write_items(ITEMS);
        scoring
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.cluster.home.work_dir().join(name), content).unwrap();
    }

    fn write_items(&self, items: impl IntoIterator<Item = u64>) {
        self.write(
            "in.jsonl",
            String::from_iter(items.into_iter().map(|item| format!("{item}\n"))),
        );
    }

    /// Replaces the files that control the worker, and forgets which items it has scored.
    fn set_control_files(&self, names: &[&str]) {
        let control_dir = self.cluster.home.path("control");
        fs::remove_dir_all(&control_dir).and_then(|()| fs::create_dir(&control_dir)).unwrap();
        for name in names.iter().chain(&["scored"]) {
            fs::write(control_dir.join(name), "").unwrap();
        }
    }

    /// Submits a job that scores the items in `manifest`, and returns its id. `extra_fields` are
    /// further lines of the job file.
    fn submit(&self, extra_fields: &str, manifest: &str) -> String {
        let output = self.output.map(|path| format!(", output: {path}")).unwrap_or_default();
        let fields =
            format!("code: .\n{extra_fields}\nbatch: {{items: {manifest}, size: 3{output}}}");
        submit_script_job(&self.cluster, &fields, "python3 -S worker.py")
    }

    /// Runs `yard retry`. Returns the new job's id, and the command's stderr.
    fn retry(&self, arguments: &[&str]) -> (String, String) {
        let result = self.cluster.yard(&[&["retry", "-o", "json"], arguments].concat()).run_ok();
        (result.stdout.parse::<Value>().unwrap()["id"].to_string(), result.stderr)
    }

    /// Cancels a job once its worker is blocked and `done_count` items are counted as done.
    fn cancel_when_blocked(&self, job: &str, done_count: u64) {
        await_true("the worker is blocked", || {
            self.cluster.home.path("control/blocked").exists()
                && self.cluster.json(&["show", job])["batch"]["done"] == done_count
        });
        self.cluster.yard(&["cancel", job]).run_ok();
        assert_ne!(self.cluster.yard(&["wait", job]).run().exit_code, 0);
    }

    fn scored_items(&self) -> Vec<u64> {
        let text = fs::read_to_string(self.cluster.home.path("control/scored")).unwrap();
        text.split_whitespace().map(|item| item.parse().unwrap()).collect()
    }

    /// Waits for a job, and asserts that it has the results of `items`, except for `failed_item`.
    fn assert_results(
        &self,
        job: &str,
        items: impl Iterator<Item = u64>,
        failed_item: Option<u64>,
    ) {
        let expected_code = failed_item.map_or(0, |_| exit_code::JOB_WITHOUT_EXIT_CODE);
        self.cluster.yard(&["wait", job]).run_expecting(expected_code);
        let text = match self.output {
            Some(path) => {
                fs::read_to_string(self.cluster.home.work_dir().join(path).join("results.jsonl"))
                    .unwrap()
            }
            None => {
                let path = format!("{job}:results/results.jsonl");
                self.cluster.yard(&["files", "cat", &path]).run_ok().stdout
            }
        };
        let results = text.lines().map(|line| line.parse::<Value>().unwrap()["result"].as_u64());
        assert!(
            results.eq(items.map(|item| (Some(item) != failed_item).then_some(2 * item))),
            "{text}"
        );
        let failed_count = &self.cluster.json(&["show", job])["batch"]["failed"];
        assert_eq!(*failed_count, u64::from(failed_item.is_some()));
    }
}

/// Cancels a job and its first retry midway, finishes the work with a second retry, and scores the
/// failed item with a third. Returns the id of the first job.
fn check_retries_score_only_missing_items(scoring: &ScoringFixture) -> String {
    let cluster = &scoring.cluster;
    scoring.set_control_files(&["fail-1", "block-3"]);
    let first_job = scoring.submit("", "in.jsonl");
    scoring.cancel_when_blocked(&first_job, 3);
    for command in ["show", "why"] {
        let result = cluster.yard(&[command, &first_job]).run_ok();
        let text = result.stdout + &result.stderr;
        assert!(text.contains(&format!("only the others: yard retry {first_job}")), "{text}");
    }

    scoring.set_control_files(&["block-9"]);
    let (second_job, _) = scoring.retry(&[&first_job]);
    scoring.cancel_when_blocked(&second_job, 9);
    assert_eq!(scoring.scored_items(), [3, 4, 5, 6, 7, 8]);

    scoring.set_control_files(&[]);
    let (third_job, _) = scoring.retry(&[&second_job]);
    scoring.assert_results(&third_job, ITEMS, /* failed_item */ Some(1));
    assert_eq!(scoring.scored_items(), [9, 10, 11]);

    scoring.set_control_files(&[]);
    let (fourth_job, _) = scoring.retry(&[&third_job, "--failed"]);
    scoring.assert_results(&fourth_job, ITEMS, None);
    assert_eq!(scoring.scored_items(), [1]);
    let refusal = cluster.yard(&["retry", &fourth_job, "--failed"]).run();
    assert_ne!(refusal.assert_stderr_has(&["has no failed items"]).exit_code, 0);
    first_job
}

#[test]
fn retries_keep_the_results_that_the_cluster_stores() {
    check_retries_score_only_missing_items(&ScoringFixture::start(None));
}

#[test]
#[ignore = "slow: runs five jobs in turn"]
fn retries_keep_the_results_in_a_shared_directory() {
    let scoring = ScoringFixture::start(Some("out"));
    let first_job = check_retries_score_only_missing_items(&scoring);
    let entries = fs::read_dir(scoring.cluster.home.work_dir().join("out")).unwrap();
    assert!(entries.flatten().all(|entry| !entry.path().is_dir()), "no batches remain");
    // The directory now holds the results of a later job. Another retry of the first job does not
    // continue that later job, so it must fail instead of overwriting the results.
    let (stale_job, _) = scoring.retry(&[&first_job]);
    scoring.cluster.yard(&["wait", &stale_job]).run_expecting(1);
    scoring.cluster.yard(&["why", &stale_job]).run_ok().assert_stdout_has(&["(written by job"]);
}

#[test]
#[ignore = "slow: runs seven jobs, and waits for the periodic deletion of copies"]
fn a_retry_reports_changed_code_and_items_and_deleted_results() {
    let scoring = ScoringFixture::start(None);
    let cluster = &scoring.cluster;
    scoring.set_control_files(&["block-6"]);
    let first_job = scoring.submit("", "in.jsonl");
    scoring.cancel_when_blocked(&first_job, 6);

    let changed_items = || ITEMS.map(|item| if item == 4 { 44 } else { item });
    scoring.write_items(changed_items());
    scoring.set_control_files(&["block-9"]);
    let (second_job, messages) = scoring.retry(&[&first_job, "--code", "."]);
    assert!(messages.contains("computed with other code"), "{messages}");
    assert_ne!(cluster.yard(&["rm", "--yes", &first_job]).run().exit_code, 0, "it is in use");
    scoring.cancel_when_blocked(&second_job, 9);
    assert_eq!(scoring.scored_items(), [44, 6, 7, 8]);
    await_true("the user is warned", || {
        let details = cluster.yard(&["show", &second_job]).run_ok();
        (details.stdout + &details.stderr).contains("batch.items has changed")
    });

    cluster.yard(&["rm", "--yes", &first_job]).run_ok();
    scoring.set_control_files(&[]);
    let (third_job, messages) = scoring.retry(&[&second_job]);
    assert!(messages.contains(&format!("job {first_job} were removed")), "{messages}");
    scoring.assert_results(&third_job, changed_items(), None);
    assert_eq!(scoring.scored_items(), [0, 1, 2, 9, 10, 11]);

    // A complete job is repeated as a whole.
    scoring.set_control_files(&[]);
    let (repeated_job, _) = scoring.retry(&[&third_job]);
    scoring.assert_results(&repeated_job, changed_items(), None);
    assert!(changed_items().eq(scoring.scored_items()));

    scoring.set_control_files(&["block-3"]);
    let expiring_job = scoring.submit("logs: {keep: 1s}", "in.jsonl");
    scoring.cancel_when_blocked(&expiring_job, 3);
    await_true("the batches have expired", || {
        let details = cluster.yard(&["show", &expiring_job]).run_ok();
        (details.stdout + &details.stderr).contains("the finished items were deleted")
    });
    let copy_count = || crate::batch_managed::intermediate_copies(cluster).len();
    scoring.set_control_files(&[]);
    let (last_job, messages) = scoring.retry(&[&expiring_job]);
    assert!(messages.contains("have expired"), "{messages}");
    scoring.assert_results(&last_job, changed_items(), None);
    // The second job was cancelled before it merged its batches, so they are kept for a retry.
    // Every other job has merged its batches, was removed, or has let them expire.
    await_true("only the second job's list and its two batches remain", || copy_count() == 3);
}

#[test]
fn a_spreadsheet_is_scored_by_a_program_that_is_restarted_when_it_stops_working() {
    let scoring = ScoringFixture::start(None);
    let rows: String = ITEMS.map(|item| format!("{item};\"a\r\nb\"\r\n")).collect();
    let text = format!("\u{feff}n;text\r\n{rows};\r\n");
    scoring.write("in.CSV", Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)));
    scoring.set_control_files(&["break-6"]);
    let job = scoring.submit("", "in.CSV");
    scoring.assert_results(&job, ITEMS, None);
    let logs = scoring.cluster.yard(&["logs", &job]).run_ok();
    assert!((logs.stdout + &logs.stderr).contains("restarting the program"));

    // Manifests that are malformed, or have an unsupported format, are reported at submission.
    scoring.write("ragged.csv", "a,b\n1,2\n3\n");
    scoring.write("table.parquet", b"PAR1\x15\0");
    let arguments = ["submit", "job.yaml", "--dry-run", "--set", "batch.items=/data/parts.parquet"];
    scoring.cluster.yard(&arguments).run_ok().assert_stderr_has(&["must be a directory"]);
    scoring.write("table.txt", b"PAR1\x15\0");
    for (items, problem) in [
        ("./ragged.csv", "line 3"),
        ("$YARD_CODE_DIR/table.txt", "not text"),
        ("table.parquet", "yard.score"),
        ("/data/table.xlsx", "CSV"),
    ] {
        let setting = format!("batch.items={items}");
        for flags in [&["--dry-run"][..], &[]] {
            let arguments = [&["submit", "job.yaml", "--set", &setting], flags].concat();
            let refusal = scoring.cluster.yard(&arguments).run();
            assert_ne!(refusal.assert_stderr_has(&["batch.items", problem]).exit_code, 0);
        }
    }
}
