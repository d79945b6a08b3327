//! Metrics that are extracted from the logs and files of unmodified programs.

use super::{json_items, metric_points, run_script_job, submit_script_job};
use crate::exit_code;
use crate::world::gate::Gate;
use crate::world::{Cluster, await_true};
use std::fs;
use yard_metrics::tfevents::{file_header, scalar_record};

#[test]
fn stale_lines_of_a_metrics_file_are_ignored() {
    let cluster = Cluster::start(1);
    fs::write(cluster.home.work_dir().join("m.jsonl"), "{\"stale\": 1}\n").unwrap();
    // The third job overwrites the file with the same bytes that the second wrote. Its line must
    // still count as new.
    for redirect in [">>", ">", ">"] {
        let script = format!(r#"printf '{{"iter": 5, "val": {{"a": NaN}}}}' {redirect} m.jsonl"#);
        let job = run_script_job(&cluster, "metrics: {file: $NAME.jsonl}\nenv: {NAME: m}", &script);
        assert_eq!(metric_points(&cluster, &[&job]), "val/a@5=NaN");
    }
}

#[test]
fn patterns_match_the_logs_of_the_chosen_rank() {
    let cluster = Cluster::start(2);
    let fields = r"metrics: {rank: 1, patterns: ['it (?P<step>\d+) loss (?P<loss>\S+)']}";
    let script = "printf 'it 1 loss 0.5\\rit 2 loss %s' $YARD_RANK >&2";
    let job = run_script_job(&cluster, &format!("{fields}\nnodes: 2"), script);
    assert_eq!(metric_points(&cluster, &[&job]), "loss@1=0.5 loss@2=1.0");
}

#[test]
fn a_source_without_values_is_reported() {
    let cluster = Cluster::start(1);
    let job = run_script_job(
        &cluster,
        "metrics: {format: huggingface, file: m, tensorboard: runs}",
        "mkfifo m",
    );
    let expected_warnings =
        ["no log line of rank 0 matched", "check metrics.file", "check metrics.tensorboard"];
    cluster.yard(&["metrics", &job]).run_ok().assert_stderr_has(&expected_warnings);
    for (pattern, expected_error) in
        [("loss (.*)", "no named group"), ("(?P<a>", "invalid regular")]
    {
        let field = format!("metrics.patterns=['{pattern}']");
        cluster
            .yard(&["submit", "--set", &field, "--", "true"])
            .run_expecting(exit_code::USAGE)
            .assert_stderr_has(&[expected_error]);
    }
}

#[test]
fn event_files_of_other_writers_are_ignored_with_a_warning() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "other");
    let workdir = cluster.home.work_dir();
    submit_script_job(&cluster, "", &format!("echo $$ > pid; {}", gate.script()));
    gate.await_process_of_rank(0);
    fs::write(workdir.join("data"), [file_header(), scalar_record("a", 3, 0, 1.0)].concat())
        .unwrap();
    fs::write(workdir.join("events.out.tfevents.1.old"), "").unwrap();
    // The name of a TensorBoard event file includes its writer's host and process id. The script
    // appends to five files: one that existed before the job, one named after another host, one
    // named after the other job's process, and two that match this job's host and process.
    let script = "h=$(uname -n); for suffix in old far.1.0 $h.$(cat pid).0 $h.$$.0 $h.$$.1; do
                    cat data >> events.out.tfevents.1.$suffix
                  done";
    let job = run_script_job(&cluster, "metrics: {tensorboard: .}", script);
    assert_eq!(metric_points(&cluster, &[&job]), "a@3=1.0 a@3=1.0");
    let expected_warnings =
        ["earlier attempt writes", "another host writes", "another job writes", "same steps"];
    cluster.yard(&["metrics", &job]).run_ok().assert_stderr_has(&expected_warnings);
}

/// Runs the script `first`, waits until its values have arrived, and then runs `second`. Returns
/// the job's id.
fn run_in_two_parts(cluster: &Cluster, fields: &str, first: &str, second: &str) -> String {
    let script = format!("{first}\nuntil [ -e go ]; do sleep 0.05; done; rm go\n{second}");
    let job = submit_script_job(cluster, fields, &script);
    await_true("the first part has a result", || {
        let result = cluster.yard(&["metrics", &job]).run();
        result.stdout.lines().count() > 1 || result.stderr.contains("cannot parse")
    });
    fs::write(cluster.home.work_dir().join("go"), "").unwrap();
    cluster.yard(&["wait", &job]).run();
    job
}

#[test]
fn a_csv_file_may_be_rewritten_with_more_columns() {
    let cluster = Cluster::start(1);
    // As Lightning's `CSVLogger` does.
    let first = r"printf 'loss,step\r\n0.5,9\r\n' > m.csv";
    let second = r"printf 'acc,loss,step\r\n,0.5,9\r\n0.7,,9\r\n,0.25,19\r\n' > m.csv";
    let job = run_in_two_parts(&cluster, "metrics: {file: m.csv}", first, second);
    assert_eq!(metric_points(&cluster, &[&job]), "acc@9=0.7 loss@9=0.5 loss@19=0.25");
    assert_eq!(cluster.json(&["show", &job])["warnings"], serde_json::json!([]));
}

#[test]
fn rows_that_are_appended_to_an_old_csv_file_use_its_header() {
    let cluster = Cluster::start(1);
    // As Ultralytics pads its columns, and as Keras marks a missing value.
    let old_rows = "   epoch,   loss,    val\n       1,    0.5,    0.6\n";
    fs::write(cluster.home.work_dir().join("m.csv"), old_rows).unwrap();
    let script = "echo '       2,   0.25,     NA' >> m.csv";
    let job = run_script_job(&cluster, "metrics: {file: m.csv}", script);
    assert_eq!(metric_points(&cluster, &[&job]), "epoch@2=2.0 loss@2=0.25");
    assert_eq!(cluster.json(&["show", &job])["warnings"], serde_json::json!([]));
}

#[test]
fn indented_json_may_be_rewritten_in_place() {
    let cluster = Cluster::start(1);
    // The file keeps its length and its end.
    let write = |step| format!(r#"printf '{{\n "step": {step},\n "a": {step}%999s\n}}' > m.json"#);
    let job = run_in_two_parts(&cluster, "metrics: {file: m.json}", &write(1), &write(2));
    assert_eq!(metric_points(&cluster, &[&job]), "a@1=1.0 a@2=2.0");
    assert_eq!(cluster.json(&["show", &job])["warnings"], serde_json::json!([]));
}

/// A script that writes an event file with the metric `loss` to a directory below `tb`.
fn event_writer(cluster: &Cluster, directory: &str, loss: f64) -> String {
    let events = [file_header(), scalar_record("loss", 1, 0, loss)].concat();
    fs::write(cluster.home.work_dir().join(format!("data{loss}")), events).unwrap();
    format!("mkdir -p tb/{directory}; cp data{loss} tb/{directory}/events.out.tfevents.$$")
}

#[test]
fn the_writers_of_a_task_have_separate_series_even_if_one_starts_late() {
    let cluster = Cluster::start(1);
    let train = event_writer(&cluster, "train_20270105-101010", 1.0);
    let val = event_writer(&cluster, "val_20270105-101011", 2.0);
    let job = run_in_two_parts(&cluster, "metrics: {tensorboard: tb}", &train, &val);
    assert_eq!(metric_points(&cluster, &[&job]), "train/loss@1=1.0 val/loss@1=2.0");
    assert_eq!(cluster.json(&["show", &job])["warnings"], serde_json::json!([]));

    // A search must not rank by the first writer's values.
    let fields = "metrics: {tensorboard: tb}\nsearch: {metric: loss, goal: min, lr: [1]}";
    let job = run_in_two_parts(&cluster, fields, &train, &val);
    cluster.yard(&["why", &job]).run_ok().assert_stdout_has(&["train/loss, val/loss"]);
}

#[test]
fn the_name_of_a_trials_directory_is_not_part_of_its_metrics() {
    let cluster = Cluster::start(1);
    let fields = "metrics: {tensorboard: tb}\n\
                  search: {metric: loss, goal: min, max_running: 1, run: [lr_1, adam]}";
    let job = submit_script_job(&cluster, fields, &event_writer(&cluster, "$YARD_PARAM_RUN", 1.0));
    cluster.yard(&["wait", &job]).run_ok();
    let trials = json_items(&cluster, &["results", &job]);
    assert!(trials.len() == 2 && trials.iter().all(|trial| trial["value"] == 1.0), "{trials:?}");
}
