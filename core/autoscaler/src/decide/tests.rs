//! Tests of the autoscaler's choices and their timing. `yard-sim pools` checks them under faults.

use super::*;
use crate::support::machines::{configure, provisioning};
use crate::support::{Lab, checkpoint, gang};
use yard_common::id::{AllocationId, JobId, TaskRange};
use yard_core::command::{Actor, Cluster, Command, DrainPlan, Holder, NodeCommand};
use yard_core::job::{CheckpointPolicy, JobPlan};
use yard_core::provision::{
    ErrorKind, Instance, MachinePhase, Observation, ProviderError, Provisioning, Unsaved,
};

const MINUTE: u64 = 60_000;
const GPUS_PER_MACHINE: usize = 2;

/// A cluster with one managed pool, whose idle timeout is 10 minutes and boot timeout 15 minutes.
struct Rig {
    lab: Lab,
    pool: PoolId,
    settings: Provisioning,
}

impl Rig {
    fn new(min: u32, max: u32) -> Rig {
        let mut cluster = Lab::new();
        let zones = vec!["a".into(), "b".into()];
        let settings =
            Provisioning { min, max, zones, ..provisioning(cluster.add_provider("cloud")) };
        let pool_id = cluster.add_managed_pool("gpu", settings.clone());
        let mut pool = Rig { lab: cluster, pool: pool_id, settings };
        pool.connect(true);
        pool
    }

    fn connect(&mut self, is_connected: bool) {
        let [host, version, driver, account] = ["h", "1", "fake", "a"].map(Box::from);
        let instance = is_connected.then_some(Instance { host, version, driver, account });
        self.lab.provision(ProvisionCommand::SetInstance(self.settings.provider, instance));
    }

    fn scale(&mut self, size: u32) {
        let settings = Provisioning { min: size, max: size, ..self.settings.clone() };
        self.update_settings(settings);
    }

    fn update_settings(&mut self, settings: Provisioning) {
        let should_create = false;
        let initial_size = 0;
        self.lab.ok(self.lab.user(), configure("gpu", should_create, settings, initial_size));
    }

    fn add_ready_machines(&mut self, count: u64) -> Vec<(MachineId, NodeId)> {
        let ids = self.lab.order_machines(self.pool, count);
        ids.into_iter().map(|id| (id, self.lab.boot_machine(id, GPUS_PER_MACHINE))).collect()
    }

    fn run_job(&mut self, nodes: &[NodeId]) -> AllocationId {
        let checkpoint = Some(CheckpointPolicy { notice_ms: MINUTE, max_grace_ms: MINUTE });
        let job = self.lab.submit(JobPlan { checkpoint, ..gang(nodes.len() as u32, 4) });
        self.lab.place(job, TaskRange::one(0), nodes)
    }

    /// Orders machines for a job's gang. Returns all machines of the pool.
    fn order_for(&mut self, job: JobId, count: u64) -> Vec<MachineId> {
        let offering_index = 0;
        let mut order = self.lab.order_of(self.pool, offering_index, count);
        order.gang = Some(job);
        self.lab.provision(ProvisionCommand::Order(Box::new(order)));
        self.lab.state.machines_of(self.pool).map(|(id, _)| id).collect()
    }

    fn decide(&self) -> Decisions {
        decide(&self.lab.state, self.lab.now_ms)
    }

    /// Advances the clock as the leader would until the autoscaler has commands, and applies them.
    /// Returns the minutes that have passed and the commands, such as `10: Drain 1 Idle`, or
    /// `never` if there are none within ten hours.
    fn next_commands(&mut self) -> String {
        let started_at_ms = self.lab.now_ms;
        let commands = loop {
            let Decisions { commands, next_ms: wake_at_ms, .. } = self.decide();
            match wake_at_ms.into_iter().chain(self.lab.state.timers.next_ms()).min() {
                _ if !commands.is_empty() => break commands,
                Some(at_ms) if at_ms < started_at_ms + 600 * MINUTE => self.lab.now_ms = at_ms,
                Some(_) | None => return "never".into(),
            }
            self.lab.ok(Actor::Leader, Command::Cluster(Cluster::Tick));
        };
        let format_command = |command: &ProvisionCommand| match command {
            ProvisionCommand::Drain { machine, reason, .. } => {
                format!("Drain {machine} {reason:?}")
            }
            ProvisionCommand::Delete { machine, reason, .. } => {
                format!("Delete {machine} {reason:?}")
            }
            ProvisionCommand::Reboot(machine, reason) => format!("Reboot {machine} {reason:?}"),
            ProvisionCommand::Keep(machine) => format!("Keep {machine}"),
            other => panic!("{other:?}"),
        };
        let text = commands.iter().map(format_command).collect::<Vec<_>>().join(", ");
        commands.into_iter().for_each(|command| _ = self.lab.provision(command));
        format!("{}: {text}", (self.lab.now_ms - started_at_ms) / MINUTE)
    }

    /// The zone and the machine count of each order that the autoscaler would place now.
    fn requests(&self) -> Vec<(String, u32)> {
        let zone_and_count = |request: crate::Request| {
            (request.offering.zone.unwrap_or_default().into(), request.count)
        };
        self.decide().requests.into_iter().map(zone_and_count).collect()
    }
}

#[test]
fn the_minimum_is_ordered_in_the_first_zone_that_works_and_only_with_a_provider() {
    let mut pool = Rig::new(2, 8);
    assert_eq!(pool.requests(), [("a".into(), 2)]);
    let failed_machine = pool.lab.order_machines(pool.pool, 2)[0];
    assert_eq!(pool.requests(), []);
    let error = ProviderError { kind: ErrorKind::Capacity, message: "full".into() };
    pool.lab.observe(failed_machine, |name| Observation::CreateFailed(name, error));
    assert_eq!(pool.requests(), [("b".into(), 1)]);
    pool.connect(false);
    assert_eq!(pool.requests(), []);
}

#[test]
fn a_machine_is_kept_until_its_results_are_saved() {
    let mut pool = Rig::new(1, 8);
    let (id, _) = pool.add_ready_machines(2)[0];
    assert_eq!(pool.next_commands(), "10: Drain 1 Idle");
    let unsaved = Unsaved { bytes: 1, jobs: Vec::new(), why: "no space".into() };
    pool.lab.evacuate(id, Some(unsaved));
    assert_eq!(pool.next_commands(), "0: Keep 1, Drain 2 Idle");
    pool.scale(0);
    assert_eq!(pool.next_commands(), "10: Drain 1 Resized");
    pool.lab.evacuate(id, None);
    assert_eq!(pool.next_commands(), "0: Delete 1 Resized");
}

#[test]
fn a_kept_machine_gets_one_more_try_at_its_limit_and_is_then_deleted() {
    let mut pool = Rig::new(0, 8);
    let settings = Provisioning { keep_ms_max: Some(15 * MINUTE), ..pool.settings.clone() };
    pool.update_settings(settings);
    let (id, _) = pool.add_ready_machines(1)[0];
    let unsaved = Unsaved { bytes: 1, jobs: Vec::new(), why: "no space".into() };
    for (minutes_until_drain, outcome) in
        [(10, "Keep 1"), (10, "Keep 1"), (5, "Delete 1 KeptTooLong")]
    {
        assert_eq!(pool.next_commands(), format!("{minutes_until_drain}: Drain 1 Idle"));
        pool.lab.evacuate(id, Some(unsaved.clone()));
        assert_eq!(pool.next_commands(), format!("0: {outcome}"));
    }
    assert_eq!(pool.lab.state.managed_pools[pool.pool].errors[0].reason, Reason::KeptTooLong);
}

#[test]
fn a_file_server_and_a_node_that_an_operator_drained_stay() {
    let mut pool = Rig::new(0, 8);
    let machines = pool.add_ready_machines(3);
    let (_, file_server) = machines[0];
    let (_, drained_node) = machines[1];
    let name = &pool.lab.state.nodes[file_server].name;
    let definition = format!(r#"{{"kind":"node","source":"{name}:/data"}}"#);
    let add_volume =
        Holder::AddMount { workspace: pool.lab.workspace, name: "data".into(), definition };
    pool.lab.ok(pool.lab.user(), Command::Holder(add_volume));
    let plan = DrainPlan { in_ms: 0, deadline_ms: None, reason: "debugging".into() };
    pool.lab.ok(pool.lab.user(), Command::Node(NodeCommand::Drain { node: drained_node, plan }));
    pool.lab.lose(drained_node);
    assert_eq!(pool.next_commands(), "10: Drain 3 Idle");
    assert_eq!(pool.next_commands(), "never");
}

#[test]
fn a_resize_removes_the_machines_that_lose_the_least_work_and_counts_whole_gangs() {
    let busy_pool = || {
        let mut pool = Rig::new(0, 8);
        let nodes: Vec<_> = pool.add_ready_machines(6).into_iter().map(|(_, node)| node).collect();
        let checkpointed_allocation = pool.run_job(&nodes[..1]);
        pool.lab.start(nodes[0], checkpointed_allocation, 1);
        pool.run_job(&nodes[1..2]);
        pool.lab.wait(4 * MINUTE);
        pool.run_job(&nodes[2..5]);
        pool.lab.wait(5 * MINUTE);
        let answers_stop = false;
        pool.lab.report(nodes[0], checkpointed_allocation, checkpoint(1, answers_stop));
        pool.lab.wait(MINUTE);
        pool.lab.order_machines(pool.pool, 1);
        pool
    };
    // Unsaved work: 1 minute on machine 1, 10 on machine 2, and 6 on each of the gang's machines 3
    // to 5. Machine 6 is idle, and machine 7 is still starting.
    for (size, expected_ids) in [(6, "123456"), (5, "12345"), (4, "2345"), (3, "345"), (1, "2")] {
        let mut pool = busy_pool();
        pool.scale(size);
        pool.next_commands();
        let active_machines = pool
            .lab
            .state
            .machines_of(pool.pool)
            .filter(|(_, machine)| machine.counts_toward_min());
        assert_eq!(active_machines.map(|(id, _)| id.to_string()).collect::<String>(), expected_ids);
    }
}

#[test]
fn the_healthy_machines_of_a_gang_wait_four_boot_timeouts_for_a_replacement() {
    let mut pool = Rig::new(0, 8);
    let job = pool.lab.submit(gang(3, 4));
    let ids = pool.order_for(job, 3);
    pool.lab.boot_machine(ids[0], GPUS_PER_MACHINE);
    pool.lab.boot_machine(ids[1], GPUS_PER_MACHINE);
    pool.lab.observe(ids[2], Observation::Created);
    assert_eq!(pool.next_commands(), "15: Delete 3 NotJoined");
    assert_eq!(pool.requests(), [("a".into(), 1)]);
    assert_eq!(pool.next_commands(), "45: Drain 1 OrderIncomplete, Drain 2 OrderIncomplete");
}

#[test]
fn the_boot_timeout_runs_only_with_a_provider_and_the_breaker_lets_one_machine_through() {
    let mut pool = Rig::new(3, 8);
    for id in pool.lab.order_machines(pool.pool, 3) {
        pool.lab.observe(id, Observation::Created);
    }
    pool.connect(false);
    pool.lab.wait(60 * MINUTE);
    assert_eq!(pool.decide().commands, []);
    pool.connect(true);
    assert_eq!(
        pool.next_commands(),
        "15: Reboot 1 NotJoined, Reboot 2 NotJoined, Reboot 3 NotJoined"
    );
    assert_eq!(
        pool.next_commands(),
        "15: Delete 1 NotJoined, Delete 2 NotJoined, Delete 3 NotJoined"
    );
    assert_eq!(
        (pool.requests(), pool.decide().next_ms),
        (vec![], Some(pool.lab.now_ms + 5 * MINUTE))
    );
    pool.lab.wait(5 * MINUTE);
    assert_eq!(pool.requests(), [("a".into(), 1)]);
    let probe = pool.lab.order_machines(pool.pool, 1)[0];
    assert_eq!(pool.requests(), []);
    pool.lab.boot_machine(probe, GPUS_PER_MACHINE);
    assert_eq!(pool.requests(), [("a".into(), 2)]);
}

#[test]
fn one_unreachable_node_is_repaired_soon_and_many_slowly() {
    let mut pool = Rig::new(8, 8);
    // With a shorter idle timeout, the hours without a job would open the circuit breaker too.
    pool.settings.idle_ms = 600 * MINUTE;
    pool.scale(8);
    let machines = pool.add_ready_machines(8);
    let (_, first_node) = machines[0];
    pool.lab.lose(first_node);
    assert_eq!(pool.next_commands(), "5: Reboot 1 Unreachable");
    assert_eq!(pool.next_commands(), "15: Delete 1 Unreachable");
    machines[1..].iter().for_each(|(_, node)| pool.lab.lose(*node));
    assert!(pool.next_commands().starts_with("60: Reboot 2 Unreachable, Reboot 3"));
    assert_eq!(
        pool.next_commands(),
        "10: Reboot 6 Unreachable, Reboot 7 Unreachable, Reboot 8 Unreachable"
    );
    assert_eq!(pool.next_commands(), "50: Delete 2 Unreachable, Delete 3 Unreachable");
    assert_eq!(pool.next_commands(), "5: Delete 4 Unreachable");
    assert_eq!(pool.next_commands(), "10: Delete 5 Unreachable");
}

#[test]
fn a_machine_with_a_bad_gpu_is_rebooted_if_it_is_empty_and_drained_otherwise() {
    let mut pool = Rig::new(2, 2);
    let machines = pool.add_ready_machines(2);
    let (busy_machine_id, busy_node) = machines[1];
    let allocation = pool.run_job(&[busy_node]);
    pool.lab.start(busy_node, allocation, 1);
    for (_, node) in &machines {
        pool.lab.update_facts(*node, |inventory| inventory.devices[1].healthy = false);
    }
    assert_eq!(pool.next_commands(), "15: Reboot 1 Unhealthy, Drain 2 Unhealthy");
    assert_eq!(pool.next_commands(), "15: Drain 1 Unhealthy");
    let busy_machine = &pool.lab.state.machines[busy_machine_id];
    assert_eq!(
        (busy_machine.phase, busy_machine.running),
        (MachinePhase::Draining, Some(RunningJobs::Wait))
    );
}
