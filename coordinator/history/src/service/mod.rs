//! Runs the history database in a coordinator.
//!
//! - `recorder` derives records from the applied log entries, which `feed` delivers in order.
//! - `sync` copies the changes of the other coordinators, and fetches damaged records again.
//! - `maintenance` expires, evicts and verifies records.
//! - `health` describes missing records and other problems.
//! - `backup` connects the database to backups and restores.
//! - `host` is the interface to the rest of the coordinator.
//!
//! **Invariant:** scheduling never waits for the database, and continues if the database fails. A
//! failure is reported by `yard cluster status`, and with every query result that may be incomplete
//! because of it.

pub mod backup;
mod feed;
mod health;
mod host;
mod maintenance;
mod recorder;
mod sync;
#[cfg(test)]
mod test_cluster;

pub use health::Health;
pub use host::{HostCoordinator, PeerResponse};
pub use sync::pull;

use crate::limits::{
    DEFAULT_HISTORY_BYTES_MAX, DEFAULT_HISTORY_RETENTION_DAYS, DEFAULT_USER_METRIC_BYTES_MAX,
    HISTORY_EVICT_BELOW_FREE_BYTES, HISTORY_FREE_BYTES_MIN, HISTORY_GUARANTEED_BYTES,
};
use crate::{Database, HistoryError, Quotas, ReadTransaction, WriteTransaction};
use health::Concern;
use parking_lot::Mutex;
use recorder::RecorderStatus;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use tokio::sync::{Notify, oneshot, watch};
use tokio_util::sync::CancellationToken;
use yard_common::id::Incarnation;
use yard_coordinator_consensus::proposer::{RaftHandle, Subscription};
use yard_coordinator_storage::env::{DirectoryHandle, Env, run_blocking};
use yard_proto::internal::HistoryRecord;

/// The settings of the history database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryOptions {
    /// The retention period, in days.
    pub retention_days: u64,
    /// The size at which the database evicts metrics and job records.
    pub bytes_max: u64,
    /// The per-user quota for metrics.
    pub user_metric_bytes: u64,
}

impl Default for HistoryOptions {
    fn default() -> HistoryOptions {
        HistoryOptions {
            retention_days: DEFAULT_HISTORY_RETENTION_DAYS,
            bytes_max: DEFAULT_HISTORY_BYTES_MAX,
            user_metric_bytes: DEFAULT_USER_METRIC_BYTES_MAX,
        }
    }
}

/// The history of one coordinator.
pub struct History {
    incarnation: Incarnation,
    store: Arc<BlockingStore>,
    /// Writers queue on this asynchronous lock, so that they occupy no threads while they wait.
    write_lock: tokio::sync::Mutex<()>,
    /// The recorder's progress through the Raft log, and how often it has failed.
    recorder_status: watch::Sender<RecorderStatus>,
    /// Notified when a reader waits for the recorder.
    flush_requested: Notify,
    /// Notified when a gap or a damaged record must be repaired from other coordinators.
    sync_requested: Notify,
}

/// The part of the history that blocking threads share.
struct BlockingStore {
    env: Arc<dyn Env>,
    raft: RaftHandle,
    directory: PathBuf,
    options: HistoryOptions,
    /// The opened `directory`, for checks of free space.
    directory_handle: OnceLock<Arc<dyn DirectoryHandle>>,
    /// Locked while the database is being opened, which can take long.
    open_lock: Mutex<()>,
    database: OnceLock<Database>,
    pending_writes: Mutex<Vec<PendingWrite>>,
    health: Mutex<Health>,
}

/// Records that wait for the next transaction.
struct PendingWrite {
    records: Arc<[HistoryRecord]>,
    reply: oneshot::Sender<Result<(), String>>,
}

impl History {
    /// Creates the history. The database is opened on first use.
    pub fn new(
        directory: PathBuf,
        env: Arc<dyn Env>,
        options: HistoryOptions,
        raft: RaftHandle,
        incarnation: Incarnation,
    ) -> History {
        let store = BlockingStore {
            env,
            raft,
            directory,
            options,
            directory_handle: OnceLock::new(),
            open_lock: Mutex::default(),
            database: OnceLock::new(),
            pending_writes: Mutex::default(),
            health: Mutex::new(Health::new(options.bytes_max)),
        };
        History {
            incarnation,
            store: Arc::new(store),
            write_lock: tokio::sync::Mutex::default(),
            recorder_status: watch::Sender::default(),
            flush_requested: Notify::new(),
            sync_requested: Notify::new(),
        }
    }

    /// The retention period, in days.
    pub fn retention_days(&self) -> u64 {
        self.store.options.retention_days
    }

    /// A snapshot of the database's health.
    pub fn health(&self) -> Health {
        let mut health = self.store.health.lock().clone();
        health.damaged_record_count = self.store.damaged_record_count();
        health
    }

    /// Runs a query on a blocking thread. Any damage that it finds is queued for repair.
    pub async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&ReadTransaction<'_>) -> Result<T, HistoryError> + Send + 'static,
    ) -> Result<T, HistoryError> {
        let store = Arc::clone(&self.store);
        let previous_damaged_count = store.damaged_record_count();
        let outcome = run_blocking(&*self.store.env, move || store.database()?.read(query)).await;
        if self.store.damaged_record_count() > previous_damaged_count {
            self.sync_requested.notify_one();
        }
        outcome.inspect_err(|error| self.store.report_if_corrupt(error))
    }

    async fn write<T: Send + 'static>(
        &self,
        work: impl FnOnce(&WriteTransaction<'_>) -> Result<T, HistoryError> + Send + 'static,
    ) -> Result<T, String> {
        let store = Arc::clone(&self.store);
        let _write_guard = self.write_lock.lock().await;
        let write = move || Ok::<_, io::Error>(store.write(work));
        run_blocking(&*self.store.env, write).await.map_err(|error| error.to_string())?
    }

    /// Stores records durably. Concurrent callers share one transaction.
    pub async fn put(&self, records: Arc<[HistoryRecord]>) -> Result<(), String> {
        if records.is_empty() {
            return Ok(());
        }
        let (reply, mut outcome_rx) = oneshot::channel();
        {
            let mut queue = self.store.pending_writes.lock();
            // While a disk hangs, callers time out and retry. Drop their abandoned records, or the
            // queue would grow without limit.
            queue.retain(|pending| !pending.reply.is_closed());
            queue.push(PendingWrite { records, reply });
        }
        let store = Arc::clone(&self.store);
        let _write_guard = self.write_lock.lock().await;
        // The transaction of an earlier writer may have included these records.
        if let Ok(outcome) = outcome_rx.try_recv() {
            return outcome;
        }
        self.store.env.spawn_blocking(Box::new(move || store.commit_pending_writes())).await;
        outcome_rx.await.unwrap_or_else(|_| Err("the coordinator is stopping".into()))
    }
}

impl BlockingStore {
    /// Returns the database, and opens it on first use. Blocks.
    fn database(&self) -> Result<&Database, HistoryError> {
        let _open_guard = self.open_lock.lock();
        if let Some(database) = self.database.get() {
            return Ok(database);
        }
        let _ = self.directory_handle.set(self.env.open_directory(&self.directory)?);
        let quotas = Quotas { user_bytes: self.options.user_metric_bytes, ..Quotas::default() };
        let directory = self.env.has_real_files().then_some(&*self.directory);
        let database = Database::open(directory, self.env.random(), quotas)?;
        Ok(self.database.get_or_init(|| database))
    }

    fn damaged_record_count(&self) -> usize {
        self.database.get().map_or(0, Database::damaged_record_count)
    }

    fn commit_pending_writes(&self) {
        let writes = std::mem::take(&mut *self.pending_writes.lock());
        let outcome = self.write(|db| writes.iter().try_for_each(|write| db.put(&write.records)));
        for write in writes {
            let _ = write.reply.send(outcome.clone());
        }
    }

    /// Runs a transaction, and evicts records in the same transaction if the database exceeds its
    /// size limit. Blocks.
    fn write<T>(
        &self,
        work: impl FnOnce(&WriteTransaction<'_>) -> Result<T, HistoryError>,
    ) -> Result<T, String> {
        let transaction = |db: &WriteTransaction<'_>| {
            let bytes_max = self.update_size_limit(db)?;
            let previous_used_bytes = db.used_bytes()?;
            let free_bytes = self.free_bytes()?;
            let value = work(db)?;
            let evictions = db.evict(bytes_max, self.raft.local_cluster_ms())?;
            // The disk's remaining free space is reserved for the Raft log, so refuse to grow the
            // database. A transaction that only deletes is still allowed.
            if free_bytes < HISTORY_FREE_BYTES_MIN && db.used_bytes()? > previous_used_bytes {
                let cause =
                    format!("less than {} MiB of the disk are free", HISTORY_FREE_BYTES_MIN >> 20);
                return Err(io::Error::other(cause).into());
            }
            Ok((value, evictions, db.eviction_totals()?))
        };
        let outcome = self.database().and_then(|database| database.write(transaction));
        let outcome = outcome.map_err(|error| {
            self.report_if_corrupt(&error);
            format!("cannot write the job history and metrics: {error}")
        });
        self.health.lock().set_concern(Concern::WriteFailure, outcome.as_ref().err().cloned());
        let (value, evictions, totals) = outcome?;
        self.health.lock().record_evictions(totals, evictions);
        Ok(value)
    }

    /// Recomputes and returns the size above which the database evicts records. When the disk
    /// becomes nearly full, the limit is capped at the file's size at that time, until the disk has
    /// free space again. That cap is at least `HISTORY_GUARANTEED_BYTES`.
    fn update_size_limit(&self, db: &ReadTransaction<'_>) -> Result<u64, HistoryError> {
        let is_disk_low = self.free_bytes()? < HISTORY_EVICT_BELOW_FREE_BYTES;
        let new_low_disk_limit = db.file_bytes()?.max(HISTORY_GUARANTEED_BYTES);
        let mut health = self.health.lock();
        health.low_disk_bytes_max =
            if is_disk_low { health.low_disk_bytes_max.or(Some(new_low_disk_limit)) } else { None };
        Ok(health.size_limit())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.directory_handle.get().map_or(Ok(0), |handle| handle.free_bytes())
    }

    fn report_if_corrupt(&self, error: &HistoryError) {
        if error.is_corruption() {
            let problem = format!(
                "the job history database is corrupt: {error}; stop the coordinator, move history/ \
                 out of its data directory, and start it again"
            );
            self.health.lock().set_concern(Concern::Corruption, Some(problem));
        }
    }
}

/// Runs the recorder, the synchronization and the maintenance until `stop` is cancelled. The
/// subscription `updates` must have been created before the log was replayed at startup.
pub async fn run(host: Arc<dyn HostCoordinator>, updates: Subscription, stop: CancellationToken) {
    let background = async {
        maintenance::refresh_health(host.history()).await;
        if host.watch_caught_up().wait_for(|is_caught_up| *is_caught_up).await.is_ok() {
            tokio::join!(sync::run(&*host), maintenance::run(host.history()));
        }
    };
    // The recorder stores one last batch when it stops. Any entries after that are delivered again
    // from the log after a restart.
    tokio::join!(recorder::run(&host, updates, &stop), stop.run_until_cancelled(background));
}
