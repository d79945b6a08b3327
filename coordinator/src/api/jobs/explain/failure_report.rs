//! Collects the circumstances of a failure. [`yard_present::view::failure`] turns them into text.

use crate::api::shared::read::View;
use crate::attempts::AssignmentFailure;
use yard_common::cause::PrepareStep;
use yard_common::id::{JobId, TaskIndex};
use yard_common::spec::JobSpec;
use yard_common::spec::run::Command;
use yard_common::state::{JobState, TaskState};
use yard_common::{Amounts, ExitCause};
use yard_convert::TaskIndices;
use yard_core::job::RequiredOutcome;
use yard_core::launch::find_launcher;
use yard_core::state::{Job, TaskStatus};
use yard_present::view::failure::{
    Cancellation, Dependency, Failure, NextAction, PoolImage, Program,
};

/// The inputs of a failure report. The report is about the last failed attempt of a task, or about
/// a task that failed or was cancelled without an attempt.
pub(crate) struct FailureContext<'a> {
    /// The state, and the user who requests the explanation.
    pub(crate) view: &'a View,
    pub(crate) job_id: JobId,
    pub(crate) job: &'a Job,
    pub(crate) task: TaskIndex,
    /// The task's current status.
    pub(crate) status: &'a TaskStatus,
    /// Why the attempt or the task ended.
    pub(crate) cause: ExitCause,
    /// The number of the attempt that ended, or 0 if there was none.
    pub(crate) attempt: u32,
    /// Whether the task gets another attempt.
    pub(crate) is_retried: bool,
    /// The failure that caused the attempt to end, with its node and rank, if known.
    pub(crate) root_failure: Option<AssignmentFailure>,
}

impl FailureContext<'_> {
    /// Collects all details on which the report's text depends.
    pub(crate) fn collect_details(&self) -> Failure {
        let compiled = &self.job.compiled;
        let owner = self.view.state.principals.get(self.job.owner);
        let is_earlier_attempt = self.attempt > 0 && self.attempt < self.status.attempt.0;
        let node = self.root_failure.and_then(|failure| self.view.state.nodes.get(failure.node));
        let pool = node.and_then(|node| self.view.state.pools.get(node.pool));
        Failure {
            cause: self.cause,
            task: task_label(self.job_id, self.job, self.task),
            earlier_attempt: is_earlier_attempt.then_some(self.attempt),
            // If the owner is unknown, the report shows the placeholder `NAME`.
            owner: owner.map_or_else(|| "NAME".to_string(), |owner| owner.name.to_string()),
            next: if self.is_relocated_for_missing_path() {
                NextAction::Move
            } else if self.is_retried {
                NextAction::Retry
            } else {
                NextAction::Nothing
            },
            has_image: compiled.has_image(),
            pool_image: self.refused_pool_image(),
            // The pool's restrictions on the networks that jobs may reach.
            networks: pool.and_then(|pool| pool.settings.networks.clone()),
            program: self.unstartable_program(),
            time_limit_ms: compiled.time_limit_ms,
            limits: self.resource_limits(),
            cancellation: self.cancellation(),
            dependency: self.failed_dependency(),
        }
    }

    /// Whether the task is retried elsewhere because its node lacked a path that other nodes may
    /// have.
    pub(crate) fn is_relocated_for_missing_path(&self) -> bool {
        let required_paths = self.job.compiled.required_paths.as_ref();
        let has_missing_path = required_paths
            .is_some_and(|required_paths| required_paths.missing_path(self.cause).is_some());
        self.is_retried && has_missing_path && self.status.retry_counts.relocation_count.is_some()
    }

    /// The default image of the node's pool, if that is the image which the node refused.
    fn refused_pool_image(&self) -> Option<PoolImage> {
        if self.cause != ExitCause::PrepareFailed(PrepareStep::ImageRefused) {
            return None;
        }
        let state = &self.view.state;
        let node = self.root_failure.and_then(|failure| state.nodes.get(failure.node));
        let pool = state.pools.get(node.map(|node| node.pool).or(self.job.compiled.shape.pool)?)?;
        let reference = pool.settings.image.as_deref()?;
        let spec = JobSpec::from_json(&self.job.spec).ok()?;
        (spec.container_image()?.reference.as_str() == reference)
            .then(|| PoolImage { pool: pool.name.to_string(), reference: reference.into() })
    }

    /// The job's resource limits on the failed node or, if that node is unknown, on a node of the
    /// job's pool.
    fn resource_limits(&self) -> Option<Amounts> {
        let state = &self.view.state;
        let group_index = self.root_failure.map_or(0, |failure| failure.group_index);
        let group = self.job.compiled.shape.groups.get(usize::from(group_index))?;
        let node = self.root_failure.and_then(|failure| state.nodes.get(failure.node));
        let pool = node.map(|node| node.pool).or(self.job.compiled.shape.pool);
        // Default amounts are derived from a pool's nodes, so they are unknown for an empty pool.
        let pool = pool.and_then(|pool| state.pools.get(pool)).filter(|pool| pool.node_count > 0);
        if self.job.compiled.shape.is_exclusive {
            node.map(|node| node.inventory.amounts)
        } else {
            pool.map(|pool| pool.per_node_amounts(group))
        }
    }

    /// The program that failed to start, if that is the cause. This is the launcher's program if a
    /// launcher starts the ranks, and otherwise the job's own. `None` if the job's own command is a
    /// shell command.
    fn unstartable_program(&self) -> Option<Program> {
        if !matches!(self.cause, ExitCause::StartFailed(_)) {
            return None;
        }
        let spec = JobSpec::from_json(&self.job.spec).ok()?;
        if let Some(program) =
            find_launcher(spec.launch).and_then(|launcher| launcher.starter_program)
        {
            return Some(Program::Launcher(program));
        }
        let group_index = self.root_failure.map_or(0, |failure| failure.group_index);
        let role_command = spec.roles.get(usize::from(group_index)).map(|role| &role.command);
        match role_command.or(spec.command.as_ref())? {
            Command::Exec(words) => words.first().map(ToString::to_string).map(Program::Command),
            Command::Shell(_) => None,
        }
    }

    /// Why the task was cancelled: on request, or because too many tasks of its array failed.
    fn cancellation(&self) -> Option<Cancellation> {
        if let Some(cancel_request) = self.job.cancellation_of(self.task) {
            let cancelled_by = self.view.state.name_of_actor(cancel_request.cancelled_by);
            return Some(Cancellation::Requested {
                by: cancelled_by,
                reason: cancel_request.reason.to_string(),
            });
        }
        let failures_max = self.job.compiled.array.as_ref().and_then(|array| array.failures_max)?;
        let failed_count = self.job.tasks.counts().in_state(TaskState::Failed);
        let cancellation =
            Cancellation::TooManyFailures { failures: failed_count, max: failures_max };
        self.job.has_reached_failure_limit().then_some(cancellation)
    }

    /// The dependency that did not finish as required, if it is still in the state.
    fn failed_dependency(&self) -> Option<Dependency> {
        let view = self.view;
        let dependencies = &self.job.compiled.dependencies;
        let mut whole_job_dependencies =
            dependencies.whole_jobs().filter_map(|(id, required_outcome)| {
                Some((id, required_outcome, view.state.jobs.get(id)?))
            });
        let unmet_dependency = whole_job_dependencies.find(|(_, required_outcome, dependency)| {
            let has_succeeded = dependency.state == JobState::Succeeded;
            dependency.state.is_terminal()
                && match required_outcome {
                    RequiredOutcome::Success => !has_succeeded,
                    RequiredOutcome::Any => false,
                    RequiredOutcome::Failure => has_succeeded,
                }
        });
        let (id, name, state, needs_success) = match unmet_dependency {
            Some((id, required_outcome, dependency)) => {
                let needs_success = !matches!(required_outcome, RequiredOutcome::Failure);
                (id, id.to_string(), dependency.state.to_string(), needs_success)
            }
            // With `after.each`, a task needs the corresponding task of another array to succeed.
            None => dependencies.per_index.iter().find_map(|id| {
                let dependency = view.state.jobs.get(*id)?;
                let state = dependency.tasks.get(self.task)?.phase.state();
                let index = TaskIndices::for_job(&dependency.compiled).to_user_index(self.task);
                let has_failed = matches!(state, TaskState::Failed | TaskState::Cancelled);
                let needs_success = true;
                has_failed
                    .then(|| (*id, format!("{id}[{index}]"), state.to_string(), needs_success))
            })?,
        };
        if !view.can_see_job(id) {
            return Some(Dependency::Hidden);
        }
        Some(Dependency::Visible { name, state, needs_success })
    }
}

/// A task's name on the `yard` command line: `8`, or `8[6]` in an array.
pub(super) fn task_label(id: JobId, job: &Job, task: TaskIndex) -> String {
    match job.compiled.array {
        Some(_) => format!("{id}[{}]", TaskIndices::for_job(&job.compiled).to_user_index(task)),
        None => id.to_string(),
    }
}
