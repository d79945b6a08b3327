//! Regression tests for commands that, in earlier versions, crashed every coordinator that applied
//! them.

use crate::support::*;
use yard_common::id::*;
use yard_common::limits::NODE_CAPACITY_BYTES_MAX;
use yard_common::{Bytes, ExitCause};
use yard_core::agent::{ChainLink, Exit, ReportKind};
use yard_core::command::*;

/// Reports a changed inventory as the node's agent.
fn update_inventory(cluster: &mut TestCluster, node: NodeId, change: impl Fn(&mut Inventory)) {
    let mut inventory = (*cluster.state.nodes[node].inventory).clone();
    change(&mut inventory);
    cluster.apply_ok(
        Actor::Node(node),
        Command::Node(NodeCommand::UpdateInventory { node, inventory }),
    );
}

#[test]
fn a_disk_that_shrinks_below_its_allocations_blocks_only_jobs_that_need_disk() {
    for level in 0..=FEATURE_LEVEL_MAX.0 {
        let mut cluster = TestCluster::at_level(FeatureLevel(level));
        let node = cluster.join_node("n1", 4, &[]);
        let mut compiled = single_task_job();
        compiled.shape.groups[0].disk = Bytes(60 * GIB);
        let first_job = cluster.submit(compiled.clone());
        let second_job = cluster.submit(compiled);
        let disk_allocation = cluster.place(first_job, TaskRange::one(0), &[node]);
        update_inventory(&mut cluster, node, |inventory| inventory.amounts.disk_bytes = 30 * GIB);
        let ordinary_job = cluster.submit(single_task_job());
        let ordinary_allocation = cluster.place(ordinary_job, TaskRange::one(0), &[node]);
        let assignment = AssignmentChoice { node, group_index: 0, gpus: whole_gpus([]) };
        let tasks = vec![TaskRange::one(0)];
        let placement_result =
            cluster.try_place(Placement { job: second_job, tasks, assignments: vec![assignment] });
        assert!(placement_result.unwrap_err().to_string().contains("free disk"));
        cluster.run_to_end(node, ordinary_allocation, ExitCause::Exited(0));
        cluster.run_to_end(node, disk_allocation, ExitCause::Exited(0));
        assert!(cluster.state.nodes[node].is_idle());
    }
}

/// The rolling digest hashes a few records of the state with each command, for the consistency
/// check.
#[test]
fn an_array_can_shrink_while_the_rolling_digest_scans_its_tasks() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("n1", 4, &[]);
    let dependency = cluster.submit(array_of(100));
    // Finish every second task, which unblocks the same tasks of the dependent arrays below. That
    // creates many task ranges, which the digest hashes a few at a time.
    for task in (0..100).step_by(2) {
        let allocation = cluster.place(dependency, TaskRange::one(task), &[node]);
        cluster.run_to_end(node, allocation, ExitCause::Exited(0));
    }
    let mut compiled = array_of(100);
    compiled.dependencies.per_index = vec![dependency];
    // Repeat with varying timing, so that an array is replaced while the digest is partway through
    // it.
    for round in 0..10 {
        let dependent = cluster.submit(compiled.clone());
        cluster.advance_time(round % 7);
        let replacement = Box::new(cluster.submission(array_of(3)));
        cluster.apply_job_command(JobCommand::Replace { job: dependent, revision: 0, replacement });
        (0..10).for_each(|_| cluster.advance_time(1));
    }
}

/// A task is *recalled* when its node reports that the task will never start there. A recalled task
/// returns to the queue.
#[test]
fn a_node_cannot_start_or_finish_tasks_that_were_recalled_from_it() {
    let mut cluster = TestCluster::new();
    let node_a = cluster.join_node("a", 4, &[]);
    let node_b = cluster.join_node("b", 4, &[]);
    let job = cluster.submit(array_of(4));
    let allocation = cluster.place(job, TaskRange { first: 0, len: 4 }, &[node_a]);
    cluster.report_started(node_a, allocation, ONE_TASK);
    let recalled_tasks = cluster.state.allocations[allocation].chain.slice(1, 4);
    cluster.report(node_a, allocation, ReportKind::Recalled(recalled_tasks.clone()));
    cluster.place(job, TaskRange::one(1), &[node_b]);
    let states_before = cluster.task_states(job);
    cluster.report(node_a, allocation, ReportKind::Started(recalled_tasks.clone()));
    let to_exit = |link: &ChainLink| Exit {
        link: *link,
        cause: ExitCause::Exited(0),
        actual_status: None,
        rank: None,
    };
    // A single exit covers all four tasks. It is ignored, because three of them were recalled.
    let all_exits = cluster.state.allocations[allocation].chain.0.iter().map(to_exit).collect();
    cluster.report(node_a, allocation, ReportKind::Exited(all_exits));
    assert_eq!(cluster.task_states(job), states_before);
    cluster.report_exited(node_a, allocation, ExitCause::Exited(0));
    cluster.report(
        node_a,
        allocation,
        ReportKind::Exited(recalled_tasks.0.iter().map(to_exit).collect()),
    );
    assert_eq!(cluster.task_states(job), "0:Succeeded 1:Preparing 2-3:Queued");
}

#[test]
fn a_placement_that_would_overflow_the_disk_total_is_refused() {
    let mut cluster = TestCluster::new();
    // Checking the whole state after each command is too slow with this many nodes.
    cluster.should_check_invariants = false;
    let names = (0..1_200).map(|index| format!("n{index}"));
    let nodes: Vec<_> = names.map(|name| cluster.join_node(&name, 1, &[])).collect();
    for node in &nodes {
        update_inventory(&mut cluster, *node, |inventory| {
            inventory.amounts.disk_bytes = NODE_CAPACITY_BYTES_MAX
        });
    }
    let mut compiled = gang_of(600, 1);
    compiled.shape.is_exclusive = true;
    let first_job = cluster.submit(compiled.clone());
    let second_job = cluster.submit(compiled);
    cluster.place(first_job, TaskRange::one(0), &nodes[..600]);
    let assignment_on =
        |node: &NodeId| AssignmentChoice { node: *node, group_index: 0, gpus: whole_gpus([]) };
    let assignments = nodes[600..].iter().map(assignment_on).collect();
    let placement = Placement { job: second_job, tasks: vec![TaskRange::one(0)], assignments };
    let message = cluster.try_place(placement).unwrap_err().to_string();
    assert!(message.contains("would overflow"), "{message}");
    assert!(cluster.state.check().is_empty());
}
