//! Receives a tree from an agent or a user (docs/adr/storage.md): first its manifest, and then the
//! segments that this coordinator lacks.

use super::refusal::Refusal;
use crate::api::Api;
use crate::sessions::ResponseStream;
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, future, stream};
use std::io;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};
use yard_common::limits::{EVACUATED_FILES_MAX, EVACUATED_LIST_BYTES_MAX};
use yard_coordinator_files::bundles::{
    BundleError, EvacuatedCopy, EvacuationQuota, NewCopy, TreeUpload,
};
use yard_coordinator_storage::env::run_blocking;
use yard_core::command::Role;
use yard_core::state::State;
use yard_proto::internal::{PutOutputRequest, put_output_request};
use yard_proto::v1::{PutDataRequest, put_data_request};
use yard_runtime::archive::{Manifest, manifest_byte_range};

/// How often a call that has nothing to send shows that it is alive. Without that, the caller would
/// send a ping, which waits behind its data on a slow link until the connection times out.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Sends the responses of a call that precede its last one.
pub(crate) type Responder<T> = mpsc::Sender<Result<T, Status>>;

/// A message of an upload. All but the first carry bytes of the archive.
pub(crate) trait UploadMessage {
    fn into_data(self) -> Option<Bytes>;
}

impl UploadMessage for PutOutputRequest {
    fn into_data(self) -> Option<Bytes> {
        let put_output_request::Payload::Data(data) = self.payload? else { return None };
        Some(data)
    }
}

impl UploadMessage for PutDataRequest {
    fn into_data(self) -> Option<Bytes> {
        let put_data_request::What::Data(data) = self.what? else { return None };
        Some(data)
    }
}

/// The start of an upload.
pub(crate) struct ReceivedManifest {
    pub(crate) bytes: Bytes,
    pub(crate) manifest: Manifest,
    /// The data that arrived in the same message as the end of the manifest.
    pub(crate) following_data: Bytes,
}

/// The responses of a long call: those that `work` sends, its result, and empty ones in between.
pub(crate) fn respond_with_progress<T, F>(work: impl FnOnce(Responder<T>) -> F) -> ResponseStream<T>
where
    T: Default + Send + 'static,
    F: Future<Output = Result<T, Refusal>> + Send + 'static,
{
    let (response_tx, response_rx) = mpsc::channel(2);
    let work = work(response_tx.clone());
    let finish = async move { drop(response_tx.send(work.await.map_err(Status::from)).await) };
    let responses = stream::unfold(response_rx, |mut response_rx| async move {
        let response = timeout(PROGRESS_INTERVAL, response_rx.recv()).await;
        Some((response.unwrap_or_else(|_| Some(Ok(T::default())))?, response_rx))
    });
    Box::pin(stream::select(stream::once(finish).filter_map(|()| future::ready(None)), responses))
}

impl Api {
    pub(crate) async fn receive_manifest_of_tree(
        &self,
        messages: &mut Streaming<impl UploadMessage>,
    ) -> Result<ReceivedManifest, Refusal> {
        let mut prefix = BytesMut::new();
        let range = loop {
            let range = manifest_byte_range(&prefix, EVACUATED_LIST_BYTES_MAX);
            let range = range.map_err(|error| Refusal::invalid("data", &error.to_string()))?;
            if let Some(range) = range.filter(|range| range.end <= prefix.len()) {
                break range;
            }
            let truncated_error =
                || Refusal::invalid("data", "the stream ends within the file list");
            prefix.extend_from_slice(&next_data(messages).await?.ok_or_else(truncated_error)?);
        };
        let prefix = prefix.freeze();
        let (following_data, bytes) = (prefix.slice(range.end..), prefix.slice(range));
        let encoded = bytes.clone();
        let parse = move || Manifest::from_bytes(&encoded).map_err(io::Error::other);
        let manifest = run_blocking(&*self.env, parse).await;
        let manifest = manifest.map_err(|error| Refusal::invalid("list", &error.to_string()))?;
        if manifest.entries().len() > EVACUATED_FILES_MAX {
            let problem = format!("it has more than {EVACUATED_FILES_MAX} files");
            return Err(Refusal::invalid("list", &problem));
        }
        Ok(ReceivedManifest { bytes, manifest, following_data })
    }

    /// Begins to store a new copy, which must fit into its owner's quota.
    pub(crate) async fn begin_new_tree(
        &self,
        EvacuatedCopy { label, owner, retention }: EvacuatedCopy,
        manifest_bytes: Bytes,
        manifest: Manifest,
    ) -> Result<TreeUpload, Refusal> {
        let (_, state) = self.raft.state();
        let copy = NewCopy {
            owner,
            label,
            retention: Some(retention),
            quota: user_quota(&state),
            stored_wall_ms: None,
            may_share: crate::stored_trees::may_share_segments(&state),
        };
        self.output_copies.begin_tree(copy, manifest_bytes, manifest).await.map_err(storage_refusal)
    }
}

/// Writes the missing segments as they arrive, and makes the tree durable.
pub(crate) async fn receive_segments(
    mut upload: TreeUpload,
    first_data: Bytes,
    messages: &mut Streaming<impl UploadMessage>,
) -> Result<(), Refusal> {
    upload.write(first_data).await.map_err(storage_refusal)?;
    while !upload.is_complete()
        && let Some(data) = next_data(messages).await?
    {
        upload.write(data).await.map_err(storage_refusal)?;
    }
    upload.finish().await.map_err(storage_refusal)
}

pub(super) async fn next_data(
    messages: &mut Streaming<impl UploadMessage>,
) -> Result<Option<Bytes>, Refusal> {
    let message = crate::api::code::next_upload_message(messages).await?;
    let unexpected = || Refusal::invalid("head", "only data may follow the first message");
    message.map(|message| message.into_data().ok_or_else(unexpected)).transpose()
}

/// One user must not fill all the space, or the jobs of the others could not finish. Services,
/// viewers and disabled users do not count.
pub(crate) fn user_quota(state: &State) -> EvacuationQuota {
    let users = state.principals.iter().filter(|(id, _)| !state.services.contains(id));
    let mut submitters = users.filter(|(_, user)| {
        user.role_grants.iter().any(|grant| user.has_role(Role::User, grant.workspace))
    });
    if submitters.nth(1).is_some() { EvacuationQuota::Half } else { EvacuationQuota::All }
}

/// Converts a storage error. An agent prefixes the message with the coordinator's id.
pub(crate) fn storage_refusal(error: BundleError) -> Refusal {
    match error {
        BundleError::Full(shortage) => {
            let message = format!("{shortage}; `yard data usage` lists what to delete");
            Refusal::without_error_code(Code::ResourceExhausted, message)
        }
        BundleError::Disk(error) => {
            tracing::warn!(%error, "cannot store a copy");
            let message = format!("cannot write to the coordinator's disk: {error}");
            Refusal::without_error_code(Code::Internal, message)
        }
        BundleError::Damaged(_) | BundleError::LengthMismatch => Refusal::without_error_code(
            Code::Aborted,
            "the upload is incomplete, or a file changed during it; repeat it to resume",
        ),
    }
}
