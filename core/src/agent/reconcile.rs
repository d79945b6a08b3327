//! Reconciles an agent's records with a newer desired set.

use super::automaton::{AgentAutomaton, Effects};
use super::chain::Chain;
use super::desired::{AssignmentId, DesiredAssignment, DesiredPhase, DesiredSet};
use super::interface::Action;
use super::persistent_state::StateChange;
use super::record::{AssignmentRecord, ShimInstruction};
use crate::mutant;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::{AttemptNumber, JobId, TaskRange};
use yard_common::state::AssignmentState;

impl AgentAutomaton {
    /// Applies a desired set, but only if its fence is higher than that of the last accepted one.
    pub(super) fn reconcile(&mut self, desired: DesiredSet, effects: &mut Effects) {
        if desired.fence <= self.persistent.fence && !mutant!("fence_ignored") {
            return;
        }
        let fence = desired.fence;
        let lease = desired.lease;
        self.persistent.fence = fence;
        self.persistent.lease = lease;
        effects.changes.push(StateChange::DesiredSetAccepted { fence, lease });
        let mut unmatched_assignments: BTreeMap<AssignmentId, DesiredAssignment> =
            desired.assignments.into_iter().map(|assignment| (assignment.id, assignment)).collect();
        let now_ms = self.now_ms;
        for (id, record) in &mut self.persistent.records {
            effects.dirty_records.insert(*id);
            match unmatched_assignments.remove(id) {
                Some(assignment) => update_record(record, assignment, now_ms, effects),
                None => {
                    record.is_desired = false;
                    stop_undesired(record, now_ms, effects);
                }
            }
        }
        for (id, assignment) in unmatched_assignments {
            effects.dirty_records.insert(id);
            let mut record = AssignmentRecord::new(assignment.clone());
            match assignment.phase {
                DesiredPhase::Prepare | DesiredPhase::Run => {}
                DesiredPhase::Start => {
                    // The leader sends `Start` only after a `Ready` report, so the assignment once
                    // had a record on this node and may have started. Treat it as lost, so that it
                    // never starts twice.
                    record.instruction = ShimInstruction::Start;
                    // Assume that the whole chain has started. In a new record,
                    // `unrecalled_task_count` is the chain's length.
                    record.started_count = record.unrecalled_task_count;
                    record.stop_immediately(ExitCause::Lost(LostReason::Unknown), now_ms);
                }
                DesiredPhase::Stop { cause, grace_ms } => {
                    stop_with_grace(&mut record, cause, grace_ms, now_ms, effects);
                }
            }
            self.persistent.records.insert(id, record);
        }
        for id in self.superseded_assignments() {
            if let Some(record) = self.persistent.records.get_mut(&id) {
                stop_undesired(record, now_ms, effects);
            }
        }
    }

    /// The assignments with a task that another assignment runs in a higher attempt. This is only a
    /// safeguard: a desired set that has the higher attempt should already stop or omit the lower
    /// one.
    fn superseded_assignments(&self) -> BTreeSet<AssignmentId> {
        let active_records = self
            .persistent
            .records
            .values()
            .filter(|record| record.is_unfinished() && record.stop.is_none());
        // A link is a range of consecutive tasks of a chain that have the same attempt number.
        let mut links: Vec<(JobId, TaskRange, AttemptNumber, AssignmentId)> = active_records
            .flat_map(|record| {
                let Chain(remaining_links) = record.remaining_tasks();
                let job = record.assignment.job;
                let id = record.id();
                remaining_links.into_iter().map(move |link| (job, link.tasks, link.attempt, id))
            })
            .collect();
        links.sort_unstable();
        let mut superseded = BTreeSet::new();
        for (index, (job, tasks, attempt, id)) in links.iter().enumerate() {
            let overlapping_links =
                links[index + 1..].iter().take_while(|(next_job, next_tasks, ..)| {
                    next_job == job && next_tasks.first < tasks.end()
                });
            for (_, _, other_attempt, other_id) in overlapping_links {
                match attempt.cmp(other_attempt) {
                    Ordering::Less => superseded.insert(*id),
                    Ordering::Greater => superseded.insert(*other_id),
                    Ordering::Equal => false,
                };
            }
        }
        superseded
    }
}

/// Updates the record of a known assignment from a newer desired set.
fn update_record(
    record: &mut AssignmentRecord,
    assignment: DesiredAssignment,
    now_ms: u64,
    effects: &mut Effects,
) {
    record.is_desired = true;
    if (record.assignment.job, &record.assignment.chain) != (assignment.job, &assignment.chain) {
        // The id now names different work, so stop the work that runs under it.
        return stop_undesired(record, now_ms, effects);
    }
    // The leader *recalls* the last tasks of a chain to the queue by lowering
    // `startable_task_count`. `unrecalled_task_count` follows later, once those tasks are known not
    // to have started.
    let startable_count = assignment.startable_task_count;
    let unrecalled_task_count = record.unrecalled_task_count;
    if startable_count < unrecalled_task_count
        && startable_count < record.assignment.startable_task_count
        && record.instruction == ShimInstruction::Start
    {
        // The shim must no longer start the recalled tasks.
        effects
            .instruct_shim(record.id(), Action::Truncate { id: record.id(), len: startable_count });
    }
    record.assignment = assignment;
    let DesiredPhase::Stop { cause, grace_ms } = record.assignment.phase else { return };
    let is_signal_unsent = record.stop.is_none() || record.stop_signal_due_at_ms.is_some();
    let may_await_checkpoint = record.state == AssignmentState::Running && is_signal_unsent;
    match record.assignment.checkpoint_timeout_ms.filter(|_| may_await_checkpoint) {
        Some(timeout_ms) => {
            // Delay the stop signal, so that the job can save a checkpoint. A later set never
            // extends the delay.
            let signal_at_ms = now_ms
                .saturating_add(timeout_ms)
                .min(record.stop_signal_due_at_ms.unwrap_or(u64::MAX));
            record.stop_signal_due_at_ms = Some(signal_at_ms);
            record.schedule_requested_stop(cause, signal_at_ms.saturating_add(grace_ms));
        }
        None => stop_with_grace(record, cause, grace_ms, now_ms, effects),
    }
}

/// Stops an assignment that is no longer desired, without a grace period. Its attempt has already
/// finished in the cluster's state, so the exit cause, `StoppedWithGang`, is arbitrary.
fn stop_undesired(record: &mut AssignmentRecord, now_ms: u64, effects: &mut Effects) {
    let grace_ms = 0;
    stop_with_grace(record, ExitCause::StoppedWithGang, grace_ms, now_ms, effects);
}

/// Stops an assignment: signals its ranks now, and kills them after the grace period. With a grace
/// period of 0, no stop signal is sent. An assignment that has not been started gets no grace
/// period.
fn stop_with_grace(
    record: &mut AssignmentRecord,
    cause: ExitCause,
    grace_ms: u64,
    now_ms: u64,
    effects: &mut Effects,
) {
    if !record.is_unfinished() {
        return;
    }
    let grace_ms = if record.instruction == ShimInstruction::Start { grace_ms } else { 0 };
    let was_signal_delayed = record.stop_signal_due_at_ms.take().is_some();
    if (record.stop.is_none() || was_signal_delayed) && grace_ms > 0 {
        effects.instruct_shim(record.id(), Action::SignalStop(record.id()));
    }
    record.schedule_requested_stop(cause, now_ms.saturating_add(grace_ms));
}
