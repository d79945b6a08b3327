//! Stops a coordinator that is from before a restore.
//!
//! A host that was down during a restore starts its old coordinator at the next boot. A majority of
//! such coordinators would elect a leader, and accept jobs that no node runs. They can detect the
//! restore for certain only if a restored coordinator has the address of one of their peers. A
//! marker in the bucket is no proof, and only raises [`crate::bucket::restore_alarm`].

use crate::member::LocalCoordinator;
use crate::raft::FatalError;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

const STARTUP_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// Probes the addresses of the other coordinators, at startup and then periodically, until `stop`
/// is cancelled.
pub(crate) async fn run(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    if let Some(error) = stop.run_until_cancelled(wait_until_superseded(&coordinator)).await {
        coordinator.raft.stop_with_error(error);
    }
    stop.cancelled().await;
}

async fn wait_until_superseded(coordinator: &LocalCoordinator) -> FatalError {
    loop {
        let members = coordinator.raft.peers();
        // Raft publishes its members shortly after its start.
        let interval = if members.is_empty() { STARTUP_INTERVAL } else { PROBE_INTERVAL };
        let peers = members.into_iter().filter(|(id, _)| *id != coordinator.id);
        let probes = peers.map(|(_, peer)| async move {
            let incarnation = coordinator.peers.later_incarnation_at(&peer.address).await?.0;
            Some(FatalError::Superseded { address: peer.address, incarnation })
        });
        if let Some(error) = join_all(probes).await.into_iter().flatten().next() {
            return error;
        }
        sleep(interval).await;
    }
}
