//! Submission of jobs, and replacement of jobs that have not started.
//!
//! In this file, a **shape** is a task's resource request (`TaskShape`), not a machine type. It
//! consists of **groups** of nodes, one per role of the job.

use super::Context;
use super::validation::{check_duration_range, check_name, check_range, limit_reached};
use crate::batch::WorkQueue;
use crate::command::{Actor, JobSubmission, Object, QueueConfig, Rejection, Reply};
use crate::detail;
use crate::event::Event;
use crate::feature;
use crate::job::{CompiledJob, Group, RequiredOutcome, TaskShape};
use crate::limits;
use crate::mutant;
use crate::sharing::Lockable;
use crate::state::{
    Experiment, Job, JobBlockers, QuotaSubjects, QuotaUsage, State, TaskPhase, Tasks, Timer,
};
use crate::table::Shared;
use yard_common::gpu::{GpuQuantity, WHOLE_GPU_PARTS};
use yard_common::id::{
    ExperimentId, FeatureLevel, JobId, PrincipalId, QueueId, RequestId, TaskRange, WorkspaceId,
};
use yard_common::state::{JobState, TaskState};

impl State {
    /// Validates and adds a new job.
    pub(super) fn submit_job(
        &mut self,
        context: &mut Context,
        owner: PrincipalId,
        request_id: RequestId,
        submission: &JobSubmission,
    ) -> Result<Reply, Rejection> {
        let id = self.jobs.next_id();
        if self.jobs.len() as u64 >= limits::JOBS_MAX {
            return Err(limit_reached(detail::too_many_jobs(), limits::JOBS_MAX));
        }
        let compiled = self.validated_compiled_job(id, owner, submission)?;
        let quota_subjects =
            QuotaSubjects { queue: submission.queue, workspace: submission.workspace, owner };
        let quota_bytes = self.quota_bytes_of(submission);
        let quota_usage = QuotaUsage {
            job_count: 1,
            job_bytes: quota_bytes.unwrap_or(0),
            ..QuotaUsage::default()
        };
        self.check_quota(/* replaced_job */ None, &quota_subjects, &quota_usage)?;
        let experiment = self.join_experiment(context, submission)?;
        self.quota_table.add(&quota_subjects, &quota_usage);
        self.workspaces[submission.workspace].job_count += 1;
        self.queues[submission.queue].job_count += 1;
        let shape_id = self.task_shapes.intern(&compiled.shape);
        let blockers = self.initial_blockers(context, id, owner, &compiled);
        let phase = initial_phase(&compiled, &blockers);
        let task_range = compiled.tasks();
        self.jobs.push(Job {
            search: self.new_search(&compiled),
            work_queue: compiled.batch_size.map(|size| Box::new(WorkQueue::new(size))),
            owner,
            workspace: submission.workspace,
            queue: submission.queue,
            experiment,
            compiled: Shared::from(compiled),
            task_shape_id: shape_id,
            spec: Shared::from(submission.spec.clone()),
            request_id,
            revision: 0,
            submitted_at: self.clock,
            finished_at: None,
            tasks: Tasks::new(task_range, phase),
            blockers,
            state: JobState::Queued,
            allocation_count: 0,
            cancellations: Vec::new(),
            task_duration: None,
            failures_by_node: None,
            checkpoints: None,
            last_preemption: None,
            resumes: None,
            image_pins: None,
            package_pins: None,
            attempt_floor: None,
            quota_bytes,
            wait_clock: None,
            operator_locks: None,
            inherited_tasks: None,
        });
        context.events.push(Event::JobStateChanged { job: id, state: JobState::Queued });
        context.mark_job_for_update(id);
        self.inherit_tasks(context, id);
        self.register_blockers(context, id);
        Ok(Reply::Job(id))
    }

    /// Gives the tasks that a retry does not repeat their status from the earlier job.
    fn inherit_tasks(&mut self, context: &mut Context, id: JobId) {
        let Some(retry) = &self.jobs[id].compiled.retry_of else { return };
        let inherited = self.jobs[retry.job].tasks_to_inherit(retry);
        for (inherited, status) in &inherited {
            self.jobs[id].tasks.set_inherited(inherited.tasks, *status);
            context.finished_tasks.push((id, inherited.tasks));
        }
        self.jobs[id].inherited_tasks = Some(inherited.into_iter().map(|(it, _)| it).collect());
    }

    /// Rejects a change to the task indices of a job on which other arrays depend by index, since
    /// those arrays were validated against the current indices.
    fn check_index_change(&self, id: JobId, new_tasks: TaskRange) -> Result<(), Rejection> {
        if new_tasks == self.jobs[id].tasks.range() {
            return Ok(());
        }
        match self.per_index_dependents_of(id).next() {
            None => Ok(()),
            Some(dependent) => {
                let problem = detail::indices_in_use(dependent);
                Err(Rejection::InUse(Object::Job(id), problem))
            }
        }
    }

    /// The unfinished arrays whose tasks wait for the tasks of this job (`after.each`).
    fn per_index_dependents_of(&self, id: JobId) -> impl Iterator<Item = JobId> {
        self.dependents_of(id).into_iter().filter(move |dependent| {
            self.jobs[*dependent].compiled.dependencies.per_index.contains(&id)
        })
    }

    /// Replaces a job whose tasks have not started.
    pub(super) fn replace_job(
        &mut self,
        context: &mut Context,
        id: JobId,
        revision: u32,
        replacement: &JobSubmission,
    ) -> Result<Reply, Rejection> {
        let job = self.jobs.get(id).ok_or(Rejection::NotFound(Object::Job(id)))?;
        check_replaceable(context.actor, id, job, revision, replacement)?;
        for setting in Lockable::ALL {
            self.check_unlocked(context.actor, id, setting)?;
        }
        let compiled = self.validated_compiled_job(id, job.owner, replacement)?;
        self.check_index_change(id, compiled.tasks())?;
        let job = &self.jobs[id];
        let quota_bytes = self.quota_bytes_of(replacement);
        let old_quota_subjects = State::quota_subjects(job);
        let old_quota_usage = job.quota_usage();
        let new_quota_subjects = QuotaSubjects { queue: replacement.queue, ..old_quota_subjects };
        let new_quota_usage = QuotaUsage { job_bytes: quota_bytes.unwrap_or(0), ..old_quota_usage };
        self.check_quota(Some(job), &new_quota_subjects, &new_quota_usage)?;
        let experiment = self.join_experiment(context, replacement)?;
        self.reset_wait_if_request_changes(id, replacement.queue, &compiled);
        // The replacement is not suspended. It is on hold, as after `yard hold`, only if it sets
        // `starts_held`. Remove the operator locks that no longer apply.
        self.unlock(id, Lockable::Suspension);
        if !compiled.starts_held {
            self.unlock(id, Lockable::Hold);
        }
        self.unregister_blockers(id);
        let job = &self.jobs[id];
        let old_pending_key = job.pending_key(id);
        let old_shape_id = job.task_shape_id;
        let old_experiment = job.experiment;
        self.pending_jobs.remove(&old_pending_key);
        self.quota_table.subtract(&old_quota_subjects, &old_quota_usage);
        self.quota_table.add(&new_quota_subjects, &new_quota_usage);
        self.queues[old_quota_subjects.queue].job_count -= 1;
        self.queues[replacement.queue].job_count += 1;
        self.leave_experiment(context, old_experiment);
        let shape_id = self.task_shapes.intern(&compiled.shape);
        self.task_shapes.release(old_shape_id);
        let blockers = self.initial_blockers(context, id, self.jobs[id].owner, &compiled);
        let phase = initial_phase(&compiled, &blockers);
        self.jobs[id].search = self.new_search(&compiled);
        let job = &mut self.jobs[id];
        job.work_queue = compiled.batch_size.map(|size| Box::new(WorkQueue::new(size)));
        job.tasks = Tasks::new(compiled.tasks(), phase);
        job.queue = replacement.queue;
        job.experiment = experiment;
        job.task_shape_id = shape_id;
        job.blockers = blockers;
        job.compiled = Shared::from(compiled);
        job.spec = Shared::from(replacement.spec.clone());
        // A task that was placed, and then returned to the queue before it started, may have pinned
        // an image digest and its packages.
        job.image_pins = None;
        job.package_pins = None;
        job.quota_bytes = quota_bytes;
        job.revision += 1;
        // A task that was placed may also have a record of managed checkpoints. If that record
        // stayed, the replacement's checkpoints would be treated as managed, whatever its settings.
        self.forget_checkpoints(context, id);
        context.mark_job_for_update(id);
        context.emit_changed(Object::Job(id));
        self.register_blockers(context, id);
        if self.feature_level >= feature::replay::RESTORE_AND_ACCESS {
            // The replacement has cleared the job's `hold_reason`, so set it again if the job's
            // owner has lost access.
            self.hold_if_unauthorized(context, id);
        }
        Ok(Reply::Job(id))
    }

    /// If a replacement changes a job's queue or resource request, drops the scheduler's promises
    /// to the job. If the new queue uses aging, also resets the job's waiting time. Without this, a
    /// job could gain precedence by waiting with one request, and then use it for another.
    fn reset_wait_if_request_changes(&mut self, id: JobId, queue: QueueId, compiled: &CompiledJob) {
        let job = &self.jobs[id];
        if job.queue == queue && job.compiled.alternatives().eq(compiled.alternatives()) {
            return;
        }
        self.drop_promises(|_, promised_job| promised_job == id);
        if self.queues[queue].settings.policy().effective_aging_ms().is_some() {
            self.move_to_back_of_queue(id);
        }
    }

    /// The conditions that a new or replaced job must wait for before it may start.
    /// `earliest_start_at_ms` is 0 if the job does not wait for a start time.
    fn initial_blockers(
        &self,
        context: &Context,
        id: JobId,
        owner: PrincipalId,
        compiled: &CompiledJob,
    ) -> JobBlockers {
        let awaited_namesake = compiled
            .singleton_marker
            .and_then(|_| self.find_blocking_namesake(id, owner, compiled));
        let unfinished_dependencies = compiled
            .dependencies
            .whole_jobs()
            .filter(|(dependency, _)| *dependency != id && !self.is_job_finished(*dependency));
        let earliest_start_at_ms = context.wall_to_cluster_ms(compiled.not_before_wall_ms);
        JobBlockers {
            hold_reason: compiled.starts_held.then(|| detail::HOLD_REASON_SUBMITTED_HELD.into()),
            suspend_reason: None,
            earliest_start_at_ms: if earliest_start_at_ms > context.now_ms {
                earliest_start_at_ms
            } else {
                0
            },
            unfinished_dependency_count: u32::try_from(unfinished_dependencies.count())
                .unwrap_or(u32::MAX)
                .saturating_add(awaited_namesake.is_some().into()),
            awaited_namesake,
        }
    }

    /// Registers a job's start time and dependencies, and resolves the dependencies that have
    /// already finished.
    fn register_blockers(&mut self, context: &mut Context, id: JobId) {
        let job = &self.jobs[id];
        let earliest_start_at_ms = job.blockers.earliest_start_at_ms;
        let task_range = job.tasks.range();
        let dependencies: Vec<_> = job.awaited_jobs().collect();
        if earliest_start_at_ms > 0 {
            self.timers.set(earliest_start_at_ms, Timer::NotBefore(id));
        }
        for dependency in &dependencies {
            self.dependents.insert((*dependency, id), ());
            self.update_job_evictability(*dependency);
        }
        if !dependencies.is_empty() {
            self.resolve_dependencies(context, id);
            self.unblock_tasks(context, id, task_range);
        }
    }

    /// Unregisters a job's start time and dependencies.
    fn unregister_blockers(&mut self, id: JobId) {
        let job = &self.jobs[id];
        let earliest_start_at_ms = job.blockers.earliest_start_at_ms;
        let dependencies: Vec<_> = job.awaited_jobs().collect();
        self.timers.cancel(earliest_start_at_ms, Timer::NotBefore(id));
        for dependency in dependencies {
            self.dependents.remove(&(dependency, id));
            self.update_job_evictability(dependency);
        }
    }

    /// Whether a job has finished. A job that is no longer in the state counts as finished.
    pub(super) fn is_job_finished(&self, id: JobId) -> bool {
        self.jobs.get(id).is_none_or(|job| job.state.is_terminal())
    }

    /// Whether a job finished with the required outcome. `None` if it is unfinished or unknown.
    pub(super) fn has_finished_with(
        &self,
        id: JobId,
        required_outcome: RequiredOutcome,
    ) -> Option<bool> {
        let state = self.jobs.get(id)?.state;
        state.is_terminal().then(|| match required_outcome {
            RequiredOutcome::Any => true,
            RequiredOutcome::Success if mutant!("failed_dependency_accepted") => true,
            RequiredOutcome::Success => state == JobState::Succeeded,
            RequiredOutcome::Failure => state != JobState::Succeeded,
        })
    }

    /// Adds a job to its experiment, which is created on first use.
    fn join_experiment(
        &mut self,
        context: &mut Context,
        submission: &JobSubmission,
    ) -> Result<Option<ExperimentId>, Rejection> {
        let Some(name) = submission.experiment.as_deref() else { return Ok(None) };
        let key = (submission.workspace, Box::from(name));
        if let Some(id) = self.experiment_names.get(&key).copied() {
            self.experiments[id].job_count += 1;
            return Ok(Some(id));
        }
        if self.experiments.len() >= limits::EXPERIMENTS_MAX {
            return Err(limit_reached(
                detail::too_many_experiments(),
                limits::EXPERIMENTS_MAX as u64,
            ));
        }
        let (workspace, name) = key.clone();
        let id = self.experiments.push(Experiment { workspace, name, job_count: 1 });
        self.experiment_names.insert(key, id);
        self.workspaces[workspace].non_job_object_count += 1;
        context.emit_changed(Object::Experiment(id));
        Ok(Some(id))
    }

    /// Removes a job from its experiment. An experiment without jobs is removed too.
    pub(super) fn leave_experiment(&mut self, context: &mut Context, id: Option<ExperimentId>) {
        let Some(id) = id else { return };
        let experiment = &mut self.experiments[id];
        experiment.job_count -= 1;
        if experiment.job_count == 0 {
            let workspace = experiment.workspace;
            let name = experiment.name.clone();
            self.experiments.remove(id);
            self.experiment_names.remove(&(workspace, name));
            self.workspaces[workspace].non_job_object_count -= 1;
            context.emit_changed(Object::Experiment(id));
        }
    }

    /// Validates a submission, and returns its compiled job with the queue's defaults and limits.
    fn validated_compiled_job(
        &self,
        id: JobId,
        owner: PrincipalId,
        submission: &JobSubmission,
    ) -> Result<CompiledJob, Rejection> {
        let workspace_object = Object::Workspace(submission.workspace);
        self.workspaces.get(submission.workspace).ok_or(Rejection::NotFound(workspace_object))?;
        let queue_object = Object::Queue(submission.queue);
        let queue = self.queues.get(submission.queue).ok_or(Rejection::NotFound(queue_object))?;
        if !queue.settings.accepts_jobs {
            return Err(Rejection::QueueClosed(queue_object));
        }
        let mut compiled = submission.compiled.clone();
        compiled.time_limit_ms = compiled.time_limit_ms.or(queue.settings.time_limit_default_ms);
        self.check_admitted(submission.queue, submission.workspace, owner, &compiled)?;
        check_priority(&queue.settings, compiled.priority)?;
        check_time_limit(&queue.settings, compiled.time_limit_ms)?;
        check_field_limits(self.feature_level, submission)?;
        check_durations(&compiled)?;
        compiled.shorten_to_limits_of(&queue.settings);
        self.validate_and_link_to_base_search(submission.workspace, &mut compiled)?;
        for shape in std::iter::once(&compiled.shape).chain(&compiled.other_shapes) {
            self.check_shape(shape)?;
        }
        self.check_dependencies(id, submission.workspace, &compiled)?;
        let pins = compiled.pinned_data.as_deref().unwrap_or_default();
        check_range("inputs", pins.len(), 0, limits::SPEC_ENTRIES_MAX)?;
        for pin in pins {
            let version = self.data.get(submission.workspace, &pin.name, Some(pin.number));
            version.ok_or(Rejection::NotFound(Object::Data))?;
        }
        self.check_kept_job_limits(owner, &compiled)?;
        if let Some(retention) = &mut compiled.retention {
            retention.default_ms = queue.settings.rules().keep_default_ms;
        }
        if let Some(retry) = &compiled.retry_of {
            check_range("retry_of", retry.tasks.len(), 0, limits::SPEC_ENTRIES_MAX)?;
            let earlier = self.jobs.get(retry.job).filter(|job| {
                job.workspace == submission.workspace && job.can_be_completed_by(&compiled)
            });
            earlier.ok_or(Rejection::NotFound(Object::Job(retry.job)))?;
        }
        Ok(compiled)
    }

    fn check_shape(&self, shape: &TaskShape) -> Result<(), Rejection> {
        if let Some(pool) = shape.pool {
            self.pools.get(pool).ok_or(Rejection::NotFound(Object::Pool(pool)))?;
        }
        let selector = &shape.selector;
        check_range("roles", shape.groups.len() as u64, 1, limits::NODE_GROUPS_MAX as u64)?;
        check_range("nodes", shape.nodes_min(), 1, limits::GANG_NODES_MAX)?;
        check_range("place.labels", selector.labels.len() as u64, 0, limits::LABELS_MAX as u64)?;
        let longest_node_list_len =
            selector.exclude_nodes.len().max(selector.only_nodes.len()) as u64;
        check_range("place.only_nodes", longest_node_list_len, 0, limits::NODE_LIST_MAX as u64)?;
        if !selector.labels.is_sorted() {
            return Err(Rejection::invalid("place.labels", detail::labels_unsorted()));
        }
        let capabilities = selector.required_capabilities.as_deref().unwrap_or_default();
        check_range("needs", capabilities.len() as u64, 0, limits::CAPABILITIES_MAX as u64)?;
        if !capabilities.is_sorted_by(|left, right| left < right) {
            return Err(Rejection::invalid("needs", detail::needs_unsorted()));
        }
        let level = self.feature_level;
        shape.groups.iter().try_for_each(|group| check_group(level, group))
    }

    /// Validates a job's dependencies. All of them must be older jobs, so no cycle can form.
    fn check_dependencies(
        &self,
        id: JobId,
        workspace: WorkspaceId,
        compiled: &CompiledJob,
    ) -> Result<(), Rejection> {
        let mut dependencies: Vec<_> = compiled.dependencies.job_ids().collect();
        check_range("after", dependencies.len() as u64, 0, limits::DEPENDENCIES_MAX as u64)?;
        dependencies.sort_unstable();
        if dependencies.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(Rejection::invalid("after", detail::duplicate_dependency()));
        }
        for dependency_id in dependencies {
            let dependency = self.jobs.get(dependency_id).filter(|job| job.workspace == workspace);
            let dependency = dependency
                .filter(|_| dependency_id < id)
                .ok_or(Rejection::NotFound(Object::Job(dependency_id)))?;
            let dependent_count = self.dependents_of(dependency_id).len() as u64;
            if dependent_count >= limits::DEPENDENTS_MAX as u64 {
                return Err(limit_reached(
                    detail::too_many_dependents(),
                    limits::DEPENDENTS_MAX as u64,
                ));
            }
            if compiled.dependencies.per_index.contains(&dependency_id) {
                if dependency.tasks.range() != compiled.tasks() {
                    let problem = detail::indices_differ(dependency_id);
                    return Err(Rejection::invalid("after.each", problem));
                }
                // Below this feature level, dependents of all kinds counted toward the limit.
                let array_count = if self.feature_level >= feature::replay::PERSONAL_SECRETS {
                    let arrays = self.per_index_dependents_of(dependency_id);
                    arrays.filter(|dependent| *dependent != id).count() as u64
                } else {
                    dependent_count
                };
                if array_count >= limits::PER_INDEX_DEPENDENTS_MAX as u64 {
                    let limit = limits::PER_INDEX_DEPENDENTS_MAX as u64;
                    return Err(limit_reached(detail::too_many_index_dependents(), limit));
                }
            }
        }
        Ok(())
    }
}

impl Context {
    /// The user who issued the command. Fails for the leader, a node, and the bearer of a token.
    pub(super) fn require_user(&self) -> Result<PrincipalId, Rejection> {
        match self.actor {
            Actor::User(user) => Ok(user),
            Actor::Leader | Actor::Node(_) | Actor::TokenBearer => {
                Err(Rejection::NotAllowed(detail::needs_user()))
            }
        }
    }
}

/// Checks that a queue allows a priority.
pub(super) fn check_priority(queue: &QueueConfig, priority: i32) -> Result<(), Rejection> {
    let priority_max = queue.job_priority_max.min(limits::PRIORITY_ABS_MAX);
    if priority > priority_max || priority < -limits::PRIORITY_ABS_MAX {
        let problem =
            detail::priority_out_of_range(priority, limits::PRIORITY_ABS_MAX, priority_max);
        return Err(Rejection::invalid("priority", problem));
    }
    Ok(())
}

/// Checks that a queue allows a time limit.
pub(super) fn check_time_limit(
    queue: &QueueConfig,
    limit_ms: Option<u64>,
) -> Result<(), Rejection> {
    let allowed_ms = queue.time_limit_max_ms.unwrap_or(limits::DURATION_MS_MAX);
    match limit_ms {
        Some(0) => Err(Rejection::invalid("time_limit", detail::zero_time_limit())),
        Some(limit_ms) if limit_ms > allowed_ms => {
            let problem = detail::time_limit_too_long(limit_ms, allowed_ms);
            Err(Rejection::invalid("time_limit", problem))
        }
        None if queue.time_limit_max_ms.is_some() => {
            let problem = detail::time_limit_required(allowed_ms);
            Err(Rejection::invalid("time_limit", problem))
        }
        Some(_) | None => Ok(()),
    }
}

/// The phase in which the tasks of a new or replaced job begin. Per-index dependencies and searches
/// unblock their tasks one by one.
fn initial_phase(compiled: &CompiledJob, blockers: &JobBlockers) -> TaskPhase {
    let is_blocked = blockers.is_blocking()
        || !compiled.dependencies.per_index.is_empty()
        || compiled.search.is_some();
    if is_blocked { TaskPhase::Blocked } else { TaskPhase::Queued }
}

/// Checks that no task of a job has started, that the job still has the revision that the client
/// read, that the replacement is in the same workspace, and that only the owner chooses a command
/// that receives the owner's secrets.
fn check_replaceable(
    actor: Actor,
    id: JobId,
    job: &Job,
    revision: u32,
    replacement: &JobSubmission,
) -> Result<(), Rejection> {
    let counts = *job.tasks.counts();
    let waiting_count = counts.in_state(TaskState::Blocked) + counts.in_state(TaskState::Queued);
    let has_no_attempts = job.tasks.iter().all(|(_, status)| status.attempt.0 == 0);
    if waiting_count != job.tasks.range().len || !has_no_attempts {
        let problem = detail::job_started(job.state);
        return Err(Rejection::WrongState(Object::Job(id), problem));
    }
    if job.revision != revision {
        return Err(Rejection::Changed(Object::Job(id)));
    }
    if replacement.workspace != job.workspace {
        return Err(Rejection::invalid("workspace", detail::workspace_fixed()));
    }
    if replacement.compiled.owner_secrets.is_some() && actor != Actor::User(job.owner) {
        return Err(Rejection::NotAllowed(detail::needs_owner_of_secrets()));
    }
    Ok(())
}

fn check_field_limits(level: FeatureLevel, submission: &JobSubmission) -> Result<(), Rejection> {
    check_name(level, "name", &submission.compiled.name)?;
    submission
        .experiment
        .as_deref()
        .map_or(Ok(()), |name| check_name(level, "experiment", name))?;
    check_range("spec", submission.spec.len() as u64, 0, limits::SPEC_BYTES_MAX as u64)?;
    let compiled = &submission.compiled;
    if let Some(secrets) = &compiled.owner_secrets {
        let submitted_names = secrets.submitted.iter().map(|secret| &secret.name);
        let names: Vec<_> = secrets.personal.iter().chain(submitted_names).collect();
        check_range("secrets", names.len(), 1, limits::SPEC_ENTRIES_MAX)?;
        names.iter().try_for_each(|name| check_name(level, "secrets", name))?;
        let bytes_max = limits::SUBMITTED_SECRETS_BYTES_MAX as u64;
        check_range("secrets", compiled.submitted_secret_bytes(), 0, bytes_max)?;
    }
    check_range("any_of", compiled.other_shapes.len() as u64, 0, limits::NODE_GROUPS_MAX as u64)?;
    check_range("retry.on", compiled.retry.rules.len() as u64, 0, limits::RETRY_RULES_MAX as u64)?;
    let retry_limits =
        [compiled.retry.infra, compiled.retry.user, compiled.retry.preempted.unwrap_or(0)];
    let largest_retry_limit = retry_limits.into_iter().max().unwrap_or(0);
    check_range("retry", largest_retry_limit, 0, limits::RETRIES_MAX)?;
    if let Some(sizing) = compiled.sizing {
        let group = compiled.shape.groups.get(usize::from(sizing.group_index));
        let group = group.ok_or_else(|| Rejection::invalid("spares", detail::no_such_role()))?;
        check_range("spares", sizing.spare_count, 0, group.nodes_min.saturating_sub(1))?;
        check_duration_range(
            "regrow_after",
            sizing.regrow_after_ms,
            0,
            limits::REGROW_AFTER_MS_MAX,
        )?;
    }
    if let Some(array) = &compiled.array {
        check_range("array", array.tasks.len, 1, limits::ARRAY_TASKS_MAX)?;
        let end_index = u64::from(array.tasks.first) + u64::from(array.tasks.len);
        check_range("array.indices", end_index, 1, u32::MAX.into())?;
        check_range("array.max_running", array.running_max.unwrap_or(1), 1, u32::MAX)?;
    }
    Ok(())
}

fn check_durations(compiled: &CompiledJob) -> Result<(), Rejection> {
    let max_ms = limits::DURATION_MS_MAX;
    check_duration_range("stop.grace", compiled.grace_ms, 0, max_ms)?;
    check_duration_range("prepare_timeout", compiled.prepare_timeout_ms, 0, max_ms)?;
    check_duration_range("isolation.lease", compiled.isolation.lease_ms.unwrap_or(1), 1, max_ms)?;
    check_duration_range("retry.backoff", compiled.retry.backoff_max_ms, 0, max_ms)?;
    check_duration_range("retry.healthy", compiled.retry.reset_runtime_ms.unwrap_or(0), 0, max_ms)?;
    check_duration_range(
        "retry.backoff",
        compiled.retry.backoff_min_ms,
        0,
        compiled.retry.backoff_max_ms,
    )
}

fn check_group(level: FeatureLevel, group: &Group) -> Result<(), Rejection> {
    check_name(level, "roles.name", &group.name)?;
    check_range("nodes", group.nodes_min, 1, limits::GANG_NODES_MAX)?;
    let nodes_max = limits::GANG_NODES_MAX;
    check_range("nodes", group.nodes_max, group.nodes_min, nodes_max)?;
    let ranks_max = limits::RANKS_PER_NODE_MAX;
    check_range("ranks_per_node", group.ranks_per_node, 1, ranks_max)?;
    let model_count = group.gpus.models.len() as u64;
    check_range("resources.gpus", model_count, 0, limits::GPU_MODELS_MAX as u64)?;
    let devices_max = limits::NODE_DEVICES_MAX as u64;
    match group.gpus.count {
        GpuQuantity::None => Ok(()),
        GpuQuantity::Whole(count) => check_range("resources.gpus", count.into(), 1, devices_max),
        GpuQuantity::Mig(_, count) => check_range("resources.mig", count.into(), 1, devices_max),
        GpuQuantity::Part(parts) => {
            check_range("resources.gpus", parts.into(), 1, u64::from(WHOLE_GPU_PARTS) - 1)
        }
    }
}
