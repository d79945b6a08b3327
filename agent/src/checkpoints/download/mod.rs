//! Downloads the archives of managed checkpoints, many chunks at a time (docs/adr/checkpoints.md).
//!
//! - `local` finds the chunks that this node has already.
//! - `sources` chooses where each other chunk comes from, and `connections` requests it.
//! - `writer` verifies and writes it.
//! - `replica` stores whole archives. `staging::checkpoint_files` restores their files.
//!
//! **Invariant.** A download succeeds only if each chunk in its destination was verified there, or
//! on its way there. A failure loses only the chunks that were in transit.

mod connections;
mod local;
mod replica;
mod sources;
mod writer;

pub(crate) use local::Index;
pub(crate) use replica::download_archives;
pub(crate) use writer::{ArchivedChunk, Destination, Progress};

use super::{NodeCheckpoints, report_part_event, to_cause};
use crate::cluster::Cluster;
use connections::{Connections, Response};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use local::LocalChunks;
use parking_lot::Mutex;
use sources::{Choice, Source, Sources, is_unavailable};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};
use tonic::Status;
use writer::ChunkWriter;
use yard_core::checkpoints::{Holder, PartEvent, PartId, PartLocation};

/// How many requests a download has in progress. EC2 limits a connection to a tenth of a fast link.
const CONCURRENT_REQUESTS: usize = 16;
/// The same for a download from the bucket, where one request gets less than 100 MB/s.
const CONCURRENT_BUCKET_REQUESTS: usize = 32;
/// How many threads verify and copy the chunks that this node has.
const LOCAL_THREADS: usize = 4;
/// How many bytes are passed to a blocking thread at a time.
const BATCH_BYTES: usize = 1 << 20;
/// How long a chunk waits for sources that have worked before. The caller may then continue with
/// newer locations.
const SOURCE_WAIT_MAX: Duration = Duration::from_secs(20);

/// Why a download has stopped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DownloadError {
    /// No copy of a chunk can be read now. The text says why each source has failed.
    #[error("{0}")]
    Unreadable(String),
    /// This node cannot write the data.
    #[error(transparent)]
    Local(#[from] io::Error),
}

/// The chunks that are still to be fetched. They are kept after a failure, for the next try.
#[derive(Default)]
pub(crate) struct Requests(VecDeque<(PartLocation, ChunkWriter)>);

/// Reads the archives of some parts from their current locations.
pub(crate) struct Download<'a> {
    cluster: &'a Cluster,
    checkpoints: &'a NodeCheckpoints,
    parts: &'a [PartLocation],
    sources: Mutex<BTreeMap<PartId, Sources>>,
    /// Why this node's own copy of a part could not be used.
    local_causes: Mutex<BTreeMap<PartId, String>>,
    connections: Connections,
}

impl<'a> Download<'a> {
    /// `relay_of` names the node that downloads a part for the others, if there is one.
    pub(crate) fn new(
        cluster: &'a Cluster,
        checkpoints: &'a NodeCheckpoints,
        parts: &'a [PartLocation],
        relay_of: impl Fn(&PartLocation) -> Option<Holder>,
    ) -> Download<'a> {
        let coordinators = cluster.roster_store.subscribe().borrow().members.clone();
        let is_reachable = |node: &Holder| node.port != 0 && *node.name != cluster.node_name;
        let sources_of = |part: &PartLocation| {
            let peers =
                part.holders.iter().filter(|it| is_reachable(it)).cloned().map(Source::Peer);
            let coordinators = coordinators.iter().filter(|_| part.is_durable);
            let sources = peers
                .chain(relay_of(part).filter(is_reachable).map(Source::Relay))
                .chain(part.is_in_bucket.then_some(Source::Bucket))
                .chain(coordinators.map(|(id, address)| Source::Coordinator(*id, address.clone())));
            (part.id, Sources::new(sources, rand::random()))
        };
        let sources = Mutex::new(parts.iter().map(sources_of).collect());
        let (local_causes, connections) = Default::default();
        Download { cluster, checkpoints, parts, sources, local_causes, connections }
    }

    /// Reads the manifest of each archive.
    pub(crate) async fn read_indexes(
        &self,
        archives: &[PartLocation],
    ) -> Result<Vec<Index>, DownloadError> {
        let reads: Vec<_> = archives.iter().map(|archive| self.read_index(archive)).collect();
        stream::iter(reads).buffered(CONCURRENT_REQUESTS).try_collect().await
    }

    /// Copies the chunks that this node has, and returns the requests for the others. Each item has
    /// an archive, some of its chunks in their order, and their destination.
    pub(crate) async fn plan(
        &self,
        items: Vec<(PartLocation, Vec<ArchivedChunk>, Arc<Destination>)>,
        progress: &Arc<Progress>,
    ) -> io::Result<Requests> {
        let chunks = items.iter().flat_map(|(_, chunks, _)| chunks);
        progress.total_bytes.store(chunks.map(|it| it.chunk.len).sum(), Ordering::Relaxed);
        progress.done_bytes.store(0, Ordering::Relaxed);
        let local = self.local_chunks().await?;
        let mut requests = Requests::default();
        for (archive, mut chunks, destination) in items {
            if destination.partial.is_resumed || !local.is_empty() {
                chunks = self.copy_local_chunks(&local, &chunks, &destination, progress).await?;
            }
            let writers = ChunkWriter::group(chunks, &destination, progress);
            requests.0.extend(writers.into_iter().map(|writer| (archive.clone(), writer)));
        }
        Ok(requests)
    }

    /// Fetches chunks until none is missing, or one has no source left.
    pub(crate) async fn fetch(&self, requests: &mut Requests) -> Result<(), DownloadError> {
        let needs_bucket = |part: &PartLocation| part.is_in_bucket && part.holders.is_empty();
        let worker_count = if self.parts.iter().any(needs_bucket) {
            CONCURRENT_BUCKET_REQUESTS
        } else {
            CONCURRENT_REQUESTS
        };
        let queue = Mutex::new(requests);
        let workers: Vec<_> = (0..worker_count).map(|_| self.work(&queue)).collect();
        let mut errors: Vec<_> =
            join_all(workers).await.into_iter().filter_map(Result::err).collect();
        // A local error has lost its request, so the caller must not continue.
        errors.sort_by_key(|error| matches!(error, DownloadError::Local(_)));
        errors.pop().map_or(Ok(()), Err)
    }

    async fn work(&self, queue: &Mutex<&mut Requests>) -> Result<(), DownloadError> {
        loop {
            let Some((archive, mut writer)) = queue.lock().0.pop_front() else { return Ok(()) };
            let _permit = self.checkpoints.download_permits.acquire().await;
            let mut waiting_since = Instant::now();
            while !writer.missing_range().is_empty() {
                let source = match self.next_source(&archive, waiting_since).await {
                    Ok(source) => source,
                    Err(error) => {
                        queue.lock().0.push_front((archive, writer));
                        return Err(error);
                    }
                };
                let (started_at, start) = (Instant::now(), writer.missing_range().start);
                let result;
                (writer, result) = self.receive(&source, &archive, writer).await?;
                writer.rewind();
                if writer.missing_range().start != start {
                    waiting_since = Instant::now();
                }
                self.record(&source, &archive, started_at, result.as_ref().err()).await;
            }
        }
    }

    /// Receives the missing range from one source. A response that breaks after it has delivered
    /// data is continued, since a file of an older archive is a single chunk of any size.
    async fn receive(
        &self,
        source: &Source,
        archive: &PartLocation,
        mut writer: ChunkWriter,
    ) -> io::Result<(ChunkWriter, Result<(), Status>)> {
        while let range = writer.missing_range()
            && !range.is_empty()
        {
            let request = (archive, range.clone());
            let mut response = match self.connections.request(self.cluster, source, request).await {
                Ok(response) => response,
                Err(failure) => return Ok((writer, Err(failure))),
            };
            let result;
            (writer, result) = write_response(&mut response, writer).await?;
            match result {
                Ok(()) => self.connections.release(source, response),
                Err(failure) if is_unavailable(&failure) && writer.missing_range() != range => {}
                Err(failure) => return Ok((writer, Err(failure))),
            }
        }
        Ok((writer, Ok(())))
    }

    async fn read_index(&self, archive: &PartLocation) -> Result<Index, DownloadError> {
        let (store, location) = (Arc::clone(&self.checkpoints.store), archive.clone());
        let read = move || store.open(&location.hash.0).map(|file| Index::read(&location, &file));
        match spawn_blocking(read).await.map_err(io::Error::from)? {
            Ok(Some(index)) => return Ok(index),
            Ok(None) => self.report_local_loss(archive, "its copy is damaged").await,
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.is_holder(archive) => {
                self.report_local_loss(archive, "it has no copy").await;
            }
            Err(_) => {}
        }
        let waiting_since = Instant::now();
        loop {
            let source = self.next_source(archive, waiting_since).await?;
            let started_at = Instant::now();
            let result = self.request_index(&source, archive).await;
            self.record(&source, archive, started_at, result.as_ref().err()).await;
            if let Ok(index) = result {
                return Ok(index);
            }
        }
    }

    async fn request_index(
        &self,
        source: &Source,
        archive: &PartLocation,
    ) -> Result<Index, Status> {
        let mut start = Vec::new();
        while let end = Index::needed_len(archive, &start)
            && (start.len() as u64) < end
        {
            let request = (archive, start.len() as u64..end);
            let mut response = self.connections.request(self.cluster, source, request).await?;
            while let Some(piece) = response.next_piece().await? {
                start.extend_from_slice(&piece);
            }
            self.connections.release(source, response);
        }
        Index::parse(archive, &start).ok_or_else(damaged)
    }

    async fn next_source(
        &self,
        archive: &PartLocation,
        waiting_since: Instant,
    ) -> Result<Source, DownloadError> {
        loop {
            let now = Instant::now();
            let choice =
                self.sources.lock().get_mut(&archive.id).map(|it| it.choose(&archive.hash.0, now));
            match choice {
                Some(Choice::Use(source)) => return Ok(source),
                Some(Choice::WaitUntil(at)) if now < waiting_since + SOURCE_WAIT_MAX => {
                    sleep_until(at).await;
                }
                Some(Choice::WaitUntil(_) | Choice::GiveUp) | None => break,
            }
        }
        let (sources, local_causes) = (self.sources.lock(), self.local_causes.lock());
        let local_cause = local_causes.get(&archive.id).map(String::as_str);
        let other_causes = sources.get(&archive.id).into_iter().flat_map(Sources::causes);
        let causes = local_cause.into_iter().chain(other_causes).collect::<Vec<_>>().join("; ");
        Err(DownloadError::Unreadable(if causes.is_empty() {
            "no copy is reachable".into()
        } else {
            causes
        }))
    }

    /// Records the result of a request, and reports a copy that it has shown to be lost.
    async fn record(
        &self,
        source: &Source,
        archive: &PartLocation,
        started_at: Instant,
        failure: Option<&Status>,
    ) {
        let event = self.sources.lock().get_mut(&archive.id).and_then(|sources| {
            let Some(failure) = failure else {
                sources.record_success(source);
                return None;
            };
            let hash = &archive.hash.0;
            let is_new_loss =
                sources.record_failure((source, hash), failure, (started_at, Instant::now()));
            let cause = source.describe(failure.message());
            let holder = match source {
                Source::Relay(_) => return None,
                Source::Peer(holder) => Some(Some(holder.node)),
                // The coordinators read the same object next, and determine whether it is lost.
                Source::Bucket => None,
                Source::Coordinator(..) => sources.have_coordinators_lost(hash).then_some(None),
            };
            tracing::warn!(task = %archive.id.task, cause, "cannot read a copy of a checkpoint");
            let holder = holder.filter(|_| is_new_loss)?;
            Some(PartEvent::CopyLost { holder, cause: to_cause(&cause) })
        });
        if let Some(event) = event {
            report_part_event(self.cluster, archive.id, event).await;
        }
    }

    /// The chunks in this node's archives of these parts, and of the task's other checkpoints.
    async fn local_chunks(&self) -> io::Result<Arc<LocalChunks>> {
        let mut parts = self.parts.to_vec();
        if let Some((work, first)) = self.checkpoints.work.borrow().as_ref().zip(self.parts.first())
        {
            let listed = work.archives.iter().map(|archive| &archive.location);
            parts.extend(listed.filter(|part| part.id.task == first.id.task).cloned());
        }
        let archives = parts.iter().flat_map(PartLocation::archives).collect();
        let store = Arc::clone(&self.checkpoints.store);
        Ok(spawn_blocking(move || LocalChunks::new(&store, archives)).await?)
    }

    /// Returns the chunks that are still missing.
    async fn copy_local_chunks(
        &self,
        local: &Arc<LocalChunks>,
        chunks: &[ArchivedChunk],
        destination: &Arc<Destination>,
        progress: &Progress,
    ) -> io::Result<Vec<ArchivedChunk>> {
        let is_small = |chunk: &ArchivedChunk| chunk.chunk.len < BATCH_BYTES as u64;
        let batches =
            chunks.chunk_by(|a, b| is_small(a) && is_small(b)).flat_map(|run| run.chunks(256));
        let copy = |batch: &[ArchivedChunk]| {
            let (local, batch, destination) =
                (Arc::clone(local), batch.to_vec(), Arc::clone(destination));
            async move { spawn_blocking(move || local.copy(&batch, &destination)).await? }
        };
        let copies: Vec<_> = batches.map(copy).collect();
        let mut searches = stream::iter(copies).buffered(LOCAL_THREADS);
        let (mut missing, mut damaged_archives) = (Vec::new(), BTreeMap::new());
        while let Some(search) = searches.try_next().await? {
            progress.done_bytes.fetch_add(search.found_bytes, Ordering::Relaxed);
            missing.extend(search.missing);
            damaged_archives.extend(search.damaged_archives.into_iter().map(|it| (it.hash, it)));
        }
        for archive in damaged_archives.values() {
            self.report_local_loss(archive, "its copy is damaged").await;
        }
        Ok(missing)
    }

    fn is_holder(&self, part: &PartLocation) -> bool {
        part.holders.iter().any(|holder| *holder.name == self.cluster.node_name)
    }

    async fn report_local_loss(&self, archive: &PartLocation, cause: &str) {
        let name = &self.cluster.node_name;
        self.local_causes.lock().insert(archive.id, format!("node {name}: {cause}"));
        if let Some(event) = self.checkpoints.discard_copy(name, archive, cause) {
            report_part_event(self.cluster, archive.id, event).await;
        }
    }
}

/// Writes a response, in batches. The inner error means that the source has failed.
async fn write_response(
    response: &mut Response,
    mut writer: ChunkWriter,
) -> io::Result<(ChunkWriter, Result<(), Status>)> {
    loop {
        let (mut batch, mut batch_bytes) = (Vec::new(), 0);
        let end = loop {
            match response.next_piece().await {
                Ok(Some(piece)) => {
                    batch_bytes += piece.len();
                    batch.push(piece);
                }
                Ok(None) => break Some(Ok(())),
                Err(failure) => break Some(Err(failure)),
            }
            if batch_bytes >= BATCH_BYTES {
                break None;
            }
        };
        if !batch.is_empty() {
            let write = move || writer.write(&batch).map(|is_intact| (writer, is_intact));
            let is_intact;
            (writer, is_intact) = spawn_blocking(write).await??;
            if !is_intact {
                return Ok((writer, Err(damaged())));
            }
        }
        if let Some(result) = end {
            return Ok((writer, result));
        }
    }
}

fn damaged() -> Status {
    Status::not_found("its copy is damaged")
}
