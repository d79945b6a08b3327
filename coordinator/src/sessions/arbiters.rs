//! Connects the failure detector with the control streams. The detector asks arbiters to promise
//! never to vouch for certain leases again. The streams send these requests as part of each node's
//! [`ArbiterTerms`], and collect a [`TermsAck`] once the node has persisted them.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use yard_common::id::NodeId;
use yard_core::feature;
use yard_core::lease::{ArbiterSetId, ArbiterTerms, NodeLease, TermsAck};
use yard_core::state::State;

/// Unchanged terms are sent again after this time: an arbiter's address may have changed, and a
/// restarted failure detector has no receipts.
const RESEND_INTERVAL: Duration = Duration::from_secs(30);

/// The requests to arbiters, and their receipts.
#[derive(Default)]
pub(crate) struct ArbiterExchange(Mutex<Pending>);

#[derive(Default)]
struct Pending {
    /// For each arbiter, the leases that it must never vouch for again.
    requested_promises: BTreeMap<NodeId, Vec<NodeLease>>,
    /// The latest receipt of each node, until the failure detector takes it.
    receipts: BTreeMap<NodeId, TermsAck>,
}

impl ArbiterExchange {
    fn lock(&self) -> MutexGuard<'_, Pending> {
        // No code panics while it holds the lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Discards the requests and receipts of this coordinator's previous term as leader.
    pub(super) fn clear(&self) {
        *self.lock() = Pending::default();
    }

    /// Replaces the promises that are requested from each arbiter. Returns the arbiters whose
    /// request is new or has changed.
    pub(crate) fn set_requested_promises(
        &self,
        requests: BTreeMap<NodeId, Vec<NodeLease>>,
    ) -> Vec<NodeId> {
        let current = &mut self.lock().requested_promises;
        let changed = requests.iter().filter(|(node, leases)| current.get(node) != Some(leases));
        let changed = changed.map(|(node, _)| *node).collect();
        *current = requests;
        changed
    }

    /// Records a node's confirmation that it has persisted its terms.
    pub(crate) fn on_receipt(&self, node: NodeId, receipt: TermsAck) {
        self.lock().receipts.insert(node, receipt);
    }

    /// Takes the receipts that have arrived since the last call.
    pub(crate) fn take_receipts(&self) -> BTreeMap<NodeId, TermsAck> {
        std::mem::take(&mut self.lock().receipts)
    }
}

/// The summary of the terms that a control stream sent last, and when to send them again.
#[derive(Default)]
pub(super) struct SentTerms(Option<(TermsSummary, Instant)>);

/// The inputs of a node's terms that are cheap enough to compare before each desired set.
#[derive(PartialEq, Eq)]
struct TermsSummary {
    arbiter_set: ArbiterSetId,
    /// The fence time with several coordinators, and with a single one.
    fence_times_ms: [u64; 2],
    requested_promises: Vec<NodeLease>,
}

impl SentTerms {
    /// Returns the node's terms if they have changed or are due again, and records them as sent.
    pub(super) fn take_if_due(
        &mut self,
        state: &State,
        id: NodeId,
        exchange: &ArbiterExchange,
    ) -> Option<ArbiterTerms> {
        let node = state.nodes.get(id).filter(|_| state.feature_level >= feature::RECOVERY)?;
        let requested_promises =
            exchange.lock().requested_promises.get(&id).cloned().unwrap_or_default();
        let fence_times_ms = [false, true]
            .map(|is_single_coordinator| state.fence_ms(node.pool, is_single_coordinator));
        let summary = TermsSummary {
            arbiter_set: state.arbiter_set_id(),
            fence_times_ms,
            requested_promises,
        };
        let now = Instant::now();
        if self.0.as_ref().is_some_and(|(sent, resend_at)| *sent == summary && now < *resend_at) {
            return None;
        }
        let terms = state.arbiter_terms(id, summary.requested_promises.clone());
        self.0 = Some((summary, now + RESEND_INTERVAL));
        terms
    }
}
