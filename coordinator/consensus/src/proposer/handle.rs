//! The handle through which the rest of the coordinator reads and changes the replicated state.

use super::batch::Proposal;
use super::disk_monitor::lacks_space_for_new_work;
use super::lead::Leadership;
use super::level_raises::raises_to;
use super::read_index::{ReadError, ReadWaiter};
use crate::consistency::{ConsistencyChecker, MemberStatus};
use crate::disk_space::DiskSpace;
use crate::env::Env;
use crate::limits::COMMAND_BYTES_MAX;
use crate::raft::{
    CompactionDelay, Consensus, FatalError, FatalErrorSlot, InboundRpcError, LeaderView,
    MembershipError, OperationError, Replay, RpcKind, SharedState, Update,
};
use crate::storage::{Peer, Promises};
use crate::version::BuildInfo;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use thiserror::Error;
use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use yard_common::id::{LogIndex, MemberId, RequestId};
use yard_core::command::{Actor, Command, Rejection, Reply, preconditions};
use yard_core::feature;
use yard_core::lease::MembershipId;
use yard_core::state::State;

/// Why a proposal has no reply from the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ProposeError {
    /// This member is not the leader. The command had no effect.
    #[error("this coordinator is not the leader")]
    NotLeader {
        /// The leader, if known.
        leader_hint: Option<MemberId>,
    },
    /// The proposal queue is full. The command had no effect.
    #[error("too many pending commands; try again")]
    Overloaded,
    /// The command is too large. It had no effect.
    #[error("the command has {size_bytes} bytes; the limit is {COMMAND_BYTES_MAX}")]
    TooLarge {
        /// The size of the encoded command.
        size_bytes: usize,
    },
    /// The leader, or too many other members, lack disk space. The command had no effect.
    #[error("the disk is full: new work is rejected, but jobs can still finish or be cancelled")]
    DiskFull,
    /// This member has stopped. The command had no effect.
    #[error("this coordinator has stopped")]
    Stopped,
    /// The command may have taken effect, or still may. A retry with the same request id is safe:
    /// the command takes effect only once.
    #[error("the command may or may not take effect; retry with the same request id")]
    OutcomeUnknown,
}

/// Access to the replicated state. Clones are cheap, and refer to the same member.
#[derive(Clone)]
pub struct RaftHandle(pub(super) Arc<HandleInner>);

/// The components that all clones of a handle share.
pub(super) struct HandleInner {
    pub(super) consensus: Consensus,
    pub(super) shared_state: SharedState,
    pub(super) env: Arc<dyn Env>,
    pub(super) lease_promises: Promises,
    pub(super) consistency_checker: ConsistencyChecker,
    pub(super) disk_space: DiskSpace,
    pub(super) build: BuildInfo,
    pub(super) proposal_tx: mpsc::Sender<Proposal>,
    /// One permit for each KiB that is still free in the proposal queue.
    pub(super) queue_capacity_kib: Arc<Semaphore>,
    pub(super) read_tx: mpsc::Sender<ReadWaiter>,
    pub(super) leadership_rx: watch::Receiver<Leadership>,
    pub(super) fatal_error: FatalErrorSlot,
    pub(super) stop: CancellationToken,
}

/// The disk space that a member has reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskReport {
    /// Whether the disk has too little free space for new work.
    pub is_full: bool,
    /// The free space on the disk.
    pub free_bytes: u64,
}

/// A difference that the consistency check found is no longer reported once it is this old.
const DIFFERENCE_AGE_MS_MAX: u64 = 60_000;
/// Another member's disk report is ignored once it is this old.
const DISK_REPORT_AGE_MS_MAX: u64 = 10_000;

/// A stream of the updates that this member applies after the subscription was created.
pub struct Subscription(pub(super) broadcast::Receiver<Update>);

/// Why there is no next update.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum SubscriptionError {
    /// The subscriber was too slow and has missed entries: it must read the state again.
    #[error("{0} entries were missed; read the state again")]
    Lagged(u64),
    /// This member has stopped.
    #[error("this coordinator has stopped")]
    Stopped,
}

impl Subscription {
    /// The next update, if one is waiting.
    pub fn try_next(&mut self) -> Option<Result<Update, SubscriptionError>> {
        match self.0.try_recv() {
            Ok(update) => Some(Ok(update)),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Lagged(missed)) => Some(Err(SubscriptionError::Lagged(missed))),
            Err(TryRecvError::Closed) => Some(Err(SubscriptionError::Stopped)),
        }
    }

    /// Waits for the next update. Entries arrive in index order, and none is skipped, except that
    /// an entry without commands produces no update. Cancel-safe.
    ///
    /// # Errors
    /// If entries were missed, or this member has stopped.
    pub async fn next(&mut self) -> Result<Update, SubscriptionError> {
        self.0.recv().await.map_err(|error| match error {
            RecvError::Lagged(missed) => SubscriptionError::Lagged(missed),
            RecvError::Closed => SubscriptionError::Stopped,
        })
    }
}

impl RaftHandle {
    /// Proposes a command, and returns its result once it is durable on a majority and applied on
    /// this member. Dropping the future does not withdraw the command.
    ///
    /// # Errors
    /// Each [`ProposeError`] variant documents whether the command may have taken effect.
    pub async fn propose(
        &self,
        actor: Actor,
        request_id: Option<RequestId>,
        command: &Command,
    ) -> Result<Result<Reply, Rejection>, ProposeError> {
        if self.check_feature_level(command).is_err() {
            // Only a confirmed leader may reject the command. Any other member's state may predate
            // a raise of the level: followers still forward to a leader that has just restarted.
            self.read_barrier().await.map_err(|error| match error {
                ReadError::NotLeader { leader_hint } => ProposeError::NotLeader { leader_hint },
                ReadError::Overloaded => ProposeError::Overloaded,
                ReadError::Stopped => ProposeError::Stopped,
            })?;
            if let Err(rejection) = self.check_feature_level(command) {
                return Ok(Err(rejection));
            }
        }
        let is_new_work = preconditions(command).is_new_work;
        let encoded_command = (self.0.build.codec.encode_command)(command);
        let command_bytes = encoded_command.len();
        if command_bytes > COMMAND_BYTES_MAX {
            return Err(ProposeError::TooLarge { size_bytes: command_bytes });
        }
        if matches!(*self.0.leadership_rx.borrow(), Leadership::Leader { .. })
            && is_new_work
            && !self.has_space_for_new_work()
        {
            return Err(ProposeError::DiskFull);
        }
        let size_kib = u32::try_from(command_bytes / 1024 + 1).unwrap_or(u32::MAX);
        let acquire_result =
            Arc::clone(&self.0.queue_capacity_kib).try_acquire_many_owned(size_kib);
        let queue_bytes_permit = Some(acquire_result.map_err(|_| ProposeError::Overloaded)?);
        let (result_tx, result_rx) = oneshot::channel();
        let proposal =
            Proposal { actor, request_id, encoded_command, result_tx, queue_bytes_permit };
        self.0.proposal_tx.try_send(proposal).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => ProposeError::Overloaded,
            mpsc::error::TrySendError::Closed(_) => ProposeError::Stopped,
        })?;
        // `result_tx` is dropped if this member stops, or loses its quorum, while the entry is in
        // flight.
        result_rx.await.unwrap_or(Err(ProposeError::OutcomeUnknown))
    }

    /// Rejects a command that needs a higher feature level than the cluster's. Some member might be
    /// unable to decode it, so it must not enter the log. The level is that of the local state,
    /// which may be outdated.
    ///
    /// # Errors
    /// If the level is too low.
    pub fn check_feature_level(&self, command: &Command) -> Result<(), Rejection> {
        let required_level = (self.0.build.codec.required_level)(command);
        // A leader's state has at least this level, which most commands need, so skip reading it.
        if required_level <= feature::FEATURE_LEVEL_MIN {
            return Ok(());
        }
        let (_, state) = self.state();
        let cluster_level = state.feature_level;
        if required_level > cluster_level {
            return Err(Rejection::FeatureLevelTooLow {
                required: required_level,
                current: cluster_level,
            });
        }
        Ok(())
    }

    /// Whether this member and a majority of the voters have disk space for new work.
    #[must_use]
    pub fn has_space_for_new_work(&self) -> bool {
        let HandleInner { disk_space, consistency_checker: checker, consensus, .. } = &*self.0;
        !lacks_space_for_new_work(disk_space, checker, &consensus.voters())
    }

    /// How often the hash of a slice (a fixed part of the state) matched another member's in
    /// consistency checks, and how often a check found a difference.
    #[must_use]
    pub fn consistency_match_and_difference_counts(&self) -> (u64, u64) {
        self.0.consistency_checker.match_and_difference_counts()
    }

    /// Describes the latest difference that a consistency check found, if that was in the last
    /// minute.
    #[must_use]
    pub fn recent_consistency_difference(&self) -> Option<String> {
        let (description, age_ms) = self.0.consistency_checker.last_difference_with_age()?;
        (age_ms < DIFFERENCE_AGE_MS_MAX).then_some(description)
    }

    /// The last log entry with a command that was rejected for violating an invariant of the state,
    /// and a description of that invariant. Covers only entries applied since this member started.
    #[must_use]
    pub fn last_invariant_violation(&self) -> Option<(LogIndex, String)> {
        self.0.shared_state.last_invariant_violation()
    }

    /// The disk reports of this member and of the others that have reported recently.
    #[must_use]
    pub fn disk_reports(&self) -> BTreeMap<MemberId, DiskReport> {
        let to_report = |status: &MemberStatus| DiskReport {
            is_full: status.is_disk_space_low,
            free_bytes: status.free_bytes,
        };
        let mut reports = BTreeMap::new();
        for (member, (status, age_ms)) in self.0.consistency_checker.peer_statuses() {
            if age_ms < DISK_REPORT_AGE_MS_MAX {
                reports.insert(member, to_report(&status));
            }
        }
        reports
            .insert(self.0.consensus.own_id(), to_report(&self.0.consistency_checker.own_status()));
        reports
    }

    /// The index of the last entry that this member has applied, and the resulting state. The call
    /// is cheap, and the state may lag behind the leader's.
    #[must_use]
    pub fn state(&self) -> (LogIndex, Arc<State>) {
        self.0.shared_state.state()
    }

    /// The last applied index, the state at that index, and a subscription to all later updates.
    #[must_use]
    pub fn subscribe(&self) -> (LogIndex, State, Subscription) {
        let (index, state, updates) = self.0.shared_state.subscribe();
        (index, state, Subscription(updates))
    }

    /// Speeds up the start of a member, which applies its log again. Subscribers receive the
    /// entries up to `index` in batches, and those updates omit the copies of the state before and
    /// after each entry. Call this method at most once.
    pub fn replay_in_bulk_through(&self, index: LogIndex) {
        self.0.shared_state.replay_in_bulk_through(index);
    }

    /// A replay of the log from its beginning, for a subscriber that has missed entries.
    #[must_use]
    pub fn replay(&self) -> Replay {
        self.0.consensus.replay(self.0.build)
    }

    /// Lets the history recorder delay log compaction until it has read the entries. The delay has
    /// no effect unless the member was started with a subscriber, by `Service::start_subscribed`.
    #[must_use]
    pub fn compaction_delay(&self) -> &CompactionDelay {
        &self.0.shared_state.compaction_delay
    }

    /// Watches the index of the last applied entry.
    #[must_use]
    pub fn watch_applied_index(&self) -> watch::Receiver<LogIndex> {
        self.0.shared_state.watch_applied_index()
    }

    /// Waits until this member's state includes every write that was acknowledged before this call.
    /// Concurrent callers share one round of messages to the other members. Returns an index that
    /// the state has reached.
    ///
    /// # Errors
    /// If this member is not the leader, cannot confirm its leadership, has too many pending reads,
    /// or has stopped.
    pub async fn read_barrier(&self) -> Result<LogIndex, ReadError> {
        let (result_tx, result_rx) = oneshot::channel();
        self.0.read_tx.try_send(result_tx).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => ReadError::Overloaded,
            mpsc::error::TrySendError::Closed(_) => ReadError::Stopped,
        })?;
        result_rx.await.unwrap_or(Err(ReadError::Stopped))
    }

    /// Watches which member is the leader.
    #[must_use]
    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership_rx.clone()
    }

    /// This member's estimate of the current cluster time. It is never behind the time in the
    /// state.
    #[must_use]
    pub fn local_cluster_ms(&self) -> u64 {
        self.0.shared_state.cluster_ms(self.0.env.monotonic_ms())
    }

    /// The cluster time if this member is the leader, and `None` otherwise.
    #[must_use]
    pub fn leader_cluster_ms(&self) -> Option<u64> {
        let is_leader = matches!(*self.0.leadership_rx.borrow(), Leadership::Leader { .. });
        is_leader.then(|| self.local_cluster_ms())
    }

    /// Creates a cluster with this member as its only voter, and proposes `first_command`, which
    /// must be `ClusterCommand::Initialize`. An interrupted call can be repeated. The cluster
    /// starts at this program's highest feature level, since it has no older members.
    ///
    /// # Errors
    /// If this member already belongs to a cluster with other members, or the proposal fails. As
    /// with [`RaftHandle::propose`], a rejection of the command is the inner error.
    pub async fn init_cluster(
        &self,
        own_address: Peer,
        first_command: &Command,
    ) -> Result<Result<Reply, Rejection>, MembershipError> {
        let peers = self.peers();
        if peers.is_empty() {
            self.0.consensus.initialize(own_address).await?;
        } else if peers.len() > 1 {
            return Err(MembershipError::Refused(
                "this coordinator is part of a cluster already".into(),
            ));
        }
        let init_result = self.propose_when_leader(first_command).await?;
        if init_result.is_err() {
            return Ok(init_result);
        }
        let build = &self.0.build;
        for raise_command in raises_to(build.feature_level_max, &self.state().1, build) {
            if let Err(rejection) = self.propose_when_leader(&raise_command).await? {
                return Ok(Err(rejection));
            }
        }
        Ok(init_result)
    }

    /// Waits until this member is the leader, and then proposes a command. Use it for the first
    /// commands of a new or restored cluster, whose only member is this one.
    ///
    /// # Errors
    /// If this member stops or loses its leadership, or the proposal fails.
    pub async fn propose_when_leader(
        &self,
        command: &Command,
    ) -> Result<Result<Reply, Rejection>, MembershipError> {
        let mut leadership_rx = self.watch_leadership();
        let becomes_leader =
            leadership_rx.wait_for(|leadership| matches!(leadership, Leadership::Leader { .. }));
        becomes_leader.await.map_err(|_| MembershipError::Stopped)?;
        self.propose(Actor::Leader, None, command).await.map_err(|error| match error {
            ProposeError::NotLeader { leader_hint } => MembershipError::NotLeader { leader_hint },
            ProposeError::OutcomeUnknown => MembershipError::OutcomeUnknown,
            ProposeError::Stopped => MembershipError::Stopped,
            ProposeError::Overloaded | ProposeError::TooLarge { .. } | ProposeError::DiskFull => {
                MembershipError::Refused(error.to_string())
            }
        })
    }

    /// Adds a learner, and waits until it has nearly caught up. `id` must not be that of a former
    /// member, since member ids are never reused.
    ///
    /// # Errors
    /// If this member is not the leader, or the change is not possible now.
    pub async fn add_learner_and_wait(
        &self,
        id: MemberId,
        peer: Peer,
    ) -> Result<(), MembershipError> {
        let should_wait = true;
        self.0.consensus.add_learner(id, peer, should_wait).await
    }

    /// Adds a learner, without waiting for it to catch up.
    ///
    /// # Errors
    /// If this member is not the leader, or the change is not possible now.
    pub async fn add_learner_without_waiting(
        &self,
        id: MemberId,
        peer: Peer,
    ) -> Result<(), MembershipError> {
        let should_wait = false;
        self.0.consensus.add_learner(id, peer, should_wait).await
    }

    /// Commits new addresses for these members.
    ///
    /// # Errors
    /// If this member is not the leader, or the change is not possible now.
    pub async fn update_addresses(
        &self,
        peers: BTreeMap<MemberId, Peer>,
    ) -> Result<(), MembershipError> {
        self.0.consensus.update_addresses(peers).await
    }

    /// Removes a learner from the cluster.
    ///
    /// # Errors
    /// If this member is not the leader, or the change is not possible now.
    pub async fn remove_learner(&self, id: MemberId) -> Result<(), MembershipError> {
        self.0.consensus.remove_learner(id).await
    }

    /// The replication status of all members. `None` unless this member is the leader.
    pub fn leader_view(&self) -> Option<LeaderView> {
        self.0.consensus.leader_view()
    }

    /// The 99th percentile of the time that recent log writes took to become durable.
    pub fn flush_p99_us(&self) -> Option<u64> {
        self.0.consensus.flush_p99_us()
    }

    /// Whether this member is the leader, and a majority has recently responded to it. A
    /// partitioned leader keeps its leadership, but not this lease.
    #[must_use]
    pub fn holds_leader_lease(&self) -> bool {
        self.0.consensus.holds_leader_lease()
    }

    /// Makes `voters` the cluster's voters. They must already replicate the log. A former voter
    /// that is not among them leaves the cluster.
    ///
    /// # Errors
    /// If this member is not the leader, or the change is not possible now.
    pub async fn change_voters(&self, voters: BTreeSet<MemberId>) -> Result<(), MembershipError> {
        self.0.consensus.change_voters(voters).await
    }

    /// Asks another voter to become the leader. [`Self::watch_leadership`] shows whether it does.
    ///
    /// # Errors
    /// If that voter lags too far behind, or this member has stopped.
    pub async fn transfer_leadership(&self, successor: MemberId) -> Result<(), MembershipError> {
        self.0.consensus.transfer_leadership(successor).await
    }

    /// The voters that could take over from this leader, the most up-to-date one first. Empty
    /// unless this member is the leader.
    #[must_use]
    pub fn successor_candidates(&self) -> Vec<MemberId> {
        self.0.consensus.successor_candidates()
    }

    /// The addresses of all voters and learners, including this member.
    #[must_use]
    pub fn peers(&self) -> BTreeMap<MemberId, Peer> {
        self.0.consensus.peers()
    }

    /// The index of the latest membership entry in openraft's metrics, from which
    /// [`RaftHandle::peers`] is read. The entry need not be committed. The metrics may lag behind
    /// [`RaftHandle::appended_membership`].
    pub fn membership_index(&self) -> LogIndex {
        self.0.consensus.membership_index()
    }

    /// The id of the latest membership in this member's log, whether or not it is applied. A new
    /// membership entry shows here before this member acknowledges that it has appended the entry.
    pub fn appended_membership(&self) -> MembershipId {
        let appended_index = self.0.consensus.appended_membership_index();
        let (applied_index, state) = self.state();
        if appended_index > applied_index {
            MembershipId(appended_index)
        } else {
            state.membership.id
        }
    }

    /// [`RaftHandle::membership_index`] and [`RaftHandle::peers`], read atomically.
    pub fn membership(&self) -> (LogIndex, BTreeMap<MemberId, Peer>) {
        self.0.consensus.membership()
    }

    /// Starts writing a snapshot. [`RaftHandle::latest_snapshot`] shows when it is complete.
    ///
    /// # Errors
    /// If this member has stopped.
    pub async fn trigger_snapshot(&self) -> Result<(), ReadError> {
        self.0.consensus.trigger_snapshot().await.map_err(|error| match error {
            OperationError::NotLeader(hint) => ReadError::NotLeader { leader_hint: hint },
            OperationError::OutcomeUnknown | OperationError::Stopped => ReadError::Stopped,
        })
    }

    /// The index of the latest snapshot's last entry, and the snapshot's size in bytes.
    #[must_use]
    pub fn latest_snapshot(&self) -> Option<(LogIndex, u64)> {
        self.0.consensus.latest_snapshot()
    }

    /// Handles a request from another member. The caller has authenticated the sender.
    ///
    /// # Errors
    /// If the request is invalid, the disk is full, or this member has stopped.
    pub async fn handle_rpc(&self, kind: RpcKind, body: &[u8]) -> Result<Bytes, InboundRpcError> {
        match kind {
            RpcKind::ConsistencyCheck => self.0.consistency_checker.handle_request(body),
            RpcKind::Append
            | RpcKind::Vote
            | RpcKind::PreVote
            | RpcKind::Snapshot
            | RpcKind::LeadershipTransfer => self.0.consensus.handle_rpc(kind, body).await,
        }
    }

    /// Lets this member start an election only if no leader has contacted it for `wait`, in
    /// addition to Raft's own timeout. That condition is checked only during the call, so call this
    /// method periodically.
    pub fn postpone_elections(&self, wait: std::time::Duration) {
        self.0.consensus.postpone_elections(wait);
    }

    /// This member's durable promises not to renew node leases.
    #[must_use]
    pub fn lease_promises(&self) -> &Promises {
        &self.0.lease_promises
    }

    /// The fatal error that stopped this member, if there was one.
    #[must_use]
    pub fn fatal_error(&self) -> Option<Arc<FatalError>> {
        self.0.fatal_error.get()
    }

    /// Stops this member with a fatal error.
    pub fn stop_with_error(&self, error: FatalError) {
        self.0.fatal_error.set_if_first(error);
    }

    /// Asks this member to stop; `Service::wait` returns when it has.
    pub fn shutdown(&self) {
        self.0.stop.cancel();
    }
}
