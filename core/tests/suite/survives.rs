//! Regression tests for log entries that once would have crashed every coordinator.

use crate::support::*;
use yard_common::id::*;
use yard_common::limits::NODE_BYTES_MAX;
use yard_common::{Bytes, ExitCause};
use yard_core::agent::{ChainLink, Exit, ReportKind};
use yard_core::command::*;

/// Reports a changed inventory as the node's agent.
fn update_inventory(lab: &mut Lab, node: NodeId, change: impl Fn(&mut Inventory)) {
    let mut inventory = (*lab.state.nodes[node].facts).clone();
    change(&mut inventory);
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
}

#[test]
fn a_disk_that_shrinks_below_its_allocations_blocks_only_jobs_that_need_disk() {
    for level in 0..=FEATURE_LEVEL_MAX.0 {
        let mut lab = Lab::at_level(FeatureLevel(level));
        let node = lab.join("n1", 4, &[]);
        let mut disk_heavy = single();
        disk_heavy.shape.groups[0].disk = Bytes(60 * GIB);
        let first = lab.submit(disk_heavy.clone());
        let second = lab.submit(disk_heavy);
        let disk_allocation = lab.place(first, TaskRange::one(0), &[node]);
        update_inventory(&mut lab, node, |inventory| inventory.amounts.disk_bytes = 30 * GIB);
        let ordinary = lab.submit(single());
        let ordinary_allocation = lab.place(ordinary, TaskRange::one(0), &[node]);
        let share = ShareChoice { node, group: 0, gpus: devices([]) };
        let tasks = vec![TaskRange::one(0)];
        let refused = lab.try_place(Placement { job: second, tasks, shares: vec![share] });
        assert!(refused.unwrap_err().to_string().contains("free disk"));
        lab.run_to_end(node, ordinary_allocation, ExitCause::Exited(0));
        lab.run_to_end(node, disk_allocation, ExitCause::Exited(0));
        assert!(lab.state.nodes[node].is_idle());
    }
}

#[test]
fn a_job_may_get_fewer_tasks_while_its_tasks_are_hashed() {
    let mut lab = Lab::new();
    let node = lab.join("n1", 4, &[]);
    let first = lab.submit(array(100));
    // Unblock every second task of the dependent array. That creates many task ranges, which are
    // hashed a few at a time.
    for task in (0..100).step_by(2) {
        let allocation = lab.place(first, TaskRange::one(task), &[node]);
        lab.run_to_end(node, allocation, ExitCause::Exited(0));
    }
    let mut plan = array(100);
    plan.after.each = vec![first];
    for round in 0..10 {
        let dependent = lab.submit(plan.clone());
        lab.wait(round % 7);
        let new = Box::new(lab.submission(array(3)));
        lab.job(JobCommand::Replace { job: dependent, revision: 0, new });
        (0..10).for_each(|_| lab.wait(1));
    }
}

#[test]
fn a_node_cannot_start_or_finish_tasks_that_were_recalled_from_it() {
    let mut lab = Lab::new();
    let a = lab.join("a", 4, &[]);
    let b = lab.join("b", 4, &[]);
    let job = lab.submit(array(4));
    let chain = lab.place(job, TaskRange { first: 0, len: 4 }, &[a]);
    lab.start(a, chain, 1);
    let tail = lab.state.allocations[chain].chain.slice(1, 4);
    lab.report(a, chain, ReportKind::Recalled(tail.clone()));
    lab.place(job, TaskRange::one(1), &[b]);
    let before = lab.states(job);
    lab.report(a, chain, ReportKind::Started(tail.clone()));
    let exit = |link: &ChainLink| Exit {
        link: *link,
        cause: ExitCause::Exited(0),
        status: None,
        rank: None,
    };
    let whole = lab.state.allocations[chain].chain.0.iter().map(exit).collect();
    lab.report(a, chain, ReportKind::Exited(whole));
    assert_eq!(lab.states(job), before);
    lab.exit(a, chain, ExitCause::Exited(0));
    lab.report(a, chain, ReportKind::Exited(tail.0.iter().map(exit).collect()));
    assert_eq!(lab.states(job), "0:Succeeded 1:Preparing 2-3:Queued");
}

#[test]
fn a_placement_that_would_overflow_the_disk_total_is_refused() {
    let mut lab = Lab::new();
    lab.audit = false;
    let names = (0..1_200).map(|index| format!("n{index}"));
    let nodes: Vec<_> = names.map(|name| lab.join(&name, 1, &[])).collect();
    for node in &nodes {
        update_inventory(&mut lab, *node, |inventory| {
            inventory.amounts.disk_bytes = NODE_BYTES_MAX
        });
    }
    let mut plan = gang(600, 1);
    plan.shape.exclusive = true;
    let first = lab.submit(plan.clone());
    let second = lab.submit(plan);
    lab.place(first, TaskRange::one(0), &nodes[..600]);
    let share = |node: &NodeId| ShareChoice { node: *node, group: 0, gpus: devices([]) };
    let shares = nodes[600..].iter().map(share).collect();
    let placement = Placement { job: second, tasks: vec![TaskRange::one(0)], shares };
    let refused = lab.try_place(placement).unwrap_err().to_string();
    assert!(refused.contains("would overflow"), "{refused}");
    assert!(lab.state.check().is_empty());
}
