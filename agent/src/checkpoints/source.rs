//! Reads the archive of a managed checkpoint's part from any place that has a copy: this node,
//! another node, the bucket, or a coordinator.

use super::download::stream_from_bucket;
use super::{NodeCheckpoints, report_part_event, to_cause};
use crate::cluster::{Cluster, link};
use crate::peers::{self, FetchError};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Status};
use yard_common::id::MemberId;
use yard_convert::wire::Payload;
use yard_core::checkpoints::{Holder, PartEvent, PartLocation};
use yard_proto::internal::{ContentPiece, ContentSource, ReadCheckpointPartRequest};

/// How long a source may take to respond, or to send the next piece.
const PIECE_TIMEOUT: Duration = Duration::from_secs(20);
/// How many times a stream that has delivered data is opened again after an interruption.
const REOPEN_COUNT_MAX: u32 = 5;

/// One place that should have the archive.
#[derive(Clone, Debug)]
enum Source {
    ThisNode,
    Peer(Holder),
    /// The cluster's bucket, in which the archive has this size.
    Bucket(u64),
    /// A coordinator, with its address.
    Coordinator(MemberId, String),
}

/// Why a source did not deliver the archive.
#[derive(Debug)]
pub(crate) enum SourceError {
    /// The source has no intact copy.
    Lost(String),
    /// The source may deliver the archive later.
    Unavailable(String),
}

/// Reads one archive. It tries each source in turn, and reports the copies that are lost.
///
/// Each source is read from the start, so that damage can be attributed to it.
pub(crate) struct PartReader<'a> {
    cluster: &'a Cluster,
    checkpoints: &'a NodeCheckpoints,
    location: &'a PartLocation,
    /// The sources that have not failed yet. The first one is the current source.
    sources: VecDeque<Source>,
    pieces: Option<BoxStream<'static, Result<ContentPiece, Status>>>,
    offset: u64,
    reopen_count: u32,
    /// The number of coordinators that may still have the durable copy.
    remaining_coordinator_count: usize,
    /// Why each earlier source failed.
    failures: Vec<String>,
}

impl<'a> PartReader<'a> {
    /// A reader that tries this node's own copy, then other nodes, then durable storage.
    pub(crate) fn new(
        cluster: &'a Cluster,
        checkpoints: &'a NodeCheckpoints,
        location: &'a PartLocation,
    ) -> PartReader<'a> {
        let is_this_node = |holder: &Holder| *holder.name == cluster.node_name;
        let mut sources = VecDeque::new();
        if checkpoints.store.open(&location.hash.0).is_ok()
            || location.holders.iter().any(is_this_node)
        {
            sources.push_back(Source::ThisNode);
        }
        // `holders` lists the node that captured the part before the replicas. Try the replicas
        // first, since their nodes are rarely busy with a capture.
        let peers = location.holders.iter().rev().filter(|holder| !is_this_node(holder));
        let is_listening = |holder: &&Holder| holder.port != 0;
        sources.extend(peers.filter(is_listening).cloned().map(Source::Peer));
        sources.extend(location.is_in_bucket.then_some(Source::Bucket(location.size_bytes)));
        let mut coordinators = cluster.roster_store.subscribe().borrow().members.clone();
        if !location.is_durable {
            coordinators.clear();
        }
        let remaining_coordinator_count = coordinators.len();
        // Start at a random coordinator, so that the nodes of a gang do not all read from one.
        coordinators.rotate_left(rand::random_range(0..remaining_coordinator_count.max(1)));
        sources
            .extend(coordinators.into_iter().map(|(id, address)| Source::Coordinator(id, address)));
        PartReader {
            cluster,
            checkpoints,
            location,
            sources,
            pieces: None,
            offset: 0,
            reopen_count: 0,
            remaining_coordinator_count,
            failures: Vec::new(),
        }
    }

    /// Checks that a source remains. Otherwise the error lists why each source failed.
    pub(crate) fn check_has_source(&self) -> Result<(), String> {
        match self.sources.front() {
            Some(_) => Ok(()),
            None if self.failures.is_empty() => Err("no copy is reachable".into()),
            None => Err(self.failures.join("; ")),
        }
    }

    /// The next piece from the current source; `None` at the end of the archive.
    pub(crate) async fn next_piece(&mut self) -> Result<Option<Bytes>, SourceError> {
        while self.offset < self.location.size_bytes {
            let piece = timeout(PIECE_TIMEOUT, self.receive()).await;
            match piece.unwrap_or_else(|_| Err(Status::deadline_exceeded("it does not respond"))) {
                Ok(data) => {
                    self.offset += data.len() as u64;
                    return Ok(Some(data));
                }
                Err(status) if status.code() == Code::NotFound => {
                    return Err(SourceError::Lost(status.message().into()));
                }
                Err(_) if self.offset > 0 && self.reopen_count < REOPEN_COUNT_MAX => {
                    self.reopen_count += 1;
                    self.pieces = None;
                }
                Err(status) => return Err(SourceError::Unavailable(status.message().into())),
            }
        }
        Ok(None)
    }

    /// Skips the current source, so that the next piece is the first one of the next source. If
    /// `error` is `Lost`, also reports the loss of that source's copy.
    pub(crate) async fn skip_source(&mut self, error: SourceError) {
        if let Some(event) = self.skip_source_without_reporting(error) {
            report_part_event(self.cluster, self.location.id, event).await;
        }
    }

    /// Like [`Self::skip_source`], but returns the event instead of reporting it.
    pub(crate) fn skip_source_without_reporting(
        &mut self,
        error: SourceError,
    ) -> Option<PartEvent> {
        self.pieces = None;
        self.offset = 0;
        self.reopen_count = 0;
        let source = self.sources.pop_front()?;
        let (SourceError::Lost(cause) | SourceError::Unavailable(cause)) = &error;
        let cause = match &source {
            Source::ThisNode => format!("node {}: {cause}", self.cluster.node_name),
            Source::Peer(holder) => format!("node {}: {cause}", holder.name),
            Source::Bucket(_) => format!("direct download: {cause}"),
            Source::Coordinator(id, _) => format!("coordinator {id}: {cause}"),
        };
        tracing::warn!(task = %self.location.id.task, cause, "cannot read a copy of a checkpoint");
        let event = match error {
            SourceError::Lost(_) => self.on_copy_lost(&source, &cause),
            SourceError::Unavailable(_) => None,
        };
        self.failures.push(cause);
        event
    }

    /// Handles the loss of a source's copy, and returns the event to report, if any.
    fn on_copy_lost(&mut self, source: &Source, cause: &str) -> Option<PartEvent> {
        let holder = match source {
            Source::ThisNode => {
                self.checkpoints.store.discard(&self.location.hash.0);
                let mut holders = self.location.holders.iter();
                let holder = holders.find(|holder| *holder.name == self.cluster.node_name)?;
                Some(holder.node)
            }
            Source::Peer(holder) => Some(holder.node),
            // The coordinators read the same object next, and determine whether it is lost.
            Source::Bucket(_) => return None,
            Source::Coordinator(..) => {
                self.remaining_coordinator_count -= 1;
                if self.remaining_coordinator_count > 0 {
                    return None;
                }
                // No coordinator has the archive, so the lost copy is the durable one.
                None
            }
        };
        Some(PartEvent::CopyLost { holder, cause: to_cause(cause) })
    }

    async fn receive(&mut self) -> Result<Bytes, Status> {
        let pieces = match self.pieces.take() {
            Some(pieces) => pieces,
            None => {
                open(self.cluster, self.checkpoints, self.request(), self.sources.front()).await?
            }
        };
        let piece = self.pieces.insert(pieces).next().await;
        Ok(piece.ok_or_else(|| Status::not_found("its copy is truncated"))??.data)
    }

    fn request(&self) -> ReadCheckpointPartRequest {
        ReadCheckpointPartRequest {
            part: self.location.id.to_payload().expect("an id is small"),
            manifest_hash: self.location.hash.0.to_vec().into(),
            offset: self.offset,
        }
    }
}

async fn open(
    cluster: &Cluster,
    checkpoints: &NodeCheckpoints,
    request: ReadCheckpointPartRequest,
    source: Option<&Source>,
) -> Result<BoxStream<'static, Result<ContentPiece, Status>>, Status> {
    match source.ok_or_else(|| Status::unavailable("no copy is reachable"))? {
        Source::ThisNode => checkpoints.store.stream(&request),
        Source::Peer(holder) => {
            let peer = ContentSource {
                node_id: holder.node.0,
                address: holder.address.clone(),
                port: holder.port.into(),
                ..ContentSource::default()
            };
            match peers::fetch_checkpoint_part(&cluster.tls, &peer, request).await {
                Ok(pieces) => Ok(pieces.boxed()),
                Err(FetchError::NotFound(cause)) => Err(Status::not_found(cause)),
                Err(error) => Err(Status::unavailable(error.to_string())),
            }
        }
        Source::Bucket(size_bytes) => Ok(stream_from_bucket(cluster, request, *size_bytes)),
        Source::Coordinator(id, address) => {
            let relay = cluster.relay_address_for(address);
            let client = link::client_for_member(relay.as_deref(), *id, address, &cluster.tls);
            let mut client = client.map_err(|error| Status::unavailable(error.to_string()))?;
            Ok(client.read_checkpoint_part(request).await?.into_inner().boxed())
        }
    }
}
