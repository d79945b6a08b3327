//! The ledger: each node's free resources over time, after a round's placements and holds.
//!
//! **Invariant.** An attempt is offered only resources that every hold can do without for as long
//! as the attempt may run.

use crate::cache::Cache;
use crate::candidates::MinimumFree;
use crate::free_nodes::{FreeKey, NodeKind, takes_tasks};
use crate::hold::{HeldShare, Hold};
use crate::node_map::NodeMap;
use crate::timeline::{Moment, Release};
use std::collections::BTreeSet;
use yard_common::Amounts;
use yard_common::id::{AllocationId, NodeId};
use yard_common::limits::NODE_ASSIGNMENTS_MAX;
use yard_core::command::ShareChoice;
use yard_core::fit::{Demand, FreeResources};
use yard_core::mutant;
use yard_core::state::State;

/// The position of a hold in the ledger, with which it can be rolled back.
pub(crate) type HoldId = usize;

/// A node that has a placement or a hold.
pub(crate) struct Entry {
    /// The resources that are free now, including held ones.
    pub(crate) room: FreeResources,
    /// How many more allocations the node accepts.
    pub(crate) slots_left: usize,
    /// The releases of this round's placements, in order.
    placed: Vec<Release>,
    held: Vec<HeldOnNode>,
    /// For the start of each hold, in order: the resources available to an attempt that runs past
    /// it.
    beyond: Vec<(u64, FreeResources)>,
    /// The key among the open nodes: the resources available to an attempt without a time limit.
    unheld: FreeKey,
    /// The key that corresponds to `room`.
    free: FreeKey,
}

#[derive(Clone, Copy)]
struct HeldOnNode {
    id: HoldId,
    from_ms: u64,
    until_ms: u64,
    share: HeldShare,
}

/// Availability during one round.
pub(crate) struct Ledger<'a> {
    view: &'a State,
    cache: &'a Cache,
    now_ms: u64,
    pub(crate) kinds: Vec<NodeKind>,
    /// A hold that was rolled back has no shares.
    pub(crate) holds: Vec<Hold>,
    /// The GPU parts and CPUs that placements took from each topology domain.
    pub(crate) taken: Vec<(u64, u64)>,
    entries: Vec<Entry>,
    positions: NodeMap<usize>,
    /// Nodes with free resources that are held from a later time, by kind and that time.
    gaps: BTreeSet<(usize, u64, FreeKey)>,
    placements: usize,
}

impl<'a> Ledger<'a> {
    pub(crate) fn new(cache: &'a Cache, view: &'a State, now_ms: u64) -> Ledger<'a> {
        Ledger {
            view,
            cache,
            now_ms,
            kinds: cache.slots.kinds.clone(),
            holds: Vec::new(),
            taken: vec![(0, 0); cache.topology.domains.len()],
            entries: Vec::new(),
            positions: NodeMap::default(),
            gaps: BTreeSet::new(),
            placements: 0,
        }
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&Entry> {
        self.positions.get(id).map(|index| &self.entries[*index])
    }

    /// The nodes that have a placement or a hold.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (NodeId, &Entry)> {
        let used = self.entries.iter().filter(|entry| entry.placed.len() + entry.held.len() > 0);
        used.map(|entry| (entry.free.node, entry))
    }

    pub(crate) fn is_held(&self, id: NodeId) -> bool {
        self.get(id).is_some_and(|entry| !entry.held.is_empty())
    }

    /// Whether nothing more can be placed.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.gaps.is_empty() && self.kinds.iter().all(|kind| kind.open.is_empty())
    }

    /// Whether a node accepts another allocation, regardless of its free resources.
    pub(crate) fn is_open(&self, id: NodeId) -> bool {
        let Some(slot) = self.cache.slots.get(id) else { return false };
        match self.get(id) {
            Some(entry) => entry.slots_left > 0,
            None => self.kinds[slot.kind].open.contains(&slot.free),
        }
    }

    /// The kind of a schedulable node, and its currently free resources.
    pub(crate) fn free_on(&self, id: NodeId) -> Option<(usize, FreeKey)> {
        let slot = self.cache.slots.get(id)?;
        Some((slot.kind, self.get(id).map_or(slot.free, |entry| entry.free)))
    }

    /// The resources available to an attempt that runs from now until `end_ms`; none if the ledger
    /// has no entry for the node, so that the view applies.
    pub(crate) fn room_until(&self, id: NodeId, end_ms: u64) -> Option<&FreeResources> {
        let entry = self.get(id)?;
        let last = entry.beyond.iter().rfind(|(from_ms, _)| *from_ms < end_ms);
        Some(last.map_or(&entry.room, |(_, room)| room))
    }

    /// The nodes of a kind that an attempt could leave before a hold starts.
    pub(crate) fn gaps(&self, kind: usize, end_ms: u64) -> impl Iterator<Item = FreeKey> {
        let least = FreeKey { gpu_parts: 0, cpu_milli: 0, node: NodeId(0) };
        self.gaps.range((kind, end_ms, least)..(kind + 1, 0, least)).map(|(.., free)| *free)
    }

    /// Whether [`Ledger::gaps`] lists a node.
    pub(crate) fn has_gap(&self, id: NodeId, end_ms: u64) -> bool {
        self.get(id).and_then(|entry| self.gap_ms(entry)).is_some_and(|ms| ms >= end_ms)
    }

    fn gap_ms(&self, entry: &Entry) -> Option<u64> {
        let (from_ms, _) = entry.beyond.last()?;
        let is_gap = *from_ms > self.now_ms && entry.unheld != entry.free && entry.slots_left > 0;
        is_gap.then_some(*from_ms)
    }

    pub(crate) fn releases(&self, id: NodeId) -> impl Iterator<Item = &Release> {
        let placed = self.get(id).into_iter().flat_map(|entry| &entry.placed);
        self.cache.timelines.releases(id).iter().chain(placed)
    }

    /// When a node's free resources reach `need`, ignoring its holds.
    pub(crate) fn released_by(&self, id: NodeId, need: MinimumFree) -> Moment {
        let Some((_, mut free)) = self.free_on(id) else { return Moment::LAST };
        let mut running = self.cache.timelines.releases(id).iter().peekable();
        let mut placed = self.get(id).map_or(&[][..], |entry| &entry.placed).iter().peekable();
        let mut moment = Moment::NOW;
        while !need.fits(&free) {
            let is_first = |release: &&Release| {
                placed.peek().is_none_or(|other| release.moment <= other.moment)
            };
            let Some(next) = running.next_if(is_first).or_else(|| placed.next()) else { break };
            free.gpu_parts += next.gpus.total_parts();
            free.cpu_milli += next.amounts.cpu_milli;
            moment = next.moment;
        }
        moment
    }

    /// The moments at which [`Ledger::room_from`] grows, in order.
    pub(crate) fn moments(&self, id: NodeId) -> Vec<Moment> {
        let held = self.get(id).into_iter().flat_map(|entry| &entry.held);
        let ends = held.map(|held| Moment::at(held.until_ms)).filter(|end| *end < Moment::LAST);
        let releases = self.releases(id).map(|release| release.moment);
        let mut moments: Vec<_> = [Moment::NOW].into_iter().chain(releases).chain(ends).collect();
        moments.sort_unstable();
        moments.dedup();
        moments
    }

    /// The resources that stay free and not held from `moment` on.
    pub(crate) fn room_from(&self, id: NodeId, moment: Moment) -> FreeResources {
        self.room_if(id, |release| release.moment <= moment, |held| held.until_ms > moment.at_ms)
    }

    /// The resources available to an attempt if the allocations that match `is_stopped` stopped
    /// now.
    pub(crate) fn room_without(
        &self,
        id: NodeId,
        end_ms: u64,
        is_stopped: impl Fn(AllocationId) -> bool,
    ) -> FreeResources {
        let is_released = |release: &Release| release.is_stopping || is_stopped(release.allocation);
        self.room_if(id, is_released, |held| held.from_ms < end_ms)
    }

    fn room_if(
        &self,
        id: NodeId,
        is_released: impl Fn(&Release) -> bool,
        applies: impl Fn(&HeldOnNode) -> bool,
    ) -> FreeResources {
        let mut room = FreeResources::when_empty(&self.view.nodes[id]);
        for running in self.releases(id).filter(|release| !is_released(release)) {
            room.subtract(&running.amounts, &running.gpus);
        }
        for held in self.get(id).iter().flat_map(|entry| &entry.held).filter(|held| applies(held)) {
            room.subtract(&held.share.amounts, &held.share.gpus);
        }
        room
    }

    /// Records a gang that starts now, and counts as `slots` allocations on each of its nodes.
    pub(crate) fn place(
        &mut self,
        demands: &[Demand<'_>],
        shares: &[ShareChoice],
        end_ms: u64,
        slots: usize,
    ) {
        let view = self.view;
        let cache = self.cache;
        let allocation = AllocationId(view.allocations.next_id().0 + self.placements as u64);
        let moment = Moment::end(end_ms, allocation);
        self.placements += 1;
        for &ShareChoice { node: id, group, gpus } in shares {
            let node = &view.nodes[id];
            let demand = &demands[usize::from(group)];
            let amounts = demand.amounts_on(node);
            self.change(id, |entry| {
                entry.room.take(demand, node, &gpus).expect("the gang was checked");
                let index = entry.placed.partition_point(|other| other.moment <= moment);
                // Groups of one gang may share a node.
                if entry.placed[..index].last().is_none_or(|last| last.allocation != allocation) {
                    entry.slots_left -= slots;
                }
                entry.placed.insert(
                    index,
                    Release { moment, allocation, is_stopping: false, amounts, gpus },
                );
            });
            for domain in cache.topology.domains_of(id).into_iter().flatten() {
                self.taken[domain].0 += gpus.total_parts();
                self.taken[domain].1 += amounts.cpu_milli;
            }
        }
    }

    /// Adds a hold on schedulable nodes.
    pub(crate) fn hold(&mut self, hold: Hold) -> HoldId {
        let id = self.holds.len();
        let until_ms = hold.until_ms;
        let from_ms = match hold.start_ms {
            Some(start_ms) if mutant!("backfill_overruns") => start_ms + 600_000,
            start_ms => start_ms.unwrap_or(self.now_ms),
        };
        for &share in &hold.shares {
            self.change(share.node, |entry| {
                entry.held.push(HeldOnNode { id, from_ms, until_ms, share });
            });
        }
        self.holds.push(Hold { placements_before: self.placements, ..hold });
        id
    }

    /// Removes a hold, and returns its shares.
    pub(crate) fn roll_back(&mut self, id: HoldId) -> Vec<HeldShare> {
        let shares = std::mem::take(&mut self.holds[id].shares);
        for share in &shares {
            self.change(share.node, |entry| entry.held.retain(|held| held.id != id));
        }
        shares
    }

    /// Changes the entry of a node, and updates everything that is derived from it.
    fn change(&mut self, id: NodeId, change: impl FnOnce(&mut Entry)) {
        let slot = self.cache.slots.get(id).expect("only schedulable nodes are used");
        let index = self.positions.get(id).copied().unwrap_or_else(|| self.add_entry(slot.free));
        self.kinds[slot.kind].open.remove(&self.entries[index].unheld);
        if let Some(gap_ms) = self.gap_ms(&self.entries[index]) {
            self.gaps.remove(&(slot.kind, gap_ms, self.entries[index].free));
        }
        change(&mut self.entries[index]);
        let beyond = self.rooms_beyond(id, &self.entries[index]);
        let entry = &mut self.entries[index];
        entry.free = FreeKey::of_room(id, &entry.room);
        entry.unheld = beyond.last().map_or(entry.free, |(_, room)| FreeKey::of_room(id, room));
        entry.beyond = beyond;
        if entry.slots_left > 0 && (entry.held.is_empty() || entry.unheld.cpu_milli > 0) {
            self.kinds[slot.kind].open.insert(entry.unheld, ());
        }
        let entry = &self.entries[index];
        self.gaps.extend(self.gap_ms(entry).map(|gap_ms| (slot.kind, gap_ms, entry.free)));
    }

    fn add_entry(&mut self, free: FreeKey) -> usize {
        let node = &self.view.nodes[free.node];
        let index = self.entries.len();
        let slots = if takes_tasks(node, self.now_ms) { NODE_ASSIGNMENTS_MAX } else { 0 };
        self.positions.set(free.node, Some(index));
        self.entries.push(Entry {
            room: FreeResources::of(node),
            slots_left: slots.saturating_sub(node.allocations.len() + node.leftovers.len()),
            placed: Vec::new(),
            held: Vec::new(),
            beyond: Vec::new(),
            unheld: free,
            free,
        });
        index
    }

    fn rooms_beyond(&self, id: NodeId, entry: &Entry) -> Vec<(u64, FreeResources)> {
        let mut starts: Vec<u64> = entry.held.iter().map(|held| held.from_ms).collect();
        starts.sort_unstable();
        starts.dedup();
        let mut rooms: Vec<(u64, FreeResources)> = Vec::with_capacity(starts.len());
        for at_ms in starts {
            let mut room = self.room_if(
                id,
                |release| at_ms > self.now_ms && release.moment.at_ms <= at_ms,
                |held| (held.from_ms..held.until_ms).contains(&at_ms),
            );
            let before = rooms.last().map_or(&entry.room, |(_, room)| room);
            room.amounts = Amounts::min(&room.amounts, &before.amounts);
            room.parts
                .iter_mut()
                .zip(&before.parts)
                .for_each(|(own, earlier)| *own = (*own).min(*earlier));
            room.idle = false;
            rooms.push((at_ms, room));
        }
        rooms
    }
}
