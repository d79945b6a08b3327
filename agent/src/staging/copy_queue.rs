//! Retries copying an attempt's outputs to the coordinators, after the attempt has finished.

use super::StageContext;
use crate::session::output::{CopyOutcome, copy_outputs};
use crate::uncopied_outputs::{AttemptKey, read_queue};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_agent_base::logs::Retention;
use yard_agent_base::output_record::OutputRecord;
use yard_agent_sys::wall_ms;
use yard_runtime::backoff::Backoff;

/// How often all finished attempts are checked for outputs that the node still holds.
const REVIEW_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// The first check waits until the coordinators are likely to be known.
const FIRST_REVIEW_DELAY: Duration = Duration::from_secs(10);
/// How often the queue is read.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The first delay between retries for one attempt.
const FIRST_RETRY_DELAY_MS: u64 = 2_000;
const RETRY_DELAY_MS_MAX: u64 = 300_000;

/// Runs until its Tokio task is aborted.
pub(super) async fn run(context: Arc<StageContext>) {
    tokio::join!(retry_queued(&context), review_held_outputs(&context));
}

/// Checks the copies of the outputs that have none, or have outlived their logs. That replaces lost
/// copies, and releases the outputs that the node need not keep.
async fn review_held_outputs(context: &StageContext) {
    sleep(FIRST_REVIEW_DELAY).await;
    loop {
        let paths = context.paths.clone();
        let find_due = move || {
            let attempts = Retention::new(&paths).finished_attempts().unwrap_or_default();
            let keys =
                attempts.into_iter().map(|(job, task, attempt)| AttemptKey { job, task, attempt });
            let is_due = |record: OutputRecord| {
                let is_old = record.kept_until_wall_ms < wall_ms();
                record
                    .held_outputs(wall_ms())
                    .any(|it| is_old || it.coordinators_with_copy.is_empty())
            };
            keys.filter(|key| OutputRecord::read(&key.directory(&paths)).is_some_and(is_due))
                .collect::<Vec<_>>()
        };
        for key in tokio::task::spawn_blocking(find_due).await.unwrap_or_default() {
            retry_if_assignment_is_gone(context, key).await;
        }
        sleep(REVIEW_INTERVAL).await;
    }
}

/// Retries the copies of the attempts in the queue of [`crate::uncopied_outputs`], one attempt at a
/// time.
async fn retry_queued(context: &StageContext) {
    let mut retry_schedules = std::collections::BTreeMap::<AttemptKey, (Instant, Backoff)>::new();
    loop {
        sleep(POLL_INTERVAL).await;
        let paths = context.paths.clone();
        let queued_keys =
            tokio::task::spawn_blocking(move || read_queue(&paths)).await.unwrap_or_default();
        retry_schedules.retain(|key, _| queued_keys.binary_search(key).is_ok());
        for key in queued_keys {
            let initial_schedule =
                || (Instant::now(), Backoff::new(FIRST_RETRY_DELAY_MS, RETRY_DELAY_MS_MAX));
            let (retry_at, backoff) = retry_schedules.entry(key).or_insert_with(initial_schedule);
            if *retry_at <= Instant::now() && retry_if_assignment_is_gone(context, key).await {
                *retry_at = Instant::now() + backoff.next_delay(rand::random());
            }
        }
    }
}

/// Retries the missing copies of an attempt, or dequeues the attempt if its output record is gone.
/// Returns whether it did either. It does neither while the attempt's assignment still exists,
/// since that then makes the copies.
async fn retry_if_assignment_is_gone(context: &StageContext, key: AttemptKey) -> bool {
    let Some(record) = OutputRecord::read(&key.directory(&context.paths)) else {
        key.dequeue(&context.paths);
        return true;
    };
    if context.paths.shim_dir(record.assignment).exists() {
        return false;
    }
    if copy_outputs(&context.session, &[(key, record)]).await == [CopyOutcome::Done] {
        tracing::info!(job = %key.job, task = key.task, "copied a job's outputs");
    }
    true
}
