//! Fires due timers. Timers run on cluster time, so those that stand for a wall-clock time are
//! moved when the two clocks shift relative to each other.

use super::Context;
use crate::command::Stamp;
use crate::feature;
use crate::limits::{READY_TIMEOUT_SLACK_MS, TIMERS_PER_APPLY_MAX};
use crate::mutant;
use crate::state::{Assignment, State, Timer};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::{AllocationId, JobId, NodeId};
use yard_common::state::NodeState;

/// The smallest shift of the wall clock relative to cluster time for which timers are moved.
/// Smaller shifts are noise, since a leader reads its two clocks one after the other.
const CLOCK_SHIFT_MIN_MS: u64 = 500;

impl State {
    /// Fires up to `TIMERS_PER_APPLY_MAX` due timers. The next command fires the rest.
    pub(super) fn fire_timers(&mut self, context: &mut Context) {
        for _ in 0..TIMERS_PER_APPLY_MAX {
            let Some(timer) = self.timers.pop_due(context.now_ms) else { return };
            match timer {
                Timer::NotBefore(job) => self.on_not_before_timer(context, job),
                Timer::Backoff(job, first_task) => self.end_backoff(context, job, first_task),
                Timer::Deadline(allocation) => self.on_deadline_timer(context, allocation),
                Timer::Drain(node) => self.on_drain_timer(context, node),
                Timer::Notice(node) => self.on_notice_timer(context, node),
                Timer::Maintenance(node) => self.end_maintenance(context, node),
                Timer::Token(token) => self.expire_token(token),
                Timer::Dependency(job) => self.resolve_dependencies(context, job),
                Timer::TolerantIsolationLimit(node) => {
                    self.on_tolerant_isolation_timer(context, node)
                }
                Timer::HealthCheck(node) => self.request_due_health_check(context, node),
                Timer::Stall(allocation) => self.on_stall_timer(context, allocation),
                Timer::SlowChainTask(allocation) => self.on_chain_task_timer(context, allocation),
                Timer::Repair(task) => self.on_repair_timer(context, task),
                // A drained machine may now be deleted, even if it is still an arbiter. The
                // autoscaler decides that, so the state only announces a change.
                Timer::ArbiterRemovalTimeout(machine) => {
                    self.emit_changed_if_draining(context, machine)
                }
                // One machine has reported the resources of its machine type, and no second machine
                // has confirmed them in time.
                Timer::ShapeMeasurementExpiry(pool) => {
                    let should_discard_all = false;
                    self.discard_measurements(context, pool, should_discard_all);
                }
                Timer::ReservationReview => self.review_reservations(context),
                Timer::SpendingReview => self.review_spending(context),
                Timer::LateReplica(task) => context.checkpoint_tasks.push(task),
                Timer::Expiry(job) => self.on_expiry_timer(context, job),
                Timer::MissingPaths => self.expire_missing_paths(context),
                Timer::RanksFrozen(allocation) => self.on_ranks_frozen(context, allocation),
                Timer::Checkpoint(allocation) => self.on_checkpoint_timer(context, allocation),
            }
            self.propagate_task_changes(context);
        }
    }

    /// Recomputes reservation windows and `not_before` timers if the wall clock has shifted
    /// relative to cluster time since `previous_stamp`. That happens after a period without a
    /// leader, under a leader with a different clock, and when a clock is set.
    pub(super) fn realign_wall_clock_timers(&mut self, context: &Context, previous_stamp: Stamp) {
        let elapsed_ms = |now_ms: u64, earlier_ms: u64| i128::from(now_ms) - i128::from(earlier_ms);
        let wall_elapsed_ms = elapsed_ms(self.clock.wall_ms, previous_stamp.wall_ms);
        let shift_ms =
            wall_elapsed_ms - elapsed_ms(self.clock.cluster_ms, previous_stamp.cluster_ms);
        // The feature level `NODE_FAULTS` also introduced this realignment.
        if self.feature_level < feature::replay::NODE_FAULTS
            || shift_ms.unsigned_abs() < u128::from(CLOCK_SHIFT_MIN_MS)
            || mutant!("wall_clock_jump_ignored")
        {
            return;
        }
        self.recompute_reservation_windows(context);
        let not_before_timers = self.timers.iter().filter_map(|(at_ms, timer)| match timer {
            Timer::NotBefore(job) => Some((at_ms, job)),
            Timer::Backoff(..)
            | Timer::Deadline(_)
            | Timer::Drain(_)
            | Timer::Notice(_)
            | Timer::Maintenance(_)
            | Timer::Token(_)
            | Timer::Dependency(_)
            | Timer::Expiry(_)
            | Timer::LateReplica(_)
            | Timer::TolerantIsolationLimit(_)
            | Timer::HealthCheck(_)
            | Timer::Stall(_)
            | Timer::SlowChainTask(_)
            | Timer::Checkpoint(_)
            | Timer::Repair(_)
            | Timer::ArbiterRemovalTimeout(_)
            | Timer::ShapeMeasurementExpiry(_)
            | Timer::ReservationReview
            | Timer::SpendingReview
            | Timer::RanksFrozen(_)
            | Timer::MissingPaths => None,
        });
        for (at_ms, id) in not_before_timers.collect::<Vec<_>>() {
            self.timers.cancel(at_ms, Timer::NotBefore(id));
            if let Some(job) =
                self.jobs.get_mut(id).filter(|job| job.blockers.earliest_start_at_ms > 0)
            {
                // At least 1, because 0 means that the job does not wait. A timer that is already
                // due fires within this command.
                let earliest_start_at_ms =
                    context.wall_to_cluster_ms(job.compiled.not_before_wall_ms).max(1);
                job.blockers.earliest_start_at_ms = earliest_start_at_ms;
                self.timers.set(earliest_start_at_ms, Timer::NotBefore(id));
            }
        }
    }

    /// Unblocks a job whose `not_before` time has come.
    fn on_not_before_timer(&mut self, context: &mut Context, id: JobId) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        if self.feature_level >= feature::replay::NODE_FAULTS {
            // The wall clock may have fallen behind in steps below `CLOCK_SHIFT_MIN_MS`. Then the
            // time has not come yet, so set the timer again.
            let earliest_start_at_ms = context.wall_to_cluster_ms(job.compiled.not_before_wall_ms);
            if job.blockers.earliest_start_at_ms > 0 && earliest_start_at_ms > context.now_ms {
                job.blockers.earliest_start_at_ms = earliest_start_at_ms;
                return self.timers.set(earliest_start_at_ms, Timer::NotBefore(id));
            }
        }
        job.blockers.earliest_start_at_ms = 0;
        let range = job.tasks.range();
        self.unblock_tasks(context, id, range);
    }

    /// Stops an attempt that did not become ready in time, or has reached its time limit.
    fn on_deadline_timer(&mut self, context: &mut Context, id: AllocationId) {
        let Some(allocation) = self.allocations.get_mut(id) else { return };
        if allocation.deadline_at_ms.is_none_or(|at_ms| at_ms > context.now_ms) {
            return;
        }
        allocation.deadline_at_ms = None;
        let allocation = &self.allocations[id];
        let have_all_ranks_exited = allocation.assignments.iter().all(Assignment::is_over);
        if have_all_ranks_exited && self.saves_results_before_end(allocation) {
            // The ranks exited in time, and their results are being saved.
            return;
        }
        let is_task_running = allocation.started_task_count > allocation.ended_task_count;
        let is_between_chained_tasks = !is_task_running && allocation.ended_task_count > 0;
        if is_between_chained_tasks && self.feature_level >= feature::replay::CAPABILITIES {
            // Ignore the previous task's deadline: the next task's start has not been reported yet.
            // Below the feature level `CAPABILITIES`, that deadline also stops the next task.
            return;
        }
        // `Barrier` is the prepare step in which a node waits for the rest of its gang.
        let ready_timeout_cause = ExitCause::PrepareFailed(PrepareStep::Barrier);
        let cause = if is_task_running { ExitCause::TimedOut } else { ready_timeout_cause };
        self.begin_stop(context, id, cause);
    }

    /// Gives an attempt that `node` is preparing its whole `prepare_timeout` again. The limit of
    /// its queue still counts from the placement.
    pub(super) fn renew_prepare_timeout(&mut self, now_ms: u64, node: NodeId, id: AllocationId) {
        let Some(allocation) = self.allocations.get(id) else { return };
        let is_preparing = allocation.started_task_count == 0
            && allocation.stop_cause.is_none()
            && allocation.assignments.iter().any(|assignment| assignment.node == node);
        let Some(old_at_ms) = allocation.deadline_at_ms.filter(|_| is_preparing) else { return };
        let job = &self.jobs[allocation.job];
        let queue_ms_max =
            self.queues.get(job.queue).and_then(|queue| queue.settings.prepare_ms_max());
        let at_ms = now_ms
            .saturating_add(job.compiled.prepare_timeout_ms)
            .min(allocation.granted_at_ms.saturating_add(queue_ms_max.unwrap_or(u64::MAX)))
            .saturating_add(READY_TIMEOUT_SLACK_MS);
        if at_ms > old_at_ms {
            self.allocations[id].deadline_at_ms = Some(at_ms);
            self.timers.cancel(old_at_ms, Timer::Deadline(id));
            self.timers.set(at_ms, Timer::Deadline(id));
        }
    }

    /// Moves a running attempt's deadline after its time limit has changed.
    pub(super) fn move_time_limit_deadline(
        &mut self,
        id: AllocationId,
        old_limit_ms: Option<u64>,
        new_limit_ms: Option<u64>,
    ) {
        let now_ms = self.now_ms();
        let allocation = &mut self.allocations[id];
        let old_deadline_at_ms = allocation.deadline_at_ms;
        let started_at_ms = match (allocation.task_started_at_ms, old_deadline_at_ms, old_limit_ms)
        {
            (Some(task_started_at_ms), _, _) => task_started_at_ms,
            (None, Some(at_ms), Some(limit_ms)) => at_ms.saturating_sub(limit_ms),
            (None, Some(_), None) | (None, None, _) => now_ms,
        };
        allocation.deadline_at_ms =
            new_limit_ms.map(|limit_ms| started_at_ms.saturating_add(limit_ms));
        let new_deadline_at_ms = allocation.deadline_at_ms;
        if let Some(at_ms) = old_deadline_at_ms {
            self.timers.cancel(at_ms, Timer::Deadline(id));
        }
        if let Some(at_ms) = new_deadline_at_ms {
            self.timers.set(at_ms, Timer::Deadline(id));
        }
    }

    /// When a node's drain begins, recalls the node's unstarted tasks, which return to their
    /// queues. At the drain's deadline, stops the attempts on the node.
    fn on_drain_timer(&mut self, context: &mut Context, id: NodeId) {
        let Some(node) = self.nodes.get(id) else { return };
        let deadline_at_ms = node.drain.as_ref().and_then(|drain| drain.deadline_at_ms);
        let has_begun =
            node.drain.as_ref().is_some_and(|drain| drain.starts_at_ms <= context.now_ms);
        context.emit_changed(crate::command::Object::Node(id));
        if has_begun {
            self.recall_unstarted_tasks_on_node(context, id);
        }
        if deadline_at_ms.is_some_and(|at_ms| at_ms <= context.now_ms) {
            for allocation in self.allocations_on(id) {
                self.begin_stop(context, allocation, ExitCause::Drained);
            }
        }
    }

    fn end_maintenance(&mut self, context: &mut Context, id: NodeId) {
        let Some(node) = self.nodes.get_mut(id) else { return };
        if node.maintenance_until_ms <= context.now_ms {
            node.maintenance_until_ms = 0;
            node.has_returned_from_maintenance = false;
            context.emit_changed(crate::command::Object::Node(id));
        }
    }

    /// Stops waiting for the assignments of `tolerant` jobs on a node that has stayed `Lost` for
    /// too long.
    fn on_tolerant_isolation_timer(&mut self, context: &mut Context, id: NodeId) {
        let is_lost = self.nodes.get(id).is_some_and(|node| node.state == NodeState::Lost);
        if is_lost {
            // Abandon all assignments, since only those of `tolerant` jobs remain on a lost node.
            self.abandon_assignments(context, id, |_state, _allocation| true);
        }
    }
}
