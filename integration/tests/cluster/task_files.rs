//! No task sees the files of another, and no download mixes the files of two tasks silently.
//!
//! The suffix `_as_root` is not part of what a test asserts: it marks a test that root must run.

use crate::world::gate::Gate;
use crate::world::image::Image;
use crate::world::yard::YardCommand;
use crate::world::{Cluster, SMALL_JOB};
use serde_json::{Value, json};
use std::fs;

/// An array that runs one task at a time. Its tasks are short, so the node receives them in chains.
const SERIAL_ARRAY: &str = "array: {indices: '0-15', max_running: 1}";

fn yard_run(cluster: &Cluster, fields: &str, script: &str) -> YardCommand {
    let job_yaml = format!("shell: [/bin/sh, -ec]\ncommand: {}\n{fields}\n", Value::from(script));
    fs::write(cluster.home.work_dir().join("job.yaml"), job_yaml).expect("a file can be written");
    cluster.yard(&[&["run", "job.yaml"][..], &SMALL_JOB].concat())
}

fn files_cat(cluster: &Cluster, job_path: &str) -> String {
    cluster.yard(&["files", "cat", job_path]).run_ok().stdout
}

#[test]
fn each_short_task_starts_from_the_upload_and_keeps_its_own_files() {
    let cluster = Cluster::start(1);
    fs::write(cluster.home.work_dir().join("data"), "a").expect("a file can be written");
    let script = "test ! -e last.ckpt; test ! -e $TMPDIR/t; test ! -e ../up; test $(cat data) = a
        case $YARD_TASK_INDEX in
            3|4) echo $YARD_TASK_INDEX > last.ckpt ;;
            6) touch $TMPDIR/t ;;
            8) printf b > data ;;
            10) touch ../up ;;
        esac";
    let result = yard_run(&cluster, &format!("code: .\n{SERIAL_ARRAY}"), script).run_ok();
    result.assert_stderr_has(&["task 3 wrote 2B in last.ckpt", "task 8 wrote 1B in data"]);
    assert_eq!(files_cat(&cluster, "0[4]:workdir/last.ckpt"), "4\n");
}

#[test]
fn each_short_task_starts_with_an_empty_tmpfs_volume_as_root() {
    let cluster = Cluster::start(1);
    cluster.yard(&["mount", "create", "fast", "tmpfs"]).run_ok();
    let fields = format!("mounts: [{{name: fast, path: fast}}]\n{SERIAL_ARRAY}");
    let script = "cd $YARD_JOB_MOUNT_ROOT/fast; test ! -e last.ckpt; touch last.ckpt";
    yard_run(&cluster, &fields, script).run_ok();
}

#[test]
fn a_task_gets_the_files_that_prepare_wrote_for_its_own_parameters() {
    let cluster = Cluster::start(1);
    let fields = "code: .\nprepare: echo $YARD_PARAM_N > n\n\
                  array: {max_running: 1, each: [{n: 1}, {n: 2}, {n: 3}, {n: 4}, {n: 5}, {n: 6}]}";
    let result = yard_run(&cluster, fields, "test $(cat n) = $YARD_PARAM_N").run_ok();
    assert!(!result.stderr.contains("not an output"), "{result}");
}

#[test]
fn files_above_the_code_directory_are_reported_and_kept() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "gate");
    let script = format!(
        "mkdir ../results; echo model > ../results/w; echo x > ../../x; echo y > ../../../../y; \
         cp job.yaml $YARD_JOB_TEMP/temporary; ({}); test -e $YARD_JOB_TEMP/code/late.yaml; \
         rm late.yaml",
        gate.script()
    );
    let run = yard_run(&cluster, "code: .", &script).spawn();
    gate.await_rank_starts(/* rank */ 0, /* count */ 1);
    cluster.yard(&["files", "put", "job.yaml", "0:scratch/code/late.yaml"]).run_ok();
    assert!(files_cat(&cluster, "0:scratch/code/late.yaml").contains("code: ."));
    gate.open_with_exit_code(0);
    run.wait().assert_stderr_has(&[
        "the job wrote 6B in ../results/, 2B in ../../x and 2B in ../../../../y,",
        "../results is downloaded as _up1_results",
    ]);
    cluster.yard(&["files", "get", "0:workdir", "got"]).run_ok();
    let download_dir = cluster.home.work_dir().join("got");
    let contents = ["_up1_results/w", "_up2_x", "_up4_y"]
        .map(|path| fs::read_to_string(download_dir.join(path)).unwrap_or_default());
    assert_eq!(contents, ["model\n", "x\n", "y\n"]);
    assert_eq!(download_dir.read_dir().expect("the download exists").count(), 3);
}

#[test]
fn files_above_the_working_directory_of_an_image_are_kept_as_root() {
    let cluster = Cluster::start(1);
    let image = Image::busybox().with_config(json!({"WorkingDir": "/workspace"}));
    let image_field = format!("image: '{}'", image.write_layout(&cluster.home.path("layout")));
    let script = "mkdir ../results; echo w > ../results/w; echo x > /etc/x";
    let result = yard_run(&cluster, &image_field, script).run_ok();
    result.assert_stderr_has(&["the job wrote 2B in ../results/, which is not an output"]);
    assert_eq!(files_cat(&cluster, "0:workdir/_up1_results/w"), "w\n");

    let workdir = cluster.home.work_dir();
    let fields = format!(
        "{image_field}\nworkdir: {}\narray: {{indices: '0-1'}}\noutputs: {{model: {{path: w}}}}",
        workdir.display()
    );
    let result = yard_run(&cluster, &fields, "echo $YARD_TASK_INDEX >> w").run_ok();
    result.assert_stderr_has(&["/w, so these may be the files of another task"]);
}

#[test]
fn trials_that_share_an_output_path_are_refused() {
    let cluster = Cluster::start(1);
    let fields = "search: {q: [1, 2], metric: loss, goal: min}\n\
                  outputs: {model_txt: {path: ./model.txt}}";
    let script = "echo $YARD_PARAM_Q > model.txt; yard report loss=$YARD_PARAM_Q";
    let result = yard_run(&cluster, fields, script).run_expecting(1);
    result.assert_stderr_has(&["outputs.model_txt: all tasks write to", "add code: ."]);
    yard_run(&cluster, &format!("{fields}\nskip_checks: [shared_paths]"), script).run_ok();
    let read_result = cluster.yard(&["files", "cat", "last:best:model_txt/model.txt"]).run_ok();
    read_result.assert_stderr_has(&["may hold the files of another task"]);

    fs::remove_file(cluster.home.work_dir().join("model.txt")).expect("the trials wrote it");
    let result = yard_run(&cluster, &format!("{fields}\ncode: ."), script).run_ok();
    let read_result = cluster.yard(&["files", "cat", "last:best:model.txt"]).run_ok();
    assert_eq!((&*read_result.stdout, &*read_result.stderr), ("1\n", ""));
    assert!(!result.stderr.contains("all tasks"), "{result}");
    cluster.yard(&["files", "get", "last:best:model.txt"]).run_ok();
    let model = fs::read_to_string(cluster.home.work_dir().join("model.txt"));
    assert_eq!(model.ok().as_deref(), Some("1\n"));
    let failure = cluster.yard(&["files", "cat", "last:best:model.pt"]).run();
    failure.assert_stderr_has(&["its outputs are: model_txt"]);
}

#[test]
fn a_download_does_not_mix_with_other_files_in_its_destination() {
    let cluster = Cluster::start(1);
    let fields = "outputs: [model]\narray: {indices: '0-1'}";
    yard_run(&cluster, fields, "cd $YARD_OUTPUT_MODEL; touch config shard-$YARD_TASK_INDEX")
        .run_ok();
    let download = |source| cluster.yard(&["files", "get", source, "best"]);
    download("0[0]:model").run_ok();
    download("0[0]:model").run_ok();
    download("0[1]:model").run_expecting(1).assert_stderr_has(&["of this download: shard-0"]);
    let exists = |path| cluster.home.work_dir().join(path).exists();
    assert!(exists("best/shard-0") && !exists("best/shard-1"));
}
