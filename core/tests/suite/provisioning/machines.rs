//! The lifecycle of a machine, from its order until its record expires.

use super::*;
use yard_common::ExitCause;
use yard_core::limits::*;

/// The `Debug` form of the action that the provider must take for the first machine.
fn desired_action_text(cloud: &CloudFixture) -> String {
    format!("{:?}", cloud.intent_list().intents[0].action)
}

fn delete_idle_command(machine: MachineId) -> ProvisionCommand {
    ProvisionCommand::Delete { machine, reason: RebootOrRemovalReason::Idle, force: false }
}

#[test]
fn a_machine_boots_works_drains_and_is_deleted_with_its_node() {
    let mut cloud = CloudFixture::new();
    let id = cloud.order_machine();
    assert_eq!(desired_action_text(&cloud), "Create");
    cloud.cluster.report_observation(id, Observation::Created);
    assert_eq!(desired_action_text(&cloud), "Watch(reachable: false)");
    cloud.cluster.advance_time(1_000);
    let node = cloud.cluster.boot_machine(id, /* gpu_count */ 2);
    assert_eq!(desired_action_text(&cloud), "Watch(reachable: true)");
    cloud.cluster.advance_time(2_000);
    let job = cloud.cluster.submit(single_task_job());
    let allocation = cloud.cluster.place(job, TaskRange::one(0), &[node]);
    let drain_policy = DrainPolicy::Requeue;
    let drain =
        ProvisionCommand::Drain { machine: id, reason: RebootOrRemovalReason::Idle, drain_policy };
    // A machine with a job cannot be drained for being idle.
    cloud.cluster.apply_refused(Actor::Leader, Command::Provision(drain.clone()));
    cloud.cluster.advance_time(4_000);
    cloud.cluster.run_to_end(node, allocation, ExitCause::Exited(0));
    assert_eq!(cloud.machine(id).idle_since_ms, Some(cloud.cluster.now_ms));
    cloud.cluster.apply_provision_command(drain);
    assert!(
        cloud
            .apply_refused_with_message(Command::Provision(delete_idle_command(id)))
            .contains("the only copy")
    );
    cloud.cluster.report_evacuation(id, /* unsaved_data */ None);
    cloud.cluster.apply_provision_command(delete_idle_command(id));
    assert_eq!(desired_action_text(&cloud), "Delete(boot_log: false)");
    cloud.cluster.advance_time(8_000);
    cloud.cluster.report_observation(id, Observation::Deleted);
    assert!(cloud.cluster.state.nodes.is_empty() && cloud.intent_list().intents.is_empty());
    cloud.cluster.advance_time(DELETED_MACHINE_RETENTION_MS - 1);
    assert_eq!(cloud.intent_list().deleted_machines.len(), 1);
    cloud.cluster.advance_time(1);
    assert!(cloud.cluster.state.machines.is_empty());
    let machine_time = cloud.cluster.state.machine_time(cloud.pool, cloud.cluster.now_ms);
    let times_and_cost = (
        machine_time.boot_ms,
        machine_time.busy_ms,
        machine_time.idle_ms(),
        machine_time.cost_micros,
    );
    assert_eq!(times_and_cost, (1_000, 4_000, 10_000, 15_000));
}

#[test]
fn a_join_token_is_valid_only_for_its_machine_and_until_the_agent_connects() {
    let mut cloud = CloudFixture::new();
    let id = cloud.order_machine();
    let other_machine = cloud.order_machine();
    let Command::Node(NodeCommand::Join { token, name, inventory, .. }) =
        cloud.cluster.join_command(id)
    else {
        panic!("not a join")
    };
    let other_name = cloud.machine(other_machine).name.to_string();
    // A join fails with a name that the agent chose, with another machine's name, or with a wrong
    // secret.
    for (name, secret_sha256) in [
        ("own".into(), MACHINE_SECRET_SHA256),
        (other_name, MACHINE_SECRET_SHA256),
        (name, [0; 32]),
    ] {
        let join = NodeCommand::Join { token, secret_sha256, name, inventory: inventory.clone() };
        assert_eq!(
            cloud.cluster.apply_refused(Actor::TokenBearer, Command::Node(join)),
            Rejection::BadToken
        );
    }
    // The token remains valid after a restore from a backup.
    commit_restore(&mut cloud.cluster);
    let join = cloud.cluster.join_command(id);
    let first_reply = cloud.cluster.apply_ok(Actor::TokenBearer, join.clone());
    cloud.cluster.advance_time(2 * DEDUP_RETENTION_MS);
    assert_eq!(
        cloud.cluster.apply_ok(Actor::TokenBearer, join.clone()),
        first_reply,
        "a retried join gets the same reply"
    );
    assert_eq!(cloud.machine(id).ready_at_ms, None);
    cloud.cluster.boot_machine(id, /* gpu_count */ 2);
    assert_eq!(cloud.cluster.apply_refused(Actor::TokenBearer, join), Rejection::BadToken);
    cloud.cluster.apply_provision_command(delete_idle_command(other_machine));
    assert_eq!(
        cloud.cluster.apply_refused(Actor::TokenBearer, cloud.cluster.join_command(other_machine)),
        Rejection::BadToken
    );
}

#[test]
fn outdated_observations_change_nothing() {
    let mut cloud = CloudFixture::new();
    let (id, _) = cloud.add_ready_machine();
    let machine_before = cloud.machine(id).clone();
    cloud.cluster.report_observation(id, Observation::Created);
    cloud.cluster.report_observation(id, |name| {
        Observation::CreateFailed(name, provider_error(ProviderFailureKind::Quota))
    });
    let reboot_number = 1;
    cloud.cluster.report_observation(id, |name| Observation::Rebooted(name, reboot_number));
    cloud.cluster.report_observation(id, Observation::Deleted);
    assert_eq!(*cloud.machine(id), machine_before);
    cloud.force_delete(id, RebootOrRemovalReason::Idle);
    let pool_before = cloud.managed_pool().clone();
    cloud.cluster.report_observation(id, Observation::Deleted);
    cloud.report_reclaimed(id);
    assert_eq!(*cloud.managed_pool(), pool_before);
}

#[test]
fn only_the_evacuation_report_for_the_current_drain_allows_a_deletion() {
    let mut cloud = CloudFixture::new();
    let (id, node) = cloud.add_ready_machine();
    let may_delete = |cloud: &CloudFixture| cloud.cluster.state.may_delete(cloud.machine(id));
    let unsaved_data = UnsavedData { bytes: 9, jobs: vec![JobId(1)], reason: "no space".into() };
    cloud.drain(id, DrainPolicy::Wait);
    cloud.cluster.report_evacuation(id, Some(unsaved_data.clone()));
    assert!(!may_delete(&cloud));
    cloud.cluster.apply_provision_command(ProvisionCommand::CancelDrain(id));
    assert_eq!(cloud.machine(id).unsaved_data, Some(unsaved_data));
    assert!(cloud.cluster.state.nodes[node].accepts_work(cloud.cluster.now_ms));

    let backup_state = cloud.cluster.state.clone();
    // Each drain needs a new evacuation report.
    cloud.drain(id, DrainPolicy::Wait);
    cloud.cluster.report_evacuation(id, /* unsaved_data */ None);
    assert!(may_delete(&cloud));
    // An agent sends its evacuation report as part of its inventory.
    let inventory_with_old_report = (*cloud.cluster.state.nodes[node].inventory).clone();
    cloud.cluster.apply_provision_command(ProvisionCommand::CancelDrain(id));
    cloud.drain(id, DrainPolicy::Wait);
    assert!(!may_delete(&cloud));

    // Restore the state from before those drains. An evacuation report that was made for one of
    // them must not count for a drain after the restore.
    cloud.cluster.state = backup_state;
    cloud.cluster.apply_provision_command(ProvisionCommand::SetInstance(
        cloud.provider,
        Some(instance_for_account("a")),
    ));
    commit_restore(&mut cloud.cluster);
    assert_eq!(cloud.cluster.state.services[cloud.provider].active_instance, None);
    cloud.drain(id, DrainPolicy::Wait);
    cloud.cluster.update_inventory(node, |inventory| *inventory = inventory_with_old_report);
    assert!(!may_delete(&cloud), "the evacuation report is from before the restore");
}

#[test]
fn a_drained_machine_leaves_the_arbiter_set_before_it_is_deleted() {
    for should_time_out in [false, true] {
        let mut cloud = CloudFixture::new();
        let (id, _) = cloud.add_ready_machine();
        let rotate_arbiters = |cluster: &mut TestCluster| {
            let set_number = cluster.state.arbiter_sets.number;
            cluster.apply_ok(
                Actor::Leader,
                Command::Cluster(ClusterCommand::RotateArbiters {
                    persisted_set_number: set_number,
                }),
            );
        };
        rotate_arbiters(&mut cloud.cluster);
        cloud.drain(id, DrainPolicy::Requeue);
        cloud.cluster.report_evacuation(id, /* unsaved_data */ None);
        // After one rotation the machine is still in the previous arbiter set. It leaves with the
        // next rotation, or after a timeout.
        rotate_arbiters(&mut cloud.cluster);
        assert!(!cloud.cluster.state.may_delete(cloud.machine(id)));
        if should_time_out {
            cloud.cluster.advance_time(ARBITER_REMOVAL_TIMEOUT_MS);
        } else {
            rotate_arbiters(&mut cloud.cluster);
        }
        assert_eq!(
            cloud.cluster.last_events(),
            [yard_core::event::Event::ObjectChanged(Object::Machine(id))]
        );
        cloud.cluster.apply_provision_command(delete_idle_command(id));
    }
}

#[test]
fn node_commands_cannot_leave_a_vm_without_its_machine_record() {
    let mut cloud = CloudFixture::new();
    let (id, node) = cloud.add_ready_machine();
    let admin = cloud.cluster.admin_actor();
    let undrain = Command::Node(NodeCommand::Undrain(node));
    cloud.drain(id, DrainPolicy::Wait);
    // The node cannot be removed without its machine.
    assert!(
        cloud
            .apply_refused_with_message(Command::Node(NodeCommand::Remove(node)))
            .contains("`yard machine rm")
    );
    // A node command cannot postpone the machine's drain. Undraining the node cancels that drain.
    let schedule = DrainSchedule { delay_ms: 9, grace_ms: None, reason: String::new() };
    let postpone_drain = Command::Node(NodeCommand::Drain { node, schedule });
    assert!(cloud.apply_refused_with_message(postpone_drain).contains("already draining"));
    cloud.cluster.apply_ok(admin, undrain.clone());
    assert_eq!(cloud.machine(id).phase, MachinePhase::Joined);
    // The record of a machine that is in use cannot be dropped.
    let confirm_deleted_command = Command::Provision(ProvisionCommand::ConfirmDeleted(id));
    assert!(
        cloud
            .apply_refused_with_message(confirm_deleted_command.clone())
            .contains("not being deleted")
    );
    // Confirming that the node is dead starts the deletion of its VM, which cannot be undone.
    cloud.cluster.mark_lost(node);
    cloud.cluster.apply_ok(admin, Command::Node(NodeCommand::ConfirmDead(node)));
    assert_eq!(desired_action_text(&cloud), "Delete(boot_log: false)");
    assert!(cloud.apply_refused_with_message(undrain).contains("cannot be undone"));
    // A reachable node proves that its VM exists, so the record stays until the node is lost.
    cloud.cluster.mark_reachable(node);
    assert!(
        cloud.apply_refused_with_message(confirm_deleted_command.clone()).contains("still running")
    );
    cloud.cluster.mark_lost(node);
    cloud.cluster.apply_ok(admin, confirm_deleted_command);
    assert!(
        cloud.cluster.state.nodes.is_empty() && cloud.intent_list().deleted_machines.len() == 1
    );
}

#[test]
#[ignore = "slow: 100,000 machines"]
fn replacing_many_machines_does_not_grow_the_state_or_reach_the_node_limit() {
    let mut cloud = CloudFixture::new();
    cloud.cluster.should_check_invariants = false;
    // The size of the state after each round of `DELETED_MACHINES_MAX` machines. Too little time
    // passes for records to expire, so only that limit removes them.
    let state_sizes = [(); 5].map(|()| {
        for _ in 0..DELETED_MACHINES_MAX {
            let (id, _) = cloud.add_ready_machine();
            cloud.cluster.now_ms += 100;
            cloud.force_delete(id, RebootOrRemovalReason::Idle);
        }
        assert!(cloud.cluster.state.nodes.is_empty());
        assert_eq!(cloud.cluster.state.machines.len(), DELETED_MACHINES_MAX);
        cloud.cluster.state.to_bytes().len()
    });
    println!("bytes of the state: {state_sizes:?}");
    // The last size may exceed the second by 10%, since larger ids and times take a few more bytes.
    assert!(state_sizes[4] < state_sizes[1] + state_sizes[1] / 10, "{state_sizes:?}");
    assert_eq!(cloud.cluster.state.check(), [], "the state must violate no invariant");
}
