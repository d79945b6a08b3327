//! Drains the idle machines that `crate::old_agents` has chosen to replace.
//!
//! The drain is that of scale-in, with the reason `Idle`: `State::apply` rejects it if the machine
//! has become busy, and it is cancelled if a job needs the machine or the evacuation fails.

use super::{PoolMachine, PoolRound};
use crate::OldAgentAction;
use yard_core::provision::{DrainPolicy, MachinePhase, RebootOrRemovalReason};

/// How long a machine must be idle before it is replaced, unless the pool's idle timeout is
/// shorter. So a machine is not replaced in the pause between two consecutive jobs.
const IDLE_MS_MIN: u64 = 30_000;

impl PoolRound<'_> {
    /// Drains a few idle machines with old agents, even below the pool's minimum.
    pub(super) fn replace_old_agents(&mut self) {
        if self.old_agents.machines.is_empty() {
            return;
        }
        let still_draining = self.undecided_machines(|pool_machine| {
            self.is_drained_for_old_agent(pool_machine) && !pool_machine.is_unreachable()
        });
        self.replaced_machine_count = still_draining.len() as u32;
        let available_machines = self.undecided_machines(|pool_machine| {
            pool_machine.machine.is_active() && !pool_machine.is_starting()
        });
        let pool_size = self.machines.len().max(self.min_machines as usize);
        let mut unavailable_count = pool_size - available_machines.len();
        let idle_ms_min = IDLE_MS_MIN.min(self.pool.settings.idle_timeout_ms);
        for pool_machine in self.removable_idle_machines() {
            let drain_at_ms = pool_machine.machine.idle_since_ms.unwrap_or(0) + idle_ms_min;
            if unavailable_count < self.old_agents.unavailable_machines_max
                && self.is_to_be_replaced(pool_machine)
                && self.is_due_else_schedule_round(drain_at_ms)
            {
                self.drain_or_delete(pool_machine, RebootOrRemovalReason::Idle, DrainPolicy::Wait);
                self.replaced_machine_count += 1;
                unavailable_count += 1;
            }
        }
    }

    /// Whether a machine is draining, and must not return merely to serve the pool's minimum.
    pub(super) fn is_drained_for_old_agent(&self, pool_machine: PoolMachine<'_>) -> bool {
        pool_machine.machine.phase == MachinePhase::Draining
            && pool_machine.machine.reason == Some(RebootOrRemovalReason::Idle)
            && self.is_to_be_replaced(pool_machine)
    }

    fn is_to_be_replaced(&self, pool_machine: PoolMachine<'_>) -> bool {
        let machines = &self.old_agents.machines;
        let position = machines.binary_search_by_key(&pool_machine.id, |(id, _)| *id);
        position.is_ok_and(|position| machines[position].1 == OldAgentAction::Replace)
    }
}
