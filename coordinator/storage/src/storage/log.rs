//! The public interface to the Raft log and the vote. All writes go through one queue, in order, to
//! a single writer.

use super::StorageError;
use super::index::{EntryLocation, Found, Index};
use super::record::{Entry, Position, Record, Vote};
use super::segment::take;
use super::writer::{Job, What};
use crate::env::{Env, run_blocking};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{mpsc, oneshot};
use yard_common::id::LogIndex;

/// Called exactly once: when a write is durable, or when it has failed.
pub type Done = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// A coordinator's Raft log. Clones refer to the same log, which closes when the last one is
/// dropped.
#[derive(Clone)]
pub struct Log {
    pub(super) env: Arc<dyn Env>,
    pub(super) index: Arc<Mutex<Index>>,
    pub(super) jobs: mpsc::Sender<Job>,
    /// When the running flush started, on the boot clock. 0 if no flush is running.
    pub(super) busy_since_ms: Arc<AtomicU64>,
    pub(super) left: Arc<AtomicU64>,
    pub(super) queued: Arc<AtomicU64>,
    /// The latest vote that is on disk.
    pub(super) kept_vote: Arc<Mutex<Option<Vote>>>,
}

/// A read-only view of a log, which stays usable after the log has closed.
#[derive(Clone)]
pub struct Gauge {
    index: Arc<Mutex<Index>>,
    left: Arc<AtomicU64>,
    queued: Arc<AtomicU64>,
    kept_vote: Arc<Mutex<Option<Vote>>>,
}

impl Gauge {
    /// Bytes that can be appended to the current segment without allocating disk space.
    #[must_use]
    pub fn left(&self) -> u64 {
        self.left.load(Ordering::Acquire)
    }

    /// The estimated size of the entries that are queued for the disk.
    #[must_use]
    pub fn queued(&self) -> u64 {
        self.queued.load(Ordering::Acquire)
    }

    /// The latest vote that is on disk. [`Log::vote`] may be newer.
    #[must_use]
    pub fn kept_vote(&self) -> Option<Vote> {
        *self.kept_vote.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The position of the last entry, or of the last purged entry if the log is empty.
    #[must_use]
    pub fn last(&self) -> Option<Position> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner).last()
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
        let index = self.index.lock().unwrap_or_else(PoisonError::into_inner);
        let sources = index.range(from, to, bytes_max);
        drop(index);
        load_all(sources)
    }
}

impl Log {
    /// Returns a read-only view that does not keep the log open.
    #[must_use]
    pub fn gauge(&self) -> Gauge {
        Gauge {
            index: Arc::clone(&self.index),
            left: Arc::clone(&self.left),
            queued: Arc::clone(&self.queued),
            kept_vote: Arc::clone(&self.kept_vote),
        }
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn queue(&self, operation: What, on_flushed: Done) -> Result<(), StorageError> {
        self.jobs
            .send(Job { what: operation, done: on_flushed })
            .await
            .map_err(|_| StorageError::Closed)
    }

    /// Queues an operation, and waits until it is durable.
    async fn write(&self, operation: What) -> Result<(), StorageError> {
        let (result_tx, result_rx) = oneshot::channel();
        let on_flushed = move |result| {
            // The receiver is gone if the caller's future was dropped.
            let _ = result_tx.send(result);
        };
        self.queue(operation, Box::new(on_flushed)).await?;
        result_rx.await.unwrap_or(Err(StorageError::Closed))
    }

    /// Appends entries. They are readable when this returns, and `on_flushed` is called once they
    /// are durable.
    ///
    /// # Errors
    /// If the entries would leave a gap, or the log is closed.
    pub async fn append(&self, entries: Vec<Entry>, on_flushed: Done) -> Result<(), StorageError> {
        let mut entries_with_ids = Vec::with_capacity(entries.len());
        {
            let mut index = self.index();
            for entry in entries {
                let append_id = index.push(entry.clone(), None)?;
                entries_with_ids.push((append_id, entry));
            }
        }
        let operation = What::Append(entries_with_ids);
        self.queued.fetch_add(operation.bytes() as u64, Ordering::AcqRel);
        self.queue(operation, on_flushed).await
    }

    /// Drops the entries after `index`, and waits until that is durable. The wait is needed because
    /// a snapshot that replaces those entries may become durable next.
    ///
    /// # Errors
    /// If the truncation cannot be made durable.
    pub async fn truncate_after(&self, index: LogIndex) -> Result<(), StorageError> {
        self.index().truncate(index);
        self.write(What::Truncate(index)).await
    }

    /// Drops the entries up to and including `last_purged`, which a durable snapshot must cover.
    ///
    /// # Errors
    /// If the log is closed.
    pub async fn purge(&self, last_purged: Position) -> Result<(), StorageError> {
        self.index().purge(last_purged);
        self.queue(What::Purge(last_purged), Box::new(|_| ())).await
    }

    /// Saves the vote. It is durable when this returns.
    ///
    /// # Errors
    /// If the vote cannot be made durable.
    pub async fn save_vote(&self, vote: Vote) -> Result<(), StorageError> {
        self.index().set_vote(Some(vote));
        self.write(What::Vote(vote)).await?;
        *self.kept_vote.lock().unwrap_or_else(PoisonError::into_inner) = Some(vote);
        Ok(())
    }

    /// The latest vote, which may not be durable yet.
    #[must_use]
    pub fn vote(&self) -> Option<Vote> {
        self.index().vote()
    }

    /// The position of the last purged entry, and that of the last entry. They are equal if the log
    /// is empty.
    #[must_use]
    pub fn ends(&self) -> (Option<Position>, Option<Position>) {
        let index = self.index();
        (index.purged(), index.last())
    }

    /// The estimated total size of the entries replayed at opening and of those appended since.
    #[must_use]
    pub fn written(&self) -> u64 {
        self.index().written()
    }

    /// How long the current flush has been running, or 0 if none is.
    #[must_use]
    pub fn flushing_ms(&self) -> u64 {
        match self.busy_since_ms.load(Ordering::Acquire) {
            0 => 0,
            started_at_ms => self.env.boot_ms().saturating_sub(started_at_ms),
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
        let sources = self.index().range(from, to, bytes_max);
        let cached_entries: Option<Vec<Entry>> = sources
            .iter()
            .map(|source| match source {
                Found::Here(entry) => Some(entry.clone()),
                Found::There(_) => None,
            })
            .collect();
        if let Some(entries) = cached_entries {
            return Ok(entries);
        }
        run_blocking(&*self.env, move || load_all(sources)).await
    }
}

fn load_all(sources: Vec<Found>) -> Result<Vec<Entry>, StorageError> {
    let resolve = |source| match source {
        Found::Here(entry) => Ok(entry),
        Found::There(location) => load(&location),
    };
    sources.into_iter().map(resolve).collect()
}

/// Reads one entry from the disk, and verifies its CRC.
fn load(location: &EntryLocation) -> Result<Entry, StorageError> {
    let damage_error = |problem| StorageError::Damaged {
        file: location.name.to_string(),
        offset: location.offset,
        what: problem,
    };
    let mut bytes = vec![0; location.len];
    let read_result = location.file.read_at(location.offset, &mut bytes);
    let len = read_result.map_err(StorageError::io("read", &location.name))?;
    match take(&bytes[..len]).map_err(damage_error)? {
        (Record::Entry(entry), _) => Ok(entry),
        _ => Err(damage_error("there is no entry where one was written")),
    }
}
