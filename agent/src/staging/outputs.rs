//! Waits until the outputs of some attempts have a copy on another host. The [`super::copy_queue`]
//! later makes the copies that are still missing.

use super::Stage;
use super::StagedAssignment;
use super::collect::{CollectStage, new_record};
use crate::session::output::{CopyOutcome, copy_outputs};
use crate::uncopied_outputs::AttemptKey;
use tokio::time::{Instant, sleep};
use yard_agent_base::output_record::OutputRecord;
use yard_core::launch::LaunchSpec;
use yard_runtime::backoff::Backoff;

/// The shortest and the longest delay between two rounds of copies.
const RETRY_DELAY_MS_MIN: u64 = 100;
const RETRY_DELAY_MS_MAX: u64 = 10_000;
/// How often an unchanged output must be unreadable before its copy counts as impossible.
const READ_TRIES_MAX: usize = 3;

/// Whether an assignment may leave files that the store must have.
pub(super) fn needs_copies(launch: &LaunchSpec) -> bool {
    CollectStage.applies_to(launch)
}

/// Copies the outputs, and retries without a time limit until they are safe. `on_status` receives
/// each new reason for waiting. Fails if an output cannot be read.
pub(super) async fn wait_for_copies(
    staged: &StagedAssignment,
    attempts: &[(usize, AttemptKey)],
    on_status: &(dyn Fn(String) + Send + Sync),
) -> Result<(), String> {
    let mut unsafe_keys: Vec<AttemptKey> = attempts.iter().map(|(_, key)| *key).collect();
    let session = &staged.context.session;
    let mut backoff = Backoff::new(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX);
    let (mut last_outcome, mut repeat_count) = (CopyOutcome::Done, 0);
    loop {
        let with_record = |key: &AttemptKey| {
            let stored_record = OutputRecord::read(&key.directory(&session.paths));
            (*key, stored_record.unwrap_or_else(|| new_record(staged)))
        };
        let mut records: Vec<_> = unsafe_keys.iter().map(with_record).collect();
        records.retain(|(_, record)| record.needs_copies());
        let started_at = Instant::now();
        let outcomes = copy_outputs(session, &records).await;
        let results = records.iter().zip(&outcomes);
        let failures = results.filter(|(_, outcome)| **outcome > CopyOutcome::RetryLater);
        unsafe_keys = failures.map(|((key, _), _)| *key).collect();
        let outcome = outcomes.into_iter().max().unwrap_or(CopyOutcome::Done);
        repeat_count = if outcome == last_outcome { repeat_count + 1 } else { 1 };
        match &outcome {
            CopyOutcome::Done | CopyOutcome::RetryLater => return Ok(()),
            CopyOutcome::Unreadable(reason, _) if repeat_count >= READ_TRIES_MAX => {
                return Err(reason.clone());
            }
            CopyOutcome::Unsafe(reason) if repeat_count == 1 => on_status(reason.clone()),
            CopyOutcome::Unsafe(_) | CopyOutcome::Unreadable(..) => {}
        }
        // Each round hashes the files, which must not keep the disk busy while the store is full.
        let pause = if repeat_count > 1 { started_at.elapsed() } else { Default::default() };
        sleep(backoff.next_delay(rand::random()).max(pause)).await;
        last_outcome = outcome;
    }
}
