//! Which processes receive the stop signal: the main processes, or all.

use crate::machine::harness::{
    FIRST_TASK, ONE_HOUR_MS, TestNode, assignment_id, desired_entry, eventually, read_log,
    single_task_chain,
};
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_common::ExitCause;
use yard_core::agent::DesiredPhase;

/// A job whose command is a shell script, with a worker that runs as a child of the shell.
const SHELL_JOB_YAML: &str = r#"command: |
  W='trap "echo worker; exit 3" TERM; echo on; while :; do sleep 0.01; done'
  sh -c "$W"
  echo after
"#;

/// A job whose program has two workers. On SIGTERM, the program stops them with SIGUSR1, and exits.
/// If the variable `SHIM_SIGNALS_WORKERS` is set, the program only waits for them to exit.
const TWO_WORKERS_JOB_YAML: &str = r#"command: |
  exec /usr/bin/python3 -u -c '
  import os, signal
  out = lambda text: os.write(1, (text + "\n").encode())
  signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM, signal.SIGUSR1])
  def worker():
      out("on")
      out("worker " + signal.Signals(signal.sigwait([signal.SIGTERM, signal.SIGUSR1])).name)
      os._exit(0)
  pids = []
  for _ in range(2):
      pid = os.fork()
      if pid == 0:
          worker()
      pids.append(pid)
  signal.sigwait([signal.SIGTERM])
  out("saved")
  for pid in pids:
      if "SHIM_SIGNALS_WORKERS" not in os.environ:
          os.kill(pid, signal.SIGUSR1)
      os.waitpid(pid, 0)
  '
"#;

/// Runs a job until `worker_count` workers have printed `on`, and then preempts it. Returns the
/// exit status of its main process, and the sorted lines that the job printed after the stop
/// signal.
async fn run_and_preempt(yaml: &str, worker_count: usize) -> (ExitCause, Vec<String>) {
    let mut node = TestNode::start().await;
    node.start_job(1, yaml).await;
    node.wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
    let data_dir = node.data_dir.path().to_path_buf();
    let read_stdout = || read_log(&data_dir, FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout);
    eventually("all workers have started", || {
        read_stdout().lines().filter(|line| *line == "on").count() == worker_count
    });
    let stop = DesiredPhase::Stop { cause: ExitCause::Preempted, grace_ms: ONE_HOUR_MS };
    node.send_desired_set(vec![desired_entry(1, single_task_chain(), stop)], Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let (cause, status, _) = node.report_log.exits(assignment_id(1))[0];
    assert_eq!(cause, ExitCause::Preempted);
    let mut lines: Vec<String> =
        read_stdout().lines().skip(worker_count).map(String::from).collect();
    lines.sort_unstable();
    (status.unwrap(), lines)
}

#[tokio::test]
async fn the_stop_signal_terminates_a_shell_and_reaches_its_foreground_child() {
    let (status, lines) = run_and_preempt(SHELL_JOB_YAML, 1).await;
    assert_eq!(
        (status, lines),
        (ExitCause::Signaled(nix::libc::SIGTERM), vec!["worker".to_string()])
    );
}

#[tokio::test]
async fn signaling_all_processes_reaches_the_shell_and_its_child() {
    let yaml = format!("{SHELL_JOB_YAML}stop: {{ to: all }}\n");
    let (status, lines) = run_and_preempt(&yaml, 1).await;
    // The shell exits immediately, and its child still gets the grace period.
    assert_eq!(
        (status, lines),
        (ExitCause::Signaled(nix::libc::SIGTERM), vec!["worker".to_string()])
    );
}

#[yard_test::needs("python3")]
#[tokio::test]
async fn a_program_has_time_to_stop_its_workers() {
    let (status, lines) = run_and_preempt(TWO_WORKERS_JOB_YAML, 2).await;
    assert_eq!(status, ExitCause::Exited(0));
    assert_eq!(lines, ["saved", "worker SIGUSR1", "worker SIGUSR1"]);
}

#[yard_test::needs("python3")]
#[tokio::test]
async fn signaling_all_processes_reaches_workers_directly() {
    let stop_fields = "stop: { to: all }\nenv: { SHIM_SIGNALS_WORKERS: '1' }\n";
    let yaml = format!("{TWO_WORKERS_JOB_YAML}{stop_fields}");
    let (status, lines) = run_and_preempt(&yaml, 2).await;
    assert_eq!(status, ExitCause::Exited(0));
    assert_eq!(lines, ["saved", "worker SIGTERM", "worker SIGTERM"]);
}
