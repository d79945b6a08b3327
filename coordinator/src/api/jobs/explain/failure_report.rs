//! Collects the circumstances of a failure, for [`yard_present::view::failure`] to word.

use crate::api::shared::read::View;
use crate::member::attempts::Fault as Blame;
use yard_common::cause::PrepareStep;
use yard_common::id::{JobId, TaskIndex};
use yard_common::spec::JobSpec;
use yard_common::spec::run::Command;
use yard_common::state::{JobState, TaskState};
use yard_common::{Amounts, ExitCause};
use yard_convert::TaskIndices;
use yard_core::command::capability;
use yard_core::job::RequiredOutcome;
use yard_core::launch::launcher;
use yard_core::state::{Job, TaskStatus};
use yard_present::view::failure::{Cancellation, Dependency, Failure, Next, PoolImage, Program};

/// The end of a task, or of its last attempt.
pub(crate) struct FailedAttempt<'a> {
    /// Who asks, and the state.
    pub(crate) view: &'a View,
    /// The job.
    pub(crate) id: JobId,
    /// It.
    pub(crate) job: &'a Job,
    /// The task.
    pub(crate) task: TaskIndex,
    /// Its status.
    pub(crate) status: &'a TaskStatus,
    /// Why it ended.
    pub(crate) cause: ExitCause,
    /// The attempt that ended; 0: there was none.
    pub(crate) attempt: u32,
    /// Whether it is tried again.
    pub(crate) goes_on: bool,
    /// Who is to blame, if somebody is.
    pub(crate) blame: Option<Blame>,
}

impl FailedAttempt<'_> {
    /// Everything that the report's text depends on.
    pub(crate) fn failure(&self) -> Failure {
        let plan = &self.job.plan;
        let index = TaskIndices::of(plan).shown_one(self.task);
        let owner = self.view.state.principals.get(self.job.owner);
        let is_earlier = self.attempt > 0 && self.attempt < self.status.attempt.0;
        let node = self.blame.and_then(|blame| self.view.state.nodes.get(blame.node));
        let pool = node.and_then(|node| self.view.state.pools.get(node.pool));
        Failure {
            cause: self.cause,
            task: match plan.array {
                Some(_) => format!("{}[{index}]", self.id),
                None => self.id.to_string(),
            },
            earlier_attempt: is_earlier.then_some(self.attempt),
            owner: owner.map_or_else(|| "NAME".to_string(), |owner| owner.name.to_string()),
            next: match self.goes_on {
                true if self.moved_for_missing_path() => Next::Move,
                true => Next::Retry,
                false => Next::Nothing,
            },
            has_image: plan.has_image(),
            old_image_agent: self.old_image_agent(),
            pool_image: self.refused_pool_image(),
            networks: pool.and_then(|pool| pool.set.networks.clone()),
            program: self.program(),
            time_limit_ms: plan.time_limit_ms,
            limits: self.limits(),
            cancellation: self.cancellation(),
            dependency: self.failed_dependency(),
        }
    }

    /// Whether it did not find something on a node that others have, or may have.
    pub(crate) fn moved_for_missing_path(&self) -> bool {
        let needs = self.job.plan.needs.as_ref();
        let missed = needs.is_some_and(|needs| needs.missed(self.cause).is_some());
        self.goes_on && missed && self.status.tries.elsewhere.is_some()
    }

    fn old_image_agent(&self) -> Option<String> {
        let facts = &self.view.state.nodes.get(self.blame?.node)?.facts;
        let is_old = self.job.plan.has_image() && !facts.can(capability::IMAGE_USER);
        is_old.then(|| facts.version.clone())
    }

    /// The default image of the node's pool, if that is the image which the node refused.
    fn refused_pool_image(&self) -> Option<PoolImage> {
        if self.cause != ExitCause::PrepareFailed(PrepareStep::ImageRefused) {
            return None;
        }
        let state = &self.view.state;
        let node = self.blame.and_then(|blame| state.nodes.get(blame.node));
        let pool = state.pools.get(node.map(|node| node.pool).or(self.job.plan.shape.pool)?)?;
        let reference = pool.set.image.as_deref()?;
        let spec = JobSpec::from_json(&self.job.spec).ok()?;
        (spec.container()?.reference.as_str() == reference)
            .then(|| PoolImage { pool: pool.name.to_string(), reference: reference.into() })
    }

    /// What the job may use of the node that is to blame, or of any.
    fn limits(&self) -> Option<Amounts> {
        let state = &self.view.state;
        let group = self.blame.map_or(0, |blame| blame.group);
        let group = self.job.plan.shape.groups.get(usize::from(group))?;
        let node = self.blame.and_then(|blame| state.nodes.get(blame.node));
        let pool = node.map(|node| node.pool).or(self.job.plan.shape.pool);
        let pool = pool.and_then(|pool| state.pools.get(pool)).filter(|pool| pool.nodes > 0);
        match (self.job.plan.shape.exclusive, node) {
            (true, node) => node.map(|node| node.facts.amounts),
            // Without nodes nothing is known of what was left to the cluster.
            (false, _) => pool.map(|pool| pool.amounts_of(group)),
        }
    }

    /// The program that failed to start, unless the job runs a shell. If a launcher starts the
    /// ranks, only its own program can fail that way.
    fn program(&self) -> Option<Program> {
        if !matches!(self.cause, ExitCause::StartFailed(_)) {
            return None;
        }
        let spec = JobSpec::from_json(&self.job.spec).ok()?;
        if let Some(program) = launcher(spec.launch).and_then(|launcher| launcher.program) {
            return Some(Program::Launcher(program));
        }
        let group = self.blame.map_or(0, |blame| blame.group);
        let role = spec.roles.get(usize::from(group)).map(|role| &role.command);
        match role.or(spec.command.as_ref())? {
            Command::Exec(words) => words.first().map(ToString::to_string).map(Program::Command),
            Command::Shell(_) => None,
        }
    }

    fn cancellation(&self) -> Option<Cancellation> {
        if let Some(cancel) = self.job.cancel_of(self.task) {
            let by = self.view.state.name_of_actor(cancel.by);
            return Some(Cancellation::Requested { by, reason: cancel.reason.to_string() });
        }
        let max = self.job.plan.array.as_ref().and_then(|array| array.failures_max)?;
        let failures = self.job.tasks.counts().of(TaskState::Failed);
        let cancellation = Cancellation::TooManyFailures { failures, max };
        self.job.has_failed_too_often().then_some(cancellation)
    }

    /// The dependency that did not finish as required, if it is still known.
    fn failed_dependency(&self) -> Option<Dependency> {
        let view = self.view;
        let after = &self.job.plan.after;
        let whole = after.whole();
        let mut known =
            whole.filter_map(|(id, wanted)| Some((id, wanted, view.state.jobs.get(id)?)));
        let whole = known.find(|(_, wanted, other)| {
            let succeeded = other.state == JobState::Succeeded;
            other.state.is_terminal()
                && match wanted {
                    RequiredOutcome::Success => !succeeded,
                    RequiredOutcome::End => false,
                    RequiredOutcome::Failure => succeeded,
                }
        });
        let (id, name, state, needs_success) = match whole {
            Some((id, wanted, other)) => {
                let needs_success = !matches!(wanted, RequiredOutcome::Failure);
                (id, id.to_string(), other.state.to_string(), needs_success)
            }
            None => after.each.iter().find_map(|id| {
                let other = view.state.jobs.get(*id)?;
                let state = other.tasks.get(self.task)?.phase.state();
                let index = TaskIndices::of(&other.plan).shown_one(self.task);
                let failed = matches!(state, TaskState::Failed | TaskState::Cancelled);
                failed.then(|| (*id, format!("{id}[{index}]"), state.to_string(), true))
            })?,
        };
        if !view.sees_job(id) {
            return Some(Dependency::Hidden);
        }
        Some(Dependency::Visible { name, state, needs_success })
    }
}
