//! A simulated coordinator, or Raft member: its disk, its replica of the state, and its lease
//! grantor.

use crate::clock::{Clock, Us};
use crate::leader::Lead;
use crate::log::{Disk, NOBODY, Position};
use std::collections::BTreeSet;
use yard_common::id::MemberId;
use yard_core::clock::ClusterClock;
use yard_core::lease::LeaseGrantor;
use yard_core::lease::LeaseTimes;
use yard_core::state::State;
use yard_scheduler::Cache;

/// One coordinator, which may be up or down.
#[derive(Debug)]
pub struct Member {
    /// The member id, which is never reused.
    pub id: MemberId,
    /// How often the coordinator has started. Events for an earlier process are ignored.
    pub life: u32,
    /// Whether the process is running.
    pub up: bool,
    /// Whether the coordinator is part of the cluster. False for a spare, and after its
    /// replacement.
    pub enrolled: bool,
    /// The boot clock and the wall clock.
    pub clock: Clock,
    /// The coordinator's estimate of the cluster time.
    pub time: ClusterClock,
    /// The Raft log, the snapshot, the vote and the lease promises.
    pub disk: Disk,
    /// When the latest scheduled flush starts, and when it finishes. Writes that arrive before its
    /// start share it.
    pub disk_busy_us: (Us, Us),
    /// The factor by which flushes are slower than usual.
    pub disk_factor: u64,
    /// An injected fault: whether the next flush fails.
    pub disk_fails: bool,
    /// The Raft role.
    pub role: Role,
    /// The index of the leader, as far as this coordinator knows.
    pub hint: Option<usize>,
    /// When the last message from a leader arrived, or else when the coordinator started.
    pub heard_us: Us,
    /// The highest term in any vote response. The next campaign uses a higher one.
    pub term_seen: u64,
    /// The index up to which the log is known to match that of the current leader. Entries beyond
    /// it may come from an earlier leader, and must not be acknowledged to this one.
    pub agreed: u64,
    /// The index of the last entry that is known to be committed.
    pub commit: u64,
    /// The last applied entry.
    pub applied: Position,
    /// The replica of the state.
    pub state: State,
    /// Renews the nodes' leases, or promises not to.
    pub grantor: LeaseGrantor,
    /// The scheduler's cache.
    pub cache: Cache,
}

/// Why a coordinator stops, which decides whether it loses data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The process crashes. No written data is lost.
    Crash,
    /// A flush fails, so the process exits. The kernel may have dropped unflushed writes.
    Disk,
    /// The host loses power. Unflushed writes may be lost.
    Power,
}

/// A coordinator's Raft role.
#[derive(Debug)]
pub enum Role {
    /// Follows the leader, if there is one.
    Follower,
    /// Campaigns, and has the votes of these members.
    Candidate(BTreeSet<MemberId>),
    /// Considers itself the leader, although it may already be deposed.
    Leader(Box<Lead>),
}

impl Member {
    /// A coordinator that has never run.
    #[must_use]
    pub fn new(id: MemberId, voters: &[MemberId], clock: Clock) -> Member {
        let state = State::default();
        let grantor = LeaseGrantor::new(id, state.membership.clone(), LeaseTimes::DEFAULT, 0);
        Member {
            id,
            life: 0,
            up: false,
            enrolled: false,
            clock,
            time: ClusterClock::default(),
            disk: Disk::new(voters),
            disk_busy_us: (0, 0),
            disk_factor: 1,
            disk_fails: false,
            role: Role::Follower,
            hint: None,
            heard_us: 0,
            term_seen: 0,
            agreed: 0,
            commit: 0,
            applied: Position { leader: NOBODY, index: 0 },
            state,
            grantor,
            cache: Cache::default(),
        }
    }

    /// The leader's state, if the coordinator has that role.
    pub fn lead(&mut self) -> Option<&mut Lead> {
        match &mut self.role {
            Role::Leader(leadership) => Some(leadership),
            Role::Follower | Role::Candidate(_) => None,
        }
    }

    /// Whether the coordinator has the leader's role, and has applied its own first entry.
    #[must_use]
    pub fn leads(&self) -> bool {
        matches!(&self.role, Role::Leader(leadership) if leadership.started)
    }

    /// The current cluster time, as this coordinator estimates it.
    #[must_use]
    pub fn cluster_ms(&self, now_us: Us) -> u64 {
        self.time.now_ms(self.local_ms(now_us))
    }

    /// Advances the estimate of the cluster time to at least `cluster_ms`.
    pub fn hear_time(&mut self, cluster_ms: u64, now_us: Us) {
        self.time.hear(cluster_ms, self.clock.now_ms(now_us));
    }

    /// The current reading of the boot clock.
    #[must_use]
    pub fn local_ms(&self, now_us: Us) -> u64 {
        self.clock.now_ms(now_us)
    }
}
