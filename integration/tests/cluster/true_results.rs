//! With default settings, a job succeeds only if its result is right.

use crate::exit_code;
use crate::world::yard::YardCommand;
use crate::world::{Cluster, SMALL_JOB};
use std::fs;

fn write(cluster: &Cluster, name: &str, text: &str) {
    fs::write(cluster.home.work_dir().join(name), text).expect("a file can be written");
}

fn read(cluster: &Cluster, name: &str) -> String {
    fs::read_to_string(cluster.home.work_dir().join(name)).expect("the file exists")
}

fn run(cluster: &Cluster, job_yaml: &str) -> YardCommand {
    write(cluster, "job.yaml", job_yaml);
    cluster.yard(&[&["run", "job.yaml"][..], &SMALL_JOB].concat())
}

#[test]
fn a_command_fails_with_any_of_its_parts() {
    let cluster = Cluster::start(1);
    for (command, exit_code, message) in [
        ("sh -c 'exit 3' | tee log", 3, "line 1 failed at the pipeline into tee"),
        ("true\n  sh -c 'exit 4'\n  echo done", 4, "line 2 failed at sh"),
        ("export N=$(sh -c 'exit 5')", 1, "line 1 failed at sh, with exit code 5"),
        ("exec true $(false)", 192, "failed at false, with exit code 1 inside a substitution"),
        ("sh -c 'exit 6' & a=$!; true & wait $a $!", 6, "failed at a function or wait"),
        ("yes | head -n 1", 141, "stopped early); if that step may fail, end it with || true"),
    ] {
        run(&cluster, &format!("command: |\n  {command}")).run_expecting(exit_code);
        cluster.yard(&["why", "last"]).run().assert_stdout_has(&[message]);
    }
    for job_yaml in [
        "command: yes | head -n 1 || true",
        "command: first=$(yes | head -n 1); test $first = y",
        "command: set +e; echo $(false); false; true",
        "command: echo $(false || true); head -n 1 <(yes); true & a=$!; true & wait $a $!",
        "command: |\n  #!/bin/bash\n  false\n  true",
        "shell: [/bin/bash, -c]\ncommand: false; true",
    ] {
        let result = run(&cluster, job_yaml).run_ok();
        assert!(!result.stderr.contains("failed at"), "{result}");
    }
}

#[test]
fn a_job_that_cannot_do_what_it_says_is_refused() {
    let cluster = Cluster::start(1);
    write(&cluster, "train.py", "print(1)");
    let search = "search: {lr: [1, 2], metric: loss, goal: min}";
    for (fields, problem) in [
        ("nodes: 2\nlaunch: torchrun", "skip_checks: [launcher]"),
        (&format!("code: .\n{search}"), "skip_checks: [parameters]"),
        ("code: .\nsweep: {lr: [1, 2]}", "skip_checks: [parameters]"),
        ("code: .\narray: {each: [{lr: 1}, {lr: 2}]}", "skip_checks: [parameters]"),
        ("array: 0-1\noutputs: {m: {under: /srv/m}}\nargs: [/srv/m/a]", "$YARD_OUTPUT_M"),
        ("prepare: cd data && unpack; date", "replace the &&"),
        ("array: 0-1\noutputs: {model: {path: out}}", "skip_checks: [shared_paths]"),
        ("args: ['${YARD_RANK}']", "skip_checks: [variables]"),
        ("code: .\noutputs: {m: {path: 'runs/${YARD_TASK_INDEX}'}}", "variables are not replaced"),
        ("prepare: unpack & wait", "wait $pid"),
        ("env: {OUT: ~/runs}", "skip_checks: [variables]"),
        ("args: [--lr 0.1]", "skip_checks: [arguments]"),
    ] {
        let result = run(&cluster, &format!("{fields}\ncommand: python3 train.py")).run();
        result.assert_stderr_has(&[problem]);
    }
    assert_eq!(cluster.yard(&["ls", "--all", "-o", "name"]).run_ok().stdout, "");
    let shared = "array: 0-1\noutputs: {model: {path: out}}\nskip_checks: [shared_paths]";
    run(&cluster, &format!("{shared}\ncommand: mkdir -p out")).run_ok();
}

#[test]
fn an_exit_that_answers_the_request_before_the_time_limit_is_a_timeout() {
    let cluster = Cluster::start(1);
    // The request is due after a second.
    let fields = "time_limit: 2m\nretry: {on: {timed_out: 1}}\n\
        checkpoint: {mode: published, signal: USR1, notice: 119s}";
    let script = "trap 'exit 0' USR1; until [ $YARD_ATTEMPT = 0 ]; do sleep 0.1; done";
    let result = run(&cluster, &format!("{fields}\ncommand: {script}")).run_expecting(124);
    result.assert_stderr_has(&["counts as TimedOut"]);
    assert_eq!(cluster.json(&["show", "last"])["attempt"], 2);
    // A job that finishes without noticing the request is done.
    let fields = "time_limit: 2m\ncheckpoint: {mode: published, notice: 119s}";
    run(&cluster, &format!("{fields}\ncommand: sleep 2")).run_ok();
}

#[test]
fn a_scoring_job_with_failed_items_fails_and_keeps_its_results() {
    let cluster = Cluster::start(1);
    write(&cluster, "in.jsonl", "1\n0\n2\n");
    let scorer = "import json, sys
for batch in map(json.loads, sys.stdin):
    reply = {'results': batch['items']} if all(batch['items']) else {'error': 'zero'}
    print(json.dumps({'id': batch['id'], **reply}), flush=True)";
    write(&cluster, "score.py", scorer);
    let job_yaml =
        |limit| format!("code: .\nbatch: {{items: in.jsonl{limit}}}\ncommand: python3 -S score.py");
    let result = run(&cluster, &job_yaml("")).run_expecting(125);
    result.assert_stderr_has(&["1 item failed", "batch.max_failed_items"]);
    let results = cluster.yard(&["files", "cat", "last:results/results.jsonl"]).run_ok();
    assert_eq!(results.stdout.lines().count(), 3);
    run(&cluster, &job_yaml(", max_failed_items: 1")).run_ok();
}

#[test]
fn a_retry_scores_a_file_again_that_has_changed() {
    let cluster = Cluster::start(1);
    fs::create_dir(cluster.home.work_dir().join("in")).expect("a directory can be created");
    for (name, text) in [("in/a", "1"), ("in/b", "2"), ("in/c", "bad")] {
        write(&cluster, name, text);
    }
    let scorer = "import json, sys
for batch in map(json.loads, sys.stdin):
    texts = [open(path).read() for path in batch['items']]
    print(*texts, file=open('scored', 'a'))
    reply = {'error': 'bad'} if 'bad' in texts else {'results': list(map(int, texts))}
    print(json.dumps({'id': batch['id'], **reply}), flush=True)";
    write(&cluster, "score.py", scorer);
    run(&cluster, "batch: {items: in/, size: 1}\ncommand: python3 -S score.py").run_expecting(125);
    for (name, text) in [("in/b", "20"), ("in/c", "30"), ("scored", "")] {
        write(&cluster, name, text);
    }
    cluster.yard(&["retry", "last"]).run_ok();
    cluster.yard(&["wait", "last"]).run_ok();
    assert_eq!(read(&cluster, "scored"), "20\n30\n");
    let results = cluster.yard(&["files", "cat", "last:results/results.jsonl"]).run_ok();
    results.assert_stdout_has(&[":1}", ":20}", ":30}"]);
}

#[test]
fn a_retried_array_keeps_its_count_and_reads_as_one_array() {
    let cluster = Cluster::start(1);
    // Task 1 fails in its first run, and task 5 in its first two.
    let job_yaml = "name: prep\narray: 0-1,4-5\noutputs: [part]\ncommand: |
  i=$YARD_TASK_INDEX; echo >>runs$i; runs=$(wc -l <runs$i)
  case $i:$runs in 1:1 | 5:[12]) exit 1; esac
  echo $i of $YARD_TASK_COUNT | tee $YARD_OUTPUT_PART/x
  yard report --step 1 index=$i";
    run(&cluster, job_yaml).run_expecting(1);
    for exit_code in [1, 0] {
        cluster.yard(&["retry", "prep", "--failed"]).run_ok();
        cluster.yard(&["wait", "prep"]).run_expecting(exit_code);
    }
    assert_eq!([0, 1, 4, 5].map(|task| read(&cluster, &format!("runs{task}")).len()), [1, 2, 1, 3]);
    let expected = [0, 1, 4, 5].map(|task| format!("{task} of 4\n"));
    cluster.yard(&["files", "get", "prep:part"]).run_ok();
    assert_eq!([0, 1, 4, 5].map(|task| read(&cluster, &format!("part/{task}/x"))), expected);
    assert_eq!(cluster.yard(&["logs", "prep[4]"]).run_ok().stdout, expected[2]);
    let reader = "inputs: {parts: 'prep:part'}\ncommand: cat $YARD_INPUT_PARTS/*/x";
    assert_eq!(run(&cluster, reader).run_ok().stdout, expected.concat());
    crate::world::await_true("all tasks have their result", || {
        let table = cluster.yard(&["results", "prep", "-o", "csv"]).run_ok().stdout;
        [0, 1, 4, 5]
            .iter()
            .all(|task| table.lines().any(|row| row.contains(&format!(",{task}.0,"))))
    });
    let refusal = cluster.yard(&["rm", "--yes", "0"]).run();
    refusal.assert_stderr_has(&["remove job 1 first"]);
}

#[test]
fn a_download_refuses_a_directory_with_other_files() {
    let cluster = Cluster::start(1);
    let train =
        |file| run(&cluster, &format!("outputs: [m]\ncommand: touch $YARD_OUTPUT_M/{file}"));
    train("old").run_ok();
    for _ in 0..2 {
        cluster.yard(&["files", "get", "last:m"]).run_ok();
    }
    train("new").run_ok();
    let refusal = cluster.yard(&["files", "get", "last:m"]).run_expecting(exit_code::REJECTED);
    refusal.assert_stderr_has(&["not part of this download: old"]);
    assert!(!cluster.home.work_dir().join("m/new").exists());
}
