//! The order in which a gang tries topology domains: the smallest level first, and within a level
//! the fullest domain, so that empty domains remain for large gangs.

use crate::candidates::MinimumFree;
use crate::free_nodes::FreeKey;
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::round::Round;
use crate::topology::{Domain, kind_bit};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use yard_common::id::NodeId;

/// A domain with its sort key. The order of the fields is the order of preference.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Ranked<'a> {
    level: usize,
    gpu_parts: u64,
    cpu_milli: u64,
    name: &'a str,
    position: usize,
}

/// The domains that are still to be tried.
pub(super) struct Tightest<'a> {
    ranked: BinaryHeap<Reverse<Ranked<'a>>>,
    need: MinimumFree,
    /// How many nodes the gang's hardest group needs.
    nodes: usize,
    /// Whether the gang has other groups, which may use nodes that do not fit the hardest group.
    has_groups: bool,
}

/// The nodes of a domain, keyed by the rank of their subdomain and their free resources. They are
/// sorted only as they are read, since a gang may need a few of thousands.
pub(super) struct DomainNodes(BinaryHeap<Reverse<(usize, FreeKey)>>);

impl DomainNodes {
    pub(super) fn iter(&self) -> impl Iterator<Item = NodeId> {
        let mut heap = self.0.clone();
        std::iter::from_fn(move || heap.pop().map(|Reverse((_, free_key))| free_key.node))
    }
}

impl<'a> Round<'a> {
    /// Ranks the domains that may fit a gang whose hardest group needs `node_count` nodes.
    pub(super) fn tightest_domains(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        node_count: usize,
    ) -> Tightest<'a> {
        let hardest_group = request.hardest_group();
        let minimum_free = MinimumFree::of(&option.demands[hardest_group]);
        let kind_mask = self
            .kinds_for(request, option, hardest_group)
            .fold(0, |mask, kind_index| mask | kind_bit(kind_index));
        let ranked =
            self.cache.topology.domains.iter().enumerate().filter_map(|(domain_index, domain)| {
                let (placed_gpu_parts, placed_cpu_milli) = self.ledger.taken[domain_index];
                let free_gpu_parts = domain.gpu_parts - placed_gpu_parts;
                let free_cpu_milli = domain.cpu_milli.wrapping_sub(placed_cpu_milli);
                let may_fit = domain.kinds & kind_mask != 0
                    && domain.members.len() >= node_count
                    && free_gpu_parts >= minimum_free.gpu_parts * node_count as u64
                    && free_cpu_milli >= minimum_free.cpu_milli.saturating_mul(node_count as u64);
                let level_index = domain.level;
                let name = &*domain.name;
                may_fit.then_some(Reverse(Ranked {
                    level: level_index,
                    gpu_parts: free_gpu_parts,
                    cpu_milli: free_cpu_milli,
                    name,
                    position: domain_index,
                }))
            });
        Tightest {
            ranked: ranked.collect(),
            need: minimum_free,
            nodes: node_count,
            has_groups: option.demands.len() > 1,
        }
    }
}

impl<'a> Tightest<'a> {
    /// The next domain, with its nodes in an order that spans few **subdomains**: domains of the
    /// next smaller level. `None` if no domain improves on `current_nodes`, which were chosen
    /// without regard to topology.
    pub(super) fn next(
        &mut self,
        round: &Round<'a>,
        current_nodes: &[NodeId],
    ) -> Option<(&'a Domain, DomainNodes)> {
        let topology = &round.cache.topology;
        loop {
            let Reverse(ranked) = self.ranked.pop()?;
            let domain = &topology.domains[ranked.position];
            let is_smallest_level = || {
                topology
                    .domains
                    .iter()
                    .all(|other| other.level >= domain.level || other.members.is_empty())
            };
            if current_nodes.iter().all(|id| domain.members.contains(id)) && is_smallest_level() {
                return None;
            }
            let indexed_nodes = domain.members.iter().filter_map(|id| round.ledger.free_on(*id));
            let free_keys = indexed_nodes
                .map(|(_, free_key)| free_key)
                .filter(|free_key| self.has_groups || self.need.fits(free_key));
            let subdomain_of =
                |id| topology.domains_of(id)[..domain.level].iter().rev().find_map(|index| *index);
            let nodes: Vec<_> =
                free_keys.map(|free_key| (subdomain_of(free_key.node), free_key)).collect();
            // Adjacent nodes are mostly in one subdomain, so chunks save map lookups.
            let chunks = || nodes.chunk_by(|(first, _), (second, _)| first == second);
            let mut fitting_counts: BTreeMap<Option<usize>, usize> = BTreeMap::new();
            for chunk in chunks() {
                let (subdomain, _) = chunk[0];
                *fitting_counts.entry(subdomain).or_default() +=
                    chunk.iter().filter(|(_, free_key)| self.need.fits(free_key)).count();
            }
            if fitting_counts.values().sum::<usize>() < self.nodes {
                continue;
            }
            let mut subdomains: Vec<_> = fitting_counts.into_iter().collect();
            subdomains.sort_by_key(|(subdomain, fitting_count)| {
                (Reverse(*fitting_count), subdomain.map(|index| &topology.domains[index].name))
            });
            let ranks: BTreeMap<_, usize> =
                subdomains.iter().map(|(subdomain, _)| *subdomain).zip(0..).collect();
            let mut ranked_nodes = Vec::with_capacity(nodes.len());
            for chunk in chunks() {
                let (subdomain, _) = chunk[0];
                let rank = ranks[&subdomain];
                ranked_nodes.extend(chunk.iter().map(|(_, free_key)| Reverse((rank, *free_key))));
            }
            return Some((domain, DomainNodes(ranked_nodes.into())));
        }
    }
}
