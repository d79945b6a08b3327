//! Consistency checks between members, so that no member diverges from the others unnoticed.
//!
//! In each round, once a second, every member compares two kinds of hashes with every other member.
//! The *state hashes* cover the replies, the events and a rolling sample of the state's tables, up
//! to a log entry that both members have applied. A *scan*, which the leader requests, hashes a few
//! slices (fixed parts) of the state ([`scan`]). A member whose hashes are in the minority stops
//! ([`verdict`]). The reasons for this design are in docs/adr/raft.md.
//!
//! The same messages also carry:
//!
//! - The sender's record of the recipient's durable vote and log entries. If the recipient has lost
//!   any of them, it was restarted from an older copy of its data directory, and it stops.
//! - The sender's free disk space, from which a leader decides whether to accept new work.
//! - The sender's cluster time. A member that has just started cannot derive the current time from
//!   the log alone (docs/adr/state.md).
//!
//! **Invariant.** A member that differs from a majority of the voters that respond to it stops
//! within two rounds.

mod scan;
mod verdict;
mod wire;

pub(crate) use wire::{MemberStatus, ScanRequest, StateHashes};

use self::scan::{RecentScans, ScanRotation};
use self::verdict::{Comparison, Verdict, judge};
use self::wire::{CompareReply, CompareRequest, ObservedDurableData, ScanResult, decode_message};
use crate::disk_space::DiskSpace;
use crate::env::Env;
use crate::raft::{
    Acks, Consensus, FatalError, FatalErrorSlot, InboundRpcError, Lane, OutboundRpc, Role, RpcKind,
    SharedState, Transport,
};
use crate::storage::{LogView, Peer, Vote};
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use yard_common::id::{LogIndex, MemberId};
use yard_core::state::slice_name;

/// The interval between comparison rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for a reply. A member that replies too late is queried again in the next round.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// A member stops after this many consecutive rounds with the verdict `Undecided`, which means that
/// it has lost a tie while some voters did not respond.
const UNDECIDED_ROUNDS_MAX: u32 = 3;

/// The components that the consistency checker uses.
pub(crate) struct Dependencies {
    pub(crate) own_id: MemberId,
    pub(crate) consensus: Consensus,
    pub(crate) log: LogView,
    pub(crate) shared_state: SharedState,
    pub(crate) disk_space: DiskSpace,
    pub(crate) acks: Acks,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) env: Arc<dyn Env>,
    pub(crate) fatal_error: FatalErrorSlot,
}

/// Compares this member with the others. Clones share one checker.
#[derive(Clone)]
pub(crate) struct ConsistencyChecker(Arc<Inner>);

struct Inner {
    dependencies: Dependencies,
    recent_scans: RecentScans,
    received_statuses: Mutex<BTreeMap<MemberId, ReceivedStatus>>,
    /// The number of times that a slice's hash matched another member's. Every round compares all
    /// recent scans, so the same slice of a scan is counted in several rounds.
    equal_slice_count: AtomicU64,
    /// The number of comparisons that found a difference, in the state hashes or in a scan.
    difference_count: AtomicU64,
    /// A description of the latest difference, and the time at which it was found, in milliseconds
    /// of the monotonic clock.
    last_difference: Mutex<Option<(String, u64)>>,
    /// Whether the warning about a member with another hash schema has been logged.
    has_warned_of_schema: AtomicBool,
}

/// The latest status received from another member.
#[derive(Clone, Copy, Debug)]
struct ReceivedStatus {
    status: MemberStatus,
    /// The highest vote that the member has ever reported.
    highest_vote: Option<Vote>,
    /// When the status arrived, by this member's monotonic clock.
    received_at_ms: u64,
}

/// A key that orders votes as Raft does.
fn vote_sort_key(vote: &Option<Vote>) -> Option<(yard_common::id::LeaderId, bool)> {
    vote.map(|vote| (vote.leader, vote.is_committed))
}

impl ConsistencyChecker {
    pub(crate) fn new(dependencies: Dependencies) -> ConsistencyChecker {
        ConsistencyChecker(Arc::new(Inner {
            dependencies,
            recent_scans: RecentScans::default(),
            received_statuses: Mutex::default(),
            equal_slice_count: AtomicU64::new(0),
            difference_count: AtomicU64::new(0),
            last_difference: Mutex::default(),
            has_warned_of_schema: AtomicBool::new(false),
        }))
    }

    /// The number of times that a slice's hash matched another member's, and the number of
    /// differences that were found.
    pub(crate) fn match_and_difference_counts(&self) -> (u64, u64) {
        (
            self.0.equal_slice_count.load(Ordering::Relaxed),
            self.0.difference_count.load(Ordering::Relaxed),
        )
    }

    fn lock_received_statuses(&self) -> MutexGuard<'_, BTreeMap<MemberId, ReceivedStatus>> {
        self.0.received_statuses.lock()
    }

    /// A description of the latest difference, and its age in milliseconds.
    pub(crate) fn last_difference_with_age(&self) -> Option<(String, u64)> {
        let last_difference = self.0.last_difference.lock();
        let (description, found_at_ms) = last_difference.clone()?;
        Some((description, self.0.dependencies.env.monotonic_ms().saturating_sub(found_at_ms)))
    }

    /// The status that this member reports to the others.
    pub(crate) fn own_status(&self) -> MemberStatus {
        let Dependencies { log, disk_space, shared_state, env, .. } = &self.0.dependencies;
        let vote = log.durable_vote();
        let last_position = log.last_position();
        let cluster_ms = shared_state.cluster_ms(env.monotonic_ms());
        MemberStatus {
            vote,
            last_position,
            is_disk_space_low: disk_space.is_low(),
            free_bytes: disk_space.free_bytes(),
            cluster_ms,
        }
    }

    /// The latest status of each other member, and its age in milliseconds.
    pub(crate) fn peer_statuses(&self) -> BTreeMap<MemberId, (MemberStatus, u64)> {
        let now_ms = self.0.dependencies.env.monotonic_ms();
        let status_with_age = |(id, received): (&MemberId, &ReceivedStatus)| {
            (*id, (received.status, now_ms.saturating_sub(received.received_at_ms)))
        };
        self.lock_received_statuses().iter().map(status_with_age).collect()
    }

    fn record_status(&self, member: MemberId, status: MemberStatus) {
        let received_at_ms = self.0.dependencies.env.monotonic_ms();
        self.0.dependencies.shared_state.observe_peer_time(status.cluster_ms, received_at_ms);
        let mut statuses = self.lock_received_statuses();
        let previous_vote = statuses.get(&member).and_then(|received| received.highest_vote);
        let highest_vote = if vote_sort_key(&status.vote) > vote_sort_key(&previous_vote) {
            status.vote
        } else {
            previous_vote
        };
        statuses.insert(member, ReceivedStatus { status, highest_vote, received_at_ms });
    }

    fn observed_durable_data_of(&self, member: MemberId) -> ObservedDurableData {
        let highest_vote =
            self.lock_received_statuses().get(&member).and_then(|received| received.highest_vote);
        ObservedDurableData { highest_vote, last_ack: self.0.dependencies.acks.get(member) }
    }

    /// Stops this member if it has lost a vote or log entries that, according to `observer`, it had
    /// made durable.
    fn stop_if_rolled_back(&self, observer: MemberId, observed_data: &ObservedDurableData) {
        let status = self.own_status();
        let has_lost_vote =
            vote_sort_key(&observed_data.highest_vote) > vote_sort_key(&status.vote);
        let voted_leader = status.vote.map(|vote| vote.leader);
        // Acknowledged entries are lost in two cases: this member now votes for an earlier leader
        // than the one that received the acknowledgement, or it votes for the same leader and its
        // log ends before the acknowledged entry.
        let has_lost_entries = observed_data.last_ack.is_some_and(|ack| {
            let last_index = status.last_position.map_or(LogIndex(0), |position| position.index);
            voted_leader < Some(ack.vote.leader)
                || (voted_leader == Some(ack.vote.leader) && last_index < ack.last_position.index)
        });
        let lost_data = if has_lost_vote {
            "a vote that this coordinator cast"
        } else if has_lost_entries {
            "entries that this coordinator acknowledged"
        } else {
            return;
        };
        self.0
            .dependencies
            .fatal_error
            .set_if_first(FatalError::RolledBack { observer, lost_data });
    }

    /// Handles another member's comparison request. The caller has authenticated the sender.
    pub(crate) fn handle_request(&self, body: &[u8]) -> Result<Bytes, InboundRpcError> {
        let unknown_format =
            || InboundRpcError::UnknownFormat("a consistency check request".into());
        let request: CompareRequest = decode_message(body).ok_or_else(unknown_format)?;
        let Dependencies { consensus, shared_state, .. } = &self.0.dependencies;
        // Read before the request's status is recorded, so that the reply has only earlier
        // observations.
        let observed_durable_data = self.observed_durable_data_of(request.from);
        self.record_status(request.from, request.status);
        self.stop_if_rolled_back(request.from, &request.observed_durable_data);
        if let Some(scan_request) = request.scan_request.filter(ScanRequest::is_valid)
            && consensus.watch_role().current() == Role::Follower(Some(request.from))
        {
            shared_state.request_scan(scan_request);
        }
        let state_hashes = shared_state.hashes_at(request.index);
        let reply = CompareReply {
            state_hashes,
            recent_scans: self.0.recent_scans.to_vec(),
            status: self.own_status(),
            observed_durable_data,
        };
        Ok(minicbor::to_vec(&reply).expect("writing to memory does not fail").into())
    }

    async fn send_request(
        &self,
        recipient: MemberId,
        peer: Peer,
        request: CompareRequest,
    ) -> Option<(MemberId, CompareReply)> {
        let body = minicbor::to_vec(&request).expect("writing to memory does not fail").into();
        let rpc = OutboundRpc {
            recipient,
            recipient_address: peer,
            lane: Lane::Control,
            kind: RpcKind::ConsistencyCheck,
            body,
            timeout: REPLY_TIMEOUT,
        };
        let send_result =
            timeout(REPLY_TIMEOUT, self.0.dependencies.transport.send_rpc(rpc)).await.ok()?;
        let reply_bytes = send_result
            .map_err(|error| tracing::debug!(%error, "consistency check request failed"))
            .ok()?;
        let reply: CompareReply = decode_message(&reply_bytes).filter(CompareReply::is_valid)?;
        self.record_status(recipient, reply.status);
        self.stop_if_rolled_back(recipient, &reply.observed_durable_data);
        Some((recipient, reply))
    }

    /// Sends one request to every other member, and returns the verdict on their replies.
    async fn run_round(&self, rotation: &mut ScanRotation) -> Verdict {
        let Dependencies { own_id, consensus, shared_state, .. } = &self.0.dependencies;
        let peers = consensus.peers();
        let leader = match consensus.watch_role().current() {
            Role::Leader(_) => Some(*own_id),
            Role::Follower(leader) => leader,
        };
        let applied_index = *shared_state.watch_applied_index().borrow();
        let other_peers = peers.into_iter().filter(|(id, _)| id != own_id).collect::<Vec<_>>();
        let should_request_scan = leader == Some(*own_id) && !other_peers.is_empty();
        let scan_request = should_request_scan.then(|| {
            let (_, state) = shared_state.state();
            rotation.advance_to_next_request(
                applied_index,
                state.schema(),
                &self.0.recent_scans.to_vec(),
            )
        });
        if let Some(scan_request) = scan_request {
            shared_state.request_scan(scan_request);
        }
        let pending_replies = other_peers.into_iter().map(|(id, peer)| {
            let request = CompareRequest {
                from: *own_id,
                index: applied_index,
                scan_request,
                status: self.own_status(),
                observed_durable_data: self.observed_durable_data_of(id),
            };
            self.send_request(id, peer, request)
        });
        let replies: BTreeMap<MemberId, CompareReply> =
            join_all(pending_replies).await.into_iter().flatten().collect();
        let votes = replies.values().map(|reply| reply.status.vote).chain([self.own_status().vote]);
        self.judge_all(elected_leader(votes.flatten()), &replies)
    }

    /// Compares this member's state hashes, and each of its recent scans, with those in the
    /// replies. Returns the last verdict other than `Agreed`, or `Agreed` if nothing differs.
    fn judge_all(
        &self,
        leader: Option<MemberId>,
        replies: &BTreeMap<MemberId, CompareReply>,
    ) -> Verdict {
        let mut overall_verdict = self.judge_state_hashes(leader, replies);
        for our_scan in self.0.recent_scans.to_vec() {
            let verdict = self.judge_scan(leader, replies, &our_scan);
            if verdict != Verdict::Agreed {
                overall_verdict = verdict;
            }
        }
        overall_verdict
    }

    fn judge_state_hashes(
        &self,
        leader: Option<MemberId>,
        replies: &BTreeMap<MemberId, CompareReply>,
    ) -> Verdict {
        let mut differing_hashes = Vec::new();
        let mut first_difference = None;
        let mut comparisons = BTreeMap::new();
        for (member, reply) in replies {
            let Some(their_hashes) = reply.state_hashes else { continue };
            let Some(our_hashes) = self.0.dependencies.shared_state.hashes_at(their_hashes.index)
            else {
                continue;
            };
            if !our_hashes.is_comparable_with(&their_hashes) {
                self.warn_of_schema_mismatch(*member, &our_hashes, &their_hashes);
                continue;
            }
            let comparison = if our_hashes == their_hashes {
                Comparison::Same
            } else {
                first_difference.get_or_insert((our_hashes, their_hashes, *member));
                assign_group(&mut differing_hashes, their_hashes)
            };
            comparisons.insert(*member, comparison);
        }
        let Some((our_hashes, their_hashes, member)) = first_difference else {
            return Verdict::Agreed;
        };
        let differing_part = if our_hashes.feature_level != their_hashes.feature_level {
            "the feature level"
        } else if our_hashes.history_hash != their_hashes.history_hash {
            "replies and events"
        } else {
            // Only the hash of the sample of the state's tables differs.
            "the digest of the records"
        };
        let description = format!("{differing_part}, compared with coordinator {member}");
        self.handle_difference(leader, &comparisons, our_hashes.index, description)
    }

    /// Warns once if two members use different hash schemas, since a divergence between them then
    /// goes undetected.
    fn warn_of_schema_mismatch(
        &self,
        member: MemberId,
        our_hashes: &StateHashes,
        their_hashes: &StateHashes,
    ) {
        if our_hashes.schema_number != their_hashes.schema_number
            && !self.0.has_warned_of_schema.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                %member,
                ours = our_hashes.schema_number,
                theirs = their_hashes.schema_number,
                "these coordinator versions cannot be compared"
            );
        }
    }

    fn judge_scan(
        &self,
        leader: Option<MemberId>,
        replies: &BTreeMap<MemberId, CompareReply>,
        our_scan: &ScanResult,
    ) -> Verdict {
        let mut differing_scans = Vec::new();
        let mut first_difference = None;
        let mut comparisons = BTreeMap::new();
        for (member, reply) in replies {
            let matching_scan =
                reply.recent_scans.iter().find(|scan| scan.request == our_scan.request);
            let Some(their_scan) = matching_scan else { continue };
            let comparison = if our_scan == their_scan {
                self.0.equal_slice_count.fetch_add(our_scan.hashes.len() as u64, Ordering::Relaxed);
                Comparison::Same
            } else {
                first_difference.get_or_insert((their_scan, *member));
                assign_group(&mut differing_scans, their_scan.clone())
            };
            comparisons.insert(*member, comparison);
        }
        let Some((their_scan, member)) = first_difference else { return Verdict::Agreed };
        let slices = our_scan.request.first_slice..our_scan.request.end_slice;
        let hash_pairs = our_scan.hashes.iter().zip(&their_scan.hashes);
        let differing_slices =
            slices.zip(hash_pairs).filter(|(_, (our_hash, their_hash))| our_hash != their_hash);
        let slice_names: Vec<String> =
            differing_slices.map(|(slice, _)| slice_name(slice)).collect();
        let description =
            format!("the state ({}), compared with coordinator {member}", slice_names.join(", "));
        self.handle_difference(leader, &comparisons, our_scan.request.index, description)
    }

    /// Records and logs a difference, and stops this member if the verdict is `SelfDiverged`.
    fn handle_difference(
        &self,
        leader: Option<MemberId>,
        comparisons: &BTreeMap<MemberId, Comparison>,
        index: LogIndex,
        description: String,
    ) -> Verdict {
        let Dependencies { own_id, consensus, fatal_error, .. } = &self.0.dependencies;
        let verdict = judge(*own_id, leader, &consensus.voters(), comparisons);
        self.0.difference_count.fetch_add(1, Ordering::Relaxed);
        let difference = (
            format!("at log entry {index}: {description}"),
            self.0.dependencies.env.monotonic_ms(),
        );
        *self.0.last_difference.lock() = Some(difference);
        tracing::error!(
            %index,
            difference = description,
            ?comparisons,
            ?verdict,
            "the states of coordinators differ"
        );
        if verdict == Verdict::SelfDiverged {
            fatal_error.set_if_first(FatalError::StateDiverged { index, difference: description });
        }
        verdict
    }
}

/// The leader according to the highest committed vote that any member reported. A member must not
/// rely on its own view alone: during a leader change, two members might each take the other for
/// the leader, and in a tie both would stop.
fn elected_leader(votes: impl Iterator<Item = Vote>) -> Option<MemberId> {
    let elected_leaders = votes.filter(|vote| vote.is_committed).map(|vote| vote.leader);
    elected_leaders.max().map(|leader| leader.member)
}

/// Returns the comparison for a member whose value differs from this member's. Members with the
/// same value form a group, whose number is that value's index in `distinct_values`. A new value is
/// appended.
fn assign_group<T: PartialEq>(distinct_values: &mut Vec<T>, value: T) -> Comparison {
    let existing_group = distinct_values.iter().position(|other| *other == value);
    let group = existing_group.unwrap_or_else(|| {
        distinct_values.push(value);
        distinct_values.len() - 1
    });
    Comparison::Different(group as u64)
}

/// Runs comparison rounds until `stop` is cancelled.
pub(crate) async fn run(checker: ConsistencyChecker, stop: CancellationToken) {
    let mut ticks = interval(ROUND_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut rotation = ScanRotation::default();
    let mut undecided_rounds = 0;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => (),
        }
        let verdict = tokio::select! {
            () = stop.cancelled() => return,
            verdict = checker.run_round(&mut rotation) => verdict,
        };
        undecided_rounds = if verdict == Verdict::Undecided { undecided_rounds + 1 } else { 0 };
        if undecided_rounds >= UNDECIDED_ROUNDS_MAX {
            let Dependencies { shared_state, fatal_error, .. } = &checker.0.dependencies;
            let index = *shared_state.watch_applied_index().borrow();
            let description = "the leader disagrees, and no third coordinator is reachable".into();
            fatal_error.set_if_first(FatalError::StateDiverged { index, difference: description });
        }
    }
}

/// Hashes the requested slices until `stop` is cancelled.
pub(crate) async fn run_scans(checker: ConsistencyChecker, stop: CancellationToken) {
    let Dependencies { shared_state, env, .. } = &checker.0.dependencies;
    scan::run(shared_state.clone(), Arc::clone(env), checker.0.recent_scans.clone(), stop).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::LeaderId;

    #[test]
    fn two_members_agree_on_the_leader_during_a_leader_change() {
        let uncommitted_vote = |term, member| {
            let leader = LeaderId { term, member: MemberId(member) };
            Vote { leader, is_committed: false }
        };
        let leader_from_votes =
            |own_vote: Vote, peer_vote: Vote| elected_leader([own_vote, peer_vote].into_iter());
        let old_leader_vote = Vote { is_committed: true, ..uncommitted_vote(4, 1) };
        let candidate_vote = uncommitted_vote(5, 2);
        let new_leader_vote = Vote { is_committed: true, ..candidate_vote };
        for (first_vote, second_vote, leader) in [
            (old_leader_vote, old_leader_vote, Some(1)),
            // The candidate has not won yet. One member has seen its vote, or both have.
            (old_leader_vote, candidate_vote, Some(1)),
            (candidate_vote, candidate_vote, None),
            (old_leader_vote, new_leader_vote, Some(2)),
            (candidate_vote, new_leader_vote, Some(2)),
        ] {
            assert_eq!(leader_from_votes(first_vote, second_vote), leader.map(MemberId));
            assert_eq!(leader_from_votes(second_vote, first_vote), leader.map(MemberId));
        }
    }
}
