//! Checks a denied user, service or agent again, on a state that reflects every acknowledged write.
//!
//! A coordinator that lags behind does not know a caller that was just added, enabled or given a
//! role. Its denial would be final: a client does not retry, and an agent concludes that its node
//! was removed.

use super::ApiCaller;
use super::permissions::Permission;
use crate::api::Api;
use crate::api::shared::refusal::Refusal;
use crate::limits::DENIAL_CHECKS_MAX;
use crate::member::LocalCoordinator;
use std::sync::Arc;
use tokio::sync::Semaphore;
use yard_common::id::LogIndex;
use yard_runtime::identity::{CertificateInfo, Principal};

/// Checks denials again. Clones share one limit on concurrent checks.
#[derive(Clone)]
pub(super) struct DenialChecker {
    api: Api,
    permits: Arc<Semaphore>,
}

impl DenialChecker {
    pub(super) fn new(coordinator: Arc<LocalCoordinator>) -> DenialChecker {
        let permits = Arc::new(Semaphore::new(DENIAL_CHECKS_MAX));
        DenialChecker { api: Api(coordinator), permits }
    }

    /// Whether `refusal` is final, and a newer state could admit the caller.
    pub(super) fn may_be_outdated(
        &self,
        refusal: &Refusal,
        required: Permission,
        peer: Option<&CertificateInfo>,
    ) -> bool {
        // Calls between coordinators must not wait for a leader: elections depend on them.
        // `check_membership` allows for an outdated state instead.
        let depends_on_state = |peer: &CertificateInfo| {
            required != Permission::Coordinator
                && !matches!(peer.principal, Principal::Member(_))
                && peer.is_unexpired(self.api.env.wall_ms())
        };
        !refusal.is_unavailable() && peer.is_some_and(depends_on_state)
    }

    /// Catches up with the leader, and authorizes the caller. Without a leader, the error is
    /// retryable.
    pub(super) async fn authorize_on_fresh_state(&self, caller: &ApiCaller) -> Result<(), Refusal> {
        // No per-user limit applies to denied callers, so they could otherwise fill the queue of
        // reads.
        let _permit = self.permits.try_acquire().map_err(|_| {
            Refusal::unavailable("too many callers are waiting for authorization; try again")
        })?;
        self.api.fresh_state(/* min_index */ LogIndex(0)).await?;
        caller.reauthorize(&self.api)
    }
}
