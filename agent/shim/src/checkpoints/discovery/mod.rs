//! The program `yard checkpoint-files`, which manages the checkpoint directory of a task
//! (docs/adr/checkpoints.md).
//!
//! It has two subcommands, each in the module of the same name:
//!
//! - `resume` runs on each node before the ranks start, and chooses the checkpoint to resume from.
//! - `watch` runs next to the ranks, and reports new checkpoints. It runs on the first node or,
//!   with managed checkpoints and a `checkpoint.format`, on every node.
//!
//! They use these modules:
//!
//! - `restore` finds the checkpoints that a cluster has no record of after a restore from a backup.
//! - `sharing` checks that all nodes see the same directory, with a marker file for each node.
//!
//! **Invariant.** The program deletes only its own marker files.

mod restore;
mod resume;
mod sharing;
#[cfg(test)]
mod tests;
mod watch;

pub use sharing::Storage;
pub(crate) use watch::{EXIT_NODES_DISAGREE, FINISH_SIGNAL};

use super::files::layout;
use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::ExitCode;
use std::time::SystemTime;
use yard_agent_base::cache::read_request;
use yard_agent_base::helper::record::CheckpointLocation;
use yard_agent_base::shim_dir::RESUME_CHOICE_FILE;
use yard_common::limits::CHECKPOINT_NOTE_PREFIX;
use yard_common::spec::policy::CheckpointFormat;
use yard_core::launch::CheckpointSettings;

/// The input of the program. The shim runs its own executable, so both have one version.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct CheckpointFilesInput {
    /// The job's settings. For the `watch` subcommand, their `last_checkpoint` is the checkpoint
    /// that `resume` chose.
    #[n(0)]
    pub(crate) settings: CheckpointSettings,
    /// `$YARD_CHECKPOINT_DIR`: the job's `checkpoint.dir`, or a directory below it.
    #[n(1)]
    pub(crate) directory: String,
    /// The task as `JOB_ID.POSITION`, which distinguishes it from all others that may use
    /// `checkpoint.dir`. Positions count a job's tasks from 0.
    #[n(2)]
    pub(crate) task_id: String,
    #[n(3)]
    pub(crate) attempt: u32,
    /// The names of the attempt's nodes.
    #[n(4)]
    pub(crate) node_names: Vec<String>,
    /// The index of this node in `node_names`.
    #[n(5)]
    pub(crate) node_index: usize,
    /// The task as users see it: `$YARD_JOB_ID.$YARD_TASK_INDEX`. The index may differ from the
    /// position in `task_id`: `array: 5,10` has the indexes 5 and 10, at positions 0 and 1.
    #[n(6)]
    pub(crate) display_task_id: String,
    /// The id of the attempt's allocation.
    #[n(7)]
    pub(crate) allocation_id: u64,
    /// For managed checkpoints: when the agent finished putting the checkpoint's files on this
    /// node.
    #[n(8)]
    pub(crate) restored_at: Option<SystemTime>,
    /// Whether the last checkpoint is one of the job that `checkpoint.from` names.
    #[n(9)]
    pub(crate) resumes_from_other_job: bool,
}

/// The result of the `resume` subcommand, or of the restore of a managed checkpoint.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumeChoice {
    /// The checkpoint to resume from, `$YARD_RESUME_FROM`.
    #[serde(rename = "from")]
    pub resume_from: Option<CheckpointLocation>,
    /// The checkpoint before that, `$YARD_RESUME_PREVIOUS`.
    #[serde(rename = "previous")]
    pub previous_checkpoint: Option<CheckpointLocation>,
    /// Whether `resume_from` is a checkpoint of the job that `checkpoint.from` names.
    #[serde(default)]
    pub is_from_other_job: bool,
    /// Whether that job has succeeded.
    #[serde(default)]
    pub has_other_job_succeeded: bool,
    /// Why the attempt does not start from the task's newest managed checkpoint.
    #[serde(default)]
    pub fallback_warning: Option<String>,
    /// Notes for the user.
    pub notes: Vec<String>,
    /// The file system of `checkpoint.dir` on this node, if the nodes must share it.
    #[serde(default)]
    pub storage: Storage,
    /// Why the attempt cannot resume. The job is at fault, unless the other nodes show that this
    /// one lacks a mount.
    #[serde(default)]
    pub deferred_failure: Option<String>,
}

impl CheckpointFilesInput {
    fn directory(&self) -> &Path {
        Path::new(&self.directory)
    }

    fn parse_format(&self) -> Option<CheckpointFormat> {
        self.settings.format.as_ref()?.parse().ok()
    }

    /// Whether the cluster manages the checkpoints, so that each node sees only its own files.
    fn is_managed(&self) -> bool {
        self.settings.managed.is_some()
    }

    fn visibility(&self) -> layout::Visibility {
        if self.is_managed() && self.node_names.len() > 1 {
            layout::Visibility::FilesOfThisNode
        } else {
            layout::Visibility::FilesOfAllNodes
        }
    }

    fn node_name(&self) -> &str {
        self.node_names.get(self.node_index).map_or("", String::as_str)
    }
}

/// Whether a checkpoint may exist. Only a local path can be checked; any other URI is assumed to
/// exist.
fn checkpoint_may_exist((uri, _): &CheckpointLocation) -> bool {
    !uri.starts_with('/')
        || !std::fs::metadata(&**uri).is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

impl ResumeChoice {
    /// Records the checkpoint that the agent has restored, for the shim. Its path is relative to
    /// the restore directory. The shim prints the notes for the user.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, shim_dir: &Path) -> io::Result<()> {
        std::fs::write(shim_dir.join(RESUME_CHOICE_FILE), serde_json::to_vec(self)?)
    }
}

/// When the agent finished restoring the checkpoint; the Unix epoch if it has not finished.
#[must_use]
pub fn restored_at(shim_dir: &Path) -> SystemTime {
    let metadata = shim_dir.join(RESUME_CHOICE_FILE).metadata();
    metadata.and_then(|metadata| metadata.modified()).unwrap_or(SystemTime::UNIX_EPOCH)
}

/// Runs the subcommand `watch`, which reads its `CheckpointFilesInput` from standard input.
#[must_use]
pub fn watch_main() -> ExitCode {
    match read_request() {
        Ok((input, _)) => watch::run(&input),
        Err(error) => report_failure(&format!("cannot read the request: {error}").into()),
    }
}

/// Runs the subcommand `resume`, which replaces the `CheckpointFilesInput` in its standard input
/// with its choice.
#[must_use]
pub fn resume_main() -> ExitCode {
    let choose = || -> Result<(), resume::ResumeFailure> {
        let (input, mut response_writer) =
            read_request().map_err(|error| format!("cannot read the request: {error}"))?;
        let choice = resume::choose_and_prepare(&input)?;
        let line = serde_json::to_string(&choice).expect("strings and numbers serialize to JSON");
        let write_result = response_writer.write_line(&line);
        Ok(write_result.map_err(|error| format!("cannot store the result: {error}"))?)
    };
    choose().map_or_else(|failure| report_failure(&failure), |()| ExitCode::SUCCESS)
}

fn report_failure(failure: &resume::ResumeFailure) -> ExitCode {
    eprintln!("{CHECKPOINT_NOTE_PREFIX}{}", failure.reason);
    if failure.is_job_fault {
        yard_agent_base::prepare_error::EXIT_JOB_ERROR.into()
    } else {
        ExitCode::FAILURE
    }
}
