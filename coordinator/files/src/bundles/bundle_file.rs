//! Verified reads from one bundle file. All file access is blocking.
//!
//! A bundle stores the files of one upload. A *content* is the data of one of them. The *file list*
//! (the upload's manifest) names the uploaded files, and the *table of contents* has the hash and
//! the length of each content.

use super::BundleError;
use super::format::{self, BLOCK_BYTES, ByteRange, CHECKSUM_BYTES, DATA_OFFSET, Verifier};
use crate::env::{DirectoryHandle, File};
use crate::limits::{
    ALWAYS_VERIFIED_BYTES_MAX, BUNDLE_READ_BYTES_MAX, HASHED_ON_READ_BYTES_MAX, VERIFICATION_TTL_MS,
};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use yard_runtime::archive::ContentId;
use yard_runtime::digest::{Hash, Sha256, hex};

/// The `errno` for a sector that the disk cannot read.
const EIO: i32 = 5;

/// Why a read failed.
#[derive(Debug)]
pub(super) enum ReadFault {
    /// The data is wrong, missing or unreadable.
    Damaged(String),
    /// The read may succeed later, e.g. when file descriptors are available.
    Transient(io::Error),
}

impl From<io::Error> for ReadFault {
    fn from(error: io::Error) -> ReadFault {
        if error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(EIO) {
            ReadFault::Damaged(error.to_string())
        } else {
            ReadFault::Transient(error)
        }
    }
}

/// The file of a completely written bundle.
pub(super) struct BundleFile {
    /// The bundle's number, which is unique within its store.
    pub(super) number: u64,
    pub(super) name: String,
    directory: Arc<dyn DirectoryHandle>,
    /// The file offset after the last content.
    pub(super) data_end_offset: u64,
    /// Whether the file has a checksum for each block of its data. Bundles in an older format have
    /// none, and are verified by the hashes of their contents.
    pub(super) has_block_checksums: bool,
    /// For a bundle without block checksums: the contents that a read has yet to hash, by their
    /// end offset. Empty contents and those above `HASHED_ON_READ_BYTES_MAX` are left out. `None`
    /// until the table of contents is read.
    unhashed_contents: Mutex<Option<BTreeMap<u64, (Hash, ByteRange)>>>,
    verification_cache: Mutex<VerificationCache>,
}

/// The contents that [`BundleFile::verify_unless_recent`] has found intact.
#[derive(Default)]
struct VerificationCache {
    /// The file's modification time, as it was when this cache was created.
    modified_at_ns: i128,
    created_wall_ms: u64,
    /// The file offset of each verified content.
    verified_offsets: BTreeSet<u64>,
}

impl BundleFile {
    pub(super) fn new(
        directory: Arc<dyn DirectoryHandle>,
        (number, name): (u64, String),
        data_bytes: u64,
        has_block_checksums: bool,
    ) -> BundleFile {
        let data_end_offset = DATA_OFFSET.saturating_add(data_bytes);
        BundleFile {
            number,
            name,
            directory,
            data_end_offset,
            has_block_checksums,
            unhashed_contents: Mutex::new(None),
            verification_cache: Mutex::default(),
        }
    }

    pub(super) fn open(&self) -> io::Result<Arc<dyn File>> {
        self.directory.open(&self.name)
    }

    /// Reads and verifies a range of the data.
    pub(super) fn read(&self, range: ByteRange) -> Result<Bytes, ReadFault> {
        let file = self.open()?;
        if self.has_block_checksums {
            return self.read_blocks(&*file, range);
        }
        self.verify_overlapping_contents(&*file, range)?;
        read_exact(&*file, range)
    }

    /// Reads a file list, and checks it against its hash.
    pub(super) fn read_file_list(&self, hash: Hash, range: ByteRange) -> Result<Bytes, ReadFault> {
        let bytes = read_exact(&*self.open()?, range)?;
        let mut hasher = Sha256::default();
        hasher.update(&bytes);
        if hasher.finish() == hash { Ok(bytes) } else { Err(hash_mismatch_fault(&hash)) }
    }

    /// Verifies the table of contents and the given contents.
    pub(super) fn verify(&self, contents: &[(Hash, ByteRange)]) -> Result<(), ReadFault> {
        let file = self.open()?;
        format::read_table_bytes(&*file)?.ok_or_else(damaged_table_fault)?;
        if !self.has_block_checksums {
            return contents.iter().try_for_each(|(hash, range)| check_hash(&*file, *hash, *range));
        }
        let non_empty_contents = contents.iter().filter(|(_, range)| range.len > 0);
        let blocks: BTreeSet<u64> =
            non_empty_contents.flat_map(|(_, range)| block_indexes(*range)).collect();
        blocks.into_iter().try_for_each(|block| {
            // Reading one byte verifies its whole block.
            self.read_blocks(
                &*file,
                ByteRange { offset: DATA_OFFSET + block * BLOCK_BYTES, len: 1 },
            )
            .map(drop)
        })
    }

    /// Like [`BundleFile::verify`], but for a large bundle, skips the contents that were verified
    /// recently, unless the file has changed since. So when many jobs with the same code are
    /// submitted in a row, not every submission reads all of that code again.
    pub(super) fn verify_unless_recent(
        &self,
        contents: &[(Hash, ByteRange)],
        now_wall_ms: u64,
    ) -> Result<(), ReadFault> {
        let is_large = self.data_end_offset - DATA_OFFSET > ALWAYS_VERIFIED_BYTES_MAX;
        let modified_at_ns = if is_large { self.open()?.modified_ns() } else { None };
        let Some(modified_at_ns) = modified_at_ns else { return self.verify(contents) };
        // Hold the lock during verification, so that concurrent submissions read the data only
        // once.
        let mut cache = self.verification_cache.lock();
        if cache.modified_at_ns != modified_at_ns
            || cache.created_wall_ms.abs_diff(now_wall_ms) >= VERIFICATION_TTL_MS
        {
            *cache = VerificationCache {
                modified_at_ns,
                created_wall_ms: now_wall_ms,
                verified_offsets: BTreeSet::new(),
            };
        }
        let mut unverified_contents = contents.to_vec();
        unverified_contents
            .retain(|(_, range)| range.len > 0 && !cache.verified_offsets.contains(&range.offset));
        if !unverified_contents.is_empty() {
            self.verify(&unverified_contents)?;
            cache
                .verified_offsets
                .extend(unverified_contents.iter().map(|(_, range)| range.offset));
        }
        Ok(())
    }

    /// Reads and verifies the blocks that contain a range, and returns the bytes of the range.
    fn read_blocks(&self, file: &dyn File, range: ByteRange) -> Result<Bytes, ReadFault> {
        let blocks = block_indexes(range);
        let blocks_start = DATA_OFFSET + blocks.start * BLOCK_BYTES;
        let blocks_end = self.data_end_offset.min(DATA_OFFSET + blocks.end * BLOCK_BYTES);
        let data =
            read_exact(file, ByteRange { offset: blocks_start, len: blocks_end - blocks_start })?;
        let checksum_range = ByteRange {
            offset: self.data_end_offset + blocks.start * CHECKSUM_BYTES,
            len: (blocks.end - blocks.start) * CHECKSUM_BYTES,
        };
        let checksums = read_exact(file, checksum_range)?;
        let damaged_block_index = data
            .chunks(BLOCK_BYTES as usize)
            .zip(checksums.chunks(CHECKSUM_BYTES as usize))
            .position(|(block, checksum)| crc32fast::hash(block).to_le_bytes() != checksum);
        if let Some(damaged_block_index) = damaged_block_index {
            let offset = blocks_start + damaged_block_index as u64 * BLOCK_BYTES;
            return Err(ReadFault::Damaged(format!(
                "the block at offset {offset} has a wrong checksum"
            )));
        }
        let start = (range.offset - blocks_start) as usize;
        Ok(data.slice(start..start + range.len as usize))
    }

    /// Checks the hash of each content that overlaps a range, unless an earlier read has done so or
    /// the content is too large.
    fn verify_overlapping_contents(
        &self,
        file: &dyn File,
        range: ByteRange,
    ) -> Result<(), ReadFault> {
        let mut unhashed_guard = self.unhashed_contents.lock();
        if unhashed_guard.is_none() {
            let (table, _) =
                format::read_table_and_last_use(file)?.ok_or_else(damaged_table_fault)?;
            let should_hash = |content_range: &ByteRange| {
                (1..=HASHED_ON_READ_BYTES_MAX).contains(&content_range.len)
            };
            let contents =
                table.content_ranges().filter(|(_, content_range)| should_hash(content_range));
            let contents_by_end = contents.map(|(hash, content_range)| {
                (content_range.offset + content_range.len, (hash, content_range))
            });
            *unhashed_guard = Some(contents_by_end.collect());
        }
        let unhashed_contents = unhashed_guard.get_or_insert_default();
        while let Some((&end_offset, &(hash, content_range))) =
            unhashed_contents.range(range.offset + 1..).next()
            && content_range.offset < range.offset + range.len
        {
            check_hash(file, hash, content_range)?;
            unhashed_contents.remove(&end_offset);
        }
        Ok(())
    }
}

/// Verifies a whole bundle incrementally.
pub(super) struct BundleScan {
    bundle: Arc<BundleFile>,
    file: Arc<dyn File>,
    contents: Vec<ContentId>,
    verifier: Verifier,
    next_offset: u64,
}

impl BundleScan {
    /// Verifies the table of contents, and starts a scan of the data.
    pub(super) fn begin(bundle: Arc<BundleFile>) -> Result<BundleScan, ReadFault> {
        let file = bundle.open()?;
        let (table, _) =
            format::read_table_and_last_use(&*file)?.ok_or_else(damaged_table_fault)?;
        let verifier = Verifier::default();
        Ok(BundleScan {
            bundle,
            file,
            contents: table.contents,
            verifier,
            next_offset: DATA_OFFSET,
        })
    }

    /// Verifies up to `bytes_max` more bytes, and returns whether the scan is complete.
    pub(super) fn verify_next(&mut self, bytes_max: u64) -> Result<bool, ReadFault> {
        let range = ByteRange {
            offset: self.next_offset,
            len: bytes_max.min(self.bundle.data_end_offset - self.next_offset),
        };
        let data = if self.bundle.has_block_checksums && range.len > 0 {
            self.bundle.read_blocks(&*self.file, range)?
        } else {
            read_exact(&*self.file, range)?
        };
        self.next_offset += range.len;
        let to_fault = |error| match error {
            BundleError::Damaged(hash) => hash_mismatch_fault(&hash),
            BundleError::Disk(_) | BundleError::Full(_) | BundleError::LengthMismatch => {
                damaged_table_fault()
            }
        };
        self.verifier.update(&self.contents, &data).map_err(to_fault)?;
        let is_done = self.next_offset == self.bundle.data_end_offset;
        if is_done {
            self.verifier.finish(&self.contents).map_err(to_fault)?;
        }
        Ok(is_done)
    }
}

/// Checks the content in `range` against its hash.
pub(super) fn check_hash(file: &dyn File, hash: Hash, range: ByteRange) -> Result<(), ReadFault> {
    let mut hasher = yard_runtime::archive::ContentHasher::default();
    for piece in split_range(range) {
        hasher.update(&hash, &read_exact(file, piece)?);
    }
    if hasher.verify(&hash) { Ok(()) } else { Err(hash_mismatch_fault(&hash)) }
}

/// Splits a range into pieces of at most `BUNDLE_READ_BYTES_MAX`.
pub(super) fn split_range(range: ByteRange) -> impl Iterator<Item = ByteRange> {
    let end = range.offset + range.len;
    let piece_at = move |offset: u64| ByteRange {
        offset,
        len: (end - offset).min(BUNDLE_READ_BYTES_MAX as u64),
    };
    (range.offset..end).step_by(BUNDLE_READ_BYTES_MAX).map(piece_at)
}

/// Reads a range without verifying it.
pub(super) fn read_exact(file: &dyn File, range: ByteRange) -> Result<Bytes, ReadFault> {
    let mut bytes = vec![0; usize::try_from(range.len).map_err(io::Error::other)?];
    if file.read_at(range.offset, &mut bytes)? < bytes.len() {
        return Err(ReadFault::Damaged("the file is truncated".into()));
    }
    Ok(bytes.into())
}

/// The indexes of the blocks that overlap a range.
fn block_indexes(range: ByteRange) -> std::ops::Range<u64> {
    let start = range.offset - DATA_OFFSET;
    start / BLOCK_BYTES..(start + range.len).div_ceil(BLOCK_BYTES)
}

fn hash_mismatch_fault(hash: &Hash) -> ReadFault {
    ReadFault::Damaged(format!("a file does not match its SHA-256 {}", hex(hash)))
}

fn damaged_table_fault() -> ReadFault {
    ReadFault::Damaged("the table of contents is damaged".into())
}
