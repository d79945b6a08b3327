//! Quotas on unfinished jobs and on the coordinator memory that they use, and the eviction of
//! finished jobs. A new job is rejected if it would exceed a quota. If finished jobs use too much
//! memory, those of the owner who uses the most are evicted from the state first.

use super::Context;
use super::validation::limit_reached;
use crate::command::{JobSubmission, Object, QuotaScope, Rejection, Reply};
use crate::detail;
use crate::feature;
use crate::limits::{
    FINISHED_JOB_RETENTION_MS, FINISHED_JOBS_BYTES_MAX, FINISHED_JOBS_MAX, REMOVALS_PER_APPLY_MAX,
};
use crate::state::{
    Job, QuotaExcess, QuotaResource, QuotaSubjects, QuotaUsage, State, job_memory_bytes,
};
use yard_common::amount::Bytes;
use yard_common::id::{JobId, PrincipalId};

impl State {
    /// Starts the per-owner accounting, when the feature level is raised to `USER_QUOTAS`.
    pub(super) fn begin_user_quotas(&mut self) {
        // Index the remembered request ids by the user who sent them.
        self.dedup.enable_actor_index();
        self.index_finished_jobs();
    }

    /// Indexes the finished jobs again, after the feature level has changed the rules.
    pub(super) fn index_finished_jobs(&mut self) {
        for ((_, id), ()) in self.finished_jobs.clone().iter() {
            self.index_finished_job(*id);
        }
    }

    /// The bytes that a new job counts toward its owner's quota; `None` below the feature level
    /// `USER_QUOTAS`. They are the sum of:
    ///
    /// - its job file;
    /// - for a search, its trials and those of the earlier search that it extends;
    /// - the jobs that it depends on, which cannot be evicted while it is unfinished.
    pub(super) fn quota_bytes_of(&self, submission: &JobSubmission) -> Option<u64> {
        let dependencies = submission
            .compiled
            .dependencies
            .job_ids()
            .filter_map(|dependency| self.jobs.get(dependency));
        let base_search_job = submission
            .compiled
            .search
            .as_ref()
            .and_then(|search| self.jobs.get(search.base_search?));
        let trial_bytes = submission.compiled.search_memory_bytes()
            + base_search_job.map_or(0, |job| job.compiled.search_memory_bytes());
        let bytes = job_memory_bytes(&submission.spec)
            + trial_bytes
            + submission.compiled.submitted_secret_bytes()
            + dependencies.map(Job::memory_bytes).sum::<u64>();
        (self.feature_level >= feature::replay::USER_QUOTAS).then_some(bytes)
    }

    /// Checks the quotas for a new job. A coordinator also calls this before it proposes the job,
    /// so that the job file of a rejected job is not written to the log.
    ///
    /// # Errors
    /// If the job would exceed a quota.
    pub fn check_new_job_quota(
        &self,
        owner: PrincipalId,
        submission: &JobSubmission,
    ) -> Result<(), Rejection> {
        let quota_subjects =
            QuotaSubjects { queue: submission.queue, workspace: submission.workspace, owner };
        self.check_kept_job_limits(owner, &submission.compiled)?;
        let job_bytes = self.quota_bytes_of(submission).unwrap_or(0);
        self.check_quota(
            None,
            &quota_subjects,
            &QuotaUsage { job_count: 1, job_bytes, ..QuotaUsage::default() },
        )
    }

    /// Checks the quotas for a new job, or for a replacement of `replaced_job`. In the quota scopes
    /// in which the replaced job already counts, only the increase is checked.
    pub(super) fn check_quota(
        &self,
        replaced_job: Option<&Job>,
        quota_subjects: &QuotaSubjects,
        requested_usage: &QuotaUsage,
    ) -> Result<(), Rejection> {
        if self.feature_level < feature::replay::USER_QUOTAS {
            let excess = self
                .quota_table
                .first_excess(quota_subjects, requested_usage)
                .filter(|_| replaced_job.is_none());
            let reject =
                |excess: QuotaExcess| Err(limit_reached(detail::unfinished_jobs(), excess.limit));
            return excess.map_or(Ok(()), reject);
        }
        let replaced_job_quotas =
            replaced_job.map(|job| State::quota_subjects(job).applicable_quotas());
        // A job that was submitted below `USER_QUOTAS` has no recorded size, but still uses memory.
        let replaced_bytes =
            replaced_job.map_or(0, |job| job.quota_bytes.unwrap_or_else(|| job.memory_bytes()));
        let job_bytes = requested_usage.job_bytes.saturating_sub(replaced_bytes);
        let usage_increase = QuotaUsage { job_bytes, ..QuotaUsage::default() };
        let usage_to_add = |is_already_charged: bool| {
            if is_already_charged { &usage_increase } else { requested_usage }
        };
        let mut applicable_quotas = quota_subjects.applicable_quotas().into_iter();
        let excess = applicable_quotas.find_map(|quota| {
            let is_already_charged = replaced_job_quotas
                .as_ref()
                .is_some_and(|replaced_job_quotas| replaced_job_quotas.contains(&quota));
            self.quota_table.excess_of(quota, usage_to_add(is_already_charged))
        });
        let default_quota_excess = || {
            self.quota_table
                .default_quota_excess(quota_subjects.owner, usage_to_add(replaced_job.is_some()))
        };
        match excess.or_else(default_quota_excess) {
            Some(excess) => Err(self.quota_rejection(&excess)),
            None => Ok(()),
        }
    }

    /// The rejection for an exceeded quota. Its message names who can raise the quota, and how.
    fn quota_rejection(&self, excess: &QuotaExcess) -> Rejection {
        let ((kind, name), is_per_user) = match excess.scope {
            QuotaScope::Queue(id) => (self.queue_in_key(id), false),
            QuotaScope::EachOwnerInQueue(id) => (self.queue_in_key(id), true),
            QuotaScope::Workspace(id) => (self.workspace_in_key(id), false),
            QuotaScope::Owner(id) => (self.user_in_key(id), false),
        };
        let name = name.as_str();
        let limit_bytes = Bytes(excess.limit);
        let problem = match (excess.resource == QuotaResource::JobBytes, is_per_user) {
            (true, false) => detail::job_bytes_quota(kind, name, limit_bytes),
            (true, true) => detail::job_bytes_quota_per_user(kind, name, limit_bytes),
            (false, false) => detail::job_quota(kind, name),
            (false, true) => detail::job_quota_per_user(kind, name),
        };
        limit_reached(problem, excess.limit)
    }

    /// Whether an unfinished job depends on this one.
    pub(super) fn has_dependents(&self, id: JobId) -> bool {
        self.dependents.range((id, JobId(0))..=(id, JobId(u64::MAX))).next().is_some()
    }

    /// Updates `evictable_jobs`, the candidates for eviction when finished jobs use too many bytes.
    /// A finished job is a candidate unless it is kept, or an unfinished job depends on it. Does
    /// nothing for an unfinished job, or below the feature level `USER_QUOTAS`.
    pub(super) fn update_job_evictability(&mut self, id: JobId) {
        let Some(job) =
            self.jobs.get(id).filter(|_| self.feature_level >= feature::replay::USER_QUOTAS)
        else {
            return;
        };
        let owner = job.owner;
        let retention_weight = job.retention_weight();
        let Some(finished_at) = job.finished_at else { return };
        if self.has_dependents(id) || !self.finished_jobs.contains(&(finished_at.cluster_ms, id)) {
            self.evictable_jobs.remove(owner, finished_at.cluster_ms, id);
        } else {
            self.evictable_jobs.insert(owner, finished_at.cluster_ms, id, retention_weight);
        }
    }

    /// Evicts finished jobs that are too old or exceed the limits; the history database keeps them.
    /// A job is not evicted while an unfinished job depends on it.
    pub(super) fn evict_finished_jobs(&mut self, context: &mut Context) {
        let surplus_count = if self.feature_level < feature::replay::USER_QUOTAS {
            self.finished_jobs.len().saturating_sub(FINISHED_JOBS_MAX)
        } else {
            // From the feature level `USER_QUOTAS` on, `FINISHED_JOBS_MAX` does not apply. The last
            // loop below limits the total weight of finished jobs instead.
            0
        };
        let oldest_jobs =
            self.finished_jobs.iter().take(REMOVALS_PER_APPLY_MAX).map(|(key, ())| *key);
        let jobs_to_evict: Vec<_> = oldest_jobs
            .enumerate()
            .take_while(|(position, (finished_at_ms, _))| {
                let has_expired =
                    finished_at_ms.saturating_add(FINISHED_JOB_RETENTION_MS) <= context.now_ms;
                *position < surplus_count || has_expired
            })
            .map(|(_, key)| key)
            .collect();
        for (finished_at_ms, id) in jobs_to_evict {
            if !self.has_dependents(id) {
                self.evict_job(context, finished_at_ms, id);
            }
        }
        for _ in 0..REMOVALS_PER_APPLY_MAX {
            // A job's weight is its size in bytes, but at least `FINISHED_JOB_BYTES_MIN`.
            if self.evictable_jobs.total_weight() <= FINISHED_JOBS_BYTES_MAX {
                return;
            }
            let Some((_, finished_at_ms, id)) = self.evictable_jobs.next_to_evict().copied() else {
                return;
            };
            self.evict_job(context, finished_at_ms, id);
        }
    }

    /// When a job finished, in cluster time, if it can be removed now.
    ///
    /// # Errors
    /// If the job is unknown or unfinished, or another job depends on it.
    pub fn finish_time_if_removable(&self, id: JobId) -> Result<u64, Rejection> {
        let job = self.jobs.get(id).ok_or(Rejection::NotFound(Object::Job(id)))?;
        let Some(finished_at) = job.finished_at else {
            return Err(Rejection::WrongState(Object::Job(id), detail::job_unfinished(job.state)));
        };
        if self.has_dependents(id) {
            return Err(Rejection::InUse(Object::Job(id), detail::job_has_dependents()));
        }
        Ok(finished_at.cluster_ms)
    }

    /// Removes a finished job from the state on request.
    pub(super) fn remove_job(
        &mut self,
        context: &mut Context,
        id: JobId,
    ) -> Result<Reply, Rejection> {
        let finished_at_ms = self.finish_time_if_removable(id)?;
        self.evict_job(context, finished_at_ms, id);
        Ok(Reply::Done)
    }

    /// Removes a finished job from the state, with all references to it.
    fn evict_job(&mut self, context: &mut Context, finished_at_ms: u64, id: JobId) {
        self.finished_jobs.remove(&(finished_at_ms, id));
        let Some(job) = self.jobs.remove(id) else { return };
        self.evictable_jobs.remove(job.owner, finished_at_ms, id);
        self.forget_kept_job(id, &job, finished_at_ms);
        self.dedup.remove_job_request(crate::command::Actor::User(job.owner), job.request_id);
        self.workspaces[job.workspace].job_count -= 1;
        self.queues[job.queue].job_count -= 1;
        self.leave_experiment(context, job.experiment);
        self.task_shapes.release(job.task_shape_id);
        self.forget_notifications(id);
        self.forget_checkpoints(context, id);
        context.events.push(crate::event::Event::JobArchived(id));
    }
}
