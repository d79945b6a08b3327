//! Quota claims: the first job that waits under a quota claims its request from that quota.
//! Otherwise later jobs could exhaust the quota before the job's held nodes are free.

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

    /// Claims a task's request from all quotas that apply to it.
    pub(crate) fn claim_quota_share(&mut self, job: JobId, payers: &Payers, least: &Holding) {
        self.quota_projected.add(payers, least);
        let keys = payers.keys().into_iter();
        let limited =
            keys.filter(|(_, scope, _)| self.quota_used_or_claimed.limit(*scope).is_some());
        self.claim_quota(job, limited.map(|(key, ..)| key).collect(), least);
    }

    /// Claims `asked` from each of the quotas `keys` that no job ahead has claimed.
    pub(crate) fn claim_quota(&mut self, job: JobId, keys: Vec<HoldingKey>, asked: &Holding) {
        for key in keys {
            if !self.quota_claims.contains_key(&key) && !mutant!("limit_not_kept") {
                self.quota_claims.insert(key, job);
                self.quota_used_or_claimed.add_to(key, asked);
            }
        }
    }

    /// Returns why quotas block a job: they are exceeded, or claimed by a job ahead. The first
    /// blocked job claims the quota as it is freed, unless it could never start anyway.
    pub(crate) fn stop_at_quota(
        &mut self,
        id: JobId,
        request: &PlacementRequest<'_>,
        over: &OverQuota,
    ) -> StopReason {
        let OverQuota { excess, requested } = *over;
        let keys = self.quota_used_or_claimed.to_keep(&request.payers, &requested);
        let claimant = keys.last().and_then(|key| self.quota_claims.get(key)).copied();
        let stop = match (self.quota_used.excess(&request.payers, &requested), claimant) {
            (Some(excess), _) => StopReason::Limit(excess),
            (None, Some(claimant)) => StopReason::Kept(claimant),
            (None, None) => StopReason::Limit(excess),
        };
        if claimant.is_none() && self.could_start_alone(request) {
            self.claim_quota(id, keys, &requested);
        }
        stop
    }

    /// Claims quota for a job whose turn is skipped because it can hold no nodes. A quota may block
    /// that job as well, and is then claimed as for any other job.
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
        options
            .iter()
            .any(|option| self.could_start(request, option) || self.could_grow(request, option))
    }
}
