//! The job's Python packages. A program that runs as the job's user creates a virtual environment,
//! or finds one in the cache.

use super::{Step, StepProgram, code};
use crate::launch::{Sandbox, c_string};
use std::path::PathBuf;
use yard_agent_base::cache::{self, Kind, directory_of};
use yard_agent_base::paths::Paths;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_data::packages::{Activation, ENVIRONMENT, EnvironmentRequest};
use yard_common::cause::PrepareStep;
use yard_common::format_duration;

pub(super) struct Packages;

impl Step for Packages {
    fn name(&self) -> &'static str {
        "packages"
    }

    fn program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let (Some(file), Some(code)) = (&sandbox.launch.packages, code::directory(sandbox)) else {
            return Ok(None);
        };
        let cache_directory = directory(sandbox)?;
        let code = code.to_string_lossy();
        let order = EnvironmentRequest {
            cache: cache_directory.to_string_lossy().into_owned(),
            code: code.to_string(),
            code_hash: sandbox.launch.code.as_ref().map_or([0; 32], |code| code.tree),
            file: file.to_string(),
            settings: sandbox.orders.settings.packages.clone(),
            node: sandbox.orders.settings.node.clone(),
            options: sandbox.launch.python.as_deref().cloned().unwrap_or_default(),
        };
        let order = cache::write_request(&sandbox.shim_dir, Kind::Packages, &order)?;
        let limit = format_duration(sandbox.launch.prepare_ms.unwrap_or(0));
        Ok(Some(StepProgram {
            process: sandbox.job_helper("python-packages", order, c_string(&code)?)?,
            name: "the Python package installer",
            timeout_ms: sandbox.remaining_prepare_ms(),
            timeout_message: format!(
                "python: the packages were not installed within the job's prepare_timeout of \
                 {limit}; raise it"
            ),
            step: PrepareStep::Code,
            prints_own_error: true,
        }))
    }
}

/// Activates the environment for all later steps and the ranks.
pub(super) struct Environment;

impl Step for Environment {
    fn name(&self) -> &'static str {
        "environment"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        if sandbox.launch.packages.is_some() {
            let answers = cache::read_response(&sandbox.shim_dir, Kind::Packages);
            let entry = answers.iter().rfind(|line| cache::is_key(line));
            let cache_directory = directory(sandbox)?;
            if let Some(entry) = entry.map(|entry| cache_directory.join(entry)) {
                let key = sandbox.launch.locality.as_ref().and_then(|keys| keys.packages);
                super::note_kept(sandbox, key, &entry);
                let report = answers.last().map_or("", String::as_str);
                sandbox.virtual_env = Activation::read(entry.join(ENVIRONMENT), report);
            }
            if sandbox.virtual_env.is_none() {
                let source = std::io::Error::other("the installer reported no Python environment");
                return Err(PrepareError::Code(source));
            }
        }
        Ok(())
    }
}

fn directory(sandbox: &Sandbox) -> Result<PathBuf, PrepareError> {
    let paths = Paths::new(&sandbox.orders.settings.root);
    directory_of(&paths, Kind::Packages, &sandbox.account)
}
