//! Chooses the checkpoint that an attempt resumes from, before its ranks start.
//!
//! Every node chooses by the same rules. The first node also cleans up the directory, so that a
//! program that searches the directory itself finds the same checkpoint. No other node moves files.
//!
//! In `published` mode (`checkpoint.mode`), each attempt has its own directory. In `simple` mode,
//! all attempts of a task use the same one.

use super::{
    CheckpointFilesInput, CheckpointLocation, ResumeChoice, Storage, checkpoint_may_exist, restore,
    sharing,
};
use crate::checkpoints::files::layout::{
    self, CompleteCheckpoint, LAST_CKPT, ScanResult, file_name,
};
use crate::limits::CHECKPOINT_NOTES_MAX;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
// A failure to resume reuses the type of a failed mount, since it has the same fields.
pub(super) use yard_agent_volumes::mounts::MountFailure as ResumeFailure;
use yard_common::spec::policy::CheckpointFormat;

/// The subdirectory for checkpoints that must not be loaded. No framework searches it.
const SET_ASIDE_DIRECTORY: &str = ".set-aside";
/// How long a FUSE client may still list a file after another node has moved it.
const STALE_LISTING_TIMEOUT: Duration = Duration::from_secs(15);
/// How often the other nodes check whether the first node has moved the files.
const CLEANUP_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Chooses the checkpoint to resume from, and prepares the checkpoint directory.
pub(super) fn choose_and_prepare(
    input: &CheckpointFilesInput,
) -> Result<ResumeChoice, ResumeFailure> {
    let has_own_subdirectory = input.directory != *input.settings.dir;
    if has_own_subdirectory && !input.settings.is_published_mode {
        // Ignore errors: in `simple` mode, the job's own program reports a directory that cannot be
        // created.
        let _ = fs::create_dir_all(input.directory());
    }
    let storage = Storage::of(input);
    let result = match input.parse_format() {
        Some(format) => choose_from_directory(input, &format),
        None => choose_from_reports(input),
    };
    let mut choice = match result {
        // The checkpoint may be missing only because this node lacks the mount.
        Err(ResumeFailure { reason, is_job_fault: true }) if storage == Storage::LocalDisk => {
            let deferred_failure = Some(reason);
            return Ok(ResumeChoice { storage, deferred_failure, ..ResumeChoice::default() });
        }
        result => ResumeChoice { storage, ..result? },
    };
    choice.notes.truncate(CHECKPOINT_NOTES_MAX);
    // Each node writes a marker file. The first node later checks that it can see all markers,
    // which shows that the nodes share the directory.
    sharing::write_node_marker(input, &choice.resume_from);
    Ok(choice)
}

/// Chooses the checkpoint for a job that reports its checkpoints itself.
fn choose_from_reports(input: &CheckpointFilesInput) -> Result<ResumeChoice, ResumeFailure> {
    if input.settings.is_after_cluster_restore
        && let Some(choice) = restore::choose_after_restore(input)
    {
        return Ok(choice);
    }
    let previous = input.settings.previous_checkpoint.clone().filter(checkpoint_may_exist);
    let Some(missing_last) =
        input.settings.last_checkpoint.as_ref().filter(|last| !checkpoint_may_exist(last))
    else {
        let notes = unreported_checkpoints_note(input).into_iter().collect();
        return Ok(ResumeChoice {
            resume_from: input.settings.last_checkpoint.clone(),
            previous_checkpoint: previous,
            notes,
            ..ResumeChoice::default()
        });
    };
    let problem = format!(
        "{} does not exist on node {}",
        describe_last_checkpoint(input, missing_last),
        input.node_name()
    );
    let Some((path, step)) = &previous else { return Err(cannot_resume_failure(input, &problem)) };
    let notes = vec![format!("{problem}; resuming from the previous one, {path} (step {step})")];
    Ok(ResumeChoice { resume_from: previous, notes, ..ResumeChoice::default() })
}

fn describe_last_checkpoint(
    input: &CheckpointFilesInput,
    (path, step): &CheckpointLocation,
) -> String {
    let node_text =
        input.settings.reporting_node.as_ref().map(|node| format!(", saved on node {node}"));
    format!("the last checkpoint, {path} (step {step}{}),", node_text.unwrap_or_default())
}

fn cannot_resume_failure(input: &CheckpointFilesInput, problem: &str) -> ResumeFailure {
    let fix = if input.settings.reporting_node.as_deref() == Some(input.node_name()) {
        "Restore it from a backup, or submit the job again to start from the beginning"
    } else {
        "Omit checkpoint.dir, so that the cluster copies the checkpoints, or put it on storage \
         that all nodes share; then submit the job again"
    };
    ResumeFailure { reason: format!("cannot resume: {problem}. {fix}"), is_job_fault: true }
}

/// A note for a retry in `published` mode that has no reported checkpoint. In `simple` mode, the
/// program may find its checkpoints itself.
fn unreported_checkpoints_note(input: &CheckpointFilesInput) -> Option<String> {
    let CheckpointFilesInput { settings, attempt, .. } = input;
    let starts_over = settings.is_published_mode && settings.last_checkpoint.is_none();
    let task_directory = input.directory().parent()?.display();
    let cause = if settings.is_after_cluster_restore {
        format!(
            "the cluster was restored from a backup that has no checkpoint of this task, and no \
             report was recorded in {task_directory}. To use a checkpoint from there, submit a \
             job whose command names it"
        )
    } else {
        format!(
            "the earlier attempts reported no checkpoint. If they saved one in {task_directory}, \
             replace checkpoint.mode with checkpoint.format, or call `yard report`"
        )
    };
    (starts_over && *attempt > 1 && input.node_index == 0)
        .then(|| format!("attempt {attempt} starts from the beginning: {cause}"))
}

/// Chooses the checkpoint by scanning the directory. Reports are not enough: a node may die between
/// a save and its report.
fn choose_from_directory(
    input: &CheckpointFilesInput,
    format: &CheckpointFormat,
) -> Result<ResumeChoice, ResumeFailure> {
    let scan = layout::scan(format, input.directory());
    let scan = scan.map_err(|error| format!("cannot list {}: {error}", input.directory))?;
    if let Some(last_checkpoint) =
        input.settings.last_checkpoint.as_ref().filter(|_| scan.complete_checkpoints.is_empty())
    {
        let (last_path, _) = last_checkpoint;
        let incomplete_last =
            scan.incomplete_checkpoints.iter().find(|(path, _)| path == Path::new(&**last_path));
        let defect_text = incomplete_last
            .map_or("does not exist".into(), |(_, defect)| format!("is corrupt ({defect})"));
        let description = describe_last_checkpoint(input, last_checkpoint);
        let node = input.node_name();
        let problem =
            format!("{description} {defect_text} on node {node}, and no other one is complete");
        return Err(cannot_resume_failure(input, &problem));
    }
    let stale_last_ckpt_path = stale_last_ckpt(format, &scan);
    let mut notes = Vec::new();
    if input.node_index == 0 {
        notes = clean_up_directory(input, &scan, stale_last_ckpt_path.as_deref())?;
    } else if sharing::is_on_fuse(input.directory()) {
        wait_for_directory_cleanup(&scan);
    }
    let to_location =
        |path: &Path, step| (layout::path_to_load(path).to_string_lossy().into(), step);
    let newest = scan.complete_checkpoints.first();
    let resume_from = newest.map(|newest| {
        to_location(stale_last_ckpt_path.as_deref().unwrap_or(&newest.path), newest.step)
    });
    let is_older = |checkpoint: &&CompleteCheckpoint| {
        newest.is_some_and(|newest| checkpoint.step < newest.step)
            && stale_last_ckpt_path.as_ref() != Some(&checkpoint.path)
    };
    let previous = scan
        .complete_checkpoints
        .iter()
        .find(is_older)
        .map(|checkpoint| to_location(&checkpoint.path, checkpoint.step));
    if input.node_index == 0 {
        notes.splice(0..0, start_note(input, format, resume_from.as_ref()));
    }
    Ok(ResumeChoice {
        resume_from,
        previous_checkpoint: previous,
        notes,
        ..ResumeChoice::default()
    })
}

/// A note for the user on where the attempt starts; `None` for a first attempt that starts from the
/// beginning.
fn start_note(
    input: &CheckpointFilesInput,
    format: &CheckpointFormat,
    resume_from: Option<&CheckpointLocation>,
) -> Option<String> {
    let CheckpointFilesInput { attempt, directory, .. } = input;
    let Some((path, step)) = resume_from else {
        return (*attempt > 1).then(|| {
            format!(
                "attempt {attempt} starts from the beginning: {directory} has no complete \
                 checkpoint in {format} format. Check that the program saves there"
            )
        });
    };
    let remark = match &input.settings.last_checkpoint {
        _ if *attempt == 1 => {
            "; an earlier job saved it, so use another checkpoint.dir to start from the \
             beginning"
                .into()
        }
        Some(last @ (_, last_step)) if last_step > step => {
            format!("; {} is not usable", describe_last_checkpoint(input, last))
        }
        Some(_) | None => String::new(),
    };
    Some(format!("attempt {attempt} resumes from {path} (step {step}){remark}"))
}

/// The path of Lightning's `last.ckpt` next to the newest complete checkpoint, if `last.ckpt` is
/// incomplete or older than that checkpoint. Training scripts load `last.ckpt` by name, so it has
/// to become a copy of the newest checkpoint.
fn stale_last_ckpt(format: &CheckpointFormat, scan: &ScanResult) -> Option<PathBuf> {
    let newest =
        scan.complete_checkpoints.first().filter(|_| *format == CheckpointFormat::Lightning)?;
    let last_ckpt = newest.path.with_file_name(LAST_CKPT);
    let is_incomplete = scan.incomplete_checkpoints.iter().any(|(path, _)| *path == last_ckpt);
    let is_older = scan
        .complete_checkpoints
        .iter()
        .any(|checkpoint| checkpoint.path == last_ckpt && checkpoint.step < newest.step);
    ((is_incomplete || is_older) && newest.path.is_file()).then_some(last_ckpt)
}

/// Moves incomplete checkpoints to [`SET_ASIDE_DIRECTORY`], and replaces a stale `last.ckpt`.
/// Returns notes for the user.
fn clean_up_directory(
    input: &CheckpointFilesInput,
    scan: &ScanResult,
    stale_last_ckpt_path: Option<&Path>,
) -> Result<Vec<String>, String> {
    let mut notes = Vec::new();
    if let Some((last_ckpt, newest)) = stale_last_ckpt_path.zip(scan.complete_checkpoints.first()) {
        // Copy rather than link: Lightning overwrites `last.ckpt` in place when `$TMPDIR` is on
        // another file system. Copy before moving the old file, so that after a crash during the
        // copy the next attempt still finds the stale `last.ckpt`, and replaces it.
        let temporary_copy = last_ckpt.with_file_name(".last.ckpt.part");
        let to_message = |error| format!("cannot restore {}: {error}", last_ckpt.display());
        fs::copy(&newest.path, &temporary_copy)
            .and_then(|_| fs::File::open(&temporary_copy)?.sync_all())
            .map_err(to_message)?;
        let set_aside_path = set_aside(input, last_ckpt)?;
        fs::rename(&temporary_copy, last_ckpt).map_err(to_message)?;
        notes.push(format!(
            "{LAST_CKPT} was incomplete or outdated, and is now a copy of {}; the old file is {}",
            file_name(&newest.path),
            set_aside_path.display()
        ));
    }
    for (path, defect) in
        scan.incomplete_checkpoints.iter().filter(|(path, _)| Some(&**path) != stale_last_ckpt_path)
    {
        let set_aside_path = set_aside(input, path)?;
        let name = file_name(path);
        let set_aside_path = set_aside_path.display();
        notes.push(format!("{name} is incomplete ({defect}), and was moved to {set_aside_path}"));
    }
    Ok(notes)
}

/// Moves a checkpoint to an unused name in [`SET_ASIDE_DIRECTORY`], and returns the new path.
fn set_aside(input: &CheckpointFilesInput, path: &Path) -> Result<PathBuf, String> {
    let directory = input.directory().join(SET_ASIDE_DIRECTORY);
    let numbered_path = |number: u32| directory.join(format!("{}.{number}", file_name(path)));
    let unused_path =
        (1..u32::MAX).map(numbered_path).find(|path| path.symlink_metadata().is_err());
    let destination = unused_path.unwrap_or_default();
    fs::create_dir_all(&directory).and_then(|()| fs::rename(path, &destination)).map_err(
        |error| format!("cannot move {} to {}: {error}", path.display(), destination.display()),
    )?;
    Ok(destination)
}

/// Waits until this node's cached listing shows that the first node has moved the checkpoints.
/// After `STALE_LISTING_TIMEOUT`, returns even if they are still listed.
fn wait_for_directory_cleanup(scan: &ScanResult) {
    let deadline = Instant::now() + STALE_LISTING_TIMEOUT;
    while Instant::now() < deadline
        && scan.incomplete_checkpoints.iter().any(|(path, _)| path.exists())
    {
        std::thread::sleep(CLEANUP_POLL_INTERVAL);
    }
}
