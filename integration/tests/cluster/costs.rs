//! What a task and an idle node cost, in counts. A busy machine adds wakeups, so each test checks
//! the cheapest of many repetitions.

use crate::world::{Cluster, await_some, await_true, need_root};
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command};
use yard_agent::simulated::SimulatedAgent;
use yard_agent_base::process::descendants;

/// Calls that repeat with each wakeup, and the second line of an interrupted call.
const UNCOUNTED: [&str; 6] = ["poll(", "read(", "recvfrom(", "sendto(", "waitid(", "resumed>"];

/// The system calls of the agent and its shims.
struct Trace {
    strace: Child,
    file: PathBuf,
}

impl Trace {
    fn start(cluster: &Cluster, flags: &[&str]) -> Trace {
        need_root();
        let file = cluster.home.path("trace");
        let agent = cluster.part("n1").pid;
        let pids = descendants(agent).into_iter().chain([agent]).map(|pid| format!("-p{pid}"));
        let strace =
            Command::new("strace").args(["-fqq", "-o"]).arg(&file).args(flags).args(pids).spawn();
        let trace = Trace { strace: strace.expect("strace is installed"), file };
        await_true("strace is attached", || trace.text().contains("writev("));
        trace
    }

    fn text(&self) -> String {
        fs::read_to_string(&self.file).unwrap_or_default()
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        // Both fail only if it has exited.
        let _ = self.strace.kill();
        let _ = self.strace.wait();
    }
}

fn result(call: &str) -> Option<usize> {
    call.rsplit_once("= ")?.1.parse().ok()
}

/// The flushes, system calls and journal bytes of the cheapest task that its shim followed with
/// another.
fn cheapest_task(text: &str) -> Option<(usize, usize, usize)> {
    let calls: Vec<(&str, &str)> = text.lines().filter_map(|line| line.split_once(' ')).collect();
    // The shim opens this file once for each task.
    let is_start = |call: &str| call.contains("/0.out\", O_WRONLY|O_CREAT");
    let shims: BTreeSet<&str> = calls.iter().filter(|it| is_start(it.1)).map(|it| it.0).collect();
    let mut costs = Vec::new();
    for shim in shims {
        let own: Vec<&str> = calls.iter().filter(|it| it.0 == shim).map(|it| it.1).collect();
        let tasks: Vec<&[&str]> = own.split(|call| is_start(call)).collect();
        costs.extend(tasks[1..tasks.len() - 1].iter().map(|task| {
            let named = |name| task.iter().filter(move |call| call.contains(name));
            let bytes: usize = named("pwrite64").filter_map(|call| result(call)).sum();
            let is_counted = |call: &str| !UNCOUNTED.iter().any(|name| call.contains(name));
            (named("sync(").count(), task.iter().filter(|call| is_counted(call)).count(), bytes)
        }));
    }
    costs.into_iter().min()
}

#[test]
fn a_task_of_an_array_costs_its_shim_few_system_calls_and_no_flush() {
    let cluster = Cluster::start(1);
    let trace = Trace::start(&cluster, &[]);
    let tasks = format!("1-{}", 50 * std::thread::available_parallelism().unwrap().get());
    // A busy machine gets smaller batches, which may have no task without start-up work.
    let is_cheap = (0..4).any(|_| {
        assert_eq!(cluster.wait(cluster.submit(&["--array", &tasks, "--", "/bin/true"])), 0);
        matches!(cheapest_task(&trace.text()), Some((0, ..=66, ..=100)))
    });
    assert!(is_cheap, "flushes, calls and bytes: {:?}", cheapest_task(&trace.text()));
}

#[test]
fn waiting_for_a_job_costs_its_node_no_connection() {
    let cluster = Cluster::start(1);
    let trace = Trace::start(&cluster, &["-e", "trace=writev,connect"]);
    await_true("a job causes no connection", || {
        let before = trace.text().len();
        cluster.yard(&["submit", "--wait", "--", "true"]).ok();
        !trace.text()[before..].contains("AF_INET")
    });
}

#[test]
fn an_idle_node_sends_small_heartbeats_and_flushes_nothing() {
    let cluster = Cluster::start(1);
    let trace = Trace::start(&cluster, &["-yy", "-z", "-e", "trace=writev,fsync,fdatasync"]);
    await_some("eight cheap heartbeats in a row", || {
        let text = trace.text();
        let calls: Vec<&str> = text.lines().collect();
        calls.windows(8).position(|calls| {
            let bytes: Option<usize> = calls.iter().map(|call| result(call)).sum();
            calls.iter().all(|call| call.contains("<TCP:"))
                && bytes.is_some_and(|bytes| bytes <= 8 * 100)
        })
    });
}

#[test]
fn simulated_agents_run_a_large_gang_and_an_array() {
    let cluster = Cluster::start(1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let address = cluster.port.address();
    let directory = cluster.home.path("simulated");
    for name in (0..32).map(|number| format!("sim{number}")) {
        let token = cluster.yard(&["node", "invite"]).ok().out.trim().parse().unwrap();
        let agent = runtime.block_on(SimulatedAgent::join(&address, &token, &name, &directory));
        runtime.spawn(agent.unwrap().run());
    }
    for size in ["--nodes=32", "--array=1-100"] {
        let job = cluster.submit(&[size, "--name", "short-1", "--gpus", "8", "--", "true"]);
        assert_eq!(cluster.wait(job), 0, "{size}");
    }
}
