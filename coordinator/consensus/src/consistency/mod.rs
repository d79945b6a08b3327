//! Consistency checks between members, so that no member diverges from the others unnoticed.
//!
//! Once a second, each member requests two kinds of hashes from every other member: the hashes of
//! replies and events up to an entry that both have applied, and the hashes of slices (fixed parts)
//! of the state ([`scan`]). A member that is in the minority stops ([`verdict`]).
//!
//! The same messages also carry:
//!
//! - The vote and the entries that each side has seen the other make durable. A member that was
//!   restarted from an older copy of its data directory detects the rollback this way, and stops.
//! - The sender's free disk space (docs/adr/0012).
//! - The sender's cluster time. A member that has just started cannot derive the current time from
//!   the log alone (docs/adr/0006).
//!
//! **Invariant.** A member that differs from a majority of the voters that respond to it stops
//! within two rounds.

mod scan;
mod verdict;
mod wire;

pub(crate) use wire::{MemberStatus, ScanRequest, StateHashes};

use self::scan::{Rounds, Scans};
use self::verdict::{Held, Verdict, judge};
use self::wire::{CompareReply, CompareRpc, Known, ScanResult, unpack};
use crate::disk_space::DiskSpace;
use crate::env::Env;
use crate::raft::{
    Acks, AnswerError, Consensus, FatalError, Fault, Lane, Letter, Question, Role, Shared,
    Transport,
};
use crate::storage::{Gauge, Peer, Vote};
use bytes::Bytes;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use yard_common::id::{LogIndex, MemberId};
use yard_core::state::slice_name;

/// The interval between comparison rounds.
const PERIOD: Duration = Duration::from_secs(1);
/// How long to wait for a reply. A member that misses it is queried again in the next round.
const WAIT: Duration = Duration::from_millis(500);
/// A member stops after this many consecutive rounds with the verdict `Undecided`.
const UNDECIDED_MAX: u32 = 3;

/// The components that the consistency checker uses.
pub(crate) struct Parts {
    pub(crate) own: MemberId,
    pub(crate) consensus: Consensus,
    pub(crate) log: Gauge,
    pub(crate) shared: Shared,
    pub(crate) disk_space: DiskSpace,
    pub(crate) acks: Acks,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) env: Arc<dyn Env>,
    pub(crate) fault: Fault,
}

/// Compares this member with the others. Clones share one checker.
#[derive(Clone)]
pub(crate) struct ConsistencyChecker(Arc<Inner>);

struct Inner {
    parts: Parts,
    scans: Scans,
    heard: Mutex<BTreeMap<MemberId, Heard>>,
    /// The number of slices whose hash matched another member's.
    equal: AtomicU64,
    /// The number of differences of any kind.
    unequal: AtomicU64,
    /// A description of the latest difference, and the boot clock in milliseconds when it was
    /// found.
    difference: Mutex<Option<(String, u64)>>,
    /// Whether the warning about a member with another hash schema has been logged.
    told_schema: AtomicBool,
}

/// The latest status received from another member.
#[derive(Clone, Copy, Debug)]
struct Heard {
    own: MemberStatus,
    /// The highest vote that the member has ever reported.
    vote: Option<Vote>,
    /// By this member's boot clock.
    at_ms: u64,
}

/// A key that orders votes as Raft does.
fn rank(vote: &Option<Vote>) -> Option<(yard_common::id::LeaderId, bool)> {
    vote.map(|vote| (vote.leader, vote.committed))
}

impl ConsistencyChecker {
    pub(crate) fn new(dependencies: Parts) -> ConsistencyChecker {
        ConsistencyChecker(Arc::new(Inner {
            parts: dependencies,
            scans: Scans::default(),
            heard: Mutex::default(),
            equal: AtomicU64::new(0),
            unequal: AtomicU64::new(0),
            difference: Mutex::default(),
            told_schema: AtomicBool::new(false),
        }))
    }

    /// The number of slices that matched another member's, and the number of differences found.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.0.equal.load(Ordering::Relaxed), self.0.unequal.load(Ordering::Relaxed))
    }

    fn heard(&self) -> MutexGuard<'_, BTreeMap<MemberId, Heard>> {
        self.0.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A description of the latest difference, and its age in milliseconds.
    pub(crate) fn difference(&self) -> Option<(String, u64)> {
        let last_difference = self.0.difference.lock().unwrap_or_else(PoisonError::into_inner);
        let (description, found_at_ms) = last_difference.clone()?;
        Some((description, self.0.parts.env.boot_ms().saturating_sub(found_at_ms)))
    }

    /// The status that this member reports to the others.
    pub(crate) fn own(&self) -> MemberStatus {
        let Parts { log, disk_space, shared: shared_state, env, .. } = &self.0.parts;
        let vote = log.kept_vote();
        let last_position = log.last();
        let cluster_ms = Some(shared_state.cluster_ms(env.boot_ms()));
        MemberStatus {
            vote,
            last: last_position,
            is_full: disk_space.is_low(),
            free_bytes: disk_space.free_bytes(),
            cluster_ms,
        }
    }

    /// The latest status of each other member, and its age in milliseconds.
    pub(crate) fn others(&self) -> BTreeMap<MemberId, (MemberStatus, u64)> {
        let now_ms = self.0.parts.env.boot_ms();
        let status_with_age = |(id, received): (&MemberId, &Heard)| {
            (*id, (received.own, now_ms.saturating_sub(received.at_ms)))
        };
        self.heard().iter().map(status_with_age).collect()
    }

    fn note(&self, member: MemberId, status: MemberStatus) {
        let received_at_ms = self.0.parts.env.boot_ms();
        if let Some(cluster_ms) = status.cluster_ms {
            self.0.parts.shared.learn_time(cluster_ms, received_at_ms);
        }
        let mut statuses = self.heard();
        let previous_vote = statuses.get(&member).and_then(|received| received.vote);
        let highest_vote =
            if rank(&status.vote) > rank(&previous_vote) { status.vote } else { previous_vote };
        statuses.insert(member, Heard { own: status, vote: highest_vote, at_ms: received_at_ms });
    }

    fn known(&self, member: MemberId) -> Known {
        let highest_vote = self.heard().get(&member).and_then(|received| received.vote);
        Known { vote: highest_vote, acked: self.0.parts.acks.of(member) }
    }

    /// Stops this member if `observer` has seen it with a vote or with entries that it no longer
    /// has.
    fn check_own(&self, observer: MemberId, observed: &Known) {
        let status = self.own();
        let has_lost_vote = rank(&observed.vote) > rank(&status.vote);
        let leader = status.vote.map(|vote| vote.leader);
        let has_lost_entries = observed.acked.is_some_and(|acked| {
            let last_index = status.last.map_or(LogIndex(0), |position| position.index);
            leader < Some(acked.vote.leader)
                || (leader == Some(acked.vote.leader) && last_index < acked.last.index)
        });
        let lost_data = if has_lost_vote {
            "a vote that this coordinator cast"
        } else if has_lost_entries {
            "entries that this coordinator acknowledged"
        } else {
            return;
        };
        self.0.parts.fault.set(FatalError::OldCopy { from: observer, what: lost_data });
    }

    /// Handles another member's comparison request. The caller has authenticated the sender.
    pub(crate) fn answer(&self, body: &[u8]) -> Result<Bytes, AnswerError> {
        let unknown_format = || AnswerError::Unknown("a consistency check request".into());
        let request: CompareRpc = unpack(body).ok_or_else(unknown_format)?;
        let Parts { consensus, shared: shared_state, .. } = &self.0.parts;
        // Read before the new status is recorded: the reply must carry only earlier observations.
        let observed_progress = self.known(request.from);
        self.note(request.from, request.own);
        self.check_own(request.from, &request.known);
        if let Some(scan_request) = request.order.filter(ScanRequest::is_sound)
            && consensus.roles().current() == Role::Follows(Some(request.from))
        {
            shared_state.order(scan_request);
        }
        let hashes = shared_state.opinion(request.index);
        let reply = CompareReply {
            opinion: hashes,
            scanned: self.0.scans.latest(),
            own: self.own(),
            known: observed_progress,
        };
        Ok(minicbor::to_vec(&reply).expect("writing to memory does not fail").into())
    }

    async fn ask(
        &self,
        to: MemberId,
        peer: Peer,
        rpc: CompareRpc,
    ) -> Option<(MemberId, CompareReply)> {
        let body = minicbor::to_vec(&rpc).expect("writing to memory does not fail").into();
        let request = Letter {
            to,
            peer,
            lane: Lane::Control,
            question: Question::Compare,
            body,
            deadline: WAIT,
        };
        let send_result = timeout(WAIT, self.0.parts.transport.ask(request)).await.ok()?;
        let reply_bytes = send_result
            .map_err(|error| tracing::debug!(%error, "consistency check request failed"))
            .ok()?;
        let reply: CompareReply = unpack(&reply_bytes).filter(CompareReply::is_sound)?;
        self.note(to, reply.own);
        self.check_own(to, &reply.known);
        Some((to, reply))
    }

    /// Sends one request to every other member, and returns the verdict on their replies.
    async fn round(&self, rotation: &mut Rounds) -> Verdict {
        let Parts { own: own_id, consensus, shared: shared_state, .. } = &self.0.parts;
        let peers = consensus.peers();
        let leader = match consensus.roles().current() {
            Role::Leads(_) => Some(*own_id),
            Role::Follows(leader) => leader,
        };
        let applied_index = *shared_state.index().borrow();
        let other_peers = peers.into_iter().filter(|(id, _)| id != own_id).collect::<Vec<_>>();
        let should_request_scan = leader == Some(*own_id) && !other_peers.is_empty();
        let scan_request = should_request_scan.then(|| {
            let (_, state) = shared_state.state();
            rotation.next(applied_index, state.schema(), &self.0.scans.latest())
        });
        if let Some(scan_request) = scan_request {
            shared_state.order(scan_request);
        }
        let pending_replies = other_peers.into_iter().map(|(id, peer)| {
            let request = CompareRpc {
                from: *own_id,
                index: applied_index,
                order: scan_request,
                own: self.own(),
                known: self.known(id),
            };
            self.ask(id, peer, request)
        });
        let replies: BTreeMap<MemberId, CompareReply> =
            join_all(pending_replies).await.into_iter().flatten().collect();
        let votes = replies.values().map(|reply| reply.own.vote).chain([self.own().vote]);
        self.judge_all(elected(votes.flatten()), &replies)
    }

    /// Compares the state hashes and each recent scan with the replies. Returns the last verdict
    /// other than `Agreed`, if there is one.
    fn judge_all(
        &self,
        leader: Option<MemberId>,
        replies: &BTreeMap<MemberId, CompareReply>,
    ) -> Verdict {
        let mut overall_verdict = self.judge_history(leader, replies);
        for own_scan in self.0.scans.latest() {
            let verdict = self.judge_scan(leader, replies, &own_scan);
            if verdict != Verdict::Agreed {
                overall_verdict = verdict;
            }
        }
        overall_verdict
    }

    fn judge_history(
        &self,
        leader: Option<MemberId>,
        replies: &BTreeMap<MemberId, CompareReply>,
    ) -> Verdict {
        let mut differing_hashes = Vec::new();
        let mut first_difference = None;
        let mut comparisons = BTreeMap::new();
        for (member, reply) in replies {
            let Some(theirs) = reply.opinion else { continue };
            let Some(ours) = self.0.parts.shared.opinion(theirs.index) else { continue };
            if !ours.is_like(&theirs) {
                self.tell_schema(*member, &ours, &theirs);
                continue;
            }
            let comparison = if ours == theirs {
                Held::Same
            } else {
                first_difference.get_or_insert((ours, theirs, *member));
                group_of(&mut differing_hashes, theirs)
            };
            comparisons.insert(*member, comparison);
        }
        let Some((ours, theirs, member)) = first_difference else { return Verdict::Agreed };
        let differing_part = if ours.level != theirs.level {
            "the feature level"
        } else if ours.history != theirs.history {
            "replies and events"
        } else {
            "the digest of the records"
        };
        let description = format!("{differing_part}, compared with coordinator {member}");
        self.conclude(leader, &comparisons, ours.index, description)
    }

    /// Warns once if two members use different hash schemas, since a divergence between them then
    /// goes undetected.
    fn tell_schema(&self, member: MemberId, ours: &StateHashes, theirs: &StateHashes) {
        let ours = ours.schema;
        let theirs = theirs.schema;
        if ours != theirs && !self.0.told_schema.swap(true, Ordering::Relaxed) {
            tracing::warn!(%member, ours, theirs, "these coordinator versions cannot be compared");
        }
    }

    fn judge_scan(
        &self,
        leader: Option<MemberId>,
        replies: &BTreeMap<MemberId, CompareReply>,
        ours: &ScanResult,
    ) -> Verdict {
        let mut differing_scans = Vec::new();
        let mut first_difference = None;
        let mut comparisons = BTreeMap::new();
        for (member, reply) in replies {
            let matching_scan = reply.scanned.iter().find(|scan| scan.order == ours.order);
            let Some(theirs) = matching_scan else { continue };
            let comparison = if ours == theirs {
                self.0.equal.fetch_add(ours.hashes.len() as u64, Ordering::Relaxed);
                Held::Same
            } else {
                first_difference.get_or_insert((theirs, *member));
                group_of(&mut differing_scans, theirs.clone())
            };
            comparisons.insert(*member, comparison);
        }
        let Some((theirs, member)) = first_difference else { return Verdict::Agreed };
        let slices = ours.order.from..ours.order.to;
        let hash_pairs = ours.hashes.iter().zip(&theirs.hashes);
        let differing_slices =
            slices.zip(hash_pairs).filter(|(_, (our_hash, their_hash))| our_hash != their_hash);
        let names: Vec<String> = differing_slices.map(|(slice, _)| slice_name(slice)).collect();
        let description =
            format!("the state ({}), compared with coordinator {member}", names.join(", "));
        self.conclude(leader, &comparisons, ours.order.at, description)
    }

    /// Records and logs a difference, and stops this member if the verdict is `Odd`.
    fn conclude(
        &self,
        leader: Option<MemberId>,
        comparisons: &BTreeMap<MemberId, Held>,
        index: LogIndex,
        description: String,
    ) -> Verdict {
        let Parts { own: own_id, consensus, fault: fatal_error, .. } = &self.0.parts;
        let verdict = judge(*own_id, leader, &consensus.voters(), comparisons);
        self.0.unequal.fetch_add(1, Ordering::Relaxed);
        let difference =
            (format!("at log entry {index}: {description}"), self.0.parts.env.boot_ms());
        *self.0.difference.lock().unwrap_or_else(PoisonError::into_inner) = Some(difference);
        tracing::error!(
            %index,
            what = description,
            held = ?comparisons,
            ?verdict,
            "the states of coordinators differ"
        );
        if verdict == Verdict::Odd {
            fatal_error.set(FatalError::Differs { index, what: description });
        }
        verdict
    }
}

/// The leader according to the highest committed vote that any member reported. Each member's own
/// view is not used: during a leader change, two members might each take the other for the leader.
fn elected(votes: impl Iterator<Item = Vote>) -> Option<MemberId> {
    let winners = votes.filter(|vote| vote.committed).map(|vote| vote.leader);
    winners.max().map(|leader| leader.member)
}

/// Numbers a value that differs from this member's, so that equal values get the same number.
fn group_of<T: PartialEq>(distinct_values: &mut Vec<T>, value: T) -> Held {
    let existing_group = distinct_values.iter().position(|other| *other == value);
    let group = existing_group.unwrap_or_else(|| {
        distinct_values.push(value);
        distinct_values.len() - 1
    });
    Held::Other(group as u64)
}

/// Runs comparison rounds until `stop` is cancelled.
pub(crate) async fn run(checker: ConsistencyChecker, stop: CancellationToken) {
    let mut ticks = interval(PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut rotation = Rounds::default();
    let mut undecided_rounds = 0;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => (),
        }
        let verdict = tokio::select! {
            () = stop.cancelled() => return,
            verdict = checker.round(&mut rotation) => verdict,
        };
        undecided_rounds = if verdict == Verdict::Undecided { undecided_rounds + 1 } else { 0 };
        if undecided_rounds >= UNDECIDED_MAX {
            let index = *checker.0.parts.shared.index().borrow();
            let description = "the leader disagrees, and no third coordinator is reachable".into();
            checker.0.parts.fault.set(FatalError::Differs { index, what: description });
        }
    }
}

/// Hashes the requested slices until `stop` is cancelled.
pub(crate) async fn scan(checker: ConsistencyChecker, stop: CancellationToken) {
    let Parts { shared: shared_state, env, .. } = &checker.0.parts;
    scan::run(shared_state.clone(), Arc::clone(env), checker.0.scans.clone(), stop).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::LeaderId;

    #[test]
    fn two_members_name_the_same_leader_while_the_lead_changes() {
        let uncommitted_vote = |term, member| {
            let leader = LeaderId { term, member: MemberId(member) };
            Vote { leader, committed: false }
        };
        let leader_by =
            |own_vote: Vote, peer_vote: Vote| elected([own_vote, peer_vote].into_iter());
        let old_leader_vote = Vote { committed: true, ..uncommitted_vote(4, 1) };
        let candidate_vote = uncommitted_vote(5, 2);
        let new_leader_vote = Vote { committed: true, ..candidate_vote };
        for (first_vote, second_vote, leader) in [
            (old_leader_vote, old_leader_vote, Some(1)),
            // The candidate has not won yet. One member has seen its vote, or both have.
            (old_leader_vote, candidate_vote, Some(1)),
            (candidate_vote, candidate_vote, None),
            (old_leader_vote, new_leader_vote, Some(2)),
            (candidate_vote, new_leader_vote, Some(2)),
        ] {
            assert_eq!(leader_by(first_vote, second_vote), leader.map(MemberId));
            assert_eq!(leader_by(second_vote, first_vote), leader.map(MemberId));
        }
    }
}
