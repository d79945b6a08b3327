//! Moves a task's managed checkpoints from state to state, and chooses the one to resume from.
//!
//! A task's checkpoints are listed newest first, and only the newest can be incomplete. A
//! checkpoint is *bypassed* if an attempt resumed from an older one because no copy was reachable.
//! A part's *holders* are the nodes that have a copy of it.

use super::survivors::part_without_copies;
use super::{
    Archive, CheckpointProblem, CurrentAttempt, DurableStorage, ManagedCheckpoint, Part,
    ReportedCheckpoint, SaveStatus, TaskCheckpoints, replica, snapshot,
};
use crate::state::{Allocation, Assignment, State};
use crate::{feature, mutant};
use std::collections::BTreeSet;
use yard_common::id::{AllocationId, AttemptNumber, NodeId, TaskId};
use yard_common::state::AssignmentState;

impl TaskCheckpoints {
    /// Starts tracking a new attempt, and chooses the checkpoint that all its nodes resume from.
    pub(crate) fn begin_attempt(&mut self, state: &State, id: AllocationId, number: AttemptNumber) {
        self.checkpoints.retain(|checkpoint| checkpoint.is_complete);
        let assignments = &state.allocations[id].assignments;
        self.attempt = Some(CurrentAttempt {
            allocation: id,
            number,
            nodes: assignments.iter().map(|assignment| assignment.node).collect(),
            resume_number: None,
            unavailable_step: None,
            latest_report: None,
            is_capture_due: false,
            exited_positions: BTreeSet::new(),
            has_new_files: false,
            announced_status: SaveStatus::RanksRunning,
            source_number: None,
            snapshot_rounds: None,
            kept_steps: None,
        });
        self.choose_resume_point(state);
    }

    /// Chooses the checkpoint that the current attempt resumes from. None of the attempt's nodes
    /// may have read an earlier choice.
    pub(crate) fn choose_resume_point(&mut self, state: &State) {
        if self.attempt.is_none() {
            return;
        }
        let chosen = self.best_available(state);
        let resume_number = chosen.map(|checkpoint| checkpoint.number);
        let resume_step = chosen.and_then(ManagedCheckpoint::step);
        let mut unavailable_step = self.lost_step;
        for checkpoint in &mut self.checkpoints {
            let is_bypassed_or_newer =
                checkpoint.was_bypassed || Some(checkpoint.number) > resume_number;
            if checkpoint.is_safe
                && is_bypassed_or_newer
                && checkpoint.step() > resume_step
                && checkpoint.skip_reason().is_none()
            {
                checkpoint.was_bypassed = true;
                unavailable_step = unavailable_step.max(checkpoint.step());
            }
        }
        if let Some(attempt) = &mut self.attempt {
            attempt.resume_number = resume_number;
            attempt.unavailable_step = unavailable_step.filter(|step| Some(*step) > resume_step);
        }
    }

    /// The checkpoint that an attempt would resume from now: the newest one that can be read, or a
    /// bypassed one of a later step whose nodes have returned. Some are skipped: see
    /// [`ManagedCheckpoint::skip_reason`].
    #[must_use]
    pub fn best_available(&self, state: &State) -> Option<&ManagedCheckpoint> {
        let available = || {
            let checkpoints = self.checkpoints.iter();
            checkpoints
                .filter(|checkpoint| checkpoint.is_resumable() && checkpoint.is_available(state))
                .filter(|checkpoint| !mutant!("replica_not_read") || checkpoint.is_durable())
        };
        let preferred = || available().filter(|checkpoint| checkpoint.skip_reason().is_none());
        let Some(newest) = preferred().next() else {
            return available().find(|checkpoint| checkpoint.is_last_resort(state));
        };
        let bypassed = preferred()
            .filter(|checkpoint| checkpoint.was_bypassed && checkpoint.step() > newest.step());
        Some(bypassed.max_by_key(|checkpoint| checkpoint.step()).unwrap_or(newest))
    }

    /// Records that the job has reported a checkpoint. It replaces one that still awaits capture.
    pub(crate) fn on_report(&mut self, state: &State, reporter: NodeId, path: &str, step: u64) {
        let Some(attempt) = &mut self.attempt else { return };
        // Several nodes may report the same checkpoint, and their reports may arrive in any order.
        let is_outdated = attempt.latest_report.as_ref().is_some_and(|latest| {
            latest.step > step || latest.step == step && latest.reporter != reporter
        });
        if is_outdated {
            return;
        }
        attempt.latest_report = Some(ReportedCheckpoint {
            path: path.into(),
            step,
            reporter,
            wall_ms: state.clock.wall_ms,
            absent_positions: attempt.finished_positions(state),
            snapshot: None,
        });
        attempt.is_capture_due = true;
    }

    /// Makes another capture of the attempt's last checkpoint due, if it has this step. A capture
    /// that is in progress includes the late files already.
    pub(crate) fn on_late_files(&mut self, step: u64) {
        let Some((attempt, newest)) = self.attempt.as_mut().zip(self.checkpoints.first()) else {
            return;
        };
        attempt.is_capture_due |= newest.is_complete
            && newest.save_id() == (attempt.number, Some(step))
            && attempt.latest_report.as_ref().is_some_and(|latest| latest.step == step);
    }

    /// Makes all transitions of the task's checkpoints that the state of the cluster allows.
    pub(crate) fn advance(&mut self, state: &State, task: TaskId) {
        let ended_attempt =
            self.attempt.take_if(|attempt| state.allocations.get(attempt.allocation).is_none());
        if let Some(attempt) = ended_attempt {
            self.warn_if_last_checkpoint_was_superseded(&attempt);
        }
        self.finish_capture(state);
        self.request_due_snapshot(state);
        self.drop_lost_checkpoints(state);
        self.mark_safe_checkpoints(state);
        self.start_capture(state);
        self.choose_replica_targets(state, task);
        self.choose_upload(state);
        self.apply_retention(state, task);
        if let Some((status, attempt)) = self.save_status(state).zip(self.attempt.as_mut()) {
            attempt.announced_status = status;
        }
    }

    /// Whether the newest checkpoint is being captured, or getting its second copy.
    pub(super) fn is_copy_in_progress(&self, state: &State) -> bool {
        self.checkpoints.first().is_some_and(|newest| {
            let is_stuck =
                newest.has_failed_upload && !newest.parts.iter().any(Part::has_late_replica);
            !newest.is_complete || !newest.is_safe && !is_stuck && newest.is_available(state)
        })
    }

    /// Marks the checkpoint that is being captured as complete once it has all its files. Drops it
    /// if it can never be completed.
    fn finish_capture(&mut self, state: &State) {
        let Some(checkpoint) = self.checkpoints.first_mut().filter(|newest| !newest.is_complete)
        else {
            return;
        };
        let is_captured = checkpoint.parts.iter().all(|part| part.archive.is_some());
        let archives = checkpoint.parts.iter().filter_map(|part| part.archive.as_ref());
        if is_captured
            && Archive::have_all_rank_files(archives)
            && snapshot::try_complete(state, self.attempt.as_mut(), checkpoint)
        {
            checkpoint.is_complete = true;
            self.superseded_count = 0;
            return self.check_snapshot_for_start_over();
        }
        let Some(attempt) = &mut self.attempt else {
            self.checkpoints.remove(0);
            return;
        };
        let allocation = &state.allocations[attempt.allocation];
        let mut parts = checkpoint.parts.iter().zip(&allocation.assignments);
        let is_origin_gone = parts
            .any(|(part, assignment)| part.archive.is_none() && is_checkpoint_dir_gone(assignment));
        let have_ranks_exited = attempt.have_ranks_exited(allocation);
        if is_captured && have_ranks_exited {
            if checkpoint.is_after_exit {
                let newest_index = 0;
                self.warn(newest_index, CheckpointProblem::RankFilesMissing);
            } else {
                // A rank may have written its files after its node's capture.
                attempt.is_capture_due = true;
            }
            self.checkpoints.remove(0);
        } else if is_origin_gone || is_captured && attempt.is_capture_due {
            self.checkpoints.remove(0);
        }
    }

    /// Forgets holders that were removed from the cluster, and checkpoints that lack a part.
    fn drop_lost_checkpoints(&mut self, state: &State) {
        for part in self.checkpoints.iter_mut().flat_map(|checkpoint| &mut checkpoint.parts) {
            part.holders.retain(|holder| state.nodes.get(*holder).is_some());
            if mutant!("unreachable_copy_forgotten") {
                part.holders = part.reachable_holders(state).collect();
            }
        }
        let is_lost = |checkpoint: &ManagedCheckpoint| {
            let mut parts = checkpoint.parts_with_files();
            parts.any(|part| part.holders.is_empty() && part.durable.is_none())
        };
        while let Some(index) = self.checkpoints.iter().rposition(is_lost) {
            let has_safe_successor = self.checkpoints[..index].iter().any(|newer| newer.is_safe);
            if !has_safe_successor {
                self.warn(index, CheckpointProblem::Lost);
            }
            let checkpoint = self.checkpoints.remove(index);
            if checkpoint.is_safe && !has_safe_successor {
                self.lost_step = self.lost_step.max(checkpoint.step());
            }
        }
    }

    /// Marks a complete checkpoint as safe when each of its parts has a second copy. Also clears
    /// the task's warning once a durable checkpoint has resolved it.
    fn mark_safe_checkpoints(&mut self, state: &State) {
        let has_second_copy = |part: &Part| {
            part.durable.is_some()
                || part.reachable_holders(state).count() > 1
                || mutant!("safe_before_replica") && part.replica_target.is_some()
        };
        for checkpoint in &mut self.checkpoints {
            let has_become_safe = checkpoint.is_complete
                && !checkpoint.is_safe
                && checkpoint.parts_with_files().all(has_second_copy);
            if has_become_safe {
                checkpoint.is_safe = true;
                let report = checkpoint.report.as_ref();
                checkpoint.copy_duration_ms = report
                    .filter(|_| state.feature_level >= feature::replay::LARGE_CHECKPOINTS)
                    .map(|report| state.clock.wall_ms.saturating_sub(report.wall_ms));
                self.lost_step = None;
            }
            let is_resolved = |warning: &mut super::CheckpointWarning| {
                let is_about_lost_copy = matches!(warning.problem, CheckpointProblem::CopyLost(_));
                // The warning about a lost copy stays even if its own checkpoint is durable. Only a
                // newer durable checkpoint resolves it.
                checkpoint.is_durable()
                    && checkpoint.number >= warning.number + u64::from(is_about_lost_copy)
            };
            self.warning.take_if(is_resolved);
        }
    }

    /// Starts the capture of the latest report, unless a copy is in progress. Of the reports that
    /// arrive during a copy, only the last is captured, once the copy has finished.
    fn start_capture(&mut self, state: &State) {
        let is_copy_in_progress = self.is_copy_in_progress(state);
        let snapshot_number = self.next_snapshot_number();
        let Some(attempt) = &mut self.attempt else { return };
        let allocation = &state.allocations[attempt.allocation];
        let is_after_exit = attempt.have_ranks_exited(allocation);
        let has_succeeded =
            is_after_exit && allocation.final_cause(state.feature_level).is_success();
        if is_after_exit && std::mem::take(&mut attempt.has_new_files) {
            attempt.is_capture_due |= has_succeeded;
        }
        if is_copy_in_progress || !std::mem::take(&mut attempt.is_capture_due) {
            return;
        }
        let lacks_part = |report: &mut ReportedCheckpoint| {
            (0..).zip(&allocation.assignments).any(|(position, assignment)| {
                is_checkpoint_dir_gone(assignment) && !report.absent_positions.contains(&position)
            })
        };
        let mut report = attempt.latest_report.clone();
        if let Some(report) = report.as_mut().filter(|report| report.snapshot.is_some()) {
            report.step = snapshot_number;
            report.absent_positions = attempt.finished_positions(state);
        }
        // A node may finish, and delete its files, long before another node writes the final model.
        // The reported checkpoint then cannot be captured again. If the attempt has succeeded, its
        // other files must still be saved, so capture those without a report.
        if report.take_if(lacks_part).is_some() && !has_succeeded {
            return;
        }
        let new_part = |it: &Assignment| {
            part_without_copies(it.node, is_checkpoint_dir_gone(it).then_some(Archive::EMPTY))
        };
        let parts: Vec<Part> = allocation.assignments.iter().map(new_part).collect();
        if parts.iter().all(|part| part.archive.is_some()) {
            return;
        }
        if state.checkpoints.survivor_search.is_some() {
            // Skip the numbers that the task may have used between the backup and the restore.
            self.last_number = self.last_number.max(state.incarnation.first_number());
        }
        self.last_number += 1;
        let checkpoint = ManagedCheckpoint {
            number: self.last_number,
            attempt: attempt.number,
            report,
            parts,
            is_complete: false,
            is_safe: false,
            has_failed_upload: false,
            was_bypassed: false,
            is_after_exit,
            load_failure_count: None,
            copy_duration_ms: None,
        };
        self.checkpoints.insert(0, checkpoint);
    }

    /// Gives each part that lacks a second copy a node for its replica.
    fn choose_replica_targets(&mut self, state: &State, task: TaskId) {
        for checkpoint in &mut self.checkpoints {
            replica::handle_late_replicas(state, checkpoint, &mut self.slow_nodes);
        }
        let mut parts = self.checkpoints.iter().flat_map(|checkpoint| &checkpoint.parts);
        let context = replica::TaskContext {
            slow_nodes: self.slow_nodes.as_deref().unwrap_or_default(),
            allocation: self.attempt.as_ref().map(|attempt| &state.allocations[attempt.allocation]),
            is_chunked: state
                .jobs
                .get(task.job)
                .is_some_and(|job| job.compiled.has_chunked_checkpoints()),
            uses_bucket: parts.any(|part| part.durable == Some(DurableStorage::Bucket)),
        };
        let mut remaining = &mut self.checkpoints[..];
        while let Some((checkpoint, older)) = remaining.split_first_mut() {
            replica::choose_targets(state, &context, checkpoint, older);
            replica::set_deadlines(state, checkpoint);
            remaining = older;
        }
    }

    /// Chooses the safe checkpoint to upload. The current upload is finished first unless it has
    /// failed, so that frequent checkpoints cannot keep all of them from becoming durable.
    fn choose_upload(&mut self, state: &State) {
        let can_upload = |checkpoint: &&ManagedCheckpoint| {
            checkpoint.is_safe && !checkpoint.is_durable() && checkpoint.is_available(state)
        };
        let current = self.uploading_number.and_then(|number| self.checkpoint(number));
        let current = current.filter(can_upload).filter(|current| !current.has_failed_upload);
        // Only a resumable checkpoint makes the upload of older ones unnecessary. A checkpoint that
        // the job did not report is not resumable: it holds only the job's other files.
        let mut resumable = self.checkpoints.iter().filter(|checkpoint| checkpoint.is_resumable());
        let newest_durable = resumable.find(|checkpoint| checkpoint.is_durable());
        let newest_durable_number = newest_durable.map(|checkpoint| checkpoint.number);
        let next = self.checkpoints.iter().filter(can_upload).find(|checkpoint| {
            checkpoint.was_bypassed || Some(checkpoint.number) > newest_durable_number
        });
        self.uploading_number = current.or(next).map(|checkpoint| checkpoint.number);
    }
}

impl CurrentAttempt {
    /// The positions whose assignments have succeeded, and have deleted their files.
    pub(super) fn finished_positions(&self, state: &State) -> BTreeSet<u32> {
        let assignments = (0..).zip(&state.allocations[self.allocation].assignments);
        let finished_assignments = assignments.filter(|(_, assignment)| {
            assignment.state == AssignmentState::Reaped
                && assignment.exit_cause.is_some_and(|cause| cause.is_success())
        });
        finished_assignments.map(|(position, _)| position).collect()
    }

    /// Whether no node can report another checkpoint, or change its files.
    pub(super) fn have_ranks_exited(&self, allocation: &Allocation) -> bool {
        (0..).zip(&allocation.assignments).all(|(position, assignment)| {
            is_checkpoint_dir_gone(assignment)
                || assignment.is_over() && self.exited_positions.contains(&position)
        })
    }
}

/// Whether an assignment's checkpoint directory is deleted or unreachable.
fn is_checkpoint_dir_gone(assignment: &Assignment) -> bool {
    matches!(assignment.state, AssignmentState::Gone | AssignmentState::Reaped)
}
