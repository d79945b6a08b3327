//! Runs this coordinator's lease grantor: it answers the lease renewals of nodes, and promises the
//! leader not to renew the leases of unreachable nodes.
//!
//! **Invariants.**
//!
//! - A promise is on disk before it is reported.
//! - The grantor receives each node's lease id, and the Raft membership, from the applied state. So
//!   neither ever moves backward.
//! - Before the grantor receives a membership, it has all lease ids that were applied earlier.
//! - No renewal is acknowledged while the log has a membership that the grantor has not received.
//! - Requests for promises are ignored until this coordinator has caught up. Before that, the
//!   grantor may not know the longest lease that it granted before its restart.
//! - Before every answer, the grantor records that this process is running. So if the process was
//!   paused, the grantor detects that before it answers.

use crate::env::Env;
use crate::limits::PROMISE_BATCHES_MAX;
use crate::member::LocalCoordinator;
use crate::proposer::RaftHandle;
use crate::raft::FatalError;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use yard_common::heartbeat::INTERVAL_MS_MIN;
use yard_common::id::{MemberId, NodeId};
use yard_common::state::NodeState;
use yard_convert::wire::{LeaseSweep, LeaseSweepReply};
use yard_core::lease::overload::many_nodes_threshold;
use yard_core::lease::{LeaseGrantor, MembershipId, PendingPromise, PromiseResponse};
use yard_core::lease::{
    LeaseTimes, LeaseVote, Promise, PromiseRecord, Renewal, RenewalAck, RenewalRefusal,
};
use yard_core::state::{Node, State};

/// The delay before a promise is written again after the disk was full.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The lease grantor of this coordinator, and the queue through which its promises are persisted.
pub(crate) struct LeaseService {
    member_id: MemberId,
    env: Arc<dyn Env>,
    grantor: Arc<Mutex<LeaseGrantor>>,
    write_tx: mpsc::Sender<PromiseBatch>,
}

/// The answer to a lease renewal.
pub(crate) struct RenewalAnswer {
    pub(crate) result: Result<RenewalAck, RenewalRefusal>,
    /// The heartbeat interval that this coordinator proposes.
    pub(crate) interval_ms: u64,
    /// The response time that the node should expect; 0 unless this coordinator is overloaded.
    pub(crate) overload_delay_ms: u64,
}

/// A batch of promises to persist, and the channel that returns them once they are durable.
struct PromiseBatch {
    pending_promises: Vec<PendingPromise>,
    promises_tx: oneshot::Sender<Vec<Promise>>,
}

/// Persists promises. It runs in its own Tokio task, so that a cancelled request from the leader
/// cannot leave a promise that is neither made nor withdrawn.
pub(crate) struct PromiseWriter {
    grantor: Arc<Mutex<LeaseGrantor>>,
    raft: RaftHandle,
    queue: mpsc::Receiver<PromiseBatch>,
}

impl LeaseService {
    /// Creates the grantor of a coordinator that starts now, and restores its persisted promises.
    pub(crate) fn new(
        member_id: MemberId,
        longest_lease: LeaseTimes,
        env: Arc<dyn Env>,
        raft: &RaftHandle,
        state: &State,
    ) -> (LeaseService, PromiseWriter) {
        let mut grantor = LeaseGrantor::new(
            member_id,
            state.membership.clone(),
            longest_lease,
            env.monotonic_ms(),
        );
        grantor.load_promises(raft.lease_promises().records());
        let grantor = Arc::new(Mutex::new(grantor));
        let (write_tx, queue) = mpsc::channel(PROMISE_BATCHES_MAX);
        let promise_writer =
            PromiseWriter { grantor: Arc::clone(&grantor), raft: raft.clone(), queue };
        let leases = LeaseService { member_id, env, grantor, write_tx };
        leases.update_from_state(state, state.nodes.iter().map(|(id, _)| id));
        (leases, promise_writer)
    }

    /// The longest lease that this coordinator grants, in milliseconds.
    pub(crate) fn lease_limit_ms(&self) -> u64 {
        self.grantor.lock().lease_limit_ms()
    }

    /// Records that this coordinator still refuses renewals, because it has not caught up.
    pub(crate) fn record_not_serving(&self) {
        let (mut grantor, now_ms) = self.lock_and_mark_alive();
        grantor.record_not_serving(now_ms);
    }

    /// How many nodes are up, but have sent this coordinator no heartbeat since it started. Nodes
    /// whose agents have never connected to the cluster do not count. `None` if the nodes are too
    /// few to matter.
    pub(crate) fn unconnected_node_count(&self, state: &State) -> Option<usize> {
        let grantor = self.grantor.lock();
        let has_yet_to_reconnect = |(id, node): &(NodeId, &Node)| {
            node.state == NodeState::Up && node.has_connected() && !grantor.has_seen(*id)
        };
        let count = state.nodes.iter().filter(has_yet_to_reconnect).count();
        (count >= many_nodes_threshold(state.nodes.len())).then_some(count)
    }

    /// Records how long this coordinator's work has waited, and that this process is running.
    /// Returns the longest recent delay if the coordinator is overloaded.
    pub(crate) fn record_own_delay(&self, delay: Duration) -> Option<Duration> {
        let (mut grantor, now_ms) = self.lock_and_mark_alive();
        grantor.record_own_delay(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX), now_ms);
        let overload = grantor.overload();
        overload.is_overloaded(now_ms).then(|| Duration::from_millis(overload.delay_ms(now_ms)))
    }

    /// Locks the grantor and records that this process is running, which lets the grantor detect a
    /// pause of the process. Also returns the current monotonic time.
    fn lock_and_mark_alive(&self) -> (MutexGuard<'_, LeaseGrantor>, u64) {
        let mut grantor = self.grantor.lock();
        // Read the clock under the lock, so that the grantor never gets a time that is earlier than
        // that of a promise which another caller has just decided.
        let now_ms = self.env.monotonic_ms();
        grantor.record_own_liveness(now_ms);
        (grantor, now_ms)
    }

    /// Like [`LeaseService::lock_and_mark_alive`], and also gives the grantor the latest membership
    /// in this coordinator's log.
    fn lock_for_answer(
        &self,
        appended_membership: MembershipId,
    ) -> (MutexGuard<'_, LeaseGrantor>, u64) {
        let (mut grantor, now_ms) = self.lock_and_mark_alive();
        // The grantor may have received a newer membership since the caller read the log.
        let latest_membership = appended_membership.max(grantor.membership().id);
        grantor.on_membership_appended(latest_membership);
        (grantor, now_ms)
    }

    /// Passes the applied leases of `nodes`, and then the applied membership, to the grantor.
    pub(crate) fn update_from_state(&self, state: &State, nodes: impl Iterator<Item = NodeId>) {
        let mut grantor = self.grantor.lock();
        if let Some(lease_ms) = state.fleet_lease_ms_max() {
            let times = LeaseTimes::for_lease(lease_ms).expect("a default lease is valid");
            grantor.raise_lease_limit(times);
        }
        // `state` may be newer than the entry that caused this call. Before the grantor gets a new
        // membership, it must get all leases that were applied before that membership, not only
        // those of `nodes`.
        let is_new_membership = grantor.membership().id != state.membership.id;
        let all_nodes_if_new_membership =
            state.nodes.iter().map(|(id, _)| id).filter(|_| is_new_membership);
        for id in nodes.chain(all_nodes_if_new_membership) {
            match state.nodes.get(id) {
                Some(node) => grantor.on_lease_applied(id, node.lease),
                None => grantor.forget_node(id),
            }
        }
        grantor.on_membership_applied(state.membership.clone(), self.env.monotonic_ms());
    }

    /// Answers a node's lease renewal. `announced_interval_ms` is the heartbeat interval that the
    /// node has announced. `appended_membership` must be read after the renewal has arrived.
    pub(crate) fn renew(
        &self,
        renewal: &Renewal,
        announced_interval_ms: u64,
        appended_membership: MembershipId,
    ) -> RenewalAnswer {
        let (mut grantor, now_ms) = self.lock_for_answer(appended_membership);
        grantor.on_heartbeat_interval(renewal.node, announced_interval_ms);
        let result = grantor.on_renewal(renewal, now_ms);
        let interval_ms = grantor.proposed_interval_ms();
        let mut overload_delay_ms = 0;
        if grantor.overload().is_overloaded(now_ms) {
            // The delay may arise where this coordinator cannot measure it, such as in the network.
            // So report a minimum that grows with the heartbeat interval, and is 0 in a small
            // fleet. The nodes of a large fleet then wait longer instead of all reconnecting.
            let large_fleet_delay_ms = 2 * (interval_ms - INTERVAL_MS_MIN);
            overload_delay_ms = grantor.overload().delay_ms(now_ms).max(large_fleet_delay_ms);
        }
        RenewalAnswer { result, interval_ms, overload_delay_ms }
    }

    /// The time since this coordinator last received a heartbeat from a node, in milliseconds.
    pub(crate) fn heartbeat_age_ms(&self, node: NodeId) -> u64 {
        let (grantor, now_ms) = self.lock_and_mark_alive();
        grantor.heartbeat_age_ms(node, now_ms)
    }

    /// Answers the leader's periodic request (a *sweep*) for the heartbeat ages of all nodes. Also
    /// makes the requested promises that the grantor allows, and reports them once they are on
    /// disk.
    async fn answer_sweep(
        &self,
        state: &State,
        appended_membership: MembershipId,
        sweep: &LeaseSweep,
    ) -> LeaseSweepReply {
        let mut reply = LeaseSweepReply {
            leader: sweep.leader,
            member: self.member_id,
            heartbeat_ages_ms: Vec::new(),
            lease_votes: Vec::new(),
        };
        // Send a deposed leader an empty reply.
        if state.leader.is_some_and(|leader| leader > sweep.leader) {
            return reply;
        }
        // Reserve the queue slot first: once the grantor has issued a pending promise, nothing may
        // keep that promise from reaching the disk, not even the cancellation of this request.
        let queue_slot = if sweep.promise_requests.is_empty() {
            None
        } else {
            self.write_tx.reserve().await.ok()
        };
        let mut pending_promises = Vec::new();
        {
            let (mut grantor, now_ms) = self.lock_for_answer(appended_membership);
            let heartbeat_age = |id| (id, grantor.adjusted_heartbeat_age_ms(id, now_ms));
            reply.heartbeat_ages_ms = state.nodes.iter().map(|(id, _)| heartbeat_age(id)).collect();
            // If promises were requested and there is no slot, the coordinator is stopping, so it
            // makes none.
            let requested_promises = sweep.promise_requests.iter().filter(|_| queue_slot.is_some());
            for (node, lease) in requested_promises {
                match grantor.on_promise_request(*node, *lease, now_ms) {
                    PromiseResponse::MustPersist(pending_promise) => {
                        pending_promises.push(pending_promise)
                    }
                    PromiseResponse::Promised(promise) => {
                        reply.lease_votes.push(LeaseVote::Promised(promise))
                    }
                    PromiseResponse::Waiting { heartbeat_age_ms, .. } => {
                        reply
                            .lease_votes
                            .push(LeaseVote::NotPromised { node: *node, heartbeat_age_ms });
                    }
                    PromiseResponse::Persisting | PromiseResponse::OtherLease { .. } => {}
                }
            }
        }
        if let Some(queue_slot) = queue_slot.filter(|_| !pending_promises.is_empty()) {
            let (promises_tx, promises_rx) = oneshot::channel();
            queue_slot.send(PromiseBatch { pending_promises, promises_tx });
            // This fails only if the coordinator is stopping, and then the reply is not needed.
            if let Ok(promises) = promises_rx.await {
                reply.lease_votes.extend(promises.into_iter().map(LeaseVote::Promised));
            }
        }
        reply
    }
}

impl LocalCoordinator {
    /// Answers a sweep of the leader, which may be this coordinator.
    pub(crate) async fn answer_lease_sweep(&self, mut sweep: LeaseSweep) -> LeaseSweepReply {
        if !self.catch_up.is_done() {
            sweep.promise_requests.clear();
        }
        let (_, state) = self.raft.state();
        self.leases.answer_sweep(&state, self.raft.appended_membership(), &sweep).await
    }
}

impl PromiseWriter {
    /// Persists queued promises until `stop` is cancelled.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        loop {
            let batch = tokio::select! {
                () = stop.cancelled() => return,
                batch = self.queue.recv() => batch,
            };
            let Some(PromiseBatch { pending_promises, promises_tx }) = batch else {
                return;
            };
            let records: Vec<PromiseRecord> =
                pending_promises.iter().map(PendingPromise::record).collect();
            // On a full disk, keep retrying: a promise does not count as made until it is durable.
            while let Err(error) = self.raft.lease_promises().persist(records.clone()).await {
                if !error.is_disk_full() {
                    return self.raft.stop_with_error(FatalError::Storage(error));
                }
                tracing::warn!(%error, "cannot persist a lease promise yet; retrying");
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = sleep(DISK_FULL_RETRY_DELAY) => {}
                }
            }
            let mut grantor = self.grantor.lock();
            let promises = pending_promises
                .into_iter()
                .map(|pending_promise| grantor.confirm_durable(pending_promise))
                .collect();
            drop(grantor);
            // The request may have been cancelled; the next sweep then reports the promises.
            let _ = promises_tx.send(promises);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{MemoryDisk, TestEnv};
    use futures_util::poll;
    use yard_common::id::{LeaderId, LeaseId};

    const NODE: NodeId = NodeId(4);
    const LEASE: LeaseId = LeaseId(1);
    const MEMBER: MemberId = MemberId(1);

    #[tokio::test(start_paused = true)]
    async fn cancelled_sweep_loses_no_promise() {
        let seed = 1;
        let start_wall_ms = 1_000;
        let env = Arc::new(TestEnv::new(MemoryDisk::default(), seed, start_wall_ms));
        let state = State::default();
        let membership = state.membership.clone();
        let mut grantor =
            LeaseGrantor::new(MEMBER, membership, LeaseTimes::DEFAULT, env.monotonic_ms());
        grantor.on_lease_applied(NODE, LEASE);
        let (write_tx, mut queue) = mpsc::channel(1);
        let grantor = Arc::new(Mutex::new(grantor));
        let leases = LeaseService { member_id: MEMBER, env, grantor, write_tx };
        // Let the node's lease expire, so that the grantor is willing to promise.
        tokio::time::advance(Duration::from_secs(3_600)).await;
        let leader = LeaderId { term: 1, member: MEMBER };
        let sweep = LeaseSweep { leader, promise_requests: vec![(NODE, LEASE)] };
        // The write queue is full, and the leader cancels its first sweep while the sweep waits for
        // a slot.
        let (promises_tx, _) = oneshot::channel();
        leases
            .write_tx
            .try_send(PromiseBatch { pending_promises: Vec::new(), promises_tx })
            .ok()
            .unwrap();
        let mut first_sweep = Box::pin(leases.answer_sweep(&state, state.membership.id, &sweep));
        assert!(poll!(&mut first_sweep).is_pending());
        drop(first_sweep);
        queue.recv().await.unwrap();
        let mut second_sweep = Box::pin(leases.answer_sweep(&state, state.membership.id, &sweep));
        assert!(poll!(&mut second_sweep).is_pending());
        let batch = queue.try_recv().expect("the promise is queued for writing");
        assert_eq!(batch.pending_promises.len(), 1);
    }
}
