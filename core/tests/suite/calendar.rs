//! Time limits that change, and dates, told as stories.

use crate::support::*;
use yard_common::id::{FeatureLevel, LogIndex, TaskRange};
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::JobPlan;

const ALL: TaskRange = TaskRange { first: 0, len: 1 };

#[test]
fn a_new_time_limit_reaches_the_nodes_that_keep_it() {
    for level in [feature::INITIAL, FEATURE_LEVEL_MAX] {
        let mut lab = Lab::at_level(level);
        let node = lab.join("a", 4, &[]);
        let job = lab.submit(JobPlan { time_limit_ms: Some(50_000), ..single() });
        let allocation = lab.place(job, ALL, &[node]);
        lab.start(node, allocation, 1);
        let told = |lab: &Lab| {
            let desired = lab.state.desired(node).unwrap();
            (desired.fence.generation, desired.assignments[0].time_limit_ms)
        };
        let before = told(&lab);
        let change = Adjust { time_limit_ms: Some(90_000), ..Adjust::default() };
        lab.job(JobCommand::Adjust { job, change });
        let after = told(&lab);
        match level {
            // Members of before make no new set of it.
            feature::INITIAL => assert_eq!((before.1, before), (None, after)),
            _ => {
                assert_eq!((before.1, after.1), (Some(50_000), Some(90_000)));
                assert!(after.0 > before.0);
            }
        }
    }
}

/// A job is due in an hour. Nobody leads meanwhile, and the cluster's time stands still for all of
/// that time: whether the job starts with the next leader.
fn starts_by_the_calendar(level: FeatureLevel) -> bool {
    let mut lab = Lab::at_level(level);
    let late_ms = lab.state.clock.wall_ms + 3_600_000;
    let job = lab.submit(JobPlan { not_before_wall_ms: Some(late_ms), ..single() });
    assert_eq!(lab.states(job), "0:Blocked");
    lab.leader.term += 1;
    let stamp = Stamp { cluster_ms: lab.state.now_ms(), wall_ms: late_ms };
    let envelope = Envelope { actor: Actor::Leader, leader: lab.leader, stamp, request: None };
    let index = LogIndex(lab.state.applied.0 + 1);
    let started = Command::Cluster(Cluster::LeaderStarted);
    assert!(lab.state.apply(index, &envelope, &started).reply.is_ok());
    assert_eq!(lab.state.check(), []);
    lab.states(job) == "0:Queued"
}

#[test]
fn a_date_follows_the_calendar_however_long_nobody_led() {
    assert!(starts_by_the_calendar(FEATURE_LEVEL_MAX));
    assert!(!starts_by_the_calendar(feature::INITIAL), "members of before wait on");
}
