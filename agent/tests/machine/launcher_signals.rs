//! The checkpoint signal and the stop signal reach the training program, wherever it is in the
//! job's process tree.

use crate::machine::harness::{
    FIRST_TASK, ONE_HOUR_MS, TestNode, assignment_id, desired_entry, eventually, single_task_chain,
};
use tempfile::TempDir;
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_common::ExitCause;
use yard_core::agent::DesiredPhase;

/// Behaves like `torchrun` without a grace period: USR1 terminates it, and on TERM it kills its
/// workers. If `BARRIER` is set, it hangs after its workers have exited, as if it waited for other
/// nodes.
const FAKE_TORCHRUN_SCRIPT: &str = r#"
import os, signal, subprocess, sys
workers = [subprocess.Popen([sys.executable] + sys.argv[1:]) for _ in range(2)]
signal.signal(signal.SIGTERM, lambda *_: [worker.kill() for worker in workers] and sys.exit(1))
code = max(abs(worker.wait()) for worker in workers)
if "BARRIER" in os.environ:
    signal.pause()
sys.exit(code)
"#;

/// A script that starts the fake `torchrun`. Like DeepSpeed's runner, this script does not handle
/// USR1 or TERM, so either signal terminates it.
const FAKE_DEEPSPEED_SCRIPT: &str = r#"
import subprocess, sys
sys.exit(subprocess.call([sys.executable, "torchrun"] + sys.argv[1:]))
"#;

/// A training script that installs its USR1 handler only after the checkpoint request, and forks a
/// data loader that inherits the handler.
const SAVE_ON_USR1_SCRIPT: &str = r#"
import os, signal, time
while not os.path.exists(os.environ["YARD_CHECKPOINT_REQUEST"]):
    time.sleep(0.01)
time.sleep(0.2)
main, requests = os.getpid(), []
def handle(*_):
    os.write(1, b"saved\n" if os.getpid() == main else b"saved by the loader\n")
    requests.append(1)
signal.signal(signal.SIGUSR1, handle)
loader = os.fork()
while not requests or not loader:
    time.sleep(0.01)
time.sleep(0.2)
os.kill(loader, signal.SIGKILL)
os.wait()
"#;

/// A training script that prints `ready` once its handler is installed, and takes a while to save
/// on TERM. Like a real script, it fails if its stdout has been closed.
const SAVE_ON_TERM_SCRIPT: &str = r#"
import os, signal, sys, time
def save(*_):
    time.sleep(0.3)
    os.write(1, b"saved\n")
    sys.exit(0)
signal.signal(signal.SIGTERM, save)
os.write(1, b"ready\n")
time.sleep(1000)
"#;

/// A running job whose working directory contains the scripts above.
struct RunningJob {
    node: TestNode,
    _scripts_dir: TempDir,
}

impl RunningJob {
    /// Starts `command`. `extra_yaml` has further fields of the job file.
    async fn start(command: &str, extra_yaml: &str) -> RunningJob {
        let scripts_dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let files = [
            ("torchrun", FAKE_TORCHRUN_SCRIPT),
            ("deepspeed", FAKE_DEEPSPEED_SCRIPT),
            ("save_on_usr1.py", SAVE_ON_USR1_SCRIPT),
            ("save_on_term.py", SAVE_ON_TERM_SCRIPT),
        ];
        for (name, text) in files {
            std::fs::write(scripts_dir.path().join(name), text).unwrap();
        }
        let yaml = format!(
            "workdir: {}\ncommand: |\n  {command}\n{extra_yaml}",
            scripts_dir.path().display()
        );
        let mut node = TestNode::start().await;
        let mut assignment_details = crate::machine::harness::details_from_yaml(&yaml);
        // A checkpoint is requested `notice` before the time limit. This time limit is just over
        // the `notice` in `CHECKPOINT_YAML`, so a job with those settings gets the request as soon
        // as it starts.
        assignment_details.time_limit_ms = Some(600_001);
        node.start_assignment(1, assignment_details).await;
        node.wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
        RunningJob { node, _scripts_dir: scripts_dir }
    }

    fn read_log(&self, kind: StreamKind) -> String {
        self.node.read_log(FIRST_TASK, WriterId::Rank(0), kind)
    }

    async fn wait_for_exit(&mut self) -> ExitCause {
        self.node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
        self.node.report_log.exit_causes(assignment_id(1))[0]
    }
}

const CHECKPOINT_YAML: &str = "checkpoint: { dir: /c, signal: USR1, notice: 10m }";

#[yard_test::needs("python3")]
#[tokio::test]
async fn a_checkpoint_signal_waits_for_the_handler_and_reaches_only_the_program() {
    let cases = [
        ("exec python3 save_on_usr1.py", "saved\n"),
        ("cd .; python3 save_on_usr1.py | cat; echo after", "saved\nafter\n"),
        ("trap 'echo exit' EXIT; python3 save_on_usr1.py & wait", "saved\nexit\n"),
        ("python3 torchrun save_on_usr1.py", "saved\nsaved\n"),
        ("timeout 100 python3 deepspeed save_on_usr1.py; echo after", "saved\nsaved\nafter\n"),
        ("trap 'echo trap' EXIT USR1; python3 save_on_usr1.py", "saved\ntrap\ntrap\n"),
    ];
    let run_case = async |(command, expected_stdout): (&str, &str)| {
        let mut job = RunningJob::start(command, CHECKPOINT_YAML).await;
        // The signal precedes the time limit, so the exit with 0 is no success.
        assert_eq!(job.wait_for_exit().await, ExitCause::TimedOut, "{command}");
        assert_eq!(job.read_log(StreamKind::Stdout), expected_stdout, "{command}");
        assert!(!job.read_log(StreamKind::Stderr).contains("terminated"), "{command}");
    };
    futures_util::future::join_all(cases.map(run_case)).await;
}

#[tokio::test]
async fn a_checkpoint_signal_without_a_handler_is_reported_and_kills_nothing() {
    let command = "until [ -L $YARD_CHECKPOINT_REQUEST ]; do sleep 0.1; done; sleep 0.3; true";
    let mut job = RunningJob::start(command, CHECKPOINT_YAML).await;
    assert_eq!(job.wait_for_exit().await, ExitCause::Exited(0));
    let warning = "no process of the job handles checkpoint.signal (USR1)";
    assert!(job.read_log(StreamKind::Stderr).contains(&format!("yard: {warning}")));
}

#[tokio::test]
async fn a_trap_that_forwards_a_fatal_checkpoint_signal_is_reported() {
    let mut job =
        RunningJob::start("sleep 1000 & trap 'kill -USR1 $!' USR1; wait $!", CHECKPOINT_YAML).await;
    // A shell reports a child that a signal killed as 128 plus the signal's number.
    assert_eq!(job.wait_for_exit().await, ExitCause::Exited(128 + nix::libc::SIGUSR1));
    let stderr = job.read_log(StreamKind::Stderr);
    assert!(stderr.contains("yard: the checkpoint request terminated the job"), "{stderr}");
}

#[yard_test::needs("python3")]
#[tokio::test]
async fn workers_receive_the_stop_signal_and_have_time_to_save() {
    let cases = [
        ("python3 save_on_term.py | cat; echo never", "", 1),
        ("trap true EXIT; python3 save_on_term.py & wait", "", 1),
        ("trap exit TERM; python3 save_on_term.py; echo never", "", 1),
        ("python3 torchrun save_on_term.py", "", 2),
        ("python3 torchrun save_on_term.py", "env: { BARRIER: '1' }", 2),
        ("python3 torchrun save_on_term.py", "stop: { to: all }", 2),
        ("python3 deepspeed save_on_term.py; echo never", "", 2),
    ];
    let run_case = async |(command, extra_yaml, worker_count): (&str, &str, usize)| {
        let mut job = RunningJob::start(command, extra_yaml).await;
        let startup_output = "ready\n".repeat(worker_count);
        eventually("the handlers are installed", || {
            job.read_log(StreamKind::Stdout) == startup_output
        });
        let stop = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: ONE_HOUR_MS };
        job.node
            .send_desired_set(vec![desired_entry(1, single_task_chain(), stop)], Vec::new())
            .await;
        assert_eq!(job.wait_for_exit().await, ExitCause::Cancelled, "{command}");
        assert_eq!(
            job.read_log(StreamKind::Stdout),
            startup_output + &"saved\n".repeat(worker_count),
            "{command} {extra_yaml}"
        );
    };
    futures_util::future::join_all(cases.map(run_case)).await;
}
