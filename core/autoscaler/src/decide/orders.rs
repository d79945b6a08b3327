//! Orders: the demand of waiting jobs, the pool's minimum and its initial size.

use super::Round;
use crate::Request;
use yard_core::limits::ORDER_MACHINES_MAX;
use yard_core::provision::Offering;

impl Round<'_> {
    /// Adjusts this pool's entries in `requests`: adds machines for its minimum and initial size,
    /// and applies its budget and circuit breaker.
    pub(super) fn order(&mut self, requests: &mut Vec<Request>) {
        let id = self.id;
        let pool = self.pool;
        let is_stopped = self.connected_ms.is_none() || pool.is_stopped() || self.is_over_budget;
        if is_stopped || !self.is_due(pool.paused_until_ms) {
            return requests.retain(|request| request.pool != id);
        }
        let pool_requests = requests.iter().filter(|request| request.pool == id);
        let requested: u32 = pool_requests.map(|request| request.count).sum();
        let wanted = self.min.saturating_sub(self.size).max(pool.initial);
        let count = wanted.min(self.state.order_room(id)).saturating_sub(requested);
        if count > 0
            && let Some(offering) = self.first_offering()
        {
            let count = count.min(ORDER_MACHINES_MAX as u32);
            requests.push(Request { pool: id, offering, count, gang: None, workspace: None });
        }
        if pool.is_failing() {
            // The circuit breaker is half-open: one machine, or one gang, tests the pool.
            let mut may_probe = !self.machines.iter().any(|entry| entry.is_starting());
            requests.retain_mut(|request| {
                if request.pool == id && request.gang.is_none() {
                    request.count = 1;
                }
                request.pool != id || std::mem::take(&mut may_probe)
            });
        }
    }

    /// The preferred offering that has not failed recently. A shape that the provider has rejected
    /// is skipped, and one that it has yet to describe is awaited. Avoided offerings come last.
    fn first_offering(&mut self) -> Option<Offering> {
        let pool = self.pool;
        let mut offerings: Vec<Offering> = pool.settings.offerings().collect();
        offerings.sort_by_key(|offering| pool.avoided(self.now_ms).contains(offering));
        for offering in offerings {
            if pool.resources(&offering.shape).is_none() {
                // Returns `None` while the provider's description is pending.
                pool.shapes.get(pool.shape_position(&offering.shape)?)?.described.as_ref()?;
                continue;
            }
            let backoff = pool.backoffs.iter().find(|backoff| backoff.offering == offering);
            if backoff.is_none_or(|backoff| self.is_due(backoff.until_ms)) {
                return Some(offering);
            }
        }
        None
    }
}
