//! Nodes with incidents: gangs use them last, and a restarted gang replaces a node that has caused
//! repeated hangs.

use crate::node_failures::schedule;
use crate::support::watchdog::*;
use crate::support::*;
use proptest::prelude::*;
use yard_common::ExitCause;
use yard_common::id::*;
use yard_core::job::GangSizing;
use yard_core::watchdog::{Conclusion, Diagnosis, ErrorKind};

const CPU_COUNT: u64 = 4;
/// The training steps at which a gang hangs.
const FIRST_HANG_STEP: u64 = 10;
const SECOND_HANG_STEP: u64 = 20;

fn cluster_of(node_count: usize) -> (TestCluster, Vec<NodeId>) {
    let mut cluster = TestCluster::new();
    let join = |index| cluster.join_node(&format!("n{index}"), CPU_COUNT, &[]);
    let nodes = (0..node_count).map(join).collect();
    (cluster, nodes)
}

/// Schedules and starts the one waiting gang. Returns its allocation and its nodes in rank order.
fn start_gang(cluster: &mut TestCluster) -> (AllocationId, Vec<NodeId>) {
    let [(allocation, _)] = schedule(cluster)[..] else { panic!("expected one attempt") };
    cluster.start_all_ranks(allocation);
    (allocation, cluster.gang_nodes(allocation))
}

/// Gives `node` one more incident, with a gang that also runs on `other_node`.
fn add_incident(cluster: &mut TestCluster, node: NodeId, other_node: NodeId) {
    let job = cluster.submit(with_auto_resume(gang_of(2, CPU_COUNT)));
    let allocation = cluster.place(job, TaskRange::one(0), &[node, other_node]);
    cluster.start_all_ranks(allocation);
    cluster.end_all_ranks(allocation, ExitCause::Exited(1));
    cluster.conclude(job, allocation, error_at(ErrorKind::Gpu, /* step */ 1, node));
    cluster.cancel(job, None);
}

#[test]
fn a_gang_gets_the_nodes_with_the_fewest_incidents() {
    for (gang_size, expected_indexes) in [(2, &[2, 3][..]), (3, &[1, 2, 3]), (4, &[0, 1, 2, 3])] {
        let (mut cluster, nodes) = cluster_of(4);
        for index in [0, 0, 1] {
            add_incident(&mut cluster, nodes[index], nodes[3]);
        }
        cluster.submit(gang_of(gang_size, CPU_COUNT));
        let (_, mut gang) = start_gang(&mut cluster);
        gang.sort_unstable();
        assert_eq!(gang, expected_indexes.iter().map(|index| nodes[*index]).collect::<Vec<_>>());
    }
}

#[test]
fn a_single_node_job_without_auto_resume_ignores_incidents() {
    let (mut cluster, nodes) = cluster_of(2);
    add_incident(&mut cluster, nodes[0], nodes[1]);
    cluster.submit(single_task_job());
    assert_eq!(schedule(&mut cluster)[0].1, nodes[0]);
}

#[test]
fn a_gang_replaces_a_node_after_its_second_hang_if_another_node_is_free() {
    for (node_count, is_replaced) in [(3, true), (2, false)] {
        let (mut cluster, _) = cluster_of(node_count);
        cluster.submit(with_auto_resume(gang_of(2, CPU_COUNT)));
        let (first, first_nodes) = start_gang(&mut cluster);
        cluster.hang_and_stop_for_restart(first, FIRST_HANG_STEP, first_nodes[1]);
        let (second, second_nodes) = start_gang(&mut cluster);
        assert_eq!(second_nodes, first_nodes);
        cluster.hang_and_stop_for_restart(second, SECOND_HANG_STEP, first_nodes[1]);
        let (_, third_nodes) = start_gang(&mut cluster);
        assert_eq!(third_nodes[0], first_nodes[0]);
        assert_eq!(third_nodes[1] != first_nodes[1], is_replaced);
    }
}

#[test]
fn a_spare_replaces_a_node_after_its_first_hang() {
    let (mut cluster, _) = cluster_of(3);
    // The node count includes the spare.
    let mut compiled = with_auto_resume(gang_of(3, CPU_COUNT));
    compiled.sizing = Some(GangSizing { spare_count: 1, ..GangSizing::default() });
    cluster.submit(compiled);
    let (first, first_nodes) = start_gang(&mut cluster);
    let spare = cluster.state.allocations[first].spares()[0].node;
    cluster.hang_and_stop_for_restart(first, FIRST_HANG_STEP, first_nodes[1]);
    assert_eq!(start_gang(&mut cluster).1, [first_nodes[0], spare]);
}

/// Fails a running gang with a timeout at `step`. `named_node` is the node of the culprit, if any.
fn time_out(cluster: &mut TestCluster, id: AllocationId, step: u64, named_node: Option<NodeId>) {
    let job = cluster.state.allocations[id].job;
    cluster.end_all_ranks(id, ExitCause::Exited(1));
    let (kind, culprit) = (ErrorKind::CollectiveTimeout, named_node.map(culprit_on));
    let diagnosis = Diagnosis { kind, step: Some(step), culprit, ..Diagnosis::UNKNOWN };
    cluster.conclude(job, id, Conclusion::Diagnosed(diagnosis));
}

#[test]
fn an_error_counts_as_repeated_only_after_the_gang_has_tried_free_nodes() {
    let (mut cluster, _) = cluster_of(4);
    let job = cluster.submit(with_auto_resume(gang_of(2, CPU_COUNT)));
    let gangs = [(); 3].map(|()| {
        let (allocation, nodes) = start_gang(&mut cluster);
        time_out(&mut cluster, allocation, /* step */ 5, None);
        nodes
    });
    assert!(gangs[0] == gangs[1] && gangs[2].iter().all(|node| !gangs[0].contains(node)));
    assert_eq!(cluster.task_states(job), "0:Failed");
}

proptest! {
    /// Every attempt on one bad node fails, and names no culprit or any rank of the gang.
    #[test]
    fn a_gang_that_keeps_failing_leaves_the_bad_node(
        gang_size in 2..10usize,
        free_count in 1..3usize,
        bad_index in 0..10usize,
        named_ranks in prop::collection::vec(prop::option::of(0..10usize), 40),
    ) {
        let (mut cluster, nodes) = cluster_of(gang_size + free_count);
        cluster.submit(with_auto_resume(gang_of(gang_size as u32, CPU_COUNT)));
        let mut has_left = false;
        for (step, named_rank) in (0..).step_by(10).zip(named_ranks) {
            let (allocation, gang) = start_gang(&mut cluster);
            has_left = !gang.contains(&nodes[bad_index % gang_size]);
            if has_left {
                break;
            }
            let named_node = named_rank.map(|rank| gang[rank % gang_size]);
            time_out(&mut cluster, allocation, step, named_node);
        }
        prop_assert!(has_left);
    }
}
