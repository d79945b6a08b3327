//! Explains to users why the jobs of an unreachable node have not been rescheduled yet. The API
//! calls this explanation a `LossWait`.
//!
//! The explanation is derived from the state alone, so that every coordinator can give it. The
//! leader's actual decision depends on heartbeats.

use super::eviction_limit::EvictionLimitRule;
use crate::state::{Node, State};
use yard_common::id::NodeId;
use yard_common::state::NodeState;

/// The condition that must be met before the jobs of an unreachable node are rescheduled or
/// continue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RescheduleBlocker {
    /// The expiry of the pool's lease, or of the longest lease of the node's jobs if that is
    /// longer.
    Lease {
        /// The duration of the lease, in milliseconds.
        lease_ms: u64,
    },
    /// The end of the maintenance period that was granted to the node's agent.
    Maintenance {
        /// The end of the period, in cluster time.
        until_ms: u64,
    },
    /// Confirmation that the node is powered off. Too many of its arbiters are unreachable too, and
    /// may vouch for it, so it may still be running its jobs.
    PowerOffConfirmation,
    /// The node's turn under the eviction limit, after many nodes became unreachable together.
    EvictionLimit {
        /// The interval between evictions, in milliseconds.
        interval_ms: u64,
    },
    /// The node's return. It is marked `Lost`, but its `tolerant` jobs still wait for it.
    NodeReturn,
}

impl State {
    /// The condition that a node's jobs wait for. `None` if the node is up, removed or unknown.
    #[must_use]
    pub fn reschedule_blocker(&self, node_id: NodeId) -> Option<RescheduleBlocker> {
        let node = self.nodes.get(node_id)?;
        match node.state {
            NodeState::Up | NodeState::Removed => return None,
            NodeState::Lost => return Some(RescheduleBlocker::NodeReturn),
            NodeState::Suspect => {}
        }
        let now_ms = self.now_ms();
        let is_up_and_not_away =
            |node: &Node| node.state == NodeState::Up && !node.is_away_for_maintenance(now_ms);
        let is_reachable = |arbiter| self.nodes.get(arbiter).is_some_and(is_up_and_not_away);
        let eviction_rule = EvictionLimitRule::default();
        let node_count = self.nodes.len() as u64;
        let job_lease_ms =
            self.isolations_on(node).filter_map(|isolation| isolation.lease_ms).max();
        let unexpectedly_unreachable =
            self.unreachable_nodes().filter(|(_, node)| !self.is_expected_to_disconnect(node));
        let arbiter_sets = &self.arbiter_sets;
        // A reachable arbiter has a lease, so it refuses to vouch for the node. The node is
        // *outvoted* if more than half of its arbiters refuse, and then kills its ranks.
        let may_still_run_jobs = self.has_ranks_that_outlive_lease(node)
            && !arbiter_sets.is_outvoted(node_id, is_reachable);
        let blocker = if may_still_run_jobs {
            RescheduleBlocker::PowerOffConfirmation
        } else if node.maintenance_until_ms > now_ms {
            RescheduleBlocker::Maintenance { until_ms: node.maintenance_until_ms }
        } else if job_lease_ms.is_none()
            && self.is_subject_to_eviction_limit(node)
            && eviction_rule.exceeds_threshold(unexpectedly_unreachable.count() as u64, node_count)
        {
            RescheduleBlocker::EvictionLimit { interval_ms: eviction_rule.interval_ms }
        } else {
            RescheduleBlocker::Lease {
                lease_ms: job_lease_ms.unwrap_or(0).max(self.lease_ms(node.pool)),
            }
        };
        Some(blocker)
    }

    /// The nodes that are `Suspect` or `Lost`.
    pub fn unreachable_nodes(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        // This matches no `Removed` node, because removing a node deletes it from `nodes`.
        self.nodes.iter().filter(|(_, node)| node.state != NodeState::Up)
    }
}
