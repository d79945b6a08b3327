//! Control streams of agents, on the leader, questions that agents answer on streams of their own,
//! and the way to the leader through another member.
//!
//! **Invariants.** A node has one control stream; a newer one ends the one before. Streams are
//! open only while this member leads, and end with its leadership. A ticket is random, good once,
//! for one node, and for a short time.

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

/// What a call with many answers returns.
pub(crate) type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The control streams of this member.
#[derive(Default)]
pub(crate) struct Sessions {
    registry: Arc<Mutex<StreamRegistry>>,
    /// Of the jobs that nodes were told of last.
    details: Details,
    /// What nodes serve to each other.
    pub(crate) file_servers: FileServers,
    /// What nodes promise as arbiters of each other.
    pub(crate) arbiters: Arbiters,
}

#[derive(Default)]
struct StreamRegistry {
    /// As whom this member leads; streams are refused while it does not.
    leads: Option<LeaderId>,
    streams: BTreeMap<NodeId, Entry>,
    /// Numbers the streams, so that one that ends late does not take its successor out.
    serial: u64,
    /// The lease that each agent said it holds, and when, by the boot clock. It outlives the
    /// stream: a node that was given up loses its stream with each of its reports.
    held: BTreeMap<NodeId, (LeaseId, u64)>,
    /// What nodes told of themselves last; of those with a stream.
    facts: BTreeMap<NodeId, NodeFacts>,
    /// What nodes keep that jobs would otherwise copy there; of those with a stream.
    locality: Locality,
}

struct Entry {
    serial: u64,
    /// The member that carries the stream, as the agent says.
    through: Option<MemberId>,
    wake: Arc<Notify>,
    calls: mpsc::Sender<DataCall>,
    over: CancellationToken,
}

/// The entry of one stream in the registry. Leaves it when dropped.
pub(crate) struct StreamHandle {
    registry: Arc<Mutex<StreamRegistry>>,
    node: NodeId,
    serial: u64,
    /// As whom this member leads.
    pub(crate) leader: LeaderId,
    /// Somebody has something to tell.
    pub(crate) wake: Arc<Notify>,
    /// Questions of members.
    pub(crate) calls: mpsc::Receiver<DataCall>,
    /// Cancelled when the stream is to end.
    pub(crate) over: CancellationToken,
}

fn lock(registry: &Mutex<StreamRegistry>) -> MutexGuard<'_, StreamRegistry> {
    registry.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Sessions {
    /// This member leads from now on: streams may come.
    pub(crate) fn open(&self, leader: LeaderId) {
        let mut registry = lock(&self.registry);
        registry.leads = Some(leader);
        registry.held.clear();
        drop(registry);
        self.arbiters.clear();
    }

    /// It leads no more: all streams end.
    pub(crate) fn close(&self) {
        let mut registry = lock(&self.registry);
        registry.leads = None;
        registry.facts.clear();
        registry.locality = Locality::default();
        for entry in std::mem::take(&mut registry.streams).into_values() {
            entry.over.cancel();
        }
    }

    /// The stream of a node begins, and ends the one before. None while this member does not lead.
    pub(crate) fn enter(&self, node: NodeId) -> Option<StreamHandle> {
        let mut registry = lock(&self.registry);
        let leader = registry.leads?;
        registry.serial += 1;
        let (calls, asked) = mpsc::channel(DATA_CALLS_MAX);
        let serial = registry.serial;
        let wake = Arc::new(Notify::new());
        let over = CancellationToken::new();
        let wakes = Arc::clone(&wake);
        let entry = Entry { serial, through: None, wake: wakes, calls, over: over.clone() };
        if let Some(before) = registry.streams.insert(node, entry) {
            before.over.cancel();
        }
        drop(registry);
        Some(StreamHandle {
            registry: Arc::clone(&self.registry),
            node,
            serial,
            leader,
            wake,
            calls: asked,
            over,
        })
    }

    /// The stream of a node has something to tell.
    pub(crate) fn wake(&self, node: NodeId) {
        if let Some(entry) = lock(&self.registry).streams.get(&node) {
            entry.wake.notify_one();
        }
    }

    /// Every stream may have something to tell.
    pub(crate) fn wake_all(&self) {
        lock(&self.registry).streams.values().for_each(|entry| entry.wake.notify_one());
    }

    /// Hands a question to the stream of a node. False if there is none, or it has too many.
    pub(crate) fn call(&self, node: NodeId, call: DataCall) -> bool {
        let registry = lock(&self.registry);
        registry.streams.get(&node).is_some_and(|entry| entry.calls.try_send(call).is_ok())
    }

    /// An agent says which lease it holds.
    pub(crate) fn hold(&self, node: NodeId, lease: Option<LeaseId>, now_ms: u64) {
        let held = &mut lock(&self.registry).held;
        match lease {
            Some(lease) => held.insert(node, (lease, now_ms)),
            None => held.remove(&node),
        };
    }

    /// The lease that an agent said it holds, and when.
    pub(crate) fn held(&self, node: NodeId) -> Option<(LeaseId, u64)> {
        lock(&self.registry).held.get(&node).copied()
    }

    /// An agent says which member carries its stream, if one does.
    pub(crate) fn comes_through(&self, node: NodeId, through: Option<MemberId>) {
        if let Some(entry) = lock(&self.registry).streams.get_mut(&node) {
            entry.through = through;
        }
    }

    /// The member that carries the stream of a node.
    pub(crate) fn through(&self, node: NodeId) -> Option<MemberId> {
        lock(&self.registry).streams.get(&node)?.through
    }

    /// A node tells what it is like.
    pub(crate) fn learn(&self, node: NodeId, facts: NodeFacts) {
        let mut registry = lock(&self.registry);
        if registry.streams.contains_key(&node) {
            registry.facts.insert(node, facts);
        }
    }

    /// A node tells all that it keeps for jobs to come.
    pub(crate) fn learn_kept(&self, node: NodeId, kept: Vec<Kept>) {
        let mut registry = lock(&self.registry);
        if registry.streams.contains_key(&node) {
            registry.locality.tell(node, kept);
        }
    }

    /// What nodes keep, for the scheduler.
    pub(crate) fn locality(&self) -> Locality {
        lock(&self.registry).locality.clone()
    }

    /// What a node told last.
    pub(crate) fn facts(&self, node: NodeId) -> Option<NodeFacts> {
        lock(&self.registry).facts.get(&node).cloned()
    }

    /// What a node told is wrong with it, beside what the state knows.
    pub(crate) fn conditions(&self, node: NodeId) -> Vec<HealthCondition> {
        lock(&self.registry)
            .facts
            .get(&node)
            .map(|facts| facts.conditions.clone())
            .unwrap_or_default()
    }

    /// What nodes told, each handed to `take` in turn.
    pub(crate) fn each_facts(&self, mut take: impl FnMut(NodeId, &NodeFacts)) {
        for (node, facts) in &lock(&self.registry).facts {
            take(*node, facts);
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
        assert!(sessions.enter(NODE).is_none(), "it does not lead");
        sessions.open(LEADER);
        let first = sessions.enter(NODE).unwrap();
        let second = sessions.enter(NODE).unwrap();
        assert!(first.over.is_cancelled() && !second.over.is_cancelled());
        drop(first);
        assert!(sessions.call(NODE, DataCall::default()), "the second one is still there");
        drop(second);
        assert!(!sessions.call(NODE, DataCall::default()));
    }

    #[test]
    fn all_streams_end_with_the_leadership() {
        let sessions = Sessions::default();
        sessions.open(LEADER);
        let place = sessions.enter(NODE).unwrap();
        sessions.hold(NODE, Some(LeaseId(2)), 77);
        assert_eq!(sessions.held(NODE), Some((LeaseId(2), 77)));
        sessions.close();
        assert!(place.over.is_cancelled() && sessions.enter(NODE).is_none());
        sessions.open(LEADER);
        assert_eq!(sessions.held(NODE), None, "what was said to an earlier leader is old");
    }

    #[test]
    fn what_a_node_keeps_counts_for_as_long_as_its_stream() {
        let sessions = Sessions::default();
        sessions.open(LEADER);
        let kept = || vec![Kept { key: LocalityKey(7), bytes: 1 }];
        sessions.learn_kept(NODE, kept());
        assert!(sessions.locality().is_empty(), "there is no stream");
        let first = sessions.enter(NODE).unwrap();
        sessions.learn_kept(NODE, kept());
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
        let place = sessions.enter(NODE).unwrap();
        for _ in 0..DATA_CALLS_MAX {
            assert!(sessions.call(NODE, DataCall::default()));
        }
        assert!(!sessions.call(NODE, DataCall::default()));
        drop(place);
    }
}
