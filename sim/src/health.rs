//! An agent's health checks. The cluster requests one to find out whether a cordoned node is
//! healthy again.

use crate::machine::Machine;
use crate::world::World;
use std::rc::Rc;
use yard_common::condition::ConditionKind;
use yard_core::command::Condition;

/// The status of a machine's health checks. The cluster numbers the checks that it requests in
/// ascending order.
#[derive(Clone, Copy, Debug, Default)]
pub struct HealthChecks {
    /// The number of the latest check that the cluster has requested.
    pub requested_number: u32,
    /// The number of the latest check that the agent has run.
    pub completed_number: u32,
    /// Whether the latest completed check failed.
    pub has_failed: bool,
}

impl Machine {
    /// The health conditions that the machine's agent reports.
    #[must_use]
    pub fn conditions(&self) -> Vec<Condition> {
        let check_failure = Condition {
            kind: ConditionKind::CheckFailed,
            device_index: None,
            since_wall_ms: 0,
            reason: "nothing can be prepared".into(),
            persists_until_reboot: false,
        };
        self.health_checks.has_failed.then_some(check_failure).into_iter().collect()
    }
}

impl World {
    /// Runs an agent's health check, if a new one is requested or the last one failed.
    pub fn run_health_check(&mut self, machine_index: usize) {
        let is_broken = self.ground_truth.broken_machines.contains(&machine_index);
        let machine = &mut self.machines[machine_index];
        let health_checks = &mut machine.health_checks;
        let is_requested = health_checks.requested_number > health_checks.completed_number;
        if !is_requested && !health_checks.has_failed {
            return;
        }
        health_checks.completed_number = health_checks.requested_number;
        health_checks.has_failed = is_broken;
        let inventory = Rc::new(machine.inventory());
        if let Some(agent) = &mut machine.agent {
            agent.inventory = inventory;
        }
    }
}
