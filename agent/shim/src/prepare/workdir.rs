//! The directory that ranks start in.

use super::{Step, code};
use crate::launch::{Sandbox, c_string};
use std::io::ErrorKind;
use std::path::Path;
use yard_agent_base::prepare_error::PrepareError;

pub(super) struct Workdir;

impl Step for Workdir {
    fn name(&self) -> &'static str {
        "workdir"
    }

    /// Only the ranks find out whether the user may enter the directory: root may have no access to
    /// a home directory on a share with `root_squash`.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let code = code::directory(sandbox);
        let submitted = sandbox.orders.assignment.submit_dir.as_ref().map(Path::new);
        let root = code.as_deref().or(submitted).unwrap_or(&sandbox.scratch);
        let workdir = sandbox.launch.workdir.as_deref();
        let path = workdir.map_or_else(|| root.to_path_buf(), |workdir| root.join(workdir));
        if code.is_some_and(|code| path.starts_with(code)) || sandbox.launch.image.is_some() {
            // It does not exist yet, or may be in the image. Starting a process there checks it.
            sandbox.workdir = c_string(&path.to_string_lossy())?;
            return Ok(());
        }
        match path.metadata() {
            // It is mounted later.
            _ if sandbox.is_on_volume(&path) => {}
            Ok(metadata) if metadata.is_dir() => {}
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
            Ok(_) | Err(_) => return Err(sandbox.missing_workdir_error(&path)),
        }
        sandbox.workdir = c_string(&path.to_string_lossy())?;
        Ok(())
    }
}
