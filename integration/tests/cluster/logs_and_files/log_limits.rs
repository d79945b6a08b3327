//! Limits on logs: their size on a node's disk, and the number of concurrent readers.

use super::await_log_file;
use crate::world::gate::Gate;
use crate::world::{Cluster, await_true};
use std::os::unix::fs::MetadataExt;

/// The value of `logs.max_per_rank` for the job with an oversized log.
const LOG_BYTES_MAX: u64 = 1 << 20;

#[test]
fn oversized_log_keeps_its_head_and_tail() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "flood");
    // The 3,000,000 lines take 23 MB.
    let script = format!("seq 3000000; {}", gate.script());
    let size_limit = "logs.max_per_rank=1MiB";
    let job = cluster.submit(&["--set", size_limit, "--", "bash", "-c", &script]);
    gate.await_rank_starts(/* rank */ 0, /* count */ 1);
    let path = await_log_file(&cluster, "n1", job, "0.out");
    let metadata = || path.metadata().expect("the log file exists");
    // The middle of the file becomes a hole, so count its allocated blocks, of 512 bytes each.
    await_true("the log's disk usage is within the limit", || {
        metadata().blocks() * 512 <= LOG_BYTES_MAX
    });
    let full_log: String = (1..=3_000_000).map(|line| format!("{line}\n")).collect();
    assert_eq!(metadata().len(), full_log.len() as u64, "offsets must be preserved");
    let logs = cluster.yard(&["logs", &job.to_string()]).run_ok();
    logs.assert_stderr_has(&["bytes of rank 0 are missing", "logs.max_per_rank"]);
    let retained_bytes = logs.stdout.len();
    assert!(
        retained_bytes as u64 <= LOG_BYTES_MAX + 1 && retained_bytes as u64 > LOG_BYTES_MAX / 4,
        "{retained_bytes}"
    );
    let is_equal = |(actual, expected): &(u8, u8)| actual == expected;
    let head_bytes = logs.stdout.bytes().zip(full_log.bytes()).take_while(is_equal).count();
    let tail_bytes =
        logs.stdout.bytes().rev().zip(full_log.bytes().rev()).take_while(is_equal).count();
    // The tolerance of 16 bytes allows for the partial lines at the edges of the hole.
    assert!(head_bytes >= LOG_BYTES_MAX as usize / 4 - 16, "{head_bytes} bytes of the beginning");
    assert!(
        head_bytes + tail_bytes >= retained_bytes - 16,
        "{head_bytes} and {tail_bytes} of {retained_bytes}"
    );
    let last_lines = cluster.yard(&["logs", &job.to_string(), "--tail", "2"]).run_ok();
    assert_eq!(last_lines.stdout, "2999999\n3000000\n");
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(job), 0);
}

#[test]
fn reader_over_the_per_node_limit_reports_the_limit_and_waits() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "talk");
    let job = cluster.submit(&["--", "bash", "-c", &format!("echo hello; {}", gate.script())]);
    gate.await_rank_starts(/* rank */ 0, /* count */ 1);
    let stderr_file = cluster.home.path("stderr");
    let redirect_wrapper = ["sh", "-c", "exec \"$@\" 2>>\"$STDERR_FILE\"", "sh"];
    let spawn_reader = |_| {
        let logs = cluster.yard(&["logs", "-f", &job.to_string()]);
        logs.wrapped_in(&redirect_wrapper).env("STDERR_FILE", &stderr_file).spawn()
    };
    // One reader more than the 64 that a user may have on a node.
    let readers: Vec<_> = (0..65).map(spawn_reader).collect();
    await_true("a reader names the limit", || {
        let stderr = std::fs::read_to_string(&stderr_file).unwrap_or_default();
        stderr.contains("note: waiting: node n1") && stderr.contains("you have 64 open there")
    });
    gate.open_with_exit_code(0);
    for reader in readers {
        assert_eq!(reader.wait().stdout, "hello\n");
    }
}
