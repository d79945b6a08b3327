//! Checks that placements respect earlier holds, and use the resources that those leave free.

use super::{Linter, Rule};
use crate::placement_request::FIRST_GROUP;
use crate::timeline::releases_of;
use crate::{Hold, Planned};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::Amounts;
use yard_common::id::{JobId, NodeId, TaskIndex};
use yard_common::state::TaskState;
use yard_core::fit::FreeResources;
use yard_core::sharing::QueuePolicy;
use yard_core::state::{Job, State};

impl Linter<'_> {
    /// Whether priorities and submission order alone decide the order of jobs, and each job has one
    /// task shape. Only then can the linter compute that order itself.
    pub(super) fn has_fixed_order(&self, jobs: &[JobId]) -> bool {
        let view = self.view;
        let sharing = &self.view.sharing;
        let is_default_policy = |policy: &QueuePolicy| {
            *policy == QueuePolicy { backfill_depth: policy.backfill_depth, ..QueuePolicy::DEFAULT }
        };
        let has_one_shape = |job: &Job| {
            let has_run = job.tasks.iter().any(|(_, status)| status.attempt.0 > 0);
            job.plan.any_of.is_empty() && !(has_run && job.plan.sizing().spares > 0)
        };
        let is_repair_only = |job_id: JobId| {
            view.jobs[job_id].plan.array.is_none() && view.repairs_of(job_id).next().is_some()
        };
        sharing.entitlements.len() + sharing.reservations.len() + sharing.preemptions.len() == 0
            && view.queues.iter().all(|(_, queue)| is_default_policy(queue.set.policy()))
            && jobs
                .iter()
                .all(|job_id| has_one_shape(&view.jobs[*job_id]) || is_repair_only(*job_id))
    }

    /// Checks a plan whose order of jobs depends on policies, in the plan's own order. The
    /// simulator checks that order.
    pub(super) fn check_in_plan_order(&mut self, result: &Planned, pending_jobs: &[JobId]) {
        let view = self.view;
        let placements = &result.plan.placements;
        let mut placed_by_job: BTreeMap<JobId, (usize, BTreeSet<TaskIndex>)> = BTreeMap::new();
        for (position, placement) in placements.iter().enumerate() {
            self.activate(|hold| hold.placements_before == position);
            if !pending_jobs.contains(&placement.job) {
                self.report(placement.job, Rule::NotPending);
                continue;
            }
            let (gang_count, taken_tasks) = placed_by_job.entry(placement.job).or_default();
            self.check_placement(&view.jobs[placement.job], placement, *gang_count, taken_tasks);
            *gang_count += 1;
        }
        self.activate(|hold| hold.placements_before >= placements.len());
        for job_id in pending_jobs
            .iter()
            .filter(|job_id| result.complete && !placed_by_job.contains_key(job_id))
        {
            self.check_no_room(*job_id, &view.jobs[*job_id]);
        }
        for addition in result.plan.more_nodes.iter().flatten() {
            self.check_more_nodes(addition);
        }
    }

    /// Checks that an unplaced job does not fit the remaining resources. Skips jobs that something
    /// other than a lack of nodes could block.
    fn check_no_room(&mut self, job_id: JobId, job: &Job) {
        let view = self.view;
        let shape = self.shape(job);
        let quota_keys = State::payers(job).keys();
        let placed_gang_count = 0;
        let is_checked = shape.groups.len() == 1
            && job.tasks.counts().of(TaskState::Queued) > 0
            && job.failures.is_none()
            && view.lacking(job).is_empty()
            && view.repairs_of(job_id).next().is_none()
            && !self.is_throttled(job, placed_gang_count)
            && quota_keys.iter().all(|(_, scope, _)| self.holdings.limit(*scope).is_none());
        for domain in self.domains(shape).iter().filter(|_| is_checked) {
            let demand = self.demand(shape, FIRST_GROUP, domain.pool);
            let free_nodes = view.nodes.iter().filter(|(node_id, node)| {
                self.could_fit(job, &demand, domain, node)
                    && self.fits_now(job, &demand, domain, *node_id)
            });
            if free_nodes.count() >= shape.nodes_min() as usize {
                self.report(job_id, Rule::PassedOver);
            }
        }
    }

    /// Applies the plan's holds that match `is_due` to all later placements.
    pub(super) fn activate(&mut self, is_due: impl Fn(&Hold) -> bool) {
        self.holds.extend(self.claims.holds.iter().filter(|hold| is_due(hold)));
    }

    /// The first job with an active hold on a node.
    pub(super) fn held_by(&self, node_id: NodeId) -> Option<JobId> {
        self.holds
            .iter()
            .find(|hold| hold.nodes().any(|held_id| held_id == node_id))
            .map(|hold| hold.job)
    }

    /// When an attempt of `job` that starts now would have released its resources.
    pub(super) fn release_ms(&self, job: &Job) -> u64 {
        self.now_ms.saturating_add(job.plan.span_ms().unwrap_or(u64::MAX))
    }

    /// The resources of a node that an attempt of `job` may use: the minimum of the free resources
    /// now, and at the start of each hold that begins while the attempt may run.
    pub(super) fn unheld(&self, job: &Job, node_id: NodeId) -> FreeResources {
        let node = &self.view.nodes[node_id];
        let super::NodeRoom { free: mut minimum, placed, .. } = self.room(node_id, node);
        let node_holds =
            || self.holds.iter().filter(|hold| hold.nodes().any(|held_id| held_id == node_id));
        let start_of = |hold: &&Hold| hold.start_ms.unwrap_or(self.now_ms);
        for at_ms in node_holds().map(start_of).filter(|at_ms| *at_ms < self.release_ms(job)) {
            let mut free_then = FreeResources::when_empty(node);
            for release in releases_of(self.view, node_id).iter().chain(&placed) {
                if at_ms == self.now_ms || release.moment.at_ms > at_ms {
                    free_then.subtract(&release.amounts, &release.gpus);
                }
            }
            let active_holds =
                node_holds().filter(|hold| (start_of(hold)..hold.until_ms).contains(&at_ms));
            for assignment in active_holds
                .flat_map(|hold| &hold.shares)
                .filter(|assignment| assignment.node == node_id)
            {
                free_then.subtract(&assignment.amounts, &assignment.gpus);
            }
            let parts = minimum
                .parts
                .iter()
                .zip(&free_then.parts)
                .map(|(earlier, then)| *earlier.min(then))
                .collect();
            let amounts = Amounts::min(&minimum.amounts, &free_then.amounts);
            minimum = FreeResources { amounts, parts, idle: false };
        }
        minimum
    }
}
