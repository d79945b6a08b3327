//! The failure detector of a leader: votes on all silent nodes, and the commands that follow from
//! them.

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

/// How long an agent's word about its lease counts, in milliseconds.
pub const HELD_MS: u64 = 5_000;
const _: () = assert!(heartbeat::INTERVAL_MS_MAX < HELD_MS);

/// How long a member may go without an answer before its last word about nodes is no longer
/// believed, in milliseconds. A leader asks several times within it.
pub const MUTE_MS: u64 = 3_000;

/// A loss is near from so long before the end of a lease to so long after it, in milliseconds.
const NEAR_MS: (u64, u64) = (600, 2_000);

/// How long a node is waited for once most of its arbiters are heard again, in milliseconds. Nodes
/// do not all notice at the same moment that a cut has healed, and their ranks have outlived it.
const HEALING_MS: u64 = 10_000;

/// What a leader knows about silent nodes.
#[derive(Debug, Default)]
pub struct FailureDetector {
    /// How long each node has been silent towards each member that said so, in milliseconds.
    silent_ms: BTreeMap<NodeId, BTreeMap<MemberId, u64>>,
    /// When each voter answered last, or was first waited for, by the leader's boot clock.
    answered_ms: BTreeMap<MemberId, u64>,
    /// Votes on nodes, with the lease and the membership that they are about.
    votes: BTreeMap<NodeId, (LeaseId, Membership, LossVote)>,
    /// Since when a node is silent, by the leader's boot clock.
    since_ms: BTreeMap<NodeId, u64>,
    /// Nodes whose agent was on leave, and since when, by the leader's boot clock, it is not; none:
    /// it still is. What was silence before is none now.
    on_leave: BTreeMap<NodeId, Option<u64>>,
    /// When the limit let a node go last.
    evicted_ms: Option<u64>,
    /// Leases that a majority has promised away.
    over: BTreeMap<NodeLease, Over>,
    /// What arbiters have written down.
    outvoting: Outvoting,
}

/// A lease that is over, of a node that is not given up yet. Times are of the leader's boot clock.
#[derive(Clone, Copy, Debug)]
struct Over {
    /// Since when that is known.
    since_ms: u64,
    /// When most of its arbiters were silent last, and its ranks may have gone on with their help.
    in_company_ms: Option<u64>,
}

/// What a leader does about silence now.
#[must_use]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// To be proposed.
    pub commands: Vec<NodeCommand>,
    /// Nodes that a majority would give up, and the limit holds back.
    pub held_back: Vec<NodeId>,
    /// Those that may run on beyond a cut, as too few of their arbiters are heard.
    pub undecided: Vec<NodeId>,
    /// For each arbiter the leases that it is to promise away, in place of those told before.
    pub given_up: BTreeMap<NodeId, Vec<NodeLease>>,
    /// To be proposed as well: the next roll.
    pub roll: Option<Cluster>,
    /// Whether a node is about to be lost. Its work waits for the next look, so that comes soon.
    pub is_near: bool,
}

impl FailureDetector {
    /// Begins a vote on each node, and drops those that nobody needs.
    pub fn prepare(&mut self, state: &State) {
        let membership = &state.membership;
        self.silent_ms.retain(|id, _| state.nodes.get(*id).is_some());
        self.since_ms.retain(|id, _| state.nodes.get(*id).is_some());
        self.on_leave.retain(|id, _| state.nodes.get(*id).is_some());
        self.over.retain(|(id, lease), _| state.nodes.get(*id).is_some_and(|n| n.lease == *lease));
        self.outvoting.prepare(state);
        self.votes.retain(|id, (lease, under, _)| {
            let node = state.nodes.get(*id);
            node.is_some_and(|node| node.state != NodeState::Lost && node.lease == *lease)
                && under == membership
        });
        for (id, node) in watched(state).filter(|(_, node)| node.state != NodeState::Lost) {
            self.votes.entry(id).or_insert_with(|| {
                let vote = LossVote::new(id, node.lease, membership.clone());
                (node.lease, membership.clone(), vote)
            });
        }
    }

    /// The leases that a member is asked to promise away: those of nodes that a majority does not
    /// hear. A member whose link to a node is cut would promise the lease of one that is well, and
    /// each further lease that it got for that.
    ///
    /// Of a node that it hears a member is always asked: it promises nothing then, and tells what
    /// it promised to an earlier leader, which would go unseen otherwise.
    #[must_use]
    pub fn asks(&self, member: MemberId) -> Vec<(NodeId, LeaseId)> {
        let votes = self.votes.iter().filter(|(node, (_, membership, _))| {
            self.silent_ms.get(node).is_some_and(|silent_ms| {
                let hears = silent_ms.get(&member).is_some_and(|&ms| ms <= SUSPECT_MS);
                hears || is_suspect(membership, silent_ms)
            })
        });
        votes.map(|(node, (lease, ..))| (*node, *lease)).collect()
    }

    /// Counts what a member said: how long each node has been silent towards it, in milliseconds,
    /// and what it makes of the leases that it was asked about. `now_ms`: the leader's boot clock.
    pub fn count(
        &mut self,
        by: MemberId,
        silent_ms: &[(NodeId, u64)],
        said: &[LeaseVote],
        now_ms: u64,
    ) {
        self.answered_ms.insert(by, now_ms);
        for (node, silent_ms) in silent_ms {
            self.silent_ms.entry(*node).or_default().insert(by, *silent_ms);
        }
        for said in said {
            match said {
                LeaseVote::Promised(promise) => {
                    // Nobody promises for others.
                    let own = promise.member == by;
                    if let Some((_, _, vote)) = self.votes.get_mut(&promise.node).filter(|_| own) {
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

    /// An arbiter has written terms down.
    pub fn on_receipt(&mut self, by: NodeId, receipt: Receipt) {
        self.outvoting.on_receipt(by, receipt);
    }

    /// What follows from what was said. `held`: the lease that a node's agent held when it said so
    /// last, and when that was, by the leader's boot clock as `now_ms` is.
    pub fn judge(
        &mut self,
        state: &State,
        held: impl Fn(NodeId) -> Option<(LeaseId, u64)>,
        now_ms: u64,
    ) -> Verdict {
        let roll = self.outvoting.next_roll(state, now_ms);
        let mut verdict = Verdict { roll, ..Verdict::default() };
        let interval_ms = heartbeat::proposed_ms(state.nodes.len());
        let mute = self.mute(&state.membership, now_ms);
        for (id, node) in watched(state) {
            let lease = node.lease;
            let holds =
                held(id).is_some_and(|(held, at_ms)| held == lease && now_ms <= at_ms + HELD_MS);
            let silent_ms = self.silent_ms.entry(id).or_default();
            let silent = state.membership.is_majority(|member| {
                let is_silent = silent_ms.get(&member).is_some_and(|&ms| ms > SUSPECT_MS);
                // It may hear the node, and only the leader not; the node would know.
                is_silent || !holds && mute.contains(&member)
            });
            if silent {
                let quiet_ms = state.membership.majority_ms(|by| silent_ms.get(&by).copied());
                let lease_ms = state.lease_ms(node.pool);
                let quiet_ms =
                    quiet_ms.unwrap_or(0) + heartbeat::allowance_ms(interval_ms, lease_ms);
                self.since_ms.entry(id).or_insert(now_ms.saturating_sub(quiet_ms));
                let near_ms = lease_ms.saturating_sub(NEAR_MS.0)..lease_ms + NEAR_MS.1;
                verdict.is_near |= near_ms.contains(&quiet_ms) && !node.allocations.is_empty();
            } else {
                self.since_ms.remove(&id);
            }
            let away = node.is_away(state.now_ms());
            let counted_ms = self.counted_ms(id, away, now_ms);
            let suspect = silent && counted_ms > SUSPECT_MS;
            let commands = &mut verdict.commands;
            match node.state {
                NodeState::Up if suspect && !away => {
                    commands.push(NodeCommand::Suspect { node: id, lease });
                }
                NodeState::Suspect if !silent && !away => {
                    commands.push(NodeCommand::Returned { node: id, lease });
                }
                NodeState::Lost if holds => {
                    commands.push(NodeCommand::Returned { node: id, lease });
                }
                NodeState::Up | NodeState::Suspect | NodeState::Lost | NodeState::Removed => {}
            }
            let vote = self.votes.get(&id).filter(|_| node.state != NodeState::Lost);
            match vote.map_or(Outcome::Open, |(_, _, vote)| vote.outcome()) {
                Outcome::Open => {}
                Outcome::Lift(lift) if !silent => commands.push(NodeCommand::Lift(lift)),
                // A minority hears it: it could hold no further lease either.
                Outcome::Lift(_) => {}
                // It was silent for long enough, and is heard again: on leave, held back by the
                // limit, or just now. The promises must not keep it from a lease.
                Outcome::Lost(_) if !silent => {
                    commands.push(NodeCommand::Lift(Lift { node: id, lease }));
                }
                // Its ranks count on time that is not over, or its agent had no time to be heard.
                Outcome::Lost(_)
                    if node.maintenance_until_ms > state.now_ms()
                        || counted_ms <= state.lease_ms(node.pool) => {}
                Outcome::Lost(lost) => self.give_up(state, node, lost, now_ms, &mut verdict),
            }
        }
        verdict
    }

    /// Gives a node up whose lease is over, unless what runs there has more time than the lease.
    fn give_up(&mut self, state: &State, node: &Node, lost: Lost, now_ms: u64, to: &mut Verdict) {
        let (id, lease) = (lost.node, lost.lease);
        let first = Over { since_ms: now_ms, in_company_ms: None };
        let over = self.over.entry((id, lease)).or_insert(first);
        if node.is_taken(state.now_ms()) {
            // Its provider has announced this silence: the network is not to blame.
            let is_over = now_ms.saturating_sub(over.since_ms) >= state.patience_ms(node);
            return to.commands.extend(is_over.then_some(NodeCommand::Lost(lost)));
        }
        let needs_arbiters = state.outlives_lease(node) && !mutant!("arbiters_not_asked");
        let is_heard = |one| state.nodes.get(one).is_some() && !self.since_ms.contains_key(&one);
        if needs_arbiters && !state.rolls.outvote(id, is_heard) {
            over.in_company_ms = Some(now_ms);
            return to.undecided.push(id);
        }
        let heals = over.in_company_ms.is_some_and(|at_ms| now_ms < at_ms + HEALING_MS);
        let is_patient = now_ms.saturating_sub(over.since_ms) < state.patience_ms(node);
        if heals && !mutant!("last_heard_is_lost") || is_patient && !mutant!("job_lease_ignored") {
            return;
        }
        let alone_ms = over.in_company_ms.unwrap_or(over.since_ms);
        if needs_arbiters {
            Outvoting::ask(state, (id, lease), &mut to.given_up);
            if !self.outvoting.is_outvoted(state, (id, lease)) {
                return;
            }
        }
        // A fence after its last renewal or poll, a network that heals finds nothing running there.
        let fence_ms = state.fence_ms(node.pool, state.membership.is_alone());
        let is_spared = state.is_evicted_slowly(node) && now_ms < alone_ms + fence_ms;
        match is_spared && !self.may_evict(state, id, now_ms) {
            true => to.held_back.push(id),
            false => to.commands.push(NodeCommand::Lost(lost)),
        }
    }

    /// Voters that do not answer. What a dead one heard last is no sign of life of a node that may
    /// have died with it. If most do not answer, it is the leader that is cut off, and knows
    /// nothing about anybody.
    fn mute(&mut self, membership: &Membership, now_ms: u64) -> BTreeSet<MemberId> {
        self.answered_ms.retain(|member, _| membership.is_voter(*member));
        let voters = membership.voters.iter().chain(membership.joint.iter().flatten());
        let is_mute = |member: &MemberId| {
            let answered_ms = *self.answered_ms.entry(*member).or_insert(now_ms);
            now_ms.saturating_sub(answered_ms) > MUTE_MS
        };
        let mute: BTreeSet<MemberId> = voters.copied().filter(is_mute).collect();
        let is_in_touch = membership.is_majority(|member| !mute.contains(&member));
        if is_in_touch { mute } else { BTreeSet::new() }
    }

    /// For how long silence of a node has meant something.
    fn counted_ms(&mut self, id: NodeId, away: bool, now_ms: u64) -> u64 {
        if away {
            self.on_leave.insert(id, None);
            return 0;
        }
        if mutant!("leave_is_silence") {
            return u64::MAX;
        }
        let since_ms = self.on_leave.get_mut(&id).map(|since_ms| *since_ms.get_or_insert(now_ms));
        since_ms.map_or(u64::MAX, |since_ms| now_ms.saturating_sub(since_ms))
    }

    /// Whether the limit lets a silent node go.
    fn may_evict(&mut self, state: &State, id: NodeId, now_ms: u64) -> bool {
        let since_ms = self.since_ms.get(&id).copied().unwrap_or(now_ms);
        let is_unexpected =
            |id: NodeId| !state.nodes.get(id).is_some_and(|it| state.is_leaving(it));
        let silences = self.since_ms.iter().filter(|(id, _)| is_unexpected(**id));
        let mut silences: Vec<u64> = silences.map(|(_, since_ms)| *since_ms).collect();
        silences.sort_unstable();
        let nodes = state.nodes.len() as u64;
        match EvictionLimitRule::default().judge(since_ms, &silences, nodes, self.evicted_ms) {
            EvictionLimit::Off => true,
            EvictionLimit::On { next_ms } if next_ms <= now_ms => {
                self.evicted_ms = Some(now_ms);
                true
            }
            EvictionLimit::On { .. } => false,
        }
    }
}

/// The nodes whose silence counts. A machine that has joined and is still starting its agent holds
/// no jobs, and its boot timeout applies. Marking it `Lost` would only delay its first job.
fn watched(state: &State) -> impl Iterator<Item = (NodeId, &Node)> {
    state.nodes.iter().filter(|(_, node)| node.machine.is_none() || node.has_connected())
}

#[cfg(test)]
mod tests;
