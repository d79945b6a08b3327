//! Gangs that lose nodes: the cause of the attempt's end, and the nodes that are kept for the next
//! attempt (docs/adr/failures.md).

use super::Context;
use crate::feature;
use crate::limits::{FREE_RETRY_AFTER_GROWTH_MS, REPAIRS_MAX, RETRY_HOLD_LEAD_TIME_MS};
use crate::mutant;
use crate::state::{
    Allocation, Assignment, FailuresByNode, Repair, RepairOutcome, State, TaskPhase, Timer,
};
use yard_common::ExitCause;
use yard_common::cause::{Fault, PrepareStep};
use yard_common::id::{AllocationId, JobId, NodeId, TaskId, TaskIndex, TaskRange};

impl State {
    /// Whether the loss of `node` may explain why an attempt is stopping. Ranks that lose a peer
    /// fail or hang seconds before the peer's node can be marked `Lost`.
    pub(super) fn stop_may_be_caused_by_node(&self, allocation: &Allocation, node: NodeId) -> bool {
        let is_active_on_node =
            |assignment: &Assignment| assignment.node == node && !assignment.is_over();
        self.feature_level >= feature::replay::RECOVERY
            && allocation.assignments.len() > 1
            && allocation.stop_cause.is_some_and(may_be_peer_loss)
            && allocation.assignments.iter().any(is_active_on_node)
            && !mutant!("survivors_blamed")
    }

    /// Records that a node has failed with `cause`, before the attempt's assignments on that node
    /// are ended. Returns whether this failure counts as the cause of the attempt's end: false if
    /// the attempt was already stopping for an unrelated reason.
    pub(super) fn blame_node(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        node: NodeId,
        cause: ExitCause,
    ) -> bool {
        let allocation = &self.allocations[id];
        let job = allocation.job;
        let was_running = allocation.stop_cause.is_none();
        if self.feature_level < feature::replay::RECOVERY
            || self.jobs[job].compiled.shape.is_single_node()
        {
            return was_running;
        }
        let explains_stop = self.stop_may_be_caused_by_node(allocation, node);
        let ends_attempt = was_running || explains_stop;
        // A node is recorded as lost only if its failure ends the attempt, or if it is unreachable.
        // Otherwise the node was already instructed to stop, and may merely be reporting the cause
        // of that stop.
        if ends_attempt || cause == ExitCause::NodeLost {
            let lost_nodes = self.allocations[id].lost_nodes.get_or_insert_default();
            if !lost_nodes.contains(&node) {
                lost_nodes.push(node);
            }
        }
        if explains_stop {
            self.allocations[id].stop_cause = Some(cause);
            self.clear_peer_failures(id, node);
            // Send the nodes new desired sets, since the new cause gives the ranks less time to
            // exit.
            self.bump_gang_generations(context, id);
        }
        ends_attempt
    }

    /// Discards an attempt's recorded failures on all nodes but `failed_node`: the other nodes were
    /// not at fault.
    fn clear_peer_failures(&mut self, id: AllocationId, failed_node: NodeId) {
        let allocation = &self.allocations[id];
        let Some((task, attempt)) = allocation.remaining_chain().tasks().next() else { return };
        let job = &mut self.jobs[allocation.job];
        let Some(mut failures) = job.failures_by_node.take() else { return };
        let cleared_failures = failures.remove_secondary_failures(task, attempt, failed_node);
        job.failures_by_node = Some(failures).filter(|failures| !failures.records().is_empty());
        for failure in cleared_failures {
            if let Some(node) = self.nodes.get_mut(failure.node) {
                // If the node's failure streak began with this failure or later, the streak is
                // discarded too.
                node.failure_streak_first_and_last_ms = node
                    .failure_streak_first_and_last_ms
                    .filter(|(first_failure_at_ms, _)| *first_failure_at_ms < failure.failed_at_ms);
            }
        }
    }

    /// Reserves the surviving nodes of an attempt for the task's next attempt. This applies if the
    /// attempt lost nodes to a failure or a planned stop, if the gang is being resized, or if
    /// `auto_resume` restarts the task. The task must already be in its next phase.
    pub(super) fn begin_repair(
        &mut self,
        now_ms: u64,
        id: AllocationId,
        task_index: TaskIndex,
        cause: ExitCause,
    ) {
        let is_planned =
            matches!(cause, ExitCause::Drained | ExitCause::PlannedEvent | ExitCause::Resized);
        let has_node_failed = cause == ExitCause::NodeLost || is_failure_of_reporting_node(cause);
        // A repair lasts until the next attempt has started, so it begins again if that attempt
        // fails to prepare.
        let has_prepare_failed = matches!(cause, ExitCause::PrepareFailed(_));
        let needs_repair = |allocation: &&Allocation| {
            is_planned
                || has_node_failed && allocation.lost_nodes.is_some()
                || has_prepare_failed && allocation.repair_outcome.is_some()
                || self.jobs[allocation.job].is_being_resumed(task_index)
        };
        let Some(allocation) = self.allocations.get(id).filter(needs_repair) else { return };
        let job = &self.jobs[allocation.job];
        if self.feature_level < feature::replay::RECOVERY
            || allocation.assignments.len() + allocation.spares().len() < 2
            || self.repairs.len() >= REPAIRS_MAX
            || mutant!("survivors_not_kept")
        {
            return;
        }
        // A task whose back-off ends more than `RETRY_HOLD_LEAD_TIME_MS` from now keeps no nodes.
        let earliest_start_at_ms = match job.tasks.get(task_index).map(|status| status.phase) {
            Some(TaskPhase::Queued) => now_ms,
            Some(TaskPhase::Backoff(at_ms))
                if at_ms <= now_ms.saturating_add(RETRY_HOLD_LEAD_TIME_MS) =>
            {
                at_ms
            }
            Some(_) | None => return,
        };
        // `sizing` holds the job's spares and elasticity. It applies to one group (role) of nodes.
        let sizing = job.compiled.sizing();
        let size_range = job.compiled.running_node_range(sizing.group_index.into());
        let spares: Vec<NodeId> = allocation.spares().iter().map(|spare| spare.node).collect();
        // The gang grows by the spares that it holds beyond the requested number.
        let growth =
            u32::try_from(spares.len()).unwrap_or(u32::MAX).saturating_sub(sizing.spare_count);
        let target_size =
            allocation.group_size(sizing.group_index).saturating_add(growth).min(*size_range.end());
        let waits_for_full_size = target_size > *size_range.start() && cause != ExitCause::Resized;
        let has_survived = |node: &NodeId| {
            !allocation.lost_nodes.iter().flatten().any(|lost_node| lost_node == node)
        };
        let failures = || job.failures_by_node.iter().flat_map(FailuresByNode::records);
        let attempt = job.tasks.get(task_index).map(|status| status.attempt);
        let has_no_prepare_failure = |node: &NodeId| {
            !has_prepare_failed
                || !failures().any(|failure| {
                    (failure.node, failure.task, Some(failure.attempt))
                        == (*node, task_index, attempt)
                })
        };
        let group_and_surviving_node = |assignment: &Assignment| {
            let surviving_node =
                Some(assignment.node).filter(has_survived).filter(has_no_prepare_failure);
            (assignment.group_index, surviving_node)
        };
        // A gang waits `regrow_after_ms` for replacement nodes before it shrinks.
        let shrink_delay_ms = if waits_for_full_size { sizing.regrow_after_ms } else { 0 };
        let repair = Repair {
            allocation: id,
            cause,
            assignments: allocation.assignments.iter().map(group_and_surviving_node).collect(),
            spares,
            target_size,
            earliest_start_at_ms,
            may_shrink_at_ms: earliest_start_at_ms.saturating_add(shrink_delay_ms),
        };
        if repair.surviving_nodes(sizing.group_index).next().is_none() {
            return;
        }
        self.insert_repair(now_ms, TaskId { job: allocation.job, index: task_index }, repair);
    }

    /// Lets the next attempt of a task's repair start now. The time at which the gang may shrink
    /// moves earlier by the same amount. Called when the task's backoff is cut short.
    pub(super) fn start_repair_now(&mut self, now_ms: u64, task: TaskId) {
        let Some(mut repair) = self.repairs.get(&task).cloned() else { return };
        self.end_repairs(task.job, TaskRange::one(task.index));
        // After a pause of the leader, the repair's last timer may be due but not yet fired.
        if repair.expires_at_ms() <= now_ms
            && self.feature_level >= feature::replay::EXPIRED_REPAIRS
        {
            return;
        }
        let skipped_wait_ms = repair.earliest_start_at_ms.saturating_sub(now_ms);
        repair.earliest_start_at_ms -= skipped_wait_ms;
        repair.may_shrink_at_ms -= skipped_wait_ms;
        self.insert_repair(now_ms, task, repair);
    }

    fn insert_repair(&mut self, now_ms: u64, task: TaskId, repair: Repair) {
        for at_ms in repair.timer_times_ms().into_iter().filter(|at_ms| *at_ms > now_ms) {
            self.timers.set(at_ms, Timer::Repair(task));
        }
        self.repairs.insert(task, repair);
    }

    /// Whether an attempt failed on a node that a resize had just added to it. Such a failure costs
    /// no retry. It cannot repeat, since jobs do not grow onto nodes where they failed.
    pub(super) fn has_failed_on_added_node(
        &self,
        id: AllocationId,
        cause: ExitCause,
        runtime_ms: u64,
    ) -> bool {
        let Some(allocation) = self.allocations.get(id) else { return false };
        let Some(repair_outcome) = &allocation.repair_outcome else { return false };
        let mut failures =
            self.jobs[allocation.job].failures_by_node.iter().flat_map(FailuresByNode::records);
        cause.fault() == Fault::User
            && runtime_ms < FREE_RETRY_AFTER_GROWTH_MS
            && failures.any(|failure| {
                failure.failed_at_ms >= allocation.granted_at_ms
                    && repair_outcome.added_nodes.contains(&failure.node)
            })
    }

    /// Handles one of a repair's timers. The last one ends the repair; the others only trigger a
    /// scheduling round.
    pub(super) fn on_repair_timer(&mut self, context: &mut Context, task: TaskId) {
        if self.repairs.get(&task).is_some_and(|repair| repair.expires_at_ms() <= context.now_ms) {
            self.end_repairs(task.job, TaskRange::one(task.index));
        }
    }

    /// Ends the repairs of these tasks, which releases their reserved nodes.
    pub(super) fn end_repairs(&mut self, job: JobId, tasks: TaskRange) {
        if self.repairs.is_empty() {
            return;
        }
        let tasks_in_repair = self.repairs_of(job).map(|(index, _)| index);
        let tasks_in_repair: Vec<TaskIndex> =
            tasks_in_repair.filter(|index| tasks.contains(*index)).collect();
        for task in tasks_in_repair.into_iter().map(|index| TaskId { job, index }) {
            for at_ms in self.repairs.remove(&task).iter().flat_map(Repair::timer_times_ms) {
                self.timers.cancel(at_ms, Timer::Repair(task));
            }
        }
    }
}

impl Repair {
    /// The record of this repair that is stored with the new attempt. It lists the nodes that a
    /// resize has added. `new_assignments` are those of the new attempt.
    pub(super) fn outcome_for_attempt(&self, new_assignments: &[Assignment]) -> RepairOutcome {
        let is_added = |assignment: &&Assignment| {
            self.cause == ExitCause::Resized
                && !self.assignments.contains(&(assignment.group_index, Some(assignment.node)))
        };
        RepairOutcome {
            added_nodes: new_assignments
                .iter()
                .filter(is_added)
                .map(|assignment| assignment.node)
                .collect(),
        }
    }
}

/// Whether an exit cause means that the reporting node itself failed. That includes an unknown exit
/// status (`ExitCause::Lost`). It excludes `ExitCause::NodeLost`: a node that reports this cause
/// only repeats why it was instructed to stop.
pub(super) fn is_failure_of_reporting_node(cause: ExitCause) -> bool {
    matches!(cause, ExitCause::GpuFault(_) | ExitCause::NodeOutOfMemory | ExitCause::Lost(_))
}

/// Whether the loss of a peer can make ranks end with this cause.
fn may_be_peer_loss(cause: ExitCause) -> bool {
    let is_process_exit = matches!(cause, ExitCause::Exited(_) | ExitCause::Signaled(_));
    let timeouts = [ExitCause::Stalled, ExitCause::PrepareFailed(PrepareStep::Barrier)];
    is_process_exit && !cause.is_success() || timeouts.contains(&cause)
}
