//! The logs and files of jobs: following, size limits, export, replicas, downloads and uploads.

mod downloads;
mod files;
mod follow;
mod log_export;
mod log_fidelity;
mod log_limits;
mod log_replicas;
mod many_files;

use crate::world::{Cluster, await_true};
use std::path::PathBuf;

/// Returns a script that prints 0, 1, 2, ... until `stop_file` exists, and then `end COUNT`.
fn counting_script(stop_file: &std::path::Path) -> String {
    format!(
        "i=0; until [ -e {} ]; do for k in {{1..500}}; do echo $i; i=$((i+1)); done; sleep 0.02; \
         done; echo end $i",
        stop_file.display()
    )
}

/// Asserts that the stdout of a counting script has each line once and in order, and is complete.
fn assert_counting_log_is_complete(text: &str) {
    let lines: Vec<&str> = text.lines().collect();
    let (last_line, lines) = lines.split_last().expect("there are lines");
    for (index, line) in lines.iter().enumerate() {
        assert_eq!(*line, index.to_string(), "line {index}");
    }
    assert_eq!(*last_line, format!("end {}", lines.len()));
}

/// Waits until the log file `name` of a job's first attempt on a node is not empty, and returns its
/// path.
fn await_log_file(cluster: &Cluster, node: &str, job: u64, name: &str) -> PathBuf {
    // `0.1` is task 0, attempt 1.
    let path = cluster.dev_path(node).join(format!("logs/{job}/0.1/{name}"));
    await_true("the rank wrote something", || {
        path.metadata().is_ok_and(|metadata| metadata.len() > 0)
    });
    path
}
