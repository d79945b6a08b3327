//! Metrics that are extracted from the logs and files of unmodified programs.

use super::{metric_points, run_script_job, submit_script_job};
use crate::exit_code;
use crate::world::Cluster;
use crate::world::gate::Gate;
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
