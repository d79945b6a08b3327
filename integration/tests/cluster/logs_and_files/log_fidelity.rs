//! Logs reach a file byte for byte, and are shown in the order in which ranks wrote them.

use super::await_log_file;
use crate::world::gate::Gate;
use crate::world::{Cluster, SMALL_JOB};
use std::path::Path;

const FIRST_JOB_ID: &str = "0";
const SECOND_JOB_ID: &str = "1";

/// Returns bytes that are easy to corrupt: CSV with CRLF, a progress bar, color codes, a line of
/// more than a megabyte, binary data, and no final newline.
fn awkward_bytes() -> Vec<u8> {
    let mut bytes = b"a,b\r\n1,2\r\n\r10%\r20%\r\n\x1b[31mred\x1b[0m\n\n".to_vec();
    bytes.extend((0..1_200_000u32).map(|index| b'a' + (index % 23) as u8));
    bytes.extend((0..=255u8).cycle().take(600_000));
    bytes.extend_from_slice(b"\nno end");
    bytes
}

/// Runs `yard` with its stdout redirected to `file`, and returns the file's content.
fn stdout_via_file(cluster: &Cluster, file: &Path, args: &[&str]) -> Vec<u8> {
    let redirect_script = format!("exec \"$@\" > {}", file.display());
    cluster.yard(args).wrapped_in(&["sh", "-c", &redirect_script, "sh"]).run_ok();
    std::fs::read(file).expect("the file was written")
}

#[test]
fn redirected_stdout_has_exactly_the_bytes_that_the_rank_wrote() {
    let cluster = Cluster::start(1);
    let source_file = cluster.home.path("from");
    let stdout_file = cluster.home.path("to");
    let content = awkward_bytes();
    std::fs::write(&source_file, &content).expect("a file can be written");
    let script = format!("echo warning >&2; cat {}", source_file.display());
    let run_args = [&["run"][..], &SMALL_JOB, &["--", "bash", "-c", &script]].concat();
    assert!(stdout_via_file(&cluster, &stdout_file, &run_args) == content, "run");
    assert!(stdout_via_file(&cluster, &stdout_file, &["logs", FIRST_JOB_ID]) == content, "logs");
    assert!(
        stdout_via_file(&cluster, &stdout_file, &["files", "cat", FIRST_JOB_ID, "logs/0.out"])
            == content,
        "files cat"
    );
    assert_eq!(cluster.yard(&["logs", FIRST_JOB_ID, "--stderr"]).run_ok().stderr, "warning\n");
    // With several ranks, each line gets a rank tag and is otherwise unchanged. With `--rank`,
    // there is no tag.
    let script = r"printf 'a,b\r\n%s' $YARD_RANK";
    let run_args =
        [&["run"][..], &SMALL_JOB, &["--ranks-per-node", "2", "--", "bash", "-c", script]];
    let tagged_logs =
        String::from_utf8(stdout_via_file(&cluster, &stdout_file, &run_args.concat()))
            .expect("the logs are UTF-8");
    let mut lines: Vec<&str> = tagged_logs.split_inclusive('\n').collect();
    lines.sort_unstable();
    assert_eq!(lines, ["[r0] 0\n", "[r0] a,b\r\n", "[r1] 1\n", "[r1] a,b\r\n"]);
    assert_eq!(
        stdout_via_file(&cluster, &stdout_file, &["logs", SECOND_JOB_ID, "--rank", "1"]),
        b"a,b\r\n1"
    );
}

#[test]
fn stdout_stderr_and_nodes_are_merged_in_the_order_of_writing() {
    let cluster = Cluster::start(2);
    let script = "for i in 1 2 3; do echo epoch $i; echo warning $i >&2; sleep 0.1; done; \
                  for i in 4 5 6; do echo warning $i >&2; echo epoch $i; done";
    let args = [&["run"][..], &SMALL_JOB, &["--", "bash", "-c", script]].concat();
    cluster.yard(&args).run_ok();
    let expected = "epoch 1\nwarning 1\nepoch 2\nwarning 2\nepoch 3\nwarning 3\n\
                    warning 4\nepoch 4\nwarning 5\nepoch 5\nwarning 6\nepoch 6\n";
    let merged_logs = cluster
        .yard(&["logs", FIRST_JOB_ID])
        .wrapped_in(&["sh", "-c", "exec \"$@\" 2>&1", "sh"])
        .run_ok();
    assert_eq!(merged_logs.stdout, expected);
    // The order is the same on a terminal.
    let command_line = format!("{} logs {FIRST_JOB_ID}", crate::world::yard::program().display());
    let terminal_result = cluster
        .yard::<&str>(&[])
        .with_argv(&["script", "-qec", &command_line, "/dev/null"])
        .run_ok();
    assert_eq!(terminal_result.stdout.replace('\r', ""), expected);

    // The order also holds across nodes. The two ranks take turns to print the numbers 0 to 5.
    // After each turn, a rank appends a line to its own turn file. The total number of lines in
    // these files is thus the next number to print.
    let turn_file_prefix = cluster.home.path("turns");
    let script = format!(
        "for i in 0 2 4; do n=$((i + YARD_RANK)); \
         until [ $(cat {0}* | wc -l) = $n ]; do sleep 0.1; done; \
         echo $n; sleep 1.2; echo >> {0}$YARD_RANK; done",
        turn_file_prefix.display()
    );
    // An empty turn file, so that the script's wildcard matches before the first turn.
    std::fs::write(format!("{}x", turn_file_prefix.display()), "").expect("a file can be written");
    let args = [&["run"][..], &SMALL_JOB, &["--nodes", "2", "--", "bash", "-c", &script]].concat();
    cluster.yard(&args).run_ok();
    let logs = cluster.yard(&["logs", SECOND_JOB_ID]).run_ok();
    let numbers: Vec<&str> =
        logs.stdout.lines().filter_map(|line| line.split(' ').nth(1)).collect();
    assert_eq!(numbers, ["0", "1", "2", "3", "4", "5"], "{logs}");
}

#[test]
fn truncation_does_not_splice_lines_and_a_closed_pipe_is_no_error() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "exit");
    let script = format!("seq 1000000 1400000; {}", gate.script());
    let size_limit = "logs.max_per_rank=1MiB";
    let job = cluster.submit(&["--set", size_limit, "--", "bash", "-c", &script]);
    // The gate records the start only after `seq` has finished, so this waits for all of its
    // output.
    let rank = 0;
    let start_count = 1;
    gate.await_rank_starts(rank, start_count);
    let truncation_marker = await_log_file(&cluster, "n1", job, "0.out.cut");
    assert!(truncation_marker.exists(), "the log must be truncated");
    let job_id = job.to_string();
    let logs = cluster.yard(&["logs", &job_id]).run_ok();
    logs.assert_stderr_has(&["bytes of rank 0 are missing"]);
    // Every complete line has 7 digits. Only the two lines at the edges of the gap may be shorter.
    let partial_line_count = logs.stdout.lines().filter(|line| line.len() != 7).count();
    assert!(
        partial_line_count <= 2 && logs.stdout.lines().all(|line| line.len() <= 7),
        "{partial_line_count} partial lines"
    );
    let pipe_to_head = "\"$@\" | head -n 1; exit ${PIPESTATUS[0]}";
    let first_line =
        cluster.yard(&["logs", &job_id]).wrapped_in(&["bash", "-c", pipe_to_head, "sh"]).run_ok();
    assert_eq!(first_line.stdout, "1000000\n");
    let exit_code = 0;
    gate.open_with_exit_code(exit_code);
    assert_eq!(cluster.wait(job), 0);
}

#[test]
fn output_format_does_not_change_logs_and_a_note_says_so() {
    let cluster = Cluster::start(1);
    let job = cluster.submit(&["--", "echo", "hello"]);
    assert_eq!(cluster.wait(job), 0);
    let logs = cluster.yard(&["logs", &job.to_string(), "-o", "json"]).run_ok();
    logs.assert_stderr_has(&["--output has no effect"]);
    assert_eq!(logs.stdout, "hello\n");
}
