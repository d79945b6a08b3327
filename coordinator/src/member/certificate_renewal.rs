//! Renews the coordinator's certificate before it expires, without a restart.

use crate::certificate::ReplaceError;
use crate::data_dir::issue_identity;
use crate::member::LocalCoordinator;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How often to check whether a renewal is due. Unlike one long sleep, polling follows corrections
/// of the wall clock.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The outcome of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RenewalOutcome {
    /// The certificate was replaced.
    Renewed,
    /// This coordinator does not have the CA keys.
    NoCaKeys,
    /// This coordinator was removed from the cluster, so no peer would accept its certificate.
    CoordinatorRemoved,
}

/// Renews the certificate whenever that is due, until `stop` is cancelled.
pub(crate) async fn run(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    let certificate = &coordinator.certificate;
    // Draw the jitter only once. With a new value for each check, the renewal would occur at the
    // earliest of many random times, and renewals would not be spread out.
    let jitter = coordinator.env.random();
    loop {
        if certificate.is_renewal_due(coordinator.env.wall_ms(), jitter) {
            match renew(&coordinator) {
                Ok(RenewalOutcome::Renewed) => tracing::info!("coordinator certificate renewed"),
                Ok(RenewalOutcome::NoCaKeys) => {
                    tracing::warn!(
                        "the coordinator certificate expires soon, and cannot be renewed \
                         without the certificate authority's keys"
                    );
                }
                Ok(RenewalOutcome::CoordinatorRemoved) => {
                    tracing::warn!("certificate not renewed: this coordinator was removed");
                }
                Err(error) => {
                    let error: &dyn std::error::Error = &error;
                    tracing::error!(error, "cannot renew the coordinator certificate");
                }
            }
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(CHECK_INTERVAL) => (),
        }
    }
}

/// Issues a new certificate with this coordinator's copy of the CA keys, saves it, and starts
/// using it.
pub(crate) fn renew(coordinator: &LocalCoordinator) -> Result<RenewalOutcome, ReplaceError> {
    let (_, state) = coordinator.raft.state();
    if state.has_left(coordinator.id) {
        return Ok(RenewalOutcome::CoordinatorRemoved);
    }
    let Some(certificate_authority) = &coordinator.authority else {
        return Ok(RenewalOutcome::NoCaKeys);
    };
    let principal = yard_runtime::identity::Principal::Member(coordinator.id);
    let identity = issue_identity(
        certificate_authority,
        principal,
        &coordinator.own_address(),
        coordinator.env.wall_ms(),
    )?;
    coordinator.certificate.save_and_replace(identity)?;
    Ok(RenewalOutcome::Renewed)
}
