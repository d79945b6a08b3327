//! The launcher's wrapper programs, which shadow programs of the same name. See
//! [`yard_core::launch::Wrapper`].

use super::{Step, scripts};
use crate::launch::Sandbox;
use std::path::Path;
use yard_agent_base::prepare_error::PrepareError;
use yard_common::spec::shell_quote;

pub(super) struct WriteWrappers;

impl Step for WriteWrappers {
    fn name(&self) -> &'static str {
        "wrappers"
    }

    /// The wrappers are first on `PATH`, but the job's command may activate an environment that
    /// comes before them. So each wrapper is also exported as a bash function, which takes
    /// precedence over `PATH`.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let Some(directory) = sandbox.wrapper_directory() else { return Ok(()) };
        for wrapper in sandbox.launch.wrappers.clone() {
            // Do not trust the name to be a single path component.
            let Some(name) = Path::new(&*wrapper.name).file_name() else { continue };
            let path = directory.join(name);
            scripts::write_executable(&path, &*wrapper.text, 0o500, &sandbox.account)?;
            let function_variable = format!("BASH_FUNC_{}%%", name.to_string_lossy());
            sandbox.set_variable(&function_variable, bash_function_body(&path.to_string_lossy()));
        }
        Ok(())
    }
}

/// The body of a bash function that calls a program.
fn bash_function_body(path: &str) -> String {
    format!("() {{ {} \"$@\"; }}", shell_quote(path))
}
