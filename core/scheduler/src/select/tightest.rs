//! The topology domains that a gang may fit: lowest level first, and there the fullest, so that
//! empty domains remain for large gangs.

use crate::candidates::MinimumFree;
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
}

impl<'a> Round<'a> {
    /// `nodes`: how many the gang's hardest group needs.
    pub(super) fn tightest_domains(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        nodes: usize,
    ) -> Tightest<'a> {
        let hardest = request.group_order[0];
        let need = MinimumFree::of(&option.demands[hardest]);
        let kinds = self.kinds_for(request, option, hardest).fold(0, |all, it| all | kind_bit(it));
        let ranked =
            self.cache.topology.domains.iter().enumerate().filter_map(|(position, domain)| {
                let (gpu_parts, cpu_milli) = self.ledger.taken[position];
                let gpu_parts = domain.gpu_parts - gpu_parts;
                let cpu_milli = domain.cpu_milli.wrapping_sub(cpu_milli);
                let may_fit = domain.kinds & kinds != 0
                    && domain.members.len() >= nodes
                    && gpu_parts >= need.gpu_parts * nodes as u64
                    && cpu_milli >= need.cpu_milli.saturating_mul(nodes as u64);
                let (level, name) = (domain.level, &*domain.name);
                may_fit.then_some(Reverse(Ranked { level, gpu_parts, cpu_milli, name, position }))
            });
        Tightest { ranked: ranked.collect(), need, nodes }
    }
}

impl<'a> Tightest<'a> {
    /// The next domain, with its nodes in an order that spans few domains of the levels below.
    pub(super) fn next(&mut self, round: &Round<'a>) -> Option<(&'a Domain, Vec<NodeId>)> {
        let topology = &round.cache.topology;
        loop {
            let domain = &topology.domains[self.ranked.pop()?.0.position];
            let members =
                || domain.members.iter().filter_map(|id| Some(round.ledger.free_on(*id)?.1));
            let fitting = || members().filter(|free| self.need.fits(free));
            if fitting().count() < self.nodes {
                continue;
            }
            let part = |id| topology.domains_of(id)[..domain.level].iter().rev().find_map(|it| *it);
            let mut sizes: BTreeMap<Option<usize>, usize> = BTreeMap::new();
            fitting().for_each(|free| *sizes.entry(part(free.node)).or_default() += 1);
            let mut nodes: Vec<_> = members().collect();
            nodes.sort_by_cached_key(|free| {
                let part = part(free.node);
                (
                    Reverse(sizes.get(&part).copied()),
                    part.map(|at| &topology.domains[at].name),
                    *free,
                )
            });
            return Some((domain, nodes.iter().map(|free| free.node).collect()));
        }
    }
}
