//! A simulated coordinator, or Raft member: its disk, its replica of the state, and its lease
//! grantor.

use crate::clock::{Clock, Micros};
use crate::leader::Leadership;
use crate::log::{Disk, LogPosition, NO_LEADER};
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
    pub start_count: u32,
    /// Whether the process is running.
    pub is_up: bool,
    /// Whether the coordinator is part of the cluster. False before it is added, and after it is
    /// replaced.
    pub is_in_cluster: bool,
    /// The boot clock and the wall clock.
    pub clock: Clock,
    /// The coordinator's estimate of the cluster time.
    pub cluster_clock: ClusterClock,
    /// The Raft log, the snapshot, the vote and the lease promises.
    pub disk: Disk,
    /// When the latest scheduled flush starts, and when it finishes. That flush covers all writes
    /// that arrive before its start.
    pub latest_flush_span_us: (Micros, Micros),
    /// The factor by which flushes are slower than usual.
    pub disk_slowdown_factor: u64,
    /// An injected fault: whether the next flush fails.
    pub should_fail_flush: bool,
    /// The Raft role.
    pub role: Role,
    /// The leader's position in `World::members`, as far as this coordinator knows.
    pub leader_hint: Option<usize>,
    /// When the last message from a leader arrived, or else when the coordinator started.
    pub last_leader_contact_at_us: Micros,
    /// The highest term in any vote response. The next campaign uses a higher one.
    pub highest_seen_term: u64,
    /// The index up to which the log is known to match that of the current leader. Entries beyond
    /// it may come from an earlier leader, and must not be acknowledged to this one.
    pub last_index_matching_leader: u64,
    /// The index of the last entry that is known to be committed.
    pub commit_index: u64,
    /// The last applied entry.
    pub last_applied: LogPosition,
    /// The replica of the state.
    pub state: State,
    /// Renews the nodes' leases, or promises not to.
    pub grantor: LeaseGrantor,
    /// The scheduler's cache.
    pub scheduler_cache: Cache,
}

/// Why a coordinator stops, which decides whether it loses data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopCause {
    /// The process crashes. No written data is lost.
    Crash,
    /// A flush fails, so the process exits. The kernel may have dropped unflushed writes.
    FlushFailure,
    /// The host loses power. Unflushed writes may be lost.
    PowerLoss,
}

/// A coordinator's Raft role.
#[derive(Debug)]
pub enum Role {
    /// Follows the leader, if there is one.
    Follower,
    /// Campaigns, and has the votes of these members.
    Candidate(BTreeSet<MemberId>),
    /// Considers itself the leader, although it may already be deposed.
    Leader(Box<Leadership>),
}

impl Member {
    /// A coordinator that has never run.
    #[must_use]
    pub fn new(id: MemberId, voters: &[MemberId], clock: Clock) -> Member {
        let state = State::default();
        let now_ms = 0;
        let grantor = LeaseGrantor::new(id, state.membership.clone(), LeaseTimes::DEFAULT, now_ms);
        Member {
            id,
            start_count: 0,
            is_up: false,
            is_in_cluster: false,
            clock,
            cluster_clock: ClusterClock::default(),
            disk: Disk::new(voters),
            latest_flush_span_us: (0, 0),
            disk_slowdown_factor: 1,
            should_fail_flush: false,
            role: Role::Follower,
            leader_hint: None,
            last_leader_contact_at_us: 0,
            highest_seen_term: 0,
            last_index_matching_leader: 0,
            commit_index: 0,
            last_applied: LogPosition { leader: NO_LEADER, index: 0 },
            state,
            grantor,
            scheduler_cache: Cache::default(),
        }
    }

    /// The data that only a leader has. `None` unless the coordinator has that role.
    pub fn leadership_mut(&mut self) -> Option<&mut Leadership> {
        match &mut self.role {
            Role::Leader(leadership) => Some(leadership),
            Role::Follower | Role::Candidate(_) => None,
        }
    }

    /// Whether the coordinator has the leader's role, and has applied its own first entry.
    #[must_use]
    pub fn is_active_leader(&self) -> bool {
        matches!(&self.role, Role::Leader(leadership) if leadership.has_started)
    }

    /// The current cluster time, as this coordinator estimates it.
    #[must_use]
    pub fn cluster_now_ms(&self, now_us: Micros) -> u64 {
        self.cluster_clock.now_ms(self.local_now_ms(now_us))
    }

    /// Advances the estimate of the cluster time to at least `cluster_ms`.
    pub fn advance_cluster_clock(&mut self, cluster_ms: u64, now_us: Micros) {
        self.cluster_clock.observe_entry(cluster_ms, self.clock.boot_ms(now_us));
    }

    /// The coordinator's local time: the current reading of its boot clock.
    #[must_use]
    pub fn local_now_ms(&self, now_us: Micros) -> u64 {
        self.clock.boot_ms(now_us)
    }
}
