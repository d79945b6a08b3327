//! Recalls (takes back) tasks that are placed on nodes but have not started: array tasks that wait
//! behind another task in a chain, and tasks that are being prepared. Job holds, drains and quotas
//! thus apply to them as they do to queued tasks.
//!
//! **Invariant.** Only a node knows which tasks it has started. A recalled task stays with its node
//! until the node has answered or is marked `Lost`. So a task that starts before the recall arrives
//! keeps running, and no other node gets it.

use super::Context;
use crate::agent::Chain;
use crate::command::QuotaScope;
use crate::feature;
use crate::limits::CHAIN_DURATION_MS;
use crate::mutant;
use crate::state::{Allocation, State, TaskPhase, TaskStatus, Timer};
use std::collections::BTreeSet;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, QueueId, TaskRange};
use yard_common::state::AttemptState;

/// Which of an allocation's unstarted tasks to recall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecallScope {
    /// Only the tasks that wait behind the current one.
    BehindCurrent,
    /// All unstarted tasks, including the current one.
    AllUnstarted,
}

/// Whether it is too late to recall an allocation's current task. The ranks of a gang start
/// together, so a gang is not recalled once its nodes were instructed to start.
fn is_too_late_to_recall(allocation: &Allocation) -> bool {
    match allocation.state {
        AttemptState::Preparing => false,
        AttemptState::Running => allocation.assignments.len() > 1,
        AttemptState::Stopping | AttemptState::Ended => true,
    }
}

impl State {
    /// Recalls unstarted tasks of an allocation.
    pub(super) fn recall_tasks(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        scope: RecallScope,
    ) {
        let may_recall_current_task = self.feature_level >= feature::replay::NODE_FAULTS;
        let allocation = &mut self.allocations[id];
        let startable_count = match scope {
            RecallScope::AllUnstarted
                if may_recall_current_task && !is_too_late_to_recall(allocation) =>
            {
                allocation.started_task_count
            }
            RecallScope::AllUnstarted | RecallScope::BehindCurrent => {
                allocation.started_task_count.max(allocation.ended_task_count + 1)
            }
        };
        if startable_count < allocation.startable_task_count {
            allocation.startable_task_count = startable_count;
            self.bump_gang_generations(context, id);
        }
    }

    /// Recalls unstarted tasks of several allocations. Does nothing below the feature level
    /// `NODE_FAULTS`.
    fn recall_from_allocations(
        &mut self,
        context: &mut Context,
        ids: impl IntoIterator<Item = AllocationId>,
        scope: RecallScope,
    ) {
        if self.feature_level < feature::replay::NODE_FAULTS || mutant!("never_recalled") {
            return;
        }
        for id in ids {
            self.recall_tasks(context, id, scope);
        }
    }

    /// The allocations that tasks of a job hold.
    pub(super) fn allocations_of(&self, id: JobId) -> BTreeSet<AllocationId> {
        let statuses = self.jobs[id].tasks.iter();
        statuses.filter_map(|(_, status)| status.phase.allocation()).collect()
    }

    /// Recalls all unstarted tasks of a job.
    pub(super) fn recall_job_tasks(&mut self, context: &mut Context, id: JobId) {
        let allocations = self.allocations_of(id);
        self.recall_from_allocations(context, allocations, RecallScope::AllUnstarted);
    }

    /// Recalls all unstarted tasks on a node.
    pub(super) fn recall_unstarted_tasks_on_node(&mut self, context: &mut Context, id: NodeId) {
        if mutant!("drain_keeps_unstarted_tasks") {
            return;
        }
        let allocations = self.allocations_on(id);
        self.recall_from_allocations(context, allocations, RecallScope::AllUnstarted);
    }

    /// Recalls a queue's unstarted tasks, if the queue starts no tasks or may no longer use their
    /// pool.
    pub(super) fn recall_queue_tasks(&mut self, context: &mut Context, id: QueueId) {
        let settings = &self.queues[id].settings;
        let may_use_node = |node: &NodeId| {
            let pool = self.nodes.get(*node).map(|node| node.pool);
            settings.pools.is_empty() || pool.is_some_and(|pool| settings.pools.contains(&pool))
        };
        let affected_allocations = self.allocations.iter().filter(|(_, allocation)| {
            let mut nodes = allocation.assignments.iter().map(|assignment| assignment.node);
            self.jobs[allocation.job].queue == id
                && (!settings.starts_tasks || !nodes.all(|node| may_use_node(&node)))
        });
        let affected_allocations: Vec<_> = affected_allocations.map(|(id, _)| id).collect();
        self.recall_from_allocations(context, affected_allocations, RecallScope::AllUnstarted);
    }

    /// Recalls the unstarted tasks that would exceed a changed quota. Running tasks continue, and
    /// allocations that were granted earlier take precedence.
    pub(super) fn recall_tasks_over_quota(&mut self, context: &mut Context, scope: QuotaScope) {
        let Some(mut usage_table) = self.quota_table.empty_table_for(scope) else { return };
        // Quotas count unstarted tasks only from the feature level `REQUIRED_PATHS` on.
        if self.feature_level < feature::replay::REQUIRED_PATHS || mutant!("lowered_quota_ignored")
        {
            return;
        }
        let allocations = self.allocations.iter().map(|(id, allocation)| {
            let quota_subjects = State::quota_subjects(&self.jobs[allocation.job]);
            let quota_usage = allocation.quota_usage();
            let has_started =
                allocation.started_task_count > 0 || is_too_late_to_recall(allocation);
            (id, quota_subjects, quota_usage, has_started)
        });
        let allocations = allocations.filter(|(_, quota_subjects, ..)| {
            quota_subjects.applicable_quotas().iter().any(|(_, key_scope, _)| *key_scope == scope)
        });
        let (started_allocations, unstarted_allocations): (Vec<_>, Vec<_>) =
            allocations.partition(|(.., has_started)| *has_started);
        for (_, quota_subjects, quota_usage, _) in &started_allocations {
            usage_table.add(quota_subjects, quota_usage);
        }
        let mut ids_over_quota = Vec::new();
        for (id, quota_subjects, quota_usage, has_started) in
            started_allocations.iter().chain(&unstarted_allocations)
        {
            // Test whether the allocation fits in addition to the others in the table: all started
            // ones, and the unstarted ones that have passed this test. A started allocation stays
            // in the table even if it exceeds the quota, since only the rest of its chain can be
            // recalled.
            if *has_started {
                usage_table.subtract(quota_subjects, quota_usage);
            }
            let exceeds_quota = usage_table.first_excess(quota_subjects, quota_usage).is_some();
            if *has_started || !exceeds_quota {
                usage_table.add(quota_subjects, quota_usage);
            }
            if exceeds_quota {
                ids_over_quota.push(*id);
            }
        }
        self.recall_from_allocations(context, ids_over_quota, RecallScope::AllUnstarted);
    }

    /// Applies a change of an array's limit on running tasks. If the array has more allocations
    /// than the limit, the excess ones that have not started are recalled entirely. From all other
    /// allocations, the tasks that wait behind the current one are recalled, so that the scheduler
    /// places them again under the new limit.
    pub(super) fn recall_tasks_over_running_max(&mut self, context: &mut Context, id: JobId) {
        if mutant!("lowered_throttle_ignored") {
            return;
        }
        let array = self.jobs[id].compiled.array.as_ref();
        let running_max = array
            .and_then(|array| array.running_max)
            .map_or(usize::MAX, |running_max| running_max as usize);
        // An attempt that is too late to recall, such as a stopping one, may be running even if its
        // start was not reported. From the feature level `REQUIRED_PATHS` on, it counts as started.
        let counts_unreported_starts = self.feature_level >= feature::replay::REQUIRED_PATHS;
        let has_started = |id: &AllocationId| {
            let allocation = &self.allocations[*id];
            allocation.started_task_count > 0
                || counts_unreported_starts && is_too_late_to_recall(allocation)
        };
        let (started_ids, unstarted_ids): (Vec<_>, Vec<_>) =
            self.allocations_of(id).into_iter().partition(has_started);
        let free_slot_count = running_max.saturating_sub(started_ids.len());
        let (ids_within_limit, ids_over_limit) =
            unstarted_ids.split_at(free_slot_count.min(unstarted_ids.len()));
        self.recall_from_allocations(
            context,
            ids_over_limit.iter().copied(),
            RecallScope::AllUnstarted,
        );
        let allowed_allocations = started_ids.into_iter().chain(ids_within_limit.to_vec());
        self.recall_from_allocations(context, allowed_allocations, RecallScope::BehindCurrent);
    }

    /// Cancels a job's pending tasks, and recalls those that are placed but unstarted. A recalled
    /// task becomes pending once its node has returned it, and a later call then cancels it.
    pub(super) fn cancel_unstarted_tasks(&mut self, context: &mut Context, id: JobId) {
        let range = self.jobs[id].tasks.range();
        let is_pending = |phase: TaskPhase| phase.state().is_pending();
        let cause = Some(ExitCause::Cancelled);
        self.move_tasks(context, id, range, is_pending, TaskPhase::Cancelled, cause);
        // Unlike `recall_job_tasks`, this loop also runs below the feature level `NODE_FAULTS`.
        for allocation in self.allocations_of(id) {
            self.recall_tasks(context, allocation, RecallScope::AllUnstarted);
        }
    }

    /// Starts timing the task that has just reached the front of an array's chain.
    pub(super) fn start_chain_task_timer(&mut self, now_ms: u64, id: AllocationId) {
        let allocation = &self.allocations[id];
        let compiled = &self.jobs[allocation.job].compiled;
        let is_array = compiled.array.is_some();
        if self.feature_level < feature::replay::NODE_FAULTS
            || !is_array
            || !allocation.ends_tasks_one_by_one() && compiled.chained_outputs_marker.is_none()
        {
            return;
        }
        let has_tasks_behind = allocation.has_waiting_tasks();
        let previous_since_ms = self.allocations[id].at_chain_front_since_ms.replace(now_ms);
        if let Some(previous_since_ms) = previous_since_ms {
            self.timers.cancel(previous_since_ms + CHAIN_DURATION_MS, Timer::SlowChainTask(id));
        }
        if has_tasks_behind {
            self.timers.set(now_ms + CHAIN_DURATION_MS, Timer::SlowChainTask(id));
        }
    }

    /// Records the duration of the `task_count` tasks of a chain that have just finished, and
    /// starts timing the next one.
    pub(super) fn record_chain_task_durations(
        &mut self,
        now_ms: u64,
        id: AllocationId,
        task_count: u32,
    ) {
        let allocation = &self.allocations[id];
        let Some(since_ms) =
            allocation.at_chain_front_since_ms.filter(|_| allocation.stop_cause.is_none())
        else {
            return;
        };
        let task_duration = self.jobs[allocation.job].task_duration.get_or_insert_default();
        task_duration.record(task_count, now_ms.saturating_sub(since_ms));
        self.start_chain_task_timer(now_ms, id);
    }

    /// Handles a task that has been at the front of its chain for `CHAIN_DURATION_MS`, the time
    /// that the whole chain was expected to take. The tasks behind it are recalled, so that they
    /// can start elsewhere.
    pub(super) fn on_chain_task_timer(&mut self, context: &mut Context, id: AllocationId) {
        let Some(allocation) = self.allocations.get(id) else { return };
        let since_ms =
            allocation.at_chain_front_since_ms.filter(|_| allocation.has_waiting_tasks());
        if since_ms.is_some_and(|since_ms| since_ms + CHAIN_DURATION_MS <= context.now_ms) {
            // If the task is running, its time so far counts toward the job's average task
            // duration.
            if allocation.started_task_count > allocation.ended_task_count {
                let job = allocation.job;
                let task_count = 1;
                self.jobs[job]
                    .task_duration
                    .get_or_insert_default()
                    .record(task_count, CHAIN_DURATION_MS);
            }
            self.recall_from_allocations(context, [id], RecallScope::BehindCurrent);
        }
    }

    /// Returns tasks of an allocation to the queue without charging a retry, or finishes them if
    /// they were cancelled. `never_started` means that all nodes have confirmed that the tasks did
    /// not start, so their attempt numbers can be reused.
    pub(super) fn return_unstarted_tasks(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        unstarted_tasks: &Chain,
        never_started: bool,
    ) {
        let job = self.allocations[id].job;
        let cancelled_ranges = self.allocations[id].cancelled_tasks.clone();
        // Below the feature level `NODE_FAULTS`, tasks must be returned one by one, as older
        // coordinators do, because all coordinators compare the resulting events.
        let is_below_node_faults_level = self.feature_level < feature::replay::NODE_FAULTS;
        let should_reuse_attempt =
            never_started && !is_below_node_faults_level || mutant!("lost_attempt_number_reused");
        for link in &unstarted_tasks.0 {
            if cancelled_ranges.is_empty() && !is_below_node_faults_level {
                self.requeue_unstarted_range(context, job, link.tasks, should_reuse_attempt);
                continue;
            }
            for index in link.tasks.indices() {
                let task = TaskRange::one(index);
                if cancelled_ranges.iter().any(|range| range.contains(index)) {
                    self.end_attempts_and_decide_retries(
                        context,
                        job,
                        task,
                        link.attempt,
                        ExitCause::Cancelled,
                        id,
                    );
                } else {
                    self.requeue_unstarted_range(context, job, task, should_reuse_attempt);
                }
            }
        }
    }

    /// Queues unstarted tasks again. With `should_reuse_attempt`, their next attempt gets the same
    /// number.
    fn requeue_unstarted_range(
        &mut self,
        context: &mut Context,
        id: JobId,
        tasks: TaskRange,
        should_reuse_attempt: bool,
    ) {
        let phase = if self.jobs[id].is_task_blocked(tasks.first) {
            TaskPhase::Blocked
        } else {
            TaskPhase::Queued
        };
        let mut next_task = tasks.first;
        while let Some((subrange, status)) =
            self.jobs[id].tasks.first_range_within(next_task, tasks.end())
        {
            next_task = subrange.end();
            let attempt = AttemptNumber(status.attempt.0 - u32::from(should_reuse_attempt));
            self.set_task_status(context, id, subrange, TaskStatus { phase, attempt, ..status });
        }
    }
}
