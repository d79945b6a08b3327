//! The order in which a gang tries topology domains, such as racks: the level with the smallest
//! domains first, and within a level the fullest domain, so that empty domains remain for large
//! gangs.

use crate::candidates::MinimumFree;
use crate::node_index::FreeResourcesKey;
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::round::Round;
use crate::topology::{Domain, kind_bit};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use yard_common::id::NodeId;

/// A domain with its sort key. The order of the fields is the order of preference.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DomainCandidate<'a> {
    level_index: usize,
    /// In fractions of a GPU; see [`yard_common::gpu::WHOLE_GPU_PARTS`].
    free_gpu_parts: u64,
    free_cpu_milli: u64,
    name: &'a str,
    domain_index: usize,
}

/// The domains that are still to be tried.
pub(super) struct DomainQueue<'a> {
    candidates: BinaryHeap<Reverse<DomainCandidate<'a>>>,
    /// The free resources that a node needs for the gang's **hardest group**. A group is a set of
    /// the gang's nodes with the same resource request. The hardest is the one with the most GPUs,
    /// then the most CPUs.
    minimum_free: MinimumFree,
    /// The indexes of the node kinds that suit the hardest group, in ascending order.
    suitable_kinds: Vec<usize>,
    /// How many nodes the gang's hardest group needs.
    node_count: usize,
    /// Whether the gang has other groups, which may use nodes that do not fit the hardest group.
    has_several_groups: bool,
}

/// The nodes of a domain, keyed by the position of their subdomain in the order of preference, and
/// then by their free resources. They are sorted lazily, since a gang may need only a few of
/// thousands of nodes.
pub(super) struct DomainNodes(BinaryHeap<Reverse<(usize, FreeResourcesKey)>>);

impl DomainNodes {
    pub(super) fn iter(&self) -> impl Iterator<Item = NodeId> {
        let mut heap = self.0.clone();
        std::iter::from_fn(move || heap.pop().map(|Reverse((_, free_key))| free_key.node))
    }
}

impl<'a> Round<'a> {
    /// Sorts the domains that may fit a gang whose hardest group needs `node_count` nodes.
    pub(super) fn sort_domains(
        &self,
        request: &PlacementRequest<'_>,
        pool_option: &PoolOption<'_>,
        node_count: usize,
    ) -> DomainQueue<'a> {
        let hardest_group = request.hardest_group_index();
        let minimum_free = MinimumFree::for_demand(&pool_option.demands[hardest_group]);
        // Nodes of one kind have the same pool, zone and GPUs, among other properties: see
        // `node_index`.
        let suitable_kinds: Vec<usize> =
            self.suitable_kinds(request, pool_option, hardest_group).collect();
        let node_kind_mask = suitable_kinds.iter().fold(0, |mask, index| mask | kind_bit(*index));
        let candidates =
            self.cache.topology.domains.iter().enumerate().filter_map(|(domain_index, domain)| {
                let (placed_gpu_parts, placed_cpu_milli) =
                    self.ledger.placed_by_domain[domain_index];
                let free_gpu_parts = domain.free_gpu_parts - placed_gpu_parts;
                // The domain's total wraps on overflow, so this subtraction must wrap too.
                let free_cpu_milli = domain.free_cpu_milli.wrapping_sub(placed_cpu_milli);
                let may_fit = domain.kind_mask & node_kind_mask != 0
                    && domain.nodes.len() >= node_count
                    && free_gpu_parts >= minimum_free.gpu_parts * node_count as u64
                    && free_cpu_milli >= minimum_free.cpu_milli.saturating_mul(node_count as u64);
                let level_index = domain.level_index;
                let name = &*domain.name;
                may_fit.then_some(Reverse(DomainCandidate {
                    level_index,
                    free_gpu_parts,
                    free_cpu_milli,
                    name,
                    domain_index,
                }))
            });
        DomainQueue {
            candidates: candidates.collect(),
            minimum_free,
            suitable_kinds,
            node_count,
            has_several_groups: pool_option.demands.len() > 1,
        }
    }
}

impl<'a> DomainQueue<'a> {
    /// Removes and returns the next domain, with its nodes sorted so that a gang spans few
    /// **subdomains**: domains of the next smaller level. `current_nodes` are the gang's nodes so
    /// far, which were chosen without regard to topology. `None` if no domain is left, or if the
    /// search cannot improve on `current_nodes`: the next domain already contains them all, and no
    /// level has smaller domains.
    pub(super) fn next_domain(
        &mut self,
        round: &Round<'a>,
        current_nodes: &[NodeId],
    ) -> Option<(&'a Domain, DomainNodes)> {
        let topology = &round.cache.topology;
        loop {
            let Reverse(candidate) = self.candidates.pop()?;
            let domain = &topology.domains[candidate.domain_index];
            let is_smallest_level = || {
                topology
                    .domains
                    .iter()
                    .all(|other| other.level_index >= domain.level_index || other.nodes.is_empty())
            };
            if current_nodes.iter().all(|id| domain.nodes.contains(id)) && is_smallest_level() {
                return None;
            }
            let indexed_nodes =
                domain.nodes.iter().filter_map(|id| round.ledger.kind_and_free_resources_key(*id));
            // A domain's mask also has the kinds of former nodes. They must not cost any of the
            // work budget, or a round would depend on the history of its cache.
            let mut kind_indexes = indexed_nodes.clone().map(|(kind_index, _)| kind_index);
            if !kind_indexes.any(|index| self.suitable_kinds.binary_search(&index).is_ok()) {
                continue;
            }
            let free_keys = indexed_nodes.map(|(_, free_key)| free_key).filter(|free_key| {
                self.has_several_groups || self.minimum_free.is_met_by(free_key)
            });
            let subdomain_of = |id| {
                topology.domain_indexes_of(id)[..domain.level_index]
                    .iter()
                    .rev()
                    .find_map(|index| *index)
            };
            let nodes: Vec<_> =
                free_keys.map(|free_key| (subdomain_of(free_key.node), free_key)).collect();
            // Adjacent nodes are mostly in one subdomain, so handling each such run as a whole
            // saves map lookups.
            let subdomain_runs = || nodes.chunk_by(|(first, _), (second, _)| first == second);
            let mut fitting_counts: BTreeMap<Option<usize>, usize> = BTreeMap::new();
            for run in subdomain_runs() {
                let (subdomain, _) = run[0];
                *fitting_counts.entry(subdomain).or_default() += run
                    .iter()
                    .filter(|(_, free_key)| self.minimum_free.is_met_by(free_key))
                    .count();
            }
            if fitting_counts.values().sum::<usize>() < self.node_count {
                continue;
            }
            // The nodes of the subdomain with the most fitting nodes are tried first.
            let mut subdomains: Vec<_> = fitting_counts.into_iter().collect();
            subdomains.sort_by_key(|(subdomain, fitting_count)| {
                (Reverse(*fitting_count), subdomain.map(|index| &topology.domains[index].name))
            });
            let subdomain_positions: BTreeMap<_, usize> =
                subdomains.iter().map(|(subdomain, _)| *subdomain).zip(0..).collect();
            let mut keyed_nodes = Vec::with_capacity(nodes.len());
            for run in subdomain_runs() {
                let (subdomain, _) = run[0];
                let position = subdomain_positions[&subdomain];
                keyed_nodes.extend(run.iter().map(|(_, free_key)| Reverse((position, *free_key))));
            }
            return Some((domain, DomainNodes(keyed_nodes.into())));
        }
    }
}
