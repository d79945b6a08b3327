//! Reads an [`Item`] of stored data, such as job code, an output copy or a log replica, from one
//! coordinator, which may be this one. Coordinators of every release serve the calls that are used
//! here.

use super::{Item, ReplicationError};
use crate::bundles::{CopyLabel, EvacuatedCopy, EvacuationMetadata};
use crate::env::run_blocking;
use crate::limits::EVACUATED_LIST_BYTES_MAX;
use crate::log_replicas::StreamEnd;
use crate::member::LocalCoordinator;
use crate::peers::PeerError;
use bytes::{Bytes, BytesMut};
use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use yard_common::id::MemberId;
use yard_proto::internal::{ReadLogReplicaRequest, ReadOutputRequest};
use yard_proto::v1::LogStream;
use yard_runtime::archive::{Manifest, manifest_byte_range};

/// A piece of an item.
#[derive(Default)]
pub(crate) struct Chunk {
    /// Whether the coordinator has a copy.
    pub(crate) is_found: bool,
    /// The offset of `data`. For a log, it is greater than requested if the replica has a gap
    /// there.
    pub(crate) offset: u64,
    /// Empty if the item ends at this offset, or if the coordinator has no intact copy.
    pub(crate) data: Bytes,
    /// For code and outputs: the hash of the manifest, which is the file list.
    pub(crate) manifest_hash: Bytes,
    /// For a log, once all its bytes have been read: the stream's final size, if it is known.
    pub(crate) end: Option<StreamEnd>,
}

/// The address of a coordinator.
pub(super) fn coordinator_address(
    local: &LocalCoordinator,
    id: MemberId,
) -> Result<String, ReplicationError> {
    local.address_of(id).map(|entry| entry.address).ok_or(ReplicationError::Removed(id))
}

/// Reads one chunk of a log, or of the archive stream (see [`ArchiveReader`]) of code or of an
/// output. For other kinds of items, returns an empty chunk.
pub(crate) async fn read_chunk(
    local: &LocalCoordinator,
    from: MemberId,
    item: &Item,
    offset: u64,
) -> Result<Chunk, ReplicationError> {
    if from == local.id {
        return read_local_chunk(local, item, offset).await;
    }
    let address = coordinator_address(local, from)?;
    let peer_error = |error| ReplicationError::Peer(from, error);
    let mut request = ReadOutputRequest { offset, ..ReadOutputRequest::default() };
    match item {
        Item::Key(_) | Item::Attempt(..) => return Ok(Chunk::default()),
        Item::Code(owner, manifest_hash) => {
            request.code_owner_id = owner.0;
            request.code_manifest_hash = manifest_hash.to_vec().into();
        }
        Item::Output(label) => {
            request.job_id = label.job.0;
            request.task_index = label.task;
            request.attempt = label.attempt.0;
            request.node_id = label.node.0;
            request.name.clone_from(&label.name);
            // If the copy is in the bucket, read only its stub. Other copies are read whole.
            request.reads_stub = true;
        }
        Item::Log(stream_id) => {
            let request = ReadLogReplicaRequest {
                job_id: stream_id.job.0,
                task_index: stream_id.task,
                attempt: stream_id.attempt.0,
                rank: stream_id.rank,
                stream: if stream_id.is_stderr { LogStream::Stderr } else { LogStream::Stdout }
                    .into(),
                offset,
            };
            let response =
                local.peers.read_log_replica(from, &address, request).await.map_err(peer_error)?;
            let end = StreamEnd {
                size: response.final_size,
                is_other_stream_empty: response.is_other_stream_empty,
            };
            // A size of 0 means that the end is not known.
            let end = Some(end).filter(|end| end.size > 0);
            let is_found = response.found;
            let offset = response.offset;
            let data = response.data;
            return Ok(Chunk { is_found, offset, data, manifest_hash: Bytes::new(), end });
        }
    }
    // This call reads code as well as outputs.
    let response = local.peers.pull_output(from, &address, request).await.map_err(peer_error)?;
    let is_found = !response.data.is_empty() || !response.manifest_hash.is_empty();
    Ok(Chunk {
        is_found,
        offset,
        data: response.data,
        manifest_hash: response.manifest_hash,
        end: None,
    })
}

async fn read_local_chunk(
    local: &LocalCoordinator,
    item: &Item,
    offset: u64,
) -> Result<Chunk, ReplicationError> {
    let archive = match item {
        Item::Key(_) | Item::Attempt(..) => None,
        Item::Code(owner, manifest_hash) => local
            .code_bundles
            .open_tree((*owner, *manifest_hash))
            .await?
            .map(|reader| (*manifest_hash, Arc::new(reader))),
        Item::Output(label) => local.output_copies.open_bundle_of_copy(label.clone()).await?,
        Item::Log(stream) => {
            let piece = local.log_replicas.read(*stream, offset).await;
            let is_found = piece.is_some();
            let (offset, data) = piece.unwrap_or_default();
            let end =
                if data.is_empty() { local.log_replicas.stream_end(*stream).await } else { None };
            return Ok(Chunk { is_found, offset, data, manifest_hash: Bytes::new(), end });
        }
    };
    let Some((manifest_hash, reader)) = archive else { return Ok(Chunk::default()) };
    let data = reader.read_piece(&*local.env, offset).await?;
    Ok(Chunk {
        is_found: true,
        offset,
        data,
        manifest_hash: manifest_hash.to_vec().into(),
        end: None,
    })
}

/// Reads the *archive stream* of code or an output from a coordinator: the manifest, followed by
/// the contents of the files.
pub(super) struct ArchiveReader<'a> {
    local_coordinator: &'a LocalCoordinator,
    from: MemberId,
    item: &'a Item,
    /// The last chunk that was read. It often contains the next small file too.
    buffered_chunk: Chunk,
}

/// The parsed header of an archive stream.
pub(super) struct ArchiveHeader {
    /// The encoded manifest.
    pub(super) manifest_bytes: Bytes,
    pub(super) manifest: Manifest,
    /// The offset in the stream at which the contents begin.
    pub(super) data_offset: u64,
}

impl<'a> ArchiveReader<'a> {
    pub(super) fn new(
        local: &'a LocalCoordinator,
        from: MemberId,
        item: &'a Item,
    ) -> ArchiveReader<'a> {
        ArchiveReader { local_coordinator: local, from, item, buffered_chunk: Chunk::default() }
    }

    /// Reads the manifest, and checks its hash.
    pub(super) async fn read_header(&mut self) -> Result<ArchiveHeader, ReplicationError> {
        let from = self.from;
        let mut bytes = BytesMut::new();
        let range = loop {
            // Evacuated copies have the largest manifests, so their limit covers every kind of
            // item.
            let range = manifest_byte_range(&bytes, EVACUATED_LIST_BYTES_MAX);
            match range.map_err(|_| ReplicationError::NoCopy(from))? {
                Some(range) if range.end <= bytes.len() => break range,
                Some(_) | None => {}
            }
            let data = self.read_start_of_range(bytes.len() as u64..u64::MAX).await?;
            bytes.extend_from_slice(&data);
        };
        let data_offset = range.end as u64;
        let manifest_bytes = bytes.freeze().slice(range);
        let bytes_to_parse = manifest_bytes.clone();
        let expected_hash = self.buffered_chunk.manifest_hash.clone();
        let parse = move || {
            let is_intact = Manifest::hash_of(&bytes_to_parse)[..] == expected_hash[..];
            let manifest = Manifest::from_bytes(&bytes_to_parse).ok().filter(|_| is_intact);
            Ok::<_, io::Error>(manifest)
        };
        let manifest = run_blocking(&*self.local_coordinator.env, parse).await?;
        let manifest = manifest.ok_or(ReplicationError::NoCopy(from))?;
        Ok(ArchiveHeader { manifest_bytes, manifest, data_offset })
    }

    /// Reads the next bytes of `ranges`, and removes them from it; `None` at the end.
    pub(super) async fn read_next(
        &mut self,
        ranges: &mut VecDeque<Range<u64>>,
    ) -> Result<Option<Bytes>, ReplicationError> {
        while ranges.pop_front_if(|range| range.is_empty()).is_some() {}
        let Some(range) = ranges.front_mut() else { return Ok(None) };
        let data = self.read_start_of_range(range.clone()).await?;
        range.start += data.len() as u64;
        Ok(Some(data))
    }

    /// Reads the first bytes of a range: at least one, and at most one chunk.
    async fn read_start_of_range(&mut self, range: Range<u64>) -> Result<Bytes, ReplicationError> {
        let buffered_range = self.buffered_chunk.offset
            ..self.buffered_chunk.offset + self.buffered_chunk.data.len() as u64;
        if !buffered_range.contains(&range.start) {
            self.buffered_chunk =
                read_chunk(self.local_coordinator, self.from, self.item, range.start).await?;
        }
        let Chunk { offset, data, .. } = &self.buffered_chunk;
        if data.is_empty() {
            return Err(ReplicationError::NoCopy(self.from));
        }
        let end = (range.end - offset).min(data.len() as u64);
        Ok(data.slice((range.start - offset) as usize..end as usize))
    }
}

pub(super) fn join_adjacent(ranges: Vec<Range<u64>>) -> VecDeque<Range<u64>> {
    let mut joined: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        match joined.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            Some(_) | None => joined.push(range),
        }
    }
    joined.into()
}

/// Fetches and caches the retention records of evacuated copies, which protect those copies from
/// eviction. Inventories omit these records, because they can be large.
///
/// A copy is identified by its *label*, a [`CopyLabel`]. A coordinator lists its records in pages,
/// sorted by label. If lookups are made in that order, each page is fetched only once.
#[derive(Default)]
pub(crate) struct RetentionCache {
    /// The last page that was fetched from each coordinator.
    pages: BTreeMap<MemberId, Vec<EvacuatedCopy>>,
}

impl RetentionCache {
    /// The retention record of a coordinator's copy; `None` if it has no evacuated copy with this
    /// label.
    pub(crate) async fn get_or_fetch(
        &mut self,
        local: &LocalCoordinator,
        from: MemberId,
        label: &CopyLabel,
    ) -> Result<Option<EvacuationMetadata>, ReplicationError> {
        // No output has an empty name, so this cursor sorts just before all labels of the same
        // attempt and node.
        let mut cursor = CopyLabel { name: String::new(), ..label.clone() };
        let page = self.pages.entry(from).or_default();
        loop {
            if let Ok(position) = page.binary_search_by(|copy| copy.label.cmp(label)) {
                return Ok(Some(page[position].retention.clone()));
            }
            if cursor >= *label {
                return Ok(None);
            }
            *page = fetch_evacuated_page(local, from, Some(cursor.clone())).await?;
            match page.last() {
                Some(last) if last.label > cursor => cursor = last.label.clone(),
                Some(_) | None => return Ok(None),
            }
        }
    }
}

/// Fetches the page of a coordinator's evacuated copies that follows `after_label`. An empty page
/// marks the end.
pub(crate) async fn fetch_evacuated_page(
    local: &LocalCoordinator,
    from: MemberId,
    after_label: Option<CopyLabel>,
) -> Result<Vec<EvacuatedCopy>, ReplicationError> {
    if from == local.id {
        return Ok(local.output_copies.list_evacuated(after_label).await?);
    }
    let evacuated_page_cursor = minicbor::to_vec(after_label).map_err(io::Error::other)?.into();
    // With this cursor, the call lists evacuated copies instead of reading an output.
    let request = ReadOutputRequest { evacuated_page_cursor, ..ReadOutputRequest::default() };
    let response = local.peers.pull_output(from, &coordinator_address(local, from)?, request).await;
    let page = response.and_then(|response| {
        minicbor::decode::<Vec<EvacuatedCopy>>(&response.data)
            .map_err(|_| PeerError::UnknownResponse)
    });
    page.map_err(|error| ReplicationError::Peer(from, error))
}
