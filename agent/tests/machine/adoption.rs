//! Adoption, in which a new agent takes over the shims of its predecessor. The tests kill agents
//! and shims: ranks keep running, exit statuses stay exact, and a task whose status cannot be known
//! is reported as lost. The suffix `_as_root` marks tests that need root.

use crate::machine::harness::{
    AgentProcess, DataDirectory, FIRST_TASK, JOB_ID, ONE_HOUR_MS, ReportLog, TEST_YARD_EXECUTABLE,
    TestNode, assignment_id, desired_entry, desired_set, details_from_yaml, driver_options,
    eventually, is_alive, read_log, require_cgroups, shim_directory, single_task_chain,
    test_cgroup_name,
};
use std::path::Path;
use std::process::Command;
use yard_agent::driver::{Driver, DriverError};
use yard_agent_base::cgroup::CgroupSupport;
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_agent_base::paths::Paths;
use yard_agent_shim::shim::record::RecordedState;
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::{AttemptNumber, Generation, Sequence, TaskRange};
use yard_core::agent::{Chain, ChainLink, DesiredPhase};

fn chain_of_length(len: u32) -> Chain {
    Chain(vec![ChainLink { tasks: TaskRange { first: 0, len }, attempt: AttemptNumber(1) }])
}

/// The pid of an assignment's shim, found by its working directory.
pub(crate) fn find_shim_pid(data_dir: &Path, allocation: u64) -> i32 {
    let directory = shim_directory(data_dir, allocation);
    let is_shim = |pid: &i32| {
        let cwd = std::fs::read_link(format!("/proc/{pid}/cwd"));
        let executable = std::fs::read_link(format!("/proc/{pid}/exe"));
        cwd.is_ok_and(|cwd| cwd == directory)
            && executable.is_ok_and(|executable| executable == Path::new(TEST_YARD_EXECUTABLE))
    };
    let mut shim_pid = None;
    eventually("the shim runs", || {
        let entries = std::fs::read_dir("/proc").unwrap().flatten();
        let mut pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
        shim_pid = pids.find(is_shim);
        shim_pid.is_some()
    });
    shim_pid.unwrap()
}

/// The agent is killed during each task of a chain, and its successor continues the chain.
#[test]
fn a_chain_continues_after_its_agent_is_killed_during_each_task() {
    let data_dir = DataDirectory::new();
    // Each task waits until a file with this prefix and its index exists.
    let gate_prefix = data_dir.path().join("gate");
    let yaml = format!(
        "command: 'echo $$; while [ ! -e {}.$YARD_TASK_INDEX ]; do sleep 0.1; done; \
         exit $((YARD_TASK_INDEX * 50))'\narray: 0-5",
        gate_prefix.display()
    );
    let desired =
        desired_set(Generation(1), vec![desired_entry(1, chain_of_length(6), DesiredPhase::Run)]);
    let assignment_details = [(assignment_id(1), details_from_yaml(&yaml))];
    let mut reports = ReportLog::default();
    let mut agent = AgentProcess::start(data_dir.path());
    agent.grant_lease(ONE_HOUR_MS);
    agent.send_desired_set(&desired, &assignment_details);
    for task in 0..6u32 {
        agent.wait_until(&mut reports, |reports| {
            reports.started_count(assignment_id(1)) == task + 1
        });
        agent.kill();
        // Until the next agent starts, only the shim observes the rank.
        let read_stdout = || read_log(data_dir.path(), task, WriterId::Rank(0), StreamKind::Stdout);
        eventually("the rank runs", || read_stdout().ends_with('\n'));
        let pid: i32 = read_stdout().trim().parse().unwrap();
        assert!(is_alive(pid), "the rank did not outlive its agent");
        let exits_before_restart = task % 2 == 0;
        if exits_before_restart {
            std::fs::write(format!("{}.{task}", gate_prefix.display()), "").unwrap();
            eventually("the rank is gone", || !is_alive(pid));
        }
        agent = AgentProcess::start(data_dir.path());
        // Send the same state again, as a coordinator does after a reconnect.
        agent.grant_lease(ONE_HOUR_MS);
        agent.send_desired_set(&desired, &assignment_details);
        if !exits_before_restart {
            assert!(is_alive(pid), "the rank did not outlive the adoption");
            std::fs::write(format!("{}.{task}", gate_prefix.display()), "").unwrap();
        }
        agent.wait_until(&mut reports, |reports| {
            reports.exit_causes(assignment_id(1)).len() as u32 > task
        });
    }
    agent.wait_until(&mut reports, |reports| reports.is_reaped(assignment_id(1)));
    let exit_codes = [0, 50, 100, 150, 200, 250];
    assert_eq!(reports.exit_causes(assignment_id(1)), exit_codes.map(ExitCause::Exited));
    assert_eq!(reports.started_count(assignment_id(1)), 6);
    for task in 0..6 {
        let stdout = read_log(data_dir.path(), task, WriterId::Rank(0), StreamKind::Stdout);
        assert_eq!(stdout.lines().count(), 1, "task {task} ran more than once");
    }
}

/// The agent is killed right after it receives a desired set, at various points of the job's start.
#[test]
fn a_job_runs_exactly_once_if_its_agent_is_killed_during_the_start() {
    let data_dir = DataDirectory::new();
    let mut reports = ReportLog::default();
    for round in 1..=20u64 {
        let run_marker_file = data_dir.path().join(format!("ran.{round}"));
        let yaml = format!("command: 'echo x >>{}; exit 3'", run_marker_file.display());
        let desired = desired_set(
            Generation(round),
            vec![desired_entry(round, single_task_chain(), DesiredPhase::Run)],
        );
        let assignment_details = [(assignment_id(round), details_from_yaml(&yaml))];
        let mut agent = AgentProcess::start(data_dir.path());
        agent.grant_lease(ONE_HOUR_MS);
        agent.send_desired_set(&desired, &assignment_details);
        // Spin a little longer in each round, to vary the timing of the kill.
        for _ in 0..round * 2_000 {
            std::hint::spin_loop();
        }
        // Then kill the agent immediately, or when the start has reached one of three points.
        let shim_dir = shim_directory(data_dir.path(), round);
        match round % 4 {
            0 => {}
            // The job may finish, and its directory may be removed, before the first check.
            1 => eventually("the directory is there", || {
                shim_dir.exists() || run_marker_file.exists()
            }),
            2 => {
                let record_path = shim_dir.join("record");
                eventually("the record is there", || {
                    record_path.exists() || run_marker_file.exists()
                });
            }
            _ => eventually("the job has run", || run_marker_file.exists()),
        }
        agent.kill();
        let mut agent = AgentProcess::start(data_dir.path());
        agent.grant_lease(ONE_HOUR_MS);
        agent.send_desired_set(&desired, &assignment_details);
        agent.wait_until(&mut reports, |reports| reports.is_reaped(assignment_id(round)));
        assert_eq!(
            reports.exit_causes(assignment_id(round)),
            [ExitCause::Exited(3)],
            "round {round}"
        );
        assert_eq!(std::fs::read_to_string(&run_marker_file).unwrap(), "x\n", "round {round}");
        agent.kill();
    }
}

/// Kills the agent and the shim, and then deletes the shim's files, as if both had died right after
/// the scratch directory was created. The next shim re-creates that directory.
#[test]
fn an_interrupted_preparation_is_redone_in_a_clean_scratch_directory() {
    let data_dir = DataDirectory::new();
    let mut reports = ReportLog::default();
    let mut agent = AgentProcess::start(data_dir.path());
    agent.grant_lease(ONE_HOUR_MS);
    let assignment_details = [(assignment_id(1), details_from_yaml("command: ls $YARD_JOB_TEMP"))];
    agent.send_desired_set(
        &desired_set(
            Generation(1),
            vec![desired_entry(1, single_task_chain(), DesiredPhase::Prepare)],
        ),
        &assignment_details,
    );
    agent.wait_until(&mut reports, |reports| reports.is_ready(assignment_id(1)));
    let shim_pid = find_shim_pid(data_dir.path(), 1);
    agent.kill();
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(shim_pid), nix::sys::signal::SIGKILL)
        .unwrap();
    eventually("the shim is gone", || !is_alive(shim_pid));
    let scratch_dir = Paths::new(data_dir.path()).scratch(JOB_ID, assignment_id(1));
    // Leave a stale file in the scratch directory. In the shim's directory, keep only `detail`, the
    // file that describes the assignment.
    std::fs::write(scratch_dir.join("old"), "").unwrap();
    for file in std::fs::read_dir(shim_directory(data_dir.path(), 1)).unwrap().flatten() {
        if file.file_name() != "detail" {
            std::fs::remove_file(file.path()).unwrap();
        }
    }
    let mut agent = AgentProcess::start(data_dir.path());
    agent.grant_lease(ONE_HOUR_MS);
    agent.send_desired_set(
        &desired_set(Generation(2), vec![desired_entry(1, single_task_chain(), DesiredPhase::Run)]),
        &assignment_details,
    );
    agent.wait_until(&mut reports, |reports| reports.is_reaped(assignment_id(1)));
    assert_eq!(reports.exit_causes(assignment_id(1)), [ExitCause::Exited(0)]);
    assert_eq!(
        read_log(data_dir.path(), FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout),
        "tmp\n"
    );
    agent.kill();
}

#[tokio::test]
async fn ranks_survive_a_graceful_agent_shutdown() {
    let mut node = TestNode::start().await;
    node.start_job(1, "command: echo $$; exec sleep 1000").await;
    node.wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
    eventually("the rank runs", || {
        node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout).ends_with('\n')
    });
    let pid: i32 =
        node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout).trim().parse().unwrap();
    let TestNode { data_dir, driver, .. } = node;
    driver.shutdown().await.unwrap();
    assert!(is_alive(pid));
    let mut agent = AgentProcess::start(data_dir.path());
    agent.send_desired_set(&desired_set(Generation(2), Vec::new()), &[]);
    let mut reports = ReportLog::default();
    agent.wait_until(&mut reports, |reports| reports.is_reaped(assignment_id(1)));
    assert!(!is_alive(pid));
}

/// The test runs with and without cgroups: the cgroup name `none` disables them.
#[yard_test::needs("root")]
#[test]
fn the_processes_of_a_killed_shim_are_killed_as_root() {
    for cgroup_override in [None, Some("none")] {
        let data_dir = DataDirectory::new();
        require_cgroups(data_dir.path(), &[]);
        let cgroup_name = test_cgroup_name(data_dir.path());
        let mut agent = AgentProcess::start_with_cgroup(
            data_dir.path(),
            cgroup_override.unwrap_or(&cgroup_name),
        );
        let yaml = "command: 'setsid sleep 1000 & echo $!; sleep 1000'\narray: 0-2";
        let desired = desired_set(
            Generation(1),
            vec![desired_entry(1, chain_of_length(3), DesiredPhase::Run)],
        );
        agent.grant_lease(ONE_HOUR_MS);
        agent.send_desired_set(&desired, &[(assignment_id(1), details_from_yaml(yaml))]);
        let mut reports = ReportLog::default();
        agent.wait_until(&mut reports, |reports| reports.started_count(assignment_id(1)) == 1);
        let read_stdout =
            || read_log(data_dir.path(), FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout);
        eventually("the background process runs", || read_stdout().ends_with('\n'));
        let background_pid = read_stdout().trim().parse().unwrap();
        let shim_pid = nix::unistd::Pid::from_raw(find_shim_pid(data_dir.path(), 1));
        nix::sys::signal::kill(shim_pid, nix::sys::signal::Signal::SIGKILL).unwrap();
        agent.wait_until(&mut reports, |reports| reports.is_reaped(assignment_id(1)));
        assert!(
            !is_alive(background_pid),
            "the background process outlived the shim and the report"
        );
        assert_eq!(reports.exit_causes(assignment_id(1)), [ExitCause::Lost(LostReason::Shim)]);
        agent.kill();
    }
}

/// The agent and the shim die together, and the next agent cleans up their processes.
#[test]
fn a_shim_that_died_while_no_agent_ran_is_reported_as_lost() {
    let data_dir = DataDirectory::new();
    let mut agent = AgentProcess::start(data_dir.path());
    let desired =
        desired_set(Generation(1), vec![desired_entry(1, single_task_chain(), DesiredPhase::Run)]);
    agent.grant_lease(ONE_HOUR_MS);
    agent.send_desired_set(
        &desired,
        &[(
            assignment_id(1),
            details_from_yaml("command: setsid sleep 1000 & echo $!; sleep 1000"),
        )],
    );
    let mut reports = ReportLog::default();
    agent.wait_until(&mut reports, |reports| reports.started_count(assignment_id(1)) == 1);
    let read_stdout =
        || read_log(data_dir.path(), FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout);
    eventually("the background process runs", || read_stdout().ends_with('\n'));
    let background_pid = read_stdout().trim().parse().unwrap();
    let shim_pid = nix::unistd::Pid::from_raw(find_shim_pid(data_dir.path(), 1));
    agent.kill();
    nix::sys::signal::kill(shim_pid, nix::sys::signal::Signal::SIGKILL).unwrap();
    let mut agent = AgentProcess::start(data_dir.path());
    agent.wait_until(&mut reports, |reports| reports.is_reaped(assignment_id(1)));
    assert_eq!(reports.exit_causes(assignment_id(1)), [ExitCause::Lost(LostReason::Shim)]);
    assert!(!is_alive(background_pid));
    agent.kill();
}

/// A shim ends its assignment when the lease expires. Here no rank has started, so the shim's
/// record has no exit from which the next agent could take the cause.
#[test]
fn a_prepared_shim_whose_lease_expired_while_no_agent_ran_reports_that_cause() {
    let data_dir = DataDirectory::new();
    let mut agent = AgentProcess::start(data_dir.path());
    let entry = desired_entry(1, single_task_chain(), DesiredPhase::Prepare);
    let short_lease_ms = 5_000;
    agent.grant_lease(short_lease_ms);
    agent.send_desired_set(
        &desired_set(Generation(1), vec![entry]),
        &[(assignment_id(1), details_from_yaml("command: 'true'"))],
    );
    let mut reports = ReportLog::default();
    agent.wait_until(&mut reports, |reports| reports.is_ready(assignment_id(1)));
    agent.kill();
    let record_path = shim_directory(data_dir.path(), 1).join("record");
    let has_ended = || RecordedState::read(&record_path).is_ok_and(|state| state.is_reaped);
    eventually("the shim has ended its assignment", has_ended);
    let mut agent = AgentProcess::start(data_dir.path());
    agent.wait_until(&mut reports, |reports| reports.is_reaped(assignment_id(1)));
    assert_eq!(reports.exit_causes(assignment_id(1)), [ExitCause::Lost(LostReason::LeaseExpired)]);
    agent.kill();
}

/// A data directory that was restored to an earlier state has no record of running processes, so
/// `kill_all` finds them by their cgroup. It trusts the `YARD_ASSIGNMENT` variable only on a node
/// without cgroups, since any process can set that variable.
#[yard_test::needs("root")]
#[test]
fn kill_all_finds_unrecorded_processes_as_root() {
    let no_cgroups = CgroupSupport::none();
    for (has_cgroups, command) in [(true, "exec env -i sleep 1000"), (false, "exec sleep 1000")] {
        let data_dir = DataDirectory::new();
        let cgroup_name = test_cgroup_name(data_dir.path());
        let cgroups =
            if has_cgroups { require_cgroups(data_dir.path(), &[]) } else { no_cgroups.clone() };
        let mut agent = AgentProcess::start_with_cgroup(
            data_dir.path(),
            if has_cgroups { &cgroup_name } else { "none" },
        );
        agent.grant_lease(ONE_HOUR_MS);
        let assignment_details = details_from_yaml(&format!("command: '{command}'"));
        agent.send_desired_set(
            &desired_set(
                Generation(1),
                vec![desired_entry(1, single_task_chain(), DesiredPhase::Run)],
            ),
            &[(assignment_id(1), assignment_details)],
        );
        let mut reports = ReportLog::default();
        agent.wait_until(&mut reports, |reports| reports.started_count(assignment_id(1)) == 1);
        agent.kill();
        let shim_pid = find_shim_pid(data_dir.path(), 1);
        let shim_record =
            RecordedState::read(&shim_directory(data_dir.path(), 1).join("record")).unwrap();
        let rank_pid = shim_record.main_processes[0].pid;
        std::fs::remove_dir_all(shim_directory(data_dir.path(), 1)).unwrap();
        // Start an unrelated process that claims to belong to an assignment.
        let assignment_marker = format!("{}/7-0", data_dir.path().display());
        let mut impostor = Command::new("sleep");
        let mut impostor =
            impostor.arg("1000").env("YARD_ASSIGNMENT", assignment_marker).spawn().unwrap();
        let killed_assignments = yard_agent::kill_all(data_dir.path(), &cgroups);
        let is_impostor_spared = is_alive(impostor.id() as i32);
        impostor.kill().unwrap();
        impostor.wait().unwrap();
        assert!(killed_assignments.unwrap().is_empty(), "the directory records no assignment");
        // A killed process leaves its cgroup shortly before it exits, so it may outlive `kill_all`.
        eventually("both are gone", || !is_alive(rank_pid) && !is_alive(shim_pid));
        assert_eq!(is_impostor_spared, has_cgroups);
    }
}

#[yard_test::needs("root")]
#[tokio::test]
async fn an_unrecorded_running_job_reveals_a_stale_data_directory_as_root() {
    let data_dir = DataDirectory::new();
    let cgroups = require_cgroups(data_dir.path(), &[]);
    let cgroup_name = test_cgroup_name(data_dir.path());
    let mut agent = AgentProcess::start_with_cgroup(data_dir.path(), &cgroup_name);
    agent.grant_lease(ONE_HOUR_MS);
    let assignment_details = details_from_yaml("command: sleep 1000");
    agent.send_desired_set(
        &desired_set(Generation(1), vec![desired_entry(1, single_task_chain(), DesiredPhase::Run)]),
        &[(assignment_id(1), assignment_details)],
    );
    agent.wait_until(&mut ReportLog::default(), |reports| {
        reports.started_count(assignment_id(1)) == 1
    });
    agent.kill();
    std::fs::remove_dir_all(shim_directory(data_dir.path(), 1)).unwrap();
    std::fs::remove_file(Paths::new(data_dir.path()).state_log()).unwrap();

    // The job still runs, but the data directory has no record of it. So the driver reports stale
    // state until `kill_all` has killed the job.
    let start_and_stop_driver = async || {
        let driver =
            Driver::start(driver_options(data_dir.path(), "n1", cgroups.clone())).await.unwrap();
        let _report_rx = driver.notify_connected(Sequence(0)).await.unwrap();
        driver.shutdown().await
    };
    let result = start_and_stop_driver().await;
    assert!(
        matches!(result, Err(DriverError::StaleState { last_received: Sequence(0) })),
        "{result:?}"
    );
    yard_agent::kill_all(data_dir.path(), &cgroups).unwrap();
    start_and_stop_driver().await.unwrap();
}

#[test]
fn the_shim_record_lists_the_started_processes() {
    let data_dir = DataDirectory::new();
    let mut agent = AgentProcess::start(data_dir.path());
    let desired =
        desired_set(Generation(1), vec![desired_entry(1, single_task_chain(), DesiredPhase::Run)]);
    agent.grant_lease(ONE_HOUR_MS);
    agent.send_desired_set(
        &desired,
        &[(assignment_id(1), details_from_yaml("ranks_per_node: 2\ncommand: exec sleep 1000"))],
    );
    let mut reports = ReportLog::default();
    agent.wait_until(&mut reports, |reports| reports.started_count(assignment_id(1)) == 1);
    let shim_record =
        RecordedState::read(&shim_directory(data_dir.path(), 1).join("record")).unwrap();
    // These counts are of tasks, not ranks. The chain has one task, which has started.
    assert_eq!(
        (
            shim_record.started_or_starting_count,
            shim_record.started_count,
            shim_record.startable_count
        ),
        (1, 1, 1)
    );
    assert_eq!(shim_record.main_processes.len(), 2);
    assert!(shim_record.main_processes.iter().all(|process| is_alive(process.pid)));
    agent.send_desired_set(&desired_set(Generation(2), Vec::new()), &[]);
    agent.wait_until(&mut reports, |reports| reports.is_reaped(assignment_id(1)));
    agent.kill();
}

/// A second agent must be refused, since both agents would control the same shims.
#[tokio::test]
async fn a_second_agent_cannot_use_the_same_data_directory() {
    let node = TestNode::start().await;
    let second_options = driver_options(node.data_dir.path(), "n2", CgroupSupport::none());
    let result = Driver::start(second_options).await;
    assert!(matches!(result, Err(DriverError::InUse { .. })), "{result:?}");
}
