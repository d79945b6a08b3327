//! The format of a pack: the files of one upload, in one file.
//!
//! ```text
//!   0     the time of its last use, with a checksum; overwritten in place
//!   32    a mark, if it is an output copy that was found damaged
//!   64    the data: the file list, then the contents that were uploaded with it
//!   ...   a CRC-32 of each 64 KiB of the data, so that any range can be verified
//!   ...   the table of contents, its length and its checksum
//! ```
//!
//! Packs from before data format 13 have no block checksums: their table follows the data.
//!
//! A pack gets its name once all of it is on the disk. Only the time of its last use is not
//! flushed: a crash may undo its latest change.

use super::PacksError;
use crate::env::{File, Folder};
use crate::limits::{EVACUATED_FILES_MAX, LISTING_BYTES_MAX, LOG_FLUSH_BYTES_MAX};
use minicbor::{Decode, Encode};
use std::io;
use std::sync::Arc;
use yard_common::id::{AttemptNumber, JobId, NodeId, PrincipalId, TaskIndex};
use yard_runtime::archive::Content;
use yard_runtime::digest::{Hash, Sha256};

/// Begins every pack, and ends it; the last digits are the version of its form.
const MAGIC: u64 = u64::from_le_bytes(*b"ydpack01");
/// Magic, time and checksum.
const USED_BYTES: usize = 20;
/// The position of the mark of a damaged pack.
const MARK_AT: u64 = 32;
const MARK: [u8; 8] = *b"damaged!";
/// Where the contents begin.
pub(super) const DATA_AT: u64 = 64;
/// Bytes of data that share a checksum.
pub(super) const BLOCK_BYTES: u64 = 64 << 10;
/// Bytes of such a checksum.
pub(super) const CHECKSUM_BYTES: u64 = 4;
/// Length and checksum of the table, and the magic.
const END_BYTES: usize = 16;
/// The most that a content adds to the table.
pub(super) const ENTRY_BYTES: u64 = 64;
/// A table is no longer: a hash and a length for each file of an evacuated copy, and its pin.
const PINNED_TABLE_BYTES_MAX: usize = 64 * (EVACUATED_FILES_MAX + 16) + LISTING_BYTES_MAX;

/// What a pack holds, in the order in which it lies there.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct Table {
    /// Whose it is.
    #[n(0)]
    pub(super) owner: PrincipalId,
    /// The list of the files first.
    #[n(1)]
    pub(super) contents: Vec<Content>,
    /// What it is a copy of; none: it is code.
    #[n(2)]
    pub(super) label: Option<Label>,
    /// Present if it is an evacuated copy.
    #[n(3)]
    pub(super) pin: Option<Pin>,
}

/// Marks an evacuated copy. Its node is deleted, so it is never evicted.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Pin {
    /// When it expires, in milliseconds since 1970.
    #[n(0)]
    pub until_wall_ms: u64,
    /// The agent's fingerprint of the files.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub version: Hash,
    /// For logs: the attempt's encoded `OutputSizes`. Empty for an output.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub listing: Vec<u8>,
}

/// Names what one attempt has left on one node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Label {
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
    /// Of the output.
    #[n(4)]
    pub name: String,
}

/// An evacuated copy, as one coordinator describes it to another.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Evacuated {
    /// What it is a copy of.
    #[n(0)]
    pub label: Label,
    /// The owner of the job.
    #[n(1)]
    pub owner: PrincipalId,
    /// Its version and expiry.
    #[n(2)]
    pub pin: Pin,
}

/// Where a content lies in its pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) at: u64,
    pub(super) len: u64,
}

impl Table {
    /// Each with its place.
    pub(super) fn places(&self) -> impl Iterator<Item = (Hash, Place)> {
        self.contents.iter().scan(DATA_AT, |at, content| {
            let place = Place { at: *at, len: content.len };
            *at = at.saturating_add(content.len);
            Some((content.sha256, place))
        })
    }

    /// The total size of the contents.
    pub(super) fn data_bytes(&self) -> u64 {
        self.contents.iter().fold(0, |sum: u64, one| sum.saturating_add(one.len))
    }

    /// The size that counts against limits: that of the file, without its block checksums.
    pub(super) fn bytes(&self) -> u64 {
        let listing = self.pin.as_ref().map_or(0, |pin| pin.listing.len() as u64);
        let table = ENTRY_BYTES * (self.contents.len() as u64 + 1) + listing;
        self.data_bytes().saturating_add(DATA_AT + table)
    }
}

/// Notes when a pack was used.
pub(super) fn note_use(file: &dyn File, wall_ms: u64) -> io::Result<()> {
    let mut bytes = [MAGIC.to_le_bytes(), wall_ms.to_le_bytes()].concat();
    let sum = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&sum.to_le_bytes());
    file.write_at(0, &bytes)
}

/// Marks a pack as damaged.
pub(super) fn mark_damaged(file: &dyn File) -> io::Result<()> {
    file.write_at(MARK_AT, &MARK)?;
    file.sync()
}

/// What a pack records about itself.
pub(super) struct Metadata {
    pub(super) table: Table,
    /// The time of its last use; none: that record is damaged.
    pub(super) used_ms: Option<u64>,
    pub(super) has_checksums: bool,
    pub(super) is_marked: bool,
}

/// The table of a pack and the time of its last use. None: it is not a pack, or is damaged.
pub(super) fn read(file: &dyn File) -> io::Result<Option<(Table, Option<u64>)>> {
    Ok(read_metadata(file)?.map(|found| (found.table, found.used_ms)))
}

/// None: the file is not a pack, or its table is damaged.
pub(super) fn read_metadata(file: &dyn File) -> io::Result<Option<Metadata>> {
    let Some((table_at, bytes)) = read_table(file)? else { return Ok(None) };
    let Ok(table) = minicbor::decode::<Table>(&bytes) else { return Ok(None) };
    let mut header = [0; MARK_AT as usize + MARK.len()];
    file.read_at(0, &mut header)?;
    let [_, _, low, high, sum] = parts(&header);
    let is_intact = crc32fast::hash(&header[..USED_BYTES - 4]) == sum;
    Ok(Some(Metadata {
        used_ms: is_intact.then_some(u64::from(high) << 32 | u64::from(low)),
        has_checksums: table_at > DATA_AT.saturating_add(table.data_bytes()),
        is_marked: header.ends_with(&MARK),
        table,
    }))
}

/// The position and the bytes of the table. None: they do not match their checksum.
pub(super) fn read_table(file: &dyn File) -> io::Result<Option<(u64, Vec<u8>)>> {
    let size = file.size()?;
    let mut end = [0; END_BYTES];
    let Some(end_at) = size.checked_sub(END_BYTES as u64) else { return Ok(None) };
    if file.read_at(end_at, &mut end)? < END_BYTES {
        return Ok(None);
    }
    let [len, sum, _, _] = parts(&end);
    let is_ours = end[8..] == MAGIC.to_le_bytes() && len as usize <= PINNED_TABLE_BYTES_MAX;
    let Some(at) = end_at.checked_sub(len.into()).filter(|_| is_ours) else { return Ok(None) };
    let mut bytes = vec![0; len as usize];
    if file.read_at(at, &mut bytes)? < bytes.len() || crc32fast::hash(&bytes) != sum {
        return Ok(None);
    }
    Ok(Some((at, bytes)))
}

/// The numbers of four bytes each that these are.
fn parts<const BYTES: usize, const COUNT: usize>(bytes: &[u8; BYTES]) -> [u32; COUNT] {
    let mut numbers = [0; COUNT];
    for (number, bytes) in numbers.iter_mut().zip(bytes.chunks_exact(4)) {
        *number = bytes.iter().rev().fold(0, |sum, byte| sum << 8 | u32::from(*byte));
    }
    numbers
}

/// Checks a sequence of contents against their hashes.
#[derive(Default)]
pub(super) struct Verifier {
    /// The index of the current content, its bytes so far, and their hash.
    position: usize,
    begun: u64,
    hash: Sha256,
}

impl Verifier {
    /// Takes the next bytes.
    pub(super) fn take(&mut self, contents: &[Content], mut data: &[u8]) -> Result<(), PacksError> {
        while !data.is_empty() {
            self.end_contents(contents)?;
            let content = contents.get(self.position).ok_or(PacksError::Length)?;
            let left = usize::try_from(content.len - self.begun).unwrap_or(usize::MAX);
            let (part, rest) = data.split_at(left.min(data.len()));
            self.hash.update(part);
            self.begun += part.len() as u64;
            data = rest;
        }
        Ok(())
    }

    /// Fails unless all contents were complete and intact.
    pub(super) fn finish(&mut self, contents: &[Content]) -> Result<(), PacksError> {
        self.end_contents(contents)?;
        if self.position < contents.len() { Err(PacksError::Length) } else { Ok(()) }
    }

    /// Checks the contents that are complete.
    fn end_contents(&mut self, contents: &[Content]) -> Result<(), PacksError> {
        while let Some(content) = contents.get(self.position)
            && content.len == self.begun
        {
            if std::mem::take(&mut self.hash).finish() != content.sha256 {
                return Err(PacksError::Damaged(content.sha256));
            }
            (self.position, self.begun) = (self.position + 1, 0);
        }
        Ok(())
    }
}

/// A pack that is being written.
pub(super) struct Writer {
    file: Arc<dyn File>,
    table: Table,
    verifier: Verifier,
    /// The checksums of the complete blocks, and that of the current one.
    checksums: Vec<u8>,
    block: crc32fast::Hasher,
    /// Bytes of data so far.
    written: u64,
    unflushed: usize,
}

impl Writer {
    /// Begins one in a new file.
    pub(super) fn new(file: Arc<dyn File>, table: Table, wall_ms: u64) -> io::Result<Writer> {
        note_use(&*file, wall_ms)?;
        let (verifier, checksums, block) = Default::default();
        Ok(Writer { file, table, verifier, checksums, block, written: 0, unflushed: 0 })
    }

    /// Takes the next bytes of the contents, which follow one another.
    pub(super) fn write(&mut self, mut data: &[u8]) -> Result<(), PacksError> {
        self.verifier.take(&self.table.contents, data)?;
        if !data.is_empty() {
            self.file.write_at(DATA_AT + self.written, data)?;
        }
        self.unflushed += data.len();
        while !data.is_empty() {
            let left = (BLOCK_BYTES - self.written % BLOCK_BYTES) as usize;
            let (part, rest) = data.split_at(left.min(data.len()));
            self.block.update(part);
            self.written += part.len() as u64;
            if part.len() == left {
                self.end_block();
            }
            data = rest;
        }
        if self.unflushed >= LOG_FLUSH_BYTES_MAX {
            // In pieces, so that a flush of the log never waits behind all of it.
            self.file.sync()?;
            self.unflushed = 0;
        }
        Ok(())
    }

    fn end_block(&mut self) {
        let sum = std::mem::take(&mut self.block).finalize();
        self.checksums.extend_from_slice(&sum.to_le_bytes());
    }

    /// Makes it durable, and gives it its name.
    pub(super) fn finish(
        mut self,
        folder: &dyn Folder,
        from: &str,
        to: &str,
    ) -> Result<Table, PacksError> {
        self.verifier.finish(&self.table.contents)?;
        if !self.written.is_multiple_of(BLOCK_BYTES) {
            self.end_block();
        }
        let table = minicbor::to_vec(&self.table).map_err(io::Error::other)?;
        let len = table.len() as u32;
        let sum = crc32fast::hash(&table);
        let mut bytes = self.checksums;
        bytes.extend_from_slice(&table);
        bytes.extend_from_slice(&len.to_le_bytes());
        bytes.extend_from_slice(&sum.to_le_bytes());
        bytes.extend_from_slice(&MAGIC.to_le_bytes());
        self.file.write_at(DATA_AT + self.written, &bytes)?;
        self.file.sync()?;
        folder.rename(from, to)?;
        folder.sync()?;
        Ok(self.table)
    }
}
