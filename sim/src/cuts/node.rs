//! A machine of a trial: its lease, its terms, and ranks that run until their deadline.

use crate::clock::{Clock, MS, Us};
use yard_common::id::{LeaseId, NodeId};
use yard_common::limits::LEASE_MS;
use yard_core::agent::Lease;
use yard_core::job::Isolation;
use yard_core::lease::LeaseHolder;
use yard_core::lease::{LeaseTimes, Poll, Terms};

/// What a kill may take.
const KILL_US: Us = 200 * MS;

/// The ranks of one job.
pub(super) struct Ranks {
    pub(super) isolation: Isolation,
    /// When the last of them was dead.
    pub(super) dead_us: Option<Us>,
}

impl Ranks {
    pub(super) fn extra_ms(&self) -> u64 {
        self.isolation.extra_ms(LEASE_MS)
    }
}

pub(super) struct Node {
    pub(super) clock: Clock,
    /// None while it has no agent.
    pub(super) holder: Option<LeaseHolder>,
    pub(super) poll: Option<Poll>,
    /// What is on its disk.
    pub(super) lease_id: LeaseId,
    pub(super) terms: Option<Terms>,
    /// What its shims read; none: no renewal was answered, so nothing has started.
    lease: Option<Lease>,
    pub(super) ranks: Vec<Ranks>,
    /// When it was given up for the first time.
    pub(super) lost_us: Option<Us>,
}

impl Node {
    pub(super) fn new(clock: Clock, work: &[Isolation]) -> Node {
        let ranks = work.iter().map(|&isolation| Ranks { isolation, dead_us: None }).collect();
        let lease_id = LeaseId(1);
        Node {
            clock,
            holder: None,
            poll: None,
            lease_id,
            terms: None,
            lease: None,
            ranks,
            lost_us: None,
        }
    }

    /// An agent starts with what is on the disk.
    pub(super) fn start_agent(&mut self, id: NodeId) {
        let mut holder = LeaseHolder::new(id, self.lease_id, LeaseTimes::DEFAULT);
        self.terms.iter().for_each(|terms| holder.on_terms(terms));
        (self.holder, self.poll) = (Some(holder), None);
    }

    /// Hands the deadlines to the shims. Ranks start with their first terms, as a desired set
    /// follows those.
    pub(super) fn publish(&mut self) {
        let Some(new) = self.holder.as_ref().map(LeaseHolder::deadlines) else { return };
        let lease = self.lease.map_or(new, |old| new.after(old));
        self.lease = Some(lease).filter(|lease| lease.strict_ms > 0 && self.terms.is_some());
    }

    /// Ranks that may still run.
    pub(super) fn running(&self, now_us: Us) -> impl Iterator<Item = &Ranks> {
        let runs = move |ranks: &&Ranks| ranks.dead_us.is_none_or(|dead_us| dead_us > now_us);
        self.ranks.iter().filter(|_| self.lease.is_some()).filter(runs)
    }

    /// Ends ranks whose stop signal was due. They heed nothing but the kill.
    pub(super) fn look_at_deadlines(&mut self, now_us: Us) {
        let Some(lease) = self.lease else { return };
        for ranks in self.ranks.iter_mut().filter(|ranks| ranks.dead_us.is_none()) {
            let class = ranks.isolation.class;
            let extra_ms = ranks.extra_ms();
            if self.clock.now_ms(now_us) >= lease.signal_ms(class, extra_ms, u64::MAX) {
                ranks.dead_us =
                    Some(self.clock.moment(lease.deadline_ms(class, extra_ms)) + KILL_US);
            }
        }
    }

    /// Whatever runs ends now.
    pub(super) fn end_ranks(&mut self, now_us: Us) {
        for ranks in &mut self.ranks {
            ranks.dead_us = Some(ranks.dead_us.map_or(now_us, |dead_us| dead_us.min(now_us)));
        }
    }
}
