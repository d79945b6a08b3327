//! Checks that placements respect earlier holds, and that no job waits although it fits the
//! resources that the holds leave free.

use super::{Linter, ViolationKind};
use crate::placement_request::FIRST_GROUP;
use crate::timeline::releases_of;
use crate::{Hold, RoundResult};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::Amounts;
use yard_common::id::{JobId, NodeId, TaskIndex};
use yard_common::state::TaskState;
use yard_core::command::Plan;
use yard_core::fit::FreeResources;
use yard_core::sharing::QueuePolicy;
use yard_core::state::{Job, State};

impl Linter<'_> {
    /// Whether priorities and submission order alone decide the order of jobs, and each job has one
    /// task shape or is a single task in repair. Only then can the linter compute that order
    /// itself.
    pub(super) fn can_compute_job_order(&self, jobs: &[JobId]) -> bool {
        let view = self.view;
        let sharing = &self.view.sharing;
        let is_default_policy = |policy: &QueuePolicy| {
            *policy == QueuePolicy { backfill_depth: policy.backfill_depth, ..QueuePolicy::DEFAULT }
        };
        // Spare nodes are optional after the first attempt, which gives the job a second task
        // shape.
        let has_one_task_shape = |job: &Job| {
            let has_run = job.tasks.iter().any(|(_, status)| status.attempt.0 > 0);
            job.compiled.other_shapes.is_empty()
                && !(has_run && job.compiled.sizing().spare_count > 0)
        };
        let is_single_task_in_repair = |job_id: JobId| {
            view.jobs[job_id].compiled.array.is_none() && view.repairs_of(job_id).next().is_some()
        };
        sharing.entitlements.len() + sharing.reservations.len() + sharing.preemptions.len() == 0
            && sharing.model_guarantees.is_empty()
            && sharing.gpu_models.is_empty()
            && self.are_promises_in_order(jobs)
            && view.queues.iter().all(|(_, queue)| is_default_policy(queue.settings.policy()))
            && jobs.iter().all(|job_id| {
                has_one_task_shape(&view.jobs[*job_id]) || is_single_task_in_repair(*job_id)
            })
    }

    /// Whether the promises leave the order of `jobs` unchanged: they belong to the first waiting
    /// tasks of `jobs`, in the same order.
    fn are_promises_in_order(&self, jobs: &[JobId]) -> bool {
        let promises = self.view.sharing.promises();
        let waiting_tasks = jobs.iter().flat_map(|job_id| {
            let job = &self.view.jobs[*job_id];
            let queued_count = job.tasks.counts().in_state(TaskState::Queued);
            std::iter::repeat_n(
                *job_id,
                (queued_count + super::gang_tasks_in_backoff(job)) as usize,
            )
        });
        waiting_tasks.take(promises.len()).eq(promises.iter().map(|promise| promise.job))
    }

    /// Checks the placements in the order in which the plan lists them. This is for rounds in which
    /// policies decide the order of jobs. That order is not checked here; the simulator checks it.
    pub(super) fn check_in_plan_order(&mut self, result: &RoundResult, pending_jobs: &[JobId]) {
        let view = self.view;
        let placements = &result.plan.placements;
        // For each job: the number of its placements so far, and their tasks.
        let mut placed_by_job: BTreeMap<JobId, (usize, BTreeSet<TaskIndex>)> = BTreeMap::new();
        for (position, placement) in placements.iter().enumerate() {
            self.activate_holds(|hold| hold.earlier_placement_count == position);
            if !pending_jobs.contains(&placement.job) {
                self.report(placement.job, ViolationKind::NotPending);
                continue;
            }
            let (placed_gang_count, placed_tasks) = placed_by_job.entry(placement.job).or_default();
            self.check_placement(
                &view.jobs[placement.job],
                placement,
                *placed_gang_count,
                placed_tasks,
            );
            *placed_gang_count += 1;
        }
        self.activate_holds(|hold| hold.earlier_placement_count >= placements.len());
        for job_id in pending_jobs
            .iter()
            .filter(|job_id| result.is_complete && !placed_by_job.contains_key(job_id))
        {
            let excluded_nodes = nodes_withheld_from_preempting_job(view, *job_id, &result.plan);
            self.check_unplaced_job(*job_id, &excluded_nodes);
        }
        for addition in result.plan.node_additions.iter().flatten() {
            self.check_node_addition(addition);
        }
    }

    /// Checks that an unplaced job does not fit the resources that remain on nodes other than
    /// `excluded_nodes`. Skips jobs that something other than a lack of nodes could block.
    fn check_unplaced_job(&mut self, job_id: JobId, excluded_nodes: &BTreeSet<NodeId>) {
        let view = self.view;
        let job = &view.jobs[job_id];
        let task_shape = self.task_shape(job);
        let quota_keys = State::quota_subjects(job).applicable_quotas();
        let placed_gang_count = 0;
        let only_nodes_can_block = task_shape.groups.len() == 1
            && job.tasks.counts().in_state(TaskState::Queued) > 0
            && job.failures_by_node.is_none()
            && view.nodes_lacking_paths(job).is_empty()
            && view.repairs_of(job_id).next().is_none()
            && !self.is_throttled(job, placed_gang_count)
            && quota_keys.iter().all(|(_, scope, _)| self.quotas.quota(*scope).is_none());
        for domain in self.placement_domains(task_shape).iter().filter(|_| only_nodes_can_block) {
            let demand = self.demand(task_shape, FIRST_GROUP, domain.pool);
            let free_nodes = view.nodes.iter().filter(|(node_id, node)| {
                !excluded_nodes.contains(node_id)
                    && self.could_fit_eventually(job, &demand, domain, node)
                    && self.fits_now(job, &demand, domain, *node_id)
            });
            if free_nodes.count() >= task_shape.nodes_min() as usize {
                self.report(job_id, ViolationKind::WaitsAlthoughItFits);
            }
        }
    }

    /// Applies the plan's holds that match `should_activate` to all later placements.
    pub(super) fn activate_holds(&mut self, should_activate: impl Fn(&Hold) -> bool) {
        let plan_holds = &self.withheld.holds;
        self.active_holds.extend(plan_holds.iter().filter(|hold| should_activate(hold)));
    }

    /// The first job with an active hold on a node.
    pub(super) fn holding_job(&self, node_id: NodeId) -> Option<JobId> {
        self.active_holds
            .iter()
            .find(|hold| hold.nodes().any(|held_id| held_id == node_id))
            .map(|hold| hold.job)
    }

    /// The time at which an attempt of `job` that starts now releases its resources, at the latest.
    pub(super) fn latest_release_at_ms(&self, job: &Job) -> u64 {
        self.now_ms.saturating_add(job.compiled.occupancy_ms_max().unwrap_or(u64::MAX))
    }

    /// The resources of a node that an attempt of `job` may use: the minimum of the free resources
    /// now, and at the start of each hold that begins while the attempt may run.
    pub(super) fn unheld_resources(&self, job: &Job, node_id: NodeId) -> FreeResources {
        let node = &self.view.nodes[node_id];
        let super::NodeUsage { free: mut minimum_free, placement_releases, .. } =
            self.node_usage(node_id, node);
        let node_holds = || {
            self.active_holds.iter().filter(|hold| hold.nodes().any(|held_id| held_id == node_id))
        };
        let start_of = |hold: &&Hold| hold.starts_at_ms.unwrap_or(self.now_ms);
        for at_ms in
            node_holds().map(start_of).filter(|at_ms| *at_ms < self.latest_release_at_ms(job))
        {
            let mut free_at_hold_start = FreeResources::when_empty(node);
            for release in releases_of(self.view, node_id).iter().chain(&placement_releases) {
                let is_still_allocated = at_ms == self.now_ms || release.moment.at_ms > at_ms;
                if is_still_allocated {
                    free_at_hold_start.subtract(&release.amounts, &release.gpus);
                }
            }
            let overlapping_holds =
                node_holds().filter(|hold| (start_of(hold)..hold.ends_at_ms).contains(&at_ms));
            for assignment in overlapping_holds
                .flat_map(|hold| &hold.assignments)
                .filter(|assignment| assignment.node == node_id)
            {
                free_at_hold_start.subtract(&assignment.amounts, &assignment.gpus);
            }
            let gpu_parts = minimum_free
                .gpu_parts
                .iter()
                .zip(&free_at_hold_start.gpu_parts)
                .map(|(minimum_parts, free_parts)| *minimum_parts.min(free_parts))
                .collect();
            let amounts = Amounts::min(&minimum_free.amounts, &free_at_hold_start.amounts);
            minimum_free = FreeResources { amounts, gpu_parts, is_idle: false };
        }
        minimum_free
    }
}

/// If the job has a stored preemption, returns the nodes of the firm promises that the plan
/// changes. A promise is *firm* if only an operator or a failure can delay its start.
///
/// A preempting task is placed at the start of a round, and must respect the stored firm promises.
/// Later in the round, a promised task may move to other resources. Its former nodes then look free
/// in the plan, although the preempting task could not use them. The next round offers those nodes
/// to the preempting task, and the linter then checks them too.
fn nodes_withheld_from_preempting_job(
    view: &State,
    job_id: JobId,
    plan: &Plan,
) -> BTreeSet<NodeId> {
    let is_preempting =
        view.sharing.preemptions.iter().any(|(_, preemption)| preemption.job == job_id);
    let Some(new_promises) = plan.promises.as_ref().filter(|_| is_preempting) else {
        return BTreeSet::new();
    };
    view.sharing
        .promises()
        .iter()
        .filter(|promise| promise.is_firm && !new_promises.contains(promise))
        .flat_map(|promise| &promise.assignments)
        .map(|assignment| assignment.node)
        .collect()
}
