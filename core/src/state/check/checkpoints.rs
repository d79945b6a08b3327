//! Checks the catalog of managed checkpoints: its index, its references, and each record.

use super::{Checker, Rule};
use crate::checkpoints::{ManagedCheckpoint, Part, TaskCheckpoints};
use crate::limits::DURABLE_CHECKPOINTS_MAX;
use crate::state::State;
use std::collections::BTreeSet;
use yard_common::id::TaskId;

const RULE: Rule = Rule::Checkpoints;
/// How many checkpoints a task may keep in addition to the durable ones: the newest, the newest
/// resumable, the newest safe, one that an attempt bypassed because it had no reachable copy, the
/// one being uploaded, the one being restored, and a snapshot that an attempt did not load.
const EXTRA_CHECKPOINTS_MAX: usize = 7;

pub(super) fn check(state: &State, checker: &mut Checker) {
    let catalog = &state.checkpoints;
    let mut recomputed_index = BTreeSet::new();
    for (task, record) in catalog.tasks.iter() {
        recomputed_index.extend(record.nodes().into_iter().map(|node| (node, *task)));
        check_attempt(state, *task, record, checker);
        checker.require(RULE, is_list_valid(record), || format!("task {task} has {record:?}"));
        for checkpoint in &record.checkpoints {
            let is_valid = is_checkpoint_valid(state, checkpoint);
            checker.require(RULE, is_valid, || format!("task {task} has {checkpoint:?}"));
        }
    }
    let stored_index = catalog.by_node.iter().map(|(key, ())| *key).collect();
    checker.require_eq(RULE, || "checkpoints by node".into(), &stored_index, &recomputed_index);
    for (id, allocation) in state.allocations.iter() {
        let job = state.jobs.get(allocation.job);
        if job.is_some_and(|job| job.compiled.has_managed_checkpoints()) {
            checker.require(RULE, state.managed_task_of(id).is_some(), || {
                format!("allocation {id} has managed checkpoints, but no record")
            });
        }
    }
}

/// Checks that a record belongs to a task with managed checkpoints, and describes that task's
/// current attempt.
fn check_attempt(state: &State, task: TaskId, record: &TaskCheckpoints, checker: &mut Checker) {
    let job = state.jobs.get(task.job).filter(|job| job.compiled.has_managed_checkpoints());
    let task_status = job.and_then(|job| job.tasks.get(task.index));
    checker.require(RULE, task_status.is_some(), || {
        format!("task {task} has a record, but no managed checkpoints")
    });
    let recomputed = task_status.and_then(|task_status| {
        let id = task_status.phase.allocation()?;
        let assignments = state.allocations.get(id)?.assignments.iter();
        let nodes = assignments.map(|assignment| assignment.node).collect();
        Some((id, task_status.attempt, nodes, record.save_status(state)))
    });
    let stored = record.attempt.as_ref().map(|attempt| {
        (attempt.allocation, attempt.number, attempt.nodes.clone(), Some(attempt.announced_status))
    });
    checker.require_eq(RULE, || format!("the attempt of task {task}"), &stored, &recomputed);
}

/// Whether a task's list of checkpoints obeys these rules:
///
/// - It is within its length limit, and sorted with the newest checkpoint first.
/// - Only the newest checkpoint may be incomplete, and only while the current attempt captures it.
/// - The checkpoint that is being uploaded is safe.
fn is_list_valid(record: &TaskCheckpoints) -> bool {
    let checkpoints = &record.checkpoints;
    let is_being_captured = |checkpoint: &ManagedCheckpoint| {
        record.attempt.as_ref().is_some_and(|attempt| {
            attempt.number == checkpoint.attempt
                && attempt.nodes.iter().eq(checkpoint.parts.iter().map(|part| &part.origin))
        })
    };
    checkpoints.len() <= DURABLE_CHECKPOINTS_MAX + EXTRA_CHECKPOINTS_MAX
        && checkpoints.is_sorted_by(|newer, older| newer.number > older.number && older.is_complete)
        && checkpoints.first().is_none_or(|newest| {
            newest.number <= record.last_number && (newest.is_complete || is_being_captured(newest))
        })
        && record.uploading_number.is_none_or(|number| {
            record.checkpoint(number).is_some_and(|checkpoint| checkpoint.is_safe)
        })
}

/// Whether a checkpoint has passed through its states in order (complete, safe, durable), and each
/// part has a copy if and only if it has files.
fn is_checkpoint_valid(state: &State, checkpoint: &ManagedCheckpoint) -> bool {
    let is_part_valid = |part: &Part| {
        let distinct_nodes: BTreeSet<_> = part.nodes().collect();
        let has_copy = !part.holders.is_empty() || part.durable.is_some();
        distinct_nodes.len() == part.nodes().count()
            && distinct_nodes.iter().all(|node| state.nodes.get(*node).is_some())
            && has_copy == part.has_files()
            && (part.archive.is_some() || !checkpoint.is_complete)
    };
    checkpoint.parts.iter().all(is_part_valid)
        && (checkpoint.is_complete || !checkpoint.is_safe)
        && (checkpoint.is_safe || !checkpoint.is_durable())
}
