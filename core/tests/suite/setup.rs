//! The setup of a pool: how it is changed, and what nodes must report before they take work.

use crate::support::*;
use yard_common::condition::ConditionKind;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::fit::{Unfit, open};

fn setup(command: &str) -> Option<Setup> {
    Some(Setup { command: command.into(), variables: Vec::new(), timeout_ms: 60_000 })
}

fn set_setup(lab: &mut Lab, setup: Option<Setup>) -> SetupId {
    let pool = lab.pool;
    lab.ok(lab.user(), Command::Holder(Holder::SetSetup(pool, setup)));
    lab.state.pools[pool].setup_id
}

fn update_inventory(lab: &mut Lab, node: NodeId, change: impl FnOnce(&mut Inventory)) {
    let mut inventory = (*lab.state.nodes[node].facts).clone();
    change(&mut inventory);
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
}

fn report(id: SetupId, stage: SetupStage) -> Option<SetupReport> {
    Some(SetupReport { id, stage, since_wall_ms: 7 })
}

/// Whether the node takes work. Asserts that `open`, `takes_work` and a placement agree.
fn is_open(lab: &mut Lab, node: NodeId) -> bool {
    let record = &lab.state.nodes[node];
    let now_ms = lab.state.now_ms();
    let fit = open(record, now_ms, None);
    assert_eq!(fit.is_ok(), record.takes_work(now_ms));
    assert!(fit.is_ok() || fit == Err(Unfit::Setup), "{fit:?}");
    let job = lab.submit(single());
    let share = ShareChoice { node, group: 0, gpus: devices([]) };
    let placement = Placement { job, tasks: vec![TaskRange::one(0)], shares: vec![share] };
    let placed = lab.try_place(placement);
    assert_eq!(placed.is_ok(), fit.is_ok());
    if let Ok(allocation) = placed {
        lab.run_to_end(node, allocation, yard_common::ExitCause::Exited(0));
    }
    assert_eq!(lab.state.check(), []);
    fit.is_ok()
}

#[test]
fn a_node_takes_work_only_after_the_current_setup_of_its_pool() {
    let mut lab = Lab::new();
    let a = lab.join("a", 4, &[]);
    let b = lab.join("b", 4, &[]);
    let job = lab.submit(single());
    let allocation = lab.place(job, TaskRange::one(0), &[b]);
    assert!(is_open(&mut lab, a));
    let first = set_setup(&mut lab, setup("one"));
    assert!(!is_open(&mut lab, a), "closed even before the node receives the setup");
    assert!(lab.state.allocations.contains(allocation), "the running attempt continues");
    for stage in [SetupStage::Running, SetupStage::Failed, SetupStage::Refused] {
        update_inventory(&mut lab, a, |facts| facts.setup = report(first, stage));
        assert!(!is_open(&mut lab, a), "{stage:?}");
    }
    update_inventory(&mut lab, a, |facts| facts.setup = report(first, SetupStage::Done));
    assert!(is_open(&mut lab, a) && !is_open(&mut lab, b));
    // Setting the same setup keeps the revision; a different one raises it.
    assert_eq!(set_setup(&mut lab, setup("one")), first);
    assert!(is_open(&mut lab, a));
    let second = set_setup(&mut lab, setup("two"));
    assert_eq!(second.revision, 2);
    assert!(!is_open(&mut lab, a));
    update_inventory(&mut lab, a, |facts| facts.setup = report(first, SetupStage::Done));
    assert!(!is_open(&mut lab, a), "the report is for the previous setup");
    update_inventory(&mut lab, a, |facts| facts.setup = report(second, SetupStage::Done));
    assert!(is_open(&mut lab, a));
    // After a reboot, the setup must run again.
    let boot = inventory("x", 4, &[], 99).boot;
    update_inventory(&mut lab, a, |facts| (facts.boot, facts.setup) = (boot, None));
    assert!(!is_open(&mut lab, a));
    let none = set_setup(&mut lab, None);
    assert_eq!((none.revision, none.is_some()), (3, false));
    assert!(is_open(&mut lab, a) && is_open(&mut lab, b));
    // A report for the first revision does not count when the same command is set again.
    update_inventory(&mut lab, a, |facts| facts.setup = report(first, SetupStage::Done));
    set_setup(&mut lab, setup("one"));
    assert!(!is_open(&mut lab, a));
}

#[test]
fn a_new_node_needs_the_setup_of_its_own_pool_only() {
    let mut lab = Lab::new();
    let a = lab.join("a", 4, &[]);
    let other = Holder::AddPool("other".into(), PoolChange::default());
    let Reply::Made(Object::Pool(other)) = lab.ok(lab.user(), Command::Holder(other)) else {
        panic!("a pool is made");
    };
    lab.ok(lab.user(), Command::Holder(Holder::SetSetup(other, setup("one"))));
    assert!(is_open(&mut lab, a));
    set_setup(&mut lab, setup("two"));
    let b = lab.join("b", 4, &[]);
    assert!(!is_open(&mut lab, b));
}

#[test]
fn a_setup_condition_alone_does_not_block_a_node() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    update_inventory(&mut lab, node, |facts| {
        let kind = ConditionKind::Setup;
        let why = "an old one runs".to_string();
        let until_boot = false;
        facts.conditions =
            vec![Condition { kind, device: None, since_wall_ms: 1, why, until_boot }];
    });
    assert!(!lab.state.nodes[node].unwell && is_open(&mut lab, node));
}

#[test]
fn a_blank_setup_command_is_refused() {
    let mut lab = Lab::new();
    let user = lab.user();
    let pool = lab.pool;
    let refused = lab.refused(user, Command::Holder(Holder::SetSetup(pool, setup(" "))));
    assert!(refused.to_string().contains("setup.command"), "{refused}");
    assert_eq!(lab.state.pools[pool].setup_id, SetupId::default());
}
