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
    /// Fills in the tasks of all placements. The length of a chain depends on how many there are.
    pub(crate) fn assign_tasks(&mut self) {
        for (id, progress) in &self.progress {
            for (gang, tasks) in progress.placed.iter().zip(self.chains_of(*id, progress)) {
                self.placements[gang.position].tasks = tasks;
            }
        }
    }

    fn chains_of(&self, id: JobId, progress: &Progress) -> Vec<Vec<TaskRange>> {
        let job = &self.view.jobs[id];
        let (repaired, found) = (self.job_repairs(id, job).queued, progress.placed.len());
        if !repaired.is_empty() {
            return chains::single_tasks_except(job, &repaired, found);
        }
        let (queued, found) = (job.tasks.counts().of(TaskState::Queued), found as u32);
        let len = if queued <= found || !job.plan.chains() || progress.alternative.is_some() {
            1
        } else {
            let places = job.allocations.saturating_add(found).saturating_add(progress.unreached);
            chains::chain_len(queued, places, chains::chain_max(self.view, job, self.policy))
        };
        let lens = progress.placed.iter().map(|gang| if gang.may_chain { len } else { 1 });
        chains::build_chains(job, lens)
    }

    /// A chain outlasts one task's time limit, so it must not run into a hold, a drain or a
    /// reservation. Where tasks have just failed or must save their outputs, it would only wait.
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

    /// How many more tasks would find a place if the plan had room for them, up to a number.
    pub(crate) fn count_places(
        &self,
        request: &PlacementRequest<'_>,
        options: &PoolOptions<'_>,
        upto: u32,
    ) -> u32 {
        let mut places: u32 = 0;
        for option in &options.options {
            for id in self.candidates(request, option, 0) {
                places = places.saturating_add(self.places_on(id, request, option));
                if places >= upto {
                    return upto;
                }
            }
        }
        places
    }

    /// How many shares of the first group fit on a node, about.
    fn places_on(
        &self,
        id: NodeId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> u32 {
        let demand = &option.demands[0];
        let plain = !request.has_node_selector
            && request.lacking.is_empty()
            && !demand.exclusive
            && demand.gpus.count == GpuCount::None;
        if plain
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
