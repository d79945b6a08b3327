//! Once a managed checkpoint is shown to users as safe, it is never lost while a copy of each of
//! its parts survives. This guarantee ends when a newer checkpoint is safe. It is property P10 in
//! the parent module.
//!
//! The following rules are checked against the copies that really exist:
//!
//! 1. When the checkpoint becomes safe, each part has had two copies, or a durable one.
//! 2. The state keeps the checkpoint, and the last copy of a part is not deleted.
//! 3. No attempt resumes from an older checkpoint while each part has a copy that is durable, or on
//!    a node that is not marked `Lost`.
//!
//! A copy counts as surviving only if the state has listed it at some time. The state does not know
//! the copies that a spare has prefetched, or whose reports have not arrived.

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use crate::managed_checkpoints::{ArchiveKey, CheckpointCopies, Place};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{NodeId, TaskId};
use yard_common::state::NodeState;
use yard_core::checkpoints::ManagedCheckpoint;
use yard_core::event::Event;
use yard_core::state::State;

/// The number of log entries between two checks of all tasks. Between these checks, only the active
/// tasks are checked, since the other tasks are many and rarely change.
const FULL_CHECK_INTERVAL_ENTRIES: u64 = 64;

/// Tracks the checkpoint that was last shown as safe for each task.
#[derive(Debug, Default)]
pub struct SafeCheckpointsSurvive {
    shown: BTreeMap<TaskId, ShownCheckpoint>,
    /// The tasks that were *active* after the previous command: a node ran them, or held or fetched
    /// a part of their checkpoints.
    active_tasks: BTreeSet<TaskId>,
}

#[derive(Debug)]
struct ShownCheckpoint {
    number: u64,
    step: Option<u64>,
    /// The places that the state has ever listed for each part with files.
    places: BTreeMap<ArchiveKey, BTreeSet<Place>>,
}

impl Invariant for SafeCheckpointsSurvive {
    fn name(&self) -> &'static str {
        "safe_checkpoints_survive"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let Observation::CommandApplied(apply_step) = observation else { return Ok(()) };
        let state = apply_step.state;
        let copies = &truth.checkpoint_copies;
        let events = &apply_step.result.events;
        for event in events {
            if let Event::JobArchived(job) = event {
                self.shown.retain(|task, _| task.job != *job);
            }
        }
        let active_tasks = state.checkpoints.by_node.iter().map(|((_, task), ())| *task).collect();
        let mut tasks = std::mem::replace(&mut self.active_tasks, active_tasks);
        tasks.extend(&self.active_tasks);
        if apply_step.log_index.is_multiple_of(FULL_CHECK_INTERVAL_ENTRIES) {
            tasks.extend(self.shown.keys());
        }
        tasks.into_iter().try_for_each(|task| self.track_and_check(state, task, copies))?;
        for event in events {
            if let Event::AllocationGranted { job, tasks, .. } = event
                && let task = (TaskId { job: *job, index: tasks.first })
                && let Some(shown) = self.shown.get(&task)
            {
                shown.check_resume(state, task, copies)?;
            }
        }
        Ok(())
    }
}

impl SafeCheckpointsSurvive {
    /// Updates the task's entry in `shown` from the state, and checks rules 1 and 2.
    fn track_and_check(
        &mut self,
        state: &State,
        task: TaskId,
        copies: &CheckpointCopies,
    ) -> Result<(), String> {
        let record = state.checkpoints.tasks.get(&task);
        if let Some(safe) = record.and_then(|record| record.newest_safe()) {
            let shown = self.shown.entry(task).or_insert_with(|| ShownCheckpoint::new(safe));
            let is_newer = safe.number > shown.number;
            // The state may fall back to an older checkpoint if faults destroyed the shown one.
            let replaces_destroyed = safe.number < shown.number && !shown.survives(copies);
            if is_newer || replaces_destroyed {
                *shown = ShownCheckpoint::new(safe);
            }
            if safe.number == shown.number {
                shown.add_listed_places(task, safe, copies)?;
            }
        }
        self.shown.get(&task).map_or(Ok(()), |shown| shown.check_kept(state, task, copies))
    }
}

impl ShownCheckpoint {
    fn new(checkpoint: &ManagedCheckpoint) -> ShownCheckpoint {
        ShownCheckpoint {
            number: checkpoint.number,
            step: checkpoint.step(),
            places: BTreeMap::new(),
        }
    }

    /// Records the places that the state now lists for each part. Fails if a part is recorded for
    /// the first time, and has never had a second copy or a durable one.
    fn add_listed_places(
        &mut self,
        task: TaskId,
        checkpoint: &ManagedCheckpoint,
        copies: &CheckpointCopies,
    ) -> Result<(), String> {
        for (id, part) in checkpoint.identified_parts(task) {
            let Some(archive) = part.archive.as_ref().filter(|_| part.has_files()) else {
                continue;
            };
            let key = ArchiveKey { part: id, hash: archive.hash };
            if !self.places.contains_key(&key) && !copies.was_protected(key) {
                return Err(format!("{id:?} is shown as safe, but never had a second copy"));
            }
            let machines = part.holders.iter().map(|holder| Place::Machine(holder.0 as usize));
            let durable = part.durable.map(|_| Place::Durable);
            self.places.entry(key).or_default().extend(machines.chain(durable));
        }
        Ok(())
    }

    /// Whether each part has a listed copy that no fault has destroyed, in a place for which
    /// `is_accepted` holds.
    fn survives_in(&self, copies: &CheckpointCopies, is_accepted: impl Fn(Place) -> bool) -> bool {
        self.places.iter().all(|(key, places)| {
            places.iter().any(|place| is_accepted(*place) && !copies.was_destroyed(*place, *key))
        })
    }

    fn survives(&self, copies: &CheckpointCopies) -> bool {
        self.survives_in(copies, |_| true)
    }

    fn check_kept(
        &self,
        state: &State,
        task: TaskId,
        copies: &CheckpointCopies,
    ) -> Result<(), String> {
        let number = self.number;
        let record = state.checkpoints.tasks.get(&task);
        let is_listed = record.is_some_and(|record| record.checkpoint(number).is_some());
        let has_copies = self.places.keys().all(|key| copies.copy_count(*key) > 0);
        if is_listed && has_copies || !self.survives(copies) {
            return Ok(());
        }
        let outcome = if is_listed { "deleted" } else { "forgotten" };
        Err(format!(
            "safe checkpoint {number} of task {task} was {outcome}, although each part survived \
             all faults and no newer one is safe"
        ))
    }

    /// Checks the resume point of an attempt that has just been placed.
    fn check_resume(
        &self,
        state: &State,
        task: TaskId,
        copies: &CheckpointCopies,
    ) -> Result<(), String> {
        let Some(record) = state.checkpoints.tasks.get(&task) else { return Ok(()) };
        let Some(attempt) = &record.attempt else { return Ok(()) };
        let chosen = attempt.resume_number.and_then(|number| record.checkpoint(number));
        let is_at_least_as_new =
            chosen.is_some_and(|chosen| chosen.number >= self.number || chosen.step() > self.step);
        let is_reachable = |place| match place {
            Place::Machine(index) => {
                let node = state.nodes.get(NodeId(index as u32));
                node.is_some_and(|node| node.state != NodeState::Lost)
            }
            Place::Durable => true,
        };
        if is_at_least_as_new || !self.survives_in(copies, is_reachable) {
            return Ok(());
        }
        Err(format!(
            "attempt {} of task {task} resumes from checkpoint {:?}, although the safe checkpoint \
             {} is reachable",
            attempt.number, attempt.resume_number, self.number
        ))
    }
}
