//! The writer of the Raft log, which is stored in a sequence of *segment* files. It writes each
//! batch of queued operations as one *frame*, a checksummed unit, with a single flush (group
//! commit).

use super::frame;
use super::index::{EntryLocation, Index};
use super::log::FlushCallback;
use super::record::{
    Entry, FORMAT_VERSION, Position, Record, SegmentHeader, StorageIdentity, Vote,
};
use super::reserved_space::{self, ReserveFile};
use super::segment::{Segment, SegmentSizes, encode_record, end_frame_crc};
use super::{StorageError, frame::FRAME_OVERHEAD_BYTES};
use crate::env::{DirectoryHandle, Env};
use crate::limits::RAFT_LOG_FLUSH_BYTES_MAX;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::mpsc;
use yard_common::id::LogIndex;

/// A queued write. Writes become durable in queue order.
pub(super) struct WriteRequest {
    pub(super) operation: LogOperation,
    /// Called when the operation is durable, or has failed.
    pub(super) on_flushed: FlushCallback,
}

/// A change to the log or to the vote.
pub(super) enum LogOperation {
    /// Entries to append, each with the append id that [`Index::push`] returned. That id
    /// distinguishes an entry from a truncated one with the same log index.
    Append(Vec<(u64, Entry)>),
    Vote(Vote),
    /// Removes the entries after this index.
    Truncate(LogIndex),
    /// Removes the entries up to and including this position.
    Purge(Position),
}

/// A segment that takes no more writes.
pub(super) struct ClosedSegment {
    pub(super) name: Arc<str>,
    /// The highest entry index that was ever written to the segment, even if truncated since.
    pub(super) highest_entry_index: u64,
}

/// The log's state on disk, which lags behind the in-memory [`Index`].
pub(super) struct DurableState {
    pub(super) vote: Option<Vote>,
    pub(super) last_purged: Option<Position>,
    pub(super) last_index: LogIndex,
}

/// Owns the segment files, and performs all writes to the log.
pub(super) struct Writer {
    pub(super) env: Arc<dyn Env>,
    pub(super) directory: Arc<dyn DirectoryHandle>,
    pub(super) identity: StorageIdentity,
    pub(super) sizes: SegmentSizes,
    pub(super) index: Arc<Mutex<Index>>,
    /// When the current flush started, by [`Env::monotonic_ms`]. 0 if no flush is running.
    pub(super) flush_started_at_ms: Arc<AtomicU64>,
    /// Disk space that is reserved for the log in case the disk fills up.
    pub(super) reserve: ReserveFile,
    /// Bytes that can be appended to the current segment without allocating disk space.
    pub(super) preallocated_bytes: Arc<AtomicU64>,
    /// The estimated size of the entries in the queue.
    pub(super) queued_bytes: Arc<AtomicU64>,
    pub(super) closed_segments: VecDeque<ClosedSegment>,
    pub(super) current_segment: Segment,
    /// The highest entry index that was written to the current segment.
    pub(super) highest_entry_index: u64,
    pub(super) durable_state: DurableState,
    /// The error of a failed write. Once it is set, all further writes fail with it.
    pub(super) write_error: Option<StorageError>,
}

/// An entry's log index and append id, and its byte range relative to the start of its frame.
struct EncodedEntry {
    index: LogIndex,
    append_id: u64,
    offset: usize,
    len: usize,
}

impl Writer {
    /// Writes batches of requests until all senders have been dropped.
    pub(super) async fn run(mut self, mut write_rx: mpsc::Receiver<WriteRequest>) {
        while let Some(request) = write_rx.recv().await {
            let mut batch_bytes = request.operation.estimated_bytes();
            let mut batch = vec![request];
            while batch_bytes < RAFT_LOG_FLUSH_BYTES_MAX
                && let Ok(request) = write_rx.try_recv()
            {
                batch_bytes += request.operation.estimated_bytes();
                batch.push(request);
            }
            self.process_batch(batch);
        }
    }

    /// Makes a batch durable, and calls each request's callback with the result.
    fn process_batch(&mut self, batch: Vec<WriteRequest>) {
        let result = match &self.write_error {
            Some(error) => Err(error.clone()),
            None => {
                // Store at least 1, because 0 means that no flush is running.
                self.flush_started_at_ms.store(self.env.monotonic_ms().max(1), Ordering::Release);
                let result = self.write_and_flush(&batch);
                self.flush_started_at_ms.store(0, Ordering::Release);
                result
            }
        };
        if let Err(error) = &result {
            // Never retry: the kernel may have dropped the data that it could not write.
            self.write_error = Some(error.clone());
        }
        for request in batch {
            if let LogOperation::Append(_) = &request.operation {
                self.queued_bytes
                    .fetch_sub(request.operation.estimated_bytes() as u64, Ordering::AcqRel);
            }
            (request.on_flushed)(result.clone());
        }
    }

    fn write_and_flush(&mut self, batch: &[WriteRequest]) -> Result<(), StorageError> {
        let mut buffer = Vec::new();
        let frame_start = frame::begin(&mut buffer);
        let mut encoded_entries = Vec::new();
        for request in batch {
            encode_operation(&request.operation, &mut buffer, &mut encoded_entries);
        }
        let frame_bytes = (buffer.len() + FRAME_OVERHEAD_BYTES) as u64;
        if self.current_segment.end_offset + frame_bytes > self.sizes.rollover_bytes {
            // If the disk is too full for a new segment, keep using the current one's preallocated
            // space.
            let without_reserve = None;
            match self.roll_over(without_reserve) {
                Err(error) if error.is_disk_full() => {}
                result => result?,
            }
        }
        let frame_offset = match self.current_segment.append_frame(&mut buffer, frame_start) {
            Err(error) if error.is_disk_full() => {
                // The disk is full: continue in the reserve file, if there is one.
                let reserve_mutex = self.reserve.mutex();
                let _guard = reserve_mutex.lock();
                let reserve_bytes = self.reserve.claim();
                if reserve_bytes.is_none() {
                    return Err(error);
                }
                self.roll_over(reserve_bytes)?;
                self.current_segment.append_frame(&mut buffer, frame_start)?
            }
            result => result?,
        };
        self.preallocated_bytes.store(self.current_segment.preallocated_bytes(), Ordering::Release);
        for request in batch {
            self.durable_state.apply(&request.operation);
        }
        let mut index = self.index.lock();
        for entry in encoded_entries {
            self.highest_entry_index = self.highest_entry_index.max(entry.index.0);
            let location = EntryLocation {
                file: Arc::clone(&self.current_segment.file),
                file_name: Arc::clone(&self.current_segment.name),
                offset: frame_offset + entry.offset as u64,
                len: entry.len,
            };
            index.set_location(entry.index, entry.append_id, location);
        }
        drop(index);
        self.remove_purged_segments()
    }

    /// Rolls over to a new segment. If `reserve_bytes` is set, the segment is made from the reserve
    /// file, which has that size.
    fn roll_over(&mut self, reserve_bytes: Option<u64>) -> Result<(), StorageError> {
        // `length_bytes` is the initial size of the segment's file.
        let build_header = |length_bytes| SegmentHeader {
            format_version: FORMAT_VERSION,
            identity: self.identity,
            number: self.current_segment.number + 1,
            vote: self.durable_state.vote,
            last_purged: self.durable_state.last_purged,
            last_index: self.durable_state.last_index,
            length_bytes,
        };
        // CRCs are chained across segments: the new one continues from the frame that ends the old
        // one.
        let previous_crc = end_frame_crc(self.current_segment.last_crc);
        let growth_step_bytes = self.sizes.growth_step_bytes;
        let next_segment = match reserve_bytes {
            None => Segment::create(
                &*self.directory,
                build_header(growth_step_bytes),
                previous_crc,
                growth_step_bytes,
            )?,
            Some(length_bytes) => Segment::create_from_reserve(
                &*self.directory,
                reserved_space::RESERVE_FILE,
                build_header(length_bytes),
                previous_crc,
                growth_step_bytes,
            )?,
        };
        let old_segment = std::mem::replace(&mut self.current_segment, next_segment);
        self.closed_segments.push_back(ClosedSegment {
            name: old_segment.close()?,
            highest_entry_index: self.highest_entry_index,
        });
        self.highest_entry_index = 0;
        Ok(())
    }

    /// Removes the oldest segments whose entries have all been purged. This is safe after a flush,
    /// since the record of the purge is then durable.
    fn remove_purged_segments(&mut self) -> Result<(), StorageError> {
        let last_purged_index =
            self.durable_state.last_purged.map_or(0, |position| position.index.0);
        while let Some(segment) = self
            .closed_segments
            .pop_front_if(|segment| segment.highest_entry_index <= last_purged_index)
        {
            self.directory
                .remove(&segment.name)
                .map_err(StorageError::io("remove", &segment.name))?;
            // Flush after each removal, so that a crash never leaves a gap in the segment numbers.
            self.directory
                .sync()
                .map_err(StorageError::io("sync the directory of", &segment.name))?;
        }
        Ok(())
    }
}

impl LogOperation {
    /// The estimated size of the operation's records.
    pub(super) fn estimated_bytes(&self) -> usize {
        use super::record::Payload;
        const RECORD_OVERHEAD_BYTES: usize = 64;
        match self {
            LogOperation::Append(entries) => {
                let payload_bytes = |entry: &Entry| match &entry.payload {
                    Payload::Commands(bytes) => bytes.len(),
                    Payload::Blank | Payload::Membership(_) => 0,
                };
                entries.iter().map(|(_, entry)| RECORD_OVERHEAD_BYTES + payload_bytes(entry)).sum()
            }
            LogOperation::Vote(_) | LogOperation::Truncate(_) | LogOperation::Purge(_) => {
                RECORD_OVERHEAD_BYTES
            }
        }
    }
}

impl DurableState {
    /// Applies an operation that has just become durable.
    pub(super) fn apply(&mut self, operation: &LogOperation) {
        match operation {
            LogOperation::Append(entries) => {
                if let Some((_, entry)) = entries.last() {
                    self.last_index = entry.position.index;
                }
            }
            LogOperation::Vote(vote) => self.vote = Some(*vote),
            LogOperation::Truncate(last_kept) => self.last_index = self.last_index.min(*last_kept),
            LogOperation::Purge(last_purged) => {
                self.last_purged = self.last_purged.max(Some(*last_purged));
                self.last_index = self.last_index.max(last_purged.index);
            }
        }
    }
}

/// Appends an operation's records to `buffer`, and the locations of its entries to
/// `encoded_entries`.
fn encode_operation(
    operation: &LogOperation,
    buffer: &mut Vec<u8>,
    encoded_entries: &mut Vec<EncodedEntry>,
) {
    match operation {
        LogOperation::Append(entries) => {
            for (append_id, entry) in entries {
                let offset = buffer.len();
                encode_record(buffer, &Record::Entry(entry.clone()));
                let index = entry.position.index;
                let append_id = *append_id;
                encoded_entries.push(EncodedEntry {
                    index,
                    append_id,
                    offset,
                    len: buffer.len() - offset,
                });
            }
        }
        LogOperation::Vote(vote) => encode_record(buffer, &Record::Vote(*vote)),
        LogOperation::Truncate(last_kept) => encode_record(buffer, &Record::Truncate(*last_kept)),
        LogOperation::Purge(last_purged) => encode_record(buffer, &Record::Purge(*last_purged)),
    }
}
