//! Standby shims: later jobs use them, and unused ones never outlive their agent. This file also
//! tests that the cgroups of jobs are removed.
//!
//! The suffix `_as_root` marks a test that must run as root.

use crate::machine::harness::{
    AgentProcess, DataDirectory, ONE_HOUR_MS, ReportLog, assignment_id, desired_entry, desired_set,
    details_from_yaml, detect_cgroups, eventually, is_alive, require_cgroups, shim_directory,
    single_task_chain,
};
use std::path::{Path, PathBuf};
use yard_agent::limits::standby_shim_count;
use yard_agent_base::cgroup::CgroupLimits;
use yard_common::ExitCause;
use yard_common::id::Generation;
use yard_core::agent::DesiredPhase;

/// The pids of a process's children.
fn child_pids(pid: u32) -> Vec<i32> {
    let mut pids = Vec::new();
    for thread in std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten() {
        let text = std::fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        pids.extend(text.split_whitespace().map(|child| child.parse::<i32>().unwrap()));
    }
    pids
}

/// Waits until all standby shims run, and returns their pids.
fn wait_for_standby_shims(agent: &AgentProcess) -> Vec<i32> {
    let mut pids = Vec::new();
    eventually("all standby shims are running", || {
        pids = child_pids(agent.pid());
        pids.retain(|pid| is_alive(*pid));
        pids.len() == standby_shim_count()
    });
    pids
}

/// The number of v1 cgroups of standby shims, whose names begin with `ready-`.
fn count_standby_cgroups(data_dir: &Path) -> usize {
    let v1_roots = detect_cgroups(data_dir).v1_roots;
    let entries = v1_roots.iter().flat_map(|(_, path)| std::fs::read_dir(path).unwrap().flatten());
    entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("ready-")).count()
}

/// Runs one job until it exits, and returns its shim's pid.
fn run_job(
    agent: &mut AgentProcess,
    reports: &mut ReportLog,
    data_dir: &Path,
    allocation: u64,
) -> i32 {
    // The job runs until this file exists, so that its shim can be found.
    let gate_file = data_dir.join(format!("gate-{allocation}"));
    let yaml = format!("command: 'while [ ! -e {} ]; do sleep 0.1; done'", gate_file.display());
    let entry = desired_entry(allocation, single_task_chain(), DesiredPhase::Run);
    let generation = Generation(allocation);
    agent.send_desired_set(
        &desired_set(generation, vec![entry]),
        &[(assignment_id(allocation), details_from_yaml(&yaml))],
    );
    agent.wait_until(reports, |reports| reports.started_count(assignment_id(allocation)) == 1);
    let shim_dir = shim_directory(data_dir, allocation);
    let cwd_of = |pid: i32| std::fs::read_link(format!("/proc/{pid}/cwd"));
    let shim_pid = child_pids(agent.pid())
        .into_iter()
        .find(|pid| cwd_of(*pid).is_ok_and(|cwd| cwd == shim_dir));
    std::fs::write(gate_file, "").unwrap();
    agent.wait_until(reports, |reports| reports.is_reaped(assignment_id(allocation)));
    assert_eq!(reports.exit_causes(assignment_id(allocation)), [ExitCause::Exited(0)]);
    shim_pid.expect("the shim is a child of the agent")
}

#[test]
fn a_job_gets_a_standby_shim() {
    let data_dir = DataDirectory::new();
    let mut agent = AgentProcess::start(data_dir.path());
    agent.grant_lease(ONE_HOUR_MS);
    let mut reports = ReportLog::default();
    let mut allocation = 0;
    // Retry, since the agent does not wait for a standby shim that is still starting.
    eventually("a job gets a standby shim", || {
        allocation += 1;
        let standby_pids = wait_for_standby_shims(&agent);
        let shim_pid = run_job(&mut agent, &mut reports, data_dir.path(), allocation);
        standby_pids.contains(&shim_pid)
    });
    agent.kill();
}

#[test]
fn jobs_run_after_the_standby_shims_were_killed() {
    let data_dir = DataDirectory::new();
    let mut agent = AgentProcess::start(data_dir.path());
    agent.grant_lease(ONE_HOUR_MS);
    let mut reports = ReportLog::default();
    for allocation in 1..=3 {
        for pid in wait_for_standby_shims(&agent) {
            let standby_pid = nix::unistd::Pid::from_raw(pid);
            nix::sys::signal::kill(standby_pid, nix::sys::signal::Signal::SIGKILL).unwrap();
            eventually("the standby shim has exited", || !is_alive(pid));
        }
        run_job(&mut agent, &mut reports, data_dir.path(), allocation);
    }
    wait_for_standby_shims(&agent);
    agent.kill();
}

#[yard_test::needs("root")]
#[test]
fn standby_shims_exit_with_their_agent_as_root() {
    let data_dir = DataDirectory::new();
    let agent = AgentProcess::start(data_dir.path());
    let standby_pids = wait_for_standby_shims(&agent);
    agent.kill();
    eventually("the standby shims have exited", || !standby_pids.iter().any(|pid| is_alive(*pid)));
    let agent = AgentProcess::start(data_dir.path());
    wait_for_standby_shims(&agent);
    let hierarchy_count = require_cgroups(data_dir.path(), &[]).v1_roots.len();
    assert_eq!(
        count_standby_cgroups(data_dir.path()),
        standby_shim_count() * hierarchy_count,
        "the standby cgroups of the first agent are removed"
    );
    agent.shutdown();
    assert_eq!(count_standby_cgroups(data_dir.path()), 0);
}

/// The cgroups of assignments, whose names begin with a digit.
fn job_cgroups(data_dir: &Path) -> Vec<PathBuf> {
    let cgroups = detect_cgroups(data_dir);
    let cgroup_roots = cgroups.v2_root.iter().chain(cgroups.v1_roots.iter().map(|(_, path)| path));
    let entries = cgroup_roots
        .flat_map(|path| std::fs::read_dir(path).unwrap().flatten().map(|entry| entry.path()));
    let is_job_cgroup =
        |path: &PathBuf| path.file_name().unwrap().to_string_lossy().starts_with(char::is_numeric);
    entries.filter(is_job_cgroup).collect()
}

#[yard_test::needs("root")]
#[test]
fn job_cgroups_are_removed_after_the_shim_exits_as_root() {
    let data_dir = DataDirectory::new();
    let mut agent = AgentProcess::start(data_dir.path());
    agent.grant_lease(ONE_HOUR_MS);
    let mut reports = ReportLog::default();
    let cgroups = require_cgroups(data_dir.path(), &[]);
    run_job(&mut agent, &mut reports, data_dir.path(), /* allocation */ 1);
    agent.send_desired_set(&desired_set(Generation(2), Vec::new()), &[]);
    eventually("the job cgroups are removed", || job_cgroups(data_dir.path()).is_empty());
    // The cgroups of a job that an earlier agent started are removed too.
    let gate_file = data_dir.path().join("gate");
    let yaml = format!("command: 'while [ ! -e {} ]; do sleep 0.1; done'", gate_file.display());
    let entry = desired_entry(3, single_task_chain(), DesiredPhase::Run);
    agent.send_desired_set(
        &desired_set(Generation(3), vec![entry]),
        &[(assignment_id(3), details_from_yaml(&yaml))],
    );
    agent.wait_until(&mut reports, |reports| reports.started_count(assignment_id(3)) == 1);
    let hierarchy_count = usize::from(cgroups.v2_root.is_some()) + cgroups.v1_roots.len();
    assert_eq!(job_cgroups(data_dir.path()).len(), hierarchy_count);
    agent.kill();
    let mut agent = AgentProcess::start(data_dir.path());
    std::fs::write(gate_file, "").unwrap();
    agent.wait_until(&mut reports, |reports| reports.is_reaped(assignment_id(3)));
    agent.send_desired_set(&desired_set(Generation(4), Vec::new()), &[]);
    eventually("the job cgroups are removed", || job_cgroups(data_dir.path()).is_empty());
    agent.shutdown();
    // A cgroup that a dead agent left behind is removed too.
    let leftover_cgroup = cgroups.create_cgroup("9-0", &CgroupLimits::default()).unwrap();
    assert_eq!(job_cgroups(data_dir.path()).len(), hierarchy_count);
    let agent = AgentProcess::start(data_dir.path());
    eventually("the job cgroups are removed", || job_cgroups(data_dir.path()).is_empty());
    // The agent has already removed the cgroup. `remove` returns true in that case too.
    assert!(leftover_cgroup.remove(), "no directory of the cgroup remains");
    agent.shutdown();
}
