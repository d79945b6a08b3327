//! Tests the replacement of machines with old agents, against a fake cloud.

use super::{GPUS_PER_MACHINE, MINUTE_MS, TestPool};
use crate::{OldAgentAction, Program, decide_with_program, old_agents};
use yard_common::id::MachineId;
use yard_core::command::{Actor, ClusterCommand, Command};
use yard_core::provision::{
    MachinePhase, Observation, ProviderError, ProviderFailureKind, ProvisionCommand, UnsavedData,
};

const OLD_VERSION: &str = "0.9.0";
const NEW_VERSION: &str = "0.10.0";
const NEW_PROGRAM: Program = Program { version: [0, 10, 0], sha256: [1; 32] };
const BOOT_MS: u64 = 5 * MINUTE_MS;

/// A pool whose machines were ordered before an upgrade, and the behavior of its cloud.
struct UpgradedPool {
    pool: TestPool,
    program: Option<Program>,
    /// The agent that new machines get. `None`: they cannot be created.
    new_agent_version: Option<&'static str>,
    /// The data that evacuations fail to save.
    unsaved_data: Option<UnsavedData>,
    ordered_count: u32,
    /// The fewest machines that accepted jobs at any time.
    fewest_ready_count: usize,
}

impl UpgradedPool {
    /// A pool that is at its minimum size, and could grow.
    fn with_old_machines(count: u32) -> UpgradedPool {
        let mut pool = TestPool::with_min_and_max(count, 2 * count);
        for (_, node) in pool.add_ready_machines(count.into()) {
            pool.cluster.update_inventory(node, |inventory| inventory.version = OLD_VERSION.into());
        }
        UpgradedPool {
            pool,
            program: Some(NEW_PROGRAM),
            new_agent_version: Some(NEW_VERSION),
            unsaved_data: None,
            ordered_count: 0,
            fewest_ready_count: count as usize,
        }
    }

    /// Acts as the leader, the provider and the agents, once a minute.
    fn run_for_minutes(&mut self, minutes: u64) {
        for _ in 0..minutes {
            self.apply_decisions();
            self.advance_machines();
            let cluster = &mut self.pool.cluster;
            cluster.now_ms += MINUTE_MS;
            cluster.apply_ok(Actor::Leader, Command::Cluster(ClusterCommand::Tick));
        }
    }

    fn apply_decisions(&mut self) {
        let TestPool { cluster, pool_id, .. } = &mut self.pool;
        let decisions = decide_with_program(&cluster.state, cluster.now_ms, self.program.as_ref());
        for command in decisions.commands {
            cluster.apply_provision_command(command);
        }
        for request in decisions.order_requests {
            let mut order = cluster.build_order(*pool_id, 0, request.count.into());
            order.offering = request.offering;
            order.first_boot_inputs.program_sha256 = NEW_PROGRAM.sha256;
            cluster.apply_provision_command(ProvisionCommand::Order(Box::new(order)));
            self.ordered_count += request.count;
        }
        let machines = cluster.state.machines_of(*pool_id);
        let ready_count = machines.filter(|(_, machine)| machine.phase == MachinePhase::Joined);
        self.fewest_ready_count = self.fewest_ready_count.min(ready_count.count());
    }

    fn advance_machines(&mut self) {
        let TestPool { cluster, pool_id, .. } = &mut self.pool;
        let ids: Vec<MachineId> = cluster.state.machines_of(*pool_id).map(|(id, _)| id).collect();
        for id in ids {
            let machine = &cluster.state.machines[id];
            let has_booted = machine.ordered_at_ms + BOOT_MS <= cluster.now_ms;
            match (machine.phase, self.new_agent_version) {
                (MachinePhase::Requested, None) => {
                    let kind = ProviderFailureKind::Capacity;
                    let error = ProviderError { kind, message: "full".into() };
                    cluster.report_observation(id, |name| Observation::CreateFailed(name, error));
                }
                (MachinePhase::Requested, Some(_)) => {
                    cluster.report_observation(id, Observation::Created);
                }
                (MachinePhase::Booting, Some(version)) if has_booted => {
                    let node = cluster.boot_machine(id, GPUS_PER_MACHINE);
                    cluster.update_inventory(node, |inventory| inventory.version = version.into());
                }
                (MachinePhase::Draining, _) => {
                    cluster.report_evacuation(id, self.unsaved_data.clone());
                }
                (MachinePhase::Deleting, _) => cluster.report_observation(id, Observation::Deleted),
                (MachinePhase::Booting | MachinePhase::Joined | MachinePhase::Deleted, _) => {}
            }
        }
    }

    /// The machines with old agents, by number.
    fn actions(&self) -> Vec<(u64, OldAgentAction)> {
        let TestPool { cluster, pool_id, .. } = &self.pool;
        let machines = old_agents(&cluster.state, *pool_id, &NEW_PROGRAM, cluster.now_ms).machines;
        machines.into_iter().map(|(id, action)| (id.0, action)).collect()
    }
}

#[test]
fn one_machine_is_replaced_first_and_then_a_fifth_at_a_time() {
    let mut upgraded = UpgradedPool::with_old_machines(10);
    upgraded.run_for_minutes(7);
    assert_eq!((upgraded.ordered_count, upgraded.fewest_ready_count), (1, 9));
    for _ in 0..120 {
        upgraded.run_for_minutes(1);
        let TestPool { cluster, pool_id, .. } = &upgraded.pool;
        assert!(!cluster.state.managed_pools[*pool_id].is_breaker_tripped());
    }
    assert_eq!((upgraded.ordered_count, upgraded.fewest_ready_count), (10, 8));
    assert_eq!(upgraded.actions(), []);
}

#[test]
fn a_fixed_pool_replaces_its_only_machine() {
    let mut upgraded = UpgradedPool::with_old_machines(1);
    upgraded.pool.set_fixed_size(1);
    upgraded.run_for_minutes(60);
    assert_eq!((upgraded.ordered_count, upgraded.actions()), (1, vec![]));
}

#[test]
fn a_busy_machine_is_kept() {
    let mut upgraded = UpgradedPool::with_old_machines(2);
    let busy_node = upgraded.pool.cluster.state.machines[MachineId(1)].node.unwrap();
    let allocation = upgraded.pool.place_checkpointing_job(&[busy_node]);
    upgraded.pool.cluster.report_started(busy_node, allocation, /* task_count */ 1);
    upgraded.run_for_minutes(60);
    assert_eq!(upgraded.actions(), [(1, OldAgentAction::Replace)]);
    assert_eq!(upgraded.pool.cluster.state.machines[MachineId(1)].last_drain_policy, None);
}

#[test]
fn a_waiting_job_gets_a_draining_machine_back() {
    let mut upgraded = UpgradedPool::with_old_machines(1);
    upgraded.run_for_minutes(2);
    let phase = |upgraded: &UpgradedPool| upgraded.pool.cluster.state.machines[MachineId(1)].phase;
    assert_eq!(phase(&upgraded), MachinePhase::Draining);
    upgraded.pool.cluster.submit(crate::support::single_task_job());
    upgraded.run_for_minutes(5);
    assert_eq!((phase(&upgraded), upgraded.ordered_count), (MachinePhase::Joined, 0));
}

#[test]
fn replacement_stops_when_a_new_machine_gets_the_same_agent() {
    let mut upgraded = UpgradedPool::with_old_machines(3);
    upgraded.new_agent_version = Some(OLD_VERSION);
    upgraded.run_for_minutes(300);
    let keep = OldAgentAction::KeepForSameAgent { example: MachineId(4) };
    assert_eq!(upgraded.actions(), [(2, keep), (3, keep), (4, keep)]);
    assert_eq!(upgraded.ordered_count, 1);
}

#[test]
fn each_machine_is_replaced_once_if_new_ones_get_a_less_old_agent() {
    let mut upgraded = UpgradedPool::with_old_machines(3);
    upgraded.new_agent_version = Some("0.9.1");
    upgraded.run_for_minutes(300);
    assert_eq!((upgraded.ordered_count, upgraded.actions().len()), (3, 3));
}

#[test]
fn nothing_is_replaced_without_an_agreed_program_or_after_a_rollback() {
    for program in [None, Some(Program { version: [0, 8, 0], ..NEW_PROGRAM })] {
        let mut upgraded = UpgradedPool { program, ..UpgradedPool::with_old_machines(2) };
        upgraded.run_for_minutes(60);
        assert_eq!((upgraded.ordered_count, upgraded.fewest_ready_count), (0, 2));
    }
}

#[test]
fn a_machine_that_cannot_evacuate_is_kept_and_costs_no_order() {
    let mut upgraded = UpgradedPool::with_old_machines(1);
    upgraded.unsaved_data = Some(UnsavedData { bytes: 1, jobs: vec![], reason: "no space".into() });
    upgraded.run_for_minutes(120);
    assert_eq!(upgraded.actions(), [(1, OldAgentAction::KeepForUnsavedData)]);
    assert_eq!(upgraded.ordered_count, 0);
}

#[test]
fn a_cloud_without_capacity_costs_the_pool_only_one_machine() {
    let mut upgraded = UpgradedPool::with_old_machines(10);
    upgraded.new_agent_version = None;
    upgraded.run_for_minutes(300);
    assert_eq!((upgraded.fewest_ready_count, upgraded.actions().len()), (9, 9));
}
