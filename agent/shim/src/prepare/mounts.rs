//! Bind-mounts volumes and other directories at their targets in the job's mount namespace.
//!
//! The mounts are made by a root helper process, which `build_program` describes. `prepare` only
//! sets the job's variables.

use super::{Step, StepProgram};
use crate::launch::Sandbox;
use std::fs::File;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_volumes::mounts::{BIND_LIST_FILE, JOB_MOUNT_ROOT_DIR};
use yard_common::cause::PrepareStep;
use yard_common::format_duration;

/// The timeout of the mount helper, since a source directory may be on an unresponsive network file
/// system.
const MOUNT_TIMEOUT_MS: u64 = 30_000;

pub(super) struct MountVolumes;

impl Step for MountVolumes {
    fn name(&self) -> &'static str {
        "mounts"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        if !sandbox.launch.mounts.is_empty() {
            let mount_root = sandbox.scratch_dir.join(JOB_MOUNT_ROOT_DIR);
            sandbox.set_variable("YARD_JOB_MOUNT_ROOT", mount_root.display());
            sandbox.set_variable("AZ_BATCHAI_JOB_MOUNT_ROOT", mount_root.display());
        }
        Ok(())
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        if sandbox.launch.mounts.is_empty() {
            return Ok(None);
        }
        if sandbox.mount_namespace.is_none() {
            return Err(PrepareError::NoMountNamespace {
                node: sandbox.shim_input.settings.node_name.clone(),
            });
        }
        let path = sandbox.shim_dir.join(BIND_LIST_FILE);
        let bind_list_file =
            File::open(&path).map_err(|source| PrepareError::FileAccess { path, source })?;
        Ok(Some(StepProgram {
            process: sandbox.root_helper_process(&Subprogram::BindVolumes, bind_list_file)?,
            name: "the volume mount helper",
            timeout_ms: MOUNT_TIMEOUT_MS,
            timeout_message: format!(
                "mounts: mounting the volumes timed out after {}",
                format_duration(MOUNT_TIMEOUT_MS)
            ),
            failure_kind: PrepareStep::Mount,
            prints_own_error: true,
        }))
    }
}
