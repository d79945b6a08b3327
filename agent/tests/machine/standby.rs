//! Standby shims: they serve the next jobs, and never outlive their agent.

use crate::machine::harness::{
    Agent, LONG_MS, ReportLog, Root, assignment, cgroups, desired_entry, desired_set, eventually,
    id, is_alive, need_cgroups, shim_directory, single_task,
};
use std::path::{Path, PathBuf};
use yard_agent::limits::standby_shims;
use yard_agent_base::cgroup::GroupLimits;
use yard_common::ExitCause;
use yard_core::agent::DesiredPhase;

/// The pids of a process's children.
fn children(pid: u32) -> Vec<i32> {
    let mut pids = Vec::new();
    for task in std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten() {
        let text = std::fs::read_to_string(task.path().join("children")).unwrap_or_default();
        pids.extend(text.split_whitespace().map(|child| child.parse::<i32>().unwrap()));
    }
    pids
}

/// Waits until all standby shims run, and returns their pids.
fn wait_for_standbys(agent: &Agent) -> Vec<i32> {
    let mut pids = Vec::new();
    eventually("all stand by", || {
        pids = children(agent.pid());
        pids.retain(|pid| is_alive(*pid));
        pids.len() == standby_shims()
    });
    pids
}

/// The number of v1 cgroups of standby shims.
fn count_standby_cgroups(root: &Path) -> usize {
    let roots = cgroups(root).v1;
    let names = roots.iter().flat_map(|(_, path)| std::fs::read_dir(path).unwrap().flatten());
    names.filter(|entry| entry.file_name().to_string_lossy().starts_with("ready-")).count()
}

/// Runs one job until it exits, and returns its shim's pid.
fn run(agent: &mut Agent, received: &mut ReportLog, root: &Path, allocation: u64) -> i32 {
    let gate = root.join(format!("gate-{allocation}"));
    let yaml = format!("command: 'while [ ! -e {} ]; do sleep 0.1; done'", gate.display());
    let entry = desired_entry(allocation, single_task(), DesiredPhase::Run);
    agent.send_desired(
        &desired_set(allocation, vec![entry]),
        &[(id(allocation), assignment(&yaml))],
    );
    agent.wait_until(received, |received| received.started(id(allocation)) == 1);
    let directory = shim_directory(root, allocation);
    let cwd_of = |pid: i32| std::fs::read_link(format!("/proc/{pid}/cwd"));
    let shim = children(agent.pid())
        .into_iter()
        .find(|pid| cwd_of(*pid).is_ok_and(|cwd| cwd == directory));
    std::fs::write(gate, "").unwrap();
    agent.wait_until(received, |received| received.is_reaped(id(allocation)));
    assert_eq!(received.causes(id(allocation)), [ExitCause::Exited(0)]);
    shim.expect("the shim is a child of the agent")
}

#[test]
fn a_job_gets_a_standby_shim() {
    let root = Root::new();
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    let mut received = ReportLog::default();
    let mut allocation = 0;
    // Retry, since the agent does not wait for a standby shim that is still starting.
    eventually("a job gets one", || {
        allocation += 1;
        let before = wait_for_standbys(&agent);
        before.contains(&run(&mut agent, &mut received, root.path(), allocation))
    });
    agent.kill();
}

#[test]
fn jobs_run_after_the_standby_shims_were_killed() {
    let root = Root::new();
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    let mut received = ReportLog::default();
    for allocation in 1..=3 {
        for pid in wait_for_standbys(&agent) {
            let dead = nix::unistd::Pid::from_raw(pid);
            nix::sys::signal::kill(dead, nix::sys::signal::Signal::SIGKILL).unwrap();
            eventually("it is gone", || !is_alive(pid));
        }
        run(&mut agent, &mut received, root.path(), allocation);
    }
    wait_for_standbys(&agent);
    agent.kill();
}

#[test]
fn standby_shims_exit_with_their_agent_as_root() {
    let root = Root::new();
    let agent = Agent::start(root.path());
    let pids = wait_for_standbys(&agent);
    agent.kill();
    eventually("they are gone", || !pids.iter().any(|pid| is_alive(*pid)));
    let agent = Agent::start(root.path());
    wait_for_standbys(&agent);
    let hierarchies = need_cgroups(root.path(), &[]).v1.len();
    assert_eq!(
        count_standby_cgroups(root.path()),
        standby_shims() * hierarchies,
        "those of the first agent are removed"
    );
    agent.shutdown();
    assert_eq!(count_standby_cgroups(root.path()), 0);
}

/// The cgroups of assignments, whose names begin with a digit.
fn job_cgroups(root: &Path) -> Vec<PathBuf> {
    let support = cgroups(root);
    let roots = support.v2.iter().chain(support.v1.iter().map(|(_, path)| path));
    let entries =
        roots.flat_map(|path| std::fs::read_dir(path).unwrap().flatten().map(|entry| entry.path()));
    let is_tag =
        |path: &PathBuf| path.file_name().unwrap().to_string_lossy().starts_with(char::is_numeric);
    entries.filter(is_tag).collect()
}

#[test]
fn job_cgroups_are_removed_after_the_shim_exits_as_root() {
    let root = Root::new();
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    let mut received = ReportLog::default();
    let support = need_cgroups(root.path(), &[]);
    run(&mut agent, &mut received, root.path(), 1);
    agent.send_desired(&desired_set(2, Vec::new()), &[]);
    eventually("they are gone", || job_cgroups(root.path()).is_empty());
    // A job that an earlier agent started.
    let gate = root.path().join("gate");
    let yaml = format!("command: 'while [ ! -e {} ]; do sleep 0.1; done'", gate.display());
    let entry = desired_entry(3, single_task(), DesiredPhase::Run);
    agent.send_desired(&desired_set(3, vec![entry]), &[(id(3), assignment(&yaml))]);
    agent.wait_until(&mut received, |received| received.started(id(3)) == 1);
    let hierarchies = usize::from(support.v2.is_some()) + support.v1.len();
    assert_eq!(job_cgroups(root.path()).len(), hierarchies);
    agent.kill();
    let mut agent = Agent::start(root.path());
    std::fs::write(gate, "").unwrap();
    agent.wait_until(&mut received, |received| received.is_reaped(id(3)));
    agent.send_desired(&desired_set(4, Vec::new()), &[]);
    eventually("they are gone", || job_cgroups(root.path()).is_empty());
    agent.shutdown();
    // A cgroup that a dead agent left behind.
    let leftover = support.group("9-0", &GroupLimits::default()).unwrap();
    assert_eq!(job_cgroups(root.path()).len(), hierarchies);
    let agent = Agent::start(root.path());
    eventually("they are gone", || job_cgroups(root.path()).is_empty());
    assert!(leftover.remove(), "nothing of it is there");
    agent.shutdown();
}
