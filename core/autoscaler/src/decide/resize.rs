//! Resizing: chooses the machines to remove from a pool that has more than its maximum.

use super::{PoolMachine, PoolRound};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::AllocationId;
use yard_core::mutant;
use yard_core::provision::{MachinePhase, RebootOrRemovalReason};
use yard_core::state::{Allocation, State};

/// Busy machines are chosen in batches, and the work that each removal would lose is recomputed
/// after each batch. A batch is the remaining excess divided by this number, but at least one
/// machine.
const BATCH_SIZE_DIVISOR: usize = 16;

/// The cost of stopping one allocation.
struct StopCost {
    /// The work that is lost, as [`lost_work`] measures it.
    lost_work: u128,
    /// The number of removal candidates that the allocation runs on.
    machine_count: usize,
}

impl<'a> PoolRound<'a> {
    /// Removes the machines above the maximum: first those without jobs, and then those whose jobs
    /// lose the least work. File servers are never removed.
    pub(super) fn remove_excess_machines(&mut self) {
        let settings = &self.pool.settings;
        let mut excess_count =
            self.active_machine_count.saturating_sub(settings.machines_max) as usize;
        if excess_count == 0 || mutant!("resize_ignored") {
            return;
        }
        let candidates = self.undecided_machines(|pool_machine| {
            pool_machine.machine.is_active() && !self.is_file_server(pool_machine)
        });
        // A machine has unsaved data if its evacuation has failed. It is chosen ahead of busy
        // machines, even if it has taken new jobs since. Otherwise, while that machine waits to
        // retry its evacuation, other machines would be drained in its place.
        let (mut first_to_remove, busy_machines): (Vec<_>, Vec<_>) =
            candidates.into_iter().partition(|pool_machine| {
                pool_machine.machine.unsaved_data.is_some()
                    || pool_machine.node.is_none_or(|node| node.allocations.is_empty())
            });
        // Within this group, machines with unsaved data come last. Apart from that, the least ready
        // machines come first, and among those the newest.
        first_to_remove.sort_by_key(|pool_machine| {
            let machine = pool_machine.machine;
            let is_healthy = machine.unusable_since_ms.is_none();
            let readiness = (machine.phase, machine.ready_at_ms.is_some(), is_healthy);
            (machine.unsaved_data.is_some(), readiness, Reverse(pool_machine.id))
        });
        first_to_remove.truncate(excess_count);
        excess_count -= first_to_remove.len();
        for pool_machine in
            first_to_remove.into_iter().chain(self.cheapest_to_stop(busy_machines, excess_count))
        {
            if !self.awaits_evacuation_retry(pool_machine) {
                self.drain_or_delete(
                    pool_machine,
                    RebootOrRemovalReason::Resized,
                    settings.drain_policy,
                );
            }
        }
    }

    /// Greedily chooses the `count` busy machines whose jobs lose the least work. Stopping one
    /// machine of a gang loses the work of the whole gang, so that loss is divided among the
    /// machines that the stop frees. The gang's other machines can then be removed at no further
    /// cost.
    fn cheapest_to_stop(
        &self,
        mut busy_machines: Vec<PoolMachine<'a>>,
        count: usize,
    ) -> Vec<PoolMachine<'a>> {
        let leaving_machines = self
            .machines
            .iter()
            .filter(|pool_machine| pool_machine.machine.phase > MachinePhase::Joined);
        let mut stopped_allocations: BTreeSet<AllocationId> =
            leaving_machines.flat_map(|pool_machine| allocations_on(*pool_machine)).collect();
        let mut stop_costs: BTreeMap<AllocationId, StopCost> = BTreeMap::new();
        for id in busy_machines.iter().flat_map(|pool_machine| allocations_on(*pool_machine)) {
            let cost = stop_costs.entry(id).or_insert_with(|| StopCost {
                lost_work: lost_work(self.state, &self.state.allocations[id], self.now_ms),
                machine_count: 0,
            });
            cost.machine_count += 1;
        }
        let mut chosen_machines = Vec::new();
        while chosen_machines.len() < count && !busy_machines.is_empty() {
            let remaining_count = count - chosen_machines.len();
            busy_machines.sort_by_cached_key(|pool_machine| {
                let running_allocations =
                    allocations_on(*pool_machine).filter(|id| !stopped_allocations.contains(id));
                let per_machine_losses = running_allocations.map(|id| {
                    let cost = &stop_costs[&id];
                    cost.lost_work / cost.machine_count.min(remaining_count) as u128
                });
                // Ties go by allocation, so that the machines of one gang are chosen together.
                (
                    per_machine_losses.sum::<u128>(),
                    allocations_on(*pool_machine).next(),
                    Reverse(pool_machine.id),
                )
            });
            let batch_len = (remaining_count / BATCH_SIZE_DIVISOR).clamp(1, busy_machines.len());
            for pool_machine in busy_machines.drain(..batch_len) {
                stopped_allocations.extend(allocations_on(pool_machine));
                chosen_machines.push(pool_machine);
            }
        }
        chosen_machines
    }
}

fn allocations_on(pool_machine: PoolMachine<'_>) -> impl Iterator<Item = AllocationId> {
    pool_machine.node.into_iter().flat_map(|node| node.allocations.iter().map(|(id, ())| *id))
}

/// The work done since an attempt's start or last checkpoint, as milliseconds multiplied by the
/// thousandths of a machine that the attempt uses. It is 0 for an attempt that is already stopping.
fn lost_work(state: &State, allocation: &Allocation, now_ms: u64) -> u128 {
    if allocation.stop_cause.is_some() {
        return 0;
    }
    let task_index = allocation.remaining_chain().tasks().next().map(|(index, _)| index);
    let checkpoint = task_index.and_then(|index| state.jobs[allocation.job].checkpoint_of(index));
    let started_at_ms = allocation.task_started_at_ms.unwrap_or(allocation.granted_at_ms);
    let lost_work_start_ms =
        checkpoint.map_or(0, |checkpoint| checkpoint.committed_at.cluster_ms).max(started_at_ms);
    let permille_per_assignment = allocation
        .assignments
        .iter()
        .map(|assignment| state.nodes[assignment.node].permille_used_by(assignment));
    u128::from(now_ms.saturating_sub(lost_work_start_ms))
        * u128::from(permille_per_assignment.sum::<u64>())
}
