//! Verified reads from one pack. All functions block.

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

/// The error number of a disk that cannot read a sector.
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

/// The file of a complete pack.
pub(super) struct PackFile {
    pub(super) number: u64,
    pub(super) name: String,
    folder: Arc<dyn Folder>,
    /// The position after the last content.
    pub(super) data_end: u64,
    pub(super) has_checksums: bool,
    /// For a pack without block checksums: the contents that were not hashed yet, by their end.
    /// None: the table was not read yet.
    unverified: Mutex<Option<BTreeMap<u64, (Hash, Place)>>>,
    verified: Mutex<Verified>,
}

/// The contents that [`PackFile::check_unless_recent`] has found intact.
#[derive(Default)]
struct Verified {
    /// The modification time of the file at the first of these checks, and the time of that check.
    modified_ns: i128,
    since_ms: u64,
    /// The position of each content.
    positions: BTreeSet<u64>,
}

impl PackFile {
    pub(super) fn new(
        folder: Arc<dyn Folder>,
        (number, name): (u64, String),
        data_bytes: u64,
        has_checksums: bool,
    ) -> PackFile {
        let data_end = DATA_AT.saturating_add(data_bytes);
        let unverified = Mutex::new(None);
        PackFile {
            number,
            name,
            folder,
            data_end,
            has_checksums,
            unverified,
            verified: Mutex::default(),
        }
    }

    pub(super) fn open(&self) -> io::Result<Arc<dyn File>> {
        self.folder.open(&self.name)
    }

    /// Reads a range of the data.
    pub(super) fn read(&self, place: Place) -> Result<Bytes, Fault> {
        let file = self.open()?;
        if self.has_checksums {
            return self.read_blocks(&*file, place);
        }
        self.hash_once(&*file, place)?;
        read_exact(&*file, place)
    }

    /// Reads a file list.
    pub(super) fn read_list(&self, hash: Hash, place: Place) -> Result<Bytes, Fault> {
        let bytes = read_exact(&*self.open()?, place)?;
        let mut found = Sha256::default();
        found.update(&bytes);
        if found.finish() == hash { Ok(bytes) } else { Err(mismatch(&hash)) }
    }

    /// Verifies the table and some contents.
    pub(super) fn check(&self, contents: &[(Hash, Place)]) -> Result<(), Fault> {
        let file = self.open()?;
        pack::read_table(&*file)?.ok_or_else(damaged_table)?;
        if !self.has_checksums {
            return contents.iter().try_for_each(|(hash, at)| check_hash(&*file, *hash, *at));
        }
        let blocks = contents.iter().filter(|(_, place)| place.len > 0);
        let blocks: BTreeSet<u64> = blocks.flat_map(|(_, place)| blocks_of(*place)).collect();
        blocks.into_iter().try_for_each(|block| {
            self.read_blocks(&*file, Place { at: DATA_AT + block * BLOCK_BYTES, len: 1 }).map(drop)
        })
    }

    /// Like [`PackFile::check`], but skips what was verified recently if the file has not changed
    /// since. Otherwise each job of a sweep would read all of its code.
    pub(super) fn check_unless_recent(
        &self,
        contents: &[(Hash, Place)],
        wall_ms: u64,
    ) -> Result<(), Fault> {
        let is_large = self.data_end - DATA_AT > ALWAYS_VERIFIED_BYTES_MAX;
        let modified_ns = if is_large { self.open()?.modified_ns() } else { None };
        let Some(modified_ns) = modified_ns else { return self.check(contents) };
        // Held during the check, so that concurrent submissions read the data once.
        let mut verified = lock(&self.verified);
        if verified.modified_ns != modified_ns || verified.since_ms.abs_diff(wall_ms) >= VERIFIED_MS
        {
            *verified = Verified { modified_ns, since_ms: wall_ms, positions: BTreeSet::new() };
        }
        let mut due = contents.to_vec();
        due.retain(|(_, place)| place.len > 0 && !verified.positions.contains(&place.at));
        if !due.is_empty() {
            self.check(&due)?;
            verified.positions.extend(due.iter().map(|(_, place)| place.at));
        }
        Ok(())
    }

    /// Reads the blocks that hold a range, compares their checksums, and returns the range.
    fn read_blocks(&self, file: &dyn File, place: Place) -> Result<Bytes, Fault> {
        let blocks = blocks_of(place);
        let at = DATA_AT + blocks.start * BLOCK_BYTES;
        let end = self.data_end.min(DATA_AT + blocks.end * BLOCK_BYTES);
        let data = read_exact(file, Place { at, len: end - at })?;
        let sums = Place {
            at: self.data_end + blocks.start * CHECKSUM_BYTES,
            len: (blocks.end - blocks.start) * CHECKSUM_BYTES,
        };
        let sums = read_exact(file, sums)?;
        let mut pairs = data.chunks(BLOCK_BYTES as usize).zip(sums.chunks(CHECKSUM_BYTES as usize));
        if let Some(bad) = pairs.position(|(data, sum)| crc32fast::hash(data).to_le_bytes() != sum)
        {
            let at = at + bad as u64 * BLOCK_BYTES;
            return Err(Fault::Damaged(format!("the block at offset {at} has a wrong checksum")));
        }
        let start = (place.at - at) as usize;
        Ok(data.slice(start..start + place.len as usize))
    }

    /// Hashes the contents that overlap a range, unless an earlier read has done so.
    fn hash_once(&self, file: &dyn File, range: Place) -> Result<(), Fault> {
        let mut guard = lock(&self.unverified);
        if guard.is_none() {
            let (table, _) = pack::read(file)?.ok_or_else(damaged_table)?;
            let hashed = |place: &Place| (1..=HASHED_ON_READ_BYTES_MAX).contains(&place.len);
            let all = table.places().filter(|(_, place)| hashed(place));
            *guard = Some(all.map(|(hash, place)| (place.at + place.len, (hash, place))).collect());
        }
        let unverified = guard.get_or_insert_default();
        while let Some((&end, &(hash, place))) = unverified.range(range.at + 1..).next()
            && place.at < range.at + range.len
        {
            check_hash(file, hash, place)?;
            unverified.remove(&end);
        }
        Ok(())
    }
}

/// Verifies a whole pack, step by step.
pub(super) struct Scan {
    pack: Arc<PackFile>,
    file: Arc<dyn File>,
    contents: Vec<Content>,
    verifier: Verifier,
    at: u64,
}

impl Scan {
    /// Verifies the table.
    pub(super) fn begin(pack: Arc<PackFile>) -> Result<Scan, Fault> {
        let file = pack.open()?;
        let (table, _) = pack::read(&*file)?.ok_or_else(damaged_table)?;
        let verifier = Verifier::default();
        Ok(Scan { pack, file, contents: table.contents, verifier, at: DATA_AT })
    }

    /// Verifies the next bytes, and returns whether they were the last.
    pub(super) fn step(&mut self, bytes: u64) -> Result<bool, Fault> {
        let place = Place { at: self.at, len: bytes.min(self.pack.data_end - self.at) };
        let data = if self.pack.has_checksums && place.len > 0 {
            self.pack.read_blocks(&*self.file, place)?
        } else {
            read_exact(&*self.file, place)?
        };
        self.at += place.len;
        let fault = |error| match error {
            PacksError::Damaged(hash) => mismatch(&hash),
            PacksError::Disk(_) | PacksError::Full(_) | PacksError::Length => damaged_table(),
        };
        self.verifier.take(&self.contents, &data).map_err(fault)?;
        let is_done = self.at == self.pack.data_end;
        if is_done {
            self.verifier.finish(&self.contents).map_err(fault)?;
        }
        Ok(is_done)
    }
}

/// Compares a content with its hash.
pub(super) fn check_hash(file: &dyn File, hash: Hash, place: Place) -> Result<(), Fault> {
    let mut found = Sha256::default();
    for piece in pieces(place) {
        found.update(&read_exact(file, piece)?);
    }
    if found.finish() == hash { Ok(()) } else { Err(mismatch(&hash)) }
}

/// Splits a range into pieces that fit into memory.
pub(super) fn pieces(place: Place) -> impl Iterator<Item = Place> {
    let end = place.at + place.len;
    let piece = move |at: u64| Place { at, len: (end - at).min(LOG_READ_BYTES_MAX as u64) };
    (place.at..end).step_by(LOG_READ_BYTES_MAX).map(piece)
}

/// Reads a range without verifying it.
pub(super) fn read_exact(file: &dyn File, place: Place) -> Result<Bytes, Fault> {
    let mut bytes = vec![0; usize::try_from(place.len).map_err(io::Error::other)?];
    if file.read_at(place.at, &mut bytes)? < bytes.len() {
        return Err(Fault::Damaged("the file is truncated".into()));
    }
    Ok(bytes.into())
}

fn blocks_of(place: Place) -> std::ops::Range<u64> {
    let start = place.at - DATA_AT;
    start / BLOCK_BYTES..(start + place.len).div_ceil(BLOCK_BYTES)
}

fn mismatch(hash: &Hash) -> Fault {
    Fault::Damaged(format!("a file does not match its SHA-256 {}", hex(hash)))
}

fn damaged_table() -> Fault {
    Fault::Damaged("the table of contents is damaged".into())
}
