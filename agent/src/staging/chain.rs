//! The attempts of an assignment that leave files (docs/adr/outputs.md).
//!
//! Each task of a chain has its own outputs, and they are saved together when the chain has
//! finished. Only the last task that has started can leave other files, since that ends the chain.

use super::{StagedAssignment, collect, outputs};
use crate::uncopied_outputs::AttemptKey;
use std::time::Duration;
use tokio::time::sleep;
use yard_agent_base::shim_dir::RECORD_FILE;
use yard_agent_data::outputs::cluster_stored_outputs;
use yard_agent_shim::shim::record::RecordedState;

/// How long a task must run before the outputs of the earlier ones are saved without it.
const LONG_TASK_DURATION: Duration = Duration::from_secs(1);

impl AttemptKey {
    /// The last attempt of an assignment that has started.
    pub(super) fn for_assignment(staged: &StagedAssignment) -> Option<AttemptKey> {
        started_attempts(staged).pop()
    }
}

/// The attempts that may have files, each with its position in the chain, in that order.
pub(super) fn attempts_with_files(staged: &StagedAssignment) -> Vec<(usize, AttemptKey)> {
    let attempts = started_attempts(staged);
    let has_outputs = cluster_stored_outputs(&staged.launch).next().is_some();
    let skipped_count = if has_outputs { 0 } else { attempts.len().saturating_sub(1) };
    attempts.into_iter().enumerate().skip(skipped_count).collect()
}

/// Saves the outputs of the tasks that precede a long one, so that those tasks can succeed. After a
/// failure, they wait for the end of the chain, which reports it.
pub(super) async fn save_before_long_tasks(staged: &StagedAssignment) {
    let has_outputs = cluster_stored_outputs(&staged.launch).next().is_some();
    let (mut saved_count, mut previous_count) = (0, 0);
    while has_outputs && saved_count + 1 < staged.shim_input.chain.len() as usize {
        sleep(LONG_TASK_DURATION).await;
        let record = RecordedState::read(&staged.shim_dir.join(RECORD_FILE)).unwrap_or_default();
        let exited_count = record.exits.len();
        let is_long = std::mem::replace(&mut previous_count, exited_count) == exited_count
            && record.started_count as usize > exited_count;
        if is_long && exited_count > saved_count {
            let mut attempts = attempts_with_files(staged);
            attempts.retain(|(position, _)| (saved_count..exited_count).contains(position));
            let losses = collect::collect_attempts(staged, &attempts, /* has_last */ false).await;
            if !losses.is_empty()
                || outputs::wait_for_copies(staged, &attempts, &drop).await.is_err()
            {
                return;
            }
            saved_count = exited_count;
            let driver = &staged.context.driver;
            let _ = driver.report_tasks_saved(staged.shim_input.id, saved_count as u32).await;
        }
    }
}

/// The attempts of the tasks that have started, or else that of the first task.
fn started_attempts(staged: &StagedAssignment) -> Vec<AttemptKey> {
    let (job, chain) = (staged.shim_input.assignment.job, &staged.shim_input.chain);
    let started_count = if chain.len() > 1 {
        let record = RecordedState::read(&staged.shim_dir.join(RECORD_FILE));
        record.map_or(0, |record| record.started_or_starting_count)
    } else {
        1
    };
    let started = chain.tasks().take(started_count.max(1) as usize);
    started.map(|(task, attempt)| AttemptKey { job, task, attempt }).collect()
}
