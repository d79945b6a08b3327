//! Creates the log export directory, `logs.dir`. A separate program does so as the job's user, so
//! that an unresponsive file system cannot block the shim.

use super::{Step, StepProgram};
use crate::launch::Sandbox;
use crate::limits::LOG_EXPORT_DIR_TIMEOUT_MS;
use yard_agent_base::prepare_error::PrepareError;
use yard_common::cause::PrepareStep;
use yard_common::format_duration;

pub(super) struct CreateLogExportDirectory;

impl Step for CreateLogExportDirectory {
    fn name(&self) -> &'static str {
        "logs.dir"
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let Some(process) = sandbox.log_export_mkdir_process()? else { return Ok(None) };
        Ok(Some(StepProgram {
            process,
            name: "the creation of logs.dir",
            timeout_ms: LOG_EXPORT_DIR_TIMEOUT_MS,
            timeout_message: format!(
                "logs.dir did not respond within {}",
                format_duration(LOG_EXPORT_DIR_TIMEOUT_MS)
            ),
            failure_kind: PrepareStep::LogDir,
            prints_own_error: true,
        }))
    }
}
