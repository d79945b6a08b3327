//! Programs of the launcher that stand before others of their name, see
//! [`yard_core::launch::Wrapper`].

use super::{Step, scripts};
use crate::launch::Sandbox;
use std::path::Path;
use yard_agent_base::prepare_error::PrepareError;

pub(super) struct Wrappers;

impl Step for Wrappers {
    fn name(&self) -> &'static str {
        "wrappers"
    }

    /// They are first on `PATH`. The environment of a framework that the command itself activates
    /// is put before that; but before `PATH` its shell looks for functions, which it takes from
    /// these variables.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let Some(directory) = sandbox.wrappers() else { return Ok(()) };
        for wrapper in sandbox.launch.wrappers.clone() {
            // A name is one part of a path, whoever sent it.
            let Some(name) = Path::new(&*wrapper.name).file_name() else { continue };
            let path = directory.join(name);
            scripts::write(&path, &*wrapper.text, 0o500, &sandbox.account)?;
            let function = format!("BASH_FUNC_{}%%", name.to_string_lossy());
            sandbox.set(&function, function_of(&path.to_string_lossy()));
        }
        Ok(())
    }
}

/// A function of bash that calls a program.
fn function_of(path: &str) -> String {
    format!("() {{ '{}' \"$@\"; }}", path.replace('\'', "'\\''"))
}
