//! What ranks write reaches files as it was written, and people in its order.

use super::stream;
use crate::world::gate::Gate;
use crate::world::{Cluster, SMALL};
use std::path::Path;

/// Bytes of every kind: a table of a spreadsheet, a progress bar, colours, what is no text, a line
/// of more than a megabyte, and no line break at the end.
fn bytes() -> Vec<u8> {
    let mut bytes = b"a,b\r\n1,2\r\n\r10%\r20%\r\n\x1b[31mred\x1b[0m\n\n".to_vec();
    bytes.extend((0..1_200_000u32).map(|at| b'a' + (at % 23) as u8));
    bytes.extend((0..=255u8).cycle().take(600_000));
    bytes.extend_from_slice(b"\nno end");
    bytes
}

/// Runs `yard` with its standard output in a file; what is there then.
fn into_file(cluster: &Cluster, to: &Path, words: &[&str]) -> Vec<u8> {
    let line = format!("exec \"$@\" > {}", to.display());
    cluster.yard(words).within(&["sh", "-c", &line, "sh"]).ok();
    std::fs::read(to).expect("it was written")
}

#[test]
fn a_file_gets_the_bytes_of_a_rank_and_nothing_else() {
    let cluster = Cluster::start(1);
    let from = cluster.home.path("from");
    let to = cluster.home.path("to");
    let bytes = bytes();
    std::fs::write(&from, &bytes).expect("a file can be written");
    let script = format!("echo beside >&2; cat {}", from.display());
    let run = [&["run"][..], &SMALL, &["--", "bash", "-c", &script]].concat();
    assert!(into_file(&cluster, &to, &run) == bytes, "run");
    assert!(into_file(&cluster, &to, &["logs", "0"]) == bytes, "logs");
    assert!(into_file(&cluster, &to, &["files", "cat", "0", "logs/0.out"]) == bytes, "files cat");
    assert_eq!(cluster.yard(&["logs", "0", "--stderr"]).ok().err, "beside\n");
    // Of several ranks each line has its bytes behind a tag, and one that is named has no tag.
    let script = r"printf 'a,b\r\n%s' $YARD_RANK";
    let run = [&["run"][..], &SMALL, &["--ranks-per-node", "2", "--", "bash", "-c", script]];
    let both = String::from_utf8(into_file(&cluster, &to, &run.concat())).expect("text");
    let mut lines: Vec<&str> = both.split_inclusive('\n').collect();
    lines.sort_unstable();
    assert_eq!(lines, ["[r0] 0\n", "[r0] a,b\r\n", "[r1] 1\n", "[r1] a,b\r\n"]);
    assert_eq!(into_file(&cluster, &to, &["logs", "1", "--rank", "1"]), b"a,b\r\n1");
}

#[test]
fn messages_stand_beside_their_epoch() {
    let cluster = Cluster::start(2);
    let script = "for i in 1 2 3; do echo epoch $i; echo warning $i >&2; sleep 0.1; done; \
                  for i in 4 5 6; do echo warning $i >&2; echo epoch $i; done";
    let words = [&["run"][..], &SMALL, &["--", "bash", "-c", script]].concat();
    cluster.yard(&words).ok();
    let expected = "epoch 1\nwarning 1\nepoch 2\nwarning 2\nepoch 3\nwarning 3\n\
                    warning 4\nepoch 4\nwarning 5\nepoch 5\nwarning 6\nepoch 6\n";
    let both = cluster.yard(&["logs", "0"]).within(&["sh", "-c", "exec \"$@\" 2>&1", "sh"]).ok();
    assert_eq!(both.out, expected);
    // So it is on a terminal.
    let line = format!("{} logs 0", crate::world::yard::program().display());
    let seen = cluster.yard::<&str>(&[]).replaced(&["script", "-qec", &line, "/dev/null"]).ok();
    assert_eq!(seen.out.replace('\r', ""), expected);

    // Of machines, too: the ranks take turns.
    let marks = cluster.home.path("turns");
    let script = format!(
        "for i in 0 2 4; do n=$((i + YARD_RANK)); \
         until [ $(cat {0}* | wc -l) = $n ]; do sleep 0.1; done; \
         echo $n; sleep 1.2; echo >> {0}$YARD_RANK; done",
        marks.display()
    );
    std::fs::write(format!("{}x", marks.display()), "").expect("a file can be written");
    let words = [&["run"][..], &SMALL, &["--nodes", "2", "--", "bash", "-c", &script]].concat();
    cluster.yard(&words).ok();
    let shown = cluster.yard(&["logs", "1"]).ok();
    let numbers: Vec<&str> = shown.out.lines().filter_map(|line| line.split(' ').nth(1)).collect();
    assert_eq!(numbers, ["0", "1", "2", "3", "4", "5"], "{shown}");
}

#[test]
fn no_line_is_made_of_halves_and_a_reader_may_leave() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "halves");
    let script = format!("seq 1000000 1400000; {}", gate.script());
    let bound = "logs.max_per_rank=1MiB";
    let job = cluster.submit(&["--set", bound, "--", "bash", "-c", &script]);
    gate.starts(0, 1);
    let path = stream(&cluster, "n1", job, "0.out.cut");
    assert!(path.exists(), "a hole was made");
    let id = job.to_string();
    let shown = cluster.yard(&["logs", &id]).ok();
    shown.says(&["bytes of rank 0 is missing"]);
    let halves = shown.out.lines().filter(|line| line.len() != 7).count();
    assert!(halves <= 2 && shown.out.lines().all(|line| line.len() <= 7), "{halves} halves");
    let line = "\"$@\" | head -n 1; exit ${PIPESTATUS[0]}";
    let first = cluster.yard(&["logs", &id]).within(&["bash", "-c", line, "sh"]).ok();
    assert_eq!(first.out, "1000000\n");
    gate.open(0);
    assert_eq!(cluster.wait(job), 0);
}
