//! Derives the records of finished jobs, usage and audit from the entries that are applied here.
//!
//! Records are written in batches, after the entries. After a crash, the replay of the log derives
//! the last ones again. It skips the entries up to a checkpoint in the database.

use super::Concern;
use crate::api::{ended_attempts, job_details, job_labels};
use crate::env::run_blocking;
use crate::limits::{HISTORY_JOB_BYTES_MAX, HISTORY_PENDING_MAX, HISTORY_TASK_RUNS_MAX};
use crate::member::Member;
use crate::proposer::{Subscription, SubscriptionError};
use crate::raft::{AppliedEntry, Transition, Update};
use prost::Message;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use yard_common::id::{JobId, LogIndex};
use yard_coordinator_history::usage::{self, Lost};
use yard_coordinator_history::{audit, jobs};
use yard_core::command::{Command, JobCommand};
use yard_core::event::Event;
use yard_core::state::State;
use yard_proto::internal::history_record::What;
use yard_proto::internal::{HistoryRecord, JobRecord};

/// How long entries are collected for one transaction.
const PAUSE: Duration = Duration::from_millis(250);
const RETRY: Duration = Duration::from_secs(5);
/// Jobs of the state that one transaction compares with the database.
const SCAN_JOBS: usize = 1_000;
/// Log entries from one checkpoint to the next. Each checkpoint costs a flush.
const CHECKPOINT_ENTRIES: u64 = 256;

pub(super) struct Recorder {
    updates: Subscription,
    /// Entries whose records are not derived yet.
    entries: Vec<Arc<AppliedEntry>>,
    /// Records that are not stored yet.
    pending: Arc<[HistoryRecord]>,
    /// After a start or a gap: the next job of the state that may have no record.
    scan_from: Option<JobId>,
    /// The replay at the start may overrun the subscription with entries that are long recorded.
    has_started: bool,
    /// The last entry whose records were derived.
    derived: LogIndex,
    /// The checkpoint in the database.
    checkpoint: LogIndex,
}

impl Recorder {
    pub(super) fn new(updates: Subscription) -> Recorder {
        Recorder {
            updates,
            entries: Vec::new(),
            pending: Arc::new([]),
            scan_from: Some(JobId(0)),
            has_started: false,
            derived: LogIndex(0),
            checkpoint: LogIndex(0),
        }
    }

    /// Returns whether entries were missed.
    fn receive(&mut self) -> bool {
        let mut has_gap = false;
        while let Some(update) = self.updates.try_next() {
            match update {
                Ok(Update::Entry(entry)) if entry.index <= self.checkpoint => {}
                Ok(Update::Entry(entry)) => self.entries.push(entry),
                Ok(Update::Replaced(_)) | Err(SubscriptionError::Lagged(_)) => has_gap = true,
                Err(SubscriptionError::Stopped) => break,
            }
        }
        has_gap
    }
}

pub(super) async fn run(member: &Arc<Member>) {
    let incarnation = member.incarnation;
    // Without a checkpoint, all of the log is recorded again.
    if let Ok(index) = member.history.read(move |db| db.checkpoint(incarnation)).await {
        member.history.recorder.lock().await.checkpoint = index;
        member.raft.batch_through(index);
    }
    let mut applied = member.raft.applied();
    loop {
        applied.mark_unchanged();
        flush(member).await;
        let recorder = member.history.recorder.lock().await;
        let is_scanning = recorder.scan_from.is_some() && member.history.problems().is_empty();
        drop(recorder);
        if !is_scanning {
            let _ = timeout(RETRY, applied.changed()).await;
            sleep(PAUSE).await;
        }
    }
}

/// Records all that was applied so far. It may be cancelled. A failure shows in the problems.
pub(crate) async fn flush(member: &Arc<Member>) {
    let history = &member.history;
    let mut recorder = history.recorder.lock().await;
    let has_gap = recorder.receive() && recorder.has_started;
    recorder.has_started |= member.caught_up.is_done();
    if has_gap || recorder.pending.len() > HISTORY_PENDING_MAX {
        recorder.scan_from = Some(JobId(0));
        recorder.pending = recorder.pending.iter().take(HISTORY_PENDING_MAX / 2).cloned().collect();
        history.store.set_problem(
            Concern::Gap,
            Some("some usage and audit records were not recorded here".into()),
        );
    }
    if let Some(last) = recorder.entries.last().map(|entry| entry.index) {
        // The attempts of a job come from another subscriber.
        let _ = timeout(PAUSE, member.recent.seen().wait_for(|seen| *seen >= last)).await;
        let (own, entries, pending) =
            (Arc::clone(member), recorder.entries.clone(), Arc::clone(&recorder.pending));
        let derive = move || {
            let new = entries.iter().flat_map(|entry| records_of(&own, entry));
            Ok::<_, io::Error>(pending.iter().cloned().chain(new).collect())
        };
        let Ok(records) = run_blocking(&*member.env, derive).await else { return };
        (recorder.entries, recorder.pending, recorder.derived) = (Vec::new(), records, last);
    }
    if history.put(Arc::clone(&recorder.pending)).await.is_err() {
        return;
    }
    recorder.pending = Arc::new([]);
    let (incarnation, derived) = (member.incarnation, recorder.derived);
    // After a gap, the next replay may still find the missing entries.
    if derived.0 >= recorder.checkpoint.0 + CHECKPOINT_ENTRIES
        && history.problems().is_empty()
        && history.write(move |db| db.set_checkpoint(incarnation, derived)).await.is_ok()
    {
        recorder.checkpoint = derived;
    }
    if let Some(from) = recorder.scan_from {
        match scan(member, from).await {
            Ok(next) => recorder.scan_from = next,
            Err(problem) => history.store.set_problem(Concern::Writing, Some(problem)),
        }
    }
}

/// Records finished jobs of the state that have no record. Returns where to continue.
async fn scan(member: &Arc<Member>, from: JobId) -> Result<Option<JobId>, String> {
    let (own, (_, state)) = (Arc::clone(member), member.raft.state());
    let found = member.history.read(move |db| {
        let (mut jobs, mut records) = (state.jobs.iter_from(from), Vec::new());
        for (id, job) in jobs.by_ref().take(SCAN_JOBS) {
            if job.ended.is_some() && db.version(&jobs::key(id))?.is_none() {
                records.extend(job_record(&own, &state, id));
            }
        }
        Ok((records, jobs.next().map(|(id, _)| id)))
    });
    let (records, next) =
        found.await.map_err(|error| format!("cannot read the job history: {error}"))?;
    member.history.put(records.into()).await.map(|()| next)
}

fn records_of(member: &Member, entry: &AppliedEntry) -> Vec<HistoryRecord> {
    let (index, mut records) = (entry.index, Vec::new());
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
    let (known, mut bytes) = (member.attempts.of(id), 0);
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
