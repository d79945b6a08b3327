//! The leader's side of the [arbiter protocol](crate::lease::arbiter): the promises that the leader
//! needs to mark a node `Lost`, and when it may *rotate*, that is, start the next arbiter set. An
//! arbiter set is the list of nodes from which each node's arbiters are chosen.
//!
//! The leader sends each node its *arbiter terms*, which name the arbiter set to use and the
//! promises that the node is asked to make. Arbiter terms are unrelated to Raft's terms.

use crate::command::ClusterCommand;
use crate::lease::arbiter::{ArbiterTermsAck, NodeLease, has_covering_promise};
use crate::limits::ARBITER_PROMISES_MAX;
use crate::mutant;
use crate::state::{Node, State};
use std::collections::BTreeMap;
use yard_common::id::NodeId;
use yard_common::state::NodeState;

/// The minimum interval between two rotations is this many milliseconds for each node of the fleet.
/// It grows with the fleet because every node writes each new arbiter set to its disk.
const ROTATION_INTERVAL_MS_PER_NODE: u64 = 5;

/// The promises and arbiter sets that arbiters have reported to this leader as persisted.
#[derive(Debug, Default)]
pub(crate) struct ArbiterTracker {
    /// Each arbiter's latest acknowledgment. The leader repeats the request for a promise until the
    /// lease's node is marked `Lost`, so the latest acknowledgment has all promises that are still
    /// needed.
    acks: BTreeMap<NodeId, ArbiterTermsAck>,
    /// The earliest time of the next rotation, by the leader's boot clock.
    next_rotation_at_ms: u64,
}

impl ArbiterTracker {
    /// Drops the acknowledgments of removed nodes.
    pub(crate) fn forget_removed_nodes(&mut self, state: &State) {
        self.acks.retain(|id, _| state.nodes.get(*id).is_some());
    }

    pub(crate) fn on_arbiter_terms_ack(&mut self, arbiter: NodeId, ack: ArbiterTermsAck) {
        self.acks.insert(arbiter, ack);
    }

    /// Requests from each arbiter of a node the promise not to vouch for that node's `lease`.
    /// `requests` maps each arbiter to the leases for which it is asked to promise.
    pub(crate) fn add_promise_requests(
        state: &State,
        lease: NodeLease,
        requests: &mut BTreeMap<NodeId, Vec<NodeLease>>,
    ) {
        let (node, _) = lease;
        for arbiter in state.arbiter_sets.arbiter_lists_of(node).flatten() {
            let requested_leases = requests.entry(arbiter).or_default();
            if !requested_leases.contains(&lease) && requested_leases.len() < ARBITER_PROMISES_MAX {
                requested_leases.push(lease);
            }
        }
    }

    /// Whether the lease's node would be outvoted in any poll of its arbiters, whichever arbiter
    /// set it uses. An arbiter votes against the node if it has promised not to vouch for `lease`.
    pub(crate) fn is_outvoted(&self, state: &State, lease: NodeLease) -> bool {
        let (node, _) = lease;
        state.arbiter_sets.is_outvoted(node, |arbiter| {
            self.acks.get(&arbiter).is_some_and(|ack| has_covering_promise(&ack.promises, lease))
        })
    }

    /// The command that starts the next arbiter set, if one is due. It takes two such commands to
    /// retire a set: after the first, nodes may still use it as the previous set.
    pub(crate) fn rotation_command_if_due(
        &mut self,
        state: &State,
        now_ms: u64,
    ) -> Option<ClusterCommand> {
        if now_ms < self.next_rotation_at_ms {
            return None;
        }
        self.next_rotation_at_ms =
            now_ms + ROTATION_INTERVAL_MS_PER_NODE * state.nodes.len() as u64;
        let arbiter_sets = &state.arbiter_sets;
        if arbiter_sets.previous == arbiter_sets.current
            && *arbiter_sets.current == state.next_arbiter_set()
        {
            return None;
        }
        let has_current_set =
            |id| self.acks.get(&id).is_some_and(|ack| ack.arbiter_set == state.arbiter_set_id());
        let may_run_jobs =
            |node: &Node| node.state != NodeState::Lost && !state.is_out_of_service(node);
        let mut nodes_that_may_run_jobs = state.nodes.iter().filter(|(_, node)| may_run_jobs(node));
        let is_persisted_everywhere = nodes_that_may_run_jobs
            .all(|(id, node)| !node.supports_arbiters() || has_current_set(id));
        (is_persisted_everywhere || mutant!("arbiter_set_rotated_early"))
            .then_some(ClusterCommand::RotateArbiters { persisted_set_number: arbiter_sets.number })
    }
}
