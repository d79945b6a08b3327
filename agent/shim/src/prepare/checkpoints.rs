//! Prepare steps for a job with checkpoints: they provide the `yard` command with which the job
//! reports checkpoints, create the checkpoint directory, and choose the checkpoint to resume from.

use super::{Step, StepProgram, mkdir_program, scripts};
use crate::launch::Sandbox;
use crate::limits::JOB_DIRECTORY_TIMEOUT_MS;
use yard_agent_base::prepare_error::PrepareError;
use yard_common::cause::PrepareStep;
use yard_common::format_duration;
use yard_common::spec::shell_quote;
use yard_core::launch::CheckpointSettings;

/// Provides the `yard` command, and creates the checkpoint directory.
pub(super) struct SetUpCheckpoints;

impl Step for SetUpCheckpoints {
    fn name(&self) -> &'static str {
        "checkpoint.dir"
    }

    /// Writes a `yard` wrapper to a directory that is first on `PATH`, so that the job finds `yard`
    /// wherever the agent is installed. For a job with an image, `MountImage` provides `yard`
    /// instead.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let needs_wrapper = sandbox.launch.checkpoint.is_some() && sandbox.launch.image.is_none();
        let Some(directory) = sandbox.wrapper_directory().filter(|_| needs_wrapper) else {
            return Ok(());
        };
        let program = shell_quote(&sandbox.shim_input.settings.yard_executable);
        let script = format!("#!/bin/sh\nexec {program} \"$@\"\n");
        scripts::write_executable(&directory.join("yard"), &script, 0o500, &sandbox.account)
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let (task, attempt) = sandbox.first_task()?;
        // Usually the job creates the directory. It must exist beforehand in two cases. First, if
        // yard itself reads or writes it, as with `checkpoint.mode: published` or
        // `checkpoint.format`. Second, if the job has an image: the job would create the directory
        // inside the image, where it is deleted with the attempt.
        let needs_directory = |checkpoint: &&CheckpointSettings| {
            let is_needed = checkpoint.is_published_mode
                || checkpoint.format.is_some()
                || sandbox.launch.image.is_some();
            // Scripts may refuse a `checkpoint.path` that exists.
            is_needed && checkpoint.snapshots.is_none()
        };
        let Some(checkpoint) = sandbox.launch.checkpoint.as_ref().filter(needs_directory) else {
            return Ok(None);
        };
        let path = sandbox.checkpoint_directory(checkpoint, task, attempt);
        mkdir_program(sandbox, self.name(), &path.to_string_lossy()).map(Some)
    }
}

/// Chooses the checkpoint to resume from. This step follows the job's `prepare` command, which may
/// download a checkpoint.
pub(super) struct ChooseResumeCheckpoint;

impl Step for ChooseResumeCheckpoint {
    fn name(&self) -> &'static str {
        "checkpoint"
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        // Allow at least the prepare timeout, since the program may have to copy a checkpoint.
        let timeout_ms =
            sandbox.launch.prepare_timeout_ms.unwrap_or(0).max(JOB_DIRECTORY_TIMEOUT_MS);
        Ok(sandbox.resume_chooser_process()?.map(|process| StepProgram {
            process,
            name: "checkpoint selection",
            timeout_ms,
            timeout_message: format!(
                "scanning checkpoint.dir timed out after {}",
                format_duration(timeout_ms)
            ),
            // A failure to read the checkpoint directory is reported like a failed mount.
            failure_kind: PrepareStep::Mount,
            prints_own_error: true,
        }))
    }
}

/// Passes the chosen checkpoint to the ranks.
pub(super) struct PassResumeCheckpoint;

impl Step for PassResumeCheckpoint {
    fn name(&self) -> &'static str {
        "checkpoint"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        sandbox.apply_resume_choice()
    }
}

/// Fails if this node lacks a FUSE mount under `checkpoint.dir` that another node has. Only this
/// node fails, so that the next attempt avoids it. A gang without a barrier is not checked.
pub(super) struct CheckCheckpointMount;

impl Step for CheckCheckpointMount {
    fn name(&self) -> &'static str {
        "checkpoint.dir"
    }

    fn needs_gang_barrier(&self) -> bool {
        true
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let gang = sandbox.gang_offers.iter().map(|offer| offer.checkpoint_storage);
        let position = sandbox.checkpoint_storage.find_missing_mount(gang);
        let other_node =
            position.and_then(|position| sandbox.shim_input.assignment.nodes.get(position));
        if let Some((other_node, checkpoint)) = other_node.zip(sandbox.launch.checkpoint.as_ref()) {
            return Err(PrepareError::CheckpointMountMissing {
                directory: checkpoint.dir.to_string(),
                node: sandbox.shim_input.settings.node_name.clone(),
                other_node: other_node.name.clone(),
            });
        }
        sandbox
            .resume_failure
            .take()
            .map_or(Ok(()), |reason| Err(PrepareError::CannotResume(reason)))
    }
}
