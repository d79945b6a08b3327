//! Uploads an archive straight to the cluster's bucket, several chunks at a time
//! (docs/adr/storage.md).
//!
//! The archive arrives in *pieces* of any size, and is uploaded in *chunks* of a fixed size. Each
//! chunk consists of *blocks*, which have their own checksums. The coordinators store only a
//! *stub*: the start of the archive up to the end of its manifest, and those checksums.
//!
//! **Invariant.** No coordinator sees the data, so the node verifies it against the manifest. An
//! upload succeeds only if the whole archive was intact.

use super::run_blocking;
use super::unsaved::{EvacuationProblem, UNKNOWN_SIZE};
use super::upload::query_coordinator;
use crate::bucket::BucketClient;
use crate::cluster::link;
use crate::limits::{
    CHUNK_UPLOADS_MAX, CHUNK_UPLOADS_MIN, EVACUATED_LIST_BYTES_MAX, MEMORY_BYTES_PER_CHUNK_UPLOAD,
};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};
use yard_proto::internal::SimilarObject;
use yard_proto::internal::put_output_request::Payload;
use yard_proto::internal::{BucketUpload, PutOutputRequest};
use yard_proto::{BUCKET_BLOCK_BYTES, BUCKET_CHUNK_BYTES};
use yard_runtime::archive::{ArchiveError, Manifest, StreamChecker, manifest_byte_range};
use yard_runtime::backoff::Backoff;
use yard_runtime::digest::Hash;

/// The shortest and the longest delay before another try of a chunk.
const RETRY_DELAY_MS_MIN: u64 = 250;
const RETRY_DELAY_MS_MAX: u64 = 15_000;
/// An upload fails, and its finished chunks are lost, if none has finished for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// How often a chunk is tried while no chunk has finished and the bucket does not throttle. The
/// cause is then probably the configuration, which users should see soon.
const TRIES_WITHOUT_PROGRESS_MAX: usize = 3;
const CHANGED_FILE_CAUSE: &str = "the archive is incomplete, or a file changed during the upload";

/// Limits the chunks that all uploads of a node hold in memory.
#[derive(Debug)]
pub(super) struct ChunkPermits(Arc<Semaphore>);

/// An archive that is complete in the bucket.
pub(super) struct UploadedObject {
    upload_id: Bytes,
    /// The start of the archive up to the end of its manifest, followed by the CRC-32 of each
    /// block.
    pub(super) stub_data: Bytes,
}

/// The data that the uploads of one archive's chunks share.
struct Upload {
    /// Any of these can presign a URL. The first has directed the archive to the bucket.
    coordinators: Vec<link::Client>,
    /// How often a coordinator has failed to. It selects the one to ask.
    presign_failure_count: AtomicUsize,
    /// When the last chunk was finished.
    progress_at: Mutex<Option<Instant>>,
    /// The message that identifies the archive to the coordinator. To request a chunk's URL, the
    /// node sends this message with the upload's id and the chunk's index added.
    header_message: PutOutputRequest,
    bucket: BucketClient,
}

/// Verifies an archive, and collects the data of its stub.
#[derive(Default)]
struct StubBuilder {
    /// The start of the archive, up to the end of its manifest.
    prefix: Vec<u8>,
    /// `None` until the manifest is complete.
    checker: Option<StreamChecker>,
    checksums: Vec<u8>,
    /// The id of each chunk, once the manifest is complete.
    chunk_ids: Vec<Hash>,
}

impl Default for ChunkPermits {
    fn default() -> ChunkPermits {
        let memory = sysinfo::System::new().map(|mut system| {
            system.refresh_memory();
            system.total_memory()
        });
        let count = memory.unwrap_or(0) / MEMORY_BYTES_PER_CHUNK_UPLOAD;
        let count = count.clamp(CHUNK_UPLOADS_MIN, CHUNK_UPLOADS_MAX);
        ChunkPermits(Arc::new(Semaphore::new(count as usize)))
    }
}

impl UploadedObject {
    /// Builds the stub's header, by adding this upload's id to the archive's header message.
    pub(super) fn stub_header(&self, header_message: PutOutputRequest) -> PutOutputRequest {
        with_upload(
            header_message,
            BucketUpload { id: self.upload_id.clone(), ..Default::default() },
        )
    }
}

/// Uploads the archive that arrives in `pieces`. `header_message` identifies the archive to
/// `coordinators`, which presign the URL of each chunk. A chunk that one of `similar_objects` has
/// is copied within the bucket instead.
pub(super) async fn upload_to_bucket(
    permits: &ChunkPermits,
    coordinators: Vec<link::Client>,
    (header_message, similar_objects): (PutOutputRequest, &[SimilarObject]),
    mut pieces: mpsc::Receiver<Bytes>,
) -> Result<UploadedObject, EvacuationProblem> {
    let mut sources: HashMap<&Hash, (&str, u64)> = HashMap::new();
    for object in similar_objects {
        let places = (0..).map(|index| (object.name.as_str(), index));
        sources.extend(object.chunk_ids.as_chunks().0.iter().zip(places));
    }
    let id = Bytes::copy_from_slice(&rand::random::<[u8; 16]>());
    let bucket = BucketClient::default();
    let upload = Arc::new(Upload {
        coordinators,
        presign_failure_count: AtomicUsize::new(0),
        progress_at: Mutex::new(None),
        header_message,
        bucket,
    });
    let mut builder = StubBuilder::default();
    let mut chunk_uploads = JoinSet::new();
    let mut piece = Bytes::new();
    for chunk_index in 0.. {
        // Wait for data before acquiring a permit: the first piece arrives only after all files
        // have been hashed.
        if !refill_piece(&mut piece, &mut pieces).await {
            break;
        }
        let permit = Arc::clone(&permits.0).acquire_owned().await.expect("it is never closed");
        while let Some(result) = chunk_uploads.try_join_next() {
            chunk_upload_result(result)?;
        }
        let mut chunk = Vec::with_capacity(BUCKET_CHUNK_BYTES as usize);
        while chunk.len() < BUCKET_CHUNK_BYTES as usize
            && refill_piece(&mut piece, &mut pieces).await
        {
            let len = piece.len().min(BUCKET_CHUNK_BYTES as usize - chunk.len());
            chunk.extend_from_slice(&piece.split_to(len));
        }
        let chunk = Bytes::from(chunk);
        let data = chunk.clone();
        let verify = move || builder.add_chunk(&data).map(|()| builder).map_err(io::Error::other);
        builder = run_blocking(verify).await.map_err(|_| temporary_problem(CHANGED_FILE_CAUSE))?;
        let source = builder.chunk_ids.get(chunk_index as usize).and_then(|id| sources.get(id));
        let (source_object, source_chunk_index) = source.copied().unwrap_or_default();
        let source_object = source_object.into();
        let request =
            BucketUpload { id: id.clone(), chunk_index, source_object, source_chunk_index };
        let upload = Arc::clone(&upload);
        chunk_uploads.spawn(async move {
            let _permit = permit;
            upload.put_chunk_with_retries(request, chunk).await
        });
    }
    let stub_data = builder.finish().ok_or_else(|| temporary_problem(CHANGED_FILE_CAUSE))?;
    while let Some(result) = chunk_uploads.join_next().await {
        chunk_upload_result(result)?;
    }
    Ok(UploadedObject { upload_id: id, stub_data })
}

impl Upload {
    async fn put_chunk_with_retries(
        &self,
        request: BucketUpload,
        data: Bytes,
    ) -> Result<(), EvacuationProblem> {
        let started_at = Instant::now();
        let mut backoff = Backoff::new(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX);
        let mut try_count = 0;
        loop {
            let failure = match self.presign(request.clone()).await? {
                Ok(None) => None,
                Ok(Some(url)) => self.bucket.put(&url, data.clone()).await.err(),
                Err(status) => Some(status),
            };
            let Some(status) = failure else {
                *self.progress_at.lock() = Some(Instant::now());
                return Ok(());
            };
            try_count += 1;
            let progress_at = *self.progress_at.lock();
            let is_hopeless = progress_at.is_none()
                && status.code() != Code::ResourceExhausted
                && try_count >= TRIES_WITHOUT_PROGRESS_MAX;
            // One chunk may keep failing while others advance, but those end too.
            let waiting_since = progress_at.unwrap_or(started_at).max(started_at);
            if is_hopeless || waiting_since.elapsed() > STALL_TIMEOUT {
                return Err(temporary_problem(status.message()));
            }
            sleep(backoff.next_delay(rand::random())).await;
        }
    }

    /// Requests the URL of a chunk; `None` if the bucket has copied the chunk. The inner error may
    /// be gone at the next try.
    async fn presign(
        &self,
        upload: BucketUpload,
    ) -> Result<Result<Option<String>, Status>, EvacuationProblem> {
        let message = with_upload(self.header_message.clone(), upload);
        let failure_count = self.presign_failure_count.load(Ordering::Relaxed);
        let coordinator = self.coordinators[failure_count % self.coordinators.len()].clone();
        match query_coordinator(Ok(coordinator), message).await {
            Ok(response) if response.is_job_removed => {
                Err(temporary_problem("the job was removed during the upload"))
            }
            Ok(response) => Ok(Ok((!response.is_stored).then_some(response.chunk_url))),
            Err(status) => {
                let reason = format!("cannot get a URL of the bucket: {}", status.message());
                if status.code() == Code::ResourceExhausted {
                    return Err(EvacuationProblem::permanent(None, UNKNOWN_SIZE, reason));
                }
                self.presign_failure_count.fetch_max(failure_count + 1, Ordering::Relaxed);
                Ok(Err(Status::unavailable(reason)))
            }
        }
    }
}

impl StubBuilder {
    /// Adds the next chunk. Only the last one may be short.
    fn add_chunk(&mut self, chunk: &[u8]) -> Result<(), ArchiveError> {
        for block in chunk.chunks(BUCKET_BLOCK_BYTES as usize) {
            self.checksums.extend(crc32fast::hash(block).to_le_bytes());
            match &mut self.checker {
                Some(checker) => checker.update(block)?,
                None => self.extend_prefix(block)?,
            }
        }
        Ok(())
    }

    fn extend_prefix(&mut self, block: &[u8]) -> Result<(), ArchiveError> {
        self.prefix.extend_from_slice(block);
        let range = manifest_byte_range(&self.prefix, EVACUATED_LIST_BYTES_MAX)?;
        if let Some(range) = range.filter(|range| range.end <= self.prefix.len()) {
            let encoded = &self.prefix[range.clone()];
            let manifest_hash = Manifest::hash_of(encoded);
            self.chunk_ids = Manifest::from_bytes(encoded)?.range_ids(encoded, BUCKET_CHUNK_BYTES);
            let checker = StreamChecker::new(manifest_hash, EVACUATED_LIST_BYTES_MAX);
            self.checker.insert(checker).update(&self.prefix)?;
            self.prefix.truncate(range.end);
        }
        Ok(())
    }

    /// Returns `None` if the archive is truncated.
    fn finish(self) -> Option<Bytes> {
        self.checker?.is_complete().then(|| [self.prefix, self.checksums].concat().into())
    }
}

/// Replaces an empty piece by the next one. Returns false at the end of the archive.
async fn refill_piece(piece: &mut Bytes, pieces: &mut mpsc::Receiver<Bytes>) -> bool {
    while piece.is_empty() {
        let Some(next_piece) = pieces.recv().await else { return false };
        *piece = next_piece;
    }
    true
}

fn with_upload(mut message: PutOutputRequest, upload: BucketUpload) -> PutOutputRequest {
    if let Some(Payload::Header(header)) = &mut message.payload
        && let Some(evacuated) = &mut header.evacuated
    {
        evacuated.bucket_upload = Some(upload);
    }
    message
}

fn chunk_upload_result(
    result: Result<Result<(), EvacuationProblem>, JoinError>,
) -> Result<(), EvacuationProblem> {
    result.map_err(|error| temporary_problem(&error.to_string()))?
}

fn temporary_problem(reason: &str) -> EvacuationProblem {
    EvacuationProblem::temporary(None, UNKNOWN_SIZE, reason.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_runtime::archive::{ContentId, Entry, EntryKind};
    use yard_runtime::digest::Sha256;

    #[test]
    fn only_an_intact_archive_gets_a_stub() {
        let mut hasher = Sha256::default();
        hasher.update(b"weights");
        let content = ContentId { sha256: hasher.finish(), len: 7 };
        let entry =
            Entry { path: "a".into(), kind: EntryKind::File { content, executable: false } };
        let prefix = Manifest::stream_prefix(&Manifest::new(vec![entry]).unwrap().to_bytes());
        let stub_for = |data: &[u8]| {
            let mut builder = StubBuilder::default();
            builder.add_chunk(&[&prefix[..], data].concat()).ok()?;
            builder.finish()
        };
        let checksum = crc32fast::hash(&[&prefix[..], b"weights"].concat()).to_le_bytes();
        assert_eq!(stub_for(b"weights").unwrap(), [&prefix[..], &checksum].concat());
        for data in ["weight", "heights", "weights!"] {
            assert_eq!(stub_for(data.as_bytes()), None, "{data}");
        }
    }
}
