//! The attempt journal on disk. With it, a restarted coordinator still knows where attempts ran,
//! and so which nodes have their logs and outputs.
//!
//! The journal is one append-only file of records, in which the last record of an allocation
//! supersedes earlier ones. Only a restore flushes it, so a power loss can drop the latest records.
//! The records are not in the replicated state, where each finished task would enlarge every
//! snapshot with data that is rarely read.
//!
//! **Invariants.** The journal never uses disk space that the Raft log needs. A journal error is
//! never fatal: the file is rewritten with the next change.

use super::{Kept, Noted};
use crate::env::{Env, File, Folder};
use crate::limits::{ATTEMPTS_BOOK_BYTES_MAX, ATTEMPTS_SPARED_BYTES};
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use yard_common::id::AllocationId;

const FILE_NAME: &str = "attempts.book";
/// A rewritten file has this name until it is complete.
const TEMPORARY_FILE_NAME: &str = "attempts.new";
/// The first bytes of the file. The last digit is the format version.
const MAGIC: [u8; 8] = *b"ydbook01";
/// The size of a record's header: the length and the checksum of its body.
const HEAD_BYTES: usize = 8;
/// A smaller file is not rewritten to drop its superseded records.
const WORTH_BYTES: u64 = 4 << 20;

/// The journal of one coordinator.
pub struct AttemptJournal {
    path: PathBuf,
    env: Arc<dyn Env>,
    /// `None` if the next change must rewrite the file.
    open: Option<Open>,
}

struct Open {
    folder: Arc<dyn Folder>,
    file: Arc<dyn File>,
    len: u64,
    /// The length at which the file is rewritten.
    anew_at: u64,
}

impl AttemptJournal {
    /// Opens the journal in a directory, which is created if necessary, and returns its records. An
    /// unreadable journal counts as empty.
    pub fn open(directory_path: PathBuf, env: Arc<dyn Env>) -> (AttemptJournal, Vec<Noted>) {
        let mut journal = AttemptJournal { path: directory_path, env, open: None };
        let records = journal.read().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the attempt history");
            Vec::new()
        });
        (journal, records)
    }

    /// Writes and flushes the journal of a restored coordinator.
    pub fn create(directory_path: PathBuf, env: Arc<dyn Env>, records: &[Noted]) -> io::Result<()> {
        let mut journal = AttemptJournal { path: directory_path, env, open: None };
        if !records.is_empty() {
            journal.write_anew(records)?;
        }
        journal.open.map_or(Ok(()), |open_file| {
            open_file.file.sync().and_then(|()| open_file.folder.sync())
        })
    }

    fn read(&mut self) -> io::Result<Vec<Noted>> {
        let directory = self.env.folder(&self.path)?;
        let file = match directory.open(FILE_NAME) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        if file.size()? > ATTEMPTS_BOOK_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let bytes = file.read_all()?;
        let (records_by_id, valid_len) = records(&bytes);
        // Records appended after damage could never be read, so a damaged file must be rewritten.
        if valid_len == bytes.len() {
            let len = valid_len as u64;
            self.open = Some(Open { folder: directory, file, len, anew_at: anew_at(len / 2) });
        }
        Ok(records_by_id.into_iter().collect())
    }

    /// Appends the changed records. If the file must be rewritten instead, `all_records` supplies
    /// its contents.
    ///
    /// # Errors
    /// File system errors, and `StorageFull` if the disk has too little free space.
    pub fn note(
        &mut self,
        changed_records: &[Noted],
        all_records: impl FnOnce() -> Vec<Noted>,
    ) -> io::Result<()> {
        let result = match &mut self.open {
            Some(open_file) if open_file.len < open_file.anew_at => {
                open_file.append(changed_records)
            }
            Some(_) | None => self.write_anew(&all_records()),
        };
        if result.is_err() {
            self.open = None;
        }
        result
    }

    fn write_anew(&mut self, all_records: &[Noted]) -> io::Result<()> {
        let directory = self.env.folder(&self.path)?;
        has_room(&*directory)?;
        let mut encoded_records = Vec::new();
        let mut len = MAGIC.len();
        // Newest first, so that the size limit drops the oldest records.
        for entry in all_records.iter().rev() {
            let encoded = record(entry)?;
            if (len + encoded.len()) as u64 > ATTEMPTS_BOOK_BYTES_MAX / 2 {
                break;
            }
            len += encoded.len();
            encoded_records.push(encoded);
        }
        let mut bytes = MAGIC.to_vec();
        encoded_records.iter().rev().for_each(|encoded| bytes.extend_from_slice(encoded));
        match directory.remove(TEMPORARY_FILE_NAME) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        let file = directory.create(TEMPORARY_FILE_NAME)?;
        file.write_at(0, &bytes)?;
        directory.rename(TEMPORARY_FILE_NAME, FILE_NAME)?;
        let len = bytes.len() as u64;
        self.open = Some(Open { folder: directory, file, len, anew_at: anew_at(len) });
        Ok(())
    }
}

impl Open {
    fn append(&mut self, changed_records: &[Noted]) -> io::Result<()> {
        has_room(&*self.folder)?;
        let mut bytes = Vec::new();
        for entry in changed_records {
            bytes.extend_from_slice(&record(entry)?);
        }
        self.file.write_at(self.len, &bytes)?;
        self.len += bytes.len() as u64;
        Ok(())
    }
}

/// The records of another coordinator's journal, up to any damage. The directory is only read.
pub fn read_offline(directory: &Path) -> io::Result<Vec<Noted>> {
    let file = match std::fs::File::open(directory.join(FILE_NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        file => file?,
    };
    let mut bytes = Vec::new();
    file.take(ATTEMPTS_BOOK_BYTES_MAX).read_to_end(&mut bytes)?;
    let (records_by_id, _) = records(&bytes);
    Ok(records_by_id.into_iter().collect())
}

/// The length at which to rewrite a file whose current records take `live_len` bytes.
fn anew_at(live_len: u64) -> u64 {
    WORTH_BYTES.max(2 * live_len)
}

fn has_room(directory: &dyn Folder) -> io::Result<()> {
    if directory.free_bytes()? < ATTEMPTS_SPARED_BYTES {
        Err(io::ErrorKind::StorageFull.into())
    } else {
        Ok(())
    }
}

fn record(entry: &Noted) -> io::Result<Vec<u8>> {
    let body = minicbor::to_vec(entry).map_err(io::Error::other)?;
    let len = u32::try_from(body.len()).map_err(io::Error::other)?;
    let mut encoded = len.to_le_bytes().to_vec();
    encoded.extend_from_slice(&crc32fast::hash(&body).to_le_bytes());
    encoded.extend_from_slice(&body);
    Ok(encoded)
}

/// The latest record of each allocation, and the offset at which the valid records end.
fn records(bytes: &[u8]) -> (BTreeMap<AllocationId, Kept>, usize) {
    let mut records_by_id = BTreeMap::new();
    if !bytes.starts_with(&MAGIC) {
        return (records_by_id, 0);
    }
    let mut offset = MAGIC.len();
    while let Some((id, record, end_offset)) = next(bytes, offset) {
        records_by_id.insert(id, record);
        offset = end_offset;
    }
    (records_by_id, offset)
}

/// Decodes the record at `offset`, and returns it with its end offset. `None` if it is incomplete
/// or damaged.
fn next(bytes: &[u8], offset: usize) -> Option<(AllocationId, Kept, usize)> {
    let header = bytes.get(offset..offset.checked_add(HEAD_BYTES)?)?;
    let (len, checksum) = header.split_first_chunk::<4>()?;
    let len = usize::try_from(u32::from_le_bytes(*len)).ok()?;
    let body_offset = offset + HEAD_BYTES;
    let end_offset = body_offset.checked_add(len)?;
    let body = bytes.get(body_offset..end_offset)?;
    if crc32fast::hash(body).to_le_bytes()[..] != *checksum {
        return None;
    }
    let (id, record) = minicbor::decode(body).ok()?;
    Some((id, record, end_offset))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{MemoryDisk, TestEnv};
    use yard_common::id::{JobId, NodeId};
    use yard_core::command::Stamp;

    fn noted(allocation: u64, job: u64) -> Noted {
        let record = Kept {
            job: JobId(job),
            links: Vec::new(),
            shares: vec![(NodeId(4), 0)],
            granted: Stamp { cluster_ms: 5, wall_ms: 6 },
            starts: Vec::new(),
            ends: Vec::new(),
            faults: Vec::new(),
            saves: false,
            names: Default::default(),
            network: None,
        };
        (AllocationId(allocation), record)
    }

    fn open(disk: &MemoryDisk) -> (AttemptJournal, Vec<Noted>) {
        let env: Arc<dyn Env> = Arc::new(TestEnv::new(disk.clone(), 1, 1_000_000));
        AttemptJournal::open(PathBuf::from("/attempts"), env)
    }

    fn stored_records(disk: &MemoryDisk) -> Vec<Noted> {
        let (_, records) = open(disk);
        records
    }

    /// For a write that must append, and not rewrite the file.
    fn never() -> Vec<Noted> {
        panic!("the file must not be rewritten")
    }

    #[test]
    fn the_last_word_on_an_allocation_is_read() {
        let disk = MemoryDisk::default();
        let (mut journal, initial_records) = open(&disk);
        assert_eq!(initial_records, []);
        journal.note(&[noted(1, 8)], || vec![noted(1, 8)]).unwrap();
        journal.note(&[noted(2, 8), noted(1, 9)], never).unwrap();
        assert_eq!(stored_records(&disk), [noted(1, 9), noted(2, 8)]);
        // After a restart, the journal appends to the existing file.
        let (mut journal, _) = open(&disk);
        journal.note(&[noted(3, 9)], never).unwrap();
        assert_eq!(stored_records(&disk), [noted(1, 9), noted(2, 8), noted(3, 9)]);
    }

    #[test]
    fn behind_damage_nothing_counts_and_the_file_is_written_anew() {
        let disk = MemoryDisk::default();
        let (mut journal, _) = open(&disk);
        journal.note(&[noted(1, 8)], || vec![noted(1, 8)]).unwrap();
        journal.note(&[noted(2, 8)], never).unwrap();
        let file = disk.folder().open(FILE_NAME).unwrap();
        file.write_at(file.size().unwrap() - 1, &[0xff]).unwrap();
        let (mut journal, intact_records) = open(&disk);
        assert_eq!(intact_records, [noted(1, 8)]);
        journal.note(&[noted(3, 8)], || vec![noted(1, 8), noted(3, 8)]).unwrap();
        assert_eq!(stored_records(&disk), [noted(1, 8), noted(3, 8)]);
    }

    #[test]
    fn a_file_that_grows_is_written_anew_and_stays_bounded() {
        let disk = MemoryDisk::default();
        let (mut journal, _) = open(&disk);
        let entries: Vec<Noted> = (0..2_000).map(|id| noted(id, 8)).collect();
        for _ in 0..100 {
            journal.note(&entries, || entries.clone()).unwrap();
            let len = journal.open.as_ref().unwrap().len;
            assert!(len < 2 * WORTH_BYTES, "{len}");
        }
        assert_eq!(stored_records(&disk), entries);
    }

    #[test]
    fn a_disk_that_is_nearly_full_gets_nothing() {
        let disk = MemoryDisk::default();
        disk.set_capacity(Some(1 << 20));
        let (mut journal, _) = open(&disk);
        let error = journal.note(&[noted(1, 8)], || vec![noted(1, 8)]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        disk.set_capacity(None);
        journal.note(&[noted(2, 8)], || vec![noted(1, 8), noted(2, 8)]).unwrap();
        assert_eq!(stored_records(&disk).len(), 2);
    }
}
