//! The rules for a gang's success: exit code 0 counts only if the cluster did not interrupt the
//! gang.
//!
//! Under `SuccessRule::FirstRank`, the exit of rank 0 decides the result. Rank 0 runs on
//! `first_node`.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::*;
use yard_core::agent::ReportKind;
use yard_core::feature;
use yard_core::job::SuccessRule;

const EXIT_SUCCESS: ExitCause = ExitCause::Exited(0);
/// The last feature level before `RESULTS`, which introduced the stricter rules for success.
const LEVEL_BEFORE_RESULTS: FeatureLevel = feature::replay::IMAGES;

/// Starts a gang on two nodes of a new cluster.
fn start_gang(
    level: FeatureLevel,
    success_rule: SuccessRule,
) -> (TestCluster, [NodeId; 2], JobId, AllocationId) {
    let mut cluster = TestCluster::at_level(level);
    let nodes = ["a", "b"].map(|name| cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS));
    let mut compiled = gang_of(/* node_count */ 2, /* cpu_count */ 4);
    compiled.success_rule = success_rule;
    let job = cluster.submit(compiled);
    let allocation = cluster.place(job, TaskRange::one(0), &nodes);
    nodes.iter().for_each(|node| drop(cluster.report(*node, allocation, ReportKind::Ready)));
    nodes.iter().for_each(|node| cluster.report_started(*node, allocation, ONE_TASK));
    (cluster, nodes, job, allocation)
}

fn task_exit_cause(cluster: &TestCluster, job: JobId) -> Option<ExitCause> {
    cluster.state.jobs[job].tasks.get(0).and_then(|status| status.cause)
}

#[test]
fn a_stop_of_another_rank_overrides_exit_code_0_of_the_first_rank_in_either_order() {
    let lease_expired = ExitCause::Lost(LostReason::LeaseExpired);
    for stop_cause in
        [ExitCause::Drained, ExitCause::PlannedEvent, ExitCause::TimedOut, lease_expired]
    {
        for first_node_exits_first in [true, false] {
            let (mut cluster, [first_node, other_node], job, allocation) =
                start_gang(feature::replay::RESULTS, SuccessRule::FirstRank);
            let mut exits = [(first_node, EXIT_SUCCESS), (other_node, stop_cause)];
            if !first_node_exits_first {
                exits.reverse();
            }
            exits
                .into_iter()
                .for_each(|(node, exit_cause)| cluster.report_exited(node, allocation, exit_cause));
            assert_eq!(
                task_exit_cause(&cluster, job),
                Some(stop_cause),
                "rank 0 first: {first_node_exits_first}"
            );
        }
    }
}

#[test]
fn losing_a_node_before_its_exit_overrides_exit_code_0_of_the_first_rank() {
    let (mut cluster, [first_node, other_node], job, allocation) =
        start_gang(feature::replay::RESULTS, SuccessRule::FirstRank);
    cluster.report_exited(first_node, allocation, EXIT_SUCCESS);
    cluster.mark_lost(other_node);
    assert_eq!(task_exit_cause(&cluster, job), Some(ExitCause::NodeLost));
    assert_eq!(cluster.task_states(job), "0:Queued");
}

#[test]
fn ranks_that_exit_because_the_first_rank_has_finished_do_not_change_its_success() {
    // The other node reports `exit_cause`. If its agent stopped the ranks, that is the cause of the
    // stop: the successful exit of rank 0. If the ranks failed before they were stopped, it is
    // their own exit status.
    for exit_cause in [EXIT_SUCCESS, ExitCause::Exited(1), ExitCause::Signaled(6)] {
        for first_node_exits_first in [true, false] {
            let (mut cluster, [first_node, other_node], job, allocation) =
                start_gang(feature::replay::RESULTS, SuccessRule::FirstRank);
            let mut exits = [(first_node, EXIT_SUCCESS), (other_node, exit_cause)];
            if !first_node_exits_first {
                exits.reverse();
            }
            exits
                .into_iter()
                .for_each(|(node, exit_cause)| cluster.report_exited(node, allocation, exit_cause));
            assert_eq!(
                cluster.task_states(job),
                "0:Succeeded",
                "{exit_cause}, rank 0 first: {first_node_exits_first}"
            );
        }
    }
}

#[test]
fn losing_a_node_whose_ranks_have_succeeded_does_not_stop_the_others() {
    let (mut cluster, [slow_node, finished_node], job, allocation) =
        start_gang(feature::replay::RESULTS, SuccessRule::EveryRank);
    cluster.report_exited(finished_node, allocation, EXIT_SUCCESS);
    cluster.mark_lost(finished_node);
    assert_eq!(cluster.task_states(job), "0:Running");
    cluster.report_exited(slow_node, allocation, EXIT_SUCCESS);
    assert_eq!(cluster.task_states(job), "0:Succeeded");
}

#[test]
fn older_feature_levels_keep_the_older_success_rules() {
    let (mut cluster, [first_node, other_node], job, allocation) =
        start_gang(LEVEL_BEFORE_RESULTS, SuccessRule::FirstRank);
    cluster.report_exited(other_node, allocation, ExitCause::Drained);
    cluster.report_exited(first_node, allocation, EXIT_SUCCESS);
    assert_eq!(cluster.task_states(job), "0:Succeeded");
    let (mut cluster, [_, finished_node], job, allocation) =
        start_gang(LEVEL_BEFORE_RESULTS, SuccessRule::EveryRank);
    cluster.report_exited(finished_node, allocation, EXIT_SUCCESS);
    cluster.mark_lost(finished_node);
    assert_eq!(cluster.task_states(job), "0:Stopping");
}
