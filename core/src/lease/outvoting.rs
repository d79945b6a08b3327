//! The leader's side of the [arbiter protocol](crate::lease::arbiter): the promises that the
//! leader needs to mark a node `Lost`, and when it may start the next arbiter set.

use crate::command::Cluster;
use crate::feature;
use crate::lease::arbiter::{NodeLease, Receipt, covers};
use crate::limits::ARBITER_PROMISES_MAX;
use crate::mutant;
use crate::state::{Node, State};
use std::collections::BTreeMap;
use yard_common::id::NodeId;
use yard_common::state::NodeState;

/// The minimum interval between arbiter sets, per node of the fleet, in milliseconds. It grows with
/// the fleet because every node writes each new set to its disk.
const ROLL_MS_PER_NODE: u64 = 5;

/// The promises and arbiter sets that arbiters have reported to this leader as persisted.
#[derive(Debug, Default)]
pub(crate) struct Outvoting {
    /// Each arbiter's latest acknowledgment. A promise is requested until its node is lost, so the
    /// latest acknowledgment has all promises that are still needed.
    receipts: BTreeMap<NodeId, Receipt>,
    /// The earliest time of the next arbiter set, by the leader's boot clock.
    next_roll_ms: u64,
}

impl Outvoting {
    /// Drops the acknowledgments of removed nodes.
    pub(crate) fn prepare(&mut self, state: &State) {
        self.receipts.retain(|id, _| state.nodes.get(*id).is_some());
    }

    pub(crate) fn on_receipt(&mut self, arbiter: NodeId, ack: Receipt) {
        self.receipts.insert(arbiter, ack);
    }

    /// Adds a lease to the promises that are requested from each arbiter of its node.
    pub(crate) fn ask(
        state: &State,
        lease: NodeLease,
        requests: &mut BTreeMap<NodeId, Vec<NodeLease>>,
    ) {
        let (node, _) = lease;
        for arbiter in state.rolls.arbiters_of(node).flatten() {
            let requested_leases = requests.entry(arbiter).or_default();
            if !requested_leases.contains(&lease) && requested_leases.len() < ARBITER_PROMISES_MAX {
                requested_leases.push(lease);
            }
        }
    }

    /// Whether enough arbiters have promised that the lease's node can win no further poll under
    /// this lease, whichever arbiter set it uses.
    pub(crate) fn is_outvoted(&self, state: &State, lease: NodeLease) -> bool {
        let (node, _) = lease;
        state.rolls.outvote(node, |arbiter| {
            self.receipts.get(&arbiter).is_some_and(|ack| covers(&ack.given_up, lease))
        })
    }

    /// The command that starts the next arbiter set, if one is due. An old set is out of use only
    /// after two new ones, since the previous set counts too.
    pub(crate) fn next_roll(&mut self, state: &State, now_ms: u64) -> Option<Cluster> {
        if state.feature_level < feature::RECOVERY || now_ms < self.next_roll_ms {
            return None;
        }
        self.next_roll_ms = now_ms + ROLL_MS_PER_NODE * state.nodes.len() as u64;
        let sets = &state.rolls;
        if sets.before == sets.present && *sets.present == state.next_roll() {
            return None;
        }
        let has_current_set =
            |id| self.receipts.get(&id).is_some_and(|ack| ack.roll == state.roll_id());
        let may_run_jobs =
            |node: &Node| node.state != NodeState::Lost && !state.is_out_of_service(node);
        let mut active_nodes = state.nodes.iter().filter(|(_, node)| may_run_jobs(node));
        let is_persisted_everywhere =
            active_nodes.all(|(id, node)| !node.knows_arbiters() || has_current_set(id));
        (is_persisted_everywhere || mutant!("roll_not_awaited"))
            .then_some(Cluster::CallRoll { after: sets.number })
    }
}
