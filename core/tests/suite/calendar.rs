//! Changes of time limits, and start times that follow the wall clock.

use crate::support::*;
use yard_common::id::{FeatureLevel, LogIndex, TaskRange};
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::JobPlan;

const FIRST_TASK: TaskRange = TaskRange { first: 0, len: 1 };

#[test]
fn a_new_time_limit_is_sent_to_the_nodes_that_enforce_it() {
    for level in [feature::INITIAL, FEATURE_LEVEL_MAX] {
        let mut lab = Lab::at_level(level);
        let node = lab.join("a", 4, &[]);
        let job = lab.submit(JobPlan { time_limit_ms: Some(50_000), ..single() });
        let allocation = lab.place(job, FIRST_TASK, &[node]);
        lab.start(node, allocation, 1);
        let generation_and_limit = |lab: &Lab| {
            let desired = lab.state.desired(node).unwrap();
            (desired.fence.generation, desired.assignments[0].time_limit_ms)
        };
        let before = generation_and_limit(&lab);
        let change = Adjust { time_limit_ms: Some(90_000), ..Adjust::default() };
        lab.job(JobCommand::Adjust { job, change });
        let after = generation_and_limit(&lab);
        match level {
            // At the initial feature level, the desired set does not change.
            feature::INITIAL => assert_eq!((before.1, before), (None, after)),
            _ => {
                assert_eq!((before.1, after.1), (Some(50_000), Some(90_000)));
                assert!(after.0 > before.0);
            }
        }
    }
}

/// Whether the next leader queues a job that became due during an hour without a leader. The
/// cluster time does not advance in that hour.
fn is_queued_after_outage(level: FeatureLevel) -> bool {
    let mut lab = Lab::at_level(level);
    let due_wall_ms = lab.state.clock.wall_ms + 3_600_000;
    let job = lab.submit(JobPlan { not_before_wall_ms: Some(due_wall_ms), ..single() });
    assert_eq!(lab.states(job), "0:Blocked");
    lab.leader.term += 1;
    let stamp = Stamp { cluster_ms: lab.state.now_ms(), wall_ms: due_wall_ms };
    let envelope = Envelope { actor: Actor::Leader, leader: lab.leader, stamp, request: None };
    let index = LogIndex(lab.state.applied.0 + 1);
    let started = Command::Cluster(Cluster::LeaderStarted);
    assert!(lab.state.apply(index, &envelope, &started).reply.is_ok());
    assert_eq!(lab.state.check(), []);
    lab.states(job) == "0:Queued"
}

#[test]
fn a_start_time_follows_the_wall_clock_across_an_outage() {
    assert!(is_queued_after_outage(FEATURE_LEVEL_MAX));
    assert!(!is_queued_after_outage(feature::INITIAL), "the initial level keeps waiting");
}
