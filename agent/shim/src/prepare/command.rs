//! Runs the job's `prepare` command, once on each node.

use super::{Step, StepProgram};
use crate::launch::Sandbox;
use yard_agent_base::prepare_error::PrepareError;
use yard_common::cause::PrepareStep;
use yard_common::format_duration;

/// The prepare step that runs the command.
pub(super) struct RunPrepareCommand;

impl Step for RunPrepareCommand {
    fn name(&self) -> &'static str {
        "prepare"
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let Some(process) = sandbox.process_for_prepare_command()? else { return Ok(None) };
        let timeout_ms = sandbox.launch.prepare.as_ref().map_or(0, |prepare| prepare.timeout_ms);
        let timeout_text = format_duration(timeout_ms);
        Ok(Some(StepProgram {
            process,
            name: "the prepare command",
            timeout_ms,
            timeout_message: format!(
                "the prepare command took longer than its prepare_timeout of {timeout_text}"
            ),
            // The exit cause reports a failure through the job's own fault as `Setup`.
            failure_kind: PrepareStep::Setup,
            prints_own_error: false,
        }))
    }
}
