//! The coordinator's connections with agents: control streams on the leader, data streams on which
//! agents answer requests, and relays for agents that cannot reach their peer directly.
//!
//! **Invariants.** A node has one control stream; a newer one closes the previous one. Control
//! streams are open only while this coordinator is the leader. The *ticket* that authorizes a data
//! stream is random, and is valid once, for one node, and for a short time.

mod admission;
mod arbiters;
mod checkpoint_work;
mod control;
// The details of assignments, such as launch specs. The details of nodes are in this file.
mod details;
mod evacuation;
mod file_servers;
mod gang_relay;
mod health;
mod old_agent;
mod query;
mod relay;
mod report_batches;
mod spares;
mod ticket;

pub(crate) use admission::serve_when_admitted;
pub(crate) use control::serve_control_stream;
pub(crate) use gang_relay::{GangRelayError, is_within_gang, relay_gang_link};
pub(crate) use query::{QueryError, agent_error_message, query_node};
pub(crate) use relay::{RelayError, RelayLimiter, relay_connection};
pub(crate) use ticket::{
    AgentRequestError, AgentResponseStream, Tickets, call_agent, call_agent_for_small_response,
    call_agent_streaming, serve_data_stream,
};

use arbiters::ArbiterExchange;
use details::DetailCache;
use file_servers::FileServerExports;
use futures_util::Stream;
use health::StreamHistories;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use yard_common::id::{LeaderId, LeaseId, MemberId, NodeId};
use yard_common::limits::DATA_CALLS_MAX;
use yard_core::locality::{CacheEntry, LocalityIndex};
use yard_proto::internal::DataCall;
use yard_proto::v1::{HealthCondition, NodeFacts};

/// The response stream of a streaming RPC.
pub(crate) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The control streams (*sessions*) of this coordinator, and the data that agents report over them
/// outside the Raft log.
#[derive(Default)]
pub(crate) struct Sessions {
    registry: Arc<Mutex<StreamRegistry>>,
    /// Caches the parsed job specs and gang layouts from which the launch specs and other details
    /// of assignments are built.
    assignment_details: DetailCache,
    /// The directories that nodes export to each other.
    pub(crate) file_servers: FileServerExports,
    /// The promises that are requested from arbiters, and their acknowledgments.
    pub(crate) arbiters: ArbiterExchange,
    /// How long the recent streams of each node have lasted.
    pub(crate) histories: StreamHistories,
}

#[derive(Default)]
struct StreamRegistry {
    /// This coordinator's leader id. While it is `None`, streams are refused.
    leader: Option<LeaderId>,
    streams: BTreeMap<NodeId, StreamEntry>,
    /// The serial number of the newest stream. Serial numbers keep a replaced stream from
    /// unregistering its successor when it is dropped.
    last_serial: u64,
    /// The lease that each agent named in its last hello or ping, and the monotonic time of that
    /// message. An entry outlives its stream, because the lease of a `Lost` node must remain known.
    /// The state rejects such a node's assignment reports, and each rejection closes the stream.
    held_leases: BTreeMap<NodeId, (LeaseId, u64)>,
    /// The latest details that each connected node has reported about itself, such as GPU readings.
    /// The API calls them *facts*.
    node_facts: BTreeMap<NodeId, NodeFacts>,
    /// The data that connected nodes have cached, and that jobs would otherwise copy there.
    locality: LocalityIndex,
}

struct StreamEntry {
    serial: u64,
    /// The coordinator that relays the stream, according to the agent.
    relaying_coordinator: Option<MemberId>,
    wake: Arc<Notify>,
    data_calls_tx: mpsc::Sender<DataCall>,
    closed: CancellationToken,
}

/// The serving side of a registered control stream. Dropping it unregisters the stream.
pub(crate) struct StreamHandle {
    registry: Arc<Mutex<StreamRegistry>>,
    node: NodeId,
    serial: u64,
    /// This coordinator's leader id.
    pub(crate) leader: LeaderId,
    /// Notified when the stream may have a message to send.
    pub(crate) wake: Arc<Notify>,
    /// The *data calls* to send. Each asks the agent to open a data stream to a coordinator.
    pub(crate) data_calls_rx: mpsc::Receiver<DataCall>,
    /// Cancelled when the stream must close.
    pub(crate) closed: CancellationToken,
}

impl Sessions {
    /// Starts accepting control streams, because this coordinator has become the leader.
    pub(crate) fn start_accepting(&self, leader: LeaderId) {
        let mut registry = self.registry.lock();
        registry.leader = Some(leader);
        registry.held_leases.clear();
        drop(registry);
        self.arbiters.clear();
        self.histories.clear();
    }

    /// Closes all control streams, because this coordinator is no longer the leader.
    pub(crate) fn close_all(&self) {
        let mut registry = self.registry.lock();
        registry.leader = None;
        registry.node_facts.clear();
        registry.locality = LocalityIndex::default();
        for entry in std::mem::take(&mut registry.streams).into_values() {
            entry.closed.cancel();
        }
    }

    /// Registers a node's stream, and closes its previous one. `None` unless this coordinator is
    /// the leader.
    pub(crate) fn register(&self, node: NodeId) -> Option<StreamHandle> {
        let mut registry = self.registry.lock();
        let leader = registry.leader?;
        registry.last_serial += 1;
        let (calls_tx, calls_rx) = mpsc::channel(DATA_CALLS_MAX);
        let serial = registry.last_serial;
        let wake = Arc::new(Notify::new());
        let closed = CancellationToken::new();
        let entry_wake = Arc::clone(&wake);
        let entry = StreamEntry {
            serial,
            relaying_coordinator: None,
            wake: entry_wake,
            data_calls_tx: calls_tx,
            closed: closed.clone(),
        };
        if let Some(previous) = registry.streams.insert(node, entry) {
            previous.closed.cancel();
        }
        drop(registry);
        Some(StreamHandle {
            registry: Arc::clone(&self.registry),
            node,
            serial,
            leader,
            wake,
            data_calls_rx: calls_rx,
            closed,
        })
    }

    /// Wakes a node's stream, so that it checks for messages to send.
    pub(crate) fn wake(&self, node: NodeId) {
        if let Some(entry) = self.registry.lock().streams.get(&node) {
            entry.wake.notify_one();
        }
    }

    /// Wakes all streams.
    pub(crate) fn wake_all(&self) {
        self.registry.lock().streams.values().for_each(|entry| entry.wake.notify_one());
    }

    /// Queues a data call on a node's stream. Returns false if there is no stream, or its queue is
    /// full.
    pub(crate) fn try_send_data_call(&self, node: NodeId, call: DataCall) -> bool {
        let registry = self.registry.lock();
        registry.streams.get(&node).is_some_and(|entry| entry.data_calls_tx.try_send(call).is_ok())
    }

    /// Records the lease that an agent reports holding. `None` deletes the record.
    pub(crate) fn set_held_lease(&self, node: NodeId, lease: Option<LeaseId>, now_ms: u64) {
        let held_leases = &mut self.registry.lock().held_leases;
        match lease {
            Some(lease) => held_leases.insert(node, (lease, now_ms)),
            None => held_leases.remove(&node),
        };
    }

    /// The lease that an agent reported holding, and the monotonic time of that report.
    pub(crate) fn held_lease(&self, node: NodeId) -> Option<(LeaseId, u64)> {
        self.registry.lock().held_leases.get(&node).copied()
    }

    /// Records which coordinator relays a node's stream, if any.
    pub(crate) fn set_relaying_coordinator(&self, node: NodeId, coordinator: Option<MemberId>) {
        if let Some(entry) = self.registry.lock().streams.get_mut(&node) {
            entry.relaying_coordinator = coordinator;
        }
    }

    /// The coordinator that relays a node's stream, if any.
    pub(crate) fn relaying_coordinator(&self, node: NodeId) -> Option<MemberId> {
        self.registry.lock().streams.get(&node)?.relaying_coordinator
    }

    /// Records the details that a node has reported, if it has a stream.
    pub(crate) fn set_node_facts(&self, node: NodeId, details: NodeFacts) {
        let mut registry = self.registry.lock();
        if registry.streams.contains_key(&node) {
            registry.node_facts.insert(node, details);
        }
    }

    /// Replaces the list of data that a node has cached, if it has a stream.
    pub(crate) fn set_cached_data(&self, node: NodeId, cache_entries: Vec<CacheEntry>) {
        let mut registry = self.registry.lock();
        if registry.streams.contains_key(&node) {
            registry.locality.set_node_entries(node, cache_entries);
        }
    }

    /// The cached data of all nodes, for the scheduler.
    pub(crate) fn locality(&self) -> LocalityIndex {
        self.registry.lock().locality.clone()
    }

    /// The details that a node reported last.
    pub(crate) fn node_facts(&self, node: NodeId) -> Option<NodeFacts> {
        self.registry.lock().node_facts.get(&node).cloned()
    }

    /// The health conditions in a node's last details, which supplement those in the state.
    pub(crate) fn conditions(&self, node: NodeId) -> Vec<HealthCondition> {
        self.registry
            .lock()
            .node_facts
            .get(&node)
            .map(|details| details.conditions.clone())
            .unwrap_or_default()
    }

    /// Calls `callback` with the details of each node, while the registry is locked.
    pub(crate) fn for_each_node_facts(&self, mut callback: impl FnMut(NodeId, &NodeFacts)) {
        for (node, details) in &self.registry.lock().node_facts {
            callback(*node, details);
        }
    }

    /// How many streams are open.
    pub(crate) fn stream_count(&self) -> usize {
        self.registry.lock().streams.len()
    }
}

impl Drop for StreamHandle {
    fn drop(&mut self) {
        let mut registry = self.registry.lock();
        if registry.streams.get(&self.node).is_some_and(|entry| entry.serial == self.serial) {
            registry.streams.remove(&self.node);
            registry.node_facts.remove(&self.node);
            registry.locality.set_node_entries(self.node, Vec::new());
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
    fn newer_stream_replaces_the_older_one_and_survives_its_drop() {
        let sessions = Sessions::default();
        assert!(sessions.register(NODE).is_none(), "this coordinator is not the leader");
        sessions.start_accepting(LEADER);
        let older_stream = sessions.register(NODE).unwrap();
        let newer_stream = sessions.register(NODE).unwrap();
        assert!(older_stream.closed.is_cancelled() && !newer_stream.closed.is_cancelled());
        drop(older_stream);
        assert!(
            sessions.try_send_data_call(NODE, DataCall::default()),
            "the second stream is still open"
        );
        drop(newer_stream);
        assert!(!sessions.try_send_data_call(NODE, DataCall::default()));
    }

    #[test]
    fn losing_leadership_closes_all_streams() {
        let sessions = Sessions::default();
        sessions.start_accepting(LEADER);
        let stream = sessions.register(NODE).unwrap();
        sessions.set_held_lease(NODE, Some(LeaseId(2)), 77);
        assert_eq!(sessions.held_lease(NODE), Some((LeaseId(2), 77)));
        sessions.close_all();
        assert!(stream.closed.is_cancelled() && sessions.register(NODE).is_none());
        sessions.start_accepting(LEADER);
        assert_eq!(sessions.held_lease(NODE), None, "reports from an earlier term are discarded");
    }

    #[test]
    fn cached_data_counts_only_while_the_node_has_a_stream() {
        let sessions = Sessions::default();
        sessions.start_accepting(LEADER);
        let cache_entries = || vec![CacheEntry { key: LocalityKey(7), bytes: 1 }];
        sessions.set_cached_data(NODE, cache_entries());
        assert!(sessions.locality().is_empty(), "there is no stream");
        let older_stream = sessions.register(NODE).unwrap();
        sessions.set_cached_data(NODE, cache_entries());
        let newer_stream = sessions.register(NODE).unwrap();
        drop(older_stream);
        assert!(!sessions.locality().is_empty());
        drop(newer_stream);
        assert!(sessions.locality().is_empty());
    }

    #[test]
    fn queued_data_calls_are_limited() {
        let sessions = Sessions::default();
        sessions.start_accepting(LEADER);
        let stream = sessions.register(NODE).unwrap();
        for _ in 0..DATA_CALLS_MAX {
            assert!(sessions.try_send_data_call(NODE, DataCall::default()));
        }
        assert!(!sessions.try_send_data_call(NODE, DataCall::default()));
        drop(stream);
    }
}
