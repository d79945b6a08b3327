//! Undeclared files outside the working directory: next to an output, in an input, in a private
//! `/tmp`, and in the writable layer of an image.

use crate::world::image::{Image, Layer};
use crate::world::yard::{CommandResult, RunningCommand, program};
use crate::world::{Cluster, SMALL_JOB};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use tempfile::TempDir;

/// The job fields that select the node of [`add_isolating_node`].
const ON_ISOLATING_NODE: &str = "pool: private\nworkdir: /";

fn run(cluster: &Cluster, fields: &str, script: &str) -> CommandResult {
    let job_yaml = format!("shell: [/bin/sh, -ec]\ncommand: {}\n{fields}\n", Value::from(script));
    fs::write(cluster.home.work_dir().join("job.yaml"), job_yaml).expect("a file can be written");
    cluster.yard(&[&["run", "job.yaml"][..], &SMALL_JOB].concat()).run_ok()
}

/// Downloads a directory of a job, and returns the sorted paths of its files.
fn download(cluster: &Cluster, source: &str) -> String {
    let destination = tempfile::tempdir().expect("a directory can be created");
    let path = destination.path().join("got").display().to_string();
    cluster.yard(&["files", "get", source, &path]).run_ok();
    let listing = crate::world::image::run_tool("find", &[&path, "-type", "f", "-printf", "%P\n"]);
    let mut paths: Vec<_> = listing.lines().collect();
    paths.sort_unstable();
    paths.join(" ")
}

/// Adds a node that runs jobs as `nobody`, each with a private `/tmp`. Neither its directory nor
/// its program may be in `/tmp`.
fn add_isolating_node(cluster: &Cluster) -> (RunningCommand, TempDir) {
    let directory = tempfile::tempdir_in("/var/lib").expect("a directory can be created");
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o755)).expect("the test owns it");
    let path = |name: &str| directory.path().join(name).display().to_string();
    let (config_file, yard) = (path("agent.toml"), path("yard"));
    let config = format!(
        "directory = {:?}\naddress = \"127.0.0.1\"\ncgroup = \"none\"\nlisten = \"none\"\n",
        path("agent")
    );
    fs::write(&config_file, config).expect("a file can be written");
    let copy = |_| fs::copy(program(), &yard).map(drop);
    fs::hard_link(program(), &yard).or_else(copy).expect("the program can be copied");
    cluster.yard(&["user", "set", "admin", "--unix", "nobody"]).run_ok();
    cluster.yard(&["pool", "create", "private", "--lease", "1m"]).run_ok();
    let token = cluster.yard(&["node", "invite", "--pool", "private"]).run_ok().stdout;
    let address = cluster.port.address();
    let join = ["agent", "join", &address, "-", "--name", "private", "--config", &config_file];
    cluster.yard(&join).input(&token).run_ok();
    let agent =
        cluster.yard::<&str>(&[]).with_argv(&[&yard, "agent", "run", "--config", &config_file]);
    (agent.spawn(), directory)
}

fn assert_files_next_to_an_output_are_kept(cluster: &Cluster, fields: &str) {
    let script = "cd $YARD_OUTPUT_M; echo 1 > a; mkdir ${PWD}_merged ${PWD}_empty
        echo w > ${PWD}_merged/w; rmdir $YARD_OUTPUT_O; ln -s /etc $YARD_OUTPUT_O
        echo > ../workdir";
    let result = run(cluster, &format!("{fields}\noutputs: [m, o]"), script);
    result.assert_stderr_has(&["2B in $YARD_OUTPUT_<NAME>/../m_merged/", "output o: empty"]);
    cluster.yard(&["files", "cat", "last:workdir/_outputs_m_merged/w"]).run_ok();
    cluster.yard(&["files", "cat", "last:workdir/_outputs_workdir.1"]).run_ok();
    assert_eq!(download(cluster, "last:m"), "a");
    let outputs = cluster.json(&["show", "last"])["outputs"].clone();
    assert_eq!(outputs.as_array().map(Vec::len), Some(2), "{outputs}");
}

#[test]
fn files_next_to_an_output_or_in_an_input_are_kept() {
    let cluster = Cluster::start(1);
    assert_files_next_to_an_output_are_kept(&cluster, "");
    let input = "inputs: {base: '0:m'}";
    let reader = run(&cluster, input, "cat $YARD_INPUT_BASE/a; chmod 400 $YARD_INPUT_BASE/a");
    assert!(!reader.stderr.contains("warning"), "{reader}");
    let writer = run(&cluster, input, "echo tuned > ${YARD_INPUT_BASE}_tuned");
    writer.assert_stderr_has(&["6B in the input base/"]);
    assert_eq!(download(&cluster, "last:workdir"), "_inputs_base/m_tuned");
}

#[yard_test::needs("root")]
#[test]
fn a_job_of_another_account_can_write_next_to_its_output_as_root() {
    let cluster = Cluster::start(1);
    let (_agent, directory) = add_isolating_node(&cluster);
    assert_files_next_to_an_output_are_kept(&cluster, ON_ISOLATING_NODE);
    let outputs = directory.path().join("agent/logs/0/0.1/outputs");
    let owner = |path: &Path| path.symlink_metadata().expect("the path exists").uid();
    assert_eq!((owner(&outputs), owner(&outputs.join("o"))), (0, 65_534));
    assert!(!outputs.join("o").is_symlink());
}

#[yard_test::needs("root")]
#[test]
fn files_saved_by_name_in_a_private_tmp_are_kept_as_root() {
    let cluster = Cluster::start(1);
    let (_agent, directory) = add_isolating_node(&cluster);
    let fields =
        format!("{ON_ISOLATING_NODE}\nprepare: touch /tmp/built\nenv: {{HF_HOME: /tmp/hf/}}");
    let temporary_files = "mktemp; mkdir /tmp/hf; mkfifo /tmp/pipe
        touch /tmp/hf/token /tmp/.lock $YARD_JOB_TEMP/a /dev/shm/a";
    let result = run(&cluster, &fields, temporary_files);
    assert!(!result.stderr.contains("warning"), "{result}");

    let script = format!(
        "{temporary_files}; mkdir -m 750 /tmp/clm; echo model > /tmp/clm/w; touch -d @1000 /tmp/clm"
    );
    let result = run(&cluster, &fields, &script);
    result.assert_stderr_has(&["wrote 6B in /tmp/clm/, which is not an output", "get 1:workdir"]);
    assert_eq!(download(&cluster, "1:workdir"), "_tmp_clm/w");
    let kept = directory.path().join("agent/logs/1/0.1/outputs/workdir/_tmp_clm");
    let kept = kept.metadata().expect("the node keeps the directory");
    assert_eq!((kept.mode() & 0o777, kept.mtime()), (0o750, 1_000));

    // These tasks are short, so the node receives them in chains.
    let fields = format!("{ON_ISOLATING_NODE}\narray: {{indices: '0-15', max_running: 1}}");
    let script =
        "test ! -e /tmp/w; case $YARD_TASK_INDEX in 9|10) echo $YARD_TASK_INDEX > /tmp/w; esac";
    let result = run(&cluster, &fields, script);
    result.assert_stderr_has(&["task 9 wrote 2B in /tmp/w", "task 10 wrote 3B in /tmp/w"]);
    assert_eq!(result.stderr.matches("warning").count(), 2, "{result}");
}

#[yard_test::needs("root")]
#[test]
fn a_job_with_code_keeps_its_files_in_an_image_as_root() {
    let cluster = Cluster::start(1);
    let layer = ["opt", "opt/env", "opt/env/bin", "opt/env/lib"]
        .into_iter()
        .fold(Layer::new(), |layer, path| layer.directory(path, 0o755));
    let config = json!({"Env": ["PATH=/opt/env/bin:/bin"]});
    let image = Image::busybox().with_layer(layer).with_config(config);
    let reference = image.write_layout(&cluster.home.path("layout"));
    let fields =
        format!("image: {{ref: '{reference}', root: true}}\ncode: .\nprepare: touch /built");
    let script = "for file in ~/runs/model.pt /workspace/out/model.pt /opt/ml/model.pt /tmp/m/w \
        ~/.netrc ~/.local/lib/a.py /opt/env/lib/a.py /opt/env/bin/a /usr/lib/a.so $TMPDIR/a
        do mkdir -p $(dirname $file); echo x > $file; done";
    let result = run(&cluster, &fields, script);
    result.assert_stderr_has(&["2B in ~/runs/", "2B in /opt/", "2B in /workspace/"]);
    assert_eq!(
        download(&cluster, "last:workdir"),
        "_home_runs/model.pt _image_opt/ml/model.pt _image_workspace/out/model.pt _tmp_m/w"
    );
}

#[test]
fn entries_that_a_download_would_omit_are_reported_when_the_job_finishes() {
    let cluster = Cluster::start(1);
    let script = r"cd $YARD_OUTPUT_A; echo w >$TMPDIR/w; ln -s $TMPDIR/w w; ln -s $PWD/w inside
        echo x >$YARD_OUTPUT_B/$(printf 'caf\351')";
    let result = run(&cluster, "code: .\noutputs: [a, b]", script);
    result.assert_stderr_has(&[
        "leave the output are not kept: w\n",
        "not UTF-8 cannot be downloaded",
    ]);
}
