//! The ledger: each node's free resources over time, after a round's placements and holds.
//!
//! **Invariant.** A new attempt gets only resources that no hold needs for as long as the attempt
//! may run.
//!
//! A node *kind* is a set of nodes with the same pool, zone, GPUs, drain and reservations. An
//! *open* node accepts tasks now; it leaves [`NodeKind::open_nodes`] if holds need all of its free
//! CPUs. The *view* is the state at the start of the round. A [`Release`] is the resources that an
//! allocation is expected to free on a node, and a [`Moment`] is an expected time, which may be
//! unknown. A [`FreeResourcesKey`] holds a node's free GPU parts, its free CPU and its id. It
//! serves both as a sort key and as a summary of the node.

use crate::cache::Cache;
use crate::candidates::MinimumFree;
use crate::hold::{HeldAssignment, Hold};
use crate::node_index::{FreeResourcesKey, NodeKind, accepts_tasks};
use crate::node_map::NodeMap;
use crate::timeline::{Moment, Release};
use std::collections::BTreeSet;
use yard_common::Amounts;
use yard_common::id::{AllocationId, NodeId};
use yard_common::limits::NODE_ASSIGNMENTS_MAX;
use yard_core::command::AssignmentChoice;
use yard_core::fit::{Demand, FreeResources};
use yard_core::mutant;
use yard_core::state::State;

/// The index of a hold in the ledger, with which the hold can be removed.
pub(crate) type HoldId = usize;

/// The resources of a node that has a placement or a hold.
pub(crate) struct NodeEntry {
    /// The resources that are free now, including held ones.
    pub(crate) free_resources: FreeResources,
    /// How many more allocations the node accepts.
    pub(crate) remaining_allocation_count: usize,
    /// When this round's placements release their resources, earliest first.
    placement_releases: Vec<Release>,
    holds: Vec<NodeHold>,
    /// For each time at which a hold starts, earliest first: the resources that are available to an
    /// attempt which runs past that time.
    available_by_hold_start: Vec<(u64, FreeResources)>,
    /// The node's sort key in [`NodeKind::open_nodes`]. It counts only the resources that no hold
    /// needs, which an attempt without a time limit could get.
    unheld_key: FreeResourcesKey,
    /// The sort key that counts all of `free_resources`, held or not.
    free_key: FreeResourcesKey,
}

/// One assignment of a hold, with the hold's period in cluster time.
#[derive(Clone, Copy)]
struct NodeHold {
    hold_id: HoldId,
    starts_at_ms: u64,
    ends_at_ms: u64,
    assignment: HeldAssignment,
}

/// The availability of all nodes over time, during one round.
pub(crate) struct Ledger<'a> {
    view: &'a State,
    cache: &'a Cache,
    now_ms: u64,
    /// A copy of the cache's node kinds, whose open nodes are updated with this round's placements
    /// and holds.
    pub(crate) node_kinds: Vec<NodeKind>,
    /// All holds, indexed by [`HoldId`]. A removed hold keeps its slot, without assignments.
    pub(crate) holds: Vec<Hold>,
    /// For each topology domain, by index: the GPU parts (fractions of a GPU) and the thousandths
    /// of a CPU that this round's placements took.
    pub(crate) placed_by_domain: Vec<(u64, u64)>,
    entries: Vec<NodeEntry>,
    entry_indexes: NodeMap<usize>,
    /// The nodes that have a **backfill gap**: free resources that are held only from a later time,
    /// so that a short job can be backfilled there. Keyed by kind index and that time.
    backfill_gaps: BTreeSet<(usize, u64, FreeResourcesKey)>,
    placement_count: usize,
}

impl<'a> Ledger<'a> {
    pub(crate) fn new(cache: &'a Cache, view: &'a State, now_ms: u64) -> Ledger<'a> {
        Ledger {
            view,
            cache,
            now_ms,
            node_kinds: cache.node_index.kinds.clone(),
            holds: Vec::new(),
            placed_by_domain: vec![(0, 0); cache.topology.domains.len()],
            entries: Vec::new(),
            entry_indexes: NodeMap::default(),
            backfill_gaps: BTreeSet::new(),
            placement_count: 0,
        }
    }

    /// The entry of a node; `None` if the round has not changed the node.
    pub(crate) fn get(&self, node_id: NodeId) -> Option<&NodeEntry> {
        self.entry_indexes.get(node_id).map(|index| &self.entries[*index])
    }

    /// The nodes that have a placement or a hold.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (NodeId, &NodeEntry)> {
        let used_entries = self
            .entries
            .iter()
            .filter(|entry| entry.placement_releases.len() + entry.holds.len() > 0);
        used_entries.map(|entry| (entry.free_key.node, entry))
    }

    pub(crate) fn is_held(&self, node_id: NodeId) -> bool {
        !self.holds_on(node_id).is_empty()
    }

    /// Whether nothing more can be placed: no node is open, and none has a backfill gap.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.backfill_gaps.is_empty()
            && self.node_kinds.iter().all(|kind| kind.open_nodes.is_empty())
    }

    /// Whether a node accepts another allocation, regardless of its free resources.
    pub(crate) fn accepts_allocation(&self, node_id: NodeId) -> bool {
        let Some(indexed) = self.cache.node_index.get(node_id) else { return false };
        match self.get(node_id) {
            Some(entry) => entry.remaining_allocation_count > 0,
            None => self.node_kinds[indexed.kind_index].open_nodes.contains(&indexed.free_key),
        }
    }

    /// The kind index of a schedulable node, and the key of its currently free resources.
    pub(crate) fn kind_and_free_resources_key(
        &self,
        node_id: NodeId,
    ) -> Option<(usize, FreeResourcesKey)> {
        let indexed = self.cache.node_index.get(node_id)?;
        Some((
            indexed.kind_index,
            self.get(node_id).map_or(indexed.free_key, |entry| entry.free_key),
        ))
    }

    /// The key of a schedulable node's resources that are free now, and that no hold needs.
    pub(crate) fn unheld_key(&self, node_id: NodeId) -> FreeResourcesKey {
        let indexed = self.cache.node_index.get(node_id).expect("only schedulable nodes are used");
        self.get(node_id).map_or(indexed.free_key, |entry| entry.unheld_key)
    }

    /// The resources available to an attempt that runs from now until `ends_at_ms`. `None` if the
    /// ledger has no entry for the node, whose free resources are then those in the view.
    pub(crate) fn available_until(
        &self,
        node_id: NodeId,
        ends_at_ms: u64,
    ) -> Option<&FreeResources> {
        let entry = self.get(node_id)?;
        let last_overlapping_hold = entry
            .available_by_hold_start
            .iter()
            .rfind(|(hold_starts_at_ms, _)| *hold_starts_at_ms < ends_at_ms);
        Some(last_overlapping_hold.map_or(&entry.free_resources, |(_, available)| available))
    }

    /// The `free_key` of each node of a kind whose backfill gap lasts until `ends_at_ms` or longer.
    pub(crate) fn nodes_with_gap(
        &self,
        kind_index: usize,
        ends_at_ms: u64,
    ) -> impl Iterator<Item = FreeResourcesKey> {
        let min_key = FreeResourcesKey { gpu_parts: 0, cpu_milli: 0, node: NodeId(0) };
        self.backfill_gaps
            .range((kind_index, ends_at_ms, min_key)..(kind_index + 1, 0, min_key))
            .map(|(.., free_key)| *free_key)
    }

    /// Whether a node has a backfill gap that lasts until `ends_at_ms` or longer.
    pub(crate) fn has_gap(&self, node_id: NodeId, ends_at_ms: u64) -> bool {
        self.get(node_id)
            .and_then(|entry| self.gap_ends_at_ms(entry))
            .is_some_and(|gap_ends_at_ms| gap_ends_at_ms >= ends_at_ms)
    }

    /// When a node's backfill gap ends; `None` if it has no gap. That is the start of its last
    /// hold, because earlier holds may take only part of the free resources.
    fn gap_ends_at_ms(&self, entry: &NodeEntry) -> Option<u64> {
        let (hold_starts_at_ms, _) = entry.available_by_hold_start.last()?;
        let is_gap = *hold_starts_at_ms > self.now_ms
            && entry.unheld_key != entry.free_key
            && entry.remaining_allocation_count > 0;
        is_gap.then_some(*hold_starts_at_ms)
    }

    /// The expected releases on a node: those of running attempts, then those of this round's
    /// placements.
    pub(crate) fn releases(&self, node_id: NodeId) -> impl Iterator<Item = &Release> {
        self.cache.timelines.releases(node_id).iter().chain(self.placement_releases(node_id))
    }

    fn placement_releases(&self, node_id: NodeId) -> &[Release] {
        self.get(node_id).map_or(&[], |entry| &entry.placement_releases)
    }

    /// When a node's free resources reach `minimum_free`, ignoring its holds. If they never do,
    /// returns the moment of the node's last release, or [`Moment::NOW`] if it has none.
    pub(crate) fn moment_when_free(&self, node_id: NodeId, minimum_free: MinimumFree) -> Moment {
        let Some((_, mut free_key)) = self.kind_and_free_resources_key(node_id) else {
            return Moment::LAST;
        };
        let mut running_releases = self.cache.timelines.releases(node_id).iter().peekable();
        let mut placement_releases = self.placement_releases(node_id).iter().peekable();
        let mut moment = Moment::NOW;
        while !minimum_free.is_met_by(&free_key) {
            let precedes_next_placement_release = |release: &&Release| {
                placement_releases
                    .peek()
                    .is_none_or(|placed_release| release.moment <= placed_release.moment)
            };
            let Some(next_release) = running_releases
                .next_if(precedes_next_placement_release)
                .or_else(|| placement_releases.next())
            else {
                break;
            };
            free_key.gpu_parts += next_release.gpus.total_parts();
            free_key.cpu_milli += next_release.amounts.cpu_milli;
            moment = next_release.moment;
        }
        moment
    }

    /// The moments after `after` at which [`Ledger::available_from`] may increase for a node,
    /// earliest first.
    pub(crate) fn release_moments_after(&self, node_id: NodeId, after: Moment) -> Vec<Moment> {
        let hold_ends = self.holds_on(node_id).iter().map(|hold| Moment::at(hold.ends_at_ms));
        let hold_ends = hold_ends.filter(|end| *end < Moment::LAST);
        let releases = self.releases(node_id).map(|release| release.moment);
        let mut moments: Vec<_> =
            releases.chain(hold_ends).filter(|moment| *moment > after).collect();
        moments.sort_unstable();
        moments.dedup();
        moments
    }

    fn holds_on(&self, node_id: NodeId) -> &[NodeHold] {
        self.get(node_id).map_or(&[], |entry| &entry.holds)
    }

    /// The CPU, memory and disk of [`Ledger::available_from`]. Without the GPUs, they are much
    /// cheaper to compute.
    pub(crate) fn amounts_available_from(&self, node_id: NodeId, moment: Moment) -> Amounts {
        let unreleased = self.releases(node_id).filter(|release| release.moment > moment);
        let holds = self.holds_on(node_id).iter().filter(|hold| hold.ends_at_ms > moment.at_ms);
        let taken_amounts = unreleased
            .map(|release| &release.amounts)
            .chain(holds.map(|hold| &hold.assignment.amounts));
        let total = self.view.nodes[node_id].inventory.amounts;
        taken_amounts.fold(total, |available, taken| available.saturating_sub(taken))
    }

    /// The resources that stay free and are not held from `moment` on.
    pub(crate) fn available_from(&self, node_id: NodeId, moment: Moment) -> FreeResources {
        self.available_assuming(
            node_id,
            |release| release.moment <= moment,
            |hold| hold.ends_at_ms > moment.at_ms,
        )
    }

    /// The resources that a preemption would make available on a node. Assumes that the victims
    /// have exited, as have the allocations that are already stopping and will exit soon. All holds
    /// are subtracted, even distant ones: the task that gets these resources must wait for the
    /// victims to stop, and so also finishes later.
    pub(crate) fn available_without_victims(
        &self,
        node_id: NodeId,
        is_victim: impl Fn(AllocationId) -> bool,
    ) -> FreeResources {
        let is_released = |release: &Release| {
            release.is_stopping_promptly(self.now_ms) || is_victim(release.allocation)
        };
        self.available_assuming(node_id, is_released, |_| true)
    }

    /// A node's total resources, less the allocations for which `is_released` is false, and less
    /// the holds for which `hold_applies` is true.
    fn available_assuming(
        &self,
        node_id: NodeId,
        is_released: impl Fn(&Release) -> bool,
        hold_applies: impl Fn(&NodeHold) -> bool,
    ) -> FreeResources {
        let mut available = FreeResources::when_empty(&self.view.nodes[node_id]);
        for release in self.releases(node_id).filter(|release| !is_released(release)) {
            available.subtract(&release.amounts, &release.gpus);
        }
        for hold in self.holds_on(node_id).iter().filter(|hold| hold_applies(hold)) {
            available.subtract(&hold.assignment.amounts, &hold.assignment.gpus);
        }
        available
    }

    /// Records a gang that starts now. It counts as `allocation_count` allocations on each of its
    /// nodes. That count exceeds 1 only if a forecast places several tasks in one step.
    pub(crate) fn add_placement(
        &mut self,
        demands: &[Demand<'_>],
        assignments: &[AssignmentChoice],
        ends_at_ms: u64,
        allocation_count: usize,
    ) {
        let view = self.view;
        let cache = self.cache;
        let allocation = AllocationId(view.allocations.next_id().0 + self.placement_count as u64);
        let moment = Moment::of_allocation_end(ends_at_ms, allocation);
        self.placement_count += 1;
        for &AssignmentChoice { node: node_id, group_index, gpus } in assignments {
            let node = &view.nodes[node_id];
            let demand = &demands[usize::from(group_index)];
            let amounts = demand.amounts_on(node);
            self.change_entry(node_id, |entry| {
                entry
                    .free_resources
                    .try_subtract(demand, node, &gpus)
                    .expect("the gang was checked");
                let index =
                    entry.placement_releases.partition_point(|other| other.moment <= moment);
                // Groups of one gang may share a node, but the gang counts only once there.
                if entry.placement_releases[..index]
                    .last()
                    .is_none_or(|last| last.allocation != allocation)
                {
                    entry.remaining_allocation_count -= allocation_count;
                }
                entry.placement_releases.insert(
                    index,
                    Release { moment, allocation, is_stopping: false, amounts, gpus },
                );
            });
            for domain_index in cache.topology.domain_indexes_of(node_id).into_iter().flatten() {
                let (placed_gpu_parts, placed_cpu_milli) = &mut self.placed_by_domain[domain_index];
                *placed_gpu_parts += gpus.total_parts();
                *placed_cpu_milli += amounts.cpu_milli;
            }
        }
    }

    /// Adds a hold, whose nodes must all be schedulable.
    pub(crate) fn add_hold(&mut self, hold: Hold) -> HoldId {
        let hold_id = self.holds.len();
        let ends_at_ms = hold.ends_at_ms;
        let starts_at_ms = match hold.starts_at_ms {
            // The mutant is a deliberate bug that delays the hold by ten minutes.
            Some(known_start_at_ms) if mutant!("backfill_overruns") => known_start_at_ms + 600_000,
            known_start_at_ms => known_start_at_ms.unwrap_or(self.now_ms),
        };
        for &assignment in &hold.assignments {
            self.change_entry(assignment.node, |entry| {
                entry.holds.push(NodeHold { hold_id, starts_at_ms, ends_at_ms, assignment });
            });
        }
        self.holds.push(Hold { earlier_placement_count: self.placement_count, ..hold });
        hold_id
    }

    /// Removes a hold, and returns its assignments.
    pub(crate) fn remove_hold(&mut self, hold_id: HoldId) -> Vec<HeldAssignment> {
        let assignments = std::mem::take(&mut self.holds[hold_id].assignments);
        for assignment in &assignments {
            self.change_entry(assignment.node, |entry| {
                entry.holds.retain(|hold| hold.hold_id != hold_id)
            });
        }
        assignments
    }

    /// Changes the entry of a node, and updates everything that is derived from it.
    fn change_entry(&mut self, node_id: NodeId, change: impl FnOnce(&mut NodeEntry)) {
        let indexed = self.cache.node_index.get(node_id).expect("only schedulable nodes are used");
        let index = self
            .entry_indexes
            .get(node_id)
            .copied()
            .unwrap_or_else(|| self.add_entry(indexed.free_key));
        self.node_kinds[indexed.kind_index].open_nodes.remove(&self.entries[index].unheld_key);
        if let Some(gap_ends_at_ms) = self.gap_ends_at_ms(&self.entries[index]) {
            self.backfill_gaps.remove(&(
                indexed.kind_index,
                gap_ends_at_ms,
                self.entries[index].free_key,
            ));
        }
        change(&mut self.entries[index]);
        let available_by_start =
            self.compute_available_by_hold_start(node_id, &self.entries[index]);
        let entry = &mut self.entries[index];
        entry.free_key = FreeResourcesKey::from_resources(node_id, &entry.free_resources);
        entry.unheld_key = available_by_start.last().map_or(entry.free_key, |(_, available)| {
            FreeResourcesKey::from_resources(node_id, available)
        });
        entry.available_by_hold_start = available_by_start;
        if entry.remaining_allocation_count > 0
            && (entry.holds.is_empty() || entry.unheld_key.cpu_milli > 0)
        {
            self.node_kinds[indexed.kind_index].open_nodes.insert(entry.unheld_key, ());
        }
        let entry = &self.entries[index];
        self.backfill_gaps.extend(
            self.gap_ends_at_ms(entry)
                .map(|gap_ends_at_ms| (indexed.kind_index, gap_ends_at_ms, entry.free_key)),
        );
    }

    /// Creates the entry of a node from the view, and returns its index.
    fn add_entry(&mut self, free_key: FreeResourcesKey) -> usize {
        let node = &self.view.nodes[free_key.node];
        let index = self.entries.len();
        let allocations_max =
            if accepts_tasks(node, self.now_ms) { NODE_ASSIGNMENTS_MAX } else { 0 };
        self.entry_indexes.set(free_key.node, Some(index));
        self.entries.push(NodeEntry {
            free_resources: FreeResources::current(node),
            remaining_allocation_count: allocations_max
                .saturating_sub(node.allocations.len() + node.leftover_assignments.len()),
            placement_releases: Vec::new(),
            holds: Vec::new(),
            available_by_hold_start: Vec::new(),
            unheld_key: free_key,
            free_key,
        });
        index
    }

    /// Computes [`NodeEntry::available_by_hold_start`]. The available resources never grow from one
    /// start time to the next, since an attempt that starts now needs its resources at all earlier
    /// times too.
    fn compute_available_by_hold_start(
        &self,
        node_id: NodeId,
        entry: &NodeEntry,
    ) -> Vec<(u64, FreeResources)> {
        let mut start_times_ms: Vec<u64> =
            entry.holds.iter().map(|hold| hold.starts_at_ms).collect();
        start_times_ms.sort_unstable();
        start_times_ms.dedup();
        let mut available_by_start: Vec<(u64, FreeResources)> =
            Vec::with_capacity(start_times_ms.len());
        for at_ms in start_times_ms {
            let mut available = self.available_assuming(
                node_id,
                |release| at_ms > self.now_ms && release.moment.at_ms <= at_ms,
                |hold| (hold.starts_at_ms..hold.ends_at_ms).contains(&at_ms),
            );
            let available_earlier =
                available_by_start.last().map_or(&entry.free_resources, |(_, available)| available);
            available.amounts = Amounts::min(&available.amounts, &available_earlier.amounts);
            for (parts, earlier_parts) in
                available.gpu_parts.iter_mut().zip(&available_earlier.gpu_parts)
            {
                *parts = (*parts).min(*earlier_parts);
            }
            available.is_idle = false;
            available_by_start.push((at_ms, available));
        }
        available_by_start
    }
}
