//! Kills agents and shims at many points of a job's start and exit. `strace` kills the process
//! right before the nth use of a system call. Each test lists some system calls, and tries each of
//! their uses in turn.
//!
//! The suffix `_as_root` marks a test that needs root.

use crate::machine::harness::{
    AgentProcess, DataDirectory, ONE_HOUR_MS, ReportLog, assignment_id, desired_entry, desired_set,
    details_from_yaml, eventually, is_alive, require_cgroups, single_task_chain,
};
use std::process::{Child, Command, Stdio};
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::Generation;
use yard_core::agent::DesiredPhase;

/// Commands, and the exit causes that must be reported for them.
const EXIT_CASES: [(&str, ExitCause); 6] = [
    ("exit 0", ExitCause::Exited(0)),
    ("exit 1", ExitCause::Exited(1)),
    ("exit 255", ExitCause::Exited(255)),
    ("kill -SEGV $$", ExitCause::Signaled(11)),
    ("kill -KILL $$", ExitCause::Signaled(9)),
    ("head -c 200m /dev/zero | tail; kill -KILL $$", ExitCause::OutOfMemory),
];

/// The number of standby shims that an agent starts on a host with several CPUs.
const STANDBY_SHIM_COUNT: usize = 4;

/// An `strace` process that sends SIGKILL right before a traced thread's nth use of a system call.
struct KillInjector {
    strace: Child,
}

impl KillInjector {
    fn attach(thread_ids: &[i32], syscall: &str, nth: u32) -> KillInjector {
        let mut strace = Command::new("strace");
        strace.args(["-qq", "-o", "/dev/null", "-e", &format!("trace={syscall}"), "-e"]);
        strace.arg(format!("inject={syscall}:signal=SIGKILL:when={nth}"));
        strace.args(
            thread_ids.iter().flat_map(|thread_id| ["-p".to_string(), thread_id.to_string()]),
        );
        let mut child = strace.stderr(Stdio::null()).spawn().expect("strace is installed");
        eventually("the tracer is attached", || {
            assert!(child.try_wait().unwrap().is_none(), "strace cannot attach");
            thread_ids.iter().all(|thread_id| {
                let status = std::fs::read_to_string(format!("/proc/{thread_id}/status"));
                // A thread that has exited needs no tracer.
                status.is_ok_and(|text| !text.contains("TracerPid:\t0\n")) || !is_alive(*thread_id)
            })
        });
        KillInjector { strace: child }
    }
}

impl Drop for KillInjector {
    fn drop(&mut self) {
        let _ = self.strace.kill();
        let _ = self.strace.wait();
    }
}

/// The ids of a process's threads that have this name.
fn thread_ids_by_name(pid: u32, name: &str) -> Vec<i32> {
    let entries = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let thread_ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    thread_ids
        .filter(|thread_id| {
            let comm = std::fs::read_to_string(format!("/proc/{pid}/task/{thread_id}/comm"));
            comm.is_ok_and(|comm| comm.trim() == name)
        })
        .collect()
}

/// The pids of the shims that an agent's driver thread has started.
fn shim_pids(agent_pid: u32) -> Vec<i32> {
    let children_of = |thread_id: i32| {
        std::fs::read_to_string(format!("/proc/{agent_pid}/task/{thread_id}/children"))
    };
    let child_lists = thread_ids_by_name(agent_pid, "yard-driver")
        .into_iter()
        .filter_map(|thread_id| children_of(thread_id).ok());
    let child_lists: Vec<String> = child_lists.collect();
    child_lists
        .iter()
        .flat_map(|list| list.split_whitespace())
        .filter_map(|child| child.parse().ok())
        .collect()
}

/// Runs a job while tracing the threads that `select_threads` returns. Right before a traced
/// thread's `nth` use of `syscall`, its process is killed. Restarts the agent if it dies. Returns
/// the exit cause, and how many times the command ran.
fn run_with_injected_kill(
    command: &str,
    select_threads: impl Fn(&AgentProcess) -> Vec<i32>,
    syscall: &str,
    nth: u32,
) -> (ExitCause, usize) {
    let data_dir = DataDirectory::new();
    require_cgroups(data_dir.path(), &["memory"]);
    let pid_log = data_dir.path().join("ran");
    let mut details =
        details_from_yaml(&format!("command: 'echo $$ >>{}; {command}'", pid_log.display()));
    details.amounts.memory_bytes = 32 << 20;
    let desired =
        desired_set(Generation(1), vec![desired_entry(1, single_task_chain(), DesiredPhase::Run)]);
    let details_by_id = [(assignment_id(1), details)];
    let mut reports = ReportLog::default();
    let mut agent = AgentProcess::start(data_dir.path());
    eventually("the agent has started", || {
        let standby_shims = shim_pids(agent.pid());
        // Wait for the standby shims too, since a test may trace them.
        !thread_ids_by_name(agent.pid(), "yard-driver").is_empty()
            && standby_shims.len() >= STANDBY_SHIM_COUNT
    });
    {
        let _kill_injector = KillInjector::attach(&select_threads(&agent), syscall, nth);
        agent.grant_lease(ONE_HOUR_MS);
        agent.send_desired_set(&desired, &details_by_id);
        if !agent
            .wait_until_or_agent_exit(&mut reports, |reports| reports.is_reaped(assignment_id(1)))
        {
            agent.kill();
            agent = AgentProcess::start(data_dir.path());
            agent.grant_lease(ONE_HOUR_MS);
            agent.send_desired_set(&desired, &details_by_id);
            agent.wait_until(&mut reports, |reports| reports.is_reaped(assignment_id(1)));
        }
    }
    agent.kill();
    let logged_pids = std::fs::read_to_string(&pid_log).unwrap_or_default();
    for pid in logged_pids.lines() {
        assert!(!is_alive(pid.parse().unwrap()), "{syscall} {nth}: {pid} was left behind");
    }
    let causes = reports.exit_causes(assignment_id(1));
    assert_eq!(causes.len(), 1, "{syscall} {nth}: {causes:?}");
    (causes[0], logged_pids.lines().count())
}

/// Expands `(system call, count)` into one `(system call, nth)` per occurrence.
fn kill_points(syscall_counts: &[(&'static str, u32)]) -> Vec<(&'static str, u32)> {
    syscall_counts
        .iter()
        .flat_map(|(syscall, count)| (1..=*count).map(|nth| (*syscall, nth)))
        .collect()
}

#[yard_test::needs("root and strace")]
#[test]
fn a_job_runs_exactly_once_despite_any_agent_crash_as_root() {
    let syscall_counts =
        [("fdatasync", 3), ("mkdir", 1), ("rename", 2), ("sendmsg", 1), ("write", 6)];
    for ((syscall, nth), (command, expected_cause)) in
        kill_points(&syscall_counts).into_iter().zip(EXIT_CASES.iter().cycle())
    {
        let driver_threads = |agent: &AgentProcess| thread_ids_by_name(agent.pid(), "yard-driver");
        let (cause, run_count) = run_with_injected_kill(command, driver_threads, syscall, nth);
        assert_eq!((cause, run_count), (*expected_cause, 1), "before {syscall} {nth}: {command}");
    }
}

#[yard_test::needs("root and strace")]
#[test]
fn a_job_runs_at_most_once_despite_any_shim_crash_as_root() {
    let syscall_counts = [
        ("read", 2),
        ("socket", 1),
        ("openat", 8),
        ("clone3", 1),
        ("write", 6),
        ("waitid", 4),
        ("fdatasync", 1),
    ];
    for ((syscall, nth), (command, expected_cause)) in
        kill_points(&syscall_counts).into_iter().zip(EXIT_CASES.iter().cycle())
    {
        let (cause, run_count) =
            run_with_injected_kill(command, |agent| shim_pids(agent.pid()), syscall, nth);
        let is_lost = cause == ExitCause::Lost(LostReason::Shim);
        assert!(
            is_lost || (cause, run_count) == (*expected_cause, 1),
            "before {syscall} {nth}: {cause}, {command}"
        );
        assert!(run_count <= 1, "before {syscall} {nth}: the job ran {run_count} times");
    }
}
