//! Processes that nobody can end: they wait in the kernel for a file system that never answers. And
//! shims that hear nothing, for such a reason or another.

use crate::machine::adoption::shim_of;
use crate::machine::world::{
    Agent, Heard, LONG_MS, Node, PATIENCE, Root, assignment, eventually, group_name, id, lease,
    lives, need_cgroups, one, set, shim_directory, wanted,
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
use yard_agent_base::cgroup::Support;
use yard_agent_shim::shim::record::History;
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::JobId;
use yard_core::agent::{DesiredAssignment, DesiredPhase};

/// A file system that answers no request but the first, which the kernel waits for before it sends
/// any. Whoever waits for one that it has taken cannot even be killed.
struct Silence {
    place: TempDir,
    ends: Arc<AtomicBool>,
    /// It has taken a request that it does not answer.
    asked: Arc<AtomicBool>,
    server: Option<JoinHandle<()>>,
}

impl Silence {
    fn mount(takes: bool) -> Silence {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
        let mut options = File::options();
        options.read(true).write(true).custom_flags(nix::libc::O_NONBLOCK);
        let device = options.open("/dev/fuse").expect("this test needs FUSE: modprobe fuse");
        let place = tempfile::tempdir().unwrap();
        let data = format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_raw_fd());
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("silence"), place.path(), Some("fuse"), flags, Some(data.as_str())).unwrap();
        let (ends, asked) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let server = {
            let (ends, asked) = (ends.clone(), asked.clone());
            std::thread::spawn(move || serve(device, takes, &ends, &asked))
        };
        Silence { place, ends, asked, server: Some(server) }
    }

    fn path(&self) -> &Path {
        self.place.path()
    }

    /// The kernel is told that nobody will ever answer: what waited fails.
    fn give_up(&mut self) {
        self.ends.store(true, Ordering::Relaxed);
        if let Some(server) = self.server.take() {
            server.join().unwrap();
        }
    }
}

impl Drop for Silence {
    fn drop(&mut self) {
        self.give_up();
        let _ = umount2(self.path(), MntFlags::MNT_DETACH);
    }
}

/// The device is closed when it returns.
fn serve(mut device: File, takes: bool, ends: &AtomicBool, asked: &AtomicBool) {
    const INIT: u32 = 26;
    let mut request = vec![0; 256 * 1024];
    let mut awaited = PollFlags::POLLIN;
    while !ends.load(Ordering::Relaxed) {
        let mut fds = [PollFd::new(device.as_fd(), awaited)];
        if poll(&mut fds, PollTimeout::from(20u8)) != Ok(1) {
            continue;
        }
        let Ok(len) = device.read(&mut request) else { continue };
        if len < 16 || request[4..8] != INIT.to_ne_bytes() {
            asked.store(true, Ordering::Relaxed);
            continue;
        }
        // Head: length, no error, which request. Then version 7.31, no features, small sizes.
        let mut answer = Vec::new();
        answer.extend(80u32.to_ne_bytes());
        answer.extend(0u32.to_ne_bytes());
        answer.extend(&request[8..16]);
        for word in [7u32, 31, 65_536, 0, 12 | 9 << 16, 65_536, 1, 1] {
            answer.extend(word.to_ne_bytes());
        }
        answer.resize(80, 0);
        device.write_all(&answer).unwrap();
        if !takes {
            awaited = PollFlags::empty();
        }
    }
}

#[tokio::test]
async fn what_does_not_end_is_told_of_and_keeps_what_it_holds_as_root() {
    let mut silence = Silence::mount(true);
    let mut node = Node::start().await;
    let yaml = format!("command: [cat, {}/x]", silence.path().display());
    node.run(1, &yaml).await;
    node.until(|heard| heard.started(id(1)) == 1).await;
    // Before its request is taken it can still be killed.
    eventually("it hangs", || silence.asked.load(Ordering::Relaxed));
    let stop = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 100 };
    node.desire(vec![wanted(1, one(), stop)], Vec::new()).await;
    let told = async {
        loop {
            let (_, shares) = node.handle.shares().await.unwrap();
            match shares.iter().find_map(|share| share.stuck.clone()) {
                Some(stuck) => break stuck,
                None => tokio::time::sleep(std::time::Duration::from_millis(2)).await,
            }
        }
    };
    let stuck = tokio::time::timeout(PATIENCE, told).await.expect("the node says what hangs");
    assert!(stuck.starts_with("cat (") && stuck.contains("in state D"), "{stuck}");
    // Others go on.
    let mut other = assignment("command: 'true'");
    other.job = JobId(2);
    let both = vec![wanted(1, one(), stop), wanted(2, one(), DesiredPhase::Run)];
    node.desire(both, vec![(id(2), other)]).await;
    node.until(|heard| heard.is_reaped(id(2))).await;
    assert!(!node.heard.is_reaped(id(1)), "it holds what it holds until it is gone");
    silence.give_up();
    node.until(|heard| heard.is_reaped(id(1))).await;
    assert_eq!(node.heard.causes(id(1)), [ExitCause::Cancelled]);
    node.handle.shutdown().await.unwrap();
}

/// Whatever they are to end for: a user, the coordinator's clock, the node's own.
#[tokio::test]
async fn what_stopped_shims_watch_over_ends_all_the_same() {
    const ALL: [u64; 3] = [1, 2, 3];
    let mut node = Node::start().await;
    let wants = |phases: [DesiredPhase; 3]| -> Vec<DesiredAssignment> {
        ALL.into_iter().zip(phases).map(|(number, phase)| wanted(number, one(), phase)).collect()
    };
    let detail = |number| {
        let mut detail = assignment("command: exec sleep 1000");
        detail.job = JobId(number);
        (id(number), detail)
    };
    let run = DesiredPhase::Run;
    node.desire(wants([run; 3]), ALL.map(detail).into()).await;
    node.until(|heard| ALL.iter().all(|number| heard.started(id(*number)) == 1)).await;
    let mut ranks = Vec::new();
    for number in ALL {
        let shim = shim_of(node.root.path(), number);
        kill(Pid::from_raw(shim), Signal::SIGSTOP).unwrap();
        let record = shim_directory(node.root.path(), number).join("record");
        ranks.extend(History::read(&record).unwrap().processes.iter().map(|main| main.pid));
    }
    assert!(ranks.len() == 3 && ranks.iter().all(|rank| lives(*rank)));
    let stop = |cause| DesiredPhase::Stop { cause, grace_ms: 0 };
    let phases = [stop(ExitCause::Cancelled), stop(ExitCause::TimedOut), run];
    node.desire(wants(phases), Vec::new()).await;
    let mut lost = lease(2 * LONG_MS);
    lost.fenced_ms = yard_agent_sys::boot_ms();
    node.handle.lease(lost).await.unwrap();
    node.until(|heard| ALL.iter().all(|number| heard.is_reaped(id(*number)))).await;
    assert!(!ranks.iter().any(|rank| lives(*rank)));
    let lost = ExitCause::Lost(LostReason::LeaseExpired);
    let causes = ALL.map(|number| node.heard.causes(id(number)));
    assert_eq!(causes, [[ExitCause::Cancelled], [ExitCause::TimedOut], [lost]]);
    node.handle.shutdown().await.unwrap();
}

/// An agent that did not start the shim knows it by its socket alone.
#[test]
fn what_a_stopped_shim_of_an_earlier_agent_watches_over_ends() {
    let root = Root::new();
    let mut heard = Heard::default();
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    let detail = assignment("command: exec sleep 1000");
    agent.desire(&set(1, vec![wanted(1, one(), DesiredPhase::Run)]), &[(id(1), detail)]);
    agent.until(&mut heard, |heard| heard.started(id(1)) == 1);
    let shim = shim_of(root.path(), 1);
    let record = shim_directory(root.path(), 1).join("record");
    let rank = History::read(&record).unwrap().processes[0].pid;
    kill(Pid::from_raw(shim), Signal::SIGSTOP).unwrap();
    agent.kill();
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    agent.desire(&set(2, Vec::new()), &[]);
    agent.until(&mut heard, |heard| heard.is_reaped(id(1)));
    assert!(!lives(rank) && !lives(shim));
    agent.kill();
}

/// The shim itself looks at the directory of its job, and waits there.
#[tokio::test]
async fn a_shim_that_hangs_ends_when_its_job_is_cancelled_as_root() {
    let silence = Silence::mount(false);
    let mut node = Node::start().await;
    let mut detail = assignment("command: 'true'");
    detail.submit_dir = Some(silence.path().display().to_string());
    node.desire(vec![wanted(1, one(), DesiredPhase::Run)], vec![(id(1), detail)]).await;
    let stop = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 0 };
    node.desire(vec![wanted(1, one(), stop)], Vec::new()).await;
    node.until(|heard| heard.is_reaped(id(1))).await;
    node.handle.shutdown().await.unwrap();
}

/// A shim that hears of a stop when its ranks are gone does not blame them.
#[tokio::test]
async fn what_ended_while_its_shim_was_stopped_has_the_cause_of_the_stop() {
    let mut node = Node::start().await;
    let detail = assignment("command: exec sleep 1000");
    node.desire(vec![wanted(1, one(), DesiredPhase::Run)], vec![(id(1), detail)]).await;
    node.until(|heard| heard.started(id(1)) == 1).await;
    let shim = shim_of(node.root.path(), 1);
    let record = shim_directory(node.root.path(), 1).join("record");
    let rank = History::read(&record).unwrap().processes[0].pid;
    kill(Pid::from_raw(shim), Signal::SIGSTOP).unwrap();
    let stop = DesiredPhase::Stop { cause: ExitCause::Preempted, grace_ms: 0 };
    node.desire(vec![wanted(1, one(), stop)], Vec::new()).await;
    eventually("the agent ends the rank", || !lives(rank));
    kill(Pid::from_raw(shim), Signal::SIGCONT).unwrap();
    node.until(|heard| heard.is_reaped(id(1))).await;
    assert_eq!(node.heard.causes(id(1)), [ExitCause::Preempted]);
    node.handle.shutdown().await.unwrap();
}

/// What ran before an agent was given control groups, or others, is in none of them.
#[test]
fn what_is_in_no_group_of_todays_agent_ends_under_it_as_root() {
    let root = Root::new();
    need_cgroups(root.path(), &[]);
    ends_under_another(&root, "none");
    let root = Root::new();
    let before = format!("{}-before", group_name(root.path()));
    ends_under_another(&root, &before);
    eventually("its groups are removed", || {
        let groups = Support::detect(&before);
        groups.remove();
        groups.v2.iter().chain(groups.v1.iter().map(|(_, at)| at)).all(|at| !at.exists())
    });
}

/// A job of an agent with these groups ends under one that has its own.
fn ends_under_another(root: &Root, before: &str) {
    let mut heard = Heard::default();
    let mut agent = Agent::with_cgroup(root.path(), before);
    agent.lease(LONG_MS);
    let mut detail = assignment("command: sleep 1000 & echo $!; wait");
    detail.job = JobId(1);
    let run = || vec![wanted(1, one(), DesiredPhase::Run)];
    agent.desire(&set(1, run()), &[(id(1), detail)]);
    agent.until(&mut heard, |heard| heard.started(id(1)) == 1);
    let out = root.path().join("logs/1/0.1/0.out");
    let child = || std::fs::read_to_string(&out).ok()?.trim().parse::<i32>().ok();
    eventually("its child says who it is", || child().is_some());
    agent.kill();
    let mut agent = Agent::start(root.path());
    agent.lease(LONG_MS);
    agent.desire(&set(2, run()), &[]);
    kill(Pid::from_raw(shim_of(root.path(), 1)), Signal::SIGKILL).unwrap();
    agent.until(&mut heard, |heard| heard.is_reaped(id(1)));
    assert!(!lives(child().unwrap()));
    agent.kill();
}
