//! Holds for waiting tasks. They implement EASY backfill (Lifka, 1995): later jobs start only where
//! they delay no task that has a hold.
//!
//! If a task waits for attempts without a time limit, its start time is unknown, so its hold
//! applies immediately.
//!
//! The task that is first in line for a pool and GPU model also gets an **extension**, whether or
//! not its start time is known: a hold on additional nodes that run attempts without a time limit,
//! and so might become free sooner. The longer the task waits, the more nodes the extension covers.
//!
//! An *option* ([`PoolOption`]) is one choice of pool, GPU model and zone for a task. A task's
//! *earliest fit* ([`EarliestFit`]) is when and where it could first start.

use crate::hold::{HeldAssignment, Hold, HoldKind};
use crate::limits::RESERVATION_END_TRIES_MAX;
use crate::limits::{HOLD_EXTENSION_INTERVAL_MS, HOLD_EXTENSION_NODES_MAX};
use crate::placement_request::{OverQuota, PlacementRequest, PoolOption};
use crate::precedence::uses_fair_share;
use crate::promise::NewHold;
use crate::round::Round;
use crate::select::EarliestFit;
use crate::timeline::{Moment, UNKNOWN_TIME_MS};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use yard_common::gpu::GpuGrant;
use yard_common::id::{JobId, NodeId};
use yard_core::limits::{BACKFILL_DEPTH_MAX, RESERVATION_LOOKAHEAD_MS};
use yard_core::mutant;
use yard_core::sharing::{Backfill, PromiseTier};
use yard_core::state::QuotaUsage;

/// The result of holding resources for a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoldOutcome {
    /// Every task has a hold.
    AllHeld,
    /// At least one task, and possibly every task, has no complete hold. The queue's backfill depth
    /// (its limit on holds) is reached, the holds of jobs ahead leave too few resources, fair share
    /// forbids another hold that keeps resources idle, or the job waits for new machines or for the
    /// end of a reservation.
    NotAllHeld,
    /// The remaining tasks get no hold, since they would exceed a quota once the tasks with holds
    /// have started.
    HeldUpToQuota,
    /// No task has a hold, since the whole nodes that an exclusive job would get exceed a quota.
    NodesOverQuota(OverQuota),
    /// The job would not start even if all other jobs finished. It also got no hold with which to
    /// wait for new machines, or for the end of a reservation.
    NeverFits,
}

impl Round<'_> {
    /// Holds resources for `task_count` waiting tasks of a job.
    pub(crate) fn hold_for_tasks(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
        task_count: u32,
    ) -> HoldOutcome {
        if task_count == 0 {
            return HoldOutcome::AllHeld;
        }
        let mut viable_options: Vec<_> = options
            .iter()
            .filter(|option| self.could_start_on_idle_cluster(request, option))
            .collect();
        if viable_options.is_empty() {
            return match self.hold_until_pool_grows(job_id, request, options) {
                HoldOutcome::NeverFits => self.hold_from_reservation_end(job_id, request, options),
                outcome => outcome,
            };
        }
        if let Some(over_quota) = self.exclusive_nodes_over_quota(job_id, request, &viable_options)
        {
            return HoldOutcome::NodesOverQuota(over_quota);
        }
        let policy = self.view.queues[request.quota_subjects.queue].settings.policy();
        let initial_option_count = viable_options.len();
        for _ in 0..task_count {
            viable_options.retain(|option| {
                let usage = self.quota_needed_for_hold(job_id, request, option);
                self.fits_projected_quota(request, &usage)
            });
            let fits = viable_options.iter().filter_map(|option| {
                if !self.is_within_backfill_depth(job_id, option) || mutant!("no_holds") {
                    return None;
                }
                Some((*option, self.earliest_fit(job_id, request, option)?))
            });
            let earliest_choice = fits.min_by_key(|(_, fit)| fit.start_moment);
            let earliest_fit = earliest_choice.as_ref().map(|(_, fit)| fit);
            // A task with a firm promise keeps the promised resources, unless the earliest fit is
            // as early and as firm.
            let is_held = self
                .promised_fit_to_keep(job_id, request, &viable_options, earliest_fit)
                .or(earliest_choice)
                .is_some_and(|(option, fit)| self.try_hold(job_id, request, options, option, fit));
            if policy.backfill == Backfill::Off {
                viable_options
                    .iter()
                    .for_each(|option| self.hold_all_capable_nodes(job_id, request, option));
            }
            if !is_held {
                return if viable_options.len() < initial_option_count {
                    HoldOutcome::HeldUpToQuota
                } else {
                    HoldOutcome::NotAllHeld
                };
            }
        }
        HoldOutcome::AllHeld
    }

    /// Whether a job's next task may get a hold: it has a promise, or few enough tasks ahead of it
    /// have holds.
    pub(crate) fn is_within_backfill_depth(&self, job_id: JobId, option: &PoolOption<'_>) -> bool {
        let policy = self.view.queues[self.view.jobs[job_id].queue].settings.policy();
        self.hold_count(option) < policy.backfill_depth
            || self.promises.of_next_task(job_id).is_some()
    }

    /// How many tasks have holds in the pool and on the GPU model of `option`.
    pub(crate) fn hold_count(&self, option: &PoolOption<'_>) -> u32 {
        let mut hold_counts = self.hold_counts_by_pool.iter();
        let entry = hold_counts
            .find(|((pool, model), _)| (*pool, model) == (option.pool, &option.gpu_model));
        entry.map_or(0, |(_, count)| *count)
    }

    /// Builds the hold for a task's earliest fit, without adding it to the ledger.
    pub(crate) fn build_hold(
        &self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        fit: EarliestFit,
    ) -> Hold {
        let starts_at_ms = (fit.start_moment.at_ms < UNKNOWN_TIME_MS)
            .then(|| fit.start_moment.at_ms.max(self.now_ms));
        let occupancy_ms =
            (request.release_at_ms < UNKNOWN_TIME_MS).then(|| request.release_at_ms - self.now_ms);
        let ends_at_ms =
            starts_at_ms.zip(occupancy_ms).map_or(u64::MAX, |(starts_at_ms, occupancy_ms)| {
                starts_at_ms.saturating_add(occupancy_ms)
            });
        Hold { starts_at_ms, ends_at_ms, ..Hold::new(job_id, HoldKind::Waiting, fit.assignments) }
    }

    /// Adds a task's hold in `option`, one of its `options`. The first task in line also gets an
    /// extension, and a task that reclaims a guarantee also holds the resources of the attempts
    /// that it will preempt. Returns whether the task got the hold.
    fn try_hold(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
        option: &PoolOption<'_>,
        fit: EarliestFit,
    ) -> bool {
        let is_first_in_line = fit.start_moment > Moment::NOW && self.hold_count(option) == 0;
        let promisable_start_ms =
            Some(fit.start_moment.at_ms).filter(|at_ms| *at_ms < UNKNOWN_TIME_MS);
        let usage = self.quota_needed_on(request, option, &fit.assignments);
        let mut new_hold = NewHold::new(self.build_hold(job_id, request, fit), promisable_start_ms);
        if is_first_in_line {
            new_hold.additional_holds.extend(self.build_extension(&new_hold.hold, request, option));
        }
        if self.promises.tier_of(job_id) == PromiseTier::Reclaim {
            self.plan_later_preemption(request, options, &mut new_hold);
        }
        self.try_hold_with_quota(request, option, new_hold, &usage)
    }

    /// Like [`Round::try_add_and_count_hold`], and also claims `usage` from the task's quotas.
    fn try_hold_with_quota(
        &mut self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        new_hold: NewHold,
        usage: &QuotaUsage,
    ) -> bool {
        let job_id = new_hold.hold.job;
        let has_promise = self.promises.of_next_task(job_id).is_some();
        let is_held = self.try_add_and_count_hold(request, option, new_hold);
        if is_held && has_promise {
            self.claim_task_quota_unconditionally(job_id, &request.quota_subjects, usage);
        } else if is_held {
            self.claim_task_quota(job_id, &request.quota_subjects, usage);
        }
        is_held
    }

    /// Adds a hold, and counts it toward the backfill depth and the job's held tasks. Returns
    /// `false` if the hold is refused. With fair share, that can happen to a hold without a
    /// promise, if it would keep resources idle and a task ahead of it already has a hold. A
    /// refusal uses up the whole backfill depth, so that later tasks without a promise get no holds
    /// either.
    fn try_add_and_count_hold(
        &mut self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        new_hold: NewHold,
    ) -> bool {
        let job_id = new_hold.hold.job;
        let is_held = self.try_add_waiting_hold(option, new_hold);
        let added_count = if is_held { 1 } else { BACKFILL_DEPTH_MAX };
        let pool_and_model = (option.pool, option.gpu_model.clone());
        *self.hold_counts_by_pool.entry(pool_and_model).or_default() += added_count;
        *self.hold_counts_by_queue.entry(request.quota_subjects.queue).or_default() += added_count;
        if is_held {
            self.job_decisions.entry(job_id).or_default().held_task_count += 1;
        }
        is_held
    }

    /// Builds the extension of `hold`, or returns `None` if there are no nodes to add. It covers
    /// additional nodes because any attempt without a time limit may finish soon, or never.
    fn build_extension(
        &self,
        hold: &Hold,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> Option<Hold> {
        let waited_ms = self.now_ms.saturating_sub(self.view.jobs[hold.job].waiting_since_ms());
        let starts_at_ms = hold.starts_at_ms.filter(|at_ms| *at_ms > self.now_ms);
        // The extension grows with the time that the task has waited. If the start time is known,
        // count at most the time that remains until then: the extension cannot save more than that.
        let capped_wait_ms =
            starts_at_ms.map_or(waited_ms, |at_ms| waited_ms.min(at_ms - self.now_ms));
        let node_count = self.extension_node_count(hold, capped_wait_ms);
        if node_count == 0 || mutant!("hold_never_extends") {
            return None;
        }
        let held_nodes = hold.nodes().collect::<BTreeSet<NodeId>>();
        let group_index = request.hardest_group_index();
        let is_unheld = |(_, node_id): &(Moment, NodeId)| !held_nodes.contains(node_id);
        let nodes: Vec<_> = match starts_at_ms {
            None => self
                .nodes_by_fit_time(request, option, group_index)
                .filter(is_unheld)
                .take(node_count)
                .collect(),
            Some(at_ms) => {
                let candidate_nodes =
                    self.nodes_possibly_free_sooner(request, option, Moment::at(at_ms), node_count);
                candidate_nodes.into_iter().filter(is_unheld).take(node_count).collect()
            }
        };
        let assignments = nodes.into_iter().filter_map(|candidate| {
            self.choose_assignment_for_untimed_hold(option, group_index, candidate)
        });
        // If the start is known, jobs that finish before it may still run on these nodes.
        let extension = Hold {
            starts_at_ms,
            ..Hold::new(hold.job, HoldKind::Extension, assignments.collect())
        };
        (!extension.assignments.is_empty()).then_some(extension)
    }

    /// How many nodes the extension of `hold` may cover after its task has waited this long.
    ///
    /// With fair share, a promised hold is ahead of the jobs of all users, even of users with less
    /// usage. One waiting task must not close the pool to those users. So once the extension is as
    /// large as the hold, it gains only one node each time the wait doubles.
    fn extension_node_count(&self, hold: &Hold, waited_ms: u64) -> usize {
        let queue = &self.view.queues[self.view.jobs[hold.job].queue].settings;
        let is_reclaiming = self.promises.tier_of(hold.job) == PromiseTier::Reclaim;
        let interval_count = waited_ms / HOLD_EXTENSION_INTERVAL_MS;
        let node_count = interval_count.min(HOLD_EXTENSION_NODES_MAX) as usize;
        if is_reclaiming || !uses_fair_share(self.view, queue.priority) {
            return node_count;
        }
        let doubling_count = interval_count.checked_ilog2().unwrap_or(0) as usize;
        node_count.min(hold.assignments.len() + doubling_count)
    }

    /// Nodes on which a task could start before `start_moment` if attempts without a time limit
    /// exit early. Empty if there are too few. Only the group that is hardest to place is
    /// considered; it needs `nodes_min` nodes.
    ///
    /// The list begins with up to `nodes_min` nodes that are free before `start_moment`. It
    /// continues with nodes that such attempts occupy: at least one, and up to `node_count` or
    /// `nodes_min`, whichever is larger.
    fn nodes_possibly_free_sooner(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        start_moment: Moment,
        node_count: usize,
    ) -> Vec<(Moment, NodeId)> {
        let group_index = request.hardest_group_index();
        let nodes_min = request.shape.groups[group_index].nodes_min as usize;
        let node_kind_indexes: Vec<usize> =
            self.suitable_kinds(request, option, group_index).collect();
        let nodes_with_unknown_end =
            self.cache.timelines.nodes_with_unknown_end.iter().filter_map(|&node_id| {
                self.cache
                    .node_index
                    .get(node_id)
                    .filter(|index_entry| node_kind_indexes.contains(&index_entry.kind_index))?;
                self.spend_work_budget(1);
                let moment =
                    self.first_fitting_moment(request, option, group_index, node_id, Moment::NOW)?;
                (moment.at_ms == UNKNOWN_TIME_MS).then_some((moment, node_id))
            });
        let nodes_with_unknown_end: Vec<_> =
            nodes_with_unknown_end.take(node_count.max(nodes_min)).collect();
        if nodes_with_unknown_end.is_empty() {
            return nodes_with_unknown_end;
        }
        let early_nodes = self
            .nodes_by_fit_time(request, option, group_index)
            .take_while(|(free_at, _)| *free_at < start_moment);
        let nodes: Vec<_> = early_nodes.take(nodes_min).chain(nodes_with_unknown_end).collect();
        if nodes.len() < nodes_min { Vec::new() } else { nodes }
    }

    /// Chooses the resources on one node for a hold whose start time is unknown. An assignment of
    /// the group fits on that node from `moment` on.
    pub(crate) fn choose_assignment_for_untimed_hold(
        &self,
        option: &PoolOption<'_>,
        group_index: usize,
        (moment, node_id): (Moment, NodeId),
    ) -> Option<HeldAssignment> {
        let available = self.ledger.available_from(node_id, moment);
        let has_known_start = false;
        self.choose_held_assignment(option, group_index, node_id, &available, has_known_start)
    }

    /// Holds the entire capacity of every node that the job could use: without backfill, no later
    /// job may overtake it there. Like every hold that supplements a task's main one, this has the
    /// kind `Extension`.
    fn hold_all_capable_nodes(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) {
        let group_indexes = 0..option.demands.len();
        let nodes =
            group_indexes.flat_map(|group_index| self.capable_nodes(request, option, group_index));
        let is_fully_held = |node_id| {
            self.ledger.is_held(node_id)
                && self
                    .ledger
                    .available_until(node_id, self.now_ms + 1)
                    .is_some_and(|available| available.amounts.cpu_milli == 0)
        };
        let whole_nodes =
            nodes.filter(|(node_id, _)| !is_fully_held(*node_id)).map(|(node_id, node)| {
                HeldAssignment {
                    node: node_id,
                    group_index: 0,
                    amounts: node.inventory.amounts,
                    gpus: GpuGrant::whole(
                        node.grantable_devices().map(|(device_index, _)| device_index).collect(),
                    ),
                }
            });
        let mut assignments: Vec<HeldAssignment> = whole_nodes.collect();
        assignments.sort_unstable_by_key(|assignment| assignment.node);
        self.spend_work_budget(assignments.len() as u64);
        self.ledger.add_hold(Hold::new(job_id, HoldKind::Extension, assignments));
    }

    /// For a task that needs more nodes than a managed pool has now: holds the pool's free nodes,
    /// since later jobs would take them while the task's machines boot. If the pool's maximum does
    /// not allow enough new machines, also holds busy nodes to make up the difference.
    fn hold_until_pool_grows(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> HoldOutcome {
        let nodes_min = request.shape.nodes_min() as usize;
        let group_index = request.hardest_group_index();
        let growable_options = options.iter().filter(|option| {
            self.could_start_after_growth(request, option)
                && self.fits_projected_quota(request, &option.min_usage)
        });
        let choices = growable_options.map(|option| {
            let needed_busy_node_count =
                nodes_min.saturating_sub(self.addable_machine_count(option.pool));
            let nodes =
                self.nodes_by_fit_time(request, option, group_index).take(nodes_min).enumerate();
            let nodes = nodes.take_while(|(index, (moment, _))| {
                *index < needed_busy_node_count || *moment == Moment::NOW
            });
            let assignments = nodes.filter_map(|(_, candidate)| {
                self.choose_assignment_for_untimed_hold(option, group_index, candidate)
            });
            (option, assignments.collect::<Vec<_>>())
        });
        let choices = choices.filter(|(option, assignments)| {
            self.fits_projected_quota(request, &self.quota_needed_on(request, option, assignments))
        });
        // The choice with the most assignments; of equal ones, the first.
        let largest_choice = choices.min_by_key(|(_, assignments)| Reverse(assignments.len()));
        let Some((option, assignments)) = largest_choice else { return HoldOutcome::NeverFits };
        let promisable_start_ms = None;
        let new_hold =
            NewHold::new(Hold::new(job_id, HoldKind::Waiting, assignments), promisable_start_ms);
        let required_hold = NewHold { is_required: true, ..new_hold };
        self.try_hold_with_quota(request, option, required_hold, &option.min_usage);
        HoldOutcome::NotAllHeld
    }

    /// For a task that cannot start until another workspace's reservation ends: holds the
    /// unreserved nodes that it needs. If the reservation ends in the distant future, the task gets
    /// no hold, since a hold would keep out all jobs without a time limit until then.
    fn hold_from_reservation_end(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> HoldOutcome {
        for option in options {
            if !self.is_within_backfill_depth(job_id, option)
                || !self.fits_projected_quota(request, &option.min_usage)
            {
                continue;
            }
            let later_fit = self.earliest_fit_after_reservations(job_id, request, option);
            let later_fit = later_fit.filter(|(reserved_until_ms, _)| {
                *reserved_until_ms <= self.now_ms + RESERVATION_LOOKAHEAD_MS
            });
            let Some((reserved_until_ms, mut fit)) = later_fit else { continue };
            let usage = self.quota_needed_on(request, option, &fit.assignments);
            if !self.fits_projected_quota(request, &usage) {
                continue;
            }
            fit.assignments.retain(|assignment| {
                self.view
                    .reservations_of(assignment.node)
                    .all(|reservation| reservation.window.starts_at_ms >= reserved_until_ms)
            });
            let hold = self.build_hold(job_id, request, fit);
            let hold = Hold { starts_at_ms: hold.starts_at_ms.or(Some(reserved_until_ms)), ..hold };
            // The hold omits the reserved nodes, so it does not promise a start time.
            let promisable_start_ms = None;
            self.try_add_and_count_hold(request, option, NewHold::new(hold, promisable_start_ms));
            return HoldOutcome::NotAllHeld;
        }
        HoldOutcome::NeverFits
    }

    /// Finds the first reservation end after which a task has enough nodes. Returns that cluster
    /// time, and the task's earliest fit from then on.
    pub(crate) fn earliest_fit_after_reservations(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> Option<(u64, EarliestFit)> {
        let view = self.view;
        let job = &self.view.jobs[job_id];
        let reservations = view
            .sharing
            .reservations
            .iter()
            .filter(|(_, reservation)| reservation.request.pool == option.pool);
        let end_times_ms: BTreeSet<u64> = reservations
            .map(|(_, reservation)| reservation.window.ends_at_ms.max(self.now_ms))
            .collect();
        end_times_ms.into_iter().take(RESERVATION_END_TRIES_MAX).find_map(|end_at_ms| {
            let later_request = PlacementRequest::for_shape(view, job, request.shape, end_at_ms);
            let later_request = later_request.with_required_paths(view, job);
            if !self.could_start_on_idle_cluster(&later_request, option) {
                return None;
            }
            let fit = self.earliest_fit(job_id, &later_request, option)?;
            Some((
                end_at_ms,
                EarliestFit { start_moment: fit.start_moment.max(Moment::at(end_at_ms)), ..fit },
            ))
        })
    }
}
