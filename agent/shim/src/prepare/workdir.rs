//! Chooses the directory that ranks start in, and checks that it exists.

use super::{Step, code};
use crate::launch::{Sandbox, c_string};
use std::io::ErrorKind;
use std::path::Path;
use yard_agent_base::prepare_error::PrepareError;

pub(super) struct ChooseWorkdir;

impl Step for ChooseWorkdir {
    fn name(&self) -> &'static str {
        "workdir"
    }

    /// A permission error is ignored, since root may have no access to a home directory on NFS with
    /// `root_squash`. Whether the job's user may enter the directory is only known when a rank
    /// starts.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let code_directory = code::code_directory(sandbox);
        let submit_directory = sandbox.shim_input.assignment.submit_dir.as_ref().map(Path::new);
        let base_directory =
            code_directory.as_deref().or(submit_directory).unwrap_or(&sandbox.scratch_dir);
        let configured_workdir = sandbox.launch.workdir.as_deref();
        let workdir_path = configured_workdir.map_or_else(
            || base_directory.to_path_buf(),
            |configured_workdir| base_directory.join(configured_workdir),
        );
        let is_in_code_directory =
            code_directory.is_some_and(|directory| workdir_path.starts_with(directory));
        if is_in_code_directory || sandbox.launch.image.is_some() {
            // At this step, the code is not yet unpacked and the image not yet mounted. So the
            // directory is only checked when a process starts in it.
            sandbox.workdir = c_string(&workdir_path.to_string_lossy())?;
            return Ok(());
        }
        match workdir_path.metadata() {
            // Volumes are mounted by a later step.
            _ if sandbox.is_on_volume(&workdir_path) => {}
            Ok(metadata) if metadata.is_dir() => {}
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
            Ok(_) | Err(_) => return Err(sandbox.missing_workdir_error(&workdir_path)),
        }
        sandbox.workdir = c_string(&workdir_path.to_string_lossy())?;
        Ok(())
    }
}
