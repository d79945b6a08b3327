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
use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use yard_agent_base::shim_dir::RECORD_FILE;
use yard_agent_shim::checkpoints::program::Request;
use yard_agent_shim::checkpoints::{Directories, News, ResumeChoice, UnpackInput, Unpacked};
use yard_agent_shim::shim::record::RecordedState;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_convert::wire::Payload;
use yard_core::checkpoints::{
    CheckpointEvent, ManagedAssignment, NodeWork, ResumePlan, ResumePoint, SaveStatus, SkipReason,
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
            let directory = directory_of(staged).map_err(transient_failure)?;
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
            renewing_timeout(staged, &progress, restore).await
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
    let listed = wait_while(staged, |status| status == SaveStatus::RanksRunning).await;
    let directories = listed.and_then(|listed| listed.obsolete_directories);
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
    report_exit(staged).await;
    let gang_exit = wait_while(staged, |status| status == SaveStatus::RanksRunning);
    if timeout(GANG_EXIT_TIMEOUT, gang_exit).await.is_ok() {
        wait_while(staged, |status| status != SaveStatus::Done).await;
    }
}

/// Waits while the attempt has such a status, and returns the assignment's entry in the node's
/// work. The leader lists an assignment until its attempt has ended, so an unlisted one is done.
async fn wait_while(
    staged: &StagedAssignment,
    is_waiting: impl Fn(SaveStatus) -> bool,
) -> Option<ManagedAssignment> {
    let find =
        |work: &NodeWork| work.assignments.iter().find(|it| it.id == staged.shim_input.id).cloned();
    let is_over = |work: &NodeWork| find(work).is_none_or(|it| !is_waiting(it.save_status));
    let mut work_rx = staged.context.checkpoints.work.subscribe();
    let work = work_rx.wait_for(|work| work.as_ref().is_some_and(is_over)).await.ok()?;
    find(work.as_ref()?)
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
fn transient_failure(error: impl Display) -> StartFailure {
    StartFailure { step: PrepareStep::Mount, reason: error.to_string() }
}

/// Restores the attempt's checkpoint, if it has one, and records the result for the shim.
async fn restore(
    staged: &StagedAssignment,
    directory: &CheckpointDirectory,
    progress: &Arc<Progress>,
) -> Result<(), StartFailure> {
    let mut files = FileRestore::new(staged, directory, progress);
    let mut unpacked = None;
    let mut most_bytes = 0;
    let mut deadline = Instant::now() + RESTORE_RETRY_TIMEOUT;
    let mut last_cause = "its nodes are lost".to_string();
    let mut has_waited = false;
    let plan = loop {
        // Ask again for each try, since copies appear and disappear.
        let plan = request_plan(staged).await.map_err(transient_failure)?;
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
            // Failures of the step `Setup` are the job's fault.
            let reason = format!("checkpoint.from: {problem}");
            return Err(StartFailure { step: PrepareStep::Setup, reason });
        }
        if plan.is_chosen_unavailable || Instant::now() > deadline {
            return Err(transient_failure(format!("cannot restore the checkpoint: {last_cause}")));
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
                return Err(transient_failure(message));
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
    finish_restore(staged, directory, &plan, unpacked).map_err(transient_failure)
}

/// Records for the shim what the attempt resumes from, with the notes for the user.
fn finish_restore(
    staged: &StagedAssignment,
    directory: &CheckpointDirectory,
    plan: &ResumePlan,
    unpacked: Option<Unpacked>,
) -> io::Result<()> {
    if let Some(attempt) = &plan.signed_attempt {
        interrupted_checkpoint::store_signed_attempt(&staged.shim_dir, attempt)?;
    }
    let resume_from = plan.checkpoint.as_ref().zip(unpacked.as_ref()).map(|(point, unpacked)| {
        let path = subdirectory_for(directory, point).join(&unpacked.resume_path);
        (path.components().as_path().to_string_lossy().into(), point.step)
    });
    let mut choice = ResumeChoice {
        resume_from,
        is_from_other_job: plan.source.is_some(),
        has_other_job_succeeded: plan.has_source_succeeded,
        ..ResumeChoice::default()
    };
    if staged.shim_input.assignment.node_rank == 0 {
        let attempt = staged.shim_input.chain.tasks().next().map_or(1, |(_, attempt)| attempt.0);
        let conflict = unpacked.and_then(|unpacked| unpacked.conflict);
        add_notes(&mut choice, attempt, plan, directory.first_snapshot_name.is_some(), conflict);
    }
    choice.write(&staged.shim_dir)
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

/// Adds the notes for the user on where an attempt starts. `plan.source` is the task that
/// `checkpoint.from` names.
fn add_notes(
    choice: &mut ResumeChoice,
    attempt: u32,
    plan: &ResumePlan,
    has_snapshots: bool,
    conflict: Option<PathBuf>,
) {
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
    choice.fallback_warning = match unavailable_cause.or(skip_cause) {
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
    let is_plain_resume = plan.checkpoint.is_some() && choice.fallback_warning.is_none();
    let start_note = is_plain_resume.then(|| format!("attempt {attempt} {start}"));
    let conflict_note = conflict.map(|path| {
        format!(
            "several nodes saved different versions of {}; each node has the version that its \
             position in the gang saved, or else that of the first node",
            path.display()
        )
    });
    choice.notes.extend(start_note.into_iter().chain(conflict_note));
}
