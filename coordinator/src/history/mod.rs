//! Runs the history database (docs/adr/0072).
//!
//! - `recorder` derives records from the applied log. Every coordinator does so by itself.
//! - `sync` copies the changes of the other coordinators, which fills any gaps.
//! - `backup` connects the database to backups and restores.
//!
//! **Invariant:** scheduling never waits for the database, and continues if it fails. A failure
//! shows in `yard cluster status`, and in every answer that may be incomplete because of it.

pub(crate) mod backup;
mod recorder;
mod sync;

pub(crate) use recorder::flush;
pub(crate) use sync::pull;

use crate::env::{Env, Folder, run_blocking};
use crate::limits::{HISTORY_BYTES_MAX, HISTORY_DAYS, HISTORY_SPARED_BYTES};
use crate::member::Member;
use crate::proposer::Subscription;
use recorder::Recorder;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use yard_coordinator_history::limits::USER_METRIC_BYTES_MAX;
use yard_coordinator_history::{DAY_MS, Database, HistoryError, Quotas, Reader, Writer};
use yard_proto::internal::HistoryRecord;
use yard_proto::internal::history_record::What;

const EXPIRY_PERIOD: Duration = Duration::from_secs(3_600);

/// The settings of the history database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryOptions {
    /// The retention period.
    pub days: u64,
    /// The size at which it stores nothing new.
    pub bytes_max: u64,
    /// The quota for the metrics of each user.
    pub user_metric_bytes: u64,
}

impl Default for HistoryOptions {
    fn default() -> HistoryOptions {
        HistoryOptions {
            days: HISTORY_DAYS,
            bytes_max: HISTORY_BYTES_MAX,
            user_metric_bytes: USER_METRIC_BYTES_MAX,
        }
    }
}

/// What can keep the history from being complete.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Concern {
    Writing,
    Gap,
    Copying,
}

/// The history of one coordinator.
pub(crate) struct History {
    store: Arc<Store>,
    recorder: tokio::sync::Mutex<Recorder>,
    /// The turn to write, so that waiting writers occupy no threads.
    turn: tokio::sync::Mutex<()>,
}

struct Store {
    env: Arc<dyn Env>,
    directory: PathBuf,
    options: HistoryOptions,
    folder: OnceLock<Arc<dyn Folder>>,
    database: Mutex<Option<Arc<Database>>>,
    queue: Mutex<Vec<Put>>,
    problems: Mutex<BTreeMap<Concern, String>>,
}

/// Records that wait for the next transaction.
struct Put {
    records: Arc<[HistoryRecord]>,
    reply: oneshot::Sender<Result<(), String>>,
}

impl History {
    /// The database is opened on first use.
    pub(crate) fn new(
        directory: PathBuf,
        env: Arc<dyn Env>,
        options: HistoryOptions,
        updates: Subscription,
    ) -> History {
        let (folder, database, queue, problems) = Default::default();
        let store = Arc::new(Store { env, directory, options, folder, database, queue, problems });
        History { store, recorder: Recorder::new(updates).into(), turn: Default::default() }
    }

    /// Why the history may be incomplete.
    pub(crate) fn problems(&self) -> Vec<String> {
        lock(&self.store.problems).values().cloned().collect()
    }

    pub(crate) async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Reader<'_>) -> Result<T, HistoryError> + Send + 'static,
    ) -> Result<T, HistoryError> {
        let store = Arc::clone(&self.store);
        run_blocking(&*self.store.env, move || store.database()?.read(work)).await
    }

    async fn write<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Writer<'_>) -> Result<T, HistoryError> + Send + 'static,
    ) -> Result<T, HistoryError> {
        let (store, _turn) = (Arc::clone(&self.store), self.turn.lock().await);
        run_blocking(&*self.store.env, move || store.database()?.write(work)).await
    }

    /// Stores records durably. Concurrent callers share one transaction.
    pub(crate) async fn put(&self, records: Arc<[HistoryRecord]>) -> Result<(), String> {
        if records.is_empty() {
            return Ok(());
        }
        let (reply, mut outcome) = oneshot::channel();
        {
            let mut queue = lock(&self.store.queue);
            // While a disk hangs, callers time out and retry.
            queue.retain(|put| !put.reply.is_closed());
            queue.push(Put { records, reply });
        }
        let (store, _turn) = (Arc::clone(&self.store), self.turn.lock().await);
        if let Ok(outcome) = outcome.try_recv() {
            return outcome;
        }
        self.store.env.blocking(Box::new(move || store.write_queue())).await;
        outcome.await.unwrap_or_else(|_| Err("the coordinator is stopping".into()))
    }
}

impl Store {
    fn database(&self) -> Result<Arc<Database>, HistoryError> {
        let mut slot = lock(&self.database);
        if let Some(database) = &*slot {
            return Ok(Arc::clone(database));
        }
        let _ = self.folder.set(self.env.folder(&self.directory)?);
        let quotas = Quotas { user_bytes: self.options.user_metric_bytes, ..Quotas::default() };
        let directory = self.env.has_real_files().then_some(&*self.directory);
        Ok(Arc::clone(slot.insert(Database::open(directory, self.env.random(), quotas)?.into())))
    }

    fn write_queue(&self) {
        let puts = std::mem::take(&mut *lock(&self.queue));
        let records = || puts.iter().flat_map(|put| &put.records[..]);
        let write = |db: &Writer<'_>| {
            let shortage = self.shortage(db)?;
            // A removal frees space.
            let fits = |it: &&HistoryRecord| {
                shortage.is_none() || matches!(it.what, Some(What::RemovedJobId(_)))
            };
            records().filter(fits).try_for_each(|record| db.put(std::slice::from_ref(record)))?;
            Ok(shortage)
        };
        let written = self.database().and_then(|database| database.write(write));
        let cause = written.unwrap_or_else(|error| Some(error.to_string()));
        let problem =
            cause.map(|cause| format!("cannot write the job history and metrics: {cause}"));
        self.set_problem(Concern::Writing, problem.clone());
        for put in puts {
            let _ = put.reply.send(problem.clone().map_or(Ok(()), Err));
        }
    }

    /// Why there is no space for new records. The Raft log needs the last of the disk.
    fn shortage(&self, db: &Reader<'_>) -> Result<Option<String>, HistoryError> {
        let free_bytes = self.folder.get().map_or(Ok(0), |folder| folder.free_bytes())?;
        Ok(if free_bytes < HISTORY_SPARED_BYTES {
            Some(format!("less than {} MiB of the disk are free", HISTORY_SPARED_BYTES >> 20))
        } else if db.used_bytes()? >= self.options.bytes_max {
            Some("the database is full; raise history_mib, or lower history_days".into())
        } else {
            None
        })
    }

    fn set_problem(&self, concern: Concern, problem: Option<String>) {
        let mut problems = lock(&self.problems);
        let Some(problem) = problem else { return drop(problems.remove(&concern)) };
        if problems.insert(concern, problem.clone()).is_none() {
            tracing::warn!(problem, "the job history is incomplete");
        }
    }
}

/// Records, copies and expires, until it is stopped.
pub(crate) async fn run(member: Arc<Member>, stop: CancellationToken) {
    let work = async { tokio::join!(recorder::run(&member), sync::run(&member), expire(&member)) };
    stop.run_until_cancelled(work).await;
    flush(&member).await;
}

async fn expire(member: &Member) -> io::Result<()> {
    member.caught_up.changes().wait_for(|is_done| *is_done).await.map_err(io::Error::other)?;
    loop {
        // By the cluster's clock, so that a wrong date deletes nothing.
        let before_ms =
            member.raft.time_ms().saturating_sub(member.history.store.options.days * DAY_MS);
        let (_, state) = member.raft.state();
        let expired = member
            .history
            .write(move |db| db.expire(before_ms, |job| state.jobs.contains(job)))
            .await;
        if !expired
            .inspect_err(|error| tracing::warn!(%error, "cannot delete old history"))
            .unwrap_or(false)
        {
            tokio::time::sleep(EXPIRY_PERIOD).await;
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
