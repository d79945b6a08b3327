//! Where and when a task is expected to start, and the basis of that estimate.

use super::DryRun;
use crate::hold::{Hold, HoldKind};
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::round::{Round, StopReason};
use crate::timeline::UNKNOWN_MS;
use std::collections::BTreeSet;
use yard_common::id::{AllocationId, JobId, NodeId};
use yard_core::command::Placement;

/// The expected start of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    /// The start time in `cluster_ms`; `None`: unknown.
    pub at_ms: Option<u64>,
    /// The basis of the estimate.
    pub basis: Basis,
    /// The expected nodes.
    pub nodes: Vec<NodeId>,
    /// The index of the chosen task shape among the job's alternatives.
    pub alternative: u8,
    /// The attempts that are preempted for any task of the job.
    pub victims: Vec<AllocationId>,
}

/// The basis of an estimated start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Basis {
    /// The resources are free.
    Free,
    /// The task has a hold, and the jobs ahead have time limits.
    TimeLimits,
    /// The task waits for attempts that are being stopped.
    Preemption,
    /// The task is behind other jobs and has no hold yet, so the estimate ignores some of them.
    Behind,
    /// The task has a hold, and waits for these jobs without a time limit.
    NoTimeLimit(Vec<JobId>),
}

impl DryRun<'_> {
    /// The task's placement in the round, if it has one.
    pub(super) fn placement<'r>(&self, round: &'r Round<'_>) -> Option<&'r Placement> {
        let mut job_placements =
            round.placements.iter().filter(|placement| placement.job == self.task.job);
        job_placements
            .find(|placement| placement.tasks.iter().any(|range| range.contains(self.task.index)))
    }

    /// Estimates the task's start from a round that has reached its turn. May roll back the job's
    /// holds.
    pub(super) fn start(
        &self,
        round: &mut Round<'_>,
        request: &PlacementRequest<'_>,
        wait_reason: Option<StopReason>,
    ) -> Option<Start> {
        let view = self.view;
        let job_id = self.task.job;
        let victims = self.victims_of_job(round);
        let new_shape_index = round.progress.get(&job_id).and_then(|progress| progress.alternative);
        let shape_index = new_shape_index.or(self.job().plan.chosen).unwrap_or(0);
        let estimate = |at_ms, basis, nodes| {
            Some(Start { at_ms, basis, nodes, alternative: shape_index, victims: victims.clone() })
        };
        if let Some(placement) = self.placement(round) {
            let nodes = placement.shares.iter().map(|assignment| assignment.node).collect();
            return estimate(Some(self.now_ms), Basis::Free, nodes);
        }
        let options = round.options(request).options;
        let waits_for_nodes = matches!(
            wait_reason,
            None | Some(StopReason::NoRoom | StopReason::Behind | StopReason::NoNodes)
        );
        if !waits_for_nodes || view.repairs.contains(&self.task) {
            return None;
        }
        if !options.iter().any(|option| round.could_start(request, option)) {
            let earliest_at_ms = self.start_after_reservations(round, request, &options)?;
            let known_at_ms = (earliest_at_ms < UNKNOWN_MS).then_some(earliest_at_ms);
            return estimate(known_at_ms, Basis::Behind, Vec::new());
        }
        let Some(hold) = self.own_hold(round) else {
            let fits = options.iter().filter_map(|option| round.earliest(job_id, request, option));
            let earliest_at_ms = fits.map(|fit| fit.moment.at_ms.max(self.now_ms)).min();
            let known_at_ms = earliest_at_ms.filter(|at_ms| *at_ms < UNKNOWN_MS);
            return estimate(known_at_ms, Basis::Behind, Vec::new());
        };
        let nodes = hold.nodes().collect();
        if hold.kind == HoldKind::Preemption {
            let stop_durations_ms = victims.iter().map(|allocation_id| {
                view.jobs[view.allocations[*allocation_id].job].plan.stop_ms()
            });
            let freed_at_ms = self.now_ms + stop_durations_ms.max().unwrap_or(0);
            return estimate(Some(freed_at_ms), Basis::Preemption, nodes);
        }
        match hold.start_ms {
            Some(at_ms) => estimate(Some(at_ms), Basis::TimeLimits, nodes),
            None => estimate(None, Basis::NoTimeLimit(self.unlimited_jobs(round, hold)), nodes),
        }
    }

    /// The attempts that are preempted for the job, by this round or an earlier one, and have not
    /// finished yet.
    fn victims_of_job(&self, round: &Round<'_>) -> Vec<AllocationId> {
        let job_id = self.task.job;
        let preemptions = self.view.preemptions_for(job_id).chain(&round.evictions.decided);
        let victims = preemptions
            .filter(|preemption| preemption.job == job_id)
            .flat_map(|preemption| &preemption.victims)
            .copied();
        victims.filter(|allocation_id| self.view.allocations.contains(*allocation_id)).collect()
    }

    /// When a task that needs reserved nodes could start, in `cluster_ms`; `None` if the end of no
    /// reservation helps. Rolls back the job's holds, which must not delay its own start.
    fn start_after_reservations(
        &self,
        round: &mut Round<'_>,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> Option<u64> {
        let job_id = self.task.job;
        let is_job_hold = |hold: &Hold| hold.job == job_id && !hold.shares.is_empty();
        while let Some(hold_id) = round.ledger.holds.iter().position(is_job_hold) {
            round.ledger.roll_back(hold_id);
        }
        let fits =
            options.iter().filter_map(|option| round.after_reservations(job_id, request, option));
        fits.map(|(_, fit)| fit.moment.at_ms).min()
    }

    /// An estimate that is earlier than `current`, if the task can preempt attempts once they have
    /// reached their minimum run time. Tries only the first and the last such time.
    pub(super) fn after_min_run(&self, current: &Start) -> Option<Start> {
        let view = self.view;
        if !view.queues[self.job().queue].set.policy().preempts
            || matches!(current.basis, Basis::Free | Basis::Preemption)
        {
            return None;
        }
        let preemptible_times_ms = view
            .allocations
            .iter()
            .filter_map(|(_, allocation)| view.preemptible_from_ms(allocation));
        let earlier_period = self.now_ms + 1..current.at_ms.unwrap_or(u64::MAX);
        let mut preemptible_times_ms: BTreeSet<u64> =
            preemptible_times_ms.filter(|at_ms| earlier_period.contains(at_ms)).collect();
        [preemptible_times_ms.pop_first(), preemptible_times_ms.pop_last()]
            .into_iter()
            .flatten()
            .find_map(|now_ms| {
                DryRun { now_ms, ..*self }
                    .run()
                    .start
                    .filter(|start| start.basis == Basis::Preemption)
            })
    }

    /// The task's hold. A job's holds belong to its waiting tasks in order.
    fn own_hold<'r>(&self, round: &'r Round<'_>) -> Option<&'r Hold> {
        let ranges = self.job().tasks.queued().map(|(range, _)| range);
        let earlier_task_counts =
            ranges.map(|range| range.end().min(self.task.index).saturating_sub(range.first));
        let job_placements =
            round.placements.iter().filter(|placement| placement.job == self.task.job);
        let placed_count: u32 =
            job_placements.flat_map(|placement| &placement.tasks).map(|range| range.len).sum();
        let mut job_holds = round.ledger.holds.iter().filter(|hold| {
            hold.job == self.task.job
                && !hold.shares.is_empty()
                && matches!(hold.kind, HoldKind::Waiting | HoldKind::Preemption)
        });
        job_holds.nth(earlier_task_counts.sum::<u32>().saturating_sub(placed_count) as usize)
    }

    /// The jobs without a time limit that run on the nodes of a hold.
    fn unlimited_jobs(&self, round: &Round<'_>, hold: &Hold) -> Vec<JobId> {
        let releases = hold.nodes().flat_map(|node| round.ledger.releases(node));
        let unknown_releases = releases.filter(|release| release.moment.at_ms == UNKNOWN_MS);
        let jobs = unknown_releases
            .filter_map(|release| Some(self.view.allocations.get(release.allocation)?.job));
        jobs.collect::<BTreeSet<_>>().into_iter().take(super::numbers::JOBS_MAX).collect()
    }
}
