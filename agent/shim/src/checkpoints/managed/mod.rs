//! The program `yard checkpoint-archive`, which moves the files of managed checkpoints into
//! archives and back (docs/adr/checkpoints.md). The agent runs it, and it switches to the job's
//! user.
//!
//! - `select` decides which files of the checkpoint directory belong to a checkpoint, and `names`
//!   infers from a file's name which checkpoint it belongs to.
//! - `pointers` keeps files such as `latest` consistent with that selection.
//! - `capture` writes them to an archive, and `recheck` finds what the job has changed since.
//! - `unpack` moves the downloaded files of all parts into one directory.
//! - `foreign` keeps the restored files of other nodes out of later archives.
//!
//! The request is one line of JSON on standard input, and the response is JSON on standard output.
//! Standard error is a directory: a capture creates its archives there, and a restore finds the
//! downloaded contents.

mod capture;
mod foreign;
pub(super) mod names;
mod pointers;
#[cfg(test)]
mod random_reports;
mod recheck;
mod select;
#[cfg(test)]
mod tests;
pub(super) mod unpack;

use super::ResumeChoice;
use super::archive_writer::error_at;
use super::snapshot::{self, SnapshotRequest};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::SystemTime;
use yard_agent_base::account::resolve_account_argument;
use yard_agent_base::shim_dir::{MANAGED_CHECKPOINT_DIR, RESUME_CHOICE_FILE};
use yard_agent_sys::become_user;
use yard_common::id::AttemptNumber;
use yard_core::checkpoints::ResumePlan;
use yard_core::launch::CheckpointSettings;
use yard_runtime::digest::Hash;

/// See [`UnpackInput`].
pub const MANIFEST_SUFFIX: &str = ".manifest";

/// The directories of an attempt with managed checkpoints.
///
/// With `checkpoint.mode: simple`, both are the assignment's checkpoint directory. In `published`
/// mode, the job must save to an empty directory, so they are two separate subdirectories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directories {
    /// `$YARD_CHECKPOINT_DIR`.
    pub save: PathBuf,
    /// The directory into which the checkpoint to resume from is restored.
    pub restore: PathBuf,
}

/// The operation that one run of the program performs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Writes the archive of a part. The response is a [`CaptureOutcome`].
    Capture(CaptureInput),
    /// Lists the directory, to find files that changed after a time. The response is a [`Survey`].
    Survey(Scope, SystemTime),
    /// Lists a checkpoint whose capture started at this time. The response is a [`Recheck`].
    Recheck(Scope, SystemTime),
    /// Creates the files of a checkpoint from its downloaded contents. The response is a path that
    /// several parts have with different sizes or types, if there is one.
    Unpack(UnpackInput),
    /// Prepares the restored checkpoint for the job, after all parts are unpacked. The response is
    /// the path to resume from, relative to [`Scope::directory`].
    FinishRestore(Scope),
    /// An operation on the snapshots of the assignment with this shim directory.
    Snapshot(PathBuf, SnapshotRequest),
    /// Searches the working directory of a job without checkpoints for a model that was saved after
    /// a time, in milliseconds since 1970. The response is an optional warning.
    FindUnpreservedModel(PathBuf, u64),
}

/// The node that owns a restored part. The part's files are captured again by that node, and by
/// other nodes only if the job changes them there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartOwner {
    /// The node that unpacks the part.
    ThisNode,
    /// Another node of the attempt.
    OtherNode,
}

/// A checkpoint directory, and one checkpoint in it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Scope {
    /// The directory, at its path on the node.
    pub directory: PathBuf,
    /// The same directory, at the path that the job uses for it.
    pub job_directory: PathBuf,
    /// The job's `checkpoint.format`.
    pub format: Option<Box<str>>,
    /// The checkpoint's path relative to the directory, and its step. If `None`, the scope covers
    /// only the files that belong to no checkpoint.
    pub checkpoint: Option<(PathBuf, u64)>,
    /// When the agent finished restoring the checkpoint that the attempt resumes from. Any file
    /// that changed later was written by the job.
    pub restored_at: SystemTime,
    /// Whether the attempt has succeeded. Files that are named like a later checkpoint are then
    /// included, since they are the job's result. A survey always sets this field, so that it
    /// covers those files too.
    pub has_succeeded: bool,
    /// How many checkpoints a part has, including this one; `None` for all.
    #[serde(default)]
    pub keep_count: Option<u32>,
    /// The directory of the assignment's shim.
    #[serde(default)]
    pub shim_dir: Option<PathBuf>,
    /// This node's index in the gang.
    #[serde(default)]
    pub position: u32,
}

/// A summary of the files in a checkpoint directory, other than the checkpoint's own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// Whether a *companion* was created or modified after the time in the request. A companion is
    /// a file that a capture would include, although it is not one of the checkpoint's own. Other
    /// files do not count.
    pub has_new_files: bool,
    /// An example of a companion.
    pub companion: Option<String>,
    /// An example of an entry that a capture would omit, since it belongs to another checkpoint.
    pub omitted_path: Option<String>,
}

/// The state of a checkpoint's files after its capture.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recheck {
    /// What [`CapturedArchive::fingerprint`] would be now.
    pub fingerprint: Hash,
    /// Whether the job has written one of those files since, and has not begun a later checkpoint.
    pub has_new_files: bool,
    /// For a pattern, the steps of this checkpoint and of the newest earlier ones, highest first.
    /// Empty if this node has no entry that matches for this checkpoint.
    pub kept_steps: Vec<u64>,
    /// `None` unless the job has written outputs since, and none of them is truncated.
    #[serde(default)]
    pub new_outputs: Option<NewOutputs>,
}

/// The outputs that a job has written after a capture.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewOutputs {
    /// The newest modification time.
    pub modified_at: SystemTime,
    /// The same for those with the extension of a model.
    pub model_modified_at: Option<SystemTime>,
}

/// The input of a capture.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CaptureInput {
    /// The files to capture.
    pub scope: Scope,
    /// Whether this node has reported the checkpoint, and so must have files of it.
    pub is_reporter: bool,
    /// The number of nodes of the attempt.
    pub node_count: usize,
    /// When the checkpoint was reported.
    pub reported_at: SystemTime,
    /// The [`CapturedArchive::fingerprint`] of an earlier capture of this part. If the files still
    /// have this fingerprint, no archive is written.
    pub known_fingerprint: Option<Hash>,
    /// The [`Recheck::kept_steps`] of the first node, if this is another node.
    #[serde(default)]
    pub kept_steps: Vec<u64>,
    /// Whether large files are hashed in chunks.
    pub uses_chunks: bool,
    /// Whether large files may be [`super::borrowed`] instead of being copied.
    #[serde(default)]
    pub may_borrow: bool,
    /// How many shared archives the part may have.
    pub shared_count_max: usize,
    /// The shared archives that the node has, and that need not be written again.
    #[serde(default)]
    pub reusable_hashes: Vec<Hash>,
}

/// The result of a capture.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CaptureOutcome {
    /// The archive is written.
    Captured(CapturedArchive),
    /// The checkpoint's files still have `known_fingerprint`.
    Unchanged,
    /// The job is still writing the checkpoint's files. The text is the reason, for the user.
    NotReady(String),
    /// The job has deleted or overwritten the checkpoint.
    Superseded,
}

/// Describes a written archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapturedArchive {
    /// The hash of its manifest.
    pub manifest_hash: Hash,
    /// Its size.
    pub size_bytes: u64,
    /// The hash and the size of each of its shared archives, sorted.
    pub shared: Vec<(Hash, u64)>,
    /// A hash of the names, sizes and modification times of the checkpoint's own files, and of what
    /// its pointer files name.
    pub fingerprint: Hash,
    /// The number of its files, directories and links.
    pub entry_count: u32,
    /// The number of its *rank files*: those that each rank of Hugging Face's Trainer writes last.
    pub rank_file_count: u32,
    /// How many rank files all parts must have together; 0 if this part sets no requirement.
    pub required_rank_file_count: u32,
}

/// The input of a restore. The program receives a directory with the manifest of each part, and the
/// contents that are not empty. Each is named after its hash, in hexadecimal; a manifest has
/// [`MANIFEST_SUFFIX`] in addition.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UnpackInput {
    /// Where the files are created.
    pub directory: PathBuf,
    /// The hash of each part's manifest, and its owner. The first part with a path provides it.
    pub parts: Vec<(Hash, PartOwner)>,
    /// Whether files whose contents were not downloaded are omitted, instead of being an error.
    pub may_omit_files: bool,
}

impl Directories {
    /// The directories below `root`, which is the assignment's checkpoint directory.
    #[must_use]
    pub fn below(
        root: &Path,
        settings: &CheckpointSettings,
        attempt: AttemptNumber,
    ) -> Directories {
        if settings.is_published_mode {
            Directories {
                save: root.join(format!("attempt-{attempt}")),
                restore: root.join("resume"),
            }
        } else {
            Directories { save: root.into(), restore: root.into() }
        }
    }

    /// The assignment's checkpoint directory on the node.
    #[must_use]
    pub fn root_on_node(shim_dir: &Path) -> PathBuf {
        shim_dir.join(MANAGED_CHECKPOINT_DIR)
    }
}

/// The messages for the user about where an attempt starts.
#[derive(Debug, Default)]
pub struct ResumeNotes {
    /// Why the attempt does not start from the task's newest checkpoint.
    pub fallback_warning: Option<String>,
    /// The notes that need no action.
    pub others: Vec<String>,
}

/// Records for the shim which checkpoint was restored: its path, relative to
/// [`Directories::restore`], and its step. The shim prints the notes for the user.
///
/// # Errors
/// If the file cannot be written.
pub fn write_resume_choice(
    shim_dir: &Path,
    resume_from: Option<(Box<str>, u64)>,
    plan: &ResumePlan,
    ResumeNotes { fallback_warning, others: notes }: ResumeNotes,
) -> io::Result<()> {
    let choice = ResumeChoice {
        resume_from,
        is_from_other_job: plan.source.is_some(),
        has_other_job_succeeded: plan.has_source_succeeded,
        fallback_warning,
        notes,
        ..ResumeChoice::default()
    };
    std::fs::write(shim_dir.join(RESUME_CHOICE_FILE), serde_json::to_vec(&choice)?)
}

/// When the agent finished restoring the checkpoint; the Unix epoch if it has not finished.
#[must_use]
pub fn restored_at(shim_dir: &Path) -> SystemTime {
    let metadata = shim_dir.join(RESUME_CHOICE_FILE).metadata();
    metadata.and_then(|metadata| metadata.modified()).unwrap_or(SystemTime::UNIX_EPOCH)
}

/// Runs the program. The response is a `Result`, whose error is a message for the user.
#[must_use]
pub fn main(account: &str) -> ExitCode {
    let response = run(account).map_err(|error| error.to_string());
    match serde_json::to_writer(io::stdout(), &response) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

/// Switches to the account that `encode_account_argument` has written, if it names one.
pub(super) fn switch_account(argument: &str) -> io::Result<()> {
    let identity = resolve_account_argument(argument).map_err(io::Error::other)?;
    identity.as_ref().map_or(Ok(()), become_user)
}

fn run(account_argument: &str) -> io::Result<serde_json::Value> {
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    let archive = File::from(io::stderr().as_fd().try_clone_to_owned()?);
    let request = serde_json::from_str(&line)?;
    if let Request::Snapshot(shim_dir, _)
    | Request::Recheck(Scope { shim_dir: Some(shim_dir), .. }, _)
    | Request::Capture(CaptureInput {
        scope: Scope { shim_dir: Some(shim_dir), .. }, ..
    }) = &request
    {
        snapshot::enter_writable_layer(shim_dir)?;
    }
    switch_account(account_argument)?;
    Ok(match request {
        Request::Snapshot(shim_dir, request) => snapshot::serve(&shim_dir, &request, &archive)?,
        Request::FindUnpreservedModel(workdir, since_wall_ms) => {
            serde_json::to_value(snapshot::unpreserved_model_warning(&workdir, since_wall_ms))?
        }
        Request::Capture(capture_input) => {
            serde_json::to_value(capture::capture(&capture_input, &archive)?)?
        }
        Request::Survey(scope, since) => serde_json::to_value(select::survey(&scope, since)?)?,
        Request::Recheck(scope, since) => serde_json::to_value(recheck::recheck(&scope, since)?)?,
        Request::Unpack(input) => serde_json::to_value(unpack::unpack(&input, &archive)?)?,
        Request::FinishRestore(scope) => {
            snapshot::restore_times(&scope.directory, scope.position)?;
            let resume_path = unpack::finish_restore(&scope)?;
            foreign::record_foreign_files(&scope)?;
            serde_json::to_value(resume_path)?
        }
    })
}
