//! Keeps a finished job in the state while it has stored outputs or managed checkpoints, since the
//! coordinators delete those together with the job.
//!
//! A kept job leaves the state only on request. So the state is limited by rejecting new jobs. Once
//! its files have expired, a job is evicted like any other.

use super::Context;
use super::validation::limit_reached;
use crate::command::Rejection;
use crate::feature;
use crate::job::{CompiledJob, Retention};
use crate::limits::{
    CHECKPOINT_EXPIRY_DEFERRAL_MS, FINISHED_JOB_BYTES_MIN, KEPT_JOBS_BYTES_MAX,
    OWNER_KEPT_JOBS_BYTES_MAX,
};
use crate::state::{Job, State, Timer};
use yard_common::id::{JobId, PrincipalId};

/// When a finished job's files expire, in cluster time; `u64::MAX` if they never do.
#[derive(Clone, Copy)]
struct Expiries {
    outputs_at_ms: u64,
    checkpoints_at_ms: u64,
}

impl Expiries {
    /// `None` if the job is unfinished, or saves no results.
    fn of(job: &Job) -> Option<Expiries> {
        let finished_at_ms = job.finished_at.filter(|_| job.compiled.saves_results())?.cluster_ms;
        let retention = job.compiled.retention.as_deref().copied();
        let retention = retention.unwrap_or_else(|| Retention::from_spec_text(&job.spec));
        Some(Expiries {
            outputs_at_ms: finished_at_ms.saturating_add(retention.outputs_keep_ms()),
            checkpoints_at_ms: finished_at_ms.saturating_add(retention.checkpoints_keep_ms()),
        })
    }

    fn timer_times_ms(self) -> impl Iterator<Item = u64> {
        [self.outputs_at_ms, self.checkpoints_at_ms].into_iter().filter(|at_ms| *at_ms < u64::MAX)
    }
}

impl State {
    /// Whether a job is finished, and has stored files that have not expired.
    pub(crate) fn has_stored_files(&self, id: JobId, job: &Job) -> bool {
        let Some(expiries) = Expiries::of(job) else { return false };
        let has_run = || job.tasks.iter().any(|(_, status)| status.attempt.0 > 0);
        let mut records = self.checkpoints.tasks_of_job(id);
        self.feature_level >= feature::VERIFIED_RESULTS
            && (expiries.outputs_at_ms > self.now_ms() && has_run()
                || records.any(|(_, record)| !record.checkpoints.is_empty()))
    }

    /// Lists a finished job as kept or as evictable. Does nothing for any other job.
    pub(super) fn index_finished_job(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(id) else { return };
        let Some(finished_at_ms) = job.finished_at.map(|at| at.cluster_ms) else { return };
        if self.has_stored_files(id, job) {
            self.finished_jobs.remove(&(finished_at_ms, id));
            self.kept_jobs.insert(job.owner, finished_at_ms, id, job.retention_weight());
            let now_ms = self.clock.cluster_ms;
            let times_ms = Expiries::of(job).into_iter().flat_map(Expiries::timer_times_ms);
            for at_ms in times_ms.filter(|at_ms| *at_ms > now_ms) {
                self.timers.set(at_ms, Timer::Expiry(id));
            }
        } else {
            self.kept_jobs.remove(job.owner, finished_at_ms, id);
            self.finished_jobs.insert((finished_at_ms, id), ());
        }
        self.update_job_evictability(id);
    }

    /// Stops keeping a job that has left the state.
    pub(super) fn forget_kept_job(&mut self, id: JobId, job: &Job, finished_at_ms: u64) {
        self.kept_jobs.remove(job.owner, finished_at_ms, id);
        for at_ms in Expiries::of(job).into_iter().flat_map(Expiries::timer_times_ms) {
            self.timers.cancel(at_ms, Timer::Expiry(id));
        }
    }

    /// Deletes a job's expired checkpoints, and stops keeping the job if it has no files left.
    pub(super) fn on_expiry_timer(&mut self, context: &mut Context, id: JobId) {
        let Some(expiries) = self.jobs.get(id).and_then(Expiries::of) else { return };
        if expiries.checkpoints_at_ms <= context.now_ms {
            if self.has_dependents(id) {
                // The dependent job may start from a checkpoint.
                let at_ms = context.now_plus_ms(CHECKPOINT_EXPIRY_DEFERRAL_MS);
                self.timers.set(at_ms, Timer::Expiry(id));
            } else {
                self.forget_checkpoints(context, id);
                let job = &mut self.jobs[id];
                job.checkpoints.take_if(|_| job.compiled.has_managed_checkpoints());
            }
        }
        self.index_finished_job(id);
    }

    /// Rejects a job that stores files, if too many jobs are kept already.
    pub(super) fn check_kept_job_limits(
        &self,
        owner: PrincipalId,
        compiled: &CompiledJob,
    ) -> Result<(), Rejection> {
        let has_outputs = compiled.retention.as_ref().is_some_and(|it| it.outputs_keep_ms() > 0);
        if !has_outputs && !compiled.has_managed_checkpoints() {
            return Ok(());
        }
        let (scope, bytes_max) = if self.kept_jobs.weight_of(&owner) >= OWNER_KEPT_JOBS_BYTES_MAX {
            ("the job's owner", OWNER_KEPT_JOBS_BYTES_MAX)
        } else if self.kept_jobs.total_weight() >= KEPT_JOBS_BYTES_MAX {
            ("the cluster", KEPT_JOBS_BYTES_MAX)
        } else {
            return Ok(());
        };
        let problem = format!(
            "{scope} has too many finished jobs with stored outputs or checkpoints, where a large \
             job file counts as several; delete some with `yard rm`"
        );
        Err(limit_reached(problem.into(), bytes_max.div_ceil(FINISHED_JOB_BYTES_MIN)))
    }
}
