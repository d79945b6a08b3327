//! Victim selection: the attempts to preempt so that a task fits. They lose the least work, and
//! every one of them is necessary.
//!
//! The exact problem is weighted set cover. This search prices a sample of nodes, takes the
//! cheapest, and then spares each victim that the task can do without, most expensive first.

use crate::VictimChoice;
use crate::gpus::NodeOffer;
use crate::hold::HeldShare;
use crate::limits::{RESTART_COST_MS, VICTIM_NODES_MAX, VICTIM_SAMPLE_NODES};
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::preemption::Rights;
use crate::round::Round;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{AllocationId, NodeId, WorkspaceId};
use yard_core::fit::FreeResources;
use yard_core::mutant;
use yard_core::sharing::cost;
use yard_core::state::Holding;

/// Attempts to stop, and the shares that a task then gets.
pub(crate) struct Clearing {
    /// Empty if the attempts that are already stopping free enough.
    pub(crate) victims: Vec<AllocationId>,
    pub(crate) shares: Vec<HeldShare>,
    pub(crate) loss: u128,
}

/// A node that can be cleared for a group, and at which loss.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Quote {
    loss: u128,
    node: NodeId,
    group: usize,
}

/// The victims in one workspace.
#[derive(Default)]
struct Taken {
    sum: Holding,
    /// By GPU parts and CPUs.
    each: BTreeMap<(u64, u64, AllocationId), Holding>,
}

impl Taken {
    /// The victims' total with `next` added, less the smallest victim of the same kind. The
    /// workspace must still borrow without that much, or its smallest victim would reclaim the
    /// guarantee.
    fn all_but_smallest(&self, next: &Holding) -> Holding {
        let key = |gpu_parts, cpu_milli| (gpu_parts, cpu_milli, AllocationId(0));
        let mut smaller = self
            .each
            .range(key(next.gpu_parts.min(1), 0)..key(next.gpu_parts, next.amounts.cpu_milli));
        smaller.next().map_or(self.sum, |(_, smallest)| self.sum.plus(next).minus(smallest))
    }
}

/// A set of victims that is being tried.
struct VictimSearch<'t> {
    round: &'t Round<'t>,
    request: &'t PlacementRequest<'t>,
    option: &'t PoolOption<'t>,
    rights: Rights,
    victims: BTreeSet<AllocationId>,
    /// The resources that each workspace's victims hold.
    taken: BTreeMap<WorkspaceId, Taken>,
    domain: Option<&'t str>,
    /// For each group, the nodes of `domain` that would have room for it.
    fitting: Vec<BTreeSet<NodeId>>,
}

impl Round<'_> {
    /// The cheapest clearing that the search finds in a pool.
    pub(crate) fn clearing(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        rights: Rights,
    ) -> Option<Clearing> {
        let search = |domain| VictimSearch {
            round: self,
            request,
            option,
            rights,
            victims: BTreeSet::new(),
            taken: BTreeMap::new(),
            domain,
            fitting: vec![BTreeSet::new(); option.demands.len()],
        };
        let domains = search(None).quotes().into_iter();
        let clearings = domains.filter_map(|(domain, quotes)| search(domain).clear(quotes));
        clearings.min_by_key(|clearing| clearing.loss)
    }
}

impl<'t> VictimSearch<'t> {
    fn wanted(&self, group: usize) -> usize {
        self.request.shape.groups[group].nodes_min as usize
    }

    /// Prices nodes, those with the most recent checkpoints first, until the sample is large
    /// enough.
    fn quotes(&mut self) -> BTreeMap<Option<&'t str>, Vec<Quote>> {
        let VictimSearch { round, request, option, rights, .. } = *self;
        let view = round.view;
        let mut by_domain = BTreeMap::<_, Vec<Quote>>::new();
        for group in 0..option.demands.len() {
            let wanted = self.wanted(group);
            let victims = round.evictions.victims.iter().copied().chain(round.exposed(rights));
            let nodes = round.candidates(request, option, group);
            let nodes = nodes.chain(round.cache.timelines.stopping.iter().copied());
            let mut seen = BTreeSet::new();
            let mut counts = BTreeMap::new();
            let mut quote_count = 0;
            let mut is_enough = false;
            for node in nodes.chain(victims.flat_map(|id| view.allocations[id].nodes())) {
                let priced = &round.evictions.nodes_priced;
                if is_enough && quote_count >= wanted + VICTIM_SAMPLE_NODES
                    || priced.get() >= VICTIM_NODES_MAX
                {
                    break;
                }
                if !self.is_usable(node, group) || !seen.insert(node) {
                    continue;
                }
                priced.set(priced.get() + 1);
                round.spend(1);
                let Some((loss, _)) = self.cheapest_on(node, group) else { continue };
                let domain = request.domain_of(&view.nodes[node]);
                by_domain.entry(domain).or_default().push(Quote { loss, node, group });
                quote_count += 1;
                is_enough |=
                    *counts.entry(domain).and_modify(|count| *count += 1).or_insert(1) >= wanted;
            }
        }
        by_domain
    }

    fn clear(mut self, mut quotes: Vec<Quote>) -> Option<Clearing> {
        let view = self.round.view;
        quotes.sort_unstable();
        for &Quote { loss, node, group } in &quotes {
            if loss == 0 || self.fitting[group].len() < self.wanted(group) {
                let (_, victims) = self.cheapest_on(node, group).unwrap_or_default();
                victims.iter().for_each(|id| self.set_victim(*id, true));
                self.recheck(
                    victims.iter().flat_map(|id| view.allocations[*id].nodes()).chain([node]),
                );
            }
        }
        // Groups that have chosen the same nodes may not fit them together.
        let mut extra_quotes =
            quotes.iter().take(if self.fitting.len() > 1 { quotes.len() } else { 0 });
        while self.assemble().is_none() {
            for id in self.running_on(extra_quotes.next()?.node) {
                if self.may_take(id) {
                    self.set_victim(id, true);
                    self.recheck(view.allocations[id].nodes());
                }
            }
        }
        let mut chosen: Vec<AllocationId> = self.victims.iter().copied().collect();
        chosen.sort_by_cached_key(|id| Reverse(self.loss(*id)));
        for id in chosen.into_iter().filter(|_| !mutant!("victims_not_spared")) {
            for is_victim in [false, true] {
                self.set_victim(id, is_victim);
                self.recheck(view.allocations[id].nodes());
                if is_victim || self.assemble().is_some() {
                    break;
                }
            }
        }
        let shares = self.assemble()?;
        let loss = self.victims.iter().map(|id| self.loss(*id)).sum();
        Some(Clearing { victims: self.victims.into_iter().collect(), shares, loss })
    }

    /// The further victims that make room on one node, and this node's part of their loss.
    fn cheapest_on(&mut self, node: NodeId, group: usize) -> Option<(u128, Vec<AllocationId>)> {
        let view = self.round.view;
        let wanted = self.wanted(group);
        let part = |id: AllocationId| {
            self.loss(id) / view.allocations[id].shares.len().min(wanted) as u128
        };
        let running = self.running_on(node).into_iter().filter(|id| self.may_take(*id));
        let mut by_loss: Vec<_> = running.map(|id| (part(id).max(1), id)).collect();
        by_loss.sort_unstable();
        // One large attempt with a recent checkpoint may cost less than several small ones.
        let mut by_age = by_loss.clone();
        by_age.sort_by_key(|(_, id)| Reverse(view.allocations[*id].unsaved_since_ms()));
        let other = (by_age != by_loss).then_some(by_age);
        [by_loss].into_iter().chain(other).filter_map(|order| self.try_on(node, group, order)).min()
    }

    /// Takes victims in order until the share fits, spares the unnecessary ones, and rolls back.
    fn try_on(
        &mut self,
        node: NodeId,
        group: usize,
        mut order: Vec<(u128, AllocationId)>,
    ) -> Option<(u128, Vec<AllocationId>)> {
        let mut fits = self.fits(node, group);
        order.retain(|(_, id)| {
            let is_taken = !fits && self.may_take(*id);
            if is_taken {
                self.set_victim(*id, true);
                fits = self.fits(node, group);
            }
            is_taken
        });
        order.sort_unstable_by_key(|victim| Reverse(*victim));
        order.retain(|(_, id)| {
            self.set_victim(*id, false);
            let is_needed = fits && !self.fits(node, group);
            self.set_victim(*id, is_needed);
            is_needed
        });
        order.iter().for_each(|(_, id)| self.set_victim(*id, false));
        fits.then(|| {
            (order.iter().map(|(loss, _)| *loss).sum(), order.iter().map(|(_, id)| *id).collect())
        })
    }

    fn running_on(&self, node: NodeId) -> Vec<AllocationId> {
        let node = &self.round.view.nodes[node];
        node.allocations.iter().map(|(id, ())| id).chain(node.spare_of()).copied().collect()
    }

    fn loss(&self, id: AllocationId) -> u128 {
        let allocation = &self.round.view.allocations[id];
        let now_ms = self.round.now_ms;
        let since = |at_ms: u64| u128::from(now_ms.saturating_sub(at_ms) + RESTART_COST_MS);
        match self.round.policy.victims {
            VictimChoice::LeastLostWork => {
                since(allocation.unsaved_since_ms()) * u128::from(cost(&allocation.holding()))
            }
            VictimChoice::Newest => since(allocation.started_ms()),
        }
    }

    fn may_take(&self, id: AllocationId) -> bool {
        let round = self.round;
        let allocation = &self.round.view.allocations[id];
        let victim = round.view.jobs[allocation.job].standing();
        let taken = self
            .taken
            .get(&victim.workspace)
            .map(|taken| taken.all_but_smallest(&allocation.holding()))
            .unwrap_or_default();
        !self.victims.contains(&id)
            && !round.evictions.victims.contains(&id)
            && round.view.preemptible_from_ms(allocation).is_some_and(|ms| ms <= round.now_ms)
            && round.may_preempt(self.rights, victim, &taken)
    }

    fn set_victim(&mut self, id: AllocationId, is_victim: bool) {
        let view = self.round.view;
        let allocation = &self.round.view.allocations[id];
        let taken = self.taken.entry(view.jobs[allocation.job].workspace).or_default();
        let holding = allocation.holding();
        let key = (holding.gpu_parts, holding.amounts.cpu_milli, id);
        if is_victim && self.victims.insert(id) {
            taken.sum = taken.sum.plus(&holding);
            taken.each.insert(key, holding);
        } else if !is_victim && self.victims.remove(&id) {
            taken.sum = taken.sum.minus(&holding);
            taken.each.remove(&key);
        }
    }

    fn is_usable(&self, node: NodeId, group: usize) -> bool {
        self.round.is_candidate(node, self.request, self.option, group)
            && self.request.allows(&self.round.view.nodes[node])
    }

    fn room(&self, node: NodeId) -> FreeResources {
        let is_stopped =
            |id| self.victims.contains(&id) || self.round.evictions.victims.contains(&id);
        self.round.ledger.room_without(node, self.request.release_ms, is_stopped)
    }

    fn fits(&self, id: NodeId, group: usize) -> bool {
        let node = &self.round.view.nodes[id];
        let room = self.room(id);
        NodeOffer { node, room: Some(&room) }.take_at(self.option, group).is_some()
    }

    fn recheck(&mut self, nodes: impl Iterator<Item = NodeId>) {
        for node in nodes {
            for group in 0..self.fitting.len() {
                let fits = self.is_usable(node, group)
                    && self.request.domain_of(&self.round.view.nodes[node]) == self.domain
                    && self.fits(node, group);
                if fits {
                    self.fitting[group].insert(node);
                } else {
                    self.fitting[group].remove(&node);
                }
            }
        }
    }

    /// The shares of the smallest gang, if it fits without the current victims.
    fn assemble(&self) -> Option<Vec<HeldShare>> {
        if (0..self.fitting.len()).any(|group| self.fitting[group].len() < self.wanted(group)) {
            return None;
        }
        let mut shares = Vec::new();
        let mut rooms = BTreeMap::new();
        for &group in &self.request.group_order {
            let expected = shares.len() + self.wanted(group);
            let group_shares = self.fitting[group].iter().filter_map(|node| {
                let room = rooms.entry(*node).or_insert_with(|| self.room(*node));
                let share = self.round.held_share(self.option, group, *node, room, false)?;
                room.subtract(&share.amounts, &share.gpus);
                Some(share)
            });
            shares.extend(group_shares.take(self.wanted(group)));
            if shares.len() < expected {
                return None;
            }
        }
        Some(shares)
    }
}
