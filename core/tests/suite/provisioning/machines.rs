//! The lifecycle of a machine, from its order until its record expires.

use super::*;
use yard_common::ExitCause;
use yard_core::limits::*;

/// The `Debug` form of the action that the provider must take for the first machine.
fn wanted(cloud: &Cloud) -> String {
    format!("{:?}", cloud.work().intents[0].wanted)
}

fn delete(machine: MachineId) -> ProvisionCommand {
    ProvisionCommand::Delete { machine, reason: Reason::Idle, force: false }
}

#[test]
fn a_machine_boots_works_drains_and_is_deleted_with_its_node() {
    let mut cloud = Cloud::new();
    let id = cloud.order();
    assert_eq!(wanted(&cloud), "Create");
    cloud.lab.observe(id, Observation::Created);
    assert_eq!(wanted(&cloud), "Watch(reachable: false)");
    cloud.lab.wait(1_000);
    let node = cloud.lab.boot_machine(id, 2);
    assert_eq!(wanted(&cloud), "Watch(reachable: true)");
    cloud.lab.wait(2_000);
    let job = cloud.lab.submit(single());
    let allocation = cloud.lab.place(job, TaskRange::one(0), &[node]);
    let drain_policy = RunningJobs::Requeue;
    let drain =
        ProvisionCommand::Drain { machine: id, reason: Reason::Idle, running: drain_policy };
    cloud.lab.refused(Actor::Leader, Command::Provision(drain.clone()));
    cloud.lab.wait(4_000);
    cloud.lab.run_to_end(node, allocation, ExitCause::Exited(0));
    assert_eq!(cloud.machine(id).idle_since_ms, Some(cloud.lab.now_ms));
    cloud.lab.provision(drain);
    assert!(cloud.refusal(Command::Provision(delete(id))).contains("the only copy"));
    cloud.lab.evacuate(id, None);
    cloud.lab.provision(delete(id));
    assert_eq!(wanted(&cloud), "Delete(boot_log: false)");
    cloud.lab.wait(8_000);
    cloud.lab.observe(id, Observation::Deleted);
    assert!(cloud.lab.state.nodes.is_empty() && cloud.work().intents.is_empty());
    cloud.lab.wait(DELETED_MACHINE_MS - 1);
    assert_eq!(cloud.work().deleted.len(), 1);
    cloud.lab.wait(1);
    assert!(cloud.lab.state.machines.is_empty());
    let machine_time = cloud.lab.state.machine_time(cloud.pool, cloud.lab.now_ms);
    let times_and_cost = (
        machine_time.boot_ms,
        machine_time.busy_ms,
        machine_time.idle_ms(),
        machine_time.cost_micros,
    );
    assert_eq!(times_and_cost, (1_000, 4_000, 10_000, 15_000));
}

#[test]
fn a_token_admits_its_machine_until_the_agent_has_connected() {
    let mut cloud = Cloud::new();
    let id = cloud.order();
    let other_machine = cloud.order();
    let Command::Node(NodeCommand::Join { token, name, inventory, .. }) = cloud.lab.join_of(id)
    else {
        panic!("not a join")
    };
    let other_name = cloud.machine(other_machine).name.to_string();
    for (name, secret_sha256) in
        [("own".into(), MACHINE_SECRET), (other_name, MACHINE_SECRET), (name, [0; 32])]
    {
        let join = NodeCommand::Join { token, secret_sha256, name, inventory: inventory.clone() };
        assert_eq!(cloud.lab.refused(Actor::Bearer, Command::Node(join)), Rejection::BadToken);
    }
    restore(&mut cloud.lab);
    let join = cloud.lab.join_of(id);
    let first_reply = cloud.lab.ok(Actor::Bearer, join.clone());
    cloud.lab.wait(2 * DEDUP_LIFE_MS);
    assert_eq!(
        cloud.lab.ok(Actor::Bearer, join.clone()),
        first_reply,
        "a retried join gets the same reply"
    );
    assert_eq!(cloud.machine(id).ready_ms, None);
    cloud.lab.boot_machine(id, 2);
    assert_eq!(cloud.lab.refused(Actor::Bearer, join), Rejection::BadToken);
    cloud.lab.provision(delete(other_machine));
    assert_eq!(
        cloud.lab.refused(Actor::Bearer, cloud.lab.join_of(other_machine)),
        Rejection::BadToken
    );
}

#[test]
fn outdated_observations_change_nothing() {
    let mut cloud = Cloud::new();
    let (id, _) = cloud.ready();
    let machine_before = cloud.machine(id).clone();
    cloud.lab.observe(id, Observation::Created);
    cloud.lab.observe(id, |name| Observation::CreateFailed(name, error(ErrorKind::Quota)));
    cloud.lab.observe(id, |name| Observation::Rebooted(name, 1));
    cloud.lab.observe(id, Observation::Deleted);
    assert_eq!(*cloud.machine(id), machine_before);
    cloud.destroy(id, Reason::Idle);
    let pool_before = cloud.managed().clone();
    cloud.lab.observe(id, Observation::Deleted);
    cloud.report_reclaimed(id);
    assert_eq!(*cloud.managed(), pool_before);
}

#[test]
fn only_the_answer_to_the_current_drain_allows_a_deletion() {
    let mut cloud = Cloud::new();
    let (id, node) = cloud.ready();
    let may_delete = |cloud: &Cloud| cloud.lab.state.may_delete(cloud.machine(id));
    let unsaved_data = Unsaved { bytes: 9, jobs: vec![JobId(1)], why: "no space".into() };
    cloud.drain(id, RunningJobs::Wait);
    cloud.lab.evacuate(id, Some(unsaved_data.clone()));
    assert!(!may_delete(&cloud));
    cloud.lab.provision(ProvisionCommand::Keep(id));
    assert_eq!(cloud.machine(id).unsaved, Some(unsaved_data));
    assert!(cloud.lab.state.nodes[node].takes_work(cloud.lab.now_ms));

    let backup = cloud.lab.state.clone();
    cloud.drain(id, RunningJobs::Wait);
    cloud.lab.evacuate(id, None);
    assert!(may_delete(&cloud));
    let evacuated_inventory = (*cloud.lab.state.nodes[node].facts).clone();
    cloud.lab.provision(ProvisionCommand::Keep(id));
    cloud.drain(id, RunningJobs::Wait);
    assert!(!may_delete(&cloud));

    cloud.lab.state = backup;
    cloud.lab.provision(ProvisionCommand::SetInstance(cloud.provider, Some(instance("a"))));
    restore(&mut cloud.lab);
    assert_eq!(cloud.lab.state.services[cloud.provider].active, None);
    cloud.drain(id, RunningJobs::Wait);
    cloud.lab.update_facts(node, |inventory| *inventory = evacuated_inventory);
    assert!(!may_delete(&cloud), "the evacuation report is from before the restore");
}

#[test]
fn a_drained_machine_leaves_the_arbiters_before_it_is_deleted() {
    for leaves_by_timeout in [false, true] {
        let mut cloud = Cloud::new();
        let (id, _) = cloud.ready();
        let rotate_arbiters = |cluster: &mut Lab| {
            let set_number = cluster.state.rolls.number;
            cluster.ok(Actor::Leader, Command::Cluster(Cluster::CallRoll { after: set_number }));
        };
        rotate_arbiters(&mut cloud.lab);
        cloud.drain(id, RunningJobs::Requeue);
        cloud.lab.evacuate(id, None);
        rotate_arbiters(&mut cloud.lab);
        assert!(!cloud.lab.state.may_delete(cloud.machine(id)));
        if leaves_by_timeout {
            cloud.lab.wait(ARBITER_EXIT_MS);
        } else {
            rotate_arbiters(&mut cloud.lab);
        }
        assert_eq!(cloud.lab.events(), [yard_core::event::Event::Changed(Object::Machine(id))]);
        cloud.lab.provision(delete(id));
    }
}

#[test]
fn commands_about_its_node_do_not_leak_a_machine() {
    let mut cloud = Cloud::new();
    let (id, node) = cloud.ready();
    let admin = cloud.lab.user();
    let undrain = Command::Node(NodeCommand::Undrain(node));
    cloud.drain(id, RunningJobs::Wait);
    assert!(cloud.refusal(Command::Node(NodeCommand::Remove(node))).contains("`yard machine rm"));
    let schedule = DrainPlan { in_ms: 9, deadline_ms: None, reason: String::new() };
    let postpone_drain = Command::Node(NodeCommand::Drain { node, plan: schedule });
    assert!(cloud.refusal(postpone_drain).contains("already draining"));
    cloud.lab.ok(admin, undrain.clone());
    assert_eq!(cloud.machine(id).phase, MachinePhase::Joined);
    let confirm_deleted = Command::Provision(ProvisionCommand::Forget(id));
    assert!(cloud.refusal(confirm_deleted.clone()).contains("not being deleted"));
    cloud.lab.lose(node);
    cloud.lab.ok(admin, Command::Node(NodeCommand::ConfirmDead(node)));
    assert_eq!(wanted(&cloud), "Delete(boot_log: false)");
    assert!(cloud.refusal(undrain).contains("cannot be undone"));
    cloud.lab.bring_back(node);
    assert!(cloud.refusal(confirm_deleted.clone()).contains("still running"));
    cloud.lab.lose(node);
    cloud.lab.ok(admin, confirm_deleted);
    assert!(cloud.lab.state.nodes.is_empty() && cloud.work().deleted.len() == 1);
}

#[test]
#[ignore = "slow: 100,000 machines"]
fn churn_does_not_grow_the_state_or_reach_the_node_limit() {
    let mut cloud = Cloud::new();
    cloud.lab.audit = false;
    // The size of the state after each round of `DELETED_MACHINES_MAX` machines. No record expires
    // by age.
    let sizes = [(); 5].map(|()| {
        for _ in 0..DELETED_MACHINES_MAX {
            let (id, _) = cloud.ready();
            cloud.lab.now_ms += 100;
            cloud.destroy(id, Reason::Idle);
        }
        assert!(cloud.lab.state.nodes.is_empty());
        assert_eq!(cloud.lab.state.machines.len(), DELETED_MACHINES_MAX);
        cloud.lab.state.to_bytes().len()
    });
    println!("bytes of the state: {sizes:?}");
    // The last size may exceed the second by 10%, since larger ids and times take a few more bytes.
    assert!(sizes[4] < sizes[1] + sizes[1] / 10, "{sizes:?}");
    assert_eq!(cloud.lab.state.check(), []);
}
