//! A fault: a machine's disk is rolled back to an earlier state, as by restoring a backup, a
//! container's volume or a virtual disk's snapshot. All processes on the machine are killed first,
//! but the machine does not reboot.

use crate::machine::PowerState;
use crate::machine_faults::MachineFaultKind;
use crate::world::World;
use yard_common::id::{BootId, Sequence};
use yard_core::agent::PersistentState;

/// The average number of an agent's flushes between two copies of its disk.
const FLUSHES_PER_COPY: u64 = 40;

impl World {
    /// Occasionally copies an agent's disk for a later rollback. The copy is taken after the agent
    /// has recorded its next actions, and before it performs them.
    pub fn maybe_copy_disk(&mut self, machine_index: usize) {
        if self.fault_rng.below(FLUSHES_PER_COPY) == 0 {
            let machine = &mut self.machines[machine_index];
            machine.earlier_flushed_state = Some(machine.flushed_state.clone());
        }
    }

    /// Replaces an agent's disk with its earlier copy, if it has one and the machine is on. Does
    /// nothing in two cases:
    ///
    /// - The agent has unreported information. A rollback would destroy it, and no code could
    ///   detect that.
    /// - The agent has created no report since the copy, and so has done nothing. After a rollback,
    ///   it would only obey the same desired sets again.
    pub fn roll_back_disk(&mut self, machine_index: usize) {
        let machine = &self.machines[machine_index];
        let unacknowledged_reports = &machine.flushed_state.outbox;
        let has_reported_everything = unacknowledged_reports.is_empty()
            && machine.shims.iter().all(|(id, shim)| {
                let record = machine.flushed_state.records.get(id);
                record.is_some_and(|record| record.started_count == shim.started_count)
            });
        let may_roll_back = has_reported_everything && machine.power == PowerState::On;
        let copy = machine.earlier_flushed_state.clone().filter(|copy| {
            may_roll_back && copy.last_sequence < machine.flushed_state.last_sequence
        });
        let Some(copy) = copy else { return };
        self.write_trace(|_| format!("the disk of machine {machine_index} is rolled back"));
        self.crash_agent(machine_index);
        self.destroy_all_shims(machine_index);
        self.maybe_lose_checkpoint_disk(machine_index);
        let machine = &mut self.machines[machine_index];
        machine.unflushed_changes.clear();
        machine.flushed_state = copy;
        machine.has_rolled_back_disk = true;
    }

    /// Restarts an agent with an empty state, after it has detected that its disk was rolled back.
    pub fn reset_agent_state(&mut self, machine_index: usize, last_committed_report: Sequence) {
        self.record_coverage("agent detected a rolled-back disk");
        // A hello from before the reset may still be in the network, and arrive late.
        self.maybe_delay_hello(machine_index);
        self.machines[machine_index].agent = None;
        self.destroy_all_shims(machine_index);
        let machine = &mut self.machines[machine_index];
        machine.state_reset_count += 1;
        machine.has_rolled_back_disk = false;
        machine.unflushed_changes.clear();
        let boot_id = BootId::from_u128(u128::from(machine.boot_count));
        machine.flushed_state =
            PersistentState::new(boot_id, machine.flushed_state.fence, last_committed_report);
        self.start_agent(machine_index);
    }

    /// Kills the processes of all assignments on a machine, and removes all shim records.
    fn destroy_all_shims(&mut self, machine_index: usize) {
        // The invariants must expect the loss of all processes, as in a reboot.
        self.ground_truth.record_momentary_fault(machine_index, MachineFaultKind::Reboot);
        let assignment_ids: Vec<_> = self.machines[machine_index].shims.keys().copied().collect();
        for id in assignment_ids {
            let observed_exit = None;
            self.end_processes(machine_index, id, observed_exit);
        }
        self.machines[machine_index].shims.clear();
    }
}
