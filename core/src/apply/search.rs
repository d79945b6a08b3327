//! Carries out the decisions of a hyperparameter search on its tasks.
//!
//! **Invariant:** a trial gets its parameters once, and is compared with the others once at each
//! rung.

use super::Context;
use super::validation::check_range;
use crate::command::{Object, Rejection, Reply};
use crate::detail;
use crate::feature;
use crate::job::CompiledJob;
use crate::limits::{SEARCH_BYTES_MAX, SEARCH_SAMPLES_MAX, SEARCH_TRIALS_MAX};
use crate::mutant;
use crate::search::{SampledParameters, Search, Trial, TrialReport, TrialStatus};
use crate::state::{Job, State};
use yard_common::ExitCause;
use yard_common::id::{JobId, TaskIndex, TaskRange, WorkspaceId};
use yard_common::state::TaskState;

impl State {
    /// Validates a new search. A search may extend an earlier one, its *base*, and inherit the
    /// base's trials. In that case, this function numbers the new tasks after those of the base,
    /// and adds the base's `trial_state_bytes` to that of the new search.
    pub(super) fn validate_and_link_to_base_search(
        &self,
        workspace: WorkspaceId,
        compiled: &mut CompiledJob,
    ) -> Result<(), Rejection> {
        let (Some(policy), Some(array)) = (&mut compiled.search, &mut compiled.array) else {
            return Ok(());
        };
        if let Some(id) = policy.base_search {
            let base_job = self.jobs.get(id).filter(|job| job.workspace == workspace);
            let base_job = base_job.ok_or(Rejection::NotFound(Object::Job(id)))?;
            let compatible_base_policy = base_job.compiled.search.as_ref().filter(|base_policy| {
                base_job.state.is_terminal()
                    && (&base_policy.parameter_names, &base_policy.objective)
                        == (&policy.parameter_names, &policy.objective)
            });
            let mismatch_rejection =
                || Rejection::invalid("search.extends", detail::search_differs(id));
            policy.trial_state_bytes = policy.trial_state_bytes.saturating_add(
                compatible_base_policy.ok_or_else(mismatch_rejection)?.trial_state_bytes,
            );
            array.tasks.first = base_job.tasks.range().end();
        }
        for &task in policy.retried_trials.iter().flatten() {
            check_range("search.retry_trials", task, 0, array.tasks.first.saturating_sub(1))?;
        }
        let blamed_field =
            if policy.retried_trials.is_some() { "search.retry_trials" } else { "search.samples" };
        let trial_count_with_base = array.tasks.end();
        check_range(blamed_field, trial_count_with_base, 1, SEARCH_TRIALS_MAX)?;
        check_range("search.params", policy.trial_state_bytes, 0, SEARCH_BYTES_MAX)
    }

    /// The initial state of a job's search.
    pub(super) fn new_search(&self, compiled: &CompiledJob) -> Option<Box<Search>> {
        let base_search =
            compiled.search.as_ref()?.base_search.and_then(|id| self.jobs.get(id)?.search.as_ref());
        let trials = base_search.map(|search| search.trials.clone()).unwrap_or_default();
        Some(Box::new(Search { trials, ..Search::default() }))
    }

    /// Gives trials the parameters that the leader has sampled, and queues them. Trials that no
    /// longer need parameters are skipped.
    pub(super) fn assign_trial_parameters(
        &mut self,
        context: &mut Context,
        id: JobId,
        revision: u32,
        trial_parameters: &[SampledParameters],
    ) -> Result<Reply, Rejection> {
        let job = self.jobs.get(id).ok_or(Rejection::NotFound(Object::Job(id)))?;
        // `draws` is the former name of `trial_parameters`. It must stay, since rejections are
        // hashed.
        check_range("draws", trial_parameters.len() as u64, 0, SEARCH_SAMPLES_MAX as u64)?;
        if job.revision != revision {
            return Err(Rejection::Changed(Object::Job(id)));
        }
        let unsampled_trials = job.trials_to_sample();
        let mut queued_count = 0;
        for parameters in trial_parameters.iter().filter(|parameters| {
            unsampled_trials.contains(&parameters.task) || mutant!("parameters_sampled_twice")
        }) {
            let retried_task = self.jobs[id].retried_trial(parameters.task);
            if let Some(search) = &mut self.jobs[id].search {
                let trial = Trial::new(id, parameters.parameter_values.clone());
                search.add_trial(parameters.task, trial, retried_task);
            }
            queued_count += self.queue_trials(context, id, TaskRange::one(parameters.task));
        }
        context.mark_job_for_update(id);
        Ok(Reply::AffectedTaskCount(queued_count))
    }

    /// Queues the trials in `range` that are `Blocked` but may now run. Returns their number.
    pub(super) fn queue_trials(
        &mut self,
        context: &mut Context,
        id: JobId,
        range: TaskRange,
    ) -> u32 {
        let job = &self.jobs[id];
        let runnable_tasks: Vec<_> =
            range.indices().filter(|task| !job.is_task_blocked(*task)).collect();
        let queue_trial = |task| self.queue_blocked_tasks(context, id, TaskRange::one(task));
        runnable_tasks.into_iter().map(queue_trial).sum()
    }

    pub(super) fn on_trial_report(
        &mut self,
        context: &mut Context,
        id: JobId,
        task: TaskIndex,
        report: &TrialReport,
    ) {
        let Job { compiled, search, .. } = &mut self.jobs[id];
        let (Some(policy), Some(search)) = (&compiled.search, search) else { return };
        if self.feature_level >= feature::VERIFIED_RESULTS
            && report.last_observation.is_none()
            && let Some(trial) = search.trials.get_mut(&task)
        {
            (trial.last_observation, trial.improvements) = (None, None);
        }
        let decided_trials = search.record_report(&policy.objective, task, report);
        self.apply_trial_decisions(context, id, decided_trials);
    }

    /// Pauses, stops or continues the task of each trial, according to the trial's status.
    fn apply_trial_decisions(&mut self, context: &mut Context, id: JobId, trials: Vec<TaskIndex>) {
        for task in trials {
            let job = &self.jobs[id];
            let range = TaskRange::one(task);
            let status = job.trial(task).map(|trial| trial.status);
            if status == Some(TrialStatus::Paused) {
                self.stop_tasks(context, id, range, ExitCause::Suspended);
            } else if status == Some(TrialStatus::Stopped) {
                self.stop_tasks(context, id, range, ExitCause::Cancelled);
            } else if let Some(allocation) =
                job.tasks.get(task).and_then(|task_status| task_status.phase.allocation())
            {
                // The new desired set carries the permit to continue.
                self.bump_gang_generations(context, allocation);
            } else {
                self.queue_trials(context, id, range);
            }
        }
    }

    /// Promotes paused trials in place of trials that have been disqualified, for example by a
    /// failure. Cancels the remaining trials if the search is aborted or exhausted.
    pub(super) fn promote_or_cancel_trials(&mut self, context: &mut Context, id: JobId) {
        let Job { compiled, search, .. } = &mut self.jobs[id];
        let (Some(policy), Some(search)) = (&compiled.search, search) else { return };
        let promoted_trials = search.fill_freed_slots(&policy.objective);
        self.apply_trial_decisions(context, id, promoted_trials);
        let job = &self.jobs[id];
        let Some(search) = &job.search else { return };
        let abort_reason = self.due_abort_reason(job, context.now_ms);
        let range = job.tasks.range();
        // The search is exhausted once all unfinished trials are paused: a paused trial is promoted
        // only after another trial's report, and no trial is left to report.
        let paused_count = search.count_with_status(TrialStatus::Paused);
        let counts = job.tasks.counts();
        let is_exhausted = paused_count > 0
            && counts.active_count() == 0
            && paused_count + counts.finished_count() == range.len;
        if abort_reason.is_some() || is_exhausted {
            if let Some(search) = &mut self.jobs[id].search {
                search.abort_reason = search.abort_reason.or(abort_reason);
            }
            self.stop_tasks(context, id, range, ExitCause::Cancelled);
        }
    }
}

impl Job {
    /// Updates a trial after its task has moved to `state`, in which it holds no resources.
    pub(super) fn update_trial(&mut self, task: TaskIndex, state: TaskState) {
        let has_checkpoint = self.checkpoint_of(task).is_some();
        let Some(trial) = self.search.as_mut().and_then(|search| search.trials.get_mut(&task))
        else {
            return;
        };
        match state {
            TaskState::Succeeded => trial.status = TrialStatus::Completed,
            TaskState::Failed => trial.status = TrialStatus::Failed,
            TaskState::Cancelled if trial.status == TrialStatus::Active => {
                trial.status = TrialStatus::Cancelled
            }
            TaskState::Cancelled => trial.status = TrialStatus::Stopped,
            TaskState::Blocked => {
                trial.lacks_checkpoint |= trial.status == TrialStatus::Paused && !has_checkpoint
            }
            TaskState::Queued
            | TaskState::Backoff
            | TaskState::Preparing
            | TaskState::Running
            | TaskState::Stopping => {}
        }
    }
}
