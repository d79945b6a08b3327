//! The public interface to the Raft log and the vote. All writes go through one queue, in order, to
//! a single writer.

use super::StorageError;
use super::index::{EntryLocation, EntrySource, Index};
use super::record::{Entry, Position, Record, Vote};
use super::segment::decode_record;
use super::writer::{LogOperation, WriteRequest};
use crate::env::{Env, run_blocking};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{mpsc, oneshot};
use yard_common::id::LogIndex;

/// Called exactly once for a write that was queued: when the write is durable, or has failed.
pub type FlushCallback = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// A coordinator's Raft log. Clones refer to the same log, which closes when the last one is
/// dropped.
#[derive(Clone)]
pub struct Log {
    pub(super) env: Arc<dyn Env>,
    pub(super) index: Arc<Mutex<Index>>,
    pub(super) write_tx: mpsc::Sender<WriteRequest>,
    /// When the current flush started, by [`Env::monotonic_ms`]. 0 if no flush is running.
    pub(super) flush_started_at_ms: Arc<AtomicU64>,
    /// See [`LogView::preallocated_bytes`].
    pub(super) preallocated_bytes: Arc<AtomicU64>,
    /// See [`LogView::queued_bytes`].
    pub(super) queued_bytes: Arc<AtomicU64>,
    /// The latest vote that is on disk.
    pub(super) durable_vote: Arc<Mutex<Option<Vote>>>,
}

/// A read-only view of a log, which stays usable after the log has closed.
#[derive(Clone)]
pub struct LogView {
    index: Arc<Mutex<Index>>,
    preallocated_bytes: Arc<AtomicU64>,
    queued_bytes: Arc<AtomicU64>,
    durable_vote: Arc<Mutex<Option<Vote>>>,
}

impl LogView {
    /// Bytes that can be appended to the current segment without allocating disk space.
    #[must_use]
    pub fn preallocated_bytes(&self) -> u64 {
        self.preallocated_bytes.load(Ordering::Acquire)
    }

    /// The estimated size of the entries that are queued for the disk.
    #[must_use]
    pub fn queued_bytes(&self) -> u64 {
        self.queued_bytes.load(Ordering::Acquire)
    }

    /// The latest vote that is on disk. [`Log::vote`] may be newer.
    #[must_use]
    pub fn durable_vote(&self) -> Option<Vote> {
        *self.durable_vote.lock()
    }

    /// The position of the last entry, or of the last purged entry if the log is empty.
    #[must_use]
    pub fn last_position(&self) -> Option<Position> {
        self.index.lock().last_position()
    }

    /// Like [`Log::read`], but blocks.
    ///
    /// # Errors
    /// If the disk cannot be read, or an entry is damaged.
    pub fn read(
        &self,
        from: LogIndex,
        to: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, StorageError> {
        let index = self.index.lock();
        let sources = index.entry_sources(from, to, bytes_max);
        drop(index);
        load_entries(sources)
    }
}

impl Log {
    /// Returns a read-only view that does not keep the log open.
    #[must_use]
    pub fn view(&self) -> LogView {
        LogView {
            index: Arc::clone(&self.index),
            preallocated_bytes: Arc::clone(&self.preallocated_bytes),
            queued_bytes: Arc::clone(&self.queued_bytes),
            durable_vote: Arc::clone(&self.durable_vote),
        }
    }

    fn lock_index(&self) -> MutexGuard<'_, Index> {
        self.index.lock()
    }

    async fn enqueue(
        &self,
        operation: LogOperation,
        on_flushed: FlushCallback,
    ) -> Result<(), StorageError> {
        self.write_tx
            .send(WriteRequest { operation, on_flushed })
            .await
            .map_err(|_| StorageError::Closed)
    }

    /// Queues an operation, and waits until it is durable.
    async fn write_durably(&self, operation: LogOperation) -> Result<(), StorageError> {
        let (result_tx, result_rx) = oneshot::channel();
        let on_flushed = move |result| {
            // The receiver is gone if the caller's future was dropped.
            let _ = result_tx.send(result);
        };
        self.enqueue(operation, Box::new(on_flushed)).await?;
        result_rx.await.unwrap_or(Err(StorageError::Closed))
    }

    /// Appends entries. They are readable when this returns, and `on_flushed` is called once they
    /// are durable.
    ///
    /// # Errors
    /// If the entries would leave a gap, or the log is closed.
    pub async fn append(
        &self,
        entries: Vec<Entry>,
        on_flushed: FlushCallback,
    ) -> Result<(), StorageError> {
        let mut entries_with_ids = Vec::with_capacity(entries.len());
        {
            let mut index = self.lock_index();
            for entry in entries {
                let disk_location = None;
                // The writer fills in the location later, and finds the entry by the returned id.
                let append_id = index.push(entry.clone(), disk_location)?;
                entries_with_ids.push((append_id, entry));
            }
        }
        let operation = LogOperation::Append(entries_with_ids);
        self.queued_bytes.fetch_add(operation.estimated_bytes() as u64, Ordering::AcqRel);
        self.enqueue(operation, on_flushed).await
    }

    /// Drops the entries after `last_kept`, and waits until the truncation is durable. Without the
    /// wait, a snapshot that replaces those entries could become durable before their removal does.
    ///
    /// # Errors
    /// If the truncation cannot be made durable.
    pub async fn truncate_after(&self, last_kept: LogIndex) -> Result<(), StorageError> {
        self.lock_index().truncate(last_kept);
        self.write_durably(LogOperation::Truncate(last_kept)).await
    }

    /// Drops the entries up to and including `last_purged`, which a durable snapshot must cover.
    /// Does not wait until the purge is durable.
    ///
    /// # Errors
    /// If the log is closed.
    pub async fn purge(&self, last_purged: Position) -> Result<(), StorageError> {
        self.lock_index().purge(last_purged);
        self.enqueue(LogOperation::Purge(last_purged), Box::new(|_| ())).await
    }

    /// Saves the vote. It is durable when this returns.
    ///
    /// # Errors
    /// If the vote cannot be made durable.
    pub async fn save_vote(&self, vote: Vote) -> Result<(), StorageError> {
        self.lock_index().set_vote(Some(vote));
        self.write_durably(LogOperation::Vote(vote)).await?;
        *self.durable_vote.lock() = Some(vote);
        Ok(())
    }

    /// The latest vote, which may not be durable yet.
    #[must_use]
    pub fn vote(&self) -> Option<Vote> {
        self.lock_index().vote()
    }

    /// The position of the last purged entry, and that of the last entry. They are equal if the log
    /// is empty.
    #[must_use]
    pub fn purged_and_last_positions(&self) -> (Option<Position>, Option<Position>) {
        let index = self.lock_index();
        (index.last_purged(), index.last_position())
    }

    /// The estimated total size of the entries that were read from the disk when the log was
    /// opened, and of those appended since.
    #[must_use]
    pub fn appended_bytes(&self) -> u64 {
        self.lock_index().appended_bytes()
    }

    /// How long the current flush has been running, or 0 if none is.
    #[must_use]
    pub fn flush_elapsed_ms(&self) -> u64 {
        match self.flush_started_at_ms.load(Ordering::Acquire) {
            0 => 0,
            started_at_ms => self.env.monotonic_ms().saturating_sub(started_at_ms),
        }
    }

    /// Reads the entries in `from..to` that the log has, limited to `bytes_max`. The first entry is
    /// included even if it exceeds the limit.
    ///
    /// # Errors
    /// If the disk cannot be read, or an entry is damaged.
    pub async fn read(
        &self,
        from: LogIndex,
        to: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, StorageError> {
        let sources = self.lock_index().entry_sources(from, to, bytes_max);
        let cached_entries: Option<Vec<Entry>> = sources
            .iter()
            .map(|source| match source {
                EntrySource::Cached(entry) => Some(entry.clone()),
                EntrySource::OnDisk(_) => None,
            })
            .collect();
        if let Some(entries) = cached_entries {
            return Ok(entries);
        }
        run_blocking(&*self.env, move || load_entries(sources)).await
    }
}

fn load_entries(sources: Vec<EntrySource>) -> Result<Vec<Entry>, StorageError> {
    let load_entry = |source| match source {
        EntrySource::Cached(entry) => Ok(entry),
        EntrySource::OnDisk(location) => read_entry(&location),
    };
    sources.into_iter().map(load_entry).collect()
}

/// Reads one entry from the disk, and verifies its CRC.
fn read_entry(location: &EntryLocation) -> Result<Entry, StorageError> {
    let damage_error = |problem| StorageError::Damaged {
        file: location.file_name.to_string(),
        offset: location.offset,
        problem,
    };
    let mut bytes = vec![0; location.len];
    let read_result = location.file.read_at(location.offset, &mut bytes);
    let len = read_result.map_err(StorageError::io("read", &location.file_name))?;
    match decode_record(&bytes[..len]).map_err(damage_error)? {
        (Record::Entry(entry), _) => Ok(entry),
        _ => Err(damage_error("there is no entry where one was written")),
    }
}
