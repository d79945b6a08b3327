//! Verified reads from one bundle file. A *content* is the data of one file in the bundle. All file
//! access blocks.

use super::pack::{self, BLOCK_BYTES, CHECKSUM_BYTES, DATA_AT, Place, Verifier};
use super::{PacksError, lock};
use crate::env::{File, Folder};
use crate::limits::{
    ALWAYS_VERIFIED_BYTES_MAX, HASHED_ON_READ_BYTES_MAX, LOG_READ_BYTES_MAX, VERIFIED_MS,
};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use yard_runtime::archive::Content;
use yard_runtime::digest::{Hash, Sha256, hex};

/// The `errno` for a sector that the disk cannot read.
const EIO: i32 = 5;

/// Why a read failed.
#[derive(Debug)]
pub(super) enum Fault {
    /// The data is wrong, missing or unreadable.
    Damaged(String),
    /// The read may succeed later, e.g. when file descriptors are available.
    Transient(io::Error),
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Fault {
        if error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(EIO) {
            Fault::Damaged(error.to_string())
        } else {
            Fault::Transient(error)
        }
    }
}

/// The file of a completely written bundle.
pub(super) struct PackFile {
    pub(super) number: u64,
    pub(super) name: String,
    folder: Arc<dyn Folder>,
    /// The file offset after the last content.
    pub(super) data_end: u64,
    pub(super) has_checksums: bool,
    /// For a bundle without block checksums: the contents that have not been hashed yet, by their
    /// end offset. `None` until the table is read.
    unverified: Mutex<Option<BTreeMap<u64, (Hash, Place)>>>,
    verified: Mutex<Verified>,
}

/// The contents that [`BundleFile::verify_unless_recent`] has found intact.
#[derive(Default)]
struct Verified {
    /// The modification time of the file when the cache was created.
    modified_ns: i128,
    since_ms: u64,
    /// The file offset of each verified content.
    positions: BTreeSet<u64>,
}

impl PackFile {
    pub(super) fn new(
        directory: Arc<dyn Folder>,
        (number, name): (u64, String),
        data_bytes: u64,
        has_checksums: bool,
    ) -> PackFile {
        let data_end = DATA_AT.saturating_add(data_bytes);
        PackFile {
            number,
            name,
            folder: directory,
            data_end,
            has_checksums,
            unverified: Mutex::new(None),
            verified: Mutex::default(),
        }
    }

    pub(super) fn open(&self) -> io::Result<Arc<dyn File>> {
        self.folder.open(&self.name)
    }

    /// Reads and verifies a range of the data.
    pub(super) fn read(&self, range: Place) -> Result<Bytes, Fault> {
        let file = self.open()?;
        if self.has_checksums {
            return self.read_blocks(&*file, range);
        }
        self.hash_once(&*file, range)?;
        read_exact(&*file, range)
    }

    /// Reads a file list, and checks it against its hash.
    pub(super) fn read_list(&self, hash: Hash, range: Place) -> Result<Bytes, Fault> {
        let bytes = read_exact(&*self.open()?, range)?;
        let mut hasher = Sha256::default();
        hasher.update(&bytes);
        if hasher.finish() == hash { Ok(bytes) } else { Err(mismatch(&hash)) }
    }

    /// Verifies the table of contents and the given contents.
    pub(super) fn check(&self, contents: &[(Hash, Place)]) -> Result<(), Fault> {
        let file = self.open()?;
        pack::read_table(&*file)?.ok_or_else(damaged_table)?;
        if !self.has_checksums {
            return contents.iter().try_for_each(|(hash, range)| check_hash(&*file, *hash, *range));
        }
        let non_empty = contents.iter().filter(|(_, range)| range.len > 0);
        let blocks: BTreeSet<u64> = non_empty.flat_map(|(_, range)| blocks_of(*range)).collect();
        blocks.into_iter().try_for_each(|block| {
            // Reading one byte verifies its whole block.
            self.read_blocks(&*file, Place { at: DATA_AT + block * BLOCK_BYTES, len: 1 }).map(drop)
        })
    }

    /// Like [`BundleFile::verify`], but for a large bundle skips recently verified contents if the
    /// file has not changed since. Otherwise each job of a parameter sweep would read all of its
    /// code.
    pub(super) fn check_unless_recent(
        &self,
        contents: &[(Hash, Place)],
        now_wall_ms: u64,
    ) -> Result<(), Fault> {
        let is_large = self.data_end - DATA_AT > ALWAYS_VERIFIED_BYTES_MAX;
        let modified_at_ns = if is_large { self.open()?.modified_ns() } else { None };
        let Some(modified_at_ns) = modified_at_ns else { return self.check(contents) };
        // Hold the lock during verification, so that concurrent submissions read the data only
        // once.
        let mut cache = lock(&self.verified);
        if cache.modified_ns != modified_at_ns
            || cache.since_ms.abs_diff(now_wall_ms) >= VERIFIED_MS
        {
            *cache = Verified {
                modified_ns: modified_at_ns,
                since_ms: now_wall_ms,
                positions: BTreeSet::new(),
            };
        }
        let mut unverified = contents.to_vec();
        unverified.retain(|(_, range)| range.len > 0 && !cache.positions.contains(&range.at));
        if !unverified.is_empty() {
            self.check(&unverified)?;
            cache.positions.extend(unverified.iter().map(|(_, range)| range.at));
        }
        Ok(())
    }

    /// Reads and verifies the blocks that contain a range, and returns the bytes of the range.
    fn read_blocks(&self, file: &dyn File, range: Place) -> Result<Bytes, Fault> {
        let blocks = blocks_of(range);
        let blocks_start = DATA_AT + blocks.start * BLOCK_BYTES;
        let blocks_end = self.data_end.min(DATA_AT + blocks.end * BLOCK_BYTES);
        let data = read_exact(file, Place { at: blocks_start, len: blocks_end - blocks_start })?;
        let checksum_range = Place {
            at: self.data_end + blocks.start * CHECKSUM_BYTES,
            len: (blocks.end - blocks.start) * CHECKSUM_BYTES,
        };
        let checksums = read_exact(file, checksum_range)?;
        let damaged_index = data
            .chunks(BLOCK_BYTES as usize)
            .zip(checksums.chunks(CHECKSUM_BYTES as usize))
            .position(|(block, checksum)| crc32fast::hash(block).to_le_bytes() != checksum);
        if let Some(damaged_index) = damaged_index {
            let offset = blocks_start + damaged_index as u64 * BLOCK_BYTES;
            return Err(Fault::Damaged(format!(
                "the block at offset {offset} has a wrong checksum"
            )));
        }
        let start = (range.at - blocks_start) as usize;
        Ok(data.slice(start..start + range.len as usize))
    }

    /// Hashes the contents that overlap a range, unless an earlier read has done so.
    fn hash_once(&self, file: &dyn File, range: Place) -> Result<(), Fault> {
        let mut guard = lock(&self.unverified);
        if guard.is_none() {
            let (table, _) = pack::read(file)?.ok_or_else(damaged_table)?;
            let should_hash =
                |content: &Place| (1..=HASHED_ON_READ_BYTES_MAX).contains(&content.len);
            let contents = table.places().filter(|(_, content)| should_hash(content));
            let by_end =
                contents.map(|(hash, content)| (content.at + content.len, (hash, content)));
            *guard = Some(by_end.collect());
        }
        let unhashed = guard.get_or_insert_default();
        while let Some((&end, &(hash, content))) = unhashed.range(range.at + 1..).next()
            && content.at < range.at + range.len
        {
            check_hash(file, hash, content)?;
            unhashed.remove(&end);
        }
        Ok(())
    }
}

/// Verifies a whole bundle incrementally.
pub(super) struct Scan {
    pack: Arc<PackFile>,
    file: Arc<dyn File>,
    contents: Vec<Content>,
    verifier: Verifier,
    at: u64,
}

impl Scan {
    /// Verifies the table of contents, and starts a scan of the data.
    pub(super) fn begin(bundle: Arc<PackFile>) -> Result<Scan, Fault> {
        let file = bundle.open()?;
        let (table, _) = pack::read(&*file)?.ok_or_else(damaged_table)?;
        let verifier = Verifier::default();
        Ok(Scan { pack: bundle, file, contents: table.contents, verifier, at: DATA_AT })
    }

    /// Verifies up to `bytes_max` more bytes, and returns whether the scan is complete.
    pub(super) fn step(&mut self, bytes_max: u64) -> Result<bool, Fault> {
        let range = Place { at: self.at, len: bytes_max.min(self.pack.data_end - self.at) };
        let data = if self.pack.has_checksums && range.len > 0 {
            self.pack.read_blocks(&*self.file, range)?
        } else {
            read_exact(&*self.file, range)?
        };
        self.at += range.len;
        let to_fault = |error| match error {
            PacksError::Damaged(hash) => mismatch(&hash),
            PacksError::Disk(_) | PacksError::Full(_) | PacksError::Length => damaged_table(),
        };
        self.verifier.take(&self.contents, &data).map_err(to_fault)?;
        let is_done = self.at == self.pack.data_end;
        if is_done {
            self.verifier.finish(&self.contents).map_err(to_fault)?;
        }
        Ok(is_done)
    }
}

/// Checks the content in `range` against its hash.
pub(super) fn check_hash(file: &dyn File, hash: Hash, range: Place) -> Result<(), Fault> {
    let mut hasher = Sha256::default();
    for piece in pieces(range) {
        hasher.update(&read_exact(file, piece)?);
    }
    if hasher.finish() == hash { Ok(()) } else { Err(mismatch(&hash)) }
}

/// Splits a range into pieces that fit into memory.
pub(super) fn pieces(range: Place) -> impl Iterator<Item = Place> {
    let end = range.at + range.len;
    let piece_at =
        move |offset: u64| Place { at: offset, len: (end - offset).min(LOG_READ_BYTES_MAX as u64) };
    (range.at..end).step_by(LOG_READ_BYTES_MAX).map(piece_at)
}

/// Reads a range without verifying it.
pub(super) fn read_exact(file: &dyn File, range: Place) -> Result<Bytes, Fault> {
    let mut bytes = vec![0; usize::try_from(range.len).map_err(io::Error::other)?];
    if file.read_at(range.at, &mut bytes)? < bytes.len() {
        return Err(Fault::Damaged("the file is truncated".into()));
    }
    Ok(bytes.into())
}

/// The indexes of the blocks that overlap a range.
fn blocks_of(range: Place) -> std::ops::Range<u64> {
    let start = range.at - DATA_AT;
    start / BLOCK_BYTES..(start + range.len).div_ceil(BLOCK_BYTES)
}

fn mismatch(hash: &Hash) -> Fault {
    Fault::Damaged(format!("a file does not match its SHA-256 {}", hex(hash)))
}

fn damaged_table() -> Fault {
    Fault::Damaged("the table of contents is damaged".into())
}
