//! Stuck disks, whose flushes hang. These tests use real time and real threads, because a hung
//! flush blocks its thread.

use crate::replication::cluster::{member_ids, wait_for_leader_among};
use crate::replication::support::{ADMIN, Member, TestNetwork, add_user_command, has_user};
use futures_util::future::BoxFuture;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;
use tokio::time::{Instant, timeout};
use yard_coordinator::env::{
    BlockingWork, DirectoryHandle, Env, File, FileLockGuard, Listener, MemoryDisk, Socket,
    SystemEnv, TestEnv,
};
use yard_coordinator::proposer::ProposeError;
use yard_coordinator::raft::FatalError;

/// A gate at which file flushes block while it is closed.
#[derive(Clone, Default)]
struct FlushGate(Arc<GateState>);

#[derive(Default)]
struct GateState {
    is_closed: Mutex<bool>,
    changed: Condvar,
}

impl FlushGate {
    fn close(&self) {
        *self.0.is_closed.lock().unwrap() = true;
    }

    fn open(&self) {
        *self.0.is_closed.lock().unwrap() = false;
        self.0.changed.notify_all();
    }

    fn wait_until_open(&self) {
        let is_closed = self.0.is_closed.lock().unwrap();
        drop(self.0.changed.wait_while(is_closed, |is_closed| *is_closed).unwrap());
    }
}

/// An environment in which blocking work runs on real threads, and file flushes wait at a gate.
struct GatedEnv {
    inner: TestEnv,
    gate: FlushGate,
}

struct GatedDirectory {
    inner: Arc<dyn DirectoryHandle>,
    gate: FlushGate,
}

struct GatedFile {
    inner: Arc<dyn File>,
    gate: FlushGate,
}

impl Env for GatedEnv {
    fn monotonic_ms(&self) -> u64 {
        self.inner.monotonic_ms()
    }

    fn wall_ms(&self) -> u64 {
        self.inner.wall_ms()
    }

    fn random(&self) -> u64 {
        self.inner.random()
    }

    fn open_directory(&self, path: &Path) -> io::Result<Arc<dyn DirectoryHandle>> {
        Ok(Arc::new(GatedDirectory {
            inner: self.inner.open_directory(path)?,
            gate: self.gate.clone(),
        }))
    }

    fn spawn_blocking(&self, work: BlockingWork) -> BoxFuture<'static, ()> {
        // On the test's only thread, a flush at a closed gate would also stop all timers.
        SystemEnv.spawn_blocking(work)
    }

    fn spawn_worker(
        &self,
        name: &'static str,
        work: BoxFuture<'static, ()>,
    ) -> io::Result<BoxFuture<'static, ()>> {
        SystemEnv.spawn_worker(name, work)
    }

    fn listen(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        self.inner.listen(address)
    }

    fn dial(&self, host: String, port: u16) -> BoxFuture<'static, io::Result<Socket>> {
        self.inner.dial(host, port)
    }
}

impl GatedDirectory {
    fn wrap_with_gate(&self, file: Arc<dyn File>) -> Arc<dyn File> {
        Arc::new(GatedFile { inner: file, gate: self.gate.clone() })
    }
}

impl DirectoryHandle for GatedDirectory {
    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(self.wrap_with_gate(self.inner.create(name)?))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(self.wrap_with_gate(self.inner.open(name)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.inner.remove(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.inner.list()
    }

    fn sync(&self) -> io::Result<()> {
        self.inner.sync()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.inner.free_bytes()
    }

    fn lock(&self, name: &str) -> io::Result<Box<dyn FileLockGuard>> {
        self.inner.lock(name)
    }
}

impl File for GatedFile {
    fn size(&self) -> io::Result<u64> {
        self.inner.size()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.inner.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.inner.write_at(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.gate.wait_until_open();
        self.inner.sync()
    }
}

/// The gate of each member's disk. Dropping this opens them all, so that no thread stays blocked
/// after a test fails.
struct GatedDisks {
    gates: Vec<FlushGate>,
}

impl Drop for GatedDisks {
    fn drop(&mut self) {
        self.gates.iter().for_each(FlushGate::open);
    }
}

/// Starts three members, led by the first. Returns them and their disks' gates in the same order.
async fn start_three_gated_members(net: &TestNetwork) -> (Vec<Member>, GatedDisks) {
    let mut members = Vec::new();
    let mut gates = Vec::new();
    for id in 1..=3 {
        let disk = MemoryDisk::default();
        let gate = FlushGate::default();
        let seed = id;
        let start_wall_ms = 1_000;
        let env =
            GatedEnv { inner: TestEnv::new(disk.clone(), seed, start_wall_ms), gate: gate.clone() };
        members.push(Member::start_with_env(net, id, &disk, Arc::new(env)).await.unwrap());
        gates.push(gate);
    }
    let leader = &members[0];
    leader.init_cluster().await.unwrap();
    for member in &members[1..] {
        leader.handle.add_learner_and_wait(member.id, member.own_peer_record()).await.unwrap();
    }
    leader.handle.change_voters(member_ids(&[1, 2, 3])).await.unwrap();
    leader.wait_until_leader().await;
    (members, GatedDisks { gates })
}

/// Proposes a new user in a background Tokio task, which returns the proposal's error, if any.
fn spawn_proposal(
    member: &Member,
    name: &'static str,
) -> tokio::task::JoinHandle<Option<ProposeError>> {
    let handle = member.handle.clone();
    tokio::spawn(async move { handle.propose(ADMIN, None, &add_user_command(name)).await.err() })
}

#[tokio::test]
async fn leader_with_a_stuck_disk_transfers_leadership() {
    let net = TestNetwork::default();
    let (members, disks) = start_three_gated_members(&net).await;
    let old_leader = &members[0];
    let old_leader_gate = &disks.gates[0];
    old_leader_gate.close();
    let started_at = Instant::now();
    let proposal = spawn_proposal(old_leader, "behind-a-stuck-disk");
    let followers = [&members[1], &members[2]];
    let follower_index = timeout(Duration::from_secs(30), wait_for_leader_among(&followers))
        .await
        .expect("a new leader");
    let new_leader = followers[follower_index];
    eprintln!("a new leader was elected after {:?}", started_at.elapsed());
    new_leader.handle.propose(ADMIN, None, &add_user_command("after")).await.unwrap().unwrap();
    old_leader_gate.open();
    let index = new_leader.handle.read_barrier().await.unwrap();
    let state = old_leader.wait_for_applied(index).await;
    assert!(has_user(&state, "after"), "the old leader follows, and has lost nothing");
    let proposal_error = proposal.await.unwrap();
    let is_applied = has_user(&state, "behind-a-stuck-disk");
    assert!(proposal_error.is_some() || is_applied, "an acknowledged proposal is applied");
    assert!(members.iter().all(|member| member.handle.fatal_error().is_none()));
}

#[tokio::test]
async fn leader_with_a_stuck_disk_exits_if_no_member_can_take_over() {
    let net = TestNetwork::default();
    let (mut members, disks) = start_three_gated_members(&net).await;
    disks.gates[0].close();
    net.partition(members[0].id);
    let proposal = spawn_proposal(&members[0], "never");
    let started_at = Instant::now();
    let leader = members.remove(0);
    let followers = members;
    let wait_result = timeout(Duration::from_secs(30), leader.wait_for_exit()).await;
    // The leader exits without waiting for its hung flush.
    let error = wait_result.expect("the leader exits").unwrap_err();
    assert!(matches!(*error, FatalError::StuckDisk(_)), "{error}");
    eprintln!("the leader exited after {:?}", started_at.elapsed());
    assert!(!has_user(&followers[0].current_state(), "never"));
    proposal.abort();
}

#[tokio::test]
async fn followers_with_slow_disks_start_no_election() {
    let net = TestNetwork::default();
    let (members, disks) = start_three_gated_members(&net).await;
    let leader = &members[0];
    let follower_gates = &disks.gates[1..];
    let leader_id = leader.wait_until_leader().await;
    follower_gates.iter().for_each(FlushGate::close);
    // These proposals fit into the log's write queue, but need more than one flush.
    let proposals: Vec<_> = (0..50).map(|_| spawn_proposal(leader, "many")).collect();
    // Long enough for a follower that receives no heartbeats to win an election.
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    follower_gates.iter().for_each(FlushGate::open);
    for proposal in proposals {
        assert_eq!(proposal.await.unwrap(), None, "every proposal succeeds");
    }
    assert_eq!(leader.wait_until_leader().await, leader_id, "no member started an election");
}
