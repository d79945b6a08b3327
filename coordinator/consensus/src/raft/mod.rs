//! Raft, implemented by openraft, with our own formats for everything that is stored or sent.
//!
//! **Invariants.**
//!
//! - openraft's types stay inside this module, so that the library can be replaced in one place.
//! - A leader's id is (term, member), because two leaders may share a term.
//! - An entry is applied atomically, and all of its commands share its index.
//! - Every member applies a membership entry as the command `SetVoters`, at that entry's index.

mod acks;
mod applied;
mod compaction;
mod fatal_error;
mod fsync_latency;
mod inbound;
mod leader_view;
mod log_store;
mod membership_entries;
mod network;
mod offline_state;
mod piggyback;
mod replay;
mod rollback;
mod runtime;
mod state_machine;
mod transport;
mod types;
mod wire;

#[cfg(test)]
mod tests;

pub use applied::{AppliedEntry, StateTransition, Update};
pub use compaction::CompactionDelay;
pub use fatal_error::{FatalError, UpgradeAdvice};
pub use inbound::InboundRpcError;
pub use leader_view::LeaderView;
pub use offline_state::{OfflineState, load_offline_state};
pub use replay::Replay;
pub use transport::{Lane, OutboundRpc, RpcKind, Transport, TransportError};

pub(crate) use acks::{Ack, Acks};
pub(crate) use applied::SharedState;
pub(crate) use fatal_error::FatalErrorSlot;
pub(crate) use types::CommandReplies;

use self::fsync_latency::FsyncLatency;
use self::inbound::SnapshotReceiver;
use self::log_store::LogStore;
use self::membership_entries::MembershipEntries;
use self::network::Network;
use self::state_machine::StateMachine;
use self::types::{Config, EncodedCommands, leader_from_raft, leader_to_raft};
use crate::disk_space::DiskSpace;
use crate::env::Env;
use crate::limits::LOG_RETAINED_ENTRIES;
use crate::storage::{Log, LogView, Peer, Snapshot, SnapshotStore};
use crate::timeouts::Timeouts;
use crate::version::BuildInfo;
use bytes::Bytes;
use openraft::Instant;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{
    ClientWriteError, Fatal, ForwardToLeader, LinearizableReadError, RaftError,
};
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use openraft::type_config::alias::{OneshotReceiverOf, WatchReceiverOf};
use openraft::{ReadPolicy, ServerState, SnapshotPolicy};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use yard_common::id::{LeaderId, LogIndex, MemberId};

/// One instance of openraft. Our `Config` only selects the types that it works with. Its settings
/// are a separate type, `openraft::Config`.
type RaftNode = openraft::Raft<Config, StateMachine>;

/// One member's instance of Raft. Clones share one instance.
#[derive(Clone)]
pub(crate) struct Consensus {
    raft: RaftNode,
    own_id: MemberId,
    snapshot_receiver: SnapshotReceiver,
    fsync_latency: FsyncLatency,
    membership_entries: MembershipEntries,
    log: LogView,
    current_snapshot: Arc<Mutex<Option<Snapshot>>>,
    /// When a leader last sent entries or a heartbeat, or else when this member started.
    leader_contact_at: Arc<Mutex<tokio::time::Instant>>,
}

/// This member's current Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// This member was elected. It may have been deposed since, without knowing it.
    Leader(LeaderId),
    /// This member is not the leader. The value is the leader's id, if that is known.
    Follower(Option<MemberId>),
}

/// Watches this member's role.
pub(crate) struct RoleWatcher {
    metrics: WatchReceiverOf<Config, openraft::metrics::RaftServerMetrics<Config>>,
    own_id: MemberId,
}

/// Why a Raft operation, such as a write or a read confirmation, did not complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OperationError {
    /// This member is not the leader, and the operation had no effect. The value is the leader's
    /// id, if that is known.
    NotLeader(Option<MemberId>),
    /// The operation may or may not take effect.
    OutcomeUnknown,
    /// This member has stopped, and the operation had no effect.
    Stopped,
}

/// Why a membership change failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MembershipError {
    /// Only the leader can change the membership.
    #[error("this coordinator is not the leader")]
    NotLeader {
        /// The leader, if known.
        leader_hint: Option<MemberId>,
    },
    /// The change is not possible now, for this reason.
    #[error("{0}")]
    Refused(String),
    /// Leadership was lost during the change, which may or may not take effect.
    #[error("leadership was lost; check `yard cluster status` to see whether the change was made")]
    OutcomeUnknown,
    /// This member has stopped.
    #[error("this coordinator has stopped")]
    Stopped,
}

/// An entry that was submitted to Raft, and whose outcome is pending.
pub(crate) struct PendingEntry {
    result_rx: OneshotReceiverOf<Config, ClientWriteResult<Config>>,
    own_id: MemberId,
}

impl PendingEntry {
    /// Waits until the entry is applied. Returns its index, and the outcome of each command.
    pub(crate) async fn outcome(self) -> Result<(LogIndex, CommandReplies), OperationError> {
        match self.result_rx.await {
            Ok(Ok(response)) => Ok((types::index_from_raft(response.log_id.index), response.data)),
            Ok(Err(ClientWriteError::ForwardToLeader(forward))) => {
                Err(not_leader_error(&forward, self.own_id))
            }
            Ok(Err(ClientWriteError::PreconditionFailed(_))) => {
                Err(OperationError::NotLeader(None))
            }
            // A new leader truncated the entry from this log, but it may survive on other members.
            Ok(Err(_)) | Err(_) => Err(OperationError::OutcomeUnknown),
        }
    }
}

fn not_leader_error(forward: &ForwardToLeader<Config>, own_id: MemberId) -> OperationError {
    // openraft names no leader if this member is the leader but no majority has responded recently.
    // During a leadership transfer, it may name this member.
    OperationError::NotLeader(forward.leader_id.map(MemberId).filter(|hint| *hint != own_id))
}

/// The openraft settings for a network with this round-trip time.
///
/// The heartbeat interval exceeds the round trip, since a heartbeat is sent only after the reply to
/// the previous one. A leader without replies loses openraft's leader lease, and commits nothing.
fn raft_config(round_trip_ms: u64) -> openraft::Config {
    let heartbeat_ms = Timeouts::new(round_trip_ms).heartbeat_interval_ms();
    openraft::Config {
        cluster_name: "yard".into(),
        heartbeat_interval: heartbeat_ms,
        election_timeout_min: 3 * heartbeat_ms,
        election_timeout_max: 8 * heartbeat_ms,
        // A candidate that cannot win must not depose a healthy leader.
        enable_pre_vote: Some(true),
        // A restarted leader has lost its applied state, so it must be elected again.
        enable_leader_restore: Some(false),
        // The disk watchdog (`proposer/watchdog.rs`) triggers snapshots instead, based on the
        // log's size in bytes rather than its number of entries.
        snapshot_policy: SnapshotPolicy::Never,
        // In milliseconds. Applies to a snapshot's last chunk, whose reply waits until the whole
        // state is decoded.
        install_snapshot_timeout: 120_000,
        max_in_snapshot_log_to_keep: LOG_RETAINED_ENTRIES,
        replication_lag_threshold: LOG_RETAINED_ENTRIES,
        ..openraft::Config::default()
    }
}

/// The components and settings that Raft needs.
pub(crate) struct Dependencies {
    pub(crate) own_id: MemberId,
    /// The highest round-trip time between members in normal operation.
    pub(crate) round_trip_ms: u64,
    pub(crate) env: Arc<dyn Env>,
    pub(crate) log: Log,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) shared_state: SharedState,
    pub(crate) fatal_error: FatalErrorSlot,
    pub(crate) acks: Acks,
    pub(crate) disk_space: DiskSpace,
    pub(crate) build: BuildInfo,
}

impl Consensus {
    /// This member's id.
    pub(crate) fn own_id(&self) -> MemberId {
        self.own_id
    }

    /// Starts Raft. The state remains that of the last snapshot until a leader is known.
    pub(crate) async fn start(dependencies: Dependencies) -> Result<Consensus, FatalError> {
        let Dependencies { own_id, round_trip_ms, env, log, snapshots, transport, .. } =
            dependencies;
        let Dependencies { shared_state, fatal_error, acks, disk_space, build, .. } = dependencies;
        let snapshot_receiver = SnapshotReceiver::new(snapshots.clone(), disk_space);
        let current_snapshot = Arc::new(Mutex::new(snapshots.latest_at_open().cloned()));
        let state_machine = StateMachine {
            shared_state,
            snapshots,
            current_snapshot: Arc::clone(&current_snapshot),
            build,
            fatal_error: fatal_error.clone(),
        };
        let network = Network { transport, env: Arc::clone(&env), own_id, acks };
        let fsync_latency = FsyncLatency::new();
        let log_view = log.view();
        let membership_entries = MembershipEntries::default();
        let log_store = LogStore {
            log,
            fatal_error,
            fsync_latency: fsync_latency.clone(),
            membership_entries: membership_entries.clone(),
        };
        let config =
            raft_config(round_trip_ms).validate().expect("the settings are checked by a test");
        let raft_startup =
            RaftNode::new(own_id.0, Arc::new(config), network, log_store, state_machine);
        let start_result = runtime::with_env(env, raft_startup).await;
        let raft = start_result.map_err(|error| FatalError::Consensus(error.to_string()))?;
        let voters: Vec<u64> = raft.voter_ids().collect();
        if voters == [own_id.0] {
            // The only voter need not wait for an election timeout.
            let uses_pre_vote = false;
            let election_result = raft.trigger().elect(uses_pre_vote).await;
            election_result.map_err(|error| FatalError::Consensus(error.to_string()))?;
        }
        Ok(Consensus {
            raft,
            own_id,
            snapshot_receiver,
            fsync_latency,
            membership_entries,
            log: log_view,
            current_snapshot,
            leader_contact_at: Arc::new(Mutex::new(tokio::time::Instant::now())),
        })
    }

    /// Watches this member's role.
    pub(crate) fn watch_role(&self) -> RoleWatcher {
        RoleWatcher { metrics: self.raft.server_metrics(), own_id: self.own_id }
    }

    /// Pauses Raft's timer while this member is the leader and the only member, since it then has
    /// no heartbeats to send and no election to start. Resumes the timer otherwise. Call it after
    /// each change that [`RoleWatcher`] reports, which includes membership changes.
    pub(crate) fn pause_or_resume_raft_timer(&self) {
        let is_leader = matches!(self.watch_role().current(), Role::Leader(_));
        let is_sole_leader = is_leader && self.peers().into_keys().eq([self.own_id]);
        self.raft.runtime_config().tick(!is_sole_leader);
    }

    /// Lets this member start an election only if no leader has contacted it for `wait`, in
    /// addition to Raft's own timeout. The decision holds until the next call.
    pub(crate) fn postpone_elections(&self, wait: Duration) {
        let contact_at = *self.leader_contact_at.lock();
        self.raft.runtime_config().elect(contact_at.elapsed() >= wait);
    }

    /// Submits encoded commands as one entry. `leader` is this member's leader id, with which the
    /// commands were stamped. Entries enter the log in the order of the calls.
    pub(crate) async fn propose(
        &self,
        leader: LeaderId,
        commands: Bytes,
    ) -> Result<PendingEntry, OperationError> {
        let (responder, result_rx) = ProgressResponder::complete_only();
        let write = self.raft.write(EncodedCommands(commands));
        let write = write.with_leader(leader_to_raft(leader)).responder(responder);
        write.await.map_err(|_| OperationError::Stopped)?;
        Ok(PendingEntry { result_rx, own_id: self.own_id })
    }

    /// Whether this member has Raft's leader lease, which is unrelated to a node's lease: it is the
    /// leader, and a majority has responded within the longest election timeout. A leader that is
    /// the only voter always has the lease.
    pub(crate) fn holds_leader_lease(&self) -> bool {
        if self.raft.voter_ids().count() <= 1 {
            return self.raft.is_leader();
        }
        let lease_duration = Duration::from_millis(self.raft.config().election_timeout_max);
        let quorum_acked_at =
            self.raft.as_leader().ok().and_then(|leader| leader.last_quorum_acked());
        quorum_acked_at.is_some_and(|quorum_acked_at| quorum_acked_at.elapsed() < lease_duration)
    }

    /// Confirms that this member is the leader, and waits until it has applied every write that was
    /// acknowledged before this call.
    pub(crate) async fn ensure_linearizable(&self) -> Result<(), OperationError> {
        match self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(not_leader_error(&forward, self.own_id))
            }
            // No majority responded, so another member may be the leader by now.
            Err(RaftError::APIError(_)) => Err(OperationError::NotLeader(None)),
            Err(RaftError::Fatal(_)) => Err(OperationError::Stopped),
        }
    }

    /// Creates a cluster with this member as its only voter. The log must be empty.
    pub(crate) async fn initialize(&self, peer: Peer) -> Result<(), MembershipError> {
        match self.raft.initialize(BTreeMap::from([(self.own_id.0, peer)])).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(error)) => Err(MembershipError::Refused(error.to_string())),
            Err(RaftError::Fatal(_)) => Err(MembershipError::Stopped),
        }
    }

    /// Adds a learner. With `should_wait`, returns only once the learner has nearly caught up.
    pub(crate) async fn add_learner(
        &self,
        id: MemberId,
        peer: Peer,
        should_wait: bool,
    ) -> Result<(), MembershipError> {
        self.map_membership_error(self.raft.add_learner(id.0, peer, should_wait).await.map(|_| ()))
    }

    /// Makes `voters` the cluster's voters. A former voter that is not among them leaves the
    /// cluster.
    pub(crate) async fn change_voters(
        &self,
        voters: BTreeSet<MemberId>,
    ) -> Result<(), MembershipError> {
        let voters: BTreeSet<u64> = voters.into_iter().map(|id| id.0).collect();
        let retains_removed_voters = false;
        self.map_membership_error(
            self.raft.change_membership(voters, retains_removed_voters).await.map(|_| ()),
        )
    }

    fn map_membership_error(
        &self,
        result: Result<(), RaftError<Config, ClientWriteError<Config>>>,
    ) -> Result<(), MembershipError> {
        match result {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                let hint = forward.leader_id.map(MemberId).filter(|hint| *hint != self.own_id);
                Err(MembershipError::NotLeader { leader_hint: hint })
            }
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
                Err(MembershipError::OutcomeUnknown)
            }
            Err(RaftError::APIError(error)) => Err(MembershipError::Refused(error.to_string())),
            Err(RaftError::Fatal(_)) => Err(MembershipError::Stopped),
        }
    }

    /// The 99th percentile of the time that recent log writes took to become durable.
    pub(crate) fn flush_p99_us(&self) -> Option<u64> {
        self.fsync_latency.p99_us()
    }

    /// Starts writing a snapshot.
    pub(crate) async fn trigger_snapshot(&self) -> Result<(), OperationError> {
        self.raft.trigger().snapshot().await.map_err(|_| OperationError::Stopped)
    }

    /// A replay of the log from its beginning. It loads the current snapshot in place of the
    /// entries that the snapshot covers.
    pub(crate) fn replay(&self, build: BuildInfo) -> Replay {
        Replay::new(self.log.clone(), Arc::clone(&self.current_snapshot), build)
    }

    /// The index of the latest snapshot's last entry, and the snapshot's size in bytes.
    pub(crate) fn latest_snapshot(&self) -> Option<(LogIndex, u64)> {
        let snapshot = self.current_snapshot.lock();
        snapshot
            .as_ref()
            .map(|snapshot| (snapshot.meta().last_included.index, snapshot.state_bytes()))
    }

    /// The addresses of all voters and learners, as of the last entry of the log.
    pub(crate) fn peers(&self) -> BTreeMap<MemberId, Peer> {
        let (_, peers) = self.membership();
        peers
    }

    /// The index of the latest membership entry, and the addresses in that entry. They are read
    /// atomically, because callers that cache the list use the index as its version: with a
    /// mismatched index, a stale list might never be replaced.
    pub(crate) fn membership(&self) -> (LogIndex, BTreeMap<MemberId, Peer>) {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let peers = membership.nodes().map(|(id, peer)| (MemberId(*id), peer.clone()));
        (types::membership_entry_index(membership), peers.collect())
    }

    /// The index of the latest membership entry.
    pub(crate) fn membership_index(&self) -> LogIndex {
        types::membership_entry_index(
            &self.raft.server_metrics().borrow_watched().membership_config,
        )
    }

    /// Like [`Consensus::membership_index`], but counts an entry as soon as its append begins, and
    /// thus before this member acknowledges it to the leader.
    pub(crate) fn appended_membership_index(&self) -> LogIndex {
        // `membership_entries` lacks the entries from before this process started, so
        // `membership_index` is needed too.
        self.membership_index().max(self.membership_entries.latest().unwrap_or(LogIndex(0)))
    }

    /// The voters, as of the last entry of the log.
    pub(crate) fn voters(&self) -> BTreeSet<MemberId> {
        self.raft.voter_ids().map(MemberId).collect()
    }

    /// Handles a Raft request from another member.
    pub(crate) async fn handle_rpc(
        &self,
        kind: RpcKind,
        body: &[u8],
    ) -> Result<Bytes, InboundRpcError> {
        if kind == RpcKind::Append {
            *self.leader_contact_at.lock() = tokio::time::Instant::now();
        }
        inbound::handle_rpc(&self.raft, &self.snapshot_receiver, kind, body).await
    }

    /// Waits until openraft's main Tokio task has exited, and returns the reason.
    pub(crate) async fn wait_for_exit(&self) -> String {
        // The channel of the server metrics closes when that task exits. So does the channel of the
        // full metrics, but it would wake this loop for every log entry.
        let mut server_metrics = self.raft.server_metrics();
        while server_metrics.changed().await.is_ok() {}
        match &self.raft.metrics().borrow_watched().running_state {
            Err(Fatal::Stopped) | Ok(()) => "the Raft task exited".into(),
            Err(error) => error.to_string(),
        }
    }

    /// Stops Raft.
    pub(crate) async fn shutdown(&self) {
        // An error means that Raft has already stopped.
        let _ = self.raft.shutdown().await;
    }
}

impl RoleWatcher {
    /// This member's current role.
    pub(crate) fn current(&self) -> Role {
        let metrics = self.metrics.borrow_watched();
        let leader = leader_from_raft(&metrics.vote.leader_id);
        let is_elected = metrics.vote.committed && leader.member == self.own_id;
        match metrics.state {
            ServerState::Leader if is_elected => Role::Leader(leader),
            _ => {
                let leader_hint = metrics.current_leader.map(MemberId);
                Role::Follower(leader_hint.filter(|id| *id != self.own_id))
            }
        }
    }

    /// Waits for a change of the role or the membership. Returns false once Raft has stopped.
    pub(crate) async fn wait_for_change(&mut self) -> bool {
        self.metrics.changed().await.is_ok()
    }
}
