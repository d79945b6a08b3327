//! Custom volumes, which a program on the node mounts, and the warnings about volumes that a user
//! gets at submission.

use super::await_volume_cleanup;
use crate::exit_code;
use crate::multi_host::hosts::MultiHostCluster;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

/// Mounts a tmpfs whose file `settings` lists the settings that the program received. The list is
/// complete before the mount appears, because jobs start as soon as it does. For the source `slow`,
/// the program first sleeps; for `broken`, it fails.
const MOUNT_PROGRAM: &str = r#"#!/bin/sh
[ "$YARD_VOLUME_SOURCE" != slow ] || sleep 15
[ "$YARD_VOLUME_SOURCE" != broken ] || { echo "no such thing: $YARD_VOLUME_SOURCE" >&2; exit 1; }
staged="$(dirname "$0")/staged"
mkdir -p "$staged" && mount -t tmpfs -o nosuid,nodev tmpfs "$staged" || exit 1
env | grep ^YARD_VOLUME_ | grep -v SECRET_FILE | sort >"$staged/settings"
cat "$YARD_VOLUME_SECRET_FILE" >>"$staged/settings"
mount --bind "$staged" "$1" && umount "$staged"
"#;

#[test]
fn custom_volumes_are_mounted_and_dry_runs_report_volume_problems() {
    let temp_dir = tempfile::tempdir().expect("a directory can be created");
    let program = temp_dir.path().join("mount-memory");
    fs::write(&program, MOUNT_PROGRAM).expect("a file can be written");
    fs::set_permissions(&program, Permissions::from_mode(0o755)).expect("the test owns the file");
    let settings = format!("volume_programs = [\"memory={}\"]\n", program.display());
    let cluster = MultiHostCluster::start_with_settings(/* host_count */ 1, &settings);
    cluster.yard(&["secret", "set", "--workspace=default", "key"]).input("open sesame").run_ok();
    let create_volume = |name: &str, source: &str, program: &str| {
        let program_option = format!("program={program}");
        let args =
            ["mount", "create", name, "custom", source, "--secret", "key", "-O", &program_option];
        cluster.yard(&[&args[..], &["-O", "cache=a b"]].concat()).run_ok();
    };
    create_volume("data", "some://where", "memory");
    create_volume("broken", "broken", "memory");
    let unconfigured_program = "juicefs";
    create_volume("other", "x", unconfigured_program);
    let job_yaml =
        |fields: &str| format!("resources: {{cpus: 0.1, memory: 64MiB}}\nretry: none\n{fields}\n");
    let reader_fields =
        "command: cat \"$YARD_JOB_MOUNT_ROOT/data/settings\"\nmounts: [{name: data, path: data}]";
    let result = cluster.yard_run_command(&job_yaml(reader_fields)).run_ok();
    assert_eq!(
        result.stdout,
        "YARD_VOLUME_GID=0\nYARD_VOLUME_OPTION_cache=a b\nYARD_VOLUME_READ_ONLY=false\n\
         YARD_VOLUME_SOURCE=some://where\nYARD_VOLUME_UID=0\nopen sesame"
    );
    let broken_fields = "command: 'true'\nmounts: [{name: broken, path: data}]";
    cluster
        .yard_run_command(&job_yaml(broken_fields))
        .run_expecting(exit_code::JOB_WITHOUT_EXIT_CODE)
        .assert_stderr_has(&["PrepareFailed(Mount)", "no such thing: broken"]);
    await_volume_cleanup(&cluster, /* node_count */ 1, /* mount_daemons */ &[]);
    // A slow mount is not mistaken for a hung server: the node keeps accepting jobs.
    create_volume("slow", "slow", "memory");
    let mount_point = temp_dir.path().join("slow");
    fs::create_dir(&mount_point).expect("a directory can be created");
    let mount_point = mount_point.display();
    cluster.yard(&["pool", "set", "default", "--mount", &format!("slow:{mount_point}")]).run_ok();
    let result = cluster
        .yard_run_command(&job_yaml(&format!("command: grep SOURCE {mount_point}/settings")))
        .run_ok();
    assert_eq!(result.stdout.trim(), "YARD_VOLUME_SOURCE=slow");
    cluster.yard(&["pool", "set", "default", "--mount="]).run_ok();

    // A volume that no node can mount is reported at submission, with the fix.
    let dry_run = |text: &str| {
        fs::write(cluster.home.work_dir().join("dry.yaml"), text).expect("a file can be written");
        cluster.yard(&["submit", "--dry-run", "dry.yaml"]).run()
    };
    let missing_program =
        dry_run(&job_yaml("command: 'true'\nmounts: [{name: other, path: data}]"));
    missing_program.assert_stderr_has(&["mount.custom.juicefs", "volume_programs"]);
    // Outputs and checkpoints on an unsuitable volume are also reported at submission.
    cluster.yard(&["mount", "create", "fast", "tmpfs"]).run_ok();
    let storage_problem = dry_run(&job_yaml(
        "command: 'true'\noutputs: {model: {path: /data/m}}\n\
                         mounts: [{name: fast, path: /data}]",
    ));
    storage_problem
        .assert_stderr_has(&["outputs.model", "in memory, which is deleted with the attempt"]);
    cluster.yard(&["mount", "create", "sets", "s3", "sets", "--read-only"]).run_ok();
    let storage_problem = dry_run(&job_yaml(
        "command: 'true'\ncheckpoint: /data/run\n\
                         mounts: [{name: sets, path: /data}]",
    ));
    storage_problem.assert_stderr_has(&["checkpoint.dir", "that is read-only"]);
    cluster.yard(&["mount", "create", "runs", "s3", "runs"]).run_ok();
    let slow_rename = dry_run(&job_yaml(
        "command: 'true'\ncheckpoint: /data/run\n\
                          mounts: [{name: runs, path: /data}]",
    ));
    slow_rename.assert_stderr_has(&["checkpoint.dir", "a rename copies the whole file"]);
}
