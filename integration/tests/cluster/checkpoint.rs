//! `yard checkpoint`: which processes receive the signal, and the request file that comes with it.

use crate::world::process::await_pids;
use crate::world::{Cluster, await_true};
use std::fs;

/// A shell script with two commands. The first is an inner shell that handles the checkpoint signal
/// and exits. The outer shell must survive to run the second.
const NESTED_SHELL_SCRIPT: &str = "sh -c 'trap \"echo worker; exit\" USR1; \
    echo $$ > $SHARED_DIR/shell.pid; while :; do sleep 0.05; done'\n\
                     echo after";

/// A program that waits for two checkpoint requests, and saves the contents of the request file
/// each time. Its two child processes do not handle the signal, and would die if they received it.
const PYTHON_SCRIPT_WITH_CHILDREN: &str = r#"
import os, signal, sys
shared_dir, request = os.environ["SHARED_DIR"], os.environ["YARD_CHECKPOINT_REQUEST"]
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
pids = []
for _ in range(2):
    pid = os.fork()
    if pid == 0:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])
        signal.pause()
        os._exit(9)
    pids.append(pid)
open(shared_dir + "/python.pid", "w").write(str(os.getpid()) + "\n")
for step in range(2):
    signal.sigwait([signal.SIGUSR1])
    text = open(request).read()
    os.remove(request)
    assert all(os.waitpid(pid, os.WNOHANG) == (0, 0) for pid in pids)
    open(f"{shared_dir}/saved{step}", "w").write(text)
for pid in pids:
    os.kill(pid, signal.SIGKILL)
"#;

#[test]
fn checkpoint_request_writes_the_file_and_signals_only_processes_that_handle_it() {
    let cluster = Cluster::start(1);
    let shared_dir = cluster.home.path("shared");
    fs::create_dir(&shared_dir).expect("the disk has free space");
    let shared_dir_env = format!("SHARED_DIR={}", shared_dir.display());
    let submit = |args: &[&str]| {
        let checkpoint_flags = ["--set", "checkpoint.dir=/c", "--set", "checkpoint.signal=USR1"];
        cluster.submit(&[&checkpoint_flags, &["--env", &shared_dir_env, "--"][..], args].concat())
    };
    let shell_job = submit(&["bash", "-c", NESTED_SHELL_SCRIPT]);
    let python_job = submit(&["python3", "-c", PYTHON_SCRIPT_WITH_CHILDREN]);
    await_pids(&shared_dir.join("shell.pid"), 1);
    await_pids(&shared_dir.join("python.pid"), 1);
    for saved_file in ["saved0", "saved1"] {
        let result = cluster.yard(&["checkpoint", &python_job.to_string()]).run_ok();
        assert!(result.stderr.contains("requested a checkpoint from 1 rank on 1 node"), "{result}");
        // The request file contains the reason for the request: `user`.
        await_true("the request is saved", || {
            fs::read_to_string(shared_dir.join(saved_file)).is_ok_and(|text| text == "user\n")
        });
    }
    assert_eq!(cluster.wait(python_job), 0);
    cluster.yard(&["checkpoint", &shell_job.to_string()]).run_ok();
    assert_eq!(cluster.wait(shell_job), 0);
    assert_eq!(cluster.yard(&["logs", &shell_job.to_string()]).run_ok().stdout, "worker\nafter\n");
    // A request fails for a finished job, and for a job without a `checkpoint` field.
    cluster.yard(&["checkpoint", &shell_job.to_string()]).run_expecting(1);
    let job_without_checkpoints = cluster.submit(&[
        "--env",
        &shared_dir_env,
        "--",
        "sh",
        "-c",
        "echo $$ > $SHARED_DIR/sleeper.pid; sleep 1000",
    ]);
    await_pids(&shared_dir.join("sleeper.pid"), 1);
    let result =
        cluster.yard(&["checkpoint", &job_without_checkpoints.to_string()]).run_expecting(1);
    assert!(
        result
            .assert_stderr_has(&["checkpoint: {mode: published}"])
            .stderr
            .contains("cannot request a checkpoint on")
    );
}
