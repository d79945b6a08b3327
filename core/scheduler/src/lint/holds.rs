//! Checks that placements respect earlier holds, and use the resources that those leave free.

use super::{Linter, Rule};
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
    /// Whether priorities and submission alone decide the order, and each job has one shape.
    pub(super) fn has_fixed_order(&self, jobs: &[JobId]) -> bool {
        let view = self.view;
        let sharing = &self.view.sharing;
        let is_plain = |policy: &QueuePolicy| {
            *policy == QueuePolicy { backfill_depth: policy.backfill_depth, ..QueuePolicy::DEFAULT }
        };
        let has_one_shape = |job: &Job| {
            let has_run = job.tasks.iter().any(|(_, status)| status.attempt.0 > 0);
            job.plan.any_of.is_empty() && !(has_run && job.plan.sizing().spares > 0)
        };
        let is_repair_only =
            |id: JobId| view.jobs[id].plan.array.is_none() && view.repairs_of(id).next().is_some();
        sharing.entitlements.len() + sharing.reservations.len() + sharing.preemptions.len() == 0
            && view.queues.iter().all(|(_, queue)| is_plain(queue.set.policy()))
            && jobs.iter().all(|id| has_one_shape(&view.jobs[*id]) || is_repair_only(*id))
    }

    /// Checks a plan whose order depends on policies. The simulator checks that order.
    pub(super) fn check_in_plan_order(&mut self, planned: &Planned, pending: &[JobId]) {
        let view = self.view;
        let placements = &planned.plan.placements;
        let mut placed: BTreeMap<JobId, (usize, BTreeSet<TaskIndex>)> = BTreeMap::new();
        for (position, placement) in placements.iter().enumerate() {
            self.activate(|hold| hold.placements_before == position);
            if !pending.contains(&placement.job) {
                self.report(placement.job, Rule::NotPending);
                continue;
            }
            let (gangs, tasks) = placed.entry(placement.job).or_default();
            self.check_placement(&view.jobs[placement.job], placement, *gangs, tasks);
            *gangs += 1;
        }
        self.activate(|hold| hold.placements_before >= placements.len());
        for id in pending.iter().filter(|id| planned.complete && !placed.contains_key(id)) {
            self.check_no_room(*id, &view.jobs[*id]);
        }
        planned
            .plan
            .more_nodes
            .iter()
            .flatten()
            .for_each(|more_nodes| self.check_more_nodes(more_nodes));
    }

    /// Checks that a job which only a lack of nodes can block does not fit the remaining resources.
    fn check_no_room(&mut self, id: JobId, job: &Job) {
        let view = self.view;
        let shape = self.shape(job);
        let keys = State::payers(job).keys();
        let is_plain = shape.groups.len() == 1
            && job.tasks.counts().of(TaskState::Queued) > 0
            && job.failures.is_none()
            && view.lacking(job).is_empty()
            && view.repairs_of(id).next().is_none()
            && !self.is_throttled(job, 0)
            && keys.iter().all(|(_, scope, _)| self.holdings.limit(*scope).is_none());
        for domain in self.domains(shape).iter().filter(|_| is_plain) {
            let demand = self.demand(shape, 0, domain.pool);
            let free = view.nodes.iter().filter(|(id, node)| {
                self.could_fit(job, &demand, domain, node)
                    && self.fits_now(job, &demand, domain, *id)
            });
            if free.count() >= shape.nodes_min() as usize {
                self.report(id, Rule::PassedOver);
            }
        }
    }

    /// Applies some of the plan's holds to all later placements.
    pub(super) fn activate(&mut self, is_due: impl Fn(&Hold) -> bool) {
        self.holds.extend(self.claims.holds.iter().filter(|hold| is_due(hold)));
    }

    pub(super) fn held_by(&self, node: NodeId) -> Option<JobId> {
        self.holds.iter().find(|hold| hold.nodes().any(|held| held == node)).map(|hold| hold.job)
    }

    pub(super) fn release_ms(&self, job: &Job) -> u64 {
        self.now_ms.saturating_add(job.plan.span_ms().unwrap_or(u64::MAX))
    }

    /// A node's minimum free resources over the starts of all holds during an attempt of `job`.
    pub(super) fn unheld(&self, job: &Job, id: NodeId) -> FreeResources {
        let node = &self.view.nodes[id];
        let super::NodeRoom { free: mut least, placed, .. } = self.room(id, node);
        let holds = || self.holds.iter().filter(|hold| hold.nodes().any(|held| held == id));
        let from_ms = |hold: &&Hold| hold.start_ms.unwrap_or(self.now_ms);
        for at_ms in holds().map(from_ms).filter(|at_ms| *at_ms < self.release_ms(job)) {
            let mut room = FreeResources::when_empty(node);
            for running in releases_of(self.view, id).iter().chain(&placed) {
                if at_ms == self.now_ms || running.moment.at_ms > at_ms {
                    room.subtract(&running.amounts, &running.gpus);
                }
            }
            let active = holds().filter(|hold| (from_ms(hold)..hold.until_ms).contains(&at_ms));
            for share in active.flat_map(|hold| &hold.shares).filter(|share| share.node == id) {
                room.subtract(&share.amounts, &share.gpus);
            }
            let parts = least.parts.iter().zip(&room.parts).map(|(a, b)| *a.min(b)).collect();
            let amounts = Amounts::min(&least.amounts, &room.amounts);
            least = FreeResources { amounts, parts, idle: false };
        }
        least
    }
}
