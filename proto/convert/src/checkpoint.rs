//! Checkpoints of tasks, for API messages and launch specs.

use crate::ToProto;
use crate::task::TaskIndices;
use yard_common::id::TaskIndex;
use yard_core::command::capability;
use yard_core::launch::LaunchSpec;
use yard_core::state::{Allocation, Job, State};
use yard_proto::v1;

/// The most checkpoints that are scanned for a job's summary. The summary's scan of the job's tasks
/// has the same limit.
const SCANNED_CHECKPOINTS_MAX: usize = yard_common::limits::SUMMARY_TASK_RANGES_MAX;

/// Returns the last checkpoint that a task reported. `task` is the task's position in the job.
#[must_use]
pub fn task_checkpoint(job: &Job, task: TaskIndex) -> Option<v1::Checkpoint> {
    job.checkpoint_of(task).map(|checkpoint| v1::Checkpoint {
        task_index: TaskIndices::for_job(&job.compiled).to_user_index(task),
        attempt: checkpoint.attempt.0,
        uri: checkpoint.uri.to_string(),
        step: checkpoint.step,
        reported: Some(checkpoint.committed_at.to_proto()),
        is_snapshot: job.compiled.has_snapshots(),
    })
}

/// Returns the most recent checkpoint of a job. To limit the cost, considers only the first
/// `SCANNED_CHECKPOINTS_MAX` tasks that have a checkpoint.
pub(super) fn latest_checkpoint(job: &Job) -> Option<v1::Checkpoint> {
    let checkpoints = job.checkpoints.as_ref()?.iter().take(SCANNED_CHECKPOINTS_MAX);
    let (task, _) = checkpoints.max_by_key(|(_, checkpoint)| checkpoint.committed_at.cluster_ms)?;
    task_checkpoint(job, *task)
}

/// Completes a launch spec's settings for checkpoints and for the experiment tracker, with data
/// from the state.
pub(super) fn with_checkpoint_and_tracker(
    mut launch: LaunchSpec,
    state: &State,
    job: &Job,
    allocation: &Allocation,
) -> LaunchSpec {
    /// How many characters of the cluster id identify the cluster in an experiment tracker.
    const CLUSTER_ID_PREFIX_CHARS: usize = 12;

    if let Some((tracker, cluster_id)) = launch.tracker.as_mut().zip(state.cluster) {
        tracker.cluster = cluster_id.to_string().chars().take(CLUSTER_ID_PREFIX_CHARS).collect();
    }
    let Some(settings) = &mut launch.checkpoint else { return launch };
    settings.are_reports_accepted = job.compiled.checkpoint.is_some();
    // The remaining settings do not apply to managed checkpoints. Their nodes share no directory,
    // and ask a coordinator which checkpoint to resume from.
    if settings.managed.is_some() {
        return launch;
    }
    let mut required_capabilities =
        job.compiled.shape.selector.required_capabilities.iter().flatten();
    settings.has_task_directories =
        required_capabilities.any(|name| **name == *capability::CHECKPOINT_DIR_PER_TASK);
    settings.should_check_dir_is_shared = allocation.assignments.len() > 1;
    // Tasks that report checkpoints are never chained, so the chain's first task is its only one.
    let last_checkpoint =
        allocation.chain.tasks().next().and_then(|(task, _)| job.checkpoint_of(task));
    let checkpointed_or_submitted_at =
        last_checkpoint.map_or(job.submitted_at, |checkpoint| checkpoint.committed_at);
    // The first incarnation has the number 1. Each later incarnation is numbered with the Unix time
    // of its restore, in seconds.
    let restored_at_s = u64::from(state.incarnation.0);
    let was_cluster_restored = restored_at_s > 1;
    // After a restore, the state may lack the latest checkpoint, until the task reports another
    // one.
    let has_no_report_since_restore = checkpointed_or_submitted_at.wall_ms / 1_000 <= restored_at_s;
    settings.is_after_cluster_restore = was_cluster_restored && has_no_report_since_restore;
    if let Some(checkpoint) = last_checkpoint {
        settings.last_checkpoint = Some((checkpoint.uri.clone(), checkpoint.step));
        settings.previous_checkpoint = checkpoint.fallback.clone();
        settings.reporting_node = checkpoint.node.map(|id| crate::node_name(state, id).into());
    }
    launch
}
