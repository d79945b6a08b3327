//! The choices and the timing of the decisions. `yard-sim pools` checks them under faults.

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

/// A pool with an idle time of 10 minutes and a boot timeout of 15.
struct Rig {
    lab: Lab,
    pool: PoolId,
    settings: Provisioning,
}

impl Rig {
    fn new(min: u32, max: u32) -> Rig {
        let mut lab = Lab::new();
        let zones = vec!["a".into(), "b".into()];
        let settings = Provisioning { min, max, zones, ..provisioning(lab.add_provider("cloud")) };
        let pool = lab.add_managed_pool("gpu", settings.clone());
        let mut rig = Rig { lab, pool, settings };
        rig.connect(true);
        rig
    }

    fn connect(&mut self, is_connected: bool) {
        let [host, version, driver, account] = ["h", "1", "fake", "a"].map(Box::from);
        let instance = is_connected.then_some(Instance { host, version, driver, account });
        self.lab.provision(ProvisionCommand::SetInstance(self.settings.provider, instance));
    }

    fn scale(&mut self, size: u32) {
        let settings = Provisioning { min: size, max: size, ..self.settings.clone() };
        self.lab.ok(self.lab.user(), configure("gpu", false, settings, 0));
    }

    fn add_ready_machines(&mut self, count: u64) -> Vec<(MachineId, NodeId)> {
        let ids = self.lab.order_machines(self.pool, count);
        ids.into_iter().map(|id| (id, self.lab.boot_machine(id, 2))).collect()
    }

    fn run_job(&mut self, nodes: &[NodeId]) -> AllocationId {
        let checkpoint = Some(CheckpointPolicy { notice_ms: MINUTE, max_grace_ms: MINUTE });
        let job = self.lab.submit(JobPlan { checkpoint, ..gang(nodes.len() as u32, 4) });
        self.lab.place(job, TaskRange::one(0), nodes)
    }

    fn order_for(&mut self, job: JobId, count: u64) -> Vec<MachineId> {
        let mut order = self.lab.order_of(self.pool, 0, count);
        order.gang = Some(job);
        self.lab.provision(ProvisionCommand::Order(Box::new(order)));
        self.lab.state.machines_of(self.pool).map(|(id, _)| id).collect()
    }

    fn decide(&self) -> Decisions {
        decide(&self.lab.state, self.lab.now_ms)
    }

    /// Sleeps as the leader does until there are commands, and applies them. Returns the minutes
    /// that have passed and the commands, as `10: Drain 1 Idle`, or `never`.
    fn next_commands(&mut self) -> String {
        let began_ms = self.lab.now_ms;
        let commands = loop {
            let Decisions { commands, next_ms, .. } = self.decide();
            match next_ms.into_iter().chain(self.lab.state.timers.next_ms()).min() {
                _ if !commands.is_empty() => break commands,
                Some(at_ms) if at_ms < began_ms + 600 * MINUTE => self.lab.now_ms = at_ms,
                Some(_) | None => return "never".into(),
            }
            self.lab.ok(Actor::Leader, Command::Cluster(Cluster::Tick));
        };
        let show = |command: &ProvisionCommand| match command {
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
        let text = commands.iter().map(show).collect::<Vec<_>>().join(", ");
        commands.into_iter().for_each(|command| _ = self.lab.provision(command));
        format!("{}: {text}", (self.lab.now_ms - began_ms) / MINUTE)
    }

    fn requests(&self) -> Vec<(String, u32)> {
        let show = |request: crate::Request| {
            (request.offering.zone.unwrap_or_default().into(), request.count)
        };
        self.decide().requests.into_iter().map(show).collect()
    }
}

#[test]
fn the_minimum_is_ordered_in_the_first_zone_that_works_and_only_with_a_provider() {
    let mut rig = Rig::new(2, 8);
    assert_eq!(rig.requests(), [("a".into(), 2)]);
    let failed = rig.lab.order_machines(rig.pool, 2)[0];
    assert_eq!(rig.requests(), []);
    let error = ProviderError { kind: ErrorKind::Capacity, message: "full".into() };
    rig.lab.observe(failed, |name| Observation::CreateFailed(name, error));
    assert_eq!(rig.requests(), [("b".into(), 1)]);
    rig.connect(false);
    assert_eq!(rig.requests(), []);
}

#[test]
fn a_machine_is_kept_until_its_results_are_saved() {
    let mut rig = Rig::new(1, 8);
    let (id, _) = rig.add_ready_machines(2)[0];
    assert_eq!(rig.next_commands(), "10: Drain 1 Idle");
    let unsaved = Unsaved { bytes: 1, jobs: Vec::new(), why: "no space".into() };
    rig.lab.evacuate(id, Some(unsaved));
    assert_eq!(rig.next_commands(), "0: Keep 1, Drain 2 Idle");
    rig.scale(0);
    assert_eq!(rig.next_commands(), "10: Drain 1 Resized");
    rig.lab.evacuate(id, None);
    assert_eq!(rig.next_commands(), "0: Delete 1 Resized");
}

#[test]
fn a_kept_machine_gets_one_more_try_at_its_limit_and_is_then_deleted() {
    let mut rig = Rig::new(0, 8);
    let settings = Provisioning { keep_ms_max: Some(15 * MINUTE), ..rig.settings.clone() };
    rig.lab.ok(rig.lab.user(), configure("gpu", false, settings, 0));
    let (id, _) = rig.add_ready_machines(1)[0];
    let unsaved = Unsaved { bytes: 1, jobs: Vec::new(), why: "no space".into() };
    for (drain, outcome) in [(10, "Keep 1"), (10, "Keep 1"), (5, "Delete 1 KeptTooLong")] {
        assert_eq!(rig.next_commands(), format!("{drain}: Drain 1 Idle"));
        rig.lab.evacuate(id, Some(unsaved.clone()));
        assert_eq!(rig.next_commands(), format!("0: {outcome}"));
    }
    assert_eq!(rig.lab.state.managed_pools[rig.pool].errors[0].reason, Reason::KeptTooLong);
}

#[test]
fn a_file_server_and_a_node_that_an_operator_drained_stay() {
    let mut rig = Rig::new(0, 8);
    let machines = rig.add_ready_machines(3);
    let name = &rig.lab.state.nodes[machines[0].1].name;
    let definition = format!(r#"{{"kind":"node","source":"{name}:/data"}}"#);
    let mount = Holder::AddMount { workspace: rig.lab.workspace, name: "data".into(), definition };
    rig.lab.ok(rig.lab.user(), Command::Holder(mount));
    let plan = DrainPlan { in_ms: 0, deadline_ms: None, reason: "debugging".into() };
    rig.lab.ok(rig.lab.user(), Command::Node(NodeCommand::Drain { node: machines[1].1, plan }));
    rig.lab.lose(machines[1].1);
    assert_eq!(rig.next_commands(), "10: Drain 3 Idle");
    assert_eq!(rig.next_commands(), "never");
}

#[test]
fn a_resize_removes_the_machines_that_lose_the_least_work_and_counts_whole_gangs() {
    let rig = || {
        let mut rig = Rig::new(0, 8);
        let nodes: Vec<_> = rig.add_ready_machines(6).into_iter().map(|(_, node)| node).collect();
        let checkpointed = rig.run_job(&nodes[..1]);
        rig.lab.start(nodes[0], checkpointed, 1);
        rig.run_job(&nodes[1..2]);
        rig.lab.wait(4 * MINUTE);
        rig.run_job(&nodes[2..5]);
        rig.lab.wait(5 * MINUTE);
        rig.lab.report(nodes[0], checkpointed, checkpoint(1, false));
        rig.lab.wait(MINUTE);
        rig.lab.order_machines(rig.pool, 1);
        rig
    };
    // Minutes of work on the machines 1 to 5: 1, 10, and a gang with 6 on each.
    for (size, staying) in [(6, "123456"), (5, "12345"), (4, "2345"), (3, "345"), (1, "2")] {
        let mut rig = rig();
        rig.scale(size);
        rig.next_commands();
        let remaining =
            rig.lab.state.machines_of(rig.pool).filter(|(_, machine)| machine.counts_toward_min());
        assert_eq!(remaining.map(|(id, _)| id.to_string()).collect::<String>(), staying);
    }
}

#[test]
fn the_healthy_machines_of_a_gang_wait_four_boot_timeouts_for_a_replacement() {
    let mut rig = Rig::new(0, 8);
    let job = rig.lab.submit(gang(3, 4));
    let ids = rig.order_for(job, 3);
    rig.lab.boot_machine(ids[0], 2);
    rig.lab.boot_machine(ids[1], 2);
    rig.lab.observe(ids[2], Observation::Created);
    assert_eq!(rig.next_commands(), "15: Delete 3 NotJoined");
    assert_eq!(rig.requests(), [("a".into(), 1)]);
    assert_eq!(rig.next_commands(), "45: Drain 1 OrderIncomplete, Drain 2 OrderIncomplete");
}

#[test]
fn the_boot_timeout_runs_only_with_a_provider_and_the_breaker_lets_one_machine_through() {
    let mut rig = Rig::new(3, 8);
    for id in rig.lab.order_machines(rig.pool, 3) {
        rig.lab.observe(id, Observation::Created);
    }
    rig.connect(false);
    rig.lab.wait(60 * MINUTE);
    assert_eq!(rig.decide().commands, []);
    rig.connect(true);
    assert_eq!(
        rig.next_commands(),
        "15: Reboot 1 NotJoined, Reboot 2 NotJoined, Reboot 3 NotJoined"
    );
    assert_eq!(
        rig.next_commands(),
        "15: Delete 1 NotJoined, Delete 2 NotJoined, Delete 3 NotJoined"
    );
    assert_eq!((rig.requests(), rig.decide().next_ms), (vec![], Some(rig.lab.now_ms + 5 * MINUTE)));
    rig.lab.wait(5 * MINUTE);
    assert_eq!(rig.requests(), [("a".into(), 1)]);
    let probe = rig.lab.order_machines(rig.pool, 1)[0];
    assert_eq!(rig.requests(), []);
    rig.lab.boot_machine(probe, 2);
    assert_eq!(rig.requests(), [("a".into(), 2)]);
}

#[test]
fn one_unreachable_node_is_repaired_soon_and_many_slowly() {
    let mut rig = Rig::new(8, 8);
    // With a shorter idle time, the hours without a job would open the circuit breaker too.
    rig.settings.idle_ms = 600 * MINUTE;
    rig.scale(8);
    let machines = rig.add_ready_machines(8);
    rig.lab.lose(machines[0].1);
    assert_eq!(rig.next_commands(), "5: Reboot 1 Unreachable");
    assert_eq!(rig.next_commands(), "15: Delete 1 Unreachable");
    machines[1..].iter().for_each(|(_, node)| rig.lab.lose(*node));
    assert!(rig.next_commands().starts_with("60: Reboot 2 Unreachable, Reboot 3"));
    assert_eq!(
        rig.next_commands(),
        "10: Reboot 6 Unreachable, Reboot 7 Unreachable, Reboot 8 Unreachable"
    );
    assert_eq!(rig.next_commands(), "50: Delete 2 Unreachable, Delete 3 Unreachable");
    assert_eq!(rig.next_commands(), "5: Delete 4 Unreachable");
    assert_eq!(rig.next_commands(), "10: Delete 5 Unreachable");
}

#[test]
fn a_machine_with_a_bad_gpu_is_rebooted_if_it_is_empty_and_drained_otherwise() {
    let mut rig = Rig::new(2, 2);
    let machines = rig.add_ready_machines(2);
    let allocation = rig.run_job(&[machines[1].1]);
    rig.lab.start(machines[1].1, allocation, 1);
    for (_, node) in &machines {
        rig.lab.update_facts(*node, |facts| facts.devices[1].healthy = false);
    }
    assert_eq!(rig.next_commands(), "15: Reboot 1 Unhealthy, Drain 2 Unhealthy");
    assert_eq!(rig.next_commands(), "15: Drain 1 Unhealthy");
    let busy = &rig.lab.state.machines[machines[1].0];
    assert_eq!((busy.phase, busy.running), (MachinePhase::Draining, Some(RunningJobs::Wait)));
}
