//! Fires due timers, and keeps wall-clock dates aligned with the cluster's time.

use super::Context;
use crate::command::Stamp;
use crate::feature;
use crate::limits::TIMERS_PER_APPLY_MAX;
use crate::mutant;
use crate::state::{Share, State, Timer};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::{AllocationId, JobId, NodeId};
use yard_common::state::NodeState;

/// The shift of the wall clock against the cluster's time at which dates are recomputed. Smaller
/// shifts are noise, since a leader reads its two clocks one after the other.
const CLOCK_SHIFT_MIN_MS: u64 = 500;

impl State {
    /// Fires up to `TIMERS_PER_APPLY_MAX` due timers. The next command fires the rest.
    pub(super) fn fire_timers(&mut self, context: &mut Context) {
        for _ in 0..TIMERS_PER_APPLY_MAX {
            let Some(timer) = self.timers.pop(context.now_ms) else { return };
            match timer {
                Timer::NotBefore(job) => self.on_not_before_timer(context, job),
                Timer::Backoff(job, first) => self.end_backoff(context, job, first),
                Timer::Deadline(allocation) => self.on_deadline_timer(context, allocation),
                Timer::Drain(node) => self.on_drain_timer(context, node),
                Timer::Notice(node) => self.on_notice_timer(context, node),
                Timer::Maintenance(node) => self.end_maintenance(context, node),
                Timer::Token(token) => self.expire_token(token),
                Timer::Dependency(job) => self.resolve_dependencies(context, job),
                Timer::Tolerance(node) => self.end_tolerance(context, node),
                Timer::Check(node) => self.check_cordoned_node(context, node),
                Timer::Stall(allocation) => self.on_stall_timer(context, allocation),
                Timer::Turn(allocation) => self.on_turn_timer(context, allocation),
                Timer::Repair(task) => self.on_repair_timer(context, task),
                Timer::Machine(machine) => self.announce_draining(context, machine),
                Timer::Shapes(pool) => self.forget_measurements(context, pool, false),
                Timer::Sharing => self.review_reservations(context),
                Timer::Spending => self.review_spending(context),
                Timer::Missing => self.expire_missing_paths(context),
                Timer::Checkpoint(allocation) => self.on_checkpoint_timer(context, allocation),
            }
            self.settle_jobs(context);
        }
    }

    /// Recomputes the timers of dates if the wall clock has shifted against the cluster's time.
    /// That happens after a period without a leader, under a leader with a different clock, and
    /// when a clock is set.
    pub(super) fn follow_wall_clock(&mut self, context: &Context, before: Stamp) {
        let elapsed = |now: u64, then: u64| i128::from(now) - i128::from(then);
        let wall_elapsed_ms = elapsed(self.clock.wall_ms, before.wall_ms);
        let shift_ms = wall_elapsed_ms - elapsed(self.clock.cluster_ms, before.cluster_ms);
        if self.feature_level < feature::NODE_FAULTS
            || shift_ms.unsigned_abs() < u128::from(CLOCK_SHIFT_MIN_MS)
            || mutant!("calendar_ignored")
        {
            return;
        }
        self.redate_reservations(context);
        let waiting = self.timers.iter().filter_map(|(at_ms, timer)| match timer {
            Timer::NotBefore(job) => Some((at_ms, job)),
            Timer::Backoff(..)
            | Timer::Deadline(_)
            | Timer::Drain(_)
            | Timer::Notice(_)
            | Timer::Maintenance(_)
            | Timer::Token(_)
            | Timer::Dependency(_)
            | Timer::Tolerance(_)
            | Timer::Check(_)
            | Timer::Stall(_)
            | Timer::Turn(_)
            | Timer::Checkpoint(_)
            | Timer::Repair(_)
            | Timer::Machine(_)
            | Timer::Shapes(_)
            | Timer::Sharing
            | Timer::Spending
            | Timer::Missing => None,
        });
        for (at_ms, id) in waiting.collect::<Vec<_>>() {
            self.timers.unset(at_ms, Timer::NotBefore(id));
            if let Some(job) = self.jobs.get_mut(id).filter(|job| job.waits.until_ms > 0) {
                // A timer that is already due fires within this command.
                let until_ms = context.date_ms(job.plan.not_before_wall_ms).max(1);
                job.waits.until_ms = until_ms;
                self.timers.set(until_ms, Timer::NotBefore(id));
            }
        }
    }

    /// Unblocks a job whose `not_before` time has come.
    fn on_not_before_timer(&mut self, context: &mut Context, id: JobId) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        if self.feature_level >= feature::NODE_FAULTS {
            // The wall clock may have fallen behind in steps below `CLOCK_SHIFT_MIN_MS`.
            let until_ms = context.date_ms(job.plan.not_before_wall_ms);
            if job.waits.until_ms > 0 && until_ms > context.now_ms {
                job.waits.until_ms = until_ms;
                return self.timers.set(until_ms, Timer::NotBefore(id));
            }
        }
        job.waits.until_ms = 0;
        let range = job.tasks.range();
        self.unblock_tasks(context, id, range);
    }

    /// Stops an attempt that did not become ready in time, or has reached its time limit.
    fn on_deadline_timer(&mut self, context: &mut Context, id: AllocationId) {
        let Some(allocation) = self.allocations.get_mut(id) else { return };
        if allocation.deadline_ms.is_none_or(|at_ms| at_ms > context.now_ms) {
            return;
        }
        allocation.deadline_ms = None;
        let allocation = &self.allocations[id];
        if allocation.shares.iter().all(Share::is_over) && self.saves(allocation) {
            // The ranks exited in time, and their results are being saved.
            return;
        }
        let started = allocation.started > allocation.ended;
        // From this level on, a task's time limit does not apply to the next task of its chain.
        if !started && allocation.ended > 0 && self.feature_level >= feature::CAPABILITIES {
            // This is the previous task's deadline. The next task's start has not been reported
            // yet.
            return;
        }
        let barrier = ExitCause::PrepareFailed(PrepareStep::Barrier);
        let cause = if started { ExitCause::TimedOut } else { barrier };
        self.begin_stop(context, id, cause);
    }

    /// Moves a running attempt's deadline after its time limit has changed.
    pub(super) fn shift_time_limit(
        &mut self,
        id: AllocationId,
        old_ms: Option<u64>,
        new_ms: Option<u64>,
    ) {
        let now_ms = self.now_ms();
        let allocation = &mut self.allocations[id];
        let old_at_ms = allocation.deadline_ms;
        let started_ms = match (allocation.limit_from_ms, old_at_ms, old_ms) {
            (Some(from_ms), _, _) => from_ms,
            (None, Some(at_ms), Some(limit_ms)) => at_ms.saturating_sub(limit_ms),
            (None, Some(_), None) | (None, None, _) => now_ms,
        };
        allocation.deadline_ms = new_ms.map(|limit_ms| started_ms.saturating_add(limit_ms));
        let new_at_ms = allocation.deadline_ms;
        if let Some(at_ms) = old_at_ms {
            self.timers.unset(at_ms, Timer::Deadline(id));
        }
        if let Some(at_ms) = new_at_ms {
            self.timers.set(at_ms, Timer::Deadline(id));
        }
    }

    /// Recalls a node's unstarted tasks when its drain begins, and stops its attempts at the
    /// drain's deadline.
    fn on_drain_timer(&mut self, context: &mut Context, id: NodeId) {
        let Some(node) = self.nodes.get(id) else { return };
        let deadline_ms = node.drain.as_ref().and_then(|drain| drain.deadline_ms);
        let has_begun = node.drain.as_ref().is_some_and(|drain| drain.at_ms <= context.now_ms);
        context.changed(crate::command::Object::Node(id));
        if has_begun {
            self.reclaim_node(context, id);
        }
        if deadline_ms.is_some_and(|at_ms| at_ms <= context.now_ms) {
            for allocation in self.allocations_on(id) {
                self.begin_stop(context, allocation, ExitCause::Drained);
            }
        }
    }

    fn end_maintenance(&mut self, context: &mut Context, id: NodeId) {
        let Some(node) = self.nodes.get_mut(id) else { return };
        if node.maintenance_until_ms <= context.now_ms {
            node.maintenance_until_ms = 0;
            node.back = false;
            context.changed(crate::command::Object::Node(id));
        }
    }

    /// Abandons the shares of `tolerant` jobs on a node that has stayed `Lost` for too long.
    fn end_tolerance(&mut self, context: &mut Context, id: NodeId) {
        let lost = self.nodes.get(id).is_some_and(|node| node.state == NodeState::Lost);
        if lost {
            self.abandon_shares(context, id, |_, _| true);
        }
    }
}
