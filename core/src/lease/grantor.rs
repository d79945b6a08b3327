//! A coordinator's lease grantor: decides which renewals to acknowledge, and when to promise that a
//! lease is never renewed again. A node's renewals are also its heartbeats.

use crate::lease::loss_vote::SUSPECT_AFTER_MS;
use crate::lease::membership::{Membership, MembershipId};
use crate::lease::message::{Promise, PromiseRecord, Renewal, RenewalAck, RenewalRefusal};
use crate::lease::overload::{OverloadMark, OverloadTracker};
use crate::lease::times::LeaseTimes;
use std::collections::BTreeMap;
use yard_common::heartbeat;
use yard_common::id::{LeaseId, MemberId, NodeId};

/// A gap between two calls of [`LeaseGrantor::record_own_liveness`] that exceeds this many
/// milliseconds counts as a stall of the coordinator: its process was stopped or starved of CPU, or
/// its machine was suspended.
pub const STALL_THRESHOLD_MS: u64 = 1_000;

/// One coordinator's view of the leases of all nodes. All times are from its own boot clock.
///
/// Invariants: from the instant at which a promise for a lease is created, that lease is never
/// acknowledged again. Only a node's committed lease is acknowledged, and only while the latest
/// membership in this coordinator's log is applied. So if an acknowledgment names a membership, its
/// coordinator has applied every `MarkLost` command that precedes that membership in the log.
#[derive(Clone, Debug)]
pub struct LeaseGrantor {
    member: MemberId,
    /// The durations that apply to the longest lease that any node may have. A restart forgets all
    /// acknowledgments, so a restarted coordinator must assume that lease for every node.
    longest_times: LeaseTimes,
    started_at_ms: u64,
    /// The time of the last call of `record_own_liveness`. `None` if there was none.
    last_alive_at_ms: Option<u64>,
    /// When the last stall ended, or the process started. Renewals that were sent before then may
    /// be unread or lost.
    resumed_at_ms: u64,
    /// The membership that was applied last.
    membership: Membership,
    /// When this process applied the membership, or started if that is later.
    membership_applied_at_ms: u64,
    /// The latest membership entry of the log, applied or not.
    appended_membership: MembershipId,
    nodes: BTreeMap<NodeId, NodeRecord>,
    overload: OverloadTracker,
}

/// A coordinator's record of one node.
#[derive(Clone, Copy, Debug, Default)]
struct NodeRecord {
    /// The node's lease in this coordinator's applied state. After a restart, it is `None` until
    /// [`LeaseGrantor::on_lease_applied`] is called for the node.
    committed_lease: Option<LeaseId>,
    /// When the last renewal arrived. Even a refused one shows that the node was alive.
    last_renewal_at_ms: Option<u64>,
    /// Missed heartbeats count from this time at the earliest: the node's join, or the end of a
    /// period in which this coordinator received nothing, because it was stalled or still catching
    /// up.
    monitored_since_ms: u64,
    /// The reading of the overload tracker when the count of missed heartbeats last restarted.
    overload_mark: OverloadMark,
    /// The lease duration of the last renewal; `None` until the first one after a restart.
    lease_ms: Option<u64>,
    /// No new promise is made until this time: one lease duration after the last renewal, even a
    /// refused one.
    no_promise_until_ms: u64,
    /// Until when the node may rely on this coordinator's acknowledgments, plus the slack for clock
    /// drift and the time to kill its ranks.
    relied_on_until_ms: Option<u64>,
    promise: Option<NodePromise>,
    /// The heartbeat interval that the node announced last.
    heartbeat_interval_ms: Option<u64>,
}

/// A promise not to renew this lease of a node, or any earlier one.
#[derive(Clone, Copy, Debug)]
struct NodePromise {
    lease: LeaseId,
    is_durable: bool,
}

/// A coordinator's response to the leader's request to promise that a lease is not renewed.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub enum PromiseResponse {
    /// The promise must be persisted first: write [`PendingPromise::record`], sync, and then call
    /// [`LeaseGrantor::confirm_durable`].
    MustPersist(PendingPromise),
    /// The promise is still being written to disk.
    Persisting,
    /// The promise is durable. Send it, even if it was sent before.
    Promised(Promise),
    /// The coordinator cannot promise yet.
    Waiting {
        /// The time since this coordinator last received a heartbeat from the node, as
        /// [`LeaseGrantor::adjusted_heartbeat_age_ms`] gives it.
        heartbeat_age_ms: u64,
        /// The remaining wait, if the node sends no further renewal.
        remaining_wait_ms: u64,
    },
    /// In this coordinator's applied state, the node's committed lease is a different one.
    OtherLease {
        /// That lease, if the node is known.
        current: Option<LeaseId>,
    },
}

/// A promise that is not on disk yet. Only [`LeaseGrantor::confirm_durable`] turns it into a
/// message. Dropping it is safe: this coordinator then keeps refusing the lease.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub struct PendingPromise(Promise);

impl PendingPromise {
    /// The record that must be durable before [`LeaseGrantor::confirm_durable`]. Many records may
    /// share one sync.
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
    /// `longest_times` has the durations for the longest lease of any pool, and is the same on all
    /// coordinators. To shorten that lease safely, first shorten all nodes' leases to the new
    /// value, and then wait for the duration of the old one.
    #[must_use]
    pub fn new(
        member: MemberId,
        membership: Membership,
        longest_times: LeaseTimes,
        now_ms: u64,
    ) -> LeaseGrantor {
        LeaseGrantor {
            member,
            longest_times,
            started_at_ms: now_ms,
            last_alive_at_ms: None,
            resumed_at_ms: now_ms,
            membership_applied_at_ms: now_ms,
            appended_membership: membership.id,
            membership,
            nodes: BTreeMap::new(),
            overload: OverloadTracker::default(),
        }
    }

    /// The longest lease that this coordinator grants, in milliseconds.
    #[must_use]
    pub fn lease_limit_ms(&self) -> u64 {
        self.longest_times.lease_ms()
    }

    /// Raises the lease limit to the lease duration of `times`, unless it is higher already. The
    /// waits after this coordinator's start and after a membership change grow accordingly.
    pub fn raise_lease_limit(&mut self, times: LeaseTimes) {
        if times.lease_ms() > self.lease_limit_ms() {
            self.longest_times = times;
        }
    }

    /// Records a sample for overload detection: some of this coordinator's work has just run after
    /// a delay of `delay_ms`.
    pub fn record_own_delay(&mut self, delay_ms: u64, now_ms: u64) {
        self.overload.record_delay(delay_ms, now_ms);
    }

    /// Whether and when this coordinator was overloaded.
    #[must_use]
    pub fn overload(&self) -> &OverloadTracker {
        &self.overload
    }

    /// Loads the promises from disk. Call this before the first renewal is handled. Pass only
    /// promises of the cluster's current incarnation: a restore from a backup starts a new one, in
    /// which old promises are void.
    pub fn load_promises(&mut self, records: impl IntoIterator<Item = PromiseRecord>) {
        for record in records {
            let promise = &mut self.nodes.entry(record.node).or_default().promise;
            let lease = promise.map_or(record.lease, |loaded| loaded.lease.max(record.lease));
            *promise = Some(NodePromise { lease, is_durable: true });
        }
    }

    /// Records that this coordinator is running. Call this several times per
    /// [`STALL_THRESHOLD_MS`], and before each request from the leader is handled.
    ///
    /// A stalled coordinator receives nothing, and must not mistake that for missed heartbeats.
    /// After a stall, it makes no promise for a node until the node has had time to renew.
    pub fn record_own_liveness(&mut self, now_ms: u64) {
        let latest_at_ms =
            self.last_alive_at_ms.map_or(now_ms, |previous_at_ms| previous_at_ms.max(now_ms));
        let has_stalled_since = |at_ms: &u64| now_ms.saturating_sub(*at_ms) > STALL_THRESHOLD_MS;
        if let Some(stalled_since_ms) = self.last_alive_at_ms.filter(has_stalled_since) {
            self.on_stall(stalled_since_ms, now_ms);
        }
        self.last_alive_at_ms = Some(latest_at_ms);
    }

    /// Records that this coordinator has accepted no renewals until now, because it is still
    /// catching up after its start. Missed heartbeats count only from now on.
    pub fn record_not_serving(&mut self, now_ms: u64) {
        self.resumed_at_ms = now_ms;
        for record in self.nodes.values_mut() {
            record.monitored_since_ms = now_ms;
            record.overload_mark = self.overload.mark(now_ms);
        }
    }

    /// Whether a renewal of this node has arrived since this coordinator started.
    #[must_use]
    pub fn has_seen(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|record| record.last_renewal_at_ms.is_some())
    }

    /// Handles a stall of this coordinator from `since_ms` to `now_ms`.
    fn on_stall(&mut self, since_ms: u64, now_ms: u64) {
        self.resumed_at_ms = now_ms;
        let proposed_interval_ms = self.proposed_interval_ms();
        for record in self.nodes.values_mut() {
            let suspect_threshold_ms = SUSPECT_AFTER_MS
                + record.heartbeat_allowance_ms(proposed_interval_ms, self.longest_times);
            // Restart the count of missed heartbeats, unless the node was already suspect before
            // the stall.
            if since_ms.saturating_sub(record.unseen_since_ms(self.started_at_ms))
                <= suspect_threshold_ms
            {
                record.monitored_since_ms = now_ms;
                record.overload_mark = self.overload.mark(now_ms);
            }
        }
    }

    /// Records the latest membership entry in this coordinator's log. Call this before the append
    /// is acknowledged, and also after a new leader has truncated the log.
    pub fn on_membership_appended(&mut self, latest: MembershipId) {
        self.appended_membership = latest;
    }

    /// Records that a membership was applied, and with it every earlier entry.
    pub fn on_membership_applied(&mut self, membership: Membership, now_ms: u64) {
        if membership.id > self.membership.id {
            self.appended_membership = self.appended_membership.max(membership.id);
            self.membership = membership;
            self.membership_applied_at_ms = now_ms;
        }
    }

    /// The membership that was applied last.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Records the committed lease of a node, from a snapshot or from an applied command.
    pub fn on_lease_applied(&mut self, node: NodeId, lease: LeaseId) {
        // A node that has just joined needs time for its first heartbeat. The last call of
        // `record_own_liveness` stands for the time of the join.
        let new_record_at = |joined_at_ms| NodeRecord {
            monitored_since_ms: joined_at_ms,
            overload_mark: self.overload.mark(joined_at_ms),
            no_promise_until_ms: joined_at_ms + self.longest_times.lease_ms(),
            ..NodeRecord::default()
        };
        let record = self
            .nodes
            .entry(node)
            .or_insert(self.last_alive_at_ms.map(new_record_at).unwrap_or_default());
        assert!(
            record.committed_lease.is_none_or(|current| current <= lease),
            "the committed lease of node {node} fell from {:?} to {lease}",
            record.committed_lease
        );
        record.committed_lease = Some(lease);
    }

    /// Forgets a removed node, whose id is never used again. Its [`PromiseRecord`] may be erased
    /// from disk only once a durable snapshot covers the removal: a restart from an older snapshot
    /// brings the node back for a while, and the promise is then needed.
    pub fn forget_node(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Acknowledges a renewal.
    ///
    /// # Errors
    /// The reason why this coordinator refuses the renewal. A refused renewal does not extend the
    /// lease. If the node is known, it still counts as a heartbeat, and delays any new promise.
    pub fn on_renewal(
        &mut self,
        renewal: &Renewal,
        now_ms: u64,
    ) -> Result<RenewalAck, RenewalRefusal> {
        let is_membership_applied = self.is_latest_membership_applied();
        let is_late = self.overdue_ms(renewal.node, now_ms) > SUSPECT_AFTER_MS;
        let node_count = self.nodes.len();
        let Some(record) = self.nodes.get_mut(&renewal.node) else {
            return Err(RenewalRefusal::UnknownNode);
        };
        let Some(committed_lease) = record.committed_lease else {
            return Err(RenewalRefusal::UnknownNode);
        };
        if is_late {
            self.overload.record_late_heartbeat(renewal.node, node_count, now_ms);
        }
        record.last_renewal_at_ms = record.last_renewal_at_ms.max(Some(now_ms));
        record.overload_mark = self.overload.mark(now_ms);
        let lease_ms = renewal.lease_ms.min(self.longest_times.lease_ms());
        record.no_promise_until_ms =
            record.no_promise_until_ms.max(now_ms.saturating_add(lease_ms));
        record.lease_ms = Some(lease_ms);
        if renewal.lease != committed_lease {
            return Err(RenewalRefusal::OtherLease { current: committed_lease });
        }
        let has_promised = record.promise.is_some_and(|promise| renewal.lease <= promise.lease);
        if has_promised {
            return Err(RenewalRefusal::Promised);
        }
        if renewal.lease_ms > self.longest_times.lease_ms() {
            return Err(RenewalRefusal::TooLong { lease_ms_max: self.longest_times.lease_ms() });
        }
        if !is_membership_applied {
            return Err(RenewalRefusal::MembershipChanging);
        }
        let relied_on_until_ms =
            now_ms.saturating_add(self.longest_times.promise_wait_ms_for(renewal.lease_ms));
        record.relied_on_until_ms = record.relied_on_until_ms.max(Some(relied_on_until_ms));
        Ok(RenewalAck {
            member: self.member,
            node: renewal.node,
            lease: renewal.lease,
            sent_at_ms: renewal.sent_at_ms,
            membership: self.membership.clone(),
        })
    }

    /// Handles the leader's request to promise that this lease is never renewed again.
    ///
    /// Renewals are refused as soon as this returns [`PromiseResponse::MustPersist`], before
    /// anything is on disk. Otherwise a renewal could be acknowledged during the write, and the
    /// lease would still be valid when the promise is sent.
    pub fn on_promise_request(
        &mut self,
        node: NodeId,
        lease: LeaseId,
        now_ms: u64,
    ) -> PromiseResponse {
        let heartbeat_age_ms = self.adjusted_heartbeat_age_ms(node, now_ms);
        let wait_ends_at_ms = self.promise_wait_ends_at_ms(node);
        let excused_ms = self.excused_ms(node, now_ms);
        let is_membership_applied = self.is_latest_membership_applied();
        let promise = Promise { member: self.member, node, lease, membership: self.membership.id };
        let Some(record) =
            self.nodes.get_mut(&node).filter(|record| record.committed_lease == Some(lease))
        else {
            let current = self.nodes.get(&node).and_then(|record| record.committed_lease);
            return PromiseResponse::OtherLease { current };
        };
        if !is_membership_applied {
            return PromiseResponse::Waiting {
                heartbeat_age_ms,
                remaining_wait_ms: self.longest_times.promise_wait_ms(),
            };
        }
        // The time must be strictly later: clocks are read in whole milliseconds, so at an equal
        // reading the last millisecond may not have passed.
        if now_ms <= wait_ends_at_ms {
            return PromiseResponse::Waiting {
                heartbeat_age_ms,
                remaining_wait_ms: (wait_ends_at_ms - now_ms).saturating_add(1),
            };
        }
        // A new promise also waits for `no_promise_until_ms`, which even a refused renewal extends.
        // A node that is refused because of a promise switches to its next lease. If that lease got
        // a promise before the node could renew it, the node would have to switch again, and so on
        // forever.
        let no_new_promise_until_ms =
            wait_ends_at_ms.max(record.no_promise_until_ms).saturating_add(excused_ms);
        match record.promise {
            Some(existing) if existing.lease >= lease && existing.is_durable => {
                PromiseResponse::Promised(promise)
            }
            Some(existing) if existing.lease >= lease => PromiseResponse::Persisting,
            Some(_) | None if now_ms <= no_new_promise_until_ms => {
                let remaining_wait_ms = (no_new_promise_until_ms - now_ms).saturating_add(1);
                PromiseResponse::Waiting { heartbeat_age_ms, remaining_wait_ms }
            }
            Some(_) | None => {
                record.promise = Some(NodePromise { lease, is_durable: false });
                PromiseResponse::MustPersist(PendingPromise(promise))
            }
        }
    }

    /// Records that a pending promise is durable, and returns the promise to send.
    pub fn confirm_durable(&mut self, pending_promise: PendingPromise) -> Promise {
        let PendingPromise(promise) = pending_promise;
        let stored_promise =
            self.nodes.get_mut(&promise.node).and_then(|record| record.promise.as_mut());
        if let Some(stored_promise) =
            stored_promise.filter(|stored_promise| stored_promise.lease == promise.lease)
        {
            stored_promise.is_durable = true;
        }
        promise
    }

    /// The time since the node's last renewal arrived. The count starts later if this coordinator
    /// has started since then, or was unable to receive renewals.
    #[must_use]
    pub fn heartbeat_age_ms(&self, node: NodeId, now_ms: u64) -> u64 {
        let record = self.nodes.get(&node);
        let listening_since_ms = self.started_at_ms.max(self.resumed_at_ms);
        let unseen_since_ms =
            record.map_or(listening_since_ms, |record| record.unseen_since_ms(self.started_at_ms));
        now_ms.saturating_sub(unseen_since_ms)
    }

    /// [`Self::heartbeat_age_ms`] minus the allowance for a long heartbeat interval, and minus the
    /// time that this coordinator's overload excuses. The failure detector uses this value to
    /// decide whether the node is suspect.
    #[must_use]
    pub fn adjusted_heartbeat_age_ms(&self, node: NodeId, now_ms: u64) -> u64 {
        self.overdue_ms(node, now_ms).saturating_sub(self.excused_ms(node, now_ms))
    }

    /// How much of the time since the node's last heartbeat this coordinator's overload excuses.
    fn excused_ms(&self, node: NodeId, now_ms: u64) -> u64 {
        let Some(record) = self.nodes.get(&node) else { return 0 };
        self.overload.excused_ms(record.overload_mark, self.nodes.len(), now_ms)
    }

    /// [`Self::heartbeat_age_ms`] minus the allowance for a long heartbeat interval.
    fn overdue_ms(&self, node: NodeId, now_ms: u64) -> u64 {
        let record = self.nodes.get(&node).copied().unwrap_or_default();
        let allowance_ms =
            record.heartbeat_allowance_ms(self.proposed_interval_ms(), self.longest_times);
        self.heartbeat_age_ms(node, now_ms).saturating_sub(allowance_ms)
    }

    /// The heartbeat interval that this coordinator proposes to nodes, for a fleet of the current
    /// size.
    #[must_use]
    pub fn proposed_interval_ms(&self) -> u64 {
        heartbeat::proposed_interval_ms(self.nodes.len())
    }

    /// Records the heartbeat interval that a node has announced.
    pub fn on_heartbeat_interval(&mut self, node: NodeId, interval_ms: u64) {
        self.nodes
            .entry(node)
            .and_modify(|record| record.heartbeat_interval_ms = Some(interval_ms));
    }

    /// Whether the latest membership of the log is applied.
    fn is_latest_membership_applied(&self) -> bool {
        self.appended_membership == self.membership.id
    }

    /// No promise is sent until this time, and a new promise may have to wait longer. By this time,
    /// all acknowledgments on which the node could rely have expired: recorded ones, those from
    /// before this coordinator's start, and those under a replaced membership. The node has also
    /// had time to renew after this coordinator's last stall.
    fn promise_wait_ends_at_ms(&self, node: NodeId) -> u64 {
        let record = self.nodes.get(&node);
        let relied_on_until_ms = record.and_then(|record| record.relied_on_until_ms);
        let longest_wait_ms = self.longest_times.promise_wait_ms();
        let lease_ms = record.and_then(|record| record.lease_ms);
        let node_wait_ms = lease_ms.map_or(longest_wait_ms, |duration_ms| {
            self.longest_times.promise_wait_ms_for(duration_ms)
        });
        let membership_wait_ends_at_ms =
            self.membership_applied_at_ms.saturating_add(longest_wait_ms);
        let stall_wait_ends_at_ms = self.resumed_at_ms.saturating_add(node_wait_ms);
        membership_wait_ends_at_ms.max(stall_wait_ends_at_ms).max(relied_on_until_ms.unwrap_or(0))
    }
}

impl NodeRecord {
    /// The extra time that the node's heartbeat interval allows before the node is suspect.
    fn heartbeat_allowance_ms(&self, proposed_interval_ms: u64, longest_times: LeaseTimes) -> u64 {
        heartbeat::extra_detection_delay_ms(
            self.heartbeat_interval_ms.unwrap_or(proposed_interval_ms),
            self.lease_ms.unwrap_or(longest_times.lease_ms()),
        )
    }

    /// Since when no renewal has arrived, for a coordinator that started at `started_at_ms`.
    fn unseen_since_ms(&self, started_at_ms: u64) -> u64 {
        self.last_renewal_at_ms.unwrap_or(started_at_ms).max(self.monitored_since_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::MembershipId;
    use yard_common::id::LogIndex;

    #[test]
    fn a_longer_heartbeat_interval_delays_suspicion_but_not_the_end_of_the_lease() {
        let node = NodeId(1);
        let lease = LeaseId(1);
        let member = MemberId(1);
        for (announced_interval_ms, suspect_at_ms) in [(0, 1_000), (750, 1_500), (u64::MAX, 1_500)]
        {
            let membership = Membership::new(MembershipId(LogIndex(1)), [member]);
            let mut grantor = LeaseGrantor::new(member, membership, LeaseTimes::DEFAULT, 0);
            grantor.on_lease_applied(node, lease);
            let renewal = Renewal { node, lease, sent_at_ms: 0, lease_ms: 3_000 };
            grantor.on_renewal(&renewal, 0).unwrap();
            grantor.on_heartbeat_interval(node, announced_interval_ms);
            assert_eq!(grantor.adjusted_heartbeat_age_ms(node, suspect_at_ms), SUSPECT_AFTER_MS);
            let wait_ends_at_ms = LeaseTimes::DEFAULT.promise_wait_ms();
            assert!(matches!(
                grantor.on_promise_request(node, lease, wait_ends_at_ms),
                PromiseResponse::Waiting { .. }
            ));
            assert!(matches!(
                grantor.on_promise_request(node, lease, wait_ends_at_ms + 1),
                PromiseResponse::MustPersist(_)
            ));
        }
    }

    #[test]
    fn a_new_node_may_take_one_lease_duration_to_send_its_first_heartbeat() {
        let node = NodeId(1);
        let lease = LeaseId(1);
        let member = MemberId(1);
        let membership = Membership::new(MembershipId(LogIndex(1)), [member]);
        let mut grantor = LeaseGrantor::new(member, membership, LeaseTimes::DEFAULT, 0);
        grantor.record_own_liveness(60_000);
        grantor.on_lease_applied(node, lease);
        assert!(matches!(
            grantor.on_promise_request(node, lease, 63_000),
            PromiseResponse::Waiting { heartbeat_age_ms: 3_000, .. }
        ));
        assert!(matches!(
            grantor.on_promise_request(node, lease, 63_001),
            PromiseResponse::MustPersist(_)
        ));
    }
}
