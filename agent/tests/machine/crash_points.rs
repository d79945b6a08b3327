//! Kills agents and shims between any two system calls of a start and an exit. A tracer kills them
//! right before the call, so that every step is separated from the previous one.

use crate::machine::harness::{
    Agent, LONG_MS, ReportLog, Root, assignment, desired_entry, desired_set, eventually, id,
    is_alive, need_cgroups, single_task,
};
use std::process::{Child, Command, Stdio};
use yard_common::ExitCause;
use yard_common::cause::LostReason;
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

/// An strace that kills threads right before their nth use of a system call.
struct Tracer(Child);

impl Tracer {
    fn attach(threads: &[i32], call: &str, nth: u32) -> Tracer {
        let mut strace = Command::new("strace");
        strace.args(["-qq", "-o", "/dev/null", "-e", &format!("trace={call}"), "-e"]);
        strace.arg(format!("inject={call}:signal=SIGKILL:when={nth}"));
        strace.args(threads.iter().flat_map(|thread| ["-p".to_string(), thread.to_string()]));
        let mut child = strace.stderr(Stdio::null()).spawn().expect("strace is installed");
        eventually("the tracer is attached", || {
            assert!(child.try_wait().unwrap().is_none(), "it cannot trace");
            threads.iter().all(|thread| {
                let status = std::fs::read_to_string(format!("/proc/{thread}/status"));
                // A thread that has exited needs no tracer.
                status.is_ok_and(|text| !text.contains("TracerPid:\t0\n")) || !is_alive(*thread)
            })
        });
        Tracer(child)
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The threads of a process that have this name.
fn threads(pid: u32, name: &str) -> Vec<i32> {
    let entries = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let tids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    tids.filter(|tid| {
        let comm = std::fs::read_to_string(format!("/proc/{pid}/task/{tid}/comm"));
        comm.is_ok_and(|comm| comm.trim() == name)
    })
    .collect()
}

fn children(pid: u32) -> Vec<i32> {
    let children_of =
        |tid: i32| std::fs::read_to_string(format!("/proc/{pid}/task/{tid}/children"));
    let lists = threads(pid, "yard-driver").into_iter().filter_map(|tid| children_of(tid).ok());
    let lists: Vec<String> = lists.collect();
    lists
        .iter()
        .flat_map(|list| list.split_whitespace())
        .filter_map(|child| child.parse().ok())
        .collect()
}

/// Runs a job under a tracer, and restarts the agent if it dies. Returns the exit cause, and how
/// many times the command ran.
fn run(
    command: &str,
    targets: impl Fn(&Agent) -> Vec<i32>,
    call: &str,
    nth: u32,
) -> (ExitCause, usize) {
    let root = Root::new();
    need_cgroups(root.path(), &["memory"]);
    let log = root.path().join("ran");
    let mut detail = assignment(&format!("command: 'echo $$ >>{}; {command}'", log.display()));
    detail.amounts.memory_bytes = 32 << 20;
    let desired = desired_set(1, vec![desired_entry(1, single_task(), DesiredPhase::Run)]);
    let details = [(id(1), detail)];
    let mut received = ReportLog::default();
    let mut agent = Agent::start(root.path());
    eventually("the agent has started", || {
        let standby_shims = children(agent.pid());
        // Standby shims have entered their cgroups by the time they wait for the agent.
        !threads(agent.pid(), "yard-driver").is_empty() && standby_shims.len() >= 4
    });
    {
        let _tracer = Tracer::attach(&targets(&agent), call, nth);
        agent.lease(LONG_MS);
        agent.send_desired(&desired, &details);
        if !agent.wait_until_or_death(&mut received, |received| received.is_reaped(id(1))) {
            agent.kill();
            agent = Agent::start(root.path());
            agent.lease(LONG_MS);
            agent.send_desired(&desired, &details);
            agent.wait_until(&mut received, |received| received.is_reaped(id(1)));
        }
    }
    agent.kill();
    let ran = std::fs::read_to_string(&log).unwrap_or_default();
    for pid in ran.lines() {
        assert!(!is_alive(pid.parse().unwrap()), "{call} {nth}: {pid} was left behind");
    }
    let causes = received.causes(id(1));
    assert_eq!(causes.len(), 1, "{call} {nth}: {causes:?}");
    (causes[0], ran.lines().count())
}

/// Expands `(system call, count)` into one `(system call, nth)` per occurrence.
fn kill_points(kinds: &[(&'static str, u32)]) -> Vec<(&'static str, u32)> {
    kinds.iter().flat_map(|(call, last)| (1..=*last).map(|nth| (*call, nth))).collect()
}

#[test]
fn agents_may_die_between_any_two_steps_as_root() {
    let kinds = [("fdatasync", 3), ("mkdir", 1), ("rename", 2), ("sendmsg", 1), ("write", 6)];
    for ((call, nth), (command, expected)) in
        kill_points(&kinds).into_iter().zip(EXIT_CASES.iter().cycle())
    {
        let driver = |agent: &Agent| threads(agent.pid(), "yard-driver");
        let (cause, ran) = run(command, driver, call, nth);
        assert_eq!((cause, ran), (*expected, 1), "before {call} {nth}: {command}");
    }
}

#[test]
fn shims_may_die_between_any_two_steps_as_root() {
    let kinds = [
        ("read", 2),
        ("socket", 1),
        ("openat", 8),
        ("clone3", 1),
        ("write", 6),
        ("waitid", 4),
        ("fdatasync", 1),
    ];
    for ((call, nth), (command, expected)) in
        kill_points(&kinds).into_iter().zip(EXIT_CASES.iter().cycle())
    {
        let (cause, ran) = run(command, |agent| children(agent.pid()), call, nth);
        let lost = cause == ExitCause::Lost(LostReason::Shim);
        assert!(lost || (cause, ran) == (*expected, 1), "before {call} {nth}: {cause}, {command}");
        assert!(ran <= 1, "before {call} {nth}: it ran {ran} times");
    }
}
