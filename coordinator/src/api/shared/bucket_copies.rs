//! Lets nodes upload evacuated copies straight to the cluster's bucket (docs/adr/storage.md). A
//! node first sends an *upload probe*, a request without data that asks whether and where to upload
//! the copy. It then requests a URL for each chunk, and finally sends the *stub*: the copy's
//! manifest and checksums, which the coordinators store in place of the data. Each chunk is divided
//! into *blocks*, and each block has one checksum.
//!
//! **Invariant.** The name of an object is derived from its copy's *label*, which identifies the
//! copy. The coordinator has checked that the node may store that copy, so a
//! node can neither write nor claim the object of another copy.

use super::refusal::Refusal;
use super::tree_uploads::{ReceivedManifest, next_data, storage_refusal};
use crate::api::Api;
use crate::bucket_index;
use crate::bundles::{EvacuatedCopy, EvacuationMetadata, EvacuationQuota, StubFiles};
use crate::limits::BUCKET_COPY_BYTES_MIN;
use bytes::BytesMut;
use tonic::{Code, Streaming};
use yard_coordinator_files::bucket::{BucketError, BucketObject, object_name};
use yard_coordinator_files::bundles::CopyLabel;
use yard_proto::internal::SimilarObject;
use yard_proto::internal::{
    BucketUpload, EvacuatedCopyHeader, PutOutputRequest, PutOutputResponse,
};
use yard_proto::{BUCKET_BLOCK_BYTES, BUCKET_CHUNK_BYTES};
use yard_runtime::archive::Manifest;
use yard_runtime::digest::Sha256;

/// How many chunks of one object an upload may reuse, which limits the size of a response.
const REUSED_CHUNKS_MAX: usize = 16_384;

impl Api {
    /// Reports whether a copy is already stored and, if not, where it must go. Fails if there is no
    /// space for it, or if it belongs in a bucket whose last check has failed.
    pub(super) async fn answer_upload_probe(
        &self,
        EvacuatedCopy { owner, label, retention }: EvacuatedCopy,
        header: &EvacuatedCopyHeader,
        quota: EvacuationQuota,
    ) -> Result<PutOutputResponse, Refusal> {
        let store = &self.output_copies;
        let stored_copy = store.describe_copy(label.clone()).await.map_err(storage_refusal)?;
        let stored_retention = stored_copy.and_then(|(_owner, retention, _wall_ms)| retention);
        let is_repair = stored_retention.as_ref().is_some_and(|it| it.version == retention.version);
        if let Some(stored) = stored_retention.filter(|_| is_repair) {
            let is_intact = match &stored.object {
                Some(object) => store.bucket()?.is_intact(object).await?,
                None => true,
            };
            if is_intact {
                let uses_bucket = stored.object.is_some();
                return Ok(PutOutputResponse {
                    is_stored: true,
                    uses_bucket,
                    ..Default::default()
                });
            }
        }
        // The bucket gets even the small parts of a checkpoint, so that it has the whole of it.
        let is_eligible = header.size_bytes >= BUCKET_COPY_BYTES_MIN || label.is_of_checkpoint();
        // Only the manifest shows how much of a copy is stored already.
        let may_share = crate::stored_trees::may_share_segments(&self.raft.state().1);
        let mut local_bytes = if may_share { 0 } else { header.size_bytes };
        let bucket = store.bucket().ok().filter(|_| is_eligible);
        let mut similar_objects = Vec::new();
        if let Some(bucket) = bucket {
            if let Some(obstacle) = self.bucket_health.upload_obstacle().await {
                return Err(Refusal::without_error_code(Code::FailedPrecondition, obstacle));
            }
            let copy = (owner, label.clone());
            let bytes_max = bucket.settings.bytes_max;
            let result = store.check_object_fits(copy, header.size_bytes, bytes_max, quota).await;
            result.map_err(storage_refusal)?;
            local_bytes = 0;
            // A damaged object may have got its damage from those.
            if header.size_bytes > BUCKET_CHUNK_BYTES && !is_repair {
                similar_objects = self.similar_objects(label, header.size_bytes).await?;
            }
        }
        store.check_evacuated_fits(owner, local_bytes, quota).await.map_err(storage_refusal)?;
        Ok(PutOutputResponse {
            uses_bucket: bucket.is_some(),
            // Agents of 0.26.0 hash large files in chunks only if this is set.
            accepts_chunks: true,
            similar_objects,
            ..Default::default()
        })
    }

    /// The intact objects whose chunks the upload of a copy may reuse.
    async fn similar_objects(
        &self,
        label: CopyLabel,
        size_bytes: u64,
    ) -> Result<Vec<SimilarObject>, Refusal> {
        let candidates = self.output_copies.similar_objects(label, size_bytes).await;
        let mut objects = Vec::new();
        for (object, mut ids) in candidates.map_err(storage_refusal)? {
            if self.output_copies.bucket()?.is_intact(&object).await? {
                ids.truncate(REUSED_CHUNKS_MAX);
                objects.push(SimilarObject { name: object.name, chunk_ids: ids.concat().into() });
            }
        }
        Ok(objects)
    }

    /// Presigns the upload of one chunk, unless the bucket can copy it from another object.
    pub(super) async fn presign_chunk_upload(
        &self,
        admission: &EvacuatedCopy,
        upload: &BucketUpload,
    ) -> Result<PutOutputResponse, Refusal> {
        let bucket = self.output_copies.bucket()?;
        if upload.chunk_index > bucket.settings.bytes_max / BUCKET_CHUNK_BYTES {
            let message = "the copy is larger than `bucket.size_mib`";
            return Err(Refusal::without_error_code(Code::ResourceExhausted, message));
        }
        let name = self.name_of_object(admission, upload)?;
        let source = (upload.source_object.as_str(), upload.source_chunk_index);
        if bucket.copy_chunk(source, (&name, upload.chunk_index)).await {
            return Ok(PutOutputResponse {
                uses_bucket: true,
                is_stored: true,
                ..Default::default()
            });
        }
        let chunk_url = bucket.upload_url(&name, upload.chunk_index).await?;
        Ok(PutOutputResponse { uses_bucket: true, chunk_url, ..Default::default() })
    }

    /// Stores the stub of an uploaded object. The checksums of its blocks begin in
    /// `following_data`, and continue in `messages`.
    pub(super) async fn receive_stub(
        &self,
        (admission, quota): (EvacuatedCopy, EvacuationQuota),
        upload: &BucketUpload,
        ReceivedManifest { bytes: manifest_bytes, manifest, following_data }: ReceivedManifest,
        mut messages: Streaming<PutOutputRequest>,
    ) -> Result<PutOutputResponse, Refusal> {
        let bucket = self.output_copies.bucket()?;

        let prefix_bytes = Manifest::stream_prefix(&manifest_bytes).len() as u64;
        let content_lens = manifest.contents().into_iter().map(|content| content.len);
        let object = BucketObject {
            name: self.name_of_object(&admission, upload)?,
            size_bytes: content_lens.fold(prefix_bytes, u64::saturating_add),
            manifest_hash: Manifest::hash_of(&manifest_bytes),
        };
        let EvacuatedCopy { owner, label, retention } = admission;
        let store = &self.output_copies;
        let copy = (owner, label.clone());
        let bytes_max = bucket.settings.bytes_max;
        let fit_result = store.check_object_fits(copy, object.size_bytes, bytes_max, quota).await;
        fit_result.map_err(storage_refusal)?;
        // Verifying the object's size also limits the size of the checksums that are read below.
        bucket.verify_upload(&object).await?;
        let checksums_len =
            object.size_bytes.div_ceil(BUCKET_BLOCK_BYTES) as usize * size_of::<u32>();
        let mut checksums = BytesMut::from(following_data);
        while checksums.len() <= checksums_len
            && let Some(data) = next_data(&mut messages).await?
        {
            checksums.extend_from_slice(&data);
        }
        if checksums.len() != checksums_len {
            return Err(Refusal::invalid("data", "must have one checksum for each block"));
        }
        let files = StubFiles { manifest: manifest_bytes, checksums: checksums.freeze() };
        let retention = EvacuationMetadata { object: Some(object), ..retention };
        let copy = EvacuatedCopy { label: label.clone(), owner, retention: retention.clone() };
        let index = bucket_index::build(&self.raft.state().1, copy, files.checksums.to_vec());
        if let Err(error) = bucket.write_index(&index).await {
            // A refusal would repeat the whole upload. `bucket_index::maintain` writes the index.
            tracing::warn!(%error, "cannot write the index of an object");
        }
        store.store_stub(owner, files, (label, retention), quota).await.map_err(storage_refusal)?;
        Ok(PutOutputResponse { is_stored: true, uses_bucket: true, ..Default::default() })
    }

    fn name_of_object(
        &self,
        admission: &EvacuatedCopy,
        upload: &BucketUpload,
    ) -> Result<String, Refusal> {
        let label = &admission.label;
        let (_, state) = self.raft.state();
        let job = state.jobs.get(label.job).ok_or_else(|| Refusal::not_found("job", label.job))?;
        let mut hasher = Sha256::default();
        hasher.update(&minicbor::to_vec(label).expect("writing to a vector cannot fail"));
        hasher.update(&upload.id);
        Ok(object_name(self.incarnation, job.workspace, label.job, &hasher.finish()))
    }
}

impl From<BucketError> for Refusal {
    fn from(error: BucketError) -> Refusal {
        // Avoid `Unavailable`: an agent would conclude that the coordinator itself is unreachable.
        Refusal::without_error_code(Code::FailedPrecondition, error.to_string())
    }
}
