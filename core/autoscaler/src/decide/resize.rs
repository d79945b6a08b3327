//! Resizing: which machines leave a pool that has more than its maximum.

use super::{PoolMachine, Round};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::AllocationId;
use yard_core::mutant;
use yard_core::provision::{MachinePhase, Reason};
use yard_core::state::{Allocation, State};

/// Busy machines are chosen in batches of a sixteenth of the remaining excess, but at least one.
/// The losses are recomputed after each batch.
const BATCH_DIVISOR: usize = 16;

impl<'a> Round<'a> {
    /// Removes the machines above the maximum: those without jobs first, and then those whose jobs
    /// lose the least work. File servers stay.
    pub(super) fn resize(&mut self) {
        let settings = &self.pool.settings;
        let mut excess = self.size.saturating_sub(settings.max) as usize;
        if excess == 0 || mutant!("resize_ignored") {
            return;
        }
        let candidates = self
            .undecided(|entry| entry.machine.counts_toward_min() && !self.is_file_server(entry));
        // A machine that cannot save its results yet stays first in line, even if it runs jobs
        // again. Otherwise one machine after another would be stopped in its place.
        let (mut preferred, busy): (Vec<_>, Vec<_>) = candidates.into_iter().partition(|entry| {
            entry.machine.unsaved.is_some()
                || entry.node.is_none_or(|node| node.allocations.is_empty())
        });
        preferred.sort_by_key(|entry| {
            let machine = entry.machine;
            let is_healthy = machine.unhealthy_since_ms.is_none();
            let progress = (machine.phase, machine.ready_ms.is_some(), is_healthy);
            (machine.unsaved.is_some(), progress, Reverse(entry.id))
        });
        preferred.truncate(excess);
        excess -= preferred.len();
        for entry in preferred.into_iter().chain(self.cheapest(busy, excess)) {
            if !self.waits_to_save(entry) {
                self.remove(entry, Reason::Resized, settings.running);
            }
        }
    }

    /// Greedily chooses the `count` busy machines whose jobs lose the least work. Stopping one
    /// machine of a gang loses the work of all, so that loss is divided among the machines that it
    /// frees. Those can then be removed at no further cost.
    fn cheapest(&self, mut busy: Vec<PoolMachine<'a>>, count: usize) -> Vec<PoolMachine<'a>> {
        let leaving =
            self.machines.iter().filter(|entry| entry.machine.phase > MachinePhase::Joined);
        let mut stopped: BTreeSet<AllocationId> =
            leaving.flat_map(|entry| allocations(*entry)).collect();
        // For each allocation: the work that a stop loses, and the number of its busy machines.
        let mut losses: BTreeMap<AllocationId, (u128, usize)> = BTreeMap::new();
        for id in busy.iter().flat_map(|entry| allocations(*entry)) {
            let loss = || (lost_work(self.state, &self.state.allocations[id], self.now_ms), 0);
            losses.entry(id).or_insert_with(loss).1 += 1;
        }
        let mut chosen = Vec::new();
        while chosen.len() < count && !busy.is_empty() {
            let remaining = count - chosen.len();
            busy.sort_by_cached_key(|entry| {
                let running = allocations(*entry).filter(|id| !stopped.contains(id));
                let shares = running.map(|id| losses[&id].0 / losses[&id].1.min(remaining) as u128);
                (shares.sum::<u128>(), allocations(*entry).next(), Reverse(entry.id))
            });
            for entry in busy.drain(..(remaining / BATCH_DIVISOR).clamp(1, busy.len())) {
                stopped.extend(allocations(entry));
                chosen.push(entry);
            }
        }
        chosen
    }
}

fn allocations(entry: PoolMachine<'_>) -> impl Iterator<Item = AllocationId> {
    entry.node.into_iter().flat_map(|node| node.allocations.iter().map(|(id, ())| *id))
}

/// The work since an attempt's start or last checkpoint, in thousandths of a machine-millisecond.
fn lost_work(state: &State, allocation: &Allocation, now_ms: u64) -> u128 {
    if allocation.cause.is_some() {
        return 0;
    }
    let task = allocation.left().tasks().next().map(|(index, _)| index);
    let checkpoint = task.and_then(|index| state.jobs[allocation.job].checkpoint_of(index));
    let started_ms = allocation.limit_from_ms.unwrap_or(allocation.granted_ms);
    let saved_ms = checkpoint.map_or(0, |checkpoint| checkpoint.at.cluster_ms).max(started_ms);
    let size = allocation.shares.iter().map(|share| state.nodes[share.node].permille_of(share));
    u128::from(now_ms.saturating_sub(saved_ms)) * u128::from(size.sum::<u64>())
}
