//! When a gang has succeeded: exit code 0 counts only if the cluster did not interrupt the work.
//!
//! Under `SuccessRule::FirstRank`, the exit of rank 0 decides the result. Rank 0 runs on
//! `first_node`.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::*;
use yard_core::agent::ReportKind;
use yard_core::feature;
use yard_core::job::Decides;

const DONE: ExitCause = ExitCause::Exited(0);
/// The last feature level before `RESULTS`, which introduced the stricter rules for success.
const LEVEL_BEFORE_RESULTS: FeatureLevel = feature::IMAGES;

/// Starts a gang on two nodes of a new cluster.
fn running(level: FeatureLevel, success_rule: Decides) -> (Lab, [NodeId; 2], JobId, AllocationId) {
    let mut cluster = Lab::at_level(level);
    let nodes = ["a", "b"].map(|name| cluster.join(name, 4, &[]));
    let mut compiled = gang(2, 4);
    compiled.decides = success_rule;
    let job = cluster.submit(compiled);
    let allocation = cluster.place(job, TaskRange::one(0), &nodes);
    nodes.iter().for_each(|node| drop(cluster.report(*node, allocation, ReportKind::Ready)));
    nodes.iter().for_each(|node| cluster.start(*node, allocation, 1));
    (cluster, nodes, job, allocation)
}

fn cause(cluster: &Lab, job: JobId) -> Option<ExitCause> {
    cluster.state.jobs[job].tasks.get(0).and_then(|status| status.cause)
}

#[test]
fn a_stop_that_reached_a_worker_overrides_exit_code_0_of_the_chief_in_either_order() {
    let lease_expired = ExitCause::Lost(LostReason::LeaseExpired);
    for stop_cause in
        [ExitCause::Drained, ExitCause::PlannedEvent, ExitCause::TimedOut, lease_expired]
    {
        for first_node_exits_first in [true, false] {
            let (mut cluster, [first_node, other_node], job, allocation) =
                running(feature::RESULTS, Decides::FirstRank);
            let mut exits = [(first_node, DONE), (other_node, stop_cause)];
            if !first_node_exits_first {
                exits.reverse();
            }
            exits.into_iter().for_each(|(node, exit)| cluster.exit(node, allocation, exit));
            assert_eq!(
                cause(&cluster, job),
                Some(stop_cause),
                "rank 0 first: {first_node_exits_first}"
            );
        }
    }
}

#[test]
fn a_worker_that_is_lost_without_an_exit_may_have_stopped_the_chief() {
    let (mut cluster, [first_node, other_node], job, allocation) =
        running(feature::RESULTS, Decides::FirstRank);
    cluster.exit(first_node, allocation, DONE);
    cluster.lose(other_node);
    assert_eq!(cause(&cluster, job), Some(ExitCause::NodeLost));
    assert_eq!(cluster.states(job), "0:Queued");
}

#[test]
fn workers_that_exit_because_the_chief_is_done_do_not_change_its_success() {
    // For ranks that it stopped, an agent reports the cause of the stop: here, the exit of rank 0.
    for exit in [DONE, ExitCause::Exited(1), ExitCause::Signaled(6)] {
        for first_node_exits_first in [true, false] {
            let (mut cluster, [first_node, other_node], job, allocation) =
                running(feature::RESULTS, Decides::FirstRank);
            let mut exits = [(first_node, DONE), (other_node, exit)];
            if !first_node_exits_first {
                exits.reverse();
            }
            exits.into_iter().for_each(|(node, exit)| cluster.exit(node, allocation, exit));
            assert_eq!(
                cluster.states(job),
                "0:Succeeded",
                "{exit}, rank 0 first: {first_node_exits_first}"
            );
        }
    }
}

#[test]
fn losing_a_node_whose_ranks_have_succeeded_does_not_stop_the_others() {
    let (mut cluster, [slow_node, finished_node], job, allocation) =
        running(feature::RESULTS, Decides::EveryRank);
    cluster.exit(finished_node, allocation, DONE);
    cluster.lose(finished_node);
    assert_eq!(cluster.states(job), "0:Running");
    cluster.exit(slow_node, allocation, DONE);
    assert_eq!(cluster.states(job), "0:Succeeded");
}

#[test]
fn below_the_feature_level_coordinators_decide_as_the_previous_version_does() {
    let (mut cluster, [first_node, other_node], job, allocation) =
        running(LEVEL_BEFORE_RESULTS, Decides::FirstRank);
    cluster.exit(other_node, allocation, ExitCause::Drained);
    cluster.exit(first_node, allocation, DONE);
    assert_eq!(cluster.states(job), "0:Succeeded");
    let (mut cluster, [_, finished_node], job, allocation) =
        running(LEVEL_BEFORE_RESULTS, Decides::EveryRank);
    cluster.exit(finished_node, allocation, DONE);
    cluster.lose(finished_node);
    assert_eq!(cluster.states(job), "0:Stopping");
}
