//! What goes between the failure detector and the control streams: leases that nodes are to promise
//! away as arbiters, and their word that they have.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use yard_common::id::NodeId;
use yard_core::feature;
use yard_core::lease::{NodeLease, Receipt, RollId, Terms};
use yard_core::state::State;

/// After this time terms are told again: an arbiter may have moved, and a failure detector that
/// began anew has no receipts.
const AGAIN: Duration = Duration::from_secs(30);

/// What is on its way.
#[derive(Default)]
pub(crate) struct Arbiters(Mutex<Underway>);

#[derive(Default)]
struct Underway {
    given_up: BTreeMap<NodeId, Vec<NodeLease>>,
    /// The last one of each node, until the failure detector takes it.
    receipts: BTreeMap<NodeId, Receipt>,
}

impl Arbiters {
    fn underway(&self) -> MutexGuard<'_, Underway> {
        // Nothing panics while it is held.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forgets what was on its way when this member led before.
    pub(super) fn clear(&self) {
        *self.underway() = Underway::default();
    }

    /// What each arbiter is to promise from now on. Returns those for which that is news.
    pub(crate) fn ask(&self, given_up: BTreeMap<NodeId, Vec<NodeLease>>) -> Vec<NodeId> {
        let known = &mut self.underway().given_up;
        let news = given_up.iter().filter(|(node, leases)| known.get(node) != Some(leases));
        let news = news.map(|(node, _)| *node).collect();
        *known = given_up;
        news
    }

    /// A node has written terms down.
    pub(crate) fn on_receipt(&self, by: NodeId, receipt: Receipt) {
        self.underway().receipts.insert(by, receipt);
    }

    /// The receipts that came since the last call.
    pub(crate) fn take_receipts(&self) -> BTreeMap<NodeId, Receipt> {
        std::mem::take(&mut self.underway().receipts)
    }
}

/// What one stream has told last of the terms of its node, and when it does so again.
#[derive(Default)]
pub(super) struct TermsTold(Option<(Gist, Instant)>);

/// What is cheap to look at, with each desired set: roll, fences and promises.
type Gist = (RollId, [u64; 2], Vec<NodeLease>);

impl TermsTold {
    /// The terms of the node, if they are to be told now.
    pub(super) fn next(&mut self, state: &State, id: NodeId, of: &Arbiters) -> Option<Terms> {
        let node = state.nodes.get(id).filter(|_| state.feature_level >= feature::RECOVERY)?;
        let given_up = of.underway().given_up.get(&id).cloned().unwrap_or_default();
        let fences_ms = [false, true].map(|alone| state.fence_ms(node.pool, alone));
        let gist = (state.roll_id(), fences_ms, given_up);
        let now = Instant::now();
        if self.0.as_ref().is_some_and(|(told, again)| *told == gist && now < *again) {
            return None;
        }
        let terms = state.terms(id, gist.2.clone());
        self.0 = Some((gist, now + AGAIN));
        terms
    }
}
