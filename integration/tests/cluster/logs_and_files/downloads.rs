//! Downloads from all nodes and tasks, and outputs as inputs of other jobs.

use crate::exit_code;
use crate::user::{User, invite};
use crate::world::{Cluster, await_true};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const SMALL_RESOURCES_FIELD: &str = "resources: {cpus: 0.1, memory: 32MiB}\n";

/// A job in which each node writes three files: a shard whose name is unique to the node, `config`,
/// which is equal on both nodes, and `log`, which differs. The first node also writes symlinks, a
/// script and a second output, `first`.
const SHARDED_JOB_YAML: &str = r#"name: train
nodes: 2
outputs: [model, first]
command: |
  cd $YARD_OUTPUT_MODEL; mkdir ckpt
  echo s$YARD_RANK > ckpt/shard$YARD_RANK; echo same > config; echo $YARD_RANK > log
  [ $YARD_RANK = 0 ] || exit 0
  ln -s ckpt/shard0 last; ln -s $PWD/config ckpt/absolute; ln -s /etc/passwd outside
  echo 'echo ran' > run.sh; chmod +x run.sh; echo only > $YARD_OUTPUT_FIRST/f
"#;

/// Writes a job file that has the fields in `text`, and requests few resources.
fn write_job(cluster: &Cluster, file_name: &str, text: &str) {
    fs::write(cluster.home.work_dir().join(file_name), format!("{SMALL_RESOURCES_FIELD}{text}"))
        .expect("the disk has space");
}

fn read_work_file(cluster: &Cluster, path: &str) -> String {
    fs::read_to_string(cluster.home.work_dir().join(path)).unwrap_or_default()
}

/// Returns the names of the nodes of the job `train`, in rank order.
fn train_job_nodes(cluster: &Cluster) -> [String; 2] {
    let rank_on_n1 =
        cluster.yard(&["files", "cat", "train:model/log", "--node", "n1"]).run_ok().stdout;
    if rank_on_n1 == "0\n" { ["n1", "n2"] } else { ["n2", "n1"] }.map(String::from)
}

/// Asserts that `directory` holds the output `model` of [`SHARDED_JOB_YAML`], merged from both
/// nodes. If the nodes wrote different versions of a file, the second node's version must be in a
/// subdirectory named after that node.
fn assert_merged(cluster: &Cluster, directory: &str, second_node: &str) {
    let content_of = |path: &str| read_work_file(cluster, &format!("{directory}/{path}"));
    let contents = ["ckpt/shard0", "ckpt/shard1", "config", "log", "last"].map(content_of);
    assert_eq!(contents, ["s0\n", "s1\n", "same\n", "0\n", "s0\n"], "{directory}");
    assert_eq!(
        [content_of(&format!("{second_node}/log")), content_of(&format!("{second_node}/config"))],
        ["1\n", ""]
    );
    let root = cluster.home.work_dir().join(directory);
    assert_eq!(
        root.join("ckpt/absolute").read_link().ok().as_deref(),
        Some(Path::new("../config"))
    );
    assert!(root.join("last").is_symlink() && !root.join("outside").is_symlink());
    let mode =
        |name| root.join(name).metadata().expect("the file was downloaded").permissions().mode();
    let is_executable = |name| mode(name) & 0o100 != 0;
    assert!(is_executable("run.sh") && !is_executable("config"));
}

#[test]
fn download_merges_all_nodes_and_keeps_symlinks_and_modes_even_from_copies() {
    let cluster = Cluster::start_with_short_lease(2);
    write_job(&cluster, "job.yaml", SHARDED_JOB_YAML);
    let result = cluster.yard(&["run", "job.yaml", "--fetch=fetched"]).run_ok();
    result.assert_stderr_has(&["log differs between nodes", "/etc/passwd"]);
    let [first_node, second_node] = train_job_nodes(&cluster);
    assert_merged(&cluster, "fetched/model", &second_node);
    // The download prints the same file counts per node as `yard show`.
    let job_details = cluster.json(&["show", "train"]);
    let rows = job_details["outputs"].as_array().expect("the job has outputs");
    let model_rows = rows.iter().filter(|row| row["name"] == "model");
    let counts: Vec<String> = model_rows
        .map(|row| format!("{} on {}", row["files"], row["node"].as_str().unwrap()))
        .collect();
    assert_eq!(counts, [format!("7 on {first_node}"), format!("3 on {second_node}")]);
    result.assert_stderr_has(&[&counts.join(", ")]);

    let yard_files = |args: &[&str]| cluster.yard(&[&["files"], args].concat());
    assert_eq!(yard_files(&["cat", "train:model/ckpt/shard1"]).run_ok().stdout, "s1\n");
    assert_eq!(yard_files(&["cat", "train:model/last"]).run_ok().stdout, "s0\n");
    assert_eq!(
        yard_files(&["ls", "train:model/ckpt", "-o", "name"]).run_ok().stdout,
        "absolute\nshard0\nshard1\n"
    );
    yard_files(&["get", "train:model", "split", "--per-node"]).run_ok();
    assert_eq!(read_work_file(&cluster, &format!("split/{second_node}/config")), "same\n");
    assert_eq!(read_work_file(&cluster, "split/config"), "");

    cluster.kill("n1");
    cluster.kill("n2");
    await_true("the copies are read", || {
        yard_files(&["get", "train:model", "copy"]).run().exit_code == 0
    });
    assert_merged(&cluster, "copy", &second_node);
}

#[test]
fn lost_output_part_fails_the_download_and_the_consuming_job() {
    let cluster = Cluster::start_with_short_lease(2);
    cluster.restart_with_settings("evacuated_mib = 2\n");
    // The second node's part of the output is too large for the coordinator's store. Each node
    // also writes a file whose name is not valid UTF-8.
    let command = "cd $YARD_OUTPUT_MODEL; echo $YARD_RANK > log; touch $'bad\\xff'; \
                   [ $YARD_RANK = 0 ] || truncate -s 300M big";
    let job_yaml = format!("name: train\nnodes: 2\noutputs: [model]\ncommand: |\n  {command}\n");
    write_job(&cluster, "job.yaml", &job_yaml);
    cluster.yard(&["run", "job.yaml"]).run_ok();
    let [_, second_node] = train_job_nodes(&cluster);
    cluster.kill(&second_node);
    await_true("the node is Lost", || {
        cluster.json(&["node", "show", &second_node])["state"] == "Lost"
    });
    let lost_message = format!("node {second_node} is lost");
    cluster
        .yard(&["files", "get", "train:model"])
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&[&lost_message, "bad\\xff"]);
    assert_eq!(read_work_file(&cluster, "model/log"), "0\n");
    cluster
        .yard(&["files", "ls", "train:model"])
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&[&lost_message]);
    // `optional` allows an output that was never written, not one that was lost.
    let consumer_yaml =
        "inputs: {m: {path: 'train:model', optional: true}}\ncommand: echo started\n";
    write_job(&cluster, "next.yaml", consumer_yaml);
    // The job fails before it starts, so it has no exit code of its own.
    let result =
        cluster.yard(&["run", "next.yaml"]).run_expecting(exit_code::JOB_WITHOUT_EXIT_CODE);
    result.assert_stderr_has(&["inputs.m", "incomplete", &lost_message]);
    assert!(!result.stdout.contains("started"), "{result}");
}

#[test]
fn one_command_reads_all_tasks_of_a_sweep() {
    let cluster = Cluster::start(1);
    let command = "command: echo $YARD_PARAM_LR | tee $YARD_OUTPUT_RUN/lr\n";
    let job_yaml = format!("name: trials\noutputs: [run]\nsweep: {{lr: [5, 6, 7]}}\n{command}");
    write_job(&cluster, "job.yaml", &job_yaml);
    cluster.yard(&["run", "job.yaml", "--fetch"]).run_ok();
    let lr_values_in = |directory: &str| {
        [0, 1, 2].map(|task| read_work_file(&cluster, &format!("{directory}/{task}/lr"))).concat()
    };
    assert_eq!(lr_values_in("run"), "5\n6\n7\n");
    cluster.yard(&["files", "get", "trials[0,2]:run", "some"]).run_ok();
    assert_eq!(lr_values_in("some"), "5\n7\n");
    assert_eq!(cluster.yard(&["files", "cat", "trials[1-2]:run/lr"]).run_ok().stdout, "6\n7\n");
    let logs = cluster.yard(&["logs", "trials[0-1]"]).run_ok();
    assert_eq!(logs.stdout, "5\n6\n");
    // Each task's log has a heading, which ends with the task's index and `<==`.
    logs.assert_stderr_has(&["[1] <=="]);

    let inputs = "inputs: {all: 'trials:run', one: 'trials[1]:run/lr'}\n";
    write_job(
        &cluster,
        "next.yaml",
        &format!("{inputs}command: cat $YARD_INPUT_ALL/*/lr $YARD_INPUT_ONE"),
    );
    assert_eq!(cluster.yard(&["run", "next.yaml"]).run_ok().stdout, "5\n6\n7\n6\n");

    cluster.submit(&["job.yaml", "--hold"]);
    // `last` selects the most recent job. It is held, so none of its tasks has an output.
    cluster
        .yard(&["files", "get", "last:run", "none"])
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["3 of 3 tasks"]);
}

#[test]
fn job_waits_for_the_output_that_is_its_input() {
    let cluster = Cluster::start(2);
    write_job(&cluster, "job.yaml", SHARDED_JOB_YAML);
    let train_job = cluster.submit(&["job.yaml", "--hold"]).to_string();
    let inputs = "inputs: {m: 'train:model', no: {path: 'train:model/none', optional: true}}\n";
    let command =
        "command: cd $YARD_INPUT_M; cat ckpt/shard* last; sh run.sh; echo \"[$YARD_INPUT_NO]\"";
    write_job(&cluster, "next.yaml", &format!("{inputs}{command}"));
    let consumer_job = cluster.submit(&["next.yaml"]);
    for (input, expected_error) in [
        ("'nobody:model'", "no job nobody"),
        ("'train:modle'", "its outputs: first, model"),
        ("'train[4]:model'", "no task 4"),
        ("{path: 'train:model', cache: true}", "remove cache"),
        ("'s3://bucket/model'", "JOB:OUTPUT"),
    ] {
        let inputs_field = format!("inputs={{m: {input}}}");
        let result =
            cluster.yard(&["submit", "--code", ".", "--set", &inputs_field, "--", "true"]).run();
        assert_ne!(result.exit_code, 0, "{result}");
        result.assert_stderr_has(&["inputs.m", expected_error]);
    }
    cluster.yard(&["release", &train_job]).run_ok();
    assert_eq!(
        cluster.wait(consumer_job),
        0,
        "{}",
        cluster.yard(&["why", &consumer_job.to_string()]).run()
    );
    assert_eq!(
        cluster.yard(&["logs", &consumer_job.to_string()]).run_ok().stdout,
        "s0\ns1\ns0\nran\n[]\n"
    );
    cluster
        .yard(&["logs", &consumer_job.to_string(), "--prepare"])
        .run_ok()
        .assert_stderr_has(&["log differs"]);

    // If the job's code has a file whose name looks like `JOB:OUTPUT`, the input refers to that
    // file.
    fs::write(cluster.home.work_dir().join("train:model"), "file\n").expect("the disk has space");
    write_job(
        &cluster,
        "with_code.yaml",
        "code: .\ninputs: {m: 'train:model'}\ncommand: cat $YARD_INPUT_M",
    );
    assert_eq!(cluster.yard(&["run", "with_code.yaml"]).run_ok().stdout, "file\n");
}

#[test]
fn only_the_owner_downloads_the_code_of_a_finished_job_or_uses_its_output() {
    let cluster = Cluster::start(1);
    let source = cluster.home.work_dir().join("project");
    fs::create_dir_all(source.join("lib")).expect("a directory can be made");
    fs::write(source.join("lib/a.py"), "first").expect("the disk has space");
    cluster
        .yard(&["run", "--name", "mine", "--code", "project", "--set", "outputs=[m]", "--", "true"])
        .run_ok();
    fs::write(source.join("lib/a.py"), "second").expect("the disk has space");
    assert!(
        cluster.yard(&["files", "ls", "last", "-o", "name"]).run_ok().stdout.contains("code\n")
    );
    cluster.yard(&["files", "get", "last:code", "submitted"]).run_ok();
    assert_eq!(read_work_file(&cluster, "submitted/lib/a.py"), "first");

    cluster.yard(&["user", "add", "ann", "--role", "user"]).run_ok();
    let ann = User::new(&cluster, "ann");
    ann.login(&invite(&cluster, "ann")).run_ok();
    ann.yard(&["files", "cat", "0:code/lib/a.py"])
        .run_expecting(exit_code::DENIED)
        .assert_stderr_has(&["only the owner"]);
    let submit_args = ["submit", "--set", "inputs={m: '0:m'}", "--", "true"];
    ann.yard(&submit_args)
        .run_expecting(exit_code::DENIED)
        .assert_stderr_has(&["inputs.m", "only the owner"]);
    ann.yard(&["retry", "0"]).run_expecting(exit_code::DENIED).assert_stderr_has(&["ask admin"]);
}
