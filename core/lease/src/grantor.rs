//! A coordinator's lease grantor: decides which renewals to acknowledge, and when to promise that a
//! lease is never renewed again.

use crate::loss_vote::SUSPECT_MS;
use std::collections::BTreeMap;
use yard_common::heartbeat;
use yard_common::id::{LeaseId, MemberId, NodeId};
use yard_core::lease::membership::{Membership, MembershipId};
use yard_core::lease::message::{Ack, Promise, PromiseRecord, Refusal, Renewal};
use yard_core::lease::times::LeaseTimes;

/// A longer gap between calls of [`LeaseGrantor::lives`] is a stall, in milliseconds: the process
/// was stopped or starved of CPU, or its machine was suspended.
pub const STILL_MS: u64 = 1_000;

/// One coordinator's view of the leases of all nodes. All times are from its own boot clock.
///
/// Invariants: a lease is never acknowledged from the instant at which a promise for it is created.
/// Only a node's committed lease is acknowledged, and only while the latest membership in this
/// coordinator's log is applied. An acknowledgment under a membership therefore reflects every loss
/// that was committed before that membership.
#[derive(Clone, Debug)]
pub struct LeaseGrantor {
    member: MemberId,
    /// The longest lease that any node may have. A restart forgets all acknowledgments, so the wait
    /// after it must cover every node.
    longest: LeaseTimes,
    started_ms: u64,
    /// The time of the last call of `lives`; `None` if there was none.
    alive_ms: Option<u64>,
    /// When the last stall ended, or the process started. Earlier messages are unread or lost.
    resumed_ms: u64,
    /// The membership as applied.
    membership: Membership,
    /// When this process applied the membership, or started if that is later.
    membership_applied_ms: u64,
    /// The latest membership entry of the log, applied or not.
    appended: MembershipId,
    nodes: BTreeMap<NodeId, NodeRecord>,
}

/// A coordinator's record of one node.
#[derive(Clone, Copy, Debug, Default)]
struct NodeRecord {
    /// The committed lease, as applied; `None` before the node is applied after a restart.
    current: Option<LeaseId>,
    /// When the last renewal arrived. Even a refused one shows that the node was alive.
    last_renewal_ms: Option<u64>,
    /// Missed heartbeats count from this time at the earliest: the node's join, or the end of a
    /// stall in which this coordinator received nothing.
    resumed_ms: u64,
    /// The lease duration of the last renewal; `None` until the first one after a restart.
    lease_ms: Option<u64>,
    /// No new promise is made until this time: one lease duration after the last renewal, even a
    /// refused one.
    no_promise_until_ms: u64,
    /// Until when the holder may rely on this coordinator, including clock slack and kill time.
    relied_on_until_ms: Option<u64>,
    promise: Option<Promised>,
    /// The heartbeat interval that the node announced last.
    interval_ms: Option<u64>,
}

/// A promise not to renew this lease of a node, or any earlier one.
#[derive(Clone, Copy, Debug)]
struct Promised {
    lease: LeaseId,
    durable: bool,
}

/// A coordinator's response to the leader's request to promise that a lease is not renewed.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub enum Judgement {
    /// The promise must be persisted first: write [`Intent::record`], sync, and then call
    /// [`LeaseGrantor::confirm`].
    Persist(Intent),
    /// The promise is still being written to disk.
    Pending,
    /// The promise is durable. Send it, even if it was sent before.
    Promised(Promise),
    /// The coordinator cannot promise yet.
    Heard {
        /// The time since this coordinator last received a heartbeat from the node.
        silent_ms: u64,
        /// The remaining wait, if the node sends no further renewal.
        left_ms: u64,
    },
    /// In this coordinator's applied state, the node's committed lease is a different one.
    OtherLease {
        /// That lease, if the node is known.
        current: Option<LeaseId>,
    },
}

/// A promise that is not on disk yet. Only [`LeaseGrantor::confirm`] turns it into a message.
/// Dropping it is safe: this coordinator then keeps refusing the lease.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub struct Intent(Promise);

impl Intent {
    /// The record that must be durable before [`LeaseGrantor::confirm`]. Many records may share one
    /// sync.
    #[must_use]
    pub fn record(&self) -> PromiseRecord {
        PromiseRecord { node: self.0.node, lease: self.0.lease }
    }
}

impl LeaseGrantor {
    /// The grantor of a coordinator that starts now, with the membership of its state machine. It
    /// acknowledges renewals immediately, but promises nothing until the longest lease that it may
    /// have forgotten has expired.
    ///
    /// `longest` is the longest lease of any pool, and is the same on all coordinators. It may be
    /// lowered only when no node has had a longer lease for that long.
    #[must_use]
    pub fn new(
        member: MemberId,
        membership: Membership,
        longest: LeaseTimes,
        now_ms: u64,
    ) -> LeaseGrantor {
        LeaseGrantor {
            member,
            longest,
            started_ms: now_ms,
            alive_ms: None,
            resumed_ms: now_ms,
            membership_applied_ms: now_ms,
            appended: membership.id,
            membership,
            nodes: BTreeMap::new(),
        }
    }

    /// Loads the promises from disk. Call this before the first renewal is handled. A restore from
    /// a backup starts a new incarnation of the cluster, in which old promises are void.
    pub fn restore(&mut self, records: impl IntoIterator<Item = PromiseRecord>) {
        for record in records {
            let promise = &mut self.nodes.entry(record.node).or_default().promise;
            let lease = promise.map_or(record.lease, |known| known.lease.max(record.lease));
            *promise = Some(Promised { lease, durable: true });
        }
    }

    /// Records that this coordinator is running. Call this several times per [`STILL_MS`], and
    /// before each request from the leader is handled.
    ///
    /// A stalled coordinator receives nothing, and must not mistake that for missed heartbeats.
    /// After a stall, it makes no promise for a node until the node has had time to renew.
    pub fn lives(&mut self, now_ms: u64) {
        let last_ms = self.alive_ms.map_or(now_ms, |last_ms| last_ms.max(now_ms));
        let is_stall = |alive_ms: &u64| now_ms.saturating_sub(*alive_ms) > STILL_MS;
        if let Some(alive_ms) = self.alive_ms.filter(is_stall) {
            self.on_stall(alive_ms, now_ms);
        }
        self.alive_ms = Some(last_ms);
    }

    /// Handles a stall of this coordinator from `since_ms` to `now_ms`.
    fn on_stall(&mut self, since_ms: u64, now_ms: u64) {
        self.resumed_ms = now_ms;
        let proposed_ms = self.proposed_interval_ms();
        for entry in self.nodes.values_mut() {
            let suspect_ms = SUSPECT_MS + entry.allowance_ms(proposed_ms, self.longest);
            // A stall does not excuse a node that was already suspect.
            if since_ms.saturating_sub(entry.unseen_since_ms(self.started_ms)) <= suspect_ms {
                entry.resumed_ms = now_ms;
            }
        }
    }

    /// Records the latest membership entry in this coordinator's log. Call this before the append
    /// is acknowledged, and also after a new leader has truncated the log.
    pub fn membership_appended(&mut self, latest: MembershipId) {
        self.appended = latest;
    }

    /// Records that a membership was applied, and with it every earlier entry.
    pub fn membership_applied(&mut self, membership: Membership, now_ms: u64) {
        if membership.id > self.membership.id {
            self.appended = self.appended.max(membership.id);
            self.membership = membership;
            self.membership_applied_ms = now_ms;
        }
    }

    /// The membership that was applied last.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Records the committed lease of a node, from a snapshot or from an applied command.
    pub fn lease_applied(&mut self, node: NodeId, lease: LeaseId) {
        // A node that has just joined needs time for its first heartbeat.
        let joined = |now_ms| NodeRecord {
            resumed_ms: now_ms,
            no_promise_until_ms: now_ms + self.longest.lease_ms(),
            ..NodeRecord::default()
        };
        let entry = self.nodes.entry(node).or_insert(self.alive_ms.map(joined).unwrap_or_default());
        assert!(
            entry.current.is_none_or(|current| current <= lease),
            "the committed lease of node {node} fell from {:?} to {lease}",
            entry.current
        );
        entry.current = Some(lease);
    }

    /// Forgets a removed node, whose id is never used again. Its record may be erased from disk
    /// only once a durable snapshot covers the removal: a restart from an older snapshot brings the
    /// node back for a while, and then needs its promise.
    pub fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Acknowledges a renewal.
    ///
    /// # Errors
    /// The reason why this coordinator refuses the renewal. A refusal extends no deadline.
    pub fn on_renewal(&mut self, renewal: &Renewal, now_ms: u64) -> Result<Ack, Refusal> {
        let settled = self.is_settled();
        let known = self.nodes.get_mut(&renewal.node);
        let Some((entry, current)) =
            known.and_then(|entry| entry.current.map(|lease| (entry, lease)))
        else {
            return Err(Refusal::UnknownNode);
        };
        entry.last_renewal_ms = entry.last_renewal_ms.max(Some(now_ms));
        let lease_ms = renewal.lease_ms.min(self.longest.lease_ms());
        entry.no_promise_until_ms = entry.no_promise_until_ms.max(now_ms.saturating_add(lease_ms));
        entry.lease_ms = Some(lease_ms);
        if renewal.lease != current {
            return Err(Refusal::OtherLease { current });
        }
        let promised = entry.promise.is_some_and(|promised| renewal.lease <= promised.lease);
        if promised {
            return Err(Refusal::Promised);
        }
        if renewal.lease_ms > self.longest.lease_ms() {
            return Err(Refusal::TooLong { longest_ms: self.longest.lease_ms() });
        }
        if !settled {
            return Err(Refusal::Unsettled);
        }
        let until_ms = now_ms.saturating_add(self.longest.promise_wait_of(renewal.lease_ms));
        entry.relied_on_until_ms = entry.relied_on_until_ms.max(Some(until_ms));
        Ok(Ack {
            member: self.member,
            node: renewal.node,
            lease: renewal.lease,
            sent_ms: renewal.sent_ms,
            membership: self.membership.clone(),
        })
    }

    /// Handles the leader's request to promise that this lease is never renewed again.
    ///
    /// Renewals are refused as soon as this returns [`Judgement::Persist`], before anything is on
    /// disk: a renewal that was acknowledged during the write would outlive the promise.
    pub fn ask(&mut self, node: NodeId, lease: LeaseId, now_ms: u64) -> Judgement {
        let silent_ms = self.silent_ms(node, now_ms);
        let wait_end_ms = self.wait_end_ms(node);
        let settled = self.is_settled();
        let promise = Promise { member: self.member, node, lease, membership: self.membership.id };
        let Some(entry) = self.nodes.get_mut(&node).filter(|entry| entry.current == Some(lease))
        else {
            let current = self.nodes.get(&node).and_then(|entry| entry.current);
            return Judgement::OtherLease { current };
        };
        if !settled {
            return Judgement::Heard { silent_ms, left_ms: self.longest.promise_wait_ms() };
        }
        // The time must be strictly later: clocks are read in whole milliseconds, so at an equal
        // reading the last millisecond may not have passed.
        if now_ms <= wait_end_ms {
            return Judgement::Heard {
                silent_ms,
                left_ms: (wait_end_ms - now_ms).saturating_add(1),
            };
        }
        match entry.promise {
            Some(known) if known.lease >= lease && known.durable => Judgement::Promised(promise),
            Some(known) if known.lease >= lease => Judgement::Pending,
            // A node that was just refused is about to switch to the next lease. A promise before
            // its first renewal would force yet another lease, and so on forever.
            Some(_) | None if now_ms <= entry.no_promise_until_ms => {
                let left_ms = (entry.no_promise_until_ms - now_ms).saturating_add(1);
                Judgement::Heard { silent_ms, left_ms }
            }
            Some(_) | None => {
                entry.promise = Some(Promised { lease, durable: false });
                Judgement::Persist(Intent(promise))
            }
        }
    }

    /// Records that the intent is durable, and returns the promise to send.
    pub fn confirm(&mut self, intent: Intent) -> Promise {
        let Intent(promise) = intent;
        let known = self.nodes.get_mut(&promise.node).and_then(|entry| entry.promise.as_mut());
        if let Some(known) = known.filter(|known| known.lease == promise.lease) {
            known.durable = true;
        }
        promise
    }

    /// The time since the node's last renewal arrived, as far as this process knows.
    #[must_use]
    pub fn last_seen_ms(&self, node: NodeId, now_ms: u64) -> u64 {
        let entry = self.nodes.get(&node);
        let unknown_node_ms = self.started_ms.max(self.resumed_ms);
        let from_ms = entry.map_or(unknown_node_ms, |entry| entry.unseen_since_ms(self.started_ms));
        now_ms.saturating_sub(from_ms)
    }

    /// [`Self::last_seen_ms`] minus the allowance for a long heartbeat interval. Suspicion depends
    /// on this value.
    #[must_use]
    pub fn silent_ms(&self, node: NodeId, now_ms: u64) -> u64 {
        let entry = self.nodes.get(&node).copied().unwrap_or_default();
        let allowance_ms = entry.allowance_ms(self.proposed_interval_ms(), self.longest);
        self.last_seen_ms(node, now_ms).saturating_sub(allowance_ms)
    }

    /// The heartbeat interval for a fleet of the current size.
    #[must_use]
    pub fn proposed_interval_ms(&self) -> u64 {
        heartbeat::proposed_ms(self.nodes.len())
    }

    /// Records the heartbeat interval that a node has announced.
    pub fn on_interval(&mut self, node: NodeId, interval_ms: u64) {
        self.nodes.entry(node).and_modify(|entry| entry.interval_ms = Some(interval_ms));
    }

    /// Whether the latest membership of the log is applied.
    fn is_settled(&self) -> bool {
        self.appended == self.membership.id
    }

    /// The time after which this coordinator may promise. The node then relies on none of its
    /// acknowledgments: neither a recorded one, nor one from before its start, nor one under a
    /// replaced membership. The node has also had time to renew after the last stall.
    fn wait_end_ms(&self, node: NodeId) -> u64 {
        let entry = self.nodes.get(&node);
        let relied_on_until_ms = entry.and_then(|entry| entry.relied_on_until_ms);
        let longest_ms = self.longest.promise_wait_ms();
        let lease_ms = entry.and_then(|entry| entry.lease_ms);
        let node_wait_ms = lease_ms.map_or(longest_ms, |ms| self.longest.promise_wait_of(ms));
        let after_settling_ms = self.membership_applied_ms.saturating_add(longest_ms);
        let after_stall_ms = self.resumed_ms.saturating_add(node_wait_ms);
        after_settling_ms.max(after_stall_ms).max(relied_on_until_ms.unwrap_or(0))
    }
}

impl NodeRecord {
    fn allowance_ms(&self, proposed_ms: u64, longest: LeaseTimes) -> u64 {
        heartbeat::allowance_ms(
            self.interval_ms.unwrap_or(proposed_ms),
            self.lease_ms.unwrap_or(longest.lease_ms()),
        )
    }

    /// Since when no renewal has arrived, for a coordinator that started at `started_ms`.
    fn unseen_since_ms(&self, started_ms: u64) -> u64 {
        self.last_renewal_ms.unwrap_or(started_ms).max(self.resumed_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::LogIndex;
    use yard_core::lease::MembershipId;

    #[test]
    fn a_longer_interval_delays_suspicion_but_not_the_end_of_the_lease() {
        let node = NodeId(1);
        let lease = LeaseId(1);
        let member = MemberId(1);
        for (announced_ms, suspect_ms) in [(0, 1_000), (750, 1_500), (u64::MAX, 1_500)] {
            let membership = Membership::of(MembershipId(LogIndex(1)), [member]);
            let mut grantor = LeaseGrantor::new(member, membership, LeaseTimes::DEFAULT, 0);
            grantor.lease_applied(node, lease);
            let renewal = Renewal { node, lease, sent_ms: 0, lease_ms: 3_000 };
            grantor.on_renewal(&renewal, 0).unwrap();
            grantor.on_interval(node, announced_ms);
            assert_eq!(grantor.silent_ms(node, suspect_ms), SUSPECT_MS);
            let end_ms = LeaseTimes::DEFAULT.promise_wait_ms();
            assert!(matches!(grantor.ask(node, lease, end_ms), Judgement::Heard { .. }));
            assert!(matches!(grantor.ask(node, lease, end_ms + 1), Judgement::Persist(_)));
        }
    }

    #[test]
    fn a_node_that_joins_has_a_lease_duration_for_its_first_heartbeat() {
        let node = NodeId(1);
        let lease = LeaseId(1);
        let member = MemberId(1);
        let membership = Membership::of(MembershipId(LogIndex(1)), [member]);
        let mut grantor = LeaseGrantor::new(member, membership, LeaseTimes::DEFAULT, 0);
        grantor.lives(60_000);
        grantor.lease_applied(node, lease);
        assert!(matches!(
            grantor.ask(node, lease, 63_000),
            Judgement::Heard { silent_ms: 3_000, .. }
        ));
        assert!(matches!(grantor.ask(node, lease, 63_001), Judgement::Persist(_)));
    }
}
