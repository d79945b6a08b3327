//! The coordinator's connections with agents: control streams on the leader, data streams on which
//! agents answer requests, and relays for agents that cannot reach their peer directly.
//!
//! **Invariants.** A node has one control stream; a newer one closes the previous one. Control
//! streams are open only while this coordinator is the leader. The *ticket* that authorizes a data
//! stream is random, and is valid once, for one node, and for a short time.

mod arbiters;
mod control;
mod details;
mod evacuation;
mod file_servers;
mod reach;
mod relay;
mod report_batches;
mod ticket;

pub(crate) use control::control;
pub(crate) use reach::{ReachError, reach};
pub(crate) use relay::{RelayError, Relays, relay};
pub(crate) use ticket::{Answer, AskError, Tickets, ask, ask_on, ask_small, dial_back};

use arbiters::Arbiters;
use details::Details;
use file_servers::FileServers;
use futures_util::Stream;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use yard_common::id::{LeaderId, LeaseId, MemberId, NodeId};
use yard_common::limits::DATA_CALLS_MAX;
use yard_core::locality::{Kept, Locality};
use yard_proto::internal::DataCall;
use yard_proto::v1::{HealthCondition, NodeFacts};

/// The response stream of a streaming RPC.
pub(crate) type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The control streams of this coordinator.
#[derive(Default)]
pub(crate) struct Sessions {
    registry: Arc<Mutex<StreamRegistry>>,
    /// Caches parts of the assignment details that were sent recently.
    details: Details,
    /// The directories that nodes export to each other.
    pub(crate) file_servers: FileServers,
    /// The promises that are requested from arbiters, and their receipts.
    pub(crate) arbiters: Arbiters,
}

#[derive(Default)]
struct StreamRegistry {
    /// This coordinator's leader id. While it is `None`, streams are refused.
    leads: Option<LeaderId>,
    streams: BTreeMap<NodeId, Entry>,
    /// Numbers the streams, so that one that is dropped late does not unregister its successor.
    serial: u64,
    /// The lease that each agent reported holding, and the boot-clock time of that report. This
    /// outlives the stream, because each report of a `Lost` node closes its stream.
    held: BTreeMap<NodeId, (LeaseId, u64)>,
    /// The latest details that each connected node has reported, such as GPU readings.
    facts: BTreeMap<NodeId, NodeFacts>,
    /// The data that connected nodes have cached, and that jobs would otherwise copy there.
    locality: Locality,
}

struct Entry {
    serial: u64,
    /// The coordinator that relays the stream, according to the agent.
    through: Option<MemberId>,
    wake: Arc<Notify>,
    calls: mpsc::Sender<DataCall>,
    over: CancellationToken,
}

/// The session's side of a registered stream. Dropping it unregisters the stream.
pub(crate) struct StreamHandle {
    registry: Arc<Mutex<StreamRegistry>>,
    node: NodeId,
    serial: u64,
    /// This coordinator's leader id.
    pub(crate) leader: LeaderId,
    /// Notified when the stream may have a message to send.
    pub(crate) wake: Arc<Notify>,
    /// Requests from coordinators that the agent must open a data stream for.
    pub(crate) calls: mpsc::Receiver<DataCall>,
    /// Cancelled when the stream must close.
    pub(crate) over: CancellationToken,
}

fn lock(registry: &Mutex<StreamRegistry>) -> MutexGuard<'_, StreamRegistry> {
    registry.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Sessions {
    /// Starts accepting control streams, because this coordinator has become the leader.
    pub(crate) fn open(&self, leader: LeaderId) {
        let mut registry = lock(&self.registry);
        registry.leads = Some(leader);
        registry.held.clear();
        drop(registry);
        self.arbiters.clear();
    }

    /// Closes all control streams, because this coordinator is no longer the leader.
    pub(crate) fn close(&self) {
        let mut registry = lock(&self.registry);
        registry.leads = None;
        registry.facts.clear();
        registry.locality = Locality::default();
        for entry in std::mem::take(&mut registry.streams).into_values() {
            entry.over.cancel();
        }
    }

    /// Registers a node's stream, and closes its previous one. `None` unless this coordinator is
    /// the leader.
    pub(crate) fn enter(&self, node: NodeId) -> Option<StreamHandle> {
        let mut registry = lock(&self.registry);
        let leader = registry.leads?;
        registry.serial += 1;
        let (calls_tx, calls_rx) = mpsc::channel(DATA_CALLS_MAX);
        let serial = registry.serial;
        let wake = Arc::new(Notify::new());
        let closed = CancellationToken::new();
        let entry_wake = Arc::clone(&wake);
        let entry = Entry {
            serial,
            through: None,
            wake: entry_wake,
            calls: calls_tx,
            over: closed.clone(),
        };
        if let Some(previous) = registry.streams.insert(node, entry) {
            previous.over.cancel();
        }
        drop(registry);
        Some(StreamHandle {
            registry: Arc::clone(&self.registry),
            node,
            serial,
            leader,
            wake,
            calls: calls_rx,
            over: closed,
        })
    }

    /// Wakes a node's stream, so that it checks for messages to send.
    pub(crate) fn wake(&self, node: NodeId) {
        if let Some(entry) = lock(&self.registry).streams.get(&node) {
            entry.wake.notify_one();
        }
    }

    /// Wakes all streams.
    pub(crate) fn wake_all(&self) {
        lock(&self.registry).streams.values().for_each(|entry| entry.wake.notify_one());
    }

    /// Queues a data call on a node's stream. Returns false if there is no stream, or its queue is
    /// full.
    pub(crate) fn call(&self, node: NodeId, call: DataCall) -> bool {
        let registry = lock(&self.registry);
        registry.streams.get(&node).is_some_and(|entry| entry.calls.try_send(call).is_ok())
    }

    /// Records the lease that an agent reports holding.
    pub(crate) fn hold(&self, node: NodeId, lease: Option<LeaseId>, now_ms: u64) {
        let held_leases = &mut lock(&self.registry).held;
        match lease {
            Some(lease) => held_leases.insert(node, (lease, now_ms)),
            None => held_leases.remove(&node),
        };
    }

    /// The lease that an agent reported holding, and the boot-clock time of that report.
    pub(crate) fn held(&self, node: NodeId) -> Option<(LeaseId, u64)> {
        lock(&self.registry).held.get(&node).copied()
    }

    /// Records which coordinator relays a node's stream, if any.
    pub(crate) fn comes_through(&self, node: NodeId, relay: Option<MemberId>) {
        if let Some(entry) = lock(&self.registry).streams.get_mut(&node) {
            entry.through = relay;
        }
    }

    /// The coordinator that relays a node's stream, if any.
    pub(crate) fn through(&self, node: NodeId) -> Option<MemberId> {
        lock(&self.registry).streams.get(&node)?.through
    }

    /// Records the details that a node has reported, if it has a stream.
    pub(crate) fn learn(&self, node: NodeId, details: NodeFacts) {
        let mut registry = lock(&self.registry);
        if registry.streams.contains_key(&node) {
            registry.facts.insert(node, details);
        }
    }

    /// Replaces the list of data that a node has cached, if it has a stream.
    pub(crate) fn learn_kept(&self, node: NodeId, cached: Vec<Kept>) {
        let mut registry = lock(&self.registry);
        if registry.streams.contains_key(&node) {
            registry.locality.tell(node, cached);
        }
    }

    /// The cached data of all nodes, for the scheduler.
    pub(crate) fn locality(&self) -> Locality {
        lock(&self.registry).locality.clone()
    }

    /// The details that a node reported last.
    pub(crate) fn facts(&self, node: NodeId) -> Option<NodeFacts> {
        lock(&self.registry).facts.get(&node).cloned()
    }

    /// The health conditions in a node's last details, which supplement those in the state.
    pub(crate) fn conditions(&self, node: NodeId) -> Vec<HealthCondition> {
        lock(&self.registry)
            .facts
            .get(&node)
            .map(|details| details.conditions.clone())
            .unwrap_or_default()
    }

    /// Calls `visit` with the details of each node, while the registry is locked.
    pub(crate) fn each_facts(&self, mut visit: impl FnMut(NodeId, &NodeFacts)) {
        for (node, details) in &lock(&self.registry).facts {
            visit(*node, details);
        }
    }

    /// How many streams are open.
    pub(crate) fn count(&self) -> usize {
        lock(&self.registry).streams.len()
    }
}

impl Drop for StreamHandle {
    fn drop(&mut self) {
        let mut registry = lock(&self.registry);
        if registry.streams.get(&self.node).is_some_and(|entry| entry.serial == self.serial) {
            registry.streams.remove(&self.node);
            registry.facts.remove(&self.node);
            registry.locality.tell(self.node, Vec::new());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::MemberId;
    use yard_core::locality::LocalityKey;

    const NODE: NodeId = NodeId(4);
    const LEADER: LeaderId = LeaderId { term: 3, member: MemberId(1) };

    #[test]
    fn a_newer_stream_ends_the_one_before_and_not_the_other_way_round() {
        let sessions = Sessions::default();
        assert!(sessions.enter(NODE).is_none(), "this coordinator is not the leader");
        sessions.open(LEADER);
        let first = sessions.enter(NODE).unwrap();
        let second = sessions.enter(NODE).unwrap();
        assert!(first.over.is_cancelled() && !second.over.is_cancelled());
        drop(first);
        assert!(sessions.call(NODE, DataCall::default()), "the second stream is still open");
        drop(second);
        assert!(!sessions.call(NODE, DataCall::default()));
    }

    #[test]
    fn all_streams_end_with_the_leadership() {
        let sessions = Sessions::default();
        sessions.open(LEADER);
        let stream = sessions.enter(NODE).unwrap();
        sessions.hold(NODE, Some(LeaseId(2)), 77);
        assert_eq!(sessions.held(NODE), Some((LeaseId(2), 77)));
        sessions.close();
        assert!(stream.over.is_cancelled() && sessions.enter(NODE).is_none());
        sessions.open(LEADER);
        assert_eq!(sessions.held(NODE), None, "reports from an earlier term are discarded");
    }

    #[test]
    fn what_a_node_keeps_counts_for_as_long_as_its_stream() {
        let sessions = Sessions::default();
        sessions.open(LEADER);
        let cached = || vec![Kept { key: LocalityKey(7), bytes: 1 }];
        sessions.learn_kept(NODE, cached());
        assert!(sessions.locality().is_empty(), "there is no stream");
        let first = sessions.enter(NODE).unwrap();
        sessions.learn_kept(NODE, cached());
        let second = sessions.enter(NODE).unwrap();
        drop(first);
        assert!(!sessions.locality().is_empty());
        drop(second);
        assert!(sessions.locality().is_empty());
    }

    #[test]
    fn questions_are_bounded() {
        let sessions = Sessions::default();
        sessions.open(LEADER);
        let stream = sessions.enter(NODE).unwrap();
        for _ in 0..DATA_CALLS_MAX {
            assert!(sessions.call(NODE, DataCall::default()));
        }
        assert!(!sessions.call(NODE, DataCall::default()));
        drop(stream);
    }
}
