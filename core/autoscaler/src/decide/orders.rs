//! Machine orders: for waiting jobs, for the pool's minimum size and for its initial size.

use super::PoolRound;
use crate::OrderRequest;
use yard_core::limits::ORDER_MACHINES_MAX;
use yard_core::provision::Offering;

impl PoolRound<'_> {
    /// Adds a request for the machines that this pool lacks for its minimum and initial size.
    ///
    /// If the pool has no connected provider, has exhausted its budget, or has an open circuit
    /// breaker, removes all of the pool's requests instead. If the breaker is half-open, keeps at
    /// most one of those requests.
    pub(super) fn adjust_order_requests(&mut self, requests: &mut Vec<OrderRequest>) {
        let pool_id = self.pool_id;
        let pool = self.pool;
        // A pool is paused while its circuit breaker is open. The breaker stays open until a
        // certain time, or until an operator resets it.
        let breaker_open_until_ms = pool.paused_until_ms;
        let is_breaker_open_until_reset = pool.is_paused_until_reset();
        let is_ordering_blocked = self.provider_connected_since_ms.is_none()
            || is_breaker_open_until_reset
            || self.is_pool_budget_exhausted;
        if is_ordering_blocked || !self.is_due_else_schedule_round(breaker_open_until_ms) {
            return requests.retain(|request| request.pool != pool_id);
        }
        let pool_requests = requests.iter().filter(|request| request.pool == pool_id);
        let requested_count: u32 = pool_requests.map(|request| request.count).sum();
        let missing_count = self
            .min_machines
            .saturating_sub(self.active_machine_count + self.replaced_machine_count)
            .max(pool.initial_machines_remaining);
        let extra_count = missing_count
            .min(self.state.orderable_machine_count(pool_id))
            .saturating_sub(requested_count);
        if extra_count > 0
            && let Some(offering) = self.first_available_offering()
        {
            let extra_count = extra_count.min(ORDER_MACHINES_MAX as u32);
            requests.push(OrderRequest {
                pool: pool_id,
                offering,
                count: extra_count,
                gang_job: None,
                workspace: None,
            });
        }
        if pool.is_breaker_tripped() {
            // A tripped breaker is open or half-open, and the open case has returned above. While
            // the breaker is half-open, only one machine or one gang is ordered, to test whether
            // the pool works again. That order waits until no other machine is starting.
            let mut may_order =
                !self.machines.iter().any(|pool_machine| pool_machine.is_starting());
            requests.retain_mut(|request| {
                if request.pool != pool_id {
                    return true;
                }
                if request.gang_job.is_none() {
                    request.count = 1;
                }
                // `take` clears the flag, so that at most the pool's first request is kept.
                std::mem::take(&mut may_order)
            });
        }
    }

    /// The first offering, in order of preference, that is not in back-off. Offerings that the pool
    /// avoids after early losses come last, and shapes that the provider has rejected are skipped.
    /// Returns `None` if no offering is available, or if the provider has not yet described the
    /// shape of the next offering to try.
    fn first_available_offering(&mut self) -> Option<Offering> {
        let pool = self.pool;
        let mut offerings: Vec<Offering> = pool.settings.offerings().collect();
        offerings.sort_by_key(|offering| pool.avoided_offerings(self.now_ms).contains(offering));
        for offering in offerings {
            if pool.resources(&offering.shape).is_none() {
                let shape_info = pool.shape_infos.get(pool.shape_index(&offering.shape)?)?;
                // Return `None` until the provider has answered the request to describe the shape.
                shape_info.described_resources.as_ref()?;
                // The provider has answered with an error, so skip this shape.
                continue;
            }
            let backoff = pool.backoffs.iter().find(|backoff| backoff.offering == offering);
            if backoff.is_none_or(|backoff| self.is_due_else_schedule_round(backoff.until_ms)) {
                return Some(offering);
            }
        }
        None
    }
}
