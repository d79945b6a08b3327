//! The directory that output is delivered to, `logs.dir`: made by a program, as the job's user and
//! where a file system that does not answer holds up nobody.

use super::{Step, StepProgram};
use crate::launch::Sandbox;
use crate::limits::LOG_EXPORT_DIR_MS;
use yard_agent_base::prepare_error::PrepareError;
use yard_common::cause::PrepareStep;

pub(super) struct OutputDirectory;

impl Step for OutputDirectory {
    fn name(&self) -> &'static str {
        "logs.dir"
    }

    fn program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let Some(process) = sandbox.directory_maker()? else { return Ok(None) };
        Ok(Some(StepProgram {
            process,
            name: "the creation of logs.dir",
            timeout_ms: LOG_EXPORT_DIR_MS,
            late: format!("logs.dir did not respond within {} s", LOG_EXPORT_DIR_MS / 1_000),
            step: PrepareStep::LogDir,
            explains: true,
        }))
    }
}
