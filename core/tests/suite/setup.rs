//! The setup of a pool: a script that each of its nodes runs before it accepts jobs. Tests how a
//! setup is changed, and which report a node must send to accept jobs again.

use crate::support::*;
use yard_common::condition::ConditionKind;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::fit::{Unfit, check_accepts_work};

fn setup_with_script(script: &str) -> Option<PoolSetupScript> {
    Some(PoolSetupScript { script: script.into(), variables: Vec::new(), timeout_ms: 60_000 })
}

/// Sets or removes the setup of the default pool, and returns the new setup id.
fn set_setup(cluster: &mut TestCluster, setup: Option<PoolSetupScript>) -> SetupId {
    let pool = cluster.pool;
    cluster
        .apply_ok(cluster.admin_actor(), Command::Config(ConfigCommand::SetPoolSetup(pool, setup)));
    cluster.state.pools[pool].setup_id
}

fn update_inventory(cluster: &mut TestCluster, node: NodeId, change: impl FnOnce(&mut Inventory)) {
    let mut inventory = (*cluster.state.nodes[node].inventory).clone();
    change(&mut inventory);
    cluster.apply_ok(
        Actor::Node(node),
        Command::Node(NodeCommand::UpdateInventory { node, inventory }),
    );
}

fn setup_report(id: SetupId, stage: SetupStage) -> Option<SetupReport> {
    Some(SetupReport { id, stage, since_wall_ms: 7 })
}

/// Tries to place a new job on the node and to run it to completion. Returns whether the node
/// accepted the job. Asserts that `check_accepts_work`, `Node::accepts_work` and the placement's
/// result agree.
fn try_running_job(cluster: &mut TestCluster, node: NodeId) -> bool {
    let node_state = &cluster.state.nodes[node];
    let now_ms = cluster.state.now_ms();
    let time_limit_ms = None;
    let fit_result = check_accepts_work(node_state, now_ms, time_limit_ms);
    assert_eq!(fit_result.is_ok(), node_state.accepts_work(now_ms));
    assert!(fit_result.is_ok() || fit_result == Err(Unfit::Setup), "{fit_result:?}");
    let job = cluster.submit(single_task_job());
    let assignment = AssignmentChoice { node, group_index: 0, gpus: whole_gpus([]) };
    let placement =
        Placement { job, tasks: vec![TaskRange::one(0)], assignments: vec![assignment] };
    let placement_result = cluster.try_place(placement);
    assert_eq!(placement_result.is_ok(), fit_result.is_ok());
    if let Ok(allocation) = placement_result {
        cluster.run_to_end(node, allocation, yard_common::ExitCause::Exited(0));
    }
    assert_eq!(cluster.state.check(), []);
    fit_result.is_ok()
}

#[test]
fn a_node_accepts_work_only_after_the_current_setup_of_its_pool() {
    let mut cluster = TestCluster::new();
    let node_a = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let node_b = cluster.join_node("b", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, TaskRange::one(0), &[node_b]);
    assert!(try_running_job(&mut cluster, node_a));
    let first_setup_id = set_setup(&mut cluster, setup_with_script("one"));
    assert!(!try_running_job(&mut cluster, node_a), "even before the node receives the setup");
    assert!(cluster.state.allocations.contains(allocation), "the running attempt continues");
    for stage in [SetupStage::Running, SetupStage::Failed, SetupStage::Refused] {
        update_inventory(&mut cluster, node_a, |inventory| {
            inventory.setup = setup_report(first_setup_id, stage)
        });
        assert!(!try_running_job(&mut cluster, node_a), "{stage:?}");
    }
    update_inventory(&mut cluster, node_a, |inventory| {
        inventory.setup = setup_report(first_setup_id, SetupStage::Done)
    });
    assert!(try_running_job(&mut cluster, node_a) && !try_running_job(&mut cluster, node_b));
    // Setting the same setup keeps its id. A different setup raises the id's revision number.
    assert_eq!(set_setup(&mut cluster, setup_with_script("one")), first_setup_id);
    assert!(try_running_job(&mut cluster, node_a));
    let second_setup_id = set_setup(&mut cluster, setup_with_script("two"));
    assert_eq!(second_setup_id.revision, 2);
    assert!(!try_running_job(&mut cluster, node_a));
    update_inventory(&mut cluster, node_a, |inventory| {
        inventory.setup = setup_report(first_setup_id, SetupStage::Done)
    });
    assert!(!try_running_job(&mut cluster, node_a), "the report is for the previous setup");
    update_inventory(&mut cluster, node_a, |inventory| {
        inventory.setup = setup_report(second_setup_id, SetupStage::Done)
    });
    assert!(try_running_job(&mut cluster, node_a));
    // After a reboot, the setup must run again.
    let new_boot_id = BootId::from_u128(99);
    update_inventory(&mut cluster, node_a, |inventory| {
        inventory.boot_id = new_boot_id;
        inventory.setup = None;
    });
    assert!(!try_running_job(&mut cluster, node_a));
    let id_after_removal = set_setup(&mut cluster, None);
    assert_eq!((id_after_removal.revision, id_after_removal.has_setup()), (3, false));
    assert!(try_running_job(&mut cluster, node_a) && try_running_job(&mut cluster, node_b));
    // A report for the first revision does not count when the same script is set again.
    update_inventory(&mut cluster, node_a, |inventory| {
        inventory.setup = setup_report(first_setup_id, SetupStage::Done)
    });
    set_setup(&mut cluster, setup_with_script("one"));
    assert!(!try_running_job(&mut cluster, node_a));
}

#[test]
fn a_new_node_needs_the_setup_of_its_own_pool_only() {
    let mut cluster = TestCluster::new();
    let node_a = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let add_pool = ConfigCommand::AddPool("other".into(), PoolConfig::default());
    let Reply::Created(Object::Pool(other_pool)) =
        cluster.apply_ok(cluster.admin_actor(), Command::Config(add_pool))
    else {
        panic!("the reply names the new pool");
    };
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Config(ConfigCommand::SetPoolSetup(other_pool, setup_with_script("one"))),
    );
    assert!(try_running_job(&mut cluster, node_a));
    set_setup(&mut cluster, setup_with_script("two"));
    let node_b = cluster.join_node("b", NODE_CPU_COUNT, NO_GPUS);
    assert!(!try_running_job(&mut cluster, node_b));
}

/// The node's setup report decides whether the setup blocks the node, as in the tests above. The
/// health condition only describes the setup's status.
#[test]
fn a_health_condition_of_the_kind_setup_does_not_block_a_node() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    update_inventory(&mut cluster, node, |inventory| {
        let kind = ConditionKind::Setup;
        let reason = "an earlier setup is still running".to_string();
        let persists_until_reboot = false;
        inventory.conditions = vec![Condition {
            kind,
            device_index: None,
            since_wall_ms: 1,
            reason,
            persists_until_reboot,
        }];
    });
    assert!(!cluster.state.nodes[node].is_unhealthy && try_running_job(&mut cluster, node));
}

#[test]
fn a_blank_setup_script_is_refused() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let pool = cluster.pool;
    let rejection = cluster.apply_refused(
        admin,
        Command::Config(ConfigCommand::SetPoolSetup(pool, setup_with_script(" "))),
    );
    assert!(rejection.to_string().contains("setup.command"), "{rejection}");
    assert_eq!(cluster.state.pools[pool].setup_id, SetupId::default());
}
