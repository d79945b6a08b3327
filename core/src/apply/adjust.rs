//! Changes a job's priority, time limit and `array.max_running`. These settings can be changed even
//! while the job runs.

use super::Context;
use super::submit::{check_priority, check_time_limit};
use crate::command::{JobAdjustment, Object, QueueConfig, Rejection, Reply};
use crate::job::CompiledJob;
use crate::sharing::Lockable;
use crate::state::{State, TaskPhase};
use crate::{detail, feature, mutant};
use std::cmp::Ordering;
use yard_common::id::JobId;

/// Returns the job with the adjustment applied. A time limit or a `running_max` of 0 in the
/// adjustment removes that limit.
fn adjusted(compiled: &CompiledJob, adjustment: &JobAdjustment) -> CompiledJob {
    let mut adjusted = compiled.clone();
    adjusted.priority = adjustment.priority.unwrap_or(compiled.priority);
    if let Some(limit_ms) = adjustment.time_limit_ms {
        adjusted.time_limit_ms = (limit_ms > 0).then_some(limit_ms);
    }
    if let (Some(array), Some(running_max)) = (&mut adjusted.array, adjustment.running_max) {
        array.running_max = (running_max > 0).then_some(running_max);
    }
    adjusted
}

/// Whether each setting is lower or higher in `new` than in `old`.
fn compare_settings(old: &CompiledJob, new: &CompiledJob) -> [(Lockable, Ordering); 3] {
    let time_limit_ms = |job: &CompiledJob| job.time_limit_ms.unwrap_or(u64::MAX);
    let running_max = |job: &CompiledJob| {
        job.array.as_ref().and_then(|array| array.running_max).unwrap_or(u32::MAX)
    };
    [
        (Lockable::Priority, new.priority.cmp(&old.priority)),
        (Lockable::TimeLimit, time_limit_ms(new).cmp(&time_limit_ms(old))),
        (Lockable::RunningMax, running_max(new).cmp(&running_max(old))),
    ]
}

impl State {
    pub(super) fn adjust_job(
        &mut self,
        context: &mut Context,
        id: JobId,
        adjustment: &JobAdjustment,
    ) -> Result<Reply, Rejection> {
        self.check_unfinished(id)?;
        let job = &self.jobs[id];
        let compiled = adjusted(&job.compiled, adjustment);
        self.check_adjustment(id, adjustment, &compiled)?;
        let changes = compare_settings(&job.compiled, &compiled);
        // An operator who lowers a setting may *lock* it, so that the owner cannot raise it again.
        for (setting, _) in changes.iter().filter(|(_, change)| change.is_gt()) {
            self.check_unlocked(context.actor, id, *setting)?;
        }
        let old_limit_ms = job.compiled.time_limit_ms;
        self.pending_jobs.remove(&job.pending_key(id));
        self.jobs[id].compiled = compiled.into();
        self.increment_revision(id);
        for (setting, change) in changes {
            match change {
                Ordering::Less => self.lock(context.actor, id, setting),
                Ordering::Equal => {}
                Ordering::Greater => self.unlock(id, setting),
            }
        }
        if adjustment.time_limit_ms.is_some() {
            self.apply_time_limit_to_attempts(context, id, old_limit_ms);
        }
        if adjustment.running_max.is_some() {
            // A recall takes back placed tasks that have not started. It stops no running task.
            self.recall_tasks_over_running_max(context, id);
        }
        context.emit_changed(Object::Job(id));
        context.mark_job_for_update(id);
        Ok(Reply::Done)
    }

    /// Checks that the job's queue allows the adjusted job. A forced adjustment is exempt from the
    /// queue's limits and rules.
    fn check_adjustment(
        &self,
        id: JobId,
        adjustment: &JobAdjustment,
        adjusted: &CompiledJob,
    ) -> Result<(), Rejection> {
        let without_limits = QueueConfig::default();
        let queue = match adjustment.force_marker {
            Some(_) => &without_limits,
            None => &self.queues[self.jobs[id].queue].settings,
        };
        if adjustment.priority.is_some() {
            check_priority(queue, adjusted.priority)?;
        }
        if adjustment.time_limit_ms.is_some() {
            check_time_limit(queue, adjusted.time_limit_ms)?;
        }
        if adjustment.running_max.is_some() && adjusted.array.is_none() {
            return Err(Rejection::invalid("array.max_running", detail::not_an_array()));
        }
        // A queue that restricts owners forbids a change that delays another job's promised start.
        if !queue.rules().restricts_owners || mutant!("extension_delays_promise") {
            return Ok(());
        }
        let mut allocations = self.allocations_of(id).into_iter();
        if allocations.any(|allocation| self.promise_delayed_by(allocation, adjusted).is_some()) {
            // The message does not name the delayed job, which may be in another workspace.
            return Err(Rejection::invalid("time_limit", detail::delays_promised_job()));
        }
        Ok(())
    }

    /// Moves the deadlines of a job's running attempts to its new time limit, and sends that limit
    /// to the nodes, which enforce it too.
    fn apply_time_limit_to_attempts(
        &mut self,
        context: &mut Context,
        id: JobId,
        old_limit_ms: Option<u64>,
    ) {
        let limit_ms = self.jobs[id].compiled.time_limit_ms;
        let tasks = self.jobs[id].tasks.iter();
        let mut running_allocations: Vec<_> = tasks
            .filter_map(|(_, status)| {
                let allocation = status.phase.allocation()?;
                (status.phase == TaskPhase::Running(allocation)).then_some(allocation)
            })
            .collect();
        running_allocations.dedup();
        for &allocation in &running_allocations {
            self.move_time_limit_deadline(allocation, old_limit_ms, limit_ms);
        }
        if self.feature_level >= feature::replay::GUARANTEES {
            // An attempt that is preparing has received the old limit as well.
            for allocation in self.allocations_of(id) {
                self.bump_gang_generations(context, allocation);
                self.schedule_stop_for_reservations(allocation);
            }
        } else if self.feature_level >= feature::replay::NODE_FAULTS {
            for allocation in running_allocations {
                self.bump_gang_generations(context, allocation);
            }
        }
    }
}
