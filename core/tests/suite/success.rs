//! When a gang has succeeded: exit code 0 counts only if the cluster did not interrupt the work.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::*;
use yard_core::agent::ReportKind;
use yard_core::feature;
use yard_core::job::Decides;

const DONE: ExitCause = ExitCause::Exited(0);

/// A gang that runs on two nodes.
fn running(level: FeatureLevel, decides: Decides) -> (Lab, [NodeId; 2], JobId, AllocationId) {
    let mut lab = Lab::at_level(level);
    let nodes = ["a", "b"].map(|name| lab.join(name, 4, &[]));
    let mut plan = gang(2, 4);
    plan.decides = decides;
    let job = lab.submit(plan);
    let id = lab.place(job, TaskRange::one(0), &nodes);
    nodes.iter().for_each(|node| drop(lab.report(*node, id, ReportKind::Ready)));
    nodes.iter().for_each(|node| lab.start(*node, id, 1));
    (lab, nodes, job, id)
}

fn cause(lab: &Lab, job: JobId) -> Option<ExitCause> {
    lab.state.jobs[job].tasks.get(0).and_then(|status| status.cause)
}

#[test]
fn a_stop_that_reached_a_worker_overrides_exit_code_0_of_the_chief_in_either_order() {
    let fenced = ExitCause::Lost(LostReason::LeaseExpired);
    for stop in [ExitCause::Drained, ExitCause::PlannedEvent, ExitCause::TimedOut, fenced] {
        for chief_first in [true, false] {
            let (mut lab, [chief, worker], job, id) = running(feature::RESULTS, Decides::FirstRank);
            let mut exits = [(chief, DONE), (worker, stop)];
            exits.rotate_left(usize::from(!chief_first));
            exits.into_iter().for_each(|(node, exit)| lab.exit(node, id, exit));
            assert_eq!(cause(&lab, job), Some(stop), "chief first: {chief_first}");
        }
    }
}

#[test]
fn a_worker_that_is_lost_without_an_exit_may_have_stopped_the_chief() {
    let (mut lab, [chief, worker], job, id) = running(feature::RESULTS, Decides::FirstRank);
    lab.exit(chief, id, DONE);
    lab.lose(worker);
    assert_eq!(cause(&lab, job), Some(ExitCause::NodeLost));
    assert_eq!(lab.states(job), "0:Queued");
}

#[test]
fn workers_that_exit_because_the_chief_is_done_do_not_change_its_success() {
    // An agent reports the cause of the stop, here the chief's exit, for ranks that it stopped.
    for exit in [DONE, ExitCause::Exited(1), ExitCause::Signaled(6)] {
        for chief_first in [true, false] {
            let (mut lab, [chief, worker], job, id) = running(feature::RESULTS, Decides::FirstRank);
            let mut exits = [(chief, DONE), (worker, exit)];
            exits.rotate_left(usize::from(!chief_first));
            exits.into_iter().for_each(|(node, exit)| lab.exit(node, id, exit));
            assert_eq!(lab.states(job), "0:Succeeded", "{exit}, chief first: {chief_first}");
        }
    }
}

#[test]
fn losing_a_node_whose_ranks_have_succeeded_does_not_stop_the_others() {
    let (mut lab, [slow, finished], job, id) = running(feature::RESULTS, Decides::EveryRank);
    lab.exit(finished, id, DONE);
    lab.lose(finished);
    assert_eq!(lab.states(job), "0:Running");
    lab.exit(slow, id, DONE);
    assert_eq!(lab.states(job), "0:Succeeded");
}

#[test]
fn below_the_feature_level_coordinators_decide_as_the_previous_version_does() {
    let (mut lab, [chief, worker], job, id) = running(feature::IMAGES, Decides::FirstRank);
    lab.exit(worker, id, ExitCause::Drained);
    lab.exit(chief, id, DONE);
    assert_eq!(lab.states(job), "0:Succeeded");
    let (mut lab, [_, finished], job, id) = running(feature::IMAGES, Decides::EveryRank);
    lab.exit(finished, id, DONE);
    lab.lose(finished);
    assert_eq!(lab.states(job), "0:Stopping");
}
