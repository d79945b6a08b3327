//! Where and when a task is expected to start, and the basis of that estimate. A *reservation* sets
//! nodes aside for one workspace during a period.

use super::DryRun;
use crate::hold::{Hold, HoldKind};
use crate::ledger::HoldId;
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::round::{Round, WaitReason};
use crate::timeline::UNKNOWN_TIME_MS;
use std::collections::BTreeSet;
use yard_common::id::{AllocationId, JobId, NodeId};
use yard_core::command::Placement;
use yard_core::fit::{self, Demand};

/// The expected start of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartEstimate {
    /// The start time, in cluster time. `None` if it is unknown.
    pub at_ms: Option<u64>,
    /// The basis of the estimate.
    pub basis: EstimateBasis,
    /// The expected nodes.
    pub nodes: Vec<NodeId>,
    /// The index of the chosen task shape among the job's alternatives.
    pub shape_index: u8,
    /// The attempts that are preempted for any task of the job.
    pub victims: Vec<AllocationId>,
    /// How reliable the estimate is.
    pub commitment: Commitment,
}

/// What the scheduler has committed to for a waiting task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Commitment {
    /// Nothing: other jobs may go ahead of the task.
    None,
    /// The task has a promised hold: fair share cannot move other jobs ahead of it, but a job of
    /// higher precedence may still delay it.
    Promised,
    /// Only an operator or a failure can delay the task beyond the estimate.
    Firm,
}

impl Commitment {
    /// The commitment for an estimate that is earlier than the promised time. Only the promised
    /// time can be firm.
    fn at_most_promised(self) -> Commitment {
        match self {
            Commitment::None => Commitment::None,
            Commitment::Promised | Commitment::Firm => Commitment::Promised,
        }
    }
}

/// The basis of an estimated start. Scenario tests compare the `Debug` form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EstimateBasis {
    /// The resources are free now.
    ResourcesFree,
    /// The task has a hold, and the jobs ahead have time limits.
    TimeLimits,
    /// The task waits for attempts that are being stopped.
    Preemption,
    /// The task has no hold yet: it waits behind other jobs, or for a reservation to end. The
    /// estimate ignores some of the jobs ahead.
    NoHoldYet,
    /// The task has a hold, and waits for these jobs without a time limit.
    NoTimeLimit(Vec<JobId>),
    /// The task fits the nodes of its workspace's future reservation with this name.
    Reservation(Box<str>),
}

impl DryRun<'_> {
    /// The task's placement in the round, if it has one.
    pub(super) fn find_placement<'r>(&self, round: &'r Round<'_>) -> Option<&'r Placement> {
        let mut job_placements =
            round.placements.iter().filter(|placement| placement.job == self.task.job);
        job_placements
            .find(|placement| placement.tasks.iter().any(|range| range.contains(self.task.index)))
    }

    /// Estimates the task's start from a round that has handled all jobs up to the task's own.
    /// Returns `None` if the task waits for something other than resources, is a gang under repair,
    /// or could never start. May remove the job's holds from the ledger.
    pub(super) fn estimate_start(
        &self,
        round: &mut Round<'_>,
        request: &PlacementRequest<'_>,
        wait_reason: Option<WaitReason>,
    ) -> Option<StartEstimate> {
        let view = self.view;
        let job_id = self.task.job;
        let victims = self.victims_of_job(round);
        let new_shape_index =
            round.job_decisions.get(&job_id).and_then(|decisions| decisions.new_shape_index);
        let shape_index = new_shape_index.or(self.job().compiled.shape_index).unwrap_or(0);
        let commitment = self.find_commitment(round);
        let build_estimate = |at_ms, basis, nodes| {
            let victims = victims.clone();
            Some(StartEstimate { at_ms, basis, nodes, shape_index, victims, commitment })
        };
        if let Some(placement) = self.find_placement(round) {
            let nodes = placement.assignments.iter().map(|assignment| assignment.node).collect();
            return build_estimate(Some(self.now_ms), EstimateBasis::ResourcesFree, nodes);
        }
        // Count only the quota that is in use, not the quota that waiting jobs have claimed: the
        // task's own claim may have taken the rest of a quota.
        let options =
            request.pool_options(view, &round.ledger.node_kinds, &round.quota_used).allowed;
        // `NoFurtherHolds` also means that the task does not fit now. `NeverFits` is included
        // because the task may fit once a reservation ends, which is checked below.
        let waits_for_resources = matches!(
            wait_reason,
            None | Some(
                WaitReason::NoFreeResources | WaitReason::NoFurtherHolds | WaitReason::NeverFits
            )
        );
        if !waits_for_resources || view.repairs.contains(&self.task) {
            return None;
        }
        // If the task could not start even on an idle cluster, only the end of a reservation can
        // let it start.
        if !options.iter().any(|option| round.could_start_on_idle_cluster(request, option)) {
            let earliest_at_ms =
                self.estimate_start_after_foreign_reservations(round, request, &options)?;
            let known_at_ms = (earliest_at_ms < UNKNOWN_TIME_MS).then_some(earliest_at_ms);
            return build_estimate(known_at_ms, EstimateBasis::NoHoldYet, Vec::new());
        }
        let Some((_, hold)) = self.find_task_hold(round) else {
            let fits =
                options.iter().filter_map(|option| round.earliest_fit(job_id, request, option));
            let earliest_at_ms = fits.map(|fit| fit.start_moment.at_ms.max(self.now_ms)).min();
            let known_at_ms = earliest_at_ms.filter(|at_ms| *at_ms < UNKNOWN_TIME_MS);
            return build_estimate(known_at_ms, EstimateBasis::NoHoldYet, Vec::new());
        };
        let nodes = hold.nodes().collect();
        if hold.kind == HoldKind::Preemption {
            let freed_at_ms = self.freed_at_ms(round, hold);
            return build_estimate(Some(freed_at_ms), EstimateBasis::Preemption, nodes);
        }
        match hold.starts_at_ms {
            Some(at_ms) => build_estimate(Some(at_ms), EstimateBasis::TimeLimits, nodes),
            None => build_estimate(
                None,
                EstimateBasis::NoTimeLimit(self.jobs_without_time_limit(round, hold)),
                nodes,
            ),
        }
    }

    fn find_commitment(&self, round: &Round<'_>) -> Commitment {
        let hold_id = self.find_task_hold(round).map(|(hold_id, _)| hold_id);
        match hold_id.and_then(|hold_id| round.promises.promise_for(hold_id)) {
            Some(promise) if promise.is_firm => Commitment::Firm,
            Some(_) => Commitment::Promised,
            None => Commitment::None,
        }
    }

    /// The cluster time by which all attempts that a hold of the kind `Preemption` waits for will
    /// have released their resources.
    fn freed_at_ms(&self, round: &Round<'_>, hold: &Hold) -> u64 {
        let is_awaited_by_preemption = |id: &AllocationId| {
            let mut preemptions = self.view.preemptions_for(hold.job);
            preemptions.any(|preemption| preemption.stopping_attempts().any(|other| other == *id))
                || round.preemptions.new_preemptions.iter().any(|preemption| {
                    preemption.job == hold.job
                        && preemption.stopping_attempts().any(|other| other == *id)
                })
        };
        let releases = hold.nodes().flat_map(|node| round.ledger.releases(node));
        let blocking_releases = releases.filter(|release| {
            self.view.allocations.contains(release.allocation)
                && (release.is_stopping_promptly(self.now_ms)
                    || is_awaited_by_preemption(&release.allocation))
        });
        let releases_ms = blocking_releases
            .map(|release| round.release_at_ms_if_stopped(release.allocation, self.now_ms));
        releases_ms.fold(self.now_ms, u64::max)
    }

    /// Returns an estimate that is earlier than `current_estimate`, if a future reservation of the
    /// task's workspace has enough nodes that could run the task when they are empty.
    pub(super) fn estimate_start_in_own_reservation(
        &self,
        current_estimate: &StartEstimate,
    ) -> Option<StartEstimate> {
        let job = self.job();
        let shape = &job.compiled.shape;
        let queue_pools = &self.view.queues[job.queue].settings.pools;
        let could_run_task = |node_id: &NodeId| {
            let node = &self.view.nodes[*node_id];
            let fits = |group| {
                let demand = Demand::for_group(shape, group, &self.view.pools[node.pool]);
                let any_gpu_model = None;
                fit::check_fits_when_empty(&demand, any_gpu_model, node).is_ok()
            };
            self.view.check_node_allowed(shape, queue_pools, node).is_ok()
                && shape.groups.iter().all(fits)
        };
        let earlier_period = self.now_ms + 1..current_estimate.at_ms.unwrap_or(u64::MAX);
        let reservations = self.view.sharing.reservations.iter().filter(|(_, reservation)| {
            reservation.window.workspace == job.workspace
                && earlier_period.contains(&reservation.window.starts_at_ms)
                && reservation.nodes.iter().filter(|node| could_run_task(node)).count()
                    >= shape.nodes_min() as usize
        });
        let (name, reservation) =
            reservations.min_by_key(|(_, reservation)| reservation.window.starts_at_ms)?;
        // If the reservation was made on short notice, attempts of other workspaces may release its
        // nodes only after it has started.
        let view = self.view;
        let nodes = reservation.nodes.iter().map(|node_id| &view.nodes[*node_id]);
        let conflicts = nodes.flat_map(|node| view.reservation_conflicts(reservation.window, node));
        let releases_ms = conflicts.map(|id| {
            let allocation = &view.allocations[id];
            let compiled = &view.jobs[allocation.job].compiled;
            let stop_at_ms = view.reservation_stop_at_ms(reservation, id, self.now_ms);
            let stopped_at_ms = stop_at_ms.max(self.now_ms) + compiled.stop_duration_ms();
            allocation.release_at_ms(compiled).min(stopped_at_ms)
        });
        let at_ms = releases_ms.fold(reservation.window.starts_at_ms, u64::max);
        earlier_period.contains(&at_ms).then(|| StartEstimate {
            at_ms: Some(at_ms),
            basis: EstimateBasis::Reservation(name.clone()),
            nodes: Vec::new(),
            commitment: current_estimate.commitment.at_most_promised(),
            ..current_estimate.clone()
        })
    }

    /// The attempts that are preempted for the job, by this round or an earlier one, and have not
    /// finished yet.
    fn victims_of_job(&self, round: &Round<'_>) -> Vec<AllocationId> {
        let job_id = self.task.job;
        let preemptions =
            self.view.preemptions_for(job_id).chain(&round.preemptions.new_preemptions);
        let victims = preemptions
            .filter(|preemption| preemption.job == job_id)
            .flat_map(|preemption| &preemption.victims)
            .copied();
        victims.filter(|allocation_id| self.view.allocations.contains(*allocation_id)).collect()
    }

    /// Estimates the start, in cluster time, of a task that needs nodes that another workspace has
    /// reserved. Returns `None` if the task could not start even after a reservation ends. Removes
    /// the job's holds from the ledger, since they must not delay the job's own start.
    fn estimate_start_after_foreign_reservations(
        &self,
        round: &mut Round<'_>,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> Option<u64> {
        let job_id = self.task.job;
        // A removed hold stays in the ledger's list, without assignments.
        let is_remaining_job_hold =
            |hold: &Hold| hold.job == job_id && !hold.assignments.is_empty();
        while let Some(hold_id) = round.ledger.holds.iter().position(is_remaining_job_hold) {
            round.ledger.remove_hold(hold_id);
        }
        let fits = options
            .iter()
            .filter_map(|option| round.earliest_fit_after_reservations(job_id, request, option));
        fits.map(|(_, fit)| fit.start_moment.at_ms).min()
    }

    /// Returns an estimate that is earlier than `current_estimate`, if the task can preempt
    /// attempts once they have reached their minimum run time. Tries only the first and the last
    /// such time.
    pub(super) fn estimate_start_by_future_preemption(
        &self,
        current_estimate: &StartEstimate,
    ) -> Option<StartEstimate> {
        let view = self.view;
        if !view.queues[self.job().queue].settings.policy().may_preempt
            || matches!(
                current_estimate.basis,
                EstimateBasis::ResourcesFree | EstimateBasis::Preemption
            )
        {
            return None;
        }
        let preemptible_times_ms = view
            .allocations
            .iter()
            .filter_map(|(_, allocation)| view.preemptible_at_ms(allocation));
        let earlier_period = self.now_ms + 1..current_estimate.at_ms.unwrap_or(u64::MAX);
        let mut preemptible_times_ms: BTreeSet<u64> =
            preemptible_times_ms.filter(|at_ms| earlier_period.contains(at_ms)).collect();
        [preemptible_times_ms.pop_first(), preemptible_times_ms.pop_last()]
            .into_iter()
            .flatten()
            .find_map(|preemptible_at_ms| {
                DryRun { now_ms: preemptible_at_ms, ..*self }
                    .run()
                    .start_estimate
                    .filter(|estimate| estimate.basis == EstimateBasis::Preemption)
                    .filter(|estimate| estimate.at_ms < current_estimate.at_ms.or(Some(u64::MAX)))
            })
            .map(|estimate| StartEstimate {
                commitment: current_estimate.commitment.at_most_promised(),
                ..estimate
            })
    }

    /// The task's hold. Holds do not record their task: the job's nth hold belongs to its nth
    /// queued task without a placement. A hold without assignments has been removed, and does not
    /// count.
    pub(super) fn find_task_hold<'r>(&self, round: &'r Round<'_>) -> Option<(HoldId, &'r Hold)> {
        let ranges = self.job().tasks.queued().map(|(range, _)| range);
        let earlier_task_counts =
            ranges.map(|range| range.end().min(self.task.index).saturating_sub(range.first));
        let job_placements =
            round.placements.iter().filter(|placement| placement.job == self.task.job);
        let placed_count: u32 =
            job_placements.flat_map(|placement| &placement.tasks).map(|range| range.len).sum();
        let mut job_holds = round.ledger.holds.iter().enumerate().filter(|(_, hold)| {
            hold.job == self.task.job
                && !hold.assignments.is_empty()
                && matches!(hold.kind, HoldKind::Waiting | HoldKind::Preemption)
        });
        let hold_position = earlier_task_counts.sum::<u32>().saturating_sub(placed_count);
        job_holds.nth(hold_position as usize)
    }

    /// The jobs without a time limit that run on the nodes of a hold; at most
    /// `LISTED_JOBS_OR_RESERVATIONS_MAX` of them.
    fn jobs_without_time_limit(&self, round: &Round<'_>, hold: &Hold) -> Vec<JobId> {
        let releases = hold.nodes().flat_map(|node| round.ledger.releases(node));
        let unknown_releases = releases.filter(|release| release.moment.at_ms == UNKNOWN_TIME_MS);
        let jobs = unknown_releases
            .filter_map(|release| Some(self.view.allocations.get(release.allocation)?.job));
        jobs.collect::<BTreeSet<_>>()
            .into_iter()
            .take(super::resources::LISTED_JOBS_OR_RESERVATIONS_MAX)
            .collect()
    }
}
