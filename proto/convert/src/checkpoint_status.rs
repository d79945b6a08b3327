//! The status of a task's managed checkpoints, for API messages.
//!
//! **Invariant:** no message has the hash of an archive, which grants access to its files.

use crate::limits::{SUMMARY_NODES_MAX, SUMMARY_TASK_RANGES_MAX};
use crate::task::TaskIndices;
use crate::{ToProto, node_name};
use std::collections::BTreeSet;
use yard_common::id::{JobId, NodeId, TaskId, TaskIndex};
use yard_core::checkpoints::{
    CheckpointProblem, CheckpointWarning, DurableStorage, ManagedCheckpoint, Part, SkipReason,
    TaskCheckpoints,
};
use yard_core::state::{Job, State};
use yard_proto::v1;

/// The managed checkpoints of a task; `None` if the job does not use them. `task` is the task's
/// position in the job, not the index that users see.
#[must_use]
pub fn task_checkpoint_status(
    state: &State,
    (id, job): (JobId, &Job),
    task: TaskIndex,
) -> Option<v1::CheckpointStatus> {
    let status = job.tasks.get(task).filter(|_| job.compiled.has_managed_checkpoints())?;
    let no_record = TaskCheckpoints::default();
    let record = state.checkpoints.tasks.get(&TaskId { job: id, index: task });
    let record = record.unwrap_or(&no_record);
    let checkpoints = record.checkpoints.iter();
    let mut message = v1::CheckpointStatus {
        task_index: TaskIndices::for_job(&job.compiled).to_user_index(task),
        checkpoints: checkpoints.map(|checkpoint| stored_checkpoint(state, checkpoint)).collect(),
        resume_step: record.best_available(state).and_then(ManagedCheckpoint::step),
        warnings: warnings(state, record, is_finished(job, task)),
        has_snapshots: job.compiled.has_snapshots(),
        ..v1::CheckpointStatus::default()
    };
    message.set_task_state(status.phase.state().into());
    Some(message)
}

/// The managed checkpoints of a job's most relevant task: one with a warning, or else the one with
/// the latest checkpoint. To limit the cost, considers only the first tasks of a large array.
#[must_use]
pub fn job_checkpoint_status(
    state: &State,
    (id, job): (JobId, &Job),
) -> Option<v1::CheckpointStatus> {
    let mut warned_task_count = 0;
    let records = state.checkpoints.tasks_of_job(id).take(SUMMARY_TASK_RANGES_MAX);
    let ranked_tasks = records.map(|(task, record)| {
        let has_warnings = !warnings(state, record, is_finished(job, task.index)).is_empty();
        warned_task_count += u32::from(has_warnings);
        let reports = record.checkpoints.iter().filter_map(|checkpoint| checkpoint.report.as_ref());
        (has_warnings, reports.map(|report| report.wall_ms).max(), task.index)
    });
    let task = ranked_tasks.max().map_or(job.tasks.range().first, |(_, _, task)| task);
    let status = task_checkpoint_status(state, (id, job), task)?;
    let warned_task_count = if job.compiled.array.is_some() { warned_task_count } else { 0 };
    Some(v1::CheckpointStatus { warned_task_count, ..status })
}

/// The jobs that would lose a needed checkpoint if `node` were lost. A task needs its newest safe
/// checkpoint, any newer one, and any that an attempt skipped because no copy was reachable.
#[must_use]
pub fn jobs_with_checkpoint_only_on(state: &State, node: NodeId) -> BTreeSet<JobId> {
    let is_only_on_node = |part: &Part| {
        part.durable.is_none()
            && part.holders.contains(&node)
            && part.reachable_holders(state).all(|holder| holder == node)
    };
    let is_at_risk = |record: &TaskCheckpoints| {
        let safe_number = record.newest_safe().map(|checkpoint| checkpoint.number);
        record.checkpoints.iter().any(|checkpoint| {
            let is_needed = checkpoint.was_bypassed || Some(checkpoint.number) >= safe_number;
            is_needed && checkpoint.is_complete && checkpoint.parts.iter().any(is_only_on_node)
        })
    };
    let catalog = &state.checkpoints;
    let tasks = catalog.tasks_of_node(node);
    let tasks_at_risk = tasks.filter(|task| catalog.tasks.get(task).is_some_and(is_at_risk));
    tasks_at_risk.map(|task| task.job).collect()
}

fn is_finished(job: &Job, task: TaskIndex) -> bool {
    job.tasks.get(task).is_some_and(|status| status.phase.state().is_terminal())
}

fn stored_checkpoint(state: &State, checkpoint: &ManagedCheckpoint) -> v1::StoredCheckpoint {
    let parts = || checkpoint.parts_with_files();
    let holders: BTreeSet<NodeId> =
        parts().flat_map(|part| part.reachable_holders(state)).collect();
    let sizes = parts().filter_map(|part| Some(part.archive.as_ref()?.total_bytes()));
    let storage = if !checkpoint.is_durable() {
        v1::CheckpointStorage::Unspecified
    } else if parts().any(|part| part.durable == Some(DurableStorage::Bucket)) {
        v1::CheckpointStorage::Bucket
    } else {
        v1::CheckpointStorage::Coordinators
    };
    let facts = checkpoint.snapshot_facts().filter(|_| checkpoint.is_complete);
    let evidence = facts.map(|facts| facts.evidence.to_proto()).unwrap_or_default();
    let resume_check = facts.and_then(|it| Some(it.resume_check?.to_proto())).unwrap_or_default();
    v1::StoredCheckpoint {
        attempt: checkpoint.attempt.0,
        path: checkpoint.report.as_ref().map(|report| report.path.to_string()).unwrap_or_default(),
        evidence: evidence.into(),
        resume_check: resume_check.into(),
        step: checkpoint.step(),
        is_safe: checkpoint.is_safe,
        size_bytes: sizes.fold(0, u64::saturating_add),
        nodes: holders.iter().take(SUMMARY_NODES_MAX).map(|node| node_name(state, *node)).collect(),
        node_count: holders.len() as u32,
        storage: storage.into(),
    }
}

/// The warnings of a task. A step that is lost or unreachable gets only one warning about that.
fn warnings(
    state: &State,
    record: &TaskCheckpoints,
    is_task_finished: bool,
) -> Vec<v1::CheckpointWarning> {
    use v1::CheckpointProblem::{Lost, NotCopied, Unreachable};
    let mut warnings = Vec::from_iter(record.warning.as_ref().map(recorded_warning));
    let skipped = skipped_step(record);
    let unreadable_safe = record.newest_safe().filter(|newest| !newest.is_available(state));
    let unreadable_steps = [
        (Lost, record.lost_step),
        (Unreachable, unreadable_safe.and_then(ManagedCheckpoint::step)),
        (Unreachable, skipped.map(|(step, _)| step)),
    ];
    for (problem, step) in unreadable_steps.into_iter().filter(|(_, step)| step.is_some()) {
        let is_listed = |warning: &v1::CheckpointWarning| {
            warning.step == step && matches!(warning.problem(), Lost | Unreachable)
        };
        if !warnings.iter().any(is_listed) {
            warnings.push(warning_without_cause(problem, step));
        }
    }
    if let Some((step, fallback)) = skipped
        && let Some(warning) = warnings.iter_mut().rfind(|warning| warning.step == Some(step))
    {
        warning.fallback = Some(fallback);
    }
    warnings.extend(resume_warnings(record));
    warnings.extend(crate::checkpoint_size::size_warnings(state, record));
    if let Some(newest) = record.checkpoints.first()
        && is_task_finished
        && !newest.is_safe
        && warnings.is_empty()
    {
        warnings.push(warning_without_cause(NotCopied, newest.step()));
    }
    warnings
}

/// The warnings about checkpoints that can be read, but that an attempt did not or would not use.
fn resume_warnings(record: &TaskCheckpoints) -> impl Iterator<Item = v1::CheckpointWarning> {
    let complete = record.checkpoints.iter().filter(|checkpoint| checkpoint.is_complete);
    let warning_for = |(index, checkpoint): (usize, &ManagedCheckpoint)| {
        let is_newest = index == 0;
        if checkpoint.is_partial() {
            let problem = v1::CheckpointProblem::Partial;
            return is_newest.then(|| warning_without_cause(problem, checkpoint.step()));
        }
        // A newer checkpoint shows that a single failure had another cause.
        let has_failed = is_newest && checkpoint.load_failure_count.is_some()
            || checkpoint.skip_reason() == Some(SkipReason::FailsToLoad);
        has_failed.then(|| v1::CheckpointWarning {
            fallback: start_of_attempt(record),
            ..warning_without_cause(v1::CheckpointProblem::FailsToLoad, checkpoint.step())
        })
    };
    let mut skipped: Vec<_> = complete.enumerate().filter_map(warning_for).collect();
    skipped.dedup();
    let abandoned = record.start_over.map(|start_over| {
        let step = record.checkpoint(start_over.number).and_then(ManagedCheckpoint::step);
        v1::CheckpointWarning {
            fallback: Some(v1::CheckpointFallback { attempt: start_over.attempt.0, step: None }),
            ..warning_without_cause(v1::CheckpointProblem::StartedOver, step)
        }
    });
    skipped.into_iter().chain(abandoned)
}

/// The step that the current attempt could not resume from, and where the attempt started instead.
/// `None` if it skipped no step, or once the checkpoint that it did resume from has been dropped.
fn skipped_step(record: &TaskCheckpoints) -> Option<(u64, v1::CheckpointFallback)> {
    record.attempt.as_ref()?.unavailable_step.zip(start_of_attempt(record))
}

/// Where the current attempt started; `None` once that checkpoint has been dropped.
fn start_of_attempt(record: &TaskCheckpoints) -> Option<v1::CheckpointFallback> {
    let attempt = record.attempt.as_ref()?;
    let resumed_step = match attempt.resume_number {
        Some(number) => record.checkpoint(number)?.step(),
        None => None,
    };
    Some(v1::CheckpointFallback { attempt: attempt.number.0, step: resumed_step })
}

fn recorded_warning(warning: &CheckpointWarning) -> v1::CheckpointWarning {
    use v1::CheckpointProblem as Problem;
    let (problem, cause) = match &warning.problem {
        CheckpointProblem::CaptureFailed(cause) => (Problem::CaptureFailed, &**cause),
        CheckpointProblem::UploadFailed(cause) => (Problem::UploadFailed, &**cause),
        CheckpointProblem::CopyLost(cause) => (Problem::CopyLost, &**cause),
        CheckpointProblem::Lost => (Problem::Lost, ""),
        CheckpointProblem::KeepsBeingReplaced => (Problem::KeepsBeingReplaced, ""),
        CheckpointProblem::RankFilesMissing => (Problem::RankFilesMissing, ""),
    };
    v1::CheckpointWarning { cause: cause.into(), ..warning_without_cause(problem, warning.step) }
}

fn warning_without_cause(
    problem: v1::CheckpointProblem,
    step: Option<u64>,
) -> v1::CheckpointWarning {
    v1::CheckpointWarning { problem: problem.into(), step, ..v1::CheckpointWarning::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{AllocationId, AttemptNumber};
    use yard_core::checkpoints::{Archive, CurrentAttempt, ReportedCheckpoint};

    /// A safe checkpoint of two parts, 7 bytes each, whose only holder is not a reachable node.
    fn checkpoint(step: u64, durable: Option<DurableStorage>) -> ManagedCheckpoint {
        let part = Part {
            origin: NodeId(1),
            archive: Some(Archive { size_bytes: 7, entry_count: 1, ..Archive::EMPTY }),
            holders: vec![NodeId(1)],
            replica_target: None,
            skips_replica: false,
            replica_due_at_ms: None,
            late_replica_count: None,
            durable,
        };
        let report = ReportedCheckpoint {
            path: "s".into(),
            step,
            reporter: NodeId(1),
            wall_ms: 0,
            absent_positions: BTreeSet::new(),
            snapshot: None,
        };
        ManagedCheckpoint {
            number: step,
            attempt: AttemptNumber(1),
            report: Some(report),
            parts: vec![part.clone(), part],
            is_complete: true,
            is_safe: true,
            has_failed_upload: false,
            was_bypassed: false,
            is_after_exit: false,
            load_failure_count: None,
            copy_duration_ms: None,
        }
    }

    /// Attempt 2, which resumes from the checkpoint with this number.
    fn attempt_from(number: u64) -> CurrentAttempt {
        CurrentAttempt {
            allocation: AllocationId(1),
            number: AttemptNumber(2),
            nodes: Vec::new(),
            resume_number: Some(number),
            unavailable_step: None,
            latest_report: None,
            is_capture_due: false,
            exited_positions: BTreeSet::new(),
            has_new_files: false,
            announced_status: yard_core::checkpoints::SaveStatus::RanksRunning,
            source_number: None,
            snapshot_rounds: None,
            kept_steps: None,
        }
    }

    #[test]
    fn each_checkpoint_that_failed_to_load_is_named_with_the_start_of_the_attempt() {
        for (failure_counts, resumed_step, expected_steps) in [
            ([Some(1), None, None], 3, &[3][..]),
            ([Some(2), Some(2), None], 1, &[3, 2]),
            ([None, Some(1), None], 2, &[]),
        ] {
            let with_count = |(step, load_failure_count)| ManagedCheckpoint {
                load_failure_count,
                ..checkpoint(step, Some(DurableStorage::Bucket))
            };
            let record = TaskCheckpoints {
                checkpoints: [3, 2, 1].into_iter().zip(failure_counts).map(with_count).collect(),
                attempt: Some(attempt_from(resumed_step)),
                ..TaskCheckpoints::default()
            };
            let warning_for = |step: &u64| v1::CheckpointWarning {
                fallback: Some(v1::CheckpointFallback { attempt: 2, step: Some(resumed_step) }),
                ..warning_without_cause(v1::CheckpointProblem::FailsToLoad, Some(*step))
            };
            assert!(resume_warnings(&record).eq(expected_steps.iter().map(warning_for)));
        }
    }

    #[test]
    fn an_unreachable_holder_is_not_a_copy() {
        let stored = stored_checkpoint(&State::default(), &checkpoint(5, None));
        assert_eq!((stored.size_bytes, stored.node_count), (14, 0));
        assert_eq!(stored.storage(), v1::CheckpointStorage::Unspecified);
    }

    #[test]
    fn a_step_that_cannot_be_read_gets_one_warning() {
        let state = State::default();
        let durable = checkpoint(3, Some(DurableStorage::Bucket));
        let mut record = TaskCheckpoints {
            checkpoints: vec![checkpoint(5, None), durable],
            ..TaskCheckpoints::default()
        };
        let is_task_finished = false;
        let unreachable = warning_without_cause(v1::CheckpointProblem::Unreachable, Some(5));
        assert_eq!(warnings(&state, &record, is_task_finished), [unreachable]);

        record.checkpoints.remove(0);
        assert_eq!(warnings(&state, &record, is_task_finished), []);

        record.lost_step = Some(5);
        record.warning =
            Some(CheckpointWarning { number: 5, step: Some(5), problem: CheckpointProblem::Lost });
        record.attempt = Some(CurrentAttempt { unavailable_step: Some(5), ..attempt_from(3) });
        let lost = v1::CheckpointWarning {
            fallback: Some(v1::CheckpointFallback { attempt: 2, step: Some(3) }),
            ..warning_without_cause(v1::CheckpointProblem::Lost, Some(5))
        };
        assert_eq!(warnings(&state, &record, is_task_finished), [lost]);
    }
}
