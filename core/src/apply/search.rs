//! Carries out the decisions of a hyperparameter search on its tasks.
//!
//! **Invariant:** a trial gets its parameters once, and is judged once at each rung.

use super::Context;
use super::validation::between;
use crate::command::{Object, Rejection, Reply};
use crate::detail;
use crate::job::JobPlan;
use crate::limits::{SEARCH_BYTES_MAX, SEARCH_DRAWS_MAX, SEARCH_TRIALS_MAX};
use crate::mutant;
use crate::search::{Draw, Search, Trial, TrialReport, TrialStatus};
use crate::state::{Job, Phase, State};
use yard_common::ExitCause;
use yard_common::id::{JobId, TaskIndex, TaskRange, WorkspaceId};
use yard_common::state::TaskState;

impl State {
    /// Checks a new search. If it extends another one, its tasks continue that one's indices.
    pub(super) fn check_search(
        &self,
        workspace: WorkspaceId,
        plan: &mut JobPlan,
    ) -> Result<(), Rejection> {
        let (Some(policy), Some(array)) = (&mut plan.search, &mut plan.array) else {
            return Ok(());
        };
        if let Some(id) = policy.extends {
            let earlier = self.jobs.get(id).filter(|job| job.workspace == workspace);
            let earlier = earlier.ok_or(Rejection::NotFound(Object::Job(id)))?;
            let compatible = earlier.plan.search.as_ref().filter(|other| {
                earlier.state.is_terminal()
                    && (&other.names, &other.objective) == (&policy.names, &policy.objective)
            });
            let invalid = || Rejection::invalid("search.extends", detail::search_differs(id));
            policy.bytes = policy.bytes.saturating_add(compatible.ok_or_else(invalid)?.bytes);
            array.tasks.first = earlier.tasks.range().end();
        }
        between("search.samples", array.tasks.end(), 1, SEARCH_TRIALS_MAX)?;
        between("search.params", policy.bytes, 0, SEARCH_BYTES_MAX)
    }

    /// The initial state of a job's search.
    pub(super) fn new_search(&self, plan: &JobPlan) -> Option<Box<Search>> {
        let earlier =
            plan.search.as_ref()?.extends.and_then(|id| self.jobs.get(id)?.search.as_ref());
        let trials = earlier.map(|search| search.trials.clone()).unwrap_or_default();
        Some(Box::new(Search { trials, ..Search::default() }))
    }

    /// Gives trials their parameters. Those that no longer need any are skipped.
    pub(super) fn advance_search(
        &mut self,
        context: &mut Context,
        id: JobId,
        revision: u32,
        draws: &[Draw],
    ) -> Result<Reply, Rejection> {
        let job = self.jobs.get(id).ok_or(Rejection::NotFound(Object::Job(id)))?;
        between("draws", draws.len() as u64, 0, SEARCH_DRAWS_MAX as u64)?;
        if job.revision != revision {
            return Err(Rejection::Changed(Object::Job(id)));
        }
        let wanted = job.trials_to_draw();
        let mut count = 0;
        for draw in
            draws.iter().filter(|draw| wanted.contains(&draw.task) || mutant!("drawn_twice"))
        {
            if let Some(search) = &mut self.jobs[id].search {
                search.trials.insert(draw.task, Trial::new(id, draw.values.clone()));
            }
            count += self.queue_trials(context, id, TaskRange::one(draw.task));
        }
        context.touch(id);
        Ok(Reply::Tasks(count))
    }

    /// Queues the blocked trials of a range that may run.
    pub(super) fn queue_trials(
        &mut self,
        context: &mut Context,
        id: JobId,
        range: TaskRange,
    ) -> u32 {
        let job = &self.jobs[id];
        let ready: Vec<_> = range.indices().filter(|task| !job.is_blocked(*task)).collect();
        let blocked = |phase| phase == Phase::Blocked;
        let queue =
            |task| self.move_tasks(context, id, TaskRange::one(task), blocked, Phase::Queued, None);
        ready.into_iter().map(queue).sum()
    }

    pub(super) fn trial_reported(
        &mut self,
        context: &mut Context,
        id: JobId,
        task: TaskIndex,
        report: &TrialReport,
    ) {
        let Job { plan, search, .. } = &mut self.jobs[id];
        let (Some(policy), Some(search)) = (&plan.search, search) else { return };
        let decided = search.report(&policy.objective, task, report);
        self.apply_decisions(context, id, decided);
    }

    /// Pauses, stops or continues the tasks of trials, as their status says.
    fn apply_decisions(&mut self, context: &mut Context, id: JobId, trials: Vec<TaskIndex>) {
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
                self.push_desired(context, allocation);
            } else {
                self.queue_trials(context, id, range);
            }
        }
    }

    /// Promotes trials in place of failed ones, and cancels those that can no longer run.
    pub(super) fn settle_search(&mut self, context: &mut Context, id: JobId) {
        let Job { plan, search, .. } = &mut self.jobs[id];
        let (Some(policy), Some(search)) = (&plan.search, search) else { return };
        let promoted = search.fill_places(&policy.objective);
        self.apply_decisions(context, id, promoted);
        let job = &self.jobs[id];
        let Some(search) = &job.search else { return };
        let abort = self.abort_due(job, context.now_ms);
        let range = job.tasks.range();
        // Only the report of another trial could promote a paused one.
        let paused = search.count(TrialStatus::Paused);
        let counts = job.tasks.counts();
        let is_exhausted =
            paused > 0 && counts.active() == 0 && paused + counts.ended() == range.len;
        if abort.is_some() || is_exhausted {
            self.jobs[id]
                .search
                .iter_mut()
                .for_each(|search| search.abort = search.abort.or(abort));
            self.stop_tasks(context, id, range, ExitCause::Cancelled);
        }
    }
}

impl Job {
    /// Updates the trial of a task that holds no resources.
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
