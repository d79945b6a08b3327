//! The forms of a job's command: argument lists, shell lines and script files.

use crate::machine::harness::{
    FIRST_TASK, ONE_HOUR_MS, TestNode, assignment_id, desired_entry, eventually, read_log,
    single_task_chain,
};
use std::os::unix::fs::PermissionsExt;
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_common::ExitCause;
use yard_core::agent::DesiredPhase;

/// Runs a job that must succeed, and returns the stdout of rank 0.
async fn run_and_read_stdout(yaml: &str) -> String {
    let mut node = TestNode::start().await;
    let allocation = 1;
    let cause = node.run_to_exit(allocation, yaml).await;
    let stderr = node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stderr);
    assert_eq!(cause, ExitCause::Exited(0), "{stderr}");
    node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout)
}

#[yard_test::needs("python3")]
#[tokio::test]
async fn a_sweep_parameter_value_is_never_executed() {
    let sweep_yaml = "sweep: { name: ['$(echo X)\"; echo Y; \"'] }\n";
    let parameter_value = "$(echo X)\"; echo Y; \"\n";
    for command in [
        r#"[bash, -c, 'echo "${YARD_PARAM_NAME}"']"#,
        r#"[env, A=b, /bin/sh, -ec, 'echo "${YARD_PARAM_NAME}"']"#,
        r#"[bash, -c, 'echo "$1"', x, '${YARD_PARAM_NAME}']"#,
        r#"[/usr/bin/python3, -c, 'import os; print(os.environ["YARD_PARAM_NAME"])']"#,
        r#"[awk, 'BEGIN { print ENVIRON["YARD_PARAM_NAME"] }']"#,
        r#"[echo, '${YARD_PARAM_NAME}']"#,
    ] {
        assert_eq!(
            run_and_read_stdout(&format!("{sweep_yaml}command: {command}")).await,
            parameter_value,
            "{command}"
        );
    }
    let prepare_yaml = "prepare: [bash, -c, 'echo \"${YARD_PARAM_NAME}\" > $YARD_JOB_TEMP/p']\n";
    assert_eq!(
        run_and_read_stdout(&format!("{sweep_yaml}{prepare_yaml}command: cat $YARD_JOB_TEMP/p"))
            .await,
        parameter_value
    );
}

/// A job whose Python script imports a module from the working directory. Its `multiprocessing`
/// workers import the script again.
const MULTIPROCESSING_JOB_YAML: &str = r#"shell: [/usr/bin/env, python3, -c]
command: |
  #!/usr/bin/env python3
  import multiprocessing, os, sys
  import helper

  def work(number):
      return helper.twice(number)

  if __name__ == "__main__":
      with multiprocessing.get_context("spawn").Pool(1) as pool:
          print(pool.map(work, [1, 2]), os.path.basename(__file__), sys.argv[1:])
"#;

#[yard_test::needs("python3")]
#[tokio::test]
async fn a_python_script_runs_from_a_file_and_imports_from_the_workdir() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("helper.py"), "def twice(x):\n  return 2 * x\n").unwrap();
    let workdir = directory.path().display();
    let yaml =
        format!("name: train\nworkdir: {workdir}\nargs: [--lr, '3']\n{MULTIPROCESSING_JOB_YAML}");
    assert_eq!(run_and_read_stdout(&yaml).await, "[2, 4] train.py ['--lr', '3']\n");
}

#[yard_test::needs("python3")]
#[tokio::test]
async fn a_job_named_prepare_does_not_collide_with_its_prepare_script() {
    let python_yaml = "shell: [/usr/bin/env, python3, -c]\nname: prepare\n";
    let prepare_yaml = "prepare: |\n  import os\n  print('before')\n";
    let command_yaml = "command: |\n  import os\n  print(os.path.basename(__file__))\n";
    assert_eq!(
        run_and_read_stdout(&format!("{python_yaml}{prepare_yaml}{command_yaml}")).await,
        "prepare.py\n"
    );
}

#[tokio::test]
async fn only_the_job_user_can_read_a_script() {
    let yaml = "name: train\ncommand: |\n  #!/bin/bash\n  [ \"${BASH_SOURCE[0]}\" = \"$0\" ] && \
                echo \"$0\"\n  stat -c '%a %u' \"$0\"\n  id -u\n";
    let stdout = run_and_read_stdout(yaml).await;
    let lines: Vec<&str> = stdout.lines().collect();
    let [path, mode_and_owner, uid] = lines[..] else { panic!("{stdout}") };
    assert!(path.ends_with("/scripts/train.sh"), "{path}");
    assert_eq!(mode_and_owner, format!("500 {uid}"));
    assert!(!std::path::Path::new(path).exists(), "the script is deleted with the attempt");
}

#[tokio::test]
async fn a_script_may_exceed_the_size_limit_of_an_argument() {
    let filler = "  # a comment as padding.\n".repeat(7_000);
    for first_line in ["#!/bin/bash", ":"] {
        let yaml = format!("command: |\n  {first_line}\n{filler}  echo \"end $1\"\nargs: [x]");
        assert_eq!(run_and_read_stdout(&yaml).await, "end x\n");
    }
}

/// A job whose script waits for a long-running child. The child prints `ready` when it starts to
/// wait for SIGTERM, and `saved` when it receives that signal.
const SAVE_ON_SIGTERM_JOB_YAML: &str = "command: |\n  #!/bin/bash\n  cd /\n  \
    /usr/bin/python3 -u -c '\n  \
    import signal\n  signals = [signal.SIGTERM]\n  \
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)\n  print(\"ready\")\n  \
    signal.sigwait(signals)\n  print(\"saved\")\n  \
    '\n  echo never\n";

/// The script's shell is the main process, and SIGTERM kills it immediately. Its child must still
/// have time to save.
#[yard_test::needs("python3")]
#[tokio::test]
async fn the_child_of_a_script_gets_the_grace_period() {
    let mut node = TestNode::start().await;
    let allocation = 1;
    node.start_job(allocation, SAVE_ON_SIGTERM_JOB_YAML).await;
    node.wait_until(|reports| reports.started_count(assignment_id(allocation)) == 1).await;
    let data_dir = node.data_dir.path().to_path_buf();
    let read_stdout = || read_log(&data_dir, FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout);
    eventually("the child runs", || read_stdout() == "ready\n");
    let stop = DesiredPhase::Stop { cause: ExitCause::Preempted, grace_ms: ONE_HOUR_MS };
    node.send_desired_set(vec![desired_entry(allocation, single_task_chain(), stop)], Vec::new())
        .await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(allocation))).await;
    assert_eq!(read_stdout(), "ready\nsaved\n");
}

#[tokio::test]
async fn windows_line_endings_are_normalized() {
    let directory = tempfile::tempdir().unwrap();
    let workdir = directory.path().display();
    let yaml = format!(
        "workdir: {workdir}\nprepare: \"echo a > a.txt\\r\\n\"\n\
         command: \"\\uFEFF#!/bin/bash\\r\\necho b > b.txt\\r\\nls\\r\\n\""
    );
    assert_eq!(run_and_read_stdout(&yaml).await, "a.txt\nb.txt\n");
    // Also check that the default umask, `0022`, applies to the job's files.
    let mode = std::fs::metadata(directory.path().join("a.txt")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o644);
}
