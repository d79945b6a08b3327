//! Runs this coordinator's lease grantor: it answers the lease renewals of nodes, and promises the
//! leader not to renew the leases of unreachable nodes.
//!
//! **Invariants.** A promise is on disk before it is reported. The grantor receives leases before
//! any membership that was applied after them. Both come from the applied state, so neither ever
//! moves backward. Before every answer the grantor records that this process is running, so that it
//! detects a stall first.

use crate::env::Env;
use crate::limits::PROMISE_BATCHES_MAX;
use crate::member::Member;
use crate::proposer::Handle;
use crate::raft::FatalError;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use yard_common::id::{MemberId, NodeId};
use yard_convert::wire::{Sweep, Swept};
use yard_core::lease::grantor::STILL_MS;
use yard_core::lease::{Ack, LeaseTimes, LeaseVote, Promise, PromiseRecord, Refusal, Renewal};
use yard_core::lease::{Intent, Judgement, LeaseGrantor};
use yard_core::state::State;

/// How often the grantor records that this process is running, even without requests.
const LIVES: Duration = Duration::from_millis(STILL_MS / 4);
/// The delay before a promise is written again after the disk was full.
const FULL_AGAIN: Duration = Duration::from_secs(1);

/// The lease grantor of this coordinator, and the queue through which its promises are persisted.
pub(crate) struct Leases {
    member: MemberId,
    longest: LeaseTimes,
    env: Arc<dyn Env>,
    grantor: Arc<Mutex<LeaseGrantor>>,
    writes: mpsc::Sender<Write>,
}

/// A batch of promises to persist, and the channel that returns them once they are durable.
struct Write {
    intents: Vec<Intent>,
    done: oneshot::Sender<Vec<Promise>>,
}

/// Persists promises. It runs in its own Tokio task, so that a cancelled request from the leader
/// cannot leave a promise that is neither made nor withdrawn.
pub(crate) struct Promiser {
    grantor: Arc<Mutex<LeaseGrantor>>,
    raft: Handle,
    queue: mpsc::Receiver<Write>,
}

impl Leases {
    /// Creates the grantor of a coordinator that starts now, and restores its persisted promises.
    pub(crate) fn new(
        member: MemberId,
        longest_lease: LeaseTimes,
        env: Arc<dyn Env>,
        raft: &Handle,
        state: &State,
    ) -> (Leases, Promiser) {
        let mut grantor =
            LeaseGrantor::new(member, state.membership.clone(), longest_lease, env.boot_ms());
        grantor.restore(raft.promises().all());
        let grantor = Arc::new(Mutex::new(grantor));
        let (write_tx, queue) = mpsc::channel(PROMISE_BATCHES_MAX);
        let promise_writer = Promiser { grantor: Arc::clone(&grantor), raft: raft.clone(), queue };
        let leases = Leases { member, longest: longest_lease, env, grantor, writes: write_tx };
        leases.learn(state, state.nodes.iter().map(|(id, _)| id));
        (leases, promise_writer)
    }

    /// The times of the longest lease that a node may have.
    pub(crate) fn longest(&self) -> LeaseTimes {
        self.longest
    }

    fn lock(&self) -> MutexGuard<'_, LeaseGrantor> {
        self.grantor.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the grantor and records that this process is running, which lets the grantor detect a
    /// stall. Also returns the current boot-clock time.
    fn awake(&self) -> (MutexGuard<'_, LeaseGrantor>, u64) {
        let mut grantor = self.lock();
        // Read the clock under the lock, so that the grantor never gets a time that is earlier than
        // that of a promise which another caller has just decided.
        let now_ms = self.env.boot_ms();
        grantor.lives(now_ms);
        (grantor, now_ms)
    }

    /// Passes the applied leases of `nodes`, and then the applied membership, to the grantor.
    pub(crate) fn learn(&self, state: &State, nodes: impl Iterator<Item = NodeId>) {
        let mut grantor = self.lock();
        // `state` may be newer than the entry that caused this call. With a new membership, the
        // grantor must get all leases that were applied before it, not only those of `nodes`.
        let is_new_membership = grantor.membership().id != state.membership.id;
        let additional_nodes = state.nodes.iter().map(|(id, _)| id).filter(|_| is_new_membership);
        for id in nodes.chain(additional_nodes) {
            match state.nodes.get(id) {
                Some(node) => grantor.lease_applied(id, node.lease),
                None => grantor.forget(id),
            }
        }
        grantor.membership_applied(state.membership.clone(), self.env.boot_ms());
    }

    /// Answers a node's lease renewal. Also returns the proposed heartbeat interval, in
    /// milliseconds.
    pub(crate) fn renew(&self, renewal: &Renewal, interval_ms: u64) -> (Result<Ack, Refusal>, u64) {
        let (mut grantor, now_ms) = self.awake();
        grantor.on_interval(renewal.node, interval_ms);
        (grantor.on_renewal(renewal, now_ms), grantor.proposed_interval_ms())
    }

    /// The time since this coordinator last received a heartbeat from a node, in milliseconds.
    pub(crate) fn silent_ms(&self, node: NodeId) -> u64 {
        let (grantor, now_ms) = self.awake();
        grantor.last_seen_ms(node, now_ms)
    }

    /// Answers the leader's periodic request (a *sweep*) for the heartbeat ages of all nodes. Also
    /// makes the requested promises that the grantor allows, and reports them once they are on
    /// disk.
    pub(crate) async fn sweep(&self, state: &State, sweep: &Sweep) -> Swept {
        let mut response = Swept {
            leader: sweep.leader,
            member: self.member,
            silent_ms: Vec::new(),
            said: Vec::new(),
        };
        // The request comes from a deposed leader.
        if state.leader.is_some_and(|leader| leader > sweep.leader) {
            return response;
        }
        // Reserve the queue slot first: once the grantor has issued an intent to promise, nothing
        // may keep it from reaching the disk, not even the cancellation of this request.
        let queue_slot =
            if sweep.asks.is_empty() { None } else { self.writes.reserve().await.ok() };
        let mut intents = Vec::new();
        {
            let (mut grantor, now_ms) = self.awake();
            let heartbeat_age = |id| (id, grantor.silent_ms(id, now_ms));
            response.silent_ms = state.nodes.iter().map(|(id, _)| heartbeat_age(id)).collect();
            // If promises were requested and there is no slot, the coordinator is stopping.
            let requested_promises = sweep.asks.iter().filter(|_| queue_slot.is_some());
            for (node, lease) in requested_promises {
                match grantor.ask(*node, *lease, now_ms) {
                    Judgement::Persist(intent) => intents.push(intent),
                    Judgement::Promised(promise) => {
                        response.said.push(LeaseVote::Promised(promise))
                    }
                    Judgement::Heard { silent_ms, .. } => {
                        response.said.push(LeaseVote::Heard { node: *node, silent_ms });
                    }
                    Judgement::Pending | Judgement::OtherLease { .. } => {}
                }
            }
        }
        if let Some(queue_slot) = queue_slot.filter(|_| !intents.is_empty()) {
            let (promises_tx, promises_rx) = oneshot::channel();
            queue_slot.send(Write { intents, done: promises_tx });
            // This fails only if the coordinator is stopping, and then the response is not needed.
            if let Ok(promises) = promises_rx.await {
                response.said.extend(promises.into_iter().map(LeaseVote::Promised));
            }
        }
        response
    }
}

/// Periodically records in the grantor that this process is running, until `stop` is cancelled.
pub(crate) async fn live(member: Arc<Member>, stop: CancellationToken) {
    let mut ticks = interval(LIVES);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => drop(member.leases.awake()),
        }
    }
}

impl Promiser {
    /// Persists queued promises until `stop` is cancelled.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        loop {
            let batch = tokio::select! {
                () = stop.cancelled() => return,
                batch = self.queue.recv() => batch,
            };
            let Some(Write { intents, done: promises_tx }) = batch else { return };
            let records: Vec<PromiseRecord> = intents.iter().map(Intent::record).collect();
            // On a full disk, keep retrying: a promise does not count as made until it is durable.
            while let Err(error) = self.raft.promises().persist(records.clone()).await {
                if !error.is_full() {
                    return self.raft.fail(FatalError::Storage(error));
                }
                tracing::warn!(%error, "cannot persist a lease promise yet; retrying");
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = sleep(FULL_AGAIN) => {}
                }
            }
            let mut grantor = self.grantor.lock().unwrap_or_else(PoisonError::into_inner);
            let promises = intents.into_iter().map(|intent| grantor.confirm(intent)).collect();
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
    async fn a_sweep_that_nobody_waits_for_loses_no_promise() {
        let env = Arc::new(TestEnv::new(MemoryDisk::default(), 1, 1_000));
        let state = State::default();
        let membership = state.membership.clone();
        let mut grantor = LeaseGrantor::new(MEMBER, membership, LeaseTimes::DEFAULT, env.boot_ms());
        grantor.lease_applied(NODE, LEASE);
        let (write_tx, mut queue) = mpsc::channel(1);
        let grantor = Arc::new(Mutex::new(grantor));
        let leases =
            Leases { member: MEMBER, longest: LeaseTimes::DEFAULT, env, grantor, writes: write_tx };
        tokio::time::advance(Duration::from_secs(3_600)).await;
        let leader = LeaderId { term: 1, member: MEMBER };
        let sweep = Sweep { leader, asks: vec![(NODE, LEASE)] };
        // The write queue is full, and the leader cancels its first sweep while that waits for a
        // slot.
        let (promises_tx, _) = oneshot::channel();
        leases.writes.try_send(Write { intents: Vec::new(), done: promises_tx }).ok().unwrap();
        let mut first_sweep = Box::pin(leases.sweep(&state, &sweep));
        assert!(poll!(&mut first_sweep).is_pending());
        drop(first_sweep);
        queue.recv().await.unwrap();
        let mut second_sweep = Box::pin(leases.sweep(&state, &sweep));
        assert!(poll!(&mut second_sweep).is_pending());
        let batch = queue.try_recv().expect("the promise is queued for writing");
        assert_eq!(batch.intents.len(), 1);
    }
}
