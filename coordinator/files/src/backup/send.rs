//! Writes items (code bundles, output copies and log replicas) into a backup. Each item is fetched
//! from a coordinator whose copy is intact.
//!
//! A bundle is read as an *archive stream*: its file list (an encoded `Manifest`), followed by the
//! contents of its files. The backup file consists of checksummed *parts* (see `frame`), which are
//! unrelated to the parts of a checkpoint.

use super::frame::{PartKind, Writer};
use super::item::{BackedUpLogReplica, BundleHeader, ContentVerifier, ItemKey};
use super::losses::DataKind;
use super::summary::BackupSummary;
use crate::bundles::EvacuationMetadata;
use crate::limits::{
    BACKUP_MANIFEST_BYTES_MAX, BUNDLE_READ_BYTES_MAX, LOG_REPLICA_HEAD_BYTES,
    LOG_REPLICA_TAIL_BYTES,
};
use crate::log_replicas::{Replica, StreamEnd};
use bytes::{Buf, Bytes};
use std::collections::HashSet;
use std::io;
use yard_common::id::{JobId, MemberId, PrincipalId};
use yard_runtime::archive::{ContentId, Manifest, manifest_byte_range};
use yard_runtime::digest::Hash;

/// The most bytes that are read from one log replica. A limit is needed, because the replica of a
/// running rank grows while it is read.
const FETCHED_REPLICA_BYTES_MAX: usize =
    2 * (LOG_REPLICA_HEAD_BYTES + LOG_REPLICA_TAIL_BYTES) as usize;

/// An item to include in a backup.
#[derive(Clone, Debug)]
pub struct PlannedItem {
    /// Identifies the item.
    pub key: ItemKey,
    /// The item's owner. Unused for log replicas.
    pub owner: PrincipalId,
    /// Present for an evacuated copy, which must not be evicted.
    pub retention: Option<EvacuationMetadata>,
    /// The jobs that are affected if the item is missing.
    pub jobs: Vec<JobId>,
    /// The coordinators that have the item, in the order in which they are tried.
    pub sources: Vec<MemberId>,
    /// False if the coordinators may evict the item at any time, so that its absence is not a
    /// failure.
    pub is_required: bool,
}

/// Why a coordinator did not deliver an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FetchError {
    /// The coordinator does not have the item.
    Absent,
    /// The coordinator's copy is damaged.
    Damaged,
    /// The coordinator does not respond.
    Unreachable,
    /// The backup was cancelled.
    Cancelled,
}

/// A chunk of an item.
#[derive(Clone, Debug)]
pub struct FetchedChunk {
    /// The offset of the data. If the request pointed into a range that a log replica lacks, this
    /// is the offset of the first byte after that range.
    pub offset: u64,
    /// The chunk's bytes. Empty at the end of the item.
    pub data: Bytes,
    /// For a log whose bytes have all been read: the end of the stream, if it is known.
    pub end: Option<StreamEnd>,
}

/// A callback that reads a chunk of an item from a coordinator, at an offset. Code and output
/// copies are read as archive streams, and log replicas as raw logs. The call blocks.
pub type FetchFn<'a> = dyn FnMut(&ItemKey, MemberId, u64) -> Result<FetchedChunk, FetchError> + 'a;

/// Writes items, and records the outcome of each.
pub(super) struct ItemWriter<'a> {
    fetch: &'a mut FetchFn<'a>,
    /// The code files that are already in the backup, by owner and hash.
    written_code_files: HashSet<(PrincipalId, Hash)>,
    /// The outcomes so far.
    pub(super) summary: BackupSummary,
}

/// The result of copying an item from one coordinator. After an inner error, another coordinator
/// can be tried. An outer error fails the backup.
type CopyResult = io::Result<Result<(), FetchError>>;

/// The result of writing an item. An inner error means that the item is missing from the backup,
/// and has the error of each coordinator that was tried. An outer error fails the backup.
type WriteResult = io::Result<Result<(), Vec<(MemberId, FetchError)>>>;

impl<'a> ItemWriter<'a> {
    /// Creates a writer that adds its outcomes to `summary`.
    pub(super) fn new(fetch: &'a mut FetchFn<'a>, summary: BackupSummary) -> ItemWriter<'a> {
        ItemWriter { fetch, written_code_files: HashSet::new(), summary }
    }

    /// Writes an item, or records it as missing.
    ///
    /// # Errors
    /// The errors of `writer`, and `BrokenPipe` if the backup was cancelled.
    pub(super) fn write_item(
        &mut self,
        writer: &mut Writer<'_>,
        item: &PlannedItem,
    ) -> io::Result<()> {
        let write_result = match &item.key {
            ItemKey::Log(_, stream) => self.write_log(writer, item, stream)?,
            ItemKey::Code(..) | ItemKey::Copy(_) => self.write_bundle(writer, item)?,
        };
        let Err(failures) = write_result else {
            self.summary.items.insert(item.key.clone());
            return Ok(());
        };
        if failures.iter().any(|(_, error)| *error == FetchError::Cancelled) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let kind = item.key.data_kind();
        let jobs = item.jobs.iter().copied();
        if !item.is_required && failures.iter().all(|(_, error)| *error == FetchError::Absent) {
            let event = if kind == DataKind::Checkpoints { "replaced" } else { "evicted" };
            let cause = format!("{event} or found damaged during the backup");
            self.summary.omitted.add(kind, &cause, jobs);
        } else {
            self.summary.unreadable.add(kind, &describe_failures(&failures), jobs);
            self.summary.unreadable_items.insert(item.key.clone());
        }
        Ok(())
    }

    /// Writes a code bundle or an output copy.
    fn write_bundle(&mut self, writer: &mut Writer<'_>, item: &PlannedItem) -> WriteResult {
        let mut failures = Vec::new();
        for source in &item.sources {
            match self.copy_bundle(writer, item, *source)? {
                Ok(()) => return Ok(Ok(())),
                Err(error) => failures.push((*source, error)),
            }
        }
        Ok(Err(failures))
    }

    /// Copies a bundle from one coordinator. The last bytes are written only after the last hash
    /// was checked, so a damaged bundle is never written completely.
    fn copy_bundle(
        &mut self,
        writer: &mut Writer<'_>,
        item: &PlannedItem,
        source: MemberId,
    ) -> CopyResult {
        let mut archive_reader = ArchiveReader {
            fetch: &mut *self.fetch,
            key: &item.key,
            source,
            offset: 0,
            buffered: Bytes::new(),
        };
        let (file_list, all_contents) = match archive_reader.read_file_list() {
            Ok(list_and_contents) => list_and_contents,
            Err(error) => return Ok(Err(error)),
        };
        let owner = item.owner;
        let is_code = matches!(item.key, ItemKey::Code(..));
        let is_new = |content: &ContentId| {
            !is_code || !self.written_code_files.contains(&(owner, content.sha256))
        };
        let file_list_id =
            ContentId { sha256: Manifest::hash_of(&file_list), len: file_list.len() as u64 };
        let contents: Vec<_> =
            [file_list_id].into_iter().chain(all_contents.iter().copied().filter(is_new)).collect();
        let label = if let ItemKey::Copy(label) = &item.key { Some(label.clone()) } else { None };
        let header = BundleHeader { owner, contents, label, retention: item.retention.clone() };
        // The first entry is the file list, which was checked when it was read.
        let mut verifier = ContentVerifier::new(&header.contents[1..]);
        // This call also writes a mark before the part. After damage, a reader can resume at the
        // next mark.
        writer.write_marked_part(PartKind::BundleHeader, &header)?;
        let mut write_data = |data: &[u8]| {
            data.chunks(BUNDLE_READ_BYTES_MAX)
                .try_for_each(|chunk| writer.write_part(PartKind::BundleData, chunk))
        };
        write_data(&file_list)?;
        // Collect data, so that many small files go into one part.
        let mut batch = Vec::new();
        for content in &all_contents {
            if !is_new(content) {
                archive_reader.skip(content.len);
                continue;
            }
            let end_offset = archive_reader.offset.saturating_add(content.len);
            while archive_reader.offset < end_offset {
                match archive_reader.read(end_offset - archive_reader.offset) {
                    Ok(data) if verifier.verify_next(&data) => batch.extend_from_slice(&data),
                    Ok(_) => return Ok(Err(FetchError::Damaged)),
                    Err(error) => return Ok(Err(error)),
                }
                if batch.len() >= BUNDLE_READ_BYTES_MAX {
                    write_data(&std::mem::take(&mut batch))?;
                }
            }
        }
        write_data(&batch)?;
        if is_code {
            self.written_code_files
                .extend(all_contents.iter().map(|content| (owner, content.sha256)));
        }
        Ok(Ok(()))
    }

    /// Writes a log replica. Replicas of one stream can differ in length, so the longest one is
    /// written.
    fn write_log(
        &mut self,
        writer: &mut Writer<'_>,
        item: &PlannedItem,
        stream: &str,
    ) -> WriteResult {
        let mut failures = Vec::new();
        let mut replicas = Vec::new();
        for source in &item.sources {
            match self.read_log(&item.key, *source) {
                Ok(replica) => replicas.push(replica),
                Err(error) => failures.push((*source, error)),
            }
        }
        let completeness = |Replica { pieces, end }: &Replica| {
            let end_offset =
                pieces.last().map(|(offset, data)| offset.saturating_add(data.len() as u64));
            let stored_bytes: usize = pieces.iter().map(|(_, data)| data.len()).sum();
            (end_offset, stored_bytes, end.is_some())
        };
        let Some(Replica { pieces, end }) = replicas.into_iter().max_by_key(completeness) else {
            return Ok(Err(failures));
        };
        let pieces =
            pieces.into_iter().map(|(offset, data)| (offset, data.to_vec().into())).collect();
        writer.write_marked_part(
            PartKind::Log,
            &BackedUpLogReplica { stream: stream.into(), pieces, end },
        )?;
        Ok(Ok(()))
    }

    fn read_log(&mut self, key: &ItemKey, source: MemberId) -> Result<Replica, FetchError> {
        let mut replica = Replica::default();
        let mut next_offset = 0;
        let mut total_bytes = 0;
        while total_bytes < FETCHED_REPLICA_BYTES_MAX {
            let FetchedChunk { offset, data, end } = (self.fetch)(key, source, next_offset)?;
            if data.is_empty() {
                replica.end = end;
                break;
            }
            next_offset = offset.saturating_add(data.len() as u64);
            total_bytes += data.len();
            replica.pieces.push((offset, data));
        }
        Ok(replica)
    }
}

fn describe_failures(failures: &[(MemberId, FetchError)]) -> String {
    let describe = |(id, error): &(MemberId, FetchError)| match error {
        FetchError::Absent => None,
        FetchError::Damaged => Some(format!("damaged on coordinator {id}")),
        FetchError::Unreachable | FetchError::Cancelled => {
            Some(format!("coordinator {id} does not respond"))
        }
    };
    let causes: Vec<String> = failures.iter().filter_map(describe).collect();
    if causes.is_empty() {
        "no reachable coordinator has an intact copy".into()
    } else {
        causes.join(", ")
    }
}

/// Reads the archive stream of an item from one coordinator.
struct ArchiveReader<'a, 'b> {
    fetch: &'a mut FetchFn<'b>,
    key: &'a ItemKey,
    source: MemberId,
    offset: u64,
    /// Bytes that were already fetched, starting at `offset`.
    buffered: Bytes,
}

impl ArchiveReader<'_, '_> {
    /// Reads the encoded file list, and returns it with the hash and the length of each file.
    fn read_file_list(&mut self) -> Result<(Vec<u8>, Vec<ContentId>), FetchError> {
        let mut prefix = Vec::new();
        let list_range = loop {
            match manifest_byte_range(&prefix, BACKUP_MANIFEST_BYTES_MAX)
                .map_err(|_| FetchError::Damaged)?
            {
                Some(list_range) if list_range.end <= prefix.len() => break list_range,
                Some(list_range) => {
                    prefix.extend(self.read((list_range.end - prefix.len()) as u64)?)
                }
                None => prefix.extend(self.read(1)?),
            }
        };
        let file_list = prefix.split_off(list_range.start);
        let list_hash = || Manifest::hash_of(&file_list);
        if matches!(self.key, ItemKey::Code(_, key_hash) if *key_hash != list_hash()) {
            return Err(FetchError::Damaged);
        }
        let contents =
            Manifest::from_bytes(&file_list).map_err(|_| FetchError::Damaged)?.contents();
        Ok((file_list, contents))
    }

    /// Reads at least one byte, and at most `len_max`.
    fn read(&mut self, len_max: u64) -> Result<Bytes, FetchError> {
        if self.buffered.is_empty() {
            self.buffered = match (self.fetch)(self.key, self.source, self.offset) {
                Ok(FetchedChunk { data, .. }) if !data.is_empty() => data,
                Ok(_) => return Err(FetchError::Damaged),
                Err(error) => return Err(error),
            };
        }
        let len = usize::try_from(len_max).unwrap_or(usize::MAX).min(self.buffered.len());
        self.offset += len as u64;
        Ok(self.buffered.split_to(len))
    }

    fn skip(&mut self, len: u64) {
        self.offset = self.offset.saturating_add(len);
        self.buffered.advance(usize::try_from(len).unwrap_or(usize::MAX).min(self.buffered.len()));
    }
}
