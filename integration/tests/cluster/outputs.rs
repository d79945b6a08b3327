//! Nothing that a job produces is lost silently: outputs below the working directory, undeclared
//! files, and copies on coordinators.
//!
//! The suffix `_as_root` is not part of what a test asserts: it marks a test that root must run.

use crate::multi_host::hosts::MultiHostCluster;
use crate::world::gate::Gate;
use crate::world::image::Image;
use crate::world::yard::YardCommand;
use crate::world::{COORDINATOR, Cluster, SMALL_JOB, await_true};
use serde_json::{Value, json};
use std::fs;

/// Writes a small job file with `fields` and `script`, and builds `yard SUBCOMMAND` for it.
fn yard_with_job_file(
    cluster: &Cluster,
    subcommand: &str,
    fields: &str,
    script: &str,
) -> YardCommand {
    let job_yaml = format!("shell: [/bin/sh, -ec]\ncommand: {}\n{fields}\n", Value::from(script));
    fs::write(cluster.home.work_dir().join("job.yaml"), job_yaml).expect("a file can be written");
    cluster.yard(&[&[subcommand, "job.yaml"][..], &SMALL_JOB].concat())
}

/// Returns the stdout of `yard files cat`. `job_path` has the form `JOB:PATH`.
fn files_cat(cluster: &Cluster, job_path: &str) -> String {
    cluster.yard(&["files", "cat", job_path]).run_ok().stdout
}

/// Returns the number of coordinator copies of the last job's first output.
fn copy_count(cluster: &Cluster) -> Value {
    cluster.json(&["show", "last"])["outputs"][0]["copies"].clone()
}

#[test]
fn paths_below_the_working_directory_are_outputs() {
    let cluster = Cluster::start(1);
    let workdir = cluster.home.work_dir();
    fs::write(workdir.join("old.bin"), "old").expect("a file can be written");
    let fields = "code: .\noutputs: {model: {path: ./out/}, best: {path: out/best}, \
                  score: {path: a/score.txt}, last: {path: latest}, old: {path: old.bin}, \
                  none: {path: missing}}";
    let script = "test ! -e out; test $YARD_OUTPUT_MODEL = $PWD/out; mkdir -p tmp/best a runs/7; \
                  echo w > tmp/best/w; mv tmp out; echo 9 > a/score.txt; \
                  echo 7 > runs/7/w; ln -s runs/7 latest; exit 3";
    let result = yard_with_job_file(&cluster, "run", fields, script).run_expecting(3);
    result.assert_stderr_has(&["output none: empty: the job wrote nothing to missing"]);
    result.assert_stderr_has(&["outputs.old: files in old.bin are uploaded with the code"]);
    result.assert_stderr_has(&["output old: on n1: the job did not write to old.bin"]);
    assert!(
        !result.stderr.contains("output model") && !result.stderr.contains("workdir"),
        "{result}"
    );
    let paths = ["model/best/w", "best/w", "score/score.txt", "last/w"];
    // `last:` selects the last job. The job also has an output named `last`.
    let contents = paths.map(|path| files_cat(&cluster, &format!("last:{path}")));
    assert_eq!(contents, ["w\n", "w\n", "9\n", "7\n"]);

    // Without `code`, the working directory is the user's own, so its files stay in place.
    yard_with_job_file(
        &cluster,
        "run",
        "outputs: {model: {path: out}}",
        "mkdir out; echo w > out/w",
    )
    .run_ok();
    assert_eq!(
        (files_cat(&cluster, "last:model/w"), workdir.join("out/w").exists()),
        ("w\n".into(), true)
    );
    yard_with_job_file(&cluster, "run", "outputs: {model: out}", "true")
        .run()
        .assert_stderr_has(&["{path: out}"]);

    let fields = format!("outputs: {{model: {{path: {}}}}}", workdir.join("old.bin/m").display());
    let failure = yard_with_job_file(&cluster, "run", &fields, "true").run();
    failure.assert_stderr_has(&[
        "PrepareFailed(Setup)",
        "outputs.model: cannot create",
        "old.bin/m",
    ]);
}

#[test]
fn undeclared_files_and_empty_outputs_are_reported() {
    let cluster = Cluster::start(1);
    let script = "mkdir out __pycache__; head -c 5242880 /dev/zero > out/w; echo > __pycache__/a";
    let result = yard_with_job_file(&cluster, "run", "code: .\noutputs: [out]", script).run_ok();
    let undeclared_warning = "the job wrote 5MiB in out/, which is not an output";
    let expected_warnings =
        ["empty: the job wrote nothing to $YARD_OUTPUT_OUT", undeclared_warning, "get 0:workdir"];
    result.assert_stderr_has(&expected_warnings);
    let wait_result = cluster.yard(&["wait", "last"]).run_ok();
    wait_result.assert_stderr_has(&expected_warnings);
    assert_eq!(wait_result.stdout, "");
    let show_result = cluster.yard(&["show", "last"]).run_ok();
    assert!(
        expected_warnings.iter().all(|text| show_result.stdout.contains(text)),
        "{show_result}"
    );
    cluster.yard(&["files", "get", "0:workdir", "../got"]).run_ok();
    let size =
        cluster.home.work_dir().join("../got/out/w").metadata().map(|metadata| metadata.len());
    assert_eq!(size.ok(), Some(5 << 20));

    let job_without_new_files = yard_with_job_file(
        &cluster,
        "run",
        "code: .\nprepare: touch built; sleep 0.05",
        "touch *.yaml",
    );
    assert!(!job_without_new_files.run_ok().stderr.contains("warning"));
    assert!(!cluster.dev_path("n1").join("logs/1/0.1/outputs").exists());

    // The undeclared files of a failed attempt are reported even if a later attempt succeeds.
    let fields = "code: .\nretry: {user: 1, backoff: 10ms}";
    let result = yard_with_job_file(
        &cluster,
        "run",
        fields,
        "[ $YARD_ATTEMPT = 2 ] || { echo x > dump; exit 1; }",
    )
    .run_ok();
    result
        .assert_stderr_has(&["attempt 1 wrote 2B in dump", "yard files get 2:workdir --attempt 1"]);

    let flags = SMALL_JOB.join(" ");
    let program = crate::world::yard::program();
    let command_line =
        format!("{} run --pty --code . {flags} -- cp job.yaml notes", program.display());
    let result = cluster
        .yard::<&str>(&[])
        .with_argv(&["script", "-qec", &command_line, "/dev/null"])
        .run_ok();
    assert!(result.stdout.contains("in notes, which is not an output"), "{result}");
}

#[test]
fn output_declared_by_path_is_separate_per_task_and_per_node() {
    let cluster = Cluster::start(2);
    let fields = "code: .\noutputs: {model: {path: w}}\narray: {indices: '3,5,8'}";
    let script = "if [ $YARD_TASK_INDEX = 5 ]; then echo x > v; else echo $YARD_TASK_INDEX > w; fi";
    let result = yard_with_job_file(&cluster, "run", fields, script).run_ok();
    result.assert_stderr_has(&[
        "output model: empty in task 5:",
        "2B in v",
        "yard files get '0[5]:workdir'",
    ]);
    assert_eq!(
        [files_cat(&cluster, "0[8]:model/w"), files_cat(&cluster, "0[5]:workdir/v")],
        ["8\n", "x\n"]
    );

    let fields = "code: .\noutputs: {model: {path: w}}\nnodes: 2";
    let result =
        yard_with_job_file(&cluster, "run", fields, "[ $YARD_NODE_RANK = 0 ] || echo 1 | tee w v")
            .run_ok();
    assert!(!result.stderr.contains("output model"), "{result}");
    let job_details = cluster.json(&["show", "last"]);
    let file_counts =
        job_details["outputs"].as_array().into_iter().flatten().map(|row| &row["files"]);
    assert_eq!(file_counts.collect::<Vec<_>>(), [0, 1]);
    cluster.yard(&["files", "get", "last:workdir", "../got"]).run_ok();
    assert!(cluster.home.work_dir().join("../got/v").exists());
}

#[test]
fn files_in_the_working_directory_of_an_image_are_collected_as_root() {
    let cluster = Cluster::start(1);
    let image = Image::busybox().with_config(json!({"WorkingDir": "/workspace"}));
    let image_field = format!("image: '{}'", image.write_layout(&cluster.home.path("layout")));
    for code_field in ["", "code: ."] {
        let fields = format!("{image_field}\n{code_field}\noutputs: {{model: {{path: out}}}}");
        let result =
            yard_with_job_file(&cluster, "run", &fields, "mkdir out; echo w > out/w; echo l > log")
                .run_ok();
        result.assert_stderr_has(&["the job wrote 2B in log, which is not an output"]);
        assert_eq!(
            files_cat(&cluster, "last:model/w") + &files_cat(&cluster, "last:workdir/log"),
            "w\nl\n"
        );
    }
}

#[test]
fn a_cancelled_job_keeps_an_output_that_is_too_large_to_copy() {
    let cluster = Cluster::start(1);
    cluster.restart_with_settings("evacuated_mib = 2\n");
    let gate = Gate::new(&cluster, "gate");
    let script = format!("truncate -s 300M w; {}", gate.script());
    let run_command =
        yard_with_job_file(&cluster, "run", "code: .\noutputs: {model: {path: w}}", &script)
            .spawn();
    gate.await_rank_starts(/* rank */ 0, /* count */ 1);
    cluster.yard(&["cancel", "last"]).run_ok();
    let result = run_command.wait();
    result.assert_stderr_has(&["output model is only on node n1: "]);
    assert!(!result.stderr.contains("cannot be read"), "{result}");
    assert!(!result.stderr.contains("cannot read"), "{result}");
}

#[test]
fn output_is_copied_even_if_the_job_ends_while_the_coordinator_is_down() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "gate");
    let script = format!("echo w > $YARD_OUTPUT_MODEL/w; {}", gate.script());
    yard_with_job_file(&cluster, "submit", "outputs: [model]", &script).run_ok();
    gate.await_rank_starts(/* rank */ 0, /* count */ 1);
    cluster.kill(COORDINATOR);
    gate.open_with_exit_code(0);
    let outputs_record = cluster.dev_path("n1").join("logs/0/0.1/.outputs");
    await_true("the first upload has failed", || {
        fs::read(&outputs_record)
            .is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains("cannot reach"))
    });
    cluster.start_stopped_daemons();
    let exit_code = cluster.wait(/* job */ 0);
    assert_eq!((exit_code, copy_count(&cluster)), (0, 1.into()));
}

#[test]
fn a_copy_that_was_refused_is_retried_after_the_agent_restarts() {
    let cluster = Cluster::start(1);
    // The coordinator cannot store copies while a regular file has the path of their directory.
    let copies_directory = cluster.dev_path(COORDINATOR).join("outputs");
    cluster.kill(COORDINATOR);
    let _ = fs::remove_dir_all(&copies_directory);
    fs::write(&copies_directory, "").expect("a file can be written");
    cluster.start_stopped_daemons();
    yard_with_job_file(&cluster, "submit", "outputs: [model]", "echo w > $YARD_OUTPUT_MODEL/w")
        .run_ok();
    await_true("the job waits", || {
        cluster.yard(&["why", "0"]).run().stdout.contains("cannot copy model")
    });
    cluster.kill("n1");
    fs::remove_file(&copies_directory).expect("the path exists");
    cluster.start_stopped_daemons();
    assert_eq!((cluster.wait(/* job */ 0), copy_count(&cluster)), (0, 1.into()));
    let copy_queue_directory = cluster.dev_path("n1").join("copy-queue");
    await_true("the queue is empty", || {
        copy_queue_directory.read_dir().is_ok_and(|entries| entries.count() == 0)
    });
}

#[test]
fn files_in_the_working_directory_survive_a_reboot_of_the_node_as_root() {
    let mut hosts = MultiHostCluster::start_with_short_lease(1);
    let gate = Gate::in_home(&hosts.home, "gate");
    let script = format!("echo w > w; echo l > log; sync -f .; {}", gate.script());
    let flags = ["submit", "--code", ".", "--set", "outputs={model: {path: w}}"];
    fs::write(hosts.home.work_dir().join("train.py"), "").expect("a file can be written");
    hosts.yard(&[&flags[..], &SMALL_JOB, &["--", "sh", "-c", &script]].concat()).run_ok();
    gate.await_rank_starts(/* rank */ 0, /* count */ 1);
    hosts.switch_host_off(1);
    hosts.switch_host_on(1);
    for (path, text) in [("0:model/w", "w\n"), ("0:workdir/log", "l\n")] {
        let cat_args = ["files", "cat", path, "--attempt", "1"];
        await_true("the file is collected", || hosts.yard(&cat_args).run().stdout == text);
    }
}

#[test]
fn an_input_from_a_rerun_of_only_some_array_tasks_is_rejected() {
    let cluster = Cluster::start(1);
    let marker = cluster.home.path("failed");
    // Task 1 fails if `mkdir` creates the marker, which happens only in its first run.
    let script =
        format!("echo 1 > $YARD_OUTPUT_R/r; test $YARD_TASK_INDEX = 0 || ! mkdir {marker:?}");
    yard_with_job_file(&cluster, "run", "name: sweep\narray: 0-1\noutputs: [r]", &script).run();
    yard_with_job_file(&cluster, "run", "name: sweep\narray: 1-1\noutputs: [r]", &script).run_ok();
    let rejection =
        yard_with_job_file(&cluster, "submit", "inputs: {all: 'sweep:r'}", "true").run();
    rejection.assert_stderr_has(&["has only 1 of the 2 tasks of job 0"]);
}
