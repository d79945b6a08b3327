//! The prepare step that gives a job its secrets, which the agent has already fetched. Each becomes
//! a file that only the job's user can read, or the value of an environment variable.

use super::{Step, StepProgram};
use crate::launch::Sandbox;
use std::io;
use std::path::Path;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::secret_files::{NO_TMPFS_MESSAGE, SecretDirectory, Secrets};
use yard_agent_base::subprogram::Subprogram;
use yard_agent_base::task_files::create_directories;
use yard_common::cause::PrepareStep;
use yard_runtime::mask::Masker;

/// The timeout of the program that writes the secret files. It only writes a few files to a tmpfs.
const WRITE_TIMEOUT_MS: u64 = 60_000;

pub(super) struct PassSecrets;

impl Step for PassSecrets {
    fn name(&self) -> &'static str {
        "secrets"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        if sandbox.launch.secrets.is_empty() {
            return Ok(());
        }
        let directory = secret_directory(sandbox)?;
        let Secrets(values) = directory.read_values().map_err(secret_error)?;
        if sandbox.launch.secrets.iter().any(|secret| secret.is_masked) {
            let masker = Masker::new(values.iter().map(|value| value.data.as_slice()));
            sandbox.masker = Some(masker.into());
        }
        for secret in sandbox.launch.secrets.clone() {
            if !secret.is_value_in_variable {
                sandbox
                    .set_variable(&secret.variable, directory.secret_path(&secret.name).display());
                continue;
            }
            let secret_value = values.iter().find(|value| value.name == *secret.name);
            let text = secret_value.and_then(|value| std::str::from_utf8(&value.data).ok());
            // Reject NUL here, because the later error for an invalid variable would reveal the
            // value.
            let text = text.filter(|text| !text.contains('\0')).ok_or_else(|| {
                let name = &secret.name;
                secret_error(io::Error::other(format!(
                    "{name} is binary, so it cannot be an environment variable: use `as: \
                     file`"
                )))
            })?;
            sandbox.set_variable(&secret.variable, text);
        }
        // The shim creates the directory for the secret files, since the job's user has no
        // permission to create it on the node's tmpfs.
        create_directories(&directory.files_dir(), 0o700)?;
        sandbox.account.chown(&directory.files_dir())
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let file_secrets =
            sandbox.launch.secrets.iter().filter(|secret| !secret.is_value_in_variable);
        let names: Vec<String> = file_secrets.map(|secret| secret.name.to_string()).collect();
        if names.is_empty() {
            return Ok(None);
        }
        let directory = secret_directory(sandbox)?;
        let request = Subprogram::SecretFiles { directory: directory.files_dir(), names };
        let mut process = sandbox.yard_program_process(&request)?;
        process.stdin = Some(directory.open_values().map_err(secret_error)?);
        process.workdir = Some(c"/".into());
        Ok(Some(StepProgram {
            process,
            name: "the secret file writer",
            timeout_ms: WRITE_TIMEOUT_MS,
            timeout_message: "writing the secret files timed out after one minute".into(),
            failure_kind: PrepareStep::Secret,
            prints_own_error: true,
        }))
    }
}

fn secret_directory(sandbox: &Sandbox) -> Result<SecretDirectory, PrepareError> {
    let shim_input = &sandbox.shim_input;
    let directory = SecretDirectory::for_assignment(
        Path::new(&shim_input.settings.data_directory),
        shim_input.id,
    );
    directory.ok_or_else(|| secret_error(io::Error::other(NO_TMPFS_MESSAGE)))
}

fn secret_error(error: io::Error) -> PrepareError {
    PrepareError::PassSecrets(error)
}
