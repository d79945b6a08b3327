//! Decides which of a task's managed checkpoints are kept, and which of them stay on nodes.
//!
//! A task's checkpoints are listed newest first.

use super::{ManagedCheckpoint, TaskCheckpoints};
use crate::limits::DURABLE_CHECKPOINTS_MAX;
use crate::state::{State, TaskPhase};
use crate::{feature, mutant};
use std::collections::BTreeSet;
use yard_common::id::TaskId;

impl TaskCheckpoints {
    /// Drops the checkpoints that are no longer needed. Also drops the nodes' copies of each
    /// durable checkpoint that no attempt will resume from.
    pub(super) fn apply_retention(&mut self, state: &State, task: TaskId) {
        let status = state.jobs.get(task.job).and_then(|job| job.tasks.get(task.index));
        let phase = status.map(|status| status.phase);
        let durable_count_max =
            if phase == Some(TaskPhase::Succeeded) { 1 } else { DURABLE_CHECKPOINTS_MAX };
        let mut kept_numbers = self.needed_numbers();
        // A partial snapshot takes the place of no other.
        let whole = self.checkpoints.iter().filter(|checkpoint| !checkpoint.is_partial());
        let mut durable: Vec<_> = whole.filter(|checkpoint| checkpoint.is_durable()).collect();
        if state.verifies_resumes(task.job) || state.feature_level >= feature::VERIFIED_RESULTS {
            // An earlier copy of a save lacks its late files, so it is no use as a fallback.
            durable.dedup_by(|older, newer| older.is_same_save(newer, state));
        }
        kept_numbers.extend(durable.iter().take(durable_count_max).map(|kept| kept.number));
        self.checkpoints.retain(|checkpoint| kept_numbers.contains(&checkpoint.number));

        let may_resume = phase.is_some_and(|phase| !phase.state().is_terminal());
        let number_kept_on_nodes =
            self.newest_safe().filter(|_| may_resume).map(|newest| newest.number);
        for checkpoint in &mut self.checkpoints {
            if checkpoint.is_durable() && Some(checkpoint.number) != number_kept_on_nodes {
                checkpoint.parts.iter_mut().for_each(|part| part.holders.clear());
            }
        }
    }

    /// Drops the oldest durable checkpoint that is not needed, and returns whether there was one.
    /// The newest durable one always stays.
    pub(super) fn drop_oldest_surplus_checkpoint(&mut self) -> bool {
        let needed_numbers = self.needed_numbers();
        let durable = self.checkpoints.iter().filter(|checkpoint| checkpoint.is_durable());
        let older_numbers = durable.skip(1).map(|checkpoint| checkpoint.number);
        let Some(number) = older_numbers.filter(|number| !needed_numbers.contains(number)).last()
        else {
            return false;
        };
        self.checkpoints.retain(|checkpoint| checkpoint.number != number);
        true
    }

    /// The numbers of the checkpoints that must be kept, whether or not they are durable.
    fn needed_numbers(&self) -> BTreeSet<u64> {
        let newest_safe = self.newest_safe();
        let safe_step = newest_safe.and_then(ManagedCheckpoint::step);
        // A checkpoint was *bypassed* if it had no reachable copy, so that an attempt resumed from
        // an older one. The nodes with its copies may return. So keep the most advanced bypassed
        // checkpoint while its training step is ahead of the newest safe checkpoint's.
        let bypassed = self
            .checkpoints
            .iter()
            .filter(|checkpoint| checkpoint.was_bypassed && checkpoint.step() > safe_step)
            .max_by_key(|checkpoint| checkpoint.step());
        let newest_resumable = self.checkpoints.iter().find(|checkpoint| checkpoint.is_resumable());
        let newest_safe = newest_safe.filter(|_| !mutant!("safe_checkpoint_dropped_early"));
        let needed = [self.checkpoints.first(), newest_resumable, newest_safe, bypassed];
        // Keep the checkpoint that the current attempt resumes from until the attempt's first
        // report. By then, all nodes have read that checkpoint, since they do so before their ranks
        // start. Only its first whole snapshot shows whether the attempt has loaded the checkpoint.
        let starting_attempt = self.attempt.as_ref().filter(|attempt| !attempt.has_saved());
        let resume_number = starting_attempt.and_then(|attempt| attempt.resume_number);
        let numbers = needed.into_iter().flatten().map(|checkpoint| checkpoint.number);
        let abandoned_number = self.start_over.map(|start_over| start_over.number);
        numbers.chain(self.uploading_number).chain(resume_number).chain(abandoned_number).collect()
    }
}
