//! A node of the partition simulation: its lease, its [`ArbiterTerms`], and ranks that run until
//! their kill deadline.

use crate::clock::{Clock, Micros, US_PER_MS};
use yard_common::id::{LeaseId, NodeId};
use yard_common::limits::LEASE_MS_DEFAULT;
use yard_core::agent::LeaseDeadlines;
use yard_core::job::IsolationPolicy;
use yard_core::lease::LeaseHolder;
use yard_core::lease::{ArbiterPoll, ArbiterTerms, LeaseTimes};

/// The longest time that a kill takes.
const KILL_DURATION_US: Micros = 200 * US_PER_MS;

/// The ranks of one job.
pub(super) struct JobRanks {
    pub(super) isolation: IsolationPolicy,
    /// The time at which the last rank dies. The time is computed when the stop signal is sent, so
    /// it may be in the future.
    pub(super) dead_at_us: Option<Micros>,
}

impl JobRanks {
    /// The time by which the job's own lease exceeds the default lease.
    pub(super) fn lease_excess_ms(&self) -> u64 {
        self.isolation.lease_excess_ms(LEASE_MS_DEFAULT)
    }
}

pub(super) struct Node {
    pub(super) clock: Clock,
    /// `None` while the agent is down.
    pub(super) lease_holder: Option<LeaseHolder>,
    pub(super) arbiter_poll: Option<ArbiterPoll>,
    /// The current lease. It survives an agent restart, because a real agent stores it on disk.
    pub(super) lease_id: LeaseId,
    /// The arbiter set, and the node's own promises as an arbiter. They survive an agent restart
    /// too.
    pub(super) arbiter_terms: Option<ArbiterTerms>,
    /// The deadlines that the shims read. `None` until the node has its first lease and terms; no
    /// rank runs before then.
    deadlines: Option<LeaseDeadlines>,
    /// The ranks of each job on the node.
    pub(super) job_ranks: Vec<JobRanks>,
    /// When the node was first marked `Lost`.
    pub(super) lost_at_us: Option<Micros>,
}

impl Node {
    /// A node without an agent, which has one job for each of `isolations`.
    pub(super) fn new(clock: Clock, isolations: &[IsolationPolicy]) -> Node {
        let ranks =
            isolations.iter().map(|&isolation| JobRanks { isolation, dead_at_us: None }).collect();
        let lease_id = LeaseId(1);
        Node {
            clock,
            lease_holder: None,
            arbiter_poll: None,
            lease_id,
            arbiter_terms: None,
            deadlines: None,
            job_ranks: ranks,
            lost_at_us: None,
        }
    }

    /// Starts an agent from the stored lease id and terms.
    pub(super) fn start_agent(&mut self, id: NodeId) {
        let mut holder = LeaseHolder::new(id, self.lease_id, LeaseTimes::DEFAULT);
        self.arbiter_terms.iter().for_each(|terms| holder.on_terms(terms));
        self.lease_holder = Some(holder);
        self.arbiter_poll = None;
    }

    /// Publishes the lease holder's deadlines to the shims. Ranks start only once the node has
    /// arbiter terms, because a real agent receives those before its desired set.
    pub(super) fn publish_deadlines(&mut self) {
        let Some(new_deadlines) = self.lease_holder.as_ref().map(LeaseHolder::deadlines) else {
            return;
        };
        let deadlines = self
            .deadlines
            .map_or(new_deadlines, |old_deadlines| new_deadlines.merged_with(old_deadlines));
        // `expires_at_ms` is 0 until the node has its first lease.
        self.deadlines = Some(deadlines)
            .filter(|deadlines| deadlines.expires_at_ms > 0 && self.arbiter_terms.is_some());
    }

    /// The ranks that have started, and are not dead at `now_us`.
    pub(super) fn running_ranks(&self, now_us: Micros) -> impl Iterator<Item = &JobRanks> {
        let is_alive =
            move |ranks: &&JobRanks| ranks.dead_at_us.is_none_or(|dead_at_us| dead_at_us > now_us);
        self.job_ranks.iter().filter(|_| self.deadlines.is_some()).filter(is_alive)
    }

    /// Sets `dead_at_us` of the ranks whose stop signal is due. The ranks ignore that signal, and
    /// run until they are killed at their kill deadline.
    pub(super) fn enforce_deadlines(&mut self, now_us: Micros) {
        let Some(deadlines) = self.deadlines else { return };
        for ranks in self.job_ranks.iter_mut().filter(|ranks| ranks.dead_at_us.is_none()) {
            let class = ranks.isolation.class;
            let lease_excess_ms = ranks.lease_excess_ms();
            // Request the longest grace period, so that the signal comes as early as the deadlines
            // allow. The time of the kill does not depend on the grace period.
            let requested_grace_ms = u64::MAX;
            if self.clock.boot_ms(now_us)
                >= deadlines.signal_at_ms(class, lease_excess_ms, requested_grace_ms)
            {
                let kill_at_us =
                    self.clock.true_time_us(deadlines.kill_at_ms(class, lease_excess_ms));
                ranks.dead_at_us = Some(kill_at_us + KILL_DURATION_US);
            }
        }
    }

    /// Kills all ranks immediately.
    pub(super) fn kill_ranks(&mut self, now_us: Micros) {
        for ranks in &mut self.job_ranks {
            ranks.dead_at_us =
                Some(ranks.dead_at_us.map_or(now_us, |dead_at_us| dead_at_us.min(now_us)));
        }
    }
}
