//! Where and when a task is expected to start, and the basis of that estimate.

use super::DryRun;
use crate::hold::{Hold, HoldKind};
use crate::placement_request::PlacementRequest;
use crate::round::{Round, StopReason};
use crate::timeline::UNKNOWN_MS;
use std::collections::BTreeSet;
use yard_common::id::{AllocationId, JobId, NodeId};
use yard_core::command::Placement;

/// The expected start of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    /// The start time in `cluster_ms`; none: unknown.
    pub at_ms: Option<u64>,
    /// The basis of the estimate.
    pub basis: Basis,
    /// The expected nodes.
    pub nodes: Vec<NodeId>,
    /// The position of the chosen shape among the job's alternatives.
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
    /// The task has no hold yet, so the estimate ignores some of the tasks ahead.
    Behind,
    /// The task has a hold, and waits for these jobs without a time limit.
    NoTimeLimit(Vec<JobId>),
}

impl DryRun<'_> {
    pub(super) fn placement<'r>(&self, round: &'r Round<'_>) -> Option<&'r Placement> {
        let mut own = round.placements.iter().filter(|placement| placement.job == self.task.job);
        own.find(|placement| placement.tasks.iter().any(|range| range.contains(self.task.index)))
    }

    pub(super) fn start(
        &self,
        round: &mut Round<'_>,
        request: &PlacementRequest<'_>,
        stop: Option<StopReason>,
    ) -> Option<Start> {
        let view = self.view;
        let id = self.task.job;
        let preemptions = view.preemptions_for(id).chain(&round.evictions.decided);
        let victims = preemptions
            .filter(|preemption| preemption.job == id)
            .flat_map(|preemption| &preemption.victims)
            .copied();
        let victims: Vec<_> = victims.filter(|id| view.allocations.contains(*id)).collect();
        let switched = round.progress.get(&id).and_then(|progress| progress.alternative);
        let alternative = switched.or(self.job().plan.chosen).unwrap_or(0);
        let start = |at_ms, basis, nodes| {
            Some(Start { at_ms, basis, nodes, alternative, victims: victims.clone() })
        };
        if let Some(placement) = self.placement(round) {
            let nodes = placement.shares.iter().map(|share| share.node).collect();
            return start(Some(self.now_ms), Basis::Free, nodes);
        }
        let options = round.options(request).options;
        let waits_for_nodes = matches!(
            stop,
            None | Some(StopReason::NoRoom | StopReason::Behind | StopReason::NoNodes)
        );
        if !waits_for_nodes || view.repairs.contains(&self.task) {
            return None;
        }
        if !options.iter().any(|option| round.could_start(request, option)) {
            while let Some(own) =
                round.ledger.holds.iter().position(|hold| hold.job == id && !hold.shares.is_empty())
            {
                round.ledger.roll_back(own);
            }
            let slots =
                options.iter().filter_map(|option| round.after_reservations(id, request, option));
            let first_ms = slots.map(|(_, slot)| slot.moment.at_ms).min()?;
            return start((first_ms < UNKNOWN_MS).then_some(first_ms), Basis::Behind, Vec::new());
        }
        let Some(hold) = self.own_hold(round) else {
            let slots = options.iter().filter_map(|option| round.earliest(id, request, option));
            let first_ms = slots.map(|slot| slot.moment.at_ms.max(self.now_ms)).min();
            return start(first_ms.filter(|at_ms| *at_ms < UNKNOWN_MS), Basis::Behind, Vec::new());
        };
        let nodes = hold.nodes().collect();
        if hold.kind == HoldKind::Preemption {
            let stops =
                victims.iter().map(|id| view.jobs[view.allocations[*id].job].plan.stop_ms());
            return start(Some(self.now_ms + stops.max().unwrap_or(0)), Basis::Preemption, nodes);
        }
        match hold.start_ms {
            Some(at_ms) => start(Some(at_ms), Basis::TimeLimits, nodes),
            None => start(None, Basis::NoTimeLimit(self.unlimited_jobs(round, hold)), nodes),
        }
    }

    /// An earlier start by preempting attempts that are still in their minimum run time.
    pub(super) fn after_min_run(&self, usual: &Start) -> Option<Start> {
        let view = self.view;
        if !view.queues[self.job().queue].set.policy().preempts
            || matches!(usual.basis, Basis::Free | Basis::Preemption)
        {
            return None;
        }
        let times = view
            .allocations
            .iter()
            .filter_map(|(_, allocation)| view.preemptible_from_ms(allocation));
        let useful = self.now_ms + 1..usual.at_ms.unwrap_or(u64::MAX);
        let mut times: BTreeSet<u64> = times.filter(|at_ms| useful.contains(at_ms)).collect();
        [times.pop_first(), times.pop_last()].into_iter().flatten().find_map(|now_ms| {
            DryRun { now_ms, ..*self }.run().start.filter(|start| start.basis == Basis::Preemption)
        })
    }

    /// The task's hold. A job's holds belong to its waiting tasks in order.
    fn own_hold<'r>(&self, round: &'r Round<'_>) -> Option<&'r Hold> {
        let runs = self.job().tasks.queued().map(|(run, _)| run);
        let before = runs.map(|run| run.end().min(self.task.index).saturating_sub(run.first));
        let own = round.placements.iter().filter(|placement| placement.job == self.task.job);
        let placed: u32 = own.flat_map(|placement| &placement.tasks).map(|run| run.len).sum();
        let mut holds = round.ledger.holds.iter().filter(|hold| {
            hold.job == self.task.job
                && !hold.shares.is_empty()
                && matches!(hold.kind, HoldKind::Waiting | HoldKind::Preemption)
        });
        holds.nth(before.sum::<u32>().saturating_sub(placed) as usize)
    }

    fn unlimited_jobs(&self, round: &Round<'_>, hold: &Hold) -> Vec<JobId> {
        let releases = hold.nodes().flat_map(|node| round.ledger.releases(node));
        let unknown = releases.filter(|release| release.moment.at_ms == UNKNOWN_MS);
        let jobs =
            unknown.filter_map(|release| Some(self.view.allocations.get(release.allocation)?.job));
        jobs.collect::<BTreeSet<_>>().into_iter().take(super::numbers::JOBS_MAX).collect()
    }
}
