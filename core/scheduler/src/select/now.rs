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
    /// The nodes and GPUs of each group, in the order in which they were found.
    groups: Vec<Vec<(NodeId, GpuGrant)>>,
    /// The remaining resources of nodes that groups of the gang share.
    rooms: BTreeMap<NodeId, FreeResources>,
    holding: Holding,
    /// The GPU parts that the gang leaves without CPUs or memory.
    stranded: u64,
}

/// A topology domain that all nodes must be in.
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
    /// `None`: the nodes may be in any domain.
    level: Option<Level<'s>>,
    /// Whether nodes that save copying are preferred.
    prefers_locality: bool,
    /// The only nodes to try, in order; `None`: all nodes, best fit first.
    nodes: Option<&'s DomainNodes>,
}

impl PartialGang {
    fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.groups.iter().flatten().map(|(node, _)| *node)
    }

    fn new(group_count: usize, quota_task_count: u64) -> PartialGang {
        let quota_usage = Holding { tasks: quota_task_count, ..Holding::default() };
        PartialGang {
            groups: vec![Vec::new(); group_count],
            rooms: BTreeMap::new(),
            holding: quota_usage,
            stranded: 0,
        }
    }

    fn nodes(&self) -> usize {
        self.groups.iter().map(Vec::len).sum()
    }

    /// Sorts each group's nodes into rank order, so that nodes of one domain get consecutive ranks.
    fn finish(self, option_index: usize, topology: &Topology) -> Gang {
        let assignments =
            self.groups.into_iter().enumerate().flat_map(|(group_index, mut nodes)| {
                let group_index = u8::try_from(group_index).expect("GROUPS_MAX fits a byte");
                nodes.sort_by_cached_key(|(node_id, _)| (topology.path(*node_id), *node_id));
                nodes.into_iter().map(move |(node_id, gpus)| ShareChoice {
                    node: node_id,
                    group: group_index,
                    gpus,
                })
            });
        Gang { option: option_index, shares: assignments.collect(), holding: self.holding }
    }
}

impl<'a> Round<'a> {
    /// Chooses the nodes of one more task in the first option where it fits. Removes the options
    /// whose nodes turn out to exceed a quota.
    pub(crate) fn choose(
        &mut self,
        request: &PlacementRequest<'_>,
        options: &mut PoolOptions<'_>,
    ) -> Option<Gang> {
        let mut option_index = 0;
        let mut best = None::<(usize, PartialGang)>;
        while let Some(option) = options.options.get(option_index) {
            // Another GPU model of the same pool is tried only to strand fewer GPUs.
            if best.as_ref().is_some_and(|(best_index, best_draft)| {
                !packing::is_better(0, best_draft.stranded)
                    || !request.accepts_any_model()
                    || options.options[*best_index].pool != option.pool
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
                if best.as_ref().is_none_or(|(_, best_draft)| {
                    packing::is_better(draft.stranded, best_draft.stranded)
                }) {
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
        let best_fit_search =
            Search { request, option, level: None, nodes: None, prefers_locality: false };
        if request.savings.is_empty() {
            return self.choose_by(best_fit_search);
        }
        let by_locality = self.choose_by(Search { prefers_locality: true, ..best_fit_search });
        let is_within_quota = |draft: &PartialGang| {
            self.quota_used_or_claimed.excess(&request.payers, &draft.holding).is_none()
        };
        let nodes_max: u32 = request.shape.groups.iter().map(|group| group.nodes_max).sum();
        let size = |draft: &Option<PartialGang>| draft.as_ref().map_or(0, PartialGang::nodes);
        let by_locality = by_locality.filter(is_within_quota);
        if size(&by_locality) >= nodes_max as usize {
            return by_locality;
        }
        let by_best_fit = self.choose_by(best_fit_search);
        if by_locality.is_some() && size(&by_locality) >= size(&by_best_fit) {
            by_locality
        } else {
            by_best_fit
        }
    }

    /// Finds any gang, and then tries to replace it with one that is as large and in a smaller
    /// topology domain.
    fn choose_by(&mut self, search: Search<'_>) -> Option<PartialGang> {
        let request = search.request;
        let view = self.view;
        let selector = &request.shape.place;
        let mut gang = match &selector.within {
            Some(label) => self.choose_within(search, label),
            None => self.draft(search),
        }?;
        if gang.nodes() < 2 {
            return Some(gang);
        }
        let levels = &view.sharing.settings.topology;
        let preferred_label = selector
            .prefer
            .as_deref()
            .filter(|label| levels.iter().all(|level| **level != **label));
        let compact = preferred_label.and_then(|label| self.choose_within(search, label));
        if let Some(compact) = compact.filter(|compact| self.may_replace(request, &gang, compact)) {
            return Some(compact);
        }
        let hardest_group_size = gang.groups[request.hardest_group()].len();
        let mut domains = self.tightest_domains(request, search.option, hardest_group_size);
        let node_ids: Vec<NodeId> = gang.ids().collect();
        while let Some((domain, nodes)) = domains.next(self, &node_ids) {
            let required_domain = Some(Level { label: &levels[domain.level], value: &domain.name });
            let compact =
                self.draft(Search { level: required_domain, nodes: Some(&nodes), ..search });
            if let Some(compact) =
                compact.filter(|compact| self.may_replace(request, &gang, compact))
            {
                gang = compact;
                break;
            }
        }
        Some(gang)
    }

    /// Whether `new_gang` loses nothing compared with `old_gang`: it is as large, uses as many
    /// preferred and reserved nodes, is in one `within` domain, and fits the quotas.
    fn may_replace(
        &self,
        request: &PlacementRequest<'_>,
        old_gang: &PartialGang,
        new_gang: &PartialGang,
    ) -> bool {
        let is_preferred_or_reserved = |node_id: &NodeId| {
            let kind =
                self.ledger.free_on(*node_id).map(|(kind_index, _)| &self.ledger.kinds[kind_index]);
            request.is_preferred(*node_id) || kind.is_some_and(|kind| request.has_reserved(kind))
        };
        let mut domains =
            new_gang.ids().map(|node_id| request.domain_of(&self.view.nodes[node_id]));
        let first_domain = domains.next();
        new_gang.nodes() >= old_gang.nodes()
            && new_gang.ids().filter(is_preferred_or_reserved).count()
                >= old_gang.ids().filter(is_preferred_or_reserved).count()
            && domains.all(|domain| Some(domain) == first_domain)
            && self.quota_used_or_claimed.excess(&request.payers, &new_gang.holding).is_none()
    }

    /// Chooses nodes that have the same value of `label`. Prefers the value where an elastic gang
    /// is largest, then where a repair has the most surviving nodes, then where the fewest nodes
    /// remain free.
    fn choose_within(&mut self, search: Search<'_>, label: &str) -> Option<PartialGang> {
        let Search { request, option, .. } = search;
        let hardest_group = *request.group_order.first()?;
        let group = &request.shape.groups[hardest_group];
        let mut fitting_counts: BTreeMap<&str, u32> = BTreeMap::new();
        let view = self.view;
        let mut examined_count = 0;
        for node_id in self.candidates(request, option, hardest_group) {
            examined_count += 1;
            let node = &view.nodes[node_id];
            let fits = || {
                request.allows(node)
                    && !request.avoids(node_id)
                    && self
                        .offer(request, node_id, node, None)
                        .take_at(option, hardest_group)
                        .is_some()
            };
            if let Some(value) = fit::label_of(node, label).filter(|_| fits()) {
                *fitting_counts.entry(value).or_default() += 1;
            }
        }
        self.spend(examined_count);
        let large_enough =
            fitting_counts.into_iter().filter(|(_, count)| *count >= group.nodes_min);
        let mut values: Vec<_> = large_enough.collect();
        let preferred_count = |value: &str| {
            let preferred = request.preferred.iter().map(|(node_id, _)| &view.nodes[*node_id]);
            preferred.filter(|node| fit::label_of(node, label) == Some(value)).count()
        };
        values.sort_by_cached_key(|(value, count)| {
            (Reverse(*count.min(&group.nodes_max)), Reverse(preferred_count(value)), *count, *value)
        });
        for (value, _) in values {
            let required_domain = Some(Level { label, value });
            if let Some(draft) = self.draft(Search { level: required_domain, ..search }) {
                return Some(draft);
            }
        }
        None
    }

    /// Chooses the nodes of a gang: first the minimum of every group, and then as many more as an
    /// elastic gang can get.
    fn draft(&mut self, search: Search<'_>) -> Option<PartialGang> {
        let Search { request, .. } = search;
        let groups = &request.shape.groups;
        let mut draft = PartialGang::new(groups.len(), request.tasks);
        for group_index in &request.group_order {
            self.extend(&mut draft, search, *group_index, groups[*group_index].nodes_min);
            if draft.groups[*group_index].len() < groups[*group_index].nodes_min as usize {
                return None;
            }
        }
        for group_index in &request.group_order {
            if groups[*group_index].nodes_max > groups[*group_index].nodes_min {
                self.extend(&mut draft, search, *group_index, groups[*group_index].nodes_max);
            }
        }
        (draft.nodes() > 0).then_some(draft)
    }

    /// Adds nodes to a group until it has `target_size` of them, or no further node fits.
    fn extend(
        &mut self,
        draft: &mut PartialGang,
        search: Search<'_>,
        group_index: usize,
        target_size: u32,
    ) {
        let Search { request, option, prefers_locality, .. } = search;
        let demand = &option.demands[group_index];
        let nodes_min = request.shape.groups[group_index].nodes_min;
        let has_several_groups = request.shape.groups.len() > 1;
        let mut examined_count = 0;
        // The group must not get a node twice.
        let mut chosen_nodes: BTreeSet<NodeId> =
            draft.groups[group_index].iter().map(|(id, _)| *id).collect();
        let mut candidates = self.search_order(search, group_index);
        // The best fit, if a node with better locality was taken in its place.
        let mut skipped_best_fit = None;
        while draft.groups[group_index].len() < target_size as usize
            && draft.nodes() < GANG_NODES_MAX as usize
        {
            let grant_on = |id: NodeId| {
                if chosen_nodes.contains(&id) {
                    None
                } else {
                    self.share_on(id, draft, search, group_index)
                }
            };
            let examined = candidates.by_ref().inspect(|_| examined_count += 1);
            let fits =
                examined.filter_map(|node| Some(Fit { node, gpus: grant_on(node)?, stranded: 0 }));
            let find_best_fit = || self.least_stranding(request, demand, fits);
            let Some(best_fit) = skipped_best_fit.take().or_else(find_best_fit) else { break };
            let grant_on_candidate =
                |id| grant_on(id).filter(|_| self.is_candidate(id, request, option, group_index));
            let better_locality = if prefers_locality && !request.is_preferred(best_fit.node) {
                self.better_locality(request, best_fit.node, draft.nodes(), grant_on_candidate)
            } else {
                None
            };
            skipped_best_fit = better_locality.is_some().then_some(best_fit);
            let (id, grant) = better_locality.unwrap_or((best_fit.node, best_fit.gpus));
            draft.stranded = if prefers_locality { 0 } else { best_fit.stranded };
            let node = &self.view.nodes[id];
            let mut usage = draft.holding;
            let sum = usage.amounts.checked_add(&demand.amounts_on(node));
            usage.amounts = sum.expect("what fits the nodes can be added up");
            usage.gpu_parts += grant.total_parts();
            let is_optional = draft.groups[group_index].len() >= nodes_min as usize;
            if is_optional && self.quota_used_or_claimed.excess(&request.payers, &usage).is_some() {
                break;
            }
            if has_several_groups {
                let mut remaining = self.offer(request, id, node, draft.rooms.get(&id)).room();
                remaining.take(demand, node, &grant).expect("the offer was checked");
                draft.rooms.insert(id, remaining);
            }
            draft.holding = usage;
            draft.groups[group_index].push((id, grant));
            if prefers_locality || !request.preferred.is_empty() {
                chosen_nodes.insert(id);
            }
        }
        drop(candidates);
        self.spend(examined_count);
    }

    /// The nodes that a search tries for a group: the request's preferred nodes, and then either
    /// the search's own list or all candidates by best fit.
    fn search_order<'r>(
        &'r self,
        search: Search<'r>,
        group_index: usize,
    ) -> impl Iterator<Item = NodeId> {
        let Search { request, option, .. } = search;
        let is_candidate = move |id: &NodeId| self.is_candidate(*id, request, option, group_index);
        let preferred =
            request.preferred.iter().filter(move |(_, index)| usize::from(*index) == group_index);
        let preferred = preferred.map(|(id, _)| *id).filter(is_candidate);
        let listed = search.nodes.into_iter().flat_map(DomainNodes::iter).filter(is_candidate);
        let by_best_fit =
            search.nodes.is_none().then(|| self.candidates(request, option, group_index));
        preferred.chain(listed).chain(by_best_fit.into_iter().flatten())
    }

    /// The GPUs that a node would grant to an assignment of a group, in addition to the gang's
    /// other assignments there; `None` if the node is unsuitable or full.
    fn share_on(
        &self,
        node_id: NodeId,
        draft: &PartialGang,
        search: Search<'_>,
        group_index: usize,
    ) -> Option<GpuGrant> {
        let Search { request, option, level: required_domain, .. } = search;
        let node = &self.view.nodes[node_id];
        let is_outside_domain = required_domain.is_some_and(|required_domain| {
            fit::label_of(node, required_domain.label) != Some(required_domain.value)
        });
        if is_outside_domain
            || request.excludes(node_id, group_index)
            || request.avoids(node_id)
            || !request.allows(node)
        {
            return None;
        }
        self.offer(request, node_id, node, draft.rooms.get(&node_id)).take_at(option, group_index)
    }

    /// The open nodes on which an assignment of a group may fit. Nodes that are reserved for the
    /// job come first, then those with a gap before a hold, which longer jobs cannot use, and then
    /// the others by best fit.
    pub(crate) fn candidates<'r>(
        &'r self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        group_index: usize,
    ) -> impl Iterator<Item = NodeId> + use<'r, 'a> {
        let demand = &option.demands[group_index];
        let ledger = &self.ledger;
        let release_at_ms = request.release_ms;
        let minimum_free = MinimumFree::of(demand);
        let (reserved_kinds, other_kinds): (Vec<usize>, Vec<usize>) = self
            .kinds_for(request, option, group_index)
            .partition(|kind_index| request.has_reserved(&ledger.kinds[*kind_index]));
        let gaps = reserved_kinds
            .iter()
            .chain(&other_kinds)
            .flat_map(|kind_index| ledger.gaps(*kind_index, release_at_ms));
        let mut gaps: BinaryHeap<_> =
            gaps.filter(|free_key| minimum_free.fits(free_key)).map(Reverse).collect();
        let gaps = std::iter::from_fn(move || gaps.pop().map(|Reverse(free_key)| free_key.node));
        let open_nodes_of = |kind_indexes| {
            Candidates::new(&ledger.kinds, kind_indexes, minimum_free)
                .filter(move |node_id| !ledger.has_gap(*node_id, release_at_ms))
        };
        open_nodes_of(reserved_kinds).chain(gaps).chain(open_nodes_of(other_kinds))
    }

    /// Whether a node is open, and of a kind that suits a group.
    pub(crate) fn is_candidate(
        &self,
        node_id: NodeId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        group_index: usize,
    ) -> bool {
        let Some((kind_index, _)) = self.ledger.free_on(node_id) else { return false };
        self.could_use(request, option, group_index, &self.ledger.kinds[kind_index])
            && self.ledger.is_open(node_id)
    }

    /// Whether a node is allowed and accepts tasks, and an assignment of a group fits on it now.
    pub(crate) fn has_room(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        group_index: usize,
        node_id: NodeId,
    ) -> bool {
        let node = &self.view.nodes[node_id];
        takes_tasks(node, self.now_ms)
            && request.allows(node)
            && self.offer(request, node_id, node, None).take_at(option, group_index).is_some()
    }

    /// The resources that a request could get on a node. If the gang already uses the node, pass
    /// the resources that it leaves as `remaining`.
    pub(crate) fn offer<'r>(
        &'r self,
        request: &PlacementRequest<'_>,
        node_id: NodeId,
        node: &'r Node,
        remaining: Option<&'r FreeResources>,
    ) -> NodeOffer<'r> {
        let available = remaining.or_else(|| self.ledger.room_until(node_id, request.release_ms));
        NodeOffer { node, room: available }
    }
}

impl NodeOffer<'_> {
    /// The GPUs that an assignment of a group would get; `None` if the assignment does not fit.
    pub(crate) fn take_at(&self, option: &PoolOption<'_>, group_index: usize) -> Option<GpuGrant> {
        self.take(&option.demands[group_index], option.model.as_deref())
    }

    /// Approximately how many assignments of a group fit.
    pub(crate) fn places_at(&self, option: &PoolOption<'_>, group_index: usize) -> u32 {
        self.places(&option.demands[group_index], option.model.as_deref())
    }

    /// A copy of the available resources.
    pub(crate) fn room(&self) -> FreeResources {
        self.room.cloned().unwrap_or_else(|| FreeResources::of(self.node))
    }
}
