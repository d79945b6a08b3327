//! Where and when a task will fit first, given time limits and the holds ahead of it.

use crate::candidates::MinimumFree;
use crate::free_nodes::takes_tasks;
use crate::gpus::NodeOffer;
use crate::hold::{HeldShare, Hold, HoldKind};
use crate::limits::RESERVATION_ENDS_MAX;
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::round::Round;
use crate::timeline::{Moment, UNKNOWN_MS};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use yard_common::id::{JobId, NodeId};
use yard_core::fit::FreeResources;

/// The shares of a task's smallest gang, and when the last of them is free.
pub(crate) struct Slot {
    pub(crate) moment: Moment,
    pub(crate) shares: Vec<HeldShare>,
}

impl<'a> Round<'a> {
    /// The earliest slot in a pool; none if the holds ahead leave too little.
    pub(crate) fn earliest(
        &mut self,
        job: JobId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> Option<Slot> {
        let mut slot = self.earliest_from(job, request, option, Moment::NOW)?;
        // A node that is free early may be reserved by the time that the last one is.
        for _ in 0..RESERVATION_ENDS_MAX {
            let is_clear = |id| self.past_reservations(request, id, slot.moment) == slot.moment;
            if slot.shares.iter().all(|share| is_clear(share.node)) {
                break;
            }
            slot = self.earliest_from(job, request, option, slot.moment)?;
        }
        Some(slot)
    }

    /// The first moment from this one on at which no reservation keeps a task from a node.
    fn past_reservations(
        &self,
        request: &PlacementRequest<'_>,
        id: NodeId,
        moment: Moment,
    ) -> Moment {
        let Some(slot) = self.cache.slots.get(id).filter(|_| self.is_scheduled(moment)) else {
            return moment;
        };
        let workspace = request.payers.workspace;
        let start_ms = moment.at_ms.max(request.now_ms);
        let mut windows = self.ledger.kinds[slot.kind].reserved.iter();
        windows
            .find(|window| window.excludes(workspace, start_ms, request.clearance_ms))
            .map_or(moment, |window| {
                self.past_reservations(request, id, Moment::at(window.until_ms))
            })
    }

    fn earliest_from(
        &mut self,
        job: JobId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        floor: Moment,
    ) -> Option<Slot> {
        let mut rejected = Vec::new();
        loop {
            let mut moment = Moment::NOW;
            let mut domain = None;
            let mut tried = Vec::new();
            let mut groups = request.group_order.iter().copied();
            let is_complete = groups.all(|group| {
                if request.shape.groups[group].nodes_min == 0 {
                    return true;
                }
                let is_allowed = |candidate| {
                    domain.map_or(!rejected.contains(&candidate), |only| only == candidate)
                };
                let Some(slot) = self.earliest_group(request, option, group, floor, is_allowed)
                else {
                    return false;
                };
                domain = Some(request.domain_of(&self.view.nodes[slot.shares[0].node]));
                moment = moment.max(slot.moment);
                // Groups may share nodes, so the next one must see these shares.
                let has_next = request.group_order.last() != Some(&group);
                let hold = || Hold::new(job, HoldKind::Waiting, slot.shares.clone());
                tried.push((has_next.then(|| self.ledger.hold(hold())), slot.shares));
                true
            });
            tried.iter().filter_map(|(id, _)| *id).for_each(|id| drop(self.ledger.roll_back(id)));
            if is_complete {
                let shares = tried.into_iter().flat_map(|(_, shares)| shares).collect();
                return Some(Slot { moment, shares });
            }
            rejected.push(domain?);
        }
    }

    /// Whether a moment is a known time in the future, as opposed to now or unknown.
    pub(crate) fn is_scheduled(&self, moment: Moment) -> bool {
        self.now_ms < moment.at_ms && moment.at_ms < UNKNOWN_MS
    }

    fn earliest_group(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        group: usize,
        floor: Moment,
        is_allowed: impl Fn(Option<&'a str>) -> bool,
    ) -> Option<Slot> {
        let view = self.view;
        let wanted = request.shape.groups[group].nodes_min as usize;
        let domain_of = |id: NodeId| request.domain_of(&view.nodes[id]);
        let mut by_domain: BTreeMap<Option<&str>, Vec<(Moment, NodeId)>> = BTreeMap::new();
        let by_moment = self.by_moment_from(request, option, group, floor);
        let mut by_moment = by_moment.filter(|candidate| is_allowed(domain_of(candidate.1)));
        let (moment, last) = by_moment.find(|(moment, id)| {
            let nodes = by_domain.entry(domain_of(*id)).or_default();
            nodes.push((*moment, *id));
            nodes.len() == wanted
        })?;
        let mut nodes = by_domain.remove(&domain_of(last))?;
        let is_scheduled = self.is_scheduled(moment);
        if is_scheduled {
            // Nodes that are free just in time replace earlier ones, which others can then use.
            let early = nodes.partition_point(|(free_at, _)| *free_at < moment);
            let ties = by_moment.take_while(|(free_at, _)| *free_at == moment);
            nodes.extend(ties.filter(|(_, id)| domain_of(*id) == domain_of(last)).take(early));
        }
        let shares = nodes[nodes.len() - wanted..].iter().map(|(own, id)| {
            let room = self.ledger.room_from(*id, if is_scheduled { moment } else { *own });
            self.held_share(option, group, *id, &room, is_scheduled)
        });
        Some(Slot { moment, shares: shares.collect::<Option<_>>()? })
    }

    /// The nodes that will have room for a share, in the order in which they will.
    pub(crate) fn by_moment<'r>(
        &'r self,
        request: &'r PlacementRequest<'_>,
        option: &'r PoolOption<'_>,
        group: usize,
    ) -> impl Iterator<Item = (Moment, NodeId)> {
        self.by_moment_from(request, option, group, Moment::NOW)
    }

    fn by_moment_from<'r>(
        &'r self,
        request: &'r PlacementRequest<'_>,
        option: &'r PoolOption<'_>,
        group: usize,
        floor: Moment,
    ) -> impl Iterator<Item = (Moment, NodeId)> {
        let bounds =
            |kind| (kind, self.cache.timelines.soonest(kind, &option.demands[group]).peekable());
        let mut kinds: Vec<_> = self.kinds_for(request, option, group).map(bounds).collect();
        let need = MinimumFree::of(&option.demands[group]);
        // Each node with its moment, or with a lower bound, which is cheaper.
        let mut heap: BinaryHeap<Reverse<((Moment, NodeId), bool)>> = BinaryHeap::new();
        std::iter::from_fn(move || {
            loop {
                let heads = kinds.iter_mut().enumerate();
                let next =
                    heads.filter_map(|(index, (_, nodes))| Some((*nodes.peek()?, index))).min();
                let next = next.filter(|(bound, _)| heap.peek().is_none_or(|top| *bound < top.0.0));
                if let Some(((bound, id), index)) = next {
                    kinds[index].1.next();
                    self.spend(1);
                    // A forecast withdraws the nodes of machines that it has not ordered.
                    if self.ledger.kinds[kinds[index].0].members.contains(&id) {
                        heap.push(Reverse((
                            (bound.max(self.ledger.released_by(id, need)), id),
                            false,
                        )));
                    }
                    continue;
                }
                let Reverse(((moment, id), is_exact)) = heap.pop()?;
                if is_exact {
                    return Some((moment, id));
                }
                let exact = self.fits_from(request, option, group, id, moment.max(floor));
                let exact = exact.map(|moment| self.past_reservations(request, id, moment));
                heap.extend(exact.map(|moment| Reverse(((moment, id), true))));
            }
        })
    }

    /// The first moment from `bound` on at which a node has room for a share.
    pub(crate) fn fits_from(
        &self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        group: usize,
        id: NodeId,
        bound: Moment,
    ) -> Option<Moment> {
        let node = &self.view.nodes[id];
        if !request.allows(node) || request.excludes(id, group) {
            return None;
        }
        let fits = |moment: Moment| {
            let room = self.ledger.room_from(id, moment);
            NodeOffer { node, room: Some(&room) }.take_at(option, group).is_some()
        };
        let moment = if fits(bound) {
            bound
        } else {
            let moments = self.ledger.moments(id);
            *moments.get(moments.partition_point(|moment| *moment <= bound || !fits(*moment)))?
        };
        let may_drain_first = moment > Moment::NOW && node.drain_ms().is_some();
        Some(if takes_tasks(node, self.now_ms) && !may_drain_first { moment } else { Moment::LAST })
    }

    /// A share out of `room`. A hold with a known start takes the GPUs that are busy now, and
    /// leaves the free ones to others. Any other hold may start at any time, and takes those first.
    pub(crate) fn held_share(
        &self,
        option: &PoolOption<'_>,
        group: usize,
        id: NodeId,
        room: &FreeResources,
        is_scheduled: bool,
    ) -> Option<HeldShare> {
        let node = &self.view.nodes[id];
        let demand = &option.demands[group];
        let now = NodeOffer { node, room: self.ledger.room_until(id, u64::MAX) };
        let is_preferred =
            |position: usize| (now.parts(position) < room.parts[position]) == is_scheduled;
        let later = NodeOffer { node, room: Some(room) };
        let gpus = later.take_preferring(demand, option.model.as_deref(), is_preferred)?;
        Some(HeldShare { node: id, group: group as u8, amounts: demand.amounts_on(node), gpus })
    }
}
