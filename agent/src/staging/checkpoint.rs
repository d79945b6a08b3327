//! The stage for managed checkpoints (docs/adr/checkpoints.md). Before an attempt, it restores the
//! checkpoint that the cluster has chosen. After the ranks exit, it waits until their last
//! checkpoint is copied.
//!
//! **Invariant.** Ranks start with all parts of the chosen checkpoint, or not at all. Only
//! `checkpoint.restore: own` omits files.

use super::checkpoint_files::FileRestore;
use super::progress::renewing_timeout;
use super::{Stage, StageContext, StageFuture, StagedAssignment, interrupted_checkpoint};
use crate::checkpoints::download::{DownloadError, Progress};
use crate::checkpoints::watch::Watcher;
use crate::checkpoints::{self, CheckpointDirectory};
use crate::cluster::link;
use crate::driver::StartFailure;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use yard_agent_base::shim_dir::RECORD_FILE;
use yard_agent_shim::checkpoints::program::Request;
use yard_agent_shim::checkpoints::{
    Directories, News, ResumeNotes, UnpackInput, Unpacked, write_resume_choice,
};
use yard_agent_shim::shim::record::RecordedState;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_convert::wire::Payload;
use yard_core::checkpoints::{
    CheckpointEvent, NodeWork, ResumePlan, ResumePoint, SaveStatus, SkipReason,
};
use yard_core::launch::LaunchSpec;
use yard_proto::internal::GetResumePlanRequest;

/// The name of the stage.
const NAME: &str = "checkpoint";
/// How long a restore that does not advance is retried.
const RESTORE_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The same if the checkpoint is in the bucket, which may throttle a large gang for minutes.
const BUCKET_RETRY_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// The delay between two tries.
const RESTORE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a node whose ranks have exited waits for the ranks of the other nodes to exit. If
/// those ranks report a checkpoint after this timeout, it includes no files from this node.
const GANG_EXIT_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// How long a node delays the collection of its outputs for the first node's exit. This is less
/// than the shortest time that is allowed for saving.
const PRUNE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct CheckpointStage;

/// Scans a job's `checkpoint.path` and its outputs once more, before the outputs are collected.
pub(super) struct LastScanStage;

/// Why the job that `checkpoint.from` names provides no checkpoint.
#[derive(Debug, thiserror::Error)]
#[error("checkpoint.from: {0}")]
struct CheckpointFromError(String);

impl Stage for CheckpointStage {
    fn name(&self) -> &'static str {
        NAME
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        launch.managed_checkpoints().is_some()
    }

    fn fetches_in_background(&self) -> bool {
        true
    }

    fn fetch<'a>(
        &'a self,
        staged: &'a StagedAssignment,
    ) -> StageFuture<'a, Result<(), StartFailure>> {
        Box::pin(async move {
            let account_failure = |error: io::Error| StartFailure {
                step: PrepareStep::Account,
                reason: error.to_string(),
            };
            let directory = directory_of(staged).map_err(|error| transient_failure(&error))?;
            directory.create().map_err(account_failure)?;
            // The user may be unable to enter the agent's data directory. No checkpoint could then
            // be copied, although the job sees the directory through its mount.
            let root = Directories::root_on_node(&staged.shim_dir);
            let unpack_nothing =
                Request::Unpack(UnpackInput { directory: root, ..UnpackInput::default() });
            directory.run::<Unpacked>(&unpack_nothing, None).await.map_err(|error| {
                account_failure(io::Error::other(format!(
                    "the job's user cannot read its checkpoint directory: {error}; make the \
                     agent's data directory and its parents searchable by all users"
                )))
            })?;
            let progress = staged.context.checkpoints.track_download(staged.shim_input.id, NAME);
            let restore = restore(staged, &directory, &progress);
            renewing_timeout(staged, &progress, restore)
                .await
                .map_err(|error| restore_failure(&error))
        })
    }

    fn save<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, Vec<String>> {
        Box::pin(async move {
            tokio::select! {
                () = wait_until_copied(staged) => {}
                () = interrupted_checkpoint::wait_for_restore(staged) => {}
            }
            interrupted_checkpoint::save(staged).await;
            Vec::new()
        })
    }

    fn on_save_timeout(&self, staged: &StagedAssignment) {
        if let Ok(directory) = directory_of(staged) {
            directory.warn(
                "the attempt ended before its last checkpoint was copied; `yard show` prints the \
                 step that is safe. To allow more time, raise checkpoint.max_grace",
            );
        }
    }
}

impl Stage for LastScanStage {
    fn name(&self) -> &'static str {
        NAME
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        launch.snapshots().is_some()
            || launch.managed_checkpoints().is_some() && !launch.outputs.is_empty()
    }

    fn save<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, Vec<String>> {
        Box::pin(async move {
            // `CheckpointStage` repeats the request, and handles its result.
            if let Ok(directory) = directory_of(staged)
                && let Ok(News { notes, .. }) = directory.run(&finish_request(staged), None).await
            {
                notes.iter().for_each(|note| directory.report(note));
                let has_shards = directory.first_snapshot_name.is_some()
                    && staged.shim_input.assignment.node_rank > 0;
                let has_succeeded =
                    matches!(finish_request(staged), Request::Finish { has_failed: false });
                if has_shards && has_succeeded && !staged.launch.outputs.is_empty() {
                    let _ = timeout(PRUNE_TIMEOUT, repeat_last_deletions(staged, &directory)).await;
                }
            }
            Vec::new()
        })
    }
}

/// Deletes this node's shards of the saves that the first node has deleted before its exit, so that
/// the outputs have no fragments of them.
async fn repeat_last_deletions(staged: &StagedAssignment, directory: &CheckpointDirectory) {
    report_exit(staged).await;
    let directories_in = |work: &Option<NodeWork>| {
        let mut assignments = work.as_ref()?.assignments.iter();
        match assignments.find(|listed| listed.id == staged.shim_input.id) {
            Some(listed) if listed.save_status == SaveStatus::RanksRunning => None,
            listed => {
                Some(listed.and_then(|it| it.obsolete_directories.clone()).unwrap_or_default())
            }
        }
    };
    let mut work_rx = staged.context.checkpoints.work.subscribe();
    let directories = work_rx
        .wait_for(|work| directories_in(work).is_some())
        .await
        .ok()
        .and_then(|work| directories_in(&work));
    if let Some(directories) = directories.filter(|directories| !directories.is_empty())
        && let Err(error) = directory.run::<()>(&Request::Prune(directories), None).await
    {
        directory.warn(&format!("cannot delete the shards of old saves: {error}"));
    }
}

/// Announces the last save, and reports that the ranks have exited. A repetition has no effect.
async fn report_exit(staged: &StagedAssignment) {
    let StageContext { cluster, checkpoints, .. } = &*staged.context;
    let (mut has_new_files, mut deleted_directories) = (false, None);
    if let Ok(directory) = &directory_of(staged) {
        // If the scan fails, so will the capture, which reports the cause.
        has_new_files = true;
        if let Ok(news) = directory.run::<News>(&finish_request(staged), None).await {
            let watcher = Watcher { cluster, checkpoints, directory };
            watcher.announce(&news).await;
            watcher.repeat_ignored_capture().await;
            has_new_files = news.has_new_files;
            deleted_directories = Some(news.deleted_directories).filter(|it| !it.is_empty());
        }
    }
    let assignment = staged.shim_input.id;
    let event = CheckpointEvent::RanksExited { assignment, has_new_files, deleted_directories };
    checkpoints::report(cluster, event).await;
}

/// Reports that the ranks have exited, and waits until the attempt's last checkpoint is copied.
async fn wait_until_copied(staged: &StagedAssignment) {
    let (context, assignment) = (&staged.context, staged.shim_input.id);
    report_exit(staged).await;

    // The leader lists an assignment in `NodeWork` until its attempt has ended, so an
    // unlisted assignment is done.
    let status_in = |work: &Option<NodeWork>| {
        let mut assignments = work.as_ref()?.assignments.iter();
        let listed = assignments.find(|listed| listed.id == assignment);
        Some(listed.map_or(SaveStatus::Done, |listed| listed.save_status))
    };
    let mut work_rx = context.checkpoints.work.subscribe();
    let has_gang_exited = |work: &Option<NodeWork>| {
        status_in(work).is_some_and(|status| status != SaveStatus::RanksRunning)
    };
    if timeout(GANG_EXIT_TIMEOUT, work_rx.wait_for(has_gang_exited)).await.is_ok() {
        let _ = work_rx.wait_for(|work| status_in(work) == Some(SaveStatus::Done)).await;
    }
}

/// The request for the last scan.
fn finish_request(staged: &StagedAssignment) -> Request {
    let record = RecordedState::read(&staged.shim_dir.join(RECORD_FILE)).unwrap_or_default();
    let cause = record.exits.last().map(|exit| exit.cause);
    Request::Finish { has_failed: cause != Some(ExitCause::Exited(0)) }
}

fn directory_of(staged: &StagedAssignment) -> io::Result<CheckpointDirectory> {
    let context = &staged.context;
    CheckpointDirectory::of(&context.paths, staged.shim_input.id, &context.agent_executable)
}

/// A failure that another attempt may avoid. Failures of the step `Mount` are not the job's fault.
fn transient_failure(error: &io::Error) -> StartFailure {
    StartFailure { step: PrepareStep::Mount, reason: error.to_string() }
}

/// Converts the error of a restore. A [`CheckpointFromError`] is the job's fault, so it is reported
/// as a failure of the prepare step `Setup`. Any other error is transient.
fn restore_failure(error: &io::Error) -> StartFailure {
    if error.get_ref().is_some_and(|cause| cause.is::<CheckpointFromError>()) {
        StartFailure { step: PrepareStep::Setup, reason: error.to_string() }
    } else {
        transient_failure(error)
    }
}

/// Restores the attempt's checkpoint, if it has one, and records the result for the shim.
async fn restore(
    staged: &StagedAssignment,
    directory: &CheckpointDirectory,
    progress: &Arc<Progress>,
) -> io::Result<()> {
    let mut files = FileRestore::new(staged, directory, progress);
    let mut unpacked = None;
    let mut most_bytes = 0;
    let mut deadline = Instant::now() + RESTORE_RETRY_TIMEOUT;
    let mut last_cause = "its nodes are lost".to_string();
    let mut has_waited = false;
    let plan = loop {
        // Ask again for each try, since copies appear and disappear.
        let plan = request_plan(staged).await?;
        if let Some(reason) = &plan.wait_reason {
            if !has_waited && staged.shim_input.assignment.node_rank == 0 {
                directory.print_progress(reason);
            }
            has_waited = true;
            sleep(RESTORE_RETRY_DELAY).await;
            deadline = Instant::now() + RESTORE_RETRY_TIMEOUT;
            continue;
        }
        if let Some(problem) = plan.source_problem {
            return Err(io::Error::other(CheckpointFromError(problem)));
        }
        if plan.is_chosen_unavailable || Instant::now() > deadline {
            return Err(io::Error::other(format!("cannot restore the checkpoint: {last_cause}")));
        }
        let Some(point) = &plan.checkpoint else { break plan };
        match files
            .run(point, directory.on_node.restore.join(subdirectory_for(directory, point)))
            .await
        {
            Ok(result) => {
                unpacked = Some(result);
                break plan;
            }
            Err(DownloadError::Unreadable(cause)) => {
                last_cause = format!("step {}: {cause}", point.step)
            }
            Err(DownloadError::Local(error)) => {
                let message =
                    format!("cannot restore the checkpoint of step {}: {error}", point.step);
                return Err(io::Error::other(message));
            }
        }
        let done_bytes = progress.done_bytes.load(Ordering::Relaxed);
        if done_bytes > most_bytes {
            most_bytes = done_bytes;
            let uses_bucket = point.parts.iter().any(|part| part.is_in_bucket);
            deadline = Instant::now()
                + if uses_bucket { BUCKET_RETRY_TIMEOUT } else { RESTORE_RETRY_TIMEOUT };
        }
        sleep(RESTORE_RETRY_DELAY).await;
    };
    if let Some(attempt) = &plan.signed_attempt {
        interrupted_checkpoint::store_signed_attempt(&staged.shim_dir, attempt)?;
    }
    finish_restore(staged, directory, &plan, unpacked)
}

/// Records for the shim what the attempt resumes from, with the notes for the user.
fn finish_restore(
    staged: &StagedAssignment,
    directory: &CheckpointDirectory,
    plan: &ResumePlan,
    unpacked: Option<Unpacked>,
) -> io::Result<()> {
    let resume_from = plan.checkpoint.as_ref().zip(unpacked.as_ref()).map(|(point, unpacked)| {
        let path = subdirectory_for(directory, point).join(&unpacked.resume_path);
        (path.components().as_path().to_string_lossy().into(), point.step)
    });
    let mut notes = ResumeNotes::default();
    if staged.shim_input.assignment.node_rank == 0 {
        let attempt = staged.shim_input.chain.tasks().next().map_or(1, |(_, attempt)| attempt.0);
        let conflict = unpacked.and_then(|unpacked| unpacked.conflict);
        notes = resume_notes(attempt, plan, directory.first_snapshot_name.is_some(), conflict);
    }
    write_resume_choice(&staged.shim_dir, resume_from, plan, notes)
}

/// Where a checkpoint is unpacked, below the restore directory. For a job with `checkpoint.path`,
/// another job's `$YARD_CHECKPOINT_DIR` becomes the first of those paths.
fn subdirectory_for(directory: &CheckpointDirectory, point: &ResumePoint) -> PathBuf {
    directory.first_snapshot_name.clone().filter(|_| !point.is_snapshot).unwrap_or_default().into()
}

async fn request_plan(staged: &StagedAssignment) -> io::Result<ResumePlan> {
    let request = GetResumePlanRequest { allocation_id: staged.shim_input.id.allocation.0 };
    let call = |mut client: link::Client| async move { client.get_resume_plan(request).await };
    let response = link::call_any_coordinator_leader_first(&staged.context.cluster, call).await;
    ResumePlan::from_payload(&response.map_err(io::Error::other)?.plan).map_err(io::Error::other)
}

/// The notes for the user on where an attempt starts. `plan.source` is the task that
/// `checkpoint.from` names.
fn resume_notes(
    attempt: u32,
    plan: &ResumePlan,
    has_snapshots: bool,
    conflict: Option<PathBuf>,
) -> ResumeNotes {
    let of_other_job = plan.source.as_ref().map(|task| format!(" of {task}")).unwrap_or_default();
    let noun = |is_snapshot| if is_snapshot { "snapshot" } else { "step" };
    let start = match &plan.checkpoint {
        Some(ResumePoint { path, step, is_snapshot, .. }) => {
            format!("resumes from {path} ({} {step}){of_other_job}", noun(*is_snapshot))
        }
        None => "starts from the beginning".to_string(),
    };
    let warning = |cause: &str| format!("attempt {attempt} {start}, because {cause}");
    let skip_cause = plan.skipped_step.map(|(number, reason)| match reason {
        SkipReason::Partial => format!("snapshot {number} is partial"),
        SkipReason::FailsToLoad => {
            format!("attempts failed soon after restoring {} {number}", noun(has_snapshots))
        }
    });
    let unavailable_cause = plan
        .unavailable_step
        .map(|step| format!("no copy of {} {step} is reachable", noun(has_snapshots)));
    let fallback_warning = match unavailable_cause.or(skip_cause) {
        Some(cause) => Some(warning(&cause)),
        None if plan.checkpoint.is_some() => None,
        None if plan.source.is_some() => {
            Some(warning(&format!("there is no checkpoint{of_other_job}")))
        }
        None if attempt > 1 && has_snapshots => Some(warning(
            "no earlier attempt finished a save in checkpoint.path that could be copied",
        )),
        None if attempt > 1 => Some(warning(
            "no earlier attempt completed a checkpoint in $YARD_CHECKPOINT_DIR that could be \
             copied",
        )),
        None => None,
    };
    let is_plain_resume = plan.checkpoint.is_some() && fallback_warning.is_none();
    let start_note = is_plain_resume.then(|| format!("attempt {attempt} {start}"));
    let conflict_note = conflict.map(|path| {
        format!(
            "several nodes saved different versions of {}; each node has the version that its \
             position in the gang saved, or else that of the first node",
            path.display()
        )
    });
    ResumeNotes { fallback_warning, others: start_note.into_iter().chain(conflict_note).collect() }
}
