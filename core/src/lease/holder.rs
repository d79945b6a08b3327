//! The lease holder of a node: computes until when the node may rely on its lease.
//!
//! There is one deadline for each kind of isolation ([`DeadlineKind`]), at which the node kills the
//! ranks with that isolation. The `strict` deadline is the expiry of the lease itself. The `fenced`
//! and `tolerant` deadlines may be later.

use crate::agent::LeaseDeadlines;
use crate::lease::arbiter::{ArbiterPoll, ArbiterTerms};
use crate::lease::membership::Membership;
use crate::lease::message::{Renewal, RenewalAck};
use crate::lease::times::{DeadlineKind, LeaseTimes, RENEWALS_PER_LEASE_MAX};
use crate::mutant;
use std::collections::{BTreeMap, VecDeque};
use yard_common::id::{LeaseId, MemberId, NodeId};

/// The most memberships whose acknowledgments are counted concurrently. During a change, the
/// acknowledgments of one renewal may name three: old, joint and new.
pub const TALLIED_MEMBERSHIPS_MAX: usize = 4;

/// Whether a node holds its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseState {
    /// A majority has acknowledged the lease, which lasts at least until `until_ms`.
    Held {
        /// The strict deadline, by the node's boot clock.
        until_ms: u64,
    },
    /// The strict deadline has passed, or there never was one. The same lease may be held again
    /// later, unless coordinators have promised not to renew it.
    Expired,
}

/// A node's view of its own lease. All times are from the node's boot clock, which also advances
/// while the machine is suspended.
///
/// Invariants:
///
/// - The expiry of the lease never moves back.
/// - Deadlines count from when a renewal was *sent*, not from when its acknowledgment arrived. The
///   node knows that the coordinator acknowledged the renewal after the send time, but not how long
///   the reply took.
/// - An acknowledgment counts only for a renewal that was really sent.
/// - An acknowledgment that arrives more than a lease duration after the send time yields no valid
///   lease. It still extends the other deadlines, so that `fenced` ranks are not killed merely
///   because the coordinators are slow.
#[derive(Clone, Debug)]
pub struct LeaseHolder {
    node: NodeId,
    lease: LeaseId,
    /// The lease times without the pool's fence times, which `times()` adds.
    base_times: LeaseTimes,
    /// When the latest renewals of this lease were sent.
    send_times_ms: VecDeque<u64>,
    /// One tally of acknowledgments per membership, in ascending order of membership id.
    tallies: Vec<AckTally>,
    /// The deadlines from acknowledgments that are no longer tallied, such as those of earlier
    /// leases. Indexed by [`DeadlineKind`].
    saved_deadlines_ms: [Option<u64>; 3],
    /// The send time of the latest arbiter poll that the node won; see [`Self::on_poll_won`].
    won_poll_sent_at_ms: Option<u64>,
    /// The fence times that the leader has sent, if any.
    fence_times: Option<FenceTimes>,
}

/// The fence times of the node's pool: with several coordinators, and with a single one.
#[derive(Clone, Copy, Debug)]
struct FenceTimes {
    fence_ms: u64,
    single_voter_fence_ms: u64,
}

/// The send time of the latest renewal that each coordinator acknowledged under one membership.
#[derive(Clone, Debug)]
struct AckTally {
    membership: Membership,
    acked_send_times_ms: BTreeMap<MemberId, u64>,
    /// The latest send time that a majority has acknowledged.
    majority_sent_at_ms: Option<u64>,
}

impl AckTally {
    fn record_ack(&mut self, member: MemberId, sent_at_ms: u64) {
        let latest_sent_at_ms = self.acked_send_times_ms.entry(member).or_insert(sent_at_ms);
        *latest_sent_at_ms = sent_at_ms.max(*latest_sent_at_ms);
        self.majority_sent_at_ms = if mutant!("one_reply_renews_lease") {
            self.acked_send_times_ms.values().copied().max()
        } else {
            self.membership
                .value_reached_by_majority(|member| self.acked_send_times_ms.get(&member).copied())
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
            base_times: times,
            send_times_ms: VecDeque::new(),
            tallies: Vec::new(),
            saved_deadlines_ms: [None; 3],
            won_poll_sent_at_ms: None,
            fence_times: None,
        }
    }

    /// The lease that is being renewed.
    #[must_use]
    pub fn lease(&self) -> LeaseId {
        self.lease
    }

    /// Creates a renewal. The caller must send it to every coordinator before doing anything else.
    pub fn create_renewal(&mut self, now_ms: u64) -> Renewal {
        if !self.send_times_ms.contains(&now_ms) {
            self.send_times_ms.push_back(now_ms);
        }
        if self.send_times_ms.len() > RENEWALS_PER_LEASE_MAX as usize {
            self.send_times_ms.pop_front();
        }
        Renewal {
            node: self.node,
            lease: self.lease,
            sent_at_ms: now_ms,
            lease_ms: self.base_times.lease_ms(),
        }
    }

    /// Records an acknowledgment, and returns whether it counts. It is ignored if it is for another
    /// node or lease, from a non-voter, or for a renewal that is not among the last
    /// [`RENEWALS_PER_LEASE_MAX`] that were sent.
    pub fn on_ack(&mut self, ack: &RenewalAck) -> bool {
        let is_for_this_lease = ack.node == self.node && ack.lease == self.lease;
        if !is_for_this_lease
            || !self.send_times_ms.contains(&ack.sent_at_ms)
            || !ack.membership.is_voter(ack.member)
        {
            return false;
        }
        let Some(tally) = self.get_or_create_tally(&ack.membership) else { return false };
        tally.record_ack(ack.member, ack.sent_at_ms);
        true
    }

    /// The current value of a deadline, or `None` if no majority has ever acknowledged a renewal.
    /// At that instant, the node kills the ranks that the deadline governs.
    ///
    /// A `fenced` or `tolerant` deadline comes from the latest membership under which a majority
    /// acknowledged, even if that moves the deadline back. For example, a single coordinator grants
    /// a fence time of an hour by default, and the node loses that hour once it renews under
    /// several coordinators. These two deadlines are never before the expiry of the lease.
    #[must_use]
    pub fn deadline_ms(&self, kind: DeadlineKind) -> Option<u64> {
        let saved_deadline_ms = self.saved_deadlines_ms[kind as usize];
        let times = self.times();
        let mut tallied_deadlines_ms = self.tallies.iter().filter_map(|tally| {
            let timeout_ms = times.timeout_after_renewal_ms(kind, &tally.membership);
            Some(tally.majority_sent_at_ms?.saturating_add(timeout_ms))
        });
        match kind {
            DeadlineKind::Strict => tallied_deadlines_ms.max().max(saved_deadline_ms),
            DeadlineKind::Fenced | DeadlineKind::Tolerant => {
                let renewal_deadline_ms = tallied_deadlines_ms.next_back().or(saved_deadline_ms);
                let won_poll = self.won_poll_sent_at_ms.zip(times.timeout_after_poll_ms(kind));
                let poll_deadline_ms =
                    won_poll.map(|(sent_at_ms, timeout_ms)| sent_at_ms.saturating_add(timeout_ms));
                renewal_deadline_ms
                    .max(poll_deadline_ms)
                    .max(self.deadline_ms(DeadlineKind::Strict))
            }
        }
    }

    /// All deadlines, for the agent and its shims. A deadline that does not exist yet is 0.
    /// `maintenance_until_ms` is always 0, since the holder does not track maintenance.
    #[must_use]
    pub fn deadlines(&self) -> LeaseDeadlines {
        let deadline_ms = |kind| self.deadline_ms(kind).unwrap_or(0);
        LeaseDeadlines {
            id: self.lease,
            expires_at_ms: deadline_ms(DeadlineKind::Strict),
            fenced_until_ms: deadline_ms(DeadlineKind::Fenced),
            tolerant_until_ms: deadline_ms(DeadlineKind::Tolerant),
            maintenance_until_ms: 0,
            grace_ms_max: self.times().grace_ms_max(),
        }
    }

    /// The lease times, with the fence times of the node's pool.
    #[must_use]
    pub fn times(&self) -> LeaseTimes {
        self.fence_times.map_or(
            self.base_times,
            |FenceTimes { fence_ms, single_voter_fence_ms }| {
                self.base_times.with_fence_times(fence_ms, single_voter_fence_ms)
            },
        )
    }

    /// Records the fence times that the leader has sent for the node's pool.
    pub fn on_terms(&mut self, terms: &ArbiterTerms) {
        self.fence_times = Some(FenceTimes {
            fence_ms: terms.fence_ms,
            single_voter_fence_ms: terms.single_voter_fence_ms,
        });
    }

    /// Records that the node has *won* an arbiter poll: at least half of its arbiters have no lease
    /// either. That indicates an outage of the coordinators, so `fenced` and `tolerant` ranks keep
    /// running.
    pub fn on_poll_won(&mut self, poll: &ArbiterPoll) {
        if !mutant!("outage_kills_fenced_ranks") {
            self.won_poll_sent_at_ms = self.won_poll_sent_at_ms.max(Some(poll.sent_at_ms));
        }
    }

    /// Whether the lease is held now.
    #[must_use]
    pub fn state(&self, now_ms: u64) -> LeaseState {
        match self.deadline_ms(DeadlineKind::Strict) {
            Some(until_ms) if now_ms < until_ms => LeaseState::Held { until_ms },
            Some(_) | None => LeaseState::Expired,
        }
    }

    /// Whether the lease is valid. Whatever its isolation, a rank may start only with a valid
    /// lease. A pause of the caller between this check and the start is safe, since the shim checks
    /// the deadline again before it lets the rank run.
    #[must_use]
    pub fn has_valid_lease(&self, now_ms: u64) -> bool {
        matches!(self.state(now_ms), LeaseState::Held { .. })
    }

    /// Switches to a newer committed lease, whose times may differ. Existing deadlines remain, but
    /// only acknowledgments of the new lease count from now on. A lease that is not newer comes
    /// from a delayed message, and is ignored.
    pub fn switch_lease(&mut self, lease: LeaseId, times: LeaseTimes) {
        if lease <= self.lease {
            return;
        }
        self.restart_tallies(times);
        self.lease = lease;
    }

    /// Changes the duration of the current lease. Acknowledgments of earlier renewals stop
    /// counting, since coordinators granted those for the old duration.
    ///
    /// Does nothing if a renewal was already sent at `now_ms`. An acknowledgment identifies its
    /// renewal only by the send time, so one for the old duration could be mistaken for one for the
    /// new duration. The agent calls this before each renewal, so the change is only delayed.
    pub fn set_times(&mut self, times: LeaseTimes, now_ms: u64) {
        if times != self.base_times && !self.send_times_ms.contains(&now_ms) {
            self.restart_tallies(times);
        }
    }

    /// Adopts `times`, and stops counting acknowledgments of the renewals so far. Their deadlines
    /// remain.
    fn restart_tallies(&mut self, times: LeaseTimes) {
        self.save_deadlines();
        self.send_times_ms.clear();
        self.tallies.clear();
        self.base_times = times;
    }

    /// Saves the deadlines, before the tallies that they derive from are dropped.
    fn save_deadlines(&mut self) {
        self.saved_deadlines_ms =
            [DeadlineKind::Strict, DeadlineKind::Fenced, DeadlineKind::Tolerant]
                .map(|kind| self.deadline_ms(kind));
    }

    /// The tally of this membership, created if necessary. `None` if the membership is older than
    /// all that are kept, or if a different one has the same id (which correct coordinators never
    /// send).
    fn get_or_create_tally(&mut self, membership: &Membership) -> Option<&mut AckTally> {
        let index = self.tallies.partition_point(|tally| tally.membership.id < membership.id);
        let is_known =
            self.tallies.get(index).is_some_and(|tally| tally.membership.id == membership.id);
        if is_known {
            return Some(&mut self.tallies[index]).filter(|tally| tally.membership == *membership);
        }
        let mut index = index;
        if self.tallies.len() == TALLIED_MEMBERSHIPS_MAX {
            if index == 0 {
                return None;
            }
            self.save_deadlines();
            self.tallies.remove(0);
            index -= 1;
        }
        let membership = membership.clone();
        let new_tally = AckTally {
            membership,
            acked_send_times_ms: BTreeMap::new(),
            majority_sent_at_ms: None,
        };
        self.tallies.insert(index, new_tally);
        Some(&mut self.tallies[index])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::MembershipId;
    use yard_common::id::LogIndex;

    #[test]
    fn a_longer_duration_applies_only_to_renewals_that_requested_it() {
        let ack_of = |Renewal { node, lease, sent_at_ms, .. }| {
            let membership = Membership::new(MembershipId(LogIndex(1)), [MemberId(1)]);
            RenewalAck { member: MemberId(1), node, lease, sent_at_ms, membership }
        };
        let mut holder = LeaseHolder::new(NodeId(1), LeaseId(1), LeaseTimes::DEFAULT);
        let short_lease_ack = ack_of(holder.create_renewal(0));
        let lease_ms = 30_000;
        let renew_interval_ms = 500;
        let kill_duration_ms = 200;
        let longer_times = LeaseTimes::new(lease_ms, renew_interval_ms, kill_duration_ms).unwrap();
        // This call has no effect, because a renewal was sent in the same millisecond.
        holder.set_times(longer_times, 0);
        assert!(holder.on_ack(&short_lease_ack));
        holder.set_times(longer_times, 1);
        assert!(!holder.on_ack(&short_lease_ack));
        assert_eq!(holder.deadline_ms(DeadlineKind::Strict), Some(3_000));
        let long_lease_ack = ack_of(holder.create_renewal(1));
        assert!(holder.on_ack(&long_lease_ack));
        assert_eq!(holder.deadline_ms(DeadlineKind::Strict), Some(30_001));
    }
}
