//! The inputs and accumulated effects of the command that is being applied.

use crate::command::{Actor, Envelope, Object};
use crate::event::Event;
use yard_common::id::{JobId, LeaderId, LogIndex, RequestId, TaskId, TaskRange};
use yard_common::limits::DURATION_MS_MAX;

/// The context of one command while it is applied.
#[derive(Clone)]
pub(crate) struct Context {
    /// The command's position in the log.
    pub(crate) log_index: LogIndex,
    /// The actor that issued the command.
    pub(crate) actor: Actor,
    /// The leader that proposed the command.
    pub(crate) leader: LeaderId,
    /// The client's request id, for deduplication.
    pub(crate) request_id: Option<RequestId>,
    /// The cluster's time.
    pub(crate) now_ms: u64,
    /// The leader's wall-clock time, for display and for calendar dates.
    pub(crate) wall_ms: u64,
    /// The events that the command has produced, in order.
    pub(crate) events: Vec<Event>,
    /// Jobs whose tasks changed. Their state and queue position are updated at the end of the
    /// command.
    pub(crate) jobs_to_update: Vec<JobId>,
    /// Tasks that reached a terminal state. At the end of the command, the tasks with the same
    /// indexes in dependent arrays (`after.each`) are re-evaluated.
    pub(crate) finished_tasks: Vec<(JobId, TaskRange)>,
    /// Tasks that use managed checkpoints, and had a change in their assignments. At the end of the
    /// command, their checkpoints make the state transitions that are now possible.
    pub(crate) checkpoint_tasks: Vec<TaskId>,
}

impl Context {
    /// Creates the context of a command that is about to be applied.
    pub(crate) fn new(log_index: LogIndex, envelope: &Envelope) -> Context {
        Context {
            log_index,
            actor: envelope.actor,
            leader: envelope.leader,
            request_id: envelope.request_id,
            now_ms: envelope.stamp.cluster_ms,
            wall_ms: envelope.stamp.wall_ms,
            events: Vec::new(),
            jobs_to_update: Vec::new(),
            finished_tasks: Vec::new(),
            checkpoint_tasks: Vec::new(),
        }
    }

    /// The cluster's time `delay_ms` milliseconds from now.
    pub(crate) fn now_plus_ms(&self, delay_ms: u64) -> u64 {
        self.now_ms.saturating_add(delay_ms)
    }

    /// Converts a wall-clock time to the cluster's time, at most `DURATION_MS_MAX` from now.
    /// Returns the current time if `wall_ms` is in the past or `None`.
    pub(crate) fn wall_to_cluster_ms(&self, wall_ms: Option<u64>) -> u64 {
        let delay_ms = wall_ms.map_or(0, |at_wall_ms| at_wall_ms.saturating_sub(self.wall_ms));
        self.now_plus_ms(delay_ms.min(DURATION_MS_MAX))
    }

    /// Notifies watchers that an object was created, changed or removed.
    pub(crate) fn emit_changed(&mut self, object: Object) {
        self.events.push(Event::ObjectChanged(object));
    }

    /// Marks a job's state for an update at the end of the command.
    pub(crate) fn mark_job_for_update(&mut self, job: JobId) {
        if self.jobs_to_update.last() != Some(&job) {
            self.jobs_to_update.push(job);
        }
    }
}
