//! A model of Raft with the guarantees of openraft's default mode. Votes are ordered by (term,
//! member), so two leaders can share a term. Log entries are durable before they are acknowledged,
//! a majority commits them, and the membership changes by joint consensus.
//!
//! The model exists to put the state machine into every situation that real Raft can produce: a
//! failed leader's uncommitted entries are later committed or truncated, a deposed leader keeps
//! running, and a member loses its unflushed writes.
//!
//! The index of a member, such as `member_index`, `leader_index` or `follower_index`, is its
//! position in [`World::members`]. `commit_index`, `match_index` and the like are log indexes.

use crate::clock::US_PER_MS;
use crate::leader::Leadership;
use crate::log::{Disk, Entry, LogPosition, Snapshot};
use crate::member::{Role, StopCause};
use crate::message::{Event, LeaderWork, Message, Party, PendingWrite};
use crate::world::World;
use std::collections::BTreeSet;
use std::rc::Rc;
use yard_common::id::{LeaderId, LogIndex, MemberId};
use yard_core::command::{Actor, ClusterCommand, Command, Envelope};
use yard_core::lease::LeaseGrantor;
use yard_core::lease::{LeaseTimes, Membership, MembershipId};
use yard_core::state::State;

/// The interval between a leader's heartbeats. It is longer than in production, to save events.
pub const HEARTBEAT_INTERVAL_US: u64 = 250 * US_PER_MS;
/// How long a follower must have received nothing from a leader before it may campaign.
const ELECTION_TIMEOUT_US: u64 = 700 * US_PER_MS;
/// The most entries in one message.
const APPEND_ENTRIES_MAX: u64 = 64;
/// A new member counts as caught up once it lags the commit index by fewer entries than this.
const CATCH_UP_LAG_ENTRIES: u64 = 20;

/// The voters, and during joint consensus also the voters that will replace them.
pub type VoterSets = (BTreeSet<MemberId>, Option<BTreeSet<MemberId>>);

impl World {
    /// Starts a member from its snapshot and its log, unless it is already running.
    pub fn start_member(&mut self, member_index: usize) {
        let now_us = self.now_us;
        let member = &mut self.members[member_index];
        if member.is_up {
            return;
        }
        member.is_up = true;
        member.start_count += 1;
        member.role = Role::Follower;
        member.leader_hint = None;
        member.last_leader_contact_at_us = now_us;
        member.last_index_matching_leader = 0;
        member.latest_flush_span_us = (now_us, now_us);
        member.scheduler_cache = Default::default();
        let snapshot = member.disk.snapshot.clone();
        match &snapshot {
            Some(snapshot) => {
                let state = State::from_bytes(&snapshot.bytes);
                member.state = state.expect("a snapshot is readable");
                member.last_applied = snapshot.last_position;
            }
            None => {
                member.state = State::default();
                member.last_applied = crate::log::LOG_START;
            }
        }
        member.commit_index = member.last_applied.index;
        member.cluster_clock = Default::default();
        if snapshot.is_some() {
            member.advance_cluster_clock(member.state.now_ms(), now_us);
        }
        let local_now_ms = member.local_now_ms(now_us);
        let membership = member.state.membership.clone();
        member.grantor =
            LeaseGrantor::new(member.id, membership, LeaseTimes::DEFAULT, local_now_ms);
        member.grantor.load_promises(member.disk.promises.iter().copied());
        member.grantor.on_membership_appended(member.disk.membership().id);
        let leases: Vec<_> = member.state.nodes.iter().map(|(id, node)| (id, node.lease)).collect();
        for (node, lease) in leases {
            member.grantor.on_lease_applied(node, lease);
        }
        if snapshot.is_some() {
            self.record_coverage("coordinator restarted from a snapshot");
        }
        let applied_index = self.members[member_index].commit_index;
        self.write_trace(|_| format!("member {member_index} starts, {applied_index} applied"));
        self.schedule_election_timer(member_index);
    }

    /// Stops a member, without scheduling its restart. After a power loss or a failed flush, the
    /// member may lose unflushed writes.
    pub fn stop_member(&mut self, member_index: usize, cause: StopCause) {
        let member = &self.members[member_index];
        if !member.is_up {
            return;
        }
        let has_uncommitted_entries = member.disk.last_position().index > member.commit_index;
        let unflushed_count = member.disk.last_position().index - member.disk.durable.last_index;
        if matches!(member.role, Role::Leader(_)) && has_uncommitted_entries {
            self.record_coverage("leader lost with uncommitted entries");
        }
        let surviving_entry_count =
            if unflushed_count > 0 { self.rng.below(unflushed_count + 1) } else { 0 };
        let now_us = self.now_us;
        let member = &mut self.members[member_index];
        member.is_up = false;
        member.role = Role::Follower;
        member.leader_hint = None;
        member.should_fail_flush = false;
        match cause {
            StopCause::Crash => {
                // The page cache outlives the process, so no write is lost.
                member.disk.durable.vote = member.disk.vote;
                member.disk.durable.last_index = member.disk.last_position().index;
                member.disk.durable.promise_count = member.disk.promises.len();
            }
            StopCause::FlushFailure | StopCause::PowerLoss => {
                member.disk.lose_unflushed_writes(surviving_entry_count)
            }
        }
        if cause == StopCause::PowerLoss {
            member.clock.reboot(now_us);
        }
        if cause != StopCause::Crash && surviving_entry_count < unflushed_count {
            self.record_coverage("unsynced entries lost");
        }
        self.write_trace(|_| format!("member {member_index} stops: {cause:?}"));
    }

    fn schedule_election_timer(&mut self, member_index: usize) {
        let wait_us = ELECTION_TIMEOUT_US + self.rng.below(ELECTION_TIMEOUT_US);
        let start_count = self.members[member_index].start_count;
        self.schedule_after(wait_us, Event::ElectionTimer { member_index, start_count });
    }

    /// Campaigns if the member has received nothing from a leader for the election timeout.
    pub fn on_election_timer(&mut self, member_index: usize) {
        let member = &self.members[member_index];
        let has_timed_out = self.now_us >= member.last_leader_contact_at_us + ELECTION_TIMEOUT_US;
        if has_timed_out && !matches!(member.role, Role::Leader(_)) {
            self.campaign(member_index);
        }
        self.schedule_election_timer(member_index);
    }

    /// Makes a voter a candidate in a new term. It requests votes once its own vote is durable.
    pub fn campaign(&mut self, member_index: usize) {
        let member = &mut self.members[member_index];
        if !member.is_up || !member.disk.membership().is_voter(member.id) {
            return;
        }
        let vote = LeaderId {
            term: member.disk.vote.term.max(member.highest_seen_term) + 1,
            member: member.id,
        };
        member.disk.vote = vote;
        self.step_down(member_index);
        self.write_trace(|_| format!("member {member_index} campaigns as {vote}"));
        self.members[member_index].role = Role::Candidate(BTreeSet::new());
        self.start_flush(member_index, PendingWrite::Vote { voted_for: vote, reply: None });
    }

    /// Starts a flush of the member's disk. When the flush has finished, `on_disk_flushed` is
    /// called with `write`.
    pub fn start_flush(&mut self, member_index: usize, write: PendingWrite) {
        let flush_duration_us =
            self.rng.log_uniform(200, 6_000) * self.members[member_index].disk_slowdown_factor;
        let member = &mut self.members[member_index];
        let (last_flush_starts_at_us, last_flush_ends_at_us) = member.latest_flush_span_us;
        if self.now_us >= last_flush_starts_at_us {
            // The last flush has already started, so this write needs a new one. The new flush
            // covers all writes that arrive before it starts.
            let starts_at_us = last_flush_ends_at_us.max(self.now_us);
            member.latest_flush_span_us = (starts_at_us, starts_at_us + flush_duration_us);
        }
        let (_, done_at_us) = member.latest_flush_span_us;
        let start_count = member.start_count;
        self.event_queue.schedule_at(
            done_at_us,
            Event::DiskFlushed { member_index, start_count, write: Box::new(write) },
        );
    }

    /// Continues the work that waited for a flush. If the flush failed, stops the member and
    /// schedules its restart.
    pub fn on_disk_flushed(&mut self, member_index: usize, write: PendingWrite) {
        if self.members[member_index].should_fail_flush {
            self.record_coverage("coordinator flush failed");
            return self.take_member_down(member_index, StopCause::FlushFailure);
        }
        let member = &mut self.members[member_index];
        match write {
            PendingWrite::Vote { voted_for: vote, reply } => {
                member.disk.durable.vote = member.disk.durable.vote.max(vote);
                if member.disk.vote != vote {
                    return;
                }
                if let Some((candidate, response)) = reply {
                    self.send(Party::Member(member_index), candidate, response);
                } else if let Role::Candidate(votes) = &mut member.role {
                    // The candidate's vote for itself is durable, so it may request the others'.
                    votes.insert(member.id);
                    let last_position = member.disk.last_position();
                    self.become_leader_if_elected(member_index);
                    let vote_request = Message::VoteRequest { candidate: vote, last_position };
                    self.broadcast_to_members(member_index, &vote_request);
                }
            }
            PendingWrite::Log { last_position: flushed_position } => {
                if member.disk.position(flushed_position.index) != Some(flushed_position) {
                    return;
                }
                let durable = &mut member.disk.durable;
                durable.last_index = durable.last_index.max(flushed_position.index);
                match &member.role {
                    Role::Leader(_) => self.advance_commit(member_index),
                    Role::Follower | Role::Candidate(_) => {
                        self.acknowledge_entries(member_index, flushed_position.index)
                    }
                }
            }
            PendingWrite::Promise { promise_count, pending_promise } => {
                member.disk.durable.promise_count =
                    member.disk.durable.promise_count.max(promise_count);
                let _ = member.grantor.confirm_durable(pending_promise);
            }
        }
    }

    /// Acknowledges entries to the leader: up to `index`, but only those that are durable and known
    /// to match the leader's log.
    fn acknowledge_entries(&mut self, member_index: usize, index: u64) {
        let member = &self.members[member_index];
        // `on_install_snapshot` passes the last applied index. That may be ahead of the durable
        // log, since a follower can apply committed entries before its own disk has them.
        let index =
            index.min(member.last_index_matching_leader).min(member.disk.durable.last_index);
        let vote = member.disk.vote;
        let known_leader = member.leader_hint;
        if let Some(leader_index) =
            known_leader.filter(|leader_index| self.members[*leader_index].id == vote.member)
        {
            let response =
                Message::AppendResponse { leader: vote, is_success: true, index, voted_for: vote };
            self.send(Party::Member(member_index), Party::Member(leader_index), response);
        }
    }

    /// Sends a message to all other members that currently belong to the cluster.
    pub fn broadcast_to_members(&mut self, member_index: usize, message: &Message) {
        for peer_index in 0..self.members.len() {
            if peer_index != member_index && self.members[peer_index].is_in_cluster {
                self.send(Party::Member(member_index), Party::Member(peer_index), message.clone());
            }
        }
    }

    /// Grants or refuses a candidate's request for a vote. A granted vote is sent once it is
    /// durable.
    pub fn on_vote_request(
        &mut self,
        member_index: usize,
        from: Party,
        candidate: LeaderId,
        candidate_position: LogPosition,
    ) {
        let now_us = self.now_us;
        let member = &mut self.members[member_index];
        let current_vote = member.disk.vote;
        let has_live_leader = member.leader_hint.is_some()
            && now_us < member.last_leader_contact_at_us + ELECTION_TIMEOUT_US;
        let sticks_to_leader = has_live_leader
            && candidate.term > current_vote.term
            && !self.scenario.allows_disruptive_elections;
        let is_granted = candidate > current_vote
            && candidate_position >= member.disk.last_position()
            && !sticks_to_leader;
        if !is_granted {
            let own_position = member.disk.last_position();
            self.write_trace(|_| {
                format!(
                    "member {member_index} does not vote for {candidate}: {candidate_position:?}, \
                     {own_position:?}, {current_vote} {has_live_leader}"
                )
            });
            let response =
                Message::VoteResponse { candidate, is_granted: false, voted_for: current_vote };
            return self.send(Party::Member(member_index), from, response);
        }
        member.disk.vote = candidate;
        member.last_index_matching_leader = 0;
        if candidate.term == current_vote.term {
            self.record_coverage("vote moved within a term");
        }
        self.step_down(member_index);
        let response = Message::VoteResponse { candidate, is_granted: true, voted_for: candidate };
        self.start_flush(
            member_index,
            PendingWrite::Vote { voted_for: candidate, reply: Some((from, response)) },
        );
    }

    /// Counts a vote if it was granted for the member's current campaign.
    pub fn on_vote_response(
        &mut self,
        member_index: usize,
        voter_index: usize,
        candidate: LeaderId,
        is_granted: bool,
    ) {
        let voter_id = self.members[voter_index].id;
        let member = &mut self.members[member_index];
        if member.disk.vote != candidate || !is_granted {
            return;
        }
        if let Role::Candidate(votes) = &mut member.role {
            votes.insert(voter_id);
            self.become_leader_if_elected(member_index);
        }
    }

    /// Whether a coordinator could obtain a read index: it has the leader's role, and the voters
    /// that have not voted for a later leader form a majority.
    pub fn can_confirm_leadership(&self, member_index: usize) -> bool {
        let member = &self.members[member_index];
        let Role::Leader(leadership) = &member.role else { return false };
        let accepts_leader = |id| {
            self.members.iter().any(|voter| voter.id == id && voter.disk.vote <= leadership.id)
        };
        member.disk.membership().is_majority(accepts_leader)
    }

    /// Makes a candidate the leader if a majority has voted for it.
    fn become_leader_if_elected(&mut self, member_index: usize) {
        let member = &self.members[member_index];
        let Role::Candidate(votes) = &member.role else { return };
        if !member.disk.membership().is_majority(|id| votes.contains(&id)) {
            return;
        }
        let leader_id = member.disk.vote;
        let next_index = member.disk.last_position().index + 1;
        let has_rival = self.members.iter().any(|other| match &other.role {
            Role::Leader(leadership) => other.is_up && leadership.id.term == leader_id.term,
            Role::Follower | Role::Candidate(_) => false,
        });
        if has_rival {
            self.record_coverage("two leaders in one term");
        }
        self.stats.elections_won += 1;
        self.maybe_start_rival_election(member_index);
        self.write_trace(|_| format!("member {member_index} leads as {leader_id}"));
        let member_count = self.members.len();
        let member = &mut self.members[member_index];
        member.role = Role::Leader(Box::new(Leadership::new(leader_id, next_index, member_count)));
        member.leader_hint = Some(member_index);
        let leader_started = Command::Cluster(ClusterCommand::LeaderStarted);
        let envelope = self.build_envelope(member_index, leader_id, Actor::Leader, None);
        self.append_entry(member_index, vec![(envelope, leader_started)], None);
        let heartbeat = Event::LeaderTimer {
            member_index,
            start_count: self.members[member_index].start_count,
            leader: leader_id,
            work: LeaderWork::Heartbeat,
        };
        self.schedule_after(HEARTBEAT_INTERVAL_US, heartbeat);
    }

    /// Makes a member a follower. A leader sometimes forwards the commands that it has not proposed
    /// yet, stamped with its old leader id.
    pub fn step_down(&mut self, member_index: usize) {
        let previous_role = std::mem::replace(&mut self.members[member_index].role, Role::Follower);
        let Role::Leader(mut leadership) = previous_role else { return };
        self.write_trace(|_| format!("member {member_index} steps down"));
        self.members[member_index].leader_hint = None;
        let proposals: Vec<_> = leadership.queued_proposals.drain(..).collect();
        if !proposals.is_empty() && self.rng.chance_permille(500) {
            let stamped_commands = proposals.into_iter().map(|proposal| {
                let envelope = self.build_envelope(
                    member_index,
                    leadership.id,
                    proposal.actor,
                    proposal.request_id,
                );
                (envelope, proposal.command)
            });
            self.forward_commands(member_index, stamped_commands.collect());
        }
    }

    /// Forwards a deposed leader's commands to all other members, since any of them may lead now.
    fn forward_commands(&mut self, member_index: usize, commands: Vec<(Envelope, Command)>) {
        self.broadcast_to_members(member_index, &Message::ForwardedCommands { commands });
    }

    /// Appends an entry to a leader's log, starts to replicate it, and returns its index. With
    /// `voter_sets`, the entry also changes the membership.
    pub fn append_entry(
        &mut self,
        member_index: usize,
        commands: Vec<(Envelope, Command)>,
        voter_sets: Option<VoterSets>,
    ) -> u64 {
        let Role::Leader(leadership) = &self.members[member_index].role else {
            unreachable!("only leaders append")
        };
        let leader_id = leadership.id;
        // The invariants check only the timestamps that the newest leader assigns. A deposed leader
        // cannot commit its new entries, and forwarded commands keep their old timestamps.
        let is_deposed = self
            .members
            .iter()
            .any(|member| matches!(&member.role, Role::Leader(other) if other.id > leader_id));
        if let Some((envelope, _)) = commands.first()
            && envelope.leader == leader_id
            && !is_deposed
        {
            self.observe_stamp(envelope.stamp.cluster_ms);
        }
        let member = &mut self.members[member_index];
        let index = member.disk.last_position().index + 1;
        let membership_id = MembershipId(LogIndex(index));
        let membership = voter_sets.map(|(voters, new_voters)| Membership {
            id: membership_id,
            voters,
            new_voters,
        });
        let position = LogPosition { leader: leader_id, index };
        let changes_membership = membership.is_some();
        member.disk.append(Rc::new(Entry { position, commands, membership }));
        if changes_membership {
            member.grantor.on_membership_appended(membership_id);
        }
        self.start_flush(member_index, PendingWrite::Log { last_position: position });
        self.replicate_to_all(member_index);
        index
    }

    /// Sends new entries to all followers.
    pub fn replicate_to_all(&mut self, member_index: usize) {
        let is_heartbeat = false;
        for follower_index in 0..self.members.len() {
            if follower_index != member_index && self.members[follower_index].is_in_cluster {
                self.replicate_to(member_index, follower_index, is_heartbeat);
            }
        }
    }

    /// Sends a follower its next entries, or a snapshot if they were compacted. With
    /// `is_heartbeat`, sends a message even if there are no new entries.
    pub fn replicate_to(&mut self, member_index: usize, follower_index: usize, is_heartbeat: bool) {
        let member = &mut self.members[member_index];
        let last_index = member.disk.last_position().index;
        let commit_index = member.commit_index;
        let compacted = member.disk.compacted_position();
        let Role::Leader(leadership) = &mut member.role else { return };
        let leader = leadership.id;
        let progress = &mut leadership.follower_progress[follower_index];
        if is_heartbeat && progress.next_index > progress.match_index + 1 && !progress.has_responded
        {
            // The follower has not responded since the last heartbeat, so the entries in flight are
            // presumed lost.
            progress.next_index = progress.match_index + 1;
        }
        progress.has_responded &= !is_heartbeat;
        if progress.next_index <= compacted.index {
            let snapshot = member.disk.snapshot.clone().expect("a compacted log has a snapshot");
            progress.next_index = snapshot.last_position.index + 1;
            let install = Message::InstallSnapshot { leader, snapshot, commit_index };
            self.record_coverage("snapshot sent to a lagging coordinator");
            return self.send(Party::Member(member_index), Party::Member(follower_index), install);
        }
        if progress.next_index > last_index && !is_heartbeat {
            return;
        }
        let first_index = progress.next_index;
        let last_sent_index = last_index.min(first_index + APPEND_ENTRIES_MAX - 1);
        progress.next_index = last_sent_index + 1;
        let previous_position =
            member.disk.position(first_index - 1).expect("the next index is within the log");
        let entries = (first_index..=last_sent_index)
            .filter_map(|index| member.disk.entry(index).cloned())
            .collect();
        let append = Message::AppendEntries { leader, previous_position, entries, commit_index };
        self.send(Party::Member(member_index), Party::Member(follower_index), append);
    }

    /// Accepts a message from `leader` and follows that leader from now on, unless the member has
    /// voted for a higher one. Returns whether the message is accepted.
    fn try_follow_leader(&mut self, member_index: usize, leader: LeaderId) -> bool {
        let now_us = self.now_us;
        let current_vote = self.members[member_index].disk.vote;
        if leader < current_vote {
            return false;
        }
        let leader_index = self.members.iter().position(|member| member.id == leader.member);
        if leader > current_vote || !matches!(self.members[member_index].role, Role::Follower) {
            self.members[member_index].disk.vote = leader;
            self.step_down(member_index);
            self.members[member_index].role = Role::Follower;
            self.members[member_index].last_index_matching_leader = 0;
            self.start_flush(member_index, PendingWrite::Vote { voted_for: leader, reply: None });
        }
        let member = &mut self.members[member_index];
        member.leader_hint = leader_index;
        member.last_leader_contact_at_us = now_us;
        true
    }

    /// Handles a leader's `AppendEntries`: replaces conflicting entries, acknowledges the new ones
    /// once they are durable, and applies the committed ones.
    pub fn on_append_entries(
        &mut self,
        member_index: usize,
        from: Party,
        leader: LeaderId,
        previous_position: LogPosition,
        entries: &[Rc<Entry>],
        leader_commit_index: u64,
    ) {
        let refusal = |vote, index| Message::AppendResponse {
            leader,
            is_success: false,
            index,
            voted_for: vote,
        };
        if !self.try_follow_leader(member_index, leader) {
            let vote = self.members[member_index].disk.vote;
            return self.send(Party::Member(member_index), from, refusal(vote, 0));
        }
        let member = &mut self.members[member_index];
        let compacted_index = member.disk.compacted_position().index;
        if previous_position.index >= compacted_index
            && member.disk.position(previous_position.index) != Some(previous_position)
        {
            let index =
                member.disk.last_position().index.min(previous_position.index.saturating_sub(1));
            let vote = member.disk.vote;
            return self.send(Party::Member(member_index), from, refusal(vote, index));
        }
        let mut matched_index = previous_position.index.max(compacted_index);
        let mut has_truncated = false;
        let mut has_appended = false;
        for entry in entries.iter().filter(|entry| entry.position.index > compacted_index) {
            let index = entry.position.index;
            matched_index = index;
            if member.disk.position(index) == Some(entry.position) {
                continue;
            }
            if index <= member.disk.last_position().index {
                assert!(index > member.commit_index, "entry {index} is committed and must stay");
                member.disk.truncate(index - 1);
                has_truncated = true;
            }
            member.disk.append(Rc::clone(entry));
            has_appended = true;
        }
        if has_truncated || has_appended {
            let membership_id = member.disk.membership().id;
            member.grantor.on_membership_appended(membership_id);
        }
        let is_durable = member.disk.durable.last_index >= matched_index;
        member.last_index_matching_leader = member.last_index_matching_leader.max(matched_index);
        member.commit_index = member.commit_index.max(leader_commit_index.min(matched_index));
        if has_truncated {
            self.record_coverage("uncommitted entries of a lost leader truncated");
        }
        if is_durable {
            self.acknowledge_entries(member_index, matched_index);
        } else {
            let disk = &self.members[member_index].disk;
            let position = disk.position(matched_index).expect("the log has the matched entry");
            self.start_flush(member_index, PendingWrite::Log { last_position: position });
        }
        self.apply_committed(member_index);
    }

    /// Handles a leader's `InstallSnapshot`: replaces the member's state if the snapshot is newer.
    pub fn on_install_snapshot(
        &mut self,
        member_index: usize,
        leader: LeaderId,
        snapshot: &Rc<Snapshot>,
    ) {
        if !self.try_follow_leader(member_index, leader) {
            return;
        }
        let now_us = self.now_us;
        let member = &mut self.members[member_index];
        if snapshot.last_position.index > member.last_applied.index {
            member.disk.compact(Rc::clone(snapshot));
            let state = State::from_bytes(&snapshot.bytes).expect("a snapshot is readable");
            member.state = state;
            member.last_applied = snapshot.last_position;
            member.advance_cluster_clock(member.state.now_ms(), now_us);
            member.last_index_matching_leader =
                member.last_index_matching_leader.max(snapshot.last_position.index);
            member.commit_index = member.commit_index.max(snapshot.last_position.index);
            member.scheduler_cache = Default::default();
            member.grantor.on_membership_appended(member.disk.membership().id);
            let local_now_ms = member.local_now_ms(now_us);
            member.grantor.on_membership_applied(member.state.membership.clone(), local_now_ms);
            for (id, node) in member.state.nodes.iter() {
                member.grantor.on_lease_applied(id, node.lease);
            }
            self.record_coverage("snapshot installed");
            self.observe_member_state(member_index);
        }
        let index = self.members[member_index].last_applied.index;
        self.acknowledge_entries(member_index, index);
    }

    /// Handles a follower's response. `index` is its last matching entry if `is_success`, and
    /// otherwise the last entry that may match. A higher `vote` deposes the leader.
    pub fn on_append_response(
        &mut self,
        member_index: usize,
        follower_index: usize,
        is_success: bool,
        index: u64,
        vote: LeaderId,
    ) {
        let member = &mut self.members[member_index];
        let Role::Leader(leadership) = &mut member.role else { return };
        if vote > leadership.id {
            member.disk.vote = member.disk.vote.max(vote);
            return self.step_down(member_index);
        }
        let progress = &mut leadership.follower_progress[follower_index];
        progress.has_responded = true;
        if is_success {
            progress.match_index = progress.match_index.max(index);
            progress.next_index = progress.next_index.max(index + 1);
            self.advance_commit(member_index);
        } else {
            progress.next_index = (index + 1).max(progress.match_index + 1);
        }
        let is_heartbeat = false;
        self.replicate_to(member_index, follower_index, is_heartbeat);
    }

    /// Commits up to the last entry that is durable on a majority, provided that this leader wrote
    /// that entry. Counting replicas of an earlier leader's entry is unsafe (Raft, section 5.4.2).
    fn advance_commit(&mut self, member_index: usize) {
        let member = &self.members[member_index];
        let Role::Leader(leadership) = &member.role else { return };
        let durable_index_of = |id: MemberId| {
            let voter_index = self.members.iter().position(|voter| voter.id == id)?;
            if voter_index == member_index {
                Some(member.disk.durable.last_index)
            } else {
                Some(leadership.follower_progress[voter_index].match_index)
            }
        };
        let Some(majority_index) =
            member.disk.membership().value_reached_by_majority(durable_index_of)
        else {
            return;
        };
        let position = member.disk.position(majority_index);
        let is_own_entry = position.is_some_and(|position| position.leader == leadership.id);
        if is_own_entry && majority_index > member.commit_index {
            self.members[member_index].commit_index = majority_index;
            self.apply_committed(member_index);
            self.advance_membership_change(member_index);
        }
    }

    /// Takes the next step of a membership change, once the latest membership is committed.
    fn advance_membership_change(&mut self, member_index: usize) {
        let member = &self.members[member_index];
        let Role::Leader(leadership) = &member.role else { return };
        let leader_id = leadership.id;
        let membership = member.disk.membership().clone();
        let MembershipId(LogIndex(membership_log_index)) = membership.id;
        // A new leader proposes nothing until it has applied its first entry, `LeaderStarted`.
        if membership_log_index > member.commit_index || !leadership.has_started {
            return;
        }
        let voter_sets = match &membership.new_voters {
            // The joint membership is committed, so the new voters take over alone.
            Some(new_voters) => Some((new_voters.clone(), None)),
            None => {
                if !membership.is_voter(member.id) {
                    self.step_down(member_index);
                }
                self.advance_addition_or_replacement(member_index, &membership)
            }
        };
        if let Some((voters, new_voters)) = voter_sets {
            let set_voters = ClusterCommand::SetVoters {
                voters: voters.clone(),
                new_voters: new_voters.clone(),
            };
            let envelope = self.build_envelope(member_index, leader_id, Actor::Leader, None);
            let command = Command::Cluster(set_voters);
            self.append_entry(member_index, vec![(envelope, command)], Some((voters, new_voters)));
        }
    }

    /// Advances the pending addition or replacement of a member. Returns the joint membership to
    /// propose once the new member has caught up. After the change, stops the replaced member.
    fn advance_addition_or_replacement(
        &mut self,
        member_index: usize,
        membership: &Membership,
    ) -> Option<VoterSets> {
        let (new_member_index, old_member_index) = self.pending_member_change?;
        let new_id = self.members[new_member_index].id;
        let old_id = old_member_index.map(|old_member_index| self.members[old_member_index].id);
        if membership.is_voter(new_id) && old_id.is_none_or(|old_id| !membership.is_voter(old_id)) {
            self.pending_member_change = None;
            let Some(old_member_index) = old_member_index else {
                self.record_coverage("cluster grew");
                return None;
            };
            self.stop_member(old_member_index, StopCause::Crash);
            self.members[old_member_index].is_in_cluster = false;
            self.record_coverage("coordinator replaced");
            return None;
        }
        let member = &self.members[member_index];
        let Role::Leader(leadership) = &member.role else { return None };
        let is_caught_up = leadership.follower_progress[new_member_index].match_index
            + CATCH_UP_LAG_ENTRIES
            > member.commit_index;
        // In this model, a leader does not replace itself: the change waits for another leader.
        if !is_caught_up || old_member_index == Some(member_index) {
            return None;
        }
        let mut new_voters = membership.voters.clone();
        new_voters.retain(|id| Some(*id) != old_id);
        new_voters.insert(new_id);
        Some((membership.voters.clone(), Some(new_voters)))
    }

    /// Writes a snapshot of a member's state, and compacts its log up to that point.
    pub fn take_snapshot(&mut self, member_index: usize) {
        let member = &mut self.members[member_index];
        if !member.is_up || member.last_applied.index == member.disk.compacted_position().index {
            return;
        }
        let bytes = member.state.to_bytes();
        let membership = member.state.membership.clone();
        if membership.voters.is_empty() {
            return;
        }
        let snapshot = Rc::new(Snapshot { last_position: member.last_applied, membership, bytes });
        member.disk.compact(snapshot);
        self.stats.snapshots_taken += 1;
    }

    /// Applies the entries that are committed, and takes a snapshot whenever one is due.
    pub fn apply_committed(&mut self, member_index: usize) {
        loop {
            let member = &self.members[member_index];
            let next_index = member.last_applied.index + 1;
            if next_index > member.commit_index || self.violation.is_some() {
                return;
            }
            let entry =
                member.disk.entry(next_index).map(Rc::clone).expect("committed entries are kept");
            self.apply_entry(member_index, &entry);
            let member = &self.members[member_index];
            if member.last_applied.index - member.disk.compacted_position().index
                >= self.scenario.snapshot_interval_entries
            {
                self.take_snapshot(member_index);
            }
        }
    }

    /// Whether the log still has the command that initializes the cluster.
    #[must_use]
    pub fn log_has_initialize_command(disk: &Disk) -> bool {
        let first_index = disk.compacted_position().index + 1;
        let entries =
            (first_index..=disk.last_position().index).filter_map(|index| disk.entry(index));
        let mut commands = entries.flat_map(|entry| &entry.commands);
        commands.any(|(_, command)| {
            matches!(command, Command::Cluster(ClusterCommand::Initialize { .. }))
        })
    }
}

#[cfg(test)]
mod tests;
