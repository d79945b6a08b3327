//! Submission: a job gets the user's parameters, script, working directory and virtual environment
//! as intended.

use crate::exit_code;
use crate::world::{Cluster, SMALL_JOB};
use std::fs;
use std::os::unix::fs::PermissionsExt;

#[test]
fn parameters_are_not_evaluated_and_a_crlf_script_and_a_relative_workdir_work() {
    let cluster = Cluster::start(1);
    let work_dir = cluster.home.work_dir();
    let write_file = |name: &str, text: &str| {
        fs::write(work_dir.join(name), text).expect("the test's home is writable")
    };
    let read_file = |name: &str| fs::read_to_string(work_dir.join(name)).unwrap_or_default();

    // The shell does not evaluate a parameter's value.
    write_file("names.csv", "name\n$(echo X)\n");
    let script = "echo \"${YARD_PARAM_NAME}\" > value.txt";
    let job_args = ["--each", "names.csv", "--", "bash", "-c", script];
    cluster.yard(&[&["run"][..], &SMALL_JOB, &job_args].concat()).run_ok();
    assert_eq!(read_file("value.txt"), "$(echo X)\n");

    // A script with a byte order mark and CRLF line endings, as an editor on Windows saves it.
    write_file(
        "a.sh",
        "\u{feff}#!/bin/bash\r\n#YARD resources.cpus=0.1\r\necho a > result.txt\r\n",
    );
    let result = cluster.yard(&["run", "a.sh"]).run_ok();
    assert_eq!((read_file("result.txt").as_str(), result.stdout.as_str()), ("a\n", ""), "{result}");

    // A relative working directory is resolved against the directory of the submission.
    fs::create_dir(work_dir.join("sub")).expect("the test's home is writable");
    let args = [&["run"][..], &SMALL_JOB, &["--workdir", "sub", "--", "pwd"]].concat();
    assert!(cluster.yard(&args).run_ok().stdout.ends_with("/sub\n"));
}

#[test]
fn unused_arguments_and_a_deleted_workdir_are_rejected_with_a_fix() {
    let cluster = Cluster::start(1);
    let work_dir = cluster.home.work_dir();
    // The command has several lines, and none of them uses the arguments.
    let job_yaml = "command: |\n  cd /tmp\n  echo hello\n";
    fs::write(work_dir.join("job.yaml"), job_yaml).expect("the test's home is writable");
    let result =
        cluster.yard(&["run", "job.yaml", "--", "--lr", "0.1"]).run_expecting(exit_code::USAGE);
    result.assert_stderr_has(&["none of them uses its arguments: --lr 0.1", "echo hello \"$@\""]);

    let deleted_dir_wrapper =
        ["sh", "-c", "mkdir gone && cd gone && rmdir ../gone && exec \"$@\"", "sh"];
    let result = cluster
        .yard(&["submit", "--", "true"])
        .wrapped_in(&deleted_dir_wrapper)
        .run_expecting(exit_code::USAGE);
    result.assert_stderr_has(&["was removed", "--workdir"]);
    let args = ["submit", "--workdir", "/", "--", "true"];
    cluster.yard(&args).wrapped_in(&deleted_dir_wrapper).run_ok();
}

#[test]
fn job_uses_the_active_virtual_environment() {
    let cluster = Cluster::start(1);
    let venv = cluster.home.path("venv");
    let bin_dir = cluster.home.path("venv/bin");
    fs::create_dir_all(&bin_dir).expect("the test's home is writable");
    fs::write(bin_dir.join("mine"), "#!/bin/sh\necho mine\n").expect("the test's home is writable");
    let mode = fs::Permissions::from_mode(0o755);
    fs::set_permissions(bin_dir.join("mine"), mode).expect("the test owns the file");
    let args = [&["run"][..], &SMALL_JOB, &["--", "mine"]].concat();
    let result = cluster.yard(&args).env("VIRTUAL_ENV", &venv).run_ok();
    assert_eq!(
        (result.stdout.as_str(), result.stderr.contains("virtual")),
        ("mine\n", false),
        "{result}"
    );

    // If the node lacks the virtual environment, its own Python does not run instead.
    let args = [&["run"][..], &SMALL_JOB, &["--", "python3", "-c", "print('ran')"]].concat();
    let result = cluster.yard(&args).env("VIRTUAL_ENV", &venv.join("other")).run_expecting(1);
    result.assert_stderr_has(&["yard: error: the virtual environment", "is not on node n1"]);
    assert_eq!(result.stdout, "");
    // Job ids start at 0.
    let second_job_id = "1";
    let why = cluster.yard(&["why", second_job_id]).run_ok();
    assert!(why.stdout.contains("is not on node n1"), "{why}");
}
