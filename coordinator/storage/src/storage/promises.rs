//! The file of lease promises. A promise not to renew a node's lease must be durable before it is
//! sent.

use super::StorageError;
use super::frame;
use super::record::{FORMAT, Identity, PromisesHead, to_bytes};
use super::segment::{check_head, write_again};
use super::snapshot::write_whole;
use crate::env::{Env, File, Folder, run_blocking};
use crate::limits::PROMISES_ROOM_BYTES;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use yard_common::id::{LeaseId, NodeId};
use yard_core::lease::PromiseRecord;

pub(super) const NAME: &str = "promises";

/// A coordinator's durable lease promises. Clones refer to the same file.
#[derive(Clone)]
pub struct Promises {
    env: Arc<dyn Env>,
    kept: Arc<Mutex<Kept>>,
}

struct Kept {
    folder: Arc<dyn Folder>,
    identity: Identity,
    file: Arc<dyn File>,
    /// The preallocated length of the file.
    length: u64,
    /// The offset at which the next frame will be written.
    end: u64,
    /// The CRC that the next frame chains from.
    crc: u32,
    /// For each node, the highest lease id in any promise.
    latest: BTreeMap<NodeId, LeaseId>,
    /// The error of a failed write. Once it is set, all further writes fail with it.
    failed: Option<StorageError>,
}

/// Atomically creates or replaces the file, with these records and free space for appends.
pub(super) fn create(
    directory: &dyn Folder,
    identity: &Identity,
    records: &[PromiseRecord],
) -> Result<(), StorageError> {
    let record_bytes = to_bytes(&records);
    // The file is preallocated to this length, so a shorter file must have been truncated.
    let length = record_bytes.len() as u64 + PROMISES_ROOM_BYTES;
    let header = to_bytes(&PromisesHead { format: FORMAT, identity: *identity, length });
    write_whole(
        directory,
        NAME,
        &[&header, &record_bytes],
        usize::try_from(length).unwrap_or_default(),
    )
}

impl Kept {
    fn load(directory: &Arc<dyn Folder>, identity: Identity) -> Result<Kept, StorageError> {
        let file = directory.open(NAME).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => StorageError::Missing { file: NAME.into() },
            _ => StorageError::io("open", NAME)(error),
        })?;
        let bytes = file.read_all().map_err(StorageError::io("read", NAME))?;
        let scan = frame::scan(NAME, &bytes, Some(0))?;
        let damage_error =
            |problem| StorageError::Damaged { file: NAME.into(), offset: 0, what: problem };
        let format_error = |_| damage_error("the file has an unknown format");
        let (header_range, record_ranges) =
            scan.bodies.split_first().ok_or_else(|| damage_error("the file is truncated"))?;
        let header: PromisesHead =
            minicbor::decode(&bytes[header_range.clone()]).map_err(format_error)?;
        check_head(NAME, header.format, &header.identity, &identity)?;
        if record_ranges.is_empty() {
            return Err(damage_error("the file is truncated"));
        }
        if (bytes.len() as u64) < header.length {
            return Err(damage_error("the file is shorter than its recorded length"));
        }
        let mut promises_file = Kept {
            folder: Arc::clone(directory),
            identity,
            file,
            length: header.length,
            end: scan.end as u64,
            crc: scan.crc,
            latest: BTreeMap::new(),
            failed: None,
        };
        for range in record_ranges {
            let records: Vec<PromiseRecord> =
                minicbor::decode(&bytes[range.clone()]).map_err(format_error)?;
            promises_file.note(&records);
        }
        write_again(&*promises_file.file, NAME, bytes, &scan)?;
        Ok(promises_file)
    }

    fn note(&mut self, records: &[PromiseRecord]) {
        for record in records {
            let highest_lease = self.latest.entry(record.node).or_insert(record.lease);
            *highest_lease = record.lease.max(*highest_lease);
        }
    }

    fn records(&self) -> Vec<PromiseRecord> {
        let to_record =
            |(node, lease): (&NodeId, &LeaseId)| PromiseRecord { node: *node, lease: *lease };
        self.latest.iter().map(to_record).collect()
    }

    fn persist(&mut self, records: &[PromiseRecord]) -> Result<(), StorageError> {
        let mut buffer = Vec::new();
        let frame_start = frame::begin(&mut buffer);
        buffer.extend_from_slice(&to_bytes(&records));
        let crc = frame::finish(&mut buffer, frame_start, self.crc);
        if self.end + buffer.len() as u64 > self.length {
            // The preallocated space is used up: rewrite the file with one record per node.
            self.note(records);
            create(&*self.folder, &self.identity, &self.records())?;
            *self = Kept::load(&self.folder, self.identity)?;
            return Ok(());
        }
        self.file.write_at(self.end, &buffer).map_err(StorageError::io("write", NAME))?;
        self.file.sync().map_err(StorageError::io("sync", NAME))?;
        self.end += buffer.len() as u64;
        self.crc = crc;
        self.note(records);
        Ok(())
    }
}

impl Promises {
    pub(super) fn open(
        env: &Arc<dyn Env>,
        directory: &Arc<dyn Folder>,
        identity: Identity,
    ) -> Result<Promises, StorageError> {
        let file = Arc::new(Mutex::new(Kept::load(directory, identity)?));
        Ok(Promises { env: Arc::clone(env), kept: file })
    }

    /// The highest promise for each node, as input for `LeaseGrantor::restore`.
    #[must_use]
    pub fn all(&self) -> Vec<PromiseRecord> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner).records()
    }

    /// Writes promises with a single flush. They are durable when this returns.
    ///
    /// # Errors
    /// If the promises cannot be made durable. None of them may be sent in that case, and the
    /// process must exit unless the error is a full disk.
    pub async fn persist(&self, records: Vec<PromiseRecord>) -> Result<(), StorageError> {
        let file = Arc::clone(&self.kept);
        let append_records = move || {
            let mut file = file.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(error) = &file.failed {
                return Err(error.clone());
            }
            let result = file.persist(&records);
            // A full disk leaves the file unchanged, so a later write may succeed.
            file.failed = result.as_ref().err().filter(|error| !error.is_full()).cloned();
            result
        };
        run_blocking(&*self.env, append_records).await
    }
}
