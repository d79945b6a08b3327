//! The attempt journal, which stores the attempt history on disk. From it, a restarted coordinator
//! learns where attempts ran, and thus which nodes have their logs and outputs.
//!
//! The journal is one append-only file of records. Each holds an [`AllocationEntry`]: an
//! allocation's id and its [`AllocationRecord`]. The last record of an allocation supersedes
//! earlier ones. Writes are not flushed, except during a restore from a backup, so a power loss can
//! drop the latest records. The records are not in the replicated state, where each finished task
//! would enlarge every snapshot with data that is rarely read.
//!
//! **Invariants.** The journal never uses disk space that the Raft log needs. A journal error is
//! never fatal: the file is rewritten with the next change.

use super::{AllocationEntry, AllocationRecord};
use crate::env::{DirectoryHandle, Env, File};
use crate::limits::{ATTEMPT_JOURNAL_BYTES_MAX, ATTEMPT_JOURNAL_FREE_BYTES_MIN};
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use yard_common::id::AllocationId;

/// The journal's file. "Book", here and in [`MAGIC`], is the disk format's word for the journal.
const FILE_NAME: &str = "attempts.book";
/// The name of a new journal file while it is being written.
const TEMPORARY_FILE_NAME: &str = "attempts.new";
/// The first bytes of the file. The last digit is the format version.
const MAGIC: [u8; 8] = *b"ydbook01";
/// The size of a record's header: the length and the checksum of its body.
const RECORD_HEADER_BYTES: usize = 8;
/// The file size below which superseded records never trigger a rewrite.
const REWRITE_BYTES_MIN: u64 = 4 << 20;

/// The journal of one coordinator.
pub struct AttemptJournal {
    directory_path: PathBuf,
    env: Arc<dyn Env>,
    /// `None` if the next change must rewrite the file.
    open_file: Option<OpenFile>,
}

struct OpenFile {
    directory: Arc<dyn DirectoryHandle>,
    file: Arc<dyn File>,
    len_bytes: u64,
    /// The length at which the file is rewritten.
    rewrite_threshold_bytes: u64,
}

impl AttemptJournal {
    /// Opens the journal in a directory, which is created if necessary, and returns its records. An
    /// unreadable journal counts as empty.
    pub fn open(
        directory_path: PathBuf,
        env: Arc<dyn Env>,
    ) -> (AttemptJournal, Vec<AllocationEntry>) {
        let mut journal = AttemptJournal { directory_path, env, open_file: None };
        let records = journal.load().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the attempt history");
            Vec::new()
        });
        (journal, records)
    }

    /// Writes and flushes the journal of a restored coordinator.
    pub fn create(
        directory_path: PathBuf,
        env: Arc<dyn Env>,
        records: &[AllocationEntry],
    ) -> io::Result<()> {
        let mut journal = AttemptJournal { directory_path, env, open_file: None };
        if !records.is_empty() {
            journal.rewrite(records)?;
        }
        journal.open_file.map_or(Ok(()), |open_file| {
            open_file.file.sync().and_then(|()| open_file.directory.sync())
        })
    }

    fn load(&mut self) -> io::Result<Vec<AllocationEntry>> {
        let directory = self.env.open_directory(&self.directory_path)?;
        let file = match directory.open(FILE_NAME) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        if file.size()? > ATTEMPT_JOURNAL_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let bytes = file.read_all()?;
        let (records_by_id, valid_len) = decode_records(&bytes);
        // Records appended after damage could never be read. So a damaged file is not kept open,
        // which makes the next change rewrite it.
        if valid_len == bytes.len() {
            // It is unknown here how much of the file is superseded, so assume half of it.
            let len = valid_len as u64;
            self.open_file = Some(OpenFile {
                directory,
                file,
                len_bytes: len,
                rewrite_threshold_bytes: rewrite_threshold_for(len / 2),
            });
        }
        Ok(records_by_id.into_iter().collect())
    }

    /// Appends the changed records. If the file must be rewritten instead, `all_records` supplies
    /// its contents.
    ///
    /// # Errors
    /// File system errors, and `StorageFull` if the disk has too little free space.
    pub fn write_changes(
        &mut self,
        changed_records: &[AllocationEntry],
        all_records: impl FnOnce() -> Vec<AllocationEntry>,
    ) -> io::Result<()> {
        let result = match &mut self.open_file {
            Some(open_file) if open_file.len_bytes < open_file.rewrite_threshold_bytes => {
                open_file.append(changed_records)
            }
            Some(_) | None => self.rewrite(&all_records()),
        };
        if result.is_err() {
            self.open_file = None;
        }
        result
    }

    fn rewrite(&mut self, all_records: &[AllocationEntry]) -> io::Result<()> {
        let directory = self.env.open_directory(&self.directory_path)?;
        check_free_space(&*directory)?;
        let mut encoded_records = Vec::new();
        let mut len = MAGIC.len();
        // Newest first, so that the size limit drops the oldest records.
        for record in all_records.iter().rev() {
            let encoded_record = encode_record(record)?;
            if (len + encoded_record.len()) as u64 > ATTEMPT_JOURNAL_BYTES_MAX / 2 {
                break;
            }
            len += encoded_record.len();
            encoded_records.push(encoded_record);
        }
        let mut bytes = MAGIC.to_vec();
        encoded_records
            .iter()
            .rev()
            .for_each(|encoded_record| bytes.extend_from_slice(encoded_record));
        match directory.remove(TEMPORARY_FILE_NAME) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        let file = directory.create(TEMPORARY_FILE_NAME)?;
        file.write_at(0, &bytes)?;
        directory.rename(TEMPORARY_FILE_NAME, FILE_NAME)?;
        let len = bytes.len() as u64;
        self.open_file = Some(OpenFile {
            directory,
            file,
            len_bytes: len,
            rewrite_threshold_bytes: rewrite_threshold_for(len),
        });
        Ok(())
    }
}

impl OpenFile {
    fn append(&mut self, changed_records: &[AllocationEntry]) -> io::Result<()> {
        check_free_space(&*self.directory)?;
        let mut bytes = Vec::new();
        for record in changed_records {
            bytes.extend_from_slice(&encode_record(record)?);
        }
        self.file.write_at(self.len_bytes, &bytes)?;
        self.len_bytes += bytes.len() as u64;
        Ok(())
    }
}

/// Reads the journal in the directory of a stopped coordinator, up to any damage. Does not modify
/// the directory.
pub fn read_offline(directory: &Path) -> io::Result<Vec<AllocationEntry>> {
    let file = match std::fs::File::open(directory.join(FILE_NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        file => file?,
    };
    let mut bytes = Vec::new();
    file.take(ATTEMPT_JOURNAL_BYTES_MAX).read_to_end(&mut bytes)?;
    let (records_by_id, _) = decode_records(&bytes);
    Ok(records_by_id.into_iter().collect())
}

/// The length at which to rewrite a file in which `live_len` bytes are not superseded.
fn rewrite_threshold_for(live_len: u64) -> u64 {
    REWRITE_BYTES_MIN.max(2 * live_len)
}

fn check_free_space(directory: &dyn DirectoryHandle) -> io::Result<()> {
    if directory.free_bytes()? < ATTEMPT_JOURNAL_FREE_BYTES_MIN {
        Err(io::ErrorKind::StorageFull.into())
    } else {
        Ok(())
    }
}

fn encode_record(record: &AllocationEntry) -> io::Result<Vec<u8>> {
    let body = minicbor::to_vec(record).map_err(io::Error::other)?;
    let body_len = u32::try_from(body.len()).map_err(io::Error::other)?;
    let mut encoded_record = body_len.to_le_bytes().to_vec();
    encoded_record.extend_from_slice(&crc32fast::hash(&body).to_le_bytes());
    encoded_record.extend_from_slice(&body);
    Ok(encoded_record)
}

/// The latest record of each allocation, and the offset at which the valid records end.
fn decode_records(bytes: &[u8]) -> (BTreeMap<AllocationId, AllocationRecord>, usize) {
    let mut records_by_id = BTreeMap::new();
    if !bytes.starts_with(&MAGIC) {
        return (records_by_id, 0);
    }
    let mut offset = MAGIC.len();
    while let Some((id, record, end_offset)) = decode_record_at(bytes, offset) {
        records_by_id.insert(id, record);
        offset = end_offset;
    }
    (records_by_id, offset)
}

/// Decodes the record at `offset`, and returns it with its end offset. `None` if it is incomplete
/// or damaged.
fn decode_record_at(
    bytes: &[u8],
    offset: usize,
) -> Option<(AllocationId, AllocationRecord, usize)> {
    let header = bytes.get(offset..offset.checked_add(RECORD_HEADER_BYTES)?)?;
    let (body_len, checksum) = header.split_first_chunk::<4>()?;
    let body_len = usize::try_from(u32::from_le_bytes(*body_len)).ok()?;
    let body_offset = offset + RECORD_HEADER_BYTES;
    let end_offset = body_offset.checked_add(body_len)?;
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

    fn test_record(allocation_id: u64, job_id: u64) -> AllocationEntry {
        let record = AllocationRecord {
            job: JobId(job_id),
            links: Vec::new(),
            assignments: vec![(NodeId(4), 0)],
            granted_at: Stamp { cluster_ms: 5, wall_ms: 6 },
            attempt_starts: Vec::new(),
            attempt_ends: Vec::new(),
            failures: Vec::new(),
            activity: None,
            saves_files: false,
            node_names: Default::default(),
            network: None,
            findings: BTreeMap::new(),
        };
        (AllocationId(allocation_id), record)
    }

    fn open_journal(disk: &MemoryDisk) -> (AttemptJournal, Vec<AllocationEntry>) {
        let seed = 1;
        let start_wall_ms = 1_000_000;
        let env: Arc<dyn Env> = Arc::new(TestEnv::new(disk.clone(), seed, start_wall_ms));
        AttemptJournal::open(PathBuf::from("/attempts"), env)
    }

    fn stored_records(disk: &MemoryDisk) -> Vec<AllocationEntry> {
        let (_, records) = open_journal(disk);
        records
    }

    /// Supplies `all_records` for a write that must append, and not rewrite the file.
    fn panic_on_rewrite() -> Vec<AllocationEntry> {
        panic!("the file must not be rewritten")
    }

    #[test]
    fn last_record_of_an_allocation_supersedes_earlier_ones() {
        let disk = MemoryDisk::default();
        let (mut journal, initial_records) = open_journal(&disk);
        assert_eq!(initial_records, []);
        journal.write_changes(&[test_record(1, 8)], || vec![test_record(1, 8)]).unwrap();
        journal.write_changes(&[test_record(2, 8), test_record(1, 9)], panic_on_rewrite).unwrap();
        assert_eq!(stored_records(&disk), [test_record(1, 9), test_record(2, 8)]);
        // After a restart, the journal appends to the existing file.
        let (mut journal, _) = open_journal(&disk);
        journal.write_changes(&[test_record(3, 9)], panic_on_rewrite).unwrap();
        assert_eq!(
            stored_records(&disk),
            [test_record(1, 9), test_record(2, 8), test_record(3, 9)]
        );
    }

    #[test]
    fn damaged_record_is_dropped_and_the_file_is_rewritten() {
        let disk = MemoryDisk::default();
        let (mut journal, _) = open_journal(&disk);
        journal.write_changes(&[test_record(1, 8)], || vec![test_record(1, 8)]).unwrap();
        journal.write_changes(&[test_record(2, 8)], panic_on_rewrite).unwrap();
        let file = disk.open_directory().open(FILE_NAME).unwrap();
        file.write_at(file.size().unwrap() - 1, &[0xff]).unwrap();
        let (mut journal, intact_records) = open_journal(&disk);
        assert_eq!(intact_records, [test_record(1, 8)]);
        journal
            .write_changes(&[test_record(3, 8)], || vec![test_record(1, 8), test_record(3, 8)])
            .unwrap();
        assert_eq!(stored_records(&disk), [test_record(1, 8), test_record(3, 8)]);
    }

    #[test]
    fn rewrites_limit_the_size_of_a_growing_file() {
        let disk = MemoryDisk::default();
        let (mut journal, _) = open_journal(&disk);
        let records: Vec<AllocationEntry> = (0..2_000).map(|id| test_record(id, 8)).collect();
        for _ in 0..100 {
            journal.write_changes(&records, || records.clone()).unwrap();
            let len = journal.open_file.as_ref().unwrap().len_bytes;
            assert!(len < 2 * REWRITE_BYTES_MIN, "{len}");
        }
        assert_eq!(stored_records(&disk), records);
    }

    #[test]
    fn nothing_is_written_to_a_nearly_full_disk() {
        let disk = MemoryDisk::default();
        disk.set_capacity(Some(1 << 20));
        let (mut journal, _) = open_journal(&disk);
        let error =
            journal.write_changes(&[test_record(1, 8)], || vec![test_record(1, 8)]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        disk.set_capacity(None);
        journal
            .write_changes(&[test_record(2, 8)], || vec![test_record(1, 8), test_record(2, 8)])
            .unwrap();
        assert_eq!(stored_records(&disk).len(), 2);
    }
}
