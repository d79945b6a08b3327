//! Lets an attempt without a checkpoint of its own start from that of another job, the *source*
//! that `checkpoint.from` names.
//!
//! **Invariant.** All nodes of an attempt restore the same checkpoint. The first node's request
//! commits the choice, because the source's checkpoints may become readable or unreadable later.

use crate::api::Api;
use crate::api::jobs::files::checkpoint::describe_task;
use crate::api::jobs::task_position;
use crate::api::shared::refusal::Refusal;
use std::sync::Arc;
use yard_common::id::{AllocationId, JobId, LogIndex, NodeId, TaskId};
use yard_common::spec::JobSpec;
use yard_common::spec::producer::Producer;
use yard_common::state::JobState;
use yard_convert::TaskIndices;
use yard_core::checkpoints::{CheckpointEvent, ManagedCheckpoint, ResumePlan, TaskCheckpoints};
use yard_core::command::{Actor, Command, NodeCommand, Role};
use yard_core::state::{Job, State, TaskPhase};

/// The task whose checkpoint an attempt starts from.
#[derive(Clone, Copy)]
struct SourceTask {
    id: TaskId,
    /// Whether the source job is an array, and this task was chosen because it has the same index
    /// as the task that resumes. Such a source task may have failed before its first checkpoint.
    /// That is no error if another task of its array has a checkpoint.
    is_matched_by_index: bool,
    /// Whether it is the same task in an array that was retried, directly or through other retries.
    is_retried: bool,
    /// The `checkpoint.from_step`.
    step: Option<u64>,
}

impl Api {
    /// Adds the source's checkpoint to the resume plan of an attempt that has no checkpoint of its
    /// own. The plan is unchanged if the job has no `checkpoint.from`.
    pub(super) async fn add_checkpoint_of_source_job(
        &self,
        mut state: Arc<State>,
        node: NodeId,
        allocation: AllocationId,
        plan: ResumePlan,
    ) -> Result<ResumePlan, Refusal> {
        let Some((task, _)) = state.managed_task_of(allocation) else { return Ok(plan) };
        let source = match self.find_start(&state, task) {
            Ok(Some(source)) => source,
            result => return Ok(ResumePlan { source_problem: result.err(), ..plan }),
        };
        let source_record = state.checkpoints.tasks.get(&source.id);
        let best_number = match source.step {
            None => source_record.and_then(|record| Some(record.best_available(&state)?.number)),
            Some(step) => match number_of_step(&state, source.id, step) {
                Ok(number) => Some(number),
                Err(problem) => return Ok(ResumePlan { source_problem: Some(problem), ..plan }),
            },
        };
        if let Some(number) = best_number.filter(|_| chosen_number(&state, allocation).is_none()) {
            let event = CheckpointEvent::SourceChosen { allocation, number };
            let command = Command::Node(NodeCommand::ReportCheckpointEvent { node, event });
            self.write(Actor::Node(node), &self.random_request_id(), command).await?;
            state = self.fresh_state(/* min_index */ LogIndex(0)).await?;
        }
        Ok(plan_from_source(&state, &source, chosen_number(&state, allocation), plan))
    }

    /// Finds the task from whose checkpoint `task` starts, if any. If a retried task has saved
    /// nothing, that is the checkpoint from which it started itself.
    fn find_start(&self, state: &Arc<State>, task: TaskId) -> Result<Option<SourceTask>, String> {
        let has_saved = |source: &SourceTask| {
            let record = state.checkpoints.tasks.get(&source.id);
            record.is_some_and(|it| !it.checkpoints.is_empty() || it.lost_step.is_some())
        };
        let own_start = |source: &SourceTask| {
            let job = source.is_retried.then(|| &state.jobs[source.id.job])?;
            self.find_start_in(state, task, job).ok()?
        };
        let nearest = self.find_start_in(state, task, &state.jobs[task.job])?;
        Ok(std::iter::successors(nearest, own_start).find(has_saved).or(nearest))
    }

    /// Finds the source of `task` by the settings of `job`. The retry of a failed array repeats a
    /// finished task from that task's own start: after its last checkpoint, it would write no
    /// results.
    fn find_start_in<'a>(
        &self,
        state: &'a Arc<State>,
        task: TaskId,
        mut job: &'a Job,
    ) -> Result<Option<SourceTask>, String> {
        loop {
            let spec = JobSpec::from_json(&job.spec).map_err(|problems| problems.to_string())?;
            let Some(settings) = &spec.checkpoint else { return Ok(None) };
            let Some(producer) = &settings.from else { return Ok(None) };
            let source = self.find_source_task(state, task, producer)?;
            let original = &state.jobs[source.id.job];
            let status = original.tasks.get(source.id.index);
            // The retry of a job without checkpoints keeps that job's source. Clients name the
            // retried job, so only the order of the ids rules out a cycle.
            let retried_job =
                |id: &JobId| state.jobs.get(*id)?.compiled.retried_job.filter(|older| older < id);
            let mut retried_jobs = std::iter::successors(job.compiled.retried_job, retried_job);
            let is_retried =
                source.is_matched_by_index && retried_jobs.any(|id| id == source.id.job);
            if !(is_retried
                && original.state != JobState::Succeeded
                && status.is_some_and(|status| status.phase == TaskPhase::Succeeded))
            {
                let step = settings.from_step.map(|step| step.get().into());
                return Ok(Some(SourceTask { is_retried, step, ..source }));
            }
            job = original;
        }
    }

    /// Finds the source of a task, with the current permissions of the task's owner. The error is a
    /// message for that user.
    fn find_source_task(
        &self,
        state: &Arc<State>,
        task: TaskId,
        producer: &Producer,
    ) -> Result<SourceTask, String> {
        let job = &state.jobs[task.job];
        let view = self.view_from_state(Arc::clone(state), job.owner);
        let readable_job = |id| -> Result<&Job, String> {
            let removed = || format!("job {id} was removed, together with its checkpoints");
            let source_job = state.jobs.get(id).ok_or_else(removed)?;
            if !view.is_owner_or_has_role(source_job, Role::Operator) {
                return Err(format!("only the owner of job {id} and operators may read its files"));
            }
            Ok(source_job)
        };
        let id = producer.id().ok_or_else(|| format!("there is no job {producer}"))?;
        let source_job = readable_job(id)?;
        if producer.is_best {
            let no_result = || format!("no trial of job {id} has a result");
            let (index, trial) = source_job.best_trial().ok_or_else(no_result)?;
            // The search may have inherited the trial from an earlier search, which must be
            // readable too.
            readable_job(trial.job)?;
            return Ok(SourceTask {
                id: TaskId { job: trial.job, index },
                is_matched_by_index: false,
                is_retried: false,
                step: None,
            });
        }
        let is_matched_by_index = producer.task.is_none() && source_job.tasks.range().len > 1;
        let own_index = TaskIndices::for_job(&job.compiled).to_user_index(task.index);
        let user_index = producer.task.or(is_matched_by_index.then_some(own_index));
        // Without a `user_index`, this selects the source job's first task.
        let index = task_position(source_job, user_index, /* legacy_index */ 0)
            .map_err(|_| format!("job {id} has no task {}", user_index.unwrap_or(0)))?;
        let id = TaskId { job: id, index };
        Ok(SourceTask { id, is_matched_by_index, is_retried: false, step: None })
    }
}

/// The number of the checkpoint that `checkpoint.from_step` selects. The error is for the user.
fn number_of_step(state: &State, source: TaskId, step: u64) -> Result<u64, String> {
    let all =
        state.checkpoints.tasks.get(&source).into_iter().flat_map(|record| &record.checkpoints);
    let kept = all.filter(|checkpoint| checkpoint.is_complete && checkpoint.step().is_some());
    let found = kept.clone().find(|checkpoint| checkpoint.step() == Some(step));
    found.map(|checkpoint| checkpoint.number).ok_or_else(|| {
        let mut steps: Vec<String> =
            kept.filter_map(|kept| Some(kept.step()?.to_string())).collect();
        steps.dedup();
        let kept_steps = if steps.is_empty() { "none".into() } else { steps.join(", ") };
        format!(
            "{} does not keep from_step {step}; it keeps: {kept_steps}",
            describe_task(state, source)
        )
    })
}

/// The number of the source's checkpoint that an attempt starts from, once it is chosen.
fn chosen_number(state: &State, allocation: AllocationId) -> Option<u64> {
    let (_, record) = state.managed_task_of(allocation)?;
    record.attempt.as_ref()?.source_number
}

/// Completes `plan` with the source's chosen checkpoint, or with the reason why there is none.
fn plan_from_source(
    state: &State,
    source: &SourceTask,
    chosen_number: Option<u64>,
    plan: ResumePlan,
) -> ResumePlan {
    let name = describe_task(state, source.id);
    let no_record = TaskCheckpoints::default();
    let record = state.checkpoints.tasks.get(&source.id).unwrap_or(&no_record);
    let resumable = || record.checkpoints.iter().filter(|checkpoint| checkpoint.is_resumable());
    let is_usable = |checkpoint: &ManagedCheckpoint| {
        checkpoint.skip_reason().is_none() || !checkpoint.is_available(state)
    };
    if chosen_number.is_none() && !resumable().any(is_usable) {
        if source.is_matched_by_index && state.has_resumable_checkpoint(source.id.job) {
            let unavailable_step = plan.unavailable_step.max(record.lost_step);
            return ResumePlan { source: Some(name), unavailable_step, ..plan };
        }
        let problem =
            format!("{name} has no checkpoint; `yard show {}` has details", source.id.job);
        return ResumePlan { source_problem: Some(problem), ..plan };
    }
    let chosen = chosen_number.and_then(|number| record.checkpoint(number));
    let chosen = chosen.filter(|checkpoint| checkpoint.is_available(state));
    let point = chosen.and_then(|checkpoint| state.resume_point(source.id, checkpoint));
    let unreadable = resumable().filter(|checkpoint| !checkpoint.is_available(state));
    let unreadable_step = unreadable.filter_map(|checkpoint| checkpoint.step()).max();
    let source_step = point.as_ref().map(|point| point.step);
    let newer_unavailable_step =
        unreadable_step.max(record.lost_step).filter(|step| Some(*step) > source_step);
    let status = state.jobs.get(source.id.job).and_then(|job| job.tasks.get(source.id.index));
    ResumePlan {
        is_chosen_unavailable: point.is_none(),
        checkpoint: point,
        unavailable_step: plan.unavailable_step.or(newer_unavailable_step),
        source: Some(name),
        has_source_succeeded: status.is_some_and(|status| status.phase == TaskPhase::Succeeded),
        ..plan
    }
}
