//! Scripts delete old saves only on rank 0, which cannot reach the disks of other nodes. So those
//! nodes delete their shards here, as the script would have on shared storage.

use super::files::layout::{self, Candidate};
use super::files::names;
use super::files::plan::Plan;
use super::state::Store;
use super::trigger::tracker::Tracker;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::{fs, io};
use yard_common::save_name::save_number;
use yard_core::checkpoints::KEPT_STEPS_MAX;

/// For a `checkpoint.format`, the steps of the checkpoint at `step` and of the newest earlier ones,
/// highest first. Empty if this node has no entry that matches for that checkpoint.
pub(super) fn kept_steps(plan: &Plan, tracker: &Tracker, step: u64) -> Vec<u64> {
    let mut steps = BTreeSet::from_iter(numbered_checkpoints(plan).into_iter().map(|it| it.0));
    let has_step = steps.contains(&step);
    steps.extend(tracker.save_directories.keys().filter_map(|name| save_number(name)));
    steps.range(..=step).rev().take(KEPT_STEPS_MAX).copied().filter(|_| has_step).collect()
}

/// Deletes the checkpoints before `current_step` that are not among the first node's `kept_steps`.
pub(super) fn delete_pruned(plan: &Plan, current_step: u64, kept_steps: &[u64]) {
    let Some((&newest, &oldest)) = kept_steps.first().zip(kept_steps.last()) else { return };
    let first_known_step = if kept_steps.len() < KEPT_STEPS_MAX { 0 } else { oldest };
    let known_steps = first_known_step..newest.min(current_step);
    for (step, path) in numbered_checkpoints(plan) {
        if known_steps.contains(&step) && !kept_steps.contains(&step) {
            let _ = fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path));
        }
    }
}

/// Deletes the directories of a `checkpoint.path` that the first node has deleted. The newest save
/// always stays.
pub(super) fn delete_obsolete_saves(
    plan: &Plan,
    store: &Store,
    directories: &[Box<str>],
) -> io::Result<()> {
    if directories.is_empty() {
        return Ok(());
    }
    store.update(|state| {
        let tracker = &mut state.tracker;
        for directory in directories {
            let is_below = |name: &String| names::below(name, directory).is_some();
            let mut new_names = tracker
                .history
                .save
                .keys()
                .chain(tracker.burst.iter().flat_map(|burst| &burst.files));
            // Only listed files prove that the name is in a preserved path.
            if !new_names.any(is_below)
                && tracker.files.keys().any(is_below)
                && let Some(root) = plan.locate(directory)
                && fs::remove_dir_all(root.on_node).is_ok()
            {
                tracker.files.retain(|name, _| !is_below(name));
                if let Some(listing) = &mut state.final_listing {
                    listing.entries.retain(|name, _| !is_below(name));
                }
            }
        }
        Ok(())
    })
}

/// The checkpoints in the job's format that have a step in their name. Of Lightning's, only the
/// directories count, since a file has no shards.
fn numbered_checkpoints(plan: &Plan) -> Vec<(u64, PathBuf)> {
    let list = |format| layout::list_candidates(&format, &plan.roots[0].on_node).ok();
    let candidates = plan.parse_format().and_then(list).unwrap_or_default();
    let with_step = |Candidate { step, path, .. }| {
        let sharded_step = || layout::step_in_name(&path).filter(|_| path.is_dir());
        Some((step.or_else(sharded_step)?, path))
    };
    candidates.into_iter().filter_map(with_step).collect()
}
