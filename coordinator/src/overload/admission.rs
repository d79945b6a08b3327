//! Limits the rate at which agents connect, join, open control streams and upload metrics. Lease
//! renewals have no limit, so they take precedence over all of this work.

use std::time::Duration;
use tokio::sync::Semaphore;

/// How often [`Admission::refill`] must be called.
pub(super) const REFILL_INTERVAL: Duration = Duration::from_millis(250);
/// The rate limit for each kind of work on a coordinator that is not overloaded. One core could not
/// serve TLS handshakes at a higher rate.
const NORMAL_PER_SECOND: usize = 2_000;
/// The lowest rate of each kind of work.
const OVERLOADED_PER_SECOND_MIN: usize = 50;
/// The time in which an overloaded coordinator admits a connection, or a control stream, from every
/// node. During an overload, `yard_core::lease::overload` extends the heartbeat timeout, up to a
/// limit. This time must be well below that limit, or waiting nodes would be marked `Lost`.
const RECONNECT_SECONDS: usize = 10;
/// The time in which an overloaded coordinator admits a metric upload from every node.
const UPLOAD_SECONDS: usize = 60;
/// The time in which an overloaded coordinator admits as many joins as the fleet has nodes.
const FLEET_DOUBLING_SECONDS: usize = 120;

/// The rate limits of a coordinator.
#[derive(Default)]
pub(crate) struct Admission {
    /// The TLS handshakes of agents' persistent connections.
    pub(crate) connections: RateLimit,
    pub(crate) control_streams: RateLimit,
    pub(crate) joins: RateLimit,
    pub(crate) metric_uploads: RateLimit,
}

impl Admission {
    /// Sets the work that may start in the next [`REFILL_INTERVAL`].
    pub(super) fn refill(&self, is_overloaded: bool, node_count: usize) {
        let limits = [
            (&self.connections, RECONNECT_SECONDS),
            (&self.control_streams, RECONNECT_SECONDS),
            (&self.joins, FLEET_DOUBLING_SECONDS),
            (&self.metric_uploads, UPLOAD_SECONDS),
        ];
        for (limit, seconds_for_all_nodes) in limits {
            let per_second = if is_overloaded {
                (node_count / seconds_for_all_nodes)
                    .clamp(OVERLOADED_PER_SECOND_MIN, NORMAL_PER_SECOND)
            } else {
                NORMAL_PER_SECOND
            };
            limit.refill(per_second);
        }
    }
}

/// A token bucket whose waiters are served in order.
pub(crate) struct RateLimit {
    tokens: Semaphore,
}

impl Default for RateLimit {
    fn default() -> RateLimit {
        RateLimit { tokens: Semaphore::new(tokens_per_refill(NORMAL_PER_SECOND)) }
    }
}

impl RateLimit {
    /// Takes a token if there is one, and returns whether there was.
    pub(crate) fn try_admit(&self) -> bool {
        self.tokens.try_acquire().map(|token| token.forget()).is_ok()
    }

    /// Waits for a token. A cancelled wait uses none.
    pub(crate) async fn admit(&self) {
        self.tokens.acquire().await.expect("the semaphore is never closed").forget();
    }

    /// Replaces the unused tokens by those of the next interval.
    fn refill(&self, per_second: usize) {
        let target_count = tokens_per_refill(per_second);
        let unused_count = self.tokens.available_permits();
        self.tokens.add_permits(target_count.saturating_sub(unused_count));
        self.tokens.forget_permits(unused_count.saturating_sub(target_count));
    }
}

fn tokens_per_refill(per_second: usize) -> usize {
    (per_second * REFILL_INTERVAL.as_millis() as usize).div_ceil(1_000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::poll;

    fn admitted_count(limit: &RateLimit) -> usize {
        std::iter::repeat_with(|| limit.try_admit()).take_while(|is_admitted| *is_admitted).count()
    }

    #[test]
    fn an_overloaded_coordinator_admits_work_in_proportion_to_the_fleet() {
        let admission = Admission::default();
        admission.refill(/* is_overloaded */ true, /* node_count */ 10_000);
        assert_eq!(admitted_count(&admission.connections), 250);
        assert_eq!(admitted_count(&admission.metric_uploads), 42);
        admission.refill(/* is_overloaded */ true, /* node_count */ 3);
        assert_eq!(admitted_count(&admission.connections), 13);
        admission.refill(/* is_overloaded */ false, /* node_count */ 3);
        admission.refill(/* is_overloaded */ false, /* node_count */ 3);
        assert_eq!(admitted_count(&admission.connections), 500, "unused tokens expire");
    }

    #[tokio::test]
    async fn waiters_are_admitted_in_order_and_a_cancelled_one_uses_no_token() {
        let limit = RateLimit::default();
        // Use up all tokens.
        admitted_count(&limit);
        let mut waiters = [(); 3].map(|()| Box::pin(limit.admit()));
        for waiter in &mut waiters {
            assert!(poll!(waiter).is_pending());
        }
        let [cancelled, mut second, mut third] = waiters;
        drop(cancelled);
        limit.refill(/* per_second */ 1);
        assert!(poll!(&mut third).is_pending());
        assert!(poll!(&mut second).is_ready());
    }
}
