//! The file format of a bundle, which stores all files of one upload. The bytes of one uploaded
//! file are called a *content*. The upload's file list counts as the first content.
//!
//! ```text
//!   0     the magic number and the time of last use, with a checksum; overwritten in place
//!   32    a damage mark, if the bundle is an output copy that was found damaged
//!   64    the data: the file list, then the other contents that were uploaded with it
//!   ...   a CRC-32 of each 64 KiB of the data, so that any range can be verified
//!   ...   the table of contents
//!   ...   the trailer: the table's length and checksum, and the magic number
//! ```
//!
//! Bundles that were written before format 13 of the coordinator's data directory have no block
//! checksums: their table follows the data.
//!
//! A bundle gets its final name once all of it is on the disk. Later updates of the time of last
//! use are not flushed, so a crash may lose the latest one.

use super::BundleError;
use crate::bucket::BucketObject;
use crate::env::{DirectoryHandle, File};
use crate::limits::{BUNDLE_UNFLUSHED_BYTES_MAX, EVACUATED_FILES_MAX, OUTPUT_LISTING_BYTES_MAX};
use minicbor::{Decode, Encode};
use std::io;
use std::sync::Arc;
use yard_common::id::TaskId;
use yard_common::id::{AttemptNumber, JobId, NodeId, PrincipalId, TaskIndex};
use yard_core::batch::BatchCopy;
use yard_core::checkpoints::{PartId, PartRecord, SharedArchiveId};
use yard_runtime::archive::{ContentHasher, ContentId};
use yard_runtime::digest::Hash;
use yard_runtime::digest::{from_hex, hex};

/// Stands for the job in the labels of named data. No job has this id.
pub const NAMED_DATA_JOB: JobId = JobId(u64::MAX);
/// The first and last bytes of every bundle. The last digits are the format version.
const MAGIC: u64 = u64::from_le_bytes(*b"ydpack01");
/// The size of the last-use record: the magic number, a time and a CRC-32.
const LAST_USE_RECORD_BYTES: usize = 20;
/// The file offset of the damage mark.
const DAMAGE_MARK_OFFSET: u64 = 32;
const DAMAGE_MARK: [u8; 8] = *b"damaged!";
/// The file offset at which the data begins.
pub(super) const DATA_OFFSET: u64 = 64;
/// Bytes of data that share a checksum.
pub(super) const BLOCK_BYTES: u64 = 64 << 10;
/// The size of a block's checksum.
pub(super) const CHECKSUM_BYTES: u64 = 4;
/// The size of the trailer.
const TRAILER_BYTES: usize = 16;
/// An upper bound on the size of one content's entry in the table.
pub(super) const TABLE_ENTRY_BYTES: u64 = 64;
/// The size of the largest valid table, that of an evacuated copy. It has an entry per file, and
/// the output listing. The space of 16 more entries covers the remaining fields of
/// [`TableOfContents`].
const TABLE_BYTES_MAX: usize =
    TABLE_ENTRY_BYTES as usize * (EVACUATED_FILES_MAX + 16) + OUTPUT_LISTING_BYTES_MAX;

/// The table of contents of a bundle.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct TableOfContents {
    /// The user who owns the bundle.
    #[n(0)]
    pub(super) owner: PrincipalId,
    /// The hash and length of each content, in storage order. An upload's file list comes first.
    #[n(1)]
    pub(super) contents: Vec<ContentId>,
    /// Identifies the copy that the bundle holds. `None` for job code and for a segment.
    #[n(2)]
    pub(super) label: Option<CopyLabel>,
    /// Present if the bundle is an evacuated copy.
    #[n(3)]
    pub(super) retention: Option<EvacuationMetadata>,
    /// For a copy whose only content is its file list: the id and the length of each segment of its
    /// data. Each of those is a bundle without a label.
    #[n(4)]
    pub(super) segments: Option<Vec<ContentId>>,
}

/// The metadata of an *evacuated* copy. That is every copy, except the small outputs that 0.26.0
/// and earlier versions have stored.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct EvacuationMetadata {
    /// When the copy expires, in milliseconds since 1970; `u64::MAX` for never.
    #[n(0)]
    pub expires_wall_ms: u64,
    /// The agent's fingerprint of the files, which identifies this version of them.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub version: Hash,
    /// For evacuated logs: the names and sizes of the attempt's outputs, as an encoded
    /// `OutputListing`. For a part of a checkpoint: its encoded [`PartRecord`], which is in this
    /// field so that earlier versions preserve it. Empty for any other copy.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub output_listing: Vec<u8>,
    /// Present if the bundle is only a stub, and the copy's data is in the cluster's bucket.
    #[n(3)]
    pub object: Option<BucketObject>,
    /// For an output: the lowest rank on its node. It orders the nodes of an attempt that has left
    /// the attempt history.
    #[n(4)]
    pub first_rank: Option<u32>,
}

/// Identifies a copy. A copy covers one attempt on one node. It holds either one output, or the
/// evacuated logs, or one part of a managed checkpoint. Batch scoring data is the exception: see
/// [`CopyLabel::of_batch_copy`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct CopyLabel {
    /// The job.
    #[n(0)]
    pub job: JobId,
    /// The task of the job.
    #[n(1)]
    pub task: TaskIndex,
    /// The attempt of the task.
    #[n(2)]
    pub attempt: AttemptNumber,
    /// The node that wrote the files.
    #[n(3)]
    pub node: NodeId,
    /// The name of the output, of the checkpoint part, or of the batch scoring data. For logs, the
    /// name is `EVACUATED_LOGS_OUTPUT_NAME`.
    #[n(4)]
    pub name: String,
}

/// An evacuated copy, as one coordinator describes it to another.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct EvacuatedCopy {
    /// Identifies the copy.
    #[n(0)]
    pub label: CopyLabel,
    /// The owner of the job.
    #[n(1)]
    pub owner: PrincipalId,
    /// The copy's version and time of expiry.
    #[n(2)]
    pub retention: EvacuationMetadata,
}

/// A range of bytes in a bundle file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ByteRange {
    pub(super) offset: u64,
    pub(super) len: u64,
}

impl EvacuationMetadata {
    /// The metadata of a copy that does not expire.
    #[must_use]
    pub fn permanent(version: Hash) -> EvacuationMetadata {
        EvacuationMetadata {
            expires_wall_ms: u64::MAX,
            version,
            output_listing: Vec::new(),
            object: None,
            first_rank: None,
        }
    }

    /// Stores the record of the checkpoint part that the copy holds.
    pub fn set_part_record(&mut self, record: &PartRecord) {
        self.output_listing = minicbor::to_vec(record).expect("writing to a vector cannot fail");
    }
}

impl EvacuatedCopy {
    /// The record of the checkpoint part that the copy holds. `None` for any other copy, and for
    /// one that a version before 0.21.0 has stored.
    #[must_use]
    pub fn part_record(&self) -> Option<PartRecord> {
        let id = self.label.checkpoint_part()?;
        let record: PartRecord = minicbor::decode(&self.retention.output_listing).ok()?;
        (record.id == id).then_some(record)
    }

    /// The labels of the shared archives that the copy's part needs.
    #[must_use]
    pub fn shared_labels(&self) -> Vec<CopyLabel> {
        let Some(PartRecord { id, archive, .. }) = self.part_record() else { return Vec::new() };
        archive.shared_ids(id.task).map(CopyLabel::of_shared_archive).collect()
    }
}

impl CopyLabel {
    /// The label under which a part of a managed checkpoint is stored. `origin` is the node that
    /// wrote the part.
    #[must_use]
    pub fn of_checkpoint_part(id: PartId, origin: NodeId) -> CopyLabel {
        let TaskId { job, index: task } = id.task;
        CopyLabel { job, task, attempt: id.attempt, node: origin, name: id.copy_name() }
    }

    /// The part of a managed checkpoint that the copy holds; `None` for any other copy.
    #[must_use]
    pub fn checkpoint_part(&self) -> Option<PartId> {
        PartId::from_copy_name(TaskId { job: self.job, index: self.task }, self.attempt, &self.name)
    }

    /// The label under which a shared archive is stored. It names no attempt or node, since the
    /// snapshots of any may refer to the archive.
    #[must_use]
    pub fn of_shared_archive(id: SharedArchiveId) -> CopyLabel {
        let TaskId { job, index: task } = id.task;
        CopyLabel { job, task, attempt: AttemptNumber(0), node: NodeId(0), name: id.copy_name() }
    }

    /// The shared archive that the copy holds; `None` for any other copy.
    #[must_use]
    pub fn shared_archive(&self) -> Option<SharedArchiveId> {
        SharedArchiveId::from_copy_name(TaskId { job: self.job, index: self.task }, &self.name)
    }

    /// Whether the copy holds a part of a managed checkpoint, or a shared archive.
    #[must_use]
    pub fn is_of_checkpoint(&self) -> bool {
        self.checkpoint_part().is_some() || self.shared_archive().is_some()
    }

    /// The label of intermediate data of a batch scoring job. It names no task, attempt or node, so
    /// that any worker finds the copy, whichever worker stored it.
    #[must_use]
    pub fn of_batch_copy(job: JobId, name: String) -> CopyLabel {
        CopyLabel { job, task: 0, attempt: AttemptNumber(0), node: NodeId(0), name }
    }

    /// Whether the copy holds the item list or a finished batch of a batch scoring job.
    #[must_use]
    pub fn is_batch_copy(&self) -> bool {
        BatchCopy::from_name(&self.name).is_some()
    }

    /// The label of named data whose manifest has this hash. It is the same for all names and
    /// versions with those files.
    #[must_use]
    pub fn of_data(owner: PrincipalId, manifest_hash: &Hash) -> CopyLabel {
        let (attempt, node) = (AttemptNumber(0), NodeId(0));
        CopyLabel { job: NAMED_DATA_JOB, task: owner.0, attempt, node, name: hex(manifest_hash) }
    }

    /// Whether the copy holds named data.
    #[must_use]
    pub fn is_data(&self) -> bool {
        self.job == NAMED_DATA_JOB
    }

    /// The inverse of [`CopyLabel::of_data`]; `None` for any other copy.
    #[must_use]
    pub fn data(&self) -> Option<(PrincipalId, Hash)> {
        let manifest_hash = from_hex(&self.name).filter(|_| self.is_data())?;
        Some((PrincipalId(self.task), manifest_hash))
    }

    /// Whether the copy holds an output or named data, and not logs, a checkpoint or a batch.
    #[must_use]
    pub fn is_output(&self) -> bool {
        self.name != yard_proto::EVACUATED_LOGS_OUTPUT_NAME
            && !self.is_of_checkpoint()
            && !self.is_batch_copy()
    }
}

impl TableOfContents {
    /// The table of a bundle that is no copy.
    pub(super) fn new(owner: PrincipalId, contents: Vec<ContentId>) -> TableOfContents {
        TableOfContents { owner, contents, label: None, retention: None, segments: None }
    }

    /// The hash of each content, with its byte range in the file.
    pub(super) fn content_ranges(&self) -> impl Iterator<Item = (Hash, ByteRange)> {
        self.contents.iter().scan(DATA_OFFSET, |offset, content| {
            let range = ByteRange { offset: *offset, len: content.len };
            *offset = offset.saturating_add(content.len);
            Some((content.sha256, range))
        })
    }

    /// The total size of the contents.
    pub(super) fn data_bytes(&self) -> u64 {
        self.contents.iter().fold(0, |total: u64, content| total.saturating_add(content.len))
    }

    /// The size that counts against limits: an upper bound on the file's size without its block
    /// checksums.
    pub(super) fn charged_bytes(&self) -> u64 {
        let listing_bytes =
            self.retention.as_ref().map_or(0, |retention| retention.output_listing.len() as u64);
        let entry_count = self.contents.len() + self.segments.as_ref().map_or(0, Vec::len);
        let table_bytes = TABLE_ENTRY_BYTES * (entry_count as u64 + 1) + listing_bytes;
        self.data_bytes().saturating_add(DATA_OFFSET + table_bytes)
    }
}

/// Writes a bundle's time of last use.
pub(super) fn write_last_use(file: &dyn File, last_use_wall_ms: u64) -> io::Result<()> {
    let mut bytes = [MAGIC.to_le_bytes(), last_use_wall_ms.to_le_bytes()].concat();
    let checksum = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&checksum.to_le_bytes());
    file.write_at(0, &bytes)
}

/// Marks a bundle as damaged, and flushes it.
pub(super) fn mark_damaged(file: &dyn File) -> io::Result<()> {
    file.write_at(DAMAGE_MARK_OFFSET, &DAMAGE_MARK)?;
    file.sync()
}

/// The header and table of a bundle.
pub(super) struct Metadata {
    pub(super) table: TableOfContents,
    /// The time of last use; `None` if that record is damaged.
    pub(super) last_use_wall_ms: Option<u64>,
    pub(super) has_block_checksums: bool,
    pub(super) is_marked_damaged: bool,
}

/// Reads the table of a bundle and its time of last use. Returns `None` if the file is not a
/// bundle, or its table is damaged.
pub(super) fn read_table_and_last_use(
    file: &dyn File,
) -> io::Result<Option<(TableOfContents, Option<u64>)>> {
    Ok(read_metadata(file)?.map(|metadata| (metadata.table, metadata.last_use_wall_ms)))
}

/// Reads the header and the table of a bundle. Returns `None` if the file is not a bundle, or its
/// table is damaged.
pub(super) fn read_metadata(file: &dyn File) -> io::Result<Option<Metadata>> {
    let Some((table_offset, bytes)) = read_table_bytes(file)? else { return Ok(None) };
    let Ok(table) = minicbor::decode::<TableOfContents>(&bytes) else { return Ok(None) };
    let mut header = [0; DAMAGE_MARK_OFFSET as usize + DAMAGE_MARK.len()];
    file.read_at(0, &mut header)?;
    // The first two `u32` values are the magic number.
    let [_, _, time_low, time_high, checksum] = le_u32s(&header);
    let is_last_use_intact = crc32fast::hash(&header[..LAST_USE_RECORD_BYTES - 4]) == checksum;
    Ok(Some(Metadata {
        last_use_wall_ms: is_last_use_intact
            .then_some(u64::from(time_high) << 32 | u64::from(time_low)),
        has_block_checksums: table_offset > DATA_OFFSET.saturating_add(table.data_bytes()),
        is_marked_damaged: header.ends_with(&DAMAGE_MARK),
        table,
    }))
}

/// Reads the offset and the encoded bytes of the table. Returns `None` if the trailer is invalid,
/// or the bytes do not match their checksum.
pub(super) fn read_table_bytes(file: &dyn File) -> io::Result<Option<(u64, Vec<u8>)>> {
    let file_size = file.size()?;
    let mut trailer = [0; TRAILER_BYTES];
    let Some(trailer_offset) = file_size.checked_sub(TRAILER_BYTES as u64) else { return Ok(None) };
    if file.read_at(trailer_offset, &mut trailer)? < TRAILER_BYTES {
        return Ok(None);
    }
    let [table_len, checksum, _, _] = le_u32s(&trailer);
    let is_valid_trailer =
        trailer[8..] == MAGIC.to_le_bytes() && table_len as usize <= TABLE_BYTES_MAX;
    let Some(table_offset) =
        trailer_offset.checked_sub(table_len.into()).filter(|_| is_valid_trailer)
    else {
        return Ok(None);
    };
    let mut bytes = vec![0; table_len as usize];
    if file.read_at(table_offset, &mut bytes)? < bytes.len() || crc32fast::hash(&bytes) != checksum
    {
        return Ok(None);
    }
    Ok(Some((table_offset, bytes)))
}

/// Splits bytes into little-endian `u32` values.
fn le_u32s<const BYTES: usize, const COUNT: usize>(bytes: &[u8; BYTES]) -> [u32; COUNT] {
    let mut numbers = [0; COUNT];
    for (number, bytes) in numbers.iter_mut().zip(bytes.chunks_exact(4)) {
        *number = bytes.iter().rev().fold(0, |value, byte| value << 8 | u32::from(*byte));
    }
    numbers
}

/// Checks a stream of concatenated contents against their hashes.
#[derive(Default)]
pub(super) struct Verifier {
    /// The index of the current content.
    content_index: usize,
    /// The number of bytes of the current content that `hasher` has received.
    hashed_bytes: u64,
    hasher: ContentHasher,
}

impl Verifier {
    /// Hashes the next bytes of the stream.
    pub(super) fn update(
        &mut self,
        contents: &[ContentId],
        mut data: &[u8],
    ) -> Result<(), BundleError> {
        while !data.is_empty() {
            self.check_and_skip_completed(contents)?;
            let content = contents.get(self.content_index).ok_or(BundleError::LengthMismatch)?;
            let remaining_len =
                usize::try_from(content.len - self.hashed_bytes).unwrap_or(usize::MAX);
            let (part, rest) = data.split_at(remaining_len.min(data.len()));
            self.hasher.update(&content.sha256, part);
            self.hashed_bytes += part.len() as u64;
            data = rest;
        }
        Ok(())
    }

    /// Fails unless all contents were complete and intact.
    pub(super) fn finish(&mut self, contents: &[ContentId]) -> Result<(), BundleError> {
        self.check_and_skip_completed(contents)?;
        if self.content_index < contents.len() { Err(BundleError::LengthMismatch) } else { Ok(()) }
    }

    /// Checks the hash of each content that is complete, and advances past it.
    fn check_and_skip_completed(&mut self, contents: &[ContentId]) -> Result<(), BundleError> {
        while let Some(content) = contents.get(self.content_index)
            && content.len == self.hashed_bytes
        {
            if !self.hasher.verify(&content.sha256) {
                return Err(BundleError::Damaged(content.sha256));
            }
            self.content_index += 1;
            self.hashed_bytes = 0;
        }
        Ok(())
    }
}

/// Writes a new bundle.
pub(super) struct Writer {
    file: Arc<dyn File>,
    table: TableOfContents,
    verifier: Verifier,
    /// The checksums of the complete blocks.
    checksums: Vec<u8>,
    /// Computes the checksum of the current block.
    block_hasher: crc32fast::Hasher,
    /// Bytes of data written so far.
    written_bytes: u64,
    unflushed_bytes: usize,
}

impl Writer {
    /// Begins a bundle in a new file.
    pub(super) fn new(
        file: Arc<dyn File>,
        table: TableOfContents,
        last_use_wall_ms: u64,
    ) -> io::Result<Writer> {
        write_last_use(&*file, last_use_wall_ms)?;
        Ok(Writer {
            file,
            table,
            verifier: Verifier::default(),
            checksums: Vec::new(),
            block_hasher: crc32fast::Hasher::default(),
            written_bytes: 0,
            unflushed_bytes: 0,
        })
    }

    /// Verifies and appends the next bytes of the concatenated contents.
    pub(super) fn write(&mut self, mut data: &[u8]) -> Result<(), BundleError> {
        self.verifier.update(&self.table.contents, data)?;
        if !data.is_empty() {
            self.file.write_at(DATA_OFFSET + self.written_bytes, data)?;
        }
        self.unflushed_bytes += data.len();
        while !data.is_empty() {
            let block_remaining_len = (BLOCK_BYTES - self.written_bytes % BLOCK_BYTES) as usize;
            let (part, rest) = data.split_at(block_remaining_len.min(data.len()));
            self.block_hasher.update(part);
            self.written_bytes += part.len() as u64;
            if part.len() == block_remaining_len {
                self.finish_block();
            }
            data = rest;
        }
        if self.unflushed_bytes > BUNDLE_UNFLUSHED_BYTES_MAX {
            // Flush periodically, so that a flush of the Raft log never waits behind a whole
            // bundle.
            self.file.sync()?;
            self.unflushed_bytes = 0;
        }
        Ok(())
    }

    fn finish_block(&mut self) {
        let checksum = std::mem::take(&mut self.block_hasher).finalize();
        self.checksums.extend_from_slice(&checksum.to_le_bytes());
    }

    /// Writes the checksums and the table, flushes the file, and gives it its final name.
    pub(super) fn finish(
        mut self,
        directory: &dyn DirectoryHandle,
        temporary_name: &str,
        final_name: &str,
    ) -> Result<TableOfContents, BundleError> {
        self.verifier.finish(&self.table.contents)?;
        if !self.written_bytes.is_multiple_of(BLOCK_BYTES) {
            self.finish_block();
        }
        let encoded_table = minicbor::to_vec(&self.table).map_err(io::Error::other)?;
        let table_len = encoded_table.len() as u32;
        let checksum = crc32fast::hash(&encoded_table);
        let mut bytes = self.checksums;
        bytes.extend_from_slice(&encoded_table);
        bytes.extend_from_slice(&table_len.to_le_bytes());
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes.extend_from_slice(&MAGIC.to_le_bytes());
        self.file.write_at(DATA_OFFSET + self.written_bytes, &bytes)?;
        self.file.sync()?;
        directory.rename(temporary_name, final_name)?;
        directory.sync()?;
        Ok(self.table)
    }
}
