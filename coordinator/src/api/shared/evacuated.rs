//! Receives the copies that agents send (docs/adr/storage.md): outputs, evacuated logs, the parts
//! of managed checkpoints, and the data of batch scoring jobs.
//!
//! **Invariant.** A response says `is_stored` only if the copy is complete, verified and flushed.

use super::refusal::Refusal;
use super::stored_files::copy_label;
use super::tree_uploads::{
    ReceivedManifest, Responder, next_data, receive_segments, storage_refusal, user_quota,
};
use crate::api::Api;
use crate::bundles::{BundleError, CopyLabel, EvacuationMetadata};
use crate::checkpoint_copies;
use crate::limits::OUTPUT_LISTING_BYTES_MAX;
use prost::Message;
use tonic::{Code, Streaming};
use yard_common::id::{LogIndex, NodeId, TaskId};
use yard_coordinator_files::bundles::EvacuatedCopy;
use yard_core::checkpoints::{DurableStorage, PartId};
use yard_core::state::State;
use yard_proto::internal::put_output_request::Payload;
use yard_proto::internal::{EvacuatedCopyHeader, PutOutputRequest, PutOutputResponse};
use yard_proto::v1::MissingSegments;
use yard_runtime::archive::Manifest;

impl Api {
    /// Stores a copy from `node`. A *probe* has only a header: it asks whether the copy is already
    /// stored, or requests the bucket URL of a chunk. With a `responder`, the agent sends only the
    /// segments that it is asked for.
    pub(crate) async fn receive_copy(
        &self,
        node: NodeId,
        mut messages: Streaming<PutOutputRequest>,
        responder: Option<Responder<PutOutputResponse>>,
    ) -> Result<PutOutputResponse, Refusal> {
        let first = crate::api::code::next_upload_message(&mut messages).await?;
        let Some(Payload::Header(header)) = first.and_then(|first| first.payload) else {
            return Err(Refusal::invalid("head", "must be the first message"));
        };
        let assignment = header.assignment.unwrap_or_default();
        let (label, allocation_id) =
            (copy_label(node, &assignment, &header.name), assignment.allocation_id);
        let header = header.evacuated.unwrap_or_else(|| EvacuatedCopyHeader {
            expires_wall_ms: u64::MAX,
            version: vec![0; 32].into(),
            ..EvacuatedCopyHeader::default()
        });
        // Refuse uploads until this coordinator has caught up after its start. With an outdated
        // state, an existing job could be reported as removed.
        if !self.catch_up.is_done() {
            return Err(Refusal::unavailable("it is still starting"));
        }
        let admission = match label.checkpoint_part() {
            Some(id) => Some(self.admit_checkpoint_part(label.node, id, &header).await?),
            None if label.is_batch_copy() => Some(self.admit_batch_copy(label, &header).await?),
            None => self.admit_output_or_log_copy(label, allocation_id, &header).await?,
        };
        let Some(admission) = admission else {
            return Ok(PutOutputResponse { is_job_removed: true, ..Default::default() });
        };
        let user_quota = user_quota(&self.raft.state().1);
        if header.is_probe {
            return match &header.bucket_upload {
                Some(upload) => self.presign_chunk_upload(&admission, upload).await,
                None => self.answer_upload_probe(admission, &header, user_quota).await,
            };
        }
        let received = self.receive_manifest_of_tree(&mut messages).await?;
        // The version of a checkpoint's part is the hash of its file list.
        let version = admission.retention.version;
        if admission.label.is_of_checkpoint() && Manifest::hash_of(&received.bytes) != version {
            return Err(storage_refusal(BundleError::Damaged(version)));
        }
        if let Some(upload) = &header.bucket_upload {
            return self.receive_stub((admission, user_quota), upload, received, messages).await;
        }
        let ReceivedManifest { bytes, manifest, following_data } = received;
        let mut upload = self.begin_new_tree(admission, bytes, manifest).await?;
        if let Some(responder) = responder {
            let missing = Some(MissingSegments { positions: upload.missing_positions().to_vec() });
            // If the agent is gone, its messages end too.
            let _ = responder.send(Ok(PutOutputResponse { missing, ..Default::default() })).await;
            receive_segments(upload, following_data, &mut messages).await?;
        } else {
            let mut next = Some(following_data);
            while let Some(data) = next {
                upload.write_unfiltered(&data).await.map_err(storage_refusal)?;
                next = next_data(&mut messages).await?;
            }
            upload.finish().await.map_err(storage_refusal)?;
        }
        Ok(PutOutputResponse { is_stored: true, ..Default::default() })
    }

    /// How much one user may store in the bucket, or on the coordinators if there is none.
    pub(crate) fn checkpoint_quota(&self, state: &State) -> (DurableStorage, u64) {
        let (storage, bytes_max) = match self.output_copies.bucket() {
            Ok(bucket) => (DurableStorage::Bucket, bucket.settings.bytes_max),
            Err(_) => (DurableStorage::Coordinators, self.output_copies.evacuated_bytes_max),
        };
        (storage, user_quota(state).share_of(bytes_max))
    }

    /// Admits the item list or a finished batch of a batch scoring job. The copy has no expiry:
    /// `crate::batch_copies` deletes it when it is no longer needed.
    async fn admit_batch_copy(
        &self,
        label: CopyLabel,
        header: &EvacuatedCopyHeader,
    ) -> Result<EvacuatedCopy, Refusal> {
        let worker = TaskId { job: label.job, index: label.task };
        let owner = self.authorize_batch_copy(label.node, worker, &label.name).await?;
        let retention = retention_from_header(header, self.env.wall_ms())?;
        Ok(EvacuatedCopy {
            owner,
            label: CopyLabel::of_batch_copy(label.job, label.name),
            retention: EvacuationMetadata { expires_wall_ms: u64::MAX, ..retention },
        })
    }

    /// Admits the copy of an output or of logs. Returns `None` if the job was removed.
    async fn admit_output_or_log_copy(
        &self,
        label: CopyLabel,
        allocation_id: u64,
        header: &EvacuatedCopyHeader,
    ) -> Result<Option<EvacuatedCopy>, Refusal> {
        let state = self.local_or_fresh_state(|state| state.jobs.contains(label.job)).await?;
        // A job that has left the state counts as removed, unless the allocation is from before the
        // last restore: the restore may have lost that job, although it was never removed.
        let is_current_incarnation = allocation_id >= state.incarnation.first_number();
        let is_job_absent = label.job < state.jobs.next_id() && !state.jobs.contains(label.job);
        if is_current_incarnation && is_job_absent {
            return Ok(None);
        }
        let (owner, first_rank) = self.authorize_copy_of_attempt(&label).await?;
        let retention = retention_from_header(header, self.env.wall_ms())?;
        let retention = EvacuationMetadata { first_rank, ..retention };
        Ok(Some(EvacuatedCopy { owner, label, retention }))
    }

    /// Admits a part of a managed checkpoint from a node that holds it. The part is stored under
    /// the label of the node that wrote it, and is kept until its checkpoint is dropped. The
    /// header's version selects one of the part's archives.
    async fn admit_checkpoint_part(
        &self,
        uploader: NodeId,
        id: PartId,
        header: &EvacuatedCopyHeader,
    ) -> Result<EvacuatedCopy, Refusal> {
        let state = self.fresh_state(/* min_index */ LogIndex(0)).await?;
        let part = state.checkpoints.part(id).filter(|part| part.holders.contains(&uploader));
        let (part, archive) =
            part.and_then(|part| Some((part, part.archive.as_ref()?))).ok_or_else(|| {
                let message = "the node does not hold this checkpoint, or it is no longer needed";
                Refusal::without_error_code(Code::FailedPrecondition, message)
            })?;
        if header.is_probe && header.bucket_upload.is_none() {
            // Older checkpoints may have been dropped to make space for this one. Delete their
            // copies before the probe checks the free space.
            checkpoint_copies::delete_dropped(self).await;
        }
        let shared = archive.shared().iter().find(|shared| shared.hash.0 == *header.version);
        let mut retention =
            EvacuationMetadata::permanent(shared.map_or(archive.hash, |shared| shared.hash).0);
        if let Some(record) = state.part_record(id).filter(|_| shared.is_none()) {
            retention.set_part_record(&record);
        }
        let owner = state.jobs[id.task.job].owner;
        let label = checkpoint_copies::label_of(id, part, &retention.version);
        Ok(EvacuatedCopy { owner, label, retention })
    }
}

/// Builds a copy's metadata. It has the copy's expiry and
/// version. For a copy of logs, it also has the *output listing*: the names and sizes of the
/// attempt's outputs, which are stored in other copies.
///
/// The copy is kept until the later of two times: the expiry date that the node has shown to users,
/// and the end of the remaining retention time by this coordinator's clock, in case the node's
/// clock is behind.
fn retention_from_header(
    header: &EvacuatedCopyHeader,
    now_wall_ms: u64,
) -> Result<EvacuationMetadata, Refusal> {
    let version = header.version[..].try_into();
    let version = version.map_err(|_| Refusal::invalid("version", "must have 32 bytes"))?;
    let output_listing = header.listing.as_ref().map(Message::encode_to_vec).unwrap_or_default();
    if output_listing.len() > OUTPUT_LISTING_BYTES_MAX {
        return Err(Refusal::invalid(
            "listing",
            &format!("exceeds {OUTPUT_LISTING_BYTES_MAX} bytes"),
        ));
    }
    let until_wall_ms = header.expires_wall_ms.max(now_wall_ms.saturating_add(header.remaining_ms));
    Ok(EvacuationMetadata {
        expires_wall_ms: until_wall_ms,
        output_listing,
        ..EvacuationMetadata::permanent(version)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_tolerates_a_wrong_node_clock_and_is_limited() {
        let now_wall_ms = 5_000;
        let expiry = |expires_wall_ms, remaining_ms| {
            let version = vec![0; 32].into();
            let header = EvacuatedCopyHeader {
                expires_wall_ms,
                remaining_ms,
                version,
                ..Default::default()
            };
            retention_from_header(&header, now_wall_ms)
                .ok()
                .map(|retention| retention.expires_wall_ms)
        };
        assert_eq!(expiry(9_000, 1_000), Some(9_000), "the node's clock is ahead");
        assert_eq!(expiry(2_000, 1_000), Some(6_000), "the node's clock is behind");
        assert_eq!(expiry(u64::MAX, u64::MAX), Some(u64::MAX));
        assert!(
            retention_from_header(&EvacuatedCopyHeader::default(), 0).is_err(),
            "a request without a version is invalid"
        );
    }
}
