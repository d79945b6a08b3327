//! Assembles the inventory of stored data for a coordinator that runs release 0.4.0, which has no
//! inventory RPC. Its other RPCs reveal these items: sealing keys, the code of unfinished jobs,
//! attempt records, and evacuated copies.

use super::inventory::{Inventory, InventoryEntry, InventoryQuery};
use super::item::{EVACUATED_COPY_VERSION, Item};
use super::source::{coordinator_address, fetch_evacuated_page};
use super::survey::Scope;
use super::{ReplicationError, pull, quorum};
use crate::member::LocalCoordinator;
use yard_common::id::{AllocationId, MemberId};
use yard_proto::internal::SealingKeyRequest;
use zeroize::Zeroizing;

/// Lists those items of the coordinator `peer_id` that its RPCs reveal.
pub(super) async fn assemble_inventory(
    coordinator: &LocalCoordinator,
    peer_id: MemberId,
    query: &InventoryQuery<'_>,
) -> Result<Inventory, ReplicationError> {
    let mut entries = Vec::new();
    for (item, usage) in query.referenced_items {
        if usage.is_required && has_item(coordinator, peer_id, item).await? {
            entries.push(InventoryEntry::new(item.clone()));
        }
    }
    if query.scope == Scope::All {
        let mut cursor = Some(AllocationId(0));
        while let Some(page_start) = cursor {
            let (records, next_page_start) =
                pull::fetch_attempt_page(coordinator, peer_id, page_start).await?;
            entries.extend(records.iter().map(|(allocation, record)| {
                InventoryEntry::for_allocation_record(*allocation, record)
            }));
            cursor = next_page_start;
        }
        let mut after_label = None;
        loop {
            let page = fetch_evacuated_page(coordinator, peer_id, after_label.clone()).await?;
            let last_label = page.last().map(|copy| copy.label.clone());
            // The page is empty, or has not advanced.
            if last_label <= after_label {
                break;
            }
            after_label = last_label;
            entries.extend(page.into_iter().map(|copy| InventoryEntry {
                version: EVACUATED_COPY_VERSION,
                last_used_wall_ms: coordinator.env.wall_ms(),
                expires_wall_ms: copy.retention.expires_wall_ms,
                ..InventoryEntry::new(Item::Output(copy.label))
            }));
        }
    }
    Ok(Inventory { entries, is_legacy: true, ..Inventory::default() })
}

async fn has_item(
    coordinator: &LocalCoordinator,
    peer_id: MemberId,
    item: &Item,
) -> Result<bool, ReplicationError> {
    match item {
        Item::Key(key_id) => {
            // This RPC either sends or fetches a key; `key: None` makes it fetch.
            let request = SealingKeyRequest { id: *key_id, key: None };
            let response = coordinator
                .peers
                .fetch_or_send_sealing_key(
                    peer_id,
                    &coordinator_address(coordinator, peer_id)?,
                    request,
                )
                .await;
            let key = response.map_err(|error| ReplicationError::Peer(peer_id, error))?.key;
            // Only the key's presence matters. `Zeroizing` wipes its text from memory.
            Ok(key.map(|key| Zeroizing::new(key.text)).is_some())
        }
        Item::Code(owner, manifest_hash) => {
            quorum::has_complete_code(coordinator, peer_id, (*owner, *manifest_hash)).await
        }
        Item::Attempt(..) | Item::Output(_) | Item::Log(_) => Ok(false),
    }
}
