//! Diagnoses failed attempts, and commits the results (docs/adr/hangs.md).
//!
//! A task with `auto_resume` *awaits* its diagnosis. The attempts of other tasks are diagnosed only
//! so that the attempt history names the rank that caused the failure. These *optional* diagnoses
//! have lower priority, and may be dropped.

use crate::diagnosis::{FailedAttempt, Unavailable, diagnose};
use crate::limits::{CONCURRENT_DIAGNOSES_MAX, DIAGNOSED_ARRAY_FAILURES_MAX, QUEUED_DIAGNOSES_MAX};
use crate::masking::mask_culprit;
use crate::member::LocalCoordinator;
use crate::member::recent_events::Page;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use yard_common::id::{AllocationId, JobId, TaskIndex};
use yard_common::state::TaskState;
use yard_core::command::{Actor, Command};
use yard_core::event::Event;
use yard_core::resume::needs_diagnosis;
use yard_core::state::{Job, State};
use yard_core::watchdog::{Conclusion, Diagnosis, WatchdogCommand};

/// The pause before new events are read, so that the events of a busy cluster are read in batches.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// How long an awaited diagnosis is retried while the node on which the attempt failed does not
/// answer. The node may only be reconnecting, as all agents do after a leader change.
const NODE_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause before a diagnosis, or the commit of its result, is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The attempts that have yet to be diagnosed.
#[derive(Default)]
struct Backlog {
    /// The attempts whose tasks await the diagnosis: at most `RESUME_RECORDS_MAX` per job.
    awaited: VecDeque<FailedAttempt>,
    /// The attempts that are diagnosed only for the attempt history.
    optional: VecDeque<FailedAttempt>,
    /// The awaited attempts that are queued or in progress.
    unfinished_awaited: BTreeSet<(AllocationId, TaskIndex)>,
}

/// Runs until `stop` is cancelled.
pub(super) async fn run(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    let mut last_index_rx = coordinator.recent_events.subscribe_to_last_index();
    let mut next_index = last_index_rx.borrow_and_update().0 + 1;
    let mut backlog = Backlog::default();
    backlog.add_all_awaited(&coordinator.raft.state().1);
    let mut diagnoses = FuturesUnordered::new();
    loop {
        while diagnoses.len() < CONCURRENT_DIAGNOSES_MAX
            && let Some(attempt) = backlog.pop(diagnoses.len())
        {
            diagnoses.push(diagnose_and_commit(Arc::clone(&coordinator), attempt));
        }
        let new_events = async {
            // This cannot fail: the sender belongs to the coordinator, which `run` keeps alive.
            let _ = last_index_rx.wait_for(|last_index| last_index.0 >= next_index).await;
            sleep(BATCH_DELAY).await;
        };
        tokio::select! {
            () = stop.cancelled() => return,
            Some(attempt) = diagnoses.next() => {
                backlog.unfinished_awaited.remove(&(attempt.allocation, attempt.task));
            }
            () = new_events => {}
        }
        next_index = backlog.add_new_failures(&coordinator, next_index);
    }
}

impl Backlog {
    /// The next attempt to diagnose while `running_count` diagnoses are in progress. Half of
    /// `CONCURRENT_DIAGNOSES_MAX` is reserved for awaited diagnoses.
    fn pop(&mut self, running_count: usize) -> Option<FailedAttempt> {
        let has_spare_capacity = running_count < CONCURRENT_DIAGNOSES_MAX / 2;
        self.awaited
            .pop_front()
            .or_else(|| has_spare_capacity.then(|| self.optional.pop_front())?)
    }

    /// Adds the failures in the events from `from_index` on, and returns the index after them.
    fn add_new_failures(&mut self, coordinator: &LocalCoordinator, from_index: u64) -> u64 {
        let page = coordinator.recent_events.read_from(from_index, usize::MAX);
        // The state is read afterwards, so that it includes all of these events.
        let (_, state) = coordinator.raft.state();
        let (entries, next_index) = match page {
            Page::Entries(entries, next_index) => (entries, next_index),
            Page::Compacted(first_index) => {
                self.add_all_awaited(&state);
                return first_index;
            }
        };
        for event in entries.iter().flat_map(|entry| &entry.events) {
            let Event::AttemptEnded { job: id, tasks, attempt, cause, allocation } = *event else {
                continue;
            };
            let Some(job) = state.jobs.get(id).filter(|_| needs_diagnosis(cause)) else { continue };
            let failed = FailedAttempt { job: id, task: tasks.first, number: attempt, allocation };
            (tasks.first..tasks.end()).for_each(|task| self.add_if_awaited(id, job, task));
            if !is_awaited(job, failed)
                && qualifies_for_optional_diagnosis(job)
                && self.optional.len() < QUEUED_DIAGNOSES_MAX
            {
                self.optional.push_back(failed);
            }
        }
        next_index
    }

    /// Scans all jobs, after a leader change or after events were missed.
    fn add_all_awaited(&mut self, state: &State) {
        for (id, job) in state.jobs.iter() {
            for (task, _) in job.resumes.iter().flat_map(|records| records.iter()) {
                self.add_if_awaited(id, job, *task);
            }
        }
    }

    fn add_if_awaited(&mut self, id: JobId, job: &Job, task: TaskIndex) {
        if let Some(awaited) = job.resume_record(task).and_then(|record| record.undiagnosed)
            && self.unfinished_awaited.insert((awaited.allocation, task))
        {
            let allocation = awaited.allocation;
            let number = awaited.attempt;
            self.awaited.push_back(FailedAttempt { job: id, task, number, allocation });
        }
    }
}

fn is_awaited(job: &Job, attempt: FailedAttempt) -> bool {
    let awaited = job.resume_record(attempt.task).and_then(|record| record.undiagnosed);
    awaited.is_some_and(|awaited| awaited.attempt == attempt.number)
}

/// Whether a job has several ranks, and is not an array in which many tasks fail.
fn qualifies_for_optional_diagnosis(job: &Job) -> bool {
    let shape = &job.compiled.shape;
    let has_several_ranks =
        !shape.is_single_node() || shape.groups.iter().any(|group| group.ranks_per_node > 1);
    let counts = job.tasks.counts();
    let failed_count = counts.in_state(TaskState::Failed) + counts.in_state(TaskState::Backoff);
    has_several_ranks && failed_count <= DIAGNOSED_ARRAY_FAILURES_MAX
}

/// Diagnoses an attempt, and commits the result if it is awaited or informative. Only awaited
/// diagnoses are retried. Returns `attempt`, so that the caller knows which one has finished.
async fn diagnose_and_commit(
    coordinator: Arc<LocalCoordinator>,
    attempt: FailedAttempt,
) -> FailedAttempt {
    let is_still_awaited = || {
        let (_, state) = coordinator.raft.state();
        state.jobs.get(attempt.job).is_some_and(|job| is_awaited(job, attempt))
    };
    let was_awaited = is_still_awaited();
    let deadline = Instant::now() + NODE_TIMEOUT;
    let (diagnosis, evidence) = loop {
        match diagnose(&coordinator, attempt).await {
            Ok(result) if was_awaited || result.is_informative => {
                break (result.diagnosis, result.evidence);
            }
            Ok(_) => return attempt,
            Err(_) if !is_still_awaited() => return attempt,
            Err(Unavailable::Temporarily) if Instant::now() < deadline => sleep(RETRY_DELAY).await,
            Err(Unavailable::Temporarily | Unavailable::Permanently) => {
                tracing::warn!(job = %attempt.job, "cannot read the logs of a failed attempt");
                break (Diagnosis::UNKNOWN, None);
            }
        }
    };
    let mut command = WatchdogCommand {
        job: attempt.job,
        task: attempt.task,
        attempt: attempt.number,
        allocation: attempt.allocation,
        conclusion: Conclusion::Diagnosed(diagnosis),
        evidence: evidence.map(Into::into),
    };
    mask_culprit(&coordinator, &mut command).await;
    let command = Command::Watchdog(Box::new(command));
    while let Err(error) = coordinator.raft.propose(Actor::Leader, None, &command).await {
        tracing::debug!(%error, job = %attempt.job, "cannot commit the diagnosis of a failure");
        sleep(RETRY_DELAY).await;
        if !is_still_awaited() {
            break;
        }
    }
    attempt
}
