//! Submission of jobs, and replacement of jobs that have not started.

use super::Context;
use super::validation::{between, check_name, duration_between, limit_reached};
use crate::batch::WorkQueue;
use crate::command::{Actor, Object, Rejection, Reply, Submit};
use crate::detail;
use crate::event::Event;
use crate::feature;
use crate::job::{Group, JobPlan, RequiredOutcome, Shape};
use crate::limits;
use crate::mutant;
use crate::state::{Experiment, Holding, Job, Payers, Phase, State, Tasks, Timer, Waits};
use crate::table::Shared;
use yard_common::gpu::{GPU_PARTS, GpuCount};
use yard_common::id::{
    ExperimentId, FeatureLevel, JobId, PrincipalId, RequestId, TaskRange, WorkspaceId,
};
use yard_common::state::{JobState, TaskState};

impl State {
    /// Validates and adds a new job.
    pub(super) fn submit(
        &mut self,
        context: &mut Context,
        owner: PrincipalId,
        request: RequestId,
        submit: &Submit,
    ) -> Result<Reply, Rejection> {
        let id = self.jobs.next_id();
        if self.jobs.len() as u64 >= limits::JOBS_MAX {
            return Err(limit_reached(detail::too_many_jobs(), limits::JOBS_MAX));
        }
        let plan = self.check_submit(id, submit)?;
        let payers = Payers { queue: submit.queue, workspace: submit.workspace, owner };
        let bytes = self.bytes_of(submit);
        let holding = Holding { jobs: 1, job_bytes: bytes.unwrap_or(0), ..Holding::default() };
        self.check_quota(None, &payers, &holding)?;
        let experiment = self.join_experiment(context, submit)?;
        self.holdings.add(&payers, &holding);
        self.workspaces[submit.workspace].jobs += 1;
        self.queues[submit.queue].jobs += 1;
        let shape = self.shapes.acquire(&plan.shape);
        let waits = self.waits_of(context, id, &plan);
        let blocked = waits.any() || !plan.after.each.is_empty() || plan.search.is_some();
        let phase = if blocked { Phase::Blocked } else { Phase::Queued };
        let range = plan.tasks();
        self.jobs.push(Job {
            search: self.new_search(&plan),
            batch: plan.batch_size.map(|size| Box::new(WorkQueue::new(size))),
            owner,
            workspace: submit.workspace,
            queue: submit.queue,
            experiment,
            plan: Shared::from(plan),
            shape,
            spec: Shared::from(submit.spec.clone()),
            request,
            revision: 0,
            submitted: self.clock,
            ended: None,
            tasks: Tasks::new(range, phase),
            waits,
            state: JobState::Queued,
            allocations: 0,
            cancels: Vec::new(),
            task_duration: None,
            failures: None,
            checkpoints: None,
            eviction: None,
            image: None,
            attempt_floor: None,
            bytes,
        });
        context.events.push(Event::Job { job: id, state: JobState::Queued });
        context.touch(id);
        self.begin_waiting(context, id);
        Ok(Reply::Job(id))
    }

    /// Refuses to change the indices of a job on which other arrays depend per index: they were
    /// validated against the current indices.
    fn check_indices_kept(&self, id: JobId, tasks: TaskRange) -> Result<(), Rejection> {
        if tasks == self.jobs[id].tasks.range() {
            return Ok(());
        }
        let by_index = |waiter: &JobId| self.jobs[*waiter].plan.after.each.contains(&id);
        match self.waiters_of(id).into_iter().find(by_index) {
            None => Ok(()),
            Some(waiter) => {
                let why = detail::indices_in_use(waiter);
                Err(Rejection::InUse(Object::Job(id), why))
            }
        }
    }

    /// Replaces a job of which no task has started.
    pub(super) fn replace(
        &mut self,
        context: &mut Context,
        id: JobId,
        revision: u32,
        new: &Submit,
    ) -> Result<Reply, Rejection> {
        let job = self.jobs.get(id).ok_or(Rejection::NotFound(Object::Job(id)))?;
        let counts = *job.tasks.counts();
        let waiting = counts.of(TaskState::Blocked) + counts.of(TaskState::Queued);
        let untouched = job.tasks.iter().all(|(_, status)| status.attempt.0 == 0);
        if waiting != job.tasks.range().len || !untouched {
            let state = detail::job_started(job.state);
            return Err(Rejection::WrongState(Object::Job(id), state));
        }
        if job.revision != revision {
            return Err(Rejection::Changed(Object::Job(id)));
        }
        if new.workspace != job.workspace {
            return Err(Rejection::invalid("workspace", detail::workspace_fixed()));
        }
        let plan = self.check_submit(id, new)?;
        self.check_indices_kept(id, plan.tasks())?;
        let job = &self.jobs[id];
        let bytes = self.bytes_of(new);
        let old = State::payers(job);
        let before = job.holding();
        let payers = Payers { queue: new.queue, ..old };
        let after = Holding { job_bytes: bytes.unwrap_or(0), ..before };
        self.check_quota(Some(job), &payers, &after)?;
        let experiment = self.join_experiment(context, new)?;
        self.forget_waiting(id);
        let job = &self.jobs[id];
        let old_place = job.place(id);
        let old_shape = job.shape;
        let old_experiment = job.experiment;
        self.pending.remove(&old_place);
        self.holdings.take_off(&old, &before);
        self.holdings.add(&payers, &after);
        self.queues[old.queue].jobs -= 1;
        self.queues[new.queue].jobs += 1;
        self.leave_experiment(context, old_experiment);
        let shape = self.shapes.acquire(&plan.shape);
        self.shapes.release(old_shape);
        let waits = self.waits_of(context, id, &plan);
        let blocked = waits.any() || !plan.after.each.is_empty() || plan.search.is_some();
        let phase = if blocked { Phase::Blocked } else { Phase::Queued };
        self.jobs[id].search = self.new_search(&plan);
        let job = &mut self.jobs[id];
        job.batch = plan.batch_size.map(|size| Box::new(WorkQueue::new(size)));
        job.tasks = Tasks::new(plan.tasks(), phase);
        job.queue = new.queue;
        job.experiment = experiment;
        job.shape = shape;
        job.waits = waits;
        job.plan = Shared::from(plan);
        job.spec = Shared::from(new.spec.clone());
        // An attempt that was recalled before its start may have pinned a digest.
        job.image = None;
        job.bytes = bytes;
        job.revision += 1;
        context.touch(id);
        context.changed(Object::Job(id));
        self.begin_waiting(context, id);
        if self.feature_level >= feature::OPERATIONS {
            // The new version has reset the hold.
            self.hold_if_unauthorized(context, id);
        }
        Ok(Reply::Job(id))
    }

    /// The conditions that block a job with this plan from starting.
    fn waits_of(&self, context: &Context, id: JobId, plan: &JobPlan) -> Waits {
        let unfinished =
            plan.after.whole().filter(|(other, _)| *other != id && !self.has_ended(*other));
        let until_ms = context.date_ms(plan.not_before_wall_ms);
        Waits {
            held: plan.hold.then(|| detail::HELD_AT_SUBMIT.into()),
            suspended: None,
            until_ms: if until_ms > context.now_ms { until_ms } else { 0 },
            jobs: u32::try_from(unfinished.count()).unwrap_or(u32::MAX),
        }
    }

    /// Registers a job's start time and dependencies, and resolves the dependencies that have
    /// already finished.
    fn begin_waiting(&mut self, context: &mut Context, id: JobId) {
        let job = &self.jobs[id];
        let until_ms = job.waits.until_ms;
        let range = job.tasks.range();
        let dependencies: Vec<_> = job.plan.after.all().collect();
        if until_ms > 0 {
            self.timers.set(until_ms, Timer::NotBefore(id));
        }
        for dependency in &dependencies {
            self.dependents.insert((*dependency, id), ());
            self.update_evictable(*dependency);
        }
        if !dependencies.is_empty() {
            self.resolve_dependencies(context, id);
            self.unblock_tasks(context, id, range);
        }
    }

    /// Unregisters a job's start time and dependencies.
    fn forget_waiting(&mut self, id: JobId) {
        let job = &self.jobs[id];
        let until_ms = job.waits.until_ms;
        let dependencies = job.plan.after.clone();
        self.timers.unset(until_ms, Timer::NotBefore(id));
        for dependency in dependencies.all() {
            self.dependents.remove(&(dependency, id));
            self.update_evictable(dependency);
        }
    }

    /// Whether a job has ended, or left the state after its end.
    pub(super) fn has_ended(&self, id: JobId) -> bool {
        self.jobs.get(id).is_none_or(|job| job.state.is_terminal())
    }

    /// Whether a job finished with the required outcome. `None` if it is unfinished or unknown.
    pub(super) fn satisfies(&self, id: JobId, wanted: RequiredOutcome) -> Option<bool> {
        let state = self.jobs.get(id)?.state;
        state.is_terminal().then(|| match wanted {
            RequiredOutcome::End => true,
            RequiredOutcome::Success if mutant!("dependency_any") => true,
            RequiredOutcome::Success => state == JobState::Succeeded,
            RequiredOutcome::Failure => state != JobState::Succeeded,
        })
    }

    /// Adds a job to its experiment, which is created on first use.
    fn join_experiment(
        &mut self,
        context: &mut Context,
        submit: &Submit,
    ) -> Result<Option<ExperimentId>, Rejection> {
        let Some(name) = submit.experiment.as_deref() else { return Ok(None) };
        let key = (submit.workspace, Box::from(name));
        if let Some(id) = self.experiment_names.get(&key).copied() {
            self.experiments[id].jobs += 1;
            return Ok(Some(id));
        }
        if self.experiments.len() >= limits::EXPERIMENTS_MAX {
            return Err(limit_reached(
                detail::too_many_experiments(),
                limits::EXPERIMENTS_MAX as u64,
            ));
        }
        let (workspace, name) = key.clone();
        let id = self.experiments.push(Experiment { workspace, name, jobs: 1 });
        self.experiment_names.insert(key, id);
        self.workspaces[workspace].holds += 1;
        context.changed(Object::Experiment(id));
        Ok(Some(id))
    }

    /// Removes a job from its experiment, and removes the experiment with its last job.
    pub(super) fn leave_experiment(&mut self, context: &mut Context, id: Option<ExperimentId>) {
        let Some(id) = id else { return };
        let experiment = &mut self.experiments[id];
        experiment.jobs -= 1;
        if experiment.jobs == 0 {
            let workspace = experiment.workspace;
            let name = experiment.name.clone();
            self.experiments.remove(id);
            self.experiment_names.remove(&(workspace, name));
            self.workspaces[workspace].holds -= 1;
            context.changed(Object::Experiment(id));
        }
    }

    /// Validates a submission, and returns its plan with the queue's defaults filled in.
    fn check_submit(&self, id: JobId, submit: &Submit) -> Result<JobPlan, Rejection> {
        let object = Object::Workspace(submit.workspace);
        self.workspaces.get(submit.workspace).ok_or(Rejection::NotFound(object))?;
        let object = Object::Queue(submit.queue);
        let queue = self.queues.get(submit.queue).ok_or(Rejection::NotFound(object))?;
        if !queue.set.accepts {
            return Err(Rejection::QueueClosed(object));
        }
        let mut plan = submit.plan.clone();
        plan.time_limit_ms = plan.time_limit_ms.or(queue.set.time_limit_default_ms);
        self.check_priority(submit.queue, plan.priority)?;
        self.check_time_limit(submit.queue, plan.time_limit_ms)?;
        check_field_limits(self.feature_level, submit)?;
        check_durations(&plan)?;
        self.check_search(submit.workspace, &mut plan)?;
        for shape in std::iter::once(&plan.shape).chain(&plan.any_of) {
            self.check_shape(shape)?;
        }
        self.check_after(id, submit.workspace, &plan)?;
        Ok(plan)
    }

    /// Checks that a queue allows a priority.
    pub(super) fn check_priority(
        &self,
        queue: yard_common::id::QueueId,
        priority: i32,
    ) -> Result<(), Rejection> {
        let max = self.queues[queue].set.job_priority_max.min(limits::PRIORITY_ABS_MAX);
        if priority > max || priority < -limits::PRIORITY_ABS_MAX {
            let problem = detail::priority_out_of_range(priority, limits::PRIORITY_ABS_MAX, max);
            return Err(Rejection::invalid("priority", problem));
        }
        Ok(())
    }

    /// Checks that a queue allows a time limit.
    pub(super) fn check_time_limit(
        &self,
        queue: yard_common::id::QueueId,
        limit_ms: Option<u64>,
    ) -> Result<(), Rejection> {
        let max_ms = self.queues[queue].set.time_limit_max_ms;
        let allowed_ms = max_ms.unwrap_or(limits::DURATION_MS_MAX);
        match limit_ms {
            Some(0) => Err(Rejection::invalid("time_limit", detail::zero_time_limit())),
            Some(limit_ms) if limit_ms > allowed_ms => {
                let problem = detail::time_limit_too_long(limit_ms, allowed_ms);
                Err(Rejection::invalid("time_limit", problem))
            }
            None if max_ms.is_some() => {
                let problem = detail::time_limit_required(allowed_ms);
                Err(Rejection::invalid("time_limit", problem))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn check_shape(&self, shape: &Shape) -> Result<(), Rejection> {
        if let Some(pool) = shape.pool {
            self.pools.get(pool).ok_or(Rejection::NotFound(Object::Pool(pool)))?;
        }
        let place = &shape.place;
        between("roles", shape.groups.len() as u64, 1, limits::GROUPS_MAX as u64)?;
        between("nodes", shape.nodes_min(), 1, limits::GANG_NODES_MAX)?;
        between("place.labels", place.labels.len() as u64, 0, limits::LABELS_MAX as u64)?;
        let names = place.exclude_nodes.len().max(place.only_nodes.len()) as u64;
        between("place.only_nodes", names, 0, limits::NODE_LIST_MAX as u64)?;
        if !place.labels.is_sorted() {
            return Err(Rejection::invalid("place.labels", detail::labels_unsorted()));
        }
        let needs = place.needs.as_deref().unwrap_or_default();
        between("needs", needs.len() as u64, 0, limits::CAPABILITIES_MAX as u64)?;
        if !needs.is_sorted_by(|a, b| a < b) {
            return Err(Rejection::invalid("needs", detail::needs_unsorted()));
        }
        let level = self.feature_level;
        shape.groups.iter().try_for_each(|group| check_group(level, group))
    }

    /// Validates a job's dependencies. All of them must be older jobs, so no cycle can form.
    fn check_after(
        &self,
        id: JobId,
        workspace: WorkspaceId,
        plan: &JobPlan,
    ) -> Result<(), Rejection> {
        let mut dependencies: Vec<_> = plan.after.all().collect();
        between("after", dependencies.len() as u64, 0, limits::DEPENDENCIES_MAX as u64)?;
        dependencies.sort_unstable();
        if dependencies.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(Rejection::invalid("after", detail::duplicate_dependency()));
        }
        for other in dependencies {
            let dependency = self.jobs.get(other).filter(|job| job.workspace == workspace);
            let dependency =
                dependency.filter(|_| other < id).ok_or(Rejection::NotFound(Object::Job(other)))?;
            let dependent_count = self.waiters_of(other).len() as u64;
            if dependent_count >= limits::DEPENDENTS_MAX as u64 {
                return Err(limit_reached(
                    detail::too_many_dependents(),
                    limits::DEPENDENTS_MAX as u64,
                ));
            }
            if plan.after.each.contains(&other) {
                if dependency.tasks.range() != plan.tasks() {
                    let problem = detail::indices_differ(other);
                    return Err(Rejection::invalid("after.each", problem));
                }
                if dependent_count >= limits::EACH_DEPENDENTS_MAX as u64 {
                    let limit = limits::EACH_DEPENDENTS_MAX as u64;
                    return Err(limit_reached(detail::too_many_index_dependents(), limit));
                }
            }
        }
        Ok(())
    }
}

impl Context {
    /// The user who issued the command. Fails for any other actor.
    pub(super) fn user(&self) -> Result<PrincipalId, Rejection> {
        match self.actor {
            Actor::User(user) => Ok(user),
            Actor::Leader | Actor::Node(_) | Actor::Bearer => {
                Err(Rejection::NotAllowed(detail::needs_user()))
            }
        }
    }
}

fn check_field_limits(level: FeatureLevel, submit: &Submit) -> Result<(), Rejection> {
    check_name(level, "name", &submit.plan.name)?;
    submit.experiment.as_deref().map_or(Ok(()), |name| check_name(level, "experiment", name))?;
    between("spec", submit.spec.len() as u64, 0, limits::SPEC_BYTES_MAX as u64)?;
    let plan = &submit.plan;
    between("any_of", plan.any_of.len() as u64, 0, limits::GROUPS_MAX as u64)?;
    between("retry.on", plan.retry.rules.len() as u64, 0, limits::RETRY_RULES_MAX as u64)?;
    let budgets = [plan.retry.infra, plan.retry.user, plan.retry.preempted.unwrap_or(0)];
    let largest = budgets.into_iter().max().unwrap_or(0);
    between("retry", largest, 0, limits::RETRIES_MAX)?;
    if let Some(sizing) = plan.sizing {
        let group = plan.shape.groups.get(usize::from(sizing.group));
        let group = group.ok_or_else(|| Rejection::invalid("spares", detail::no_such_role()))?;
        between("spares", sizing.spares, 0, group.nodes_min.saturating_sub(1))?;
        duration_between("regrow_after", sizing.regrow_after_ms, 0, limits::REGROW_AFTER_MS_MAX)?;
    }
    if let Some(array) = &plan.array {
        between("array", array.tasks.len, 1, limits::ARRAY_TASKS_MAX)?;
        let end = u64::from(array.tasks.first) + u64::from(array.tasks.len);
        between("array.indices", end, 1, u32::MAX.into())?;
        between("array.max_running", array.running_max.unwrap_or(1), 1, u32::MAX)?;
    }
    Ok(())
}

fn check_durations(plan: &JobPlan) -> Result<(), Rejection> {
    let max_ms = limits::DURATION_MS_MAX;
    duration_between("stop.grace", plan.grace_ms, 0, max_ms)?;
    duration_between("prepare_timeout", plan.prepare_ms, 0, max_ms)?;
    duration_between("isolation.lease", plan.isolation.lease_ms.unwrap_or(1), 1, max_ms)?;
    duration_between("retry.backoff", plan.retry.backoff_max_ms, 0, max_ms)?;
    duration_between("retry.healthy", plan.retry.healthy_ms.unwrap_or(0), 0, max_ms)?;
    duration_between("retry.backoff", plan.retry.backoff_min_ms, 0, plan.retry.backoff_max_ms)
}

fn check_group(level: FeatureLevel, group: &Group) -> Result<(), Rejection> {
    check_name(level, "roles.name", &group.name)?;
    between("nodes", group.nodes_min, 1, limits::GANG_NODES_MAX)?;
    let nodes_max = limits::GANG_NODES_MAX;
    between("nodes", group.nodes_max, group.nodes_min, nodes_max)?;
    let ranks_max = limits::RANKS_PER_NODE_MAX;
    between("ranks_per_node", group.ranks_per_node, 1, ranks_max)?;
    let models = group.gpus.models.len() as u64;
    between("resources.gpus", models, 0, limits::GPU_MODELS_MAX as u64)?;
    let devices_max = limits::NODE_DEVICES_MAX as u64;
    match group.gpus.count {
        GpuCount::None => Ok(()),
        GpuCount::Whole(count) => between("resources.gpus", count.into(), 1, devices_max),
        GpuCount::Mig(_, count) => between("resources.mig", count.into(), 1, devices_max),
        GpuCount::Part(parts) => {
            between("resources.gpus", parts.into(), 1, u64::from(GPU_PARTS) - 1)
        }
    }
}
