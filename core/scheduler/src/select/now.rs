//! Chooses the nodes on which a gang can start now: those that fit best, in the best pool. A gang
//! gets all the nodes that it requires, or none.
//!
//! - An *option* is a pool, zone and GPU model that a gang could use.
//! - A node *kind* is a set of nodes with the same pool, zone, GPUs, reservations and drain time.
//! - A topology *level* is a label such as `rack`, and a *domain* is the nodes with one value of
//!   it.
//! - A *group* is the nodes of one role of the job; a job without roles has one group. The
//!   *hardest* group is the one that needs the most GPUs, and then the most CPUs.
//! - A request's *preferred* nodes are tried first, such as the surviving nodes of a repair.

use super::domains::DomainNodes;
use super::packing::{self, NodeFit};
use crate::candidates::{Candidates, MinimumFree};
use crate::gpus::NodeAvailability;
use crate::node_index::accepts_tasks;
use crate::placement_request::{OverQuota, PlacementRequest, PoolOption, PoolOptions};
use crate::round::Round;
use crate::topology::Topology;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use yard_common::gpu::GpuGrant;
use yard_common::id::NodeId;
use yard_common::limits::GANG_NODES_MAX;
use yard_core::command::AssignmentChoice;
use yard_core::fit::{self, FreeResources};
use yard_core::state::{Node, QuotaUsage};

/// A gang that has all of its nodes.
pub(crate) struct Gang {
    /// The index of the gang's option in the list of options.
    pub(crate) option_index: usize,
    /// Sorted by group, and within a group by rank.
    pub(crate) assignments: Vec<AssignmentChoice>,
    /// The gang's quota usage.
    pub(crate) quota_usage: QuotaUsage,
}

/// A draft of a gang, to which nodes are still being added.
struct DraftGang {
    /// The nodes and GPUs of each group, in the order in which they were found.
    nodes_by_group: Vec<Vec<(NodeId, GpuGrant)>>,
    /// The remaining resources of nodes that groups of the gang share.
    remaining_by_node: BTreeMap<NodeId, FreeResources>,
    quota_usage: QuotaUsage,
    /// The GPU parts (ten-thousandths of a GPU) that the gang would **strand**: leave free, but
    /// without CPUs or memory. It is 0 unless the task has a single node, chosen without regard to
    /// cached data.
    stranded_gpu_parts: u64,
}

/// A topology domain that all nodes must be in.
#[derive(Clone, Copy)]
struct RequiredDomain<'l> {
    label: &'l str,
    value: &'l str,
}

/// The parameters for choosing the nodes of a gang.
#[derive(Clone, Copy)]
struct NodeQuery<'s> {
    request: &'s PlacementRequest<'s>,
    option: &'s PoolOption<'s>,
    /// `None`: the nodes may be in any domain.
    required_domain: Option<RequiredDomain<'s>>,
    /// Whether nodes that have cached the job's data are preferred.
    prefers_locality: bool,
    /// The only nodes to try after the request's preferred nodes, in order; `None`: all nodes, best
    /// fit first.
    only_nodes: Option<&'s DomainNodes>,
}

impl DraftGang {
    fn node_ids(&self) -> impl Iterator<Item = NodeId> {
        self.nodes_by_group.iter().flatten().map(|(node, _)| *node)
    }

    fn new(group_count: usize, quota_task_count: u64) -> DraftGang {
        let quota_usage = QuotaUsage { task_count: quota_task_count, ..QuotaUsage::default() };
        DraftGang {
            nodes_by_group: vec![Vec::new(); group_count],
            remaining_by_node: BTreeMap::new(),
            quota_usage,
            stranded_gpu_parts: 0,
        }
    }

    fn node_count(&self) -> usize {
        self.nodes_by_group.iter().map(Vec::len).sum()
    }

    /// Sorts each group's nodes into rank order, so that nodes of one domain get consecutive ranks.
    fn finish(self, option_index: usize, topology: &Topology) -> Gang {
        let assignments =
            self.nodes_by_group.into_iter().enumerate().flat_map(|(group_index, mut nodes)| {
                let group_index = u8::try_from(group_index).expect("GROUPS_MAX fits a byte");
                nodes.sort_by_cached_key(|(node_id, _)| (topology.domain_path(*node_id), *node_id));
                nodes.into_iter().map(move |(node_id, gpus)| AssignmentChoice {
                    node: node_id,
                    group_index,
                    gpus,
                })
            });
        Gang { option_index, assignments: assignments.collect(), quota_usage: self.quota_usage }
    }
}

impl<'a> Round<'a> {
    /// Chooses the nodes of one more task in the first option where it fits, or in a later one that
    /// strands fewer GPUs. Removes the options whose nodes turn out to exceed a quota.
    pub(crate) fn choose_gang(
        &mut self,
        request: &PlacementRequest<'_>,
        options: &mut PoolOptions<'_>,
    ) -> Option<Gang> {
        let mut option_index = 0;
        let mut best_choice = None::<(usize, DraftGang)>;
        while let Some(option) = options.allowed.get(option_index) {
            // Once a gang fits, further options are tried only if it strands GPUs, and only if they
            // are other GPU models of the same pool.
            if best_choice.as_ref().is_some_and(|(best_index, best_draft)| {
                // The gang strands GPUs if stranding 0 parts would be better, rounding errors
                // aside.
                let strands_gpus = packing::strands_less(0, best_draft.stranded_gpu_parts);
                !strands_gpus
                    || !request.accepts_any_gpu_model()
                    || options.allowed[*best_index].pool != option.pool
            }) {
                break;
            }
            if let Some(draft) = self.choose_in_option(request, option) {
                // Exclusive nodes may be larger than the request, so check the quota again.
                if let Some(excess) = self
                    .quota_used_or_claimed
                    .first_excess(&request.quota_subjects, &draft.quota_usage)
                {
                    options
                        .over_quota
                        .get_or_insert(OverQuota { excess, requested: draft.quota_usage });
                    options.allowed.remove(option_index);
                    continue;
                }
                if best_choice.as_ref().is_none_or(|(_, best_draft)| {
                    packing::strands_less(draft.stranded_gpu_parts, best_draft.stranded_gpu_parts)
                }) {
                    best_choice = Some((option_index, draft));
                }
            }
            option_index += 1;
        }
        best_choice.map(|(option_index, draft)| draft.finish(option_index, &self.cache.topology))
    }

    /// Chooses a gang within one option. Nodes with cached data are preferred, unless the gang
    /// would then be smaller or exceed a quota; in that case it gets the best-fitting nodes.
    fn choose_in_option(
        &mut self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> Option<DraftGang> {
        let best_fit_query = NodeQuery {
            request,
            option,
            required_domain: None,
            only_nodes: None,
            prefers_locality: false,
        };
        if request.locality_savings.is_empty() {
            return self.choose_compact_gang(best_fit_query);
        }
        let locality_gang =
            self.choose_compact_gang(NodeQuery { prefers_locality: true, ..best_fit_query });
        let is_within_quota = |draft: &DraftGang| {
            self.quota_used_or_claimed
                .first_excess(&request.quota_subjects, &draft.quota_usage)
                .is_none()
        };
        let nodes_max: u32 = request.shape.groups.iter().map(|group| group.nodes_max).sum();
        let node_count_of =
            |draft: &Option<DraftGang>| draft.as_ref().map_or(0, DraftGang::node_count);
        let locality_gang = locality_gang.filter(is_within_quota);
        if node_count_of(&locality_gang) >= nodes_max as usize {
            return locality_gang;
        }
        let best_fit_gang = self.choose_compact_gang(best_fit_query);
        if locality_gang.is_some() && node_count_of(&locality_gang) >= node_count_of(&best_fit_gang)
        {
            locality_gang
        } else {
            best_fit_gang
        }
    }

    /// Finds any gang, and then tries to replace it with one that is as large and in a smaller
    /// topology domain.
    fn choose_compact_gang(&mut self, query: NodeQuery<'_>) -> Option<DraftGang> {
        let request = query.request;
        let view = self.view;
        let selector = &request.shape.selector;
        let mut gang = match &selector.required_topology_level {
            Some(label) => self.choose_in_one_domain(query, label),
            None => self.draft_gang(query),
        }?;
        if gang.node_count() < 2 {
            return Some(gang);
        }
        let levels = &view.sharing.settings.topology_labels;
        // The cluster's own topology levels are tried below, so only another label is handled here.
        let preferred_label = selector
            .preferred_topology_level
            .as_deref()
            .filter(|label| levels.iter().all(|level| **level != **label));
        let compact_gang =
            preferred_label.and_then(|label| self.choose_in_one_domain(query, label));
        if let Some(compact_gang) =
            compact_gang.filter(|compact_gang| self.may_replace(request, &gang, compact_gang))
        {
            return Some(compact_gang);
        }
        let hardest_group_size = gang.nodes_by_group[request.hardest_group_index()].len();
        let mut domains = self.sort_domains(request, query.option, hardest_group_size);
        let node_ids: Vec<NodeId> = gang.node_ids().collect();
        while let Some((domain, nodes)) = domains.next_domain(self, &node_ids) {
            let required_domain =
                Some(RequiredDomain { label: &levels[domain.level_index], value: &domain.name });
            let compact_gang =
                self.draft_gang(NodeQuery { required_domain, only_nodes: Some(&nodes), ..query });
            if let Some(compact_gang) =
                compact_gang.filter(|compact_gang| self.may_replace(request, &gang, compact_gang))
            {
                gang = compact_gang;
                break;
            }
        }
        Some(gang)
    }

    /// Whether `new_gang` may replace `old_gang`. It must have at least as many nodes, and at least
    /// as many that are preferred or reserved. It must also be in one domain of the required
    /// topology level, and fit the quotas.
    fn may_replace(
        &self,
        request: &PlacementRequest<'_>,
        old_gang: &DraftGang,
        new_gang: &DraftGang,
    ) -> bool {
        let is_preferred_or_reserved = |node_id: &NodeId| {
            let kind = self
                .ledger
                .kind_and_free_resources_key(*node_id)
                .map(|(kind_index, _)| &self.ledger.node_kinds[kind_index]);
            request.is_preferred(*node_id)
                || kind.is_some_and(|kind| request.is_reserved_for_job(kind))
        };
        let mut domains =
            new_gang.node_ids().map(|node_id| request.domain_of(&self.view.nodes[node_id]));
        let first_domain = domains.next();
        new_gang.node_count() >= old_gang.node_count()
            && new_gang.node_ids().filter(is_preferred_or_reserved).count()
                >= old_gang.node_ids().filter(is_preferred_or_reserved).count()
            && domains.all(|domain| Some(domain) == first_domain)
            && self
                .quota_used_or_claimed
                .first_excess(&request.quota_subjects, &new_gang.quota_usage)
                .is_none()
    }

    /// Chooses nodes that have the same value of `label`. Prefers the value that gives an elastic
    /// gang the most nodes. Ties go to the value with the most preferred nodes, such as a repair's
    /// survivors, and then to the one with the fewest fitting nodes.
    fn choose_in_one_domain(&mut self, query: NodeQuery<'_>, label: &str) -> Option<DraftGang> {
        let NodeQuery { request, option, .. } = query;
        let hardest_group_index = *request.groups_hardest_first.first()?;
        let group = &request.shape.groups[hardest_group_index];
        let mut fitting_counts: BTreeMap<&str, u32> = BTreeMap::new();
        let view = self.view;
        let mut examined_count = 0;
        for node_id in self.candidate_nodes(request, option, hardest_group_index) {
            examined_count += 1;
            let node = &view.nodes[node_id];
            let fits = || {
                request.allows_node(node)
                    && !request.avoids_node(node_id)
                    && self
                        .availability(request, node_id, node, /* remaining */ None)
                        .choose_gpus_for_group(option, hardest_group_index)
                        .is_some()
            };
            if let Some(value) = fit::label_value(node, label).filter(|_| fits()) {
                *fitting_counts.entry(value).or_default() += 1;
            }
        }
        self.spend_work_budget(examined_count);
        let large_enough_domains =
            fitting_counts.into_iter().filter(|(_, count)| *count >= group.nodes_min);
        let mut values_and_counts: Vec<_> = large_enough_domains.collect();
        let preferred_count = |value: &str| {
            let preferred =
                request.preferred_nodes.iter().map(|(node_id, _)| &view.nodes[*node_id]);
            preferred.filter(|node| fit::label_value(node, label) == Some(value)).count()
        };
        values_and_counts.sort_by_cached_key(|(value, count)| {
            (Reverse(*count.min(&group.nodes_max)), Reverse(preferred_count(value)), *count, *value)
        });
        for (value, _) in values_and_counts {
            let required_domain = Some(RequiredDomain { label, value });
            if let Some(draft) = self.draft_gang(NodeQuery { required_domain, ..query }) {
                return Some(draft);
            }
        }
        None
    }

    /// Chooses the nodes of a gang: first the minimum of every group, and then as many more as an
    /// elastic gang can get.
    fn draft_gang(&mut self, query: NodeQuery<'_>) -> Option<DraftGang> {
        let NodeQuery { request, .. } = query;
        let groups = &request.shape.groups;
        let mut draft = DraftGang::new(groups.len(), request.quota_task_count);
        for group_index in &request.groups_hardest_first {
            self.extend_group(&mut draft, query, *group_index, groups[*group_index].nodes_min);
            if draft.nodes_by_group[*group_index].len() < groups[*group_index].nodes_min as usize {
                return None;
            }
        }
        for group_index in &request.groups_hardest_first {
            if groups[*group_index].nodes_max > groups[*group_index].nodes_min {
                self.extend_group(&mut draft, query, *group_index, groups[*group_index].nodes_max);
            }
        }
        (draft.node_count() > 0).then_some(draft)
    }

    /// Adds nodes to a group until it has `target_size` of them, or no further node fits.
    fn extend_group(
        &mut self,
        draft: &mut DraftGang,
        query: NodeQuery<'_>,
        group_index: usize,
        target_size: u32,
    ) {
        let NodeQuery { request, option, prefers_locality, .. } = query;
        let demand = &option.demands[group_index];
        let nodes_min = request.shape.groups[group_index].nodes_min;
        let has_several_groups = request.shape.groups.len() > 1;
        let mut examined_count = 0;
        // The group must not get a node twice.
        let mut chosen_nodes: BTreeSet<NodeId> =
            draft.nodes_by_group[group_index].iter().map(|(id, _)| *id).collect();
        let mut candidates = self.nodes_to_try(query, group_index);
        // The best-fitting node of the previous iteration, if a node with better locality was taken
        // in its place.
        let mut skipped_best_fit = None;
        while draft.nodes_by_group[group_index].len() < target_size as usize
            && draft.node_count() < GANG_NODES_MAX as usize
        {
            let grant_on = |id: NodeId| {
                if chosen_nodes.contains(&id) {
                    None
                } else {
                    self.grant_for_group(id, draft, query, group_index)
                }
            };
            let examined_nodes = candidates.by_ref().inspect(|_| examined_count += 1);
            let node_fits = examined_nodes.filter_map(|node| {
                Some(NodeFit { node, gpus: grant_on(node)?, stranded_gpu_parts: 0 })
            });
            let find_best_fit = || self.least_stranding_fit(request, demand, node_fits);
            let Some(best_fit) = skipped_best_fit.take().or_else(find_best_fit) else { break };
            let grant_on_candidate =
                |id| grant_on(id).filter(|_| self.is_candidate(id, request, option, group_index));
            let better_locality = if prefers_locality && !request.is_preferred(best_fit.node) {
                self.find_better_locality(
                    request,
                    best_fit.node,
                    draft.node_count(),
                    grant_on_candidate,
                )
            } else {
                None
            };
            skipped_best_fit = better_locality.is_some().then_some(best_fit);
            let (node_id, grant) = better_locality.unwrap_or((best_fit.node, best_fit.gpus));
            draft.stranded_gpu_parts =
                if prefers_locality { 0 } else { best_fit.stranded_gpu_parts };
            let node = &self.view.nodes[node_id];
            let mut usage = draft.quota_usage;
            let sum = usage.amounts.checked_add(&demand.amounts_on(node));
            usage.amounts = sum.expect("amounts that fit real nodes do not overflow");
            usage.gpu_parts += grant.total_parts();
            usage = option.charge.applied_to(usage);
            let is_beyond_minimum = draft.nodes_by_group[group_index].len() >= nodes_min as usize;
            let quotas = &self.quota_used_or_claimed;
            if is_beyond_minimum && quotas.first_excess(&request.quota_subjects, &usage).is_some() {
                break;
            }
            if has_several_groups {
                let mut remaining = self
                    .availability(request, node_id, node, draft.remaining_by_node.get(&node_id))
                    .clone_resources();
                remaining.try_subtract(demand, node, &grant).expect("the assignment fits");
                draft.remaining_by_node.insert(node_id, remaining);
            }
            draft.quota_usage = usage;
            draft.nodes_by_group[group_index].push((node_id, grant));
            // Only a preferred node, or one that was taken for its locality, can come up again as a
            // candidate. So other nodes need not be recorded.
            if prefers_locality || !request.preferred_nodes.is_empty() {
                chosen_nodes.insert(node_id);
            }
        }
        drop(candidates);
        self.spend_work_budget(examined_count);
    }

    /// The nodes that are tried for a group: the request's preferred nodes, and then either the
    /// query's `only_nodes` or all candidates by best fit.
    fn nodes_to_try<'r>(
        &'r self,
        query: NodeQuery<'r>,
        group_index: usize,
    ) -> impl Iterator<Item = NodeId> {
        let NodeQuery { request, option, .. } = query;
        let is_candidate = move |id: &NodeId| self.is_candidate(*id, request, option, group_index);
        let preferred_nodes = request
            .preferred_nodes
            .iter()
            .filter(move |(_, index)| usize::from(*index) == group_index);
        let preferred_nodes = preferred_nodes.map(|(id, _)| *id).filter(is_candidate);
        let listed_nodes =
            query.only_nodes.into_iter().flat_map(DomainNodes::iter).filter(is_candidate);
        let by_best_fit =
            query.only_nodes.is_none().then(|| self.candidate_nodes(request, option, group_index));
        preferred_nodes.chain(listed_nodes).chain(by_best_fit.into_iter().flatten())
    }

    /// The GPUs that a node would grant to an assignment of a group, in addition to the gang's
    /// other assignments there; `None` if the node is unsuitable or full.
    fn grant_for_group(
        &self,
        node_id: NodeId,
        draft: &DraftGang,
        query: NodeQuery<'_>,
        group_index: usize,
    ) -> Option<GpuGrant> {
        let NodeQuery { request, option, required_domain, .. } = query;
        let node = &self.view.nodes[node_id];
        let is_outside_domain = required_domain.is_some_and(|required_domain| {
            fit::label_value(node, required_domain.label) != Some(required_domain.value)
        });
        if is_outside_domain
            || request.is_excluded(node_id, group_index)
            || request.avoids_node(node_id)
            || !request.allows_node(node)
        {
            return None;
        }
        self.availability(request, node_id, node, draft.remaining_by_node.get(&node_id))
            .choose_gpus_for_group(option, group_index)
    }

    /// The open nodes (those that accept tasks now) on which an assignment of a group may fit.
    /// They come in this order:
    ///
    /// 1. Nodes that are reserved for the job's workspace.
    /// 2. Nodes that are free only until a hold starts, since longer jobs cannot use them. Such a
    ///    node comes here even if a workspace has reserved it.
    /// 3. Ordinary nodes, by best fit.
    /// 4. Nodes that another workspace has reserved for a time at which the attempt may still run.
    pub(crate) fn candidate_nodes<'r>(
        &'r self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        group_index: usize,
    ) -> impl Iterator<Item = NodeId> + use<'r, 'a> {
        let demand = &option.demands[group_index];
        let ledger = &self.ledger;
        let release_at_ms = request.release_at_ms;
        let minimum_free = MinimumFree::for_demand(demand);
        let (reserved_kinds, other_kinds): (Vec<usize>, Vec<usize>) = self
            .suitable_kinds(request, option, group_index)
            .partition(|kind_index| request.is_reserved_for_job(&ledger.node_kinds[*kind_index]));
        let (kinds_reserved_for_others, other_kinds): (Vec<usize>, Vec<usize>) =
            other_kinds.into_iter().partition(|kind_index| {
                request.may_overlap_foreign_reservation(&ledger.node_kinds[*kind_index])
            });
        // A node has a *gap* if it is free until a hold starts, and the task would finish before
        // then. A `free_key` sorts nodes by best fit.
        let backfill_nodes = reserved_kinds
            .iter()
            .chain(&other_kinds)
            .chain(&kinds_reserved_for_others)
            .flat_map(|kind_index| ledger.nodes_with_gap(*kind_index, release_at_ms));
        let mut backfill_nodes: BinaryHeap<_> = backfill_nodes
            .filter(|free_key| minimum_free.is_met_by(free_key))
            .map(Reverse)
            .collect();
        let backfill_nodes =
            std::iter::from_fn(move || backfill_nodes.pop().map(|Reverse(free_key)| free_key.node));
        let open_nodes_of = |kind_indexes| {
            Candidates::new(&ledger.node_kinds, kind_indexes, minimum_free)
                .filter(move |node_id| !ledger.has_gap(*node_id, release_at_ms))
        };
        open_nodes_of(reserved_kinds)
            .chain(backfill_nodes)
            .chain(open_nodes_of(other_kinds))
            .chain(open_nodes_of(kinds_reserved_for_others))
    }

    /// Whether a node is open, and of a kind that suits a group.
    pub(crate) fn is_candidate(
        &self,
        node_id: NodeId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        group_index: usize,
    ) -> bool {
        let Some((kind_index, _)) = self.ledger.kind_and_free_resources_key(node_id) else {
            return false;
        };
        self.kind_suits_group(request, option, group_index, &self.ledger.node_kinds[kind_index])
            && self.ledger.accepts_allocation(node_id)
    }

    /// Whether a node is allowed and accepts tasks, and an assignment of a group fits on it now.
    pub(crate) fn fits_now(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        group_index: usize,
        node_id: NodeId,
    ) -> bool {
        let node = &self.view.nodes[node_id];
        accepts_tasks(node, self.now_ms)
            && request.allows_node(node)
            && self
                .availability(request, node_id, node, /* remaining */ None)
                .choose_gpus_for_group(option, group_index)
                .is_some()
    }

    /// The resources that a request could get on a node. If the gang already uses the node, pass
    /// the resources that it leaves as `remaining`.
    pub(crate) fn availability<'r>(
        &'r self,
        request: &PlacementRequest<'_>,
        node_id: NodeId,
        node: &'r Node,
        remaining: Option<&'r FreeResources>,
    ) -> NodeAvailability<'r> {
        let available =
            remaining.or_else(|| self.ledger.available_until(node_id, request.release_at_ms));
        NodeAvailability { node, free_override: available }
    }
}

impl NodeAvailability<'_> {
    /// The GPUs that an assignment of a group would get; `None` if the assignment does not fit.
    pub(crate) fn choose_gpus_for_group(
        &self,
        option: &PoolOption<'_>,
        group_index: usize,
    ) -> Option<GpuGrant> {
        self.choose_gpus(&option.demands[group_index], option.gpu_model.as_deref())
    }

    /// Approximately how many assignments of a group fit.
    pub(crate) fn count_fitting_assignments(
        &self,
        option: &PoolOption<'_>,
        group_index: usize,
    ) -> u32 {
        self.estimate_fitting_assignments(&option.demands[group_index], option.gpu_model.as_deref())
    }

    /// A copy of the available resources.
    pub(crate) fn clone_resources(&self) -> FreeResources {
        self.free_override.cloned().unwrap_or_else(|| FreeResources::current(self.node))
    }
}
