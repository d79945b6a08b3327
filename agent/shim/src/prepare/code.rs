//! Unpacks the job's code into its scratch directory. A program that runs as the job's user reads
//! the code bundle, which the agent has downloaded before the shim's start.

use super::{Step, StepProgram};
use crate::launch::Sandbox;
use std::fs::File;
use std::path::PathBuf;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::CODE_BUNDLE_FILE;
use yard_common::cause::PrepareStep;
use yard_common::format_duration;

const UNPACK_TIMEOUT_MS: u64 = 5 * 60 * 1_000;

pub(super) struct UnpackCode;

/// The directory of the job's code; `None` if the job has no code bundle.
pub(super) fn code_directory(sandbox: &Sandbox) -> Option<PathBuf> {
    sandbox.launch.code.is_some().then(|| sandbox.scratch_dir.join("code"))
}

impl Step for UnpackCode {
    fn name(&self) -> &'static str {
        "code"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        if let Some(directory) = code_directory(sandbox) {
            sandbox.set_variable("YARD_CODE_DIR", directory.display());
        }
        Ok(())
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let Some(directory) = code_directory(sandbox) else { return Ok(None) };
        let bundle = File::open(sandbox.shim_dir.join(CODE_BUNDLE_FILE))
            .map_err(PrepareError::MissingCode)?;
        Ok(Some(StepProgram {
            process: sandbox.code_unpacker_process(&directory, bundle)?,
            name: "the code unpacker",
            timeout_ms: UNPACK_TIMEOUT_MS,
            timeout_message: format!(
                "unpacking the job's code timed out after {}",
                format_duration(UNPACK_TIMEOUT_MS)
            ),
            failure_kind: PrepareStep::Code,
            prints_own_error: true,
        }))
    }
}
