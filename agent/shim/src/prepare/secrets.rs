//! Passes the secrets that staging has fetched to the job: each as a file that only the job's user
//! can read, or as the value of a variable.

use super::{Step, StepProgram};
use crate::launch::Sandbox;
use std::io;
use std::path::Path;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::secret_files::{NO_TMPFS_MESSAGE, SecretDirectory, Values};
use yard_agent_base::task_files::make_dir;
use yard_common::cause::PrepareStep;
use yard_runtime::mask::Masker;

/// The timeout of the helper, which only writes a few files to a tmpfs.
const TIMEOUT_MS: u64 = 60_000;

pub(super) struct Secrets;

impl Step for Secrets {
    fn name(&self) -> &'static str {
        "secrets"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        if sandbox.launch.secrets.is_empty() {
            return Ok(());
        }
        let directory = place(sandbox)?;
        let Values(values) = directory.read().map_err(failed)?;
        if sandbox.launch.secrets.iter().any(|secret| secret.masked) {
            let masker = Masker::new(values.iter().map(|value| value.data.as_slice()));
            sandbox.masker = Some(masker.into());
        }
        for secret in sandbox.launch.secrets.clone() {
            if !secret.as_value {
                sandbox.set(&secret.variable, directory.file(&secret.name).display());
                continue;
            }
            let secret_value = values.iter().find(|value| value.name == *secret.name);
            let text = secret_value.and_then(|value| std::str::from_utf8(&value.data).ok());
            // Reject NUL here: the error for an invalid variable would reveal the value.
            let text = text.filter(|text| !text.contains('\0')).ok_or_else(|| {
                let name = &secret.name;
                failed(io::Error::other(format!(
                    "{name} is binary, so it cannot be an environment variable: use `as: \
                     file`"
                )))
            })?;
            sandbox.set(&secret.variable, text);
        }
        // Create the directory for the secret files here: a job that shares the node's tmpfs lacks
        // the permission to do so.
        make_dir(&directory.files(), 0o700)?;
        sandbox.account.chown(&directory.files())
    }

    fn program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let file_secrets = sandbox.launch.secrets.iter().filter(|secret| !secret.as_value);
        let names: Vec<&str> = file_secrets.map(|secret| &*secret.name).collect();
        if names.is_empty() {
            return Ok(None);
        }
        let directory = place(sandbox)?;
        let files_path = directory.files();
        let files_path = files_path.to_string_lossy();
        let arguments = [&["yard", "secret-files", &*files_path], &names[..]].concat();
        let mut process = sandbox.own_tool(&arguments)?;
        process.input = Some(directory.open().map_err(failed)?);
        process.directory = Some(c"/".into());
        Ok(Some(StepProgram {
            process,
            name: "the secret file writer",
            timeout_ms: TIMEOUT_MS,
            timeout_message: "writing the secret files timed out after one minute".into(),
            step: PrepareStep::Secret,
            prints_own_error: true,
        }))
    }
}

fn place(sandbox: &Sandbox) -> Result<SecretDirectory, PrepareError> {
    let shim_input = &sandbox.orders;
    let directory = SecretDirectory::of(Path::new(&shim_input.settings.root), shim_input.id);
    directory.ok_or_else(|| failed(io::Error::other(NO_TMPFS_MESSAGE)))
}

fn failed(error: io::Error) -> PrepareError {
    PrepareError::Secret(error)
}
