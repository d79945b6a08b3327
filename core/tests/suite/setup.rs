//! The setup of a pool, a script that each of its nodes runs before it accepts jobs: how it is
//! changed, and what nodes must report.

use crate::support::*;
use yard_common::condition::ConditionKind;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::fit::{Unfit, open};

fn setup(script: &str) -> Option<Setup> {
    Some(Setup { command: script.into(), variables: Vec::new(), timeout_ms: 60_000 })
}

fn set_setup(cluster: &mut Lab, setup: Option<Setup>) -> SetupId {
    let pool = cluster.pool;
    cluster.ok(cluster.user(), Command::Holder(Holder::SetSetup(pool, setup)));
    cluster.state.pools[pool].setup_id
}

fn update_inventory(cluster: &mut Lab, node: NodeId, change: impl FnOnce(&mut Inventory)) {
    let mut inventory = (*cluster.state.nodes[node].facts).clone();
    change(&mut inventory);
    cluster.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
}

fn report(id: SetupId, stage: SetupStage) -> Option<SetupReport> {
    Some(SetupReport { id, stage, since_wall_ms: 7 })
}

/// Whether the node accepts work. Asserts that the fit check, the node's record and a real
/// placement agree. If the job is placed, it runs to its end.
fn is_open(cluster: &mut Lab, node: NodeId) -> bool {
    let record = &cluster.state.nodes[node];
    let now_ms = cluster.state.now_ms();
    let fit = open(record, now_ms, None);
    assert_eq!(fit.is_ok(), record.takes_work(now_ms));
    assert!(fit.is_ok() || fit == Err(Unfit::Setup), "{fit:?}");
    let job = cluster.submit(single());
    let assignment = ShareChoice { node, group: 0, gpus: devices([]) };
    let placement = Placement { job, tasks: vec![TaskRange::one(0)], shares: vec![assignment] };
    let placement_result = cluster.try_place(placement);
    assert_eq!(placement_result.is_ok(), fit.is_ok());
    if let Ok(allocation) = placement_result {
        cluster.run_to_end(node, allocation, yard_common::ExitCause::Exited(0));
    }
    assert_eq!(cluster.state.check(), []);
    fit.is_ok()
}

#[test]
fn a_node_takes_work_only_after_the_current_setup_of_its_pool() {
    let mut cluster = Lab::new();
    let node_a = cluster.join("a", 4, &[]);
    let node_b = cluster.join("b", 4, &[]);
    let job = cluster.submit(single());
    let allocation = cluster.place(job, TaskRange::one(0), &[node_b]);
    assert!(is_open(&mut cluster, node_a));
    let first_setup_id = set_setup(&mut cluster, setup("one"));
    assert!(!is_open(&mut cluster, node_a), "even before the node receives the setup");
    assert!(cluster.state.allocations.contains(allocation), "the running attempt continues");
    for stage in [SetupStage::Running, SetupStage::Failed, SetupStage::Refused] {
        update_inventory(&mut cluster, node_a, |inventory| {
            inventory.setup = report(first_setup_id, stage)
        });
        assert!(!is_open(&mut cluster, node_a), "{stage:?}");
    }
    update_inventory(&mut cluster, node_a, |inventory| {
        inventory.setup = report(first_setup_id, SetupStage::Done)
    });
    assert!(is_open(&mut cluster, node_a) && !is_open(&mut cluster, node_b));
    // Setting the same setup keeps the revision; a different one raises it.
    assert_eq!(set_setup(&mut cluster, setup("one")), first_setup_id);
    assert!(is_open(&mut cluster, node_a));
    let second_setup_id = set_setup(&mut cluster, setup("two"));
    assert_eq!(second_setup_id.revision, 2);
    assert!(!is_open(&mut cluster, node_a));
    update_inventory(&mut cluster, node_a, |inventory| {
        inventory.setup = report(first_setup_id, SetupStage::Done)
    });
    assert!(!is_open(&mut cluster, node_a), "the report is for the previous setup");
    update_inventory(&mut cluster, node_a, |inventory| {
        inventory.setup = report(second_setup_id, SetupStage::Done)
    });
    assert!(is_open(&mut cluster, node_a));
    // After a reboot, the setup must run again.
    let new_boot_id = inventory("x", 4, &[], 99).boot;
    update_inventory(&mut cluster, node_a, |inventory| {
        inventory.boot = new_boot_id;
        inventory.setup = None;
    });
    assert!(!is_open(&mut cluster, node_a));
    let no_setup_id = set_setup(&mut cluster, None);
    assert_eq!((no_setup_id.revision, no_setup_id.is_some()), (3, false));
    assert!(is_open(&mut cluster, node_a) && is_open(&mut cluster, node_b));
    // A report for the first revision does not count when the same command is set again.
    update_inventory(&mut cluster, node_a, |inventory| {
        inventory.setup = report(first_setup_id, SetupStage::Done)
    });
    set_setup(&mut cluster, setup("one"));
    assert!(!is_open(&mut cluster, node_a));
}

#[test]
fn a_new_node_needs_the_setup_of_its_own_pool_only() {
    let mut cluster = Lab::new();
    let node_a = cluster.join("a", 4, &[]);
    let add_pool = Holder::AddPool("other".into(), PoolChange::default());
    let Reply::Made(Object::Pool(other_pool)) =
        cluster.ok(cluster.user(), Command::Holder(add_pool))
    else {
        panic!("the reply names the new pool");
    };
    cluster.ok(cluster.user(), Command::Holder(Holder::SetSetup(other_pool, setup("one"))));
    assert!(is_open(&mut cluster, node_a));
    set_setup(&mut cluster, setup("two"));
    let node_b = cluster.join("b", 4, &[]);
    assert!(!is_open(&mut cluster, node_b));
}

#[test]
fn a_setup_condition_alone_does_not_block_a_node() {
    let mut cluster = Lab::new();
    let node = cluster.join("a", 4, &[]);
    update_inventory(&mut cluster, node, |inventory| {
        let kind = ConditionKind::Setup;
        let reason = "an old one runs".to_string();
        let persists_until_reboot = false;
        inventory.conditions = vec![Condition {
            kind,
            device: None,
            since_wall_ms: 1,
            why: reason,
            until_boot: persists_until_reboot,
        }];
    });
    assert!(!cluster.state.nodes[node].unwell && is_open(&mut cluster, node));
}

#[test]
fn a_blank_setup_command_is_refused() {
    let mut cluster = Lab::new();
    let admin = cluster.user();
    let pool = cluster.pool;
    let rejection = cluster.refused(admin, Command::Holder(Holder::SetSetup(pool, setup(" "))));
    assert!(rejection.to_string().contains("setup.command"), "{rejection}");
    assert_eq!(cluster.state.pools[pool].setup_id, SetupId::default());
}
