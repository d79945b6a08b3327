//! Runs Raft members in one thread, with function calls as the network, in-memory disks and Tokio's
//! clock.

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use yard_common::id::{
    ClusterId, Incarnation, LeaderId, LogIndex, MemberId, PrincipalId, RequestId,
};
use yard_coordinator::BuildInfo;
use yard_coordinator::env::{Crash, Env, MemoryDisk, TestEnv};
use yard_coordinator::proposer::{
    DEFAULT_ROUND_TRIP_MS, DiskOptions, Leadership, Options, RaftHandle, Service, Subscription,
};
use yard_coordinator::raft::{
    FatalError, Lane, OutboundRpc, RpcKind, Transport, TransportError, Update,
};
use yard_coordinator::storage::{Peer, StorageIdentity};
use yard_core::command::{AccessCommand, Actor, ClusterCommand, Command, Rejection, Reply};
use yard_core::state::State;

/// The administrator that `ClusterCommand::Initialize` creates.
pub(crate) const ADMIN: Actor = Actor::User(PrincipalId(0));

/// The simulated network between members. Clones refer to the same network.
#[derive(Clone, Default)]
pub(crate) struct TestNetwork(Arc<Mutex<NetworkState>>);

#[derive(Default)]
struct NetworkState {
    handles: BTreeMap<MemberId, RaftHandle>,
    partitioned_members: BTreeSet<MemberId>,
    /// Members whose outgoing messages and incoming log entries are lost. They still receive
    /// heartbeats.
    muted_members: BTreeSet<MemberId>,
    /// Members whose incoming log entries are lost. All their other messages are delivered.
    members_with_blocked_entries: BTreeSet<MemberId>,
    /// Replacements that are applied to incoming log entries, as (recipient, old text, new text).
    corruptions: Vec<(MemberId, &'static str, &'static str)>,
}

/// One member's connection to the network.
struct MemberTransport {
    net: TestNetwork,
    member: MemberId,
}

impl TestNetwork {
    /// Drops all messages to and from a member.
    pub(crate) fn partition(&self, member: MemberId) {
        self.0.lock().unwrap().partitioned_members.insert(member);
    }

    /// Undoes [`Self::partition`].
    pub(crate) fn heal_partition(&self, member: MemberId) {
        self.0.lock().unwrap().partitioned_members.remove(&member);
    }

    /// Drops a member's outgoing messages, and also its incoming log entries. It still receives
    /// heartbeats, which use a separate connection.
    pub(crate) fn mute(&self, member: MemberId) {
        self.0.lock().unwrap().muted_members.insert(member);
    }

    /// Undoes [`Self::mute`].
    pub(crate) fn unmute(&self, member: MemberId) {
        self.0.lock().unwrap().muted_members.remove(&member);
    }

    /// Drops the log entries that are sent to a member, and delivers all other messages.
    pub(crate) fn block_entries(&self, member: MemberId) {
        self.0.lock().unwrap().members_with_blocked_entries.insert(member);
    }

    /// Undoes [`Self::block_entries`].
    pub(crate) fn unblock_entries(&self, member: MemberId) {
        self.0.lock().unwrap().members_with_blocked_entries.remove(&member);
    }

    /// Replaces `old_text` with `new_text` in entries sent to a member, so that its state diverges.
    pub(crate) fn corrupt_entries(
        &self,
        recipient: MemberId,
        old_text: &'static str,
        new_text: &'static str,
    ) {
        assert_eq!(old_text.len(), new_text.len());
        self.0.lock().unwrap().corruptions.push((recipient, old_text, new_text));
    }

    fn apply_corruptions(&self, recipient: MemberId, rpc_kind: RpcKind, body: Bytes) -> Bytes {
        let network = self.0.lock().unwrap();
        let mut bytes = body.to_vec();
        for (_, old_text, new_text) in
            network.corruptions.iter().filter(|(member, ..)| *member == recipient)
        {
            let offsets: Vec<usize> = bytes
                .windows(old_text.len())
                .enumerate()
                .filter(|(_, window)| *window == old_text.as_bytes())
                .map(|(offset, _)| offset)
                .collect();
            for offset in offsets {
                bytes[offset..offset + new_text.len()].copy_from_slice(new_text.as_bytes());
            }
        }
        // Only the RPCs that carry log entries are corrupted.
        if rpc_kind == RpcKind::Append { bytes.into() } else { body }
    }

    fn is_muted(&self, member: MemberId) -> bool {
        self.0.lock().unwrap().muted_members.contains(&member)
    }

    fn can_receive_entries(&self, member: MemberId) -> bool {
        !self.is_muted(member)
            && !self.0.lock().unwrap().members_with_blocked_entries.contains(&member)
    }

    /// The handle of `to`, if that member is running and no partition separates it from `from`.
    fn reachable_handle(&self, from: MemberId, to: MemberId) -> Option<RaftHandle> {
        let network = self.0.lock().unwrap();
        let is_partitioned = network.partitioned_members.contains(&from)
            || network.partitioned_members.contains(&to);
        network.handles.get(&to).filter(|_| !is_partitioned).cloned()
    }
}

impl Transport for MemberTransport {
    fn send_rpc(&self, request: OutboundRpc) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let net = self.net.clone();
        let from = self.member;
        let exchange = async move {
            let OutboundRpc { recipient: to, kind, lane, body, .. } = request;
            let unreachable_error = || TransportError::Unreachable(to, "partitioned".into());
            tokio::time::sleep(Duration::from_millis(1)).await;
            // `Lane::Log` is the connection that carries log entries.
            let handle = net
                .reachable_handle(from, to)
                .filter(|_| lane != Lane::Log || net.can_receive_entries(to));
            let handle = handle.filter(|_| !net.is_muted(from)).ok_or_else(unreachable_error)?;
            let body = net.apply_corruptions(to, kind, body);
            let result = handle.handle_rpc(kind, &body).await;
            let response = result.map_err(|error| TransportError::Failed(to, error.to_string()))?;
            // A partition that began in the meantime loses the response.
            let can_respond = net.reachable_handle(from, to).is_some() && !net.is_muted(to);
            if can_respond { Ok(response) } else { Err(unreachable_error()) }
        };
        exchange.boxed()
    }
}

/// A running Raft member and its disk.
pub(crate) struct Member {
    pub(crate) id: MemberId,
    pub(crate) disk: MemoryDisk,
    pub(crate) handle: RaftHandle,
    service: Option<Service>,
    net: TestNetwork,
}

impl Member {
    /// Starts a member on a disk.
    pub(crate) async fn start(net: &TestNetwork, id: u64, disk: &MemoryDisk) -> Member {
        Member::try_start(net, id, disk).await.unwrap()
    }

    /// Like [`Member::start`], but returns the error if the member cannot start.
    pub(crate) async fn try_start(
        net: &TestNetwork,
        id: u64,
        disk: &MemoryDisk,
    ) -> Result<Member, yard_coordinator::proposer::StartError> {
        // Each member's wall clock starts at a different time.
        let seed = id;
        let start_wall_ms = 1_000_000 * id;
        let env = Arc::new(TestEnv::new(disk.clone(), seed, start_wall_ms));
        Member::start_with_env(net, id, disk, env).await
    }

    /// Starts a member in an environment that the test supplies.
    pub(crate) async fn start_with_env(
        net: &TestNetwork,
        id: u64,
        disk: &MemoryDisk,
        env: Arc<dyn Env>,
    ) -> Result<Member, yard_coordinator::proposer::StartError> {
        Member::start_with_build(net, id, disk, env, BuildInfo::CURRENT).await
    }

    /// Starts a member that simulates the program version `build`.
    pub(crate) async fn start_with_build(
        net: &TestNetwork,
        id: u64,
        disk: &MemoryDisk,
        env: Arc<dyn Env>,
        build: BuildInfo,
    ) -> Result<Member, yard_coordinator::proposer::StartError> {
        let cluster = ClusterId::from_u128(7);
        let incarnation = Incarnation(1);
        let identity = StorageIdentity { cluster, incarnation, member: MemberId(id) };
        Member::start_with_identity(net, identity, disk, env, build).await
    }

    /// Starts a member with any identity, such as that of another cluster.
    pub(crate) async fn start_with_identity(
        net: &TestNetwork,
        identity: StorageIdentity,
        disk: &MemoryDisk,
        env: Arc<dyn Env>,
        build: BuildInfo,
    ) -> Result<Member, yard_coordinator::proposer::StartError> {
        let id = identity.member;
        let disk_options = DiskOptions { reserve_bytes: 256 << 10, ..DiskOptions::DEFAULT };
        let directory = "data".into();
        let round_trip_ms = DEFAULT_ROUND_TRIP_MS;
        let options = Options { identity, directory, disk: disk_options, round_trip_ms, build };
        let transport = Arc::new(MemberTransport { net: net.clone(), member: id });
        let service = Service::start(options, env, transport).await?;
        let handle = service.handle();
        net.0.lock().unwrap().handles.insert(id, handle.clone());
        let disk = disk.clone();
        let net = net.clone();
        Ok(Member { id, disk, handle, service: Some(service), net })
    }

    /// This member's own address, at which the other members reach it.
    pub(crate) fn own_peer_record(&self) -> Peer {
        Peer { address: format!("m{}:1", self.id) }
    }

    /// Initializes a new cluster with this member as its only voter.
    pub(crate) async fn init_cluster(&self) -> Result<Reply, Rejection> {
        let cluster = ClusterId::from_u128(7);
        let initialize = ClusterCommand::Initialize {
            cluster,
            admin_name: "root-admin".into(),
            unix_login: None,
        };
        self.handle
            .init_cluster(self.own_peer_record(), &Command::Cluster(initialize))
            .await
            .unwrap()
    }

    /// Shuts the member down cleanly.
    pub(crate) async fn stop(mut self) -> Result<(), Arc<FatalError>> {
        self.net.0.lock().unwrap().handles.remove(&self.id);
        self.handle.shutdown();
        self.service.take().unwrap().wait().await
    }

    /// Waits until the member stops without being asked to.
    pub(crate) async fn wait_for_exit(mut self) -> Result<(), Arc<FatalError>> {
        self.service.take().unwrap().wait().await
    }

    /// Simulates a crash of the member, and returns its disk for a restart.
    pub(crate) async fn kill(mut self, crash: Crash) -> MemoryDisk {
        self.net.0.lock().unwrap().handles.remove(&self.id);
        self.disk.crash(crash);
        // The crash has invalidated the member's files, so the shutdown cannot write anything.
        self.handle.shutdown();
        let _ = self.service.take().unwrap().wait().await;
        self.disk.clone()
    }

    /// Waits until this member is the leader, and returns its leader id.
    pub(crate) async fn wait_until_leader(&self) -> LeaderId {
        let mut leadership = self.handle.watch_leadership();
        let role = leadership.wait_for(|role| matches!(role, Leadership::Leader { .. })).await;
        match *role.unwrap() {
            Leadership::Leader { id, .. } => id,
            Leadership::Follower { .. } => unreachable!("the wait ends only for a leader"),
        }
    }

    /// Waits until this member has applied the entry at `index`, and returns its state.
    pub(crate) async fn wait_for_applied(&self, index: LogIndex) -> State {
        self.handle
            .watch_applied_index()
            .wait_for(|applied_index| *applied_index >= index)
            .await
            .unwrap();
        State::clone(&self.current_state())
    }

    /// The state as of the last entry that this member has applied.
    pub(crate) fn current_state(&self) -> Arc<State> {
        let (_, state) = self.handle.state();
        state
    }

    /// The index of the last entry that this member has applied.
    pub(crate) fn applied_index(&self) -> LogIndex {
        let (index, _) = self.handle.state();
        index
    }
}

/// A command that adds a user.
pub(crate) fn add_user_command(name: &str) -> Command {
    Command::Access(AccessCommand::AddUser { name: name.into(), unix_login: None, grants: vec![] })
}

/// A request id that is distinct for each `number`, wrapped in `Some` because `propose` takes an
/// `Option`.
pub(crate) fn request_id(number: u128) -> Option<RequestId> {
    Some(RequestId::from_u128(number + 1))
}

/// Whether the state has a user of this name.
pub(crate) fn has_user(state: &State, name: &str) -> bool {
    state.principals.iter().any(|(_, user)| &*user.name == name)
}

/// Applies a subscription's entries to `state_copy` up to `last_index`, and checks that each
/// command has the same outcome as on the member.
pub(crate) async fn replay_updates(
    state_copy: &mut StateCopy,
    updates: &mut Subscription,
    last_index: LogIndex,
) {
    while state_copy.state.applied_index < last_index {
        match updates.next().await.unwrap() {
            Update::Entry(entry) => {
                for (envelope, command, member_outcome) in &entry.commands {
                    let copy_outcome = state_copy.state.apply(entry.index, envelope, command);
                    assert_eq!(copy_outcome, *member_outcome);
                }
            }
            Update::SnapshotInstalled(index) => panic!("the state was replaced at {index}"),
        }
    }
}

/// A test's own copy of the state, outside any member.
pub(crate) struct StateCopy {
    pub(crate) state: State,
}
