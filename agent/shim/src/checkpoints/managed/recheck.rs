//! Finds what a job has changed after a capture: files that a rank wrote late, outputs, and
//! checkpoints that rank 0 has deleted.

use super::capture::fingerprint_of;
use super::select::{self, changed_at};
use super::{NewOutputs, Recheck, Scope};
use crate::checkpoints::integrity;
use crate::checkpoints::layout::{self, Candidate};
use crate::checkpoints::snapshot::ReportedPart;
use std::os::unix::fs::MetadataExt;
use std::time::SystemTime;
use std::{fs, io};
use yard_common::spec::policy::CheckpointFormat;
use yard_core::checkpoints::KEPT_STEPS_MAX;

pub(super) fn recheck(scope: &Scope, since: SystemTime) -> io::Result<Recheck> {
    let selection = select::select(scope)?;
    let mut entries = selection.entries.iter().filter(|(path, entry)| {
        entry.is_own || selection.pointers.iter().any(|pointer| pointer.path == **path)
    });
    let has_new_files =
        entries.any(|(_, entry)| !entry.metadata.is_dir() && changed_at(&entry.metadata) > since);
    // Lightning reuses names, so a changed file may be of the next save.
    let has_moved_on =
        selection.has_later_checkpoint || scope.parse_format() == Some(CheckpointFormat::Lightning);
    let step = scope.checkpoint.as_ref().map(|(_, step)| *step);
    let steps = pattern_matches(scope).into_iter().filter_map(|candidate| candidate.step);
    let mut kept_steps: Vec<u64> =
        steps.filter(|other| Some(*other) <= step).take(KEPT_STEPS_MAX).collect();
    if kept_steps.first() != step.as_ref() {
        kept_steps.clear();
    }
    Ok(Recheck {
        fingerprint: fingerprint_of(&selection),
        new_outputs: find_new_outputs(scope, since)?,
        has_new_files: has_new_files && !has_moved_on,
        kept_steps,
    })
}

fn find_new_outputs(scope: &Scope, since: SystemTime) -> io::Result<Option<NewOutputs>> {
    let outputs = ReportedPart::with_outputs(scope.shim_dir.as_deref(), scope.position)?;
    let mut new_outputs: Option<NewOutputs> = None;
    for path in outputs.files() {
        let Ok(metadata) = path.metadata() else { continue };
        // A copy may keep the modification time of its source. But a new hard link, as after the
        // exit, also sets the change time.
        let modified_at = if metadata.nlink() == 1 {
            Some(changed_at(&metadata))
        } else {
            metadata.modified().ok()
        };
        let Some(modified_at) = modified_at.filter(|time| *time > since) else { continue };
        if !integrity::is_complete(&path).unwrap_or(false) {
            return Ok(None);
        }
        let found = new_outputs.get_or_insert(NewOutputs { modified_at, model_modified_at: None });
        found.modified_at = found.modified_at.max(modified_at);
        if integrity::has_model_extension(&path) {
            found.model_modified_at = found.model_modified_at.max(Some(modified_at));
        }
    }
    Ok(new_outputs)
}

/// Deletes this node's files of the checkpoints that the job has deleted on the first node, as it
/// would have on shared storage.
pub(super) fn delete_pruned_checkpoints(scope: &Scope, kept_steps: &[u64]) {
    let Some((&newest, &oldest)) = kept_steps.first().zip(kept_steps.last()) else { return };
    let Some((_, current_step)) = scope.checkpoint else { return };
    let first_known_step = if kept_steps.len() < KEPT_STEPS_MAX { 0 } else { oldest };
    let known_steps = first_known_step..newest.min(current_step);
    for Candidate { step, path, .. } in pattern_matches(scope) {
        if step.is_some_and(|step| known_steps.contains(&step) && !kept_steps.contains(&step)) {
            let _ = fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path));
        }
    }
}

/// The entries that match the job's pattern, newest first; empty for other formats.
fn pattern_matches(scope: &Scope) -> Vec<Candidate> {
    let format =
        scope.parse_format().filter(|format| matches!(format, CheckpointFormat::Pattern(_)));
    format
        .and_then(|format| layout::list_candidates(&format, &scope.directory).ok())
        .unwrap_or_default()
}
