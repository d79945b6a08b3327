//! Additional nodes for running attempts: replacements for used spares, and the growth of elastic
//! gangs. They get the resources that remain after all waiting jobs' turns, and make no holds.

use crate::order::Precedence;
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::round::Round;
use yard_common::id::AllocationId;
use yard_common::limits::PLAN_PLACEMENTS_MAX;
use yard_core::command::MoreNodes;
use yard_core::fit;
use yard_core::state::{Allocation, Holdings};

impl Round<'_> {
    /// Gives attempts the nodes that they want, in the order of their jobs.
    pub(crate) fn add_nodes(&mut self) {
        let view = self.view;
        let wanted = view.flexible.iter().filter_map(|(id, ())| {
            let allocation = &view.allocations[*id];
            let nodes = view.nodes_wanted(allocation, self.now_ms) as usize;
            let turn = || Precedence::fixed(view, allocation.job);
            (nodes > 0).then(|| (turn(), *id, nodes))
        });
        let mut wanted: Vec<_> = wanted.collect();
        wanted.sort_unstable();
        wanted.truncate(PLAN_PLACEMENTS_MAX);
        wanted.into_iter().for_each(|(_, id, nodes)| self.add_nodes_to(id, nodes));
    }

    /// Whether an option has the pool, zone and GPUs of a running attempt. A node that could not
    /// start with the others would stop the gang repeatedly and in vain: exclusive nodes without
    /// GPUs cannot be combined with nodes that have some.
    pub(crate) fn is_home(&self, allocation: &Allocation, option: &PoolOption<'_>) -> bool {
        let group = self.view.jobs[allocation.job].plan.sizing().group;
        let mut shares = allocation.shares.iter();
        let model =
            shares.find_map(|share| fit::model_of(self.view.nodes.get(share.node)?, &share.gpus));
        if model.is_some() && model != option.model.as_deref() {
            return false;
        }
        let mut own = allocation.shares.iter().filter(|share| share.group == group);
        own.find_map(|share| self.cache.slots.get(share.node)).is_some_and(|slot| {
            let kind = &self.ledger.kinds[slot.kind];
            let demand = &option.demands[usize::from(group)];
            option.includes(kind) && kind.has_gpus(demand, option.model.as_deref())
        })
    }

    /// Nodes on which the job has failed are never added, since it can run without them.
    fn add_nodes_to(&mut self, id: AllocationId, wanted: usize) {
        let view = self.view;
        let allocation = &self.view.allocations[id];
        let job = &view.jobs[allocation.job];
        let group = job.plan.sizing().group;
        let mut shape = job.plan.shape.clone();
        for (index, resized) in (0u8..).zip(&mut shape.groups) {
            (resized.nodes_min, resized.nodes_max) =
                (0, if index == group { wanted as u32 } else { 0 });
        }
        if let Some(level) = shape.place.within.take() {
            let value = fit::label_of(&view.nodes[allocation.shares[0].node], &level);
            shape.place.labels.push((level, value.unwrap_or_default().into()));
        }
        let usual = PlacementRequest::new(view, job, self.now_ms).avoiding(view, self.now_ms, job);
        let own = allocation.shares.iter().map(|share| (share.node, share.group));
        let excluded =
            own.chain(allocation.spares().iter().map(|spare| (spare.node, group))).collect();
        let group_order = vec![group.into()];
        let request = PlacementRequest { shape: &shape, excluded, group_order, tasks: 0, ..usual };
        let mut options = request.options(view, &self.ledger.kinds, &Holdings::default());
        options.options.retain(|option| self.is_home(allocation, option));
        let Some(mut gang) = self.choose(&request, &mut options) else { return };
        if gang.shares.iter().all(|share| view.suits_gang(allocation, share.node, &share.gpus))
            && self.quota_used_or_claimed.can_add(&request.payers, &gang.holding)
        {
            self.allocate(&request, &options.options[gang.option].demands, &gang);
            gang.shares.sort_unstable_by_key(|share| share.node);
            self.more_nodes.push(MoreNodes { allocation: id, shares: gang.shares });
        }
    }
}
