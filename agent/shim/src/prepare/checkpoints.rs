//! Prepares a job with checkpoints: `yard` to report them with, their directory, and the checkpoint
//! to resume from.

use super::{Step, StepProgram, create_directory, scripts};
use crate::launch::Sandbox;
use crate::limits::CHECKPOINT_DIR_MS;
use yard_agent_base::prepare_error::PrepareError;
use yard_common::cause::PrepareStep;
use yard_common::format_duration;
use yard_core::launch::Checkpoint;

pub(super) struct Checkpoints;

impl Step for Checkpoints {
    fn name(&self) -> &'static str {
        "checkpoint.dir"
    }

    /// Puts a `yard` wrapper first on `PATH`, wherever the agent is installed. For a job with an
    /// image, the image step does this.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let directory = sandbox.wrappers().filter(|_| sandbox.launch.checkpoint.is_some());
        let Some(directory) = directory.filter(|_| sandbox.launch.image.is_none()) else {
            return Ok(());
        };
        let quoted = sandbox.orders.settings.program.replace('\'', "'\\''");
        let text = format!("#!/bin/sh\nexec '{quoted}' \"$@\"\n");
        scripts::write(&directory.join("yard"), &text, 0o500, &sandbox.account)
    }

    fn program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let (task, attempt) = sandbox.first_task()?;
        // Otherwise the job creates it. In an image it would be deleted with the attempt.
        let is_needed = |spec: &&Checkpoint| {
            spec.published || spec.format.is_some() || sandbox.launch.image.is_some()
        };
        let Some(checkpoint) = sandbox.launch.checkpoint.as_ref().filter(is_needed) else {
            return Ok(None);
        };
        let path = sandbox.checkpoint_directory(checkpoint, task, attempt);
        create_directory(sandbox, self.name(), &path.to_string_lossy()).map(Some)
    }
}

/// Chooses the checkpoint to resume from. It follows the job's `prepare`, which may fetch one.
pub(super) struct ChooseResume;

impl Step for ChooseResume {
    fn name(&self) -> &'static str {
        "checkpoint"
    }

    fn program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        // It may have to copy a checkpoint.
        let timeout_ms = sandbox.launch.prepare_ms.unwrap_or(0).max(CHECKPOINT_DIR_MS);
        Ok(sandbox.resume_chooser()?.map(|process| StepProgram {
            process,
            name: "checkpoint selection",
            timeout_ms,
            timeout_message: format!(
                "scanning checkpoint.dir timed out after {}",
                format_duration(timeout_ms)
            ),
            step: PrepareStep::Mount,
            prints_own_error: true,
        }))
    }
}

/// Passes that checkpoint to the ranks.
pub(super) struct AdoptResume;

impl Step for AdoptResume {
    fn name(&self) -> &'static str {
        "checkpoint"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        sandbox.adopt_resume()
    }
}
