//! Unpacks the job's code into its scratch directory. A program that runs as the job's user reads
//! the code bundle, which the agent has downloaded before the shim's start.

use super::{Step, StepProgram};
use crate::launch::Sandbox;
use std::fs::File;
use std::path::{Path, PathBuf};
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::{CODE_BUNDLE_FILE, CODE_LINK, NESTED_CODE_DIR};
use yard_agent_base::task_files::create_directories;
use yard_common::cause::PrepareStep;
use yard_common::format_duration;

const UNPACK_TIMEOUT_MS: u64 = 5 * 60 * 1_000;

pub(super) struct UnpackCode;

/// The directory of the job's code; `None` if the job has no code bundle.
pub(super) fn code_directory(sandbox: &Sandbox) -> Option<PathBuf> {
    sandbox.launch.code.is_some().then(|| sandbox.scratch_dir.join(NESTED_CODE_DIR))
}

/// Creates the directories above the job's code, and the symlink to the code. Call this while root
/// still owns the scratch directory, before the job's user can put a symlink there.
pub(super) fn create_parent_directories(sandbox: &Sandbox) -> Result<(), PrepareError> {
    let Some(directory) = code_directory(sandbox) else { return Ok(()) };
    let parents = directory.ancestors().skip(1).take_while(|path| *path != sandbox.scratch_dir);
    let parents: Vec<&Path> = parents.collect();
    for parent in parents.into_iter().rev() {
        create_directories(parent, 0o755)?;
        sandbox.account.chown(parent)?;
    }
    let link = sandbox.scratch_dir.join(CODE_LINK);
    std::os::unix::fs::symlink(NESTED_CODE_DIR, &link)
        .map_err(|source| PrepareError::FileAccess { path: link.clone(), source })?;
    sandbox.account.chown(&link)
}

impl Step for UnpackCode {
    fn name(&self) -> &'static str {
        "code"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        if let Some(directory) = code_directory(sandbox) {
            sandbox.set_variable("YARD_CODE_DIR", sandbox.apply_code_mount(&directory).display());
            let revision = sandbox.launch.code.as_ref().and_then(|code| code.revision.clone());
            sandbox.set_variable("YARD_GIT_REVISION", revision.unwrap_or_default());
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
