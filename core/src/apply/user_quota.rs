//! Per-user quotas on coordinator memory. Unfinished jobs are rejected beyond a limit, and finished
//! jobs are evicted first from the owner who has the most.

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
    /// Starts the per-owner accounting when the feature level is raised.
    pub(super) fn begin_user_quotas(&mut self) {
        self.dedup.begin_owners();
        let ended: Vec<JobId> = self.ended.iter().map(|((_, id), ())| *id).collect();
        for id in ended {
            self.update_evictable(id);
        }
    }

    /// The bytes that a new job counts toward its owner's quota: its job file and trials, and the
    /// jobs that it depends on, which stay in the state as long as it does.
    pub(super) fn bytes_of(&self, submit: &Submit) -> Option<u64> {
        let waits_for = submit.plan.after.all().filter_map(|other| self.jobs.get(other));
        let extended =
            submit.plan.search.as_ref().and_then(|search| self.jobs.get(search.extends?));
        let trial_bytes =
            submit.plan.trial_bytes() + extended.map_or(0, |job| job.plan.trial_bytes());
        let bytes = weight_of(&submit.spec) + trial_bytes + waits_for.map(Job::weight).sum::<u64>();
        (self.feature_level >= feature::USER_QUOTAS).then_some(bytes)
    }

    /// Checks the quotas for a new job. Also called before the job file is written to the log.
    ///
    /// # Errors
    /// If the job would exceed a quota.
    pub fn check_room_for(&self, owner: PrincipalId, submit: &Submit) -> Result<(), Rejection> {
        let payers = Payers { queue: submit.queue, workspace: submit.workspace, owner };
        let job_bytes = self.bytes_of(submit).unwrap_or(0);
        self.check_quota(None, &payers, &Holding { jobs: 1, job_bytes, ..Holding::default() })
    }

    /// Checks the quotas for a new job, or for a replacement of the job `before`. Where that job
    /// already counts, only its growth is checked.
    pub(super) fn check_quota(
        &self,
        before: Option<&Job>,
        payers: &Payers,
        after: &Holding,
    ) -> Result<(), Rejection> {
        if self.feature_level < feature::USER_QUOTAS {
            let excess = self.holdings.excess(payers, after).filter(|_| before.is_none());
            let reject =
                |excess: Excess| Err(limit_reached(detail::unfinished_jobs(), excess.limit));
            return excess.map_or(Ok(()), reject);
        }
        let charged_keys = before.map(|job| State::payers(job).keys());
        // A job from before `USER_QUOTAS` has no recorded size, but still uses memory.
        let held = before.map_or(0, |job| job.bytes.unwrap_or_else(|| job.weight()));
        let job_bytes = after.job_bytes.saturating_sub(held);
        let grown = Holding { job_bytes, ..Holding::default() };
        let increase = |is_charged: bool| if is_charged { &grown } else { after };
        let mut keys = payers.keys().into_iter();
        let excess = keys.find_map(|key| {
            let is_charged =
                charged_keys.as_ref().is_some_and(|charged_keys| charged_keys.contains(&key));
            self.holdings.excess_of(key, increase(is_charged))
        });
        let by_default =
            || self.holdings.excess_by_default(payers.owner, increase(before.is_some()));
        match excess.or_else(by_default) {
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
        let scope_key = self.key_of(object);
        let (kind, name) = scope_key.split_once(' ').unwrap_or(("", &scope_key));
        let size = Bytes(excess.limit);
        let what = match (excess.what, is_per_user) {
            ("job_bytes", false) => detail::job_bytes_quota(kind, name, size),
            ("job_bytes", true) => detail::job_bytes_quota_per_user(kind, name, size),
            (_, false) => detail::job_quota(kind, name),
            (_, true) => detail::job_quota_per_user(kind, name),
        };
        limit_reached(what, excess.limit)
    }

    /// Whether a job waits for this one.
    fn is_awaited(&self, id: JobId) -> bool {
        self.dependents.range((id, JobId(0))..=(id, JobId(u64::MAX))).next().is_some()
    }

    /// Updates a finished job's entry in the list of evictable jobs. Does nothing for an unfinished
    /// one.
    pub(super) fn update_evictable(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(id).filter(|_| self.feature_level >= feature::USER_QUOTAS)
        else {
            return;
        };
        let owner = job.owner;
        let weight = job.weight_once_ended();
        let Some(ended) = job.ended else { return };
        if self.is_awaited(id) {
            self.past.remove(owner, ended.cluster_ms, id);
        } else {
            self.past.insert(owner, ended.cluster_ms, id, weight);
        }
    }

    /// Evicts finished jobs that are too old or exceed the limits; the history database keeps them.
    /// Jobs on which others still depend stay.
    pub(super) fn forget_ended_jobs(&mut self, context: &mut Context) {
        let too_many = if self.feature_level < feature::USER_QUOTAS {
            self.ended.len().saturating_sub(ENDED_JOBS_MAX)
        } else {
            // The loop below evicts from the owner who has the most, not the oldest job.
            0
        };
        let old: Vec<_> = self
            .ended
            .iter()
            .take(FORGET_PER_APPLY_MAX)
            .enumerate()
            .take_while(|(position, ((ended_ms, _), ()))| {
                *position < too_many || ended_ms.saturating_add(ENDED_LIFE_MS) <= context.now_ms
            })
            .map(|(_, (key, ()))| *key)
            .collect();
        for (ended_ms, id) in old {
            if !self.is_awaited(id) {
                self.forget_job(context, ended_ms, id);
            }
        }
        for _ in 0..FORGET_PER_APPLY_MAX {
            if self.past.weight() <= ENDED_BYTES_MAX {
                return;
            }
            let Some((_, ended_ms, id)) = self.past.first_to_go().copied() else { return };
            self.forget_job(context, ended_ms, id);
        }
    }

    /// Checks that a job can be removed now, and returns when it finished, in the cluster's time.
    /// Also called before its output is removed.
    ///
    /// # Errors
    /// If the job is unknown or unfinished, or another job depends on it.
    pub fn check_removal(&self, id: JobId) -> Result<u64, Rejection> {
        let job = self.jobs.get(id).ok_or(Rejection::NotFound(Object::Job(id)))?;
        let Some(ended) = job.ended else {
            return Err(Rejection::WrongState(Object::Job(id), detail::job_unfinished(job.state)));
        };
        if self.is_awaited(id) {
            return Err(Rejection::InUse(Object::Job(id), detail::job_has_dependents()));
        }
        Ok(ended.cluster_ms)
    }

    /// Removes a finished job from the state on request.
    pub(super) fn remove(&mut self, context: &mut Context, id: JobId) -> Result<Reply, Rejection> {
        let ended_ms = self.check_removal(id)?;
        self.forget_job(context, ended_ms, id);
        Ok(Reply::Done)
    }

    fn forget_job(&mut self, context: &mut Context, ended_ms: u64, id: JobId) {
        self.ended.remove(&(ended_ms, id));
        let Some(job) = self.jobs.remove(id) else { return };
        self.past.remove(job.owner, ended_ms, id);
        self.dedup.forget_job(crate::command::Actor::User(job.owner), job.request);
        self.workspaces[job.workspace].jobs -= 1;
        self.queues[job.queue].jobs -= 1;
        self.leave_experiment(context, job.experiment);
        self.shapes.release(job.shape);
        self.forget_notifications(id);
        context.events.push(crate::event::Event::Forgotten(id));
    }
}
