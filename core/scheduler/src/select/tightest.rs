//! The topology domains that a gang may fit: lowest level first, and there the fullest, so that
//! empty domains remain for large gangs.

use crate::candidates::MinimumFree;
use crate::free_nodes::FreeKey;
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::round::Round;
use crate::topology::{Domain, kind_bit};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use yard_common::id::NodeId;

/// The order of the fields is the order of preference.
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
    nodes: usize,
    /// Whether other groups may use nodes that do not fit the hardest.
    has_groups: bool,
}

/// The nodes of a domain. They are sorted as they are read: a gang may need few of thousands.
pub(super) struct DomainNodes(BinaryHeap<Reverse<(usize, FreeKey)>>);

impl DomainNodes {
    pub(super) fn iter(&self) -> impl Iterator<Item = NodeId> {
        let mut heap = self.0.clone();
        std::iter::from_fn(move || heap.pop().map(|Reverse((_, free))| free.node))
    }
}

impl<'a> Round<'a> {
    /// Ranks the domains that may fit a gang whose hardest group needs `nodes` nodes.
    pub(super) fn tightest_domains(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        nodes: usize,
    ) -> Tightest<'a> {
        let hardest = request.group_order[0];
        let need = MinimumFree::of(&option.demands[hardest]);
        let kinds =
            self.kinds_for(request, option, hardest).fold(0, |bits, kind| bits | kind_bit(kind));
        let ranked =
            self.cache.topology.domains.iter().enumerate().filter_map(|(position, domain)| {
                let (gpu_parts, cpu_milli) = self.ledger.taken[position];
                let gpu_parts = domain.gpu_parts - gpu_parts;
                let cpu_milli = domain.cpu_milli.wrapping_sub(cpu_milli);
                let may_fit = domain.kinds & kinds != 0
                    && domain.members.len() >= nodes
                    && gpu_parts >= need.gpu_parts * nodes as u64
                    && cpu_milli >= need.cpu_milli.saturating_mul(nodes as u64);
                let level = domain.level;
                let name = &*domain.name;
                may_fit.then_some(Reverse(Ranked { level, gpu_parts, cpu_milli, name, position }))
            });
        Tightest { ranked: ranked.collect(), need, nodes, has_groups: option.demands.len() > 1 }
    }
}

impl<'a> Tightest<'a> {
    /// The next domain, with its nodes in an order that spans few domains of the levels below. None
    /// if no domain improves on `current`, the nodes that were chosen without regard to topology.
    pub(super) fn next(
        &mut self,
        round: &Round<'a>,
        current: &[NodeId],
    ) -> Option<(&'a Domain, DomainNodes)> {
        let topology = &round.cache.topology;
        loop {
            let domain = &topology.domains[self.ranked.pop()?.0.position];
            let is_lowest = || {
                topology
                    .domains
                    .iter()
                    .all(|other| other.level >= domain.level || other.members.is_empty())
            };
            if current.iter().all(|id| domain.members.contains(id)) && is_lowest() {
                return None;
            }
            let members = domain.members.iter().filter_map(|id| Some(round.ledger.free_on(*id)?.1));
            let members = members.filter(|free| self.has_groups || self.need.fits(free));
            let part =
                |id| topology.domains_of(id)[..domain.level].iter().rev().find_map(|index| *index);
            let members: Vec<_> = members.map(|free| (part(free.node), free)).collect();
            let runs = || members.chunk_by(|a, b| a.0 == b.0);
            let mut sizes: BTreeMap<Option<usize>, usize> = BTreeMap::new();
            for run in runs() {
                *sizes.entry(run[0].0).or_default() +=
                    run.iter().filter(|(_, free)| self.need.fits(free)).count();
            }
            if sizes.values().sum::<usize>() < self.nodes {
                continue;
            }
            let mut parts: Vec<_> = sizes.into_iter().collect();
            parts.sort_by_key(|(part, size)| {
                (Reverse(*size), part.map(|index| &topology.domains[index].name))
            });
            let ranks: BTreeMap<_, usize> = parts.iter().map(|(part, _)| *part).zip(0..).collect();
            let mut nodes = Vec::with_capacity(members.len());
            for run in runs() {
                let rank = ranks[&run[0].0];
                nodes.extend(run.iter().map(|(_, free)| Reverse((rank, *free))));
            }
            return Some((domain, DomainNodes(nodes.into())));
        }
    }
}
