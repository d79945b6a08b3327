//! Whether a task could start if other jobs finished, or if a managed pool grew.

use crate::free_nodes::NodeKind;
use crate::gpus::NodeOffer;
use crate::growth::supply;
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::round::Round;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{NodeId, PoolId};
use yard_core::fit::FreeResources;
use yard_core::state::Node;

impl Round<'_> {
    /// Whether a task could start in a pool if other jobs finished.
    pub(crate) fn could_start(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> bool {
        self.domains(request, option).next().is_some()
    }

    /// The domains of a pool where a task could start if other jobs finished.
    pub(crate) fn domains<'r>(
        &'r self,
        request: &'r PlacementRequest<'_>,
        option: &'r PoolOption<'_>,
    ) -> impl Iterator<Item = Option<&'r str>> {
        let groups = &request.shape.groups;
        let mut counts: BTreeMap<Option<&str>, u32> = BTreeMap::new();
        let domains =
            self.capable_nodes(request, option, 0).map(|(_, node)| request.domain_of(node));
        domains.filter(move |domain| {
            let count = counts.entry(*domain).or_default();
            *count += 1;
            *count == groups[0].nodes_min.max(1)
                && (groups.len() == 1 || self.could_run(request, option, *domain))
        })
    }

    /// The kinds of nodes that suit a group.
    pub(crate) fn kinds_for<'r>(
        &'r self,
        request: &'r PlacementRequest<'_>,
        option: &'r PoolOption<'_>,
        group: usize,
    ) -> impl Iterator<Item = usize> {
        let kinds = self.ledger.kinds.iter().enumerate();
        kinds
            .filter(move |(_, kind)| self.could_use(request, option, group, kind))
            .map(|(index, _)| index)
    }

    /// Whether a task could start in a managed pool once other jobs finish and the pool grows.
    pub(crate) fn could_grow(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> bool {
        let capable = || self.capable_nodes(request, option, request.group_order[0]).count();
        supply::could_grow(self.view, self.now_ms, request, option)
            && capable() + self.machines_to_come(option.pool) >= request.shape.nodes_min() as usize
    }

    /// How many more nodes a managed pool may get: its maximum, less the machines that have been
    /// ready and stay. In a forecast, the latent nodes in use are taken too.
    pub(crate) fn machines_to_come(&self, pool: PoolId) -> usize {
        let max = self.view.managed_pools.get(&pool).map_or(0, |pool| pool.settings.max);
        let machines = self.view.machines_of(pool).map(|(_, machine)| machine);
        let staying =
            machines.filter(|machine| machine.counts_toward_min() && machine.ready_ms.is_some());
        let kinds = self.ledger.kinds.iter().filter(|kind| kind.pool == pool);
        let members: usize = kinds.map(|kind| kind.members.len()).sum();
        (max as usize).saturating_sub(staying.count().max(members))
    }

    /// The nodes that could run a share of a group, were they empty.
    pub(crate) fn capable_nodes<'r>(
        &'r self,
        request: &'r PlacementRequest<'_>,
        option: &'r PoolOption<'_>,
        group: usize,
    ) -> impl Iterator<Item = (NodeId, &'r Node)> {
        let kinds = self
            .ledger
            .kinds
            .iter()
            .filter(move |kind| self.could_use(request, option, group, kind));
        kinds
            .flat_map(|kind| kind.members.iter())
            .map(|(id, ())| (*id, &self.view.nodes[*id]))
            .filter(move |(_, node)| {
                request.allows(node) && self.is_big_enough(option, group, node)
            })
    }

    pub(crate) fn could_use(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        group: usize,
        kind: &NodeKind,
    ) -> bool {
        request.may_use(kind, option)
            && kind.has_gpus(&option.demands[group], option.model.as_deref())
    }

    pub(crate) fn is_big_enough(&self, option: &PoolOption<'_>, group: usize, node: &Node) -> bool {
        option.demands[group].amounts.fits(&node.facts.amounts)
    }

    /// Whether the smallest gang fits some of the nodes of a domain, were they all empty.
    fn could_run(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        domain: Option<&str>,
    ) -> bool {
        // Sort by id, since the order of kinds depends on the cache's history.
        let members =
            (0..option.demands.len()).flat_map(|group| self.capable_nodes(request, option, group));
        let members =
            members.filter(|(_, node)| request.domain_of(node) == domain).map(|(id, _)| id);
        let nodes: Vec<NodeId> = members.collect::<BTreeSet<_>>().into_iter().collect();
        self.smallest_gang_on(request, option, &nodes).is_some()
    }

    /// The first of `nodes` that suffice for the smallest gang, if they were all empty.
    fn smallest_gang_on(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        nodes: &[NodeId],
    ) -> Option<Vec<NodeId>> {
        let mut rooms: BTreeMap<NodeId, FreeResources> = BTreeMap::new();
        for group in &request.group_order {
            let wanted = request.shape.groups[*group].nodes_min as usize;
            let members: BTreeSet<NodeId> =
                self.capable_nodes(request, option, *group).map(|(id, _)| id).collect();
            let mut group_nodes = BTreeSet::new();
            // Try unused nodes first: a share there takes nothing from other groups.
            for shared in [false, true] {
                for id in nodes.iter().filter(|id| members.contains(id)) {
                    if group_nodes.len() == wanted {
                        break;
                    }
                    if group_nodes.contains(id) || rooms.contains_key(id) != shared {
                        continue;
                    }
                    let node = &self.view.nodes[*id];
                    let room =
                        rooms.get(id).cloned().unwrap_or_else(|| FreeResources::when_empty(node));
                    let offer = NodeOffer { node, room: Some(&room) };
                    let Some(grant) = offer.take_at(option, *group) else { continue };
                    let mut remaining = offer.room();
                    remaining
                        .take(&option.demands[*group], node, &grant)
                        .expect("the offer was checked");
                    rooms.insert(*id, remaining);
                    group_nodes.insert(*id);
                }
            }
            if group_nodes.len() < wanted {
                return None;
            }
        }
        Some(rooms.into_keys().collect())
    }
}
