//! Quota claims: the first job that waits under a quota keeps what it needs of it. Otherwise its
//! nodes would be of no use once they are free.

use crate::job_classes::ClassKey;
use crate::placement_request::{OverQuota, PlacementRequest};
use crate::round::{Round, StopReason};
use yard_common::id::JobId;
use yard_core::mutant;
use yard_core::state::{Holding, HoldingKey, Payers};

impl Round<'_> {
    /// Whether any quota applies to a job.
    pub(crate) fn has_quota(&self, payers: &Payers) -> bool {
        payers.keys().iter().any(|(_, scope, _)| self.quota_used.limit(*scope).is_some())
    }

    /// Whether a quota applies to a job, and no job ahead has claimed it.
    pub(crate) fn has_unclaimed_quota(&self, payers: &Payers) -> bool {
        payers.keys().iter().any(|(key, scope, _)| {
            self.quota_used.limit(*scope).is_some() && !self.quota_claims.contains_key(key)
        })
    }

    /// Keeps what a task needs of all limits that it counts for.
    pub(crate) fn claim_quota_share(&mut self, job: JobId, payers: &Payers, least: &Holding) {
        self.quota_projected.add(payers, least);
        let keys = payers.keys().into_iter();
        let stop_at_quota =
            keys.filter(|(_, scope, _)| self.quota_used_or_claimed.limit(*scope).is_some());
        self.claim_quota(job, stop_at_quota.map(|(key, ..)| key).collect(), least);
    }

    /// Keeps what a task needs of limits from all behind it, unless somebody ahead does.
    pub(crate) fn claim_quota(&mut self, job: JobId, keys: Vec<HoldingKey>, asked: &Holding) {
        for key in keys {
            if !self.quota_claims.contains_key(&key) && !mutant!("limit_not_kept") {
                self.quota_claims.insert(key, job);
                self.quota_used_or_claimed.add_to(key, asked);
            }
        }
    }

    /// Why limits stop a job: they are passed, or kept for one ahead. The first that they stop
    /// keeps what comes free of them, unless that would never do.
    pub(crate) fn stop_at_quota(
        &mut self,
        id: JobId,
        request: &PlacementRequest<'_>,
        over: &OverQuota,
    ) -> StopReason {
        let OverQuota { excess, requested } = *over;
        let keys = self.quota_used_or_claimed.to_keep(&request.payers, &requested);
        let first = keys.last().and_then(|key| self.quota_claims.get(key)).copied();
        let stop = match (self.quota_used.excess(&request.payers, &requested), first) {
            (Some(excess), _) => StopReason::Limit(excess),
            (None, Some(first)) => StopReason::Kept(first),
            (None, None) => StopReason::Limit(excess),
        };
        if first.is_none() && self.could_start_alone(request) {
            self.claim_quota(id, keys, &requested);
        }
        stop
    }

    /// A job that finds no nodes to keep is not looked at, but a limit may stop it as well. What is
    /// left of that is kept for it like for any other.
    pub(crate) fn claim_quota_only(&mut self, id: JobId, class: &ClassKey) {
        if !self.has_unclaimed_quota(&class.payers()) {
            return;
        }
        let job = &self.view.jobs[id];
        let running_max = job.plan.array.as_ref().and_then(|array| array.running_max);
        let is_throttled = running_max.is_some_and(|max| job.allocations >= max);
        if is_throttled {
            return;
        }
        let request = PlacementRequest::new(self.view, job, self.now_ms).with_needs(self.view, job);
        let options = request.options(self.view, &self.ledger.kinds, &self.quota_used_or_claimed);
        if let (true, Some(over)) = (options.options.is_empty(), options.over_quota) {
            self.stop_at_quota(id, &request, &over);
        }
    }

    /// Whether a task could start if all other jobs finished, and managed pools grew.
    fn could_start_alone(&self, request: &PlacementRequest<'_>) -> bool {
        let options =
            request.options(self.view, &self.ledger.kinds, &self.view.holdings.emptied()).options;
        options.iter().any(|at| self.could_start(request, at) || self.could_grow(request, at))
    }
}
