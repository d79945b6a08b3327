//! Unkillable processes and unresponsive shims. A process is unkillable while it waits in the
//! kernel for a hung file system. A shim is unresponsive if it waits for such a file system too, or
//! is *frozen* by SIGSTOP. Tests whose names end in `_as_root` must be run as root.

use crate::machine::adoption::find_shim_pid;
use crate::machine::harness::{
    AgentProcess, DataDirectory, ONE_HOUR_MS, ReportLog, TestNode, WAIT_TIMEOUT, assignment_id,
    desired_entry, desired_set, details_from_yaml, eventually, is_alive, lease_valid_for,
    require_cgroups, shim_directory, single_task_chain, test_cgroup_name,
};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use tempfile::TempDir;
use yard_agent_base::cgroup::CgroupSupport;
use yard_agent_shim::shim::record::RecordedState;
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::{Generation, JobId};
use yard_core::agent::{DesiredAssignment, DesiredPhase};

/// How a process hangs when it accesses a [`HungFileSystem`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum HangKind {
    /// The server never reads the request, so a signal can still kill the process.
    Killable,
    /// The server reads the request, so not even SIGKILL can kill the process.
    Unkillable,
}

/// A FUSE file system that answers only the `INIT` request.
struct HungFileSystem {
    mount_point: TempDir,
    should_stop: Arc<AtomicBool>,
    /// Set once the server has read a request that it will not answer.
    has_unanswered_request: Arc<AtomicBool>,
    server: Option<JoinHandle<()>>,
}

impl HungFileSystem {
    fn mount(hang_kind: HangKind) -> HungFileSystem {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
        let mut options = File::options();
        options.read(true).write(true).custom_flags(nix::libc::O_NONBLOCK);
        let device = options.open("/dev/fuse").expect("this test needs FUSE: modprobe fuse");
        let mount_point = tempfile::tempdir().unwrap();
        let mount_options =
            format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_raw_fd());
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(
            Some("hung-fs"),
            mount_point.path(),
            Some("fuse"),
            flags,
            Some(mount_options.as_str()),
        )
        .unwrap();
        let should_stop = Arc::new(AtomicBool::new(false));
        let has_unanswered_request = Arc::new(AtomicBool::new(false));
        let server = {
            let should_stop = should_stop.clone();
            let has_unanswered_request = has_unanswered_request.clone();
            std::thread::spawn(move || {
                serve_fuse_requests(device, hang_kind, &should_stop, &has_unanswered_request)
            })
        };
        HungFileSystem { mount_point, should_stop, has_unanswered_request, server: Some(server) }
    }

    fn path(&self) -> &Path {
        self.mount_point.path()
    }

    /// Closes the FUSE device, which fails all waiting requests.
    fn disconnect(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
        if let Some(server) = self.server.take() {
            server.join().unwrap();
        }
    }
}

impl Drop for HungFileSystem {
    fn drop(&mut self) {
        self.disconnect();
        let _ = umount2(self.path(), MntFlags::MNT_DETACH);
    }
}

/// Runs the FUSE server. Returning closes the device.
fn serve_fuse_requests(
    mut device: File,
    hang_kind: HangKind,
    should_stop: &AtomicBool,
    has_unanswered_request: &AtomicBool,
) {
    const INIT_OPCODE: u32 = 26;
    let mut request = vec![0; 256 * 1024];
    let mut poll_events = PollFlags::POLLIN;
    while !should_stop.load(Ordering::Relaxed) {
        let mut fds = [PollFd::new(device.as_fd(), poll_events)];
        if poll(&mut fds, PollTimeout::from(20u8)) != Ok(1) {
            continue;
        }
        let Ok(request_bytes) = device.read(&mut request) else { continue };
        // A request starts with its length (4 bytes), its opcode (4) and its id (8).
        if request_bytes < 16 || request[4..8] != INIT_OPCODE.to_ne_bytes() {
            has_unanswered_request.store(true, Ordering::Relaxed);
            continue;
        }
        // The reply's header has the length, the error (none) and the request id. The body is a
        // `fuse_init_out`: protocol version 7.31, no optional features, and small buffer sizes.
        let mut reply = Vec::new();
        reply.extend(80u32.to_ne_bytes());
        reply.extend(0u32.to_ne_bytes());
        reply.extend(&request[8..16]);
        for word in [7u32, 31, 65_536, 0, 12 | 9 << 16, 65_536, 1, 1] {
            reply.extend(word.to_ne_bytes());
        }
        reply.resize(80, 0);
        device.write_all(&reply).unwrap();
        if hang_kind == HangKind::Killable {
            // Stop reading, so that later requests stay queued in the kernel.
            poll_events = PollFlags::empty();
        }
    }
}

#[yard_test::needs("root")]
#[tokio::test]
async fn an_unkillable_process_is_reported_and_keeps_its_resources_as_root() {
    let mut hung_fs = HungFileSystem::mount(HangKind::Unkillable);
    let mut node = TestNode::start().await;
    let yaml = format!("command: [cat, {}/x]", hung_fs.path().display());
    node.start_job(1, &yaml).await;
    node.wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
    // Until the server has read its request, the process can still be killed.
    eventually("the process hangs", || hung_fs.has_unanswered_request.load(Ordering::Relaxed));
    let stop = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 100 };
    node.send_desired_set(vec![desired_entry(1, single_task_chain(), stop)], Vec::new()).await;
    let wait_for_stuck = async {
        loop {
            let (_, statuses) = node.driver.statuses().await.unwrap();
            match statuses.iter().find_map(|status| status.stuck_processes.clone()) {
                Some(stuck_processes) => break stuck_processes,
                None => tokio::time::sleep(std::time::Duration::from_millis(2)).await,
            }
        }
    };
    let stuck_processes = tokio::time::timeout(WAIT_TIMEOUT, wait_for_stuck)
        .await
        .expect("the node reports the stuck process");
    assert!(
        stuck_processes.starts_with("cat (") && stuck_processes.contains("in state D"),
        "{stuck_processes}"
    );
    // Other jobs still run.
    let mut other_details = details_from_yaml("command: 'true'");
    other_details.job = JobId(2);
    let entries = vec![
        desired_entry(1, single_task_chain(), stop),
        desired_entry(2, single_task_chain(), DesiredPhase::Run),
    ];
    node.send_desired_set(entries, vec![(assignment_id(2), other_details)]).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(2))).await;
    assert!(
        !node.report_log.is_reaped(assignment_id(1)),
        "the stuck job keeps its resources until it exits"
    );
    hung_fs.disconnect();
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(node.report_log.exit_causes(assignment_id(1)), [ExitCause::Cancelled]);
    node.driver.shutdown().await.unwrap();
}

/// Covers each reason to kill ranks: a cancellation, a time limit and an expired lease.
#[tokio::test]
async fn ranks_of_a_frozen_shim_are_still_killed() {
    const ALLOCATIONS: [u64; 3] = [1, 2, 3];
    let mut node = TestNode::start().await;
    let entries_with_phases = |phases: [DesiredPhase; 3]| -> Vec<DesiredAssignment> {
        ALLOCATIONS
            .into_iter()
            .zip(phases)
            .map(|(allocation, phase)| desired_entry(allocation, single_task_chain(), phase))
            .collect()
    };
    let id_and_details = |allocation| {
        let mut details = details_from_yaml("command: exec sleep 1000");
        details.job = JobId(allocation);
        (assignment_id(allocation), details)
    };
    let run_phase = DesiredPhase::Run;
    node.send_desired_set(
        entries_with_phases([run_phase; 3]),
        ALLOCATIONS.map(id_and_details).into(),
    )
    .await;
    node.wait_until(|reports| {
        ALLOCATIONS.iter().all(|allocation| reports.started_count(assignment_id(*allocation)) == 1)
    })
    .await;
    let mut rank_pids = Vec::new();
    for allocation in ALLOCATIONS {
        let shim_pid = find_shim_pid(node.data_dir.path(), allocation);
        kill(Pid::from_raw(shim_pid), Signal::SIGSTOP).unwrap();
        let record_path = shim_directory(node.data_dir.path(), allocation).join("record");
        rank_pids.extend(
            RecordedState::read(&record_path)
                .unwrap()
                .main_processes
                .iter()
                .map(|process| process.pid),
        );
    }
    assert!(rank_pids.len() == 3 && rank_pids.iter().all(|pid| is_alive(*pid)));
    let stop = |cause| DesiredPhase::Stop { cause, grace_ms: 0 };
    let phases = [stop(ExitCause::Cancelled), stop(ExitCause::TimedOut), run_phase];
    node.send_desired_set(entries_with_phases(phases), Vec::new()).await;
    // Only the deadline for `fenced` ranks has passed, which kills the rank of the third job.
    let mut lease_past_fence_time = lease_valid_for(2 * ONE_HOUR_MS);
    lease_past_fence_time.fenced_until_ms = yard_agent_sys::boot_clock_ms();
    node.driver.apply_lease(lease_past_fence_time).await.unwrap();
    node.wait_until(|reports| {
        ALLOCATIONS.iter().all(|allocation| reports.is_reaped(assignment_id(*allocation)))
    })
    .await;
    assert!(!rank_pids.iter().any(|pid| is_alive(*pid)));
    let lease_expired = ExitCause::Lost(LostReason::LeaseExpired);
    let causes =
        ALLOCATIONS.map(|allocation| node.report_log.exit_causes(assignment_id(allocation)));
    assert_eq!(causes, [[ExitCause::Cancelled], [ExitCause::TimedOut], [lease_expired]]);
    node.driver.shutdown().await.unwrap();
}

/// An agent that did not start a shim is not its parent, and can identify it only through its
/// socket.
#[test]
fn ranks_of_a_frozen_shim_of_an_earlier_agent_are_killed() {
    let data_dir = DataDirectory::new();
    let mut reports = ReportLog::default();
    let mut agent = AgentProcess::start(data_dir.path());
    agent.grant_lease(ONE_HOUR_MS);
    let details = details_from_yaml("command: exec sleep 1000");
    agent.send_desired_set(
        &desired_set(Generation(1), vec![desired_entry(1, single_task_chain(), DesiredPhase::Run)]),
        &[(assignment_id(1), details)],
    );
    agent.wait_until(&mut reports, |reports| reports.started_count(assignment_id(1)) == 1);
    let shim_pid = find_shim_pid(data_dir.path(), 1);
    let record_path = shim_directory(data_dir.path(), 1).join("record");
    let rank_pid = RecordedState::read(&record_path).unwrap().main_processes[0].pid;
    kill(Pid::from_raw(shim_pid), Signal::SIGSTOP).unwrap();
    agent.kill();
    let mut agent = AgentProcess::start(data_dir.path());
    agent.grant_lease(ONE_HOUR_MS);
    agent.send_desired_set(&desired_set(Generation(2), Vec::new()), &[]);
    agent.wait_until(&mut reports, |reports| reports.is_reaped(assignment_id(1)));
    assert!(!is_alive(rank_pid) && !is_alive(shim_pid));
    agent.kill();
}

/// The job's working directory is on a hung file system, so the shim hangs when it checks that
/// directory.
#[yard_test::needs("root")]
#[tokio::test]
async fn a_hung_shim_is_killed_when_its_job_is_cancelled_as_root() {
    let hung_fs = HungFileSystem::mount(HangKind::Killable);
    let mut node = TestNode::start().await;
    let mut details = details_from_yaml("command: 'true'");
    details.submit_dir = Some(hung_fs.path().display().to_string());
    node.start_assignment(1, details).await;
    let stop = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 0 };
    node.send_desired_set(vec![desired_entry(1, single_task_chain(), stop)], Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    node.driver.shutdown().await.unwrap();
}

/// The agent kills the rank while the shim is frozen. When the shim resumes, it must report the
/// stop's cause, and not blame the rank.
#[tokio::test]
async fn a_rank_killed_while_its_shim_was_frozen_is_reported_as_preempted() {
    let mut node = TestNode::start().await;
    node.start_job(1, "command: exec sleep 1000").await;
    node.wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
    let shim_pid = find_shim_pid(node.data_dir.path(), 1);
    let record_path = shim_directory(node.data_dir.path(), 1).join("record");
    let rank_pid = RecordedState::read(&record_path).unwrap().main_processes[0].pid;
    kill(Pid::from_raw(shim_pid), Signal::SIGSTOP).unwrap();
    let stop = DesiredPhase::Stop { cause: ExitCause::Preempted, grace_ms: 0 };
    node.send_desired_set(vec![desired_entry(1, single_task_chain(), stop)], Vec::new()).await;
    eventually("the agent kills the rank", || !is_alive(rank_pid));
    kill(Pid::from_raw(shim_pid), Signal::SIGCONT).unwrap();
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(node.report_log.exit_causes(assignment_id(1)), [ExitCause::Preempted]);
    node.driver.shutdown().await.unwrap();
}

/// After the agent's cgroup setting has changed, a job that started earlier is in none of the
/// agent's new cgroups.
#[yard_test::needs("root")]
#[test]
fn jobs_outside_the_current_cgroups_are_cleaned_up_as_root() {
    let data_dir = DataDirectory::new();
    require_cgroups(data_dir.path(), &[]);
    assert_cleanup_after_cgroup_change(&data_dir, "none");
    let data_dir = DataDirectory::new();
    let old_cgroup = format!("{}-before", test_cgroup_name(data_dir.path()));
    assert_cleanup_after_cgroup_change(&data_dir, &old_cgroup);
    eventually("the old cgroups are removed", || {
        let cgroups = CgroupSupport::detect(&old_cgroup);
        cgroups.remove_agent_cgroups();
        cgroups
            .v2_root
            .iter()
            .chain(cgroups.v1_roots.iter().map(|(_, path)| path))
            .all(|path| !path.exists())
    });
}

/// Starts a job under `old_cgroup`, and checks that an agent with another cgroup kills the job's
/// processes when their shim dies.
fn assert_cleanup_after_cgroup_change(data_dir: &DataDirectory, old_cgroup: &str) {
    let mut reports = ReportLog::default();
    let mut agent = AgentProcess::start_with_cgroup(data_dir.path(), old_cgroup);
    agent.grant_lease(ONE_HOUR_MS);
    let mut details = details_from_yaml("command: sleep 1000 & echo $!; wait");
    details.job = JobId(1);
    let run_entries = || vec![desired_entry(1, single_task_chain(), DesiredPhase::Run)];
    agent.send_desired_set(
        &desired_set(Generation(1), run_entries()),
        &[(assignment_id(1), details)],
    );
    agent.wait_until(&mut reports, |reports| reports.started_count(assignment_id(1)) == 1);
    // This is the stdout of job 1, task 0, attempt 1, rank 0.
    let stdout_path = data_dir.path().join("logs/1/0.1/0.out");
    let child_pid = || std::fs::read_to_string(&stdout_path).ok()?.trim().parse::<i32>().ok();
    eventually("the rank prints its child's pid", || child_pid().is_some());
    agent.kill();
    let mut agent = AgentProcess::start(data_dir.path());
    agent.grant_lease(ONE_HOUR_MS);
    agent.send_desired_set(&desired_set(Generation(2), run_entries()), &[]);
    kill(Pid::from_raw(find_shim_pid(data_dir.path(), 1)), Signal::SIGKILL).unwrap();
    agent.wait_until(&mut reports, |reports| reports.is_reaped(assignment_id(1)));
    assert!(!is_alive(child_pid().unwrap()));
    agent.kill();
}
