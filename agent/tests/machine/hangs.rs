//! Unkillable processes, which wait in the kernel for an unresponsive file system, and shims that
//! are hung or stopped.

use crate::machine::adoption::shim_of;
use crate::machine::harness::{
    Agent, LONG_MS, Node, ReportLog, Root, TIMEOUT, assignment, desired_entry, desired_set,
    eventually, group_name, id, is_alive, lease, need_cgroups, shim_directory, single_task,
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
use yard_agent_shim::shim::record::History;
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::JobId;
use yard_core::agent::{DesiredAssignment, DesiredPhase};

/// A FUSE file system that answers only the `INIT` request. A process whose request the server has
/// read cannot be killed, even with SIGKILL.
struct HungFileSystem {
    mount_point: TempDir,
    should_stop: Arc<AtomicBool>,
    /// Set once the server has read a request that it will not answer.
    has_request: Arc<AtomicBool>,
    server: Option<JoinHandle<()>>,
}

impl HungFileSystem {
    fn mount(reads_requests: bool) -> HungFileSystem {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
        let mut options = File::options();
        options.read(true).write(true).custom_flags(nix::libc::O_NONBLOCK);
        let device = options.open("/dev/fuse").expect("this test needs FUSE: modprobe fuse");
        let mount_point = tempfile::tempdir().unwrap();
        let data = format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_raw_fd());
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("silence"), mount_point.path(), Some("fuse"), flags, Some(data.as_str()))
            .unwrap();
        let should_stop = Arc::new(AtomicBool::new(false));
        let has_request = Arc::new(AtomicBool::new(false));
        let server = {
            let should_stop = should_stop.clone();
            let has_request = has_request.clone();
            std::thread::spawn(move || serve(device, reads_requests, &should_stop, &has_request))
        };
        HungFileSystem { mount_point, should_stop, has_request, server: Some(server) }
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
fn serve(
    mut device: File,
    reads_requests: bool,
    should_stop: &AtomicBool,
    has_request: &AtomicBool,
) {
    const INIT: u32 = 26;
    let mut request = vec![0; 256 * 1024];
    let mut awaited = PollFlags::POLLIN;
    while !should_stop.load(Ordering::Relaxed) {
        let mut fds = [PollFd::new(device.as_fd(), awaited)];
        if poll(&mut fds, PollTimeout::from(20u8)) != Ok(1) {
            continue;
        }
        let Ok(len) = device.read(&mut request) else { continue };
        if len < 16 || request[4..8] != INIT.to_ne_bytes() {
            has_request.store(true, Ordering::Relaxed);
            continue;
        }
        // The header: length, no error, request id. Then version 7.31, no features, small sizes.
        let mut answer = Vec::new();
        answer.extend(80u32.to_ne_bytes());
        answer.extend(0u32.to_ne_bytes());
        answer.extend(&request[8..16]);
        for word in [7u32, 31, 65_536, 0, 12 | 9 << 16, 65_536, 1, 1] {
            answer.extend(word.to_ne_bytes());
        }
        answer.resize(80, 0);
        device.write_all(&answer).unwrap();
        if !reads_requests {
            awaited = PollFlags::empty();
        }
    }
}

#[tokio::test]
async fn an_unkillable_process_is_reported_and_keeps_its_resources_as_root() {
    let mut hung_fs = HungFileSystem::mount(true);
    let mut node = Node::start().await;
    let yaml = format!("command: [cat, {}/x]", hung_fs.path().display());
    node.run(1, &yaml).await;
    node.wait_until(|received| received.started(id(1)) == 1).await;
    // Until the server has read its request, the process can still be killed.
    eventually("it hangs", || hung_fs.has_request.load(Ordering::Relaxed));
    let stop = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 100 };
    node.send_desired(vec![desired_entry(1, single_task(), stop)], Vec::new()).await;
    let poll_stuck = async {
        loop {
            let (_, shares) = node.handle.statuses().await.unwrap();
            match shares.iter().find_map(|share| share.stuck.clone()) {
                Some(stuck) => break stuck,
                None => tokio::time::sleep(std::time::Duration::from_millis(2)).await,
            }
        }
    };
    let stuck = tokio::time::timeout(TIMEOUT, poll_stuck)
        .await
        .expect("the node reports the stuck process");
    assert!(stuck.starts_with("cat (") && stuck.contains("in state D"), "{stuck}");
    // Other jobs still run.
    let mut other = assignment("command: 'true'");
    other.job = JobId(2);
    let both = vec![
        desired_entry(1, single_task(), stop),
        desired_entry(2, single_task(), DesiredPhase::Run),
    ];
    node.send_desired(both, vec![(id(2), other)]).await;
    node.wait_until(|received| received.is_reaped(id(2))).await;
    assert!(!node.received.is_reaped(id(1)), "it keeps its resources until it exits");
    hung_fs.disconnect();
    node.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(node.received.causes(id(1)), [ExitCause::Cancelled]);
    node.handle.shutdown().await.unwrap();
}

/// Covers each reason to stop: a cancellation, a time limit and an expired lease.
#[tokio::test]
async fn ranks_of_a_frozen_shim_are_still_killed() {
    const ALLOCATIONS: [u64; 3] = [1, 2, 3];
    let mut node = Node::start().await;
    let entries = |phases: [DesiredPhase; 3]| -> Vec<DesiredAssignment> {
        ALLOCATIONS
            .into_iter()
            .zip(phases)
            .map(|(number, phase)| desired_entry(number, single_task(), phase))
            .collect()
    };
    let detail = |number| {
        let mut detail = assignment("command: exec sleep 1000");
        detail.job = JobId(number);
        (id(number), detail)
    };
    let run = DesiredPhase::Run;
    node.send_desired(entries([run; 3]), ALLOCATIONS.map(detail).into()).await;
    node.wait_until(|received| ALLOCATIONS.iter().all(|number| received.started(id(*number)) == 1))
        .await;
    let mut ranks = Vec::new();
    for number in ALLOCATIONS {
        let shim = shim_of(node.root.path(), number);
        kill(Pid::from_raw(shim), Signal::SIGSTOP).unwrap();
        let record = shim_directory(node.root.path(), number).join("record");
        ranks.extend(History::read(&record).unwrap().processes.iter().map(|main| main.pid));
    }
    assert!(ranks.len() == 3 && ranks.iter().all(|rank| is_alive(*rank)));
    let stop = |cause| DesiredPhase::Stop { cause, grace_ms: 0 };
    let phases = [stop(ExitCause::Cancelled), stop(ExitCause::TimedOut), run];
    node.send_desired(entries(phases), Vec::new()).await;
    let mut lost = lease(2 * LONG_MS);
    lost.fenced_ms = yard_agent_sys::boot_ms();
    node.handle.lease(lost).await.unwrap();
    node.wait_until(|received| ALLOCATIONS.iter().all(|number| received.is_reaped(id(*number))))
        .await;
    assert!(!ranks.iter().any(|rank| is_alive(*rank)));
    let lost = ExitCause::Lost(LostReason::LeaseExpired);
    let causes = ALLOCATIONS.map(|number| node.received.causes(id(number)));
    assert_eq!(causes, [[ExitCause::Cancelled], [ExitCause::TimedOut], [lost]]);
    node.handle.shutdown().await.unwrap();
}

/// An agent that did not start the shim knows it only by its socket.
#[test]
fn ranks_of_a_frozen_shim_of_an_earlier_agent_are_killed() {
    let root = Root::new();
    let mut received = ReportLog::default();
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    let detail = assignment("command: exec sleep 1000");
    agent.send_desired(
        &desired_set(1, vec![desired_entry(1, single_task(), DesiredPhase::Run)]),
        &[(id(1), detail)],
    );
    agent.wait_until(&mut received, |received| received.started(id(1)) == 1);
    let shim = shim_of(root.path(), 1);
    let record = shim_directory(root.path(), 1).join("record");
    let rank = History::read(&record).unwrap().processes[0].pid;
    kill(Pid::from_raw(shim), Signal::SIGSTOP).unwrap();
    agent.kill();
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    agent.send_desired(&desired_set(2, Vec::new()), &[]);
    agent.wait_until(&mut received, |received| received.is_reaped(id(1)));
    assert!(!is_alive(rank) && !is_alive(shim));
    agent.kill();
}

/// The shim hangs when it checks the job's working directory.
#[tokio::test]
async fn a_shim_that_hangs_ends_when_its_job_is_cancelled_as_root() {
    let hung_fs = HungFileSystem::mount(false);
    let mut node = Node::start().await;
    let mut detail = assignment("command: 'true'");
    detail.submit_dir = Some(hung_fs.path().display().to_string());
    node.send_desired(
        vec![desired_entry(1, single_task(), DesiredPhase::Run)],
        vec![(id(1), detail)],
    )
    .await;
    let stop = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 0 };
    node.send_desired(vec![desired_entry(1, single_task(), stop)], Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    node.handle.shutdown().await.unwrap();
}

/// A shim that receives the stop only after its ranks were killed must not blame them.
#[tokio::test]
async fn a_rank_killed_while_its_shim_was_frozen_has_the_cause_of_the_stop() {
    let mut node = Node::start().await;
    let detail = assignment("command: exec sleep 1000");
    node.send_desired(
        vec![desired_entry(1, single_task(), DesiredPhase::Run)],
        vec![(id(1), detail)],
    )
    .await;
    node.wait_until(|received| received.started(id(1)) == 1).await;
    let shim = shim_of(node.root.path(), 1);
    let record = shim_directory(node.root.path(), 1).join("record");
    let rank = History::read(&record).unwrap().processes[0].pid;
    kill(Pid::from_raw(shim), Signal::SIGSTOP).unwrap();
    let stop = DesiredPhase::Stop { cause: ExitCause::Preempted, grace_ms: 0 };
    node.send_desired(vec![desired_entry(1, single_task(), stop)], Vec::new()).await;
    eventually("the agent ends the rank", || !is_alive(rank));
    kill(Pid::from_raw(shim), Signal::SIGCONT).unwrap();
    node.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(node.received.causes(id(1)), [ExitCause::Preempted]);
    node.handle.shutdown().await.unwrap();
}

/// A job that started before the agent's cgroup setting changed is in none of its new cgroups.
#[test]
fn jobs_outside_the_current_cgroups_are_cleaned_up_as_root() {
    let root = Root::new();
    need_cgroups(root.path(), &[]);
    check_cleanup_after_cgroup_change(&root, "none");
    let root = Root::new();
    let before = format!("{}-before", group_name(root.path()));
    check_cleanup_after_cgroup_change(&root, &before);
    eventually("its groups are removed", || {
        let groups = CgroupSupport::detect(&before);
        groups.remove();
        groups.v2.iter().chain(groups.v1.iter().map(|(_, path)| path)).all(|path| !path.exists())
    });
}

/// Starts a job under the cgroup `before`, and checks that an agent with another cgroup kills it.
fn check_cleanup_after_cgroup_change(root: &Root, before: &str) {
    let mut received = ReportLog::default();
    let mut agent = Agent::with_cgroup(root.path(), before);
    agent.lease(LONG_MS);
    let mut detail = assignment("command: sleep 1000 & echo $!; wait");
    detail.job = JobId(1);
    let run = || vec![desired_entry(1, single_task(), DesiredPhase::Run)];
    agent.send_desired(&desired_set(1, run()), &[(id(1), detail)]);
    agent.wait_until(&mut received, |received| received.started(id(1)) == 1);
    let out = root.path().join("logs/1/0.1/0.out");
    let child = || std::fs::read_to_string(&out).ok()?.trim().parse::<i32>().ok();
    eventually("the rank prints its child's pid", || child().is_some());
    agent.kill();
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    agent.send_desired(&desired_set(2, run()), &[]);
    kill(Pid::from_raw(shim_of(root.path(), 1)), Signal::SIGKILL).unwrap();
    agent.wait_until(&mut received, |received| received.is_reaped(id(1)));
    assert!(!is_alive(child().unwrap()));
    agent.kill();
}
