//! Resizing: which machines leave a pool that has more than its maximum.

use super::{Member, Round};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::AllocationId;
use yard_core::mutant;
use yard_core::provision::{MachinePhase, Reason};
use yard_core::state::{Allocation, State};

/// Losses are computed again after each sixteenth of the excess, or after each machine.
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
        let all = self.undecided(|it| it.machine.counts_toward_min() && !self.is_file_server(it));
        // A machine that cannot save its results yet keeps its turn, even if it runs jobs again.
        // Otherwise one machine after another would be stopped in its place.
        let (mut first, busy): (Vec<_>, Vec<_>) = all.into_iter().partition(|it| {
            it.machine.unsaved.is_some() || it.node.is_none_or(|node| node.allocations.is_empty())
        });
        first.sort_by_key(|it| {
            let machine = it.machine;
            let is_healthy = machine.unhealthy_since_ms.is_none();
            let progress = (machine.phase, machine.ready_ms.is_some(), is_healthy);
            (machine.unsaved.is_some(), progress, Reverse(it.id))
        });
        first.truncate(excess);
        excess -= first.len();
        for member in first.into_iter().chain(self.cheapest(busy, excess)) {
            if !self.waits_to_save(member) {
                self.remove(member, Reason::Resized, settings.running);
            }
        }
    }

    /// Chooses `count` busy machines greedily. Stopping one machine of a gang loses the work of
    /// all, so that loss is divided among the machines that it frees, which are then free to take.
    fn cheapest(&self, mut busy: Vec<Member<'a>>, count: usize) -> Vec<Member<'a>> {
        let leaving = self.machines.iter().filter(|it| it.machine.phase > MachinePhase::Joined);
        let mut stopped: BTreeSet<AllocationId> = leaving.flat_map(|it| allocations(*it)).collect();
        let mut losses: BTreeMap<AllocationId, (u128, usize)> = BTreeMap::new();
        for id in busy.iter().flat_map(|member| allocations(*member)) {
            let loss = || (lost_work(self.state, &self.state.allocations[id], self.now_ms), 0);
            losses.entry(id).or_insert_with(loss).1 += 1;
        }
        let mut chosen = Vec::new();
        while chosen.len() < count && !busy.is_empty() {
            let left = count - chosen.len();
            busy.sort_by_cached_key(|member| {
                let running = allocations(*member).filter(|id| !stopped.contains(id));
                let shares = running.map(|id| losses[&id].0 / losses[&id].1.min(left) as u128);
                (shares.sum::<u128>(), allocations(*member).next(), Reverse(member.id))
            });
            for member in busy.drain(..(left / BATCH_DIVISOR).clamp(1, busy.len())) {
                stopped.extend(allocations(member));
                chosen.push(member);
            }
        }
        chosen
    }
}

fn allocations(member: Member<'_>) -> impl Iterator<Item = AllocationId> {
    member.node.into_iter().flat_map(|node| node.allocations.iter().map(|(id, ())| *id))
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
