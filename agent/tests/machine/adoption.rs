//! Killing agents and shims: ranks keep running, exit statuses stay exact, and a task whose status
//! cannot be known is reported as lost.

use crate::machine::harness::{
    Agent, HOST, LONG_MS, Node, ReportLog, Root, assignment, desired_entry, desired_set,
    eventually, id, is_alive, need_cgroups, options, output, shim_directory, single_task,
};
use std::path::Path;
use std::process::Command;
use yard_agent::driver::{Driver, DriverError};
use yard_agent_base::cgroup::CgroupSupport;
use yard_agent_base::logs::{Kind, Writer};
use yard_agent_base::paths::Paths;
use yard_agent_shim::shim::record::History;
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::{AttemptNumber, JobId, Sequence, TaskRange};
use yard_core::agent::{Chain, ChainLink, DesiredPhase};

fn chain(len: u32) -> Chain {
    Chain(vec![ChainLink { tasks: TaskRange { first: 0, len }, attempt: AttemptNumber(1) }])
}

/// The pid of an assignment's shim, found by its working directory.
pub(crate) fn shim_of(root: &Path, allocation: u64) -> i32 {
    let directory = shim_directory(root, allocation);
    let mut shim = None;
    eventually("the shim runs", || {
        let entries = std::fs::read_dir("/proc").unwrap().flatten();
        shim = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok()).find(
            |pid| {
                let cwd = std::fs::read_link(format!("/proc/{pid}/cwd"));
                let executable = std::fs::read_link(format!("/proc/{pid}/exe"));
                cwd.is_ok_and(|cwd| cwd == directory)
                    && executable.is_ok_and(|exe| exe == Path::new(HOST))
            },
        );
        shim.is_some()
    });
    shim.unwrap()
}

/// The agent is killed during each task of a chain, and its successor continues the chain.
#[test]
fn agents_may_die_after_any_report() {
    let root = Root::new();
    let gate = root.path().join("gate");
    let yaml = format!(
        "command: 'echo $$; while [ ! -e {}.$YARD_TASK_INDEX ]; do sleep 0.1; done; \
         exit $((YARD_TASK_INDEX * 50))'\narray: 0-5",
        gate.display()
    );
    let desired = desired_set(1, vec![desired_entry(1, chain(6), DesiredPhase::Run)]);
    let details = [(id(1), assignment(&yaml))];
    let mut received = ReportLog::default();
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    agent.send_desired(&desired, &details);
    for task in 0..6u32 {
        agent.wait_until(&mut received, |received| received.started(id(1)) == task + 1);
        agent.kill();
        // Until the next agent starts, only the shim observes the rank.
        let out = || output(root.path(), task, Writer::Rank(0), Kind::Out);
        eventually("the rank runs", || out().ends_with('\n'));
        let pid: i32 = out().trim().parse().unwrap();
        assert!(is_alive(pid), "the rank did not outlive its agent");
        let exits_before_restart = task % 2 == 0;
        if exits_before_restart {
            std::fs::write(format!("{}.{task}", gate.display()), "").unwrap();
            eventually("the rank is gone", || !is_alive(pid));
        }
        agent = Agent::start(root.path());
        // Send the same state again, as a coordinator does after a reconnect.
        agent.lease(LONG_MS);
        agent.send_desired(&desired, &details);
        if !exits_before_restart {
            assert!(is_alive(pid), "the rank did not outlive the adoption");
            std::fs::write(format!("{}.{task}", gate.display()), "").unwrap();
        }
        agent.wait_until(&mut received, |received| received.causes(id(1)).len() as u32 > task);
    }
    agent.wait_until(&mut received, |received| received.is_reaped(id(1)));
    let codes = [0, 50, 100, 150, 200, 250];
    assert_eq!(received.causes(id(1)), codes.map(ExitCause::Exited));
    assert_eq!(received.started(id(1)), 6);
    for task in 0..6 {
        let out = output(root.path(), task, Writer::Rank(0), Kind::Out);
        assert_eq!(out.lines().count(), 1, "task {task} ran more than once");
    }
}

/// The agent is killed right after it receives a desired set, at various stages of the start.
#[test]
fn agents_may_die_in_the_middle_of_a_start() {
    let root = Root::new();
    let mut received = ReportLog::default();
    for round in 1..=20u64 {
        let log = root.path().join(format!("ran.{round}"));
        let yaml = format!("command: 'echo x >>{}; exit 3'", log.display());
        let desired =
            desired_set(round, vec![desired_entry(round, single_task(), DesiredPhase::Run)]);
        let details = [(id(round), assignment(&yaml))];
        let mut agent = Agent::start(root.path());
        agent.lease(LONG_MS);
        agent.send_desired(&desired, &details);
        for _ in 0..round * 2_000 {
            std::hint::spin_loop();
        }
        // Vary the point at which the agent is killed.
        let directory = shim_directory(root.path(), round);
        match round % 4 {
            0 => {}
            // The job may have finished, and its directory be gone, before the first check.
            1 => eventually("the directory is there", || directory.exists() || log.exists()),
            2 => {
                let record = directory.join("record");
                eventually("the record is there", || record.exists() || log.exists());
            }
            _ => eventually("it ran", || log.exists()),
        }
        agent.kill();
        let mut agent = Agent::start(root.path());
        agent.lease(LONG_MS);
        agent.send_desired(&desired, &details);
        agent.wait_until(&mut received, |received| received.is_reaped(id(round)));
        assert_eq!(received.causes(id(round)), [ExitCause::Exited(3)], "round {round}");
        assert_eq!(std::fs::read_to_string(&log).unwrap(), "x\n", "round {round}");
        agent.kill();
    }
}

/// The agent and the shim die when only the scratch directory has been prepared. The next shim
/// re-creates it.
#[test]
fn an_interrupted_preparation_starts_from_scratch() {
    let root = Root::new();
    let mut received = ReportLog::default();
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    let details = [(id(1), assignment("command: ls $YARD_JOB_TEMP"))];
    agent.send_desired(
        &desired_set(1, vec![desired_entry(1, single_task(), DesiredPhase::Prepare)]),
        &details,
    );
    agent.wait_until(&mut received, |received| received.is_ready(id(1)));
    let shim = shim_of(root.path(), 1);
    agent.kill();
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(shim), nix::sys::signal::SIGKILL).unwrap();
    eventually("the shim is gone", || !is_alive(shim));
    let scratch = Paths::new(root.path()).scratch(JobId(812), id(1));
    std::fs::write(scratch.join("old"), "").unwrap();
    for file in std::fs::read_dir(shim_directory(root.path(), 1)).unwrap().flatten() {
        if file.file_name() != "detail" {
            std::fs::remove_file(file.path()).unwrap();
        }
    }
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    agent.send_desired(
        &desired_set(2, vec![desired_entry(1, single_task(), DesiredPhase::Run)]),
        &details,
    );
    agent.wait_until(&mut received, |received| received.is_reaped(id(1)));
    assert_eq!(received.causes(id(1)), [ExitCause::Exited(0)]);
    assert_eq!(output(root.path(), 0, Writer::Rank(0), Kind::Out), "tmp\n");
    agent.kill();
}

#[tokio::test]
async fn a_planned_stop_touches_no_rank() {
    let mut node = Node::start().await;
    node.run(1, "command: echo $$; exec sleep 1000").await;
    node.wait_until(|received| received.started(id(1)) == 1).await;
    eventually("the rank runs", || node.output(0, Writer::Rank(0), Kind::Out).ends_with('\n'));
    let pid: i32 = node.output(0, Writer::Rank(0), Kind::Out).trim().parse().unwrap();
    let Node { root, handle, .. } = node;
    handle.shutdown().await.unwrap();
    assert!(is_alive(pid));
    let mut agent = Agent::start(root.path());
    agent.send_desired(&desired_set(2, Vec::new()), &[]);
    let mut received = ReportLog::default();
    agent.wait_until(&mut received, |received| received.is_reaped(id(1)));
    assert!(!is_alive(pid));
}

/// Runs with and without cgroups.
#[test]
fn a_shim_that_dies_leaves_nothing_behind_as_root() {
    for cgroup in [None, Some("none")] {
        let root = Root::new();
        need_cgroups(root.path(), &[]);
        let name = crate::machine::harness::group_name(root.path());
        let mut agent = Agent::with_cgroup(root.path(), cgroup.unwrap_or(&name));
        let yaml = "command: 'setsid sleep 1000 & echo $!; sleep 1000'\narray: 0-2";
        let desired = desired_set(1, vec![desired_entry(1, chain(3), DesiredPhase::Run)]);
        agent.lease(LONG_MS);
        agent.send_desired(&desired, &[(id(1), assignment(yaml))]);
        let mut received = ReportLog::default();
        agent.wait_until(&mut received, |received| received.started(id(1)) == 1);
        let out = || output(root.path(), 0, Writer::Rank(0), Kind::Out);
        eventually("the daemon runs", || out().ends_with('\n'));
        let daemon = out().trim().parse().unwrap();
        let shim = nix::unistd::Pid::from_raw(shim_of(root.path(), 1));
        nix::sys::signal::kill(shim, nix::sys::signal::Signal::SIGKILL).unwrap();
        agent.wait_until(&mut received, |received| received.is_reaped(id(1)));
        assert!(!is_alive(daemon), "the daemon outlived the shim and the report");
        assert_eq!(received.causes(id(1)), [ExitCause::Lost(LostReason::Shim)]);
        agent.kill();
    }
}

/// The agent and the shim die together, and the next agent cleans up their processes.
#[test]
fn a_shim_that_died_while_no_agent_ran_is_found() {
    let root = Root::new();
    let mut agent = Agent::start(root.path());
    let desired = desired_set(1, vec![desired_entry(1, single_task(), DesiredPhase::Run)]);
    agent.lease(LONG_MS);
    agent.send_desired(
        &desired,
        &[(id(1), assignment("command: setsid sleep 1000 & echo $!; sleep 1000"))],
    );
    let mut received = ReportLog::default();
    agent.wait_until(&mut received, |received| received.started(id(1)) == 1);
    let out = || output(root.path(), 0, Writer::Rank(0), Kind::Out);
    eventually("the daemon runs", || out().ends_with('\n'));
    let daemon = out().trim().parse().unwrap();
    let shim = nix::unistd::Pid::from_raw(shim_of(root.path(), 1));
    agent.kill();
    nix::sys::signal::kill(shim, nix::sys::signal::Signal::SIGKILL).unwrap();
    let mut agent = Agent::start(root.path());
    agent.wait_until(&mut received, |received| received.is_reaped(id(1)));
    assert_eq!(received.causes(id(1)), [ExitCause::Lost(LostReason::Shim)]);
    assert!(!is_alive(daemon));
    agent.kill();
}

/// A data directory that was restored to an earlier state does not know these processes. The
/// `YARD_ASSIGNMENT` mark counts only without cgroups, since any process can set it.
#[test]
fn kill_all_finds_processes_that_the_directory_does_not_know_as_root() {
    let none = CgroupSupport::none();
    for (is_grouped, command) in [(true, "exec env -i sleep 1000"), (false, "exec sleep 1000")] {
        let root = Root::new();
        let name = crate::machine::harness::group_name(root.path());
        let groups = if is_grouped { need_cgroups(root.path(), &[]) } else { none.clone() };
        let mut agent = Agent::with_cgroup(root.path(), if is_grouped { &name } else { "none" });
        agent.lease(LONG_MS);
        let detail = assignment(&format!("command: '{command}'"));
        agent.send_desired(
            &desired_set(1, vec![desired_entry(1, single_task(), DesiredPhase::Run)]),
            &[(id(1), detail)],
        );
        let mut received = ReportLog::default();
        agent.wait_until(&mut received, |received| received.started(id(1)) == 1);
        agent.kill();
        let shim = shim_of(root.path(), 1);
        let history = History::read(&shim_directory(root.path(), 1).join("record")).unwrap();
        let rank = history.processes[0].pid;
        std::fs::remove_dir_all(shim_directory(root.path(), 1)).unwrap();
        let mark = format!("{}/7-0", root.path().display());
        let mut other = Command::new("sleep");
        let mut other = other.arg("1000").env("YARD_ASSIGNMENT", mark).spawn().unwrap();
        let cleared = yard_agent::kill_all(root.path(), &groups);
        let is_spared = is_alive(other.id() as i32);
        other.kill().unwrap();
        other.wait().unwrap();
        assert_eq!(cleared.unwrap(), 0, "the directory knows no assignment");
        // A killed process leaves its cgroup shortly before it exits.
        eventually("both are gone", || !is_alive(rank) && !is_alive(shim));
        assert_eq!(is_spared, is_grouped);
    }
}

#[tokio::test]
async fn an_unreported_job_reveals_a_restored_directory_as_root() {
    let root = Root::new();
    let cgroups = need_cgroups(root.path(), &[]);
    let name = crate::machine::harness::group_name(root.path());
    let mut agent = Agent::with_cgroup(root.path(), &name);
    agent.lease(LONG_MS);
    let detail = assignment("command: sleep 1000");
    agent.send_desired(
        &desired_set(1, vec![desired_entry(1, single_task(), DesiredPhase::Run)]),
        &[(id(1), detail)],
    );
    agent.wait_until(&mut ReportLog::default(), |received| received.started(id(1)) == 1);
    agent.kill();
    std::fs::remove_dir_all(shim_directory(root.path(), 1)).unwrap();
    std::fs::remove_file(Paths::new(root.path()).store()).unwrap();

    let connect = async || {
        let handle = Driver::start(options(root.path(), "n1", cgroups.clone())).await.unwrap();
        let _reports = handle.connected(Sequence(0)).await.unwrap();
        handle.shutdown().await
    };
    let result = connect().await;
    assert!(
        matches!(result, Err(DriverError::StaleState { last_received: Sequence(0) })),
        "{result:?}"
    );
    yard_agent::kill_all(root.path(), &cgroups).unwrap();
    connect().await.unwrap();
}

#[test]
fn the_shim_record_lists_the_started_processes() {
    let root = Root::new();
    let mut agent = Agent::start(root.path());
    let desired = desired_set(1, vec![desired_entry(1, single_task(), DesiredPhase::Run)]);
    agent.lease(LONG_MS);
    agent.send_desired(
        &desired,
        &[(id(1), assignment("ranks_per_node: 2\ncommand: exec sleep 1000"))],
    );
    let mut received = ReportLog::default();
    agent.wait_until(&mut received, |received| received.started(id(1)) == 1);
    let history = History::read(&shim_directory(root.path(), 1).join("record")).unwrap();
    assert_eq!((history.starting, history.started, history.len), (1, 1, 1));
    assert_eq!(history.processes.len(), 2);
    assert!(history.processes.iter().all(|main| is_alive(main.pid)));
    agent.send_desired(&desired_set(2, Vec::new()), &[]);
    agent.wait_until(&mut received, |received| received.is_reaped(id(1)));
    agent.kill();
}

/// Two agents would control the same shims.
#[tokio::test]
async fn a_directory_has_one_agent() {
    let node = Node::start().await;
    let cgroups = yard_agent_base::cgroup::CgroupSupport::none();
    let options = crate::machine::harness::options(node.root.path(), "n2", cgroups);
    let second = yard_agent::driver::Driver::start(options).await;
    assert!(matches!(second, Err(yard_agent::driver::DriverError::InUse { .. })), "{second:?}");
}
