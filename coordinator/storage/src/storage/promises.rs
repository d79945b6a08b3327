//! The file of lease promises. Before a node is marked `Lost`, coordinators *promise* the leader
//! not to renew its lease. A promise must be durable before it is sent.
//!
//! The file is a sequence of checksummed frames: a header, and then lists of promises.

use super::StorageError;
use super::frame;
use super::record::{FORMAT_VERSION, PromisesHeader, StorageIdentity, to_cbor};
use super::segment::{check_format_and_identity, rewrite_file};
use super::snapshot::write_file_atomically;
use crate::env::{DirectoryHandle, Env, File, run_blocking};
use crate::limits::PROMISES_PREALLOCATION_BYTES;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use yard_common::id::{LeaseId, NodeId};
use yard_core::lease::PromiseRecord;

pub(super) const PROMISES_FILE: &str = "promises";

/// A coordinator's durable lease promises. Clones refer to the same file.
#[derive(Clone)]
pub struct Promises {
    env: Arc<dyn Env>,
    file: Arc<Mutex<PromisesFile>>,
}

struct PromisesFile {
    directory: Arc<dyn DirectoryHandle>,
    identity: StorageIdentity,
    file: Arc<dyn File>,
    /// The preallocated length of the file.
    length_bytes: u64,
    /// The offset at which the next frame will be written.
    end_offset: u64,
    /// The CRC of the last frame, which the CRC of the next frame continues.
    last_crc: u32,
    /// For each node, the highest lease id in any promise.
    highest_promised_leases: BTreeMap<NodeId, LeaseId>,
    /// The error of a write that failed for another reason than a full disk. Once it is set, all
    /// further writes fail with it.
    write_error: Option<StorageError>,
}

/// Atomically creates or replaces the file, with these records and free space for appends.
pub(super) fn create(
    directory: &dyn DirectoryHandle,
    identity: &StorageIdentity,
    records: &[PromiseRecord],
) -> Result<(), StorageError> {
    let record_bytes = to_cbor(&records);
    // The file is preallocated to this length, so a shorter file must have been truncated.
    let length_bytes = record_bytes.len() as u64 + PROMISES_PREALLOCATION_BYTES;
    let header = to_cbor(&PromisesHeader {
        format_version: FORMAT_VERSION,
        identity: *identity,
        length_bytes,
    });
    write_file_atomically(
        directory,
        PROMISES_FILE,
        &[&header, &record_bytes],
        usize::try_from(length_bytes).unwrap_or_default(),
    )
}

impl PromisesFile {
    /// Reads and verifies the file, and writes it back so that the loaded contents are durable.
    fn recover(
        directory: &Arc<dyn DirectoryHandle>,
        identity: StorageIdentity,
    ) -> Result<PromisesFile, StorageError> {
        let file = directory.open(PROMISES_FILE).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => StorageError::Missing { file: PROMISES_FILE.into() },
            _ => StorageError::io("open", PROMISES_FILE)(error),
        })?;
        let bytes = file.read_all().map_err(StorageError::io("read", PROMISES_FILE))?;
        let initial_crc = Some(0);
        let scan = frame::scan(PROMISES_FILE, &bytes, initial_crc)?;
        let damage_error =
            |problem| StorageError::Damaged { file: PROMISES_FILE.into(), offset: 0, problem };
        let format_error = |_| damage_error("the file has an unknown format");
        let (header_range, record_ranges) =
            scan.body_ranges.split_first().ok_or_else(|| damage_error("the file is truncated"))?;
        let header: PromisesHeader =
            minicbor::decode(&bytes[header_range.clone()]).map_err(format_error)?;
        check_format_and_identity(
            PROMISES_FILE,
            header.format_version,
            &header.identity,
            &identity,
        )?;
        if record_ranges.is_empty() {
            return Err(damage_error("the file is truncated"));
        }
        if (bytes.len() as u64) < header.length_bytes {
            return Err(damage_error("the file is shorter than its recorded length"));
        }
        let mut promises_file = PromisesFile {
            directory: Arc::clone(directory),
            identity,
            file,
            length_bytes: header.length_bytes,
            end_offset: scan.end_offset as u64,
            last_crc: scan.last_crc,
            highest_promised_leases: BTreeMap::new(),
            write_error: None,
        };
        for range in record_ranges {
            let records: Vec<PromiseRecord> =
                minicbor::decode(&bytes[range.clone()]).map_err(format_error)?;
            promises_file.update_highest_promised_leases(&records);
        }
        rewrite_file(&*promises_file.file, PROMISES_FILE, bytes, &scan)?;
        Ok(promises_file)
    }

    fn update_highest_promised_leases(&mut self, records: &[PromiseRecord]) {
        for record in records {
            let highest_lease =
                self.highest_promised_leases.entry(record.node).or_insert(record.lease);
            *highest_lease = record.lease.max(*highest_lease);
        }
    }

    fn records(&self) -> Vec<PromiseRecord> {
        let to_record =
            |(node, lease): (&NodeId, &LeaseId)| PromiseRecord { node: *node, lease: *lease };
        self.highest_promised_leases.iter().map(to_record).collect()
    }

    /// Appends the records as one frame and flushes it, or rewrites the file if they do not fit.
    fn persist(&mut self, records: &[PromiseRecord]) -> Result<(), StorageError> {
        let mut buffer = Vec::new();
        let frame_start = frame::begin(&mut buffer);
        buffer.extend_from_slice(&to_cbor(&records));
        let crc = frame::finish(&mut buffer, frame_start, self.last_crc);
        if self.end_offset + buffer.len() as u64 > self.length_bytes {
            // The preallocated space is used up: rewrite the file with one record per node.
            self.update_highest_promised_leases(records);
            create(&*self.directory, &self.identity, &self.records())?;
            *self = PromisesFile::recover(&self.directory, self.identity)?;
            return Ok(());
        }
        self.file
            .write_at(self.end_offset, &buffer)
            .map_err(StorageError::io("write", PROMISES_FILE))?;
        self.file.sync().map_err(StorageError::io("sync", PROMISES_FILE))?;
        self.end_offset += buffer.len() as u64;
        self.last_crc = crc;
        self.update_highest_promised_leases(records);
        Ok(())
    }
}

impl Promises {
    pub(super) fn open(
        env: &Arc<dyn Env>,
        directory: &Arc<dyn DirectoryHandle>,
        identity: StorageIdentity,
    ) -> Result<Promises, StorageError> {
        let file = Arc::new(Mutex::new(PromisesFile::recover(directory, identity)?));
        Ok(Promises { env: Arc::clone(env), file })
    }

    /// For each node, the promise with the highest lease id, as input for
    /// `LeaseGrantor::load_promises`.
    #[must_use]
    pub fn records(&self) -> Vec<PromiseRecord> {
        self.file.lock().records()
    }

    /// Writes promises with a single flush. They are durable when this returns.
    ///
    /// # Errors
    /// If the promises cannot be made durable. None of them may be sent in that case, and the
    /// process must exit unless the error is a full disk.
    pub async fn persist(&self, records: Vec<PromiseRecord>) -> Result<(), StorageError> {
        let file = Arc::clone(&self.file);
        let append_records = move || {
            let mut file = file.lock();
            if let Some(error) = &file.write_error {
                return Err(error.clone());
            }
            let result = file.persist(&records);
            // A full disk leaves the file unchanged, so a later write may succeed.
            file.write_error = result.as_ref().err().filter(|error| !error.is_disk_full()).cloned();
            result
        };
        run_blocking(&*self.env, append_records).await
    }
}
