//! The environment of ranks in an image: they have no privileges, and all job features work as they
//! do without an image.

use super::{JobRunner, directory_entries};
use crate::exit_code;
use crate::world::gate::Gate;
use crate::world::image::{Image, Layer};
use crate::world::{Cluster, await_true, create_private_dir};
use std::fs;

/// A shell command that prints a process's capability sets and its `NoNewPrivs` flag.
pub(super) const PRINT_PRIVILEGES_SCRIPT: &str =
    "grep -E '^(Cap(Prm|Eff|Amb)|NoNewPrivs)' /proc/self/status | cut -f 2 | tr -s 0 | xargs";
/// The output of that command for a process that has no capabilities and cannot gain any.
pub(super) const NO_PRIVILEGES_OUTPUT: &str = "0 0 0 1";

/// Starts a cluster, and writes an image as an OCI layout. The image's file `/name` contains
/// `inside`. Returns the cluster and the image's reference.
fn start_with_image() -> (Cluster, String) {
    let cluster = Cluster::start(1);
    let reference = Image::busybox_with_name("inside").write_layout(&cluster.home.path("layout"));
    (cluster, reference)
}

#[test]
fn ranks_have_no_privileges_and_see_only_the_required_parts_of_the_node() {
    let (cluster, reference) = start_with_image();
    let jobs = JobRunner(&cluster.home);
    let image_field = format!("image: '{reference}'");
    assert_eq!(
        jobs.run(&image_field, &format!("id -u; {PRINT_PRIVILEGES_SCRIPT}")),
        format!("0\n{NO_PRIVILEGES_OUTPUT}\n")
    );
    let expected_devices =
        "fd full null ptmx pts random shm stderr stdin stdout tty urandom zero\n";
    assert_eq!(
        jobs.run(&image_field, "ls /dev | xargs; head -c 1 /dev/zero >/dev/null"),
        expected_devices
    );
    let print_mount_options =
        "for at in /sys /proc/sys; do grep \" $at \" /proc/mounts | tail -n 1; done";
    assert_eq!(jobs.run(&image_field, print_mount_options).matches(" ro,").count(), 2);
    let layout = cluster.home.path("layout");
    let coordinator_dir = cluster.dev_path("coordinator");
    let program_only_on_node = "/usr/bin/env";
    for hidden_path in [layout, coordinator_dir, program_only_on_node.into()] {
        jobs.run(&image_field, &format!("test ! -e {}", hidden_path.display()));
    }
    let network_namespace =
        fs::read_link("/proc/self/ns/net").expect("this process has a network namespace");
    let hosts_file = fs::read_to_string("/etc/hosts").expect("/etc/hosts exists");
    let stdout = jobs.run(&image_field, "readlink /proc/self/ns/net; cat /etc/hosts");
    assert_eq!(stdout.trim(), format!("{}\n{hosts_file}", network_namespace.display()).trim());

    let print_shm_size = "touch /dev/shm/a /tmp/a && df -m /dev/shm | awk 'NR == 2 { print $2 }'";
    assert_eq!(
        jobs.run(&image_field, print_shm_size),
        "32\n",
        "the default size is the job's memory"
    );
    let shm_size_image_field = format!("image: {{ref: '{reference}', shm_size: 8MiB}}");
    assert_eq!(jobs.run(&shm_size_image_field, print_shm_size), "8\n");
}

#[test]
fn code_secrets_inputs_outputs_and_prepare_work_in_an_image() {
    let (cluster, reference) = start_with_image();
    let jobs = JobRunner(&cluster.home);
    let work_dir = cluster.home.work_dir();
    let input_file = cluster.home.path("data/set");
    fs::write(work_dir.join("train.sh"), "echo code\n").expect("a file can be written");
    fs::write(&input_file, "input\n").expect("a file can be written");
    cluster.yard(&["secret", "set", "--workspace=default", "key"]).input("secret").run_ok();
    let fields = format!(
        "image: '{reference}'\ncode: .\nsecrets: {{FILE: key, VALUE: {{secret: key, as: env}}}}\n\
         inputs: {{set: {}}}\noutputs: [model]\nprepare: cp /name /prepared\n",
        input_file.display()
    );
    let script = "sh train.sh; echo $(cat $FILE) $VALUE | tr s S; cat $YARD_INPUT_SET /prepared; \
                  touch $YARD_JOB_TEMP/a && cp /name $YARD_OUTPUT_MODEL/weights";
    let job = jobs.submit(&fields, script);
    assert_eq!(jobs.await_success(&job), "code\nSecret Secret\ninput\ninside\n");
    assert_eq!(
        cluster.yard(&["files", "cat", &format!("{job}:model/weights")]).run_ok().stdout,
        "inside\n"
    );
    let fields = format!("image: '{reference}'\ninputs: {{model: '{job}:model'}}");
    assert_eq!(jobs.run(&fields, "cat $YARD_INPUT_MODEL/weights"), "inside\n");
}

#[test]
fn volumes_are_mounted_at_the_requested_paths_in_an_image() {
    let (cluster, reference) = start_with_image();
    let jobs = JobRunner(&cluster.home);
    let [volume_source, runs_mount_point, sets_mount_point] =
        ["disk", "runs", "sets"].map(|name| cluster.home.path(name));
    [&volume_source, &runs_mount_point, &sets_mount_point]
        .into_iter()
        .for_each(|directory| create_private_dir(directory));
    let source = volume_source.display().to_string();
    // `yard mount create` defines a volume.
    cluster.yard(&["mount", "create", "runs", "local", &source]).run_ok();
    cluster.yard(&["mount", "create", "sets", "local", &source, "--read-only"]).run_ok();
    let fields = format!(
        "image: '{reference}'\nenv: {{RUNS: {runs_mount_point:?}, SETS: {sets_mount_point:?}}}\n\
         mounts: [{{name: runs, path: {runs_mount_point:?}}}, \
         {{name: sets, path: {sets_mount_point:?}}}]"
    );
    let script = "cp /name $RUNS/a; cat $SETS/a; touch $SETS/b || echo read-only";
    assert_eq!(jobs.run(&fields, script), "inside\nread-only\n");
    assert_eq!(directory_entries(&volume_source), [volume_source.join("a")]);

    // The image itself may be stored on a volume.
    Image::busybox_with_name("shared").write_layout(&volume_source.join("layout"));
    let fields = fields.replace(&reference, &format!("oci:{}/layout", sets_mount_point.display()));
    assert_eq!(jobs.run(&fields, "cat /name"), "shared\n");
}

#[test]
fn checkpoint_reports_and_exec_and_the_disk_limit_work_in_an_image() {
    let (cluster, reference) = start_with_image();
    let jobs = JobRunner(&cluster.home);
    let gate = Gate::new(&cluster, "held");
    let checkpoint_dir = cluster.home.path("saved");
    fs::create_dir(&checkpoint_dir).expect("a directory can be created");
    let fields = format!(
        "image: '{reference}'\nworkdir: {}\ncheckpoint: {{dir: {}, mode: published}}",
        gate.directory().display(),
        checkpoint_dir.display()
    );
    let script = "echo written >/new; cp /name $YARD_CHECKPOINT_DIR/a; \
                  yard report --checkpoint a --step 7 --wait || exit 9";
    let job = jobs.submit(&fields, &format!("{script}; {}", gate.script()));
    gate.await_process_of_rank(0);
    assert_eq!(jobs.show_json(&job)["checkpoint"]["step"], 7);
    let exec_script = format!("cat /name /new; {PRINT_PRIVILEGES_SCRIPT}; exit 3");
    let result = cluster.yard(&["exec", &job, "--", "sh", "-c", &exec_script]).run_expecting(3);
    assert_eq!(result.stdout, format!("inside\nwritten\n{NO_PRIVILEGES_OUTPUT}\n"));
    // Without a command, `yard exec` runs the image's shell.
    assert_eq!(cluster.yard(&["exec", &job]).input("cat /name\n").run_ok().stdout, "inside\n");
    gate.open_with_exit_code(0);
    jobs.await_success(&job);

    let fields = format!("image: '{reference}'\nresources: {{disk: 4MiB}}");
    let job = jobs.submit(&fields, "head -c 8000000 /dev/zero >/large; sleep 1000");
    jobs.wait(&job);
    assert_eq!(jobs.show_json(&job)["cause"]["kind"], "DiskFull");
    // A shim keeps the writable layer in its directory `top`.
    await_true("the writable layer is removed", || {
        directory_entries(&cluster.dev_path("n1/shims"))
            .iter()
            .all(|shim| !shim.join("top").exists())
    });
}

#[test]
fn common_pitfalls_of_images_are_explained_or_handled() {
    let cluster = Cluster::start(1);
    let image = Image::busybox().with_config(serde_json::json!({"WorkingDir": "/app"}));
    let reference = image.write_layout(&cluster.home.path("layout"));
    let yard_with_image = |subcommand, args: &[&str]| {
        cluster.yard(&[&[subcommand, "--image", &reference], args].concat())
    };
    for failing_command in [&["--", "sh", "train.sh"][..], &["--", "false"]] {
        let result = yard_with_image("run", failing_command).run();
        assert_eq!(result.stderr.matches("ranks start in /app").count(), 1, "{result}");
    }
    let prepare_args = ["--set", "prepare=echo a", "--", "true"];
    yard_with_image("run", &prepare_args)
        .run_expecting(exit_code::JOB_WITHOUT_EXIT_CODE)
        .assert_stderr_has(&["the image has no bash"]);
    yard_with_image("run", &[&["--set", "shell=[/bin/sh, -c]"], &prepare_args[..]].concat())
        .run_ok();

    let job =
        yard_with_image("submit", &["--", "sleep", "1000"]).run_ok().stdout.trim().to_string();
    let exec = |args: &[&str]| cluster.yard(&[&["exec", &job], args].concat()).run();
    await_true("the job runs", || exec(&["--", "true"]).exit_code == 0);
    assert_eq!(exec(&["--", "echo a | cat"]).stdout, "a\n");
    let result = exec(&["--pty", "--", "tty && : <>/dev/ptmx"]);
    assert!(result.exit_code == 0 && result.stdout.starts_with("/dev/pts/"), "{result}");
    cluster.yard(&["cancel", &job]).run_ok();
}

#[test]
fn metrics_are_reported_and_read_from_files_in_an_image() {
    let (cluster, reference) = start_with_image();
    let jobs = JobRunner(&cluster.home);
    for file in ["/m.jsonl", "/tmp/m.jsonl"] {
        let fields = format!("image: '{reference}'\nmetrics: {{file: {file}}}");
        let job =
            jobs.submit(&fields, &format!("yard report a=1 --step=4 && echo {{b:2}} >{file}"));
        jobs.await_success(&job);
        assert_eq!(jobs.show_json(&job)["metrics"], serde_json::json!({"a": 1.0, "b": 2.0}));
    }
}

#[test]
fn a_batch_worker_runs_in_an_image() {
    let (cluster, reference) = start_with_image();
    let jobs = JobRunner(&cluster.home);
    let work_dir = cluster.home.work_dir();
    std::fs::write(work_dir.join("in.txt"), "a").unwrap();
    let batch_fields = "code: .\nbatch: {items: in.txt, output: out}";
    let script = r#"read line; echo '{"id": 1, "results": [7]}'"#;
    jobs.await_success(&jobs.submit(&format!("image: '{reference}'\n{batch_fields}"), script));
    let results = std::fs::read_to_string(work_dir.join("out/results.jsonl")).unwrap();
    assert_eq!(results, "{\"item\":\"a\",\"result\":7}\n");

    let fields = format!("image: '{reference}'\ncode: .\nbatch: {{items: in.txt}}");
    let job = jobs.submit(&fields, script);
    jobs.await_success(&job);
    let location = format!("{job}:results/results.jsonl");
    assert_eq!(cluster.yard(&["files", "cat", &location]).run_ok().stdout, results);
}

#[test]
fn models_and_kernels_are_cached_between_jobs_unless_the_image_has_its_own() {
    let (cluster, reference) = start_with_image();
    let jobs = JobRunner(&cluster.home);
    let append_to = |directories: &str| {
        format!(
            "for d in {directories}; do mkdir -p $d; echo x >> $d/f; wc -l < $d/f; done | xargs"
        )
    };
    let in_image = append_to("~/.cache/huggingface/hub $TORCHINDUCTOR_CACHE_DIR $TRITON_CACHE_DIR");
    for count in 1..=2 {
        let counts = jobs.run(&format!("image: '{reference}'"), &in_image);
        assert_eq!(counts, format!("{count} {count} {count}\n"));
        assert_eq!(jobs.run("", &append_to("$TORCHINDUCTOR_CACHE_DIR")), format!("{count}\n"));
    }
    let layer = Layer::new().file("root/.cache/huggingface/hub/f", 0o644, "baked");
    let config = serde_json::json!({"Env": ["TORCHINDUCTOR_CACHE_DIR=/own"]});
    let image = Image::busybox().with_layer(layer).with_config(config);
    let fields = format!("image: '{}'", image.write_layout(&cluster.home.path("baked")));
    let script = "echo $(cat ~/.cache/huggingface/hub/f) $TORCHINDUCTOR_CACHE_DIR";
    assert_eq!(jobs.run(&fields, script), "baked /own\n");
}
