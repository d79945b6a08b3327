//! Probes coordinators whose address has changed, reports their new addresses to the others, and
//! commits those addresses. See [`crate::address_changes`] for the invariants.

use super::certificate_renewal;
use crate::address_changes::{CoordinatorsById, TrackedChange};
use crate::member::LocalCoordinator;
use crate::storage::Peer;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use yard_proto::internal::MemberAddressChange;

/// The interval between probes of the coordinators whose address has changed.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait for new addresses to be committed before probing them again.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Until `stop` is cancelled: probes the changed addresses, reports the changes to all other
/// coordinators, and commits them when this coordinator is the leader.
pub(crate) async fn run(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    let mut changes_rx = coordinator.peers.address_changes().subscribe();
    let mut previous_address = coordinator.own_address();
    let probe_loop = async {
        while changes_rx.wait_for(|changes| !changes.is_empty()).await.is_ok() {
            probe_and_commit(&coordinator).await;
            let current_address = coordinator.own_address();
            if current_address != previous_address {
                // The certificate must list the new address, for third-party clients that verify
                // host names.
                let renewal_outcome = certificate_renewal::renew(&coordinator);
                tracing::info!(
                    from = previous_address,
                    to = current_address,
                    certificate_renewal = ?renewal_outcome,
                    "coordinator address changed"
                );
                previous_address = current_address;
            }
            sleep(PROBE_INTERVAL).await;
        }
    };
    tokio::select! {
        () = stop.cancelled() => (),
        () = probe_loop => (),
    }
}

/// Runs one round: probes the coordinators, which also sends them the changes, and commits the
/// verified changes if this coordinator is the leader.
async fn probe_and_commit(coordinator: &LocalCoordinator) {
    let changes = coordinator.peers.address_changes();
    let peers = coordinator.raft.peers();
    let pending_changes = changes.prune_and_list_pending(&peers);
    if pending_changes.is_empty() {
        return changes.remove_local_changes_file();
    }
    let change_messages: Vec<MemberAddressChange> = pending_changes
        .iter()
        .map(|(id, TrackedChange { change, .. })| MemberAddressChange {
            member_id: id.0,
            from: change.from.clone(),
            to: change.to.clone(),
        })
        .collect();
    // Each probe also carries the changes, so all other coordinators are probed. This coordinator
    // probes itself only to verify its own new address, in case all the others are down.
    let should_skip = |id| {
        id == coordinator.id && pending_changes.get(&id).is_none_or(|tracked| tracked.is_verified)
    };
    let targets = peers.iter().filter(|(id, _)| !should_skip(**id));
    join_all(targets.map(async |(id, peer)| {
        let address = pending_changes.get(id).map_or(&peer.address, |tracked| &tracked.change.to);
        match coordinator.peers.probe_address(*id, address, change_messages.clone()).await {
            Ok(()) => changes.mark_verified(*id, address),
            Err(error) => {
                tracing::debug!(member = %id, address, %error, "address probe failed")
            }
        }
    }))
    .await;
    if !coordinator.is_leader() {
        return;
    }
    let verified_changes = changes
        .prune_and_list_pending(&peers)
        .into_iter()
        .filter(|(_, tracked)| tracked.is_verified);
    let verified_peers: CoordinatorsById =
        verified_changes.map(|(id, tracked)| (id, Peer { address: tracked.change.to })).collect();
    if verified_peers.is_empty() {
        return;
    }
    tracing::info!(addresses = ?verified_peers, "recording new coordinator addresses");
    match timeout(COMMIT_TIMEOUT, coordinator.raft.update_addresses(verified_peers)).await {
        Ok(Ok(())) => {}
        // This coordinator or the next leader retries in a later round.
        Ok(Err(error)) => tracing::debug!(%error, "cannot commit the new addresses yet; retrying"),
        Err(_) => tracing::warn!("timed out committing the new coordinator addresses"),
    }
}
