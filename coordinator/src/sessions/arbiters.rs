//! Connects the failure detector with the control streams.
//!
//! An arbiter *vouches* for a node without a lease by answering that it has no lease either, so
//! that the node's ranks may keep running. The detector asks arbiters to promise never to vouch for
//! certain leases again. The streams send these requests in each node's [`ArbiterTerms`] (*terms*
//! as in a contract, not Raft terms). A node returns an [`ArbiterTermsAck`] once it has persisted
//! its terms.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use yard_common::id::NodeId;
use yard_core::lease::{ArbiterSetId, ArbiterTerms, ArbiterTermsAck, NodeLease};
use yard_core::state::State;

/// Unchanged terms are sent again after this time: an arbiter's address may have changed, and a
/// restarted failure detector has no acknowledgments.
const RESEND_INTERVAL: Duration = Duration::from_secs(30);

/// The requests to arbiters, and their acknowledgments.
#[derive(Default)]
pub(crate) struct ArbiterExchange(Mutex<ExchangeState>);

#[derive(Default)]
struct ExchangeState {
    /// For each arbiter, the leases that it must never vouch for again.
    requested_promises: BTreeMap<NodeId, Vec<NodeLease>>,
    /// The latest acknowledgment of each node, until the failure detector takes it.
    acks: BTreeMap<NodeId, ArbiterTermsAck>,
}

impl ArbiterExchange {
    /// Discards the requests and acknowledgments from the last time that this coordinator was the
    /// leader.
    pub(super) fn clear(&self) {
        *self.0.lock() = ExchangeState::default();
    }

    /// Replaces the promises that are requested from each arbiter. Returns the arbiters whose
    /// request is new or has changed.
    pub(crate) fn set_requested_promises(
        &self,
        requests: BTreeMap<NodeId, Vec<NodeLease>>,
    ) -> Vec<NodeId> {
        let current_requests = &mut self.0.lock().requested_promises;
        let changed_arbiters =
            requests.iter().filter(|(node, leases)| current_requests.get(node) != Some(leases));
        let changed_arbiters = changed_arbiters.map(|(node, _)| *node).collect();
        *current_requests = requests;
        changed_arbiters
    }

    /// Records a node's confirmation that it has persisted its terms.
    pub(crate) fn record_ack(&self, node: NodeId, ack: ArbiterTermsAck) {
        self.0.lock().acks.insert(node, ack);
    }

    /// Takes the acknowledgments that have arrived since the last call.
    pub(crate) fn take_acks(&self) -> BTreeMap<NodeId, ArbiterTermsAck> {
        std::mem::take(&mut self.0.lock().acks)
    }
}

/// The summary of the terms that a control stream sent last, and the time at which to send them
/// again.
#[derive(Default)]
pub(super) struct SentTerms(Option<(TermsSummary, Instant)>);

/// The inputs of a node's terms that are cheap enough to compare each time a desired set is sent.
#[derive(PartialEq, Eq)]
struct TermsSummary {
    arbiter_set: ArbiterSetId,
    /// The pool's fence time with several voting coordinators, and with a single one.
    fence_times_ms: [u64; 2],
    requested_promises: Vec<NodeLease>,
}

impl SentTerms {
    /// Returns the node's terms if they have changed or are due again, and records them as sent.
    pub(super) fn next_terms_if_due(
        &mut self,
        state: &State,
        node_id: NodeId,
        exchange: &ArbiterExchange,
    ) -> Option<ArbiterTerms> {
        let node = state.nodes.get(node_id)?;
        let requested_promises =
            exchange.0.lock().requested_promises.get(&node_id).cloned().unwrap_or_default();
        let fence_times_ms =
            [false, true].map(|has_single_voter| state.fence_ms(node.pool, has_single_voter));
        let summary = TermsSummary {
            arbiter_set: state.arbiter_set_id(),
            fence_times_ms,
            requested_promises,
        };
        let now = Instant::now();
        if self
            .0
            .as_ref()
            .is_some_and(|(sent_summary, resend_at)| *sent_summary == summary && now < *resend_at)
        {
            return None;
        }
        let terms = state.arbiter_terms(node_id, summary.requested_promises.clone());
        self.0 = Some((summary, now + RESEND_INTERVAL));
        terms
    }
}
