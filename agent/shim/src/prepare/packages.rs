//! Prepare steps for the job's Python packages. A program that runs as the job's user creates a
//! virtual environment, or finds one in the cache.

use super::python_overlay::{WORK_DIRECTORY, mount_overlay};
use super::{Step, StepProgram, code, scripts};
use crate::launch::{Sandbox, c_string};
use std::path::PathBuf;
use yard_agent_base::cache::{self, CacheKind, create_account_directory};
use yard_agent_base::paths::Paths;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::{MISSING_PYTHON_DIR, PACKAGES_SOCKET, PYTHON_OVERLAY_DIR, log};
use yard_agent_base::subprogram::Subprogram;
use yard_agent_base::task_files::create_directories;
use yard_agent_data::packages::{
    Activation, ENVIRONMENT_DIRECTORY, EnvironmentRequest, OVERLAY_FILES, uv_search_path,
};
use yard_common::cause::PrepareStep;
use yard_common::format_duration;
use yard_common::spec::shell_quote;

/// Runs the installer, which creates the virtual environment or finds it in the cache.
pub(super) struct InstallPackages;

impl Step for InstallPackages {
    fn name(&self) -> &'static str {
        "packages"
    }

    /// Creates the overlay. Root keeps its parent, so the job cannot replace what root mounts.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        if sandbox.launch.package_file.is_none() {
            return Ok(());
        }
        let overlay = sandbox.shim_dir.join(PYTHON_OVERLAY_DIR);
        create_directories(&overlay, 0o711)?;
        create_directories(&overlay.join(WORK_DIRECTORY), 0o700)?;
        for directory in [OVERLAY_FILES, "bin"].map(|name| overlay.join(name)) {
            create_directories(&directory, 0o700)?;
            sandbox.account.chown(&directory)?;
        }
        sandbox.account.chown(&sandbox.shim_dir.join(PACKAGES_SOCKET))
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let (Some(package_file), Some(code_directory)) =
            (&sandbox.launch.package_file, code::code_directory(sandbox))
        else {
            return Ok(None);
        };
        let cache_directory = ensure_cache_directory(sandbox)?;
        let code_directory = code_directory.to_string_lossy();
        let settings = &sandbox.shim_input.settings;
        let request = EnvironmentRequest {
            cache_directory: cache_directory.to_string_lossy().into_owned(),
            code_directory: code_directory.to_string(),
            code_hash: sandbox.launch.code.as_ref().map_or([0; 32], |code| code.manifest_sha256),
            package_file: package_file.to_string(),
            settings: settings.packages.clone(),
            node: settings.node_name.clone(),
            options: sandbox.launch.python_options.as_deref().cloned().unwrap_or_default(),
            shim_directory: sandbox.shim_dir.to_string_lossy().into_owned(),
            uv_search_path: uv_search_path(&settings.job_search_path, &settings.yard_executable),
        };
        let request_file = cache::write_request(&sandbox.shim_dir, CacheKind::Packages, &request)?;
        let timeout_text = format_duration(sandbox.launch.prepare_timeout_ms.unwrap_or(0));
        Ok(Some(StepProgram {
            process: sandbox.yard_process_in_job_environment(
                &Subprogram::PythonPackages,
                request_file,
                c_string(&code_directory)?,
            )?,
            name: "the Python package installer",
            timeout_ms: sandbox.remaining_prepare_ms(),
            timeout_message: format!(
                "python: the packages were not installed within the job's prepare_timeout of \
                 {timeout_text}; raise it"
            ),
            // `Code` means that the code could not be fetched, and the packages count as code. If
            // the job is at fault, as with a timeout, `classify_failure` reports `Setup` instead.
            failure_kind: PrepareStep::Code,
            prints_own_error: true,
        }))
    }
}

/// Activates the virtual environment for all later steps and the ranks.
pub(super) struct ActivateEnvironment;

impl Step for ActivateEnvironment {
    fn name(&self) -> &'static str {
        "environment"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        if sandbox.launch.package_file.is_some() {
            // The installer's response lists keys of cache entries, and the last key is that of the
            // environment. The response's final line describes how to activate the environment.
            let response_lines = cache::read_response(&sandbox.shim_dir, CacheKind::Packages);
            let cache_key = response_lines.iter().rfind(|line| cache::is_entry_key(line));
            let cache_directory = ensure_cache_directory(sandbox)?;
            if let Some(cache_entry) = cache_key.map(|cache_key| cache_directory.join(cache_key)) {
                let locality_key = sandbox.launch.locality.as_ref().and_then(|keys| keys.packages);
                super::record_cache_locality(sandbox, locality_key, &cache_entry);
                let activation_line = response_lines.last().map_or("", String::as_str);
                sandbox.virtual_env =
                    Activation::from_line(cache_entry.join(ENVIRONMENT_DIRECTORY), activation_line);
            }
            if sandbox.virtual_env.is_none() {
                let source = std::io::Error::other("the installer reported no Python environment");
                // As above, the packages count as part of the job's code.
                return Err(PrepareError::MissingCode(source));
            }
        }
        Ok(())
    }
}

/// Gives the attempt its own layer of the environment: by a mount if possible, and else by a copy.
pub(super) struct IsolateEnvironment;

impl Step for IsolateEnvironment {
    fn name(&self) -> &'static str {
        "environment"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let Some(Activation { directory, .. }) = &sandbox.virtual_env else { return Ok(()) };
        let (cache, overlay) =
            (ensure_cache_directory(sandbox)?, sandbox.shim_dir.join(PYTHON_OVERLAY_DIR));
        let is_mounted = sandbox.mount_namespace.as_ref().is_some_and(|namespace| {
            mount_overlay(namespace, (&cache, directory), &overlay, sandbox.account.uid)
                .inspect_err(|error| {
                    log(format_args!("shim: cannot mount the Python overlay: {error}"))
                })
                .is_ok()
        });
        let files = overlay.join(OVERLAY_FILES);
        sandbox.set_variable("YARD_PYTHON_OVERLAY", files.display());
        if let Some(activation) = sandbox.virtual_env.as_mut().filter(|_| !is_mounted) {
            activation.move_to(files);
        }
        Ok(())
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let Some(Activation { copied_from: Some(environment), directory, .. }) =
            &sandbox.virtual_env
        else {
            return Ok(None);
        };
        let request =
            Subprogram::PythonCopy { environment: environment.clone(), files: directory.clone() };
        Ok(Some(StepProgram {
            process: sandbox.yard_program_process(&request)?,
            name: "the copy of the Python environment",
            timeout_ms: sandbox.remaining_prepare_ms(),
            timeout_message: "python: copying the environment timed out; raise prepare_timeout"
                .into(),
            failure_kind: PrepareStep::Code,
            prints_own_error: true,
        }))
    }
}

/// Makes `python` fail if the node lacks the environment that was active at submission. Programs
/// that need no Python still run. This step follows `prepare`, which may create the environment.
pub(super) struct BlockOtherPython;

impl Step for BlockOtherPython {
    fn name(&self) -> &'static str {
        "environment"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let Some(problem) = sandbox.missing_environment_problem() else { return Ok(()) };
        let directory = sandbox.shim_dir.join(MISSING_PYTHON_DIR);
        create_directories(&directory, 0o755)?;
        let message = shell_quote(&format!("yard: error: {problem}")).to_string();
        let script = format!("#!/bin/sh\nprintf '%s\\n' {message} >&2\nexit 1\n");
        for name in ["python", "python3"] {
            scripts::write_executable(&directory.join(name), &script, 0o500, &sandbox.account)?;
        }
        Ok(())
    }
}

/// Returns the package cache directory of the job's Unix account, and creates it if necessary.
fn ensure_cache_directory(sandbox: &Sandbox) -> Result<PathBuf, PrepareError> {
    let paths = Paths::new(&sandbox.shim_input.settings.data_directory);
    create_account_directory(&paths, CacheKind::Packages, &sandbox.account)
}
