//! The overhead of a task and of an idle node, counted in system calls and bytes. A busy machine
//! adds wakeups, so these tests check the cheapest of many repetitions.

use crate::world::{Cluster, await_some, await_true, require_root};
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command};
use yard_agent_base::process::descendants;

/// Trace lines that do not count as system calls: calls that repeat with each wakeup, and strace's
/// second line for an interrupted call.
const UNCOUNTED_LINE_PATTERNS: [&str; 6] =
    ["poll(", "read(", "recvfrom(", "sendto(", "waitid(", "resumed>"];

/// A running `strace` of the agent and its shims.
struct Trace {
    strace: Child,
    file: PathBuf,
}

impl Trace {
    fn start(cluster: &Cluster, flags: &[&str]) -> Trace {
        require_root();
        let file = cluster.home.path("trace");
        let agent_pid = cluster.daemon("n1").pid;
        let pid_flags =
            descendants(agent_pid).into_iter().chain([agent_pid]).map(|pid| format!("-p{pid}"));
        let strace = Command::new("strace")
            .args(["-fqq", "-o"])
            .arg(&file)
            .args(flags)
            .args(pid_flags)
            .spawn();
        let trace = Trace { strace: strace.expect("strace is installed"), file };
        // The agent sends its heartbeats with `writev`, so that call appears even on an idle node.
        await_true("strace is attached", || trace.text().contains("writev("));
        trace
    }

    fn text(&self) -> String {
        fs::read_to_string(&self.file).unwrap_or_default()
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        // Both calls fail only if `strace` has already exited.
        let _ = self.strace.kill();
        let _ = self.strace.wait();
    }
}

/// The return value in a line of strace's output.
fn return_value(call: &str) -> Option<usize> {
    let (_, value) = call.rsplit_once("= ")?;
    value.parse().ok()
}

/// The overhead of one task in its shim. Costs are ordered by their fields, from first to last.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TaskCost {
    flush_count: usize,
    system_call_count: usize,
    /// The bytes written to the file in which the shim records starts and exits.
    journal_bytes: usize,
}

/// The cost of the cheapest task in a trace. A task's calls are those between its start and the
/// start of its shim's next task, so each shim's last task is not counted.
fn cheapest_task(trace: &str) -> Option<TaskCost> {
    // Each line is a pid and a system call.
    let lines: Vec<(&str, &str)> = trace.lines().filter_map(|line| line.split_once(' ')).collect();
    // The shim creates one log directory for each task, named `TASK.ATTEMPT`. The first task's
    // `1.1` is ignored: the shim calls `mkdir` for it twice, since the job's directory is missing.
    let is_task_start = |call: &str| {
        call.contains("mkdir(") && call.contains(".1\", 0700") && !call.contains("/1.1\"")
    };
    let shim_pids: BTreeSet<&str> =
        lines.iter().filter(|(_, call)| is_task_start(call)).map(|(pid, _)| *pid).collect();
    let mut costs = Vec::new();
    for shim_pid in shim_pids {
        let shim_calls: Vec<&str> =
            lines.iter().filter(|(pid, _)| *pid == shim_pid).map(|(_, call)| *call).collect();
        let calls_by_task: Vec<&[&str]> = shim_calls.split(|call| is_task_start(call)).collect();
        costs.extend(calls_by_task[1..calls_by_task.len() - 1].iter().map(|task_calls| {
            let calls_matching =
                |pattern| task_calls.iter().filter(move |call| call.contains(pattern));
            let is_counted =
                |call: &str| !UNCOUNTED_LINE_PATTERNS.iter().any(|pattern| call.contains(pattern));
            TaskCost {
                flush_count: calls_matching("sync(").count(),
                system_call_count: task_calls.iter().filter(|call| is_counted(call)).count(),
                journal_bytes: calls_matching("pwrite64")
                    .filter_map(|call| return_value(call))
                    .sum(),
            }
        }));
    }
    costs.into_iter().min()
}

#[test]
fn a_task_of_an_array_costs_its_shim_few_system_calls_and_no_flush() {
    let cluster = Cluster::start(1);
    let trace = Trace::start(&cluster, &[]);
    // One task runs at a time. Concurrent shims would wait for the one `strace`, which can slow a
    // task to half a second. Such slow tasks are not chained, so no shim would run a second task.
    let task_range = "1-100%1";
    // On a busy machine a shim runs shorter chains of tasks, so even the cheapest task may include
    // the shim's start-up work. The array therefore runs up to four times.
    let is_cheap = (0..4).any(|_| {
        assert_eq!(cluster.wait(cluster.submit(&["--array", task_range, "--", "/bin/true"])), 0);
        matches!(
            cheapest_task(&trace.text()),
            Some(TaskCost { flush_count: 0, system_call_count: ..=66, journal_bytes: ..=100 })
        )
    });
    assert!(is_cheap, "the cheapest task: {:?}", cheapest_task(&trace.text()));
}

#[test]
fn submit_with_wait_needs_no_new_connection_from_the_node() {
    let cluster = Cluster::start(1);
    let trace = Trace::start(&cluster, &["-e", "trace=writev,connect"]);
    await_true("a job causes no connection", || {
        let trace_len_before = trace.text().len();
        cluster.yard(&["submit", "--wait", "--", "true"]).run_ok();
        !trace.text()[trace_len_before..].contains("AF_INET")
    });
}

#[test]
fn an_idle_node_sends_small_heartbeats_and_flushes_nothing() {
    let cluster = Cluster::start(1);
    // `-yy` shows the protocol of each socket, and `-z` omits failed calls.
    let trace = Trace::start(&cluster, &["-yy", "-z", "-e", "trace=writev,fsync,fdatasync"]);
    await_some("eight cheap heartbeats in a row", || {
        let text = trace.text();
        let calls: Vec<&str> = text.lines().collect();
        calls.windows(8).position(|calls| {
            let bytes: Option<usize> = calls.iter().map(|call| return_value(call)).sum();
            calls.iter().all(|call| call.contains("<TCP:"))
                && bytes.is_some_and(|bytes| bytes <= 8 * 100)
        })
    });
}
