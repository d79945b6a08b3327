//! Snapshots: the complete state in one file, in chunks that can be verified individually.
//!
//! The file consists of checksummed *frames*: a header with the snapshot's metadata, the chunks,
//! and a trailer that marks the file as complete. A snapshot is written and flushed under a
//! temporary name. It is then *committed* by a rename, unless a newer snapshot was committed first.
//! So an incomplete file under a final name cannot result from a crash, and counts as damaged. A
//! file that is never renamed is removed when its last handle is dropped.

use super::StorageError;
use super::frame::{self, FRAME_OVERHEAD_BYTES};
use super::open::TEMPORARY_SUFFIX;
use super::record::{
    FORMAT_VERSION, Position, SnapshotHeader, SnapshotMeta, SnapshotTrailer, StorageIdentity,
    to_cbor,
};
use super::segment::check_format_and_identity;
use crate::env::{DirectoryHandle, Env, File};
use crate::limits::SNAPSHOT_CHUNK_BYTES;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use yard_common::id::{LeaderId, LogIndex, MemberId};

/// A snapshot is flushed each time this many bytes have been written.
const FLUSH_INTERVAL_BYTES: u64 = 8 << 20;

/// A coordinator's snapshot files.
#[derive(Clone)]
pub struct SnapshotStore {
    env: Arc<dyn Env>,
    directory: Arc<dyn DirectoryHandle>,
    identity: StorageIdentity,
    latest_at_open: Option<Snapshot>,
    /// The last log index in the latest committed snapshot. [`SnapshotStore::commit`] holds this
    /// mutex for the whole call.
    latest_index: Arc<Mutex<LogIndex>>,
    next_temporary_number: Arc<AtomicU64>,
}

/// A complete snapshot. Clones refer to the same file.
#[derive(Clone)]
pub struct Snapshot {
    file: Arc<dyn File>,
    /// The final file name, which the file gets when the snapshot is committed.
    name: Arc<str>,
    meta: Arc<SnapshotMeta>,
    first_chunk_offset: u64,
    state_bytes: u64,
    /// The temporary file that the snapshot was written to. `None` if it was found at startup.
    temporary_file: Option<Arc<TemporaryFile>>,
}

/// A snapshot file under its temporary name. Dropping this removes the file unless it was renamed.
struct TemporaryFile {
    directory: Arc<dyn DirectoryHandle>,
    name: String,
    is_renamed: AtomicBool,
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if !self.is_renamed.load(Ordering::Acquire) {
            // If this fails, the file is removed when the directory is next opened.
            let _ = self.directory.remove(&self.name);
        }
    }
}

/// A snapshot that is being written.
pub struct SnapshotWriter {
    file: Arc<dyn File>,
    temporary_file: Arc<TemporaryFile>,
    meta: SnapshotMeta,
    last_crc: u32,
    first_chunk_offset: u64,
    write_offset: u64,
    /// The file has been flushed up to this offset.
    flushed_offset: u64,
    state_bytes: u64,
    /// The body of the next frame.
    pending_body: Vec<u8>,
}

/// Atomically creates or replaces a file, with one frame for each body. A file shorter than
/// `file_len_min` bytes is padded with zeros.
pub(super) fn write_file_atomically(
    directory: &dyn DirectoryHandle,
    name: &str,
    bodies: &[&[u8]],
    file_len_min: usize,
) -> Result<(), StorageError> {
    let temporary_name = format!("{name}{TEMPORARY_SUFFIX}");
    let file =
        directory.create(&temporary_name).map_err(StorageError::io("create", &temporary_name))?;
    let mut buffer = Vec::new();
    let mut crc = 0;
    for body in bodies {
        let frame_start = frame::begin(&mut buffer);
        buffer.extend_from_slice(body);
        crc = frame::finish(&mut buffer, frame_start, crc);
    }
    buffer.resize(buffer.len().max(file_len_min), 0);
    if let Err(error) =
        file.write_at(0, &buffer).map_err(StorageError::io("write", &temporary_name))
    {
        // Best effort: the partial file is useless, and a retry needs its name.
        let _ = directory.remove(&temporary_name);
        return Err(error);
    }
    file.sync().map_err(StorageError::io("sync", &temporary_name))?;
    directory.rename(&temporary_name, name).map_err(StorageError::io("rename", &temporary_name))?;
    directory.sync().map_err(StorageError::io("sync the directory of", name))
}

fn snapshot_file_name(position: Position) -> String {
    let LeaderId { term, member } = position.leader;
    format!("snapshot-{:020}-{term}-{member}", position.index.0)
}

fn parse_snapshot_position(name: &str) -> Option<Position> {
    let mut parts = name.strip_prefix("snapshot-")?.splitn(3, '-');
    let mut next_number = || parts.next()?.parse().ok();
    let index = LogIndex(next_number()?);
    let term = next_number()?;
    let member = MemberId(next_number()?);
    Some(Position { leader: LeaderId { term, member }, index })
}

impl SnapshotStore {
    pub(super) fn open(
        env: &Arc<dyn Env>,
        directory: &Arc<dyn DirectoryHandle>,
        identity: StorageIdentity,
        file_names: &[String],
    ) -> Result<SnapshotStore, StorageError> {
        let mut snapshots = SnapshotStore {
            env: Arc::clone(env),
            directory: Arc::clone(directory),
            identity,
            latest_at_open: None,
            latest_index: Arc::new(Mutex::new(LogIndex(0))),
            next_temporary_number: Arc::default(),
        };
        let latest_name = file_names
            .iter()
            .max_by_key(|name| parse_snapshot_position(name).map(|position| position.index));
        if let Some(name) = latest_name.filter(|name| parse_snapshot_position(name).is_some()) {
            let snapshot = snapshots.open_and_verify(name)?;
            let mut latest_index = snapshots.latest_index.lock();
            *latest_index = snapshot.meta.last_included.index;
            drop(latest_index);
            snapshots.latest_at_open = Some(snapshot);
        }
        Ok(snapshots)
    }

    /// The environment, for running this store's blocking methods with `run_blocking`.
    #[must_use]
    pub fn env(&self) -> &Arc<dyn Env> {
        &self.env
    }

    /// The snapshot that was the latest when the directory was opened.
    #[must_use]
    pub fn latest_at_open(&self) -> Option<&Snapshot> {
        self.latest_at_open.as_ref()
    }

    /// Opens an existing snapshot, and verifies the whole file.
    fn open_and_verify(&self, name: &str) -> Result<Snapshot, StorageError> {
        let damage_error =
            |problem| StorageError::Damaged { file: name.into(), offset: 0, problem };
        let file = self.directory.open(name).map_err(StorageError::io("open", name))?;
        let bytes = file.read_all().map_err(StorageError::io("read", name))?;
        let initial_crc = Some(0);
        let scan = frame::scan(name, &bytes, initial_crc)?;
        let [header_range, chunk_ranges @ .., trailer_range] = &scan.body_ranges[..] else {
            return Err(damage_error("the file is truncated"));
        };
        // A frame ends with one marker byte after its body.
        let first_chunk_offset = header_range.end as u64 + 1;
        let header: SnapshotHeader = minicbor::decode(&bytes[header_range.clone()])
            .map_err(|_| damage_error("the file has an unknown format"))?;
        check_format_and_identity(name, header.format_version, &header.identity, &self.identity)?;
        let trailer: SnapshotTrailer = minicbor::decode(&bytes[trailer_range.clone()])
            .map_err(|_| damage_error("the file is truncated"))?;
        let chunk_bytes: usize = chunk_ranges.iter().map(ExactSizeIterator::len).sum();
        if scan.has_torn_frame
            || chunk_bytes as u64 != trailer.state_bytes
            || snapshot_file_name(header.meta.last_included) != name
        {
            return Err(damage_error("the contents do not match the file's name or trailer"));
        }
        let name = name.into();
        let meta = Arc::new(header.meta);
        Ok(Snapshot {
            file,
            name,
            meta,
            first_chunk_offset,
            state_bytes: trailer.state_bytes,
            temporary_file: None,
        })
    }

    /// Starts writing a snapshot to a temporary file. Blocks.
    ///
    /// # Errors
    /// File system errors.
    pub fn create(&self, meta: SnapshotMeta) -> Result<SnapshotWriter, StorageError> {
        let number = self.next_temporary_number.fetch_add(1, Ordering::Relaxed);
        let name = format!("snapshot-{number}{TEMPORARY_SUFFIX}");
        let file = self.directory.create(&name).map_err(StorageError::io("create", &name))?;
        let temporary_file = Arc::new(TemporaryFile {
            directory: Arc::clone(&self.directory),
            name,
            is_renamed: AtomicBool::new(false),
        });
        let header = SnapshotHeader {
            format_version: FORMAT_VERSION,
            identity: self.identity,
            meta: meta.clone(),
        };
        let mut writer = SnapshotWriter {
            file,
            temporary_file,
            meta,
            last_crc: 0,
            first_chunk_offset: 0,
            write_offset: 0,
            flushed_offset: 0,
            state_bytes: 0,
            pending_body: to_cbor(&header),
        };
        writer.write_frame()?;
        writer.first_chunk_offset = writer.write_offset;
        Ok(writer)
    }

    /// Makes a finished snapshot the one that a restart loads, and removes the older ones. Does
    /// nothing if a newer snapshot was committed first, which can happen when a follower builds a
    /// snapshot while it receives one from the leader. Blocks.
    ///
    /// # Errors
    /// File system errors.
    pub fn commit(&self, snapshot: &Snapshot) -> Result<(), StorageError> {
        let mut latest_index = self.latest_index.lock();
        let index = snapshot.meta.last_included.index;
        if *latest_index > index {
            return Ok(());
        }
        self.rename_to_final_name(snapshot)?;
        *latest_index = index;
        let names = self.directory.list().map_err(StorageError::io("list", "the directory"))?;
        for name in names.iter().filter(|name| parse_snapshot_position(name).is_some()) {
            if **name != *snapshot.name {
                self.directory.remove(name).map_err(StorageError::io("remove", name))?;
            }
        }
        Ok(())
    }

    /// Durably renames a snapshot's temporary file, unless it already has its final name.
    fn rename_to_final_name(&self, snapshot: &Snapshot) -> Result<(), StorageError> {
        let Some(temporary_file) = &snapshot.temporary_file else { return Ok(()) };
        if temporary_file.is_renamed.load(Ordering::Acquire) {
            return Ok(());
        }
        let rename_result = self.directory.rename(&temporary_file.name, &snapshot.name);
        rename_result.map_err(StorageError::io("rename", &temporary_file.name))?;
        temporary_file.is_renamed.store(true, Ordering::Release);
        self.directory.sync().map_err(StorageError::io("sync the directory of", &snapshot.name))
    }
}

impl SnapshotWriter {
    fn write_frame(&mut self) -> Result<(), StorageError> {
        let mut buffer = Vec::with_capacity(self.pending_body.len() + FRAME_OVERHEAD_BYTES);
        let frame_start = frame::begin(&mut buffer);
        buffer.append(&mut self.pending_body);
        self.last_crc = frame::finish(&mut buffer, frame_start, self.last_crc);
        let write_result = self.file.write_at(self.write_offset, &buffer);
        write_result.map_err(StorageError::io("write", &self.temporary_file.name))?;
        self.write_offset += buffer.len() as u64;
        // Flush regularly, because a flush of the log may have to wait for all unflushed data on
        // the same disk.
        if self.write_offset - self.flushed_offset >= FLUSH_INTERVAL_BYTES {
            self.file.sync().map_err(StorageError::io("sync", &self.temporary_file.name))?;
            self.flushed_offset = self.write_offset;
        }
        Ok(())
    }

    /// Appends bytes of the encoded state. Blocks.
    ///
    /// # Errors
    /// File system errors.
    pub fn write(&mut self, mut bytes: &[u8]) -> Result<(), StorageError> {
        self.state_bytes += bytes.len() as u64;
        while !bytes.is_empty() {
            let free_len = SNAPSHOT_CHUNK_BYTES - self.pending_body.len();
            let (fitting_bytes, remaining_bytes) = bytes.split_at(free_len.min(bytes.len()));
            self.pending_body.extend_from_slice(fitting_bytes);
            bytes = remaining_bytes;
            if self.pending_body.len() == SNAPSHOT_CHUNK_BYTES {
                self.write_frame()?;
            }
        }
        Ok(())
    }

    /// Writes the trailer and flushes the file, which keeps its temporary name until
    /// [`SnapshotStore::commit`]. Blocks.
    ///
    /// # Errors
    /// File system errors.
    pub fn finish(mut self) -> Result<Snapshot, StorageError> {
        if !self.pending_body.is_empty() {
            self.write_frame()?;
        }
        self.pending_body = to_cbor(&SnapshotTrailer { state_bytes: self.state_bytes });
        self.write_frame()?;
        self.file.sync().map_err(StorageError::io("sync", &self.temporary_file.name))?;
        let name = snapshot_file_name(self.meta.last_included).as_str().into();
        let file = self.file;
        let meta = Arc::new(self.meta);
        let temporary_file = Some(self.temporary_file);
        Ok(Snapshot {
            file,
            name,
            meta,
            first_chunk_offset: self.first_chunk_offset,
            state_bytes: self.state_bytes,
            temporary_file,
        })
    }
}

impl minicbor::encode::Write for SnapshotWriter {
    type Error = StorageError;

    fn write_all(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.write(bytes)
    }
}

impl Snapshot {
    /// The log position and the membership that the snapshot represents.
    #[must_use]
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// The size of the encoded state.
    #[must_use]
    pub fn state_bytes(&self) -> u64 {
        self.state_bytes
    }

    /// The number of chunks.
    #[must_use]
    pub fn chunk_count(&self) -> u64 {
        self.state_bytes.div_ceil(SNAPSHOT_CHUNK_BYTES as u64)
    }

    /// Reads and verifies one chunk. Blocks.
    ///
    /// # Errors
    /// If the disk cannot be read, or the chunk is damaged.
    pub fn read_chunk(&self, chunk_index: u64) -> Result<Vec<u8>, StorageError> {
        let full_chunk_len = SNAPSHOT_CHUNK_BYTES as u64;
        let chunk_len = full_chunk_len
            .min(self.state_bytes - (chunk_index * full_chunk_len).min(self.state_bytes));
        let offset =
            self.first_chunk_offset + chunk_index * (full_chunk_len + FRAME_OVERHEAD_BYTES as u64);
        let damage_error =
            |problem| StorageError::Damaged { file: self.name.to_string(), offset, problem };
        let mut bytes = vec![0; usize::try_from(chunk_len).unwrap_or(0) + FRAME_OVERHEAD_BYTES];
        let read_result = self.file.read_at(offset, &mut bytes);
        read_result.map_err(StorageError::io("read", &self.name))?;
        // The previous frame is not read, so its CRC is unknown.
        let previous_crc = None;
        let scan = frame::scan(&self.name, &bytes, previous_crc)?;
        match &scan.body_ranges[..] {
            [body_range] if body_range.len() as u64 == chunk_len => {
                Ok(bytes[body_range.clone()].to_vec())
            }
            _ => Err(damage_error("a chunk is corrupt")),
        }
    }

    /// Reads and verifies the whole encoded state. Blocks.
    ///
    /// # Errors
    /// If the disk cannot be read, or a chunk is damaged.
    pub fn read(&self) -> Result<Vec<u8>, StorageError> {
        let mut bytes = Vec::new();
        for chunk_index in 0..self.chunk_count() {
            bytes.extend_from_slice(&self.read_chunk(chunk_index)?);
        }
        Ok(bytes)
    }
}
