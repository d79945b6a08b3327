//! Stores a new sealing key or new code on a majority of the voters, before the secret or the job
//! that needs it is committed. The state does not reference the item yet, so no coordinator would
//! pull it. Instead, the coordinator that has the item pushes it.

use super::source::coordinator_address;
use super::{Item, ReplicationError, keys, pull};
use crate::bundles::{BundleError, ContentReader, TreeId};
use crate::env::Env;
use crate::member::LocalCoordinator;
use crate::sealing_keys::SecretError;
use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use yard_common::id::{MemberId, PrincipalId};
use yard_proto::internal::put_bundle_request::Payload;
use yard_proto::internal::{BundleHeader, MissingCodeRequest, PutBundleRequest, SealingKeyRequest};
use yard_runtime::archive::{ContentId, Manifest};

/// The result of replicating a job's code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum QuorumOutcome {
    /// A majority of the voters has the code.
    OnMajority,
    /// No reachable coordinator has the code.
    Missing,
    /// Only a minority has the code. The text is the error of the last coordinator that failed.
    OnMinority(String),
}

type PushLock = tokio::sync::Mutex<()>;

/// One lock per destination and code owner, so that a user's code is pushed one file tree at a
/// time. Those trees may have files in common, and each push can then skip the files that the
/// previous one has sent. Trees of different users never share files.
#[derive(Default)]
pub(super) struct PushLocks(Mutex<BTreeMap<(MemberId, PrincipalId), Weak<PushLock>>>);

impl PushLocks {
    fn get_or_create(&self, to: MemberId, owner: PrincipalId) -> Arc<PushLock> {
        let mut locks = self.0.lock();
        locks.retain(|_, push_lock| push_lock.strong_count() > 0);
        let push_lock = locks.get(&(to, owner)).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert((to, owner), Arc::downgrade(&push_lock));
        push_lock
    }
}

/// The outcome of pushes that did not reach a majority.
struct MajorityNotReached {
    holders: BTreeSet<MemberId>,
    last_error: String,
}

/// Sends code to all coordinators that lack it, and waits for a majority of the voters. `tree_id`
/// identifies the code by its owner and the hash of its *manifest*, the list of its files.
pub(crate) async fn replicate_code(
    coordinator: &Arc<LocalCoordinator>,
    tree_id: TreeId,
) -> Result<QuorumOutcome, BundleError> {
    let (owner, manifest_hash) = tree_id;
    let item = Item::Code(owner, manifest_hash);
    let is_stored_locally =
        coordinator.code_bundles.touch_and_read_file_list(tree_id).await?.is_some();
    let Err(MajorityNotReached { holders, last_error }) =
        push_to_all(coordinator, &item, is_stored_locally).await
    else {
        return Ok(QuorumOutcome::OnMajority);
    };
    if is_stored_locally {
        return Ok(QuorumOutcome::OnMinority(last_error));
    }
    if holders.is_empty() {
        return Ok(QuorumOutcome::Missing);
    }
    // This happens when a finished job is retried: its code may be on a minority only. Pull it from
    // there, and push again.
    let holders: Vec<MemberId> = holders.into_iter().collect();
    if let Err(error) = pull::pull_required_code(coordinator, tree_id, &holders).await {
        return Ok(QuorumOutcome::OnMinority(error.to_string()));
    }
    let is_stored_locally = true;
    let push_result = push_to_all(coordinator, &item, is_stored_locally).await;
    Ok(push_result.map_or_else(
        |failure| QuorumOutcome::OnMinority(failure.last_error),
        |()| QuorumOutcome::OnMajority,
    ))
}

/// Sends a sealing key to all coordinators, and waits for a majority of the current voters.
pub(crate) async fn replicate_key(
    coordinator: &Arc<LocalCoordinator>,
    id: u64,
) -> Result<(), SecretError> {
    let is_stored_locally = keys::ensure_key_stored(coordinator, id).await;
    let push_result = push_to_all(coordinator, &Item::Key(id), is_stored_locally).await;
    push_result.map_err(|failure| SecretError::NoQuorum(failure.last_error))
}

/// Pushes an item to all other coordinators, and returns as soon as a majority of the voters has
/// it. For code that this coordinator lacks, the pushes only find out which coordinators have it.
async fn push_to_all(
    coordinator: &Arc<LocalCoordinator>,
    item: &Item,
    is_stored_locally: bool,
) -> Result<(), MajorityNotReached> {
    let (_, state) = coordinator.raft.state();
    let mut holders: BTreeSet<MemberId> =
        is_stored_locally.then_some(coordinator.id).into_iter().collect();
    let start_push = |id: MemberId| {
        let coordinator = Arc::clone(coordinator);
        let item = item.clone();
        async move { (id, push(&coordinator, id, &item).await) }
    };
    let others = coordinator.raft.peers().into_keys().filter(|id| *id != coordinator.id);
    let mut pushes: FuturesUnordered<_> = others.map(start_push).collect();
    let mut last_error = format!("coordinator {} cannot store it; see its log", coordinator.id);
    while !state.membership.is_majority(|id| holders.contains(&id)) {
        match pushes.next().await {
            Some((id, Ok(true))) => drop(holders.insert(id)),
            Some((_, Ok(false))) => {}
            Some((_, Err(error))) => last_error = error.to_string(),
            None => return Err(MajorityNotReached { holders, last_error }),
        }
    }
    // Do not wait for the remaining pushes. If one fails, that coordinator pulls its copy later, in
    // the background.
    let remaining_pushes = async move { while pushes.next().await.is_some() {} };
    tokio::spawn(coordinator.stop.clone().run_until_cancelled_owned(remaining_pushes));
    Ok(())
}

/// Sends a key or code to coordinator `to`, if this coordinator has the item. Returns whether `to`
/// is now known to have it.
async fn push(
    coordinator: &LocalCoordinator,
    to: MemberId,
    item: &Item,
) -> Result<bool, ReplicationError> {
    match item {
        Item::Key(id) => {
            let Some(key) = coordinator.sealing_keys.get(*id) else { return Ok(false) };
            let key = Some(yard_proto::v1::Secret::from(key.to_text().to_string()));
            let request = SealingKeyRequest { id: *id, key };
            // This call sends the key if the request has one, as it does here. Otherwise it would
            // fetch the key.
            let response = coordinator
                .peers
                .fetch_or_send_sealing_key(to, &coordinator_address(coordinator, to)?, request)
                .await;
            response.map(|_| true).map_err(|error| ReplicationError::Peer(to, error))
        }
        Item::Code(owner, manifest_hash) => {
            push_code(coordinator, to, (*owner, *manifest_hash)).await
        }
        Item::Attempt(..) | Item::Output(_) | Item::Log(_) => Ok(false),
    }
}

/// Whether coordinator `id` has all files of this code. If so, the call also protects them from
/// eviction there for at least an hour.
async fn has_complete_code(
    coordinator: &LocalCoordinator,
    id: MemberId,
    tree_id: TreeId,
) -> Result<bool, ReplicationError> {
    let no_file_list = Bytes::new();
    let request = missing_files_request(tree_id, no_file_list);
    let response = coordinator
        .peers
        .query_missing_code(id, &coordinator_address(coordinator, id)?, request)
        .await;
    Ok(response.map_err(|error| ReplicationError::Peer(id, error))?.has_all_files)
}

/// Builds a query for the file contents that a coordinator lacks. The response identifies them by
/// their positions among the distinct contents in `manifest_bytes`. If `manifest_bytes` is empty,
/// the response only says whether the coordinator has all files of the code.
fn missing_files_request(
    (owner, manifest_hash): TreeId,
    manifest_bytes: Bytes,
) -> MissingCodeRequest {
    MissingCodeRequest {
        owner_id: owner.0,
        manifest_sha256: manifest_hash.to_vec().into(),
        manifest: manifest_bytes,
    }
}

async fn push_code(
    coordinator: &LocalCoordinator,
    to: MemberId,
    tree_id: TreeId,
) -> Result<bool, ReplicationError> {
    // Check before taking the lock, so that pushes to an unreachable coordinator do not queue up.
    if has_complete_code(coordinator, to, tree_id).await? {
        return Ok(true);
    }
    let (owner, _) = tree_id;
    let push_lock = coordinator.replication.push_locks.get_or_create(to, owner);
    let _guard = push_lock.lock().await;
    let Some(manifest_bytes) = coordinator.code_bundles.touch_and_read_file_list(tree_id).await?
    else {
        return Ok(false);
    };
    let address = coordinator_address(coordinator, to)?;
    let peer_error = |error| ReplicationError::Peer(to, error);
    let response = coordinator
        .peers
        .query_missing_code(to, &address, missing_files_request(tree_id, manifest_bytes.clone()))
        .await;
    let response = response.map_err(peer_error)?;
    if response.has_all_files {
        return Ok(true);
    }
    let no_local_copy = || ReplicationError::NoCopy(coordinator.id);
    let contents = Manifest::from_bytes(&manifest_bytes).map_err(|_| no_local_copy())?.contents();
    let missing_contents = response
        .missing_indexes
        .iter()
        .filter_map(|position| contents.get(*position as usize).copied());
    let missing_contents: Vec<ContentId> = missing_contents.collect();
    let reader = coordinator
        .code_bundles
        .open_contents(owner, missing_contents)
        .await?
        .ok_or_else(no_local_copy)?;
    let header = BundleHeader {
        owner_id: owner.0,
        manifest: manifest_bytes,
        content_indexes: response.missing_indexes,
    };
    let messages = push_messages(Arc::clone(&coordinator.env), reader, header);
    coordinator.peers.put_bundle(to, &address, messages).await.map_err(peer_error)?;
    Ok(true)
}

/// The messages of a push. After a read error the stream ends early, and the receiver rejects the
/// incomplete bundle.
fn push_messages(
    env: Arc<dyn Env>,
    reader: ContentReader,
    header: BundleHeader,
) -> impl Stream<Item = PutBundleRequest> + Send + 'static {
    let header_message = PutBundleRequest { payload: Some(Payload::Head(header)) };
    let data = stream::unfold((env, Arc::new(reader), 0), |(env, reader, offset)| async move {
        let data = reader.read_piece(&*env, offset).await.unwrap_or_default();
        let next_offset = offset + data.len() as u64;
        let message = PutBundleRequest { payload: Some(Payload::Data(data)) };
        (next_offset > offset).then_some((message, (env, reader, next_offset)))
    });
    stream::iter([header_message]).chain(data)
}
