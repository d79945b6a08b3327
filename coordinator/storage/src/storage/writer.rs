//! The log writer. It writes all queued operations as one frame, with a single flush (group
//! commit).

use super::frame;
use super::index::{EntryLocation, Index};
use super::log::Done;
use super::record::{Entry, FORMAT, Identity, Position, Record, SegmentHead, Vote};
use super::reserved_space::{self, Reserve};
use super::segment::{Segment, Sizes, next_crc, put};
use super::{StorageError, frame::OVERHEAD};
use crate::env::{Env, Folder};
use crate::limits::LOG_FLUSH_BYTES_MAX;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::mpsc;
use yard_common::id::LogIndex;

/// A queued write. Writes become durable in queue order.
pub(super) struct Job {
    pub(super) what: What,
    /// Called when the operation is durable, or has failed.
    pub(super) done: Done,
}

/// A change to the log or to the vote.
pub(super) enum What {
    /// Entries to append, each with the append id that [`Index::push`] returned.
    Append(Vec<(u64, Entry)>),
    Vote(Vote),
    Truncate(LogIndex),
    Purge(Position),
}

/// A segment that takes no more writes.
pub(super) struct Full {
    pub(super) name: Arc<str>,
    /// The highest entry index that was ever written to the segment, even if truncated since.
    pub(super) highest: u64,
}

/// The log's state on disk, which lags behind the [`Index`].
pub(super) struct Durable {
    pub(super) vote: Option<Vote>,
    pub(super) purged: Option<Position>,
    pub(super) last: LogIndex,
}

/// Owns the segment files, and performs all writes to the log.
pub(super) struct Writer {
    pub(super) env: Arc<dyn Env>,
    pub(super) folder: Arc<dyn Folder>,
    pub(super) identity: Identity,
    pub(super) sizes: Sizes,
    pub(super) index: Arc<Mutex<Index>>,
    /// When the running flush started, on the boot clock. 0 if no flush is running.
    pub(super) busy_since_ms: Arc<AtomicU64>,
    /// Disk space that is reserved for the log in case the disk fills up.
    pub(super) reserve: Reserve,
    /// Bytes that can be appended to the current segment without allocating disk space.
    pub(super) left: Arc<AtomicU64>,
    /// The estimated size of the entries in the queue.
    pub(super) queued: Arc<AtomicU64>,
    pub(super) full: VecDeque<Full>,
    pub(super) current: Segment,
    /// The highest entry index that was written to the current segment.
    pub(super) highest: u64,
    pub(super) durable: Durable,
    /// The error of a failed write. Once it is set, all further writes fail with it.
    pub(super) failed: Option<StorageError>,
}

/// The location of an encoded entry, relative to the start of its frame.
struct Put {
    index: LogIndex,
    ticket: u64,
    offset: usize,
    len: usize,
}

impl Writer {
    /// Writes batches of requests until all senders have been dropped.
    pub(super) async fn run(mut self, mut write_rx: mpsc::Receiver<Job>) {
        while let Some(request) = write_rx.recv().await {
            let mut batch_bytes = request.what.bytes();
            let mut batch = vec![request];
            while batch_bytes < LOG_FLUSH_BYTES_MAX
                && let Ok(request) = write_rx.try_recv()
            {
                batch_bytes += request.what.bytes();
                batch.push(request);
            }
            self.write(batch);
        }
    }

    /// Makes a batch durable, and calls each request's callback with the result.
    fn write(&mut self, batch: Vec<Job>) {
        let result = match &self.failed {
            Some(error) => Err(error.clone()),
            None => {
                self.busy_since_ms.store(self.env.boot_ms().max(1), Ordering::Release);
                let result = self.flush(&batch);
                self.busy_since_ms.store(0, Ordering::Release);
                result
            }
        };
        if let Err(error) = &result {
            // Never retry: the kernel may have dropped the data that it could not write.
            self.failed = Some(error.clone());
        }
        for request in batch {
            if let What::Append(_) = &request.what {
                self.queued.fetch_sub(request.what.bytes() as u64, Ordering::AcqRel);
            }
            (request.done)(result.clone());
        }
    }

    fn flush(&mut self, batch: &[Job]) -> Result<(), StorageError> {
        let mut buffer = Vec::new();
        let frame_start = frame::begin(&mut buffer);
        let mut encoded_entries = Vec::new();
        for request in batch {
            encode(&request.what, &mut buffer, &mut encoded_entries);
        }
        let frame_bytes = (buffer.len() + OVERHEAD) as u64;
        if self.current.end + frame_bytes > self.sizes.segment {
            // If the disk is too full for a new segment, keep using the current one's preallocated
            // space.
            match self.roll(None) {
                Err(error) if error.is_full() => {}
                result => result?,
            }
        }
        let frame_offset = match self.current.write(&mut buffer, frame_start) {
            Err(error) if error.is_full() => {
                let reserve_mutex = self.reserve.turn();
                let _guard = reserve_mutex.lock().unwrap_or_else(PoisonError::into_inner);
                let reserve_bytes = self.reserve.take();
                if reserve_bytes.is_none() {
                    return Err(error);
                }
                self.roll(reserve_bytes)?;
                self.current.write(&mut buffer, frame_start)?
            }
            result => result?,
        };
        self.left.store(self.current.left(), Ordering::Release);
        for request in batch {
            self.durable.note(&request.what);
        }
        let mut index = self.index.lock().unwrap_or_else(PoisonError::into_inner);
        for entry in encoded_entries {
            self.highest = self.highest.max(entry.index.0);
            let location = EntryLocation {
                file: Arc::clone(&self.current.file),
                name: Arc::clone(&self.current.name),
                offset: frame_offset + entry.offset as u64,
                len: entry.len,
            };
            index.placed(entry.index, entry.ticket, location);
        }
        drop(index);
        self.drop_purged()
    }

    /// Rolls over to a new segment. With `reserve_bytes`, the segment is made from the reserve
    /// file, which has that size.
    fn roll(&mut self, reserve_bytes: Option<u64>) -> Result<(), StorageError> {
        let build_header = |length| SegmentHead {
            format: FORMAT,
            identity: self.identity,
            number: self.current.number + 1,
            vote: self.durable.vote,
            purged: self.durable.purged,
            last: self.durable.last,
            length,
        };
        let previous_crc = next_crc(self.current.crc);
        let grow_bytes = self.sizes.grow;
        let next_segment = match reserve_bytes {
            None => {
                Segment::create(&*self.folder, build_header(grow_bytes), previous_crc, grow_bytes)?
            }
            Some(length_bytes) => Segment::begin_in(
                &*self.folder,
                reserved_space::NAME,
                build_header(length_bytes),
                previous_crc,
                grow_bytes,
            )?,
        };
        let old_segment = std::mem::replace(&mut self.current, next_segment);
        self.full.push_back(Full { name: old_segment.close()?, highest: self.highest });
        self.highest = 0;
        Ok(())
    }

    /// Removes the oldest segments whose entries have all been purged. The purge record is already
    /// durable.
    fn drop_purged(&mut self) -> Result<(), StorageError> {
        let last_purged_index = self.durable.purged.map_or(0, |position| position.index.0);
        while let Some(segment) =
            self.full.pop_front_if(|segment| segment.highest <= last_purged_index)
        {
            self.folder.remove(&segment.name).map_err(StorageError::io("remove", &segment.name))?;
            // Flush after each removal, so that a crash never leaves a gap in the segment numbers.
            self.folder.sync().map_err(StorageError::io("sync the directory of", &segment.name))?;
        }
        Ok(())
    }
}

impl What {
    /// The estimated size of the operation's records.
    pub(super) fn bytes(&self) -> usize {
        use super::record::Payload;
        const RECORD_OVERHEAD_BYTES: usize = 64;
        match self {
            What::Append(entries) => {
                let payload_bytes = |entry: &Entry| match &entry.payload {
                    Payload::Commands(bytes) => bytes.len(),
                    Payload::Blank | Payload::Members(_) => 0,
                };
                entries.iter().map(|(_, entry)| RECORD_OVERHEAD_BYTES + payload_bytes(entry)).sum()
            }
            What::Vote(_) | What::Truncate(_) | What::Purge(_) => RECORD_OVERHEAD_BYTES,
        }
    }
}

impl Durable {
    /// Applies an operation that has just become durable.
    pub(super) fn note(&mut self, operation: &What) {
        match operation {
            What::Append(entries) => {
                if let Some((_, entry)) = entries.last() {
                    self.last = entry.position.index;
                }
            }
            What::Vote(vote) => self.vote = Some(*vote),
            What::Truncate(last_kept) => self.last = self.last.min(*last_kept),
            What::Purge(last_purged) => {
                self.purged = self.purged.max(Some(*last_purged));
                self.last = self.last.max(last_purged.index);
            }
        }
    }
}

/// Appends an operation's records to `buffer`, and the locations of its entries to
/// `encoded_entries`.
fn encode(operation: &What, buffer: &mut Vec<u8>, encoded_entries: &mut Vec<Put>) {
    match operation {
        What::Append(entries) => {
            for (append_id, entry) in entries {
                let offset = buffer.len();
                put(buffer, &Record::Entry(entry.clone()));
                let index = entry.position.index;
                let append_id = *append_id;
                encoded_entries.push(Put {
                    index,
                    ticket: append_id,
                    offset,
                    len: buffer.len() - offset,
                });
            }
        }
        What::Vote(vote) => put(buffer, &Record::Vote(*vote)),
        What::Truncate(last_kept) => put(buffer, &Record::Truncate(*last_kept)),
        What::Purge(last_purged) => put(buffer, &Record::Purge(*last_purged)),
    }
}
