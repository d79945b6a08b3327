//! The Raft log, snapshot and vote on one coordinator's simulated disk.
//!
//! An entry holds the commands of one batch. A position is an index together with the leader that
//! wrote it. Unlike in textbook Raft, two leaders may be elected in one term, so leaders are
//! ordered by (term, member).

use std::collections::VecDeque;
use std::rc::Rc;
use yard_common::id::{LeaderId, LogIndex, MemberId};
use yard_core::command::{Command, Envelope};
use yard_core::lease::{Membership, MembershipId, PromiseRecord};

/// A placeholder that sorts before every real leader.
pub const NO_LEADER: LeaderId = LeaderId { term: 0, member: MemberId(0) };

/// The identity of a log entry, like Raft's (term, index).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    /// The leader that wrote the entry.
    pub leader: LeaderId,
    /// The log index.
    pub index: u64,
}

/// The position before the first entry.
pub const LOG_START: LogPosition = LogPosition { leader: NO_LEADER, index: 0 };

/// A log entry.
#[derive(Debug)]
pub struct Entry {
    /// The entry's index and leader.
    pub position: LogPosition,
    /// The commands, which are applied in order, all with the entry's index.
    pub commands: Vec<(Envelope, Command)>,
    /// The new membership, if the entry changes it.
    pub membership: Option<Membership>,
}

/// A serialized state, which replaces the log up to an entry.
#[derive(Debug)]
pub struct Snapshot {
    /// The last entry that the state includes.
    pub last_position: LogPosition,
    /// The membership as of that entry.
    pub membership: Membership,
    /// The serialized state.
    pub bytes: Vec<u8>,
}

/// How much of a disk's contents has been flushed.
#[derive(Clone, Copy, Debug)]
pub struct DurableExtent {
    /// The last flushed vote.
    pub vote: LeaderId,
    /// The index of the last flushed entry.
    pub last_index: u64,
    /// The number of flushed lease promises.
    pub promise_count: usize,
}

/// A coordinator's disk, including unflushed writes in the page cache.
#[derive(Debug)]
pub struct Disk {
    /// The coordinator's vote: the greatest (term, member) for which it has voted.
    pub vote: LeaderId,
    /// The entries after the snapshot.
    entries: VecDeque<Rc<Entry>>,
    /// The position of the last compacted entry, just before `entries`.
    compacted_position: LogPosition,
    /// The membership at `compacted_position` and each later one in the log, oldest first. Never
    /// empty.
    memberships: Vec<Membership>,
    /// The latest snapshot.
    pub snapshot: Option<Rc<Snapshot>>,
    /// The lease grantor's promises not to renew a lease.
    pub promises: Vec<PromiseRecord>,
    /// How much of the vote, the entries and the promises is certain to survive a power loss.
    pub durable: DurableExtent,
}

impl Disk {
    /// The disk of a coordinator that starts for the first time.
    #[must_use]
    pub fn new(voters: &[MemberId]) -> Disk {
        let initial_membership = Membership::new(MembershipId(LogIndex(0)), voters.iter().copied());
        Disk {
            vote: NO_LEADER,
            entries: VecDeque::new(),
            compacted_position: LOG_START,
            memberships: vec![initial_membership],
            snapshot: None,
            promises: Vec::new(),
            durable: DurableExtent { vote: NO_LEADER, last_index: 0, promise_count: 0 },
        }
    }

    /// The position of the last entry, which may be in the snapshot.
    #[must_use]
    pub fn last_position(&self) -> LogPosition {
        self.entries.back().map_or(self.compacted_position, |entry| entry.position)
    }

    /// The position of the last entry that was compacted into the snapshot.
    #[must_use]
    pub fn compacted_position(&self) -> LogPosition {
        self.compacted_position
    }

    /// The entry at an index, unless it is compacted or beyond the end of the log.
    #[must_use]
    pub fn entry(&self, index: u64) -> Option<&Rc<Entry>> {
        self.entries.get(index.checked_sub(self.compacted_position.index + 1)? as usize)
    }

    /// The position of the entry at an index. `None` before the last compacted entry, and beyond
    /// the end of the log.
    #[must_use]
    pub fn position(&self, index: u64) -> Option<LogPosition> {
        if index == self.compacted_position.index {
            return Some(self.compacted_position);
        }
        self.entry(index).map(|entry| entry.position)
    }

    /// The latest membership, committed or not.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        self.memberships.last().expect("a disk always has a membership")
    }

    /// Adds an entry at the end.
    pub fn append(&mut self, entry: Rc<Entry>) {
        assert_eq!(entry.position.index, self.last_position().index + 1, "the log has no holes");
        if let Some(membership) = &entry.membership {
            self.memberships.push(membership.clone());
        }
        self.entries.push_back(entry);
    }

    /// Drops every entry after this index.
    pub fn truncate(&mut self, index: u64) {
        let retained_count = index.saturating_sub(self.compacted_position.index) as usize;
        self.entries.truncate(retained_count);
        self.durable.last_index =
            self.durable.last_index.min(index.max(self.compacted_position.index));
        // A membership's id is the index of its log entry.
        while self.memberships.len() > 1 && self.membership().id.0 > LogIndex(index) {
            self.memberships.pop();
        }
    }

    /// Stores a snapshot, and drops the entries that it includes. Drops all entries if the log does
    /// not contain the snapshot's last entry.
    pub fn compact(&mut self, snapshot: Rc<Snapshot>) {
        let last_position = snapshot.last_position;
        let log_matches = self.position(last_position.index) == Some(last_position);
        while self
            .entries
            .front()
            .is_some_and(|entry| !log_matches || entry.position.index <= last_position.index)
        {
            self.entries.pop_front();
        }
        if !log_matches {
            // The log has diverged or is too short, so the snapshot replaces all of it.
            self.memberships.clear();
        }
        self.compacted_position = last_position;
        self.memberships.retain(|membership| membership.id > snapshot.membership.id);
        self.memberships.insert(0, snapshot.membership.clone());
        // A snapshot is renamed into place only after it was flushed.
        self.durable.last_index =
            self.durable.last_index.max(last_position.index).min(self.last_position().index);
        self.snapshot = Some(snapshot);
    }

    /// Simulates a power loss: discards all unflushed writes, except for the first
    /// `surviving_count` unflushed entries.
    pub fn lose_unflushed_writes(&mut self, surviving_count: u64) {
        self.vote = self.durable.vote;
        self.promises.truncate(self.durable.promise_count);
        let last_index = self.last_position().index;
        self.truncate((self.durable.last_index + surviving_count).min(last_index));
        self.durable.last_index = self.last_position().index;
    }
}
