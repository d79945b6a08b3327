//! Chooses the checkpoint that an attempt resumes from, before its ranks start.
//!
//! Every node chooses by the same rules. Only the first node changes the directory, so that a
//! program that searches the directory itself finds the same checkpoint.

use super::layout::{self, Complete, LAST, Scan, name};
use super::{CheckpointFilesInput, Location, Resume, exists, restore, sharing};
use crate::limits::CHECKPOINT_NOTES_MAX;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use yard_agent_volumes::mounts::Failure;
use yard_common::spec::policy::CheckpointFormat;

/// The subdirectory for checkpoints that must not be loaded. No framework searches it.
const SET_ASIDE: &str = ".set-aside";
/// How long a FUSE client may show a file that another node has moved.
const STALE_LISTING: Duration = Duration::from_secs(15);

/// Chooses the checkpoint, and prepares the directory.
pub(super) fn prepare(order: &CheckpointFilesInput) -> Result<Resume, Failure> {
    let mut notes = Vec::new();
    if order.directory != order.root && !order.published {
        // In simple mode, a directory that cannot be created is for the job to report.
        let _ = fs::create_dir_all(order.directory());
        notes.extend(shared_files_note(order));
    }
    let mut resume = match order.format() {
        Some(format) => from_directory(order, &format)?,
        None => from_reports(order)?,
    };
    resume.notes.splice(0..0, notes);
    resume.notes.truncate(CHECKPOINT_NOTES_MAX);
    sharing::write_marker(order, &resume.from);
    Ok(resume)
}

/// Warns if the root holds other files: the job may expect all its tasks to share one directory.
fn shared_files_note(order: &CheckpointFilesInput) -> Option<String> {
    let entries = fs::read_dir(&order.root).ok().filter(|_| order.node_rank == 0)?;
    let mut names = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let other = names
        .find(|name| !["task-", "search-", "."].iter().any(|prefix| name.starts_with(prefix)))?;
    Some(format!(
        "this task has its own directory, {}, and does not use {}/{other}; to share one directory \
         between all tasks, set checkpoint.per_task: false",
        order.directory, order.root
    ))
}

/// Chooses the checkpoint for a job that reports its checkpoints itself.
fn from_reports(order: &CheckpointFilesInput) -> Result<Resume, Failure> {
    if let Some(resume) = order.restored.then(|| restore::newer_checkpoint(order)).flatten() {
        return Ok(resume);
    }
    let previous = order.previous.clone().filter(exists);
    let Some(last) = order.last.as_ref().filter(|last| !exists(last)) else {
        let notes = unreported_note(order).into_iter().collect();
        return Ok(Resume { from: order.last.clone(), previous, notes });
    };
    let problem = format!("{} does not exist on node {}", describe(order, last), order.node());
    let Some((path, step)) = &previous else { return Err(cannot_resume(order, &problem)) };
    let notes = vec![format!("{problem}; resuming from the previous one, {path} (step {step})")];
    Ok(Resume { from: previous, previous: None, notes })
}

fn describe(order: &CheckpointFilesInput, (path, step): &Location) -> String {
    let node = order.reported_by.as_ref().map(|node| format!(", saved on node {node}"));
    format!("the last checkpoint, {path} (step {step}{}),", node.unwrap_or_default())
}

fn cannot_resume(order: &CheckpointFilesInput, problem: &str) -> Failure {
    let fix = if order.reported_by.as_deref() == Some(order.node()) {
        "Restore it from a backup, or submit the job again to start from the beginning"
    } else {
        "Put checkpoint.dir on storage that all nodes share, and submit the job again"
    };
    Failure { why: format!("cannot resume: {problem}. {fix}"), is_job_fault: true }
}

/// Earlier attempts may have saved checkpoints that the job did not report.
fn unreported_note(order: &CheckpointFilesInput) -> Option<String> {
    if order.last.is_some() || order.attempt < 2 || order.node_rank > 0 {
        return None;
    }
    if !order.published {
        let scan = layout::scan(&CheckpointFormat::HuggingFace, order.directory()).ok()?;
        let (path, defect) = scan.incomplete.first().filter(|_| !scan.complete.is_empty())?;
        return Some(format!(
            "{} is incomplete ({defect}), and the program may fail to load it; set \
             checkpoint.format: huggingface to resume from the last complete checkpoint",
            path.display()
        ));
    }
    let mut earlier = restore::attempt_directories(order.directory().parent()?);
    earlier.retain(|(attempt, _)| *attempt < u64::from(order.attempt));
    let has_files =
        |path: &Path| fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some());
    let (attempt, path) = earlier.into_iter().rfind(|(_, path)| has_files(path))?;
    if order.restored {
        return Some(format!(
            "attempt {} starts from the beginning: the cluster was restored from a backup that \
             has no checkpoint of this task, and no report was recorded next to the files in {}. \
             Attempts that start on an agent before 0.5.0 record none. To use a checkpoint from \
             there, submit a job whose command names it",
            order.attempt,
            path.display()
        ));
    }
    Some(format!(
        "attempt {} starts from the beginning: attempt {attempt} wrote files to {} but reported no \
         checkpoint. Replace checkpoint.mode with checkpoint.format, or call `yard report`",
        order.attempt,
        path.display()
    ))
}

/// Chooses the checkpoint by scanning the directory. Reports are not enough: a node may die between
/// a save and its report.
fn from_directory(
    order: &CheckpointFilesInput,
    format: &CheckpointFormat,
) -> Result<Resume, Failure> {
    let scan = layout::scan(format, order.directory());
    let scan = scan.map_err(|error| format!("cannot list {}: {error}", order.directory))?;
    if let Some(last) = order.last.as_ref().filter(|_| scan.complete.is_empty()) {
        let defect = scan.incomplete.iter().find(|(path, _)| path == Path::new(&*last.0));
        let state =
            defect.map_or("does not exist".into(), |(_, why)| format!("is corrupt ({why})"));
        let last = describe(order, last);
        let node = order.node();
        let problem = format!("{last} {state} on node {node}, and no other one is complete");
        return Err(cannot_resume(order, &problem));
    }
    let stale_last = stale_last(format, &scan);
    let mut notes = Vec::new();
    if order.node_rank == 0 {
        notes = repair(order, &scan, stale_last.as_deref())?;
    } else if sharing::is_on_fuse(order.directory()) {
        await_repair(&scan);
    }
    let location = |path: &Path, step| (path.to_string_lossy().into(), step);
    let best = scan.complete.first();
    let from = best.map(|best| location(stale_last.as_deref().unwrap_or(&best.path), best.step));
    let is_older = |checkpoint: &&Complete| {
        best.is_some_and(|best| checkpoint.step < best.step)
            && stale_last.as_ref() != Some(&checkpoint.path)
    };
    let previous = scan
        .complete
        .iter()
        .find(is_older)
        .map(|checkpoint| location(&checkpoint.path, checkpoint.step));
    if order.node_rank == 0 {
        notes.splice(0..0, start_note(order, format, from.as_ref()));
    }
    Ok(Resume { from, previous, notes })
}

fn start_note(
    order: &CheckpointFilesInput,
    format: &CheckpointFormat,
    from: Option<&Location>,
) -> Option<String> {
    let CheckpointFilesInput { attempt, directory, .. } = order;
    let Some((path, step)) = from else {
        return (*attempt > 1).then(|| {
            format!(
                "attempt {attempt} starts from the beginning: {directory} has no complete \
                 checkpoint in {format} format. Check that the program saves there"
            )
        });
    };
    let remark = match &order.last {
        _ if *attempt == 1 => {
            "; an earlier job saved it, so use another checkpoint.dir to start from the \
             beginning"
                .into()
        }
        Some(last) if last.1 > *step => format!("; {} is not usable", describe(order, last)),
        Some(_) | None => String::new(),
    };
    Some(format!("attempt {attempt} resumes from {path} (step {step}){remark}"))
}

/// The `last.ckpt` next to the best checkpoint, if it is incomplete or older. Scripts load that
/// name, so it has to become a copy of the best one.
fn stale_last(format: &CheckpointFormat, scan: &Scan) -> Option<PathBuf> {
    let best = scan.complete.first().filter(|_| *format == CheckpointFormat::Lightning)?;
    let last = best.path.with_file_name(LAST);
    let is_incomplete = scan.incomplete.iter().any(|(path, _)| *path == last);
    let is_older = scan
        .complete
        .iter()
        .any(|checkpoint| checkpoint.path == last && checkpoint.step < best.step);
    ((is_incomplete || is_older) && best.path.is_file()).then_some(last)
}

/// Sets incomplete checkpoints aside, and restores `last.ckpt`. Returns notes for the user.
fn repair(
    order: &CheckpointFilesInput,
    scan: &Scan,
    stale_last: Option<&Path>,
) -> Result<Vec<String>, String> {
    let mut notes = Vec::new();
    if let Some((last, best)) = stale_last.zip(scan.complete.first()) {
        // A link would not do: Lightning overwrites the file in place when $TMPDIR is on another
        // file system. The copy comes first, so that a crash here leaves a last.ckpt to repair.
        let copy = last.with_file_name(".last.ckpt.part");
        let failed = |error| format!("cannot restore {}: {error}", last.display());
        fs::copy(&best.path, &copy)
            .and_then(|_| fs::File::open(&copy)?.sync_all())
            .map_err(failed)?;
        let moved = set_aside(order, last)?;
        fs::rename(&copy, last).map_err(failed)?;
        notes.push(format!(
            "{LAST} was incomplete or outdated, and is now a copy of {}; the old file is {}",
            name(&best.path),
            moved.display()
        ));
    }
    for (path, defect) in scan.incomplete.iter().filter(|(path, _)| Some(&**path) != stale_last) {
        let moved = set_aside(order, path)?;
        let name = name(path);
        let moved = moved.display();
        notes.push(format!("{name} is incomplete ({defect}), and was moved to {moved}"));
    }
    Ok(notes)
}

/// Moves a checkpoint to an unused name in [`SET_ASIDE`], and returns the new path.
fn set_aside(order: &CheckpointFilesInput, path: &Path) -> Result<PathBuf, String> {
    let directory = order.directory().join(SET_ASIDE);
    let name = |number: u32| directory.join(format!("{}.{number}", name(path)));
    let free = (1..u32::MAX).map(name).find(|path| path.symlink_metadata().is_err());
    let to = free.unwrap_or_default();
    let moved = fs::create_dir_all(&directory).and_then(|()| fs::rename(path, &to));
    let failed = |error| format!("cannot move {} to {}: {error}", path.display(), to.display());
    moved.map_err(failed).map(|()| to.clone())
}

/// Waits until this node's cached listing shows that the first node has moved the checkpoints.
fn await_repair(scan: &Scan) {
    let deadline = Instant::now() + STALE_LISTING;
    while Instant::now() < deadline && scan.incomplete.iter().any(|(path, _)| path.exists()) {
        std::thread::sleep(Duration::from_millis(250));
    }
}
