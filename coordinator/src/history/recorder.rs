//! Derives the records of finished jobs, usage and audit from the entries that are applied here.
//!
//! Records are written in batches, each with a checkpoint: the last entry whose records are stored.
//!
//! **Invariants.** The recorder holds one batch, and derives no more until that is stored. The log
//! is not compacted beyond the checkpoint, so a stall or a crash loses nothing (docs/adr/0084).

use super::feed::{Feed, Item};
use super::health::Concern;
use super::lock;
use crate::api::{ended_attempts, job_details, job_labels};
use crate::env::run_blocking;
use crate::limits::{
    HISTORY_BATCH_BYTES_MAX, HISTORY_BATCH_ENTRIES_MAX, HISTORY_JOB_BYTES_MAX,
    HISTORY_TASK_RUNS_MAX,
};
use crate::member::Member;
use crate::proposer::Subscription;
use crate::raft::{AppliedEntry, Transition};
use prost::Message;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use yard_common::id::{JobId, LogIndex};
use yard_coordinator_history::progress::Gap;
use yard_coordinator_history::usage::{self, Lost};
use yard_coordinator_history::{audit, jobs};
use yard_core::command::{Command, JobCommand};
use yard_core::event::Event;
use yard_core::state::State;
use yard_proto::internal::history_record::What;
use yard_proto::internal::{HistoryRecord, JobRecord};

/// How long entries are collected for one transaction.
const PAUSE: Duration = Duration::from_millis(250);
const RETRY: Duration = Duration::from_secs(2);
/// How long a reader waits for the recorder.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Jobs of the state that one transaction compares with the database.
const SCAN_JOBS: usize = 1_000;
/// Log entries without records from one checkpoint to the next. Each checkpoint costs a flush.
const CHECKPOINT_ENTRIES: u64 = 256;

/// How far the recorder is.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    /// The entry up to which all records are stored.
    recorded: LogIndex,
    /// Counts the failed attempts, so that readers do not wait for a database that fails.
    failures: u64,
}

impl Default for Progress {
    fn default() -> Progress {
        Progress { recorded: LogIndex(0), failures: 0 }
    }
}

/// The records of consecutive entries.
struct Batch {
    records: Vec<HistoryRecord>,
    gap: Option<Gap>,
    through: LogIndex,
    /// Whether further entries were already applied.
    has_more: bool,
}

struct Recorder {
    member: Arc<Member>,
    feed: Arc<Mutex<Feed>>,
    /// A batch that could not be stored yet.
    pending: Option<Arc<Batch>>,
    /// The checkpoint in the database.
    checkpoint: LogIndex,
    /// After a start, a gap or new damage: the next job of the state that may have no record.
    scan_from: Option<JobId>,
    /// The number of damaged records at the previous step.
    damaged_records: usize,
}

/// Records until it is stopped, and then once more.
pub(super) async fn run(member: &Arc<Member>, updates: Subscription, stop: &CancellationToken) {
    let Some(checkpoint) = stop.run_until_cancelled(read_checkpoint(member)).await else { return };
    member.raft.batch_through(checkpoint);
    member.raft.compaction_hold().release_through(checkpoint);
    let feed = Feed::new(member.raft.clone(), member.incarnation, updates, checkpoint);
    let mut recorder = Recorder {
        member: Arc::clone(member),
        feed: Arc::new(Mutex::new(feed)),
        pending: None,
        checkpoint,
        scan_from: Some(JobId(0)),
        damaged_records: 0,
    };
    let mut applied = member.raft.applied();
    loop {
        applied.mark_unchanged();
        let is_last = stop.is_cancelled();
        let outcome = recorder.step().await;
        report(member, outcome.as_ref().err());
        if is_last {
            return;
        }
        if outcome == Ok(true) {
            tokio::task::yield_now().await;
            continue;
        }
        let collect = async {
            let _ = timeout(RETRY, applied.changed()).await;
            sleep(PAUSE).await;
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = member.history.flush_requested.notified() => {}
            () = collect => {}
            () = member.raft.compaction_hold().blocks_snapshot(), if outcome.is_ok() => {}
        }
    }
}

/// Waits until all that was applied so far is recorded. Returns a warning if it is not.
pub(crate) async fn flush(member: &Member) -> Option<String> {
    let applied = *member.raft.applied().borrow();
    let mut progress = member.history.progress.subscribe();
    let failures = progress.borrow().failures;
    member.history.flush_requested.notify_one();
    let is_done = |now: &Progress| now.recorded >= applied || now.failures > failures;
    let _ = timeout(FLUSH_TIMEOUT, progress.wait_for(is_done)).await;
    let behind = applied.0.saturating_sub(progress.borrow().recorded.0);
    (behind > 0).then(|| {
        format!("the job history lacks the latest changes: its backlog of log entries is {behind}")
    })
}

async fn read_checkpoint(member: &Member) -> LogIndex {
    let incarnation = member.incarnation;
    loop {
        match member.history.read(move |db| db.checkpoint(incarnation)).await {
            Ok(checkpoint) => return checkpoint,
            Err(error) => report(member, Some(&format!("cannot read the job history: {error}"))),
        }
        let _ = timeout(RETRY, member.history.flush_requested.notified()).await;
    }
}

/// Publishes the result of an attempt.
fn report(member: &Member, failure: Option<&String>) {
    lock(&member.history.store.health).set(Concern::Recording, failure.cloned());
    if failure.is_some() {
        member.history.progress.send_modify(|progress| progress.failures += 1);
    }
}

impl Recorder {
    /// Stores one batch. Returns whether more work is waiting.
    async fn step(&mut self) -> Result<bool, String> {
        let batch = match self.pending.clone() {
            Some(batch) => batch,
            None => Arc::new(self.derive().await?),
        };
        let is_retry = self.pending.replace(Arc::clone(&batch)).is_some();
        self.store(&batch).await?;
        self.pending = None;
        let history = &self.member.history;
        let damaged_records = history.store.damaged_records();
        if batch.gap.is_some() || damaged_records > self.damaged_records {
            self.scan_from = Some(JobId(0));
        }
        self.damaged_records = damaged_records;
        history.progress.send_modify(|progress| progress.recorded = batch.through);
        if batch.has_more || is_retry {
            return Ok(true);
        }
        let Some(from) = self.scan_from else { return Ok(false) };
        self.scan_from = scan(&self.member, from).await?;
        Ok(self.scan_from.is_some())
    }

    async fn derive(&self) -> Result<Batch, String> {
        let member = Arc::clone(&self.member);
        let feed = Arc::clone(&self.feed);
        // The attempts of a job come from another subscriber, which has to be ahead.
        let applied = *member.raft.applied().borrow();
        let _ = timeout(PAUSE, member.recent.seen().wait_for(|seen| *seen >= applied)).await;
        let derive = move || next_batch(&member, &mut lock(&feed), applied);
        let batch = run_blocking(&*self.member.env, derive).await;
        batch.map_err(|error| format!("cannot replay the log for the job history: {error}"))
    }

    async fn store(&mut self, batch: &Arc<Batch>) -> Result<(), String> {
        let hold = self.member.raft.compaction_hold();
        let is_checkpoint_due = batch.through.0 >= self.checkpoint.0 + CHECKPOINT_ENTRIES
            || hold.blocked_snapshot().is_some_and(|index| index <= batch.through);
        if batch.records.is_empty() && batch.gap.is_none() && !is_checkpoint_due {
            return Ok(());
        }
        let history = &self.member.history;
        let incarnation = self.member.incarnation;
        let stored = Arc::clone(batch);
        let write = history.write(move |db| {
            db.put(&stored.records)?;
            stored.gap.map_or(Ok(()), |gap| db.add_gap(incarnation, gap))?;
            db.set_checkpoint(incarnation, stored.through)?;
            db.gaps(incarnation)
        });
        let gaps = write.await?;
        if let Some(gap) = batch.gap.filter(|gap| gaps.contains(gap)) {
            let entries = gap.entries;
            tracing::warn!(entries.after, entries.through, "the job history has a gap");
            lock(&history.store.health).gaps = gaps;
            history.sync_requested.notify_one();
        }
        self.checkpoint = batch.through;
        hold.release_through(batch.through);
        Ok(())
    }
}

/// Derives the records of the next entries, and stops once it has passed `applied`. Blocks.
fn next_batch(member: &Member, feed: &mut Feed, applied: LogIndex) -> io::Result<Batch> {
    let mut records = Vec::new();
    let mut gap = None;
    let mut bytes = 0;
    for step in 0..HISTORY_BATCH_ENTRIES_MAX {
        if feed.delivered() >= applied || bytes >= HISTORY_BATCH_BYTES_MAX || gap.is_some() {
            break;
        }
        match feed.advance() {
            Ok(Some(Item::Entry(entry))) => {
                let derived = records_of(member, &entry);
                bytes += derived.iter().map(Message::encoded_len).sum::<usize>();
                records.extend(derived);
            }
            Ok(Some(Item::Gap(found))) => gap = Some(found),
            Ok(Some(Item::Skipped)) => {}
            Err(error) if step == 0 => return Err(io::Error::other(error.to_string())),
            // After an error, the records so far are stored first. The next batch then fails.
            Ok(None) | Err(_) => break,
        }
    }
    let through = feed.delivered();
    Ok(Batch { records, gap, through, has_more: through < applied })
}

/// Records finished jobs of the state that have no intact record. Returns where to continue.
async fn scan(member: &Arc<Member>, from: JobId) -> Result<Option<JobId>, String> {
    let own = Arc::clone(member);
    let (_, state) = member.raft.state();
    let found = member.history.read(move |db| {
        let mut records = Vec::new();
        let mut bytes = 0;
        for (scanned, (id, job)) in state.jobs.iter_from(from).enumerate() {
            if scanned == SCAN_JOBS || bytes >= HISTORY_BATCH_BYTES_MAX {
                return Ok((records, Some(id)));
            }
            if job.ended.is_some()
                && db.lacks_job(id)?
                && let Some(record) = job_record(&own, &state, id)
            {
                bytes += record.encoded_len();
                records.push(record);
            }
        }
        Ok((records, None))
    });
    let (records, next) =
        found.await.map_err(|error| format!("cannot read the job history: {error}"))?;
    member.history.put(records.into()).await.map(|()| next)
}

fn records_of(member: &Member, entry: &AppliedEntry) -> Vec<HistoryRecord> {
    let index = entry.index;
    let mut records = Vec::new();
    let Some(Transition { before, after }) = &entry.states else { return records };
    for (position, (envelope, command, applied)) in entry.outcomes.iter().enumerate() {
        let cluster_ms = envelope.stamp.cluster_ms;
        if let Some(record) = audit::describe(before, envelope, command, &applied.reply) {
            let key = format!("audit/{:x}/{:010x}/{position:04x}", after.incarnation.0, index.0);
            records.push(HistoryRecord {
                key,
                version: 0,
                cluster_ms,
                what: Some(What::Audit(record)),
            });
        }
        for event in &applied.events {
            records.extend(match event {
                Event::Job { job, state } if state.is_terminal() => job_record(member, after, *job),
                Event::Forgotten(job) if *command == Command::Job(JobCommand::Remove(*job)) => {
                    Some(jobs::removed(*job, cluster_ms))
                }
                Event::Freed(id) => {
                    let lost = before
                        .allocations
                        .get(*id)
                        .and_then(|it| Some(Lost::of(it, after.jobs.get(it.job)?)));
                    usage::held(before, *id, envelope.stamp, lost.unwrap_or_default())
                }
                _ => None,
            });
        }
    }
    records
}

fn job_record(member: &Member, state: &State, id: JobId) -> Option<HistoryRecord> {
    let job = state.jobs.get(id).filter(|job| job.ended.is_some())?;
    let (mut runs, _) =
        yard_convert::task_runs(state, job, job.tasks.range(), |_| true, HISTORY_TASK_RUNS_MAX);
    // The spec has them.
    runs.iter_mut().for_each(|run| run.parameters.clear());
    let known = member.attempts.of(id);
    let mut bytes = 0;
    let attempts = known.iter().rev().flat_map(|(id, kept)| ended_attempts(state, job, *id, kept));
    let fitting = attempts.take_while(|attempt| {
        bytes += attempt.encoded_len();
        bytes <= HISTORY_JOB_BYTES_MAX
    });
    Some(jobs::finished(JobRecord {
        scope: jobs::scope(state, job.workspace),
        details: Some(job_details(state, id, job).into()),
        labels: job_labels(job),
        runs,
        attempts: fitting.collect(),
    }))
}
