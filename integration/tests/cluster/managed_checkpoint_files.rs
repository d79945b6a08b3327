//! Reading managed checkpoints: as the output `checkpoint`, as an input, and with
//! `checkpoint.from`.

use crate::exit_code;
use crate::managed_checkpoints::checkpoint_archives;
use crate::multi_host::hosts::MultiHostCluster;
use crate::world::{Cluster, Home, await_true};
use std::fs;
use std::path::PathBuf;

const PUBLISHED_MODE_FIELD: &str = "checkpoint: {mode: published}";

/// Defines `save STEP`, which saves and reports a checkpoint with one file.
const SAVE_FUNCTION: &str = r#"
    save() {
      mkdir -p $YARD_CHECKPOINT_DIR/step-$1
      echo "weights $1 of task $YARD_TASK_INDEX" > $YARD_CHECKPOINT_DIR/step-$1/weights
      yard report --checkpoint step-$1 --step $1
    }"#;

/// Each rank saves a shard and its own version of `config`. Rank 0 reports the checkpoint, and then
/// exits with code 3. A job that resumes from the checkpoint prints its shards.
const SHARDED_SCRIPT: &str = r#"
    if [ -n "$YARD_RESUME_FROM" ]; then
      echo "resumed $YARD_RESUME_STEP:" $(cat $YARD_RESUME_FROM/shard-*); exit
    fi
    mkdir $YARD_CHECKPOINT_DIR/step-7
    echo shard$YARD_RANK > $YARD_CHECKPOINT_DIR/step-7/shard-$YARD_RANK
    echo rank$YARD_RANK > $YARD_CHECKPOINT_DIR/step-7/config
    touch saved-$YARD_RANK
    [ $YARD_RANK = 0 ] || exec sleep 1000
    until [ -e saved-1 ]; do sleep 0.02; done
    yard report --checkpoint step-7 --step 7
    exit 3"#;

/// Writes `job.yaml`, with `script` as its command. The script can call the shell function `save`,
/// which [`SAVE_FUNCTION`] defines.
fn write_job_file(home: &Home, fields: &str, script: &str) {
    let function = if script.contains("save ") { SAVE_FUNCTION } else { "" };
    let lines = function.lines().chain(script.lines()).filter(|line| !line.is_empty());
    let command: String = lines.map(|line| format!("  {}\n", line.trim())).collect();
    let job_file =
        format!("resources: {{cpus: 0.1, memory: 64MiB}}\n{fields}\ncommand: |\n{command}");
    fs::write(work_path(home, "job.yaml"), job_file).expect("the disk has free space");
}

/// Submits a job that runs `script`, and returns its id.
fn submit(home: &Home, fields: &str, script: &str) -> String {
    write_job_file(home, fields, script);
    stdout_of(home, &["submit", "job.yaml"]).trim().into()
}

/// Waits up to a minute for a job to finish. Returns the exit code of `yard wait`.
fn wait(home: &Home, job: &str) -> i32 {
    home.yard(&["wait", job, "--timeout", "1m"]).run().exit_code
}

fn stdout_of(home: &Home, args: &[&str]) -> String {
    home.yard(args).run_ok().stdout
}

fn work_path(home: &Home, path: &str) -> PathBuf {
    home.work_dir().join(path)
}

fn read(home: &Home, path: &str) -> String {
    fs::read_to_string(work_path(home, path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn names_in(home: &Home, directory: &str) -> Vec<String> {
    let entries = fs::read_dir(work_path(home, directory)).expect("the directory exists");
    let mut names: Vec<String> =
        entries.flatten().map(|entry| entry.file_name().to_string_lossy().into()).collect();
    names.sort();
    names
}

fn await_stored_parts(home: &Home, count: u64) {
    await_true(&format!("the coordinator stores {count} parts"), || {
        let status = home.yard(&["cluster", "status", "-o", "json"]).run_ok().json();
        status["replication"]["kinds"]["checkpoints"]["items"] == count
    });
}

#[test]
fn checkpoint_of_a_failed_gang_is_downloaded_continued_and_backed_up() {
    let cluster = Cluster::start(2);
    let home = &cluster.home;
    let job = submit(home, &format!("nodes: 2\n{PUBLISHED_MODE_FIELD}"), SHARDED_SCRIPT);
    assert_eq!(wait(home, &job), 3);
    let checkpoint = format!("{job}:checkpoint");
    home.yard(&["files", "ls", &job]).run_ok().assert_stdout_has(&["checkpoint"]);

    let retry = home.yard(&["retry", &job]).run_ok();
    retry.assert_stderr_has(&[&format!("continues from the newest checkpoint of job {job}")]);
    let retry_job = retry.stdout.trim();
    assert_eq!(wait(home, retry_job), 0);
    let logs = home.yard(&["logs", retry_job]).run_ok();
    assert_eq!(logs.stdout.matches("resumed 7: shard0 shard1\n").count(), 2, "{logs}");
    logs.assert_stderr_has(&[&format!("resumes from step-7 (step 7) of job {job}")]);

    let inputs = format!("inputs: {{start: '{checkpoint}'}}");
    let consumer = submit(home, &inputs, "cat $YARD_INPUT_START/step-7/*");
    assert_eq!(wait(home, &consumer), 0);
    let logs = home.yard(&["logs", &consumer]).run_ok();
    assert_eq!(logs.stdout, "rank0\nshard0\nshard1\n");

    await_stored_parts(home, 2);
    cluster.kill("n1");
    cluster.kill("n2");
    let download = home.yard(&["files", "get", &checkpoint]).run_ok();
    download.assert_stderr_has(&["step 7", "different versions of step-7/config", "3 files"]);
    assert_eq!(names_in(home, "checkpoint"), ["step-7"]);
    assert_eq!(read(home, "checkpoint/step-7/config"), "rank0\n");
    assert_eq!(read(home, "checkpoint/step-7/shard-1"), "shard1\n");
    let second_download = home.yard(&["files", "get", &checkpoint]).run();
    second_download.assert_stderr_has(&["it has other files"]);

    let backup = home.yard(&["cluster", "snapshot", "save", "backup"]).run_ok();
    assert!(backup.to_string().contains("2 checkpoint parts"), "{backup}");
}

#[test]
fn checkpoint_without_a_durable_copy_is_read_from_a_node_with_an_intact_copy_as_root() {
    let mut hosts = MultiHostCluster::start(2);
    // Make the coordinator refuse all copies, so that only the nodes have the checkpoint.
    let settings_path = hosts.home.path("m1.toml");
    let settings = fs::read_to_string(&settings_path).expect("the file exists");
    fs::write(settings_path, settings + "evacuated_mib = 0\n").expect("the test owns the file");
    hosts.kill_coordinator(1);
    hosts.start_coordinator(1);
    hosts.await_coordinators();
    let home = &hosts.home;
    // `trailing-file` must be the last file in the archive, so that `flip_last_byte` damages it.
    let script = "seq 200000 > $YARD_CHECKPOINT_DIR/trailing-file; save 1";
    let job = submit(home, PUBLISHED_MODE_FIELD, script);
    assert_eq!(wait(home, &job), 0);
    let expected: String = (1..=200_000).map(|number| format!("{number}\n")).collect();
    let path = format!("{job}:checkpoint/trailing-file");
    let range = stdout_of(home, &["files", "cat", &path, "--offset", "4", "--len", "4"]);
    assert_eq!(range, "3\n4\n");

    let flip_last_byte = |node: &str| {
        let mut archives = checkpoint_archives(&home.path(&format!("{node}/agent")));
        let archive = archives.pop().expect("the node holds the part");
        let mut bytes = fs::read(&archive).expect("the test can read the archive");
        *bytes.last_mut().expect("the archive has a file") ^= 1;
        fs::write(archive, bytes).expect("the test can write the archive");
    };
    // A second flip repairs a copy. So the loop damages only the copy on n1, and then only the copy
    // on n2. The flip after the loop leaves both damaged.
    for flipped_nodes in [&["n1"][..], &["n1", "n2"]] {
        flipped_nodes.iter().for_each(|node| flip_last_byte(node));
        assert!(stdout_of(home, &["files", "cat", &path]) == expected, "{flipped_nodes:?}");
    }
    flip_last_byte("n1");
    let result = home.yard(&["files", "cat", &path]).run_expecting(exit_code::NOT_FOUND);
    result.assert_stderr_has(&["node n1: its copy is damaged", "node n2: its copy is damaged"]);
    assert_eq!(result.stdout, "");
}

#[test]
fn kept_steps_of_a_running_job_and_final_files_of_a_finished_job_are_downloaded() {
    let cluster = Cluster::start(1);
    let home = &cluster.home;
    let script = r#"
        for step in 1 2; do
          until [ -e go-$step ]; do sleep 0.02; done
          save $step
        done
        until [ -e go-3 ]; do sleep 0.02; done
        echo final > $YARD_CHECKPOINT_DIR/model"#;
    let job = submit(home, PUBLISHED_MODE_FIELD, script);
    let checkpoint = format!("{job}:checkpoint");
    let open_gate = |number: u64| {
        fs::write(work_path(home, &format!("go-{number}")), "").expect("the disk has space");
    };
    await_true("the job runs, and has no checkpoint", || {
        home.yard(&["files", "ls", &checkpoint]).run().stderr.contains("has no checkpoint")
    });
    for step in [1, 2] {
        open_gate(step);
        await_stored_parts(home, step);
    }
    home.yard(&["files", "get", &checkpoint, "newest"]).run_ok();
    assert_eq!(names_in(home, "newest"), ["step-1", "step-2"]);
    home.yard(&["files", "get", &format!("{checkpoint}@1/step-1/weights")]).run_ok();
    assert_eq!(read(home, "weights"), "weights 1 of task 0\n");
    let list_unknown_step = home.yard(&["files", "ls", &format!("{checkpoint}@5")]);
    list_unknown_step
        .run_expecting(exit_code::NOT_FOUND)
        .assert_stderr_has(&["the kept steps are 2, 1"]);

    // An interrupted download is resumed only from the same checkpoint. Fake the marker file that
    // an interrupted download of step 2 leaves.
    let marker_path = work_path(home, "newest/.yard-checkpoint");
    fs::write(marker_path, format!("{job}[0]:checkpoint@2#2")).expect("the disk has space");
    let result = home.yard(&["files", "get", &format!("{checkpoint}@1"), "newest"]).run();
    result.assert_stderr_has(&["an incomplete download of"]);
    home.yard(&["files", "get", &checkpoint, "newest"]).run_ok();
    assert_eq!(names_in(home, "newest"), ["step-1", "step-2"]);

    open_gate(3);
    assert_eq!(wait(home, &job), 0);
    home.yard(&["files", "get", &checkpoint]).run_ok();
    assert_eq!(names_in(home, "checkpoint"), ["model", "step-1", "step-2"]);
}

#[test]
fn retried_tasks_continue_from_their_own_checkpoints() {
    let cluster = Cluster::start(1);
    let home = &cluster.home;
    let script = r#"
        if [ -e retried ]; then cat "$YARD_RESUME_FROM/weights" || true; exit 0; fi
        [ $YARD_TASK_INDEX = 5 ] || save 1
        exit 1"#;
    let job = submit(home, &format!("array: 3-5\n{PUBLISHED_MODE_FIELD}"), script);
    assert_ne!(wait(home, &job), 0);
    let path = format!("{job}[4]:checkpoint/step-1/weights");
    assert_eq!(stdout_of(home, &["files", "cat", &path]), "weights 1 of task 4\n");

    fs::write(work_path(home, "retried"), "").expect("the disk has space");
    let retry_job = stdout_of(home, &["retry", &format!("{job}[4-5]")]);
    let retry_job = retry_job.trim();
    assert_eq!(wait(home, retry_job), 1, "task 3 was not retried");
    let logs_of = |task: u32| home.yard(&["logs", &format!("{retry_job}[{task}]")]).run_ok();
    assert_eq!(logs_of(4).stdout, "weights 1 of task 4\n");
    logs_of(5).assert_stderr_has(&[&format!("there is no checkpoint of job {job}[5]")]);

    write_job_file(home, &format!("checkpoint: {{mode: published, from: {job}}}"), "true");
    home.yard(&["submit", "job.yaml"]).run().assert_stderr_has(&["has several tasks"]);
}

#[test]
fn job_does_not_start_from_a_job_without_a_checkpoint() {
    let cluster = Cluster::start(1);
    let home = &cluster.home;
    let source =
        submit(home, &format!("name: first\nhold: true\n{PUBLISHED_MODE_FIELD}"), "exit 1");
    let from_source = "checkpoint: {mode: published, from: first}";
    let job = submit(home, from_source, "echo started");
    home.yard(&["release", &source]).run_ok();
    assert_ne!(wait(home, &job), 0);
    let problem = format!("checkpoint.from: job {source} has no checkpoint");
    home.yard(&["why", &job]).run().assert_stdout_has(&[&problem]);
    assert_eq!(cluster.json(&["show", &job])["attempt"], 1, "the failure is the job's fault");

    let result = home.yard(&["submit", "job.yaml"]).run_expecting(exit_code::NOT_FOUND);
    result.assert_stderr_has(&[&problem]);
    let retry = home.yard(&["retry", &source]).run_ok();
    retry.assert_stderr_has(&["has no checkpoint, so the new job starts from the beginning"]);
    write_job_file(home, "checkpoint: {dir: /shared, from: first}", "true");
    let result = home.yard(&["submit", "job.yaml"]).run_expecting(exit_code::USAGE);
    result.assert_stderr_has(&["checkpoint.from", "remove dir"]);
}
