//! Node leases: they determine when the jobs of an unreachable node can safely restart elsewhere.
//!
//! The protocol has three pure automata, which run in both the real processes and the simulator.
//! Each receives the time from the boot clock of its own machine. None compares the clocks of two
//! machines; only their *rates* are trusted, to within [`DRIFT_PPM`](times::DRIFT_PPM).
//!
//! Below, L is the lease duration, K the time to kill a node's ranks, and e the largest relative
//! error of a clock's rate.
//!
//! The *holder* is the node's side of the protocol. A *promise* is a coordinator's durable
//! commitment never again to acknowledge a renewal of one particular lease. `strict` and `fenced`
//! are isolation classes of jobs. The leader ends a lease with one of two commands, [`MarkLost`] or
//! [`LiftPromises`]. ([`ArbiterTerms`] are a node's arbiter settings, and are unrelated to Raft's
//! terms.)
//!
//! ```text
//!   node: LeaseHolder         each coordinator: LeaseGrantor       leader: FailureDetector
//!        |                                   |                               |
//!        |--- Renewal(lease, sent) --------->|  records until when the       |
//!        |<-- RenewalAck(sent, membership) --|  holder relies on the ack     |
//!        |                                   |                               |
//!   the lease is valid until L after         |<--- request for a promise ----|  suspect after 1 s
//!   the latest `sent` that a majority        |  waits L(1+3e)+K from the     |
//!   acked within one membership              |  latest of: its last ack, its |
//!        |                                   |  start, a membership change;  |
//!        |                                   |  writes and syncs the promise |
//!        |--- Renewal ---------------------->|---- Promise(membership) ----->|  majority promised:
//!        |<-- RenewalRefusal::Promised ------|                               |  commits MarkLost
//!        |                                   |                               |  node seen again:
//!        |                                   |                               |  commits
//!        |                                   |                               |  LiftPromises
//!        |                                   |<-- MarkLost or LiftPromises --|
//!        |<-- the next lease ------------------------------------------------|
//! ```
//!
//! Renewals do not involve the leader, so neither a leader change nor the failure of a minority of
//! coordinators affects a lease. A deposed leader can neither extend nor end a lease.
//!
//! # Why the `strict` ranks of a `Lost` node are dead
//!
//! *One membership.* Let a majority P promise not to renew a lease, and let A be a majority whose
//! acknowledgments the holder counts. Some coordinator m is in both. The holder counts L from when
//! it *sent* the renewal that m acknowledged; m counts L(1+3e)+K from when it *received* that
//! renewal, which is later. Even if the holder's clock is slow by e and m's is fast by e, the
//! holder's deadline and the K for its kill have passed before m may promise ([`LeaseTimes`] checks
//! the sum). Afterwards m never acknowledges this lease again. So every majority that the holder
//! could rely on, now or later, includes a coordinator that has waited for the lease to expire.
//!
//! *A restart of m* loses the time of its last acknowledgment, so m repeats the wait from its
//! start, for the longest lease of any node. A restart must not lose a promise: the promise is
//! synced before it is sent, and m starts to refuse the affected renewals before it writes the
//! promise.
//!
//! *A membership change* means that the two majorities need not overlap, since the one that
//! acknowledged and the one that promises may belong to different sets of voters. Three rules keep
//! the protocol safe:
//!
//! 1. An acknowledgment counts within one membership only. A joint membership needs a majority of
//!    both its old and its new voters.
//! 2. A coordinator acknowledges only while the latest membership in its log is applied. Once a
//!    membership is committed, a majority of the previous membership has it in their logs. So the
//!    previous membership cannot gather a majority of new acknowledgments: every renewal that
//!    counted under it was sent before that commit.
//! 3. The wait before a promise also counts from when the promise's membership was applied, which
//!    is after the commit. So any coordinator's wait outlasts all renewals under older memberships.
//!    The promise counts under this membership only, and [`MarkLost::next_lease`] refuses the
//!    command if another membership entry has overtaken it in the log. Acknowledgments under
//!    *later* memberships come from coordinators that, by rule 2, have applied the command, and
//!    these acknowledge only the next lease.
//!
//! *A promise without `MarkLost`* occurs if the other coordinators still got the node's renewals.
//! The promise never expires, since a leader may still count it toward a majority. If such promises
//! accumulate, the node could lose its lease although the leader never sees promises from a
//! majority. So the leader commits a new lease ([`LiftPromises`]); nothing else undoes a promise.
//! After the switch, the holder keeps the deadlines of its old lease. That is safe: before a
//! coordinator promises, it waits out its acknowledgments of all leases of the node, not only of
//! the current one.
//!
//! The node and the coordinators must agree on L. Each renewal carries L, so a pool can change it
//! at any time.
//!
//! An overloaded coordinator waits longer than these rules require: see [`overload`].
//!
//! # How long `fenced` ranks outlive a lost lease
//!
//! A node without a lease *freezes* these ranks a few seconds after the lease's expiry or its last
//! won poll ([`crate::agent::LeaseDeadlines::freeze_at_ms`]). Both precede [`MarkLost`], so an
//! attempt that may write to shared storage ends that long after the command. The node receives a
//! desired set that kills the ranks before it renews another lease, so they never resume.
//!
//! The node kills the ranks after the *fence time* F. F is a minute by
//! default. With a single coordinator it is an hour, since a restart of that coordinator would
//! otherwise kill all ranks. A pool may set its own F.
//!
//! F counts from the last renewal that a majority acknowledged, and the membership of that renewal
//! determines F. This matters when a cluster grows from one coordinator to several, and F falls
//! from an hour to a minute. Once a node has renewed under the larger membership, its ranks survive
//! any partition by at most a minute: its last acknowledged renewal was sent at a time s before the
//! partition, its deadline is s + F, and no acknowledgment under an older membership raises that
//! deadline again. A node that was partitioned before it could renew under the larger membership
//! was granted an hour, and no coordinator can reach it to shorten that. The node and the
//! coordinators therefore both use the membership of the node's last renewal.
//!
//! An outage of the coordinators would kill every rank after F. So a node without a lease polls
//! other nodes, its arbiters. If at least half of them have no lease either, F restarts: see
//! [`arbiter`].
//!
//! # What callers must do
//!
//! 1. Read the boot clock (which advances during a suspend) right before each call, and report to
//!    the grantor that its process is running (`LeaseGrantor::record_own_liveness`).
//! 2. Kill at the deadline from outside the agent: the shim enforces the deadline, and checks it
//!    again between forking a rank and letting it run.
//! 3. Sync `PendingPromise::record` before `LeaseGrantor::confirm_durable`, and give all records to
//!    `LeaseGrantor::load_promises` before the first renewal after a restart.
//! 4. Notify the grantor of each membership entry as it is appended, and of memberships and leases
//!    as they are applied, in log order.
//! 5. Commit the commands that `FailureDetector::evaluate` returns. Apply must call
//!    [`MarkLost::next_lease`] and [`LiftPromises::next_lease`].
//! 6. After a restart, request no promise from the grantor until it has been given the longest
//!    lease duration that it may have granted before (`LeaseGrantor::raise_lease_limit`).
//!
//! `core/tests/suite/lease_model` checks the rules in every state of small clusters, and
//! `core/tests/suite/lease_random` under random schedules. Both also check that weakening any rule
//! breaks the protocol.

pub mod arbiter;
pub mod arbiter_set;
mod arbiter_tracker;
mod duration;
pub mod eviction_limit;
pub mod failure_detector;
pub mod grantor;
pub mod holder;
mod isolation;
pub mod loss_vote;
mod loss_wait;
pub mod membership;
pub mod message;
pub mod overload;
pub mod times;

pub use arbiter::{
    ArbiterAddress, ArbiterPoll, ArbiterTerms, ArbiterTermsAck, NodeLease, VouchQuery,
};
pub use arbiter_set::{ArbiterSetId, ArbiterSets};
pub use eviction_limit::{EvictionLimitRule, EvictionLimitStatus};
pub use failure_detector::{DetectorVerdict, FailureDetector, LEASE_REPORT_VALIDITY_MS};
pub use grantor::{LeaseGrantor, PendingPromise, PromiseResponse};
pub use holder::{LeaseHolder, LeaseState};
pub use loss_vote::{LossVote, VoteOutcome, is_suspect};
pub use loss_wait::RescheduleBlocker;
pub use membership::{Membership, MembershipId};
pub use message::{
    LeaseVote, LiftPromises, MarkLost, Promise, PromiseRecord, Renewal, RenewalAck, RenewalRefusal,
};
pub use overload::OverloadTracker;
pub use times::{DeadlineKind, LEASE_MS_MAX, LEASE_MS_MIN, LeaseTimes, LeaseTimesError};

#[cfg(test)]
mod tests;
