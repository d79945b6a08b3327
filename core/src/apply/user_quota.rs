//! Per-user quotas on coordinator memory. A new job is rejected if its owner's unfinished jobs
//! would exceed a limit. Finished jobs are evicted from the state, first those of the owner whose
//! jobs use the most memory.

use super::Context;
use super::validation::limit_reached;
use crate::command::{LimitScope, Object, Rejection, Reply, Submit};
use crate::detail;
use crate::feature;
use crate::limits::{ENDED_BYTES_MAX, ENDED_JOBS_MAX, ENDED_LIFE_MS, FORGET_PER_APPLY_MAX};
use crate::state::{Excess, Holding, Job, Payers, State, weight_of};
use yard_common::amount::Bytes;
use yard_common::id::{JobId, PrincipalId};

impl State {
    /// Starts the per-owner accounting, when the feature level is raised to `USER_QUOTAS`.
    pub(super) fn begin_user_quotas(&mut self) {
        self.dedup.begin_owners();
        let finished_jobs: Vec<JobId> = self.ended.iter().map(|((_, id), ())| *id).collect();
        for id in finished_jobs {
            self.update_evictable(id);
        }
    }

    /// The bytes that a new job counts toward its owner's quota: its job file and trials, and the
    /// jobs that it depends on, which stay in the state as long as it does. `None` below the
    /// feature level `USER_QUOTAS`.
    pub(super) fn bytes_of(&self, submission: &Submit) -> Option<u64> {
        let dependencies =
            submission.plan.after.all().filter_map(|dependency| self.jobs.get(dependency));
        let extended_search =
            submission.plan.search.as_ref().and_then(|search| self.jobs.get(search.extends?));
        let trial_bytes =
            submission.plan.trial_bytes() + extended_search.map_or(0, |job| job.plan.trial_bytes());
        let bytes =
            weight_of(&submission.spec) + trial_bytes + dependencies.map(Job::weight).sum::<u64>();
        (self.feature_level >= feature::USER_QUOTAS).then_some(bytes)
    }

    /// Checks the quotas for a new job. Also called before the job file is written to the log.
    ///
    /// # Errors
    /// If the job would exceed a quota.
    pub fn check_room_for(&self, owner: PrincipalId, submission: &Submit) -> Result<(), Rejection> {
        let payers = Payers { queue: submission.queue, workspace: submission.workspace, owner };
        let job_bytes = self.bytes_of(submission).unwrap_or(0);
        self.check_quota(None, &payers, &Holding { jobs: 1, job_bytes, ..Holding::default() })
    }

    /// Checks the quotas for a new job, or for a replacement of `replaced_job`. In the quota scopes
    /// in which the replaced job already counts, only the increase is checked.
    pub(super) fn check_quota(
        &self,
        replaced_job: Option<&Job>,
        payers: &Payers,
        requested: &Holding,
    ) -> Result<(), Rejection> {
        if self.feature_level < feature::USER_QUOTAS {
            let excess = self.holdings.excess(payers, requested).filter(|_| replaced_job.is_none());
            let reject =
                |excess: Excess| Err(limit_reached(detail::unfinished_jobs(), excess.limit));
            return excess.map_or(Ok(()), reject);
        }
        let charged_keys = replaced_job.map(|job| State::payers(job).keys());
        // A job that was submitted below `USER_QUOTAS` has no recorded size, but still uses memory.
        let replaced_bytes =
            replaced_job.map_or(0, |job| job.bytes.unwrap_or_else(|| job.weight()));
        let job_bytes = requested.job_bytes.saturating_sub(replaced_bytes);
        let growth = Holding { job_bytes, ..Holding::default() };
        let addition_for = |is_charged: bool| if is_charged { &growth } else { requested };
        let mut keys = payers.keys().into_iter();
        let excess = keys.find_map(|key| {
            let is_charged =
                charged_keys.as_ref().is_some_and(|charged_keys| charged_keys.contains(&key));
            self.holdings.excess_of(key, addition_for(is_charged))
        });
        let default_quota_excess =
            || self.holdings.excess_by_default(payers.owner, addition_for(replaced_job.is_some()));
        match excess.or_else(default_quota_excess) {
            Some(excess) => Err(self.quota_rejection(&excess)),
            None => Ok(()),
        }
    }

    /// The rejection for an exceeded quota, which says who can raise it and how.
    fn quota_rejection(&self, excess: &Excess) -> Rejection {
        let (object, is_per_user) = match excess.scope {
            LimitScope::Queue(id) => (Object::Queue(id), false),
            LimitScope::EachOwner(id) => (Object::Queue(id), true),
            LimitScope::Workspace(id) => (Object::Workspace(id), false),
            LimitScope::Owner(id) => (Object::User(id), false),
        };
        let kind_and_name = self.key_of(object);
        let (kind, name) = kind_and_name.split_once(' ').unwrap_or(("", &kind_and_name));
        let size = Bytes(excess.limit);
        let problem = match (excess.what, is_per_user) {
            ("job_bytes", false) => detail::job_bytes_quota(kind, name, size),
            ("job_bytes", true) => detail::job_bytes_quota_per_user(kind, name, size),
            (_, false) => detail::job_quota(kind, name),
            (_, true) => detail::job_quota_per_user(kind, name),
        };
        limit_reached(problem, excess.limit)
    }

    /// Whether an unfinished job depends on this one.
    fn is_awaited(&self, id: JobId) -> bool {
        self.dependents.range((id, JobId(0))..=(id, JobId(u64::MAX))).next().is_some()
    }

    /// Adds a finished job to the list of evictable jobs, or removes it from the list while another
    /// job depends on it. Does nothing for an unfinished job.
    pub(super) fn update_evictable(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(id).filter(|_| self.feature_level >= feature::USER_QUOTAS)
        else {
            return;
        };
        let owner = job.owner;
        let weight = job.weight_once_ended();
        let Some(end_stamp) = job.ended else { return };
        if self.is_awaited(id) {
            self.past.remove(owner, end_stamp.cluster_ms, id);
        } else {
            self.past.insert(owner, end_stamp.cluster_ms, id, weight);
        }
    }

    /// Evicts finished jobs that are too old or exceed the limits; the history database keeps them.
    /// Jobs on which others still depend stay.
    pub(super) fn forget_ended_jobs(&mut self, context: &mut Context) {
        let surplus_count = if self.feature_level < feature::USER_QUOTAS {
            self.ended.len().saturating_sub(ENDED_JOBS_MAX)
        } else {
            // From this level on, the last loop enforces a limit on bytes instead, and evicts from
            // the owner whose jobs use the most.
            0
        };
        let oldest_jobs = self.ended.iter().take(FORGET_PER_APPLY_MAX).map(|(key, ())| *key);
        let jobs_to_evict: Vec<_> = oldest_jobs
            .enumerate()
            .take_while(|(position, (finished_at_ms, _))| {
                let has_expired = finished_at_ms.saturating_add(ENDED_LIFE_MS) <= context.now_ms;
                *position < surplus_count || has_expired
            })
            .map(|(_, key)| key)
            .collect();
        for (finished_at_ms, id) in jobs_to_evict {
            if !self.is_awaited(id) {
                self.forget_job(context, finished_at_ms, id);
            }
        }
        for _ in 0..FORGET_PER_APPLY_MAX {
            if self.past.weight() <= ENDED_BYTES_MAX {
                return;
            }
            let Some((_, finished_at_ms, id)) = self.past.first_to_go().copied() else { return };
            self.forget_job(context, finished_at_ms, id);
        }
    }

    /// Checks that a job can be removed now, and returns when it finished, in cluster time.
    ///
    /// # Errors
    /// If the job is unknown or unfinished, or another job depends on it.
    pub fn check_removal(&self, id: JobId) -> Result<u64, Rejection> {
        let job = self.jobs.get(id).ok_or(Rejection::NotFound(Object::Job(id)))?;
        let Some(end_stamp) = job.ended else {
            return Err(Rejection::WrongState(Object::Job(id), detail::job_unfinished(job.state)));
        };
        if self.is_awaited(id) {
            return Err(Rejection::InUse(Object::Job(id), detail::job_has_dependents()));
        }
        Ok(end_stamp.cluster_ms)
    }

    /// Removes a finished job from the state on request.
    pub(super) fn remove(&mut self, context: &mut Context, id: JobId) -> Result<Reply, Rejection> {
        let finished_at_ms = self.check_removal(id)?;
        self.forget_job(context, finished_at_ms, id);
        Ok(Reply::Done)
    }

    /// Removes a finished job from the state, with all references to it.
    fn forget_job(&mut self, context: &mut Context, finished_at_ms: u64, id: JobId) {
        self.ended.remove(&(finished_at_ms, id));
        let Some(job) = self.jobs.remove(id) else { return };
        self.past.remove(job.owner, finished_at_ms, id);
        self.dedup.forget_job(crate::command::Actor::User(job.owner), job.request);
        self.workspaces[job.workspace].jobs -= 1;
        self.queues[job.queue].jobs -= 1;
        self.leave_experiment(context, job.experiment);
        self.shapes.release(job.shape);
        self.forget_notifications(id);
        context.events.push(crate::event::Event::Forgotten(id));
    }
}
