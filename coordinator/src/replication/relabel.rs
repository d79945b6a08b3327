//! Stores a tree that some coordinator has under a new label on two of them, before the state
//! refers to it.

use super::source::{RetentionCache, coordinator_address};
use super::{Item, ReplicationError, pull, read_chunk};
use crate::limits::REPLICATION_COPIES;
use crate::member::LocalCoordinator;
use crate::peers::PeerError;
use std::io;
use std::time::Duration;
use tokio::time::timeout;
use yard_common::id::MemberId;
use yard_coordinator_files::bucket::BucketObject;
use yard_coordinator_files::bundles::{CopyLabel, EvacuatedCopy, EvacuationQuota, NewCopy};
use yard_proto::internal::CopyTreeRequest;

/// How long a coordinator that copies a tree may send nothing.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(20);

/// The coordinators that have the same form of a copy, and its object if they have only its stub.
pub(crate) async fn find_holders(
    local: &LocalCoordinator,
    label: &CopyLabel,
) -> (Vec<MemberId>, Option<BucketObject>) {
    let item = Item::Output(label.clone());
    let mut holders = Vec::new();
    let mut first_object = None;
    for id in local.raft.peers().into_keys() {
        if read_chunk(local, id, &item, /* offset */ 0).await.is_ok_and(|chunk| chunk.is_found)
            && let Ok(retention) = RetentionCache::default().get_or_fetch(local, id, label).await
        {
            let object = retention.and_then(|retention| retention.object);
            if *first_object.get_or_insert_with(|| object.clone()) == object {
                holders.push(id);
            }
        }
    }
    (holders, first_object.flatten())
}

/// Stores `copy` on two coordinators, or on the only one. It has the files of the copy `source`,
/// which `holders` have. Those come first, since they need not transfer any data.
pub(crate) async fn store_twice(
    local: &LocalCoordinator,
    source: &CopyLabel,
    holders: &[MemberId],
    copy: &EvacuatedCopy,
) -> Result<(), ReplicationError> {
    let mut targets: Vec<MemberId> = local.raft.peers().into_keys().collect();
    targets.sort_by_key(|id| !holders.contains(id));
    let mut missing_count = REPLICATION_COPIES.min(targets.len());
    let mut outcome = Err(ReplicationError::NoCopy(local.id));
    for target in targets {
        let holder = holders.iter().find(|id| **id == target).or(holders.first());
        let Some(holder) = holder.copied() else { break };
        let result = if holder == target && *source == copy.label {
            Ok(())
        } else if target == local.id {
            copy_tree(local, holder, source.clone(), copy.clone()).await
        } else {
            request_copy(local, target, holder, source, copy).await
        };
        match result {
            Ok(()) if missing_count == 1 => return Ok(()),
            Ok(()) => missing_count -= 1,
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}

/// Stores the copy `source` of the coordinator `holder` here, as `copy`.
pub(crate) async fn copy_tree(
    local: &LocalCoordinator,
    holder: MemberId,
    source: CopyLabel,
    EvacuatedCopy { label, owner, retention }: EvacuatedCopy,
) -> Result<(), ReplicationError> {
    let (retention, quota) = (Some(retention), EvacuationQuota::All);
    let copy = NewCopy { owner, label, retention, quota, stored_wall_ms: None, may_share: true };
    pull::pull_tree(local, holder, &Item::Output(source), copy).await
}

async fn request_copy(
    local: &LocalCoordinator,
    target: MemberId,
    holder: MemberId,
    source: &CopyLabel,
    copy: &EvacuatedCopy,
) -> Result<(), ReplicationError> {
    let request = CopyTreeRequest {
        holder_id: holder.0,
        source_label: minicbor::to_vec(source).map_err(io::Error::other)?.into(),
        copy: minicbor::to_vec(copy).map_err(io::Error::other)?.into(),
    };
    let address = coordinator_address(local, target)?;
    let call = async {
        let mut responses = local.peers.copy_tree(target, &address, request).await?;
        loop {
            let response = timeout(SILENCE_TIMEOUT, responses.message()).await;
            match response.map_err(|_| PeerError::Timeout)? {
                Ok(Some(response)) if response.is_stored => return Ok(()),
                Ok(Some(_)) => {}
                Ok(None) => return Err(PeerError::UnknownResponse),
                Err(status) => return Err(PeerError::Call(status.into())),
            }
        }
    };
    call.await.map_err(|error| ReplicationError::Peer(target, error))
}
