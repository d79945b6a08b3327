//! Downloads the large files of another job's output, many chunks at a time (docs/adr/outputs.md).
//!
//! Each chunk comes from the first source that delivers it: the previous node of the gang's group,
//! the bucket, or a coordinator. The first two are verified here. A coordinator verifies a stored
//! copy itself, and is retried until it is clear that the data is lost.

use super::StageContext;
use super::input_client::{CallError, FailoverClient};
use crate::bucket::BucketClient;
use crate::cluster::Cluster;
use crate::peers::{FetchError, InputShare, PeerConnection};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use prost::Message;
use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};
use yard_agent_shim::launch::{GangNode, ShimInput};
use yard_core::agent::AssignmentId;
use yard_proto::internal::{ContentSource, FetchInputChunkRequest, InputLocation};
use yard_runtime::archive::{CHUNK_BYTES, ContentHasher};
use yard_runtime::digest::{Hash, Sha256};
use yard_runtime::download::{ChunkedFile, DownloadError};

/// How many chunks are in transit, each on its own connection and in memory.
const CONCURRENT_CHUNKS: usize = 16;
/// How long the previous node or the bucket may take to send the next piece.
const PIECE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long one of them is not used after it has failed.
const FAILED_SOURCE_PAUSE: Duration = Duration::from_secs(30);

/// Downloads the large files of one assignment.
pub(super) struct ChunkDownloader {
    cluster: Arc<Cluster>,
    assignment: AssignmentId,
    predecessor: Option<ContentSource>,
    share: Option<Arc<InputShare>>,
    permits: Semaphore,
    idle_connections: RefCell<Vec<Connections>>,
    /// Locates chunks. It stays with a coordinator that has the stub of the current output.
    locator: FailoverClient,
    /// The output that was probed last, as a location without a path, and the result.
    probed_output: Mutex<Option<(InputLocation, Origin)>>,
    bucket: BucketClient,
    predecessor_pause: Pause,
    bucket_pause: Pause,
}

/// How the files of an output can be read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// Only from start to end.
    Stream,
    Ranges,
    Bucket,
}

/// The connections of one chunk in transit. Each is opened on first use.
struct Connections {
    predecessor: Option<PeerConnection>,
    coordinator: FailoverClient,
}

struct FileDownload {
    location: InputLocation,
    /// Identifies the file among the nodes of the gang.
    key: Hash,
    len: u64,
    origin: Origin,
    local_file: Arc<fs::File>,
}

/// The data of a chunk, and the hash that it must have.
type ReceivedChunk = (Vec<Bytes>, Option<Bytes>);

/// Until when a source is not used.
#[derive(Default)]
struct Pause(Cell<Option<Instant>>);

impl ChunkDownloader {
    pub(super) fn new(context: &StageContext, shim_input: &ShimInput) -> ChunkDownloader {
        let assignment = &shim_input.assignment;
        let (earlier, later) =
            assignment.nodes.split_at_checked(assignment.node_rank as usize).unwrap_or_default();
        let is_in_group = |node: &&GangNode| node.group_index == assignment.group_index;
        let successor = later.iter().skip(1).find(is_in_group).and_then(|node| node.node_id);
        let shared_inputs = &context.session.shared_inputs;
        ChunkDownloader {
            cluster: Arc::clone(&context.cluster),
            assignment: shim_input.id,
            predecessor: earlier.iter().rfind(is_in_group).and_then(peer_address),
            share: successor.map(|successor| shared_inputs.add(shim_input.id, successor)),
            permits: Semaphore::new(CONCURRENT_CHUNKS),
            idle_connections: RefCell::default(),
            locator: FailoverClient::new(&context.cluster),
            probed_output: Mutex::default(),
            bucket: BucketClient::default(),
            predecessor_pause: Pause::default(),
            bucket_pause: Pause::default(),
        }
    }

    /// Writes a file. Returns false if it can only be read as a stream.
    pub(super) async fn download(
        &self,
        location: InputLocation,
        file: ChunkedFile<'_>,
    ) -> Result<bool, DownloadError<CallError>> {
        let origin = self.origin_of(&location).await;
        if origin == Origin::Stream {
            return Ok(false);
        }
        let local_error = |error| DownloadError::Local(file.local_path.into(), error);
        let local_file = Arc::new(file.local_file.try_clone().map_err(local_error)?);
        let mut hasher = Sha256::default();
        hasher.update(&location.encode_to_vec());
        let download =
            &FileDownload { location, key: hasher.finish(), len: file.len, origin, local_file };
        if let Some(share) = &self.share {
            share.add_file(download.key, Arc::clone(&download.local_file), file.len).await;
        }
        let download_chunk = |start: u64| async move {
            let range = start..download.len.min(start + CHUNK_BYTES);
            let hash =
                self.download_chunk(download, range.clone()).await?.map_err(DownloadError::Remote);
            Ok::<_, io::Error>(hash.map(|hash| (range, hash)))
        };
        let starts = stream::iter((0..file.len).step_by(CHUNK_BYTES as usize));
        let mut results = starts.map(download_chunk).buffer_unordered(CONCURRENT_CHUNKS);
        while let Some(result) = results.try_next().await.map_err(local_error)? {
            let (range, hash) = result?;
            (file.on_written)(range.end - range.start);
            if let Some(share) = &self.share {
                share.add_chunk(&download.key, range.start, hash);
            }
        }
        Ok(true)
    }

    /// Asks about the first file of each output. Only some coordinators have the stub that refers
    /// to the bucket.
    async fn origin_of(&self, location: &InputLocation) -> Origin {
        let output = InputLocation { path: String::new(), ..location.clone() };
        let mut probed_output = self.probed_output.lock().await;
        if let Some((_, origin)) = probed_output.as_ref().filter(|(other, _)| *other == output) {
            return *origin;
        }
        let coordinator_count = self.cluster.roster_store.subscribe().borrow().members.len();
        let mut origin = Origin::Stream;
        for index in 0..coordinator_count {
            if index > 0 {
                self.locator.switch_coordinator();
            }
            // The stream reports any error.
            match self.locator.locate_chunk(location, 0).await {
                Ok(chunk) if !chunk.bucket_ranges.is_empty() => origin = Origin::Bucket,
                Ok(chunk) if chunk.allows_ranges => {
                    origin = Origin::Ranges;
                    continue;
                }
                Ok(_) | Err(_) => {}
            }
            break;
        }
        probed_output.insert((output, origin)).1
    }

    /// Writes a chunk, and returns its hash. The outer error is that of the local disk.
    async fn download_chunk(
        &self,
        file: &FileDownload,
        range: Range<u64>,
    ) -> io::Result<Result<Hash, CallError>> {
        let _permit = self.permits.acquire().await;
        let idle = self.idle_connections.borrow_mut().pop();
        let connections = idle.unwrap_or_else(|| Connections {
            predecessor: (self.predecessor.as_ref())
                .and_then(|peer| PeerConnection::new(&self.cluster.tls, peer).ok()),
            coordinator: FailoverClient::new(&self.cluster),
        });
        let result = self.try_each_source(&connections, file, range).await;
        self.idle_connections.borrow_mut().push(connections);
        result
    }

    async fn try_each_source(
        &self,
        connections: &Connections,
        file: &FileDownload,
        range: Range<u64>,
    ) -> io::Result<Result<Hash, CallError>> {
        if let Some(peer) = &connections.predecessor
            && let Some(chunk) = self
                .predecessor_pause
                .run("the previous node", self.read_from_peer(peer, file, range.start))
                .await
            && let Some(hash) = write_if_intact(file, &range, chunk).await?
        {
            return Ok(Ok(hash));
        }
        if file.origin == Origin::Bucket
            && let Some(chunk) =
                self.bucket_pause.run("the bucket", self.read_from_bucket(file, range.start)).await
            && let Some(hash) = write_if_intact(file, &range, chunk).await?
        {
            return Ok(Ok(hash));
        }
        let read = connections.coordinator.read_range(&file.location, range.clone(), file.len);
        match read.await {
            Ok(pieces) => {
                let hash = write_if_intact(file, &range, (pieces, None)).await?;
                Ok(Ok(hash.expect("`read_range` returns the whole range")))
            }
            Err(error) => Ok(Err(error)),
        }
    }

    async fn read_from_peer(
        &self,
        peer: &PeerConnection,
        file: &FileDownload,
        offset: u64,
    ) -> Result<ReceivedChunk, Status> {
        let request = FetchInputChunkRequest {
            allocation_id: self.assignment.allocation.0,
            group_index: self.assignment.group_index.into(),
            file_key: file.key.to_vec().into(),
            offset,
        };
        let to_status = |error: FetchError| Status::unavailable(error.to_string());
        let mut messages = peer.fetch_input_chunk(request).await.map_err(to_status)?;
        let (mut pieces, mut hash, mut len) = (Vec::new(), Bytes::new(), 0);
        while len <= CHUNK_BYTES as usize
            && let Some(piece) = with_timeout(messages.message()).await?
        {
            if !piece.data.is_empty() {
                len += piece.data.len();
                pieces.push(piece.data);
                hash = piece.chunk_hash;
            }
        }
        Ok((pieces, Some(hash)))
    }

    async fn read_from_bucket(
        &self,
        file: &FileDownload,
        offset: u64,
    ) -> Result<ReceivedChunk, Status> {
        let chunk = self.locator.locate_chunk(&file.location, offset).await.unwrap_or_default();
        if chunk.size_bytes != file.len {
            return Err(Status::not_found("it lacks this version of the file"));
        }
        let mut pieces = Vec::new();
        for range in chunk.bucket_ranges {
            let mut response =
                with_timeout(self.bucket.get(&range.url, range.start..range.end)).await?;
            let mut len = 0;
            while len < range.end - range.start
                && let Some(piece) = with_timeout(response.try_next()).await?
            {
                len += piece.len() as u64;
                pieces.push(piece);
            }
        }
        Ok((pieces, Some(chunk.hash)))
    }
}

impl Drop for ChunkDownloader {
    fn drop(&mut self) {
        if let Some(share) = &self.share {
            share.finish();
        }
    }
}

impl Pause {
    /// Reads from a source unless it has failed recently. A missing chunk is no such failure.
    async fn run<T>(
        &self,
        source: &str,
        read: impl Future<Output = Result<T, Status>>,
    ) -> Option<T> {
        if self.is_active() {
            return None;
        }
        let result = read.await;
        if let Err(status) = &result
            && status.code() != Code::NotFound
        {
            if !self.is_active() {
                tracing::warn!(source, cause = status.message(), "cannot read a chunk of an input");
            }
            self.0.set(Some(Instant::now() + FAILED_SOURCE_PAUSE));
        }
        result.ok()
    }

    fn is_active(&self) -> bool {
        self.0.get().is_some_and(|end| Instant::now() < end)
    }
}

fn peer_address(node: &GangNode) -> Option<ContentSource> {
    let address = if node.agent_address.is_empty() { &node.address } else { &node.agent_address };
    Some(ContentSource {
        node_id: node.node_id.filter(|_| node.agent_port != 0)?.0,
        address: address.clone(),
        port: node.agent_port.into(),
        ..ContentSource::default()
    })
}

/// Returns the chunk's hash, or `None` if it has another length or hash than expected.
async fn write_if_intact(
    file: &FileDownload,
    range: &Range<u64>,
    (pieces, expected_hash): ReceivedChunk,
) -> io::Result<Option<Hash>> {
    let (local_file, range) = (Arc::clone(&file.local_file), range.clone());
    let write = move || {
        let hash = ContentHasher::hash_of_chunk(&pieces);
        let len: usize = pieces.iter().map(Bytes::len).sum();
        if len as u64 != range.end - range.start || expected_hash.is_some_and(|it| *it != hash) {
            tracing::warn!("a chunk of an input is damaged, and is read from another source");
            return Ok(None);
        }
        let mut offset = range.start;
        for piece in pieces {
            local_file.write_all_at(&piece, offset)?;
            offset += piece.len() as u64;
        }
        Ok(Some(hash))
    };
    spawn_blocking(write).await?
}

async fn with_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let result = timeout(PIECE_TIMEOUT, call).await;
    result.unwrap_or_else(|_| Err(Status::deadline_exceeded("it does not respond")))
}
