//! Stores sealing keys on this coordinator, and fetches missing ones from the others.

use crate::member::LocalCoordinator;
use crate::sealing_keys::SecretError;
use std::sync::Arc;
use yard_proto::internal::{SealingKeyRequest, SealingKeyResponse};
use yard_runtime::seal::SealingKey;
use zeroize::Zeroizing;

/// Parses a key, and stores it on this coordinator's disk.
pub(crate) async fn store_key(
    coordinator: &LocalCoordinator,
    text: &str,
) -> Result<Arc<SealingKey>, SecretError> {
    let key = Arc::new(SealingKey::from_text(text)?);
    let store_result = coordinator.sealing_keys.store(&*coordinator.env, Arc::clone(&key)).await;
    store_result.map_err(|error| SecretError::Store(coordinator.id, error))?;
    Ok(key)
}

/// Ensures that this coordinator has a key on disk: rewrites a missing or damaged file from memory.
/// Returns false if it does not have the key, or cannot write the file.
pub(super) async fn ensure_key_stored(coordinator: &LocalCoordinator, id: u64) -> bool {
    let Some(key) = coordinator.sealing_keys.find(&*coordinator.env, id).await else {
        return false;
    };
    let store_result = store_key(coordinator, &key.to_text()).await;
    store_result
        .inspect_err(|error| tracing::warn!(%error, "cannot restore a sealing key file"))
        .is_ok()
}

/// Fetches a key from another coordinator, and stores it locally.
pub(crate) async fn fetch_and_store_key(
    coordinator: &LocalCoordinator,
    id: u64,
) -> Result<Arc<SealingKey>, SecretError> {
    store_key(coordinator, &request_key_from_peers(coordinator, id).await?).await
}

/// Requests a key from each other coordinator in turn, and returns its text.
pub(crate) async fn request_key_from_peers(
    coordinator: &LocalCoordinator,
    id: u64,
) -> Result<Zeroizing<String>, SecretError> {
    let mut unreachable_count = 0;
    for (peer_id, peer) in
        coordinator.raft.peers().iter().filter(|(peer_id, _)| **peer_id != coordinator.id)
    {
        let request = SealingKeyRequest { id, key: None };
        match coordinator.peers.fetch_or_send_sealing_key(*peer_id, &peer.address, request).await {
            Ok(SealingKeyResponse { key: Some(key) }) => return Ok(Zeroizing::new(key.text)),
            Ok(SealingKeyResponse { key: None }) => {}
            Err(error) => {
                tracing::debug!(
                    other = %peer_id,
                    %error,
                    "cannot query a coordinator for a sealing key"
                );
                unreachable_count += 1;
            }
        }
    }
    Err(if unreachable_count > 0 {
        SecretError::PeersUnreachable(unreachable_count)
    } else {
        SecretError::NoKey
    })
}
