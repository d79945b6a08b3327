//! Tests which commands and orders the autoscaler proposes, and when. `yard-sim pools` checks the
//! same decisions under faults.

mod old_agents;

use super::*;
use crate::support::machines::{configure_pool_command, default_provisioning_settings};
use crate::support::{NODE_CPU_COUNT, TestCluster, checkpoint_report, gang_of};
use yard_common::id::{AllocationId, JobId, TaskRange};
use yard_core::command::{
    Actor, ClusterCommand, Command, ConfigCommand, DrainSchedule, NodeCommand,
};
use yard_core::job::{CheckpointPolicy, CompiledJob};
use yard_core::provision::{
    MachinePhase, Observation, ProviderError, ProviderFailureKind, ProvisioningSettings,
    ServiceInstance, UnsavedData,
};

const MINUTE_MS: u64 = 60_000;
const GPUS_PER_MACHINE: usize = 2;

/// A cluster with one managed pool, whose idle timeout is 10 minutes and boot timeout 15 minutes.
struct TestPool {
    cluster: TestCluster,
    pool_id: PoolId,
    settings: ProvisioningSettings,
}

impl TestPool {
    fn with_min_and_max(machines_min: u32, machines_max: u32) -> TestPool {
        let mut cluster = TestCluster::new();
        let zones = vec!["a".into(), "b".into()];
        let settings = ProvisioningSettings {
            machines_min,
            machines_max,
            zones,
            ..default_provisioning_settings(cluster.add_provider("cloud"))
        };
        let pool_id = cluster.add_managed_pool("gpu", settings.clone());
        let mut pool = TestPool { cluster, pool_id, settings };
        pool.set_provider_connected(true);
        pool
    }

    fn set_provider_connected(&mut self, is_connected: bool) {
        let [host, version, driver, account] = ["h", "1", "fake", "a"].map(Box::from);
        let instance = is_connected.then_some(ServiceInstance {
            host,
            version,
            driver_or_issuer: driver,
            account_or_url: account,
        });
        self.cluster.apply_provision_command(ProvisionCommand::SetInstance(
            self.settings.provider,
            instance,
        ));
    }

    fn set_fixed_size(&mut self, size: u32) {
        let settings = ProvisioningSettings {
            machines_min: size,
            machines_max: size,
            ..self.settings.clone()
        };
        self.update_settings(settings);
    }

    fn update_settings(&mut self, settings: ProvisioningSettings) {
        let should_create = false;
        let initial_size = 0;
        self.cluster.apply_ok(
            self.cluster.admin_actor(),
            configure_pool_command("gpu", should_create, settings, initial_size),
        );
    }

    fn add_ready_machines(&mut self, count: u64) -> Vec<(MachineId, NodeId)> {
        let ids = self.cluster.order_machines(self.pool_id, count);
        ids.into_iter().map(|id| (id, self.cluster.boot_machine(id, GPUS_PER_MACHINE))).collect()
    }

    fn place_checkpointing_job(&mut self, nodes: &[NodeId]) -> AllocationId {
        let checkpoint =
            Some(CheckpointPolicy { wait_ms: MINUTE_MS, total_wait_ms_max: MINUTE_MS });
        let job = self
            .cluster
            .submit(CompiledJob { checkpoint, ..gang_of(nodes.len() as u32, NODE_CPU_COUNT) });
        self.cluster.place(job, TaskRange::one(0), nodes)
    }

    /// Orders machines for a job's gang. Returns all machines of the pool.
    fn order_for_gang(&mut self, job: JobId, count: u64) -> Vec<MachineId> {
        let offering_index = 0;
        let mut order = self.cluster.build_order(self.pool_id, offering_index, count);
        order.gang_job = Some(job);
        self.cluster.apply_provision_command(ProvisionCommand::Order(Box::new(order)));
        self.cluster.state.machines_of(self.pool_id).map(|(id, _)| id).collect()
    }

    fn decide(&self) -> Decisions {
        decide(&self.cluster.state, self.cluster.now_ms)
    }

    /// Advances the clock, as the leader would, until the autoscaler has commands, and applies
    /// them. Returns the elapsed minutes and the commands: `10: Drain 1 Idle` means that after 10
    /// minutes, machine 1 was drained because it was idle. Returns `never` if there is no command
    /// within ten hours.
    fn apply_next_commands(&mut self) -> String {
        let started_at_ms = self.cluster.now_ms;
        let commands = loop {
            let Decisions { commands, wake_at_ms, .. } = self.decide();
            match wake_at_ms.into_iter().chain(self.cluster.state.timers.next_due_at_ms()).min() {
                _ if !commands.is_empty() => break commands,
                Some(at_ms) if at_ms < started_at_ms + 600 * MINUTE_MS => {
                    self.cluster.now_ms = at_ms
                }
                Some(_) | None => return "never".into(),
            }
            self.cluster.apply_ok(Actor::Leader, Command::Cluster(ClusterCommand::Tick));
        };
        let format_command = |command: &ProvisionCommand| match command {
            ProvisionCommand::Drain { machine, reason, .. } => {
                format!("Drain {machine} {reason:?}")
            }
            ProvisionCommand::Delete { machine, reason, .. } => {
                format!("Delete {machine} {reason:?}")
            }
            ProvisionCommand::Reboot(machine, reason) => format!("Reboot {machine} {reason:?}"),
            ProvisionCommand::CancelDrain(machine) => format!("CancelDrain {machine}"),
            other => panic!("{other:?}"),
        };
        let text = commands.iter().map(format_command).collect::<Vec<_>>().join(", ");
        commands.into_iter().for_each(|command| _ = self.cluster.apply_provision_command(command));
        format!("{}: {text}", (self.cluster.now_ms - started_at_ms) / MINUTE_MS)
    }

    /// The zone and the machine count of each order that the autoscaler would place now.
    fn requested_orders(&self) -> Vec<(String, u32)> {
        let zone_and_count = |request: crate::OrderRequest| {
            (request.offering.zone.unwrap_or_default().into(), request.count)
        };
        self.decide().order_requests.into_iter().map(zone_and_count).collect()
    }
}

#[test]
fn the_minimum_is_ordered_in_the_first_available_zone_and_only_with_a_provider() {
    let mut pool = TestPool::with_min_and_max(2, 8);
    assert_eq!(pool.requested_orders(), [("a".into(), 2)]);
    let failed_machine = pool.cluster.order_machines(pool.pool_id, 2)[0];
    assert_eq!(pool.requested_orders(), []);
    let error = ProviderError { kind: ProviderFailureKind::Capacity, message: "full".into() };
    pool.cluster.report_observation(failed_machine, |name| Observation::CreateFailed(name, error));
    assert_eq!(pool.requested_orders(), [("b".into(), 1)]);
    pool.set_provider_connected(false);
    assert_eq!(pool.requested_orders(), []);
}

#[test]
fn a_machine_is_kept_until_its_results_are_saved() {
    let mut pool = TestPool::with_min_and_max(1, 8);
    let (id, _) = pool.add_ready_machines(2)[0];
    assert_eq!(pool.apply_next_commands(), "10: Drain 1 Idle");
    let unsaved_data = UnsavedData { bytes: 1, jobs: Vec::new(), reason: "no space".into() };
    pool.cluster.report_evacuation(id, Some(unsaved_data));
    assert_eq!(pool.apply_next_commands(), "0: CancelDrain 1, Drain 2 Idle");
    pool.set_fixed_size(0);
    assert_eq!(pool.apply_next_commands(), "10: Drain 1 Resized");
    let no_unsaved_data = None;
    pool.cluster.report_evacuation(id, no_unsaved_data);
    assert_eq!(pool.apply_next_commands(), "0: Delete 1 Resized");
}

#[test]
fn unsaved_data_keeps_a_machine_only_until_the_timeout_and_one_last_evacuation() {
    let mut pool = TestPool::with_min_and_max(0, 8);
    let settings = ProvisioningSettings {
        unsaved_data_timeout_ms: Some(15 * MINUTE_MS),
        ..pool.settings.clone()
    };
    pool.update_settings(settings);
    let (id, _) = pool.add_ready_machines(1)[0];
    let unsaved_data = UnsavedData { bytes: 1, jobs: Vec::new(), reason: "no space".into() };
    for (minutes_until_drain, outcome) in
        [(10, "CancelDrain 1"), (10, "CancelDrain 1"), (5, "Delete 1 KeptTooLong")]
    {
        assert_eq!(pool.apply_next_commands(), format!("{minutes_until_drain}: Drain 1 Idle"));
        pool.cluster.report_evacuation(id, Some(unsaved_data.clone()));
        assert_eq!(pool.apply_next_commands(), format!("0: {outcome}"));
    }
    assert_eq!(
        pool.cluster.state.managed_pools[pool.pool_id].errors[0].reason,
        RebootOrRemovalReason::KeptTooLong
    );
}

#[test]
fn file_servers_and_manually_drained_nodes_are_not_removed() {
    let mut pool = TestPool::with_min_and_max(0, 8);
    let machines = pool.add_ready_machines(3);
    let (_, file_server) = machines[0];
    let (_, drained_node) = machines[1];
    let name = &pool.cluster.state.nodes[file_server].name;
    let definition = format!(r#"{{"kind":"node","source":"{name}:/data"}}"#);
    let add_volume = ConfigCommand::AddVolume {
        workspace: pool.cluster.workspace,
        name: "data".into(),
        definition,
    };
    pool.cluster.apply_ok(pool.cluster.admin_actor(), Command::Config(add_volume));
    let schedule = DrainSchedule { delay_ms: 0, grace_ms: None, reason: "debugging".into() };
    pool.cluster.apply_ok(
        pool.cluster.admin_actor(),
        Command::Node(NodeCommand::Drain { node: drained_node, schedule }),
    );
    pool.cluster.mark_lost(drained_node);
    assert_eq!(pool.apply_next_commands(), "10: Drain 3 Idle");
    assert_eq!(pool.apply_next_commands(), "never");
}

#[test]
fn shrinking_a_pool_loses_the_least_unsaved_work_including_that_of_whole_gangs() {
    let new_busy_pool = || {
        let mut pool = TestPool::with_min_and_max(0, 8);
        let nodes: Vec<_> = pool.add_ready_machines(6).into_iter().map(|(_, node)| node).collect();
        let checkpointed_allocation = pool.place_checkpointing_job(&nodes[..1]);
        let task_count = 1;
        pool.cluster.report_started(nodes[0], checkpointed_allocation, task_count);
        pool.place_checkpointing_job(&nodes[1..2]);
        pool.cluster.advance_time(4 * MINUTE_MS);
        pool.place_checkpointing_job(&nodes[2..5]);
        pool.cluster.advance_time(5 * MINUTE_MS);
        let is_for_planned_stop = false;
        pool.cluster.report(
            nodes[0],
            checkpointed_allocation,
            checkpoint_report(1, is_for_planned_stop),
        );
        pool.cluster.advance_time(MINUTE_MS);
        pool.cluster.order_machines(pool.pool_id, 1);
        pool
    };
    // The unsaved work, since the last checkpoint or the start, is 1 minute on machine 1, 10 on
    // machine 2, and 6 on each of the gang's machines 3 to 5. Machine 6 is idle, and machine 7 is
    // still starting.
    for (size, expected_remaining_ids) in
        [(6, "123456"), (5, "12345"), (4, "2345"), (3, "345"), (1, "2")]
    {
        let mut pool = new_busy_pool();
        pool.set_fixed_size(size);
        pool.apply_next_commands();
        let active_machines =
            pool.cluster.state.machines_of(pool.pool_id).filter(|(_, machine)| machine.is_active());
        assert_eq!(
            active_machines.map(|(id, _)| id.to_string()).collect::<String>(),
            expected_remaining_ids
        );
    }
}

#[test]
fn the_healthy_machines_of_a_gang_wait_four_boot_timeouts_for_a_replacement() {
    let mut pool = TestPool::with_min_and_max(0, 8);
    let job = pool.cluster.submit(gang_of(3, NODE_CPU_COUNT));
    let ids = pool.order_for_gang(job, 3);
    pool.cluster.boot_machine(ids[0], GPUS_PER_MACHINE);
    pool.cluster.boot_machine(ids[1], GPUS_PER_MACHINE);
    pool.cluster.report_observation(ids[2], Observation::Created);
    assert_eq!(pool.apply_next_commands(), "15: Delete 3 NotJoined");
    assert_eq!(pool.requested_orders(), [("a".into(), 1)]);
    assert_eq!(pool.apply_next_commands(), "45: Drain 1 OrderIncomplete, Drain 2 OrderIncomplete");
}

#[test]
fn the_boot_timeout_applies_only_with_a_connected_provider_and_opens_the_circuit_breaker() {
    let mut pool = TestPool::with_min_and_max(3, 8);
    for id in pool.cluster.order_machines(pool.pool_id, 3) {
        pool.cluster.report_observation(id, Observation::Created);
    }
    pool.set_provider_connected(false);
    pool.cluster.advance_time(60 * MINUTE_MS);
    assert_eq!(pool.decide().commands, []);
    pool.set_provider_connected(true);
    assert_eq!(
        pool.apply_next_commands(),
        "15: Reboot 1 NotJoined, Reboot 2 NotJoined, Reboot 3 NotJoined"
    );
    assert_eq!(
        pool.apply_next_commands(),
        "15: Delete 1 NotJoined, Delete 2 NotJoined, Delete 3 NotJoined"
    );
    // The failures have opened the pool's circuit breaker. After five minutes, the pool orders a
    // single machine as a probe, and the others once that one has booted.
    assert_eq!(
        (pool.requested_orders(), pool.decide().wake_at_ms),
        (vec![], Some(pool.cluster.now_ms + 5 * MINUTE_MS))
    );
    pool.cluster.advance_time(5 * MINUTE_MS);
    assert_eq!(pool.requested_orders(), [("a".into(), 1)]);
    let probe_machine = pool.cluster.order_machines(pool.pool_id, 1)[0];
    assert_eq!(pool.requested_orders(), []);
    pool.cluster.boot_machine(probe_machine, GPUS_PER_MACHINE);
    assert_eq!(pool.requested_orders(), [("a".into(), 2)]);
}

#[test]
fn machine_repairs_are_slower_while_many_nodes_are_unreachable() {
    let mut pool = TestPool::with_min_and_max(8, 8);
    // Lengthen the idle timeout. Otherwise this test's hours without a job would count as wasted
    // machine time, and open the pool's circuit breaker.
    pool.settings.idle_timeout_ms = 600 * MINUTE_MS;
    pool.set_fixed_size(8);
    let machines = pool.add_ready_machines(8);
    let (_, first_node) = machines[0];
    pool.cluster.mark_lost(first_node);
    assert_eq!(pool.apply_next_commands(), "5: Reboot 1 Unreachable");
    assert_eq!(pool.apply_next_commands(), "15: Delete 1 Unreachable");
    machines[1..].iter().for_each(|(_, node)| pool.cluster.mark_lost(*node));
    assert!(pool.apply_next_commands().starts_with("60: Reboot 2 Unreachable, Reboot 3"));
    assert_eq!(
        pool.apply_next_commands(),
        "10: Reboot 6 Unreachable, Reboot 7 Unreachable, Reboot 8 Unreachable"
    );
    assert_eq!(pool.apply_next_commands(), "50: Delete 2 Unreachable, Delete 3 Unreachable");
    assert_eq!(pool.apply_next_commands(), "5: Delete 4 Unreachable");
    assert_eq!(pool.apply_next_commands(), "10: Delete 5 Unreachable");
}

#[test]
fn a_machine_with_a_bad_gpu_is_rebooted_if_it_is_empty_and_drained_otherwise() {
    let mut pool = TestPool::with_min_and_max(2, 2);
    let machines = pool.add_ready_machines(2);
    let (busy_machine_id, busy_node) = machines[1];
    let allocation = pool.place_checkpointing_job(&[busy_node]);
    let task_count = 1;
    pool.cluster.report_started(busy_node, allocation, task_count);
    for (_, node) in &machines {
        pool.cluster.update_inventory(*node, |inventory| inventory.devices[1].healthy = false);
    }
    assert_eq!(pool.apply_next_commands(), "15: Reboot 1 Unhealthy, Drain 2 Unhealthy");
    assert_eq!(pool.apply_next_commands(), "15: Drain 1 Unhealthy");
    let busy_machine = &pool.cluster.state.machines[busy_machine_id];
    assert_eq!(
        (busy_machine.phase, busy_machine.last_drain_policy),
        (MachinePhase::Draining, Some(DrainPolicy::Wait))
    );
}
