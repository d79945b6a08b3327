//! Quotas of users on the memory that all members share: jobs that have not ended are refused
//! beyond a bound, and those that have ended make room for others of the same owner first.

use super::Context;
use super::validation::reached;
use crate::command::{LimitScope, Object, Rejection, Reply, Submit};
use crate::detail;
use crate::feature;
use crate::limits::{ENDED_BYTES_MAX, ENDED_JOBS_MAX, ENDED_LIFE_MS, FORGET_PER_APPLY_MAX};
use crate::state::{Excess, Holding, Job, Payers, State, weight_of};
use yard_common::amount::Bytes;
use yard_common::id::{JobId, PrincipalId};

impl State {
    /// Begins to count what there is by owner.
    pub(super) fn begin_user_quotas(&mut self) {
        self.dedup.begin_owners();
        let ended: Vec<JobId> = self.ended.iter().map(|((_, id), ())| *id).collect();
        for id in ended {
            self.list_past(id);
        }
    }

    /// What a new job counts for its owner, in bytes: its file, and those of the jobs that it waits
    /// for, since they stay as long as it does.
    pub(super) fn bytes_of(&self, submit: &Submit) -> Option<u64> {
        let waits_for = submit.plan.after.all().filter_map(|other| self.jobs.get(other));
        let extended = submit.plan.search.as_ref().and_then(|it| self.jobs.get(it.extends?));
        let trial_bytes =
            submit.plan.trial_bytes() + extended.map_or(0, |it| it.plan.trial_bytes());
        let bytes = weight_of(&submit.spec) + trial_bytes + waits_for.map(Job::weight).sum::<u64>();
        (self.feature_level >= feature::USER_QUOTAS).then_some(bytes)
    }

    /// Whether there is room for a new job. Asked before its text goes into the log, too.
    ///
    /// # Errors
    /// The bound that it would pass.
    pub fn check_room_for(&self, owner: PrincipalId, submit: &Submit) -> Result<(), Rejection> {
        let payers = Payers { queue: submit.queue, workspace: submit.workspace, owner };
        let job_bytes = self.bytes_of(submit).unwrap_or(0);
        self.check_quota(None, &payers, &Holding { jobs: 1, job_bytes, ..Holding::default() })
    }

    /// Whether there is room for a job, or for one in another form: what it holds already is no
    /// more than before.
    pub(super) fn check_quota(
        &self,
        before: Option<&Job>,
        payers: &Payers,
        after: &Holding,
    ) -> Result<(), Rejection> {
        if self.feature_level < feature::USER_QUOTAS {
            let excess = self.holdings.excess(payers, after).filter(|_| before.is_none());
            let told = |excess: Excess| Err(reached(detail::unfinished_jobs(), excess.limit));
            return excess.map_or(Ok(()), told);
        }
        let paid = before.map(|job| State::payers(job).keys());
        // One of before that level counts nothing yet, and takes its room all the same.
        let held = before.map_or(0, |job| job.bytes.unwrap_or_else(|| job.weight()));
        let job_bytes = after.job_bytes.saturating_sub(held);
        let grown = Holding { job_bytes, ..Holding::default() };
        let more = |known: bool| if known { &grown } else { after };
        let mut keys = payers.keys().into_iter();
        let excess = keys.find_map(|key| {
            let known = paid.as_ref().is_some_and(|paid| paid.contains(&key));
            self.holdings.excess_of(key, more(known))
        });
        let by_default = || self.holdings.excess_by_default(payers.owner, more(before.is_some()));
        match excess.or_else(by_default) {
            Some(excess) => Err(self.passed(&excess)),
            None => Ok(()),
        }
    }

    /// A bound that jobs would pass, with who may raise it, and how.
    fn passed(&self, excess: &Excess) -> Rejection {
        let (object, each) = match excess.scope {
            LimitScope::Queue(id) => (Object::Queue(id), false),
            LimitScope::EachOwner(id) => (Object::Queue(id), true),
            LimitScope::Workspace(id) => (Object::Workspace(id), false),
            LimitScope::Owner(id) => (Object::User(id), false),
        };
        let whose = self.key_of(object);
        let (kind, name) = whose.split_once(' ').unwrap_or(("", &whose));
        let size = Bytes(excess.limit);
        let what = match (excess.what, each) {
            ("job_bytes", false) => detail::job_bytes_quota(kind, name, size),
            ("job_bytes", true) => detail::job_bytes_quota_per_user(kind, name, size),
            (_, false) => detail::job_quota(kind, name),
            (_, true) => detail::job_quota_per_user(kind, name),
        };
        reached(what, excess.limit)
    }

    /// Whether a job waits for this one.
    fn is_awaited(&self, id: JobId) -> bool {
        self.dependents.range((id, JobId(0))..=(id, JobId(u64::MAX))).next().is_some()
    }

    /// Brings the list of jobs that may be forgotten up to date with one, which may have ended.
    pub(super) fn list_past(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(id).filter(|_| self.feature_level >= feature::USER_QUOTAS)
        else {
            return;
        };
        let (owner, weight) = (job.owner, job.weight_once_ended());
        let Some(ended) = job.ended else { return };
        if self.is_awaited(id) {
            self.past.remove(owner, ended.cluster_ms, id);
        } else {
            self.past.insert(owner, ended.cluster_ms, id, weight);
        }
    }

    /// Forgets jobs that ended long ago, or too many: history has them. Jobs that others still
    /// look at stay.
    pub(super) fn forget_ended_jobs(&mut self, context: &mut Context) {
        let too_many = match self.feature_level < feature::USER_QUOTAS {
            true => self.ended.len().saturating_sub(ENDED_JOBS_MAX),
            // Whoever has most makes room, which need not be whose job ended first.
            false => 0,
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

    /// Whether a job may be forgotten now, and when it ended, in the cluster's time. Asked before
    /// its output is removed, too.
    ///
    /// # Errors
    /// Why it stays.
    pub fn check_removal(&self, id: JobId) -> Result<u64, Rejection> {
        let job = self.jobs.get(id).ok_or(Rejection::NotFound(Object::Job(id)))?;
        let Some(ended) = job.ended else {
            return Err(Rejection::WrongState(Object::Job(id), detail::job_unfinished(job.state)));
        };
        match self.is_awaited(id) {
            true => Err(Rejection::InUse(Object::Job(id), detail::job_has_dependents())),
            false => Ok(ended.cluster_ms),
        }
    }

    /// Forgets a job because its owner wants no more of it.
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
