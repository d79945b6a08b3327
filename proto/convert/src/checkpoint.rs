//! The last checkpoints of tasks.

use crate::ToProto;
use crate::task::TaskIndices;
use yard_common::id::TaskIndex;
use yard_common::limits::SUMMARY_RUNS_MAX;
use yard_core::command::capability;
use yard_core::launch::LaunchSpec;
use yard_core::state::{Allocation, Job, Share, State};
use yard_proto::v1;

/// The last checkpoint that a task reported.
#[must_use]
pub fn task_checkpoint(job: &Job, task: TaskIndex) -> Option<v1::Checkpoint> {
    job.checkpoint_of(task).map(|last| v1::Checkpoint {
        task_index: TaskIndices::of(&job.plan).shown_one(task),
        attempt: last.attempt.0,
        uri: last.uri.to_string(),
        step: last.step,
        reported: Some(last.at.to_proto()),
    })
}

/// The latest of a job, of the first `SUMMARY_RUNS_MAX` tasks that have one.
pub(super) fn latest(job: &Job) -> Option<v1::Checkpoint> {
    let all = job.checkpoints.as_ref()?.iter().take(SUMMARY_RUNS_MAX);
    let (task, _) = all.max_by_key(|(_, last)| last.at.cluster_ms)?;
    task_checkpoint(job, *task)
}

/// Adds what the state knows of an attempt's checkpoints and tracker to its launch spec.
pub(super) fn with_state(
    mut launch: LaunchSpec,
    state: &State,
    job: &Job,
    allocation: &Allocation,
) -> LaunchSpec {
    if let Some((tracker, cluster)) = launch.tracker.as_mut().zip(state.cluster) {
        tracker.cluster = cluster.to_string().chars().take(12).collect();
    }
    let Some(own) = &mut launch.checkpoint else { return launch };
    own.reports = job.plan.checkpoint.is_some();
    let mut needs = job.plan.shape.place.needs.iter().flatten();
    own.per_task = needs.any(|name| **name == *capability::CHECKPOINT_TASKS);
    let can_check = |share: &Share| {
        let node = state.nodes.get(share.node);
        node.is_some_and(|node| node.facts.can(capability::CHECKPOINT_RESUME))
    };
    own.checks_sharing = allocation.shares.len() > 1 && allocation.shares.iter().all(can_check);
    // Tasks that report checkpoints form no chains.
    let last = allocation.chain.tasks().next().and_then(|(task, _)| job.checkpoint_of(task));
    // The number of an incarnation is the second of its restore.
    let known_at = last.map_or(job.submitted, |last| last.at);
    let restored_s = u64::from(state.incarnation.0);
    own.restored = restored_s > 1 && known_at.wall_ms / 1_000 <= restored_s;
    if let Some(last) = last {
        own.resume = Some((last.uri.clone(), last.step));
        own.previous = last.previous.clone();
        own.reported_by = last.node.map(|id| crate::node_name(state, id).into());
    }
    launch
}
