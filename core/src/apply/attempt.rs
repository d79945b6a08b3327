//! Stops and ends attempts, and releases their resources.
//!
//! A **leftover** is an assignment of an ended attempt that its node has not yet reported as
//! reaped. Its resources stay in use until that report. To **recall** a task is to take it back
//! from its node before it starts.

use super::Context;
use super::recall::RecallScope;
use super::resume::EndedAttempt;
use crate::event::Event;
use crate::feature;
use crate::fit::granted_gpu_model;
use crate::limits::{CHAIN_DURATION_MS, PROGRESS_RUNTIME_MS_MIN};
use crate::mutant;
use crate::retry::{
    RelocationTiming, RetryVerdict, TaskOutcome, decide, relocation_verdict,
    reset_infra_after_long_run,
};
use crate::state::{
    Allocation, Assignment, BilledResources, Leftover, Node, QuotaUsage, State, TaskPhase,
    TaskStatus, Timer, UsageKey,
};
use yard_common::cause::Fault;
use yard_common::id::{
    AllocationId, AttemptNumber, Generation, JobId, NodeId, TaskId, TaskIndex, TaskRange,
};
use yard_common::state::{AssignmentState, AttemptState};
use yard_common::{Amounts, ExitCause};

impl State {
    /// Stops the tasks in `range` that hold resources. If `cause` is `Cancelled`, also cancels the
    /// pending tasks in `range`. Returns the number of affected tasks.
    pub(super) fn stop_tasks(
        &mut self,
        context: &mut Context,
        job_id: JobId,
        range: TaskRange,
        cause: ExitCause,
    ) -> u32 {
        let mut affected_count = 0;
        if cause == ExitCause::Cancelled {
            let is_pending = |phase: TaskPhase| phase.state().is_pending();
            affected_count = self.move_tasks(
                context,
                job_id,
                range,
                is_pending,
                TaskPhase::Cancelled,
                Some(cause),
            );
            self.rearm_backoff_timer(job_id, range.end());
        }
        let statuses = self.jobs[job_id].tasks.within(range);
        let allocated_ranges: Vec<_> = statuses
            .filter_map(|(tasks, status)| Some((tasks, status.phase.allocation()?)))
            .collect();
        for (tasks, allocation_id) in allocated_ranges {
            self.stop_tasks_in_chain(context, allocation_id, tasks, cause);
            affected_count += tasks.len;
        }
        affected_count
    }

    /// Sets a back-off timer for the task that follows a cancelled range, if that task is in
    /// back-off. Tasks that entered back-off together share one timer. It is keyed by the first of
    /// them, which may just have been cancelled.
    fn rearm_backoff_timer(&mut self, job_id: JobId, following_task: TaskIndex) {
        if let Some(TaskStatus { phase: TaskPhase::Backoff(until_ms), .. }) =
            self.jobs[job_id].tasks.get(following_task)
        {
            self.timers.set(*until_ms, Timer::Backoff(job_id, following_task));
        }
    }

    /// Stops a range of tasks of one chain. If the chain's current task is in the range, it is
    /// stopped. Otherwise all tasks behind the current one are recalled, even those outside the
    /// range. A requeue recalls nothing, since those tasks have not started.
    fn stop_tasks_in_chain(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        tasks: TaskRange,
        cause: ExitCause,
    ) {
        // An earlier task range of the same request may have ended the allocation.
        let Some(allocation) = self.allocations.get_mut(id) else { return };
        let current_task = allocation.remaining_chain().tasks().next().map(|(index, _)| index);
        // The simulator's deliberate bug `cancel_lost` retries a cancelled task.
        let cause = match cause {
            ExitCause::Cancelled if mutant!("cancel_lost") => ExitCause::Requeued,
            cause => cause,
        };
        if cause == ExitCause::Cancelled && !allocation.cancelled_tasks.contains(&tasks) {
            allocation.cancelled_tasks.push(tasks);
        }
        if current_task.is_some_and(|current_task| tasks.contains(current_task)) {
            // A script may requeue itself when it gets the stop signal at its time limit. The
            // requeue then replaces the timeout as the cause of the stop.
            let overrides_timeout = cause == ExitCause::Requeued
                && allocation.stop_cause == Some(ExitCause::TimedOut)
                && self.feature_level >= feature::replay::STEPS;
            if overrides_timeout {
                allocation.stop_cause = Some(cause);
                self.bump_gang_generations(context, id);
            }
            self.begin_stop(context, id, cause);
        } else if cause != ExitCause::Requeued {
            self.recall_tasks(context, id, RecallScope::BehindCurrent);
        }
        if !self.allocations[id].holds_resources() {
            self.end_allocation_if_over(context, id);
        }
    }

    /// Begins to stop an allocation's attempt. The first cause is kept, except that a cancel
    /// overrides any other: the cancel was acknowledged to the user, so the task must not run
    /// again.
    pub(super) fn begin_stop(&mut self, context: &mut Context, id: AllocationId, cause: ExitCause) {
        let allocation = &mut self.allocations[id];
        // Neither a limit nor a need for its resources is a reason to stop a wait for copies.
        if !allocation.holds_resources() && matches!(cause.fault(), Fault::User | Fault::Reclaim) {
            return;
        }
        if allocation.state == AttemptState::Stopping {
            if cause == ExitCause::Cancelled && allocation.stop_cause.replace(cause) != Some(cause)
            {
                // Since the feature level `POOL_VOLUMES`, nodes are notified when a stopping
                // attempt is cancelled. They then spend less time saving its results.
                let notifies_nodes_of_cancel = self.feature_level >= feature::replay::POOL_VOLUMES;
                if notifies_nodes_of_cancel {
                    self.bump_gang_generations(context, id);
                }
                self.mark_checkpoints_for_update(context, id);
            }
            return self.handle_repeated_stop(context, id, cause);
        }
        assert!(allocation.state.may_become(AttemptState::Stopping), "allocation {id} has ended");
        allocation.state = AttemptState::Stopping;
        allocation.stop_cause = Some(cause);
        self.clear_stall(id);
        self.begin_checkpoint_wait(context, id, cause);
        self.record_kill_deadline(id);
        let allocation = &mut self.allocations[id];
        // No task of the chain may start after the current one.
        allocation.startable_task_count = allocation
            .startable_task_count
            .min(allocation.started_task_count.max(allocation.ended_task_count + 1));
        let job_id = allocation.job;
        let current_task = allocation.remaining_chain().tasks().next();
        let deadline_at_ms = allocation.deadline_at_ms.take();
        if let Some(at_ms) = deadline_at_ms {
            self.timers.cancel(at_ms, Timer::Deadline(id));
        }
        if let Some((index, _)) = current_task
            && let Some(status) = self.jobs[job_id].tasks.get(index).copied()
        {
            let new_status = TaskStatus { phase: TaskPhase::Stopping(id), ..status };
            self.set_task_status(context, job_id, TaskRange::one(index), new_status);
        }
        self.bump_gang_generations(context, id);
    }

    /// Increments the desired set's generation on every node of an allocation, so that the leader
    /// sends each of them its new desired set.
    pub(super) fn bump_gang_generations(&mut self, context: &mut Context, id: AllocationId) {
        for assignment_index in 0..self.allocations[id].assignments.len() {
            self.bump_generation(context, self.allocations[id].assignments[assignment_index].node);
        }
    }

    /// Increments the generation of a node's desired set, if the node still exists.
    pub(super) fn bump_generation(&mut self, context: &mut Context, id: NodeId) {
        if let Some(node) = self.nodes.get_mut(id) {
            context.bump_generation(id, node);
        }
    }

    /// Ends one attempt of each task in `tasks`, and applies the retry rules to those tasks.
    pub(super) fn end_attempts_and_decide_retries(
        &mut self,
        context: &mut Context,
        job_id: JobId,
        tasks: TaskRange,
        attempt: AttemptNumber,
        cause: ExitCause,
        allocation_id: AllocationId,
    ) {
        let cause = self.apply_drain_policy_to_cause(allocation_id, job_id, tasks, cause);
        context.events.push(Event::AttemptEnded {
            job: job_id,
            tasks,
            attempt,
            cause,
            allocation: allocation_id,
        });
        if matches!(cause.fault(), Fault::None | Fault::User | Fault::Request) {
            self.record_work_done(context, allocation_id);
        }
        // A *relocation* retries tasks on another node, because their own node lacked a path.
        // `None` means that the ordinary retry rules apply.
        let relocation_timing =
            self.handle_missing_path(context, job_id, tasks, allocation_id, cause);
        let allocation = self.allocations.get_mut(allocation_id);
        let runtime_ms = allocation
            .as_ref()
            .map_or(0, |allocation| context.now_ms.saturating_sub(allocation.started_at_ms()));
        let hang = allocation.and_then(|allocation| allocation.hang.take());
        let hang = hang.as_deref();
        let mut is_retried = false;
        let mut next_task = tasks.first;
        while let Some((mut subrange, status)) =
            self.jobs[job_id].tasks.first_range_within(next_task, tasks.end())
        {
            let task = TaskId { job: job_id, index: subrange.first };
            let ended = EndedAttempt { task, attempt, allocation: allocation_id, cause, hang };
            if self.may_auto_resume(&ended) {
                // `auto_resume` decides about each task separately.
                subrange = TaskRange::one(task.index);
            }
            next_task = subrange.end();
            let verdict = self.retry_verdict(context, &ended, subrange, status, relocation_timing);
            is_retried |= matches!(verdict, RetryVerdict::Retry { .. });
            self.apply_verdict(context, job_id, subrange, status, cause, verdict);
        }
        // Once the attempts that failed through a job's own fault have used up its time limit, the
        // job moves to the back of its queue. Such a job gets no repair, because a repair would
        // schedule it ahead of all queues.
        let has_lost_queue_position =
            is_retried && self.end_turn_if_time_limit_is_used_up(job_id, cause, runtime_ms);
        if !has_lost_queue_position {
            self.begin_repair(context.now_ms, allocation_id, tasks.first, cause);
        }
        if let Some(hang) = hang {
            let task = TaskId { job: job_id, index: tasks.first };
            self.blame_hang(context, task, attempt, cause, hang);
        }
    }

    /// Decides whether `tasks`, which begin with the task of `ended`, get another attempt.
    fn retry_verdict(
        &mut self,
        context: &mut Context,
        ended: &EndedAttempt<'_>,
        tasks: TaskRange,
        status: TaskStatus,
        relocation_timing: Option<RelocationTiming>,
    ) -> RetryVerdict {
        let EndedAttempt { task, attempt, allocation: allocation_id, cause, .. } = *ended;
        let allocation = self.allocations.get(allocation_id);
        let runtime_ms =
            allocation.map_or(0, |allocation| allocation.current_task_runtime_ms(context.now_ms));
        if let Some(allocation) = allocation.filter(|_| cause == ExitCause::WritesLost) {
            // Any task of the chain may be at fault. A task that has used a retry runs alone.
            if allocation.unsaved_exits.is_some() && allocation.started_task_count > 1 {
                let mut counts = status.retry_counts;
                counts.infra = counts.infra.saturating_add(1);
                return RetryVerdict::Retry { delay_ms: 0, counts };
            }
            // Another attempt would repeat all the work, and write the same output.
            if allocation.copy_failure_marker.is_some() {
                return RetryVerdict::Finish(TaskOutcome::Failed);
            }
        }
        let compiled = &self.jobs[task.job].compiled;
        let mut counts = reset_infra_after_long_run(
            self.feature_level,
            &compiled.retry,
            status.retry_counts,
            runtime_ms,
        );
        // With `auto_resume`, an attempt that made progress resets the count of infrastructure
        // failures. An attempt has made progress if it saved a checkpoint, and either lost a node
        // or ran for long enough.
        if compiled.auto_resumes()
            && (cause == ExitCause::NodeLost || runtime_ms >= PROGRESS_RUNTIME_MS_MIN)
            && self.checkpoint_step_of(task, attempt).is_some()
        {
            counts.infra = 0;
        }
        if let Some(verdict) =
            relocation_timing.and_then(|timing| relocation_verdict(timing, counts))
        {
            return verdict;
        }
        // Only consecutive relocations are limited, so any other outcome resets their count.
        counts.relocation_count = None;
        // A failure costs no retry if it happened on a node that a resize had just added to the
        // gang, if a machine was scaled in or reclaimed, or if a snapshot may not load.
        if self.has_failed_on_added_node(allocation_id, cause, runtime_ms)
            || self.try_grant_free_retry(allocation_id, task.job, tasks, cause, counts)
            || self.retries_for_failed_load(context, task, cause, runtime_ms)
        {
            return RetryVerdict::Retry { delay_ms: 0, counts };
        }
        if self.may_auto_resume(ended)
            && let Some(verdict) = self.auto_resume_verdict(ended, runtime_ms, counts)
        {
            return verdict;
        }
        decide(self.feature_level, cause, &self.jobs[task.job].compiled.retry, counts)
    }

    /// Moves tasks whose attempt has ended to the phase that `verdict` calls for. Tasks that reach
    /// a terminal phase keep their previous retry counts.
    pub(super) fn apply_verdict(
        &mut self,
        context: &mut Context,
        job_id: JobId,
        tasks: TaskRange,
        status: TaskStatus,
        cause: ExitCause,
        verdict: RetryVerdict,
    ) {
        let is_blocked = self.jobs[job_id].is_task_blocked(tasks.first);
        let (phase, retry_counts) = match verdict {
            RetryVerdict::Finish(TaskOutcome::Succeeded) => {
                (TaskPhase::Succeeded, status.retry_counts)
            }
            RetryVerdict::Finish(TaskOutcome::Failed) => (TaskPhase::Failed, status.retry_counts),
            RetryVerdict::Finish(TaskOutcome::Cancelled) => {
                (TaskPhase::Cancelled, status.retry_counts)
            }
            RetryVerdict::Retry { counts: retry_counts, .. } if is_blocked => {
                (TaskPhase::Blocked, retry_counts)
            }
            RetryVerdict::Retry { delay_ms: 0, counts: retry_counts } => {
                (TaskPhase::Queued, retry_counts)
            }
            RetryVerdict::Retry { delay_ms, counts: retry_counts } => {
                (TaskPhase::Backoff(context.now_ms.saturating_add(delay_ms)), retry_counts)
            }
        };
        if let TaskPhase::Backoff(until_ms) = phase {
            self.timers.set(until_ms, Timer::Backoff(job_id, tasks.first));
        }
        let new_status = TaskStatus { phase, retry_counts, cause: Some(cause), ..status };
        self.set_task_status(context, job_id, tasks, new_status);
    }

    /// Ends an allocation whose ranks have all exited or been lost. Ends the attempts that started,
    /// and returns the other tasks to the queue.
    pub(super) fn end_allocation(&mut self, context: &mut Context, id: AllocationId) {
        self.end_saved_tasks(context, id, /* saved_count */ u32::MAX);
        let allocation = &mut self.allocations[id];
        if allocation.ends_tasks_one_by_one() && !allocation.remaining_chain().is_empty() {
            // Discard the recorded exit: it belongs to the previous task of the chain.
            allocation.assignments[0].exit_cause = None;
        }
        let allocation = &self.allocations[id];
        let job_id = allocation.job;
        let remaining_chain = allocation.remaining_chain();
        let reported_running_count =
            allocation.started_task_count.saturating_sub(allocation.ended_task_count);
        // A stopped attempt may have started without reporting it, unless it is a gang that was
        // recalled before its nodes were instructed to start.
        let was_recalled_before_start =
            allocation.assignments.len() > 1 && allocation.startable_task_count == 0;
        let may_have_started = allocation.stop_cause.is_some() && !was_recalled_before_start;
        // An attempt that died before reporting its start reports only its exit. Below the feature
        // level `NODE_FAULTS`, that does not count as a start.
        let has_exit =
            allocation.assignments.iter().any(|assignment| assignment.exit_cause.is_some());
        let counts_as_started =
            may_have_started || has_exit && self.feature_level >= feature::replay::NODE_FAULTS;
        let ending_attempt_count =
            if counts_as_started { reported_running_count.max(1) } else { reported_running_count };
        let final_cause = allocation.final_cause(self.feature_level);
        let unstarted_tasks = remaining_chain
            .slice(ending_attempt_count.min(remaining_chain.len()), remaining_chain.len());
        for (index, attempt) in remaining_chain.slice(0, ending_attempt_count).tasks() {
            let cause = self.allocations[id].task_exit_cause(index, final_cause);
            self.end_attempts_and_decide_retries(
                context,
                job_id,
                TaskRange::one(index),
                attempt,
                cause,
                id,
            );
        }
        // Without a stop or an exit, the allocation ended because its nodes returned the remaining
        // tasks after a recall. That proves that those tasks never started.
        let never_started = !counts_as_started;
        self.return_unstarted_tasks(context, id, &unstarted_tasks, never_started);
        self.remove_allocation(context, id);
    }

    /// Removes an allocation. Assignments that were not reported as reaped stay on their nodes as
    /// leftovers, and keep their resources.
    fn remove_allocation(&mut self, context: &mut Context, id: AllocationId) {
        self.release_all_spares(context, id);
        let Some(allocation) = self.allocations.remove(id) else { return };
        if let Some(at_ms) = allocation.deadline_at_ms {
            self.timers.cancel(at_ms, Timer::Deadline(id));
        }
        if let Some(at_ms) = allocation.stall_stop_at_ms {
            self.timers.cancel(at_ms, Timer::Stall(id));
        }
        if let Some(wait) = allocation.checkpoint_wait() {
            self.timers.cancel(wait.expires_at_ms, Timer::Checkpoint(id));
        }
        if let Some(at_chain_front_since_ms) = allocation.at_chain_front_since_ms {
            self.timers
                .cancel(at_chain_front_since_ms + CHAIN_DURATION_MS, Timer::SlowChainTask(id));
        }
        for assignment in &allocation.assignments {
            self.release_assignment(context, id, &allocation, assignment);
        }
        let quota_subjects = State::quota_subjects(&self.jobs[allocation.job]);
        self.stop_charging_resources(&quota_subjects, &allocation.quota_usage());
        if mutant!("quota_released_twice") {
            self.stop_charging_resources(&quota_subjects, &allocation.quota_usage());
        }
        self.jobs[allocation.job].allocation_count -= 1;
        if !(mutant!("lost_attempt_not_billed")
            && allocation.stop_cause == Some(ExitCause::NodeLost))
        {
            self.record_usage(context, &allocation, &allocation.assignments);
        }
        self.task_shapes.release(allocation.task_shape_id);
        context.events.push(Event::AllocationReleased(id));
    }

    /// Frees an assignment's resources, or records it as a leftover of its node until it is
    /// reported as reaped.
    fn release_assignment(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        allocation: &Allocation,
        assignment: &Assignment,
    ) {
        let Some(node) = self.nodes.get_mut(assignment.node) else { return };
        if node.allocations.remove(&id).is_some() && !allocation.holds_resources() {
            node.copy_wait_count = node.copy_wait_count.filter(|n| *n > 1).map(|n| n - 1);
        }
        let assignment_id = Allocation::assignment_id(id, assignment);
        // Only a reaped assignment is freed. `mutant!` is always false, unless the simulator has
        // enabled that deliberate bug.
        let is_freed = match assignment.state {
            AssignmentState::Exited => mutant!("freed_before_reaped"),
            AssignmentState::Gone => mutant!("in_doubt_resources_freed"),
            AssignmentState::Reaped => true,
            AssignmentState::Preparing | AssignmentState::Ready | AssignmentState::Running => false,
        };
        if is_freed {
            node.release(&assignment.amounts, &assignment.gpus);
        } else {
            // `Gone` means that the node was marked `Lost`, so the processes may still run.
            let is_in_doubt = assignment.state == AssignmentState::Gone;
            let amounts = assignment.amounts;
            let gpus = assignment.gpus;
            let job = allocation.job;
            let chain = allocation.chain.clone();
            let saving_ms = self.jobs.get(job).map_or(0, |job| job.compiled.saving_duration_ms());
            // When the node is expected to report the assignment as reaped.
            let reap_expected_at_ms = (self.feature_level >= feature::replay::GUARANTEES)
                .then(|| context.now_plus_ms(saving_ms));
            let leftover = Leftover {
                amounts,
                gpus,
                may_still_run: is_in_doubt,
                job,
                chain,
                reap_expected_at_ms,
            };
            node.leftover_assignments.insert(assignment_id, leftover);
        }
        context.bump_generation(assignment.node, node);
    }

    /// Records the usage of some of an allocation's assignments, from their placement until now.
    pub(super) fn record_usage(
        &mut self,
        context: &Context,
        allocation: &Allocation,
        assignments: &[Assignment],
    ) {
        if !allocation.holds_resources() {
            return;
        }
        let job = &self.jobs[allocation.job];
        let is_infra_fault = allocation.final_cause(self.feature_level).fault() == Fault::Infra;
        // Sum the amounts and the GPU parts (ten-thousandths of a GPU) per GPU model. All GPUs of a
        // gang are of one model, so a second entry arises only from assignments without GPUs.
        let mut totals_by_model: Vec<(&str, Amounts, u64)> = Vec::new();
        for assignment in assignments {
            let node = self.nodes.get(assignment.node);
            let model =
                node.and_then(|node| granted_gpu_model(node, &assignment.gpus)).unwrap_or_default();
            let assignment_gpu_parts = assignment.gpus.total_parts();
            match totals_by_model.iter_mut().find(|(entry_model, ..)| *entry_model == model) {
                Some((_, total_amounts, gpu_parts)) => {
                    *total_amounts =
                        total_amounts.checked_add(&assignment.amounts).unwrap_or(*total_amounts);
                    *gpu_parts += assignment_gpu_parts;
                }
                None => totals_by_model.push((model, assignment.amounts, assignment_gpu_parts)),
            }
        }
        let duration_ms = context.now_ms - allocation.granted_at_ms;
        let owner = job.owner;
        let queue = job.queue;
        for (model, amounts, gpu_parts) in totals_by_model {
            // `day` is a placeholder: the usage table splits the duration into days.
            let usage_key = UsageKey { day: 0, owner, queue, gpu_model: model.into() };
            let resources = BilledResources { amounts, gpu_parts, is_infra_fault };
            self.usage.add(&usage_key, &resources, duration_ms, context.wall_ms);
            if let Some(search) = &mut self.jobs[allocation.job].search {
                search.gpu_time =
                    search.gpu_time.saturating_add(gpu_parts.saturating_mul(duration_ms));
            }
        }
    }

    /// Marks a node's assignments as `Gone`, in the allocations for which `is_affected` holds.
    /// Their processes may still run, so their resources stay in use until the node reports them as
    /// reaped.
    pub(super) fn abandon_assignments(
        &mut self,
        context: &mut Context,
        node: NodeId,
        is_affected: impl Fn(&State, &Allocation) -> bool,
    ) {
        for id in self.all_allocations_on(node) {
            if is_affected(self, &self.allocations[id]) {
                self.end_lost_assignments(context, id, node, AssignmentState::Gone);
            }
        }
    }

    /// Ends the assignments of a node that was powered off or rebooted, and frees all of its
    /// resources: none of its earlier processes can still be running.
    pub(super) fn end_work_of_dead_node(&mut self, context: &mut Context, id: NodeId) {
        self.release_spares_on(context, id);
        for allocation_id in self.all_allocations_on(id) {
            self.end_lost_assignments(context, allocation_id, id, AssignmentState::Reaped);
        }
        let node = &mut self.nodes[id];
        let leftovers = std::mem::take(&mut node.leftover_assignments);
        for (_, leftover) in leftovers.iter() {
            node.release(&leftover.amounts, &leftover.gpus);
        }
        self.bump_generation(context, id);
    }

    /// Ends all attempts after a restore: they belong to an earlier incarnation.
    pub(super) fn abandon_all_attempts(&mut self, context: &mut Context) {
        let nodes: Vec<_> = self.nodes.iter().map(|(id, _)| id).collect();
        for node in nodes {
            self.abandon_assignments(context, node, |_, _| true);
        }
    }

    /// The allocations with an assignment that holds resources on a node.
    pub(super) fn allocations_on(&self, node: NodeId) -> Vec<AllocationId> {
        self.resource_holders_on(node).collect()
    }

    /// Like [`State::allocations_on`], but with those that only wait for copies of their outputs.
    fn all_allocations_on(&self, node: NodeId) -> Vec<AllocationId> {
        self.nodes[node].allocations.iter().map(|(id, ())| *id).collect()
    }

    /// Ends an allocation's assignments on a node without a report from that node. `new_state` is
    /// `Reaped` if their processes are known to be dead, and otherwise `Gone`.
    fn end_lost_assignments(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        node: NodeId,
        new_state: AssignmentState,
    ) {
        let must_save_results = self.saves_results_before_end(&self.allocations[id]);
        let attempt_needs_node = self.feature_level < feature::replay::RESULTS
            || !self.allocations[id].is_done_with_node(node, must_save_results);
        if attempt_needs_node {
            self.blame_node(context, id, node, ExitCause::NodeLost);
        }
        if new_state == AssignmentState::Reaped {
            // Record the usage of these assignments now, since their resources are released below.
            let allocation = self.allocations[id].clone();
            let is_on_node = |assignment: &&Assignment| assignment.node == node;
            let node_assignments: Vec<_> =
                allocation.assignments.iter().filter(is_on_node).copied().collect();
            self.record_usage(context, &allocation, &node_assignments);
        }
        let mut freed_resources = Vec::new();
        let assignments = &mut self.allocations[id].assignments;
        let has_unsaved_results = |assignment: &Assignment| {
            assignment.node == node && assignment.state != AssignmentState::Reaped
        };
        if must_save_results && assignments.iter().any(has_unsaved_results) {
            // The results on this node are lost, so discard all successful exits of the gang: the
            // attempt must not count as succeeded.
            for assignment in assignments.iter_mut() {
                assignment.exit_cause = assignment.exit_cause.filter(|exit| !exit.is_success());
            }
            self.allocations[id].fail_unsaved_exits(ExitCause::NodeLost);
        }
        let assignments = &mut self.allocations[id].assignments;
        for assignment in assignments.iter_mut().filter(|assignment| assignment.node == node) {
            if assignment.state.may_become(new_state) {
                assignment.state = new_state;
            }
            if new_state == AssignmentState::Reaped {
                // The node may return with different GPUs, so no record may refer to its old ones.
                freed_resources.push((assignment.amounts, assignment.gpus));
                assignment.amounts = Default::default();
                assignment.gpus = Default::default();
            }
        }
        for (amounts, gpus) in freed_resources {
            self.nodes[node].release(&amounts, &gpus);
            let job = self.allocations[id].job;
            let quota_subjects = State::quota_subjects(&self.jobs[job]);
            let gpu_parts = gpus.total_parts();
            let usage = QuotaUsage { amounts, gpu_parts, ..QuotaUsage::default() };
            let usage = self.allocations[id].charge().applied_to(usage);
            self.stop_charging_resources(&quota_subjects, &usage);
        }
        if attempt_needs_node {
            if new_state == AssignmentState::Gone {
                self.await_frozen_ranks(context, id, node);
            }
            context.events.push(Event::AssignmentsLost { allocation: id, node });
            self.begin_stop(context, id, ExitCause::NodeLost);
        }
        self.end_allocation_if_over(context, id);
    }

    /// Whether an allocation's attempt ends only after its results are saved.
    pub(super) fn saves_results_before_end(&self, allocation: &Allocation) -> bool {
        allocation
            .saves_results
            .unwrap_or_else(|| self.jobs[allocation.job].compiled.saves_results())
    }

    /// Ends an allocation if each of its assignments has exited or been lost. With
    /// [`Allocation::ends_when_reaped`], an exited assignment must also be reaped.
    pub(super) fn end_allocation_if_over(&mut self, context: &mut Context, id: AllocationId) {
        self.mark_checkpoints_for_update(context, id);
        self.review_copy_wait(context, id);
        let allocation = &self.allocations[id];
        if allocation.is_over() && !allocation.may_have_lost_writer(context.now_ms) {
            self.end_allocation(context, id);
        }
    }
}

impl Context {
    /// Increments the generation of a node's desired set.
    pub(super) fn bump_generation(&mut self, id: NodeId, node: &mut Node) {
        node.generation = Generation(node.generation.0 + 1);
        self.events.push(Event::DesiredSetChanged { node: id, generation: node.generation });
    }
}

impl Allocation {
    /// The exit cause of one task of the chain: `Cancelled` if that task was cancelled, and
    /// otherwise `cause`.
    pub(crate) fn task_exit_cause(&self, task_index: u32, cause: ExitCause) -> ExitCause {
        let is_cancelled = self.cancelled_tasks.iter().any(|range| range.contains(task_index));
        if is_cancelled { ExitCause::Cancelled } else { cause }
    }

    /// How long the current task of the chain has run.
    fn current_task_runtime_ms(&self, now_ms: u64) -> u64 {
        self.task_started_at_ms.map_or(0, |started_at_ms| now_ms.saturating_sub(started_at_ms))
    }
}
