//! What a job with checkpoints finds: `yard` to report them with, and where they are published, the
//! directory of its attempt.

use super::{Step, StepProgram, scripts};
use crate::launch::{PrepareError, Sandbox};
use crate::mounts::MISTAKE;
use std::path::PathBuf;
use yard_common::cause::PrepareStep;
use yard_common::limits::CHECKPOINT_DIR_MS;

const FIX: &str = "yard: checkpoint.dir must be a place where the user of the job may write";

pub(super) struct Checkpoints;

impl Step for Checkpoints {
    fn name(&self) -> &'static str {
        "checkpoint.dir"
    }

    /// The agent's own program comes first on `PATH`, wherever it is installed. An image gets its
    /// own there.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let directory = sandbox.wrappers().filter(|_| sandbox.launch.checkpoint.is_some());
        let Some(directory) = directory.filter(|_| sandbox.launch.image.is_none()) else {
            return Ok(());
        };
        let quoted = sandbox.orders.settings.program.replace('\'', "'\\''");
        let text = format!("#!/bin/sh\nexec '{quoted}' \"$@\"\n");
        scripts::write(&directory.join("yard"), &text, 0o500, &sandbox.account)
    }

    /// As the job's user, with its volumes, and where storage that hangs holds up nobody.
    fn program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let (task, attempt) = sandbox.first_task()?;
        // What ranks made themselves in an image would go with the attempt.
        let of_image =
            sandbox.launch.checkpoint.as_ref().filter(|_| sandbox.launch.image.is_some());
        let of_image = of_image.map(|checkpoint| PathBuf::from(&*checkpoint.dir));
        let Some(path) = sandbox.attempt_checkpoints(task, attempt).or(of_image) else {
            return Ok(None);
        };
        // A path that is refused is the job's mistake. Storage that hangs is none: the attempt is
        // tried again, as for a volume.
        let line = format!("mkdir -p -- \"$0\" || {{ echo '{FIX}' >&2; exit {MISTAKE}; }}");
        let words = ["/bin/sh", "-c", &line, &path.to_string_lossy()];
        Ok(Some(StepProgram {
            process: sandbox.tool(&words)?,
            name: "making the attempt's directory below checkpoint.dir",
            timeout_ms: CHECKPOINT_DIR_MS,
            late: format!("checkpoint.dir does not answer within {} s", CHECKPOINT_DIR_MS / 1_000),
            step: PrepareStep::Mount,
            explains: true,
        }))
    }
}
