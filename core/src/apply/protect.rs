//! Turns on the checkpoints of a job that was submitted without them. A running attempt gets a
//! record, so that its nodes begin to take snapshots.

use super::Context;
use crate::command::{Object, Rejection, Reply};
use crate::job::{CheckpointPolicy, CompiledJob};
use crate::limits::{CHECKPOINT_WAIT_MS_MAX, SPEC_BYTES_MAX};
use crate::state::{State, TaskPhase};
use yard_common::id::JobId;

impl State {
    pub(super) fn protect_job(
        &mut self,
        context: &mut Context,
        (id, revision): (JobId, u32),
        spec: &str,
        policy: CheckpointPolicy,
    ) -> Result<Reply, Rejection> {
        self.check_unfinished(id)?;
        let job = &self.jobs[id];
        let is_settled = |phase: TaskPhase| {
            phase.allocation().is_none_or(|allocation| phase == TaskPhase::Running(allocation))
        };
        let problem = if job.compiled.checkpoint.is_some() {
            Some("the job has checkpoints already")
        } else if job.compiled.array.is_some() || job.compiled.is_search_or_batch() {
            Some("only a job with a single task can get checkpoints after its submission")
        } else if job.revision != revision || !job.tasks.iter().all(|(_, it)| is_settled(it.phase))
        {
            Some("the job is starting, stopping or being changed; try again")
        } else if spec.len() > SPEC_BYTES_MAX || policy.wait_ms > 0 {
            // A wait could delay the promised start of another job.
            Some("the job's spec is too large, or waits for checkpoints")
        } else {
            None
        };
        if let Some(problem) = problem {
            return Err(Rejection::invalid("checkpoint", problem.to_string().into()));
        }
        let mut compiled = CompiledJob::clone(&job.compiled);
        let total_wait_ms_max = policy.total_wait_ms_max.min(CHECKPOINT_WAIT_MS_MAX);
        compiled.checkpoint = Some(CheckpointPolicy { total_wait_ms_max, ..policy });
        compiled.protection_marker = Some(true);
        let keep_default_ms = self.queues[job.queue].settings.rules().keep_default_ms;
        compiled.retention.get_or_insert_default().default_ms = keep_default_ms;
        self.check_kept_job_limits(job.owner, &compiled)?;

        self.jobs[id].compiled = compiled.into();
        self.jobs[id].spec = Box::<str>::from(spec).into();
        self.increment_revision(id);
        for allocation in self.allocations_of(id) {
            self.allocations[allocation].ends_when_reaped = true;
            self.begin_managed_attempt(context, allocation);
            self.schedule_stop_for_reservations(allocation);
        }
        context.emit_changed(Object::Job(id));
        context.mark_job_for_update(id);
        Ok(Reply::Done)
    }
}
