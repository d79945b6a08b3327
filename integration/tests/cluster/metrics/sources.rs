//! Metrics from the logs and files of programs that know nothing about Trainyard.

use super::{points, run};
use crate::world::Cluster;
use std::fs;

#[test]
fn only_what_an_attempt_writes_to_a_file_is_read() {
    let cluster = Cluster::start(1);
    fs::write(cluster.home.work().join("m.jsonl"), "{\"stale\": 1}\n").unwrap();
    // The third job writes the very same bytes as the second.
    for redirect in [">>", ">", ">"] {
        let script = format!(r#"printf '{{"iter": 5, "val": {{"a": NaN}}}}' {redirect} m.jsonl"#);
        let job = run(&cluster, "metrics: {file: $NAME.jsonl}\nenv: {NAME: m}", &script);
        assert_eq!(points(&cluster, &[&job]), "val/a@5=NaN");
    }
}

#[test]
fn the_logs_of_the_chosen_rank_are_matched() {
    let cluster = Cluster::start(2);
    let fields = r"metrics: {rank: 1, patterns: ['it (?P<step>\d+) loss (?P<loss>\S+)']}";
    let script = "printf 'it 1 loss 0.5\\rit 2 loss %s' $YARD_RANK >&2";
    let job = run(&cluster, &format!("{fields}\nnodes: 2"), script);
    assert_eq!(points(&cluster, &[&job]), "loss@1=0.5 loss@2=1.0");
}

#[test]
fn a_source_without_values_is_reported() {
    let cluster = Cluster::start(1);
    let job =
        run(&cluster, "metrics: {format: huggingface, file: m, tensorboard: runs}", "mkfifo m");
    let expected =
        ["no log line of rank 0 matched", "check metrics.file", "check metrics.tensorboard"];
    cluster.yard(&["metrics", &job]).ok().says(&expected);
    for (pattern, problem) in [("loss (.*)", "no named group"), ("(?P<a>", "invalid regular")] {
        let field = format!("metrics.patterns=['{pattern}']");
        cluster.yard(&["submit", "--set", &field, "--", "true"]).exits(64).says(&[problem]);
    }
}
