//! The leader's failure detector: collects the coordinators' votes on unreachable nodes, and
//! derives commands from them.

use crate::loss_vote::SUSPECT_MS;
use crate::outvoting::Outvoting;
use crate::{LossVote, Outcome, is_suspect};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::heartbeat;
use yard_common::id::{LeaseId, MemberId, NodeId};
use yard_common::state::NodeState;
use yard_core::command::{Cluster, NodeCommand};
use yard_core::lease::{
    EvictionLimit, EvictionLimitRule, LeaseVote, Lift, Lost, Membership, NodeLease, Receipt,
};
use yard_core::mutant;
use yard_core::state::{Node, State};

/// How long an agent's report that it holds its lease stays valid, in milliseconds.
pub const HELD_MS: u64 = 5_000;
const _: () = assert!(heartbeat::INTERVAL_MS_MAX < HELD_MS);

/// How long a coordinator may fail to reply before its last report about nodes is distrusted, in
/// milliseconds. The leader polls several times within this period.
pub const MUTE_MS: u64 = 3_000;

/// A loss is imminent from this long before a lease expires until this long after, in milliseconds.
const NEAR_MS: (u64, u64) = (600, 2_000);

/// How long the leader waits for a node once most of its arbiters are reachable again, in
/// milliseconds. Nodes do not all reconnect at the same moment after a partition, and their ranks
/// have survived it.
const RECONNECT_GRACE_MS: u64 = 10_000;

/// The leader's knowledge about unreachable nodes.
#[derive(Debug, Default)]
pub struct FailureDetector {
    /// The time since each node's last heartbeat, as each coordinator reported it, in milliseconds.
    silent_ms: BTreeMap<NodeId, BTreeMap<MemberId, u64>>,
    /// When each voter last replied, or was first polled, by the leader's boot clock.
    replied_ms: BTreeMap<MemberId, u64>,
    /// Votes on nodes, with the lease and the membership that they are about.
    votes: BTreeMap<NodeId, (LeaseId, Membership, LossVote)>,
    /// Since when each node has been unreachable, by the leader's boot clock.
    unreachable_since_ms: BTreeMap<NodeId, u64>,
    /// When each node's maintenance ended, by the leader's boot clock; `None` while it lasts.
    /// Heartbeats that were missed before that time do not count.
    maintenance_ended_ms: BTreeMap<NodeId, Option<u64>>,
    /// When the eviction limit last allowed an eviction.
    evicted_ms: Option<u64>,
    /// The leases that a majority has promised not to renew.
    expired_leases: BTreeMap<NodeLease, ExpiredLease>,
    /// The promises and rolls that arbiters have persisted.
    outvoting: Outvoting,
}

/// An expired lease whose node is not marked `Lost` yet. Times are from the leader's boot clock.
#[derive(Clone, Copy, Debug)]
struct ExpiredLease {
    /// When the leader learned that the lease had expired.
    since_ms: u64,
    /// When most of the node's arbiters were last unreachable too, and may have kept its ranks
    /// running by vouching for it.
    arbiters_unreachable_ms: Option<u64>,
}

/// The result of one sweep of the failure detector.
#[must_use]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The commands to propose.
    pub commands: Vec<NodeCommand>,
    /// Nodes that would be marked `Lost`, but that the eviction limit holds back.
    pub held_back: Vec<NodeId>,
    /// Nodes that may still run jobs behind a partition, since too few of their arbiters are
    /// reachable.
    pub undecided: Vec<NodeId>,
    /// For each arbiter, the leases that it must promise not to vouch for. This replaces earlier
    /// requests.
    pub given_up: BTreeMap<NodeId, Vec<NodeLease>>,
    /// The command for the next roll, which is to be proposed too.
    pub roll: Option<Cluster>,
    /// Whether a node with jobs is about to be lost. Their recovery waits for the next sweep, which
    /// should therefore run soon.
    pub is_near: bool,
}

impl FailureDetector {
    /// Starts a vote on each monitored node, and drops obsolete votes and records.
    pub fn prepare(&mut self, state: &State) {
        let membership = &state.membership;
        self.silent_ms.retain(|id, _| state.nodes.get(*id).is_some());
        self.unreachable_since_ms.retain(|id, _| state.nodes.get(*id).is_some());
        self.maintenance_ended_ms.retain(|id, _| state.nodes.get(*id).is_some());
        self.expired_leases
            .retain(|(id, lease), _| state.nodes.get(*id).is_some_and(|node| node.lease == *lease));
        self.outvoting.prepare(state);
        self.votes.retain(|id, (lease, vote_membership, _)| {
            let node = state.nodes.get(*id);
            node.is_some_and(|node| node.state != NodeState::Lost && node.lease == *lease)
                && vote_membership == membership
        });
        for (id, node) in monitored_nodes(state).filter(|(_, node)| node.state != NodeState::Lost) {
            self.votes.entry(id).or_insert_with(|| {
                let vote = LossVote::new(id, node.lease, membership.clone());
                (node.lease, membership.clone(), vote)
            });
        }
    }

    /// The leases for which a coordinator is asked to promise: those of nodes that are suspect to a
    /// majority. Otherwise a coordinator with a broken link to a healthy node would promise for its
    /// lease, and for each lease that replaced it.
    ///
    /// A coordinator is also always asked about the nodes whose heartbeats it receives. It makes no
    /// new promise then, but repeats any promise to an earlier leader, which would otherwise go
    /// unnoticed.
    #[must_use]
    pub fn asks(&self, member: MemberId) -> Vec<(NodeId, LeaseId)> {
        let votes = self.votes.iter().filter(|(node, (_, membership, _))| {
            self.silent_ms.get(node).is_some_and(|silent_ms| {
                let sees_node = silent_ms.get(&member).is_some_and(|&ms| ms <= SUSPECT_MS);
                sees_node || is_suspect(membership, silent_ms)
            })
        });
        votes.map(|(node, (lease, ..))| (*node, *lease)).collect()
    }

    /// Records a coordinator's reply: the time since each node's last heartbeat, in milliseconds,
    /// and its votes on the requested leases. `now_ms` is from the leader's boot clock.
    pub fn count(
        &mut self,
        by: MemberId,
        silent_ms: &[(NodeId, u64)],
        lease_votes: &[LeaseVote],
        now_ms: u64,
    ) {
        self.replied_ms.insert(by, now_ms);
        for (node, silent_ms) in silent_ms {
            self.silent_ms.entry(*node).or_default().insert(by, *silent_ms);
        }
        for lease_vote in lease_votes {
            match lease_vote {
                LeaseVote::Promised(promise) => {
                    // A coordinator cannot promise on behalf of another.
                    let is_own = promise.member == by;
                    if let Some((_, _, vote)) = self.votes.get_mut(&promise.node).filter(|_| is_own)
                    {
                        vote.on_promise(promise);
                    }
                }
                LeaseVote::Heard { node, silent_ms } => {
                    if let Some((_, _, vote)) = self.votes.get_mut(node) {
                        vote.on_heard(by, *silent_ms);
                    }
                }
            }
        }
    }

    /// Records that an arbiter has persisted its terms.
    pub fn on_receipt(&mut self, by: NodeId, receipt: Receipt) {
        self.outvoting.on_receipt(by, receipt);
    }

    /// Derives commands from the replies so far. `reported_lease` gives the lease that a node's
    /// agent last reported holding, and when. That time and `now_ms` are from the leader's boot
    /// clock.
    pub fn judge(
        &mut self,
        state: &State,
        reported_lease: impl Fn(NodeId) -> Option<(LeaseId, u64)>,
        now_ms: u64,
    ) -> Verdict {
        let roll = self.outvoting.next_roll(state, now_ms);
        let mut verdict = Verdict { roll, ..Verdict::default() };
        let interval_ms = heartbeat::proposed_ms(state.nodes.len());
        let unresponsive = self.unresponsive_voters(&state.membership, now_ms);
        for (id, node) in monitored_nodes(state) {
            let lease = node.lease;
            let holds_lease = reported_lease(id)
                .is_some_and(|(held, at_ms)| held == lease && now_ms <= at_ms + HELD_MS);
            let silent_ms = self.silent_ms.entry(id).or_default();
            let is_down = state.membership.is_majority(|member| {
                let is_overdue = silent_ms.get(&member).is_some_and(|&ms| ms > SUSPECT_MS);
                // An unresponsive coordinator may still serve the node, which then holds its lease.
                is_overdue || !holds_lease && unresponsive.contains(&member)
            });
            if is_down {
                let unseen_ms = state.membership.majority_ms(|by| silent_ms.get(&by).copied());
                let lease_ms = state.lease_ms(node.pool);
                let unseen_ms =
                    unseen_ms.unwrap_or(0) + heartbeat::allowance_ms(interval_ms, lease_ms);
                self.unreachable_since_ms.entry(id).or_insert(now_ms.saturating_sub(unseen_ms));
                let near_ms = lease_ms.saturating_sub(NEAR_MS.0)..lease_ms + NEAR_MS.1;
                verdict.is_near |= near_ms.contains(&unseen_ms) && !node.allocations.is_empty();
            } else {
                self.unreachable_since_ms.remove(&id);
            }
            let away = node.is_away(state.now_ms());
            let monitored_ms = self.monitored_for_ms(id, away, now_ms);
            let suspect = is_down && monitored_ms > SUSPECT_MS;
            let commands = &mut verdict.commands;
            match node.state {
                NodeState::Up if suspect && !away => {
                    commands.push(NodeCommand::Suspect { node: id, lease });
                }
                NodeState::Suspect if !is_down && !away => {
                    commands.push(NodeCommand::Returned { node: id, lease });
                }
                NodeState::Lost if holds_lease => {
                    commands.push(NodeCommand::Returned { node: id, lease });
                }
                NodeState::Up | NodeState::Suspect | NodeState::Lost | NodeState::Removed => {}
            }
            let vote = self.votes.get(&id).filter(|_| node.state != NodeState::Lost);
            match vote.map_or(Outcome::Open, |(_, _, vote)| vote.outcome()) {
                Outcome::Open => {}
                Outcome::Lift(lift) if !is_down => commands.push(NodeCommand::Lift(lift)),
                // Only a minority can reach the node, so it could not hold a new lease either.
                Outcome::Lift(_) => {}
                // The lease expired, but the node is reachable again: it was in maintenance, was
                // held back by the limit, or has just returned. It needs a new lease.
                Outcome::Lost(_) if !is_down => {
                    commands.push(NodeCommand::Lift(Lift { node: id, lease }));
                }
                // Its ranks still rely on maintenance, or its agent has had no time to reconnect.
                Outcome::Lost(_)
                    if node.maintenance_until_ms > state.now_ms()
                        || monitored_ms <= state.lease_ms(node.pool) => {}
                Outcome::Lost(lost) => self.try_mark_lost(state, node, lost, now_ms, &mut verdict),
            }
        }
        verdict
    }

    /// Marks a node with an expired lease `Lost`, unless its jobs may outlive the lease and must
    /// still be waited for.
    fn try_mark_lost(
        &mut self,
        state: &State,
        node: &Node,
        lost: Lost,
        now_ms: u64,
        verdict: &mut Verdict,
    ) {
        let Lost { node: id, lease, .. } = lost;
        let new_expiry = ExpiredLease { since_ms: now_ms, arbiters_unreachable_ms: None };
        let expiry = self.expired_leases.entry((id, lease)).or_insert(new_expiry);
        if node.is_taken(state.now_ms()) {
            // The cloud announced this shutdown, so the network is not the cause.
            let has_waited = now_ms.saturating_sub(expiry.since_ms) >= state.patience_ms(node);
            return verdict.commands.extend(has_waited.then_some(NodeCommand::Lost(lost)));
        }
        let needs_arbiters = state.outlives_lease(node) && !mutant!("arbiters_not_asked");
        let is_reachable = |arbiter| {
            state.nodes.get(arbiter).is_some() && !self.unreachable_since_ms.contains_key(&arbiter)
        };
        if needs_arbiters && !state.rolls.outvote(id, is_reachable) {
            expiry.arbiters_unreachable_ms = Some(now_ms);
            return verdict.undecided.push(id);
        }
        let is_healing =
            expiry.arbiters_unreachable_ms.is_some_and(|at_ms| now_ms < at_ms + RECONNECT_GRACE_MS);
        let has_longer_job_lease = now_ms.saturating_sub(expiry.since_ms) < state.patience_ms(node);
        if is_healing && !mutant!("last_heard_is_lost")
            || has_longer_job_lease && !mutant!("job_lease_ignored")
        {
            return;
        }
        let fence_start_ms = expiry.arbiters_unreachable_ms.unwrap_or(expiry.since_ms);
        if needs_arbiters {
            Outvoting::ask(state, (id, lease), &mut verdict.given_up);
            if !self.outvoting.is_outvoted(state, (id, lease)) {
                return;
            }
        }
        // One fence time after the last renewal or poll, the ranks are dead and not worth sparing.
        let fence_ms = state.fence_ms(node.pool, state.membership.is_alone());
        let is_spared = state.is_evicted_slowly(node) && now_ms < fence_start_ms + fence_ms;
        if is_spared && !self.try_evict(state, id, now_ms) {
            verdict.held_back.push(id);
        } else {
            verdict.commands.push(NodeCommand::Lost(lost));
        }
    }

    /// The voters that do not reply. The last report of a dead coordinator is no evidence that a
    /// node is alive, since both may have failed together. Empty if most voters do not reply: then
    /// the leader itself is partitioned, and knows nothing about any node.
    fn unresponsive_voters(&mut self, membership: &Membership, now_ms: u64) -> BTreeSet<MemberId> {
        self.replied_ms.retain(|member, _| membership.is_voter(*member));
        let voters = membership.voters.iter().chain(membership.joint.iter().flatten());
        let is_unresponsive = |member: &MemberId| {
            let replied_ms = *self.replied_ms.entry(*member).or_insert(now_ms);
            now_ms.saturating_sub(replied_ms) > MUTE_MS
        };
        let unresponsive: BTreeSet<MemberId> = voters.copied().filter(is_unresponsive).collect();
        let has_quorum = membership.is_majority(|member| !unresponsive.contains(&member));
        if has_quorum { unresponsive } else { BTreeSet::new() }
    }

    /// For how long missed heartbeats of a node have counted: 0 during maintenance, the time since
    /// its end afterwards, and `u64::MAX` if the node had none.
    fn monitored_for_ms(&mut self, id: NodeId, away: bool, now_ms: u64) -> u64 {
        if away {
            self.maintenance_ended_ms.insert(id, None);
            return 0;
        }
        if mutant!("leave_is_silence") {
            return u64::MAX;
        }
        let since_ms =
            self.maintenance_ended_ms.get_mut(&id).map(|since_ms| *since_ms.get_or_insert(now_ms));
        since_ms.map_or(u64::MAX, |since_ms| now_ms.saturating_sub(since_ms))
    }

    /// Whether the eviction limit allows marking an unreachable node `Lost` now. If the limit
    /// applies and allows it, the eviction is recorded.
    fn try_evict(&mut self, state: &State, id: NodeId, now_ms: u64) -> bool {
        let since_ms = self.unreachable_since_ms.get(&id).copied().unwrap_or(now_ms);
        let is_unexpected =
            |id: NodeId| !state.nodes.get(id).is_some_and(|node| state.is_leaving(node));
        let failure_times_ms =
            self.unreachable_since_ms.iter().filter(|(id, _)| is_unexpected(**id));
        let mut failure_times_ms: Vec<u64> =
            failure_times_ms.map(|(_, since_ms)| *since_ms).collect();
        failure_times_ms.sort_unstable();
        let nodes = state.nodes.len() as u64;
        match EvictionLimitRule::default().judge(
            since_ms,
            &failure_times_ms,
            nodes,
            self.evicted_ms,
        ) {
            EvictionLimit::Off => true,
            EvictionLimit::On { next_ms } if next_ms <= now_ms => {
                self.evicted_ms = Some(now_ms);
                true
            }
            EvictionLimit::On { .. } => false,
        }
    }
}

/// The nodes whose missed heartbeats count. A machine that has joined and is still starting its
/// agent holds no jobs, and its boot timeout applies. Marking it `Lost` would only delay its first
/// job.
fn monitored_nodes(state: &State) -> impl Iterator<Item = (NodeId, &Node)> {
    state.nodes.iter().filter(|(_, node)| node.machine.is_none() || node.has_connected())
}

#[cfg(test)]
mod tests;
