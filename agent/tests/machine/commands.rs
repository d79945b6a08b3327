//! What ranks run: words, lines, and scripts as files.

use crate::machine::world::{LONG_MS, Node, eventually, id, one, output, wanted};
use std::os::unix::fs::PermissionsExt;
use yard_agent_base::logs::{Kind, Writer};
use yard_common::ExitCause;
use yard_core::agent::DesiredPhase;

/// What rank 0 wrote, of a job that succeeds.
async fn said(yaml: &str) -> String {
    let mut node = Node::start().await;
    let cause = node.end_of(1, yaml).await;
    let errors = node.output(0, Writer::Rank(0), Kind::Err);
    assert_eq!(cause, ExitCause::Exited(0), "{errors}");
    node.output(0, Writer::Rank(0), Kind::Out)
}

#[tokio::test]
async fn a_value_is_never_run() {
    let sweep = "sweep: { name: ['$(echo X)\"; echo Y; \"'] }\n";
    let value = "$(echo X)\"; echo Y; \"\n";
    for command in [
        r#"[bash, -c, 'echo "${YARD_PARAM_NAME}"']"#,
        r#"[env, A=b, /bin/sh, -ec, 'echo "${YARD_PARAM_NAME}"']"#,
        r#"[bash, -c, 'echo "$1"', x, '${YARD_PARAM_NAME}']"#,
        r#"[/usr/bin/python3, -c, 'import os; print(os.environ["YARD_PARAM_NAME"])']"#,
        r#"[awk, 'BEGIN { print ENVIRON["YARD_PARAM_NAME"] }']"#,
        r#"[echo, '${YARD_PARAM_NAME}']"#,
    ] {
        assert_eq!(said(&format!("{sweep}command: {command}")).await, value, "{command}");
    }
    let prepare = "prepare: [bash, -c, 'echo \"${YARD_PARAM_NAME}\" > $YARD_JOB_TEMP/p']\n";
    assert_eq!(said(&format!("{sweep}{prepare}command: cat $YARD_JOB_TEMP/p")).await, value);
}

const SPAWNS: &str = r#"shell: [/usr/bin/env, python3, -c]
command: |
  #!/usr/bin/env python3
  import multiprocessing, os, sys
  import beside

  def work(number):
      return beside.twice(number)

  if __name__ == "__main__":
      with multiprocessing.get_context("spawn").Pool(1) as pool:
          print(pool.map(work, [1, 2]), os.path.basename(__file__), sys.argv[1:])
"#;

#[tokio::test]
async fn a_script_of_python_has_a_file_and_finds_what_was_beside_it() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("beside.py"), "def twice(x):\n  return 2 * x\n").unwrap();
    let place = directory.path().display();
    let yaml = format!("name: train\nworkdir: {place}\nargs: [--lr, '3']\n{SPAWNS}");
    assert_eq!(said(&yaml).await, "[2, 4] train.py ['--lr', '3']\n");
}

#[tokio::test]
async fn a_job_may_be_called_as_what_runs_before_it() {
    let python = "shell: [/usr/bin/env, python3, -c]\nname: prepare\n";
    let prepare = "prepare: |\n  import os\n  print('before')\n";
    let command = "command: |\n  import os\n  print(os.path.basename(__file__))\n";
    assert_eq!(said(&format!("{python}{prepare}{command}")).await, "prepare.py\n");
}

#[tokio::test]
async fn a_script_is_a_file_of_its_user_alone() {
    let yaml = "name: train\ncommand: |\n  #!/bin/bash\n  [ \"${BASH_SOURCE[0]}\" = \"$0\" ] && \
                echo \"$0\"\n  stat -c '%a %u' \"$0\"\n  id -u\n";
    let out = said(yaml).await;
    let lines: Vec<&str> = out.lines().collect();
    let [path, found, own] = lines[..] else { panic!("{out}") };
    assert!(path.ends_with("/scripts/train.sh"), "{path}");
    assert_eq!(found, format!("500 {own}"));
    assert!(!std::path::Path::new(path).exists(), "it goes with the attempt");
}

#[tokio::test]
async fn a_script_may_be_longer_than_a_word_of_a_command() {
    let filler = "  # what was tried before\n".repeat(7_000);
    for first in ["#!/bin/bash", ":"] {
        let yaml = format!("command: |\n  {first}\n{filler}  echo \"end $1\"\nargs: [x]");
        assert_eq!(said(&yaml).await, "end x\n");
    }
}

/// A script whose last line runs for long, and saves something when it is told to.
const SAVES: &str = "command: |\n  #!/bin/bash\n  cd /\n  /usr/bin/python3 -u -c '\n  \
                     import signal\n  signals = [signal.SIGTERM]\n  \
                     signal.pthread_sigmask(signal.SIG_BLOCK, signals)\n  print(\"on\")\n  \
                     signal.sigwait(signals)\n  print(\"saved\")\n  \
                     '\n  echo never\n";

/// The shell that reads a script stays the main process, and ends by a signal at once.
#[tokio::test]
async fn what_a_script_waits_for_has_time_to_stop() {
    let mut node = Node::start().await;
    node.run(1, SAVES).await;
    node.until(|heard| heard.started(id(1)) == 1).await;
    let root = node.root.path().to_path_buf();
    let out = || output(&root, 0, Writer::Rank(0), Kind::Out);
    eventually("it runs", || out() == "on\n");
    let stop = DesiredPhase::Stop { cause: ExitCause::Preempted, grace_ms: LONG_MS };
    node.desire(vec![wanted(1, one(), stop)], Vec::new()).await;
    node.until(|heard| heard.is_reaped(id(1))).await;
    assert_eq!(out(), "on\nsaved\n");
}

#[tokio::test]
async fn lines_of_windows_run_as_lines() {
    let directory = tempfile::tempdir().unwrap();
    let place = directory.path().display();
    let yaml = format!(
        "workdir: {place}\nprepare: \"echo a > a.txt\\r\\n\"\n\
         command: \"\\uFEFF#!/bin/bash\\r\\necho b > b.txt\\r\\nls\\r\\n\""
    );
    assert_eq!(said(&yaml).await, "a.txt\nb.txt\n");
    let mode = std::fs::metadata(directory.path().join("a.txt")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o644);
}
