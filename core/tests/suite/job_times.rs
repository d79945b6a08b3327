//! A job's time limit can be changed, and its earliest start time follows the wall clock.

use crate::support::*;
use yard_common::id::{FeatureLevel, LogIndex, TaskRange};
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::CompiledJob;

/// The only task of a job that is not an array.
const ONLY_TASK: TaskRange = TaskRange { first: 0, len: 1 };

#[test]
fn a_new_time_limit_is_sent_to_the_nodes_that_enforce_it() {
    for level in [feature::replay::INITIAL, FEATURE_LEVEL_MAX] {
        let mut cluster = TestCluster::at_level(level);
        let cpu_count = 4;
        let node = cluster.join_node("a", cpu_count, &[]);
        let job = cluster.submit(CompiledJob { time_limit_ms: Some(50_000), ..single_task_job() });
        let allocation = cluster.place(job, ONLY_TASK, &[node]);
        let started_task_count = 1;
        cluster.report_started(node, allocation, started_task_count);
        let generation_and_limit = |cluster: &TestCluster| {
            let desired_set = cluster.state.desired_set(node).unwrap();
            (desired_set.fence.generation, desired_set.assignments[0].time_limit_ms)
        };
        let (old_generation, old_limit_ms) = generation_and_limit(&cluster);
        let adjustment = JobAdjustment { time_limit_ms: Some(90_000), ..JobAdjustment::default() };
        cluster.apply_job_command(JobCommand::Adjust { job, adjustment });
        let (new_generation, new_limit_ms) = generation_and_limit(&cluster);
        assert_eq!((old_limit_ms, new_limit_ms), (Some(50_000), Some(90_000)));
        // A log of the first release is replayed without a new desired set.
        assert_eq!(new_generation > old_generation, level != feature::replay::INITIAL);
    }
}

/// Whether a new leader queues a job whose start time was reached during an hour without a leader.
/// Only the wall clock advances in that hour; the cluster time does not.
fn is_queued_after_outage(level: FeatureLevel) -> bool {
    let mut cluster = TestCluster::at_level(level);
    let due_wall_ms = cluster.state.clock.wall_ms + 3_600_000;
    let job =
        cluster.submit(CompiledJob { not_before_wall_ms: Some(due_wall_ms), ..single_task_job() });
    // Task 0 is blocked until its start time.
    assert_eq!(cluster.task_states(job), "0:Blocked");
    cluster.leader.term += 1;
    let stamp = Stamp { cluster_ms: cluster.state.now_ms(), wall_ms: due_wall_ms };
    let envelope =
        Envelope { actor: Actor::Leader, leader: cluster.leader, stamp, request_id: None };
    let index = LogIndex(cluster.state.applied_index.0 + 1);
    let leader_started = Command::Cluster(ClusterCommand::LeaderStarted);
    assert!(cluster.state.apply(index, &envelope, &leader_started).reply.is_ok());
    assert_eq!(cluster.state.check(), []);
    cluster.task_states(job) == "0:Queued"
}

#[test]
fn a_start_time_follows_the_wall_clock_across_an_outage() {
    assert!(is_queued_after_outage(FEATURE_LEVEL_MAX));
    assert!(
        !is_queued_after_outage(feature::replay::INITIAL),
        "at this level, the job keeps waiting"
    );
}
