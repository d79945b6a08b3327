//! Adds nodes to running attempts: to replenish spares that were used up, and to grow elastic
//! gangs. These attempts get only the resources that remain after all waiting jobs were considered,
//! and get no holds.

use crate::placement_request::{PlacementRequest, PoolOption};
use crate::precedence::Precedence;
use crate::round::Round;
use yard_common::id::AllocationId;
use yard_common::limits::PLAN_PLACEMENTS_MAX;
use yard_core::command::NodeAddition;
use yard_core::fit;
use yard_core::state::{Allocation, QuotaTable};

impl Round<'_> {
    /// Gives running attempts the additional nodes that they can use, in their jobs' order of
    /// precedence.
    pub(crate) fn add_nodes_to_running_attempts(&mut self) {
        let view = self.view;
        let expansions =
            view.spare_or_elastic_allocations.iter().filter_map(|(allocation_id, ())| {
                let allocation = &view.allocations[*allocation_id];
                let node_count = self.addable_node_count(allocation) as usize;
                let precedence = || Precedence::without_policies(view, allocation.job);
                let is_preempted = self.preemptions.victims.contains(allocation_id);
                (node_count > 0 && !is_preempted)
                    .then(|| (precedence(), *allocation_id, node_count))
            });
        let mut expansions: Vec<_> = expansions.collect();
        expansions.sort_unstable();
        expansions.truncate(PLAN_PLACEMENTS_MAX);
        for (_, allocation_id, node_count) in expansions {
            self.add_nodes_to_attempt(allocation_id, node_count);
        }
    }

    /// How many more nodes an attempt may get. While one of its nodes is promised to a waiting
    /// task, the attempt gets only its missing spares: a gang that grows restarts with a new time
    /// limit, which would delay that task.
    fn addable_node_count(&self, allocation: &Allocation) -> u32 {
        let node_count = self.view.usable_extra_node_count(allocation, self.now_ms);
        let promises = self.view.sharing.promises();
        let is_promised = |node| promises.iter().any(|promise| promise.includes(node));
        if node_count == 0 || !allocation.nodes().any(is_promised) {
            return node_count;
        }
        let spare_count = self.view.jobs[allocation.job].compiled.sizing().spare_count;
        node_count.min(spare_count.saturating_sub(allocation.spares().len() as u32))
    }

    /// Whether `option`, a candidate pool, zone and GPU model, matches the nodes of a running
    /// attempt. Only matching nodes are added, because the next attempt must be able to start on
    /// the old and new nodes together. If it could not, the task would restart repeatedly. For
    /// example, an exclusive gang cannot mix nodes with and without GPUs.
    pub(crate) fn option_matches_attempt(
        &self,
        allocation: &Allocation,
        option: &PoolOption<'_>,
    ) -> bool {
        let resizable_group_index = self.view.jobs[allocation.job].compiled.sizing().group_index;
        let mut assignments = allocation.assignments.iter();
        let model = assignments.find_map(|assignment| {
            fit::granted_gpu_model(self.view.nodes.get(assignment.node)?, &assignment.gpus)
        });
        if model.is_some() && model != option.gpu_model.as_deref() {
            return false;
        }
        let mut group_assignments = allocation
            .assignments
            .iter()
            .filter(|assignment| assignment.group_index == resizable_group_index);
        group_assignments
            .find_map(|assignment| self.cache.node_index.get(assignment.node))
            .is_some_and(|indexed_node| {
                let node_kind = &self.ledger.node_kinds[indexed_node.kind_index];
                let demand = &option.demands[usize::from(resizable_group_index)];
                option.includes(node_kind)
                    && node_kind.has_gpus(demand, option.gpu_model.as_deref())
            })
    }

    /// Adds up to `node_count` nodes to an attempt. Nodes on which the job has failed are never
    /// added, since the attempt can continue without them.
    fn add_nodes_to_attempt(&mut self, allocation_id: AllocationId, node_count: usize) {
        let view = self.view;
        let allocation = &self.view.allocations[allocation_id];
        let job = &view.jobs[allocation.job];
        // The group that has the spares, and whose size may change.
        let group_index = job.compiled.sizing().group_index;
        // A task shape that requests only the additional nodes.
        let mut additional_shape = job.compiled.shape.clone();
        for (index, group) in (0u8..).zip(&mut additional_shape.groups) {
            group.nodes_min = 0;
            group.nodes_max = if index == group_index { node_count as u32 } else { 0 };
        }
        // The new nodes must be in the topology domain that the attempt already uses.
        if let Some(level) = additional_shape.selector.required_topology_level.take() {
            let domain = fit::label_value(&view.nodes[allocation.assignments[0].node], &level);
            additional_shape.selector.labels.push((level, domain.unwrap_or_default().into()));
        }
        let base_request = PlacementRequest::new(view, job, self.now_ms)
            .with_required_paths_and_avoided_nodes(view, self.now_ms, job);
        let current_nodes = allocation
            .assignments
            .iter()
            .map(|assignment| (assignment.node, assignment.group_index));
        let nodes_taken_by_group = current_nodes
            .chain(allocation.spares().iter().map(|spare| (spare.node, group_index)))
            .collect();
        let groups_hardest_first = vec![group_index.into()];
        let mut request = PlacementRequest {
            shape: &additional_shape,
            nodes_taken_by_group,
            groups_hardest_first,
            quota_task_count: 0,
            ..base_request
        };
        // Quotas are ignored here, and checked once the nodes are chosen.
        let mut options =
            request.pool_options(view, &self.ledger.node_kinds, &QuotaTable::default());
        options.allowed.retain(|option| self.option_matches_attempt(allocation, option));
        let Some(mut gang) = self.choose_reliable_gang(&mut request, &mut options) else { return };
        let can_all_join = gang
            .assignments
            .iter()
            .all(|assignment| view.can_join_gang(allocation, assignment.node, &assignment.gpus));
        if can_all_join
            && self.quota_used_or_claimed.can_add(&request.quota_subjects, &gang.quota_usage)
        {
            self.allocate(&request, &options.allowed[gang.option_index].demands, &gang);
            gang.assignments.sort_unstable_by_key(|assignment| assignment.node);
            self.node_additions
                .push(NodeAddition { allocation: allocation_id, assignments: gang.assignments });
        }
    }
}
