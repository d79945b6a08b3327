//! Derives the records of finished jobs, usage and audit from the entries that this coordinator
//! applies.
//!
//! The recorder works in *steps*, each of which derives and stores one batch of records. A batch is
//! stored with a *checkpoint*: the last log entry whose records are stored. A *gap* is a range of
//! entries that a snapshot replaced before they were recorded.
//!
//! **Invariants.** The recorder holds one batch, and derives no further records until that batch is
//! stored. Compaction of the log beyond the checkpoint is delayed, so a stall or a crash loses
//! nothing, unless the log grows by `COMPACTION_DELAY_LOG_BYTES_MAX` or the disk fills up in the
//! meantime (docs/adr/history.md).

use super::feed::{Feed, FeedItem};
use super::health::Concern;
use super::{History, HostCoordinator};
use crate::goodput::GoodputSources;
use crate::limits::{HISTORY_BATCH_BYTES_MAX, HISTORY_BATCH_ENTRIES_MAX};
use crate::progress::Gap;
use crate::usage::{self, LostWork};
use crate::{HistoryError, ReadTransaction, audit, jobs};
use parking_lot::Mutex;
use prost::Message;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use yard_common::id::{JobId, LogIndex};
use yard_coordinator_consensus::proposer::Subscription;
use yard_coordinator_consensus::raft::{AppliedEntry, StateTransition};
use yard_coordinator_storage::env::run_blocking;
use yard_core::command::{Command, JobCommand};
use yard_core::event::Event;
use yard_core::state::State;
use yard_proto::internal::HistoryRecord;
use yard_proto::internal::history_record::Payload as RecordPayload;

/// How long entries are collected for one transaction.
const BATCH_WINDOW: Duration = Duration::from_millis(250);
/// How long the recorder waits for a new entry before it takes a step without one. On an idle
/// cluster, this is the delay before a failed step is retried.
const IDLE_STEP_INTERVAL: Duration = Duration::from_secs(2);
/// How long a query of the history waits for the recorder to catch up.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of jobs that one step of `backfill_job_records` compares with the database.
const JOBS_PER_SCAN_STEP: usize = 1_000;
/// If entries produce no records, a checkpoint is written only after this many entries, since each
/// checkpoint costs a disk flush.
const CHECKPOINT_INTERVAL_ENTRIES: u64 = 256;

/// How far the recorder has come, and how often it has failed. A change wakes
/// [`History::wait_until_recorded`].
#[derive(Clone, Copy)]
pub(super) struct RecorderStatus {
    /// The index up to which the records of all entries are stored.
    recorded_index: LogIndex,
    /// Counts failed steps, so that a caller does not wait for a failing database.
    failure_count: u64,
}

impl Default for RecorderStatus {
    fn default() -> RecorderStatus {
        RecorderStatus { recorded_index: LogIndex(0), failure_count: 0 }
    }
}

/// The records of consecutive entries.
struct Batch {
    records: Vec<HistoryRecord>,
    gap: Option<Gap>,
    last_index: LogIndex,
    /// Whether entries after `last_index` are already applied and not yet recorded.
    has_more: bool,
}

struct Recorder {
    host: Arc<dyn HostCoordinator>,
    feed: Arc<Mutex<Feed>>,
    /// A batch that could not be stored yet.
    pending_batch: Option<Arc<Batch>>,
    /// The checkpoint in the database.
    checkpoint: LogIndex,
    /// The job at which the scan for missing job records continues, or `None` if no scan is
    /// running. A scan begins after a restart, after a gap, and when more records are found
    /// damaged.
    next_job_to_scan: Option<JobId>,
    /// The number of damaged records at the previous step.
    previous_damaged_count: usize,
}

/// Records entries until `stop` is cancelled, and then stores one last batch.
pub(super) async fn run(
    host: &Arc<dyn HostCoordinator>,
    updates: Subscription,
    stop: &CancellationToken,
) {
    let history = host.history();
    let Some(checkpoint) = stop.run_until_cancelled(read_checkpoint_with_retries(history)).await
    else {
        return;
    };
    // The entries up to the checkpoint are already recorded, so Raft may replay them in bulk,
    // without a copy of the state before and after each.
    history.store.raft.replay_in_bulk_through(checkpoint);
    // Keep Raft from compacting entries that are not recorded yet.
    let compaction_delay = history.store.raft.compaction_delay();
    compaction_delay.release_through(checkpoint);
    let feed = Feed::new(history.store.raft.clone(), history.incarnation, updates, checkpoint);
    let mut recorder = Recorder {
        host: Arc::clone(host),
        feed: Arc::new(Mutex::new(feed)),
        pending_batch: None,
        checkpoint,
        next_job_to_scan: Some(JobId(0)),
        previous_damaged_count: 0,
    };
    let mut applied_index_rx = history.store.raft.watch_applied_index();
    loop {
        applied_index_rx.mark_unchanged();
        let is_last_step = stop.is_cancelled();
        let outcome = recorder.step().await;
        publish_outcome(history, outcome.as_ref().err());
        if is_last_step {
            return;
        }
        let has_more_work = outcome == Ok(true);
        if has_more_work {
            tokio::task::yield_now().await;
            continue;
        }
        let collect_entries = async {
            let _ = timeout(IDLE_STEP_INTERVAL, applied_index_rx.changed()).await;
            sleep(BATCH_WINDOW).await;
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = history.flush_requested.notified() => {}
            () = collect_entries => {}
            () = compaction_delay.wait_for_blocked_snapshot(), if outcome.is_ok() => {}
        }
    }
}

impl History {
    /// Waits until all entries that are applied so far are recorded. Returns a warning if the
    /// recorder fails or times out.
    pub async fn wait_until_recorded(&self) -> Option<String> {
        let applied_index = *self.store.raft.watch_applied_index().borrow();
        let mut status_rx = self.recorder_status.subscribe();
        let initial_failure_count = status_rx.borrow().failure_count;
        self.flush_requested.notify_one();
        let is_done = |status: &RecorderStatus| {
            status.recorded_index >= applied_index || status.failure_count > initial_failure_count
        };
        let _ = timeout(FLUSH_TIMEOUT, status_rx.wait_for(is_done)).await;
        let backlog = applied_index.0.saturating_sub(status_rx.borrow().recorded_index.0);
        (backlog > 0).then(|| {
            format!(
                "the job history lacks the latest changes: its backlog of log entries is {backlog}"
            )
        })
    }
}

/// Reads the stored checkpoint, and retries until the read succeeds.
async fn read_checkpoint_with_retries(history: &History) -> LogIndex {
    let incarnation = history.incarnation;
    loop {
        match history.read(move |db| db.last_processed_index(incarnation)).await {
            Ok(checkpoint) => return checkpoint,
            Err(error) => {
                publish_outcome(history, Some(&format!("cannot read the job history: {error}")))
            }
        }
        let _ = timeout(IDLE_STEP_INTERVAL, history.flush_requested.notified()).await;
    }
}

/// Publishes the result of a step: records the failure in the history's health, or clears an
/// earlier one. After a failure, also wakes waiting flushes.
fn publish_outcome(history: &History, failure: Option<&String>) {
    history.store.health.lock().set_concern(Concern::RecorderFailure, failure.cloned());
    if failure.is_some() {
        history.recorder_status.send_modify(|status| status.failure_count += 1);
    }
}

impl Recorder {
    /// Stores one batch. Returns whether more work is waiting.
    async fn step(&mut self) -> Result<bool, String> {
        // The backfill scans the state from before the batch. A later one may have a finished job
        // whose usage records are not stored yet, and its goodput would lack those attempts.
        let (state_index, state) = self.host.history().store.raft.state();
        let batch = match self.pending_batch.clone() {
            Some(batch) => batch,
            None => Arc::new(self.derive_batch().await?),
        };
        self.pending_batch = Some(Arc::clone(&batch));
        self.store_batch(&batch).await?;
        self.pending_batch = None;
        let history = self.host.history();
        let damaged_count = history.store.damaged_record_count();
        if batch.gap.is_some() || damaged_count > self.previous_damaged_count {
            self.next_job_to_scan = Some(JobId(0));
        }
        self.previous_damaged_count = damaged_count;
        history.recorder_status.send_modify(|status| status.recorded_index = batch.last_index);
        // A retried batch may be older than `state`, and the snapshot that ends a gap may be newer.
        if batch.has_more || batch.last_index < state_index || batch.gap.is_some() {
            return Ok(true);
        }
        let Some(first_job) = self.next_job_to_scan else { return Ok(false) };
        self.next_job_to_scan = backfill_job_records(&self.host, state, first_job).await?;
        Ok(self.next_job_to_scan.is_some())
    }

    async fn derive_batch(&self) -> Result<Batch, String> {
        let store = &self.host.history().store;
        let host = Arc::clone(&self.host);
        let feed = Arc::clone(&self.feed);
        // Job records include attempts from the attempt journal, which another subscriber of the
        // log writes. So wait briefly for the journal to catch up.
        let applied_index = *store.raft.watch_applied_index().borrow();
        let mut journal_index_rx = host.watch_journal_index();
        let _ =
            timeout(BATCH_WINDOW, journal_index_rx.wait_for(|index| *index >= applied_index)).await;
        let derive = move || next_batch(&*host, &mut feed.lock(), applied_index);
        let batch = run_blocking(&*store.env, derive).await;
        batch.map_err(|error| format!("cannot replay the log for the job history: {error}"))
    }

    async fn store_batch(&mut self, batch: &Arc<Batch>) -> Result<(), String> {
        let history = self.host.history();
        let compaction_delay = history.store.raft.compaction_delay();
        let is_checkpoint_due = batch.last_index.0
            >= self.checkpoint.0 + CHECKPOINT_INTERVAL_ENTRIES
            || compaction_delay
                .blocked_snapshot_index()
                .is_some_and(|index| index <= batch.last_index);
        if batch.records.is_empty() && batch.gap.is_none() && !is_checkpoint_due {
            return Ok(());
        }
        let incarnation = history.incarnation;
        let shared_batch = Arc::clone(batch);
        let write = history.write(move |db| {
            db.put(&shared_batch.records)?;
            shared_batch.gap.map_or(Ok(()), |gap| db.add_gap(incarnation, gap))?;
            db.set_last_processed_index(incarnation, shared_batch.last_index)?;
            db.gaps(incarnation)
        });
        let gaps = write.await?;
        // Earlier versions did not keep the checkpoint up to date, so after an upgrade, recorded
        // entries can look like a gap. `add_gap` does not store such a gap.
        if let Some(gap) = batch.gap.filter(|gap| gaps.contains(gap)) {
            let entries = gap.log_range;
            tracing::warn!(entries.after, entries.through, "the job history has a gap");
            history.store.health.lock().gaps = gaps;
            history.sync_requested.notify_one();
        }
        self.checkpoint = batch.last_index;
        compaction_delay.release_through(batch.last_index);
        Ok(())
    }
}

/// Derives the records of the next entries, up to `applied_index` or the size limit of a batch.
/// Blocks.
fn next_batch(
    host: &dyn HostCoordinator,
    feed: &mut Feed,
    applied_index: LogIndex,
) -> io::Result<Batch> {
    let mut records = Vec::new();
    let mut gap = None;
    let mut batch_bytes = 0;
    for read_entry_count in 0..HISTORY_BATCH_ENTRIES_MAX {
        if feed.delivered_index() >= applied_index
            || batch_bytes >= HISTORY_BATCH_BYTES_MAX
            || gap.is_some()
        {
            break;
        }
        match feed.advance() {
            Ok(Some(FeedItem::Entry(entry))) => {
                let first_new_record = records.len();
                records.extend(derive_records(host, &entry));
                if let Some(states) = &entry.states {
                    add_goodput_or_warn(host, &states.after, &mut records, first_new_record);
                }
                batch_bytes +=
                    records[first_new_record..].iter().map(Message::encoded_len).sum::<usize>();
            }
            Ok(Some(FeedItem::Gap(new_gap))) => gap = Some(new_gap),
            Ok(Some(FeedItem::Empty)) => {}
            Err(error) if read_entry_count == 0 => return Err(io::Error::other(error.to_string())),
            // After an error, store the records so far. The next batch reports the error.
            Ok(None) | Err(_) => break,
        }
    }
    let last_index = feed.delivered_index();
    Ok(Batch { records, gap, last_index, has_more: last_index < applied_index })
}

/// Stores a record for each finished job in `state` that has no intact record. Scans a limited
/// number of jobs from `first_job` on, and returns the job at which to continue.
async fn backfill_job_records(
    host: &Arc<dyn HostCoordinator>,
    state: Arc<State>,
    first_job: JobId,
) -> Result<Option<JobId>, String> {
    let history = host.history();
    let host = Arc::clone(host);
    let query = history.read(move |db| {
        let mut records = Vec::new();
        let mut batch_bytes = 0;
        for (scanned_count, (id, job)) in state.jobs.iter_from(first_job).enumerate() {
            if scanned_count == JOBS_PER_SCAN_STEP || batch_bytes >= HISTORY_BATCH_BYTES_MAX {
                return Ok((records, Some(id)));
            }
            if job.finished_at.is_some()
                && db.lacks_intact_job_record(id)?
                && let Some(record) = host.job_record(&state, id)
            {
                batch_bytes += record.encoded_len();
                let index = records.len();
                records.push(record);
                add_goodput(db, &*host, &state, &mut records, index)?;
            }
        }
        Ok((records, None))
    });
    let (records, next_job) =
        query.await.map_err(|error| format!("cannot read the job history: {error}"))?;
    history.put(records.into()).await.map(|()| next_job)
}

/// Calls [`add_goodput`] in its own read transaction. If the database cannot be read, logs a
/// warning and leaves the records without goodput.
fn add_goodput_or_warn(
    host: &dyn HostCoordinator,
    state: &State,
    records: &mut Vec<HistoryRecord>,
    first_new_record: usize,
) {
    if !records[first_new_record..].iter().any(|record| finished_job_id(record).is_some()) {
        return;
    }
    let outcome = host.history().store.database().and_then(|database| {
        database.read(|db| add_goodput(db, host, state, records, first_new_record))
    });
    if let Err(error) = outcome {
        tracing::warn!(%error, "cannot record the goodput of a finished job");
    }
}

/// Adds the goodput to each job record in `records[first_new_record..]`, and appends the goodput
/// records of those jobs.
fn add_goodput(
    db: &ReadTransaction<'_>,
    host: &dyn HostCoordinator,
    state: &State,
    records: &mut Vec<HistoryRecord>,
    first_new_record: usize,
) -> Result<(), HistoryError> {
    let sources = GoodputSources { state, attempts: host.attempts(), now: state.clock };
    for index in first_new_record..records.len() {
        let Some(id) = finished_job_id(&records[index]) else { continue };
        let mut job_record = std::mem::take(&mut records[index]);
        let outcome = db.add_goodput_to_job_record(sources, id, &mut job_record, records);
        records[index] = job_record;
        records.extend(outcome?);
    }
    Ok(())
}

fn finished_job_id(record: &HistoryRecord) -> Option<JobId> {
    let Some(RecordPayload::Job(job_record)) = &record.payload else { return None };
    jobs::job_summary(job_record).map(|job| JobId(job.id))
}

fn derive_records(host: &dyn HostCoordinator, entry: &AppliedEntry) -> Vec<HistoryRecord> {
    let index = entry.index;
    let mut records = Vec::new();
    let Some(StateTransition { before: state_before, after: state_after }) = &entry.states else {
        return records;
    };
    let mut audit_records = audit::build_audit_records(state_before, entry);
    for (position, (envelope, command, outcome)) in entry.commands.iter().enumerate() {
        let cluster_ms = envelope.stamp.cluster_ms;
        if let Some(record) = audit_records[position].take() {
            let key =
                format!("audit/{:x}/{:010x}/{position:04x}", state_after.incarnation.0, index.0);
            records.push(HistoryRecord {
                key,
                version: 0,
                cluster_ms,
                payload: Some(RecordPayload::Audit(record)),
            });
        }
        for event in &outcome.events {
            records.extend(match event {
                Event::JobStateChanged { job, state } if state.is_terminal() => {
                    host.job_record(state_after, *job)
                }
                Event::JobArchived(job) if *command == Command::Job(JobCommand::Remove(*job)) => {
                    Some(jobs::removal_record(*job, cluster_ms))
                }
                Event::AllocationReleased(id) => {
                    let allocation = state_before.allocations.get(*id);
                    let lost_work = allocation.and_then(|allocation| {
                        Some(LostWork::of_allocation(
                            allocation,
                            state_after.jobs.get(allocation.job)?,
                        ))
                    });
                    usage::allocation_record(
                        state_before,
                        host.attempts(),
                        *id,
                        envelope.stamp,
                        lost_work.unwrap_or_default(),
                    )
                }
                _ => None,
            });
        }
    }
    records
}

#[cfg(test)]
mod tests;
