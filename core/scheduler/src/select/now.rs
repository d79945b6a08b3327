//! Gang placement: the best fit in the best pool, whole or not at all.

use super::packing::{self, Fit};
use super::tightest::DomainNodes;
use crate::candidates::{Candidates, MinimumFree};
use crate::free_nodes::takes_tasks;
use crate::gpus::NodeOffer;
use crate::placement_request::{OverQuota, PlacementRequest, PoolOption, PoolOptions};
use crate::round::Round;
use crate::topology::Topology;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use yard_common::gpu::GpuGrant;
use yard_common::id::NodeId;
use yard_common::limits::GANG_NODES_MAX;
use yard_core::command::ShareChoice;
use yard_core::fit::{self, FreeResources};
use yard_core::state::{Holding, Node};

/// A gang that has all of its nodes.
pub(crate) struct Gang {
    /// The index of the gang's option in the list of options.
    pub(crate) option: usize,
    /// Group by group; within a group in rank order.
    pub(crate) shares: Vec<ShareChoice>,
    /// The gang's quota usage.
    pub(crate) holding: Holding,
}

/// A gang that is being put together.
struct PartialGang {
    /// The shares of each group, as they were found.
    groups: Vec<Vec<(NodeId, GpuGrant)>>,
    /// The remaining resources of nodes that groups of the gang share.
    rooms: BTreeMap<NodeId, FreeResources>,
    holding: Holding,
    /// The GPU parts that the gang leaves without CPUs or memory.
    stranded: u64,
}

/// A value of a topology level that all nodes must have.
#[derive(Clone, Copy)]
struct Level<'l> {
    label: &'l str,
    value: &'l str,
}

/// The parameters of a search for nodes.
#[derive(Clone, Copy)]
struct Search<'s> {
    request: &'s PlacementRequest<'s>,
    option: &'s PoolOption<'s>,
    /// None: the nodes may be in any domain.
    level: Option<Level<'s>>,
    /// Whether nodes that save copying are preferred.
    prefers_locality: bool,
    /// The only nodes to try, in order; none: all, best fit first.
    nodes: Option<&'s DomainNodes>,
}

impl PartialGang {
    fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.groups.iter().flatten().map(|(node, _)| *node)
    }

    fn new(groups: usize, tasks: u64) -> PartialGang {
        let holding = Holding { tasks, ..Holding::default() };
        PartialGang {
            groups: vec![Vec::new(); groups],
            rooms: BTreeMap::new(),
            holding,
            stranded: 0,
        }
    }

    fn nodes(&self) -> usize {
        self.groups.iter().map(Vec::len).sum()
    }

    fn finish(self, option: usize, topology: &Topology) -> Gang {
        let shares = self.groups.into_iter().enumerate().flat_map(|(group, mut nodes)| {
            let group = u8::try_from(group).expect("GROUPS_MAX fits a byte");
            nodes.sort_by_cached_key(|(node, _)| (topology.path(*node), *node));
            nodes.into_iter().map(move |(node, gpus)| ShareChoice { node, group, gpus })
        });
        Gang { option, shares: shares.collect(), holding: self.holding }
    }
}

impl<'a> Round<'a> {
    /// Chooses the nodes of one more task in the first pool that has room for it. Removes the
    /// options whose nodes turn out to exceed a quota.
    pub(crate) fn choose(
        &mut self,
        request: &PlacementRequest<'_>,
        options: &mut PoolOptions<'_>,
    ) -> Option<Gang> {
        let mut option_index = 0;
        let mut best = None::<(usize, PartialGang)>;
        while let Some(option) = options.options.get(option_index) {
            // Another GPU model of the same pool is tried only to strand fewer GPUs.
            if best.as_ref().is_some_and(|(first, best)| {
                !packing::is_better(0, best.stranded)
                    || !request.accepts_any_model()
                    || options.options[*first].pool != option.pool
            }) {
                break;
            }
            if let Some(draft) = self.choose_at(request, option) {
                // Exclusive nodes may be larger than the request, so check the quota again.
                if let Some(excess) =
                    self.quota_used_or_claimed.excess(&request.payers, &draft.holding)
                {
                    options
                        .over_quota
                        .get_or_insert(OverQuota { excess, requested: draft.holding });
                    options.options.remove(option_index);
                    continue;
                }
                if best
                    .as_ref()
                    .is_none_or(|(_, best)| packing::is_better(draft.stranded, best.stranded))
                {
                    best = Some((option_index, draft));
                }
            }
            option_index += 1;
        }
        best.map(|(option_index, draft)| draft.finish(option_index, &self.cache.topology))
    }

    /// Chooses a gang within one option. Locality must not delay or shrink the gang; if it would,
    /// the gang gets the best fit instead.
    fn choose_at(
        &mut self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> Option<PartialGang> {
        let usual = Search { request, option, level: None, nodes: None, prefers_locality: false };
        if request.savings.is_empty() {
            return self.choose_by(usual);
        }
        let local = self.choose_by(Search { prefers_locality: true, ..usual });
        let is_within_quota = |draft: &PartialGang| {
            self.quota_used_or_claimed.excess(&request.payers, &draft.holding).is_none()
        };
        let nodes_max: u32 = request.shape.groups.iter().map(|group| group.nodes_max).sum();
        let size = |draft: &Option<PartialGang>| draft.as_ref().map_or(0, PartialGang::nodes);
        let local = local.filter(is_within_quota);
        if size(&local) >= nodes_max as usize {
            return local;
        }
        let usual = self.choose_by(usual);
        if local.is_some() && size(&local) >= size(&usual) { local } else { usual }
    }

    /// Finds any gang, and then one that is as large and closer together.
    fn choose_by(&mut self, search: Search<'_>) -> Option<PartialGang> {
        let request = search.request;
        let view = self.view;
        let place = &request.shape.place;
        let mut gang = match &place.within {
            Some(label) => self.choose_within(search, label),
            None => self.draft(search),
        }?;
        if gang.nodes() < 2 {
            return Some(gang);
        }
        let levels = &view.sharing.settings.topology;
        let custom =
            place.prefer.as_deref().filter(|label| levels.iter().all(|level| **level != **label));
        let close = custom.and_then(|label| self.choose_within(search, label));
        if let Some(close) = close.filter(|close| self.may_replace(request, &gang, close)) {
            return Some(close);
        }
        let hardest = gang.groups[request.group_order[0]].len();
        let mut domains = self.tightest_domains(request, search.option, hardest);
        let ids: Vec<NodeId> = gang.ids().collect();
        while let Some((domain, nodes)) = domains.next(self, &ids) {
            let level = Some(Level { label: &levels[domain.level], value: &domain.name });
            let close = self.draft(Search { level, nodes: Some(&nodes), ..search });
            if let Some(close) = close.filter(|close| self.may_replace(request, &gang, close)) {
                gang = close;
                break;
            }
        }
        Some(gang)
    }

    /// Whether a closer gang gives up nothing: size, surviving or reserved nodes, or constraints.
    fn may_replace(
        &self,
        request: &PlacementRequest<'_>,
        old: &PartialGang,
        new: &PartialGang,
    ) -> bool {
        let is_own = |id: &NodeId| {
            let kind = self.ledger.free_on(*id).map(|(kind, _)| &self.ledger.kinds[kind]);
            request.is_preferred(*id) || kind.is_some_and(|kind| request.has_reserved(kind))
        };
        let mut domains = new.ids().map(|id| request.domain_of(&self.view.nodes[id]));
        let first = domains.next();
        new.nodes() >= old.nodes()
            && new.ids().filter(is_own).count() >= old.ids().filter(is_own).count()
            && domains.all(|domain| Some(domain) == first)
            && self.quota_used_or_claimed.excess(&request.payers, &new.holding).is_none()
    }

    /// Chooses nodes that share a value of `label`. Prefers the value where an elastic gang is
    /// largest, then where a repair has the most surviving nodes, then where the fewest nodes
    /// remain.
    fn choose_within(&mut self, search: Search<'_>, label: &str) -> Option<PartialGang> {
        let Search { request, option, .. } = search;
        let hardest = *request.group_order.first()?;
        let group = &request.shape.groups[hardest];
        let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
        let view = self.view;
        let mut steps = 0;
        for id in self.candidates(request, option, hardest) {
            steps += 1;
            let node = &view.nodes[id];
            let fits = || {
                request.allows(node)
                    && !request.avoids(id)
                    && self.offer(request, id, node, None).take_at(option, hardest).is_some()
            };
            if let Some(value) = fit::label_of(node, label).filter(|_| fits()) {
                *counts.entry(value).or_default() += 1;
            }
        }
        self.spend(steps);
        let enough = counts.into_iter().filter(|(_, count)| *count >= group.nodes_min);
        let mut values: Vec<_> = enough.collect();
        let preferred_count = |value: &str| {
            let preferred = request.preferred.iter().map(|(id, _)| &view.nodes[*id]);
            preferred.filter(|node| fit::label_of(node, label) == Some(value)).count()
        };
        values.sort_by_cached_key(|(value, count)| {
            (Reverse(*count.min(&group.nodes_max)), Reverse(preferred_count(value)), *count, *value)
        });
        for (value, _) in values {
            let level = Some(Level { label, value });
            if let Some(draft) = self.draft(Search { level, ..search }) {
                return Some(draft);
            }
        }
        None
    }

    /// Chooses the nodes of a gang. An elastic gang gets as many as are available.
    fn draft(&mut self, search: Search<'_>) -> Option<PartialGang> {
        let Search { request, .. } = search;
        let groups = &request.shape.groups;
        let mut draft = PartialGang::new(groups.len(), request.tasks);
        for group in &request.group_order {
            self.extend(&mut draft, search, *group, groups[*group].nodes_min);
            if draft.groups[*group].len() < groups[*group].nodes_min as usize {
                return None;
            }
        }
        for group in &request.group_order {
            if groups[*group].nodes_max > groups[*group].nodes_min {
                self.extend(&mut draft, search, *group, groups[*group].nodes_max);
            }
        }
        (draft.nodes() > 0).then_some(draft)
    }

    /// Adds nodes to the group at `index` until it has `size` of them.
    fn extend(&mut self, draft: &mut PartialGang, search: Search<'_>, index: usize, size: u32) {
        let Search { request, option, prefers_locality, .. } = search;
        let demand = &option.demands[index];
        let nodes_min = request.shape.groups[index].nodes_min;
        let has_groups = request.shape.groups.len() > 1;
        let mut steps = 0;
        // The group must not get a node twice.
        let mut chosen: BTreeSet<NodeId> = draft.groups[index].iter().map(|(id, _)| *id).collect();
        let preferred = request.preferred.iter().filter(|(id, group)| {
            usize::from(*group) == index && self.is_candidate(*id, request, option, index)
        });
        let listed = search.nodes.into_iter().flat_map(DomainNodes::iter);
        let listed = listed.filter(|id| self.is_candidate(*id, request, option, index));
        let by_best_fit = search.nodes.is_none().then(|| self.candidates(request, option, index));
        let mut candidates =
            preferred.map(|(id, _)| *id).chain(listed).chain(by_best_fit.into_iter().flatten());
        // The best fit, if a node with better locality was taken in its place.
        let mut skipped_best_fit = None;
        while draft.groups[index].len() < size as usize && draft.nodes() < GANG_NODES_MAX as usize {
            let share_on = |id: NodeId| {
                if chosen.contains(&id) { None } else { self.share_on(id, draft, search, index) }
            };
            let fits = candidates.by_ref().inspect(|_| steps += 1);
            let fits =
                fits.filter_map(|node| Some(Fit { node, gpus: share_on(node)?, stranded: 0 }));
            let next = || self.least_stranding(request, demand, fits);
            let Some(best_fit) = skipped_best_fit.take().or_else(next) else { break };
            let local_grant =
                |id| share_on(id).filter(|_| self.is_candidate(id, request, option, index));
            let better_locality =
                || self.better_locality(request, best_fit.node, draft.nodes(), local_grant);
            let better_locality = if prefers_locality && !request.is_preferred(best_fit.node) {
                better_locality()
            } else {
                None
            };
            skipped_best_fit = better_locality.is_some().then_some(best_fit);
            let (id, grant) = better_locality.unwrap_or((best_fit.node, best_fit.gpus));
            draft.stranded = if prefers_locality { 0 } else { best_fit.stranded };
            let node = &self.view.nodes[id];
            let mut holding = draft.holding;
            let sum = holding.amounts.checked_add(&demand.amounts_on(node));
            holding.amounts = sum.expect("what fits the nodes can be added up");
            holding.gpu_parts += grant.total_parts();
            let is_optional = draft.groups[index].len() >= nodes_min as usize;
            if is_optional && self.quota_used_or_claimed.excess(&request.payers, &holding).is_some()
            {
                break;
            }
            if has_groups {
                let mut room = self.offer(request, id, node, draft.rooms.get(&id)).room();
                room.take(demand, node, &grant).expect("the offer was checked");
                draft.rooms.insert(id, room);
            }
            draft.holding = holding;
            draft.groups[index].push((id, grant));
            if prefers_locality || !request.preferred.is_empty() {
                chosen.insert(id);
            }
        }
        drop(candidates);
        self.spend(steps);
    }

    /// The GPUs that a node grants to a share of a group, in addition to the gang's other shares
    /// there; none if the node is unsuitable or full.
    fn share_on(
        &self,
        id: NodeId,
        draft: &PartialGang,
        search: Search<'_>,
        group: usize,
    ) -> Option<GpuGrant> {
        let Search { request, option, level, .. } = search;
        let node = &self.view.nodes[id];
        let elsewhere =
            level.is_some_and(|level| fit::label_of(node, level.label) != Some(level.value));
        if elsewhere || request.excludes(id, group) || request.avoids(id) || !request.allows(node) {
            return None;
        }
        self.offer(request, id, node, draft.rooms.get(&id)).take_at(option, group)
    }

    /// The open nodes that may have room for a share of a group. Those that are reserved for the
    /// job come first, then gaps before holds, which longer jobs cannot use, and then the best fit.
    pub(crate) fn candidates<'r>(
        &'r self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        group: usize,
    ) -> impl Iterator<Item = NodeId> + use<'r, 'a> {
        let demand = &option.demands[group];
        let ledger = &self.ledger;
        let end_ms = request.release_ms;
        let need = MinimumFree::of(demand);
        let (own, others): (Vec<usize>, Vec<usize>) = self
            .kinds_for(request, option, group)
            .partition(|kind| request.has_reserved(&ledger.kinds[*kind]));
        let gaps = own.iter().chain(&others).flat_map(|kind| ledger.gaps(*kind, end_ms));
        let mut gaps: BinaryHeap<_> = gaps.filter(|free| need.fits(free)).map(Reverse).collect();
        let gaps = std::iter::from_fn(move || gaps.pop().map(|Reverse(free)| free.node));
        let open = |kinds| {
            Candidates::new(&ledger.kinds, kinds, need)
                .filter(move |id| !ledger.has_gap(*id, end_ms))
        };
        open(own).chain(gaps).chain(open(others))
    }

    /// Whether a node is open, and of a kind that suits a group.
    pub(crate) fn is_candidate(
        &self,
        node: NodeId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        group: usize,
    ) -> bool {
        let Some((kind, _)) = self.ledger.free_on(node) else { return false };
        self.could_use(request, option, group, &self.ledger.kinds[kind])
            && self.ledger.is_open(node)
    }

    /// Whether an allowed node has room for a share of a group now.
    pub(crate) fn has_room(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        group: usize,
        id: NodeId,
    ) -> bool {
        let node = &self.view.nodes[id];
        takes_tasks(node, self.now_ms)
            && request.allows(node)
            && self.offer(request, id, node, None).take_at(option, group).is_some()
    }

    /// A node's available resources. `room` overrides them if the gang already uses the node.
    pub(crate) fn offer<'r>(
        &'r self,
        request: &PlacementRequest<'_>,
        id: NodeId,
        node: &'r Node,
        room: Option<&'r FreeResources>,
    ) -> NodeOffer<'r> {
        let room = room.or_else(|| self.ledger.room_until(id, request.release_ms));
        NodeOffer { node, room }
    }
}

impl NodeOffer<'_> {
    /// The GPUs that a share of a group gets; none if it does not fit.
    pub(crate) fn take_at(&self, option: &PoolOption<'_>, group: usize) -> Option<GpuGrant> {
        self.take(&option.demands[group], option.model.as_deref())
    }

    /// Approximately how many shares of a group fit.
    pub(crate) fn places_at(&self, option: &PoolOption<'_>, group: usize) -> u32 {
        self.places(&option.demands[group], option.model.as_deref())
    }

    /// The free resources.
    pub(crate) fn room(&self) -> FreeResources {
        self.room.cloned().unwrap_or_else(|| FreeResources::of(self.node))
    }
}
