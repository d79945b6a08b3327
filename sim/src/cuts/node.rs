//! A node of a trial: its lease, its arbiter terms, and ranks that run until their kill deadline.

use crate::clock::{Clock, MS, Us};
use yard_common::id::{LeaseId, NodeId};
use yard_common::limits::LEASE_MS;
use yard_core::agent::Lease;
use yard_core::job::Isolation;
use yard_core::lease::LeaseHolder;
use yard_core::lease::{LeaseTimes, Poll, Terms};

/// The longest time that a kill takes.
const KILL_US: Us = 200 * MS;

/// The ranks of one job.
pub(super) struct Ranks {
    pub(super) isolation: Isolation,
    /// When the last rank is dead. May be in the future, once the stop signal has been sent.
    pub(super) dead_us: Option<Us>,
}

impl Ranks {
    /// The time by which the job's own lease exceeds the default lease.
    pub(super) fn extra_ms(&self) -> u64 {
        self.isolation.extra_ms(LEASE_MS)
    }
}

pub(super) struct Node {
    pub(super) clock: Clock,
    /// `None` while the agent is down.
    pub(super) holder: Option<LeaseHolder>,
    pub(super) poll: Option<Poll>,
    /// The current lease. It survives an agent restart, as on a disk.
    pub(super) lease_id: LeaseId,
    /// The arbiter set, and the node's own promises as an arbiter. They survive an agent restart
    /// too.
    pub(super) terms: Option<Terms>,
    /// The deadlines that the shims read. `None` until the node has its first lease and terms; no
    /// rank runs before then.
    lease: Option<Lease>,
    pub(super) ranks: Vec<Ranks>,
    /// When the node was first marked `Lost`.
    pub(super) lost_us: Option<Us>,
}

impl Node {
    /// A node without an agent, which has one job for each of `isolations`.
    pub(super) fn new(clock: Clock, isolations: &[Isolation]) -> Node {
        let ranks =
            isolations.iter().map(|&isolation| Ranks { isolation, dead_us: None }).collect();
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

    /// Starts an agent from the stored lease id and terms.
    pub(super) fn start_agent(&mut self, id: NodeId) {
        let mut holder = LeaseHolder::new(id, self.lease_id, LeaseTimes::DEFAULT);
        self.terms.iter().for_each(|terms| holder.on_terms(terms));
        self.holder = Some(holder);
        self.poll = None;
    }

    /// Publishes the lease holder's deadlines to the shims. Ranks start only once the node has
    /// terms, because a real agent receives its terms before its desired set.
    pub(super) fn publish(&mut self) {
        let Some(new_deadlines) = self.holder.as_ref().map(LeaseHolder::deadlines) else { return };
        let deadlines =
            self.lease.map_or(new_deadlines, |old_deadlines| new_deadlines.after(old_deadlines));
        self.lease =
            Some(deadlines).filter(|deadlines| deadlines.strict_ms > 0 && self.terms.is_some());
    }

    /// The ranks that have started, and are not dead at `now_us`.
    pub(super) fn running(&self, now_us: Us) -> impl Iterator<Item = &Ranks> {
        let is_alive =
            move |ranks: &&Ranks| ranks.dead_us.is_none_or(|dead_at_us| dead_at_us > now_us);
        self.ranks.iter().filter(|_| self.lease.is_some()).filter(is_alive)
    }

    /// Sets the time of death of ranks whose stop signal is due. They ignore the signal, and die
    /// only by the kill at their deadline.
    pub(super) fn look_at_deadlines(&mut self, now_us: Us) {
        let Some(deadlines) = self.lease else { return };
        for ranks in self.ranks.iter_mut().filter(|ranks| ranks.dead_us.is_none()) {
            let class = ranks.isolation.class;
            let extra_ms = ranks.extra_ms();
            let grace_ms = u64::MAX;
            if self.clock.now_ms(now_us) >= deadlines.signal_ms(class, extra_ms, grace_ms) {
                let kill_at_us = self.clock.moment(deadlines.deadline_ms(class, extra_ms));
                ranks.dead_us = Some(kill_at_us + KILL_US);
            }
        }
    }

    /// Kills all ranks immediately.
    pub(super) fn end_ranks(&mut self, now_us: Us) {
        for ranks in &mut self.ranks {
            ranks.dead_us = Some(ranks.dead_us.map_or(now_us, |dead_at_us| dead_at_us.min(now_us)));
        }
    }
}
