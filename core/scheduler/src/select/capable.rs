//! Whether a task could start if other jobs finished, or if a managed pool grew. A node is
//! **capable** if an assignment would fit on it when it is empty; this is unrelated to agent
//! capabilities.
//!
//! An *option* is a pool, zone and GPU model that a gang could use. A node *kind* is a set of nodes
//! with the same pool, zone and GPUs. A *group* is the part of a gang that has one role. A job's
//! *smallest gang* has the minimum number of nodes in each group.

use crate::gpus::NodeAvailability;
use crate::growth::supply;
use crate::node_index::NodeKind;
use crate::placement_request::{FIRST_GROUP, PlacementRequest, PoolOption};
use crate::round::Round;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{NodeId, PoolId};
use yard_core::fit::FreeResources;
use yard_core::state::Node;

impl Round<'_> {
    /// Whether a task could start with an option if all other jobs finished.
    pub(crate) fn could_start_on_idle_cluster(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> bool {
        self.capable_domains(request, option).next().is_some()
    }

    /// The topology domains of an option in which a task could start if all other jobs finished. If
    /// the job requires no topology level, the only domain is `None`.
    pub(crate) fn capable_domains<'r>(
        &'r self,
        request: &'r PlacementRequest<'_>,
        option: &'r PoolOption<'_>,
    ) -> impl Iterator<Item = Option<&'r str>> {
        let groups = &request.shape.groups;
        let mut node_counts: BTreeMap<Option<&str>, u32> = BTreeMap::new();
        let node_domains = self
            .capable_nodes(request, option, FIRST_GROUP)
            .map(|(_, node)| request.domain_of(node));
        node_domains.filter(move |domain| {
            let count = node_counts.entry(*domain).or_default();
            *count += 1;
            // Yield each domain once: when it has enough capable nodes for the first group. With
            // several groups, the whole gang must fit too.
            *count == groups[FIRST_GROUP].nodes_min.max(1)
                && (groups.len() == 1 || self.fits_empty_domain(request, option, *domain))
        })
    }

    /// The indexes of the node kinds that suit a group.
    pub(crate) fn suitable_kinds<'r>(
        &'r self,
        request: &'r PlacementRequest<'_>,
        option: &'r PoolOption<'_>,
        group_index: usize,
    ) -> impl Iterator<Item = usize> {
        let kinds = self.ledger.node_kinds.iter().enumerate();
        kinds
            .filter(move |(_, kind)| self.kind_suits_group(request, option, group_index, kind))
            .map(|(index, _)| index)
    }

    /// Whether a task could start in a managed pool once other jobs finish and the pool grows.
    pub(crate) fn could_start_after_growth(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> bool {
        let capable_count =
            || self.capable_nodes(request, option, request.hardest_group_index()).count();
        supply::can_order_for(self.view, self.now_ms, request, option)
            && capable_count() + self.addable_machine_count(option.pool)
                >= request.shape.nodes_min() as usize
    }

    /// How many more machines a managed pool may get: its maximum, less its current size. That size
    /// is the larger of two counts:
    ///
    /// - its machines that have become ready, and are not being removed;
    /// - its schedulable nodes, which in a forecast include the latent nodes in use.
    pub(crate) fn addable_machine_count(&self, pool: PoolId) -> usize {
        let machines_max =
            self.view.managed_pools.get(&pool).map_or(0, |pool| pool.settings.machines_max);
        let machines = self.view.machines_of(pool).map(|(_, machine)| machine);
        let ready_machines =
            machines.filter(|machine| machine.is_active() && machine.ready_at_ms.is_some());
        let kinds = self.ledger.node_kinds.iter().filter(|kind| kind.pool == pool);
        let node_count: usize = kinds.map(|kind| kind.schedulable_nodes.len()).sum();
        (machines_max as usize).saturating_sub(ready_machines.count().max(node_count))
    }

    /// The nodes that could run an assignment of a group if they were empty.
    pub(crate) fn capable_nodes<'r>(
        &'r self,
        request: &'r PlacementRequest<'_>,
        option: &'r PoolOption<'_>,
        group_index: usize,
    ) -> impl Iterator<Item = (NodeId, &'r Node)> {
        let kinds = self
            .ledger
            .node_kinds
            .iter()
            .filter(move |kind| self.kind_suits_group(request, option, group_index, kind));
        kinds
            .flat_map(|kind| kind.schedulable_nodes.iter())
            .map(|(node_id, ())| (*node_id, &self.view.nodes[*node_id]))
            .filter(move |(_, node)| {
                request.allows_node(node) && self.is_big_enough(option, group_index, node)
            })
    }

    /// Whether a request may use nodes of a kind, and they have the GPUs that a group needs.
    pub(crate) fn kind_suits_group(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        group_index: usize,
        kind: &NodeKind,
    ) -> bool {
        request.may_use_kind(kind, option)
            && kind.has_gpus(&option.demands[group_index], option.gpu_model.as_deref())
    }

    /// Whether a node's total CPU, memory and disk suffice for an assignment of a group.
    pub(crate) fn is_big_enough(
        &self,
        option: &PoolOption<'_>,
        group_index: usize,
        node: &Node,
    ) -> bool {
        option.demands[group_index].amounts.fits_in(&node.inventory.amounts)
    }

    /// Whether the smallest gang would fit the nodes of a domain if they were all empty.
    fn fits_empty_domain(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        domain: Option<&str>,
    ) -> bool {
        let capable_nodes = (0..option.demands.len())
            .flat_map(|group_index| self.capable_nodes(request, option, group_index));
        let domain_nodes = capable_nodes
            .filter(|(_, node)| request.domain_of(node) == domain)
            .map(|(node_id, _)| node_id);
        // Sort by id: the order of the node kinds depends on the history of the scheduler's cache,
        // and must not affect the plan.
        let nodes: Vec<NodeId> = domain_nodes.collect::<BTreeSet<_>>().into_iter().collect();
        self.smallest_gang_on(request, option, &nodes).is_some()
    }

    /// The nodes that the job's smallest gang would use if all of `nodes` were empty; `None` if it
    /// would not fit. Earlier entries of `nodes` are preferred.
    fn smallest_gang_on(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        nodes: &[NodeId],
    ) -> Option<Vec<NodeId>> {
        let mut remaining_by_node: BTreeMap<NodeId, FreeResources> = BTreeMap::new();
        for group_index in &request.groups_hardest_first {
            let nodes_min = request.shape.groups[*group_index].nodes_min as usize;
            let capable_nodes: BTreeSet<NodeId> = self
                .capable_nodes(request, option, *group_index)
                .map(|(node_id, _)| node_id)
                .collect();
            let mut group_nodes = BTreeSet::new();
            // Try unused nodes first: an assignment there takes nothing from other groups.
            for should_reuse_nodes in [false, true] {
                for node_id in nodes.iter().filter(|node_id| capable_nodes.contains(node_id)) {
                    if group_nodes.len() == nodes_min {
                        break;
                    }
                    if group_nodes.contains(node_id)
                        || remaining_by_node.contains_key(node_id) != should_reuse_nodes
                    {
                        continue;
                    }
                    let node = &self.view.nodes[*node_id];
                    let available = remaining_by_node
                        .get(node_id)
                        .cloned()
                        .unwrap_or_else(|| FreeResources::when_empty(node));
                    let availability = NodeAvailability { node, free_override: Some(&available) };
                    let Some(gpus) = availability.choose_gpus_for_group(option, *group_index)
                    else {
                        continue;
                    };
                    let mut remaining = availability.clone_resources();
                    remaining
                        .try_subtract(&option.demands[*group_index], node, &gpus)
                        .expect("the assignment was checked to fit");
                    remaining_by_node.insert(*node_id, remaining);
                    group_nodes.insert(*node_id);
                }
            }
            if group_nodes.len() < nodes_min {
                return None;
            }
        }
        Some(remaining_by_node.into_keys().collect())
    }
}
