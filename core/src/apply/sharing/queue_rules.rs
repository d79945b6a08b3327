//! Enforces the rules of queues on the jobs in them.

use crate::apply::Context;
use crate::apply::validation::{check_duration_range, check_range};
use crate::command::{Object, Rejection};
use crate::detail;
use crate::job::CompiledJob;
use crate::limits::{DURATION_MS_MAX, QUEUE_ACCESS_LIST_MAX};
use crate::sharing::QueueRules;
use crate::state::State;
use yard_common::gpu::GpuQuantity;
use yard_common::id::{PrincipalId, QueueId, WorkspaceId};

/// The lowest value that a queue may set for `prepare_ms_max`. No job could be prepared in less
/// time.
const PREPARE_LIMIT_MS_MIN: u64 = 1_000;

/// Validates a queue's rules.
pub(in crate::apply) fn check_queue_rules(rules: &QueueRules) -> Result<(), Rejection> {
    check_duration_range("stop_max_ms", rules.stop_ms_max.unwrap_or(0), 0, DURATION_MS_MAX)?;
    let prepare_ms_max = rules.prepare_ms_max.unwrap_or(DURATION_MS_MAX);
    check_duration_range("prepare_max_ms", prepare_ms_max, PREPARE_LIMIT_MS_MIN, DURATION_MS_MAX)?;
    let keep_default_ms = rules.keep_default_ms.unwrap_or(1);
    check_duration_range("keep_default_ms", keep_default_ms, 1, DURATION_MS_MAX)?;
    check_range("allowed_workspaces", rules.allowed_workspaces.len(), 0, QUEUE_ACCESS_LIST_MAX)?;
    check_range("allowed_users", rules.allowed_users.len(), 0, QUEUE_ACCESS_LIST_MAX)
}

impl State {
    /// Checks that a queue's rules admit a job.
    pub(in crate::apply) fn check_admitted(
        &self,
        queue: QueueId,
        workspace: WorkspaceId,
        owner: PrincipalId,
        compiled: &CompiledJob,
    ) -> Result<(), Rejection> {
        let queue = &self.queues[queue];
        let rules = queue.settings.rules();
        if !rules.admits(workspace, owner) {
            return Err(Rejection::NotAllowed(detail::queue_access_denied(&queue.name)));
        }
        let mut groups = compiled.alternatives().flat_map(|shape| &shape.groups);
        if !rules.allows_fractional_gpus
            && groups.any(|group| matches!(group.gpus.count, GpuQuantity::Part(_)))
        {
            let problem = detail::fractional_gpus_forbidden(&queue.name);
            return Err(Rejection::invalid("resources.gpus", problem));
        }
        Ok(())
    }

    /// The rules for a queue that is created without any: the recommended ones if the cluster has
    /// enabled them, and otherwise `None`.
    pub(in crate::apply) fn default_queue_rules(&self) -> Option<Box<QueueRules>> {
        let are_recommended_rules_enabled = self.sharing.recommended_rules_marker.is_some();
        are_recommended_rules_enabled.then(|| QueueRules::NONE.with_recommended_values().into())
    }

    /// Turns on the recommended rules in all existing queues, and makes them the default for new
    /// queues.
    pub(super) fn enable_recommended_rules(&mut self, context: &mut Context) {
        self.sharing.recommended_rules_marker = Some(true);
        for id in self.queues.iter().map(|(id, _)| id).collect::<Vec<_>>() {
            let settings = &mut self.queues[id].settings;
            settings.rules = Some(settings.rules().with_recommended_values().into());
            context.emit_changed(Object::Queue(id));
            self.enforce_queue_limits(context, id);
        }
    }

    /// Shortens the preparation and stop times of a queue's unfinished jobs to the queue's limits.
    /// Stops that are already in progress are shortened too.
    pub(in crate::apply) fn enforce_queue_limits(&mut self, context: &mut Context, id: QueueId) {
        let queue = self.queues[id].settings.clone();
        if queue.rules.is_none() {
            return;
        }
        let jobs_over_limits = self.jobs.iter().filter(|(_, job)| {
            job.queue == id && !job.state.is_terminal() && job.compiled.exceeds_limits_of(&queue)
        });
        for job_id in jobs_over_limits.map(|(job_id, _)| job_id).collect::<Vec<_>>() {
            self.jobs[job_id].compiled.make_mut().shorten_to_limits_of(&queue);
            self.increment_revision(job_id);
            context.emit_changed(Object::Job(job_id));
            let Some(stop_ms_max) = queue.stop_ms_max() else { continue };
            for allocation in self.allocations_of(job_id) {
                self.shorten_stop(context, allocation, stop_ms_max);
            }
        }
    }
}
