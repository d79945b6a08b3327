//! The leader's failure detector: collects the coordinators' votes on unreachable nodes, and
//! derives commands from them. [`crate::lease`] describes the protocol, and defines a *promise*.
//!
//! A node without a lease *polls* its arbiters, and wins the poll if at least half of them vouch
//! for it. Its arbiters are chosen from an *arbiter set*, which the leader replaces as the fleet
//! changes. A job may have a *job lease* of its own, which is longer than its node's lease. A node
//! is in *maintenance* during a planned stop of its agent. To *evict* a node is to mark it `Lost`.

use crate::command::{ClusterCommand, NodeCommand};
use crate::lease::arbiter_tracker::ArbiterTracker;
use crate::lease::loss_vote::SUSPECT_AFTER_MS;
use crate::lease::{
    ArbiterTermsAck, EvictionLimitRule, EvictionLimitStatus, LeaseVote, LiftPromises, MarkLost,
    Membership, NodeLease,
};
use crate::lease::{LossVote, VoteOutcome, is_suspect};
use crate::mutant;
use crate::state::{Node, State};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::heartbeat;
use yard_common::id::{LeaseId, MemberId, NodeId};
use yard_common::state::NodeState;

/// How long an agent's report that it holds its lease stays valid, in milliseconds. In a large
/// fleet, it stays valid for at least `HEARTBEATS_PER_LEASE_REPORT` heartbeat intervals.
pub const LEASE_REPORT_VALIDITY_MS: u64 = 5_000;
const HEARTBEATS_PER_LEASE_REPORT: u64 = 2;

/// How long a coordinator may fail to reply before its last report about nodes is distrusted, in
/// milliseconds. The leader queries each coordinator several times within this period.
pub const COORDINATOR_REPLY_TIMEOUT_MS: u64 = 3_000;

/// A node's loss counts as imminent from this long before its lease expires, in milliseconds.
const IMMINENT_LOSS_LEAD_MS: u64 = 600;
/// A node's loss counts as imminent until this long after its lease expires, in milliseconds.
const IMMINENT_LOSS_LAG_MS: u64 = 2_000;

/// How long the leader waits for a node once most of its arbiters are reachable again, in
/// milliseconds. After a partition, nodes do not all reconnect at the same moment. Marking the
/// slower ones `Lost` would discard ranks that have survived the partition.
const RECONNECT_GRACE_MS: u64 = 10_000;

/// The leader's state for deciding which nodes are suspect or lost.
#[derive(Debug, Default)]
pub struct FailureDetector {
    /// The time since each node's last heartbeat, as each coordinator reported it, in milliseconds.
    /// Coordinators subtract an allowance for a long heartbeat interval, and for their overload.
    heartbeat_ages_ms: BTreeMap<NodeId, BTreeMap<MemberId, u64>>,
    /// When each voter last replied, or was first queried, by the leader's boot clock.
    replied_at_ms: BTreeMap<MemberId, u64>,
    /// The vote on each monitored node that is not `Lost`.
    votes: BTreeMap<NodeId, OpenVote>,
    /// Since when each node has been unreachable, by the leader's boot clock.
    unreachable_since_ms: BTreeMap<NodeId, u64>,
    /// When each node's maintenance ended, by the leader's boot clock; `None` while it lasts.
    /// Heartbeats that were missed before that time do not count.
    maintenance_ended_at_ms: BTreeMap<NodeId, Option<u64>>,
    /// When the eviction limit last allowed an eviction.
    last_eviction_at_ms: Option<u64>,
    /// The leases that a majority has promised not to renew.
    expired_leases: BTreeMap<NodeLease, ExpiredLease>,
    /// The promises and arbiter sets that arbiters have persisted.
    arbiter_tracker: ArbiterTracker,
}

/// A vote on a node's loss, with the lease and the membership that it is about.
#[derive(Debug)]
struct OpenVote {
    lease: LeaseId,
    membership: Membership,
    vote: LossVote,
}

/// An expired lease whose node is not marked `Lost` yet. Times are from the leader's boot clock.
#[derive(Clone, Copy, Debug)]
struct ExpiredLease {
    /// When the leader learned that the lease had expired.
    detected_at_ms: u64,
    /// The last time at which at least half of the node's arbiters were unreachable too. Until
    /// then, they may have kept the node's ranks running by vouching for it.
    arbiters_unreachable_at_ms: Option<u64>,
}

/// The result of one evaluation of all nodes.
#[must_use]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DetectorVerdict {
    /// The commands to propose.
    pub commands: Vec<NodeCommand>,
    /// Nodes that would be marked `Lost`, but that the eviction limit holds back.
    pub nodes_deferred_by_eviction_limit: Vec<NodeId>,
    /// Nodes that may still run jobs behind a partition, since too few of their arbiters are
    /// reachable.
    pub nodes_awaiting_arbiters: Vec<NodeId>,
    /// For each arbiter, the leases that it must promise not to vouch for. This replaces earlier
    /// requests.
    pub requests_to_arbiters: BTreeMap<NodeId, Vec<NodeLease>>,
    /// The command that starts the next arbiter set, which must be proposed too.
    pub next_arbiter_set_command: Option<ClusterCommand>,
    /// Whether a node with jobs is about to be lost. The caller should then evaluate again soon,
    /// since the recovery of those jobs starts only with an evaluation.
    pub is_loss_imminent: bool,
}

impl FailureDetector {
    /// Starts a vote on each monitored node, and drops obsolete votes and records.
    pub fn sync_with_state(&mut self, state: &State) {
        let membership = &state.membership;
        self.heartbeat_ages_ms.retain(|id, _| state.nodes.get(*id).is_some());
        self.unreachable_since_ms.retain(|id, _| state.nodes.get(*id).is_some());
        self.maintenance_ended_at_ms.retain(|id, _| state.nodes.get(*id).is_some());
        self.expired_leases
            .retain(|(id, lease), _| state.nodes.get(*id).is_some_and(|node| node.lease == *lease));
        self.arbiter_tracker.forget_removed_nodes(state);
        self.votes.retain(|id, open_vote| {
            let node = state.nodes.get(*id);
            node.is_some_and(|node| node.state != NodeState::Lost && node.lease == open_vote.lease)
                && open_vote.membership == *membership
        });
        for (id, node) in monitored_nodes(state).filter(|(_, node)| node.state != NodeState::Lost) {
            self.votes.entry(id).or_insert_with(|| {
                let vote = LossVote::new(id, node.lease, membership.clone());
                OpenVote { lease: node.lease, membership: membership.clone(), vote }
            });
        }
    }

    /// The leases that the coordinator `member` is asked to promise not to renew: those of nodes
    /// that a majority suspects. Without that condition, a coordinator with a broken link to a
    /// healthy node would make a promise for the node's lease, and another for each later lease.
    ///
    /// The result also has the leases of nodes from which `member` has a recent heartbeat. For
    /// those, `member` makes no new promise, but repeats any promise that it made to an earlier
    /// leader. The current leader would otherwise never learn of that promise.
    #[must_use]
    pub fn promise_requests(&self, member: MemberId) -> Vec<(NodeId, LeaseId)> {
        let requested_votes = self.votes.iter().filter(|(node, open_vote)| {
            self.heartbeat_ages_ms.get(node).is_some_and(|heartbeat_ages_ms| {
                let has_recent_heartbeat = heartbeat_ages_ms
                    .get(&member)
                    .is_some_and(|&age_ms| age_ms <= SUSPECT_AFTER_MS);
                has_recent_heartbeat || is_suspect(&open_vote.membership, heartbeat_ages_ms)
            })
        });
        requested_votes.map(|(node, open_vote)| (*node, open_vote.lease)).collect()
    }

    /// Records a coordinator's reply: the time since each node's last heartbeat, in milliseconds,
    /// and its votes on the requested leases. `now_ms` is from the leader's boot clock.
    pub fn record_reply(
        &mut self,
        sender: MemberId,
        heartbeat_ages_ms: &[(NodeId, u64)],
        lease_votes: &[LeaseVote],
        now_ms: u64,
    ) {
        self.replied_at_ms.insert(sender, now_ms);
        for (node, age_ms) in heartbeat_ages_ms {
            self.heartbeat_ages_ms.entry(*node).or_default().insert(sender, *age_ms);
        }
        for lease_vote in lease_votes {
            match lease_vote {
                LeaseVote::Promised(promise) => {
                    // A coordinator cannot promise on behalf of another.
                    let is_from_sender = promise.member == sender;
                    if let Some(OpenVote { vote, .. }) =
                        self.votes.get_mut(&promise.node).filter(|_| is_from_sender)
                    {
                        vote.on_promise(promise);
                    }
                }
                LeaseVote::NotPromised { node, heartbeat_age_ms } => {
                    if let Some(OpenVote { vote, .. }) = self.votes.get_mut(node) {
                        vote.on_not_promised(sender, *heartbeat_age_ms);
                    }
                }
            }
        }
    }

    /// Records that an arbiter has persisted the settings and promises that the leader sent it.
    pub fn on_arbiter_terms_ack(&mut self, arbiter: NodeId, ack: ArbiterTermsAck) {
        self.arbiter_tracker.on_arbiter_terms_ack(arbiter, ack);
    }

    /// Derives commands from the replies so far. `reported_lease` gives the lease that a node's
    /// agent last reported holding, and when. That time and `now_ms` are from the leader's boot
    /// clock.
    pub fn evaluate(
        &mut self,
        state: &State,
        reported_lease: impl Fn(NodeId) -> Option<(LeaseId, u64)>,
        now_ms: u64,
    ) -> DetectorVerdict {
        let next_arbiter_set_command = self.arbiter_tracker.rotation_command_if_due(state, now_ms);
        let mut verdict =
            DetectorVerdict { next_arbiter_set_command, ..DetectorVerdict::default() };
        let unresponsive_voters = self.update_unresponsive_voters(&state.membership, now_ms);
        let report_validity_ms = lease_report_validity_ms(state);
        for (id, node) in monitored_nodes(state) {
            let lease = node.lease;
            let holds_lease = reported_lease(id).is_some_and(|(reported_lease_id, at_ms)| {
                reported_lease_id == lease && now_ms <= at_ms + report_validity_ms
            });
            let heartbeat_ages_ms = self.heartbeat_ages_ms.entry(id).or_default();
            let is_unreachable = state.membership.is_majority(|member| {
                let is_overdue =
                    heartbeat_ages_ms.get(&member).is_some_and(|&age_ms| age_ms > SUSPECT_AFTER_MS);
                // An unresponsive coordinator counts against the node only if the node holds no
                // lease. If the node does hold one, that coordinator may still be renewing it.
                is_overdue || !holds_lease && unresponsive_voters.contains(&member)
            });
            if is_unreachable {
                // The greatest age such that a majority of the voters reports at least that age.
                let majority_age_ms = state
                    .membership
                    .value_reached_by_majority(|member| heartbeat_ages_ms.get(&member).copied());
                let unreachable_for_ms =
                    unadjusted_age_ms(state, node, majority_age_ms.unwrap_or(0));
                self.unreachable_since_ms
                    .entry(id)
                    .or_insert(now_ms.saturating_sub(unreachable_for_ms));
                verdict.is_loss_imminent |=
                    is_loss_of_jobs_imminent(state, node, unreachable_for_ms);
            } else {
                self.unreachable_since_ms.remove(&id);
            }
            let is_in_maintenance = node.is_away_for_maintenance(state.now_ms());
            let monitored_for_ms = self.track_maintenance(id, is_in_maintenance, now_ms);
            let should_suspect = is_unreachable && monitored_for_ms > SUSPECT_AFTER_MS;
            let commands = &mut verdict.commands;
            match node.state {
                NodeState::Up if should_suspect && !is_in_maintenance => {
                    commands.push(NodeCommand::MarkSuspect { node: id, lease });
                }
                NodeState::Suspect if !is_unreachable && !is_in_maintenance => {
                    commands.push(NodeCommand::MarkReachable { node: id, lease });
                }
                NodeState::Lost if holds_lease => {
                    commands.push(NodeCommand::MarkReachable { node: id, lease });
                }
                NodeState::Up | NodeState::Suspect | NodeState::Lost | NodeState::Removed => {}
            }
            let open_vote = self.votes.get(&id).filter(|_| node.state != NodeState::Lost);
            match open_vote.map_or(VoteOutcome::Undecided, |open_vote| open_vote.vote.outcome()) {
                VoteOutcome::Undecided => {}
                VoteOutcome::LiftPromises(lift_promises) if !is_unreachable => {
                    commands.push(NodeCommand::LiftLeasePromises(lift_promises))
                }
                // Only a minority can reach the node, so it could not hold a new lease either.
                VoteOutcome::LiftPromises(_) => {}
                // The lease expired, but the node is reachable again: it was in maintenance, was
                // spared by the eviction limit, or has just returned. It needs a new lease.
                VoteOutcome::Lost(_) if !is_unreachable => {
                    commands.push(NodeCommand::LiftLeasePromises(LiftPromises { node: id, lease }));
                }
                // Do not mark the node `Lost` while its ranks may rely on its maintenance window,
                // or for one lease duration afterwards, so that its agent can reconnect.
                VoteOutcome::Lost(_)
                    if node.maintenance_until_ms > state.now_ms()
                        || monitored_for_ms <= state.lease_ms(node.pool) => {}
                VoteOutcome::Lost(mark_lost) => {
                    self.try_mark_lost(state, node, mark_lost, now_ms, &mut verdict)
                }
            }
        }
        verdict
    }

    /// Adds the `MarkLost` command for a node whose lease has expired. The command is withheld
    /// while a job lease or the arbiters may keep the node's ranks running, or while the eviction
    /// limit defers the eviction.
    fn try_mark_lost(
        &mut self,
        state: &State,
        node: &Node,
        mark_lost: MarkLost,
        now_ms: u64,
        verdict: &mut DetectorVerdict,
    ) {
        let MarkLost { node: id, lease, .. } = mark_lost;
        let newly_expired =
            ExpiredLease { detected_at_ms: now_ms, arbiters_unreachable_at_ms: None };
        let expired_lease = self.expired_leases.entry((id, lease)).or_insert(newly_expired);
        if node.is_reclaimed_by_cloud(state.now_ms()) {
            // The cloud announced this shutdown, so the network is not the cause: neither the
            // arbiters nor the eviction limit apply.
            let have_job_leases_expired = now_ms.saturating_sub(expired_lease.detected_at_ms)
                >= state.extra_wait_for_job_leases_ms(node);
            if have_job_leases_expired {
                verdict.commands.push(NodeCommand::MarkLost(mark_lost));
            }
            return;
        }
        let needs_arbiters =
            state.has_ranks_that_outlive_lease(node) && !mutant!("arbiters_not_asked");
        let is_reachable = |arbiter| {
            state.nodes.get(arbiter).is_some() && !self.unreachable_since_ms.contains_key(&arbiter)
        };
        // A node is *outvoted* if so many arbiters refuse to vouch that it cannot win its poll.
        // Only reachable arbiters can promise to refuse. If even all of them would not outvote the
        // node, the unreachable ones may keep its ranks running, so the leader must wait.
        if needs_arbiters && !state.arbiter_sets.is_outvoted(id, is_reachable) {
            expired_lease.arbiters_unreachable_at_ms = Some(now_ms);
            verdict.nodes_awaiting_arbiters.push(id);
            return;
        }
        let is_in_reconnect_grace = expired_lease
            .arbiters_unreachable_at_ms
            .is_some_and(|at_ms| now_ms < at_ms + RECONNECT_GRACE_MS);
        let may_job_lease_be_valid = now_ms.saturating_sub(expired_lease.detected_at_ms)
            < state.extra_wait_for_job_leases_ms(node);
        if is_in_reconnect_grace && !mutant!("no_grace_after_partition")
            || may_job_lease_be_valid && !mutant!("job_lease_ignored")
        {
            return;
        }
        let fence_time_started_at_ms =
            expired_lease.arbiters_unreachable_at_ms.unwrap_or(expired_lease.detected_at_ms);
        if needs_arbiters {
            ArbiterTracker::add_promise_requests(
                state,
                (id, lease),
                &mut verdict.requests_to_arbiters,
            );
            // Wait until enough arbiters have actually promised.
            if !self.arbiter_tracker.is_outvoted(state, (id, lease)) {
                return;
            }
        }
        // The eviction limit protects running ranks. They are dead one fence time after the last
        // renewal or won poll, so the limit no longer applies then.
        let fence_ms = state.fence_ms(node.pool, state.membership.has_single_voter());
        let is_eviction_limited = state.is_subject_to_eviction_limit(node)
            && now_ms < fence_time_started_at_ms + fence_ms;
        if is_eviction_limited && !self.try_admit_eviction(state, id, now_ms) {
            verdict.nodes_deferred_by_eviction_limit.push(id);
        } else {
            verdict.commands.push(NodeCommand::MarkLost(mark_lost));
        }
    }

    /// The voters that have not replied within [`COORDINATOR_REPLY_TIMEOUT_MS`]. The last report of
    /// a dead coordinator is no evidence that a node is alive, since both may have failed together.
    /// Empty if most voters do not reply: then the leader itself is partitioned, and knows nothing
    /// about any node.
    fn update_unresponsive_voters(
        &mut self,
        membership: &Membership,
        now_ms: u64,
    ) -> BTreeSet<MemberId> {
        self.replied_at_ms.retain(|member, _| membership.is_voter(*member));
        let voters = membership.voters.iter().chain(membership.new_voters.iter().flatten());
        let is_unresponsive = |member: &MemberId| {
            let replied_at_ms = *self.replied_at_ms.entry(*member).or_insert(now_ms);
            now_ms.saturating_sub(replied_at_ms) > COORDINATOR_REPLY_TIMEOUT_MS
        };
        let unresponsive: BTreeSet<MemberId> = voters.copied().filter(is_unresponsive).collect();
        let has_quorum = membership.is_majority(|member| !unresponsive.contains(&member));
        if has_quorum { unresponsive } else { BTreeSet::new() }
    }

    /// Records whether a node is in maintenance. Returns how long the node has been monitored since
    /// its last maintenance: 0 during maintenance, and `u64::MAX` if the node had none.
    fn track_maintenance(&mut self, id: NodeId, is_in_maintenance: bool, now_ms: u64) -> u64 {
        if is_in_maintenance {
            self.maintenance_ended_at_ms.insert(id, None);
            return 0;
        }
        if mutant!("maintenance_counts_as_missed_heartbeats") {
            return u64::MAX;
        }
        let ended_at_ms = self
            .maintenance_ended_at_ms
            .get_mut(&id)
            .map(|ended_at_ms| *ended_at_ms.get_or_insert(now_ms));
        ended_at_ms.map_or(u64::MAX, |ended_at_ms| now_ms.saturating_sub(ended_at_ms))
    }

    /// Whether the eviction limit allows marking an unreachable node `Lost` now. If the limit
    /// applies and allows it, the eviction is recorded.
    fn try_admit_eviction(&mut self, state: &State, id: NodeId, now_ms: u64) -> bool {
        let unreachable_since_ms = self.unreachable_since_ms.get(&id).copied().unwrap_or(now_ms);
        let is_unexpected = |id: NodeId| {
            !state.nodes.get(id).is_some_and(|node| state.is_expected_to_disconnect(node))
        };
        let unexpected_failures =
            self.unreachable_since_ms.iter().filter(|(id, _)| is_unexpected(**id));
        let mut failure_times_ms: Vec<u64> =
            unexpected_failures.map(|(_, unreachable_since_ms)| *unreachable_since_ms).collect();
        failure_times_ms.sort_unstable();
        let node_count = state.nodes.len() as u64;
        match EvictionLimitRule::default().evaluate(
            unreachable_since_ms,
            &failure_times_ms,
            node_count,
            self.last_eviction_at_ms,
        ) {
            EvictionLimitStatus::Off => true,
            EvictionLimitStatus::On { next_eviction_at_ms } if next_eviction_at_ms <= now_ms => {
                self.last_eviction_at_ms = Some(now_ms);
                true
            }
            EvictionLimitStatus::On { .. } => false,
        }
    }
}

fn lease_report_validity_ms(state: &State) -> u64 {
    let interval_ms = heartbeat::proposed_interval_ms(state.nodes.len());
    LEASE_REPORT_VALIDITY_MS.max(HEARTBEATS_PER_LEASE_REPORT * interval_ms)
}

/// Adds back the allowance for a long heartbeat interval, which coordinators subtract from the
/// heartbeat ages that they report. The result is how long the node counts as unreachable.
fn unadjusted_age_ms(state: &State, node: &Node, adjusted_age_ms: u64) -> u64 {
    let interval_ms = heartbeat::proposed_interval_ms(state.nodes.len());
    adjusted_age_ms + heartbeat::extra_detection_delay_ms(interval_ms, state.lease_ms(node.pool))
}

/// Whether a node has jobs, and has been unreachable for about one lease duration.
fn is_loss_of_jobs_imminent(state: &State, node: &Node, unreachable_for_ms: u64) -> bool {
    let lease_ms = state.lease_ms(node.pool);
    let window_ms = lease_ms.saturating_sub(IMMINENT_LOSS_LEAD_MS)..lease_ms + IMMINENT_LOSS_LAG_MS;
    window_ms.contains(&unreachable_for_ms) && !node.allocations.is_empty()
}

/// The nodes whose missed heartbeats count. This excludes a machine that has joined and is still
/// starting its agent: it holds no jobs, its boot timeout covers a failure, and marking it `Lost`
/// would only delay its first job.
fn monitored_nodes(state: &State) -> impl Iterator<Item = (NodeId, &Node)> {
    state.nodes.iter().filter(|(_, node)| node.machine.is_none() || node.has_connected())
}

#[cfg(test)]
mod tests;
