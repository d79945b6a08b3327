//! The leader's side of [arbiters](yard_core::lease::arbiter): whose promises a loss needs, and
//! when the next roll may be called.

use std::collections::BTreeMap;
use yard_common::id::NodeId;
use yard_common::state::NodeState;
use yard_core::command::Cluster;
use yard_core::feature;
use yard_core::lease::arbiter::{NodeLease, Receipt, covers};
use yard_core::limits::ARBITER_PROMISES_MAX;
use yard_core::mutant;
use yard_core::state::{Node, State};

/// The time between two rolls for each node of the fleet, in milliseconds: every one of them writes
/// a new roll to its disk.
const ROLL_MS_PER_NODE: u64 = 5;

/// What arbiters have written down, as far as they told this leader.
#[derive(Debug, Default)]
pub(crate) struct Outvoting {
    /// The last word of each. A promise is asked for until its node is lost, so it is in there.
    receipts: BTreeMap<NodeId, Receipt>,
    /// Before this no roll is called, by the leader's boot clock.
    roll_at_ms: u64,
}

impl Outvoting {
    /// Forgets nodes that are gone.
    pub(crate) fn prepare(&mut self, state: &State) {
        self.receipts.retain(|id, _| state.nodes.get(*id).is_some());
    }

    pub(crate) fn on_receipt(&mut self, by: NodeId, receipt: Receipt) {
        self.receipts.insert(by, receipt);
    }

    /// Adds a lease to what each arbiter of its node is to promise away.
    pub(crate) fn ask(state: &State, lease: NodeLease, of: &mut BTreeMap<NodeId, Vec<NodeLease>>) {
        for arbiter in state.rolls.arbiters_of(lease.0).flatten() {
            let asked = of.entry(arbiter).or_default();
            if !asked.contains(&lease) && asked.len() < ARBITER_PROMISES_MAX {
                asked.push(lease);
            }
        }
    }

    /// Whether the node can win no further poll under this lease, by whichever roll it counts.
    pub(crate) fn is_outvoted(&self, state: &State, lease: NodeLease) -> bool {
        state.rolls.outvote(lease.0, |arbiter| {
            self.receipts.get(&arbiter).is_some_and(|receipt| covers(&receipt.given_up, lease))
        })
    }

    /// The command for the next roll, if one is due. It takes two to be rid of an old one.
    pub(crate) fn next_roll(&mut self, state: &State, now_ms: u64) -> Option<Cluster> {
        if state.feature_level < feature::RECOVERY || now_ms < self.roll_at_ms {
            return None;
        }
        self.roll_at_ms = now_ms + ROLL_MS_PER_NODE * state.nodes.len() as u64;
        let rolls = &state.rolls;
        if rolls.before == rolls.present && *rolls.present == state.next_roll() {
            return None;
        }
        let has_it = |id| self.receipts.get(&id).is_some_and(|one| one.roll == state.roll_id());
        let counts = |node: &Node| node.state != NodeState::Lost && !state.is_out_of_service(node);
        let mut counting = state.nodes.iter().filter(|(_, node)| counts(node));
        let is_known = counting.all(|(id, node)| !node.knows_arbiters() || has_it(id));
        (is_known || mutant!("roll_not_awaited"))
            .then_some(Cluster::CallRoll { after: rolls.number })
    }
}
