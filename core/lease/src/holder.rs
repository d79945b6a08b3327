//! The lease holder of a node: until when it may count on its lease.

use std::collections::{BTreeMap, VecDeque};
use yard_common::id::{LeaseId, MemberId, NodeId};
use yard_core::agent::Lease;
use yard_core::lease::arbiter::{Poll, Terms};
use yard_core::lease::membership::Membership;
use yard_core::lease::message::{Ack, Renewal};
use yard_core::lease::times::{Deadline, LeaseTimes, RENEWALS_PER_LEASE_MAX};
use yard_core::mutant;

/// Memberships that are counted side by side. Answers of one round may name three while a change
/// runs through: old, joint, new.
pub const MEMBERSHIPS_KEPT_MAX: usize = 4;

/// Whether a node holds its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseState {
    /// A majority answers for it, until `until_ms` at least.
    Held {
        /// The strict deadline, by the node's boot clock.
        until_ms: u64,
    },
    /// The strict deadline has passed, or never was. The same lease may be held again later,
    /// unless it was promised away.
    Expired,
}

/// The lease of one node as the node sees it. All times are of its own boot clock, which also
/// runs while the machine is suspended.
///
/// Invariants: the end of the lease never moves back. Deadlines count from the *sending* of
/// renewals: what was true when the answer came is unknown, what was asked after the sending is
/// not. Only an answer to a renewal that was really sent, not longer ago than the lease, counts.
#[derive(Clone, Debug)]
pub struct LeaseHolder {
    node: NodeId,
    lease: LeaseId,
    times: LeaseTimes,
    /// When renewals of this lease were sent; at most one lease ago.
    sends: VecDeque<u64>,
    /// Ascending by membership id.
    counts: Vec<Count>,
    /// The deadlines that former leases of this node reached, by [`Deadline`].
    inherited_ms: [Option<u64>; 3],
    /// When the last poll of its arbiters was sent that it has won.
    vouched_ms: Option<u64>,
    /// The fence that the leader has told, and that under a single coordinator.
    fence_ms: Option<(u64, u64)>,
}

/// The latest answered sending time of each member, under one membership.
#[derive(Clone, Debug)]
struct Count {
    membership: Membership,
    sent_ms: BTreeMap<MemberId, u64>,
    /// The latest one that a majority has answered.
    majority_ms: Option<u64>,
}

impl Count {
    fn answered(&mut self, member: MemberId, sent_ms: u64) {
        let latest_ms = self.sent_ms.entry(member).or_insert(sent_ms);
        *latest_ms = sent_ms.max(*latest_ms);
        self.majority_ms = match mutant!("ack_one_enough") {
            true => self.sent_ms.values().copied().max(),
            false => self.membership.majority_ms(|member| self.sent_ms.get(&member).copied()),
        };
    }
}

impl LeaseHolder {
    /// A holder that has no deadline yet.
    #[must_use]
    pub fn new(node: NodeId, lease: LeaseId, times: LeaseTimes) -> LeaseHolder {
        LeaseHolder {
            node,
            lease,
            times,
            sends: VecDeque::new(),
            counts: Vec::new(),
            inherited_ms: [None; 3],
            vouched_ms: None,
            fence_ms: None,
        }
    }

    /// The lease that is being renewed.
    #[must_use]
    pub fn lease(&self) -> LeaseId {
        self.lease
    }

    /// The renewal to send to every member now, by all means before doing anything else.
    pub fn renewal(&mut self, now_ms: u64) -> Renewal {
        self.drop_old_sends(now_ms);
        if !self.sends.contains(&now_ms) {
            self.sends.push_back(now_ms);
        }
        if self.sends.len() > RENEWALS_PER_LEASE_MAX as usize {
            self.sends.pop_front();
        }
        Renewal {
            node: self.node,
            lease: self.lease,
            sent_ms: now_ms,
            lease_ms: self.times.lease_ms(),
        }
    }

    /// Takes in an answer. Returns whether it counts: an answer for another node or lease, by a
    /// member without a vote, or to a renewal that was never sent or is older than a lease,
    /// changes nothing.
    pub fn on_ack(&mut self, ack: &Ack, now_ms: u64) -> bool {
        self.drop_old_sends(now_ms);
        let ours = ack.node == self.node && ack.lease == self.lease;
        if !ours || !self.sends.contains(&ack.sent_ms) || !ack.membership.is_voter(ack.member) {
            return false;
        }
        let Some(count) = self.count_of(&ack.membership) else { return false };
        count.answered(ack.member, ack.sent_ms);
        true
    }

    /// The time until which this deadline has been pushed, or `None` if no majority ever
    /// answered. What it governs must be dead at that instant; `now >= deadline` is too late.
    ///
    /// A self-kill is that of the latest membership that a majority answered under, also if it was
    /// later before: a node that has heard of further coordinators gives up the hour of a single
    /// one. It is never before the end of the lease.
    #[must_use]
    pub fn deadline_ms(&self, deadline: Deadline) -> Option<u64> {
        let inherited_ms = self.inherited_ms[deadline as usize];
        let times = self.times();
        let mut counted_ms = self.counts.iter().filter_map(|count| {
            let after_ms = times.after_ms(deadline, &count.membership);
            Some(count.majority_ms?.saturating_add(after_ms))
        });
        match deadline {
            Deadline::Strict => counted_ms.max().max(inherited_ms),
            Deadline::Fenced | Deadline::Tolerant => {
                let latest_ms = counted_ms.next_back().or(inherited_ms);
                let vouched_ms = self.vouched_ms.zip(times.after_poll_ms(deadline));
                let vouched_ms = vouched_ms.map(|(at_ms, for_ms)| at_ms.saturating_add(for_ms));
                latest_ms.max(vouched_ms).max(self.deadline_ms(Deadline::Strict))
            }
        }
    }

    /// All deadlines, for the agent and its shims; 0: there is none yet.
    #[must_use]
    pub fn deadlines(&self) -> Lease {
        let deadline_ms = |deadline| self.deadline_ms(deadline).unwrap_or(0);
        Lease {
            id: self.lease,
            strict_ms: deadline_ms(Deadline::Strict),
            fenced_ms: deadline_ms(Deadline::Fenced),
            tolerant_ms: deadline_ms(Deadline::Tolerant),
            maintenance_ms: 0,
            grace_ms: self.times().grace_ms(),
        }
    }

    /// The times of its lease, with the fence of its pool.
    #[must_use]
    pub fn times(&self) -> LeaseTimes {
        self.fence_ms.map_or(self.times, |(ms, alone_ms)| self.times.with_fence(ms, alone_ms))
    }

    /// The leader has told the fence of the node's pool.
    pub fn on_terms(&mut self, terms: &Terms) {
        self.fence_ms = Some((terms.fence_ms, terms.fence_alone_ms));
    }

    /// A poll of its arbiters is won: nobody leads, and what outlives a lease goes on.
    pub fn on_poll_won(&mut self, poll: &Poll) {
        if !mutant!("outage_ends_jobs") {
            self.vouched_ms = self.vouched_ms.max(Some(poll.sent_ms));
        }
    }

    /// Whether the lease is held now.
    #[must_use]
    pub fn state(&self, now_ms: u64) -> LeaseState {
        match self.deadline_ms(Deadline::Strict) {
            Some(until_ms) if now_ms < until_ms => LeaseState::Held { until_ms },
            Some(_) | None => LeaseState::Expired,
        }
    }

    /// Whether a rank may start now, whatever isolation its job chose: a majority must answer for
    /// the lease. A starter that was stopped between this question and the start is caught by
    /// its shim, which looks at the deadline again before it lets the rank run.
    #[must_use]
    pub fn may_start(&self, now_ms: u64) -> bool {
        matches!(self.state(now_ms), LeaseState::Held { .. })
    }

    /// Goes over to the next committed lease, with times that may differ. Deadlines that were
    /// reached stay; from now on only answers to the new lease count. A lease that is not newer
    /// is ignored: the news came late.
    pub fn succeed(&mut self, lease: LeaseId, times: LeaseTimes) {
        if lease <= self.lease {
            return;
        }
        self.restart(times);
        self.lease = lease;
    }

    /// Changes the duration of the same lease. Answers to earlier renewals stop counting, since
    /// members granted those for the old duration. An answer names its renewal only by its time, so
    /// nothing changes in the millisecond of a renewal.
    pub fn set_times(&mut self, times: LeaseTimes, now_ms: u64) {
        if times != self.times && !self.sends.contains(&now_ms) {
            self.restart(times);
        }
    }

    fn restart(&mut self, times: LeaseTimes) {
        self.keep_deadlines();
        self.sends.clear();
        self.counts.clear();
        self.times = times;
    }

    /// An answer that took a whole lease would push the strict deadline to a time that is past,
    /// and says that the network is in no state to hold a lease.
    fn drop_old_sends(&mut self, now_ms: u64) {
        let lease_ms = self.times.lease_ms();
        self.sends.retain(|sent_ms| sent_ms.saturating_add(lease_ms) > now_ms);
    }

    /// Writes down the deadlines before what they were counted from is dropped.
    fn keep_deadlines(&mut self) {
        self.inherited_ms = [Deadline::Strict, Deadline::Fenced, Deadline::Tolerant]
            .map(|deadline| self.deadline_ms(deadline));
    }

    /// The count of this membership, made if need be. `None` if it is older than those that are
    /// kept, or if another one of the same name is (which honest members never send).
    fn count_of(&mut self, membership: &Membership) -> Option<&mut Count> {
        let at = self.counts.partition_point(|count| count.membership.id < membership.id);
        let known = self.counts.get(at).is_some_and(|c| c.membership.id == membership.id);
        if known {
            return Some(&mut self.counts[at]).filter(|count| count.membership == *membership);
        }
        let mut at = at;
        if self.counts.len() == MEMBERSHIPS_KEPT_MAX {
            if at == 0 {
                return None;
            }
            self.keep_deadlines();
            self.counts.remove(0);
            at -= 1;
        }
        let membership = membership.clone();
        let fresh = Count { membership, sent_ms: BTreeMap::new(), majority_ms: None };
        self.counts.insert(at, fresh);
        Some(&mut self.counts[at])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::LogIndex;
    use yard_core::lease::MembershipId;

    #[test]
    fn a_longer_duration_applies_only_to_renewals_that_asked_for_it() {
        let ack = |Renewal { node, lease, sent_ms, .. }| {
            let membership = Membership::of(MembershipId(LogIndex(1)), [MemberId(1)]);
            Ack { member: MemberId(1), node, lease, sent_ms, membership }
        };
        let mut holder = LeaseHolder::new(NodeId(1), LeaseId(1), LeaseTimes::DEFAULT);
        let (early, long) = (ack(holder.renewal(0)), LeaseTimes::new(30_000, 500, 200).unwrap());
        holder.set_times(long, 0);
        assert!(holder.on_ack(&early, 0));
        holder.set_times(long, 1);
        assert!(!holder.on_ack(&early, 1));
        assert_eq!(holder.deadline_ms(Deadline::Strict), Some(3_000));
        let late = ack(holder.renewal(1));
        assert!(holder.on_ack(&late, 2));
        assert_eq!(holder.deadline_ms(Deadline::Strict), Some(30_001));
    }
}
