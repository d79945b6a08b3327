//! The leader's side of the [arbiter protocol](yard_core::lease::arbiter): the promises that it
//! needs to mark a node `Lost`, and when it may start the next roll.

use std::collections::BTreeMap;
use yard_common::id::NodeId;
use yard_common::state::NodeState;
use yard_core::command::Cluster;
use yard_core::feature;
use yard_core::lease::arbiter::{NodeLease, Receipt, covers};
use yard_core::limits::ARBITER_PROMISES_MAX;
use yard_core::mutant;
use yard_core::state::{Node, State};

/// The interval between rolls, per node of the fleet, in milliseconds. It grows with the fleet
/// because every node writes each new roll to its disk.
const ROLL_MS_PER_NODE: u64 = 5;

/// The promises and rolls that arbiters have reported to this leader as persisted.
#[derive(Debug, Default)]
pub(crate) struct Outvoting {
    /// Each arbiter's latest receipt. A promise is requested until its node is lost, so the latest
    /// receipt has all promises that are still needed.
    receipts: BTreeMap<NodeId, Receipt>,
    /// The earliest time of the next roll, by the leader's boot clock.
    next_roll_ms: u64,
}

impl Outvoting {
    /// Drops the receipts of removed nodes.
    pub(crate) fn prepare(&mut self, state: &State) {
        self.receipts.retain(|id, _| state.nodes.get(*id).is_some());
    }

    pub(crate) fn on_receipt(&mut self, arbiter: NodeId, receipt: Receipt) {
        self.receipts.insert(arbiter, receipt);
    }

    /// Adds a lease to the promises that are requested from each arbiter of its node.
    pub(crate) fn ask(
        state: &State,
        lease: NodeLease,
        requests: &mut BTreeMap<NodeId, Vec<NodeLease>>,
    ) {
        for arbiter in state.rolls.arbiters_of(lease.0).flatten() {
            let requested = requests.entry(arbiter).or_default();
            if !requested.contains(&lease) && requested.len() < ARBITER_PROMISES_MAX {
                requested.push(lease);
            }
        }
    }

    /// Whether the node can win no further poll under this lease, whichever roll it uses.
    pub(crate) fn is_outvoted(&self, state: &State, lease: NodeLease) -> bool {
        state.rolls.outvote(lease.0, |arbiter| {
            self.receipts.get(&arbiter).is_some_and(|receipt| covers(&receipt.given_up, lease))
        })
    }

    /// The command for the next roll, if one is due. An old set of arbiters is out of use only
    /// after two new rolls, since the previous roll counts too.
    pub(crate) fn next_roll(&mut self, state: &State, now_ms: u64) -> Option<Cluster> {
        if state.feature_level < feature::RECOVERY || now_ms < self.next_roll_ms {
            return None;
        }
        self.next_roll_ms = now_ms + ROLL_MS_PER_NODE * state.nodes.len() as u64;
        let rolls = &state.rolls;
        if rolls.before == rolls.present && *rolls.present == state.next_roll() {
            return None;
        }
        let has_current_roll =
            |id| self.receipts.get(&id).is_some_and(|receipt| receipt.roll == state.roll_id());
        let may_run_jobs =
            |node: &Node| node.state != NodeState::Lost && !state.is_out_of_service(node);
        let mut active_nodes = state.nodes.iter().filter(|(_, node)| may_run_jobs(node));
        let is_persisted_everywhere =
            active_nodes.all(|(id, node)| !node.knows_arbiters() || has_current_roll(id));
        (is_persisted_everywhere || mutant!("roll_not_awaited"))
            .then_some(Cluster::CallRoll { after: rolls.number })
    }
}
