//! Bind-mounts volumes and other directories at their targets in the job's mount namespace.

use super::{Step, StepProgram};
use crate::launch::Sandbox;
use std::fs::File;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_volumes::mounts::{BINDS, ROOT};
use yard_common::cause::PrepareStep;
use yard_common::format_duration;

/// A source directory may be on a share that does not respond.
const TIMEOUT_MS: u64 = 30_000;

pub(super) struct Mounts;

impl Step for Mounts {
    fn name(&self) -> &'static str {
        "mounts"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        if !sandbox.launch.mounts.is_empty() {
            let mount_root = sandbox.scratch.join(ROOT);
            sandbox.set("YARD_JOB_MOUNT_ROOT", mount_root.display());
            sandbox.set("AZ_BATCHAI_JOB_MOUNT_ROOT", mount_root.display());
        }
        Ok(())
    }

    fn program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        if sandbox.launch.mounts.is_empty() {
            return Ok(None);
        }
        if sandbox.mounts.is_none() {
            return Err(PrepareError::NoMounts { node: sandbox.orders.settings.node.clone() });
        }
        let path = sandbox.shim_dir.join(BINDS);
        let binds_file =
            File::open(&path).map_err(|source| PrepareError::Scratch { path, source })?;
        Ok(Some(StepProgram {
            process: sandbox.root_helper("bind-volumes", binds_file)?,
            name: "the volume mount helper",
            timeout_ms: TIMEOUT_MS,
            timeout_message: format!(
                "mounts: mounting the volumes timed out after {}",
                format_duration(TIMEOUT_MS)
            ),
            step: PrepareStep::Mount,
            prints_own_error: true,
        }))
    }
}
