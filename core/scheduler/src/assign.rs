//! Assigns queued tasks to the gangs that a round has placed.

use crate::chains;
use crate::gpus::places_in;
use crate::placement_request::{PlacementRequest, PoolOption, PoolOptions};
use crate::round::{Progress, Round};
use yard_common::gpu::GpuCount;
use yard_common::id::{JobId, NodeId, TaskRange};
use yard_common::state::TaskState;
use yard_core::state::{Failures, Job};

impl Round<'_> {
    /// Fills in the tasks of all placements. This comes last, since the length of a chain depends
    /// on the number of the job's placements.
    pub(crate) fn assign_tasks(&mut self) {
        for (id, progress) in &self.progress {
            for (gang, tasks) in progress.placed.iter().zip(self.chains_of(*id, progress)) {
                self.placements[gang.position].tasks = tasks;
            }
        }
    }

    fn chains_of(&self, id: JobId, progress: &Progress) -> Vec<Vec<TaskRange>> {
        let job = &self.view.jobs[id];
        let repaired = self.job_repairs(id, job).queued;
        let gang_count = progress.placed.len();
        if !repaired.is_empty() {
            return chains::single_tasks_except(job, &repaired, gang_count);
        }
        let queued = job.tasks.counts().of(TaskState::Queued);
        let gang_count = gang_count as u32;
        let len = if queued <= gang_count || !job.plan.chains() || progress.alternative.is_some() {
            1
        } else {
            let places =
                job.allocations.saturating_add(gang_count).saturating_add(progress.unreached);
            chains::chain_len(queued, places, chains::chain_max(self.view, job, self.policy))
        };
        let lens = progress.placed.iter().map(|gang| if gang.may_chain { len } else { 1 });
        chains::build_chains(job, lens)
    }

    /// Whether a job may run a chain on a node. A chain outlasts one task's time limit, so it must
    /// not run into a hold, a drain or a reservation. It would only delay tasks on a node where the
    /// job has just failed, or where tasks must save their outputs.
    pub(crate) fn may_chain_on(&self, job: &Job, node: NodeId) -> bool {
        let Some((kind, _)) = self.ledger.free_on(node) else { return false };
        let kind = &self.ledger.kinds[kind];
        let mut failures = job.failures.iter().flat_map(Failures::all);
        kind.drain_ms.is_none()
            && kind.reserved.iter().all(|window| window.workspace == job.workspace)
            && !self.ledger.is_held(node)
            && !failures.any(|failure| failure.in_a_row > 0 && failure.node == node)
            && !self.view.pools[kind.pool].saves()
    }

    /// How many more tasks would fit if the plan were not full, up to `places_max`.
    pub(crate) fn count_places(
        &self,
        request: &PlacementRequest<'_>,
        options: &PoolOptions<'_>,
        places_max: u32,
    ) -> u32 {
        let mut places: u32 = 0;
        for option in &options.options {
            for id in self.candidates(request, option, 0) {
                places = places.saturating_add(self.places_on(id, request, option));
                if places >= places_max {
                    return places_max;
                }
            }
        }
        places
    }

    /// Approximately how many shares of the first group fit on a node.
    fn places_on(
        &self,
        id: NodeId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> u32 {
        let demand = &option.demands[0];
        let needs_only_amounts = !request.has_node_selector
            && request.lacking.is_empty()
            && !demand.exclusive
            && demand.gpus.count == GpuCount::None;
        if needs_only_amounts
            && self.ledger.get(id).is_none()
            && let Some(slot) = self.cache.slots.get(id)
        {
            return places_in(&slot.left, 0, demand);
        }
        let node = &self.view.nodes[id];
        if request.allows(node) {
            self.offer(request, id, node, None).places_at(option, 0)
        } else {
            0
        }
    }
}
